//! `yard import`: translates the job files of another system.

use crate::args::{GlobalArgs, ImportCommand};
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_to_stdout};
use serde_json::Value;
use std::io::IsTerminal;
use std::path::Path;
use yard_present::output::Format;
use yard_present::text;
use yard_sdk::error::format_error_chain;

/// The largest input file that is accepted.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Prints the translated job file.
pub(super) fn import(global: &GlobalArgs, command: &ImportCommand) -> Result<u8, Failure> {
    let ImportCommand::Batchai { job, cluster, provider } = command;
    let job_json = read_json(job)?;
    let cluster_json = cluster.as_deref().map(read_json).transpose()?;
    let translation = yard_sdk::batchai::import(job_json, cluster_json, provider);
    let translation =
        translation.map_err(|problem| Failure::new(exit::USAGE, problem, /* fix */ ""))?;
    // By default this prints the job file, with the notes as comments; `--output` can select JSON.
    print_to_stdout(&translation.to_output_item().render(global.output.unwrap_or(Format::Table)))?;
    // If stdout is redirected, the user may submit the job file without reading its comments. So
    // repeat the notes on stderr.
    if global.output.is_none() && !std::io::stdout().is_terminal() {
        translation
            .notes
            .iter()
            .for_each(|note| print_message(&format!("note: {}", text::sanitize(note))));
        translation.commands.iter().for_each(|command_line| {
            print_message(&format!("run once: {}", text::sanitize(command_line)))
        });
    }
    Ok(0)
}

fn read_json(path: &Path) -> Result<Value, Failure> {
    let invalid_file_failure =
        |problem: String, fix| Failure::usage(format!("{}: {problem}", path.display()), fix);
    let bytes = yard_runtime::files::read(path, FILE_BYTES_MAX);
    let bytes = bytes.map_err(|error| {
        Failure::new(exit::USAGE, format_error_chain(&error), /* fix */ "")
    })?;
    let text = yard_common::decode::to_text(&bytes)
        .map_err(|problem| invalid_file_failure(problem.message, problem.fix))?;
    serde_json::from_str(&text)
        .map_err(|error| invalid_file_failure(error.to_string(), "correct the JSON"))
}

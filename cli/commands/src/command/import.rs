//! `yard import`.

use crate::args::{Global, ImportCommand};
use crate::failure::{Failure, exit};
use crate::output::{put, say};
use serde_json::Value;
use std::io::IsTerminal;
use std::path::Path;
use yard_present::output::Format;
use yard_present::text;
use yard_sdk::error::chain;

const FILE_BYTES_MAX: usize = 1 << 20;

pub(super) fn import(global: &Global, command: &ImportCommand) -> Result<u8, Failure> {
    let ImportCommand::Batchai { job, cluster, provider } = command;
    let import =
        yard_sdk::batchai::import(read(job)?, cluster.as_deref().map(read).transpose()?, provider);
    let import = import.map_err(|problem| Failure::new(exit::USAGE, problem, ""))?;
    put(&import.item().render(global.output.unwrap_or(Format::Table)))?;
    // Nobody may look at a redirected file before it is submitted.
    if global.output.is_none() && !std::io::stdout().is_terminal() {
        import.notes.iter().for_each(|note| say(&format!("note: {}", text::harmless(note))));
        import.commands.iter().for_each(|line| say(&format!("run once: {}", text::harmless(line))));
    }
    Ok(0)
}

fn read(path: &Path) -> Result<Value, Failure> {
    let invalid =
        |problem: String, fix| Failure::usage(format!("{}: {problem}", path.display()), fix);
    let bytes = yard_runtime::files::read(path, FILE_BYTES_MAX);
    let bytes = bytes.map_err(|error| Failure::new(exit::USAGE, chain(&error), ""))?;
    let text = yard_common::decode::text(&bytes).map_err(|it| invalid(it.message, it.fix))?;
    serde_json::from_str(&text).map_err(|it| invalid(it.to_string(), "correct the JSON"))
}

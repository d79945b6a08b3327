//! `yard files get` and `yard run --fetch`: download the files of a job or a volume.

use crate::args::FilesGetArgs;
use crate::failure::{Failure, exit};
use crate::session::Session;
use std::path::{Path, PathBuf};
use yard_common::spec::storage::Outputs;
use yard_sdk::draft::PreparedJob;
use yard_sdk::files::download::{self, Summary};
use yard_sdk::files::{FileLocation, FileScope};

/// Runs `yard files get`. Its positional arguments are the remote path and an optional destination.
pub(super) async fn get(session: &Session, args: &FilesGetArgs) -> Result<u8, Failure> {
    let (remote_path, remaining_args) = FileLocation::parse_prefix(&args.paths)?;
    let destination = match remaining_args {
        [] => None,
        [destination] => Some(Path::new(destination)),
        [_, extra_arg, ..] => {
            return Err(Failure::usage(
                format!("unexpected argument {extra_arg:?}"),
                "give only one destination",
            ));
        }
    };
    let scope = args.scope.to_file_scope();
    let summary = download::get(session, &remote_path, &scope, destination, args.per_node).await?;
    Ok(exit_code(&summary))
}

/// Rejects `--fetch` if the job declares no outputs, or if the download could overwrite files.
pub(super) fn check_fetch_flag(prepared: &PreparedJob, destination: &Path) -> Result<(), Failure> {
    let Outputs(outputs) = &prepared.spec.outputs;
    if outputs.is_empty() {
        let hint = "add outputs: [model] to the job file, and have the job write into \
             $YARD_OUTPUT_MODEL";
        return Err(Failure::usage("--fetch: the job has no outputs", hint));
    }
    let is_nonempty_directory =
        |path: &PathBuf| path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let output_paths = outputs.keys().map(|name| destination.join(name.as_str()));
    if let Some(occupied_path) = output_paths.into_iter().find(is_nonempty_directory) {
        let message =
            format!("--fetch: {} already exists and is not empty", occupied_path.display());
        return Err(Failure::usage(
            message,
            "move it away, or choose another directory: --fetch=DIR",
        ));
    }
    Ok(())
}

/// Downloads the outputs of a job for `--fetch`.
pub(super) async fn fetch_outputs(
    session: &Session,
    job: &str,
    destination: &Path,
    per_node: bool,
) -> Result<u8, Failure> {
    let scope = FileScope::default();
    Ok(exit_code(&download::get_outputs(session, job, &scope, destination, per_node).await?))
}

/// Returns 0 if the download is complete, and 1 if files are missing.
fn exit_code(summary: &Summary) -> u8 {
    if summary.missing.is_empty() { 0 } else { exit::FAILED }
}

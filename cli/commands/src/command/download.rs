//! `yard files get` and `yard run --fetch`: download the files of a job or a volume.

use crate::args::FilesGetArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::path::{Path, PathBuf};
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_common::spec::text::AnyPath;
use yard_sdk::draft::PreparedJob;
use yard_sdk::error::ErrorKind;
use yard_sdk::files::checkpoint::names_checkpoint;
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

/// Rejects `--fetch` if the job has neither outputs nor managed checkpoints, or if the download
/// could overwrite files.
pub(super) fn check_fetch_flag(prepared: &PreparedJob, destination: &Path) -> Result<(), Failure> {
    let outputs = &prepared.spec.outputs.0;
    let has_checkpoint = names_checkpoint(&prepared.spec, CheckpointName::NEWEST);
    if outputs.is_empty() && !has_checkpoint {
        let hint = "add outputs: [model] to the job file, and have the job write into \
             $YARD_OUTPUT_MODEL";
        return Err(Failure::usage("--fetch: the job has no outputs", hint));
    }
    let is_nonempty_directory =
        |path: &PathBuf| path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let checkpoint_name = has_checkpoint
        .then_some(CheckpointName::NEWEST)
        .filter(|_| always_fetches_checkpoint(&prepared.spec));
    let names = outputs.keys().map(|name| name.as_str()).chain(checkpoint_name);
    let output_paths = names.map(|name| destination.join(name));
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

/// Downloads the outputs of a job for `--fetch`. Scripts save their final model next to their
/// checkpoints, so also downloads the newest managed checkpoint if the outputs may lack that model.
pub(super) async fn fetch_outputs(
    session: &Session,
    spec: &JobSpec,
    job: &str,
    destination: &Path,
    per_node: bool,
) -> Result<u8, Failure> {
    let scope = FileScope::default();
    let mut summary = Summary::default();
    if !spec.outputs.0.is_empty() {
        summary = download::get_outputs(session, job, &scope, destination, per_node).await?;
    }
    let is_needed = always_fetches_checkpoint(spec) || summary.files == 0;
    if is_needed && names_checkpoint(spec, CheckpointName::NEWEST) {
        let location = FileLocation::Job { job: job.into(), path: CheckpointName::NEWEST.into() };
        let target = destination.join(CheckpointName::NEWEST);
        match download::get(session, &location, &scope, Some(&target), /* per_node */ false).await {
            Ok(checkpoint) => summary.missing.extend(checkpoint.missing),
            // A job with outputs need not have saved a checkpoint.
            Err(error) if !spec.outputs.0.is_empty() && error.kind != ErrorKind::Unreachable => {
                print_message(&format!(
                    "note: the checkpoint is not downloaded: {}",
                    error.message
                ));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(exit_code(&summary))
}

/// Whether the job has no outputs, or has a `checkpoint.path` that is in none of them.
fn always_fetches_checkpoint(spec: &JobSpec) -> bool {
    let is_in_output = |path: &AnyPath| {
        spec.outputs.0.values().any(|output| {
            let Output::Workdir(output) = output else { return false };
            Path::new(".").join(path.as_str()).starts_with(Path::new(".").join(output.as_str()))
        })
    };
    let mut paths = spec.checkpoint.iter().flat_map(|checkpoint| &checkpoint.path);
    spec.outputs.0.is_empty() || !paths.all(is_in_output)
}

/// Returns 0 if the download is complete, and 1 if files are missing.
fn exit_code(summary: &Summary) -> u8 {
    if summary.missing.is_empty() { 0 } else { exit::FAILED }
}

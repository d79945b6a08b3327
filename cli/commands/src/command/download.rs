//! `files get` and `run --fetch`.

use crate::args::FilesGetArgs;
use crate::failure::{Failure, exit};
use crate::session::Session;
use std::path::{Path, PathBuf};
use yard_sdk::draft::PreparedJob;
use yard_sdk::files::download::{self, Summary};
use yard_sdk::files::{FileScope, Place};

/// Runs `files get`.
pub(super) async fn get(session: &Session, args: &FilesGetArgs) -> Result<u8, Failure> {
    let (place, rest) = Place::read(&args.words)?;
    let to = match rest {
        [] => None,
        [to] => Some(Path::new(to)),
        [_, more, ..] => {
            return Err(Failure::usage(
                format!("unexpected argument {more:?}"),
                "give only one destination",
            ));
        }
    };
    Ok(exit_code(&download::get(session, &place, &args.spot.scope(), to, args.per_node).await?))
}

/// Refuses `--fetch` for a job without outputs, and where it would overwrite files.
pub(super) fn check_fetch(prepared: &PreparedJob, to: &Path) -> Result<(), Failure> {
    if prepared.spec.outputs.0.is_empty() {
        let hint = "add outputs: [model] to the job file, and have the job write into \
             $YARD_OUTPUT_MODEL";
        return Err(Failure::usage("--fetch: the job has no outputs", hint));
    }
    let is_taken = |at: &PathBuf| at.read_dir().is_ok_and(|mut found| found.next().is_some());
    let places = prepared.spec.outputs.0.keys().map(|name| to.join(name.as_str()));
    if let Some(taken) = places.into_iter().find(is_taken) {
        let message = format!("--fetch: {} already exists and is not empty", taken.display());
        return Err(Failure::usage(
            message,
            "move it away, or choose another directory: --fetch=DIR",
        ));
    }
    Ok(())
}

/// Downloads the outputs of a job for `--fetch`.
pub(super) async fn fetch(
    session: &Session,
    job: &str,
    to: &Path,
    per_node: bool,
) -> Result<u8, Failure> {
    let scope = FileScope::default();
    Ok(exit_code(&download::outputs(session, job, &scope, to, per_node).await?))
}

fn exit_code(summary: &Summary) -> u8 {
    if summary.missing.is_empty() { 0 } else { exit::REFUSED }
}

//! `report`: what a job says of itself. It speaks to the socket of its own attempt, and to no
//! coordinator: a job needs no token.

use crate::args::ReportArgs;
use crate::failure::{Failure, exit};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use yard_agent::shim::JobReport;

pub(crate) fn report(args: &ReportArgs) -> Result<u8, Failure> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let Some((socket, directory)) = variable("YARD_SOCKET").zip(variable("YARD_CHECKPOINT_DIR"))
    else {
        return Err(Failure::usage(
            "yard report is for the ranks of a job with checkpoints, and this is none of them",
            "call it in the command of a job that has checkpoint: { dir: /path }",
        ));
    };
    let uri = args.checkpoint.as_deref().map(|uri| located(uri, &directory)).transpose()?;
    let report =
        JobReport { checkpoint: uri.zip(args.step), progress: args.progress, waits: args.wait };
    match yard_agent::shim::report(&socket, report) {
        Ok(None) => Ok(0),
        Ok(Some(problem)) => Err(Failure::new(exit::REFUSED, problem, "")),
        Err(error) => Err(Failure::new(
            exit::UNREACHABLE,
            format!("the attempt does not answer at {}: {error}", socket.display()),
            "it may have ended; or this process runs as another user than the job",
        )),
    }
}

/// What the next attempt is told: a URI as it is, a path as an absolute one. That must be there,
/// or a slip of the pen would show only when the checkpoint is needed.
fn located(uri: &str, directory: &Path) -> Result<Box<str>, Failure> {
    if uri.contains("://") || uri.is_empty() {
        return Ok(uri.into());
    }
    let path: PathBuf = directory.join(uri).components().collect();
    match std::fs::symlink_metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Failure::new(
            exit::NOT_FOUND,
            format!("--checkpoint {uri}: there is no {}", path.display()),
            "write the checkpoint first; a relative path counts from $YARD_CHECKPOINT_DIR",
        )),
        Ok(_) | Err(_) => Ok(path.to_string_lossy().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_must_be_there_and_a_uri_is_taken_as_it_is() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("step-4");
        std::fs::write(&file, "").unwrap();
        let found =
            |uri: &str| located(uri, directory.path()).map(String::from).map_err(|f| f.exit);
        let whole = file.to_string_lossy().into_owned();
        assert_eq!([found("./step-4"), found(&whole)], [Ok(whole.clone()), Ok(whole.clone())]);
        assert_eq!(found("step-5"), Err(exit::NOT_FOUND));
        assert_eq!(found("s3://bucket//a"), Ok("s3://bucket//a".into()));
    }
}

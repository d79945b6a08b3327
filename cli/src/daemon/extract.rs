//! `yard coordinator extract`: the output copies and logs of a data directory, as ordinary files.

use std::os::unix::fs::DirBuilderExt;
use yard_cli::args::CoordinatorExtractArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_common::id::JobId;
use yard_coordinator::backup::{Data, Extracted, job_list};

/// Writes the files into a new directory.
pub(crate) fn extract(args: &CoordinatorExtractArgs) -> Result<u8, Failure> {
    let from = args.directory.display();
    let to = args.to.display();
    if !yard_coordinator::is_data_directory(&args.directory) {
        let message =
            format!("{from} is not a coordinator's data directory, or you cannot read it");
        let hint = "give a directory such as /var/lib/yard/coordinator, and run as its owner";
        return Err(Failure::new(exit::REFUSED, message, hint));
    }
    let directory = yard_coordinator::stored_files(&args.directory);
    let stored = directory.jobs();
    let absent = args.job.iter().copied().map(JobId).filter(|job| !stored.contains(job));
    let absent: std::collections::BTreeSet<JobId> = absent.collect();
    if !absent.is_empty() || (stored.is_empty() && directory.unreadable.is_empty()) {
        directory.unreadable.iter().for_each(|why| say(&format!("warning: {why}")));
        let jobs = if absent.is_empty() { "any job".into() } else { job_list(&absent) };
        let message = format!("{from} has no output copies or logs of {jobs}");
        let hint = "each coordinator has only some of the copies: try the other directories";
        return Err(Failure::new(exit::NOT_FOUND, message, hint));
    }
    // The files belong to many users.
    std::fs::DirBuilder::new().mode(0o700).create(&args.to).map_err(|error| {
        let hint = "give --to the path of a new directory in an existing one";
        Failure::new(exit::REFUSED, format!("cannot create {to}: {error}"), hint)
    })?;
    let is_wanted = |job: JobId| args.job.is_empty() || args.job.contains(&job.0);
    let Extracted { jobs, mut missing } = directory.extract(&args.to, is_wanted);
    directory.unreadable.iter().for_each(|why| missing.add(Data::Unknown, why, []));
    if !jobs.is_empty() {
        say(&format!("extracted the files of {} to {to}", job_list(&jobs)));
    }
    if missing.is_empty() {
        return Ok(0);
    }
    let list: String = missing.iter().map(|loss| format!("\n  {loss}")).collect();
    let message = format!("cannot extract all files. These are missing:{list}");
    Err(Failure::new(exit::INCOMPLETE, message, "try the directories of the other coordinators"))
}

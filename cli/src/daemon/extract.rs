//! `yard coordinator extract`: copies the outputs and logs in a data directory to ordinary files.

use std::os::unix::fs::DirBuilderExt;
use yard_cli::args::CoordinatorExtractArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_common::id::JobId;
use yard_coordinator::backup::{DataKind, ExtractionReport, format_job_list};

/// Extracts the files into a new directory.
pub(crate) fn extract(args: &CoordinatorExtractArgs) -> Result<u8, Failure> {
    let source = args.directory.display();
    let destination = args.to.display();
    if !yard_coordinator::is_data_directory(&args.directory) {
        let message =
            format!("{source} is not a coordinator's data directory, or you cannot read it");
        let hint = "give a directory such as /var/lib/yard/coordinator, and run as its owner";
        return Err(Failure::new(exit::FAILED, message, hint));
    }
    let stored_files = yard_coordinator::scan_stored_files(&args.directory);
    let stored_jobs = stored_files.jobs();
    let missing_jobs = args.job.iter().copied().map(JobId).filter(|job| !stored_jobs.contains(job));
    let missing_jobs: std::collections::BTreeSet<JobId> = missing_jobs.collect();
    if !missing_jobs.is_empty() || (stored_jobs.is_empty() && stored_files.read_errors.is_empty()) {
        stored_files
            .read_errors
            .iter()
            .for_each(|reason| print_message(&format!("warning: {reason}")));
        let jobs_text =
            if missing_jobs.is_empty() { "any job".into() } else { format_job_list(&missing_jobs) };
        let message = format!("{source} has no output copies or logs of {jobs_text}");
        let hint = "each coordinator has only some of the copies: try the other directories";
        return Err(Failure::new(exit::NOT_FOUND, message, hint));
    }
    // Make the directory private, because the files belong to many users.
    std::fs::DirBuilder::new().mode(0o700).create(&args.to).map_err(|error| {
        let hint = "give --to the path of a new directory in an existing one";
        Failure::new(exit::FAILED, format!("cannot create {destination}: {error}"), hint)
    })?;
    let is_selected = |job: JobId| args.job.is_empty() || args.job.contains(&job.0);
    let ExtractionReport { jobs: extracted_jobs, mut losses } =
        stored_files.extract(&args.to, is_selected);
    stored_files.read_errors.iter().for_each(|reason| losses.add(DataKind::Other, reason, []));
    if !extracted_jobs.is_empty() {
        print_message(&format!(
            "extracted the files of {} to {destination}",
            format_job_list(&extracted_jobs)
        ));
    }
    if losses.is_empty() {
        return Ok(0);
    }
    let loss_list: String = losses.iter().map(|loss| format!("\n  {loss}")).collect();
    let message = format!("cannot extract all files. These are missing:{loss_list}");
    Err(Failure::new(exit::INCOMPLETE, message, "try the directories of the other coordinators"))
}

//! `yard coordinator extract`: copies the stored files in a data directory to ordinary files.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use yard_agent_base::paths::Paths;
use yard_cli::args::CoordinatorExtractArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_common::id::JobId;
use yard_coordinator::backup::{DataKind, ExtractionReport, ScannedDirectory, format_job_list};
use yard_present::output::Format;

/// Runs the command, on a data directory or on a bucket.
pub(crate) async fn run(args: &CoordinatorExtractArgs, format: Format) -> Result<u8, Failure> {
    match (&args.bucket, &args.directory, &args.to) {
        (Some(config_file), ..) => super::extract_bucket::run(args, config_file, format).await,
        (None, Some(directory), Some(target_dir)) => extract(args, directory, target_dir),
        (None, ..) => unreachable!("without --bucket, the parser requires DIR and --to"),
    }
}

/// Creates the directory for the extracted files. It is private, because they belong to many users.
pub(super) fn create_target_directory(path: &Path) -> Result<(), Failure> {
    std::fs::DirBuilder::new().mode(0o700).create(path).map_err(|error| {
        let hint = "give --to the path of a new directory in an existing one";
        Failure::new(exit::FAILED, format!("cannot create {}: {error}", path.display()), hint)
    })
}

/// Extracts the files of a data directory into a new directory.
fn extract(
    args: &CoordinatorExtractArgs,
    directory: &Path,
    target_dir: &Path,
) -> Result<u8, Failure> {
    let source = directory.display();
    let destination = target_dir.display();
    let archives_dir = Paths::new(directory).checkpoint_archives();
    let stored_files = match ScannedDirectory::scan_node_archives(&archives_dir) {
        Some(archives) => archives,
        None if yard_coordinator::is_data_directory(directory) => {
            yard_coordinator::scan_stored_files(directory)
        }
        None => {
            let message = format!(
                "{source} is not a coordinator's data directory, nor that of an agent with \
                 checkpoints, or you cannot read it"
            );
            let hint = "run as root, with the `directory` of /etc/yard/agent.toml or the `folder` \
                        of coordinator.toml; the defaults are /var/lib/yard/agent and \
                        /var/lib/yard/coordinator";
            return Err(Failure::new(exit::FAILED, message, hint));
        }
    };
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
    create_target_directory(target_dir)?;
    let is_selected = |job: JobId| args.job.is_empty() || args.job.contains(&job.0);
    let ExtractionReport { jobs: extracted_jobs, mut losses } =
        stored_files.extract(target_dir, is_selected);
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

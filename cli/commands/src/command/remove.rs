//! `yard rm`: removes finished jobs, with the logs and outputs that the cluster stores for them.

use crate::args::JobSelectionArgs;
use crate::failure::{Failure, exit};
use crate::input::{JOBS_WITHOUT_CONFIRMATION_MAX, confirm};
use crate::output::print_message;
use crate::session::Session;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_present::text;
use yard_present::view::state::has_ended;
use yard_proto::v1;
use yard_sdk::select::{SelectedJob, resolve};

/// A job that is about to be removed.
#[derive(Debug, Default)]
struct JobToRemove {
    id: u64,
    name: String,
    /// The names of the outputs that the cluster stores. They are deleted with the job.
    stored_outputs: Vec<String>,
    /// The paths outside the cluster's storage that the job could write to. They are not deleted.
    external_paths: Vec<String>,
}

impl JobToRemove {
    fn new(job: &v1::Job, spec_json: &str) -> JobToRemove {
        // If the spec cannot be parsed, a later version wrote it. Remove the job anyway.
        let Ok(spec) = JobSpec::from_json(spec_json) else {
            return JobToRemove { id: job.id, name: job.name.clone(), ..JobToRemove::default() };
        };
        let mut stored_outputs = Vec::new();
        let mut external_paths = Vec::new();
        for (name, output) in &spec.outputs.0 {
            match output {
                Output::Default | Output::Workdir(_) => stored_outputs.push(name.to_string()),
                Output::Under { under: parent_dir, .. } => {
                    external_paths.push(parent_dir.to_string())
                }
                Output::Path(path) => external_paths.push(path.to_string()),
            }
        }
        external_paths.extend(spec.logs.dir.as_ref().map(|dir| dir.to_string()));
        let batch_with_directory = spec.batch.as_ref().filter(|batch| !batch.is_managed());
        external_paths.extend(batch_with_directory.map(|batch| batch.output.to_string()));
        let writable_mounts = spec.mounts.iter().filter(|mount| !mount.read_only);
        external_paths.extend(writable_mounts.map(|mount| mount.path.to_string()));
        external_paths.sort();
        external_paths.dedup();
        JobToRemove { id: job.id, name: job.name.clone(), stored_outputs, external_paths }
    }
}

/// The question to confirm before `jobs` are removed; `None` if they are few and have no stored
/// outputs.
fn confirmation_question(jobs: &[JobToRemove]) -> Option<String> {
    let jobs_with_outputs: Vec<&JobToRemove> =
        jobs.iter().filter(|job| !job.stored_outputs.is_empty()).collect();
    match (jobs, jobs_with_outputs.as_slice()) {
        (_, []) if jobs.len() <= JOBS_WITHOUT_CONFIRMATION_MAX => None,
        (_, []) => Some(format!("remove {} jobs with their logs?", jobs.len())),
        ([job], _) => {
            let JobToRemove { id, name, stored_outputs, .. } = job;
            Some(format!(
                "remove job {id} ({name}) and its outputs: {}?",
                stored_outputs.join(", ")
            ))
        }
        (_, [job]) => {
            let count = jobs.len();
            let id = job.id;
            let outputs = job.stored_outputs.join(", ");
            Some(format!("remove {count} jobs, including job {id} and its outputs: {outputs}?"))
        }
        _ => {
            let count = jobs.len();
            let output_job_count = jobs_with_outputs.len();
            Some(format!(
                "remove {count} jobs, including the outputs of {output_job_count} of them?"
            ))
        }
    }
}

/// Runs `yard rm`. If several jobs are selected, an error for one of them is printed, and the
/// others are still removed.
pub(crate) async fn rm(session: &Session, args: &JobSelectionArgs) -> Result<u8, Failure> {
    let selected_jobs = resolve(session, &args.jobs).await?;
    let has_several_jobs = selected_jobs.len() > 1;
    let mut jobs = Vec::new();
    let mut exit_code = 0;
    let mut report_or_return_failure = |failure: Failure, job_label: &dyn std::fmt::Display| {
        // If no coordinator is reachable, the remaining jobs would fail too.
        if !has_several_jobs || failure.exit_code == exit::UNREACHABLE {
            return Err(failure);
        }
        let separator = if failure.fix.is_empty() { "" } else { "; " };
        print_message(&format!("{job_label}: {}{separator}{}", failure.message, failure.fix));
        exit_code = failure.exit_code;
        Ok(())
    };
    for selected in &selected_jobs {
        match fetch_finished_job(session, selected).await {
            Ok(job) => jobs.push(job),
            Err(failure) => report_or_return_failure(failure, selected)?,
        }
    }
    if let Some(question) = confirmation_question(&jobs) {
        confirm(&question, args.yes)?;
    }
    for job in &jobs {
        let request = v1::RemoveJobRequest { job_id: job.id, ..v1::RemoveJobRequest::default() };
        match session.client.remove_job(request).await {
            Ok(response) => report_removal(job, &response),
            Err(error) => report_or_return_failure(error.into(), &job.id)?,
        }
    }
    Ok(exit_code)
}

/// Fetches a selected job, and checks that it has finished.
async fn fetch_finished_job(
    session: &Session,
    selected: &SelectedJob,
) -> Result<JobToRemove, Failure> {
    let command_name = "rm";
    let job_id = selected.whole_job_id(command_name)?;
    let response = session.client.job(v1::GetJobRequest { job_id }).await?;
    let job = response.job.unwrap_or_default();
    if !has_ended(&job) {
        let message = format!("job {job_id} is {}", text::job_state(job.state));
        return Err(Failure::new(
            exit::FAILED,
            message,
            format!("cancel it first: yard cancel {job_id}"),
        ));
    }
    // If the job is a search, a later search may extend it, and refer to its completed trials.
    let has_completed_trial = response.search.is_some_and(|search| search.has_best);
    if has_completed_trial {
        print_message(&format!(
            "note: a search that extends job {job_id} also loses the files of its trials"
        ));
    }
    Ok(JobToRemove::new(&job, &response.spec))
}

fn report_removal(job: &JobToRemove, response: &v1::RemoveJobResponse) {
    print_message(&format!("{}: removed", job.id));
    let nodes_with_remaining_files = &response.missing_nodes;
    if !nodes_with_remaining_files.is_empty() {
        let nodes = nodes_with_remaining_files.join(", ");
        print_message(&format!(
            "{}: its logs remain on {nodes} until they expire (logs.keep): {}",
            job.id, response.problem
        ));
    } else if !response.problem.is_empty() {
        print_message(&format!("{}: {}", job.id, response.problem));
    }
    if !job.external_paths.is_empty() {
        let paths = job.external_paths.join(", ");
        print_message(&format!("{}: the files that it wrote to {paths} are not deleted", job.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, yaml: &str) -> JobToRemove {
        let job = v1::Job { id, name: "a".into(), ..v1::Job::default() };
        JobToRemove::new(&job, &JobSpec::from_yaml(yaml).unwrap().to_json())
    }

    #[test]
    fn stored_outputs_or_many_jobs_need_confirmation() {
        let without_outputs = |id| job(id, "command: x");
        let with_outputs = |id| job(id, "command: x\noutputs: [log, model]");
        let question_for = |jobs: &[JobToRemove]| confirmation_question(jobs).unwrap_or_default();
        assert_eq!(question_for(&[without_outputs(1), without_outputs(2)]), "");
        assert_eq!(
            question_for(&[with_outputs(1)]),
            "remove job 1 (a) and its outputs: log, model?"
        );
        assert_eq!(
            question_for(&[without_outputs(1), with_outputs(2)]),
            "remove 2 jobs, including job 2 and its outputs: log, model?"
        );
        assert!(
            question_for(&[with_outputs(1), with_outputs(2)])
                .starts_with("remove 2 jobs, including the outputs of 2")
        );
        let many_jobs: Vec<JobToRemove> =
            (0..=JOBS_WITHOUT_CONFIRMATION_MAX as u64).map(without_outputs).collect();
        assert_eq!(question_for(&many_jobs), "remove 11 jobs with their logs?");
    }

    #[test]
    fn external_paths_are_listed_apart_from_stored_outputs() {
        let yaml = "command: x\noutputs: {a: {under: /runs}, b: {path: /data/b}, c: }\n\
                    mounts: [{name: sets, path: /sets, read_only: true}, {name: w, path: /w}]\n\
                    logs: {dir: /runs}";
        let job = job(1, yaml);
        assert_eq!(job.external_paths, ["/data/b", "/runs", "/w"]);
        assert_eq!(job.stored_outputs, ["c"]);
    }
}

//! `yard rm`: removes finished jobs, with the logs and outputs that the cluster stores for them.

use super::output_warnings::COLLECTION_TIMEOUT;
use crate::args::JobSelectionArgs;
use crate::failure::{Failure, exit};
use crate::input::{JOBS_WITHOUT_CONFIRMATION_MAX, confirm};
use crate::output::print_message;
use crate::session::Session;
use yard_present::text;
use yard_present::view::state::has_ended;
use yard_proto::v1;
use yard_sdk::inspect;
use yard_sdk::remove::JobToRemove;
use yard_sdk::select::{SelectedJob, resolve};

/// The question to confirm before `jobs` are removed; `None` if they are few and have no stored
/// outputs, checkpoint or undeclared files.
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
        match fetch_finished_job(session, selected, !args.yes).await {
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
    lists_undeclared_files: bool,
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
    // A later search may continue this one through `search.extends`, and reuse its completed
    // trials. The removal deletes the files of those trials for both searches.
    let has_completed_trial = response.search.is_some_and(|search| search.has_best);
    if has_completed_trial {
        print_message(&format!(
            "note: a search that extends job {job_id} also loses the files of job {job_id}'s trials"
        ));
    }
    let mut job_to_remove = JobToRemove::new(&job, &response.spec);
    if lists_undeclared_files && !job.archived {
        let outputs = inspect::outputs(session, &job, &response.spec, COLLECTION_TIMEOUT).await;
        job_to_remove.add_undeclared_files(&outputs);
    }
    Ok(job_to_remove)
}

fn report_removal(job: &JobToRemove, response: &v1::RemoveJobResponse) {
    print_message(&format!("{}: removed", job.id));
    for note in job.remaining_file_notes(response) {
        print_message(&format!("{}: {note}", job.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::JobSpec;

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
}

//! Notes about a user's unfinished jobs after a change of that user's access. The coordinators hold
//! the jobs that the user may no longer run. A held job starts no new attempt until it is released,
//! as with `yard hold`. This is unrelated to the scheduler's holds.

use crate::failure::{Failure, exit};
use crate::input::JOBS_WITHOUT_CONFIRMATION_MAX;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use std::collections::BTreeSet;
use yard_present::text;
use yard_present::view::access::{abbreviated_list, role_in};
use yard_proto::v1::{self, JobState};

/// The states of jobs that have a task on a node.
const ACTIVE_STATES: [JobState; 3] = [JobState::Preparing, JobState::Running, JobState::Stopping];

/// Lists the unfinished jobs in workspaces where `grants` no longer let `owner` submit jobs, and
/// prints how to cancel them.
pub(super) async fn note_unauthorized_jobs(
    session: &Session,
    owner: &str,
    grants: &[v1::Grant],
) -> Result<(), Failure> {
    let whole_cluster = "";
    if role_in(grants, whole_cluster) >= v1::Role::User {
        return Ok(());
    }
    let mut jobs = match list_unfinished_jobs(session, owner).await {
        // Listing is denied if an administrator has just removed their own access.
        Err(failure) if failure.exit_code == exit::DENIED => return Ok(()),
        result => result?,
    };
    jobs.retain(|job| role_in(grants, &job.workspace) < v1::Role::User);
    describe_held_jobs(owner, &jobs).iter().for_each(|line| print_message(line));
    Ok(())
}

/// Prints a note if a user who was enabled again still has held jobs.
pub(super) async fn note_held_jobs(session: &Session, owner: &str) {
    let jobs = list_unfinished_jobs(session, owner).await.unwrap_or_default();
    let held_jobs: Vec<&v1::Job> = jobs.iter().filter(|job| job.held.is_some()).collect();
    if !held_jobs.is_empty() {
        print_message(&format!(
            "note: still held: {}; `yard release JOB` releases one",
            summarize_jobs(&held_jobs)
        ));
    }
}

/// Prints a note that revoking a user's credentials does not stop their unfinished jobs.
pub(super) async fn note_unaffected_jobs(session: &Session, owner: &str) {
    let jobs = list_unfinished_jobs(session, owner).await.unwrap_or_default();
    if !jobs.is_empty() {
        let job_list = summarize_jobs(&jobs.iter().collect::<Vec<_>>());
        print_message(&format!(
            "note: not affected: {job_list}; `yard user disable {owner}` holds them"
        ));
    }
}

async fn list_unfinished_jobs(session: &Session, owner: &str) -> Result<Vec<v1::Job>, Failure> {
    let states: Vec<i32> =
        ACTIVE_STATES.into_iter().chain([JobState::Queued]).map(i32::from).collect();
    let request = v1::ListJobsRequest { owner: owner.into(), states, ..Default::default() };
    let jobs = fetch_all_pages(|page| {
        let request = v1::ListJobsRequest { page: Some(page), ..request.clone() };
        async move {
            let response = session.client.jobs(request).await?;
            Ok((response.jobs, response.page))
        }
    });
    Ok(jobs.await?.rows)
}

/// Returns lines that list the queued and the running jobs, each with a command to cancel them.
fn describe_held_jobs(owner: &str, jobs: &[v1::Job]) -> Vec<String> {
    let (running_jobs, queued_jobs): (Vec<&v1::Job>, Vec<&v1::Job>) =
        jobs.iter().partition(|job| ACTIVE_STATES.contains(&job.state()));
    let mut lines = Vec::new();
    if !queued_jobs.is_empty() {
        lines.push(format!("queued, and now held: {}", summarize_jobs(&queued_jobs)));
        lines.push(format!("  to cancel: {}", cancel_command(owner, &queued_jobs, "queued")));
    }
    if !running_jobs.is_empty() {
        let command = cancel_command(owner, &running_jobs, "preparing,running,stopping");
        lines.push(format!(
            "warning: still running: {}; retries and waiting array tasks are held",
            summarize_jobs(&running_jobs)
        ));
        lines.push(format!("  to stop: {command}"));
    }
    lines
}

/// Returns the number of jobs and their ids, such as `2 jobs (7, 9)`.
fn summarize_jobs(jobs: &[&v1::Job]) -> String {
    let count = text::count(jobs.len() as u64, "job");
    format!("{count} ({})", abbreviated_list(jobs.iter().map(|job| job.id)))
}

/// Returns a command line that cancels `jobs`. It lists their ids if `yard cancel` accepts that
/// many without asking for confirmation. Otherwise it selects the jobs by owner, workspace and
/// `states`, a comma-separated list of their states.
fn cancel_command(owner: &str, jobs: &[&v1::Job], states: &str) -> String {
    if jobs.len() <= JOBS_WITHOUT_CONFIRMATION_MAX {
        let ids: Vec<String> = jobs.iter().map(|job| job.id.to_string()).collect();
        return format!("yard cancel {}", ids.join(" "));
    }
    let workspaces: BTreeSet<&str> = jobs.iter().map(|job| job.workspace.as_str()).collect();
    let command_for_workspace = |workspace| {
        format!(
            "yard ls --owner {} --workspace {workspace} --state {states} -o name | xargs -r -n \
             1000 yard cancel --yes",
            text::shell_quote(owner)
        )
    };
    workspaces.into_iter().map(command_for_workspace).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_hint_selects_few_jobs_by_id_and_many_by_filter() {
        let job = |id, state: JobState| v1::Job {
            id,
            state: state.into(),
            workspace: "speech".into(),
            ..v1::Job::default()
        };
        assert!(describe_held_jobs("ben", &[]).is_empty());
        let mut jobs: Vec<v1::Job> = (0..12).map(|id| job(id, JobState::Queued)).collect();
        jobs.extend([job(12, JobState::Running), job(13, JobState::Preparing)]);
        let lines = describe_held_jobs("ben", &jobs);
        let [queued_line, cancel_line, _running_line, stop_line] = &lines[..] else {
            panic!("{lines:?}")
        };
        assert!(
            queued_line.ends_with("12 jobs (0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 2 more)"),
            "{lines:?}"
        );
        assert!(cancel_line.contains("--owner ben --workspace speech --state queued"), "{lines:?}");
        assert_eq!(stop_line, "  to stop: yard cancel 12 13");
    }
}

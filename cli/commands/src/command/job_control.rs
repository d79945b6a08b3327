//! The commands that change submitted jobs: `cancel`, `hold`, `release`, `suspend`, `resume`,
//! `requeue`, `set` and `checkpoint`.

use crate::args::{CancelArgs, HoldOrSuspendArgs, JobSelectionArgs, RequeueArgs, SetArgs};
use crate::failure::{Failure, exit};
use crate::input::confirm_if_many_jobs;
use crate::output::print_message;
use crate::session::Session;
use yard_common::Diagnostic;
use yard_common::ErrorCode;
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::adjust::{describe_changes, resolve_time_limit_ms};
use yard_sdk::select::{SelectedJob, resolve, resolve_one};

/// If a job may take longer than this to stop, `cancel` and `node drain` suggest `--force`.
pub(super) const SLOW_STOP_MS: u64 = 60_000;

/// Resolves the job selectors. If they select many jobs, asks the user to confirm `action`.
async fn select_jobs(
    session: &Session,
    args: &JobSelectionArgs,
    action: &str,
) -> Result<Vec<SelectedJob>, Failure> {
    let jobs = resolve(session, &args.jobs).await?;
    confirm_if_many_jobs(action, jobs.len(), args.yes)?;
    Ok(jobs)
}

/// Returns the selected task ranges, one per request. A single `None` selects the whole job.
fn task_ranges(selected: &SelectedJob) -> Vec<Option<v1::TaskRange>> {
    let to_proto = |range: &yard_common::id::TaskRange| {
        Some(v1::TaskRange { first: range.first, len: range.len })
    };
    if selected.tasks.is_empty() {
        vec![None]
    } else {
        selected.tasks.iter().map(to_proto).collect()
    }
}

/// Runs `action` on each job, and returns the last nonzero exit code, or 0. If `action` fails for a
/// job, prints the failure and continues with the remaining jobs. Exceptions: the failure is
/// returned if only one job is selected, or if the cluster is unreachable.
async fn for_each_job(
    jobs: Vec<SelectedJob>,
    action: impl AsyncFn(&SelectedJob) -> Result<u8, Failure>,
) -> Result<u8, Failure> {
    let has_several_jobs = jobs.len() > 1;
    let mut exit_code = 0;
    for job in jobs {
        match action(&job).await {
            Ok(0) => {}
            Ok(job_exit_code) => exit_code = job_exit_code,
            // If the cluster is unreachable, the remaining jobs would fail too.
            Err(failure) if !has_several_jobs || failure.exit_code == exit::UNREACHABLE => {
                return Err(failure);
            }
            Err(failure) => {
                print_message(&format!("{job}: {}", failure.message));
                exit_code = failure.exit_code;
            }
        }
    }
    Ok(exit_code)
}

/// Requests a checkpoint from the selected jobs, without waiting until it is written.
pub(crate) async fn checkpoint(session: &Session, args: &JobSelectionArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, args, "checkpoint").await?, async |selected| {
        let mut rank_count = 0;
        let mut node_count = 0;
        let mut failed_nodes = Vec::new();
        let mut first_problem = String::new();
        for tasks in task_ranges(selected) {
            let request = v1::CheckpointRequest { job_id: selected.job, tasks };
            let response = session.client.checkpoint(request).await?;
            rank_count += response.ranks;
            node_count += response.nodes;
            failed_nodes.extend(response.missing_nodes);
            if first_problem.is_empty() {
                first_problem = response.problem;
            }
        }
        let pluralize = |count: u32, noun: &str| match count {
            1 => format!("1 {noun}"),
            count => format!("{count} {noun}s"),
        };
        match rank_count {
            0 => print_message(&format!(
                "{selected}: no running rank can receive a checkpoint request"
            )),
            rank_count => print_message(&format!(
                "{selected}: requested a checkpoint from {} on {}",
                pluralize(rank_count, "rank"),
                pluralize(node_count, "node")
            )),
        }
        if !failed_nodes.is_empty() {
            print_message(&format!(
                "{selected}: cannot request a checkpoint on {}: {first_problem}",
                failed_nodes.join(", ")
            ));
        }
        let has_failed = rank_count == 0 || !failed_nodes.is_empty();
        Ok(u8::from(has_failed))
    })
    .await
}

/// Cancels the selected jobs or tasks.
pub(crate) async fn cancel(session: &Session, args: &CancelArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, &args.jobs, "cancel").await?, async |selected| {
        let mut task_count = 0;
        let mut killed_within_ms: u64 = 0;
        for range in task_ranges(selected) {
            let request = v1::CancelRequest {
                job_id: selected.job,
                tasks: range,
                reason: args.reason.clone(),
                ..v1::CancelRequest::default()
            };
            let response = session.client.cancel(request).await?;
            task_count += response.tasks;
            killed_within_ms = killed_within_ms.max(response.killed_within_ms());
        }
        let suffix = if task_count == 0 { "" } else { " cancelled" };
        print_message(&format!("{selected}: {}{suffix}", describe_task_count(task_count)));
        if args.force {
            kill_stopping_tasks(session, selected).await?;
        } else if killed_within_ms > SLOW_STOP_MS {
            print_message(&format!(
                "{selected}: may take up to {} to stop; to kill it now, add --force",
                text::duration(killed_within_ms)
            ));
        }
        Ok(0)
    })
    .await
}

/// Kills the selected tasks that are being stopped, without waiting for their grace period.
async fn kill_stopping_tasks(session: &Session, selected: &SelectedJob) -> Result<(), Failure> {
    let mut task_count = 0;
    for range in task_ranges(selected) {
        let request = v1::KillRequest { job_id: selected.job, tasks: range, ..Default::default() };
        let response = session.client.call(request).await.map_err(|error| {
            let mut failure = Failure::from(error);
            failure.message =
                format!("the stop was requested, but the kill failed: {}", failure.message);
            failure
        })?;
        task_count += response.tasks;
    }
    if task_count > 0 {
        print_message(&format!("{selected}: {} killed", describe_task_count(task_count)));
    }
    Ok(())
}

fn describe_task_count(task_count: u32) -> String {
    match task_count {
        0 => "no tasks affected".into(),
        1 => "1 task".into(),
        task_count => format!("{task_count} tasks"),
    }
}

/// Holds the selected jobs, which keeps their pending tasks from starting.
pub(crate) async fn hold(session: &Session, args: &HoldOrSuspendArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, &args.jobs, "hold").await?, async |selected| {
        let request = v1::HoldRequest {
            job_id: selected.whole_job_id("hold")?,
            reason: args.reason.clone(),
            ..v1::HoldRequest::default()
        };
        session.client.hold(request).await?;
        print_message(&format!("{selected}: held"));
        Ok(0)
    })
    .await
}

/// Lets held jobs start.
pub(crate) async fn release(session: &Session, args: &JobSelectionArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, args, "release").await?, async |selected| {
        let job_id = selected.whole_job_id("release")?;
        let request = v1::ReleaseRequest { job_id, ..v1::ReleaseRequest::default() };
        session.client.release(request).await?;
        print_message(&format!("{selected}: released"));
        Ok(0)
    })
    .await
}

/// Stops the running tasks of the selected jobs, and keeps all their tasks from starting.
pub(crate) async fn suspend(session: &Session, args: &HoldOrSuspendArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, &args.jobs, "suspend").await?, async |selected| {
        let request = v1::SuspendRequest {
            job_id: selected.whole_job_id("suspend")?,
            reason: args.reason.clone(),
            ..v1::SuspendRequest::default()
        };
        let response = session.client.suspend(request).await?;
        print_message(&format!("{selected}: suspended; resume it with `yard resume {selected}`"));
        for warning in &response.warnings {
            print_message(&format!("warning: {}", Diagnostic::from(warning)));
        }
        Ok(0)
    })
    .await
}

/// Lets suspended jobs start again.
pub(crate) async fn resume(session: &Session, args: &JobSelectionArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, args, "resume").await?, async |selected| {
        let job_id = selected.whole_job_id("resume")?;
        let request = v1::ResumeRequest { job_id, ..v1::ResumeRequest::default() };
        session.client.resume(request).await?;
        print_message(&format!("{selected}: resumed"));
        Ok(0)
    })
    .await
}

/// Stops the selected tasks that are running, and queues them again.
pub(crate) async fn requeue(session: &Session, args: &RequeueArgs) -> Result<u8, Failure> {
    for_each_job(select_jobs(session, &args.jobs, "requeue").await?, async |selected| {
        let mut was_stopping = false;
        let mut task_count = 0;
        for range in task_ranges(selected) {
            was_stopping = was_stopping || has_stopping_task(session, selected.job, range).await?;
            let request =
                v1::RequeueRequest { job_id: selected.job, tasks: range, ..Default::default() };
            let result = session.client.requeue(request).await.map_err(Failure::from);
            task_count += result.map_err(|failure| with_retry_hint(failure, selected))?.tasks;
        }
        let tasks = describe_task_count(task_count);
        if task_count == 0 {
            print_message(&format!("{selected}: no running tasks to requeue"));
        } else if was_stopping {
            print_message(&format!("{selected}: requeue requested for {tasks}"));
            print_message(
                "note: a task was already stopping; a requeue does not undo its failure, \
                 cancellation or suspension",
            );
        } else {
            print_message(&format!("{selected}: {tasks} stopped and requeued"));
        }
        if args.force {
            kill_stopping_tasks(session, selected).await?;
        }
        Ok(0)
    })
    .await
}

/// Whether a task in `range` is stopping. `None` selects all tasks of the job.
async fn has_stopping_task(
    session: &Session,
    job_id: u64,
    range: Option<v1::TaskRange>,
) -> Result<bool, Failure> {
    let request = v1::ListTasksRequest {
        job_id,
        tasks: range,
        states: vec![v1::TaskState::Stopping.into()],
        page: Some(v1::Page { size: 1, ..v1::Page::default() }),
    };
    Ok(!session.client.tasks(request).await?.runs.is_empty())
}

/// Suggests `yard retry` if the job has finished. Slurm users expect `requeue` to restart a
/// finished job.
fn with_retry_hint(mut failure: Failure, selected: &SelectedJob) -> Failure {
    if failure.error_code() == Some(ErrorCode::WrongState) {
        failure.fix =
            format!("the job has finished; to submit it again: yard retry {}", selected.job);
    }
    failure
}

/// Changes a job's settings, and prints their old and new values.
pub(crate) async fn set(session: &Session, args: &SetArgs) -> Result<u8, Failure> {
    let selected = resolve_one(session, &args.job).await?;
    let job_id = selected.whole_job_id("set")?;
    let time_limit_ms = match &args.time_limit {
        None => None,
        Some(argument) => {
            let response = session.client.job(v1::GetJobRequest { job_id }).await?;
            let current_limit_ms = response.job.unwrap_or_default().time_limit_ms;
            Some(resolve_time_limit_ms("--time-limit", argument, current_limit_ms)?)
        }
    };
    let request = v1::AdjustRequest {
        job_id,
        priority: args.priority,
        time_limit_ms,
        running_max: args.max_running,
        checkpoint: args.checkpoint,
        ..v1::AdjustRequest::default()
    };
    let response = if args.force {
        let request = v1::ForceAdjustRequest { adjustment: Some(request), ..Default::default() };
        session.client.call(request).await?
    } else {
        session.client.adjust(request).await?
    };
    let old_job = response.before.unwrap_or_default();
    let new_job = response.after.unwrap_or_default();
    let mut changes = describe_changes(&old_job, &new_job);
    if new_job.deadline_cluster_ms.is_some() && old_job.time_limit_ms != new_job.time_limit_ms {
        let response = session.client.job(v1::GetJobRequest { job_id }).await?;
        let job = response.job.unwrap_or_default();
        let now = response.now.unwrap_or_default();
        changes.extend(
            view::job::time_left(&job, &now)
                .map(|time_left| format!("the running attempt has {time_left} left\n")),
        );
    }
    session
        .print_item(&view::job_details::adjusted_job_item(job_id, &old_job, &new_job, changes))?;
    for warning in &response.warnings {
        print_message(&format!("warning: {}", Diagnostic::from(warning)));
    }
    Ok(0)
}

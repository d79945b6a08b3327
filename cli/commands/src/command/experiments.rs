//! `experiment`: the jobs that share the job field of that name.

use super::history::{self, Page};
use super::{metrics, remove};
use crate::args::{ExperimentArgs, ExperimentCommand, JobsArgs, SortArgs};
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use yard_present::view::history::Run;
use yard_present::{text, view};
use yard_proto::v1;

const EXPERIMENTS_MAX: usize = 200_000;
const RUNS_MAX: u64 = 200_000;
const REMOVALS_PER_CALL: usize = 1_000;

pub(crate) async fn experiment(
    session: &Session,
    command: &ExperimentCommand,
) -> Result<u8, Failure> {
    match command {
        ExperimentCommand::Ls { workspace } => {
            let page = async |page| {
                let request = v1::ExperimentsRequest {
                    page: Some(page),
                    workspace: workspace.clone().unwrap_or_default(),
                };
                let answer = session.client.experiment_summaries(request).await?;
                Ok(Page { rows: answer.experiments, info: answer.page, warnings: answer.warnings })
            };
            let all = history::collect(EXPERIMENTS_MAX, page).await?.rows;
            session.list(&view::history::experiments(&all)).map(|()| 0)
        }
        ExperimentCommand::Show { experiment, sort } => show(session, experiment, sort).await,
        ExperimentCommand::Rm { experiment, yes } => rm(session, experiment, *yes).await,
    }
}

/// The current and past jobs of the experiments with this name.
pub(super) async fn jobs_named(
    session: &Session,
    name: &str,
    workspace: &str,
) -> Result<Vec<v1::Job>, Failure> {
    let request = v1::ListJobsRequest {
        experiment: name.into(),
        workspace: workspace.into(),
        history: true,
        ..Default::default()
    };
    Ok(history::jobs(session, request, None).await?.rows)
}

async fn jobs_of(
    session: &Session,
    ExperimentArgs { name, workspace }: &ExperimentArgs,
) -> Result<Vec<v1::Job>, Failure> {
    let jobs = jobs_named(session, name, workspace.as_deref().unwrap_or_default()).await?;
    let workspaces: BTreeSet<&str> = jobs.iter().map(|job| &*job.workspace).collect();
    match workspaces.len() {
        0 => Err(Failure::new(
            exit::NOT_FOUND,
            format!("there is no experiment {name:?}"),
            "list them: yard experiment ls",
        )),
        1 => Ok(jobs),
        _ => {
            let list = Vec::from_iter(workspaces).join(", ");
            Err(Failure::usage(
                format!("several workspaces have an experiment {name}: {list}"),
                "add --workspace",
            ))
        }
    }
}

async fn show(
    session: &Session,
    experiment: &ExperimentArgs,
    sort: &SortArgs,
) -> Result<u8, Failure> {
    let jobs = jobs_of(session, experiment).await?;
    if jobs.iter().map(|job| u64::from(job.task_count)).sum::<u64>() > RUNS_MAX {
        let message = format!("experiment {} has more than {RUNS_MAX} runs", experiment.name);
        return Err(Failure::usage(message, "show one job at a time: yard results JOB"));
    }
    let tasks = yard_sdk::metrics::latest_or_warn(
        session,
        &jobs.iter().map(|job| job.id).collect::<Vec<_>>(),
    )
    .await;
    let by_task: BTreeMap<_, _> = tasks.iter().map(|it| ((it.job_id, it.task), it)).collect();
    let mut runs = Vec::new();
    for job in &jobs {
        runs.extend(yard_sdk::inspect::runs_of(session, job, usize::MAX).await?);
    }
    let key = |run: &Run<'_>| (run.job.id, run.task.map_or(0, |(task, _)| task));
    let tasks: Vec<_> = runs.iter().map(|run| by_task.get(&key(run)).copied()).collect();
    let listing = view::history::runs(&runs);
    let at = listing.columns.len();
    metrics::print_table(session, listing, at, &tasks, sort, None).map(|()| 0)
}

async fn rm(session: &Session, experiment: &ExperimentArgs, yes: bool) -> Result<u8, Failure> {
    let jobs = jobs_of(session, experiment).await?;
    let name = &experiment.name;
    if let Some(v1::Job { id, .. }) = jobs.iter().find(|job| job.ended.is_none()) {
        let message = format!("cannot remove experiment {name}: job {id} has not finished");
        return Err(Failure::new(
            exit::REFUSED,
            message,
            format!("cancel it first: yard cancel {id}"),
        ));
    }
    let count = text::count(jobs.len() as u64, "job");
    confirm(
        &format!("remove {count} of experiment {name}, with all logs, outputs and metrics?"),
        yes,
    )?;
    let mut code = 0;
    for jobs in jobs.chunks(REMOVALS_PER_CALL) {
        let jobs = jobs.iter().map(|job| job.id.to_string()).collect();
        code = remove::rm(session, &JobsArgs { jobs, yes: true }).await?.max(code);
    }
    Ok(code)
}

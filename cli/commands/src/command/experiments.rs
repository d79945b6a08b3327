//! `yard experiment`. An experiment is the set of a workspace's jobs that have the same value in
//! the job field `experiment`.

use super::history::{self, PageResponse};
use super::{metrics, remove};
use crate::args::{ExperimentArgs, ExperimentCommand, JobSelectionArgs, SortArgs};
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use yard_present::view::history::Run;
use yard_present::{text, view};
use yard_proto::v1;

/// The most experiments that `experiment ls` lists.
const EXPERIMENTS_MAX: usize = 200_000;
/// `experiment show` refuses an experiment with more runs than this. A *run* is one task of one of
/// the experiment's jobs.
const RUNS_MAX: u64 = 200_000;
/// The most jobs that `experiment rm` passes to one call of [`remove::rm`].
const REMOVAL_BATCH_LEN: usize = 1_000;

/// Runs a subcommand of `yard experiment`.
pub(crate) async fn experiment(
    session: &Session,
    command: &ExperimentCommand,
) -> Result<u8, Failure> {
    match command {
        ExperimentCommand::Ls { workspace } => {
            let fetch_page = async |page| {
                let request = v1::ExperimentsRequest {
                    page: Some(page),
                    workspace: workspace.clone().unwrap_or_default(),
                };
                let response = session.client.experiment_summaries(request).await?;
                Ok(PageResponse {
                    rows: response.experiments,
                    info: response.page,
                    warnings: response.warnings,
                })
            };
            let experiments = history::collect_pages(EXPERIMENTS_MAX, fetch_page).await?.rows;
            session.print_list(&view::history::experiment_listing(&experiments)).map(|()| 0)
        }
        ExperimentCommand::Show { experiment, sort } => show(session, experiment, sort).await,
        ExperimentCommand::Rm { experiment, yes } => rm(session, experiment, *yes).await,
    }
}

/// Returns the current and archived jobs of the experiment `name`. An empty `workspace` selects all
/// workspaces.
pub(super) async fn list_experiment_jobs(
    session: &Session,
    name: &str,
    workspace: &str,
) -> Result<Vec<v1::Job>, Failure> {
    let request = v1::ListJobsRequest {
        experiment: name.into(),
        workspace: workspace.into(),
        // Include archived jobs.
        history: true,
        ..Default::default()
    };
    Ok(history::list_newest_jobs(session, request, /* limit */ None).await?.rows)
}

/// Returns the jobs of exactly one experiment. Fails if the name matches none, or is used in
/// several workspaces.
async fn resolve_experiment_jobs(
    session: &Session,
    ExperimentArgs { name, workspace }: &ExperimentArgs,
) -> Result<Vec<v1::Job>, Failure> {
    let jobs =
        list_experiment_jobs(session, name, workspace.as_deref().unwrap_or_default()).await?;
    let workspaces: BTreeSet<&str> = jobs.iter().map(|job| &*job.workspace).collect();
    match workspaces.len() {
        0 => Err(Failure::new(
            exit::NOT_FOUND,
            format!("there is no experiment {name:?}"),
            "list them: yard experiment ls",
        )),
        1 => Ok(jobs),
        _ => {
            let workspace_names = Vec::from_iter(workspaces).join(", ");
            Err(Failure::usage(
                format!("several workspaces have an experiment {name}: {workspace_names}"),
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
    let jobs = resolve_experiment_jobs(session, experiment).await?;
    if jobs.iter().map(|job| u64::from(job.task_count)).sum::<u64>() > RUNS_MAX {
        let message = format!("experiment {} has more than {RUNS_MAX} runs", experiment.name);
        return Err(Failure::usage(message, "show one job at a time: yard results JOB"));
    }
    let job_ids: Vec<_> = jobs.iter().map(|job| job.id).collect();
    let latest_metrics = yard_sdk::metrics::latest_values_or_warn(session, &job_ids).await;
    let metrics_by_task: BTreeMap<_, _> = latest_metrics
        .iter()
        .map(|task_metrics| ((task_metrics.job_id, task_metrics.task), task_metrics))
        .collect();
    let no_limit = usize::MAX;
    let runs = yard_sdk::inspect::runs_with_parameters(session, &jobs, no_limit).await?;
    let task_key = |run: &Run<'_>| (run.job.id, run.task.map_or(0, |(task_index, _)| task_index));
    let row_metrics: Vec<_> =
        runs.iter().map(|run| metrics_by_task.get(&task_key(run)).copied()).collect();
    let listing = view::history::run_listing(&runs);
    let first_metric_column = listing.columns.len();
    let already_shown_metric = None;
    metrics::print_with_metric_columns(
        session,
        listing,
        first_metric_column,
        &row_metrics,
        sort,
        already_shown_metric,
    )
    .map(|()| 0)
}

async fn rm(
    session: &Session,
    experiment: &ExperimentArgs,
    skip_confirmation: bool,
) -> Result<u8, Failure> {
    let jobs = resolve_experiment_jobs(session, experiment).await?;
    let name = &experiment.name;
    if let Some(v1::Job { id, .. }) = jobs.iter().find(|job| job.ended.is_none()) {
        let message = format!("cannot remove experiment {name}: job {id} has not finished");
        return Err(Failure::new(
            exit::FAILED,
            message,
            format!("cancel it first: yard cancel {id}"),
        ));
    }
    let job_count = text::count(jobs.len() as u64, "job");
    confirm(
        &format!("remove {job_count} of experiment {name}, with all logs, outputs and metrics?"),
        skip_confirmation,
    )?;
    let mut exit_code = 0;
    for batch in jobs.chunks(REMOVAL_BATCH_LEN) {
        let selectors = batch.iter().map(|job| job.id.to_string()).collect();
        exit_code = remove::rm(session, &JobSelectionArgs { jobs: selectors, yes: true })
            .await?
            .max(exit_code);
    }
    Ok(exit_code)
}

//! The commands that inspect jobs: `ls`, `show`, `why` and `results`.

use super::{history, metrics};
use crate::args::{LsArgs, PastTime, ResultsArgs, ShowArgs, SortArgs, WhyArgs};
use crate::failure::Failure;
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::spec::JobSpec;
use yard_present::output::{Format, Row};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::inspect::{self, list_attempts, list_task_ranges};
use yard_sdk::pages::Rows;
use yard_sdk::select::{resolve, resolve_one};

/// By default, `yard ls` includes the jobs that finished within this time: one day.
const FINISHED_WITHIN_MS_DEFAULT: u64 = 86_400_000;

/// Lists jobs.
pub(crate) async fn ls(session: &Session, args: &LsArgs) -> Result<u8, Failure> {
    let Rows { rows: jobs, now } = if args.jobs.is_empty() {
        list_matching_jobs(session, args).await?
    } else {
        let mut jobs = Vec::new();
        let mut now = v1::Stamp::default();
        for selected in resolve(session, &args.jobs).await? {
            let job_id = selected.whole_job_id("ls")?;
            let response = session.client.job(v1::GetJobRequest { job_id }).await?;
            now = response.now.unwrap_or_default();
            jobs.extend(response.job);
        }
        filter_named_jobs(&mut jobs, args, now.wall_ms);
        Rows { rows: jobs, now }
    };
    // The coordinator does not reveal whether a user exists, so this note also covers a typo.
    if let Some(owner) = args.owner.as_ref().filter(|_| jobs.is_empty()) {
        print_message(&format!(
            "note: no matching jobs of a user named {owner:?} are visible to you"
        ));
    }
    let mut listing = view::job::listing(&jobs, &now);
    let format =
        if args.wide && session.format == Format::Table { Format::Wide } else { session.format };
    if format == Format::Wide {
        let started_single_task_jobs = jobs.iter().filter(|job| !job.is_array && job.attempt > 0);
        let job_ids: Vec<_> = started_single_task_jobs.map(|job| job.id).collect();
        let latest_metrics = yard_sdk::metrics::latest_values_or_warn(session, &job_ids).await;
        let metrics_by_job: BTreeMap<_, _> =
            latest_metrics.iter().map(|task_metrics| (task_metrics.job_id, task_metrics)).collect();
        let row_metrics: Vec<_> =
            jobs.iter().map(|job| metrics_by_job.get(&job.id).copied()).collect();
        if latest_metrics.iter().any(|task_metrics| !task_metrics.values.is_empty()) {
            view::metrics::add_summary_columns(&mut listing, &row_metrics);
        }
    }
    if !matches!(format, Format::Name | Format::Csv) {
        let statuses = yard_sdk::metrics::training_statuses(session, &Vec::from_iter(&jobs)).await;
        view::training::add_to_listing(&mut listing, &jobs, &statuses, format);
    }
    print_to_stdout(&listing.render_with_numbers(format))?;
    Ok(0)
}

/// Applies the filter flags that can be combined with job selectors. `now_wall_ms` is the time on
/// the cluster's clock.
fn filter_named_jobs(jobs: &mut Vec<v1::Job>, args: &LsArgs, now_wall_ms: u64) {
    let mut states = Vec::new();
    for name in &args.state {
        match inspect::parse_job_state(name) {
            Ok(state) => states.push(state),
            // Only warn, because released versions accept an unknown state if jobs are named.
            Err(error) => print_message(&format!("warning: {}; {}", error.message, error.fix)),
        }
    }
    let since_wall_ms = match args.since {
        Some(PastTime::Ago(age_ms)) => now_wall_ms.saturating_sub(age_ms),
        Some(PastTime::At(wall_ms)) => {
            history::warn_if_in_future(wall_ms);
            wall_ms
        }
        None => 0,
    };
    let queue = args.queue.as_deref().unwrap_or_default();
    jobs.retain(|job| {
        (args.state.is_empty() || states.contains(&job.state))
            && (queue.is_empty() || job.queue == queue)
            && job.ended.is_none_or(|ended| ended.wall_ms >= since_wall_ms)
    });
}

/// Returns the jobs that match the filter flags of `yard ls`.
async fn list_matching_jobs(session: &Session, args: &LsArgs) -> Result<Rows<v1::Job>, Failure> {
    let states: Result<Vec<i32>, _> =
        args.state.iter().map(|name| inspect::parse_job_state(name)).collect();
    let (since_wall_ms, ended_until_wall_ms) = history::resolve_period(args.since, args.until)?;
    history::warn_if_in_future(since_wall_ms);
    let includes_history = args.all || args.since.is_some() || args.until.is_some();
    // Send a relative `--since` as a duration, so that the cluster counts back from its own clock.
    // An `ended_since_wall_ms` of 0 sets no bound.
    let (ended_within_ms, ended_since_wall_ms) = match args.since {
        Some(PastTime::Ago(age_ms)) => (Some(age_ms), 0),
        Some(PastTime::At(_)) | None => {
            ((!includes_history).then_some(FINISHED_WITHIN_MS_DEFAULT), since_wall_ms)
        }
    };
    let request = v1::ListJobsRequest {
        mine: !args.all_users && args.owner.is_none(),
        owner: args.owner.clone().unwrap_or_default(),
        workspace: args.workspace.clone().unwrap_or_default(),
        queue: args.queue.clone().unwrap_or_default(),
        states: states?,
        experiment: args.experiment.clone().unwrap_or_default(),
        labels: args.label.clone(),
        ended_within_ms,
        ended_since_wall_ms,
        ended_until_wall_ms,
        history: includes_history,
        ..v1::ListJobsRequest::default()
    };
    history::list_newest_jobs(session, request, args.limit).await
}

/// Shows one job.
pub(crate) async fn show(session: &Session, args: &ShowArgs) -> Result<u8, Failure> {
    let job_id = resolve_one(session, &args.job).await?.whole_job_id("show")?;
    if args.attempts {
        let response = session.client.job(v1::GetJobRequest { job_id }).await?;
        let attempts = list_attempts(session, job_id).await?.rows;
        session.print_list(&view::job::attempt_listing(
            &attempts,
            &response.now.unwrap_or_default(),
        ))?;
        return Ok(0);
    }
    if args.tasks {
        let states = if args.failed { vec![v1::TaskState::Failed.into()] } else { Vec::new() };
        let tasks = list_task_ranges(session, job_id, &states).await?;
        session.print_list(&view::job::task_listing(&tasks))?;
        return Ok(0);
    }
    session.print_item(&inspect::job_details_item(session, job_id).await?)?;
    Ok(0)
}

/// Runs `yard why`, which explains the state of a job or task.
pub(crate) async fn why(session: &Session, args: &WhyArgs) -> Result<u8, Failure> {
    let selected = resolve_one(session, &args.job).await?;
    let task_index = selected.only_task()?;
    let request = v1::ExplainRequest { job_id: selected.job, task_index };
    let mut response = session.client.explain(request).await?;
    super::stacks::add_straggler(session, &mut response).await;
    // `add_failure_hint` adds a hint to the response's failure report. It may also return a note
    // about the files that the job uses.
    let files_note =
        yard_sdk::hints::add_failure_hint(session, &mut response).await.map(|line| line + "\n");
    let value = view::explain::json_value(&response);
    let row = Row { value, name: selected.to_string(), ..Row::default() };
    let text = view::explain::render(&response) + &files_note.unwrap_or_default();
    session.print_row("Explanation", &row, &text)?;
    Ok(0)
}

/// Runs `yard results`.
pub(crate) async fn results(session: &Session, args: &ResultsArgs) -> Result<u8, Failure> {
    let job_id = resolve_one(session, &args.job).await?.whole_job_id("results")?;
    print_results(session, job_id, &args.sort).await?;
    Ok(0)
}

/// Prints a row for each task of a job, with its parameters, result and metrics.
pub(super) async fn print_results(
    session: &Session,
    job_id: u64,
    sort: &SortArgs,
) -> Result<(), Failure> {
    let response = session.client.job(v1::GetJobRequest { job_id }).await?;
    if let Some(search) = response.search {
        return print_trials(session, search, sort).await;
    }
    let any_state = &[];
    let task_ranges = list_task_ranges(session, job_id, any_state).await?;
    let attempts = list_attempts(session, job_id).await?.rows;
    // The coordinator's canonical spec should always parse. If it does not, print the results
    // without their parameters.
    let spec = JobSpec::from_json(&response.spec).ok();
    let listing =
        view::results::listing(job_id, &task_ranges, &attempts, spec.as_ref(), session.format);
    let latest_metrics = yard_sdk::metrics::latest_values_or_warn(session, &[job_id]).await;
    let metrics_by_task: BTreeMap<_, _> = latest_metrics
        .iter()
        .map(|task_metrics| (task_metrics.task.to_string(), task_metrics))
        .collect();
    let row_metrics: Vec<_> =
        listing.rows.iter().map(|row| metrics_by_task.get(&row.name).copied()).collect();
    // Insert the metrics before the last column, but append them in CSV, so that the other columns
    // keep their positions for scripts.
    let insert_index = listing.columns.len() - usize::from(session.format != Format::Csv);
    // `listing` has no column for any metric yet.
    let already_shown_metric = None;
    metrics::print_with_metric_columns(
        session,
        listing,
        insert_index,
        &row_metrics,
        sort,
        already_shown_metric,
    )?;
    let omitted_count =
        response.job.map_or(0, |job| (job.task_count as usize).saturating_sub(row_metrics.len()));
    if omitted_count > 0 {
        print_message(&format!("note: {omitted_count} further tasks are not shown"));
    }
    Ok(())
}

/// Prints a row for each trial of a hyperparameter search.
async fn print_trials(
    session: &Session,
    mut search: v1::SearchStatus,
    sort: &SortArgs,
) -> Result<(), Failure> {
    let job_ids: BTreeSet<u64> = search.trials.iter().map(|trial| trial.job_id).collect();
    let latest_metrics =
        yard_sdk::metrics::latest_values_or_warn(session, &Vec::from_iter(job_ids)).await;
    view::search::update_running_trials(&mut search, &latest_metrics);
    let metrics_by_task: BTreeMap<_, _> =
        latest_metrics.iter().map(|task_metrics| (task_metrics.task, task_metrics)).collect();
    let row_metrics: Vec<_> =
        search.trials.iter().map(|trial| metrics_by_task.get(&trial.task).copied()).collect();
    let listing = view::search::listing(&search, session.format);
    let insert_index = listing.columns.len();
    metrics::print_with_metric_columns(
        session,
        listing,
        insert_index,
        &row_metrics,
        sort,
        Some(&search.metric),
    )
}

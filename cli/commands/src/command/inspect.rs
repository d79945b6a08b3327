//! Jobs as they are: `ls`, `show`, `why`, `results`.

use super::{history, metrics};
use crate::args::{LsArgs, PastTime, ResultsArgs, ShowArgs, SortArgs, WhyArgs};
use crate::failure::Failure;
use crate::output::{put, say};
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::spec::JobSpec;
use yard_present::output::{Format, Row};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::inspect::{self, attempts, state, task_runs};
use yard_sdk::pages::Rows;
use yard_sdk::select::{resolve, resolve_one};

const DAY_MS: u64 = 86_400_000;

/// Lists jobs.
pub(crate) async fn ls(session: &Session, args: &LsArgs) -> Result<u8, Failure> {
    let Rows { rows: jobs, now } = if args.jobs.is_empty() {
        listed(session, args).await?
    } else {
        let mut jobs = Vec::new();
        let mut now = v1::Stamp::default();
        for chosen in resolve(session, &args.jobs).await? {
            let job_id = chosen.whole("ls")?;
            let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
            now = answer.now.unwrap_or_default();
            jobs.extend(answer.job);
        }
        Rows { rows: jobs, now }
    };
    // The coordinator does not reveal whether a user exists.
    if let Some(owner) = args.owner.as_ref().filter(|_| jobs.is_empty()) {
        say(&format!("note: no matching jobs of a user named {owner:?} are visible to you"));
    }
    let mut listing = view::job::listing(&jobs, &now);
    let format =
        if args.wide && session.format == Format::Table { Format::Wide } else { session.format };
    if format == Format::Wide {
        let single = jobs.iter().filter(|job| !job.is_array && job.attempt > 0);
        let latest = yard_sdk::metrics::latest_or_warn(
            session,
            &single.map(|job| job.id).collect::<Vec<_>>(),
        )
        .await;
        let by_job: BTreeMap<_, _> = latest.iter().map(|it| (it.job_id, it)).collect();
        let tasks: Vec<_> = jobs.iter().map(|job| by_job.get(&job.id).copied()).collect();
        if latest.iter().any(|task| !task.values.is_empty()) {
            view::metrics::add_brief_columns(&mut listing, &tasks);
        }
    }
    put(&listing.render(format))?;
    Ok(0)
}

async fn listed(session: &Session, args: &LsArgs) -> Result<Rows<v1::Job>, Failure> {
    let states: Result<Vec<i32>, _> = args.state.iter().map(|word| state(word)).collect();
    let (since_wall_ms, ended_until_wall_ms) = history::period(args.since, args.until)?;
    let history = args.all || args.since.is_some() || args.until.is_some();
    // A duration counts from the cluster's clock, not from that of this machine.
    let (ended_within_ms, ended_since_wall_ms) = match args.since {
        Some(PastTime::Ago(ms)) => (Some(ms), 0),
        Some(PastTime::At(_)) | None => ((!history).then_some(DAY_MS), since_wall_ms),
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
        history,
        ..v1::ListJobsRequest::default()
    };
    history::jobs(session, request, args.limit).await
}

/// Shows one job.
pub(crate) async fn show(session: &Session, args: &ShowArgs) -> Result<u8, Failure> {
    let job_id = resolve_one(session, &args.job).await?.whole("show")?;
    if args.attempts {
        let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
        let attempts = attempts(session, job_id).await?.rows;
        session.list(&view::job::attempts(&attempts, &answer.now.unwrap_or_default()))?;
        return Ok(0);
    }
    if args.tasks {
        let states = if args.failed { vec![v1::TaskState::Failed.into()] } else { Vec::new() };
        let runs = task_runs(session, job_id, &states).await?;
        session.list(&view::job::tasks(&runs))?;
        return Ok(0);
    }
    session.show(&inspect::details(session, job_id).await?)?;
    Ok(0)
}

/// Explains a job.
pub(crate) async fn why(session: &Session, args: &WhyArgs) -> Result<u8, Failure> {
    let chosen = resolve_one(session, &args.job).await?;
    let task_index = chosen.only_task()?;
    let request = v1::ExplainRequest { job_id: chosen.job, task_index };
    let mut answer = session.client.explain(request).await?;
    let files = yard_sdk::hints::add(session, &mut answer).await.map(|line| line + "\n");
    let value = view::explain::value(&answer);
    let row = Row { value, name: chosen.to_string(), ..Row::default() };
    session.one(
        "Explanation",
        &row,
        &(view::explain::render(&answer) + &files.unwrap_or_default()),
    )?;
    Ok(0)
}

/// One row for each task of an array.
pub(crate) async fn results(session: &Session, args: &ResultsArgs) -> Result<u8, Failure> {
    let job_id = resolve_one(session, &args.job).await?.whole("results")?;
    print_results(session, job_id, &args.sort).await?;
    Ok(0)
}

/// Prints a row for each task of a job.
pub(super) async fn print_results(
    session: &Session,
    job_id: u64,
    sort: &SortArgs,
) -> Result<(), Failure> {
    let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
    if let Some(search) = answer.search {
        return print_trials(session, search, sort).await;
    }
    let runs = task_runs(session, job_id, &[]).await?;
    let attempts = attempts(session, job_id).await?.rows;
    // The server's canonical text is a valid spec; without parameters there are still results.
    let spec = JobSpec::from_json(&answer.spec).ok();
    let listing = view::results::listing(job_id, &runs, &attempts, spec.as_ref(), session.format);
    let latest = yard_sdk::metrics::latest_or_warn(session, &[job_id]).await;
    let by_task: BTreeMap<_, _> = latest.iter().map(|it| (it.task.to_string(), it)).collect();
    let tasks: Vec<_> = listing.rows.iter().map(|row| by_task.get(&row.name).copied()).collect();
    // In CSV, the other columns keep their positions.
    let at = listing.columns.len() - usize::from(session.format != Format::Csv);
    metrics::print_table(session, listing, at, &tasks, sort, None)?;
    let missing = answer.job.map_or(0, |job| (job.task_count as usize).saturating_sub(tasks.len()));
    if missing > 0 {
        say(&format!("note: {missing} further tasks are not shown"));
    }
    Ok(())
}

async fn print_trials(
    session: &Session,
    mut search: v1::SearchStatus,
    sort: &SortArgs,
) -> Result<(), Failure> {
    let jobs: BTreeSet<u64> = search.trials.iter().map(|trial| trial.job_id).collect();
    let latest = yard_sdk::metrics::latest_or_warn(session, &Vec::from_iter(jobs)).await;
    view::search::update(&mut search, &latest);
    let by_task: BTreeMap<_, _> = latest.iter().map(|it| (it.task, it)).collect();
    let tasks: Vec<_> = search.trials.iter().map(|it| by_task.get(&it.task).copied()).collect();
    let listing = view::search::listing(&search, session.format);
    let at = listing.columns.len();
    metrics::print_table(session, listing, at, &tasks, sort, Some(&search.metric))
}

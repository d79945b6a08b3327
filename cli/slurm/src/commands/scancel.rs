//! `scancel`: cancels jobs and steps, or sends them a signal.
//!
//! A *row* ([`StatusRow`]) is a line of `squeue`: a job, or one or more tasks of an array.

use super::refuse_options;
use crate::failure::Failure;
use crate::job::{self, Action};
use crate::program::Program;
use crate::session::Session;
use crate::status::{self, CONCURRENT_CALLS_MAX, Query, State, StatusRow};
use crate::syntax::getopt::CommandLine;
use crate::syntax::job_id::JobRef;
use crate::syntax::{indices, list, number, signal};
use futures_util::{StreamExt, stream};
use yard_proto::v1;
use yard_sdk::steps::step_error;
use yard_sdk::{Error, ErrorKind};
use yard_steps::protocol::StepCommand;

pub(super) const OPTIONS: &str = "account|A= batch|b ctld full|f hurry|H interactive|i me \
    name|jobname|n= nodelist|w= partition|p= qos|q= quiet|Q signal|s= state|t= user|u=";

const FILTERS: [&str; 8] =
    ["account", "me", "name", "nodelist", "partition", "qos", "state", "user"];

/// What to do to a job.
#[derive(Clone, Copy, Debug)]
struct Request {
    /// `None` to cancel it.
    signal: Option<i32>,
    recipients: Recipients,
}

/// The processes that receive a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recipients {
    /// The running steps. This is the default.
    Steps,
    /// `--batch`: only the shell of the batch script.
    BatchShell,
    /// `--full`: the shell of the batch script and its children, including each `srun`.
    All,
}

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["interactive"], "list the jobs with squeue first")?;
    let request = parse_request(line)?;
    let mut query = build_query(line)?;
    let session = Session::open(Program::Scancel, line.value("clusters")).await?;
    status::resolve_raw_ids(&session, &mut query.jobs).await?;
    let rows = status::read(&session, &query).await?;
    for row in rows.iter().filter(|_| line.has("verbose")) {
        session.program.report(&match request.signal {
            Some(signal) => format!("Signal {signal} to job {}", row.id()),
            None => format!("Terminating job {}", row.id()),
        });
    }
    let mut failures = report_skipped_jobs(&session, line, &query, &rows, request).await?;
    let job_rows = rows.chunk_by(|a, b| a.job().id == b.job().id);
    let results = stream::iter(job_rows).map(|rows| apply_to_job(&session, &query, rows, request));
    failures.extend(results.buffered(CONCURRENT_CALLS_MAX).concat().await);
    match failures.into_iter().reduce(Failure::followed_by) {
        Some(failure) => Err(failure),
        None => Ok(0),
    }
}

/// Warns about the named jobs that the filters exclude. Returns the failures of the named jobs that
/// have finished or do not exist; as in Slurm, a plain cancellation of such a job succeeds.
async fn report_skipped_jobs(
    session: &Session,
    line: &CommandLine,
    query: &Query,
    rows: &[StatusRow],
    request: Request,
) -> Result<Vec<Failure>, Failure> {
    let filters = FILTERS.iter().filter_map(|name| {
        let value = line.value(name)?;
        Some(format!("--{name}{}{value}", if value.is_empty() { "" } else { "=" }))
    });
    let filters = Vec::from_iter(filters).join(" ");
    let mut failures = Vec::new();
    if filters.is_empty() && request.signal.is_none() {
        return Ok(failures);
    }
    for reference in &query.jobs {
        let is_named = |row: &StatusRow| {
            row.job().id == reference.job
                && (row.indices.is_empty()
                    || row.indices.iter().any(|index| reference.includes_task(*index)))
        };
        if rows.iter().any(is_named) {
            continue;
        }
        let states = Some(State::ACTIVE.into());
        let unfiltered = Query { jobs: vec![reference.clone()], states, ..Query::default() };
        match status::read(session, &unfiltered).await?.first() {
            None => {
                failures.push(kill_failure(&reference.job.to_string(), "Invalid job id specified"))
            }
            Some(_) if line.has("quiet") => {}
            Some(row) => session.program.warn(&format!(
                "job {} of {} is skipped, because it does not match {filters}",
                row.id(),
                row.description().user
            )),
        }
    }
    Ok(failures)
}

fn parse_request(line: &CommandLine) -> Result<Request, Failure> {
    let parse_signal = |text: &str| {
        signal::parse(text).ok_or_else(|| Failure::plain(format!("Unknown job signal: {text}")))
    };
    let recipients = match (line.has("full"), line.has("batch")) {
        (true, _) => Recipients::All,
        (false, true) => Recipients::BatchShell,
        (false, false) => Recipients::Steps,
    };
    // As in Slurm, SIGKILL cancels a job.
    let signal = line
        .value("signal")
        .map(parse_signal)
        .transpose()?
        .filter(|signal| *signal != signal::KILL);
    Ok(Request { signal, recipients })
}

fn build_query(line: &CommandLine) -> Result<Query, Failure> {
    let ids = line.operands.iter().flat_map(|operand| list(operand));
    let parse_id =
        |id: &str| JobRef::parse(id).ok_or_else(|| Failure::error(format!("Invalid job id {id}")));
    let jobs: Vec<JobRef> = ids.map(parse_id).collect::<Result<_, _>>()?;
    // An empty value, as from an unset shell variable, must not select all jobs.
    let is_empty_filter =
        |name: &&str| *name != "me" && line.has(name) && line.items(name).is_empty();
    if FILTERS.iter().any(is_empty_filter)
        || jobs.is_empty() && !FILTERS.iter().any(|name| line.has(name))
    {
        return Err(Failure::error("No job identification provided"));
    }
    let states = State::parse_list(&line.items("state"));
    let mut states =
        states.map_err(|word| Failure::error(format!("Invalid job state specified: {word}")))?;
    states.retain(|state| state.is_active());
    let states = if line.has("state") { states } else { State::ACTIVE.into() };
    let mut query = Query { jobs, states: Some(states), ..Query::from_filters(line)? };
    // An operator's `scancel --name` would otherwise cancel the jobs of other users too.
    if query.jobs.is_empty() && query.users.is_empty() {
        query.users.push(crate::program::unix_login());
    }
    // If a step is named, give each pending task its own row. Otherwise one row could contain both
    // a task to cancel and a task of which only a step is named.
    query.row_choice.lists_each_pending_task =
        query.jobs.iter().any(|reference| reference.step.is_some());
    Ok(query)
}

/// Applies the request to the selected rows of one job, and returns the failures.
async fn apply_to_job(
    session: &Session,
    query: &Query,
    rows: &[StatusRow],
    request: Request,
) -> Vec<Failure> {
    let job_id = rows[0].job().id;
    let cancels_whole_row =
        |row: &&StatusRow| request.signal.is_none() && query.selected_steps(row).is_empty();
    // A row is canceled as a whole, unless the request sends a signal or names steps of the row.
    let (canceled_rows, signal_or_step_rows): (Vec<&StatusRow>, Vec<&StatusRow>) =
        rows.iter().partition(cancels_whole_row);
    let mut failures = Vec::new();
    if !canceled_rows.is_empty() {
        let names_whole_job =
            |reference: &JobRef| reference.tasks.is_none() && reference.step.is_none();
        let is_whole_job = query.states.as_deref() == Some(&State::ACTIVE)
            && query.nodes.is_empty()
            && (query.jobs.is_empty() || query.references_to(job_id).any(names_whole_job));
        if let Err(error) = cancel(session, &canceled_rows, is_whole_job).await {
            failures.push(kill_failure(&job_id.to_string(), &error.message));
        }
    }
    let non_pending_rows: Vec<&StatusRow> =
        signal_or_step_rows.iter().copied().filter(|row| row.state != State::Pending).collect();
    if non_pending_rows.is_empty() && !signal_or_step_rows.is_empty() {
        failures.push(kill_failure(&signal_or_step_rows[0].id(), "Job is pending execution"));
    }
    let results = stream::iter(non_pending_rows).map(async |row| {
        let result =
            signal_task_or_control_steps(session, row, request, &query.selected_steps(row)).await;
        Vec::from_iter(result.err().map(|error| kill_failure(&row.id(), &error.message)))
    });
    failures.extend(results.buffered(CONCURRENT_CALLS_MAX).concat().await);
    failures
}

async fn cancel(session: &Session, rows: &[&StatusRow], is_whole_job: bool) -> Result<(), Error> {
    let mut task_indices: Vec<u32> =
        rows.iter().flat_map(|row| row.indices.iter().copied()).collect();
    task_indices.sort_unstable();
    let mut ranges: Vec<Option<v1::TaskRange>> = indices::ranges(&task_indices).map(Some).collect();
    if is_whole_job || ranges.is_empty() {
        // A request without a task range cancels the whole job.
        ranges = vec![None];
    }
    let job_id = rows[0].job().id;
    for tasks in ranges {
        let request = v1::CancelRequest { job_id, tasks, ..v1::CancelRequest::default() };
        if let Err(error) = session.cluster.client.cancel(request).await {
            // The error is ignored if the job has finished or was removed in the meantime.
            let job = status::get_job(session, job_id).await?;
            if job.is_some_and(|data| !yard_present::view::state::has_ended(&data.job)) {
                return Err(error.into());
            }
        }
    }
    Ok(())
}

/// Signals a running task, or signals or cancels some of its steps.
async fn signal_task_or_control_steps(
    session: &Session,
    row: &StatusRow,
    request: Request,
    steps: &[&str],
) -> Result<(), Error> {
    let job_id = row.job().id;
    let shell_signal = request.signal.unwrap_or(signal::KILL);
    if request.recipients == Recipients::All {
        signal_script(session, row, Action::SignalGroup(shell_signal)).await?;
    } else if request.recipients == Recipients::BatchShell || steps.contains(&"batch") {
        return signal_script(session, row, Action::SignalShell(shell_signal)).await;
    }
    let (mut connection, _) =
        yard_sdk::steps::connect(&session.cluster, job_id, row.index()).await?;
    let command = request.signal.map_or(StepCommand::Cancel, StepCommand::Signal);
    // `control` returns the number of steps that have received the command.
    let all_steps = None;
    if steps.is_empty()
        && request.recipients == Recipients::Steps
        && connection.control(all_steps, command).await.map_err(step_error)? == 0
    {
        session.program.warn(&format!(
            "job {} runs no step that could get the signal; use --batch or --full",
            row.id()
        ));
    }
    for step in steps {
        if connection
            .control(Some(number(step).unwrap_or(u32::MAX)), command)
            .await
            .map_err(step_error)?
            == 0
        {
            return Err(Error::new(ErrorKind::NotFound, format!("step {step} is not running"), ""));
        }
    }
    Ok(())
}

async fn signal_script(session: &Session, row: &StatusRow, action: Action) -> Result<(), Error> {
    let failure = || Error::new(ErrorKind::Refused, "the job runs no batch script", "");
    if !row.description().is_batch {
        return Err(failure());
    }
    let mut exec =
        session.cluster.client.exec(job::exec_start(row.job().id, row.index(), action)).await?;
    while let Some(output) = exec.next().await? {
        if matches!(output, v1::exec_output::What::Ended(ended) if ended.code != 0) {
            return Err(failure());
        }
    }
    Ok(())
}

fn kill_failure(id: &str, reason: &str) -> Failure {
    Failure::error(format!("Kill job error on job id {id}: {reason}"))
}

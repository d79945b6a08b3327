//! `run-batches`: the main process of a batch worker (docs/adr/experiments.md). It receives units
//! of work from its shim, runs the job's command as a child process (the *program*), and stores the
//! results.
//!
//! The worker runs as the job's user. In a job's image, it runs as part of the standalone helper.

mod agent_client;
mod earlier_results;
mod glob;
mod items;
mod managed;
mod program;
mod scorer;
mod store;
#[cfg(test)]
mod tests;
mod variables;

use super::call::connect;
use agent_client::AgentClient;
use earlier_results::{Continuation, EarlierResults, Location};
use managed::{ManagedPaths, ManagedStore, ScoreFn};
use program::Program;
use scorer::Scorer;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Write};
use std::iter::Peekable;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;
use store::BatchStore;
use yard_text::item_manifest::excerpt;
use yard_text::json;

/// The first argument if the cluster stores the results. The fields of `ManagedPaths` follow it.
pub const MANAGED_FLAG: &str = "--managed";
/// Present if the job continues earlier jobs. It comes after any `MANAGED_FLAG` and its fields, and
/// the fields of `Continuation` follow it.
pub const FROM_FLAG: &str = "--from";
/// The line with which the worker asks its shim why the program was killed. The shim replies with
/// one line, which is empty unless the kernel has killed a process for lack of memory.
pub const KILL_QUERY: &str = "killed";
/// How long the worker waits for that reply.
const KILL_QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments that the shim passes, in this order. The command follows them.
struct Settings {
    /// Present if the cluster stores the results. `output_dir` is then private to this worker.
    managed_paths: Option<ManagedPaths>,
    continuation: Continuation,
    shim_socket: PathBuf,
    job_id: u64,
    /// The job's `batch.items`: a directory, a glob pattern or a manifest.
    items_source: String,
    output_dir: PathBuf,
    batch_size: u32,
    /// How many times an item is retried if it fails as the only item of a request to the program.
    item_retries: u32,
    /// How long the program may take to reply to one request.
    reply_timeout: Duration,
}

/// Runs the worker with the arguments that follow `run-batches`.
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let mut arguments = arguments.peekable();
    let outcome = parse_settings(&mut arguments)
        .and_then(|settings| run_worker(&settings, arguments.collect()));
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    log_to_stderr(format_args!("error: {error}"));
    ExitCode::FAILURE
}

fn parse_settings(arguments: &mut Peekable<impl Iterator<Item = String>>) -> io::Result<Settings> {
    let mut managed_paths = None;
    if arguments.next_if(|argument| argument == MANAGED_FLAG).is_some() {
        managed_paths = Some(ManagedPaths {
            agent_socket: parse_shim_value(arguments.next())?,
            outbox: parse_shim_value(arguments.next())?,
            results_dir: parse_shim_value(arguments.next())?,
        });
    }
    let mut continuation = Continuation::default();
    if arguments.next_if(|argument| argument == FROM_FLAG).is_some() {
        let jobs: String = parse_shim_value(arguments.next())?;
        let job_ids = jobs.split(',').map(|id| parse_shim_value(Some(id.into())));
        continuation = Continuation {
            earlier_jobs: job_ids.collect::<io::Result<_>>()?,
            rescores_failed_items: parse_shim_value(arguments.next())?,
            oldest_wall_ms: parse_shim_value(arguments.next())?,
            has_other_code: parse_shim_value(arguments.next())?,
        };
    }
    Ok(Settings {
        managed_paths,
        continuation,
        shim_socket: parse_shim_value(arguments.next())?,
        job_id: parse_shim_value(arguments.next())?,
        items_source: parse_shim_value(arguments.next())?,
        output_dir: parse_shim_value(arguments.next())?,
        batch_size: parse_shim_value(arguments.next())?,
        item_retries: parse_shim_value(arguments.next())?,
        reply_timeout: Duration::from_millis(parse_shim_value(arguments.next())?),
    })
}

/// The numbers of items that the worker reports to its shim.
#[derive(Default)]
struct Totals {
    listed_count: u32,
    failed_count: u32,
}

/// The worker's main loop. In each iteration, the worker and the shim exchange one line each:
///
/// - The worker sends the number of listed items, and the number of failed items. If the cluster
///   stores the results, the worker adds the number of items per *stored batch*, which is a group
///   of consecutive batches that are stored together. That number is 0 if it has listed no items.
/// - The shim replies with the id of the item list, and the next unit of work: `list` (list the
///   items), the number of a batch to score, `merge` (merge the results of all batches), or `exit`,
///   which ends the loop.
fn run_worker(settings: &Settings, command: Vec<String>) -> io::Result<()> {
    let shim = connect(&settings.shim_socket)?;
    let mut shim_lines = BufReader::new(&shim).lines();
    // Start the program first, so that it loads its model while the items are listed.
    let mut program = Program::start(command, settings.reply_timeout)?;
    let query_socket = shim.try_clone()?;
    program.explain_kill = Box::new(move || query_kill_cause(&query_socket));
    let mut scorer = Scorer::new(settings.item_retries, program);
    let agent_client = |paths: &ManagedPaths| AgentClient {
        socket: paths.agent_socket.clone(),
        timeout: settings.reply_timeout,
    };
    let location = match &settings.managed_paths {
        Some(paths) => Location::Coordinators(agent_client(paths)),
        None => Location::OutputDirectory,
    };
    let mut earlier_results = EarlierResults::new(&settings.continuation, location);
    let mut totals = Totals::default();
    let mut has_warned_of_nan_or_infinity = false;
    loop {
        let send_result = (&shim).write_all(format_totals_line(settings, &totals).as_bytes());
        // The line is empty if the connection to the shim has failed.
        let line = send_result.ok().and_then(|()| shim_lines.next()?.ok()).unwrap_or_default();
        let (list_id, unit) =
            line.split_once(' ').ok_or_else(|| io_error("the worker is being stopped"))?;
        if unit == "exit" {
            break;
        }
        let mut store =
            BatchStore::new(&settings.output_dir, settings.job_id, list_id, settings.batch_size);
        store.earlier_jobs.clone_from(&settings.continuation.earlier_jobs);
        let mut score_batch = |batch: u32| -> io::Result<_> {
            let scored_batch =
                earlier_results.reuse_or_score_batch(&store, batch, &mut |items| {
                    scorer.score(items, &|| store.sample_items())
                })?;
            let mut successful_results =
                scored_batch.outcomes.iter().flat_map(|outcome| &outcome.result);
            if !has_warned_of_nan_or_infinity
                && successful_results.any(|result| json::has_non_finite(result))
            {
                has_warned_of_nan_or_infinity = true;
                report_warning(
                    "batch: some results contain NaN or Infinity, which strict JSON parsers reject",
                );
            }
            Ok(scored_batch)
        };
        let source = &settings.items_source;
        match &settings.managed_paths {
            Some(paths) => {
                let agent = agent_client(paths);
                let store = ManagedStore { agent, paths, local_store: &store, list_id };
                run_managed_unit(unit, source, &store, &mut score_batch, &mut totals)?;
            }
            None => {
                run_unit_with_shared_output(unit, source, &store, &mut score_batch, &mut totals)?;
            }
        }
    }
    scorer.program.finish();
    Ok(())
}

/// Asks the shim, because a job in an image cannot read its own cgroup. The shim sends nothing else
/// while the worker has a unit of work.
fn query_kill_cause(mut shim: &UnixStream) -> Option<String> {
    shim.write_all(format!("{KILL_QUERY}\n").as_bytes()).ok()?;
    shim.set_read_timeout(Some(KILL_QUERY_TIMEOUT)).ok()?;
    let line = BufReader::new(shim).lines().next();
    shim.set_read_timeout(None).ok()?;
    line?.ok().filter(|cause| !cause.is_empty())
}

fn format_totals_line(
    settings: &Settings,
    Totals { listed_count, failed_count }: &Totals,
) -> String {
    if settings.managed_paths.is_none() {
        return format!("{listed_count} {failed_count}\n");
    }
    let stored_batch_size = managed::stored_batch_size(*listed_count, settings.batch_size);
    format!("{listed_count} {failed_count} {stored_batch_size}\n")
}

/// Does one unit of work for a job whose workers share `batch.output`.
fn run_unit_with_shared_output(
    unit: &str,
    source: &str,
    store: &BatchStore,
    score_batch: &mut ScoreFn<'_>,
    totals: &mut Totals,
) -> io::Result<()> {
    let mut score_and_save = |batch| store.save_batch(batch, &score_batch(batch)?.outcomes);
    match unit {
        "list" => totals.listed_count = store.write_item_list(source)?,
        "merge" => totals.failed_count = store.merge(&mut score_and_save)?,
        batch => totals.failed_count += score_and_save(parse_shim_value(Some(batch.into()))?)?,
    }
    Ok(())
}

/// Does one unit of work for a job whose results the cluster stores.
fn run_managed_unit(
    unit: &str,
    source: &str,
    store: &ManagedStore<'_>,
    score_batch: &mut ScoreFn<'_>,
    totals: &mut Totals,
) -> io::Result<()> {
    match unit {
        "list" => totals.listed_count = store.write_item_list(source)?,
        "merge" => totals.failed_count = store.merge(score_batch)?,
        batch => {
            totals.failed_count +=
                store.score(parse_shim_value(Some(batch.into()))?, score_batch)?;
        }
    }
    Ok(())
}

/// Parses a value that the shim has supplied: a command-line argument, or a field of its reply.
fn parse_shim_value<T: FromStr>(text: Option<String>) -> io::Result<T> {
    text.and_then(|text| text.parse().ok()).ok_or_else(|| io_error("invalid message from the shim"))
}

fn log_to_stderr(text: impl Display) {
    let _ = io::stderr().write_all(format!("yard: batch: {text}\n").as_bytes());
}

/// Adds a warning to the task's metrics, from which `yard run` and `yard show` print it.
fn report_warning(text: &str) {
    let socket = std::env::var_os("YARD_METRICS_SOCKET").unwrap_or_default();
    let line = format!("{{\"_warning\":{}}}\n", json::quote(text));
    if connect(Path::new(&socket)).and_then(|mut stream| stream.write_all(line.as_bytes())).is_err()
    {
        log_to_stderr(text);
    }
}

/// An I/O error of the kind `Other`, with this message.
fn io_error(text: impl Into<String>) -> io::Error {
    io::Error::other(text.into())
}

/// Returns a function that rewrites an error as "cannot VERB PATH: CAUSE".
fn error_context<'a>(verb: &'a str, path: &'a Path) -> impl Fn(io::Error) -> io::Error + 'a {
    move |cause| io::Error::new(cause.kind(), format!("cannot {verb} {}: {cause}", path.display()))
}

//! `squeue`: lists pending and running jobs.

use super::refuse_options;
use crate::failure::Failure;
use crate::program::{Program, print};
use crate::session::Session;
use crate::status::format::Format;
use crate::status::queue_fields::{ATTEMPT_FIELDS, FIELDS};
use crate::status::{self, Finished, Query, RowChoice, State, StatusRow};
use crate::syntax::getopt::CommandLine;
use crate::syntax::job_id::JobRef;
use crate::syntax::list;
use std::cmp::Ordering;

/// The accepted options, in the notation of `syntax::getopt`.
pub(super) const OPTIONS: &str = "account|A= all|a array|r Format|O= format|o= hide iterate|i= \
    jobs|j=? json local long|l me name|n= noconvert nodelist|nodes|w= noheader|h only-job-state \
    partition|p= sort|S= start states|t= steps|s=? user|users|u= yaml";

/// By default, rows are sorted by partition.
const DEFAULT_SORT_KEYS: &str = "P";
const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["json", "yaml"], "use --format, or `yard ls -o json`")?;
    refuse_options(line, &["steps"], "`sacct -j JOB` lists the steps of a job")?;
    refuse_options(line, &["iterate"], "use `watch squeue`")?;
    let format = output_format(line)?;
    let sort_keys = line.value("sort").map(String::from).or(std::env::var("SQUEUE_SORT").ok());
    let states = states(line)?;
    let mut query = Query {
        jobs: job_references(line)?,
        finished: if states.iter().all(|state| state.is_active()) {
            Finished::None
        } else {
            Finished::Recent
        },
        // Filter by state only after the check for an invalid job id below, so that a named job in
        // another state still has a row during that check.
        states: None,
        needs_attempts: sort_keys.is_some()
            || format.fields().any(|field| ATTEMPT_FIELDS.contains(&field.name)),
        row_choice: RowChoice {
            lists_each_pending_task: line.has("array"),
            lists_earlier_attempts: false,
        },
        ..Query::from_filters(line)?
    };
    let session = Session::open(Program::Squeue, line.value("clusters")).await?;
    // A plain number may be the `SLURM_JOB_ID` of one array task (a raw id). Find that task's job.
    status::resolve_raw_ids(&session, &mut query.jobs).await?;
    let mut rows = status::read(&session, &query).await?;
    if let ([job], []) = (&query.jobs[..], &rows[..])
        && status::get_job(&session, job.job).await?.is_none()
    {
        return Err(Failure::plain("slurm_load_jobs error: Invalid job id specified"));
    }
    rows.retain(|row| states.contains(&row.state));
    sort(&mut rows, sort_keys.as_deref().unwrap_or(DEFAULT_SORT_KEYS))?;
    print(&format.render(&rows, !line.has("noheader")));
    Ok(0)
}

/// The jobs that `--jobs` selects. Their ids may be the option's value, or separate operands.
fn job_references(line: &CommandLine) -> Result<Vec<JobRef>, Failure> {
    if let (Some(operand), false) = (line.operands.first(), line.has("jobs")) {
        return Err(Failure::error(format!("Unrecognized option: {operand}")));
    }
    let ids = line
        .items("jobs")
        .into_iter()
        .chain(line.operands.iter().flat_map(|operand| list(operand)));
    ids.map(|id| JobRef::parse(id).ok_or_else(|| Failure::error(format!("Invalid job id: {id}"))))
        .collect()
}

fn states(line: &CommandLine) -> Result<Vec<State>, Failure> {
    if !line.has("states") {
        return Ok(if line.has("start") { vec![State::Pending] } else { State::ACTIVE.into() });
    }
    State::parse_list(&line.items("states")).map_err(|word| {
        Failure::error(format!("Invalid job state specified: {word}")).followed_by(Failure::error(
            format!("Valid job states include: {}", State::all_names()),
        ))
    })
}

fn output_format(line: &CommandLine) -> Result<Format<StatusRow>, Failure> {
    let from_environment = std::env::var("SQUEUE_FORMAT").ok();
    let format = match (line.value("Format"), line.value("format")) {
        (Some(text), _) => Format::parse_long(text, FIELDS),
        (None, Some(text)) => Format::parse(text, FIELDS),
        (None, None) if line.has("start") => Format::parse(START_FORMAT, FIELDS),
        (None, None) if line.has("long") => Format::parse(LONG_FORMAT, FIELDS),
        (None, None) => {
            Format::parse(from_environment.as_deref().unwrap_or(DEFAULT_FORMAT), FIELDS)
        }
    };
    format.map_err(unknown_field_failure)
}

fn unknown_field_failure(field: String) -> Failure {
    // A field without a letter has a space in its place.
    let letters: String =
        FIELDS.iter().map(|field| field.letter).filter(|letter| *letter != ' ').collect();
    Failure::error(format!("Invalid job format specification: {field}"))
        .hint(format!("the supported letters are {letters}"))
}

/// Sorts by keys such as `P,-t`. Rows with equal keys stay in the order of their ids.
fn sort(rows: &mut [StatusRow], keys: &str) -> Result<(), Failure> {
    // Each pass is a stable sort, so the most significant key is applied last.
    for key in Vec::from_iter(list(keys)).into_iter().rev() {
        let letter = key.trim_start_matches(['+', '-']);
        let field = FIELDS.iter().find(|field| letter == field.letter.to_string());
        let field = field.ok_or_else(|| unknown_field_failure(key.into()))?;
        let compare = |a: &StatusRow, b: &StatusRow| match field.letter {
            'i' | 'A' => (a.job().id, &a.indices).cmp(&(b.job().id, &b.indices)),
            'M' => a.elapsed_ms().cmp(&b.elapsed_ms()),
            'l' => a
                .job()
                .time_limit_ms
                .unwrap_or(u64::MAX)
                .cmp(&b.job().time_limit_ms.unwrap_or(u64::MAX)),
            'm' => a.memory_per_node_mib().cmp(&b.memory_per_node_mib()),
            _ => compare_texts(&(field.value)(a), &(field.value)(b)),
        };
        rows.sort_by(|a, b| if key.starts_with('-') { compare(b, a) } else { compare(a, b) });
    }
    Ok(())
}

/// Compares numbers by value, and orders them after other texts.
fn compare_texts(a: &str, b: &str) -> Ordering {
    (a.parse::<i64>().ok(), a).cmp(&(b.parse().ok(), b))
}

//! `sacct`: lists jobs and their steps, including finished ones.

use super::refuse_options;
use crate::failure::Failure;
use crate::program::{Program, print, unix_login};
use crate::session::Session;
use crate::status::accounting_fields::{self, Column, Entry, Style};
use crate::status::{self, CONCURRENT_CALLS_MAX, Finished, Query, RowChoice, State, StatusRow};
use crate::syntax::getopt::CommandLine;
use crate::syntax::job_id::JobRef;
use crate::syntax::list;
use crate::syntax::time::{Direction, parse_point};
use futures_util::{StreamExt, stream};
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(super) const OPTIONS: &str = "account|accounts|A= allclusters|L allocations|X allusers|a \
    array brief|b delimiter= duplicates|D endtime|E= format|fields|o= helpformat|e jobs|j= json \
    local long|l name= noconvert nodelist|N= noheader|n parsable|p parsable2|P partition|r= \
    starttime|S= state|s= units= user|uid|u= yaml";

const PROGRAM: Program = Program::Sacct;
const DEFAULT_FIELDS: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF_FIELDS: &str = "JobID,State,ExitCode";
/// The time limit for reading the steps of all jobs. It is short, because steps are read from the
/// nodes, and a slow node must not block the tools that poll `sacct` for job states.
const STEPS_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["json", "yaml"], "use --parsable2, or `yard ls --all -o json`")?;
    refuse_options(line, &["long", "units"], "name the fields with --format")?;
    if line.has("helpformat") {
        print(&(accounting_fields::field_names().join("\n") + "\n"));
        return Ok(0);
    }
    let columns = columns(line)?;
    let lists_steps = !line.has("allocations");
    let period = Period::parse(line)?;
    let mut query = build_query(line, &period)?;
    query.needs_attempts =
        lists_steps || line.has("duplicates") || columns.iter().any(Column::needs_attempts);
    let session = Session::open(PROGRAM, line.value("clusters")).await?;
    status::resolve_raw_ids(&session, &mut query.jobs).await?;
    let mut rows = status::read(&session, &query).await?;
    rows.retain(|row| period.overlaps(row));
    let entries = if lists_steps {
        with_steps(&session, &query, rows).await
    } else {
        rows.into_iter().map(|record| Entry { record, step: None }).collect()
    };
    let delimiter = line.value("delimiter").unwrap_or("|");
    let style = match (line.has("parsable"), line.has("parsable2")) {
        (false, false) => Style::Aligned,
        (_, omits_final_delimiter) => {
            Style::Delimited { delimiter, has_final_delimiter: !omits_final_delimiter }
        }
    };
    print(&accounting_fields::render(&columns, &entries, style, !line.has("noheader")));
    let unrecorded_fields: Vec<&str> = columns.iter().filter_map(Column::unrecorded_name).collect();
    // Warn only on a terminal, because some tools merge stderr into the output that they parse.
    if !unrecorded_fields.is_empty() && std::io::stderr().is_terminal() {
        PROGRAM.warn(&format!(
            "{} are not recorded; see `yard top` and `yard usage`",
            unrecorded_fields.join(", ")
        ));
    }
    Ok(0)
}

fn columns(line: &CommandLine) -> Result<Vec<Column>, Failure> {
    let from_environment = std::env::var("SACCT_FORMAT").ok();
    let default_fields = if line.has("brief") {
        BRIEF_FIELDS
    } else {
        from_environment.as_deref().unwrap_or(DEFAULT_FIELDS)
    };
    let names =
        if line.has("format") { line.items("format") } else { list(default_fields).collect() };
    let parse = |name: &str| {
        let hint = "`sacct --helpformat` lists the supported fields";
        Column::parse(name).ok_or_else(|| {
            Failure::error(format!("Invalid field requested: \"{name}\"")).hint(hint)
        })
    };
    names.into_iter().map(parse).collect()
}

fn build_query(line: &CommandLine, period: &Period) -> Result<Query, Failure> {
    let parse_id = |id: &str| {
        JobRef::parse(id).ok_or_else(|| Failure::fatal(format!("Bad job/step specified: {id}")))
    };
    let states = State::parse_list(&line.items("state"));
    let mut states =
        states.map_err(|word| Failure::fatal(format!("Unrecognized job state value: {word}")))?;
    if states.contains(&State::Running) {
        states.push(State::Completing);
    }
    let mut query = Query {
        jobs: line.items("jobs").into_iter().map(parse_id).collect::<Result<_, _>>()?,
        states: line.has("state").then_some(states),
        finished: Finished::Since(period.start_wall_ms),
        row_choice: RowChoice {
            lists_each_pending_task: line.has("array"),
            lists_earlier_attempts: line.has("duplicates"),
        },
        ..Query::from_filters(line)?
    };
    if query.users.is_empty() && query.jobs.is_empty() && !line.has("allusers") {
        query.users.push(unix_login());
    }
    Ok(query)
}

/// The period of `--starttime` and `--endtime`. A job is listed if its lifetime overlaps it.
struct Period {
    start_wall_ms: u64,
    end_wall_ms: u64,
}

impl Period {
    /// By default, the period starts at midnight. With `--jobs`, it covers all time.
    fn parse(line: &CommandLine) -> Result<Period, Failure> {
        let now = jiff::ZonedDateTime::now();
        let parse = |text: &str| {
            let failure = || Failure::plain(format!("Invalid time specification: {text}"));
            parse_point(text, &now, Direction::Past).ok_or_else(failure)
        };
        let default_start = if line.has("jobs") { "1970-01-01" } else { "today" };
        // An end of `now` means no limit: the coordinator's clock may be ahead of this one, and a
        // new job must be listed anyway.
        let end = line.value("endtime").filter(|text| !text.eq_ignore_ascii_case("now"));
        Ok(Period {
            start_wall_ms: parse(line.value("starttime").unwrap_or(default_start))?,
            end_wall_ms: end.map_or(Ok(u64::MAX), parse)?,
        })
    }

    fn overlaps(&self, row: &StatusRow) -> bool {
        row.submit_wall_ms() <= self.end_wall_ms
            && row.end_wall_ms.is_none_or(|end_ms| end_ms >= self.start_wall_ms)
    }
}

/// The rows of the jobs, each followed by those of its steps.
async fn with_steps(session: &Session, query: &Query, rows: Vec<StatusRow>) -> Vec<Entry> {
    let deadline = Instant::now() + STEPS_TIMEOUT;
    let read_steps = async |row: &StatusRow| {
        if row.first_assignment.is_none() || row.job().archived {
            return Some(Vec::new());
        }
        let steps =
            yard_sdk::steps::list(&session.cluster, row.job().id, row.index(), row.attempt_number);
        timeout_at(deadline, steps).await.ok()?.ok()
    };
    let steps: Vec<_> =
        stream::iter(&rows).map(read_steps).buffered(CONCURRENT_CALLS_MAX).collect().await;
    let missing_count = steps.iter().filter(|steps| steps.is_none()).count();
    if missing_count > 0 {
        PROGRAM.warn(&format!("cannot read the steps of {missing_count} jobs from their nodes"));
    }
    let mut entries = Vec::new();
    for (record, steps) in rows.into_iter().zip(steps) {
        let steps = steps.into_iter().flatten().filter_map(|step| Entry::of_step(&record, step));
        let steps: Vec<Entry> = Entry::of_batch_script(&record).into_iter().chain(steps).collect();
        let selected_steps = query.selected_steps(&record);
        let is_selected = |entry: &Entry| {
            selected_steps.is_empty()
                || entry
                    .step
                    .as_ref()
                    .is_some_and(|step| selected_steps.contains(&step.id.as_str()))
        };
        entries.extend([Entry { record, step: None }].into_iter().chain(steps).filter(is_selected));
    }
    entries
}

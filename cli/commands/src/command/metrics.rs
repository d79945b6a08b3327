//! `metrics`, and the metric columns of other commands.

use crate::args::{MetricsArgs, SortArgs};
use crate::failure::{Failure, exit};
use crate::output::{put, say, warn};
use crate::output_writer::{OutputWriter, Pipe};
use crate::session::Session;
use crate::terminal;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::sleep;
use yard_metrics::SYSTEM_PREFIX;
use yard_present::output::{Format, Listing};
use yard_present::view::{self, chart};
use yard_proto::v1;
use yard_sdk::metrics::MetricReader;
use yard_sdk::select::{SelectedJob, resolve_one};

const POLL: Duration = Duration::from_millis(250);
const REDRAW: Duration = Duration::from_secs(1);
/// Enough points for every column of a chart to show its extremes.
const CHART_POINTS: u32 = 2_000;
/// Points in one JSON or YAML document, which is built in memory.
const DOCUMENT_POINTS_MAX: usize = 1_000_000;

/// `chosen` is the format that the user asked for.
pub(crate) async fn metrics(
    session: &Session,
    args: &MetricsArgs,
    chosen: Option<Format>,
) -> Result<u8, Failure> {
    let job = resolve_one(session, &args.job).await?;
    let filter = v1::ReadMetricsRequest {
        names: args
            .names
            .iter()
            .cloned()
            .chain(args.system.then(|| format!("{SYSTEM_PREFIX}*")))
            .collect(),
        attempt: args.attempt.unwrap_or(0),
        rank: args.rank,
        first_step: args.from.unwrap_or(0),
        last_step: args.to,
        ..Default::default()
    };
    let default = if std::io::stdout().is_terminal() { Format::Table } else { Format::Csv };
    let names = match chosen.unwrap_or(default) {
        Format::Table | Format::Wide => draw(session, &job, filter, args.follow).await?,
        format => {
            print(MetricReader::new(session, job.clone(), filter), format, args.follow).await?
        }
    };
    let missing = args.names.iter().find(|name| !name.ends_with('*') && !names.contains(*name));
    if let Some(name) = missing {
        let message = format!("job {job} has no matching values of {name:?}");
        return Err(Failure::new(
            exit::NOT_FOUND,
            message,
            format!("list its metrics: yard metrics {} -o name", job.job),
        ));
    }
    if names.is_empty() {
        let is_filtered = !job.tasks.is_empty()
            || args.attempt.or(args.rank).is_some()
            || args.from.or(args.to).is_some();
        let hint = match args.system {
            true => "a task is sampled once it has run for 5 to 10 seconds",
            false if is_filtered => "check the selected tasks, attempt, rank and steps",
            false => "a job reports them with `yard report`, or with the job field `metrics`",
        };
        say(&format!("note: job {job} has no matching metrics; {hint}"));
    }
    Ok(0)
}

/// Draws charts, and returns the names of the metrics.
async fn draw(
    session: &Session,
    job: &SelectedJob,
    filter: v1::ReadMetricsRequest,
    follow: bool,
) -> Result<BTreeSet<String>, Failure> {
    let filter = v1::ReadMetricsRequest { points_max: CHART_POINTS, ..filter };
    loop {
        let status = session.client.job(v1::GetJobRequest { job_id: job.job }).await?.job;
        let mut reader = MetricReader::new(session, job.clone(), filter.clone());
        let mut series = Vec::new();
        let mut tasks = BTreeSet::new();
        while tasks.len() <= chart::COLORS.len()
            && let Some(page) = reader.next_page().await?
        {
            tasks.extend(page.iter().map(|it| it.task));
            series.extend(page);
        }
        let hidden = tasks.into_iter().nth(chart::COLORS.len());
        series.retain(|it| hidden.is_none_or(|first| it.task < first));
        let names: BTreeSet<String> = series.iter().map(|it| it.name.clone()).collect();
        let screen = terminal::size();
        let rows = (screen.rows as usize / names.len().max(1)).saturating_sub(4).clamp(4, 12);
        let charts = chart::render(&series, chart::Size { columns: screen.columns as usize, rows });
        put(&format!("{}{charts}", if follow { super::top::CLEAR } else { "" }))?;
        if let Some(first) = hidden {
            say(&format!(
                "note: tasks from {first} on are not drawn; select some: '{}[{first}]'",
                job.job
            ));
        }
        warn(&reader.warnings);
        if !follow || status.is_none_or(|job| job.ended.is_some()) {
            return Ok(names);
        }
        sleep(REDRAW).await;
    }
}

/// Prints all points, and returns the names of the metrics.
async fn print(
    mut reader: MetricReader,
    format: Format,
    follow: bool,
) -> Result<BTreeSet<String>, Failure> {
    let is_document = matches!(format, Format::Json | Format::Yaml);
    let format = if is_document && follow { Format::Jsonl } else { format };
    let mut out = OutputWriter::open()?;
    let mut document = view::metrics::points(&[]);
    let header = if format == Format::Csv { document.render(format) } else { String::new() };
    out.push(Pipe::Out, header.clone());
    let mut names = BTreeSet::new();
    let mut is_downsampled = false;
    while !out.is_closed(Pipe::Out) {
        let Some(page) = reader.next_page().await? else {
            if !follow || reader.is_finished() {
                break;
            }
            sleep(POLL).await;
            continue;
        };
        is_downsampled |= page.iter().any(|series| series.downsampled);
        let new = page.iter().filter(|series| names.insert(series.name.clone()));
        let new: Vec<String> = new.map(|series| series.name.clone()).collect();
        match format {
            Format::Name => out.push(Pipe::Out, view::lines_of(&new)),
            Format::Json | Format::Yaml => document.rows.extend(view::metrics::points(&page).rows),
            _ => out.push(
                Pipe::Out,
                view::metrics::points(&page).render(format).split_off(header.len()),
            ),
        }
        if document.rows.len() > DOCUMENT_POINTS_MAX {
            return Err(Failure::usage(
                format!("the job has more than {DOCUMENT_POINTS_MAX} points"),
                "use -o jsonl or -o csv",
            ));
        }
        out.flush().await?;
    }
    if is_document && !follow {
        put(&document.render(format))?;
    }
    if is_downsampled && format != Format::Name {
        say("note: long series are downsampled; their first, last and extreme values are exact");
    }
    warn(&reader.warnings);
    Ok(names)
}

/// Prints a table with a column per metric inserted at `at`. `tasks` has an entry per row.
pub(super) fn print_table(
    session: &Session,
    mut listing: Listing,
    at: usize,
    tasks: &[Option<&v1::TaskMetrics>],
    order: &SortArgs,
    already_shown: Option<&str>,
) -> Result<(), Failure> {
    let mut names = view::metrics::names(tasks);
    let sort = order.sort.as_deref();
    warn(&view::metrics::warnings(tasks.iter().flatten().copied()));
    if let Some(name) = sort.filter(|name| !names.contains(name)) {
        let hint = if names.is_empty() {
            "no metrics were reported so far; leave out --sort".into()
        } else {
            format!("use one of: {}", names[..names.len().min(50)].join(", "))
        };
        return Err(Failure::usage(format!("--sort: no task has the metric {name:?}"), hint));
    }
    names.retain(|name| Some(*name) != already_shown);
    names.sort_by_key(|name| Some(*name) != sort);
    let (count, more) = match session.format {
        Format::Table => (view::metrics::COLUMNS_SHOWN, Some("wide")),
        Format::Wide | Format::Csv => (view::metrics::COLUMNS_MAX, Some("json")),
        Format::Json | Format::Jsonl | Format::Yaml | Format::Name => (0, None),
    };
    view::metrics::add_columns(
        &mut listing,
        at,
        &names[..names.len().min(count)],
        tasks,
        session.format,
    );
    sort.into_iter().for_each(|name| view::metrics::sort(&mut listing, tasks, name, order.desc));
    session.list(&listing)?;
    if let Some(format) = more.filter(|_| names.len() > count) {
        say(&format!("note: {count} of {} metrics are shown; -o {format} shows more", names.len()));
    }
    Ok(())
}

//! `yard metrics`, and the metric columns of other commands.

use crate::args::{MetricsArgs, SortArgs};
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_to_stdout, print_warnings};
use crate::output_writer::{OutputWriter, StdStream};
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

/// The time between two requests for new points with `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two redraws of the charts with `--follow`.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// The most points that are requested for a chart: enough for each terminal column to show its
/// minimum and maximum.
const CHART_POINTS_MAX: u32 = 2_000;
/// The most points in a JSON or YAML document, which is built in memory.
const DOCUMENT_POINTS_MAX: usize = 1_000_000;
/// The terminal rows that are reserved per chart for text and spacing.
const CHART_MARGIN_ROWS: usize = 4;
/// The minimum height of a chart, in terminal rows.
const CHART_ROWS_MIN: usize = 4;
/// The maximum height of a chart, in terminal rows.
const CHART_ROWS_MAX: usize = 12;
/// The most metric names that the hint for an unknown `--sort` metric lists.
const HINT_NAMES_MAX: usize = 50;

/// Runs `yard metrics`. Without a `requested_format`, draws charts on a terminal, and otherwise
/// prints CSV.
pub(crate) async fn metrics(
    session: &Session,
    args: &MetricsArgs,
    requested_format: Option<Format>,
) -> Result<u8, Failure> {
    let job = resolve_one(session, &args.job).await?;
    let system_pattern = args.system.then(|| format!("{SYSTEM_PREFIX}*"));
    let all_attempts = 0;
    let filter = v1::ReadMetricsRequest {
        names: args.names.iter().cloned().chain(system_pattern).collect(),
        attempt: args.attempt.unwrap_or(all_attempts),
        rank: args.rank,
        first_step: args.from.unwrap_or(0),
        last_step: args.to,
        ..Default::default()
    };
    let default_format = if std::io::stdout().is_terminal() { Format::Table } else { Format::Csv };
    let printed_names = match requested_format.unwrap_or(default_format) {
        Format::Table | Format::Wide => draw_charts(session, &job, filter, args.follow).await?,
        format => {
            print_points(MetricReader::new(session, job.clone(), filter), format, args.follow)
                .await?
        }
    };
    let missing_name =
        args.names.iter().find(|name| !name.ends_with('*') && !printed_names.contains(*name));
    if let Some(name) = missing_name {
        let message = format!("job {job} has no matching values of {name:?}");
        return Err(Failure::new(
            exit::NOT_FOUND,
            message,
            format!("list its metrics: yard metrics {} -o name", job.job),
        ));
    }
    if printed_names.is_empty() {
        let is_filtered = !job.tasks.is_empty()
            || args.attempt.or(args.rank).is_some()
            || args.from.or(args.to).is_some();
        let hint = if args.system {
            "a task is sampled once it has run for 5 to 10 seconds"
        } else if is_filtered {
            "check the selected tasks, attempt, rank and steps"
        } else {
            "a job reports them with `yard report`, or with the job field `metrics`"
        };
        print_message(&format!("note: job {job} has no matching metrics; {hint}"));
    }
    Ok(0)
}

/// Draws charts, and returns the names of the metrics.
async fn draw_charts(
    session: &Session,
    job: &SelectedJob,
    filter: v1::ReadMetricsRequest,
    should_follow: bool,
) -> Result<BTreeSet<String>, Failure> {
    let filter = v1::ReadMetricsRequest { points_max: CHART_POINTS_MAX, ..filter };
    loop {
        let current_job = session.client.job(v1::GetJobRequest { job_id: job.job }).await?.job;
        let mut reader = MetricReader::new(session, job.clone(), filter.clone());
        let mut all_series = Vec::new();
        let mut task_indices = BTreeSet::new();
        // Each task needs its own color, so stop reading once there are more tasks than colors.
        while task_indices.len() <= chart::CURVE_COLORS.len()
            && let Some(page) = reader.next_page().await?
        {
            task_indices.extend(page.iter().map(|series| series.task));
            all_series.extend(page);
        }
        let first_hidden_task = task_indices.into_iter().nth(chart::CURVE_COLORS.len());
        all_series
            .retain(|series| first_hidden_task.is_none_or(|hidden_task| series.task < hidden_task));
        let names: BTreeSet<String> = all_series.iter().map(|series| series.name.clone()).collect();
        let terminal_size = terminal::size();
        let rows_per_metric = terminal_size.rows as usize / names.len().max(1);
        let chart_rows =
            rows_per_metric.saturating_sub(CHART_MARGIN_ROWS).clamp(CHART_ROWS_MIN, CHART_ROWS_MAX);
        let charts = chart::render(
            &all_series,
            chart::ChartSize { columns: terminal_size.columns as usize, rows: chart_rows },
        );
        print_to_stdout(&format!(
            "{}{charts}",
            if should_follow { super::top::CLEAR_SCREEN } else { "" }
        ))?;
        if let Some(hidden_task) = first_hidden_task {
            print_message(&format!(
                "note: tasks from {hidden_task} on are not drawn; select some: '{}[{hidden_task}]'",
                job.job
            ));
        }
        print_warnings(&reader.warnings);
        if !should_follow || current_job.is_none_or(|job| job.ended.is_some()) {
            return Ok(names);
        }
        sleep(REDRAW_INTERVAL).await;
    }
}

/// Prints all points, and returns the names of the metrics.
async fn print_points(
    mut reader: MetricReader,
    format: Format,
    should_follow: bool,
) -> Result<BTreeSet<String>, Failure> {
    let is_document = matches!(format, Format::Json | Format::Yaml);
    // A document is printed only once it is complete, so `--follow` prints JSON lines instead.
    let format = if is_document && should_follow { Format::Jsonl } else { format };
    let mut writer = OutputWriter::open()?;
    let mut buffered_points = view::metrics::point_listing(&[]);
    let csv_header =
        if format == Format::Csv { buffered_points.render(format) } else { String::new() };
    writer.push(StdStream::Out, csv_header.clone());
    let mut names = BTreeSet::new();
    let mut is_downsampled = false;
    while !writer.is_closed(StdStream::Out) {
        let Some(page) = reader.next_page().await? else {
            if !should_follow || reader.is_job_finished() {
                break;
            }
            sleep(POLL_INTERVAL).await;
            continue;
        };
        is_downsampled |= page.iter().any(|series| series.downsampled);
        let new_series = page.iter().filter(|series| names.insert(series.name.clone()));
        let new_names: Vec<String> = new_series.map(|series| series.name.clone()).collect();
        match format {
            Format::Name => writer.push(StdStream::Out, view::sanitized_lines(&new_names)),
            Format::Json | Format::Yaml => {
                buffered_points.rows.extend(view::metrics::point_listing(&page).rows)
            }
            // Each rendered CSV page starts with the header, which was already printed.
            _ => writer.push(
                StdStream::Out,
                view::metrics::point_listing(&page).render(format).split_off(csv_header.len()),
            ),
        }
        if buffered_points.rows.len() > DOCUMENT_POINTS_MAX {
            return Err(Failure::usage(
                format!("the job has more than {DOCUMENT_POINTS_MAX} points"),
                "use -o jsonl or -o csv",
            ));
        }
        writer.flush().await?;
    }
    if is_document && !should_follow {
        print_to_stdout(&buffered_points.render(format))?;
    }
    if is_downsampled && format != Format::Name {
        print_message(
            "note: long series are downsampled; their first, last and extreme values are exact",
        );
    }
    print_warnings(&reader.warnings);
    Ok(names)
}

/// Prints `listing` with a column for each metric, inserted at `insert_index`. `row_metrics` has an
/// entry for each row. `already_shown_metric` gets no column, because `listing` has one for it.
pub(super) fn print_with_metric_columns(
    session: &Session,
    mut listing: Listing,
    insert_index: usize,
    row_metrics: &[Option<&v1::TaskMetrics>],
    sort_args: &SortArgs,
    already_shown_metric: Option<&str>,
) -> Result<(), Failure> {
    let mut names = view::metrics::metric_names(row_metrics);
    let sort_metric = sort_args.sort.as_deref();
    print_warnings(&view::metrics::warnings(row_metrics.iter().flatten().copied()));
    if let Some(name) = sort_metric.filter(|name| !names.contains(name)) {
        let hint = if names.is_empty() {
            "no metrics were reported so far; leave out --sort".into()
        } else {
            format!("use one of: {}", names[..names.len().min(HINT_NAMES_MAX)].join(", "))
        };
        return Err(Failure::usage(format!("--sort: no task has the metric {name:?}"), hint));
    }
    names.retain(|name| Some(*name) != already_shown_metric);
    // Make the sort metric the first of the metric columns.
    names.sort_by_key(|name| Some(*name) != sort_metric);
    let (column_count_max, wider_format) = match session.format {
        Format::Table => (view::metrics::COLUMNS_DEFAULT, Some("wide")),
        Format::Wide | Format::Csv => (view::metrics::COLUMNS_MAX, Some("json")),
        Format::Json | Format::Jsonl | Format::Yaml | Format::Name => (0, None),
    };
    view::metrics::add_columns(
        &mut listing,
        insert_index,
        &names[..names.len().min(column_count_max)],
        row_metrics,
        session.format,
    );
    if let Some(name) = sort_metric {
        view::metrics::sort_by_metric(&mut listing, row_metrics, name, sort_args.desc);
    }
    session.print_list(&listing)?;
    if let Some(format) = wider_format.filter(|_| names.len() > column_count_max) {
        print_message(&format!(
            "note: {column_count_max} of {} metrics are shown; -o {format} shows more",
            names.len()
        ));
    }
    Ok(())
}

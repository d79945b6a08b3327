//! Searches the logs of a job, and shows the matches and the parts that were not searched.

use super::super::job_focus::Focus;
use super::log_list::{ListedLog, LogList};
use super::query::LogQuery;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, ansi};
use crate::input::with_query;
use crate::logs::read::{Extent, LogReader, SearchedLog};
use crate::logs::{self, Position, scan};
use aho_corasick::AhoCorasick;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use maud::{Markup, html};
use std::time::Duration;
use tokio::time::Instant;
use yard_present::text;
use yard_proto::v1;

const CONCURRENT_LOGS_MAX: usize = 8;
/// After this time, a page does not start to search another log.
const PAGE_TIME_BUDGET: Duration = Duration::from_secs(5);
/// With this many matches and problems, a page does not start to search another log.
const PAGE_LINES_MAX: usize = 500;
/// The most matches per log if a search covers several logs, so that no log fills the page alone.
const MATCHES_PER_LOG_MAX: usize = 50;

#[derive(Default)]
struct Results<'a> {
    /// The logs that have matches, or that were searched only in part.
    logs: Vec<(ListedLog<'a>, SearchedLog)>,
    searched_count: u64,
    match_count: usize,
    /// A message for each log, or part of a log, that could not be read.
    problems: Vec<String>,
    /// The first log that was not searched.
    next_log: Option<ListedLog<'a>>,
}

/// Runs the search of `query`, and renders its results.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    query: &LogQuery,
    focus: &Focus,
) -> Result<Markup> {
    let matcher = scan::matcher(&query.search_text)?;
    let results = search(viewer, query, LogList::new(viewer, job, query, focus)?, &matcher).await?;
    let is_empty = results.logs.is_empty();
    Ok(html! {
        (render_summary(viewer, job, query, &results))
        @if !results.problems.is_empty() {
            details #unread-logs .banner.warn open[results.problems.len() <= 3] {
                summary { "Not searched, because logs are missing (" (results.problems.len()) ")" }
                ul tabindex="0" {
                    @for problem in &results.problems { li { (html::with_inline_code(problem)) } }
                }
            }
        }
        div #log .log.matches tabindex="0" role="group" aria-label="Matches" {
            @for (log, searched) in &results.logs { (render_log(query, log, searched, &matcher)) }
            @if is_empty && results.searched_count == 0 { p.empty { "No log could be searched." } }
            @else if is_empty {
                p.empty { "No line in the searched logs contains “" (query.search_text) "”." }
            }
        }
    })
}

async fn search<'a>(
    viewer: &AuthenticatedUser,
    query: &LogQuery,
    mut list: LogList<'a>,
    matcher: &AhoCorasick,
) -> Result<Results<'a>> {
    let reader = LogReader::new(viewer);
    let start_deadline = Instant::now() + PAGE_TIME_BUDGET;
    let resume_positions =
        if let Extent::From(positions) = query.extent()? { positions } else { Vec::new() };
    let mut results = Results { next_log: list.next().await?, ..Results::default() };
    let mut running = FuturesOrdered::new();
    let mut is_first = true;
    loop {
        let has_space = results.match_count + results.problems.len() < PAGE_LINES_MAX;
        let may_start = running.len() < CONCURRENT_LOGS_MAX
            && (is_first || has_space && Instant::now() < start_deadline);
        if let Some(log) = results.next_log.take_if(|_| may_start) {
            results.next_log = list.next().await?;
            let is_only_log = std::mem::take(&mut is_first) && results.next_log.is_none();
            let matches_max = if is_only_log { PAGE_LINES_MAX } else { MATCHES_PER_LOG_MAX };
            let request = v1::LogsRequest {
                task: log.address.task,
                attempt: log.address.attempt,
                ranks: vec![log.rank()],
                ..logs::stream_request(log.address.job_id, log.address.stream)?
            };
            let searching = reader.search(request, &resume_positions, matcher, matches_max);
            running.push_back(async move { (log, searching.await) });
        } else if let Some((log, searched)) = running.next().await {
            results.add(log, searched);
        } else {
            return Ok(results);
        }
    }
}

impl<'a> Results<'a> {
    fn add(&mut self, log: ListedLog<'a>, searched: SearchedLog) {
        let error = searched.error.as_ref().map(|error| error.message.clone());
        self.searched_count += u64::from(error.is_none());
        self.match_count += searched.scan.matches.len();
        let problems = searched.scan.gaps.iter().chain(&error);
        self.problems.extend(problems.map(|text| format!("{}: {text}", log.address.title())));
        if !searched.scan.matches.is_empty() || is_partial(&searched) {
            self.logs.push((log, searched));
        }
    }
}

fn is_partial(searched: &SearchedLog) -> bool {
    searched.has_timed_out || searched.scan.has_more_matches
}

fn render_summary(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    query: &LogQuery,
    results: &Results<'_>,
) -> Markup {
    let partial_count = results.logs.iter().filter(|(_, searched)| is_partial(searched)).count();
    let is_continued = !query.search_cursor.is_empty();
    html! {
        div #log-bar .row {
            p.grow {
                strong { (text::count(results.match_count as u64, "matching line")) }
                span.muted {
                    " in " (text::count(results.searched_count, "searched log"))
                    @if is_continued { ", after those of the previous page" } "."
                    @if partial_count > 0 {
                        " The search stopped early in " (partial_count) " of them."
                    }
                    @if let Some(log) = &results.next_log {
                        " More logs are not searched yet. The next is: " (log.address.title()) "."
                    }
                    @if job.ended.is_none() { " The job has not finished, so results may change." }
                }
            }
            @if let Some(log) = &results.next_log {
                @let cursor = log.cursor.to_parameter();
                a.button.primary href=(with_query(&viewer.relative_url, &[("after", &cursor)])) {
                    "Continue the search"
                }
            }
        }
    }
}

fn render_log(
    query: &LogQuery,
    log: &ListedLog<'_>,
    searched: &SearchedLog,
    matcher: &AhoCorasick,
) -> Markup {
    let resume_positions = searched.scan.ends();
    html! {
        h2 {
            a href=(log.address.url(&[])) { (log.address.title()) }
            @if let Some(cause) = &log.failure {
                span.failure {
                    @if log.is_failed_rank { "This rank" } @else { "The attempt" }
                    " failed: " (text::cause(cause))
                }
            }
        }
        @for found in &searched.scan.matches {
            @let Position { source, offset } = found.position;
            @let offset_text = offset.to_string();
            @let parameters = [("at", &*offset_text), ("find", &query.search_text)];
            div.(source.stream_name()) {
                a.place href=(log.address.only(source).url(&parameters)) {
                    (source.stream_name()) " at " (text::bytes(offset))
                }
                span {
                    (ansi::render_line(&found.line(matcher), Some(matcher)))
                    @if found.overwritten_count > 0 {
                        small { "and " (text::count(found.overwritten_count, "earlier update")) }
                    }
                }
            }
        }
        @if is_partial(searched) {
            @let from = Position::format_list(&resume_positions);
            p.gap {
                @if searched.has_timed_out {
                    "The time limit was reached after "
                    (text::bytes(Position::total_bytes(&resume_positions))) ". "
                } @else { "This log has more matches. " }
                a href=(log.address.url(&[("q", &query.search_text), ("from", &from)])) {
                    "Continue in this log"
                }
            }
        }
    }
}

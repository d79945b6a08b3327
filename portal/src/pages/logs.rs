//! `/jobs/ID/logs`: the live tail of a log, any earlier part, or the lines that match a search
//! text.

use super::job_frame::{JobFrame, job_url};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::RefreshInterval;
use crate::html::{self, ansi, input, select};
use crate::input::{Query, with_query};
use crate::logs::{self, Line, LogQuery, Window};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::LogStream;

const STREAM_OPTIONS: [(&str, &str); 4] = [
    ("", "stdout and stderr"),
    ("stdout", "stdout"),
    ("stderr", "stderr"),
    ("prepare", "Preparation"),
];

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(mut query): Query<LogQuery>,
) -> Result<Response> {
    let frame = JobFrame::load_with_default_task(&viewer, job_id, &mut query.task).await?;
    let content = match logs::read_window(&viewer, job_id, &query).await {
        Ok(window) => render_window(&viewer, job_id, &query, &window),
        Err(error) => html::empty_state(&error.message_with_fix()),
    };
    let rank_placeholder = if query.is_all_ranks() { "all" } else { "0" };
    let body = html! {
        form #filters .filters action={ "jobs/" (job_id) "/logs" } role="search" {
            (input("Search the whole log", "q", &query.search_text, "Text"))
            (frame.task_and_attempt_fields(query.attempt))
            (input("Rank, or all", "rank", &query.rank, rank_placeholder))
            (select("Stream", "stream", &query.stream, &STREAM_OPTIONS))
            button { "Show" }
        }
        (content)
    };
    let mut page = frame.wrap_in_page(&viewer, "/logs", body);
    if !query.is_tail() {
        page.refresh_interval = RefreshInterval::Never;
    }
    Ok(page.respond(&viewer))
}

fn stream_name(line: &Line) -> &'static str {
    if line.source.stream == LogStream::Stderr { "stderr" } else { "stdout" }
}

/// Renders a *window*, the part of the log that one page shows, below a bar of navigation links.
fn render_window(
    viewer: &AuthenticatedUser,
    job_id: u64,
    query: &LogQuery,
    window: &Window,
) -> Markup {
    let attempt = window.metadata.attempt.to_string();
    let is_search = !query.search_text.is_empty();
    let shows_several_ranks = query.is_all_ranks() && window.metadata.ranks > 1;
    let tail_url = with_query(&viewer.relative_url, &[("q", ""), ("from", ""), ("before", "")]);
    // A position is a byte offset in one stream of one rank. It is valid only within one attempt,
    // so links with a position name the attempt.
    let attempt_url = with_query(&tail_url, &[("attempt", &attempt)]);
    // The URL that shows only the rank and stream of `line`, with the query parameter `key` set to
    // `value`.
    let line_url = |line: &Line, key, value: String| {
        let stream = if query.stream == "prepare" { "prepare" } else { stream_name(line) };
        with_query(
            &attempt_url,
            &[("rank", &line.source.rank.to_string()), ("stream", stream), (key, &value)],
        )
    };
    // The first line of a stream in this window, if it needs a link to the stream's earlier lines.
    let line_needing_earlier_link = |log_stream| {
        let first_line = window.lines.iter().find(|line| line.source.stream == log_stream);
        first_line.filter(|line| line.offset > 0 && !is_search && !shows_several_ranks)
    };
    let lines_needing_earlier_link =
        [LogStream::Stdout, LogStream::Stderr].into_iter().filter_map(line_needing_earlier_link);
    let download_url = with_query(
        &job_url(job_id, "/logs", query.task),
        &[
            ("attempt", &attempt),
            // A download covers one rank, so `all` is dropped, which selects the default.
            ("rank", query.rank.trim().trim_start_matches("all")),
            ("stream", &query.stream),
        ],
    );
    let next_url = with_query(
        &attempt_url,
        &[("q", &query.search_text), ("from", &window.next_start_positions())],
    );
    let line_count = text::count(
        window.lines.iter().filter(|line| !line.is_gap).count() as u64,
        if is_search { "matching line" } else { "line" },
    );
    html! {
        div #log-bar .row {
            span.muted.grow {
                "Attempt " (attempt) " with "
                (text::count(window.metadata.ranks.into(), "rank")) " · "
                @if query.is_tail() { "last " } (line_count)
                @if !query.is_tail() { " up to " (text::bytes(window.consumed_bytes())) }
                span.paused { " · paused while you scroll or select" }
            }
            a.button href=(with_query(&attempt_url, &[("from", "0")])) { "Start" }
            @for line in lines_needing_earlier_link {
                a.button href=(line_url(line, "before", line.offset.to_string())) {
                    "Earlier " (stream_name(line))
                }
            }
            @if window.has_more { a.button href=(next_url) { "Continue" } }
            @if !query.is_tail() { a.button href=(tail_url) { "Follow" } }
            @if !shows_several_ranks { a.button href={ "api/v1/" (download_url) } { "Download" } }
        }
        // The CSS class `end` makes `portal.js` scroll to the last line.
        div #log .log.end[query.start_positions.is_none() && !is_search]
            tabindex="0" role="group" aria-label="Log" {
            @for line in &window.lines {
                @let position = line.source.format_position(line.offset);
                @let element_id = (!line.is_gap).then(|| format!("at-{position}"));
                div.(stream_name(line)).gap[line.is_gap] id=[element_id] {
                    @if is_search {
                        a href=(line_url(line, "from", position)) { (text::bytes(line.offset)) }
                    }
                    // The CSS class `a6` is the ANSI color cyan.
                    @if shows_several_ranks { span.a6 { "[" (line.source.rank) "] " } }
                    (ansi::render_line(&line.text, window.matcher.as_ref()))
                }
            }
        }
    }
}

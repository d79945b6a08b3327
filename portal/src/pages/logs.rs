//! `/jobs/ID/logs`: the live end of a log, any earlier part, and a search of all of it.

use super::job_frame::{Frame, address};
use crate::app::Viewer;
use crate::error::Result;
use crate::html::layout::Refresh;
use crate::html::{self, ansi, input, select};
use crate::input::{Query, with_query};
use crate::logs::{self, Line, LogQuery, Window};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::LogStream;

const STREAMS: [(&str, &str); 4] = [
    ("", "stdout and stderr"),
    ("stdout", "stdout"),
    ("stderr", "stderr"),
    ("prepare", "Preparation"),
];

pub(super) async fn page(
    viewer: Viewer,
    Path(id): Path<u64>,
    Query(mut query): Query<LogQuery>,
) -> Result<Response> {
    let frame = Frame::load_task(&viewer, id, &mut query.task).await?;
    let content = match logs::read(&viewer, id, &query).await {
        Ok(window) => render(&viewer, id, &query, &window),
        Err(error) => html::empty(&error.line()),
    };
    let default_rank = if query.is_all_ranks() { "all" } else { "0" };
    let body = html! {
        form #filters .filters action={ "jobs/" (id) "/logs" } role="search" {
            (input("Search the whole log", "q", &query.q, "Text"))
            (frame.choosers(query.attempt))
            (input("Rank, or all", "rank", &query.rank, default_rank))
            (select("Stream", "stream", &query.stream, &STREAMS))
            button { "Show" }
        }
        (content)
    };
    let mut page = frame.page(&viewer, "/logs", body);
    page.refresh = if query.is_tail() { page.refresh } else { Refresh::Never };
    Ok(page.show(&viewer))
}

fn stream(line: &Line) -> &'static str {
    if line.source.stream == LogStream::Stderr { "stderr" } else { "stdout" }
}

fn render(viewer: &Viewer, id: u64, query: &LogQuery, window: &Window) -> Markup {
    let attempt = window.head.attempt.to_string();
    let is_search = !query.q.is_empty();
    let is_all = query.is_all_ranks() && window.head.ranks > 1;
    let end = with_query(&viewer.address, &[("q", ""), ("from", ""), ("before", "")]);
    let fixed = with_query(&end, &[("attempt", &attempt)]);
    let near = |line: &Line, key, value: String| {
        let stream = if query.stream == "prepare" { "prepare" } else { stream(line) };
        with_query(
            &fixed,
            &[("rank", &line.source.rank.to_string()), ("stream", stream), (key, &value)],
        )
    };
    let first_of = |kind| {
        window
            .lines
            .iter()
            .find(|it| it.source.stream == kind)
            .filter(|it| it.offset > 0 && !is_search && !is_all)
    };
    let file = with_query(
        &address(id, "/logs", query.task),
        &[
            ("attempt", &attempt),
            ("rank", query.rank.trim().trim_start_matches("all")),
            ("stream", &query.stream),
        ],
    );
    let next = with_query(&fixed, &[("q", &query.q), ("from", &window.next())]);
    let count = text::count(
        window.lines.iter().filter(|it| !it.is_gap).count() as u64,
        if is_search { "matching line" } else { "line" },
    );
    html! {
        div #log-bar .row {
            span.muted.grow {
                "Attempt " (attempt) " with " (text::count(window.head.ranks.into(), "rank")) " · "
                @if query.is_tail() { "last " } (count)
                @if !query.is_tail() { " up to " (text::bytes(window.position())) }
                span.paused { " · paused while you scroll or select" }
            }
            a.button href=(with_query(&fixed, &[("from", "0")])) { "Start" }
            @for line in [LogStream::Stdout, LogStream::Stderr].into_iter().filter_map(first_of) {
                a.button href=(near(line, "before", line.offset.to_string())) {
                    "Earlier " (stream(line))
                }
            }
            @if window.has_more { a.button href=(next) { "Continue" } }
            @if !query.is_tail() { a.button href=(end) { "Follow" } }
            @if !is_all { a.button href={ "api/v1/" (file) } { "Download" } }
        }
        div #log .log.end[query.from.is_none() && !is_search]
            tabindex="0" role="group" aria-label="Log" {
            @for line in &window.lines {
                @let position = line.source.at(line.offset);
                @let id = (!line.is_gap).then(|| format!("at-{position}"));
                div.(stream(line)).gap[line.is_gap] id=[id] {
                    @if is_search {
                        a href=(near(line, "from", position)) { (text::bytes(line.offset)) }
                    }
                    @if is_all { span.a6 { "[" (line.source.rank) "] " } }
                    (ansi::line(&line.text, window.search.as_ref()))
                }
            }
        }
    }
}

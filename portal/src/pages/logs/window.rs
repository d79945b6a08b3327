//! Shows a window of a log, below a bar of navigation links.

use super::query::{LogAddress, LogQuery, Ranks};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::ansi;
use crate::logs::read::{Extent, LogReader};
use crate::logs::scan::{self, SEARCH_TEXT_BYTES_MAX};
use crate::logs::window::Window;
use crate::logs::{self, Position};
use aho_corasick::AhoCorasick;
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::text;
use yard_proto::v1;

/// The most ranks whose logs are merged into one window.
const MERGED_RANKS_MAX: u32 = 64;

struct WindowView<'a> {
    query: &'a LogQuery,
    /// The log that the user selected.
    log: LogAddress<'a>,
    /// The log that was read. It equals `log`, unless the last occurrence of the highlighted text
    /// was looked up and found: then it is only the stream that contains that occurrence.
    read_log: LogAddress<'a>,
    extent: Extent,
    window: Window,
    matcher: Option<AhoCorasick>,
}

/// Reads and renders the window of `log` that `query` selects.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    query: &LogQuery,
    log: LogAddress<'_>,
    rank_count: u32,
) -> Result<Markup> {
    if log.ranks == Ranks::All && rank_count > MERGED_RANKS_MAX {
        viewer.add_warnings([format!(
            "only the first {MERGED_RANKS_MAX} of {rank_count} ranks are shown; select another \
             rank, or search all logs"
        )]);
    }
    let text = search_prefix(&query.highlighted_text);
    let matcher = (!text.is_empty()).then(|| scan::matcher(text)).transpose()?;
    let mut extent = query.extent()?;
    let mut read_log = log;
    if let (Some(matcher), Extent::Tail) = (&matcher, &extent) {
        match LogReader::new(viewer).find_last(&logs_request(log, rank_count)?, matcher).await? {
            Some(Position { source, offset }) => {
                extent = Extent::Around(offset);
                read_log = log.only(source);
            }
            None => {
                viewer.add_warnings([format!("cannot find {text:?} in this log; its end is shown")])
            }
        }
    }
    let window =
        LogReader::new(viewer).window(&logs_request(read_log, rank_count)?, &extent).await?;
    let view = WindowView { query, log, read_log, extent, window, matcher };
    Ok(html! { (view.render_bar()) (view.render_lines()) })
}

fn logs_request(log: LogAddress<'_>, rank_count: u32) -> Result<v1::LogsRequest> {
    let ranks = match log.ranks {
        Ranks::All => (0..rank_count.clamp(1, MERGED_RANKS_MAX)).collect(),
        Ranks::One(rank) => vec![rank],
    };
    let request = logs::stream_request(log.job_id, log.stream)?;
    Ok(v1::LogsRequest { task: log.task, attempt: log.attempt, ranks, ..request })
}

/// The first line of `text`, shortened to the maximum length of a search text. Shortening is needed
/// because a link may quote a log line of any length.
fn search_prefix(text: &str) -> &str {
    let line = text.trim().lines().next().unwrap_or_default();
    let mut lengths = (0..=line.len().min(SEARCH_TEXT_BYTES_MAX)).rev();
    lengths.find_map(|len| line.get(..len)).unwrap_or_default()
}

impl WindowView<'_> {
    fn render_bar(&self) -> Markup {
        let WindowView { query, log, read_log, window, .. } = self;
        let is_tail = matches!(self.extent, Extent::Tail);
        let has_earlier_lines = window.has_earlier_lines();
        let line_count = window.lines.iter().filter(|line| !line.is_gap).count();
        let end_bytes = Position::total_bytes(&window.ends);
        let highlight = ("find", query.highlighted_text.as_str());
        html! {
            div #log-bar .row {
                p.grow {
                    strong { (read_log.title()) }
                    span.muted {
                        @if !read_log.stream.is_empty() { " · only " (read_log.stream) }
                        " · " @if is_tail && has_earlier_lines { "last " }
                        (text::count(line_count as u64, "line"))
                        @if !is_tail { " up to " (text::bytes(end_bytes)) }
                        span.paused { " · paused while you scroll or select" }
                    }
                }
                @if has_earlier_lines {
                    a.button href=(read_log.url(&[("from", "0"), highlight])) { "First lines" }
                }
                // `starts` lists only the streams that have earlier lines.
                @for start in window.starts.iter().filter(|_| read_log.ranks != Ranks::All) {
                    @let offset = start.offset.to_string();
                    a.button href=(log.only(start.source).url(&[("before", &offset), highlight])) {
                        "Earlier " (start.source.stream_name())
                    }
                }
                @if window.has_more && !is_tail {
                    @let from = Position::format_list(&window.ends);
                    a.button href=(read_log.url(&[("from", &from), highlight])) { "Later lines" }
                }
                @if !query.is_live() {
                    // A link to a position selects one stream. Following the end shows both again.
                    @let stream = if log.stream == "prepare" { log.stream } else { "" };
                    a.button href=(log.url(&[("stream", stream)])) { "Follow the end" }
                }
                @if log.ranks != Ranks::All {
                    a.button href={ "api/v1/" (log.url(&[])) } { "Download" }
                }
            }
        }
    }

    fn render_lines(&self) -> Markup {
        let lines = &self.window.lines;
        let target_index = match self.extent {
            Extent::Around(offset) => lines.iter().position(|line| line.content.offset == offset),
            Extent::Tail | Extent::Before(_) | Extent::From(_) => None,
        };
        let mut seen_positions = BTreeSet::new();
        html! {
            // The class `end` makes `portal.js` scroll to the last line.
            div #log .log.end[matches!(self.extent, Extent::Tail | Extent::Before(_))]
                tabindex="0" role="group" aria-label="Log" {
                @for (index, line) in lines.iter().enumerate() {
                    // One escape sequence can create several lines, which then share a position.
                    // Only the first of them gets an id, since ids must be unique.
                    @let position = line.position();
                    @let id = seen_positions.insert(position).then(|| format!("at-{position}"));
                    @let is_target = target_index == Some(index);
                    // The browser scrolls to the element that has the focus.
                    div.(line.source.stream_name()).gap[line.is_gap].target[is_target] id=[id]
                        tabindex=[is_target.then_some("-1")] autofocus[is_target] {
                        @if self.read_log.ranks == Ranks::All {
                            span.rank { "[" (line.source.rank) "] " }
                        }
                        (ansi::render_line(&line.content, self.matcher.as_ref()))
                    }
                }
                @if lines.is_empty() { p.empty { (self.empty_text()) } }
            }
        }
    }

    fn empty_text(&self) -> &'static str {
        let is_whole_log = matches!(self.extent, Extent::Tail) && !self.window.has_earlier_lines();
        match self.read_log.stream {
            _ if !is_whole_log => "This part of the log has no text.",
            "stdout" => "Nothing has been written to stdout.",
            "stderr" => "Nothing has been written to stderr.",
            "prepare" => "The preparation of this attempt has written nothing.",
            _ => "Nothing has been written to stdout or stderr.",
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_long_text_to_find_is_shortened_between_characters() {
        assert_eq!(super::search_prefix(&format!(" {}", "█".repeat(99))), "█".repeat(85));
    }
}

//! The calls that read a window of a log, or search a log. Each has a time limit.
//!
//! A *window* is the range of lines that one page shows. A *lookback* is the number of bytes before
//! an offset at which a read starts.

use super::scan::Scan;
use super::window::{Fill, Window, WindowBuilder};
use super::{Position, Source};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use aho_corasick::AhoCorasick;
use axum::http::StatusCode;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_client::{LogItem, Logs};
use yard_proto::v1;

const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// To fill a window, reading starts this many bytes before the window's end. If that gives too few
/// lines, as with a progress bar, the next amount is tried. The last amount limits how long a page
/// takes.
const WINDOW_LOOKBACKS_BYTES: [u64; 3] = [64 << 10, 512 << 10, 4 << 20];
/// Like [`WINDOW_LOOKBACKS_BYTES`], for finding the last match.
const FIND_LOOKBACKS_BYTES: [u64; 3] = [1 << 20, 64 << 20, u64::MAX];
/// A lookback is divided among the requested ranks, but each rank gets at least this much.
const LOOKBACK_BYTES_MIN: u64 = 8 << 10;
/// The lookback for the lines before the offset of [`Extent::Around`].
const CONTEXT_BYTES: u64 = 16 << 10;

/// Which window of a log to read.
pub(crate) enum Extent {
    /// The last lines.
    Tail,
    /// The last lines before this offset.
    Before(u64),
    /// The first lines from these positions. Other streams are read from their start.
    From(Vec<Position>),
    /// The line at this offset, and the lines around it.
    Around(u64),
}

/// The result of searching one log.
pub(crate) struct SearchedLog {
    pub(crate) scan: Scan,
    pub(crate) has_timed_out: bool,
    /// Why the log, or the rest of it, could not be read.
    pub(crate) error: Option<WebError>,
}

/// Reads logs with the permissions of a user. All of its calls share one deadline.
#[derive(Clone, Copy)]
pub(crate) struct LogReader<'a> {
    user: &'a AuthenticatedUser,
    deadline: Instant,
}

#[derive(PartialEq)]
enum Outcome {
    Finished,
    TimedOut,
}

impl<'a> LogReader<'a> {
    pub(crate) fn new(user: &'a AuthenticatedUser) -> LogReader<'a> {
        LogReader { user, deadline: Instant::now() + READ_TIMEOUT }
    }

    pub(crate) async fn window(self, request: &v1::LogsRequest, extent: &Extent) -> Result<Window> {
        match *extent {
            Extent::Tail => self.window_before(request, u64::MAX).await,
            Extent::Before(offset) => self.window_before(request, offset).await,
            Extent::From(ref starts) => {
                let starts = self.clamp_to_stream_sizes(request, starts).await?;
                self.fill(starting_at(request, &starts), Fill::From(starts)).await
            }
            Extent::Around(anchor) => {
                let ends = self.stream_ends(request, anchor).await?;
                let starts = starts_before(&ends, CONTEXT_BYTES, request.ranks.len());
                self.fill(starting_at(request, &starts), Fill::Around(anchor)).await
            }
        }
    }

    /// Searches a log from `starts` on, up to `matches_max` matches.
    pub(crate) async fn search(
        self,
        request: v1::LogsRequest,
        starts: &[Position],
        matcher: &AhoCorasick,
        matches_max: usize,
    ) -> SearchedLog {
        let starts = self.clamp_to_stream_sizes(&request, starts).await;
        let mut scan =
            Scan::new(matcher.clone(), starts.as_deref().unwrap_or_default(), matches_max);
        let search = async {
            // Do not wait for an unreachable node: it may have thousands of the logs to search.
            let logs = self.user.client.logs(starting_at(&request, &starts?)).without_retries();
            self.read(logs, |item| scan.add(item)).await
        };
        let result = search.await;
        let has_timed_out = matches!(result, Ok(Outcome::TimedOut));
        SearchedLog { scan, has_timed_out, error: result.err() }
    }

    /// The position of the last line that has a match.
    pub(crate) async fn find_last(
        self,
        request: &v1::LogsRequest,
        matcher: &AhoCorasick,
    ) -> Result<Option<Position>> {
        let sizes = self.stream_ends(request, u64::MAX).await?;
        for lookback_bytes in FIND_LOOKBACKS_BYTES {
            let starts = starts_before(&sizes, lookback_bytes, request.ranks.len());
            let mut scan = Scan::new(matcher.clone(), &starts, usize::MAX);
            let keep_last_match = |item| {
                let flow = scan.add(item);
                scan.matches.drain(..scan.matches.len().saturating_sub(1));
                flow
            };
            let logs = self.user.client.logs(starting_at(request, &starts));
            let has_timed_out = self.read(logs, keep_last_match).await? == Outcome::TimedOut;
            if has_timed_out {
                self.warn_of_timeout();
            }
            if has_timed_out || !scan.matches.is_empty() || is_whole_log(&starts) {
                return Ok(scan.matches.last().map(|found| found.position));
            }
        }
        Ok(None)
    }

    async fn window_before(self, request: &v1::LogsRequest, end_offset: u64) -> Result<Window> {
        let ends = self.stream_ends(request, end_offset).await?;
        let mut window = Window::default();
        for lookback_bytes in WINDOW_LOOKBACKS_BYTES {
            let starts = starts_before(&ends, lookback_bytes, request.ranks.len());
            let longer_window =
                self.fill(starting_at(request, &starts), Fill::Until(ends.clone())).await?;
            // A read that timed out lacks the last lines, so keep the previous, shorter window.
            if Instant::now() >= self.deadline && !window.lines.is_empty() {
                break;
            }
            window = longer_window;
            if window.has_dropped_lines || is_whole_log(&starts) {
                break;
            }
        }
        Ok(window)
    }

    async fn fill(self, request: v1::LogsRequest, fill: Fill) -> Result<Window> {
        let mut builder = WindowBuilder::new(fill);
        let outcome = self.read(self.user.client.logs(request), |item| builder.add(item)).await?;
        let mut window = builder.finish();
        if outcome == Outcome::TimedOut {
            self.warn_of_timeout();
            window.has_more = true;
        }
        Ok(window)
    }

    /// Limits positions from a URL to the sizes of their streams, and omits those of unknown
    /// streams.
    async fn clamp_to_stream_sizes(
        self,
        request: &v1::LogsRequest,
        positions: &[Position],
    ) -> Result<Vec<Position>> {
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        let sizes = self.stream_ends(request, u64::MAX).await?;
        let clamp = |&Position { source, offset }: &Position| {
            Some(source.at(offset.min(*sizes.get(&source)?)))
        };
        Ok(positions.iter().filter_map(clamp).collect())
    }

    /// The size of each stream, or `offset_max` if that is less.
    async fn stream_ends(
        self,
        request: &v1::LogsRequest,
        offset_max: u64,
    ) -> Result<BTreeMap<Source, u64>> {
        // No byte was written after the time `u64::MAX`, so a node sends only each stream's end
        // offset. A log replica has no write times, so `tail_lines` limits it to its last line.
        let request = v1::LogsRequest { since_wall_ms: u64::MAX, tail_lines: 1, ..request.clone() };
        let mut sizes = BTreeMap::new();
        let record_size = |item| {
            if let LogItem::End(end) = item {
                let source = Source { rank: end.rank, stream: end.stream() };
                sizes.insert(source, end.offset.min(offset_max));
            }
            ControlFlow::Continue(())
        };
        match self.read(self.user.client.logs(request), record_size).await? {
            Outcome::Finished => Ok(sizes),
            Outcome::TimedOut => Err(WebError::new(
                StatusCode::GATEWAY_TIMEOUT,
                "cannot read the log: its node did not respond within 10 seconds",
                "check the node's state",
            )),
        }
    }

    /// Passes items to `consume` until it breaks, the log ends, or the deadline passes.
    async fn read(
        self,
        mut logs: Logs,
        mut consume: impl FnMut(LogItem) -> ControlFlow<()>,
    ) -> Result<Outcome> {
        // `timeout_at` returns a ready item even after the deadline.
        while Instant::now() < self.deadline {
            let Ok(item) = timeout_at(self.deadline, logs.next()).await else { break };
            if item?.is_none_or(|item| consume(item).is_break()) {
                return Ok(Outcome::Finished);
            }
            // Let other tasks run: an item takes CPU time, and the next one is usually ready, so
            // this loop would otherwise rarely yield.
            tokio::task::yield_now().await;
        }
        Ok(Outcome::TimedOut)
    }

    fn warn_of_timeout(self) {
        self.user.add_warnings(["reading the log stopped after 10 seconds, before its end".into()]);
    }
}

/// The position at which to start reading each stream, given its end and the lookback that all
/// ranks share.
fn starts_before(
    ends: &BTreeMap<Source, u64>,
    lookback_bytes: u64,
    rank_count: usize,
) -> Vec<Position> {
    let bytes = (lookback_bytes / rank_count.max(1) as u64).max(LOOKBACK_BYTES_MIN);
    ends.iter().map(|(source, end)| source.at(end.saturating_sub(bytes))).collect()
}

fn is_whole_log(starts: &[Position]) -> bool {
    starts.iter().all(|start| start.offset == 0)
}

fn starting_at(request: &v1::LogsRequest, starts: &[Position]) -> v1::LogsRequest {
    let to_proto = |&Position { source, offset }: &Position| v1::LogPosition {
        rank: source.rank,
        stream: source.stream.into(),
        offset,
    };
    v1::LogsRequest { positions: starts.iter().map(to_proto).collect(), ..request.clone() }
}

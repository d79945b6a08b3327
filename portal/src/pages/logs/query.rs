//! The parameters of the Logs tab, and the URLs of logs. A *window* is the part of a log that one
//! page shows.

use super::super::job_frame::job_url;
use crate::error::{Result, WebError};
use crate::input::with_query;
use crate::logs::read::Extent;
use crate::logs::{Position, Source};
use serde::Deserialize;

/// The query parameters of the Logs tab. If no task, attempt or rank is selected, a search covers
/// all of them. Without a search, the page then chooses the most relevant log, such as that of the
/// failed rank.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogQuery {
    pub(super) task: Option<u32>,
    /// 0: none is selected.
    pub(super) attempt: u32,
    /// A rank, or `all`.
    rank: String,
    /// The fields "Other task" and "Other rank", for a number that the page does not list. They
    /// override `task` and `rank`.
    other_task: Option<u32>,
    other_rank: Option<u32>,
    /// `stdout`, `stderr` or `prepare`. If empty, both stdout and stderr.
    pub(super) stream: String,
    #[serde(rename = "q")]
    pub(super) search_text: String,
    /// Whether a search ignores the selected task, attempt, rank and stream.
    #[serde(rename = "everywhere")]
    searches_everywhere: bool,
    /// The log at which a search continues.
    #[serde(rename = "after")]
    pub(super) search_cursor: String,
    /// A text to highlight. Without a position, the window is around its last occurrence.
    #[serde(rename = "find")]
    pub(super) highlighted_text: String,
    /// Where the window or the search starts; see [`Position::parse_list`].
    #[serde(rename = "from")]
    start_positions: Option<String>,
    /// The byte offset at which the window ends.
    #[serde(rename = "before")]
    end_offset: Option<u64>,
    /// The byte offset of the line that the window is around.
    #[serde(rename = "at")]
    line_offset: Option<u64>,
}

/// The value of the parameter `rank`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Ranks {
    All,
    One(u32),
}

/// Identifies the logs of one attempt: those of one rank or of all, and optionally one stream.
#[derive(Clone, Copy)]
pub(super) struct LogAddress<'a> {
    pub(super) job_id: u64,
    pub(super) task: Option<u32>,
    pub(super) attempt: u32,
    pub(super) ranks: Ranks,
    pub(super) stream: &'a str,
}

impl LogQuery {
    /// Applies the parameters that override others: `everywhere`, `other_task` and `other_rank`.
    pub(super) fn normalize(mut self) -> LogQuery {
        self.search_text = self.search_text.trim().into();
        if self.searches_everywhere && self.is_search() {
            return LogQuery { search_text: self.search_text, ..LogQuery::default() };
        }
        self.task = self.other_task.or(self.task);
        self.rank = self.other_rank.map_or(self.rank, |rank| rank.to_string());
        self
    }

    pub(super) fn is_search(&self) -> bool {
        !self.search_text.is_empty()
    }

    /// Whether the page follows the end of a log.
    pub(super) fn is_live(&self) -> bool {
        !self.is_search()
            && self.highlighted_text.is_empty()
            && matches!(self.extent(), Ok(Extent::Tail))
    }

    pub(super) fn ranks(&self) -> Result<Option<Ranks>> {
        match self.rank.trim() {
            "" => Ok(None),
            "all" => Ok(Some(Ranks::All)),
            rank => rank.parse().map(|rank| Some(Ranks::One(rank))).map_err(|_| {
                WebError::invalid(format!("invalid rank {rank:?}"), "use a number, or all")
            }),
        }
    }

    pub(super) fn extent(&self) -> Result<Extent> {
        Ok(match (&self.start_positions, self.end_offset, self.line_offset) {
            (Some(positions), _, _) => Extent::From(Position::parse_list(positions)?),
            (None, Some(offset), _) => Extent::Before(offset),
            (None, None, Some(offset)) => Extent::Around(offset),
            (None, None, None) => Extent::Tail,
        })
    }
}

impl Ranks {
    pub(super) fn to_parameter(self) -> String {
        match self {
            Ranks::All => "all".into(),
            Ranks::One(rank) => rank.to_string(),
        }
    }
}

impl<'a> LogAddress<'a> {
    /// Narrows the address to one stream of one rank, in which an offset is unambiguous.
    pub(super) fn only(self, source: Source) -> LogAddress<'a> {
        let stream = if self.stream == "prepare" { self.stream } else { source.stream_name() };
        LogAddress { ranks: Ranks::One(source.rank), stream, ..self }
    }

    /// The URL of the log's end, with `parameters` added or replaced.
    pub(super) fn url(self, parameters: &[(&str, &str)]) -> String {
        let attempt = self.attempt.to_string();
        let rank = self.ranks.to_parameter();
        let selection = [("attempt", &*attempt), ("rank", &rank), ("stream", self.stream)];
        with_query(&with_query(&job_url(self.job_id, "/logs", self.task), &selection), parameters)
    }

    /// Names the log, such as "Task 4, attempt 1, rank 0".
    pub(super) fn title(self) -> String {
        let ranks = match self.ranks {
            Ranks::All => "all ranks".into(),
            Ranks::One(rank) => format!("rank {rank}"),
        };
        match self.task {
            Some(task) => format!("Task {task}, attempt {}, {ranks}", self.attempt),
            None => format!("Attempt {}, {ranks}", self.attempt),
        }
    }
}

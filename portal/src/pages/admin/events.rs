//! `/events`: the cluster's recent events, newest first.
//!
//! The API streams events only forward from a log index. So a page reads ranges of the Raft log
//! from the newest backward, each larger than the one before, until the page is full or has
//! searched [`SEARCHED_EVENTS_MAX`] events.

use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, empty_state};
use crate::input::Query;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use yard_client::WatchItem;
use yard_present::view;
use yard_proto::v1::{self, EventKind, event::What};

const PAGE_SIZE: usize = 100;
/// The number of log entries in the first range, and the factor by which each range grows.
const FIRST_RANGE_LEN: u64 = 64;
const RANGE_GROWTH: u64 = 4;
/// No further range is read for a page once this many events were searched.
const SEARCHED_EVENTS_MAX: usize = 1_000;
const KIND_OPTIONS: [(&str, &str); 6] = [
    ("", "All"),
    ("jobs", "Jobs"),
    ("tasks", "Tasks"),
    ("attempts", "Attempts"),
    ("nodes", "Nodes"),
    ("objects", "Pools, queues and other objects"),
];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct EventFilter {
    #[serde(rename = "q")]
    search_text: String,
    kind: String,
    job: Option<u64>,
    /// The position, as `INDEX.POSITION`, at which the previous page stopped. Empty on the first
    /// page.
    #[serde(rename = "after")]
    older_than: String,
}

/// An event's place in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    index: u64,
    within_entry: u32,
}

struct EventRow {
    position: Position,
    wall_ms: u64,
    kind: String,
    text: String,
    job_id: Option<u64>,
    /// Empty unless the event is about a node.
    node: String,
}

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Query(filter): Query<EventFilter>,
) -> Result<Response> {
    Access::CLUSTER_VIEWER.require(&viewer, "show the cluster's events")?;
    let (events, next_position) = read_page(&viewer, &filter).await?;
    let next_key = next_position.map(|end| format!("{}.{}", end.index, end.within_entry));
    let rows = html! {
        @for event in &events { tr {
            td { @if event.wall_ms > 0 { (html::timestamp(event.wall_ms)) } }
            td { (event.kind) }
            td.sentence { (event.text) }
            td {
                @if let Some(id) = event.job_id { a href={ "jobs/" (id) } { "Job " (id) } }
                @if !event.node.is_empty() { (html::node_link(&event.node)) }
            }
        } }
    };
    let body = html! {
        (filter_form(&filter))
        section.card {
            @if events.is_empty() { (empty_state("No events match.")) }
            @else { (html::table("Events", &["Time", "Event", "Description", "About"], rows)) }
            @if next_key.is_none() { p.muted { "The coordinator retains no earlier events." } }
            @else if events.len() < PAGE_SIZE { p.muted { "The next page searches further." } }
        }
        (html::pager(&viewer.relative_url, &next_key.unwrap_or_default()))
    };
    let refresh_interval =
        if filter.older_than.is_empty() { RefreshInterval::Slow } else { RefreshInterval::Never };
    Ok(Page { refresh_interval, ..Page::new("Events", body) }.respond(&viewer))
}

/// The events of a page, newest first, and the position before which the next page continues.
async fn read_page(
    viewer: &AuthenticatedUser,
    filter: &EventFilter,
) -> Result<(Vec<EventRow>, Option<Position>)> {
    let kinds = parse_kinds(&filter.kind)?;
    let applied_index =
        viewer.client.status(v1::StatusRequest { brief: true }).await?.applied_index;
    let log_end = Position { index: applied_index + 1, within_entry: 0 };
    let mut end = parse_position(&filter.older_than)?.map_or(log_end, |end| end.min(log_end));
    let search_text = filter.search_text.trim().to_lowercase();
    let is_match = |row: &EventRow| {
        filter.job.is_none_or(|job_id| row.job_id == Some(job_id))
            && format!("{} {}", row.kind, row.text).to_lowercase().contains(&search_text)
    };
    let mut rows = Vec::new();
    let mut searched_count = 0;
    let mut range_len = FIRST_RANGE_LEN;
    loop {
        let from_index = end.index.saturating_sub(range_len).max(1);
        let range = read_range(viewer, &kinds, from_index, end).await?;
        searched_count += range.events.len();
        // One row more than fits shows that there is a next page.
        let missing_count = PAGE_SIZE + 1 - rows.len();
        rows.extend(range.events.iter().rev().map(to_row).filter(is_match).take(missing_count));
        if rows.len() > PAGE_SIZE {
            rows.truncate(PAGE_SIZE);
            let last_position = rows[PAGE_SIZE - 1].position;
            return Ok((rows, Some(last_position)));
        }
        end = Position { index: from_index, within_entry: 0 };
        if range.is_oldest || searched_count >= SEARCHED_EVENTS_MAX {
            return Ok((rows, (!range.is_oldest).then_some(end)));
        }
        range_len *= RANGE_GROWTH;
    }
}

struct EventRange {
    events: Vec<v1::Event>,
    /// Whether no earlier events are retained.
    is_oldest: bool,
}

async fn read_range(
    viewer: &AuthenticatedUser,
    kinds: &[i32],
    from_index: u64,
    end: Position,
) -> Result<EventRange> {
    let watch_from =
        |from_index| viewer.client.events(v1::EventsRequest { from_index, kinds: kinds.into() });
    let mut range = EventRange { events: Vec::new(), is_oldest: from_index == 1 };
    let mut watch = watch_from(from_index);
    while let Some(item) = watch.next().await? {
        match item {
            WatchItem::Event(event) if position_of(&event) < end => range.events.push(event),
            // The first progress message means that the watch has caught up with the log.
            WatchItem::Event(_) | WatchItem::Progress(_) => break,
            WatchItem::Compacted { first_index } => {
                range.is_oldest = true;
                watch = watch_from(first_index);
            }
        }
    }
    Ok(range)
}

fn position_of(event: &v1::Event) -> Position {
    Position { index: event.index, within_entry: event.position }
}

fn to_row(event: &v1::Event) -> EventRow {
    let json = view::event::to_item(event).row.value;
    let text_of = |key: &str| json[key].as_str().unwrap_or_default().to_string();
    let node = match &event.what {
        Some(What::Node(change)) => change.node.clone(),
        _ => String::new(),
    };
    EventRow {
        position: position_of(event),
        wall_ms: event.at.unwrap_or_default().wall_ms,
        kind: text_of("event"),
        text: text_of("text"),
        job_id: json["job_id"].as_u64(),
        node,
    }
}

fn parse_kinds(name: &str) -> Result<Vec<i32>> {
    match EventKind::from_str_name(&format!("EVENT_KIND_{}", name.to_uppercase())) {
        Some(kind) => Ok(vec![kind.into()]),
        None if name.is_empty() => Ok(Vec::new()),
        None => {
            let fix = "use jobs, tasks, attempts, nodes or objects";
            Err(WebError::invalid(format!("invalid kind {name:?}"), fix))
        }
    }
}

fn parse_position(text: &str) -> Result<Option<Position>> {
    let position = text.split_once('.').and_then(|(index, within_entry)| {
        Some(Position { index: index.parse().ok()?, within_entry: within_entry.parse().ok()? })
    });
    if position.is_none() && !text.is_empty() {
        return Err(WebError::invalid(format!("invalid after {text:?}"), "open the first page"));
    }
    Ok(position)
}

fn filter_form(filter: &EventFilter) -> Markup {
    let job = filter.job.map(|id| id.to_string()).unwrap_or_default();
    html! {
        form #filters .filters action="events" {
            (html::input("Search", "q", &filter.search_text, "Text of the description"))
            (html::select("Kind", "kind", &filter.kind, &KIND_OPTIONS))
            label { span { "Job" } input type="number" min="0" name="job" value=(job); }
            button { "Apply" }
        }
    }
}

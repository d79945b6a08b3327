//! `yard events`: prints or follows the cluster's events.

use super::history::resolve_period;
use crate::args::{EventsArgs, PastTime};
use crate::failure::Failure;
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use yard_client::WatchItem;
use yard_present::output::Format;
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::select;

/// Prints the cluster's events up to the current log index, or indefinitely with `--follow`.
pub(crate) async fn events(session: &Session, args: &EventsArgs) -> Result<u8, Failure> {
    let (since_wall_ms, until_wall_ms) =
        resolve_period(args.since_wall_ms.map(PastTime::At), args.until_wall_ms.map(PastTime::At))?;
    // The first event of a cluster has no time, which reads as 0. That event would match every
    // `--until`, so a period with an end starts no earlier than 1 ms.
    let period = until_wall_ms.map_or(since_wall_ms..u64::MAX, |end| since_wall_ms.max(1)..end);
    let jobs = select::resolve(session, &args.jobs).await?;
    let job_ids: Vec<u64> =
        jobs.iter().map(|job| job.whole_job_id("events")).collect::<Result<_, _>>()?;
    // An empty list from standard input must not select all events.
    if job_ids.is_empty() && !args.jobs.is_empty() {
        return Ok(0);
    }
    let stop_index = if args.follow {
        u64::MAX
    } else {
        session.client.status(v1::StatusRequest { brief: true }).await?.applied_index
    };
    // Index 0 requests only new events, and index 1 requests all of them.
    let is_only_new = args.follow && args.since_wall_ms.is_none();
    let from_index = args.from.unwrap_or(if is_only_new { 0 } else { 1 });
    let watch_from = |from_index| {
        if job_ids.is_empty() {
            return session.client.events(v1::EventsRequest { from_index, ..Default::default() });
        }
        let job_ids = job_ids.clone();
        let request = v1::WatchJobsRequest { from_index, job_ids, ..Default::default() };
        session.client.watch_jobs(request)
    };
    // Set when the watch restarts at the oldest retained event. If that event is newer than
    // `--since`, part of the requested period is no longer retained.
    let mut may_lack_events = false;
    let mut events = watch_from(from_index);
    // Events are printed as they arrive. JSON, YAML and CSV need the whole list first, so JSON
    // Lines is used instead.
    let format = match session.format {
        Format::Json | Format::Yaml | Format::Csv => Format::Jsonl,
        other => other,
    };
    while let Some(item) = events.next().await? {
        match item {
            WatchItem::Event(event) if event.index > stop_index => return Ok(0),
            WatchItem::Event(event) => {
                let wall_ms = event.at.unwrap_or_default().wall_ms;
                if std::mem::take(&mut may_lack_events) && wall_ms > since_wall_ms {
                    let time_text = text::timestamp(wall_ms);
                    print_message(&format!("note: no event before {time_text} is retained"));
                }
                if period.contains(&wall_ms) {
                    print_to_stdout(&view::event::to_item(&event).render(format))?;
                }
            }
            // All events up to this log index have been delivered.
            WatchItem::Progress(index) if index >= stop_index => return Ok(0),
            WatchItem::Progress(_) => {}
            // Without `--from`, restart at the oldest event that is still retained.
            WatchItem::Compacted { first_index } if args.from.is_none() => {
                may_lack_events = args.since_wall_ms.is_some();
                events = watch_from(first_index);
            }
            WatchItem::Compacted { first_index } => {
                let hint = format!("yard events --from {first_index}");
                let message = format!("events before index {first_index} are no longer retained");
                return Err(Failure::new(crate::failure::exit::FAILED, message, hint));
            }
        }
    }
    Ok(0)
}

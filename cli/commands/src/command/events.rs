//! `yard events`: prints or follows the cluster's events.

use crate::args::EventsArgs;
use crate::failure::Failure;
use crate::output::print_to_stdout;
use crate::session::Session;
use yard_client::WatchItem;
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1;

/// Prints the cluster's events up to the current log index, or indefinitely with `--follow`.
pub(crate) async fn events(session: &Session, args: &EventsArgs) -> Result<u8, Failure> {
    let stop_index = if args.follow {
        u64::MAX
    } else {
        session.client.status(v1::StatusRequest { brief: true }).await?.applied_index
    };
    // Index 0 requests only new events, and index 1 requests all of them.
    let from_index = args.from.unwrap_or(if args.follow { 0 } else { 1 });
    let watch_from = |from_index| {
        session.client.events(v1::EventsRequest { from_index, ..v1::EventsRequest::default() })
    };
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
                print_to_stdout(&view::event::to_item(&event).render(format))?;
            }
            // All events up to this log index have been delivered.
            WatchItem::Progress(index) if index >= stop_index => return Ok(0),
            WatchItem::Progress(_) => {}
            // Without `--from`, restart at the oldest event that is still retained.
            WatchItem::Compacted { first_index } if args.from.is_none() => {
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

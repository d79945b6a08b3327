//! Reads preemption and host maintenance notices from Google Compute Engine's metadata service.
//! These notices carry no timestamps.

use super::metadata::{MetadataError, MetadataRequest, MetadataService};
use yard_agent_sys::boot_ms;
use yard_core::notice::{NoticeKind, PlannedEvent};

const PREEMPTED: &str = "/computeMetadata/v1/instance/preempted";
const MAINTENANCE: &str = "/computeMetadata/v1/instance/maintenance-event";
const HEADER: (&str, &str) = ("Metadata-Flavor", "Google");
/// How long a preempted VM keeps running, minus the delay until the agent polls the notice.
const PREEMPTION_NOTICE_MS: u64 = 29_000;

#[derive(Debug, Default)]
pub(super) struct Gcp {
    /// When the agent first saw the preemption, on the boot clock.
    preempted_since_ms: Option<u64>,
}

impl Gcp {
    pub(super) async fn events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        match &*service.send(MetadataRequest::get(PREEMPTED, HEADER)).await?.text {
            "TRUE" => {
                let starts_at_ms =
                    *self.preempted_since_ms.get_or_insert_with(boot_ms) + PREEMPTION_NOTICE_MS;
                return Ok(vec![event(NoticeKind::Gone, "preemption", starts_at_ms)]);
            }
            "FALSE" => self.preempted_since_ms = None,
            _ => return Err(MetadataError::Format("preempted is neither TRUE nor FALSE")),
        }
        let maintenance_event = service.send(MetadataRequest::get(MAINTENANCE, HEADER)).await?.text;
        let kind = match &*maintenance_event {
            "NONE" => return Ok(Vec::new()),
            "MIGRATE_ON_HOST_MAINTENANCE" => NoticeKind::Freeze,
            // `Down` rather than `Gone`, because the stop time is unknown: it is a minute or an
            // hour after the notice, depending on the machine type, and the notice has no
            // timestamp.
            "TERMINATE_ON_HOST_MAINTENANCE" => NoticeKind::Down,
            _ => return Err(MetadataError::Format("unknown maintenance-event value")),
        };
        // A time in the past means that the event may start at any moment.
        let starts_at_ms = 0;
        Ok(vec![event(kind, &maintenance_event, starts_at_ms)])
    }
}

fn event(kind: NoticeKind, name: &str, starts_at_ms: u64) -> PlannedEvent {
    let name = format!("GCP {name}");
    PlannedEvent {
        kind,
        name,
        at_ms: starts_at_ms,
        lasts_ms: None,
        approval: None,
        is_shared: false,
    }
}

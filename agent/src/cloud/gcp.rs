//! Reads preemption and host maintenance notices from Google Compute Engine's metadata service.
//! These notices carry no timestamps.

use super::metadata::{MetadataError, MetadataRequest, MetadataService};
use yard_agent_sys::boot_clock_ms;
use yard_core::notice::{NoticeKind, PlannedEvent};

const PREEMPTED_PATH: &str = "/computeMetadata/v1/instance/preempted";
const MAINTENANCE_EVENT_PATH: &str = "/computeMetadata/v1/instance/maintenance-event";
const METADATA_HEADER: (&str, &str) = ("Metadata-Flavor", "Google");
/// How long a preempted VM keeps running after the agent sees the notice: 30 s, minus one polling
/// interval.
const PREEMPTION_NOTICE_PERIOD_MS: u64 = 29_000;

/// Polls Google Compute Engine for notices.
#[derive(Debug, Default)]
pub(super) struct Gcp {
    /// When the agent first saw the preemption, on the boot clock.
    preemption_seen_at_ms: Option<u64>,
}

impl Gcp {
    pub(super) async fn fetch_events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        match &*service.send(MetadataRequest::get(PREEMPTED_PATH, METADATA_HEADER)).await?.text {
            "TRUE" => {
                let starts_at_ms = *self.preemption_seen_at_ms.get_or_insert_with(boot_clock_ms)
                    + PREEMPTION_NOTICE_PERIOD_MS;
                return Ok(vec![planned_event(NoticeKind::Gone, "preemption", starts_at_ms)]);
            }
            "FALSE" => self.preemption_seen_at_ms = None,
            _ => return Err(MetadataError::InvalidResponse("preempted is neither TRUE nor FALSE")),
        }
        let maintenance_event =
            service.send(MetadataRequest::get(MAINTENANCE_EVENT_PATH, METADATA_HEADER)).await?.text;
        let kind = match &*maintenance_event {
            "NONE" => return Ok(Vec::new()),
            "MIGRATE_ON_HOST_MAINTENANCE" => NoticeKind::Freeze,
            // Not `Gone`, which requires an exact stop time. The VM stops a minute or an hour after
            // the notice, depending on the machine type, and the notice has no timestamp.
            "TERMINATE_ON_HOST_MAINTENANCE" => NoticeKind::Down,
            _ => return Err(MetadataError::InvalidResponse("unknown maintenance-event value")),
        };
        // A time in the past means that the event may start at any moment.
        let starts_at_ms = 0;
        Ok(vec![planned_event(kind, &maintenance_event, starts_at_ms)])
    }
}

fn planned_event(kind: NoticeKind, name: &str, starts_at_ms: u64) -> PlannedEvent {
    let name = format!("GCP {name}");
    PlannedEvent {
        kind,
        name,
        starts_at_ms,
        duration_ms: None,
        approval_id: None,
        affects_other_machines: false,
    }
}

//! Reads preemption and host maintenance notices from Google Compute Engine's metadata service.
//! These notices carry no timestamps.

use super::metadata::{MetadataError, MetadataRequest, MetadataService};
use reqwest::StatusCode;
use yard_agent_sys::boot_clock_ms;
use yard_core::notice::{NoticeKind, PlannedEvent};

const PREEMPTED_PATH: &str = "/computeMetadata/v1/instance/preempted";
const MAINTENANCE_EVENT_PATH: &str = "/computeMetadata/v1/instance/maintenance-event";
const METADATA_HEADER: (&str, &str) = ("Metadata-Flavor", "Google");
/// The provider sets this attribute for a VM that gets a notice before its shutdown begins.
const NOTICE_PERIOD_PATH: &str =
    "/computeMetadata/v1/instance/attributes/yard-preemption-notice-seconds";
/// How long a preempted VM keeps running without such a notice.
const SHUTDOWN_SECONDS: u64 = 30;
/// The longest notice period that Google offers.
const NOTICE_SECONDS_MAX: u64 = 120;
/// The agent sees a notice up to one polling interval late.
const POLLING_DELAY_MS: u64 = 1_000;

/// Polls Google Compute Engine for notices.
#[derive(Debug, Default)]
pub(super) struct Gcp {
    /// When the agent first saw the preemption, on the boot clock.
    preemption_seen_at_ms: Option<u64>,
    /// The VM's notice period, once the metadata service has reported it or its absence.
    notice_seconds: Option<u64>,
}

impl Gcp {
    pub(super) async fn fetch_events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        match &*service.send(MetadataRequest::get(PREEMPTED_PATH, METADATA_HEADER)).await?.text {
            "TRUE" => {
                let seen_at_ms = *self.preemption_seen_at_ms.get_or_insert_with(boot_clock_ms);
                let seconds = self.notice_seconds.unwrap_or(0);
                let period_ms = seconds.clamp(SHUTDOWN_SECONDS, NOTICE_SECONDS_MAX) * 1_000;
                let starts_at_ms = seen_at_ms + period_ms - POLLING_DELAY_MS;
                return Ok(vec![planned_event(NoticeKind::Gone, "preemption", starts_at_ms)]);
            }
            "FALSE" => self.preemption_seen_at_ms = None,
            _ => return Err(MetadataError::InvalidResponse("preempted is neither TRUE nor FALSE")),
        }
        // The period is read in advance, so that no request delays the report of a preemption.
        if self.notice_seconds.is_none() {
            self.notice_seconds = fetch_notice_seconds(service).await;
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

/// Returns 0 if the VM has no notice period, and `None` if the request has failed.
async fn fetch_notice_seconds(service: MetadataService) -> Option<u64> {
    match service.send(MetadataRequest::get(NOTICE_PERIOD_PATH, METADATA_HEADER)).await {
        Ok(response) => Some(response.text.parse().unwrap_or(0)),
        Err(MetadataError::Status(StatusCode::NOT_FOUND)) => Some(0),
        Err(_) => None,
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

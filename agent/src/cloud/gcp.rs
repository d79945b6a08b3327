//! Google Compute Engine: preemption, and maintenance of the host. It names no times.

use super::metadata::{Metadata, MetadataError, Question};
use yard_agent_sys::boot_ms;
use yard_core::notice::{NoticeKind, PlannedEvent};

const PREEMPTED: &str = "/computeMetadata/v1/instance/preempted";
const MAINTENANCE: &str = "/computeMetadata/v1/instance/maintenance-event";
const HEADER: (&str, &str) = ("Metadata-Flavor", "Google");
/// How long a machine has once it is preempted, less the time until that is heard.
const PREEMPTED_MS: u64 = 29_000;

#[derive(Debug, Default)]
pub(super) struct Gcp {
    /// Since when it is known to be preempted, by the boot clock.
    preempted_ms: Option<u64>,
}

impl Gcp {
    pub(super) async fn events(
        &mut self,
        service: Metadata,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        match &*service.ask(Question::get(PREEMPTED, HEADER)).await?.text {
            "TRUE" => {
                let at_ms = *self.preempted_ms.get_or_insert_with(boot_ms) + PREEMPTED_MS;
                return Ok(vec![event(NoticeKind::Gone, "preemption", at_ms)]);
            }
            "FALSE" => self.preempted_ms = None,
            _ => return Err(MetadataError::Format("preempted is neither TRUE nor FALSE")),
        }
        let what = service.ask(Question::get(MAINTENANCE, HEADER)).await?.text;
        let kind = match &*what {
            "NONE" => return Ok(Vec::new()),
            "MIGRATE_ON_HOST_MAINTENANCE" => NoticeKind::Freeze,
            // In a minute or in an hour, by the type of the machine; since when is not told.
            "TERMINATE_ON_HOST_MAINTENANCE" => NoticeKind::Down,
            _ => return Err(MetadataError::Format("unknown maintenance-event value")),
        };
        Ok(vec![event(kind, &what, 0)])
    }
}

fn event(kind: NoticeKind, name: &str, at_ms: u64) -> PlannedEvent {
    let name = format!("GCP {name}");
    PlannedEvent { kind, name, at_ms, lasts_ms: None, approval: None, is_shared: false }
}

//! Reads and approves Azure's Scheduled Events, API version 2020-07-01.

use super::metadata::{
    MetadataError, MetadataRequest, MetadataResponse, MetadataService, REQUEST_TIMEOUT,
    parse_http_date,
};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;
use yard_core::notice::{NoticeKind, PlannedEvent};

const EVENTS_PATH: &str = "/metadata/scheduledevents?api-version=2020-07-01";
const VM_NAME_PATH: &str = "/metadata/instance/compute/name?api-version=2021-02-01&format=text";
const METADATA_HEADER: (&str, &str) = ("Metadata", "true");
/// The first request enables the service, which takes up to two minutes.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(130);

#[derive(Debug, Default)]
pub(super) struct Azure {
    /// The name of this VM. It selects this VM's events, because the service lists those of the
    /// whole scale set or availability set.
    vm_name: String,
    /// Whether a request for events has succeeded, which proves that the service is enabled.
    is_enabled: bool,
}

impl Azure {
    pub(super) async fn fetch_events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        if self.vm_name.is_empty() {
            self.vm_name =
                service.send(MetadataRequest::get(VM_NAME_PATH, METADATA_HEADER)).await?.text;
        }
        let timeout = if self.is_enabled { REQUEST_TIMEOUT } else { FIRST_REQUEST_TIMEOUT };
        let response = service
            .send(MetadataRequest { timeout, ..MetadataRequest::get(EVENTS_PATH, METADATA_HEADER) })
            .await?;
        self.is_enabled = true;
        let document = response.json()?;
        let events = document["Events"]
            .as_array()
            .ok_or(MetadataError::InvalidResponse("the Events list is missing"))?;
        Ok(events.iter().filter_map(|event| self.parse_event(event, &response)).collect())
    }

    /// Returns `None` if the event is malformed, concerns only other VMs, is of an unknown type, or
    /// is a freeze of zero length.
    fn parse_event(&self, event: &Value, response: &MetadataResponse) -> Option<PlannedEvent> {
        let is_this_vm = |name: &Value| {
            name.as_str().is_some_and(|name| name.eq_ignore_ascii_case(&self.vm_name))
        };
        let resources =
            event["Resources"].as_array().filter(|names| names.iter().any(is_this_vm))?;
        let event_type = event["EventType"].as_str()?;
        let id = event["EventId"].as_str()?;
        // Azure sends -1 if the duration is unknown.
        let duration_ms =
            event["DurationInSeconds"].as_u64().map(|seconds| seconds.saturating_mul(1_000));
        // `NotBefore` is empty once the event has started.
        let start_wall_ms = event["NotBefore"].as_str().and_then(parse_http_date);
        let has_start_time = start_wall_ms.is_some() || event["EventStatus"] == "Started";
        let kind = match event_type {
            "Freeze" if duration_ms == Some(0) => return None,
            "Freeze" => NoticeKind::Freeze,
            "Preempt" | "Terminate" if has_start_time => NoticeKind::Gone,
            // `Gone` would let the cluster presume the VM dead once it is unreachable. That is safe
            // only for a removal with a known start time.
            "Preempt" | "Terminate" | "Reboot" | "Redeploy" => NoticeKind::Down,
            _ => return None,
        };
        // Never approve a preemption: it is only seconds away, and job outputs are still being
        // uploaded.
        let can_approve = event["EventStatus"] == "Scheduled" && event_type != "Preempt";
        Some(PlannedEvent {
            kind,
            name: format!("Azure {event_type} {id}"),
            starts_at_ms: response.to_boot_ms(start_wall_ms),
            duration_ms,
            approval_id: can_approve.then(|| id.into()),
            affects_other_machines: !resources.iter().all(is_this_vm),
        })
    }
}

/// Allows an event to start early, on all VMs that it affects.
pub(super) async fn approve_event(service: MetadataService, id: &str) -> Result<(), MetadataError> {
    let body = json!({ "StartRequests": [{ "EventId": id }] }).to_string();
    let request = MetadataRequest {
        method: Method::POST,
        body,
        ..MetadataRequest::get(EVENTS_PATH, METADATA_HEADER)
    };
    service.send(request).await.map(drop)
}

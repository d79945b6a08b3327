//! Reads Spot Instance interruptions, rebalance recommendations and scheduled events from Amazon
//! EC2's metadata service, `IMDSv2`.

use super::metadata::{
    MetadataError, MetadataRequest, MetadataResponse, MetadataService, parse_http_date,
};
use reqwest::{Method, StatusCode};
use serde_json::Value;
use yard_common::spec::time::rfc3339_to_wall_ms;
use yard_core::notice::{NoticeKind, PlannedEvent};

const TOKEN_PATH: &str = "/latest/api/token";
const TOKEN_TTL_HEADER: (&str, &str) = ("X-aws-ec2-metadata-token-ttl-seconds", "21600");
const TOKEN_HEADER: &str = "X-aws-ec2-metadata-token";
const SPOT_INTERRUPTION_PATH: &str = "/latest/meta-data/spot/instance-action";
const REBALANCE_PATH: &str = "/latest/meta-data/events/recommendations/rebalance";
const SCHEDULED_EVENTS_PATH: &str = "/latest/meta-data/events/maintenance/scheduled";
/// How long an interruption or a recommendation stays in effect after its timestamp. EC2 may keep
/// reporting one even if the VM is never stopped. Without an expiry, that VM would be billed
/// forever, and get no jobs.
const NOTICE_TTL_MS: u64 = 30 * 60_000;

#[derive(Debug, Default)]
pub(super) struct Ec2 {
    token: Option<String>,
}

impl Ec2 {
    pub(super) async fn fetch_events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        if let Some(response) = self.fetch_item(service, SPOT_INTERRUPTION_PATH).await?
            && let Some(event) = parse_interruption(&response)?
        {
            // An interruption overrides all other events, so do not delay it with more requests.
            return Ok(vec![event]);
        }
        let mut events = Vec::new();
        if let Some(response) = self.fetch_item(service, REBALANCE_PATH).await? {
            let notice_wall_ms =
                response.json()?["noticeTime"].as_str().and_then(rfc3339_to_wall_ms);
            if notice_wall_ms
                .is_some_and(|notice_wall_ms| response.age_ms(notice_wall_ms) <= NOTICE_TTL_MS)
            {
                // Time 0 on the boot clock is in the past, which means that the event may start at
                // any moment.
                let start_boot_ms = 0;
                events.push(planned_event(
                    NoticeKind::AtRisk,
                    "rebalance recommendation",
                    start_boot_ms,
                ));
            }
        }
        if let Some(response) = self.fetch_item(service, SCHEDULED_EVENTS_PATH).await? {
            let document = response.json()?;
            let entries = document
                .as_array()
                .ok_or(MetadataError::InvalidResponse("the scheduled events are not a list"))?;
            events
                .extend(entries.iter().filter_map(|entry| parse_scheduled_event(entry, &response)));
        }
        Ok(events)
    }

    /// Fetches a metadata item. Returns `None` if it does not currently exist.
    async fn fetch_item(
        &mut self,
        service: MetadataService,
        path: &str,
    ) -> Result<Option<MetadataResponse>, MetadataError> {
        let token = match self.token.take() {
            Some(token) => token,
            None => {
                let request = MetadataRequest {
                    method: Method::PUT,
                    ..MetadataRequest::get(TOKEN_PATH, TOKEN_TTL_HEADER)
                };
                service.send(request).await?.text
            }
        };
        let response = match service.send(MetadataRequest::get(path, (TOKEN_HEADER, &token))).await
        {
            Ok(response) => Some(response),
            Err(MetadataError::Status(StatusCode::NOT_FOUND)) => None,
            // The token may have expired. `self.token` stays `None`, so the next request fetches a
            // new one.
            Err(error) => return Err(error),
        };
        self.token = Some(token);
        Ok(response)
    }
}

fn parse_interruption(response: &MetadataResponse) -> Result<Option<PlannedEvent>, MetadataError> {
    let document = response.json()?;
    let action = document["action"]
        .as_str()
        .ok_or(MetadataError::InvalidResponse("the action field is missing"))?;
    let start_wall_ms = document["time"].as_str().and_then(rfc3339_to_wall_ms);
    // `Gone` (powered off at the announced time) lets the cluster presume the VM dead once it is
    // unreachable. That is unsafe without a start time, and for a hibernated VM, whose processes
    // resume when it wakes. Those cases get `Down`: unavailable at the announced time or later.
    let is_gone = matches!(action, "terminate" | "stop") && start_wall_ms.is_some();
    let kind = if is_gone { NoticeKind::Gone } else { NoticeKind::Down };
    let is_current =
        start_wall_ms.is_none_or(|start_wall_ms| response.age_ms(start_wall_ms) <= NOTICE_TTL_MS);
    Ok(is_current.then(|| {
        planned_event(kind, &format!("spot {action}"), response.to_boot_ms(start_wall_ms))
    }))
}

/// Parses a scheduled event; `None` unless it is active. All kinds become `Down`, since each may
/// stop or restart the VM within a window of several hours.
fn parse_scheduled_event(document: &Value, response: &MetadataResponse) -> Option<PlannedEvent> {
    if document["State"] != "active" {
        return None;
    }
    let name =
        format!("{} {}", document["Code"].as_str()?, document["EventId"].as_str().unwrap_or(""));
    let start_boot_ms =
        response.to_boot_ms(document["NotBefore"].as_str().and_then(parse_http_date));
    Some(planned_event(NoticeKind::Down, name.trim_end(), start_boot_ms))
}

fn planned_event(kind: NoticeKind, name: &str, start_boot_ms: u64) -> PlannedEvent {
    let name = format!("EC2 {name}");
    PlannedEvent {
        kind,
        name,
        starts_at_ms: start_boot_ms,
        duration_ms: None,
        approval_id: None,
        affects_other_machines: false,
    }
}

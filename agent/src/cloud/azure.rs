//! Azure's Scheduled Events, version 2020-07-01.

use super::metadata::{ANSWER, Answer, Metadata, MetadataError, Question, read_date};
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;
use yard_core::notice::{NoticeKind, PlannedEvent};

const EVENTS: &str = "/metadata/scheduledevents?api-version=2020-07-01";
const NAME: &str = "/metadata/instance/compute/name?api-version=2021-02-01&format=text";
const HEADER: (&str, &str) = ("Metadata", "true");
/// The first question switches the service on, which takes up to two minutes.
const FIRST_ANSWER: Duration = Duration::from_secs(130);

#[derive(Debug, Default)]
pub(super) struct Azure {
    /// Of this machine: it hears the events of its whole scale set or availability set.
    name: String,
    is_on: bool,
}

impl Azure {
    pub(super) async fn events(
        &mut self,
        service: Metadata,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        if self.name.is_empty() {
            self.name = service.ask(Question::get(NAME, HEADER)).await?.text;
        }
        let patience = if self.is_on { ANSWER } else { FIRST_ANSWER };
        let answer = service.ask(Question { patience, ..Question::get(EVENTS, HEADER) }).await?;
        self.is_on = true;
        let all = answer.json()?;
        let all =
            all["Events"].as_array().ok_or(MetadataError::Format("the Events list is missing"))?;
        Ok(all.iter().filter_map(|event| self.read(event, &answer)).collect())
    }

    /// None: it is of other machines, or does nothing to this one.
    fn read(&self, event: &Value, answer: &Answer) -> Option<PlannedEvent> {
        let is_own =
            |name: &Value| name.as_str().is_some_and(|n| n.eq_ignore_ascii_case(&self.name));
        let machines = event["Resources"].as_array().filter(|all| all.iter().any(is_own))?;
        let (what, id) = (event["EventType"].as_str()?, event["EventId"].as_str()?);
        // -1: it is not known.
        let lasts_ms = event["DurationInSeconds"].as_u64().map(|s| s.saturating_mul(1_000));
        // Empty once it has started.
        let at_ms = event["NotBefore"].as_str().and_then(read_date);
        let is_dated = at_ms.is_some() || event["EventStatus"] == "Started";
        let kind = match what {
            "Freeze" if lasts_ms == Some(0) => return None,
            "Freeze" => NoticeKind::Freeze,
            "Preempt" | "Terminate" if is_dated => NoticeKind::Gone,
            // Without a time, nobody may take a silent machine for dead.
            "Preempt" | "Terminate" | "Reboot" | "Redeploy" => NoticeKind::Down,
            _ => return None,
        };
        // An eviction is seconds away anyway, and output is still on its way from here.
        let can_approve = event["EventStatus"] == "Scheduled" && what != "Preempt";
        Some(PlannedEvent {
            kind,
            name: format!("Azure {what} {id}"),
            at_ms: answer.comes_ms(at_ms),
            lasts_ms,
            approval: can_approve.then(|| id.into()),
            is_shared: !machines.iter().all(is_own),
        })
    }
}

/// Lets an event begin before its time, on all machines that it names.
pub(super) async fn approve(service: Metadata, id: &str) -> Result<(), MetadataError> {
    let body = json!({ "StartRequests": [{ "EventId": id }] }).to_string();
    let question = Question { method: Method::POST, body, ..Question::get(EVENTS, HEADER) };
    service.ask(question).await.map(drop)
}

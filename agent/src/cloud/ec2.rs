//! Amazon EC2, by version 2 of its metadata service: interruptions of Spot Instances,
//! recommendations to rebalance, and scheduled events.

use super::metadata::{Answer, Metadata, MetadataError, Question, read_date};
use hyper::{Method, StatusCode};
use serde_json::Value;
use yard_common::spec::time::read_rfc3339;
use yard_core::notice::{NoticeKind, PlannedEvent};

const TOKEN: &str = "/latest/api/token";
const TOKEN_LIFE: (&str, &str) = ("X-aws-ec2-metadata-token-ttl-seconds", "21600");
const TOKEN_HEADER: &str = "X-aws-ec2-metadata-token";
const SPOT: &str = "/latest/meta-data/spot/instance-action";
const REBALANCE: &str = "/latest/meta-data/events/recommendations/rebalance";
const SCHEDULED: &str = "/latest/meta-data/events/maintenance/scheduled";
/// How long after its time an interruption or a recommendation counts. Neither need be taken back
/// when nothing came of it, and a machine that is paid for is not to idle for ever.
const COUNTS_MS: u64 = 30 * 60_000;

#[derive(Debug, Default)]
pub(super) struct Ec2 {
    token: Option<String>,
}

impl Ec2 {
    pub(super) async fn events(
        &mut self,
        service: Metadata,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        if let Some(answer) = self.item(service, SPOT).await?
            && let Some(event) = interruption(&answer)?
        {
            // Nothing else matters then, and no other answer is to hold it up.
            return Ok(vec![event]);
        }
        let mut events = Vec::new();
        if let Some(answer) = self.item(service, REBALANCE).await? {
            let since_ms = answer.json()?["noticeTime"].as_str().and_then(read_rfc3339);
            if since_ms.is_some_and(|since_ms| answer.ago_ms(since_ms) <= COUNTS_MS) {
                events.push(event(NoticeKind::AtRisk, "rebalance recommendation", 0));
            }
        }
        if let Some(answer) = self.item(service, SCHEDULED).await? {
            let all = answer.json()?;
            let all = all
                .as_array()
                .ok_or(MetadataError::Format("the scheduled events are not a list"))?;
            events.extend(all.iter().filter_map(|one| scheduled(one, &answer)));
        }
        Ok(events)
    }

    /// None: there is no such item now.
    async fn item(
        &mut self,
        service: Metadata,
        path: &str,
    ) -> Result<Option<Answer>, MetadataError> {
        let token = match self.token.take() {
            Some(token) => token,
            None => {
                let question = Question { method: Method::PUT, ..Question::get(TOKEN, TOKEN_LIFE) };
                service.ask(question).await?.text
            }
        };
        let found = match service.ask(Question::get(path, (TOKEN_HEADER, &token))).await {
            Ok(answer) => Some(answer),
            Err(MetadataError::Status(StatusCode::NOT_FOUND)) => None,
            // The token may have run out: the next question gets another.
            Err(error) => return Err(error),
        };
        self.token = Some(token);
        Ok(found)
    }
}

fn interruption(answer: &Answer) -> Result<Option<PlannedEvent>, MetadataError> {
    let told = answer.json()?;
    let action =
        told["action"].as_str().ok_or(MetadataError::Format("the action field is missing"))?;
    let at_ms = told["time"].as_str().and_then(read_rfc3339);
    // Processes of a machine that hibernates go on when it wakes.
    // And without a time, nobody may take a silent one for dead.
    let is_gone = matches!(action, "terminate" | "stop") && at_ms.is_some();
    let kind = if is_gone { NoticeKind::Gone } else { NoticeKind::Down };
    let counts = at_ms.is_none_or(|at_ms| answer.ago_ms(at_ms) <= COUNTS_MS);
    Ok(counts.then(|| event(kind, &format!("spot {action}"), answer.comes_ms(at_ms))))
}

/// Each kind of them may stop or restart the machine, at some time within a window of hours.
fn scheduled(told: &Value, answer: &Answer) -> Option<PlannedEvent> {
    if told["State"] != "active" {
        return None;
    }
    let name = format!("{} {}", told["Code"].as_str()?, told["EventId"].as_str().unwrap_or(""));
    let at_ms = answer.comes_ms(told["NotBefore"].as_str().and_then(read_date));
    Some(event(NoticeKind::Down, name.trim_end(), at_ms))
}

fn event(kind: NoticeKind, name: &str, at_ms: u64) -> PlannedEvent {
    let name = format!("EC2 {name}");
    PlannedEvent { kind, name, at_ms, lasts_ms: None, approval: None, is_shared: false }
}

//! Notifications: the portal's work and reports, and what a job's owner sees of them.

use crate::api::shared::refusal::Refusal;
use crate::instances::Close;
use crate::member::Member;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use yard_common::id::{JobId, LogIndex, PrincipalId};
use yard_common::spec::JobSpec;
use yard_convert::wire::Payload;
use yard_core::command::{Actor, Command};
use yard_core::portal::{NotificationId, PortalCommand, Webhook};
use yard_core::provision::{BudgetLevel, Instance, ProviderHello, ProvisionCommand};
use yard_core::state::State;
use yard_proto::internal::portal_report::What;
use yard_proto::internal::{
    ConfiguredWorkspace, Delivery, Notification, NotificationKey, PortalHello, PortalReport,
    PortalWork,
};

/// A notification that has been pending for this long gets a warning.
const OVERDUE_MS: u64 = 10_000;

/// The instance that sent a hello, and the warnings about its configuration.
pub(super) fn instance(state: &State, hello: &[u8]) -> Result<(Instance, Vec<String>), Close> {
    let PortalHello { host, version, url, issuer, workspaces } =
        PortalHello::decode(hello).map_err(unreadable)?;
    let instance = Instance {
        host: host.into(),
        version: version.into(),
        driver: issuer.into(),
        account: url.into(),
    };
    let hello = ProviderHello { instance };
    hello.check().map_err(Close::Refuse)?;
    let warnings = workspaces.iter().filter_map(|workspace| missing_workspace(state, workspace));
    Ok((hello.instance, warnings.collect()))
}

fn missing_workspace(state: &State, workspace: &ConfiguredWorkspace) -> Option<String> {
    let ConfiguredWorkspace { name, setting } = workspace;
    state.workspaces.find(name).is_none().then(|| {
        let known = state.workspaces.iter().map(|(_, workspace)| &*workspace.name);
        let fix = match yard_common::spec::nearest(name, known) {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => format!("correct the name, or run `yard workspace create {name}`"),
        };
        format!("{setting} names the workspace {name}, which does not exist; {fix}")
    })
}

/// The oldest notification of each webhook, so that an unreachable one delays no other.
pub(super) fn work(state: &State) -> Bytes {
    let mut oldest = BTreeMap::new();
    for (id, one) in state.outbox.pending.iter() {
        let first = oldest.entry(&one.subscription.webhook).or_insert((id, one));
        if id.index < first.0.index {
            *first = (id, one);
        }
    }
    let notifications = oldest.into_values().map(|(id, one)| Notification {
        key: Some(NotificationKey {
            job_id: id.job.0,
            index: id.index.0,
            position: id.position,
            alert: None,
        }),
        webhook: one.subscription.webhook.to_string(),
        event: one.subscription.trigger.event().as_str().into(),
        wall_ms: one.wall_ms,
        job: Some(yard_convert::job(state, id.job, &state.jobs[id.job])),
        budget: None,
    });
    let work =
        PortalWork { notifications: notifications.collect(), budget_alerts: budget_alerts(state) };
    work.encode_to_vec().into()
}

/// The oldest budget alert of each webhook.
fn budget_alerts(state: &State) -> Vec<Notification> {
    let mut oldest = BTreeMap::new();
    for (number, alert) in state.spending.alerts.iter() {
        let event = match alert.change.level {
            BudgetLevel::Exhausted => "exhausted",
            BudgetLevel::Ok | BudgetLevel::Warning => "warning",
        };
        oldest.entry(&alert.webhook).or_insert_with(|| Notification {
            key: Some(NotificationKey { alert: Some(*number), ..Default::default() }),
            webhook: alert.webhook.to_string(),
            event: event.into(),
            wall_ms: alert.wall_ms,
            job: None,
            budget: Some(yard_convert::budget_change(state, &alert.change)),
        });
    }
    oldest.into_values().collect()
}

/// Commits a report.
pub(super) async fn record(
    member: &Member,
    service: PrincipalId,
    report: &[u8],
) -> Result<(), Close> {
    let command = match PortalReport::decode(report).map_err(unreadable)?.what {
        Some(What::Webhooks(list)) => {
            let all = list
                .webhooks
                .into_iter()
                .map(|it| Webhook { name: it.name, workspaces: it.workspaces });
            Command::Portal(PortalCommand::SetWebhooks(all.collect()))
        }
        Some(What::Delivery(Delivery { key, failure })) => match key.unwrap_or_default() {
            NotificationKey { alert: Some(number), .. } => {
                Command::Provision(ProvisionCommand::AcknowledgeAlert(number, failure))
            }
            NotificationKey { job_id, index, position, alert: None } => {
                let id = NotificationId { job: JobId(job_id), index: LogIndex(index), position };
                Command::Portal(PortalCommand::Acknowledge(id, failure))
            }
        },
        // A report of a later version.
        None => return Ok(()),
    };
    let why = match member.raft.propose(Actor::User(service), None, &command).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(rejection)) => rejection.describe(&member.raft.state().1),
        Err(error) => error.to_string(),
    };
    Err(Close::Redirect(format!("a report was not committed: {why}")))
}

/// Refuses a job that names a webhook which its workspace does not have.
pub(crate) fn check_webhooks(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    let workspace = spec.workspace.as_str();
    let is_open =
        |it: &&Webhook| it.workspaces.is_empty() || it.workspaces.iter().any(|it| it == workspace);
    let names =
        || state.outbox.webhooks.iter().map(|(_, it)| it).filter(is_open).map(|it| &*it.name);
    let is_unknown = |name: &str| !names().any(|known| known == name);
    let Some(at) = spec.notify.iter().position(|it| is_unknown(it.webhook.as_str())) else {
        return Ok(());
    };
    let fix = match names().collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => {
            "an operator defines webhooks in the configuration of `yard portal`".into()
        }
        list => format!("use one of: {list}"),
    };
    let problem = format!(
        "workspace {workspace} has no webhook {:?}; {fix}",
        spec.notify[at].webhook.as_str()
    );
    Err(Refusal::invalid(&format!("notify[{at}].webhook"), &problem))
}

/// Warnings about notifications of a job that have failed or are overdue.
pub(crate) fn warnings(state: &State, job: JobId, now_wall_ms: u64) -> Vec<String> {
    let is_connected = state.portal().is_some_and(|(_, it)| it.active.is_some());
    let mut pending = state.outbox.pending.range(NotificationId::of_job(job));
    let overdue = pending
        .find(|(_, it)| !is_connected || it.wall_ms.saturating_add(OVERDUE_MS) < now_wall_ms);
    let overdue = overdue.map(|(_, it)| {
        let cause = if is_connected {
            "the webhook is failing or rate-limited; see the portal's log"
        } else {
            "the portal service is not connected"
        };
        format!("webhook {} has not been notified yet: {cause}", it.subscription.webhook)
    });
    let failed = state.outbox.failures.get(&job).map(ToString::to_string);
    failed.into_iter().chain(overdue).map(|text| format!("warning: notify: {text}")).collect()
}

fn unreadable(error: prost::DecodeError) -> Close {
    Close::Refuse(format!(
        "this service is a portal, but the instance is not `yard portal`: {error}"
    ))
}

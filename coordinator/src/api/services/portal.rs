//! Webhook notifications: sends the pending ones to the portal, commits the portal's delivery
//! reports, and warns a job's owner about failed deliveries.

use super::failure_reports::FailureReports;
use crate::api::Api;
use crate::api::jobs::explain::TaskFailure;
use crate::api::shared::refusal::Refusal;
use crate::instances::CloseReason;
use crate::member::LocalCoordinator;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::task::Poll;
use yard_common::id::{JobId, LogIndex, PrincipalId};
use yard_common::spec::JobSpec;
use yard_convert::wire::Payload;
use yard_core::command::{Actor, Command};
use yard_core::portal::{NotificationId, NotificationTrigger, PortalCommand, Webhook};
use yard_core::provision::{BudgetLevel, ProviderHello, ProvisionCommand, ServiceInstance};
use yard_core::state::State;
use yard_proto::internal::portal_report::Payload as ReportPayload;
use yard_proto::internal::{
    ConfiguredWorkspace, Delivery, Notification, NotificationKey, PortalHello, PortalReport,
    PortalWork,
};

/// A notification is overdue once it has been pending for this long, or immediately if no portal is
/// connected.
const OVERDUE_AGE_MS: u64 = 10_000;

/// Decodes the first message of a portal's stream, its *hello*. Returns a description of the
/// portal's instance, and warnings about its configuration.
pub(super) fn parse_hello(
    state: &State,
    hello: &[u8],
) -> Result<(ServiceInstance, Vec<String>), CloseReason> {
    let PortalHello { host, version, url, issuer, workspaces } =
        PortalHello::decode(hello).map_err(decode_error_to_close_reason)?;
    // Portals reuse the types `ServiceInstance` and `ProviderHello` of providers, and their
    // validation.
    let instance = ServiceInstance {
        host: host.into(),
        version: version.into(),
        driver_or_issuer: issuer.into(),
        account_or_url: url.into(),
    };
    let hello = ProviderHello { instance };
    hello.validate().map_err(CloseReason::Refuse)?;
    let warnings =
        workspaces.iter().filter_map(|workspace| missing_workspace_warning(state, workspace));
    Ok((hello.instance, warnings.collect()))
}

fn missing_workspace_warning(state: &State, workspace: &ConfiguredWorkspace) -> Option<String> {
    let ConfiguredWorkspace { name, setting } = workspace;
    state.workspaces.find(name).is_none().then(|| {
        let existing_names = state.workspaces.iter().map(|(_, workspace)| &*workspace.name);
        let fix = match yard_common::spec::closest_match(name, existing_names) {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => format!("correct the name, or run `yard workspace create {name}`"),
        };
        format!("{setting} names the workspace {name}, which does not exist; {fix}")
    })
}

/// Encodes the portal's work: the oldest job notification and the oldest budget alert of each
/// webhook, so that an unreachable webhook delays no other. A notification about a failure is left
/// out until the failure report for that attempt is ready.
pub(super) fn encode_work(api: &Api, state: &State, failure_reports: &mut FailureReports) -> Bytes {
    let mut oldest_by_webhook = BTreeMap::new();
    for (id, notification) in state.outbox.pending.iter() {
        let oldest = oldest_by_webhook
            .entry(&notification.subscription.webhook)
            .or_insert((id, notification));
        let (oldest_id, _) = *oldest;
        if id.log_index < oldest_id.log_index {
            *oldest = (id, notification);
        }
    }
    failure_reports.retain_in_outbox(state);
    let mut notifications = Vec::new();
    for (id, notification) in oldest_by_webhook.into_values() {
        let trigger = notification.subscription.trigger;
        let is_about_failure =
            matches!(trigger, NotificationTrigger::Failed | NotificationTrigger::Retried);
        let failure = if is_about_failure {
            failure_reports.get(api, *id, trigger)
        } else {
            Poll::Ready(None)
        };
        if let Poll::Ready(failure) = failure {
            notifications.push(job_notification(state, *id, notification, failure));
        }
    }
    PortalWork { notifications, budget_alerts: oldest_budget_alerts(state) }.encode_to_vec().into()
}

fn job_notification(
    state: &State,
    id: NotificationId,
    notification: &yard_core::portal::Notification,
    failure: Option<TaskFailure>,
) -> Notification {
    let culprit = notification.culprit.as_ref();
    Notification {
        key: Some(NotificationKey {
            job_id: id.job.0,
            log_index: id.log_index.0,
            subscription_index: id.subscription_index,
            alert_id: None,
        }),
        webhook: notification.subscription.webhook.to_string(),
        event: notification.subscription.trigger.to_notify_on().as_str().into(),
        wall_ms: notification.wall_ms,
        job: Some(yard_convert::job_to_proto(state, id.job, &state.jobs[id.job])),
        budget: None,
        diagnosis: yard_convert::last_diagnosis_to_proto(state, &state.jobs[id.job]),
        culprit: culprit.map(|culprit| yard_convert::culprit_to_proto(state, culprit)),
        failed_task: failure.as_ref().and_then(|failure| failure.array_index),
        failure: failure.map(|failure| failure.report),
    }
}

/// The oldest budget alert of each webhook.
fn oldest_budget_alerts(state: &State) -> Vec<Notification> {
    let mut oldest_by_webhook = BTreeMap::new();
    for (alert_id, alert) in state.spending.alerts.iter() {
        let event = match alert.change.level {
            BudgetLevel::Exhausted => "exhausted",
            BudgetLevel::Ok | BudgetLevel::Warning => "warning",
        };
        oldest_by_webhook.entry(&alert.webhook).or_insert_with(|| Notification {
            key: Some(NotificationKey { alert_id: Some(*alert_id), ..Default::default() }),
            webhook: alert.webhook.to_string(),
            event: event.into(),
            wall_ms: alert.wall_ms,
            budget: Some(yard_convert::budget_change_to_proto(state, &alert.change)),
            ..Notification::default()
        });
    }
    oldest_by_webhook.into_values().collect()
}

/// Commits a portal's report: its list of webhooks, or the result of a delivery.
pub(super) async fn commit_report(
    coordinator: &LocalCoordinator,
    service: PrincipalId,
    report: &[u8],
) -> Result<(), CloseReason> {
    let command = match PortalReport::decode(report).map_err(decode_error_to_close_reason)?.payload
    {
        Some(ReportPayload::Webhooks(list)) => {
            let webhooks = list
                .webhooks
                .into_iter()
                .map(|webhook| Webhook { name: webhook.name, workspaces: webhook.workspaces });
            Command::Portal(PortalCommand::SetWebhooks(webhooks.collect()))
        }
        Some(ReportPayload::Delivery(Delivery { key, failure })) => match key.unwrap_or_default() {
            NotificationKey { alert_id: Some(alert_id), .. } => {
                Command::Provision(ProvisionCommand::AcknowledgeAlert(alert_id, failure))
            }
            NotificationKey { job_id, log_index, subscription_index, alert_id: None } => {
                let id = NotificationId {
                    job: JobId(job_id),
                    log_index: LogIndex(log_index),
                    subscription_index,
                };
                Command::Portal(PortalCommand::AcknowledgeNotification(id, failure))
            }
        },
        // A kind of report that a later version has added.
        None => return Ok(()),
    };
    // `Actor::User` also stands for services.
    let reason = match coordinator.raft.propose(Actor::User(service), None, &command).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(rejection)) => {
            let (_, state) = coordinator.raft.state();
            rejection.describe(&state)
        }
        Err(error) => error.to_string(),
    };
    Err(CloseReason::Reconnect(format!("a report was not committed: {reason}")))
}

/// Refuses a job that names a webhook which its workspace does not have.
pub(crate) fn check_webhooks(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    let workspace = spec.workspace.as_str();
    let is_available = |webhook: &&Webhook| {
        webhook.workspaces.is_empty() || webhook.workspaces.iter().any(|name| name == workspace)
    };
    let available_names = || {
        let webhooks = state.outbox.webhooks.iter().map(|(_, webhook)| webhook);
        webhooks.filter(is_available).map(|webhook| &*webhook.name)
    };
    let is_unknown = |name: &str| !available_names().any(|available_name| available_name == name);
    let Some(index) = spec.notify.iter().position(|entry| is_unknown(entry.webhook.as_str()))
    else {
        return Ok(());
    };
    let available_list = available_names().collect::<Vec<_>>().join(", ");
    let fix = if available_list.is_empty() {
        "an operator defines webhooks in the configuration of `yard portal`".into()
    } else {
        format!("use one of: {available_list}")
    };
    let problem = format!(
        "workspace {workspace} has no webhook {:?}; {fix}",
        spec.notify[index].webhook.as_str()
    );
    Err(Refusal::invalid(&format!("notify[{index}].webhook"), &problem))
}

/// Up to two warnings about a job's notifications: one for a failed delivery, and one for the first
/// overdue notification.
pub(crate) fn notification_warnings(state: &State, job: JobId, now_wall_ms: u64) -> Vec<String> {
    let is_portal_connected =
        state.portal().is_some_and(|(_, portal)| portal.active_instance.is_some());
    let mut pending_notifications = state.outbox.pending.range(NotificationId::range_of_job(job));
    let overdue_notification = pending_notifications.find(|(_, notification)| {
        !is_portal_connected || notification.wall_ms.saturating_add(OVERDUE_AGE_MS) < now_wall_ms
    });
    let overdue_warning = overdue_notification.map(|(_, notification)| {
        let cause = if is_portal_connected {
            "the webhook is failing or rate-limited; see the portal's log"
        } else {
            "the portal service is not connected"
        };
        format!("webhook {} has not been notified yet: {cause}", notification.subscription.webhook)
    });
    let failure = state.outbox.delivery_failures.get(&job).map(ToString::to_string);
    failure.into_iter().chain(overdue_warning).map(|text| format!("notify: {text}")).collect()
}

fn decode_error_to_close_reason(error: prost::DecodeError) -> CloseReason {
    CloseReason::Refuse(format!(
        "this service is a portal, but the instance is not `yard portal`: {error}"
    ))
}

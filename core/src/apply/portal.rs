//! The portal's commands, and the outbox of notifications.

use super::Context;
use super::validation::{check_max_bytes, check_name, check_range};
use crate::command::{Rejection, Reply};
use crate::event::Event;
use crate::limits::{REASON_BYTES_MAX, ROLE_GRANTS_MAX, WEBHOOKS_MAX};
use crate::portal::{Notification, NotificationId, NotificationTrigger, PortalCommand, Webhook};
use crate::provision::{Service, ServiceKind};
use crate::state::State;
use crate::table::OrderedMap;
use crate::watchdog::Culprit;
use yard_common::ExitCause;
use yard_common::id::{JobId, PrincipalId};
use yard_common::state::{JobState, TaskState};

impl State {
    /// The portal service. A cluster has at most one.
    #[must_use]
    pub fn portal(&self) -> Option<(&PrincipalId, &Service)> {
        self.services.iter().find(|(_, service)| service.kind == ServiceKind::Portal)
    }

    pub(super) fn apply_portal_command(
        &mut self,
        context: &mut Context,
        command: &PortalCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            PortalCommand::SignIn(sign_in) => self.sign_in(context, sign_in),
            PortalCommand::SetSso(id, role_source) => self.set_sso(context, *id, *role_source),
            PortalCommand::LinkSubject(id, subject, role_source) => {
                self.link_subject(context, *id, subject, *role_source)
            }
            PortalCommand::SetWebhooks(webhooks) => self.set_webhooks(webhooks),
            PortalCommand::AcknowledgeNotification(id, failure) => {
                let failure_text = failure.as_deref().unwrap_or_default();
                check_max_bytes("failure", failure_text.as_bytes(), REASON_BYTES_MAX)?;
                let was_pending = self.outbox.pending.remove(id).is_some();
                if was_pending && let Some(failure) = failure {
                    self.outbox.delivery_failures.insert(id.job, failure.as_str().into());
                }
                Ok(Reply::Done)
            }
        }
    }

    fn set_webhooks(&mut self, webhooks: &[Webhook]) -> Result<Reply, Rejection> {
        check_range("webhooks", webhooks.len(), 0, WEBHOOKS_MAX)?;
        let mut webhooks_by_name = OrderedMap::default();
        for webhook in webhooks {
            // A webhook may name as many workspaces as a user may have roles in.
            check_range("workspaces", webhook.workspaces.len(), 0, ROLE_GRANTS_MAX)?;
            for name in webhook.workspaces.iter().chain([&webhook.name]) {
                check_name(self.feature_level, "webhooks", name)?;
            }
            webhooks_by_name.insert(webhook.name.clone(), webhook.clone());
        }
        self.outbox.webhooks = webhooks_by_name;
        Ok(Reply::Done)
    }

    /// Queues notifications for the events of this command, if their jobs have subscribed to them.
    pub(super) fn queue_notifications(&mut self, context: &Context) {
        for event in &context.events {
            if let Some(job) = self.newly_started_job(event) {
                self.outbox.started_jobs.insert(job, ());
                self.queue_notification(context, job, NotificationTrigger::Started, None);
            }
            if let Some((job, trigger)) = self.job_and_trigger_of(event) {
                let culprit = if let Event::StallChanged { culprit, .. } = event {
                    culprit.as_deref()
                } else {
                    None
                };
                self.queue_notification(context, job, trigger, culprit);
            }
        }
    }

    /// Adds a notification for each of a job's subscriptions to `trigger`, unless that subscription
    /// already has one pending.
    fn queue_notification(
        &mut self,
        context: &Context,
        job: JobId,
        trigger: NotificationTrigger,
        culprit: Option<&Culprit>,
    ) {
        let subscriptions = self.jobs.get(job).and_then(|job| job.compiled.subscriptions.as_ref());
        let pending_notifications = &mut self.outbox.pending;
        for (subscription_index, subscription) in (0..).zip(subscriptions.into_iter().flatten()) {
            let is_pending = pending_notifications
                .range(NotificationId::range_of_job(job))
                .any(|(id, _)| id.subscription_index == subscription_index);
            if subscription.trigger == trigger && !is_pending {
                let notification = Notification {
                    subscription: subscription.clone(),
                    wall_ms: context.wall_ms,
                    culprit: culprit.cloned().map(Box::new),
                };
                pending_notifications.insert(
                    NotificationId { job, log_index: context.log_index, subscription_index },
                    notification,
                );
            }
        }
    }

    /// The job that `event` shows to have started for the first time, if it has subscriptions. An
    /// exit also counts: a job is never `Running` if its start and its exit arrive in one report.
    fn newly_started_job(&self, event: &Event) -> Option<JobId> {
        let (Event::JobStateChanged { job, state: JobState::Running }
        | Event::AttemptEnded {
            job, cause: ExitCause::Exited(_) | ExitCause::Signaled(_), ..
        }) = event
        else {
            return None;
        };
        let has_subscriptions = self.jobs.get(*job)?.compiled.subscriptions.is_some();
        (has_subscriptions && !self.outbox.started_jobs.contains(job)).then_some(*job)
    }

    /// The job that an event concerns, and the notification trigger that the event matches.
    /// `newly_started_job` handles the trigger `Started`.
    fn job_and_trigger_of(&self, event: &Event) -> Option<(JobId, NotificationTrigger)> {
        if let Event::StallChanged { job, stalled_since_ms: Some(_), .. } = event {
            return Some((*job, NotificationTrigger::Stalled));
        }
        if let Event::AttemptEnded { job, tasks, .. } = event {
            let subscribed_job =
                self.jobs.get(*job).filter(|job| job.compiled.subscriptions.is_some())?;
            let state = subscribed_job.tasks.get(tasks.first)?.phase.state();
            let record = subscribed_job.resume_record(tasks.first);
            let awaits_diagnosis = record.is_some_and(|record| record.undiagnosed.is_some());
            return (matches!(state, TaskState::Queued | TaskState::Backoff) && !awaits_diagnosis)
                .then_some((*job, NotificationTrigger::Retried));
        }
        // If a task waited for a diagnosis, its retry was undecided when its attempt ended. So the
        // notification is sent when the task is queued.
        if let Event::TaskStateChanged { job, tasks, state: TaskState::Queued, cause } = event {
            let subscribed_job = self.jobs.get(*job)?;
            let attempt = subscribed_job.tasks.get(tasks.first)?.attempt;
            let was_diagnosed = subscribed_job.resume_record(tasks.first)?.has_diagnosed(attempt);
            return (was_diagnosed && cause.is_some_and(crate::resume::needs_diagnosis))
                .then_some((*job, NotificationTrigger::Retried));
        }
        let Event::JobStateChanged { job, state } = event else { return None };
        let trigger = match state {
            JobState::Succeeded => NotificationTrigger::Succeeded,
            JobState::Failed => NotificationTrigger::Failed,
            JobState::Cancelled => NotificationTrigger::Cancelled,
            JobState::Queued | JobState::Preparing | JobState::Running | JobState::Stopping => {
                return None;
            }
        };
        Some((*job, trigger))
    }

    /// Drops everything that the outbox holds for a job.
    pub(super) fn forget_notifications(&mut self, job: JobId) {
        let ids: Vec<_> = self
            .outbox
            .pending
            .range(NotificationId::range_of_job(job))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.outbox.pending.remove(&id);
        }
        self.outbox.delivery_failures.remove(&job);
        self.outbox.started_jobs.remove(&job);
    }
}

//! The portal's part of the state: single sign-on, and notifications that await delivery.

use crate::command::RoleGrant;
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use std::ops::RangeInclusive;
use yard_common::id::{JobId, LogIndex, PrincipalId, TokenId};
use yard_common::spec::policy::{Notify, NotifyEvent};

/// A command about single sign-on or notifications, from the portal service or an admin.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PortalCommand {
    /// Finds, links or creates the user whom the identity provider has authenticated.
    #[n(0)]
    SignIn(#[n(0)] SignIn),
    /// Sets where the roles of a user with single sign-on come from. `None` unlinks the user.
    #[n(1)]
    SetSso(#[n(0)] PrincipalId, #[n(1)] Option<RoleSource>),
    /// Replaces the webhooks that jobs can name.
    #[n(2)]
    SetWebhooks(#[n(0)] Vec<Webhook>),
    /// Removes a notification from the outbox, with the reason if it was not delivered.
    #[n(3)]
    AcknowledgeNotification(#[n(0)] NotificationId, #[n(1)] Option<String>),
    /// Links a user to an identity at the identity provider, in the format of [`SignIn::subject`].
    /// Replaces any earlier link.
    #[n(4)]
    LinkSubject(#[n(0)] PrincipalId, #[n(1)] String, #[n(2)] RoleSource),
}

/// A user as the identity provider describes them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SignIn {
    /// The user's identity at the identity provider: the OIDC issuer and `sub` claim, separated by
    /// a space. Unlike a name, this pair is never reassigned to another person.
    #[n(0)]
    pub subject: String,
    /// The name for the user, if a new one is created. At feature level `BUDGETS` and above, a
    /// sign-in is never matched to an existing user by this name.
    #[n(1)]
    pub name: String,
    /// The Unix login, which is set only if the user has none.
    #[n(2)]
    pub unix_login: Option<String>,
    /// The roles that follow from the user's groups at the identity provider.
    #[n(3)]
    pub grants: Vec<RoleGrant>,
    /// If present, the subject is linked to the user for whom an admin created this token.
    #[n(4)]
    pub link_token: Option<LinkToken>,
}

/// The token in a single-use URL from `yard user sso`. It links the identity that signs in through
/// that URL to an existing user.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct LinkToken {
    /// The public part of the token.
    #[n(0)]
    pub id: TokenId,
    /// SHA-256 of the secret that was presented.
    #[n(1)]
    pub secret_sha256: [u8; 32],
}

impl std::fmt::Debug for LinkToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LinkToken({})", self.id)
    }
}

/// Splits [`SignIn::subject`] into the issuer and the `sub` claim. A trailing slash is removed from
/// the issuer, since some providers send one and people omit it.
#[must_use]
pub fn split_and_normalize_subject(text: &str) -> (&str, &str) {
    let (issuer, sub_claim) = text.split_once(' ').unwrap_or(("", text));
    (issuer.trim_end_matches('/'), sub_claim)
}

/// A user's link to the identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SsoIdentity {
    /// The identity, in the format of [`SignIn::subject`]. `None` for a user that a version before
    /// 0.11.0 created in advance, to be matched by name at the first sign-in. Such a user cannot
    /// sign in until an admin links them.
    #[n(0)]
    pub subject: Option<Box<str>>,
    /// Where the user's roles come from.
    #[n(1)]
    pub role_source: RoleSource,
}

/// Where the roles of a user with single sign-on come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RoleSource {
    /// Each sign-in replaces the roles with those of the user's groups at the identity provider.
    #[n(0)]
    Groups,
    /// An admin of the cluster sets the roles.
    #[n(1)]
    Local,
}

/// A webhook. Only the portal knows its address and its secret.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Webhook {
    /// The name that jobs use.
    #[n(0)]
    pub name: String,
    /// The workspaces whose jobs may use it. If the list is empty, all may.
    #[n(1)]
    pub workspaces: Vec<String>,
}

/// An event that a job can subscribe to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum NotificationTrigger {
    /// The job's command started for the first time.
    #[n(0)]
    Started,
    /// An attempt ended, and its task waits for the next one.
    #[n(1)]
    Retried,
    /// An attempt began to hang, or all its ranks became inactive.
    #[n(2)]
    Stalled,
    /// The job succeeded.
    #[n(3)]
    Succeeded,
    /// The job failed.
    #[n(4)]
    Failed,
    /// The job was canceled.
    #[n(5)]
    Cancelled,
}

impl NotificationTrigger {
    /// The corresponding value of `notify.on` in a job file.
    #[must_use]
    pub fn to_notify_on(self) -> NotifyEvent {
        match self {
            NotificationTrigger::Started => NotifyEvent::Started,
            NotificationTrigger::Retried => NotifyEvent::Retried,
            NotificationTrigger::Stalled => NotifyEvent::Stalled,
            NotificationTrigger::Succeeded => NotifyEvent::Succeeded,
            NotificationTrigger::Failed => NotifyEvent::Failed,
            NotificationTrigger::Cancelled => NotifyEvent::Cancelled,
        }
    }
}

/// One event of a job, and the webhook that receives it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Subscription {
    /// The name of the webhook.
    #[n(0)]
    pub webhook: Box<str>,
    /// The event.
    #[n(1)]
    pub trigger: NotificationTrigger,
}

/// The distinct subscriptions of a job's `notify` field; `None` if there are none.
#[must_use]
pub fn subscriptions(notify: &[Notify]) -> Option<Vec<Subscription>> {
    use NotificationTrigger::{Cancelled, Failed, Retried, Stalled, Started, Succeeded};
    let mut distinct_subscriptions = Vec::new();
    for entry in notify {
        for trigger in [Started, Retried, Stalled, Succeeded, Failed, Cancelled] {
            let is_final = [Succeeded, Failed, Cancelled].contains(&trigger);
            let selects_trigger = |notify_on: &NotifyEvent| {
                *notify_on == trigger.to_notify_on() || is_final && *notify_on == NotifyEvent::Ended
            };
            let subscription = Subscription { webhook: entry.webhook.as_str().into(), trigger };
            if entry.on.iter().any(selects_trigger)
                && !distinct_subscriptions.contains(&subscription)
            {
                distinct_subscriptions.push(subscription);
            }
        }
    }
    (!distinct_subscriptions.is_empty()).then_some(distinct_subscriptions)
}

/// Identifies a notification, and orders those of a job by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NotificationId {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The log entry that caused it.
    #[n(1)]
    pub log_index: LogIndex,
    /// The index of its subscription among those of the job.
    #[n(2)]
    pub subscription_index: u32,
}

impl NotificationId {
    /// The range of all notification ids of a job.
    #[must_use]
    pub fn range_of_job(job: JobId) -> RangeInclusive<NotificationId> {
        let id = |log_index, subscription_index| NotificationId {
            job,
            log_index: LogIndex(log_index),
            subscription_index,
        };
        id(0, 0)..=id(u64::MAX, u32::MAX)
    }
}

/// An event that awaits delivery.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Notification {
    /// The event and its webhook.
    #[n(0)]
    pub subscription: Subscription,
    /// When the event happened, in milliseconds since 1970.
    #[n(1)]
    pub wall_ms: u64,
    /// For a hang, the rank that the others wait for. It is stored here, because the hung attempt
    /// may be gone by the time of the delivery. Always `None` below `feature::replay::AUTO_RESUME`,
    /// where no hang is recorded.
    #[n(2)]
    pub culprit: Option<Box<crate::watchdog::Culprit>>,
}

/// The notifications that await delivery. Each stays until the portal acknowledges it, or its job
/// is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Outbox {
    /// The webhooks, as the portal last reported them.
    #[n(0)]
    pub webhooks: OrderedMap<String, Webhook>,
    /// Undelivered notifications. Each subscription of a job has at most one, so the job limit also
    /// limits this map.
    #[n(1)]
    pub pending: OrderedMap<NotificationId, Notification>,
    /// For each job, the reason for its most recent failed delivery.
    #[n(2)]
    pub delivery_failures: OrderedMap<JobId, Box<str>>,
    /// The jobs whose `Started` notification has been queued, so that it is sent only once.
    #[n(3)]
    pub started_jobs: OrderedMap<JobId, ()>,
}

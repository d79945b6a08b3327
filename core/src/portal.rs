//! The portal's part of the state: single sign-on, and notifications that await delivery.

use crate::command::Grant;
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use std::ops::RangeInclusive;
use yard_common::id::{JobId, LogIndex, PrincipalId, TokenId};
use yard_common::spec::policy::{Notify, NotifyOn};

/// A command of the portal service, or about it.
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
    Acknowledge(#[n(0)] NotificationId, #[n(1)] Option<String>),
    /// Links a user to an issuer and subject, in place of any earlier link.
    #[n(4)]
    LinkSubject(#[n(0)] PrincipalId, #[n(1)] String, #[n(2)] RoleSource),
}

/// A user as the identity provider describes them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SignIn {
    /// The issuer and the subject. Unlike a name, it never passes to another person.
    #[n(0)]
    pub subject: String,
    /// The name of a new user. From feature level 18, it never selects an existing one.
    #[n(1)]
    pub name: String,
    /// The Unix account, for a user who has none.
    #[n(2)]
    pub unix: Option<String>,
    /// The roles of the user's groups.
    #[n(3)]
    pub grants: Vec<Grant>,
    /// Links the subject to the user for whom an admin created this token.
    #[n(4)]
    pub link: Option<LinkToken>,
}

/// The token of a single-use link from `yard user sso`.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct LinkToken {
    /// Its public part.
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

/// Splits [`SignIn::subject`] into the issuer and the subject. The issuer loses any final slash,
/// which some providers send and people omit.
#[must_use]
pub fn split_subject(text: &str) -> (&str, &str) {
    let (issuer, subject) = text.split_once(' ').unwrap_or(("", text));
    (issuer.trim_end_matches('/'), subject)
}

/// A user's link to the identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Sso {
    /// The issuer and the subject. None: a version before 0.11.0 left the user to be claimed by
    /// name, and the user cannot sign in until an admin links them.
    #[n(0)]
    pub subject: Option<Box<str>>,
    /// Where the user's roles come from.
    #[n(1)]
    pub roles: RoleSource,
}

/// Where the roles of a user with single sign-on come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RoleSource {
    /// Each sign-in replaces them.
    #[n(0)]
    Groups,
    /// An admin sets them.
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
pub enum Trigger {
    /// A command of the job ran for the first time.
    #[n(0)]
    Started,
    /// An attempt ended, and its task waits for the next one.
    #[n(1)]
    Retried,
    /// All ranks of an attempt became inactive.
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

impl Trigger {
    /// Its name in job files.
    #[must_use]
    pub fn event(self) -> NotifyOn {
        match self {
            Trigger::Started => NotifyOn::Started,
            Trigger::Retried => NotifyOn::Retried,
            Trigger::Stalled => NotifyOn::Stalled,
            Trigger::Succeeded => NotifyOn::Succeeded,
            Trigger::Failed => NotifyOn::Failed,
            Trigger::Cancelled => NotifyOn::Cancelled,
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
    pub trigger: Trigger,
}

/// The distinct subscriptions of a job's `notify` field.
#[must_use]
pub fn subscriptions(notify: &[Notify]) -> Option<Vec<Subscription>> {
    use Trigger::{Cancelled, Failed, Retried, Stalled, Started, Succeeded};
    let mut distinct = Vec::new();
    for entry in notify {
        for trigger in [Started, Retried, Stalled, Succeeded, Failed, Cancelled] {
            let is_end = [Succeeded, Failed, Cancelled].contains(&trigger);
            let is_named =
                |on: &NotifyOn| *on == trigger.event() || is_end && *on == NotifyOn::Ended;
            let subscription = Subscription { webhook: entry.webhook.as_str().into(), trigger };
            if entry.on.iter().any(is_named) && !distinct.contains(&subscription) {
                distinct.push(subscription);
            }
        }
    }
    (!distinct.is_empty()).then_some(distinct)
}

/// Identifies a notification, and orders those of a job by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NotificationId {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The log entry that caused it.
    #[n(1)]
    pub index: LogIndex,
    /// The position of its subscription in the job.
    #[n(2)]
    pub position: u32,
}

impl NotificationId {
    /// All ids of a job.
    #[must_use]
    pub fn of_job(job: JobId) -> RangeInclusive<NotificationId> {
        let id = |index, position| NotificationId { job, index: LogIndex(index), position };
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
}

/// Notifications, from their event until the portal acknowledges them or their job is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Outbox {
    /// The webhooks, as the portal last reported them.
    #[n(0)]
    pub webhooks: Ordered<String, Webhook>,
    /// Undelivered notifications. There is at most one per subscription, so the number of jobs
    /// limits their number.
    #[n(1)]
    pub pending: Ordered<NotificationId, Notification>,
    /// Why the last undelivered notification of a job failed.
    #[n(2)]
    pub failures: Ordered<JobId, Box<str>>,
    /// The jobs whose start has been announced.
    #[n(3)]
    pub started: Ordered<JobId, ()>,
}

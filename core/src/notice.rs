//! Cloud notices: what a node does when its provider announces that the machine will be paused,
//! restarted or reclaimed (docs/adr/0049).
//!
//! An agent converts the provider's announcements into [`PlannedEvent`]s, and [`respond`] derives
//! one response from all of them. The most urgent one is reported to the cluster as a
//! [`NoticePlan`].
//!
//! **Invariant:** the response depends only on the current events and the time. So an agent
//! computes the same response after a restart, or after a lost message.

use crate::limits::{DURATION_MS_MAX, NOTICE_BYTES_MAX};
use minicbor::{Decode, Encode};

#[cfg(test)]
mod tests;

/// The longest freeze that ranks wait out, in milliseconds. After a longer one, their peers have
/// timed out.
pub const FREEZE_MS_MAX: u64 = 60_000;
/// The assumed duration of a freeze if the provider gives none.
const FREEZE_UNKNOWN_MS: u64 = 30_000;
/// How long before a freeze the lease is extended.
const FREEZE_AHEAD_MS: u64 = 30_000;
/// How long a due event stays in effect without confirmation from the provider.
const UNCONFIRMED_MS: u64 = 10 * 60_000;
/// The interval at which an unchanged notice is reported again.
const REPEAT_MS: u64 = 10 * 60_000;
/// How long the cluster keeps a notice that is due and is not repeated, because its agent no longer
/// polls the provider or is gone.
pub const KEPT_MS: u64 = 3 * REPEAT_MS;
/// How far an event's time may shift without counting as a change, since clock readings lag.
const JITTER_MS: u64 = 5_000;

/// What will happen to a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum NoticeKind {
    /// It is powered off or deleted at that time.
    #[n(0)]
    Gone,
    /// It is restarted, moved or paused for long, from that time on.
    #[n(1)]
    Down,
    /// It may be reclaimed soon, at an unknown time.
    #[n(2)]
    AtRisk,
    /// It is paused for some seconds, and keeps its memory.
    #[n(3)]
    Freeze,
}

impl NoticeKind {
    /// Whether the node's jobs must stop.
    #[must_use]
    pub fn stops(self) -> bool {
        matches!(self, NoticeKind::Gone | NoticeKind::Down)
    }
}

/// An event that the provider announces for this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedEvent {
    /// What will happen to the machine.
    pub kind: NoticeKind,
    /// The provider's name for the event, for display.
    pub name: String,
    /// The earliest start, by the boot clock. A time in the past means at any moment.
    pub at_ms: u64,
    /// The duration of a freeze; `None` if the provider gives none.
    pub lasts_ms: Option<u64>,
    /// The id with which the event can be approved to start early; `None` if it cannot be.
    pub approval: Option<String>,
    /// Whether the event also covers other machines, to which an approval would apply too.
    pub is_shared: bool,
}

/// A notice as a node reports it to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NoticePlan {
    /// What will happen to the machine.
    #[n(0)]
    pub kind: NoticeKind,
    /// The provider's name for the event, for display.
    #[n(1)]
    pub name: String,
    /// The earliest start, in milliseconds after the command; 0 means at any moment.
    #[n(2)]
    pub in_ms: u64,
    /// How long before that start the node is drained.
    #[n(3)]
    pub lead_ms: u64,
}

impl NoticePlan {
    /// Milliseconds until the node stops accepting work; `None` if it keeps accepting work.
    #[must_use]
    pub fn drains_in_ms(&self) -> Option<u64> {
        match self.kind {
            NoticeKind::Gone | NoticeKind::Down => Some(self.in_ms.saturating_sub(self.lead_ms)),
            NoticeKind::AtRisk => Some(0),
            NoticeKind::Freeze => None,
        }
    }

    /// Whether the node's jobs must stop now.
    #[must_use]
    pub fn stops_now(&self) -> bool {
        self.kind.stops() && self.drains_in_ms() == Some(0)
    }
}

/// A node's response to the events of its machine.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The most urgent event, to be reported to the cluster.
    pub notice: Option<NoticePlan>,
    /// The machine may freeze at any moment for this many milliseconds, which its lease must
    /// outlast.
    pub freeze_ms: Option<u64>,
    /// The events to approve once the cluster has the notice and the node is empty.
    pub approvals: Vec<String>,
}

/// The response to the events that the provider listed at `polled_ms`. `lead_ms` is how long before
/// an event the node is drained. Times are on the boot clock.
pub fn respond(events: &[PlannedEvent], polled_ms: u64, lead_ms: u64, now_ms: u64) -> Response {
    // A dead metadata service must not keep a node out of service forever.
    let is_current =
        |event: &&PlannedEvent| now_ms <= event.at_ms.max(polled_ms).saturating_add(UNCONFIRMED_MS);
    let plans =
        events.iter().filter(is_current).map(|event| (event, plan_of(event, lead_ms, now_ms)));
    let plans: Vec<(&PlannedEvent, NoticePlan)> = plans.collect();
    let urgency =
        |plan: &&NoticePlan| (plan.drains_in_ms().unwrap_or(u64::MAX), plan.kind, plan.in_ms);
    let notice = plans.iter().map(|(_, plan)| plan).min_by_key(urgency).cloned();
    if notice.as_ref().is_some_and(NoticePlan::stops_now) {
        // Do not extend the lease for ranks that are stopping: it would only delay loss detection.
        let approvable = plans.iter().filter(|(event, plan)| plan.stops_now() && !event.is_shared);
        let approvals = approvable.filter_map(|(event, _)| event.approval.clone()).collect();
        return Response { notice, freeze_ms: None, approvals };
    }
    let is_near =
        |plan: &NoticePlan| plan.kind == NoticeKind::Freeze && plan.in_ms <= FREEZE_AHEAD_MS;
    let near = plans.iter().filter(|(_, plan)| is_near(plan));
    let freeze_ms = near.map(|(event, _)| event.lasts_ms.unwrap_or(FREEZE_UNKNOWN_MS)).max();
    Response { notice, freeze_ms, approvals: Vec::new() }
}

fn plan_of(event: &PlannedEvent, lead_ms: u64, now_ms: u64) -> NoticePlan {
    let is_long = event.lasts_ms.is_some_and(|lasts_ms| lasts_ms > FREEZE_MS_MAX);
    let kind =
        if event.kind == NoticeKind::Freeze && is_long { NoticeKind::Down } else { event.kind };
    let printable = event.name.chars().filter(|c| c.is_ascii_graphic() || *c == ' ');
    let in_ms = event.at_ms.saturating_sub(now_ms).min(DURATION_MS_MAX);
    NoticePlan { kind, name: printable.take(NOTICE_BYTES_MAX).collect(), in_ms, lead_ms }
}

/// Whether the `current` notice must be reported, given that `reported` was sent `ago_ms` ago.
#[must_use]
pub fn is_news(reported: Option<&NoticePlan>, ago_ms: u64, current: Option<&NoticePlan>) -> bool {
    let (Some(reported), Some(current)) = (reported, current) else {
        return reported.is_some() != current.is_some();
    };
    (reported.kind, &reported.name) != (current.kind, &current.name)
        || reported.in_ms.saturating_sub(ago_ms).abs_diff(current.in_ms) > JITTER_MS
        // Cluster time stops while there is no leader, but the provider's time does not.
        || reported.stops_now() != current.stops_now()
        || ago_ms >= REPEAT_MS
}

//! Notices of clouds: what a node does when its provider announces that the machine will be paused,
//! restarted or taken away (docs/adr/0049).
//!
//! An agent turns what its provider says into [`PlannedEvent`]s, and [`respond`] says what follows
//! from all of them together. The cluster hears of one, as a [`NoticePlan`].
//!
//! **Invariant:** a response follows from the present events and the time alone. So an agent that
//! was restarted, or whose answer was lost, comes to the same.

use crate::limits::{DURATION_MS_MAX, NOTICE_BYTES_MAX};
use minicbor::{Decode, Encode};

#[cfg(test)]
mod tests;

/// The longest freeze that ranks sit out, in milliseconds: after a longer one their peers have
/// given up on them.
pub const FREEZE_MS_MAX: u64 = 60_000;
/// What a freeze is taken to last of which the provider does not say it.
const FREEZE_UNKNOWN_MS: u64 = 30_000;
/// How long before a freeze the lease is stretched.
const FREEZE_AHEAD_MS: u64 = 30_000;
/// How long an event that is due is believed while its provider says nothing.
const UNCONFIRMED_MS: u64 = 10 * 60_000;
/// How often the cluster hears of a notice that stands.
const REPEAT_MS: u64 = 10 * 60_000;
/// How long the cluster keeps a notice that is due and not repeated: its agent asks no cloud any
/// more, or is gone.
pub const KEPT_MS: u64 = 3 * REPEAT_MS;
/// By how much the time of an event may move without being another: clocks are read with delays.
const JITTER_MS: u64 = 5_000;

/// What becomes of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum NoticeKind {
    /// It is switched off or deleted at that time: nothing of it runs afterwards.
    #[n(0)]
    Gone,
    /// It is restarted, moved or paused for long, from that time on.
    #[n(1)]
    Down,
    /// It may be taken soon, and nobody knows when.
    #[n(2)]
    AtRisk,
    /// It stands still for some seconds, and keeps its memory.
    #[n(3)]
    Freeze,
}

impl NoticeKind {
    /// Whether what runs there has to leave.
    #[must_use]
    pub fn stops(self) -> bool {
        matches!(self, NoticeKind::Gone | NoticeKind::Down)
    }
}

/// What a provider announces of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedEvent {
    /// What becomes of the machine.
    pub kind: NoticeKind,
    /// The provider's name for it, for people.
    pub name: String,
    /// When it may begin, by the boot clock; what is past: at any moment.
    pub at_ms: u64,
    /// How long a freeze lasts; none: the provider does not say.
    pub lasts_ms: Option<u64>,
    /// By which it can be approved, so that it begins early; none: it cannot.
    pub approval: Option<String>,
    /// Whether it names other machines too, for which an approval would count as well.
    pub is_shared: bool,
}

/// A notice as a node tells it to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NoticePlan {
    /// What becomes of the machine.
    #[n(0)]
    pub kind: NoticeKind,
    /// The provider's name for it, for people.
    #[n(1)]
    pub name: String,
    /// When it may begin, in milliseconds from the command; 0: at any moment.
    #[n(2)]
    pub in_ms: u64,
    /// How long before that the node is emptied.
    #[n(3)]
    pub lead_ms: u64,
}

impl NoticePlan {
    /// In how many milliseconds nothing new may run on the node; none: it works on.
    #[must_use]
    pub fn drains_in_ms(&self) -> Option<u64> {
        match self.kind {
            NoticeKind::Gone | NoticeKind::Down => Some(self.in_ms.saturating_sub(self.lead_ms)),
            NoticeKind::AtRisk => Some(0),
            NoticeKind::Freeze => None,
        }
    }

    /// Whether what runs there is to stop now.
    #[must_use]
    pub fn stops_now(&self) -> bool {
        self.kind.stops() && self.drains_in_ms() == Some(0)
    }
}

/// What a node does about the events of its machine.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// What the cluster is to know: the event that matters first.
    pub notice: Option<NoticePlan>,
    /// The machine may stand still for so many milliseconds from any moment on: its lease has to
    /// outlast that.
    pub freeze_ms: Option<u64>,
    /// What may be approved once the cluster knows the notice, and nothing is left on the node.
    pub approvals: Vec<String>,
}

/// What follows from the events that a provider told at `heard_ms`. `lead_ms`: how long before an
/// event the node is emptied. Times are of the boot clock.
pub fn respond(events: &[PlannedEvent], heard_ms: u64, lead_ms: u64, now_ms: u64) -> Response {
    // A metadata service that has died must not keep a machine from work for ever.
    let stands =
        |event: &&PlannedEvent| now_ms <= event.at_ms.max(heard_ms).saturating_add(UNCONFIRMED_MS);
    let plans = events.iter().filter(stands).map(|event| (event, plan_of(event, lead_ms, now_ms)));
    let plans: Vec<(&PlannedEvent, NoticePlan)> = plans.collect();
    let urgency =
        |plan: &&NoticePlan| (plan.drains_in_ms().unwrap_or(u64::MAX), plan.kind, plan.in_ms);
    let notice = plans.iter().map(|(_, plan)| plan).min_by_key(urgency).cloned();
    if notice.as_ref().is_some_and(NoticePlan::stops_now) {
        // No lease is stretched for ranks that leave: it would only put off the news of a loss.
        let own = plans.iter().filter(|(event, plan)| plan.stops_now() && !event.is_shared);
        let approvals = own.filter_map(|(event, _)| event.approval.clone()).collect();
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
    let plain = event.name.chars().filter(|c| c.is_ascii_graphic() || *c == ' ');
    let in_ms = event.at_ms.saturating_sub(now_ms).min(DURATION_MS_MAX);
    NoticePlan { kind, name: plain.take(NOTICE_BYTES_MAX).collect(), in_ms, lead_ms }
}

/// Whether the cluster, which was told something `ago_ms` before, has to hear what holds now.
#[must_use]
pub fn is_news(told: Option<&NoticePlan>, ago_ms: u64, now: Option<&NoticePlan>) -> bool {
    let (Some(told), Some(now)) = (told, now) else { return told.is_some() != now.is_some() };
    (told.kind, &told.name) != (now.kind, &now.name)
        || told.in_ms.saturating_sub(ago_ms).abs_diff(now.in_ms) > JITTER_MS
        // The cluster's time stands still while nobody leads, and that of the provider does not.
        || told.stops_now() != now.stops_now()
        || ago_ms >= REPEAT_MS
}

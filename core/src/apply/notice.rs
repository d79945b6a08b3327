//! Cloud notices: a node is drained before the announced event, and not waited for once it is gone.

use super::Context;
use super::validation::at_most_bytes;
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::limits::{DURATION_MS_MAX, NOTICE_BYTES_MAX};
use crate::mutant;
use crate::notice::{KEPT_MS, NoticeKind, NoticePlan};
use crate::state::{Notice, State, Timer};
use yard_common::ExitCause;
use yard_common::id::NodeId;
use yard_common::state::NodeState;

/// How long before the event ranks are killed, so that their exit can still be reported.
const REPORT_MS: u64 = 2_000;
/// The time that a machine is assumed to have left if its provider gives none. Any longer time came
/// from the provider, and means that the event was postponed.
const UNDATED_MS: u64 = 30_000;

impl State {
    /// Replaces a node's notice with its provider's current announcement, if any.
    pub(super) fn set_notice(
        &mut self,
        context: &mut Context,
        id: NodeId,
        plan: Option<&NoticePlan>,
    ) -> Result<Reply, Rejection> {
        self.node(id)?;
        if let Some(plan) = plan {
            at_most_bytes("name", plan.name.as_bytes(), NOTICE_BYTES_MAX)?;
            if plan.in_ms > DURATION_MS_MAX {
                let problem = detail::duration_too_long(plan.in_ms, DURATION_MS_MAX);
                return Err(Rejection::invalid("in_ms", problem));
            }
        }
        let previous = self.forget_notice(id);
        if previous.is_some() || plan.is_some() {
            context.changed(Object::Node(id));
        }
        let Some(plan) = plan else { return Ok(Reply::Done) };
        let announced_ms = context.in_ms(plan.in_ms);
        // Some providers give no time, and a restarted agent counts from its restart.
        let is_repeat = |old: &&Notice| old.kind == NoticeKind::Gone && *old.name == *plan.name;
        let repeated = previous.as_deref().filter(is_repeat).filter(|_| plan.in_ms <= UNDATED_MS);
        // The replacement of a machine at risk is likely to be at risk too, so the machine stays.
        let stays_open = plan.kind == NoticeKind::AtRisk
            && self.nodes[id].machine.is_some()
            && self.feature_level >= feature::BUDGETS;
        let drains_in_ms = plan.drains_in_ms().filter(|_| !stays_open);
        let notice = Notice {
            kind: plan.kind,
            name: plan.name.as_str().into(),
            at_ms: repeated.map_or(announced_ms, |old| old.at_ms.min(announced_ms)),
            drain_ms: drains_in_ms.map(|in_ms| context.in_ms(in_ms)),
            kept_ms: announced_ms.saturating_add(KEPT_MS),
        };
        for at_ms in notice.times_ms() {
            self.timers.set(at_ms, Timer::Notice(id));
        }
        self.nodes[id].notice = Some(Box::new(notice));
        Ok(Reply::Done)
    }

    /// Removes a node's notice and its timers.
    pub(super) fn forget_notice(&mut self, id: NodeId) -> Option<Box<Notice>> {
        self.nodes[id].notice.as_ref()?;
        let notice = self.nodes[id].notice.take()?;
        for at_ms in notice.times_ms() {
            self.timers.unset(at_ms, Timer::Notice(id));
        }
        Some(notice)
    }

    /// Handles a notice's timer: drains the node, stops its attempts, or expires the notice.
    pub(super) fn on_notice_timer(&mut self, context: &mut Context, id: NodeId) {
        let Some(notice) = self.nodes.get(id).and_then(|node| node.notice.clone()) else { return };
        context.changed(Object::Node(id));
        if notice.kept_ms <= context.now_ms {
            self.forget_notice(id);
            return;
        }
        if notice.drain_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        self.reclaim_node(context, id);
        if notice.kind.stops() && !mutant!("notice_stops_nothing") {
            let cause = ExitCause::PlannedEvent;
            let within_ms = notice.at_ms.saturating_sub(context.in_ms(REPORT_MS));
            for allocation in self.allocations_on(id) {
                match within_ms {
                    // The remaining time is unknown, so the jobs may as well try to save a
                    // checkpoint.
                    0 => self.begin_stop(context, allocation, cause),
                    _ => self.begin_stop_within(context, allocation, cause, within_ms),
                }
            }
        }
        self.confirm_notice(context, id);
    }

    /// Frees the resources of a `Lost` node whose announced reclaim time has passed: the node is
    /// dead.
    pub(super) fn confirm_notice(&mut self, context: &mut Context, id: NodeId) {
        let node = &self.nodes[id];
        if node.state == NodeState::Lost && node.is_taken(context.now_ms) {
            self.clear_node(context, id);
        }
    }
}

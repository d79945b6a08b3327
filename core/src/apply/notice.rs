//! Notices of clouds: a node is emptied in time, and not waited for once it is gone.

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

/// How long before an event ranks are killed, in milliseconds: their end is still to be reported.
const REPORT_MS: u64 = 2_000;
/// What a machine is taken to have left whose provider names no time. A later time than that is one
/// that was named: the event was put off.
const UNDATED_MS: u64 = 30_000;

impl State {
    /// What a node's provider announces now, in the place of what it did before.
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
        let before = self.forget_notice(id);
        if before.is_some() || plan.is_some() {
            context.changed(Object::Node(id));
        }
        let Some(plan) = plan else { return Ok(Reply::Done) };
        let told_ms = context.in_ms(plan.in_ms);
        // Some providers name no time, and an agent that begins anew counts from then on.
        let is_again = |old: &&Notice| old.kind == NoticeKind::Gone && *old.name == *plan.name;
        let again = before.as_deref().filter(is_again).filter(|_| plan.in_ms <= UNDATED_MS);
        // The replacement of a machine at risk is likely to be at risk too, so the machine stays.
        let stays_open = plan.kind == NoticeKind::AtRisk
            && self.nodes[id].machine.is_some()
            && self.feature_level >= feature::BUDGETS;
        let drains_in_ms = plan.drains_in_ms().filter(|_| !stays_open);
        let notice = Notice {
            kind: plan.kind,
            name: plan.name.as_str().into(),
            at_ms: again.map_or(told_ms, |old| old.at_ms.min(told_ms)),
            drain_ms: drains_in_ms.map(|in_ms| context.in_ms(in_ms)),
            kept_ms: told_ms.saturating_add(KEPT_MS),
        };
        for at_ms in notice.times_ms() {
            self.timers.set(at_ms, Timer::Notice(id));
        }
        self.nodes[id].notice = Some(Box::new(notice));
        Ok(Reply::Done)
    }

    /// Takes a notice back, with its timers.
    pub(super) fn forget_notice(&mut self, id: NodeId) -> Option<Box<Notice>> {
        self.nodes[id].notice.as_ref()?;
        let notice = self.nodes[id].notice.take()?;
        for at_ms in notice.times_ms() {
            self.timers.unset(at_ms, Timer::Notice(id));
        }
        Some(notice)
    }

    /// One of the times of a notice has come.
    pub(super) fn pass_notice(&mut self, context: &mut Context, id: NodeId) {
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
                    // Nobody knows how long the machine has: its jobs may as well try to save.
                    0 => self.begin_stop(context, allocation, cause),
                    _ => self.begin_stop_within(context, allocation, cause, within_ms),
                }
            }
        }
        self.confirm_notice(context, id);
    }

    /// A node that is lost when its provider was to take it away is dead: nothing waits for it.
    pub(super) fn confirm_notice(&mut self, context: &mut Context, id: NodeId) {
        let node = &self.nodes[id];
        if node.state == NodeState::Lost && node.is_taken(context.now_ms) {
            self.clear_node(context, id);
        }
    }
}

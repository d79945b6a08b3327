//! Cloud notices. Depending on the kind of notice, a node is drained before the announced event. If
//! the cloud reclaims the machine, the resources of its `Lost` node are freed without a
//! confirmation that it is dead.

use super::Context;
use super::validation::check_max_bytes;
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::limits::{DURATION_MS_MAX, NOTICE_NAME_BYTES_MAX};
use crate::mutant;
use crate::notice::{NOTICE_RETENTION_MS, NoticeKind, NoticeReport};
use crate::state::{Notice, State, Timer};
use yard_common::ExitCause;
use yard_common::id::{FeatureLevel, NodeId};
use yard_common::state::NodeState;

/// How long before the announced event the ranks are killed, so that their exit can still be
/// reported.
const EXIT_REPORT_MARGIN_MS: u64 = 2_000;
/// The delay that agents report if the cloud announces no time. A delay above this value can only
/// come from the cloud.
const ASSUMED_EVENT_DELAY_MS: u64 = 30_000;
/// The feature level from which a managed machine with an `AtRisk` notice is not drained. Budgets
/// were introduced at the same level.
const KEEP_AT_RISK_MACHINES_LEVEL: FeatureLevel = feature::replay::BUDGETS;

impl State {
    /// Replaces a node's notice with the cloud's current announcement. `None` removes the notice.
    pub(super) fn set_notice(
        &mut self,
        context: &mut Context,
        id: NodeId,
        announcement: Option<&NoticeReport>,
    ) -> Result<Reply, Rejection> {
        // Reject an unknown node.
        self.node(id)?;
        if let Some(announcement) = announcement {
            check_max_bytes("name", announcement.name.as_bytes(), NOTICE_NAME_BYTES_MAX)?;
            if announcement.starts_in_ms > DURATION_MS_MAX {
                let problem = detail::duration_too_long(announcement.starts_in_ms, DURATION_MS_MAX);
                return Err(Rejection::invalid("in_ms", problem));
            }
        }
        let previous_notice = self.remove_notice(id);
        if previous_notice.is_some() || announcement.is_some() {
            context.emit_changed(Object::Node(id));
        }
        let Some(announcement) = announcement else { return Ok(Reply::Done) };
        let event_at_ms = context.now_plus_ms(announcement.starts_in_ms);
        // `Gone` announces that the machine will be reclaimed. Some clouds announce no time, so a
        // restarted agent reports the assumed delay again. That must not postpone the event, so a
        // repeated notice keeps the earlier time. The exception is a delay above the assumed one:
        // then the cloud has announced the time, and may have postponed the event.
        let is_repeat = |old_notice: &&Notice| {
            old_notice.kind == NoticeKind::Gone && *old_notice.name == *announcement.name
        };
        let same_earlier_notice = previous_notice
            .as_deref()
            .filter(is_repeat)
            .filter(|_| announcement.starts_in_ms <= ASSUMED_EVENT_DELAY_MS);
        // Do not drain a managed machine that is merely at risk of being reclaimed: its replacement
        // is likely to be at risk too.
        let keeps_taking_work = announcement.kind == NoticeKind::AtRisk
            && self.nodes[id].machine.is_some()
            && self.feature_level >= KEEP_AT_RISK_MACHINES_LEVEL;
        let drain_delay_ms = announcement.drains_in_ms().filter(|_| !keeps_taking_work);
        let notice = Notice {
            kind: announcement.kind,
            name: announcement.name.as_str().into(),
            starts_at_ms: same_earlier_notice
                .map_or(event_at_ms, |old_notice| old_notice.starts_at_ms.min(event_at_ms)),
            drain_at_ms: drain_delay_ms.map(|delay_ms| context.now_plus_ms(delay_ms)),
            expires_at_ms: event_at_ms.saturating_add(NOTICE_RETENTION_MS),
        };
        for at_ms in notice.timer_times_ms() {
            self.timers.set(at_ms, Timer::Notice(id));
        }
        self.nodes[id].notice = Some(Box::new(notice));
        Ok(Reply::Done)
    }

    /// Removes a node's notice and its timers.
    pub(super) fn remove_notice(&mut self, id: NodeId) -> Option<Box<Notice>> {
        // Check by reference first, so that a node without a notice is not copied on write.
        self.nodes[id].notice.as_ref()?;
        let notice = self.nodes[id].notice.take()?;
        for at_ms in notice.timer_times_ms() {
            self.timers.cancel(at_ms, Timer::Notice(id));
        }
        Some(notice)
    }

    /// Handles a notice's timer: drains the node, stops its attempts, or expires the notice.
    pub(super) fn on_notice_timer(&mut self, context: &mut Context, id: NodeId) {
        let Some(notice) = self.nodes.get(id).and_then(|node| node.notice.clone()) else { return };
        context.emit_changed(Object::Node(id));
        if notice.expires_at_ms <= context.now_ms {
            self.remove_notice(id);
            return;
        }
        if notice.drain_at_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        // Take back the tasks that are assigned to the node but have not started.
        self.recall_unstarted_tasks_on_node(context, id);
        if notice.kind.stops_jobs() && !mutant!("cloud_notice_ignored") {
            let cause = ExitCause::PlannedEvent;
            let time_left_ms =
                notice.starts_at_ms.saturating_sub(context.now_plus_ms(EXIT_REPORT_MARGIN_MS));
            for allocation_id in self.allocations_on(id) {
                if time_left_ms == 0 {
                    // The announced time is too close or has passed, and the actual time is
                    // unknown. Stop without a deadline, so that the jobs can still try to save a
                    // checkpoint.
                    self.begin_stop(context, allocation_id, cause);
                } else {
                    self.begin_stop_within(context, allocation_id, cause, time_left_ms);
                }
            }
        }
        self.free_resources_if_taken_by_cloud(context, id);
    }

    /// Frees the resources of a `Lost` node whose announced reclaim time has passed: the node is
    /// dead.
    pub(super) fn free_resources_if_taken_by_cloud(&mut self, context: &mut Context, id: NodeId) {
        let node = &self.nodes[id];
        if node.state == NodeState::Lost && node.is_reclaimed_by_cloud(context.now_ms) {
            self.end_work_of_dead_node(context, id);
        }
    }
}

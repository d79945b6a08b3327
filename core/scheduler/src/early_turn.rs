//! Early turns: a single task is served ahead of its job's regular turn, because it has a promise,
//! reclaims its workspace's guarantee, or was promoted by aging.

use crate::job_classes::JobDuration;
use crate::order::Turn;
use crate::precedence::Tier;
use crate::round::{Round, WaitReason};
use crate::turn::TurnEnd;
use yard_common::id::JobId;
use yard_core::state::QuotaUsageKey;

impl Round<'_> {
    pub(crate) fn take_early_turn(&mut self, turn: Turn) {
        if turn.is_promised {
            self.take_promised_turn(turn);
        } else if turn.tier == Tier::Reclaim {
            self.take_reclaim_turn(turn);
        } else {
            self.take_promoted_turn(turn);
        }
    }

    fn take_promised_turn(&mut self, turn: Turn) {
        let job_id = turn.job();
        // An earlier turn of the job has served the task if the job's precedence has risen.
        let unserved_count = self.promises.unserved_count(job_id);
        if unserved_count == 0 {
            return;
        }
        let turn_end = if turn.tier == Tier::Promoted {
            self.take_promoted_turn(turn)
        } else {
            self.take_turn(turn)
        };
        if self.promises.unserved_count(job_id) == unserved_count {
            // The task got no hold. If that is only because of the holds ahead, it keeps its place.
            let is_blocked_by_holds = turn_end == TurnEnd::Waiting(WaitReason::NoFurtherHolds);
            self.promises.serve_without_hold(job_id, is_blocked_by_holds);
        }
    }

    /// Runs the turn of a job that aging has promoted.
    fn take_promoted_turn(&mut self, turn: Turn) -> TurnEnd {
        let placement_count_before = self.placements.len();
        let turn_end = self.take_turn(turn);
        let is_placed = self.placements.len() > placement_count_before;
        if is_placed && !self.turn_order.has_had_promotion(turn) {
            self.promoted_jobs.push(turn.job());
        }
        // If the promotion cannot help this job, save it for the owner's next job.
        let cannot_start = matches!(
            turn_end,
            TurnEnd::Waiting(
                WaitReason::ArrayThrottle | WaitReason::NeverFits | WaitReason::QuotaExceeded(_)
            )
        );
        if is_placed || !cannot_start {
            self.turn_order.use_up_promotion(turn);
        }
        turn_end
    }

    /// Serves one task of a job if it fits its workspace's guarantee, and queues the next turn.
    fn take_reclaim_turn(&mut self, turn: Turn) {
        let job_id = turn.job();
        if !self.might_fit_guarantee(job_id) {
            // The other classes of the family have the same task shape.
            return self.turn_order.skip_classes_from(JobDuration::default());
        }
        if self.try_skip(turn) {
            return;
        }
        let waiting_count = self.backlog(job_id).waiting_count();
        let had_decisions = self.job_decisions.contains_key(&job_id);
        let turn_end = self.take_turn(turn);
        let remaining_count = self.backlog(job_id).waiting_count();
        let is_served = remaining_count < waiting_count;
        if !is_served && !had_decisions {
            // Let the job's regular turn choose among its alternative task shapes again.
            self.job_decisions.remove(&job_id);
        }
        let may_serve_next_job = matches!(
            turn_end,
            TurnEnd::Done
                | TurnEnd::Waiting(WaitReason::ArrayThrottle | WaitReason::NoFreeResources)
        );
        if is_served && remaining_count > 0 {
            self.turn_order.repeat_turn(turn);
        } else if is_served || may_serve_next_job {
            self.turn_order.continue_class(turn);
        }
    }

    /// A quick check whether enough of the guarantee is unused for one task of a job.
    fn might_fit_guarantee(&self, job_id: JobId) -> bool {
        let job = &self.view.jobs[job_id];
        let usage = self.quota_projected.usage(QuotaUsageKey::Workspace(job.workspace));
        let guarantee = self.view.sharing.guarantee(job.workspace);
        job.compiled.alternatives().any(|shape| guarantee.has_unused(&usage, shape.gpu_parts_min()))
    }
}

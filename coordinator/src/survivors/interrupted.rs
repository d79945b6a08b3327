//! Collects the nodes' offers of the checkpoints that jobs saved last before a restore, and replies
//! to them. `yard_core::checkpoints::InterruptedAttempt` decides.

use super::{FoundCopies, Survivors, mac};
use std::collections::BTreeMap;
use yard_common::id::{AttemptNumber, NodeId, TaskId};
use yard_common::limits::SURVIVING_PARTS_MAX;
use yard_core::checkpoints::{InterruptedAttempt, OfferReply, PartOffer, SignedAttempt, Survivor};
use yard_core::state::{State, TaskPhase};

/// Identifies an attempt. Two restores can give one id to different jobs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AttemptKey {
    task: TaskId,
    job_submitted_wall_ms: u64,
    attempt: AttemptNumber,
}

/// The offers that this leader has received.
#[derive(Default)]
pub(super) struct Offers {
    attempts: BTreeMap<AttemptKey, InterruptedAttempt>,
    count_by_node: BTreeMap<NodeId, usize>,
}

impl Offers {
    /// Whether the nodes of any attempt are capturing its checkpoint.
    pub(super) fn is_capturing(&self) -> bool {
        self.attempts.values().any(InterruptedAttempt::is_capturing)
    }
}

impl Survivors {
    /// Records an offer from `node`, and replies to it.
    pub(crate) fn reply_to_offer(
        &self,
        state: &State,
        node: NodeId,
        offer: &PartOffer,
    ) -> OfferReply {
        let SignedAttempt { task, attempt, job_submitted_wall_ms, position_count, .. } =
            offer.attempt;
        if offer.attempt.node != node
            || offer.position >= position_count
            || mac::is_attempt_forged(state, &offer.attempt)
        {
            tracing::warn!(%node, %task, "ignoring a forged offer of a checkpoint");
            return OfferReply::Release;
        }
        let key = AttemptKey { task, job_submitted_wall_ms, attempt };
        let mut found = self.found.lock();
        let known_step = self.known_step(&found, state, key);
        let Offers { attempts, count_by_node } = &mut found.offers;
        let count = count_by_node.entry(node).or_default();
        if *count >= SURVIVING_PARTS_MAX {
            return OfferReply::Release;
        }
        let attempt = attempts.entry(key).or_default();
        *count += usize::from(attempt.record(offer.clone()));
        let mut reply = attempt.reply(offer, state.incarnation, known_step);
        if let OfferReply::Keep(record) = &mut reply {
            mac::sign(state, record);
        }
        reply
    }

    /// Describes the offered checkpoints that are incomplete, until their tasks reach their steps.
    pub(super) fn describe_lost_offers(&self, state: &State) -> Vec<(TaskId, String)> {
        let found = self.found.lock();
        let describe = |(key, attempt): (&AttemptKey, &InterruptedAttempt)| {
            let (step, problem) = (attempt.last_report()?.step, attempt.problem()?);
            let text = format!(
                "the checkpoint of step {step}, the last before the restore, is not used: {problem}"
            );
            (Some(step) > self.known_step(&found, state, *key)).then_some((key.task, text))
        };
        found.offers.attempts.iter().filter_map(describe).collect()
    }

    /// The highest step of the task's complete checkpoints; `u64::MAX` if it needs none.
    fn known_step(&self, found: &FoundCopies, state: &State, key: AttemptKey) -> Option<u64> {
        let AttemptKey { task, job_submitted_wall_ms, .. } = key;
        let job = state.jobs.get(task.job);
        let job = job.filter(|job| job.submitted_at.wall_ms == job_submitted_wall_ms);
        let phase = job.and_then(|job| job.tasks.get(task.index)).map(|status| status.phase);
        if phase == Some(TaskPhase::Succeeded) || self.is_job_removed(state, task.job) {
            return Some(u64::MAX);
        }
        let listed = job.and(state.checkpoints.tasks.get(&task)).into_iter();
        let listed = listed.flat_map(|record| &record.checkpoints);
        let listed_steps = listed.filter(|listed| listed.is_complete).map(|listed| listed.step());
        let copies = found.copies().filter(|(record, _)| {
            record.id.task == task && record.job_submitted_wall_ms == job_submitted_wall_ms
        });
        let survivors = Survivor::group(copies).into_iter().filter(Survivor::has_all_parts);
        survivors.map(|survivor| survivor.record.step()).chain(listed_steps).max().flatten()
    }
}

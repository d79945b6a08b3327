//! Decides which of a round's holds become promises, and so outlive the round
//! (docs/adr/scheduling.md).
//!
//! - A hold is promised once it keeps free resources idle, or if its task reclaims a guarantee. It
//!   stays promised until its task starts.
//! - Without fair share, the holds ahead of a promise in its line are promised too. Otherwise the
//!   promised task would overtake their tasks in the next round.
//! - With fair share, only the first hold in a line may keep resources idle. More promises would
//!   turn fair share into the order in which jobs got their holds. Holds that are already promised,
//!   that reclaim a guarantee, or that set [`NewHold::is_required`] are exempt.
//!
//! A *line* is the waiting tasks of one pool and GPU model. A promise of an earlier round is
//! *handled* once this round has processed its task, usually with a placement, a hold or a
//! preemption. A promised start time is *firm* if only an operator or a failure can delay it. A
//! task's *tier* is the reason for its precedence: see [`PromiseTier`].

use crate::hold::{HeldAssignment, Hold};
use crate::ledger::{HoldId, Ledger};
use crate::node_index::FreeResourcesKey;
use crate::placement_request::PoolOption;
use crate::precedence::{uses_fair_share, without_reclaim};
use crate::round::Round;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_core::mutant;
use yard_core::sharing::{Promise, PromiseTier};
use yard_core::state::State;

/// The fewest free CPUs, in thousandths, that count as idle on a node without free GPUs. A smaller
/// remainder is usually of no use to any job, and counts only if it covers the hold's own needs.
const IDLE_CPU_MILLI_MIN: u64 = 1_000;

/// A promised start that is not firm is stored again once it has moved this much later.
const START_DRIFT_MS_MAX: u64 = 5_000;

/// A pool and a GPU model.
pub(crate) type Line = (PoolId, Option<String>);

/// The promises of one round.
pub(crate) struct RoundPromises<'a> {
    /// The stored promises that have not been handled, by job.
    unhandled: BTreeMap<JobId, VecDeque<&'a Promise>>,
    /// The waiting tasks that have got a hold, or have kept their promise without one, in the order
    /// of their turns.
    pub(crate) candidates: Vec<Candidate>,
    /// The tier of the current turn, in the form in which a promise stores it.
    pub(crate) turn_tier: PromiseTier,
}

/// A waiting task that may get, or keep, a promise in this round.
pub(crate) struct Candidate {
    /// The promise, without its assignments.
    pub(crate) promise: Promise,
    /// `None` if the task keeps its promise although it has no hold.
    hold: Option<(HoldId, Line)>,
    is_promised: bool,
    uses_fair_share: bool,
}

/// A hold for a waiting task, before it is added to the ledger.
pub(crate) struct NewHold {
    pub(crate) hold: Hold,
    /// Further holds for the same task. The promise does not store their assignments.
    pub(crate) additional_holds: Vec<Hold>,
    /// When the held resources will be free; `None` if unknown. This time may be in the past. The
    /// promise stores it instead of the hold's start, which is never before now and so could change
    /// in every round.
    pub(crate) free_at_ms: Option<u64>,
    /// See [`Promise::preempts_at_ms`].
    pub(crate) preempts_at_ms: Option<u64>,
    /// Whether the hold may keep resources idle even if it is not the first in its line.
    pub(crate) is_required: bool,
}

impl NewHold {
    pub(crate) fn new(hold: Hold, free_at_ms: Option<u64>) -> NewHold {
        let additional_holds = Vec::new();
        NewHold { hold, additional_holds, free_at_ms, preempts_at_ms: None, is_required: false }
    }
}

impl<'a> RoundPromises<'a> {
    pub(crate) fn new(view: &'a State) -> RoundPromises<'a> {
        let mut unhandled = BTreeMap::<JobId, VecDeque<_>>::new();
        for promise in view.sharing.promises() {
            unhandled.entry(promise.job).or_default().push_back(promise);
        }
        RoundPromises { unhandled, candidates: Vec::new(), turn_tier: PromiseTier::Normal }
    }

    /// The stored promise of the job's next task.
    pub(crate) fn of_next_task(&self, job_id: JobId) -> Option<&'a Promise> {
        self.unhandled.get(&job_id)?.front().copied()
    }

    pub(crate) fn unserved_count(&self, job_id: JobId) -> usize {
        self.unhandled.get(&job_id).map_or(0, VecDeque::len)
    }

    /// Marks the promise of the job's next task as handled, and returns it.
    pub(crate) fn serve(&mut self, job_id: JobId) -> Option<&'a Promise> {
        self.unhandled.get_mut(&job_id)?.pop_front()
    }

    /// Marks the promise of a task that got no hold as handled. The promise is dropped unless
    /// `is_kept`.
    pub(crate) fn serve_without_hold(&mut self, job_id: JobId, is_kept: bool) {
        let Some(stored) = self.serve(job_id).filter(|_| is_kept) else { return };
        let promise = promise_without_resources(job_id, stored.tier);
        let candidate = Candidate { promise, hold: None, is_promised: true, uses_fair_share: true };
        self.candidates.push(candidate);
    }

    /// The tier for the hold of the job's next task: that of the current turn or that of the stored
    /// promise, whichever has precedence. Only the current turn can give the tier `Reclaim`.
    pub(crate) fn tier_of(&self, job_id: JobId) -> PromiseTier {
        let Some(stored) = self.of_next_task(job_id) else { return self.turn_tier };
        without_reclaim(stored.tier).min(self.turn_tier)
    }

    /// Whether a task that reclaims a guarantee has got a hold in this round.
    pub(crate) fn has_reclaiming_hold(&self) -> bool {
        let mut held = self.candidates.iter().filter(|candidate| candidate.hold.is_some());
        held.any(|candidate| candidate.promise.tier == PromiseTier::Reclaim)
    }

    /// The promise for a hold, if the hold is promised so far.
    pub(crate) fn promise_for(&self, hold_id: HoldId) -> Option<&Promise> {
        let is_for_hold = |candidate: &&Candidate| {
            candidate.is_promised && candidate.hold.as_ref().is_some_and(|(id, _)| *id == hold_id)
        };
        self.candidates.iter().find(is_for_hold).map(|candidate| &candidate.promise)
    }

    /// The firm start times of this round's holds on a node.
    pub(crate) fn firm_starts_on(
        &self,
        node_id: NodeId,
        ledger: &Ledger<'_>,
    ) -> impl Iterator<Item = u64> {
        let firm_candidates = self.candidates.iter().filter(|candidate| candidate.promise.is_firm);
        firm_candidates.filter_map(move |candidate| {
            let (hold_id, _) = candidate.hold.as_ref()?;
            let is_on_node = ledger.holds[*hold_id].nodes().any(|node| node == node_id);
            candidate.promise.starts_at_ms.filter(|_| is_on_node)
        })
    }

    /// Whether `line` has a hold for a task that does not reclaim a guarantee.
    fn has_ordinary_hold(&self, line: &Line) -> bool {
        self.candidates.iter().any(|candidate| {
            candidate.promise.tier != PromiseTier::Reclaim
                && candidate.hold.as_ref().is_some_and(|(_, other_line)| other_line == line)
        })
    }
}

fn promise_without_resources(job: JobId, tier: PromiseTier) -> Promise {
    let assignments = Vec::new();
    Promise { job, tier, assignments, starts_at_ms: None, is_firm: false, preempts_at_ms: None }
}

impl Round<'_> {
    /// Adds the hold of a waiting task to the ledger, and records whether it is promised. Returns
    /// false, and adds nothing, if the hold would keep resources idle and fair share forbids that.
    pub(crate) fn try_add_waiting_hold(&mut self, option: &PoolOption<'_>, new: NewHold) -> bool {
        let job_id = new.hold.job;
        let is_firm =
            new.free_at_ms.is_some_and(|at_ms| self.is_start_firm(option.pool, &new.hold, at_ms));
        let holds = std::iter::once(new.hold).chain(new.additional_holds);
        let mut is_idling = false;
        let mut hold_ids = Vec::new();
        for hold in holds {
            let unheld_before: Vec<_> = hold.nodes().map(|id| self.ledger.unheld_key(id)).collect();
            let hold_id = self.ledger.add_hold(hold);
            let mut assignments = self.ledger.holds[hold_id].assignments.iter().zip(unheld_before);
            is_idling |= assignments.any(|(held, before)| {
                keeps_resources_idle(held, before, self.ledger.unheld_key(held.node))
            });
            hold_ids.push(hold_id);
        }
        let line = (option.pool, option.gpu_model.clone());
        let tier = self.promises.tier_of(job_id);
        let queue_priority = self.view.queues[self.view.jobs[job_id].queue].settings.priority;
        let uses_fair_share = uses_fair_share(self.view, queue_priority);
        let needs_promise = self.promises.serve(job_id).is_some() || tier == PromiseTier::Reclaim;
        let may_idle = needs_promise
            || new.is_required
            || !uses_fair_share
            || !self.promises.has_ordinary_hold(&line);
        if is_idling && !may_idle && !mutant!("unpromised_hold_idles") {
            hold_ids.into_iter().for_each(|hold_id| drop(self.ledger.remove_hold(hold_id)));
            return false;
        }
        self.promises.candidates.push(Candidate {
            promise: Promise {
                starts_at_ms: new.free_at_ms,
                is_firm,
                preempts_at_ms: new.preempts_at_ms,
                ..promise_without_resources(job_id, tier)
            },
            hold: Some((hold_ids[0], line)),
            is_promised: needs_promise || is_idling && may_idle,
            uses_fair_share,
        });
        true
    }

    /// The promises to store; `None` if the stored ones need no update.
    pub(crate) fn changed_promises(&self) -> Option<Vec<Promise>> {
        let mut promises = Vec::new();
        let mut lines_with_later_promise = BTreeSet::new();
        for candidate in self.promises.candidates.iter().rev() {
            let line = candidate.hold.as_ref().map(|(_, line)| line);
            let is_ahead_of_promise =
                !candidate.uses_fair_share && lines_with_later_promise.contains(&line);
            if !candidate.is_promised && !is_ahead_of_promise {
                continue;
            }
            lines_with_later_promise.insert(line);
            let held =
                candidate.hold.iter().flat_map(|(id, _)| &self.ledger.holds[*id].assignments);
            let assignments = held.map(HeldAssignment::assignment_choice).collect();
            promises.push(Promise { assignments, ..candidate.promise.clone() });
        }
        promises.reverse();
        // Keep the stored promises that the round has not handled, as happens when it stops early.
        let stored_promises = self.view.sharing.promises();
        let is_unhandled = |stored: &&Promise| {
            let mut unhandled = self.promises.unhandled.get(&stored.job).into_iter().flatten();
            unhandled.any(|unhandled| std::ptr::eq(*unhandled, *stored))
        };
        promises.extend(stored_promises.iter().filter(is_unhandled).cloned());
        let is_unchanged = promises.len() == stored_promises.len()
            && promises.iter().zip(stored_promises).all(|(new, stored)| is_close_to(new, stored));
        (!is_unchanged).then_some(promises)
    }
}

/// Whether a promise equals the stored one, apart from a small delay of a start that is not firm. A
/// start that follows the end of another hold can move with the clock. Storing each such move would
/// make every round commit a plan, and so trigger another round.
fn is_close_to(new: &Promise, stored: &Promise) -> bool {
    let is_small_delay = !new.is_firm
        && new.starts_at_ms.zip(stored.starts_at_ms).is_some_and(|(new_ms, stored_ms)| {
            (stored_ms..stored_ms + START_DRIFT_MS_MAX).contains(&new_ms)
        });
    let starts_at_ms = if is_small_delay { stored.starts_at_ms } else { new.starts_at_ms };
    Promise { starts_at_ms, ..new.clone() } == *stored
}

/// Whether an assignment of a hold keeps free resources from other jobs, given the free and unheld
/// resources of its node before and after the hold was added.
fn keeps_resources_idle(
    held: &HeldAssignment,
    before: FreeResourcesKey,
    after: FreeResourcesKey,
) -> bool {
    // If GPUs are free, any held CPUs count, since other jobs need CPUs to use those GPUs.
    let are_free_cpus_useful = before.gpu_parts > 0
        || held.gpus.total_parts() == 0
            && before.cpu_milli >= IDLE_CPU_MILLI_MIN.min(held.amounts.cpu_milli);
    after.gpu_parts < before.gpu_parts || after.cpu_milli < before.cpu_milli && are_free_cpus_useful
}

//! The scheduler: which waiting tasks start now, and where.
//!
//! [`plan`] is a pure function of a **view**: a read-only copy of the state. Its result takes
//! effect only when the plan is committed, and apply checks each placement again. A gang has one
//! **group** of nodes for each role of its job. A job's **task shape** lists these groups, with
//! their node counts and per-node resources. In this crate, an **assignment** is the resources that
//! one group has, or would get, on one node.
//!
//! - **A round** (`round`) is one call of [`plan`]. It gives each job a **turn** (`turn`), a chance
//!   to be placed, in order of precedence (`precedence`, `order`, `shares`). A task may get an
//!   **early turn**, ahead of its job's regular turn (`early_turn`). Node selection (`select`)
//!   finds where a task fits: now, at the earliest time, or after preemptions.
//! - **The ledger** (`ledger`, `timeline`) records availability over time. A waiting task gets a
//!   hold there (`hold`, `backfill`), and claims its quota (`quota`).
//! - **Promises.** A hold that keeps resources idle is stored in the state (`promise`), and its
//!   start time may be firm (`firm_start`).
//! - **Preemption** (`preemption`, `victim_index`) stores its holds in the state too
//!   (`stored_preemption`).
//! - **Repairs.** A gang that lost nodes comes before all queues, and holds its resources on the
//!   surviving nodes (`repair`). Running attempts get spares, and grow, from the resources that
//!   remain at the end of a round (`node_additions`).
//! - **Test jobs** request no resources, and are placed before any hold exists (`test_jobs`).
//! - **Packing.** A gang is placed whole, in the smallest topology domain (`topology`) and on the
//!   fullest nodes that fit, in one of its task shapes (`alternatives`). Only then is it decided
//!   which of the job's tasks, or which chain of them, runs there (`task_selection`).
//! - **Locality.** A node that has cached a job's data is preferred to one that fits better, unless
//!   that would occupy an idle node (`locality`).
//! - **Performance.** Pending jobs that are alike form one class (`job_classes`), and nodes of one
//!   *kind* (the same pool, zone, GPUs, drain and reservations) are sorted by free resources
//!   (`node_index`), so that a round's work grows with its placements, not with the backlog. Both
//!   indexes are in the [`Cache`], which is derived from the view alone: a plan with the cache
//!   equals a plan without it.
//! - **Managed pools.** The queue sets whether spot or dedicated pools are tried first. A gang
//!   stays in one zone (`zones`), and holds a pool's nodes while it waits for the pool to grow.
//!   [`forecast()`] computes which machines the waiting jobs need (`growth`).
//! - **Limits** that only this crate enforces are in `limits`.
//!
//! [`explain()`] reports why a task waits, and [`lint()`] checks a plan against these rules. Like
//! `yard-core`, this crate has no clock, randomness, threads or I/O; `core/clippy.toml` applies.
#![forbid(unsafe_code)]

mod alternatives;
mod backfill;
mod cache;
mod candidates;
mod chains;
mod early_turn;
mod explain;
mod firm_start;
mod gpus;
mod growth;
mod hold;
mod job_classes;
mod ledger;
mod limits;
mod lint;
mod locality;
mod node_additions;
mod node_index;
mod node_map;
mod order;
mod placement_request;
mod precedence;
mod preemption;
mod promise;
mod quota;
mod repair;
mod round;
mod select;
mod shares;
mod stored_preemption;
mod task_selection;
mod test_jobs;
mod timeline;
mod topology;
mod turn;
mod victim_index;
mod whole_nodes;
mod zones;

pub use cache::Cache;
pub use explain::{
    AvoidedNode, Commitment, Constraint, EstimateBasis, Explanation, GroupNodeCounts,
    IncapableNodes, OccupyingJob, Outlook, RepairStatus, StartEstimate, SuggestedChange, explain,
};
pub use growth::{CandidateShape, candidate_shapes};
pub use growth::{
    Forecast, NewMachines, PoolWait, ShapeMismatch, WaitCause, check_pools_can_provide, forecast,
};
pub use hold::{HeldAssignment, Hold, HoldKind};
pub use lint::{Violation, ViolationKind, lint};
pub use test_jobs::TEST_JOB_PRIORITY;

use crate::limits::CHAIN_TASKS_MAX;
use round::Round;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::command::Plan;
use yard_core::locality::LocalityIndex;
use yard_core::state::{QuotaUsageKey, State};

#[cfg(test)]
mod tests;

/// The scheduler's inputs other than the state: its settings, where the previous round stopped, and
/// the contents of node caches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchedulerInputs {
    /// The maximum chain length, 1 to `CHAIN_TASKS_MAX`; 1 disables chains.
    pub chain_len_max: u32,
    /// How a preemption chooses its victims among the running attempts.
    pub victim_choice: VictimChoice,
    /// The job classes to skip, if the previous round exhausted its [`WorkBudget`].
    pub cursor: Cursor,
    /// Which nodes have cached data that would otherwise be copied to them for a job.
    pub locality: LocalityIndex,
}

impl Default for SchedulerInputs {
    fn default() -> Self {
        let locality = LocalityIndex::default();
        SchedulerInputs {
            chain_len_max: CHAIN_TASKS_MAX,
            victim_choice: VictimChoice::LeastLostWork,
            cursor: Cursor::default(),
            locality,
        }
    }
}

/// Which attempts are preempted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VictimChoice {
    /// Attempts that lose the least work since their last checkpoint.
    LeastLostWork,
    /// Attempts that started last. The benchmarks use this as their baseline.
    Newest,
}

/// The job classes that a round skips, because earlier rounds examined them and then exhausted
/// their work budget.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The classes that had a turn in those rounds, but got no decision. Skipping them ensures that
    /// every job is eventually reached.
    skipped_classes: BTreeSet<job_classes::ClassKey>,
}

/// The work that a round may do, in jobs and nodes examined. It is a count and not a time, so that
/// a round is deterministic; the caller knows how long a unit takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkBudget(pub u64);

impl WorkBudget {
    /// No limit.
    pub const UNLIMITED: WorkBudget = WorkBudget(u64::MAX);
}

/// The result of a round.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoundResult {
    /// The decisions to commit.
    pub plan: Plan,
    /// Whether every pending task was considered. If not, the work budget or the limit on
    /// placements stopped the round early: the plan is valid, and the next round continues from
    /// there.
    pub is_complete: bool,
    /// The resources and quota that are set aside for waiting jobs.
    pub withheld: WithheldResources,
    /// The cursor for the next round.
    pub cursor: Cursor,
    /// When the plan may next change by time alone, in cluster time: a waiting job is promoted by
    /// aging, an attempt reaches its minimum run time, or a preempted attempt becomes overdue
    /// because it has not stopped in time.
    pub wake_at_ms: Option<u64>,
}

/// The resources and quota that waiting jobs withhold from all jobs behind them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WithheldResources {
    /// The holds, in the order in which they were made.
    pub holds: Vec<Hold>,
    /// For each quota, the waiting job that has claimed it. That job gets quota as it is freed, up
    /// to the amount that it requests.
    pub quota_claims: BTreeMap<QuotaUsageKey, JobId>,
}

/// Decides which tasks start now, and where.
pub fn plan(
    cache: &mut Cache,
    view: &State,
    now_ms: u64,
    inputs: &SchedulerInputs,
    budget: WorkBudget,
) -> RoundResult {
    cache.refresh(view, now_ms);
    let explained_job = None;
    let mut round = Round::new(cache, view, now_ms, inputs, budget, explained_job);
    round.place_test_jobs();
    round.resume_preemptions();
    round.run_repairs();
    // Here, `Done` means that every pending job has had its turn.
    let is_complete = round.run_pending_job_turns() == turn::TurnEnd::Done;
    if is_complete {
        round.add_nodes_to_running_attempts();
    }
    round.finish(is_complete)
}

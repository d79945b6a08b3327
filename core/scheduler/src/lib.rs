//! The scheduler: which waiting tasks start now, and where.
//!
//! [`plan`] is a pure function of a view of the state. It changes nothing: what it returns becomes
//! real only when the plan is committed, and apply checks each placement again.
//!
//! - **A round** (`round`) gives jobs their turns (`turn`) in order of precedence (`order`). The
//!   node selector (`select`) answers where a task fits: now, earliest, or without some victims.
//! - **The ledger** (`ledger`, `timeline`) records availability over time. A waiting task gets a
//!   hold there (`hold`, `backfill`), and claims its quota (`quota`).
//! - **Preemption** (`preemption`) stores its holds in the state, since they outlive the round.
//! - **Repairs.** A gang that lost nodes comes before all queues, and holds its shares of the
//!   surviving nodes (`repair`). Running attempts get spares, and grow, from what is left at the
//!   end of a round (`more_nodes`).
//! - **Packing.** A gang is placed whole, in the tightest domain (`topology`) and on the fullest
//!   nodes that fit, in one of its shapes (`alternatives`). Its tasks are chosen last (`assign`).
//! - **Locality.** A node that has what a job would copy goes before one that fits better, but for
//!   machines that would stay wholly free (module `savings`).
//! - **Cost.** Pending jobs that are alike are one class (module `job_classes`), and nodes of one
//!   kind are sorted by what is free (module `free_nodes`), so that a round costs as much as it
//!   places, not as much as waits. Both indexes live in the [`Cache`], which is derived from the
//!   view alone: a plan with it equals a plan without it.
//! - **Managed pools.** Pools are tried in the queue's capacity order, and a gang stays in one zone
//!   (module `zones`). A gang that waits for a pool to grow claims the nodes that it has already.
//!   [`forecast()`] computes which machines the waiting jobs need (module `growth`).
//! - `limits`: the limits that this crate enforces.
//!
//! [`explain()`] reports why a task waits, and [`lint()`] checks a plan against these rules. Like
//! `yard-core`, this crate has no clock, randomness, threads or I/O; `core/clippy.toml` applies.
#![forbid(unsafe_code)]

mod alternatives;
mod assign;
mod backfill;
mod cache;
mod candidates;
mod chains;
mod explain;
mod free_nodes;
mod gpus;
mod growth;
mod hold;
mod job_classes;
mod ledger;
mod limits;
mod lint;
mod more_nodes;
mod node_map;
mod order;
mod placement_request;
mod preemption;
mod quota;
mod repair;
mod round;
mod savings;
mod select;
mod timeline;
mod topology;
mod turn;
mod zones;

pub use cache::Cache;
pub use explain::{
    Avoided, Basis, Change, Constraint, Explanation, GroupNumbers, Holder, Incapable, Outlook,
    RepairNumbers, Start, explain,
};
pub use growth::{CandidateShape, candidate_shapes};
pub use growth::{Forecast, Misfit, NewMachines, PoolWait, WaitCause, could_provide, forecast};
pub use hold::{HeldShare, Hold, HoldKind};
pub use lint::{Rule, Violation, lint};

use crate::limits::CHAIN_TASKS_MAX;
use round::Round;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::command::Plan;
use yard_core::locality::Locality;
use yard_core::state::{HoldingKey, State};

#[cfg(test)]
mod tests;

/// What the scheduler goes by, beside the state: what operators choose, and what nodes keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Tasks of one chain at most, 1 to `CHAIN_TASKS_MAX`; 1: no chains.
    pub chain_max: u32,
    /// How victims are chosen.
    pub victims: VictimChoice,
    /// Where the previous round stopped, if its budget ran out.
    pub cursor: Cursor,
    /// Which nodes have what jobs would otherwise copy there.
    pub locality: Locality,
}

impl Default for Policy {
    fn default() -> Self {
        let locality = Locality::default();
        Policy {
            chain_max: CHAIN_TASKS_MAX,
            victims: VictimChoice::LeastLostWork,
            cursor: Cursor::default(),
            locality,
        }
    }
}

/// Which attempts are preempted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VictimChoice {
    /// Those that lose the least work since their last checkpoint.
    LeastLostWork,
    /// Those that started last: the baseline of the benchmarks.
    Newest,
}

/// The job classes for which rounds found nothing before their budget ran out. The next round skips
/// them, so that every job is reached in the end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor(BTreeSet<job_classes::ClassKey>);

/// Work that a round may do: jobs looked at, and nodes looked at for them. A count and not a
/// time, so that a round is the same on every machine; the caller knows what a unit takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(pub u64);

impl Budget {
    /// As much as it takes.
    pub const UNLIMITED: Budget = Budget(u64::MAX);
}

/// What a round decided.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Planned {
    /// The plan.
    pub plan: Plan,
    /// Whether every pending task was considered. If not, the budget or the bound on placements
    /// cut the round short: the plan is legal, and the next round goes on from there.
    pub complete: bool,
    /// What is kept for waiting jobs.
    pub claims: Claims,
    /// The cursor for the next round.
    pub cursor: Cursor,
    /// When aging or a minimum run time may change the plan, in `cluster_ms`.
    pub wake_ms: Option<u64>,
}

/// What is kept for waiting jobs, from all behind them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Resources, in the order in which they were held.
    pub holds: Vec<Hold>,
    /// Limits: what comes free of them, up to what the job needs.
    pub limits: BTreeMap<HoldingKey, JobId>,
}

/// Decides what starts now, and where.
pub fn plan(
    cache: &mut Cache,
    view: &State,
    now_ms: u64,
    policy: &Policy,
    budget: Budget,
) -> Planned {
    cache.refresh(view, now_ms);
    let mut round = Round::new(cache, view, now_ms, policy, budget, None);
    round.resume_preemptions();
    round.repair_all();
    let complete = round.run_queues() == turn::TurnEnd::Done;
    if complete {
        round.add_nodes();
    }
    round.finish(complete)
}

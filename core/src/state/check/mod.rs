//! Checks all invariants of the state. The check is deliberately simple rather than fast, and
//! independent of the bookkeeping in `State::apply`.
//!
//! Every count, index and total is recomputed from the records and compared with the stored value.
//! Tests and the simulator run the check after each command. Each file has one group of rules.

mod attempts;
mod checkpoints;
mod jobs;
mod machines;
mod names;
mod nodes;
mod repairs;
mod sharing;
mod timers;

use super::State;
use std::fmt;

/// A violation of one of the state's invariants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant that is violated.
    pub rule: Rule,
    /// The location of the violation, with the stored and the recomputed value.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.description)
    }
}

/// The invariants of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A job's task counts match its task ranges, which cover all its indices.
    TaskCounts,
    /// A job's state follows from its tasks. The job has an end time exactly if all its tasks have
    /// finished, and then holds no resources.
    JobState,
    /// A job is in the pending index exactly if it has a queued task.
    Pending,
    /// No task is queued while its whole job is blocked, and no task is blocked without a reason.
    Blocked,
    /// Each task that holds resources is in the unfinished part of exactly one allocation's chain,
    /// with its current attempt number; and vice versa.
    Attempt,
    /// An allocation's task counts satisfy `ended <= started <= chain length`, and it has a stop
    /// cause exactly if it is stopping.
    Chain,
    /// Each group of a gang has as many distinct nodes as it requests.
    Gang,
    /// Each node lists exactly its allocations, and its usage is the sum of the resources held on
    /// it.
    NodeAccounting,
    /// No device is allocated beyond its capacity.
    Devices,
    /// Each pool's node count, smallest node and node sizes match its nodes.
    Pools,
    /// Quota usage matches the allocations and the unfinished jobs.
    QuotaUsage,
    /// The reference count of each interned task shape matches the jobs and allocations that use
    /// it.
    TaskShapes,
    /// Request deduplication: each job's request id maps to that job, and no stored reply refers to
    /// a missing job.
    Dedup,
    /// Every deadline has its timer.
    Timers,
    /// The dependency index matches the dependencies of unfinished jobs.
    Dependents,
    /// Finished jobs are indexed by their end time.
    FinishedJobs,
    /// Each name maps to the one record that has it.
    Names,
    /// Each workspace, queue and experiment stores the correct count of its jobs and other objects.
    ContentCounts,
    /// Every referenced object exists.
    References,
    /// The scheduler's holds and repairs belong to pending tasks, and the nodes of those holds
    /// exist. Fair-share accounts, preemptions, promised holds and node reservations agree with the
    /// jobs and nodes.
    SchedulingRecords,
    /// At least one enabled user is an admin of the whole cluster.
    Admin,
    /// No coordinator has an id above the highest one that was assigned.
    CoordinatorIds,
    /// Each service has a principal (an identity) without roles or a Unix login. Each managed pool
    /// has a provider and valid settings.
    Services,
    /// Machines agree with their index, their pools and their nodes.
    Machines,
    /// The catalog of managed checkpoints agrees with its index, and with the jobs, attempts and
    /// nodes. Each checkpoint has the copies that its state requires.
    Checkpoints,
}

impl Rule {
    /// Every rule.
    pub const ALL: &[Rule] = &[
        Rule::TaskCounts,
        Rule::JobState,
        Rule::Pending,
        Rule::Blocked,
        Rule::Attempt,
        Rule::Chain,
        Rule::Gang,
        Rule::NodeAccounting,
        Rule::Devices,
        Rule::Pools,
        Rule::QuotaUsage,
        Rule::TaskShapes,
        Rule::Dedup,
        Rule::Timers,
        Rule::Dependents,
        Rule::FinishedJobs,
        Rule::Names,
        Rule::ContentCounts,
        Rule::References,
        Rule::SchedulingRecords,
        Rule::Admin,
        Rule::CoordinatorIds,
        Rule::Services,
        Rule::Machines,
        Rule::Checkpoints,
    ];
}

impl State {
    /// Returns all violations; an empty list if the state is consistent.
    #[must_use]
    pub fn check(&self) -> Vec<Violation> {
        let mut checker = Checker::default();
        jobs::check(self, &mut checker);
        attempts::check(self, &mut checker);
        nodes::check(self, &mut checker);
        repairs::check(self, &mut checker);
        sharing::check(self, &mut checker);
        timers::check(self, &mut checker);
        names::check(self, &mut checker);
        machines::check(self, &mut checker);
        checkpoints::check(self, &mut checker);
        checker.violations
    }
}

/// Collects the violations that a check finds.
#[derive(Default)]
struct Checker {
    violations: Vec<Violation>,
}

impl Checker {
    /// Records a violation unless `condition` is true.
    fn require(&mut self, rule: Rule, condition: bool, describe: impl FnOnce() -> String) {
        if !condition {
            self.violations.push(Violation { rule, description: describe() });
        }
    }

    /// Records a violation unless the stored value equals the recomputed one.
    fn require_eq<T: PartialEq + fmt::Debug>(
        &mut self,
        rule: Rule,
        describe: impl FnOnce() -> String,
        stored: &T,
        recomputed: &T,
    ) {
        self.require(rule, stored == recomputed, || {
            format!("{}: stored {stored:?}, recomputed {recomputed:?}", describe())
        });
    }
}

//! Pending reasons: why a task waits, as the planner itself says, with numbers from its own
//! predicates.
//!
//! The reason is found by running a round up to the task's turn, and then by asking again in
//! worlds that differ in one thing: *would it start if nothing were in doubt? if no drain were
//! planned? if everything else were gone?* So an explanation cannot disagree with what
//! [`plan`](crate::plan) does.

use crate::repair::Shortage;
use crate::round::StopReason;
use crate::{Policy, PoolWait};
use std::collections::BTreeMap;
use yard_common::gpu::GpuCount;
use yard_common::id::{AttemptNumber, JobId, NodeId, QueueId, TaskId, TaskIndex};
use yard_common::state::TaskState;
use yard_common::{Amounts, PendingReason};
use yard_core::command::Lack;
use yard_core::fit::{FreeResources, Unfit};
use yard_core::state::{Excess, Failures, Job, Phase, State};

mod dry_run;
mod incapable;
mod machines;
mod numbers;
mod repair;
mod start;
mod what_if;

pub use incapable::Incapable;
pub use repair::RepairNumbers;
pub use start::{Basis, Start};

/// Nodes that are named of those that something is to be done about; the rest would not be read.
const NODES_MAX: usize = 16;

/// Why a task waits, or that it does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The task.
    pub task: TaskId,
    /// Where it is in its life.
    pub state: TaskState,
    /// What is going to happen.
    pub outlook: Outlook,
    /// Everything that keeps it back, first of all what the reason names.
    pub constraints: Vec<Constraint>,
    /// Changes that would let it start at once, each on its own.
    pub changes: Vec<Change>,
    /// Where and when it is expected to start; none unless it only waits for resources.
    pub start: Option<Start>,
}

impl Explanation {
    /// Why it waits; nothing if it runs, has ended, or starts in the next round.
    #[must_use]
    pub fn reason(&self) -> Option<PendingReason> {
        match self.outlook {
            Outlook::Waits(reason) => Some(reason),
            Outlook::NotPending | Outlook::Starts => None,
        }
    }
}

/// What is going to happen to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// It runs or has ended.
    NotPending,
    /// The next round of the scheduler starts it.
    Starts,
    /// It waits; the first reason in the order of checks.
    Waits(PendingReason),
}

/// Something that keeps a task back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Constraint {
    /// Held, and the reason given.
    Held(Box<str>),
    /// Suspended, and the reason given.
    Suspended(Box<str>),
    /// Jobs that it waits for and that have not ended as they must.
    Dependency(Vec<JobId>),
    /// Not before this time, in `cluster_ms`.
    NotBefore(u64),
    /// Its next attempt comes no earlier than this, in `cluster_ms`.
    Backoff(u64),
    /// Its queue starts nothing.
    QueueClosed(QueueId),
    /// Tasks of the array that hold resources, and how many may.
    Throttle {
        /// Hold resources, or would after the next round.
        running: u32,
        /// May.
        max: u32,
    },
    /// A limit.
    Limit(Excess),
    /// Too few nodes, group by group.
    Nodes(Vec<GroupNumbers>),
    /// Nodes that it could use and that jobs ahead of it wait for, by job.
    Claimed(Vec<(JobId, u32)>),
    /// Who holds resources of nodes that it could use, or gets them in the next round: those with
    /// most first.
    HeldBy(Vec<Holder>),
    /// What is in doubt on nodes that it could use.
    InDoubt {
        /// Nodes that are silent.
        silent: u32,
        /// Nodes with processes of ended attempts that are not seen gone.
        unreaped: u32,
    },
    /// Nodes that it could use and that are cordoned since attempts failed there.
    Cordoned(Vec<NodeId>),
    /// Nodes that it could use if they could do what it needs.
    Incapable(Vec<Incapable>),
    /// Nodes that lack what it needs, while others have it.
    Lacking(Vec<(NodeId, Lack)>),
    /// Nodes that it leaves alone as long as others are free.
    Avoids(Vec<Avoided>),
    /// It lost nodes, and waits for others.
    Repair(RepairNumbers),
    /// The machines of managed pools that it waits for, or why the pools order none.
    Machines(Vec<PoolWait>),
    /// Reservations of other workspaces, each with the number of its nodes that it could use.
    Reserved(Vec<(Box<str>, u32)>),
    /// Where it stands in its queue.
    Position {
        /// Its queue.
        queue: QueueId,
        /// Jobs with queued tasks before it.
        ahead: u32,
    },
}

/// A node on which a job failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Avoided {
    /// The node.
    pub node: NodeId,
    /// The attempt of the task that failed there last; none: it was another task of the array.
    pub attempt: Option<AttemptNumber>,
    /// Whether it waits for others although this one is free: its tasks fail there alone.
    pub is_bad: bool,
}

/// What one group of a gang finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupNumbers {
    /// Its name.
    pub name: Box<str>,
    /// Nodes that it needs at least.
    pub wanted: u32,
    /// What it takes of each node; of the first pool that it may use.
    pub amounts: Amounts,
    /// What it takes of GPUs.
    pub gpus: GpuCount,
    /// Nodes of the cluster.
    pub nodes: u32,
    /// Nodes that could run a share, as they are built.
    pub ever: u32,
    /// Nodes that have room now and are kept for nobody else.
    pub free: u32,
    /// Nodes that fail, by the first thing that they fail at.
    pub unfit: BTreeMap<Unfit, u32>,
    /// The most CPU, memory and disk that is free on any node that could run it, each on its own.
    /// If none could: on any that is only too small. Nothing if there is none of those either.
    pub most_free: Option<Amounts>,
    /// The most whole GPUs of an accepted kind that are free on any such node.
    pub most_free_gpus: u32,
    /// The most nodes that have room now and share a value of the level that the gang must lie
    /// within, if it must.
    pub together: Option<u32>,
    /// Nodes that have a GPU, of whatever kind.
    pub with_gpus: u32,
}

impl GroupNumbers {
    /// Whether it asks for GPUs, and no node has any.
    #[must_use]
    pub fn lacks_gpus(&self) -> bool {
        self.gpus != GpuCount::None && self.nodes > 0 && self.with_gpus == 0
    }
}

/// A job that holds resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The job.
    pub job: JobId,
    /// Nodes on which it holds something.
    pub nodes: u32,
    /// GPUs that it holds there, in ten-thousandths.
    pub gpu_parts: u64,
}

/// A change that would let a task start at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Fewer nodes.
    Nodes(u32),
    /// Fewer whole GPUs a node.
    Gpus(u16),
    /// A higher limit, of the one that is passed.
    Limit {
        /// What is bounded, as in [`Excess`].
        what: &'static str,
        /// The bound, in the same unit.
        bound: u64,
    },
    /// Release, resume.
    Release,
    /// To open its queue.
    OpenQueue,
    /// A shorter time limit, in milliseconds, with which it is backfilled.
    TimeLimit(u64),
}

/// Why a task waits; nothing if there is no such task.
#[must_use]
pub fn explain(
    view: &State,
    now_ms: u64,
    policy: &Policy,
    job: JobId,
    task: TaskIndex,
) -> Option<Explanation> {
    let record = view.jobs.get(job)?;
    let phase = record.tasks.get(task)?.phase;
    let mut constraints = own_constraints(view, record, task, phase);
    let mut changes = Vec::new();
    let mut start = None;
    let task_id = TaskId { job, index: task };
    let mut outlook = match constraints.first() {
        Some(first) => Outlook::Waits(first.reason()),
        None => Outlook::NotPending,
    };
    if constraints.is_empty() && phase == Phase::Queued {
        let dry_run = DryRun { view, now_ms, policy, task: task_id };
        let result = dry_run.run();
        outlook = result.outlook(&dry_run);
        start = result.start.clone().map(|usual| dry_run.after_min_run(&usual).unwrap_or(usual));
        let switched = result
            .start
            .as_ref()
            .and_then(|it| what_if::with_alternative(&dry_run, it.alternative));
        let dry_run = DryRun { view: switched.as_ref().unwrap_or(view), ..dry_run };
        if outlook != Outlook::Starts {
            constraints = dry_run.constraints(&result, outlook);
            changes = dry_run.changes(&result);
            machines::add(view, now_ms, job, &mut outlook, &mut constraints);
        }
    } else if outlook != Outlook::NotPending {
        changes.extend(DryRun { view, now_ms, policy, task: task_id }.own_change(&constraints));
    }
    if !constraints.is_empty() {
        constraints.extend(incapable::find(view, record));
        constraints.extend(incapable::lacking(view, record));
        constraints.extend(avoided(record, task, now_ms));
    }
    Some(Explanation { task: task_id, state: phase.state(), outlook, constraints, changes, start })
}

/// Where attempts of a job failed, so that a task goes elsewhere if it can.
fn avoided(job: &Job, task: TaskIndex, now_ms: u64) -> Option<Constraint> {
    let bad_node = job.bad_node(now_ms);
    let nodes = job.failures.iter().flat_map(Failures::all).map(|failure| Avoided {
        node: failure.node,
        attempt: (failure.task == task).then_some(failure.attempt),
        is_bad: bad_node == Some(failure.node),
    });
    let nodes: Vec<_> = nodes.collect();
    (!nodes.is_empty()).then_some(Constraint::Avoids(nodes))
}

/// What keeps a task out of the order of its queue, or its queue from starting it.
fn own_constraints(view: &State, job: &Job, task: TaskIndex, phase: Phase) -> Vec<Constraint> {
    let mut found = Vec::new();
    if !phase.state().is_pending() {
        return found;
    }
    let waits = &job.waits;
    found.extend(waits.held.clone().map(Constraint::Held));
    found.extend(waits.suspended.clone().map(Constraint::Suspended));
    let unfinished_dependencies = unfinished_dependencies(view, job, task);
    if waits.jobs > 0 || !unfinished_dependencies.is_empty() {
        found.push(Constraint::Dependency(unfinished_dependencies));
    }
    if waits.until_ms > 0 {
        found.push(Constraint::NotBefore(waits.until_ms));
    }
    if let Phase::Backoff(until_ms) = phase {
        found.push(Constraint::Backoff(until_ms));
    }
    if !view.queues[job.queue].set.starts {
        found.push(Constraint::QueueClosed(job.queue));
    }
    if found.is_empty() && job.awaits_search(task) {
        let running = job.tasks.counts().active();
        let max = job.plan.array.as_ref().and_then(|array| array.running_max);
        found.push(Constraint::Throttle { running, max: max.unwrap_or(running) });
    }
    found
}

/// Jobs that a task waits for and that have not ended, or whose task of the same index has not.
fn unfinished_dependencies(view: &State, job: &Job, task: TaskIndex) -> Vec<JobId> {
    let whole = job
        .plan
        .after
        .whole()
        .map(|(id, _)| id)
        .filter(|id| view.jobs.get(*id).is_some_and(|other| other.ended.is_none()));
    let each = job.plan.after.each.iter().copied().filter(|id| {
        let status = view.jobs.get(*id).and_then(|other| other.tasks.get(task));
        status.is_some_and(|status| !status.phase.state().is_terminal())
    });
    whole.chain(each).collect()
}

impl Constraint {
    /// The reason that users see for it, where it is the first.
    fn reason(&self) -> PendingReason {
        match self {
            Constraint::Held(_) => PendingReason::Held,
            Constraint::Suspended(_) => PendingReason::Suspended,
            Constraint::Dependency(_) => PendingReason::Dependency,
            Constraint::NotBefore(_) => PendingReason::NotBefore,
            Constraint::Backoff(_) => PendingReason::Backoff,
            Constraint::QueueClosed(_) => PendingReason::QueueClosed,
            Constraint::Throttle { .. } => PendingReason::ArrayThrottle,
            Constraint::Limit(excess) => excess.reason,
            Constraint::Claimed(_) => PendingReason::Priority,
            Constraint::InDoubt { .. } => PendingReason::NodesInDoubt,
            Constraint::Nodes(_)
            | Constraint::HeldBy(_)
            | Constraint::Cordoned(_)
            | Constraint::Incapable(_)
            | Constraint::Lacking(_)
            | Constraint::Avoids(_)
            | Constraint::Repair(_)
            | Constraint::Machines(_)
            | Constraint::Reserved(_)
            | Constraint::Position { .. } => PendingReason::Resources,
        }
    }
}

/// Whether a queued task would start, in some world.
#[derive(Clone, Copy)]
struct DryRun<'a> {
    view: &'a State,
    now_ms: u64,
    policy: &'a Policy,
    task: TaskId,
}

/// What became of the task in its turn.
struct DryRunResult {
    starts: bool,
    stop: Option<StopReason>,
    /// Allocations of the job in the round.
    placed: u32,
    /// Nodes that it could use and that jobs ahead keep.
    claimed: BTreeMap<NodeId, JobId>,
    /// What the round left on nodes that it placed something on.
    rooms: BTreeMap<NodeId, FreeResources>,
    /// What the round granted to jobs ahead.
    granted: Vec<GrantedShare>,
    /// What it lacks, if it is being repaired.
    shortage: Option<Shortage>,
    start: Option<Start>,
    /// The starts of the holds ahead of it.
    gaps_ms: Vec<u64>,
}

/// A share that the dry run placed.
struct GrantedShare {
    node: NodeId,
    job: JobId,
    gpu_parts: u64,
}

impl DryRun<'_> {
    /// The one thing of its own that keeps a task back, if it would start without it.
    fn own_change(self, constraints: &[Constraint]) -> Option<Change> {
        let (change, world) = match constraints {
            [Constraint::Held(_) | Constraint::Suspended(_)] => {
                (Change::Release, self.view.as_if_released(self.task.job))
            }
            [Constraint::QueueClosed(queue)] => {
                (Change::OpenQueue, what_if::with_open_queue(self.view, *queue))
            }
            _ => return None,
        };
        self.starts_in(&world).then_some(change)
    }

    fn starts_in(self, view: &State) -> bool {
        DryRun { view, ..self }.run().starts
    }

    fn job(&self) -> &Job {
        &self.view.jobs[self.task.job]
    }
}

impl DryRunResult {
    /// What is going to happen, and why.
    fn outlook(&self, dry_run: &DryRun<'_>) -> Outlook {
        if self.starts {
            return Outlook::Starts;
        }
        Outlook::Waits(match &self.stop {
            Some(StopReason::Throttle) => PendingReason::ArrayThrottle,
            Some(StopReason::Limit(excess)) => excess.reason,
            Some(StopReason::Kept(_)) if what_if::ever_starts(dry_run) => PendingReason::Priority,
            Some(StopReason::Kept(_)) => PendingReason::Unsatisfiable,
            Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes) | None => {
                self.node_reason(dry_run)
            }
        })
    }

    /// Which of the reasons that lie with the machines it is.
    fn node_reason(&self, dry_run: &DryRun<'_>) -> PendingReason {
        let view = dry_run.view;
        if !what_if::ever_starts(dry_run) {
            PendingReason::Unsatisfiable
        } else if dry_run.starts_in(&what_if::without_doubt(view)) {
            PendingReason::NodesInDoubt
        } else if dry_run.starts_in(&what_if::without_planned_drains(view, dry_run.now_ms)) {
            PendingReason::PlannedDrain
        } else if self.claimed.is_empty() {
            PendingReason::Resources
        } else {
            PendingReason::Priority
        }
    }
}

impl DryRun<'_> {
    /// Everything with a number that keeps the task back; what the reason names comes first.
    fn constraints(&self, result: &DryRunResult, outlook: Outlook) -> Vec<Constraint> {
        let job = self.job();
        let mut found = match result.stop {
            Some(StopReason::Throttle) => {
                let max = job.plan.array.as_ref().and_then(|array| array.running_max);
                let running = job.allocations.saturating_add(result.placed);
                // Repairs that wait keep their places.
                let running = running.max(max.unwrap_or(0));
                vec![Constraint::Throttle { running, max: max.unwrap_or(running) }]
            }
            Some(StopReason::Limit(excess)) => vec![Constraint::Limit(excess)],
            Some(StopReason::Kept(job)) => vec![Constraint::Claimed(vec![(job, 0)])],
            Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes) | None => {
                self.node_constraints(result, outlook)
            }
        };
        if let Some(repair) = result.shortage.as_ref().and_then(|it| self.repair_numbers(it)) {
            // It has no place in a queue, and all else is told of what it lacks.
            found.insert(0, Constraint::Repair(repair));
            return found;
        }
        found.push(Constraint::Position { queue: job.queue, ahead: self.jobs_ahead() });
        found
    }

    fn node_constraints(&self, result: &DryRunResult, outlook: Outlook) -> Vec<Constraint> {
        let nodes = Constraint::Nodes(self.group_numbers(result));
        let mut by_job: BTreeMap<JobId, u32> = BTreeMap::new();
        for job in result.claimed.values() {
            *by_job.entry(*job).or_default() += 1;
        }
        let claimed: Vec<_> = by_job.into_iter().collect();
        let claimed = (!claimed.is_empty()).then_some(Constraint::Claimed(claimed));
        let holders = self.holders(result);
        let held = (!holders.is_empty()).then_some(Constraint::HeldBy(holders));
        let mut found: Vec<_> =
            [self.in_doubt(), claimed, self.reserved(), Some(nodes), self.cordoned(), held]
                .into_iter()
                .flatten()
                .collect();
        // A stable sort keeps the rest in order behind what the reason names.
        found.sort_by_key(|constraint| Outlook::Waits(constraint.reason()) != outlook);
        found
    }
}

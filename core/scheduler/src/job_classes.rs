//! Classes of pending jobs that are alike to the scheduler. Gangs in backoff count as pending.
//!
//! Whatever stops the first job of a class stops all of them, so the whole class leaves the round
//! at once. A hundred thousand pending jobs are usually a few hundred classes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{JobId, PrincipalId, QueueId, ShapeId, WorkspaceId};
use yard_common::state::TaskState;
use yard_core::sharing::Standing;
use yard_core::state::{Job, Payers, State, Timer};

/// Jobs that fair share and guarantees treat alike, so that their order is fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LaneKey {
    pub(crate) queue: QueueId,
    pub(crate) workspace: WorkspaceId,
    pub(crate) owner: PrincipalId,
    pub(crate) uses_gpus: bool,
}

/// What jobs of one class have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassKey {
    pub(crate) shape: ShapeId,
    pub(crate) lane: LaneKey,
    /// Distinguishes jobs that may also run in another shape.
    pub(crate) variant: u64,
    pub(crate) priority: i32,
    pub(crate) preemptible: Option<bool>,
    /// Both are `u64::MAX` without a time limit.
    pub(crate) time_limit_ms: u64,
    pub(crate) span_ms: u64,
}

impl ClassKey {
    pub(crate) fn of(id: JobId, job: &Job) -> ClassKey {
        let (Standing { queue, workspace, priority, uses_gpus }, plan) =
            (job.standing(), &job.plan);
        let has_run = || job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
        let is_unique = (plan.sizing().spares > 0 || !plan.any_of.is_empty()) && has_run();
        ClassKey {
            shape: job.shape,
            lane: LaneKey { queue, workspace, owner: job.owner, uses_gpus },
            variant: if is_unique { !id.0 } else { plan.alternatives_hash() },
            priority,
            preemptible: plan.preemptible,
            time_limit_ms: plan.time_limit_ms.unwrap_or(u64::MAX),
            span_ms: plan.span_ms().unwrap_or(u64::MAX),
        }
    }

    pub(crate) fn payers(&self) -> Payers {
        Payers { queue: self.lane.queue, workspace: self.lane.workspace, owner: self.lane.owner }
    }

    pub(crate) fn standing(&self) -> Standing {
        let LaneKey { queue, workspace, uses_gpus, .. } = self.lane;
        Standing { queue, workspace, priority: self.priority, uses_gpus }
    }

    pub(crate) fn position(&self, job: JobId) -> Position {
        (Reverse(self.priority), job)
    }
}

/// The position of a job in its lane.
pub(crate) type Position = (Reverse<i32>, JobId);

fn is_pending(job: &Job) -> bool {
    let counts = job.tasks.counts();
    counts.of(TaskState::Queued) > 0 || counts.of(TaskState::Backoff) > 0 && job.plan.is_gang()
}

/// All classes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobClasses {
    classes: BTreeMap<ClassKey, BTreeSet<JobId>>,
    /// The first job of each class, lane by lane.
    pub(crate) lanes: BTreeMap<LaneKey, BTreeMap<Position, ClassKey>>,
}

impl JobClasses {
    /// The classes of all pending jobs.
    pub(crate) fn of(view: &State) -> JobClasses {
        let mut members: BTreeMap<ClassKey, Vec<JobId>> = BTreeMap::new();
        let in_backoff = view.timers.iter().filter_map(|(_, timer)| {
            let Timer::Backoff(job, _) = timer else { return None };
            view.jobs.get(job).is_some_and(is_pending).then_some(job)
        });
        for id in view.pending.iter().map(|(key, ())| key.job).chain(in_backoff) {
            members.entry(ClassKey::of(id, &view.jobs[id])).or_default().push(id);
        }
        let mut all = JobClasses::default();
        for (key, jobs) in members {
            all.change(key, |class| *class = jobs.into_iter().collect());
        }
        all
    }

    /// The job that follows another in its class.
    pub(crate) fn next(&self, key: &ClassKey, job: JobId) -> Option<JobId> {
        self.classes.get(key)?.range(JobId(job.0 + 1)..).next().copied()
    }

    pub(crate) fn is_head(&self, key: &ClassKey, job: JobId) -> bool {
        self.classes.get(key).and_then(BTreeSet::first) == Some(&job)
    }

    /// The first job of each class.
    pub(crate) fn heads(&self) -> impl Iterator<Item = JobId> {
        self.classes.values().filter_map(|class| class.first().copied())
    }

    /// Moves a job that may have changed to its class.
    pub(crate) fn update(&mut self, id: JobId, before: Option<&Job>, after: Option<&Job>) {
        let [before, after] = [before, after]
            .map(|job| job.filter(|job| is_pending(job)).map(|job| ClassKey::of(id, job)));
        if let Some(key) = before.filter(|_| before != after) {
            self.change(key, |class| _ = class.remove(&id));
        }
        if let Some(key) = after.filter(|_| before != after) {
            self.change(key, |class| _ = class.insert(id));
        }
    }

    fn change(&mut self, key: ClassKey, change: impl FnOnce(&mut BTreeSet<JobId>)) {
        let class = self.classes.entry(key).or_default();
        let lane = self.lanes.entry(key.lane).or_default();
        if let Some(head) = class.first() {
            lane.remove(&key.position(*head));
        }
        change(class);
        match class.first() {
            Some(head) => _ = lane.insert(key.position(*head), key),
            None => _ = self.classes.remove(&key),
        }
        if lane.is_empty() {
            self.lanes.remove(&key.lane);
        }
    }
}

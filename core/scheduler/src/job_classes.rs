//! Classes of pending jobs that are alike to the scheduler. Gangs in backoff count as pending.
//!
//! A cause that stops the first job of a class stops all its jobs, so the whole class leaves the
//! round together. A hundred thousand pending jobs are usually a few hundred classes.
//!
//! Classes that differ only in their length form a **family**. Once one of them does not fit, a
//! round passes over the longer ones without giving each a turn.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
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

/// The properties that the jobs of one class share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassKey {
    pub(crate) shape: ShapeId,
    pub(crate) lane: LaneKey,
    /// Distinguishes jobs that may also run in another shape.
    pub(crate) variant: u64,
    pub(crate) priority: i32,
    pub(crate) preemptible: Option<bool>,
    pub(crate) length: Length,
}

/// How long a job may run. Both are `u64::MAX` without a time limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Length {
    pub(crate) span_ms: u64,
    time_limit_ms: u64,
}

impl Length {
    pub(crate) fn is_at_least(self, other: Length) -> bool {
        self.span_ms >= other.span_ms && self.time_limit_ms >= other.time_limit_ms
    }
}

impl ClassKey {
    pub(crate) fn of(id: JobId, job: &Job) -> ClassKey {
        let Standing { queue, workspace, priority, uses_gpus } = job.standing();
        let plan = &job.plan;
        let has_run = || job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
        let is_unique = (plan.sizing().spares > 0 || !plan.any_of.is_empty()) && has_run();
        ClassKey {
            shape: job.shape,
            lane: LaneKey { queue, workspace, owner: job.owner, uses_gpus },
            variant: if is_unique { !id.0 } else { plan.alternatives_hash() },
            priority,
            preemptible: plan.preemptible,
            length: Length {
                span_ms: plan.span_ms().unwrap_or(u64::MAX),
                time_limit_ms: plan.time_limit_ms.unwrap_or(u64::MAX),
            },
        }
    }

    fn family(&self) -> ClassKey {
        ClassKey { length: Length::default(), ..*self }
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

/// Classes that differ only in their length. Never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Family {
    classes: BTreeMap<Length, BTreeSet<JobId>>,
    /// The first job of each class.
    pub(crate) heads: BTreeMap<JobId, Length>,
}

impl Family {
    /// The first job of each class, shortest first.
    pub(crate) fn by_length(&self, from: Bound<Length>) -> impl Iterator<Item = (JobId, Length)> {
        let classes = self.classes.range((from, Bound::Unbounded));
        classes.filter_map(|(length, jobs)| Some((*jobs.first()?, *length)))
    }
}

/// The first class of a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) class: ClassKey,
    /// Whether further classes of the family follow it.
    pub(crate) has_more: bool,
}

/// All classes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobClasses {
    families: BTreeMap<ClassKey, Family>,
    /// The first job of each family, lane by lane.
    pub(crate) lanes: BTreeMap<LaneKey, BTreeMap<Position, Head>>,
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
        let mut classes = JobClasses::default();
        for (key, jobs) in members {
            classes.change(key, |class| *class = jobs.into_iter().collect());
        }
        classes
    }

    /// The job that follows another in its class.
    pub(crate) fn next(&self, key: &ClassKey, job: JobId) -> Option<JobId> {
        self.family(key)?.classes.get(&key.length)?.range(JobId(job.0 + 1)..).next().copied()
    }

    pub(crate) fn is_head(&self, key: &ClassKey, job: JobId) -> bool {
        self.family(key).is_some_and(|family| family.heads.contains_key(&job))
    }

    pub(crate) fn family(&self, key: &ClassKey) -> Option<&Family> {
        self.families.get(&key.family())
    }

    /// The first job of each class.
    pub(crate) fn heads(&self) -> impl Iterator<Item = JobId> {
        self.families.values().flat_map(|family| family.heads.keys().copied())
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
        let Family { classes, heads } = self.families.entry(key.family()).or_default();
        let lane = self.lanes.entry(key.lane).or_default();
        if let Some((first, _)) = heads.first_key_value() {
            lane.remove(&key.position(*first));
        }
        let class = classes.entry(key.length).or_default();
        if let Some(head) = class.first() {
            heads.remove(head);
        }
        change(class);
        match class.first() {
            Some(head) => _ = heads.insert(*head, key.length),
            None => _ = classes.remove(&key.length),
        }
        if let Some((&first, &length)) = heads.first_key_value() {
            let head = Head { class: ClassKey { length, ..key }, has_more: heads.len() > 1 };
            lane.insert(key.position(first), head);
        } else {
            self.families.remove(&key.family());
        }
        if lane.is_empty() {
            self.lanes.remove(&key.lane);
        }
    }
}

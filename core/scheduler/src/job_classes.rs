//! Classes of pending jobs that the scheduler treats alike. A multi-node job in backoff counts as
//! pending too, since the scheduler plans for retries of gangs that are due soon.
//!
//! The first job of a class is its **head**. Whatever blocks the head blocks all jobs of the class,
//! so the round skips them. A hundred thousand pending jobs are usually a few hundred classes.
//!
//! Classes that differ only in their duration form a **family**. Once one class of a family does
//! not fit, a round skips the longer ones without examining them. Families belong to a **lane**;
//! see [`LaneKey`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use yard_common::id::{JobId, PrincipalId, QueueId, TaskShapeId, WorkspaceId};
use yard_common::state::TaskState;
use yard_core::sharing::{PreemptionProfile, QueuePosition};
use yard_core::state::{Job, QuotaSubjects, State, Timer};

/// [`JobClasses::from_state`] reads this many jobs before it groups them. Reading a job causes
/// several CPU cache misses, and the processor can overlap those of consecutive reads.
const READ_BATCH_LEN: usize = 256;

/// Identifies a lane: a set of jobs that fair share and workspace guarantees treat alike, so that
/// their relative order is fixed.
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
    pub(crate) task_shape_id: TaskShapeId,
    pub(crate) lane: LaneKey,
    /// A hash of the job's alternative task shapes; 0 if it has none. Once a job with spares or
    /// alternatives has run, its next task shape depends on its history. Such a job gets a unique
    /// value instead, and so a class of its own.
    pub(crate) alternatives_key: u64,
    pub(crate) priority: i32,
    pub(crate) preemptible: Option<bool>,
    pub(crate) duration: JobDuration,
}

/// How long a job may run. Both fields are `u64::MAX` without a time limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobDuration {
    /// How long an attempt may occupy its resources, including its preparation and its stop.
    pub(crate) occupancy_ms: u64,
    time_limit_ms: u64,
}

impl JobDuration {
    /// Whether both the occupancy and the time limit are at least those of `other`.
    pub(crate) fn is_at_least(self, other: JobDuration) -> bool {
        self.occupancy_ms >= other.occupancy_ms && self.time_limit_ms >= other.time_limit_ms
    }
}

impl ClassKey {
    pub(crate) fn for_job(job_id: JobId, job: &Job) -> ClassKey {
        let PreemptionProfile { queue, workspace, priority, uses_gpus } = job.preemption_profile();
        let compiled = &job.compiled;
        let has_run = || job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
        let has_alternatives = !compiled.other_shapes.is_empty();
        let needs_separate_class =
            (compiled.sizing().spare_count > 0 || has_alternatives) && has_run();
        ClassKey {
            task_shape_id: job.task_shape_id,
            lane: LaneKey { queue, workspace, owner: job.owner, uses_gpus },
            alternatives_key: if needs_separate_class {
                // Inverting the job id keeps the value away from 0, which means "no alternatives".
                !job_id.0
            } else {
                compiled.alternatives_hash()
            },
            priority,
            preemptible: compiled.preemptible,
            duration: JobDuration {
                occupancy_ms: compiled.occupancy_ms_max().unwrap_or(u64::MAX),
                time_limit_ms: compiled.time_limit_ms.unwrap_or(u64::MAX),
            },
        }
    }

    /// The key of the class's family: this key without the duration.
    fn family_key(&self) -> ClassKey {
        ClassKey { duration: JobDuration::default(), ..*self }
    }

    pub(crate) fn quota_subjects(&self) -> QuotaSubjects {
        QuotaSubjects {
            queue: self.lane.queue,
            workspace: self.lane.workspace,
            owner: self.lane.owner,
        }
    }

    pub(crate) fn preemption_profile(&self) -> PreemptionProfile {
        let LaneKey { queue, workspace, uses_gpus, .. } = self.lane;
        PreemptionProfile { queue, workspace, priority: self.priority, uses_gpus }
    }

    pub(crate) fn lane_position(&self, position: QueuePosition) -> LanePosition {
        (Reverse(self.priority), position)
    }
}

/// The position of a job in its lane: highest priority first, and then the longest wait first.
pub(crate) type LanePosition = (Reverse<i32>, QueuePosition);

fn is_pending(job: &Job) -> bool {
    let counts = job.tasks.counts();
    counts.in_state(TaskState::Queued) > 0
        || counts.in_state(TaskState::Backoff) > 0 && job.compiled.is_multi_node()
}

/// Classes that differ only in their duration. Never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Family {
    classes: BTreeMap<JobDuration, BTreeSet<QueuePosition>>,
    /// The head of each class, with the duration of that class.
    pub(crate) heads: BTreeMap<QueuePosition, JobDuration>,
}

impl Family {
    fn new(mut jobs: Vec<(JobDuration, QueuePosition)>) -> Family {
        jobs.sort();
        let jobs_by_class = || jobs.chunk_by(|(duration, _), (next, _)| duration == next);
        let to_class = |class_jobs: &[(JobDuration, QueuePosition)]| {
            let (duration, _) = class_jobs[0];
            (duration, class_jobs.iter().map(|(_, position)| *position).collect())
        };
        let heads = jobs_by_class().map(|class_jobs| class_jobs[0]);
        Family {
            classes: jobs_by_class().map(to_class).collect(),
            heads: heads.map(|(duration, position)| (position, duration)).collect(),
        }
    }

    /// The family's entry in its lane, given the key of any of its classes; `None` without jobs.
    fn lane_entry(&self, key: ClassKey) -> Option<(LanePosition, FamilyEntry)> {
        let (&first_job, &duration) = self.heads.first_key_value()?;
        let class = ClassKey { duration, ..key };
        let head = FamilyEntry { class, has_more_classes: self.heads.len() > 1 };
        Some((key.lane_position(first_job), head))
    }

    /// The head of each class, shortest class first, starting at the bound `min_duration`.
    pub(crate) fn heads_by_duration(
        &self,
        min_duration: Bound<JobDuration>,
    ) -> impl Iterator<Item = (QueuePosition, JobDuration)> {
        let classes = self.classes.range((min_duration, Bound::Unbounded));
        classes.filter_map(|(duration, jobs)| Some((*jobs.first()?, *duration)))
    }
}

/// The class that contains a family's first job: the family's entry in its lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FamilyEntry {
    pub(crate) class: ClassKey,
    /// Whether further classes of the family follow it.
    pub(crate) has_more_classes: bool,
}

/// The classes of all pending jobs, by family and by lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobClasses {
    /// Each key has a zero duration; see [`ClassKey::family_key`].
    families: BTreeMap<ClassKey, Family>,
    /// For each lane, one entry per family: from the position of the family's first job to that
    /// job's class.
    pub(crate) family_entries_by_lane: BTreeMap<LaneKey, BTreeMap<LanePosition, FamilyEntry>>,
}

impl JobClasses {
    /// Builds the classes of all pending jobs.
    pub(crate) fn from_state(state: &State) -> JobClasses {
        let jobs_in_backoff = state.timers.iter().filter_map(|(_, timer)| {
            let Timer::Backoff(job_id, _) = timer else { return None };
            state.jobs.get(job_id).is_some_and(is_pending).then_some(job_id)
        });
        let job_ids: Vec<JobId> =
            state.pending_jobs.iter().map(|(key, ())| key.job).chain(jobs_in_backoff).collect();
        let read_job = |&job_id: &JobId| {
            let job = &state.jobs[job_id];
            (ClassKey::for_job(job_id, job), job.queue_position(job_id))
        };
        let mut jobs_by_family: BTreeMap<ClassKey, Vec<_>> = BTreeMap::new();
        for batch in job_ids.chunks(READ_BATCH_LEN) {
            let jobs: Vec<_> = batch.iter().map(read_job).collect();
            for (key, position) in jobs {
                jobs_by_family.entry(key.family_key()).or_default().push((key.duration, position));
            }
        }
        let mut classes = JobClasses::default();
        for (family_key, jobs) in jobs_by_family {
            let family = Family::new(jobs);
            let lane_heads = classes.family_entries_by_lane.entry(family_key.lane).or_default();
            lane_heads.extend(family.lane_entry(family_key));
            classes.families.insert(family_key, family);
        }
        classes
    }

    /// The job that follows a position in its class.
    pub(crate) fn next_job(&self, key: &ClassKey, after: QueuePosition) -> Option<QueuePosition> {
        let class_jobs = self.family(key)?.classes.get(&key.duration)?;
        class_jobs.range((Bound::Excluded(after), Bound::Unbounded)).next().copied()
    }

    pub(crate) fn is_head(&self, key: &ClassKey, position: QueuePosition) -> bool {
        self.family(key).is_some_and(|family| family.heads.contains_key(&position))
    }

    pub(crate) fn family(&self, key: &ClassKey) -> Option<&Family> {
        self.families.get(&key.family_key())
    }

    /// The head of each class.
    pub(crate) fn heads(&self) -> impl Iterator<Item = JobId> {
        self.families.values().flat_map(|family| family.heads.keys().map(|head| head.job))
    }

    /// Moves a job that may have changed to its current class, or removes it if it is not pending.
    pub(crate) fn update(&mut self, job_id: JobId, old_job: Option<&Job>, new_job: Option<&Job>) {
        let class_and_position_if_pending = |job: &Job| {
            is_pending(job).then(|| (ClassKey::for_job(job_id, job), job.queue_position(job_id)))
        };
        let old_entry = old_job.and_then(class_and_position_if_pending);
        let new_entry = new_job.and_then(class_and_position_if_pending);
        if old_entry == new_entry {
            return;
        }
        if let Some((key, position)) = old_entry {
            self.change_class(key, |class_jobs| _ = class_jobs.remove(&position));
        }
        if let Some((key, position)) = new_entry {
            self.change_class(key, |class_jobs| _ = class_jobs.insert(position));
        }
    }

    /// Applies `change` to the jobs of a class, and updates the heads of its family and its lane.
    fn change_class(&mut self, key: ClassKey, change: impl FnOnce(&mut BTreeSet<QueuePosition>)) {
        let family = self.families.entry(key.family_key()).or_default();
        let Family { classes, heads } = family;
        let lane_heads = self.family_entries_by_lane.entry(key.lane).or_default();
        if let Some((first_job, _)) = heads.first_key_value() {
            lane_heads.remove(&key.lane_position(*first_job));
        }
        let class_jobs = classes.entry(key.duration).or_default();
        if let Some(head) = class_jobs.first() {
            heads.remove(head);
        }
        change(class_jobs);
        match class_jobs.first() {
            Some(head) => _ = heads.insert(*head, key.duration),
            None => _ = classes.remove(&key.duration),
        }
        if let Some((position, head)) = family.lane_entry(key) {
            lane_heads.insert(position, head);
        } else {
            self.families.remove(&key.family_key());
        }
        if lane_heads.is_empty() {
            self.family_entries_by_lane.remove(&key.lane);
        }
    }
}

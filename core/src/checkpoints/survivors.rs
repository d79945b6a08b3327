//! Checkpoints that have *survived* a restore of the cluster: those that were saved before the
//! restore, and that the restored state may not list (docs/adr/backups.md).
//!
//! Every copy of a part is stored with a [`PartRecord`], from which its checkpoint can be listed
//! again. To *adopt* a checkpoint is to add it to the catalog.
//!
//! **Invariants.** A record exists only for a part of a complete checkpoint, and a checkpoint is
//! adopted only if each of its parts has a copy. A checkpoint that was dropped is not adopted.

use super::{
    Archive, DurableStorage, ManagedCheckpoint, NodeWork, Part, PartId, ReportedCheckpoint,
    TaskCheckpoints,
};
use crate::state::{Job, State, TaskPhase};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{Incarnation, NodeId};
use yard_common::image::Digest;
use yard_common::limits::GANG_NODES_MAX;

/// Describes a part of a complete checkpoint, without the state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartRecord {
    /// The part.
    #[n(0)]
    pub id: PartId,
    /// The node that wrote its files.
    #[n(1)]
    pub origin: NodeId,
    /// Its archive.
    #[n(2)]
    pub archive: Archive,
    /// The job's report of the checkpoint; see [`ManagedCheckpoint::report`].
    #[n(3)]
    pub report: Option<ReportedCheckpoint>,
    /// The number of the checkpoint's parts, including the empty ones.
    #[n(4)]
    pub position_count: u32,
    /// The number of its parts that have files. Only those have copies.
    #[n(5)]
    pub stored_part_count: u32,
    /// When the job was submitted, in milliseconds since 1970. Two restores can give one id to
    /// different jobs, which this time distinguishes.
    #[n(6)]
    pub job_submitted_wall_ms: u64,
    /// A message authentication code, which the leader adds to a record for a node.
    #[n(7)]
    pub mac: Option<Digest>,
}

/// Where a copy of a part was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPlace {
    /// On a node's disk.
    Node(NodeId),
    /// In durable storage.
    Durable(DurableStorage),
}

/// The copies that were found of one checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Survivor {
    /// The record of any of its parts.
    #[n(0)]
    pub record: PartRecord,
    /// The parts that have a copy, by position.
    #[n(1)]
    pub parts: BTreeMap<u32, Part>,
}

/// What the cluster does with a [`Survivor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivorVerdict {
    /// The task no longer needs it, so its copies may be deleted.
    Obsolete,
    /// The catalog lists it already, but perhaps not all of its copies.
    Listed,
    /// It can be adopted.
    Adoptable,
    /// It is kept, but cannot be used.
    Unusable(UnusableReason),
}

/// Why no task can resume from a [`Survivor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnusableReason {
    /// The state lacks its job.
    UnknownJob,
    /// A part has no copy.
    MissingParts,
    /// It has only files that the job has not reported, such as a final model.
    NotReported,
    /// The cluster was restored below `feature::replay::SURVIVING_CHECKPOINTS`.
    FeatureLevel,
    /// The catalog has listed a newer checkpoint.
    NotNewest,
}

/// The progress of the search for survivors, which follows a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SurvivorSearch {
    /// The attempts of the jobs in the backup wait, and have not read any checkpoint.
    #[n(0)]
    Running,
    /// No attempt waits. A survivor that is found now serves the task's next attempt.
    #[n(1)]
    Finished,
}

/// A node's records of its archives. The node stores it as the file [`NodeIndex::FILE_NAME`], next
/// to the archives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeIndex {
    /// The incarnation that sent the node's last work.
    #[n(0)]
    pub incarnation: Option<Incarnation>,
    /// The parts that this work lists.
    #[n(1)]
    pub listed: Vec<PartRecord>,
    /// The parts that only an earlier incarnation has listed. The node keeps them until the leader
    /// lists them again, or reports them as obsolete.
    #[n(2)]
    pub survivors: Vec<PartRecord>,
}

impl NodeIndex {
    /// The name of the file.
    pub const FILE_NAME: &str = "index";

    /// Records the node's current work.
    pub fn update(&mut self, work: &NodeWork) {
        let listed = work.archives.iter().filter_map(|archive| archive.record.clone()).collect();
        let previously_listed = std::mem::replace(&mut self.listed, listed);
        if work.incarnation > self.incarnation {
            self.survivors.extend(previously_listed);
        }
        self.incarnation = work.incarnation.or(self.incarnation);
        let listed_ids: BTreeSet<PartId> = self.listed.iter().map(|record| record.id).collect();
        self.survivors.retain(|record| !listed_ids.contains(&record.id));
    }
}

impl PartRecord {
    /// The step of the checkpoint.
    #[must_use]
    pub fn step(&self) -> Option<u64> {
        self.report.as_ref().map(|report| report.step)
    }

    /// A value that only the parts of one checkpoint share. It orders checkpoints by task, and then
    /// from oldest to newest.
    #[must_use]
    pub fn checkpoint_key(&self) -> (PartId, u64) {
        (PartId { position: 0, ..self.id }, self.job_submitted_wall_ms)
    }
}

impl Survivor {
    /// Groups copies by checkpoint, in the order of [`PartRecord::checkpoint_key`].
    pub fn group<'a>(copies: impl Iterator<Item = (&'a PartRecord, CopyPlace)>) -> Vec<Survivor> {
        let mut survivors = BTreeMap::new();
        for (record, place) in copies {
            let new_survivor = || Survivor { record: record.clone(), parts: BTreeMap::new() };
            let survivor = survivors.entry(record.checkpoint_key()).or_insert_with(new_survivor);
            let new_part = || part_without_copies(record.origin, Some(record.archive.clone()));
            let part = survivor.parts.entry(record.id.position).or_insert_with(new_part);
            match place {
                _ if part.archive.as_ref() != Some(&record.archive) => {}
                CopyPlace::Node(node) => part.holders.push(node),
                CopyPlace::Durable(storage) => part.durable = part.durable.or(Some(storage)),
            }
        }
        survivors.into_values().collect()
    }

    /// Whether each part that has files has a copy.
    #[must_use]
    pub fn has_all_parts(&self) -> bool {
        let PartRecord { position_count, stored_part_count, .. } = self.record;
        let is_valid = |(position, part): (&u32, &Part)| {
            *position < position_count
                && part.has_files()
                && (part.durable.is_some() || !part.holders.is_empty())
        };
        position_count <= GANG_NODES_MAX
            && !self.parts.is_empty()
            && self.parts.len() == stored_part_count as usize
            && self.parts.iter().all(is_valid)
    }
}

impl State {
    /// The record of a part; `None` unless the part has files, and its checkpoint is complete.
    #[must_use]
    pub fn part_record(&self, id: PartId) -> Option<PartRecord> {
        let part = self.checkpoints.part(id).filter(|part| part.has_files())?;
        let checkpoint = self.checkpoints.tasks.get(&id.task)?.checkpoint(id.number)?;
        checkpoint.is_complete.then_some(PartRecord {
            id,
            origin: part.origin,
            archive: part.archive.clone()?,
            report: checkpoint.report.clone(),
            position_count: checkpoint.parts.len() as u32,
            stored_part_count: checkpoint.parts_with_files().count() as u32,
            job_submitted_wall_ms: self.jobs.get(id.task.job)?.submitted_at.wall_ms,
            mac: None,
        })
    }

    /// Whether a part was saved before a restore, by a task that may still need it.
    #[must_use]
    pub fn may_need_part_from_before_restore(&self, id: PartId) -> bool {
        let Some(job) = self.jobs.get(id.task.job) else { return false };
        let status = job.tasks.get(id.task.index);
        job.attempt_floor.is_some_and(|floor| id.attempt <= floor)
            && job.compiled.has_managed_checkpoints()
            && status.is_some_and(|status| status.phase != TaskPhase::Succeeded)
    }

    /// Whether the task of a surviving part no longer needs it. False if the state lacks the job.
    #[must_use]
    pub fn is_survivor_obsolete(&self, record: &PartRecord) -> bool {
        let id = record.id;
        let has_passed = |task: &TaskCheckpoints| {
            let was_known = Some(id.number) <= task.known_number;
            task.newest_safe().is_some_and(|safe| {
                let has_reached_step = record.step().is_some() && safe.step() >= record.step();
                (safe.attempt, safe.number) > (id.attempt, id.number)
                    && (was_known || has_reached_step)
            })
        };
        self.job_of_record(record).is_some()
            && (!self.may_need_part_from_before_restore(id)
                || self.checkpoints.tasks.get(&id.task).is_some_and(has_passed))
    }

    /// Decides what the cluster does with a survivor.
    #[must_use]
    pub fn survivor_verdict(&self, survivor: &Survivor) -> SurvivorVerdict {
        let record = &survivor.record;
        let id = record.id;
        let known_number = self.checkpoints.tasks.get(&id.task).and_then(|task| task.known_number);
        SurvivorVerdict::Unusable(if self.job_of_record(record).is_none() {
            UnusableReason::UnknownJob
        } else if self.is_survivor_obsolete(record) {
            return SurvivorVerdict::Obsolete;
        } else if self.checkpoints.part(id).is_some() {
            return SurvivorVerdict::Listed;
        } else if !survivor.has_all_parts() {
            UnusableReason::MissingParts
        } else if record.report.is_none() {
            UnusableReason::NotReported
        } else if self.checkpoints.survivor_search.is_none() {
            UnusableReason::FeatureLevel
        } else if Some(id.number) <= known_number || id.number >= self.incarnation.first_number() {
            UnusableReason::NotNewest
        } else {
            return SurvivorVerdict::Adoptable;
        })
    }

    /// Whether the attempts of a job must wait for the search before they read a checkpoint.
    #[must_use]
    pub fn awaits_survivor_search(&self, job: &Job) -> bool {
        self.checkpoints.survivor_search == Some(SurvivorSearch::Running)
            && job.attempt_floor.is_some()
            && job.compiled.has_managed_checkpoints()
    }

    /// The job that has saved a part, if the state has it.
    #[must_use]
    pub fn job_of_record(&self, record: &PartRecord) -> Option<&Job> {
        let job = self.jobs.get(record.id.task.job);
        job.filter(|job| job.submitted_at.wall_ms == record.job_submitted_wall_ms)
    }
}

impl TaskCheckpoints {
    /// Adds a survivor whose verdict is `Adoptable` or `Listed`, with its copies.
    pub(crate) fn adopt(&mut self, state: &State, survivor: &Survivor) {
        let number = survivor.record.id.number;
        if self.checkpoint(number).is_none() {
            self.insert_without_copies(state, survivor);
        }
        let checkpoints = self.checkpoints.iter_mut();
        let listed = checkpoints.filter(|listed| listed.number == number && listed.is_complete);
        for (position, part) in listed.flat_map(|checkpoint| (0..).zip(&mut checkpoint.parts)) {
            let found = survivor.parts.get(&position);
            let Some(found) = found.filter(|found| found.archive == part.archive) else { continue };
            part.durable = part.durable.or(found.durable);
            for holder in &found.holders {
                part.replica_target.take_if(|target| target == holder);
                if !part.holders.contains(holder) {
                    part.holders.push(*holder);
                }
            }
        }
    }

    fn insert_without_copies(&mut self, state: &State, Survivor { record, parts }: &Survivor) {
        let PartId { task, attempt, number, .. } = record.id;
        let new_part = |position| match parts.get(&position).filter(|part| part.archive.is_some()) {
            Some(part) => part_without_copies(part.origin, part.archive.clone()),
            None => part_without_copies(record.origin, Some(Archive::EMPTY)),
        };
        let index = self.checkpoints.partition_point(|newer| newer.number > number);
        let mut was_bypassed = index > 0;
        if !state.awaits_survivor_search(&state.jobs[task.job])
            && let Some(current) = &self.attempt
        {
            // It was found too late for the current attempt.
            was_bypassed = true;
            let resumed = current.resume_number.and_then(|number| self.checkpoint(number));
            let resume_step = resumed.and_then(ManagedCheckpoint::step);
            let missed_step = record.step().filter(|step| Some(*step) > resume_step);
            if let Some(current) = &mut self.attempt {
                current.unavailable_step = current.unavailable_step.max(missed_step);
            }
        }
        let checkpoint = ManagedCheckpoint {
            number,
            attempt,
            report: record.report.clone(),
            parts: (0..record.position_count).map(new_part).collect(),
            is_complete: true,
            is_safe: false,
            has_failed_upload: false,
            was_bypassed,
            is_after_exit: false,
            load_failure_count: None,
            copy_duration_ms: None,
        };
        self.checkpoints.insert(index, checkpoint);
        self.last_number = self.last_number.max(number);
        self.known_number = Some(number);
    }
}

pub(super) fn part_without_copies(origin: NodeId, archive: Option<Archive>) -> Part {
    Part {
        origin,
        archive,
        holders: Vec::new(),
        replica_target: None,
        skips_replica: false,
        replica_due_at_ms: None,
        late_replica_count: None,
        durable: None,
    }
}

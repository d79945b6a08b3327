//! Derives from the state's catalog of managed checkpoints what a node must do, and where an
//! attempt finds its checkpoint.
//!
//! Like a desired set, a node's work is a complete list that replaces the previous one. A node
//! deletes the archives that the list does not name, except for [`super::UnconfirmedReplicas`] and
//! the survivors in its [`super::NodeIndex`].

use super::{
    Archive, ManagedCheckpoint, Part, PartId, PartRecord, ReportedCheckpoint, SharedArchive,
    SignedAttempt, SkipReason, TaskCheckpoints,
};
use crate::agent::AssignmentId;
use crate::state::{Allocation, State};
use minicbor::{Decode, Encode};
use yard_common::cause::ExitCause;
use yard_common::id::{AllocationId, Incarnation, JobId, NodeId, TaskId};
use yard_common::image::Digest;

/// Everything that one node must do for managed checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeWork {
    /// The parts to capture.
    #[n(0)]
    pub captures: Vec<CaptureRequest>,
    /// The archives to keep, fetch or upload.
    #[n(1)]
    pub archives: Vec<ArchiveWork>,
    /// The node's assignments with managed checkpoints, unless their attempt has ended.
    #[n(2)]
    pub assignments: Vec<ManagedAssignment>,
    /// The incarnation of the leader, which sets this field when it sends the work. `None` if the
    /// leader is older than 0.21.0.
    #[n(3)]
    pub incarnation: Option<Incarnation>,
}

/// An assignment with managed checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ManagedAssignment {
    /// The assignment.
    #[n(0)]
    pub id: AssignmentId,
    /// Its task.
    #[n(1)]
    pub task: TaskId,
    /// What its attempt still waits for.
    #[n(2)]
    pub save_status: SaveStatus,
    /// Once all ranks have exited, the last [`CaptureRequest::obsolete_directories`].
    #[n(3)]
    pub obsolete_directories: Option<Vec<Box<str>>>,
}

/// A request to capture a part. It stays in the list until the checkpoint is *complete*: all parts
/// are captured, and together have the files of every rank.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CaptureRequest {
    /// The part.
    #[n(0)]
    pub part: PartId,
    /// The assignment whose checkpoint directory has the files.
    #[n(1)]
    pub assignment: AssignmentId,
    /// The job's report; `None` to capture only the job's other files, such as a final model.
    #[n(2)]
    pub report: Option<ReportedCheckpoint>,
    /// Whether this assignment has reported the checkpoint, and so must have files of it. False if
    /// its node has several assignments of the attempt, because a report names only the node.
    #[n(3)]
    pub is_reporter: bool,
    /// Whether all ranks have exited, so that an unfinished file stays unfinished.
    #[n(4)]
    pub have_ranks_exited: bool,
    /// Whether the capture started after the attempt had succeeded.
    #[n(5)]
    pub has_succeeded: bool,
    /// For a snapshot, the directories of old saves that the job has deleted on the first node, and
    /// that this node must delete too.
    #[n(6)]
    pub obsolete_directories: Option<Vec<Box<str>>>,
    /// For other checkpoints, the [`super::CurrentAttempt::kept_steps`] of the first node.
    #[n(7)]
    pub kept_steps: Option<Vec<u64>>,
}

/// An archive that a node needs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArchiveWork {
    /// The part, and its other copies.
    #[n(0)]
    pub location: PartLocation,
    /// Why the node needs it.
    #[n(1)]
    pub duty: ArchiveDuty,
    /// Whether the node's VM must not be deleted, because the part has no durable copy yet.
    #[n(2)]
    pub blocks_vm_deletion: bool,
    /// Whether the checkpoint's last upload, of this part or of another one, failed.
    #[n(3)]
    pub has_failed_upload: bool,
    /// The record that the node stores with the archive. `None` while the checkpoint is incomplete,
    /// and for a prefetch.
    #[n(4)]
    pub record: Option<PartRecord>,
    /// Whether this is a replica of a part whose checkpoint is still incomplete. The node then
    /// reports it with [`super::PartEvent::ReplicatedEarly`].
    #[n(5)]
    #[cbor(default)]
    pub is_early_replica: bool,
}

/// What a node does with an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum ArchiveDuty {
    /// Keep it, and serve it to other nodes.
    #[n(0)]
    Keep,
    /// Keep it, and upload it to durable storage.
    #[n(1)]
    Upload,
    /// Fetch it as a replica.
    #[n(2)]
    Replicate,
    /// Fetch it in advance, because this node is a spare. The node does not become a [`Holder`].
    #[n(3)]
    Prefetch,
}

/// Where the copies of a part are.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartLocation {
    /// The part.
    #[n(0)]
    pub id: PartId,
    /// The node that wrote the part. The durable copy is stored among this node's outputs.
    #[n(1)]
    pub origin: NodeId,
    /// The hash of its archive's manifest.
    #[n(2)]
    pub hash: Digest,
    /// The size of its archive.
    #[n(3)]
    pub size_bytes: u64,
    /// The reachable nodes that have it.
    #[n(4)]
    pub holders: Vec<Holder>,
    /// Whether durable storage has it.
    #[n(5)]
    pub is_durable: bool,
    /// The step of its checkpoint, for messages.
    #[n(6)]
    pub step: Option<u64>,
    /// Whether its durable copy is in the cluster's bucket.
    #[n(7)]
    pub is_in_bucket: bool,
    /// Its shared archives, which are in the same places.
    #[n(8)]
    #[cbor(default)]
    pub shared: Vec<SharedArchive>,
    /// Whether `hash` and `size_bytes` are those of one of the part's shared archives.
    #[n(9)]
    #[cbor(default)]
    pub is_shared: bool,
}

/// A node that has an archive.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Holder {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// Its name, for messages.
    #[n(1)]
    pub name: Box<str>,
    /// The host name or address of its agent.
    #[n(2)]
    pub address: String,
    /// The port of its agent; 0 if it does not listen.
    #[n(3)]
    pub port: u16,
}

/// What an attempt still waits for before its assignments may delete their checkpoint directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SaveStatus {
    /// Some ranks of the attempt still run, and may report a checkpoint.
    #[n(0)]
    RanksRunning,
    /// The last checkpoint is being copied.
    #[n(1)]
    Copying,
    /// Nothing is left to wait for, so the directories may be deleted.
    #[n(2)]
    Done,
}

/// Which checkpoint an attempt resumes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResumePlan {
    /// The checkpoint to resume from; `None` to start from the beginning.
    #[n(0)]
    pub checkpoint: Option<ResumePoint>,
    /// The step of a newer checkpoint that was skipped: it was safe, but has no reachable copy.
    #[n(1)]
    pub unavailable_step: Option<u64>,
    /// Whether the chosen checkpoint has become unreadable since the attempt was placed. The
    /// attempt then fails, because other nodes may have restored it already.
    #[n(2)]
    pub is_chosen_unavailable: bool,
    /// The task that `checkpoint.from` names, such as `job 5[3]`, if the attempt has no checkpoint
    /// of its own.
    #[n(3)]
    pub source: Option<String>,
    /// Why `checkpoint.from` provides no checkpoint. The attempt then fails, and the failure counts
    /// as the job's fault.
    #[n(4)]
    pub source_problem: Option<String>,
    /// Present while the attempt waits for the search that follows a restore, with a message for
    /// the user. The node then ignores the other fields, and requests the plan again.
    #[n(5)]
    pub wait_reason: Option<String>,
    /// The node keeps this in case a restore interrupts the attempt.
    #[n(6)]
    pub signed_attempt: Option<SignedAttempt>,
    /// The step of the last checkpoint that was skipped on the way to `checkpoint`, and the reason.
    #[n(7)]
    pub skipped_step: Option<(u64, SkipReason)>,
    /// Whether `source` has succeeded. Its outputs are then its own results, and are not restored.
    #[n(8)]
    #[cbor(default)]
    pub has_source_succeeded: bool,
}

impl ResumePlan {
    /// The plan of an attempt that must wait.
    #[must_use]
    pub fn waiting(reason: String) -> ResumePlan {
        ResumePlan { wait_reason: Some(reason), ..ResumePlan::default() }
    }
}

/// A checkpoint to resume from.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ResumePoint {
    /// Its path, relative to the checkpoint directory.
    #[n(0)]
    pub path: Box<str>,
    /// Its step.
    #[n(1)]
    pub step: u64,
    /// Its parts that have files, in the order of their assignments.
    #[n(2)]
    pub parts: Vec<PartLocation>,
    /// Whether it is a snapshot. `step` is then its number.
    #[n(3)]
    #[cbor(default)]
    pub is_snapshot: bool,
    /// The size of the gang that saved it; 0 if the coordinator is older than 0.24.0.
    #[n(4)]
    #[cbor(default)]
    pub node_count: u32,
}

impl State {
    /// What a node must do for managed checkpoints.
    #[must_use]
    pub fn checkpoint_work(&self, node: NodeId) -> NodeWork {
        let mut work = NodeWork::default();
        for task in self.checkpoints.tasks_of_node(node) {
            let Some(record) = self.checkpoints.tasks.get(&task) else { continue };
            self.add_assignment_work(&mut work, node, task, record);
            for checkpoint in &record.checkpoints {
                for (id, part) in checkpoint.identified_parts(task) {
                    work.archives.extend(self.archive_work(node, record, checkpoint, id, part));
                }
            }
        }
        let spare_of = self.nodes.get(node).and_then(|node| node.spare_of.as_ref());
        for allocation in spare_of.into_iter().flatten() {
            let Some((task, record)) = self.managed_task_of(*allocation) else { continue };
            let point = record.newest_safe().and_then(|newest| self.resume_point(task, newest));
            work.archives.extend(point.into_iter().flat_map(|point| point.parts).map(|location| {
                ArchiveWork {
                    location,
                    duty: ArchiveDuty::Prefetch,
                    blocks_vm_deletion: false,
                    has_failed_upload: false,
                    record: None,
                    is_early_replica: false,
                }
            }));
        }
        work
    }

    /// Which checkpoint an allocation's attempt resumes from; `None` unless the attempt has managed
    /// checkpoints.
    #[must_use]
    pub fn resume_plan(&self, allocation: AllocationId) -> Option<ResumePlan> {
        let (task, record) = self.managed_task_of(allocation)?;
        let attempt = record.attempt.as_ref()?;
        let chosen = attempt.resume_number.and_then(|number| record.checkpoint(number));
        let available = chosen.filter(|checkpoint| checkpoint.is_available(self));
        Some(ResumePlan {
            checkpoint: available.and_then(|checkpoint| self.resume_point(task, checkpoint)),
            unavailable_step: attempt.unavailable_step,
            is_chosen_unavailable: attempt.resume_number.is_some() && available.is_none(),
            skipped_step: record
                .checkpoints
                .iter()
                .take_while(|newer| Some(newer.number) > attempt.resume_number)
                .filter_map(|newer| newer.step().zip(newer.skip_reason()))
                .last(),
            ..ResumePlan::default()
        })
    }

    /// Whether any task of a job has a managed checkpoint to resume from.
    #[must_use]
    pub fn has_resumable_checkpoint(&self, job: JobId) -> bool {
        let mut records = self.checkpoints.tasks_of_job(job);
        records.any(|(_, record)| record.checkpoints.iter().any(ManagedCheckpoint::is_resumable))
    }

    /// The task that an allocation runs, with its record, if it has managed checkpoints.
    #[must_use]
    pub fn managed_task_of(&self, id: AllocationId) -> Option<(TaskId, &TaskCheckpoints)> {
        let allocation = self.allocations.get(id).filter(|_| !self.checkpoints.tasks.is_empty())?;
        // Tasks with checkpoints never run in chains, so the first task is the only one.
        let (index, _) = allocation.chain.tasks().next()?;
        let task = TaskId { job: allocation.job, index };
        Some((task, self.checkpoints.tasks.get(&task)?))
    }

    /// Adds the work for the assignments that a task's current attempt has on a node.
    fn add_assignment_work(
        &self,
        work: &mut NodeWork,
        node: NodeId,
        task: TaskId,
        record: &TaskCheckpoints,
    ) {
        let Some(attempt) = &record.attempt else { return };
        let allocation = &self.allocations[attempt.allocation];
        let incomplete = record.checkpoints.first().filter(|newest| !newest.is_complete);
        for (position, assignment) in (0..).zip(&allocation.assignments) {
            if assignment.node != node {
                continue;
            }
            let assignment_id = Allocation::assignment_id(attempt.allocation, assignment);
            let save_status = attempt.announced_status;
            let rounds = attempt.snapshot_rounds.as_ref().filter(|_| position > 0);
            let obsolete_directories = rounds.map(|rounds| rounds.deleted_directories.clone());
            work.assignments.push(ManagedAssignment {
                id: assignment_id,
                task,
                save_status,
                obsolete_directories: obsolete_directories
                    .clone()
                    .filter(|_| save_status != SaveStatus::RanksRunning),
            });
            let Some(checkpoint) = incomplete else { continue };
            let report = checkpoint.report.as_ref();
            // An assignment that had finished before the capture has no directory to read.
            if checkpoint.parts[position as usize].archive == Some(Archive::EMPTY) {
                continue;
            }
            // Of two assignments on the reporting node, either may have the files.
            let is_only_assignment_on_node =
                attempt.nodes.iter().filter(|other_node| **other_node == node).count() == 1;
            work.captures.push(CaptureRequest {
                obsolete_directories,
                kept_steps: attempt.kept_steps.clone().filter(|_| position > 0),
                part: PartId { task, attempt: attempt.number, number: checkpoint.number, position },
                assignment: assignment_id,
                report: report.cloned(),
                is_reporter: is_only_assignment_on_node
                    && report.is_some_and(|report| report.reporter == node),
                have_ranks_exited: save_status != SaveStatus::RanksRunning,
                has_succeeded: checkpoint.is_after_exit
                    && allocation.final_cause(self.feature_level).is_success(),
            });
        }
    }

    fn archive_work(
        &self,
        node: NodeId,
        record: &TaskCheckpoints,
        checkpoint: &ManagedCheckpoint,
        id: PartId,
        part: &Part,
    ) -> Option<ArchiveWork> {
        if !part.nodes().any(|other_node| other_node == node) {
            return None;
        }
        // The last holder, normally the replica's node, uploads the part. So the upload does not
        // load the origin's network, and continues if the origin is lost. But a node with a
        // late replica may be slow to upload it too.
        let is_late = part.late_replica_count.is_some();
        let mut holders = part.reachable_holders(self);
        let is_uploader = Some(node) == if is_late { holders.next() } else { holders.last() };
        let lacks_durable_copy = checkpoint.is_complete && part.durable.is_none();
        let is_upload_due = record.uploading_number == Some(checkpoint.number)
            || !checkpoint.is_safe && (part.skips_replica || is_late);
        let duty = if part.replica_target == Some(node) {
            ArchiveDuty::Replicate
        } else if lacks_durable_copy && is_upload_due && is_uploader {
            ArchiveDuty::Upload
        } else {
            ArchiveDuty::Keep
        };
        // While uploads fail, only the uploader's machine is kept from deletion, instead of the
        // machines of all holders.
        let blocks_vm_deletion =
            lacks_durable_copy && (is_uploader || !checkpoint.has_failed_upload);
        Some(ArchiveWork {
            location: self.part_location(id, part)?,
            duty,
            blocks_vm_deletion,
            has_failed_upload: checkpoint.has_failed_upload,
            record: self.part_record(id),
            is_early_replica: duty == ArchiveDuty::Replicate && !checkpoint.is_complete,
        })
    }

    /// Where the parts of a checkpoint are; `None` if nothing can resume from it.
    #[must_use]
    pub fn resume_point(
        &self,
        task: TaskId,
        checkpoint: &ManagedCheckpoint,
    ) -> Option<ResumePoint> {
        let report = checkpoint.report.as_ref()?;
        let parts = checkpoint.identified_parts(task);
        Some(ResumePoint {
            path: report.path.clone(),
            step: report.step,
            parts: parts.filter_map(|(id, part)| self.part_location(id, part)).collect(),
            is_snapshot: report.snapshot.is_some(),
            node_count: checkpoint.parts.len() as u32,
        })
    }

    /// Where the copies of a part are; `None` if it has no files.
    #[must_use]
    pub fn part_location(&self, id: PartId, part: &Part) -> Option<PartLocation> {
        let archive = part.archive.as_ref().filter(|_| part.has_files())?;
        let checkpoint = self.checkpoints.tasks.get(&id.task)?.checkpoint(id.number);
        let holders = part.reachable_holders(self).map(|holder| {
            let node = &self.nodes[holder];
            Holder {
                node: holder,
                name: node.name.clone(),
                address: node.inventory.address.clone(),
                port: node.inventory.peer_port().unwrap_or(0),
            }
        });
        Some(PartLocation {
            id,
            origin: part.origin,
            hash: archive.hash,
            size_bytes: archive.size_bytes,
            holders: holders.collect(),
            is_durable: part.durable.is_some(),
            is_in_bucket: part.durable == Some(super::DurableStorage::Bucket),
            step: checkpoint.and_then(ManagedCheckpoint::step),
            shared: archive.shared().to_vec(),
            is_shared: false,
        })
    }
}

impl TaskCheckpoints {
    /// What the current attempt still waits for; `None` if there is no such attempt.
    #[must_use]
    pub fn save_status(&self, state: &State) -> Option<SaveStatus> {
        let attempt = self.attempt.as_ref()?;
        let allocation = state.allocations.get(attempt.allocation)?;
        let newest_of_attempt =
            self.checkpoints.first().filter(|newest| newest.attempt == attempt.number);
        // A cancel frees the resources once the files are captured. The copies continue without
        // the attempt.
        let is_cancelled = allocation.stop_cause == Some(ExitCause::Cancelled);
        let must_wait_for_copy =
            newest_of_attempt.is_some_and(|newest| !is_cancelled || !newest.is_complete);
        Some(if !attempt.have_ranks_exited(allocation) {
            SaveStatus::RanksRunning
        } else if attempt.is_capture_due || must_wait_for_copy && self.is_copy_in_progress(state) {
            SaveStatus::Copying
        } else {
            SaveStatus::Done
        })
    }
}

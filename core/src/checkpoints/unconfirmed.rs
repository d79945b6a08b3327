//! Keeps a replica of a checkpoint's part on its node while the node's `Replicated` event may still
//! be committed.
//!
//! That event can be delayed. Meanwhile, the state may assign the replica to another node and then
//! back to this one, as when nodes are briefly `Suspect`. The state then accepts the old event, and
//! shows the checkpoint as safe. So the node must not delete a replica as soon as the node's *work*
//! (the [`NodeWork`] that the leader sends) omits that replica.
//!
//! The archives that a spare has prefetched are kept in the same way. A node that stops being a
//! spare is usually about to run the next attempt, which needs them.

use super::{ArchiveDuty, NodeWork};
use crate::limits::UNCONFIRMED_REPLICA_RETENTION_MS;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::TaskId;
use yard_common::image::Digest;

/// The archives that a node was asked to replicate, but whose replicas the leader has not yet
/// confirmed. The leader confirms a replica by changing the archive's duty to `Keep` or `Upload`.
#[derive(Debug, Default)]
pub struct UnconfirmedReplicas {
    /// For the hashes of each part, since when the work has omitted it; `None` while it is listed.
    /// A prefetched part also has its task.
    omitted_since_ms: BTreeMap<(Vec<Digest>, Option<TaskId>), Option<u64>>,
}

impl UnconfirmedReplicas {
    /// Records the node's current work, and forgets the replicas that have expired.
    pub fn update(&mut self, work: &NodeWork, now_ms: u64) {
        let prefetches = work.archives.iter().filter(|it| it.duty == ArchiveDuty::Prefetch);
        let renewed_tasks: BTreeSet<_> = prefetches.map(|it| Some(it.location.id.task)).collect();
        self.omitted_since_ms.retain(|(_, task), since_ms| {
            !renewed_tasks.contains(task)
                && now_ms < *since_ms.get_or_insert(now_ms) + UNCONFIRMED_REPLICA_RETENTION_MS
        });
        for archive in &work.archives {
            let hashes = archive.location.hashes().collect();
            match archive.duty {
                ArchiveDuty::Replicate => {
                    self.omitted_since_ms.insert((hashes, None), None);
                }
                ArchiveDuty::Keep | ArchiveDuty::Upload => {
                    self.omitted_since_ms.remove(&(hashes, None));
                }
                ArchiveDuty::Prefetch => {
                    self.omitted_since_ms.insert((hashes, Some(archive.location.id.task)), None);
                }
            }
        }
    }

    /// The hashes of the archives that the node must keep, even if its work omits them.
    pub fn hashes(&self) -> impl Iterator<Item = Digest> {
        self.omitted_since_ms.keys().flat_map(|(hashes, _)| hashes).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoints::{ArchiveWork, PartId, PartLocation};
    use yard_common::id::{AttemptNumber, JobId, NodeId};

    const HASH: Digest = Digest([7; 32]);
    const RETENTION_MS: u64 = UNCONFIRMED_REPLICA_RETENTION_MS;

    /// Updates `replicas` with work that lists the test's archive with `duty`, or omits the archive
    /// if `duty` is `None`. Returns whether the archive is then retained.
    fn is_retained_after(
        replicas: &mut UnconfirmedReplicas,
        duty: Option<ArchiveDuty>,
        now_ms: u64,
    ) -> bool {
        let task = TaskId { job: JobId(1), index: 0 };
        let location = PartLocation {
            id: PartId { task, attempt: AttemptNumber(1), number: 1, position: 0 },
            origin: NodeId(0),
            hash: HASH,
            size_bytes: 1,
            holders: Vec::new(),
            is_durable: false,
            step: None,
            is_in_bucket: false,
            shared: Vec::new(),
            is_shared: false,
        };
        let archive = duty.map(|duty| ArchiveWork {
            location,
            duty,
            blocks_vm_deletion: false,
            has_failed_upload: false,
            record: None,
            is_early_replica: false,
        });
        let work = NodeWork { archives: Vec::from_iter(archive), ..NodeWork::default() };
        replicas.update(&work, now_ms);
        replicas.hashes().eq([HASH])
    }

    #[test]
    fn a_withdrawn_replica_is_retained_from_the_time_of_its_withdrawal() {
        let mut replicas = UnconfirmedReplicas::default();
        let withdrawn_at_ms = 2 * RETENTION_MS;
        assert!(is_retained_after(&mut replicas, Some(ArchiveDuty::Replicate), 0));
        assert!(is_retained_after(&mut replicas, None, withdrawn_at_ms));
        assert!(is_retained_after(&mut replicas, None, withdrawn_at_ms + RETENTION_MS - 1));
        assert!(!is_retained_after(&mut replicas, None, withdrawn_at_ms + RETENTION_MS));
    }

    #[test]
    fn a_prefetched_archive_is_retained_until_it_expires_or_its_task_has_a_newer_one() {
        let mut replicas = UnconfirmedReplicas::default();
        let older = (vec![Digest([6; 32])], Some(TaskId { job: JobId(1), index: 0 }));
        replicas.omitted_since_ms.insert(older, None);
        assert!(is_retained_after(&mut replicas, Some(ArchiveDuty::Prefetch), 0));
        assert!(is_retained_after(&mut replicas, None, 1));
        assert!(!is_retained_after(&mut replicas, None, 1 + RETENTION_MS));
    }

    #[test]
    fn a_confirmed_replica_is_not_retained() {
        for duty in [ArchiveDuty::Keep, ArchiveDuty::Upload] {
            let mut replicas = UnconfirmedReplicas::default();
            assert!(is_retained_after(&mut replicas, Some(ArchiveDuty::Replicate), 0));
            assert!(!is_retained_after(&mut replicas, Some(duty), 1));
            assert!(!is_retained_after(&mut replicas, None, 2));
        }
    }
}

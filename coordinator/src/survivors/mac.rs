//! Authenticates the records that nodes store. Otherwise, after a restore, root on any node could
//! make a job of another user load a forged checkpoint.
//!
//! The key is the random id of the job's submit request: each backup that has the job has that id,
//! and nodes never receive it.

use minicbor::Encode;
use yard_common::id::{AllocationId, NodeId, RequestId};
use yard_common::image::Digest;
use yard_core::checkpoints::{PartRecord, SignedAttempt};
use yard_core::state::State;
use yard_runtime::digest::Sha256;

/// Adds the authentication code to a record, before it is sent to a node.
pub(crate) fn sign(state: &State, record: &mut PartRecord) {
    record.mac = state.jobs.get(record.id.task.job).map(|job| compute(job.request_id, record));
}

/// Whether a node has reported a record that no leader has signed. False if the state lacks the
/// job, since no such record is adopted.
pub(super) fn is_forged(state: &State, record: &PartRecord) -> bool {
    let job = state.job_of_record(record);
    job.is_some_and(|job| record.mac != Some(compute(job.request_id, record)))
}

/// The proof for `node` that it runs the attempt of an allocation.
pub(crate) fn signed_attempt(
    state: &State,
    id: AllocationId,
    node: NodeId,
) -> Option<SignedAttempt> {
    let attempt = state.unsigned_attempt(id, node)?;
    let key = state.jobs.get(attempt.task.job)?.request_id;
    Some(SignedAttempt { mac: Some(hash((key, attempt))), ..attempt })
}

/// Like [`is_forged`], for the proof of an attempt.
pub(super) fn is_attempt_forged(state: &State, attempt: &SignedAttempt) -> bool {
    let job = state.jobs.get(attempt.task.job);
    let job = job.filter(|job| job.submitted_at.wall_ms == attempt.job_submitted_wall_ms);
    let unsigned = SignedAttempt { mac: None, ..*attempt };
    job.is_some_and(|job| attempt.mac != Some(hash((job.request_id, unsigned))))
}

fn compute(key: RequestId, record: &PartRecord) -> Digest {
    let PartRecord { id, origin, archive, report, position_count, stored_part_count, .. } = record;
    hash((key, id, origin, archive, report, position_count, stored_part_count))
}

/// The encoding includes its own length, so a length extension gives no valid input.
fn hash(input: impl Encode<()>) -> Digest {
    let mut hasher = Sha256::default();
    hasher.update(&minicbor::to_vec(input).expect("writing to a vector cannot fail"));
    Digest(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::checkpoints::ARCHIVE;
    use crate::support::{TestCluster, single_task_job};
    use yard_common::id::{AttemptNumber, NodeId, TaskId};
    use yard_core::checkpoints::{Archive, PartId};

    #[test]
    fn only_an_unchanged_signed_record_is_accepted() {
        let mut cluster = TestCluster::new();
        let task = TaskId { job: cluster.submit(single_task_job()), index: 0 };
        let state = &cluster.state;
        let mut record = PartRecord {
            id: PartId { task, attempt: AttemptNumber(1), number: 1, position: 0 },
            origin: NodeId(0),
            archive: ARCHIVE,
            report: None,
            position_count: 1,
            stored_part_count: 1,
            job_submitted_wall_ms: state.jobs[task.job].submitted_at.wall_ms,
            mac: None,
        };
        assert!(is_forged(state, &record));
        sign(state, &mut record);
        assert!(!is_forged(state, &record));
        record.archive = Archive { hash: Digest([2; 32]), ..ARCHIVE };
        assert!(is_forged(state, &record));
    }

    #[test]
    fn an_attempt_is_not_accepted_for_another_node() {
        let mut cluster = TestCluster::new();
        let task = TaskId { job: cluster.submit(single_task_job()), index: 0 };
        let job = &cluster.state.jobs[task.job];
        let mut attempt = SignedAttempt {
            task,
            attempt: AttemptNumber(1),
            node: NodeId(0),
            position_count: 1,
            job_submitted_wall_ms: job.submitted_at.wall_ms,
            mac: None,
        };
        assert!(is_attempt_forged(&cluster.state, &attempt));
        attempt.mac = Some(hash((job.request_id, attempt)));
        assert!(!is_attempt_forged(&cluster.state, &attempt));
        assert!(is_attempt_forged(&cluster.state, &SignedAttempt { node: NodeId(1), ..attempt }));
    }
}

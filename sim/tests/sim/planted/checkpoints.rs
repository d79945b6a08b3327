//! Planted violations about managed checkpoints. A planted violation is a fabricated history that
//! an invariant must detect.

use super::*;
use yard_common::image::Digest;
use yard_core::checkpoints::*;
use yard_sim::managed_checkpoints::{ArchiveKey, Place};

planted! {
    "safe_checkpoints_survive": detects_safe_checkpoint_with_one_copy,
    "safe_checkpoints_survive": detects_deletion_of_the_last_copy,
    "safe_checkpoints_survive": detects_forgotten_checkpoint_with_a_surviving_copy,
    "checkpoint_work_announced": detects_changed_work_without_a_new_generation,
}

const TASK: TaskId = TaskId { job: JobId(1), index: 0 };
const ARCHIVE: ArchiveKey = ArchiveKey {
    part: PartId { task: TASK, attempt: AttemptNumber(1), number: 1, position: 0 },
    hash: Digest([1; 32]),
};

/// Returns a state that lists a safe checkpoint on nodes 0 and 1, and the checkers. In the
/// checkers' ground truth, only the first `copy_count` of those nodes have a copy.
fn safe_checkpoint(copy_count: usize) -> (State, Checkers) {
    let part = Part {
        origin: NodeId(0),
        archive: Some(Archive { hash: ARCHIVE.hash, entry_count: 1, ..Archive::EMPTY }),
        holders: vec![NodeId(0), NodeId(1)],
        replica_target: None,
        skips_replica: false,
        replica_due_at_ms: None,
        late_replica_count: None,
        durable: None,
    };
    let report = ReportedCheckpoint {
        snapshot: None,
        path: "step-1".into(),
        step: 1,
        reporter: NodeId(0),
        wall_ms: 0,
        absent_positions: BTreeSet::new(),
    };
    let checkpoint = ManagedCheckpoint {
        number: 1,
        attempt: AttemptNumber(1),
        report: Some(report),
        parts: vec![part],
        is_complete: true,
        is_safe: true,
        has_failed_upload: false,
        was_bypassed: false,
        is_after_exit: false,
        load_failure_count: None,
        copy_duration_ms: None,
    };
    let mut state = TestCluster::new().state;
    let record = TaskCheckpoints { checkpoints: vec![checkpoint], ..TaskCheckpoints::default() };
    state.checkpoints.tasks.insert(TASK, record);
    state.checkpoints.by_node.insert((NodeId(0), TASK), ());
    let mut checkers = Checkers::with_leader();
    for machine_index in 0..copy_count {
        checkers.truth.checkpoint_copies.add(Place::Machine(machine_index), ARCHIVE);
    }
    (state, checkers)
}

fn detects_safe_checkpoint_with_one_copy() -> MaybeViolation {
    let (state, mut checkers) = safe_checkpoint(1);
    checkers.observe_events(vec![], &state)
}

fn detects_deletion_of_the_last_copy() -> MaybeViolation {
    let (state, mut checkers) = safe_checkpoint(2);
    // A fault destroys one copy, which is allowed. The cluster then deletes the other.
    checkers.truth.checkpoint_copies.destroy(Place::Machine(0), ARCHIVE);
    assert_eq!(checkers.observe_events(vec![], &state), None);
    checkers
        .truth
        .checkpoint_copies
        .delete_unless(Place::Machine(1), /* is_needed */ |_| false);
    checkers.observe_events(vec![], &state)
}

fn detects_forgotten_checkpoint_with_a_surviving_copy() -> MaybeViolation {
    let forget_after_destroying = |destroyed_count| {
        let (mut state, mut checkers) = safe_checkpoint(2);
        assert_eq!(checkers.observe_events(vec![], &state), None);
        for machine_index in 0..destroyed_count {
            checkers.truth.checkpoint_copies.destroy(Place::Machine(machine_index), ARCHIVE);
        }
        state.checkpoints = CheckpointCatalog::default();
        // Without a new generation, the change would violate `checkpoint_work_announced` too.
        state.nodes[NodeId(0)].generation.0 += 1;
        checkers.observe_events(vec![], &state)
    };
    assert_eq!(forget_after_destroying(2), None);
    forget_after_destroying(1)
}

fn detects_changed_work_without_a_new_generation() -> MaybeViolation {
    let (mut state, mut checkers) = safe_checkpoint(2);
    assert_eq!(checkers.observe_events(vec![], &state), None);
    // This flag is part of the checkpoint work that the leader sends to the nodes.
    state.checkpoints.tasks.get_mut(&TASK).expect("a record").checkpoints[0].has_failed_upload =
        true;
    checkers.observe_events(vec![], &state)
}

//! A slow node does not keep a checkpoint from becoming safe.

use super::*;

/// Longer than the replica of a small part may take.
const LATE_MS: u64 = 6_000;

/// A job on `A` whose first checkpoint has waited too long for its replica on `B`.
fn with_late_replica() -> Training {
    let mut training = Training::new(3, &[A]);
    training.report_step(1);
    training.capture();
    assert_eq!((training.replica_target(), training.duties(A)), (Some(B), vec![ArchiveDuty::Keep]));
    training.cluster.advance_time(LATE_MS);
    assert_eq!(training.duties(A), [ArchiveDuty::Upload]);
    assert_eq!(training.duties(B), [ArchiveDuty::Replicate]);
    training
}

#[test]
fn the_upload_overtakes_a_late_replica_and_later_replicas_avoid_its_node() {
    let mut training = with_late_replica();
    training.upload();
    assert_eq!((training.states().as_str(), training.shown_step()), ("1:durable", Some(1)));
    assert_eq!(training.duties(B), []);
    training.report_step(2);
    training.capture();
    assert_eq!(training.replica_target(), Some(C));
}

#[test]
fn a_late_replica_that_finishes_first_does_not_restart_the_upload() {
    let mut training = with_late_replica();
    training.replicate();
    assert_eq!(training.states(), "1:safe");
    assert_eq!(training.duties(A), [ArchiveDuty::Upload]);
    assert_eq!(training.duties(B), [ArchiveDuty::Keep]);
}

#[test]
fn while_the_upload_fails_a_late_replica_moves_twice_and_no_newer_save_replaces_it() {
    let mut training = with_late_replica();
    training.report_part_event(A, 0, storage_full());
    assert_eq!(training.replica_target(), Some(C));
    training.report_step(2);
    training.cluster.advance_time(LATE_MS);
    let last_target = training.replica_target();
    training.cluster.advance_time(LATE_MS);
    training.cluster.advance_time(LATE_MS);
    assert_eq!((training.replica_target(), training.states()), (last_target, "1:complete".into()));
    training.replicate();
    assert_eq!(training.shown_step(), Some(1));
}

//! Snapshots of `checkpoint.path` (docs/adr/checkpoints.md).

use super::*;
use Evidence::{Partial, Repeated, Unconfirmed};
use yard_common::image::Digest;
use yard_core::state::TaskPhase;

const INTERVAL_MS: u64 = 100_000;
const ERROR: ExitCause = ExitCause::Exited(1);

fn save(evidence: Evidence, save_count: u64) -> NodeSave {
    NodeSave {
        path: "out/ckpt.pt".into(),
        evidence,
        age_ms: 0,
        interval_ms: Some(INTERVAL_MS),
        needs_declaration: false,
        save_count,
        resume_check: None,
    }
}

fn support_snapshots(cluster: &mut TestCluster, node: NodeId) {
    cluster.support_managed_checkpoints(node);
    cluster.update_inventory(node, |inventory| {
        let name = capability::SNAPSHOTS.into();
        let snapshots = Capability { name, details: "".into(), unavailable_reason: None };
        let mut capabilities = inventory.capabilities.take().unwrap_or_default().into_vec();
        capabilities.insert(2, snapshots);
        inventory.capabilities = Some(capabilities.into());
    });
}

fn job_with_snapshots(node_count: u32) -> CompiledJob {
    let mut compiled = with_managed_checkpoints(gang_of(node_count, 1));
    let capabilities = compiled.shape.selector.required_capabilities.get_or_insert_default();
    capabilities.insert(1, capability::SNAPSHOTS.into());
    compiled
}

pub(super) fn send(cluster: &mut TestCluster, node: NodeId, event: CheckpointEvent) {
    let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
    cluster.apply_ok(Actor::Node(node), command);
}

fn announce(cluster: &mut TestCluster, node: NodeId, allocation: AllocationId, sequence: u64) {
    let assignment = AssignmentId { allocation, group_index: 0 };
    send(cluster, node, CheckpointEvent::SaveSettled { assignment, sequence, has_exited: false });
}

fn capture(cluster: &mut TestCluster, node: NodeId, sequence: u64, save: NodeSave) {
    let part = cluster.state.checkpoint_work(node).captures[0].part;
    let part_save =
        PartSave { sequence, save: Some(save), deleted_directories: vec!["out/step-1".into()] };
    send(cluster, node, CheckpointEvent::SnapshotCaptured(part, ARCHIVE, part_save));
}

/// Adds a task with a complete snapshot, and one that is being captured.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let node = cluster.join_node("snapshots", NODE_CPU_COUNT, NO_GPUS);
    support_snapshots(cluster, node);
    let job = cluster.submit(job_with_snapshots(1));
    let holds = cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect();
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    announce(cluster, node, allocation, 1);
    let resume_check = Some(ResumeCheck::Loaded);
    capture(cluster, node, 1, NodeSave { resume_check, ..save(Repeated, 2) });
    let record = cluster.state.checkpoints.tasks.get_mut(&TaskId { job, index: 0 }).unwrap();
    record.start_over = Some(StartOver { attempt: AttemptNumber(1), number: 1 });
    record.checkpoints[0].load_failure_count = Some(1);
    record.attempt.as_mut().unwrap().kept_steps = Some(vec![1]);
}

impl Training {
    fn with_snapshots(gang: &[NodeId]) -> Training {
        let mut training = Training::queued(3, gang_of(1, 1));
        training
            .cluster
            .apply_job_command(JobCommand::Hold { job: training.task.job, reason: String::new() });
        [A, B, C].into_iter().for_each(|node| support_snapshots(&mut training.cluster, node));
        training.task.job = training.cluster.submit(job_with_snapshots(gang.len() as u32));
        training.start_attempt(gang);
        training
    }

    /// Takes a durable snapshot of a single node.
    fn snapshot(&mut self, save: NodeSave) {
        let sequence = self.record().last_number + 1;
        announce(&mut self.cluster, A, self.allocation, sequence);
        capture(&mut self.cluster, A, sequence, save);
        self.replicate();
        self.upload();
    }

    pub(super) fn end_attempt(&mut self, cause: ExitCause) {
        self.report_exit(A, cause, NO_FINAL_FILES);
        self.reap();
    }

    /// Requeues the task, and returns the plan of its next attempt.
    pub(super) fn restart(&mut self) -> ResumePlan {
        self.requeue();
        self.end_attempt(SUCCESS);
        self.start_attempt(&[A])
    }

    pub(super) fn phase(&self) -> TaskPhase {
        self.cluster.state.jobs[self.task.job].tasks.get(0).unwrap().phase
    }
}

fn resume_number(plan: &ResumePlan) -> Option<u64> {
    plan.checkpoint.as_ref().map(|point| point.step)
}

#[test]
fn a_snapshot_waits_for_a_late_node_and_is_taken_once() {
    let mut training = Training::with_snapshots(&[A, B]);
    let allocation = training.allocation;
    announce(&mut training.cluster, A, allocation, 2);
    capture(&mut training.cluster, A, 2, save(Repeated, 2));
    capture(&mut training.cluster, B, 1, NodeSave { age_ms: INTERVAL_MS, ..save(Unconfirmed, 1) });
    assert_eq!(training.states(), "1:reported");
    announce(&mut training.cluster, B, allocation, 2);
    capture(&mut training.cluster, B, 2, save(Repeated, 2));
    training.replicate();
    assert_eq!((training.states(), training.shown_step()), ("1:safe".into(), Some(1)));
    announce(&mut training.cluster, A, allocation, 3);
    let obsolete = [A, B].map(|node| training.work(node).captures[0].obsolete_directories.clone());
    assert_eq!(obsolete, [None, Some(vec!["out/step-1".into()])]);
}

#[test]
fn a_partial_snapshot_is_kept_but_replaces_no_other() {
    let mut training = Training::with_snapshots(&[A]);
    (1..=3).for_each(|count| training.snapshot(save(Repeated, count)));
    for _ in 0..2 {
        training.snapshot(NodeSave { age_ms: SAVE_PAUSE_MS_MAX, ..save(Partial, 4) });
    }
    assert_eq!(training.states(), "5:durable 3:durable 2:durable 1:durable");
    let plan = training.restart();
    assert_eq!((resume_number(&plan), plan.unavailable_step), (Some(3), None));
    assert_eq!(plan.skipped_step, Some((5, SkipReason::Partial)));
}

#[test]
fn a_snapshot_that_fails_twice_gives_way_to_the_previous_one_without_using_a_retry() {
    let mut training = Training::with_snapshots(&[A]);
    (1..=2).for_each(|count| training.snapshot(save(Repeated, count)));
    let mut numbers = vec![resume_number(&training.restart())];
    for _ in 0..2 {
        training.end_attempt(ERROR);
        numbers.push(resume_number(&training.start_attempt(&[A])));
    }
    assert_eq!(numbers, [Some(2), Some(2), Some(1)]);
    training.end_attempt(ERROR);
    assert_eq!(training.phase(), TaskPhase::Failed, "finished saves are not discarded");
    let for_retry = training.record().best_available(&training.cluster.state);
    assert_eq!(for_retry.and_then(ManagedCheckpoint::step), Some(2));
}

#[test]
fn a_job_whose_only_save_does_not_load_fails_and_keeps_it() {
    let mut training = Training::with_snapshots(&[A]);
    training.snapshot(save(Unconfirmed, 1));
    training.restart();
    training.end_attempt(ERROR);
    assert_eq!(training.phase(), TaskPhase::Failed);
    let for_retry = training.record().best_available(&training.cluster.state);
    assert_eq!(for_retry.and_then(ManagedCheckpoint::step), Some(1));
}

#[test]
fn a_failure_after_a_save_is_not_blamed_on_the_snapshot() {
    let mut training = Training::with_snapshots(&[A]);
    (1..=2).for_each(|count| training.snapshot(save(Repeated, count)));
    training.restart();
    training.snapshot(save(Repeated, 3));
    training.end_attempt(ERROR);
    assert_eq!(training.phase(), TaskPhase::Failed);
}

#[test]
fn with_auto_resume_a_snapshot_earns_a_retry_unless_a_crash_handler_saved_it() {
    for (save_count, age_ms, is_retried) in [(2, 0, true), (1, 6_000, true), (1, 500, false)] {
        let mut training = Training::with_snapshots(&[A]);
        let job = training.task.job;
        training.cluster.state.jobs[job].compiled.make_mut().auto_resume_marker = Some(true);
        training.cluster.advance_time(INTERVAL_MS);
        training.snapshot(NodeSave { age_ms, ..save(Repeated, save_count) });
        training.end_attempt(ERROR);
        let error = watchdog::error_at(yard_core::watchdog::ErrorKind::Program, 45, A);
        training.cluster.conclude(job, training.allocation, error);
        assert_eq!(training.phase() == TaskPhase::Queued, is_retried, "{save_count}, {age_ms}");
    }
}

#[test]
fn the_most_advanced_snapshot_is_kept_if_attempts_start_over() {
    let mut training = Training::with_snapshots(&[A]);
    training.snapshot(save(Repeated, 50));
    let resume_check = Some(ResumeCheck::StartedOver);
    for _ in 0..2 {
        training.restart();
        (1..=3).for_each(|count| {
            training.snapshot(NodeSave { resume_check, ..save(Repeated, count) })
        });
    }
    assert_eq!(training.states(), "7:durable 6:durable 5:durable 1:durable");
    let start_over = StartOver { attempt: AttemptNumber(2), number: 1 };
    assert_eq!(training.record().start_over, Some(start_over));
}

#[test]
fn a_stop_waits_for_a_save_that_finishes_after_its_request() {
    let mut training = Training::with_snapshots(&[A]);
    training.requeue();
    let is_waiting = |training: &Training| {
        training.cluster.state.allocations[training.allocation].checkpoint_wait().is_some()
    };
    training.snapshot(NodeSave { age_ms: 5_000, ..save(Repeated, 1) });
    assert!(is_waiting(&training));
    training.snapshot(save(Repeated, 2));
    assert!(!is_waiting(&training));
}

#[test]
fn further_snapshots_of_one_save_evict_no_earlier_save() {
    let mut training = Training::with_snapshots(&[A]);
    [1, 2, 2, 2].into_iter().for_each(|count| training.snapshot(save(Repeated, count)));
    assert_eq!(training.states(), "4:durable 1:durable");
}

#[test]
fn a_job_that_is_protected_while_it_runs_resumes_from_a_snapshot() {
    let mut training = Training::queued(3, gang_of(1, 1));
    let cluster = &mut training.cluster;
    cluster.apply_job_command(JobCommand::Hold { job: training.task.job, reason: String::new() });
    let job = cluster.submit(gang_of(1, 1));
    let allocation = cluster.place(job, TaskRange::one(0), &[A]);
    cluster.report(A, allocation, ReportKind::Ready);
    cluster.report_started(A, allocation, ONE_TASK);
    let policy = yard_core::job::CheckpointPolicy { wait_ms: 0, total_wait_ms_max: 60_000 };
    let revision = cluster.state.jobs[job].revision;
    cluster.apply_job_command(JobCommand::Protect { job, revision, spec: "{}".into(), policy });
    assert_eq!(cluster.state.checkpoint_work(A).assignments.len(), 1);

    (training.task.job, training.allocation, training.nodes) = (job, allocation, vec![A]);
    announce(&mut training.cluster, A, allocation, 1);
    capture(&mut training.cluster, A, 1, save(Unconfirmed, 1));
    training.upload();
    training.cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
    training.end_attempt(ExitCause::Signaled(15));
    assert_eq!(training.start_attempt(&[B]).checkpoint.map(|point| point.step), Some(1));
}

#[test]
fn earlier_saves_do_not_delay_the_newest_because_its_replica_goes_to_a_node_that_has_them() {
    let mut training = Training::with_snapshots(&[A]);
    // Each save is a shared archive, whose hash consists of its number.
    let target_for = |training: &mut Training, sequence: u64, saves: &[u8]| {
        announce(&mut training.cluster, A, training.allocation, sequence);
        let to_archive = |it: &u8| SharedArchive { hash: Digest([*it; 32]), size_bytes: 1 << 30 };
        let archive = Archive { shared: Some(saves.iter().map(to_archive).collect()), ..ARCHIVE };
        let part = training.work(A).captures[0].part;
        let save = Some(save(Evidence::Repeated, sequence));
        let part_save = PartSave { sequence, save, ..PartSave::default() };
        send(&mut training.cluster, A, CheckpointEvent::SnapshotCaptured(part, archive, part_save));
        training.replica_target().unwrap()
    };
    // B is the first choice, but its disk is too small at first.
    let set_disk = |training: &mut Training, node, bytes| {
        training.cluster.update_inventory(node, |inventory| inventory.amounts.disk_bytes = bytes)
    };
    set_disk(&mut training, B, 1);
    set_disk(&mut training, C, 1 << 40);
    assert_eq!(target_for(&mut training, 1, &[10]), C);
    training.replicate();
    set_disk(&mut training, B, 1 << 40);
    assert_eq!(target_for(&mut training, 2, &[10, 20]), C);
    training.replicate();
    assert_eq!(target_for(&mut training, 3, &[30]), B, "C has none of its files");
}

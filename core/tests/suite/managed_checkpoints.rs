//! Managed checkpoints: their capture, copies, retention and restore (docs/adr/checkpoints.md).
//! After each command, the test cluster also checks that every node whose work has changed was
//! notified.

mod expiry;
mod formats;
mod large;
mod late_replicas;
mod snapshots;

pub(crate) use snapshots::add_sample_records as add_snapshot_records;

use crate::support::checkpoints::*;
use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::agent::{AssignmentId, ReportKind};
use yard_core::checkpoints::*;
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::feature;
use yard_core::job::{CompiledJob, GangSizing};
use yard_core::limits::*;

// The ids of the first four nodes that join.
const A: NodeId = NodeId(0);
const B: NodeId = NodeId(1);
const C: NodeId = NodeId(2);
const D: NodeId = NodeId(3);
const SUCCESS: ExitCause = ExitCause::Exited(0);
// For `Training::report_exit`: whether the node has *final files*. These are files that no
// checkpoint contains when the ranks exit, such as the final model.
const FINAL_FILES: bool = true;
const NO_FINAL_FILES: bool = false;

/// A cluster with one task that has managed checkpoints.
struct Training {
    cluster: TestCluster,
    task: TaskId,
    allocation: AllocationId,
    /// The nodes that run the current attempt.
    nodes: Vec<NodeId>,
}

impl Training {
    /// A job that runs on `gang`, in a cluster of `node_count` nodes.
    fn new(node_count: u32, gang: &[NodeId]) -> Training {
        let mut training = Training::queued(node_count, gang_of(gang.len() as u32, 1));
        training.start_attempt(gang);
        training
    }

    /// A job that is not placed yet, in a cluster of `node_count` nodes.
    fn queued(node_count: u32, compiled: CompiledJob) -> Training {
        let mut cluster = TestCluster::new();
        for index in 0..node_count {
            let node = cluster.join_node(&format!("n{index}"), NODE_CPU_COUNT, NO_GPUS);
            cluster.support_managed_checkpoints(node);
        }
        let task = TaskId { job: cluster.submit(with_managed_checkpoints(compiled)), index: 0 };
        Training { cluster, task, allocation: AllocationId(0), nodes: Vec::new() }
    }

    /// Waits for any back-off, and starts an attempt. Returns its resume plan.
    fn start_attempt(&mut self, nodes: &[NodeId]) -> ResumePlan {
        let cluster = &mut self.cluster;
        cluster.advance_time(600_000);
        let allocation = cluster.place(self.task.job, TaskRange::one(self.task.index), nodes);
        let assignments = cluster.state.allocations[allocation].assignments.iter();
        self.nodes = assignments.map(|assignment| assignment.node).collect();
        self.allocation = allocation;
        for node in &self.nodes {
            cluster.report(*node, allocation, ReportKind::Ready);
        }
        self.nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
        cluster.state.resume_plan(allocation).unwrap()
    }

    fn record(&self) -> &TaskCheckpoints {
        self.cluster.state.checkpoints.tasks.get(&self.task).unwrap()
    }

    /// The step and state of each checkpoint, newest first. The label `files` replaces the step of
    /// a checkpoint that has only final files. The state `reported` means that the checkpoint is
    /// not completely captured yet.
    fn states(&self) -> String {
        let describe = |checkpoint: &ManagedCheckpoint| {
            let step = checkpoint.step().map_or("files".into(), |step| step.to_string());
            let state = match checkpoint {
                _ if checkpoint.is_durable() => "durable",
                _ if checkpoint.is_safe => "safe",
                _ if checkpoint.is_complete => "complete",
                _ => "reported",
            };
            format!("{step}:{state}")
        };
        self.record().checkpoints.iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    /// The step that clients show as the task's last checkpoint.
    fn shown_step(&self) -> Option<u64> {
        let job = &self.cluster.state.jobs[self.task.job];
        job.checkpoint_of(self.task.index).map(|checkpoint| checkpoint.step)
    }

    fn problem(&self) -> Option<CheckpointProblem> {
        self.record().warning.clone().map(|warning| warning.problem)
    }

    fn work(&self, node: NodeId) -> NodeWork {
        self.cluster.state.checkpoint_work(node)
    }

    fn duties(&self, node: NodeId) -> Vec<ArchiveDuty> {
        self.work(node).archives.iter().map(|archive| archive.duty).collect()
    }

    fn save_status(&self, node: NodeId) -> SaveStatus {
        self.work(node).assignments[0].save_status
    }

    fn replica_target(&self) -> Option<NodeId> {
        self.record().checkpoints[0].parts[0].replica_target
    }

    /// Reports, from the attempt's first node, that the job has saved a checkpoint at `step`.
    fn report_step(&mut self, step: u64) {
        let is_for_planned_stop = true;
        let report = checkpoint_report(step, is_for_planned_stop);
        self.cluster.report(self.nodes[0], self.allocation, report);
    }

    /// Reports, from `node`, an event of one part of the newest checkpoint. `position` selects the
    /// part: it is the gang position of the part's *origin*, the node that wrote its files.
    fn report_part_event(&mut self, node: NodeId, position: usize, event: PartEvent) {
        let (id, _) =
            self.record().checkpoints[0].identified_parts(self.task).nth(position).unwrap();
        self.cluster.apply_ok(Actor::Node(node), part_event_command(node, id, event));
    }

    /// Lets the nodes finish the work of one kind that is due now.
    fn complete_work(&mut self, is_selected: fn(&PartEvent) -> bool) {
        let mut events = self.cluster.due_part_events();
        events.retain(|(_, _, event)| is_selected(event));
        assert!(!events.is_empty(), "no such work is due: {}", self.states());
        for (node, part, event) in events {
            self.cluster.apply_ok(Actor::Node(node), part_event_command(node, part, event));
        }
    }

    fn capture(&mut self) {
        self.complete_work(|event| matches!(event, PartEvent::Captured(_)));
    }

    fn replicate(&mut self) {
        self.complete_work(|event| *event == PartEvent::Replicated);
    }

    fn upload(&mut self) {
        self.complete_work(|event| matches!(event, PartEvent::Uploaded(_)));
    }

    fn save_safe(&mut self, step: u64) {
        self.report_step(step);
        self.capture();
        self.replicate();
    }

    fn save_durable(&mut self, step: u64) {
        self.save_safe(step);
        self.upload();
    }

    fn report_exit(&mut self, node: NodeId, cause: ExitCause, has_new_files: bool) {
        self.cluster.report_exited(node, self.allocation, cause);
        let assignment = AssignmentId { allocation: self.allocation, group_index: 0 };
        let event =
            CheckpointEvent::RanksExited { assignment, has_new_files, deleted_directories: None };
        let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
        self.cluster.apply_ok(Actor::Node(node), command);
    }

    fn reap(&mut self) {
        self.nodes.iter().for_each(|node| self.cluster.report_reaped(*node, self.allocation));
    }

    fn requeue(&mut self) {
        self.cluster.apply_job_command(JobCommand::Requeue { job: self.task.job, tasks: None });
    }

    fn apply_as_admin(&mut self, command: NodeCommand) {
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Node(command));
    }

    fn destroy_node(&mut self, node: NodeId) {
        self.cluster.mark_lost(node);
        self.apply_as_admin(NodeCommand::ConfirmDead(node));
        self.apply_as_admin(NodeCommand::Remove(node));
    }

    fn restore_backup(&mut self) {
        let incarnation = Incarnation(self.cluster.state.incarnation.0 + 1);
        let restore = ClusterCommand::Restored { incarnation, backup_age_ms: 60_000 };
        self.cluster.apply_ok(Actor::Leader, Command::Cluster(restore));
    }
}

/// The step that a plan resumes from, and the newer step that it cannot read.
fn resume_and_unavailable_steps(plan: &ResumePlan) -> (Option<u64>, Option<u64>) {
    (plan.checkpoint.as_ref().map(|point| point.step), plan.unavailable_step)
}

/// The capture of a part with `rank_file_count` of the 4 rank files that the checkpoint needs.
fn captured_rank_files(rank_file_count: u32) -> PartEvent {
    PartEvent::Captured(Archive { rank_file_count, required_rank_file_count: 4, ..ARCHIVE })
}

fn storage_full() -> PartEvent {
    PartEvent::UploadFailed { is_full: true, cause: "full".into() }
}

/// The loss of the copy on the node `holder`, or of the durable copy if `holder` is `None`.
fn copy_lost(holder: Option<NodeId>) -> PartEvent {
    PartEvent::CopyLost { holder, cause: "damaged".into() }
}

/// Adds the records of a managed checkpoint in each state to the sample state of `schema.rs`.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let nodes = ["m0", "m1"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    nodes.iter().for_each(|node| cluster.support_managed_checkpoints(*node));
    let job = cluster.submit(with_managed_checkpoints(gang_of(2, 1)));
    let holds = cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect();
    let allocation = cluster.place(job, TaskRange::one(0), &nodes);
    // The placement's plan has replaced the holds, so restore them.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    // Step 1 is captured, replicated and uploaded, step 2 is captured and replicated, and step 3 is
    // only reported.
    for (step, stage_count) in [(1, 3), (2, 2), (3, 0)] {
        let is_for_planned_stop = false;
        cluster.report(nodes[0], allocation, checkpoint_report(step, is_for_planned_stop));
        for _ in 0..stage_count {
            for (node, part, event) in cluster.due_part_events() {
                cluster.apply_ok(Actor::Node(node), part_event_command(node, part, event));
            }
        }
    }
    let is_upload = |(_, _, event): &(_, _, PartEvent)| matches!(event, PartEvent::Uploaded(_));
    let (node, part, _) = cluster.due_part_events().into_iter().find(is_upload).unwrap();
    cluster.apply_ok(Actor::Node(node), part_event_command(node, part, storage_full()));
}

#[test]
fn a_checkpoint_is_the_union_of_the_gangs_parts() {
    let mut training = Training::new(4, &[A, B, C]);
    training.report_step(10);
    let is_reporter = [A, B, C].map(|node| training.work(node).captures[0].is_reporter);
    assert_eq!(is_reporter, [true, false, false]);
    training.report_part_event(A, 0, PartEvent::Captured(ARCHIVE));
    training.report_part_event(B, 1, PartEvent::Captured(Archive { entry_count: 0, ..ARCHIVE }));
    // Only a part's origin can capture it.
    training.report_part_event(A, 2, PartEvent::Captured(ARCHIVE));
    assert_eq!(training.states(), "10:reported");
    training.report_part_event(C, 2, PartEvent::Captured(ARCHIVE));
    training.report_part_event(B, 0, PartEvent::Replicated);
    assert_eq!((training.states(), training.shown_step()), ("10:complete".into(), None));
    training.report_part_event(A, 2, PartEvent::Replicated);
    assert_eq!((training.states(), training.shown_step()), ("10:safe".into(), Some(10)));

    training.cluster.mark_lost(A);
    [B, C].into_iter().for_each(|node| training.cluster.report_reaped(node, training.allocation));
    let parts = training.start_attempt(&[B, C, D]).checkpoint.unwrap().parts;
    let sources = parts.iter().map(|part| (part.id.position, part.holders[0].node));
    assert_eq!(sources.collect::<Vec<_>>(), [(0, B), (2, C)]);
}

#[test]
fn a_checkpoint_is_complete_only_with_the_files_of_every_rank() {
    let mut training = Training::new(2, &[A, B]);
    training.report_step(10);
    training.report_part_event(A, 0, captured_rank_files(2));
    training.report_part_event(B, 1, captured_rank_files(1));
    assert_eq!(training.states(), "10:reported");
    training.report_part_event(B, 1, captured_rank_files(2));
    assert_eq!(training.states(), "10:complete");
}

#[test]
fn missing_rank_files_block_neither_the_next_checkpoint_nor_the_end_of_the_attempt() {
    let mut training = Training::new(2, &[A]);
    training.report_step(10);
    training.report_part_event(A, 0, captured_rank_files(3));
    training.report_step(20);
    training.report_part_event(A, 0, captured_rank_files(3));
    assert_eq!(training.states(), "20:reported");
    // The files are captured once more after the exit.
    training.report_exit(A, ExitCause::Exited(1), NO_FINAL_FILES);
    assert_eq!(training.save_status(A), SaveStatus::Copying);
    training.report_part_event(A, 0, captured_rank_files(3));
    assert_eq!((training.states(), training.save_status(A)), ("".into(), SaveStatus::Done));
    assert_eq!(training.problem(), Some(CheckpointProblem::RankFilesMissing));
}

#[test]
fn the_replica_and_the_upload_skip_to_the_newest_checkpoint_independently() {
    let mut training = Training::new(2, &[A]);
    [10, 20, 30].into_iter().for_each(|step| training.report_step(step));
    training.capture();
    training.replicate();
    assert_eq!(training.states(), "30:reported 10:safe");
    training.capture();
    training.replicate();
    training.save_safe(40);
    assert_eq!(training.states(), "40:safe 10:safe", "the upload of step 10 continues");
    training.upload();
    assert_eq!(training.states(), "40:safe 10:durable");
    assert_eq!(training.duties(A), [ArchiveDuty::Keep]);
    assert_eq!(training.duties(B), [ArchiveDuty::Upload]);
}

#[test]
fn the_replica_goes_to_another_zone_or_else_another_rack() {
    let target_with = |racks_and_zones: [(&str, &str); 4]| {
        let mut training = Training::new(4, &[A, B]);
        for (node, (rack, zone)) in [A, B, C, D].into_iter().zip(racks_and_zones) {
            let labels = vec![("rack".into(), rack.into()), ("zone".into(), zone.into())];
            training.cluster.update_inventory(node, |inventory| inventory.labels = labels);
        }
        training.report_step(10);
        training.capture();
        training.replica_target()
    };
    assert_eq!(target_with([("1", "x"), ("1", "x"), ("2", "x"), ("1", "y")]), Some(D));
    assert_eq!(target_with([("1", "x"), ("1", "x"), ("2", "x"), ("1", "x")]), Some(C));
    assert_eq!(target_with([("1", "x"); 4]), Some(B), "a node of the gang is best among equals");
}

#[test]
fn the_replica_moves_if_its_target_drains_or_is_lost() {
    let mut training = Training::new(3, &[A]);
    training.report_step(10);
    training.capture();
    assert_eq!(training.replica_target(), Some(B));
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    training.apply_as_admin(NodeCommand::Drain { node: B, schedule });
    assert_eq!(training.replica_target(), Some(C));
    training.cluster.mark_lost(C);
    assert_eq!(training.duties(A), [ArchiveDuty::Upload], "no node is left for a replica");
    training.upload();
    assert_eq!(training.shown_step(), Some(10));
}

#[test]
fn a_spare_prefetches_the_safe_checkpoint_until_it_is_released() {
    let sizing = Some(GangSizing { spare_count: 1, ..GangSizing::default() });
    let mut training = Training::queued(4, CompiledJob { sizing, ..gang_of(3, 1) });
    training.start_attempt(&[A, B, C]);
    training.save_durable(10);
    let prefetch_count = |training: &Training, node| {
        training.duties(node).into_iter().filter(|duty| *duty == ArchiveDuty::Prefetch).count()
    };
    assert_eq!(prefetch_count(&training, C), 2);
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    training.apply_as_admin(NodeCommand::Drain { node: C, schedule });
    let assignments = vec![AssignmentChoice { node: D, group_index: 0, gpus: whole_gpus([]) }];
    let node_additions = Some(vec![NodeAddition { allocation: training.allocation, assignments }]);
    let plan = Plan { node_additions, ..Plan::default() };
    training.cluster.apply_ok(Actor::Leader, Command::Plan(plan));
    assert_eq!((prefetch_count(&training, C), prefetch_count(&training, D)), (0, 2));
    training.cluster.update_inventory(A, |inventory| inventory.address = "moved".into());
    assert_eq!(training.work(D).archives[0].location.holders[0].address, "moved");
}

#[test]
fn the_newest_durable_checkpoints_are_kept_and_only_the_last_stays_on_nodes() {
    let mut training = Training::new(2, &[A]);
    (1..=DURABLE_CHECKPOINTS_MAX as u64 + 2).for_each(|step| training.save_durable(step));
    assert_eq!(training.states(), "5:durable 4:durable 3:durable");
    assert_eq!([training.duties(A), training.duties(B)], [[ArchiveDuty::Keep]; 2]);
    training.report_exit(A, SUCCESS, NO_FINAL_FILES);
    training.reap();
    assert_eq!(training.states(), "5:durable");
    assert!(training.cluster.state.checkpoints.by_node.is_empty());
}

#[test]
fn full_storage_drops_older_checkpoints_but_never_the_last_durable_one() {
    let mut training = Training::new(3, &[A]);
    [10, 20].into_iter().for_each(|step| training.save_durable(step));
    training.save_safe(30);
    training.report_part_event(B, 0, storage_full());
    assert_eq!((training.states(), training.problem()), ("30:safe 20:durable".into(), None));
    training.report_part_event(B, 0, storage_full());
    assert_eq!(training.states(), "30:safe 20:durable");
    assert_eq!(training.problem(), Some(CheckpointProblem::UploadFailed("full".into())));
    let blocks_vm_deletion = [A, B].map(|node| training.work(node).archives[0].blocks_vm_deletion);
    assert_eq!(blocks_vm_deletion, [false, true]);

    // While uploads fail, a lost copy is replaced by another replica.
    training.cluster.mark_lost(B);
    assert_eq!(training.replica_target(), Some(C));
    training.replicate();
    training.upload();
    assert_eq!((training.states(), training.problem()), ("30:durable 20:durable".into(), None));
}

#[test]
fn a_stop_waits_until_the_last_checkpoint_is_safe() {
    let mut training = Training::new(2, &[A, B]);
    training.report_step(10);
    training.requeue();
    training.report_step(20);
    training.report_exit(A, ExitCause::Requeued, NO_FINAL_FILES);
    assert_eq!(training.save_status(A), SaveStatus::RanksRunning);
    training.report_exit(B, ExitCause::Requeued, NO_FINAL_FILES);
    for _step in [10, 20] {
        training.capture();
        assert_eq!(training.save_status(A), SaveStatus::Copying);
        training.replicate();
    }
    assert_eq!([A, B].map(|node| training.save_status(node)), [SaveStatus::Done; 2]);
    training.reap();
    assert_eq!(resume_and_unavailable_steps(&training.start_attempt(&[A, B])), (Some(20), None));
}

#[test]
fn a_stop_does_not_wait_for_a_copy_that_cannot_succeed() {
    let mut training = Training::new(1, &[A]);
    training.report_step(10);
    training.requeue();
    training.report_exit(A, ExitCause::Requeued, NO_FINAL_FILES);
    training.capture();
    assert_eq!(training.save_status(A), SaveStatus::Copying);
    training.report_part_event(A, 0, storage_full());
    assert_eq!(training.save_status(A), SaveStatus::Done);
    training.reap();
    assert_eq!(
        resume_and_unavailable_steps(&training.start_attempt(&[A])),
        (Some(10), None),
        "one copy is enough"
    );
}

#[test]
fn a_cancel_waits_only_for_the_capture() {
    let mut training = Training::new(2, &[A]);
    training.report_step(10);
    training.requeue();
    training.report_exit(A, ExitCause::Requeued, NO_FINAL_FILES);
    training.capture();
    training.cluster.cancel(training.task.job, None);
    assert_eq!(training.save_status(A), SaveStatus::Done);
    training.reap();
    training.replicate();
    training.upload();
    assert_eq!((training.states(), training.shown_step()), ("10:durable".into(), Some(10)));
}

#[test]
fn most_events_of_a_gang_notify_only_the_nodes_of_one_part() {
    let gang: Vec<NodeId> = (0..8).map(NodeId).collect();
    let mut training = Training::new(8, &gang);
    let notification_count = |training: &Training| {
        let events = training.cluster.last_events().iter();
        events.filter(|event| matches!(event, Event::DesiredSetChanged { .. })).count()
    };
    training.report_step(10);
    training.capture();
    training.report_part_event(B, 0, PartEvent::Replicated);
    assert_eq!(notification_count(&training), 2);
    training.replicate();
    gang.iter().for_each(|node| training.report_exit(*node, SUCCESS, NO_FINAL_FILES));
    training.cluster.report_reaped(A, training.allocation);
    assert_eq!(notification_count(&training), 1);
}

#[test]
fn an_unreachable_checkpoint_is_used_if_its_nodes_return_before_the_job_passes_its_step() {
    let mut training = Training::new(4, &[A]);
    training.save_durable(10);
    training.save_safe(50);
    [A, B].into_iter().for_each(|node| training.cluster.mark_lost(node));
    assert_eq!(resume_and_unavailable_steps(&training.start_attempt(&[C])), (Some(10), Some(50)));
    training.save_durable(20);
    assert_eq!(training.states(), "20:durable 50:safe 10:durable");
    training.cluster.mark_reachable(B);
    assert_eq!(training.duties(B), [ArchiveDuty::Upload]);
    training.requeue();
    training.reap();
    assert_eq!(resume_and_unavailable_steps(&training.start_attempt(&[C])), (Some(50), None));
    training.upload();
    [60, 70].into_iter().for_each(|step| training.save_durable(step));
    assert_eq!(training.states(), "70:durable 60:durable 20:durable");
}

#[test]
fn a_checkpoint_without_any_copy_of_a_part_is_reported_as_lost() {
    let mut training = Training::new(4, &[A]);
    training.save_durable(10);
    training.save_safe(20);
    training.report_part_event(A, 0, copy_lost(Some(B)));
    assert_eq!(training.problem(), Some(CheckpointProblem::CopyLost("damaged".into())));
    assert_eq!(training.shown_step(), Some(20));
    training.destroy_node(A);
    assert_eq!(
        (training.shown_step(), training.problem()),
        (Some(10), Some(CheckpointProblem::Lost))
    );
    assert_eq!(resume_and_unavailable_steps(&training.start_attempt(&[C])), (Some(10), Some(20)));
    // An attempt must not start from the beginning if its checkpoint disappears meanwhile.
    training.report_part_event(C, 0, copy_lost(None));
    assert!(training.cluster.state.resume_plan(training.allocation).unwrap().is_chosen_unavailable);
}

#[test]
fn a_node_that_is_not_involved_in_a_task_cannot_change_its_checkpoints() {
    let mut training = Training::new(3, &[A]);
    training.save_safe(10);
    let old_record = training.record().clone();
    training.report_part_event(C, 0, copy_lost(Some(A)));
    assert_eq!(*training.record(), old_record);
}

#[test]
fn files_that_appear_after_the_last_checkpoint_are_saved_only_after_a_success() {
    // The final files are captured together with the last reported checkpoint. The result is a
    // second checkpoint of step 10.
    for (cause, expected_states) in
        [(SUCCESS, "10:reported 10:safe"), (ExitCause::Exited(1), "10:safe")]
    {
        let mut training = Training::new(2, &[A]);
        training.save_safe(10);
        training.report_exit(A, cause, FINAL_FILES);
        assert_eq!(training.states(), expected_states);
    }
}

#[test]
fn final_files_are_saved_if_the_job_has_deleted_its_checkpoint() {
    let mut training = Training::new(2, &[A]);
    training.save_durable(10);
    training.report_exit(A, SUCCESS, FINAL_FILES);
    // The job has deleted the files of step 10, so only the final files can be captured.
    training.report_part_event(A, 0, PartEvent::Superseded);
    training.capture();
    training.replicate();
    training.reap();
    training.upload();
    assert_eq!(training.states(), "files:durable 10:durable");
}

#[test]
fn final_files_are_saved_if_another_node_has_finished_long_before() {
    let mut training = Training::new(2, &[A, B]);
    training.save_durable(10);
    training.report_exit(B, SUCCESS, NO_FINAL_FILES);
    training.cluster.report_reaped(B, training.allocation);
    training.report_exit(A, SUCCESS, FINAL_FILES);
    assert_eq!(training.states(), "files:reported 10:durable");
    assert_eq!([A, B].map(|node| training.work(node).captures.len()), [1, 0]);
}

#[test]
fn the_last_checkpoint_is_uploaded_even_if_the_final_files_are_durable_first() {
    let mut training = Training::new(2, &[A]);
    training.save_safe(10);
    training.report_part_event(B, 0, storage_full());
    training.report_exit(A, SUCCESS, FINAL_FILES);
    // The job has deleted the files of step 10, so only the final files can be captured.
    training.report_part_event(A, 0, PartEvent::Superseded);
    training.capture();
    training.replicate();
    training.reap();
    training.upload();
    assert_eq!(training.states(), "files:durable 10:safe");
    training.upload();
    assert!(training.cluster.state.checkpoints.by_node.is_empty());
}

#[test]
fn a_restored_cluster_resumes_from_its_durable_checkpoint_and_makes_replicas() {
    let mut training = Training::new(2, &[A]);
    training.save_durable(10);
    training.report_step(20);
    training.restore_backup();
    assert_eq!(training.states(), "10:durable");
    assert_eq!(resume_and_unavailable_steps(&training.start_attempt(&[B])), (Some(10), None));
    training.report_step(15);
    training.capture();
    // The restore has left unused node ids after B, so the search for a target must wrap around.
    assert_eq!(training.replica_target(), Some(A));
}

#[test]
fn a_replacement_without_managed_checkpoints_leaves_no_checkpoint_record() {
    let mut training = Training::queued(2, gang_of(2, 1));
    let job = training.task.job;
    let cluster = &mut training.cluster;
    let allocation = cluster.place(job, TaskRange::one(0), &[A, B]);
    cluster.apply_job_command(JobCommand::Hold { job, reason: String::new() });
    for node in [A, B] {
        let tasks = cluster.state.allocations[allocation].chain.clone();
        cluster.report(node, allocation, ReportKind::Recalled(tasks));
        cluster.report_reaped(node, allocation);
    }
    let replacement = Box::new(cluster.submission(gang_of(2, 1)));
    cluster.apply_job_command(JobCommand::Replace { job, revision: 0, replacement });
    assert!(cluster.state.checkpoints.tasks.is_empty());
}

#[test]
fn removing_a_job_releases_its_copies() {
    let mut training = Training::new(2, &[A]);
    training.save_safe(10);
    training.report_exit(A, SUCCESS, NO_FINAL_FILES);
    training.reap();
    assert_eq!(training.duties(B), [ArchiveDuty::Upload]);
    training.cluster.apply_job_command(JobCommand::Remove(training.task.job));
    assert_eq!([A, B].map(|node| training.work(node)), [NodeWork::default(), NodeWork::default()]);
}

#[test]
fn a_job_that_keeps_replacing_its_checkpoints_gets_a_warning() {
    let mut training = Training::new(1, &[A]);
    for step in 1..=3 {
        assert_eq!(training.problem(), None);
        training.report_step(step);
        training.report_part_event(A, 0, PartEvent::Superseded);
    }
    assert_eq!(training.problem(), Some(CheckpointProblem::KeepsBeingReplaced));
}

#[test]
fn the_cause_in_a_warning_is_truncated() {
    let mut training = Training::new(1, &[A]);
    training.report_step(10);
    training.report_part_event(A, 0, PartEvent::CaptureFailed("€".repeat(REASON_BYTES_MAX).into()));
    let expected_cause = "€".repeat(REASON_BYTES_MAX / "€".len()).into();
    assert_eq!(training.problem(), Some(CheckpointProblem::CaptureFailed(expected_cause)));
}

#[test]
fn a_finished_task_loses_its_checkpoints_if_its_job_has_too_many_checkpointed_tasks() {
    let task_count_max = JOB_CHECKPOINTED_TASKS_MAX as u32;
    for (other_task_count, is_kept) in [(task_count_max - 1, true), (task_count_max, false)] {
        let mut training = Training::queued(2, array_of(task_count_max + 1));
        training.start_attempt(&[A]);
        training.save_durable(10);
        training.report_exit(A, SUCCESS, NO_FINAL_FILES);
        for index in 1..=other_task_count {
            let other_task = TaskId { index, ..training.task };
            training.cluster.state.checkpoints.tasks.insert(other_task, TaskCheckpoints::default());
        }
        training.reap();
        assert_eq!(training.cluster.state.checkpoints.tasks.contains(&training.task), is_kept);
    }
}

#[test]
fn managed_checkpoints_need_their_level_even_if_the_job_also_uses_a_lower_level_feature() {
    let level_of = |compiled: CompiledJob| {
        let submission =
            TestCluster::at_level(feature::replay::MANAGED_STORAGE).submission(compiled);
        required_level(&Command::Job(JobCommand::Submit(Box::new(submission))))
    };
    let preemptible = CompiledJob { preemptible: Some(true), ..single_task_job() };
    let subscribed = CompiledJob { subscriptions: Some(Vec::new()), ..single_task_job() };
    for (compiled, level) in
        [(preemptible, feature::replay::SHARING), (subscribed, feature::replay::PORTAL)]
    {
        assert_eq!(level_of(compiled.clone()), level);
        assert_eq!(level_of(with_managed_checkpoints(compiled)), feature::replay::MANAGED_STORAGE);
    }
}

#[test]
fn managed_checkpoints_need_their_feature_level() {
    let mut cluster = TestCluster::at_level(FeatureLevel(feature::replay::MANAGED_STORAGE.0 - 1));
    let submission = cluster.submission(with_managed_checkpoints(single_task_job()));
    let submit = Command::Job(JobCommand::Submit(Box::new(submission)));
    let rejection = cluster.apply_refused(cluster.admin_actor(), submit);
    assert!(matches!(rejection, Rejection::FeatureLevelTooLow { .. }), "{rejection:?}");
}

//! Managed checkpoints that are newer than a restored backup (docs/adr/backups.md).

use crate::support::checkpoints::*;
use crate::support::*;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::checkpoints::*;
use yard_core::command::*;
use yard_core::feature;
use yard_core::state::State;

const NODES: [NodeId; 2] = [NodeId(0), NodeId(1)];
const IN_BUCKET: CopyPlace = CopyPlace::Durable(DurableStorage::Bucket);

/// A cluster with one job of two nodes.
struct Training {
    cluster: TestCluster,
    task: TaskId,
    allocation: AllocationId,
}

impl Training {
    fn queued(level: FeatureLevel) -> Training {
        let mut cluster = TestCluster::at_level(level);
        for name in ["a", "b"] {
            let node = cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS);
            cluster.support_managed_checkpoints(node);
        }
        let job = cluster.submit(with_managed_checkpoints(gang_of(2, 1)));
        Training { cluster, task: TaskId { job, index: 0 }, allocation: AllocationId(0) }
    }

    fn start_attempt(&mut self) {
        let cluster = &mut self.cluster;
        cluster.advance_time(600_000);
        let allocation = cluster.place(self.task.job, TaskRange::one(0), &NODES);
        for node in NODES {
            cluster.report(node, allocation, ReportKind::Ready);
        }
        NODES.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
        self.allocation = allocation;
    }

    /// Saves a durable checkpoint, and returns the records of its parts.
    fn save(&mut self, step: u64) -> Vec<PartRecord> {
        let is_for_planned_stop = false;
        self.cluster.report(
            NODES[0],
            self.allocation,
            checkpoint_report(step, is_for_planned_stop),
        );
        for _stage in ["capture", "replica", "upload"] {
            for (node, part, event) in self.cluster.due_part_events() {
                self.cluster.apply_ok(Actor::Node(node), part_event_command(node, part, event));
            }
        }
        let parts = self.record().checkpoints[0].identified_parts(self.task);
        parts.map(|(id, _)| self.cluster.state.part_record(id).unwrap()).collect()
    }

    fn restore(&mut self, backup: State) {
        self.cluster.state = backup;
        self.apply(ClusterCommand::Restored { incarnation: Incarnation(2), backup_age_ms: 0 });
    }

    fn apply(&mut self, command: ClusterCommand) {
        self.cluster.apply_ok(Actor::Leader, Command::Cluster(command));
    }

    /// Proposes a checkpoint whose parts are at `place`, and returns its verdict before that.
    fn adopt(&mut self, records: &[PartRecord], place: CopyPlace) -> SurvivorVerdict {
        let survivor = survivor(records, place);
        let verdict = self.cluster.state.survivor_verdict(&survivor);
        self.apply(ClusterCommand::AdoptCheckpoint(Box::new(survivor)));
        verdict
    }

    fn record(&self) -> &TaskCheckpoints {
        self.cluster.state.checkpoints.tasks.get(&self.task).unwrap()
    }

    fn steps(&self) -> Vec<u64> {
        self.record().checkpoints.iter().filter_map(ManagedCheckpoint::step).collect()
    }

    /// The step that the attempt resumes from, and the newer one that it has missed.
    fn resume_steps(&self) -> (Option<u64>, Option<u64>) {
        let plan = self.cluster.state.resume_plan(self.allocation).unwrap();
        (plan.checkpoint.map(|point| point.step), plan.unavailable_step)
    }
}

fn survivor(records: &[PartRecord], place: CopyPlace) -> Survivor {
    Survivor::group(records.iter().map(|record| (record, place))).remove(0)
}

/// A restored cluster whose backup has step 10, with the records of steps 10, 20 and 30.
fn restored_training(level: FeatureLevel) -> (Training, [Vec<PartRecord>; 3]) {
    let mut training = Training::queued(level);
    training.start_attempt();
    let first = training.save(10);
    let backup = training.cluster.state.clone();
    let records = [first, training.save(20), training.save(30)];
    training.restore(backup);
    (training, records)
}

#[test]
fn a_waiting_attempt_resumes_from_the_newest_checkpoint_that_has_all_parts() {
    let (mut training, [_, step_20, step_30]) = restored_training(FEATURE_LEVEL_MAX);
    training.start_attempt();
    let incomplete = SurvivorVerdict::Unusable(UnusableReason::MissingParts);
    assert_eq!(training.adopt(&step_30[..1], IN_BUCKET), incomplete);
    assert_eq!(training.adopt(&step_20, CopyPlace::Node(NODES[1])), SurvivorVerdict::Adoptable);
    training.apply(ClusterCommand::FinishSurvivorSearch);
    assert_eq!(training.resume_steps(), (Some(20), None));

    // The incomplete one is kept until the job reaches its step.
    let step_25 = training.save(25);
    assert!(step_25[0].id.number > step_30[0].id.number, "no number is used twice");
    assert!(!training.cluster.state.is_survivor_obsolete(&step_30[0]));
    training.save(30);
    assert!(training.cluster.state.is_survivor_obsolete(&step_30[0]));
}

#[test]
fn a_job_that_was_queued_in_the_backup_resumes() {
    let mut training = Training::queued(FEATURE_LEVEL_MAX);
    let backup = training.cluster.state.clone();
    training.start_attempt();
    let records = training.save(10);
    training.restore(backup);
    training.adopt(&records, IN_BUCKET);
    training.apply(ClusterCommand::FinishSurvivorSearch);
    training.start_attempt();
    assert_eq!(training.resume_steps(), (Some(10), None));
}

#[test]
fn a_checkpoint_that_is_found_late_serves_the_next_attempt() {
    let (mut training, [_, _, step_30]) = restored_training(FEATURE_LEVEL_MAX);
    training.start_attempt();
    training.apply(ClusterCommand::FinishSurvivorSearch);
    training.adopt(&step_30, IN_BUCKET);
    // A repeated command must not change the choice, which some nodes may have read.
    training.apply(ClusterCommand::FinishSurvivorSearch);
    assert_eq!(training.resume_steps(), (Some(10), Some(30)));
    for step in 11..16 {
        training.save(step);
    }
    let best = training.record().best_available(&training.cluster.state);
    assert_eq!(best.unwrap().step(), Some(30));
}

#[test]
fn a_dropped_checkpoint_is_not_adopted_again_even_if_the_steps_restart() {
    let (mut training, [step_10, _, step_30]) = restored_training(FEATURE_LEVEL_MAX);
    training.adopt(&step_30, IN_BUCKET);
    training.apply(ClusterCommand::FinishSurvivorSearch);
    training.start_attempt();
    for step in 1..=3 {
        training.save(step);
    }
    for records in [step_10, step_30] {
        assert_eq!(training.adopt(&records, IN_BUCKET), SurvivorVerdict::Obsolete);
    }
    assert_eq!(training.steps(), [3, 2, 1]);
}

#[test]
fn a_checkpoint_of_another_job_with_the_same_id_is_not_adopted() {
    let (mut training, [_, mut records, _]) = restored_training(FEATURE_LEVEL_MAX);
    records.iter_mut().for_each(|record| record.job_submitted_wall_ms += 1);
    let verdict = training.adopt(&records, IN_BUCKET);
    assert_eq!(verdict, SurvivorVerdict::Unusable(UnusableReason::UnknownJob));
    assert_eq!(training.steps(), [10]);
}

#[test]
fn below_its_feature_level_a_survivor_is_only_kept() {
    let (training, [_, _, step_30]) = restored_training(feature::replay::HELD_DIAGNOSES);
    let state = &training.cluster.state;
    assert!(!state.awaits_survivor_search(&state.jobs[training.task.job]));
    assert_eq!(training.record().known_number, None);
    let verdict = state.survivor_verdict(&survivor(&step_30, IN_BUCKET));
    assert_eq!(verdict, SurvivorVerdict::Unusable(UnusableReason::FeatureLevel));
}

#[test]
fn a_node_keeps_only_the_parts_that_a_restore_has_omitted() {
    let mut training = Training::queued(FEATURE_LEVEL_MAX);
    let backup = training.cluster.state.clone();
    let mut index = NodeIndex::default();
    let mut surviving_steps = |state: &State| {
        let work = state.checkpoint_work(NODES[0]);
        index.update(&NodeWork { incarnation: Some(state.incarnation), ..work });
        index.survivors.iter().filter_map(PartRecord::step).collect::<Vec<_>>()
    };
    training.start_attempt();
    training.save(10);
    assert!(surviving_steps(&training.cluster.state).is_empty());
    let records = training.save(20);
    assert!(surviving_steps(&training.cluster.state).is_empty());
    training.restore(backup);
    assert_eq!(surviving_steps(&training.cluster.state), [20, 20]);
    assert_eq!(surviving_steps(&training.cluster.state), [20, 20]);
    training.adopt(&records, CopyPlace::Node(NODES[0]));
    assert!(surviving_steps(&training.cluster.state).is_empty());
}

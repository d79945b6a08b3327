//! Jobs with only a `checkpoint.format`, whose nodes report their checkpoints
//! (docs/adr/checkpoints.md).

use super::snapshots::send;
use super::*;
use yard_core::state::TaskPhase;

const ERROR: ExitCause = ExitCause::Exited(1);

impl Training {
    fn with_format(level: FeatureLevel, gang: &[NodeId]) -> Training {
        let mut cluster = TestCluster::at_level(level);
        for index in 0..3 {
            let node = cluster.join_node(&format!("n{index}"), NODE_CPU_COUNT, NO_GPUS);
            cluster.support_managed_checkpoints(node);
            cluster.update_inventory(node, |inventory| {
                let name = capability::CHECKPOINT_RESUME.into();
                let mut capabilities = inventory.capabilities.take().unwrap().into_vec();
                capabilities
                    .insert(2, Capability { name, details: "".into(), unavailable_reason: None });
                inventory.capabilities = Some(capabilities.into());
            });
        }
        let mut compiled = with_managed_checkpoints(gang_of(gang.len() as u32, 1));
        let capabilities = compiled.shape.selector.required_capabilities.get_or_insert_default();
        capabilities.insert(1, capability::CHECKPOINT_RESUME.into());
        let task = TaskId { job: cluster.submit(compiled), index: 0 };
        let mut training = Training { cluster, task, allocation: AllocationId(0), nodes: vec![] };
        training.start_attempt(gang);
        training
    }

    fn report_late_files(&mut self, node: NodeId, step: u64) {
        let event = CheckpointEvent::LateFiles { allocation: self.allocation, step };
        send(&mut self.cluster, node, event);
    }
}

#[test]
fn a_checkpoint_that_fails_twice_gives_way_to_the_previous_save() {
    let mut training = Training::with_format(feature::replay::SNAPSHOTS, &[A]);
    [10, 20, 30].into_iter().for_each(|step| training.save_durable(step));
    // The second copy of step 30 is not durable, so the first is kept too.
    training.report_late_files(A, 30);
    training.capture();
    training.replicate();
    let mut plans = vec![training.restart()];
    for _ in 0..4 {
        training.end_attempt(ERROR);
        plans.push(training.start_attempt(&[A]));
    }
    let describe = |plan: &ResumePlan| {
        (plan.checkpoint.as_ref().unwrap().step, plan.skipped_step.map(|(step, _)| step))
    };
    let expected = [(30, None), (30, None), (20, Some(30)), (20, Some(30)), (10, Some(20))];
    assert_eq!(plans.iter().map(describe).collect::<Vec<_>>(), expected);
    training.end_attempt(ERROR);
    assert_eq!(training.phase(), TaskPhase::Failed, "the training is not discarded");
    let for_retry = training.record().best_available(&training.cluster.state);
    assert_eq!(for_retry.and_then(ManagedCheckpoint::step), Some(30));
}

#[test]
fn a_failure_after_a_report_or_at_an_earlier_level_causes_no_fallback() {
    for (level, has_reported) in
        [(feature::replay::SNAPSHOTS, true), (feature::replay::SURVIVING_CHECKPOINTS, false)]
    {
        let mut training = Training::with_format(level, &[A]);
        [10, 20].into_iter().for_each(|step| training.save_durable(step));
        training.restart();
        if has_reported {
            training.save_durable(30);
        }
        training.end_attempt(ERROR);
        assert_eq!(training.phase(), TaskPhase::Failed, "{level}");
    }
}

#[test]
fn the_highest_checkpoint_is_kept_if_the_steps_start_over() {
    for (level, first_step, expected) in [
        (feature::replay::SNAPSHOTS, 10, "30:durable 20:durable 10:durable 100:durable"),
        (feature::replay::SNAPSHOTS, 100, "120:durable 110:durable 100:durable"),
        (feature::replay::SURVIVING_CHECKPOINTS, 10, "30:durable 20:durable 10:durable"),
    ] {
        let mut training = Training::with_format(level, &[A]);
        training.save_durable(100);
        training.restart();
        (0..3).for_each(|index| training.save_durable(first_step + 10 * index));
        assert_eq!(training.states(), expected);
    }
}

#[test]
fn late_files_cause_a_new_copy_that_replaces_only_the_earlier_one() {
    let mut training = Training::with_format(feature::replay::SNAPSHOTS, &[A, B]);
    [10, 20, 30].into_iter().for_each(|step| training.save_durable(step));
    training.report_late_files(B, 20);
    training.report_late_files(C, 30);
    assert_eq!(training.states(), "30:durable 20:durable 10:durable");
    training.report_late_files(B, 30);
    training.report_late_files(A, 30);
    training.capture();
    training.replicate();
    assert_eq!(training.states(), "30:safe 30:durable 20:durable 10:durable");
    training.upload();
    assert_eq!(training.states(), "30:durable 20:durable 10:durable");
}

#[test]
fn the_other_nodes_get_the_steps_that_the_first_node_keeps() {
    let mut training = Training::with_format(feature::replay::SNAPSHOTS, &[A, B]);
    training.report_step(40);
    let too_many_steps = vec![1; KEPT_STEPS_MAX + 1];
    for (node, steps) in [(A, vec![30, 10]), (B, vec![30]), (A, too_many_steps)] {
        let event = CheckpointEvent::StepsKept { allocation: training.allocation, steps };
        send(&mut training.cluster, node, event);
    }
    let kept_steps = [A, B].map(|node| training.work(node).captures[0].kept_steps.clone());
    assert_eq!(kept_steps, [None, Some(vec![30, 10])]);
}

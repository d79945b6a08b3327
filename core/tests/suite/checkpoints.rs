//! Checkpoints that attempts report, and stops that wait for one.

use crate::support::{self, *};
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::state::JobState;
use yard_core::agent::{CheckpointReport, DesiredPhase, Exit, ReportKind};
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::feature;
use yard_core::job::{CheckpointPolicy, JobPlan};
use yard_core::limits::*;
use yard_core::state::pending_of;

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };
const NOTICE_MS: u64 = 120_000;
const MAX_GRACE_MS: u64 = 600_000;
const GRACE_MS: u64 = 30_000;
/// The longest wait for a checkpoint before the stop signal, and the grace period, in ms.
type StopTimes = (Option<u64>, u64);
const WAITS_FOR_CHECKPOINT: StopTimes = (Some(MAX_GRACE_MS), GRACE_MS);
const SIGNALS_IMMEDIATELY: StopTimes = (None, GRACE_MS);

fn with_checkpoints(plan: JobPlan) -> JobPlan {
    let policy = CheckpointPolicy { notice_ms: NOTICE_MS, max_grace_ms: MAX_GRACE_MS };
    JobPlan { checkpoint: Some(policy), ..plan }
}

fn join_capable(lab: &mut Lab, name: &str) -> NodeId {
    let node = lab.join(name, 64, &[]);
    lab.enable(node, capability::CHECKPOINT);
    node
}

/// A gang that runs on two nodes.
struct Gang {
    lab: Lab,
    job: JobId,
    id: AllocationId,
    nodes: [NodeId; 2],
}

impl Gang {
    fn new() -> Gang {
        Gang::of(Lab::new(), with_checkpoints(gang(2, 1)))
    }

    fn of(mut lab: Lab, plan: JobPlan) -> Gang {
        let nodes = [join_capable(&mut lab, "a"), join_capable(&mut lab, "b")];
        let job = lab.submit(plan);
        let mut gang = Gang { lab, job, id: AllocationId(0), nodes };
        gang.start();
        gang
    }

    fn start(&mut self) {
        let Gang { lab, nodes, .. } = self;
        let id = lab.place(self.job, FIRST_TASK, nodes);
        nodes.iter().for_each(|node| drop(lab.report(*node, id, ReportKind::Ready)));
        nodes.iter().for_each(|node| lab.start(*node, id, 1));
        self.id = id;
    }

    fn report(&mut self, node_index: usize, kind: ReportKind) {
        self.lab.report(self.nodes[node_index], self.id, kind);
    }

    /// Reports that a node's ranks exited with `status` while the attempt was stopping.
    fn exit_during_stop(&mut self, node_index: usize, status: i32) {
        let allocation = &self.lab.state.allocations[self.id];
        let link = allocation.chain.0[0];
        let cause = allocation.cause.unwrap();
        let exit = Exit { link, cause, status: Some(ExitCause::Exited(status)), rank: None };
        self.report(node_index, ReportKind::Exited(vec![exit]));
    }

    fn apply_node_command(&mut self, command: NodeCommand) {
        self.lab.ok(self.lab.user(), Command::Node(command));
    }

    fn drain(&mut self) {
        let plan = DrainPlan { in_ms: 0, deadline_ms: Some(0), reason: String::new() };
        self.apply_node_command(NodeCommand::Drain { node: self.nodes[1], plan });
        self.lab.wait(0);
    }

    fn goes_down(&mut self, for_ms: u64) {
        self.apply_node_command(NodeCommand::GoesDown { node: self.nodes[1], for_ms });
    }

    fn plan_stop(&mut self, cause: ExitCause) {
        let plan = Plan { stops: vec![Stop { allocation: self.id, cause }], ..Plan::default() };
        self.lab.ok(Actor::Leader, Command::Plan(plan));
    }

    /// The stop times in the first node's desired set.
    fn stop_times(&self) -> StopTimes {
        let assignment = self.lab.state.desired(self.nodes[0]).unwrap().assignments.remove(0);
        let DesiredPhase::Stop { grace_ms, .. } = assignment.phase else {
            panic!("{assignment:?}")
        };
        (assignment.checkpoint_ms, grace_ms)
    }

    /// Whether the last command changed the desired sets of both nodes.
    fn desired_sets_changed(&self) -> bool {
        let is_desired_set_of =
            |id| move |event: &Event| matches!(event, Event::Desired { node, .. } if *node == id);
        self.nodes.iter().all(|node| self.lab.events().iter().any(is_desired_set_of(*node)))
    }

    /// The attempt number and step of the last checkpoint.
    fn last_checkpoint(&self) -> Option<(u32, u64)> {
        self.lab.state.jobs[self.job].checkpoint_of(0).map(|last| (last.attempt.0, last.step))
    }
}

#[test]
fn every_planned_stop_waits_for_a_checkpoint_and_keeps_queue_position_and_retries() {
    type StartStop = fn(&mut Gang);
    let stops: [(ExitCause, StartStop); 6] = [
        (ExitCause::Drained, Gang::drain),
        (ExitCause::PlannedEvent, |gang| gang.goes_down(MAINTENANCE_MS_MAX)),
        (ExitCause::Preempted, |gang| gang.plan_stop(ExitCause::Preempted)),
        (ExitCause::Resized, |gang| gang.plan_stop(ExitCause::Resized)),
        (ExitCause::Requeued, |gang| {
            gang.lab.job(JobCommand::Requeue { job: gang.job, tasks: None });
        }),
        (ExitCause::Suspended, |gang| {
            gang.lab.job(JobCommand::Suspend { job: gang.job, reason: String::new() });
            gang.lab.job(JobCommand::Resume(gang.job));
        }),
    ];
    for (cause, start_stop) in stops {
        let mut gang = Gang::new();
        let later = gang.lab.submit(single());
        start_stop(&mut gang);
        assert!(gang.stop_times().0.is_some(), "{cause}");
        gang.report(0, checkpoint(7, false));
        assert!(gang.stop_times().0.is_some(), "{cause}: that checkpoint predates the stop");
        gang.report(0, checkpoint(8, true));
        assert!(gang.stop_times() == SIGNALS_IMMEDIATELY && gang.desired_sets_changed(), "{cause}");
        (0..2).for_each(|node_index| gang.exit_during_stop(node_index, 0));
        let state = &gang.lab.state;
        let status = state.jobs[gang.job].tasks.get(0).unwrap();
        assert_eq!((status.cause, status.tries.user, status.tries.infra), (Some(cause), 0, 0));
        let order: Vec<_> = pending_of(&state.pending, gang.lab.queue).collect();
        assert_eq!(
            (order, gang.last_checkpoint()),
            (vec![gang.job, later], Some((1, 8))),
            "{cause}"
        );
    }
}

#[test]
fn progress_restarts_the_notice_period_up_to_the_maximum() {
    let mut silent = Gang::new();
    silent.drain();
    silent.lab.wait(NOTICE_MS - 1);
    assert_eq!(silent.stop_times(), WAITS_FOR_CHECKPOINT);
    silent.lab.wait(1);
    assert!(silent.stop_times() == SIGNALS_IMMEDIATELY && silent.desired_sets_changed());
    let mut busy = Gang::new();
    busy.drain();
    for _ in 0..5 {
        busy.lab.wait(100_000);
        busy.report(1, ReportKind::CheckpointProgress);
    }
    busy.lab.wait(99_999);
    assert_eq!(busy.stop_times(), WAITS_FOR_CHECKPOINT);
    busy.lab.wait(1);
    assert_eq!(busy.stop_times(), SIGNALS_IMMEDIATELY);
    // The cluster's limit overrides the job's policy.
    let policy = CheckpointPolicy { notice_ms: CHECKPOINT_WAIT_MS_MAX + 1, max_grace_ms: 0 };
    let mut over_limit = Gang::of(Lab::new(), JobPlan { checkpoint: Some(policy), ..gang(2, 1) });
    over_limit.drain();
    assert_eq!(over_limit.stop_times(), (Some(CHECKPOINT_WAIT_MS_MAX), GRACE_MS));
}

#[test]
fn a_cancel_a_lost_node_and_a_failed_rank_do_not_wait_for_a_checkpoint() {
    let interruptions: [fn(&mut Gang); 3] = [
        |gang| gang.lab.cancel(gang.job, None),
        |gang| gang.lab.lose(gang.nodes[1]),
        |gang| gang.lab.exit(gang.nodes[1], gang.id, ExitCause::Exited(1)),
    ];
    for (interrupt, is_draining) in
        interruptions.into_iter().flat_map(|interrupt| [(interrupt, false), (interrupt, true)])
    {
        let mut gang = Gang::new();
        if is_draining {
            gang.drain();
        }
        interrupt(&mut gang);
        let (held_back_ms, _) = gang.stop_times();
        assert!(held_back_ms.is_none() && gang.desired_sets_changed());
    }
    // During a stop, ranks report the stop's cause. A rank that exited with 0 may have saved its
    // part of the checkpoint.
    for (status, expected) in [(0, WAITS_FOR_CHECKPOINT), (1, SIGNALS_IMMEDIATELY)] {
        let mut gang = Gang::new();
        gang.drain();
        gang.exit_during_stop(1, status);
        assert_eq!(gang.stop_times(), expected);
    }
}

#[test]
fn a_stop_is_immediate_if_the_job_or_an_agent_lacks_checkpoint_support() {
    let mut plain = Gang::of(Lab::new(), gang(2, 1));
    plain.drain();
    assert_eq!(plain.stop_times(), SIGNALS_IMMEDIATELY);
    plain.report(0, checkpoint(1, true));
    assert_eq!(plain.last_checkpoint(), None);
    let mut old = Gang::new();
    let node = old.nodes[1];
    let inventory = inventory("b", 64, &[], 1);
    old.lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    old.drain();
    assert_eq!(
        old.stop_times(),
        SIGNALS_IMMEDIATELY,
        "one of its agents would not hold the signal back"
    );
}

#[test]
fn at_the_time_limit_only_an_attempt_with_checkpoint_reports_gets_more_time() {
    let reports = [None, Some(checkpoint(1, false)), Some(ReportKind::CheckpointProgress)];
    for (report, expected) in
        reports.into_iter().zip([SIGNALS_IMMEDIATELY, WAITS_FOR_CHECKPOINT, WAITS_FOR_CHECKPOINT])
    {
        let plan = JobPlan { time_limit_ms: Some(500_000), ..with_checkpoints(gang(2, 1)) };
        let mut gang = Gang::of(Lab::new(), plan);
        report.into_iter().for_each(|report| gang.report(0, report));
        gang.lab.wait(500_000);
        assert_eq!(gang.stop_times(), expected);
    }
}

#[test]
fn a_deadline_shortens_the_checkpoint_wait_and_the_grace_period() {
    let mut silent = Gang::new();
    silent.goes_down(GRACE_MS + 5_000);
    assert_eq!(silent.stop_times(), (Some(5_000), GRACE_MS), "it may save on its stop signal");
    let mut gang = Gang::new();
    gang.report(0, ReportKind::CheckpointProgress);
    gang.goes_down(20_000);
    assert_eq!(gang.stop_times(), (Some(15_000), 5_000));
    gang.lab.wait(2_000);
    gang.goes_down(60_000);
    gang.report(0, ReportKind::CheckpointProgress);
    assert_eq!(gang.stop_times(), (Some(15_000), 5_000), "neither moves the deadline");
    gang.report(0, checkpoint(1, true));
    assert_eq!(gang.stop_times(), (None, 18_000), "the remaining time is the grace period");
    // A shutdown is announced during a drain.
    let mut drained = Gang::new();
    drained.report(0, ReportKind::CheckpointProgress);
    drained.drain();
    drained.goes_down(8_000);
    assert!(drained.stop_times() == (Some(6_000), 2_000) && drained.desired_sets_changed());
    drained.lab.wait(6_000);
    assert_eq!(drained.stop_times(), (None, 2_000));
    assert_eq!(drained.lab.state.allocations[drained.id].cause, Some(ExitCause::Drained));
    for (level, grace_ms) in [(7, GRACE_MS), (8, 8_000)] {
        let mut plain = Gang::of(Lab::at_level(FeatureLevel(level)), support::gang(2, 1));
        plain.goes_down(8_000);
        assert_eq!(plain.stop_times(), (None, grace_ms));
    }
}

#[test]
fn checkpoints_of_a_replaced_attempt_are_ignored() {
    let mut gang = Gang::new();
    gang.report(1, checkpoint(10, false));
    gang.report(0, checkpoint(9, false));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)), "the reports arrived out of order");
    let old = gang.id;
    let partitioned = gang.nodes[1];
    gang.lab.lose(partitioned);
    gang.exit_during_stop(0, 1);
    gang.nodes[1] = join_capable(&mut gang.lab, "c");
    gang.start();
    gang.lab.bring_back(partitioned);
    gang.lab.report(partitioned, old, checkpoint(99, false));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)));
    gang.report(0, checkpoint(3, false));
    assert_eq!(gang.last_checkpoint(), Some((2, 3)), "a new attempt may report a lower step");
    let event = Event::Checkpoint { job: gang.job, task: 0, attempt: AttemptNumber(2), step: 3 };
    assert_eq!(gang.lab.events(), [event]);
    for (len, step) in [(CHECKPOINT_URI_BYTES_MAX + 1, 3), (CHECKPOINT_URI_BYTES_MAX, 4)] {
        let uri = "x".repeat(len).into();
        let report = CheckpointReport { number: 2, uri, step: 4, answers_stop: false };
        gang.report(0, ReportKind::Checkpoint(report));
        assert_eq!(gang.last_checkpoint(), Some((2, step)));
    }
}

#[test]
fn each_array_task_has_its_own_checkpoint_and_few_are_kept_after_it_finishes() {
    let mut lab = Lab::new();
    let node = join_capable(&mut lab, "a");
    let len = CHECKPOINTS_ENDED_MAX as u32 + 2;
    let job = lab.submit(with_checkpoints(array(len)));
    assert!(!lab.state.jobs[job].plan.chains());
    let allocations: Vec<_> =
        (0..len).map(|task| lab.place(job, TaskRange::one(task), &[node])).collect();
    for (step, id) in (0..).zip(&allocations) {
        lab.start(node, *id, 1);
        lab.report(node, *id, checkpoint(step, false));
    }
    let steps = |lab: &Lab| -> Vec<u64> {
        (0..len).filter_map(|task| Some(lab.state.jobs[job].checkpoint_of(task)?.step)).collect()
    };
    assert_eq!(steps(&lab), (0..u64::from(len)).collect::<Vec<_>>());
    allocations.iter().for_each(|id| lab.exit(node, *id, ExitCause::Exited(0)));
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(steps(&lab).len(), CHECKPOINTS_ENDED_MAX);
}

#[test]
fn below_the_feature_level_checkpoints_are_dropped_from_a_job_or_refused() {
    let level = FeatureLevel(feature::RECOVERY.0 - 1);
    let mut plan = with_checkpoints(single());
    assert_eq!(plan.clone().at_level(level), single());
    plan.shape.place.needs = Some(vec![capability::CHECKPOINT.into()]);
    let mut lab = Lab::at_level(level);
    let submit = JobCommand::Submit(Box::new(lab.submission(plan.at_level(level))));
    assert_eq!(requires(&Command::Job(submit)), feature::RECOVERY);
    let report = lab.report_of(NodeId(0), AllocationId(0), checkpoint(1, false));
    assert_eq!(requires(&report), feature::RECOVERY);
}

#[test]
fn the_previous_checkpoint_and_the_node_are_kept_from_level_10() {
    for level in [feature::IMAGES, feature::RESULTS] {
        let mut gang = Gang::of(Lab::at_level(level), with_checkpoints(gang(2, 1)));
        for step in [3, 5, 5] {
            gang.lab.report(gang.nodes[1], gang.id, checkpoint(step, false));
        }
        let last = gang.lab.state.jobs[gang.job].checkpoint_of(0).unwrap();
        let step = |previous: Option<(Box<str>, u64)>| previous.map(|(_, step)| step);
        let kept = (last.node, step(last.previous.clone()));
        if level < feature::RESULTS {
            assert_eq!(kept, (None, None));
            continue;
        }
        assert_eq!(kept, (Some(gang.nodes[1]), Some(3)));
        assert_eq!(step(last.fallback_for("/other", 4)), Some(3), "the job could not use step 5");
    }
}

#[test]
fn attempt_numbers_skip_ahead_at_a_restore() {
    for (level, expected) in
        [(feature::PROVISIONING, [2, 1]), (feature::OPERATIONS, [1_062, 1_061])]
    {
        let Gang { mut lab, job, .. } =
            Gang::of(Lab::at_level(level), with_checkpoints(gang(2, 1)));
        let queued = lab.submit(with_checkpoints(gang(2, 1)));
        let restored = Cluster::Restored { incarnation: Incarnation(2), after_ms: 60_000 };
        lab.ok(Actor::Leader, Command::Cluster(restored));
        let nodes = [join_capable(&mut lab, "c"), join_capable(&mut lab, "d")];
        let mut next_attempt = |job| {
            let id = lab.place(job, FIRST_TASK, &nodes);
            lab.state.allocations[id].chain.0[0].attempt.0
        };
        assert_eq!([next_attempt(job), next_attempt(queued)], expected);
    }
}

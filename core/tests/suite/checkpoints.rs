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
/// The policy's notice period: how long a stop waits for a checkpoint, or for progress on one.
const NOTICE_MS: u64 = 120_000;
/// The policy's limit on the whole wait for a checkpoint.
const MAX_GRACE_MS: u64 = 600_000;
/// The grace period of the test jobs, between the stop signal and the kill.
const GRACE_MS: u64 = 30_000;

/// The timing of a stop, as a node receives it.
#[derive(Debug, PartialEq, Eq)]
struct StopTiming {
    /// The longest wait for a checkpoint before the stop signal; `None` if there is no wait.
    checkpoint_wait_ms: Option<u64>,
    grace_ms: u64,
}

impl StopTiming {
    const fn with_wait(checkpoint_wait_ms: u64, grace_ms: u64) -> StopTiming {
        StopTiming { checkpoint_wait_ms: Some(checkpoint_wait_ms), grace_ms }
    }

    const fn without_wait(grace_ms: u64) -> StopTiming {
        StopTiming { checkpoint_wait_ms: None, grace_ms }
    }
}

const WAITS_FOR_CHECKPOINT: StopTiming = StopTiming::with_wait(MAX_GRACE_MS, GRACE_MS);
const SIGNALS_IMMEDIATELY: StopTiming = StopTiming::without_wait(GRACE_MS);

/// The report of a checkpoint that the job began on its own.
fn periodic_checkpoint(step: u64) -> ReportKind {
    let answers_stop = false;
    checkpoint(step, answers_stop)
}

/// The report of a checkpoint that the job wrote because a stop requested it.
fn requested_checkpoint(step: u64) -> ReportKind {
    let answers_stop = true;
    checkpoint(step, answers_stop)
}

fn with_checkpoints(compiled: JobPlan) -> JobPlan {
    let policy = CheckpointPolicy { notice_ms: NOTICE_MS, max_grace_ms: MAX_GRACE_MS };
    JobPlan { checkpoint: Some(policy), ..compiled }
}

fn join_capable(cluster: &mut Lab, name: &str) -> NodeId {
    let node = cluster.join(name, 64, &[]);
    cluster.enable(node, capability::CHECKPOINT);
    node
}

/// A test cluster in which a gang runs on two nodes.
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

    fn of(mut cluster: Lab, compiled: JobPlan) -> Gang {
        let nodes = [join_capable(&mut cluster, "a"), join_capable(&mut cluster, "b")];
        let job = cluster.submit(compiled);
        let mut gang = Gang { lab: cluster, job, id: AllocationId(0), nodes };
        gang.start();
        gang
    }

    fn start(&mut self) {
        let Gang { lab: cluster, nodes, .. } = self;
        let allocation = cluster.place(self.job, FIRST_TASK, nodes);
        nodes.iter().for_each(|node| drop(cluster.report(*node, allocation, ReportKind::Ready)));
        nodes.iter().for_each(|node| cluster.start(*node, allocation, 1));
        self.id = allocation;
    }

    fn report(&mut self, node_index: usize, kind: ReportKind) {
        self.lab.report(self.nodes[node_index], self.id, kind);
    }

    /// Reports that a node's ranks exited with `exit_code` while the attempt was stopping.
    fn exit_during_stop(&mut self, node_index: usize, exit_code: i32) {
        let allocation = &self.lab.state.allocations[self.id];
        let link = allocation.chain.0[0];
        let cause = allocation.cause.unwrap();
        let exit = Exit { link, cause, status: Some(ExitCause::Exited(exit_code)), rank: None };
        self.report(node_index, ReportKind::Exited(vec![exit]));
    }

    fn apply_node_command(&mut self, command: NodeCommand) {
        self.lab.ok(self.lab.user(), Command::Node(command));
    }

    /// Drains the second node with an immediate deadline.
    fn drain(&mut self) {
        let drain_plan = DrainPlan { in_ms: 0, deadline_ms: Some(0), reason: String::new() };
        self.apply_node_command(NodeCommand::Drain { node: self.nodes[1], plan: drain_plan });
        self.lab.wait(0);
    }

    /// Announces that the second node will shut down within `within_ms`.
    fn goes_down(&mut self, within_ms: u64) {
        self.apply_node_command(NodeCommand::GoesDown { node: self.nodes[1], for_ms: within_ms });
    }

    /// Stops the attempt through a plan of the scheduler.
    fn plan_stop(&mut self, cause: ExitCause) {
        let plan = Plan { stops: vec![Stop { allocation: self.id, cause }], ..Plan::default() };
        self.lab.ok(Actor::Leader, Command::Plan(plan));
    }

    /// The timing of the stop in the first node's desired set.
    fn stop_times(&self) -> StopTiming {
        let assignment = self.lab.state.desired(self.nodes[0]).unwrap().assignments.remove(0);
        let DesiredPhase::Stop { grace_ms, .. } = assignment.phase else {
            panic!("{assignment:?}")
        };
        StopTiming { checkpoint_wait_ms: assignment.checkpoint_ms, grace_ms }
    }

    /// Whether the last command changed the desired sets of both nodes.
    fn desired_sets_changed(&self) -> bool {
        let has_changed = |id: &NodeId| {
            let mut events = self.lab.events().iter();
            events.any(|event| matches!(event, Event::Desired { node, .. } if node == id))
        };
        self.nodes.iter().all(has_changed)
    }

    /// The attempt number and step of the last checkpoint.
    fn last_checkpoint(&self) -> Option<(u32, u64)> {
        self.lab.state.jobs[self.job]
            .checkpoint_of(0)
            .map(|checkpoint| (checkpoint.attempt.0, checkpoint.step))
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
        let later_job = gang.lab.submit(single());
        start_stop(&mut gang);
        assert!(gang.stop_times().checkpoint_wait_ms.is_some(), "{cause}");
        gang.report(0, periodic_checkpoint(7));
        assert!(
            gang.stop_times().checkpoint_wait_ms.is_some(),
            "{cause}: that checkpoint predates the stop"
        );
        gang.report(0, requested_checkpoint(8));
        assert!(gang.stop_times() == SIGNALS_IMMEDIATELY && gang.desired_sets_changed(), "{cause}");
        (0..2).for_each(|node_index| gang.exit_during_stop(node_index, 0));
        let state = &gang.lab.state;
        let status = state.jobs[gang.job].tasks.get(0).unwrap();
        assert_eq!((status.cause, status.tries.user, status.tries.infra), (Some(cause), 0, 0));
        let queue_order: Vec<_> = pending_of(&state.pending, gang.lab.queue).collect();
        assert_eq!(
            (queue_order, gang.last_checkpoint()),
            (vec![gang.job, later_job], Some((1, 8))),
            "{cause}"
        );
    }
}

#[test]
fn progress_restarts_the_notice_period_up_to_the_maximum() {
    let mut without_progress = Gang::new();
    without_progress.drain();
    without_progress.lab.wait(NOTICE_MS - 1);
    assert_eq!(without_progress.stop_times(), WAITS_FOR_CHECKPOINT);
    without_progress.lab.wait(1);
    assert!(
        without_progress.stop_times() == SIGNALS_IMMEDIATELY
            && without_progress.desired_sets_changed()
    );
    let mut with_progress = Gang::new();
    with_progress.drain();
    for _ in 0..5 {
        with_progress.lab.wait(100_000);
        with_progress.report(1, ReportKind::CheckpointProgress);
    }
    with_progress.lab.wait(99_999);
    assert_eq!(with_progress.stop_times(), WAITS_FOR_CHECKPOINT);
    with_progress.lab.wait(1);
    assert_eq!(with_progress.stop_times(), SIGNALS_IMMEDIATELY);
    // The cluster's limit overrides the job's policy.
    let policy = CheckpointPolicy { notice_ms: CHECKPOINT_WAIT_MS_MAX + 1, max_grace_ms: 0 };
    let mut over_limit = Gang::of(Lab::new(), JobPlan { checkpoint: Some(policy), ..gang(2, 1) });
    over_limit.drain();
    assert_eq!(over_limit.stop_times(), StopTiming::with_wait(CHECKPOINT_WAIT_MS_MAX, GRACE_MS));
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
        assert!(gang.stop_times().checkpoint_wait_ms.is_none() && gang.desired_sets_changed());
    }
    // During a stop, ranks report the stop's cause, so only their exit code shows a failure. A rank
    // that exited with 0 may have saved its part of the checkpoint, so the wait continues.
    for (exit_code, expected) in [(0, WAITS_FOR_CHECKPOINT), (1, SIGNALS_IMMEDIATELY)] {
        let mut gang = Gang::new();
        gang.drain();
        gang.exit_during_stop(1, exit_code);
        assert_eq!(gang.stop_times(), expected);
    }
}

#[test]
fn a_stop_is_immediate_if_the_job_or_an_agent_lacks_checkpoint_support() {
    let mut without_policy = Gang::of(Lab::new(), gang(2, 1));
    without_policy.drain();
    assert_eq!(without_policy.stop_times(), SIGNALS_IMMEDIATELY);
    without_policy.report(0, requested_checkpoint(1));
    assert_eq!(without_policy.last_checkpoint(), None);
    let mut with_old_agent = Gang::new();
    let node = with_old_agent.nodes[1];
    let inventory = inventory("b", 64, &[], 1);
    with_old_agent
        .lab
        .ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    with_old_agent.drain();
    assert_eq!(
        with_old_agent.stop_times(),
        SIGNALS_IMMEDIATELY,
        "the old agent would not delay the stop signal"
    );
}

#[test]
fn at_the_time_limit_only_an_attempt_with_checkpoint_reports_gets_more_time() {
    let reports = [None, Some(periodic_checkpoint(1)), Some(ReportKind::CheckpointProgress)];
    for (report, expected) in
        reports.into_iter().zip([SIGNALS_IMMEDIATELY, WAITS_FOR_CHECKPOINT, WAITS_FOR_CHECKPOINT])
    {
        let compiled = JobPlan { time_limit_ms: Some(500_000), ..with_checkpoints(gang(2, 1)) };
        let mut gang = Gang::of(Lab::new(), compiled);
        report.into_iter().for_each(|report| gang.report(0, report));
        gang.lab.wait(500_000);
        assert_eq!(gang.stop_times(), expected);
    }
}

#[test]
fn a_deadline_shortens_the_checkpoint_wait_and_the_grace_period() {
    let mut without_reports = Gang::new();
    without_reports.goes_down(GRACE_MS + 5_000);
    assert_eq!(
        without_reports.stop_times(),
        StopTiming::with_wait(5_000, GRACE_MS),
        "the job may save on its stop signal"
    );
    let mut gang = Gang::new();
    gang.report(0, ReportKind::CheckpointProgress);
    gang.goes_down(20_000);
    assert_eq!(gang.stop_times(), StopTiming::with_wait(15_000, 5_000));
    gang.lab.wait(2_000);
    gang.goes_down(60_000);
    gang.report(0, ReportKind::CheckpointProgress);
    assert_eq!(
        gang.stop_times(),
        StopTiming::with_wait(15_000, 5_000),
        "neither a later shutdown nor progress moves the deadline"
    );
    gang.report(0, requested_checkpoint(1));
    assert_eq!(
        gang.stop_times(),
        StopTiming::without_wait(18_000),
        "the remaining time is the grace period"
    );
    // A shutdown is announced during a drain.
    let mut drained = Gang::new();
    drained.report(0, ReportKind::CheckpointProgress);
    drained.drain();
    drained.goes_down(8_000);
    assert!(
        drained.stop_times() == StopTiming::with_wait(6_000, 2_000)
            && drained.desired_sets_changed()
    );
    drained.lab.wait(6_000);
    assert_eq!(drained.stop_times(), StopTiming::without_wait(2_000));
    assert_eq!(drained.lab.state.allocations[drained.id].cause, Some(ExitCause::Drained));
    // Only from `RECOVERY` on does a shutdown shorten the grace period of a job without a policy.
    for (level, grace_ms) in [(feature::FILE_SERVERS, GRACE_MS), (feature::RECOVERY, 8_000)] {
        let mut without_policy = Gang::of(Lab::at_level(level), support::gang(2, 1));
        without_policy.goes_down(8_000);
        assert_eq!(without_policy.stop_times(), StopTiming::without_wait(grace_ms));
    }
}

#[test]
fn checkpoints_of_a_replaced_attempt_are_ignored() {
    let mut gang = Gang::new();
    gang.report(1, periodic_checkpoint(10));
    gang.report(0, periodic_checkpoint(9));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)), "the reports arrived out of order");
    let old_allocation = gang.id;
    let partitioned_node = gang.nodes[1];
    gang.lab.lose(partitioned_node);
    gang.exit_during_stop(0, 1);
    gang.nodes[1] = join_capable(&mut gang.lab, "c");
    gang.start();
    gang.lab.bring_back(partitioned_node);
    gang.lab.report(partitioned_node, old_allocation, periodic_checkpoint(99));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)));
    gang.report(0, periodic_checkpoint(3));
    assert_eq!(gang.last_checkpoint(), Some((2, 3)), "a new attempt may report a lower step");
    let event = Event::Checkpoint { job: gang.job, task: 0, attempt: AttemptNumber(2), step: 3 };
    assert_eq!(gang.lab.events(), [event]);
    // A report whose location is too long is ignored.
    for (uri_len, expected_step) in
        [(CHECKPOINT_URI_BYTES_MAX + 1, 3), (CHECKPOINT_URI_BYTES_MAX, 4)]
    {
        let uri = "x".repeat(uri_len).into();
        let report = CheckpointReport { number: 2, uri, step: 4, answers_stop: false };
        gang.report(0, ReportKind::Checkpoint(report));
        assert_eq!(gang.last_checkpoint(), Some((2, expected_step)));
    }
}

#[test]
fn each_array_task_has_its_own_checkpoint_and_few_are_kept_after_it_finishes() {
    let mut cluster = Lab::new();
    let node = join_capable(&mut cluster, "a");
    let task_count = CHECKPOINTS_ENDED_MAX as u32 + 2;
    let job = cluster.submit(with_checkpoints(array(task_count)));
    assert!(!cluster.state.jobs[job].plan.chains());
    let allocations: Vec<_> =
        (0..task_count).map(|task| cluster.place(job, TaskRange::one(task), &[node])).collect();
    for (step, allocation) in (0..).zip(&allocations) {
        cluster.start(node, *allocation, 1);
        cluster.report(node, *allocation, periodic_checkpoint(step));
    }
    let checkpoint_steps = |cluster: &Lab| -> Vec<u64> {
        (0..task_count)
            .filter_map(|task| Some(cluster.state.jobs[job].checkpoint_of(task)?.step))
            .collect()
    };
    assert_eq!(checkpoint_steps(&cluster), (0..u64::from(task_count)).collect::<Vec<_>>());
    allocations.iter().for_each(|allocation| cluster.exit(node, *allocation, ExitCause::Exited(0)));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(checkpoint_steps(&cluster).len(), CHECKPOINTS_ENDED_MAX);
}

#[test]
fn below_the_feature_level_checkpoints_are_dropped_from_a_job_or_refused() {
    let level = FeatureLevel(feature::RECOVERY.0 - 1);
    let mut compiled = with_checkpoints(single());
    assert_eq!(compiled.clone().at_level(level), single());
    compiled.shape.place.needs = Some(vec![capability::CHECKPOINT.into()]);
    let mut cluster = Lab::at_level(level);
    let submit = JobCommand::Submit(Box::new(cluster.submission(compiled.at_level(level))));
    assert_eq!(requires(&Command::Job(submit)), feature::RECOVERY);
    let report = cluster.report_of(NodeId(0), AllocationId(0), periodic_checkpoint(1));
    assert_eq!(requires(&report), feature::RECOVERY);
}

#[test]
fn the_previous_checkpoint_and_the_node_are_kept_from_level_10() {
    for level in [feature::IMAGES, feature::RESULTS] {
        let mut gang = Gang::of(Lab::at_level(level), with_checkpoints(gang(2, 1)));
        for step in [3, 5, 5] {
            gang.lab.report(gang.nodes[1], gang.id, periodic_checkpoint(step));
        }
        let latest = gang.lab.state.jobs[gang.job].checkpoint_of(0).unwrap();
        let step_of = |fallback: Option<(Box<str>, u64)>| fallback.map(|(_, step)| step);
        let node_and_fallback_step = (latest.node, step_of(latest.previous.clone()));
        if level < feature::RESULTS {
            assert_eq!(node_and_fallback_step, (None, None));
            continue;
        }
        assert_eq!(node_and_fallback_step, (Some(gang.nodes[1]), Some(3)));
        assert_eq!(
            step_of(latest.fallback_for("/other", 4)),
            Some(3),
            "the job could not use step 5"
        );
    }
}

#[test]
fn attempt_numbers_skip_ahead_at_a_restore() {
    // From `OPERATIONS` on, a restore skips 1,000 attempt numbers, and one per second of backup
    // age.
    for (level, expected_attempts) in
        [(feature::PROVISIONING, [2, 1]), (feature::OPERATIONS, [1_062, 1_061])]
    {
        let Gang { lab: mut cluster, job, .. } =
            Gang::of(Lab::at_level(level), with_checkpoints(gang(2, 1)));
        let queued_job = cluster.submit(with_checkpoints(gang(2, 1)));
        let restore = Cluster::Restored { incarnation: Incarnation(2), after_ms: 60_000 };
        cluster.ok(Actor::Leader, Command::Cluster(restore));
        let nodes = [join_capable(&mut cluster, "c"), join_capable(&mut cluster, "d")];
        let mut next_attempt = |job| {
            let allocation = cluster.place(job, FIRST_TASK, &nodes);
            cluster.state.allocations[allocation].attempt().unwrap().0
        };
        assert_eq!([next_attempt(job), next_attempt(queued_job)], expected_attempts);
    }
}

//! Checkpoints that attempts report, and stops that wait for one.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::state::JobState;
use yard_core::agent::{CheckpointReport, DesiredPhase, Exit, ReportKind};
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::feature;
use yard_core::job::{CheckpointPolicy, CompiledJob};
use yard_core::limits::*;
use yard_core::state::pending_jobs_of;

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };
/// How long a stop waits for a checkpoint. Each report that the job is still writing one restarts
/// this wait.
const POLICY_WAIT_MS: u64 = 120_000;
/// The limit on the whole wait for a checkpoint, even if the job is still writing it.
const POLICY_TOTAL_WAIT_MS_MAX: u64 = 600_000;
/// The grace period of the test jobs, between the stop signal and the kill.
const GRACE_MS: u64 = 30_000;
const LARGE_NODE_CPU_COUNT: u64 = 64;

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

const WAITS_FOR_CHECKPOINT: StopTiming = StopTiming::with_wait(POLICY_TOTAL_WAIT_MS_MAX, GRACE_MS);
const SIGNALS_IMMEDIATELY: StopTiming = StopTiming::without_wait(GRACE_MS);

/// The report of a checkpoint that the job began on its own.
fn periodic_checkpoint(step: u64) -> ReportKind {
    let is_for_planned_stop = false;
    checkpoint_report(step, is_for_planned_stop)
}

/// The report of a checkpoint that the job wrote because a stop requested it.
fn requested_checkpoint(step: u64) -> ReportKind {
    let is_for_planned_stop = true;
    checkpoint_report(step, is_for_planned_stop)
}

/// Gives a job the checkpoint policy of these tests.
fn with_checkpoint_policy(compiled: CompiledJob) -> CompiledJob {
    let policy =
        CheckpointPolicy { wait_ms: POLICY_WAIT_MS, total_wait_ms_max: POLICY_TOTAL_WAIT_MS_MAX };
    CompiledJob { checkpoint: Some(policy), ..compiled }
}

fn join_with_checkpoint_support(cluster: &mut TestCluster, name: &str) -> NodeId {
    let node = cluster.join_node(name, LARGE_NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::CHECKPOINT);
    node
}

/// A test cluster in which a gang runs on two nodes.
struct RunningGang {
    cluster: TestCluster,
    job: JobId,
    allocation: AllocationId,
    nodes: [NodeId; 2],
}

impl RunningGang {
    fn new() -> RunningGang {
        RunningGang::in_cluster(TestCluster::new(), with_checkpoint_policy(gang_of(2, 1)))
    }

    fn in_cluster(mut cluster: TestCluster, compiled: CompiledJob) -> RunningGang {
        let nodes = [
            join_with_checkpoint_support(&mut cluster, "a"),
            join_with_checkpoint_support(&mut cluster, "b"),
        ];
        let job = cluster.submit(compiled);
        let mut gang = RunningGang { cluster, job, allocation: AllocationId(0), nodes };
        gang.start_attempt();
        gang
    }

    fn start_attempt(&mut self) {
        let RunningGang { cluster, nodes, .. } = self;
        let allocation = cluster.place(self.job, FIRST_TASK, nodes);
        nodes.iter().for_each(|node| drop(cluster.report(*node, allocation, ReportKind::Ready)));
        nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
        self.allocation = allocation;
    }

    fn report(&mut self, node_index: usize, kind: ReportKind) {
        self.cluster.report(self.nodes[node_index], self.allocation, kind);
    }

    /// Reports that a node's ranks exited with `exit_code` while the attempt was stopping.
    fn exit_during_stop(&mut self, node_index: usize, exit_code: i32) {
        let allocation = &self.cluster.state.allocations[self.allocation];
        let link = allocation.chain.0[0];
        let cause = allocation.stop_cause.unwrap();
        let exit =
            Exit { link, cause, actual_status: Some(ExitCause::Exited(exit_code)), rank: None };
        self.report(node_index, ReportKind::Exited(vec![exit]));
    }

    fn apply_node_command(&mut self, command: NodeCommand) {
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Node(command));
    }

    /// Drains the second node with an immediate deadline.
    fn drain(&mut self) {
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: Some(0), reason: String::new() };
        self.apply_node_command(NodeCommand::Drain { node: self.nodes[1], schedule });
        self.cluster.advance_time(0);
    }

    /// Announces that the second node will shut down within `within_ms`.
    fn announce_shutdown(&mut self, within_ms: u64) {
        self.apply_node_command(NodeCommand::ShuttingDown {
            node: self.nodes[1],
            duration_ms: within_ms,
        });
    }

    /// Stops the attempt through a plan of the scheduler.
    fn stop_by_scheduler(&mut self, cause: ExitCause) {
        let plan = Plan {
            stops: vec![AttemptStop { allocation: self.allocation, cause }],
            ..Plan::default()
        };
        self.cluster.apply_ok(Actor::Leader, Command::Plan(plan));
    }

    /// The timing of the stop in the first node's desired set.
    fn stop_timing(&self) -> StopTiming {
        let assignment =
            self.cluster.state.desired_set(self.nodes[0]).unwrap().assignments.remove(0);
        let DesiredPhase::Stop { grace_ms, .. } = assignment.phase else {
            panic!("{assignment:?}")
        };
        StopTiming { checkpoint_wait_ms: assignment.checkpoint_timeout_ms, grace_ms }
    }

    /// Whether the last command changed the desired sets of both nodes.
    fn have_desired_sets_changed(&self) -> bool {
        let has_changed = |id: &NodeId| {
            let mut events = self.cluster.last_events().iter();
            events.any(|event| matches!(event, Event::DesiredSetChanged { node, .. } if node == id))
        };
        self.nodes.iter().all(has_changed)
    }

    /// The attempt number and step of the last checkpoint.
    fn last_checkpoint(&self) -> Option<(u32, u64)> {
        self.cluster.state.jobs[self.job]
            .checkpoint_of(0)
            .map(|checkpoint| (checkpoint.attempt.0, checkpoint.step))
    }
}

#[test]
fn every_planned_stop_waits_for_a_checkpoint_and_keeps_queue_position_and_retries() {
    type BeginStop = fn(&mut RunningGang);
    let stops: [(ExitCause, BeginStop); 6] = [
        (ExitCause::Drained, RunningGang::drain),
        // The longest delay that a node may announce.
        (ExitCause::PlannedEvent, |gang| gang.announce_shutdown(MAINTENANCE_MS_MAX)),
        (ExitCause::Preempted, |gang| gang.stop_by_scheduler(ExitCause::Preempted)),
        (ExitCause::Resized, |gang| gang.stop_by_scheduler(ExitCause::Resized)),
        (ExitCause::Requeued, |gang| {
            gang.cluster.apply_job_command(JobCommand::Requeue { job: gang.job, tasks: None });
        }),
        (ExitCause::Suspended, |gang| {
            gang.cluster
                .apply_job_command(JobCommand::Suspend { job: gang.job, reason: String::new() });
            gang.cluster.apply_job_command(JobCommand::Resume(gang.job));
        }),
    ];
    for (cause, begin_stop) in stops {
        let mut gang = RunningGang::new();
        let later_job = gang.cluster.submit(single_task_job());
        begin_stop(&mut gang);
        assert!(gang.stop_timing().checkpoint_wait_ms.is_some(), "{cause}");
        gang.report(0, periodic_checkpoint(7));
        assert!(
            gang.stop_timing().checkpoint_wait_ms.is_some(),
            "{cause}: that checkpoint predates the stop"
        );
        gang.report(0, requested_checkpoint(8));
        assert!(
            gang.stop_timing() == SIGNALS_IMMEDIATELY && gang.have_desired_sets_changed(),
            "{cause}"
        );
        (0..2).for_each(|node_index| gang.exit_during_stop(node_index, 0));
        let state = &gang.cluster.state;
        let status = state.jobs[gang.job].tasks.get(0).unwrap();
        assert_eq!(
            (status.cause, status.retry_counts.user, status.retry_counts.infra),
            (Some(cause), 0, 0)
        );
        let queue_order: Vec<_> =
            pending_jobs_of(&state.pending_jobs, gang.cluster.queue).collect();
        assert_eq!(
            (queue_order, gang.last_checkpoint()),
            (vec![gang.job, later_job], Some((1, 8))),
            "{cause}"
        );
    }
}

#[test]
fn checkpoint_progress_reports_extend_the_wait_up_to_the_maximum() {
    let mut gang_without_reports = RunningGang::new();
    gang_without_reports.drain();
    gang_without_reports.cluster.advance_time(POLICY_WAIT_MS - 1);
    assert_eq!(gang_without_reports.stop_timing(), WAITS_FOR_CHECKPOINT);
    gang_without_reports.cluster.advance_time(1);
    assert!(
        gang_without_reports.stop_timing() == SIGNALS_IMMEDIATELY
            && gang_without_reports.have_desired_sets_changed()
    );
    let mut reporting_gang = RunningGang::new();
    reporting_gang.drain();
    for _ in 0..5 {
        reporting_gang.cluster.advance_time(100_000);
        reporting_gang.report(1, ReportKind::CheckpointProgress);
    }
    reporting_gang.cluster.advance_time(99_999);
    assert_eq!(reporting_gang.stop_timing(), WAITS_FOR_CHECKPOINT);
    reporting_gang.cluster.advance_time(1);
    assert_eq!(reporting_gang.stop_timing(), SIGNALS_IMMEDIATELY);
    // The cluster's limit overrides the job's policy. The total of 0 has no effect, because the
    // whole wait may always last at least `wait_ms`.
    let policy = CheckpointPolicy { wait_ms: CHECKPOINT_WAIT_MS_MAX + 1, total_wait_ms_max: 0 };
    let mut over_limit_gang = RunningGang::in_cluster(
        TestCluster::new(),
        CompiledJob { checkpoint: Some(policy), ..gang_of(2, 1) },
    );
    over_limit_gang.drain();
    assert_eq!(
        over_limit_gang.stop_timing(),
        StopTiming::with_wait(CHECKPOINT_WAIT_MS_MAX, GRACE_MS)
    );
}

#[test]
fn a_cancel_a_lost_node_and_a_failed_rank_do_not_wait_for_a_checkpoint() {
    let interruptions: [fn(&mut RunningGang); 3] = [
        |gang| gang.cluster.cancel(gang.job, None),
        |gang| gang.cluster.mark_lost(gang.nodes[1]),
        |gang| gang.cluster.report_exited(gang.nodes[1], gang.allocation, ExitCause::Exited(1)),
    ];
    for (interrupt, is_draining) in
        interruptions.into_iter().flat_map(|interrupt| [(interrupt, false), (interrupt, true)])
    {
        let mut gang = RunningGang::new();
        if is_draining {
            gang.drain();
        }
        interrupt(&mut gang);
        assert!(
            gang.stop_timing().checkpoint_wait_ms.is_none() && gang.have_desired_sets_changed()
        );
    }
    // During a stop, ranks report the stop's cause, so only their exit code shows a failure. A rank
    // that exited with 0 may have saved its part of the checkpoint, so the wait continues.
    for (exit_code, expected) in [(0, WAITS_FOR_CHECKPOINT), (1, SIGNALS_IMMEDIATELY)] {
        let mut gang = RunningGang::new();
        gang.drain();
        gang.exit_during_stop(1, exit_code);
        assert_eq!(gang.stop_timing(), expected);
    }
}

#[test]
fn a_stop_is_immediate_if_the_job_or_an_agent_lacks_checkpoint_support() {
    let mut gang_without_policy = RunningGang::in_cluster(TestCluster::new(), gang_of(2, 1));
    gang_without_policy.drain();
    assert_eq!(gang_without_policy.stop_timing(), SIGNALS_IMMEDIATELY);
    gang_without_policy.report(0, requested_checkpoint(1));
    assert_eq!(gang_without_policy.last_checkpoint(), None);
    let mut gang_with_old_agent = RunningGang::new();
    let node = gang_with_old_agent.nodes[1];
    let same_boot_number = 1;
    // Like that of an old agent, this inventory has no capabilities.
    let inventory = node_inventory("b", LARGE_NODE_CPU_COUNT, NO_GPUS, same_boot_number);
    gang_with_old_agent.cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    gang_with_old_agent.drain();
    assert_eq!(
        gang_with_old_agent.stop_timing(),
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
        let compiled =
            CompiledJob { time_limit_ms: Some(500_000), ..with_checkpoint_policy(gang_of(2, 1)) };
        let mut gang = RunningGang::in_cluster(TestCluster::new(), compiled);
        report.into_iter().for_each(|report| gang.report(0, report));
        gang.cluster.advance_time(500_000);
        assert_eq!(gang.stop_timing(), expected);
    }
}

#[test]
fn an_announced_shutdown_shortens_the_checkpoint_wait_and_the_grace_period() {
    // A job that has sent no report keeps its grace period, since it may save on its stop signal.
    let mut gang_without_reports = RunningGang::new();
    gang_without_reports.announce_shutdown(GRACE_MS + 5_000);
    assert_eq!(
        gang_without_reports.stop_timing(),
        StopTiming::with_wait(5_000, GRACE_MS),
        "the job may save on its stop signal"
    );
    // A job that has sent a report gets most of the time for the checkpoint wait instead.
    let mut gang = RunningGang::new();
    gang.report(0, ReportKind::CheckpointProgress);
    gang.announce_shutdown(20_000);
    assert_eq!(gang.stop_timing(), StopTiming::with_wait(15_000, 5_000));
    gang.cluster.advance_time(2_000);
    gang.announce_shutdown(60_000);
    gang.report(0, ReportKind::CheckpointProgress);
    assert_eq!(
        gang.stop_timing(),
        StopTiming::with_wait(15_000, 5_000),
        "neither a later shutdown nor progress moves the deadline"
    );
    gang.report(0, requested_checkpoint(1));
    assert_eq!(
        gang.stop_timing(),
        StopTiming::without_wait(18_000),
        "the remaining time is the grace period"
    );
    // A shutdown is announced during a drain.
    let mut drained_gang = RunningGang::new();
    drained_gang.report(0, ReportKind::CheckpointProgress);
    drained_gang.drain();
    drained_gang.announce_shutdown(8_000);
    assert!(
        drained_gang.stop_timing() == StopTiming::with_wait(6_000, 2_000)
            && drained_gang.have_desired_sets_changed()
    );
    drained_gang.cluster.advance_time(6_000);
    assert_eq!(drained_gang.stop_timing(), StopTiming::without_wait(2_000));
    assert_eq!(
        drained_gang.cluster.state.allocations[drained_gang.allocation].stop_cause,
        Some(ExitCause::Drained)
    );
    // For a job without a checkpoint policy, a shutdown shortens the grace period only from
    // `feature::replay::RECOVERY` on.
    let earlier_level = feature::replay::FILE_SERVERS;
    for (level, grace_ms) in [(earlier_level, GRACE_MS), (feature::replay::RECOVERY, 8_000)] {
        let mut gang_without_policy =
            RunningGang::in_cluster(TestCluster::at_level(level), gang_of(2, 1));
        gang_without_policy.announce_shutdown(8_000);
        assert_eq!(gang_without_policy.stop_timing(), StopTiming::without_wait(grace_ms));
    }
}

#[test]
fn checkpoints_of_a_replaced_attempt_are_ignored() {
    let mut gang = RunningGang::new();
    gang.report(1, periodic_checkpoint(10));
    gang.report(0, periodic_checkpoint(9));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)), "the reports arrived out of order");
    let old_allocation = gang.allocation;
    let partitioned_node = gang.nodes[1];
    gang.cluster.mark_lost(partitioned_node);
    gang.exit_during_stop(0, 1);
    gang.nodes[1] = join_with_checkpoint_support(&mut gang.cluster, "c");
    gang.start_attempt();
    gang.cluster.mark_reachable(partitioned_node);
    gang.cluster.report(partitioned_node, old_allocation, periodic_checkpoint(99));
    assert_eq!(gang.last_checkpoint(), Some((1, 10)));
    gang.report(0, periodic_checkpoint(3));
    assert_eq!(gang.last_checkpoint(), Some((2, 3)), "a new attempt may report a lower step");
    let event =
        Event::CheckpointRecorded { job: gang.job, task: 0, attempt: AttemptNumber(2), step: 3 };
    assert_eq!(gang.cluster.last_events(), [event]);
    // A report whose URI is too long is ignored.
    for (uri_len, expected_step) in
        [(CHECKPOINT_URI_BYTES_MAX + 1, 3), (CHECKPOINT_URI_BYTES_MAX, 4)]
    {
        let uri = "x".repeat(uri_len).into();
        let report = CheckpointReport { number: 2, uri, step: 4, is_for_planned_stop: false };
        gang.report(0, ReportKind::Checkpoint(report));
        assert_eq!(gang.last_checkpoint(), Some((2, expected_step)));
    }
}

#[test]
fn each_array_task_has_a_checkpoint_and_only_some_are_kept_after_the_tasks_finish() {
    let mut cluster = TestCluster::new();
    let node = join_with_checkpoint_support(&mut cluster, "a");
    let task_count = JOB_CHECKPOINT_RECORDS_SOFT_MAX as u32 + 2;
    let job = cluster.submit(with_checkpoint_policy(array_of(task_count)));
    assert!(!cluster.state.jobs[job].compiled.can_chain());
    let allocations: Vec<_> =
        (0..task_count).map(|task| cluster.place(job, TaskRange::one(task), &[node])).collect();
    for (step, allocation) in (0..).zip(&allocations) {
        cluster.report_started(node, *allocation, ONE_TASK);
        cluster.report(node, *allocation, periodic_checkpoint(step));
    }
    let checkpoint_steps = |cluster: &TestCluster| -> Vec<u64> {
        (0..task_count)
            .filter_map(|task| Some(cluster.state.jobs[job].checkpoint_of(task)?.step))
            .collect()
    };
    assert_eq!(checkpoint_steps(&cluster), (0..u64::from(task_count)).collect::<Vec<_>>());
    allocations
        .iter()
        .for_each(|allocation| cluster.report_exited(node, *allocation, ExitCause::Exited(0)));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(checkpoint_steps(&cluster).len(), JOB_CHECKPOINT_RECORDS_SOFT_MAX);
}

#[test]
fn checkpoint_policies_and_reports_require_the_recovery_feature_level() {
    let level = FeatureLevel(feature::replay::RECOVERY.0 - 1);
    let compiled = with_checkpoint_policy(single_task_job());
    let mut cluster = TestCluster::at_level(level);
    let submit = JobCommand::Submit(Box::new(cluster.submission(compiled)));
    assert_eq!(required_level(&Command::Job(submit)), feature::replay::RECOVERY);
    let report = cluster.report_command(NodeId(0), AllocationId(0), periodic_checkpoint(1));
    assert_eq!(required_level(&report), feature::replay::RECOVERY);
}

#[test]
fn recording_the_fallback_checkpoint_and_the_node_requires_the_results_feature_level() {
    let earlier_level = feature::replay::IMAGES;
    for level in [earlier_level, feature::replay::RESULTS] {
        let mut gang = RunningGang::in_cluster(
            TestCluster::at_level(level),
            with_checkpoint_policy(gang_of(2, 1)),
        );
        for step in [3, 5, 5] {
            gang.cluster.report(gang.nodes[1], gang.allocation, periodic_checkpoint(step));
        }
        let last_checkpoint = gang.cluster.state.jobs[gang.job].checkpoint_of(0).unwrap();
        // The fallback is the URI and step of an earlier checkpoint, in case the last is unusable.
        let step_of = |fallback: Option<(Box<str>, u64)>| fallback.map(|(_, step)| step);
        let node_and_fallback_step =
            (last_checkpoint.node, step_of(last_checkpoint.fallback.clone()));
        if level < feature::replay::RESULTS {
            assert_eq!(node_and_fallback_step, (None, None));
            continue;
        }
        assert_eq!(node_and_fallback_step, (Some(gang.nodes[1]), Some(3)));
        // A new checkpoint at step 4 means that the job went back to a step before 5.
        assert_eq!(
            step_of(last_checkpoint.fallback_for("/other", 4)),
            Some(3),
            "the job could not use step 5"
        );
    }
}

#[test]
fn attempt_numbers_skip_ahead_at_a_restore() {
    // From `feature::replay::RESTORE_AND_ACCESS` on, a restore skips 1,000 attempt numbers, plus
    // one per second of backup age.
    let earlier_level = feature::replay::PROVISIONING;
    for (level, expected_attempts) in
        [(earlier_level, [2, 1]), (feature::replay::RESTORE_AND_ACCESS, [1_062, 1_061])]
    {
        let RunningGang { mut cluster, job, .. } = RunningGang::in_cluster(
            TestCluster::at_level(level),
            with_checkpoint_policy(gang_of(2, 1)),
        );
        let queued_job = cluster.submit(with_checkpoint_policy(gang_of(2, 1)));
        let restore =
            ClusterCommand::Restored { incarnation: Incarnation(2), backup_age_ms: 60_000 };
        cluster.apply_ok(Actor::Leader, Command::Cluster(restore));
        let nodes = [
            join_with_checkpoint_support(&mut cluster, "c"),
            join_with_checkpoint_support(&mut cluster, "d"),
        ];
        let mut next_attempt = |job| {
            let allocation = cluster.place(job, FIRST_TASK, &nodes);
            cluster.state.allocations[allocation].attempt().unwrap().0
        };
        assert_eq!([next_attempt(job), next_attempt(queued_job)], expected_attempts);
    }
}

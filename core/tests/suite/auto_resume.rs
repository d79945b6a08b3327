//! Hangs, `auto_resume`, and the incidents that nodes remember.

use crate::support::watchdog::*;
use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::feature;
use yard_core::incidents::IncidentKind;
use yard_core::job::{CheckpointPolicy, CompiledJob};
use yard_core::limits::*;
use yard_core::resume::{ResumeDecision, follows_queue_default};
use yard_core::retry::{CausePattern, RetryRule};
use yard_core::sharing::QueuePolicy;
use yard_core::watchdog::{Conclusion, ErrorKind, WatchdogCommand};

mod rules;

const FAILURE: ExitCause = ExitCause::Exited(1);

/// A test cluster with two nodes, and a job that runs on them.
struct Training {
    cluster: TestCluster,
    job: JobId,
    nodes: [NodeId; 2],
}

impl Training {
    fn new(compiled: CompiledJob) -> Training {
        Training::in_cluster(TestCluster::new(), compiled)
    }

    fn in_cluster(mut cluster: TestCluster, compiled: CompiledJob) -> Training {
        let nodes = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
        let job = cluster.submit(compiled);
        Training { cluster, job, nodes }
    }

    fn with_auto_resume() -> Training {
        Training::with_auto_resume_in(TestCluster::new())
    }

    fn with_auto_resume_in(cluster: TestCluster) -> Training {
        let checkpoint = Some(CheckpointPolicy { wait_ms: 0, total_wait_ms_max: 0 });
        Training::in_cluster(cluster, with_auto_resume(CompiledJob { checkpoint, ..gang_of(2, 1) }))
    }

    fn start(&mut self) -> AllocationId {
        let allocation = self.cluster.place(self.job, TaskRange::one(0), &self.nodes);
        self.cluster.start_all_ranks(allocation);
        allocation
    }

    /// Runs an attempt that saves a checkpoint if `checkpoint_step` is given, and then fails. The
    /// diagnosis is an error of this `kind` at `step`, with its culprit on the second node.
    fn run_failing_attempt(&mut self, kind: ErrorKind, step: u64, checkpoint_step: Option<u64>) {
        let allocation = self.start();
        if let Some(checkpoint_step) = checkpoint_step {
            let is_for_planned_stop = false;
            let report = checkpoint_report(checkpoint_step, is_for_planned_stop);
            self.cluster.report(self.nodes[0], allocation, report);
        }
        self.cluster.end_all_ranks(allocation, FAILURE);
        assert_eq!(self.task_states(), "0:Backoff", "the task waits for its diagnosis");
        self.cluster.conclude(self.job, allocation, error_at(kind, step, self.nodes[1]));
    }

    fn hold(&mut self) {
        self.cluster.apply_job_command(JobCommand::Hold { job: self.job, reason: "wait".into() });
    }

    fn release(&mut self) {
        self.cluster.apply_job_command(JobCommand::Release(self.job));
    }

    /// Commits the diagnosis of an error of this `kind` at step 1, with its culprit on the second
    /// node.
    fn diagnose(&mut self, allocation: AllocationId, kind: ErrorKind) {
        self.cluster.conclude(self.job, allocation, error_at(kind, 1, self.nodes[1]));
    }

    fn task_states(&self) -> String {
        self.cluster.task_states(self.job)
    }

    fn decision(&self) -> ResumeDecision {
        let record = self.cluster.state.jobs[self.job].resume_record(0).unwrap();
        record.last_failure.as_ref().unwrap().decision
    }

    fn incidents(&self, node: NodeId) -> Vec<IncidentKind> {
        let incidents = self.cluster.state.nodes[node].recent_incidents(self.cluster.now_ms);
        incidents.map(|incident| incident.kind).collect()
    }

    /// For each `StallChanged` event of the last command: whether the attempt is now hung or
    /// stalled, and the culprit's rank.
    fn stall_events(&self) -> Vec<(bool, Option<u32>)> {
        let events = self.cluster.last_events().iter().filter_map(|event| match event {
            Event::StallChanged { stalled_since_ms, culprit, .. } => {
                Some((stalled_since_ms.is_some(), culprit.as_ref().map(|culprit| culprit.rank)))
            }
            _ => None,
        });
        events.collect()
    }
}

/// Adds records to the sample state of `schema.rs`: a hung attempt, a task that waits for its
/// diagnosis, a node with an incident, and a queue whose jobs have `auto_resume` by default.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let nodes = ["w1", "w2"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let job = cluster.submit(with_auto_resume(gang_of(2, 1)));
    let start = |cluster: &mut TestCluster, job| {
        let allocation = cluster.place(job, TaskRange::one(0), &nodes);
        cluster.start_all_ranks(allocation);
        allocation
    };
    let first = start(cluster, job);
    cluster.hang_and_stop_for_restart(first, 20, nodes[1]);
    let second = start(cluster, job);
    cluster.end_all_ranks(second, FAILURE);
    let hung_job = cluster.submit(gang_of(2, 1));
    let hung = start(cluster, hung_job);
    cluster.conclude(hung_job, hung, hang_at(3, nodes[0]));
    // Each plan replaces the scheduler's holds, so the placements above have removed those of the
    // sample state. Add a new one.
    let job = cluster.submit(gang_of(2, NODE_CPU_COUNT));
    let hold = SchedulerHold { job, task: 0, nodes: nodes.to_vec(), starts_at_ms: 5 };
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds: vec![hold], ..Plan::default() }));
    let policy = QueuePolicy { auto_resume_marker: Some(true), ..QueuePolicy::DEFAULT };
    let queue = QueueConfig { policy: Some(policy), ..QueueConfig::default() };
    let add_queue = ConfigCommand::AddQueue("unattended".into(), queue);
    cluster.apply_ok(cluster.admin_actor(), Command::Config(add_queue));
    if cluster.state.feature_level >= feature::replay::RESUME_RULES {
        rules::add_rule_records(cluster);
    }
}

#[test]
fn a_hang_is_reported_once_and_stops_no_job_without_auto_resume() {
    let mut training = Training::new(gang_of(2, 1));
    let allocation = training.start();
    let Training { job, nodes, .. } = training;
    training.cluster.conclude(job, allocation, hang_at(20, nodes[1]));
    assert_eq!(training.stall_events(), [(true, Some(1))]);
    training.cluster.conclude(job, allocation, hang_at(20, nodes[1]));
    assert_eq!(training.stall_events(), []);
    training.cluster.conclude(job, allocation, Conclusion::Restart);
    assert_eq!(training.task_states(), "0:Running");
    training.cluster.conclude(job, allocation, Conclusion::Recovered);
    assert_eq!(training.stall_events(), [(false, None)]);
    training.cluster.end_all_ranks(allocation, FAILURE);
    assert_eq!(training.task_states(), "0:Failed");
    assert_eq!(training.incidents(nodes[1]), [], "a hang that recovered is no incident");
}

#[test]
fn a_hung_gang_restarts_on_its_nodes_until_it_hangs_twice_at_one_step() {
    let mut training = Training::with_auto_resume();
    let Training { job, nodes, .. } = training;
    for step in [20, 35] {
        let allocation = training.start();
        let culprit_node = nodes[step as usize % 2];
        training.cluster.hang_and_stop_for_restart(allocation, step, culprit_node);
        assert_eq!(training.task_states(), "0:Queued");
        assert_eq!(training.cluster.state.repairs_of(job).count(), 1);
    }
    let allocation = training.start();
    training.cluster.hang_and_stop_for_restart(allocation, 35, nodes[1]);
    assert_eq!(
        (&*training.task_states(), training.decision()),
        ("0:Failed", ResumeDecision::Repeated)
    );
    assert_eq!(training.incidents(nodes[1]), [], "a hang that repeats is the program's");
}

#[test]
fn a_restart_needs_a_hang_of_the_current_attempt_and_reachable_nodes() {
    let mut training = Training::with_auto_resume();
    let Training { job, nodes, .. } = training;
    let first = training.start();
    training.cluster.hang_and_stop_for_restart(first, 20, nodes[1]);
    let second = training.start();
    training.cluster.conclude(job, second, Conclusion::Restart);
    training.cluster.conclude(job, first, hang_at(20, nodes[1]));
    assert_eq!(training.cluster.state.allocations[second].hang, None);
    training.cluster.conclude(job, second, hang_at(30, nodes[1]));
    let maintenance = NodeCommand::SetMaintenance { node: nodes[0], duration_ms: 60_000 };
    training.cluster.apply_ok(Actor::Node(nodes[0]), Command::Node(maintenance));
    training.cluster.conclude(job, second, Conclusion::Restart);
    assert_eq!(training.task_states(), "0:Running");
}

#[test]
fn transient_errors_are_retried_for_as_long_as_checkpoints_advance() {
    let mut training = Training::with_auto_resume();
    for round in 1..=30 {
        // The job counts its steps from the start of each epoch, so each failure is at step 5.
        training.run_failing_attempt(ErrorKind::Storage, 5, Some(100 * round));
        assert_eq!(training.task_states(), "0:Queued");
    }
    training.run_failing_attempt(ErrorKind::Storage, 5, None);
    assert_eq!(
        (&*training.task_states(), training.decision()),
        ("0:Failed", ResumeDecision::Repeated)
    );
}

#[test]
fn a_newer_checkpoint_rules_out_a_repeat_at_or_above_the_resume_rules_feature_level() {
    for (level, decision) in [
        (feature::replay::SNAPSHOTS, ResumeDecision::Repeated),
        (feature::replay::RESUME_RULES, ResumeDecision::Resume),
    ] {
        let mut training = Training::with_auto_resume_in(TestCluster::at_level(level));
        training.run_failing_attempt(ErrorKind::Gpu, 400, Some(40));
        training.run_failing_attempt(ErrorKind::Gpu, 400, Some(80));
        assert_eq!(training.decision(), decision);
    }
}

#[test]
fn restarts_without_progress_are_limited() {
    let mut training = Training::with_auto_resume();
    training.run_failing_attempt(ErrorKind::Storage, 100, Some(10));
    for step in 0..RESUMES_WITHOUT_PROGRESS_MAX {
        training.run_failing_attempt(ErrorKind::Storage, u64::from(20 + step), Some(10));
        assert_eq!(training.task_states(), "0:Queued");
    }
    training.run_failing_attempt(ErrorKind::Storage, 50, Some(10));
    assert_eq!(
        (&*training.task_states(), training.decision()),
        ("0:Failed", ResumeDecision::NoProgress)
    );
}

#[test]
fn unnumbered_checkpoints_of_short_attempts_do_not_count_as_progress() {
    let mut training = Training::with_auto_resume();
    // A program that does not number its checkpoints reports each as step 0.
    let unnumbered_checkpoint = Some(0);
    training.run_failing_attempt(ErrorKind::Storage, 100, unnumbered_checkpoint);
    for step in 0..=RESUMES_WITHOUT_PROGRESS_MAX {
        training.run_failing_attempt(ErrorKind::Storage, u64::from(step), unnumbered_checkpoint);
    }
    assert_eq!(
        (&*training.task_states(), training.decision()),
        ("0:Failed", ResumeDecision::NoProgress)
    );
}

#[test]
fn the_failures_of_a_job_without_auto_resume_cordon_no_node() {
    let mut compiled = gang_of(2, 1);
    compiled.retry.user = 10;
    compiled.retry.backoff_min_ms = 0;
    let mut training = Training::new(compiled);
    let Training { job, nodes, .. } = training;
    for _ in 0..CULPRITS_TO_CORDON {
        let allocation = training.start();
        training.cluster.end_all_ranks(allocation, FAILURE);
        training.cluster.conclude(job, allocation, error_at(ErrorKind::Gpu, 1, nodes[1]));
    }
    assert_eq!(training.incidents(nodes[1]).len(), CULPRITS_TO_CORDON);
    assert!(!training.cluster.state.nodes[nodes[1]].is_cordoned);
}

#[test]
fn an_error_of_the_program_is_left_to_the_retry_policy() {
    let mut compiled = with_auto_resume(gang_of(2, 1));
    compiled.retry.user = 1;
    let backoff_ms = compiled.retry.backoff_min_ms;
    let mut training = Training::new(compiled);
    training.run_failing_attempt(ErrorKind::Program, 1, None);
    assert_eq!(training.task_states(), "0:Backoff");
    training.cluster.advance_time(backoff_ms);
    training.run_failing_attempt(ErrorKind::Program, 2, None);
    assert_eq!(training.decision(), ResumeDecision::NotTransient);
    assert_eq!(training.task_states(), "0:Failed");
    assert_eq!(training.incidents(training.nodes[1]), []);
}

#[test]
fn a_retry_rule_takes_precedence_over_auto_resume() {
    let mut compiled = with_auto_resume(gang_of(2, 1));
    compiled.retry.rules = vec![RetryRule { pattern: CausePattern::Exactly(FAILURE), limit: 0 }];
    let mut training = Training::new(compiled);
    let allocation = training.start();
    training.cluster.end_all_ranks(allocation, FAILURE);
    assert_eq!(training.task_states(), "0:Failed");
}

#[test]
fn a_task_without_a_diagnosis_restarts_a_few_times() {
    let mut training = Training::with_auto_resume();
    for _ in 0..=RESUMES_WITHOUT_PROGRESS_MAX {
        let allocation = training.start();
        training.cluster.end_all_ranks(allocation, FAILURE);
        training.cluster.advance_time(DIAGNOSIS_TIMEOUT_MS - 1);
        assert_eq!(training.task_states(), "0:Backoff");
        training.cluster.advance_time(1);
    }
    assert_eq!(
        (&*training.task_states(), training.decision()),
        ("0:Failed", ResumeDecision::NoProgress)
    );
}

#[test]
fn a_repair_expires_even_if_the_leader_was_paused_during_the_diagnosis() {
    let mut training = Training::with_auto_resume();
    let allocation = training.start();
    training.cluster.end_all_ranks(allocation, FAILURE);
    assert_eq!(training.cluster.state.repairs_of(training.job).count(), 1);
    training.cluster.advance_time(DIAGNOSIS_TIMEOUT_MS + REPAIR_RESERVATION_MS);
    assert_eq!(training.task_states(), "0:Queued");
    assert_eq!(training.cluster.state.repairs_of(training.job).count(), 0);
}

#[test]
fn a_program_error_fails_a_held_task_at_or_above_the_held_diagnoses_feature_level() {
    for (level, expected_states) in [
        (feature::replay::FLEET_LEASES, "0:Blocked"),
        (feature::replay::HELD_DIAGNOSES, "0:Failed"),
    ] {
        let compiled = with_auto_resume(gang_of(2, 1));
        let mut training = Training::in_cluster(TestCluster::at_level(level), compiled);
        let allocation = training.start();
        training.cluster.end_all_ranks(allocation, FAILURE);
        training.hold();
        training.diagnose(allocation, ErrorKind::Program);
        assert_eq!(training.task_states(), expected_states);
    }
}

#[test]
fn a_task_that_fails_during_a_hold_is_diagnosed_and_stays_blocked() {
    let mut training = Training::with_auto_resume();
    let allocation = training.start();
    training.hold();
    training.cluster.end_all_ranks(allocation, FAILURE);
    training.diagnose(allocation, ErrorKind::Storage);
    assert_eq!(training.decision(), ResumeDecision::Resume);
    assert_eq!(training.task_states(), "0:Blocked");
    training.release();
    assert_eq!(training.task_states(), "0:Queued");
}

#[test]
fn a_released_task_waits_for_its_diagnosis_again() {
    let mut training = Training::with_auto_resume();
    let allocation = training.start();
    training.cluster.end_all_ranks(allocation, FAILURE);
    training.hold();
    training.cluster.advance_time(DIAGNOSIS_TIMEOUT_MS);
    training.release();
    training.cluster.advance_time(DIAGNOSIS_TIMEOUT_MS - 1);
    assert_eq!(training.task_states(), "0:Backoff");
    training.cluster.advance_time(1);
    assert_eq!(training.decision(), ResumeDecision::Resume);
    assert_eq!(training.task_states(), "0:Queued");
}

#[test]
fn a_diagnosis_does_not_revive_a_cancelled_task() {
    let mut training = Training::with_auto_resume();
    let Training { job, nodes, .. } = training;
    let allocation = training.start();
    training.cluster.end_all_ranks(allocation, FAILURE);
    training.cluster.cancel(job, None);
    training.cluster.conclude(job, allocation, error_at(ErrorKind::Gpu, 1, nodes[0]));
    assert_eq!(training.task_states(), "0:Cancelled");
}

#[test]
fn a_repeated_culprit_is_cordoned_and_remembered_for_weeks() {
    let mut training = Training::with_auto_resume();
    let bad_node = training.nodes[1];
    for count in 1..=CULPRITS_TO_CORDON {
        assert!(!training.cluster.state.nodes[bad_node].is_cordoned);
        training.cluster.advance_time(CULPRIT_WINDOW_MS / 4);
        training.run_failing_attempt(ErrorKind::Gpu, count as u64, None);
    }
    assert!(training.cluster.state.nodes[bad_node].is_cordoned);
    let check_number = training.cluster.state.nodes[bad_node].requested_health_check_number;
    assert_eq!(check_number, 1, "the node is checked immediately");
    assert_eq!(training.incidents(training.nodes[0]), []);
    training.cluster.advance_time(INCIDENT_MEMORY_MS - 1);
    assert_eq!(training.incidents(bad_node), [IncidentKind::Error]);
    training.cluster.advance_time(1);
    assert_eq!(training.incidents(bad_node), []);
}

#[test]
fn a_lost_node_has_an_incident_at_or_above_the_auto_resume_feature_level() {
    for (level, incident_count) in
        [(feature::replay::EXPERIMENTS, 0), (feature::replay::AUTO_RESUME, 1)]
    {
        let mut cluster = TestCluster::at_level(level);
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.mark_lost(node);
        let incidents = cluster.state.nodes[node].recent_incidents(cluster.now_ms);
        assert_eq!(incidents.count(), incident_count);
    }
}

#[test]
fn an_array_keeps_a_limited_number_of_resume_records() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let task_count = RESUME_RECORDS_MAX as u32 + 1;
    let job = cluster.submit(with_auto_resume(array_of(task_count)));
    cluster.should_check_invariants = false;
    for task in 0..task_count {
        let allocation = cluster.place(job, TaskRange::one(task), &[node]);
        cluster.run_to_end(node, allocation, FAILURE);
    }
    cluster.should_check_invariants = true;
    assert_eq!(cluster.task_states(job), "0-999:Backoff 1000:Failed");
    cluster.cancel(job, None);
    let records = cluster.state.jobs[job].resumes.as_ref().unwrap();
    assert_eq!(records.len(), RESUME_RECORDS_SOFT_MAX);
}

#[test]
fn evidence_above_the_size_limit_is_rejected() {
    let mut training = Training::with_auto_resume();
    let allocation = training.start();
    for (size, is_accepted) in [(EVIDENCE_BYTES_MAX, true), (EVIDENCE_BYTES_MAX + 1, false)] {
        let command = WatchdogCommand {
            job: training.job,
            task: 0,
            attempt: AttemptNumber(1),
            allocation,
            conclusion: Conclusion::Recovered,
            evidence: Some(vec![0; size].into()),
        };
        let result = training.cluster.apply(Actor::Leader, None, Command::Watchdog(command.into()));
        assert_eq!(result.reply.is_ok(), is_accepted);
    }
}

#[test]
fn a_job_that_disables_retries_or_hang_detection_ignores_the_default_of_its_queue() {
    let follows = |fields: &str| {
        let spec = JobSpec::from_json(&format!(r#"{{"command": "a"{fields}}}"#)).unwrap();
        follows_queue_default(&spec)
    };
    assert!(follows(""));
    assert!(!follows(r#", "auto_resume": false"#));
    assert!(!follows(r#", "retry": "none""#));
    assert!(!follows(r#", "stall": {"warn": null}"#));
}

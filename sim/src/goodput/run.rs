//! The event loop of one run, and the delays of the model.

use super::cluster::{FaultyCluster, compile_job};
use super::faults::{FaultKind, FaultSchedule, Target};
use super::other_jobs::OtherJobs;
use super::program::{Activity, Program, ProgramTiming};
use crate::instant_cluster::Tenant;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, QueueId, TaskIndex};
use yard_core::job::CompiledJob;
use yard_core::limits::REPAIR_GRACE_MS;
use yard_core::state::Job;
use yard_core::watchdog::{Conclusion, Culprit, Diagnosis, ErrorKind, Hang, WatchdogCommand};

/// From an outage to the stop of its attempts (docs/benchmarks/recovery.md).
const OUTAGE_DETECTION_MS: u64 = 3_000;
/// From the loss of a node to the start of the next attempt, if a replacement is free. Ranks always
/// use their whole grace period.
pub(super) const NODE_LOSS_RESTART_MS: u64 = OUTAGE_DETECTION_MS + REPAIR_GRACE_MS;
/// From the end of a failed attempt to its diagnosis.
const DIAGNOSIS_MS: u64 = 5_000;
/// The training job's only task.
const TRAINING_TASK: TaskIndex = 0;

/// A mechanism against failures. The report compares runs that enable one more mechanism each, in
/// the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mechanism {
    /// Retries and gang repair, which every job has.
    Repair,
    /// The job field `spares`.
    Spares,
    /// The cluster remembers the incidents of nodes.
    NodeIncidents,
    /// The job field `auto_resume`, and the diagnosis of failed attempts.
    AutoResume,
    /// The watchdog's commands about running attempts.
    HangDetection,
}

impl Mechanism {
    pub(super) const ALL: [Mechanism; 5] = [
        Mechanism::Repair,
        Mechanism::Spares,
        Mechanism::NodeIncidents,
        Mechanism::AutoResume,
        Mechanism::HangDetection,
    ];

    pub(super) fn row_name(self) -> &'static str {
        match self {
            Mechanism::Repair => "gang repair",
            Mechanism::Spares => "+ spares",
            Mechanism::NodeIncidents => "+ memory of bad nodes",
            Mechanism::AutoResume => "+ auto_resume",
            Mechanism::HangDetection => "+ hang detection",
        }
    }
}

/// The parameters of a run, other than its faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) node_count: u32,
    pub(super) spare_count: u32,
    pub(super) cluster_node_count: u32,
    pub(super) has_other_jobs: bool,
    pub(super) timing: ProgramTiming,
    /// From a hang to the watchdog's restart.
    pub(super) hang_restart_ms: u64,
    pub(super) collective_timeout_ms: u64,
    pub(super) resubmit_delay_ms: u64,
    /// The run has this mechanism, and all that precede it in `Mechanism::ALL`.
    pub(super) last_mechanism: Mechanism,
}

impl Scenario {
    fn has(&self, mechanism: Mechanism) -> bool {
        mechanism <= self.last_mechanism
    }

    fn compile_training_job(&self) -> CompiledJob {
        let spare_count = if self.has(Mechanism::Spares) { self.spare_count } else { 0 };
        compile_job(&format!(
            "command: train\nnodes: {}\nspares: {spare_count}\nauto_resume: {}\n\
             checkpoint: {{ mode: published }}",
            self.node_count,
            self.has(Mechanism::AutoResume)
        ))
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) duration_ms: u64,
    /// The work in the job's last checkpoint, according to the cluster.
    pub(super) saved_work_ms: u64,
    /// These add up to `duration_ms`.
    pub(super) activity_durations_ms: BTreeMap<Activity, u64>,
    /// The number of attempts that ended.
    pub(super) interruption_count: u64,
    /// How often a person had to submit the job again.
    pub(super) resubmission_count: u64,
}

/// Simulates one training job until the end of the schedule.
pub(super) fn run(scenario: &Scenario, schedule: &FaultSchedule, seed: u64) -> Outcome {
    let mut run = Run::new(scenario, seed);
    for fault in &schedule.faults {
        run.schedule_after(fault.at_ms, Event::Fault(fault.target, fault.kind));
    }
    let ends_at_ms = run.now_ms() + schedule.duration_ms;
    run.react_to_state();
    while run.advance(ends_at_ms) {}
    let violations = run.cluster.instant.state.check();
    assert!(violations.is_empty(), "the state is inconsistent after seed {seed}: {violations:?}");
    Outcome {
        duration_ms: schedule.duration_ms,
        // The program's step is the work that it has done, in milliseconds.
        saved_work_ms: run.saved_step(),
        activity_durations_ms: run.program.finish(ends_at_ms),
        interruption_count: run.interruption_count,
        resubmission_count: run.resubmission_count,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Fault(Target, FaultKind),
    OutageDetected(NodeId),
    NodeRepaired(NodeId),
    /// An attempt's ranks exit, because their work is done or their grace period has expired.
    RanksExit(AllocationId),
    HangRestartDue(HungAttempt),
    CollectiveTimedOut(HungAttempt),
    Diagnosed(HungAttempt),
    Resubmitted,
}

/// An attempt of the training job that a hang has hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HungAttempt {
    job: JobId,
    attempt: AttemptNumber,
    allocation: AllocationId,
    since_ms: u64,
    /// `None` if the hang came before the first step.
    step: Option<u64>,
    rank: u32,
    node: NodeId,
}

impl HungAttempt {
    fn command(self, conclusion: Conclusion) -> WatchdogCommand {
        let HungAttempt { job, attempt, allocation, .. } = self;
        WatchdogCommand {
            job,
            task: TRAINING_TASK,
            attempt,
            allocation,
            conclusion,
            evidence: None,
        }
    }

    fn culprit(self) -> Option<Culprit> {
        let HungAttempt { rank, node, .. } = self;
        Some(Culprit { rank, node, function: "".into(), file: "".into(), line: 0 })
    }

    fn hung_conclusion(self, restart_at_ms: u64) -> WatchdogCommand {
        let HungAttempt { since_ms, step, .. } = self;
        let restart_at_ms = Some(restart_at_ms);
        self.command(Conclusion::Hung(Hang {
            since_ms,
            step,
            culprit: self.culprit(),
            restart_at_ms,
            uncertain_marker: None,
        }))
    }

    fn timeout_diagnosis(self) -> WatchdogCommand {
        let kind = ErrorKind::CollectiveTimeout;
        let diagnosis =
            Diagnosis { kind, step: self.step, culprit: self.culprit(), ..Diagnosis::UNKNOWN };
        self.command(Conclusion::Diagnosed(diagnosis))
    }
}

struct Run<'a> {
    scenario: &'a Scenario,
    cluster: FaultyCluster,
    other_jobs: OtherJobs,
    program: Program,
    events: BTreeSet<(u64, Event)>,
    tenant: Tenant,
    /// The latest submission of the training job.
    job: JobId,
    /// The step of the last checkpoint of earlier submissions.
    inherited_step: u64,
    /// The allocation of the training job's attempt, while it has one.
    allocation: Option<AllocationId>,
    /// The nodes of the training job's latest attempt, in rank order.
    gang: Vec<NodeId>,
    /// The hang of the current attempt, if its collective has timed out.
    timed_out_hang: Option<HungAttempt>,
    interruption_count: u64,
    resubmission_count: u64,
}

impl Run<'_> {
    fn new(scenario: &Scenario, seed: u64) -> Run<'_> {
        let remembers_incidents = scenario.has(Mechanism::NodeIncidents);
        let mut cluster = FaultyCluster::new(scenario.cluster_node_count, remembers_incidents);
        let tenant = cluster.instant.add_tenant();
        let job = cluster.instant.submit(tenant, QueueId(0), scenario.compile_training_job());
        let remaining_node_count = scenario.cluster_node_count - scenario.node_count;
        let other_job_count = if scenario.has_other_jobs { remaining_node_count } else { 0 };
        Run {
            scenario,
            other_jobs: OtherJobs::new(&mut cluster.instant, other_job_count as usize, seed),
            program: Program::new(scenario.timing, cluster.instant.now_ms),
            cluster,
            events: BTreeSet::new(),
            tenant,
            job,
            inherited_step: 0,
            allocation: None,
            gang: Vec::new(),
            timed_out_hang: None,
            interruption_count: 0,
            resubmission_count: 0,
        }
    }

    fn now_ms(&self) -> u64 {
        self.cluster.instant.now_ms
    }

    /// The latest submission; `None` if it failed so long ago that the cluster has forgotten it.
    fn job(&self) -> Option<&Job> {
        self.cluster.instant.state.jobs.get(self.job)
    }

    /// The step from which the next attempt resumes.
    fn saved_step(&self) -> u64 {
        let checkpoint = self.job().and_then(|job| job.checkpoint_of(TRAINING_TASK));
        checkpoint.map_or(self.inherited_step, |checkpoint| checkpoint.step)
    }

    fn schedule_after(&mut self, delay_ms: u64, event: Event) {
        self.events.insert((self.now_ms() + delay_ms, event));
    }

    /// Advances the clock to the earliest of the following, and handles it: a milestone of the
    /// program (the end of its startup or of a save), an event, a timer of the cluster, or the
    /// start of the other users' working hours. Returns `false` if none is due by `ends_at_ms`.
    fn advance(&mut self, ends_at_ms: u64) -> bool {
        let milestone_at_ms = self.program.next_milestone_at_ms();
        let event_at_ms = self.events.first().map(|(at_ms, _)| *at_ms);
        let wake_at_ms = self.cluster.next_wake_at_ms();
        let morning_at_ms = self.other_jobs.next_morning_at_ms(self.now_ms());
        let times_ms = [milestone_at_ms, event_at_ms, wake_at_ms, morning_at_ms];
        let next_at_ms = times_ms.into_iter().flatten().min();
        let Some(now_ms) = next_at_ms.filter(|at_ms| *at_ms <= ends_at_ms) else { return false };
        self.cluster.instant.now_ms = now_ms;
        if next_at_ms == milestone_at_ms {
            if let Some((step, id)) = self.program.reach_milestone(now_ms).zip(self.allocation) {
                self.cluster.instant.report_checkpoint(id, step);
            }
            // A checkpoint gives the scheduler no work.
            return true;
        }
        if next_at_ms != event_at_ms {
            self.cluster.fire_timers();
        } else if let Some((_, event)) = self.events.pop_first() {
            self.handle_event(event);
        }
        self.react_to_state();
        true
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Fault(target, kind) => self.inject_fault(target, kind),
            Event::OutageDetected(node) => {
                self.cluster.detect_outage(node);
                self.start_grace_periods();
            }
            Event::NodeRepaired(node) => self.cluster.repair_node(node),
            Event::RanksExit(id) => self.cluster.report_exit(id),
            Event::Diagnosed(hang) => self.cluster.commit_conclusion(hang.timeout_diagnosis()),
            Event::HangRestartDue(hang) => {
                // The state machine ignores both commands if the attempt has ended meanwhile.
                self.cluster.commit_conclusion(hang.hung_conclusion(self.now_ms()));
                self.cluster.commit_conclusion(hang.command(Conclusion::Restart));
                self.start_grace_periods();
            }
            Event::CollectiveTimedOut(hang) => self.time_out_collective(hang),
            Event::Resubmitted => {
                let compiled = self.scenario.compile_training_job();
                self.job = self.cluster.instant.submit(self.tenant, QueueId(0), compiled);
                self.resubmission_count += 1;
                self.program.switch_to(Activity::Waiting, self.now_ms());
            }
        }
    }

    fn inject_fault(&mut self, target: Target, kind: FaultKind) {
        let Some(node) = self.resolve_target(target) else { return };
        let rank = self.gang.iter().position(|gang_node| *gang_node == node);
        let interrupted_rank = rank.filter(|_| self.program.is_healthy());
        match kind {
            FaultKind::Outage { symptom, repair_ms } => {
                if self.cluster.break_node(node, symptom) {
                    self.schedule_after(OUTAGE_DETECTION_MS, Event::OutageDetected(node));
                }
                self.schedule_after(repair_ms, Event::NodeRepaired(node));
                if interrupted_rank.is_some() {
                    self.program.switch_to(Activity::Stopping, self.now_ms());
                }
            }
            FaultKind::Hang => {
                if let Some((rank, id)) = interrupted_rank.zip(self.allocation) {
                    self.begin_hang(id, rank);
                }
            }
        }
    }

    /// The node that a fault hits; `None` if the target is a node of the job, and the job has no
    /// working node.
    fn resolve_target(&self, target: Target) -> Option<NodeId> {
        match target {
            Target::Node(node) => Some(node),
            Target::NodeOfJob(random_bits) => {
                let first_rank = random_bits.checked_rem(self.gang.len() as u64)? as usize;
                let (earlier_nodes, later_nodes) = self.gang.split_at(first_rank);
                let mut nodes = later_nodes.iter().chain(earlier_nodes).copied();
                nodes.find(|node| !self.cluster.is_broken(*node))
            }
        }
    }

    fn begin_hang(&mut self, allocation: AllocationId, rank: usize) {
        let has_rhythm = self.program.activity() == Activity::Training;
        self.program.switch_to(Activity::Hung, self.now_ms());
        let hang = HungAttempt {
            job: self.job,
            attempt: self.cluster.instant.state.allocations[allocation].chain.0[0].attempt,
            allocation,
            since_ms: self.now_ms(),
            step: has_rhythm.then_some(self.program.step()),
            rank: rank as u32,
            node: self.gang[rank],
        };
        // Before the first step, the watchdog cannot distinguish a hang from a slow start.
        if has_rhythm && self.scenario.has(Mechanism::HangDetection) {
            self.schedule_after(self.scenario.hang_restart_ms, Event::HangRestartDue(hang));
        }
        self.schedule_after(self.scenario.collective_timeout_ms, Event::CollectiveTimedOut(hang));
    }

    /// Makes a rank that waits for the hung one exit with an error.
    fn time_out_collective(&mut self, hang: HungAttempt) {
        let allocation = self.cluster.instant.state.allocations.get(hang.allocation);
        if allocation.is_some_and(|allocation| allocation.stop_cause.is_none()) {
            let waiting_node = self.gang[(hang.rank as usize + 1) % self.gang.len()];
            self.cluster.report_exit_on(hang.allocation, &[waiting_node], ExitCause::Exited(1));
            self.timed_out_hang = Some(hang);
            self.start_grace_periods();
        }
    }

    /// Schedules the exit of each attempt that is being stopped, at the end of its grace period. If
    /// an earlier exit is already scheduled, the later event has no effect.
    fn start_grace_periods(&mut self) {
        let state = &self.cluster.instant.state;
        for (id, allocation) in state.allocations.iter() {
            if allocation.stop_cause.is_some() {
                let grace_ms = allocation.grace_ms(state.jobs[allocation.job].compiled.grace_ms);
                self.events.insert((self.now_ms() + grace_ms, Event::RanksExit(id)));
            }
        }
    }

    /// Handles the end of the training job's attempt and the job's failure, if either has occurred.
    /// Then runs the scheduler, and starts the attempts that it has placed.
    fn react_to_state(&mut self) {
        let now_ms = self.now_ms();
        let allocations = &self.cluster.instant.state.allocations;
        if self.allocation.take_if(|id| allocations.get(*id).is_none()).is_some() {
            self.interruption_count += 1;
            self.program.switch_to(Activity::Waiting, now_ms);
            let timed_out_hang = self.timed_out_hang.take();
            if let Some(hang) = timed_out_hang.filter(|_| self.scenario.has(Mechanism::AutoResume))
            {
                self.schedule_after(DIAGNOSIS_MS, Event::Diagnosed(hang));
            }
        }
        let has_failed = self.job().is_some_and(|job| job.state.is_terminal());
        if has_failed && self.program.activity() != Activity::Failed {
            self.inherited_step = self.saved_step();
            self.program.switch_to(Activity::Failed, now_ms);
            self.schedule_after(self.scenario.resubmit_delay_ms, Event::Resubmitted);
        }
        self.other_jobs.replenish(&mut self.cluster.instant);
        for id in self.cluster.run_scheduler() {
            if self.cluster.instant.state.allocations[id].job == self.job {
                self.start_program(id);
            } else {
                self.schedule_after(self.other_jobs.run_time_ms(id), Event::RanksExit(id));
            }
        }
    }

    fn start_program(&mut self, id: AllocationId) {
        self.allocation = Some(id);
        self.gang = self.cluster.instant.nodes_of(id);
        self.program.start(self.saved_step(), self.now_ms());
        // The scheduler may have chosen a node whose outage is not detected yet.
        if self.gang.iter().any(|node| self.cluster.is_broken(*node)) {
            self.program.switch_to(Activity::Stopping, self.now_ms());
        }
    }
}

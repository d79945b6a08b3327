//! A model of the shims. A shim outlives its agent, runs the tasks of a chain in turn, records each
//! action on disk before taking it, and freezes and kills its ranks at the lease deadlines.

use crate::clock::{Micros, US_PER_MS};
use crate::ground_truth::Execution;
use crate::machine_faults::MachineFaultKind;
use crate::message::{Event, ShimWork};
use crate::world::World;
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::{
    AssignmentId, Chain, DesiredAssignment, Isolation, LeaseDeadlines, ObservedExit, ObservedShim,
    ShimEvent,
};

/// How long after a task's time limit the shim waits for the coordinator to stop the task, before
/// it stops the task itself.
const TIME_LIMIT_SLACK_MS: u64 = 2_000;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

/// One shim, together with its record on disk.
#[derive(Debug)]
pub struct Shim {
    /// The job of its assignment.
    pub job: JobId,
    /// When the shim was created, by the machine's boot clock.
    pub created_at_ms: u64,
    /// The tasks that it runs in turn.
    pub chain: Chain,
    /// Selects which of the lease's deadlines applies.
    pub isolation: Isolation,
    /// How much longer the job's lease is than the node's. The kill deadline is later by this much.
    lease_excess_ms: u64,
    /// Whether the shim's process has exited. Its record remains.
    pub is_dead: bool,
    /// Whether the prepare steps have succeeded.
    pub is_prepared: bool,
    /// Why the prepare steps failed, if they did.
    pub prepare_failure: Option<ExitCause>,
    /// Whether the agent has instructed the shim to start.
    pub is_start_requested: bool,
    /// How many of the chain's tasks may start.
    pub startable_count: u32,
    /// How many of the chain's tasks have started.
    pub started_count: u32,
    /// The recorded exits of those tasks, in order.
    pub exits: Vec<ObservedExit>,
    /// Whether the ranks of the last started task are running.
    pub is_running: bool,
    /// Whether the ranks are frozen.
    pub is_frozen: bool,
    /// How long a task may run.
    pub time_limit_ms: Option<u64>,
    /// When the last task started, by the machine's boot clock.
    pub task_started_at_ms: u64,
    /// Whether the shim is stopping the running task because it exceeded its time limit.
    pub is_timed_out: bool,
    /// Whether the agent has requested the stop signal.
    pub is_stop_requested: bool,
    /// Whether a kill was requested, by the agent or at the lease deadline.
    pub is_kill_requested: bool,
    /// Whether all processes are reaped, and the shim has reported that.
    pub is_reaped: bool,
    /// Increases whenever ranks start or exit, so that timers that were set for earlier ranks are
    /// ignored.
    pub generation: u64,
    /// The step of the managed checkpoint that was restored; 0 if there was none.
    pub resumed_step: u64,
}

impl Shim {
    fn new(assignment: &DesiredAssignment, created_at_ms: u64) -> Shim {
        Shim {
            job: assignment.job,
            created_at_ms,
            chain: assignment.chain.clone(),
            isolation: assignment.isolation,
            lease_excess_ms: assignment.lease_excess_ms.unwrap_or(0),
            is_dead: false,
            is_prepared: false,
            prepare_failure: None,
            is_start_requested: false,
            startable_count: 0,
            started_count: 0,
            exits: Vec::new(),
            is_running: false,
            is_frozen: false,
            time_limit_ms: assignment.time_limit_ms,
            task_started_at_ms: 0,
            is_timed_out: false,
            is_stop_requested: false,
            is_kill_requested: false,
            is_reaped: false,
            generation: 0,
            resumed_step: 0,
        }
    }

    /// The time by which the shim must have killed its ranks under this lease.
    #[must_use]
    pub fn kill_deadline_ms(&self, lease_deadlines: &LeaseDeadlines) -> u64 {
        lease_deadlines.kill_at_ms(self.isolation, self.lease_excess_ms)
    }

    /// The time at which the shim freezes its ranks under this lease.
    #[must_use]
    pub fn freeze_deadline_ms(&self, lease_deadlines: &LeaseDeadlines) -> u64 {
        lease_deadlines.freeze_at_ms(self.isolation, self.lease_excess_ms).unwrap_or(u64::MAX)
    }

    /// Whether the shim is alive, and its assignment has been neither killed nor reaped. Only then
    /// would it still kill its ranks at the lease deadline.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.is_dead && !self.is_kill_requested && !self.is_reaped
    }

    /// Whether the next task could start now, given a valid lease.
    #[must_use]
    pub fn is_ready_for_next_task(&self) -> bool {
        self.is_active()
            && self.is_prepared
            && self.is_start_requested
            && !self.is_stop_requested
            && !self.is_running
            && self.started_count < self.startable_count
    }

    /// The shim as a restarted agent observes it.
    #[must_use]
    pub fn to_observed(&self, id: AssignmentId) -> ObservedShim {
        ObservedShim {
            id,
            is_alive: !self.is_dead,
            is_prepared: self.is_prepared,
            has_received_start: self.is_start_requested,
            started_count: self.started_count,
            startable_count: self.startable_count,
            exits: self.exits.clone(),
            failure: self.prepare_failure,
            checkpoint: None,
            progress: None,
        }
    }

    /// The task and attempt that started last.
    fn last_started_task(&self) -> (TaskIndex, AttemptNumber) {
        let position = self.started_count - 1;
        self.chain.tasks().nth(position as usize).expect("a started task is in the chain")
    }
}

impl World {
    /// Creates a shim and starts its prepare steps, unless the assignment already has one.
    pub fn prepare_shim(&mut self, machine_index: usize, assignment: &DesiredAssignment) {
        let id = assignment.id;
        if self.machines[machine_index].shims.contains_key(&id) {
            return;
        }
        let machine = &mut self.machines[machine_index];
        let created_at_ms = machine.clock.boot_ms(self.now_us);
        machine.shims.insert(id, Shim::new(assignment, created_at_ms));
        self.ground_truth.processes.insert((machine_index, id));
        self.copy_inputs(machine_index, assignment.job);
        let prepare_duration_us = self.rng.log_uniform(20, 1_500) * US_PER_MS;
        self.schedule_shim_work(
            machine_index,
            id,
            prepare_duration_us,
            ShimWork::PreparationFinished,
        );
        self.schedule_deadline_check(machine_index);
    }

    /// Instructs a shim to start the first `startable_count` tasks of its chain. Repeated calls
    /// have no effect.
    pub fn request_task_start(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        startable_count: u32,
    ) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        if !shim.is_start_requested && !shim.is_dead {
            shim.is_start_requested = true;
            shim.startable_count = startable_count;
            self.start_next_task(machine_index, id);
        }
    }

    /// Starts the next task of a chain, if the shim is ready and the machine has a valid lease.
    pub fn start_next_task(&mut self, machine_index: usize, id: AssignmentId) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(now_us);
        // Whatever its isolation, a task starts only before the node's lease expires.
        let has_valid_lease = machine
            .lease_deadlines
            .is_some_and(|lease_deadlines| now_ms < lease_deadlines.expires_at_ms);
        let Some(shim) = machine
            .shims
            .get_mut(&id)
            .filter(|shim| shim.is_ready_for_next_task() && has_valid_lease)
        else {
            return;
        };
        shim.started_count += 1;
        shim.task_started_at_ms = now_ms;
        shim.is_timed_out = false;
        shim.is_running = true;
        shim.generation += 1;
        let job = shim.job;
        let started_count = shim.started_count;
        let task = shim.last_started_task();
        let (run_duration_us, _) =
            self.ground_truth.natural_outcome(machine_index, job, id.group_index, task);
        self.observe_ranks_started(machine_index, id, job, task);
        self.schedule_shim_work(machine_index, id, run_duration_us, ShimWork::RanksFinished);
        self.schedule_time_limit_check(machine_index, id);
        self.send_shim_event(machine_index, id, ShimEvent::Started(started_count));
    }

    /// Passes changed time limits from a machine's agent to its shims.
    pub fn update_time_limits(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let Some(agent) = &machine.agent else { return };
        let mut changed_ids = Vec::new();
        for (id, record) in &agent.automaton.persistent_state().records {
            let limit_ms = record.assignment.time_limit_ms;
            let shim = machine.shims.get_mut(id);
            if let Some(shim) = shim.filter(|shim| shim.time_limit_ms != limit_ms) {
                shim.time_limit_ms = limit_ms;
                changed_ids.push(*id);
            }
        }
        for id in changed_ids {
            self.schedule_time_limit_check(machine_index, id);
        }
    }

    /// Schedules `enforce_time_limit` for the running task: at its time limit, plus
    /// `TIME_LIMIT_SLACK_MS`.
    fn schedule_time_limit_check(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &self.machines[machine_index];
        let Some(shim) = machine.shims.get(&id).filter(|shim| shim.is_running) else { return };
        let Some(limit_ms) = shim.time_limit_ms else { return };
        let due_at_us =
            machine.clock.true_time_us(shim.task_started_at_ms + limit_ms + TIME_LIMIT_SLACK_MS);
        let wait_us = due_at_us.saturating_sub(self.now_us);
        self.schedule_shim_work(machine_index, id, wait_us, ShimWork::TimeLimitCheck);
    }

    /// Stops the running task if it has exceeded its time limit, by the machine's own clock.
    fn enforce_time_limit(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(self.now_us);
        let Some(shim) = machine.shims.get(&id).filter(|shim| !shim.is_timed_out) else { return };
        let Some(limit_ms) = shim.time_limit_ms else { return };
        if now_ms < shim.task_started_at_ms + limit_ms + TIME_LIMIT_SLACK_MS {
            // The limit was extended, and that change scheduled another check.
            return;
        }
        let grace_ms = self.ground_truth.jobs.get(&shim.job).map_or(0, |job| job.compiled.grace_ms);
        let exit_delay_us = self.rng.log_uniform(5, 6_000) * US_PER_MS;
        if let Some(shim) = self.machines[machine_index].shims.get_mut(&id) {
            shim.is_timed_out = true;
        }
        self.record_coverage("node killed a task at its time limit");
        // Ranks that ignore the stop signal are killed at the end of the grace period.
        self.schedule_shim_work(
            machine_index,
            id,
            exit_delay_us.min(grace_ms * US_PER_MS),
            ShimWork::RanksStopped,
        );
    }

    /// Lowers the number of tasks that may start, but not below the number that have started.
    pub fn truncate_chain(&mut self, machine_index: usize, id: AssignmentId, requested_count: u32) {
        let machine = &mut self.machines[machine_index];
        let Some(shim) = machine.shims.get_mut(&id).filter(|shim| !shim.is_dead) else { return };
        shim.startable_count = shim.startable_count.min(requested_count.max(shim.started_count));
        let startable_count = shim.startable_count;
        self.send_shim_event(machine_index, id, ShimEvent::Truncated(startable_count));
    }

    /// Sends the stop signal to a shim's ranks, and lets no further task start.
    pub fn send_stop_signal(&mut self, machine_index: usize, id: AssignmentId) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        let is_first_signal = !shim.is_stop_requested;
        shim.is_stop_requested = true;
        let is_running = shim.is_running && !shim.is_dead;
        let requested_count = 0;
        self.truncate_chain(machine_index, id, requested_count);
        if is_first_signal && is_running {
            let exit_delay_us = self.rng.log_uniform(5, 6_000) * US_PER_MS;
            self.schedule_shim_work(machine_index, id, exit_delay_us, ShimWork::RanksStopped);
            self.ask_peers_to_exit(machine_index, id);
        }
    }

    /// Models jobs whose ranks, when the cluster stops them, ask their peers on other machines to
    /// save and exit. The peers exit before the coordinator can stop them. Only jobs with an even
    /// id behave this way.
    fn ask_peers_to_exit(&mut self, machine_index: usize, id: AssignmentId) {
        let Some(agent) = &self.machines[machine_index].agent else { return };
        let Some(record) = agent.automaton.persistent_state().records.get(&id) else { return };
        let is_stopped_by_cluster = record.stop.is_some_and(|stop| {
            stop.cause.fault() == Fault::Reclaim
                || matches!(stop.cause, ExitCause::TimedOut | ExitCause::NodeLost)
        });
        let has_odd_job_id = record.assignment.job.0 % 2 == 1;
        if !is_stopped_by_cluster || has_odd_job_id {
            return;
        }
        let is_peer = |execution: &&Execution| {
            execution.assignment.allocation == id.allocation
                && execution.machine_index != machine_index
        };
        let peers = self
            .ground_truth
            .running_executions()
            .filter(is_peer)
            .map(|execution| (execution.machine_index, execution.assignment));
        for (peer_machine_index, peer_id) in peers.collect::<Vec<_>>() {
            let delay_us = 1;
            self.schedule_shim_work(
                peer_machine_index,
                peer_id,
                delay_us,
                ShimWork::RanksExitedAfterPeer,
            );
        }
    }

    /// Kills all processes of an assignment. If it has none, reports it as reaped immediately.
    pub fn kill_assignment(&mut self, machine_index: usize, id: AssignmentId) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else {
            return self.send_shim_event(machine_index, id, ShimEvent::Reaped);
        };
        if shim.is_reaped {
            return self.send_shim_event(machine_index, id, ShimEvent::Reaped);
        }
        if !shim.is_kill_requested {
            shim.is_kill_requested = true;
            let kill_delay_us = self.rng.below(190 * US_PER_MS);
            self.schedule_shim_work(machine_index, id, kill_delay_us, ShimWork::Killed);
        }
    }

    /// Sends a new agent the `Reaped` event of each live shim whose processes are already reaped.
    pub fn report_reaped_shims(&mut self, machine_index: usize) {
        let machine = &self.machines[machine_index];
        let reaped_shims = machine.shims.iter().filter(|(_, shim)| shim.is_reaped && !shim.is_dead);
        let reaped_ids: Vec<AssignmentId> = reaped_shims.map(|(id, _)| *id).collect();
        for id in reaped_ids {
            self.send_shim_event(machine_index, id, ShimEvent::Reaped);
        }
    }

    /// Removes a shim's record. Its ranks must not be running.
    pub fn remove_shim_record(&mut self, machine_index: usize, id: AssignmentId) {
        let removed_shim = self.machines[machine_index].shims.remove(&id);
        let is_running = removed_shim.is_some_and(|shim| shim.is_running);
        assert!(
            !is_running,
            "assignment {id} was released on machine {machine_index} while it runs"
        );
    }

    /// Crashes a shim. Its ranks die with it, and their exit status is not recorded.
    pub fn crash_shim(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &mut self.machines[machine_index];
        let Some(shim) = machine.shims.get_mut(&id).filter(|shim| !shim.is_dead) else { return };
        shim.is_dead = true;
        self.ground_truth.record_momentary_fault(machine_index, MachineFaultKind::ShimCrash);
        let started_count = shim.started_count;
        if shim.is_running {
            self.record_coverage("shim died while its ranks ran");
        }
        self.end_ranks(machine_index, id, None);
        self.send_shim_event(machine_index, id, ShimEvent::Died { started_count });
    }

    /// Handles a shim's scheduled work. Work that no longer applies is ignored.
    pub fn on_shim_work(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        shim_generation: u64,
        work: ShimWork,
    ) {
        if self.try_defer_for_checkpoint_stage(machine_index, id, work) {
            return;
        }
        let machine = &mut self.machines[machine_index];
        let Some(shim) = machine.shims.get_mut(&id) else { return };
        match work {
            ShimWork::PreparationFinished
                if shim.is_active() && !shim.is_prepared && shim.prepare_failure.is_none() =>
            {
                if let Some(step) =
                    self.ground_truth.failing_prepare_step(machine_index, shim.job, id)
                {
                    self.fail_preparation(machine_index, id, ExitCause::PrepareFailed(step));
                } else {
                    shim.is_prepared = true;
                    self.send_shim_event(machine_index, id, ShimEvent::Prepared);
                    self.start_next_task(machine_index, id);
                }
            }
            ShimWork::RanksFinished if shim.is_frozen && shim.generation == shim_generation => {
                self.schedule_shim_work(machine_index, id, 500 * US_PER_MS, work);
            }
            ShimWork::RanksFinished | ShimWork::RanksStopped | ShimWork::RanksExitedAfterPeer
                if shim.is_running && !shim.is_dead && shim.generation == shim_generation =>
            {
                self.exit_running_task(machine_index, id, work);
            }
            ShimWork::TimeLimitCheck
                if shim.is_running && !shim.is_dead && shim.generation == shim_generation =>
            {
                self.enforce_time_limit(machine_index, id);
            }
            ShimWork::Killed if shim.is_kill_requested && !shim.is_reaped => {
                if shim.is_running && !shim.is_dead {
                    let cause = ExitCause::Signaled(SIGKILL);
                    self.end_ranks_and_report(
                        machine_index,
                        id,
                        ObservedExit { cause, was_stopped: true, rank: None },
                    );
                }
                self.end_ranks(machine_index, id, None);
                let reap_delay_us: Micros = self.rng.log_uniform(2, 3_000) * US_PER_MS;
                self.schedule_shim_work(machine_index, id, reap_delay_us, ShimWork::Reaped);
            }
            ShimWork::Reaped if !shim.is_reaped => {
                shim.is_reaped = true;
                self.ground_truth.processes.remove(&(machine_index, id));
                self.send_shim_event(machine_index, id, ShimEvent::Reaped);
            }
            ShimWork::PreparationFinished
            | ShimWork::RanksFinished
            | ShimWork::RanksStopped
            | ShimWork::RanksExitedAfterPeer
            | ShimWork::TimeLimitCheck
            | ShimWork::Killed
            | ShimWork::Reaped => {}
        }
    }

    /// Records that a shim's prepare steps have failed, and reports it to the agent.
    pub fn fail_preparation(&mut self, machine_index: usize, id: AssignmentId, cause: ExitCause) {
        let machine = &mut self.machines[machine_index];
        let Some(shim) = machine.shims.get_mut(&id) else { return };
        shim.prepare_failure = Some(cause);
        self.send_shim_event(machine_index, id, ShimEvent::Failed(cause));
    }

    /// Ends the running task for the reason that `work` gives, and starts the next one.
    fn exit_running_task(&mut self, machine_index: usize, id: AssignmentId, work: ShimWork) {
        let shim = &self.machines[machine_index].shims[&id];
        let was_stopped = shim.is_stop_requested;
        let task = shim.last_started_task();
        let job = shim.job;
        let cause = match work {
            ShimWork::RanksStopped if shim.is_timed_out => ExitCause::TimedOut,
            ShimWork::RanksStopped => ExitCause::Signaled(SIGTERM),
            ShimWork::RanksExitedAfterPeer => {
                self.ground_truth.exited_after_peer_stopped.insert(id.allocation);
                self.record_coverage("ranks exited after a peer was stopped");
                ExitCause::Exited(0)
            }
            _ => {
                let (_, natural_cause) =
                    self.ground_truth.natural_outcome(machine_index, job, id.group_index, task);
                natural_cause
            }
        };
        self.end_ranks_and_report(
            machine_index,
            id,
            ObservedExit { cause, was_stopped, rank: None },
        );
        self.start_next_task(machine_index, id);
    }

    /// Ends the running ranks, records their exit, and reports it to the agent.
    fn end_ranks_and_report(&mut self, machine_index: usize, id: AssignmentId, exit: ObservedExit) {
        self.end_ranks(machine_index, id, Some(exit));
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        shim.exits.push(exit);
        let position = shim.started_count - 1;
        let event = ShimEvent::Exited { first_position: position, exits: vec![exit] };
        self.send_shim_event(machine_index, id, event);
    }

    /// Marks the running ranks as exited, in the shim and in the ground truth. `exit` is `None` if
    /// the shim could not record their status.
    fn end_ranks(&mut self, machine_index: usize, id: AssignmentId, exit: Option<ObservedExit>) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        if !shim.is_running {
            return;
        }
        shim.is_running = false;
        shim.generation += 1;
        let job = shim.job;
        let task = shim.last_started_task();
        self.observe_ranks_ended(machine_index, id, job, task, exit);
    }

    /// Ends all processes of an assignment immediately, as a power failure does. `exit` is the
    /// status of the running ranks, or `None` if the shim could not record it.
    pub fn end_processes(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        exit: Option<ObservedExit>,
    ) {
        self.end_ranks(machine_index, id, exit);
        if self.machines[machine_index].shims.contains_key(&id) {
            self.ground_truth.processes.remove(&(machine_index, id));
        }
    }

    /// Sends a shim's event to the agent, unless the agent is down. Events arrive in order, a
    /// millisecond later.
    fn send_shim_event(&mut self, machine_index: usize, id: AssignmentId, event: ShimEvent) {
        let machine = &self.machines[machine_index];
        if machine.agent.is_none() {
            return;
        }
        let agent_start_count = machine.agent_start_count;
        self.schedule_after(
            US_PER_MS,
            Event::ShimEventArrived { machine_index, start_count: agent_start_count, id, event },
        );
    }
}

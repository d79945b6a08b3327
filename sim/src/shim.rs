//! A model of the shims. A shim outlives its agent, runs the tasks of a chain in turn, records each
//! step on disk before taking it, and kills its ranks at the lease deadline.

use crate::clock::{MS, Us};
use crate::ground_truth::Run;
use crate::machine_faults::Kind;
use crate::message::{Event, ShimWork};
use crate::world::World;
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::{
    AssignmentId, Chain, DesiredAssignment, Ending, Found, Isolation, Lease, ShimEvent,
};

/// How long after a task's time limit the shim waits for the coordinator to stop the task, before
/// it does so itself.
const COORDINATOR_MS: u64 = 2_000;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

/// One shim, together with its record on disk.
#[derive(Debug)]
pub struct Shim {
    /// The job of its assignment.
    pub job: JobId,
    /// When the shim was created, by the machine's boot clock.
    pub made_ms: u64,
    /// The tasks that it runs in turn.
    pub chain: Chain,
    /// Selects which of the lease's deadlines applies.
    pub isolation: Isolation,
    /// By how much the job extends that deadline.
    lease_extra_ms: u64,
    /// Whether the shim's process has exited. Its record remains.
    pub dead: bool,
    /// Whether the prepare steps have succeeded.
    pub prepared: bool,
    /// Why the prepare steps failed, if they did.
    pub failed: Option<ExitCause>,
    /// Whether the agent has instructed the shim to start.
    pub start_given: bool,
    /// How many of the chain's tasks may start.
    pub len: u32,
    /// How many of the chain's tasks have started.
    pub started: u32,
    /// The recorded exits of those tasks, in order.
    pub endings: Vec<Ending>,
    /// Whether the ranks of the last started task are running.
    pub running: bool,
    /// Whether any process of the assignment exists, even one that has exited but is not reaped
    /// yet.
    pub has_process: bool,
    /// How long a task may run.
    pub time_limit_ms: Option<u64>,
    /// When the last task started, by the machine's boot clock.
    pub started_ms: u64,
    /// Whether the shim is stopping the running task because it exceeded its time limit.
    pub timed_out: bool,
    /// Whether the agent has requested the stop signal.
    pub signalled: bool,
    /// Whether a kill was requested, by the agent or at the lease deadline.
    pub kill_given: bool,
    /// Whether all processes are reaped, and the shim has reported that.
    pub reaped: bool,
    /// The shim's generation. It increases whenever ranks start or exit, so that timers that were
    /// set for earlier ranks are ignored.
    pub nth: u64,
}

impl Shim {
    fn new(assignment: &DesiredAssignment, created_at_ms: u64) -> Shim {
        Shim {
            job: assignment.job,
            made_ms: created_at_ms,
            chain: assignment.chain.clone(),
            isolation: assignment.isolation,
            lease_extra_ms: assignment.lease_extra_ms.unwrap_or(0),
            dead: false,
            prepared: false,
            failed: None,
            start_given: false,
            len: 0,
            started: 0,
            endings: Vec::new(),
            running: false,
            has_process: true,
            time_limit_ms: assignment.time_limit_ms,
            started_ms: 0,
            timed_out: false,
            signalled: false,
            kill_given: false,
            reaped: false,
            nth: 0,
        }
    }

    /// The time by which the shim must have killed its ranks under this lease.
    #[must_use]
    pub fn deadline_ms(&self, lease: &Lease) -> u64 {
        lease.deadline_ms(self.isolation, self.lease_extra_ms)
    }

    /// Whether the shim would still kill its ranks at the lease deadline.
    #[must_use]
    pub fn has_guardian(&self) -> bool {
        !self.dead && !self.kill_given && !self.reaped
    }

    /// Whether the next task could start now, given a valid lease.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.has_guardian()
            && self.prepared
            && self.start_given
            && !self.signalled
            && !self.running
            && self.started < self.len
    }

    /// The shim as a restarted agent observes it.
    #[must_use]
    pub fn found(&self, id: AssignmentId) -> Found {
        Found {
            id,
            alive: !self.dead,
            prepared: self.prepared,
            start_given: self.start_given,
            started: self.started,
            len: self.len,
            endings: self.endings.clone(),
            failed: self.failed,
            checkpoint: None,
            progress: None,
        }
    }

    /// The task and attempt that started last.
    fn last_started_task(&self) -> (TaskIndex, AttemptNumber) {
        let position = self.started - 1;
        self.chain.tasks().nth(position as usize).expect("positions are of the chain")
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
        let created_at_ms = machine.clock.now_ms(self.now_us);
        machine.shims.insert(id, Shim::new(assignment, created_at_ms));
        self.truth.processes.insert((machine_index, id));
        self.copy_inputs(machine_index, assignment.job);
        let prepare_duration_us = self.rng.magnitude(20, 1_500) * MS;
        self.later_shim(machine_index, id, prepare_duration_us, ShimWork::Prepared);
        self.watch_deadlines(machine_index);
    }

    /// Instructs a shim to start the first `startable_count` tasks of its chain. Repeated calls
    /// have no effect.
    pub fn start_shim(&mut self, machine_index: usize, id: AssignmentId, startable_count: u32) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        if !shim.start_given && !shim.dead {
            shim.start_given = true;
            shim.len = startable_count;
            self.start_next(machine_index, id);
        }
    }

    /// Starts the next task of a chain, if the shim is ready and the machine has a valid lease.
    pub fn start_next(&mut self, machine_index: usize, id: AssignmentId) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.now_ms(now_us);
        let has_valid_lease = machine.lease.is_some_and(|lease| now_ms < lease.strict_ms);
        let Some(shim) = machine.shims.get_mut(&id).filter(|shim| shim.waits() && has_valid_lease)
        else {
            return;
        };
        shim.started += 1;
        shim.started_ms = now_ms;
        shim.timed_out = false;
        shim.running = true;
        shim.nth += 1;
        let job = shim.job;
        let started_count = shim.started;
        let boot_count = machine.boot;
        let task = shim.last_started_task();
        let (run_duration_us, _) = self.truth.fate(machine_index, job, id.group, task);
        self.rank_started(machine_index, id, job, task);
        self.later_shim(machine_index, id, run_duration_us, ShimWork::Finished);
        self.watch_time_limit(machine_index, id);
        self.shim_says(machine_index, boot_count, id, ShimEvent::Started(started_count));
    }

    /// Passes changed time limits from a machine's agent to its shims.
    pub fn tell_time_limits(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let Some(host) = &machine.agent else { return };
        let mut changed_ids = Vec::new();
        for (id, record) in &host.agent.kept().records {
            let limit_ms = record.assignment.time_limit_ms;
            let shim = machine.shims.get_mut(id);
            if let Some(shim) = shim.filter(|shim| shim.time_limit_ms != limit_ms) {
                shim.time_limit_ms = limit_ms;
                changed_ids.push(*id);
            }
        }
        for id in changed_ids {
            self.watch_time_limit(machine_index, id);
        }
    }

    /// Schedules `enforce_time_limit` for when the running task's time limit and the slack for the
    /// coordinator have passed.
    fn watch_time_limit(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &self.machines[machine_index];
        let Some(shim) = machine.shims.get(&id).filter(|shim| shim.running) else { return };
        let Some(limit_ms) = shim.time_limit_ms else { return };
        let due_at_us = machine.clock.moment(shim.started_ms + limit_ms + COORDINATOR_MS);
        let wait_us = due_at_us.saturating_sub(self.now_us);
        self.later_shim(machine_index, id, wait_us, ShimWork::TimeUp);
    }

    /// Stops the running task if it has exceeded its time limit, by the machine's own clock.
    fn look_at_time_limit(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &self.machines[machine_index];
        let now_ms = machine.clock.now_ms(self.now_us);
        let Some(shim) = machine.shims.get(&id).filter(|shim| !shim.timed_out) else { return };
        let Some(limit_ms) = shim.time_limit_ms else { return };
        if now_ms < shim.started_ms + limit_ms + COORDINATOR_MS {
            // The limit was extended, and that change scheduled another check.
            return;
        }
        let grace_ms = self.truth.jobs.get(&shim.job).map_or(0, |job| job.plan.grace_ms);
        let exit_delay_us = self.rng.magnitude(5, 6_000) * MS;
        if let Some(shim) = self.machines[machine_index].shims.get_mut(&id) {
            shim.timed_out = true;
        }
        self.reached("task ended at its limit by its node");
        // Ranks that ignore the stop signal are killed at the end of the grace period.
        self.later_shim(machine_index, id, exit_delay_us.min(grace_ms * MS), ShimWork::Obeyed);
    }

    /// Lowers the number of tasks that may start, but not below the number that have started.
    pub fn cut_shim(&mut self, machine_index: usize, id: AssignmentId, requested_count: u32) {
        let machine = &mut self.machines[machine_index];
        let boot_count = machine.boot;
        let Some(shim) = machine.shims.get_mut(&id).filter(|shim| !shim.dead) else { return };
        shim.len = shim.len.min(requested_count.max(shim.started));
        let startable_count = shim.len;
        self.shim_says(machine_index, boot_count, id, ShimEvent::Cut(startable_count));
    }

    /// Sends the stop signal to a shim's ranks, and lets no further task start.
    pub fn signal_shim(&mut self, machine_index: usize, id: AssignmentId) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        let is_first_signal = !shim.signalled;
        shim.signalled = true;
        let is_running = shim.running && !shim.dead;
        self.cut_shim(machine_index, id, 0);
        if is_first_signal && is_running {
            let exit_delay_us = self.rng.magnitude(5, 6_000) * MS;
            self.later_shim(machine_index, id, exit_delay_us, ShimWork::Obeyed);
            self.notify_peers(machine_index, id);
        }
    }

    /// Models jobs whose ranks, when the cluster stops them, ask their peers on other machines to
    /// save and exit. The peers do so before the coordinator can stop them. Only jobs with an even
    /// id behave this way.
    fn notify_peers(&mut self, machine_index: usize, id: AssignmentId) {
        let Some(host) = &self.machines[machine_index].agent else { return };
        let Some(record) = host.agent.kept().records.get(&id) else { return };
        let is_stopped_by_cluster = record.stop.is_some_and(|stop| {
            stop.cause.fault() == Fault::Reclaim
                || matches!(stop.cause, ExitCause::TimedOut | ExitCause::NodeLost)
        });
        if !is_stopped_by_cluster || record.assignment.job.0 % 2 == 1 {
            return;
        }
        let is_peer = |execution: &&Run| {
            execution.assignment.allocation == id.allocation && execution.machine != machine_index
        };
        let peers = self
            .truth
            .running()
            .filter(is_peer)
            .map(|execution| (execution.machine, execution.assignment));
        for (peer_machine_index, peer_id) in peers.collect::<Vec<_>>() {
            let delay_us = 1;
            self.later_shim(peer_machine_index, peer_id, delay_us, ShimWork::Followed);
        }
    }

    /// Kills all processes of an assignment. If it has none, reports it as reaped immediately.
    pub fn kill_shim(&mut self, machine_index: usize, id: AssignmentId) {
        let boot_count = self.machines[machine_index].boot;
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else {
            return self.shim_says(machine_index, boot_count, id, ShimEvent::Reaped);
        };
        if shim.reaped {
            return self.shim_says(machine_index, boot_count, id, ShimEvent::Reaped);
        }
        if !shim.kill_given {
            shim.kill_given = true;
            let kill_delay_us = self.rng.below(190 * MS);
            self.later_shim(machine_index, id, kill_delay_us, ShimWork::Killed);
        }
    }

    /// Removes a shim's record. Its ranks must not be running.
    pub fn release_shim(&mut self, machine_index: usize, id: AssignmentId) {
        let removed_shim = self.machines[machine_index].shims.remove(&id);
        let is_running = removed_shim.is_some_and(|shim| shim.running);
        assert!(
            !is_running,
            "assignment {id} was released on machine {machine_index} while it runs"
        );
    }

    /// Crashes a shim. Its ranks die with it, and their exit status is not recorded.
    pub fn crash_shim(&mut self, machine_index: usize, id: AssignmentId) {
        let machine = &mut self.machines[machine_index];
        let boot_count = machine.boot;
        let Some(shim) = machine.shims.get_mut(&id).filter(|shim| !shim.dead) else { return };
        shim.dead = true;
        self.truth.hit(machine_index, Kind::Shim);
        let started_count = shim.started;
        if shim.running {
            self.reached("shim died under its ranks");
        }
        self.end_ranks(machine_index, id, None);
        self.shim_says(machine_index, boot_count, id, ShimEvent::Died { started: started_count });
    }

    /// Handles a shim's scheduled step. A step that no longer applies is ignored.
    pub fn on_shim(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        shim_generation: u64,
        work: ShimWork,
    ) {
        let machine = &mut self.machines[machine_index];
        let boot_count = machine.boot;
        let Some(shim) = machine.shims.get_mut(&id) else { return };
        match work {
            ShimWork::Prepared
                if shim.has_guardian() && !shim.prepared && shim.failed.is_none() =>
            {
                if let Some(step) = self.truth.prepare_fails(machine_index, shim.job, id) {
                    let cause = ExitCause::PrepareFailed(step);
                    shim.failed = Some(cause);
                    self.shim_says(machine_index, boot_count, id, ShimEvent::Failed(cause));
                } else {
                    shim.prepared = true;
                    self.shim_says(machine_index, boot_count, id, ShimEvent::Prepared);
                    self.start_next(machine_index, id);
                }
            }
            ShimWork::Finished | ShimWork::Obeyed | ShimWork::Followed
                if shim.running && !shim.dead && shim.nth == shim_generation =>
            {
                self.exit_running_task(machine_index, id, work);
            }
            ShimWork::TimeUp if shim.running && !shim.dead && shim.nth == shim_generation => {
                self.look_at_time_limit(machine_index, id);
            }
            ShimWork::Killed if shim.kill_given && !shim.reaped => {
                if shim.running && !shim.dead {
                    let status = ExitCause::Signaled(SIGKILL);
                    self.finish_ranks(
                        machine_index,
                        id,
                        Ending { status, stopped: true, rank: None },
                    );
                }
                self.end_ranks(machine_index, id, None);
                let reap_delay_us: Us = self.rng.magnitude(2, 3_000) * MS;
                self.later_shim(machine_index, id, reap_delay_us, ShimWork::Reaped);
            }
            ShimWork::Reaped if !shim.reaped => {
                shim.reaped = true;
                shim.dead = true;
                shim.has_process = false;
                self.truth.processes.remove(&(machine_index, id));
                self.shim_says(machine_index, boot_count, id, ShimEvent::Reaped);
            }
            ShimWork::Prepared
            | ShimWork::Finished
            | ShimWork::Obeyed
            | ShimWork::Followed
            | ShimWork::TimeUp
            | ShimWork::Killed
            | ShimWork::Reaped => {}
        }
    }

    /// Lets the running task exit for the reason that `work` gives, and starts the next one.
    fn exit_running_task(&mut self, machine_index: usize, id: AssignmentId, work: ShimWork) {
        let shim = &self.machines[machine_index].shims[&id];
        let was_stopped = shim.signalled;
        let task = shim.last_started_task();
        let job = shim.job;
        let status = match work {
            ShimWork::Obeyed if shim.timed_out => ExitCause::TimedOut,
            ShimWork::Obeyed => ExitCause::Signaled(SIGTERM),
            ShimWork::Followed => {
                self.truth.cut_short.insert(id.allocation);
                self.reached("gang followed a stopped peer");
                ExitCause::Exited(0)
            }
            _ => {
                let (_, natural_cause) = self.truth.fate(machine_index, job, id.group, task);
                natural_cause
            }
        };
        self.finish_ranks(machine_index, id, Ending { status, stopped: was_stopped, rank: None });
        self.start_next(machine_index, id);
    }

    /// Ends the running ranks, records their exit, and reports it to the agent.
    fn finish_ranks(&mut self, machine_index: usize, id: AssignmentId, exit: Ending) {
        let boot_count = self.machines[machine_index].boot;
        self.end_ranks(machine_index, id, Some(exit));
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        shim.endings.push(exit);
        let position = shim.started - 1;
        let event = ShimEvent::Ended { first: position, endings: vec![exit] };
        self.shim_says(machine_index, boot_count, id, event);
    }

    /// Marks the running ranks as exited, in the shim and in the ground truth. `exit` is `None` if
    /// the shim could not record their status.
    fn end_ranks(&mut self, machine_index: usize, id: AssignmentId, exit: Option<Ending>) {
        let Some(shim) = self.machines[machine_index].shims.get_mut(&id) else { return };
        if !shim.running {
            return;
        }
        shim.running = false;
        shim.nth += 1;
        let job = shim.job;
        let task = shim.last_started_task();
        self.rank_ended(machine_index, id, job, task, exit);
    }

    /// Ends all processes of an assignment immediately, as a power failure does.
    pub fn end_processes(&mut self, machine_index: usize, id: AssignmentId, exit: Option<Ending>) {
        self.end_ranks(machine_index, id, exit);
        if let Some(shim) = self.machines[machine_index].shims.get_mut(&id) {
            shim.has_process = false;
            self.truth.processes.remove(&(machine_index, id));
        }
    }

    /// Sends a shim's event to the agent, if one is running in the same boot. Events arrive in
    /// order, a millisecond later.
    fn shim_says(
        &mut self,
        machine_index: usize,
        boot_count: u64,
        id: AssignmentId,
        event: ShimEvent,
    ) {
        let machine = &self.machines[machine_index];
        if machine.boot != boot_count || machine.agent.is_none() {
            return;
        }
        let agent_start_count = machine.agent_life;
        self.after(
            MS,
            Event::ShimSaid { machine: machine_index, life: agent_start_count, id, event },
        );
    }
}

//! Simulated clients. Each has at most one request in flight, and retries it with the same request
//! id until it is answered.

use crate::clock::RUN_START_WALL_MS;
use crate::ground_truth::{FailureRates, JobBehavior, JobTruth};
use crate::message::{Event, Message, Party};
use crate::rng::hash_words;
use crate::watchdog::prevent_endless_resumes;
use crate::world::{Phase, World};
use std::collections::BTreeSet;
use std::rc::Rc;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{JobId, NodeId, PrincipalId, QueueId, RequestId};
use yard_core::command::{
    AccessCommand, Actor, Command, ConfigCommand, JobCommand, NodeCommand, QueueConfig,
    QuotaLimits, QuotaScope, Rejection, Reply,
};

/// The approximate number of commands from a task's submission to its terminal state.
const COMMANDS_PER_TASK: u64 = 8;

/// A simulated client. The one at index 0 is the operator.
#[derive(Debug)]
pub struct Client {
    /// The user who sends the requests.
    pub user: PrincipalId,
    /// The request in flight.
    pub pending_request: Option<PendingRequest>,
    /// Incremented whenever the client's timer is set, so that earlier timers are ignored.
    pub timer_generation: u64,
    /// The number of distinct requests so far.
    request_count: u64,
    /// The index of the coordinator that gets the next request.
    target_member_index: usize,
    /// Whether the last transmission is still unanswered.
    is_awaiting_response: bool,
}

/// A request in flight.
#[derive(Clone, Debug)]
pub struct PendingRequest {
    /// The id, which all retries share.
    pub request_id: RequestId,
    /// The requested command.
    pub command: Rc<Command>,
    /// How the job's tasks will behave, if the command is a submission.
    behavior: Option<JobBehavior>,
    /// The first result, if the request was already answered and is repeated to test idempotency.
    pub first_result: Option<Result<Reply, Rejection>>,
}

impl Client {
    /// An idle client for the user with this principal id.
    #[must_use]
    pub fn new(principal_id: u32) -> Client {
        Client {
            user: PrincipalId(principal_id),
            pending_request: None,
            timer_generation: 0,
            request_count: 0,
            target_member_index: 0,
            is_awaiting_response: false,
        }
    }
}

impl World {
    /// Handles a client's timer: sends a new request, or retries the pending one.
    pub fn on_client_timer(&mut self, client_index: usize, timer_generation: u64) {
        if self.clients[client_index].timer_generation != timer_generation {
            return;
        }
        if self.clients[client_index].pending_request.is_none() {
            let Some((command, behavior)) = self.choose_next_command(client_index) else {
                let wait_us = self.workload.draw_pause_us();
                return self.set_client_timer(client_index, wait_us);
            };
            let client = &mut self.clients[client_index];
            client.request_count += 1;
            let high_bits =
                hash_words(&[self.scenario.seed, client_index as u64, client.request_count]);
            // The arbitrary salt makes the two halves of the id independent.
            let salt = 9;
            let low_bits = hash_words(&[client.request_count, client_index as u64, salt]);
            let request_id =
                RequestId::from_u128(u128::from(high_bits) << 64 | u128::from(low_bits));
            self.requests.insert((Actor::User(client.user), request_id), command.clone());
            let command = Rc::new(command);
            client.pending_request =
                Some(PendingRequest { request_id, command, behavior, first_result: None });
        } else if self.clients[client_index].is_awaiting_response {
            // The request has timed out, so try the next coordinator.
            let client = &mut self.clients[client_index];
            client.target_member_index = (client.target_member_index + 1) % self.members.len();
        }
        self.clients[client_index].is_awaiting_response = true;
        self.send_pending_request(client_index);
    }

    fn set_client_timer(&mut self, client_index: usize, wait_us: u64) {
        self.clients[client_index].timer_generation += 1;
        let timer_generation = self.clients[client_index].timer_generation;
        self.schedule_after(wait_us, Event::ClientTimer { client_index, timer_generation });
    }

    /// Sends a client's pending request, and starts its timeout.
    fn send_pending_request(&mut self, client_index: usize) {
        let client = &self.clients[client_index];
        let Some(pending) = &client.pending_request else { return };
        let request_id = pending.request_id;
        let command = Rc::clone(&pending.command);
        let actor = Actor::User(client.user);
        let recipient = Party::Member(client.target_member_index);
        self.send(
            Party::Client(client_index),
            recipient,
            Message::ClientRequest { request: request_id, actor, command },
        );
        let timeout_us = self.workload.draw_timeout_us();
        self.set_client_timer(client_index, timeout_us);
    }

    /// Handles a coordinator's response. A `result` of `None` means that the request must be
    /// retried.
    pub fn on_client_response(
        &mut self,
        client_index: usize,
        request_id: RequestId,
        result: Option<Result<Reply, Rejection>>,
        leader_hint: Option<usize>,
    ) {
        let member_count = self.members.len();
        let client = &mut self.clients[client_index];
        let Some(pending) =
            client.pending_request.clone().filter(|pending| pending.request_id == request_id)
        else {
            return;
        };
        client.is_awaiting_response = false;
        if let Some(leader_hint) = leader_hint {
            client.target_member_index = leader_hint;
        }
        let Some(result) = result else {
            if leader_hint.is_none() {
                client.target_member_index = (client.target_member_index + 1) % member_count;
            }
            let wait_us = self.workload.draw_pause_us() / 4;
            return self.set_client_timer(client_index, wait_us);
        };
        self.observe_client_result(client_index, &pending, &result);
        let wait_us = self.workload.draw_pause_us();
        self.set_client_timer(client_index, wait_us);
        if let (Ok(Reply::Job(job)), Command::Job(JobCommand::Submit(submission))) =
            (&result, &*pending.command)
        {
            let array_len = submission.compiled.array.as_ref().map(|array| array.tasks.len);
            if !self.acknowledged_jobs.iter().any(|(known_job, _)| known_job == job) {
                self.acknowledged_jobs.push((*job, array_len));
            }
        }
        let should_repeat =
            pending.first_result.is_none() && result.is_ok() && self.workload.draw_below(20) == 0;
        self.clients[client_index].pending_request = None;
        if should_repeat {
            self.record_coverage("answered request retried");
            self.clients[client_index].pending_request =
                Some(PendingRequest { first_result: Some(result), ..pending });
        }
    }

    /// Chooses a client's next command, with the behavior of the job if it is a submission. `None`
    /// if the client has nothing to request now.
    fn choose_next_command(
        &mut self,
        client_index: usize,
    ) -> Option<(Command, Option<JobBehavior>)> {
        let is_operator = client_index == 0;
        match self.phase {
            Phase::InjectingFaults if is_operator => {
                return Some((self.choose_operator_command(), None));
            }
            Phase::Recovering | Phase::Settling | Phase::Finished if is_operator => {
                return self.next_undo_command().map(|command| (command, None));
            }
            Phase::Recovering => return self.low_priority_submission(),
            _ if self.has_submitted_enough() => return None,
            _ => {}
        }
        let request_number = self.requests.len() as u64;
        let wall_ms = RUN_START_WALL_MS + self.now_us / 1_000;
        let known_jobs = std::mem::take(&mut self.acknowledged_jobs);
        let (mut submission, mut behavior) =
            self.workload.draw_submission(request_number, wall_ms, &known_jobs);
        self.maybe_make_search_or_batch_job(&mut submission.compiled, &mut behavior);
        self.maybe_manage_checkpoints(&mut submission.compiled, &mut behavior);
        self.maybe_enable_auto_resume(&mut submission.compiled, &behavior);
        let should_submit = known_jobs.is_empty() || self.workload.draw_below(100) < 62;
        let choice = if should_submit {
            (Command::Job(JobCommand::Submit(Box::new(submission))), Some(behavior))
        } else {
            let (job, array_len) = self.pick_job_to_change(&known_jobs);
            // A replaced job keeps its behavior.
            if let Some(replaced) = self.ground_truth.jobs.get(&job) {
                prevent_endless_resumes(&mut submission.compiled, &replaced.behavior);
            }
            (
                Command::Job(self.workload.draw_job_change(job, array_len, (submission, behavior))),
                None,
            )
        };
        self.acknowledged_jobs = known_jobs;
        Some(choice)
    }

    /// Picks a job to change: one that has an allocation, or one of the 20 most recent. Returns its
    /// id, and its number of tasks if it is an array.
    fn pick_job_to_change(&mut self, known_jobs: &[(JobId, Option<u32>)]) -> (JobId, Option<u32>) {
        let state =
            self.most_advanced_member_index().map(|member_index| &self.members[member_index].state);
        let allocations = state.into_iter().flat_map(|state| state.allocations.iter());
        let allocated_ids: BTreeSet<JobId> =
            allocations.map(|(_, allocation)| allocation.job).collect();
        let allocated_jobs: Vec<_> =
            known_jobs.iter().filter(|(job, _)| allocated_ids.contains(job)).collect();
        if !allocated_jobs.is_empty() && self.workload.draw_below(2) == 0 {
            return *allocated_jobs[self.workload.draw_below(allocated_jobs.len() as u64) as usize];
        }
        let recent_jobs = &known_jobs[known_jobs.len().saturating_sub(20)..];
        recent_jobs[self.workload.draw_below(recent_jobs.len() as u64) as usize]
    }

    /// Whether the run will probably reach the scenario's target number of commands without further
    /// submissions.
    fn has_submitted_enough(&self) -> bool {
        let Some(member_index) = self.most_advanced_member_index() else { return true };
        let jobs = self.members[member_index].state.jobs.iter();
        let unfinished_task_counts =
            jobs.filter(|(_, job)| !job.state.is_terminal()).map(|(_, job)| {
                let counts = job.tasks.counts();
                u64::from(job.tasks.range().len - counts.finished_count())
            });
        let expected_commands = COMMANDS_PER_TASK * unfinished_task_counts.sum::<u64>();
        self.stats.commands_applied + expected_commands >= self.scenario.commands_target
    }

    /// Builds a submission with the lowest priority. Clients keep submitting such jobs after the
    /// last fault, to show that new jobs do not starve older ones. Returns `None` if there is
    /// already one unfinished job of this kind per machine.
    fn low_priority_submission(&mut self) -> Option<(Command, Option<JobBehavior>)> {
        let jobs = self.members[self.most_advanced_member_index()?].state.jobs.iter();
        let unfinished_new_jobs =
            jobs.filter(|(id, job)| *id >= self.first_job_after_faults && !job.state.is_terminal());
        if unfinished_new_jobs.count() >= self.machines.len() {
            return None;
        }
        let (submission, behavior) =
            self.workload.draw_lowest_priority_submission(self.requests.len() as u64);
        Some((Command::Job(JobCommand::Submit(Box::new(submission))), Some(behavior)))
    }

    /// Chooses a random operator command. Unlike a drain, a cordon is set by the cluster, not by an
    /// operator. The operator never lifts one, because the cluster must do so automatically.
    fn choose_operator_command(&mut self) -> Command {
        if let Some(command) = self.next_job_release_command() {
            return command;
        }
        match self.workload.draw_below(11) {
            10 => self.workload.draw_access_command(self.requests.len() as u64),
            0..6 => {
                let node_id = NodeId(self.workload.draw_below(self.machines.len() as u64) as u32);
                let state = self
                    .most_advanced_member_index()
                    .map(|member_index| &self.members[member_index].state);
                let node_record = state.and_then(|state| state.nodes.get(node_id));
                let is_cordoned = node_record.is_some_and(|node| node.is_cordoned);
                self.workload.draw_node_command(node_id, is_cordoned)
            }
            6..8 => {
                let queue = QueueId(1 + self.workload.draw_below(2) as u32);
                let accepts_jobs = self.workload.draw_below(4) > 0;
                let starts_tasks = self.workload.draw_below(3) > 0;
                let priority = self.workload.draw_below(3) as i32;
                let queue_config = QueueConfig {
                    accepts_jobs,
                    starts_tasks,
                    priority,
                    ..self.base_queue_config()
                };
                Command::Config(ConfigCommand::SetQueue(queue, queue_config))
            }
            _ => {
                let scope = match self.workload.draw_below(3) {
                    0 => QuotaScope::Owner(PrincipalId(1)),
                    1 => QuotaScope::Queue(QueueId(1)),
                    _ => QuotaScope::EachOwnerInQueue(QueueId(0)),
                };
                let tasks = Some(1 + self.workload.draw_below(8));
                let gpu_count = 3 + self.workload.draw_below(8);
                let gpu_parts = Some(u64::from(WHOLE_GPU_PARTS) * gpu_count);
                let limits = QuotaLimits { tasks, gpu_parts, ..QuotaLimits::default() };
                let limits = (self.workload.draw_below(2) > 0).then_some(limits);
                Command::Config(ConfigCommand::SetQuota(scope, limits))
            }
        }
    }

    /// The next command toward releasing a job that was held because its user was disabled. One
    /// call enables the user, and later calls release each job.
    ///
    /// Held jobs count as unfinished work. If they stayed held, the clients would stop submitting,
    /// and the cluster would be idle during the faults.
    fn next_job_release_command(&self) -> Option<Command> {
        let state = &self.members[self.most_advanced_member_index()?].state;
        let (id, job) = state.jobs.iter().find(|(_, job)| {
            let reason = job.blockers.hold_reason.as_deref();
            !job.state.is_terminal() && reason.is_some_and(|reason| reason.ends_with("disabled"))
        })?;
        Some(if state.principals[job.owner].is_disabled {
            Command::Access(AccessCommand::DisableUser { user: job.owner, is_disabled: false })
        } else {
            Command::Job(JobCommand::Release(id))
        })
    }

    /// The next command that reverts a change by a user or the operator, for the time after the
    /// last fault. The cluster must revert its own changes, such as cordons, automatically.
    fn next_undo_command(&mut self) -> Option<Command> {
        let member_index = self.most_advanced_member_index()?;
        let state = &self.members[member_index].state;
        if let Some((user, _)) = state.principals.iter().find(|(_, user)| user.is_disabled) {
            return Some(Command::Access(AccessCommand::DisableUser { user, is_disabled: false }));
        }
        for (id, node) in state.nodes.iter() {
            if let Some(drained_gpu) = node.drained_gpus.first() {
                let gpu_uuid = drained_gpu.uuid.to_string();
                return Some(Command::Node(NodeCommand::UndrainGpu { node: id, gpu_uuid }));
            }
            if node.notice.is_some() {
                return Some(Command::Node(NodeCommand::SetNotice { node: id, notice: None }));
            }
            // `Undrain` would also lift a cordon, so cordoned nodes are skipped.
            if node.drain.is_some() && !node.is_cordoned {
                return Some(Command::Node(NodeCommand::Undrain(id)));
            }
        }
        for (id, queue) in state.queues.iter() {
            if !queue.settings.starts_tasks {
                return Some(Command::Config(ConfigCommand::SetQueue(
                    id,
                    self.base_queue_config(),
                )));
            }
        }
        if let Some((scope, _)) = state.quota_table.quotas().next() {
            return Some(Command::Config(ConfigCommand::SetQuota(*scope, None)));
        }
        for (id, job) in state.jobs.iter().filter(|(_, job)| !job.state.is_terminal()) {
            if job.blockers.hold_reason.is_some() {
                return Some(Command::Job(JobCommand::Release(id)));
            }
            if job.blockers.suspend_reason.is_some() {
                return Some(Command::Job(JobCommand::Resume(id)));
            }
        }
        None
    }

    /// Records a newly submitted job, and the behavior that its client chose, in the ground truth:
    /// the simulator's own record of what really happened.
    pub fn record_submitted_job(
        &mut self,
        actor: Actor,
        request_id: RequestId,
        job: JobId,
        compiled: &yard_core::job::CompiledJob,
    ) {
        let client = self.clients.iter().find(|client| Actor::User(client.user) == actor);
        let pending = client.and_then(|client| client.pending_request.as_ref());
        let pending = pending.filter(|pending| pending.request_id == request_id);
        let behavior = pending.and_then(|pending| pending.behavior);
        let behavior = behavior.unwrap_or(JobBehavior {
            run_time_range_ms: (20, 200),
            failure_rates: FailureRates::ZERO,
            is_program_missing: false,
        });
        self.ground_truth
            .jobs
            .entry(job)
            .or_insert(JobTruth { compiled: compiled.clone(), behavior });
    }
}

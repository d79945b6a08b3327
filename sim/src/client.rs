//! Simulated clients. Each has at most one request in flight, and retries it with the same request
//! id until it is answered.

use crate::clock::WALL_AT_BEGIN_MS;
use crate::ground_truth::{Behaviour, JobTruth};
use crate::message::{Event, Message, Party};
use crate::rng::mix;
use crate::world::{Phase, World};
use std::collections::BTreeSet;
use std::rc::Rc;
use yard_common::id::{JobId, NodeId, PrincipalId, QueueId, RequestId};
use yard_core::command::{
    Access, Actor, Command, Holder, HolderLimit, JobCommand, LimitScope, NodeCommand, QueueChange,
    Rejection, Reply,
};

/// The approximate number of commands from a task's submission to its terminal state.
const COMMANDS_PER_TASK: u64 = 8;

/// A simulated client. The one at index 0 is the operator.
#[derive(Debug)]
pub struct Client {
    /// The user who sends the requests.
    pub user: PrincipalId,
    /// The request in flight.
    pub wish: Option<Wish>,
    /// Incremented whenever the client's timer is set, so that earlier timers are ignored.
    pub nth: u64,
    /// The number of distinct requests so far.
    made: u64,
    /// The index of the coordinator that gets the next request.
    target: usize,
    /// Whether the last transmission is still unanswered.
    waits: bool,
}

/// A request in flight.
#[derive(Clone, Debug)]
pub struct Wish {
    /// The id, which all retries share.
    pub request: RequestId,
    /// The requested command.
    pub command: Rc<Command>,
    /// How the job's tasks will behave, if the command is a submission.
    behaviour: Option<Behaviour>,
    /// The first result, if the request was already answered and is repeated to test idempotency.
    pub again: Option<Result<Reply, Rejection>>,
}

impl Client {
    /// An idle client for the user with this principal id.
    #[must_use]
    pub fn new(principal_id: u32) -> Client {
        Client {
            user: PrincipalId(principal_id),
            wish: None,
            nth: 0,
            made: 0,
            target: 0,
            waits: false,
        }
    }
}

impl World {
    /// Handles a client's timer: sends a new request, or retries the pending one.
    pub fn on_client(&mut self, client_index: usize, timer_generation: u64) {
        if self.clients[client_index].nth != timer_generation {
            return;
        }
        if self.clients[client_index].wish.is_none() {
            let Some((command, behaviour)) = self.think(client_index) else {
                let wait_us = self.workload.pause_us();
                return self.client_again(client_index, wait_us);
            };
            let client = &mut self.clients[client_index];
            client.made += 1;
            let high_bits = mix(&[self.scenario.seed, client_index as u64, client.made]);
            let salt = 9;
            let low_bits = mix(&[client.made, client_index as u64, salt]);
            let request = RequestId::from_u128(u128::from(high_bits) << 64 | u128::from(low_bits));
            self.requests.insert((Actor::User(client.user), request), command.clone());
            let command = Rc::new(command);
            client.wish = Some(Wish { request, command, behaviour, again: None });
        } else if self.clients[client_index].waits {
            let client = &mut self.clients[client_index];
            client.target = (client.target + 1) % self.members.len();
        }
        self.clients[client_index].waits = true;
        self.ask(client_index);
    }

    fn client_again(&mut self, client_index: usize, wait_us: u64) {
        self.clients[client_index].nth += 1;
        let timer_generation = self.clients[client_index].nth;
        self.after(wait_us, Event::Client { client: client_index, nth: timer_generation });
    }

    /// Sends a client's pending request, and starts its timeout.
    fn ask(&mut self, client_index: usize) {
        let client = &self.clients[client_index];
        let Some(pending) = &client.wish else { return };
        let request = pending.request;
        let command = Rc::clone(&pending.command);
        let actor = Actor::User(client.user);
        let recipient = Party::Member(client.target);
        self.send(Party::Client(client_index), recipient, Message::Ask { request, actor, command });
        let timeout_us = self.workload.patience_us();
        self.client_again(client_index, timeout_us);
    }

    /// Handles a coordinator's response. A `result` of `None` means that the request must be
    /// retried.
    pub fn on_answer(
        &mut self,
        client_index: usize,
        request: RequestId,
        result: Option<Result<Reply, Rejection>>,
        leader_hint: Option<usize>,
    ) {
        let member_count = self.members.len();
        let client = &mut self.clients[client_index];
        let Some(pending) = client.wish.clone().filter(|pending| pending.request == request) else {
            return;
        };
        client.waits = false;
        if let Some(leader_hint) = leader_hint {
            client.target = leader_hint;
        }
        let Some(result) = result else {
            if leader_hint.is_none() {
                client.target = (client.target + 1) % member_count;
            }
            let wait_us = self.workload.pause_us() / 4;
            return self.client_again(client_index, wait_us);
        };
        self.observe_answer(client_index, &pending, &result);
        let wait_us = self.workload.pause_us();
        self.client_again(client_index, wait_us);
        if let (Ok(Reply::Job(job)), Command::Job(JobCommand::Submit(submit))) =
            (&result, &*pending.command)
        {
            let array_len = submit.plan.array.as_ref().map(|array| array.tasks.len);
            if !self.known.iter().any(|(known_job, _)| known_job == job) {
                self.known.push((*job, array_len));
            }
        }
        let should_repeat =
            pending.again.is_none() && result.is_ok() && self.workload.choose(20) == 0;
        self.clients[client_index].wish = None;
        if should_repeat {
            self.reached("answered request asked again");
            self.clients[client_index].wish = Some(Wish { again: Some(result), ..pending });
        }
    }

    /// Chooses a client's next command, with the behavior of the job if it is a submission. `None`
    /// if the client has nothing to request now.
    fn think(&mut self, client_index: usize) -> Option<(Command, Option<Behaviour>)> {
        let is_operator = client_index == 0;
        match self.phase {
            Phase::Busy if is_operator => return Some((self.operate(), None)),
            Phase::Healing | Phase::Closing | Phase::Over if is_operator => {
                return self.undo().map(|command| (command, None));
            }
            Phase::Healing => return self.ask_for_more(),
            _ if self.has_enough() => return None,
            _ => {}
        }
        let request_number = self.requests.len() as u64;
        let wall_ms = WALL_AT_BEGIN_MS + self.now_us / 1_000;
        let known_jobs = std::mem::take(&mut self.known);
        let (mut submit, mut behaviour) =
            self.workload.submit(request_number, wall_ms, &known_jobs);
        self.add_progress(&mut submit.plan, &mut behaviour);
        let should_submit = known_jobs.is_empty() || self.workload.choose(100) < 62;
        let choice = if should_submit {
            (Command::Job(JobCommand::Submit(Box::new(submit))), Some(behaviour))
        } else {
            let (job, array_len) = self.pick_job(&known_jobs);
            (Command::Job(self.workload.change(job, array_len, (submit, behaviour))), None)
        };
        self.known = known_jobs;
        Some(choice)
    }

    /// Picks a job to change, with the length of its array: one that has an allocation, or one of
    /// the 20 most recent.
    fn pick_job(&mut self, known_jobs: &[(JobId, Option<u32>)]) -> (JobId, Option<u32>) {
        let state = self.latest_member().map(|member_index| &self.members[member_index].state);
        let allocations = state.into_iter().flat_map(|state| state.allocations.iter());
        let allocated_ids: BTreeSet<JobId> =
            allocations.map(|(_, allocation)| allocation.job).collect();
        let allocated_jobs: Vec<_> =
            known_jobs.iter().filter(|(job, _)| allocated_ids.contains(job)).collect();
        if !allocated_jobs.is_empty() && self.workload.choose(2) == 0 {
            return *allocated_jobs[self.workload.choose(allocated_jobs.len() as u64) as usize];
        }
        let recent_jobs = &known_jobs[known_jobs.len().saturating_sub(20)..];
        recent_jobs[self.workload.choose(recent_jobs.len() as u64) as usize]
    }

    /// Whether the jobs submitted so far will probably produce the scenario's number of commands.
    fn has_enough(&self) -> bool {
        let Some(member_index) = self.latest_member() else { return true };
        let jobs = self.members[member_index].state.jobs.iter();
        let unfinished_task_counts =
            jobs.filter(|(_, job)| !job.state.is_terminal()).map(|(_, job)| {
                let counts = job.tasks.counts();
                u64::from(job.tasks.range().len - counts.ended())
            });
        let expected_commands = COMMANDS_PER_TASK * unfinished_task_counts.sum::<u64>();
        self.stats.commands + expected_commands >= self.scenario.commands
    }

    /// Builds a submission with the lowest priority, unless as many such jobs are unfinished as
    /// there are machines. Clients keep submitting these after the last fault, to show that they do
    /// not starve older jobs.
    fn ask_for_more(&mut self) -> Option<(Command, Option<Behaviour>)> {
        let jobs = self.members[self.latest_member()?].state.jobs.iter();
        let unfinished_new_jobs =
            jobs.filter(|(id, job)| *id >= self.first_after && !job.state.is_terminal());
        if unfinished_new_jobs.count() >= self.machines.len() {
            return None;
        }
        let (submit, behaviour) = self.workload.submit_behind(self.requests.len() as u64);
        Some((Command::Job(JobCommand::Submit(Box::new(submit))), Some(behaviour)))
    }

    /// Chooses a random operator command. It never uncordons a node that the cluster has cordoned:
    /// the cluster must do that automatically.
    fn operate(&mut self) -> Command {
        if let Some(command) = self.release_disabled_users_job() {
            return command;
        }
        match self.workload.choose(11) {
            10 => self.workload.administer(self.requests.len() as u64),
            0..6 => {
                let node_id = NodeId(self.workload.choose(self.machines.len() as u64) as u32);
                let state =
                    self.latest_member().map(|member_index| &self.members[member_index].state);
                let node_record = state.and_then(|state| state.nodes.get(node_id));
                let is_cordoned = node_record.is_some_and(|node| node.cordoned);
                self.workload.operate(node_id, is_cordoned)
            }
            6..8 => {
                let queue = QueueId(1 + self.workload.choose(2) as u32);
                let accepts_jobs = self.workload.choose(4) > 0;
                let starts_jobs = self.workload.choose(3) > 0;
                let priority = self.workload.choose(3) as i32;
                let change = QueueChange {
                    accepts: accepts_jobs,
                    starts: starts_jobs,
                    priority,
                    ..QueueChange::default()
                };
                Command::Holder(Holder::SetQueue(queue, change))
            }
            _ => {
                let scope = match self.workload.choose(3) {
                    0 => LimitScope::Owner(PrincipalId(1)),
                    1 => LimitScope::Queue(QueueId(1)),
                    _ => LimitScope::EachOwner(QueueId(0)),
                };
                let tasks = Some(1 + self.workload.choose(8));
                let gpu_parts = Some(10_000 * (3 + self.workload.choose(8)));
                let limit = HolderLimit { tasks, gpu_parts, ..HolderLimit::default() };
                let limit = (self.workload.choose(2) > 0).then_some(limit);
                Command::Holder(Holder::SetLimit(scope, limit))
            }
        }
    }

    /// The next command that frees the held jobs of a disabled user: first enable the user, then
    /// release each job. Held jobs count as unfinished work, so otherwise the clients would stop
    /// submitting and the cluster would be idle during the faults.
    fn release_disabled_users_job(&self) -> Option<Command> {
        let state = &self.members[self.latest_member()?].state;
        let (id, job) = state.jobs.iter().find(|(_, job)| {
            let reason = job.waits.held.as_deref();
            !job.state.is_terminal() && reason.is_some_and(|reason| reason.ends_with("disabled"))
        })?;
        Some(if state.principals[job.owner].disabled {
            Command::Access(Access::DisableUser { user: job.owner, disabled: false })
        } else {
            Command::Job(JobCommand::Release(id))
        })
    }

    /// The next command that reverts a change by a user or the operator, for the time after the
    /// last fault. The cluster must revert its own changes, such as cordons, automatically.
    fn undo(&mut self) -> Option<Command> {
        let member_index = self.latest_member()?;
        let state = &self.members[member_index].state;
        if let Some((user, _)) = state.principals.iter().find(|(_, user)| user.disabled) {
            return Some(Command::Access(Access::DisableUser { user, disabled: false }));
        }
        for (id, node) in state.nodes.iter() {
            if let Some(drained_gpu) = node.held_back.first() {
                let gpu = drained_gpu.gpu.to_string();
                return Some(Command::Node(NodeCommand::UndrainGpu { node: id, gpu }));
            }
            if node.notice.is_some() {
                return Some(Command::Node(NodeCommand::Notice { node: id, plan: None }));
            }
            // `Undrain` would also lift a cordon, so cordoned nodes are skipped.
            if node.drain.is_some() && !node.cordoned {
                return Some(Command::Node(NodeCommand::Undrain(id)));
            }
        }
        for (id, queue) in state.queues.iter() {
            if !queue.set.starts {
                return Some(Command::Holder(Holder::SetQueue(id, QueueChange::default())));
            }
        }
        if let Some((scope, _)) = state.holdings.limits().next() {
            return Some(Command::Holder(Holder::SetLimit(*scope, None)));
        }
        for (id, job) in state.jobs.iter().filter(|(_, job)| !job.state.is_terminal()) {
            if job.waits.held.is_some() {
                return Some(Command::Job(JobCommand::Release(id)));
            }
            if job.waits.suspended.is_some() {
                return Some(Command::Job(JobCommand::Resume(id)));
            }
        }
        None
    }

    /// Records a newly submitted job in the ground truth, with the behavior that its client chose.
    pub fn learn_job(
        &mut self,
        actor: Actor,
        request: RequestId,
        job: JobId,
        compiled: &yard_core::job::JobPlan,
    ) {
        let client = self.clients.iter().find(|client| Actor::User(client.user) == actor);
        let pending = client.and_then(|client| client.wish.as_ref());
        let pending = pending.filter(|pending| pending.request == request);
        let behaviour = pending.and_then(|pending| pending.behaviour);
        let behaviour = behaviour.unwrap_or(Behaviour {
            run_ms: (20, 200),
            permille: (0, 0, 0),
            misspelt: false,
        });
        self.truth.jobs.entry(job).or_insert(JobTruth { plan: compiled.clone(), behaviour });
    }
}

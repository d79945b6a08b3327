//! The shim's side of job steps; see [`yard_steps`] and docs/adr/slurm.md.
//!
//! A *client* is a process of the job, such as `yard step`, that runs one step over a connection to
//! its node's shim. Every shim of the job passes messages between its own clients and any node, and
//! runs its node's part of each step. The first node also keeps the registry of all steps.
//!
//! - `clients` has the connections of this node's clients.
//! - `registry` grants resources, and records the steps.
//! - `local_step` runs this node's part of a step, with `streams` for the ranks' standard streams,
//!   `image` for its container, `mpi` for its MPI server, and `tails` for its last output.
//!
//! **Invariant:** a step's processes are started like ranks: as the job's user, in the assignment's
//! cgroup, and under the lease. So whatever kills the attempt kills them.

mod clients;
mod image;
mod local_step;
mod mpi;
mod registry;
mod streams;
mod tails;

use super::gang::GangNetwork;
use super::run::Shim;
use super::task::RunningTask;
use crate::launch::Sandbox;
use clients::{ClientRequest, Clients};
use local_step::LocalStep;
use minicbor::{Decode, Encode};
use nix::poll::PollFd;
use registry::Registry;
use std::collections::{BTreeMap, VecDeque};
use std::os::unix::net::UnixListener;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_sys as sys;
use yard_agent_sys::WaitStatus;
use yard_common::node_event::EventKind;
use yard_steps::limits::GANG_BACKLOG_BYTES_MAX;
use yard_steps::protocol::{Event, FromNode, JOB_FIRST_NODE, JobInfo, JobNode, Request};
use yard_steps::tails::StepTail;

/// The interval between retries while a step waits for the lease, the agent or another node.
const RETRY_INTERVAL_MS: u64 = 100;

/// Identifies a client, and thereby its step, in the whole gang.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientId {
    /// The node rank of the shim that the client is connected to.
    node: u32,
    connection_id: u64,
}

/// A message between two shims. The number is the `connection_id` of the client that has sent the
/// request, or that receives the event.
#[derive(Debug, Encode, Decode)]
enum GangMessage {
    #[n(0)]
    Request(#[n(0)] u64, #[n(1)] Request),
    #[n(1)]
    Event(#[n(0)] u64, #[n(1)] Event),
}

/// The parts of the shim's state that steps need while the task runs.
#[derive(Clone, Copy)]
struct Context<'a> {
    sandbox: &'a Sandbox,
    task: &'a RunningTask,
    lease_expires_at_ms: u64,
    time_limit_ms: Option<u64>,
}

/// The steps of a job, on one of its nodes.
pub(super) struct Steps {
    own_node: u32,
    clients: Clients,
    /// The requests for this node. They wait here until the task has started on this node.
    requests: VecDeque<(ClientId, Request)>,
    /// This node's events that have not been sent.
    events: Vec<(ClientId, Event)>,
    /// Present on the first node.
    registry: Option<Registry>,
    local_steps: BTreeMap<ClientId, LocalStep>,
    /// Whether too many messages to other nodes are unacknowledged. While that is so, the shim
    /// reads neither the clients' requests nor the ranks' stdout and stderr.
    is_congested: bool,
    /// The last output of the latest steps that have failed on this node.
    failure_tails: Vec<StepTail>,
}

impl Steps {
    pub(super) fn new(listener: UnixListener, sandbox: &Sandbox) -> Steps {
        let own_node = sandbox.shim_input.assignment.node_rank;
        Steps {
            own_node,
            clients: Clients::new(listener, sandbox),
            requests: VecDeque::new(),
            events: Vec::new(),
            registry: (own_node == JOB_FIRST_NODE).then(|| Registry::new(sandbox)),
            local_steps: BTreeMap::new(),
            is_congested: false,
            failure_tails: Vec::new(),
        }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if !self.is_congested {
            self.clients.add_poll_fds(fds);
            self.local_steps.values().for_each(|step| step.add_poll_fds(fds));
        }
    }

    /// When the earliest timer is due.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        let retry_at_ms = self.is_congested.then(|| sys::boot_clock_ms() + RETRY_INTERVAL_MS);
        self.local_steps.values().filter_map(LocalStep::due_at_ms).chain(retry_at_ms).min()
    }

    /// Whether any step has run on a node other than the first.
    pub(super) fn has_used_other_nodes(&self) -> bool {
        self.registry.as_ref().is_some_and(|registry| registry.has_used_other_nodes)
    }

    /// Handles a message from another node. Skips one that cannot be decoded, such as a message
    /// that a newer release has added.
    pub(super) fn on_message(&mut self, node: u32, body: &[u8]) {
        match minicbor::decode(body) {
            Ok(GangMessage::Request(connection_id, request)) => {
                self.requests.push_back((ClientId { node, connection_id }, request));
            }
            Ok(GangMessage::Event(connection_id, event)) => {
                self.clients.send(connection_id, &FromNode { node, event });
            }
            Err(_) => {}
        }
    }

    /// Handles a reaped process. Returns whether it belongs to a step.
    pub(super) fn on_process_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        self.local_steps.values_mut().any(|step| step.on_process_exit(pid, status))
    }

    fn rank_pids(&self) -> Vec<i32> {
        self.local_steps.values().flat_map(LocalStep::rank_pids).collect()
    }

    /// Passes the requests of this node's clients to their recipients.
    fn route_requests(&mut self, gang: &mut Option<GangNetwork>) {
        for ClientRequest { connection_id, node, request } in self.clients.receive(self.own_node) {
            if node == self.own_node {
                self.requests.push_back((ClientId { node, connection_id }, request));
            } else if let Some(gang) = gang {
                gang.send_message(node, encode(&GangMessage::Request(connection_id, request)));
            } else {
                let reason = "the job's nodes cannot connect to each other: an agent does not \
                              listen for other agents; see `listen` in agent.toml";
                let event = Event::Failed(reason.into());
                self.clients.send(connection_id, &FromNode { node, event });
            }
        }
    }

    /// Handles a request. `context` is `None` if the task has finished on this node.
    fn handle_request(&mut self, client: ClientId, request: Request, context: Option<Context<'_>>) {
        let context_unless_stopping = context.filter(|context| !context.task.has_sent_stop_signal);
        match (request, context_unless_stopping) {
            (Request::Describe, _) if context.is_some() => {
                self.events.extend(context.map(|context| (client, describe_job(context))));
            }
            (Request::Describe | Request::Reserve(..) | Request::Prepare(_), None) => {
                self.events.push((client, Event::Failed("the attempt is being stopped".into())));
            }
            (Request::Note(text), _) => {
                if let Some(context) = context {
                    context.task.task_launch.record_event(&EventKind::General.note(text));
                }
            }
            (Request::Prepare(launch), Some(context)) => match LocalStep::new(*launch, context) {
                Ok(step) => drop(self.local_steps.entry(client).or_insert(step)),
                Err(reason) => self.events.push((client, Event::Failed(reason))),
            },
            (request @ (Request::Reserve(..) | Request::Finish(_) | Request::Control(..)), _) => {
                if let Some(registry) = &mut self.registry {
                    registry.handle_request(client, request, &mut self.events);
                }
            }
            (request, _) => {
                if let (Request::Disconnected, Some(registry)) = (&request, &mut self.registry) {
                    registry.cancel(client, &mut self.events);
                }
                if let Some(step) = self.local_steps.get_mut(&client) {
                    step.handle_request(request, context);
                }
            }
        }
    }

    fn advance_local_steps(&mut self, context: Option<Context<'_>>, sandbox: &Sandbox) {
        self.local_steps.retain(|client, step| {
            let may_send = !self.is_congested;
            step.advance(context, may_send);
            // The tails are stored before the exits are sent, so before the attempt can fail.
            if let Some(tail) = step.take_failure_tail() {
                tails::store(&mut self.failure_tails, tail, sandbox);
            }
            self.events.extend(step.take_events().into_iter().map(|event| (*client, event)));
            !step.is_over()
        });
    }

    fn send_events(&mut self, gang: &mut Option<GangNetwork>) {
        for (ClientId { node, connection_id }, event) in std::mem::take(&mut self.events) {
            if node == self.own_node {
                self.clients.send(connection_id, &FromNode { node, event });
            } else if let Some(gang) = gang {
                gang.send_message(node, encode(&GangMessage::Event(connection_id, event)));
            }
        }
    }
}

impl Shim {
    /// Serves the clients of steps, and advances this node's part of each step.
    pub(super) fn serve_steps(&mut self) {
        let (Some(steps), Some(sandbox)) = (&mut self.steps, &self.sandbox) else { return };
        let backlog_bytes = self.gang.as_ref().map_or(0, GangNetwork::backlog_bytes);
        steps.is_congested = backlog_bytes > GANG_BACKLOG_BYTES_MAX as u64;
        if !steps.is_congested {
            steps.route_requests(&mut self.gang);
        }
        let is_finished_or_stopping = self.journal.exit_count() > 0 || self.journal.is_stopping();
        if self.running_task.is_none() && !is_finished_or_stopping {
            // The task has not started yet, so the requests stay queued.
            return;
        }
        let lease = self.lease_file.as_ref().and_then(LeaseFile::read);
        let context = self.running_task.as_ref().map(|task| Context {
            sandbox,
            task,
            // During a kill, the lease counts as expired, so that no step starts a process.
            lease_expires_at_ms: lease
                .filter(|_| !self.is_killing)
                .map_or(0, |lease| lease.expires_at_ms),
            time_limit_ms: self.time_limit_ms,
        });
        while let Some((client, request)) = steps.requests.pop_front() {
            steps.handle_request(client, request, context);
        }
        steps.advance_local_steps(context, sandbox);
        if let Some(registry) = &mut steps.registry {
            match context {
                Some(context) if !context.task.has_sent_stop_signal => {}
                Some(_) => registry.refuse_waiting(&mut steps.events),
                None => registry.cancel_all(&mut steps.events),
            }
        }
        steps.send_events(&mut self.gang);
        if let Some(task) = &mut self.running_task {
            task.step_pids = steps.rank_pids();
        }
    }

    /// The process ids of the steps' ranks whose exits have not been reported.
    pub(super) fn step_pids(&self) -> Vec<i32> {
        self.steps.as_ref().map(Steps::rank_pids).unwrap_or_default()
    }
}

fn describe_job(Context { sandbox, task, time_limit_ms, .. }: Context<'_>) -> Event {
    let assignment = &sandbox.shim_input.assignment;
    let nodes = assignment.nodes.iter();
    Event::Job(Box::new(JobInfo {
        nodes: nodes
            .map(|node| JobNode { name: node.name.clone(), address: node.address.clone() })
            .collect(),
        capacity: sandbox.step_capacity(),
        node_variables: task.task_launch.node_variables(sandbox),
        time_limit_ms: time_limit_ms.or(assignment.time_limit_ms),
        elapsed_ms: sys::boot_clock_ms().saturating_sub(task.started_at_ms),
        is_stopping: task.has_sent_stop_signal,
        directory: sandbox.workdir.to_string_lossy().into_owned(),
    }))
}

fn encode(message: &GangMessage) -> Vec<u8> {
    minicbor::to_vec(message).expect("writing to memory does not fail")
}

//! The events of the simulation, and the messages between its parties.

use crate::log::{Entry, LogPosition, Snapshot};
use std::rc::Rc;
use yard_common::id::{Generation, LeaderId, LeaseId, MemberId, NodeId, RequestId, Sequence};
use yard_core::agent::{AssignmentId, DesiredSet, Report, ShimEvent};
use yard_core::checkpoints::{CheckpointEvent, NodeWork};
use yard_core::command::{Actor, Command, Inventory, Rejection, Reply};
use yard_core::lease::PendingPromise;
use yard_core::lease::{
    ArbiterTerms, ArbiterTermsAck, LeaseVote, Renewal, RenewalAck, RenewalRefusal, VouchQuery,
};
use yard_core::locality::CacheEntry;

/// A sender or recipient of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// A coordinator, by its index.
    Member(usize),
    /// A machine, by its index, which is also the id of its node.
    Machine(usize),
    /// A client, by its index.
    Client(usize),
}

/// An entry of the event queue.
///
/// Some fields hold the value that a counter had when the event was scheduled. If the counter has
/// changed since, the event is stale. `start_count` counts the starts of the coordinator or agent,
/// and `boot_count` the boots of the machine. `shim_generation` rises whenever the shim's ranks
/// start or exit, and `timer_generation` whenever the client's timer is set.
#[derive(Debug)]
pub enum Event {
    /// A message arrives.
    MessageArrived { from: Party, to: Party, message: Box<Message> },
    /// A coordinator's flush finishes.
    DiskFlushed { member_index: usize, start_count: u32, write: Box<PendingWrite> },
    /// A coordinator checks whether its election timeout has expired.
    ElectionTimer { member_index: usize, start_count: u32 },
    /// A timer of a leader fires.
    LeaderTimer { member_index: usize, start_count: u32, leader: LeaderId, work: LeaderWork },
    /// A timer of an agent fires.
    AgentTimer { machine_index: usize, start_count: u32, work: AgentWork },
    /// A machine checks the kill deadlines of its shims.
    DeadlineCheck { machine_index: usize, boot_count: u64 },
    /// A shim reaches the next step of its work.
    ShimTimer {
        machine_index: usize,
        boot_count: u64,
        id: AssignmentId,
        shim_generation: u64,
        work: ShimWork,
    },
    /// A shim's event reaches the agent.
    ShimEventArrived { machine_index: usize, start_count: u32, id: AssignmentId, event: ShimEvent },
    /// A client sends a new request, or retries its pending one.
    ClientTimer { client_index: usize, timer_generation: u64 },
    /// A fault is injected, or ends.
    Fault(FaultEvent),
    /// The simulator audits the state, and advances the phase of the run.
    SuperviseRun,
}

/// The work that a leader's timer triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderWork {
    /// Sends a Raft heartbeat to each follower.
    Heartbeat,
    /// Appends the queued proposals to the log.
    ProposeBatch,
    /// Runs the scheduler.
    Plan,
    /// Runs the failure detector, advances searches, and runs the watchdog.
    RunPeriodicChecks,
    /// Fires the state's timers that are due.
    Tick,
}

/// The work that an agent's timer triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentWork {
    /// Renews the lease with every coordinator.
    RenewLease,
    /// Sends a hello, the agent's status, on the control stream.
    SendHello,
    /// Advances the work for managed checkpoints.
    CopyCheckpoints,
    /// Fires a timer of the agent's automaton.
    Tick,
}

/// A step in the work of a shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShimWork {
    /// The preparation succeeds or fails.
    PreparationFinished,
    /// The ranks of the current task exit without having been stopped.
    RanksFinished,
    /// The ranks exit because of the stop signal.
    RanksStopped,
    /// The ranks save a checkpoint and exit with 0, because the cluster stopped a peer in their
    /// gang.
    RanksExitedAfterPeer,
    /// The current task may have reached its time limit.
    TimeLimitCheck,
    /// The kill has reached the last process.
    Killed,
    /// All processes have been reaped.
    Reaped,
}

/// A coordinator's write that waits for a flush, with the data needed to continue afterwards.
#[derive(Debug)]
pub enum PendingWrite {
    /// A Raft vote, and the reply to send once it is durable.
    Vote { voted_for: LeaderId, reply: Option<(Party, Message)> },
    /// The log entries up to and including `last_position`.
    Log { last_position: LogPosition },
    /// A lease promise. `promise_count` is the number of promises on the disk, including this one.
    Promise { promise_count: usize, pending_promise: PendingPromise },
}

/// A scheduled step of fault injection or of the recovery from a fault.
#[derive(Clone, Debug)]
pub enum FaultEvent {
    /// Injects a random fault, and schedules the next one.
    InjectNext,
    /// Heals the network partition with this id.
    HealPartition(u64),
    /// Restarts the coordinator with this index.
    StartMember(usize),
    /// Boots the machine with this index.
    BootMachine(usize),
    /// Resumes the frozen machine with this index.
    ThawMachine(usize),
    /// Restarts the agent of the machine with this index.
    StartAgent(usize),
    /// Lets the coordinator with this index start an election.
    Campaign(usize),
    /// Restores the normal disk speed of the coordinator with this index.
    RestoreDiskSpeed(usize),
    /// Ends the overload of coordinators.
    EndOverload,
    /// Ends the random loss, duplication and extra delay of messages.
    EndLossyNetwork,
    /// An agent's maintenance window ends. The event has no effect of its own: it makes the
    /// simulator update its record of each machine's current faults, as every fault event does.
    MaintenanceExpired,
}

/// A message between two parties.
#[derive(Clone, Debug)]
pub enum Message {
    /// A candidate requests a vote.
    VoteRequest { candidate: LeaderId, last_position: LogPosition },
    /// The response to a candidate, with the voter's latest vote.
    VoteResponse { candidate: LeaderId, is_granted: bool, voted_for: LeaderId },
    /// The log entries after `previous_position`. Also serves as Raft's heartbeat.
    AppendEntries {
        leader: LeaderId,
        previous_position: LogPosition,
        entries: Vec<Rc<Entry>>,
        commit_index: u64,
    },
    /// A snapshot, for a follower that needs compacted entries.
    InstallSnapshot { leader: LeaderId, snapshot: Rc<Snapshot>, commit_index: u64 },
    /// A follower's response, with its latest Raft vote. On success, its log is durable and matches
    /// the leader's up to `index`. Otherwise, `index` is the last one at which the logs may match.
    AppendResponse { leader: LeaderId, is_success: bool, index: u64, voted_for: LeaderId },
    /// A node renews its lease.
    LeaseRenewal(Renewal),
    /// A coordinator acknowledges a renewal.
    LeaseAck(RenewalAck),
    /// A coordinator refuses a renewal.
    LeaseRefusal(RenewalRefusal),
    /// The leader asks a coordinator for the nodes' heartbeat ages, and for promises not to renew
    /// the leases in `promise_requests`. In the production code, this message is `LeaseSweep`.
    LivenessQuery { leader: LeaderId, promise_requests: Vec<(NodeId, LeaseId)> },
    /// A coordinator's response to a liveness query and to its requests for promises.
    LivenessResponse {
        leader: LeaderId,
        member: MemberId,
        heartbeat_ages_ms: Vec<(NodeId, u64)>,
        lease_votes: Vec<LeaseVote>,
    },
    /// A client requests a command.
    ClientRequest { request: RequestId, actor: Actor, command: Rc<Command> },
    /// The response to a client. A `result` of `None` means that the client must retry, at the
    /// hinted coordinator if there is one.
    ClientResponse {
        request: RequestId,
        result: Option<Result<Reply, Rejection>>,
        leader_hint: Option<usize>,
    },
    /// An agent opens a control stream to the leader, or sends a heartbeat on it.
    Hello(Box<Hello>),
    /// The leader has opened a session for the stream, and waits for a second hello that confirms
    /// it.
    SessionOpened { stream_id: u64, session_id: u64 },
    /// The leader's answer to a hello. The leader also sends it unasked, to deliver a new desired
    /// set.
    Welcome {
        stream_id: u64,
        last_committed_report: Sequence,
        /// The node's arbiter and fencing settings, unless the agent already has them. The agent
        /// stores them before it obeys the desired set.
        arbiter_terms: Option<Rc<ArbiterTerms>>,
        /// The desired set, if it is newer than the agent's.
        desired_set: Option<Rc<DesiredSet>>,
    },
    /// A node without a lease polls an arbiter.
    ArbiterQuery { query: VouchQuery, sent_at_ms: u64 },
    /// An arbiter vouches for the node that polled it at `sent_at_ms`: it has no lease either, so
    /// the coordinators are probably unavailable, and the node's ranks may keep running.
    Vouch { sent_at_ms: u64 },
    /// A coordinator closes or refuses a control stream.
    StreamClosed { stream_id: u64, leader_hint: Option<usize> },
    /// A batch of an agent's reports. Batches are numbered from 0 within a stream.
    Reports { stream_id: u64, batch_number: u64, reports: Vec<Report> },
    /// The reports up to `last_sequence` are committed.
    ReportsCommitted { stream_id: u64, last_sequence: Sequence },
    /// An agent requests or leaves a *maintenance window*: a time during which the agent may be
    /// stopped without its node being marked `Lost`.
    MaintenanceRequest {
        stream_id: u64,
        /// The length of the requested window, or 0 to report that the agent has returned.
        duration_ms: u64,
        /// Whether the agent's return also ends the window. This is false while the node's ranks
        /// are still allowed to run without a lease until the window's end.
        ends_window: bool,
    },
    /// The maintenance request is committed.
    MaintenanceGranted { stream_id: u64, duration_ms: u64 },
    /// A node's work for managed checkpoints, as of this generation of the node.
    CheckpointWork { generation: Generation, work: Rc<NodeWork> },
    /// An agent reports an event of managed checkpoints.
    CheckpointEvent { event_id: u64, event: Box<CheckpointEvent> },
    /// The `CheckpointEvent` with this id is committed.
    CheckpointEventCommitted { event_id: u64 },
    /// The commands that a deposed leader had queued, which it forwards to the new leader.
    ForwardedCommands { commands: Vec<(yard_core::command::Envelope, Command)> },
}

/// An agent's status, which it sends when it opens a control stream and then periodically.
#[derive(Clone, Debug)]
pub struct Hello {
    /// The number of report batches sent on the stream so far.
    pub sent_batch_count: u64,
    /// The id of the stream, which is new for each connection.
    pub stream_id: u64,
    /// The id from the `SessionOpened` that this hello answers. `None` in all other hellos.
    pub confirmed_session_id: Option<u64>,
    /// The machine's current inventory.
    pub inventory: Rc<Inventory>,
    /// The fence of the desired set that the agent obeys.
    pub fence: yard_core::agent::Fence,
    /// The agent's lease, if it is valid now.
    pub held_lease: Option<LeaseId>,
    /// The job inputs in the machine's cache.
    pub cached_inputs: Vec<CacheEntry>,
    /// The acknowledgment of the latest arbiter and fencing settings.
    pub arbiter_terms_ack: Option<ArbiterTermsAck>,
}

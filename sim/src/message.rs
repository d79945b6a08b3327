//! The events of the simulation, and the messages between its parties.

use crate::log::{Entry, Position, Snapshot};
use std::rc::Rc;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId, RequestId, Sequence};
use yard_core::agent::{AssignmentId, Desired, Report, ShimEvent};
use yard_core::command::{Actor, Command, Inventory, Rejection, Reply};
use yard_core::lease::Intent;
use yard_core::lease::{Ack, LeaseVote, Question, Receipt, Refusal, Renewal, Terms};
use yard_core::locality::Kept;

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
/// A `start_count`, `boot_count` or generation is the value at the time when the event was
/// scheduled. If the value has changed since, the event is stale.
#[derive(Debug)]
pub enum Event {
    /// A message arrives.
    Arrive { from: Party, to: Party, message: Box<Message> },
    /// A coordinator's flush finishes.
    Synced { member: usize, life: u32, done: Box<Done> },
    /// A coordinator checks whether its election timeout has expired.
    Election { member: usize, life: u32 },
    /// A timer of a leader fires.
    Lead { member: usize, life: u32, leader: LeaderId, what: LeaderWork },
    /// A timer of an agent fires.
    Agent { machine: usize, life: u32, what: AgentWork },
    /// A machine checks the kill deadlines of its shims.
    Deadline { machine: usize, boot: u64 },
    /// A shim reaches the next step of its work.
    Shim { machine: usize, boot: u64, id: AssignmentId, nth: u64, what: ShimWork },
    /// A shim's event reaches the agent.
    ShimSaid { machine: usize, life: u32, id: AssignmentId, event: ShimEvent },
    /// A client sends a new request, or retries its pending one.
    Client { client: usize, nth: u64 },
    /// A fault is injected, or ends.
    Fault(Fault),
    /// The simulator audits the state, and advances the phase of the run.
    Oversee,
}

/// The work that a leader's timer triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderWork {
    /// Sends a Raft heartbeat to each follower.
    Beat,
    /// Appends the queued proposals to the log.
    Flush,
    /// Runs the scheduler.
    Plan,
    /// Runs the failure detector, and advances searches.
    Sweep,
    /// Fires the state's timers that are due.
    Tick,
}

/// The work that an agent's timer triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentWork {
    /// Renews the lease with every coordinator.
    Renew,
    /// Sends a hello on the control stream.
    Hello,
    /// Fires a timer of the automaton.
    Tick,
}

/// A step in the work of a shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShimWork {
    /// The preparation succeeds or fails.
    Prepared,
    /// The ranks of the current task exit without having been stopped.
    Finished,
    /// The ranks exit because of the stop signal.
    Obeyed,
    /// The ranks save and exit with 0, because a stopped peer asked them to.
    Followed,
    /// The current task may have reached its time limit.
    TimeUp,
    /// The kill has reached the last process.
    Killed,
    /// All processes have been reaped.
    Reaped,
}

/// A coordinator's write that waits for a flush, with the data needed to continue afterwards.
#[derive(Debug)]
pub enum Done {
    /// A vote, and the reply to send once it is durable.
    Vote { vote: LeaderId, reply: Option<(Party, Message)> },
    /// The log entries up to and including `last_position`.
    Log { upto: Position },
    /// A lease promise. `promise_count` is the number of promises on the disk, including this one.
    Promise { count: usize, intent: Intent },
}

/// A scheduled step of fault injection or of the recovery from a fault.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Injects a random fault, and schedules the next one.
    Next,
    /// Heals the network partition with this id.
    Mend(u64),
    /// Restarts the coordinator with this index.
    MemberUp(usize),
    /// Boots the machine with this index.
    MachineUp(usize),
    /// Resumes the frozen machine with this index.
    Thaw(usize),
    /// Restarts the agent of the machine with this index.
    AgentUp(usize),
    /// Lets the coordinator with this index start an election.
    Campaign(usize),
    /// Restores the normal disk speed of the coordinator with this index.
    DiskFast(usize),
    /// Ends the random loss, duplication and extra delay of messages.
    Calm,
    /// An agent's maintenance window ends. The event only triggers the update of the machines'
    /// faults that follows every fault event.
    LeaveOver,
}

/// A message between two parties.
#[derive(Clone, Debug)]
pub enum Message {
    /// A candidate requests a vote.
    VoteAsk { candidate: LeaderId, last: Position },
    /// The response to a candidate, with the voter's current `vote`.
    VoteSay { candidate: LeaderId, granted: bool, vote: LeaderId },
    /// The log entries after `previous_position`. Also serves as Raft's heartbeat.
    Append { leader: LeaderId, previous: Position, entries: Vec<Rc<Entry>>, commit: u64 },
    /// A snapshot, for a follower that needs compacted entries.
    Install { leader: LeaderId, snapshot: Rc<Snapshot>, commit: u64 },
    /// A follower's response. On success, its log is durable and matches the leader's up to
    /// `index`. Otherwise, `index` is the last one at which the logs may match.
    AppendSay { leader: LeaderId, ok: bool, index: u64, vote: LeaderId },
    /// A node renews its lease.
    Renew(Renewal),
    /// A coordinator acknowledges a renewal.
    Ack(Ack),
    /// A coordinator refuses a renewal.
    Refuse(Refusal),
    /// The leader asks a coordinator for the nodes' heartbeat ages, and for promises not to renew
    /// these leases.
    Sweep { leader: LeaderId, asks: Vec<(NodeId, LeaseId)> },
    /// A coordinator's response to a liveness query.
    Swept { leader: LeaderId, member: MemberId, silent: Vec<(NodeId, u64)>, said: Vec<LeaseVote> },
    /// A client requests a command.
    Ask { request: RequestId, actor: Actor, command: Rc<Command> },
    /// The response to a client. A `result` of `None` means that the client must retry, at the
    /// hinted coordinator if there is one.
    Answer { request: RequestId, answer: Option<Result<Reply, Rejection>>, hint: Option<usize> },
    /// An agent opens a control stream to the leader, or sends a heartbeat on it.
    Hello(Box<Hello>),
    /// The leader has opened a session for the stream, and waits for the agent's second message.
    Opened { stream: u64, session: u64 },
    /// The leader's answer to a hello, or its push of a new desired set.
    Welcome {
        stream: u64,
        heard: Sequence,
        /// The arbiter terms, unless the agent already has them. It stores them before it obeys the
        /// desired set.
        terms: Option<Rc<Terms>>,
        /// The desired set, if it is newer than the agent's.
        desired: Option<Rc<Desired>>,
    },
    /// A node without a lease polls an arbiter.
    AskArbiter { question: Question, sent_ms: u64 },
    /// An arbiter vouches for the node that polled it at `sent_at_ms`.
    Vouch { sent_ms: u64 },
    /// A coordinator closes or refuses a control stream.
    Goodbye { stream: u64, hint: Option<usize> },
    /// A batch of an agent's reports. Batches are numbered from 0 within a stream.
    Reports { stream: u64, nth: u64, reports: Vec<Report> },
    /// The reports up to `last_sequence` are committed.
    Reported { stream: u64, upto: Sequence },
    /// An agent requests a maintenance window, or with a duration of 0 reports its return.
    /// `ends_window` means that no rank relies on the rest of the window, so it can end now.
    Away { stream: u64, for_ms: u64, ends: bool },
    /// The maintenance request is committed.
    Granted { stream: u64, for_ms: u64 },
    /// The commands that a deposed leader had queued, which it forwards to the new leader.
    Forward { commands: Vec<(yard_core::command::Envelope, Command)> },
}

/// An agent's status, which it sends when it opens a control stream and then periodically.
#[derive(Clone, Debug)]
pub struct Hello {
    /// The number of report batches sent on the stream so far.
    pub sent: u64,
    /// The id of the stream, which is new for each connection.
    pub stream: u64,
    /// The session whose `SessionOpened` this hello answers, which makes it the stream's second
    /// message.
    pub confirms: Option<u64>,
    /// The machine's current inventory.
    pub inventory: Rc<Inventory>,
    /// The fence of the desired set that the agent obeys.
    pub fence: yard_core::agent::Fence,
    /// The agent's lease, if it is valid now.
    pub held: Option<LeaseId>,
    /// The job inputs in the machine's cache.
    pub kept: Vec<Kept>,
    /// The receipt for the latest arbiter terms.
    pub receipt: Option<Receipt>,
}

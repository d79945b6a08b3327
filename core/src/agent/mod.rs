//! The agent's decisions, as a pure automaton: it takes the desired set and the observed state of
//! the node, and returns actions. The agent process and the simulator drive the same code.
//!
//! ```text
//!   leader --DesiredSet--> +-----------+ --Prepare, Start, Truncate, SignalStop, Kill--> shims
//!   leader <----Report---- | automaton | <--Prepared, Started, Exited, Reaped----------- shims
//!   lease renewals ------> +-----------+ --WriteAndFlush--> disk, before what depends on it
//! ```
//!
//! `Truncate` shortens a chain, so that its later tasks do not start on this node.
//!
//! Each assignment moves through `Preparing -> Ready -> Running -> Exited -> Reaped`. These
//! invariants hold in every interleaving of crashes, duplicates, delays and reboots:
//! - **Fences.** A desired set is accepted only if its fence is above that of the last accepted
//!   one, and the new fence is on disk before the agent acts on the set. Fences also order the
//!   attempts of a task, since `State::apply` assigns both fences and attempt numbers: a set with a
//!   higher fence never revives an attempt that a higher attempt replaced. If one set has two
//!   attempts of a task, the lower one is stopped.
//! - **At most once.** A task of a chain starts at most once per assignment. The start instruction
//!   is on disk before the shim receives it. After a crash, unless the shim's state proves that the
//!   instruction never arrived, the tasks that it covered count as lost and are not started again.
//! - **Lease.** Each desired set names the lease under which the leader created it. A task starts
//!   only under that lease, and before it expires. Ranks that outlive the deadline for their
//!   isolation are killed, and reported as `Lost(LeaseExpired)` once the leader is reachable.
//! - **Exits.** The kernel's wait status is reported exactly. `Lost` and the causes of a kill are
//!   reported only once no process remains, since a new attempt may follow immediately.
//! - **Reports.** Each report is on disk before it is sent, and is resent, in order, until it is
//!   acknowledged. Each task of a chain is reported exactly once, as exited or as recalled (it will
//!   never start on this node). `Reaped` is the last report on an assignment.
//! - **Release.** An assignment that leaves the desired set is killed, reaped, cleaned up and
//!   forgotten.
//! - **Incarnations.** After a restore from a backup, no assignment of the new incarnation is
//!   prepared until those of all older ones are reaped: the restored cluster may not know them, and
//!   may allocate their resources again.
//! - **Stale state.** Only the record on disk distinguishes an unstarted task from a lost one, but
//!   the disk may have been rolled back. So before an agent trusts that record, it asks which
//!   reports the leader has received from the node. If these go beyond those on disk, the disk was
//!   rolled back, and the agent resets: [`Action::ResetState`].

mod automaton;
mod chain;
mod checkpoint;
mod desired;
mod interface;
mod log_replicas;
mod persistent_state;
mod progress;
mod reconcile;
mod record;
mod recovery;
mod report;

#[cfg(test)]
mod tests;

pub use automaton::AgentAutomaton;
pub use chain::{Chain, ChainLink};
pub use checkpoint::CheckpointReport;
pub use desired::{
    AssignmentId, DesiredAssignment, DesiredPhase, DesiredSet, DesiredSetError, Fence, Isolation,
};
pub use interface::{Action, Input, LeaseDeadlines, ObservedExit, ObservedShim, ShimEvent};
pub use log_replicas::coordinators_by_log_replica_preference;
pub use persistent_state::{PersistentState, StateChange};
pub use progress::{Permit, Progress};
pub use record::{AssignmentRecord, ScheduledStop, ShimInstruction};
pub use report::{Exit, Report, ReportKind};

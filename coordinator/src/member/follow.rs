//! Dispatches applied log entries to the lease grantor, to watches, to the attempt history, and to
//! the control streams of agents.
//!
//! A single Tokio task does this, so that all consumers get the entries in the same order. If it
//! falls too far behind, it reloads them from the current state.

use super::Member;
use super::recent_events::Happened;
use crate::proposer::{Subscription, SubscriptionError};
use crate::raft::{AppliedEntry, Update};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use yard_common::id::{MachineId, NodeId};
use yard_core::command::{Cluster, Command, JobCommand, NodeCommand, Object, Reply, Stamp};
use yard_core::event::{Applied, Event};
use yard_core::state::State;

/// Dispatches entries until `stop` is cancelled or Raft has stopped.
pub(crate) async fn run(member: Arc<Member>, mut updates: Subscription, stop: CancellationToken) {
    loop {
        let update = tokio::select! {
            () = stop.cancelled() => return,
            update = updates.next() => update,
        };
        match update {
            Ok(Update::Entry(entry)) => take(&member, &entry),
            Ok(Update::Replaced(_)) => start_anew(&member),
            Err(SubscriptionError::Lagged(missed)) => {
                tracing::warn!(missed, "missed applied log entries; reloading the state");
                start_anew(&member);
            }
            Err(SubscriptionError::Stopped) => return,
        }
    }
}

/// Rebuilds all consumers from the current state, after log entries were missed.
fn start_anew(member: &Member) {
    let (index, state) = member.raft.state();
    member.leases.learn(&state, state.nodes.iter().map(|(id, _)| id));
    member.attempts.start_anew(&state);
    member.recent.restart(index);
    member.sessions.file_servers.learn(&state);
    member.sessions.wake_all();
    member.provisioning.notify_one();
    member.searches.notify_one();
}

/// Records the nodes and the network of each new allocation in the attempt history, and marks the
/// allocations whose results are saved before their exit is reported.
fn mark_saving(member: &Member, entry: &AppliedEntry) {
    let mut state = None;
    for event in entry.outcomes.iter().flat_map(|(_, _, applied)| &applied.events) {
        let Event::Granted { allocation, job, .. } = event else { continue };
        let state: &State = state.get_or_insert_with(|| member.raft.state().1);
        if state.jobs.get(*job).is_some_and(|job| job.plan.saves()) {
            member.attempts.mark_saving(*allocation);
        }
        member.attempts.name_nodes(*allocation, state);
        member.attempts.record_network(*allocation, state);
    }
}

fn take(member: &Member, entry: &AppliedEntry) {
    let mut effects = News::default();
    let mut entry_events =
        Happened { index: entry.index, at: Stamp::default(), events: Vec::new() };
    for (envelope, command, applied) in &entry.outcomes {
        entry_events.at = envelope.stamp;
        entry_events.events.extend(applied.events.iter().filter(|event| is_told(event)).cloned());
        member.attempts.learn(envelope, command, applied);
        effects.learn(command, applied);
        if let Command::Job(job_command) = command
            && let JobCommand::Submit(new_job) | JobCommand::Replace { new: new_job, .. } =
                job_command
            && new_job.plan.search.is_some()
        {
            member.searches.notify_one();
        }
        if matches!(command, Command::Provision(_)) {
            member.provisioning.notify_one();
        }
    }
    mark_saving(member, entry);
    if effects.touches_leases() {
        // The current state may be newer than the entry. That is safe: everything applied is
        // committed.
        let (_, state) = member.raft.state();
        if effects.all_leases {
            member.leases.learn(&state, state.nodes.iter().map(|(id, _)| id))
        } else {
            member.leases.learn(&state, effects.leases.iter().copied())
        }
        // Drop the held lease of each removed node. Managed pools remove nodes all the time, so
        // these records would accumulate.
        let removed_nodes = effects.leases.iter().filter(|node| state.nodes.get(**node).is_none());
        removed_nodes.for_each(|node| member.sessions.hold(*node, None, 0));
    }
    member.recent.push(entry_events);
    if effects.forgets_jobs {
        member.forgotten.notify_one();
    }
    if effects.volumes || effects.nodes {
        let (_, state) = member.raft.state();
        let file_servers = if effects.volumes {
            member.sessions.file_servers.learn(&state)
        } else {
            member.sessions.file_servers.moved()
        };
        effects.sessions.extend(file_servers);
    }
    if !effects.machines.is_empty() {
        let (_, state) = member.raft.state();
        effects
            .sessions
            .extend(effects.machines.iter().filter_map(|id| state.machines.get(id)?.node));
    }
    if effects.all_sessions {
        member.sessions.wake_all()
    } else {
        effects.sessions.iter().for_each(|node| member.sessions.wake(*node))
    }
}

/// Whether watches receive the event. A desired set concerns only its node, and a lost assignment
/// is reported when its attempt finishes.
fn is_told(event: &Event) -> bool {
    !matches!(event, Event::Desired { .. } | Event::ShareLost { .. } | Event::Spares { .. })
}

/// The consumers that a log entry affects.
#[derive(Debug, Default, PartialEq, Eq)]
struct News {
    /// Nodes whose lease may have changed.
    leases: BTreeSet<NodeId>,
    /// Whether the membership, or the leases of all nodes, may have changed.
    all_leases: bool,
    /// Nodes whose control stream may have a message to send.
    sessions: BTreeSet<NodeId>,
    /// Machines whose agent may have to evacuate.
    machines: BTreeSet<MachineId>,
    /// Whether every control stream may have a message to send, for example after a change of the
    /// coordinators, the arbiter set or a pool, or after a certificate was revoked.
    all_sessions: bool,
    /// Whether a job was removed from the state.
    forgets_jobs: bool,
    /// Whether the exports of file servers may have changed, because volumes or the set of nodes
    /// did.
    volumes: bool,
    /// Whether the address of a node may have changed.
    nodes: bool,
}

impl News {
    fn touches_leases(&self) -> bool {
        self.all_leases || !self.leases.is_empty()
    }

    fn learn(&mut self, command: &Command, applied: &Applied) {
        if let Ok(reply) = &applied.reply {
            match command {
                Command::Cluster(Cluster::Members { .. } | Cluster::Restored { .. }) => {
                    self.all_leases = true;
                }
                Command::Cluster(Cluster::CallRoll { .. }) => self.all_sessions = true,
                Command::Node(command) => {
                    self.leases.extend(node_of(command, reply));
                    self.volumes |=
                        matches!(command, NodeCommand::Join { .. } | NodeCommand::Remove(_));
                    self.nodes |= matches!(command, NodeCommand::Update { .. });
                }
                // The node of a machine that was stopped or deleted is lost or removed.
                Command::Provision(_) => {
                    for event in &applied.events {
                        if let Event::Node { node, .. } = event {
                            self.leases.insert(*node);
                            self.volumes = true;
                        }
                    }
                }
                Command::Cluster(_)
                | Command::Access(_)
                | Command::Holder(_)
                | Command::Job(_)
                | Command::Plan(_)
                | Command::Portal(_)
                | Command::Sharing(_)
                | Command::Report(_) => {}
            }
        }
        for event in &applied.events {
            match event {
                Event::Desired { node, .. } | Event::Node { node, .. } => {
                    self.sessions.insert(*node);
                }
                // Machines of a pool may have a setup to do.
                Event::Changed(Object::Cluster | Object::Definition | Object::Pool(_)) => {
                    self.all_sessions = true;
                }
                Event::Changed(Object::Mount(_)) => self.volumes = true,
                Event::Changed(Object::Machine(id)) => drop(self.machines.insert(*id)),
                Event::Forgotten(_) => self.forgets_jobs = true,
                Event::Changed(_)
                | Event::Job { .. }
                | Event::Tasks { .. }
                | Event::Granted { .. }
                | Event::AttemptEnded { .. }
                | Event::Freed(_)
                | Event::Checkpoint { .. }
                | Event::Silence { .. }
                | Event::ShareLost { .. }
                | Event::Spares { .. }
                | Event::Budget(_) => {}
            }
        }
    }
}

/// The node that a command concerns.
fn node_of(command: &NodeCommand, reply: &Reply) -> Option<NodeId> {
    match command {
        NodeCommand::Join { .. } => match reply {
            Reply::Node { node, .. } => Some(*node),
            _ => None,
        },
        NodeCommand::Update { node, .. }
        | NodeCommand::Suspect { node, .. }
        | NodeCommand::Returned { node, .. }
        | NodeCommand::Maintenance { node, .. }
        | NodeCommand::GoesDown { node, .. }
        | NodeCommand::Notice { node, .. }
        | NodeCommand::Drain { node, .. }
        | NodeCommand::Back(node)
        | NodeCommand::DrainGpu { node, .. }
        | NodeCommand::UndrainGpu { node, .. }
        | NodeCommand::Check(node)
        | NodeCommand::Undrain(node)
        | NodeCommand::ConfirmDead(node)
        | NodeCommand::Remove(node) => Some(*node),
        NodeCommand::Lost(lost) => Some(lost.node),
        NodeCommand::Lift(lift) => Some(lift.node),
        // This command changes a job, not a node.
        NodeCommand::PinImage { .. } => None,
    }
}

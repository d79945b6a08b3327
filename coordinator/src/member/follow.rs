//! Dispatches what is applied here: to the grantor of leases, to watches, to the history of
//! attempts, and to the control streams of agents.
//!
//! One task, so that all of them see the same order. When it fell too far behind it starts anew
//! from the state.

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

/// Runs until it is stopped, or the member has stopped.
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

/// Something was missed: everything is read from the state again.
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

/// Marks the new allocations of jobs that save files, and records their nodes and networks.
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
    let mut news = News::default();
    let mut happened = Happened { index: entry.index, at: Stamp::default(), events: Vec::new() };
    for (envelope, command, applied) in &entry.outcomes {
        happened.at = envelope.stamp;
        happened.events.extend(applied.events.iter().filter(|event| is_told(event)).cloned());
        member.attempts.learn(envelope, command, applied);
        news.learn(command, applied);
        if let Command::Job(JobCommand::Submit(new) | JobCommand::Replace { new, .. }) = command
            && new.plan.search.is_some()
        {
            member.searches.notify_one();
        }
        if matches!(command, Command::Provision(_)) {
            member.provisioning.notify_one();
        }
    }
    mark_saving(member, entry);
    if news.touches_leases() {
        // As of now, which may be later than the entry: what is applied is committed.
        let (_, state) = member.raft.state();
        if news.all_leases {
            member.leases.learn(&state, state.nodes.iter().map(|(id, _)| id))
        } else {
            member.leases.learn(&state, news.leases.iter().copied())
        }
        // Managed pools remove nodes all the time, so their entries would accumulate.
        let removed = news.leases.iter().filter(|node| state.nodes.get(**node).is_none());
        removed.for_each(|node| member.sessions.hold(*node, None, 0));
    }
    member.recent.push(happened);
    if news.forgets_jobs {
        member.forgotten.notify_one();
    }
    if news.volumes || news.nodes {
        let (_, state) = member.raft.state();
        let servers = if news.volumes {
            member.sessions.file_servers.learn(&state)
        } else {
            member.sessions.file_servers.moved()
        };
        news.sessions.extend(servers);
    }
    if !news.machines.is_empty() {
        let (_, state) = member.raft.state();
        news.sessions.extend(news.machines.iter().filter_map(|id| state.machines.get(id)?.node));
    }
    if news.all_sessions {
        member.sessions.wake_all()
    } else {
        news.sessions.iter().for_each(|node| member.sessions.wake(*node))
    }
}

/// How a node is told of its set is nobody's business but its own; that shares are lost is told by
/// the end of their attempt.
fn is_told(event: &Event) -> bool {
    !matches!(event, Event::Desired { .. } | Event::ShareLost { .. } | Event::Spares { .. })
}

/// What an entry means for others.
#[derive(Debug, Default, PartialEq, Eq)]
struct News {
    /// Nodes whose lease may have changed.
    leases: BTreeSet<NodeId>,
    /// Whether all of them may have, or the membership.
    all_leases: bool,
    /// Nodes whose control stream has something to tell.
    sessions: BTreeSet<NodeId>,
    /// Machines whose agent may have to evacuate.
    machines: BTreeSet<MachineId>,
    /// Whether all have: members changed, or a certificate was refused.
    all_sessions: bool,
    /// Whether a job is known no more.
    forgets_jobs: bool,
    /// Whether nodes may serve something else to each other: volumes changed, or who there is.
    volumes: bool,
    /// Whether one may be somewhere else.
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

/// The node that a command was about.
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
        // It changes a job.
        NodeCommand::PinImage { .. } => None,
    }
}

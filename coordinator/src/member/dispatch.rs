//! Dispatches applied log entries to their consumers: the lease grantor, the attempt history, the
//! control streams of agents, and `recent_events`, which serves *watches* (the event streams of
//! clients). Also wakes the autoscaler and the sampler of trials.
//!
//! A single Tokio task does this, so that all consumers get the entries in the same order. If that
//! Tokio task falls too far behind, it rebuilds the consumers from the current state.

use super::LocalCoordinator;
use super::recent_events::EntryEvents;
use crate::batch_copies;
use crate::proposer::{Subscription, SubscriptionError};
use crate::raft::{AppliedEntry, Update};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, LogIndex, MachineId, NodeId};
use yard_core::command::{ClusterCommand, Command, JobCommand, NodeCommand, Object, Reply, Stamp};
use yard_core::event::{ApplyResult, Event};
use yard_core::sharing::Preemptor;
use yard_core::state::State;

/// Dispatches entries until `stop` is cancelled or Raft has stopped. The consumers were built from
/// the state at `start_index`. The attempt history also needs the entries before it, which Raft may
/// have replayed by then, because its journal lacks the last second before a crash.
pub(crate) async fn run(
    coordinator: Arc<LocalCoordinator>,
    start_index: LogIndex,
    mut updates: Subscription,
    stop: CancellationToken,
) {
    loop {
        let update = tokio::select! {
            () = stop.cancelled() => return,
            update = updates.next() => update,
        };
        match update {
            Ok(Update::Entry(entry)) if entry.index <= start_index => {
                record_attempts(&coordinator, &entry);
            }
            Ok(Update::SnapshotInstalled(index)) if index <= start_index => {}
            Ok(Update::Entry(entry)) => dispatch_entry(&coordinator, &entry),
            // A snapshot has replaced the state.
            Ok(Update::SnapshotInstalled(_)) => reload_from_state(&coordinator),
            Err(SubscriptionError::Lagged(missed)) => {
                tracing::warn!(missed, "missed applied log entries; reloading the state");
                reload_from_state(&coordinator);
            }
            Err(SubscriptionError::Stopped) => return,
        }
    }
}

/// Rebuilds all consumers from the current state, after log entries were missed.
fn reload_from_state(coordinator: &LocalCoordinator) {
    let (index, state) = coordinator.raft.state();
    coordinator.leases.update_from_state(&state, state.nodes.iter().map(|(id, _)| id));
    coordinator.attempts.resync_with_state(&state);
    coordinator.recent_events.reset(index);
    coordinator.sessions.file_servers.recompute(&state);
    coordinator.sessions.wake_all();
    coordinator.autoscaler_wakeup.notify_one();
    coordinator.sampler_wakeup.notify_one();
}

/// Records an entry in the attempt history, with the nodes and the network of each new allocation.
/// Also marks each allocation whose job saves results, so that its record is retained longer.
fn record_attempts(coordinator: &LocalCoordinator, entry: &AppliedEntry) {
    for (envelope, command, result) in &entry.commands {
        coordinator.attempts.record_applied(envelope, command, result);
    }
    let mut cached_state = None;
    for event in entry.commands.iter().flat_map(|(_, _, result)| &result.events) {
        let Event::AllocationGranted { allocation, job, .. } = event else { continue };
        let state: &State = cached_state.get_or_insert_with(|| {
            let (_, state) = coordinator.raft.state();
            state
        });
        if state.jobs.get(*job).is_some_and(|job| job.compiled.saves_results()) {
            coordinator.attempts.mark_as_saving_files(*allocation);
        }
        coordinator.attempts.record_node_names(*allocation, state);
        coordinator.attempts.record_network(*allocation, state);
    }
}

fn events_for_watches(entry: &AppliedEntry) -> EntryEvents {
    let all_events = entry.commands.iter().flat_map(|(_, _, result)| &result.events);
    let events: Vec<Event> =
        all_events.filter(|event| is_sent_to_watches(event)).cloned().collect();
    let preemptors: BTreeMap<AllocationId, Preemptor> =
        events.iter().filter_map(|event| find_preemptor(entry, event)).collect();
    let stamp = entry.commands.last().map_or(Stamp::default(), |(envelope, ..)| envelope.stamp);
    EntryEvents { index: entry.index, stamp, events, preemptors }
}

/// If `event` reports that a preempted attempt has finished, returns its allocation, and the job or
/// reservation that displaced it. The event cannot name this preemptor, because a new field would
/// change the hashes of events, which coordinators compare. So the preemptor is read from the
/// states before and after the entry. During a replay of the log, those states are not available,
/// and the result is `None`.
fn find_preemptor(entry: &AppliedEntry, event: &Event) -> Option<(AllocationId, Preemptor)> {
    let Event::AttemptEnded { job, tasks, allocation, cause: ExitCause::Preempted, .. } = event
    else {
        return None;
    };
    let states = entry.states.as_ref()?;
    let mut preemptions = [&states.before, &states.after]
        .into_iter()
        .flat_map(|state| state.sharing.preemptions.iter().map(|(_, preemption)| preemption));
    if let Some(preemption) = preemptions.find(|preemption| preemption.victims.contains(allocation))
    {
        return Some((*allocation, Preemptor::Job(preemption.job)));
    }
    // A job records only its last preempted task. If a reservation preempted that task, the record
    // applies to the job's other tasks too, since a reservation stops its victims together.
    let record = states.after.jobs.get(*job)?.last_preemption.as_ref()?;
    let applies =
        tasks.contains(record.task) || matches!(record.preemptor, Preemptor::Reservation(_));
    applies.then(|| (*allocation, record.preemptor.clone()))
}

fn dispatch_entry(coordinator: &LocalCoordinator, entry: &AppliedEntry) {
    let mut effects = EntryEffects::default();
    let entry_events = events_for_watches(entry);
    record_attempts(coordinator, entry);
    for (_, command, result) in &entry.commands {
        effects.add_command(command, result);
        if let Command::Job(job_command) = command
            && let JobCommand::Submit(new_job) | JobCommand::Replace { replacement: new_job, .. } =
                job_command
            && new_job.compiled.search.is_some()
        {
            coordinator.sampler_wakeup.notify_one();
        }
        if matches!(command, Command::Provision(_)) {
            coordinator.autoscaler_wakeup.notify_one();
        }
    }
    if effects.affects_leases() {
        // The current state may be newer than the entry. That is safe: everything applied is
        // committed.
        let (_, state) = coordinator.raft.state();
        if effects.affects_all_leases {
            coordinator.leases.update_from_state(&state, state.nodes.iter().map(|(id, _)| id))
        } else {
            coordinator
                .leases
                .update_from_state(&state, effects.nodes_with_changed_lease.iter().copied())
        }
        // Delete the record of which lease each removed node holds. Managed pools remove nodes all
        // the time, so these records would accumulate.
        let removed_nodes = effects
            .nodes_with_changed_lease
            .iter()
            .filter(|node| state.nodes.get(**node).is_none());
        for node in removed_nodes {
            coordinator.sessions.set_held_lease(*node, None, /* now_ms */ 0);
        }
    }
    coordinator.recent_events.push(entry_events);
    if effects.changes_stored_items || effects.may_drop_checkpoints {
        coordinator.copy_cleanup_wakeup.notify_one();
    }
    if batch_copies::entry_finishes_batch_job(coordinator, entry) {
        coordinator.copy_cleanup_wakeup.notify_one();
    }
    if effects.affects_nfs_exports || effects.affects_node_addresses {
        let (_, state) = coordinator.raft.state();
        let file_server_nodes = if effects.affects_nfs_exports {
            coordinator.sessions.file_servers.recompute(&state)
        } else {
            coordinator.sessions.file_servers.on_address_change()
        };
        effects.nodes_to_wake.extend(file_server_nodes);
    }
    if !effects.changed_machines.is_empty() {
        let (_, state) = coordinator.raft.state();
        effects
            .nodes_to_wake
            .extend(effects.changed_machines.iter().filter_map(|id| state.machines.get(id)?.node));
    }
    if effects.wakes_all_nodes {
        coordinator.sessions.wake_all()
    } else {
        effects.nodes_to_wake.iter().for_each(|node| coordinator.sessions.wake(*node))
    }
}

/// Whether watches receive the event. They do not receive a change of a desired set, which concerns
/// only its node; a lost assignment, which is reported when its attempt finishes; or a change of
/// spares.
fn is_sent_to_watches(event: &Event) -> bool {
    !matches!(
        event,
        Event::DesiredSetChanged { .. }
            | Event::AssignmentsLost { .. }
            | Event::SparesAllocated { .. }
    )
}

/// What a log entry may have changed, and so which consumers must be updated.
#[derive(Debug, Default, PartialEq, Eq)]
struct EntryEffects {
    /// Nodes whose lease may have changed.
    nodes_with_changed_lease: BTreeSet<NodeId>,
    /// Whether the membership, or the leases of all nodes, may have changed.
    affects_all_leases: bool,
    /// Nodes whose control stream may have a message to send.
    nodes_to_wake: BTreeSet<NodeId>,
    /// Machines whose agent may have to evacuate.
    changed_machines: BTreeSet<MachineId>,
    /// Whether every control stream may have a message to send, for example after a change of the
    /// coordinators, the arbiter set or a pool, or after a certificate was revoked.
    wakes_all_nodes: bool,
    /// Whether a job was removed from the state, or named data has changed.
    changes_stored_items: bool,
    /// Whether the copies of older managed checkpoints may have become obsolete.
    may_drop_checkpoints: bool,
    /// Whether the NFS exports of file servers may have changed, because the volumes or the set of
    /// nodes changed.
    affects_nfs_exports: bool,
    /// Whether the address of a node may have changed.
    affects_node_addresses: bool,
}

impl EntryEffects {
    fn affects_leases(&self) -> bool {
        self.affects_all_leases || !self.nodes_with_changed_lease.is_empty()
    }

    fn add_command(&mut self, command: &Command, result: &ApplyResult) {
        if let Ok(reply) = &result.reply {
            match command {
                Command::Cluster(
                    ClusterCommand::SetVoters { .. }
                    | ClusterCommand::Restored { .. }
                    | ClusterCommand::RaiseFeatureLevel(_),
                ) => {
                    self.affects_all_leases = true;
                }
                Command::Cluster(ClusterCommand::RotateArbiters { .. }) => {
                    self.wakes_all_nodes = true
                }
                Command::Node(command) => {
                    self.nodes_with_changed_lease.extend(node_of(command, reply));
                    self.may_drop_checkpoints |=
                        matches!(command, NodeCommand::ReportCheckpointEvent { .. });
                    self.affects_nfs_exports |=
                        matches!(command, NodeCommand::Join { .. } | NodeCommand::Remove(_));
                    self.affects_node_addresses |=
                        matches!(command, NodeCommand::UpdateInventory { .. });
                }
                // When a machine is stopped or deleted, its node is marked `Lost` or is removed.
                Command::Provision(_) => {
                    for event in &result.events {
                        if let Event::NodeStateChanged { node, .. } = event {
                            self.nodes_with_changed_lease.insert(*node);
                            self.affects_nfs_exports = true;
                        }
                    }
                }
                Command::Cluster(_)
                | Command::Access(_)
                | Command::Config(_)
                | Command::Job(_)
                | Command::Plan(_)
                | Command::Portal(_)
                | Command::Sharing(_)
                | Command::Watchdog(_)
                | Command::Report(_) => {}
            }
        }
        for event in &result.events {
            match event {
                Event::DesiredSetChanged { node, .. } | Event::NodeStateChanged { node, .. } => {
                    self.nodes_to_wake.insert(*node);
                }
                // After a change of a pool, its nodes may have to run a new setup script.
                Event::ObjectChanged(Object::Cluster | Object::ConfigEntry | Object::Pool(_)) => {
                    self.wakes_all_nodes = true;
                }
                Event::ObjectChanged(Object::Volume(_)) => self.affects_nfs_exports = true,
                Event::ObjectChanged(Object::Machine(id)) => {
                    self.changed_machines.insert(*id);
                }
                Event::JobArchived(_) | Event::ObjectChanged(Object::Data) => {
                    self.changes_stored_items = true
                }
                Event::ObjectChanged(_)
                | Event::JobStateChanged { .. }
                | Event::TaskStateChanged { .. }
                | Event::AllocationGranted { .. }
                | Event::AttemptEnded { .. }
                | Event::AllocationReleased(_)
                | Event::CheckpointRecorded { .. }
                | Event::StallChanged { .. }
                | Event::AssignmentsLost { .. }
                | Event::SparesAllocated { .. }
                | Event::BudgetLevelChanged(_) => {}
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
        NodeCommand::UpdateInventory { node, .. }
        | NodeCommand::MarkSuspect { node, .. }
        | NodeCommand::MarkReachable { node, .. }
        | NodeCommand::SetStreamFault { node, .. }
        | NodeCommand::SetMaintenance { node, .. }
        | NodeCommand::ShuttingDown { node, .. }
        | NodeCommand::SetNotice { node, .. }
        | NodeCommand::Drain { node, .. }
        | NodeCommand::AgentReconnected(node)
        | NodeCommand::DrainGpu { node, .. }
        | NodeCommand::UndrainGpu { node, .. }
        | NodeCommand::ForgetHistory { node, .. }
        | NodeCommand::RequestHealthCheck(node)
        | NodeCommand::KillStoppingAttempts(node)
        | NodeCommand::Undrain(node)
        | NodeCommand::ConfirmDead(node)
        | NodeCommand::Remove(node) => Some(*node),
        NodeCommand::MarkLost(lost) => Some(lost.node),
        NodeCommand::LiftLeasePromises(lift) => Some(lift.node),
        // These commands change a job, not a node.
        NodeCommand::PinImage { .. }
        | NodeCommand::PinPackages { .. }
        | NodeCommand::ReportCheckpointEvent { .. } => None,
    }
}

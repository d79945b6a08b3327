//! Chooses the node that holds the replica (the second copy) of a managed checkpoint's part.
//!
//! A replica stays in the pool of the node that wrote the part, since a firewall may separate
//! pools. The cost of a choice does not depend on the size of the cluster: only a sample of the
//! nodes is considered.
//!
//! A late replica races with an upload from the origin, since either copy makes the part safe. It
//! is not simply moved: the slow link may be the origin's, and each move starts from the beginning.

use super::{ManagedCheckpoint, Part};
use crate::command::capability;
use crate::feature;
use crate::state::{Allocation, Node, State};
use std::collections::BTreeMap;
use yard_common::id::NodeId;

/// How many nodes of the gang are considered.
const GANG_CANDIDATE_COUNT: usize = 16;
/// At how many evenly spaced ids the other nodes are sampled. Racks tend to have consecutive ids.
const SAMPLE_POINT_COUNT: u64 = 16;
/// How many nodes are considered at each of those ids.
const NODES_PER_SAMPLE_POINT: usize = 4;

/// A node holds the replicas of two checkpoints while the newer one is copied.
const REPLICAS_PER_DISK_MIN: u64 = 2;
/// A replica is late after this time, plus the time for its size at [`REPLICA_BYTES_PER_MS_MIN`].
const REPLICA_DELAY_MS_MAX: u64 = 5_000;
/// 50 MB/s, which is less than half of what 1 Gbit/s carries.
const REPLICA_BYTES_PER_MS_MIN: u64 = 50_000;
/// How often a late replica moves to another node while the upload fails.
const REPLICA_MOVES_MAX: u8 = 2;
/// The slow nodes that a task remembers.
const SLOW_NODES_MAX: usize = 8;

/// What the choice needs to know about the task.
pub(super) struct TaskContext<'a> {
    /// That of its current attempt.
    pub(super) allocation: Option<&'a Allocation>,
    /// Whether its parts may have chunks, which older agents cannot verify.
    pub(super) is_chunked: bool,
    /// Whether one of its checkpoints is in the bucket, which survives the loss of a zone.
    pub(super) uses_bucket: bool,
    /// The nodes that were too slow for its earlier replicas.
    pub(super) slow_nodes: &'a [NodeId],
}

/// Notes the replicas that have become late. Gives up such a replica, and adds its node to
/// `slow_nodes`, once the upload has overtaken it or has failed.
pub(super) fn handle_late_replicas(
    state: &State,
    checkpoint: &mut ManagedCheckpoint,
    slow_nodes: &mut Option<Vec<NodeId>>,
) {
    for part in &mut checkpoint.parts {
        let Some(target) = part.replica_target else { continue };
        if part.replica_due_at_ms.take_if(|at_ms| *at_ms <= state.now_ms()).is_some() {
            *part.late_replica_count.get_or_insert(0) += 1;
        }
        let Some(late_count) = part.late_replica_count else { continue };
        let may_move = part.replica_due_at_ms.is_none() && late_count <= REPLICA_MOVES_MAX;
        if part.durable.is_some() || checkpoint.has_failed_upload && may_move {
            part.replica_target = None;
            part.replica_due_at_ms = Some(due_at_ms(state, part));
            let slow_nodes = slow_nodes.get_or_insert_default();
            slow_nodes.retain(|node| *node != target);
            slow_nodes.push(target);
            slow_nodes.drain(..slow_nodes.len().saturating_sub(SLOW_NODES_MAX));
        }
    }
}

/// Gives a deadline to the first replica of each part, and removes those of finished replicas.
pub(super) fn set_deadlines(state: &State, checkpoint: &mut ManagedCheckpoint) {
    let has_deadlines = checkpoint.is_complete && state.feature_level >= feature::VERIFIED_RESULTS;
    for part in &mut checkpoint.parts {
        if part.replica_target.is_none() {
            part.replica_due_at_ms = None;
        } else if has_deadlines && part.late_replica_count.is_none() {
            part.replica_due_at_ms = part.replica_due_at_ms.or(Some(due_at_ms(state, part)));
        }
    }
}

/// When a replica that starts now counts as late, in cluster time.
fn due_at_ms(state: &State, part: &Part) -> u64 {
    let part_bytes = part.archive.as_ref().map_or(0, super::Archive::total_bytes);
    state.now_ms().saturating_add(REPLICA_DELAY_MS_MAX + part_bytes / REPLICA_BYTES_PER_MS_MIN)
}

/// Sets or clears the `replica_target` of each part of a checkpoint.
pub(super) fn choose_targets(
    state: &State,
    context: &TaskContext<'_>,
    checkpoint: &mut ManagedCheckpoint,
    older: &[ManagedCheckpoint],
) {
    let is_complete = checkpoint.is_complete;
    // A safe checkpoint that loses a copy normally gets a durable one soon, so it gets new replicas
    // only while its upload fails.
    let needs_replicas = is_complete && (!checkpoint.is_safe || checkpoint.has_failed_upload);
    // A node that is about to be reclaimed does not wait for the captures of the other nodes.
    let is_urgent = |part: &Part| {
        !is_complete
            && context.is_chunked
            && state.feature_level >= feature::replay::LARGE_CHECKPOINTS
            && state.nodes.get(part.origin).is_some_and(|origin| origin.notice.is_some())
    };
    let mut unassigned_positions = Vec::new();
    for (position, part) in checkpoint.parts.iter_mut().enumerate() {
        let needs_replica = (needs_replicas || is_urgent(part))
            && !part.skips_replica
            && part.durable.is_none()
            && part.reachable_holders(state).count() == 1;
        part.replica_target.take_if(|node| !needs_replica || !can_hold(state, *node));
        if needs_replica && part.replica_target.is_none() {
            unassigned_positions.push(position);
        }
    }
    if unassigned_positions.is_empty() {
        return;
    }
    let mut replica_counts: BTreeMap<NodeId, u32> = BTreeMap::new();
    for part in &checkpoint.parts {
        for node in part.nodes().filter(|node| *node != part.origin) {
            *replica_counts.entry(node).or_default() += 1;
        }
    }
    for position in unassigned_positions {
        let part = &mut checkpoint.parts[position];
        part.replica_target =
            choose_target(state, context, &replica_counts, (position, part), older);
        part.skips_replica = is_complete && part.replica_target.is_none();
        if let Some(node) = part.replica_target {
            *replica_counts.entry(node).or_default() += 1;
        }
    }
}

/// Whether a node can take a replica, and is not about to leave the cluster.
fn can_hold(state: &State, id: NodeId) -> bool {
    state.nodes.get(id).is_some_and(|node| {
        node.accepts_work(state.now_ms())
            && node.notice.is_none()
            && node.inventory.has_capability(capability::MANAGED_CHECKPOINTS)
    })
}

/// Chooses the node with the fewest replicas of the checkpoint, among those whose disks are large
/// enough and that were not slow. Then prefers another zone, unless the task uses the bucket, since
/// traffic between zones is charged; and then another rack. Among equals, a spare is best, since it
/// may need the part anyway; then a node that has files of the part from an `older` checkpoint, so
/// that earlier saves do not delay the newest; then a node of the gang, so that no other job is
/// disturbed.
///
/// `position` is the part's index in its checkpoint. Returns `None` if no node can fetch the part.
fn choose_target(
    state: &State,
    context: &TaskContext<'_>,
    replica_counts: &BTreeMap<NodeId, u32>,
    (position, part): (usize, &Part),
    older: &[ManagedCheckpoint],
) -> Option<NodeId> {
    let allocation = context.allocation;
    let source_id = part.reachable_holders(state).next()?;
    let source = &state.nodes[source_id];
    // No node can fetch the part unless the source listens for other agents.
    source.inventory.peer_port().filter(|port| *port != 0)?;
    let spare = allocation.and_then(|allocation| allocation.spares().get(position));
    let assignments = allocation.map_or(&[][..], |allocation| &allocation.assignments);
    // The gang's candidates begin after the part's own position, so that the replicas of different
    // parts spread over the gang.
    let following_assignments = assignments.iter().cycle().skip(position + 1);
    let gang_nodes =
        following_assignments.take(GANG_CANDIDATE_COUNT).map(|assignment| assignment.node);
    let shares_files = |earlier: &&Part| {
        state.feature_level >= feature::VERIFIED_RESULTS
            && earlier.shared_archives().iter().any(|it| part.shared_archives().contains(it))
    };
    let earlier_parts = older.iter().filter_map(|checkpoint| checkpoint.parts.get(position));
    spare
        .map(|spare| spare.node)
        .into_iter()
        .chain(earlier_parts.filter(shares_files).flat_map(|it| it.holders.iter().copied()))
        .chain(gang_nodes)
        .chain(sample_nodes(state, source_id))
        .filter(|id| !part.holders.contains(id) && can_hold(state, *id))
        .filter(|id| state.nodes[*id].pool == source.pool)
        // An older agent would omit the shared archives, or take chunks for damage.
        .filter(|id| {
            let inventory = &state.nodes[*id].inventory;
            (part.shared_archives().is_empty() || inventory.has_capability(capability::SNAPSHOTS))
                && (!context.is_chunked || inventory.has_capability(capability::CHECKPOINT_CHUNKS))
        })
        .min_by_key(|id| {
            let candidate = &state.nodes[*id];
            let is_same_zone = zone_of(state, candidate) == zone_of(state, source);
            let is_same_rack = label_of(candidate, "rack") == label_of(source, "rack");
            if state.feature_level < feature::replay::LARGE_CHECKPOINTS {
                return (false, false, 0, is_same_zone, is_same_rack);
            }
            let part_bytes = part.archive.as_ref().map_or(0, super::Archive::total_bytes);
            let is_too_small =
                candidate.inventory.amounts.disk_bytes / REPLICAS_PER_DISK_MIN < part_bytes;
            let replica_count = replica_counts.get(id).copied().unwrap_or(0);
            let is_slow = context.slow_nodes.contains(id);
            let is_in_worse_zone = is_same_zone != context.uses_bucket;
            (is_too_small, is_slow, replica_count, is_in_worse_zone, is_same_rack)
        })
}

/// A sample of all nodes, which starts after `source`.
fn sample_nodes(state: &State, source: NodeId) -> impl Iterator<Item = NodeId> {
    let nodes = state.nodes.records();
    // A pool that scales leaves a long range of unused ids before its first node.
    let first_id = nodes.iter().next().map_or(0, |(id, _)| u64::from(id.0));
    let id_count = (u64::from(nodes.next_id().0) - first_id).max(1);
    (0..SAMPLE_POINT_COUNT).flat_map(move |point| {
        let offset = u64::from(source.0) + 1 - first_id + point * id_count / SAMPLE_POINT_COUNT;
        let start = NodeId(u32::try_from(first_id + offset % id_count).unwrap_or(0));
        // Wrap around: removed nodes and restores leave unused ids after the last node.
        let following_nodes = nodes.iter_from(start).chain(nodes.iter());
        following_nodes.take(NODES_PER_SAMPLE_POINT).map(|(id, _)| id)
    })
}

fn zone_of<'a>(state: &'a State, node: &'a Node) -> Option<&'a str> {
    let machine_zone = state.machine_of(node).and_then(|machine| machine.offering.zone.as_deref());
    machine_zone.or_else(|| label_of(node, "zone"))
}

fn label_of<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    let label = node.inventory.labels.iter().find(|(key, _)| key == name);
    label.map(|(_, value)| value.as_str())
}

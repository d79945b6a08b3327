//! Zones: all nodes of a gang in a managed pool are in one zone, unless the pool's maximum size
//! keeps every zone from growing to the gang's size.

use crate::node_index::NodeKind;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::PoolId;
use yard_core::job::TaskShape;
use yard_core::state::{Node, State};

/// The name of a zone. `None` for the provider's default zone, and for a node outside managed
/// pools.
pub(crate) type Zone = Option<Box<str>>;

/// The zone of a node.
pub(crate) fn zone_of(state: &State, node: &Node) -> Zone {
    state.machine_of(node).and_then(|machine| machine.offering.zone.clone())
}

/// Whether zones matter: the job needs several nodes, and the pool has several zones.
fn zones_matter(state: &State, pool: PoolId, task_shape: &TaskShape) -> bool {
    !task_shape.is_single_node()
        && state.managed_pools.get(&pool).is_some_and(|pool| pool.settings.zones.len() > 1)
}

/// Whether a gang must be placed in one zone. That is so if the zone with the most machines can
/// grow to the gang's size without deleting machines in other zones. If it cannot, the gang may
/// span zones, since a pool of fixed size would otherwise never run it.
pub(crate) fn needs_one_zone(state: &State, pool: PoolId, task_shape: &TaskShape) -> bool {
    let managed = state.managed_pools.get(&pool).filter(|_| zones_matter(state, pool, task_shape));
    let Some(managed) = managed else { return false };
    let mut machine_counts: BTreeMap<&Zone, u32> = BTreeMap::new();
    for (_, machine) in state.machines_of(pool).filter(|(_, machine)| machine.is_active()) {
        *machine_counts.entry(&machine.offering.zone).or_default() += 1;
    }
    let machines_in_fullest_zone = machine_counts.values().max().unwrap_or(&0);
    let machines_in_other_zones = machine_counts.values().sum::<u32>() - machines_in_fullest_zone;
    managed.settings.machines_max.saturating_sub(machines_in_other_zones) >= task_shape.nodes_min()
}

/// The zones that a gang may use in a pool, in order of preference. `Some(zone)` confines the gang
/// to that [`Zone`], so `Some(None)` confines it to the default zone. A plain `None` lets it span
/// all zones. The pool's configured zones come first, followed by other zones in which `node_kinds`
/// has schedulable nodes of the pool.
pub(crate) fn zone_choices(
    state: &State,
    node_kinds: &[NodeKind],
    pool: PoolId,
    task_shape: &TaskShape,
) -> Vec<Option<Zone>> {
    let managed = state.managed_pools.get(&pool).filter(|_| zones_matter(state, pool, task_shape));
    let Some(managed) = managed else { return vec![None] };
    let mut zones: Vec<Zone> = managed.settings.zones.iter().cloned().map(Zone::Some).collect();
    let present_kinds =
        node_kinds.iter().filter(|kind| kind.pool == pool && !kind.schedulable_nodes.is_empty());
    let unlisted_zones = present_kinds.map(|kind| &kind.zone).filter(|zone| !zones.contains(zone));
    let unlisted_zones: BTreeSet<Zone> = unlisted_zones.cloned().collect();
    zones.extend(unlisted_zones);
    let all_zones_together = (!needs_one_zone(state, pool, task_shape)).then_some(None);
    zones.into_iter().map(Some).chain(all_zones_together).collect()
}

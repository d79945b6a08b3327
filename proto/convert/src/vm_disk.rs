//! Which paths of a pool's VMs outlive them.

use yard_common::id::{NodeId, PoolId};
use yard_core::launch::LaunchSpec;
use yard_core::state::State;

/// The provider driver whose machines are processes on one host, and share its file system.
const LOCAL_DRIVER: &str = "local";

/// The mount points of a pool's volumes, and its required mounts. `None` unless the pool has real
/// VMs.
#[must_use]
pub fn shared_paths(state: &State, pool_id: PoolId) -> Option<Vec<Box<str>>> {
    let provider = state.managed_pools.get(&pool_id)?.settings.provider;
    let is_local =
        match state.services.get(&provider).and_then(|service| service.active_instance.as_ref()) {
            Some(instance) => *instance.driver_or_issuer == *LOCAL_DRIVER,
            // Without an active instance, the driver is guessed from the service's name.
            None => state.principals.get(provider).is_some_and(|it| *it.name == *LOCAL_DRIVER),
        };
    let settings = &state.pools.get(pool_id).filter(|_| !is_local)?.settings;
    let volumes = settings.volumes.iter().flatten().map(|mount| &mount.path);
    let paths = volumes.chain(settings.required_mounts.iter().flatten());
    Some(paths.map(|path| Box::from(&**path)).collect())
}

/// Adds the [`shared_paths`] of a node's pool, if the pool has created the node.
pub(crate) fn with_shared_paths(launch: LaunchSpec, state: &State, node: NodeId) -> LaunchSpec {
    let node = state.nodes.get(node).filter(|node| node.machine.is_some());
    LaunchSpec { vm_shared_paths: node.and_then(|node| shared_paths(state, node.pool)), ..launch }
}

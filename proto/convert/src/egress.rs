//! The network restrictions of an assignment.

use std::collections::BTreeSet;
use yard_common::id::NodeId;
use yard_core::command::Interface;
use yard_core::state::State;
use yard_proto::internal::Egress;

/// Returns the network restrictions of `node`'s pool, or `None` if it has none. All known IP
/// addresses of the gang's nodes are exempt from the restrictions.
pub(crate) fn egress_restrictions(state: &State, node: NodeId, gang: &[NodeId]) -> Option<Egress> {
    let egress_policy = state.pools.get(state.nodes.get(node)?.pool)?.settings.networks.clone()?;
    let mut addresses = BTreeSet::new();
    for inventory in gang.iter().filter_map(|id| Some(&state.nodes.get(*id)?.inventory)) {
        let interfaces =
            inventory.capabilities.iter().flatten().filter_map(Interface::from_capability);
        let interface_addresses = interfaces.map(|interface| interface.address);
        addresses.extend(interface_addresses.chain(inventory.address.parse().ok()));
    }
    let gang_addresses = addresses.iter().map(ToString::to_string).collect();
    Some(Egress { allow: egress_policy.allow, deny: egress_policy.deny, gang_addresses })
}

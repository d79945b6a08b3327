//! The network restrictions of an assignment.

use std::collections::BTreeSet;
use yard_common::id::NodeId;
use yard_core::launch::Interface;
use yard_core::state::State;
use yard_proto::internal::Egress;

/// The restrictions of a node's pool, with every known address of the gang.
pub(crate) fn of_assignment(state: &State, node: NodeId, gang: &[NodeId]) -> Option<Egress> {
    let policy = state.pools.get(state.nodes.get(node)?.pool)?.set.networks.clone()?;
    let mut addresses = BTreeSet::new();
    for facts in gang.iter().filter_map(|id| Some(&state.nodes.get(*id)?.facts)) {
        let interfaces = facts.capabilities.iter().flatten().filter_map(Interface::read);
        addresses.extend(interfaces.map(|it| it.address).chain(facts.address.parse().ok()));
    }
    let gang = addresses.iter().map(ToString::to_string).collect();
    Some(Egress { allow: policy.allow, deny: policy.deny, gang })
}

//! Topology domains: the nodes that share a value of a level's label. Part of the cache.

use crate::free_nodes::NodeSlot;
use crate::node_map::NodeMap;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::NodeId;
use yard_core::fit;
use yard_core::limits::TOPOLOGY_LEVELS_MAX;
use yard_core::state::State;

/// A node's domain on each level, tightest first.
type Domains = [Option<usize>; TOPOLOGY_LEVELS_MAX];

/// A topology domain, such as a rack.
#[derive(Clone, Debug, Default)]
pub(crate) struct Domain {
    pub(crate) level: usize,
    pub(crate) name: Box<str>,
    pub(crate) members: BTreeSet<NodeId>,
    /// The [`kind_bit`] of every node that has been a member.
    pub(crate) kinds: u64,
    /// The members' total free GPU parts.
    pub(crate) gpu_parts: u64,
    pub(crate) cpu_milli: u64,
}

/// A kind's bit in a mask of kinds. Kinds share bits, so the mask may have false positives.
pub(crate) fn kind_bit(kind: usize) -> u64 {
    1 << (kind % 64)
}

/// The domains of all schedulable nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    pub(crate) domains: Vec<Domain>,
    by_name: [BTreeMap<Box<str>, usize>; TOPOLOGY_LEVELS_MAX],
    of_node: NodeMap<Domains>,
}

impl Topology {
    pub(crate) fn domains_of(&self, id: NodeId) -> Domains {
        self.of_node.get(id).copied().unwrap_or_default()
    }

    /// The names of a node's domains, widest first. Ranks are sorted by them.
    pub(crate) fn path(&self, id: NodeId) -> [Option<&str>; TOPOLOGY_LEVELS_MAX] {
        let mut path = self.domains_of(id).map(|index| Some(&*self.domains[index?].name));
        path.reverse();
        path
    }

    /// Updates the domains after a change of a node's slot or labels.
    pub(crate) fn update(
        &mut self,
        view: &State,
        id: NodeId,
        before: Option<NodeSlot>,
        after: Option<NodeSlot>,
    ) {
        for (index, slot) in self.domains_of(id).into_iter().filter_map(|index| index.zip(before)) {
            let domain = &mut self.domains[index];
            domain.members.remove(&id);
            domain.gpu_parts -= slot.free.gpu_parts;
            domain.cpu_milli = domain.cpu_milli.wrapping_sub(slot.free.cpu_milli);
        }
        let mut own = Domains::default();
        for (level, label) in view.sharing.settings.topology.iter().enumerate() {
            let Some(slot) = after else { break };
            let Some(name) = fit::label_of(&view.nodes[id], label) else { continue };
            let index = self.by_name[level].get(name).copied().unwrap_or(self.domains.len());
            if index == self.domains.len() {
                self.by_name[level].insert(name.into(), index);
                self.domains.push(Domain { level, name: name.into(), ..Domain::default() });
            }
            let domain = &mut self.domains[index];
            domain.members.insert(id);
            domain.kinds |= kind_bit(slot.kind);
            domain.gpu_parts += slot.free.gpu_parts;
            domain.cpu_milli = domain.cpu_milli.wrapping_add(slot.free.cpu_milli);
            own[level] = Some(index);
        }
        if own != self.domains_of(id) {
            self.of_node.set(id, Some(own));
        }
    }
}

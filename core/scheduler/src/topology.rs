//! Topology domains: the nodes that have the same value for the label of a topology level, such as
//! `rack`. They are part of the scheduler's cache.
//!
//! Nodes of one *kind* have the same pool, zone and GPUs, among other properties: see `node_index`.

use crate::node_index::IndexedNode;
use crate::node_map::NodeMap;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::NodeId;
use yard_core::fit;
use yard_core::limits::TOPOLOGY_LEVELS_MAX;
use yard_core::state::State;

/// The index of a node's domain on each level, starting with the level of the smallest domains.
type DomainIndexes = [Option<usize>; TOPOLOGY_LEVELS_MAX];

/// A topology domain, such as a rack.
#[derive(Clone, Debug, Default)]
pub(crate) struct Domain {
    /// The index of the domain's level; level 0 has the smallest domains.
    pub(crate) level_index: usize,
    /// The label's value.
    pub(crate) name: Box<str>,
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The union of the [`kind_bit`]s of all nodes that have ever been in the domain. The search
    /// for a placement skips the domain if the mask has no kind that suits the gang.
    pub(crate) kind_mask: u64,
    /// The total free GPUs of the nodes, in ten-thousandths of a GPU.
    pub(crate) free_gpu_parts: u64,
    /// The total free CPUs of the nodes, in thousandths. The sum wraps on overflow.
    pub(crate) free_cpu_milli: u64,
}

/// The bit of a node kind in a mask of kinds. Several kinds may map to one bit, so a set bit does
/// not prove that a particular kind is present.
pub(crate) fn kind_bit(kind_index: usize) -> u64 {
    1 << (kind_index % 64)
}

/// The domains of all schedulable nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    pub(crate) domains: Vec<Domain>,
    /// For each level, the indexes into `domains` by domain name.
    indexes_by_name: [BTreeMap<Box<str>, usize>; TOPOLOGY_LEVELS_MAX],
    indexes_by_node: NodeMap<DomainIndexes>,
}

impl Topology {
    pub(crate) fn domain_indexes_of(&self, node_id: NodeId) -> DomainIndexes {
        self.indexes_by_node.get(node_id).copied().unwrap_or_default()
    }

    /// The names of a node's domains, the largest domain first. A gang's nodes are sorted by these
    /// names before their ranks are numbered.
    pub(crate) fn domain_path(&self, node_id: NodeId) -> [Option<&str>; TOPOLOGY_LEVELS_MAX] {
        let mut path =
            self.domain_indexes_of(node_id).map(|index| Some(&*self.domains[index?].name));
        path.reverse();
        path
    }

    /// Updates the domains after a change of a node's labels or of its entry in the node index.
    pub(crate) fn update(
        &mut self,
        state: &State,
        node_id: NodeId,
        old_entry: Option<IndexedNode>,
        new_entry: Option<IndexedNode>,
    ) {
        for (domain_index, entry) in self
            .domain_indexes_of(node_id)
            .into_iter()
            .filter_map(|domain_index| domain_index.zip(old_entry))
        {
            let domain = &mut self.domains[domain_index];
            domain.nodes.remove(&node_id);
            domain.free_gpu_parts -= entry.free_key.gpu_parts;
            domain.free_cpu_milli = domain.free_cpu_milli.wrapping_sub(entry.free_key.cpu_milli);
        }
        let mut new_indexes = DomainIndexes::default();
        for (level_index, label) in state.sharing.settings.topology_labels.iter().enumerate() {
            let Some(entry) = new_entry else { break };
            let Some(name) = fit::label_value(&state.nodes[node_id], label) else { continue };
            let domain_index =
                self.indexes_by_name[level_index].get(name).copied().unwrap_or(self.domains.len());
            if domain_index == self.domains.len() {
                self.indexes_by_name[level_index].insert(name.into(), domain_index);
                self.domains.push(Domain { level_index, name: name.into(), ..Domain::default() });
            }
            let domain = &mut self.domains[domain_index];
            domain.nodes.insert(node_id);
            domain.kind_mask |= kind_bit(entry.kind_index);
            domain.free_gpu_parts += entry.free_key.gpu_parts;
            domain.free_cpu_milli = domain.free_cpu_milli.wrapping_add(entry.free_key.cpu_milli);
            new_indexes[level_index] = Some(domain_index);
        }
        if new_indexes != self.domain_indexes_of(node_id) {
            self.indexes_by_node.set(node_id, Some(new_indexes));
        }
    }
}

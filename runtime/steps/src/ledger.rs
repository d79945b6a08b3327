//! The resources that a job's steps hold, and the choice of nodes for a new step. No I/O.
//!
//! A node is identified by its *node rank*: its position among the job's nodes, from 0. A *rank*
//! alone is a process.

use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use thiserror::Error;
use yard_common::limits::RANKS_PER_NODE_MAX;

/// Amounts of resources on one node: those that the job has there, or that a step reserves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeResources {
    /// Whole CPUs.
    #[n(0)]
    pub cpus: u32,
    /// GPUs.
    #[n(1)]
    pub gpus: u32,
    /// Memory.
    #[n(2)]
    pub memory_bytes: u64,
}

/// What a step needs on one of its nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeDemand {
    /// The number of ranks.
    #[n(0)]
    pub rank_count: u32,
    /// The resources that no other step may reserve meanwhile. An amount of 0 reserves nothing.
    #[n(1)]
    pub reserved: NodeResources,
}

/// What a step needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Demand {
    /// One entry per node, the largest first.
    #[n(0)]
    pub nodes: Vec<NodeDemand>,
    /// The node ranks that the step must use.
    #[n(1)]
    pub required_nodes: Vec<u32>,
    /// The node ranks that the step must not use.
    #[n(2)]
    pub excluded_nodes: Vec<u32>,
}

/// A step's resources on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StepReservation {
    /// The node rank in the job.
    #[n(0)]
    pub node: u32,
    /// The number of ranks.
    #[n(1)]
    pub rank_count: u32,
    /// The positions of the reserved CPUs among the job's CPUs on the node.
    #[n(2)]
    pub cpus: Vec<u32>,
    /// The positions of the reserved GPUs among the job's GPUs on the node.
    #[n(3)]
    pub gpus: Vec<u32>,
    /// The reserved memory.
    #[n(4)]
    pub memory_bytes: u64,
}

/// Why a step could not run even if it were the job's only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Unsatisfiable {
    /// The job has too few nodes that the step may use.
    #[error("the step needs {needed} nodes, and may use {usable} of the job's")]
    Nodes {
        /// The step's nodes.
        needed: usize,
        /// The job's nodes that are not excluded.
        usable: usize,
    },
    /// `Demand::required_nodes` lists more nodes than the step uses, or a node that is excluded or
    /// not in the job.
    #[error("the step's nodes contradict each other, or do not belong to the job")]
    NodeSelection,
    /// The number of ranks on a node is out of range.
    #[error("the step has {0} ranks on a node; expected 1 to {RANKS_PER_NODE_MAX}")]
    Ranks(u32),
    /// The job has too little of a resource.
    #[error("the step needs {needed} {unit} per node, and the job has {available}")]
    Resource {
        /// The unit of the amounts.
        unit: &'static str,
        /// The step's amount.
        needed: u64,
        /// The job's amount.
        available: u64,
    },
}

/// The free resources of a job's nodes.
#[derive(Clone, Debug)]
pub struct Ledger {
    capacity: NodeResources,
    nodes: Vec<FreeResources>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct FreeResources {
    cpus: BTreeSet<u32>,
    gpus: BTreeSet<u32>,
    memory_bytes: u64,
    /// The number of steps that use the node.
    step_count: u32,
}

impl Ledger {
    /// A ledger in which all resources are free. Each node has the same `capacity`.
    #[must_use]
    pub fn new(node_count: usize, capacity: NodeResources) -> Ledger {
        let idle_node = FreeResources {
            cpus: (0..capacity.cpus).collect(),
            gpus: (0..capacity.gpus).collect(),
            memory_bytes: capacity.memory_bytes,
            step_count: 0,
        };
        Ledger { capacity, nodes: vec![idle_node; node_count] }
    }

    /// Checks that [`Ledger::reserve`] would grant a demand if no other step were running.
    ///
    /// # Errors
    /// If it would not.
    pub fn check(&self, demand: &Demand) -> Result<(), Unsatisfiable> {
        let usable_nodes = self.usable_nodes(demand);
        if demand.nodes.is_empty() || demand.nodes.len() > usable_nodes.len() {
            return Err(Unsatisfiable::Nodes {
                needed: demand.nodes.len(),
                usable: usable_nodes.len(),
            });
        }
        let required_nodes: BTreeSet<u32> = demand.required_nodes.iter().copied().collect();
        if required_nodes.len() > demand.nodes.len() || !required_nodes.is_subset(&usable_nodes) {
            return Err(Unsatisfiable::NodeSelection);
        }
        for NodeDemand { rank_count, reserved } in &demand.nodes {
            if !(1..=RANKS_PER_NODE_MAX).contains(rank_count) {
                return Err(Unsatisfiable::Ranks(*rank_count));
            }
            for (unit, needed, available) in [
                ("CPUs", reserved.cpus.into(), self.capacity.cpus.into()),
                ("GPUs", reserved.gpus.into(), self.capacity.gpus.into()),
                ("bytes of memory", reserved.memory_bytes, self.capacity.memory_bytes),
            ] {
                if needed > available {
                    return Err(Unsatisfiable::Resource { unit, needed, available });
                }
            }
        }
        Ok(())
    }

    /// Reserves the resources of a demand that has passed [`Ledger::check`]. Chooses the required
    /// nodes first, and then those with the fewest steps. Returns `None`, and reserves nothing,
    /// while other steps hold the needed resources.
    pub fn reserve(&mut self, demand: &Demand) -> Option<Vec<StepReservation>> {
        let required_nodes: BTreeSet<u32> = demand.required_nodes.iter().copied().collect();
        let mut candidates = Vec::from_iter(self.usable_nodes(demand));
        candidates.sort_by_key(|node| {
            (!required_nodes.contains(node), self.nodes[*node as usize].step_count)
        });
        let mut shares = Vec::new();
        for node_demand in &demand.nodes {
            let fits = |node: &u32| self.nodes[*node as usize].has(node_demand.reserved);
            let node = candidates.remove(candidates.iter().position(fits)?);
            shares.push(self.nodes[node as usize].choose_first_free(node, node_demand));
        }
        if candidates.iter().any(|node| required_nodes.contains(node)) {
            return None;
        }
        shares.sort_by_key(|share| share.node);
        for share in &shares {
            self.nodes[share.node as usize].take(share);
        }
        Some(shares)
    }

    /// Frees the resources that [`Ledger::reserve`] has returned.
    pub fn release(&mut self, shares: &[StepReservation]) {
        for share in shares {
            let free = &mut self.nodes[share.node as usize];
            free.cpus.extend(&share.cpus);
            free.gpus.extend(&share.gpus);
            free.memory_bytes += share.memory_bytes;
            free.step_count -= 1;
        }
    }

    fn usable_nodes(&self, demand: &Demand) -> BTreeSet<u32> {
        let mut nodes: BTreeSet<u32> = (0..self.nodes.len() as u32).collect();
        for node in &demand.excluded_nodes {
            nodes.remove(node);
        }
        nodes
    }
}

impl FreeResources {
    fn has(&self, amounts: NodeResources) -> bool {
        self.cpus.len() >= amounts.cpus as usize
            && self.gpus.len() >= amounts.gpus as usize
            && self.memory_bytes >= amounts.memory_bytes
    }

    /// Chooses the first free CPUs and GPUs for `demand`, without reserving them yet.
    fn choose_first_free(&self, node: u32, demand: &NodeDemand) -> StepReservation {
        StepReservation {
            node,
            rank_count: demand.rank_count,
            cpus: self.cpus.iter().copied().take(demand.reserved.cpus as usize).collect(),
            gpus: self.gpus.iter().copied().take(demand.reserved.gpus as usize).collect(),
            memory_bytes: demand.reserved.memory_bytes,
        }
    }

    fn take(&mut self, share: &StepReservation) {
        self.cpus.retain(|cpu| !share.cpus.contains(cpu));
        self.gpus.retain(|gpu| !share.gpus.contains(gpu));
        self.memory_bytes -= share.memory_bytes;
        self.step_count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger() -> Ledger {
        Ledger::new(2, NodeResources { cpus: 3, gpus: 2, memory_bytes: 100 })
    }

    fn demand(cpus_by_node: &[u32]) -> Demand {
        let node_demand = |cpus: &u32| NodeDemand {
            rank_count: 1,
            reserved: NodeResources { cpus: *cpus, ..NodeResources::default() },
        };
        Demand { nodes: cpus_by_node.iter().map(node_demand).collect(), ..Demand::default() }
    }

    fn cpus_by_node(shares: &[StepReservation]) -> Vec<(u32, &[u32])> {
        shares.iter().map(|share| (share.node, &share.cpus[..])).collect()
    }

    #[test]
    fn steps_spread_over_idle_nodes_and_never_share_a_reserved_cpu() {
        let mut ledger = ledger();
        let first = ledger.reserve(&demand(&[2])).unwrap();
        let second = ledger.reserve(&demand(&[2])).unwrap();
        assert_eq!(cpus_by_node(&first), [(0, &[0, 1][..])]);
        assert_eq!(cpus_by_node(&second), [(1, &[0, 1][..])]);
        assert_eq!(ledger.reserve(&demand(&[2])), None);
        assert_eq!(cpus_by_node(&ledger.reserve(&demand(&[1])).unwrap()), [(0, &[2][..])]);
        assert!(ledger.reserve(&demand(&[0, 0])).is_some(), "a step may reserve nothing");
        ledger.release(&second);
        assert_eq!(ledger.reserve(&demand(&[2])), Some(second));
    }

    #[test]
    fn uneven_steps_fill_each_others_gaps() {
        let mut ledger = ledger();
        ledger.reserve(&demand(&[2, 1])).unwrap();
        let shares = ledger.reserve(&demand(&[2, 1])).unwrap();
        assert_eq!(cpus_by_node(&shares), [(0, &[2][..]), (1, &[1, 2][..])]);
    }

    #[test]
    fn a_step_waits_for_its_required_node_even_if_another_is_idle() {
        let mut ledger = ledger();
        let on_second_node = Demand { required_nodes: vec![1], ..demand(&[3]) };
        assert_eq!(ledger.reserve(&on_second_node).unwrap()[0].node, 1);
        let before = ledger.nodes.clone();
        assert_eq!(ledger.reserve(&on_second_node), None);
        assert_eq!(ledger.nodes, before);
    }

    #[test]
    fn a_demand_that_can_never_be_granted_is_refused() {
        let too_many_ranks =
            NodeDemand { rank_count: RANKS_PER_NODE_MAX + 1, ..Default::default() };
        for (demand, message) in [
            (demand(&[1, 1, 1]), "needs 3 nodes, and may use 2"),
            (Demand { excluded_nodes: vec![0], ..demand(&[1, 1]) }, "may use 1"),
            (Demand { required_nodes: vec![2], ..demand(&[1]) }, "do not belong"),
            (Demand { required_nodes: vec![0, 1], ..demand(&[1]) }, "contradict"),
            (demand(&[4]), "needs 4 CPUs per node, and the job has 3"),
            (Demand { nodes: vec![too_many_ranks], ..Demand::default() }, "1025 ranks"),
        ] {
            let error = ledger().check(&demand).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        assert_eq!(ledger().check(&demand(&[3, 3])), Ok(()));
    }
}

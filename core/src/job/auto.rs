//! Resolves `auto` CPUs and memory to a fraction of a node that could run the job. They are
//! resolved for each [`Group`]: the nodes of a gang that have the same role and resources.

use super::{Group, RequestedAmount};
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::gpu::{GpuDevice, GpuQuantity, WHOLE_GPU_PARTS};

/// `auto` amounts exclude 1/16 of a node, as headroom for small jobs and the system. Without it, a
/// running one-CPU job would block a job that requests all GPUs, and so all CPUs, of the node.
const HEADROOM_DIVISOR: u64 = 16;

/// The size of a class of similar nodes in a pool. `auto` amounts are a fraction of such a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeSize {
    /// The number of GPUs per node, healthy or not.
    #[n(0)]
    pub gpu_count: u32,
    /// The node's first GPU, which represents all of its GPUs. Its UUID is empty and it is marked
    /// healthy, so that similar nodes compare equal.
    #[n(1)]
    pub first_gpu: Option<GpuDevice>,
    /// The CPUs per node, and the smallest memory and disk of any node in the class.
    #[n(2)]
    pub amounts: Amounts,
}

impl NodeSize {
    fn from_node(amounts: &Amounts, devices: &[GpuDevice]) -> NodeSize {
        let without_uuid_and_health =
            |device: &GpuDevice| GpuDevice { uuid: String::new(), healthy: true, ..device.clone() };
        NodeSize {
            gpu_count: devices.len() as u32,
            first_gpu: devices.first().map(without_uuid_and_health),
            amounts: *amounts,
        }
    }

    /// The properties in which all nodes of a class are equal.
    fn class_key(&self) -> (u32, u64, &Option<GpuDevice>) {
        (self.gpu_count, self.amounts.cpu_milli, &self.first_gpu)
    }

    /// Adds a node to `sizes`, the sorted list of its pool's node sizes. The node joins an existing
    /// class, or starts a new one.
    pub fn add_node(sizes: &mut Vec<NodeSize>, amounts: &Amounts, devices: &[GpuDevice]) {
        let new_size = NodeSize::from_node(amounts, devices);
        match sizes.binary_search_by(|size| size.class_key().cmp(&new_size.class_key())) {
            Ok(index) => {
                sizes[index].amounts = Amounts::min(&sizes[index].amounts, &new_size.amounts);
            }
            Err(index) => sizes.insert(index, new_size),
        }
    }

    /// Whether an empty node of this size could run one assignment of the group.
    pub(crate) fn could_run(&self, group: &Group) -> bool {
        let gpus_needed = match group.gpus.count {
            GpuQuantity::None => 0,
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => u32::from(count),
            GpuQuantity::Part(_) => 1,
        };
        let gpu_matches =
            gpus_needed == 0 || self.first_gpu.as_ref().is_some_and(|gpu| group.gpus.accepts(gpu));
        let fits = |request: RequestedAmount, amount: u64| match request {
            RequestedAmount::Auto => true,
            RequestedAmount::Exactly(requested) => requested <= amount,
        };
        gpu_matches
            && gpus_needed <= self.gpu_count
            && fits(group.effective_cpu_request(), self.amounts.cpu_milli)
            && fits(group.memory, self.amounts.memory_bytes)
    }
}

/// The smallest node of a pool. Below the feature level `NODE_FAULTS`, `auto` amounts are a
/// fraction of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SmallestNode {
    /// The smallest CPU, memory and disk of any node of the pool, each taken separately.
    #[n(0)]
    pub amounts: Amounts,
    /// Smallest number of GPU devices of any node of the pool that has GPUs.
    #[n(1)]
    pub gpu_count: u32,
}

impl SmallestNode {
    /// The smallest node after a node with these amounts and GPUs is added to the pool. `smallest`
    /// is `None` for a pool without nodes.
    #[must_use]
    pub fn including_node(
        smallest: Option<SmallestNode>,
        amounts: &Amounts,
        gpu_count: u32,
    ) -> SmallestNode {
        let Some(smallest) = smallest else { return SmallestNode { amounts: *amounts, gpu_count } };
        let gpu_count = match (smallest.gpu_count, gpu_count) {
            (0, new_count) => new_count,
            (old_count, 0) => old_count,
            (old_count, new_count) => old_count.min(new_count),
        };
        SmallestNode { amounts: Amounts::min(&smallest.amounts, amounts), gpu_count }
    }
}

impl Group {
    /// The CPU request. For a group without GPUs, `auto` becomes one CPU per rank, whatever the
    /// size of the node.
    fn effective_cpu_request(&self) -> RequestedAmount {
        match self.cpus {
            RequestedAmount::Auto if self.gpus.parts() == 0 => {
                RequestedAmount::Exactly(u64::from(self.ranks_per_node) * 1000)
            }
            requested => requested,
        }
    }

    /// The CPU, memory and disk that the group is allocated per node, in a pool with these node
    /// sizes. The amounts are the same on all nodes, so a job's behavior does not depend on its
    /// node.
    ///
    /// With GPUs, a group that requests a fraction of a node's GPUs gets the same fraction of its
    /// CPUs and memory. The result is the smallest such amount among the nodes that could run the
    /// group. The CPUs are rounded down to a whole number unless they are below one, since a
    /// fraction of a CPU is a time slice on shared CPUs. Without GPUs, `auto` is one CPU per rank,
    /// and the same fraction of the node's memory as of its CPUs.
    #[must_use]
    pub fn auto_amounts(&self, sizes: &[NodeSize]) -> Amounts {
        let eligible_sizes = sizes.iter().filter(|size| size.could_run(self));
        let smallest_eligible = eligible_sizes
            .map(|size| self.amounts_on(size))
            .reduce(|left, right| Amounts::min(&left, &right));
        // If no node could run the group, these amounts only appear in the explanation for the
        // user.
        let smallest_overall = || {
            sizes
                .iter()
                .map(|size| self.amounts_on(size))
                .reduce(|left, right| Amounts::min(&left, &right))
        };
        let without_nodes =
            || self.amounts_on(&NodeSize { gpu_count: 0, first_gpu: None, amounts: Amounts::ZERO });
        smallest_eligible.or_else(smallest_overall).unwrap_or_else(without_nodes)
    }

    /// The group's amounts on a node of this size.
    fn amounts_on(&self, size: &NodeSize) -> Amounts {
        let gpu_parts = self.gpus.parts();
        let node_gpu_parts = u64::from(size.gpu_count) * u64::from(WHOLE_GPU_PARTS);
        let without_headroom = |amount: u64| amount - amount / HEADROOM_DIVISOR;
        let cpu_milli = match self.effective_cpu_request() {
            RequestedAmount::Exactly(milli) => milli,
            RequestedAmount::Auto => {
                let milli = fraction_of(
                    without_headroom(size.amounts.cpu_milli),
                    gpu_parts,
                    node_gpu_parts,
                );
                if milli < 1_000 { milli.max(1) } else { milli - milli % 1_000 }
            }
        };
        let usable_memory = without_headroom(size.amounts.memory_bytes);
        let memory_bytes = match self.memory {
            RequestedAmount::Exactly(bytes) => bytes,
            RequestedAmount::Auto if gpu_parts > 0 => {
                fraction_of(usable_memory, gpu_parts, node_gpu_parts)
            }
            RequestedAmount::Auto => fraction_of(usable_memory, cpu_milli, size.amounts.cpu_milli),
        };
        Amounts { cpu_milli, memory_bytes, disk_bytes: self.disk.0 }
    }

    /// Like [`Group::auto_amounts`], for clusters below the feature level `NODE_FAULTS`: a fraction
    /// of the pool's smallest node, without headroom.
    #[must_use]
    pub fn legacy_auto_amounts(&self, smallest: &SmallestNode) -> Amounts {
        let gpu_parts = self.gpus.parts();
        let node_gpu_parts = u64::from(smallest.gpu_count) * u64::from(WHOLE_GPU_PARTS);
        let cpu_milli = match self.effective_cpu_request() {
            RequestedAmount::Exactly(milli) => milli,
            RequestedAmount::Auto => {
                fraction_of(smallest.amounts.cpu_milli, gpu_parts, node_gpu_parts).max(1)
            }
        };
        let memory_bytes = match self.memory {
            RequestedAmount::Exactly(bytes) => bytes,
            RequestedAmount::Auto if gpu_parts > 0 => {
                fraction_of(smallest.amounts.memory_bytes, gpu_parts, node_gpu_parts)
            }
            RequestedAmount::Auto => {
                fraction_of(smallest.amounts.memory_bytes, cpu_milli, smallest.amounts.cpu_milli)
            }
        };
        Amounts { cpu_milli, memory_bytes, disk_bytes: self.disk.0 }
    }
}

/// `amount * numerator / denominator`, rounded down, but at most `amount`.
fn fraction_of(amount: u64, numerator: u64, denominator: u64) -> u64 {
    let numerator = u128::from(numerator.min(denominator));
    let denominator = u128::from(denominator.max(1));
    u64::try_from(u128::from(amount) * numerator / denominator).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::Bytes;
    use yard_common::gpu::GpuRequest;

    const GIB: u64 = 1 << 30;

    fn amounts(cpus: u64, memory_gib: u64) -> Amounts {
        Amounts { cpu_milli: cpus * 1_000, memory_bytes: memory_gib * GIB, disk_bytes: 0 }
    }

    fn node_size(gpu_count: u32, model: &str, cpus: u64, memory_gib: u64) -> NodeSize {
        let gpu = GpuDevice {
            uuid: String::new(),
            model: model.into(),
            memory: Bytes(80 * GIB),
            mig: None,
            healthy: true,
        };
        NodeSize {
            gpu_count,
            first_gpu: (gpu_count > 0).then_some(gpu),
            amounts: amounts(cpus, memory_gib),
        }
    }

    fn group(gpus: GpuQuantity, cpus: RequestedAmount, memory: RequestedAmount) -> Group {
        Group {
            name: "main".into(),
            nodes_min: 1,
            nodes_max: 1,
            ranks_per_node: 2,
            cpus,
            memory,
            disk: Bytes(0),
            gpus: GpuRequest { count: gpus, ..GpuRequest::NONE },
        }
    }

    fn auto_group(gpus: GpuQuantity) -> Group {
        group(gpus, RequestedAmount::Auto, RequestedAmount::Auto)
    }

    #[test]
    fn auto_is_proportional_to_gpus_and_leaves_headroom() {
        let sizes = [node_size(8, "h100", 96, 960)];
        let amounts_for = |gpus| auto_group(gpus).auto_amounts(&sizes);
        assert_eq!(amounts_for(GpuQuantity::Whole(2)), amounts(22, 225));
        // A one-CPU job fits next to a job that takes every GPU.
        assert_eq!(amounts_for(GpuQuantity::Whole(8)), amounts(90, 900));
        let half_gpu_amounts = Amounts { memory_bytes: 56 * GIB + GIB / 4, ..amounts(5, 0) };
        assert_eq!(amounts_for(GpuQuantity::Part(5_000)), half_gpu_amounts);
        // Less than one CPU is not rounded.
        let few_cpus = [node_size(8, "t4", 4, 64)];
        assert_eq!(auto_group(GpuQuantity::Whole(1)).auto_amounts(&few_cpus).cpu_milli, 468);
    }

    #[test]
    fn nodes_that_cannot_run_the_group_are_ignored() {
        let cpu_only = node_size(0, "", 4, 8);
        let workstation = node_size(1, "h100", 8, 64);
        let h100_server = node_size(8, "h100", 192, 2_048);
        let a100_server = node_size(8, "a100", 96, 1_024);
        let sizes = [cpu_only, workstation, a100_server, h100_server];
        assert_eq!(auto_group(GpuQuantity::Whole(8)).auto_amounts(&sizes), amounts(90, 960));
        let mut h100_only = auto_group(GpuQuantity::Whole(4));
        h100_only.gpus.models = vec!["h100".into()];
        assert_eq!(h100_only.auto_amounts(&sizes), amounts(90, 960));
        // If a group also fits the workstation, it gets the workstation's smaller amounts on every
        // node.
        assert_eq!(auto_group(GpuQuantity::Whole(1)).auto_amounts(&sizes), amounts(7, 60));
        let many_cpus =
            group(GpuQuantity::None, RequestedAmount::Exactly(96_000), RequestedAmount::Auto);
        assert_eq!(many_cpus.auto_amounts(&sizes), amounts(96, 960));
        let oversized_group = auto_group(GpuQuantity::Whole(16));
        assert!(oversized_group.auto_amounts(&sizes).cpu_milli > 0);
    }

    #[test]
    fn auto_without_gpus_is_one_cpu_per_rank() {
        let sizes = [node_size(8, "h100", 96, 1_024)];
        assert_eq!(auto_group(GpuQuantity::None).auto_amounts(&sizes), amounts(2, 20));
        assert_eq!(auto_group(GpuQuantity::None).auto_amounts(&[]).cpu_milli, 2_000);
    }

    #[test]
    fn similar_nodes_have_one_size() {
        let mut sizes = Vec::new();
        for memory_gib in [64, 63, 65] {
            NodeSize::add_node(&mut sizes, &amounts(8, memory_gib), &[]);
        }
        assert_eq!(sizes, [node_size(0, "", 8, 63)]);
    }

    #[test]
    fn legacy_auto_is_a_fraction_of_the_smallest_node() {
        let smallest = SmallestNode { amounts: amounts(96, 960), gpu_count: 8 };
        let amounts_for = |gpus| auto_group(gpus).legacy_auto_amounts(&smallest);
        assert_eq!(amounts_for(GpuQuantity::Whole(2)), amounts(24, 240));
        assert_eq!(amounts_for(GpuQuantity::Part(5_000)), amounts(6, 60));
        assert_eq!(amounts_for(GpuQuantity::None), amounts(2, 20));
        let in_empty_pool =
            auto_group(GpuQuantity::Whole(2)).legacy_auto_amounts(&SmallestNode::default());
        assert_eq!((in_empty_pool.cpu_milli, in_empty_pool.memory_bytes), (1, 0));
    }
}

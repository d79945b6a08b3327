//! How an attempt counts toward guarantees, fair share, and quotas on GPU models.
//!
//! GPUs are counted in *parts*, ten-thousandths of a GPU. A *named* GPU model is one that has its
//! own guarantee or quota. Each named model has a [`GpuModelSlot`], so that the usage by model fits
//! into a small array.

use crate::command::QueueConfig;
use crate::fit::granted_gpu_model;
use crate::job::{Group, NodeSize, RequestedAmount, TaskShape};
use crate::limits::NAMED_GPU_MODELS_MAX;
use crate::state::{Assignment, Job, Pool, QuotaUsage, State};
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::gpu::WHOLE_GPU_PARTS;

/// The index of a named GPU model in [`super::Sharing::gpu_models`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct GpuModelSlot(#[n(0)] pub u8);

/// GPU parts for each named model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct PartsByModel(#[n(0)] [u32; NAMED_GPU_MODELS_MAX]);

impl PartsByModel {
    /// The parts of one model.
    #[must_use]
    pub fn get(&self, slot: GpuModelSlot) -> u64 {
        self.0[usize::from(slot.0)].into()
    }

    /// The models with more than 0 parts.
    pub fn iter(&self) -> impl Iterator<Item = (GpuModelSlot, u64)> {
        let slots = (0u8..).map(GpuModelSlot);
        slots.zip(self.0).map(|(slot, parts)| (slot, parts.into())).filter(|(_, parts)| *parts > 0)
    }

    pub(crate) fn set(&mut self, slot: GpuModelSlot, parts: u64) {
        self.0[usize::from(slot.0)] = u32::try_from(parts).unwrap_or(u32::MAX);
    }

    fn combined(&self, other: &PartsByModel, combine: fn(u32, u32) -> u32) -> PartsByModel {
        PartsByModel(std::array::from_fn(|index| combine(self.0[index], other.0[index])))
    }
}

/// How an attempt's resources are counted. It is decided when the attempt is placed.
///
/// A job that takes one of a node's eight GPUs and half of its memory keeps others from using four
/// GPUs. A queue that charges the *largest share* counts it as four: the difference is `extra`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Charge {
    /// The model of the attempt's GPUs, if it is named.
    #[n(0)]
    pub gpu_model: Option<GpuModelSlot>,
    /// Whether the attempt does not count toward its workspace's guarantee.
    #[n(1)]
    pub is_outside_guarantee: bool,
    /// The amount that the attempt is charged in addition to its allocated resources.
    #[n(2)]
    pub extra: GpusAndCpus,
}

/// An amount of GPUs and CPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct GpusAndCpus {
    /// GPUs, in ten-thousandths.
    #[n(0)]
    pub gpu_parts: u64,
    /// CPUs, in thousandths.
    #[n(1)]
    pub cpu_milli: u64,
}

impl GpusAndCpus {
    fn combined(&self, other: &GpusAndCpus, combine: fn(u64, u64) -> u64) -> GpusAndCpus {
        GpusAndCpus {
            gpu_parts: combine(self.gpu_parts, other.gpu_parts),
            cpu_milli: combine(self.cpu_milli, other.cpu_milli),
        }
    }
}

/// The amounts in a [`QuotaUsage`] that follow from the [`Charge`]s of its attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ChargedUsage {
    /// The sum of [`Charge::extra`].
    #[n(0)]
    pub extra: GpusAndCpus,
    /// The usage, including `extra`, that does not count toward the guarantee.
    #[n(1)]
    pub outside_guarantee: GpusAndCpus,
    /// The allocated GPUs of each named model, which count toward quotas.
    #[n(2)]
    pub allocated_by_model: PartsByModel,
    /// The GPUs of each named model that count toward the guarantee, including `extra`.
    #[n(3)]
    pub toward_guarantee_by_model: PartsByModel,
}

impl ChargedUsage {
    pub(crate) fn is_zero(&self) -> bool {
        *self == ChargedUsage::default()
    }

    pub(crate) fn plus(&self, added: &ChargedUsage) -> ChargedUsage {
        self.combined(added, u64::saturating_add, u32::saturating_add)
    }

    pub(crate) fn minus(&self, removed: &ChargedUsage) -> ChargedUsage {
        self.combined(removed, u64::saturating_sub, u32::saturating_sub)
    }

    fn combined(
        &self,
        other: &ChargedUsage,
        combine: fn(u64, u64) -> u64,
        combine_parts: fn(u32, u32) -> u32,
    ) -> ChargedUsage {
        if other.is_zero() {
            return *self;
        }
        ChargedUsage {
            extra: self.extra.combined(&other.extra, combine),
            outside_guarantee: self.outside_guarantee.combined(&other.outside_guarantee, combine),
            allocated_by_model: self
                .allocated_by_model
                .combined(&other.allocated_by_model, combine_parts),
            toward_guarantee_by_model: self
                .toward_guarantee_by_model
                .combined(&other.toward_guarantee_by_model, combine_parts),
        }
    }
}

impl Charge {
    /// The charge as an allocation stores it: `None` for the default.
    pub(crate) fn stored(self) -> Option<Box<Charge>> {
        (self != Charge::default()).then(|| self.into())
    }

    /// Returns `usage` with its `charged` field derived from this charge. `usage` covers all or
    /// only some of an attempt's resources. The extra amount is added only if `usage.task_count` is
    /// above 0, so that it is counted once when an attempt's partial usages are summed.
    #[must_use]
    pub fn applied_to(&self, usage: QuotaUsage) -> QuotaUsage {
        if *self == Charge::default() {
            return usage;
        }
        let mut usage = QuotaUsage { charged: ChargedUsage::default(), ..usage };
        if usage.task_count > 0 {
            usage.charged.extra = self.extra;
        }
        let total = usage.charged_total();
        if self.is_outside_guarantee {
            usage.charged.outside_guarantee = total;
        }
        if let Some(slot) = self.gpu_model {
            usage.charged.allocated_by_model.set(slot, usage.gpu_parts);
            if !self.is_outside_guarantee {
                usage.charged.toward_guarantee_by_model.set(slot, total.gpu_parts);
            }
        }
        usage
    }
}

impl QuotaUsage {
    /// The GPUs and CPUs that count in fair share.
    #[must_use]
    pub fn charged_total(&self) -> GpusAndCpus {
        let allocated =
            GpusAndCpus { gpu_parts: self.gpu_parts, cpu_milli: self.amounts.cpu_milli };
        allocated.combined(&self.charged.extra, u64::saturating_add)
    }

    /// The GPUs and CPUs that count toward the guarantee.
    #[must_use]
    pub fn toward_guarantee(&self) -> GpusAndCpus {
        self.charged_total().combined(&self.charged.outside_guarantee, u64::saturating_sub)
    }
}

impl State {
    /// The charge of a gang in a queue. `node_count_of` maps the index of a group in `shape` to its
    /// number of nodes.
    pub fn charge_for(
        &self,
        queue: &QueueConfig,
        pool: &Pool,
        gpu_model: Option<&str>,
        shape: &TaskShape,
        node_count_of: impl Fn(usize) -> u64,
    ) -> Charge {
        let mut extra = GpusAndCpus::default();
        // An exclusive job is allocated all resources of its nodes anyway.
        if queue.rules().charges_largest_share && !shape.is_exclusive {
            for (group_index, group) in shape.groups.iter().enumerate() {
                let per_node = extra_per_node(pool, group, gpu_model);
                let on_all_nodes = |amount: u64| amount.saturating_mul(node_count_of(group_index));
                extra.gpu_parts = extra.gpu_parts.saturating_add(on_all_nodes(per_node.gpu_parts));
                extra.cpu_milli = extra.cpu_milli.saturating_add(on_all_nodes(per_node.cpu_milli));
            }
        }
        Charge {
            gpu_model: gpu_model.and_then(|model| self.sharing.gpu_model_slot(model)),
            is_outside_guarantee: !queue.counts_toward_guarantees(),
            extra,
        }
    }

    /// The charge of a job's gang with these assignments, whose nodes must exist.
    pub(crate) fn charge_of_gang(&self, job: &Job, assignments: &[Assignment]) -> Charge {
        let Some(first_assignment) = assignments.first() else { return Charge::default() };
        let node_count_of = |group_index| {
            let is_in_group =
                |assignment: &&Assignment| usize::from(assignment.group_index) == group_index;
            assignments.iter().filter(is_in_group).count() as u64
        };
        self.charge_for(
            &self.queues[job.queue].settings,
            &self.pools[self.nodes[first_assignment.node].pool],
            self.gpu_model_of(assignments),
            &job.compiled.shape,
            node_count_of,
        )
    }

    /// The GPU model of a gang; `None` if it has no GPUs.
    pub(crate) fn gpu_model_of(&self, assignments: &[Assignment]) -> Option<&str> {
        assignments.iter().find_map(|assignment| {
            granted_gpu_model(self.nodes.get(assignment.node)?, &assignment.gpus)
        })
    }
}

/// The extra charge of a group on one node. The group's largest share of the node is converted to
/// GPUs, and the GPUs that the group requests are subtracted. For a group without GPUs, the same is
/// done with CPUs. Like `auto` amounts, the result is the same on all nodes of a pool: the lowest
/// among the node sizes that can run the group.
fn extra_per_node(pool: &Pool, group: &Group, gpu_model: Option<&str>) -> GpusAndCpus {
    // `auto` amounts follow the group's share of a node's GPUs, or of its CPUs if it has no GPUs.
    // So a group that requests nothing else has no extra charge.
    let are_other_amounts_auto = group.memory == RequestedAmount::Auto
        && (group.cpus == RequestedAmount::Auto || group.gpus.parts() == 0)
        && group.disk.0 == 0;
    if are_other_amounts_auto {
        return GpusAndCpus::default();
    }
    let amounts = pool.per_node_amounts(group);
    let gpu_parts = group.gpus.parts();
    let has_model = |size: &NodeSize| {
        gpu_parts == 0 || size.first_gpu.as_ref().map(|gpu| gpu.model.as_str()) == gpu_model
    };
    let sizes = pool.node_sizes.iter().flatten();
    let sizes = sizes.filter(|size| size.could_run(group) && has_model(size));
    let lowest_share_of = |total_of: fn(&NodeSize) -> u64| {
        let shares = sizes.clone().map(|size| largest_share(&amounts, size, total_of(size)));
        shares.min().unwrap_or(0)
    };
    if gpu_parts > 0 {
        let share = lowest_share_of(|size| u64::from(size.gpu_count) * u64::from(WHOLE_GPU_PARTS));
        GpusAndCpus { gpu_parts: share.saturating_sub(gpu_parts), cpu_milli: 0 }
    } else {
        let share = lowest_share_of(|size| size.amounts.cpu_milli);
        GpusAndCpus { gpu_parts: 0, cpu_milli: share.saturating_sub(amounts.cpu_milli) }
    }
}

/// Finds the largest fraction that `amounts` takes of a node's CPUs, memory or disk, and returns
/// that fraction of `total`.
fn largest_share(amounts: &Amounts, size: &NodeSize, total: u64) -> u64 {
    let share = |amount: u64, capacity: u64| {
        let share = (u128::from(total) * u128::from(amount)).checked_div(capacity.into());
        share.map_or(0, |share| share.min(total.into()) as u64)
    };
    share(amounts.cpu_milli, size.amounts.cpu_milli)
        .max(share(amounts.memory_bytes, size.amounts.memory_bytes))
        .max(share(amounts.disk_bytes, size.amounts.disk_bytes))
}

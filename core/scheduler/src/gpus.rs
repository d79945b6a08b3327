//! Whether an assignment fits a node, and which of the node's GPUs it gets.

use yard_common::Amounts;
use yard_common::gpu::{GpuGrant, GpuQuantity, WHOLE_GPU_PARTS};
use yard_core::fit::{Demand, FreeResources};
use yard_core::state::Node;

/// A node, with the resources that are available on it.
#[derive(Clone, Copy)]
pub(crate) struct NodeAvailability<'r> {
    pub(crate) node: &'r Node,
    /// If set, replaces the free resources in the node's record.
    pub(crate) free_override: Option<&'r FreeResources>,
}

impl NodeAvailability<'_> {
    /// The free fraction of one GPU, in *parts*: ten-thousandths of a GPU.
    pub(crate) fn free_parts(&self, device_index: usize) -> u16 {
        match self.free_override {
            Some(free) => free.gpu_parts[device_index],
            None => self.node.free_parts(device_index),
        }
    }

    /// The GPUs that an assignment would get; `None` if the assignment does not fit. `model` is the
    /// gang's GPU model.
    pub(crate) fn choose_gpus(&self, demand: &Demand<'_>, model: Option<&str>) -> Option<GpuGrant> {
        let (free_amounts, is_idle) = match self.free_override {
            Some(free) => (free.amounts, free.is_idle),
            None => (self.node.free_amounts(), self.node.is_vacant()),
        };
        if !demand.amounts_on(self.node).fits_in(&free_amounts) || demand.is_exclusive && !is_idle {
            return None;
        }
        if demand.is_exclusive {
            yard_core::fit::check_fits_when_empty(demand, model, self.node).ok()?;
            return Some(GpuGrant::whole(
                self.node.grantable_devices().map(|(device_index, _)| device_index).collect(),
            ));
        }
        self.choose_free_gpus(demand, model)
    }

    /// Like [`NodeAvailability::choose_gpus`], but a request for whole GPUs gets the preferred ones
    /// first. `is_preferred` takes a device index.
    pub(crate) fn choose_gpus_preferring(
        &self,
        demand: &Demand<'_>,
        model: Option<&str>,
        is_preferred: impl Fn(usize) -> bool,
    ) -> Option<GpuGrant> {
        let grant = self.choose_gpus(demand, model)?;
        if demand.is_exclusive
            || grant.parts != WHOLE_GPU_PARTS
            || grant.devices.positions().all(&is_preferred)
        {
            return Some(grant);
        }
        let free_devices = self
            .matching_devices(demand, model)
            .filter(|device_index| self.free_parts(*device_index) == WHOLE_GPU_PARTS);
        let mut free_devices: Vec<usize> = free_devices.collect();
        free_devices.sort_by_key(|device_index| !is_preferred(*device_index));
        Some(GpuGrant::whole(free_devices.into_iter().take(grant.devices.len() as usize).collect()))
    }

    /// The indexes of the healthy GPUs that match `demand` and `model`, whether or not they are
    /// free.
    fn matching_devices(
        &self,
        demand: &Demand<'_>,
        model: Option<&str>,
    ) -> impl Iterator<Item = usize> {
        let matching_devices = self.node.grantable_devices().filter(move |(_, device)| {
            demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
        });
        matching_devices.map(|(device_index, _)| device_index)
    }

    /// Estimates how many assignments with this demand fit on the node. The estimate may be too
    /// high, because the free GPU parts are summed over all devices.
    pub(crate) fn estimate_fitting_assignments(
        &self,
        demand: &Demand<'_>,
        model: Option<&str>,
    ) -> u32 {
        if self.choose_gpus(demand, model).is_none() {
            return 0;
        }
        if demand.is_exclusive {
            return 1;
        }
        let free_amounts =
            self.free_override.map_or_else(|| self.node.free_amounts(), |free| free.amounts);
        let free_gpu_parts: u64 = self
            .node
            .grantable_devices()
            .filter(|(_, device)| demand.gpus.accepts(device))
            .map(|(device_index, _)| u64::from(self.free_parts(device_index)))
            .sum();
        count_assignments_fitting_in(&free_amounts, free_gpu_parts, demand)
    }

    /// Chooses the GPUs of a non-exclusive assignment; `None` if too few are free.
    fn choose_free_gpus(&self, demand: &Demand<'_>, model: Option<&str>) -> Option<GpuGrant> {
        let mut device_indexes = self.matching_devices(demand, model);
        match demand.gpus.count {
            GpuQuantity::None => Some(GpuGrant::NONE),
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
                let free_devices = device_indexes
                    .filter(|device_index| self.free_parts(*device_index) == WHOLE_GPU_PARTS);
                let grant = GpuGrant::whole(free_devices.take(count.into()).collect());
                (grant.devices.len() == u32::from(count)).then_some(grant)
            }
            // Use the fullest GPU that fits, so that fractional requests leave whole GPUs free.
            GpuQuantity::Part(requested_parts) => {
                let fullest_device = device_indexes
                    .by_ref()
                    .map(|device_index| (self.free_parts(device_index), device_index))
                    .filter(|(free_parts, _)| *free_parts >= requested_parts)
                    .min();
                fullest_device
                    .map(|(_, device_index)| GpuGrant::fraction(device_index, requested_parts))
            }
        }
    }
}

/// How many assignments fit into the given free CPU, memory, disk and GPU parts.
pub(crate) fn count_assignments_fitting_in(
    free_amounts: &Amounts,
    free_gpu_parts: u64,
    demand: &Demand<'_>,
) -> u32 {
    let Amounts { cpu_milli, memory_bytes, disk_bytes } = demand.amounts;
    let free_and_requested = [
        (free_amounts.cpu_milli, cpu_milli),
        (free_amounts.memory_bytes, memory_bytes),
        (free_amounts.disk_bytes, disk_bytes),
        (free_gpu_parts, demand.gpus.parts()),
    ];
    let assignment_count = free_and_requested
        .into_iter()
        .filter_map(|(free, requested)| free.checked_div(requested))
        .min();
    u32::try_from(assignment_count.unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
}

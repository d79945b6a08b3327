//! GPU assignment: which GPUs of a node a share gets.

use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuGrant};
use yard_core::fit::{Demand, FreeResources};
use yard_core::state::Node;

/// A node with its free resources: `room` if the round has changed them, else those of the view.
#[derive(Clone, Copy)]
pub(crate) struct NodeOffer<'r> {
    pub(crate) node: &'r Node,
    pub(crate) room: Option<&'r FreeResources>,
}

impl NodeOffer<'_> {
    pub(crate) fn parts(&self, position: usize) -> u16 {
        match self.room {
            Some(room) => room.parts[position],
            None => self.node.free_parts(position),
        }
    }

    /// The GPUs that a share gets; none if it does not fit. `model` is the gang's GPU model.
    pub(crate) fn take(&self, demand: &Demand<'_>, model: Option<&str>) -> Option<GpuGrant> {
        let (free, idle) = match self.room {
            Some(room) => (room.amounts, room.idle),
            None => (self.node.free(), self.node.is_idle()),
        };
        if !demand.amounts_on(self.node).fits(&free) || demand.exclusive && !idle {
            return None;
        }
        if demand.exclusive {
            yard_core::fit::ever(demand, model, self.node).ok()?;
            return Some(GpuGrant::whole(
                self.node.healthy().map(|(position, _)| position).collect(),
            ));
        }
        self.grant(demand, model)
    }

    /// Like [`NodeOffer::take`], but chooses the preferred whole GPUs first.
    pub(crate) fn take_preferring(
        &self,
        demand: &Demand<'_>,
        model: Option<&str>,
        is_preferred: impl Fn(usize) -> bool,
    ) -> Option<GpuGrant> {
        let grant = self.take(demand, model)?;
        if demand.exclusive
            || grant.parts != GPU_PARTS
            || grant.devices.positions().all(&is_preferred)
        {
            return Some(grant);
        }
        let whole =
            self.fitting(demand, model).filter(|position| self.parts(*position) == GPU_PARTS);
        let mut whole: Vec<usize> = whole.collect();
        whole.sort_by_key(|position| !is_preferred(*position));
        Some(GpuGrant::whole(whole.into_iter().take(grant.devices.len() as usize).collect()))
    }

    /// The positions of the healthy GPUs that a share accepts.
    fn fitting(&self, demand: &Demand<'_>, model: Option<&str>) -> impl Iterator<Item = usize> {
        let fitting = self.node.healthy().filter(move |(_, device)| {
            demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
        });
        fitting.map(|(position, _)| position)
    }

    /// Approximately how many shares fit: GPU parts are summed over all devices.
    pub(crate) fn places(&self, demand: &Demand<'_>, model: Option<&str>) -> u32 {
        if self.take(demand, model).is_none() {
            return 0;
        }
        if demand.exclusive {
            return 1;
        }
        let free = self.room.map_or_else(|| self.node.free(), |room| room.amounts);
        let parts: u64 = self
            .node
            .healthy()
            .filter(|(_, device)| demand.gpus.accepts(device))
            .map(|(position, _)| u64::from(self.parts(position)))
            .sum();
        places_in(&free, parts, demand)
    }

    fn grant(&self, demand: &Demand<'_>, model: Option<&str>) -> Option<GpuGrant> {
        let mut positions = self.fitting(demand, model);
        match demand.gpus.count {
            GpuCount::None => Some(GpuGrant::NONE),
            GpuCount::Whole(count) | GpuCount::Mig(_, count) => {
                let free = positions.filter(|position| self.parts(*position) == GPU_PARTS);
                let grant = GpuGrant::whole(free.take(count.into()).collect());
                (grant.devices.len() == u32::from(count)).then_some(grant)
            }
            // Use the fullest device that has room, so that fractions leave whole GPUs free.
            GpuCount::Part(parts) => {
                let fullest = positions
                    .by_ref()
                    .map(|position| (self.parts(position), position))
                    .filter(|(free, _)| *free >= parts)
                    .min();
                fullest.map(|(_, position)| GpuGrant::part(position, parts))
            }
        }
    }
}

/// How many shares fit into the given free CPU, memory, disk and GPU parts.
pub(crate) fn places_in(free: &Amounts, gpu_parts: u64, demand: &Demand<'_>) -> u32 {
    let Amounts { cpu_milli, memory_bytes, disk_bytes } = demand.amounts;
    let pairs = [
        (free.cpu_milli, cpu_milli),
        (free.memory_bytes, memory_bytes),
        (free.disk_bytes, disk_bytes),
        (gpu_parts, demand.gpus.parts()),
    ];
    let fits = pairs.into_iter().filter_map(|(free, need)| free.checked_div(need)).min();
    u32::try_from(fits.unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
}

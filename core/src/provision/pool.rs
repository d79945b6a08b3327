//! The settings and status of a managed pool.
//!
//! The resources of a shape are first *estimated*, by the operator or the provider. They are then
//! *measured*: taken from the inventory of a machine of that shape.

use super::{DrainPolicy, Machine, OrderId, RebootOrRemovalReason, Waste};
use crate::command::Inventory;
use minicbor::{Decode, Encode};
use yard_common::gpu::GpuDevice;
use yard_common::id::{MachineId, PrincipalId};
use yard_common::{Amounts, Bytes};

/// A pool whose machines a provider creates and deletes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ManagedPool {
    /// The operator's settings.
    #[n(0)]
    pub settings: ProvisioningSettings,
    /// The known resources of each shape, in the order of `settings.shapes`.
    #[n(1)]
    pub shape_infos: Vec<ShapeInfo>,
    /// The number of machines that are still to be ordered for the initial size (`--initial`).
    #[n(2)]
    pub initial_machines_remaining: u32,
    /// The backoffs of the offerings that failed recently, sorted. A quota error adds a backoff for
    /// each zone of the shape.
    #[n(3)]
    pub backoffs: Vec<OfferingBackoff>,
    /// The number of machines that failed in a row, with no machine becoming ready in between.
    #[n(4)]
    pub consecutive_failures: u32,
    /// The circuit breaker is open, and nothing is ordered, until this cluster time. 0 if it is
    /// closed.
    #[n(5)]
    pub paused_until_ms: u64,
    /// The recent cluster times at which machines were repaired (rebooted or replaced), to limit
    /// the rate of such repairs.
    #[n(6)]
    pub repair_times_ms: Vec<u64>,
    /// The most recent errors, oldest first.
    #[n(7)]
    pub errors: Vec<PoolError>,
    /// The time and cost of its deleted machines.
    #[n(8)]
    pub deleted_machine_totals: MachineTime,
    /// The pool's spending that produced no work; `None` below the feature level `BUDGETS`.
    #[n(9)]
    pub waste: Option<Waste>,
    /// The last machine that was ordered before an operator discarded the shapes' measurements.
    /// Only later machines are measured.
    #[n(10)]
    pub measure_only_after_machine_id: Option<MachineId>,
}

impl ManagedPool {
    /// The index of a shape in `settings.shapes` and in [`ManagedPool::shape_infos`].
    #[must_use]
    pub fn shape_index(&self, shape: &str) -> Option<usize> {
        self.settings.shapes.iter().position(|choice| *choice.name == *shape)
    }

    /// The resources of a shape: as measured, else as the operator or the provider describes them.
    #[must_use]
    pub fn resources(&self, shape: &str) -> Option<&MachineResources> {
        let measured_resources =
            self.shape_infos.get(self.shape_index(shape)?)?.measured_resources.as_ref();
        measured_resources.or_else(|| self.estimated_resources(shape))
    }

    /// The resources of a shape as the operator, or else the provider, describes them.
    #[must_use]
    pub fn estimated_resources(&self, shape: &str) -> Option<&MachineResources> {
        let index = self.shape_index(shape)?;
        let provider_estimate =
            || self.shape_infos.get(index)?.described_resources.as_ref()?.as_ref().ok();
        self.settings.shapes[index].resources.as_ref().or_else(provider_estimate)
    }

    /// The resources of each shape whose resources are known.
    pub fn known_resources(&self) -> impl Iterator<Item = &MachineResources> {
        self.settings.shapes.iter().filter_map(|choice| self.resources(&choice.name))
    }

    /// Whether this machine's resources may be recorded as those of its shape: it runs the pool's
    /// current VM image, and was ordered after the measurements were last discarded.
    #[must_use]
    pub fn is_representative(&self, id: MachineId, machine: &Machine) -> bool {
        machine.first_boot_inputs.vm_image == self.settings.vm_image
            && self.measure_only_after_machine_id.is_none_or(|last_excluded| id > last_excluded)
    }

    /// The backoff that keeps an offering from being ordered at `now_ms`, if any.
    #[must_use]
    pub fn active_backoff(&self, offering: &Offering, now_ms: u64) -> Option<&OfferingBackoff> {
        self.backoffs
            .iter()
            .find(|backoff| backoff.offering == *offering && backoff.until_ms > now_ms)
    }
}

impl ProvisioningSettings {
    /// Every shape in every zone, in order of preference: all zones of the first shape come first.
    /// If the pool has a fallback capacity type, the same sequence follows for that type.
    pub fn offerings(&self) -> impl Iterator<Item = Offering> {
        // `None` stands for the pool's primary capacity type.
        let capacity_types = std::iter::once(None).chain(self.fallback_capacity_type.map(Some));
        let shapes = capacity_types.flat_map(|fallback_capacity_type| {
            self.shapes.iter().map(move |choice| (choice, fallback_capacity_type))
        });
        shapes.flat_map(|(choice, fallback_capacity_type)| {
            let default_zone = self.zones.is_empty().then_some(None);
            let zones = self.zones.iter().cloned().map(Some).chain(default_zone);
            zones.map(move |zone| Offering {
                shape: choice.name.clone(),
                zone,
                fallback_capacity_type,
            })
        })
    }

    /// Whether any of the pool's shapes has a price above zero.
    #[must_use]
    pub fn is_priced(&self) -> bool {
        let mut prices = self
            .shapes
            .iter()
            .flat_map(|shape| [shape.hourly_price_micros, shape.fallback_price_micros]);
        prices.any(|price| price.is_some_and(|micros| micros > 0))
    }

    /// How the machines of an offering are bought.
    #[must_use]
    pub fn capacity_type_of(&self, offering: &Offering) -> CapacityType {
        offering.fallback_capacity_type.unwrap_or(self.capacity_type)
    }
}

/// How a pool gets its machines. A change replaces all settings. Those that describe a machine,
/// such as its shape, zone and VM image, affect only new machines.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProvisioningSettings {
    /// The provider service.
    #[n(0)]
    pub provider: PrincipalId,
    /// Shapes in order of preference; at least one.
    #[n(1)]
    pub shapes: Vec<ShapeChoice>,
    /// Zones in order of preference; empty means the provider's default.
    #[n(2)]
    pub zones: Vec<Box<str>>,
    /// How its machines are bought.
    #[n(3)]
    pub capacity_type: CapacityType,
    /// The minimum number of machines, which are kept even if they are idle.
    #[n(4)]
    pub machines_min: u32,
    /// The maximum number of machines. In a pool of fixed size, it equals the minimum.
    #[n(5)]
    pub machines_max: u32,
    /// What happens to running jobs while the pool has more machines than its maximum.
    #[n(6)]
    pub drain_policy: DrainPolicy,
    /// How long a machine is idle before it is removed.
    #[n(7)]
    pub idle_timeout_ms: u64,
    /// How long a machine may take from its order or reboot until it is ready.
    #[n(8)]
    pub boot_timeout_ms: u64,
    /// The VM image, as the provider names it; `None` means the provider's default.
    #[n(9)]
    pub vm_image: Option<Box<str>>,
    /// Whether nodes create the Unix accounts that their jobs need.
    #[n(10)]
    pub should_create_accounts: bool,
    /// How machines are bought while every offering of `capacity_type` is in backoff.
    #[n(11)]
    pub fallback_capacity_type: Option<CapacityType>,
    /// How long a machine is kept because it holds the only copy of some data; `None` means
    /// forever.
    #[n(12)]
    pub unsaved_data_timeout_ms: Option<u64>,
}

/// A machine type that a pool may use.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShapeChoice {
    /// The provider's name for it, such as `p5.48xlarge`.
    #[n(0)]
    pub name: Box<str>,
    /// Its resources according to the operator. If `None`, the provider describes them.
    #[n(1)]
    pub resources: Option<MachineResources>,
    /// The price of a machine-hour, in millionths of the operator's currency.
    #[n(2)]
    pub hourly_price_micros: Option<u64>,
    /// The hourly price with the pool's fallback capacity type.
    #[n(3)]
    pub fallback_price_micros: Option<u64>,
}

/// The resources of a shape, as the provider describes them and as they were measured on a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ShapeInfo {
    /// The provider's description; `None` if it has not answered yet.
    #[n(0)]
    pub described_resources: Option<Result<MachineResources, ProviderError>>,
    /// The resources that the latest healthy machine of this shape offered to jobs. They override
    /// all estimates.
    #[n(1)]
    pub measured_resources: Option<MachineResources>,
    /// Present while `measured_resources` has fewer GPUs than expected, and no second machine has
    /// confirmed that. Holds the measured machine, and the cluster time at which the measurement is
    /// discarded.
    #[n(2)]
    pub unconfirmed_measurement: Option<(MachineId, u64)>,
    /// The machine on which `measured_resources` was measured; `None` below the feature level
    /// `BUDGETS`.
    #[n(3)]
    pub measured_machine: Option<MeasuredMachine>,
}

/// The machine on which a shape was measured. This record outlives that of the machine.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MeasuredMachine {
    /// The machine.
    #[n(0)]
    pub id: MachineId,
    /// Its name.
    #[n(1)]
    pub name: Box<str>,
    /// When it was measured, in milliseconds since 1970.
    #[n(2)]
    pub wall_ms: u64,
    /// The number of its GPUs and MIG instances.
    #[n(3)]
    pub device_count: u16,
    /// The capabilities that it lacked, each with the explanation that its agent gave.
    #[n(4)]
    pub missing_capabilities: Vec<(Box<str>, Box<str>)>,
}

/// A machine with fewer GPUs than its shape should have. Usually its image lacks the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingGpus {
    /// The name of the machine; empty if it is not on record.
    pub machine: Box<str>,
    /// The number of GPUs that the provider or the operator describes.
    pub expected_count: u16,
    /// The number of GPUs that the machine has.
    pub actual_count: u16,
}

/// The resources of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineResources {
    /// CPU, memory and disk. In an estimate, a disk size of 0 means unknown, and fits every job.
    #[n(0)]
    pub amounts: Amounts,
    /// The number of GPUs.
    #[n(1)]
    pub gpu_count: u16,
    /// The GPU model, as jobs request it; empty without GPUs.
    #[n(2)]
    pub gpu_model: Box<str>,
    /// The memory of each GPU. 0 means unknown, and fits every job.
    #[n(3)]
    pub gpu_memory: Bytes,
    /// The node's labels, sorted by key.
    #[n(4)]
    pub labels: Vec<(String, String)>,
    /// The sorted names of the agent's capabilities. `None` means unknown, and satisfies every
    /// job's requirements.
    #[n(5)]
    pub capabilities: Option<Vec<Box<str>>>,
}

impl MachineResources {
    /// The resources that a node offers to jobs. MIG instances are left out.
    #[must_use]
    pub fn from_inventory(inventory: &Inventory) -> MachineResources {
        let gpus = || inventory.devices.iter().filter(|device| device.mig.is_none());
        let capabilities = inventory.capabilities.as_ref().map(|capabilities| {
            let available_capabilities =
                capabilities.iter().filter(|capability| capability.unavailable_reason.is_none());
            available_capabilities.map(|capability| capability.name.clone()).collect()
        });
        MachineResources {
            amounts: inventory.amounts,
            gpu_count: gpus().count() as u16,
            gpu_model: gpus().next().map_or("", |gpu| &gpu.model).into(),
            gpu_memory: gpus().map(|gpu| gpu.memory).min().unwrap_or_default(),
            labels: inventory.labels.clone(),
            capabilities,
        }
    }

    /// The GPUs as a node would report them. An unknown memory size becomes the largest possible
    /// one, so that it fits every job.
    #[must_use]
    pub fn devices(&self) -> Vec<GpuDevice> {
        let memory = if self.gpu_memory.0 == 0 { Bytes(u64::MAX) } else { self.gpu_memory };
        let device = |index: u16| GpuDevice {
            uuid: index.to_string(),
            model: self.gpu_model.to_string(),
            memory,
            mig: None,
            healthy: true,
        };
        (0..self.gpu_count).map(device).collect()
    }
}

/// The purchase option: how machines are bought.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum CapacityType {
    /// Already paid for. Nodes that were installed by hand count as reserved.
    #[n(0)]
    Reserved,
    /// Ordinary on-demand capacity, not single-tenant hardware: billed by use, and not reclaimed by
    /// the cloud.
    #[default]
    #[n(1)]
    Dedicated,
    /// Cheap, but the cloud may reclaim the machines at any time.
    #[n(2)]
    Spot,
}

/// The sequence in which a queue tries pools of different capacity types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum CapacityOrder {
    /// Dedicated before spot. Reserved capacity comes before both.
    #[default]
    #[n(0)]
    DedicatedFirst,
    /// Spot, then reserved, then dedicated.
    #[n(1)]
    SpotFirst,
}

/// A shape in a zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Offering {
    /// The name of the shape.
    #[n(0)]
    pub shape: Box<str>,
    /// The zone; `None` means the provider's default.
    #[n(1)]
    pub zone: Option<Box<str>>,
    /// The pool's fallback capacity type, if the offering uses it; `None` for the primary type.
    #[n(2)]
    pub fallback_capacity_type: Option<CapacityType>,
}

/// An offering that is not ordered for a while after an error.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OfferingBackoff {
    /// The offering.
    #[n(0)]
    pub offering: Offering,
    /// The last error.
    #[n(1)]
    pub error: ProviderError,
    /// The number of orders that failed in a row.
    #[n(2)]
    pub consecutive_failures: u32,
    /// When the offering may be ordered again, in cluster time.
    #[n(3)]
    pub until_ms: u64,
    /// The last order that was placed before the backoff began. Failures of orders up to this one
    /// do not lengthen the backoff.
    #[n(4)]
    pub last_order_before_backoff: OrderId,
}

/// A failed call to a provider.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProviderError {
    /// The class of the error.
    #[n(0)]
    pub kind: ProviderFailureKind,
    /// The provider's message.
    #[n(1)]
    pub message: Box<str>,
}

/// The classes of errors that are handled differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ProviderFailureKind {
    /// The zone has no such machine now: try the next zone or shape.
    #[n(0)]
    Capacity,
    /// The cloud account's quota for this shape is used up, in all zones: try the next shape.
    #[n(1)]
    Quota,
    /// Wrong settings or missing permissions: an operator must act.
    #[n(2)]
    Invalid,
    /// Too many calls: repeat the call later.
    #[n(3)]
    Throttled,
    /// The call may or may not have taken effect: repeat it.
    #[n(4)]
    Transient,
}

/// An entry of a pool's list of recent errors.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PoolError {
    /// When the error last occurred, in milliseconds since 1970.
    #[n(0)]
    pub wall_ms: u64,
    /// The name of the machine.
    #[n(1)]
    pub machine: Box<str>,
    /// Its shape and zone.
    #[n(2)]
    pub offering: Offering,
    /// Why the machine failed.
    #[n(3)]
    pub reason: RebootOrRemovalReason,
    /// The end of the machine's console output, with its join token removed.
    #[n(4)]
    pub boot_log: Option<Box<str>>,
    /// How many times the error occurred. The other fields describe the last time.
    #[n(5)]
    pub count: u32,
}

/// Time and cost of machines, from creation to deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineTime {
    /// The total, in machine-milliseconds.
    #[n(0)]
    pub total_ms: u64,
    /// The part of the total in which the machines ran jobs.
    #[n(1)]
    pub busy_ms: u64,
    /// The part of the total before the machines were first ready.
    #[n(2)]
    pub boot_ms: u64,
    /// The part of the total for which no price was set.
    #[n(3)]
    pub unpriced_ms: u64,
    /// The cost of the priced part, in millionths of the operator's currency.
    #[n(4)]
    pub cost_micros: u64,
}

impl MachineTime {
    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: MachineTime) -> MachineTime {
        MachineTime {
            total_ms: self.total_ms.saturating_add(other.total_ms),
            busy_ms: self.busy_ms.saturating_add(other.busy_ms),
            boot_ms: self.boot_ms.saturating_add(other.boot_ms),
            unpriced_ms: self.unpriced_ms.saturating_add(other.unpriced_ms),
            cost_micros: self.cost_micros.saturating_add(other.cost_micros),
        }
    }

    /// The part of the total in which the machines were ready and ran no job.
    #[must_use]
    pub fn idle_ms(&self) -> u64 {
        self.total_ms.saturating_sub(self.busy_ms).saturating_sub(self.boot_ms)
    }
}

//! The settings and status of a managed pool.

use super::{Machine, OrderId, Reason, RunningJobs, Waste};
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
    pub settings: Provisioning,
    /// What is known about each shape of the settings, in their order.
    #[n(1)]
    pub shapes: Vec<ShapeFacts>,
    /// Machines that are still to be ordered for `--initial`.
    #[n(2)]
    pub initial: u32,
    /// Offerings that failed recently, sorted. A quota error adds one for each zone of the shape.
    #[n(3)]
    pub backoffs: Vec<Backoff>,
    /// Machines that failed in a row, with no machine becoming ready in between.
    #[n(4)]
    pub failures: u32,
    /// Circuit breaker: nothing is ordered before this time, in `cluster_ms`; 0: closed.
    #[n(5)]
    pub paused_until_ms: u64,
    /// When machines were last rebooted or replaced, in `cluster_ms`; limits the rate of repairs.
    #[n(6)]
    pub repairs_ms: Vec<u64>,
    /// The most recent errors, oldest first.
    #[n(7)]
    pub errors: Vec<PoolError>,
    /// The time and cost of its deleted machines.
    #[n(8)]
    pub past: MachineTime,
    /// The pool's spending that produced no work; none below feature level 18.
    #[n(9)]
    pub waste: Option<Waste>,
    /// The last machine that was ordered before an operator discarded the measurements.
    #[n(10)]
    pub measured_after: Option<MachineId>,
}

impl ManagedPool {
    /// The position of a shape in the settings and in [`ManagedPool::shapes`].
    #[must_use]
    pub fn shape_position(&self, shape: &str) -> Option<usize> {
        self.settings.shapes.iter().position(|choice| *choice.name == *shape)
    }

    /// The resources of a shape: as measured, else as the operator or the provider describes them.
    #[must_use]
    pub fn resources(&self, shape: &str) -> Option<&Resources> {
        let measured = self.shapes.get(self.shape_position(shape)?)?.measured.as_ref();
        measured.or_else(|| self.estimate(shape))
    }

    /// The resources of a shape as the operator, or else the provider, describes them.
    #[must_use]
    pub fn estimate(&self, shape: &str) -> Option<&Resources> {
        let position = self.shape_position(shape)?;
        let described = || self.shapes.get(position)?.described.as_ref()?.as_ref().ok();
        self.settings.shapes[position].resources.as_ref().or_else(described)
    }

    /// The resources of each shape whose resources are known.
    pub fn known_resources(&self) -> impl Iterator<Item = &Resources> {
        self.settings.shapes.iter().filter_map(|choice| self.resources(&choice.name))
    }

    /// Whether the pool's next machine of the same shape would be like this one.
    #[must_use]
    pub fn is_representative(&self, id: MachineId, machine: &Machine) -> bool {
        machine.bootstrap.vm_image == self.settings.vm_image
            && self.measured_after.is_none_or(|last| id > last)
    }

    /// The back-off that keeps an offering from being ordered at `now_ms`.
    #[must_use]
    pub fn backoff(&self, offering: &Offering, now_ms: u64) -> Option<&Backoff> {
        self.backoffs
            .iter()
            .find(|backoff| backoff.offering == *offering && backoff.until_ms > now_ms)
    }
}

impl Provisioning {
    /// Every shape in every zone, in order of preference: all zones of the first shape come first.
    /// If the pool has a fallback capacity, the same sequence follows for that.
    pub fn offerings(&self) -> impl Iterator<Item = Offering> {
        let kinds = std::iter::once(None).chain(self.fallback.map(Some));
        let shapes = kinds.flat_map(|kind| self.shapes.iter().map(move |choice| (choice, kind)));
        shapes.flat_map(|(choice, fallback)| {
            let default = self.zones.is_empty().then_some(None);
            let zones = self.zones.iter().cloned().map(Some).chain(default);
            zones.map(move |zone| Offering { shape: choice.name.clone(), zone, fallback })
        })
    }

    /// Whether any of its machines have a price.
    #[must_use]
    pub fn is_priced(&self) -> bool {
        let mut prices =
            self.shapes.iter().flat_map(|shape| [shape.price_micros, shape.fallback_price_micros]);
        prices.any(|price| price.is_some_and(|micros| micros > 0))
    }

    /// How the machines of an offering are bought.
    #[must_use]
    pub fn capacity_of(&self, offering: &Offering) -> Capacity {
        offering.fallback.unwrap_or(self.capacity)
    }
}

/// How a pool gets its machines. A change replaces all settings, and affects only new machines.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Provisioning {
    /// The provider service.
    #[n(0)]
    pub provider: PrincipalId,
    /// Shapes in order of preference; at least one.
    #[n(1)]
    pub shapes: Vec<ShapeChoice>,
    /// Zones in order of preference; empty: the provider's default.
    #[n(2)]
    pub zones: Vec<Box<str>>,
    /// How its machines are bought.
    #[n(3)]
    pub capacity: Capacity,
    /// The minimum number of machines, which are kept even if they are idle.
    #[n(4)]
    pub min: u32,
    /// The maximum number of machines. A pool of fixed size has `min == max`.
    #[n(5)]
    pub max: u32,
    /// What happens to running jobs while the pool has more than `max` machines.
    #[n(6)]
    pub running: RunningJobs,
    /// How long a machine is idle before it is removed, in milliseconds.
    #[n(7)]
    pub idle_ms: u64,
    /// How long a machine may take from its order or reboot until it is ready, in milliseconds.
    #[n(8)]
    pub boot_timeout_ms: u64,
    /// The VM image, in the provider's terms; none: the provider's default.
    #[n(9)]
    pub vm_image: Option<Box<str>>,
    /// Whether nodes create the Unix accounts that their jobs need.
    #[n(10)]
    pub create_accounts: bool,
    /// How machines are bought while every offering of `capacity` is in back-off.
    #[n(11)]
    pub fallback: Option<Capacity>,
    /// How long a machine is kept for data that exists only there, in milliseconds; none: for ever.
    #[n(12)]
    pub keep_ms_max: Option<u64>,
}

/// A machine type that a pool may use.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShapeChoice {
    /// The provider's name for it, such as `p5.48xlarge`.
    #[n(0)]
    pub name: Box<str>,
    /// Its resources according to the operator; none: ask the provider.
    #[n(1)]
    pub resources: Option<Resources>,
    /// The price of a machine-hour, in millionths of the operator's currency.
    #[n(2)]
    pub price_micros: Option<u64>,
    /// The price with the pool's fallback capacity.
    #[n(3)]
    pub fallback_price_micros: Option<u64>,
}

/// What the provider and the first machine reported about a shape.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ShapeFacts {
    /// The provider's description; none: it has not answered yet.
    #[n(0)]
    pub described: Option<Result<Resources, ProviderError>>,
    /// What the latest healthy machine of this shape offered to jobs. It overrides all estimates.
    #[n(1)]
    pub measured: Option<Resources>,
    /// Set while a measurement with fewer GPUs than expected is not confirmed by another machine:
    /// the measured machine, and when the measurement is discarded, in `cluster_ms`.
    #[n(2)]
    pub unconfirmed: Option<(MachineId, u64)>,
    /// Where `measured` comes from; none below feature level 18.
    #[n(3)]
    pub source: Option<Measurement>,
}

/// The machine that a shape was measured on. It outlives the machine's record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Measurement {
    /// The machine.
    #[n(0)]
    pub id: MachineId,
    /// Its name.
    #[n(1)]
    pub name: Box<str>,
    /// When it was measured, in milliseconds since 1970.
    #[n(2)]
    pub wall_ms: u64,
    /// Its GPUs and MIG instances.
    #[n(3)]
    pub devices: u16,
    /// The capabilities that it lacked, each with its agent's advice.
    #[n(4)]
    pub lacks: Vec<(Box<str>, Box<str>)>,
}

/// A machine with fewer GPUs than its shape should have. Usually its image lacks the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingGpus {
    /// The name of the machine; empty if it is not on record.
    pub machine: Box<str>,
    /// The GPUs that the provider or the operator describes.
    pub expected: u16,
    /// The GPUs that the machine has.
    pub found: u16,
}

/// The resources of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Resources {
    /// CPU, memory and disk. In an estimate, a disk of 0 is unknown and fits every job.
    #[n(0)]
    pub amounts: Amounts,
    /// The number of GPUs.
    #[n(1)]
    pub gpus: u16,
    /// Their model, as jobs request it; empty without GPUs.
    #[n(2)]
    pub gpu_model: Box<str>,
    /// The memory of each; 0: unknown, and fits every job.
    #[n(3)]
    pub gpu_memory: Bytes,
    /// The node's labels, sorted by key.
    #[n(4)]
    pub labels: Vec<(String, String)>,
    /// Sorted names of the agent's capabilities; none: unknown, and fits every job.
    #[n(5)]
    pub capabilities: Option<Vec<Box<str>>>,
}

impl Resources {
    /// The resources that a node offers to jobs. MIG instances are left out.
    #[must_use]
    pub fn of(facts: &Inventory) -> Resources {
        let gpus = || facts.devices.iter().filter(|device| device.mig.is_none());
        let capabilities = facts.capabilities.as_ref().map(|capabilities| {
            let available = capabilities.iter().filter(|capability| capability.lacks.is_none());
            available.map(|capability| capability.name.clone()).collect()
        });
        Resources {
            amounts: facts.amounts,
            gpus: gpus().count() as u16,
            gpu_model: gpus().next().map_or("", |gpu| &gpu.model).into(),
            gpu_memory: gpus().map(|gpu| gpu.memory).min().unwrap_or_default(),
            labels: facts.labels.clone(),
            capabilities,
        }
    }

    /// Its GPUs as a node would report them. Unknown memory is large enough for every job.
    #[must_use]
    pub fn devices(&self) -> Vec<GpuDevice> {
        let memory = if self.gpu_memory.0 == 0 { Bytes(u64::MAX) } else { self.gpu_memory };
        let device = |position: u16| GpuDevice {
            uuid: position.to_string(),
            model: self.gpu_model.to_string(),
            memory,
            mig: None,
            healthy: true,
        };
        (0..self.gpus).map(device).collect()
    }
}

/// How machines are bought.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Capacity {
    /// Already paid for. Nodes that were installed by hand count as reserved.
    #[n(0)]
    Reserved,
    /// On demand.
    #[default]
    #[n(1)]
    Dedicated,
    /// Cheap, and the cloud may reclaim them at any time.
    #[n(2)]
    Spot,
}

/// Which pools a queue uses first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum CapacityOrder {
    /// Reserved, then dedicated, then spot.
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
    /// The zone; none: the provider's default.
    #[n(1)]
    pub zone: Option<Box<str>>,
    /// The capacity type, if it is the pool's fallback.
    #[n(2)]
    pub fallback: Option<Capacity>,
}

/// An offering that is avoided after an error.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Backoff {
    /// The offering.
    #[n(0)]
    pub offering: Offering,
    /// The last error.
    #[n(1)]
    pub error: ProviderError,
    /// Orders that failed in a row.
    #[n(2)]
    pub failures: u32,
    /// When it may be ordered again, in `cluster_ms`.
    #[n(3)]
    pub until_ms: u64,
    /// Orders up to this one were placed before the back-off began, and do not lengthen it.
    #[n(4)]
    pub order: OrderId,
}

/// A failed call to a provider.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProviderError {
    /// Its class.
    #[n(0)]
    pub kind: ErrorKind,
    /// The provider's message.
    #[n(1)]
    pub message: Box<str>,
}

/// The classes of errors that are handled differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ErrorKind {
    /// The zone has no such machine now: try the next zone or shape.
    #[n(0)]
    Capacity,
    /// The account may have no more of this shape, in any zone: try the next shape.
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
    /// When it last happened, in milliseconds since 1970.
    #[n(0)]
    pub wall_ms: u64,
    /// The name of the machine.
    #[n(1)]
    pub machine: Box<str>,
    /// Its shape and zone.
    #[n(2)]
    pub offering: Offering,
    /// What went wrong.
    #[n(3)]
    pub reason: Reason,
    /// The end of the machine's console output, without its token.
    #[n(4)]
    pub boot_log: Option<Box<str>>,
    /// How often it happened. The other fields describe the last time.
    #[n(5)]
    pub count: u32,
}

/// Time and cost of machines, from creation to deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineTime {
    /// The total, in machine-milliseconds.
    #[n(0)]
    pub total_ms: u64,
    /// The part in which they ran jobs.
    #[n(1)]
    pub busy_ms: u64,
    /// The part before they were first ready.
    #[n(2)]
    pub boot_ms: u64,
    /// The part that had no price.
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

    /// The part in which they were ready and ran no job, in milliseconds.
    #[must_use]
    pub fn idle_ms(&self) -> u64 {
        self.total_ms.saturating_sub(self.busy_ms).saturating_sub(self.boot_ms)
    }
}

//! The autoscaling settings and status of a pool that has a provider.
//!
//! The released keys use `capacity` for the purchase option, such as spot or dedicated (on-demand);
//! `shape` for a VM size, that is, a provider's machine type; `running` for the policy on running
//! jobs at scale-in; and `for_ms` for a remaining duration. A shape's `resources` are only those
//! that an operator configured. *Paused* orders resume automatically, whereas `stopped` orders
//! resume only when an operator configures the pool again. `keep_at_most_ms` limits how long
//! unsaved data delays a VM's deletion. In `waste`, `cause` concerns the circuit breaker, and
//! `reason` the removal of one machine.

use super::{Amounts, Budget, Machine, MachineError, MachineTime, ProviderError, convert_all};
use crate::text;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// The autoscaling settings and status of a pool.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ManagedPool {
    /// The provider's name.
    pub provider: String,
    /// The machine types, in order of preference.
    pub shapes: Vec<Shape>,
    /// The availability zones.
    pub zones: Vec<String>,
    /// Whether on-demand VMs are ordered while no spot or reserved ones are available.
    pub on_demand_fallback: bool,
    /// The purchase option of new VMs: spot, reserved or dedicated (on-demand).
    pub capacity: String,
    /// The number of VMs to keep even without jobs.
    pub min: u32,
    /// The highest number of VMs.
    pub max: u32,
    /// What happens to the jobs on VMs above the maximum.
    pub running: String,
    /// How long an idle VM is kept.
    pub idle_ms: u64,
    /// How long a VM may take to join.
    pub boot_timeout_ms: u64,
    /// The VM image.
    pub vm_image: String,
    /// Whether the nodes create Unix accounts for users.
    pub create_accounts: bool,
    /// The number of VMs that the autoscaler aims for.
    pub target: Option<u32>,
    /// The number of machines in each state, such as `busy`.
    pub machines: BTreeMap<String, u32>,
    /// The provider's active instance.
    pub instance: Option<ProviderInstance>,
    /// The offerings (machine types in a zone) whose orders are paused after errors.
    pub backoffs: Vec<Backoff>,
    /// The number of consecutive failed machines.
    pub failures: u32,
    /// How long orders remain paused.
    pub paused_for_ms: Option<u64>,
    /// The latest errors.
    pub errors: Vec<MachineError>,
    /// The machines that need an operator's attention.
    pub stuck: Vec<Machine>,
    /// The provider's VMs of which the cluster has no record.
    pub unknown_vms: Vec<String>,
    /// What it does with its machines that have old agents, as lines of text.
    pub old_agents: Vec<String>,
    /// The time and cost of all its machines.
    pub time: Option<MachineTime>,
    /// The current hourly cost, in millionths of the currency.
    pub hourly_micros: u64,
    /// The longest time that a VM is kept because it has the only copy of some data.
    pub keep_at_most_ms: Option<u64>,
    /// The cost of machines that did no work.
    pub waste: PoolWaste,
    /// The budgets that apply to the pool.
    pub budgets: Vec<Budget>,
}

impl From<&v1::ManagedPool> for ManagedPool {
    fn from(pool: &v1::ManagedPool) -> Self {
        let settings = pool.settings.clone().unwrap_or_default();
        Self {
            provider: settings.provider.clone(),
            shapes: convert_all(settings.shapes.iter().zip(&pool.shapes)),
            zones: settings.zones.clone(),
            on_demand_fallback: settings.on_demand_fallback,
            capacity: text::capacity(settings.capacity),
            min: settings.min,
            max: settings.max,
            running: text::running_jobs(settings.running),
            idle_ms: settings.idle_ms,
            boot_timeout_ms: settings.boot_timeout_ms,
            vm_image: settings.vm_image.clone(),
            create_accounts: settings.create_accounts,
            target: pool.target,
            machines: machine_counts(pool),
            instance: pool.instance.as_ref().map(ProviderInstance::from),
            backoffs: convert_all(&pool.backoffs),
            failures: pool.failures,
            paused_for_ms: pool.paused_for_ms,
            errors: convert_all(&pool.errors),
            stuck: convert_all(&pool.stuck),
            unknown_vms: pool.unknown_vms.clone(),
            old_agents: pool.old_agents.clone(),
            time: pool.time.as_ref().map(MachineTime::from),
            hourly_micros: pool.hourly_micros,
            keep_at_most_ms: view::managed_pool::unsaved_data_timeout_ms(&settings),
            waste: pool.into(),
            budgets: convert_all(&pool.budgets),
        }
    }
}

/// Counts the pool's machines by lowercase state name. Every state that this version knows, except
/// `Deleted`, has a key even if its count is 0.
fn machine_counts(pool: &v1::ManagedPool) -> BTreeMap<String, u32> {
    let known_states = v1::MachineState::Requested as i32..=v1::MachineState::Deleting as i32;
    let zero_counts =
        known_states.chain([v1::MachineState::Drained.into()]).map(|state| (state, 0));
    let reported_counts = pool.machines.iter().map(|machines| (machines.state, machines.count));
    let to_name_and_count =
        |(state, count): (i32, u32)| (text::machine_state(state).to_lowercase(), count);
    // The reported counts come last, so they overwrite the zeros.
    zero_counts.chain(reported_counts).map(to_name_and_count).collect()
}

/// A machine type that a pool may order.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Shape {
    /// The cloud's name for it.
    pub name: String,
    /// The hourly price, in millionths of the currency.
    pub price_micros: Option<u64>,
    /// The hourly price of an on-demand replacement, in millionths of the currency.
    pub fallback_price_micros: Option<u64>,
    /// The resources that an operator configured.
    pub resources: Option<ShapeResources>,
    /// The resources that the provider reported.
    pub described: Option<ShapeResources>,
    /// The resources that a node of this machine type reported.
    pub measured: Option<ShapeResources>,
    /// That node's name.
    pub measured_machine: Option<String>,
    /// When it reported them.
    pub measured_wall_ms: Option<u64>,
    /// A machine that had fewer GPUs than expected.
    pub missing_gpus: Option<MissingGpus>,
    /// Why the provider cannot report this machine type's resources.
    pub error: Option<ProviderError>,
}

impl From<(&v1::ShapeChoice, &v1::ShapeStatus)> for Shape {
    fn from((choice, status): (&v1::ShapeChoice, &v1::ShapeStatus)) -> Self {
        Self {
            name: choice.name.clone(),
            price_micros: choice.price_micros,
            fallback_price_micros: choice.fallback_price_micros,
            resources: choice.resources.as_ref().map(ShapeResources::from),
            described: status.described.as_ref().map(ShapeResources::from),
            measured: status.measured.as_ref().map(ShapeResources::from),
            measured_machine: status.measured_wall_ms.map(|_| status.measured_machine.clone()),
            measured_wall_ms: status.measured_wall_ms,
            missing_gpus: status.missing_gpus.as_ref().map(MissingGpus::from),
            error: status.error.as_ref().map(ProviderError::from),
        }
    }
}

/// The resources of a machine type.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ShapeResources {
    /// CPU, memory and disk.
    pub amounts: Option<Amounts>,
    /// The number of GPUs.
    pub gpus: u32,
    /// Their model.
    pub gpu_model: String,
    /// The memory of each GPU.
    pub gpu_memory_bytes: u64,
}

impl From<&v1::ShapeResources> for ShapeResources {
    fn from(resources: &v1::ShapeResources) -> Self {
        Self {
            amounts: resources.amounts.as_ref().map(Amounts::from),
            gpus: resources.gpus,
            gpu_model: resources.gpu_model.clone(),
            gpu_memory_bytes: resources.gpu_memory_bytes,
        }
    }
}

/// A machine that had fewer GPUs than its machine type should have.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MissingGpus {
    /// The machine's name.
    pub machine: String,
    /// The expected number of GPUs.
    pub expected: u32,
    /// The detected number.
    pub found: u32,
}

impl From<&v1::MissingGpus> for MissingGpus {
    fn from(missing: &v1::MissingGpus) -> Self {
        Self { machine: missing.machine.clone(), expected: missing.expected, found: missing.found }
    }
}

/// The active instance of a pool's provider.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ProviderInstance {
    /// The host that it runs on.
    pub host: String,
    /// Its version.
    pub version: String,
    /// Its driver, such as `azure`.
    pub driver: String,
    /// When it became active.
    pub since_wall_ms: u64,
}

impl From<&v1::ProviderInstance> for ProviderInstance {
    fn from(instance: &v1::ProviderInstance) -> Self {
        Self {
            host: instance.host.clone(),
            version: instance.version.clone(),
            driver: instance.driver.clone(),
            since_wall_ms: instance.since_wall_ms,
        }
    }
}

/// An offering (a machine type in a zone) whose orders are paused after errors.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Backoff {
    /// The machine type.
    pub shape: String,
    /// The availability zone.
    pub zone: String,
    /// Whether this is the on-demand replacement for spot VMs.
    pub fallback: bool,
    /// The last error.
    pub error: Option<ProviderError>,
    /// The number of consecutive errors.
    pub failures: u32,
    /// The time until the next order.
    pub for_ms: u64,
}

impl From<&v1::OfferingBackoff> for Backoff {
    fn from(backoff: &v1::OfferingBackoff) -> Self {
        Self {
            shape: backoff.shape.clone(),
            zone: backoff.zone.clone(),
            fallback: backoff.fallback,
            error: backoff.error.as_ref().map(ProviderError::from),
            failures: backoff.failures,
            for_ms: backoff.for_ms,
        }
    }
}

/// The cost of machines that did no work, and the state of the pool's circuit breaker.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolWaste {
    /// Why the circuit breaker is open.
    pub cause: Option<String>,
    /// Why the last machine that did no work was removed.
    pub reason: Option<String>,
    /// Whether the pool has stopped ordering.
    pub stopped: bool,
    /// The number of machines that did no work.
    pub machines: u32,
    /// The cost of the machines that did no work, in millionths of the currency.
    pub cost_micros: u64,
    /// The number of VMs that were lost soon after their start.
    pub early_losses: u32,
    /// The offerings that are avoided because their VMs were lost soon after starting.
    pub avoided: Vec<AvoidedOffering>,
    /// The jobs for which not all machines could be created.
    pub failed_gangs: Vec<FailedGang>,
}

impl From<&v1::ManagedPool> for PoolWaste {
    fn from(pool: &v1::ManagedPool) -> Self {
        let waste = pool.waste.clone().unwrap_or_default();
        Self {
            cause: (waste.cause != 0).then(|| text::breaker_cause(waste.cause)),
            reason: (waste.reason != 0).then(|| text::machine_reason(waste.reason)),
            stopped: waste.stopped,
            machines: waste.machines,
            cost_micros: waste.cost_micros,
            early_losses: waste.early_losses,
            avoided: convert_all(&waste.avoided),
            failed_gangs: convert_all(&pool.failed_gangs),
        }
    }
}

/// An offering that is avoided, because its VMs were lost early.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AvoidedOffering {
    /// The machine type.
    pub shape: String,
    /// The availability zone.
    pub zone: String,
    /// Whether this is the on-demand replacement for spot VMs.
    pub fallback: bool,
    /// How long it remains avoided.
    pub for_ms: u64,
}

impl From<&v1::AvoidedOffering> for AvoidedOffering {
    fn from(offering: &v1::AvoidedOffering) -> Self {
        Self {
            shape: offering.shape.clone(),
            zone: offering.zone.clone(),
            fallback: offering.fallback,
            for_ms: offering.for_ms,
        }
    }
}

/// A multi-node job for which not all machines could be created.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FailedGang {
    /// The job's id.
    pub job_id: Option<u64>,
    /// Why the last machine failed.
    pub reason: String,
    /// The provider's error.
    pub error: Option<ProviderError>,
    /// The number of failed machines.
    pub failed_machines: u32,
    /// How often the job's healthy machines were released because the rest did not become ready.
    pub releases: u32,
    /// The cost of the failed and the released machines, in millionths of the currency.
    pub cost_micros: u64,
    /// How long orders for the job remain paused.
    pub paused_for_ms: Option<u64>,
    /// Whether the pool has stopped ordering for the job.
    pub stopped: bool,
}

impl From<&v1::FailedOrders> for FailedGang {
    fn from(gang: &v1::FailedOrders) -> Self {
        Self {
            job_id: gang.job_id,
            reason: text::machine_reason(gang.reason),
            error: gang.error.as_ref().map(ProviderError::from),
            failed_machines: gang.failed_machines,
            releases: gang.releases,
            cost_micros: gang.cost_micros,
            paused_for_ms: gang.paused_for_ms,
            stopped: gang.stopped,
        }
    }
}

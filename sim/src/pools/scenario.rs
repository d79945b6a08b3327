//! The random parameters of a run: the kind of cloud, the pools, the fault rates, and the jobs.

use super::cloud::CloudKind;
use super::persistent_faults::PersistentFault;
use crate::rng::Rng;
use crate::workload::node_group;
use yard_common::Amounts;
use yard_common::id::{PoolId, PrincipalId, TaskRange};
use yard_core::job::{CompiledJob, IsolationClass, IsolationPolicy, TaskArray, TaskShape};
use yard_core::provision::{CapacityType, DrainPolicy, ProvisioningSettings, ShapeChoice};
use yard_core::retry::RetryPolicy;

pub(super) const SECOND_MS: u64 = 1_000;
pub(super) const MINUTE_MS: u64 = 60 * SECOND_MS;
/// By this time, all temporary faults have ended and all random jobs have been submitted.
pub(super) const FAULTS_END_AT_MS: u64 = 60 * MINUTE_MS;
/// The node count of the largest gang. Every pool's maximum size is at least this.
const GANG_NODES_MAX: u64 = 4;
/// The resources of each VM.
pub(super) const VM_AMOUNTS: Amounts =
    Amounts { cpu_milli: 4_000, memory_bytes: 16 << 30, disk_bytes: 100 << 30 };

/// The hourly price of each VM, in millionths of the currency unit.
pub(super) const HOURLY_PRICE_MICROS: u64 = 3_600_000;

/// The parameters that are drawn at the start of a run.
pub(super) struct Scenario {
    pub(super) cloud_kind: CloudKind,
    /// Whether the leader sends work to both of the provider's two instances, rather than to one.
    pub(super) has_two_active_instances: bool,
    /// The base probability of each kind of fault in a call or message, in thousandths.
    pub(super) call_fault_permille: u64,
    /// The probability that a new VM is defective.
    pub(super) defect_permille: u64,
    /// The cloud account's quota of VMs per shape, until `FAULTS_END_AT_MS`.
    pub(super) vms_per_shape_max: usize,
    pub(super) pools: Vec<ProvisioningSettings>,
    pub(super) persistent_fault: Option<PersistentFault>,
    /// Whether the first pool or the workspace has a small budget while the faults last.
    pub(super) has_budget: bool,
}

impl Scenario {
    pub(super) fn random(rng: &mut Rng) -> Scenario {
        Scenario {
            cloud_kind: rng.pick(&[CloudKind::Azure, CloudKind::Ec2, CloudKind::Google]),
            has_two_active_instances: rng.chance_permille(250),
            call_fault_permille: rng.pick(&[0, 20, 60, 120]),
            defect_permille: rng.pick(&[0, 0, 100, 200, 700]),
            vms_per_shape_max: rng.pick(&[3, 6, 100, 100]),
            pools: (0..rng.pick(&[1, 1, 2])).map(|_| random_pool_settings(rng)).collect(),
            persistent_fault: rng.chance_permille(250).then(|| rng.pick(&PersistentFault::ALL)),
            has_budget: rng.chance_permille(100),
        }
    }
}

fn random_pool_settings(rng: &mut Rng) -> ProvisioningSettings {
    let shape_choice = |name: &&str| ShapeChoice {
        name: (*name).into(),
        resources: None,
        hourly_price_micros: Some(HOURLY_PRICE_MICROS),
        fallback_price_micros: Some(HOURLY_PRICE_MICROS),
    };
    let settings = ProvisioningSettings {
        // A placeholder: `World::set_up_pool` sets the id once the service has been added.
        provider: PrincipalId(0),
        shapes: ["first", "second"].iter().take(rng.pick(&[1, 2])).map(shape_choice).collect(),
        zones: ["a", "b"].into_iter().take(rng.pick(&[0, 1, 2, 2])).map(Box::from).collect(),
        capacity_type: rng.pick(&[CapacityType::Dedicated, CapacityType::Spot]),
        machines_min: rng.pick(&[0, 0, 1, 2]),
        machines_max: rng.between(GANG_NODES_MAX, 8) as u32,
        drain_policy: DrainPolicy::Requeue,
        idle_timeout_ms: rng.pick(&[0, 20 * SECOND_MS, 5 * MINUTE_MS]),
        boot_timeout_ms: rng.pick(&[5 * MINUTE_MS, 10 * MINUTE_MS]),
        vm_image: None,
        should_create_accounts: false,
        fallback_capacity_type: None,
        unsaved_data_timeout_ms: None,
    };
    // Some spot pools fall back to dedicated machines. The parity of the random maximum size serves
    // as the coin toss.
    let has_fallback =
        settings.capacity_type == CapacityType::Spot && settings.machines_max.is_multiple_of(2);
    ProvisioningSettings {
        fallback_capacity_type: has_fallback.then_some(CapacityType::Dedicated),
        ..settings
    }
}

/// A single task, an array or a gang, with more retries than the faults of a run can use up.
pub(super) fn random_job(rng: &mut Rng, pool: PoolId) -> CompiledJob {
    let node_count =
        if rng.chance_permille(400) { rng.between(2, GANG_NODES_MAX) as u32 } else { 1 };
    let tasks = TaskRange { first: 0, len: rng.between(2, 6) as u32 };
    let array =
        TaskArray { tasks, running_max: None, failures_max: None, user_indices: Vec::new() };
    let cpus_per_node = rng.pick(&[2, 4, 4]);
    let groups = vec![node_group("main", node_count, cpus_per_node)];
    let isolation_class = rng.pick(&[IsolationClass::Fenced, IsolationClass::Strict]);
    CompiledJob {
        name: "job".into(),
        shape: TaskShape { pool: Some(pool), groups, ..TaskShape::default() },
        retry: RetryPolicy { infra: 1_000, ..RetryPolicy::default() },
        grace_ms: 5 * SECOND_MS,
        prepare_timeout_ms: 60 * MINUTE_MS,
        isolation: IsolationPolicy { class: isolation_class, lease_ms: None },
        array: (node_count == 1 && rng.chance_permille(400)).then_some(array),
        ..CompiledJob::default()
    }
}

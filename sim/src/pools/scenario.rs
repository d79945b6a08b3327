//! The random parameters of a run: the kind of cloud, the pools, the fault rates, and the jobs.

use super::cloud::Flavor;
use super::trouble::Trouble;
use crate::rng::Rng;
use crate::workload::group;
use yard_common::Amounts;
use yard_common::id::{PoolId, PrincipalId, TaskRange};
use yard_core::job::{
    Array, Decides, Dependencies, Isolation, IsolationClass, JobPlan, NodeSelector, Shape,
};
use yard_core::provision::{Capacity, Provisioning, RunningJobs, ShapeChoice};
use yard_core::retry::RetryPolicy;

pub(super) const SECOND: u64 = 1_000;
pub(super) const MINUTE: u64 = 60 * SECOND;
/// By this time, all temporary faults have ended and all random jobs have been submitted.
pub(super) const CALM_MS: u64 = 60 * MINUTE;
/// The node count of the largest gang. Every pool's maximum size is at least this.
const GANG_NODES_MAX: u64 = 4;
/// The resources of each VM.
pub(super) const AMOUNTS: Amounts =
    Amounts { cpu_milli: 4_000, memory_bytes: 16 << 30, disk_bytes: 100 << 30 };

/// The hourly price of each VM, in millionths of the currency unit.
pub(super) const PRICE_MICROS: u64 = 3_600_000;

/// The parameters that are drawn at the start of a run.
pub(super) struct Scenario {
    pub(super) flavor: Flavor,
    /// Whether the leader sends work to both provider instances.
    pub(super) is_split_brain: bool,
    /// The base probability of each kind of fault in a call or message.
    pub(super) call_faults: u64,
    /// The probability that a new VM is defective.
    pub(super) defects: u64,
    /// The cloud account's quota while the faults last.
    pub(super) quota: usize,
    pub(super) pools: Vec<Provisioning>,
    pub(super) trouble: Option<Trouble>,
    /// Whether the first pool or the workspace has a small budget while the faults last.
    pub(super) has_budget: bool,
}

impl Scenario {
    pub(super) fn draw(rng: &mut Rng) -> Scenario {
        Scenario {
            flavor: rng.pick(&[Flavor::Azure, Flavor::Ec2, Flavor::Google]),
            is_split_brain: rng.chance(250),
            call_faults: rng.pick(&[0, 20, 60, 120]),
            defects: rng.pick(&[0, 0, 100, 200, 700]),
            quota: rng.pick(&[3, 6, 100, 100]),
            pools: (0..rng.pick(&[1, 1, 2])).map(|_| pool(rng)).collect(),
            trouble: rng.chance(250).then(|| rng.pick(&Trouble::ALL)),
            has_budget: rng.chance(100),
        }
    }
}

fn pool(rng: &mut Rng) -> Provisioning {
    let shape = |name: &&str| ShapeChoice {
        name: (*name).into(),
        resources: None,
        price_micros: Some(PRICE_MICROS),
        fallback_price_micros: Some(PRICE_MICROS),
    };
    let settings = Provisioning {
        // A placeholder: `World::set_up` sets the id once it has added the service.
        provider: PrincipalId(0),
        shapes: ["first", "second"].iter().take(rng.pick(&[1, 2])).map(shape).collect(),
        zones: ["a", "b"].into_iter().take(rng.pick(&[0, 1, 2, 2])).map(Box::from).collect(),
        capacity: rng.pick(&[Capacity::Dedicated, Capacity::Spot]),
        min: rng.pick(&[0, 0, 1, 2]),
        max: rng.between(GANG_NODES_MAX, 8) as u32,
        running: RunningJobs::Requeue,
        idle_ms: rng.pick(&[0, 20 * SECOND, 5 * MINUTE]),
        boot_timeout_ms: rng.pick(&[5 * MINUTE, 10 * MINUTE]),
        vm_image: None,
        create_accounts: false,
        fallback: None,
        keep_ms_max: None,
    };
    let has_fallback = settings.capacity == Capacity::Spot && settings.max.is_multiple_of(2);
    Provisioning { fallback: has_fallback.then_some(Capacity::Dedicated), ..settings }
}

/// A single task, an array or a gang, with more retries than the faults of a run can use up.
pub(super) fn job(rng: &mut Rng, pool: PoolId) -> JobPlan {
    let node_count = if rng.chance(400) { rng.between(2, GANG_NODES_MAX) as u32 } else { 1 };
    let tasks = TaskRange { first: 0, len: rng.between(2, 6) as u32 };
    let array = Array { tasks, running_max: None, failures_max: None, shown: Vec::new() };
    let cpus_per_node = rng.pick(&[2, 4, 4]);
    let groups = vec![group("main", node_count, cpus_per_node)];
    let isolation_class = rng.pick(&[IsolationClass::Fenced, IsolationClass::Strict]);
    JobPlan {
        name: "job".into(),
        shape: Shape { pool: Some(pool), exclusive: false, groups, place: NodeSelector::default() },
        priority: 0,
        time_limit_ms: None,
        not_before_wall_ms: None,
        after: Dependencies::default(),
        hold: false,
        preemptible: None,
        retry: RetryPolicy { infra: 1_000, ..RetryPolicy::default() },
        grace_ms: 5 * SECOND,
        prepare_ms: 60 * MINUTE,
        isolation: Isolation { class: isolation_class, lease_ms: None },
        decides: Decides::EveryRank,
        array: (node_count == 1 && rng.chance(400)).then_some(array),
        any_of: Vec::new(),
        chosen: None,
        stall_kill_ms: None,
        needs: None,
        code: None,
        locality: None,
        checkpoint: None,
        search: None,
        batch_size: None,
        notify: None,
        sizing: None,
    }
}

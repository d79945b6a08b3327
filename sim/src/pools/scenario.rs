//! What a seed chooses: the cloud, the pools, the intensity of faults, and the jobs.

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
/// When the last fault ends, and the last job is submitted.
pub(super) const CALM_MS: u64 = 60 * MINUTE;
/// The nodes of the largest gang. Every pool may have so many.
const GANG_NODES_MAX: u64 = 4;
/// What each VM has.
pub(super) const AMOUNTS: Amounts =
    Amounts { cpu_milli: 4_000, memory_bytes: 16 << 30, disk_bytes: 100 << 30 };

/// The hourly price of each VM, in millionths.
pub(super) const PRICE_MICROS: u64 = 3_600_000;

/// The fixed choices of a schedule.
pub(super) struct Scenario {
    pub(super) flavor: Flavor,
    /// Whether the leader sends work to both provider instances.
    pub(super) is_split_brain: bool,
    /// How often a call or message is faulty, in thousandths, for each kind of fault.
    pub(super) call_faults: u64,
    /// How often a new VM is defective, in thousandths.
    pub(super) defects: u64,
    /// The most VMs of one shape that the account may have.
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
    let pool = Provisioning {
        // Replaced when the service exists.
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
    let falls_back = pool.capacity == Capacity::Spot && pool.max.is_multiple_of(2);
    Provisioning { fallback: falls_back.then_some(Capacity::Dedicated), ..pool }
}

/// A single task, an array or a gang. No number of faults uses up its retries.
pub(super) fn job(rng: &mut Rng, pool: PoolId) -> JobPlan {
    let nodes = if rng.chance(400) { rng.between(2, GANG_NODES_MAX) as u32 } else { 1 };
    let tasks = TaskRange { first: 0, len: rng.between(2, 6) as u32 };
    let array = Array { tasks, running_max: None, failures_max: None, shown: Vec::new() };
    let groups = vec![group("main", nodes, rng.pick(&[2, 4, 4]))];
    let class = rng.pick(&[IsolationClass::Fenced, IsolationClass::Strict]);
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
        isolation: Isolation { class, lease_ms: None },
        decides: Decides::EveryRank,
        array: (nodes == 1 && rng.chance(400)).then_some(array),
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

//! The random parameters that a seed fixes before its run starts: sizes, timings and fault kinds.

use crate::faults::{FaultKind, GENERAL_FAULT_KINDS};
use crate::managed_checkpoints::FIRST_CHECKPOINT_SEED;
use crate::overload::FIRST_OVERLOAD_SEED;
use crate::preemption::FIRST_PREEMPTION_SEED;
use crate::rng::Rng;
use crate::watchdog::FIRST_WATCHDOG_SEED;
use yard_common::id::FeatureLevel;
use yard_core::command::FEATURE_LEVEL_MAX;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The seed from which all other fields are drawn.
    pub seed: u64,
    /// The number of voting coordinators at the start.
    pub initial_voter_count: usize,
    /// The number of coordinators that can be added later, to grow the cluster or replace others.
    pub extra_coordinator_count: usize,
    /// Whether the cluster starts with one coordinator and adds more.
    pub should_grow: bool,
    /// When a growing cluster starts to add coordinators.
    pub grow_at_ms: u64,
    /// The number of machines that run an agent.
    pub machine_count: usize,
    /// The number of clients, including the operator.
    pub client_count: usize,
    /// The fault kinds to draw from. A kind that is listed several times is more likely.
    pub fault_kinds: Vec<FaultKind>,
    /// The longest time between two faults.
    pub fault_interval_max_ms: u64,
    /// The longest duration of an outage.
    pub outage_max_ms: u64,
    /// Whether coordinators grant votes even while they receive heartbeats from a leader.
    pub allows_disruptive_elections: bool,
    /// Whether the run stresses leases: long `strict` tasks, on machines that reach only some of
    /// the coordinators. Other runs rarely exercise the invariants about overlapping attempts.
    pub stresses_leases: bool,
    /// The number of applied entries after which a coordinator takes a snapshot and compacts its
    /// log.
    pub snapshot_interval_entries: u64,
    /// The most tasks in one chain.
    pub chain_len_max: u32,
    /// The number of commands that the run should apply. Clients stop submitting once the submitted
    /// jobs are expected to produce this many commands. Faults continue until this many have been
    /// applied.
    pub commands_target: u64,
    /// Whether some jobs have managed checkpoints.
    pub has_managed_checkpoints: bool,
    /// Whether some jobs have `auto_resume`, and the leader sends the watchdog's commands.
    pub has_watchdog: bool,
    /// Whether the queues preempt.
    pub has_preemption: bool,
}

/// The number of coordinators to which a smaller cluster grows.
pub const GROWN_VOTER_COUNT: usize = 3;

/// Each run must apply at least this many commands.
pub const COMMANDS_MIN: u64 = 2_000;
/// Each run must finish at least this many tasks.
pub const TASKS_MIN: u64 = 50;
/// Each run must inject at least this many faults.
pub const FAULTS_MIN: u64 = 20;

/// The fault kinds that stress leases. A repeated kind is more likely.
const LEASE_FAULT_KINDS: [FaultKind; 6] = [
    FaultKind::MachinePartition,
    FaultKind::MachinePartition,
    FaultKind::OneWayLinkDown,
    FaultKind::MemberCrash,
    FaultKind::MemberPowerLoss,
    FaultKind::LossyNetwork,
];

impl Scenario {
    /// The cluster's feature level. Odd seeds stay one level behind, like a cluster between an
    /// upgrade and `raise-level`, unless their jobs need the latest level.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        let is_one_level_behind = self.seed % 2 == 1 && !self.has_managed_checkpoints;
        FeatureLevel(FEATURE_LEVEL_MAX.0 - u32::from(is_one_level_behind))
    }

    /// Whether the copies of outputs take time. In the other runs they are made at once.
    #[must_use]
    pub fn has_slow_copies(&self) -> bool {
        self.seed % 16 == 12
    }

    /// Draws the scenario of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Scenario {
        let rng_stream = 1;
        let mut rng = Rng::new(seed, rng_stream);
        let mut fault_kinds: Vec<FaultKind> =
            GENERAL_FAULT_KINDS.into_iter().filter(|_| rng.chance_permille(450)).collect();
        while fault_kinds.len() < 3 {
            fault_kinds.push(rng.pick(&GENERAL_FAULT_KINDS));
        }
        let stresses_leases = rng.chance_permille(200);
        if stresses_leases {
            fault_kinds.retain(|kind| LEASE_FAULT_KINDS.contains(kind));
            fault_kinds.extend(LEASE_FAULT_KINDS);
        }
        let voter_count = rng.pick(&[3, 3, 3, 5]);
        let grow_at_ms = rng.between(5_000, 30_000);
        let mut outage_max_ms = rng.pick(&[2_000, 12_000, 95_000]);
        // A growing cluster gets long partitions, to test nodes that still use a fence time from
        // when the cluster had only one coordinator.
        let should_grow = !stresses_leases && rng.chance_permille(80);
        if should_grow {
            outage_max_ms = 95_000;
            fault_kinds.truncate(4);
            fault_kinds.extend([FaultKind::MachinePartition; 4]);
        }
        if seed >= FIRST_OVERLOAD_SEED {
            // An overload must not get a node marked `Lost`, but any other fault could explain such
            // a loss. So some seeds have only overloads.
            if seed.is_multiple_of(16) {
                fault_kinds.clear();
            }
            fault_kinds.push(FaultKind::Overload);
        }
        // Every eighth seed omits the newer features below, so that high seeds too include
        // clusters that are one feature level behind.
        let may_need_latest_level = seed % 8 != 7;
        Scenario {
            seed,
            stresses_leases,
            initial_voter_count: if should_grow { 1 } else { voter_count },
            extra_coordinator_count: 2,
            should_grow,
            grow_at_ms,
            machine_count: rng.between(8, 11) as usize,
            client_count: 4,
            fault_kinds,
            fault_interval_max_ms: rng.pick(&[1_200, 2_500, 5_000]),
            outage_max_ms: if stresses_leases { 12_000 } else { outage_max_ms },
            allows_disruptive_elections: rng.chance_permille(300),
            snapshot_interval_entries: rng.pick(&[250, 600, 1_000_000]),
            chain_len_max: rng.pick(&[1, 4, 16]),
            commands_target: COMMANDS_MIN,
            has_managed_checkpoints: seed >= FIRST_CHECKPOINT_SEED && may_need_latest_level,
            has_preemption: seed >= FIRST_PREEMPTION_SEED && may_need_latest_level,
            has_watchdog: seed >= FIRST_WATCHDOG_SEED && may_need_latest_level,
        }
    }
}

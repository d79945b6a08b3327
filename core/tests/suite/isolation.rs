//! When the leader marks unreachable nodes `Lost`, depending on their jobs' isolation and on their
//! arbiters. Also tests `RescheduleBlocker`, the reason that users see while that decision is
//! pending.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_common::state::NodeState;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, IsolationClass, IsolationPolicy};
use yard_core::lease::{DetectorVerdict, FailureDetector};
use yard_core::lease::{LeaseVote, Promise, RescheduleBlocker};
use yard_core::limits::{FENCE_MS_MAX, FENCE_MS_MIN, TOLERANT_ISOLATION_TIMEOUT_MS};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::provision::{CapacityType, Observation, ProvisioningSettings};

const FENCED: IsolationPolicy = IsolationPolicy { class: IsolationClass::Fenced, lease_ms: None };
const STRICT: IsolationPolicy = IsolationPolicy { class: IsolationClass::Strict, lease_ms: None };

/// A cluster with three coordinators, nodes that are each other's arbiters, and a failure detector
/// that runs twice a second.
struct Fleet {
    cluster: TestCluster,
    detector: FailureDetector,
    /// Nodes that send no heartbeats. The coordinators have promised not to renew their leases.
    unreachable_nodes: BTreeSet<NodeId>,
}

impl Fleet {
    fn with_nodes(node_count: u32) -> Fleet {
        let mut cluster = TestCluster::new();
        let voters = [1, 2, 3].map(MemberId).into();
        cluster.apply_ok(
            Actor::Leader,
            Command::Cluster(ClusterCommand::SetVoters { voters, new_voters: None }),
        );
        let mut fleet =
            Fleet { cluster, detector: FailureDetector::default(), unreachable_nodes: [].into() };
        fleet.add_nodes(node_count);
        fleet.run_for(2_000);
        fleet
    }

    /// Adds nodes that can act as arbiters.
    fn add_nodes(&mut self, node_count: u32) {
        for _ in 0..node_count {
            let node =
                self.cluster.join_node(&format!("n{}", self.cluster.state.nodes.len()), 4, &[]);
            // The `details` of `GANG_CONNECTIONS` hold the port on which the agent accepts its
            // peers.
            let capabilities = [(capability::FENCING, ""), (capability::GANG_CONNECTIONS, "7101")];
            let to_capability = |(name, details): (&str, &str)| Capability {
                name: name.into(),
                details: details.into(),
                unavailable_reason: None,
            };
            let old_inventory = (*self.cluster.state.nodes[node].inventory).clone();
            let inventory = Inventory {
                capabilities: Some(capabilities.map(to_capability).into()),
                ..old_inventory
            };
            self.cluster.apply_ok(
                Actor::Node(node),
                Command::Node(NodeCommand::UpdateInventory { node, inventory }),
            );
        }
    }

    /// Orders and boots spot machines. Their nodes get the next node ids.
    fn add_spot_machines(&mut self, count: u64) -> Vec<MachineId> {
        let provider = self.cluster.add_provider("cloud");
        let settings = ProvisioningSettings {
            capacity_type: CapacityType::Spot,
            ..machines::default_provisioning_settings(provider)
        };
        let pool = self.cluster.add_managed_pool("spot", settings);
        let machine_ids = self.cluster.order_machines(pool, count);
        let gpu_count = 0;
        for machine_id in &machine_ids {
            self.cluster.boot_machine(*machine_id, gpu_count);
        }
        self.run_for(2_000);
        machine_ids
    }

    /// Drains an idle node, and immediately shuts it down. Its agent announces the shutdown first,
    /// so the cluster expects the node to be unreachable for two minutes.
    fn drain_and_shut_down(&mut self, node: u32) {
        let node = NodeId(node);
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            Command::Node(NodeCommand::Drain { node, schedule }),
        );
        let shutdown = NodeCommand::ShuttingDown { node, duration_ms: 120_000 };
        self.cluster.apply_ok(Actor::Node(node), Command::Node(shutdown));
        self.unreachable_nodes.insert(node);
    }

    /// Starts a job on each of the nodes, and makes them unreachable.
    fn partition_with_jobs(&mut self, nodes: &[u32], isolation: IsolationPolicy) {
        for node in nodes.iter().copied().map(NodeId) {
            let job = self.cluster.submit(CompiledJob { isolation, ..single_task_job() });
            let allocation = self.cluster.place(job, TaskRange::one(0), &[node]);
            self.cluster.report_started(node, allocation, ONE_TASK);
            self.unreachable_nodes.insert(node);
        }
    }

    /// Advances time in steps of 500 ms. Each step runs the failure detector and commits its
    /// commands. Then each reachable node acknowledges its `ArbiterTerms`: the leader's
    /// instructions to an arbiter, such as the promises that it must make.
    fn run_for(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / 500 {
            self.cluster.advance_time(500);
            let DetectorVerdict {
                commands, requests_to_arbiters, next_arbiter_set_command, ..
            } = self.run_failure_detector();
            let commands = commands.into_iter().map(Command::Node);
            for command in commands.chain(next_arbiter_set_command.map(Command::Cluster)) {
                self.cluster.apply_ok(Actor::Leader, command);
            }
            let state = &self.cluster.state;
            for (id, _) in state.nodes.iter().filter(|(id, _)| !self.unreachable_nodes.contains(id))
            {
                let terms = state
                    .arbiter_terms(id, requests_to_arbiters.get(&id).cloned().unwrap_or_default())
                    .unwrap();
                // The node stores exactly what it has received.
                let stored_terms = &terms;
                self.detector.on_arbiter_terms_ack(id, terms.acknowledgment(stored_terms));
            }
        }
    }

    /// Gives the failure detector the heartbeat ages and promises of all three coordinators, and
    /// returns its decisions.
    fn run_failure_detector(&mut self) -> DetectorVerdict {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        self.detector.sync_with_state(state);
        // The heartbeats of unreachable nodes are older than the lease of 3 s.
        let node_with_heartbeat_age =
            |id| (id, if self.unreachable_nodes.contains(&id) { 3_300 } else { 0 });
        let heartbeat_ages_ms: Vec<_> =
            state.nodes.iter().map(|(id, _)| node_with_heartbeat_age(id)).collect();
        for member in [1, 2, 3].map(MemberId) {
            let promise = |&node: &NodeId| {
                let lease = state.nodes[node].lease;
                let membership = state.membership.id;
                LeaseVote::Promised(Promise { member, node, lease, membership })
            };
            let votes: Vec<LeaseVote> = self.unreachable_nodes.iter().map(promise).collect();
            self.detector.record_reply(member, &heartbeat_ages_ms, &votes, now_ms);
        }
        let no_reported_lease = |_| None;
        self.detector.evaluate(state, no_reported_lease, now_ms)
    }

    /// The ids of the nodes that are marked `Lost`.
    fn lost_nodes(&self) -> Vec<u32> {
        let nodes = self.cluster.state.nodes.iter();
        nodes.filter(|(_, node)| node.state == NodeState::Lost).map(|(id, _)| id.0).collect()
    }

    /// The condition that the jobs of an unreachable node wait for.
    fn reschedule_blocker(&self, node: u32) -> Option<RescheduleBlocker> {
        self.cluster.state.reschedule_blocker(NodeId(node))
    }

    fn set_pool_settings(&mut self, settings: PoolConfig) {
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            Command::Config(ConfigCommand::SetPool(self.cluster.pool, settings)),
        );
    }
}

#[test]
fn half_of_a_fleet_is_marked_lost_once_the_other_half_has_promised() {
    let mut fleet = Fleet::with_nodes(4);
    fleet.partition_with_jobs(&[0, 1], FENCED);
    fleet.run_for(500);
    assert_eq!(
        (fleet.lost_nodes(), fleet.reschedule_blocker(0)),
        (vec![], Some(RescheduleBlocker::Lease { lease_ms: 3_000 }))
    );
    fleet.run_for(500);
    assert_eq!(fleet.lost_nodes(), [0, 1]);
    // The fleet now consists of the two surviving nodes, so one node is half of it.
    fleet.run_for(2_000);
    fleet.partition_with_jobs(&[2], FENCED);
    fleet.run_for(1_000);
    assert_eq!(fleet.lost_nodes(), [0, 1, 2]);
}

#[test]
fn losing_most_of_a_fleet_needs_confirmation_even_if_new_nodes_join() {
    let mut fleet = Fleet::with_nodes(5);
    fleet.partition_with_jobs(&[0, 1, 2], FENCED);
    fleet.add_nodes(20);
    fleet.run_for(120_000);
    assert_eq!(
        (fleet.lost_nodes(), fleet.reschedule_blocker(2)),
        (vec![], Some(RescheduleBlocker::PowerOffConfirmation))
    );
    let old_lease = fleet.cluster.state.nodes[NodeId(2)].lease;
    fleet
        .cluster
        .apply_ok(fleet.cluster.admin_actor(), Command::Node(NodeCommand::ConfirmDead(NodeId(2))));
    assert_eq!(fleet.cluster.task_states(JobId(2)), "0:Queued");
    assert!(fleet.cluster.state.nodes[NodeId(2)].lease > old_lease, "the old lease is invalid");
}

#[test]
fn most_of_a_fleet_is_marked_lost_at_the_announced_reclaim_time() {
    let mut fleet = Fleet::with_nodes(5);
    fleet.partition_with_jobs(&[0, 1, 2, 3], FENCED);
    for node in [0, 1, 2].map(NodeId) {
        // The cloud announces that it will reclaim the machine.
        let kind = NoticeKind::Gone;
        let name = "Preempt".into();
        let notice = Some(NoticeReport { kind, name, starts_in_ms: 30_000, drain_lead_ms: 60_000 });
        fleet
            .cluster
            .apply_ok(Actor::Node(node), Command::Node(NodeCommand::SetNotice { node, notice }));
    }
    fleet.run_for(29_000);
    assert_eq!(fleet.lost_nodes(), Vec::<u32>::new());
    fleet.run_for(1_000);
    assert_eq!(fleet.lost_nodes(), [0, 1, 2]);
    assert_eq!(fleet.cluster.task_states(JobId(2)), "0:Queued");
}

#[test]
fn strict_jobs_and_idle_nodes_bypass_arbiters_and_the_eviction_limit() {
    let mut fleet = Fleet::with_nodes(5);
    fleet.partition_with_jobs(&[0, 1, 2], STRICT);
    fleet.unreachable_nodes.insert(NodeId(3));
    fleet.run_for(500);
    assert_eq!(fleet.lost_nodes(), [0, 1, 2, 3]);
}

#[test]
fn the_only_node_of_a_fleet_is_marked_lost() {
    let mut fleet = Fleet::with_nodes(1);
    fleet.partition_with_jobs(&[0], FENCED);
    fleet.run_for(500);
    assert_eq!(fleet.lost_nodes(), [0]);
}

#[test]
fn the_eviction_limit_applies_until_the_fence_time_has_passed() {
    let mut fleet = Fleet::with_nodes(12);
    fleet.set_pool_settings(PoolConfig { fence_ms: Some(20_000), ..PoolConfig::default() });
    fleet.partition_with_jobs(&[0, 1, 2, 3, 4], FENCED);
    fleet.run_for(15_000);
    let rate_limited = RescheduleBlocker::EvictionLimit { interval_ms: 10_000 };
    assert_eq!((fleet.lost_nodes(), fleet.reschedule_blocker(4)), (vec![0, 1], Some(rate_limited)));
    fleet.run_for(6_000);
    assert_eq!(fleet.lost_nodes(), [0, 1, 2, 3, 4]);
}

#[test]
fn nodes_are_not_marked_lost_immediately_when_the_first_one_returns_from_a_partition() {
    let mut fleet = Fleet::with_nodes(5);
    fleet.partition_with_jobs(&[0, 1, 2], FENCED);
    fleet.run_for(600_000);
    fleet.unreachable_nodes.remove(&NodeId(0));
    fleet.run_for(9_000);
    fleet.unreachable_nodes.remove(&NodeId(1));
    fleet.run_for(2_000);
    // Node 1 has returned 9 s after node 0, and was not marked `Lost` in the meantime.
    assert_eq!(fleet.lost_nodes(), [2]);
}

#[test]
fn a_longer_job_lease_is_sent_to_the_node_and_delays_its_loss() {
    let mut fleet = Fleet::with_nodes(3);
    fleet.partition_with_jobs(&[0], IsolationPolicy { lease_ms: Some(30_000), ..STRICT });
    let desired_set = fleet.cluster.state.desired_set(NodeId(0)).unwrap();
    assert_eq!(
        desired_set.assignments[0].lease_excess_ms,
        Some(27_000),
        "the job's lease of 30 s minus the node's lease of 3 s"
    );
    fleet.run_for(29_000);
    assert_eq!(
        (fleet.lost_nodes(), fleet.reschedule_blocker(0)),
        (vec![], Some(RescheduleBlocker::Lease { lease_ms: 30_000 }))
    );
    fleet.run_for(1_500);
    assert_eq!(fleet.lost_nodes(), [0]);
}

#[test]
fn the_timeout_of_tolerant_jobs_restarts_at_each_loss() {
    let mut fleet = Fleet::with_nodes(3);
    fleet.partition_with_jobs(
        &[0],
        IsolationPolicy { class: IsolationClass::Tolerant, lease_ms: None },
    );
    let cluster = &mut fleet.cluster;
    let node = NodeId(0);
    cluster.mark_lost(node);
    assert_eq!(cluster.state.reschedule_blocker(node), Some(RescheduleBlocker::NodeReturn));
    cluster.mark_reachable(node);
    cluster.advance_time(TOLERANT_ISOLATION_TIMEOUT_MS - 1_000);
    cluster.mark_lost(node);
    cluster.advance_time(TOLERANT_ISOLATION_TIMEOUT_MS - 1);
    assert_eq!(cluster.task_states(JobId(0)), "0:Running");
    cluster.advance_time(1);
    assert_eq!(cluster.task_states(JobId(0)), "0:Queued");
}

#[test]
fn a_pool_sets_the_fence_time_and_the_default_isolation() {
    let mut fleet = Fleet::with_nodes(1);
    // How long a job's ranks keep running on a partitioned node.
    let partition_survival_ms = |fleet: &Fleet, isolation| {
        fleet.cluster.state.partition_survival_ms(
            &CompiledJob { isolation, ..single_task_job() },
            fleet.cluster.queue,
        )
    };
    assert_eq!(
        [FENCED, STRICT].map(|isolation| partition_survival_ms(&fleet, isolation)),
        [60_000, 3_000]
    );
    let strict_class = Some(IsolationClass::Strict);
    fleet.set_pool_settings(PoolConfig {
        fence_ms: Some(10_000),
        isolation: strict_class,
        ..Default::default()
    });
    // A client that predates both settings omits them from its change. The pool then keeps their
    // values.
    fleet.set_pool_settings(PoolConfig::default());
    assert_eq!(partition_survival_ms(&fleet, FENCED), 10_000);
    let state = &fleet.cluster.state;
    let queue = fleet.cluster.queue;
    assert_eq!(state.default_isolation(None, queue), IsolationClass::Strict);
    // A fence time of 0 restores the default.
    fleet.set_pool_settings(PoolConfig {
        lease_ms: 30_000,
        fence_ms: Some(0),
        ..PoolConfig::default()
    });
    assert_eq!(
        partition_survival_ms(&fleet, FENCED),
        90_000,
        "the fence time is at least three leases"
    );

    let mut cluster = fleet.cluster;
    let strict_pool = Some(PoolId(0));
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::AddPool("other".into(), PoolConfig::default())),
    );
    // The queue's pools now have different classes, so a job that names no pool gets `Fenced`.
    let classes = [None, strict_pool].map(|pool| cluster.state.default_isolation(pool, queue));
    assert_eq!(classes, [IsolationClass::Fenced, IsolationClass::Strict]);
    let has_single_coordinator = false;
    assert_eq!(
        cluster.state.fence_ms(PoolId(1), has_single_coordinator),
        90_000,
        "arbiters come from every pool, so the longest lease of any pool sets the minimum"
    );
    for fence_ms in [FENCE_MS_MIN - 1, FENCE_MS_MAX + 1].map(Some) {
        let set_pool =
            ConfigCommand::SetPool(cluster.pool, PoolConfig { fence_ms, ..PoolConfig::default() });
        assert!(
            cluster
                .apply_refused(cluster.admin_actor(), Command::Config(set_pool))
                .to_string()
                .contains("fence_ms")
        );
    }
}

#[test]
fn a_repeated_arbiter_set_proposal_is_stale() {
    let mut cluster = Fleet::with_nodes(2).cluster;
    let proposal = Command::Cluster(ClusterCommand::RotateArbiters {
        persisted_set_number: cluster.state.arbiter_sets.number,
    });
    cluster.apply_ok(Actor::Leader, proposal.clone());
    assert_eq!(cluster.apply_refused(Actor::Leader, proposal), Rejection::Stale(Object::Cluster));
}

#[test]
fn a_drained_node_that_is_shut_down_does_not_delay_failover() {
    let mut fleet = Fleet::with_nodes(3);
    fleet.drain_and_shut_down(0);
    fleet.run_for(2_000);
    fleet.partition_with_jobs(&[2], FENCED);
    fleet.run_for(1_000);
    assert_eq!(fleet.lost_nodes(), [2]);
}

#[test]
fn a_drained_node_stays_in_service_below_the_provisioning_feature_level() {
    for (level, is_out_of_service) in
        [(feature::replay::RESULTS, false), (feature::replay::PROVISIONING, true)]
    {
        let mut cluster = TestCluster::at_level(level);
        let node = cluster.join_node("n0", NODE_CPU_COUNT, NO_GPUS);
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
        cluster
            .apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
        let state = &cluster.state;
        assert_eq!(state.is_out_of_service(&state.nodes[node]), is_out_of_service);
    }
}

#[test]
fn a_node_that_is_undrained_is_an_arbiter_again() {
    let mut fleet = Fleet::with_nodes(3);
    fleet.drain_and_shut_down(0);
    fleet.run_for(2_000);
    assert!(!fleet.cluster.state.arbiter_sets.includes(NodeId(0)));
    fleet.unreachable_nodes.clear();
    fleet
        .cluster
        .apply_ok(fleet.cluster.admin_actor(), Command::Node(NodeCommand::Undrain(NodeId(0))));
    fleet.run_for(2_000);
    // The node has been in the current set for a full rotation, so the previous set has it too.
    assert_eq!(*fleet.cluster.state.arbiter_sets.previous, [0, 1, 2].map(NodeId));
}

#[test]
fn drained_nodes_do_not_count_toward_the_eviction_limit() {
    // In a fleet of 8, the limit applies once 3 nodes have failed together. Here 5 are unreachable,
    // but the 3 drained ones do not count as failures.
    let mut fleet = Fleet::with_nodes(8);
    (0..3).for_each(|node| fleet.drain_and_shut_down(node));
    fleet.run_for(2_000);
    fleet.partition_with_jobs(&[3, 4], FENCED);
    fleet.run_for(1_000);
    assert_eq!(fleet.lost_nodes(), [3, 4]);
}

#[test]
fn a_failed_node_needs_no_confirmation_once_the_reclaimed_majority_is_deleted() {
    let mut fleet = Fleet::with_nodes(2);
    let machine_ids = fleet.add_spot_machines(5);
    // The spot machines, nodes 2 to 6, are reclaimed. Node 0, which was installed by hand, fails at
    // the same moment.
    fleet.partition_with_jobs(&[0, 2, 3, 4, 5, 6], FENCED);
    fleet.run_for(5_000);
    assert_eq!(
        (fleet.lost_nodes(), fleet.reschedule_blocker(0)),
        (vec![], Some(RescheduleBlocker::PowerOffConfirmation))
    );
    for machine_id in machine_ids {
        fleet.cluster.report_observation(machine_id, |machine| Observation::Stopped {
            machine,
            was_reclaimed: true,
        });
        fleet.cluster.report_observation(machine_id, Observation::Deleted);
    }
    assert_eq!(fleet.cluster.task_states(JobId(5)), "0:Queued");
    fleet.unreachable_nodes = [NodeId(0)].into();
    fleet.run_for(11_000);
    assert_eq!(fleet.lost_nodes(), [0]);
    fleet.run_for(2_000);
    assert_eq!(fleet.cluster.state.arbiter_sets.deleted_nodes, None);
}

//! Tests of the commands that the failure detector derives from missed heartbeats and promises.
//!
//! During a node's *maintenance*, a period that its agent requests, missed heartbeats do not mark
//! it `Lost`.

use super::*;
use crate::command::{
    AccessCommand, Actor, ClusterCommand, Command, Envelope, Inventory, Stamp, TokenScope,
};
use crate::lease::{LeaseGrantor, LeaseHolder, PromiseResponse};
use crate::lease::{LeaseTimes, MarkLost, Promise};
use yard_common::Amounts;
use yard_common::id::{BootId, ClusterId, LeaderId, LogIndex, PoolId, PrincipalId, TokenId};

const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const NODE: NodeId = NodeId(0);
const FIRST_LEASE: LeaseId = LeaseId(1);
/// The leader's boot clock when it receives the replies, unless a test gives another time.
const NOW_MS: u64 = 10_000;

/// A cluster state with three coordinators and one node.
struct TestCluster {
    state: State,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut cluster = TestCluster { state: State::default() };
        cluster.commit(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
        let cluster_id = ClusterId::from_u128(7);
        let initialize = ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name: "ada".into(),
            unix_login: None,
        };
        cluster.commit(Actor::Leader, Command::Cluster(initialize));
        let voters = [1, 2, 3].map(MemberId).into();
        cluster.commit(
            Actor::Leader,
            Command::Cluster(ClusterCommand::SetVoters { voters, new_voters: None }),
        );
        let token = TokenId::from_u128(1);
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        cluster.commit(Actor::User(PrincipalId(0)), Command::Access(add_token));
        let inventory = Inventory {
            boot_id: BootId::from_u128(1),
            amounts: Amounts { cpu_milli: 1_000, memory_bytes: 1, disk_bytes: 1 },
            devices: Vec::new(),
            labels: Vec::new(),
            address: "n1".into(),
            version: "0.1.0".into(),
            conditions: Vec::new(),
            completed_health_check_number: 0,
            setup: None,
            path_results: None,
            evacuation: None,
            capabilities: None,
        };
        let name = "n1".to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        cluster.commit(Actor::TokenBearer, Command::Node(join));
        cluster
    }

    fn commit(&mut self, actor: Actor, command: Command) {
        let LogIndex(last_applied) = self.state.applied_index;
        let index = LogIndex(last_applied + 1);
        let stamp = Stamp { cluster_ms: 1, wall_ms: 1 };
        let envelope = Envelope { actor, leader: LEADER, stamp, request_id: None };
        self.state.apply(index, &envelope, &command).reply.unwrap();
    }

    /// Passes the detector a reply in which coordinator `sender` promises not to renew the node's
    /// lease.
    fn send_promise(&self, detector: &mut FailureDetector, sender: u64, heartbeat_age_ms: u64) {
        self.send_promise_on_behalf_of(detector, sender, sender, heartbeat_age_ms);
    }

    /// Like `send_promise`, but the promise names `promiser`, which may differ from the sender.
    fn send_promise_on_behalf_of(
        &self,
        detector: &mut FailureDetector,
        sender: u64,
        promiser: u64,
        heartbeat_age_ms: u64,
    ) {
        let member = MemberId(promiser);
        let lease = self.state.nodes[NODE].lease;
        let membership = self.state.membership.id;
        let vote = LeaseVote::Promised(Promise { member, node: NODE, lease, membership });
        detector.record_reply(MemberId(sender), &[(NODE, heartbeat_age_ms)], &[vote], NOW_MS);
    }
}

/// Passes the detector a reply in which coordinator `sender` makes no promise.
fn send_no_promise(detector: &mut FailureDetector, sender: u64, heartbeat_age_ms: u64) {
    let vote = LeaseVote::NotPromised { node: NODE, heartbeat_age_ms };
    detector.record_reply(MemberId(sender), &[(NODE, heartbeat_age_ms)], &[vote], NOW_MS);
}

/// The commands that the detector derives at `NOW_MS`, if no agent has reported holding its lease.
fn derive_commands(detector: &mut FailureDetector, cluster: &TestCluster) -> Vec<NodeCommand> {
    detector.evaluate(&cluster.state, |_| None, NOW_MS).commands
}

#[test]
fn a_node_is_lost_only_once_a_majority_has_promised() {
    let cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    cluster.send_promise(&mut detector, 1, 4_000);
    assert_eq!(derive_commands(&mut detector, &cluster), []);
    // One coordinator has a recent heartbeat, so the node is alive. The promise is lifted by giving
    // the node the next lease, which the promise does not cover.
    send_no_promise(&mut detector, 3, 100);
    let lift_promises =
        NodeCommand::LiftLeasePromises(LiftPromises { node: NODE, lease: FIRST_LEASE });
    assert_eq!(derive_commands(&mut detector, &cluster), [lift_promises]);
    cluster.send_promise(&mut detector, 2, 4_000);
    let suspect = NodeCommand::MarkSuspect { node: NODE, lease: FIRST_LEASE };
    let membership = cluster.state.membership.id;
    let mark_lost = NodeCommand::MarkLost(MarkLost { node: NODE, lease: FIRST_LEASE, membership });
    assert_eq!(derive_commands(&mut detector, &cluster), [suspect, mark_lost]);
}

#[test]
fn a_coordinator_cannot_promise_for_another() {
    let cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    for member in [2, 3] {
        cluster.send_promise_on_behalf_of(&mut detector, 1, member, 4_000);
    }
    assert_eq!(derive_commands(&mut detector, &cluster), []);
}

#[test]
fn a_node_whose_lease_expired_during_maintenance_gets_the_next_lease() {
    let mut cluster = TestCluster::new();
    let maintenance = NodeCommand::SetMaintenance { node: NODE, duration_ms: 120_000 };
    cluster.commit(Actor::Node(NODE), Command::Node(maintenance));
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    for member in [1, 2, 3] {
        cluster.send_promise(&mut detector, member, 9_000);
    }
    assert_eq!(derive_commands(&mut detector, &cluster), [], "the node is in maintenance");
    // The node's renewals are refused, but count as heartbeats.
    for member in [1, 2] {
        detector.record_reply(MemberId(member), &[(NODE, 0)], &[], NOW_MS);
    }
    let lift_promises =
        NodeCommand::LiftLeasePromises(LiftPromises { node: NODE, lease: FIRST_LEASE });
    assert_eq!(derive_commands(&mut detector, &cluster), std::slice::from_ref(&lift_promises));
    cluster.commit(Actor::Leader, Command::Node(lift_promises));
    detector.sync_with_state(&cluster.state);
    assert_eq!(derive_commands(&mut detector, &cluster), []);
    // The agent returns, which ends the maintenance, and the node becomes unreachable again. The
    // detector waits briefly after any maintenance. It then marks the node `Suspect`, but not
    // `Lost` yet.
    cluster.commit(Actor::Node(NODE), Command::Node(NodeCommand::AgentReconnected(NODE)));
    for member in [1, 2, 3] {
        cluster.send_promise(&mut detector, member, 9_000);
    }
    let lease = cluster.state.nodes[NODE].lease;
    assert_eq!(derive_commands(&mut detector, &cluster), [], "the maintenance has only just ended");
    let suspect = NodeCommand::MarkSuspect { node: NODE, lease };
    assert_eq!(detector.evaluate(&cluster.state, |_| None, 14_000).commands, [suspect]);
}

/// A cluster whose node has just ended its maintenance, during which all coordinators promised not
/// to renew its lease.
fn cluster_after_maintenance() -> (TestCluster, FailureDetector) {
    let mut cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    let maintenance = NodeCommand::SetMaintenance { node: NODE, duration_ms: 120_000 };
    cluster.commit(Actor::Node(NODE), Command::Node(maintenance));
    detector.sync_with_state(&cluster.state);
    for member in [1, 2, 3] {
        cluster.send_promise(&mut detector, member, 15_000);
    }
    assert_eq!(derive_commands(&mut detector, &cluster), []);
    // The agent is back and no rank relies on the maintenance, so the agent ends it.
    let end_maintenance = NodeCommand::SetMaintenance { node: NODE, duration_ms: 0 };
    cluster.commit(Actor::Node(NODE), Command::Node(end_maintenance));
    (cluster, detector)
}

#[test]
fn promises_made_during_maintenance_do_not_mark_a_reachable_node_lost() {
    let (cluster, mut detector) = cluster_after_maintenance();
    for member in [1, 2, 3] {
        detector.record_reply(MemberId(member), &[(NODE, 200)], &[], NOW_MS);
    }
    let lift_promises =
        NodeCommand::LiftLeasePromises(LiftPromises { node: NODE, lease: FIRST_LEASE });
    assert_eq!(derive_commands(&mut detector, &cluster), [lift_promises]);
}

#[test]
fn heartbeats_missed_during_maintenance_do_not_count_afterwards() {
    let (cluster, mut detector) = cluster_after_maintenance();
    // The coordinators' last replies are from before the node's first renewal after the
    // maintenance.
    let commands_at = |detector: &mut FailureDetector, now_ms| {
        detector.evaluate(&cluster.state, |_| None, now_ms).commands
    };
    assert_eq!(commands_at(&mut detector, 10_500), []);
    assert_eq!(commands_at(&mut detector, 11_500), []);
    let suspect = NodeCommand::MarkSuspect { node: NODE, lease: FIRST_LEASE };
    assert_eq!(commands_at(&mut detector, 12_500), std::slice::from_ref(&suspect));
    let membership = cluster.state.membership.id;
    let mark_lost = NodeCommand::MarkLost(MarkLost { node: NODE, lease: FIRST_LEASE, membership });
    assert_eq!(commands_at(&mut detector, 14_500), [suspect, mark_lost]);
}

#[test]
fn a_node_that_is_reachable_again_before_it_is_marked_lost_gets_a_new_lease() {
    let cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    for member in [1, 2] {
        cluster.send_promise(&mut detector, member, 4_000);
        detector.record_reply(MemberId(member), &[(NODE, 100)], &[], NOW_MS);
    }
    let lift_promises =
        NodeCommand::LiftLeasePromises(LiftPromises { node: NODE, lease: FIRST_LEASE });
    assert_eq!(derive_commands(&mut detector, &cluster), [lift_promises]);
}

#[test]
fn a_lost_node_returns_when_its_agent_reports_the_current_lease() {
    let mut cluster = TestCluster::new();
    let membership = cluster.state.membership.id;
    let mark_lost = MarkLost { node: NODE, lease: FIRST_LEASE, membership };
    cluster.commit(Actor::Leader, Command::Node(NodeCommand::MarkLost(mark_lost)));
    let next_lease = cluster.state.nodes[NODE].lease;
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    send_no_promise(&mut detector, 1, 0);
    assert_eq!(detector.promise_requests(MemberId(1)), [], "a lost node needs no promise");
    let old_lease_report = |_| Some((FIRST_LEASE, NOW_MS));
    assert_eq!(detector.evaluate(&cluster.state, old_lease_report, NOW_MS).commands, []);
    let stale_report = |_| Some((next_lease, NOW_MS - LEASE_REPORT_VALIDITY_MS - 1));
    assert_eq!(detector.evaluate(&cluster.state, stale_report, NOW_MS).commands, []);
    let fresh_report = |_| Some((next_lease, NOW_MS - 100));
    let reachable_again = NodeCommand::MarkReachable { node: NODE, lease: next_lease };
    assert_eq!(detector.evaluate(&cluster.state, fresh_report, NOW_MS).commands, [reachable_again]);
}

#[test]
fn a_membership_change_discards_the_promises() {
    let mut cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    cluster.send_promise(&mut detector, 1, 4_000);
    cluster.send_promise(&mut detector, 2, 4_000);
    let voters = [1, 2, 3, 4, 5].map(MemberId).into();
    cluster.commit(
        Actor::Leader,
        Command::Cluster(ClusterCommand::SetVoters { voters, new_voters: None }),
    );
    detector.sync_with_state(&cluster.state);
    assert_eq!(
        derive_commands(&mut detector, &cluster),
        [],
        "the promises were under another membership"
    );
}

/// One node and three coordinators, connected by links that can fail. The simulation runs the real
/// lease holder, grantors and failure detector. The node learns its lease from any coordinator that
/// it can reach.
struct LeaseSimulation {
    cluster: TestCluster,
    detector: FailureDetector,
    grantors: Vec<LeaseGrantor>,
    holder: LeaseHolder,
    /// Whether the node can reach each coordinator.
    is_link_up: [bool; 3],
    /// Whether each coordinator is running.
    is_running: [bool; 3],
    now_ms: u64,
}

impl LeaseSimulation {
    fn new() -> LeaseSimulation {
        let cluster = TestCluster::new();
        let new_grantor = |id| {
            let membership = cluster.state.membership.clone();
            let now_ms = 0;
            let mut grantor =
                LeaseGrantor::new(MemberId(id), membership, LeaseTimes::DEFAULT, now_ms);
            grantor.on_lease_applied(NODE, FIRST_LEASE);
            grantor
        };
        let grantors = [1, 2, 3].map(new_grantor).into();
        let holder = LeaseHolder::new(NODE, FIRST_LEASE, LeaseTimes::DEFAULT);
        let mut simulation = LeaseSimulation {
            cluster,
            detector: FailureDetector::default(),
            grantors,
            holder,
            is_link_up: [true; 3],
            is_running: [true; 3],
            now_ms: 0,
        };
        assert_eq!(simulation.run_for(10_000), []);
        simulation
    }

    /// Advances time, and returns the commands that the leader committed meanwhile.
    fn run_for(&mut self, duration_ms: u64) -> Vec<NodeCommand> {
        let mut committed_commands = Vec::new();
        const RENEWAL_INTERVAL_MS: u64 = 500;
        for _ in 0..duration_ms / RENEWAL_INTERVAL_MS {
            self.now_ms += RENEWAL_INTERVAL_MS;
            let renewal = self.holder.create_renewal(self.now_ms);
            let links = self.is_link_up.into_iter().zip(self.is_running);
            for (grantor, (is_link_up, is_running)) in self.grantors.iter_mut().zip(links) {
                // Shows the grantor that its own coordinator has not stalled.
                grantor.record_own_liveness(self.now_ms);
                let renewal_result =
                    (is_link_up && is_running).then(|| grantor.on_renewal(&renewal, self.now_ms));
                if let Some(Ok(ack)) = renewal_result {
                    self.holder.on_ack(&ack);
                }
            }
            // The leader polls between two renewals.
            committed_commands.extend(self.poll_coordinators(self.now_ms + 300));
        }
        committed_commands
    }

    /// Polls the running coordinators as the leader does, and commits the resulting commands.
    fn poll_coordinators(&mut self, now_ms: u64) -> Vec<NodeCommand> {
        self.detector.sync_with_state(&self.cluster.state);
        let grantors = (1..).map(MemberId).zip(&mut self.grantors).zip(self.is_running);
        for ((id, grantor), _) in grantors.filter(|(_, is_running)| *is_running) {
            grantor.record_own_liveness(now_ms);
            let heartbeat_ages_ms = [(NODE, grantor.adjusted_heartbeat_age_ms(NODE, now_ms))];
            let mut votes = Vec::new();
            for (node, lease) in self.detector.promise_requests(id) {
                match grantor.on_promise_request(node, lease, now_ms) {
                    PromiseResponse::MustPersist(intent) => {
                        votes.push(LeaseVote::Promised(grantor.confirm_durable(intent)))
                    }
                    PromiseResponse::Promised(promise) => votes.push(LeaseVote::Promised(promise)),
                    PromiseResponse::Waiting { heartbeat_age_ms, .. } => {
                        votes.push(LeaseVote::NotPromised { node, heartbeat_age_ms })
                    }
                    PromiseResponse::Persisting | PromiseResponse::OtherLease { .. } => {}
                }
            }
            self.detector.record_reply(id, &heartbeat_ages_ms, &votes, now_ms);
        }
        let is_node_reachable = self.is_link_up.contains(&true);
        let holds_lease = self.holder.has_valid_lease(now_ms) && is_node_reachable;
        let lease_report = holds_lease.then(|| (self.holder.lease(), now_ms));
        let commands =
            self.detector.evaluate(&self.cluster.state, |_| lease_report, now_ms).commands;
        for command in &commands {
            self.cluster.commit(Actor::Leader, Command::Node(command.clone()));
        }
        let lease = self.cluster.state.nodes[NODE].lease;
        self.grantors.iter_mut().for_each(|grantor| grantor.on_lease_applied(NODE, lease));
        if is_node_reachable {
            self.holder.switch_lease(lease, LeaseTimes::DEFAULT);
        }
        commands
    }
}

#[test]
fn a_node_keeps_its_lease_if_it_reaches_a_majority_and_is_otherwise_lost_exactly_once() {
    for link_mask in 0..8u8 {
        let mut simulation = LeaseSimulation::new();
        simulation.is_link_up = [0, 1, 2].map(|bit| link_mask >> bit & 1 == 1);
        let committed_commands = simulation.run_for(600_000);
        let node_state = simulation.cluster.state.nodes[NODE].state;
        if link_mask.count_ones() >= 2 {
            assert_eq!(
                (node_state, committed_commands),
                (NodeState::Up, vec![]),
                "{:?}",
                simulation.is_link_up
            );
            assert!(simulation.holder.has_valid_lease(simulation.now_ms));
        } else {
            // The two commands mark the node `Suspect`, and then `Lost`.
            assert_eq!(
                (node_state, committed_commands.len()),
                (NodeState::Lost, 2),
                "{committed_commands:?}"
            );
        }
        simulation.is_link_up = [true; 3];
        simulation.run_for(10_000);
        assert_eq!(
            simulation.cluster.state.nodes[NODE].state,
            NodeState::Up,
            "after {link_mask:03b}"
        );
        assert!(simulation.holder.has_valid_lease(simulation.now_ms));
        assert_eq!(simulation.run_for(10_000), []);
    }
}

#[test]
fn promises_to_an_earlier_leader_are_lifted_once_the_node_is_reachable() {
    let mut simulation = LeaseSimulation::new();
    simulation.is_link_up = [false; 3];
    // Time jumps ahead, so the coordinators consider themselves stalled.
    simulation.now_ms += 9_000;
    for grantor in &mut simulation.grantors[..2] {
        grantor.record_own_liveness(simulation.now_ms);
        let PromiseResponse::Waiting { remaining_wait_ms, .. } =
            grantor.on_promise_request(NODE, FIRST_LEASE, simulation.now_ms)
        else {
            panic!("a stalled coordinator must wait");
        };
        for _ in 0..=remaining_wait_ms / 500 {
            simulation.now_ms += 500;
            grantor.record_own_liveness(simulation.now_ms);
        }
        let PromiseResponse::MustPersist(intent) =
            grantor.on_promise_request(NODE, FIRST_LEASE, simulation.now_ms)
        else {
            panic!("the coordinator's wait is over");
        };
        let _ = grantor.confirm_durable(intent);
    }
    // The leader that requested the promises has died, and the node is reachable again. Only the
    // third coordinator still renews its lease.
    simulation.detector = FailureDetector::default();
    simulation.is_link_up = [true; 3];
    let lift_promises =
        NodeCommand::LiftLeasePromises(LiftPromises { node: NODE, lease: FIRST_LEASE });
    assert_eq!(simulation.run_for(5_000), [lift_promises]);
    assert!(simulation.holder.has_valid_lease(simulation.now_ms));
}

#[test]
fn the_last_reply_of_a_dead_coordinator_does_not_keep_a_node_up() {
    // With a new leader, the detector has no earlier reply from the dead coordinator.
    for is_new_leader in [false, true] {
        let mut simulation = LeaseSimulation::new();
        simulation.is_link_up = [true, false, true];
        assert_eq!(simulation.run_for(10_000), []);
        simulation.is_running[2] = false;
        if is_new_leader {
            simulation.detector = FailureDetector::default();
        }
        // Only the leader receives the node's renewals, so the node's lease expires and the node
        // becomes suspect.
        let suspect = NodeCommand::MarkSuspect { node: NODE, lease: FIRST_LEASE };
        assert_eq!(simulation.run_for(12_000), [suspect]);
        assert!(!simulation.holder.has_valid_lease(simulation.now_ms));
        simulation.is_running[2] = true;
        let reachable_again = NodeCommand::MarkReachable { node: NODE, lease: FIRST_LEASE };
        assert_eq!(simulation.run_for(10_000), [reachable_again], "the lease is unchanged");
        assert!(simulation.holder.has_valid_lease(simulation.now_ms));
    }
}

#[test]
fn a_node_is_not_suspected_by_a_partitioned_leader_or_while_it_holds_its_lease() {
    let cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    detector.sync_with_state(&cluster.state);
    for (member, heartbeat_age_ms) in [(1, 0), (2, 9_000), (3, 0)] {
        detector.record_reply(MemberId(member), &[(NODE, heartbeat_age_ms)], &[], NOW_MS);
    }
    let mut commands_at = |responders: &[u64], lease_report, now_ms| {
        for member in responders {
            let heartbeat_age_ms = if *member == 2 { now_ms } else { 0 };
            detector.record_reply(MemberId(*member), &[(NODE, heartbeat_age_ms)], &[], now_ms);
        }
        detector.evaluate(&cluster.state, |_| lease_report, now_ms).commands
    };
    assert_eq!(commands_at(&[1], None, 60_000), [], "the leader is partitioned");
    let lease_report = Some((FIRST_LEASE, 60_000));
    assert_eq!(commands_at(&[1, 2], lease_report, 60_000), [], "the node reaches coordinator 3");
    let suspect = NodeCommand::MarkSuspect { node: NODE, lease: FIRST_LEASE };
    assert_eq!(commands_at(&[1, 2], None, 60_000), [suspect]);
}

#[test]
fn a_machine_is_not_suspected_before_its_agent_has_connected() {
    let mut cluster = TestCluster::new();
    let mut detector = FailureDetector::default();
    let mut requests_and_commands = |cluster: &TestCluster| {
        detector.sync_with_state(&cluster.state);
        (1..=3).for_each(|sender| send_no_promise(&mut detector, sender, 60_000));
        (
            detector.promise_requests(MemberId(1)),
            detector.evaluate(&cluster.state, |_| None, 100_000).commands,
        )
    };
    cluster.state.nodes[NODE].machine = Some(yard_common::id::MachineId(1));
    assert_eq!(requests_and_commands(&cluster), (Vec::new(), Vec::new()));
    // A node has capabilities once its agent has connected.
    cluster.state.nodes[NODE].inventory.make_mut().capabilities = Some(Box::default());
    let suspect = NodeCommand::MarkSuspect { node: NODE, lease: FIRST_LEASE };
    assert_eq!(requests_and_commands(&cluster), (vec![(NODE, FIRST_LEASE)], vec![suspect]));
}

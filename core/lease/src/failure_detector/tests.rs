//! The commands that the failure detector derives from missed heartbeats and promises.

use super::*;
use crate::{Judgement, LeaseGrantor, LeaseHolder};
use yard_common::Amounts;
use yard_common::id::{BootId, ClusterId, LeaderId, LogIndex, PoolId, PrincipalId, TokenId};
use yard_core::command::{Access, Actor, Cluster, Command, Envelope, Inventory, Scope, Stamp};
use yard_core::lease::{LeaseTimes, Lost, Promise};

const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const NODE: NodeId = NodeId(0);
const FIRST: LeaseId = LeaseId(1);

/// A cluster state with three coordinators and one node.
struct Lab(State);

impl Lab {
    fn new() -> Lab {
        let mut lab = Lab(State::default());
        lab.commit(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
        let cluster = ClusterId::from_u128(7);
        let initialise = Cluster::Initialise { cluster, admin: "ada".into(), unix: None };
        lab.commit(Actor::Leader, Command::Cluster(initialise));
        let voters = [1, 2, 3].map(MemberId).into();
        lab.commit(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint: None }));
        let token = TokenId::from_u128(1);
        let secret_sha256 = [7; 32];
        let scope = Scope::Join(PoolId(0));
        let add = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        lab.commit(Actor::User(PrincipalId(0)), Command::Access(add));
        let inventory = Inventory {
            boot: BootId::from_u128(1),
            amounts: Amounts { cpu_milli: 1_000, memory_bytes: 1, disk_bytes: 1 },
            devices: Vec::new(),
            labels: Vec::new(),
            address: "n1".into(),
            version: "0.1.0".into(),
            conditions: Vec::new(),
            checked: 0,
            setup: None,
            looked: None,
            evacuation: None,
            capabilities: None,
        };
        let name = "n1".to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        lab.commit(Actor::Bearer, Command::Node(join));
        lab
    }

    fn commit(&mut self, actor: Actor, command: Command) {
        let index = LogIndex(self.0.applied.0 + 1);
        let stamp = Stamp { cluster_ms: 1, wall_ms: 1 };
        let envelope = Envelope { actor, leader: LEADER, stamp, request: None };
        self.0.apply(index, &envelope, &command).reply.unwrap();
    }

    /// Reports the vote of coordinator `by` on the node to the detector.
    fn report(&self, detector: &mut FailureDetector, by: u64, silent_ms: u64, promised: bool) {
        self.report_as(detector, by, by, silent_ms, promised);
    }

    /// Like `report`, but a promise names `promiser`, who may differ from the sender.
    fn report_as(
        &self,
        detector: &mut FailureDetector,
        by: u64,
        promiser: u64,
        silent_ms: u64,
        promised: bool,
    ) {
        let member = MemberId(promiser);
        let lease = self.0.nodes[NODE].lease;
        let membership = self.0.membership.id;
        let vote = if promised {
            LeaseVote::Promised(Promise { member, node: NODE, lease, membership })
        } else {
            LeaseVote::Heard { node: NODE, silent_ms }
        };
        detector.count(MemberId(by), &[(NODE, silent_ms)], &[vote], 10_000);
    }
}

fn commands_of(detector: &mut FailureDetector, lab: &Lab) -> Vec<NodeCommand> {
    detector.judge(&lab.0, |_| None, 10_000).commands
}

#[test]
fn a_majority_decides_and_a_minority_does_not() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    lab.report(&mut detector, 1, 4_000, true);
    assert_eq!(commands_of(&mut detector, &lab), []);
    // One coordinator has a recent heartbeat, so the node is alive and gets the next lease.
    lab.report(&mut detector, 3, 100, false);
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(commands_of(&mut detector, &lab), [lift]);
    lab.report(&mut detector, 2, 4_000, true);
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    let membership = lab.0.membership.id;
    let lost = NodeCommand::Lost(Lost { node: NODE, lease: FIRST, membership });
    assert_eq!(commands_of(&mut detector, &lab), [suspect, lost]);
}

#[test]
fn a_coordinator_cannot_promise_for_another() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [2, 3] {
        lab.report_as(&mut detector, 1, member, 4_000, true);
    }
    assert_eq!(commands_of(&mut detector, &lab), []);
}

#[test]
fn an_agent_that_was_away_for_longer_than_its_lease_gets_the_next_one() {
    let mut lab = Lab::new();
    let maintenance = NodeCommand::Maintenance { node: NODE, for_ms: 120_000 };
    lab.commit(Actor::Node(NODE), Command::Node(maintenance));
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [1, 2, 3] {
        lab.report(&mut detector, member, 9_000, true);
    }
    assert_eq!(commands_of(&mut detector, &lab), [], "the node is in maintenance");
    // The node's renewals are refused, but count as heartbeats.
    for member in [1, 2] {
        detector.count(MemberId(member), &[(NODE, 0)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(commands_of(&mut detector, &lab), std::slice::from_ref(&lift));
    lab.commit(Actor::Leader, Command::Node(lift));
    detector.prepare(&lab.0);
    assert_eq!(commands_of(&mut detector, &lab), []);
    // The node returns and becomes unreachable again. It turns suspect, but is not lost yet.
    lab.commit(Actor::Node(NODE), Command::Node(NodeCommand::Back(NODE)));
    for member in [1, 2, 3] {
        lab.report(&mut detector, member, 9_000, true);
    }
    let lease = lab.0.nodes[NODE].lease;
    assert_eq!(commands_of(&mut detector, &lab), [], "it has had no time to reconnect");
    let suspect = NodeCommand::Suspect { node: NODE, lease };
    assert_eq!(detector.judge(&lab.0, |_| None, 14_000).commands, [suspect]);
}

/// A node that has just ended its maintenance, during which all coordinators promised not to renew
/// its lease.
fn after_maintenance() -> (Lab, FailureDetector) {
    let mut lab = Lab::new();
    let mut detector = FailureDetector::default();
    let maintenance = NodeCommand::Maintenance { node: NODE, for_ms: 120_000 };
    lab.commit(Actor::Node(NODE), Command::Node(maintenance));
    detector.prepare(&lab.0);
    for member in [1, 2, 3] {
        lab.report(&mut detector, member, 15_000, true);
    }
    assert_eq!(commands_of(&mut detector, &lab), []);
    // The agent is back and no rank relies on the maintenance, so the agent ends it.
    let end = NodeCommand::Maintenance { node: NODE, for_ms: 0 };
    lab.commit(Actor::Node(NODE), Command::Node(end));
    (lab, detector)
}

#[test]
fn promises_made_during_maintenance_do_not_mark_a_reachable_node_lost() {
    let (lab, mut detector) = after_maintenance();
    for member in [1, 2, 3] {
        detector.count(MemberId(member), &[(NODE, 200)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(commands_of(&mut detector, &lab), [lift]);
}

#[test]
fn heartbeats_missed_during_maintenance_do_not_count_afterwards() {
    let (lab, mut detector) = after_maintenance();
    // The coordinators replied before the node's first renewal arrived, if it has arrived at all.
    let commands_at =
        |detector: &mut FailureDetector, now_ms| detector.judge(&lab.0, |_| None, now_ms).commands;
    assert_eq!(commands_at(&mut detector, 10_500), []);
    assert_eq!(commands_at(&mut detector, 11_500), []);
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(commands_at(&mut detector, 12_500), std::slice::from_ref(&suspect));
    let membership = lab.0.membership.id;
    let lost = NodeCommand::Lost(Lost { node: NODE, lease: FIRST, membership });
    assert_eq!(commands_at(&mut detector, 14_500), [suspect, lost]);
}

#[test]
fn a_node_that_is_reachable_again_before_its_eviction_gets_a_new_lease() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [1, 2] {
        lab.report(&mut detector, member, 4_000, true);
        detector.count(MemberId(member), &[(NODE, 100)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(commands_of(&mut detector, &lab), [lift]);
}

#[test]
fn a_lost_node_returns_when_its_agent_reports_the_current_lease() {
    let mut lab = Lab::new();
    let membership = lab.0.membership.id;
    let lost = Lost { node: NODE, lease: FIRST, membership };
    lab.commit(Actor::Leader, Command::Node(NodeCommand::Lost(lost)));
    let next = lab.0.nodes[NODE].lease;
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    lab.report(&mut detector, 1, 0, false);
    assert_eq!(detector.asks(MemberId(1)), [], "a lost node needs no promise");
    let now_ms = 10_000;
    let old = |_| Some((FIRST, now_ms));
    assert_eq!(detector.judge(&lab.0, old, now_ms).commands, []);
    let late = |_| Some((next, now_ms - HELD_MS - 1));
    assert_eq!(detector.judge(&lab.0, late, now_ms).commands, []);
    let held = |_| Some((next, now_ms - 100));
    let returned = NodeCommand::Returned { node: NODE, lease: next };
    assert_eq!(detector.judge(&lab.0, held, now_ms).commands, [returned]);
}

#[test]
fn a_vote_ends_with_its_lease_and_its_membership() {
    let mut lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    lab.report(&mut detector, 1, 4_000, true);
    lab.report(&mut detector, 2, 4_000, true);
    let voters = [1, 2, 3, 4, 5].map(MemberId).into();
    lab.commit(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint: None }));
    detector.prepare(&lab.0);
    assert_eq!(commands_of(&mut detector, &lab), [], "the promises were under another membership");
}

/// One node and three coordinators, run by the real automata over links that can fail. The node
/// learns its lease from any coordinator that it can reach.
struct Network {
    lab: Lab,
    detector: FailureDetector,
    grantors: Vec<LeaseGrantor>,
    holder: LeaseHolder,
    link_up: [bool; 3],
    /// Whether each coordinator is running.
    alive: [bool; 3],
    now_ms: u64,
}

impl Network {
    fn new() -> Network {
        let lab = Lab::new();
        let grantor = |id| {
            let membership = lab.0.membership.clone();
            let mut grantor = LeaseGrantor::new(MemberId(id), membership, LeaseTimes::DEFAULT, 0);
            grantor.lease_applied(NODE, FIRST);
            grantor
        };
        let grantors = [1, 2, 3].map(grantor).into();
        let holder = LeaseHolder::new(NODE, FIRST, LeaseTimes::DEFAULT);
        let mut network = Network {
            lab,
            detector: FailureDetector::default(),
            grantors,
            holder,
            link_up: [true; 3],
            alive: [true; 3],
            now_ms: 0,
        };
        assert_eq!(network.run_for(10_000), []);
        network
    }

    /// Advances time, and returns the commands that the leader committed meanwhile.
    fn run_for(&mut self, ms: u64) -> Vec<NodeCommand> {
        let mut committed = Vec::new();
        for _ in 0..ms / 500 {
            self.now_ms += 500;
            let renewal = self.holder.renewal(self.now_ms);
            let links = self.link_up.into_iter().zip(self.alive);
            for (grantor, (link_up, alive)) in self.grantors.iter_mut().zip(links) {
                grantor.lives(self.now_ms);
                let answer = (link_up && alive).then(|| grantor.on_renewal(&renewal, self.now_ms));
                if let Some(Ok(ack)) = answer {
                    self.holder.on_ack(&ack, self.now_ms);
                }
            }
            // Between two renewals.
            committed.extend(self.sweep(self.now_ms + 300));
        }
        committed
    }

    fn sweep(&mut self, now_ms: u64) -> Vec<NodeCommand> {
        self.detector.prepare(&self.lab.0);
        let grantors = (1..).map(MemberId).zip(&mut self.grantors).zip(self.alive);
        for ((id, grantor), _) in grantors.filter(|(_, alive)| *alive) {
            grantor.lives(now_ms);
            let silent_ms = [(NODE, grantor.silent_ms(NODE, now_ms))];
            let mut votes = Vec::new();
            for (node, lease) in self.detector.asks(id) {
                match grantor.ask(node, lease, now_ms) {
                    Judgement::Persist(intent) => {
                        votes.push(LeaseVote::Promised(grantor.confirm(intent)))
                    }
                    Judgement::Promised(promise) => votes.push(LeaseVote::Promised(promise)),
                    Judgement::Heard { silent_ms, .. } => {
                        votes.push(LeaseVote::Heard { node, silent_ms })
                    }
                    Judgement::Pending | Judgement::OtherLease { .. } => {}
                }
            }
            self.detector.count(id, &silent_ms, &votes, now_ms);
        }
        let is_reached = self.link_up.contains(&true);
        let holds = self.holder.may_start(now_ms) && is_reached;
        let held = holds.then(|| (self.holder.lease(), now_ms));
        let commands = self.detector.judge(&self.lab.0, |_| held, now_ms).commands;
        for command in &commands {
            self.lab.commit(Actor::Leader, Command::Node(command.clone()));
        }
        let lease = self.lab.0.nodes[NODE].lease;
        self.grantors.iter_mut().for_each(|grantor| grantor.lease_applied(NODE, lease));
        if is_reached {
            self.holder.succeed(lease, LeaseTimes::DEFAULT);
        }
        commands
    }
}

#[test]
fn a_node_that_reaches_a_majority_keeps_its_lease_and_any_other_is_lost_once() {
    for pattern in 0..8u8 {
        let mut network = Network::new();
        network.link_up = [0, 1, 2].map(|bit| pattern >> bit & 1 == 1);
        let committed = network.run_for(600_000);
        let state = network.lab.0.nodes[NODE].state;
        if pattern.count_ones() >= 2 {
            assert_eq!((state, committed), (NodeState::Up, vec![]), "{:?}", network.link_up);
            assert!(network.holder.may_start(network.now_ms));
        } else {
            assert_eq!((state, committed.len()), (NodeState::Lost, 2), "{committed:?}");
        }
        network.link_up = [true; 3];
        network.run_for(10_000);
        assert_eq!(network.lab.0.nodes[NODE].state, NodeState::Up, "after {pattern:03b}");
        assert!(network.holder.may_start(network.now_ms));
        assert_eq!(network.run_for(10_000), []);
    }
}

#[test]
fn promises_to_an_earlier_leader_are_lifted_once_the_node_is_reachable() {
    let mut network = Network::new();
    network.link_up = [false; 3];
    network.now_ms += 9_000;
    for grantor in &mut network.grantors[..2] {
        grantor.lives(network.now_ms);
        let Judgement::Heard { left_ms, .. } = grantor.ask(NODE, FIRST, network.now_ms) else {
            panic!("it stood still");
        };
        for _ in 0..=left_ms / 500 {
            network.now_ms += 500;
            grantor.lives(network.now_ms);
        }
        let Judgement::Persist(intent) = grantor.ask(NODE, FIRST, network.now_ms) else {
            panic!("it has waited for long enough");
        };
        let _ = grantor.confirm(intent);
    }
    // That leader has died and the node is back. Only one coordinator still renews its lease.
    network.detector = FailureDetector::default();
    network.link_up = [true; 3];
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(network.run_for(5_000), [lift]);
    assert!(network.holder.may_start(network.now_ms));
}

#[test]
fn the_last_report_of_a_dead_coordinator_does_not_keep_a_node_up() {
    // The coordinator dies after or before the election of this leader.
    for is_new_leader in [false, true] {
        let mut network = Network::new();
        network.link_up = [true, false, true];
        assert_eq!(network.run_for(10_000), []);
        network.alive[2] = false;
        if is_new_leader {
            network.detector = FailureDetector::default();
        }
        // Only the leader receives the node's renewals, so its lease expires and it turns suspect.
        let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
        assert_eq!(network.run_for(12_000), [suspect]);
        assert!(!network.holder.may_start(network.now_ms));
        network.alive[2] = true;
        let returned = NodeCommand::Returned { node: NODE, lease: FIRST };
        assert_eq!(network.run_for(10_000), [returned], "the lease is unchanged");
        assert!(network.holder.may_start(network.now_ms));
    }
}

#[test]
fn a_node_is_not_suspected_by_a_partitioned_leader_or_while_it_holds_its_lease() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for (member, silent_ms) in [(1, 0), (2, 9_000), (3, 0)] {
        detector.count(MemberId(member), &[(NODE, silent_ms)], &[], 10_000);
    }
    let mut commands_at = |responders: &[u64], held, now_ms| {
        for member in responders {
            let silent_ms = if *member == 2 { now_ms } else { 0 };
            detector.count(MemberId(*member), &[(NODE, silent_ms)], &[], now_ms);
        }
        detector.judge(&lab.0, |_| held, now_ms).commands
    };
    assert_eq!(commands_at(&[1], None, 60_000), [], "the leader is partitioned");
    let held = Some((FIRST, 60_000));
    assert_eq!(commands_at(&[1, 2], held, 60_000), [], "the node reaches coordinator 3");
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(commands_at(&[1, 2], None, 60_000), [suspect]);
}

#[test]
fn a_machine_is_not_suspected_before_its_agent_has_connected() {
    let mut lab = Lab::new();
    let mut detector = FailureDetector::default();
    let mut sweep = |lab: &Lab| {
        detector.prepare(&lab.0);
        (1..=3).for_each(|by| lab.report(&mut detector, by, 60_000, false));
        (detector.asks(MemberId(1)), detector.judge(&lab.0, |_| None, 100_000).commands)
    };
    lab.0.nodes[NODE].machine = Some(yard_common::id::MachineId(1));
    assert_eq!(sweep(&lab), (Vec::new(), Vec::new()));
    lab.0.nodes[NODE].facts.make_mut().capabilities = Some(Box::default());
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(sweep(&lab), (vec![(NODE, FIRST)], vec![suspect]));
}

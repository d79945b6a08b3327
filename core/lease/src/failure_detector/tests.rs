//! What follows from silence and promises, case by case.

use super::*;
use crate::{Judgement, LeaseGrantor, LeaseHolder};
use yard_common::Amounts;
use yard_common::id::{BootId, ClusterId, LeaderId, LogIndex, PoolId, PrincipalId, TokenId};
use yard_core::command::{Access, Actor, Cluster, Command, Envelope, Inventory, Scope, Stamp};
use yard_core::lease::{LeaseTimes, Lost, Promise};

const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const NODE: NodeId = NodeId(0);
const FIRST: LeaseId = LeaseId(1);

/// Three members and one node.
struct Lab(State);

impl Lab {
    fn new() -> Lab {
        let mut lab = Lab(State::default());
        lab.does(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
        let cluster = ClusterId::from_u128(7);
        let first = Cluster::Initialise { cluster, admin: "ada".into(), unix: None };
        lab.does(Actor::Leader, Command::Cluster(first));
        let voters = [1, 2, 3].map(MemberId).into();
        lab.does(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint: None }));
        let (token, secret_sha256) = (TokenId::from_u128(1), [7; 32]);
        let scope = Scope::Join(PoolId(0));
        let add = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        lab.does(Actor::User(PrincipalId(0)), Command::Access(add));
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
        lab.does(Actor::Bearer, Command::Node(join));
        lab
    }

    fn does(&mut self, actor: Actor, command: Command) {
        let index = LogIndex(self.0.applied.0 + 1);
        let stamp = Stamp { cluster_ms: 1, wall_ms: 1 };
        let envelope = Envelope { actor, leader: LEADER, stamp, request: None };
        self.0.apply(index, &envelope, &command).reply.unwrap();
    }

    /// Counts what a member says of the node.
    fn count(&self, detector: &mut FailureDetector, by: u64, silent_ms: u64, promised: bool) {
        self.count_from(detector, by, by, silent_ms, promised);
    }

    /// The same, of a member that may speak for another one.
    fn count_from(
        &self,
        detector: &mut FailureDetector,
        by: u64,
        named: u64,
        silent_ms: u64,
        promised: bool,
    ) {
        let (member, lease) = (MemberId(named), self.0.nodes[NODE].lease);
        let membership = self.0.membership.id;
        let said = match promised {
            true => LeaseVote::Promised(Promise { member, node: NODE, lease, membership }),
            false => LeaseVote::Heard { node: NODE, silent_ms },
        };
        detector.count(MemberId(by), &[(NODE, silent_ms)], &[said], 10_000);
    }
}

fn judged(detector: &mut FailureDetector, lab: &Lab) -> Vec<NodeCommand> {
    detector.judge(&lab.0, |_| None, 10_000).commands
}

#[test]
fn a_majority_decides_and_a_minority_does_not() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    lab.count(&mut detector, 1, 4_000, true);
    assert_eq!(judged(&mut detector, &lab), []);
    // One member hears it well: it is alive, and gets the next lease.
    lab.count(&mut detector, 3, 100, false);
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(judged(&mut detector, &lab), [lift]);
    lab.count(&mut detector, 2, 4_000, true);
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    let membership = lab.0.membership.id;
    let lost = NodeCommand::Lost(Lost { node: NODE, lease: FIRST, membership });
    assert_eq!(judged(&mut detector, &lab), [suspect, lost]);
}

#[test]
fn nobody_promises_for_another_member() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [2, 3] {
        lab.count_from(&mut detector, 1, member, 4_000, true);
    }
    assert_eq!(judged(&mut detector, &lab), []);
}

#[test]
fn an_agent_that_was_away_for_longer_than_its_lease_gets_the_next_one() {
    let mut lab = Lab::new();
    let maintenance = NodeCommand::Maintenance { node: NODE, for_ms: 120_000 };
    lab.does(Actor::Node(NODE), Command::Node(maintenance));
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [1, 2, 3] {
        lab.count(&mut detector, member, 9_000, true);
    }
    assert_eq!(judged(&mut detector, &lab), [], "its silence means nothing");
    // It renews a lease that nobody answers any more: it is heard.
    for member in [1, 2] {
        detector.count(MemberId(member), &[(NODE, 0)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(judged(&mut detector, &lab), std::slice::from_ref(&lift));
    lab.does(Actor::Leader, Command::Node(lift));
    detector.prepare(&lab.0);
    assert_eq!(judged(&mut detector, &lab), []);
    // Back, and silent again: nothing is placed there, and nothing is given up yet.
    lab.does(Actor::Node(NODE), Command::Node(NodeCommand::Back(NODE)));
    for member in [1, 2, 3] {
        lab.count(&mut detector, member, 9_000, true);
    }
    let lease = lab.0.nodes[NODE].lease;
    assert_eq!(judged(&mut detector, &lab), [], "it has had no time to be heard");
    let suspect = NodeCommand::Suspect { node: NODE, lease };
    assert_eq!(detector.judge(&lab.0, |_| None, 14_000).commands, [suspect]);
}

/// A node whose agent is on leave, and of which all members have promised the lease away.
fn on_leave() -> (Lab, FailureDetector) {
    let (mut lab, mut detector) = (Lab::new(), FailureDetector::default());
    let maintenance = NodeCommand::Maintenance { node: NODE, for_ms: 120_000 };
    lab.does(Actor::Node(NODE), Command::Node(maintenance));
    detector.prepare(&lab.0);
    for member in [1, 2, 3] {
        lab.count(&mut detector, member, 15_000, true);
    }
    assert_eq!(judged(&mut detector, &lab), []);
    // It is there again, no rank counts on its leave, and it gives it back.
    let end = NodeCommand::Maintenance { node: NODE, for_ms: 0 };
    lab.does(Actor::Node(NODE), Command::Node(end));
    (lab, detector)
}

#[test]
fn promises_that_were_made_of_an_agent_on_leave_take_no_node_that_is_heard() {
    let (lab, mut detector) = on_leave();
    for member in [1, 2, 3] {
        detector.count(MemberId(member), &[(NODE, 200)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(judged(&mut detector, &lab), [lift]);
}

#[test]
fn silence_of_an_agent_on_leave_is_none_of_the_time_after_it() {
    let (lab, mut detector) = on_leave();
    // Members answered before its first renewal came, or it has not come yet.
    let at =
        |detector: &mut FailureDetector, now_ms| detector.judge(&lab.0, |_| None, now_ms).commands;
    assert_eq!(at(&mut detector, 10_500), []);
    assert_eq!(at(&mut detector, 11_500), []);
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(at(&mut detector, 12_500), std::slice::from_ref(&suspect));
    let membership = lab.0.membership.id;
    let lost = NodeCommand::Lost(Lost { node: NODE, lease: FIRST, membership });
    assert_eq!(at(&mut detector, 14_500), [suspect, lost]);
}

#[test]
fn a_node_that_the_brake_held_back_and_that_is_heard_again_stays() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for member in [1, 2] {
        lab.count(&mut detector, member, 4_000, true);
        detector.count(MemberId(member), &[(NODE, 100)], &[], 10_000);
    }
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(judged(&mut detector, &lab), [lift]);
}

#[test]
fn a_lost_node_comes_back_by_the_word_of_its_agent() {
    let mut lab = Lab::new();
    let membership = lab.0.membership.id;
    let lost = Lost { node: NODE, lease: FIRST, membership };
    lab.does(Actor::Leader, Command::Node(NodeCommand::Lost(lost)));
    let next = lab.0.nodes[NODE].lease;
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    lab.count(&mut detector, 1, 0, false);
    assert_eq!(detector.asks(MemberId(1)), [], "of a lost node nothing is asked");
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
    lab.count(&mut detector, 1, 4_000, true);
    lab.count(&mut detector, 2, 4_000, true);
    let voters = [1, 2, 3, 4, 5].map(MemberId).into();
    lab.does(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint: None }));
    detector.prepare(&lab.0);
    assert_eq!(judged(&mut detector, &lab), [], "the promises were under another membership");
}

/// A node and three members, some of which it does not reach, by the real automata. Its orders come
/// from any that it reaches.
struct Links {
    lab: Lab,
    detector: FailureDetector,
    keepers: Vec<LeaseGrantor>,
    holder: LeaseHolder,
    reached: [bool; 3],
    /// Members that run.
    alive: [bool; 3],
    now_ms: u64,
}

impl Links {
    fn new() -> Links {
        let lab = Lab::new();
        let grantor = |id| {
            let membership = lab.0.membership.clone();
            let mut grantor = LeaseGrantor::new(MemberId(id), membership, LeaseTimes::DEFAULT, 0);
            grantor.lease_applied(NODE, FIRST);
            grantor
        };
        let keepers = [1, 2, 3].map(grantor).into();
        let holder = LeaseHolder::new(NODE, FIRST, LeaseTimes::DEFAULT);
        let mut links = Links {
            lab,
            detector: FailureDetector::default(),
            keepers,
            holder,
            reached: [true; 3],
            alive: [true; 3],
            now_ms: 0,
        };
        assert_eq!(links.runs_for(10_000), []);
        links
    }

    /// Lets time go by. What the leader has committed meanwhile.
    fn runs_for(&mut self, ms: u64) -> Vec<NodeCommand> {
        let mut committed = Vec::new();
        for _ in 0..ms / 500 {
            self.now_ms += 500;
            let renewal = self.holder.renewal(self.now_ms);
            let links = self.reached.into_iter().zip(self.alive);
            for (grantor, (reached, alive)) in self.keepers.iter_mut().zip(links) {
                grantor.lives(self.now_ms);
                let answer = (reached && alive).then(|| grantor.on_renewal(&renewal, self.now_ms));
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
        let keepers = (1..).map(MemberId).zip(&mut self.keepers).zip(self.alive);
        for ((id, grantor), _) in keepers.filter(|(_, alive)| *alive) {
            grantor.lives(now_ms);
            let silent_ms = [(NODE, grantor.silent_ms(NODE, now_ms))];
            let mut said = Vec::new();
            for (node, lease) in self.detector.asks(id) {
                match grantor.ask(node, lease, now_ms) {
                    Judgement::Persist(intent) => {
                        said.push(LeaseVote::Promised(grantor.confirm(intent)))
                    }
                    Judgement::Promised(promise) => said.push(LeaseVote::Promised(promise)),
                    Judgement::Heard { silent_ms, .. } => {
                        said.push(LeaseVote::Heard { node, silent_ms })
                    }
                    Judgement::Pending | Judgement::OtherLease { .. } => {}
                }
            }
            self.detector.count(id, &silent_ms, &said, now_ms);
        }
        let is_reached = self.reached.contains(&true);
        let holds = self.holder.may_start(now_ms) && is_reached;
        let held = holds.then(|| (self.holder.lease(), now_ms));
        let commands = self.detector.judge(&self.lab.0, |_| held, now_ms).commands;
        for command in &commands {
            self.lab.does(Actor::Leader, Command::Node(command.clone()));
        }
        let lease = self.lab.0.nodes[NODE].lease;
        self.keepers.iter_mut().for_each(|grantor| grantor.lease_applied(NODE, lease));
        if is_reached {
            self.holder.succeed(lease, LeaseTimes::DEFAULT);
        }
        commands
    }
}

#[test]
fn a_node_that_a_majority_hears_keeps_its_lease_and_any_other_is_lost_once() {
    for pattern in 0..8u8 {
        let mut links = Links::new();
        links.reached = [0, 1, 2].map(|bit| pattern >> bit & 1 == 1);
        let committed = links.runs_for(600_000);
        let state = links.lab.0.nodes[NODE].state;
        if pattern.count_ones() >= 2 {
            assert_eq!((state, committed), (NodeState::Up, vec![]), "{:?}", links.reached);
            assert!(links.holder.may_start(links.now_ms));
        } else {
            assert_eq!((state, committed.len()), (NodeState::Lost, 2), "{committed:?}");
        }
        links.reached = [true; 3];
        links.runs_for(10_000);
        assert_eq!(links.lab.0.nodes[NODE].state, NodeState::Up, "after {pattern:03b}");
        assert!(links.holder.may_start(links.now_ms));
        assert_eq!(links.runs_for(10_000), []);
    }
}

#[test]
fn what_was_promised_to_an_earlier_leader_is_found_when_the_node_is_heard() {
    let mut links = Links::new();
    links.reached = [false; 3];
    links.now_ms += 9_000;
    for grantor in &mut links.keepers[..2] {
        grantor.lives(links.now_ms);
        let Judgement::Heard { left_ms, .. } = grantor.ask(NODE, FIRST, links.now_ms) else {
            panic!("it stood still");
        };
        for _ in 0..=left_ms / 500 {
            links.now_ms += 500;
            grantor.lives(links.now_ms);
        }
        let Judgement::Persist(intent) = grantor.ask(NODE, FIRST, links.now_ms) else {
            panic!("it has waited for long enough");
        };
        let _ = grantor.confirm(intent);
    }
    // That leader has died, and the node is back: nobody but one member answers its lease.
    (links.detector, links.reached) = (FailureDetector::default(), [true; 3]);
    let lift = NodeCommand::Lift(Lift { node: NODE, lease: FIRST });
    assert_eq!(links.runs_for(5_000), [lift]);
    assert!(links.holder.may_start(links.now_ms));
}

#[test]
fn a_member_that_died_hears_nobody() {
    // Before this leader was elected, or after.
    for is_new in [false, true] {
        let mut links = Links::new();
        links.reached = [true, false, true];
        assert_eq!(links.runs_for(10_000), []);
        links.alive[2] = false;
        if is_new {
            links.detector = FailureDetector::default();
        }
        // The leader alone hears it: its lease is over, and nothing more is placed there.
        let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
        assert_eq!(links.runs_for(12_000), [suspect]);
        assert!(!links.holder.may_start(links.now_ms));
        links.alive[2] = true;
        let returned = NodeCommand::Returned { node: NODE, lease: FIRST };
        assert_eq!(links.runs_for(10_000), [returned], "it is the lease of before");
        assert!(links.holder.may_start(links.now_ms));
    }
}

#[test]
fn a_leader_that_no_member_answers_suspects_nobody_and_an_agent_that_holds_its_lease_is_well() {
    let lab = Lab::new();
    let mut detector = FailureDetector::default();
    detector.prepare(&lab.0);
    for (member, silent_ms) in [(1, 0), (2, 9_000), (3, 0)] {
        detector.count(MemberId(member), &[(NODE, silent_ms)], &[], 10_000);
    }
    let mut at = |answers: &[u64], held, now_ms| {
        for member in answers {
            let silent_ms = if *member == 2 { now_ms } else { 0 };
            detector.count(MemberId(*member), &[(NODE, silent_ms)], &[], now_ms);
        }
        detector.judge(&lab.0, |_| held, now_ms).commands
    };
    assert_eq!(at(&[1], None, 60_000), [], "it is the leader that is cut off");
    let held = Some((FIRST, 60_000));
    assert_eq!(at(&[1, 2], held, 60_000), [], "the third member is heard by the node");
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(at(&[1, 2], None, 60_000), [suspect]);
}

#[test]
fn a_machine_is_not_suspected_before_its_agent_has_connected() {
    let (mut lab, mut detector) = (Lab::new(), FailureDetector::default());
    let mut sweep = |lab: &Lab| {
        detector.prepare(&lab.0);
        (1..=3).for_each(|by| lab.count(&mut detector, by, 60_000, false));
        (detector.asks(MemberId(1)), detector.judge(&lab.0, |_| None, 100_000).commands)
    };
    lab.0.nodes[NODE].machine = Some(yard_common::id::MachineId(1));
    assert_eq!(sweep(&lab), (Vec::new(), Vec::new()));
    lab.0.nodes[NODE].facts.make_mut().capabilities = Some(Box::default());
    let suspect = NodeCommand::Suspect { node: NODE, lease: FIRST };
    assert_eq!(sweep(&lab), (vec![(NODE, FIRST)], vec![suspect]));
}

//! Random membership histories: coordinators join, crash, return and are removed, while the leader
//! takes the steps that `voters` chooses. No step may select voters without a live majority, or
//! promote a member whose log is behind. Once all members are healthy, the membership must
//! converge.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::voters::{Standing, Step};

const SECRET: [u8; 32] = [3; 32];

/// An operation. Its number selects one of the existing members.
#[derive(Clone, Debug)]
enum Op {
    Join,
    Add(u8),
    Remove(u8),
    Die(u8),
    Return(u8),
    Lag(u8),
    /// The leader takes a step. With `lost`, it is replaced in the middle of a membership change.
    Step {
        lost: bool,
    },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => Just(Op::Join),
        1 => any::<u8>().prop_map(Op::Add),
        2 => any::<u8>().prop_map(Op::Remove),
        2 => any::<u8>().prop_map(Op::Die),
        3 => any::<u8>().prop_map(Op::Return),
        1 => any::<u8>().prop_map(Op::Lag),
        12 => (0..8u8).prop_map(|lost| Op::Step { lost: lost == 0 }),
    ]
}

struct World {
    lab: Lab,
    leader: MemberId,
    voters: BTreeSet<MemberId>,
    joint: Option<BTreeSet<MemberId>>,
    learners: BTreeSet<MemberId>,
    dead: BTreeSet<MemberId>,
    behind: BTreeSet<MemberId>,
    joined: u128,
    /// Whether an operator added a voter explicitly, which allows an even number of voters.
    voter_requested: bool,
}

impl World {
    fn new() -> World {
        let mut lab = Lab::new();
        let voters = BTreeSet::from([MemberId(1)]);
        let members = Cluster::Members { voters: voters.clone(), joint: None };
        lab.ok(Actor::Leader, Command::Cluster(members));
        let none = BTreeSet::new;
        World {
            lab,
            leader: MemberId(1),
            voters,
            joint: None,
            learners: none(),
            dead: none(),
            behind: none(),
            joined: 0,
            voter_requested: false,
        }
    }

    fn members(&self) -> Vec<MemberId> {
        let joint = self.joint.iter().flatten();
        let members: BTreeSet<_> = self.voters.iter().chain(joint).chain(&self.learners).collect();
        members.into_iter().copied().collect()
    }

    fn pick(&self, number: u8) -> MemberId {
        let members = self.members();
        members[usize::from(number) % members.len()]
    }

    fn has_quorum(&self) -> bool {
        let alive = |half: &BTreeSet<MemberId>| {
            2 * half.iter().filter(|id| !self.dead.contains(id)).count() > half.len()
        };
        alive(&self.voters) && self.joint.as_ref().is_none_or(alive)
    }

    fn standing(&self) -> Standing {
        let alive = |id: &MemberId| !self.dead.contains(id);
        Standing {
            leader: self.leader,
            voters: self.joint.clone().unwrap_or_else(|| self.voters.clone()),
            changing: self.joint.is_some(),
            learners: self.learners.clone(),
            answers: self.members().into_iter().filter(alive).collect(),
            caught_up: self.members().into_iter().filter(|id| !self.behind.contains(id)).collect(),
        }
    }

    /// Commits the current membership.
    fn commit(&mut self) {
        let voters = self.voters.clone();
        let joint = self.joint.clone();
        let members = Cluster::Members { voters, joint };
        self.lab.ok(Actor::Leader, Command::Cluster(members));
    }

    /// Elects a live voter.
    fn elect(&mut self) {
        let alive = self.voters.iter().find(|id| !self.dead.contains(id));
        self.leader = *alive.expect("a majority is alive");
    }

    fn change(&mut self, voters: BTreeSet<MemberId>, lost: bool) {
        self.learners.retain(|id| !voters.contains(id));
        if voters != self.voters {
            self.joint = Some(voters.clone());
            self.commit();
        }
        if lost && self.has_quorum() {
            // The next leader finds an unfinished change.
            self.elect();
            return;
        }
        self.joint = None;
        self.voters = voters;
        self.commit();
        if !self.voters.contains(&self.leader) {
            self.elect();
        }
    }

    /// Takes one step as the leader. Returns `false` if there is nothing to do.
    fn step(&mut self, lost: bool) -> bool {
        let standing = self.standing();
        let before = standing.voters.clone();
        match standing.next(&self.lab.state.members) {
            Step::Nothing => return false,
            Step::Listen(id) => {
                assert!(self.learners.insert(id) && !self.voters.contains(&id));
                self.commit();
            }
            Step::Forget(id) => {
                assert!(self.learners.remove(&id));
                self.commit();
            }
            Step::Left(id) => {
                assert!(!self.members().contains(&id), "{id} is still there");
                self.lab.ok(Actor::Leader, Command::Cluster(Cluster::MemberLeft(id)));
            }
            Step::HandOver(to) => {
                let votes = self.lab.state.membership.is_voter(to);
                assert!(votes && !self.dead.contains(&to) && to != self.leader);
                self.leader = to;
            }
            Step::Vote(voters) => {
                let alive_count = voters.iter().filter(|id| !self.dead.contains(id)).count();
                assert!(2 * alive_count > voters.len(), "{voters:?} cannot work: {:?}", self.dead);
                assert!(voters.contains(&self.leader), "the leader hands over first");
                for new in voters.difference(&before) {
                    let is_ready = !self.behind.contains(new) && !self.dead.contains(new);
                    assert!(is_ready, "{new} is to vote");
                }
                for removed in before.difference(&voters) {
                    let record = self.lab.state.members.get(removed);
                    assert!(
                        record.is_some_and(|member| member.leaves),
                        "{removed} was not asked to leave"
                    );
                }
                if !self.voter_requested && voters.is_superset(&before) && voters != before {
                    assert_eq!(voters.len() % 2, 1, "from {before:?} to {voters:?}");
                }
                self.change(voters, lost);
            }
        }
        true
    }

    fn apply(&mut self, op: &Op) {
        match *op {
            Op::Join => {
                self.joined += 1;
                let token = TokenId::from_u128(self.joined);
                let secret_sha256 = SECRET;
                let scope = Scope::Member;
                let life_ms = 60_000;
                let add = Access::AddToken { token, secret_sha256, scope, life_ms };
                self.lab.ok(self.lab.user(), Command::Access(add));
                let key_sha256 = [1; 32];
                let address = format!("m{}:1", self.joined);
                let level_max = FEATURE_LEVEL_MAX;
                let join =
                    Access::JoinMember { token, secret_sha256, key_sha256, address, level_max };
                let before = self.lab.state.member_last;
                let reply = self.lab.apply(Actor::Bearer, None, Command::Access(join)).reply;
                if let Ok(reply) = reply {
                    assert_eq!(reply, Reply::Member(MemberId(before + 1)), "a new number");
                }
            }
            Op::Add(number) => {
                let add = Command::Cluster(Cluster::AddMember(self.pick(number)));
                let added = self.lab.apply(self.lab.user(), None, add).reply;
                self.voter_requested |= added.is_ok();
            }
            Op::Remove(number) => {
                // Like the RPC, refuse if the remaining voters would have no quorum.
                let id = self.pick(number);
                let standing = self.standing();
                let rest = standing.without(id, &self.lab.state.members);
                if !standing.voters.contains(&id) || standing.works(&rest) {
                    let remove = Command::Cluster(Cluster::RemoveMember(id));
                    let _ = self.lab.apply(self.lab.user(), None, remove);
                }
            }
            Op::Die(number) => {
                let id = self.pick(number);
                self.dead.insert(id);
                if !self.has_quorum() {
                    self.dead.remove(&id);
                } else if id == self.leader {
                    self.elect();
                }
            }
            Op::Return(number) => {
                let id = self.pick(number);
                self.dead.remove(&id);
                self.behind.remove(&id);
            }
            Op::Lag(number) => {
                let id = self.pick(number);
                if id != self.leader {
                    self.behind.insert(id);
                }
            }
            Op::Step { lost } => drop(self.step(lost)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn membership_changes_keep_a_quorum_and_converge(ops in vec(op(), 1..120)) {
        let mut world = World::new();
        for op in &ops {
            world.apply(op);
            prop_assert!(world.has_quorum());
        }
        // Once all members are healthy, the membership must converge in a limited number of steps.
        world.dead = BTreeSet::new();
        world.behind = BTreeSet::new();
        let mut steps = 0;
        while world.step(false) {
            steps += 1;
            prop_assert!(steps < 200, "the membership does not converge");
        }
        prop_assert!(world.joint.is_none());
        for (id, member) in world.lab.state.members.iter() {
            prop_assert!(!member.leaves, "{id} has not left");
            prop_assert!(world.voters.contains(id) || world.learners.contains(id));
        }
    }
}

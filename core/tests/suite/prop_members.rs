//! Random membership histories: coordinators join, crash, recover and are removed, while the leader
//! takes the steps that `yard_core::voters` chooses. No step may select voters without a live
//! majority, or promote a member whose log is behind. Once all members are healthy, the membership
//! must converge.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::voters::{Standing, Step};

const SECRET: [u8; 32] = [3; 32];

/// An operation. Its byte is a seed that selects one of the existing members.
#[derive(Clone, Debug)]
enum Op {
    Join,
    /// An operator asks for the member to become a voter.
    Add(u8),
    Remove(u8),
    Die(u8),
    /// The member runs again, and its log is up to date.
    Return(u8),
    Lag(u8),
    /// The leader takes a step. With `is_interrupted`, the leader is replaced in the middle of a
    /// membership change.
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
        12 => (0..8u8).prop_map(|seed| Op::Step { lost: seed == 0 }),
    ]
}

/// A cluster's state, and a model of its Raft membership and of its members' health.
struct World {
    lab: Lab,
    leader: MemberId,
    voters: BTreeSet<MemberId>,
    /// The new voters, during a membership change.
    joint: Option<BTreeSet<MemberId>>,
    learners: BTreeSet<MemberId>,
    dead: BTreeSet<MemberId>,
    /// The members whose log is behind.
    behind: BTreeSet<MemberId>,
    joined: u128,
    /// Whether an operator added a voter explicitly, which allows an even number of voters.
    voter_requested: bool,
}

impl World {
    fn new() -> World {
        let mut cluster = Lab::new();
        let voters = BTreeSet::from([MemberId(1)]);
        let set_voters = Cluster::Members { voters: voters.clone(), joint: None };
        cluster.ok(Actor::Leader, Command::Cluster(set_voters));
        World {
            lab: cluster,
            leader: MemberId(1),
            voters,
            joint: None,
            learners: BTreeSet::new(),
            dead: BTreeSet::new(),
            behind: BTreeSet::new(),
            joined: 0,
            voter_requested: false,
        }
    }

    fn members(&self) -> Vec<MemberId> {
        let next_voters = self.joint.iter().flatten();
        let members: BTreeSet<_> =
            self.voters.iter().chain(next_voters).chain(&self.learners).collect();
        members.into_iter().copied().collect()
    }

    fn pick(&self, seed: u8) -> MemberId {
        let members = self.members();
        members[usize::from(seed) % members.len()]
    }

    fn has_quorum(&self) -> bool {
        let has_live_majority = |voter_set: &BTreeSet<MemberId>| {
            2 * voter_set.iter().filter(|id| !self.dead.contains(id)).count() > voter_set.len()
        };
        has_live_majority(&self.voters) && self.joint.as_ref().is_none_or(has_live_majority)
    }

    fn standing(&self) -> Standing {
        let is_alive = |id: &MemberId| !self.dead.contains(id);
        Standing {
            leader: self.leader,
            voters: self.joint.clone().unwrap_or_else(|| self.voters.clone()),
            changing: self.joint.is_some(),
            learners: self.learners.clone(),
            answers: self.members().into_iter().filter(is_alive).collect(),
            caught_up: self.members().into_iter().filter(|id| !self.behind.contains(id)).collect(),
        }
    }

    /// Commits the current membership.
    fn commit(&mut self) {
        let voters = self.voters.clone();
        let next_voters = self.joint.clone();
        let set_voters = Cluster::Members { voters, joint: next_voters };
        self.lab.ok(Actor::Leader, Command::Cluster(set_voters));
    }

    /// Elects a live voter.
    fn elect(&mut self) {
        let live_voter = self.voters.iter().find(|id| !self.dead.contains(id));
        self.leader = *live_voter.expect("a majority is alive");
    }

    /// Changes the voters through a joint membership. If `is_interrupted`, the change stops there.
    fn change(&mut self, new_voters: BTreeSet<MemberId>, is_interrupted: bool) {
        self.learners.retain(|id| !new_voters.contains(id));
        if new_voters != self.voters {
            self.joint = Some(new_voters.clone());
            self.commit();
        }
        if is_interrupted && self.has_quorum() {
            // The next leader finds an unfinished change.
            self.elect();
            return;
        }
        self.joint = None;
        self.voters = new_voters;
        self.commit();
        if !self.voters.contains(&self.leader) {
            self.elect();
        }
    }

    /// Takes one step as the leader. Returns `false` if there is nothing to do.
    fn step(&mut self, is_interrupted: bool) -> bool {
        let view = self.standing();
        let old_voters = view.voters.clone();
        match view.next(&self.lab.state.members) {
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
                assert!(!self.members().contains(&id), "{id} is still in the Raft membership");
                self.lab.ok(Actor::Leader, Command::Cluster(Cluster::MemberLeft(id)));
            }
            Step::HandOver(successor) => {
                let is_voter = self.lab.state.membership.is_voter(successor);
                assert!(is_voter && !self.dead.contains(&successor) && successor != self.leader);
                self.leader = successor;
            }
            Step::Vote(new_voters) => {
                let alive_count = new_voters.iter().filter(|id| !self.dead.contains(id)).count();
                let has_quorum = 2 * alive_count > new_voters.len();
                assert!(has_quorum, "{new_voters:?} have no quorum without {:?}", self.dead);
                assert!(new_voters.contains(&self.leader), "the leader hands over first");
                for promoted in new_voters.difference(&old_voters) {
                    let is_ready = !self.behind.contains(promoted) && !self.dead.contains(promoted);
                    assert!(is_ready, "{promoted} is promoted, but is dead or behind");
                }
                for removed in old_voters.difference(&new_voters) {
                    let record = self.lab.state.members.get(removed);
                    assert!(
                        record.is_some_and(|member| member.leaves),
                        "{removed} was not asked to leave"
                    );
                }
                if !self.voter_requested
                    && new_voters.is_superset(&old_voters)
                    && new_voters != old_voters
                {
                    assert_eq!(new_voters.len() % 2, 1, "from {old_voters:?} to {new_voters:?}");
                }
                self.change(new_voters, is_interrupted);
            }
        }
        true
    }

    fn apply(&mut self, operation: &Op) {
        match *operation {
            Op::Join => {
                self.joined += 1;
                let token = TokenId::from_u128(self.joined);
                let secret_sha256 = SECRET;
                let scope = Scope::Member;
                let lifetime_ms = 60_000;
                let add_token =
                    Access::AddToken { token, secret_sha256, scope, life_ms: lifetime_ms };
                self.lab.ok(self.lab.user(), Command::Access(add_token));
                let key_sha256 = [1; 32];
                let address = format!("m{}:1", self.joined);
                let level_max = FEATURE_LEVEL_MAX;
                let join =
                    Access::JoinMember { token, secret_sha256, key_sha256, address, level_max };
                let previous_last_id = self.lab.state.member_last;
                let reply = self.lab.apply(Actor::Bearer, None, Command::Access(join)).reply;
                if let Ok(reply) = reply {
                    assert_eq!(
                        reply,
                        Reply::Member(MemberId(previous_last_id + 1)),
                        "the id was never used"
                    );
                }
            }
            Op::Add(seed) => {
                let promote = Command::Cluster(Cluster::AddMember(self.pick(seed)));
                let promotion_reply = self.lab.apply(self.lab.user(), None, promote).reply;
                self.voter_requested |= promotion_reply.is_ok();
            }
            Op::Remove(seed) => {
                // Like the API, refuse the removal if the remaining voters would have no quorum.
                let id = self.pick(seed);
                let view = self.standing();
                let remaining_voters = view.without(id, &self.lab.state.members);
                if !view.voters.contains(&id) || view.works(&remaining_voters) {
                    let remove = Command::Cluster(Cluster::RemoveMember(id));
                    let _ = self.lab.apply(self.lab.user(), None, remove);
                }
            }
            Op::Die(seed) => {
                let id = self.pick(seed);
                self.dead.insert(id);
                // The test never takes away the quorum.
                if !self.has_quorum() {
                    self.dead.remove(&id);
                } else if id == self.leader {
                    self.elect();
                }
            }
            Op::Return(seed) => {
                let id = self.pick(seed);
                self.dead.remove(&id);
                self.behind.remove(&id);
            }
            Op::Lag(seed) => {
                let id = self.pick(seed);
                if id != self.leader {
                    self.behind.insert(id);
                }
            }
            Op::Step { lost: is_interrupted } => drop(self.step(is_interrupted)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn membership_changes_keep_a_quorum_and_converge(
        operations in vec(op(), 1..120),
    ) {
        let mut model = World::new();
        for operation in &operations {
            model.apply(operation);
            prop_assert!(model.has_quorum());
        }
        // Once all members are healthy, the membership must converge in a limited number of steps.
        model.dead = BTreeSet::new();
        model.behind = BTreeSet::new();
        let mut step_count = 0;
        let is_interrupted = false;
        while model.step(is_interrupted) {
            step_count += 1;
            prop_assert!(step_count < 200, "the membership does not converge");
        }
        prop_assert!(model.joint.is_none());
        for (id, member) in model.lab.state.members.iter() {
            prop_assert!(!member.leaves, "{id} has not left");
            prop_assert!(model.voters.contains(id) || model.learners.contains(id));
        }
    }
}

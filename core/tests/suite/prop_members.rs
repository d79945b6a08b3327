//! Random membership histories: coordinators (*members*, in Raft's terms) join, crash, recover and
//! are removed, while the leader takes the steps that `yard_core::voters` chooses. In every voter
//! set that a step chooses, a majority must be alive. No step may promote a member whose log is
//! behind. Once all members are healthy, the membership must converge.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::voters::{MembershipStep, MembershipView};

const SECRET_SHA256: [u8; 32] = [3; 32];

/// An operation. A `u8` field selects one of the existing members; see `pick_member`.
#[derive(Clone, Debug)]
enum Operation {
    Join,
    /// An operator asks for the member to become a voter.
    Promote(u8),
    Remove(u8),
    Crash(u8),
    /// The member runs again, and its log is up to date.
    Recover(u8),
    FallBehind(u8),
    /// The leader takes a step. With `is_interrupted`, the leader is replaced in the middle of a
    /// membership change.
    LeaderStep {
        is_interrupted: bool,
    },
}

fn any_operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        3 => Just(Operation::Join),
        1 => any::<u8>().prop_map(Operation::Promote),
        2 => any::<u8>().prop_map(Operation::Remove),
        2 => any::<u8>().prop_map(Operation::Crash),
        3 => any::<u8>().prop_map(Operation::Recover),
        1 => any::<u8>().prop_map(Operation::FallBehind),
        12 => (0..8u8).prop_map(|roll| Operation::LeaderStep { is_interrupted: roll == 0 }),
    ]
}

/// A cluster's state, and a model of its Raft membership and of its members' health.
struct RaftModel {
    cluster: TestCluster,
    leader: MemberId,
    voters: BTreeSet<MemberId>,
    /// The new voters, during a membership change.
    new_voters: Option<BTreeSet<MemberId>>,
    learners: BTreeSet<MemberId>,
    dead_members: BTreeSet<MemberId>,
    /// The members whose log is behind.
    lagging_members: BTreeSet<MemberId>,
    join_count: u128,
    /// Whether an operator added a voter explicitly, which allows an even number of voters.
    was_promotion_requested: bool,
}

impl RaftModel {
    fn new() -> RaftModel {
        let mut cluster = TestCluster::new();
        let voters = BTreeSet::from([MemberId(1)]);
        let set_voters = ClusterCommand::SetVoters { voters: voters.clone(), new_voters: None };
        cluster.apply_ok(Actor::Leader, Command::Cluster(set_voters));
        RaftModel {
            cluster,
            leader: MemberId(1),
            voters,
            new_voters: None,
            learners: BTreeSet::new(),
            dead_members: BTreeSet::new(),
            lagging_members: BTreeSet::new(),
            join_count: 0,
            was_promotion_requested: false,
        }
    }

    fn members(&self) -> Vec<MemberId> {
        let new_voters = self.new_voters.iter().flatten();
        let members: BTreeSet<_> =
            self.voters.iter().chain(new_voters).chain(&self.learners).collect();
        members.into_iter().copied().collect()
    }

    fn pick_member(&self, selector: u8) -> MemberId {
        let members = self.members();
        members[usize::from(selector) % members.len()]
    }

    fn has_quorum(&self) -> bool {
        let has_live_majority = |voter_set: &BTreeSet<MemberId>| {
            2 * voter_set.iter().filter(|id| !self.dead_members.contains(id)).count()
                > voter_set.len()
        };
        has_live_majority(&self.voters) && self.new_voters.as_ref().is_none_or(has_live_majority)
    }

    fn membership_view(&self) -> MembershipView {
        let is_alive = |id: &MemberId| !self.dead_members.contains(id);
        MembershipView {
            leader: self.leader,
            voters: self.new_voters.clone().unwrap_or_else(|| self.voters.clone()),
            is_changing_voters: self.new_voters.is_some(),
            learners: self.learners.clone(),
            responsive_members: self.members().into_iter().filter(is_alive).collect(),
            caught_up_members: self
                .members()
                .into_iter()
                .filter(|id| !self.lagging_members.contains(id))
                .collect(),
        }
    }

    /// Commits the current membership.
    fn commit_membership(&mut self) {
        let voters = self.voters.clone();
        let new_voters = self.new_voters.clone();
        let set_voters = ClusterCommand::SetVoters { voters, new_voters };
        self.cluster.apply_ok(Actor::Leader, Command::Cluster(set_voters));
    }

    /// Elects a live voter.
    fn elect_leader(&mut self) {
        let live_voter = self.voters.iter().find(|id| !self.dead_members.contains(id));
        self.leader = *live_voter.expect("a majority is alive");
    }

    /// Changes the voters through a joint membership. If `is_interrupted`, the joint membership
    /// remains, and a leader is elected again.
    fn change_voters(&mut self, new_voters: BTreeSet<MemberId>, is_interrupted: bool) {
        self.learners.retain(|id| !new_voters.contains(id));
        if new_voters != self.voters {
            self.new_voters = Some(new_voters.clone());
            self.commit_membership();
        }
        if is_interrupted && self.has_quorum() {
            // The next leader finds an unfinished change.
            self.elect_leader();
            return;
        }
        self.new_voters = None;
        self.voters = new_voters;
        self.commit_membership();
        if !self.voters.contains(&self.leader) {
            self.elect_leader();
        }
    }

    /// Takes one step as the leader. Returns `false` if there is nothing to do.
    fn take_leader_step(&mut self, is_interrupted: bool) -> bool {
        let view = self.membership_view();
        let old_voters = view.voters.clone();
        match view.next_step(&self.cluster.state.members) {
            MembershipStep::NoChange => return false,
            MembershipStep::AddLearner(id) => {
                assert!(self.learners.insert(id) && !self.voters.contains(&id));
                self.commit_membership();
            }
            MembershipStep::RemoveLearner(id) => {
                assert!(self.learners.remove(&id));
                self.commit_membership();
            }
            MembershipStep::DeleteRecord(id) => {
                assert!(!self.members().contains(&id), "{id} is still in the Raft membership");
                self.cluster
                    .apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::CoordinatorLeft(id)));
            }
            MembershipStep::TransferLeadership(successor) => {
                let is_voter = self.cluster.state.membership.is_voter(successor);
                assert!(
                    is_voter && !self.dead_members.contains(&successor) && successor != self.leader
                );
                self.leader = successor;
            }
            MembershipStep::ChangeVoters(new_voters) => {
                let alive_count =
                    new_voters.iter().filter(|id| !self.dead_members.contains(id)).count();
                let has_quorum = 2 * alive_count > new_voters.len();
                assert!(
                    has_quorum,
                    "{new_voters:?} have no quorum without {:?}",
                    self.dead_members
                );
                assert!(new_voters.contains(&self.leader), "the leader hands over first");
                for promoted_member in new_voters.difference(&old_voters) {
                    let is_ready = !self.lagging_members.contains(promoted_member)
                        && !self.dead_members.contains(promoted_member);
                    assert!(is_ready, "{promoted_member} is promoted, but is dead or behind");
                }
                for removed_member in old_voters.difference(&new_voters) {
                    let record = self.cluster.state.members.get(removed_member);
                    assert!(
                        record.is_some_and(|member| member.is_leaving),
                        "{removed_member} was not asked to leave"
                    );
                }
                if !self.was_promotion_requested
                    && new_voters.is_superset(&old_voters)
                    && new_voters != old_voters
                {
                    assert_eq!(new_voters.len() % 2, 1, "from {old_voters:?} to {new_voters:?}");
                }
                self.change_voters(new_voters, is_interrupted);
            }
        }
        true
    }

    fn apply_operation(&mut self, operation: &Operation) {
        let request_id = None;
        match *operation {
            Operation::Join => {
                self.join_count += 1;
                let token = TokenId::from_u128(self.join_count);
                let secret_sha256 = SECRET_SHA256;
                let scope = TokenScope::JoinAsCoordinator;
                let lifetime_ms = 60_000;
                let add_token =
                    AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms };
                self.cluster.apply_ok(self.cluster.admin_actor(), Command::Access(add_token));
                let key_sha256 = [1; 32];
                let address = format!("m{}:1", self.join_count);
                let level_max = FEATURE_LEVEL_MAX;
                let join = AccessCommand::JoinMember {
                    token,
                    secret_sha256,
                    key_sha256,
                    address,
                    level_max,
                };
                let highest_id_before = self.cluster.state.last_member_id;
                let reply =
                    self.cluster.apply(Actor::TokenBearer, request_id, Command::Access(join)).reply;
                if let Ok(reply) = reply {
                    assert_eq!(
                        reply,
                        Reply::CoordinatorJoined(MemberId(highest_id_before + 1)),
                        "a new member gets an unused id"
                    );
                }
            }
            Operation::Promote(selector) => {
                let promote =
                    Command::Cluster(ClusterCommand::PromoteToVoter(self.pick_member(selector)));
                let promotion_reply =
                    self.cluster.apply(self.cluster.admin_actor(), request_id, promote).reply;
                self.was_promotion_requested |= promotion_reply.is_ok();
            }
            Operation::Remove(selector) => {
                // Like the API, refuse the removal if the remaining voters would have no quorum.
                let id = self.pick_member(selector);
                let view = self.membership_view();
                let remaining_voters = view.staying_voters_except(id, &self.cluster.state.members);
                if !view.voters.contains(&id) || view.has_quorum(&remaining_voters) {
                    let remove = Command::Cluster(ClusterCommand::RemoveCoordinator(id));
                    let _ = self.cluster.apply(self.cluster.admin_actor(), request_id, remove);
                }
            }
            Operation::Crash(selector) => {
                let id = self.pick_member(selector);
                self.dead_members.insert(id);
                // Undo a crash that would cost the cluster its quorum.
                if !self.has_quorum() {
                    self.dead_members.remove(&id);
                } else if id == self.leader {
                    self.elect_leader();
                }
            }
            Operation::Recover(selector) => {
                let id = self.pick_member(selector);
                self.dead_members.remove(&id);
                self.lagging_members.remove(&id);
            }
            Operation::FallBehind(selector) => {
                let id = self.pick_member(selector);
                if id != self.leader {
                    self.lagging_members.insert(id);
                }
            }
            Operation::LeaderStep { is_interrupted } => drop(self.take_leader_step(is_interrupted)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn membership_changes_keep_a_quorum_and_converge(
        operations in vec(any_operation(), 1..120),
    ) {
        let mut model = RaftModel::new();
        for operation in &operations {
            model.apply_operation(operation);
            prop_assert!(model.has_quorum());
        }
        // Once all members are healthy, the membership must converge in a limited number of steps.
        model.dead_members = BTreeSet::new();
        model.lagging_members = BTreeSet::new();
        let mut step_count = 0;
        let is_interrupted = false;
        while model.take_leader_step(is_interrupted) {
            step_count += 1;
            prop_assert!(step_count < 200, "the membership does not converge");
        }
        prop_assert!(model.new_voters.is_none());
        for (id, member) in model.cluster.state.members.iter() {
            prop_assert!(!member.is_leaving, "{id} has not left");
            prop_assert!(model.voters.contains(id) || model.learners.contains(id));
        }
    }
}

//! Coordinators join the cluster, become voters, and leave.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ErrorCode;
use yard_common::id::*;
use yard_common::limits::MEMBERS_MAX;
use yard_core::command::*;
use yard_core::feature;
use yard_core::state::State;

const SECRET: [u8; 32] = [3; 32];
const KEY: [u8; 32] = [4; 32];

fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
    numbers.iter().copied().map(MemberId).collect()
}

/// Commits a Raft membership.
fn commit_membership(lab: &mut Lab, voters: &[u64], joint: Option<&[u64]>) {
    let joint = joint.map(ids);
    lab.ok(Actor::Leader, Command::Cluster(Cluster::Members { voters: ids(voters), joint }));
}

fn lab() -> Lab {
    let mut lab = Lab::new();
    commit_membership(&mut lab, &[1], None);
    lab
}

fn add_token(lab: &mut Lab, number: u128) -> TokenId {
    let token = TokenId::from_u128(number);
    let secret_sha256 = SECRET;
    let scope = Scope::Member;
    let life_ms = 60_000;
    let add = Access::AddToken { token, secret_sha256, scope, life_ms };
    lab.ok(lab.user(), Command::Access(add));
    token
}

fn join(token: TokenId, key_sha256: [u8; 32], address: &str) -> Command {
    join_at_level(token, key_sha256, address, FEATURE_LEVEL_MAX.0)
}

/// The join command of a coordinator that supports feature levels up to `level`.
fn join_at_level(token: TokenId, key_sha256: [u8; 32], address: &str, level: u32) -> Command {
    Command::Access(Access::JoinMember {
        token,
        secret_sha256: SECRET,
        key_sha256,
        address: address.to_string(),
        level_max: FeatureLevel(level),
    })
}

fn join_new_member(lab: &mut Lab, number: u128) -> MemberId {
    let token = add_token(lab, number);
    let address = format!("m{number}:7100");
    match lab.ok(Actor::Bearer, join(token, [number as u8; 32], &address)) {
        Reply::Member(id) => id,
        other => panic!("{other:?}"),
    }
}

fn cluster_command(command: Cluster) -> Command {
    Command::Cluster(command)
}

#[test]
fn a_new_member_gets_an_id_that_was_never_used() {
    let mut lab = lab();
    assert_eq!(join_new_member(&mut lab, 1), MemberId(2));
    assert_eq!(join_new_member(&mut lab, 2), MemberId(3));
    // Member 3 leaves before it ever votes.
    lab.ok(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(3))));
    lab.ok(Actor::Leader, cluster_command(Cluster::MemberLeft(MemberId(3))));
    assert!(lab.state.members.get(&MemberId(3)).is_none());
    assert_eq!(join_new_member(&mut lab, 3), MemberId(4));
    // Any id that appears in a Raft membership counts as used.
    commit_membership(&mut lab, &[1, 2], Some(&[1, 2, 9]));
    assert_eq!(join_new_member(&mut lab, 4), MemberId(10));
    let state = State::from_bytes(&lab.state.to_bytes()).unwrap();
    assert_eq!((state.members, state.member_last), (lab.state.members.clone(), 10));
}

#[test]
fn a_state_without_a_member_counter_does_not_reuse_the_id_of_a_voter() {
    let mut lab = lab();
    lab.state.member_last = 0;
    assert_eq!(join_new_member(&mut lab, 1), MemberId(2));
}

#[test]
fn a_join_can_be_retried_with_the_same_key_until_the_token_expires() {
    let mut lab = lab();
    let token = add_token(&mut lab, 1);
    let first = lab.ok(Actor::Bearer, join(token, KEY, "b:7100"));
    assert_eq!(lab.ok(Actor::Bearer, join(token, KEY, "b:7100")), first);
    assert_eq!(lab.state.members.len(), 1);
    // A different machine tries the same token.
    let other = lab.refused(Actor::Bearer, join(token, [9; 32], "c:7100"));
    assert_eq!(other, Rejection::BadToken);
    lab.wait(60_000);
    assert_eq!(lab.refused(Actor::Bearer, join(token, KEY, "b:7100")), Rejection::BadToken);
    assert_eq!(lab.state.members.len(), 1, "it stays a member");
}

#[test]
fn a_leaving_member_cannot_rejoin_with_its_token() {
    let mut lab = lab();
    let token = add_token(&mut lab, 1);
    lab.ok(Actor::Bearer, join(token, KEY, "b:7100"));
    lab.ok(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(2))));
    assert_eq!(lab.refused(Actor::Bearer, join(token, KEY, "b:7100")), Rejection::BadToken);
}

#[test]
fn a_restore_drops_joined_members_and_does_not_reuse_their_ids() {
    let mut lab = lab();
    join_new_member(&mut lab, 1);
    let restored = Cluster::Restored { incarnation: Incarnation(2), after_ms: 0 };
    lab.ok(Actor::Leader, Command::Cluster(restored));
    assert!(lab.state.members.is_empty());
    assert_eq!(join_new_member(&mut lab, 2), MemberId(3));
}

#[test]
fn an_invalid_join_does_not_consume_the_token() {
    let mut lab = lab();
    join_new_member(&mut lab, 1);
    let good = add_token(&mut lab, 7);
    let taken = lab.refused(Actor::Bearer, join(good, KEY, "m1:7100"));
    assert_eq!(taken.code(), ErrorCode::InvalidArgument);
    for address in ["", &"x".repeat(254)] {
        let rejection = lab.refused(Actor::Bearer, join(good, KEY, address));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
    }
    let wrong = Access::JoinMember {
        token: good,
        secret_sha256: [0; 32],
        key_sha256: KEY,
        address: "m1:7100".into(),
        level_max: FEATURE_LEVEL_MAX,
    };
    // A caller without a valid token does not learn which addresses are taken.
    assert_eq!(lab.refused(Actor::Bearer, Command::Access(wrong)), Rejection::BadToken);
    let login = TokenId::from_u128(8);
    let scope = Scope::Login(lab.admin);
    let life_ms = 60_000;
    let add = Access::AddToken { token: login, secret_sha256: SECRET, scope, life_ms };
    lab.ok(lab.user(), Command::Access(add));
    assert_eq!(lab.refused(Actor::Bearer, join(login, KEY, "b:7100")), Rejection::BadToken);
    lab.ok(Actor::Bearer, join(good, KEY, "b:7100"));
}

#[test]
fn the_number_of_members_is_limited() {
    let mut lab = lab();
    for number in 1..MEMBERS_MAX as u128 {
        join_new_member(&mut lab, number);
    }
    let last = add_token(&mut lab, 999);
    let rejection = lab.refused(Actor::Bearer, join(last, KEY, "late:7100"));
    assert_eq!(rejection.code(), ErrorCode::LimitReached);
}

#[test]
fn members_vote_and_leave_as_asked_and_the_last_voter_stays() {
    let mut lab = lab();
    let second = join_new_member(&mut lab, 1);
    lab.ok(lab.user(), cluster_command(Cluster::AddMember(second)));
    assert!(lab.state.members.get(&second).unwrap().votes);
    lab.ok(lab.user(), cluster_command(Cluster::AddMember(MemberId(1))));
    let absent = lab.refused(lab.user(), cluster_command(Cluster::AddMember(MemberId(9))));
    assert_eq!(absent, Rejection::NotFound(Object::Member(MemberId(9))));
    // The second member is still a learner, so the first is the last voter.
    let last = lab.refused(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(1))));
    assert_eq!(last.code(), ErrorCode::WrongState);
    commit_membership(&mut lab, &[1], Some(&[1, 2]));
    commit_membership(&mut lab, &[1, 2], None);
    lab.ok(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(1))));
    lab.ok(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(1))));
    let last = lab.refused(lab.user(), cluster_command(Cluster::RemoveMember(second)));
    assert_eq!(last.code(), ErrorCode::WrongState, "the other voter is already leaving");
    let leaving = lab.refused(lab.user(), cluster_command(Cluster::AddMember(MemberId(1))));
    assert_eq!(leaving, Rejection::NotFound(Object::Member(MemberId(1))));
    // A leaving member keeps its record until the membership change is complete.
    commit_membership(&mut lab, &[1, 2], Some(&[2]));
    let early = lab.refused(Actor::Leader, cluster_command(Cluster::MemberLeft(MemberId(1))));
    assert_eq!(early.code(), ErrorCode::WrongState);
    commit_membership(&mut lab, &[2], None);
    assert!(lab.state.members.get(&MemberId(1)).unwrap().leaves);
    lab.ok(Actor::Leader, cluster_command(Cluster::MemberLeft(MemberId(1))));
    assert!(lab.state.members.get(&MemberId(1)).is_none());
    let stays = lab.refused(Actor::Leader, cluster_command(Cluster::MemberLeft(second)));
    assert_eq!(stays.code(), ErrorCode::WrongState);
    let gone = lab.refused(lab.user(), cluster_command(Cluster::RemoveMember(MemberId(1))));
    assert_eq!(gone, Rejection::NotFound(Object::Member(MemberId(1))));
}

#[test]
fn all_current_and_future_members_must_support_a_raised_feature_level() {
    let mut lab = Lab::at_level(feature::INITIAL);
    let voters: std::collections::BTreeSet<_> = [MemberId(1), MemberId(2)].into();
    let members = Cluster::Members { voters: voters.clone(), joint: None };
    lab.ok(Actor::Leader, Command::Cluster(members));
    let third = join_new_member(&mut lab, 1);
    let raise = |understood_by: &std::collections::BTreeSet<MemberId>| {
        let raise = Raise { understood_by: understood_by.clone(), ..raise_to(1) };
        Command::Cluster(Cluster::RaiseFeatureLevel(raise))
    };
    // The third member joined after the others had confirmed the level.
    let early = lab.refused(Actor::Leader, raise(&voters));
    assert!(early.to_string().starts_with("coordinator 3 is not confirmed"), "{early}");
    let all = voters.iter().copied().chain([third]).collect();
    lab.ok(Actor::Leader, raise(&all));
    assert_eq!((lab.state.feature_level.0, &*lab.state.level_version), (1, "0.1.0"));

    let token = add_token(&mut lab, 9);
    let old = lab.refused(Actor::Bearer, join_at_level(token, KEY, "d:7100", 0));
    assert_eq!(old, Rejection::invalid("level_max", Detail::from_key("0; the cluster is at 1")));
    // The rejection did not consume the token.
    lab.ok(Actor::Bearer, join_at_level(token, KEY, "d:7100", 1));
}

#[test]
fn a_leaving_member_does_not_block_a_feature_level() {
    let mut lab = Lab::new();
    let voters = [MemberId(1), MemberId(2)].into();
    lab.ok(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint: None }));
    lab.ok(lab.user(), Command::Cluster(Cluster::RemoveMember(MemberId(2))));
    assert_eq!(lab.state.must_understand(), [MemberId(1)].into());
}

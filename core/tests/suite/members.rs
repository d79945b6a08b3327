//! Membership commands: coordinators (*members* in Raft) join the cluster, become voters, and
//! leave.
//!
//! `State::members` lists only the coordinators that have joined or are leaving. So it omits
//! coordinator 1, which founded the cluster, until that one is marked for removal.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ErrorCode;
use yard_common::id::*;
use yard_common::limits::MEMBERS_MAX;
use yard_core::command::*;
use yard_core::feature;
use yard_core::state::State;

/// The hash of every token's secret.
const SECRET_SHA256: [u8; 32] = [3; 32];
const KEY_SHA256: [u8; 32] = [4; 32];
const OTHER_KEY_SHA256: [u8; 32] = [9; 32];
const TOKEN_LIFETIME_MS: u64 = 60_000;

fn member_ids(numbers: &[u64]) -> BTreeSet<MemberId> {
    numbers.iter().copied().map(MemberId).collect()
}

/// Commits a Raft membership. With `new_voters`, it is a joint membership (Raft's joint consensus).
fn commit_membership(cluster: &mut TestCluster, voters: &[u64], new_voters: Option<&[u64]>) {
    let new_voters = new_voters.map(member_ids);
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::SetVoters { voters: member_ids(voters), new_voters }),
    );
}

fn cluster_with_one_voter() -> TestCluster {
    let mut cluster = TestCluster::new();
    commit_membership(&mut cluster, &[1], None);
    cluster
}

/// Creates a join token for a coordinator. The token's id is `token_number`.
fn add_join_token(cluster: &mut TestCluster, token_number: u128) -> TokenId {
    let token = TokenId::from_u128(token_number);
    let add_token = AccessCommand::AddToken {
        token,
        secret_sha256: SECRET_SHA256,
        scope: TokenScope::JoinAsCoordinator,
        lifetime_ms: TOKEN_LIFETIME_MS,
    };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(add_token));
    token
}

fn join_command(token: TokenId, key_sha256: [u8; 32], address: &str) -> Command {
    join_command_at_level(token, key_sha256, address, FEATURE_LEVEL_MAX.0)
}

/// The join command of a coordinator that supports feature levels up to `level_max`.
fn join_command_at_level(
    token: TokenId,
    key_sha256: [u8; 32],
    address: &str,
    level_max: u32,
) -> Command {
    Command::Access(AccessCommand::JoinMember {
        token,
        secret_sha256: SECRET_SHA256,
        key_sha256,
        address: address.to_string(),
        level_max: FeatureLevel(level_max),
    })
}

/// Joins a new coordinator, whose token, key and address are derived from `seed`.
fn join_new_member(cluster: &mut TestCluster, seed: u128) -> MemberId {
    let token = add_join_token(cluster, seed);
    let address = format!("m{seed}:7100");
    match cluster.apply_ok(Actor::TokenBearer, join_command(token, [seed as u8; 32], &address)) {
        Reply::CoordinatorJoined(id) => id,
        other => panic!("{other:?}"),
    }
}

fn cluster_command(command: ClusterCommand) -> Command {
    Command::Cluster(command)
}

#[test]
fn a_new_member_gets_an_id_that_was_never_used() {
    let mut cluster = cluster_with_one_voter();
    assert_eq!(join_new_member(&mut cluster, 1), MemberId(2));
    assert_eq!(join_new_member(&mut cluster, 2), MemberId(3));
    // Member 3 leaves before it ever votes.
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(3))),
    );
    cluster.apply_ok(Actor::Leader, cluster_command(ClusterCommand::CoordinatorLeft(MemberId(3))));
    assert!(cluster.state.members.get(&MemberId(3)).is_none());
    assert_eq!(join_new_member(&mut cluster, 3), MemberId(4));
    // Any id that appears in a Raft membership counts as used.
    commit_membership(&mut cluster, &[1, 2], Some(&[1, 2, 9]));
    assert_eq!(join_new_member(&mut cluster, 4), MemberId(10));
    let decoded_state = State::from_bytes(&cluster.state.to_bytes()).unwrap();
    assert_eq!(
        (decoded_state.members, decoded_state.last_member_id),
        (cluster.state.members.clone(), 10)
    );
}

#[test]
fn a_state_without_a_member_counter_does_not_reuse_the_id_of_a_voter() {
    let mut cluster = cluster_with_one_voter();
    cluster.state.last_member_id = 0;
    assert_eq!(join_new_member(&mut cluster, 1), MemberId(2));
}

#[test]
fn a_join_can_be_retried_with_the_same_key_until_the_token_expires() {
    let mut cluster = cluster_with_one_voter();
    let token = add_join_token(&mut cluster, 1);
    let first_reply =
        cluster.apply_ok(Actor::TokenBearer, join_command(token, KEY_SHA256, "b:7100"));
    assert_eq!(
        cluster.apply_ok(Actor::TokenBearer, join_command(token, KEY_SHA256, "b:7100")),
        first_reply
    );
    assert_eq!(cluster.state.members.len(), 1);
    // A different machine tries the same token.
    let rejection =
        cluster.apply_refused(Actor::TokenBearer, join_command(token, OTHER_KEY_SHA256, "c:7100"));
    assert_eq!(rejection, Rejection::BadToken);
    cluster.advance_time(TOKEN_LIFETIME_MS);
    assert_eq!(
        cluster.apply_refused(Actor::TokenBearer, join_command(token, KEY_SHA256, "b:7100")),
        Rejection::BadToken
    );
    assert_eq!(cluster.state.members.len(), 1, "the coordinator remains a member");
}

#[test]
fn a_leaving_member_cannot_rejoin_with_its_token() {
    let mut cluster = cluster_with_one_voter();
    let token = add_join_token(&mut cluster, 1);
    cluster.apply_ok(Actor::TokenBearer, join_command(token, KEY_SHA256, "b:7100"));
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(2))),
    );
    assert_eq!(
        cluster.apply_refused(Actor::TokenBearer, join_command(token, KEY_SHA256, "b:7100")),
        Rejection::BadToken
    );
}

#[test]
fn a_restore_drops_joined_members_and_does_not_reuse_their_ids() {
    let mut cluster = cluster_with_one_voter();
    join_new_member(&mut cluster, 1);
    let restore_command =
        ClusterCommand::Restored { incarnation: Incarnation(2), backup_age_ms: 0 };
    cluster.apply_ok(Actor::Leader, Command::Cluster(restore_command));
    assert!(cluster.state.members.is_empty());
    assert_eq!(join_new_member(&mut cluster, 2), MemberId(3));
}

#[test]
fn an_invalid_join_does_not_consume_the_token() {
    let mut cluster = cluster_with_one_voter();
    join_new_member(&mut cluster, 1);
    let valid_token = add_join_token(&mut cluster, 7);
    let address_taken_rejection =
        cluster.apply_refused(Actor::TokenBearer, join_command(valid_token, KEY_SHA256, "m1:7100"));
    assert_eq!(address_taken_rejection.code(), ErrorCode::InvalidArgument);
    for address in ["", &"x".repeat(254)] {
        let rejection = cluster
            .apply_refused(Actor::TokenBearer, join_command(valid_token, KEY_SHA256, address));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
    }
    let wrong_secret_join = AccessCommand::JoinMember {
        token: valid_token,
        secret_sha256: [0; 32],
        key_sha256: KEY_SHA256,
        address: "m1:7100".into(),
        level_max: FEATURE_LEVEL_MAX,
    };
    // A caller without a valid token does not learn which addresses are taken.
    assert_eq!(
        cluster.apply_refused(Actor::TokenBearer, Command::Access(wrong_secret_join)),
        Rejection::BadToken
    );
    let login_token = TokenId::from_u128(8);
    let scope = TokenScope::Login(cluster.admin);
    let add_login_token = AccessCommand::AddToken {
        token: login_token,
        secret_sha256: SECRET_SHA256,
        scope,
        lifetime_ms: TOKEN_LIFETIME_MS,
    };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(add_login_token));
    assert_eq!(
        cluster.apply_refused(Actor::TokenBearer, join_command(login_token, KEY_SHA256, "b:7100")),
        Rejection::BadToken
    );
    cluster.apply_ok(Actor::TokenBearer, join_command(valid_token, KEY_SHA256, "b:7100"));
}

#[test]
fn the_number_of_members_is_limited() {
    let mut cluster = cluster_with_one_voter();
    for seed in 1..MEMBERS_MAX as u128 {
        join_new_member(&mut cluster, seed);
    }
    let extra_token = add_join_token(&mut cluster, 999);
    let rejection = cluster
        .apply_refused(Actor::TokenBearer, join_command(extra_token, KEY_SHA256, "late:7100"));
    assert_eq!(rejection.code(), ErrorCode::LimitReached);
}

#[test]
fn members_are_promoted_and_removed_on_request_but_the_last_voter_stays() {
    let mut cluster = cluster_with_one_voter();
    let second_member = join_new_member(&mut cluster, 1);
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::PromoteToVoter(second_member)),
    );
    assert!(cluster.state.members.get(&second_member).unwrap().is_promotion_requested);
    // Promoting a member that is already a voter is accepted.
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::PromoteToVoter(MemberId(1))),
    );
    let unknown_member_rejection = cluster.apply_refused(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::PromoteToVoter(MemberId(9))),
    );
    assert_eq!(unknown_member_rejection, Rejection::NotFound(Object::Member(MemberId(9))));
    // The second member is still a learner, so the first is the last voter.
    let last_voter_rejection = cluster.apply_refused(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(1))),
    );
    assert_eq!(last_voter_rejection.code(), ErrorCode::WrongState);
    commit_membership(&mut cluster, &[1], Some(&[1, 2]));
    commit_membership(&mut cluster, &[1, 2], None);
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(1))),
    );
    // Repeating the removal is accepted.
    cluster.apply_ok(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(1))),
    );
    let last_voter_rejection = cluster.apply_refused(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(second_member)),
    );
    assert_eq!(
        last_voter_rejection.code(),
        ErrorCode::WrongState,
        "the other voter is already leaving"
    );
    let leaving_member_rejection = cluster.apply_refused(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::PromoteToVoter(MemberId(1))),
    );
    assert_eq!(leaving_member_rejection, Rejection::NotFound(Object::Member(MemberId(1))));
    // A leaving member keeps its record until the membership change is complete.
    commit_membership(&mut cluster, &[1, 2], Some(&[2]));
    let early_rejection = cluster.apply_refused(
        Actor::Leader,
        cluster_command(ClusterCommand::CoordinatorLeft(MemberId(1))),
    );
    assert_eq!(early_rejection.code(), ErrorCode::WrongState);
    commit_membership(&mut cluster, &[2], None);
    assert!(cluster.state.members.get(&MemberId(1)).unwrap().is_leaving);
    cluster.apply_ok(Actor::Leader, cluster_command(ClusterCommand::CoordinatorLeft(MemberId(1))));
    assert!(cluster.state.members.get(&MemberId(1)).is_none());
    let not_leaving_rejection = cluster.apply_refused(
        Actor::Leader,
        cluster_command(ClusterCommand::CoordinatorLeft(second_member)),
    );
    assert_eq!(not_leaving_rejection.code(), ErrorCode::WrongState);
    let removed_member_rejection = cluster.apply_refused(
        cluster.admin_actor(),
        cluster_command(ClusterCommand::RemoveCoordinator(MemberId(1))),
    );
    assert_eq!(removed_member_rejection, Rejection::NotFound(Object::Member(MemberId(1))));
}

#[test]
fn all_current_and_future_members_must_support_a_raised_feature_level() {
    let mut cluster = TestCluster::at_level(feature::replay::INITIAL);
    let voters = member_ids(&[1, 2]);
    let set_voters = ClusterCommand::SetVoters { voters: voters.clone(), new_voters: None };
    cluster.apply_ok(Actor::Leader, Command::Cluster(set_voters));
    let third_member = join_new_member(&mut cluster, 1);
    let raise_command = |supported_by: &BTreeSet<MemberId>| {
        let raise =
            FeatureLevelRaise { supported_by: supported_by.clone(), ..feature_level_raise(1) };
        Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise))
    };
    // The third member joined after the first two had confirmed that they support the level.
    let rejection = cluster.apply_refused(Actor::Leader, raise_command(&voters));
    assert!(rejection.to_string().starts_with("coordinator 3 is not confirmed"), "{rejection}");
    let all_members = voters.iter().copied().chain([third_member]).collect();
    cluster.apply_ok(Actor::Leader, raise_command(&all_members));
    assert_eq!(
        (cluster.state.feature_level.0, &*cluster.state.feature_level_version),
        (1, "0.1.0")
    );

    let token = add_join_token(&mut cluster, 9);
    let old_level = 0;
    let old_join = join_command_at_level(token, KEY_SHA256, "d:7100", old_level);
    let rejection = cluster.apply_refused(Actor::TokenBearer, old_join);
    assert_eq!(
        rejection,
        Rejection::invalid("level_max", Detail::from_key("0; the cluster is at 1"))
    );
    // The rejection did not consume the token.
    let current_level = 1;
    let current_join = join_command_at_level(token, KEY_SHA256, "d:7100", current_level);
    cluster.apply_ok(Actor::TokenBearer, current_join);
}

#[test]
fn a_leaving_member_does_not_block_a_feature_level() {
    let mut cluster = TestCluster::new();
    let voters = [MemberId(1), MemberId(2)].into();
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::SetVoters { voters, new_voters: None }),
    );
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Cluster(ClusterCommand::RemoveCoordinator(MemberId(2))),
    );
    assert_eq!(cluster.state.coordinators_required_for_level(), [MemberId(1)].into());
}

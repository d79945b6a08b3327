//! Users, tokens, certificate revocation, secrets, and the cluster's initialization and restore.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::cause::LostReason;
use yard_common::id::*;
use yard_common::state::{JobState, NodeState};
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::limits;
use yard_core::state::{SecretName, State};

const SECRET_SHA256: [u8; 32] = [3; 32];
const ONE_CPU: u64 = 1;
const BOOT_ID: u128 = 1;

/// The grants of a user who has `role` in the whole cluster.
fn cluster_wide_grants(role: Role) -> Vec<RoleGrant> {
    vec![RoleGrant { workspace: None, role }]
}

fn principal_id(actor: Actor) -> PrincipalId {
    match actor {
        Actor::User(user) => user,
        other => panic!("{other:?} is no user"),
    }
}

#[track_caller]
fn apply_as_admin(cluster: &mut TestCluster, command: AccessCommand) -> Reply {
    cluster.apply_ok(cluster.admin_actor(), Command::Access(command))
}

/// Applies a command as the admin, and returns the code of its expected rejection.
#[track_caller]
fn rejection_code(cluster: &mut TestCluster, command: AccessCommand) -> ErrorCode {
    cluster.apply_refused(cluster.admin_actor(), Command::Access(command)).code()
}

/// A command that adds the token with this id, valid for one minute.
fn add_token_command(token_id: u128, scope: TokenScope) -> AccessCommand {
    let token = TokenId::from_u128(token_id);
    AccessCommand::AddToken { token, secret_sha256: SECRET_SHA256, scope, lifetime_ms: 60_000 }
}

/// A command that redeems the login token with this id.
fn redeem_login_command(token_id: u128, secret_sha256: [u8; 32]) -> Command {
    Command::Access(AccessCommand::RedeemLogin {
        token: TokenId::from_u128(token_id),
        secret_sha256,
    })
}

#[test]
fn a_new_cluster_has_an_admin_and_default_objects() {
    let cluster = TestCluster::new();
    let state = &cluster.state;
    assert_eq!(state.workspaces.find("default"), Some(cluster.workspace));
    assert_eq!(state.pools.find("default"), Some(cluster.pool));
    assert_eq!(state.queues.find("default"), Some(cluster.queue));
    let admin = &state.principals[cluster.admin];
    assert_eq!(admin.role_grants, cluster_wide_grants(Role::Admin));
    assert_eq!(admin.unix_login.as_deref(), Some("ada"));
}

#[test]
fn a_cluster_is_initialized_once_and_with_valid_names() {
    let mut cluster = TestCluster::new();
    let initialize = |admin_name: &str, unix_login: &str| {
        let cluster_id = ClusterId::from_u128(8);
        let unix_login = Some(unix_login.to_string());
        Command::Cluster(ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name: admin_name.into(),
            unix_login,
        })
    };
    let second_init_rejection = cluster.apply_refused(Actor::Leader, initialize("eve", "eve"));
    assert_eq!(second_init_rejection.code(), ErrorCode::WrongState);
    cluster.state = State::default();
    cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
    for (admin_name, unix_login) in [("Eve", "eve"), ("", "eve"), ("eve", "root"), ("eve", "0")] {
        let rejection = cluster.apply_refused(Actor::Leader, initialize(admin_name, unix_login));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{admin_name} {unix_login}");
        assert!(cluster.state.cluster.is_none() && cluster.state.principals.is_empty());
    }
    let uninitialized_rejection =
        cluster.apply_refused(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
    assert_eq!(
        uninitialized_rejection.to_string(),
        "the cluster is not initialized yet; try again in a moment"
    );
    cluster.apply_ok(Actor::Leader, initialize("eve", "eve"));
}

#[test]
fn a_new_leader_fences_the_previous_leader() {
    let mut cluster = TestCluster::new();
    let old_leader = cluster.leader;
    cluster.leader = LeaderId { term: 1, member: MemberId(2) };
    let user = cluster.admin_actor();
    let rejection = cluster.apply_refused(user, Command::Cluster(ClusterCommand::LeaderStarted));
    assert_eq!(rejection, Rejection::StaleLeader, "a user's command cannot change the leader");
    cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
    cluster.leader = old_leader;
    for command in [ClusterCommand::Tick, ClusterCommand::LeaderStarted] {
        let rejection = cluster.apply_refused(Actor::Leader, Command::Cluster(command));
        assert_eq!(rejection, Rejection::StaleLeader);
    }
}

#[test]
fn membership_is_recorded_before_the_cluster_is_initialized() {
    let mut cluster = TestCluster::new();
    cluster.state = State::default();
    let voters: BTreeSet<_> = (1..=3).map(MemberId).collect();
    let set_voters =
        |voters, new_voters| Command::Cluster(ClusterCommand::SetVoters { voters, new_voters });
    cluster.apply_ok(Actor::Leader, set_voters(voters.clone(), None));
    assert_eq!(cluster.state.membership.id.0, cluster.state.applied_index);
    let new_voters: BTreeSet<_> = (3..=5).map(MemberId).collect();
    cluster.apply_ok(Actor::Leader, set_voters(voters.clone(), Some(new_voters)));
    assert!(cluster.state.membership.is_voter(MemberId(5)));
    let too_many_voters = (0..10).map(MemberId).collect();
    for (voters, new_voters) in
        [(too_many_voters, None), (BTreeSet::new(), None), (voters, Some(BTreeSet::new()))]
    {
        let rejection = cluster.apply_refused(Actor::Leader, set_voters(voters, new_voters));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
    }
    assert!(cluster.state.membership.is_voter(MemberId(5)), "the membership is unchanged");
}

#[test]
fn feature_levels_rise_one_by_one() {
    let mut cluster = TestCluster::at_level(feature::replay::INITIAL);
    let raise_level =
        |level| Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(level)));
    let skip_rejection = cluster.apply_refused(Actor::Leader, raise_level(2));
    assert!(
        skip_rejection.to_string().contains("needs feature level 1, but the cluster is at level 0")
    );
    cluster.apply_ok(Actor::Leader, raise_level(1));
    let without_version = FeatureLevelRaise { version: String::new(), ..feature_level_raise(2) };
    let without_version = Command::Cluster(ClusterCommand::RaiseFeatureLevel(without_version));
    assert_eq!(
        cluster.apply_refused(Actor::Leader, without_version).code(),
        ErrorCode::InvalidArgument
    );
    cluster.apply_ok(Actor::Leader, raise_level(2));
    for level in [2, 1, 0] {
        let rejection = cluster.apply_refused(Actor::Leader, raise_level(level));
        assert_eq!(rejection.code(), ErrorCode::WrongState, "{level}");
    }
}

#[test]
fn a_restore_invalidates_allocations_leases_and_tokens() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    let node_count = 2;
    let cpus_per_node = 2;
    let job = cluster.submit(gang_of(node_count, cpus_per_node));
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    apply_as_admin(&mut cluster, add_token_command(9, TokenScope::JoinAsCoordinator));
    let old_fence = cluster.state.desired_set(node_a).unwrap().fence;
    let old_lease = cluster.state.nodes[node_a].lease;
    let incarnation = 9;
    let backup_age_ms = 0;
    let reply = cluster.apply_ok(Actor::Leader, restore_command(incarnation, backup_age_ms));
    assert_eq!(reply, Reply::NewIncarnation(Incarnation(incarnation)));
    assert!(!cluster.state.allocations.contains(allocation));
    assert_eq!(cluster.state.jobs[job].state, JobState::Queued);
    assert!(cluster.state.tokens.is_empty(), "tokens may have been used after the backup");
    let node = &cluster.state.nodes[node_a];
    let first_lease_number = Incarnation(incarnation).first_number();
    assert!(node.lease > old_lease && node.lease.0 == first_lease_number);
    // `leftover_assignments` are the assignments of ended attempts that are not yet known to be
    // reaped.
    assert!(
        node.leftover_assignments.iter().all(|(_, leftover)| leftover.may_still_run)
            && !node.is_idle()
    );
    assert!(cluster.state.desired_set(node_a).unwrap().fence > old_fence);
    assert_eq!(node.state, NodeState::Up);
    let decoded = State::from_bytes(&cluster.state.to_bytes()).unwrap();
    assert_eq!(decoded.to_bytes(), cluster.state.to_bytes());
}

/// The command that starts `incarnation` from a backup that is `backup_age_ms` old.
fn restore_command(incarnation: u32, backup_age_ms: u64) -> Command {
    Command::Cluster(ClusterCommand::Restored {
        incarnation: Incarnation(incarnation),
        backup_age_ms,
    })
}

/// The ids that a cluster assigns first after a restore.
struct FirstIds {
    job: u64,
    allocation: u64,
    node: u32,
    user: u32,
}

/// Ids that were assigned after the backup, by the lost cluster or by an earlier restore of the
/// same backup, are never assigned again.
#[test]
fn a_restored_cluster_reuses_no_id_of_an_earlier_incarnation() {
    let mut cluster = TestCluster::new();
    let old_node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let old_job = cluster.submit(single_task_job());
    let backup = cluster.state.clone();
    let ids_after_restore = |cluster: &mut TestCluster, incarnation: u32, backup_age_ms: u64| {
        cluster.state = backup.clone();
        cluster.apply_ok(Actor::Leader, restore_command(incarnation, backup_age_ms));
        assert_eq!(cluster.state.nodes.find("a"), Some(old_node));
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[old_node]);
        let node = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
        let add_user =
            AccessCommand::AddUser { name: "eve".into(), unix_login: None, grants: Vec::new() };
        apply_as_admin(cluster, add_user);
        let user = cluster.state.principals.find("eve").unwrap();
        FirstIds { job: job.0, allocation: allocation.0, node: node.0, user: user.0 }
    };
    // The incarnation is the Unix time of the restore, in seconds. So the second restore is one
    // minute after the first, and the backup is one minute older by then.
    let first_ids = ids_after_restore(&mut cluster, 1_700_000_000, 3_600_000);
    let second_ids = ids_after_restore(&mut cluster, 1_700_000_060, 3_660_000);
    assert_eq!(
        first_ids.job, 37_010_000,
        "skips a million ids plus 10,000 per second of backup age"
    );
    assert!(first_ids.job > old_job.0);
    assert_eq!(second_ids.job - first_ids.job, 600_000);
    // Each incarnation has its own range of 2^20 allocation ids.
    assert_eq!(first_ids.allocation, 1_700_000_000 << 20);
    assert_eq!(second_ids.allocation - first_ids.allocation, 60 << 20);
    // Node and user ids skip 10,000 plus 4 per second of backup age.
    assert_eq!((second_ids.node - first_ids.node, second_ids.user - first_ids.user), (240, 240));
    assert!(first_ids.node - old_node.0 > 24_400 && first_ids.user > 24_400);
    let far_future_ids = ids_after_restore(&mut cluster, 1_900_000_000, u64::MAX);
    assert_eq!(far_future_ids.job, 4_000_000_000_000_000, "the skip of job ids has a limit");
}

#[test]
fn the_incarnation_only_increases() {
    let mut cluster = TestCluster::new();
    let backup_age_ms = 0;
    cluster.apply_ok(Actor::Leader, restore_command(5, backup_age_ms));
    for incarnation in [0, 1, 5] {
        let rejection =
            cluster.apply_refused(Actor::Leader, restore_command(incarnation, backup_age_ms));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{incarnation}");
    }
    cluster.apply_ok(Actor::Leader, restore_command(6, backup_age_ms));
}

#[test]
fn users_have_valid_and_unique_names() {
    let mut cluster = TestCluster::new();
    let add_user = |name: &str, unix_login: Option<&str>| AccessCommand::AddUser {
        name: name.into(),
        unix_login: unix_login.map(String::from),
        grants: Vec::new(),
    };
    apply_as_admin(&mut cluster, add_user("bob", Some("_bob-2")));
    assert_eq!(rejection_code(&mut cluster, add_user("bob", None)), ErrorCode::AlreadyExists);
    for name in ["", "Bob", "-bob", "b b", "bob\n"] {
        assert_eq!(
            rejection_code(&mut cluster, add_user(name, None)),
            ErrorCode::InvalidArgument,
            "{name:?}"
        );
    }
    let too_long_login = "a".repeat(limits::LOGIN_BYTES_MAX + 1);
    for unix_login in
        ["", "root", "Root", "0", "1000", "-x", "a b", "a\n", "a/b", "a:b", "ä", &too_long_login]
    {
        let code = rejection_code(&mut cluster, add_user("eve", Some(unix_login)));
        assert_eq!(code, ErrorCode::InvalidArgument, "{unix_login:?}");
    }
    let longest_login = &too_long_login[1..];
    apply_as_admin(&mut cluster, add_user("eve", Some(longest_login)));
}

#[test]
fn domain_accounts_are_accepted_except_at_the_initial_feature_level() {
    let valid_user_names = ["ann.smith", "ann@corp", "ann.smith@corp.example.com"];
    let valid_only_as_logins = ["CORP\\ann", "Ann.Smith"];
    let add_user = |name: &str, unix_login: &str| AccessCommand::AddUser {
        name: name.into(),
        unix_login: Some(unix_login.into()),
        grants: Vec::new(),
    };
    let mut latest_level_cluster = TestCluster::new();
    let mut initial_level_cluster = TestCluster::at_level(feature::replay::INITIAL);
    for (index, unix_login) in valid_user_names.iter().chain(&valid_only_as_logins).enumerate() {
        let name = format!("user-{index}");
        apply_as_admin(&mut latest_level_cluster, add_user(&name, unix_login));
        let rejection = initial_level_cluster.apply_refused(
            initial_level_cluster.admin_actor(),
            Command::Access(add_user(&name, unix_login)),
        );
        let rejection_key =
            "not a legal login: 1 to 32 of a-z, 0-9, _ and -, the first of them a-z or _";
        assert_eq!(
            rejection,
            Rejection::invalid("unix", Detail::from_key(rejection_key)),
            "coordinators hash the key, so it must not change"
        );
    }
    for name in valid_user_names {
        apply_as_admin(&mut latest_level_cluster, add_user(name, "ann"));
        let rejection = initial_level_cluster.apply_refused(
            initial_level_cluster.admin_actor(),
            Command::Access(add_user(name, "ann")),
        );
        let rejection_key = "not a legal name: 1 to 63 of a-z, 0-9 and -, the first of them no -";
        assert_eq!(rejection, Rejection::invalid("name", Detail::from_key(rejection_key)));
    }
}

#[test]
fn job_names_may_contain_underscores_from_feature_level_1() {
    let mut latest_level_cluster = TestCluster::new();
    let mut initial_level_cluster = TestCluster::at_level(feature::replay::INITIAL);
    let submit_named = |cluster: &TestCluster, name: &str| {
        let mut submission = cluster.submission(single_task_job());
        submission.compiled.name = name.into();
        Command::Job(JobCommand::Submit(Box::new(submission)))
    };
    for cluster in [&mut latest_level_cluster, &mut initial_level_cluster] {
        let request = cluster.next_request_id();
        let command = submit_named(cluster, "train_v2");
        let reply = cluster.apply(cluster.admin_actor(), Some(request), command).reply;
        let level_1 = feature::replay::NODE_FAULTS;
        assert_eq!(reply.is_ok(), cluster.state.feature_level >= level_1, "{reply:?}");
    }
}

#[test]
fn a_user_has_at_most_one_role_per_existing_workspace() {
    let mut cluster = TestCluster::new();
    let workspace_scope = Some(cluster.workspace);
    let add_user = |grants| AccessCommand::AddUser { name: "bob".into(), unix_login: None, grants };
    let grant = |workspace, role| RoleGrant { workspace, role };
    let two_roles_in_workspace =
        vec![grant(workspace_scope, Role::User), grant(workspace_scope, Role::Admin)];
    assert_eq!(
        rejection_code(&mut cluster, add_user(two_roles_in_workspace)),
        ErrorCode::InvalidArgument
    );
    let unknown_workspace = vec![grant(Some(WorkspaceId(404)), Role::User)];
    assert_eq!(rejection_code(&mut cluster, add_user(unknown_workspace)), ErrorCode::NotFound);
    let too_many_grants =
        (0..=limits::ROLE_GRANTS_MAX as u32).map(|id| grant(Some(WorkspaceId(id)), Role::User));
    assert_eq!(
        rejection_code(&mut cluster, add_user(too_many_grants.collect())),
        ErrorCode::InvalidArgument
    );
    apply_as_admin(
        &mut cluster,
        add_user(vec![grant(workspace_scope, Role::User), grant(None, Role::Viewer)]),
    );
}

#[test]
fn the_last_admin_cannot_be_demoted_or_disabled() {
    let mut cluster = TestCluster::new();
    let first_admin = cluster.admin;
    let demote = |user| AccessCommand::SetUser { user, unix_login: None, grants: Vec::new() };
    let disable = |user| AccessCommand::DisableUser { user, is_disabled: true };
    assert_eq!(rejection_code(&mut cluster, demote(first_admin)), ErrorCode::WrongState);
    assert_eq!(rejection_code(&mut cluster, disable(first_admin)), ErrorCode::WrongState);
    // The admin of a single workspace does not count as another admin of the cluster.
    let workspace_admin_grants =
        vec![RoleGrant { workspace: Some(cluster.workspace), role: Role::Admin }];
    cluster.add_user("of-a-workspace", workspace_admin_grants);
    let second_admin = principal_id(cluster.add_user("second", cluster_wide_grants(Role::Admin)));
    apply_as_admin(&mut cluster, disable(second_admin));
    assert_eq!(
        rejection_code(&mut cluster, demote(first_admin)),
        ErrorCode::WrongState,
        "the second admin is disabled"
    );
    // Enable the second admin again.
    apply_as_admin(
        &mut cluster,
        AccessCommand::DisableUser { user: second_admin, is_disabled: false },
    );
    apply_as_admin(&mut cluster, demote(first_admin));
    let rejection =
        cluster.apply_refused(Actor::User(second_admin), Command::Access(disable(second_admin)));
    assert_eq!(rejection.code(), ErrorCode::WrongState);
}

#[test]
fn a_token_works_once() {
    let mut cluster = TestCluster::new();
    let bob = principal_id(cluster.add_user("bob", Vec::new()));
    apply_as_admin(&mut cluster, add_token_command(1, TokenScope::Login(bob)));
    let wrong_secret_sha256 = [4; 32];
    let wrong_secret_rejection =
        cluster.apply_refused(Actor::TokenBearer, redeem_login_command(1, wrong_secret_sha256));
    assert_eq!(wrong_secret_rejection, Rejection::BadToken);
    assert_eq!(
        cluster.apply_ok(Actor::TokenBearer, redeem_login_command(1, SECRET_SHA256)),
        Reply::LoggedIn(bob)
    );
    assert_eq!(
        cluster.apply_refused(Actor::TokenBearer, redeem_login_command(1, SECRET_SHA256)),
        Rejection::BadToken
    );
    assert!(cluster.state.timers.is_empty());
}

#[test]
fn all_invalid_tokens_get_the_same_rejection() {
    let mut cluster = TestCluster::new();
    let bob = principal_id(cluster.add_user("bob", Vec::new()));
    let node = cluster.join_node("a", ONE_CPU, NO_GPUS);
    apply_as_admin(&mut cluster, add_token_command(1, TokenScope::Login(bob)));
    let pool = cluster.pool;
    apply_as_admin(&mut cluster, add_token_command(2, TokenScope::JoinPool(pool)));
    apply_as_admin(&mut cluster, add_token_command(3, TokenScope::JoinAsCoordinator));
    apply_as_admin(&mut cluster, add_token_command(4, TokenScope::RenewNodeCertificate(node)));
    // An unknown token, a wrong secret, and three tokens whose scope is not a login.
    for (token_id, secret_sha256) in [
        (404, SECRET_SHA256),
        (1, [0; 32]),
        (2, SECRET_SHA256),
        (3, SECRET_SHA256),
        (4, SECRET_SHA256),
    ] {
        let rejection = cluster
            .apply_refused(Actor::TokenBearer, redeem_login_command(token_id, secret_sha256));
        assert_eq!(rejection, Rejection::BadToken, "token {token_id}");
    }
    let join = |token_id| {
        let inventory = node_inventory("b", ONE_CPU, NO_GPUS, BOOT_ID);
        let token = TokenId::from_u128(token_id);
        let name = "b".to_string();
        Command::Node(NodeCommand::Join { token, secret_sha256: SECRET_SHA256, name, inventory })
    };
    for token_id in [1, 3, 4, 404] {
        assert_eq!(cluster.apply_refused(Actor::TokenBearer, join(token_id)), Rejection::BadToken);
    }
    // The tokens are valid until the last millisecond of their minute.
    cluster.now_ms += 59_999;
    cluster.apply_ok(Actor::TokenBearer, join(2));
    cluster.now_ms += 1;
    let rejection =
        cluster.apply_refused(Actor::TokenBearer, redeem_login_command(1, SECRET_SHA256));
    assert_eq!(rejection, Rejection::BadToken, "the token has expired");
    assert!(cluster.state.tokens.is_empty(), "the expiry timer has fired");
}

#[test]
fn a_join_with_an_unknown_token_reveals_no_node_names() {
    let mut cluster = TestCluster::new();
    cluster.join_node("a", ONE_CPU, NO_GPUS);
    for name in ["a", "b", "not a name"] {
        let token = TokenId::from_u128(404);
        let inventory = node_inventory("a", ONE_CPU, NO_GPUS, BOOT_ID);
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256: SECRET_SHA256, name, inventory };
        assert_eq!(
            cluster.apply_refused(Actor::TokenBearer, Command::Node(join)),
            Rejection::BadToken
        );
    }
}

#[test]
fn a_token_needs_an_existing_scope_and_a_limited_lifetime() {
    let mut cluster = TestCluster::new();
    for scope in [
        TokenScope::JoinPool(PoolId(404)),
        TokenScope::RenewNodeCertificate(NodeId(404)),
        TokenScope::Login(PrincipalId(404)),
    ] {
        assert_eq!(
            rejection_code(&mut cluster, add_token_command(1, scope)),
            ErrorCode::NotFound,
            "{scope:?}"
        );
    }
    for lifetime_ms in [0, limits::TOKEN_LIFETIME_MS_MAX + 1, u64::MAX] {
        let token = TokenId::from_u128(1);
        let command = AccessCommand::AddToken {
            token,
            secret_sha256: SECRET_SHA256,
            scope: TokenScope::JoinAsCoordinator,
            lifetime_ms,
        };
        assert_eq!(
            rejection_code(&mut cluster, command),
            ErrorCode::InvalidArgument,
            "{lifetime_ms}"
        );
    }
    apply_as_admin(&mut cluster, add_token_command(1, TokenScope::JoinAsCoordinator));
    assert_eq!(
        rejection_code(&mut cluster, add_token_command(1, TokenScope::JoinAsCoordinator)),
        ErrorCode::AlreadyExists
    );
    let drop_token = AccessCommand::DropToken(TokenId::from_u128(1));
    apply_as_admin(&mut cluster, drop_token.clone());
    assert_eq!(rejection_code(&mut cluster, drop_token), ErrorCode::NotFound);
}

#[test]
fn disabling_a_user_removes_tokens_issued_for_or_by_that_user() {
    let mut cluster = TestCluster::new();
    let eve = cluster.add_user("eve", cluster_wide_grants(Role::Admin));
    let bob = principal_id(cluster.add_user("bob", Vec::new()));
    apply_as_admin(&mut cluster, add_token_command(1, TokenScope::Login(principal_id(eve))));
    apply_as_admin(&mut cluster, add_token_command(2, TokenScope::Login(bob)));
    cluster.apply_ok(eve, Command::Access(add_token_command(3, TokenScope::Login(bob))));
    let eve_id = principal_id(eve);
    apply_as_admin(&mut cluster, AccessCommand::DisableUser { user: eve_id, is_disabled: true });
    let remaining_tokens: Vec<_> = cluster.state.tokens.iter().map(|(id, _)| *id).collect();
    assert_eq!(remaining_tokens, [TokenId::from_u128(2)]);
    assert_eq!(
        rejection_code(&mut cluster, add_token_command(4, TokenScope::Login(eve_id))),
        ErrorCode::Revoked
    );
}

/// Submits an array of `task_count` tasks as `user`.
fn submit_array_as(cluster: &mut TestCluster, user: Actor, task_count: u32) -> JobId {
    let request = cluster.next_request_id();
    let submission = cluster.submission(array_of(task_count));
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    match cluster.apply(user, Some(request), command).reply {
        Ok(Reply::Job(job)) => job,
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_attempt_of_a_disabled_user_starts() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let ben = cluster.add_user("ben", cluster_wide_grants(Role::User));
    let [queued_job, running_array, held_job] =
        [1, 4, 1].map(|task_count| submit_array_as(&mut cluster, ben, task_count));
    let admin_job = cluster.submit(array_of(1));
    cluster.apply_job_command(JobCommand::Hold { job: held_job, reason: "no data yet".into() });
    let allocation = cluster.place(running_array, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);

    apply_as_admin(
        &mut cluster,
        AccessCommand::DisableUser { user: principal_id(ben), is_disabled: true },
    );
    assert_eq!(cluster.task_states(queued_job), "0:Blocked");
    assert_eq!(cluster.task_states(running_array), "0:Running 1-3:Blocked");
    assert_eq!(cluster.task_states(admin_job), "0:Queued");
    assert_eq!(cluster.state.jobs[held_job].blockers.hold_reason.as_deref(), Some("no data yet"));
    cluster.report_exited(node, allocation, ExitCause::Lost(LostReason::Unknown));
    assert_eq!(
        cluster.task_states(running_array),
        "0:Blocked 1-3:Blocked",
        "the retry is held too"
    );
    let replacement = Box::new(cluster.submission(array_of(1)));
    cluster.apply_job_command(JobCommand::Replace { job: queued_job, revision: 0, replacement });
    assert_eq!(
        cluster.task_states(queued_job),
        "0:Blocked",
        "an operator's edit does not release the job"
    );

    // Enable the user again.
    apply_as_admin(
        &mut cluster,
        AccessCommand::DisableUser { user: principal_id(ben), is_disabled: false },
    );
    assert_eq!(
        cluster.task_states(queued_job),
        "0:Blocked",
        "the job may have been submitted with a stolen key"
    );
    cluster.apply_job_command(JobCommand::Release(queued_job));
    assert_eq!(cluster.task_states(queued_job), "0:Queued");
}

#[test]
fn jobs_are_held_when_their_owner_can_no_longer_submit_them() {
    // The level `RESTORE_AND_ACCESS` added this rule, and `PROVISIONING` is the level before it.
    for (level, states_after_demotion) in [
        (feature::replay::RESTORE_AND_ACCESS, "0:Blocked"),
        (feature::replay::PROVISIONING, "0:Queued"),
    ] {
        let mut cluster = TestCluster::at_level(level);
        let ben = cluster.add_user("ben", cluster_wide_grants(Role::User));
        let job = submit_array_as(&mut cluster, ben, 1);
        for (role, expected) in [(Role::User, "0:Queued"), (Role::Viewer, states_after_demotion)] {
            let grants = vec![RoleGrant { workspace: Some(cluster.workspace), role }];
            apply_as_admin(
                &mut cluster,
                AccessCommand::SetUser { user: principal_id(ben), unix_login: None, grants },
            );
            assert_eq!(cluster.task_states(job), expected, "{role:?} at level {level}");
        }
    }
}

/// The wall-clock time at which a test cluster starts, in 2027.
const START_WALL_MS: u64 = 1_800_000_001_000;

#[test]
fn certificates_issued_before_a_revocation_are_invalid() {
    let mut cluster = TestCluster::new();
    let ann = cluster.add_user("ann", cluster_wide_grants(Role::Admin));
    let bob = cluster.add_user("bob", vec![]);
    let ann = principal_id(ann);
    let bob = principal_id(bob);
    let valid_from_wall_ms =
        |cluster: &TestCluster, user| cluster.state.principals[user].valid_from_wall_ms;
    apply_as_admin(&mut cluster, AccessCommand::DisableUser { user: bob, is_disabled: false });
    assert_eq!(valid_from_wall_ms(&cluster, bob), None, "enabling an enabled user revokes nothing");
    apply_as_admin(&mut cluster, add_token_command(1, TokenScope::Login(bob)));
    apply_as_admin(&mut cluster, AccessCommand::RevokeUser(bob));
    assert_eq!(valid_from_wall_ms(&cluster, bob), Some(START_WALL_MS + 1_000));
    let user = &cluster.state.principals[bob];
    assert!(
        !user.accepts_certificate_issued_at(START_WALL_MS)
            && user.accepts_certificate_issued_at(START_WALL_MS + 1_000)
    );
    assert!(cluster.state.tokens.is_empty(), "the token may have been stolen with the key");
    // A second revocation also invalidates a certificate that was issued within the same second as
    // the first.
    let issued_wall_ms = cluster.state.certificate_issue_wall_ms(&cluster.state.principals[bob]);
    assert!(cluster.state.principals[bob].accepts_certificate_issued_at(issued_wall_ms));
    apply_as_admin(&mut cluster, AccessCommand::RevokeUser(bob));
    assert!(!cluster.state.principals[bob].accepts_certificate_issued_at(issued_wall_ms));
    // Disabling the user revokes their certificates, and so does enabling them again. Enabling a
    // user who is already enabled does not.
    for (is_disabled, valid_from_offset_s) in [(true, 3), (false, 4), (false, 4)] {
        cluster.now_ms += 1_000;
        apply_as_admin(&mut cluster, AccessCommand::DisableUser { user: bob, is_disabled });
        let expected = START_WALL_MS + valid_from_offset_s * 1_000;
        assert_eq!(valid_from_wall_ms(&cluster, bob), Some(expected), "disabled: {is_disabled}");
    }
    // A revocation advances the user's `valid_from_wall_ms`, even if the next leader's clock is
    // behind.
    cluster.now_ms -= 2_000;
    apply_as_admin(&mut cluster, AccessCommand::RevokeUser(bob));
    assert_eq!(valid_from_wall_ms(&cluster, bob), Some(START_WALL_MS + 5_000));
    let self_revocation =
        cluster.apply_refused(Actor::User(ann), Command::Access(AccessCommand::RevokeUser(ann)));
    assert_eq!(self_revocation.code(), ErrorCode::WrongState, "users cannot revoke themselves");
}

#[test]
fn certificates_stay_valid_below_the_feature_level_that_added_user_revocation() {
    let level_before_revocation = feature::replay::REQUIRED_PATHS;
    let mut cluster = TestCluster::at_level(level_before_revocation);
    let user = principal_id(cluster.add_user("bob", vec![]));
    for is_disabled in [true, false] {
        apply_as_admin(&mut cluster, AccessCommand::DisableUser { user, is_disabled });
        assert_eq!(cluster.state.principals[user].valid_from_wall_ms, None);
    }
    assert_eq!(
        rejection_code(&mut cluster, AccessCommand::RevokeUser(user)),
        ErrorCode::FeatureLevelTooLow
    );
}

#[test]
fn revocations_are_dropped_after_their_certificates_expire() {
    let mut cluster = TestCluster::new();
    let revoke = |serial: &[u8], expires_wall_ms| AccessCommand::RevokeCertificate {
        serial: serial.to_vec(),
        reason: "laptop lost".into(),
        expires_wall_ms,
    };
    // One second before the cluster's start.
    let base_wall_ms = 1_800_000_000_000;
    apply_as_admin(&mut cluster, revoke(&[1], base_wall_ms + 5_000));
    apply_as_admin(&mut cluster, revoke(&[2], base_wall_ms + 50_000));
    assert_eq!(rejection_code(&mut cluster, revoke(&[2], u64::MAX)), ErrorCode::AlreadyExists);
    cluster.advance_time(10_000);
    assert_eq!(cluster.state.revocations.len(), 2);
    apply_as_admin(&mut cluster, revoke(&[3], base_wall_ms + 50_000));
    let remaining_serials: Vec<_> =
        cluster.state.revocations.iter().map(|(serial, _)| serial[0]).collect();
    assert_eq!(remaining_serials, [2, 3]);
    for serial in [&[][..], &[0; limits::CERTIFICATE_SERIAL_BYTES_MAX + 1]] {
        let code = rejection_code(&mut cluster, revoke(serial, u64::MAX));
        assert_eq!(code, ErrorCode::InvalidArgument, "{} bytes", serial.len());
    }
    let reason = "x".repeat(limits::REASON_BYTES_MAX + 1);
    let long_reason =
        AccessCommand::RevokeCertificate { serial: vec![9], reason, expires_wall_ms: u64::MAX };
    assert_eq!(rejection_code(&mut cluster, long_reason), ErrorCode::InvalidArgument);
}

#[test]
fn a_secret_is_stored_only_with_the_next_version() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let put_secret = |version, fill_byte: u8| {
        let name = "wandb".to_string();
        let ciphertext = vec![fill_byte; 40];
        AccessCommand::PutSecret { workspace, name, ciphertext, version }
    };
    assert_eq!(rejection_code(&mut cluster, put_secret(0, 1)), ErrorCode::Changed);
    assert_eq!(rejection_code(&mut cluster, put_secret(2, 1)), ErrorCode::Changed);
    apply_as_admin(&mut cluster, put_secret(1, 1));
    assert_eq!(
        rejection_code(&mut cluster, put_secret(1, 2)),
        ErrorCode::Changed,
        "another writer was first"
    );
    apply_as_admin(&mut cluster, put_secret(2, 2));
    let key = SecretName { workspace, name: "wandb".into() };
    let secret = &cluster.state.secrets.get(&key).unwrap();
    assert_eq!((secret.version, secret.ciphertext[0]), (2, 2));
    // The secret is the workspace's only object.
    assert_eq!(cluster.state.workspaces[workspace].non_job_object_count, 1);
    let drop_secret = |name: &str| AccessCommand::DropSecret { workspace, name: name.into() };
    assert_eq!(rejection_code(&mut cluster, drop_secret("other")), ErrorCode::NotFound);
    apply_as_admin(&mut cluster, drop_secret("wandb"));
    assert_eq!(cluster.state.workspaces[workspace].non_job_object_count, 0);
}

#[test]
fn a_secret_needs_a_valid_name_size_and_workspace() {
    let mut cluster = TestCluster::new();
    let put_secret = |workspace, name: &str, size_bytes| {
        let name = name.to_string();
        let ciphertext = vec![0; size_bytes];
        AccessCommand::PutSecret { workspace, name, ciphertext, version: 1 }
    };
    let default_workspace = cluster.workspace;
    assert_eq!(
        rejection_code(&mut cluster, put_secret(WorkspaceId(404), "a", 1)),
        ErrorCode::NotFound
    );
    for (name, size_bytes) in [("A", 1), ("a", 0), ("a", limits::SECRET_BYTES_MAX + 1)] {
        let code = rejection_code(&mut cluster, put_secret(default_workspace, name, size_bytes));
        assert_eq!(code, ErrorCode::InvalidArgument, "{name} {size_bytes}");
    }
}

#[test]
fn debug_output_shows_no_secret() {
    let secret_sha256 = [0xab; 32];
    let token = TokenId::from_u128(1);
    let workspace = WorkspaceId(0);
    let scope = TokenScope::JoinAsCoordinator;
    let name = "s".to_string();
    let ciphertext = vec![0xab; 16];
    for command in [
        AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 1 },
        AccessCommand::RedeemLogin { token, secret_sha256 },
        AccessCommand::JoinMember {
            token,
            secret_sha256,
            key_sha256: secret_sha256,
            address: "a:1".into(),
            level_max: FEATURE_LEVEL_MAX,
        },
        AccessCommand::PutSecret { workspace, name, ciphertext, version: 1 },
    ] {
        let text = format!("{command:?} {:?}", Command::Access(command.clone()));
        // `Debug` would show the byte 0xab as 171, or in hexadecimal.
        assert!(!text.contains("171") && !text.contains("ab, ab"), "{text}");
    }
}

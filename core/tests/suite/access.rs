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

const SECRET: [u8; 32] = [3; 32];

fn cluster_wide(role: Role) -> Vec<Grant> {
    vec![Grant { workspace: None, role }]
}

fn user_of(actor: Actor) -> PrincipalId {
    match actor {
        Actor::User(user) => user,
        other => panic!("{other:?} is no user"),
    }
}

#[track_caller]
fn apply_as_admin(lab: &mut Lab, command: Access) -> Reply {
    lab.ok(lab.user(), Command::Access(command))
}

#[track_caller]
fn rejection_code(lab: &mut Lab, command: Access) -> ErrorCode {
    lab.refused(lab.user(), Command::Access(command)).code()
}

fn add_token(number: u128, scope: Scope) -> Access {
    let token = TokenId::from_u128(number);
    Access::AddToken { token, secret_sha256: SECRET, scope, life_ms: 60_000 }
}

fn redeem(number: u128, secret_sha256: [u8; 32]) -> Command {
    Command::Access(Access::RedeemLogin { token: TokenId::from_u128(number), secret_sha256 })
}

#[test]
fn a_new_cluster_has_an_admin_and_default_objects() {
    let lab = Lab::new();
    let state = &lab.state;
    assert_eq!(state.workspaces.find("default"), Some(lab.workspace));
    assert_eq!(state.pools.find("default"), Some(lab.pool));
    assert_eq!(state.queues.find("default"), Some(lab.queue));
    let admin = &state.principals[lab.admin];
    assert_eq!(admin.grants, cluster_wide(Role::Admin));
    assert_eq!(admin.unix.as_deref(), Some("ada"));
}

#[test]
fn a_cluster_is_initialized_once_and_with_valid_names() {
    let mut lab = Lab::new();
    let initialise = |admin: &str, unix: &str| {
        let cluster = ClusterId::from_u128(8);
        let unix = Some(unix.to_string());
        Command::Cluster(Cluster::Initialise { cluster, admin: admin.into(), unix })
    };
    let again = lab.refused(Actor::Leader, initialise("eve", "eve"));
    assert_eq!(again.code(), ErrorCode::WrongState);
    lab.state = State::default();
    lab.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
    for (admin, unix) in [("Eve", "eve"), ("", "eve"), ("eve", "root"), ("eve", "0")] {
        let rejection = lab.refused(Actor::Leader, initialise(admin, unix));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{admin} {unix}");
        assert!(lab.state.cluster.is_none() && lab.state.principals.is_empty());
    }
    let early = lab.refused(Actor::Leader, Command::Cluster(Cluster::Tick));
    assert_eq!(early.to_string(), "the cluster is not initialized yet; try again in a moment");
    lab.ok(Actor::Leader, initialise("eve", "eve"));
}

#[test]
fn a_new_leader_fences_the_previous_leader() {
    let mut lab = Lab::new();
    let old = lab.leader;
    lab.leader = LeaderId { term: 1, member: MemberId(2) };
    let user = lab.user();
    let by_user = lab.refused(user, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(by_user, Rejection::StaleLeader, "a user's command cannot change the leader");
    lab.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
    lab.leader = old;
    for command in [Cluster::Tick, Cluster::LeaderStarted] {
        let stale = lab.refused(Actor::Leader, Command::Cluster(command));
        assert_eq!(stale, Rejection::StaleLeader);
    }
}

#[test]
fn membership_is_recorded_before_the_cluster_is_initialized() {
    let mut lab = Lab::new();
    lab.state = State::default();
    let voters: BTreeSet<_> = (1..=3).map(MemberId).collect();
    let members = |voters, joint| Command::Cluster(Cluster::Members { voters, joint });
    lab.ok(Actor::Leader, members(voters.clone(), None));
    assert_eq!(lab.state.membership.id.0, lab.state.applied);
    let new_voters: BTreeSet<_> = (3..=5).map(MemberId).collect();
    lab.ok(Actor::Leader, members(voters.clone(), Some(new_voters)));
    assert!(lab.state.membership.is_voter(MemberId(5)));
    let too_many = (0..10).map(MemberId).collect();
    for (voters, joint) in
        [(too_many, None), (BTreeSet::new(), None), (voters, Some(BTreeSet::new()))]
    {
        let rejection = lab.refused(Actor::Leader, members(voters, joint));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
    }
    assert!(lab.state.membership.is_voter(MemberId(5)), "the membership is unchanged");
}

#[test]
fn feature_levels_rise_one_by_one() {
    let mut lab = Lab::at_level(feature::INITIAL);
    let raise = |level| Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(level)));
    let skipped = lab.refused(Actor::Leader, raise(2));
    assert!(skipped.to_string().contains("needs feature level 1, but the cluster is at level 0"));
    lab.ok(Actor::Leader, raise(1));
    let unnamed = Raise { version: String::new(), ..raise_to(2) };
    let unnamed = Command::Cluster(Cluster::RaiseFeatureLevel(unnamed));
    assert_eq!(lab.refused(Actor::Leader, unnamed).code(), ErrorCode::InvalidArgument);
    lab.ok(Actor::Leader, raise(2));
    for level in [2, 1, 0] {
        let not_higher = lab.refused(Actor::Leader, raise(level));
        assert_eq!(not_higher.code(), ErrorCode::WrongState, "{level}");
    }
}

#[test]
fn a_restore_invalidates_allocations_leases_and_tokens() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 2));
    let allocation = lab.place(job, TaskRange::one(0), &[a, b]);
    apply_as_admin(&mut lab, add_token(9, Scope::Member));
    let fence = lab.state.desired(a).unwrap().fence;
    let lease = lab.state.nodes[a].lease;
    let reply = lab.ok(Actor::Leader, restored(9, 0));
    assert_eq!(reply, Reply::Incarnation(Incarnation(9)));
    assert!(!lab.state.allocations.contains(allocation));
    assert_eq!(lab.state.jobs[job].state, JobState::Queued);
    assert!(lab.state.tokens.is_empty(), "they may have been used after the backup");
    let node = &lab.state.nodes[a];
    assert!(node.lease > lease && node.lease.0 == Incarnation(9).first_number());
    assert!(node.leftovers.iter().all(|(_, leftover)| leftover.in_doubt) && !node.is_idle());
    assert!(lab.state.desired(a).unwrap().fence > fence);
    assert_eq!(node.state, NodeState::Up);
    let decoded = State::from_bytes(&lab.state.to_bytes()).unwrap();
    assert_eq!(decoded.to_bytes(), lab.state.to_bytes());
}

fn restored(incarnation: u32, after_ms: u64) -> Command {
    Command::Cluster(Cluster::Restored { incarnation: Incarnation(incarnation), after_ms })
}

/// Ids that were assigned after the backup, by the lost cluster or by an earlier restore of the
/// same backup, are never assigned again.
#[test]
fn a_restored_cluster_reuses_no_id_of_an_earlier_incarnation() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let job = lab.submit(gang(1, 1));
    let backup = lab.state.clone();
    let ids_after_restore = |lab: &mut Lab, incarnation: u32, after_ms: u64| {
        lab.state = backup.clone();
        lab.ok(Actor::Leader, restored(incarnation, after_ms));
        assert_eq!(lab.state.nodes.find("a"), Some(a));
        let job = lab.submit(gang(1, 1));
        let allocation = lab.place(job, TaskRange::one(0), &[a]);
        let node = lab.join("b", 4, &[]);
        let add = Access::AddUser { name: "eve".into(), unix: None, grants: Vec::new() };
        apply_as_admin(lab, add);
        let user = lab.state.principals.find("eve").unwrap();
        (job.0, allocation.0, node.0, user.0)
    };
    let first = ids_after_restore(&mut lab, 1_700_000_000, 3_600_000);
    let second = ids_after_restore(&mut lab, 1_700_000_060, 3_660_000);
    assert_eq!(first.0, 37_010_000, "a million, and ten thousand for each second, rounded up");
    assert!(first.0 > job.0);
    assert_eq!(second.0 - first.0, 600_000);
    assert_eq!(first.1, 1_700_000_000 << 20);
    assert_eq!(second.1 - first.1, 60 << 20);
    assert_eq!((second.2 - first.2, second.3 - first.3), (240, 240));
    assert!(first.2 - a.0 > 24_400 && first.3 > 24_400);
    let far_future = ids_after_restore(&mut lab, 1_900_000_000, u64::MAX);
    assert_eq!(far_future.0, 4_000_000_000_000_000);
}

#[test]
fn the_incarnation_only_increases() {
    let mut lab = Lab::new();
    lab.ok(Actor::Leader, restored(5, 0));
    for incarnation in [0, 1, 5] {
        let rejection = lab.refused(Actor::Leader, restored(incarnation, 0));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{incarnation}");
    }
    lab.ok(Actor::Leader, restored(6, 0));
}

#[test]
fn users_have_valid_and_unique_names() {
    let mut lab = Lab::new();
    let add = |name: &str, unix: Option<&str>| Access::AddUser {
        name: name.into(),
        unix: unix.map(String::from),
        grants: Vec::new(),
    };
    apply_as_admin(&mut lab, add("bob", Some("_bob-2")));
    assert_eq!(rejection_code(&mut lab, add("bob", None)), ErrorCode::AlreadyExists);
    for name in ["", "Bob", "-bob", "b b", "bob\n"] {
        assert_eq!(
            rejection_code(&mut lab, add(name, None)),
            ErrorCode::InvalidArgument,
            "{name:?}"
        );
    }
    let long = "a".repeat(limits::LOGIN_BYTES_MAX + 1);
    for unix in ["", "root", "Root", "0", "1000", "-x", "a b", "a\n", "a/b", "a:b", "ä", &long] {
        let code = rejection_code(&mut lab, add("eve", Some(unix)));
        assert_eq!(code, ErrorCode::InvalidArgument, "{unix:?}");
    }
    apply_as_admin(&mut lab, add("eve", Some(&long[1..])));
}

#[test]
fn domain_accounts_are_accepted_and_the_initial_level_keeps_its_rejection_keys() {
    let accounts = ["ann.smith", "ann@corp", "ann.smith@corp.example.com"];
    let domain = ["CORP\\ann", "Ann.Smith"];
    let add = |name: &str, unix: &str| Access::AddUser {
        name: name.into(),
        unix: Some(unix.into()),
        grants: Vec::new(),
    };
    let mut current = Lab::new();
    let mut initial = Lab::at_level(feature::INITIAL);
    for (index, unix) in accounts.iter().chain(&domain).enumerate() {
        let name = format!("user-{index}");
        apply_as_admin(&mut current, add(&name, unix));
        let rejection = initial.refused(initial.user(), Command::Access(add(&name, unix)));
        let key = "not a legal login: 1 to 32 of a-z, 0-9, _ and -, the first of them a-z or _";
        assert_eq!(
            rejection,
            Rejection::invalid("unix", Detail::from_key(key)),
            "the key is hashed"
        );
    }
    for name in accounts {
        apply_as_admin(&mut current, add(name, "ann"));
        let rejection = initial.refused(initial.user(), Command::Access(add(name, "ann")));
        let key = "not a legal name: 1 to 63 of a-z, 0-9 and -, the first of them no -";
        assert_eq!(rejection, Rejection::invalid("name", Detail::from_key(key)));
    }
}

#[test]
fn names_may_contain_underscores_from_level_1() {
    let mut current = Lab::new();
    let mut initial = Lab::at_level(feature::INITIAL);
    let submit_named = |lab: &Lab, name: &str| {
        let mut new = lab.submission(single());
        new.plan.name = name.into();
        Command::Job(JobCommand::Submit(Box::new(new)))
    };
    for lab in [&mut current, &mut initial] {
        let request = lab.request();
        let command = submit_named(lab, "train_v2");
        let reply = lab.apply(lab.user(), Some(request), command).reply;
        assert_eq!(reply.is_ok(), lab.state.feature_level >= feature::NODE_FAULTS, "{reply:?}");
    }
}

#[test]
fn a_user_has_at_most_one_role_per_existing_workspace() {
    let mut lab = Lab::new();
    let here = Some(lab.workspace);
    let add = |grants| Access::AddUser { name: "bob".into(), unix: None, grants };
    let grant = |workspace, role| Grant { workspace, role };
    let twice = vec![grant(here, Role::User), grant(here, Role::Admin)];
    assert_eq!(rejection_code(&mut lab, add(twice)), ErrorCode::InvalidArgument);
    let unknown_workspace = vec![grant(Some(WorkspaceId(404)), Role::User)];
    assert_eq!(rejection_code(&mut lab, add(unknown_workspace)), ErrorCode::NotFound);
    let too_many =
        (0..=limits::GRANTS_MAX as u32).map(|id| grant(Some(WorkspaceId(id)), Role::User));
    assert_eq!(rejection_code(&mut lab, add(too_many.collect())), ErrorCode::InvalidArgument);
    apply_as_admin(&mut lab, add(vec![grant(here, Role::User), grant(None, Role::Viewer)]));
}

#[test]
fn the_last_admin_cannot_be_demoted_or_disabled() {
    let mut lab = Lab::new();
    let first = lab.admin;
    let demote = |user| Access::SetUser { user, unix: None, grants: Vec::new() };
    let disable = |user| Access::DisableUser { user, disabled: true };
    assert_eq!(rejection_code(&mut lab, demote(first)), ErrorCode::WrongState);
    assert_eq!(rejection_code(&mut lab, disable(first)), ErrorCode::WrongState);
    let workspace_admin = vec![Grant { workspace: Some(lab.workspace), role: Role::Admin }];
    lab.add_user("of-a-workspace", workspace_admin);
    let second = user_of(lab.add_user("second", cluster_wide(Role::Admin)));
    apply_as_admin(&mut lab, disable(second));
    assert_eq!(
        rejection_code(&mut lab, demote(first)),
        ErrorCode::WrongState,
        "the other is disabled"
    );
    apply_as_admin(&mut lab, Access::DisableUser { user: second, disabled: false });
    apply_as_admin(&mut lab, demote(first));
    let rejection = lab.refused(Actor::User(second), Command::Access(disable(second)));
    assert_eq!(rejection.code(), ErrorCode::WrongState);
}

#[test]
fn a_token_works_once() {
    let mut lab = Lab::new();
    let bob = user_of(lab.add_user("bob", Vec::new()));
    apply_as_admin(&mut lab, add_token(1, Scope::Login(bob)));
    let wrong = lab.refused(Actor::Bearer, redeem(1, [4; 32]));
    assert_eq!(wrong, Rejection::BadToken);
    assert_eq!(lab.ok(Actor::Bearer, redeem(1, SECRET)), Reply::Login(bob));
    assert_eq!(lab.refused(Actor::Bearer, redeem(1, SECRET)), Rejection::BadToken);
    assert!(lab.state.timers.is_empty());
}

#[test]
fn all_invalid_tokens_get_the_same_rejection() {
    let mut lab = Lab::new();
    let bob = user_of(lab.add_user("bob", Vec::new()));
    let node = lab.join("a", 1, &[]);
    apply_as_admin(&mut lab, add_token(1, Scope::Login(bob)));
    let pool = lab.pool;
    apply_as_admin(&mut lab, add_token(2, Scope::Join(pool)));
    apply_as_admin(&mut lab, add_token(3, Scope::Member));
    apply_as_admin(&mut lab, add_token(4, Scope::Renew(node)));
    for (number, secret) in [(404, SECRET), (1, [0; 32]), (2, SECRET), (3, SECRET), (4, SECRET)] {
        let rejection = lab.refused(Actor::Bearer, redeem(number, secret));
        assert_eq!(rejection, Rejection::BadToken, "token {number}");
    }
    let join = |number| {
        let inventory = inventory("b", 1, &[], 1);
        let token = TokenId::from_u128(number);
        let name = "b".to_string();
        Command::Node(NodeCommand::Join { token, secret_sha256: SECRET, name, inventory })
    };
    for number in [1, 3, 4, 404] {
        assert_eq!(lab.refused(Actor::Bearer, join(number)), Rejection::BadToken);
    }
    lab.now_ms += 59_999;
    lab.ok(Actor::Bearer, join(2));
    lab.now_ms += 1;
    let late = lab.refused(Actor::Bearer, redeem(1, SECRET));
    assert_eq!(late, Rejection::BadToken, "the token has expired");
    assert!(lab.state.tokens.is_empty(), "the expiry timer has fired");
}

#[test]
fn a_join_with_an_unknown_token_reveals_no_node_names() {
    let mut lab = Lab::new();
    lab.join("a", 1, &[]);
    for name in ["a", "b", "not a name"] {
        let token = TokenId::from_u128(404);
        let inventory = inventory("a", 1, &[], 1);
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256: SECRET, name, inventory };
        assert_eq!(lab.refused(Actor::Bearer, Command::Node(join)), Rejection::BadToken);
    }
}

#[test]
fn a_token_needs_an_existing_scope_and_a_limited_lifetime() {
    let mut lab = Lab::new();
    for scope in
        [Scope::Join(PoolId(404)), Scope::Renew(NodeId(404)), Scope::Login(PrincipalId(404))]
    {
        assert_eq!(rejection_code(&mut lab, add_token(1, scope)), ErrorCode::NotFound, "{scope:?}");
    }
    for life_ms in [0, limits::TOKEN_LIFE_MS_MAX + 1, u64::MAX] {
        let token = TokenId::from_u128(1);
        let add = Access::AddToken { token, secret_sha256: SECRET, scope: Scope::Member, life_ms };
        assert_eq!(rejection_code(&mut lab, add), ErrorCode::InvalidArgument, "{life_ms}");
    }
    apply_as_admin(&mut lab, add_token(1, Scope::Member));
    assert_eq!(rejection_code(&mut lab, add_token(1, Scope::Member)), ErrorCode::AlreadyExists);
    let drop = Access::DropToken(TokenId::from_u128(1));
    apply_as_admin(&mut lab, drop.clone());
    assert_eq!(rejection_code(&mut lab, drop), ErrorCode::NotFound);
}

#[test]
fn disabling_a_user_removes_their_tokens() {
    let mut lab = Lab::new();
    let eve = lab.add_user("eve", cluster_wide(Role::Admin));
    let bob = user_of(lab.add_user("bob", Vec::new()));
    apply_as_admin(&mut lab, add_token(1, Scope::Login(user_of(eve))));
    apply_as_admin(&mut lab, add_token(2, Scope::Login(bob)));
    lab.ok(eve, Command::Access(add_token(3, Scope::Login(bob))));
    let user = user_of(eve);
    apply_as_admin(&mut lab, Access::DisableUser { user, disabled: true });
    let remaining: Vec<_> = lab.state.tokens.iter().map(|(id, _)| *id).collect();
    assert_eq!(remaining, [TokenId::from_u128(2)]);
    assert_eq!(rejection_code(&mut lab, add_token(4, Scope::Login(user))), ErrorCode::Revoked);
}

/// Submits an array of `tasks` tasks as `user`.
fn submit_as(lab: &mut Lab, user: Actor, tasks: u32) -> JobId {
    let request = lab.request();
    let submit = lab.submission(array(tasks));
    let command = Command::Job(JobCommand::Submit(Box::new(submit)));
    match lab.apply(user, Some(request), command).reply {
        Ok(Reply::Job(job)) => job,
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_attempt_of_a_disabled_user_starts() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let ben = lab.add_user("ben", cluster_wide(Role::User));
    let [queued, sweep, held] = [1, 4, 1].map(|tasks| submit_as(&mut lab, ben, tasks));
    let other = lab.submit(array(1));
    lab.job(JobCommand::Hold { job: held, reason: "no data yet".into() });
    let allocation = lab.place(sweep, TaskRange::one(0), &[node]);
    lab.start(node, allocation, 1);

    apply_as_admin(&mut lab, Access::DisableUser { user: user_of(ben), disabled: true });
    assert_eq!(lab.states(queued), "0:Blocked");
    assert_eq!(lab.states(sweep), "0:Running 1-3:Blocked");
    assert_eq!(lab.states(other), "0:Queued");
    assert_eq!(lab.state.jobs[held].waits.held.as_deref(), Some("no data yet"));
    lab.exit(node, allocation, ExitCause::Lost(LostReason::Unknown));
    assert_eq!(lab.states(sweep), "0:Blocked 1-3:Blocked", "the retry is held too");
    let new = Box::new(lab.submission(array(1)));
    lab.job(JobCommand::Replace { job: queued, revision: 0, new });
    assert_eq!(lab.states(queued), "0:Blocked", "an operator's edit is not a release");

    apply_as_admin(&mut lab, Access::DisableUser { user: user_of(ben), disabled: false });
    assert_eq!(lab.states(queued), "0:Blocked", "a thief may have submitted it");
    lab.job(JobCommand::Release(queued));
    assert_eq!(lab.states(queued), "0:Queued");
}

#[test]
fn jobs_are_held_when_their_owner_can_no_longer_submit_them() {
    for (level, demoted) in
        [(feature::OPERATIONS, "0:Blocked"), (feature::PROVISIONING, "0:Queued")]
    {
        let mut lab = Lab::at_level(level);
        let ben = lab.add_user("ben", cluster_wide(Role::User));
        let job = submit_as(&mut lab, ben, 1);
        for (role, expected) in [(Role::User, "0:Queued"), (Role::Viewer, demoted)] {
            let grants = vec![Grant { workspace: Some(lab.workspace), role }];
            apply_as_admin(&mut lab, Access::SetUser { user: user_of(ben), unix: None, grants });
            assert_eq!(lab.states(job), expected, "{role:?} at level {level}");
        }
    }
}

/// The wall-clock time at which a `Lab` starts, in 2027.
const FIRST_SECOND_MS: u64 = 1_800_000_001_000;

#[test]
fn certificates_issued_before_a_revocation_are_invalid() {
    let mut lab = Lab::new();
    let ann = lab.add_user("ann", cluster_wide(Role::Admin));
    let bob = lab.add_user("bob", vec![]);
    let ann = user_of(ann);
    let bob = user_of(bob);
    let valid_from = |lab: &Lab, user| lab.state.principals[user].valid_from_wall_ms;
    apply_as_admin(&mut lab, Access::DisableUser { user: bob, disabled: false });
    assert_eq!(valid_from(&lab, bob), None, "enabling an enabled user revokes nothing");
    apply_as_admin(&mut lab, add_token(1, Scope::Login(bob)));
    apply_as_admin(&mut lab, Access::RevokeUser(bob));
    assert_eq!(valid_from(&lab, bob), Some(FIRST_SECOND_MS + 1_000));
    let user = &lab.state.principals[bob];
    assert!(!user.counts(FIRST_SECOND_MS) && user.counts(FIRST_SECOND_MS + 1_000));
    assert!(lab.state.tokens.is_empty(), "a thief of the key may have the token too");
    // The next revocation also covers a login that followed within the same second.
    let issued_ms = lab.state.certificate_wall_ms(&lab.state.principals[bob]);
    assert!(lab.state.principals[bob].counts(issued_ms));
    apply_as_admin(&mut lab, Access::RevokeUser(bob));
    assert!(!lab.state.principals[bob].counts(issued_ms));
    for (disabled, later_s) in [(true, 3), (false, 4), (false, 4)] {
        lab.now_ms += 1_000;
        apply_as_admin(&mut lab, Access::DisableUser { user: bob, disabled });
        let expected = FIRST_SECOND_MS + later_s * 1_000;
        assert_eq!(valid_from(&lab, bob), Some(expected), "disabled: {disabled}");
    }
    // The next leader may have a clock that is behind.
    lab.now_ms -= 2_000;
    apply_as_admin(&mut lab, Access::RevokeUser(bob));
    assert_eq!(valid_from(&lab, bob), Some(FIRST_SECOND_MS + 5_000));
    let own = lab.refused(Actor::User(ann), Command::Access(Access::RevokeUser(ann)));
    assert_eq!(own.code(), ErrorCode::WrongState, "users cannot revoke themselves");
}

#[test]
fn certificates_stay_valid_below_the_feature_level_of_user_revocation() {
    let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
    let user = user_of(lab.add_user("bob", vec![]));
    for disabled in [true, false] {
        apply_as_admin(&mut lab, Access::DisableUser { user, disabled });
        assert_eq!(lab.state.principals[user].valid_from_wall_ms, None);
    }
    assert_eq!(rejection_code(&mut lab, Access::RevokeUser(user)), ErrorCode::FeatureLevelTooLow);
}

#[test]
fn revocations_are_dropped_after_their_certificates_expire() {
    let mut lab = Lab::new();
    let revoke = |serial: &[u8], expires_wall_ms| Access::Revoke {
        serial: serial.to_vec(),
        reason: "laptop lost".into(),
        expires_wall_ms,
    };
    let now_ms = 1_800_000_000_000;
    apply_as_admin(&mut lab, revoke(&[1], now_ms + 5_000));
    apply_as_admin(&mut lab, revoke(&[2], now_ms + 50_000));
    assert_eq!(rejection_code(&mut lab, revoke(&[2], u64::MAX)), ErrorCode::AlreadyExists);
    lab.wait(10_000);
    assert_eq!(lab.state.revocations.len(), 2);
    apply_as_admin(&mut lab, revoke(&[3], now_ms + 50_000));
    let remaining: Vec<_> = lab.state.revocations.iter().map(|(serial, _)| serial[0]).collect();
    assert_eq!(remaining, [2, 3]);
    for serial in [&[][..], &[0; limits::SERIAL_BYTES_MAX + 1]] {
        let code = rejection_code(&mut lab, revoke(serial, u64::MAX));
        assert_eq!(code, ErrorCode::InvalidArgument, "{} bytes", serial.len());
    }
    let reason = "x".repeat(limits::REASON_BYTES_MAX + 1);
    let long_reason = Access::Revoke { serial: vec![9], reason, expires_wall_ms: u64::MAX };
    assert_eq!(rejection_code(&mut lab, long_reason), ErrorCode::InvalidArgument);
}

#[test]
fn a_secret_is_stored_only_with_the_next_version() {
    let mut lab = Lab::new();
    let workspace = lab.workspace;
    let put = |version, byte: u8| {
        let name = "wandb".to_string();
        let ciphertext = vec![byte; 40];
        Access::PutSecret { workspace, name, ciphertext, version }
    };
    assert_eq!(rejection_code(&mut lab, put(0, 1)), ErrorCode::Changed);
    assert_eq!(rejection_code(&mut lab, put(2, 1)), ErrorCode::Changed);
    apply_as_admin(&mut lab, put(1, 1));
    assert_eq!(rejection_code(&mut lab, put(1, 2)), ErrorCode::Changed, "another writer was first");
    apply_as_admin(&mut lab, put(2, 2));
    let key = SecretName { workspace, name: "wandb".into() };
    let secret = &lab.state.secrets.get(&key).unwrap();
    assert_eq!((secret.version, secret.ciphertext[0]), (2, 2));
    assert_eq!(lab.state.workspaces[workspace].holds, 1);
    let drop = |name: &str| Access::DropSecret { workspace, name: name.into() };
    assert_eq!(rejection_code(&mut lab, drop("other")), ErrorCode::NotFound);
    apply_as_admin(&mut lab, drop("wandb"));
    assert_eq!(lab.state.workspaces[workspace].holds, 0);
}

#[test]
fn a_secret_needs_a_valid_name_size_and_workspace() {
    let mut lab = Lab::new();
    let put = |workspace, name: &str, bytes| {
        let name = name.to_string();
        let ciphertext = vec![0; bytes];
        Access::PutSecret { workspace, name, ciphertext, version: 1 }
    };
    let here = lab.workspace;
    assert_eq!(rejection_code(&mut lab, put(WorkspaceId(404), "a", 1)), ErrorCode::NotFound);
    for (name, bytes) in [("A", 1), ("a", 0), ("a", limits::SECRET_BYTES_MAX + 1)] {
        let code = rejection_code(&mut lab, put(here, name, bytes));
        assert_eq!(code, ErrorCode::InvalidArgument, "{name} {bytes}");
    }
}

#[test]
fn debug_output_shows_no_secret() {
    let secret_sha256 = [0xab; 32];
    let token = TokenId::from_u128(1);
    let workspace = WorkspaceId(0);
    let scope = Scope::Member;
    let name = "s".to_string();
    let ciphertext = vec![0xab; 16];
    for command in [
        Access::AddToken { token, secret_sha256, scope, life_ms: 1 },
        Access::RedeemLogin { token, secret_sha256 },
        Access::JoinMember {
            token,
            secret_sha256,
            key_sha256: secret_sha256,
            address: "a:1".into(),
            level_max: FEATURE_LEVEL_MAX,
        },
        Access::PutSecret { workspace, name, ciphertext, version: 1 },
    ] {
        let text = format!("{command:?} {:?}", Command::Access(command.clone()));
        assert!(!text.contains("171") && !text.contains("ab, ab"), "{text}");
    }
}

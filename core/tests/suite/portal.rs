//! Single sign-on, session tokens and the outbox of notifications.
//!
//! A *subject* identifies an account at an identity provider, and has the form `ISSUER ID`, such as
//! `i 1`. Tests in which the issuer does not matter give only the id. `Actor::TokenBearer` is a
//! caller that has only a token.

use crate::support::{NO_GPUS, NODE_CPU_COUNT, TestCluster, feature_level_raise, single_task_job};
use yard_common::id::{JobId, PrincipalId, TaskRange, TokenId};
use yard_common::spec::JobSpec;
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::{
    AccessCommand, Actor, ClusterCommand, Command, JobCommand, Object, Rejection, Reply, Role,
    RoleGrant, TokenScope, required_level,
};
use yard_core::feature;
use yard_core::portal::{
    LinkToken, NotificationTrigger, PortalCommand, RoleSource, SignIn, Subscription, Webhook,
    subscriptions,
};
use yard_core::provision::{ProvisionCommand, ServiceKind};
use yard_core::state::State;

const TOKEN_LIFETIME_MS: u64 = 60_000;
/// The hash of every token's secret.
const SECRET_SHA256: [u8; 32] = [1; 32];
const WRONG_SECRET_SHA256: [u8; 32] = [2; 32];

fn add_portal_command(name: &str) -> Command {
    Command::Provision(ProvisionCommand::AddService {
        name: name.into(),
        kind: ServiceKind::Portal,
    })
}

/// A cluster with a portal service, and the portal as an actor.
fn cluster_with_portal() -> (TestCluster, Actor) {
    let mut cluster = TestCluster::new();
    let Reply::Created(Object::Service(portal_id)) =
        cluster.apply_ok(cluster.admin_actor(), add_portal_command("web"))
    else {
        panic!()
    };
    (cluster, Actor::User(portal_id))
}

/// A cluster-wide grant of `role`, or no grants.
fn cluster_grants(role: Option<Role>) -> Vec<RoleGrant> {
    role.map(|role| RoleGrant { workspace: None, role }).into_iter().collect()
}

/// A sign-in of the account `subject`, to which the identity provider has given `role`.
fn sign_in_command(subject: &str, name: &str, role: Option<Role>) -> Command {
    Command::Portal(PortalCommand::SignIn(SignIn {
        subject: subject.into(),
        name: name.into(),
        unix_login: None,
        grants: cluster_grants(role),
        link_token: None,
    }))
}

fn add_session_token_command(token_number: u128, user: PrincipalId) -> Command {
    let scope = TokenScope::Session { user, lifetime_ms: TOKEN_LIFETIME_MS };
    Command::Access(AccessCommand::AddToken {
        token: TokenId::from_u128(token_number),
        secret_sha256: SECRET_SHA256,
        scope,
        lifetime_ms: TOKEN_LIFETIME_MS,
    })
}

/// The command that redeems a token as a session token.
fn redeem_token_command(token_number: u128) -> Command {
    Command::Access(AccessCommand::RedeemLogin {
        token: TokenId::from_u128(token_number),
        secret_sha256: SECRET_SHA256,
    })
}

/// The command that links the single sign-on account `subject` to the existing `user`. With
/// `RoleSource::Local`, the user's roles are set in the cluster, not by the identity provider.
fn link_subject_command(user: PrincipalId, subject: &str) -> Command {
    Command::Portal(PortalCommand::LinkSubject(user, subject.into(), RoleSource::Local))
}

/// The command that creates a link token: the single sign-on account that presents it at a sign-in
/// is linked to `user`.
fn add_link_token_command(token_number: u128, user: PrincipalId) -> Command {
    Command::Access(AccessCommand::AddToken {
        token: TokenId::from_u128(token_number),
        secret_sha256: SECRET_SHA256,
        scope: TokenScope::SsoLink { user, role_source: RoleSource::Local },
        lifetime_ms: TOKEN_LIFETIME_MS,
    })
}

/// A sign-in that presents a link token.
fn link_sign_in_command(subject: &str, token_number: u128, secret_sha256: [u8; 32]) -> Command {
    Command::Portal(PortalCommand::SignIn(SignIn {
        subject: subject.into(),
        name: "any".into(),
        unix_login: None,
        grants: Vec::new(),
        link_token: Some(LinkToken { id: TokenId::from_u128(token_number), secret_sha256 }),
    }))
}

/// Fills every field that the portal adds to the state, for the sample state of `schema.rs`.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let Reply::Created(Object::Service(portal_id)) =
        cluster.apply_ok(cluster.admin_actor(), add_portal_command("web"))
    else {
        panic!()
    };
    let Reply::LoggedIn(user) =
        cluster.apply_ok(Actor::User(portal_id), sign_in_command("1", "sso", Some(Role::User)))
    else {
        panic!()
    };
    cluster.apply_ok(Actor::User(portal_id), add_session_token_command(999, user));
    let webhooks = vec![Webhook { name: "a".into(), workspaces: vec!["default".into()] }];
    cluster.apply_ok(Actor::User(portal_id), Command::Portal(PortalCommand::SetWebhooks(webhooks)));
    let mut compiled = single_task_job();
    compiled.subscriptions = Some(
        ["a", "b"]
            .map(|webhook| Subscription {
                webhook: webhook.into(),
                trigger: NotificationTrigger::Cancelled,
            })
            .into(),
    );
    let job = cluster.submit(compiled);
    cluster.cancel(job, None);
    let (notification_id, _) = cluster.state.outbox.pending.first().expect("the job was canceled");
    let delivery_failure = Some("404".into());
    let acknowledge = PortalCommand::AcknowledgeNotification(*notification_id, delivery_failure);
    cluster.apply_ok(Actor::User(portal_id), Command::Portal(acknowledge));
}

#[test]
fn the_subject_identifies_a_user_and_each_sign_in_sets_their_roles() {
    let (mut cluster, portal) = cluster_with_portal();
    // A new user needs a role, and the portal cannot create an administrator.
    cluster.apply_refused(portal, sign_in_command("1", "cy", None));
    cluster.apply_refused(portal, sign_in_command("1", "cy", Some(Role::Admin)));
    let Reply::LoggedIn(user) =
        cluster.apply_ok(portal, sign_in_command("1", "cy", Some(Role::User)))
    else {
        panic!()
    };
    let job = cluster.submit_as(Actor::User(user), single_task_job());
    // The name is taken by a user with another subject.
    cluster.apply_refused(portal, sign_in_command("2", "cy", Some(Role::User)));
    // The user's roles come from the identity provider, so an administrator cannot set them.
    cluster.apply_refused(
        cluster.admin_actor(),
        Command::Access(AccessCommand::SetUser { user, unix_login: None, grants: Vec::new() }),
    );
    // The subject identifies the user, even under a new name. This sign-in has no role, so the user
    // loses theirs, and their job is held.
    assert_eq!(
        cluster.apply_ok(portal, sign_in_command("1", "renamed", None)),
        Reply::LoggedIn(user)
    );
    assert!(
        cluster.state.principals[user].role_grants.is_empty()
            && cluster.state.jobs[job].blockers.hold_reason.is_some()
    );
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Access(AccessCommand::DisableUser { user, is_disabled: true }),
    );
    assert_eq!(
        cluster.apply_refused(portal, sign_in_command("1", "cy", Some(Role::User))).code(),
        ErrorCode::Revoked
    );
}

#[test]
fn the_portal_acts_as_an_existing_user_only_after_an_admin_has_linked_them() {
    let (mut cluster, portal) = cluster_with_portal();
    let Actor::User(user) = cluster.add_user("bo", cluster_grants(Some(Role::Operator))) else {
        panic!()
    };
    for command in [
        sign_in_command("1", "bo", Some(Role::User)),
        add_session_token_command(1, user),
        link_subject_command(user, "1"),
        add_link_token_command(1, user),
    ] {
        cluster.apply_refused(portal, command);
    }
    cluster.apply_ok(cluster.admin_actor(), link_subject_command(user, "1"));
    for non_portal_actor in [Actor::User(cluster.add_provider("cloud")), cluster.admin_actor()] {
        assert_eq!(
            cluster.apply_refused(non_portal_actor, sign_in_command("1", "bo", None)).code(),
            ErrorCode::NotAllowed
        );
    }
    cluster.apply_ok(portal, sign_in_command("1", "bo", None));
    cluster.apply_ok(portal, add_session_token_command(1, user));
    assert_eq!(cluster.state.principals[user].role_grants, cluster_grants(Some(Role::Operator)));
    let unlink = Command::Portal(PortalCommand::SetSso(user, None));
    cluster.apply_ok(cluster.admin_actor(), unlink);
    cluster.apply_refused(portal, add_session_token_command(2, user));
    assert_eq!(
        cluster.apply_refused(cluster.admin_actor(), add_portal_command("second")).code(),
        ErrorCode::AlreadyExists
    );
}

#[test]
fn sign_ins_match_users_by_name_only_at_old_feature_levels() {
    // From the feature level `BUDGETS` on, a user is linked to the subject id of an account at the
    // identity provider. `TASK_DEADLINES` is the last level without such links.
    let mut cluster = TestCluster::at_level(feature::replay::TASK_DEADLINES);
    let Reply::Created(Object::Service(portal_id)) =
        cluster.apply_ok(cluster.admin_actor(), add_portal_command("web"))
    else {
        panic!()
    };
    let portal = Actor::User(portal_id);
    let [early_user, late_user] = ["early", "late"].map(|name| {
        let Actor::User(user) = cluster.add_user(name, cluster_grants(Some(Role::Admin))) else {
            panic!()
        };
        // Enable single sign-on for the user, without linking a subject.
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Portal(PortalCommand::SetSso(user, Some(RoleSource::Local))),
        );
        user
    });
    let sign_in_by_name = sign_in_command("i 1", "early", None);
    let Command::Portal(PortalCommand::SignIn(sign_in_request)) = &sign_in_by_name else {
        panic!()
    };
    // A current coordinator would refuse to propose this sign-in, but `State::apply` still accepts
    // it at this level. The check passes once the sign-in has linked the subject.
    assert!(cluster.state.check_sign_in_name(sign_in_request).is_err());
    assert_eq!(cluster.apply_ok(portal, sign_in_by_name.clone()), Reply::LoggedIn(early_user));
    assert_eq!(cluster.state.check_sign_in_name(sign_in_request), Ok(()));
    let link_commands = [
        link_subject_command(late_user, "i 2"),
        add_link_token_command(1, late_user),
        link_sign_in_command("i 2", 1, SECRET_SHA256),
    ];
    assert_eq!(link_commands.each_ref().map(required_level), [feature::replay::BUDGETS; 3]);

    let raise = ClusterCommand::RaiseFeatureLevel(feature_level_raise(feature::replay::BUDGETS.0));
    cluster.apply_ok(Actor::Leader, Command::Cluster(raise));
    assert_eq!(
        cluster.apply_refused(portal, sign_in_command("i 2", "late", None)).code(),
        ErrorCode::WrongState
    );
    assert_eq!(
        cluster.apply_ok(portal, sign_in_command("i 1", "late", None)),
        Reply::LoggedIn(early_user)
    );
}

#[test]
fn a_subject_belongs_to_one_issuer_and_one_user() {
    let (mut cluster, portal) = cluster_with_portal();
    let Actor::User(user) = cluster.add_user("bo", Vec::new()) else { panic!() };
    cluster.apply_ok(cluster.admin_actor(), link_subject_command(user, "https://a 1"));
    cluster.apply_refused(portal, sign_in_command("https://b 1", "bo", None));
    // A trailing slash does not make it another issuer.
    assert_eq!(
        cluster.apply_ok(portal, sign_in_command("https://a/ 1", "other", None)),
        Reply::LoggedIn(user)
    );
    // The subject cannot be linked to a second user, either directly or with a link token.
    cluster
        .apply_refused(cluster.admin_actor(), link_subject_command(cluster.admin, "https://a 1"));
    cluster.apply_ok(cluster.admin_actor(), add_link_token_command(1, cluster.admin));
    cluster.apply_refused(portal, link_sign_in_command("https://a 1", 1, SECRET_SHA256));
    // A new link replaces the user's old one.
    cluster.apply_ok(cluster.admin_actor(), link_subject_command(user, "https://b 1"));
    cluster.apply_refused(portal, sign_in_command("https://a 1", "bo", None));
}

#[test]
fn a_link_token_works_once_unless_it_expires_or_is_withdrawn() {
    let (mut cluster, portal) = cluster_with_portal();
    let user_actor @ Actor::User(user) = cluster.add_user("bo", Vec::new()) else { panic!() };
    let token_withdrawals = [
        Command::Portal(PortalCommand::SetSso(user, None)),
        Command::Access(AccessCommand::RevokeUser(user)),
        link_subject_command(user, "i 0"),
        add_link_token_command(2, user),
    ];
    for withdrawal in token_withdrawals {
        cluster.apply_ok(cluster.admin_actor(), add_link_token_command(1, user));
        cluster.apply_ok(cluster.admin_actor(), withdrawal);
        assert_eq!(
            cluster.apply_refused(portal, link_sign_in_command("i 1", 1, SECRET_SHA256)),
            Rejection::BadToken
        );
    }
    cluster.advance_time(TOKEN_LIFETIME_MS);
    assert_eq!(
        cluster.apply_refused(portal, link_sign_in_command("i 1", 2, SECRET_SHA256)),
        Rejection::BadToken
    );

    // Only an administrator creates link tokens.
    cluster.apply_refused(user_actor, add_link_token_command(3, user));
    cluster.apply_ok(cluster.admin_actor(), add_link_token_command(3, user));
    cluster.apply_ok(user_actor, add_session_token_command(4, user));
    // Link tokens and session tokens are not interchangeable.
    cluster.apply_refused(Actor::TokenBearer, redeem_token_command(3));
    cluster.apply_refused(portal, link_sign_in_command("i 1", 4, SECRET_SHA256));
    cluster.apply_refused(portal, link_sign_in_command("i 1", 3, WRONG_SECRET_SHA256));
    assert_eq!(
        cluster.apply_ok(portal, link_sign_in_command("i 1", 3, SECRET_SHA256)),
        Reply::LoggedIn(user)
    );
    cluster.apply_refused(portal, link_sign_in_command("i 2", 3, SECRET_SHA256));
    assert_eq!(
        cluster.apply_ok(portal, sign_in_command("i 1", "other", None)),
        Reply::LoggedIn(user)
    );
}

#[test]
fn session_tokens_are_limited_and_revocable_and_no_admin_creates_them_for_others() {
    let mut cluster = TestCluster::new();
    let user_actor @ Actor::User(user) = cluster.add_user("bo", Vec::new()) else { panic!() };
    cluster.apply_refused(cluster.admin_actor(), add_session_token_command(1, user));
    // A user may have 16 session tokens.
    for token_number in 1..=16 {
        cluster.apply_ok(user_actor, add_session_token_command(token_number, user));
    }
    cluster.apply_refused(user_actor, add_session_token_command(17, user));
    assert_eq!(
        cluster.apply_ok(Actor::TokenBearer, redeem_token_command(1)),
        Reply::SessionRedeemed { user, lifetime_ms: TOKEN_LIFETIME_MS }
    );
    cluster.apply_refused(Actor::TokenBearer, redeem_token_command(1));
    cluster.apply_ok(cluster.admin_actor(), Command::Access(AccessCommand::RevokeUser(user)));
    cluster.apply_refused(Actor::TokenBearer, redeem_token_command(2));
    assert_eq!(
        [
            add_session_token_command(1, user),
            add_portal_command("a"),
            sign_in_command("1", "a", None)
        ]
        .each_ref()
        .map(required_level),
        [feature::replay::PORTAL; 3]
    );
}

/// Runs a job whose three attempts all fail, and which subscribes to starts, retries and its
/// outcome.
fn run_job_that_fails_three_times(cluster: &mut TestCluster) -> JobId {
    let yaml = "command: a\nnotify: [{on: [started, retried, failed, ended], webhook: a}]";
    let mut compiled = single_task_job();
    compiled.subscriptions = subscriptions(&JobSpec::from_yaml(yaml).expect("valid").notify);
    // Two retries after faults of the user's code.
    compiled.retry.user = 2;
    let node = cluster.join_node("n", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(compiled);
    for _ in 0..3 {
        cluster.advance_time(600_000);
        let allocation = cluster.place(job, TaskRange::between(0, 1), &[node]);
        cluster.run_to_end(node, allocation, ExitCause::Exited(1));
    }
    job
}

#[test]
fn notifications_wait_in_the_state_and_repeated_events_are_merged() {
    let (mut cluster, portal) = cluster_with_portal();
    let job = run_job_that_fails_three_times(&mut cluster);
    let pending_notifications =
        State::from_bytes(&cluster.state.to_bytes()).unwrap().outbox.pending;
    let triggers: Vec<_> = pending_notifications
        .iter()
        .map(|(_, notification)| notification.subscription.trigger)
        .collect();
    assert_eq!(
        triggers,
        [NotificationTrigger::Started, NotificationTrigger::Retried, NotificationTrigger::Failed]
    );
    let (notification_id, _) = pending_notifications.first().unwrap();
    let delivery_failure = Some("404".into());
    let acknowledge = PortalCommand::AcknowledgeNotification(*notification_id, delivery_failure);
    cluster.apply_ok(portal, Command::Portal(acknowledge));
    assert_eq!(
        (cluster.state.outbox.pending.len(), &*cluster.state.outbox.delivery_failures[job]),
        (2, "404")
    );
    cluster.apply_job_command(JobCommand::Remove(job));
    assert_eq!(cluster.state.outbox, Default::default());
}

//! Single sign-on, session tokens and the outbox of notifications.

use crate::support::{Lab, raise_to, single};
use yard_common::id::{JobId, PrincipalId, TaskRange, TokenId};
use yard_common::spec::JobSpec;
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::{
    Access, Actor, Cluster, Command, Grant, JobCommand, Object, Rejection, Reply, Role, Scope,
    requires,
};
use yard_core::feature;
use yard_core::portal::{
    LinkToken, PortalCommand, RoleSource, SignIn, Subscription, Trigger, Webhook, subscriptions,
};
use yard_core::provision::{ProvisionCommand, ServiceKind};
use yard_core::state::State;

fn add_portal(name: &str) -> Command {
    Command::Provision(ProvisionCommand::AddService {
        name: name.into(),
        kind: ServiceKind::Portal,
    })
}

fn with_portal() -> (Lab, Actor) {
    let mut lab = Lab::new();
    let Reply::Made(Object::Service(id)) = lab.ok(lab.user(), add_portal("web")) else { panic!() };
    (lab, Actor::User(id))
}

fn grants(role: Option<Role>) -> Vec<Grant> {
    role.map(|role| Grant { workspace: None, role }).into_iter().collect()
}

fn sign_in(subject: &str, name: &str, role: Option<Role>) -> Command {
    Command::Portal(PortalCommand::SignIn(SignIn {
        subject: subject.into(),
        name: name.into(),
        unix: None,
        grants: grants(role),
        link: None,
    }))
}

fn session(token: u128, user: PrincipalId) -> Command {
    let scope = Scope::Session { user, life_ms: 60_000 };
    Command::Access(Access::AddToken {
        token: TokenId::from_u128(token),
        secret_sha256: [1; 32],
        scope,
        life_ms: 60_000,
    })
}

fn redeem(token: u128) -> Command {
    Command::Access(Access::RedeemLogin {
        token: TokenId::from_u128(token),
        secret_sha256: [1; 32],
    })
}

fn link_subject(user: PrincipalId, subject: &str) -> Command {
    Command::Portal(PortalCommand::LinkSubject(user, subject.into(), RoleSource::Local))
}

fn invite(token: u128, user: PrincipalId) -> Command {
    Command::Access(Access::AddToken {
        token: TokenId::from_u128(token),
        secret_sha256: [1; 32],
        scope: Scope::Sso { user, roles: RoleSource::Local },
        life_ms: 60_000,
    })
}

fn sign_in_with_link(subject: &str, token: u128, secret: u8) -> Command {
    Command::Portal(PortalCommand::SignIn(SignIn {
        subject: subject.into(),
        name: "any".into(),
        unix: None,
        grants: Vec::new(),
        link: Some(LinkToken { id: TokenId::from_u128(token), secret_sha256: [secret; 32] }),
    }))
}

/// Fills every field that the portal adds to the state.
pub(crate) fn populate(lab: &mut Lab) {
    let Reply::Made(Object::Service(id)) = lab.ok(lab.user(), add_portal("web")) else { panic!() };
    let Reply::Login(user) = lab.ok(Actor::User(id), sign_in("1", "sso", Some(Role::User))) else {
        panic!()
    };
    lab.ok(Actor::User(id), session(999, user));
    let webhooks = vec![Webhook { name: "a".into(), workspaces: vec!["default".into()] }];
    lab.ok(Actor::User(id), Command::Portal(PortalCommand::SetWebhooks(webhooks)));
    let mut plan = single();
    plan.notify = Some(
        ["a", "b"]
            .map(|webhook| Subscription { webhook: webhook.into(), trigger: Trigger::Cancelled })
            .into(),
    );
    let job = lab.submit(plan);
    lab.cancel(job, None);
    let first = *lab.state.outbox.pending.first().expect("the job was canceled").0;
    lab.ok(Actor::User(id), Command::Portal(PortalCommand::Acknowledge(first, Some("404".into()))));
}

#[test]
fn the_subject_identifies_a_user_and_groups_set_their_roles() {
    let (mut lab, portal) = with_portal();
    lab.refused(portal, sign_in("1", "cy", None));
    lab.refused(portal, sign_in("1", "cy", Some(Role::Admin)));
    let Reply::Login(cy) = lab.ok(portal, sign_in("1", "cy", Some(Role::User))) else { panic!() };
    let job = lab.submit_as(Actor::User(cy), single());
    lab.refused(portal, sign_in("2", "cy", Some(Role::User)));
    lab.refused(
        lab.user(),
        Command::Access(Access::SetUser { user: cy, unix: None, grants: Vec::new() }),
    );
    assert_eq!(lab.ok(portal, sign_in("1", "renamed", None)), Reply::Login(cy));
    assert!(lab.state.principals[cy].grants.is_empty() && lab.state.jobs[job].waits.held.is_some());
    lab.ok(lab.user(), Command::Access(Access::DisableUser { user: cy, disabled: true }));
    assert_eq!(
        lab.refused(portal, sign_in("1", "cy", Some(Role::User))).code(),
        ErrorCode::Revoked
    );
}

#[test]
fn the_portal_acts_as_an_existing_user_only_after_an_admin_has_linked_them() {
    let (mut lab, portal) = with_portal();
    let Actor::User(bo) = lab.add_user("bo", grants(Some(Role::Operator))) else { panic!() };
    let link = |roles| Command::Portal(PortalCommand::SetSso(bo, roles));
    for command in
        [sign_in("1", "bo", Some(Role::User)), session(1, bo), link_subject(bo, "1"), invite(1, bo)]
    {
        lab.refused(portal, command);
    }
    lab.ok(lab.user(), link_subject(bo, "1"));
    for other in [Actor::User(lab.add_provider("cloud")), lab.user()] {
        assert_eq!(lab.refused(other, sign_in("1", "bo", None)).code(), ErrorCode::NotAllowed);
    }
    lab.ok(portal, sign_in("1", "bo", None));
    lab.ok(portal, session(1, bo));
    assert_eq!(lab.state.principals[bo].grants, grants(Some(Role::Operator)));
    lab.ok(lab.user(), link(None));
    lab.refused(portal, session(2, bo));
    assert_eq!(lab.refused(lab.user(), add_portal("second")).code(), ErrorCode::AlreadyExists);
}

#[test]
fn a_name_claims_a_user_only_in_the_log_of_an_earlier_feature_level() {
    let mut lab = Lab::at_level(feature::TASK_DEADLINES);
    let Reply::Made(Object::Service(id)) = lab.ok(lab.user(), add_portal("web")) else { panic!() };
    let portal = Actor::User(id);
    let [early, late] = ["early", "late"].map(|name| {
        let Actor::User(user) = lab.add_user(name, grants(Some(Role::Admin))) else { panic!() };
        lab.ok(lab.user(), Command::Portal(PortalCommand::SetSso(user, Some(RoleSource::Local))));
        user
    });
    let claim = sign_in("i 1", "early", None);
    let Command::Portal(PortalCommand::SignIn(proposed)) = &claim else { panic!() };
    assert!(lab.state.check_sign_in_name(proposed).is_err());
    assert_eq!(lab.ok(portal, claim.clone()), Reply::Login(early));
    assert_eq!(lab.state.check_sign_in_name(proposed), Ok(()));
    let new = [link_subject(late, "i 2"), invite(1, late), sign_in_with_link("i 2", 1, 1)];
    assert_eq!(new.each_ref().map(requires), [feature::BUDGETS; 3]);

    let raise = Cluster::RaiseFeatureLevel(raise_to(feature::BUDGETS.0));
    lab.ok(Actor::Leader, Command::Cluster(raise));
    assert_eq!(lab.refused(portal, sign_in("i 2", "late", None)).code(), ErrorCode::WrongState);
    assert_eq!(lab.ok(portal, sign_in("i 1", "late", None)), Reply::Login(early));
}

#[test]
fn a_subject_belongs_to_one_issuer_and_one_user() {
    let (mut lab, portal) = with_portal();
    let Actor::User(bo) = lab.add_user("bo", Vec::new()) else { panic!() };
    lab.ok(lab.user(), link_subject(bo, "https://a 1"));
    lab.refused(portal, sign_in("https://b 1", "bo", None));
    assert_eq!(lab.ok(portal, sign_in("https://a/ 1", "other", None)), Reply::Login(bo));
    lab.refused(lab.user(), link_subject(lab.admin, "https://a 1"));
    lab.ok(lab.user(), invite(1, lab.admin));
    lab.refused(portal, sign_in_with_link("https://a 1", 1, 1));
    lab.ok(lab.user(), link_subject(bo, "https://b 1"));
    lab.refused(portal, sign_in("https://a 1", "bo", None));
}

#[test]
fn a_link_works_once_until_it_expires_or_is_withdrawn() {
    let (mut lab, portal) = with_portal();
    let actor @ Actor::User(bo) = lab.add_user("bo", Vec::new()) else { panic!() };
    let withdrawals = [
        Command::Portal(PortalCommand::SetSso(bo, None)),
        Command::Access(Access::RevokeUser(bo)),
        link_subject(bo, "i 0"),
        invite(2, bo),
    ];
    for withdrawal in withdrawals {
        lab.ok(lab.user(), invite(1, bo));
        lab.ok(lab.user(), withdrawal);
        assert_eq!(lab.refused(portal, sign_in_with_link("i 1", 1, 1)), Rejection::BadToken);
    }
    lab.wait(60_000);
    assert_eq!(lab.refused(portal, sign_in_with_link("i 1", 2, 1)), Rejection::BadToken);

    lab.refused(actor, invite(3, bo));
    lab.ok(lab.user(), invite(3, bo));
    lab.ok(actor, session(4, bo));
    lab.refused(Actor::Bearer, redeem(3));
    lab.refused(portal, sign_in_with_link("i 1", 4, 1));
    lab.refused(portal, sign_in_with_link("i 1", 3, 2));
    assert_eq!(lab.ok(portal, sign_in_with_link("i 1", 3, 1)), Reply::Login(bo));
    lab.refused(portal, sign_in_with_link("i 2", 3, 1));
    assert_eq!(lab.ok(portal, sign_in("i 1", "other", None)), Reply::Login(bo));
}

#[test]
fn session_tokens_are_personal_limited_and_revocable() {
    let mut lab = Lab::new();
    let actor @ Actor::User(bo) = lab.add_user("bo", Vec::new()) else { panic!() };
    lab.refused(lab.user(), session(1, bo));
    for token in 1..=16 {
        lab.ok(actor, session(token, bo));
    }
    lab.refused(actor, session(17, bo));
    assert_eq!(lab.ok(Actor::Bearer, redeem(1)), Reply::Session { user: bo, life_ms: 60_000 });
    lab.refused(Actor::Bearer, redeem(1));
    lab.ok(lab.user(), Command::Access(Access::RevokeUser(bo)));
    lab.refused(Actor::Bearer, redeem(2));
    assert_eq!(
        [session(1, bo), add_portal("a"), sign_in("1", "a", None)].each_ref().map(requires),
        [feature::PORTAL; 3]
    );
}

fn fail_three_times(lab: &mut Lab) -> JobId {
    let yaml = "command: a\nnotify: [{on: [started, retried, failed, ended], webhook: a}]";
    let mut plan = single();
    plan.notify = subscriptions(&JobSpec::from_yaml(yaml).expect("valid").notify);
    plan.retry.user = 2;
    let node = lab.join("n", 4, &[]);
    let job = lab.submit(plan);
    for _ in 0..3 {
        lab.wait(600_000);
        let allocation = lab.place(job, TaskRange::between(0, 1), &[node]);
        lab.run_to_end(node, allocation, ExitCause::Exited(1));
    }
    job
}

#[test]
fn notifications_wait_in_the_state_and_repeated_events_are_merged() {
    let (mut lab, portal) = with_portal();
    let job = fail_three_times(&mut lab);
    let pending = State::from_bytes(&lab.state.to_bytes()).unwrap().outbox.pending;
    let triggers: Vec<_> =
        pending.iter().map(|(_, notification)| notification.subscription.trigger).collect();
    assert_eq!(triggers, [Trigger::Started, Trigger::Retried, Trigger::Failed]);
    lab.ok(
        portal,
        Command::Portal(PortalCommand::Acknowledge(
            *pending.first().unwrap().0,
            Some("404".into()),
        )),
    );
    assert_eq!((lab.state.outbox.pending.len(), &*lab.state.outbox.failures[job]), (2, "404"));
    lab.job(JobCommand::Remove(job));
    assert_eq!(lab.state.outbox, Default::default());
}

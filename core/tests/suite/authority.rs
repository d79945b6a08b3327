//! Authorization of every command for every kind of actor, and the rejections that actors receive.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_common::image::Digest;
use yard_core::command::*;
use yard_core::lease::{Lift, Lost};
use yard_core::portal::PortalCommand;
use yard_core::provision::{
    BudgetKey, BudgetPeriod, BudgetScope, ProvisionCommand, Reason, RunningJobs, ServiceKind,
};
use yard_core::sharing::SharingCommand;

/// A cluster with one actor of each kind. A letter identifies each actor: see [`fixture`].
struct Fixture {
    lab: Lab,
    actors: Vec<(char, Actor)>,
    node: NodeId,
    job: JobId,
    token: TokenId,
    home: WorkspaceId,
}

const SECRET: [u8; 32] = [9; 32];

/// Creates the actors. `L` is the leader, `B` a token bearer, `n` the node's agent, `m` another
/// node's agent and `P` a provider service. `A` and `O` are the cluster's admin and operator. In
/// the job's workspace, `a` is an admin, `o` an operator, `u` the job's owner, `w` another user and
/// `v` a viewer. `f` has lost all roles, and `e` is an admin of another workspace.
fn fixture() -> Fixture {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let other = lab.join("b", 4, &[]);
    let home = lab.workspace;
    let away = match lab.ok(lab.user(), Command::Holder(Holder::AddWorkspace("away".into()))) {
        Reply::Made(Object::Workspace(id)) => id,
        other => panic!("{other:?}"),
    };
    let mut actors = vec![
        ('L', Actor::Leader),
        ('B', Actor::Bearer),
        ('n', Actor::Node(node)),
        ('m', Actor::Node(other)),
    ];
    for (letter, workspace, role) in [
        ('A', None, Role::Admin),
        ('O', None, Role::Operator),
        ('a', Some(home), Role::Admin),
        ('o', Some(home), Role::Operator),
        ('u', Some(home), Role::User),
        ('w', Some(home), Role::User),
        ('v', Some(home), Role::Viewer),
        ('f', Some(home), Role::User),
        ('e', Some(away), Role::Admin),
    ] {
        let name = format!("user-{}{letter}", if letter.is_uppercase() { "cluster-" } else { "" });
        let name = name.to_lowercase();
        let grants = vec![Grant { workspace, role }];
        actors.push((letter, lab.add_user(&name, grants)));
    }
    actors.push(('P', Actor::User(lab.add_provider("cloud"))));
    let actor = |letter| {
        actors.iter().find(|(actor_letter, _)| *actor_letter == letter).expect("a known letter").1
    };
    let job = lab.submit_as(actor('u'), single());
    let token = TokenId::from_u128(77);
    let Actor::User(former) = actor('f') else { panic!("f is a user") };
    let scope = Scope::Login(former);
    let life_ms = 60_000;
    let add = Access::AddToken { token, secret_sha256: SECRET, scope, life_ms };
    lab.ok(lab.user(), Command::Access(add));
    let set = Access::SetUser { user: former, unix: None, grants: Vec::new() };
    lab.ok(lab.user(), Command::Access(set));
    Fixture { lab, actors, node, job, token, home }
}

/// The letters of the actors that may send `command`. Deliberately independent of the table in
/// apply. A new command does not compile without a row here.
fn allowed_actors(command: &Command) -> &'static str {
    match command {
        Command::Plan(_) => "L",
        Command::Report(_) => "n",
        Command::Provision(command) => allowed_provision_actors(command),
        Command::Sharing(SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_)) => "L",
        Command::Sharing(_) => "AO",
        Command::Portal(PortalCommand::SetSso(..) | PortalCommand::LinkSubject(..)) => "A",
        // The fixture has no portal; see `portal.rs`.
        Command::Portal(_) => "",
        Command::Cluster(command) => match command {
            Cluster::Initialise { .. }
            | Cluster::LeaderStarted
            | Cluster::Tick
            | Cluster::Restored { .. }
            | Cluster::RaiseFeatureLevel(_)
            | Cluster::Members { .. }
            | Cluster::CallRoll { .. }
            | Cluster::MemberLeft(_) => "L",
            Cluster::AddMember(_) | Cluster::RemoveMember(_) => "A",
        },
        Command::Access(command) => match command {
            Access::AddUser { .. }
            | Access::SetUser { .. }
            | Access::DisableUser { .. }
            | Access::RevokeUser(_)
            | Access::DropToken(_)
            | Access::Revoke { .. } => "A",
            Access::AddToken { scope: Scope::Join(_) | Scope::Renew(_), .. } => "AO",
            Access::AddToken {
                scope: Scope::Login(_) | Scope::Member | Scope::Sso { .. }, ..
            } => "A",
            Access::AddToken { scope: Scope::Session { .. }, .. } => "",
            Access::RedeemLogin { .. } | Access::JoinMember { .. } => "B",
            Access::PutSecret { .. } | Access::DropSecret { .. } => "Aa",
            Access::PutRegistryLogin { .. } | Access::DropRegistryLogin(_) => "AO",
        },
        Command::Holder(command) => match command {
            Holder::AddWorkspace(_)
            | Holder::RemoveWorkspace(_)
            | Holder::SetSetup(..)
            | Holder::SetSetting(..) => "A",
            Holder::AddPool(..)
            | Holder::SetPool(..)
            | Holder::RemovePool(_)
            | Holder::AddQueue(..)
            | Holder::SetQueue(..)
            | Holder::RemoveQueue(_)
            | Holder::SetLimit(..)
            | Holder::AddMount { .. }
            | Holder::SetMount(..)
            | Holder::RemoveMount(_) => "AO",
        },
        Command::Node(command) => allowed_node_actors(command),
        Command::Job(command) => match command {
            JobCommand::Submit(_) => "AOaouw",
            JobCommand::Replace { .. }
            | JobCommand::Adjust { .. }
            | JobCommand::Cancel { .. }
            | JobCommand::Requeue { .. }
            | JobCommand::Hold { .. }
            | JobCommand::Release(_)
            | JobCommand::Suspend { .. }
            | JobCommand::Remove(_)
            | JobCommand::Resume(_) => "AOaou",
            JobCommand::Interact { .. } => "Aau",
            JobCommand::AdvanceSearch { .. } => "L",
        },
    }
}

fn allowed_provision_actors(command: &ProvisionCommand) -> &'static str {
    match command {
        ProvisionCommand::AddService { .. } | ProvisionCommand::RemoveService(_) => "A",
        ProvisionCommand::Configure { .. }
        | ProvisionCommand::Forget(_)
        | ProvisionCommand::DeleteUnknown(..)
        | ProvisionCommand::SetBudget(..) => "AO",
        // Only the portal, which is not among the actors.
        ProvisionCommand::AcknowledgeAlert(..) => "",
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::Order(_)
        | ProvisionCommand::Keep(_)
        | ProvisionCommand::Reboot(..) => "L",
        ProvisionCommand::Drain { .. } | ProvisionCommand::Delete { .. } => "LAO",
        ProvisionCommand::Observe(_) => "P",
    }
}

fn provision_commands() -> Vec<Command> {
    let mut other = Lab::new();
    let service = other.add_provider("cloud");
    let machine = MachineId(1);
    let pool = other.add_managed_pool("gpu", machines::provisioning(service));
    let commands = [
        ProvisionCommand::AddService { name: "new".into(), kind: ServiceKind::Provider },
        ProvisionCommand::RemoveService(service),
        ProvisionCommand::SetInstance(service, None),
        ProvisionCommand::Order(Box::new(other.order_of(pool, 0, 1))),
        ProvisionCommand::Drain { machine, reason: Reason::Idle, running: RunningJobs::Wait },
        ProvisionCommand::Keep(machine),
        ProvisionCommand::Delete { machine, reason: Reason::Idle, force: true },
        ProvisionCommand::Reboot(machine, Reason::Unhealthy),
        ProvisionCommand::Observe(Vec::new()),
        ProvisionCommand::Forget(machine),
        ProvisionCommand::SetBudget(
            BudgetKey { scope: BudgetScope::Pool(pool), period: BudgetPeriod::Day },
            None,
        ),
        ProvisionCommand::AcknowledgeAlert(1, None),
        ProvisionCommand::DeleteUnknown(service, "gpu-3f9k2m0c7tq1x".into()),
    ];
    let configure = |create| machines::configure("gpu", create, machines::provisioning(service), 0);
    commands.into_iter().map(Command::Provision).chain([true, false].map(configure)).collect()
}

fn allowed_node_actors(command: &NodeCommand) -> &'static str {
    match command {
        NodeCommand::Join { .. } => "B",
        NodeCommand::Update { .. } | NodeCommand::PinImage { .. } => "n",
        NodeCommand::Maintenance { .. }
        | NodeCommand::GoesDown { .. }
        | NodeCommand::Notice { .. }
        | NodeCommand::Back(_) => "nAO",
        NodeCommand::Suspect { .. }
        | NodeCommand::Lost(_)
        | NodeCommand::Returned { .. }
        | NodeCommand::Lift(_) => "L",
        NodeCommand::Drain { .. }
        | NodeCommand::Undrain(_)
        | NodeCommand::ConfirmDead(_)
        | NodeCommand::Remove(_)
        | NodeCommand::DrainGpu { .. }
        | NodeCommand::UndrainGpu { .. }
        | NodeCommand::Check(_) => "AO",
    }
}

fn access_commands(fixture: &Fixture) -> Vec<Command> {
    let user = PrincipalId(1);
    let workspace = fixture.home;
    let token = TokenId::from_u128(5);
    let secret_sha256 = [0; 32];
    let life_ms = 1_000;
    let add = |scope| Access::AddToken { token, secret_sha256, scope, life_ms };
    let commands = vec![
        Access::AddUser { name: "new".into(), unix: None, grants: Vec::new() },
        Access::SetUser { user, unix: None, grants: Vec::new() },
        Access::DisableUser { user, disabled: true },
        Access::RevokeUser(user),
        add(Scope::Join(fixture.lab.pool)),
        add(Scope::Renew(fixture.node)),
        add(Scope::Login(user)),
        add(Scope::Member),
        Access::DropToken(fixture.token),
        Access::DropToken(TokenId::from_u128(404)),
        Access::RedeemLogin { token: fixture.token, secret_sha256: SECRET },
        Access::Revoke { serial: vec![1], reason: "lost".into(), expires_wall_ms: u64::MAX },
        Access::PutSecret { workspace, name: "s".into(), ciphertext: vec![1], version: 1 },
        Access::DropSecret { workspace, name: "s".into() },
        Access::PutRegistryLogin { host: "r.io".into(), ciphertext: vec![1], version: 1 },
        Access::DropRegistryLogin("r.io".into()),
        Access::JoinMember {
            token,
            secret_sha256,
            key_sha256: [1; 32],
            address: "a:1".into(),
            level_max: FEATURE_LEVEL_MAX,
        },
    ];
    commands.into_iter().map(Command::Access).collect()
}

fn holder_commands(fixture: &Fixture) -> Vec<Command> {
    let pool = fixture.lab.pool;
    let queue = fixture.lab.queue;
    let workspace = fixture.home;
    let mount = MountId(0);
    let name = "data".to_string();
    let definition = String::new();
    let commands = vec![
        Holder::AddWorkspace("new".into()),
        Holder::RemoveWorkspace(workspace),
        Holder::AddPool("new".into(), PoolChange::default()),
        Holder::SetPool(pool, PoolChange::default()),
        Holder::RemovePool(pool),
        Holder::AddQueue("new".into(), QueueChange::default()),
        Holder::SetQueue(queue, QueueChange::default()),
        Holder::RemoveQueue(queue),
        Holder::SetLimit(LimitScope::Queue(queue), None),
        Holder::SetSetting("key".into(), None),
        Holder::AddMount { workspace, name, definition },
        Holder::SetMount(mount, String::new()),
        Holder::RemoveMount(mount),
        Holder::SetSetup(pool, None),
    ];
    commands.into_iter().map(Command::Holder).collect()
}

fn node_commands(fixture: &Fixture) -> Vec<Command> {
    let node = fixture.node;
    let lease = fixture.lab.state.nodes[fixture.node].lease;
    let membership = fixture.lab.state.membership.id;
    let inventory = inventory("a", 4, &[], 1);
    let token = fixture.token;
    let secret_sha256 = SECRET;
    let name = "c".to_string();
    let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    let commands = vec![
        NodeCommand::Join { token, secret_sha256, name, inventory: inventory.clone() },
        NodeCommand::Update { node, inventory },
        NodeCommand::Maintenance { node, for_ms: 1_000 },
        NodeCommand::GoesDown { node, for_ms: 1_000 },
        NodeCommand::Notice { node, plan: None },
        NodeCommand::Back(node),
        NodeCommand::Suspect { node, lease },
        NodeCommand::Lost(Lost { node, lease, membership }),
        NodeCommand::Returned { node, lease },
        NodeCommand::Lift(Lift { node, lease }),
        NodeCommand::Drain { node, plan },
        NodeCommand::Undrain(node),
        NodeCommand::ConfirmDead(node),
        NodeCommand::Remove(node),
        NodeCommand::DrainGpu { node, gpu: "g".into(), reason: String::new() },
        NodeCommand::UndrainGpu { node, gpu: "g".into() },
        NodeCommand::Check(node),
        NodeCommand::PinImage { node, allocation: AllocationId(0), digest: Digest([0; 32]) },
    ];
    commands.into_iter().map(Command::Node).collect()
}

fn job_commands(fixture: &Fixture, job: JobId) -> Vec<Command> {
    let new = Box::new(fixture.lab.submission(single()));
    let reason = String::new;
    let commands = vec![
        JobCommand::Replace { job, revision: 0, new },
        JobCommand::Adjust { job, change: Adjust::default() },
        JobCommand::Cancel { job, tasks: None, reason: reason() },
        JobCommand::Requeue { job, tasks: None },
        JobCommand::Hold { job, reason: reason() },
        JobCommand::Release(job),
        JobCommand::Suspend { job, reason: reason() },
        JobCommand::Resume(job),
        JobCommand::Remove(job),
        JobCommand::AdvanceSearch { job, revision: 0, draws: Vec::new() },
        JobCommand::Interact { job, task: 0, interaction: Interaction::Exec },
    ];
    commands.into_iter().map(Command::Job).collect()
}

fn commands(fixture: &Fixture) -> Vec<Command> {
    let voters = BTreeSet::from([MemberId(1)]);
    let cluster = ClusterId::from_u128(1);
    let admin = "x".to_string();
    let node = fixture.node;
    let mut commands = vec![
        Command::Plan(Plan::default()),
        Command::Report(NodeReport { node, reports: Vec::new() }),
        Command::Cluster(Cluster::Initialise { cluster, admin, unix: None }),
        Command::Cluster(Cluster::LeaderStarted),
        Command::Cluster(Cluster::Tick),
        Command::Cluster(Cluster::Restored { incarnation: Incarnation(2), after_ms: 0 }),
        Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(FEATURE_LEVEL_MAX.0 + 1))),
        Command::Cluster(Cluster::Members { voters, joint: None }),
        Command::Cluster(Cluster::MemberLeft(MemberId(1))),
        Command::Cluster(Cluster::CallRoll { after: 0 }),
        Command::Cluster(Cluster::AddMember(MemberId(1))),
        Command::Cluster(Cluster::RemoveMember(MemberId(1))),
        Command::Job(JobCommand::Submit(Box::new(fixture.lab.submission(single())))),
    ];
    commands.extend(access_commands(fixture));
    commands.extend(holder_commands(fixture));
    commands.extend(node_commands(fixture));
    commands.extend(provision_commands());
    commands.extend(job_commands(fixture, fixture.job));
    commands
}

#[test]
fn every_command_is_allowed_for_exactly_the_listed_actors() {
    let mut fixture = fixture();
    let clean = fixture.lab.state.clone();
    for command in commands(&fixture) {
        let expected: BTreeSet<char> = allowed_actors(&command).chars().collect();
        for (letter, actor) in fixture.actors.clone() {
            let reply = fixture.lab.apply(actor, None, command.clone()).reply;
            let hidden = Err(Rejection::NotFound(Object::Job(fixture.job)));
            let refused = matches!(reply, Err(Rejection::NotAllowed(_))) || reply == hidden;
            let is_allowed = expected.contains(&letter);
            assert_eq!(!refused, is_allowed, "{command:?} by {letter}: {reply:?}");
            fixture.lab.state = clean.clone();
        }
    }
}

#[test]
fn a_job_of_another_workspace_is_reported_as_not_found() {
    let mut fixture = fixture();
    let absent = JobId(404);
    for letter in ['f', 'e'] {
        let actor =
            fixture.actors.iter().find(|(actor_letter, _)| *actor_letter == letter).unwrap().1;
        let pairs =
            job_commands(&fixture, fixture.job).into_iter().zip(job_commands(&fixture, absent));
        let is_leader_only =
            |command: &Command| matches!(command, Command::Job(JobCommand::AdvanceSearch { .. }));
        for (foreign, missing) in pairs.filter(|(command, _)| !is_leader_only(command)) {
            let foreign = fixture.lab.refused(actor, foreign);
            let missing = fixture.lab.refused(actor, missing);
            assert_eq!(foreign, Rejection::NotFound(Object::Job(fixture.job)));
            assert_eq!(missing, Rejection::NotFound(Object::Job(absent)));
        }
    }
}

#[test]
fn an_unauthorized_drop_does_not_reveal_whether_a_token_exists() {
    let mut fixture = fixture();
    let operator = fixture.actors.iter().find(|(actor_letter, _)| *actor_letter == 'O').unwrap().1;
    let login = fixture.lab.refused(operator, Command::Access(Access::DropToken(fixture.token)));
    let absent = Access::DropToken(TokenId::from_u128(404));
    assert_eq!(login, fixture.lab.refused(operator, Command::Access(absent)));
}

#[test]
fn an_owner_with_the_viewer_role_may_not_change_the_job() {
    let mut fixture = fixture();
    let owner = fixture.actors.iter().find(|(actor_letter, _)| *actor_letter == 'u').unwrap().1;
    let Actor::User(user) = owner else { panic!("the owner is a user") };
    let grants = vec![Grant { workspace: Some(fixture.home), role: Role::Viewer }];
    fixture
        .lab
        .ok(fixture.lab.user(), Command::Access(Access::SetUser { user, unix: None, grants }));
    let refused = fixture.lab.refused(owner, Command::Job(JobCommand::Release(fixture.job)));
    assert_eq!(
        refused.to_string(),
        "permission denied: this operation requires the owner of job 0, or the role Operator in \
         its workspace"
    );
}

#[test]
fn disabled_users_and_unknown_actors_are_rejected() {
    let mut fixture = fixture();
    let admin = fixture.actors.iter().find(|(actor_letter, _)| *actor_letter == 'A').unwrap().1;
    let Actor::User(user) = admin else { panic!("the admin is a user") };
    let disable = |disabled| Command::Access(Access::DisableUser { user, disabled });
    fixture.lab.ok(fixture.lab.user(), disable(true));
    for command in commands(&fixture) {
        let refused = fixture.lab.refused(admin, command.clone());
        assert_eq!(refused, Rejection::Revoked(Object::User(user)), "{command:?}");
    }
    fixture.lab.ok(fixture.lab.user(), disable(false));
    fixture.lab.ok(admin, Command::Holder(Holder::AddWorkspace("again".into())));
    for (actor, object) in [
        (Actor::User(PrincipalId(404)), Object::User(PrincipalId(404))),
        (Actor::Node(NodeId(404)), Object::Node(NodeId(404))),
    ] {
        let refused = fixture.lab.refused(actor, Command::Cluster(Cluster::Tick));
        assert_eq!(refused, Rejection::NotFound(object));
    }
}

#[test]
fn a_second_leader_in_the_same_term_fences_the_first() {
    let mut lab = Lab::new();
    let first = lab.leader;
    let second = LeaderId { member: MemberId(first.member.0 + 1), ..first };
    lab.leader = second;
    lab.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
    lab.leader = first;
    let late = Holder::AddWorkspace("late".into());
    assert_eq!(lab.refused(lab.user(), Command::Holder(late)), Rejection::StaleLeader);
    let again = Command::Cluster(Cluster::LeaderStarted);
    assert_eq!(lab.refused(Actor::Leader, again), Rejection::StaleLeader);
}

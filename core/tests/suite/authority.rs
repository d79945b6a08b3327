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

/// Identifies an actor of the fixture.
type ActorKey = char;

const LEADER: ActorKey = 'L';
const TOKEN_BEARER: ActorKey = 'B';
/// The agent of the node that the commands refer to.
const NODE_AGENT: ActorKey = 'n';
const OTHER_NODE_AGENT: ActorKey = 'm';
const PROVIDER: ActorKey = 'P';
const CLUSTER_ADMIN: ActorKey = 'A';
const CLUSTER_OPERATOR: ActorKey = 'O';
// The next five actors have a role in the workspace of the fixture's job.
const WORKSPACE_ADMIN: ActorKey = 'a';
const WORKSPACE_OPERATOR: ActorKey = 'o';
const JOB_OWNER: ActorKey = 'u';
const WORKSPACE_USER: ActorKey = 'w';
const WORKSPACE_VIEWER: ActorKey = 'v';
/// A user whose role in that workspace was removed.
const USER_WITHOUT_ROLES: ActorKey = 'f';
const OTHER_WORKSPACE_ADMIN: ActorKey = 'e';

const SECRET: [u8; 32] = [9; 32];

/// A cluster with one actor of each kind, and objects for commands to refer to.
struct Fixture {
    lab: Lab,
    actors: Vec<(ActorKey, Actor)>,
    node: NodeId,
    job: JobId,
    /// A login token for `USER_WITHOUT_ROLES`.
    token: TokenId,
    /// The workspace of `job`.
    home: WorkspaceId,
}

fn find_actor(actors: &[(ActorKey, Actor)], key: ActorKey) -> Actor {
    let (_, actor) = actors.iter().find(|(actor_key, _)| *actor_key == key).expect("a known actor");
    *actor
}

fn fixture() -> Fixture {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    let other_node = cluster.join("b", 4, &[]);
    let job_workspace = cluster.workspace;
    let other_workspace =
        match cluster.ok(cluster.user(), Command::Holder(Holder::AddWorkspace("away".into()))) {
            Reply::Made(Object::Workspace(id)) => id,
            reply => panic!("{reply:?}"),
        };
    let mut actors = vec![
        (LEADER, Actor::Leader),
        (TOKEN_BEARER, Actor::Bearer),
        (NODE_AGENT, Actor::Node(node)),
        (OTHER_NODE_AGENT, Actor::Node(other_node)),
    ];
    for (key, workspace, role) in [
        (CLUSTER_ADMIN, None, Role::Admin),
        (CLUSTER_OPERATOR, None, Role::Operator),
        (WORKSPACE_ADMIN, Some(job_workspace), Role::Admin),
        (WORKSPACE_OPERATOR, Some(job_workspace), Role::Operator),
        (JOB_OWNER, Some(job_workspace), Role::User),
        (WORKSPACE_USER, Some(job_workspace), Role::User),
        (WORKSPACE_VIEWER, Some(job_workspace), Role::Viewer),
        (USER_WITHOUT_ROLES, Some(job_workspace), Role::User),
        (OTHER_WORKSPACE_ADMIN, Some(other_workspace), Role::Admin),
    ] {
        let name = format!("user-{}{key}", if key.is_uppercase() { "cluster-" } else { "" });
        let name = name.to_lowercase();
        let grants = vec![Grant { workspace, role }];
        actors.push((key, cluster.add_user(&name, grants)));
    }
    actors.push((PROVIDER, Actor::User(cluster.add_provider("cloud"))));
    let job = cluster.submit_as(find_actor(&actors, JOB_OWNER), single());
    let token = TokenId::from_u128(77);
    let Actor::User(user_without_roles) = find_actor(&actors, USER_WITHOUT_ROLES) else {
        panic!("the actor is a user")
    };
    let scope = Scope::Login(user_without_roles);
    let lifetime_ms = 60_000;
    let add_token = Access::AddToken { token, secret_sha256: SECRET, scope, life_ms: lifetime_ms };
    cluster.ok(cluster.user(), Command::Access(add_token));
    let remove_roles = Access::SetUser { user: user_without_roles, unix: None, grants: Vec::new() };
    cluster.ok(cluster.user(), Command::Access(remove_roles));
    Fixture { lab: cluster, actors, node, job, token, home: job_workspace }
}

/// The actors that may send `command`. Deliberately independent of the rules in `State::apply`. A
/// new command does not compile without a row here.
fn allowed_actors(command: &Command) -> &'static [ActorKey] {
    match command {
        Command::Plan(_) => &[LEADER],
        Command::Report(_) => &[NODE_AGENT],
        Command::Provision(command) => allowed_provision_actors(command),
        Command::Sharing(SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_)) => &[LEADER],
        Command::Sharing(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        Command::Portal(PortalCommand::SetSso(..) | PortalCommand::LinkSubject(..)) => {
            &[CLUSTER_ADMIN]
        }
        // Only a portal may send these, and the fixture has none; see `portal.rs`.
        Command::Portal(_) => &[],
        Command::Cluster(command) => match command {
            Cluster::Initialise { .. }
            | Cluster::LeaderStarted
            | Cluster::Tick
            | Cluster::Restored { .. }
            | Cluster::RaiseFeatureLevel(_)
            | Cluster::Members { .. }
            | Cluster::CallRoll { .. }
            | Cluster::MemberLeft(_) => &[LEADER],
            Cluster::AddMember(_) | Cluster::RemoveMember(_) => &[CLUSTER_ADMIN],
        },
        Command::Access(command) => match command {
            Access::AddUser { .. }
            | Access::SetUser { .. }
            | Access::DisableUser { .. }
            | Access::RevokeUser(_)
            | Access::DropToken(_)
            | Access::Revoke { .. } => &[CLUSTER_ADMIN],
            Access::AddToken { scope: Scope::Join(_) | Scope::Renew(_), .. } => {
                &[CLUSTER_ADMIN, CLUSTER_OPERATOR]
            }
            Access::AddToken {
                scope: Scope::Login(_) | Scope::Member | Scope::Sso { .. }, ..
            } => &[CLUSTER_ADMIN],
            Access::AddToken { scope: Scope::Session { .. }, .. } => &[],
            Access::RedeemLogin { .. } | Access::JoinMember { .. } => &[TOKEN_BEARER],
            Access::PutSecret { .. } | Access::DropSecret { .. } => {
                &[CLUSTER_ADMIN, WORKSPACE_ADMIN]
            }
            Access::PutRegistryLogin { .. } | Access::DropRegistryLogin(_) => {
                &[CLUSTER_ADMIN, CLUSTER_OPERATOR]
            }
        },
        Command::Holder(command) => match command {
            Holder::AddWorkspace(_)
            | Holder::RemoveWorkspace(_)
            | Holder::SetSetup(..)
            | Holder::SetSetting(..) => &[CLUSTER_ADMIN],
            Holder::AddPool(..)
            | Holder::SetPool(..)
            | Holder::RemovePool(_)
            | Holder::AddQueue(..)
            | Holder::SetQueue(..)
            | Holder::RemoveQueue(_)
            | Holder::SetLimit(..)
            | Holder::AddMount { .. }
            | Holder::SetMount(..)
            | Holder::RemoveMount(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        },
        Command::Node(command) => allowed_node_actors(command),
        Command::Job(command) => allowed_job_actors(command),
    }
}

fn allowed_job_actors(command: &JobCommand) -> &'static [ActorKey] {
    match command {
        JobCommand::Submit(_) => &[
            CLUSTER_ADMIN,
            CLUSTER_OPERATOR,
            WORKSPACE_ADMIN,
            WORKSPACE_OPERATOR,
            JOB_OWNER,
            WORKSPACE_USER,
        ],
        JobCommand::Replace { .. }
        | JobCommand::Adjust { .. }
        | JobCommand::Cancel { .. }
        | JobCommand::Requeue { .. }
        | JobCommand::Hold { .. }
        | JobCommand::Release(_)
        | JobCommand::Suspend { .. }
        | JobCommand::Remove(_)
        | JobCommand::Resume(_) => {
            &[CLUSTER_ADMIN, CLUSTER_OPERATOR, WORKSPACE_ADMIN, WORKSPACE_OPERATOR, JOB_OWNER]
        }
        JobCommand::Interact { .. } => &[CLUSTER_ADMIN, WORKSPACE_ADMIN, JOB_OWNER],
        JobCommand::AdvanceSearch { .. } => &[LEADER],
    }
}

fn allowed_provision_actors(command: &ProvisionCommand) -> &'static [ActorKey] {
    match command {
        ProvisionCommand::AddService { .. } | ProvisionCommand::RemoveService(_) => {
            &[CLUSTER_ADMIN]
        }
        ProvisionCommand::Configure { .. }
        | ProvisionCommand::Forget(_)
        | ProvisionCommand::DeleteUnknown(..)
        | ProvisionCommand::SetBudget(..) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        // Only a portal may send this, and the fixture has none.
        ProvisionCommand::AcknowledgeAlert(..) => &[],
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::Order(_)
        | ProvisionCommand::Keep(_)
        | ProvisionCommand::Reboot(..) => &[LEADER],
        ProvisionCommand::Drain { .. } | ProvisionCommand::Delete { .. } => {
            &[LEADER, CLUSTER_ADMIN, CLUSTER_OPERATOR]
        }
        ProvisionCommand::Observe(_) => &[PROVIDER],
    }
}

fn provision_commands() -> Vec<Command> {
    let mut scratch_cluster = Lab::new();
    let service = scratch_cluster.add_provider("cloud");
    let machine = MachineId(1);
    let pool = scratch_cluster.add_managed_pool("gpu", machines::provisioning(service));
    let commands = [
        ProvisionCommand::AddService { name: "new".into(), kind: ServiceKind::Provider },
        ProvisionCommand::RemoveService(service),
        ProvisionCommand::SetInstance(service, None),
        ProvisionCommand::Order(Box::new(scratch_cluster.order_of(pool, 0, 1))),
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
    let configure = |should_create| {
        machines::configure("gpu", should_create, machines::provisioning(service), 0)
    };
    let configure_commands = [true, false].map(configure);
    commands.into_iter().map(Command::Provision).chain(configure_commands).collect()
}

fn allowed_node_actors(command: &NodeCommand) -> &'static [ActorKey] {
    match command {
        NodeCommand::Join { .. } => &[TOKEN_BEARER],
        NodeCommand::Update { .. } | NodeCommand::PinImage { .. } => &[NODE_AGENT],
        NodeCommand::Maintenance { .. }
        | NodeCommand::GoesDown { .. }
        | NodeCommand::Notice { .. }
        | NodeCommand::Back(_) => &[NODE_AGENT, CLUSTER_ADMIN, CLUSTER_OPERATOR],
        NodeCommand::Suspect { .. }
        | NodeCommand::Lost(_)
        | NodeCommand::Returned { .. }
        | NodeCommand::Lift(_) => &[LEADER],
        NodeCommand::Drain { .. }
        | NodeCommand::Undrain(_)
        | NodeCommand::ConfirmDead(_)
        | NodeCommand::Remove(_)
        | NodeCommand::DrainGpu { .. }
        | NodeCommand::UndrainGpu { .. }
        | NodeCommand::Check(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
    }
}

fn access_commands(fixture: &Fixture) -> Vec<Command> {
    let user = PrincipalId(1);
    let workspace = fixture.home;
    let token = TokenId::from_u128(5);
    let secret_sha256 = [0; 32];
    let lifetime_ms = 1_000;
    let add_token = |scope| Access::AddToken { token, secret_sha256, scope, life_ms: lifetime_ms };
    let commands = vec![
        Access::AddUser { name: "new".into(), unix: None, grants: Vec::new() },
        Access::SetUser { user, unix: None, grants: Vec::new() },
        Access::DisableUser { user, disabled: true },
        Access::RevokeUser(user),
        add_token(Scope::Join(fixture.lab.pool)),
        add_token(Scope::Renew(fixture.node)),
        add_token(Scope::Login(user)),
        add_token(Scope::Member),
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
    let volume = MountId(0);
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
        Holder::SetMount(volume, String::new()),
        Holder::RemoveMount(volume),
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
    let drain_plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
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
        NodeCommand::Drain { node, plan: drain_plan },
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
    let replacement = Box::new(fixture.lab.submission(single()));
    let no_reason = String::new;
    let commands = vec![
        JobCommand::Replace { job, revision: 0, new: replacement },
        JobCommand::Adjust { job, change: Adjust::default() },
        JobCommand::Cancel { job, tasks: None, reason: no_reason() },
        JobCommand::Requeue { job, tasks: None },
        JobCommand::Hold { job, reason: no_reason() },
        JobCommand::Release(job),
        JobCommand::Suspend { job, reason: no_reason() },
        JobCommand::Resume(job),
        JobCommand::Remove(job),
        JobCommand::AdvanceSearch { job, revision: 0, draws: Vec::new() },
        JobCommand::Interact { job, task: 0, interaction: Interaction::Exec },
    ];
    commands.into_iter().map(Command::Job).collect()
}

fn commands(fixture: &Fixture) -> Vec<Command> {
    let voters = BTreeSet::from([MemberId(1)]);
    let cluster_id = ClusterId::from_u128(1);
    let admin = "x".to_string();
    let node = fixture.node;
    let mut commands = vec![
        Command::Plan(Plan::default()),
        Command::Report(NodeReport { node, reports: Vec::new() }),
        Command::Cluster(Cluster::Initialise { cluster: cluster_id, admin, unix: None }),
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
    let initial_state = fixture.lab.state.clone();
    for command in commands(&fixture) {
        for (key, actor) in fixture.actors.clone() {
            let reply = fixture.lab.apply(actor, None, command.clone()).reply;
            // An actor that may not see the job gets `NotFound` in place of `NotAllowed`.
            let job_not_found = Err(Rejection::NotFound(Object::Job(fixture.job)));
            let is_denied =
                matches!(reply, Err(Rejection::NotAllowed(_))) || reply == job_not_found;
            let is_allowed = allowed_actors(&command).contains(&key);
            assert_eq!(!is_denied, is_allowed, "{command:?} by {key}: {reply:?}");
            fixture.lab.state = initial_state.clone();
        }
    }
}

#[test]
fn a_job_of_another_workspace_is_reported_as_not_found() {
    let mut fixture = fixture();
    let unknown_job = JobId(404);
    for key in [USER_WITHOUT_ROLES, OTHER_WORKSPACE_ADMIN] {
        let actor = find_actor(&fixture.actors, key);
        let command_pairs = job_commands(&fixture, fixture.job)
            .into_iter()
            .zip(job_commands(&fixture, unknown_job));
        let is_leader_only =
            |command: &Command| matches!(command, Command::Job(JobCommand::AdvanceSearch { .. }));
        for (on_hidden_job, on_unknown_job) in
            command_pairs.filter(|(command, _)| !is_leader_only(command))
        {
            let hidden_rejection = fixture.lab.refused(actor, on_hidden_job);
            let unknown_rejection = fixture.lab.refused(actor, on_unknown_job);
            assert_eq!(hidden_rejection, Rejection::NotFound(Object::Job(fixture.job)));
            assert_eq!(unknown_rejection, Rejection::NotFound(Object::Job(unknown_job)));
        }
    }
}

#[test]
fn an_unauthorized_drop_does_not_reveal_whether_a_token_exists() {
    let mut fixture = fixture();
    let operator = find_actor(&fixture.actors, CLUSTER_OPERATOR);
    let mut reject_removal =
        |token| fixture.lab.refused(operator, Command::Access(Access::DropToken(token)));
    assert_eq!(reject_removal(fixture.token), reject_removal(TokenId::from_u128(404)));
}

#[test]
fn an_owner_with_the_viewer_role_may_not_change_the_job() {
    let mut fixture = fixture();
    let owner = find_actor(&fixture.actors, JOB_OWNER);
    let Actor::User(user) = owner else { panic!("the owner is a user") };
    let grants = vec![Grant { workspace: Some(fixture.home), role: Role::Viewer }];
    fixture
        .lab
        .ok(fixture.lab.user(), Command::Access(Access::SetUser { user, unix: None, grants }));
    let rejection = fixture.lab.refused(owner, Command::Job(JobCommand::Release(fixture.job)));
    assert_eq!(
        rejection.to_string(),
        "permission denied: this operation requires the owner of job 0, or the role Operator in \
         its workspace"
    );
}

#[test]
fn disabled_users_and_unknown_actors_are_rejected() {
    let mut fixture = fixture();
    let admin = find_actor(&fixture.actors, CLUSTER_ADMIN);
    let Actor::User(user) = admin else { panic!("the admin is a user") };
    let set_disabled =
        |is_disabled| Command::Access(Access::DisableUser { user, disabled: is_disabled });
    fixture.lab.ok(fixture.lab.user(), set_disabled(true));
    for command in commands(&fixture) {
        let rejection = fixture.lab.refused(admin, command.clone());
        assert_eq!(rejection, Rejection::Revoked(Object::User(user)), "{command:?}");
    }
    fixture.lab.ok(fixture.lab.user(), set_disabled(false));
    fixture.lab.ok(admin, Command::Holder(Holder::AddWorkspace("again".into())));
    for (actor, object) in [
        (Actor::User(PrincipalId(404)), Object::User(PrincipalId(404))),
        (Actor::Node(NodeId(404)), Object::Node(NodeId(404))),
    ] {
        let rejection = fixture.lab.refused(actor, Command::Cluster(Cluster::Tick));
        assert_eq!(rejection, Rejection::NotFound(object));
    }
}

#[test]
fn a_second_leader_in_the_same_term_fences_the_first() {
    let mut cluster = Lab::new();
    let first_leader = cluster.leader;
    let second_leader = LeaderId { member: MemberId(first_leader.member.0 + 1), ..first_leader };
    cluster.leader = second_leader;
    cluster.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
    cluster.leader = first_leader;
    let add_workspace = Holder::AddWorkspace("late".into());
    assert_eq!(
        cluster.refused(cluster.user(), Command::Holder(add_workspace)),
        Rejection::StaleLeader
    );
    let leader_started = Command::Cluster(Cluster::LeaderStarted);
    assert_eq!(cluster.refused(Actor::Leader, leader_started), Rejection::StaleLeader);
}

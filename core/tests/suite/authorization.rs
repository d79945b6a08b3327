//! Authorization of commands for every kind of actor, and the rejections that actors receive.
//! No portal commands and only a few sharing commands are sent here; see `portal.rs` and
//! `sharing.rs` for the rest.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::id::*;
use yard_common::image::Digest;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::CheckpointEvent;
use yard_core::command::*;
use yard_core::lease::{LiftPromises, MarkLost};
use yard_core::portal::PortalCommand;
use yard_core::provision::{
    BudgetKey, BudgetPeriod, BudgetScope, DrainPolicy, PoolChange, ProvisionCommand,
    RebootOrRemovalReason, ServiceKind,
};
use yard_core::sharing::SharingCommand;

/// Identifies an actor of the fixture. The letters are arbitrary.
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
/// A user whose role in the job's workspace was removed.
const USER_WITHOUT_ROLES: ActorKey = 'f';
const OTHER_WORKSPACE_ADMIN: ActorKey = 'e';
const ENABLED_USERS: &[ActorKey] = &[
    CLUSTER_ADMIN,
    CLUSTER_OPERATOR,
    WORKSPACE_ADMIN,
    WORKSPACE_OPERATOR,
    JOB_OWNER,
    WORKSPACE_USER,
    WORKSPACE_VIEWER,
    USER_WITHOUT_ROLES,
    OTHER_WORKSPACE_ADMIN,
];

const SECRET_SHA256: [u8; 32] = [9; 32];

/// A cluster with one actor of each kind, and objects for commands to refer to.
struct Fixture {
    cluster: TestCluster,
    actors: Vec<(ActorKey, Actor)>,
    node: NodeId,
    job: JobId,
    /// A login token for `USER_WITHOUT_ROLES`.
    login_token: TokenId,
    /// The workspace of `job`.
    job_workspace: WorkspaceId,
}

fn find_actor(actors: &[(ActorKey, Actor)], key: ActorKey) -> Actor {
    let (_, actor) = actors.iter().find(|(actor_key, _)| *actor_key == key).expect("a known actor");
    *actor
}

fn new_fixture() -> Fixture {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let other_node = cluster.join_node("b", 4, &[]);
    let job_workspace = cluster.workspace;
    let other_workspace = match cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::AddWorkspace("away".into())),
    ) {
        Reply::Created(Object::Workspace(id)) => id,
        reply => panic!("{reply:?}"),
    };
    let mut actors = vec![
        (LEADER, Actor::Leader),
        (TOKEN_BEARER, Actor::TokenBearer),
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
        // User names must be lowercase. The prefix `cluster-` keeps the keys `a` and `A` from
        // giving the same name.
        let name = format!("user-{}{key}", if key.is_uppercase() { "cluster-" } else { "" });
        let name = name.to_lowercase();
        let grants = vec![RoleGrant { workspace, role }];
        actors.push((key, cluster.add_user(&name, grants)));
    }
    actors.push((PROVIDER, Actor::User(cluster.add_provider("cloud"))));
    let job = cluster.submit_as(find_actor(&actors, JOB_OWNER), single_task_job());
    let token = TokenId::from_u128(77);
    let Actor::User(user_without_roles) = find_actor(&actors, USER_WITHOUT_ROLES) else {
        panic!("the actor is a user")
    };
    let scope = TokenScope::Login(user_without_roles);
    let lifetime_ms = 60_000;
    let add_token =
        AccessCommand::AddToken { token, secret_sha256: SECRET_SHA256, scope, lifetime_ms };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(add_token));
    let remove_roles =
        AccessCommand::SetUser { user: user_without_roles, unix_login: None, grants: Vec::new() };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(remove_roles));
    Fixture { cluster, actors, node, job, login_token: token, job_workspace }
}

/// The actors that may send `command`. Deliberately independent of the rules in `State::apply`. A
/// new command, other than a sharing or portal command, causes a compile error until it is added
/// here.
fn allowed_actors(command: &Command) -> &'static [ActorKey] {
    match command {
        Command::Plan(_) | Command::Watchdog(_) => &[LEADER],
        Command::Report(_) => &[NODE_AGENT],
        Command::Provision(command) => allowed_provision_actors(command),
        Command::Sharing(SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_)) => &[LEADER],
        Command::Sharing(SharingCommand::EnableRecommendedRules) => {
            &[LEADER, CLUSTER_ADMIN, CLUSTER_OPERATOR]
        }
        Command::Sharing(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        Command::Portal(PortalCommand::SetSso(..) | PortalCommand::LinkSubject(..)) => {
            &[CLUSTER_ADMIN]
        }
        // Only a portal may send these, and the fixture has none. `portal.rs` in this directory
        // tests them.
        Command::Portal(_) => &[],
        Command::Cluster(command) => match command {
            ClusterCommand::Initialize { .. }
            | ClusterCommand::LeaderStarted
            | ClusterCommand::Tick
            | ClusterCommand::Restored { .. }
            | ClusterCommand::RaiseFeatureLevel(_)
            | ClusterCommand::SetVoters { .. }
            | ClusterCommand::RotateArbiters { .. }
            | ClusterCommand::AdoptCheckpoint(_)
            | ClusterCommand::FinishSurvivorSearch
            | ClusterCommand::CoordinatorLeft(_) => &[LEADER],
            ClusterCommand::PromoteToVoter(_) | ClusterCommand::RemoveCoordinator(_) => {
                &[CLUSTER_ADMIN]
            }
        },
        Command::Access(command) => allowed_access_actors(command),
        Command::Config(command) => match command {
            ConfigCommand::AddWorkspace(_)
            | ConfigCommand::RemoveWorkspace(_)
            | ConfigCommand::SetPoolSetup(..)
            | ConfigCommand::SetClusterSetting(..) => &[CLUSTER_ADMIN],
            ConfigCommand::AddPool(..)
            | ConfigCommand::SetPool(..)
            | ConfigCommand::RemovePool(_)
            | ConfigCommand::AddQueue(..)
            | ConfigCommand::SetQueue(..)
            | ConfigCommand::RemoveQueue(_)
            | ConfigCommand::SetQuota(..)
            | ConfigCommand::AddVolume { .. }
            | ConfigCommand::SetVolume(..)
            | ConfigCommand::RemoveVolume(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
            ConfigCommand::AddData { .. } => {
                &[CLUSTER_ADMIN, CLUSTER_OPERATOR, WORKSPACE_ADMIN, WORKSPACE_OPERATOR, JOB_OWNER]
            }
            ConfigCommand::RemoveData { .. } => WORKSPACE_USERS,
        },
        Command::Node(command) => allowed_node_actors(command),
        Command::Job(command) => allowed_job_actors(command),
    }
}

/// The actors with at least the role `User` in the job's workspace.
const WORKSPACE_USERS: &[ActorKey] = &[
    CLUSTER_ADMIN,
    CLUSTER_OPERATOR,
    WORKSPACE_ADMIN,
    WORKSPACE_OPERATOR,
    JOB_OWNER,
    WORKSPACE_USER,
];

fn allowed_job_actors(command: &JobCommand) -> &'static [ActorKey] {
    match command {
        JobCommand::Submit(_) => WORKSPACE_USERS,
        JobCommand::Adjust { adjustment, .. } if adjustment.force_marker.is_some() => {
            &[CLUSTER_ADMIN, CLUSTER_OPERATOR]
        }
        JobCommand::Replace { .. }
        | JobCommand::Adjust { .. }
        | JobCommand::Cancel { .. }
        | JobCommand::Requeue { .. }
        | JobCommand::Kill { .. }
        | JobCommand::Protect { .. }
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
        ProvisionCommand::ChangePool(change) if change.replaces_setup => &[CLUSTER_ADMIN],
        ProvisionCommand::ConfigurePool { .. }
        | ProvisionCommand::ChangePool(_)
        | ProvisionCommand::ConfirmDeleted(_)
        | ProvisionCommand::DeleteUnknownVm(..)
        | ProvisionCommand::SetBudget(..) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        // Only a portal may send this, and the fixture has none.
        ProvisionCommand::AcknowledgeAlert(..) => &[],
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::Order(_)
        | ProvisionCommand::CancelDrain(_)
        | ProvisionCommand::Reboot(..) => &[LEADER],
        ProvisionCommand::Drain { .. } | ProvisionCommand::Delete { .. } => {
            &[LEADER, CLUSTER_ADMIN, CLUSTER_OPERATOR]
        }
        ProvisionCommand::RecordObservations(_) => &[PROVIDER],
    }
}

fn provision_commands() -> Vec<Command> {
    let mut scratch_cluster = TestCluster::new();
    let service = scratch_cluster.add_provider("cloud");
    let machine = MachineId(1);
    let pool =
        scratch_cluster.add_managed_pool("gpu", machines::default_provisioning_settings(service));
    let order = scratch_cluster.build_order(pool, /* offering_index */ 0, /* count */ 1);
    let commands = [
        ProvisionCommand::AddService { name: "new".into(), kind: ServiceKind::Provider },
        ProvisionCommand::RemoveService(service),
        ProvisionCommand::SetInstance(service, None),
        ProvisionCommand::Order(Box::new(order)),
        ProvisionCommand::Drain {
            machine,
            reason: RebootOrRemovalReason::Idle,
            drain_policy: DrainPolicy::Wait,
        },
        ProvisionCommand::CancelDrain(machine),
        ProvisionCommand::Delete { machine, reason: RebootOrRemovalReason::Idle, force: true },
        ProvisionCommand::Reboot(machine, RebootOrRemovalReason::Unhealthy),
        ProvisionCommand::RecordObservations(Vec::new()),
        ProvisionCommand::ConfirmDeleted(machine),
        ProvisionCommand::SetBudget(
            BudgetKey { scope: BudgetScope::Pool(pool), period: BudgetPeriod::Day },
            None,
        ),
        ProvisionCommand::ChangePool(Box::default()),
        ProvisionCommand::ChangePool(Box::new(PoolChange {
            replaces_setup: true,
            ..PoolChange::default()
        })),
        ProvisionCommand::AcknowledgeAlert(1, None),
        ProvisionCommand::DeleteUnknownVm(service, "gpu-3f9k2m0c7tq1x".into()),
    ];
    let configure_command = |should_create| {
        machines::configure_pool_command(
            "gpu",
            should_create,
            machines::default_provisioning_settings(service),
            /* initial_count */ 0,
        )
    };
    // One command creates the pool, and the other changes it.
    let configure_commands = [true, false].map(configure_command);
    commands.into_iter().map(Command::Provision).chain(configure_commands).collect()
}

fn allowed_node_actors(command: &NodeCommand) -> &'static [ActorKey] {
    match command {
        NodeCommand::Join { .. } => &[TOKEN_BEARER],
        NodeCommand::UpdateInventory { .. }
        | NodeCommand::PinImage { .. }
        | NodeCommand::PinPackages { .. }
        | NodeCommand::ReportCheckpointEvent { .. } => &[NODE_AGENT],
        NodeCommand::SetMaintenance { .. }
        | NodeCommand::ShuttingDown { .. }
        | NodeCommand::SetNotice { .. }
        | NodeCommand::AgentReconnected(_) => &[NODE_AGENT, CLUSTER_ADMIN, CLUSTER_OPERATOR],
        NodeCommand::MarkSuspect { .. }
        | NodeCommand::MarkLost(_)
        | NodeCommand::MarkReachable { .. }
        | NodeCommand::SetStreamFault { .. }
        | NodeCommand::LiftLeasePromises(_) => &[LEADER],
        NodeCommand::Drain { .. }
        | NodeCommand::Undrain(_)
        | NodeCommand::ConfirmDead(_)
        | NodeCommand::Remove(_)
        | NodeCommand::DrainGpu { .. }
        | NodeCommand::UndrainGpu { .. }
        | NodeCommand::ForgetHistory { .. }
        | NodeCommand::KillStoppingAttempts(_)
        | NodeCommand::RequestHealthCheck(_) => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
    }
}

fn access_commands(fixture: &Fixture) -> Vec<Command> {
    let user = PrincipalId(1);
    let workspace = fixture.job_workspace;
    let token = TokenId::from_u128(5);
    let secret_sha256 = [0; 32];
    let lifetime_ms = 1_000;
    let add_token = |scope| AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms };
    let commands = vec![
        AccessCommand::AddUser { name: "new".into(), unix_login: None, grants: Vec::new() },
        AccessCommand::SetUser { user, unix_login: None, grants: Vec::new() },
        AccessCommand::DisableUser { user, is_disabled: true },
        AccessCommand::RevokeUser(user),
        add_token(TokenScope::JoinPool(fixture.cluster.pool)),
        add_token(TokenScope::RenewNodeCertificate(fixture.node)),
        add_token(TokenScope::Login(user)),
        add_token(TokenScope::JoinAsCoordinator),
        AccessCommand::DropToken(fixture.login_token),
        AccessCommand::DropToken(TokenId::from_u128(404)),
        AccessCommand::RedeemLogin { token: fixture.login_token, secret_sha256: SECRET_SHA256 },
        AccessCommand::RevokeCertificate {
            serial: vec![1],
            reason: "lost".into(),
            expires_wall_ms: u64::MAX,
        },
        AccessCommand::PutSecret { workspace, name: "s".into(), ciphertext: vec![1], version: 1 },
        AccessCommand::DropSecret { workspace, name: "s".into() },
        AccessCommand::PutRegistryLogin { host: "r.io".into(), ciphertext: vec![1], version: 1 },
        AccessCommand::DropRegistryLogin("r.io".into()),
        AccessCommand::PutPersonalSecret { name: "s".into(), ciphertext: vec![1], version: 1 },
        AccessCommand::DropPersonalSecret("s".into()),
        AccessCommand::JoinMember {
            token,
            secret_sha256,
            key_sha256: [1; 32],
            address: "a:1".into(),
            level_max: FEATURE_LEVEL_MAX,
        },
    ];
    commands.into_iter().map(Command::Access).collect()
}

fn config_commands(fixture: &Fixture) -> Vec<Command> {
    let pool = fixture.cluster.pool;
    let queue = fixture.cluster.queue;
    let workspace = fixture.job_workspace;
    let volume = VolumeId(0);
    let name = "data".to_string();
    let definition = String::new();
    let tree = crate::named_data::tree(fixture.cluster.state.jobs[fixture.job].owner, 1);
    let commands = vec![
        ConfigCommand::AddWorkspace("new".into()),
        ConfigCommand::RemoveWorkspace(workspace),
        ConfigCommand::AddPool("new".into(), PoolConfig::default()),
        ConfigCommand::SetPool(pool, PoolConfig::default()),
        ConfigCommand::RemovePool(pool),
        ConfigCommand::AddQueue("new".into(), QueueConfig::default()),
        ConfigCommand::SetQueue(queue, QueueConfig::default()),
        ConfigCommand::RemoveQueue(queue),
        ConfigCommand::SetQuota(QuotaScope::Queue(queue), None),
        ConfigCommand::SetClusterSetting("key".into(), None),
        ConfigCommand::AddVolume { workspace, name, definition },
        ConfigCommand::SetVolume(volume, String::new()),
        ConfigCommand::RemoveVolume(volume),
        ConfigCommand::SetPoolSetup(pool, None),
        ConfigCommand::AddData { workspace, name: "data".into(), tree },
        ConfigCommand::RemoveData { workspace, name: "data".into(), number: None },
    ];
    commands.into_iter().map(Command::Config).collect()
}

fn node_commands(fixture: &Fixture) -> Vec<Command> {
    let node = fixture.node;
    let lease = fixture.cluster.state.nodes[fixture.node].lease;
    let membership = fixture.cluster.state.membership.id;
    let inventory = node_inventory("a", 4, &[], 1);
    let token = fixture.login_token;
    let secret_sha256 = SECRET_SHA256;
    let name = "c".to_string();
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    let commands = vec![
        NodeCommand::Join { token, secret_sha256, name, inventory: inventory.clone() },
        NodeCommand::UpdateInventory { node, inventory },
        NodeCommand::SetMaintenance { node, duration_ms: 1_000 },
        NodeCommand::ShuttingDown { node, duration_ms: 1_000 },
        NodeCommand::SetNotice { node, notice: None },
        NodeCommand::AgentReconnected(node),
        NodeCommand::MarkSuspect { node, lease },
        NodeCommand::MarkLost(MarkLost { node, lease, membership }),
        NodeCommand::MarkReachable { node, lease },
        NodeCommand::SetStreamFault { node, reason: None },
        NodeCommand::LiftLeasePromises(LiftPromises { node, lease }),
        NodeCommand::Drain { node, schedule },
        NodeCommand::Undrain(node),
        NodeCommand::ConfirmDead(node),
        NodeCommand::Remove(node),
        NodeCommand::DrainGpu { node, gpu_uuid: "g".into(), reason: String::new() },
        NodeCommand::UndrainGpu { node, gpu_uuid: "g".into() },
        NodeCommand::RequestHealthCheck(node),
        NodeCommand::KillStoppingAttempts(node),
        NodeCommand::ForgetHistory { node, forgets_incidents: true, forgets_links: true },
        NodeCommand::PinPackages { node, allocation: AllocationId(0), pins: "a".into() },
        NodeCommand::PinImage { node, allocation: AllocationId(0), digest: Digest([0; 32]) },
        NodeCommand::ReportCheckpointEvent {
            node,
            event: CheckpointEvent::RanksExited {
                assignment: AssignmentId { allocation: AllocationId(0), group_index: 0 },
                has_new_files: false,
                deleted_directories: None,
            },
        },
    ];
    commands.into_iter().map(Command::Node).collect()
}

fn job_commands(fixture: &Fixture, job: JobId) -> Vec<Command> {
    let replacement = Box::new(fixture.cluster.submission(single_task_job()));
    let no_reason = String::new;
    let commands = vec![
        JobCommand::Replace { job, revision: 0, replacement },
        JobCommand::Adjust { job, adjustment: JobAdjustment::default() },
        JobCommand::Cancel { job, tasks: None, reason: no_reason() },
        JobCommand::Requeue { job, tasks: None },
        JobCommand::Kill { job, tasks: None },
        JobCommand::Protect {
            job,
            revision: 0,
            spec: "{}".into(),
            policy: yard_core::job::CheckpointPolicy { wait_ms: 0, total_wait_ms_max: 0 },
        },
        JobCommand::Hold { job, reason: no_reason() },
        JobCommand::Release(job),
        JobCommand::Suspend { job, reason: no_reason() },
        JobCommand::Resume(job),
        JobCommand::Remove(job),
        JobCommand::AdvanceSearch { job, revision: 0, trial_parameters: Vec::new() },
        JobCommand::Interact { job, task: 0, interaction: Interaction::Exec },
    ];
    commands.into_iter().map(Command::Job).collect()
}

fn sharing_commands(fixture: &Fixture) -> Vec<Command> {
    let workspace = fixture.job_workspace;
    let scope = QuotaScope::Workspace(workspace);
    let commands = vec![
        SharingCommand::EnableRecommendedRules,
        SharingCommand::SetModelGuarantee { workspace, gpu_model: "h100".into(), gpu_parts: 1 },
        SharingCommand::SetModelQuota { scope, gpu_model: "h100".into(), gpu_parts: None },
    ];
    commands.into_iter().map(Command::Sharing).collect()
}

fn sample_commands(fixture: &Fixture) -> Vec<Command> {
    let voters = BTreeSet::from([MemberId(1)]);
    let cluster_id = ClusterId::from_u128(1);
    let admin_name = "x".to_string();
    let node = fixture.node;
    let forced_adjustment = JobAdjustment { force_marker: Some(true), ..JobAdjustment::default() };
    let mut commands = vec![
        Command::Job(JobCommand::Adjust { job: fixture.job, adjustment: forced_adjustment }),
        Command::Plan(Plan::default()),
        Command::Watchdog(Box::new(yard_core::watchdog::WatchdogCommand {
            job: fixture.job,
            task: 0,
            attempt: AttemptNumber(1),
            allocation: AllocationId(0),
            conclusion: yard_core::watchdog::Conclusion::Recovered,
            evidence: None,
        })),
        Command::Report(NodeReportBatch { node, reports: Vec::new() }),
        Command::Cluster(ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name,
            unix_login: None,
        }),
        Command::Cluster(ClusterCommand::LeaderStarted),
        Command::Cluster(ClusterCommand::Tick),
        Command::Cluster(ClusterCommand::Restored {
            incarnation: Incarnation(2),
            backup_age_ms: 0,
        }),
        Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(
            FEATURE_LEVEL_MAX.0 + 1,
        ))),
        Command::Cluster(ClusterCommand::SetVoters { voters, new_voters: None }),
        Command::Cluster(ClusterCommand::CoordinatorLeft(MemberId(1))),
        Command::Cluster(ClusterCommand::RotateArbiters { persisted_set_number: 0 }),
        Command::Cluster(ClusterCommand::FinishSurvivorSearch),
        Command::Cluster(ClusterCommand::PromoteToVoter(MemberId(1))),
        Command::Cluster(ClusterCommand::RemoveCoordinator(MemberId(1))),
        Command::Job(JobCommand::Submit(Box::new(fixture.cluster.submission(single_task_job())))),
    ];
    commands.extend(access_commands(fixture));
    commands.extend(config_commands(fixture));
    commands.extend(node_commands(fixture));
    commands.extend(provision_commands());
    commands.extend(sharing_commands(fixture));
    commands.extend(job_commands(fixture, fixture.job));
    commands
}

#[test]
fn commands_are_allowed_for_exactly_the_listed_actors() {
    let mut fixture = new_fixture();
    let initial_state = fixture.cluster.state.clone();
    for command in sample_commands(&fixture) {
        for (key, actor) in fixture.actors.clone() {
            let reply = fixture.cluster.apply(actor, None, command.clone()).reply;
            // An actor that may not see the job gets `NotFound` in place of `NotAllowed`.
            let job_not_found = Err(Rejection::NotFound(Object::Job(fixture.job)));
            let is_denied =
                matches!(reply, Err(Rejection::NotAllowed(_))) || reply == job_not_found;
            let is_allowed = allowed_actors(&command).contains(&key);
            assert_eq!(!is_denied, is_allowed, "{command:?} by {key}: {reply:?}");
            fixture.cluster.state = initial_state.clone();
        }
    }
}

#[test]
fn a_job_of_another_workspace_is_reported_as_not_found() {
    let mut fixture = new_fixture();
    let unknown_job = JobId(404);
    for key in [USER_WITHOUT_ROLES, OTHER_WORKSPACE_ADMIN] {
        let actor = find_actor(&fixture.actors, key);
        let command_pairs = job_commands(&fixture, fixture.job)
            .into_iter()
            .zip(job_commands(&fixture, unknown_job));
        let is_leader_only =
            |command: &Command| matches!(command, Command::Job(JobCommand::AdvanceSearch { .. }));
        for (hidden_job_command, unknown_job_command) in
            command_pairs.filter(|(command, _)| !is_leader_only(command))
        {
            let hidden_rejection = fixture.cluster.apply_refused(actor, hidden_job_command);
            let unknown_rejection = fixture.cluster.apply_refused(actor, unknown_job_command);
            assert_eq!(hidden_rejection, Rejection::NotFound(Object::Job(fixture.job)));
            assert_eq!(unknown_rejection, Rejection::NotFound(Object::Job(unknown_job)));
        }
    }
}

#[test]
fn an_unauthorized_token_removal_does_not_reveal_whether_the_token_exists() {
    let mut fixture = new_fixture();
    let operator = find_actor(&fixture.actors, CLUSTER_OPERATOR);
    let mut reject_removal = |token| {
        fixture.cluster.apply_refused(operator, Command::Access(AccessCommand::DropToken(token)))
    };
    assert_eq!(reject_removal(fixture.login_token), reject_removal(TokenId::from_u128(404)));
}

#[test]
fn an_owner_with_the_viewer_role_may_not_change_the_job() {
    let mut fixture = new_fixture();
    let owner = find_actor(&fixture.actors, JOB_OWNER);
    let Actor::User(user) = owner else { panic!("the owner is a user") };
    let grants = vec![RoleGrant { workspace: Some(fixture.job_workspace), role: Role::Viewer }];
    fixture.cluster.apply_ok(
        fixture.cluster.admin_actor(),
        Command::Access(AccessCommand::SetUser { user, unix_login: None, grants }),
    );
    let rejection =
        fixture.cluster.apply_refused(owner, Command::Job(JobCommand::Release(fixture.job)));
    assert_eq!(
        rejection.to_string(),
        "permission denied: this operation requires the owner of job 0, or the role Operator in \
         its workspace"
    );
}

#[test]
fn disabled_users_and_unknown_actors_are_rejected() {
    let mut fixture = new_fixture();
    let admin = find_actor(&fixture.actors, CLUSTER_ADMIN);
    let Actor::User(user) = admin else { panic!("the admin is a user") };
    let set_disabled =
        |is_disabled| Command::Access(AccessCommand::DisableUser { user, is_disabled });
    fixture.cluster.apply_ok(fixture.cluster.admin_actor(), set_disabled(true));
    for command in sample_commands(&fixture) {
        let rejection = fixture.cluster.apply_refused(admin, command.clone());
        assert_eq!(rejection, Rejection::Revoked(Object::User(user)), "{command:?}");
    }
    fixture.cluster.apply_ok(fixture.cluster.admin_actor(), set_disabled(false));
    fixture.cluster.apply_ok(admin, Command::Config(ConfigCommand::AddWorkspace("again".into())));
    for (actor, object) in [
        (Actor::User(PrincipalId(404)), Object::User(PrincipalId(404))),
        (Actor::Node(NodeId(404)), Object::Node(NodeId(404))),
    ] {
        let rejection =
            fixture.cluster.apply_refused(actor, Command::Cluster(ClusterCommand::Tick));
        assert_eq!(rejection, Rejection::NotFound(object));
    }
}

/// Unlike textbook Raft, openraft may elect two leaders in one term. The one with the higher member
/// id is the newer one.
#[test]
fn a_second_leader_in_the_same_term_makes_the_first_stale() {
    let mut cluster = TestCluster::new();
    let first_leader = cluster.leader;
    let second_leader = LeaderId { member: MemberId(first_leader.member.0 + 1), ..first_leader };
    cluster.leader = second_leader;
    cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
    cluster.leader = first_leader;
    let add_workspace = ConfigCommand::AddWorkspace("late".into());
    assert_eq!(
        cluster.apply_refused(cluster.admin_actor(), Command::Config(add_workspace)),
        Rejection::StaleLeader
    );
    let leader_started = Command::Cluster(ClusterCommand::LeaderStarted);
    assert_eq!(cluster.apply_refused(Actor::Leader, leader_started), Rejection::StaleLeader);
}

fn allowed_access_actors(command: &AccessCommand) -> &'static [ActorKey] {
    match command {
        AccessCommand::AddUser { .. }
        | AccessCommand::SetUser { .. }
        | AccessCommand::DisableUser { .. }
        | AccessCommand::RevokeUser(_)
        | AccessCommand::DropToken(_)
        | AccessCommand::RevokeCertificate { .. } => &[CLUSTER_ADMIN],
        AccessCommand::AddToken {
            scope: TokenScope::JoinPool(_) | TokenScope::RenewNodeCertificate(_),
            ..
        } => &[CLUSTER_ADMIN, CLUSTER_OPERATOR],
        AccessCommand::AddToken { scope: TokenScope::Login(_), .. }
        | AccessCommand::AddToken { scope: TokenScope::JoinAsCoordinator, .. }
        | AccessCommand::AddToken { scope: TokenScope::SsoLink { .. }, .. } => &[CLUSTER_ADMIN],
        AccessCommand::AddToken { scope: TokenScope::Session { .. }, .. } => &[],
        AccessCommand::RedeemLogin { .. } | AccessCommand::JoinMember { .. } => &[TOKEN_BEARER],
        AccessCommand::PutSecret { .. } | AccessCommand::DropSecret { .. } => {
            &[CLUSTER_ADMIN, WORKSPACE_ADMIN]
        }
        AccessCommand::PutRegistryLogin { .. } | AccessCommand::DropRegistryLogin(_) => {
            &[CLUSTER_ADMIN, CLUSTER_OPERATOR]
        }
        AccessCommand::PutPersonalSecret { .. } | AccessCommand::DropPersonalSecret(_) => {
            ENABLED_USERS
        }
    }
}

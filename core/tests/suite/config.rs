//! Workspaces, pools, queues, quotas, settings and volumes.

use crate::support::*;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::launch::{
    DataSources, Gang, GangNode, compile, is_disjoint_from_job_mounts, pool_volumes,
    with_pool_volumes, workspace_volume,
};
use yard_core::limits;

#[track_caller]
fn apply_as_admin(cluster: &mut TestCluster, command: ConfigCommand) -> Reply {
    cluster.apply_ok(cluster.admin_actor(), Command::Config(command))
}

/// Applies a command as the admin, and returns its expected rejection.
#[track_caller]
fn apply_refused_as_admin(cluster: &mut TestCluster, command: ConfigCommand) -> Rejection {
    cluster.apply_refused(cluster.admin_actor(), Command::Config(command))
}

#[track_caller]
fn create_object(cluster: &mut TestCluster, command: ConfigCommand) -> Object {
    match apply_as_admin(cluster, command) {
        Reply::Created(object) => object,
        other => panic!("{other:?}"),
    }
}

fn add_pool(cluster: &mut TestCluster, name: &str) -> PoolId {
    match create_object(cluster, ConfigCommand::AddPool(name.into(), PoolConfig::default())) {
        Object::Pool(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_queue(cluster: &mut TestCluster, name: &str) -> QueueId {
    match create_object(cluster, ConfigCommand::AddQueue(name.into(), QueueConfig::default())) {
        Object::Queue(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_workspace(cluster: &mut TestCluster, name: &str) -> WorkspaceId {
    match create_object(cluster, ConfigCommand::AddWorkspace(name.into())) {
        Object::Workspace(id) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn names_must_be_valid_and_unique() {
    let mut cluster = TestCluster::new();
    let add_commands: [fn(String) -> ConfigCommand; 3] = [
        ConfigCommand::AddWorkspace,
        |name| ConfigCommand::AddPool(name, PoolConfig::default()),
        |name| ConfigCommand::AddQueue(name, QueueConfig::default()),
    ];
    for add_command in add_commands {
        apply_as_admin(&mut cluster, add_command("mine".into()));
        let duplicate_rejection = apply_refused_as_admin(&mut cluster, add_command("mine".into()));
        assert_eq!(duplicate_rejection.code(), ErrorCode::AlreadyExists);
        let invalid_name_rejection =
            apply_refused_as_admin(&mut cluster, add_command("Not Legal".into()));
        assert_eq!(invalid_name_rejection.code(), ErrorCode::InvalidArgument);
        assert!(
            !invalid_name_rejection.to_string().contains("Not Legal"),
            "an invalid name is not echoed"
        );
    }
}

#[test]
fn default_objects_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    for remove_command in [
        ConfigCommand::RemoveWorkspace(cluster.workspace),
        ConfigCommand::RemovePool(cluster.pool),
        ConfigCommand::RemoveQueue(cluster.queue),
    ] {
        assert_eq!(apply_refused_as_admin(&mut cluster, remove_command).code(), ErrorCode::InUse);
    }
}

#[test]
fn commands_on_missing_objects_return_not_found() {
    let mut cluster = TestCluster::new();
    let pool = PoolId(404);
    let queue = QueueId(404);
    let pool_settings = PoolConfig::default();
    for command in [
        ConfigCommand::RemoveWorkspace(WorkspaceId(404)),
        ConfigCommand::SetPool(pool, pool_settings),
        ConfigCommand::RemovePool(pool),
        ConfigCommand::SetQueue(queue, QueueConfig::default()),
        ConfigCommand::SetQueue(
            cluster.queue,
            QueueConfig { pools: vec![pool], ..QueueConfig::default() },
        ),
        ConfigCommand::RemoveQueue(queue),
        ConfigCommand::SetQuota(QuotaScope::EachOwnerInQueue(queue), None),
        ConfigCommand::SetQuota(QuotaScope::Owner(PrincipalId(404)), None),
        ConfigCommand::SetQuota(QuotaScope::Workspace(WorkspaceId(404)), None),
        ConfigCommand::SetClusterSetting("absent".into(), None),
        ConfigCommand::SetVolume(VolumeId(404), String::new()),
        ConfigCommand::RemoveVolume(VolumeId(404)),
        ConfigCommand::SetPoolSetup(pool, None),
    ] {
        let rejection = apply_refused_as_admin(&mut cluster, command.clone());
        assert_eq!(rejection.code(), ErrorCode::NotFound, "{command:?}");
    }
}

#[test]
fn a_workspace_with_volumes_or_jobs_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    let workspace = add_workspace(&mut cluster, "vision");
    let grants = vec![RoleGrant { workspace: Some(workspace), role: Role::User }];
    let bob = cluster.add_user("bob", grants);
    apply_as_admin(
        &mut cluster,
        ConfigCommand::SetQuota(QuotaScope::Workspace(workspace), Some(QuotaLimits::default())),
    );
    let remove_command = ConfigCommand::RemoveWorkspace(workspace);
    let name = "data".to_string();
    let definition = "nfs".to_string();
    let volume =
        create_object(&mut cluster, ConfigCommand::AddVolume { workspace, name, definition });
    assert_eq!(
        apply_refused_as_admin(&mut cluster, remove_command.clone()).code(),
        ErrorCode::InUse
    );
    let Object::Volume(volume) = volume else { panic!("{volume:?}") };
    apply_as_admin(&mut cluster, ConfigCommand::RemoveVolume(volume));
    let default_workspace = std::mem::replace(&mut cluster.workspace, workspace);
    let job = cluster.submit_as(bob, single_task_job());
    cluster.workspace = default_workspace;
    assert_eq!(
        apply_refused_as_admin(&mut cluster, remove_command.clone()).code(),
        ErrorCode::InUse
    );
    cluster.cancel(job, None);
    assert_eq!(
        apply_refused_as_admin(&mut cluster, remove_command.clone()).code(),
        ErrorCode::InUse,
        "the finished job is still retained"
    );
    cluster.advance_time(limits::FINISHED_JOB_RETENTION_MS + 1);
    apply_as_admin(&mut cluster, remove_command);
    assert_eq!(cluster.state.quota_table.quotas().count(), 0, "its quota is removed too");
    let Actor::User(bob) = bob else { panic!("bob is a user") };
    assert!(cluster.state.principals[bob].role_grants.is_empty(), "its roles are removed too");
}

#[test]
fn a_referenced_pool_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    let pool = add_pool(&mut cluster, "gpus");
    let remove_command = ConfigCommand::RemovePool(pool);
    let default_pool = std::mem::replace(&mut cluster.pool, pool);
    let node = cluster.join_node("a", 4, &[]);
    cluster.pool = default_pool;
    assert!(
        apply_refused_as_admin(&mut cluster, remove_command.clone())
            .to_string()
            .contains("nodes: 1")
    );
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Remove(node)));
    let queue = cluster.queue;
    let restricted_to_pool = QueueConfig { pools: vec![pool], ..QueueConfig::default() };
    apply_as_admin(&mut cluster, ConfigCommand::SetQueue(queue, restricted_to_pool));
    assert!(
        apply_refused_as_admin(&mut cluster, remove_command.clone())
            .to_string()
            .contains("queue default refers")
    );
    apply_as_admin(&mut cluster, ConfigCommand::SetQueue(queue, QueueConfig::default()));
    let mut compiled = single_task_job();
    compiled.other_shapes = vec![compiled.shape.clone()];
    compiled.other_shapes[0].pool = Some(pool);
    let job = cluster.submit(compiled);
    assert!(
        apply_refused_as_admin(&mut cluster, remove_command.clone())
            .to_string()
            .contains("job 0 refers")
    );
    cluster.cancel(job, None);
    let scope = TokenScope::JoinPool(pool);
    let lifetime_ms = 60_000;
    let token = TokenId::from_u128(99);
    let secret_sha256 = [0; 32];
    let add_token = AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(add_token));
    apply_as_admin(&mut cluster, remove_command);
    assert!(cluster.state.tokens.is_empty(), "the pool's join tokens are removed");
}

#[test]
fn a_queue_with_jobs_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    let queue = add_queue(&mut cluster, "night");
    for scope in [QuotaScope::Queue(queue), QuotaScope::EachOwnerInQueue(queue)] {
        apply_as_admin(&mut cluster, ConfigCommand::SetQuota(scope, Some(QuotaLimits::default())));
    }
    let default_queue = std::mem::replace(&mut cluster.queue, queue);
    let job = cluster.submit(single_task_job());
    cluster.queue = default_queue;
    assert_eq!(
        apply_refused_as_admin(&mut cluster, ConfigCommand::RemoveQueue(queue)).code(),
        ErrorCode::InUse
    );
    cluster.cancel(job, None);
    cluster.advance_time(limits::FINISHED_JOB_RETENTION_MS + 1);
    apply_as_admin(&mut cluster, ConfigCommand::RemoveQueue(queue));
    assert_eq!(cluster.state.quota_table.quotas().count(), 0);
}

#[test]
fn queue_settings_are_validated() {
    let mut cluster = TestCluster::new();
    let queue = cluster.queue;
    let pool = cluster.pool;
    let defaults = QueueConfig::default();
    let day_ms = 24 * 3_600_000;
    for invalid_settings in [
        QueueConfig { priority: 1_001, ..defaults.clone() },
        QueueConfig { job_priority_max: -1_001, ..defaults.clone() },
        QueueConfig { time_limit_max_ms: Some(0), ..defaults.clone() },
        QueueConfig { time_limit_max_ms: Some(u64::MAX), ..defaults.clone() },
        QueueConfig { time_limit_default_ms: Some(0), ..defaults.clone() },
        QueueConfig {
            time_limit_default_ms: Some(day_ms + 1),
            time_limit_max_ms: Some(day_ms),
            ..defaults.clone()
        },
        QueueConfig { pools: vec![pool, pool], ..defaults.clone() },
    ] {
        for command in [
            ConfigCommand::SetQueue(queue, invalid_settings.clone()),
            ConfigCommand::AddQueue("new".into(), invalid_settings.clone()),
        ] {
            let rejection = apply_refused_as_admin(&mut cluster, command);
            assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{invalid_settings:?}");
        }
    }
    let valid_settings = QueueConfig {
        priority: -1_000,
        job_priority_max: 1_000,
        time_limit_default_ms: Some(day_ms),
        time_limit_max_ms: Some(day_ms),
        pools: vec![pool],
        ..defaults
    };
    apply_as_admin(&mut cluster, ConfigCommand::SetQueue(queue, valid_settings.clone()));
    assert_eq!(cluster.state.queues[queue].settings, valid_settings);
}

#[test]
fn the_default_lease_follows_the_node_count_and_the_lease_limit_never_falls() {
    // The limit is the longest lease that coordinators grant. With `None`, the node count does not
    // raise it, and each coordinator keeps the limit that it started with.
    let lease_and_limit_ms = |cluster: &TestCluster| {
        (cluster.state.lease_ms(cluster.pool), cluster.state.fleet_lease_ms_max())
    };
    let mut cluster = TestCluster::new();
    assert_eq!(lease_and_limit_ms(&cluster), (3_000, None));
    for number in 0..1_001 {
        cluster.join_node(&format!("n{number}"), 1, &[]);
    }
    assert_eq!(lease_and_limit_ms(&cluster), (6_000, Some(10_000)));

    let node = NodeId(0);
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: "retired".into() };
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Remove(node)));
    assert_eq!(lease_and_limit_ms(&cluster), (3_000, Some(10_000)));
}

#[test]
fn the_lease_and_description_of_a_pool_are_validated() {
    let mut cluster = TestCluster::new();
    let with_lease =
        |lease_ms| PoolConfig { description: "rack 1".into(), lease_ms, ..PoolConfig::default() };
    let pool = cluster.pool;
    for invalid_lease_ms in [1, 999, 60_001, u64::MAX] {
        let rejection = apply_refused_as_admin(
            &mut cluster,
            ConfigCommand::SetPool(pool, with_lease(invalid_lease_ms)),
        );
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{invalid_lease_ms}");
    }
    // A lease of 0 selects the cluster's default.
    for valid_lease_ms in [0, 1_000, 60_000] {
        apply_as_admin(&mut cluster, ConfigCommand::SetPool(pool, with_lease(valid_lease_ms)));
    }
    assert_eq!(cluster.state.lease_ms(pool), 60_000);
    let long_description = PoolConfig {
        description: "x".repeat(limits::REASON_BYTES_MAX + 1),
        ..PoolConfig::default()
    };
    let rejection =
        apply_refused_as_admin(&mut cluster, ConfigCommand::SetPool(pool, long_description));
    assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
}

#[test]
fn a_quota_applies_to_later_submissions() {
    let mut cluster = TestCluster::new();
    cluster.submit(single_task_job());
    let one_job_quota = QuotaLimits { jobs: Some(1), ..QuotaLimits::default() };
    let scope = QuotaScope::Owner(cluster.admin);
    apply_as_admin(&mut cluster, ConfigCommand::SetQuota(scope, Some(one_job_quota)));
    let request_id = cluster.next_request_id();
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(single_task_job()))));
    let over_quota_reply =
        cluster.apply(cluster.admin_actor(), Some(request_id), submit.clone()).reply;
    assert_eq!(over_quota_reply.unwrap_err().code(), ErrorCode::LimitReached);
    apply_as_admin(&mut cluster, ConfigCommand::SetQuota(scope, None));
    assert!(cluster.apply(cluster.admin_actor(), Some(request_id), submit).reply.is_ok());
}

#[test]
fn settings_and_volume_definitions_have_a_size_limit() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let too_long_text = "x".repeat(limits::CONFIG_ENTRY_BYTES_MAX + 1);
    let set_motd =
        |value: &str| ConfigCommand::SetClusterSetting("motd".into(), Some(value.into()));
    assert_eq!(
        apply_refused_as_admin(&mut cluster, set_motd(&too_long_text)).code(),
        ErrorCode::InvalidArgument
    );
    apply_as_admin(&mut cluster, set_motd("hello"));
    apply_as_admin(&mut cluster, set_motd("hello again"));
    assert_eq!(
        cluster.state.settings.get(&"motd".into()).map(|value| &**value),
        Some("hello again")
    );
    apply_as_admin(&mut cluster, ConfigCommand::SetClusterSetting("motd".into(), None));
    assert!(cluster.state.settings.is_empty());
    let add_volume = |definition: &str| {
        let name = "data".to_string();
        let definition = definition.to_string();
        ConfigCommand::AddVolume { workspace, name, definition }
    };
    assert_eq!(
        apply_refused_as_admin(&mut cluster, add_volume(&too_long_text)).code(),
        ErrorCode::InvalidArgument
    );
    let Object::Volume(id) = create_object(&mut cluster, add_volume("nfs")) else {
        panic!("a volume")
    };
    assert_eq!(
        apply_refused_as_admin(&mut cluster, add_volume("smb")),
        Rejection::AlreadyExists(Object::Volume(id))
    );
    apply_as_admin(&mut cluster, ConfigCommand::SetVolume(id, "smb".into()));
    assert_eq!(&*cluster.state.volumes[id].definition, "smb");
    apply_as_admin(&mut cluster, ConfigCommand::RemoveVolume(id));
    assert_eq!(cluster.state.workspaces[workspace].non_job_object_count, 0);
}

/// Reports a node's capabilities. Each is a name and, if it is unavailable, the reason.
fn report_capabilities(
    cluster: &mut TestCluster,
    node: NodeId,
    names_and_reasons: &[(&str, Option<&str>)],
) {
    let to_capability = |(name, unavailable_reason): &(&str, Option<&str>)| Capability {
        name: (*name).into(),
        details: "".into(),
        unavailable_reason: unavailable_reason.map(Into::into),
    };
    let mut capabilities: Vec<Capability> = names_and_reasons.iter().map(to_capability).collect();
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    let capabilities = Some(capabilities.into());
    let inventory = Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
}

#[test]
fn nodes_take_work_only_if_they_can_mount_the_pool_volumes() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let node = cluster.join_node("n1", 4, &[]);
    let add_volume = |source: &str| {
        let definition = format!(r#"{{"kind":"nfs","source":"{source}"}}"#);
        ConfigCommand::AddVolume { workspace, name: "sets".into(), definition }
    };
    let pool_mount =
        |name: &str, path: &str| PoolMount { workspace, name: name.into(), path: path.into() };
    let set_volumes = |volumes: Vec<PoolMount>| {
        ConfigCommand::SetPool(pool, PoolConfig { volumes: Some(volumes), ..PoolConfig::default() })
    };
    assert!(
        apply_refused_as_admin(&mut cluster, set_volumes(vec![pool_mount("sets", "/data")]))
            .to_string()
            .contains("sets")
    );
    let Object::Volume(volume) = create_object(&mut cluster, add_volume("nas:/sets")) else {
        panic!("no volume")
    };
    // A mount point must be absolute and unique.
    apply_refused_as_admin(&mut cluster, set_volumes(vec![pool_mount("sets", "data")]));
    apply_refused_as_admin(
        &mut cluster,
        set_volumes(vec![pool_mount("sets", "/a"), pool_mount("sets", "/a")]),
    );
    apply_as_admin(&mut cluster, set_volumes(vec![pool_mount("sets", "/data")]));
    assert!(cluster.state.nodes[node].is_unhealthy, "the node has reported no capabilities yet");
    // A writable volume also needs the capability `save`: the node flushes a job's writes after the
    // job exits.
    let capabilities = [("mount.nfs", None), ("save", None)];
    report_capabilities(&mut cluster, node, &capabilities);
    assert!(!cluster.state.nodes[node].is_unhealthy);
    // The node reports that the volume's server does not respond.
    let required_capabilities = cluster.state.pools[pool].required_capabilities.clone().unwrap();
    let volume_capability =
        required_capabilities.iter().find(|name| name.starts_with("volume.")).unwrap();
    report_capabilities(
        &mut cluster,
        node,
        &[capabilities[0], capabilities[1], (volume_capability, Some("nas:/sets does not answer"))],
    );
    assert!(cluster.state.nodes[node].is_unhealthy);
    // The volume moves to another server, so that report no longer applies.
    let new_definition = r#"{"kind":"nfs","source":"other:/sets"}"#;
    apply_as_admin(&mut cluster, ConfigCommand::SetVolume(volume, new_definition.into()));
    assert!(!cluster.state.nodes[node].is_unhealthy);
    assert_eq!(cluster.state.check(), []);
    // A client that predates pool volumes sends settings without them. The pool then keeps its
    // volumes.
    apply_as_admin(&mut cluster, ConfigCommand::SetPool(pool, PoolConfig::default()));
    let rejection = apply_refused_as_admin(&mut cluster, ConfigCommand::RemoveVolume(volume));
    assert!(matches!(rejection, Rejection::InUse(..)), "{rejection}");
    apply_as_admin(&mut cluster, set_volumes(Vec::new()));
    apply_as_admin(&mut cluster, ConfigCommand::RemoveVolume(volume));
    assert_eq!(
        (cluster.state.pools[pool].required_capabilities.clone(), cluster.state.check()),
        (None, vec![])
    );

    // This feature level predates the volumes of pools.
    let mut old_cluster = TestCluster::at_level(feature::replay::JOB_DATA);
    let pool = old_cluster.pool;
    let workspace = old_cluster.workspace;
    apply_as_admin(&mut old_cluster, add_volume("nas:/sets"));
    let volumes = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    let set_pool = ConfigCommand::SetPool(pool, PoolConfig { volumes, ..PoolConfig::default() });
    assert!(matches!(
        apply_refused_as_admin(&mut old_cluster, set_pool),
        Rejection::FeatureLevelTooLow { .. }
    ));
}

const SSH_VOLUME: &str =
    r#"{"kind":"ssh","source":"a@b:/c","options":{"host_key":"x y"},"secret":"key"}"#;

/// Adds an SSH volume to a workspace, and returns its id. The volume uses the secret `key`.
fn add_ssh_volume(cluster: &mut TestCluster, workspace: WorkspaceId) -> VolumeId {
    let name = "files".to_string();
    let definition = SSH_VOLUME.to_string();
    let add_volume = ConfigCommand::AddVolume { workspace, name, definition };
    let Object::Volume(id) = create_object(cluster, add_volume) else { panic!("no volume") };
    id
}

#[test]
fn the_secret_of_a_pool_volume_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let volume = add_ssh_volume(&mut cluster, workspace);
    let pool_mount = |path: &str| PoolMount { workspace, name: "files".into(), path: path.into() };
    let set_volumes = |volumes: Vec<PoolMount>| {
        ConfigCommand::SetPool(pool, PoolConfig { volumes: Some(volumes), ..PoolConfig::default() })
    };
    assert!(
        apply_refused_as_admin(&mut cluster, set_volumes(vec![pool_mount("/data")]))
            .to_string()
            .contains("no secret key")
    );
    let name = "key".to_string();
    let ciphertext = vec![7; 40];
    let put_secret =
        AccessCommand::PutSecret { workspace, name: name.clone(), ciphertext, version: 1 };
    cluster.apply_ok(admin, Command::Access(put_secret));
    // Mount points must not be nested.
    apply_refused_as_admin(
        &mut cluster,
        set_volumes(vec![pool_mount("/data"), pool_mount("/data/own")]),
    );
    apply_as_admin(&mut cluster, set_volumes(vec![pool_mount("/data"), pool_mount("/data2")]));
    let drop_secret =
        || Command::Access(AccessCommand::DropSecret { workspace, name: name.clone() });
    assert!(matches!(cluster.apply_refused(admin, drop_secret()), Rejection::InUse(..)));
    let definition_with_missing_secret = SSH_VOLUME.replace("\"key\"", "\"none\"");
    apply_refused_as_admin(
        &mut cluster,
        ConfigCommand::SetVolume(volume, definition_with_missing_secret.clone()),
    );
    apply_as_admin(&mut cluster, set_volumes(Vec::new()));
    cluster.apply_ok(admin, drop_secret());
    apply_as_admin(&mut cluster, ConfigCommand::SetVolume(volume, definition_with_missing_secret));
}

/// A cluster in which the default workspace and the workspace `team` each have an SSH volume with
/// the same definition. The default pool mounts that of `team` at `/a/b`. Also returns the id of
/// `team`.
fn cluster_with_team_pool_volume() -> (TestCluster, WorkspaceId) {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let pool = cluster.pool;
    let default_workspace = cluster.workspace;
    let Object::Workspace(team_workspace) =
        create_object(&mut cluster, ConfigCommand::AddWorkspace("team".into()))
    else {
        panic!("no workspace")
    };
    for workspace in [default_workspace, team_workspace] {
        let name = "key".to_string();
        let ciphertext = vec![7; 40];
        cluster.apply_ok(
            admin,
            Command::Access(AccessCommand::PutSecret { workspace, name, ciphertext, version: 1 }),
        );
        add_ssh_volume(&mut cluster, workspace);
    }
    let volumes = Some(vec![PoolMount {
        workspace: team_workspace,
        name: "files".into(),
        path: "/a/b".into(),
    }]);
    apply_as_admin(
        &mut cluster,
        ConfigCommand::SetPool(pool, PoolConfig { volumes, ..PoolConfig::default() }),
    );
    (cluster, team_workspace)
}

/// A node derives the name of a volume's capability from the definition that a job receives, and
/// the pool derives it from the stored definition. The two names must match.
#[test]
fn jobs_of_all_workspaces_get_the_same_capability_name_for_a_pool_volume() {
    let (cluster, team_workspace) = cluster_with_team_pool_volume();
    let pool = cluster.pool;
    let default_workspace = cluster.workspace;
    let required_capabilities = cluster.state.pools[pool].required_capabilities.clone().unwrap();
    for workspace in [default_workspace, team_workspace] {
        let volumes = pool_volumes(&cluster.state, pool, workspace);
        let (_, pool_volume) = &volumes[0];
        assert!(
            required_capabilities.contains(pool_volume.reachability_capability.as_ref().unwrap()),
            "{volumes:?}"
        );
    }
    // The pool mounts the volume of `team`. An equal volume in the default workspace has its own
    // capability, because its secret may differ.
    let default_workspace_capability = workspace_volume(&cluster.state, default_workspace, "files")
        .unwrap()
        .reachability_capability
        .unwrap();
    assert!(!required_capabilities.contains(&default_workspace_capability));
}

/// Two mounts overlap if their paths are equal, or if one contains the other.
#[test]
fn a_job_mount_replaces_a_pool_volume_that_it_overlaps() {
    let (cluster, _) = cluster_with_team_pool_volume();
    let volumes = || pool_volumes(&cluster.state, cluster.pool, cluster.workspace);
    let (_, pool_volume) = &volumes()[0];
    let is_mounted_despite_job_mount =
        |path: &str| is_disjoint_from_job_mounts(pool_volume, [path].into_iter());
    for (path, is_mounted) in
        [("/a", false), ("/a/b/", false), ("/a/b/c", false), ("/a/bc", true), ("a/b", true)]
    {
        assert_eq!(is_mounted_despite_job_mount(path), is_mounted, "{path}");
    }
    let launch_spec = |yaml: &str| {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let gang_nodes = [GangNode { group_index: 0, address: "a", rank_count: 1 }];
        let gang = Gang::new(&gang_nodes, /* node_index */ 0, Amounts::ZERO);
        with_pool_volumes(compile(&spec, &gang, &DataSources::NONE).unwrap(), volumes())
    };
    assert_eq!(launch_spec("command: a").mounts.len(), 1);
    let mounts = launch_spec("{command: a, mounts: [{nfs: 'nas:/x', path: /a/b/c}]}").mounts;
    assert_eq!((mounts.len(), &*mounts[0].target), (1, "/a/b/c"));
}

#[test]
fn new_volume_kinds_require_their_feature_level() {
    let mut cluster = TestCluster::at_level(feature::replay::JOB_DATA);
    let add_volume = |name: &str, definition: &str| ConfigCommand::AddVolume {
        workspace: WorkspaceId(0),
        name: name.into(),
        definition: definition.into(),
    };
    let gcs_volume = r#"{"kind":"gcs","source":"sets"}"#;
    let nfs_volume =
        create_object(&mut cluster, add_volume("old", r#"{"kind":"nfs","source":"a:/b"}"#));
    let Object::Volume(id) = nfs_volume else { panic!("{nfs_volume:?}") };
    let nfs_with_port = r#"{"kind":"nfs","source":"a:/b","options":{"port":"2050"}}"#;
    for command in [
        add_volume("new", gcs_volume),
        ConfigCommand::SetVolume(id, gcs_volume.into()),
        add_volume("port", nfs_with_port),
    ] {
        let rejection = apply_refused_as_admin(&mut cluster, command);
        assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
    }
    let mut newer_cluster = TestCluster::at_level(feature::replay::POOL_VOLUMES);
    create_object(&mut newer_cluster, add_volume("new", gcs_volume));
    let rejection = apply_refused_as_admin(
        &mut newer_cluster,
        add_volume("own", r#"{"kind":"node","source":"n1:/srv/data"}"#),
    );
    assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
}

#[test]
fn bucket_options_require_their_feature_level_and_an_agent_capability() {
    let add_volume = |definition: &str| ConfigCommand::AddVolume {
        workspace: WorkspaceId(0),
        name: "sets".into(),
        definition: definition.into(),
    };
    let definition_with_bucket_options =
        r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    let mut old_cluster = TestCluster::at_level(feature::replay::PROVISIONING);
    assert_eq!(
        apply_refused_as_admin(&mut old_cluster, add_volume(definition_with_bucket_options)).code(),
        ErrorCode::FeatureLevelTooLow
    );
    // A custom volume is not a bucket, so its option of the same name needs no newer feature level.
    let custom_volume =
        r#"{"kind":"custom","source":"x","options":{"part_size":"1","program":"p"}}"#;
    create_object(&mut old_cluster, add_volume(custom_volume));

    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let node = cluster.join_node("n1", 4, &[]);
    create_object(&mut cluster, add_volume(definition_with_bucket_options));
    let volumes = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    apply_as_admin(
        &mut cluster,
        ConfigCommand::SetPool(pool, PoolConfig { volumes, ..PoolConfig::default() }),
    );
    let capabilities = [(capability::BUCKET_OPTIONS, None), ("mount.s3", None), ("save", None)];
    report_capabilities(&mut cluster, node, &capabilities[1..]);
    assert!(cluster.state.nodes[node].is_unhealthy);
    report_capabilities(&mut cluster, node, &capabilities);
    assert!(!cluster.state.nodes[node].is_unhealthy);
}

#[test]
fn changing_a_volume_updates_the_capabilities_that_unfinished_jobs_require() {
    const NFS_VOLUME: &str = r#"{"kind":"nfs","source":"nas:/sets"}"#;
    const S3_VOLUME: &str = r#"{"kind":"s3","source":"sets"}"#;
    const S3_VOLUME_WITH_OPTIONS: &str =
        r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    // The requirements of jobs are updated from the level `RESTORE_AND_ACCESS` on. `PROVISIONING`
    // is the level before it.
    for (level, definition, expected_capabilities) in [
        (
            feature::replay::RESTORE_AND_ACCESS,
            S3_VOLUME_WITH_OPTIONS,
            "buckets.options mount.nfs mount.s3",
        ),
        (feature::replay::RESTORE_AND_ACCESS, S3_VOLUME, "mount.nfs mount.s3"),
        (feature::replay::PROVISIONING, S3_VOLUME, "mount.nfs"),
    ] {
        let mut cluster = TestCluster::at_level(level);
        let workspace = cluster.workspace;
        let node = cluster.join_node("n1", 4, &[]);
        cluster.set_only_capability(node, "mount.nfs");
        let add_volume = ConfigCommand::AddVolume {
            workspace,
            name: "sets".into(),
            definition: NFS_VOLUME.into(),
        };
        let Object::Volume(id) = create_object(&mut cluster, add_volume) else {
            panic!("no volume")
        };
        let [mounting_job, unrelated_job] = ["sets", "other"].map(|volume| {
            let yaml = format!("name: sets\ncommand: a\nmounts: [{{name: {volume}, path: /a}}]");
            let mut submission = cluster.submission(array_of(2));
            submission.spec = JobSpec::from_yaml(&yaml).unwrap().to_json().into();
            submission.compiled.require_capability("mount.nfs");
            let request_id = cluster.next_request_id();
            let command = JobCommand::Submit(Box::new(submission));
            match cluster
                .apply(cluster.admin_actor(), Some(request_id), Command::Job(command))
                .reply
            {
                Ok(Reply::Job(job)) => job,
                reply => panic!("{reply:?}"),
            }
        });
        let allocation = cluster.place(mounting_job, TaskRange::one(0), &[node]);

        apply_as_admin(&mut cluster, ConfigCommand::SetVolume(id, definition.into()));
        let required_capabilities = |job: JobId| {
            cluster.state.jobs[job].compiled.shape.selector.required_capabilities.clone().unwrap()
        };
        assert_eq!(
            [
                required_capabilities(mounting_job).join(" "),
                required_capabilities(unrelated_job).join(" ")
            ],
            [expected_capabilities, "mount.nfs"]
        );
        let assignments = vec![AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE }];
        let second_task =
            Placement { job: mounting_job, tasks: vec![TaskRange::one(1)], assignments };
        // The node has only `mount.nfs`, so it can take the task only if the job's requirements
        // have not changed.
        assert_eq!(
            cluster.try_place(second_task).is_ok(),
            level < feature::replay::RESTORE_AND_ACCESS
        );
        cluster.run_to_end(node, allocation, ExitCause::Exited(0));
        assert_eq!(cluster.state.check(), []);
    }
}

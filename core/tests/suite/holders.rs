//! Workspaces, pools, queues, quotas, settings and volumes.

use crate::support::*;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::launch::{
    Gang, GangNode, Sources, compile, is_beside, pool_volumes, volume, with_pool,
};
use yard_core::limits;

#[track_caller]
fn apply_as_admin(cluster: &mut Lab, command: Holder) -> Reply {
    cluster.ok(cluster.user(), Command::Holder(command))
}

#[track_caller]
fn refused(cluster: &mut Lab, command: Holder) -> Rejection {
    cluster.refused(cluster.user(), Command::Holder(command))
}

#[track_caller]
fn create(cluster: &mut Lab, command: Holder) -> Object {
    match apply_as_admin(cluster, command) {
        Reply::Made(object) => object,
        other => panic!("{other:?}"),
    }
}

fn add_pool(cluster: &mut Lab, name: &str) -> PoolId {
    match create(cluster, Holder::AddPool(name.into(), PoolChange::default())) {
        Object::Pool(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_queue(cluster: &mut Lab, name: &str) -> QueueId {
    match create(cluster, Holder::AddQueue(name.into(), QueueChange::default())) {
        Object::Queue(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_workspace(cluster: &mut Lab, name: &str) -> WorkspaceId {
    match create(cluster, Holder::AddWorkspace(name.into())) {
        Object::Workspace(id) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn names_must_be_valid_and_unique() {
    let mut cluster = Lab::new();
    let add_commands: [fn(String) -> Holder; 3] = [
        Holder::AddWorkspace,
        |name| Holder::AddPool(name, PoolChange::default()),
        |name| Holder::AddQueue(name, QueueChange::default()),
    ];
    for add_command in add_commands {
        apply_as_admin(&mut cluster, add_command("mine".into()));
        let name_taken = refused(&mut cluster, add_command("mine".into()));
        assert_eq!(name_taken.code(), ErrorCode::AlreadyExists);
        let name_invalid = refused(&mut cluster, add_command("Not Legal".into()));
        assert_eq!(name_invalid.code(), ErrorCode::InvalidArgument);
        assert!(!name_invalid.to_string().contains("Not Legal"), "an invalid name is not echoed");
    }
}

#[test]
fn default_objects_cannot_be_removed() {
    let mut cluster = Lab::new();
    for remove in [
        Holder::RemoveWorkspace(cluster.workspace),
        Holder::RemovePool(cluster.pool),
        Holder::RemoveQueue(cluster.queue),
    ] {
        assert_eq!(refused(&mut cluster, remove).code(), ErrorCode::InUse);
    }
}

#[test]
fn commands_on_missing_objects_return_not_found() {
    let mut cluster = Lab::new();
    let pool = PoolId(404);
    let queue = QueueId(404);
    let pool_settings = PoolChange::default();
    for command in [
        Holder::RemoveWorkspace(WorkspaceId(404)),
        Holder::SetPool(pool, pool_settings),
        Holder::RemovePool(pool),
        Holder::SetQueue(queue, QueueChange::default()),
        Holder::SetQueue(
            cluster.queue,
            QueueChange { pools: vec![pool], ..QueueChange::default() },
        ),
        Holder::RemoveQueue(queue),
        Holder::SetLimit(LimitScope::EachOwner(queue), None),
        Holder::SetLimit(LimitScope::Owner(PrincipalId(404)), None),
        Holder::SetLimit(LimitScope::Workspace(WorkspaceId(404)), None),
        Holder::SetSetting("absent".into(), None),
        Holder::SetMount(MountId(404), String::new()),
        Holder::RemoveMount(MountId(404)),
        Holder::SetSetup(pool, None),
    ] {
        let rejection = refused(&mut cluster, command.clone());
        assert_eq!(rejection.code(), ErrorCode::NotFound, "{command:?}");
    }
}

#[test]
fn a_workspace_with_volumes_or_jobs_cannot_be_removed() {
    let mut cluster = Lab::new();
    let workspace = add_workspace(&mut cluster, "vision");
    let grants = vec![Grant { workspace: Some(workspace), role: Role::User }];
    let bob = cluster.add_user("bob", grants);
    apply_as_admin(
        &mut cluster,
        Holder::SetLimit(LimitScope::Workspace(workspace), Some(HolderLimit::default())),
    );
    let remove = Holder::RemoveWorkspace(workspace);
    let name = "data".to_string();
    let definition = "nfs".to_string();
    let volume = create(&mut cluster, Holder::AddMount { workspace, name, definition });
    assert_eq!(refused(&mut cluster, remove.clone()).code(), ErrorCode::InUse);
    let Object::Mount(volume) = volume else { panic!("{volume:?}") };
    apply_as_admin(&mut cluster, Holder::RemoveMount(volume));
    let default_workspace = std::mem::replace(&mut cluster.workspace, workspace);
    let job = cluster.submit_as(bob, single());
    cluster.workspace = default_workspace;
    assert_eq!(refused(&mut cluster, remove.clone()).code(), ErrorCode::InUse);
    cluster.cancel(job, None);
    assert_eq!(
        refused(&mut cluster, remove.clone()).code(),
        ErrorCode::InUse,
        "the finished job is still retained"
    );
    cluster.wait(limits::ENDED_LIFE_MS + 1);
    apply_as_admin(&mut cluster, remove);
    assert_eq!(cluster.state.holdings.limits().count(), 0, "its quota is removed too");
    let Actor::User(bob) = bob else { panic!("bob is a user") };
    assert!(cluster.state.principals[bob].grants.is_empty(), "its roles are removed too");
}

#[test]
fn a_referenced_pool_cannot_be_removed() {
    let mut cluster = Lab::new();
    let pool = add_pool(&mut cluster, "gpus");
    let remove = Holder::RemovePool(pool);
    let default_pool = std::mem::replace(&mut cluster.pool, pool);
    let node = cluster.join("a", 4, &[]);
    cluster.pool = default_pool;
    assert!(refused(&mut cluster, remove.clone()).to_string().contains("nodes: 1"));
    let drain_plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    cluster.ok(cluster.user(), Command::Node(NodeCommand::Drain { node, plan: drain_plan }));
    cluster.ok(cluster.user(), Command::Node(NodeCommand::Remove(node)));
    let queue = cluster.queue;
    let restricted_to_pool = QueueChange { pools: vec![pool], ..QueueChange::default() };
    apply_as_admin(&mut cluster, Holder::SetQueue(queue, restricted_to_pool));
    assert!(refused(&mut cluster, remove.clone()).to_string().contains("queue default refers"));
    apply_as_admin(&mut cluster, Holder::SetQueue(queue, QueueChange::default()));
    let mut compiled = single();
    compiled.any_of = vec![compiled.shape.clone()];
    compiled.any_of[0].pool = Some(pool);
    let job = cluster.submit(compiled);
    assert!(refused(&mut cluster, remove.clone()).to_string().contains("job 0 refers"));
    cluster.cancel(job, None);
    let scope = Scope::Join(pool);
    let lifetime_ms = 60_000;
    let token = TokenId::from_u128(99);
    let secret_sha256 = [0; 32];
    let add_token = Access::AddToken { token, secret_sha256, scope, life_ms: lifetime_ms };
    cluster.ok(cluster.user(), Command::Access(add_token));
    apply_as_admin(&mut cluster, remove);
    assert!(cluster.state.tokens.is_empty(), "the pool's join tokens are removed");
}

#[test]
fn a_queue_with_jobs_cannot_be_removed() {
    let mut cluster = Lab::new();
    let queue = add_queue(&mut cluster, "night");
    for scope in [LimitScope::Queue(queue), LimitScope::EachOwner(queue)] {
        apply_as_admin(&mut cluster, Holder::SetLimit(scope, Some(HolderLimit::default())));
    }
    let default_queue = std::mem::replace(&mut cluster.queue, queue);
    let job = cluster.submit(single());
    cluster.queue = default_queue;
    assert_eq!(refused(&mut cluster, Holder::RemoveQueue(queue)).code(), ErrorCode::InUse);
    cluster.cancel(job, None);
    cluster.wait(limits::ENDED_LIFE_MS + 1);
    apply_as_admin(&mut cluster, Holder::RemoveQueue(queue));
    assert_eq!(cluster.state.holdings.limits().count(), 0);
}

#[test]
fn queue_settings_are_validated() {
    let mut cluster = Lab::new();
    let queue = cluster.queue;
    let pool = cluster.pool;
    let defaults = QueueChange::default();
    let day_ms = 24 * 3_600_000;
    for invalid_settings in [
        QueueChange { priority: 1_001, ..defaults.clone() },
        QueueChange { job_priority_max: -1_001, ..defaults.clone() },
        QueueChange { time_limit_max_ms: Some(0), ..defaults.clone() },
        QueueChange { time_limit_max_ms: Some(u64::MAX), ..defaults.clone() },
        QueueChange { time_limit_default_ms: Some(0), ..defaults.clone() },
        QueueChange {
            time_limit_default_ms: Some(day_ms + 1),
            time_limit_max_ms: Some(day_ms),
            ..defaults.clone()
        },
        QueueChange { pools: vec![pool, pool], ..defaults.clone() },
    ] {
        for command in [
            Holder::SetQueue(queue, invalid_settings.clone()),
            Holder::AddQueue("new".into(), invalid_settings.clone()),
        ] {
            let rejection = refused(&mut cluster, command);
            assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{invalid_settings:?}");
        }
    }
    let valid_settings = QueueChange {
        priority: -1_000,
        job_priority_max: 1_000,
        time_limit_default_ms: Some(day_ms),
        time_limit_max_ms: Some(day_ms),
        pools: vec![pool],
        ..defaults
    };
    apply_as_admin(&mut cluster, Holder::SetQueue(queue, valid_settings.clone()));
    assert_eq!(cluster.state.queues[queue].set, valid_settings);
}

#[test]
fn the_lease_and_description_of_a_pool_are_validated() {
    let mut cluster = Lab::new();
    let with_lease =
        |lease_ms| PoolChange { description: "rack 1".into(), lease_ms, ..PoolChange::default() };
    let pool = cluster.pool;
    for invalid_lease_ms in [1, 999, 60_001, u64::MAX] {
        let rejection = refused(&mut cluster, Holder::SetPool(pool, with_lease(invalid_lease_ms)));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{invalid_lease_ms}");
    }
    for valid_lease_ms in [0, 1_000, 60_000] {
        apply_as_admin(&mut cluster, Holder::SetPool(pool, with_lease(valid_lease_ms)));
    }
    assert_eq!(cluster.state.lease_ms(pool), 60_000);
    let long_description = PoolChange {
        description: "x".repeat(limits::REASON_BYTES_MAX + 1),
        ..PoolChange::default()
    };
    let rejection = refused(&mut cluster, Holder::SetPool(pool, long_description));
    assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
}

#[test]
fn a_quota_applies_to_later_submissions() {
    let mut cluster = Lab::new();
    cluster.submit(single());
    let one_job = HolderLimit { jobs: Some(1), ..HolderLimit::default() };
    let scope = LimitScope::Owner(cluster.admin);
    apply_as_admin(&mut cluster, Holder::SetLimit(scope, Some(one_job)));
    let request = cluster.request();
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(single()))));
    let over_quota = cluster.apply(cluster.user(), Some(request), submit.clone()).reply;
    assert_eq!(over_quota.unwrap_err().code(), ErrorCode::LimitReached);
    apply_as_admin(&mut cluster, Holder::SetLimit(scope, None));
    assert!(cluster.apply(cluster.user(), Some(request), submit).reply.is_ok());
}

#[test]
fn settings_and_volume_definitions_have_a_size_limit() {
    let mut cluster = Lab::new();
    let workspace = cluster.workspace;
    let too_long = "x".repeat(limits::DEFINITION_BYTES_MAX + 1);
    let set_motd = |value: &str| Holder::SetSetting("motd".into(), Some(value.into()));
    assert_eq!(refused(&mut cluster, set_motd(&too_long)).code(), ErrorCode::InvalidArgument);
    apply_as_admin(&mut cluster, set_motd("hello"));
    apply_as_admin(&mut cluster, set_motd("hello again"));
    assert_eq!(
        cluster.state.settings.get(&"motd".into()).map(|value| &**value),
        Some("hello again")
    );
    apply_as_admin(&mut cluster, Holder::SetSetting("motd".into(), None));
    assert!(cluster.state.settings.is_empty());
    let add_volume = |definition: &str| {
        let name = "data".to_string();
        let definition = definition.to_string();
        Holder::AddMount { workspace, name, definition }
    };
    assert_eq!(refused(&mut cluster, add_volume(&too_long)).code(), ErrorCode::InvalidArgument);
    let Object::Mount(id) = create(&mut cluster, add_volume("nfs")) else { panic!("a volume") };
    assert_eq!(
        refused(&mut cluster, add_volume("smb")),
        Rejection::AlreadyExists(Object::Mount(id))
    );
    apply_as_admin(&mut cluster, Holder::SetMount(id, "smb".into()));
    assert_eq!(&*cluster.state.mounts[id].definition, "smb");
    apply_as_admin(&mut cluster, Holder::RemoveMount(id));
    assert_eq!(cluster.state.workspaces[workspace].holds, 0);
}

/// Reports a node's capabilities, each as a name and the missing prerequisite, if any.
fn report_capabilities(cluster: &mut Lab, node: NodeId, reported: &[(&str, Option<&str>)]) {
    let to_capability = |(name, missing_prerequisite): &(&str, Option<&str>)| Capability {
        name: (*name).into(),
        found: "".into(),
        lacks: missing_prerequisite.map(Into::into),
    };
    let mut capabilities: Vec<Capability> = reported.iter().map(to_capability).collect();
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    let capabilities = Some(capabilities.into());
    let inventory = Inventory { capabilities, ..(*cluster.state.nodes[node].facts).clone() };
    cluster.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

#[test]
fn nodes_take_work_only_if_they_can_mount_the_pool_volumes() {
    let mut cluster = Lab::new();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let node = cluster.join("n1", 4, &[]);
    let add_volume = |source: &str| {
        let definition = format!(r#"{{"kind":"nfs","source":"{source}"}}"#);
        Holder::AddMount { workspace, name: "sets".into(), definition }
    };
    let pool_mount =
        |name: &str, path: &str| PoolMount { workspace, name: name.into(), path: path.into() };
    let set_mounts = |mounts: Vec<PoolMount>| {
        Holder::SetPool(pool, PoolChange { mounts: Some(mounts), ..PoolChange::default() })
    };
    assert!(
        refused(&mut cluster, set_mounts(vec![pool_mount("sets", "/data")]))
            .to_string()
            .contains("sets")
    );
    let Object::Mount(volume) = create(&mut cluster, add_volume("nas:/sets")) else {
        panic!("no volume")
    };
    // A mount point must be absolute and unique.
    refused(&mut cluster, set_mounts(vec![pool_mount("sets", "data")]));
    refused(&mut cluster, set_mounts(vec![pool_mount("sets", "/a"), pool_mount("sets", "/a")]));
    apply_as_admin(&mut cluster, set_mounts(vec![pool_mount("sets", "/data")]));
    assert!(cluster.state.nodes[node].unwell, "the node has reported no capabilities yet");
    let capabilities = [("mount.nfs", None), ("save", None)];
    report_capabilities(&mut cluster, node, &capabilities);
    assert!(!cluster.state.nodes[node].unwell);
    // The volume's server does not respond to this node.
    let required = cluster.state.pools[pool].able.clone().unwrap();
    let volume_capability = required.iter().find(|name| name.starts_with("volume.")).unwrap();
    report_capabilities(
        &mut cluster,
        node,
        &[capabilities[0], capabilities[1], (volume_capability, Some("nas:/sets does not answer"))],
    );
    assert!(cluster.state.nodes[node].unwell);
    // The volume moves to another server.
    let new_definition = r#"{"kind":"nfs","source":"other:/sets"}"#;
    apply_as_admin(&mut cluster, Holder::SetMount(volume, new_definition.into()));
    assert!(!cluster.state.nodes[node].unwell);
    assert_eq!(cluster.state.check(), []);
    // A change from a client that predates pool volumes keeps them.
    apply_as_admin(&mut cluster, Holder::SetPool(pool, PoolChange::default()));
    let rejection = refused(&mut cluster, Holder::RemoveMount(volume));
    assert!(matches!(rejection, Rejection::InUse(..)), "{rejection}");
    apply_as_admin(&mut cluster, set_mounts(Vec::new()));
    apply_as_admin(&mut cluster, Holder::RemoveMount(volume));
    assert_eq!((cluster.state.pools[pool].able.clone(), cluster.state.check()), (None, vec![]));

    let mut old_cluster = Lab::at_level(feature::JOB_DATA);
    let pool = old_cluster.pool;
    let workspace = old_cluster.workspace;
    apply_as_admin(&mut old_cluster, add_volume("nas:/sets"));
    let mounts = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    let set_pool = Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() });
    assert!(matches!(refused(&mut old_cluster, set_pool), Rejection::FeatureLevelTooLow { .. }));
}

const SSH_VOLUME: &str =
    r#"{"kind":"ssh","source":"a@b:/c","options":{"host_key":"x y"},"secret":"key"}"#;

/// Adds an SSH volume to a workspace, and returns its id. The volume uses the secret `key`.
fn add_ssh_volume(cluster: &mut Lab, workspace: WorkspaceId) -> MountId {
    let name = "files".to_string();
    let definition = SSH_VOLUME.to_string();
    let add_volume = Holder::AddMount { workspace, name, definition };
    let Object::Mount(id) = create(cluster, add_volume) else { panic!("no volume") };
    id
}

#[test]
fn the_secret_of_a_pool_volume_cannot_be_removed() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let volume = add_ssh_volume(&mut cluster, workspace);
    let pool_mount = |path: &str| PoolMount { workspace, name: "files".into(), path: path.into() };
    let set_mounts = |mounts: Vec<PoolMount>| {
        Holder::SetPool(pool, PoolChange { mounts: Some(mounts), ..PoolChange::default() })
    };
    assert!(
        refused(&mut cluster, set_mounts(vec![pool_mount("/data")]))
            .to_string()
            .contains("no secret key")
    );
    let name = "key".to_string();
    let ciphertext = vec![7; 40];
    let put_secret = Access::PutSecret { workspace, name: name.clone(), ciphertext, version: 1 };
    cluster.ok(admin, Command::Access(put_secret));
    // Mount points must not be nested.
    refused(&mut cluster, set_mounts(vec![pool_mount("/data"), pool_mount("/data/own")]));
    apply_as_admin(&mut cluster, set_mounts(vec![pool_mount("/data"), pool_mount("/data2")]));
    let drop_secret = || Command::Access(Access::DropSecret { workspace, name: name.clone() });
    assert!(matches!(cluster.refused(admin, drop_secret()), Rejection::InUse(..)));
    let with_missing_secret = SSH_VOLUME.replace("\"key\"", "\"none\"");
    refused(&mut cluster, Holder::SetMount(volume, with_missing_secret.clone()));
    apply_as_admin(&mut cluster, set_mounts(Vec::new()));
    cluster.ok(admin, drop_secret());
    apply_as_admin(&mut cluster, Holder::SetMount(volume, with_missing_secret));
}

/// A node derives the name of a volume's capability from the definition that a job receives, and
/// the pool derives it from the stored definition. The two names must match.
#[test]
fn a_pool_volume_has_the_same_capability_name_in_all_workspaces() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let pool = cluster.pool;
    let default_workspace = cluster.workspace;
    let Object::Workspace(team_workspace) =
        create(&mut cluster, Holder::AddWorkspace("team".into()))
    else {
        panic!("no workspace")
    };
    for workspace in [default_workspace, team_workspace] {
        let name = "key".to_string();
        let ciphertext = vec![7; 40];
        cluster.ok(
            admin,
            Command::Access(Access::PutSecret { workspace, name, ciphertext, version: 1 }),
        );
        add_ssh_volume(&mut cluster, workspace);
    }
    let mounts = Some(vec![PoolMount {
        workspace: team_workspace,
        name: "files".into(),
        path: "/a/b".into(),
    }]);
    apply_as_admin(
        &mut cluster,
        Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() }),
    );
    let required = cluster.state.pools[pool].able.clone().unwrap();
    for workspace in [default_workspace, team_workspace] {
        let volumes = pool_volumes(&cluster.state, pool, workspace);
        let (_, pool_volume) = &volumes[0];
        assert!(required.contains(pool_volume.answers.as_ref().unwrap()), "{volumes:?}");
    }
    // An equal volume of another workspace has its own capability, because its secret may differ.
    let other_capability =
        volume(&cluster.state, default_workspace, "files").unwrap().answers.unwrap();
    assert!(!required.contains(&other_capability));

    // A job's own mount at, below or above the path replaces the pool's volume.
    let volumes = || pool_volumes(&cluster.state, pool, default_workspace);
    let (_, pool_volume) = &volumes()[0];
    let is_mounted_with = |path: &str| is_beside(pool_volume, [path].into_iter());
    for (path, is_mounted) in
        [("/a", false), ("/a/b/", false), ("/a/b/c", false), ("/a/bc", true), ("a/b", true)]
    {
        assert_eq!(is_mounted_with(path), is_mounted, "{path}");
    }
    let launch_spec = |yaml: &str| {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let gang_nodes = [GangNode { group: 0, address: "a", ranks: 1 }];
        let gang = Gang::new(&gang_nodes, 0, Amounts::ZERO);
        with_pool(compile(&spec, &gang, &Sources::NONE).unwrap(), volumes())
    };
    assert_eq!(launch_spec("command: a").mounts.len(), 1);
    let mounts = launch_spec("{command: a, mounts: [{nfs: 'nas:/x', path: /a/b/c}]}").mounts;
    assert_eq!((mounts.len(), &*mounts[0].target), (1, "/a/b/c"));
}

#[test]
fn new_volume_kinds_require_their_feature_level() {
    let mut cluster = Lab::at_level(feature::JOB_DATA);
    let add_volume = |name: &str, definition: &str| Holder::AddMount {
        workspace: WorkspaceId(0),
        name: name.into(),
        definition: definition.into(),
    };
    let gcs_volume = r#"{"kind":"gcs","source":"sets"}"#;
    let nfs_volume = create(&mut cluster, add_volume("old", r#"{"kind":"nfs","source":"a:/b"}"#));
    let Object::Mount(id) = nfs_volume else { panic!("{nfs_volume:?}") };
    let nfs_with_port = r#"{"kind":"nfs","source":"a:/b","options":{"port":"2050"}}"#;
    for command in [
        add_volume("new", gcs_volume),
        Holder::SetMount(id, gcs_volume.into()),
        add_volume("port", nfs_with_port),
    ] {
        let rejection = refused(&mut cluster, command);
        assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
    }
    let mut newer_cluster = Lab::at_level(feature::POOL_VOLUMES);
    create(&mut newer_cluster, add_volume("new", gcs_volume));
    let rejection = refused(
        &mut newer_cluster,
        add_volume("own", r#"{"kind":"node","source":"n1:/srv/data"}"#),
    );
    assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
}

#[test]
fn bucket_options_wait_for_the_feature_level_and_for_agents_that_apply_them() {
    let add_volume = |definition: &str| Holder::AddMount {
        workspace: WorkspaceId(0),
        name: "sets".into(),
        definition: definition.into(),
    };
    let with_bucket_options = r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    let mut old_cluster = Lab::at_level(feature::PROVISIONING);
    assert_eq!(
        refused(&mut old_cluster, add_volume(with_bucket_options)).code(),
        ErrorCode::FeatureLevelTooLow
    );
    let custom_volume =
        r#"{"kind":"custom","source":"x","options":{"part_size":"1","program":"p"}}"#;
    create(&mut old_cluster, add_volume(custom_volume));

    let mut cluster = Lab::new();
    let workspace = cluster.workspace;
    let pool = cluster.pool;
    let node = cluster.join("n1", 4, &[]);
    create(&mut cluster, add_volume(with_bucket_options));
    let mounts = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    apply_as_admin(
        &mut cluster,
        Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() }),
    );
    let capabilities = [(capability::BUCKET_OPTIONS, None), ("mount.s3", None), ("save", None)];
    report_capabilities(&mut cluster, node, &capabilities[1..]);
    assert!(cluster.state.nodes[node].unwell);
    report_capabilities(&mut cluster, node, &capabilities);
    assert!(!cluster.state.nodes[node].unwell);
}

#[test]
fn unfinished_jobs_follow_a_volume_to_nodes_that_support_its_new_definition() {
    const NFS: &str = r#"{"kind":"nfs","source":"nas:/sets"}"#;
    const S3: &str = r#"{"kind":"s3","source":"sets"}"#;
    const TUNED: &str = r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    for (level, definition, expected_capabilities) in [
        (feature::OPERATIONS, TUNED, "buckets.options mount.nfs mount.s3"),
        (feature::OPERATIONS, S3, "mount.nfs mount.s3"),
        (feature::PROVISIONING, S3, "mount.nfs"),
    ] {
        let mut cluster = Lab::at_level(level);
        let workspace = cluster.workspace;
        let node = cluster.join("n1", 4, &[]);
        cluster.enable(node, "mount.nfs");
        let add_volume =
            Holder::AddMount { workspace, name: "sets".into(), definition: NFS.into() };
        let Object::Mount(id) = create(&mut cluster, add_volume) else { panic!("no volume") };
        let [mounting_job, unrelated_job] = ["sets", "other"].map(|volume| {
            let yaml = format!("name: sets\ncommand: a\nmounts: [{{name: {volume}, path: /a}}]");
            let mut submission = cluster.submission(array(2));
            submission.spec = JobSpec::from_yaml(&yaml).unwrap().to_json().into();
            submission.plan.require("mount.nfs");
            let request = cluster.request();
            let command = JobCommand::Submit(Box::new(submission));
            match cluster.apply(cluster.user(), Some(request), Command::Job(command)).reply {
                Ok(Reply::Job(job)) => job,
                reply => panic!("{reply:?}"),
            }
        });
        let allocation = cluster.place(mounting_job, TaskRange::one(0), &[node]);

        apply_as_admin(&mut cluster, Holder::SetMount(id, definition.into()));
        let required_capabilities =
            |job: JobId| cluster.state.jobs[job].plan.shape.place.needs.clone().unwrap();
        assert_eq!(
            [
                required_capabilities(mounting_job).join(" "),
                required_capabilities(unrelated_job).join(" ")
            ],
            [expected_capabilities, "mount.nfs"]
        );
        let assignments = vec![ShareChoice { node, group: 0, gpus: GpuGrant::NONE }];
        let second_task =
            Placement { job: mounting_job, tasks: vec![TaskRange::one(1)], shares: assignments };
        assert_eq!(cluster.try_place(second_task).is_ok(), level < feature::OPERATIONS);
        cluster.run_to_end(node, allocation, ExitCause::Exited(0));
        assert_eq!(cluster.state.check(), []);
    }
}

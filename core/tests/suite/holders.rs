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
fn apply_as_admin(lab: &mut Lab, command: Holder) -> Reply {
    lab.ok(lab.user(), Command::Holder(command))
}

#[track_caller]
fn refused(lab: &mut Lab, command: Holder) -> Rejection {
    lab.refused(lab.user(), Command::Holder(command))
}

#[track_caller]
fn create(lab: &mut Lab, command: Holder) -> Object {
    match apply_as_admin(lab, command) {
        Reply::Made(object) => object,
        other => panic!("{other:?}"),
    }
}

fn add_pool(lab: &mut Lab, name: &str) -> PoolId {
    match create(lab, Holder::AddPool(name.into(), PoolChange::default())) {
        Object::Pool(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_queue(lab: &mut Lab, name: &str) -> QueueId {
    match create(lab, Holder::AddQueue(name.into(), QueueChange::default())) {
        Object::Queue(id) => id,
        other => panic!("{other:?}"),
    }
}

fn add_workspace(lab: &mut Lab, name: &str) -> WorkspaceId {
    match create(lab, Holder::AddWorkspace(name.into())) {
        Object::Workspace(id) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn names_must_be_valid_and_unique() {
    let mut lab = Lab::new();
    let add: [fn(String) -> Holder; 3] = [
        Holder::AddWorkspace,
        |name| Holder::AddPool(name, PoolChange::default()),
        |name| Holder::AddQueue(name, QueueChange::default()),
    ];
    for add in add {
        apply_as_admin(&mut lab, add("mine".into()));
        let taken = refused(&mut lab, add("mine".into()));
        assert_eq!(taken.code(), ErrorCode::AlreadyExists);
        let invalid = refused(&mut lab, add("Not Legal".into()));
        assert_eq!(invalid.code(), ErrorCode::InvalidArgument);
        assert!(!invalid.to_string().contains("Not Legal"), "hostile text is not repeated");
    }
}

#[test]
fn default_objects_cannot_be_removed() {
    let mut lab = Lab::new();
    for remove in [
        Holder::RemoveWorkspace(lab.workspace),
        Holder::RemovePool(lab.pool),
        Holder::RemoveQueue(lab.queue),
    ] {
        assert_eq!(refused(&mut lab, remove).code(), ErrorCode::InUse);
    }
}

#[test]
fn commands_on_missing_objects_return_not_found() {
    let mut lab = Lab::new();
    let pool = PoolId(404);
    let queue = QueueId(404);
    let set = PoolChange::default();
    for command in [
        Holder::RemoveWorkspace(WorkspaceId(404)),
        Holder::SetPool(pool, set),
        Holder::RemovePool(pool),
        Holder::SetQueue(queue, QueueChange::default()),
        Holder::SetQueue(lab.queue, QueueChange { pools: vec![pool], ..QueueChange::default() }),
        Holder::RemoveQueue(queue),
        Holder::SetLimit(LimitScope::EachOwner(queue), None),
        Holder::SetLimit(LimitScope::Owner(PrincipalId(404)), None),
        Holder::SetLimit(LimitScope::Workspace(WorkspaceId(404)), None),
        Holder::SetSetting("absent".into(), None),
        Holder::SetMount(MountId(404), String::new()),
        Holder::RemoveMount(MountId(404)),
        Holder::SetSetup(pool, None),
    ] {
        let rejection = refused(&mut lab, command.clone());
        assert_eq!(rejection.code(), ErrorCode::NotFound, "{command:?}");
    }
}

#[test]
fn a_workspace_with_volumes_or_jobs_cannot_be_removed() {
    let mut lab = Lab::new();
    let id = add_workspace(&mut lab, "vision");
    let grants = vec![Grant { workspace: Some(id), role: Role::User }];
    let bob = lab.add_user("bob", grants);
    apply_as_admin(
        &mut lab,
        Holder::SetLimit(LimitScope::Workspace(id), Some(HolderLimit::default())),
    );
    let remove = Holder::RemoveWorkspace(id);
    let name = "data".to_string();
    let definition = "nfs".to_string();
    let mount = create(&mut lab, Holder::AddMount { workspace: id, name, definition });
    assert_eq!(refused(&mut lab, remove.clone()).code(), ErrorCode::InUse);
    let Object::Mount(mount) = mount else { panic!("{mount:?}") };
    apply_as_admin(&mut lab, Holder::RemoveMount(mount));
    let home = std::mem::replace(&mut lab.workspace, id);
    let job = lab.submit_as(bob, single());
    lab.workspace = home;
    assert_eq!(refused(&mut lab, remove.clone()).code(), ErrorCode::InUse);
    lab.cancel(job, None);
    assert_eq!(refused(&mut lab, remove.clone()).code(), ErrorCode::InUse, "job is retained");
    lab.wait(limits::ENDED_LIFE_MS + 1);
    apply_as_admin(&mut lab, remove);
    assert_eq!(lab.state.holdings.limits().count(), 0, "its quota is removed too");
    let Actor::User(bob) = bob else { panic!("bob is a user") };
    assert!(lab.state.principals[bob].grants.is_empty(), "its roles are removed too");
}

#[test]
fn a_referenced_pool_cannot_be_removed() {
    let mut lab = Lab::new();
    let pool = add_pool(&mut lab, "gpus");
    let remove = Holder::RemovePool(pool);
    let default = std::mem::replace(&mut lab.pool, pool);
    let node = lab.join("a", 4, &[]);
    lab.pool = default;
    assert!(refused(&mut lab, remove.clone()).to_string().contains("nodes: 1"));
    let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    lab.ok(lab.user(), Command::Node(NodeCommand::Drain { node, plan }));
    lab.ok(lab.user(), Command::Node(NodeCommand::Remove(node)));
    let queue = lab.queue;
    let names = QueueChange { pools: vec![pool], ..QueueChange::default() };
    apply_as_admin(&mut lab, Holder::SetQueue(queue, names));
    assert!(refused(&mut lab, remove.clone()).to_string().contains("queue default refers"));
    apply_as_admin(&mut lab, Holder::SetQueue(queue, QueueChange::default()));
    let mut plan = single();
    plan.any_of = vec![plan.shape.clone()];
    plan.any_of[0].pool = Some(pool);
    let job = lab.submit(plan);
    assert!(refused(&mut lab, remove.clone()).to_string().contains("job 0 refers"));
    lab.cancel(job, None);
    let scope = Scope::Join(pool);
    let life_ms = 60_000;
    let token = TokenId::from_u128(99);
    let secret_sha256 = [0; 32];
    let add = Access::AddToken { token, secret_sha256, scope, life_ms };
    lab.ok(lab.user(), Command::Access(add));
    apply_as_admin(&mut lab, remove);
    assert!(lab.state.tokens.is_empty(), "the pool's join tokens are removed");
}

#[test]
fn a_queue_with_jobs_cannot_be_removed() {
    let mut lab = Lab::new();
    let queue = add_queue(&mut lab, "night");
    for scope in [LimitScope::Queue(queue), LimitScope::EachOwner(queue)] {
        apply_as_admin(&mut lab, Holder::SetLimit(scope, Some(HolderLimit::default())));
    }
    let default = std::mem::replace(&mut lab.queue, queue);
    let job = lab.submit(single());
    lab.queue = default;
    assert_eq!(refused(&mut lab, Holder::RemoveQueue(queue)).code(), ErrorCode::InUse);
    lab.cancel(job, None);
    lab.wait(limits::ENDED_LIFE_MS + 1);
    apply_as_admin(&mut lab, Holder::RemoveQueue(queue));
    assert_eq!(lab.state.holdings.limits().count(), 0);
}

#[test]
fn queue_settings_are_validated() {
    let mut lab = Lab::new();
    let queue = lab.queue;
    let pool = lab.pool;
    let default = QueueChange::default();
    let day_ms = 24 * 3_600_000;
    for bad in [
        QueueChange { priority: 1_001, ..default.clone() },
        QueueChange { job_priority_max: -1_001, ..default.clone() },
        QueueChange { time_limit_max_ms: Some(0), ..default.clone() },
        QueueChange { time_limit_max_ms: Some(u64::MAX), ..default.clone() },
        QueueChange { time_limit_default_ms: Some(0), ..default.clone() },
        QueueChange {
            time_limit_default_ms: Some(day_ms + 1),
            time_limit_max_ms: Some(day_ms),
            ..default.clone()
        },
        QueueChange { pools: vec![pool, pool], ..default.clone() },
    ] {
        for command in
            [Holder::SetQueue(queue, bad.clone()), Holder::AddQueue("new".into(), bad.clone())]
        {
            let rejection = refused(&mut lab, command);
            assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{bad:?}");
        }
    }
    let good = QueueChange {
        priority: -1_000,
        job_priority_max: 1_000,
        time_limit_default_ms: Some(day_ms),
        time_limit_max_ms: Some(day_ms),
        pools: vec![pool],
        ..default
    };
    apply_as_admin(&mut lab, Holder::SetQueue(queue, good.clone()));
    assert_eq!(lab.state.queues[queue].set, good);
}

#[test]
fn the_lease_and_description_of_a_pool_are_validated() {
    let mut lab = Lab::new();
    let set =
        |lease_ms| PoolChange { description: "rack 1".into(), lease_ms, ..PoolChange::default() };
    let pool = lab.pool;
    for bad in [1, 999, 60_001, u64::MAX] {
        let rejection = refused(&mut lab, Holder::SetPool(pool, set(bad)));
        assert_eq!(rejection.code(), ErrorCode::InvalidArgument, "{bad}");
    }
    for good in [0, 1_000, 60_000] {
        apply_as_admin(&mut lab, Holder::SetPool(pool, set(good)));
    }
    assert_eq!(lab.state.lease_ms(pool), 60_000);
    let long_description = PoolChange {
        description: "x".repeat(limits::REASON_BYTES_MAX + 1),
        ..PoolChange::default()
    };
    let rejection = refused(&mut lab, Holder::SetPool(pool, long_description));
    assert_eq!(rejection.code(), ErrorCode::InvalidArgument);
}

#[test]
fn a_quota_applies_to_later_submissions() {
    let mut lab = Lab::new();
    lab.submit(single());
    let one_job = HolderLimit { jobs: Some(1), ..HolderLimit::default() };
    let scope = LimitScope::Owner(lab.admin);
    apply_as_admin(&mut lab, Holder::SetLimit(scope, Some(one_job)));
    let request = lab.request();
    let submit = Command::Job(JobCommand::Submit(Box::new(lab.submission(single()))));
    let full = lab.apply(lab.user(), Some(request), submit.clone()).reply;
    assert_eq!(full.unwrap_err().code(), ErrorCode::LimitReached);
    apply_as_admin(&mut lab, Holder::SetLimit(scope, None));
    assert!(lab.apply(lab.user(), Some(request), submit).reply.is_ok());
}

#[test]
fn settings_and_volume_definitions_have_a_size_limit() {
    let mut lab = Lab::new();
    let workspace = lab.workspace;
    let long = "x".repeat(limits::DEFINITION_BYTES_MAX + 1);
    let setting = |value: &str| Holder::SetSetting("motd".into(), Some(value.into()));
    assert_eq!(refused(&mut lab, setting(&long)).code(), ErrorCode::InvalidArgument);
    apply_as_admin(&mut lab, setting("hello"));
    apply_as_admin(&mut lab, setting("hello again"));
    assert_eq!(lab.state.settings.get(&"motd".into()).map(|value| &**value), Some("hello again"));
    apply_as_admin(&mut lab, Holder::SetSetting("motd".into(), None));
    assert!(lab.state.settings.is_empty());
    let mount = |definition: &str| {
        let name = "data".to_string();
        let definition = definition.to_string();
        Holder::AddMount { workspace, name, definition }
    };
    assert_eq!(refused(&mut lab, mount(&long)).code(), ErrorCode::InvalidArgument);
    let Object::Mount(id) = create(&mut lab, mount("nfs")) else { panic!("a volume") };
    assert_eq!(refused(&mut lab, mount("smb")), Rejection::AlreadyExists(Object::Mount(id)));
    apply_as_admin(&mut lab, Holder::SetMount(id, "smb".into()));
    assert_eq!(&*lab.state.mounts[id].definition, "smb");
    apply_as_admin(&mut lab, Holder::RemoveMount(id));
    assert_eq!(lab.state.workspaces[workspace].holds, 0);
}

/// Reports a node's capabilities, each as a name and the missing prerequisite, if any.
fn report_capabilities(lab: &mut Lab, node: NodeId, reported: &[(&str, Option<&str>)]) {
    let to_capability = |(name, lacks): &(&str, Option<&str>)| Capability {
        name: (*name).into(),
        found: "".into(),
        lacks: lacks.map(Into::into),
    };
    let mut capabilities: Vec<Capability> = reported.iter().map(to_capability).collect();
    capabilities.sort_by(|a, b| a.name.cmp(&b.name));
    let capabilities = Some(capabilities.into());
    let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

#[test]
fn nodes_take_work_only_if_they_can_mount_the_pool_volumes() {
    let mut lab = Lab::new();
    let workspace = lab.workspace;
    let pool = lab.pool;
    let node = lab.join("n1", 4, &[]);
    let add = |source: &str| {
        let definition = format!(r#"{{"kind":"nfs","source":"{source}"}}"#);
        Holder::AddMount { workspace, name: "sets".into(), definition }
    };
    let mount =
        |name: &str, path: &str| PoolMount { workspace, name: name.into(), path: path.into() };
    let set_mounts = |mounts: Vec<PoolMount>| {
        Holder::SetPool(pool, PoolChange { mounts: Some(mounts), ..PoolChange::default() })
    };
    assert!(
        refused(&mut lab, set_mounts(vec![mount("sets", "/data")])).to_string().contains("sets")
    );
    let Object::Mount(volume) = create(&mut lab, add("nas:/sets")) else { panic!("no volume") };
    refused(&mut lab, set_mounts(vec![mount("sets", "data")]));
    refused(&mut lab, set_mounts(vec![mount("sets", "/a"), mount("sets", "/a")]));
    apply_as_admin(&mut lab, set_mounts(vec![mount("sets", "/data")]));
    assert!(lab.state.nodes[node].unwell, "its agent is of an earlier version");
    let capabilities = [("mount.nfs", None), ("save", None)];
    report_capabilities(&mut lab, node, &capabilities);
    assert!(!lab.state.nodes[node].unwell);
    // The volume's server does not respond to this node.
    let volume_check = lab.state.pools[pool].able.clone().unwrap();
    let volume_check = volume_check.iter().find(|name| name.starts_with("volume.")).unwrap();
    report_capabilities(
        &mut lab,
        node,
        &[capabilities[0], capabilities[1], (volume_check, Some("nas:/sets does not answer"))],
    );
    assert!(lab.state.nodes[node].unwell);
    // The volume moves to another server.
    let moved = r#"{"kind":"nfs","source":"other:/sets"}"#;
    apply_as_admin(&mut lab, Holder::SetMount(volume, moved.into()));
    assert!(!lab.state.nodes[node].unwell);
    assert_eq!(lab.state.check(), []);
    // A change from a client that predates pool volumes keeps them.
    apply_as_admin(&mut lab, Holder::SetPool(pool, PoolChange::default()));
    let rejection = refused(&mut lab, Holder::RemoveMount(volume));
    assert!(matches!(rejection, Rejection::InUse(..)), "{rejection}");
    apply_as_admin(&mut lab, set_mounts(Vec::new()));
    apply_as_admin(&mut lab, Holder::RemoveMount(volume));
    assert_eq!((lab.state.pools[pool].able.clone(), lab.state.check()), (None, vec![]));

    let mut older = Lab::at_level(feature::JOB_DATA);
    let pool = older.pool;
    let workspace = older.workspace;
    apply_as_admin(&mut older, add("nas:/sets"));
    let mounts = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    let set = Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() });
    assert!(matches!(refused(&mut older, set), Rejection::FeatureLevelTooLow { .. }));
}

const SSH_VOLUME: &str =
    r#"{"kind":"ssh","source":"a@b:/c","options":{"host_key":"x y"},"secret":"key"}"#;

/// Adds an SSH volume that uses a secret to a workspace, and returns its id.
fn add_ssh_volume(lab: &mut Lab, workspace: WorkspaceId) -> MountId {
    let name = "files".to_string();
    let definition = SSH_VOLUME.to_string();
    let add = Holder::AddMount { workspace, name, definition };
    let Object::Mount(id) = create(lab, add) else { panic!("no volume") };
    id
}

#[test]
fn the_secret_of_a_pool_volume_cannot_be_removed() {
    let mut lab = Lab::new();
    let user = lab.user();
    let workspace = lab.workspace;
    let pool = lab.pool;
    let volume = add_ssh_volume(&mut lab, workspace);
    let mount = |path: &str| PoolMount { workspace, name: "files".into(), path: path.into() };
    let set_mounts = |mounts: Vec<PoolMount>| {
        Holder::SetPool(pool, PoolChange { mounts: Some(mounts), ..PoolChange::default() })
    };
    assert!(
        refused(&mut lab, set_mounts(vec![mount("/data")])).to_string().contains("no secret key")
    );
    let name = "key".to_string();
    let ciphertext = vec![7; 40];
    let put = Access::PutSecret { workspace, name: name.clone(), ciphertext, version: 1 };
    lab.ok(user, Command::Access(put));
    // Mount points must not be nested.
    refused(&mut lab, set_mounts(vec![mount("/data"), mount("/data/own")]));
    apply_as_admin(&mut lab, set_mounts(vec![mount("/data"), mount("/data2")]));
    let drop = || Command::Access(Access::DropSecret { workspace, name: name.clone() });
    assert!(matches!(lab.refused(user, drop()), Rejection::InUse(..)));
    let other = SSH_VOLUME.replace("\"key\"", "\"none\"");
    refused(&mut lab, Holder::SetMount(volume, other.clone()));
    apply_as_admin(&mut lab, set_mounts(Vec::new()));
    lab.ok(user, drop());
    apply_as_admin(&mut lab, Holder::SetMount(volume, other));
}

/// A node names a volume's capability by the definition that a job gets, and the pool by the stored
/// definition. The two names must match.
#[test]
fn a_pool_volume_has_the_same_capability_name_in_all_workspaces() {
    let mut lab = Lab::new();
    let user = lab.user();
    let pool = lab.pool;
    let own = lab.workspace;
    let Object::Workspace(team) = create(&mut lab, Holder::AddWorkspace("team".into())) else {
        panic!("no workspace")
    };
    for workspace in [own, team] {
        let name = "key".to_string();
        let ciphertext = vec![7; 40];
        lab.ok(
            user,
            Command::Access(Access::PutSecret { workspace, name, ciphertext, version: 1 }),
        );
        add_ssh_volume(&mut lab, workspace);
    }
    let mounts =
        Some(vec![PoolMount { workspace: team, name: "files".into(), path: "/a/b".into() }]);
    apply_as_admin(&mut lab, Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() }));
    let required = lab.state.pools[pool].able.clone().unwrap();
    for workspace in [own, team] {
        let volumes = pool_volumes(&lab.state, pool, workspace);
        assert!(required.contains(volumes[0].1.answers.as_ref().unwrap()), "{volumes:?}");
    }
    // The key of another workspace may be wrong.
    let own_check = volume(&lab.state, own, "files").unwrap().answers.unwrap();
    assert!(!required.contains(&own_check));

    // A job's own mount at, below or above the path replaces the pool's volume.
    let volumes = || pool_volumes(&lab.state, pool, own);
    let is_mounted_with = |path: &str| is_beside(&volumes()[0].1, [path].into_iter());
    for (path, is_mounted) in
        [("/a", false), ("/a/b/", false), ("/a/b/c", false), ("/a/bc", true), ("a/b", true)]
    {
        assert_eq!(is_mounted_with(path), is_mounted, "{path}");
    }
    let launch = |yaml: &str| {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let node = [GangNode { group: 0, address: "a", ranks: 1 }];
        let gang = Gang::new(&node, 0, Amounts::ZERO);
        with_pool(compile(&spec, &gang, &Sources::NONE).unwrap(), volumes())
    };
    assert_eq!(launch("command: a").mounts.len(), 1);
    let own = launch("{command: a, mounts: [{nfs: 'nas:/x', path: /a/b/c}]}").mounts;
    assert_eq!((own.len(), &*own[0].target), (1, "/a/b/c"));
}

#[test]
fn new_volume_kinds_require_their_feature_level() {
    let mut lab = Lab::at_level(feature::JOB_DATA);
    let add = |name: &str, definition: &str| Holder::AddMount {
        workspace: WorkspaceId(0),
        name: name.into(),
        definition: definition.into(),
    };
    let cloud = r#"{"kind":"gcs","source":"sets"}"#;
    let old = create(&mut lab, add("old", r#"{"kind":"nfs","source":"a:/b"}"#));
    let Object::Mount(id) = old else { panic!("{old:?}") };
    let port = r#"{"kind":"nfs","source":"a:/b","options":{"port":"2050"}}"#;
    for command in [add("new", cloud), Holder::SetMount(id, cloud.into()), add("port", port)] {
        let rejection = refused(&mut lab, command);
        assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
    }
    let mut later = Lab::at_level(feature::POOL_VOLUMES);
    create(&mut later, add("new", cloud));
    let rejection = refused(&mut later, add("own", r#"{"kind":"node","source":"n1:/srv/data"}"#));
    assert_eq!(rejection.code(), ErrorCode::FeatureLevelTooLow, "{rejection:?}");
}

#[test]
fn bucket_options_wait_for_the_feature_level_and_for_agents_that_apply_them() {
    let add = |definition: &str| Holder::AddMount {
        workspace: WorkspaceId(0),
        name: "sets".into(),
        definition: definition.into(),
    };
    let tuned = r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    let mut older = Lab::at_level(feature::PROVISIONING);
    assert_eq!(refused(&mut older, add(tuned)).code(), ErrorCode::FeatureLevelTooLow);
    let custom = r#"{"kind":"custom","source":"x","options":{"part_size":"1","program":"p"}}"#;
    create(&mut older, add(custom));

    let mut lab = Lab::new();
    let workspace = lab.workspace;
    let pool = lab.pool;
    let node = lab.join("n1", 4, &[]);
    create(&mut lab, add(tuned));
    let mounts = Some(vec![PoolMount { workspace, name: "sets".into(), path: "/data".into() }]);
    apply_as_admin(&mut lab, Holder::SetPool(pool, PoolChange { mounts, ..PoolChange::default() }));
    let capabilities = [(capability::BUCKET_OPTIONS, None), ("mount.s3", None), ("save", None)];
    report_capabilities(&mut lab, node, &capabilities[1..]);
    assert!(lab.state.nodes[node].unwell);
    report_capabilities(&mut lab, node, &capabilities);
    assert!(!lab.state.nodes[node].unwell);
}

#[test]
fn unfinished_jobs_follow_a_volume_to_nodes_that_support_its_new_definition() {
    const NFS: &str = r#"{"kind":"nfs","source":"nas:/sets"}"#;
    const S3: &str = r#"{"kind":"s3","source":"sets"}"#;
    const TUNED: &str = r#"{"kind":"s3","source":"sets","options":{"part_size":"64MiB"}}"#;
    for (level, definition, expected) in [
        (feature::OPERATIONS, TUNED, "buckets.options mount.nfs mount.s3"),
        (feature::OPERATIONS, S3, "mount.nfs mount.s3"),
        (feature::PROVISIONING, S3, "mount.nfs"),
    ] {
        let mut lab = Lab::at_level(level);
        let workspace = lab.workspace;
        let node = lab.join("n1", 4, &[]);
        lab.enable(node, "mount.nfs");
        let add = Holder::AddMount { workspace, name: "sets".into(), definition: NFS.into() };
        let Object::Mount(id) = create(&mut lab, add) else { panic!("no volume") };
        let [sweep, other] = ["sets", "other"].map(|volume| {
            let yaml = format!("name: sets\ncommand: a\nmounts: [{{name: {volume}, path: /a}}]");
            let mut submit = lab.submission(array(2));
            submit.spec = JobSpec::from_yaml(&yaml).unwrap().to_json().into();
            submit.plan.require("mount.nfs");
            let request = lab.request();
            let command = JobCommand::Submit(Box::new(submit));
            match lab.apply(lab.user(), Some(request), Command::Job(command)).reply {
                Ok(Reply::Job(job)) => job,
                reply => panic!("{reply:?}"),
            }
        });
        let running = lab.place(sweep, TaskRange::one(0), &[node]);

        apply_as_admin(&mut lab, Holder::SetMount(id, definition.into()));
        let needs = |job: JobId| lab.state.jobs[job].plan.shape.place.needs.clone().unwrap();
        assert_eq!([needs(sweep).join(" "), needs(other).join(" ")], [expected, "mount.nfs"]);
        let shares = vec![ShareChoice { node, group: 0, gpus: GpuGrant::NONE }];
        let second = Placement { job: sweep, tasks: vec![TaskRange::one(1)], shares };
        assert_eq!(lab.try_place(second).is_ok(), level < feature::OPERATIONS);
        lab.run_to_end(node, running, ExitCause::Exited(0));
        assert_eq!(lab.state.check(), []);
    }
}

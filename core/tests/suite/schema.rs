//! The state hashes that coordinators compare must change only with the feature level; otherwise
//! coordinators of different versions would fail the consistency check. A small sample state is
//! hashed slice by slice, and compared with the hashes recorded for its schema (docs/adr/0014).
//!
//! `UPDATE=1` records a schema that has no file yet. It never changes an existing file.

// These tests read files and one environment variable; core itself may not.
#![allow(clippy::disallowed_methods)]

use crate::support::*;
use std::path::PathBuf;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::*;
use yard_common::image::Digest;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::CodeRef;
use yard_core::job::{CheckpointPolicy, IsolationClass, JobPlan, RequiredPaths, Sizing};
use yard_core::locality::{LocalityKey, LocalityKeys};
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::provision::*;
use yard_core::state::{Schema, State, slice_name};

/// A state with a record of every kind. A type without a record is not hashed, so a change to it
/// would go undetected.
fn sample_state(level: FeatureLevel) -> State {
    let mut lab = Lab::at_level(level);
    let voters = [MemberId(1), MemberId(2)].into();
    let joint = Some([MemberId(1)].into());
    lab.ok(Actor::Leader, Command::Cluster(Cluster::Members { voters, joint }));
    add_pools_and_queues(&mut lab);
    if level >= feature::POOL_VOLUMES {
        add_pool_volumes(&mut lab);
    }
    add_jobs(&mut lab);
    if level >= feature::CAPABILITIES {
        add_capabilities(&mut lab);
    }
    if level >= feature::JOB_DATA {
        let code = CodeRef { tree: [8; 32], bytes: 9, files: 1, revision: None };
        lab.submit(JobPlan { code: Some(Box::new(code)), ..single() });
    }
    if level >= feature::FILE_SERVERS {
        let keys = LocalityKeys {
            inputs: vec![LocalityKey(3)],
            packages: Some(LocalityKey(4)),
            image: None,
        };
        lab.submit(JobPlan { locality: Some(keys.into()), ..single() });
    }
    if level >= feature::RECOVERY {
        add_arbiters(&mut lab);
        add_checkpoints(&mut lab);
        let node = lab.join("spot", 4, &[]);
        let kind = NoticeKind::Down;
        let plan = Some(NoticePlan { kind, name: "Reboot".into(), in_ms: 90_000, lead_ms: 9 });
        lab.ok(Actor::Node(node), Command::Node(NodeCommand::Notice { node, plan }));
        add_repairs(&mut lab);
    }
    if level >= feature::IMAGES {
        add_images(&mut lab);
    }
    add_users_and_tokens(&mut lab);
    if level >= feature::PROVISIONING {
        add_managed_pools(&mut lab);
    }
    if level >= feature::PORTAL {
        crate::portal::populate(&mut lab);
    }
    if level >= feature::SHARING {
        crate::sharing::populate(&mut lab);
    }
    // Tick until the incremental digest has covered the whole state.
    for _ in 0..50 {
        lab.wait(100);
    }
    lab.state
}

/// A spot pool with an error, a back-off, and machines that drain, are lost and are deleted.
fn add_managed_pools(lab: &mut Lab) {
    let provider = lab.add_provider("cloud");
    let host = "h".into();
    let version = "1".into();
    let driver = "qemu".into();
    let account = "a".into();
    let instance = Instance { host, version, driver, account };
    lab.provision(ProvisionCommand::SetInstance(provider, Some(instance)));
    let fallback =
        (lab.state.feature_level >= yard_core::feature::PORTAL).then_some(Capacity::Dedicated);
    let settings =
        Provisioning { capacity: Capacity::Spot, fallback, ..machines::provisioning(provider) };
    let pool = lab.add_managed_pool("spot", settings);
    let capacity_order = Some(CapacityOrder::SpotFirst);
    let set = QueueChange { capacity_order, ..QueueChange::default() };
    lab.ok(lab.user(), Command::Holder(Holder::AddQueue("cheap".into(), set)));
    let ids = lab.order_machines(pool, 4);
    let nodes = [0, 1, 2].map(|index| lab.boot_machine(ids[index], 1));
    lab.ok(Actor::Leader, Command::Cluster(Cluster::CallRoll { after: 1 }));
    let reason = Reason::Unhealthy;
    let running = RunningJobs::Terminate;
    lab.provision(ProvisionCommand::Drain { machine: ids[0], reason, running });
    lab.evacuate(ids[0], Some(Unsaved { bytes: 9, jobs: vec![JobId(0)], why: "full".into() }));
    lab.observe(ids[0], |name| Observation::BootLog(name, "panic".into()));
    let promises = lab.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let job = lab.submit(single());
    lab.place(job, TaskRange::one(0), &[nodes[1]]);
    lab.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    lab.lose(nodes[1]);
    lab.observe(ids[2], |machine| Observation::Stopped { machine, reclaimed: true });
    lab.observe(ids[2], Observation::Deleted);
    let error = ProviderError { kind: ErrorKind::Capacity, message: "none".into() };
    lab.observe(ids[3], |name| Observation::CreateFailed(name, error));
    if lab.state.feature_level >= feature::BUDGETS {
        lab.wait(10);
        let key = BudgetKey { scope: BudgetScope::Pool(pool), period: BudgetPeriod::Month };
        let webhook = Some("ops".into());
        let budget =
            BudgetSettings { limit_micros: 1, warn_percent: 80, stops_jobs: false, webhook };
        lab.ok(lab.user(), Command::Provision(ProvisionCommand::SetBudget(key, Some(budget))));
    }
}

/// A gang with a spare that has lost a node, and one that waits for its repair.
fn add_repairs(lab: &mut Lab) {
    let nodes = ["r0", "r1", "r2"].map(|name| lab.join(name, 4, &[]));
    let sizing = Some(Sizing { group: 0, spares: 1, regrow_after_ms: 9 });
    let promises = lab.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let [first, _] = [0, 1].map(|_| {
        let job = lab.submit(JobPlan { sizing, ..gang(3, 1) });
        lab.place(job, TaskRange::one(0), &nodes)
    });
    lab.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    lab.lose(nodes[0]);
    lab.reap(nodes[1], first);
}

/// Values derived from volume definitions are stored too, so cover each kind of option, and a
/// secret.
fn add_pool_volumes(lab: &mut Lab) {
    let user = lab.user();
    let workspace = lab.workspace;
    let name = "ssh-key".to_string();
    let ciphertext = vec![7; 40];
    lab.ok(user, Command::Access(Access::PutSecret { workspace, name, ciphertext, version: 1 }));
    let volumes = [
        ("files", r#"{"kind":"ssh","source":"a@b:/c","options":{"port":"22"},"secret":"ssh-key"}"#),
        ("local", r#"{"kind":"local","source":"/sets"}"#),
        ("own", r#"{"kind":"custom","source":"x","options":{"cache":"/c","program":"juicefs"}}"#),
        (
            "sets",
            r#"{"kind":"nfs","source":"nas:/sets","options":{"version":"4.2"},"read_only":true}"#,
        ),
    ];
    let mut mounts = Vec::new();
    for (name, definition) in volumes {
        let name = name.to_string();
        let definition = definition.to_string();
        mounts.push(PoolMount { workspace, name: name.clone(), path: format!("/data/{name}") });
        lab.ok(user, Command::Holder(Holder::AddMount { workspace, name, definition }));
    }
    let set = PoolChange { mounts: Some(mounts), ..PoolChange::default() };
    let Reply::Made(Object::Pool(pool)) =
        lab.ok(user, Command::Holder(Holder::AddPool("files".into(), set)))
    else {
        panic!("no pool")
    };
    assert_eq!(lab.state.pools[pool].able.as_ref().map(Vec::len), Some(8));
    // An attempt in the pool, whose writes must be saved.
    let home = std::mem::replace(&mut lab.pool, pool);
    let node = lab.join("d", 4, &[]);
    lab.pool = home;
    let reported = ["mount.custom.juicefs", "mount.local", "mount.nfs", "mount.ssh", "save"];
    let reported =
        reported.map(|name| Capability { name: name.into(), found: "".into(), lacks: None });
    let inventory =
        Inventory { capabilities: Some(reported.into()), ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    assert_eq!(lab.state.allocations[allocation].saves, Some(true));
}

fn add_arbiters(lab: &mut Lab) {
    let fence_ms = Some(20_000);
    let isolation = Some(IsolationClass::Tolerant);
    let set = PoolChange { fence_ms, isolation, ..PoolChange::default() };
    lab.ok(lab.user(), Command::Holder(Holder::AddPool("patient".into(), set)));
    let node = lab.join("arbiter", 4, &[]);
    let reported = [capability::FENCING, capability::GANG];
    let reported =
        reported.map(|name| Capability { name: name.into(), found: "7101".into(), lacks: None });
    let inventory =
        Inventory { capabilities: Some(reported.into()), ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    lab.ok(Actor::Leader, Command::Cluster(Cluster::CallRoll { after: 0 }));
    assert_eq!(*lab.state.rolls.present, [node]);
}

fn add_users_and_tokens(lab: &mut Lab) {
    let user = lab.user();
    let workspace = lab.workspace;
    let grant = Grant { workspace: Some(workspace), role: Role::User };
    lab.add_user("ann", vec![grant]);
    let secret_sha256 = [5; 32];
    let life_ms = 60_000;
    let add = |number, scope| {
        let token = TokenId::from_u128(number);
        Command::Access(Access::AddToken { token, secret_sha256, scope, life_ms })
    };
    lab.ok(user, add(90, Scope::Login(PrincipalId(1))));
    lab.ok(user, add(91, Scope::Member));
    let join = Access::JoinMember {
        token: TokenId::from_u128(91),
        secret_sha256,
        key_sha256: [6; 32],
        address: "c:7100".into(),
        level_max: lab.state.feature_level,
    };
    lab.ok(Actor::Bearer, Command::Access(join));
    for command in [
        Access::Revoke { serial: vec![1, 2], reason: "lost".into(), expires_wall_ms: u64::MAX },
        Access::PutSecret { workspace, name: "key".into(), ciphertext: vec![7; 40], version: 1 },
    ] {
        lab.ok(user, Command::Access(command));
    }
}

fn add_pools_and_queues(lab: &mut Lab) {
    let user = lab.user();
    let queue = lab.queue;
    let variables = vec![("A".to_string(), "b".to_string())];
    let setup = Setup { command: "true".into(), variables, timeout_ms: 60_000 };
    let limit = HolderLimit { jobs: Some(100), ..HolderLimit::default() };
    for command in [
        Holder::AddPool("h100".into(), PoolChange::default()),
        Holder::AddQueue("night".into(), QueueChange::default()),
        Holder::SetSetting("a".into(), Some("b".into())),
        Holder::SetLimit(LimitScope::Queue(queue), Some(limit)),
        Holder::AddMount { workspace: lab.workspace, name: "data".into(), definition: "{}".into() },
        Holder::SetSetup(PoolId(lab.pool.0 + 1), Some(setup)),
    ] {
        lab.ok(user, Command::Holder(command));
    }
}

fn add_jobs(lab: &mut Lab) {
    let a = lab.join("a", 4, &["H100", "H100"]);
    let b = lab.join("b", 4, &[]);
    let done = lab.submit(single());
    let allocation = lab.place(done, TaskRange::one(0), &[a]);
    lab.run_to_end(a, allocation, ExitCause::Exited(0));
    let failed = lab.submit(single());
    let allocation = lab.place(failed, TaskRange::one(0), &[b]);
    lab.run_to_end(b, allocation, ExitCause::Exited(3));
    let running = lab.submit(gang(2, 1));
    let allocation = lab.place(running, TaskRange::one(0), &[a, b]);
    lab.report(a, allocation, ReportKind::Ready);
    let long = lab.submit(array(7));
    let trained = lab.submit(with_gpus(1));
    let share = ShareChoice { node: a, group: 0, gpus: devices([0]) };
    let placement = Placement { job: trained, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    let allocation = lab.try_place(placement).unwrap();
    lab.wait(3_600_000);
    lab.run_to_end(a, allocation, ExitCause::Exited(0));
    let mut waits = single();
    waits.after.any = vec![running];
    lab.submit(waits);
    if lab.state.feature_level >= feature::REQUIRED_PATHS {
        let needs = RequiredPaths { workdir: Some("/share".into()), program: None, inputs: None };
        let lost = lab.submit(JobPlan { needs: Some(needs), ..single() });
        let allocation = lab.place(lost, TaskRange::one(0), &[a]);
        lab.run_to_end(a, allocation, ExitCause::PrepareFailed(PrepareStep::Workdir));
    }
    let promise = Promise { job: long, task: 0, nodes: vec![a], from_ms: 9_000 };
    let plan = Plan { promises: vec![promise], ..Plan::default() };
    lab.ok(Actor::Leader, Command::Plan(plan));
    let mut named = lab.submission(single());
    named.experiment = Some("sweep".into());
    let request = lab.request();
    let command = Command::Job(JobCommand::Submit(Box::new(named)));
    assert!(lab.apply(lab.user(), Some(request), command).reply.is_ok());
    lab.wait(5_000);
    let plan = DrainPlan { in_ms: 60_000, deadline_ms: Some(60_000), reason: "disk".into() };
    lab.ok(lab.user(), Command::Node(NodeCommand::Drain { node: b, plan }));
}

/// A job that has reported a checkpoint, and whose stop waits for another until a deadline.
fn add_checkpoints(lab: &mut Lab) {
    let node = lab.join("saves", 4, &[]);
    lab.enable(node, capability::CHECKPOINT);
    let policy = CheckpointPolicy { notice_ms: 120_000, max_grace_ms: 600_000 };
    let job = lab.submit(JobPlan { checkpoint: Some(policy), ..single() });
    // Each plan replaces the promises of the one before.
    let promises = lab.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    lab.start(node, allocation, 1);
    lab.report(node, allocation, checkpoint(9, false));
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::GoesDown { node, for_ms: 200_000 }));
}

fn add_images(lab: &mut Lab) {
    let node = lab.join("images", 4, &[]);
    lab.enable(node, capability::IMAGE);
    let keys = LocalityKeys { image: Some(LocalityKey(5)), ..LocalityKeys::default() };
    let mut plan = JobPlan { locality: Some(keys.into()), ..single() };
    plan.shape.place.needs = Some(vec![capability::IMAGE.into()]);
    let job = lab.submit(plan);
    let promises = lab.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    let pin = NodeCommand::PinImage { node, allocation, digest: Digest([7; 32]) };
    lab.ok(Actor::Node(node), Command::Node(pin));
    let image = Some("a:1".into());
    let preload = Some(vec!["b:2".into()]);
    let pool =
        Holder::AddPool("images".into(), PoolChange { image, preload, ..PoolChange::default() });
    lab.ok(lab.user(), Command::Holder(pool));
    let login = Access::PutRegistryLogin { host: "r.io".into(), ciphertext: vec![1], version: 1 };
    lab.ok(lab.user(), Command::Access(login));
}

fn add_capabilities(lab: &mut Lab) {
    let node = lab.join("c", 4, &[]);
    let image = Capability { name: "image".into(), found: "6.8".into(), lacks: Some("no".into()) };
    let capabilities = Some([image].into());
    let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    let mut needs_image = single();
    needs_image.shape.place.needs = Some(vec!["image".into()]);
    lab.submit(needs_image);
}

/// The hashes of the sample state at `level`, one line per slice.
fn render_hashes(level: FeatureLevel) -> String {
    let state = sample_state(level);
    let Schema { number, slices } = state.schema();
    let line = |slice| format!("{:016x} {}\n", state.slice_hash(slice), slice_name(slice));
    format!("schema {number}\n") + &(0..slices).map(line).collect::<String>()
}

#[test]
fn slice_hashes_match_the_recorded_schemas() {
    for level in (0..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
        compare_at(level);
    }
}

fn compare_at(level: FeatureLevel) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/schema");
    let file = directory.join(format!("{}.txt", Schema::of(level).number));
    let actual = render_hashes(level);
    if std::env::var_os("UPDATE").is_some() && !file.exists() {
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(&file, &actual).unwrap();
    }
    let recorded = std::fs::read_to_string(&file).unwrap_or_default();
    let first_difference =
        recorded.lines().zip(actual.lines()).find(|(recorded, actual)| recorded != actual);
    assert!(
        recorded == actual,
        "coordinators of this version and the previous one would fail the consistency check: \
         {first_difference:?} in {}. Add a schema for a new feature level, or record the \
         unreleased schema again: docs/adr/0014",
        file.display()
    );
}

#[test]
fn the_sample_state_fills_every_slice_but_the_incarnation() {
    let state = sample_state(FEATURE_LEVEL_MAX);
    let empty = State::default();
    let empty_slices = (64..state.schema().slices)
        .filter(|slice| state.slice_hash(*slice) == empty.slice_hash(*slice));
    let empty_slices: Vec<String> = empty_slices.map(slice_name).collect();
    assert_eq!(empty_slices.join(" "), "incarnation");
}

//! The state hashes that coordinators compare must change only with the feature level; otherwise
//! coordinators of different versions would fail the consistency check. The state is hashed in
//! parts called *slices*, and a *schema* defines the slices of a feature level
//! (docs/adr/upgrades.md). These tests hash a small sample state, and compare the result with the
//! hashes recorded for its schema in `tests/schema/`.
//!
//! With the environment variable `UPDATE=1`, the tests write the file of a schema that has none
//! yet. They never change an existing file.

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
use yard_core::job::{CheckpointPolicy, CompiledJob, GangSizing, IsolationClass, RequiredPaths};
use yard_core::locality::{LocalityKey, LocalityKeys};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::provision::*;
use yard_core::state::{HashSchema, State, slice_name};

/// A state with a record of every kind. Add a record for each new type: the hashes detect changes
/// only in the types that have a record here.
fn sample_state(level: FeatureLevel) -> State {
    let mut cluster = TestCluster::at_level(level);
    let voters = [MemberId(1), MemberId(2)].into();
    let new_voters = Some([MemberId(1)].into());
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::SetVoters { voters, new_voters }),
    );
    if level >= feature::VERIFIED_RESULTS {
        add_rejections(&mut cluster);
    }
    add_pools_and_queues(&mut cluster);
    if level >= feature::replay::POOL_VOLUMES {
        add_pool_volumes(&mut cluster);
    }
    add_jobs(&mut cluster);
    if level >= feature::replay::CAPABILITIES {
        add_capabilities(&mut cluster);
    }
    if level >= feature::replay::JOB_DATA {
        let code =
            CodeRef { manifest_sha256: [8; 32], total_bytes: 9, file_count: 1, revision: None };
        cluster.submit(CompiledJob { code: Some(Box::new(code)), ..single_task_job() });
    }
    if level >= feature::replay::FILE_SERVERS {
        let keys = LocalityKeys {
            inputs: vec![LocalityKey(3)],
            packages: Some(LocalityKey(4)),
            image: None,
        };
        cluster.submit(CompiledJob { locality: Some(keys.into()), ..single_task_job() });
    }
    if level >= feature::replay::RECOVERY {
        add_arbiters(&mut cluster);
        add_checkpoints(&mut cluster);
        let node = cluster.join_node("spot", NODE_CPU_COUNT, NO_GPUS);
        let kind = NoticeKind::Down;
        let notice = Some(NoticeReport {
            kind,
            name: "Reboot".into(),
            starts_in_ms: 90_000,
            drain_lead_ms: 9,
        });
        cluster.apply_ok(Actor::Node(node), Command::Node(NodeCommand::SetNotice { node, notice }));
        add_repairs(&mut cluster);
    }
    if level >= feature::replay::IMAGES {
        add_images(&mut cluster);
    }
    add_users_and_tokens(&mut cluster);
    if level >= feature::replay::PROVISIONING {
        add_managed_pools(&mut cluster);
    }
    add_records_of_other_suites(&mut cluster, level);
    add_checkpoint_catalog_fields(&mut cluster);
    complete_digest(&mut cluster);
    cluster.state
}

/// Adds a rejected command and a rejected placement to the running hash.
fn add_rejections(cluster: &mut TestCluster) {
    let remove_default_queue = Command::Config(ConfigCommand::RemoveQueue(QueueId(0)));
    cluster.apply_refused(cluster.admin_actor(), remove_default_queue);
    let placement = Placement { job: JobId(u64::MAX), tasks: Vec::new(), assignments: Vec::new() };
    assert!(cluster.try_place(placement).is_err());
}

fn add_records_of_other_suites(cluster: &mut TestCluster, level: FeatureLevel) {
    if level >= feature::replay::PORTAL {
        crate::portal::add_sample_records(cluster);
    }
    if level >= feature::replay::SHARING {
        crate::sharing::add_sample_records(cluster);
    }
    if level >= feature::replay::MANAGED_STORAGE {
        crate::managed_checkpoints::add_sample_records(cluster);
    }
    if level >= feature::replay::EXPERIMENTS {
        crate::searches::add_sample_records(cluster);
    }
    if level >= feature::replay::AUTO_RESUME {
        crate::auto_resume::add_sample_records(cluster);
    }
    if level >= feature::replay::GUARANTEES {
        crate::guarantees::add_sample_records(cluster);
    }
    if level >= feature::replay::PERSONAL_SECRETS {
        crate::personal_secrets::add_sample_records(cluster);
    }
    if level >= feature::VERIFIED_RESULTS {
        let holds = current_holds(cluster);
        crate::named_data::add_sample_records(cluster);
        crate::kept_jobs::add_sample_records(cluster);
        crate::copy_wait::add_sample_records(cluster);
        crate::chained_outputs::add_sample_records(cluster);
        // The placements' plans have replaced the holds, so restore them.
        cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    }
}

/// Adds a snapshot, and sets the fields of a restore directly. A restore would set them too, but
/// would also remove other sample records.
fn add_checkpoint_catalog_fields(cluster: &mut TestCluster) {
    if cluster.state.feature_level >= feature::replay::SNAPSHOTS {
        crate::managed_checkpoints::add_snapshot_records(cluster);
    }
    let state = &mut cluster.state;
    if state.feature_level >= feature::replay::SURVIVING_CHECKPOINTS {
        let catalog = &mut state.checkpoints;
        catalog.survivor_search = Some(yard_core::checkpoints::SurvivorSearch::Finished);
        let task = *catalog.tasks.first().unwrap().0;
        catalog.tasks.get_mut(&task).unwrap().known_number = Some(1);
    }
}

/// The state contains a digest of its own records, and each tick hashes a few more records into it.
/// This function applies enough ticks for the digest to cover all records.
fn complete_digest(cluster: &mut TestCluster) {
    for _ in 0..50 {
        cluster.advance_time(100);
    }
}

/// Adds a spot pool with an error and a back-off, and machines that are draining, lost and deleted.
fn add_managed_pools(cluster: &mut TestCluster) {
    let provider = cluster.add_provider("cloud");
    let host = "h".into();
    let version = "1".into();
    let driver = "qemu".into();
    let account = "a".into();
    let instance =
        ServiceInstance { host, version, driver_or_issuer: driver, account_or_url: account };
    cluster.apply_provision_command(ProvisionCommand::SetInstance(provider, Some(instance)));
    let fallback_capacity_type =
        (cluster.state.feature_level >= feature::replay::PORTAL).then_some(CapacityType::Dedicated);
    let settings = ProvisioningSettings {
        capacity_type: CapacityType::Spot,
        fallback_capacity_type,
        ..machines::default_provisioning_settings(provider)
    };
    let pool = cluster.add_managed_pool("spot", settings);
    let capacity_order = Some(CapacityOrder::SpotFirst);
    let queue_config = QueueConfig { capacity_order, ..QueueConfig::default() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::AddQueue("cheap".into(), queue_config)),
    );
    let machine_ids = cluster.order_machines(pool, 4);
    let nodes =
        [0, 1, 2].map(|index| cluster.boot_machine(machine_ids[index], /* gpu_count */ 1));
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::RotateArbiters { persisted_set_number: 1 }),
    );
    let reason = RebootOrRemovalReason::Unhealthy;
    let drain_policy = DrainPolicy::Terminate;
    cluster.apply_provision_command(ProvisionCommand::Drain {
        machine: machine_ids[0],
        reason,
        drain_policy,
    });
    cluster.report_evacuation(
        machine_ids[0],
        Some(UnsavedData { bytes: 9, jobs: vec![JobId(0)], reason: "full".into() }),
    );
    cluster.report_observation(machine_ids[0], |name| Observation::BootLog(name, "panic".into()));
    let holds = current_holds(cluster);
    let job = cluster.submit(single_task_job());
    cluster.place(job, TaskRange::one(0), &[nodes[1]]);
    // The placement's plan has replaced the holds, so restore them.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    cluster.mark_lost(nodes[1]);
    cluster.report_observation(machine_ids[2], |machine| Observation::Stopped {
        machine,
        was_reclaimed: true,
    });
    cluster.report_observation(machine_ids[2], Observation::Deleted);
    let error = ProviderError { kind: ProviderFailureKind::Capacity, message: "none".into() };
    cluster.report_observation(machine_ids[3], |name| Observation::CreateFailed(name, error));
    if cluster.state.feature_level >= feature::replay::BUDGETS {
        cluster.advance_time(10);
        let key = BudgetKey { scope: BudgetScope::Pool(pool), period: BudgetPeriod::Month };
        let webhook = Some("ops".into());
        let budget =
            BudgetSettings { limit_micros: 1, warn_percent: 80, stops_jobs: false, webhook };
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Provision(ProvisionCommand::SetBudget(key, Some(budget))),
        );
    }
}

/// The scheduler's holds for pending tasks. Each plan replaces all holds, so a test that places a
/// job reads them first, and restores them with another plan afterwards.
fn current_holds(cluster: &TestCluster) -> Vec<SchedulerHold> {
    cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect()
}

/// Places two gangs on the same three nodes, one of which is a spare. Then marks node `r0` as
/// `Lost`. Node `r1` reports only the first gang as reaped, so the two gangs are in different
/// stages of their repair.
fn add_repairs(cluster: &mut TestCluster) {
    let nodes = ["r0", "r1", "r2"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let sizing = Some(GangSizing { group_index: 0, spare_count: 1, regrow_after_ms: 9 });
    let holds = current_holds(cluster);
    let [first_allocation, _] = [0, 1].map(|_| {
        let job = cluster.submit(CompiledJob { sizing, ..gang_of(3, 1) });
        cluster.place(job, TaskRange::one(0), &nodes)
    });
    // The placements' plans have replaced the holds, so restore them.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    cluster.mark_lost(nodes[0]);
    cluster.report_reaped(nodes[1], first_allocation);
}

/// Adds a pool with volumes, and an attempt in it. The state also stores values that are derived
/// from volume definitions, so the definitions cover each kind of option, and a secret.
fn add_pool_volumes(cluster: &mut TestCluster) {
    let admin = cluster.admin_actor();
    let workspace = cluster.workspace;
    let name = "ssh-key".to_string();
    let ciphertext = vec![7; 40];
    cluster.apply_ok(
        admin,
        Command::Access(AccessCommand::PutSecret { workspace, name, ciphertext, version: 1 }),
    );
    let volumes = [
        ("files", r#"{"kind":"ssh","source":"a@b:/c","options":{"port":"22"},"secret":"ssh-key"}"#),
        ("local", r#"{"kind":"local","source":"/sets"}"#),
        ("own", r#"{"kind":"custom","source":"x","options":{"cache":"/c","program":"juicefs"}}"#),
        (
            "sets",
            r#"{"kind":"nfs","source":"nas:/sets","options":{"version":"4.2"},"read_only":true}"#,
        ),
    ];
    let mut pool_volumes = Vec::new();
    for (name, definition) in volumes {
        let name = name.to_string();
        let definition = definition.to_string();
        pool_volumes.push(PoolMount {
            workspace,
            name: name.clone(),
            path: format!("/data/{name}"),
        });
        cluster.apply_ok(
            admin,
            Command::Config(ConfigCommand::AddVolume { workspace, name, definition }),
        );
    }
    let pool_config = PoolConfig { volumes: Some(pool_volumes), ..PoolConfig::default() };
    let Reply::Created(Object::Pool(pool)) = cluster
        .apply_ok(admin, Command::Config(ConfigCommand::AddPool("files".into(), pool_config)))
    else {
        panic!("no pool")
    };
    // The pool's volumes require 8 capabilities: the 5 that the node reports below, and for each of
    // the 3 volumes with a server, one that says that the server is reachable.
    assert_eq!(cluster.state.pools[pool].required_capabilities.as_ref().map(Vec::len), Some(8));
    // Start an attempt in the pool. It must flush its writes to the volumes before it finishes
    // (`saves_results`). `join_node` adds its node to `cluster.pool`, so swap that temporarily.
    let default_pool = std::mem::replace(&mut cluster.pool, pool);
    let node = cluster.join_node("d", NODE_CPU_COUNT, NO_GPUS);
    cluster.pool = default_pool;
    let capability_names =
        ["mount.custom.juicefs", "mount.local", "mount.nfs", "mount.ssh", "save"];
    let capabilities = capability_names.map(|name| Capability {
        name: name.into(),
        details: "".into(),
        unavailable_reason: None,
    });
    let inventory = Inventory {
        capabilities: Some(capabilities.into()),
        ..(*cluster.state.nodes[node].inventory).clone()
    };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    assert_eq!(cluster.state.allocations[allocation].saves_results, Some(true));
}

/// Adds a pool with its own fence time, and a node that becomes the cluster's only arbiter.
fn add_arbiters(cluster: &mut TestCluster) {
    let fence_ms = Some(20_000);
    let isolation = Some(IsolationClass::Tolerant);
    let pool_config = PoolConfig { fence_ms, isolation, ..PoolConfig::default() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::AddPool("patient".into(), pool_config)),
    );
    let node = cluster.join_node("arbiter", NODE_CPU_COUNT, NO_GPUS);
    let capability_names = [capability::FENCING, capability::GANG_CONNECTIONS];
    let capabilities = capability_names.map(|name| Capability {
        name: name.into(),
        details: "7101".into(),
        unavailable_reason: None,
    });
    let inventory = Inventory {
        capabilities: Some(capabilities.into()),
        ..(*cluster.state.nodes[node].inventory).clone()
    };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::RotateArbiters { persisted_set_number: 0 }),
    );
    assert_eq!(*cluster.state.arbiter_sets.current, [node]);
}

fn add_users_and_tokens(cluster: &mut TestCluster) {
    let admin = cluster.admin_actor();
    let workspace = cluster.workspace;
    let grant = RoleGrant { workspace: Some(workspace), role: Role::User };
    cluster.add_user("ann", vec![grant]);
    let secret_sha256 = [5; 32];
    let lifetime_ms = 60_000;
    let add_token = |token_number, scope| {
        let token = TokenId::from_u128(token_number);
        Command::Access(AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms })
    };
    cluster.apply_ok(admin, add_token(90, TokenScope::Login(PrincipalId(1))));
    cluster.apply_ok(admin, add_token(91, TokenScope::JoinAsCoordinator));
    let join = AccessCommand::JoinMember {
        token: TokenId::from_u128(91),
        secret_sha256,
        key_sha256: [6; 32],
        address: "c:7100".into(),
        level_max: cluster.state.feature_level,
    };
    cluster.apply_ok(Actor::TokenBearer, Command::Access(join));
    for command in [
        AccessCommand::RevokeCertificate {
            serial: vec![1, 2],
            reason: "lost".into(),
            expires_wall_ms: u64::MAX,
        },
        AccessCommand::PutSecret {
            workspace,
            name: "key".into(),
            ciphertext: vec![7; 40],
            version: 1,
        },
    ] {
        cluster.apply_ok(admin, Command::Access(command));
    }
}

fn add_pools_and_queues(cluster: &mut TestCluster) {
    let admin = cluster.admin_actor();
    let queue = cluster.queue;
    let variables = vec![("A".to_string(), "b".to_string())];
    let setup = PoolSetupScript { script: "true".into(), variables, timeout_ms: 60_000 };
    let quota = QuotaLimits { jobs: Some(100), ..QuotaLimits::default() };
    for command in [
        ConfigCommand::AddPool("h100".into(), PoolConfig::default()),
        ConfigCommand::AddQueue("night".into(), QueueConfig::default()),
        ConfigCommand::SetClusterSetting("a".into(), Some("b".into())),
        ConfigCommand::SetQuota(QuotaScope::Queue(queue), Some(quota)),
        ConfigCommand::AddVolume {
            workspace: cluster.workspace,
            name: "data".into(),
            definition: "{}".into(),
        },
        ConfigCommand::SetPoolSetup(PoolId(cluster.pool.0 + 1), Some(setup)),
    ] {
        cluster.apply_ok(admin, Command::Config(command));
    }
}

fn add_jobs(cluster: &mut TestCluster) {
    let node_a = cluster.join_node("a", 4, &["H100", "H100"]);
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    let succeeded_job = cluster.submit(single_task_job());
    let allocation = cluster.place(succeeded_job, TaskRange::one(0), &[node_a]);
    cluster.run_to_end(node_a, allocation, ExitCause::Exited(0));
    let failed_job = cluster.submit(single_task_job());
    let allocation = cluster.place(failed_job, TaskRange::one(0), &[node_b]);
    cluster.run_to_end(node_b, allocation, ExitCause::Exited(3));
    let gang_job = cluster.submit(gang_of(2, 1));
    let allocation = cluster.place(gang_job, TaskRange::one(0), &[node_a, node_b]);
    cluster.report(node_a, allocation, ReportKind::Ready);
    let pending_array = cluster.submit(array_of(7));
    let gpu_job = cluster.submit(job_with_gpus(1));
    let assignment = AssignmentChoice { node: node_a, group_index: 0, gpus: whole_gpus([0]) };
    let placement =
        Placement { job: gpu_job, tasks: vec![TaskRange::one(0)], assignments: vec![assignment] };
    let allocation = cluster.try_place(placement).unwrap();
    cluster.advance_time(3_600_000);
    cluster.run_to_end(node_a, allocation, ExitCause::Exited(0));
    let mut compiled_dependent = single_task_job();
    compiled_dependent.dependencies.on_any_outcome = vec![gang_job];
    cluster.submit(compiled_dependent);
    if cluster.state.feature_level >= feature::replay::REQUIRED_PATHS {
        let required_paths =
            RequiredPaths { workdir: Some("/share".into()), program: None, inputs: None };
        let missing_path_job = cluster
            .submit(CompiledJob { required_paths: Some(required_paths), ..single_task_job() });
        let allocation = cluster.place(missing_path_job, TaskRange::one(0), &[node_a]);
        cluster.run_to_end(node_a, allocation, ExitCause::PrepareFailed(PrepareStep::Workdir));
    }
    let hold =
        SchedulerHold { job: pending_array, task: 0, nodes: vec![node_a], starts_at_ms: 9_000 };
    let plan = Plan { holds: vec![hold], ..Plan::default() };
    cluster.apply_ok(Actor::Leader, Command::Plan(plan));
    let mut experiment_submission = cluster.submission(single_task_job());
    experiment_submission.experiment = Some("sweep".into());
    let request_id = cluster.next_request_id();
    let command = Command::Job(JobCommand::Submit(Box::new(experiment_submission)));
    assert!(cluster.apply(cluster.admin_actor(), Some(request_id), command).reply.is_ok());
    cluster.advance_time(5_000);
    let schedule =
        DrainSchedule { delay_ms: 60_000, grace_ms: Some(60_000), reason: "disk".into() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Node(NodeCommand::Drain { node: node_b, schedule }),
    );
}

/// Adds a job that has reported a checkpoint, and whose planned stop waits for another checkpoint.
fn add_checkpoints(cluster: &mut TestCluster) {
    let node = cluster.join_node("saves", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::CHECKPOINT);
    let policy = CheckpointPolicy { wait_ms: 120_000, total_wait_ms_max: 600_000 };
    let job = cluster.submit(CompiledJob { checkpoint: Some(policy), ..single_task_job() });
    let holds = current_holds(cluster);
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    // The placement's plan has replaced the holds, so restore them.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    cluster.report_started(node, allocation, ONE_TASK);
    let is_for_planned_stop = false;
    cluster.report(node, allocation, checkpoint_report(9, is_for_planned_stop));
    // The node's shutdown begins the planned stop.
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::ShuttingDown { node, duration_ms: 200_000 }),
    );
}

/// Adds a job with a pinned image, a pool with a default image, and registry credentials.
fn add_images(cluster: &mut TestCluster) {
    let node = cluster.join_node("images", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::IMAGE);
    let keys = LocalityKeys { image: Some(LocalityKey(5)), ..LocalityKeys::default() };
    let mut compiled = CompiledJob { locality: Some(keys.into()), ..single_task_job() };
    compiled.shape.selector.required_capabilities = Some(vec![capability::IMAGE.into()]);
    let job = cluster.submit(compiled);
    let holds = current_holds(cluster);
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    // The placement's plan has replaced the holds, so restore them.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    let pin = NodeCommand::PinImage { node, allocation, digest: Digest([7; 32]) };
    cluster.apply_ok(Actor::Node(node), Command::Node(pin));
    let image = Some("a:1".into());
    let preload_images = Some(vec!["b:2".into()]);
    let add_pool = ConfigCommand::AddPool(
        "images".into(),
        PoolConfig { image, preload_images, ..PoolConfig::default() },
    );
    cluster.apply_ok(cluster.admin_actor(), Command::Config(add_pool));
    let put_credentials =
        AccessCommand::PutRegistryLogin { host: "r.io".into(), ciphertext: vec![1], version: 1 };
    cluster.apply_ok(cluster.admin_actor(), Command::Access(put_credentials));
}

/// Adds a node that reports a capability as unavailable, and a job that requires it.
fn add_capabilities(cluster: &mut TestCluster) {
    let node = cluster.join_node("c", NODE_CPU_COUNT, NO_GPUS);
    let image_capability = Capability {
        name: "image".into(),
        details: "6.8".into(),
        unavailable_reason: Some("no".into()),
    };
    let capabilities = Some([image_capability].into());
    let inventory = Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    let mut compiled_image_job = single_task_job();
    compiled_image_job.shape.selector.required_capabilities = Some(vec!["image".into()]);
    cluster.submit(compiled_image_job);
}

/// The hashes of the sample state at `level`, one line per slice.
fn render_hashes(level: FeatureLevel) -> String {
    let state = sample_state(level);
    let HashSchema { number, slice_count } = state.schema();
    let render_slice = |slice| format!("{:016x} {}\n", state.slice_hash(slice), slice_name(slice));
    format!("schema {number}\n") + &(0..slice_count).map(render_slice).collect::<String>()
}

#[test]
fn slice_hashes_match_the_recorded_schemas() {
    for level in (0..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
        assert_hashes_match_at(level);
    }
}

fn assert_hashes_match_at(level: FeatureLevel) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/schema");
    let file = directory.join(format!("{}.txt", HashSchema::for_level(level).number));
    let actual_hashes = render_hashes(level);
    if std::env::var_os("UPDATE").is_some() && !file.exists() {
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(&file, &actual_hashes).unwrap();
    }
    let recorded_hashes = std::fs::read_to_string(&file).unwrap_or_default();
    let first_difference = recorded_hashes
        .lines()
        .zip(actual_hashes.lines())
        .find(|(recorded_line, actual_line)| recorded_line != actual_line);
    assert!(
        recorded_hashes == actual_hashes,
        "coordinators of this version and the previous one would fail the consistency check: \
         {first_difference:?} in {}. Add a schema for a new feature level, or record the \
         unreleased schema again: docs/adr/upgrades.md",
        file.display()
    );
}

#[test]
fn the_sample_state_fills_every_slice_but_those_of_jobs_and_the_incarnation() {
    let state = sample_state(FEATURE_LEVEL_MAX);
    let empty_state = State::default();
    // The first slices hold the jobs, and the sample has too few to fill them all.
    let job_slice_count = 64;
    let empty_slices = (job_slice_count..state.schema().slice_count)
        .filter(|slice| state.slice_hash(*slice) == empty_state.slice_hash(*slice));
    let empty_slices: Vec<String> = empty_slices.map(slice_name).collect();
    assert_eq!(empty_slices.join(" "), "incarnation");
}

//! Services, the settings of managed pools, orders, and the resources of shapes.

use super::*;
use yard_core::feature;
use yard_core::job::RequestedAmount;
use yard_core::limits::*;

#[test]
fn provisioning_is_refused_below_its_feature_level() {
    // `RESULTS` is the last level before `PROVISIONING`.
    let mut cluster = TestCluster::at_level(feature::replay::RESULTS);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let add_service =
        ProvisionCommand::AddService { name: "c".into(), kind: ServiceKind::Provider };
    let queue_config =
        QueueConfig { capacity_order: Some(CapacityOrder::SpotFirst), ..Default::default() };
    let evacuation = Some(EvacuationResult { number: 1, unsaved_data: None });
    let inventory = Inventory { evacuation, ..node_inventory("a", 4, &[], 1) };
    for (actor, command) in [
        (cluster.admin_actor(), Command::Provision(add_service)),
        (
            cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_config)),
        ),
        (Actor::Node(node), Command::Node(NodeCommand::UpdateInventory { node, inventory })),
    ] {
        assert!(matches!(
            cluster.apply_refused(actor, command),
            Rejection::FeatureLevelTooLow { .. }
        ));
    }
}

/// A change of every part of a pool. Its last part is invalid if `warn_percent` is 0.
fn whole_pool_change(provider: PrincipalId, pool: &str, warn_percent: u32) -> Command {
    let budget = BudgetSettings { limit_micros: 7, warn_percent, stops_jobs: false, webhook: None };
    let settings = default_provisioning_settings(provider);
    Command::Provision(ProvisionCommand::ChangePool(Box::new(PoolChange {
        pool: pool.into(),
        is_new: pool != "gpu",
        config: Some(PoolConfig { description: "changed".into(), ..PoolConfig::default() }),
        replaces_setup: true,
        setup: Some(PoolSetupScript {
            script: "true".into(),
            variables: vec![],
            timeout_ms: 60_000,
        }),
        provisioning: Some(ProvisioningSettings { machines_max: 3, ..settings }),
        initial_count: None,
        should_remeasure: true,
        budgets: vec![(BudgetPeriod::Day, Some(budget))],
    })))
}

#[test]
fn a_pool_change_takes_effect_whole_or_not_at_all() {
    for name in ["gpu", "new"] {
        let mut cloud = CloudFixture::new();
        cloud.add_ready_machine();
        let CloudFixture { mut cluster, provider, .. } = cloud;
        let parts = |cluster: &TestCluster| {
            let state = &cluster.state;
            let id = state.pools.find(name)?;
            Some((
                state.pools[id].settings.description.clone(),
                state.pools[id].setup.is_some(),
                state.managed_pools[id].settings.machines_max,
                state.spending.budgets.len(),
            ))
        };
        let before = parts(&cluster);
        let _ = cluster.apply_refused(cluster.admin_actor(), whole_pool_change(provider, name, 0));
        assert_eq!(parts(&cluster), before);
        assert!(cluster.last_events().is_empty());
        cluster.apply_ok(cluster.admin_actor(), whole_pool_change(provider, name, 80));
        assert_eq!(parts(&cluster), Some(("changed".into(), true, 3, 1)));
    }
}

#[test]
fn a_pool_change_is_refused_at_the_level_of_the_last_release() {
    let mut cluster = TestCluster::at_level(feature::FEATURE_LEVEL_MIN);
    let change = whole_pool_change(cluster.add_provider("cloud"), "new", 80);
    let rejection = cluster.apply_refused(cluster.admin_actor(), change);
    assert!(matches!(rejection, Rejection::FeatureLevelTooLow { .. }));
}

#[test]
fn a_queue_keeps_its_capacity_order_if_a_change_omits_it() {
    let mut cluster = TestCluster::new();
    for capacity_order in [Some(CapacityOrder::SpotFirst), None] {
        let queue_config = QueueConfig { capacity_order, ..QueueConfig::default() };
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_config)),
        );
        assert_eq!(
            cluster.state.queues[cluster.queue].settings.capacity_order,
            Some(CapacityOrder::SpotFirst)
        );
    }
}

#[test]
fn a_service_gets_no_roles_and_records_observations_only_for_its_own_pools() {
    let mut cloud = CloudFixture::new();
    let id = cloud.order_machine();
    // The fixture's provider is a service named `cloud`.
    let service = cloud.provider;
    let grants = vec![RoleGrant { workspace: None, role: Role::Admin }];
    let grant_admin_role =
        Command::Access(AccessCommand::SetUser { user: service, unix_login: None, grants });
    assert!(
        cloud
            .apply_refused_with_message(grant_admin_role)
            .starts_with("service cloud is not a user")
    );
    let other_provider = Actor::User(cloud.cluster.add_provider("other"));
    let created_observation = Observation::Created(cloud.machine(id).name.clone());
    let rejection = cloud.cluster.apply_refused(
        other_provider,
        Command::Provision(ProvisionCommand::RecordObservations(vec![created_observation])),
    );
    assert!(matches!(rejection, Rejection::NotAllowed(_)));
    // A shape description is accepted, but does not change the pool of another provider.
    let failed_shape_description = Observation::ShapeDescribed(
        "small".into(),
        Err(provider_error(ProviderFailureKind::Invalid)),
    );
    cloud.cluster.apply_ok(
        other_provider,
        Command::Provision(ProvisionCommand::RecordObservations(vec![failed_shape_description])),
    );
    assert_eq!(cloud.managed_pool().shape_infos, [ShapeInfo::default()]);
}

#[test]
fn pools_and_services_are_removed_only_when_they_have_no_machines() {
    let mut cloud = CloudFixture::new();
    let id = cloud.order_machine();
    let other_provider = cloud.cluster.add_provider("other");
    let remove_pool = Command::Config(ConfigCommand::RemovePool(cloud.pool));
    let remove_service = Command::Provision(ProvisionCommand::RemoveService(cloud.provider));
    assert!(
        cloud
            .apply_refused_with_message(remove_pool.clone())
            .contains("`yard pool scale gpu 0 --wait`")
    );
    assert!(
        cloud
            .apply_refused_with_message(
                cloud.change_settings_command(|settings| settings.provider = other_provider)
            )
            .contains("still has machines")
    );
    assert!(
        cloud
            .apply_refused_with_message(remove_service.clone())
            .contains("pool gpu gets its machines from it")
    );
    cloud.force_delete(id, RebootOrRemovalReason::Operator);
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), remove_pool);
    assert_eq!(cloud.intent_list().deleted_machines, [cloud.machine(id).name.clone()]);
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), remove_service);
    assert_ne!(
        cloud.cluster.add_provider("cloud"),
        cloud.provider,
        "ids are not reused, since old certificates contain them"
    );
}

#[test]
fn an_instance_with_another_cloud_account_is_refused_while_machines_exist() {
    let mut cloud = CloudFixture::new();
    let provider = cloud.provider;
    let activate_instance =
        |account| ProvisionCommand::SetInstance(provider, Some(instance_for_account(account)));
    cloud.cluster.apply_provision_command(activate_instance("a"));
    let id = cloud.order_machine();
    cloud.cluster.leader.term += 1;
    cloud.cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
    assert_eq!(cloud.cluster.state.services[provider].active_instance, None);
    let rejection =
        cloud.cluster.apply_refused(Actor::Leader, Command::Provision(activate_instance("b")));
    assert!(rejection.to_string().contains("machines in a, but this instance manages b"));
    cloud.force_delete(id, RebootOrRemovalReason::Operator);
    cloud.cluster.apply_provision_command(activate_instance("b"));
}

#[test]
fn managed_and_manually_installed_nodes_are_never_in_one_pool() {
    let mut cloud = CloudFixture::new();
    let add_join_token = |pool| {
        let token = TokenId::from_u128(9);
        let scope = TokenScope::JoinPool(pool);
        Command::Access(AccessCommand::AddToken {
            token,
            secret_sha256: [1; 32],
            scope,
            lifetime_ms: 9,
        })
    };
    assert!(
        cloud
            .apply_refused_with_message(add_join_token(cloud.pool))
            .starts_with("pool gpu is managed")
    );
    let initial_count = 0;
    let make_managed = |pool_name| {
        reconfigure_command(pool_name, default_provisioning_settings(cloud.provider), initial_count)
    };
    let manage_default = make_managed("default");
    let manage_empty = make_managed("empty");
    cloud.cluster.join_node("own", NODE_CPU_COUNT, NO_GPUS);
    assert!(
        cloud.apply_refused_with_message(manage_default).contains("installed by hand (nodes: 1)")
    );
    let admin = cloud.cluster.admin_actor();
    cloud.cluster.apply_ok(
        admin,
        Command::Config(ConfigCommand::AddPool("empty".into(), PoolConfig::default())),
    );
    let empty_pool = PoolId(2);
    cloud.cluster.apply_ok(admin, add_join_token(empty_pool));
    cloud.cluster.apply_ok(admin, manage_empty);
    assert!(cloud.cluster.state.tokens.is_empty(), "the pool's join token is revoked");
}

#[test]
fn invalid_settings_are_refused_with_the_field_and_value_in_the_message() {
    type Change = fn(&mut ProvisioningSettings);
    let cases: [(Change, &str); 9] = [
        (|settings| settings.machines_min = 9, "min: 9 is more than the pool's maximum of 8"),
        (|settings| settings.machines_max = MACHINES_MAX as u32 + 1, "max: 10001 is out of range"),
        (|settings| settings.shapes.clear(), "shape: a managed pool needs at least one shape"),
        (
            |settings| settings.shapes.push(settings.shapes[0].clone()),
            "shape: small is listed twice",
        ),
        (
            |settings| settings.shapes[0].resources = Some(MachineResources::default()),
            "cpu_milli: 0 is out of",
        ),
        (|settings| settings.zones = vec!["--all".into()], "zone: \"--all\" is not valid"),
        (|settings| settings.vm_image = Some("a\nb".into()), "vm_image: \"a\\nb\" is not valid"),
        (
            |settings| settings.boot_timeout_ms = BOOT_TIMEOUT_MS_MIN - 1,
            "boot_timeout_ms: 999ms is out of",
        ),
        (|settings| settings.provider = PrincipalId(0), "service root-admin does not exist"),
    ];
    let mut cloud = CloudFixture::new();
    for (change, expected) in cases {
        let message = cloud.apply_refused_with_message(cloud.change_settings_command(change));
        assert!(message.starts_with(expected), "{message}");
    }
    let should_create = true;
    let initial_count = 9;
    let settings = default_provisioning_settings(cloud.provider);
    let too_many_initial = configure_pool_command("new", should_create, settings, initial_count);
    assert!(
        cloud.apply_refused_with_message(too_many_initial).starts_with("initial: 9 is more than")
    );
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        cloud.change_settings_command(|settings| settings.machines_max = MACHINES_MAX as u32),
    );
}

#[test]
fn an_order_is_accepted_once_and_never_exceeds_the_maximum() {
    let mut cloud = CloudFixture::with_settings(|settings| settings.machines_max = 2);
    let order_command = |cloud: &CloudFixture, count| {
        let order = cloud.cluster.build_order(cloud.pool, FIRST_OFFERING, count);
        Command::Provision(ProvisionCommand::Order(Box::new(order)))
    };
    let rejection = cloud.cluster.apply_refused(Actor::Leader, order_command(&cloud, 3));
    assert!(matches!(rejection, Rejection::LimitReached { limit: 2, .. }));
    let first_order = order_command(&cloud, 1);
    cloud.cluster.apply_ok(Actor::Leader, first_order.clone());
    assert_eq!(
        cloud.cluster.apply_refused(Actor::Leader, first_order),
        Rejection::Stale(Object::Pool(cloud.pool))
    );
    let (machine, _) = cloud.add_ready_machine();
    cloud.cluster.apply_provision_command(ProvisionCommand::Delete {
        machine,
        reason: RebootOrRemovalReason::Idle,
        force: true,
    });
    assert_eq!(
        cloud.cluster.state.orderable_machine_count(cloud.pool),
        0,
        "the deleted machine's VM may still run"
    );
    // A reclaimed VM no longer counts toward the pool's maximum, so it can be replaced. But a pool
    // has at most twice its maximum, including the VMs that await deletion.
    let machine_of_first_order = MachineId(1);
    cloud.report_reclaimed(machine_of_first_order);
    for _ in 0..2 {
        let id = cloud.order_machine();
        cloud.report_reclaimed(id);
    }
    cloud.cluster.apply_refused(Actor::Leader, order_command(&cloud, 1));
}

#[test]
fn the_provider_supplies_shape_resources_that_the_settings_omit() {
    let mut cloud = CloudFixture::with_settings(|settings| settings.shapes[0].resources = None);
    let described_resources =
        default_provisioning_settings(cloud.provider).shapes[0].resources.clone().unwrap();
    let invalid_result = Ok(MachineResources::default());
    let throttled_result = Err(provider_error(ProviderFailureKind::Throttled));
    for (result, is_known) in
        [(invalid_result, false), (Ok(described_resources), true), (throttled_result, true)]
    {
        let observe = ProvisionCommand::RecordObservations(vec![Observation::ShapeDescribed(
            "small".into(),
            result,
        )]);
        cloud.cluster.apply_ok(Actor::User(cloud.provider), Command::Provision(observe));
        assert_eq!(cloud.managed_pool().resources("small").is_some(), is_known);
        assert_eq!(cloud.intent_list().shapes_to_describe.is_empty(), is_known);
    }
}

#[test]
fn auto_memory_in_a_pool_without_nodes_is_derived_from_its_machine_shape() {
    let mut cloud = CloudFixture::new();
    let mut group = job_with_gpus(1).shape.groups.remove(0);
    group.memory = RequestedAmount::Auto;
    let auto_memory_bytes = |cloud: &CloudFixture| {
        cloud.cluster.state.pools[cloud.pool].per_node_amounts(&group).memory_bytes
    };
    // The shape has 16 GiB and 2 GPUs. A job with one GPU gets half of the memory, less a margin of
    // 1/16.
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 2);
    // The resources that a machine reported replace those of the shape, until the VM image changes.
    let (id, node) = cloud.add_ready_machine();
    cloud.cluster.update_inventory(node, |inventory| inventory.amounts.memory_bytes = 8 * GIB);
    cloud.force_delete(id, RebootOrRemovalReason::Idle);
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        cloud.change_settings_command(|settings| settings.machines_max = 1),
    );
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 4);
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        cloud.change_settings_command(|settings| settings.vm_image = Some("new".into())),
    );
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 2);
}

#[test]
fn a_shape_is_measured_only_after_the_setup_script_and_its_reboot() {
    let mut cloud = CloudFixture::new();
    let setup =
        PoolSetupScript { script: "install-driver".into(), variables: vec![], timeout_ms: 60_000 };
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        Command::Config(ConfigCommand::SetPoolSetup(cloud.pool, Some(setup))),
    );
    let machine = cloud.order_machine();
    let gpu_count_before_setup = 0;
    let node = cloud.cluster.boot_machine(machine, gpu_count_before_setup);
    cloud.cluster.mark_lost(node);
    cloud.cluster.mark_reachable(node);
    assert_eq!(
        (
            &cloud.managed_pool().shape_infos[0].measured_resources,
            cloud.machine(machine).ready_at_ms
        ),
        (&None, None)
    );
    let setup_id = cloud.cluster.state.pools[cloud.pool].setup_id;
    let setup = Some(SetupReport { id: setup_id, stage: SetupStage::Done, since_wall_ms: 1 });
    let boot_id = BootId::from_u128(2);
    cloud.cluster.update_inventory(node, |inventory| {
        *inventory = Inventory { boot_id, setup, ..machine_inventory("m", 4) }
    });
    assert_eq!(cloud.managed_pool().resources("small").unwrap().gpu_count, 4);
}

#[test]
fn one_machine_with_a_missing_gpu_does_not_shrink_its_shape_permanently() {
    let mut cloud = CloudFixture::new();
    let shape_gpu_count =
        |cloud: &CloudFixture| cloud.managed_pool().resources("small").unwrap().gpu_count;
    let boot_with_gpus = |cloud: &mut CloudFixture, gpu_count| {
        let id = cloud.order_machine();
        cloud.cluster.boot_machine(id, gpu_count);
        id
    };
    let first_machine = boot_with_gpus(&mut cloud, 1);
    cloud.force_delete(first_machine, RebootOrRemovalReason::Idle);
    cloud.cluster.advance_time(UNCONFIRMED_SHAPE_RETENTION_MS - 1);
    assert_eq!(shape_gpu_count(&cloud), 1);
    cloud.cluster.advance_time(1);
    assert_eq!(shape_gpu_count(&cloud), 2);
    // Two machines with one GPU confirm that the shape has only one. That measurement then stays
    // until a machine with both GPUs boots.
    boot_with_gpus(&mut cloud, 1);
    boot_with_gpus(&mut cloud, 1);
    cloud.cluster.advance_time(UNCONFIRMED_SHAPE_RETENTION_MS);
    assert_eq!(shape_gpu_count(&cloud), 1);
    boot_with_gpus(&mut cloud, 2);
    let defective_machine = boot_with_gpus(&mut cloud, 1);
    assert_eq!(shape_gpu_count(&cloud), 2);
    assert!(cloud.machine(defective_machine).unusable_since_ms.is_some());
}

#[test]
fn only_vms_without_a_machine_record_are_listed_as_unknown() {
    let mut cloud = CloudFixture::new();
    let id = cloud.order_machine();
    cloud
        .cluster
        .report_observation(id, |name| Observation::UnknownVms(vec!["z".into(), name, "a".into()]));
    assert_eq!(cloud.intent_list().unknown_vms, ["a", "z"].map(Box::from));
}

#[test]
fn after_a_measurement_reset_only_new_machines_measure_the_shape() {
    let mut cloud = CloudFixture::new();
    let old_machine = cloud.order_machine();
    let reported_gpu_count = 0;
    let node = cloud.cluster.boot_machine(old_machine, reported_gpu_count);
    let missing_gpus = cloud.cluster.state.missing_gpus(cloud.pool, "small").unwrap();
    assert_eq!(
        (&missing_gpus.machine, missing_gpus.expected_count, missing_gpus.actual_count),
        (&cloud.machine(old_machine).name, 2, 0)
    );
    let reset_measurements = ProvisionCommand::ConfigurePool {
        pool: "gpu".into(),
        new_pool_config: None,
        settings: Box::new(cloud.managed_pool().settings.clone()),
        initial_count: 0,
        should_remeasure: Some(true),
    };
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), Command::Provision(reset_measurements));
    cloud.cluster.update_inventory(node, |inventory| inventory.address = "other".into());
    assert_eq!(cloud.managed_pool().shape_infos[0].measured_resources, None);
    let (new_machine, _) = cloud.add_ready_machine();
    assert_eq!(
        cloud.managed_pool().shape_infos[0].measured_machine.as_ref().map(|source| source.id),
        Some(new_machine)
    );
    cloud.force_delete(old_machine, RebootOrRemovalReason::Idle);
    assert_eq!(cloud.cluster.state.missing_gpus(cloud.pool, "small"), None);
}

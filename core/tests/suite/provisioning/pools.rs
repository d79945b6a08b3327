//! Services, the settings of managed pools, orders, and the resources of shapes.

use super::*;
use yard_core::feature;
use yard_core::job::RequestedAmount;
use yard_core::limits::*;

#[test]
fn provisioning_is_refused_below_its_feature_level() {
    // `RESULTS` is the last level before `PROVISIONING`.
    let mut cluster = Lab::at_level(feature::RESULTS);
    let node = cluster.join("a", 4, &[]);
    let add_service =
        ProvisionCommand::AddService { name: "c".into(), kind: ServiceKind::Provider };
    let queue_config =
        QueueChange { capacity_order: Some(CapacityOrder::SpotFirst), ..Default::default() };
    let evacuation = Some(Evacuation { drain: 1, unsaved: None });
    let inventory = Inventory { evacuation, ..inventory("a", 4, &[], 1) };
    assert_eq!(inventory.clone().at_level(feature::RESULTS).evacuation, None);
    for (actor, command) in [
        (cluster.user(), Command::Provision(add_service)),
        (cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, queue_config))),
        (Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory })),
    ] {
        assert!(matches!(cluster.refused(actor, command), Rejection::FeatureLevelTooLow { .. }));
    }
}

#[test]
fn a_change_of_a_queue_without_a_capacity_order_keeps_it() {
    let mut cluster = Lab::new();
    for capacity_order in [Some(CapacityOrder::SpotFirst), None] {
        let queue_config = QueueChange { capacity_order, ..QueueChange::default() };
        cluster.ok(cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, queue_config)));
        assert_eq!(
            cluster.state.queues[cluster.queue].set.capacity_order,
            Some(CapacityOrder::SpotFirst)
        );
    }
}

#[test]
fn a_service_gets_no_roles_and_observes_only_its_own_machines() {
    let mut cloud = Cloud::new();
    let id = cloud.order();
    let user = cloud.provider;
    let grants = vec![Grant { workspace: None, role: Role::Admin }];
    let promote = Command::Access(Access::SetUser { user, unix: None, grants });
    assert!(cloud.refusal(promote).starts_with("service cloud is not a user"));
    let other_provider = Actor::User(cloud.lab.add_provider("other"));
    let created = Observation::Created(cloud.machine(id).name.clone());
    let rejection = cloud
        .lab
        .refused(other_provider, Command::Provision(ProvisionCommand::Observe(vec![created])));
    assert!(matches!(rejection, Rejection::NotAllowed(_)));
    let shape_error = Observation::Shape("small".into(), Err(error(ErrorKind::Invalid)));
    cloud.lab.ok(other_provider, Command::Provision(ProvisionCommand::Observe(vec![shape_error])));
    assert_eq!(cloud.managed().shapes, [ShapeFacts::default()]);
}

#[test]
fn pools_and_services_are_removed_only_when_they_have_no_machines() {
    let mut cloud = Cloud::new();
    let id = cloud.order();
    let other_provider = cloud.lab.add_provider("other");
    let remove_pool = Command::Holder(Holder::RemovePool(cloud.pool));
    let remove_service = Command::Provision(ProvisionCommand::RemoveService(cloud.provider));
    assert!(cloud.refusal(remove_pool.clone()).contains("`yard pool scale gpu 0 --wait`"));
    assert!(
        cloud
            .refusal(cloud.changed(|settings| settings.provider = other_provider))
            .contains("still has machines")
    );
    assert!(cloud.refusal(remove_service.clone()).contains("pool gpu gets its machines from it"));
    cloud.destroy(id, Reason::Operator);
    cloud.lab.ok(cloud.lab.user(), remove_pool);
    assert_eq!(cloud.work().deleted, [cloud.machine(id).name.clone()]);
    cloud.lab.ok(cloud.lab.user(), remove_service);
    assert_ne!(cloud.lab.add_provider("cloud"), cloud.provider, "old certificates name the id");
}

#[test]
fn an_instance_with_another_account_waits_until_there_are_no_machines() {
    let mut cloud = Cloud::new();
    let provider = cloud.provider;
    let activate_instance =
        |account| ProvisionCommand::SetInstance(provider, Some(instance(account)));
    cloud.lab.provision(activate_instance("a"));
    let id = cloud.order();
    cloud.lab.leader.term += 1;
    cloud.lab.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(cloud.lab.state.services[provider].active, None);
    let rejection = cloud.lab.refused(Actor::Leader, Command::Provision(activate_instance("b")));
    assert!(rejection.to_string().contains("machines in a, but this instance manages b"));
    cloud.destroy(id, Reason::Operator);
    cloud.lab.provision(activate_instance("b"));
}

#[test]
fn managed_and_hand_installed_nodes_never_share_a_pool() {
    let mut cloud = Cloud::new();
    let add_join_token = |pool| {
        let token = TokenId::from_u128(9);
        let scope = Scope::Join(pool);
        Command::Access(Access::AddToken { token, secret_sha256: [1; 32], scope, life_ms: 9 })
    };
    assert!(cloud.refusal(add_join_token(cloud.pool)).starts_with("pool gpu is managed"));
    let make_managed = |pool_name| reconfigure_command(pool_name, provisioning(cloud.provider), 0);
    let manage_default = make_managed("default");
    let manage_empty = make_managed("empty");
    cloud.lab.join("own", 4, &[]);
    assert!(cloud.refusal(manage_default).contains("installed by hand (nodes: 1)"));
    let admin = cloud.lab.user();
    cloud.lab.ok(admin, Command::Holder(Holder::AddPool("empty".into(), PoolChange::default())));
    let empty_pool = PoolId(2);
    cloud.lab.ok(admin, add_join_token(empty_pool));
    cloud.lab.ok(admin, manage_empty);
    assert!(cloud.lab.state.tokens.is_empty(), "the pool's join token is revoked");
}

#[test]
fn bad_settings_are_refused_with_field_and_value() {
    type Change = fn(&mut Provisioning);
    let cases: [(Change, &str); 9] = [
        (|settings| settings.min = 9, "min: 9 is more than the pool's maximum of 8"),
        (|settings| settings.max = MACHINES_MAX as u32 + 1, "max: 10001 is out of range"),
        (|settings| settings.shapes.clear(), "shape: a managed pool needs at least one shape"),
        (
            |settings| settings.shapes.push(settings.shapes[0].clone()),
            "shape: small is listed twice",
        ),
        (
            |settings| settings.shapes[0].resources = Some(Resources::default()),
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
    let mut cloud = Cloud::new();
    for (change, expected) in cases {
        let message = cloud.refusal(cloud.changed(change));
        assert!(message.starts_with(expected), "{message}");
    }
    let should_create = true;
    let too_many_initial = configure("new", should_create, provisioning(cloud.provider), 9);
    assert!(cloud.refusal(too_many_initial).starts_with("initial: 9 is more than"));
    cloud.lab.ok(cloud.lab.user(), cloud.changed(|settings| settings.max = MACHINES_MAX as u32));
}

#[test]
fn an_order_is_taken_once_and_never_exceeds_the_maximum() {
    let mut cloud = Cloud::with(|settings| settings.max = 2);
    let order_command = |cloud: &Cloud, count| {
        let order = cloud.lab.order_of(cloud.pool, 0, count);
        Command::Provision(ProvisionCommand::Order(Box::new(order)))
    };
    let rejection = cloud.lab.refused(Actor::Leader, order_command(&cloud, 3));
    assert!(matches!(rejection, Rejection::LimitReached { limit: 2, .. }));
    let first_order = order_command(&cloud, 1);
    cloud.lab.ok(Actor::Leader, first_order.clone());
    assert_eq!(
        cloud.lab.refused(Actor::Leader, first_order),
        Rejection::Stale(Object::Pool(cloud.pool))
    );
    let (machine, _) = cloud.ready();
    cloud.lab.provision(ProvisionCommand::Delete { machine, reason: Reason::Idle, force: true });
    assert_eq!(cloud.lab.state.order_room(cloud.pool), 0, "the deleted machine's VM may still run");
    // Stopped VMs free capacity for new orders, up to a limit.
    cloud.report_reclaimed(MachineId(1));
    for _ in 0..2 {
        let id = cloud.order();
        cloud.report_reclaimed(id);
    }
    cloud.lab.refused(Actor::Leader, order_command(&cloud, 1));
}

#[test]
fn a_provider_describes_the_shapes_that_the_operator_does_not() {
    let mut cloud = Cloud::with(|settings| settings.shapes[0].resources = None);
    let described_resources = provisioning(cloud.provider).shapes[0].resources.clone().unwrap();
    let invalid_result = Ok(Resources::default());
    let throttled_result = Err(error(ErrorKind::Throttled));
    for (result, is_known) in
        [(invalid_result, false), (Ok(described_resources), true), (throttled_result, true)]
    {
        let observe = ProvisionCommand::Observe(vec![Observation::Shape("small".into(), result)]);
        cloud.lab.ok(Actor::User(cloud.provider), Command::Provision(observe));
        assert_eq!(cloud.managed().resources("small").is_some(), is_known);
        assert_eq!(cloud.work().shapes.is_empty(), is_known);
    }
}

#[test]
fn auto_amounts_of_an_empty_pool_follow_its_shape() {
    let mut cloud = Cloud::new();
    let mut group = with_gpus(1).shape.groups.remove(0);
    group.memory = RequestedAmount::Auto;
    let auto_memory_bytes =
        |cloud: &Cloud| cloud.lab.state.pools[cloud.pool].amounts_of(&group).memory_bytes;
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 2);
    let (id, node) = cloud.ready();
    cloud.lab.update_facts(node, |inventory| inventory.amounts.memory_bytes = 8 * GIB);
    cloud.destroy(id, Reason::Idle);
    cloud.lab.ok(cloud.lab.user(), cloud.changed(|settings| settings.max = 1));
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 4);
    cloud
        .lab
        .ok(cloud.lab.user(), cloud.changed(|settings| settings.vm_image = Some("new".into())));
    assert_eq!(auto_memory_bytes(&cloud), 15 * GIB / 2);
}

#[test]
fn a_shape_is_measured_after_the_setup_and_its_reboot() {
    let mut cloud = Cloud::new();
    let setup = Setup { command: "install-driver".into(), variables: vec![], timeout_ms: 60_000 };
    cloud.lab.ok(cloud.lab.user(), Command::Holder(Holder::SetSetup(cloud.pool, Some(setup))));
    let machine = cloud.order();
    let node = cloud.lab.boot_machine(machine, 0);
    cloud.lab.lose(node);
    cloud.lab.bring_back(node);
    assert_eq!(
        (&cloud.managed().shapes[0].measured, cloud.machine(machine).ready_ms),
        (&None, None)
    );
    let setup_id = cloud.lab.state.pools[cloud.pool].setup_id;
    let setup = Some(SetupReport { id: setup_id, stage: SetupStage::Done, since_wall_ms: 1 });
    let boot_id = BootId::from_u128(2);
    cloud.lab.update_facts(node, |inventory| {
        *inventory = Inventory { boot: boot_id, setup, ..machine_inventory("m", 4) }
    });
    assert_eq!(cloud.managed().resources("small").unwrap().gpus, 4);
}

#[test]
fn one_machine_with_a_missing_gpu_does_not_shrink_its_shape_permanently() {
    let mut cloud = Cloud::new();
    let shape_gpu_count = |cloud: &Cloud| cloud.managed().resources("small").unwrap().gpus;
    let boot_with_gpus = |cloud: &mut Cloud, gpu_count| {
        let id = cloud.order();
        cloud.lab.boot_machine(id, gpu_count);
        id
    };
    let first_machine = boot_with_gpus(&mut cloud, 1);
    cloud.destroy(first_machine, Reason::Idle);
    cloud.lab.wait(UNCONFIRMED_SHAPE_MS - 1);
    assert_eq!(shape_gpu_count(&cloud), 1);
    cloud.lab.wait(1);
    assert_eq!(shape_gpu_count(&cloud), 2);
    // Two machines with one GPU confirm the measurement. It then stays until a machine with both
    // GPUs boots.
    boot_with_gpus(&mut cloud, 1);
    boot_with_gpus(&mut cloud, 1);
    cloud.lab.wait(UNCONFIRMED_SHAPE_MS);
    assert_eq!(shape_gpu_count(&cloud), 1);
    boot_with_gpus(&mut cloud, 2);
    let defective_machine = boot_with_gpus(&mut cloud, 1);
    assert_eq!(shape_gpu_count(&cloud), 2);
    assert!(cloud.machine(defective_machine).unhealthy_since_ms.is_some());
}

#[test]
fn only_names_without_a_record_are_unknown() {
    let mut cloud = Cloud::new();
    let id = cloud.order();
    cloud.lab.observe(id, |name| Observation::Unknown(vec!["z".into(), name, "a".into()]));
    assert_eq!(cloud.work().unknown, ["a", "z"].map(Box::from));
}

#[test]
fn a_discarded_measurement_does_not_return_with_the_machines_of_the_old_image() {
    let mut cloud = Cloud::new();
    let old_machine = cloud.order();
    let node = cloud.lab.boot_machine(old_machine, 0);
    let missing_gpus = cloud.lab.state.missing_gpus(cloud.pool, "small").unwrap();
    assert_eq!(
        (&missing_gpus.machine, missing_gpus.expected, missing_gpus.found),
        (&cloud.machine(old_machine).name, 2, 0)
    );
    let reset_measurements = ProvisionCommand::Configure {
        pool: "gpu".into(),
        create: None,
        settings: Box::new(cloud.managed().settings.clone()),
        initial: 0,
        remeasure: Some(true),
    };
    cloud.lab.ok(cloud.lab.user(), Command::Provision(reset_measurements));
    cloud.lab.update_facts(node, |inventory| inventory.address = "other".into());
    assert_eq!(cloud.managed().shapes[0].measured, None);
    let (new_machine, _) = cloud.ready();
    assert_eq!(
        cloud.managed().shapes[0].source.as_ref().map(|source| source.id),
        Some(new_machine)
    );
    cloud.destroy(old_machine, Reason::Idle);
    assert_eq!(cloud.lab.state.missing_gpus(cloud.pool, "small"), None);
}

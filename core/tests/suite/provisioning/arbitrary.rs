//! Arbitrary provisioning commands for property tests. Many of them are invalid.

use super::*;

/// Adds a provider with a dedicated and a spot pool, each with one ready machine.
pub(crate) fn add_pools(cluster: &mut TestCluster) {
    let provider = cluster.add_provider("cloud");
    for (name, capacity_type) in [("gpu", CapacityType::Dedicated), ("spot", CapacityType::Spot)] {
        let pool = cluster.add_managed_pool(
            name,
            ProvisioningSettings { capacity_type, ..default_provisioning_settings(provider) },
        );
        let machine_count = 1;
        let machine = cluster.order_machines(pool, machine_count)[0];
        let gpu_count = 2;
        cluster.boot_machine(machine, gpu_count);
    }
}

/// Derives a command about services, pools, machines, budgets or arbiters, and its actor, from
/// random bytes. `kind_seed` selects the kind of command, `target_seed` its service, pool or
/// machine, and the other two seeds its remaining fields.
pub(crate) fn provisioning_command(
    cluster: &TestCluster,
    [kind_seed, target_seed, first_seed, second_seed]: [u8; 4],
) -> (Actor, Command) {
    let state = &cluster.state;
    let pick_index = |len: usize| usize::from(target_seed) % len.max(1);
    let service_entry = state.services.iter().nth(pick_index(state.services.len()));
    let unknown_service = PrincipalId(77);
    let service = service_entry.map_or(unknown_service, |(id, _)| *id);
    let pool =
        state.managed_pools.iter().nth(pick_index(state.managed_pools.len())).map(|(id, _)| *id);
    // Pick among the machines that are not deleted.
    let machine_keys = &state.machine_index.not_deleted;
    let picked_id =
        machine_keys.iter().nth(pick_index(machine_keys.len())).map(|((_, id), ())| *id);
    // Occasionally use an arbitrary id, which probably belongs to no machine.
    let machine_id =
        picked_id.filter(|_| target_seed < 240).unwrap_or(MachineId(target_seed.into()));
    let as_leader = |command| (Actor::Leader, Command::Provision(command));
    let as_admin = |command| (cluster.admin_actor(), Command::Provision(command));
    let drain_policies = [DrainPolicy::Requeue, DrainPolicy::Wait, DrainPolicy::Terminate];
    let drain_policy = drain_policies[usize::from(second_seed % 3)];
    let reason = arbitrary_reason(first_seed);
    match (kind_seed % 25, pool, state.machines.get(&machine_id)) {
        (0, ..) => as_admin(match first_seed % 2 {
            0 => ProvisionCommand::AddService { name: "a".into(), kind: ServiceKind::Provider },
            _ => ProvisionCommand::RemoveService(service),
        }),
        (1, ..) => {
            // The service has no running process, or one that manages cloud account "a" or "b".
            let instance = (first_seed > 64)
                .then(|| instance_for_account(if first_seed > 128 { "a" } else { "b" }));
            as_leader(ProvisionCommand::SetInstance(service, instance))
        }
        (2, ..) => {
            (cluster.admin_actor(), arbitrary_pool_command(service, first_seed, second_seed))
        }
        (3..=5, Some(pool), _) => {
            let offering_index = 0;
            let machine_count = u64::from(first_seed % 4);
            let order = cluster.build_order(pool, offering_index, machine_count);
            as_leader(ProvisionCommand::Order(Box::new(order)))
        }
        (6..=8, _, Some(_)) => (Actor::TokenBearer, cluster.join_command(machine_id)),
        (9..=11, _, Some(machine @ Machine { node: Some(node), .. })) => {
            let inventory = arbitrary_inventory(machine, first_seed, second_seed);
            let update = NodeCommand::UpdateInventory { node: *node, inventory };
            (Actor::Node(*node), Command::Node(update))
        }
        (12..=17, _, Some(machine)) => {
            let observations = [first_seed, second_seed]
                .map(|seed| arbitrary_observation(machine.name.clone(), seed));
            let observe = ProvisionCommand::RecordObservations(observations.into());
            (Actor::User(machine.provider), Command::Provision(observe))
        }
        (18, ..) => as_leader(ProvisionCommand::CancelDrain(machine_id)),
        (19, ..) => as_leader(ProvisionCommand::Delete {
            machine: machine_id,
            reason,
            force: second_seed > 128,
        }),
        (20, ..) => as_leader(ProvisionCommand::Reboot(machine_id, reason)),
        (21, ..) if first_seed > 220 => {
            as_admin(ProvisionCommand::DeleteUnknownVm(service, generate_machine_name("gpu", 99)))
        }
        (21, ..) if first_seed > 128 => as_admin(ProvisionCommand::ConfirmDeleted(machine_id)),
        (21, ..) => {
            // Claim that all nodes have persisted the current set of arbiters.
            let persisted_set_number = state.arbiter_sets.number;
            let rotate = ClusterCommand::RotateArbiters { persisted_set_number };
            (Actor::Leader, Command::Cluster(rotate))
        }
        (24, Some(pool), _) => {
            as_admin(arbitrary_budget_command(pool, cluster.workspace, first_seed, second_seed))
        }
        _ => as_leader(ProvisionCommand::Drain { machine: machine_id, reason, drain_policy }),
    }
}

/// A machine's inventory, which may report a new boot, a completed evacuation, or a different
/// number of GPUs.
fn arbitrary_inventory(machine: &Machine, first_seed: u8, second_seed: u8) -> Inventory {
    let evacuation = (first_seed > 64)
        .then_some(EvacuationResult { number: machine.evacuation_number, unsaved_data: None });
    let boot_id = BootId::from_u128(u128::from(second_seed / 128) + 1);
    let gpu_count = usize::from(second_seed % 4);
    Inventory { boot_id, evacuation, ..machine_inventory(&machine.name, gpu_count) }
}

fn arbitrary_pool_command(service: PrincipalId, first_seed: u8, second_seed: u8) -> Command {
    let mut settings = default_provisioning_settings(service);
    settings.machines_min = u32::from(second_seed % 3);
    settings.machines_max = u32::from(second_seed % 8);
    settings.zones =
        ["a", "b"].into_iter().take(usize::from(first_seed % 3)).map(Box::from).collect();
    settings.vm_image = (first_seed > 200).then(|| "image".into());
    if second_seed > 128 {
        settings.shapes[0].resources = None;
    }
    let pool_name = ["gpu", "spot", "default", "a"][usize::from(first_seed % 4)];
    let should_create = first_seed % 8 == 3;
    let initial_count = u32::from(second_seed % 5);
    configure_pool_command(pool_name, should_create, settings, initial_count)
}

fn arbitrary_budget_command(
    pool: PoolId,
    workspace: WorkspaceId,
    first_seed: u8,
    second_seed: u8,
) -> ProvisionCommand {
    let scopes = [BudgetScope::Pool(pool), BudgetScope::Workspace(workspace)];
    let period = BudgetPeriod::ALL[usize::from(first_seed / 2 % 2)];
    let settings = BudgetSettings {
        limit_micros: u64::from(second_seed) * 1_000,
        warn_percent: u32::from(first_seed / 2),
        stops_jobs: second_seed % 2 == 1,
        webhook: Some("ops".into()),
    };
    let key = BudgetKey { scope: scopes[usize::from(first_seed % 2)], period };
    ProvisionCommand::SetBudget(key, (second_seed < 200).then_some(settings))
}

fn arbitrary_reason(seed: u8) -> RebootOrRemovalReason {
    match seed % 8 {
        0 => RebootOrRemovalReason::Idle,
        1 => RebootOrRemovalReason::Resized,
        2 => RebootOrRemovalReason::Operator,
        3 => RebootOrRemovalReason::CreateFailed(provider_error(ProviderFailureKind::Quota)),
        4 => RebootOrRemovalReason::NotJoined,
        5 => RebootOrRemovalReason::Unhealthy,
        6 => RebootOrRemovalReason::Unreachable,
        _ => RebootOrRemovalReason::Reclaimed,
    }
}

fn arbitrary_observation(name: Box<str>, seed: u8) -> Observation {
    let kinds =
        [ProviderFailureKind::Capacity, ProviderFailureKind::Quota, ProviderFailureKind::Invalid];
    let error = provider_error(kinds[usize::from(seed / 16 % 3)]);
    match seed % 16 {
        0..=3 => Observation::Created(name),
        4 => Observation::CreateFailed(name, error),
        5 | 6 => Observation::Stopped { machine: name, was_reclaimed: seed > 100 },
        7 => Observation::Rebooted(name, u32::from(seed / 128) + 1),
        8 => Observation::BootLog(name, "panic".into()),
        9 => Observation::Retrying(name, Some(error)),
        10 => {
            let resources = MachineResources::from_inventory(&machine_inventory("m", 1));
            Observation::ShapeDescribed(
                "small".into(),
                if seed > 100 { Ok(resources) } else { Err(error) },
            )
        }
        11 => Observation::UnknownVms(vec![name, "other".into(), generate_machine_name("gpu", 99)]),
        _ => Observation::Deleted(name),
    }
}

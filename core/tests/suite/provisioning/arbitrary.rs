//! Arbitrary provisioning commands for property tests. Many of them are invalid.

use super::*;

/// Adds a provider with a dedicated and a spot pool, each with one ready machine.
pub(crate) fn add_pools(lab: &mut Lab) {
    let provider = lab.add_provider("cloud");
    for (name, capacity) in [("gpu", Capacity::Dedicated), ("spot", Capacity::Spot)] {
        let pool = lab.add_managed_pool(name, Provisioning { capacity, ..provisioning(provider) });
        let id = lab.order_machines(pool, 1)[0];
        lab.boot_machine(id, 2);
    }
}

/// Derives a command about services, pools or machines, and its actor, from random bytes.
pub(crate) fn command(
    lab: &Lab,
    [selector, target, first_seed, second_seed]: [u8; 4],
) -> (Actor, Command) {
    let state = &lab.state;
    let nth = |len: usize| usize::from(target) % len.max(1);
    let service = state.services.iter().nth(nth(state.services.len()));
    let service = service.map_or(PrincipalId(77), |(id, _)| *id);
    let pool = state.managed_pools.iter().nth(nth(state.managed_pools.len())).map(|(id, _)| *id);
    let live = &state.machine_index.live;
    let id = live.iter().nth(nth(live.len())).map(|((_, id), ())| *id).filter(|_| target < 240);
    let id = id.unwrap_or(MachineId(target.into()));
    let leader = |command| (Actor::Leader, Command::Provision(command));
    let admin = |command| (lab.user(), Command::Provision(command));
    let running = [RunningJobs::Requeue, RunningJobs::Wait, RunningJobs::Terminate];
    let running = running[usize::from(second_seed % 3)];
    let reason = reason_of(first_seed);
    match (selector % 25, pool, state.machines.get(&id)) {
        (0, ..) => admin(match first_seed % 2 {
            0 => ProvisionCommand::AddService { name: "a".into(), kind: ServiceKind::Provider },
            _ => ProvisionCommand::RemoveService(service),
        }),
        (1, ..) => {
            let instance =
                (first_seed > 64).then(|| instance(if first_seed > 128 { "a" } else { "b" }));
            leader(ProvisionCommand::SetInstance(service, instance))
        }
        (2, ..) => (lab.user(), configuration(service, first_seed, second_seed)),
        (3..=5, Some(pool), _) => leader(ProvisionCommand::Order(Box::new(lab.order_of(
            pool,
            0,
            u64::from(first_seed % 4),
        )))),
        (6..=8, _, Some(_)) => (Actor::Bearer, lab.join_of(id)),
        (9..=11, _, Some(Machine { node: Some(node), name, drains, .. })) => {
            let evacuation =
                (first_seed > 64).then_some(Evacuation { drain: *drains, unsaved: None });
            let boot = BootId::from_u128(u128::from(second_seed / 128) + 1);
            let inventory = Inventory {
                boot,
                evacuation,
                ..machine_inventory(name, usize::from(second_seed % 4))
            };
            (Actor::Node(*node), Command::Node(NodeCommand::Update { node: *node, inventory }))
        }
        (12..=17, _, Some(machine)) => {
            let observations =
                [first_seed, second_seed].map(|seed| observation(machine.name.clone(), seed));
            let observe = ProvisionCommand::Observe(observations.into());
            (Actor::User(machine.provider), Command::Provision(observe))
        }
        (18, ..) => leader(ProvisionCommand::Keep(id)),
        (19, ..) => {
            leader(ProvisionCommand::Delete { machine: id, reason, force: second_seed > 128 })
        }
        (20, ..) => leader(ProvisionCommand::Reboot(id, reason)),
        (21, ..) if first_seed > 220 => {
            admin(ProvisionCommand::DeleteUnknown(service, machine_name("gpu", 99)))
        }
        (21, ..) if first_seed > 128 => admin(ProvisionCommand::Forget(id)),
        (21, ..) => {
            (Actor::Leader, Command::Cluster(Cluster::CallRoll { after: state.rolls.number }))
        }
        (24, Some(pool), _) => admin(budget(pool, lab.workspace, first_seed, second_seed)),
        _ => leader(ProvisionCommand::Drain { machine: id, reason, running }),
    }
}

fn configuration(service: PrincipalId, first_seed: u8, second_seed: u8) -> Command {
    let mut settings = provisioning(service);
    settings.min = u32::from(second_seed % 3);
    settings.max = u32::from(second_seed % 8);
    settings.zones =
        ["a", "b"].into_iter().take(usize::from(first_seed % 3)).map(Box::from).collect();
    settings.vm_image = (first_seed > 200).then(|| "image".into());
    if second_seed > 128 {
        settings.shapes[0].resources = None;
    }
    let name = ["gpu", "spot", "default", "a"][usize::from(first_seed % 4)];
    configure(name, first_seed % 8 == 3, settings, u32::from(second_seed % 5))
}

fn budget(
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

fn reason_of(number: u8) -> Reason {
    match number % 8 {
        0 => Reason::Idle,
        1 => Reason::Resized,
        2 => Reason::Operator,
        3 => Reason::CreateFailed(error(ErrorKind::Quota)),
        4 => Reason::NotJoined,
        5 => Reason::Unhealthy,
        6 => Reason::Unreachable,
        _ => Reason::Reclaimed,
    }
}

fn observation(machine: Box<str>, number: u8) -> Observation {
    let kinds = [ErrorKind::Capacity, ErrorKind::Quota, ErrorKind::Invalid];
    let error = error(kinds[usize::from(number / 16 % 3)]);
    match number % 16 {
        0..=3 => Observation::Created(machine),
        4 => Observation::CreateFailed(machine, error),
        5 | 6 => Observation::Stopped { machine, reclaimed: number > 100 },
        7 => Observation::Rebooted(machine, u32::from(number / 128) + 1),
        8 => Observation::BootLog(machine, "panic".into()),
        9 => Observation::Retrying(machine, Some(error)),
        10 => {
            let resources = Resources::of(&machine_inventory("m", 1));
            Observation::Shape(
                "small".into(),
                if number > 100 { Ok(resources) } else { Err(error) },
            )
        }
        11 => Observation::Unknown(vec![machine, "other".into(), machine_name("gpu", 99)]),
        _ => Observation::Deleted(machine),
    }
}

//! Failing machines: back-offs, the circuit breaker, repairs, and a pool's list of errors.

use super::*;
use yard_core::limits::*;

/// Reports, as the provider, that a machine could not be created, and then that it is deleted.
fn fail(cloud: &mut Cloud, id: MachineId, kind: ErrorKind) {
    cloud.lab.observe(id, |name| Observation::CreateFailed(name, error(kind)));
    cloud.lab.observe(id, Observation::Deleted);
}

/// The remaining back-off of each offering, in seconds.
fn waits_s(cloud: &Cloud) -> Vec<u64> {
    let pool = cloud.managed();
    let now_ms = cloud.lab.now_ms;
    let remaining_s = |offering| {
        pool.backoff(&offering, now_ms).map_or(0, |backoff| (backoff.until_ms - now_ms) / 1_000)
    };
    pool.settings.offerings().map(remaining_s).collect()
}

fn two_shapes_in_two_zones() -> Cloud {
    Cloud::with(|settings| {
        settings.shapes.push(ShapeChoice { name: "large".into(), ..settings.shapes[0].clone() });
        settings.zones = vec!["a".into(), "b".into()];
    })
}

#[test]
fn a_lack_of_capacity_backs_off_one_zone_by_one_step_per_round_of_orders() {
    let mut cloud = two_shapes_in_two_zones();
    for expected_s in [30, 60, 120, 240, 480, 900, 900] {
        let orders = [3, 1].map(|count| cloud.lab.order_machines(cloud.pool, count));
        orders.concat().into_iter().for_each(|id| fail(&mut cloud, id, ErrorKind::Capacity));
        assert_eq!(waits_s(&cloud), [expected_s, 0, 0, 0]);
        let early_order = ProvisionCommand::Order(Box::new(cloud.lab.order_of(cloud.pool, 0, 1)));
        cloud.lab.refused(Actor::Leader, Command::Provision(early_order));
        cloud.lab.wait(expected_s * 1_000);
    }
    assert_eq!(cloud.managed().failures, 0, "the breaker is for broken machines");
    // All 7 rounds of 4 machines are counted in one entry.
    assert_eq!(cloud.managed().errors.iter().map(|error| error.count).collect::<Vec<_>>(), [28]);
    cloud.ready();
    assert_eq!(cloud.managed().backoffs, []);
}

#[test]
fn a_quota_backs_off_all_zones_of_a_shape_and_initial_machines_are_ordered_again() {
    let mut cloud = two_shapes_in_two_zones();
    let settings = cloud.managed().settings.clone();
    cloud.lab.ok(cloud.lab.user(), reconfigure_command("gpu", settings, 2));
    let ids = cloud.lab.order_machines(cloud.pool, 3);
    assert_eq!(cloud.managed().initial, 0);
    fail(&mut cloud, ids[1], ErrorKind::Quota);
    fail(&mut cloud, ids[2], ErrorKind::Quota);
    cloud.lab.boot_machine(ids[0], 2);
    assert_eq!((waits_s(&cloud), cloud.managed().initial), (vec![30, 30, 0, 0], 1));
    // Configuring the pool again clears its back-offs, even without a change.
    cloud.lab.ok(cloud.lab.user(), cloud.changed(|_| ()));
    assert_eq!(waits_s(&cloud), [0; 4]);
}

#[test]
fn the_breaker_opens_half_opens_and_closes() {
    let mut cloud = Cloud::new();
    let remaining_pause_ms =
        |cloud: &Cloud| cloud.managed().paused_until_ms.saturating_sub(cloud.lab.now_ms);
    for (failure_count, id) in (1..).zip(cloud.lab.order_machines(cloud.pool, 6)) {
        cloud.destroy(id, Reason::NotJoined);
        assert_eq!(
            remaining_pause_ms(&cloud),
            if failure_count < BREAKER_FAILURES { 0 } else { BREAKER_MS }
        );
    }
    let early_order = ProvisionCommand::Order(Box::new(cloud.lab.order_of(cloud.pool, 0, 1)));
    cloud.lab.refused(Actor::Leader, Command::Provision(early_order));
    cloud.lab.wait(BREAKER_MS);
    // A machine whose agent never starts does not close the breaker.
    let probe_machine = cloud.order();
    cloud.lab.ok(Actor::Bearer, cloud.lab.join_of(probe_machine));
    cloud.destroy(probe_machine, Reason::Unreachable);
    assert_eq!(remaining_pause_ms(&cloud), 2 * BREAKER_MS);
    cloud.lab.wait(2 * BREAKER_MS);
    let (id, _) = cloud.ready();
    cloud.report_stopped(id);
    assert_eq!((cloud.managed().failures, cloud.managed().paused_until_ms), (0, 0));
}

#[test]
fn a_reboot_is_requested_once_and_dropped_if_the_machine_recovers() {
    let mut cloud = Cloud::new();
    let (id, node) = cloud.ready();
    let reboot = ProvisionCommand::Reboot(id, Reason::Unhealthy);
    cloud.lab.update_facts(node, |inventory| inventory.devices[0].healthy = false);
    assert_eq!(cloud.machine(id).unhealthy_since_ms, Some(cloud.lab.now_ms));
    cloud.lab.provision(reboot.clone());
    cloud.lab.refused(Actor::Leader, Command::Provision(reboot.clone()));
    assert_eq!(cloud.work().intents[0].wanted, Wanted::Reboot(1));
    cloud.lab.observe(id, |name| Observation::Rebooted(name, 1));
    cloud.lab.provision(reboot);
    cloud.lab.update_facts(node, |inventory| inventory.devices[0].healthy = true);
    assert_eq!(cloud.work().intents[0].wanted, Wanted::Watch { reachable: true });
    assert_eq!((cloud.machine(id).unhealthy_since_ms, cloud.managed().repairs_ms.len()), (None, 2));
}

#[test]
fn repeated_errors_keep_their_last_boot_logs_and_push_out_no_other() {
    let mut cloud = Cloud::with(|settings| settings.max = 40);
    let ids = cloud.lab.order_machines(cloud.pool, 2 * POOL_ERRORS_MAX as u64 + 1);
    fail(&mut cloud, ids[0], ErrorKind::Invalid);
    let long_log = format!("{}panic", "é".repeat(BOOT_LOG_BYTES_MAX));
    for &machine in &ids[1..] {
        let reason = Reason::NotJoined;
        cloud.lab.provision(ProvisionCommand::Delete { machine, reason, force: false });
        cloud.lab.observe(machine, |name| Observation::BootLog(name, long_log.as_str().into()));
    }
    let (first_error, later_errors) = cloud.managed().errors.split_first().unwrap();
    assert_eq!(first_error.reason, Reason::CreateFailed(error(ErrorKind::Invalid)));
    assert_eq!(
        (later_errors.len(), later_errors.iter().map(|entry| entry.count).sum::<u32>()),
        (3, 32)
    );
    for log in later_errors.iter().map(|entry| entry.boot_log.as_deref().unwrap()) {
        assert!(log.len() <= BOOT_LOG_BYTES_MAX && log.ends_with("épanic"));
    }
}

#[test]
fn a_machine_counts_once_among_the_errors_although_it_is_drained_and_then_deleted() {
    let mut cloud = Cloud::new();
    let ids = [(); 3].map(|()| cloud.ready()).map(|(machine, _)| machine);
    for machine in ids {
        let reason = Reason::OrderIncomplete;
        let drain_policy = RunningJobs::Wait;
        cloud.lab.provision(ProvisionCommand::Drain { machine, reason, running: drain_policy });
    }
    ids.into_iter().for_each(|id| cloud.destroy(id, Reason::OrderIncomplete));
    assert_eq!(cloud.managed().errors.iter().map(|error| error.count).collect::<Vec<_>>(), [3]);
}

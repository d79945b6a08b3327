//! Failing machines: order backoffs, the circuit breaker that pauses a pool's orders, reboots, and
//! a pool's list of errors.

use super::*;
use yard_core::limits::*;

/// Reports, as the provider, that a machine could not be created, and then that it is deleted.
fn fail_creation(cloud: &mut CloudFixture, id: MachineId, kind: ProviderFailureKind) {
    cloud
        .cluster
        .report_observation(id, |name| Observation::CreateFailed(name, provider_error(kind)));
    cloud.cluster.report_observation(id, Observation::Deleted);
}

/// The remaining backoff of each offering, in seconds.
fn remaining_backoffs_s(cloud: &CloudFixture) -> Vec<u64> {
    let pool = cloud.managed_pool();
    let now_ms = cloud.cluster.now_ms;
    let remaining_s = |offering| {
        pool.active_backoff(&offering, now_ms)
            .map_or(0, |backoff| (backoff.until_ms - now_ms) / 1_000)
    };
    pool.settings.offerings().map(remaining_s).collect()
}

fn cloud_with_two_shapes_in_two_zones() -> CloudFixture {
    CloudFixture::with_settings(|settings| {
        settings.shapes.push(ShapeChoice { name: "large".into(), ..settings.shapes[0].clone() });
        settings.zones = vec!["a".into(), "b".into()];
    })
}

#[test]
fn the_backoff_of_an_offering_doubles_once_per_round_of_capacity_errors() {
    let mut cloud = cloud_with_two_shapes_in_two_zones();
    for expected_backoff_s in [30, 60, 120, 240, 480, 900, 900] {
        let ids_by_order = [3, 1].map(|count| cloud.cluster.order_machines(cloud.pool, count));
        for id in ids_by_order.concat() {
            fail_creation(&mut cloud, id, ProviderFailureKind::Capacity);
        }
        assert_eq!(remaining_backoffs_s(&cloud), [expected_backoff_s, 0, 0, 0]);
        let order_during_backoff = ProvisionCommand::Order(Box::new(cloud.cluster.build_order(
            cloud.pool,
            FIRST_OFFERING,
            1,
        )));
        cloud.cluster.apply_refused(Actor::Leader, Command::Provision(order_during_backoff));
        cloud.cluster.advance_time(expected_backoff_s * 1_000);
    }
    assert_eq!(cloud.managed_pool().consecutive_failures, 0, "the breaker is for broken machines");
    // One error entry counts all 28 failures: 7 rounds of 4 machines.
    assert_eq!(
        cloud.managed_pool().errors.iter().map(|error| error.count).collect::<Vec<_>>(),
        [28]
    );
    cloud.add_ready_machine();
    assert_eq!(cloud.managed_pool().backoffs, []);
}

#[test]
fn a_quota_error_backs_off_all_zones_of_a_shape_and_leaves_the_initial_size_unmet() {
    let mut cloud = cloud_with_two_shapes_in_two_zones();
    let settings = cloud.managed_pool().settings.clone();
    let initial_count = 2;
    let reconfigure = reconfigure_command("gpu", settings, initial_count);
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), reconfigure);
    // The first two machines make up the pool's initial size (`--initial`). The second and the
    // third fail, so one initial machine remains to be ordered again.
    let ids = cloud.cluster.order_machines(cloud.pool, 3);
    assert_eq!(cloud.managed_pool().initial_machines_remaining, 0);
    fail_creation(&mut cloud, ids[1], ProviderFailureKind::Quota);
    fail_creation(&mut cloud, ids[2], ProviderFailureKind::Quota);
    let gpu_count = 2;
    cloud.cluster.boot_machine(ids[0], gpu_count);
    assert_eq!(
        (remaining_backoffs_s(&cloud), cloud.managed_pool().initial_machines_remaining),
        (vec![30, 30, 0, 0], 1)
    );
    // Configuring the pool again clears its backoffs, even without a change.
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), cloud.change_settings_command(|_| ()));
    assert_eq!(remaining_backoffs_s(&cloud), [0; 4]);
}

#[test]
fn the_breaker_opens_half_opens_and_closes() {
    let mut cloud = CloudFixture::new();
    let remaining_pause_ms = |cloud: &CloudFixture| {
        cloud.managed_pool().paused_until_ms.saturating_sub(cloud.cluster.now_ms)
    };
    for (failure_count, id) in (1..).zip(cloud.cluster.order_machines(cloud.pool, 6)) {
        cloud.force_delete(id, RebootOrRemovalReason::NotJoined);
        assert_eq!(
            remaining_pause_ms(&cloud),
            if failure_count < FAILURES_TO_OPEN_BREAKER { 0 } else { BREAKER_PAUSE_MS }
        );
    }
    let order_during_pause =
        ProvisionCommand::Order(Box::new(cloud.cluster.build_order(cloud.pool, FIRST_OFFERING, 1)));
    cloud.cluster.apply_refused(Actor::Leader, Command::Provision(order_during_pause));
    cloud.cluster.advance_time(BREAKER_PAUSE_MS);
    // A machine whose agent never starts does not close the breaker.
    let half_open_machine = cloud.order_machine();
    cloud.cluster.apply_ok(Actor::TokenBearer, cloud.cluster.join_command(half_open_machine));
    cloud.force_delete(half_open_machine, RebootOrRemovalReason::Unreachable);
    assert_eq!(remaining_pause_ms(&cloud), 2 * BREAKER_PAUSE_MS);
    cloud.cluster.advance_time(2 * BREAKER_PAUSE_MS);
    // A machine that becomes ready closes the breaker, and its later stop counts as no failure.
    let (id, _) = cloud.add_ready_machine();
    cloud.report_stopped(id);
    assert_eq!(
        (cloud.managed_pool().consecutive_failures, cloud.managed_pool().paused_until_ms),
        (0, 0)
    );
}

#[test]
fn a_reboot_is_requested_once_and_dropped_if_the_machine_recovers() {
    let mut cloud = CloudFixture::new();
    let (id, node) = cloud.add_ready_machine();
    let reboot = ProvisionCommand::Reboot(id, RebootOrRemovalReason::Unhealthy);
    cloud.cluster.update_inventory(node, |inventory| inventory.devices[0].healthy = false);
    assert_eq!(cloud.machine(id).unusable_since_ms, Some(cloud.cluster.now_ms));
    cloud.cluster.apply_provision_command(reboot.clone());
    cloud.cluster.apply_refused(Actor::Leader, Command::Provision(reboot.clone()));
    // The number in `Reboot` and `Rebooted` counts the machine's reboots.
    assert_eq!(cloud.intent_list().intents[0].action, DesiredAction::Reboot(1));
    cloud.cluster.report_observation(id, |name| Observation::Rebooted(name, 1));
    cloud.cluster.apply_provision_command(reboot);
    cloud.cluster.update_inventory(node, |inventory| inventory.devices[0].healthy = true);
    assert_eq!(cloud.intent_list().intents[0].action, DesiredAction::Watch { is_reachable: true });
    // Each of the two reboots counts as a repair of a machine.
    assert_eq!(
        (cloud.machine(id).unusable_since_ms, cloud.managed_pool().repair_times_ms.len()),
        (None, 2)
    );
}

#[test]
fn repeated_errors_keep_their_last_boot_logs_and_do_not_displace_other_errors() {
    let mut cloud = CloudFixture::with_settings(|settings| settings.machines_max = 40);
    let ids = cloud.cluster.order_machines(cloud.pool, 2 * POOL_ERRORS_MAX as u64 + 1);
    fail_creation(&mut cloud, ids[0], ProviderFailureKind::Invalid);
    let long_log = format!("{}panic", "é".repeat(BOOT_LOG_BYTES_MAX));
    for &machine in &ids[1..] {
        let reason = RebootOrRemovalReason::NotJoined;
        cloud.cluster.apply_provision_command(ProvisionCommand::Delete {
            machine,
            reason,
            force: false,
        });
        cloud.cluster.report_observation(machine, |name| {
            Observation::BootLog(name, long_log.as_str().into())
        });
    }
    let (first_error, later_errors) = cloud.managed_pool().errors.split_first().unwrap();
    assert_eq!(
        first_error.reason,
        RebootOrRemovalReason::CreateFailed(provider_error(ProviderFailureKind::Invalid))
    );
    // The 32 identical errors occupy only three entries, each with a boot log.
    assert_eq!(
        (later_errors.len(), later_errors.iter().map(|entry| entry.count).sum::<u32>()),
        (3, 32)
    );
    for log in later_errors.iter().map(|entry| entry.boot_log.as_deref().unwrap()) {
        assert!(log.len() <= BOOT_LOG_BYTES_MAX && log.ends_with("épanic"));
    }
}

#[test]
fn a_machine_that_is_drained_and_then_deleted_counts_as_one_error() {
    let mut cloud = CloudFixture::new();
    let ids = [(); 3].map(|()| cloud.add_ready_machine()).map(|(machine, _)| machine);
    for machine in ids {
        let reason = RebootOrRemovalReason::OrderIncomplete;
        let drain_policy = DrainPolicy::Wait;
        cloud.cluster.apply_provision_command(ProvisionCommand::Drain {
            machine,
            reason,
            drain_policy,
        });
    }
    ids.into_iter().for_each(|id| cloud.force_delete(id, RebootOrRemovalReason::OrderIncomplete));
    assert_eq!(
        cloud.managed_pool().errors.iter().map(|error| error.count).collect::<Vec<_>>(),
        [3]
    );
}

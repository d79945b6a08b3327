//! Tests of the obstacles to a *teardown*: stopping or removing pools. An obstacle's `Outlook` says
//! whether waiting can resolve it.

use super::*;
use serde_json::Value;

/// The maximum size of a pool that may order no more machines.
const STOPPED_POOL_MAX: u32 = 0;

fn pool(machines_max: u32, is_provider_connected: bool) -> v1::Pool {
    let managed = v1::ManagedPool {
        settings: Some(v1::Provisioning { max: machines_max, ..Default::default() }),
        instance: is_provider_connected.then(Default::default),
        ..Default::default()
    };
    v1::Pool { name: "gpu".into(), managed: Some(managed), ..Default::default() }
}

fn machine(state: MachineState) -> v1::Machine {
    let state = state.into();
    v1::Machine { name: "gpu-1".into(), pool: "gpu".into(), state, ..Default::default() }
}

#[test]
fn each_obstacle_has_an_outlook_and_a_fix() {
    let with_unsaved_data =
        v1::Machine { unsaved: Some(Default::default()), ..machine(MachineState::Idle) };
    let kind = v1::ProviderErrorKind::Invalid.into();
    let retried_error = Some(v1::ProviderError { kind, message: "credentials expired".into() });
    let deletion_refused =
        v1::Machine { retrying: retried_error, ..machine(MachineState::Deleting) };
    // The machine, whether its provider is connected, the outlook, and a part of the fix.
    let cases = [
        (deletion_refused, true, Outlook::Doubtful, "fix the cause"),
        (with_unsaved_data, true, Outlook::Blocked, "--force"),
        (machine(MachineState::Idle), true, Outlook::Doubtful, "yard fileserver ls"),
        (machine(MachineState::Draining), false, Outlook::InProgress, "--force"),
        (machine(MachineState::Deleting), true, Outlook::InProgress, "wait"),
        (machine(MachineState::Deleting), false, Outlook::Doubtful, "--forget"),
    ];
    for (machine, is_connected, outlook, expected_fix) in cases {
        let obstacles =
            TeardownObstacles::from_pools(&[pool(STOPPED_POOL_MAX, is_connected)], &[machine]);
        assert_eq!(obstacles.outlook(), Some(outlook), "{obstacles:?}");
        assert!(obstacles.findings()[0].fix.contains(expected_fix), "{obstacles:?}");
    }
    let is_connected = false;
    let stopped_pool = pool(STOPPED_POOL_MAX, is_connected);
    assert_eq!(TeardownObstacles::from_pools(&[stopped_pool], &[]).outlook(), None);
    let is_connected = true;
    let pool_that_can_order = pool(/* machines_max */ 2, is_connected);
    assert_eq!(
        TeardownObstacles::from_pools(&[pool_that_can_order], &[]).outlook(),
        Some(Outlook::Blocked)
    );
}

#[test]
fn report_lists_each_vm_once_and_includes_provider_errors() {
    let is_connected = true;
    let mut obstacles = TeardownObstacles::from_pools(
        &[pool(STOPPED_POOL_MAX, is_connected)],
        &[machine(MachineState::Deleting)],
    );
    let vm = |name: &str| v1::Vm { name: name.into(), ..Default::default() };
    let list = v1::ProviderVms {
        provider: "cloud".into(),
        vms: vec![vm("gpu-1"), v1::Vm { unknown: true, ..vm("gpu-2") }],
        error: "throttled".into(),
    };
    let include_every_vm = |_: &v1::Vm| true;
    obstacles.add_listed_vms(&[list], include_every_vm);
    let report = obstacles.report(&[PreviousSize { pool: "gpu".into(), min: 1, max: 4 }]);
    let summary = "2 VMs left (1 deleting, 1 unknown), and there may be more\n";
    assert!(report.text.starts_with(summary), "{}", report.text);
    let json = report.row.value;
    assert_eq!(json["complete"], false);
    assert_eq!(json["pools"][0]["undo"], "yard pool set gpu --min 1 --max 4");
    assert_eq!(json["vms"][1]["pool"], Value::Null);
    assert_eq!(
        json["problems"][0]["problem"],
        "cannot check which VMs provider cloud has: throttled"
    );
}

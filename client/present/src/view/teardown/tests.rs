use super::*;
use serde_json::Value;

fn pool(max: u32, is_connected: bool) -> v1::Pool {
    let managed = v1::ManagedPool {
        settings: Some(v1::Provisioning { max, ..Default::default() }),
        instance: is_connected.then(Default::default),
        ..Default::default()
    };
    v1::Pool { name: "gpu".into(), managed: Some(managed), ..Default::default() }
}

fn machine(state: MachineState) -> v1::Machine {
    let state = state.into();
    v1::Machine { name: "gpu-1".into(), pool: "gpu".into(), state, ..Default::default() }
}

#[test]
fn only_an_obstacle_that_can_disappear_is_waited_for() {
    let kept = v1::Machine { unsaved: Some(Default::default()), ..machine(MachineState::Idle) };
    let kind = v1::ProviderErrorKind::Invalid.into();
    let retrying = Some(v1::ProviderError { kind, message: "credentials expired".into() });
    let refused = v1::Machine { retrying, ..machine(MachineState::Deleting) };
    let cases = [
        (refused, true, Outlook::Doubtful, "fix the cause"),
        (kept, true, Outlook::Blocked, "--force"),
        (machine(MachineState::Idle), true, Outlook::Doubtful, "yard fileserver ls"),
        (machine(MachineState::Draining), false, Outlook::InProgress, "--force"),
        (machine(MachineState::Deleting), true, Outlook::InProgress, "wait"),
        (machine(MachineState::Deleting), false, Outlook::Doubtful, "--forget"),
    ];
    for (machine, is_connected, outlook, fix) in cases {
        let survey = Survey::of_pools(&[pool(0, is_connected)], &[machine]);
        assert_eq!(survey.outlook(), Some(outlook), "{survey:?}");
        assert!(survey.findings()[0].fix.contains(fix), "{survey:?}");
    }
    assert_eq!(Survey::of_pools(&[pool(0, false)], &[]).outlook(), None);
    assert_eq!(Survey::of_pools(&[pool(2, true)], &[]).outlook(), Some(Outlook::Blocked));
}

#[test]
fn a_report_has_each_vm_once_and_the_lists_that_failed() {
    let mut survey = Survey::of_pools(&[pool(0, true)], &[machine(MachineState::Deleting)]);
    let vm = |name: &str, unknown| v1::Vm { name: name.into(), unknown, ..Default::default() };
    let list = v1::ProviderVms {
        provider: "cloud".into(),
        vms: vec![vm("gpu-1", false), vm("gpu-2", true)],
        error: "throttled".into(),
    };
    survey.add_listed(&[list], |_| true);
    let item = survey.report(&[PreviousSize { pool: "gpu".into(), min: 1, max: 4 }]);
    let summary = "2 VMs left (1 deleting, 1 unknown), and there may be more\n";
    assert!(item.text.starts_with(summary), "{}", item.text);
    let value = item.row.value;
    assert_eq!(value["complete"], false);
    assert_eq!(value["pools"][0]["undo"], "yard pool set gpu --min 1 --max 4");
    assert_eq!(value["vms"][1]["pool"], Value::Null);
    assert_eq!(
        value["problems"][0]["problem"],
        "cannot check which VMs provider cloud has: throttled"
    );
}

//! Tests of the reconciler's timing and limits. `yard-sim pools` checks its safety under faults.

use super::*;
use crate::limits::CONCURRENT_CALLS_MAX;
use yard_core::provision::{CapacityType, FirstBootInputs, Intent, MachineResources, Offering};

/// The *visibility delay* is how long a cloud may still report a new VM as not found. A strongly
/// consistent cloud has none.
const NO_VISIBILITY_DELAY_MS: u64 = 0;

/// A reconciler whose calls finish immediately.
struct Harness {
    reconciler: Reconciler,
    now_ms: u64,
    /// Each call so far, as its start time and its text, such as `create a`.
    calls: Vec<(u64, String)>,
    /// Each observation so far, with the time at which it was sent.
    observations: Vec<(u64, Observation)>,
}

impl Harness {
    fn new(visibility_delay_ms: u64, intent_list: IntentList) -> Harness {
        let mut reconciler =
            Reconciler::new(PollingSettings { visibility_delay_ms, list_interval_ms: 60_000 });
        reconciler.set_intents(intent_list, 0);
        Harness { reconciler, now_ms: 0, calls: Vec::new(), observations: Vec::new() }
    }

    fn set_intents(&mut self, intent_list: IntentList) {
        self.reconciler.set_intents(intent_list, self.now_ms);
    }

    /// Runs until `until_ms`, and steps the reconciler only at the times that it requests.
    fn run_until(
        &mut self,
        until_ms: u64,
        cloud: impl Fn(&Action) -> Result<Reply, ProviderError>,
    ) {
        loop {
            let step = self.reconciler.step(self.now_ms);
            self.observations.extend(
                step.observations.into_iter().map(|observation| (self.now_ms, observation)),
            );
            for call in &step.calls {
                self.calls.push((self.now_ms, call.action.to_string()));
                self.reconciler.finish_call(call.id, cloud(&call.action), self.now_ms);
            }
            if step.calls.is_empty() {
                let Some(wake_at_ms) = step.wake_at_ms.filter(|at_ms| *at_ms <= until_ms) else {
                    break;
                };
                assert!(wake_at_ms > self.now_ms, "the service would spin");
                self.now_ms = wake_at_ms;
            }
        }
        self.now_ms = until_ms;
    }

    fn call_times_ms(&self, call: &str) -> Vec<u64> {
        let matching_calls = self.calls.iter().filter(|(_, recorded_call)| recorded_call == call);
        matching_calls.map(|(at_ms, _)| *at_ms).collect()
    }

    fn send_times_ms(&self, observation: &Observation) -> Vec<u64> {
        let matching_sends = self
            .observations
            .iter()
            .filter(|(_, sent_observation)| sent_observation == observation);
        matching_sends.map(|(at_ms, _)| *at_ms).collect()
    }
}

fn intent(name: &str, desired_action: DesiredAction) -> Intent {
    let offering = Offering { shape: "small".into(), zone: None, fallback_capacity_type: None };
    Intent {
        name: name.into(),
        pool: "pool".into(),
        offering,
        capacity_type: CapacityType::Spot,
        action: desired_action,
    }
}

fn empty_intent_list() -> IntentList {
    let cluster = ClusterId::from_u128(1);
    IntentList {
        cluster,
        intents: vec![],
        deleted_machines: vec![],
        shapes_to_describe: vec![],
        unknown_vms: vec![],
        unknown_vms_to_delete: None,
    }
}

/// An intent list with one intent, for the VM `a`.
fn intent_list_for_vm_a(desired_action: DesiredAction) -> IntentList {
    IntentList { intents: vec![intent("a", desired_action)], ..empty_intent_list() }
}

fn create_action() -> DesiredAction {
    DesiredAction::Create {
        first_boot_inputs: FirstBootInputs::default(),
        join_token: "secret".into(),
    }
}

fn provider_error(kind: ProviderFailureKind) -> ProviderError {
    ProviderError { kind, message: "failed".into() }
}

/// A fake cloud whose `get` always returns `state`, and whose `list` shows the VMs in
/// `listed_names` as running.
fn fake_cloud(
    state: VmState,
    listed_names: &[&str],
) -> impl Fn(&Action) -> Result<Reply, ProviderError> {
    let to_listed_vm =
        |name: &&str| ListedVm { name: (*name).into(), zone: None, state: VmState::Running };
    let listed_vms: Vec<_> = listed_names.iter().map(to_listed_vm).collect();
    move |action| {
        Ok(match action {
            Action::DescribeShape(_) => Reply::ShapeResources(MachineResources::default()),
            Action::Get(_) => Reply::State(state.clone()),
            Action::List => Reply::VmList(listed_vms.clone()),
            Action::BootLog(_) => Reply::BootLog("panic".into()),
            Action::Create(_) | Action::Delete(_) | Action::Reboot(_) => Reply::Accepted,
        })
    }
}

#[test]
fn a_create_starts_immediately_and_is_reported_until_the_intent_changes() {
    let mut harness = Harness::new(NO_VISIBILITY_DELAY_MS, intent_list_for_vm_a(create_action()));
    harness.run_until(7_000, fake_cloud(VmState::Running, &[]));
    harness.set_intents(intent_list_for_vm_a(DesiredAction::Watch { is_reachable: false }));
    harness.run_until(
        20_000,
        fake_cloud(VmState::Failed(provider_error(ProviderFailureKind::Quota)), &[]),
    );
    assert_eq!(harness.call_times_ms("create a"), [0]);
    assert_eq!(harness.send_times_ms(&Observation::Created("a".into())), [0, 2_000, 6_000]);
    assert_eq!(
        harness.send_times_ms(&Observation::CreateFailed(
            "a".into(),
            provider_error(ProviderFailureKind::Quota)
        ))[0],
        8_000
    );
}

#[test]
fn concurrent_calls_are_limited_and_a_delete_waits_for_the_running_create() {
    let intents = (0..40).map(|index| intent(&format!("m{index:02}"), create_action())).collect();
    let mut reconciler =
        Harness::new(NO_VISIBILITY_DELAY_MS, IntentList { intents, ..empty_intent_list() })
            .reconciler;
    let first_calls = reconciler.step(0).calls;
    assert_eq!(first_calls.len(), CONCURRENT_CALLS_MAX as usize + 1, "the creates, and a list");
    assert!(!format!("{first_calls:?}").contains("secret"));
    let intents = vec![intent("m00", DesiredAction::Delete { should_save_boot_log: false })];
    reconciler.set_intents(IntentList { intents, ..empty_intent_list() }, 1);
    assert_eq!(reconciler.step(1), Step::default());
    reconciler.finish_call(first_calls[0].id, Ok(Reply::Accepted), 2);
    let step = reconciler.step(2);
    assert_eq!(
        (step.calls[0].action.to_string(), step.observations),
        ("delete m00".into(), vec![])
    );
}

#[test]
fn throttling_pauses_all_creates_and_is_reported() {
    let intents = (0..40).map(|index| intent(&format!("m{index:02}"), create_action())).collect();
    let mut harness =
        Harness::new(NO_VISIBILITY_DELAY_MS, IntentList { intents, ..empty_intent_list() });
    harness.run_until(10_000, |_| Err(provider_error(ProviderFailureKind::Throttled)));
    let retried_creates =
        harness.calls.iter().filter(|(at_ms, call)| *at_ms > 0 && call.starts_with("create"));
    assert_eq!(retried_creates.map(|(at_ms, _)| *at_ms).collect::<Vec<_>>(), [1_000, 3_000, 7_000]);
    let mut harness = Harness::new(NO_VISIBILITY_DELAY_MS, intent_list_for_vm_a(create_action()));
    harness.run_until(5_000, |_| Err(provider_error(ProviderFailureKind::Throttled)));
    harness.run_until(10_000, fake_cloud(VmState::Running, &[]));
    let retrying_observation = |error| Observation::Retrying("a".into(), error);
    assert_eq!(
        harness.send_times_ms(&retrying_observation(Some(provider_error(
            ProviderFailureKind::Throttled
        )))),
        [3_000]
    );
    assert_eq!(harness.send_times_ms(&retrying_observation(None)), [7_000]);
}

#[test]
fn polls_start_quickly_and_stay_within_azures_limit_even_if_the_node_flaps() {
    let mut harness = Harness::new(
        NO_VISIBILITY_DELAY_MS,
        intent_list_for_vm_a(DesiredAction::Watch { is_reachable: true }),
    );
    harness.run_until(100_000, fake_cloud(VmState::Running, &[]));
    assert_eq!(
        harness.call_times_ms("get a"),
        [0_u64; 0],
        "a reachable node's VM is not polled, even if the cloud does not list it"
    );
    for second in 101..=700 {
        harness.set_intents(intent_list_for_vm_a(DesiredAction::Watch {
            is_reachable: second % 2 == 0,
        }));
        harness.run_until(second * 1_000, fake_cloud(VmState::Running, &[]));
    }
    let poll_times_ms = harness.call_times_ms("get a");
    assert_eq!(poll_times_ms[..3], [100_000, 100_025, 100_075]);
    // Azure allows a burst of 36 calls, and then one call every 5 seconds. The loop covers 600
    // simulated seconds.
    assert!((100..=36 + 600 / 5).contains(&poll_times_ms.len()), "{} polls", poll_times_ms.len());
}

#[test]
fn not_found_is_trusted_only_after_the_visibility_delay() {
    let stopped_observation = Observation::Stopped { machine: "a".into(), was_reclaimed: true };
    let deleted_observation = Observation::Deleted("a".into());
    let cases = [
        (DesiredAction::Watch { is_reachable: false }, stopped_observation),
        (DesiredAction::Delete { should_save_boot_log: false }, deleted_observation),
    ];
    for (desired_action, observation) in cases {
        for (visibility_delay_ms, expected_range_ms) in [(0, 0..=0), (60_000, 60_000..=65_000)] {
            let mut harness =
                Harness::new(visibility_delay_ms, intent_list_for_vm_a(desired_action.clone()));
            harness.run_until(100_000, fake_cloud(VmState::NotFound, &[]));
            assert!(
                expected_range_ms.contains(&harness.send_times_ms(&observation)[0]),
                "{observation:?}"
            );
        }
    }
}

#[test]
fn a_delete_is_repeated_until_a_get_confirms_it() {
    let visibility_delay_ms = 60_000;
    let mut harness = Harness::new(
        visibility_delay_ms,
        intent_list_for_vm_a(DesiredAction::Delete { should_save_boot_log: true }),
    );
    harness.run_until(20_000, fake_cloud(VmState::Running, &[]));
    harness.run_until(40_000, fake_cloud(VmState::Deleting, &[]));
    harness.run_until(
        50_000,
        fake_cloud(VmState::Terminated { was_reclaimed: false, error: None }, &[]),
    );
    assert_eq!(
        (harness.call_times_ms("boot-log a").len(), harness.call_times_ms("delete a").len()),
        (1, 2)
    );
    assert_eq!(harness.send_times_ms(&Observation::BootLog("a".into(), "panic".into()))[0], 0);
    assert!(harness.send_times_ms(&Observation::Deleted("a".into()))[0] > 40_000);
}

#[test]
fn nothing_starts_while_disconnected_and_a_reboot_is_not_repeated() {
    let intents = vec![intent("a", DesiredAction::Reboot(1)), intent("b", create_action())];
    let intent_list = IntentList { intents, ..empty_intent_list() };
    let mut harness = Harness::new(NO_VISIBILITY_DELAY_MS, intent_list.clone());
    harness.run_until(10, fake_cloud(VmState::Running, &[]));
    harness.reconciler.disconnect();
    assert_eq!(harness.reconciler.step(100_000), Step::default());
    harness.now_ms = 100_000;
    harness.set_intents(intent_list);
    harness.run_until(100_010, fake_cloud(VmState::Running, &[]));
    assert_eq!(
        (harness.call_times_ms("reboot a"), harness.call_times_ms("create b")),
        (vec![0], vec![0, 100_000])
    );
    assert_eq!(harness.send_times_ms(&Observation::Rebooted("a".into(), 1)), [0, 100_000]);
}

#[test]
fn a_vm_of_a_deleted_machine_is_deleted_and_other_vms_without_an_intent_are_reported() {
    // The cloud lists three VMs without an intent. `a` gets an intent before it would be reported
    // as unknown. `late` belongs to a machine that was already deleted. `old` remains unknown.
    let listed_names = ["a", "late", "old"];
    let mut harness = Harness::new(
        NO_VISIBILITY_DELAY_MS,
        IntentList { deleted_machines: vec!["late".into()], ..empty_intent_list() },
    );
    harness.run_until(1_000, fake_cloud(VmState::Running, &listed_names));
    assert_eq!(harness.call_times_ms("delete late"), [0]);
    let watch_intents = intent_list_for_vm_a(DesiredAction::Watch { is_reachable: true });
    harness
        .set_intents(IntentList { deleted_machines: vec!["late".into()], ..watch_intents.clone() });
    harness.run_until(6_000, fake_cloud(VmState::Running, &listed_names));
    harness.set_intents(IntentList { unknown_vms: vec!["old".into()], ..watch_intents });
    harness.run_until(100_000, fake_cloud(VmState::Running, &[]));
    assert_eq!(harness.observations, [(5_000, Observation::UnknownVms(vec!["old".into()]))]);
    harness.run_until(120_000, fake_cloud(VmState::NotFound, &[]));
    assert_eq!(harness.send_times_ms(&Observation::UnknownVms(vec![])), [120_000]);
    assert_eq!(harness.call_times_ms("delete old"), [0_u64; 0]);
}

#[test]
fn an_unknown_vm_is_deleted_on_request_and_stays_on_record_until_it_is_gone() {
    let listed_names = ["old", "other"];
    let intents_with_unknown_vms =
        IntentList { unknown_vms: listed_names.map(Into::into).into(), ..empty_intent_list() };
    let intents_with_deletion = IntentList {
        unknown_vms_to_delete: Some(vec!["old".into()]),
        ..intents_with_unknown_vms.clone()
    };
    let mut harness = Harness::new(NO_VISIBILITY_DELAY_MS, intents_with_unknown_vms.clone());
    harness.run_until(10_000, fake_cloud(VmState::Running, &listed_names));
    harness.set_intents(intents_with_deletion.clone());
    let running_cloud = fake_cloud(VmState::Running, &listed_names);
    harness.run_until(20_000, |action| match action {
        Action::Delete(_) => Err(provider_error(ProviderFailureKind::Invalid)),
        _ => running_cloud(action),
    });
    let delete_times_ms = harness.call_times_ms("delete old");
    assert!(delete_times_ms[0] == 10_000 && delete_times_ms.len() > 1, "{delete_times_ms:?}");

    // The scheduled retry is dropped when the operator's request to delete the VM is withdrawn.
    harness.set_intents(intents_with_unknown_vms);
    harness.run_until(100_000, &running_cloud);
    assert_eq!(harness.call_times_ms("delete old"), delete_times_ms);
    assert_eq!(harness.observations, []);

    harness.set_intents(intents_with_deletion);
    harness.run_until(101_000, &running_cloud);
    harness.run_until(110_000, fake_cloud(VmState::NotFound, &listed_names));
    let (_, first_observation) = &harness.observations[0];
    assert_eq!(*first_observation, Observation::UnknownVms(vec!["other".into()]));
    assert_eq!(harness.call_times_ms("delete other"), [0_u64; 0]);
}

#[test]
fn a_shape_is_described_repeatedly_while_it_is_in_the_intent_list() {
    let mut harness = Harness::new(
        NO_VISIBILITY_DELAY_MS,
        IntentList { shapes_to_describe: vec!["small".into()], ..empty_intent_list() },
    );
    harness.run_until(1_000, |_| Err(provider_error(ProviderFailureKind::Transient)));
    harness.run_until(3_000, fake_cloud(VmState::Running, &[]));
    harness.set_intents(empty_intent_list());
    harness.run_until(100_000, fake_cloud(VmState::Running, &[]));
    let shape_observation = |result| Observation::ShapeDescribed("small".into(), result);
    let failed_observation = shape_observation(Err(provider_error(ProviderFailureKind::Transient)));
    assert_eq!(
        harness.observations,
        [(750, failed_observation), (2_750, shape_observation(Ok(MachineResources::default())))]
    );
}

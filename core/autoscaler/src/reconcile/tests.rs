//! The timing and the limits of the reconciler. `yard-sim pools` checks its safety under faults.

use super::*;
use crate::limits::CALLS_MAX;
use yard_core::provision::{Bootstrap, Capacity, Intent, Offering, Resources};

/// A reconciler whose calls finish immediately.
struct Rig {
    reconciler: Reconciler,
    now_ms: u64,
    calls: Vec<(u64, String)>,
    observations: Vec<(u64, Observation)>,
}

impl Rig {
    fn new(visibility_ms: u64, work: ProviderWork) -> Rig {
        let mut reconciler = Reconciler::new(Settings { visibility_ms, list_interval_ms: 60_000 });
        reconciler.set_work(work, 0);
        Rig { reconciler, now_ms: 0, calls: Vec::new(), observations: Vec::new() }
    }

    fn set_work(&mut self, work: ProviderWork) {
        self.reconciler.set_work(work, self.now_ms);
    }

    /// Runs until `until_ms`, and steps the reconciler only at the times that it requests.
    fn run(&mut self, until_ms: u64, cloud: impl Fn(&Action) -> Result<Reply, ProviderError>) {
        loop {
            let step = self.reconciler.step(self.now_ms);
            self.observations.extend(
                step.observations.into_iter().map(|observation| (self.now_ms, observation)),
            );
            for call in &step.calls {
                self.calls.push((self.now_ms, call.action.to_string()));
                self.reconciler.finish(call.id, cloud(&call.action), self.now_ms);
            }
            if step.calls.is_empty() {
                let Some(wake_ms) = step.wake_ms.filter(|at_ms| *at_ms <= until_ms) else { break };
                assert!(wake_ms > self.now_ms, "the service would spin");
                self.now_ms = wake_ms;
            }
        }
        self.now_ms = until_ms;
    }

    fn times_of(&self, call: &str) -> Vec<u64> {
        self.calls.iter().filter(|(_, made)| made == call).map(|(at_ms, _)| *at_ms).collect()
    }

    fn sent_ms(&self, observation: &Observation) -> Vec<u64> {
        let sent = self.observations.iter().filter(|(_, other)| other == observation);
        sent.map(|(at_ms, _)| *at_ms).collect()
    }
}

fn intent(name: &str, wanted: Wanted) -> Intent {
    let offering = Offering { shape: "small".into(), zone: None, fallback: None };
    Intent { name: name.into(), pool: "pool".into(), offering, capacity: Capacity::Spot, wanted }
}

fn no_work() -> ProviderWork {
    let cluster = ClusterId::from_u128(1);
    ProviderWork {
        cluster,
        intents: vec![],
        deleted: vec![],
        shapes: vec![],
        unknown: vec![],
        discarded: None,
    }
}

fn work(wanted: Wanted) -> ProviderWork {
    ProviderWork { intents: vec![intent("a", wanted)], ..no_work() }
}

fn create() -> Wanted {
    Wanted::Create { bootstrap: Bootstrap::default(), token: "secret".into() }
}

fn error(kind: ErrorKind) -> ProviderError {
    ProviderError { kind, message: "failed".into() }
}

/// A fake cloud whose `get` always returns `state`, and whose `list` shows `listed` as running.
fn cloud(state: VmState, listed: &[&str]) -> impl Fn(&Action) -> Result<Reply, ProviderError> {
    let entry =
        |name: &&str| ListedVm { name: (*name).into(), zone: None, state: VmState::Running };
    let listed: Vec<_> = listed.iter().map(entry).collect();
    move |action| {
        Ok(match action {
            Action::Describe(_) => Reply::Described(Resources::default()),
            Action::Get(_) => Reply::State(state.clone()),
            Action::List => Reply::Listed(listed.clone()),
            Action::BootLog(_) => Reply::BootLog("panic".into()),
            Action::Create(_) | Action::Delete(_) | Action::Reboot(_) => Reply::Done,
        })
    }
}

#[test]
fn a_create_starts_immediately_and_is_reported_until_the_work_changes() {
    let mut rig = Rig::new(0, work(create()));
    rig.run(7_000, cloud(VmState::Running, &[]));
    rig.set_work(work(Wanted::Watch { reachable: false }));
    rig.run(20_000, cloud(VmState::Failed(error(ErrorKind::Quota)), &[]));
    assert_eq!(rig.times_of("create a"), [0]);
    assert_eq!(rig.sent_ms(&Observation::Created("a".into())), [0, 2_000, 6_000]);
    assert_eq!(
        rig.sent_ms(&Observation::CreateFailed("a".into(), error(ErrorKind::Quota)))[0],
        8_000
    );
}

#[test]
fn calls_are_limited_and_a_delete_waits_for_the_create() {
    let intents = (0..40).map(|nth| intent(&format!("m{nth:02}"), create())).collect();
    let mut reconciler = Rig::new(0, ProviderWork { intents, ..no_work() }).reconciler;
    let first = reconciler.step(0).calls;
    assert_eq!(first.len(), CALLS_MAX as usize + 1, "the creates, and a list");
    assert!(!format!("{first:?}").contains("secret"));
    let intents = vec![intent("m00", Wanted::Delete { boot_log: false })];
    reconciler.set_work(ProviderWork { intents, ..no_work() }, 1);
    assert_eq!(reconciler.step(1), Step::default());
    reconciler.finish(first[0].id, Ok(Reply::Done), 2);
    let step = reconciler.step(2);
    assert_eq!(
        (step.calls[0].action.to_string(), step.observations),
        ("delete m00".into(), vec![])
    );
}

#[test]
fn throttling_pauses_all_creates_and_is_reported() {
    let intents = (0..40).map(|nth| intent(&format!("m{nth:02}"), create())).collect();
    let mut rig = Rig::new(0, ProviderWork { intents, ..no_work() });
    rig.run(10_000, |_| Err(error(ErrorKind::Throttled)));
    let creates = rig.calls.iter().filter(|(at_ms, call)| *at_ms > 0 && call.starts_with("create"));
    assert_eq!(creates.map(|(at_ms, _)| *at_ms).collect::<Vec<_>>(), [1_000, 3_000, 7_000]);
    let mut rig = Rig::new(0, work(create()));
    rig.run(5_000, |_| Err(error(ErrorKind::Throttled)));
    rig.run(10_000, cloud(VmState::Running, &[]));
    let retrying = |error| Observation::Retrying("a".into(), error);
    assert_eq!(rig.sent_ms(&retrying(Some(error(ErrorKind::Throttled)))), [3_000]);
    assert_eq!(rig.sent_ms(&retrying(None)), [7_000]);
}

#[test]
fn polls_start_quickly_and_stay_within_azures_limit_even_if_the_node_flaps() {
    let mut rig = Rig::new(0, work(Wanted::Watch { reachable: true }));
    rig.run(100_000, cloud(VmState::Running, &[]));
    assert_eq!(rig.times_of("get a"), [], "an empty list triggers no poll");
    for second in 101..=700 {
        rig.set_work(work(Wanted::Watch { reachable: second % 2 == 0 }));
        rig.run(second * 1_000, cloud(VmState::Running, &[]));
    }
    let polls = rig.times_of("get a");
    assert_eq!(polls[..3], [100_000, 100_025, 100_075]);
    assert!((100..=36 + 600 / 5).contains(&polls.len()), "{} polls", polls.len());
}

#[test]
fn not_found_counts_only_once_the_vm_would_be_visible() {
    let stopped = Observation::Stopped { machine: "a".into(), reclaimed: true };
    let deleted = Observation::Deleted("a".into());
    let cases = [
        (Wanted::Watch { reachable: false }, stopped),
        (Wanted::Delete { boot_log: false }, deleted),
    ];
    for (wanted, observation) in cases {
        for (visibility_ms, expected_ms) in [(0, 0..=0), (60_000, 60_000..=65_000)] {
            let mut rig = Rig::new(visibility_ms, work(wanted.clone()));
            rig.run(100_000, cloud(VmState::NotFound, &[]));
            assert!(expected_ms.contains(&rig.sent_ms(&observation)[0]), "{observation:?}");
        }
    }
}

#[test]
fn a_delete_is_repeated_until_a_get_confirms_it() {
    let mut rig = Rig::new(60_000, work(Wanted::Delete { boot_log: true }));
    rig.run(20_000, cloud(VmState::Running, &[]));
    rig.run(40_000, cloud(VmState::Deleting, &[]));
    rig.run(50_000, cloud(VmState::Terminated { reclaimed: false, error: None }, &[]));
    assert_eq!((rig.times_of("boot-log a").len(), rig.times_of("delete a").len()), (1, 2));
    assert_eq!(rig.sent_ms(&Observation::BootLog("a".into(), "panic".into()))[0], 0);
    assert!(rig.sent_ms(&Observation::Deleted("a".into()))[0] > 40_000);
}

#[test]
fn nothing_starts_while_disconnected_and_a_reboot_is_not_repeated() {
    let intents = vec![intent("a", Wanted::Reboot(1)), intent("b", create())];
    let work = ProviderWork { intents, ..no_work() };
    let mut rig = Rig::new(0, work.clone());
    rig.run(10, cloud(VmState::Running, &[]));
    rig.reconciler.disconnect();
    assert_eq!(rig.reconciler.step(100_000), Step::default());
    rig.now_ms = 100_000;
    rig.set_work(work);
    rig.run(100_010, cloud(VmState::Running, &[]));
    assert_eq!((rig.times_of("reboot a"), rig.times_of("create b")), (vec![0], vec![0, 100_000]));
    assert_eq!(rig.sent_ms(&Observation::Rebooted("a".into(), 1)), [0, 100_000]);
}

#[test]
fn only_a_vm_that_stays_without_an_intent_is_reported_and_none_is_deleted() {
    let listed = ["a", "late", "old"];
    let mut rig = Rig::new(0, ProviderWork { deleted: vec!["late".into()], ..no_work() });
    rig.run(1_000, cloud(VmState::Running, &listed));
    assert_eq!(rig.times_of("delete late"), [0]);
    let watch = work(Wanted::Watch { reachable: true });
    rig.set_work(ProviderWork { deleted: vec!["late".into()], ..watch.clone() });
    rig.run(6_000, cloud(VmState::Running, &listed));
    rig.set_work(ProviderWork { unknown: vec!["old".into()], ..watch });
    rig.run(100_000, cloud(VmState::Running, &[]));
    assert_eq!(rig.observations, [(5_000, Observation::Unknown(vec!["old".into()]))]);
    rig.run(120_000, cloud(VmState::NotFound, &[]));
    assert_eq!(rig.sent_ms(&Observation::Unknown(vec![])), [120_000]);
    assert_eq!(rig.times_of("delete old"), []);
}

#[test]
fn a_discarded_vm_is_deleted_and_stays_on_record_until_it_is_gone() {
    let listed = ["old", "other"];
    let recorded = ProviderWork { unknown: listed.map(Into::into).into(), ..no_work() };
    let discarding = ProviderWork { discarded: Some(vec!["old".into()]), ..recorded.clone() };
    let mut rig = Rig::new(0, recorded.clone());
    rig.run(10_000, cloud(VmState::Running, &listed));
    rig.set_work(discarding.clone());
    let running = cloud(VmState::Running, &listed);
    rig.run(20_000, |action| match action {
        Action::Delete(_) => Err(error(ErrorKind::Invalid)),
        _ => running(action),
    });
    let tries = rig.times_of("delete old");
    assert!(tries[0] == 10_000 && tries.len() > 1, "{tries:?}");

    // A planned retry does not outlive the request.
    rig.set_work(recorded);
    rig.run(100_000, &running);
    assert_eq!(rig.times_of("delete old"), tries);
    assert_eq!(rig.observations, []);

    rig.set_work(discarding);
    rig.run(101_000, &running);
    rig.run(110_000, cloud(VmState::NotFound, &listed));
    assert_eq!(rig.observations[0].1, Observation::Unknown(vec!["other".into()]));
    assert_eq!(rig.times_of("delete other"), []);
}

#[test]
fn a_shape_is_described_for_as_long_as_the_work_asks() {
    let mut rig = Rig::new(0, ProviderWork { shapes: vec!["small".into()], ..no_work() });
    rig.run(1_000, |_| Err(error(ErrorKind::Transient)));
    rig.run(3_000, cloud(VmState::Running, &[]));
    rig.set_work(no_work());
    rig.run(100_000, cloud(VmState::Running, &[]));
    let shape = |result| Observation::Shape("small".into(), result);
    let failed = shape(Err(error(ErrorKind::Transient)));
    assert_eq!(rig.observations, [(750, failed), (2_750, shape(Ok(Resources::default())))]);
}

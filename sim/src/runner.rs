//! Runs the simulation of a whole cluster, [`World`], for one seed or for many in parallel, and
//! sums up the results.

use crate::coverage::Coverage;
use crate::invariants::Violation;
use crate::scenario::{COMMANDS_MIN, FAULTS_MIN, TASKS_MIN};
use crate::world::{Stats, World};
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

thread_local! {
    static LAST_PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The result of one seed's run.
#[derive(Debug)]
pub struct Outcome {
    /// The run's seed.
    pub seed: u64,
    /// The first invariant that was violated, if any.
    pub violation: Option<Violation>,
    /// The run's counters.
    pub stats: Stats,
    /// The simulated duration of the run.
    pub virtual_duration_us: u64,
    /// The coverage points that the run reached.
    pub coverage: Coverage,
    /// The event trace, if tracing was requested.
    pub trace: Option<String>,
    /// The simulated event that violated an invariant, with the state that it refers to. Present
    /// only if tracing was requested.
    pub dump: Option<String>,
}

/// Installs a panic hook that stores the message instead of printing it, so that a run can report
/// its panic as a violation.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        LAST_PANIC_MESSAGE.with_borrow_mut(|message| *message = Some(info.to_string()));
    }));
}

/// Takes the message of this thread's last panic.
pub(crate) fn take_panic_message() -> String {
    LAST_PANIC_MESSAGE.with_borrow_mut(Option::take).unwrap_or_else(|| "unknown".into())
}

/// Runs one seed. A panic counts as a violation, and so does a run with too few commands, tasks or
/// faults to be a useful test.
#[must_use]
pub fn run_seed(seed: u64, should_trace: bool) -> Outcome {
    let mut world = World::new(seed, should_trace);
    world.invariants.should_dump = should_trace;
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    if result.is_err() {
        world.record_violation("no_panic", take_panic_message());
    }
    let Stats { commands_applied, tasks_finished, faults_injected, .. } = world.stats;
    if commands_applied < COMMANDS_MIN || tasks_finished < TASKS_MIN || faults_injected < FAULTS_MIN
    {
        let message = format!(
            "{commands_applied} commands, {tasks_finished} tasks, {faults_injected} faults"
        );
        world.record_violation("enough_activity", message);
    }
    Outcome {
        seed,
        violation: world.violation.take(),
        stats: world.stats,
        virtual_duration_us: world.now_us,
        coverage: std::mem::take(&mut world.coverage),
        trace: world.trace.take(),
        dump: world.invariants.dump.take(),
    }
}

/// The summed results of many runs.
#[derive(Debug, Default)]
pub struct Totals {
    /// The number of runs.
    pub seed_count: u64,
    /// The sums of the runs' counters.
    pub stats: Stats,
    /// The total simulated time.
    pub virtual_duration_us: u64,
    /// The lowest numbers of applied commands, of finished tasks and of injected faults, among the
    /// runs without a violation.
    pub min_commands_tasks_faults: Option<(u64, u64, u64)>,
    /// How many runs reached each coverage point.
    pub coverage: Coverage,
    /// The violated invariants, each with its seed.
    pub violations: Vec<(u64, Violation)>,
}

impl Totals {
    /// Adds one run.
    pub fn add(&mut self, outcome: Outcome) {
        let stats = &outcome.stats;
        self.seed_count += 1;
        self.stats.commands_applied += stats.commands_applied;
        self.stats.tasks_finished += stats.tasks_finished;
        self.stats.faults_injected += stats.faults_injected;
        self.stats.elections_won += stats.elections_won;
        self.stats.snapshots_taken += stats.snapshots_taken;
        self.stats.events_handled += stats.events_handled;
        self.stats.inputs_copied_gib += stats.inputs_copied_gib;
        self.stats.input_cache_hits_gib += stats.input_cache_hits_gib;
        self.virtual_duration_us += outcome.virtual_duration_us;
        if outcome.violation.is_none() {
            let (commands_min, tasks_min, faults_min) =
                self.min_commands_tasks_faults.get_or_insert((u64::MAX, u64::MAX, u64::MAX));
            *commands_min = stats.commands_applied.min(*commands_min);
            *tasks_min = stats.tasks_finished.min(*tasks_min);
            *faults_min = stats.faults_injected.min(*faults_min);
        }
        self.coverage.add(&outcome.coverage);
        if let Some(violation) = outcome.violation {
            self.violations.push((outcome.seed, violation));
        }
    }
}

/// Runs seeds in parallel, and stops early after `violations_max` violations. After each run, calls
/// `on_progress` with the number of finished runs.
#[must_use]
pub fn run_seeds(
    seeds: &[u64],
    thread_count: usize,
    violations_max: usize,
    on_progress: impl Fn(u64) + Sync,
) -> Totals {
    let next_seed_index = AtomicU64::new(0);
    let should_stop = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..thread_count.max(1) {
            scope.spawn(|| {
                while !should_stop.load(Ordering::Relaxed) {
                    let seed_index = next_seed_index.fetch_add(1, Ordering::Relaxed) as usize;
                    let Some(seed) = seeds.get(seed_index) else { return };
                    let should_trace = false;
                    let outcome = run_seed(*seed, should_trace);
                    let mut totals = totals.lock().expect("`run_seed` catches its panics");
                    totals.add(outcome);
                    on_progress(totals.seed_count);
                    if totals.violations.len() >= violations_max {
                        should_stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    totals.into_inner().expect("`run_seed` catches its panics")
}

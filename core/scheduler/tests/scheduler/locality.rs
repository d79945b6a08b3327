//! Measures the savings and the cost of data locality: simulates a 16-hour working day of a small
//! cluster, with and without cache reports from its nodes.

use crate::scenario::ScriptRunner;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, NodeId};

const NODE_COUNT: u32 = 8;
/// The capacity of a node's cache, in GiB.
const CACHE_GIB: u64 = 800;
/// The GiB that a node copies per minute, at 1 Gbit/s.
const GIB_PER_MINUTE: u64 = 7;
const DAY_MINUTES: u64 = 16 * 60;

/// A seeded linear congruential generator, so that both runs get the same workload.
struct Rng {
    state: u64,
}

impl Rng {
    /// A random number in `0..end`.
    fn next_below(&mut self, end: u64) -> u64 {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) % end
    }
}

/// The properties of a job, which are encoded in its name: these four fields in order, separated by
/// hyphens.
struct JobInfo {
    dataset: String,
    /// 0 for a whole-node job, which reads no dataset.
    dataset_gib: u64,
    submitted_minute: u64,
    duration_minutes: u64,
}

impl JobInfo {
    fn parse(name: &str) -> JobInfo {
        let fields: Vec<&str> = name.split('-').collect();
        let [dataset, gib, submitted, duration] = fields[..] else { panic!("{name}") };
        let number = |text: &str| text.parse::<u64>().expect("a number");
        JobInfo {
            dataset: dataset.into(),
            dataset_gib: number(gib),
            submitted_minute: number(submitted),
            duration_minutes: number(duration),
        }
    }
}

/// The total time that a set of jobs has waited in the queue.
#[derive(Debug, Default)]
struct QueueWaits {
    total_minutes: u64,
    job_count: u64,
}

/// The totals of a simulated day.
#[derive(Debug, Default)]
struct DayTotals {
    copied_gib: u64,
    whole_node_waits: QueueWaits,
    small_job_waits: QueueWaits,
}

impl DayTotals {
    /// Adds a job that has waited from its submission until `until_minute`.
    fn add_wait(&mut self, job: &JobInfo, until_minute: u64) {
        let is_small = job.dataset_gib > 0;
        let waits = if is_small { &mut self.small_job_waits } else { &mut self.whole_node_waits };
        waits.total_minutes += until_minute - job.submitted_minute;
        waits.job_count += 1;
    }
}

struct Simulation {
    script: ScriptRunner,
    should_report_caches: bool,
    /// The datasets in each node's cache with their GiB, least recently used first.
    caches: BTreeMap<NodeId, Vec<(String, u64)>>,
    /// The running allocations, as (minute in which it finishes, id).
    running_allocations: BTreeSet<(u64, AllocationId)>,
    /// The lowest allocation id that `start_jobs` has not handled yet.
    first_unseen_allocation: AllocationId,
    totals: DayTotals,
}

impl Simulation {
    fn new(should_report_caches: bool) -> Simulation {
        let mut script = ScriptRunner::new();
        // Skip the audit of the whole state after each command.
        script.cluster.should_check_invariants = false;
        for index in 0..NODE_COUNT {
            script.run(&format!("join n{index} cpus=64 gpus=h100:8"));
        }
        Simulation {
            script,
            should_report_caches,
            caches: BTreeMap::new(),
            running_allocations: BTreeSet::new(),
            first_unseen_allocation: AllocationId(0),
            totals: DayTotals::default(),
        }
    }

    /// Commits the next plan, and copies the datasets of the jobs that start.
    fn start_jobs(&mut self, minute: u64) {
        self.script.run("commit");
        let state = &self.script.cluster.state;
        let new_allocations = state.allocations.iter_from(self.first_unseen_allocation);
        let new_allocations: Vec<_> = new_allocations
            .map(|(id, allocation)| (id, allocation.job, allocation.assignments[0].node))
            .collect();
        for (id, job, node) in new_allocations {
            self.first_unseen_allocation = AllocationId(id.0 + 1);
            let info = JobInfo::parse(&self.script.cluster.state.jobs[job].compiled.name);
            self.totals.add_wait(&info, minute);
            let copied_gib = if info.dataset_gib > 0 {
                self.copy_dataset(node, &info.dataset, info.dataset_gib)
            } else {
                0
            };
            self.running_allocations
                .insert((minute + info.duration_minutes + copied_gib / GIB_PER_MINUTE, id));
        }
    }

    /// Adds the waits of the jobs that are still pending at the end of the day to the totals.
    fn add_pending_waits(&mut self) {
        let state = &self.script.cluster.state;
        for (key, ()) in state.pending_jobs.iter() {
            self.totals.add_wait(&JobInfo::parse(&state.jobs[key.job].compiled.name), DAY_MINUTES);
        }
    }

    /// Copies a dataset to a node unless it is cached there. Returns the GiB copied.
    fn copy_dataset(&mut self, node: NodeId, dataset: &str, gib: u64) -> u64 {
        let cache = self.caches.entry(node).or_default();
        let cached_index = cache.iter().position(|(name, _)| name == dataset);
        if let Some(index) = cached_index {
            cache.remove(index);
        }
        cache.push((dataset.into(), gib));
        while cache.iter().map(|(_, gib)| gib).sum::<u64>() > CACHE_GIB {
            cache.remove(0);
        }
        if self.should_report_caches {
            let datasets: String =
                cache.iter().map(|(name, gib)| format!(" {name}={gib}GiB")).collect();
            let node_name = self.script.cluster.state.nodes[node].name.to_string();
            // The script command `keep` reports the contents of a node's cache.
            self.script.run(&format!("keep {node_name}{datasets}"));
        }
        let copied_gib = if cached_index.is_some() { 0 } else { gib };
        self.totals.copied_gib += copied_gib;
        copied_gib
    }
}

/// Simulates a day with datasets of 20 to 240 GiB, some popular, and occasional whole-node jobs.
fn simulate_day(should_report_caches: bool, seed: u64) -> DayTotals {
    let mut simulation = Simulation::new(should_report_caches);
    let mut rng = Rng { state: seed };
    let mut next_submit_minute = 0;
    for minute in 0..DAY_MINUTES {
        while let Some((finish_minute, allocation_id)) =
            simulation.running_allocations.first().copied()
            && finish_minute <= minute
        {
            simulation.running_allocations.pop_first();
            simulation.script.run(&format!("end {allocation_id}"));
        }
        while next_submit_minute <= minute {
            next_submit_minute += rng.next_below(11);
            let duration_minutes = 20 + rng.next_below(100);
            let is_whole_node = rng.next_below(8) == 0;
            // The minimum of two draws makes datasets with low numbers more popular.
            let dataset_index = rng.next_below(12).min(rng.next_below(12));
            let gib = 20 * (1 + dataset_index);
            let gpu_count = 1 + rng.next_below(3);
            let command = if is_whole_node {
                format!("submit none-0-{minute}-{} gpus=8 cpus=32", 2 * duration_minutes)
            } else {
                let name = format!("set{dataset_index}-{gib}-{minute}-{duration_minutes}");
                format!("submit {name} gpus={gpu_count} cpus=4 reads=set{dataset_index}")
            };
            simulation.script.run(&command);
        }
        simulation.start_jobs(minute);
    }
    simulation.add_pending_waits();
    simulation.totals
}

/// Asserts that locality saves at least a fifth of the copying over `day_count` days, and adds at
/// most a minute to the mean wait of whole-node jobs.
fn assert_locality_saves_copying(day_count: u64) {
    let simulate = |should_report_caches| {
        (0..day_count).map(|seed| simulate_day(should_report_caches, seed)).collect::<Vec<_>>()
    };
    let with_locality = simulate(true);
    let without_locality = simulate(false);
    let copied_gib = |days: &[DayTotals]| days.iter().map(|day| day.copied_gib).sum::<u64>();
    assert!(
        copied_gib(&with_locality) * 100 <= copied_gib(&without_locality) * 80,
        "{with_locality:?} {without_locality:?}"
    );
    let mean_wait_minutes = |days: &[DayTotals]| {
        let minutes: u64 = days.iter().map(|day| day.whole_node_waits.total_minutes).sum();
        let job_count: u64 = days.iter().map(|day| day.whole_node_waits.job_count).sum();
        minutes as f64 / job_count as f64
    };
    assert!(
        mean_wait_minutes(&with_locality) <= mean_wait_minutes(&without_locality) + 1.0,
        "{with_locality:?} {without_locality:?}"
    );
}

/// One different placement changes the rest of a day, so the saving of a single day varies from 0%
/// to 42%. If this test fails after a change of the scheduler, the test over 20 days shows whether
/// the saving really fell.
#[test]
fn locality_saves_copying_without_delaying_whole_node_jobs() {
    assert_locality_saves_copying(3);
}

/// Over these 20 days, locality saves 24% of the copying. Each day is simulated twice: with and
/// without locality.
#[test]
#[ignore = "slow: simulates 40 days"]
fn locality_saves_copying_over_20_days() {
    assert_locality_saves_copying(20);
}

//! Measures the savings and the cost of data locality: simulates a day of a small cluster, with and
//! without cache reports from its nodes.

use crate::scenario::Script;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, NodeId};

const NODES: u32 = 8;
/// The capacity of a node's cache, in GiB.
const CACHE_GIB: u64 = 800;
/// The GiB that a node copies per minute, at 1 Gbit/s.
const GIB_PER_MINUTE: u64 = 7;
const MINUTES: u64 = 16 * 60;

/// A seeded random generator, so that both runs get the same workload.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// The totals of a simulated day.
#[derive(Debug, Default)]
struct Day {
    copied_gib: u64,
    /// The total waiting minutes of whole-node jobs, and of all other jobs.
    waited: [u64; 2],
    jobs: [u64; 2],
}

struct Cluster {
    script: Script,
    reports_caches: bool,
    /// Each node's cache, least recently used first.
    kept: BTreeMap<NodeId, Vec<(String, u64)>>,
    /// When each allocation ends.
    ends: BTreeSet<(u64, AllocationId)>,
    next: AllocationId,
    day: Day,
}

impl Cluster {
    fn new(reports_caches: bool) -> Cluster {
        let mut script = Script::new();
        script.lab.audit = false;
        for node in 0..NODES {
            script.run(&format!("join n{node} cpus=64 gpus=h100:8"));
        }
        let kept = BTreeMap::new();
        let ends = BTreeSet::new();
        let next = AllocationId(0);
        Cluster { script, reports_caches, kept, ends, next, day: Day::default() }
    }

    /// Commits the next plan. Job names are `DATASET-GIB-SUBMITTED_MINUTE-MINUTES`.
    fn start(&mut self, minute: u64) {
        self.script.run("commit");
        let state = &self.script.lab.state;
        let new = state.allocations.iter_from(self.next);
        let new: Vec<_> =
            new.map(|(id, allocation)| (id, allocation.job, allocation.shares[0].node)).collect();
        for (id, job, node) in new {
            self.next = AllocationId(id.0 + 1);
            let name = self.script.lab.state.jobs[job].plan.name.to_string();
            let words: Vec<&str> = name.split('-').collect();
            let number = |index: usize| words[index].parse::<u64>().expect("a number");
            let dataset = words[0];
            let gib = number(1);
            let submitted = number(2);
            let duration = number(3);
            let is_small = usize::from(gib > 0);
            self.day.waited[is_small] += minute - submitted;
            self.day.jobs[is_small] += 1;
            let copied = if gib > 0 { self.copy(node, dataset, gib) } else { 0 };
            self.ends.insert((minute + duration + copied / GIB_PER_MINUTE, id));
        }
    }

    /// Counts the jobs that the day has not started.
    fn count_waiting(&mut self) {
        let state = &self.script.lab.state;
        for (key, ()) in state.pending.iter() {
            let name = &state.jobs[key.job].plan.name;
            let number =
                |index| name.split('-').nth(index).and_then(|word| word.parse::<u64>().ok());
            let gib = number(1).expect("a size");
            let submitted = number(2).expect("a time");
            let is_small = usize::from(gib > 0);
            self.day.waited[is_small] += MINUTES - submitted;
            self.day.jobs[is_small] += 1;
        }
    }

    /// Copies a dataset to a node unless it is cached there. Returns the GiB copied.
    fn copy(&mut self, node: NodeId, dataset: &str, gib: u64) -> u64 {
        let kept = self.kept.entry(node).or_default();
        let before = kept.iter().position(|(name, _)| name == dataset);
        before.map(|index| kept.remove(index));
        kept.push((dataset.into(), gib));
        while kept.iter().map(|(_, gib)| gib).sum::<u64>() > CACHE_GIB {
            kept.remove(0);
        }
        if self.reports_caches {
            let datasets: String =
                kept.iter().map(|(name, gib)| format!(" {name}={gib}GiB")).collect();
            let name = self.script.lab.state.nodes[node].name.to_string();
            self.script.run(&format!("keep {name}{datasets}"));
        }
        let copied = if before.is_some() { 0 } else { gib };
        self.day.copied_gib += copied;
        copied
    }
}

/// Simulates a day with datasets of 20 to 240 GiB, some popular, and occasional whole-node jobs.
fn day(reports_caches: bool, seed: u64) -> Day {
    let mut cluster = Cluster::new(reports_caches);
    let mut rng = Rng(seed);
    let mut next = 0;
    for minute in 0..MINUTES {
        while let Some(end) =
            cluster.ends.first().copied().filter(|(end_minute, _)| *end_minute <= minute)
        {
            cluster.ends.remove(&end);
            cluster.script.run(&format!("end {}", end.1));
        }
        while next <= minute {
            next += rng.below(11);
            let duration = 20 + rng.below(100);
            let is_whole = rng.below(8) == 0;
            let set = rng.below(12).min(rng.below(12));
            let gib = 20 * (1 + set);
            let gpus = 1 + rng.below(3);
            cluster.script.run(&if is_whole {
                format!("submit none-0-{minute}-{} gpus=8 cpus=32", 2 * duration)
            } else {
                format!(
                    "submit set{set}-{gib}-{minute}-{duration} gpus={gpus} cpus=4 reads=set{set}"
                )
            });
        }
        cluster.start(minute);
    }
    cluster.count_waiting();
    cluster.day
}

/// Asserts that locality saves a fifth of the copying over so many days, and adds at most a minute
/// to the mean wait of whole-node jobs.
fn assert_locality_pays_off(days: u64) {
    let simulate =
        |reports_caches| (0..days).map(|seed| day(reports_caches, seed)).collect::<Vec<_>>();
    let with_locality = simulate(true);
    let without_locality = simulate(false);
    let copied_gib = |days: &[Day]| days.iter().map(|day| day.copied_gib).sum::<u64>();
    assert!(
        copied_gib(&with_locality) * 100 <= copied_gib(&without_locality) * 80,
        "{with_locality:?} {without_locality:?}"
    );
    let mean_wait_minutes = |days: &[Day]| {
        let minutes: u64 = days.iter().map(|day| day.waited[0]).sum();
        let jobs: u64 = days.iter().map(|day| day.jobs[0]).sum();
        minutes as f64 / jobs as f64
    };
    assert!(
        mean_wait_minutes(&with_locality) <= mean_wait_minutes(&without_locality) + 1.0,
        "{with_locality:?} {without_locality:?}"
    );
}

/// One different placement changes the rest of a day, so a single day saves between nothing and
/// 42%. If this test fails after a change of the scheduler, the one over 20 days shows whether the
/// saving really fell.
#[test]
fn locality_saves_copying_without_delaying_whole_node_jobs() {
    assert_locality_pays_off(3);
}

/// These days save 24% in total.
#[test]
#[ignore = "slow: simulates 40 days"]
fn locality_saves_copying_over_20_days() {
    assert_locality_pays_off(20);
}

//! What it saves that jobs go where their data lies, and whom it costs something: a day of a small
//! cluster, once with what its nodes tell and once without.

use crate::scenario::Script;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, NodeId};

const NODES: u32 = 8;
/// What a node keeps, in GiB.
const KEPT_GIB: u64 = 800;
/// What a node copies in a minute, at a Gbit/s.
const GIB_A_MINUTE: u64 = 7;
const MINUTES: u64 = 16 * 60;

/// The same numbers for both days.
struct Chance(u64);

impl Chance {
    fn below(&mut self, end: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// What a day came to.
#[derive(Debug, Default)]
struct Day {
    copied_gib: u64,
    /// Minutes that jobs for whole machines waited, all together, and that all others did.
    waited: [u64; 2],
    jobs: [u64; 2],
}

struct Cluster {
    script: Script,
    tells: bool,
    /// What each node keeps, with what was used longest ago first.
    kept: BTreeMap<NodeId, Vec<(String, u64)>>,
    /// When each allocation ends.
    ends: BTreeSet<(u64, AllocationId)>,
    next: AllocationId,
    day: Day,
}

impl Cluster {
    fn new(tells: bool) -> Cluster {
        let mut script = Script::new();
        script.lab.audit = false;
        for node in 0..NODES {
            script.run(&format!("join n{node} cpus=64 gpus=h100:8"));
        }
        let (kept, ends, next) = (BTreeMap::new(), BTreeSet::new(), AllocationId(0));
        Cluster { script, tells, kept, ends, next, day: Day::default() }
    }

    /// Starts what can start. Names of jobs say what they read, and for how long they run.
    fn start(&mut self, minute: u64) {
        self.script.run("commit");
        let state = &self.script.lab.state;
        let new = state.allocations.iter_from(self.next);
        let new: Vec<_> = new.map(|(id, it)| (id, it.job, it.shares[0].node)).collect();
        for (id, job, node) in new {
            self.next = AllocationId(id.0 + 1);
            let name = self.script.lab.state.jobs[job].plan.name.to_string();
            let words: Vec<&str> = name.split('-').collect();
            let number = |at: usize| words[at].parse::<u64>().expect("a number");
            let (thing, gib, submitted, takes) = (words[0], number(1), number(2), number(3));
            let is_small = usize::from(gib > 0);
            self.day.waited[is_small] += minute - submitted;
            self.day.jobs[is_small] += 1;
            let copied = if gib > 0 { self.copy(node, thing, gib) } else { 0 };
            self.ends.insert((minute + takes + copied / GIB_A_MINUTE, id));
        }
    }

    /// Counts the jobs that the day has not started.
    fn count_waiting(&mut self) {
        let state = &self.script.lab.state;
        for (key, ()) in state.pending.iter() {
            let name = &state.jobs[key.job].plan.name;
            let number = |at| name.split('-').nth(at).and_then(|word| word.parse::<u64>().ok());
            let (gib, submitted) = (number(1).expect("a size"), number(2).expect("a time"));
            let is_small = usize::from(gib > 0);
            self.day.waited[is_small] += MINUTES - submitted;
            self.day.jobs[is_small] += 1;
        }
    }

    /// A node copies what it has not.
    fn copy(&mut self, node: NodeId, thing: &str, gib: u64) -> u64 {
        let kept = self.kept.entry(node).or_default();
        let before = kept.iter().position(|(name, _)| name == thing);
        before.map(|at| kept.remove(at));
        kept.push((thing.into(), gib));
        while kept.iter().map(|(_, gib)| gib).sum::<u64>() > KEPT_GIB {
            kept.remove(0);
        }
        if self.tells {
            let things: String =
                kept.iter().map(|(name, gib)| format!(" {name}={gib}GiB")).collect();
            let name = self.script.lab.state.nodes[node].name.to_string();
            self.script.run(&format!("keep {name}{things}"));
        }
        let copied = if before.is_some() { 0 } else { gib };
        self.day.copied_gib += copied;
        copied
    }
}

/// Sets of 20 to 240 GiB, some of which many read, and now and then a job for a whole machine.
fn day(tells: bool, seed: u64) -> Day {
    let (mut cluster, mut chance) = (Cluster::new(tells), Chance(seed));
    let mut next = 0;
    for minute in 0..MINUTES {
        while let Some(end) = cluster.ends.first().copied().filter(|(at, _)| *at <= minute) {
            cluster.ends.remove(&end);
            cluster.script.run(&format!("end {}", end.1));
        }
        while next <= minute {
            next += chance.below(11);
            let (takes, is_whole) = (20 + chance.below(100), chance.below(8) == 0);
            let set = chance.below(12).min(chance.below(12));
            let gib = 20 * (1 + set);
            let gpus = 1 + chance.below(3);
            cluster.script.run(&match is_whole {
                true => format!("submit none-0-{minute}-{} gpus=8 cpus=32", 2 * takes),
                false => format!(
                    "submit set{set}-{gib}-{minute}-{takes} gpus={gpus} cpus=4 reads=set{set}"
                ),
            });
        }
        cluster.start(minute);
    }
    cluster.count_waiting();
    cluster.day
}

/// One different placement changes the rest of a day, so this compares the sums of several.
#[test]
fn a_day_copies_less_and_whole_machines_are_no_rarer() {
    let [near, blind] = [true, false].map(|tells| [0, 1, 2].map(|seed| day(tells, seed)));
    let copied = |days: &[Day]| days.iter().map(|day| day.copied_gib).sum::<u64>();
    assert!(copied(&near) * 100 < copied(&blind) * 85, "{near:?} {blind:?}");
    let waited = |days: &[Day]| days.iter().map(|day| day.waited[0] / day.jobs[0]).sum::<u64>();
    assert!(waited(&near) <= waited(&blind) + 3, "{near:?} {blind:?}");
}

//! Three coordinators on three hosts, under every possible partition of the links between them.

use crate::world::await_some;
use crate::world::trio::{Setup, Trio};
use crate::world::yard::Running;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the test checks that no submit is acknowledged without a connected majority.
const SILENCE: Duration = Duration::from_millis(800);
/// The time within which a connected majority must accept writes again.
const HEALED: Duration = Duration::from_secs(10);
/// The directed links between the three hosts.
const LINKS: [(u8, u8); 6] = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];

/// A set of blocked links, as a bit mask over [`LINKS`].
type Pattern = u8;

/// Three coordinators whose links can be blocked.
struct Net {
    trio: Trio,
    cut: Pattern,
    /// The id of each acknowledged job, by name.
    acked: BTreeMap<String, u64>,
    asked: u32,
}

impl Net {
    fn start() -> Net {
        let trio = Trio::start(Setup::default());
        Net { trio, cut: 0, acked: BTreeMap::new(), asked: 0 }
    }

    /// Blocks exactly the links in `partition`.
    fn cut(&mut self, partition: Pattern) {
        for (bit, (from, to)) in LINKS.into_iter().enumerate() {
            match (self.cut >> bit & 1, partition >> bit & 1) {
                (0, 1) => self.trio.network.cut(from, to),
                (1, 0) => self.trio.network.heal(from, to),
                _ => {}
            }
        }
        self.cut = partition;
    }

    /// Starts the submission of a job with a unique name.
    fn submit(&mut self) -> (String, Running) {
        self.asked += 1;
        let name = format!("j{}", self.asked);
        let running = self.trio.yard(&["submit", "--name", &name, "--", "true"]).spawn();
        (name, running)
    }

    /// Submits jobs until one is acknowledged, and returns how long that took.
    fn must_ack(&mut self, context: &str) -> Duration {
        let started_at = Instant::now();
        let (name, job_id) = await_some(&format!("a submit is acknowledged {context}"), || {
            let (name, running) = self.submit();
            let result = running.end();
            (result.code == 0).then(|| (name, result.out.trim().parse().expect("a job id")))
        });
        self.acked.insert(name, job_id);
        started_at.elapsed()
    }

    /// Asserts that a submit is not acknowledged.
    fn must_not_ack(&mut self, context: &str) {
        let (_, mut running) = self.submit();
        let deadline = Instant::now() + SILENCE;
        while Instant::now() < deadline {
            let exit_code = running.has_ended();
            assert_ne!(exit_code, Some(0), "a submit was acknowledged {context}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// The position of a link's bit in a [`Partition`].
fn bit(link: (u8, u8)) -> usize {
    LINKS.iter().position(|candidate| *candidate == link).expect("a link")
}

/// Whether some two coordinators are connected in both directions.
fn has_majority(partition: Pattern) -> bool {
    let is_blocked = |link: (u8, u8)| partition >> bit(link) & 1 == 1;
    [(1, 2), (1, 3), (2, 3)].into_iter().any(|(a, b)| !is_blocked((a, b)) && !is_blocked((b, a)))
}

/// The same partition with the hosts renumbered.
fn renamed(partition: Pattern, permutation: [u8; 3]) -> Pattern {
    let renumber = |host: u8| permutation[usize::from(host) - 1];
    let blocked_links = LINKS.into_iter().enumerate().filter(|(bit, _)| partition >> bit & 1 == 1);
    blocked_links
        .fold(0, |permuted, (_, (from, to))| permuted | 1 << bit((renumber(from), renumber(to))))
}

/// One representative of each class of partitions that differ only in the numbering of the hosts.
fn kinds() -> Vec<Pattern> {
    let permutations = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
    let canonical_form = |partition| {
        permutations.map(|permutation| renamed(partition, permutation)).into_iter().min()
    };
    (0..64).filter(|partition| canonical_form(*partition) == Some(*partition)).collect()
}

#[test]
fn there_are_sixteen_kinds_of_cuts() {
    assert_eq!(kinds().len(), 16);
    assert!(has_majority(0) && !has_majority(63));
    assert_eq!((0..64).filter(|partition| !has_majority(*partition)).count(), 27);
}

/// `YARD_ALL_CUTS=1` tests all 64 partitions instead of the 16 distinct ones.
#[test]
fn whatever_is_cut_a_connected_majority_goes_on_and_nobody_else_as_root() {
    let should_test_all = std::env::var_os("YARD_ALL_CUTS").is_some();
    let partitions = if should_test_all { (0..64).collect() } else { kinds() };
    let mut cluster = Net::start();
    let mut longest_with_majority = Duration::ZERO;
    let mut longest_after_healing = Duration::ZERO;
    for partition in partitions {
        let leader = cluster.trio.leader();
        let blocked_links = LINKS.iter().enumerate().filter(|(bit, _)| partition >> bit & 1 == 1);
        let blocked_links: Vec<String> =
            blocked_links.map(|(_, (from, to))| format!("{from}>{to}")).collect();
        let context = format!("with {} cut, when {leader} led", blocked_links.join(" "));
        cluster.cut(partition);
        if has_majority(partition) {
            let elapsed = cluster.must_ack(&context);
            println!("{context}: {elapsed:?}");
            longest_with_majority = longest_with_majority.max(elapsed);
        } else {
            cluster.must_not_ack(&context)
        }
        cluster.cut(0);
        longest_after_healing =
            longest_after_healing.max(cluster.must_ack(&format!("after it healed, {context}")));
        cluster.trio.await_whole();
    }
    println!(
        "longest with a majority {longest_with_majority:?}, \
         longest after healing {longest_after_healing:?}"
    );
    assert!(
        longest_with_majority.max(longest_after_healing) < HEALED,
        "{longest_with_majority:?} with a majority, {longest_after_healing:?} after"
    );
    let jobs = cluster.trio.yard(&["ls", "--all", "-o", "json"]).ok().json();
    let jobs = jobs["items"].as_array().cloned().unwrap_or_default();
    for (name, job_id) in &cluster.acked {
        let jobs_with_name: Vec<&Value> = jobs.iter().filter(|job| job["name"] == **name).collect();
        assert_eq!(jobs_with_name.len(), 1, "{name} was acknowledged once");
        assert_eq!(jobs_with_name[0]["id"], *job_id);
    }
}

//! Three coordinators on three hosts, under every possible partition of the links between them.

use crate::world::await_some;
use crate::world::trio::{Trio, TrioOptions};
use crate::world::yard::RunningCommand;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the test checks that no submit is acknowledged without a connected majority.
const NO_ACK_PERIOD: Duration = Duration::from_millis(800);
/// The time within which a connected majority must accept writes again.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);
/// The directed links between the three hosts.
const LINKS: [(u8, u8); 6] = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];

/// A set of blocked links, as a bit mask over [`LINKS`].
type Partition = u8;
/// The healthy network, in which no link is blocked.
const NO_LINKS_BLOCKED: Partition = 0;
/// The partition in which every link is blocked.
const ALL_LINKS_BLOCKED: Partition = 0b11_1111;

/// Three coordinators whose links can be blocked.
struct PartitionedCluster {
    coordinators: Trio,
    current_partition: Partition,
    /// The id of each acknowledged job, by name.
    acked_jobs: BTreeMap<String, u64>,
    submit_count: u32,
}

impl PartitionedCluster {
    fn start() -> PartitionedCluster {
        let coordinators = Trio::start(TrioOptions::default());
        PartitionedCluster {
            coordinators,
            current_partition: NO_LINKS_BLOCKED,
            acked_jobs: BTreeMap::new(),
            submit_count: 0,
        }
    }

    /// Blocks exactly the links in `partition`.
    fn set_partition(&mut self, partition: Partition) {
        for (bit, (from, to)) in LINKS.into_iter().enumerate() {
            match (self.current_partition >> bit & 1, partition >> bit & 1) {
                (0, 1) => self.coordinators.network.block_one_way(from, to),
                (1, 0) => self.coordinators.network.unblock_one_way(from, to),
                _ => {}
            }
        }
        self.current_partition = partition;
    }

    /// Starts the submission of a job with a unique name.
    fn spawn_submit(&mut self) -> (String, RunningCommand) {
        self.submit_count += 1;
        let name = format!("j{}", self.submit_count);
        let submit_process =
            self.coordinators.yard(&["submit", "--name", &name, "--", "true"]).spawn();
        (name, submit_process)
    }

    /// Submits jobs until one is acknowledged, and returns how long that took.
    fn submit_until_acked(&mut self, situation: &str) -> Duration {
        let started_at = Instant::now();
        let (name, job_id) = await_some(&format!("a submit is acknowledged {situation}"), || {
            let (name, submit_process) = self.spawn_submit();
            let result = submit_process.wait();
            (result.exit_code == 0).then(|| (name, result.stdout.trim().parse().expect("a job id")))
        });
        self.acked_jobs.insert(name, job_id);
        started_at.elapsed()
    }

    /// Asserts that a submit is not acknowledged.
    fn assert_no_ack(&mut self, situation: &str) {
        let (_, mut submit_process) = self.spawn_submit();
        let deadline = Instant::now() + NO_ACK_PERIOD;
        while Instant::now() < deadline {
            let exit_code = submit_process.try_exit_code();
            assert_ne!(exit_code, Some(0), "a submit was acknowledged {situation}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// The position of a link's bit in a [`Partition`].
fn bit_position(link: (u8, u8)) -> usize {
    LINKS.iter().position(|candidate| *candidate == link).expect("a link")
}

/// Whether at least one pair of coordinators is connected in both directions.
fn has_connected_majority(partition: Partition) -> bool {
    let is_blocked = |link: (u8, u8)| partition >> bit_position(link) & 1 == 1;
    [(1, 2), (1, 3), (2, 3)].into_iter().any(|(a, b)| !is_blocked((a, b)) && !is_blocked((b, a)))
}

/// The same partition with the hosts renumbered.
fn permute_hosts(partition: Partition, permutation: [u8; 3]) -> Partition {
    let renumber = |host: u8| permutation[usize::from(host) - 1];
    let blocked_links = LINKS.into_iter().enumerate().filter(|(bit, _)| partition >> bit & 1 == 1);
    blocked_links.fold(0, |permuted, (_, (from, to))| {
        permuted | 1 << bit_position((renumber(from), renumber(to)))
    })
}

/// One representative of each class of partitions that differ only in the numbering of the hosts.
fn distinct_partitions() -> Vec<Partition> {
    let permutations = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
    let canonical_form = |partition| {
        permutations.map(|permutation| permute_hosts(partition, permutation)).into_iter().min()
    };
    (0..=ALL_LINKS_BLOCKED)
        .filter(|partition| canonical_form(*partition) == Some(*partition))
        .collect()
}

#[test]
fn there_are_sixteen_distinct_partitions() {
    assert_eq!(distinct_partitions().len(), 16);
    assert!(has_connected_majority(NO_LINKS_BLOCKED) && !has_connected_majority(ALL_LINKS_BLOCKED));
    // Each of the three pairs of hosts can be disconnected in three ways: 3 * 3 * 3.
    assert_eq!(
        (0..=ALL_LINKS_BLOCKED).filter(|partition| !has_connected_majority(*partition)).count(),
        27
    );
}

/// Tests the 16 distinct partitions, or all 64 if `YARD_ALL_CUTS=1` is set. The suffix `_as_root`
/// marks a test that needs root.
#[test]
fn only_a_connected_majority_accepts_writes_in_every_partition_as_root() {
    let should_test_all = std::env::var_os("YARD_ALL_CUTS").is_some();
    let partitions =
        if should_test_all { (0..=ALL_LINKS_BLOCKED).collect() } else { distinct_partitions() };
    let mut cluster = PartitionedCluster::start();
    let mut longest_wait_with_majority = Duration::ZERO;
    let mut longest_wait_after_healing = Duration::ZERO;
    for partition in partitions {
        let leader = cluster.coordinators.await_leader();
        let blocked_links = LINKS.iter().enumerate().filter(|(bit, _)| partition >> bit & 1 == 1);
        let blocked_links: Vec<String> =
            blocked_links.map(|(_, (from, to))| format!("{from}>{to}")).collect();
        let situation = format!("with {} blocked, and leader {leader}", blocked_links.join(" "));
        cluster.set_partition(partition);
        if has_connected_majority(partition) {
            let elapsed = cluster.submit_until_acked(&situation);
            println!("{situation}: {elapsed:?}");
            longest_wait_with_majority = longest_wait_with_majority.max(elapsed);
        } else {
            cluster.assert_no_ack(&situation)
        }
        cluster.set_partition(NO_LINKS_BLOCKED);
        longest_wait_after_healing = longest_wait_after_healing
            .max(cluster.submit_until_acked(&format!("after it healed, {situation}")));
        cluster.coordinators.await_caught_up();
    }
    println!(
        "longest with a majority {longest_wait_with_majority:?}, \
         longest after healing {longest_wait_after_healing:?}"
    );
    assert!(
        longest_wait_with_majority.max(longest_wait_after_healing) < RECOVERY_TIME_MAX,
        "{longest_wait_with_majority:?} with a majority, {longest_wait_after_healing:?} after"
    );
    let jobs = cluster.coordinators.yard(&["ls", "--all", "-o", "json"]).run_ok().json();
    let jobs = jobs["items"].as_array().cloned().unwrap_or_default();
    for (name, job_id) in &cluster.acked_jobs {
        let jobs_with_name: Vec<&Value> = jobs.iter().filter(|job| job["name"] == **name).collect();
        assert_eq!(jobs_with_name.len(), 1, "{name} must exist exactly once");
        assert_eq!(jobs_with_name[0]["id"], *job_id);
    }
}

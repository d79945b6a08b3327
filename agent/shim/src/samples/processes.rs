//! The processes of an assignment: the rank that each belongs to, and its resource usage.

use std::collections::BTreeMap;
use yard_agent_base::process;
use yard_common::limits::RANKS_PER_NODE_MAX;
use yard_core::stall::ActivityCounters;

/// The environment variables that name a process's rank, in order of precedence. Processes that
/// Open MPI starts have only the second.
const RANK_VARIABLES: [&str; 2] = ["YARD_RANK", "OMPI_COMM_WORLD_RANK"];
/// How many ancestors of a process are searched for a rank variable.
const ANCESTORS_MAX: usize = 64;

/// A cache of each process's rank. A cached rank stays valid, since it comes from the initial
/// environment, which only the process itself could overwrite.
#[derive(Clone, Debug, Default)]
pub(super) struct ProcessRanks {
    by_pid: BTreeMap<i32, KnownProcess>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KnownProcess {
    /// The start time in clock ticks since boot, which distinguishes the process from a later one
    /// with the same id.
    start_ticks: u64,
    rank: Option<u32>,
}

/// The resource usage of an assignment's processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProcessSample {
    /// The id of each process, with its rank.
    pub(super) pids_with_ranks: Vec<(i32, Option<u32>)>,
    /// The CPU time and I/O of all processes. The other counters stay at their defaults.
    pub(super) total_activity: ActivityCounters,
    /// The CPU time and I/O of each rank that has a process.
    pub(super) activity_by_rank: BTreeMap<u32, ActivityCounters>,
    /// Bytes read from disks.
    pub(super) disk_read_bytes: u64,
    /// Bytes written to disks.
    pub(super) disk_written_bytes: u64,
}

impl ProcessRanks {
    /// Samples these processes, and forgets all others.
    pub(super) fn sample(&mut self, pids: &[i32]) -> ProcessSample {
        let usages = pids.iter().filter_map(|pid| Some((*pid, process::usage(*pid)?)));
        let usages: BTreeMap<i32, process::ProcessUsage> = usages.collect();
        let is_same_process = |pid: i32, known_process: &KnownProcess| {
            usages.get(&pid).is_some_and(|usage| usage.start_ticks == known_process.start_ticks)
        };
        self.by_pid.retain(|pid, known_process| is_same_process(*pid, known_process));
        let mut sample = ProcessSample::default();
        for (pid, usage) in &usages {
            let rank = self.rank_of(*pid, &usages);
            self.by_pid.insert(*pid, KnownProcess { start_ticks: usage.start_ticks, rank });
            sample.pids_with_ranks.push((*pid, rank));
            add_usage(&mut sample.total_activity, usage);
            sample.disk_read_bytes = sample.disk_read_bytes.saturating_add(usage.disk_read_bytes);
            sample.disk_written_bytes =
                sample.disk_written_bytes.saturating_add(usage.disk_written_bytes);
            let tracked_rank_count = sample.activity_by_rank.len();
            if let Some(rank) = rank
                && (sample.activity_by_rank.contains_key(&rank)
                    || tracked_rank_count < RANKS_PER_NODE_MAX as usize)
            {
                add_usage(sample.activity_by_rank.entry(rank).or_default(), usage);
            }
        }
        sample
    }

    /// The rank of a process, or of its nearest ancestor that has one.
    fn rank_of(&self, pid: i32, usages: &BTreeMap<i32, process::ProcessUsage>) -> Option<u32> {
        let mut ancestor_pid = pid;
        for _ in 0..ANCESTORS_MAX {
            let rank = match self.by_pid.get(&ancestor_pid) {
                Some(known_process) => known_process.rank,
                None => process::environment_variable(ancestor_pid, &RANK_VARIABLES)
                    .and_then(|rank| rank.parse().ok()),
            };
            if rank.is_some() {
                return rank;
            }
            ancestor_pid = usages.get(&ancestor_pid)?.parent_pid;
        }
        None
    }
}

fn add_usage(activity: &mut ActivityCounters, usage: &process::ProcessUsage) {
    activity.cpu_us = activity.cpu_us.saturating_add(usage.cpu_us);
    activity.io_bytes = activity.io_bytes.saturating_add(usage.io_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, Command, Stdio};

    /// Starts a rank with a child that lacks the rank variable. Both exit when stdin is closed.
    /// Returns the rank's process and the id of its child.
    fn spawn_rank(rank_number: u32) -> (Child, i32) {
        let script = "env -u YARD_RANK cat <&0 & echo $!; wait";
        let mut child = Command::new("bash")
            .args(["-c", script])
            .env("YARD_RANK", rank_number.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        (child, line.trim().parse().unwrap())
    }

    #[test]
    fn processes_belong_to_the_rank_that_started_them() {
        let (mut rank_3, rank_3_child) = spawn_rank(3);
        let (mut rank_4, rank_4_child) = spawn_rank(4);
        let pids = [rank_3.id() as i32, rank_3_child, rank_4.id() as i32, rank_4_child];
        let mut process_ranks = ProcessRanks::default();
        let sample = process_ranks.sample(&pids);
        let ranks: BTreeMap<i32, Option<u32>> = sample.pids_with_ranks.iter().copied().collect();
        let expected = pids.into_iter().zip([3, 3, 4, 4].map(Some)).collect();
        assert_eq!(ranks, expected);
        assert_eq!(sample.activity_by_rank.keys().copied().collect::<Vec<_>>(), [3, 4]);
        // The I/O of a child counts only for its own rank.
        rank_3.stdin.as_mut().unwrap().write_all(&[b'x'; 50_000]).unwrap();
        let io_bytes = |sample: &ProcessSample, rank: u32| sample.activity_by_rank[&rank].io_bytes;
        let later_sample = loop {
            let later_sample = process_ranks.sample(&pids);
            if io_bytes(&later_sample, 3) >= io_bytes(&sample, 3) + 50_000 {
                break later_sample;
            }
            std::thread::sleep(std::time::Duration::from_millis(2));
        };
        assert!(io_bytes(&later_sample, 4) < io_bytes(&sample, 4) + 50_000, "{later_sample:?}");
        drop(rank_3.stdin.take());
        rank_3.wait().unwrap();
        let later_sample = process_ranks.sample(&pids);
        assert_eq!(
            later_sample.activity_by_rank.keys().copied().collect::<Vec<_>>(),
            [4],
            "rank 3 has exited"
        );
        drop(rank_4.stdin.take());
        rank_4.wait().unwrap();
        assert_eq!(process_ranks.sample(&pids), ProcessSample::default());
        assert!(process_ranks.by_pid.is_empty(), "exited processes are forgotten");
    }
}

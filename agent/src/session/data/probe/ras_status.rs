//! Finds the *lagging* ranks in the status report of NCCL's RAS (reliability, availability and
//! serviceability) subsystem. A rank lags if it is missing, or has launched fewer collectives of
//! one type than most ranks of its communicator. A rank that is ahead of another one in any
//! communicator waits for that one, so it is a victim even if it is behind elsewhere.
//!
//! NCCL numbers ranks per communicator. The job's rank numbers are taken from the *world*
//! communicator, which includes all processes. If there is none, no rank is reported.

use super::ras_client::RasStatus;
use crate::limits::LAGGING_NCCL_RANKS_MAX;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Deserialize)]
struct JsonStatus {
    communicators: Vec<Communicator>,
}

#[derive(Deserialize)]
struct Communicator {
    ranks: Vec<Member>,
    #[serde(default)]
    missing_ranks: Vec<Member>,
}

/// One rank of a communicator.
#[derive(Deserialize)]
struct Member {
    rank: u32,
    host: String,
    pid: i64,
    cuda_dev: i64,
    #[serde(default)]
    collective_counts: BTreeMap<String, u64>,
}

/// The ranks of a communicator that have launched the same number of collectives of one type.
#[derive(Default)]
struct CountBucket {
    collective_count: u64,
    rank_count: u64,
    /// Empty for a large bucket, whose ranks NCCL does not list.
    ranks: Vec<u32>,
}

/// A row of the summary table in the text format. It describes a group of similar communicators.
struct SummaryRow {
    group_number: u32,
    ranks_per_communicator: u32,
    ranks_in_group: u32,
}

/// The lagging ranks in ascending order; none if the status cannot be understood.
pub(super) fn lagging_ranks(status: &RasStatus) -> Vec<u32> {
    let ranks = if status.is_json { from_json(&status.text) } else { from_text(&status.text) };
    ranks.unwrap_or_default().into_iter().take(LAGGING_NCCL_RANKS_MAX).collect()
}

/// How many collectives the job has launched: the highest count of each type in each communicator.
/// `None` for the text format, which has counts only if they differ.
pub(super) fn launch_count(status: &RasStatus) -> Option<u64> {
    let communicators = serde_json::from_str::<JsonStatus>(&status.text).ok()?.communicators;
    let mut highest_counts: BTreeMap<(usize, &str), u64> = BTreeMap::new();
    for (index, communicator) in communicators.iter().enumerate() {
        for (name, count) in communicator.ranks.iter().flat_map(|rank| &rank.collective_counts) {
            let highest_count = highest_counts.entry((index, name)).or_default();
            *highest_count = (*count).max(*highest_count);
        }
    }
    Some(highest_counts.into_values().fold(0, u64::saturating_add))
}

impl Communicator {
    fn members(&self) -> impl Iterator<Item = &Member> {
        self.ranks.iter().chain(&self.missing_ranks)
    }

    /// For each type of collective, how many ranks have launched each number of them.
    fn count_frequencies(&self) -> BTreeMap<&str, BTreeMap<u64, u64>> {
        let mut frequencies: BTreeMap<&str, BTreeMap<u64, u64>> = BTreeMap::new();
        for (name, count) in self.ranks.iter().flat_map(|member| &member.collective_counts) {
            *frequencies.entry(name).or_default().entry(*count).or_default() += 1;
        }
        frequencies
    }

    /// The members that have launched a collective that another member has not.
    fn waiting_members(&self) -> Vec<&Member> {
        let frequencies = self.count_frequencies();
        let is_ahead = |member: &&Member| {
            let mut counts = member.collective_counts.iter();
            counts.any(|(name, count)| frequencies[name.as_str()].keys().next() < Some(count))
        };
        self.ranks.iter().filter(is_ahead).collect()
    }

    fn lagging_members(&self) -> Vec<&Member> {
        let usual_counts: BTreeMap<&str, u64> = self
            .count_frequencies()
            .into_iter()
            .map(|(name, frequencies)| (name, usual_count(frequencies.into_iter())))
            .collect();
        let is_behind = |member: &&Member| {
            member
                .collective_counts
                .iter()
                .any(|(name, count)| *count < usual_counts[name.as_str()])
        };
        self.ranks.iter().filter(is_behind).chain(&self.missing_ranks).collect()
    }
}

impl Member {
    /// Identifies the member across communicators.
    fn device(&self) -> (&str, i64, i64) {
        (&self.host, self.pid, self.cuda_dev)
    }
}

/// The count that most ranks have, from pairs of a count and its number of ranks. Of two equally
/// frequent counts, the higher one is chosen.
fn usual_count(frequencies: impl Iterator<Item = (u64, u64)>) -> u64 {
    let most_frequent = frequencies.max_by_key(|(count, rank_count)| (*rank_count, *count));
    most_frequent.map_or(0, |(count, _)| count)
}

fn from_json(text: &str) -> Option<BTreeSet<u32>> {
    let communicators = serde_json::from_str::<JsonStatus>(text).ok()?.communicators;
    let world = communicators.iter().max_by_key(|communicator| communicator.members().count())?;
    let job_ranks: BTreeMap<_, u32> =
        world.members().map(|member| (member.device(), member.rank)).collect();
    // If the largest communicator lacks a responding member, there is no world communicator.
    let mut responding_members = communicators.iter().flat_map(|communicator| &communicator.ranks);
    if !responding_members.all(|member| job_ranks.contains_key(&member.device())) {
        return None;
    }
    let mut lagging_ranks = BTreeSet::new();
    // For each rank, the number of communicators in which it waits.
    let mut wait_counts: BTreeMap<_, usize> = BTreeMap::new();
    for member in communicators.iter().flat_map(Communicator::waiting_members) {
        *wait_counts.entry(member.device()).or_default() += 1;
    }
    for communicator in &communicators {
        // A rank that has called another type of collective is both behind and ahead here.
        let waiting_here: BTreeSet<_> =
            communicator.waiting_members().into_iter().map(Member::device).collect();
        let waits_elsewhere = |device: &_| {
            wait_counts
                .get(device)
                .is_some_and(|count| *count > waiting_here.contains(device).into())
        };
        let devices = communicator.lagging_members().into_iter().map(Member::device);
        let devices = devices.filter(|device| !waits_elsewhere(device));
        lagging_ranks.extend(devices.filter_map(|device| job_ranks.get(&device).copied()));
    }
    Some(lagging_ranks)
}

/// Reads the text format. It does not list all ranks of a communicator, so rank numbers cannot be
/// translated, and only world communicators are examined. If the counts of another communicator
/// differ too, a rank that is behind may be waiting there, so only missing ranks are reported.
fn from_text(text: &str) -> Option<BTreeSet<u32>> {
    let heading_prefix = format!("#{}-", world_communicator_group(text)?);
    let mut lagging_ranks = BTreeSet::new();
    let has_other_mismatch = text.lines().any(|line| {
        line.starts_with('#') && line.ends_with("MISMATCH") && !line.starts_with(&heading_prefix)
    });
    let mut buckets: Vec<CountBucket> = Vec::new();
    let mut heading = "";
    let mut is_in_count_list = false;
    // An empty line completes a list of counts, so add one for the last list.
    for line in text.lines().chain([""]) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            _ if line.starts_with('#') => heading = line,
            _ if !heading.starts_with(&heading_prefix) => {}
            ["Communicator", .., "operation", "counts"] => is_in_count_list = true,
            [] => {
                let frequencies =
                    buckets.iter().map(|bucket| (bucket.collective_count, bucket.rank_count));
                let usual_count = usual_count(frequencies);
                let behind =
                    buckets.drain(..).filter(|bucket| bucket.collective_count < usual_count);
                lagging_ranks
                    .extend(behind.flat_map(|bucket| bucket.ranks).filter(|_| !has_other_mismatch));
                is_in_count_list = false;
            }
            ["Rank", rank, "--", ..] if heading.ends_with("INCOMPLETE") => {
                lagging_ranks.insert(rank.parse().ok()?);
            }
            _ if is_in_count_list => read_count_line(&words, &mut buckets)?,
            _ => {}
        }
    }
    Some(lagging_ranks)
}

/// Reads a line of the list that follows "Communicator ranks have different operation counts".
fn read_count_line(words: &[&str], buckets: &mut Vec<CountBucket>) -> Option<()> {
    let (rank_count, ranks, description) = match words {
        ["Rank", rank, "--", ..] => {
            buckets.last_mut()?.ranks.push(rank.parse().ok()?);
            return Some(());
        }
        ["Rank", rank, "has", description @ ..] => (1, vec![rank.parse().ok()?], description),
        [rank_count, "ranks", "have", description @ ..] => {
            (rank_count.parse().ok()?, Vec::new(), description)
        }
        _ => return Some(()),
    };
    let collective_count = match description {
        ["launched", "up", "to", "operation", count, ..] => count.parse().ok()?,
        // The ranks have "not launched any operations".
        _ => 0,
    };
    buckets.push(CountBucket { collective_count, rank_count, ranks });
    Some(())
}

/// The number that the summary table gives to the group of world communicators, which are the
/// largest ones. `None` if there is no world communicator, because some group has more ranks than
/// the largest communicator.
fn world_communicator_group(text: &str) -> Option<u32> {
    // The columns are: group, communicators, nodes per communicator, ranks per node, ranks per
    // communicator, ranks in the group, status and errors.
    let parse_row = |line: &str| {
        let [group, _, _, _, size, total, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(SummaryRow {
            group_number: group.parse().ok()?,
            ranks_per_communicator: size.parse().ok()?,
            ranks_in_group: total.parse().ok()?,
        })
    };
    let table = text.lines().skip_while(|line| !line.starts_with("Group "));
    let rows: Vec<_> = table.take_while(|line| !line.is_empty()).filter_map(parse_row).collect();
    let largest = rows.iter().max_by_key(|row| row.ranks_per_communicator)?;
    let has_all_ranks = rows.iter().all(|row| row.ranks_in_group <= largest.ranks_per_communicator);
    has_all_ranks.then_some(largest.group_number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const NO_RANKS: [u32; 0] = [];

    /// A communicator with these members. Each is a pid and its number of all-reduces, which is
    /// `None` for a missing rank.
    fn communicator(members: &[(u32, Option<u64>)]) -> Value {
        let mut ranks = Vec::new();
        let mut missing_ranks = Vec::new();
        for (rank, (pid, count)) in members.iter().enumerate() {
            let mut member = json!({"rank": rank, "host": "10.0.0.1", "pid": pid, "cuda_dev": 0});
            if let Some(count) = count {
                member["collective_counts"] = json!({"Broadcast": 1, "AllReduce": count});
                ranks.push(member);
            } else {
                missing_ranks.push(member);
            }
        }
        json!({"hash": "0x1", "ranks": ranks, "missing_ranks": missing_ranks})
    }

    fn lagging_in(communicators: &[Value]) -> Vec<u32> {
        let text = json!({"nccl_version": "2.28.7", "communicators": communicators}).to_string();
        lagging_ranks(&RasStatus { text, is_json: true })
    }

    #[test]
    fn ranks_of_small_communicators_get_the_numbers_of_the_job() {
        let world = communicator(&[(70, Some(5)), (71, None), (72, Some(5)), (73, Some(5))]);
        let pair = communicator(&[(72, Some(9)), (73, Some(8))]);
        assert_eq!(lagging_in(&[pair.clone(), world]), [1, 3]);
        let other_pair = communicator(&[(70, Some(9)), (71, Some(9))]);
        assert_eq!(lagging_in(&[other_pair, pair]), NO_RANKS, "no communicator has all ranks");
    }

    #[test]
    fn a_rank_that_waits_in_one_group_is_not_blamed_for_lagging_in_another() {
        // A mesh of 2 x 2, in which rank 3 has stopped. Rank 2 waits for it, and rank 0 for rank 2.
        let communicators = [
            communicator(&[(70, Some(1)), (71, Some(1)), (72, Some(1)), (73, Some(1))]),
            communicator(&[(70, Some(9)), (71, Some(9))]),
            communicator(&[(72, Some(9)), (73, Some(8))]),
            communicator(&[(70, Some(5)), (72, Some(4))]),
            communicator(&[(71, Some(5)), (73, Some(4))]),
        ];
        assert_eq!(lagging_in(&communicators), [3]);
        let text = json!({"communicators": communicators}).to_string();
        let broadcast_count = 5;
        let expected = broadcast_count + 1 + 9 + 9 + 5 + 5;
        assert_eq!(launch_count(&RasStatus { text, is_json: true }), Some(expected));
    }

    #[test]
    fn ranks_do_not_lag_because_one_is_ahead() {
        let world = communicator(&[(70, Some(5)), (71, Some(6)), (72, Some(5))]);
        assert_eq!(lagging_in(&[world]), NO_RANKS);
    }

    #[test]
    fn the_text_format_gives_missing_and_lagging_ranks_of_the_whole_job() {
        let text = "\
Group     Comms     Nodes     Ranks     Ranks     Ranks    Status  Errors
    #  in group  per comm  per node  per comm  in group
    0         1         2         4         8         8   RUNNING  MISMATCH
    1         4         1         2         2         8   RUNNING  MISMATCH

Errors
======

#0-0 (27a079b828ff1a75) INCOMPLETE
  Missing communicator data from 1 rank
  Rank 7 -- GPU 3 managed by process 77 on node 10.0.0.2

Warnings
========

#0-0 (27a079b828ff1a75) MISMATCH
  Communicator ranks have different AllReduce operation counts
  4 ranks have launched up to operation 6650
  2 ranks have launched up to operation 6649
  Rank 2 -- GPU 2 managed by process 72 on node 10.0.0.1
  Rank 3 -- GPU 3 managed by process 73 on node 10.0.0.1
  Rank 5 has launched up to operation 6651 -- GPU 1 managed by process 75 on node 10.0.0.2

#1-2 (99a079b828ff1a75) MISMATCH
  Communicator ranks have different AllReduce operation counts
  Rank 1 has launched up to operation 3 -- GPU 1 managed by process 75 on node 10.0.0.2
  Rank 0 has not launched any operations -- GPU 0 managed by process 74 on node 10.0.0.2
";
        assert_eq!(lagging_ranks(&RasStatus { text: text.into(), is_json: false }), [7]);
        let (world, _) = text.split_once("#1-2").unwrap();
        assert_eq!(lagging_ranks(&RasStatus { text: world.into(), is_json: false }), [2, 3, 7]);
        assert_eq!(
            lagging_ranks(&RasStatus { text: text.into(), is_json: true }),
            NO_RANKS,
            "invalid JSON"
        );
    }
}

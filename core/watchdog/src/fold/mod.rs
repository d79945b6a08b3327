//! Folds the answers of an attempt's nodes into one [`Observation`], and that into [`Evidence`].
//!
//! To *fold* is to merge ranks with the same call path into one *group*. Each answer is reduced
//! when it is added, so that a gang of thousands of ranks needs only a few hundred bytes per rank.

use crate::culprit;
use crate::evidence::{Culprit, Evidence, Location, StackGroup, ThreadStack};
use crate::frames::shown_frames;
use crate::probe::{NodeProbeAnswer, Progress};
use crate::rank::{RankKey, RankSummary, Status, typical_stack};
use crate::stack::RankStacks;
use std::collections::{BTreeMap, BTreeSet};

/// The most groups whose threads are kept. Further groups have only their location.
const GROUPS_WITH_THREADS_MAX: usize = 256;
/// The most threads that are kept per group.
const GROUP_THREADS_MAX: usize = 32;
/// The most distinct problems that are kept.
const PROBLEMS_MAX: usize = 16;
/// The most diagnostic files that the evidence lists.
const DIAGNOSTIC_FILES_MAX: usize = 64;
/// The function name that is shown as the location of a rank that has exited.
const EXITED_FUNCTION: &str = "exit";

/// What the nodes of one attempt answered to one probe.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The ranks, by their job step and their number.
    pub(crate) ranks: BTreeMap<RankKey, RankSummary>,
    /// The progress of all nodes, combined by [`merge_progress`].
    pub(crate) progress: Option<Progress>,
    /// The time since any rank last wrote a log line that differs from its recent lines.
    pub(crate) novel_output_age_ms: Option<u64>,
    /// The time since any rank last wrote anything to its logs.
    pub(crate) output_age_ms: Option<u64>,
    /// The ranks that NCCL reports as missing, or as behind the others.
    pub(crate) lagging_nccl_ranks: BTreeSet<u32>,
    /// How many collectives the job has launched, if NCCL reports that.
    pub(crate) nccl_launch_count: Option<u64>,
    /// Whether a node did not answer.
    pub(crate) is_incomplete: bool,
    /// The example of each group: its lowest rank, and the threads of that rank.
    threads_by_group: BTreeMap<GroupKey, (u32, Vec<ThreadStack>)>,
    /// The diagnostic files that the nodes have saved with the logs, named as for `yard files get`:
    /// NCCL's status, and the dumps of PyTorch's flight recorder.
    pub(crate) kept_files: BTreeSet<String>,
    /// For each problem, the alphabetically first node that has it, and the number of such nodes.
    problems: BTreeMap<String, (String, usize)>,
}

/// Ranks with equal keys are folded into one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    job_step: Option<String>,
    call_path_hash: u64,
    is_stopped: bool,
    has_exited: bool,
}

/// Folds the stacks of all ranks, and names the rank that the others wait for.
#[must_use]
pub fn evidence(answers: &[NodeProbeAnswer]) -> Evidence {
    Observation::of(answers).evidence()
}

impl Observation {
    /// The observation that consists of `answers`.
    #[must_use]
    pub fn of(answers: &[NodeProbeAnswer]) -> Observation {
        let mut observation = Observation::default();
        answers.iter().for_each(|answer| observation.add(answer));
        observation
    }

    /// Adds the answer of one node.
    pub fn add(&mut self, answer: &NodeProbeAnswer) {
        let node = &answer.node;
        let report = match &answer.probe {
            Ok(report) => report,
            Err(problem) => {
                self.is_incomplete = true;
                return self.add_problem(node, problem);
            }
        };
        report.ranks.iter().for_each(|stacks| self.add_rank(node, stacks));
        let processes = report.ranks.iter().flat_map(|stacks| &stacks.processes);
        let process_problems = processes.filter_map(|process| process.problem.as_ref());
        for problem in report.problems.iter().chain(process_problems).collect::<BTreeSet<_>>() {
            self.add_problem(node, problem);
        }
        self.progress = self.progress.into_iter().chain(report.progress).reduce(merge_progress);
        self.novel_output_age_ms =
            self.novel_output_age_ms.into_iter().chain(report.novel_output_age_ms).min();
        self.output_age_ms = self.output_age_ms.into_iter().chain(report.output_age_ms).min();
        self.lagging_nccl_ranks.extend(&report.lagging_nccl_ranks);
        self.nccl_launch_count = self.nccl_launch_count.max(report.nccl_launch_count);
        let free_count = DIAGNOSTIC_FILES_MAX.saturating_sub(self.kept_files.len());
        self.kept_files.extend(report.kept_files.iter().take(free_count).cloned());
    }

    /// The folded stacks, and the rank that the others wait for.
    #[must_use]
    pub fn evidence(&self) -> Evidence {
        let mut groups: BTreeMap<GroupKey, StackGroup> = BTreeMap::new();
        for summary in self.ranks.values() {
            let key = group_key(summary);
            let threads = self.threads_by_group.get(&key).map(|(_, threads)| threads);
            let group = groups.entry(key).or_insert_with(|| StackGroup {
                ranks: Vec::new(),
                node: summary.node.clone(),
                location: shown_location(summary),
                is_communicating: summary.is_communicating(),
                threads: threads.cloned().unwrap_or_default(),
                step: summary.step.clone(),
            });
            group.ranks.push(summary.rank);
        }
        let mut groups: Vec<StackGroup> = groups.into_values().collect();
        groups.sort_by_key(|group| (std::cmp::Reverse(group.ranks.len()), group.ranks[0]));
        let describe = |(problem, (node, node_count)): (&String, &(String, usize))| match node_count
        {
            1 => format!("{node}: {problem}"),
            _ => format!("{node_count} nodes, including {node}: {problem}"),
        };
        Evidence {
            groups,
            culprit: culprit::find(self).map(|(summary, _)| Culprit {
                rank: summary.rank,
                node: summary.node.clone(),
                location: shown_location(summary),
            }),
            kept_files: self.kept_files.iter().cloned().collect(),
            problems: self.problems.iter().map(describe).collect(),
        }
    }

    fn add_rank(&mut self, node: &str, stacks: &RankStacks) {
        let summary = RankSummary::new(node, stacks);
        // A launcher may number the ranks in its own way. One node may then report a rank as
        // missing while another node has observed it, and the observation must win.
        let is_observed =
            |known: &RankSummary| !matches!(known.status, Status::Exited | Status::Unknown);
        let rank_key = summary.key();
        if self.ranks.get(&rank_key).is_some_and(is_observed) {
            return;
        }
        let key = group_key(&summary);
        let is_example = match self.threads_by_group.get(&key) {
            Some((example_rank, _)) => summary.rank < *example_rank,
            None => self.threads_by_group.len() < GROUPS_WITH_THREADS_MAX,
        };
        if is_example {
            self.threads_by_group.insert(key, (summary.rank, thread_stacks(stacks)));
        }
        self.ranks.insert(rank_key, summary);
    }

    fn add_problem(&mut self, node: &str, problem: &str) {
        if let Some((first_node, node_count)) = self.problems.get_mut(problem) {
            *node_count += 1;
            if node < first_node.as_str() {
                *first_node = node.to_string();
            }
        } else if self.problems.len() < PROBLEMS_MAX {
            self.problems.insert(problem.to_string(), (node.to_string(), 1));
        }
    }
}

fn group_key(summary: &RankSummary) -> GroupKey {
    GroupKey {
        job_step: summary.step.clone(),
        call_path_hash: summary.call_path_hash,
        is_stopped: summary.is_stopped,
        has_exited: summary.status == Status::Exited,
    }
}

fn shown_location(summary: &RankSummary) -> Location {
    if summary.status == Status::Exited {
        return Location { function: EXITED_FUNCTION.to_string(), ..Location::default() };
    }
    summary.location.clone()
}

/// Takes the most recent progress, the highest step and the longest pause. Ranks may report at
/// different rates, so the attempt's interval is the shortest one.
fn merge_progress(first: Progress, second: Progress) -> Progress {
    let mut merged = if first.age_ms <= second.age_ms { first } else { second };
    merged.step = first.step.max(second.step);
    merged.interval_ms = first.interval_ms.into_iter().chain(second.interval_ms).min();
    merged.longest_pause_ms = first.longest_pause_ms.max(second.longest_pause_ms);
    merged
}

fn thread_stacks(stacks: &RankStacks) -> Vec<ThreadStack> {
    let threads = stacks.processes.iter().flat_map(|process| {
        process.threads.iter().filter_map(move |thread| {
            let stack = typical_stack(thread)?;
            Some(ThreadStack {
                pid: process.pid,
                process_name: process.name.clone(),
                thread_name: thread.name.clone(),
                state: stack.state,
                frames: shown_frames(stack).to_vec(),
            })
        })
    });
    threads.take(GROUP_THREADS_MAX).collect()
}

#[cfg(test)]
mod tests;

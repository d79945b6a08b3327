//! Hangs, stragglers and the stacks of ranks.

use super::{convert_all, none_if_empty};
use crate::{text, view};
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// The rank that the others wait for.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Culprit {
    /// The rank, as the program numbers it.
    pub rank: u32,
    /// The name of its node.
    pub node: String,
    /// The function that the rank is in.
    pub function: Option<String>,
    /// The name of the source file.
    pub file: Option<String>,
    /// The line in that file.
    pub line: Option<u32>,
}

impl From<&v1::Culprit> for Culprit {
    fn from(culprit: &v1::Culprit) -> Self {
        Self {
            rank: culprit.rank,
            node: culprit.node.clone(),
            function: none_if_empty(&culprit.function),
            file: none_if_empty(&culprit.file),
            line: none_if_zero(culprit.line),
        }
    }
}

/// A running attempt's lack of progress.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Hang {
    /// When the attempt last made progress.
    pub since_cluster_ms: u64,
    /// The last training step.
    pub step: Option<u64>,
    /// The rank that the others wait for, if one stands out.
    pub culprit: Option<Culprit>,
    /// When `auto_resume` restarts the attempt, unless it recovers.
    pub restart_cluster_ms: Option<u64>,
    /// Where the ranks are in the code, for people. Only in the explanation from `yard why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub summary: Option<String>,
}

impl From<&v1::Hang> for Hang {
    fn from(hang: &v1::Hang) -> Self {
        let summarize = || view::stacks::summary(&hang.groups, hang.culprit.as_ref());
        Self {
            since_cluster_ms: hang.since_cluster_ms,
            step: hang.step,
            culprit: hang.culprit.as_ref().map(Culprit::from),
            restart_cluster_ms: hang.restart_cluster_ms,
            summary: (!hang.groups.is_empty()).then(summarize),
        }
    }
}

/// The rank that slows a gang down.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Straggler {
    /// The rank, and where it spends most of the time in which it does not wait.
    pub culprit: Option<Culprit>,
    /// The share of its time in which it waits for other ranks.
    pub waiting_percent: u32,
    /// The median of that share among the other ranks.
    pub others_waiting_percent: u32,
    /// What its node reports that can slow a rank down, for people.
    pub node_facts: Vec<String>,
    /// When it was measured.
    pub at_wall_ms: u64,
}

impl From<&v1::Straggler> for Straggler {
    fn from(straggler: &v1::Straggler) -> Self {
        Self {
            culprit: straggler.culprit.as_ref().map(Culprit::from),
            waiting_percent: straggler.waiting_percent,
            others_waiting_percent: straggler.others_waiting_percent,
            node_facts: straggler.node_facts.clone(),
            at_wall_ms: straggler.at_wall_ms,
        }
    }
}

/// The stacks of an attempt's ranks, with equal stacks folded.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Stacks {
    /// The job's id.
    pub job_id: u64,
    /// The task's index, in an array.
    pub task_index: Option<u32>,
    /// The attempt's number.
    pub attempt: u32,
    /// Whether the stacks were kept when the attempt hung or failed, and not sampled just now.
    pub is_kept: bool,
    /// When the stacks were sampled or kept.
    pub at_wall_ms: u64,
    /// Where the ranks are in the code, for people.
    pub summary: String,
    /// The rank that differs from the others, if one stands out.
    pub culprit: Option<Culprit>,
    /// The ranks, grouped by equal stacks; the largest group comes first.
    pub groups: Vec<StackGroup>,
    /// The attempt's files that have NCCL's RAS status and PyTorch's flight recorder.
    pub kept_files: Vec<String>,
    /// Why the stacks are incomplete, for people.
    pub problems: Vec<String>,
}

impl From<&v1::GetStacksResponse> for Stacks {
    fn from(response: &v1::GetStacksResponse) -> Self {
        Self {
            job_id: response.job_id,
            task_index: response.task,
            attempt: response.attempt,
            is_kept: response.is_kept,
            at_wall_ms: response.at_wall_ms,
            summary: view::stacks::summary(&response.groups, response.culprit.as_ref()),
            culprit: response.culprit.as_ref().map(Culprit::from),
            groups: convert_all(&response.groups),
            kept_files: response.kept_files.clone(),
            problems: response.problems.clone(),
        }
    }
}

/// Ranks whose main threads have the same stack.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StackGroup {
    /// The ranks, in ascending order.
    pub ranks: Vec<u32>,
    /// The name of the first rank's node.
    pub node: String,
    /// The communication call that the ranks are in, or else the innermost function of the job.
    pub function: Option<String>,
    /// The name of the innermost source file of the job's own code.
    pub file: Option<String>,
    /// The line in that file.
    pub line: Option<u32>,
    /// Whether the ranks wait for other ranks.
    pub is_communicating: bool,
    /// The threads of the first rank and of its child processes, beginning with its main thread.
    pub threads: Vec<ThreadStack>,
    /// The number and name of the ranks' job step, such as `1 (train)`.
    pub step: Option<String>,
}

impl From<&v1::StackGroup> for StackGroup {
    fn from(group: &v1::StackGroup) -> Self {
        let ranks_of = |range: &v1::RankRange| range.first..range.first.saturating_add(range.len);
        Self {
            ranks: group.ranks.iter().flat_map(ranks_of).collect(),
            node: group.node.clone(),
            function: none_if_empty(&group.function),
            file: none_if_empty(&group.file),
            line: none_if_zero(group.line),
            is_communicating: group.is_communicating,
            threads: convert_all(&group.threads),
            step: none_if_empty(&group.step),
        }
    }
}

/// The most frequent stack of one thread.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ThreadStack {
    /// The process id on the node.
    pub pid: i32,
    /// The name of the process.
    pub process_name: String,
    /// The name of the thread.
    pub thread_name: String,
    /// `Running`, `Sleeping`, `Stopped` or `Debugged`, or what the thread waits for: `Lock`,
    /// `Pipe`, `Socket`, `Poll`, `Child`, `Storage` or `Signal`. Otherwise `Unknown`.
    pub state: String,
    /// The time until a sleep ends, at most.
    pub sleep_remaining_ms: Option<u64>,
    /// The calls, innermost first.
    pub frames: Vec<StackFrame>,
}

impl From<&v1::ThreadStack> for ThreadStack {
    fn from(thread: &v1::ThreadStack) -> Self {
        let state = match thread.state() {
            v1::ThreadState::Unspecified => "Unknown".into(),
            state => {
                text::enum_value_name(Some(state.as_str_name()), thread.state, "THREAD_STATE_")
            }
        };
        Self {
            pid: thread.pid,
            process_name: thread.process_name.clone(),
            thread_name: thread.thread_name.clone(),
            state,
            sleep_remaining_ms: thread.sleep_remaining_ms,
            frames: convert_all(&thread.frames),
        }
    }
}

/// One function call on a stack.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StackFrame {
    /// The function's name.
    pub function: Option<String>,
    /// The path of the source file.
    pub file: Option<String>,
    /// The line in that file.
    pub line: Option<u32>,
    /// The path of the executable or shared library; null for a Python frame.
    pub object: Option<String>,
    /// Whether the code belongs to an installed package or to the system, and not to the job.
    pub is_library: bool,
}

impl From<&v1::StackFrame> for StackFrame {
    fn from(frame: &v1::StackFrame) -> Self {
        Self {
            function: none_if_empty(&frame.function),
            file: none_if_empty(&frame.file),
            line: none_if_zero(frame.line),
            object: none_if_empty(&frame.object),
            is_library: frame.is_library,
        }
    }
}

fn none_if_zero(line: u32) -> Option<u32> {
    (line > 0).then_some(line)
}

//! Keeps the last output of a step's ranks on this node, and stores it if the step fails, for the
//! diagnosis of the attempt.

use crate::launch::Sandbox;
use std::io::Write;
use yard_agent_base::cgroup::{OomCause, OomCounters};
use yard_agent_base::task_files::open_for_appending;
use yard_steps::protocol::{Event, Exit, NodeLaunch, Stream};
use yard_steps::tails::{RankTail, StepTail, TAILED_STEPS_MAX, TAILS_FILE};

/// Follows this node's part of one step.
pub(super) struct TailRecorder {
    tail: StepTail,
    /// The cgroup's counters at the start, or at the last kill that was reported.
    oom_counters: OomCounters,
    has_failed: bool,
    /// Whether the ranks were asked to exit, so that their exits are no failures of their own.
    pub(super) is_signaled: bool,
}

impl TailRecorder {
    pub(super) fn new(launch: &NodeLaunch, sandbox: &Sandbox) -> TailRecorder {
        let ranks = launch.ranks.iter().map(|it| RankTail { rank: it.rank, ..RankTail::default() });
        TailRecorder {
            tail: StepTail { number: launch.number, ranks: ranks.collect() },
            oom_counters: sandbox.cgroup.oom_counters(),
            has_failed: false,
            is_signaled: false,
        }
    }

    pub(super) fn record_output(&mut self, local_rank: usize, stream: Stream, bytes: &[u8]) {
        let rank_count = self.tail.ranks.len();
        self.tail.ranks[local_rank].append(stream, bytes, rank_count);
    }

    /// Records a rank's exit. Returns the events that explain it, if memory ran out.
    pub(super) fn record_exit(
        &mut self,
        local_rank: usize,
        exit: Exit,
        sandbox: Option<&Sandbox>,
    ) -> Vec<Event> {
        self.has_failed |= !exit.is_success();
        let rank = &mut self.tail.ranks[local_rank];
        rank.own_failure = Some(exit).filter(|exit| !exit.is_success() && !self.is_signaled);
        let Some(sandbox) = sandbox.filter(|_| rank.own_failure.is_some()) else {
            return Vec::new();
        };
        let earlier = std::mem::replace(&mut self.oom_counters, sandbox.cgroup.oom_counters());
        let note = |cause: &str| {
            Event::Note(format!("out of memory: the kernel killed a process, because {cause}"))
        };
        match self.oom_counters.oom_cause_since(earlier) {
            Some(OomCause::Limit) => {
                rank.is_out_of_memory = true;
                vec![note("the job reached its memory limit"), Event::OutOfMemory]
            }
            Some(OomCause::Node) => vec![note("the node had no memory left")],
            None => Vec::new(),
        }
    }

    /// Takes the tails once all ranks have exited; `None` if all succeeded.
    pub(super) fn take_if_failed(&mut self) -> Option<StepTail> {
        std::mem::take(&mut self.has_failed).then(|| std::mem::take(&mut self.tail))
    }
}

/// Adds `tail` to those of the node's earlier steps, and replaces the file.
pub(super) fn store(tails: &mut Vec<StepTail>, tail: StepTail, sandbox: &Sandbox) {
    tails.push(tail);
    tails.drain(..tails.len().saturating_sub(TAILED_STEPS_MAX));
    let Ok((task, attempt)) = sandbox.first_task() else { return };
    let bytes = minicbor::to_vec(&*tails).expect("writing to memory does not fail");
    // A full disk must not affect the step. The diagnosis then names no rank.
    let _ = open_for_appending(&sandbox.log_directory(task, attempt).join(TAILS_FILE))
        .and_then(|mut file| file.set_len(0).and_then(|()| file.write_all(&bytes)));
}

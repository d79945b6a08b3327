//! Reduces a node's collected stacks to a size limit. Detail is removed gradually, so that every
//! rank keeps its main thread for as long as possible. Each rank is summarized first, since the
//! removed frames, threads and processes may be those that show what it waits for.

use crate::CollectedStacks;
use crate::assemble::merge_equal_stacks;
use crate::field_limits::remove_middle_frames;
use yard_watchdog::stack::{RankStacks, SampledStack, Thread};

/// One level of detail: the most items of each kind that are kept.
struct Detail {
    /// Per stack.
    native_frames: usize,
    /// Per stack.
    python_frames: usize,
    /// For a rank's main thread. Further stacks lose their frames.
    main_thread_stacks: usize,
    /// For each other thread. Further stacks lose their frames.
    other_thread_stacks: usize,
    /// Per process.
    threads: usize,
    /// Per rank.
    processes: usize,
}

/// From the most detail to the least.
const DETAIL_LEVELS: [Detail; 7] = [
    Detail {
        native_frames: 24,
        python_frames: 64,
        main_thread_stacks: 200,
        other_thread_stacks: 2,
        threads: 16,
        processes: 64,
    },
    Detail {
        native_frames: 16,
        python_frames: 32,
        main_thread_stacks: 200,
        other_thread_stacks: 1,
        threads: 4,
        processes: 17,
    },
    Detail {
        native_frames: 12,
        python_frames: 24,
        main_thread_stacks: 24,
        other_thread_stacks: 1,
        threads: 1,
        processes: 9,
    },
    Detail {
        native_frames: 12,
        python_frames: 16,
        main_thread_stacks: 8,
        other_thread_stacks: 1,
        threads: 1,
        processes: 3,
    },
    Detail {
        native_frames: 6,
        python_frames: 12,
        main_thread_stacks: 4,
        other_thread_stacks: 1,
        threads: 1,
        processes: 1,
    },
    Detail {
        native_frames: 6,
        python_frames: 8,
        main_thread_stacks: 2,
        other_thread_stacks: 1,
        threads: 1,
        processes: 1,
    },
    Detail {
        native_frames: 4,
        python_frames: 4,
        main_thread_stacks: 1,
        other_thread_stacks: 1,
        threads: 1,
        processes: 1,
    },
];

/// Trims `result.ranks` until its encoding fits in `bytes_max`, and notes the omissions in
/// `result.problems`.
pub(crate) fn trim(result: &mut CollectedStacks, bytes_max: usize) {
    let fits =
        |ranks: &[RankStacks]| minicbor::to_vec(ranks).is_ok_and(|bytes| bytes.len() <= bytes_max);
    if fits(&result.ranks) {
        return;
    }
    let limit_kib = bytes_max / 1_024;
    result.problems.push(format!(
        "the node's stacks exceed {limit_kib} KiB, so some frames and threads are omitted"
    ));
    result.ranks.iter_mut().for_each(yard_watchdog::attach_summary);
    for detail in &DETAIL_LEVELS {
        result.ranks.iter_mut().for_each(|rank| reduce_rank(rank, detail));
        if fits(&result.ranks) {
            return;
        }
    }
    let rank_count = result.ranks.len();
    while !result.ranks.is_empty() && !fits(&result.ranks) {
        result.ranks.truncate(result.ranks.len() * 9 / 10);
    }
    result
        .problems
        .push(format!("the node's last {} ranks are omitted", rank_count - result.ranks.len()));
}

fn reduce_rank(rank: &mut RankStacks, detail: &Detail) {
    rank.processes.truncate(detail.processes);
    for (process_index, process) in rank.processes.iter_mut().enumerate() {
        process.threads.truncate(detail.threads);
        for (thread_index, thread) in process.threads.iter_mut().enumerate() {
            let is_main = process_index == 0 && thread_index == 0;
            let stack_count_max =
                if is_main { detail.main_thread_stacks } else { detail.other_thread_stacks };
            reduce_thread(thread, detail, stack_count_max);
        }
    }
}

fn reduce_thread(thread: &mut Thread, detail: &Detail, stack_count_max: usize) {
    let Detail { native_frames, python_frames, .. } = *detail;
    for stack in &mut thread.stacks {
        // Drop the innermost native frames, which come first and vary the most. The outer ones show
        // which library the program called.
        stack.native_frames.drain(..stack.native_frames.len().saturating_sub(native_frames));
        remove_middle_frames(&mut stack.python_frames, python_frames);
    }
    merge_equal_stacks(&mut thread.stacks);
    // Rare stacks lose their frames but keep their sample count and state, so that the percentages
    // of the frequent stacks stay correct.
    let has_frames = |stack: &&mut SampledStack| {
        !stack.python_frames.is_empty() || !stack.native_frames.is_empty()
    };
    for stack in thread.stacks.iter_mut().filter(has_frames).skip(stack_count_max) {
        stack.python_frames.clear();
        stack.native_frames.clear();
    }
    merge_equal_stacks(&mut thread.stacks);
    // Move the stacks without frames to the end.
    thread
        .stacks
        .sort_by_key(|stack| stack.python_frames.is_empty() && stack.native_frames.is_empty());
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_watchdog::probe::{NodeProbeAnswer, ProbeAnswer};
    use yard_watchdog::stack::{Frame, Process};

    /// Ranks that poll in `MPI_Allreduce`, with different inner frames in each of 20 samples.
    fn polling_ranks(rank_count: u32) -> CollectedStacks {
        let frame = |function: String| Frame {
            function,
            object: "/lib/libmpi.so".into(),
            ..Frame::default()
        };
        let stack = |sample| {
            let inner = (0..10).map(|depth| format!("poll_{sample}_{depth}"));
            let outer =
                ["wait", "send", "reduce", "MPI_Allreduce", "step", "main"].map(String::from);
            let native_frames = inner.chain(outer).map(frame).collect();
            SampledStack { sample_count: 1, native_frames, ..SampledStack::default() }
        };
        let thread = Thread { stacks: (0..20).map(stack).collect(), ..Thread::default() };
        let processes = vec![Process { threads: vec![thread], ..Process::default() }];
        let ranks = (0..rank_count).map(|rank| RankStacks {
            rank,
            processes: processes.clone(),
            step: None,
        });
        CollectedStacks { ranks: ranks.collect(), problems: Vec::new() }
    }

    #[test]
    fn detail_is_removed_before_ranks() {
        let mut result = polling_ranks(1);
        trim(&mut result, 16 * 1_024);
        assert_eq!(result, polling_ranks(1));

        let mut result = polling_ranks(16);
        trim(&mut result, 16 * 1_024);
        assert_eq!((result.ranks.len(), result.problems.len()), (16, 1));
        let stacks = &result.ranks[15].processes[0].threads[0].stacks;
        assert_eq!(stacks.iter().map(|stack| stack.sample_count).sum::<u32>(), 20);
        assert!(stacks[0].native_frames.iter().any(|frame| frame.function == "MPI_Allreduce"));

        trim(&mut result, 1_024);
        assert!(minicbor::to_vec(&result.ranks).unwrap().len() <= 1_024);
        let expected = format!("the node's last {} ranks are omitted", 16 - result.ranks.len());
        assert_eq!(result.problems.last(), Some(&expected));
    }

    #[test]
    fn trimming_does_not_hide_a_wait_for_the_gpu() {
        let mut result = polling_ranks(16);
        for stack in
            result.ranks.iter_mut().flat_map(|rank| &mut rank.processes[0].threads[0].stacks)
        {
            stack.python_frames.push(Frame { file: "/job/train.py".into(), ..Frame::default() });
            stack.native_frames.retain(|frame| frame.function != "MPI_Allreduce");
            stack.native_frames.iter_mut().for_each(|frame| frame.object = "/libtorch.so".into());
            stack.native_frames[0].object = "/usr/lib/libcuda.so.1".into();
        }
        let decisions = |result: &CollectedStacks| {
            let probe = Ok(ProbeAnswer { ranks: result.ranks.clone(), ..ProbeAnswer::default() });
            let groups =
                yard_watchdog::fold::evidence(&[NodeProbeAnswer { node: "n1".into(), probe }])
                    .groups;
            groups
                .iter()
                .map(|group| (group.ranks.len(), group.is_communicating))
                .collect::<Vec<_>>()
        };
        assert_eq!(decisions(&result), [(16, true)]);
        trim(&mut result, 16 * 1_024);
        assert!(result.ranks[0].processes[0].threads[0].stacks[0].native_frames.len() < 15);
        assert_eq!(decisions(&result), [(16, true)]);
    }
}

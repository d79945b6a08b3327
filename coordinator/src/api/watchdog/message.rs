//! Converts the watchdog's evidence to API messages.

use yard_proto::v1;
use yard_watchdog::evidence::{Culprit, StackGroup, ThreadStack};
use yard_watchdog::stack::{Frame, ThreadState};

pub(super) fn culprit_to_proto(Culprit { rank, node, location }: Culprit) -> v1::Culprit {
    v1::Culprit {
        rank,
        node,
        function: location.function,
        file: location.file,
        line: location.line,
    }
}

pub(super) fn group_to_proto(group: StackGroup) -> v1::StackGroup {
    let runs = group.ranks.chunk_by(|rank, next| rank.checked_add(1) == Some(*next));
    let to_range = |run: &[u32]| v1::RankRange {
        first: run[0],
        len: u32::try_from(run.len()).unwrap_or(u32::MAX),
    };
    v1::StackGroup {
        ranks: runs.map(to_range).collect(),
        node: group.node,
        function: group.location.function,
        file: group.location.file,
        line: group.location.line,
        is_communicating: group.is_communicating,
        step: group.step.unwrap_or_default(),
        threads: group.threads.into_iter().map(thread_to_proto).collect(),
    }
}

fn thread_to_proto(thread: ThreadStack) -> v1::ThreadStack {
    let (state, sleep_remaining_ms) = match thread.state {
        ThreadState::Unknown => (v1::ThreadState::Unspecified, None),
        ThreadState::Running => (v1::ThreadState::Running, None),
        ThreadState::Sleeping { remaining_ms } => (v1::ThreadState::Sleeping, remaining_ms),
        ThreadState::Lock => (v1::ThreadState::Lock, None),
        ThreadState::Pipe => (v1::ThreadState::Pipe, None),
        ThreadState::Socket => (v1::ThreadState::Socket, None),
        ThreadState::Poll => (v1::ThreadState::Poll, None),
        ThreadState::Child => (v1::ThreadState::Child, None),
        ThreadState::Storage => (v1::ThreadState::Storage, None),
        ThreadState::Stopped => (v1::ThreadState::Stopped, None),
        ThreadState::Debugged => (v1::ThreadState::Debugged, None),
        ThreadState::Signal => (v1::ThreadState::Signal, None),
    };
    v1::ThreadStack {
        pid: thread.pid,
        process_name: thread.process_name,
        thread_name: thread.thread_name,
        state: state.into(),
        sleep_remaining_ms,
        frames: thread.frames.into_iter().map(frame_to_proto).collect(),
    }
}

fn frame_to_proto(frame: Frame) -> v1::StackFrame {
    v1::StackFrame {
        is_library: frame.is_library(),
        function: frame.function,
        file: frame.file,
        line: frame.line,
        object: frame.object,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ranks_become_ranges() {
        let group = group_to_proto(StackGroup { ranks: vec![0, 1, 2, 5], ..Default::default() });
        let ranges: Vec<_> = group.ranks.iter().map(|range| (range.first, range.len)).collect();
        assert_eq!(ranges, [(0, 3), (5, 1)]);
    }
}

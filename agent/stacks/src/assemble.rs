//! Turns raw samples into the stacks of a process: names the native frames, and counts equal
//! stacks.

use crate::elf::CodeAddress;
use crate::memory::MappedFile;
use crate::observe::ThreadSample;
use std::collections::BTreeMap;
use yard_watchdog::stack::{Frame, SampledStack, Thread, ThreadState};

/// The prefix of the name of the Python interpreter's main loop. The native frames that called this
/// loop are dropped, since the Python frames describe that part of the stack.
const INTERPRETER_FUNCTION: &str = "_PyEval_EvalFrame";
/// The functions of the C library that call `main`.
const STARTUP_FUNCTIONS: [&str; 3] = ["_start", "__libc_start_main", "__libc_start_call_main"];

/// The frames at the sampled addresses of each object (an executable or a shared library).
pub(crate) type FrameTable = BTreeMap<MappedFile, BTreeMap<u64, Vec<Frame>>>;

/// The threads of process `pid`, starting with its main thread.
pub(crate) fn threads(pid: i32, samples: &[ThreadSample], table: &FrameTable) -> Vec<Thread> {
    let mut threads: BTreeMap<(bool, i32), Thread> = BTreeMap::new();
    for sample in samples {
        let python = sample.python.clone().unwrap_or_default();
        let main_thread_first_key = (sample.tid != pid, sample.tid);
        let thread = threads.entry(main_thread_first_key).or_default();
        thread.id = sample.tid;
        thread.name = python.name.unwrap_or_else(|| sample.name.clone());
        thread.stacks.push(SampledStack {
            sample_count: 1,
            state: sample.state,
            native_frames: native_frames(&sample.native_stack, table, !python.frames.is_empty()),
            python_frames: python.frames,
        });
    }
    for thread in threads.values_mut() {
        remove_torn_stacks(&mut thread.stacks);
        merge_equal_stacks(&mut thread.stacks);
    }
    threads.into_values().collect()
}

/// Removes the samples whose outermost Python function differs from that of most others. Such a
/// stack is probably *torn*: it changed while it was read, and so lost its outer frames.
fn remove_torn_stacks(stacks: &mut Vec<SampledStack>) {
    let outermost =
        |stack: &SampledStack| stack.python_frames.last().map(|frame| frame.function.clone());
    let functions: Vec<Option<String>> = stacks.iter().map(outermost).collect();
    let count =
        |function: &Option<String>| functions.iter().filter(|other| *other == function).count();
    if let Some(usual) = functions
        .iter()
        .find(|function| function.is_some() && 2 * count(function) > functions.len())
    {
        stacks.retain(|stack| outermost(stack) == *usual);
    }
}

/// Merges stacks with equal frames and the same kind of state, and sorts them by frequency. If the
/// merged state is `Sleeping`, its remaining time comes from the last of the merged samples.
pub(crate) fn merge_equal_stacks(stacks: &mut Vec<SampledStack>) {
    let kind = |state: &ThreadState| std::mem::discriminant(state);
    for stack in std::mem::take(stacks) {
        let is_equal = |other: &&mut SampledStack| {
            kind(&other.state) == kind(&stack.state)
                && other.python_frames == stack.python_frames
                && other.native_frames == stack.native_frames
        };
        match stacks.iter_mut().find(is_equal) {
            Some(equal_stack) => {
                equal_stack.sample_count += stack.sample_count;
                equal_stack.state = stack.state;
            }
            None => stacks.push(stack),
        }
    }
    stacks.sort_by_key(|stack| std::cmp::Reverse(stack.sample_count));
}

/// Names the frames of a native stack, and drops the outer ones of the Python interpreter and of
/// the C library's startup code.
fn native_frames(stack: &[CodeAddress], table: &FrameTable, has_python_frames: bool) -> Vec<Frame> {
    let frames_at = |code: &CodeAddress| {
        let frames = code.address.and_then(|address| table.get(&code.object.file)?.get(&address));
        frames.cloned().unwrap_or_else(|| vec![code.object.unnamed_frame()])
    };
    let mut frames: Vec<Frame> = stack.iter().flat_map(frames_at).collect();
    let is_interpreter = |frame: &Frame| frame.function.starts_with(INTERPRETER_FUNCTION);
    if has_python_frames && let Some(position) = frames.iter().position(is_interpreter) {
        frames.truncate(position + 1);
    }
    let is_in_libc =
        |frame: &Frame| frame.object.contains("/libc.so") || frame.object.contains("/libc-");
    let is_startup = |frame: &Frame| STARTUP_FUNCTIONS.contains(&frame.function.as_str());
    if let Some(position) = frames.iter().position(is_startup).filter(|position| *position > 1) {
        frames.truncate(position);
        frames.pop_if(|frame| frame.function.is_empty() && is_in_libc(frame));
    }
    // Merge consecutive unnamed frames of the same object, since they look identical.
    frames.dedup_by(|frame, previous| frame.function.is_empty() && frame == previous);
    frames
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::py_spy::PythonThread;

    #[test]
    fn equal_stacks_are_counted_and_torn_ones_removed() {
        let sample = |(functions, remaining_ms): (&str, u64)| {
            let to_frame = |function: &str| Frame { function: function.into(), ..Frame::default() };
            let frames = functions.split(' ').map(to_frame).collect();
            ThreadSample {
                tid: 7,
                name: String::new(),
                state: ThreadState::Sleeping { remaining_ms: Some(remaining_ms) },
                python: Some(PythonThread { name: None, frames }),
                native_stack: Vec::new(),
            }
        };
        let samples =
            [("save main", 9), ("load main", 8), ("load", 7), ("load main", 6)].map(sample);
        let stacks = &threads(7, &samples, &FrameTable::new())[0].stacks;
        let summary: Vec<_> =
            stacks.iter().map(|stack| (stack.sample_count, stack.state)).collect();
        let sleeping = |remaining_ms| ThreadState::Sleeping { remaining_ms: Some(remaining_ms) };
        assert_eq!(summary, [(2, sleeping(6)), (1, sleeping(9))]);
    }
}

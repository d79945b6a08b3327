//! Stacks for tests, modeled on those of PyTorch and Open MPI.

use crate::probe::{NodeProbeAnswer, ProbeAnswer};
use crate::stack::{Frame, Process, RankStacks, SampledStack, Thread, ThreadState};

pub(crate) const TORCH: &str = "/env/lib/python3.11/site-packages/torch";
pub(crate) const STDLIB: &str = "/usr/lib/python3.11";

/// A stack of Python frames, each a function, a file and a line, innermost first.
pub(crate) fn python(frames: &[(&str, &str, u32)], state: ThreadState) -> SampledStack {
    let to_frame = |(function, file, line): &(&str, &str, u32)| Frame {
        function: function.to_string(),
        file: file.to_string(),
        line: *line,
        object: String::new(),
    };
    let python_frames = frames.iter().map(to_frame).collect();
    SampledStack { sample_count: 10, state, python_frames, native_frames: Vec::new() }
}

/// A native frame without a line.
pub(crate) fn native(function: &str, object: &str) -> Frame {
    Frame { function: function.into(), object: object.into(), ..Frame::default() }
}

/// A stack in a function of the job's own code.
pub(crate) fn own_code(function: &str, line: u32, state: ThreadState) -> SampledStack {
    python(&[(function, "/job/data.py", line), ("main", "/job/train.py", 200)], state)
}

/// A stack in `function` of `torch.distributed`, called from `line` of the training script.
pub(crate) fn distributed(function: &str, line: u32) -> SampledStack {
    let file = format!("{TORCH}/distributed/distributed_c10d.py");
    python(&[(function, &file, 3_252), ("main", "/job/train.py", line)], ThreadState::Lock)
}

pub(crate) fn all_reduce(line: u32) -> SampledStack {
    distributed("all_reduce", line)
}

/// A stack that waits for a GPU.
pub(crate) fn gpu_wait() -> SampledStack {
    let native_frames = vec![native("cuStreamSynchronize", "/usr/lib/libcuda.so.1")];
    SampledStack { native_frames, ..own_code("log_loss", 30, ThreadState::Running) }
}

/// A stack of a C program in `function` of Open MPI, which has called `inner_function`. The inner
/// function is linked statically, so it seems to be the program's own.
pub(crate) fn mpi(function: &str, inner_function: &str) -> SampledStack {
    let main = Frame { file: "/job/solve.c".into(), line: 40, ..native("main", "/job/solve") };
    let native_frames =
        vec![native(inner_function, "/job/solve"), native(function, "/usr/lib/libmpi.so.40"), main];
    SampledStack { native_frames, ..python(&[], ThreadState::Running) }
}

/// A process with one thread. Each of `stacks` is a number of samples, and the stack that the
/// thread had in those samples.
pub(crate) fn sampled(stacks: impl IntoIterator<Item = (u32, SampledStack)>) -> Vec<Process> {
    let stacks = stacks.into_iter().filter(|(sample_count, _)| *sample_count > 0);
    let stacks = stacks.map(|(sample_count, stack)| SampledStack { sample_count, ..stack });
    let thread = Thread { stacks: stacks.collect(), ..Thread::default() };
    vec![Process { threads: vec![thread], ..Process::default() }]
}

/// A process that had one stack in all samples.
pub(crate) fn frozen(stack: SampledStack) -> Vec<Process> {
    sampled([(10, stack)])
}

/// The nodes' answers to a probe, given the processes of each rank. Each rank has its own node:
/// rank 0 is on `n0`, rank 1 on `n1`, and so on.
pub(crate) fn answers(ranks: impl IntoIterator<Item = Vec<Process>>) -> Vec<NodeProbeAnswer> {
    let answer = |(processes, rank)| NodeProbeAnswer {
        node: format!("n{rank}"),
        probe: Ok(ProbeAnswer {
            ranks: vec![RankStacks { rank, processes, step: None }],
            ..ProbeAnswer::default()
        }),
    };
    ranks.into_iter().zip(0..).map(answer).collect()
}

/// The answers for four ranks: rank 2 has `processes`, and the others wait in `all_reduce`.
pub(crate) fn answers_with_rank_2(processes: Vec<Process>) -> Vec<NodeProbeAnswer> {
    let waiting = || frozen(all_reduce(212));
    answers([waiting(), waiting(), processes, waiting()])
}

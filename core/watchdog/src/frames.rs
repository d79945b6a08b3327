//! Interprets one sampled stack: which frames are the job's own code, and whether the thread is in
//! a call that communicates with other ranks.

use crate::evidence::Location;
use crate::stack::{Frame, SampledStack, ThreadState};
use minicbor::{Decode, Encode};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Python files whose functions communicate with other ranks.
const COMMUNICATION_FILES: [&str; 8] = [
    "torch/distributed/distributed_c10d.py",
    "torch/distributed/rendezvous.py",
    "torch/distributed/_functional_collectives.py",
    "jax/experimental/multihost_utils.py",
    "jax/_src/distributed.py",
    "horovod/torch/mpi_ops.py",
    "horovod/tensorflow/mpi_ops.py",
    "deepspeed/comm/comm.py",
];
/// Prefixes of the native functions of communication libraries.
const COMMUNICATION_FUNCTIONS: [&str; 4] = ["c10d::", "gloo::", "nccl", "horovod::"];
/// Prefixes of the file names of communication libraries.
const COMMUNICATION_LIBRARIES: [&str; 7] =
    ["libmpi", "libopen-pal", "mca_", "libnccl", "librccl", "libgloo", "libucp"];
/// Prefixes of the file names of GPU drivers and runtimes.
const DEVICE_LIBRARIES: [&str; 4] = ["libcuda", "libamdhip", "libhsa-runtime", "libtpu"];
/// Name prefixes of the functions that belong to a communication library but involve no other rank.
const LOCAL_CALLS: [&str; 8] = [
    "get_",
    "_get_",
    "is_",
    "mpi_file_",
    "mpi_wtime",
    "mpi_comm_rank",
    "mpi_comm_size",
    "<module>",
];
/// Parts of the names of point-to-point calls, which involve only some ranks. `wait` and `test`
/// count too: they complete an earlier non-blocking call, whose kind the stack does not show.
const POINT_TO_POINT_CALLS: [&str; 5] = ["send", "recv", "probe", "wait", "test"];

/// A call in which a thread waits for other ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// The function, as the program called it.
    pub(crate) name: String,
    pub(crate) kind: CallKind,
    /// Whether the call is [`CallKind::Indirect`], and waits for a GPU. The stack does not show
    /// whether that GPU computes, or waits for another rank.
    pub(crate) waits_for_gpu: bool,
    /// How many of the innermost Python frames belong to the call. These frames differ between
    /// ranks in the same call, so [`call_path_hash`] omits them.
    inner_frame_count: usize,
}

/// How a call involves other ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum CallKind {
    /// All ranks of a group must make the same call.
    #[n(0)]
    Collective,
    /// Ranks make different calls, such as `send` and `recv`.
    #[n(1)]
    PointToPoint,
    /// The call waits for earlier work, which may include collectives. NCCL's collectives are
    /// asynchronous, so a rank waits for them in its next `.item()` or `synchronize`.
    #[n(2)]
    Indirect,
}

/// The communication call that a stack is in.
pub(crate) fn communication_call(stack: &SampledStack) -> Option<Call> {
    let python_frames = &stack.python_frames;
    let is_communication =
        |frame: &Frame| COMMUNICATION_FILES.iter().any(|file| frame.file.ends_with(file));
    // Search only up to the innermost frame of the job's own code. A library may call back into
    // that code, for example to pickle an object, and the thread is then not waiting for a rank.
    let library_frame_count =
        python_frames.iter().take_while(|frame| !is_own_python(frame)).count();
    if let Some(index) = python_frames[..library_frame_count].iter().rposition(is_communication) {
        return named_call(&python_frames[index].function, index + 1);
    }
    let native_frames = &stack.native_frames;
    if let Some(name) = native_frames.iter().rev().find_map(mpi_name) {
        let inner_python_frame_count = 0;
        return named_call(name, inner_python_frame_count);
    }
    let innermost_python = python_frames.first();
    let is_backward = innermost_python.is_some_and(|frame| frame.file.contains("torch/autograd/"));
    // On GPUs, other threads run the backward pass and its collectives, while this thread waits for
    // them on a lock.
    let waits_for_backward = is_backward && stack.state == ThreadState::Lock;
    let library_frame =
        native_frames.iter().rev().find(|frame| is_in_communication_or_device_library(frame));
    if library_frame.is_none() && !waits_for_backward {
        return None;
    }
    let name = if is_backward {
        "backward"
    } else {
        innermost_python.or(library_frame).map_or("", |frame| &frame.function)
    };
    let waits_for_gpu = library_frame.is_none() || native_frames.iter().any(is_in_device_library);
    let kind = CallKind::Indirect;
    Some(Call { name: name.to_string(), kind, waits_for_gpu, inner_frame_count: 0 })
}

/// Whether a stack only asks if the GPU has finished, as `cudaEventQuery` and `Event.query` do.
pub(crate) fn polls_gpu(stack: &SampledStack) -> bool {
    stack.native_frames.iter().any(|frame| frame.function.contains("Query"))
        || stack.python_frames.first().is_some_and(|frame| frame.function == "query")
}

/// Where a stack is. The file and the line are those of the innermost frame of the job's own code.
/// The function is that of `call` if there is one, and otherwise that of the same frame.
pub(crate) fn locate(stack: &SampledStack, call: Option<&Call>) -> Location {
    let frames = shown_frames(stack);
    // A program that is installed as a package has no frames that count as the job's own. Then use
    // the innermost frame of a package other than PyTorch.
    let is_application = |frame: &&Frame| {
        is_package(&frame.file)
            && !is_generated(&frame.file)
            && !frame.file.contains("-packages/torch/")
    };
    let frame = own_frames(stack)
        .next()
        .or_else(|| frames.iter().find(is_application))
        .or_else(|| frames.iter().find(|frame| !frame.function.is_empty()));
    let function = call.map(|call| &call.name).or(frame.map(|frame| &frame.function));
    Location {
        function: function.cloned().unwrap_or_default(),
        file: frame.map_or("", |frame| file_name(&frame.file)).to_string(),
        line: frame.map_or(0, |frame| frame.line),
    }
}

/// The Python frames of a stack if it has any, else its native frames.
pub(crate) fn shown_frames(stack: &SampledStack) -> &[Frame] {
    if stack.python_frames.is_empty() { &stack.native_frames } else { &stack.python_frames }
}

/// The frames of the job's own code, innermost first. A forked worker's stack continues with the
/// frames of its parent, which are omitted.
pub(crate) fn own_frames(stack: &SampledStack) -> impl Iterator<Item = &Frame> {
    let is_own = if stack.python_frames.is_empty() { is_own_native } else { is_own_python };
    let frames = shown_frames(stack).iter().skip(inner_native_frame_count(stack));
    let frames = frames.take_while(|frame| !frame.file.ends_with("multiprocessing/process.py"));
    frames.filter(move |frame| is_own(frame))
}

/// Identifies the path of calls, with their lines, that leads to where a stack is. Hashes from
/// different nodes are compared, so this is FNV-1a, which does not depend on the compiler.
pub(crate) fn call_path_hash(stack: &SampledStack, call: Option<&Call>) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    let mut add = |bytes: &[u8]| {
        for byte in bytes.iter().chain(&[0xff]) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    };
    add(call.map_or("", |call| &call.name).as_bytes());
    let is_python = !stack.python_frames.is_empty();
    let inner_frame_count =
        call.map_or(0, |call| call.inner_frame_count) + inner_native_frame_count(stack);
    let frames = shown_frames(stack).iter().skip(inner_frame_count);
    for frame in frames.filter(|frame| is_python || is_own_native(frame)) {
        add(frame.function.as_bytes());
        add(file_name(&frame.file).as_bytes());
        add(&frame.line.to_le_bytes());
    }
    hash
}

/// Identifies what a stack is doing, more coarsely than [`call_path_hash`]. It omits what varies
/// within a polling loop: the standard library, and the lines of the job's own functions.
pub(crate) fn activity_hash(stack: &SampledStack) -> u64 {
    let mut hasher = DefaultHasher::new();
    own_frames(stack).for_each(|frame| frame.function.hash(&mut hasher));
    for frame in stack.python_frames.iter().filter(|frame| is_package(&frame.file)) {
        (&frame.file, frame.line).hash(&mut hasher);
    }
    hasher.finish()
}

/// Whether a stack runs a layer of a neural network.
pub(crate) fn runs_model(stack: &SampledStack) -> bool {
    let is_layer = |frame: &Frame| frame.file.contains("torch/nn/");
    stack.state == ThreadState::Running && stack.python_frames.first().is_some_and(is_layer)
}

/// Whether a stack is in an installed package, such as PyTorch or NumPy.
pub(crate) fn is_in_package(stack: &SampledStack) -> bool {
    stack.python_frames.first().is_some_and(|frame| is_package(&frame.file))
        || stack.native_frames.iter().any(|frame| is_package(&frame.object))
}

/// Whether a stack is currently in a Python library file whose path contains one of `path_parts`.
/// Searches from the innermost frame outward, and stops at the first frame of the job's own code.
pub(crate) fn is_inside(stack: &SampledStack, path_parts: &[&str]) -> bool {
    let mut library_frames = stack.python_frames.iter().take_while(|frame| !is_own_python(frame));
    library_frames.any(|frame| path_parts.iter().any(|part| frame.file.contains(part)))
}

/// How many of a native program's innermost frames are inside a call to a communication library or
/// a device runtime; 0 for a Python program. Callers skip these frames, because some of them look
/// like the job's own code if the library is linked statically.
fn inner_native_frame_count(stack: &SampledStack) -> usize {
    if !stack.python_frames.is_empty() {
        return 0;
    }
    let is_library =
        |frame: &Frame| mpi_name(frame).is_some() || is_in_communication_or_device_library(frame);
    stack.native_frames.iter().rposition(is_library).map_or(0, |index| index + 1)
}

/// The call of the library function `name`; `None` if that function involves no other rank.
fn named_call(name: &str, inner_frame_count: usize) -> Option<Call> {
    let lowercase_name = name.to_ascii_lowercase();
    if LOCAL_CALLS.iter().any(|prefix| lowercase_name.starts_with(prefix)) {
        return None;
    }
    let is_point_to_point = POINT_TO_POINT_CALLS.iter().any(|part| lowercase_name.contains(part));
    let kind = if is_point_to_point { CallKind::PointToPoint } else { CallKind::Collective };
    Some(Call { name: name.to_string(), kind, waits_for_gpu: false, inner_frame_count })
}

/// The name of an MPI function, without the prefix of the profiling interface.
fn mpi_name(frame: &Frame) -> Option<&str> {
    // Open MPI's `MPI_Finalize` jumps to this function, and so has no frame.
    if frame.function == "ompi_mpi_finalize" {
        return Some("MPI_Finalize");
    }
    let name = frame.function.strip_prefix('P').unwrap_or(&frame.function);
    name.starts_with("MPI_").then_some(name)
}

/// Whether a native frame is in a communication library or a device runtime, where a thread may
/// wait for other ranks.
fn is_in_communication_or_device_library(frame: &Frame) -> bool {
    let library = file_name(&frame.object);
    COMMUNICATION_FUNCTIONS.iter().any(|prefix| frame.function.starts_with(prefix))
        || COMMUNICATION_LIBRARIES.iter().any(|prefix| library.starts_with(prefix))
        || is_in_device_library(frame)
}

fn is_in_device_library(frame: &Frame) -> bool {
    DEVICE_LIBRARIES.iter().any(|prefix| file_name(&frame.object).starts_with(prefix))
        || frame.function.contains("BlockUntilReady")
}

fn is_package(path: &str) -> bool {
    path.contains("/site-packages/") || path.contains("/dist-packages/") || is_generated(path)
}

/// Whether `torch.compile` has generated a file. Inductor's cache directory is configurable, but
/// its files are always `XY/cXY...py`, named after a hash.
fn is_generated(path: &str) -> bool {
    const INDUCTOR_NAME_LEN: usize = 52;
    let mut components = path.rsplit('/');
    let name = components.next().and_then(|name| name.strip_suffix(".py")).unwrap_or_default();
    let is_inductor = name.len() == INDUCTOR_NAME_LEN
        && name.starts_with('c')
        && name.get(1..3) == components.next();
    is_inductor || path.starts_with("<eval_with_key>")
}

impl Frame {
    /// Whether the code belongs to an installed package or to the system, and not to the job.
    #[must_use]
    pub fn is_library(&self) -> bool {
        if self.object.is_empty() { !is_own_python(self) } else { !is_own_native(self) }
    }
}

fn is_own_python(frame: &Frame) -> bool {
    let file = &frame.file;
    !is_package(file)
        && !file.contains("/lib/python3")
        && !file.contains("/lib64/python3")
        && !file.starts_with("<frozen")
}

fn is_own_native(frame: &Frame) -> bool {
    let is_shared_library = file_name(&frame.object).contains(".so");
    let is_system = ["/usr/lib", "/lib"].iter().any(|prefix| frame.object.starts_with(prefix));
    // Only a library that was built with line numbers can be the job's own.
    let is_library = is_shared_library && (is_system || frame.file.is_empty());
    !is_library
        && !file_name(&frame.object).contains("python")
        && !frame.object.starts_with('[')
        && !frame.function.is_empty()
        && frame.function != "_start"
        && !is_in_communication_or_device_library(frame)
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

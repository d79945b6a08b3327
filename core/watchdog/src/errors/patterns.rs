//! The texts by which libraries report errors, and the kind of error that each text shows.

use super::ErrorKind;

/// The patterns by which a GPU or its driver reports its own failure.
const GPU_FAULTS: &[&str] = &[
    "unspecified launch failure",
    "uncorrectable ecc error",
    "uncorrectable nvlink error",
    "cuda*error: unknown error",
    "cuda unknown error",
    "cuda*busy or unavailable",
    "cuda*system not yet initialized",
    "cuda_error_launch_failed",
    "cuda_error_ecc_uncorrectable",
    "gpu is lost",
    "fallen off the bus",
];
/// PyTorch's message if CUDA is unavailable. It is raised as a `ValueError`.
const NO_GPUS: &str = "only supported with gpus, no gpus found";

/// The lowercase patterns of each kind of error, in order of precedence. `*` splits a pattern into
/// parts, and a line matches if it contains all of them, in any order.
const PATTERNS: [(ErrorKind, &[&str]); 7] = [
    // These resemble transient errors, but a restart repeats them.
    (
        ErrorKind::Program,
        &[
            "cuda*out of memory",
            "hip*out of memory",
            "device-side assert triggered",
            "ncclinvalidusage",
            "ncclinvalidargument",
            "nccl*invalid usage",
            "nccl*invalid argument",
            "duplicate gpu detected",
            "op.preamble.length",
            "detected mismatch between collectives",
            "no space left on device",
            "disk quota exceeded",
            "insufficient shared memory",
            "out of shared memory",
            "failed to cuda calloc",
            "error while creating shared memory segment",
            "driver version is insufficient",
            "peer access is not supported",
            "cudnn_status_internal_error*allocation_failed",
        ],
    ),
    (ErrorKind::Gpu, GPU_FAULTS),
    // A bug of the program or of its environment can cause these too.
    (
        ErrorKind::Gpu,
        &[
            "illegal memory access",
            "illegal instruction was encountered",
            "cuda*misaligned address",
            "cuda*launch timed out",
            "cuda_error_illegal_address",
            "cublas_status_execution_failed",
            "cublas_status_internal_error",
            "cudnn_status_execution_failed",
            "cudnn_status_internal_error",
            "memory access fault by gpu",
            NO_GPUS,
        ],
    ),
    (
        ErrorKind::CollectiveTimeout,
        &[
            "collective operation timeout",
            "worknccl(*before timing out",
            "timed out waiting*operation to complete",
            "application timeout caused pair closure",
            "failed to pass monitoredbarrier",
            "timed out in monitoredbarrier",
            "timed out after*waiting for clients",
            "timed out initializing process group",
            "diststoreerror*timeout",
            "is setting up nccl communicator*timeout",
            "nccl timeout in: ",
            "runtimeerror: socket timeout",
            "deadline_exceeded*barrier timed out",
            // Every rank that waits for a stuck one may print this.
            "watchdog got stuck",
        ],
    ),
    (
        ErrorKind::Storage,
        &[
            "input/output error",
            "stale file handle",
            "stale nfs file handle",
            "[errno 107] transport endpoint is not connected",
            "cannot send after transport endpoint shutdown",
            "an error occurred (50",
            "an error occurred (slowdown)",
            "an error occurred (internalerror)",
            "an error occurred (serviceunavailable)",
            "an error occurred (requesttimeout)",
            "please reduce your request rate",
            "we encountered an internal error",
            "500 server error",
            "502 server error",
            "503 server error",
            "504 server error",
            "http error 500",
            "http error 502",
            "http error 503",
            "http error 504",
            "500 internal server error",
            "502 bad gateway",
            "503 service unavailable",
            "504 gateway time",
            "exceptions.serviceunavailable",
            "exceptions.internalservererror",
            "errorcode:serverbusy",
            "429*too many requests",
        ],
    ),
    (
        ErrorKind::Crash,
        &[
            "dataloader worker*killed by signal",
            "dataloader worker*exited unexpectedly",
            "segmentation fault",
            "bus error",
            "fatal python error: aborted",
            "terminated with signal sigsegv",
            "terminated with signal sigbus",
            "terminated with signal sigabrt",
            "terminated with signal sigkill",
            "died with <signals.sigsegv",
            "died with <signals.sigbus",
            "died with <signals.sigabrt",
            "died with <signals.sigkill",
            "double free or corruption",
        ],
    ),
    (
        ErrorKind::Network,
        &[
            "nccl error",
            "ncclsystemerror",
            "ncclremoteerror",
            "ncclinternalerror",
            "ncclunhandledcudaerror",
            "nccl communicator was aborted",
            "distnetworkerror",
            "diststoreerror",
            "rendezvousconnectionerror",
            "rendezvoustimeouterror",
            "gloo/transport/",
            "connectfullmesh failed",
            "connection closed by peer",
            "connection reset by peer",
            "connectionreseterror",
            "software caused connection abort",
            "connection timed out",
            "broken pipe",
            "no route to host",
            "network is unreachable",
            "remote end closed connection",
            "temporary failure in name resolution",
            "read timed out",
            "readtimeouterror",
            "connecttimeouterror",
            "endpointconnectionerror",
            "incompleteread",
            "has lost communication with a remote daemon",
            "an mpi communication peer process has unexpectedly disconnected",
            "mpi_err_proc_failed",
            "transport retry count exceeded",
            "retry exceeded error",
            "ucx*error*endpoint timeout",
            "is setting up nccl communicator",
            "communication error with rank",
            "mpid*communication error",
            "transport error: endpoint timeout",
            "ud endpoint*unhandled timeout error",
            // A rank reports this when its peer has failed.
            "invalid access of peer gpu memory",
            "httpx.*timeout",
            "httpx.remoteprotocolerror",
            "httpx.readerror",
        ],
    ),
];

/// Exceptions that count as [`ErrorKind::Program`], even if their message matches a pattern.
const PROGRAM_EXCEPTIONS: [&str; 12] = [
    "AssertionError",
    "AttributeError",
    "FileNotFoundError",
    "ImportError",
    "IndexError",
    "KeyError",
    "ModuleNotFoundError",
    "NameError",
    "NotImplementedError",
    "SyntaxError",
    "TypeError",
    "ValueError",
];

/// Texts of exceptions that only show that a process was stopped, or that its child has failed.
const STOP_OR_CHILD_FAILURE_TEXTS: [&str; 6] = [
    "ChildFailedError",
    "SignalException",
    "SIGTERMException",
    "KeyboardInterrupt",
    "SystemExit",
    "killed by signal: Terminated",
];

/// Lowercase substrings that mark a line as a warning or a note, and not a fatal error.
const WARNING_MARKS: [&str; 6] = ["warn", "retrying", "will retry", " info ", "[info", "info:"];

/// The kind of error that a line reports, and the pattern that it matches.
pub(super) fn find(line: &str) -> Option<(ErrorKind, &'static str)> {
    let line = line.to_ascii_lowercase();
    let is_match = |pattern: &&&str| pattern.split('*').all(|part| line.contains(part));
    PATTERNS.iter().find_map(|(kind, patterns)| Some((*kind, *patterns.iter().find(is_match)?)))
}

/// The exception type in a line such as `torch.OutOfMemoryError: CUDA out of memory`.
pub(super) fn exception_type(line: &str) -> Option<&str> {
    let (name, _) = line.split_once(": ")?;
    let is_name = name.chars().all(|letter| letter.is_alphanumeric() || "._".contains(letter));
    let has_suffix = |suffix: &&str| name.len() > suffix.len() && name.ends_with(suffix);
    (is_name && ["Error", "Exception"].iter().any(has_suffix)).then_some(name)
}

pub(super) fn is_program_exception(line: &str) -> bool {
    exception_type(line).is_some_and(|name| PROGRAM_EXCEPTIONS.contains(&name))
        && !line.to_ascii_lowercase().contains(NO_GPUS)
}

/// Whether a pattern that [`find`] has returned shows a fault of the GPU or its driver.
pub(super) fn is_gpu_fault(pattern: &str) -> bool {
    GPU_FAULTS.contains(&pattern)
}

pub(super) fn is_stop_or_child_failure(line: &str) -> bool {
    STOP_OR_CHILD_FAILURE_TEXTS.iter().any(|text| line.contains(text))
}

/// Whether a line is a warning or a note, including those of glog such as `[W1230 22:16:03 ...`.
pub(super) fn is_warning(line: &str) -> bool {
    let after_level = line.trim_start_matches('[').strip_prefix(['W', 'I']);
    let is_glog = after_level.is_some_and(|rest| {
        rest.starts_with(|letter: char| letter.is_ascii_digit())
            || line.starts_with('[') && rest.starts_with(' ')
    });
    let line = line.to_ascii_lowercase();
    is_glog || WARNING_MARKS.iter().any(|mark| line.contains(mark))
}

/// Whether a line is the message of a failed `assert` in a CUDA kernel.
pub(super) fn is_device_assertion(line: &str) -> bool {
    line.contains("thread: [") && line.contains("Assertion `")
}

/// The rank that a message of `monitored_barrier`, or NCCL's desync report, names as missing.
pub(super) fn awaited_rank(line: &str) -> Option<u32> {
    let rank_list = if let Some((start, _)) = line.split_once(" failed to pass monitoredBarrier") {
        start.rsplit_once("Rank")?.1.trim_start_matches('s')
    } else {
        let (start, _) = line.split_once(", but didn't join collective")?;
        start.rsplit_once('[')?.1
    };
    leading_number(rank_list)
}

/// The number at the start of a text, after any spaces.
pub(super) fn leading_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    let text = text.trim_start();
    let len = text.find(|letter: char| !letter.is_ascii_digit() && letter != '-');
    text[..len.unwrap_or(text.len())].parse().ok()
}

//! The processes, threads and stacks of ranks, as a node observed them.
//!
//! All text in these types is untrusted, because jobs control it. Frames never include the values
//! of variables, and processes never include their arguments: both may hold secrets.

use minicbor::{Decode, Encode};

/// The processes of one rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RankStacks {
    /// The rank as the program numbers it. Under `torchrun` or `mpirun`, that is the number which
    /// the launcher gave to the process.
    #[n(0)]
    pub rank: u32,
    /// The process that runs the rank's program comes first, followed by its descendants, such as
    /// data loader workers. Launchers and shells above it are omitted.
    #[n(1)]
    pub processes: Vec<Process>,
    /// The number and name of the job step (`launch: steps`) that started the rank, such as `1
    /// (train)`. Each job step numbers its own ranks.
    #[n(2)]
    pub step: Option<String>,
}

/// One process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Process {
    /// The process id on the node.
    #[n(0)]
    pub pid: i32,
    /// The name of the program, as in `/proc/PID/comm`.
    #[n(1)]
    pub name: String,
    /// The cumulative counters at the end of the observation.
    #[n(2)]
    pub counters: ProcessCounters,
    /// The main thread comes first. Other threads are listed only if they run Python code, or used
    /// CPU time during the observation.
    #[n(3)]
    pub threads: Vec<Thread>,
    /// Why the process has no frames, or fewer than it could have.
    #[n(4)]
    pub problem: Option<String>,
    /// For a rank's program whose stacks were trimmed: the facts that the complete stacks of the
    /// rank showed, from `attach_summary`. Otherwise empty.
    #[n(5)]
    #[cbor(default, with = "minicbor::bytes")]
    pub rank_summary: Vec<u8>,
    /// The part of `counters` that earlier probes have caused, by requesting dumps.
    #[n(6)]
    #[cbor(default)]
    pub probe_usage: ProcessCounters,
    /// For a rank's program: whether no process of its assignment listens on a TCP port. Each
    /// member of an NCCL communicator does, so this program's GPU waits for no other rank.
    #[n(7)]
    #[cbor(default)]
    pub has_no_peers: bool,
}

/// Counters since the start of a process, over all its threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProcessCounters {
    /// User and system CPU time, in microseconds.
    #[n(0)]
    pub cpu_us: u64,
    /// Bytes read and written, on any kind of file.
    #[n(1)]
    pub io_bytes: u64,
    /// Minor and major page faults.
    #[n(2)]
    pub page_faults: u64,
}

/// One thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Thread {
    /// The thread id on the node.
    #[n(0)]
    pub id: i32,
    /// The thread's name: Python's if it has one, else the kernel's.
    #[n(1)]
    pub name: String,
    /// The distinct stacks that were sampled, the most frequent first.
    #[n(2)]
    pub stacks: Vec<SampledStack>,
}

/// A stack, and how often it was sampled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SampledStack {
    /// The number of samples that had this state and these frames.
    #[n(0)]
    pub sample_count: u32,
    /// The kernel's view of the thread.
    #[n(1)]
    pub state: ThreadState,
    /// Python frames, innermost first; empty for other programs.
    #[n(2)]
    pub python_frames: Vec<Frame>,
    /// Frames of machine code, innermost first. The main thread of a Python process has them too,
    /// since these frames show whether a call such as `backward` waits in a communication library.
    #[n(3)]
    pub native_frames: Vec<Frame>,
}

/// One function call on a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Frame {
    /// The demangled name without parameters; empty if the program has no symbol for it.
    #[n(0)]
    pub function: String,
    /// The path of the source file; empty if it is unknown.
    #[n(1)]
    pub file: String,
    /// The line in `file`; 0 if it is unknown.
    #[n(2)]
    pub line: u32,
    /// The path of the executable or shared library; empty for a Python frame.
    #[n(3)]
    pub object: String,
}

/// Whether a thread runs, or what it waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ThreadState {
    /// The state could not be read, or the thread waits in some other system call.
    #[default]
    #[n(0)]
    Unknown,
    /// Running or runnable.
    #[n(1)]
    Running,
    /// In a sleep with a time limit.
    #[n(2)]
    Sleeping {
        /// The time until the sleep ends, at most; `None` if it is unknown.
        #[n(0)]
        remaining_ms: Option<u64>,
    },
    /// Waiting for a mutex, a condition variable, a semaphore or a file lock.
    #[n(3)]
    Lock,
    /// Waiting to open, read or write a pipe, a FIFO or a terminal.
    #[n(4)]
    Pipe,
    /// Waiting to connect, read or write a socket.
    #[n(5)]
    Socket,
    /// In `poll`, `select` or `epoll_wait`.
    #[n(6)]
    Poll,
    /// Waiting for a child process to exit.
    #[n(7)]
    Child,
    /// Waiting for a file system or a device.
    #[n(8)]
    Storage,
    /// Stopped by a signal such as `SIGSTOP`.
    #[n(9)]
    Stopped,
    /// Stopped by a debugger.
    #[n(10)]
    Debugged,
    /// Waiting for a signal, as in `pause`.
    #[n(11)]
    Signal,
}

//! The limits of this crate. A rank's *program* is its main process, which may run below shells and
//! other wrappers.

/// The largest encoded size of a node's stacks. A larger result is trimmed to fit.
pub(crate) const RESULT_BYTES_MAX: usize = 256 * 1024;
/// The longest time that a request may take, in milliseconds.
pub(crate) const TIMEOUT_MS_MAX: u64 = 120_000;
/// The most samples of one stack.
pub(crate) const SAMPLES_MAX: u32 = 200;
/// The most samples of a process that descends from a rank's program, such as a data loader worker.
pub(crate) const DESCENDANT_SAMPLES_MAX: u32 = 5;
/// The most processes of an assignment that are examined.
pub(crate) const LISTED_PROCESSES_MAX: usize = 8_192;
/// The most processes that are sampled. The programs of ranks take precedence.
pub(crate) const SAMPLED_PROCESSES_MAX: usize = 512;
/// The most threads of one process that are examined.
pub(crate) const THREADS_MAX: usize = 1_024;
/// The most busy threads whose native stacks are unwound in one sample of a process, in addition to
/// its main thread. In a Python process, only the main thread is unwound. A thread is busy if it is
/// running, or has used CPU time since its first sample.
pub(crate) const UNWOUND_THREADS_MAX: usize = 4;
/// The most native frames that are unwound.
pub(crate) const NATIVE_FRAMES_MAX: usize = 128;
/// The most Python frames of one stack. The middle of a deeper stack is omitted.
pub(crate) const PYTHON_FRAMES_MAX: usize = 128;
/// The longest function name or path, in characters.
pub(crate) const TEXT_CHARS_MAX: usize = 300;
/// How much of a stack is copied while its thread is paused. The rest is read afterwards.
pub(crate) const STACK_COPY_BYTES_MAX: usize = 32 * 1024;
/// The most steps of one DWARF expression.
pub(crate) const EXPRESSION_STEPS_MAX: u32 = 256;
/// The size of the debug information above which an object's frames get no line numbers.
pub(crate) const DEBUG_INFO_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The most bytes that are read from one file in `/proc`.
pub(crate) const PROC_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// How long reading a process's environment may take, in milliseconds. The read blocks while the
/// process holds the lock of its memory map.
pub(crate) const ENVIRONMENT_READ_MS_MAX: u64 = 1_000;
/// The largest heap of the sampler, and of each `py-spy`.
pub(crate) const HEAP_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// The most `py-spy` processes that run concurrently.
pub(crate) const PY_SPY_PROCESSES_MAX: usize = 16;
/// The most runs of `py-spy` for one sample. A run can fail if the stack changes while it is read.
pub(crate) const PY_SPY_TRIES_MAX: u32 = 3;
/// The most output of one run of `py-spy`.
pub(crate) const PY_SPY_OUTPUT_BYTES_MAX: usize = 8 * 1024 * 1024;

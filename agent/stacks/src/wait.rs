//! Determines what a thread waits for, from the system call in which it is blocked. The call is
//! read from `/proc`, which does not interrupt it.

use crate::memory;
use crate::procfs::{self, Fields};
use nix::libc;
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use yard_watchdog::stack::ThreadState;

/// The name of the sampler's threads, which pause processes. Concurrent samplers recognize each
/// other by this name.
pub(crate) const SAMPLER_THREAD_NAME: &str = "yard-stacks";

/// The system call and two registers of a thread that is not running, from its `syscall` file in
/// `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockedCall {
    /// The system call's number; -1 if the thread is in none.
    number: libc::c_long,
    arguments: [u64; 6],
    pub(crate) stack_pointer: u64,
    pub(crate) program_counter: u64,
}

/// What a thread waits for, according to the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) state: ThreadState,
    /// `None` if the thread runs, or if the sampler is not allowed to trace it.
    pub(crate) call: Option<BlockedCall>,
    /// Whether the thread would stop promptly, and continue as if it had not been paused.
    pub(crate) can_pause: bool,
}

impl Wait {
    /// Reads what a thread waits for. `state_letter` is the state in the thread's `stat` file, such
    /// as `R` or `S`.
    pub(crate) fn read(pid: i32, tid: i32, state_letter: char) -> Wait {
        let running = Wait { state: ThreadState::Running, call: None, can_pause: true };
        if state_letter == 'R' {
            return running;
        }
        let text = procfs::read_thread(pid, tid, "syscall").unwrap_or_default();
        if text.starts_with("running") {
            return running;
        }
        let call = BlockedCall::parse(&text);
        let call_state = call.map(|call| call.state(pid, tid));
        let state = match (state_letter, call_state) {
            ('T', _) => ThreadState::Stopped,
            ('t', _) if has_debugger(pid, tid) => ThreadState::Debugged,
            // A concurrent sampler has paused the thread.
            ('t', None | Some(ThreadState::Unknown)) => ThreadState::Running,
            ('D', None | Some(ThreadState::Unknown)) => ThreadState::Storage,
            (_, Some(state)) => state,
            (_, None) => wait_channel_state(pid, tid),
        };
        let is_restartable = call.is_some_and(|call| call.is_restartable(state));
        Wait {
            state,
            call,
            can_pause: state_letter == 'T' || state_letter == 'S' && is_restartable,
        }
    }
}

impl BlockedCall {
    fn parse(text: &str) -> Option<BlockedCall> {
        let mut fields = text.split_whitespace();
        let number = fields.next()?.parse().ok()?;
        let parse_hex = |field: &str| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok();
        let values: Vec<u64> = fields.map(parse_hex).collect::<Option<_>>()?;
        let (arguments, &[stack_pointer, program_counter]) = values.split_last_chunk()?;
        let arguments = arguments.try_into().unwrap_or_default();
        Some(BlockedCall { number, arguments, stack_pointer, program_counter })
    }

    /// The state of a thread that is blocked in this call. If a sleep was requested as a duration,
    /// `remaining_ms` is only an upper limit: the time already slept is not subtracted.
    fn state(&self, pid: i32, tid: i32) -> ThreadState {
        let [first, second, third, _, fifth, _] = self.arguments;
        let sleep_for = |address, units_per_ms| ThreadState::Sleeping {
            remaining_ms: read_time_ms(pid, address, units_per_ms),
        };
        // A poll of no descriptors is a sleep. If it has no timeout either, it waits for a signal.
        let poll = |fd_count: u64, timeout_address, units_per_ms| match fd_count as u32 {
            0 if timeout_address == 0 => ThreadState::Signal,
            0 => sleep_for(timeout_address, units_per_ms),
            _ => ThreadState::Poll,
        };
        match self.number {
            libc::SYS_nanosleep => sleep_for(first, NS_PER_MS),
            libc::SYS_clock_nanosleep => self.clock_sleep_state(pid),
            libc::SYS_pselect6 => poll(first, fifth, NS_PER_MS),
            libc::SYS_ppoll => poll(second, third, NS_PER_MS),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_select => poll(first, fifth, US_PER_MS),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_poll => match (second as u32, u64::try_from(third as i32)) {
                (0, Ok(timeout_ms)) => ThreadState::Sleeping { remaining_ms: Some(timeout_ms) },
                (0, Err(_)) => ThreadState::Signal,
                _ => ThreadState::Poll,
            },
            #[cfg(target_arch = "x86_64")]
            libc::SYS_pause => ThreadState::Signal,
            libc::SYS_rt_sigsuspend | libc::SYS_rt_sigtimedwait => ThreadState::Signal,
            libc::SYS_futex | libc::SYS_flock | libc::SYS_fcntl => ThreadState::Lock,
            libc::SYS_semop | libc::SYS_semtimedop => ThreadState::Lock,
            libc::SYS_wait4 | libc::SYS_waitid => ThreadState::Child,
            libc::SYS_read | libc::SYS_readv | libc::SYS_write | libc::SYS_writev => {
                descriptor_state(pid, first as i32)
            }
            libc::SYS_sendfile => descriptor_state(pid, first as i32),
            number if EPOLL_CALLS.contains(&number) => ThreadState::Poll,
            number if SOCKET_CALLS.contains(&number) => ThreadState::Socket,
            number if STORAGE_CALLS.contains(&number) => match wait_channel_state(pid, tid) {
                // Opening a FIFO waits for its other end.
                ThreadState::Pipe => ThreadState::Pipe,
                _ => ThreadState::Storage,
            },
            // A call that the kernel has resumed after a stop appears as `restart_syscall`, but
            // keeps its arguments. The first argument is a clock id for `clock_nanosleep`, and a
            // pointer for `nanosleep`.
            libc::SYS_restart_syscall => match wait_channel_state(pid, tid) {
                ThreadState::Sleeping { .. } if first <= CLOCK_ID_MAX => {
                    self.clock_sleep_state(pid)
                }
                ThreadState::Sleeping { .. } => sleep_for(first, NS_PER_MS),
                #[cfg(target_arch = "x86_64")]
                ThreadState::Poll => {
                    BlockedCall { number: libc::SYS_poll, ..*self }.state(pid, tid)
                }
                state => state,
            },
            _ => wait_channel_state(pid, tid),
        }
    }

    /// The state in `clock_nanosleep`.
    fn clock_sleep_state(&self, pid: i32) -> ThreadState {
        let [clock, flags, time_address, ..] = self.arguments;
        let now_ms = |clock| {
            let now = clock_gettime(clock);
            now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / NS_PER_MS
        };
        // The call's time argument is either a duration, which is used as it is, or a deadline,
        // from which the current time of the given clock is subtracted.
        let subtracted_ms = match clock as libc::clockid_t {
            _ if flags as libc::c_int & libc::TIMER_ABSTIME == 0 => Some(0),
            libc::CLOCK_MONOTONIC => Some(now_ms(ClockId::Monotonic)),
            libc::CLOCK_REALTIME => Some(now_ms(ClockId::Realtime)),
            libc::CLOCK_BOOTTIME => Some(now_ms(ClockId::Boottime)),
            _ => None,
        };
        let times_ms = read_time_ms(pid, time_address, NS_PER_MS).zip(subtracted_ms);
        let remaining_ms =
            times_ms.map(|(argument_ms, subtracted_ms)| argument_ms.saturating_sub(subtracted_ms));
        ThreadState::Sleeping { remaining_ms }
    }

    /// Whether the kernel resumes this call after a stop. A call that is not resumed fails with
    /// `EINTR` (see signal(7)), or returns the number of bytes that it has transferred so far.
    fn is_restartable(&self, state: ThreadState) -> bool {
        match state {
            ThreadState::Sleeping { .. } | ThreadState::Child => true,
            ThreadState::Lock => ![libc::SYS_semop, libc::SYS_semtimedop].contains(&self.number),
            ThreadState::Poll => !EPOLL_CALLS.contains(&self.number),
            ThreadState::Signal => self.number != libc::SYS_rt_sigtimedwait,
            ThreadState::Pipe => [libc::SYS_read, libc::SYS_openat].contains(&self.number),
            ThreadState::Unknown
            | ThreadState::Running
            | ThreadState::Socket
            | ThreadState::Storage
            | ThreadState::Stopped
            | ThreadState::Debugged => false,
        }
    }
}

const NS_PER_MS: u64 = 1_000_000;
#[cfg(target_arch = "x86_64")]
const US_PER_MS: u64 = 1_000;
/// The highest id of a system clock. No pointer is that low.
const CLOCK_ID_MAX: u64 = 15;
const EPOLL_CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
];
const SOCKET_CALLS: [libc::c_long; 9] = [
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_connect,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_sendmmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
];
const STORAGE_CALLS: [libc::c_long; 13] = [
    libc::SYS_close,
    libc::SYS_fdatasync,
    libc::SYS_fsync,
    libc::SYS_getdents64,
    libc::SYS_io_getevents,
    libc::SYS_msync,
    libc::SYS_newfstatat,
    libc::SYS_openat,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_statx,
];

/// Reads a `timespec` or `timeval` from the process's memory, and rounds it up to milliseconds.
/// `units_per_ms` is the number of nanoseconds (`timespec`) or microseconds (`timeval`) in a
/// millisecond.
fn read_time_ms(pid: i32, address: u64, units_per_ms: u64) -> Option<u64> {
    let seconds = memory::read_word(pid, address)?;
    let fraction = memory::read_word(pid, address.checked_add(8)?)?;
    Some(seconds.saturating_mul(1_000).saturating_add(fraction.div_ceil(units_per_ms)))
}

/// The state of a thread that reads or writes this descriptor.
fn descriptor_state(pid: i32, fd: i32) -> ThreadState {
    let link = format!("/proc/{pid}/fd/{fd}");
    let Ok(target) = fs::read_link(&link) else { return ThreadState::Unknown };
    let target = target.to_string_lossy();
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| target.starts_with(prefix));
    // Use only cached attributes: a request to the file system would block if that file system
    // hangs.
    let flags = rustix::fs::AtFlags::STATX_DONT_SYNC;
    let is_fifo = || {
        let attributes =
            rustix::fs::statx(rustix::fs::CWD, &link, flags, rustix::fs::StatxFlags::TYPE);
        attributes
            .is_ok_and(|attributes| u32::from(attributes.stx_mode) & libc::S_IFMT == libc::S_IFIFO)
    };
    if has_prefix(&["socket:"]) {
        ThreadState::Socket
    } else if has_prefix(&["anon_inode:"]) {
        ThreadState::Poll
    } else if has_prefix(&["pipe:", "/dev/pts/", "/dev/tty"]) || is_fifo() {
        ThreadState::Pipe
    } else {
        ThreadState::Storage
    }
}

/// Infers a thread's state from its *wait channel*, the name of the kernel function in which it
/// sleeps. That name is readable even where Yama forbids tracing.
fn wait_channel_state(pid: i32, tid: i32) -> ThreadState {
    const STATES: [(&str, ThreadState); 14] = [
        ("nanosleep", ThreadState::Sleeping { remaining_ms: None }),
        ("futex", ThreadState::Lock),
        ("lock_inode_wait", ThreadState::Lock),
        ("pipe", ThreadState::Pipe),
        ("fifo", ThreadState::Pipe),
        ("wait_for_partner", ThreadState::Pipe),
        ("poll", ThreadState::Poll),
        ("select", ThreadState::Poll),
        ("sk_", ThreadState::Socket),
        ("unix_stream", ThreadState::Socket),
        ("do_wait", ThreadState::Child),
        ("sigsuspend", ThreadState::Signal),
        ("pause", ThreadState::Signal),
        ("request_wait_answer", ThreadState::Storage),
    ];
    let function = procfs::read_thread(pid, tid, "wchan").unwrap_or_default();
    let entry = STATES.iter().find(|(fragment, _)| function.contains(fragment));
    entry.map_or(ThreadState::Unknown, |(_, state)| *state)
}

/// Whether a thread is traced by a program other than a sampler.
fn has_debugger(pid: i32, tid: i32) -> bool {
    let tracer_tid = Fields::thread_status(pid, tid).number("TracerPid").unwrap_or(0);
    procfs::read(tracer_tid, "comm").is_ok_and(|name| name.trim_end() != SAMPLER_THREAD_NAME)
}

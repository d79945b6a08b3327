//! Reads the registers of another process's thread, which is paused briefly with ptrace(2).
//!
//! **Invariant:** no signal is sent to the thread, and none is lost. So the kernel resumes it if
//! the tracer dies, and a thread that a signal had stopped stays stopped.

use nix::errno::Errno;
use nix::libc;
use std::ptr;

/// Pauses a thread, calls `inspect` with its registers, and resumes it. `inspect` gets the
/// general-purpose registers in DWARF order, including the stack pointer, followed by the program
/// counter.
///
/// Blocks while the thread is in an uninterruptible sleep. A pause makes a few system calls fail or
/// return early, as a signal without a handler does. Do not pause a thread that waits in such a
/// call.
///
/// # Errors
/// `EPERM` if the thread may not be traced or already has a tracer, and `ESRCH` if it has exited.
pub fn with_paused_thread<T>(tid: i32, inspect: impl FnOnce(&[u64]) -> T) -> Result<T, Errno> {
    let no_data = 0;
    request(libc::PTRACE_SEIZE, tid, no_data)?;
    request(libc::PTRACE_INTERRUPT, tid, no_data)?;
    let status = wait_for_stop(tid)?;
    let is_event_stop = status >> 16 == libc::PTRACE_EVENT_STOP;
    let was_interrupted = is_event_stop && libc::WSTOPSIG(status) == libc::SIGTRAP;
    let result = architecture::read_registers(tid, was_interrupted);
    let result = result.map(|registers| inspect(&registers));
    // Unless it is an event stop, the stop has intercepted a signal that the thread must still
    // receive.
    let signal = if is_event_stop { 0 } else { libc::WSTOPSIG(status) };
    request(libc::PTRACE_DETACH, tid, signal as usize)?;
    result
}

/// Makes a ptrace request that takes no pointer.
fn request(request: libc::c_uint, tid: i32, data: usize) -> Result<(), Errno> {
    // SAFETY: the callers' requests do not access this process's memory.
    let result = unsafe { libc::ptrace(request, tid, ptr::null_mut::<libc::c_void>(), data) };
    Errno::result(result).map(drop)
}

/// Returns the wait status of the thread's next stop.
fn wait_for_stop(tid: i32) -> Result<libc::c_int, Errno> {
    let mut status = 0;
    loop {
        // SAFETY: the pointer is to a local integer.
        match Errno::result(unsafe { libc::waitpid(tid, &mut status, libc::__WALL) }) {
            Ok(_) if libc::WIFSTOPPED(status) => return Ok(status),
            Err(Errno::EINTR) => {}
            Ok(_) | Err(_) => return Err(Errno::ESRCH),
        }
    }
}

/// Reads or writes the registers of a stopped thread.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn transfer_registers(
    request: libc::c_uint,
    tid: i32,
    registers: &mut libc::user_regs_struct,
) -> Result<(), Errno> {
    let size_bytes = size_of::<libc::user_regs_struct>();
    let mut buffer = libc::iovec { iov_base: ptr::from_mut(registers).cast(), iov_len: size_bytes };
    // SAFETY: the kernel accesses at most `iov_len` bytes of `registers`, and any bits are valid.
    let result = unsafe { libc::ptrace(request, tid, libc::NT_PRSTATUS as usize, &mut buffer) };
    Errno::result(result)?;
    // A 32-bit program has fewer registers, in another layout.
    if buffer.iov_len == size_bytes { Ok(()) } else { Err(Errno::ENOEXEC) }
}

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn get_registers(tid: i32) -> Result<libc::user_regs_struct, Errno> {
    // SAFETY: the structure consists of integers.
    let mut registers: libc::user_regs_struct = unsafe { std::mem::zeroed() };
    transfer_registers(libc::PTRACE_GETREGSET, tid, &mut registers)?;
    Ok(registers)
}

#[cfg(target_arch = "x86_64")]
mod architecture {
    use super::{Errno, get_registers, libc, transfer_registers};

    /// The kernel's internal result that restarts a system call unless a signal handler runs.
    const ERESTARTNOHAND: i64 = 514;
    /// The system calls that fail with `EINTR` after a stop (see signal(7)) and can be repeated.
    const REPEATABLE_CALLS: [libc::c_long; 19] = [
        libc::SYS_accept,
        libc::SYS_accept4,
        libc::SYS_epoll_pwait,
        libc::SYS_epoll_pwait2,
        libc::SYS_epoll_wait,
        libc::SYS_io_getevents,
        libc::SYS_read,
        libc::SYS_readv,
        libc::SYS_recvfrom,
        libc::SYS_recvmmsg,
        libc::SYS_recvmsg,
        libc::SYS_rt_sigtimedwait,
        libc::SYS_semop,
        libc::SYS_semtimedop,
        libc::SYS_sendmmsg,
        libc::SYS_sendmsg,
        libc::SYS_sendto,
        libc::SYS_write,
        libc::SYS_writev,
    ];

    /// Reads the registers in DWARF order. If the pause has made one of the `REPEATABLE_CALLS` fail
    /// with `EINTR`, also makes the kernel restart that call when the thread resumes.
    pub(super) fn read_registers(tid: i32, was_interrupted: bool) -> Result<Vec<u64>, Errno> {
        let mut registers = get_registers(tid)?;
        if was_interrupted
            && registers.rax as i64 == -i64::from(libc::EINTR)
            && REPEATABLE_CALLS.contains(&(registers.orig_rax as libc::c_long))
        {
            registers.rax = -ERESTARTNOHAND as u64;
            transfer_registers(libc::PTRACE_SETREGSET, tid, &mut registers)?;
        }
        let libc::user_regs_struct { rax, rdx, rcx, rbx, rsi, rdi, rbp, rsp, rip, .. } = registers;
        let libc::user_regs_struct { r8, r9, r10, r11, r12, r13, r14, r15, .. } = registers;
        Ok(vec![rax, rdx, rcx, rbx, rsi, rdi, rbp, rsp, r8, r9, r10, r11, r12, r13, r14, r15, rip])
    }
}

#[cfg(target_arch = "aarch64")]
mod architecture {
    use super::{Errno, get_registers};

    /// Reads the registers in DWARF order. Unlike on x86-64, a system call that failed with `EINTR`
    /// cannot be restarted: its result has replaced its first argument.
    pub(super) fn read_registers(tid: i32, _was_interrupted: bool) -> Result<Vec<u64>, Errno> {
        let registers = get_registers(tid)?;
        Ok(registers.regs.into_iter().chain([registers.sp, registers.pc]).collect())
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
mod architecture {
    pub(super) fn read_registers(_: i32, _: bool) -> Result<Vec<u64>, super::Errno> {
        Err(super::Errno::ENOSYS)
    }
}

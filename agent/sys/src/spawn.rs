//! Spawns a child as `vfork` does. The child shares the parent's memory but has its own stack, and
//! the parent is suspended until the child calls `exec` or exits.

use nix::errno::Errno;
use nix::libc;
use std::os::fd::RawFd;

/// The number of 16-byte elements of the child's stack: 64 KiB, far more than it needs before
/// `exec`.
const STACK_ELEMENT_COUNT: usize = 64 * 1024 / 16;

/// See clone(2). The constant in the `libc` crate has a type that is too narrow for this value.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// The stack of a child, with the required 16-byte alignment.
pub(crate) struct Stack(Vec<u128>);

impl Stack {
    pub(crate) fn new() -> Stack {
        Stack(Vec::with_capacity(STACK_ELEMENT_COUNT))
    }

    fn lowest_address(&mut self) -> *mut libc::c_void {
        self.0.as_mut_ptr().cast()
    }

    fn end_address(&mut self) -> *mut libc::c_void {
        // SAFETY: the offset is the end of the allocation.
        unsafe { self.0.as_mut_ptr().add(STACK_ELEMENT_COUNT).cast() }
    }
}

/// The function that the child runs.
type ChildEntry<T> = extern "C" fn(&T) -> !;

/// Starts a child. `cgroup` is the open directory of the v2 cgroup in which it starts, if any.
/// Returns its PID once the child has called `exec` or exited.
///
/// # Safety
/// This process must be single-threaded. The child must be async-signal-safe, use little stack, and
/// finish with `exec` or `_exit`.
// SAFETY: callers must meet the requirements above.
pub(crate) unsafe fn spawn<T>(
    cgroup: Option<RawFd>,
    stack: &mut Stack,
    child_entry: ChildEntry<T>,
    argument: &T,
) -> Result<libc::pid_t, Errno> {
    match cgroup {
        // SAFETY: guaranteed by the caller of this function.
        Some(cgroup) => unsafe { spawn_in_cgroup(cgroup, stack, child_entry, argument) },
        // SAFETY: guaranteed by the caller of this function.
        None => unsafe { spawn_in_current_cgroup(stack, child_entry, argument) },
    }
}

/// Starts the child with `clone`, in this process's cgroup.
///
/// # Safety
/// See [`spawn`].
// SAFETY: callers must meet the requirements above.
unsafe fn spawn_in_current_cgroup<T>(
    stack: &mut Stack,
    child_entry: ChildEntry<T>,
    argument: &T,
) -> Result<libc::pid_t, Errno> {
    struct Call<'a, T>(ChildEntry<T>, &'a T);
    extern "C" fn trampoline<T>(call: *mut libc::c_void) -> libc::c_int {
        // SAFETY: the pointer is to the `Call` below, whose owner is suspended.
        let Call(child_entry, argument) = unsafe { &*call.cast::<Call<'_, T>>() };
        child_entry(argument)
    }
    let mut call = Call(child_entry, argument);
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    let stack_end = stack.end_address();
    // SAFETY: the stack grows down from its end. The caller guarantees the rest.
    let pid = unsafe { libc::clone(trampoline::<T>, stack_end, flags, (&raw mut call).cast()) };
    Errno::result(pid)
}

/// Starts the child with `clone3`, directly in `cgroup`. The C library has no wrapper for that
/// call, so assembly switches to the child's function.
///
/// # Safety
/// See [`spawn`].
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
// SAFETY: callers must meet the requirements above.
unsafe fn spawn_in_cgroup<T>(
    cgroup: RawFd,
    stack: &mut Stack,
    child_entry: ChildEntry<T>,
    argument: &T,
) -> Result<libc::pid_t, Errno> {
    // SAFETY: all zeros is a valid `clone_args` with no options set.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = CLONE_INTO_CGROUP | (libc::CLONE_VM | libc::CLONE_VFORK) as u64;
    args.exit_signal = libc::SIGCHLD as u64;
    args.stack = stack.lowest_address() as u64;
    args.stack_size = (STACK_ELEMENT_COUNT * 16) as u64;
    args.cgroup = cgroup as u64;
    let result: isize;
    #[cfg(target_arch = "x86_64")]
    // SAFETY: the call takes a local structure of the given size. The parent continues with only
    // the declared registers changed. The child, on its own stack, calls a function that never
    // returns.
    unsafe {
        std::arch::asm!(
            "syscall",
            "test rax, rax",
            "jnz 2f",
            "xor ebp, ebp",
            "mov rdi, {argument}",
            "call {child_entry}",
            "ud2",
            "2:",
            argument = in(reg) argument,
            child_entry = in(reg) child_entry,
            inout("rax") libc::SYS_clone3 as isize => result,
            in("rdi") &args,
            in("rsi") size_of::<libc::clone_args>(),
            out("rcx") _,
            out("r11") _,
        );
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!(
            "svc 0",
            "cbnz x0, 2f",
            "mov x29, xzr",
            "mov x0, {argument}",
            "blr {child_entry}",
            "brk 1",
            "2:",
            argument = in(reg) argument,
            child_entry = in(reg) child_entry,
            in("x8") libc::SYS_clone3,
            inout("x0") &args => result,
            in("x1") size_of::<libc::clone_args>(),
        );
    }
    // The kernel returns errors as negative numbers.
    if result < 0 { Err(Errno::from_raw(-result as i32)) } else { Ok(result as libc::pid_t) }
}

/// Always fails, since the assembly code exists only for x86-64 and AArch64. On other
/// architectures, the child must be spawned without a cgroup, and then move itself into one.
///
/// # Safety
/// See [`spawn`].
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
// SAFETY: callers must meet the requirements above.
unsafe fn spawn_in_cgroup<T>(
    _: RawFd,
    _: &mut Stack,
    _: ChildEntry<T>,
    _: &T,
) -> Result<libc::pid_t, Errno> {
    Err(Errno::ENOSYS)
}

//! The program `yard prefetch-packages DIRECTORY`, by which a spare installs a job's Python
//! packages into the node's cache (docs/adr/failures.md). It runs a few of a shim's prepare steps,
//! and exits.
//!
//! Unlike a shim, it does not outlive the agent: it kills its processes and exits once its stdin is
//! closed. It prints the reason for a failure to its stdout. The steps' programs share its stderr.

use super::startup::read_input;
use super::task::{exit_cause_of, start_with_stdio};
use crate::launch::Sandbox;
use crate::prepare::{PACKAGE_PREFETCH_STEPS, StepProgram};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, umask};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use yard_agent_base::{cgroup, process};
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitResult};
use yard_common::limits::STUCK_AFTER_KILL_MS;

/// How often to check whether a process has exited.
const POLL_INTERVAL_MS: u8 = 20;

/// Runs `yard prefetch-packages`.
#[must_use]
pub fn main(directory: &Path) -> ExitCode {
    match run_steps(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            // Ignore a failed write: the agent may have exited.
            let _ = writeln!(io::stdout(), "{reason}");
            ExitCode::FAILURE
        }
    }
}

fn run_steps(directory: &Path) -> Result<(), String> {
    // Start a new session, so that the job's processes cannot reach the agent's terminal.
    let _ = nix::unistd::setsid();
    nix::sys::prctl::set_child_subreaper(true)
        .map_err(|errno| format!("cannot become a subreaper: {errno}"))?;
    sys::join_new_session_keyring();
    // Other users must be able to traverse new directories, whatever the agent's umask is.
    umask(Mode::from_bits_truncate(0o022));
    let sandbox = read_input(directory).and_then(|input| Sandbox::for_spare(input, directory));
    let mut sandbox = sandbox.map_err(|error| error.to_string())?;
    for step in PACKAGE_PREFETCH_STEPS {
        let program = step.prepare(&mut sandbox).and_then(|()| step.build_program(&sandbox));
        if let Some(program) = program.map_err(|error| error.to_string())? {
            let result = run_program(&sandbox, &program);
            kill_descendants();
            result?;
        }
    }
    Ok(())
}

/// Runs a step's program until it exits or times out, or until the agent cancels the prefetch.
fn run_program(sandbox: &Sandbox, program: &StepProgram) -> Result<(), String> {
    let name = program.name;
    let timeout_at_ms = sys::boot_clock_ms().saturating_add(program.timeout_ms);
    let pid = start_program(sandbox, program)
        .map_err(|error| format!("{name} did not start: {error}"))?;
    loop {
        let should_reap = true;
        let wait_result = sys::poll_child(Some(pid), should_reap)
            .map_err(|error| format!("cannot wait for {name}: {error}"))?;
        if let WaitResult::Terminated(_, status) = wait_result {
            let cause = exit_cause_of(status);
            return if cause.is_success() {
                Ok(())
            } else {
                Err(format!("{name} failed: {cause:#}"))
            };
        }
        if sys::boot_clock_ms() >= timeout_at_ms {
            return Err(program.timeout_message.clone());
        }
        if wait_for_cancellation() {
            return Err("the prefetch was cancelled".into());
        }
    }
}

/// Starts a step's program as the job's user, and returns its process id.
fn start_program(sandbox: &Sandbox, program: &StepProgram) -> io::Result<i32> {
    // Move this process into the v1 cgroups, so that the program inherits them.
    let mut v1_directories = sandbox.cgroup.v1_directories();
    v1_directories.try_for_each(|path| cgroup::enter(path)).map_err(io::Error::other)?;
    let dev_null = File::options().read(true).write(true).open("/dev/null")?;
    let stdin = program.process.stdin.as_ref().unwrap_or(&dev_null);
    let stderr = io::stderr();
    let stdio = [stdin.as_fd(), dev_null.as_fd(), stderr.as_fd()];
    // A prefetch produces no results that another attempt could overwrite, so it needs no lease.
    let lease_expires_at_ms = u64::MAX;
    let session_kind = SessionKind::ProcessGroup;
    let extra_fd = None;
    start_with_stdio(
        sandbox,
        &program.process,
        (stdio, extra_fd),
        session_kind,
        lease_expires_at_ms,
    )
    .map_err(|error| io::Error::from_raw_os_error(error.errno))
}

/// Waits for one poll interval, and returns whether the agent has closed stdin.
fn wait_for_cancellation() -> bool {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::from(POLL_INTERVAL_MS)).is_ok_and(|ready_count| ready_count > 0)
}

/// Kills and reaps all processes that a program has left. The agent handles any that do not exit.
fn kill_descendants() {
    let give_up_at_ms = sys::boot_clock_ms() + STUCK_AFTER_KILL_MS;
    let should_reap = true;
    while sys::boot_clock_ms() < give_up_at_ms {
        match sys::poll_child(None, should_reap) {
            Ok(WaitResult::Terminated(..)) => {}
            Ok(WaitResult::StillRunning) => {
                process::kill_all(&process::descendants(std::process::id().cast_signed()));
                std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS.into()));
            }
            Ok(WaitResult::NoChild) | Err(_) => return,
        }
    }
}

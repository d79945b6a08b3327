//! Recognizes the shutdown of a node that does not run systemd. The init system of such a node
//! sends SIGTERM to all processes together.
//!
//! The agent cannot distinguish such a shutdown from its own restart, and the ranks exit before any
//! stop is requested. But a restart of the agent never signals a shim. So a task that exits soon
//! after the shim has received SIGTERM counts as interrupted, even with exit code 0: it may have
//! saved its work and exited without finishing.

use super::run::Shim;
use nix::libc::SIGTERM;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::time::Duration;
use yard_agent_sys::boot_clock_ms;
use yard_common::ExitCause;
use yard_common::cause::LostReason;

/// For this long after the shim has received SIGTERM, exits are attributed to a shutdown. Init
/// systems send SIGKILL sooner.
const SHUTDOWN_DURATION_MS_MAX: u64 = 120_000;
/// If init signals processes one by one, the shim is expected to receive SIGTERM at most this long
/// after a rank.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(100);

/// Detects a shutdown of the node from a SIGTERM that the shim receives.
#[derive(Debug, Default)]
pub(super) struct ShutdownDetector {
    /// When the shim last received SIGTERM, by the boot clock.
    sigterm_at_ms: Option<u64>,
}

impl ShutdownDetector {
    pub(super) fn on_signal(&mut self, signal: u32) {
        if signal == SIGTERM as u32 {
            self.sigterm_at_ms = Some(boot_clock_ms());
        }
    }

    /// Forgets the SIGTERM. An agent has started, so the node is not shutting down: the signal came
    /// from a command such as `pkill yard`.
    pub(super) fn on_agent_connected(&mut self) {
        self.sigterm_at_ms = None;
    }

    /// Checks for a pending SIGTERM that the shim's event loop has not read yet.
    fn poll_sigterm(&mut self) {
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let signal_fd = SignalFd::with_flags(&SigSet::from(Signal::SIGTERM), flags);
        if let Ok(Some(signal)) = signal_fd.and_then(|signal_fd| signal_fd.read_signal()) {
            self.on_signal(signal.ssi_signo);
        }
    }
}

impl Shim {
    /// Returns the cause to report for a task or prepare step that exited although no stop was
    /// requested: `Lost` if the node is shutting down, and otherwise `cause`. After an exit by
    /// SIGTERM, this method sleeps briefly, since the shim may be about to receive SIGTERM too.
    pub(super) fn override_cause_if_shutting_down(&mut self, cause: ExitCause) -> ExitCause {
        let sigterm_causes = [ExitCause::Signaled(SIGTERM), ExitCause::Exited(128 + SIGTERM)];
        if self.shutdown_detector.sigterm_at_ms.is_none() && sigterm_causes.contains(&cause) {
            std::thread::sleep(SIGNAL_DELAY_MAX);
        }
        self.shutdown_detector.poll_sigterm();
        match self.shutdown_detector.sigterm_at_ms {
            Some(sigterm_at_ms) if boot_clock_ms() < sigterm_at_ms + SHUTDOWN_DURATION_MS_MAX => {
                ExitCause::Lost(LostReason::Reboot)
            }
            Some(_) | None => cause,
        }
    }
}

//! The driver's view of one shim: its process, its connection, and the commands sent to it.

use super::standby::{Process, StandbyShims};
use super::unresponsive::{KillProgress, KillTarget};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use yard_agent_base::shim_dir::{LOCK, LOG, SOCKET};
use yard_agent_base::wire::{Wire, WireError, short_path};
use yard_agent_shim::shim::assign_standby;
use yard_agent_shim::shim::message::{FromShim, ToShim};
use yard_agent_sys::boot_ms;
use yard_common::ExitCause;
use yard_core::agent::{AssignmentId, Permit};

/// The driver's handle for one shim, which may be live, dead or not started yet.
#[derive(Debug)]
pub(super) struct Shim {
    directory: PathBuf,
    wire: Option<Wire>,
    child: Option<Child>,
    /// Whether the connection is lost, and it is not known yet whether the shim is alive.
    pub(super) is_disconnected: bool,
    /// Whether the shim has died, or will never be started.
    pub(super) is_dead: bool,
    /// The number of tasks to start. This field and the next seven hold the commands so far, which
    /// are resent after a reconnect.
    start: Option<u32>,
    cut: Option<u32>,
    stop: bool,
    kill: bool,
    time_limit_ms: Option<u64>,
    /// The cause of a stop that waits for a checkpoint, and the latest time of its signal.
    ask_before_stop: Option<(ExitCause, u64)>,
    published: Option<u64>,
    permit: Option<Permit>,
    /// The progress of a kill; `None` if none was requested, or it is complete.
    kill_progress: Option<KillProgress>,
    /// Whether all processes of the assignment have exited, so that the shim only waits to be
    /// released.
    is_done: bool,
    /// The number of task exits that the agent has persisted, as last sent to the shim.
    pub(super) saved: u32,
    /// A description of the processes that were killed but have not exited.
    pub(super) stuck: Option<String>,
    /// The slow prepare step in progress, and its start time in UTC milliseconds.
    pub(super) preparing: Option<(String, u64)>,
}

impl Shim {
    fn new(directory: PathBuf) -> Shim {
        Shim {
            directory,
            wire: None,
            child: None,
            is_disconnected: false,
            is_dead: false,
            start: None,
            cut: None,
            stop: false,
            kill: false,
            time_limit_ms: None,
            ask_before_stop: None,
            published: None,
            permit: None,
            kill_progress: None,
            is_done: false,
            saved: 0,
            stuck: None,
            preparing: None,
        }
    }

    /// Hands an assignment to a standby shim or a new one. `directory` must hold the shim input,
    /// and no record.
    pub(super) fn make(
        directory: PathBuf,
        id: AssignmentId,
        standby_shims: &mut StandbyShims,
    ) -> io::Result<Shim> {
        let lock = open_lock(&directory)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another shim is already running in the directory"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        let log = options.open(directory.join(LOG))?;
        let Process { wire, child, .. } = loop {
            let process = standby_shims.take(id)?;
            match assign_standby(process.wire.fd(), &directory, &lock, &log) {
                Ok(()) => break process,
                // The standby shim has just exited; take another.
                Err(error) if process.was_standby => {
                    standby_shims.discard_taken(process, id, &error);
                }
                Err(error) => return Err(error),
            }
        };
        Ok(Shim { wire: Some(wire), child: Some(child), ..Shim::new(directory) })
    }

    /// A shim that an earlier agent started. It is not connected yet.
    pub(super) fn adopted(directory: PathBuf) -> Shim {
        Shim { is_disconnected: true, ..Shim::new(directory) }
    }

    /// A shim that has died, or will never be started.
    pub(super) fn dead(directory: PathBuf) -> Shim {
        Shim { is_dead: true, ..Shim::new(directory) }
    }

    /// A placeholder that buffers commands until the shim is started.
    pub(super) fn waiting(directory: PathBuf) -> Shim {
        Shim::new(directory)
    }

    /// Takes over the commands that a placeholder has buffered, and sends them.
    pub(super) fn inherit_orders(&mut self, placeholder: Option<Shim>) {
        let Some(placeholder) = placeholder else { return };
        // Tasks that were removed from the chain meanwhile have been returned to the scheduler, and
        // must not start.
        let start_len = placeholder.start.map(|start_len| {
            placeholder.cut.map_or(start_len, |truncated_len| start_len.min(truncated_len))
        });
        self.start = start_len;
        self.cut = placeholder.cut;
        self.permit = placeholder.permit;
        self.stop = placeholder.stop;
        self.kill = placeholder.kill;
        self.saved = placeholder.saved;
        self.resend_orders();
    }

    /// The shim's directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn wire(&self) -> Option<&Wire> {
        self.wire.as_ref()
    }

    /// The shim's pid, if it is known.
    pub(super) fn pid(&self) -> Option<i32> {
        // The first connection is a socket pair, whose peer credentials are the agent's own. On
        // later connections, they are those of the listening shim.
        let peer_credentials = || getsockopt(&self.wire.as_ref()?.fd(), PeerCredentials).ok();
        match &self.child {
            Some(child) => i32::try_from(child.id()).ok(),
            None => peer_credentials().map(|credentials| credentials.pid()).filter(|pid| *pid > 0),
        }
    }

    /// Returns the processes that the agent must kill now, if the shim has not completed a
    /// requested kill.
    pub(super) fn poll_kill(&mut self, now_ms: u64) -> Option<KillTarget> {
        self.kill_progress.as_mut().filter(|_| !self.is_dead)?.poll(now_ms)
    }

    /// When [`Self::poll_kill`] is next due.
    pub(super) fn kill_check_due_ms(&self) -> Option<u64> {
        self.kill_progress.as_ref().filter(|_| !self.is_dead).map(KillProgress::due_ms)
    }

    /// Whether no process holds the shim's lock, which means that the shim is not running.
    pub(super) fn lock_is_free(&self) -> bool {
        // Do not create the file: that fails on a full disk, and a shim that never started would
        // then seem alive.
        match OpenOptions::new().write(true).open(self.directory.join(LOCK)) {
            Ok(lock) => lock.try_lock().is_ok(),
            // Without a lock file, the shim never started, or has lost its directory and cannot
            // continue.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Reconnects and resends the commands. The shim's first message is its full state.
    pub(super) fn connect(&mut self) -> io::Result<()> {
        let directory = File::open(&self.directory)?;
        let stream = UnixStream::connect(short_path(&directory, SOCKET))?;
        self.wire = Some(Wire::new(stream)?);
        self.is_disconnected = false;
        self.resend_orders();
        Ok(())
    }

    /// Returns the pending messages. An error or EOF marks the shim as disconnected.
    pub(super) fn receive(&mut self) -> Vec<FromShim> {
        let Some(wire) = &mut self.wire else { return Vec::new() };
        let result: Result<Vec<FromShim>, WireError> = wire.flush().and_then(|()| wire.receive());
        let Ok(messages) = result else {
            self.disconnect();
            return Vec::new();
        };
        if messages.iter().any(is_done) {
            self.is_done = true;
            self.kill_progress = None;
        }
        if let Some(kill_progress) = self.kill_progress.as_mut().filter(|_| !messages.is_empty()) {
            let reports_stuck = |message: &FromShim| matches!(message, FromShim::Stuck(_));
            kill_progress.on_message(messages.iter().any(reports_stuck), boot_ms());
        }
        messages
    }

    fn disconnect(&mut self) {
        self.wire = None;
        self.is_disconnected = true;
    }

    fn send(&mut self, message: &ToShim) {
        if let Some(wire) = &mut self.wire
            && wire.send(message).is_err()
        {
            self.disconnect();
        }
    }

    pub(super) fn start(&mut self, len: u32) {
        self.start = Some(len);
        self.send(&ToShim::Start(len));
    }

    pub(super) fn cut(&mut self, len: u32) {
        self.cut = Some(self.cut.map_or(len, |old_len| old_len.min(len)));
        self.send(&ToShim::TruncateChain(len));
    }

    pub(super) fn signal_stop(&mut self) {
        self.stop = true;
        self.send(&ToShim::SignalStop);
    }

    pub(super) fn kill(&mut self) {
        self.kill = true;
        self.track_kill();
        self.send(&ToShim::Kill);
    }

    /// Notifies the shim that its job exceeds the disk quota. This is repeated while the job does
    /// so.
    pub(super) fn send_quota_exceeded(&mut self) {
        self.track_kill();
        self.send(&ToShim::DiskQuotaExceeded);
    }

    /// Starts tracking a kill, unless the shim has reaped all processes and so would never confirm
    /// it.
    fn track_kill(&mut self) {
        if !self.is_done {
            self.kill_progress.get_or_insert_with(|| KillProgress::new(boot_ms()));
        }
    }

    pub(super) fn send_saved(&mut self, durable_exits: u32) {
        if durable_exits > self.saved {
            self.saved = durable_exits;
            self.send(&ToShim::Saved(durable_exits));
        }
    }

    pub(super) fn send_time_limit(&mut self, limit_ms: Option<u64>) {
        if limit_ms != self.time_limit_ms {
            self.time_limit_ms = limit_ms;
            self.send(&ToShim::TimeLimit(limit_ms));
        }
    }

    pub(super) fn ask_before_stop(&mut self, cause: ExitCause, signal_at_ms: u64) {
        let previous = self.ask_before_stop.replace((cause, signal_at_ms));
        if previous != self.ask_before_stop {
            self.send(&ToShim::CheckpointBeforeStop(cause, signal_at_ms));
        }
    }

    pub(super) fn send_published(&mut self, number: u64) {
        if self.published.replace(number) != Some(number) {
            self.send(&ToShim::Published(number));
        }
    }

    pub(super) fn send_permit(&mut self, permit: &Permit) {
        if self.permit.as_ref() != Some(permit) {
            self.permit = Some(permit.clone());
            self.send(&ToShim::Permit(permit.clone()));
        }
    }

    pub(super) fn send_lease_moved(&mut self) {
        self.send(&ToShim::LeaseChanged);
    }

    /// Sends the exit command. The caller must reap the returned child.
    pub(super) fn leave(mut self) -> Option<Child> {
        self.send(&ToShim::Exit);
        self.child
    }

    /// Resends the commands that may have been lost with a connection. All are idempotent.
    fn resend_orders(&mut self) {
        let commands = [
            self.start.map(ToShim::Start),
            self.cut.map(ToShim::TruncateChain),
            self.ask_before_stop
                .map(|(cause, signal_at_ms)| ToShim::CheckpointBeforeStop(cause, signal_at_ms)),
            self.published.map(ToShim::Published),
            self.permit.clone().map(ToShim::Permit),
            self.stop.then_some(ToShim::SignalStop),
            self.kill.then_some(ToShim::Kill),
            (self.saved > 0).then_some(ToShim::Saved(self.saved)),
            self.time_limit_ms.map(|limit_ms| ToShim::TimeLimit(Some(limit_ms))),
            Some(ToShim::LeaseChanged),
        ];
        for command in commands.into_iter().flatten() {
            self.send(&command);
        }
    }

    /// Reaps the process if it has exited.
    pub(super) fn reap(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(Some(_)))
        {
            self.child = None;
        }
    }
}

/// Whether a message reports that all processes of the assignment have exited.
fn is_done(message: &FromShim) -> bool {
    match message {
        FromShim::Reaped => true,
        FromShim::State(state) => state.reaped,
        _ => false,
    }
}

fn open_lock(directory: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(directory.join(LOCK))
}

/// Creates a shim directory. Other users may traverse it, to reach the job's socket.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o711).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shim_that_is_done_is_not_waited_for() {
        let (agent_socket, shim_socket) = UnixStream::pair().unwrap();
        let mut shim =
            Shim { wire: Some(Wire::new(agent_socket).unwrap()), ..Shim::new("/none".into()) };
        shim.send_quota_exceeded();
        assert!(shim.kill_check_due_ms().is_some());
        Wire::new(shim_socket).unwrap().send(&FromShim::Reaped).unwrap();
        assert_eq!(shim.receive(), [FromShim::Reaped]);
        // The job's files still exceed the quota after its processes have exited.
        shim.send_quota_exceeded();
        assert_eq!(shim.kill_check_due_ms(), None);
    }
}

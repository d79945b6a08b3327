//! The driver's view of one shim: its process, its connection, and the commands sent to it.

use super::standby::{ShimProcess, StandbyShims};
use super::unresponsive_shims::{KillTarget, PendingKill};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use yard_agent_base::shim_dir::{AGENT_SOCKET, LOCK_FILE, LOG_FILE};
use yard_agent_base::wire::{FramedConnection, WireError, short_socket_path};
use yard_agent_shim::shim::assign_standby;
use yard_agent_shim::shim::message::{FromShim, ToShim};
use yard_agent_sys::boot_clock_ms;
use yard_common::ExitCause;
use yard_core::agent::{AssignmentId, Permit};

/// The driver's handle for one shim, which may be live, dead or not started yet.
#[derive(Debug)]
pub(super) struct ShimHandle {
    directory: PathBuf,
    /// The connection to the shim; `None` while there is none.
    connection: Option<FramedConnection>,
    /// The shim's process, if this agent started it and has not reaped it.
    child: Option<Child>,
    /// Whether the connection is lost, and it is not known yet whether the shim is alive.
    pub(super) is_disconnected: bool,
    /// Whether the shim has died, or will never be started.
    pub(super) is_dead: bool,
    // The fields from here to `permit` store the commands that the shim was given, so that they can
    // be resent after a reconnect.
    /// How many tasks of the chain the shim may start.
    start_task_count: Option<u32>,
    /// The length to which the chain has been truncated.
    truncated_chain_len: Option<u32>,
    is_stop_requested: bool,
    is_kill_requested: bool,
    time_limit_ms: Option<u64>,
    /// For a stop that waits for a checkpoint: its cause, and when the stop signal is sent even
    /// without a checkpoint, by the boot clock.
    checkpoint_before_stop: Option<(ExitCause, u64)>,
    /// The number of the last *published* checkpoint: one whose report the cluster has committed
    /// and accepted.
    published_checkpoint_number: Option<u64>,
    permit: Option<Permit>,
    /// The kill that the shim is carrying out; `None` if none was requested, or it is complete.
    pending_kill: Option<PendingKill>,
    /// Whether all processes of the assignment have exited, so that the shim only waits to be
    /// released.
    is_assignment_reaped: bool,
    /// The number of task exits that the agent has persisted, as last sent to the shim. It is
    /// resent after a reconnect too.
    pub(super) durable_exit_count: u32,
    /// A description of the processes that were killed but have not exited.
    pub(super) stuck_processes: Option<String>,
    /// The slow prepare step in progress, and its start time in UTC milliseconds.
    pub(super) slow_prepare_step: Option<(String, u64)>,
}

impl ShimHandle {
    fn new(directory: PathBuf) -> ShimHandle {
        ShimHandle {
            directory,
            connection: None,
            child: None,
            is_disconnected: false,
            is_dead: false,
            start_task_count: None,
            truncated_chain_len: None,
            is_stop_requested: false,
            is_kill_requested: false,
            time_limit_ms: None,
            checkpoint_before_stop: None,
            published_checkpoint_number: None,
            permit: None,
            pending_kill: None,
            is_assignment_reaped: false,
            durable_exit_count: 0,
            stuck_processes: None,
            slow_prepare_step: None,
        }
    }

    /// Hands an assignment to a standby shim or a new one. `directory` must hold the shim's input
    /// (`SHIM_INPUT_FILE`), and no `RECORD_FILE` of an earlier shim.
    pub(super) fn launch(
        directory: PathBuf,
        id: AssignmentId,
        standby_shims: &mut StandbyShims,
    ) -> io::Result<ShimHandle> {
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
        let log = options.open(directory.join(LOG_FILE))?;
        let ShimProcess { connection, child, .. } = loop {
            let process = standby_shims.take_or_spawn(id)?;
            match assign_standby(process.connection.fd(), &directory, &lock, &log) {
                Ok(()) => break process,
                // The standby shim has just exited; take another.
                Err(error) if process.is_started_as_standby => {
                    standby_shims.discard_taken(process, id, &error);
                }
                Err(error) => return Err(error),
            }
        };
        Ok(ShimHandle {
            connection: Some(connection),
            child: Some(child),
            ..ShimHandle::new(directory)
        })
    }

    /// A shim that an earlier agent started. It is not connected yet.
    pub(super) fn adopted(directory: PathBuf) -> ShimHandle {
        ShimHandle { is_disconnected: true, ..ShimHandle::new(directory) }
    }

    /// A shim that has died, or will never be started.
    pub(super) fn dead(directory: PathBuf) -> ShimHandle {
        ShimHandle { is_dead: true, ..ShimHandle::new(directory) }
    }

    /// A placeholder that buffers commands until the shim is started.
    pub(super) fn placeholder(directory: PathBuf) -> ShimHandle {
        ShimHandle::new(directory)
    }

    /// Takes over the commands that a placeholder has buffered, and sends them. The time limit and
    /// the checkpoint commands are left out, since the driver repeats those after each batch of
    /// actions.
    pub(super) fn inherit_commands(&mut self, placeholder: Option<ShimHandle>) {
        let Some(placeholder) = placeholder else { return };
        // Tasks that were removed from the chain meanwhile have been returned to the scheduler, and
        // must not start.
        let start_task_count = placeholder.start_task_count.map(|start_task_count| {
            placeholder
                .truncated_chain_len
                .map_or(start_task_count, |truncated_len| start_task_count.min(truncated_len))
        });
        self.start_task_count = start_task_count;
        self.truncated_chain_len = placeholder.truncated_chain_len;
        self.permit = placeholder.permit;
        self.is_stop_requested = placeholder.is_stop_requested;
        self.is_kill_requested = placeholder.is_kill_requested;
        self.durable_exit_count = placeholder.durable_exit_count;
        self.resend_commands();
    }

    /// The shim's directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn connection(&self) -> Option<&FramedConnection> {
        self.connection.as_ref()
    }

    /// The shim's pid, if it is known.
    pub(super) fn pid(&self) -> Option<i32> {
        // The first connection is a socket pair, whose peer credentials are the agent's own. On
        // later connections, they are those of the listening shim.
        let peer_credentials = || getsockopt(&self.connection.as_ref()?.fd(), PeerCredentials).ok();
        match &self.child {
            Some(child) => i32::try_from(child.id()).ok(),
            None => peer_credentials().map(|credentials| credentials.pid()).filter(|pid| *pid > 0),
        }
    }

    /// If the shim has failed to complete a requested kill in time, returns the processes that the
    /// agent must now kill itself.
    pub(super) fn poll_kill(&mut self, now_ms: u64) -> Option<KillTarget> {
        self.pending_kill.as_mut().filter(|_| !self.is_dead)?.poll(now_ms)
    }

    /// When [`Self::poll_kill`] is next due.
    pub(super) fn kill_check_at_ms(&self) -> Option<u64> {
        self.pending_kill.as_ref().filter(|_| !self.is_dead).map(PendingKill::due_at_ms)
    }

    /// Whether no process holds the shim's lock, which means that the shim is not running.
    pub(super) fn is_lock_available(&self) -> bool {
        // Do not create the file: that fails on a full disk, and a shim that never started would
        // then seem alive.
        match OpenOptions::new().write(true).open(self.directory.join(LOCK_FILE)) {
            Ok(lock) => lock.try_lock().is_ok(),
            // Without a lock file, the shim never started, or has lost its directory and cannot
            // continue.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Reconnects and resends the commands. The shim's first message is its full state.
    pub(super) fn connect(&mut self) -> io::Result<()> {
        let directory = File::open(&self.directory)?;
        let stream = UnixStream::connect(short_socket_path(&directory, AGENT_SOCKET))?;
        self.connection = Some(FramedConnection::new(stream)?);
        self.is_disconnected = false;
        self.resend_commands();
        Ok(())
    }

    /// Returns the messages that have arrived from the shim. An error or EOF marks the shim as
    /// disconnected.
    pub(super) fn receive(&mut self) -> Vec<FromShim> {
        let Some(connection) = &mut self.connection else { return Vec::new() };
        let result: Result<Vec<FromShim>, WireError> =
            connection.flush().and_then(|()| connection.receive());
        let Ok(messages) = result else {
            self.disconnect();
            return Vec::new();
        };
        if messages.iter().any(reports_reaped) {
            self.is_assignment_reaped = true;
            self.pending_kill = None;
        }
        if let Some(pending_kill) = self.pending_kill.as_mut().filter(|_| !messages.is_empty()) {
            let reports_stuck = |message: &FromShim| matches!(message, FromShim::Stuck(_));
            pending_kill.on_message(messages.iter().any(reports_stuck), boot_clock_ms());
        }
        messages
    }

    fn disconnect(&mut self) {
        self.connection = None;
        self.is_disconnected = true;
    }

    fn send(&mut self, message: &ToShim) {
        if let Some(connection) = &mut self.connection
            && connection.send(message).is_err()
        {
            self.disconnect();
        }
    }

    pub(super) fn send_start(&mut self, task_count: u32) {
        self.start_task_count = Some(task_count);
        self.send(&ToShim::Start(task_count));
    }

    pub(super) fn send_truncate(&mut self, chain_len: u32) {
        self.truncated_chain_len = Some(
            self.truncated_chain_len
                .map_or(chain_len, |old_chain_len| old_chain_len.min(chain_len)),
        );
        self.send(&ToShim::TruncateChain(chain_len));
    }

    /// Orders the shim to sample the ranks' stacks before it stops them. The caller must also call
    /// [`Self::send_signal_stop`], since this command is not resent after a reconnect.
    pub(super) fn send_sample_and_stop(&mut self) {
        self.send(&ToShim::SampleAndStop);
    }

    pub(super) fn send_signal_stop(&mut self) {
        self.is_stop_requested = true;
        self.send(&ToShim::SendStopSignal);
    }

    pub(super) fn send_kill(&mut self) {
        self.is_kill_requested = true;
        self.track_kill();
        self.send(&ToShim::Kill);
    }

    /// Orders the shim to kill its processes, because the job exceeds its disk quota. The driver
    /// calls this repeatedly while the job is over the quota.
    pub(super) fn send_quota_exceeded(&mut self) {
        self.track_kill();
        self.send(&ToShim::DiskQuotaExceeded);
    }

    /// Starts tracking a kill, unless the shim has reaped all processes and so would never confirm
    /// it.
    fn track_kill(&mut self) {
        if !self.is_assignment_reaped {
            self.pending_kill.get_or_insert_with(|| PendingKill::new(boot_clock_ms()));
        }
    }

    pub(super) fn send_durable_exit_count(&mut self, durable_exit_count: u32) {
        if durable_exit_count > self.durable_exit_count {
            self.durable_exit_count = durable_exit_count;
            self.send(&ToShim::ExitsSaved(durable_exit_count));
        }
    }

    pub(super) fn send_time_limit(&mut self, limit_ms: Option<u64>) {
        if limit_ms != self.time_limit_ms {
            self.time_limit_ms = limit_ms;
            self.send(&ToShim::TimeLimit(limit_ms));
        }
    }

    pub(super) fn send_checkpoint_before_stop(&mut self, cause: ExitCause, signal_at_ms: u64) {
        let previous_command = self.checkpoint_before_stop.replace((cause, signal_at_ms));
        if previous_command != self.checkpoint_before_stop {
            self.send(&ToShim::CheckpointBeforeStop(cause, signal_at_ms));
        }
    }

    pub(super) fn send_published_checkpoint(&mut self, number: u64) {
        if self.published_checkpoint_number.replace(number) != Some(number) {
            self.send(&ToShim::CheckpointReportCommitted(number));
        }
    }

    pub(super) fn send_permit(&mut self, permit: &Permit) {
        if self.permit.as_ref() != Some(permit) {
            self.permit = Some(permit.clone());
            self.send(&ToShim::Permit(permit.clone()));
        }
    }

    pub(super) fn send_lease_changed(&mut self) {
        self.send(&ToShim::LeaseChanged);
    }

    /// Sends the exit command. The caller must reap the returned child.
    pub(super) fn request_exit(mut self) -> Option<Child> {
        self.send(&ToShim::Exit);
        self.child
    }

    /// Resends the commands that may have been lost with a connection. All are idempotent.
    fn resend_commands(&mut self) {
        let commands = [
            self.start_task_count.map(ToShim::Start),
            self.truncated_chain_len.map(ToShim::TruncateChain),
            self.checkpoint_before_stop
                .map(|(cause, signal_at_ms)| ToShim::CheckpointBeforeStop(cause, signal_at_ms)),
            self.published_checkpoint_number.map(ToShim::CheckpointReportCommitted),
            self.permit.clone().map(ToShim::Permit),
            self.is_stop_requested.then_some(ToShim::SendStopSignal),
            self.is_kill_requested.then_some(ToShim::Kill),
            (self.durable_exit_count > 0).then_some(ToShim::ExitsSaved(self.durable_exit_count)),
            self.time_limit_ms.map(|limit_ms| ToShim::TimeLimit(Some(limit_ms))),
            Some(ToShim::LeaseChanged),
        ];
        for command in commands.into_iter().flatten() {
            self.send(&command);
        }
    }

    /// Reaps the shim's own process if it has exited.
    pub(super) fn reap_shim_process(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(Some(_)))
        {
            self.child = None;
        }
    }
}

/// Whether a message reports that all processes of the assignment have exited.
fn reports_reaped(message: &FromShim) -> bool {
    match message {
        FromShim::Reaped => true,
        FromShim::State(state) => state.is_reaped,
        _ => false,
    }
}

fn open_lock(directory: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(directory.join(LOCK_FILE))
}

/// Creates a shim directory. Other users may traverse it, to reach the job's socket.
pub(super) fn create_shim_directory(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o711).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kill_is_tracked_after_all_processes_are_reaped() {
        let (agent_socket, shim_socket) = UnixStream::pair().unwrap();
        let mut shim = ShimHandle {
            connection: Some(FramedConnection::new(agent_socket).unwrap()),
            ..ShimHandle::new("/none".into())
        };
        shim.send_quota_exceeded();
        assert!(shim.kill_check_at_ms().is_some());
        FramedConnection::new(shim_socket).unwrap().send(&FromShim::Reaped).unwrap();
        assert_eq!(shim.receive(), [FromShim::Reaped]);
        // The job's files still exceed the quota after its processes have exited.
        shim.send_quota_exceeded();
        assert_eq!(shim.kill_check_at_ms(), None);
    }
}

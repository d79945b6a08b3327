//! The startup of a shim. It first sets up its Unix session and its signals. Once it has an
//! assignment, it creates its record (the file of its state changes), its sockets and an empty
//! sandbox.

use super::ShimError;
use super::gang::GangNetwork;
use super::journal::Journal;
use super::message::FromShim;
use super::record::{Entry, RecordWriter, RecordedState};
use super::run::Shim;
use super::standby::{Handover, StandbyShim};
use crate::launch::{Sandbox, ShimInput};
use crate::local_gang::LocalGang;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use yard_agent_base::cgroup::CgroupError;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{
    AGENT_SOCKET, EXEC_SOCKET, GANG_SOCKET, METRICS_SOCKET, RECORD_FILE, SHIM_INPUT_FILE,
    STEP_SOCKET, WORK_SOCKET,
};
use yard_agent_base::task_files::write_prepare_error;
use yard_agent_base::wire::{self, FramedConnection, short_socket_path};
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::limits::ASSIGNMENT_DETAIL_BYTES_MAX;

/// The state of a shim that has just received its assignment: the agent's handover, and the
/// descriptor for SIGCHLD and SIGTERM.
pub(super) struct Startup {
    handover: Handover,
    signal_fd: SignalFd,
}

fn wrap_io_error(step: &'static str) -> impl Fn(io::Error) -> ShimError {
    move |source| ShimError::Startup { step, source }
}

fn wrap_errno(step: &'static str) -> impl Fn(nix::errno::Errno) -> ShimError {
    move |errno| ShimError::Startup { step, source: errno.into() }
}

/// Does the setup that is the same for every assignment, and then waits for an assignment. Returns
/// `None` if the agent has exited.
pub(super) fn set_up_and_wait_for_assignment(
    cgroups: Vec<PathBuf>,
) -> Result<Option<Startup>, ShimError> {
    // This fails only for a process group leader, and the agent never starts a shim as one.
    let _ = nix::unistd::setsid();
    let agent_stream =
        sys::take_stdin().map_err(wrap_io_error("take over the agent connection"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(wrap_errno("become a subreaper"))?;
    let signal_fd = set_up_signals().map_err(wrap_errno("set up signals"))?;
    // The OOM killer should choose the shim last. An unprivileged shim cannot set this.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-999");
    sys::join_new_session_keyring();
    // Other users must be able to traverse new directories, whatever the agent's umask is.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let standby = StandbyShim::new(agent_stream, cgroups);
    let handover =
        standby.wait_for_assignment().map_err(wrap_io_error("wait for an assignment"))?;
    Ok(handover.map(|handover| Startup { handover, signal_fd }))
}

/// Does the setup between the handover and the main loop. A full disk is reported to the agent.
pub(super) fn start_assignment(startup: Startup) -> Result<Shim, ShimError> {
    let agent_stream = startup.handover.standby.agent_stream.try_clone();
    create_shim(startup).inspect_err(|error| {
        if error.is_disk_full()
            && let Ok(mut agent_stream) = agent_stream
        {
            // The shim cannot run without a record, but it can still report the reason.
            let failure_message =
                FromShim::PrepareFailed(ExitCause::PrepareFailed(PrepareStep::Disk));
            let _ = agent_stream.write_all(&wire::encode_frame(&failure_message));
        }
    })
}

fn create_shim(startup: Startup) -> Result<Shim, ShimError> {
    let Startup { handover, signal_fd } = startup;
    let Handover { directory, lock, log, standby } = handover;
    let directory = directory.as_path();
    nix::unistd::dup2_stderr(log).map_err(wrap_errno("open the log"))?;
    std::env::set_current_dir(directory).map_err(wrap_io_error("enter the shim directory"))?;
    let directory_fd = File::open(directory).map_err(wrap_io_error("open the shim directory"))?;
    let input = read_input(directory);
    let mut record =
        RecordWriter::create(&directory.join(RECORD_FILE)).map_err(ShimError::Record)?;
    let mut recorded_state = RecordedState::default();
    let agent_listener = listen(&directory_fd, directory, AGENT_SOCKET)
        .map_err(wrap_io_error("listen on the shim socket"))?;
    let first_entry = input.as_ref().map(|input| Entry::Created {
        id: input.id,
        job: input.assignment.job,
        boot_id: input.settings.boot_id,
        created_at_ms: sys::boot_clock_ms(),
    });
    if let Ok(first_entry) = &first_entry {
        record.append(first_entry).map_err(ShimError::Record)?;
        if record.has_unwritten_entries() {
            return Err(ShimError::Record(io::ErrorKind::StorageFull.into()));
        }
        recorded_state.apply(first_entry);
    }
    let open_lease_file = |input: &ShimInput| {
        let path = Paths::new(&input.settings.data_directory).lease_file();
        LeaseFile::open_or_create(&path, input.settings.boot_id)
    };
    // Failing to open the lease file is fatal: otherwise no task could ever start, and no error
    // would be reported.
    let lease_file = input
        .as_ref()
        .ok()
        .map(open_lease_file)
        .transpose()
        .map_err(wrap_io_error("open the lease file"))?;
    let sandbox_and_sockets = input.and_then(|input| {
        create_sandbox_and_sockets_or_log_error(
            input,
            directory,
            &directory_fd,
            standby.cgroup_entry_result,
        )
    });
    let agent_connection = FramedConnection::new(standby.agent_stream)
        .map_err(wrap_io_error("set up the agent connection"))?;
    // The journal owns the record and the connection to the agent from here on.
    let journal = Journal::new(record, recorded_state, agent_connection);
    let mut shim = Shim::new(lock, signal_fd, agent_listener, journal, lease_file);
    shim.entered_cgroups = standby.cgroups;
    match sandbox_and_sockets {
        Ok(sandbox_and_sockets) => shim.on_assigned(sandbox_and_sockets)?,
        Err(error) => shim.fail_preparation(&error)?,
    }
    Ok(shim)
}

/// The sandbox and the sockets of an assignment whose input is valid.
pub(super) struct SandboxAndSockets {
    pub(super) sandbox: Sandbox,
    /// Listens for the job's processes, which report checkpoints or start commands on other nodes;
    /// `None` if the job does neither.
    pub(super) job_listener: Option<UnixListener>,
    /// The *gang link*: the connections to the shims of the gang's other nodes; `None` if the job
    /// does not need it.
    pub(super) gang: Option<GangNetwork>,
    pub(super) exec_listener: UnixListener,
    pub(super) metrics_listener: UnixListener,
    pub(super) work_listener: Option<UnixListener>,
    pub(super) step_listener: Option<UnixListener>,
}

pub(super) fn read_input(directory: &Path) -> Result<ShimInput, PrepareError> {
    let bytes = std::fs::read(directory.join(SHIM_INPUT_FILE))
        .map_err(|error| PrepareError::UnreadableShimInput(error.to_string()))?;
    // The file holds more than the assignment details, so its size limit is twice theirs.
    if bytes.len() > 2 * ASSIGNMENT_DETAIL_BYTES_MAX {
        return Err(PrepareError::UnreadableShimInput(format!("{} bytes", bytes.len())));
    }
    ShimInput::from_bytes(&bytes)
}

/// Creates the assignment's sandbox and sockets, unless the shim could not enter its cgroups.
/// Writes any error to the logs of the assignment's first task.
fn create_sandbox_and_sockets_or_log_error(
    input: ShimInput,
    directory: &Path,
    directory_fd: &File,
    cgroup_entry_result: Result<(), CgroupError>,
) -> Result<SandboxAndSockets, PrepareError> {
    let log_directory = input.chain.tasks().next().map(|(task, attempt)| {
        Paths::new(&input.settings.data_directory).attempt_logs(input.assignment.job, task, attempt)
    });
    let cgroup_entry_result = cgroup_entry_result.map_err(PrepareError::from);
    let result = cgroup_entry_result
        .and_then(|()| create_sandbox_and_sockets(input, directory, directory_fd));
    // The agent receives only which step failed. The user needs the full error to see which value
    // was wrong.
    if let (Err(error), Some(log_directory)) = (&result, log_directory) {
        write_prepare_error(&log_directory, &error.to_string());
    }
    result
}

fn create_sandbox_and_sockets(
    input: ShimInput,
    directory: &Path,
    directory_fd: &File,
) -> Result<SandboxAndSockets, PrepareError> {
    let sandbox = Sandbox::new(input, directory)?;
    let input = &sandbox.shim_input;
    let mut job_listener = None;
    if let Some(path) = sandbox.job_socket_path() {
        let path_error = |source| PrepareError::FileAccess { path: path.clone(), source };
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("job.sock");
        job_listener = Some(listen(directory_fd, directory, name).map_err(path_error)?);
        sandbox.account.chown(&path)?;
    }
    let uses_gang_link = input.assignment.uses_gang_link(input.settings.gang_dir.is_some());
    let gang = uses_gang_link.then(|| join_gang(input, directory_fd, directory)).transpose()?;
    let path_error =
        |source| PrepareError::FileAccess { path: directory.join(EXEC_SOCKET), source };
    let exec_listener = listen(directory_fd, directory, EXEC_SOCKET).map_err(path_error)?;
    let listen_for_job = |name| {
        let path = directory.join(name);
        let path_error = |source| PrepareError::FileAccess { path: path.clone(), source };
        let listener = listen(directory_fd, directory, name).map_err(path_error)?;
        sandbox.account.chown(&path).map(|()| listener)
    };
    let metrics_listener = listen_for_job(METRICS_SOCKET)?;
    let work_listener =
        sandbox.launch.worker.as_ref().map(|_| listen_for_job(WORK_SOCKET)).transpose()?;
    let step_listener =
        sandbox.launch.has_steps().then(|| listen_for_job(STEP_SOCKET)).transpose()?;
    Ok(SandboxAndSockets {
        sandbox,
        job_listener,
        gang,
        exec_listener,
        metrics_listener,
        work_listener,
        step_listener,
    })
}

/// Listens for the other nodes of the gang. They connect directly if all run on one host, and
/// otherwise through the agents.
fn join_gang(
    input: &ShimInput,
    directory_fd: &File,
    directory: &Path,
) -> Result<GangNetwork, PrepareError> {
    let ShimInput { id, assignment, settings, .. } = input;
    let local_gang =
        settings.gang_dir.as_ref().map(|path| LocalGang::new(path.into(), id.allocation));
    let listener = match &local_gang {
        Some(local_gang) => local_gang.listen(assignment.node_rank),
        None => listen(directory_fd, directory, GANG_SOCKET),
    };
    let path_error =
        |source| PrepareError::FileAccess { path: directory.join(GANG_SOCKET), source };
    // A gang has at most 10,000 nodes, so the cast is safe.
    let node_rank_and_count = (assignment.node_rank, assignment.nodes.len() as u32);
    Ok(GangNetwork::new(node_rank_and_count, Some(listener.map_err(path_error)?), local_gang))
}

fn listen(directory_fd: &File, directory: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(short_socket_path(directory_fd, name))?;
    std::fs::set_permissions(directory.join(name), Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Ignores the signals that normally stop a process, such as SIGTERM, and returns a descriptor for
/// SIGCHLD. The descriptor also receives SIGTERM, because Linux queues a blocked signal even if it
/// is ignored. The shim uses SIGTERM to detect that the node is shutting down.
fn set_up_signals() -> nix::Result<SignalFd> {
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        sys::ignore_signal(signal)?;
    }
    let mask = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
    nix::sys::signal::sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

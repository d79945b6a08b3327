//! The startup of a shim. It first sets up its session and its signals. Once it has an assignment,
//! it creates its record, its sockets and an empty sandbox.

use super::ShimError;
use super::gang::Gang;
use super::journal::Journal;
use super::message::FromShim;
use super::record::{Entry, History, Writer};
use super::run::Shim;
use super::standby::{Handover, Standby};
use crate::gang::LocalGang;
use crate::launch::{Orders, Sandbox};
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
    DETAIL, EXEC_SOCKET, GANG, METRICS_SOCKET, RECORD, SOCKET, WORK_SOCKET,
};
use yard_agent_base::task_files::write_prepare_error;
use yard_agent_base::wire::{self, Wire, short_path};
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::limits::DETAIL_BYTES_MAX;

/// A shim that has received an assignment, with the descriptor that signals its children's exits.
pub(super) struct Startup {
    handover: Handover,
    signals: SignalFd,
}

fn io_error(step: &'static str) -> impl Fn(io::Error) -> ShimError {
    move |source| ShimError::Setup { step, source }
}

fn errno_error(step: &'static str) -> impl Fn(nix::errno::Errno) -> ShimError {
    move |errno| ShimError::Setup { step, source: errno.into() }
}

/// Does the setup that all assignments share, and waits for one. Returns `None` if the agent has
/// exited.
pub(super) fn stand_by(cgroups: Vec<PathBuf>) -> Result<Option<Startup>, ShimError> {
    // This fails only for a process group leader, and the agent never starts a shim as one.
    let _ = nix::unistd::setsid();
    let agent_stream = sys::take_stdin().map_err(io_error("take over the agent connection"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(errno_error("become a subreaper"))?;
    let signal_fd = signals().map_err(errno_error("set up signals"))?;
    // The OOM killer should choose the shim last. An unprivileged shim cannot set this.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-999");
    sys::leave_keyring();
    // Other users must be able to traverse new directories, whatever the agent's umask is.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let standby = Standby::new(agent_stream, cgroups);
    let handover = standby.wait().map_err(io_error("wait for an assignment"))?;
    Ok(handover.map(|handover| Startup { handover, signals: signal_fd }))
}

/// Does the setup between the handover and the main loop. A full disk is reported to the agent.
pub(super) fn setup(startup: Startup) -> Result<Shim, ShimError> {
    let agent_stream = startup.handover.standby.stream.try_clone();
    create_shim(startup).inspect_err(|error| {
        if error.is_full()
            && let Ok(mut agent_stream) = agent_stream
        {
            // The shim cannot run without a record, but it can still report the reason.
            let failure_message = FromShim::Failed(ExitCause::PrepareFailed(PrepareStep::Disk));
            let _ = agent_stream.write_all(&wire::frame(&failure_message));
        }
    })
}

fn create_shim(startup: Startup) -> Result<Shim, ShimError> {
    let Startup { handover, signals: signal_fd } = startup;
    let Handover { directory, lock, log, standby } = handover;
    let directory = directory.as_path();
    nix::unistd::dup2_stderr(log).map_err(errno_error("open the log"))?;
    std::env::set_current_dir(directory).map_err(io_error("enter the shim directory"))?;
    let directory_fd = File::open(directory).map_err(io_error("open the shim directory"))?;
    let input = read_orders(directory);
    let mut record = Writer::create(&directory.join(RECORD)).map_err(ShimError::Record)?;
    let mut recorded_state = History::default();
    let agent_listener =
        listen(&directory_fd, directory, SOCKET).map_err(io_error("listen on the shim socket"))?;
    let first_entry = input.as_ref().map(|input| Entry::Created {
        id: input.id,
        job: input.assignment.job,
        boot: input.settings.boot,
        at_ms: sys::boot_ms(),
    });
    if let Ok(first_entry) = &first_entry {
        record.append(first_entry).map_err(ShimError::Record)?;
        if record.has_unwritten_entries() {
            return Err(ShimError::Record(io::ErrorKind::StorageFull.into()));
        }
        recorded_state.apply(first_entry);
    }
    let open_lease_file = |input: &Orders| {
        let path = Paths::new(&input.settings.root).lease();
        LeaseFile::create(&path, input.settings.boot)
    };
    // Without the lease file, no task could ever start, and no error would be reported.
    let lease_file = input
        .as_ref()
        .ok()
        .map(open_lease_file)
        .transpose()
        .map_err(io_error("open the lease file"))?;
    let resources =
        input.and_then(|input| assign(input, directory, &directory_fd, standby.entered));
    let agent_wire = Wire::new(standby.stream).map_err(io_error("set up the agent connection"))?;
    let journal = Journal::new(record, recorded_state, agent_wire);
    let mut shim = Shim::new(lock, signal_fd, agent_listener, journal, lease_file);
    shim.entered_cgroups = standby.groups;
    match resources {
        Ok(resources) => shim.on_assigned(resources)?,
        Err(error) => shim.fail_preparation(&error)?,
    }
    Ok(shim)
}

/// The sandbox and the sockets of an assignment whose input is valid.
pub(super) struct Assigned {
    pub(super) sandbox: Sandbox,
    /// The job socket, for remote commands and reports.
    pub(super) jobs: Option<UnixListener>,
    pub(super) gang: Option<Gang>,
    pub(super) exec_sessions: UnixListener,
    pub(super) metrics: UnixListener,
    pub(super) work: Option<UnixListener>,
}

fn read_orders(directory: &Path) -> Result<Orders, PrepareError> {
    let bytes = std::fs::read(directory.join(DETAIL))
        .map_err(|error| PrepareError::Details(error.to_string()))?;
    if bytes.len() > 2 * DETAIL_BYTES_MAX {
        return Err(PrepareError::Details(format!("{} bytes", bytes.len())));
    }
    Orders::from_bytes(&bytes)
}

/// Creates the assignment's resources, unless the shim could not enter its cgroups. Writes any
/// error to the logs of the first task.
fn assign(
    input: Orders,
    directory: &Path,
    directory_fd: &File,
    enter_result: Result<(), CgroupError>,
) -> Result<Assigned, PrepareError> {
    let log_directory = input.chain.tasks().next().map(|(task, attempt)| {
        Paths::new(&input.settings.root).attempt_logs(input.assignment.job, task, attempt)
    });
    let enter_result = enter_result.map_err(PrepareError::from);
    let resources = enter_result.and_then(|()| create_assigned(input, directory, directory_fd));
    // The agent receives only the failed step, which does not show the user which value was wrong.
    if let (Err(error), Some(log_directory)) = (&resources, log_directory) {
        write_prepare_error(&log_directory, &error.to_string());
    }
    resources
}

fn create_assigned(
    input: Orders,
    directory: &Path,
    directory_fd: &File,
) -> Result<Assigned, PrepareError> {
    let sandbox = Sandbox::new(input, directory)?;
    let input = &sandbox.orders;
    let mut job_listener = None;
    if let Some(path) = sandbox.socket() {
        let scratch_error = |source| PrepareError::Scratch { path: path.clone(), source };
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("job.sock");
        job_listener = Some(listen(directory_fd, directory, name).map_err(scratch_error)?);
        sandbox.account.chown(&path)?;
    }
    let needs_gang_link = input.assignment.needs_gang_link(input.settings.gang_dir.is_some());
    let gang = needs_gang_link.then(|| join_gang(input, directory_fd, directory)).transpose()?;
    let scratch_error =
        |source| PrepareError::Scratch { path: directory.join(EXEC_SOCKET), source };
    let exec_listener = listen(directory_fd, directory, EXEC_SOCKET).map_err(scratch_error)?;
    let listen_for_job = |name| {
        let path = directory.join(name);
        let scratch_error = |source| PrepareError::Scratch { path: path.clone(), source };
        let listener = listen(directory_fd, directory, name).map_err(scratch_error)?;
        sandbox.account.chown(&path).map(|()| listener)
    };
    let metrics_listener = listen_for_job(METRICS_SOCKET)?;
    let work_listener =
        sandbox.launch.worker.as_ref().map(|_| listen_for_job(WORK_SOCKET)).transpose()?;
    Ok(Assigned {
        sandbox,
        jobs: job_listener,
        gang,
        exec_sessions: exec_listener,
        metrics: metrics_listener,
        work: work_listener,
    })
}

/// Listens for the other nodes of the gang. They connect directly if all run on one host, and
/// otherwise through the agents.
fn join_gang(input: &Orders, directory_fd: &File, directory: &Path) -> Result<Gang, PrepareError> {
    let Orders { id, assignment, settings, .. } = input;
    let local_gang =
        settings.gang_dir.as_ref().map(|path| LocalGang::new(path.into(), id.allocation));
    let listener = match &local_gang {
        Some(local_gang) => local_gang.listen(assignment.node_rank),
        None => listen(directory_fd, directory, GANG),
    };
    let scratch_error = |source| PrepareError::Scratch { path: directory.join(GANG), source };
    // A gang has at most 10,000 nodes, so the cast is safe.
    let rank_and_gang_size = (assignment.node_rank, assignment.nodes.len() as u32);
    Ok(Gang::new(rank_and_gang_size, Some(listener.map_err(scratch_error)?), local_gang))
}

fn listen(directory_fd: &File, directory: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(short_path(directory_fd, name))?;
    std::fs::set_permissions(directory.join(name), Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Ignores the signals that stop services, and returns a descriptor for SIGCHLD. The descriptor
/// also receives SIGTERM, for `node_shutdown`, because Linux queues a blocked signal even if it is
/// ignored.
fn signals() -> nix::Result<SignalFd> {
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        sys::ignore(signal)?;
    }
    let mask = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
    nix::sys::signal::sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

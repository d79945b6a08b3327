//! The startup of a shim: first its session and signals, then, with an assignment, its record, its
//! sockets and an empty sandbox.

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
pub(super) fn stand_by(groups: Vec<PathBuf>) -> Result<Option<Startup>, ShimError> {
    // This fails only for a process group leader, and the agent never starts a shim as one.
    let _ = nix::unistd::setsid();
    let stream = sys::take_stdin().map_err(io_error("take over the agent connection"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(errno_error("become a subreaper"))?;
    let signals = signals().map_err(errno_error("set up signals"))?;
    // The OOM killer should choose the shim last. An unprivileged shim cannot set this.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-999");
    sys::leave_keyring();
    // Other users must be able to traverse new directories, whatever the agent's umask is.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let standby = Standby::new(stream, groups);
    let handover = standby.wait().map_err(io_error("wait for an assignment"))?;
    Ok(handover.map(|handover| Startup { handover, signals }))
}

/// Does the setup between the handover and the main loop. A full disk is reported to the agent.
pub(super) fn setup(startup: Startup) -> Result<Shim, ShimError> {
    let agent = startup.handover.standby.stream.try_clone();
    create_shim(startup).inspect_err(|error| {
        if error.is_full()
            && let Ok(mut agent) = agent
        {
            // The shim cannot run without a record, but it can still report the reason.
            let failed = FromShim::Failed(ExitCause::PrepareFailed(PrepareStep::Disk));
            let _ = agent.write_all(&wire::frame(&failed));
        }
    })
}

fn create_shim(startup: Startup) -> Result<Shim, ShimError> {
    let Startup { handover, signals } = startup;
    let Handover { directory, lock, log, standby } = handover;
    let directory = directory.as_path();
    nix::unistd::dup2_stderr(log).map_err(errno_error("open the log"))?;
    std::env::set_current_dir(directory).map_err(io_error("enter the shim directory"))?;
    let home = File::open(directory).map_err(io_error("open the shim directory"))?;
    let orders = read_orders(directory);
    let mut record = Writer::create(&directory.join(RECORD)).map_err(ShimError::Record)?;
    let mut history = History::default();
    let listener =
        listen(&home, directory, SOCKET).map_err(io_error("listen on the shim socket"))?;
    let first_entry = orders.as_ref().map(|orders| Entry::Created {
        id: orders.id,
        job: orders.assignment.job,
        boot: orders.settings.boot,
        at_ms: sys::boot_ms(),
    });
    if let Ok(first_entry) = &first_entry {
        record.append(first_entry).map_err(ShimError::Record)?;
        if record.has_unwritten_entries() {
            return Err(ShimError::Record(io::ErrorKind::StorageFull.into()));
        }
        history.apply(first_entry);
    }
    let open = |orders: &Orders| {
        let path = Paths::new(&orders.settings.root).lease();
        LeaseFile::create(&path, orders.settings.boot)
    };
    // Without the lease file, no task could ever start, and no error would be reported.
    let lease =
        orders.as_ref().ok().map(open).transpose().map_err(io_error("open the lease file"))?;
    let assigned = orders.and_then(|orders| assign(orders, directory, &home, standby.entered));
    let agent = Wire::new(standby.stream).map_err(io_error("set up the agent connection"))?;
    let journal = Journal::new(record, history, agent);
    let mut shim = Shim::new(lock, signals, listener, journal, lease);
    shim.entered_cgroups = standby.groups;
    match assigned {
        Ok(assigned) => shim.on_assigned(assigned)?,
        Err(error) => shim.fail_preparation(&error)?,
    }
    Ok(shim)
}

/// The sandbox and sockets of a shim whose orders can be carried out.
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

fn assign(
    orders: Orders,
    directory: &Path,
    home: &File,
    entered: Result<(), CgroupError>,
) -> Result<Assigned, PrepareError> {
    let logs = orders.chain.tasks().next().map(|(task, attempt)| {
        Paths::new(&orders.settings.root).attempt_logs(orders.assignment.job, task, attempt)
    });
    let entered = entered.map_err(PrepareError::from);
    let assigned = entered.and_then(|()| create_assigned(orders, directory, home));
    // The failed step alone does not show the user which value was wrong.
    if let (Err(error), Some(logs)) = (&assigned, logs) {
        write_prepare_error(&logs, &error.to_string());
    }
    assigned
}

fn create_assigned(
    orders: Orders,
    directory: &Path,
    home: &File,
) -> Result<Assigned, PrepareError> {
    let sandbox = Sandbox::new(orders, directory)?;
    let orders = &sandbox.orders;
    let mut jobs = None;
    if let Some(path) = sandbox.socket() {
        let failed = |source| PrepareError::Scratch { path: path.clone(), source };
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("job.sock");
        jobs = Some(listen(home, directory, name).map_err(failed)?);
        sandbox.account.chown(&path)?;
    }
    let is_linked = orders.assignment.needs_gang_link(orders.settings.gang_dir.is_some());
    let gang = is_linked.then(|| join_gang(orders, home, directory)).transpose()?;
    let failed = |source| PrepareError::Scratch { path: directory.join(EXEC_SOCKET), source };
    let exec_sessions = listen(home, directory, EXEC_SOCKET).map_err(failed)?;
    let listen_for_job = |name| {
        let path = directory.join(name);
        let failed = |source| PrepareError::Scratch { path: path.clone(), source };
        let listener = listen(home, directory, name).map_err(failed)?;
        sandbox.account.chown(&path).map(|()| listener)
    };
    let metrics = listen_for_job(METRICS_SOCKET)?;
    let work = sandbox.launch.worker.as_ref().map(|_| listen_for_job(WORK_SOCKET)).transpose()?;
    Ok(Assigned { sandbox, jobs, gang, exec_sessions, metrics, work })
}

/// Listens for the other nodes of the gang. They connect directly if all run on one host, and
/// otherwise through the agents.
fn join_gang(orders: &Orders, home: &File, directory: &Path) -> Result<Gang, PrepareError> {
    let Orders { id, assignment, settings, .. } = orders;
    let local = settings.gang_dir.as_ref().map(|path| LocalGang::new(path.into(), id.allocation));
    let listener = match &local {
        Some(local) => local.listen(assignment.node_rank),
        None => listen(home, directory, GANG),
    };
    let failed = |source| PrepareError::Scratch { path: directory.join(GANG), source };
    // A gang has at most 10,000 nodes, so the cast is safe.
    let position = (assignment.node_rank, assignment.nodes.len() as u32);
    Ok(Gang::new(position, Some(listener.map_err(failed)?), local))
}

fn listen(home: &File, directory: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(short_path(home, name))?;
    std::fs::set_permissions(directory.join(name), Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Ignores the signals that stop services, and returns a descriptor for SIGCHLD. SIGTERM is read
/// from it too, see `node_shutdown`: Linux queues a blocked signal even if it is ignored.
fn signals() -> nix::Result<SignalFd> {
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        sys::ignore(signal)?;
    }
    let mask = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
    nix::sys::signal::sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

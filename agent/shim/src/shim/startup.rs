//! The start of a shim: alone in its session, and then with its record, its sockets and an empty
//! sandbox.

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
use yard_agent_base::task_files::explain;
use yard_agent_base::wire::{self, Wire, short_path};
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::limits::DETAIL_BYTES_MAX;

/// A shim with an assignment, and the way in which it hears of its children.
pub(super) struct Startup {
    handover: Handover,
    signals: SignalFd,
}

fn step(step: &'static str) -> impl Fn(io::Error) -> ShimError {
    move |source| ShimError::Setup { step, source }
}

fn os(step: &'static str) -> impl Fn(nix::errno::Errno) -> ShimError {
    move |errno| ShimError::Setup { step, source: errno.into() }
}

/// Does everything that is the same for all assignments, and waits for one. None: the agent is
/// gone.
pub(super) fn stand_by(groups: Vec<PathBuf>) -> Result<Option<Startup>, ShimError> {
    // It fails for the leader of a group only, which nobody makes us.
    let _ = nix::unistd::setsid();
    let stream = sys::take_stdin().map_err(step("take over the agent connection"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(os("become a subreaper"))?;
    let signals = signals().map_err(os("set up signals"))?;
    // The last to be killed for memory. Those that may not say so live with it.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-999");
    sys::leave_keyring();
    // Directories are made for others to pass, whatever the agent's own habit is.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let stand_by = Standby::new(stream, groups);
    let waited = stand_by.wait().map_err(step("wait for an assignment"))?;
    Ok(waited.map(|handover| Startup { handover, signals }))
}

/// Everything between the assignment and the loop. What fails of it is told to the agent.
pub(super) fn setup(startup: Startup) -> Result<Shim, ShimError> {
    let agent = startup.handover.stand_by.stream.try_clone();
    set_up(startup).inspect_err(|error| {
        if let (true, Ok(mut agent)) = (error.is_full(), agent) {
            // Without a record there is no shim, but the agent may know why.
            let failed = FromShim::Failed(ExitCause::PrepareFailed(PrepareStep::Disk));
            let _ = agent.write_all(&wire::frame(&failed));
        }
    })
}

fn set_up(startup: Startup) -> Result<Shim, ShimError> {
    let Startup { handover, signals } = startup;
    let Handover { directory, lock, log, stand_by } = handover;
    let directory = directory.as_path();
    nix::unistd::dup2_stderr(log).map_err(os("open the log"))?;
    std::env::set_current_dir(directory).map_err(step("enter the shim directory"))?;
    let home = File::open(directory).map_err(step("open the shim directory"))?;
    let orders = read_orders(directory);
    let mut record = Writer::create(&directory.join(RECORD)).map_err(ShimError::Record)?;
    let mut history = History::default();
    let listener = listen(&home, directory, SOCKET).map_err(step("listen on the shim socket"))?;
    let made = orders.as_ref().map(|orders| Entry::Made {
        id: orders.id,
        job: orders.assignment.job,
        boot: orders.settings.boot,
        at_ms: sys::boot_ms(),
    });
    if let Ok(made) = &made {
        record.append(made).map_err(ShimError::Record)?;
        if record.is_late() {
            return Err(ShimError::Record(io::ErrorKind::StorageFull.into()));
        }
        history.apply(made);
    }
    let open = |orders: &Orders| {
        let path = Paths::new(&orders.settings.root).lease();
        LeaseFile::create(&path, orders.settings.boot)
    };
    // Without it nothing could ever start, and nobody would hear why.
    let lease = orders.as_ref().ok().map(open).transpose().map_err(step("open the lease file"))?;
    let assigned = orders.and_then(|orders| assign(orders, directory, &home, stand_by.entered));
    let agent = Wire::new(stand_by.stream).map_err(step("set up the agent connection"))?;
    let journal = Journal::new(record, history, agent);
    let mut shim = Shim::new(lock, signals, listener, journal, lease);
    shim.entered = stand_by.groups;
    match assigned {
        Ok(assigned) => shim.on_assigned(assigned)?,
        Err(error) => shim.refuse(&error)?,
    }
    Ok(shim)
}

/// What a shim has when its orders can be carried out.
pub(super) struct Assigned {
    pub(super) sandbox: Sandbox,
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
    let made = entered.and_then(|()| assign_parts(orders, directory, home));
    // For people: the step alone does not say which value was wrong.
    if let (Err(error), Some(logs)) = (&made, logs) {
        explain(&logs, &error.to_string());
    }
    made
}

fn assign_parts(orders: Orders, directory: &Path, home: &File) -> Result<Assigned, PrepareError> {
    let sandbox = Sandbox::new(orders, directory)?;
    let orders = &sandbox.orders;
    let mut jobs = None;
    if let Some(path) = sandbox.socket() {
        let failed = |source| PrepareError::Scratch { path: path.clone(), source };
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("job.sock");
        jobs = Some(listen(home, directory, name).map_err(failed)?);
        sandbox.account.give(&path)?;
    }
    let is_linked = orders.assignment.is_linked(orders.settings.gang_dir.is_some());
    let gang = is_linked.then(|| join_gang(orders, home, directory)).transpose()?;
    let failed = |source| PrepareError::Scratch { path: directory.join(EXEC_SOCKET), source };
    let exec_sessions = listen(home, directory, EXEC_SOCKET).map_err(failed)?;
    let listen_for_job = |name| {
        let path = directory.join(name);
        let failed = |source| PrepareError::Scratch { path: path.clone(), source };
        let listener = listen(home, directory, name).map_err(failed)?;
        sandbox.account.give(&path).map(|()| listener)
    };
    let metrics = listen_for_job(METRICS_SOCKET)?;
    let work = sandbox.launch.worker.as_ref().map(|_| listen_for_job(WORK_SOCKET)).transpose()?;
    Ok(Assigned { sandbox, jobs, gang, exec_sessions, metrics, work })
}

/// Where the other nodes of the gang find this shim: on one machine by themselves, else through
/// the agents.
fn join_gang(orders: &Orders, home: &File, directory: &Path) -> Result<Gang, PrepareError> {
    let Orders { id, assignment, settings, .. } = orders;
    let local = settings.gang_dir.as_ref().map(|at| LocalGang::new(at.into(), id.allocation));
    let listener = match &local {
        Some(local) => local.listen(assignment.node_rank),
        None => listen(home, directory, GANG),
    };
    let failed = |source| PrepareError::Scratch { path: directory.join(GANG), source };
    // At most 10,000.
    let place = (assignment.node_rank, assignment.nodes.len() as u32);
    Ok(Gang::new(place, Some(listener.map_err(failed)?), local))
}

fn listen(home: &File, directory: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(short_path(home, name))?;
    std::fs::set_permissions(directory.join(name), Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Children are told of by a file descriptor; what stops services passes a shim by. SIGTERM is
/// read from it too, see `node_shutdown`: Linux queues a blocked signal even if it is ignored.
fn signals() -> nix::Result<SignalFd> {
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        sys::ignore(signal)?;
    }
    let read = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
    nix::sys::signal::sigprocmask(SigmaskHow::SIG_BLOCK, Some(&read), None)?;
    SignalFd::with_flags(&read, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

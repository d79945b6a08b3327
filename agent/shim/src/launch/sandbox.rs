//! The sandbox of an assignment: made step by step before its first task ([`crate::prepare`]), and
//! then the place where all of its processes run.

use super::Offer;
use super::checkpoint::CheckpointRequest;
use super::container::Container;
use super::environment::Variables;
use super::mpi::Pmix;
use super::open_mpi::Served;
use super::orders::Orders;
use super::port::SparePort;
use std::ffi::{CString, OsString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_agent_base::account::{self, Account};
use yard_agent_base::cgroup::{Group, Lack};
use yard_agent_base::paths::{Paths, tag};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_sys as sys;
use yard_agent_sys::{Entrance, ProcessLimit};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, FeatureLevel, TaskIndex};
use yard_core::launch::{LaunchSpec, Program, Reader, Script, Starts};
use yard_runtime::mask::Masker;

/// Where a shim keeps the scripts of its job.
const SCRIPTS: &str = "scripts";
/// Where it keeps programs that stand before others on the job's `PATH`.
const WRAPPERS: &str = "bin";
/// Links on the way to a file; the kernel follows as many.
const LINKS_MAX: usize = 40;
/// What the script of `prepare` is called. No job is called so: names begin with a letter or a
/// digit.
const PREPARE: &str = "_prepare";

/// A program of the job, and the name of its script without extension.
#[derive(Clone, Copy, Debug)]
pub(super) struct Named<'a> {
    pub(super) program: &'a Program,
    name: &'a str,
}

/// What there is for an assignment. It is whole at every moment: a program can run in it, whatever
/// is still to be made.
#[derive(Debug)]
pub(crate) struct Sandbox {
    pub(crate) orders: Orders,
    pub(crate) launch: LaunchSpec,
    /// Whose processes run.
    pub(crate) account: Account,
    /// The directory of the shim, which the job cannot change.
    pub(crate) home: PathBuf,
    /// The job's own directory, which goes with the assignment.
    pub(crate) scratch: PathBuf,
    /// Where processes start.
    pub(crate) directory: CString,
    /// What the steps add to the environment.
    pub(crate) variables: Variables,
    /// Limits of each process.
    pub(crate) limits: Vec<ProcessLimit>,
    /// What the job asks for and does not get on this node, for people.
    pub(crate) notes: Vec<String>,
    /// The control group of its processes, and the way into it.
    pub(crate) group: Group,
    pub(crate) entrance: Option<Entrance>,
    /// The mount namespace that its processes enter and this one does not; none: all are in that
    /// of the shim.
    pub(crate) mounts: Option<OwnedFd>,
    /// Directories that are mounted there, and where the shim has them.
    pub(crate) moved: Vec<(&'static str, PathBuf)>,
    /// While its image is being mounted: the way by which the namespace comes, our end first.
    pub(crate) handover: Option<[OwnedFd; 2]>,
    /// Its image; none: it has none, or not yet.
    pub(crate) container: Option<Container>,
    /// The virtual environment of its packages; none: it has none, or not yet.
    pub(crate) virtual_env: Option<yard_agent_data::packages::Activation>,
    /// The secret values to mask in its logs; none: logs are stored as written.
    pub(crate) masker: Option<Arc<Masker>>,
    /// What all nodes of the gang offer, in their order; empty until they have met.
    pub(crate) offers: Vec<Offer>,
    /// By what ranks of Open MPI find each other; none: they have their `mpirun` for it.
    pub(crate) pmix: Option<Pmix>,
    /// The Open MPI that this node has offered to serve.
    pub(super) served: Option<Served>,
    /// Whether the job's `python3` has PyTorch. Only a preflight asks.
    pub(crate) has_torch: bool,
    /// The port of the preflight.
    preflight_port: Option<SparePort>,
    /// When it was made, by the boot clock.
    since_ms: u64,
}

impl Sandbox {
    /// An empty one. `home` is the directory of the shim.
    ///
    /// # Errors
    /// If nobody could run anything in it.
    pub(crate) fn new(orders: Orders, home: &Path) -> Result<Sandbox, PrepareError> {
        let Orders { id, assignment, settings, .. } = &orders;
        assignment.node().ok_or_else(|| assignment.misfit())?;
        let launch = assignment.launch()?;
        if let Some(deaf) = assignment.unlinked().filter(|_| settings.gang_dir.is_none()) {
            return Err(PrepareError::Unlinked { node: deaf.name.clone() });
        }
        let policy = account::Policy {
            node: &settings.node,
            as_agent: settings.jobs_as_agent,
            roots: &settings.root_logins,
            dropped_groups: &settings.dropped_groups,
        };
        let account = account::resolve(assignment.login.as_deref(), &policy)?;
        let mut notes = Vec::new();
        if !account.dropped_groups.is_empty() {
            notes.push(format!(
                "account: the job runs without these groups of {}: {}; an operator can change \
                 that with dropped_groups in agent.toml",
                account.name,
                account.dropped_groups.join(", ")
            ));
        }
        Ok(Sandbox {
            account,
            home: home.into(),
            scratch: Paths::new(&settings.root).scratch(assignment.job, *id),
            directory: c"/".into(),
            variables: Variables::new(),
            limits: Vec::new(),
            notes,
            group: settings.cgroups().find(&tag(*id)),
            entrance: None,
            mounts: None,
            moved: Vec::new(),
            handover: None,
            container: None,
            virtual_env: None,
            offers: Vec::new(),
            pmix: None,
            served: None,
            has_torch: false,
            preflight_port: None,
            masker: None,
            since_ms: sys::boot_ms(),
            launch,
            orders,
        })
    }

    /// Adds to the environment of all processes.
    pub(crate) fn set(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.into(), value.to_string());
    }

    /// What is left of the time that the job has to prepare, in milliseconds.
    pub(crate) fn left_to_prepare_ms(&self) -> u64 {
        let took_ms = sys::boot_ms().saturating_sub(self.since_ms);
        self.launch.prepare_ms.map_or(u64::MAX, |all_ms| all_ms.saturating_sub(took_ms))
    }

    /// Whether a path lies on a volume of the job.
    pub(crate) fn is_on_volume(&self, path: &Path) -> bool {
        let root = self.scratch.join(yard_agent_volumes::mounts::ROOT);
        let mut targets = self.launch.mounts.iter().map(|mount| root.join(&*mount.target));
        targets.any(|target| path.starts_with(target))
    }

    /// Where the shim finds what the job's processes know by this path, behind all links; none: it
    /// lies on a volume, which may hang, and which only they see.
    pub(super) fn outside(&self, path: &Path) -> Option<PathBuf> {
        follow(path, |path| self.place(path))
    }

    /// The same for a path without links.
    fn place(&self, path: &Path) -> Option<PathBuf> {
        if self.is_on_volume(path) {
            return None;
        }
        if let Some(container) = &self.container {
            return Some(container.place(path));
        }
        let moved = self.moved.iter().find_map(|(inside, outside)| {
            let below = path.strip_prefix(inside).ok()?;
            Some(outside.join(below))
        });
        Some(moved.unwrap_or_else(|| path.to_path_buf()))
    }

    /// Kills every process of the group, once. What is started later moves into the group by
    /// itself: kernels since 6.14, and older ones that were mended alike, kill at birth whatever
    /// they are to start in a group that was ever killed as a whole.
    pub(crate) fn kill(&mut self) {
        self.group.kill();
        if let Some(entrance) = &mut self.entrance {
            entrance.directory = None;
        }
    }

    /// User and group of the job.
    pub(crate) fn owner(&self) -> (u32, u32) {
        (self.account.uid, self.account.gid)
    }

    /// The mode that new files do not get.
    pub(crate) fn umask(&self) -> u32 {
        self.launch.umask.into()
    }

    /// What to tell of a working directory that is not here.
    pub(crate) fn lacks_directory(&self, path: &Path) -> PrepareError {
        PrepareError::Workdir { path: path.into(), node: self.orders.settings.node.clone() }
    }

    /// The socket for the job's own processes, where one of them starts others on all nodes, or
    /// reports checkpoints.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        let is_asked = self.launch.starts != Starts::Ranks || self.launch.checkpoint.is_some();
        is_asked.then(|| self.home.join("job.sock"))
    }

    /// What this node tells the others of its gang before the start.
    pub(crate) fn offer(&mut self) -> Offer {
        self.preflight_port = self.launch.preflight.then(SparePort::reserve).flatten();
        let (mpi, served) = self.offered_mpi().map(|found| (found.kind, found.served)).unzip();
        self.served = served.flatten();
        Offer {
            ports: self.preflight_port.iter().map(|port| port.number).collect(),
            mpi,
            pmix: self.served.as_ref().map(|_| rand::random()),
            all_reduce: self.has_torch,
        }
    }

    /// What ranks run.
    pub(super) fn program(&self) -> Named<'_> {
        Named { program: &self.launch.program, name: &self.orders.assignment.job_name }
    }

    /// What the job runs before them.
    pub(super) fn prepare(&self) -> Option<Named<'_>> {
        let prepare = self.launch.prepare.as_ref()?;
        Some(Named { program: &prepare.program, name: PREPARE })
    }

    /// Scripts that have to be in files, and where.
    pub(crate) fn scripts(&self) -> impl Iterator<Item = (&Script, PathBuf)> {
        let all = self.prepare().into_iter().chain([self.program()]);
        all.filter_map(move |one| Some((one.program.script.as_ref()?, self.script(one)?)))
    }

    /// Where the script of a program is; none: it has none.
    pub(super) fn script(&self, Named { program, name }: Named<'_>) -> Option<PathBuf> {
        let name = script_name(name, &program.script.as_ref()?.extension);
        Some(self.home.join(SCRIPTS).join(name))
    }

    /// Where programs are that stand before others of their name; none: there are none.
    pub(crate) fn wrappers(&self) -> Option<PathBuf> {
        let has_any = !self.launch.wrappers.is_empty() || self.launch.checkpoint.is_some();
        has_any.then(|| self.home.join(WRAPPERS))
    }

    /// A directory in which the job finds a program named `yard`.
    pub(crate) fn programs(&self) -> PathBuf {
        match self.launch.image {
            Some(_) => self.home.join(WRAPPERS),
            None => Paths::new(&self.orders.settings.root).programs(),
        }
    }

    /// `yard` as the job's processes can run it: in an image, a small one that needs no library.
    pub(crate) fn own_program(&self) -> PathBuf {
        match self.launch.image {
            Some(_) => self.home.join(WRAPPERS).join("yard"),
            None => self.orders.settings.program.clone().into(),
        }
    }

    /// Where scripts of Python look for modules that were beside them.
    pub(super) fn modules(&self) -> Option<&str> {
        let is_python = self.scripts().any(|(script, _)| script.reader == Reader::Python);
        self.directory.to_str().ok().filter(|_| is_python)
    }

    /// How a checkpoint is asked for; none: the job has none.
    pub(crate) fn checkpoint(&self) -> Option<CheckpointRequest<'_>> {
        let checkpoint = self.launch.checkpoint.as_ref()?;
        let signal = checkpoint.signal;
        Some(CheckpointRequest { scratch: &self.scratch, owner: self.owner(), signal })
    }

    /// The directory that an attempt has to itself for its checkpoints; none: all share one.
    pub(crate) fn attempt_checkpoints(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Option<PathBuf> {
        let checkpoint = self.launch.checkpoint.as_ref().filter(|own| own.published)?;
        Some(Path::new(&*checkpoint.dir).join(self.attempt_folder(task, attempt)))
    }

    /// What is an attempt's own below a directory that jobs share.
    pub(super) fn attempt_folder(&self, task: TaskIndex, attempt: AttemptNumber) -> String {
        let (assignment, job) = (&self.orders.assignment, self.orders.assignment.job);
        match self.launch.output.by_task {
            true => format!("{job}/task-{}/attempt-{attempt}", assignment.shown(task)),
            false => format!("{job}/attempt-{attempt}"),
        }
    }

    /// Whether the job has a rule of its own for this end: it means something then.
    pub(crate) fn names(&self, end: ExitCause) -> bool {
        self.launch.expected.iter().any(|pattern| pattern.matches(end))
    }

    /// The end of what the kernel killed for this lack of memory.
    pub(crate) fn cause_of(&self, lack: Lack) -> ExitCause {
        match lack {
            Lack::Machine if self.orders.assignment.level >= FeatureLevel(1) => {
                ExitCause::NodeOutOfMemory
            }
            Lack::Machine | Lack::Limit => ExitCause::OutOfMemory,
        }
    }

    /// Position of a node of the gang by its name, or by an address that no other has.
    pub(crate) fn node_of(&self, host: &str) -> Option<u32> {
        let nodes = || (0..).zip(&self.orders.assignment.nodes);
        let named = nodes().find(|(_, node)| node.name == host);
        let mut at = nodes().filter(|(_, node)| node.address == host);
        let (position, _) = named.or_else(|| at.next().filter(|_| at.next().is_none()))?;
        Some(position)
    }

    /// Where what a task leaves is kept.
    pub(crate) fn outputs(&self, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        let paths = Paths::new(&self.orders.settings.root);
        paths.outputs(self.orders.assignment.job, task, attempt)
    }

    /// Where the output of a task goes.
    pub(crate) fn log_directory(&self, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        let paths = Paths::new(&self.orders.settings.root);
        paths.attempt_logs(self.orders.assignment.job, task, attempt)
    }
}

/// Follows the links of a path as whoever sees other directories does: `place` says where this
/// process has them.
fn follow(path: &Path, place: impl Fn(&Path) -> Option<PathBuf>) -> Option<PathBuf> {
    let parts = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let (mut seen, mut left, mut links) = (PathBuf::new(), parts(path), 0);
    while let Some(part) = left.pop() {
        if part == ".." {
            seen.pop();
            continue;
        }
        // The first part of an absolute path takes the place of all before it.
        let next = seen.join(&part);
        match std::fs::read_link(place(&next)?) {
            Ok(target) if links < LINKS_MAX => {
                links += 1;
                left.extend(parts(&target));
            }
            _ => seen = next,
        }
    }
    place(&seen)
}

/// The name of a script: that of its job, as people know it from their own files.
fn script_name(job: &str, extension: &str) -> String {
    // A name is one part of a path, whoever sent it.
    let stem = if job.is_empty() || job.contains('/') { "script" } else { job };
    match extension {
        "" => stem.to_string(),
        extension => format!("{stem}.{extension}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn links_lead_where_the_job_finds_them() {
        let own = tempfile::tempdir().unwrap();
        let at = |name: &str| own.path().join(name);
        std::fs::create_dir_all(at("env-1/bin")).unwrap();
        std::fs::write(at("python3"), "").unwrap();
        symlink("/tmp/env-1", at("env")).unwrap();
        symlink("../../python3", at("env-1/bin/python")).unwrap();
        symlink("/tmp/loop", at("loop")).unwrap();
        symlink("/data/python3", at("far")).unwrap();
        let place = |path: &Path| match path.strip_prefix("/tmp") {
            Ok(below) => Some(own.path().join(below)),
            Err(_) => (!path.starts_with("/data")).then(|| path.to_path_buf()),
        };
        let follow = |path: &str| follow(Path::new(path), place);
        assert_eq!(follow("/tmp/env/bin/python"), Some(at("python3")));
        assert_eq!(follow("/tmp/env/../none"), Some(at("none")));
        assert_eq!(follow("/tmp/loop"), Some(at("loop")));
        assert_eq!([follow("/tmp/far"), follow("/data/x")], [None, None], "volumes may hang");
    }
}

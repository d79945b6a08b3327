//! Detects the node's cgroup support, and manages one cgroup per assignment.
//!
//! Cgroup v2 is used wherever it is mounted, even without controllers: it can kill all processes of
//! a cgroup in one step, and reports when the cgroup is empty. Limits are set through the v2
//! controllers, or else through those of v1. Without cgroups, ranks are found as descendants of
//! their shim, which is their subreaper.

mod cpus;
mod devices;
mod limits;
mod memory;

pub use cpus::{CpuList, CpuListError, CpuTopology};
pub use devices::{GpuDeviceFiles, GrantedGpu};
pub use limits::{CgroupLimits, CpuLimit};
pub use memory::{OomCause, OomCounters};

use crate::mountinfo::{self, MountInfo};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::{fs, io};
use thiserror::Error;
use yard_agent_sys as sys;
use yard_agent_sys::CgroupHandle;

/// The target of this module's log lines. Log filters select it by this name.
const LOG_TARGET: &str = "yard_agent::cgroup";

/// The controllers that enforce resource limits, from whichever cgroup version has them.
const CONTROLLERS: [&str; 4] = ["memory", "pids", "cpu", "cpuset"];
/// The v1 controller that isolates GPUs where cgroup v2 cannot.
const DEVICES_CONTROLLER: &str = "devices";
/// The controller that gives a job exclusive CPUs.
const CPUSET_CONTROLLER: &str = "cpuset";

/// A failed cgroup operation.
#[derive(Debug, Error)]
#[error("cgroup {path}: cannot {operation}")]
pub struct CgroupError {
    /// The file or directory.
    pub path: PathBuf,
    /// The operation that failed.
    pub operation: &'static str,
    /// The underlying OS error.
    #[source]
    pub source: io::Error,
}

/// The cgroup features that this agent can use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupSupport {
    /// The parent directory of this agent's v2 cgroups.
    pub v2_root: Option<PathBuf>,
    /// The v2 controllers that are enabled for those cgroups.
    pub v2_controllers: Vec<String>,
    /// The v1 controllers, each with the parent directory of this agent's cgroups.
    pub v1_roots: Vec<(String, PathBuf)>,
    /// Whether BPF device filters can be attached to v2 cgroups, to isolate GPUs.
    pub has_device_bpf: bool,
    /// Whether jobs can be kept from connecting to each other's loopback servers.
    pub isolates_loopback: bool,
    /// Whether the blocklist of [`CgroupSupport::block_addresses`] is enforced. An empty list
    /// always counts as enforced.
    pub enforces_blocklist: bool,
}

/// One cgroup, such as that of an assignment's ranks, with its directories in all hierarchies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    /// The directory in the v2 hierarchy.
    v2_path: Option<PathBuf>,
    /// The v1 controllers, each with the directory in its hierarchy.
    v1_paths: Vec<(String, PathBuf)>,
}

/// The resource usage of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupUsage {
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Current memory use, including page cache; `None` without a memory controller.
    pub memory_bytes: Option<u64>,
    /// Peak memory use.
    pub memory_peak_bytes: Option<u64>,
    /// Bytes read from disks.
    pub read_bytes: Option<u64>,
    /// Bytes written to disks.
    pub written_bytes: Option<u64>,
    /// The number of processes.
    pub process_count: u32,
}

impl CgroupSupport {
    /// The value for a node that uses no cgroups. Processes are then found through `/proc`.
    #[must_use]
    pub fn none() -> CgroupSupport {
        CgroupSupport::default()
    }

    /// Detects the mounted, writable cgroup hierarchies, and creates a parent cgroup called `name`
    /// in each. The name separates this agent's cgroups from those of other agents on the machine.
    #[must_use]
    pub fn detect(name: &str) -> CgroupSupport {
        CgroupSupport::from_mounts(&mountinfo::read(mountinfo::OWN_TABLE).unwrap_or_default(), name)
    }

    fn from_mounts(mounts: &[MountInfo], name: &str) -> CgroupSupport {
        let mut support = CgroupSupport::default();
        for MountInfo { mount_point, fs_type, super_options: options, .. } in mounts {
            let root = mount_point.join(name);
            if fs_type == "cgroup2" && support.v2_root.is_none() && create_writable_cgroup(&root) {
                support.v2_controllers = enable_controllers(mount_point, &root);
                support.v2_root = Some(root);
            } else if fs_type == "cgroup" {
                let mut used_controllers = CONTROLLERS.iter().chain([&DEVICES_CONTROLLER]);
                if let Some(controller) = used_controllers.find(|used| options.contains_key(**used))
                    && create_writable_cgroup(&root)
                    && (*controller != CPUSET_CONTROLLER || init_cpuset(mount_point, &root).is_ok())
                {
                    support.v1_roots.push(((*controller).to_string(), root));
                }
            }
        }
        support.has_device_bpf = support.v2_root.is_some() && sys::can_filter_devices();
        support.isolates_loopback = support.has_device_bpf && sys::can_isolate_loopback();
        if support.has_device_bpf {
            support.disable_v1_controller(DEVICES_CONTROLLER);
        }
        support
    }

    /// Disables cpusets, so that jobs get a CPU weight and no exclusive CPUs.
    pub fn disable_cpusets(&mut self) {
        self.v2_controllers.retain(|name| name != CPUSET_CONTROLLER);
        self.disable_v1_controller(CPUSET_CONTROLLER);
    }

    fn disable_v1_controller(&mut self, controller: &str) {
        let disabled_roots = self.v1_roots.extract_if(.., |(name, _)| name == controller);
        // The removal fails harmlessly if the cgroup is in use by another agent that shares it.
        disabled_roots.for_each(|(_, root)| drop(fs::remove_dir(root)));
    }

    /// Blocks these addresses for all cgroups of this agent. Replaces any earlier blocklist.
    pub fn block_addresses(&mut self, addresses: &[IpAddr]) {
        let result = match &self.v2_root {
            Some(root) => fs::File::open(root)
                .and_then(|root_dir| sys::block_addresses(root_dir.as_fd(), addresses)),
            // Cgroup v1 cannot block addresses.
            None => Err(io::ErrorKind::Unsupported.into()),
        };
        if let Err(error) = &result
            && !addresses.is_empty()
        {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                ?addresses,
                "cannot block jobs from reaching these addresses"
            );
        }
        self.enforces_blocklist = result.is_ok() || addresses.is_empty();
    }

    /// Whether a job can get exclusive CPUs.
    pub fn has_cpusets(&self) -> bool {
        let has_v2_cpusets = self.v2_controllers.iter().any(|name| name == CPUSET_CONTROLLER);
        has_v2_cpusets || self.v1_roots.iter().any(|(name, _)| name == CPUSET_CONTROLLER)
    }

    /// Whether a job can be denied access to other jobs' GPUs.
    pub fn isolates_gpus(&self) -> bool {
        self.has_device_bpf || self.v1_roots.iter().any(|(name, _)| name == DEVICES_CONTROLLER)
    }

    /// A human-readable summary of the features in use.
    #[must_use]
    pub fn describe(&self) -> String {
        let gpu_note = if self.isolates_gpus() { "" } else { "; GPUs not isolated" };
        let address_note = if self.enforces_blocklist { "" } else { "; no addresses blocked" };
        format!("{}{gpu_note}{address_note}", self.describe_controllers())
    }

    fn describe_controllers(&self) -> String {
        let v1_controllers: Vec<&str> =
            self.v1_roots.iter().map(|(name, _)| name.as_str()).collect();
        match (&self.v2_root, v1_controllers.is_empty()) {
            (Some(_), _) if !self.v2_controllers.is_empty() => {
                format!("v2 ({})", self.v2_controllers.join(", "))
            }
            (Some(_), true) => "v2 without controllers: no limits".to_string(),
            (Some(_), false) => {
                format!("v1 ({}), v2 for killing and tracking processes", v1_controllers.join(", "))
            }
            (None, false) => format!("v1 ({})", v1_controllers.join(", ")),
            (None, true) => "none: process groups and /proc".to_string(),
        }
    }

    /// Removes this agent's empty cgroups, and its parent cgroup in each hierarchy. Called when the
    /// node leaves its cluster.
    pub fn remove_agent_cgroups(&self) {
        let any_name = |_: &str| true;
        self.remove_empty_cgroups(any_name);
        for root in self.roots() {
            let _ = fs::remove_dir(root);
        }
    }

    /// Whether any cgroup hierarchy is in use. If not, processes are found through `/proc`.
    pub fn is_available(&self) -> bool {
        self.roots().next().is_some()
    }

    /// The parent directory of this agent's cgroups in each hierarchy.
    fn roots(&self) -> impl Iterator<Item = &PathBuf> {
        self.v2_root.iter().chain(self.v1_roots.iter().map(|(_, path)| path))
    }

    /// The names of this agent's cgroups, as listed in the v2 hierarchy, or else in the first v1
    /// hierarchy.
    pub fn cgroup_names(&self) -> impl Iterator<Item = String> {
        let entries = self.roots().take(1).flat_map(fs::read_dir).flatten().filter_map(Result::ok);
        let cgroups = entries.filter(|entry| entry.path().is_dir());
        cgroups.map(|entry| entry.file_name().to_string_lossy().into_owned())
    }

    /// The PIDs in all cgroups of this agent, including those of shims.
    pub fn pids(&self) -> Vec<i32> {
        self.cgroup_names().flat_map(|name| self.cgroup_named(&name).pids()).collect()
    }

    /// Creates the cgroup with this name if it is missing, and applies the limits.
    ///
    /// # Errors
    /// If a directory cannot be created or a limit cannot be set.
    pub fn create_cgroup(&self, name: &str, limits: &CgroupLimits) -> Result<Cgroup, CgroupError> {
        let cgroup = self.cgroup_named(name);
        for path in cgroup.v2_path.iter().chain(cgroup.v1_paths.iter().map(|(_, path)| path)) {
            create_cgroup_directory(path)?;
        }
        cgroup.apply_limits(limits)?;
        Ok(cgroup)
    }

    /// Creates the cgroup with this name in the v1 hierarchies only, without limits.
    ///
    /// # Errors
    /// If a directory cannot be created.
    pub fn create_in_v1_hierarchies(&self, name: &str) -> Result<Cgroup, CgroupError> {
        let cgroup = self.cgroup_named(name);
        cgroup.v1_directories().try_for_each(|path| create_cgroup_directory(path))?;
        Ok(cgroup)
    }

    /// Removes the empty cgroups whose names match.
    pub fn remove_empty_cgroups(&self, name_matches: impl Fn(&str) -> bool) {
        for root in self.roots() {
            let entries = fs::read_dir(root).into_iter().flatten().filter_map(Result::ok);
            let matching_entries =
                entries.filter(|entry| name_matches(&entry.file_name().to_string_lossy()));
            // Removal fails harmlessly for control files and for cgroups that have processes.
            matching_entries.for_each(|entry| drop(fs::remove_dir(entry.path())));
        }
    }

    /// The cgroup with this name, whether or not it exists. An assignment's cgroup is named after
    /// its allocation id and the index of its group in the gang, such as `57-0`.
    #[must_use]
    pub fn cgroup_named(&self, cgroup_name: &str) -> Cgroup {
        Cgroup {
            v2_path: self.v2_root.as_ref().map(|path| path.join(cgroup_name)),
            v1_paths: self
                .v1_roots
                .iter()
                .map(|(controller, path)| (controller.clone(), path.join(cgroup_name)))
                .collect(),
        }
    }
}

/// Creates a cgroup, and returns whether this process may move processes into it.
fn create_writable_cgroup(cgroup: &Path) -> bool {
    let exists = fs::create_dir_all(cgroup).is_ok();
    exists && fs::OpenOptions::new().write(true).open(cgroup.join("cgroup.procs")).is_ok()
}

/// Enables controllers for the cgroups of assignments, where permitted. Returns the enabled ones.
fn enable_controllers(mount_point: &Path, agent_root: &Path) -> Vec<String> {
    let enable = |path: &Path| {
        for controller in CONTROLLERS {
            let _ = fs::write(path.join("cgroup.subtree_control"), format!("+{controller}"));
        }
    };
    enable(mount_point);
    enable(agent_root);
    let subtree_control =
        fs::read_to_string(agent_root.join("cgroup.subtree_control")).unwrap_or_default();
    let enabled_names: Vec<&str> = subtree_control.split_whitespace().collect();
    let enabled_controllers = CONTROLLERS.iter().filter(|name| enabled_names.contains(*name));
    enabled_controllers.map(|name| (*name).to_string()).collect()
}

/// Copies the parent's CPUs and memory nodes to a v1 cpuset, and makes its children inherit them.
/// No process can enter a cpuset without CPUs.
fn init_cpuset(mount_point: &Path, agent_root: &Path) -> io::Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        fs::write(agent_root.join(file), fs::read_to_string(mount_point.join(file))?)?;
    }
    fs::write(agent_root.join("cgroup.clone_children"), "1")
}

/// The number after `name` on the first line that starts with `name`.
fn parse_field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
}

/// The sum of the numbers in all fields that start with `name`, such as `rbytes=10`.
fn sum_fields(text: &str, name: &str) -> u64 {
    let values = text.split_whitespace().filter_map(|word| word.strip_prefix(name));
    values.filter_map(|number| number.parse::<u64>().ok()).sum()
}

/// Moves this process into a cgroup.
pub fn enter(cgroup: &Path) -> Result<(), CgroupError> {
    let path = cgroup.join("cgroup.procs");
    // PID 0 stands for the writing process.
    fs::write(&path, "0").map_err(|source| CgroupError { path, operation: "enter", source })
}

fn create_cgroup_directory(path: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(path) {
        Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
            Err(CgroupError { path: path.into(), operation: "create", source })
        }
        _ => Ok(()),
    }
}

impl Cgroup {
    /// The v1 cgroup directories. The shim moves itself into these cgroups, because its children
    /// then inherit them at no cost, while moving each child would take milliseconds.
    pub fn v1_directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.v1_paths.iter().map(|(_, path)| path)
    }

    /// The v2 cgroup directory.
    pub fn v2_directory(&self) -> Option<&PathBuf> {
        self.v2_path.as_ref()
    }

    /// Renames this cgroup's v1 directories to those of `target`, which must not exist yet. This
    /// hands the cgroups of a standby shim to an assignment. A v2 cgroup cannot be renamed.
    ///
    /// # Errors
    /// If a rename fails. Earlier renames are not undone.
    pub fn rename_v1(&self, target: &Cgroup) -> Result<(), CgroupError> {
        self.v1_directories().zip(target.v1_directories()).try_for_each(|(old_path, new_path)| {
            let rename_error =
                |source| CgroupError { path: old_path.clone(), operation: "rename", source };
            fs::rename(old_path, new_path).map_err(rename_error)
        })
    }

    /// Moves this process into the v2 cgroup, unless its directory is among `already_entered`.
    ///
    /// # Errors
    /// If the cgroup cannot be entered.
    pub fn enter_v2(&self, already_entered: &[PathBuf]) -> Result<(), CgroupError> {
        self.v2_path
            .iter()
            .filter(|path| !already_entered.contains(path))
            .try_for_each(|path| enter(path))
    }

    /// Opens the v2 cgroup, so that processes can be started in it; `None` without cgroup v2.
    ///
    /// # Errors
    /// If the cgroup cannot be opened.
    pub fn open_v2(&self) -> Result<Option<CgroupHandle>, CgroupError> {
        let Some(path) = &self.v2_path else { return Ok(None) };
        let open_error =
            |path: PathBuf| move |source| CgroupError { path, operation: "open", source };
        let procs_path = path.join("cgroup.procs");
        let directory = Some(fs::File::open(path).map_err(open_error(path.clone()))?.into());
        let procs_file = fs::OpenOptions::new().write(true).open(&procs_path);
        Ok(Some(CgroupHandle {
            directory,
            procs_file: procs_file.map_err(open_error(procs_path))?.into(),
        }))
    }

    fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.v2_path.iter().chain(self.v1_paths.iter().map(|(_, path)| path))
    }

    /// The PIDs in the cgroup, except that of the calling process. Whether zombies are listed
    /// depends on the kernel.
    #[must_use]
    pub fn pids(&self) -> Vec<i32> {
        let Some(path) = self.directories().next() else { return Vec::new() };
        let text = crate::process::read_kernel_file(path.join("cgroup.procs")).unwrap_or_default();
        // The caller may be the shim, which is itself in the v1 cgroups.
        let own_pid = std::process::id() as i32;
        text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid != own_pid).collect()
    }

    /// Kills every process in the cgroup. Processes that are forked meanwhile may need another
    /// call.
    pub fn kill(&self) {
        self.kill_except(None);
    }

    /// Like [`Cgroup::kill`], but spares the shim, which shares the v1 cgroups of its ranks.
    pub fn kill_except(&self, shim_pid: Option<i32>) {
        let kill_result =
            self.v2_path.as_ref().map(|path| fs::write(path.join("cgroup.kill"), "1"));
        if !matches!(kill_result, Some(Ok(()))) {
            let mut pids = self.pids();
            pids.retain(|pid| Some(*pid) != shim_pid);
            crate::process::kill_all(&pids);
        }
    }

    /// Whether the cgroup belongs to any hierarchy; false on a node without cgroups, where its
    /// processes are found through `/proc`.
    pub fn has_any_hierarchy(&self) -> bool {
        self.directories().next().is_some()
    }

    /// The resource usage of the cgroup, as far as the kernel accounts for it. `pids` are the
    /// cgroup's processes. With cgroup v2, the CPU time includes processes that have exited.
    #[must_use]
    pub fn usage(&self, pids: &[i32]) -> CgroupUsage {
        let read = |path: Option<&PathBuf>, file: &str| fs::read_to_string(path?.join(file)).ok();
        let read_number =
            |path: Option<&PathBuf>, file: &str| read(path, file)?.trim().parse::<u64>().ok();
        let v2_dir = self.v2_path.as_ref();
        let v1_memory_dir = self.v1_directory("memory");
        let cgroup_cpu_us =
            read(v2_dir, "cpu.stat").and_then(|text| parse_field(&text, "usage_usec "));
        let io_stat = read(v2_dir, "io.stat");
        let disk_bytes = |name: &str| io_stat.as_deref().map(|text| sum_fields(text, name));
        CgroupUsage {
            cpu_us: cgroup_cpu_us
                .unwrap_or_else(|| pids.iter().map(|pid| crate::process::cpu_us(*pid)).sum()),
            memory_bytes: read_number(v2_dir, "memory.current")
                .or_else(|| read_number(v1_memory_dir, "memory.usage_in_bytes")),
            memory_peak_bytes: read_number(v2_dir, "memory.peak")
                .or_else(|| read_number(v1_memory_dir, "memory.max_usage_in_bytes")),
            read_bytes: disk_bytes("rbytes="),
            written_bytes: disk_bytes("wbytes="),
            process_count: u32::try_from(pids.len()).unwrap_or(u32::MAX),
        }
    }

    /// Removes the cgroup, and returns whether all its directories are gone. A directory that still
    /// has processes remains.
    pub fn remove(&self) -> bool {
        let mut is_all_removed = true;
        // Try every directory, even if an earlier one fails.
        for path in self.directories() {
            if fs::remove_dir(path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
                is_all_removed = false;
            }
        }
        is_all_removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_lists_the_features_in_use() {
        let v1_roots =
            vec![("memory".to_string(), PathBuf::from("/m")), ("pids".into(), "/p".into())];
        let cases = [
            (
                CgroupSupport::none(),
                "none: process groups and /proc; GPUs not isolated; no addresses blocked",
            ),
            (
                CgroupSupport {
                    v1_roots: v1_roots.clone(),
                    enforces_blocklist: true,
                    ..CgroupSupport::none()
                },
                "v1 (memory, pids); GPUs not isolated",
            ),
            (
                CgroupSupport {
                    v1_roots,
                    v2_root: Some("/c".into()),
                    has_device_bpf: true,
                    ..CgroupSupport::none()
                },
                "v1 (memory, pids), v2 for killing and tracking processes; no addresses blocked",
            ),
            (
                CgroupSupport {
                    v2_root: Some("/c".into()),
                    v2_controllers: vec!["memory".into()],
                    has_device_bpf: true,
                    enforces_blocklist: true,
                    ..CgroupSupport::none()
                },
                "v2 (memory)",
            ),
        ];
        for (support, text) in cases {
            assert_eq!(support.describe(), text);
        }
    }

    #[test]
    fn mounts_that_cannot_be_written_are_not_used() {
        let line = "30 24 0:26 / /nowhere/at/all rw shared:4 - cgroup2 cgroup2 rw\n";
        assert_eq!(
            CgroupSupport::from_mounts(&mountinfo::parse(line), "yard"),
            CgroupSupport::none()
        );
    }

    #[test]
    fn usage_is_read_from_the_control_files() {
        let directory = tempfile::tempdir().unwrap();
        let support =
            CgroupSupport { v2_root: Some(directory.path().into()), ..CgroupSupport::none() };
        let cgroup_dir = directory.path().join("57-0");
        fs::create_dir(&cgroup_dir).unwrap();
        let io_stat = "8:0 rbytes=10 wbytes=20 rios=1\n8:16 rbytes=5 wbytes=0 rios=1\n";
        let files = [
            ("cpu.stat", "usage_usec 1500\nuser_usec 1000\n"),
            ("memory.current", "4096\n"),
            ("memory.peak", "8192\n"),
            ("io.stat", io_stat),
            ("cgroup.procs", "1\n2\n"),
        ];
        for (file, text) in files {
            fs::write(cgroup_dir.join(file), text).unwrap();
        }
        let expected = CgroupUsage {
            cpu_us: 1_500,
            memory_bytes: Some(4_096),
            memory_peak_bytes: Some(8_192),
            read_bytes: Some(15),
            written_bytes: Some(20),
            process_count: 2,
        };
        let cgroup = support.cgroup_named("57-0");
        assert_eq!(cgroup.usage(&cgroup.pids()), expected);
        assert_eq!(CgroupSupport::none().cgroup_named("57-0").usage(&[]), CgroupUsage::default());
    }
}

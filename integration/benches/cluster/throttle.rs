//! Limits the CPU time of a process, with a cgroup of its own. This needs root.

use std::fs;
use std::path::{Path, PathBuf};

/// The mount point of the CPU controller of cgroup v1.
const V1_CPU_ROOT: &str = "/sys/fs/cgroup/cpu";
const V2_ROOT: &str = "/sys/fs/cgroup";
/// The kernel's default period, in which a cgroup may use its quota.
const PERIOD_US: u32 = 100_000;

/// A limit on one process. Dropping the value lifts the limit.
pub(crate) struct CpuThrottle {
    pid: u32,
    cgroup: PathBuf,
    original_cgroup: PathBuf,
}

impl CpuThrottle {
    /// Limits the process to this percentage of one core.
    pub(crate) fn apply(pid: u32, core_percent: u32) -> CpuThrottle {
        let is_v1 = Path::new(V1_CPU_ROOT).join("cpu.cfs_quota_us").exists();
        let root = Path::new(if is_v1 { V1_CPU_ROOT } else { V2_ROOT });
        let original_cgroup = root.join(cpu_cgroup_of(pid, is_v1));
        // In cgroup v2, a cgroup with processes cannot give a controller to its children.
        let parent = if is_v1 { &original_cgroup } else { root };
        let cgroup = parent.join(format!("yard-bench-{pid}"));
        fs::create_dir(&cgroup).expect("throttling needs root and a writable cgroup file system");
        let throttle = CpuThrottle { pid, cgroup, original_cgroup };
        let quota_file = throttle.cgroup.join(if is_v1 { "cpu.cfs_quota_us" } else { "cpu.max" });
        let quota_us = PERIOD_US * core_percent / 100;
        fs::write(quota_file, quota_us.to_string()).expect("the CPU controller is enabled");
        fs::write(throttle.cgroup.join("cgroup.procs"), pid.to_string()).expect("the process runs");
        throttle
    }
}

impl Drop for CpuThrottle {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = fs::write(self.original_cgroup.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.cgroup);
    }
}

/// The path of the cgroup that controls the CPU time of a process, relative to its hierarchy.
fn cpu_cgroup_of(pid: u32, is_v1: bool) -> String {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("the process runs");
    // The line of cgroup v2 has an empty list of controllers.
    let wanted_controller = if is_v1 { "cpu" } else { "" };
    let path = text.lines().find_map(|line| {
        let (_id, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        controllers.split(',').any(|controller| controller == wanted_controller).then_some(path)
    });
    path.expect("every process has a cgroup").trim_start_matches('/').to_string()
}

//! Writes a cgroup's resource limits, in the units of cgroup v1 or v2.

use super::{Cgroup, CgroupError, CpuList};
use std::fs;
use std::path::PathBuf;

/// The limits of one cgroup. A field that is `None` leaves the kernel's default in place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// The memory limit in bytes. Swap cannot be used to exceed it.
    pub memory_bytes: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids_max: Option<u32>,
    /// Thousandths of a CPU, applied as a weight relative to other cgroups.
    pub cpu_milli: Option<u64>,
    /// The hard limit on CPU use.
    pub cpu_limit: CpuLimit,
}

/// The kind of hard limit on a cgroup's CPU use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CpuLimit {
    /// No hard limit: only the weight applies, when cgroups compete.
    #[default]
    Unlimited,
    /// A CPU time quota of `cpu_milli`, on any CPUs.
    Quota,
    /// Pinned to these CPUs.
    Pinned(CpuList),
}

/// The period of the CPU quota, in microseconds; the kernel's default.
const QUOTA_PERIOD_US: u64 = 100_000;

impl Cgroup {
    /// This cgroup's directory in the hierarchy of a v1 controller.
    pub(super) fn v1_directory(&self, controller_name: &str) -> Option<&PathBuf> {
        self.v1_paths
            .iter()
            .find(|(controller, _)| controller == controller_name)
            .map(|(_, path)| path)
    }

    pub(super) fn apply_limits(&self, limits: &CgroupLimits) -> Result<(), CgroupError> {
        if let Some(bytes) = limits.memory_bytes {
            self.limit_memory(bytes)?;
        }
        if let Some(pids_max) = limits.pids_max {
            if let Some(path) = self.v2_file("pids.max") {
                write_control_file(path, pids_max)?;
            } else if let Some(directory) = self.v1_directory("pids") {
                // In cgroup v1, the shim counts toward the limit, so allow one more.
                write_control_file(directory.join("pids.max"), pids_max.saturating_add(1))?;
            }
        }
        if let Some(cpu_milli) = limits.cpu_milli {
            // One CPU maps to the default: a weight of 100 in v2, and 1,024 shares in v1. The
            // result is clamped to the range that the kernel accepts.
            if let Some(path) = self.v2_file("cpu.weight") {
                write_control_file(path, (cpu_milli / 10).clamp(1, 10_000))?;
            } else if let Some(directory) = self.v1_directory("cpu") {
                let shares = cpu_milli.saturating_mul(1_024) / 1_000;
                write_control_file(directory.join("cpu.shares"), shares.clamp(2, 262_144))?;
            }
        }
        match &limits.cpu_limit {
            CpuLimit::Unlimited => Ok(()),
            CpuLimit::Quota => self.set_cpu_quota(limits.cpu_milli.unwrap_or(0)),
            CpuLimit::Pinned(cpus) => self.pin_to_cpus(cpus),
        }
    }

    fn limit_memory(&self, bytes: u64) -> Result<(), CgroupError> {
        if let Some(path) = self.v2_file("memory.max") {
            write_control_file(path, bytes)?;
            // With swap, a job over its limit would keep running slowly, and slow down other jobs.
            self.v2_file("memory.swap.max").map_or(Ok(()), |path| write_control_file(path, 0))?;
            // Kill the whole cgroup on OOM. If only one process were killed, the other ranks would
            // hang, or report a misleading error.
            return self
                .v2_file("memory.oom.group")
                .map_or(Ok(()), |path| write_control_file(path, 1));
        }
        let Some(directory) = self.v1_directory("memory") else { return Ok(()) };
        write_control_file(directory.join("memory.limit_in_bytes"), bytes)?;
        let memory_and_swap = directory.join("memory.memsw.limit_in_bytes");
        // The file is missing on kernels without swap accounting.
        if memory_and_swap.exists() {
            write_control_file(memory_and_swap, bytes)?;
        }
        Ok(())
    }

    fn set_cpu_quota(&self, cpu_milli: u64) -> Result<(), CgroupError> {
        // The kernel accepts no quota below one millisecond.
        let quota_us = (cpu_milli.saturating_mul(QUOTA_PERIOD_US) / 1_000).max(1_000);
        if let Some(path) = self.v2_file("cpu.max") {
            return write_control_file(path, format!("{quota_us} {QUOTA_PERIOD_US}"));
        }
        let path = self.v1_directory("cpu").map(|directory| directory.join("cpu.cfs_quota_us"));
        match path.filter(|path| path.exists()) {
            Some(path) => write_control_file(path, quota_us),
            // The kernel does not support CPU quotas.
            None => Ok(()),
        }
    }

    fn pin_to_cpus(&self, cpus: &CpuList) -> Result<(), CgroupError> {
        let v1_file = self.v1_directory("cpuset").map(|directory| directory.join("cpuset.cpus"));
        match self.v2_file("cpuset.cpus").or(v1_file) {
            Some(path) => write_control_file(path, cpus),
            None => Ok(()),
        }
    }

    /// Makes an OOM kill affect one process instead of the whole cgroup, for a job that restarts
    /// killed processes itself.
    ///
    /// # Errors
    /// If the setting cannot be written.
    pub fn disable_oom_group(&self) -> Result<(), CgroupError> {
        self.v2_file("memory.oom.group").map_or(Ok(()), |path| write_control_file(path, 0))
    }

    /// Whether the cgroup supports `memory.oom.group`, which makes the OOM killer kill all its
    /// processes together.
    #[must_use]
    pub fn supports_oom_group(&self) -> bool {
        self.v2_file("memory.oom.group").is_some()
    }

    /// The path of a cgroup v2 control file; `None` if cgroup v2 is not used, or the file's
    /// controller is not enabled.
    fn v2_file(&self, name: &str) -> Option<PathBuf> {
        self.v2_path.as_ref().map(|directory| directory.join(name)).filter(|path| path.exists())
    }
}

fn write_control_file(path: PathBuf, value: impl ToString) -> Result<(), CgroupError> {
    match fs::write(&path, value.to_string()) {
        Ok(()) => Ok(()),
        Err(source) => Err(CgroupError { path, operation: "set the limit", source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::CgroupSupport;

    /// Applies limits to a fake cgroup with these control files. Returns a function that reads a
    /// control file by its name.
    fn apply_to_fake_cgroup(file_names: &[&str], limits: &CgroupLimits) -> impl Fn(&str) -> String {
        let root = tempfile::tempdir().unwrap();
        let cgroup = root.path().join("57-0");
        fs::create_dir(&cgroup).unwrap();
        for name in file_names {
            fs::write(cgroup.join(name), "").unwrap();
        }
        let support = CgroupSupport { v2_root: Some(root.path().into()), ..CgroupSupport::none() };
        support.create_cgroup("57-0", limits).unwrap();
        move |name| {
            let _keep_alive = &root;
            fs::read_to_string(cgroup.join(name)).unwrap()
        }
    }

    #[test]
    fn limits_are_written_in_cgroup_v2_units() {
        let limits = CgroupLimits {
            memory_bytes: Some(1 << 30),
            pids_max: Some(64),
            cpu_milli: Some(2_000),
            cpu_limit: CpuLimit::Pinned("4-5".parse().unwrap()),
        };
        let files = [
            "memory.max",
            "memory.swap.max",
            "memory.oom.group",
            "pids.max",
            "cpu.weight",
            "cpu.max",
            "cpuset.cpus",
        ];
        let read_control_file = apply_to_fake_cgroup(&files, &limits);
        assert_eq!(read_control_file("memory.max"), "1073741824");
        assert_eq!(
            (read_control_file("memory.swap.max"), read_control_file("memory.oom.group")),
            ("0".into(), "1".into())
        );
        assert_eq!(
            (read_control_file("pids.max"), read_control_file("cpu.weight")),
            ("64".into(), "200".into())
        );
        assert_eq!(
            (read_control_file("cpuset.cpus"), read_control_file("cpu.max")),
            ("4-5".into(), String::new())
        );
    }

    #[test]
    fn fractional_cpus_become_a_cpu_quota() {
        for (cpu_milli, expected) in
            [(500, "50000 100000"), (2_500, "250000 100000"), (1, "1000 100000")]
        {
            let limits = CgroupLimits {
                cpu_milli: Some(cpu_milli),
                cpu_limit: CpuLimit::Quota,
                ..CgroupLimits::default()
            };
            let read_control_file = apply_to_fake_cgroup(&["cpu.max", "cpuset.cpus"], &limits);
            assert_eq!(read_control_file("cpu.max"), expected);
        }
    }

    #[test]
    fn limits_without_a_controller_are_skipped() {
        let limits = CgroupLimits {
            memory_bytes: Some(1),
            pids_max: Some(1),
            cpu_milli: Some(1),
            cpu_limit: CpuLimit::Pinned("0".parse().unwrap()),
        };
        let read_control_file = apply_to_fake_cgroup(&["memory.max"], &limits);
        assert_eq!(read_control_file("memory.max"), "1");
    }
}

//! Creates the assignment's cgroup, computes the per-process limits that this node allows, and
//! restricts outgoing connections if the pool requires it.

use super::Step;
use crate::launch::{Sandbox, ShimInput};
use crate::limits::ASSIGNMENT_PIDS_MIN;
use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use yard_agent_base::cgroup::{Cgroup, CgroupLimits, CpuLimit};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::CPUS_FILE;
use yard_agent_sys::ProcessLimit;
use yard_core::launch::{self, LimitValue};

/// The open file limit of a job that requests `max`: more than any program needs, but low enough
/// for programs that close every possible descriptor before `exec`. Some systems allow 10^9.
const OPEN_FILES_MAX: u64 = 1 << 20;

pub(super) struct ApplyLimits;

impl Step for ApplyLimits {
    fn name(&self) -> &'static str {
        "limits"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.cgroup = create_assignment_cgroup(sandbox)?;
        sandbox.cgroup_handle = sandbox.cgroup.open_v2()?;
        let (limits, notes) = process_limits(&sandbox.launch.limits);
        sandbox.process_limits = limits;
        sandbox.notes.extend(notes);
        super::egress::isolate_loopback(sandbox).map_err(PrepareError::NetworkRestrictions)?;
        super::egress::restrict_egress(sandbox).map_err(PrepareError::NetworkRestrictions)
    }
}

fn create_assignment_cgroup(sandbox: &Sandbox) -> Result<Cgroup, PrepareError> {
    let ShimInput { assignment, settings, .. } = &sandbox.shim_input;
    let amounts = &assignment.amounts;
    let cpu_list = std::fs::read_to_string(sandbox.shim_dir.join(CPUS_FILE)).ok();
    let limits = CgroupLimits {
        memory_bytes: Some(amounts.memory_bytes).filter(|bytes| *bytes > 0),
        pids_max: match sandbox.launch.limits.pids {
            None => Some(default_pids_max()),
            Some(LimitValue::Max) => None,
            Some(LimitValue::Exactly(count)) => u32::try_from(count).ok(),
        },
        cpu_milli: Some(amounts.cpu_milli).filter(|cpu_milli| *cpu_milli > 0),
        cpu_limit: match cpu_list.and_then(|text| text.parse().ok()) {
            Some(cpus) => CpuLimit::Pinned(cpus),
            None if settings.enforces_cpu_limits && amounts.cpu_milli > 0 => CpuLimit::Quota,
            None => CpuLimit::Unlimited,
        },
    };
    let cgroup = settings.cgroups().create_cgroup(&sandbox.cgroup_name, &limits)?;
    // A worker of a batch scoring job restarts its killed processes itself. So the OOM killer must
    // kill single processes, not the whole cgroup.
    if sandbox.launch.worker.is_some() {
        cgroup.disable_oom_group()?;
    }
    if let Some(rule) = settings.gpu_device_files.device_rule(&assignment.gpus) {
        cgroup.apply_device_rule(&rule, settings.has_device_bpf)?;
    }
    Ok(cgroup)
}

/// The per-process limits, and a note to the user for each requested value that this node cannot
/// grant. A request for `max` never causes a note.
fn process_limits(requested_limits: &launch::ResourceLimits) -> (Vec<ProcessLimit>, Vec<String>) {
    // The kernel's maximum, which even root cannot exceed.
    let kernel_open_files_max = read_number("/proc/sys/fs/nr_open").unwrap_or(OPEN_FILES_MAX);
    let requests = [
        ("nofile", Resource::RLIMIT_NOFILE, libc::RLIMIT_NOFILE, Some(requested_limits.nofile)),
        ("memlock", Resource::RLIMIT_MEMLOCK, libc::RLIMIT_MEMLOCK, Some(requested_limits.memlock)),
        ("core", Resource::RLIMIT_CORE, libc::RLIMIT_CORE, Some(requested_limits.core)),
        ("stack", Resource::RLIMIT_STACK, libc::RLIMIT_STACK, requested_limits.stack),
    ];
    let mut limits = Vec::new();
    let mut notes = Vec::new();
    for (name, nix_resource, libc_resource, requested_limit) in requests {
        let Some(requested_limit) = requested_limit else { continue };
        let ceiling = if name == "nofile" { kernel_open_files_max } else { libc::RLIM_INFINITY };
        let value = match requested_limit {
            LimitValue::Max if name == "nofile" => ceiling.min(OPEN_FILES_MAX),
            LimitValue::Max => ceiling,
            LimitValue::Exactly(value) => value.min(ceiling),
        };
        if let LimitValue::Exactly(requested_value) = requested_limit {
            let (granted_value, reason) = match try_raise_hard_limit(nix_resource, value) {
                Err(hard_limit) => {
                    (hard_limit, "the agent lacks CAP_SYS_RESOURCE to raise its own limit")
                }
                Ok(()) => (value, "this is the kernel's maximum (fs.nr_open)"),
            };
            if granted_value < requested_value {
                let prefix =
                    format!("limits.{name}: {requested_value} was requested, but this node allows");
                notes.push(format!("{prefix} {granted_value}: {reason}"));
            }
        }
        limits.push(ProcessLimit { resource: libc_resource, value });
    }
    (limits, notes)
}

/// Raises the shim's hard limit to `value`, if it is lower. If the kernel refuses, the error is the
/// unchanged hard limit.
fn try_raise_hard_limit(resource: Resource, value: u64) -> Result<(), u64> {
    let Ok((soft_limit, hard_limit)) = getrlimit(resource) else { return Ok(()) };
    let has_failed = value > hard_limit && setrlimit(resource, soft_limit, value).is_err();
    if has_failed { Err(hard_limit) } else { Ok(()) }
}

/// The default limit on an assignment's processes and threads: half of the node's maximum, so that
/// a fork bomb leaves capacity for other jobs and the agent. It is at least `ASSIGNMENT_PIDS_MIN`.
fn default_pids_max() -> u32 {
    let sysctl_paths = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let node_pids_max = sysctl_paths.into_iter().filter_map(read_number).min().unwrap_or(0);
    u32::try_from(node_pids_max / 2).unwrap_or(u32::MAX).max(ASSIGNMENT_PIDS_MIN)
}

fn read_number(path: &str) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits_with_nofile(nofile: LimitValue) -> (Vec<ProcessLimit>, Vec<String>) {
        let memlock = LimitValue::Max;
        let core = LimitValue::Exactly(0);
        process_limits(&launch::ResourceLimits { nofile, memlock, core, stack: None, pids: None })
    }

    #[test]
    fn a_request_for_the_maximum_causes_no_note() {
        let (limits, notes) = limits_with_nofile(LimitValue::Max);
        assert_eq!(notes, Vec::<String>::new());
        let core_limit = limits.iter().find(|limit| limit.resource == libc::RLIMIT_CORE).unwrap();
        assert_eq!((limits.len(), core_limit.value), (3, 0));
        let files_limit =
            limits.iter().find(|limit| limit.resource == libc::RLIMIT_NOFILE).unwrap();
        assert!(files_limit.value <= 1 << 20, "{}", files_limit.value);
    }

    #[test]
    fn a_file_limit_above_the_kernel_maximum_causes_a_note() {
        let (_, notes) = limits_with_nofile(LimitValue::Exactly(4_000_000_000));
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].starts_with("limits.nofile: 4000000000 was requested"), "{notes:?}");
    }

    #[test]
    fn the_default_process_limit_is_at_most_half_of_the_node_maximum() {
        let node_pids_max = read_number("/proc/sys/kernel/pid_max").unwrap();
        assert!(
            u64::from(default_pids_max()) <= node_pids_max / 2
                || default_pids_max() == ASSIGNMENT_PIDS_MIN
        );
    }
}

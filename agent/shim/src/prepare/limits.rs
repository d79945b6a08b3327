//! Limits: the control group of all processes, and those of each, as far as this node allows them.

use super::Step;
use crate::launch::{Orders, Sandbox};
use crate::limits::ASSIGNMENT_PIDS_MIN;
use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use yard_agent_base::cgroup::{CpuBound, Group, GroupLimits};
use yard_agent_base::paths::tag;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::CPUS;
use yard_agent_sys::ProcessLimit;
use yard_core::launch::{self, Bound};

/// As many open files as are "as many as possible": more than any program has, and few enough for
/// those that close every number there is before they start another (some systems allow 10^9).
const FILES_MAX: u64 = 1 << 20;

pub(super) struct Limits;

impl Step for Limits {
    fn name(&self) -> &'static str {
        "limits"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.group = make_group(sandbox)?;
        sandbox.entrance = sandbox.group.open_v2()?;
        let (limits, notes) = of(&sandbox.launch.limits);
        sandbox.limits = limits;
        sandbox.notes.extend(notes);
        super::egress::restrict(sandbox).map_err(PrepareError::Egress)
    }
}

fn make_group(sandbox: &Sandbox) -> Result<Group, PrepareError> {
    let Orders { id, assignment, settings, .. } = &sandbox.orders;
    let amounts = &assignment.amounts;
    let own = std::fs::read_to_string(sandbox.home.join(CPUS)).ok();
    let limits = GroupLimits {
        memory_bytes: Some(amounts.memory_bytes).filter(|bytes| *bytes > 0),
        pids: match sandbox.launch.limits.pids {
            None => Some(pids()),
            Some(Bound::Max) => None,
            Some(Bound::At(count)) => u32::try_from(count).ok(),
        },
        cpu_milli: Some(amounts.cpu_milli).filter(|milli| *milli > 0),
        cpus: match own.and_then(|text| text.parse().ok()) {
            Some(cpus) => CpuBound::Own(cpus),
            None if settings.cpus_bound && amounts.cpu_milli > 0 => CpuBound::Time,
            None => CpuBound::Free,
        },
    };
    let group = settings.cgroups().group(&tag(*id), &limits)?;
    if sandbox.launch.worker.is_some() {
        group.kill_singly()?;
    }
    if let Some(rule) = settings.gpu_nodes.rule(&assignment.gpus) {
        group.allow_devices(&rule, settings.cgroup_programs)?;
    }
    Ok(group)
}

/// What each process gets, and for people, what it does not get of that which the job names. A
/// limit that is as high as possible is never too low.
fn of(asked: &launch::Limits) -> (Vec<ProcessLimit>, Vec<String>) {
    // What no process may exceed, whoever asks.
    let open_max = number("/proc/sys/fs/nr_open").unwrap_or(FILES_MAX);
    let all = [
        ("nofile", Resource::RLIMIT_NOFILE, libc::RLIMIT_NOFILE, Some(asked.nofile)),
        ("memlock", Resource::RLIMIT_MEMLOCK, libc::RLIMIT_MEMLOCK, Some(asked.memlock)),
        ("core", Resource::RLIMIT_CORE, libc::RLIMIT_CORE, Some(asked.core)),
        ("stack", Resource::RLIMIT_STACK, libc::RLIMIT_STACK, asked.stack),
    ];
    let (mut limits, mut notes) = (Vec::new(), Vec::new());
    for (name, kind, resource, wanted) in all {
        let Some(wanted) = wanted else { continue };
        let most = if name == "nofile" { open_max } else { libc::RLIM_INFINITY };
        let value = match wanted {
            Bound::Max if name == "nofile" => most.min(FILES_MAX),
            Bound::Max => most,
            Bound::At(value) => value.min(most),
        };
        if let Bound::At(asked) = wanted {
            let (got, why) = match allowed(kind, value) {
                Some(got) => (got, "the agent lacks CAP_SYS_RESOURCE to raise its own limit"),
                None => (value, "this is the kernel's maximum (fs.nr_open)"),
            };
            if got < asked {
                let told = format!("limits.{name}: {asked} was requested, but this node allows");
                notes.push(format!("{told} {got}: {why}"));
            }
        }
        limits.push(ProcessLimit { resource, value });
    }
    (limits, notes)
}

/// What is allowed instead of a value, if it is less: ours is raised first, since only that says
/// whether we may.
fn allowed(kind: Resource, value: u64) -> Option<u64> {
    let (soft, hard) = getrlimit(kind).ok()?;
    let is_short = value > hard && setrlimit(kind, soft, value).is_err();
    is_short.then_some(hard)
}

/// Processes and threads of an assignment whose job does not say: half of what the machine can
/// have, so that one that forks without end leaves room for the others, and for us.
fn pids() -> u32 {
    let machine = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let most = machine.into_iter().filter_map(number).min().unwrap_or(0);
    u32::try_from(most / 2).unwrap_or(u32::MAX).max(ASSIGNMENT_PIDS_MIN)
}

fn number(path: &str) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(nofile: Bound) -> (Vec<ProcessLimit>, Vec<String>) {
        let (memlock, core) = (Bound::Max, Bound::At(0));
        of(&launch::Limits { nofile, memlock, core, stack: None, pids: None })
    }

    #[test]
    fn what_is_as_high_as_possible_is_no_shortfall() {
        let (limits, notes) = limits(Bound::Max);
        assert_eq!(notes, Vec::<String>::new());
        let core = limits.iter().find(|limit| limit.resource == libc::RLIMIT_CORE).unwrap();
        assert_eq!((limits.len(), core.value), (3, 0));
        let files = limits.iter().find(|limit| limit.resource == libc::RLIMIT_NOFILE).unwrap();
        assert!(files.value <= 1 << 20, "{}", files.value);
    }

    #[test]
    fn more_files_than_the_kernel_has_is_a_shortfall() {
        let (_, notes) = limits(Bound::At(4_000_000_000));
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].starts_with("limits.nofile: 4000000000 was requested"), "{notes:?}");
    }

    #[test]
    fn a_job_leaves_room_for_the_others() {
        let most = number("/proc/sys/kernel/pid_max").unwrap();
        assert!(u64::from(pids()) <= most / 2 || pids() == ASSIGNMENT_PIDS_MIN);
    }
}

//! Detects the agent's capabilities, and the programs that provide them.
//!
//! The scheduler excludes a node only if it lacks a capability that the job *requires*; see
//! [`yard_core::command::capability`]. The other capabilities are informational: for example, a job
//! may bring its own `mpirun`.

use nix::unistd::geteuid;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::Builder;
use std::time::Duration;
use yard_agent_base::secret_files;
use yard_agent_data::packages;
use yard_agent_shim::prepare::can_create_job_mount_namespace;
use yard_agent_volumes::mounts::VOLUME_KINDS;
use yard_common::capability::ALWAYS_REPORTED;
use yard_common::limits::LABEL_BYTES_MAX;
use yard_common::spec::run::Launch;
use yard_core::command::{Capability, capability};
use yard_core::launch::LAUNCHERS;

/// The timeout for finding programs in `PATH`, whose directories may be on an unresponsive network
/// share.
const PROGRAM_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Each program's name, and its path if it was found.
type ProgramPaths = Vec<(&'static str, Option<String>)>;

/// The pending results of searches that timed out, by `PATH` value. No new search of that `PATH`
/// starts until the hung one finishes.
static HUNG_SEARCHES: Mutex<BTreeMap<String, Receiver<ProgramPaths>>> = Mutex::new(BTreeMap::new());

/// Whether jobs can get their own mount namespace. This does not change while the agent runs.
static CAN_MOUNT: LazyLock<bool> = LazyLock::new(can_create_job_mount_namespace);

/// Detects the built-in capabilities, the one for secrets, and those that depend on programs in
/// `job_search_path`, the `PATH` of jobs. Returns them together with `extra_capabilities`, sorted
/// by name. `shipped_uv` is the path of the uv that is next to `yard`, or will be.
pub(super) fn detect(
    job_search_path: &str,
    shipped_uv: Option<String>,
    extra_capabilities: Vec<Capability>,
) -> Box<[Capability]> {
    let built_in_capabilities = ALWAYS_REPORTED.into_iter().map(|name| Capability {
        name: name.into(),
        details: "".into(),
        unavailable_reason: None,
    });
    let program_paths = search_with_timeout(PROGRAM_SEARCH_TIMEOUT, job_search_path, find_programs)
        .unwrap_or_default();
    let launcher_capabilities = launcher_programs().filter_map(|(launch, program)| {
        let (_, program_path) = program_paths.iter().find(|(name, _)| *name == program)?;
        let missing_message = format!("{program} not found in job_path of agent.toml: install it");
        Some(Capability {
            name: format!("launch.{launch}").into(),
            unavailable_reason: program_path.is_none().then(|| missing_message.into()),
            details: program_path.clone().unwrap_or_default().into(),
        })
    });
    let package_capabilities = packages::capabilities(|name| {
        let (_, program_path) = program_paths.iter().find(|(program, _)| *program == name)?;
        program_path.clone().or(shipped_uv.clone().filter(|_| name == "uv"))
    });
    let mut capabilities: Vec<Capability> = launcher_capabilities
        .chain(built_in_capabilities)
        .chain(package_capabilities)
        .chain([secrets_capability()])
        .chain(extra_capabilities)
        .collect();
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    capabilities.into()
}

/// The capability of a gang's shims to reach each other. `port` is the port on which the agent
/// listens for other agents, or the reason why it does not listen. Port 0 means that no port is
/// needed, because all nodes are on this machine.
pub(super) fn gang_capability(port: &Result<u16, String>) -> Capability {
    let port_text = port.as_ref().ok().filter(|port| **port > 0).map(u16::to_string);
    let explain =
        |reason: &String| format!("the agent does not listen for other nodes: {reason}").into();
    Capability {
        name: capability::GANG_CONNECTIONS.into(),
        details: port_text.unwrap_or_default().into(),
        unavailable_reason: port.as_ref().err().map(explain),
    }
}

/// The capability to restrict which networks jobs can reach. `has_cgroup_bpf` is whether BPF
/// programs can be attached to cgroups.
pub(super) fn egress_capability(has_cgroup_bpf: bool) -> Capability {
    static CAN_LOAD_FILTER: LazyLock<bool> =
        LazyLock::new(|| yard_agent_sys::EgressFilter::new(&[]).is_ok());
    let unavailable_reason = (!(has_cgroup_bpf && *CAN_LOAD_FILTER))
        .then(|| "the agent needs root, cgroup v2 and BPF".into());
    Capability { name: capability::EGRESS.into(), details: "".into(), unavailable_reason }
}

/// The report that jobs can reach each other's loopback servers. An agent that is not root makes
/// none, since all its jobs have one account.
pub(super) fn missing_loopback_isolation(isolates_loopback: bool) -> Option<Capability> {
    (!isolates_loopback && geteuid().is_root()).then(|| Capability {
        name: capability::PRIVATE_LOOPBACK.into(),
        details: "".into(),
        unavailable_reason: Some("the agent needs cgroup v2, BPF and Linux 5.10".into()),
    })
}

/// The capability to create the Unix accounts that jobs need.
pub(super) fn accounts_capability() -> Capability {
    let name = yard_proto::CREATES_ACCOUNTS_CAPABILITY.into();
    Capability { name, details: "".into(), unavailable_reason: None }
}

/// The capability of having a directory that all nodes share. The directory is not accessed until a
/// job needs it.
pub(super) fn shared_dir_capability(directory: &Path) -> Capability {
    let path_text = directory.to_string_lossy();
    let name = capability::SHARED_DIRECTORY.into();
    if path_text.len() <= LABEL_BYTES_MAX {
        Capability { name, details: path_text.into(), unavailable_reason: None }
    } else {
        let reason = format!("shared_dir in agent.toml is longer than {LABEL_BYTES_MAX} bytes");
        Capability { name, details: "".into(), unavailable_reason: Some(reason.into()) }
    }
}

/// Returns a capability per volume kind, with the reason if the node cannot mount it. Each of
/// `custom_programs`, a name and a path, counts as a kind.
pub(super) fn mount_capabilities(
    custom_programs: &[(String, String)],
) -> impl Iterator<Item = Capability> {
    let node_wide_problem = if !geteuid().is_root() {
        Some("the agent must run as root to mount volumes")
    } else if !*CAN_MOUNT {
        Some("the agent is not permitted to mount: run it outside a container")
    } else {
        None
    };
    let detect_kind = move |kind: &str, find_program: &dyn Fn() -> Result<String, String>| {
        let program_result =
            node_wide_problem.map_or_else(find_program, |reason| Err(reason.into()));
        Capability {
            name: capability::for_mount_kind(kind),
            unavailable_reason: program_result.as_ref().err().map(|reason| reason.as_str().into()),
            details: program_result.unwrap_or_default().into(),
        }
    };
    let built_in_kinds =
        VOLUME_KINDS.iter().filter(|kind| kind.name != capability::CUSTOM_VOLUME_KIND);
    let built_in_kinds = built_in_kinds
        .map(move |kind| detect_kind(kind.name, &|| kind.find_read_write_mount_program()));
    let custom_kinds = custom_programs.iter().map(move |(name, path)| {
        let find_program = || {
            if Path::new(path).is_file() {
                Ok(path.clone())
            } else {
                Err(format!("{path} (volume_programs in agent.toml) does not exist"))
            }
        };
        detect_kind(&format!("{}.{name}", capability::CUSTOM_VOLUME_KIND), &find_program)
    });
    built_in_kinds.chain(custom_kinds)
}

/// The capability to give jobs secrets, which needs an in-memory file system.
fn secrets_capability() -> Capability {
    let unavailable_reason =
        (!secret_files::is_supported()).then(|| secret_files::NO_TMPFS_MESSAGE.into());
    Capability { name: capability::SECRETS.into(), details: "".into(), unavailable_reason }
}

/// The programs with which launchers start ranks, such as `mpirun`, each with the first launcher
/// that uses it.
fn launcher_programs() -> impl Iterator<Item = (Launch, &'static str)> {
    let launchers_by_program = LAUNCHERS.chunk_by(|launcher, next_launcher| {
        launcher.starter_program == next_launcher.starter_program
    });
    launchers_by_program
        .filter_map(|launchers| Some((launchers[0].launch, launchers[0].starter_program?)))
}

/// Searches a `PATH` value for the programs of launchers and package installers.
fn find_programs(search_path: &str) -> ProgramPaths {
    let find = |program: &str| {
        let paths = which::which_in_global(program, Some(search_path)).ok()?;
        let mut paths = paths.map(|path| path.display().to_string());
        paths.find(|path| path.starts_with('/') && path.len() <= LABEL_BYTES_MAX)
    };
    let programs =
        launcher_programs().map(|(_, program)| program).chain(packages::ENVIRONMENT_PROGRAMS);
    programs.map(|program| (program, find(program))).collect()
}

/// Runs `search` on a separate thread, because a hung search must block neither the agent's startup
/// nor its GPU checks. Returns `None` if the search times out, or if an earlier search of the same
/// `search_path` still hangs.
fn search_with_timeout(
    timeout: Duration,
    search_path: &str,
    search: fn(&str) -> ProgramPaths,
) -> Option<ProgramPaths> {
    let mut hung_searches = HUNG_SEARCHES.lock();
    if let Some(result_rx) = hung_searches.remove(search_path) {
        match result_rx.try_recv() {
            Ok(program_paths) => return Some(program_paths),
            Err(TryRecvError::Empty) => {
                hung_searches.insert(search_path.into(), result_rx);
                return None;
            }
            Err(TryRecvError::Disconnected) => {}
        }
    }
    let (result_tx, result_rx) = sync_channel(1);
    let owned_search_path = search_path.to_string();
    // The receiver may have been dropped.
    let run_search = move || drop(result_tx.send(search(&owned_search_path)));
    Builder::new().name("yard-programs".into()).spawn(run_search).ok()?;
    let program_paths = result_rx.recv_timeout(timeout).ok();
    if program_paths.is_none() {
        hung_searches.insert(search_path.into(), result_rx);
    }
    program_paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::command::check_capabilities;

    #[test]
    fn launcher_programs_are_reported_as_found_or_missing() {
        let tools_dir = tempfile::tempdir().unwrap();
        let job_search_path = format!("/nowhere:{}", tools_dir.path().display());
        let without_mpirun = detect(&job_search_path, None, Vec::new());
        assert!(without_mpirun.iter().any(|capability| {
            capability.unavailable_reason.as_ref().is_some_and(|reason| reason.contains("mpirun"))
        }));
        std::os::unix::fs::symlink("/bin/sh", tools_dir.path().join("mpirun")).unwrap();
        let with_mpirun = detect(&job_search_path, None, vec![gang_capability(&Ok(7_101))]);
        assert_eq!(check_capabilities(&with_mpirun, yard_core::feature::FEATURE_LEVEL_MIN), Ok(()));
        let is_built_in = |name: &str| ALWAYS_REPORTED.contains(&name);
        let built_in = with_mpirun.iter().filter(|capability| is_built_in(&capability.name));
        assert_eq!(built_in.count(), ALWAYS_REPORTED.len());
        let detected_capabilities =
            with_mpirun.iter().filter(|capability| !is_built_in(&capability.name));
        let names_and_details: Vec<_> = detected_capabilities
            .map(|capability| (&*capability.name, &*capability.details))
            .collect();
        let mpirun_path = tools_dir.path().join("mpirun").display().to_string();
        let expected = [
            ("gang", "7101"),
            ("launch.mpi", &mpirun_path),
            ("packages", ""),
            ("packages.conda", ""),
            ("packages.locked", ""),
            ("packages.options", ""),
            ("secrets", ""),
        ];
        assert_eq!(names_and_details, expected);
        let unavailable =
            with_mpirun.iter().filter(|capability| capability.unavailable_reason.is_some());
        let unavailable: Vec<_> = unavailable.map(|capability| &*capability.name).collect();
        assert_eq!(unavailable, ["packages", "packages.conda", "packages.locked"]);
    }

    #[test]
    fn a_hung_search_does_not_block_the_caller() {
        // Holding this lock blocks the search, as an unresponsive share would.
        static HUNG_SHARE: Mutex<()> = Mutex::new(());
        let blocking_guard = HUNG_SHARE.lock();
        let search = |_: &str| {
            drop(HUNG_SHARE.lock());
            vec![("mpirun", None)]
        };
        let try_search =
            |timeout_ms| search_with_timeout(Duration::from_millis(timeout_ms), "/a share", search);
        assert_eq!(
            [try_search(10), try_search(60_000)],
            [None, None],
            "the second call returns immediately, because the first search still hangs"
        );
        drop(blocking_guard);
        while try_search(10).is_none() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

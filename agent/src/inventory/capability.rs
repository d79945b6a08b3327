//! Detects the agent's capabilities, and the programs that provide them.
//!
//! A job is kept only from nodes that lack a capability that it *requires*; see
//! [`yard_core::command::capability`]. The others are informational: a job may bring its own
//! `mpirun`.

use nix::unistd::geteuid;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread::Builder;
use std::time::Duration;
use yard_agent_base::search_path::paths;
use yard_agent_base::secret_files;
use yard_agent_data::packages;
use yard_agent_shim::prepare::namespaces_are_possible;
use yard_agent_volumes::mounts::KINDS;
use yard_common::capability::{AGENT_FEATURES, Support};
use yard_common::limits::LABEL_BYTES_MAX;
use yard_common::spec::run::Launch;
use yard_core::command::{Capability, capability};
use yard_core::launch::LAUNCHERS;

/// The timeout of a program search. A `PATH` directory may be on an unresponsive share.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Each program's name, and its path if it was found.
type ProgramPaths = Vec<(&'static str, Option<String>)>;

/// Searches that timed out, by search path. No new search of that path starts until they finish.
static HUNG_SEARCHES: Mutex<BTreeMap<String, Receiver<ProgramPaths>>> = Mutex::new(BTreeMap::new());

/// Whether jobs can get their own mount namespace. This does not change while the agent runs.
static CAN_MOUNT: LazyLock<bool> = LazyLock::new(namespaces_are_possible);

/// Returns the detected capabilities and `others`, sorted by name. `path` is the `PATH` of jobs.
pub(super) fn detect(path: &str, others: Vec<Capability>) -> Box<[Capability]> {
    let built_in = AGENT_FEATURES.iter().filter(|feature| feature.support == Support::Always);
    let built_in = built_in.map(|feature| Capability {
        name: feature.name.into(),
        found: "".into(),
        lacks: None,
    });
    let program_paths = search_with_timeout(SEARCH_TIMEOUT, path, search).unwrap_or_default();
    let programs = launcher_programs().filter_map(|(launch, program)| {
        let (_, found) = program_paths.iter().find(|(name, _)| *name == program)?;
        let lacks = format!("{program} not found in job_path of agent.toml: install it");
        Some(Capability {
            name: format!("{}.{launch}", capability::LAUNCH).into(),
            lacks: found.is_none().then(|| lacks.into()),
            found: found.clone().unwrap_or_default().into(),
        })
    });
    let package_capabilities = packages::capabilities(|name| {
        let (_, found) = program_paths.iter().find(|(program, _)| *program == name)?;
        found.clone()
    });
    let others = package_capabilities.into_iter().chain([secrets()]).chain(others);
    let mut capabilities: Vec<Capability> = programs.chain(built_in).chain(others).collect();
    capabilities.sort_by(|a, b| a.name.cmp(&b.name));
    capabilities.into()
}

/// The capability of a gang's shims to reach each other through the agent's peer port. Port 0 means
/// that no port is needed, because all nodes are on this machine.
pub(super) fn gang(port: &Result<u16, String>) -> Capability {
    let found = port.as_ref().ok().filter(|port| **port > 0).map(u16::to_string);
    let lacks = |why: &String| format!("the agent does not listen for other nodes: {why}").into();
    Capability {
        name: capability::GANG.into(),
        found: found.unwrap_or_default().into(),
        lacks: port.as_ref().err().map(lacks),
    }
}

/// Whether the agent can restrict the networks of jobs.
pub(super) fn egress(has_cgroup_programs: bool) -> Capability {
    static FILTER_LOADS: LazyLock<bool> =
        LazyLock::new(|| yard_agent_sys::EgressFilter::new(&[]).is_ok());
    let lacks = (!(has_cgroup_programs && *FILTER_LOADS))
        .then(|| "the agent needs root, cgroup v2 and BPF".into());
    Capability { name: capability::EGRESS.into(), found: "".into(), lacks }
}

/// The capability of a directory that all nodes share. It is accessed only when a job needs it.
pub(super) fn shared(directory: &Path) -> Capability {
    let found = directory.to_string_lossy();
    let name = capability::SHARED.into();
    if found.len() <= LABEL_BYTES_MAX {
        Capability { name, found: found.into(), lacks: None }
    } else {
        let why = format!("shared_dir in agent.toml is longer than {LABEL_BYTES_MAX} bytes");
        Capability { name, found: "".into(), lacks: Some(why.into()) }
    }
}

/// Returns a capability per volume kind, with what is missing if the node cannot mount it. Each
/// custom mount program counts as a kind.
pub(super) fn mounts(programs: &[(String, String)]) -> impl Iterator<Item = Capability> {
    let lacks = if !geteuid().is_root() {
        Some("the agent must run as root to mount volumes")
    } else if !*CAN_MOUNT {
        Some("the agent is not permitted to mount: run it outside a container")
    } else {
        None
    };
    let detect_kind = move |kind: &str, find: &dyn Fn() -> Result<String, String>| {
        let found = lacks.map_or_else(find, |why| Err(why.into()));
        Capability {
            name: capability::of_mount(kind),
            lacks: found.as_ref().err().map(|why| why.as_str().into()),
            found: found.unwrap_or_default().into(),
        }
    };
    let built_in = KINDS.iter().filter(|kind| kind.name != capability::CUSTOM);
    let built_in = built_in.map(move |kind| detect_kind(kind.name, &|| kind.find()));
    built_in.chain(programs.iter().map(move |(name, path)| {
        detect_kind(&format!("{}.{name}", capability::CUSTOM), &|| {
            if Path::new(path).is_file() {
                Ok(path.clone())
            } else {
                Err(format!("{path} (volume_programs in agent.toml) does not exist"))
            }
        })
    }))
}

/// Whether the node has an in-memory file system for secrets.
fn secrets() -> Capability {
    let lacks = (!secret_files::is_supported()).then(|| secret_files::NO_TMPFS_MESSAGE.into());
    Capability { name: capability::SECRETS.into(), found: "".into(), lacks }
}

/// The programs that launchers start, each with the first launcher that uses it.
fn launcher_programs() -> impl Iterator<Item = (Launch, &'static str)> {
    let by_program = LAUNCHERS.chunk_by(|launcher, next| launcher.program == next.program);
    by_program.filter_map(|launchers| Some((launchers[0].launch, launchers[0].program?)))
}

fn search(path: &str) -> ProgramPaths {
    let is_usable =
        |candidate: &String| candidate.len() <= LABEL_BYTES_MAX && Path::new(candidate).is_file();
    let programs = launcher_programs().map(|(_, program)| program).chain(packages::PROGRAMS);
    programs.map(|program| (program, paths(program, path).into_iter().find(is_usable))).collect()
}

/// Runs `search` on a separate thread, and returns `None` if it times out. A hung search must delay
/// neither the agent's startup nor its GPU checks.
fn search_with_timeout(
    time_limit: Duration,
    path: &str,
    search: fn(&str) -> ProgramPaths,
) -> Option<ProgramPaths> {
    // No code panics while it holds the lock.
    let mut hung_searches = HUNG_SEARCHES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(result_rx) = hung_searches.remove(path) {
        match result_rx.try_recv() {
            Ok(found) => return Some(found),
            Err(TryRecvError::Empty) => {
                hung_searches.insert(path.into(), result_rx);
                return None;
            }
            Err(TryRecvError::Disconnected) => {}
        }
    }
    let (result_tx, result_rx) = sync_channel(1);
    let owned_path = path.to_string();
    // The receiver may have been dropped.
    let run = move || drop(result_tx.send(search(&owned_path)));
    Builder::new().name("yard-programs".into()).spawn(run).ok()?;
    let found = result_rx.recv_timeout(time_limit).ok();
    if found.is_none() {
        hung_searches.insert(path.into(), result_rx);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::command::check_capabilities;

    #[test]
    fn launcher_programs_are_reported_as_found_or_missing() {
        let tools = tempfile::tempdir().unwrap();
        let path = format!("/nowhere:{}", tools.path().display());
        let before = detect(&path, Vec::new());
        assert!(
            before
                .iter()
                .any(|entry| entry.lacks.as_ref().is_some_and(|why| why.contains("mpirun")))
        );
        std::fs::write(tools.path().join("mpirun"), "").unwrap();
        let after = detect(&path, vec![gang(&Ok(7_101))]);
        assert_eq!(check_capabilities(&after), Ok(()));
        let is_built_in = |name: &str| {
            AGENT_FEATURES
                .iter()
                .any(|feature| feature.name == name && feature.support == Support::Always)
        };
        assert!(after.iter().any(|entry| *entry.name == *capability::LAUNCH));
        let probed = after.iter().filter(|entry| !is_built_in(&entry.name));
        let reported: Vec<_> = probed.map(|entry| (&*entry.name, &*entry.found)).collect();
        let mpirun = tools.path().join("mpirun").display().to_string();
        let expected = [
            ("gang", "7101"),
            ("launch.mpi", &mpirun),
            ("packages", ""),
            ("packages.conda", ""),
            ("packages.locked", ""),
            ("packages.options", ""),
            ("secrets", ""),
        ];
        assert_eq!(reported, expected);
        let lacks = after.iter().filter(|entry| entry.lacks.is_some());
        let lacks: Vec<_> = lacks.map(|entry| &*entry.name).collect();
        assert_eq!(lacks, ["packages", "packages.conda", "packages.locked"]);
    }

    #[test]
    fn a_hung_search_does_not_block_the_caller() {
        static SHARE_LOCK: Mutex<()> = Mutex::new(());
        let blocking_guard = SHARE_LOCK.lock().unwrap();
        let search = |_: &str| {
            drop(SHARE_LOCK.lock());
            vec![("mpirun", None)]
        };
        let try_search =
            |time_limit| search_with_timeout(Duration::from_millis(time_limit), "/a share", search);
        assert_eq!(
            [try_search(10), try_search(60_000)],
            [None, None],
            "the second one does not even wait"
        );
        drop(blocking_guard);
        while try_search(10).is_none() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

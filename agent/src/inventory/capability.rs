//! What this agent can do for jobs, and the programs that it found for it.
//!
//! A job is only kept from nodes that lack what it *needs*, see [`yard_core::command::capability`].
//! The rest is for people: a job may bring an `mpirun` of its own.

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

/// How long a search may take. A directory of programs may be on a share that does not answer.
const SEARCH_MAX: Duration = Duration::from_secs(2);

/// Where programs of launchers are, if they are anywhere.
type ProgramPaths = Vec<(&'static str, Option<String>)>;

/// Searches that were left behind, by their directories. There is no second one meanwhile.
static HANGING: Mutex<BTreeMap<String, Receiver<ProgramPaths>>> = Mutex::new(BTreeMap::new());

/// Whether jobs can get mounts of their own. That stays as it is while the agent runs.
static MOUNTS: LazyLock<bool> = LazyLock::new(namespaces_are_possible);

/// Sorted by name, with `others`. `path`: directories in which jobs look for programs.
pub(super) fn detect(path: &str, others: Vec<Capability>) -> Box<[Capability]> {
    let own = AGENT_FEATURES.iter().filter(|one| one.support == Support::Always);
    let own = own.map(|one| Capability { name: one.name.into(), found: "".into(), lacks: None });
    let found = within(SEARCH_MAX, path, search).unwrap_or_default();
    let programs = starters().filter_map(|(launch, program)| {
        let (_, found) = found.iter().find(|(one, _)| *one == program)?;
        let lacks = format!("{program} not found in job_path of agent.toml: install it");
        Some(Capability {
            name: format!("{}.{launch}", capability::LAUNCH).into(),
            lacks: found.is_none().then(|| lacks.into()),
            found: found.clone().unwrap_or_default().into(),
        })
    });
    let of_packages = packages::capabilities(|name| {
        found.iter().find(|(one, _)| *one == name).and_then(|(_, found)| found.clone())
    });
    let others = of_packages.into_iter().chain([secrets()]).chain(others);
    let mut all: Vec<Capability> = programs.chain(own).chain(others).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all.into()
}

/// Whether the shims of a gang find each other: at a port of the agent, or with 0 without one, as
/// all nodes are on this machine.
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
    static LOADS: LazyLock<bool> = LazyLock::new(|| yard_agent_sys::EgressFilter::new(&[]).is_ok());
    let lacks = (!(has_cgroup_programs && *LOADS))
        .then(|| "the agent needs root, cgroup v2 and BPF".into());
    Capability { name: capability::EGRESS.into(), found: "".into(), lacks }
}

/// That of a directory which all nodes see. Whether it answers shows when a job wants it.
pub(super) fn shared(directory: &Path) -> Capability {
    let found = directory.to_string_lossy();
    let name = capability::SHARED.into();
    match found.len() <= LABEL_BYTES_MAX {
        true => Capability { name, found: found.into(), lacks: None },
        false => {
            let why = format!("shared_dir in agent.toml is longer than {LABEL_BYTES_MAX} bytes");
            Capability { name, found: "".into(), lacks: Some(why.into()) }
        }
    }
}

/// Kinds of volumes that this node can mount, and what it lacks for the others. Of custom ones,
/// each program is a kind.
pub(super) fn mounts(programs: &[(String, String)]) -> impl Iterator<Item = Capability> {
    let lacks = match () {
        () if !geteuid().is_root() => Some("the agent must run as root to mount volumes"),
        () if !*MOUNTS => Some("the agent is not permitted to mount: run it outside a container"),
        () => None,
    };
    let one = move |kind: &str, find: &dyn Fn() -> Result<String, String>| {
        let found = lacks.map_or_else(find, |why| Err(why.into()));
        Capability {
            name: capability::of_mount(kind),
            lacks: found.as_ref().err().map(|why| why.as_str().into()),
            found: found.unwrap_or_default().into(),
        }
    };
    let own = KINDS.iter().filter(|kind| kind.name != capability::CUSTOM);
    let own = own.map(move |kind| one(kind.name, &|| kind.find()));
    own.chain(programs.iter().map(move |(name, path)| {
        one(&format!("{}.{name}", capability::CUSTOM), &|| match Path::new(path).is_file() {
            true => Ok(path.clone()),
            false => Err(format!("{path} (volume_programs in agent.toml) does not exist")),
        })
    }))
}

/// Whether it has memory to keep secrets in.
fn secrets() -> Capability {
    let lacks = (!secret_files::is_possible()).then(|| secret_files::LACKS.into());
    Capability { name: capability::SECRETS.into(), found: "".into(), lacks }
}

/// Programs that launchers start, each with the first of the launchers that start it.
fn starters() -> impl Iterator<Item = (Launch, &'static str)> {
    let alike = LAUNCHERS.chunk_by(|one, next| one.program == next.program);
    alike.filter_map(|launchers| Some((launchers[0].launch, launchers[0].program?)))
}

fn search(path: &str) -> ProgramPaths {
    let fits = |at: &String| at.len() <= LABEL_BYTES_MAX && Path::new(at).is_file();
    let programs = starters().map(|(_, program)| program).chain(packages::PROGRAMS);
    programs.map(|program| (program, paths(program, path).into_iter().find(fits))).collect()
}

/// What a search finds, if it ends in time. Nobody waits for one that hangs: not the start of the
/// agent, and not its looks at GPUs.
fn within(time: Duration, path: &str, search: fn(&str) -> ProgramPaths) -> Option<ProgramPaths> {
    // Nothing panics while it is held.
    let mut hanging = HANGING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(answer) = hanging.remove(path) {
        match answer.try_recv() {
            Ok(found) => return Some(found),
            Err(TryRecvError::Empty) => {
                hanging.insert(path.into(), answer);
                return None;
            }
            Err(TryRecvError::Disconnected) => {}
        }
    }
    let (tell, answer) = sync_channel(1);
    let at = path.to_string();
    // Nobody may be there to hear it.
    let run = move || drop(tell.send(search(&at)));
    Builder::new().name("yard-programs".into()).spawn(run).ok()?;
    let found = answer.recv_timeout(time).ok();
    if found.is_none() {
        hanging.insert(path.into(), answer);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::command::check_capabilities;

    #[test]
    fn programs_of_launchers_are_named_or_missed() {
        let tools = tempfile::tempdir().unwrap();
        let path = format!("/nowhere:{}", tools.path().display());
        let before = detect(&path, Vec::new());
        assert!(
            before.iter().any(|one| one.lacks.as_ref().is_some_and(|why| why.contains("mpirun")))
        );
        std::fs::write(tools.path().join("mpirun"), "").unwrap();
        let after = detect(&path, vec![gang(&Ok(7_101))]);
        assert_eq!(check_capabilities(&after), Ok(()));
        let is_built_in = |name: &str| {
            AGENT_FEATURES.iter().any(|one| one.name == name && one.support == Support::Always)
        };
        assert!(after.iter().any(|one| *one.name == *capability::LAUNCH));
        let probed = after.iter().filter(|one| !is_built_in(&one.name));
        let told: Vec<_> = probed.map(|one| (&*one.name, &*one.found)).collect();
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
        assert_eq!(told, expected);
        let lacks = after.iter().filter(|one| one.lacks.is_some());
        let lacks: Vec<_> = lacks.map(|one| &*one.name).collect();
        assert_eq!(lacks, ["packages", "packages.conda", "packages.locked"]);
    }

    #[test]
    fn a_share_that_does_not_answer_holds_up_nobody() {
        static ANSWERS: Mutex<()> = Mutex::new(());
        let hangs = ANSWERS.lock().unwrap();
        let search = |_: &str| {
            drop(ANSWERS.lock());
            vec![("mpirun", None)]
        };
        let ask = |time| within(Duration::from_millis(time), "/a share", search);
        assert_eq!([ask(10), ask(60_000)], [None, None], "the second one does not even wait");
        drop(hangs);
        while ask(10).is_none() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

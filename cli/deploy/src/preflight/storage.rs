//! The directories in which a host's daemons store their data, and whether their disks are there.
//!
//! A daemon whose disk is missing appears never to have joined. These checks therefore come before
//! any comparison with the cluster, which would treat the host as new or as reinstalled.

use super::facts::FileSystem;
use super::{records, with_arguments};
use crate::Problem;
use crate::file::{ClusterFile, Role};
use crate::host::{HostState, directory_key};
use std::path::Path;
use yard_present::view::readiness::name_list;
use yard_runtime::ownership::{AGENT_MARKER_FILES, AGENT_TOP_LEVEL_NAMES};

/// The parent of the daemons' default directories.
const DEFAULT_PARENT: &str = "/var/lib/yard";

/// The facts about a directory that a daemon uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Storage {
    /// The path, as it is configured.
    pub(crate) path: String,
    /// The path without symbolic links.
    target: String,
    /// Whether the directory, or else its nearest existing parent, is empty.
    is_empty: bool,
    has_certificate: bool,
    /// Whether it holds the identity of a node whose join has finished.
    has_node: bool,
    /// The foreign paths under the names that a new agent would write to.
    taken_paths: Vec<String>,
    /// The file system on which the directory is, or would be created.
    pub(crate) file_system: Option<FileSystem>,
    /// The mount point of that file system.
    pub(crate) mount_point: String,
    /// A directory between the two at which a file system should be mounted, but is not.
    unmounted: Option<String>,
}

/// The data directory that a daemon has after the deployment: from the cluster file, or else its
/// current one.
pub(crate) fn data_directory(file: &ClusterFile, state: &HostState, role: Role) -> String {
    // The directory of a daemon that has joined cannot change.
    let is_new = state.membership(role).is_none();
    let planned = state.setting(file, role, directory_key(role)).filter(|_| is_new);
    planned.unwrap_or_else(|| state.installation.daemon(role).data_directory(role))
}

/// The commands that describe a host's directories. They must follow the script of its facts.
pub(crate) fn storage_script(file: &ClusterFile, state: &HostState) -> String {
    let directories = roles_with_data(state).map(|role| data_directory(file, state, role));
    let markers = AGENT_MARKER_FILES.join(" ");
    let script = format!(
        "agent_markers='{markers}' agent_names='{AGENT_TOP_LEVEL_NAMES}'\n{}",
        include_str!("storage.sh")
    );
    with_arguments(&script, directories.chain(keys_directory(file, state)))
}

/// Reads the output of [`storage_script`].
pub(super) fn parse(output: &str) -> Vec<Storage> {
    let mut directories: Vec<Storage> = Vec::new();
    for (key, value) in records(output) {
        if key == "storage" {
            directories.push(Storage { path: value, ..Storage::default() });
            continue;
        }
        let Some(storage) = directories.last_mut() else { continue };
        match key {
            "storage_target" => storage.target = value,
            "storage_empty" => storage.is_empty = true,
            "storage_certificate" => storage.has_certificate = true,
            "storage_node" => storage.has_node = true,
            "storage_taken" => storage.taken_paths.push(value),
            "storage_file_system" => storage.file_system = FileSystem::parse(&value),
            "storage_mount" => storage.mount_point = value,
            "storage_unmounted" => storage.unmounted = Some(value),
            _ => {}
        }
    }
    directories
}

/// Checks that no daemon would be installed in place of data that is missing, or over data that
/// exists.
pub(crate) fn check_storage(
    file: &ClusterFile,
    state: &HostState,
    directories: &[Storage],
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for role in roles_with_data(state) {
        let data_path = data_directory(file, state, role);
        let keys_path = keys_directory(file, state).filter(|_| role == Role::Coordinator);
        for storage in directories {
            let is_data = storage.path == data_path;
            if is_data || Some(&storage.path) == keys_path.as_ref() {
                let unmounted = check_mounted(state, role, storage);
                let is_new = is_data && state.membership(role).is_none();
                problems.extend(unmounted.or(check_new(state, role, storage).filter(|_| is_new)));
            }
        }
    }
    problems
}

/// The roles of a host. A daemon whose disk is missing counts even if the file omits it.
fn roles_with_data(state: &HostState) -> impl Iterator<Item = Role> {
    let has_data =
        |role: &Role| state.host.roles.contains(role) || state.installation.daemon(*role).has_unit;
    Role::ALL.into_iter().filter(has_data)
}

fn keys_directory(file: &ClusterFile, state: &HostState) -> Option<String> {
    let is_coordinator = roles_with_data(state).any(|role| role == Role::Coordinator);
    state.setting(file, Role::Coordinator, "keys").filter(|_| is_coordinator)
}

fn check_mounted(state: &HostState, role: Role, storage: &Storage) -> Option<Problem> {
    let mount_point = storage.unmounted.as_ref()?;
    let Storage { path, .. } = storage;
    let message = format!("{path} is below {mount_point}, whose file system is not mounted");
    Some(if state.membership(role).is_some() {
        let fix = "that file system would hide the data; stop the daemon, and move the data there";
        Problem::warning(state.display_name(), message, fix)
    } else {
        let fix = format!(
            "run `sudo mount {mount_point}` on the host; if the disk is gone for good, remove it \
             from /etc/fstab, or disable its mount unit"
        );
        Problem::error(state.display_name(), message, fix)
    })
}

/// Checks the data directory of a daemon that appears not to have joined.
fn check_new(state: &HostState, role: Role, storage: &Storage) -> Option<Problem> {
    let name = role.name();
    let Storage { path, .. } = storage;
    let daemon = state.installation.daemon(role);
    let key = directory_key(role);
    // Only the directory that the host's own configuration names was searched for a certificate.
    let was_searched = *path == daemon.data_directory(role);
    let has_joined = if role == Role::Agent { storage.has_node } else { storage.has_certificate };
    // A coordinator whose certificate was found is new because a restore replaces it.
    if has_joined && was_searched && daemon.certified_address.is_none() {
        let message = format!("the data in {path} has appeared during the checks");
        return Some(Problem::error(state.display_name(), message, "deploy again"));
    }
    if has_joined && !was_searched {
        let account = if role == Role::Coordinator { " and `user = \"yard\"`" } else { "" };
        let message = format!("{path} has the data of an earlier {name}, which is not configured");
        let fix = format!(
            "to keep it, write `{key} = \"{path}\"`{account} to /etc/yard/{name}.toml on the host; \
             to start empty, move the directory aside"
        );
        return Some(Problem::error(state.display_name(), message, fix));
    }
    if role == Role::Agent && !storage.taken_paths.is_empty() {
        let taken = name_list(&storage.taken_paths);
        let message = format!(
            "the agent cannot use {path}: it contains {taken}, which Trainyard did not create"
        );
        let fix = format!(
            "set `agent.config.directory` to a new directory, such as {}/yard; or move those files",
            path.trim_end_matches('/')
        );
        return Some(Problem::error(state.display_name(), message, fix));
    }
    // A disk that was mounted by hand is in no table. The only sign of it is an empty directory
    // on the root file system, where the installed daemon's data should be.
    let is_elsewhere = !Path::new(&storage.target).starts_with(DEFAULT_PARENT);
    let has_vanished = daemon.has_unit && was_searched && storage.is_empty;
    (has_vanished && is_elsewhere && storage.mount_point == "/").then(|| {
        let message = format!("its {name} is installed, but its data in {path} is missing");
        let fix = format!(
            "mount its disk; or, if the data is lost, run `sudo yard {name} uninstall --purge` on \
             the host"
        );
        Problem::error(state.display_name(), message, fix)
    })
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    /// Runs the script and the checks for a new node with this directory.
    fn check_new_node(directory: &Path) -> Vec<Problem> {
        let mut state = HostState::default();
        state.host.roles = [Role::Agent].into();
        state.installation.daemons[Role::Agent as usize].config_text =
            Some(format!("directory = '{}'", directory.display()));
        let file = ClusterFile::default();
        let script = format!("directory_facts() {{ :; }}\n{}", storage_script(&file, &state));
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        check_storage(&file, &state, &parse(&String::from_utf8(output.stdout).unwrap()))
    }

    #[test]
    fn a_new_agent_is_refused_only_if_foreign_files_have_its_names() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        for name in ["datasets/a", "logs", "cache/lost+found"] {
            fs::create_dir_all(data.join(name)).unwrap();
        }
        assert_eq!(check_new_node(data), []);

        fs::create_dir(data.join("logs/2026")).unwrap();
        fs::write(data.join("trash"), "").unwrap();
        let [problem] = &check_new_node(data)[..] else { panic!("expected one problem") };
        let taken = format!("contains {0}/logs, {0}/trash, which", data.display());
        assert!(problem.message.contains(&taken), "{problem:?}");
        assert!(problem.fix.contains("`agent.config.directory`"), "{problem:?}");

        // An agent has used the directory before.
        fs::write(data.join("store.spare"), "").unwrap();
        assert_eq!(check_new_node(data), []);
    }
}

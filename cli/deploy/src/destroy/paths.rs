//! The paths that `--destroy` deletes, and the program that deletes them on each host.
//!
//! **Invariant.** Only a supported version purges a host. An older one may empty the configured
//! directories, with all foreign files.

use crate::apply::file_path;
use crate::file::Role;
use crate::host::{self, HostState, PROGRAMS_DIR};
use crate::program::Program;
use crate::version::Version;
use crate::{Deployment, Error, shell};
use std::collections::BTreeMap;

/// For each host, the lines that list its paths. Changes nothing.
pub(super) fn list(deployment: &Deployment<'_>, hosts: &[usize]) -> Result<Vec<String>, Error> {
    deployment.on_hosts("list the files", hosts, |index| {
        let state = &deployment.states[index];
        let (mut text, mut script) = (String::new(), String::new());
        for role in roles_of(state) {
            text += &if has_safe_program(state) {
                deployment.change(index, &format!("list_daemon_files {}", role.name()))?
            } else {
                describe_from_settings(state, role)
            };
            script += &format!("list_service_files {}\n", role.name());
            script += &format!("list_existing {}\n", shell::join(copied_files(deployment, role)));
        }
        Ok(text + &deployment.change(index, &format!("{script}list_remaining_files"))?)
    })
}

/// Prints a text for each host. Hosts with the same text share it.
pub(super) fn print_by_host(deployment: &Deployment<'_>, hosts: &[usize], texts: &[String]) {
    let mut names_by_text: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (index, text) in hosts.iter().zip(texts).filter(|(_, text)| !text.is_empty()) {
        names_by_text.entry(text).or_default().push(deployment.states[*index].display_name());
    }
    for (text, names) in names_by_text {
        deployment.console.line(&format!("on {}:\n{}", names.join(", "), text.trim_end()));
    }
}

/// The files that the cluster file has copied to the hosts of a role.
pub(super) fn copied_files(deployment: &Deployment<'_>, role: Role) -> Vec<String> {
    let names =
        deployment.file.daemons.get(&role).into_iter().flat_map(|daemon| daemon.files.keys());
    names.map(|name| file_path(name)).collect()
}

/// The path of a program that can purge each host, by host index. Uploads one to the hosts whose
/// own program is too old. A host is left out if no such program exists for its architecture.
pub(super) fn provide_uninstallers(
    deployment: &Deployment<'_>,
    hosts: &[usize],
) -> Result<BTreeMap<usize, String>, Error> {
    let hosts = hosts.iter().filter(|index| roles_of(&deployment.states[**index]).next().is_some());
    let (current_hosts, old_hosts): (Vec<usize>, Vec<usize>) =
        hosts.partition(|index| has_safe_program(&deployment.states[**index]));
    let mut uninstallers: BTreeMap<usize, String> =
        current_hosts.into_iter().map(|index| (index, "yard".into())).collect();
    if old_hosts.is_empty() {
        return Ok(uninstallers);
    }
    // This program is no Linux build on macOS, and the file's programs may be gone by now.
    let paths = [&deployment.options.own_program].into_iter().chain(&deployment.file.programs);
    let programs: Vec<Program> =
        paths.filter_map(|path| Program::read(path, deployment.scratch_dir).ok()).collect();
    let architectures = deployment.on_hosts("read the architecture", &old_hosts, |index| {
        deployment.connections[index].query("uname -m")
    })?;
    let with_program = |(index, architecture): (usize, String)| {
        Some((index, programs.iter().find(|program| program.architecture == architecture.trim())?))
    };
    let uploads: BTreeMap<usize, &Program> =
        old_hosts.into_iter().zip(architectures).filter_map(with_program).collect();
    let versions = host::upload_programs(deployment, &uploads)?;
    for ((index, program), version) in uploads.into_iter().zip(versions) {
        if version.is_supported() {
            uninstallers.insert(index, format!("{PROGRAMS_DIR}/{}/yard", program.sha256));
        }
    }
    Ok(uninstallers)
}

fn roles_of(state: &HostState) -> impl Iterator<Item = Role> {
    Role::ALL.into_iter().filter(|role| state.installation.daemon(*role).exists())
}

fn has_safe_program(state: &HostState) -> bool {
    state
        .installation
        .program
        .as_ref()
        .and_then(|program| program.version)
        .is_some_and(Version::is_supported)
}

/// The lines for a daemon whose program cannot list its files.
fn describe_from_settings(state: &HostState, role: Role) -> String {
    let name = role.name();
    let daemon = state.installation.daemon(role);
    let directory = daemon.data_directory(role);
    let default_keys_dir = || format!("{}-keys", directory.trim_end_matches('/'));
    let keys_dir = (role == Role::Coordinator)
        .then(|| daemon.setting("keys").unwrap_or_else(default_keys_dir));
    let lines = [directory]
        .into_iter()
        .chain(keys_dir)
        .map(|directory| format!("  delete  Trainyard's files in {directory}, and no others\n"));
    lines.chain([format!("  delete  /etc/yard/{name}.toml\n")]).collect()
}

//! The internal command `yard package`, which `scripts/release` and the scripts of the `.deb` and
//! `.rpm` packages run.
//!
//! **Invariant.** The command never changes a daemon whose unit runs a program other than the
//! package's.

use super::layout::{self, Layout, PACKAGE_LINK_PATH};
use super::unit::{self, UnitPaths};
use super::{DEFAULT_COORDINATOR_USER, Daemon, provider, remove, systemd};
use crate::daemon;
use crate::purge::{self, SERVICE_LAYOUT, Target};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_cli::args::{InstallArgs, UninstallArgs, man_pages};
use yard_cli::failure::Failure;
use yard_cli::output::print_message;
use yard_runtime::files;
use yard_runtime::ownership::Removal;

/// A marker file that exists while the package is installed. It prevents an upgrade from enabling a
/// daemon that the administrator has uninstalled or disabled.
const CONFIGURED_MARKER_PATH: &str = "/var/lib/yard/package-configured";

/// With a unit's name, the file that lists what a purge of the removed package deletes. Each path
/// ends with a NUL. One with a trailing slash is a directory to remove only if it is empty.
const PURGE_LIST_PREFIX: &str = "/var/lib/yard/package-purge-";
const DAEMONS: [Daemon; 4] = [Daemon::Agent, Daemon::Coordinator, Daemon::Provider, Daemon::Portal];

/// Runs the command. `arguments` are those after `yard package`.
pub(crate) fn run(arguments: &[OsString], version: &'static str) -> Result<(), Failure> {
    match arguments {
        [action, directory] if action == "files" => write_files(Path::new(directory), version),
        [action] if action == "configure" => check_packaged_and_root().and_then(|()| configure()),
        [action] if action == "remove" => check_packaged_and_root().and_then(|()| remove_daemons()),
        _ => Err(Failure::usage(
            "usage: yard package files DIRECTORY | configure | remove",
            "only the scripts of the .deb and .rpm packages need this command",
        )),
    }
}

/// The units that `install` would write for the default settings.
pub(super) fn default_units() -> Result<Vec<(Daemon, String)>, Failure> {
    let paths = |config_path: &'static str, data_dir| UnitPaths {
        program: Layout::Package.program(),
        config_path: Path::new(config_path),
        data_dir,
        keys_dir: None,
    };
    // No file has an empty path, so these are the defaults even if this machine has settings.
    let agent = daemon::agent::load_options_or_defaults(Path::new(""))?;
    let coordinator = daemon::coordinator::load_options_or_defaults(Path::new(""))?;
    let agent_unit = unit::agent_unit(paths(daemon::agent::DEFAULT_CONFIG_PATH, &agent.data_dir));
    let coordinator_paths = UnitPaths {
        keys_dir: Some(&coordinator.keys_dir),
        ..paths(daemon::coordinator::DEFAULT_CONFIG_PATH, &coordinator.data_dir)
    };
    let port = coordinator.listen.port();
    let coordinator_unit =
        unit::coordinator_unit(coordinator_paths, DEFAULT_COORDINATOR_USER, port);
    let service_unit = |service: Daemon, config_path, data_dir: &'static str| {
        let unit_name = service.unit_name();
        let user = unit_name;
        // True only for a provider that is configured to run VMs on its own host, as with QEMU.
        let machines_are_local_processes = false;
        let paths = paths(config_path, Path::new(data_dir));
        (service, unit::service_unit(paths, unit_name, user, machines_are_local_processes))
    };
    Ok(vec![
        (Daemon::Agent, agent_unit),
        (Daemon::Coordinator, coordinator_unit),
        service_unit(
            Daemon::Provider,
            daemon::provider::DEFAULT_CONFIG_PATH,
            yard_provider::config::DEFAULT_DIRECTORY,
        ),
        service_unit(
            Daemon::Portal,
            daemon::portal::DEFAULT_CONFIG_PATH,
            yard_portal::config::DEFAULT_DIRECTORY,
        ),
    ])
}

/// Writes the units into `directory/units`, and the man pages into `directory/man`.
fn write_files(directory: &Path, version: &'static str) -> Result<(), Failure> {
    for (daemon, text) in default_units()? {
        write_file(&directory.join(format!("units/{}.service", daemon.unit_name())), &text)?;
    }
    for page in man_pages(version) {
        write_file(&directory.join("man").join(page.file_name), &page.text)?;
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<(), Failure> {
    let result = path.parent().map_or(Ok(()), fs::create_dir_all);
    let result = result.and_then(|()| fs::write(path, text));
    result.map_err(|error| super::plan::io_failure("write", path, &error))
}

fn check_packaged_and_root() -> Result<(), Failure> {
    match Layout::detect(Path::new("/")) {
        Layout::Package => super::check_privileges(Path::new("/")),
        Layout::Standalone => {
            Err(Failure::usage("this program is not that of an installed package", ""))
        }
    }
}

/// After the package's first installation, prepares the machine for `init` and `join`: installs and
/// enables the coordinator and the agent, but does not start them.
fn configure() -> Result<(), Failure> {
    if let Some(warning) = layout::shadowing_warning(Path::new("/")) {
        print_message(&warning);
    }
    DAEMONS
        .into_iter()
        .try_for_each(|daemon| remove::remove_file_if_exists(&purge_list(daemon)))?;
    let marker = Path::new(CONFIGURED_MARKER_PATH);
    if !marker.exists() {
        let args = InstallArgs { config: None, root: "/".into(), dry_run: false, start: false };
        // A unit in `/etc/systemd/system` overrides the package's: that daemon is already
        // installed, so leave it alone.
        let has_override_unit = |daemon: Daemon| daemon.unit_file().exists();
        if !has_override_unit(Daemon::Coordinator) {
            super::install_coordinator(&args, /* user */ None)?;
        }
        if !has_override_unit(Daemon::Agent) {
            super::install_agent(&args)?;
        }
        write_file(marker, "")?;
    }
    Ok(())
}

/// Before the package's removal, uninstalls its daemons and keeps their data. Changes nothing if
/// this host still runs jobs, or has VMs that its provider created locally.
fn remove_daemons() -> Result<(), Failure> {
    let provider_args = uninstall_args(Daemon::Provider);
    if let Some(args) = &provider_args {
        provider::check_no_machines(args)?;
    }
    // Uninstall the agent before the other daemons: that step fails if jobs are running, and such a
    // failure must leave every daemon installed.
    if let Some(args) = uninstall_args(Daemon::Agent) {
        remove::uninstall_agent(&args, /* force */ false)?;
    }
    if let Some(args) = provider_args {
        provider::uninstall_provider(&args)?;
    }
    if let Some(args) = uninstall_args(Daemon::Portal) {
        super::uninstall_portal(&args)?;
    }
    if let Some(args) = uninstall_args(Daemon::Coordinator) {
        remove::uninstall_coordinator(&args)?;
    }
    for daemon in DAEMONS {
        // A full disk must not prevent the removal.
        if let Err(failure) = write_purge_list(daemon) {
            let unit_name = daemon.unit_name();
            let cause = failure.diagnostic.message;
            print_message(&format!("warning: a purge will keep the data of {unit_name}: {cause}"));
        }
    }
    remove::remove_file_if_exists(Path::new(CONFIGURED_MARKER_PATH))
}

fn purge_list(daemon: Daemon) -> PathBuf {
    format!("{PURGE_LIST_PREFIX}{}", daemon.unit_name()).into()
}

/// Lists a daemon's files in its default directories, for the script that purges the package when
/// this program is gone. Only the `.deb` has such a script.
fn write_purge_list(daemon: Daemon) -> Result<(), Failure> {
    if std::env::var_os("DPKG_MAINTSCRIPT_NAME").is_none() {
        return Ok(());
    }
    let service_target = |directory: &str| Target::Directory(directory.into(), SERVICE_LAYOUT);
    let no_config = Path::new("");
    let targets = match daemon {
        Daemon::Agent => {
            vec![remove::agent_target(
                &daemon::agent::load_options_or_defaults(no_config)?.data_dir,
            )]
        }
        Daemon::Coordinator => {
            remove::coordinator_targets(&daemon::coordinator::load_options_or_defaults(no_config)?)
        }
        Daemon::Provider => vec![service_target(yard_provider::config::DEFAULT_DIRECTORY)],
        Daemon::Portal => {
            let config =
                daemon::portal::read_config(Path::new(daemon::portal::DEFAULT_CONFIG_PATH));
            let certificate_files = config.map_or(Vec::new(), |config| config.self_signed_files());
            let directory = service_target(yard_portal::config::DEFAULT_DIRECTORY);
            certificate_files.into_iter().map(Target::File).chain([directory]).collect()
        }
    };
    let mut list = Vec::new();
    let survey = purge::visit(&targets, &mut |path, removal| {
        list.extend(path.as_os_str().as_bytes());
        list.extend(if removal == Removal::EmptyDirectory { &b"/\0"[..] } else { b"\0" });
        Ok(())
    })?;
    // The portal's directory seems to have foreign files, as long as its certificate is there.
    if daemon == Daemon::Portal && survey.foreign.is_empty() {
        list.extend(format!("{}/\0", yard_portal::config::DEFAULT_DIRECTORY).as_bytes());
    }
    let result = files::write_durably(&purge_list(daemon), &list, files::PRIVATE_MODE);
    result.map_err(|error| Failure::local(&error, ""))
}

/// The arguments that uninstall a daemon. Returns `None` if the daemon is to be left alone: its
/// unit runs another program, or it has only the package's unit and is not in use.
fn uninstall_args(daemon: Daemon) -> Option<UninstallArgs> {
    let override_unit_text = fs::read_to_string(daemon.unit_file()).unwrap_or_default();
    let config = match unit_command(&override_unit_text) {
        Some(command) if command.program == PACKAGE_LINK_PATH => command.config_path,
        Some(_) => return None,
        // No unit overrides that of the package.
        None => {
            // Jobs may be running even if their agent is stopped and disabled.
            let is_in_use = daemon == Daemon::Agent
                || daemon.enable_link_path().is_symlink()
                || systemd::is_active(daemon.unit_name());
            if !is_in_use {
                return None;
            }
            // The package's unit uses the default configuration file.
            None
        }
    };
    Some(UninstallArgs { config, purge: false, dry_run: false, yes: true })
}

/// The command that a unit runs.
#[derive(Debug, PartialEq, Eq)]
struct UnitCommand<'a> {
    program: &'a str,
    config_path: Option<PathBuf>,
}

fn unit_command(unit: &str) -> Option<UnitCommand<'_>> {
    let mut arguments = unit.lines().find_map(|line| line.strip_prefix("ExecStart="))?.split(' ');
    let program = arguments.next()?;
    let config_path = arguments.skip_while(|argument| *argument != "--config").nth(1);
    Some(UnitCommand { program, config_path: config_path.map(PathBuf::from) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_packaged_unit_runs_the_packaged_program_with_its_own_configuration() {
        for (daemon, text) in default_units().unwrap() {
            let name = daemon.unit_name().trim_start_matches("yard-");
            let config_path = Some(format!("/etc/yard/{name}.toml").into());
            let expected = UnitCommand { program: "/usr/bin/yard", config_path };
            assert_eq!(unit_command(&text), Some(expected));
        }
        // A masked unit is empty.
        assert_eq!(unit_command(""), None);
    }
}

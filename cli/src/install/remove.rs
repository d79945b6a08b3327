//! Uninstalls an agent, a coordinator or a service.
//!
//! **Invariants.** Running jobs are killed only with `--force`. Data that cannot be re-created
//! (certificates, job logs and outputs, the Raft log) is deleted only with `--purge`.

use super::{Daemon, check_root, settings_in, systemd};
use crate::daemon::{agent, coordinator};
use std::path::Path;
use std::{fs, io};
use yard_cli::args::UninstallArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::input::confirm;
use yard_cli::output::say;

/// Removes an agent from this machine.
pub(crate) fn uninstall_agent(args: &UninstallArgs, force: bool) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let config_path = settings_in(Path::new("/"), args.config.as_ref(), agent::SETTINGS).target;
    let options = agent::options_at(&config_path)?;
    let directory = &options.directory;
    let busy_failure = |count: usize| {
        let message =
            format!("cannot uninstall the agent: {count} assignments are running on this node");
        let hint = "run yard node drain NAME --wait first, or kill them with --force";
        Failure::new(exit::REFUSED, message, hint)
    };
    let running_count = living(directory)?;
    if running_count > 0 && !force {
        return Err(busy_failure(running_count));
    }
    let node = yard_agent::join::joined(directory).ok().flatten();
    let unit_path = Daemon::Agent.unit_file();
    say(&format!("{} will be stopped and removed", unit_path.display()));
    if let Some(node) = &node {
        let name = &node.name;
        let cluster = node.cluster;
        say(&format!(
            "this machine is node {name} of cluster {cluster}; unless you plan to reinstall \
             it,"
        ));
        say(&format!("remove the node first: yard node drain {name}; yard node rm {name}"));
    }
    if running_count > 0 {
        say(&format!("{running_count} running assignments will be killed"));
    }
    tell_purge(args, &config_path, directory, "the node's certificate, and job logs and outputs");
    confirm("Continue?", args.yes)?;
    let was_active = systemd::is_active(Daemon::Agent.unit());
    disable(Daemon::Agent)?;
    // Count again: an assignment may have started before the agent stopped.
    let running_count = living(directory)?;
    if running_count > 0 && !force {
        if was_active {
            systemd::ask(&["enable", "--now", Daemon::Agent.unit()])?;
        }
        return Err(busy_failure(running_count));
    }
    let cgroups = options.all_cgroups(node.as_ref().map(|node| node.name.as_str()));
    if force {
        let result = yard_agent::kill_all(directory, &cgroups);
        result.map_err(|error| Failure::local(&error, "try again"))?;
    }
    yard_agent::kill_file_server(directory);
    // No assignment is running now, so the cgroups are empty.
    cgroups.remove();
    remove_unit(Daemon::Agent)?;
    remove_file(Path::new(super::LOGIN))?;
    purge(args, &config_path, directory)
}

/// Removes a coordinator from this machine.
pub(crate) fn uninstall_coordinator(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let config_path =
        settings_in(Path::new("/"), args.config.as_ref(), coordinator::SETTINGS).target;
    let options = coordinator::options_at(&config_path)?;
    let data_dir = &options.folder;
    let unit_path = Daemon::Coordinator.unit_file();
    say(&format!("{} will be stopped and removed", unit_path.display()));
    if let Ok(summary) = yard_coordinator::resident(data_dir)
        && let (Some(member), Some(cluster)) = (summary.member, summary.cluster)
    {
        say(&format!(
            "this machine is coordinator {member} of cluster {cluster}; unless you plan to"
        ));
        say(&format!(
            "reinstall it or delete the cluster, remove it first: yard cluster remove \
             {member}"
        ));
    }
    let keys = options.keys.display();
    let contents = format!(
        "the coordinator's certificate, Raft log, CA keys and secret encryption keys ({keys})"
    );
    tell_purge(args, &config_path, data_dir, &contents);
    confirm("Continue?", args.yes)?;
    disable(Daemon::Coordinator)?;
    remove_unit(Daemon::Coordinator)?;
    if args.purge && data_dir.exists() {
        let result = yard_coordinator::reset(data_dir, &options.keys);
        result.map_err(|error| {
            Failure::local(&error, "if you are sure, remove the directory manually")
        })?;
    }
    purge(args, &config_path, data_dir)
}

/// Removes a service from this machine. `consequence` describes the features that stop working.
pub(super) fn uninstall_service(
    args: &UninstallArgs,
    daemon: Daemon,
    config_path: &Path,
    directory: &Path,
    consequence: &str,
) -> Result<u8, Failure> {
    say(&format!("{} will be stopped and removed; {consequence}", daemon.unit_file().display()));
    tell_purge(args, config_path, directory, "the service's certificate");
    confirm("Continue?", args.yes)?;
    disable(daemon)?;
    remove_unit(daemon)?;
    purge(args, config_path, directory)
}

/// Prints whether the configuration and the data directory will be deleted or kept. `contents`
/// describes the important data in them.
fn tell_purge(args: &UninstallArgs, config_path: &Path, directory: &Path, contents: &str) {
    let config_path = config_path.display();
    let directory = directory.display();
    if args.purge {
        say(&format!(
            "{config_path} and {directory} will be deleted permanently, including {contents}"
        ))
    } else {
        say(&format!(
            "{config_path} and {directory} are kept; --purge deletes them, including {contents}"
        ))
    }
}

/// Deletes the data directory and the configuration if `--purge` is given, and reports success.
fn purge(args: &UninstallArgs, config_path: &Path, directory: &Path) -> Result<u8, Failure> {
    if args.purge {
        let result = yard_agent_base::tree::remove_data_directory(directory);
        result.map_err(|error| {
            Failure::local(&error, "fix the problem, and run the command again")
        })?;
        remove_file(config_path)?;
    }
    say(&format!("uninstalled; {} is kept, so remove it if nothing else needs it", super::PROGRAM));
    Ok(0)
}

fn living(directory: &Path) -> Result<usize, Failure> {
    yard_agent::count_alive(directory).map_err(|error| Failure::local(&error, ""))
}

fn disable(daemon: Daemon) -> Result<(), Failure> {
    // Without systemd, or without a unit, there is nothing to stop.
    if systemd::check().is_ok() && daemon.unit_file().exists() {
        systemd::ask(&["disable", "--now", daemon.unit()])
    } else {
        Ok(())
    }
}

fn remove_unit(daemon: Daemon) -> Result<(), Failure> {
    for path in [daemon.link(), daemon.unit_file()] {
        remove_file(&path)?;
    }
    match systemd::check() {
        Ok(()) => systemd::ask(&["daemon-reload"]),
        Err(_) => Ok(()),
    }
}

fn remove_file(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let message = format!("cannot remove {}: {error}", path.display());
            Err(Failure::local(&io::Error::other(message), "run the command as root"))
        }
        _ => Ok(()),
    }
}

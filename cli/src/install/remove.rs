//! The removal of an installed agent, coordinator or service.
//!
//! **Invariants.** What runs on a node is not ended unless that is asked for in so many words. What
//! cannot be made again (certificates, output of jobs, the log) goes only with `--purge`.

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
    let (settings, _) = settings_in(Path::new("/"), args.config.as_ref(), agent::SETTINGS);
    let options = agent::options_at(&settings)?;
    let directory = &options.directory;
    let refuse = |count: usize| {
        let message =
            format!("cannot uninstall the agent: {count} assignments are running on this node");
        let hint = "run yard node drain NAME --wait first, or kill them with --force";
        Failure::new(exit::REFUSED, message, hint)
    };
    let running = living(directory)?;
    if running > 0 && !force {
        return Err(refuse(running));
    }
    let node = yard_agent::join::joined(directory).ok().flatten();
    let unit = Daemon::Agent.unit_file();
    say(&format!("{} will be stopped and removed", unit.display()));
    if let Some(node) = &node {
        let name = &node.name;
        let cluster = node.cluster;
        say(&format!(
            "this machine is node {name} of cluster {cluster}; unless you plan to reinstall \
             it,"
        ));
        say(&format!("remove the node first: yard node drain {name}; yard node rm {name}"));
    }
    if running > 0 {
        say(&format!("{running} running assignments will be killed"));
    }
    tell_purge(args, &settings, directory, "the node's certificate, and job logs and outputs");
    confirm("Continue?", args.yes)?;
    let ran = systemd::is_active(Daemon::Agent.unit());
    disable(Daemon::Agent)?;
    // What was granted meanwhile has started before the agent ended.
    let running = living(directory)?;
    if running > 0 && !force {
        if ran {
            systemd::ask(&["enable", "--now", Daemon::Agent.unit()])?;
        }
        return Err(refuse(running));
    }
    let groups = options.all_cgroups(node.as_ref().map(|node| node.name.as_str()));
    if force {
        let cleared = yard_agent::kill_all(directory, &groups);
        cleared.map_err(|error| Failure::local(&error, "try again"))?;
    }
    yard_agent::kill_file_server(directory);
    // Nothing runs in them.
    groups.remove();
    remove_unit(Daemon::Agent)?;
    remove_file(Path::new(super::LOGIN))?;
    purge(args, &settings, directory)
}

/// Removes a coordinator from this machine.
pub(crate) fn uninstall_coordinator(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let (settings, _) = settings_in(Path::new("/"), args.config.as_ref(), coordinator::SETTINGS);
    let options = coordinator::options_at(&settings)?;
    let folder = &options.folder;
    let unit = Daemon::Coordinator.unit_file();
    say(&format!("{} will be stopped and removed", unit.display()));
    if let Ok(found) = yard_coordinator::resident(folder)
        && let (Some(member), Some(cluster)) = (found.member, found.cluster)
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
    let what = format!(
        "the coordinator's certificate, Raft log, CA keys and secret encryption keys ({keys})"
    );
    tell_purge(args, &settings, folder, &what);
    confirm("Continue?", args.yes)?;
    disable(Daemon::Coordinator)?;
    remove_unit(Daemon::Coordinator)?;
    if args.purge && folder.exists() {
        let reset = yard_coordinator::reset(folder, &options.keys);
        reset.map_err(|error| {
            Failure::local(&error, "if you are sure, remove the directory manually")
        })?;
    }
    purge(args, &settings, folder)
}

/// Removes a service from this machine. `note` says what stops working.
pub(super) fn uninstall_service(
    args: &UninstallArgs,
    daemon: Daemon,
    settings: &Path,
    directory: &Path,
    note: &str,
) -> Result<u8, Failure> {
    say(&format!("{} will be stopped and removed; {note}", daemon.unit_file().display()));
    tell_purge(args, settings, directory, "the service's certificate");
    confirm("Continue?", args.yes)?;
    disable(daemon)?;
    remove_unit(daemon)?;
    purge(args, settings, directory)
}

/// Says what goes for good, or what stays.
fn tell_purge(args: &UninstallArgs, settings: &Path, directory: &Path, what: &str) {
    let settings = settings.display();
    let directory = directory.display();
    if args.purge {
        say(&format!("{settings} and {directory} will be deleted permanently, including {what}"))
    } else {
        say(&format!("{settings} and {directory} are kept; --purge deletes them, including {what}"))
    }
}

fn purge(args: &UninstallArgs, settings: &Path, directory: &Path) -> Result<u8, Failure> {
    if args.purge {
        let removed = yard_agent_base::tree::remove_data_directory(directory);
        removed.map_err(|error| {
            Failure::local(&error, "fix the problem, and run the command again")
        })?;
        remove_file(settings)?;
    }
    say(&format!("uninstalled; {} is kept, so remove it if nothing else needs it", super::PROGRAM));
    Ok(0)
}

fn living(directory: &Path) -> Result<usize, Failure> {
    yard_agent::count_alive(directory).map_err(|error| Failure::local(&error, ""))
}

fn disable(daemon: Daemon) -> Result<(), Failure> {
    // Without a manager, or without a unit, there is nothing to stop.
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
    gone(path, fs::remove_file(path))
}

fn gone(path: &Path, removed: io::Result<()>) -> Result<(), Failure> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let text = format!("cannot remove {}: {error}", path.display());
            Err(Failure::local(&io::Error::other(text), "run the command as root"))
        }
        _ => Ok(()),
    }
}

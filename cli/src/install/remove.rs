//! Uninstalls an agent, a coordinator or a service.
//!
//! **Invariants.** Running jobs are killed only with `--force`. Data that cannot be re-created
//! (certificates, job logs and outputs, the Raft log) is deleted only with `--purge`, which lists
//! its paths first, and keeps foreign files.

use super::layout::Layout;
use super::{Daemon, bucket_socket, check_privileges, has_unit, install_paths, systemd};
use crate::daemon::{agent, coordinator};
use crate::purge::{self, Target};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::own_files;
use yard_cli::args::UninstallArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::input::confirm;
use yard_cli::output::{print_message, print_to_stdout};
use yard_coordinator::{DATA_DIR_LAYOUT, KEYS_DIR_LAYOUT, ResetError};

/// Removes an agent from this machine. With `force`, its running assignments are killed.
pub(crate) fn uninstall_agent(args: &UninstallArgs, force: bool) -> Result<u8, Failure> {
    let system_root = Path::new("/");
    check_privileges(system_root)?;
    let config_path = install_paths(system_root, args.config.as_ref(), agent::DEFAULT_CONFIG_PATH)
        .on_installed_machine;
    let options = agent::load_options_or_defaults(&config_path)?;
    let data_dir = &options.data_dir;
    let targets = [agent_target(data_dir), Target::File(config_path.clone())];
    if args.dry_run {
        return print_dry_run(&targets);
    }
    let node_busy_failure = |count: usize| {
        let message =
            format!("cannot uninstall the agent: {count} assignments are running on this node");
        let hint =
            "run yard node drain NAME --wait first, or kill them: yard agent uninstall --force";
        Failure::new(exit::FAILED, message, hint)
    };
    let running_count = count_running_assignments(data_dir)?;
    if running_count > 0 && !force {
        return Err(node_busy_failure(running_count));
    }
    let node = yard_agent::join::read_joined_node(data_dir).ok().flatten();
    print_message(&describe_unit_removal(Daemon::Agent));
    if let Some(node) = &node {
        let name = &node.name;
        let cluster = node.cluster;
        print_message(&format!(
            "this machine is node {name} of cluster {cluster}; unless you plan to reinstall \
             it,"
        ));
        print_message(&format!(
            "remove the node first: yard node drain {name}; yard node rm {name}"
        ));
    }
    if running_count > 0 {
        print_message(&format!("{running_count} running assignments will be killed"));
    }
    let contents = "the node's certificate, and job logs and outputs";
    print_data_deletion_summary(args, &config_path, data_dir, contents, &targets)?;
    confirm("Continue?", args.yes)?;
    let was_active = systemd::is_active(Daemon::Agent.unit_name());
    stop_and_disable(Daemon::Agent)?;
    // Count again: an assignment may have started before the agent stopped.
    let running_count = count_running_assignments(data_dir)?;
    if running_count > 0 && !force {
        if was_active {
            systemd::systemctl(&["enable", "--now", Daemon::Agent.unit_name()])?;
        }
        return Err(node_busy_failure(running_count));
    }
    let cgroups = options.detect_all_cgroups(node.as_ref().map(|node| node.name.as_str()));
    if force {
        let result = yard_agent::kill_all(data_dir, &cgroups);
        result.map_err(|error| Failure::local(&error, "try again"))?;
    }
    yard_agent::kill_file_server(data_dir);
    // No assignment is running now, so the cgroups are empty.
    cgroups.remove_agent_cgroups();
    remove_unit(Daemon::Agent)?;
    remove_file_if_exists(Path::new(super::LOGIND_CONFIG_PATH))?;
    purge_if_requested_and_report(args, &targets)
}

/// Removes a coordinator from this machine.
pub(crate) fn uninstall_coordinator(args: &UninstallArgs) -> Result<u8, Failure> {
    let system_root = Path::new("/");
    check_privileges(system_root)?;
    let config_path =
        install_paths(system_root, args.config.as_ref(), coordinator::DEFAULT_CONFIG_PATH)
            .on_installed_machine;
    let options = coordinator::load_options_or_defaults(&config_path)?;
    let data_dir = &options.data_dir;
    let mut targets = coordinator_targets(&options);
    targets.push(Target::File(config_path.clone()));
    if args.dry_run {
        return print_dry_run(&targets);
    }
    print_message(&describe_unit_removal(Daemon::Coordinator));
    if let Ok(summary) = yard_coordinator::inspect_data_dir(data_dir)
        && let (Some(coordinator_id), Some(cluster)) = (summary.member, summary.cluster)
    {
        print_message(&format!(
            "this machine is coordinator {coordinator_id} of cluster {cluster}; unless you plan to"
        ));
        print_message(&format!(
            "reinstall it or delete the cluster, remove it first: yard cluster remove \
             {coordinator_id}"
        ));
    }
    let keys_dir = options.keys_dir.display();
    let contents = format!(
        "the coordinator's certificate, Raft log, CA keys and secret encryption keys ({keys_dir})"
    );
    print_data_deletion_summary(args, &config_path, data_dir, &contents, &targets)?;
    confirm("Continue?", args.yes)?;
    stop_and_disable(Daemon::Coordinator)?;
    bucket_socket::remove()?;
    remove_unit(Daemon::Coordinator)?;
    if args.purge {
        // A reset checks that no coordinator runs, and deletes the keys and certificates first.
        match yard_coordinator::reset(data_dir, &options.keys_dir) {
            Ok(_) | Err(ResetError::NotFound(_) | ResetError::NotADataDir(_)) => {}
            Err(error) => return Err(Failure::local(&error, "then run the command again")),
        }
    }
    purge_if_requested_and_report(args, &targets)
}

/// The files of the agent with this data directory.
pub(super) fn agent_target(data_dir: &Path) -> Target {
    Target::Directory(data_dir.into(), own_files::layout_of(data_dir))
}

/// The keys and the data of a coordinator.
pub(crate) fn coordinator_targets(options: &yard_coordinator::Options) -> Vec<Target> {
    vec![
        Target::Directory(options.keys_dir.clone(), KEYS_DIR_LAYOUT),
        Target::Directory(options.data_dir.clone(), DATA_DIR_LAYOUT),
    ]
}

/// Removes a service from this machine. `consequence` describes the features that stop working.
/// `extra_files` are those that it has created in addition to the files of every service.
pub(super) fn uninstall_service(
    args: &UninstallArgs,
    daemon: Daemon,
    config_path: &Path,
    data_dir: &Path,
    extra_files: Vec<PathBuf>,
    consequence: &str,
) -> Result<u8, Failure> {
    let mut targets: Vec<Target> = extra_files.into_iter().map(Target::File).collect();
    targets.push(Target::Directory(data_dir.into(), purge::SERVICE_LAYOUT));
    targets.push(Target::File(config_path.into()));
    if args.dry_run {
        return print_dry_run(&targets);
    }
    print_message(&format!("{}; {consequence}", describe_unit_removal(daemon)));
    print_data_deletion_summary(
        args,
        config_path,
        data_dir,
        "the service's certificate",
        &targets,
    )?;
    confirm("Continue?", args.yes)?;
    stop_and_disable(daemon)?;
    remove_unit(daemon)?;
    purge_if_requested_and_report(args, &targets)
}

/// The message that says what will happen to a daemon's systemd unit. A unit that the OS package
/// has installed is only disabled, and any other is removed.
fn describe_unit_removal(daemon: Daemon) -> String {
    if has_unit(daemon.unit_name()) && !daemon.unit_file().exists() {
        format!("{} will be stopped and disabled", daemon.unit_name())
    } else {
        format!("{} will be stopped and removed", daemon.unit_file().display())
    }
}

/// Prints whether the configuration and the data directory will be deleted or kept. `contents`
/// describes the important data in them.
fn print_data_deletion_summary(
    args: &UninstallArgs,
    config_path: &Path,
    data_dir: &Path,
    contents: &str,
    targets: &[Target],
) -> Result<(), Failure> {
    let config_path = config_path.display();
    let data_dir = data_dir.display();
    if args.purge {
        print_message(&format!(
            "{config_path} and Trainyard's files in {data_dir} will be deleted permanently, \
             including {contents}:"
        ));
        purge::print(&purge::describe(targets)?);
    } else {
        print_message(&format!(
            "{config_path} and {data_dir} are kept; --purge deletes them, including {contents}"
        ));
    }
    Ok(())
}

fn print_dry_run(targets: &[Target]) -> Result<u8, Failure> {
    print_to_stdout(&purge::describe(targets)?)?;
    Ok(0)
}

/// Deletes the targets if `--purge` is given, and reports success. The kept paths go to stdout.
fn purge_if_requested_and_report(args: &UninstallArgs, targets: &[Target]) -> Result<u8, Failure> {
    if args.purge {
        print_to_stdout(&purge::delete(targets)?)?;
    }
    match Layout::detect(Path::new("/")) {
        Layout::Package => print_message("uninstalled"),
        layout @ Layout::Standalone => print_message(&format!(
            "uninstalled; {} is kept, so remove it if nothing else needs it",
            layout.program().display()
        )),
    }
    Ok(0)
}

fn count_running_assignments(data_dir: &Path) -> Result<usize, Failure> {
    yard_agent::count_live_shims(data_dir).map_err(|error| Failure::local(&error, ""))
}

fn stop_and_disable(daemon: Daemon) -> Result<(), Failure> {
    // Without systemd, or without a unit, there is nothing to stop.
    if systemd::check_running().is_ok() && has_unit(daemon.unit_name()) {
        systemd::systemctl(&["disable", "--now", daemon.unit_name()])
    } else {
        Ok(())
    }
}

fn remove_unit(daemon: Daemon) -> Result<(), Failure> {
    for path in [daemon.enable_link_path(), daemon.unit_file(), daemon.started_marker()] {
        remove_file_if_exists(&path)?;
    }
    match systemd::check_running() {
        Ok(()) => systemd::systemctl(&["daemon-reload"]),
        Err(_) => Ok(()),
    }
}

pub(super) fn remove_file_if_exists(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let message = format!("cannot remove {}: {error}", path.display());
            Err(Failure::local(&io::Error::other(message), "run the command as root"))
        }
        _ => Ok(()),
    }
}

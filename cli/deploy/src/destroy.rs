//! `yard deploy --destroy`: deletes the pools' VMs, and then removes the cluster from its hosts.
//!
//! **Invariant.** Without `--force`, nothing is uninstalled until each provider has confirmed that
//! it has no VM left. Once the daemons are gone, nothing would delete a remaining VM.

use crate::apply::{BACKUP_DIR, file_path};
use crate::cluster::{Admin, ClusterView};
use crate::file::Role;
use crate::host::HostState;
use crate::plan::membership;
use crate::{Deployment, Error, login, shell};
use yard_present::text::count;

/// The order in which daemons are uninstalled. Coordinators come last, so that the next run still
/// finds the cluster if this one is interrupted.
const UNINSTALL_ORDER: [Role; 4] = [Role::Agent, Role::Portal, Role::Provider, Role::Coordinator];
const FORCE_FIX: &str = "or pass --force, and delete the VMs with your cloud's tools";

pub(crate) fn destroy(deployment: &Deployment<'_>) -> Result<(), Error> {
    let Deployment { file, options, console, states, .. } = deployment;
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| states[*index].installation.has_anything());
    if hosts.is_empty() {
        console.line("the hosts have no cluster");
        return Ok(());
    }
    let view = deployment.read_cluster().map(|(_, view)| view);
    for line in describe_losses(states, view.as_ref()) {
        console.line(&line);
    }
    if options.is_dry_run {
        return Ok(());
    }
    let question = format!("Destroy the cluster on {}?", count(hosts.len() as u64, "host"));
    if !options.is_confirmed && !console.is_interactive {
        return Err(Error::failed("cannot confirm without a terminal", "add --yes"));
    }
    if !options.is_confirmed && !(console.confirm)(&question, &file.name) {
        let no_fix = "";
        return Err(Error::failed("nothing was changed", no_fix));
    }
    let coordinators = deployment.coordinator_hosts();
    // `begin_removal` below sets `is_being_destroyed`. If an interrupted run has set it, that run
    // was already past the deletion of the VMs, so skip that step.
    let is_resumed =
        coordinators.iter().any(|index| states[*index].installation.is_being_destroyed);
    if !coordinators.is_empty() && !is_resumed {
        match delete_vms(deployment, view.as_ref()) {
            Err(error) if options.is_forced => console.warn(&format!("{error}\nVMs may remain")),
            result => result?,
        }
    }
    deployment
        .on_hosts("begin the removal", &hosts, |index| deployment.change(index, "begin_removal"))?;
    if let Some(cluster_id) = membership::cluster_id(states) {
        login::log_out(deployment, cluster_id);
    }
    uninstall(deployment, &hosts)?;
    console.line("the cluster is destroyed");
    console
        .note(&format!("Unix accounts, a bucket's objects and backups in {BACKUP_DIR} are kept"));
    Ok(())
}

/// The lines to print before the confirmation: which data is deleted, and which hosts are skipped.
fn describe_losses(states: &[HostState], view: Option<&ClusterView>) -> Vec<String> {
    let mut lines = vec!["This deletes all jobs, logs, outputs, checkpoints and secrets.".into()];
    let Some(view) = view else { return lines };
    let managed_count = view.nodes.iter().filter(|node| view.is_managed(node)).count();
    let jobs = count(view.status.unfinished_job_count, "unfinished job");
    lines.push(format!(
        "The cluster has {jobs}, and {} in pools.",
        count(managed_count as u64, "VM")
    ));
    let unlisted =
        [membership::unlisted_coordinators(states, view), membership::unlisted_nodes(states, view)];
    if !unlisted.concat().is_empty() {
        let names = unlisted.concat().join(", ");
        lines.push(format!("These are not in the file, and are not uninstalled: {names}."));
    }
    lines
}

fn delete_vms(deployment: &Deployment<'_>, view: Option<&ClusterView>) -> Result<(), Error> {
    let has_provider = |view: &ClusterView| {
        view.services.iter().any(|service| service.service_kind.eq_ignore_ascii_case("provider"))
    };
    if view.is_some_and(|view| !has_provider(view)) {
        return Ok(());
    }
    deployment.console.step("deleting the VMs of all pools");
    // Deleting VMs needs the coordinators and the provider, so start those that are stopped. A
    // failure to start is ignored here, because the calls below report the missing daemon.
    for role in [Role::Coordinator, Role::Provider] {
        for (index, state) in deployment.states.iter().enumerate() {
            let daemon = state.installation.daemon(role);
            if daemon.membership.is_some() && daemon.running_sha256.is_none() {
                let _ = deployment.change(index, &format!("restart_daemon {}", role.name()));
            }
        }
    }
    let cluster = deployment.wait_for_cluster(&deployment.coordinator_hosts());
    let (admin_host, view) = cluster.map_err(|error| {
        Error::failed(format!("cannot check for VMs: {error}"), format!("repair it; {FORCE_FIX}"))
    })?;
    if !has_provider(&view) {
        return Ok(());
    }
    let admin = Admin::new(&deployment.connections[admin_host]);
    // Stopping the pools deletes their VMs.
    let result = admin.query("yard pool stop --all --force --yes >&2");
    result.map(drop).map_err(|report| {
        let message = format!("cannot confirm that all VMs are deleted:\n{report}");
        Error::failed(message, format!("fix that, and run the command again; {FORCE_FIX}"))
    })
}

fn uninstall(deployment: &Deployment<'_>, hosts: &[usize]) -> Result<(), Error> {
    for role in UNINSTALL_ORDER {
        let name = role.name();
        let has_role = |index: &usize| deployment.states[*index].installation.daemon(role).exists();
        let role_hosts: Vec<usize> = hosts.iter().copied().filter(has_role).collect();
        if !role_hosts.is_empty() {
            deployment.console.step(&format!("removing {}", count(role_hosts.len() as u64, name)));
        }
        deployment.on_hosts(&format!("remove the {name}"), &role_hosts, |index| {
            let file_names = deployment
                .file
                .daemons
                .get(&role)
                .into_iter()
                .flat_map(|daemon| daemon.files.keys());
            let paths = shell::join(file_names.map(|file_name| file_path(file_name)));
            deployment.change(index, &format!("uninstall_daemon {name} {paths}"))
        })?;
    }
    let results = deployment.on_hosts("remove the program", hosts, |index| {
        deployment.change(index, "remove_metadata_rule\nremove_remaining_files")
    });
    results.map(drop)
}

//! `yard deploy --destroy`: deletes the pools' VMs, and then removes the cluster from its hosts.
//!
//! **Invariant.** Without `--force`, nothing is uninstalled until each provider has confirmed that
//! it has no VM left. Once the daemons are gone, nothing would delete a remaining VM. The user's
//! logins are removed only together with the whole cluster.

mod paths;
mod scope;

use crate::apply::BACKUP_DIR;
use crate::cluster::{Admin, ClusterView};
use crate::file::Role;
use crate::plan::membership;
use crate::{Deployment, Error, login, shell};
use scope::Scope;
use std::collections::BTreeMap;
use yard_present::text::count;

/// The order in which daemons are uninstalled. Coordinators come last, so that the next run still
/// finds the cluster if this one is interrupted.
const UNINSTALL_ORDER: [Role; 4] = [Role::Agent, Role::Portal, Role::Provider, Role::Coordinator];
const FORCE_FIX: &str = "or pass --force, and delete the VMs with your cloud's tools";

pub(crate) fn destroy(deployment: &Deployment<'_>) -> Result<(), Error> {
    let Deployment { options, console, states, .. } = deployment;
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| states[*index].installation.has_anything());
    if hosts.is_empty() {
        console.line("the hosts have no cluster");
        return Ok(());
    }
    let mut view = deployment.read_cluster().map(|(_, view)| view);
    let scope = Scope::of(states, view.as_ref());
    scope.describe_losses().iter().for_each(|line| console.line(line));
    if let Some(view) = view.as_ref().filter(|_| scope.would_strand_vms(states)) {
        console.line(&describe_activity(view));
    }
    paths::print_by_host(deployment, &hosts, &paths::list(deployment, &hosts)?);
    let kept = format!(
        "Unix accounts, a bucket's objects, the backups in {BACKUP_DIR} and your backup key are \
         kept"
    );
    console.note(&kept);
    if options.is_dry_run {
        return Ok(());
    }
    let action =
        if scope == Scope::Whole { "Destroy the cluster on" } else { "Remove Trainyard from" };
    let question = format!("{action} {}?", count(hosts.len() as u64, "host"));
    deployment.confirm(&question)?;
    let uninstallers = paths::provide_uninstallers(deployment, &hosts)?;
    let coordinators = deployment.coordinator_hosts();
    // `begin_removal` below sets `is_being_destroyed`. If an interrupted run has set it, that run
    // was already past the deletion of the VMs, so skip that step.
    let is_resumed =
        coordinators.iter().any(|index| states[*index].installation.is_being_destroyed);
    if scope.would_strand_vms(states) && !is_resumed {
        match delete_vms(deployment, &mut view) {
            Err(error) if options.is_forced => console.warn(&format!("{error}\nVMs may remain")),
            result => result?,
        }
    }
    deployment
        .on_hosts("begin the removal", &hosts, |index| deployment.change(index, "begin_removal"))?;
    let scope = Scope::of(states, view.as_ref());
    if let Some(cluster_id) = membership::cluster_id(states).filter(|_| scope == Scope::Whole) {
        login::log_out(deployment, cluster_id);
    }
    uninstall(deployment, &hosts, &uninstallers)?;
    console.note(&kept);
    let names: Vec<&str> = hosts.iter().map(|index| states[*index].display_name()).collect();
    scope.describe_result(&names.join(", ")).iter().for_each(|line| console.line(line));
    Ok(())
}

fn describe_activity(view: &ClusterView) -> String {
    let managed_count = view.nodes.iter().filter(|node| view.is_managed(node)).count();
    let jobs = count(view.status.unfinished_job_count, "unfinished job");
    format!("The cluster has {jobs}, and {} in pools.", count(managed_count as u64, "VM"))
}

/// Deletes the VMs of all pools. Sets `known_view` once the cluster responds.
fn delete_vms(
    deployment: &Deployment<'_>,
    known_view: &mut Option<ClusterView>,
) -> Result<(), Error> {
    let has_provider = |view: &ClusterView| {
        view.services.iter().any(|service| service.service_kind.eq_ignore_ascii_case("provider"))
    };
    if known_view.as_ref().is_some_and(|view| !has_provider(view)) {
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
    let view = known_view.insert(view);
    let states = &deployment.states;
    if !has_provider(view) || !Scope::of(states, Some(view)).would_strand_vms(states) {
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

/// Uninstalls the daemons, and prints the paths that were kept.
fn uninstall(
    deployment: &Deployment<'_>,
    hosts: &[usize],
    uninstallers: &BTreeMap<usize, String>,
) -> Result<(), Error> {
    let mut kept_by_host: BTreeMap<usize, String> = BTreeMap::new();
    for role in UNINSTALL_ORDER {
        let name = role.name();
        let has_role = |index: &usize| deployment.states[*index].installation.daemon(role).exists();
        let role_hosts: Vec<usize> = hosts.iter().copied().filter(has_role).collect();
        if !role_hosts.is_empty() {
            deployment.console.step(&format!("removing {}", count(role_hosts.len() as u64, name)));
        }
        let copied_files = shell::join(paths::copied_files(deployment, role));
        let outputs = deployment.on_hosts(&format!("remove the {name}"), &role_hosts, |index| {
            let uninstaller = shell::quote(uninstallers.get(&index).map_or("", String::as_str));
            deployment
                .change(index, &format!("uninstall_daemon {name} {uninstaller} {copied_files}"))
        })?;
        for (index, output) in role_hosts.into_iter().zip(outputs) {
            kept_by_host.entry(index).or_default().push_str(&output);
        }
    }
    deployment.on_hosts("remove the program", hosts, |index| {
        deployment.change(index, "remove_metadata_rule\nremove_remaining_files")
    })?;
    let (hosts, texts): (Vec<usize>, Vec<String>) = kept_by_host.into_iter().unzip();
    paths::print_by_host(deployment, &hosts, &texts);
    Ok(())
}

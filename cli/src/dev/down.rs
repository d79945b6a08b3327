//! Stops and removes a development cluster.

use super::layout::Layout;
use super::{CONTEXT_NAME, process, providers};
use crate::purge;
use futures_util::future::try_join_all;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use yard_agent_base::cgroup::CgroupSupport;
use yard_cli::failure::Failure;
use yard_cli::output::print_message;
use yard_runtime::files::DirectoryLock;
use yard_sdk::context::{Contexts, Environment};

/// How long a process may take to exit after each signal.
const EXIT_TIMEOUT_PER_SIGNAL: Duration = Duration::from_secs(10);

/// Stops every process: first providers and their machines, then agents and their jobs, and last
/// the coordinators.
pub(super) async fn stop(layout: &Layout) -> Result<(), Failure> {
    let machine_count = providers::stop(layout, EXIT_TIMEOUT_PER_SIGNAL).await?;
    if machine_count > 0 {
        let noun = if machine_count == 1 { "machine" } else { "machines" };
        print_message(&format!("stopped {machine_count} {noun} of managed pools"));
    }
    // Collect allocations rather than assignments, so that an attempt on several nodes counts once.
    let mut killed_allocations = BTreeSet::new();
    let nodes = layout.nodes();
    // Stop the agents while the coordinators still run, because an agent contacts them on shutdown.
    let agents = nodes.iter().filter_map(|node| process::find_running(&layout.pid_file(node)));
    try_join_all(agents.map(|daemon| async move { daemon.stop(EXIT_TIMEOUT_PER_SIGNAL).await }))
        .await?;
    for node in &nodes {
        let directory = layout.data_dir(node);
        let node_cgroups = cgroups_of_node(layout, node);
        let kill_jobs = move || yard_agent::kill_all(&directory, &node_cgroups);
        let join_result = tokio::task::spawn_blocking(kill_jobs).await;
        let no_fix = "";
        let kill_result = join_result.map_err(|error| Failure::local(&error, no_fix))?;
        let assignments = kill_result.map_err(|error| Failure::local(&error, no_fix))?;
        killed_allocations.extend(assignments.iter().map(|assignment| assignment.allocation));
    }
    // Stop the coordinators concurrently. Since all of them stop, no leadership transfer is needed.
    let coordinator_names = layout.coordinators();
    let coordinators =
        coordinator_names.iter().filter_map(|name| process::find_running(&layout.pid_file(name)));
    try_join_all(
        coordinators.map(|daemon| async move { daemon.stop(EXIT_TIMEOUT_PER_SIGNAL).await }),
    )
    .await?;
    if !killed_allocations.is_empty() {
        let attempts =
            yard_present::text::count(killed_allocations.len() as u64, "running attempt");
        print_message(&format!("stopped {attempts}; interrupted jobs remain queued"));
    }
    print_message("the development cluster is stopped");
    Ok(())
}

/// The cgroups of a node. If its configuration cannot be read, the node counts as having none.
fn cgroups_of_node(layout: &Layout, node: &str) -> CgroupSupport {
    let unused_executable = PathBuf::new();
    let options = yard_agent::service::Options::read(&layout.config_file(node), unused_executable);
    options.map_or_else(|_| CgroupSupport::none(), |options| options.detect_all_cgroups(Some(node)))
}

/// Removes the cgroups, the directory and the context of a stopped cluster.
pub(super) fn remove(layout: &Layout, lock: DirectoryLock) -> Result<(), Failure> {
    for node in layout.nodes() {
        cgroups_of_node(layout, &node).remove_agent_cgroups();
    }
    drop(lock);
    purge::print(&purge::delete(&layout.purge_targets())?);
    let config_dir = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_dir)?;
    if let Some(context) = contexts.remove(CONTEXT_NAME) {
        contexts.save(&config_dir)?;
        let identity_dir = context.identity.parent().filter(|path| path.starts_with(&config_dir));
        if let Some(identity_dir) = identity_dir {
            // Ignore errors: leftover credentials are harmless once their cluster is removed.
            let _ = yard_cli::remove_context_files(identity_dir);
        }
    }
    print_message("the development cluster is removed");
    Ok(())
}

//! The end of a development cluster.

use super::layout::Layout;
use super::{CONTEXT, process, providers};
use futures_util::future::try_join_all;
use std::path::PathBuf;
use std::time::Duration;
use yard_agent_base::cgroup::CgroupSupport;
use yard_cli::failure::Failure;
use yard_cli::output::say;
use yard_runtime::files::FolderLock;
use yard_sdk::context::{Contexts, Environment};

/// How long a process may take to end.
const PATIENCE: Duration = Duration::from_secs(10);

/// Stops every process: providers and their machines, agents and their jobs, the coordinators.
pub(super) async fn stop(layout: &Layout) -> Result<(), Failure> {
    let machines = providers::stop(layout, PATIENCE).await?;
    if machines > 0 {
        let noun = if machines == 1 { "machine" } else { "machines" };
        say(&format!("stopped {machines} {noun} of managed pools"));
    }
    let mut ended = 0;
    let nodes = layout.nodes();
    // Each of them asks the coordinator first whether it may leave.
    let agents = nodes.iter().filter_map(|node| process::find(&layout.pid(node)));
    try_join_all(agents.map(|running| async move { running.stop(PATIENCE).await })).await?;
    for node in &nodes {
        let directory = layout.folder(node);
        let groups = groups(layout, node);
        let clear = move || yard_agent::kill_all(&directory, &groups);
        let cleared = tokio::task::spawn_blocking(clear).await;
        let cleared = cleared.map_err(|error| Failure::local(&error, ""))?;
        ended += cleared.map_err(|error| Failure::local(&error, ""))?;
    }
    // All at once: nobody is left to hand over to.
    let parts = layout.coordinators();
    let coordinators = parts.iter().filter_map(|part| process::find(&layout.pid(part)));
    try_join_all(coordinators.map(|running| async move { running.stop(PATIENCE).await })).await?;
    if ended > 0 {
        let attempts = yard_present::text::count(ended as u64, "running attempt");
        say(&format!("stopped {attempts}; interrupted jobs remain queued"));
    }
    say("the development cluster is stopped");
    Ok(())
}

/// The control groups of a node.
fn groups(layout: &Layout, node: &str) -> CgroupSupport {
    let options = yard_agent::service::Options::read(&layout.settings(node), PathBuf::new());
    options.map_or_else(|_| CgroupSupport::none(), |options| options.all_cgroups(Some(node)))
}

/// Removes its folder, and its context.
pub(super) fn remove(layout: &Layout, lock: FolderLock) -> Result<(), Failure> {
    let hint = "remove the directory as the user who owns it";
    for node in layout.nodes() {
        groups(layout, &node).remove();
    }
    drop(lock);
    let removed = yard_agent_base::tree::remove_data_directory(layout.root());
    removed.map_err(|error| Failure::local(&error, hint))?;
    let folder = Environment::of_process().folder()?;
    let mut contexts = Contexts::load(&folder)?;
    if let Some(context) = contexts.remove(CONTEXT) {
        contexts.save(&folder)?;
        if let Some(own) = context.identity.parent().filter(|own| own.starts_with(&folder)) {
            // What is left of it opens nothing: its cluster is gone.
            let _ = std::fs::remove_dir_all(own);
        }
    }
    say("the development cluster is removed");
    Ok(())
}

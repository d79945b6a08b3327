//! Reset of an agent whose directory was put back to an earlier time.
//!
//! What it finds there may have ended long ago, and what runs may be missing. So all of it ends
//! here, and the cluster is told that the machine has booted: it then ends every attempt that it
//! believes to be here, and gives work again. Each step may be repeated: until the last one is
//! done, the next agent finds out the same.

use super::{Options, ServiceError};
use crate::kill_all::kill_all;
use yard_agent_base::node_files::{BootFile, NodeFiles};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::store::Store;
use yard_common::id::Sequence;
use yard_core::agent::PersistentState;

/// Clears the stored state, so that the next agent continues after the last report that the cluster
/// has received.
pub(super) async fn run(options: &Options, last_received: Sequence) -> Result<(), ServiceError> {
    let (options, directory) = (options.clone(), options.directory.clone());
    tracing::error!(
        directory = %directory.display(),
        heard = %last_received,
        "the agent's directory lacks recent jobs of this node, as after a \
         restore from a backup; killing all jobs on this node and resetting its state"
    );
    let work = move || {
        let node_files = NodeFiles::new(&directory);
        let Some(node) = node_files.node()? else { return Err(ServiceError::NotJoined(directory)) };
        let ended = kill_all(&directory, &options.all_cgroups(Some(&node.name)))?;
        let boot = process::boot_id().map_err(ServiceError::Boot)?;
        node_files.save_boot(&BootFile { boot, told: boot.renamed(rand::random()) })?;
        // It may have left since, and the cluster waits for its word.
        node_files.save_away()?;
        let store = Paths::new(&directory).store();
        Store::replace(&store, &PersistentState::new(boot, node.fence(), last_received))
            .map_err(crate::driver::DriverError::Store)?;
        tracing::warn!(ended, "node state reset");
        Ok(())
    };
    tokio::task::spawn_blocking(work).await.expect("the work does not panic")
}

//! Resets an agent whose directory was restored to an earlier state.
//!
//! Such a directory may list assignments that finished long ago, and lack some that are running. So
//! all jobs are killed, and the agent reports a new boot id. The cluster then ends every attempt
//! that it has on this node, and assigns new work. Every step is idempotent: until the last one
//! completes, the next agent detects the same problem and repeats the reset.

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
    let options = options.clone();
    let directory = options.directory.clone();
    tracing::error!(
        directory = %directory.display(),
        heard = %last_received,
        "the agent's directory lacks recent jobs of this node, as after a \
         restore from a backup; killing all jobs on this node and resetting its state"
    );
    let work = move || {
        let node_files = NodeFiles::new(&directory);
        let Some(node) = node_files.node()? else { return Err(ServiceError::NotJoined(directory)) };
        let killed = kill_all(&directory, &options.all_cgroups(Some(&node.name)))?;
        let boot = process::boot_id().map_err(ServiceError::Boot)?;
        node_files.save_boot(&BootFile { boot, reported: boot.renamed(rand::random()) })?;
        // The agent may have requested maintenance after the backup; the next one must end it.
        node_files.save_away()?;
        let store = Paths::new(&directory).store();
        Store::replace(&store, &PersistentState::new(boot, node.fence(), last_received))
            .map_err(crate::driver::DriverError::Store)?;
        tracing::warn!(ended = killed, "node state reset");
        Ok(())
    };
    tokio::task::spawn_blocking(work).await.expect("the work does not panic")
}

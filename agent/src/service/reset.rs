//! Resets an agent whose data directory was restored to an earlier state.
//!
//! Such a directory may list assignments that finished long ago, and lack some that are running. So
//! all jobs are killed, and the agent reports a new boot id, as if the node had rebooted. The
//! cluster then ends every attempt on this node, and assigns new work. Every step is idempotent:
//! until the last one completes, a restarted agent detects the same problem and repeats the reset.

use super::{Options, ServiceError};
use crate::kill_all::kill_all;
use yard_agent_base::node_files::{NodeFiles, ReplacementBootFile};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::store::Store;
use yard_common::id::Sequence;
use yard_core::agent::PersistentState;

/// Kills all jobs and replaces the stored state. `last_received` is the sequence number of the last
/// report that the cluster has received; the restarted agent continues from there.
pub(super) async fn run(options: &Options, last_received: Sequence) -> Result<(), ServiceError> {
    let options = options.clone();
    let data_dir = options.data_dir.clone();
    tracing::error!(
        directory = %data_dir.display(),
        %last_received,
        "the agent's directory lacks recent jobs of this node, as after a \
         restore from a backup; killing all jobs on this node and resetting its state"
    );
    let reset = move || {
        let node_files = NodeFiles::new(&data_dir);
        let Some(node_identity) = node_files.read_node_identity()? else {
            return Err(ServiceError::NotJoined(data_dir));
        };
        let killed_count =
            kill_all(&data_dir, &options.detect_all_cgroups(Some(&node_identity.name)))?.len();
        let kernel_boot = process::boot_id().map_err(ServiceError::BootId)?;
        // The kernel has not rebooted, so report an *alias*: a new, random id for the same boot.
        let reported_boot = kernel_boot.with_alias(rand::random());
        node_files.save_replacement_boot(&ReplacementBootFile { kernel_boot, reported_boot })?;
        // The agent may have requested a maintenance window after the backup. So make the restarted
        // agent announce its return from maintenance, which ends any such window.
        node_files.save_pending_maintenance_return()?;
        let store_path = Paths::new(&data_dir).state_log();
        Store::replace(
            &store_path,
            &PersistentState::new(kernel_boot, node_identity.initial_fence(), last_received),
        )
        .map_err(crate::driver::DriverError::Store)?;
        tracing::warn!(killed_count, "node state reset");
        Ok(())
    };
    tokio::task::spawn_blocking(reset).await.expect("the reset does not panic")
}

//! Runs a real coordinator on a turmoil host.

use super::env::{ClockSkew, SimEnv};
use super::initial_cluster::{COORDINATOR_PORT, DISK_OPTIONS, MEMBER_COUNT, coordinator_address};
use super::net::Connections;
use super::shared_state::SharedState;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use yard_common::id::MemberId;
use yard_coordinator::env::MemoryDisk;
use yard_coordinator::proposer::{Leadership, Subscription};
use yard_coordinator::raft::Update;
use yard_coordinator::storage::Peer;
use yard_coordinator::{Handle, Options, ServeError, Service};

/// A coordinator of the test cluster. It holds only the parts that persist across restarts.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) data_dir: PathBuf,
    pub(crate) disk: MemoryDisk,
    pub(crate) clock_skew: ClockSkew,
}

impl Member {
    /// Runs the coordinator until it is killed, or exits after an injected disk failure.
    pub(crate) async fn run(self, shared: SharedState, seed: u64) -> turmoil::Result {
        let Member { id, data_dir, disk, clock_skew } = self;
        let connections = Connections::new(shared.trace.clone());
        // If the coordinator is killed, its connections hand their TCP streams to this guard, which
        // closes them in a deterministic order. The guard must therefore be dropped last. That
        // holds because the host's main future is dropped after all spawned Tokio tasks.
        let _close_guard = connections.close_guard();
        shared.register_connections(id, connections.clone());
        let env = Arc::new(SimEnv::new(disk, seed, clock_skew, connections));
        let listen_address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, COORDINATOR_PORT));
        let options = Options { disk: DISK_OPTIONS, ..Options::new(data_dir, listen_address) };
        let service = match Service::start(options, env).await {
            Ok(service) => service,
            Err(_) if shared.is_allowed_to_exit(id) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let handle = service.handle();
        let (_, _, updates) = handle.raft().subscribe();
        shared.register_running(id, handle.clone());
        let form_cluster = async {
            if id == 1 && !shared.is_cluster_formed() {
                add_other_voters(&handle).await;
                shared.mark_formed();
            }
            std::future::pending::<()>().await
        };
        tokio::select! {
            result = service.wait() => {
                if shared.is_allowed_to_exit(id) && matches!(result, Err(ServeError::Fatal(_))) {
                    return Ok(());
                }
                Err(format!("coordinator {id} exited unexpectedly: {result:?}").into())
            }
            () = record_applied_entries(&shared, id, updates) => {
                Err(format!("the update stream of coordinator {id} has ended").into())
            }
            () = form_cluster => unreachable!("the future stays pending"),
        }
    }
}

/// Waits until the first coordinator leads, and adds the others as voters.
async fn add_other_voters(first_coordinator: &Handle) {
    let raft = first_coordinator.raft();
    let mut leadership = raft.watch_leadership();
    let is_leader = |role: &Leadership| matches!(role, Leadership::Leader { .. });
    leadership.wait_for(is_leader).await.unwrap();
    for id in 2..=MEMBER_COUNT {
        raft.add_learner_and_wait(MemberId(id), Peer { address: coordinator_address(id) })
            .await
            .unwrap();
    }
    let voters: BTreeSet<MemberId> = (1..=MEMBER_COUNT).map(MemberId).collect();
    raft.change_voters(voters).await.unwrap();
}

/// Records each entry that the coordinator applies.
async fn record_applied_entries(shared: &SharedState, id: u64, mut updates: Subscription) {
    while let Ok(update) = updates.next().await {
        match update {
            Update::Entry(entry) => shared.record_applied(id, &entry),
            Update::SnapshotInstalled(_) => (),
        }
    }
}

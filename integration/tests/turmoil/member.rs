//! Runs a real coordinator on a turmoil host.

use super::env::{SimEnv, WallClock};
use super::initial_cluster::{DISK, MEMBERS, PORT, address};
use super::net::Wires;
use super::world::World;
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

/// The parts of a coordinator that persist across its restarts.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) folder: PathBuf,
    pub(crate) disk: MemoryDisk,
    pub(crate) wall: WallClock,
}

impl Member {
    /// Runs the coordinator until it is killed, or exits after an injected disk failure.
    pub(crate) async fn live(self, shared: World, seed: u64) -> turmoil::Result {
        let Member { id, folder: data_dir, disk, wall: clock_skew } = self;
        let connections = Wires::new(shared.trace.clone());
        // The guard belongs to the host's main future, so it is dropped after all spawned Tokio
        // tasks.
        let _close_guard = connections.last();
        shared.born(id, connections.clone());
        let env = Arc::new(SimEnv::new(disk, seed, clock_skew, connections));
        let listen_address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT));
        let options = Options { disk: DISK, ..Options::new(data_dir, listen_address) };
        let service = match Service::start(options, env).await {
            Ok(service) => service,
            Err(_) if shared.may_end(id) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let handle = service.handle();
        let (_, _, updates) = handle.raft().subscribe();
        shared.started(id, handle.clone());
        let form_cluster = async {
            if id == 1 && !shared.joined() {
                join(&handle).await;
                shared.set_joined();
            }
            std::future::pending::<()>().await
        };
        tokio::select! {
            result = service.wait() => {
                if shared.may_end(id) && matches!(result, Err(ServeError::Fatal(_))) {
                    return Ok(());
                }
                Err(format!("coordinator {id} exited unexpectedly: {result:?}").into())
            }
            () = watch(&shared, id, updates) => {
                Err(format!("the update stream of coordinator {id} has ended").into())
            }
            () = form_cluster => unreachable!("the future stays pending"),
        }
    }
}

/// Waits until the first coordinator leads, and adds the others as voters.
async fn join(first_coordinator: &Handle) {
    let raft = first_coordinator.raft();
    let mut leadership = raft.leadership();
    let is_leader = |role: &Leadership| matches!(role, Leadership::Leader { .. });
    leadership.wait_for(is_leader).await.unwrap();
    for id in 2..=MEMBERS {
        raft.add_learner(MemberId(id), Peer { address: address(id) }).await.unwrap();
    }
    let voters: BTreeSet<MemberId> = (1..=MEMBERS).map(MemberId).collect();
    raft.change_membership(voters).await.unwrap();
}

/// Records each entry that the coordinator applies.
async fn watch(shared: &World, id: u64, mut updates: Subscription) {
    while let Ok(update) = updates.next().await {
        match update {
            Update::Entry(entry) => shared.applied(id, &entry),
            Update::Replaced(_) => (),
        }
    }
}

//! The simulated environment of a coordinator: a disk that loses unflushed writes, a wall clock
//! that can jump, seeded randomness, and turmoil's network.

use super::net::{self, Connections};
use futures_util::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use yard_coordinator::env::{
    BlockingWork, DirectoryHandle, Env, Listener, MemoryDisk, Socket, TestEnv,
};

/// The time on all wall clocks when a run starts: 1 January 2026.
pub(crate) const START_WALL_MS: u64 = 1_767_225_600_000;

/// A wall clock's offset from the true time, in milliseconds. Clones share the offset.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClockSkew(Arc<AtomicI64>);

impl ClockSkew {
    pub(crate) fn jump(&self, jump_ms: i64) {
        self.0.fetch_add(jump_ms, Ordering::Relaxed);
    }
}

/// The environment of one coordinator process, from its start until it is killed.
pub(crate) struct SimEnv {
    base_env: TestEnv,
    clock_skew: ClockSkew,
    connections: Connections,
}

impl SimEnv {
    /// Call this inside a turmoil host. `seed` should differ for each start of the process.
    pub(crate) fn new(
        disk: MemoryDisk,
        seed: u64,
        clock_skew: ClockSkew,
        connections: Connections,
    ) -> SimEnv {
        let elapsed_ms = turmoil::sim_elapsed().unwrap_or_default().as_millis();
        let wall_ms = START_WALL_MS + u64::try_from(elapsed_ms).unwrap_or(0);
        SimEnv { base_env: TestEnv::new(disk, seed, wall_ms), clock_skew, connections }
    }
}

impl Env for SimEnv {
    fn monotonic_ms(&self) -> u64 {
        self.base_env.monotonic_ms()
    }

    fn wall_ms(&self) -> u64 {
        self.base_env.wall_ms().saturating_add_signed(self.clock_skew.0.load(Ordering::Relaxed))
    }

    fn random(&self) -> u64 {
        self.base_env.random()
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DirectoryHandle>> {
        self.base_env.open_directory(path)
    }

    fn spawn_blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        self.base_env.spawn_blocking(work)
    }

    fn spawn_worker(
        &self,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> io::Result<BoxFuture<'static, ()>> {
        self.base_env.spawn_worker(name, work)
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        Box::pin(net::listen(address, self.connections.clone()))
    }

    fn dial(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Socket>> {
        Box::pin(net::dial(host, port, self.connections.clone()))
    }
}

//! An environment for tests: Tokio's clock, which a test can pause and advance, and an in-memory
//! disk.
//!
//! Blocking work runs inline, so that a whole cluster fits in one thread. There is no network: a
//! test that needs one wraps this environment in its own.

use super::{BlockingWork, DirectoryHandle, Env, Listener, MemoryDisk, Socket};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// The environment of one simulated process, with its disk.
#[derive(Debug)]
pub struct TestEnv {
    disk: MemoryDisk,
    started_at: Instant,
    start_wall_ms: u64,
    random_state: AtomicU64,
}

impl TestEnv {
    /// Creates the environment of a process on `disk`. Its wall clock starts at `start_wall_ms`.
    #[must_use]
    pub fn new(disk: MemoryDisk, seed: u64, start_wall_ms: u64) -> TestEnv {
        TestEnv {
            disk,
            started_at: Instant::now(),
            start_wall_ms,
            random_state: AtomicU64::new(seed),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl Env for TestEnv {
    fn monotonic_ms(&self) -> u64 {
        self.elapsed_ms()
    }

    fn wall_ms(&self) -> u64 {
        self.start_wall_ms + self.elapsed_ms()
    }

    fn random(&self) -> u64 {
        super::memory::splitmix64(self.random_state.fetch_add(1, Ordering::Relaxed))
    }

    fn open_directory(&self, _: &Path) -> io::Result<Arc<dyn DirectoryHandle>> {
        Ok(self.disk.open_directory())
    }

    fn spawn_blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        work();
        futures_util::future::ready(()).boxed()
    }

    fn spawn_worker(
        &self,
        _: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> io::Result<BoxFuture<'static, ()>> {
        Ok(tokio::spawn(work).map(|_| ()).boxed())
    }

    fn listen(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        futures_util::future::ready(Err(io::ErrorKind::Unsupported.into())).boxed()
    }

    fn dial(&self, _: String, _: u16) -> BoxFuture<'static, io::Result<Socket>> {
        futures_util::future::ready(Err(io::ErrorKind::Unsupported.into())).boxed()
    }
}

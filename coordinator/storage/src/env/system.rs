//! The production environment, backed by the operating system.

use super::disk::DiskDirectory;
use super::{BlockingWork, DirectoryHandle, Env, Listener, Socket, net};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// The clocks, disks, threads and network of the machine that runs this process. Must be used
/// inside a Tokio runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEnv;

/// A Tokio runtime in addition to the process's main one. Dropping it cancels its tasks without
/// waiting for them, so it may be dropped in async code.
#[derive(Debug)]
pub struct ExtraRuntime {
    handle: Handle,
    /// `None` only during `drop`, which must take ownership of the runtime to shut it down.
    runtime: Option<Runtime>,
}

impl ExtraRuntime {
    /// The handle with which tasks are spawned on this runtime.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for ExtraRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Reads a clock in milliseconds. Negative values count as zero.
fn read_clock_ms(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds * 1_000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1_000_000
}

impl Env for SystemEnv {
    fn monotonic_ms(&self) -> u64 {
        read_clock_ms(ClockId::Boottime)
    }

    #[expect(clippy::disallowed_methods, reason = "this is Env::wall_ms")]
    fn wall_ms(&self) -> u64 {
        // Through libc, as TLS reads the date, so that both agree if a preloaded library sets it.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DirectoryHandle>> {
        Ok(Arc::new(DiskDirectory::open(path)?))
    }

    fn has_real_files(&self) -> bool {
        true
    }

    fn spawn_blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        // The join error can be ignored: if the work panics or never starts, it drops its result
        // channel, and `run_blocking` reports that as an error.
        tokio::task::spawn_blocking(work).map(|_| ()).boxed()
    }

    fn spawn_worker(
        &self,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> io::Result<BoxFuture<'static, ()>> {
        let (exit_tx, exit_rx) = oneshot::channel::<()>();
        let runtime = Handle::current();
        let thread_main = move || {
            runtime.block_on(work);
            drop(exit_tx);
        };
        std::thread::Builder::new().name(name.into()).spawn(thread_main)?;
        // The sender is dropped when the thread exits, whether it returns or panics.
        Ok(exit_rx.map(|_| ()).boxed())
    }

    fn start_runtime(&self, name: &'static str) -> io::Result<Option<ExtraRuntime>> {
        let runtime = Builder::new_multi_thread().thread_name(name).enable_all().build()?;
        Ok(Some(ExtraRuntime { handle: runtime.handle().clone(), runtime: Some(runtime) }))
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        net::listen(address)
    }

    fn dial(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Socket>> {
        net::dial(host, port)
    }
}

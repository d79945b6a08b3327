//! A coordinator's environment behind one interface: clocks, randomness, files, connections and
//! blocking work.
//!
//! **Invariant:** the rest of the coordinator gets these only from an [`Env`]. A whole cluster can
//! therefore run in one thread, with a clock that the test advances and disks that lose unflushed
//! writes. The crate's README lists the exceptions, such as keys, backups and the history database.
//! [`SystemEnv`] is the real implementation, and [`TestEnv`] the one for tests.

mod disk;
mod memory;
mod movable_stream;
mod net;
mod system;
mod test;

pub use memory::{Crash, MemoryDisk};
pub use net::{Connection, Listener, Socket};
pub use system::{ExtraRuntime, SystemEnv};
pub use test::TestEnv;

use futures_util::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Work that may block a thread.
pub type BlockingWork = Box<dyn FnOnce() + Send>;

/// The operating system services that a coordinator uses.
pub trait Env: Send + Sync + 'static {
    /// The current monotonic time, in milliseconds since an arbitrary origin (`CLOCK_BOOTTIME` on
    /// Linux). The clock keeps counting while the machine is suspended, and is independent of the
    /// wall clock.
    fn monotonic_ms(&self) -> u64;

    /// The wall clock, in milliseconds since the Unix epoch. It can jump, so leases and timeouts
    /// must not depend on it.
    fn wall_ms(&self) -> u64;

    /// Random bits. In production they are cryptographically secure.
    fn random(&self) -> u64;

    /// Opens a directory, and creates it if it does not exist.
    ///
    /// # Errors
    /// File system errors.
    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DirectoryHandle>>;

    /// Whether the paths given to [`Env::open_directory`] exist on a real disk, so that a library
    /// such as SQLite can open them directly. If not, the history database is kept in memory, and a
    /// restart loses it.
    fn has_real_files(&self) -> bool {
        false
    }

    /// Runs `work` on a thread that may block. The future completes when the work has finished.
    fn spawn_blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()>;

    /// Runs `work`, a long-lived future that often blocks, on a dedicated thread. The returned
    /// future completes when `work` has finished; the caller must await it at shutdown.
    ///
    /// # Errors
    /// If no thread can be spawned.
    fn spawn_worker(
        &self,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> io::Result<BoxFuture<'static, ()>>;

    /// Starts a further Tokio runtime, whose threads have this name. `None` if all work must stay
    /// on the current runtime.
    ///
    /// # Errors
    /// If no thread can be spawned.
    fn start_runtime(&self, _name: &'static str) -> io::Result<Option<ExtraRuntime>> {
        Ok(None)
    }

    /// Listens for connections.
    ///
    /// # Errors
    /// If the address is in use, or does not belong to this machine.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;

    /// Opens a connection.
    ///
    /// # Errors
    /// If the connection is refused, or is not established within a few seconds.
    fn dial(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Socket>>;
}

/// An open directory. It gives access to its files, but not to subdirectories.
pub trait DirectoryHandle: Send + Sync {
    /// Creates a file, which must not exist yet.
    ///
    /// # Errors
    /// File system errors.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// File system errors; `NotFound` if the file does not exist.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Renames a file, replacing any file that is already named `to`.
    ///
    /// # Errors
    /// File system errors.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles to it stay readable.
    ///
    /// # Errors
    /// File system errors.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// The names of all files, sorted.
    ///
    /// # Errors
    /// File system errors.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes all creations, renames and removals of files durable.
    ///
    /// # Errors
    /// File system errors. Changes that were not yet durable may then be lost.
    fn sync(&self) -> io::Result<()>;

    /// The free bytes on the directory's file system that are available to unprivileged users.
    ///
    /// # Errors
    /// File system errors.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Takes an exclusive lock on the named file, which is held until the guard is dropped.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock; otherwise file system errors.
    fn lock(&self, name: &str) -> io::Result<Box<dyn FileLockGuard>>;
}

/// Holds a file lock until it is dropped.
pub trait FileLockGuard: Send + Sync {}

/// An open file.
pub trait File: Send + Sync {
    /// The file's length in bytes.
    ///
    /// # Errors
    /// File system errors.
    fn size(&self) -> io::Result<u64>;

    /// Reads at `offset`, and returns the number of bytes read. Fills the whole buffer unless the
    /// file ends first.
    ///
    /// # Errors
    /// File system errors.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all bytes at this offset.
    ///
    /// # Errors
    /// File system errors. Some of the bytes may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file's contents and length durable.
    ///
    /// # Errors
    /// File system errors. The bytes may be lost then, and a retry cannot recover them, so
    /// the process must exit.
    fn sync(&self) -> io::Result<()>;

    /// The modification time in nanoseconds since the Unix epoch, or `None` if it is unknown.
    fn modified_ns(&self) -> Option<i128> {
        None
    }

    /// Reads the whole file.
    ///
    /// # Errors
    /// File system errors.
    fn read_all(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(self.size()?).map_err(io::Error::other)?];
        let len = self.read_at(0, &mut bytes)?;
        bytes.truncate(len);
        Ok(bytes)
    }
}

/// Runs blocking work through `env`, and returns its result.
///
/// # Errors
/// The work's own error, or `Interrupted` if the work did not finish, for example during shutdown.
pub async fn run_blocking<T, E>(
    env: &dyn Env,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E>
where
    T: Send + 'static,
    E: From<io::Error> + Send + 'static,
{
    let (result_tx, result_rx) = oneshot::channel();
    let work_and_reply = move || {
        // The receiver is gone if the caller's future was dropped.
        let _ = result_tx.send(work());
    };
    env.spawn_blocking(Box::new(work_and_reply)).await;
    let interrupted_error =
        || io::Error::new(io::ErrorKind::Interrupted, "a blocking task did not finish");
    result_rx.await.unwrap_or_else(|_| Err(interrupted_error().into()))
}

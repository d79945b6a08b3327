//! The mount namespace of a job, for the helper programs that a shim runs as root.
//!
//! **Invariant:** such a helper starts in the node's namespace, so that no volume of the job can
//! replace a file that root reads or executes. It receives the job's namespace as a descriptor, and
//! enters it only to open or mount the paths that the job names.

use crate::EXTRA_FD;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io;

/// The job's mount namespace, which the shim passed to this process.
#[derive(Debug)]
pub struct JobMountNamespace {
    namespace: File,
}

impl JobMountNamespace {
    /// Takes ownership of the descriptor [`EXTRA_FD`], so that this process's children do not
    /// inherit it.
    pub fn take_inherited() -> io::Result<JobMountNamespace> {
        let namespace = File::open(format!("/proc/self/fd/{EXTRA_FD}"))?;
        nix::unistd::close(EXTRA_FD)?;
        Ok(JobMountNamespace { namespace })
    }

    /// Runs `work` in a thread that is in the namespace. The rest of the process stays outside.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let enter_and_work = || {
            // A thread that shares its root directory with others cannot change its namespace.
            unshare(CloneFlags::CLONE_FS)?;
            setns(&self.namespace, CloneFlags::CLONE_NEWNS)?;
            Ok(work())
        };
        let thread_result = std::thread::scope(|scope| scope.spawn(enter_and_work).join());
        thread_result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

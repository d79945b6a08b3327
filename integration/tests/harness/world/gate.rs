//! Jobs that exit only when the test allows it: each rank records its PID, and waits until the test
//! opens the gate and gives it an exit code.

use super::process::{Process, await_pids};
use super::{Cluster, Home};
use std::fs;
use std::path::{Path, PathBuf};

/// A gate at which the ranks of a job wait.
pub struct Gate {
    directory: PathBuf,
}

impl Gate {
    /// Creates a closed gate. `name` must be unique within the test.
    pub fn new(cluster: &Cluster, name: &str) -> Gate {
        Gate::in_home(&cluster.home, name)
    }

    /// Like [`Gate::new`], for a test that has no [`Cluster`].
    pub fn in_home(home: &Home, name: &str) -> Gate {
        let directory = home.path(&format!("gate-{name}"));
        fs::create_dir(&directory).expect("a directory can be created");
        Gate { directory }
    }

    /// The gate's directory. A job that runs in an image must mount it.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The script for `bash -c`. Each time that a rank starts, it appends its PID to the file named
    /// after its rank number. It then waits for the gate to open, and exits with the code that was
    /// passed to [`Gate::open_with_exit_code`].
    pub fn script(&self) -> String {
        let dir = self.directory.display();
        format!(
            "echo $$ >> {dir}/$YARD_RANK; \
             until [ -s {dir}/open ]; do sleep 0.1; done; exit $(cat {dir}/open)"
        )
    }

    /// Submits the script as a small job, with additional flags. Returns the job's id.
    pub fn submit(&self, cluster: &Cluster, flags: &[&str]) -> u64 {
        let script = self.script();
        cluster.submit(&[flags, &["--", "bash", "-c", &script]].concat())
    }

    /// Waits until a rank has started at least `count` times. Returns the PID of each start.
    pub fn await_rank_starts(&self, rank: u32, count: usize) -> Vec<i32> {
        await_pids(&self.directory.join(rank.to_string()), count)
    }

    /// Waits until a rank has started, and returns its process.
    ///
    /// # Panics
    /// If the rank was started more than once, or has exited.
    pub fn await_process_of_rank(&self, rank: u32) -> Process {
        let pids = self.await_rank_starts(rank, 1);
        assert_eq!(pids.len(), 1, "rank {rank} was started again: {pids:?}");
        Process::find(pids[0]).unwrap_or_else(|| panic!("rank {rank} has ended"))
    }

    /// Opens the gate: the ranks exit with `exit_code`.
    pub fn open_with_exit_code(&self, exit_code: u8) {
        let temp_file = self.directory.join("open.part");
        fs::write(&temp_file, format!("{exit_code}\n")).expect("a file can be written");
        fs::rename(temp_file, self.directory.join("open")).expect("a file can be renamed");
    }
}

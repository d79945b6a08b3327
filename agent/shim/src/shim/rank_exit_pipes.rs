//! Detects failures of ranks that a launcher, rather than the shim, has started.
//!
//! A launcher such as `mpirun` exits with one code for all ranks, and only after it has killed the
//! others. So each rank runs in a wrapper script, which writes the rank's exit code to a named pipe
//! if the rank fails. The shim on the rank's node reads the pipe, and so detects immediately which
//! rank failed. It then fails the task.

use super::pipes::create_named_pipe;
use super::run::Shim;
use crate::launch::{Sandbox, TaskLaunch};
use nix::poll::{PollFd, PollFlags};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use yard_agent_base::shim_dir::log;
use yard_common::ExitCause;

/// The exit code pipes of a task's ranks, each with its local rank.
#[derive(Debug, Default)]
pub(super) struct RankExitPipes {
    pipes: Vec<(u32, File)>,
}

impl RankExitPipes {
    /// Creates the exit code pipes that `task_launch` lists.
    pub(super) fn new(task_launch: &TaskLaunch, sandbox: &Sandbox) -> RankExitPipes {
        let pipes = task_launch.exit_pipes.iter().filter_map(|(local_rank, path)| {
            let pipe = create_named_pipe(path, sandbox);
            // Without the pipe, only the launcher's exit code is known.
            let log_error = |error| {
                log(format_args!("cannot create the exit status pipe {}: {error}", path.display()))
            };
            Some((*local_rank, pipe.map_err(log_error).ok()?))
        });
        RankExitPipes { pipes: pipes.collect() }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        fds.extend(self.pipes.iter().map(|(_, pipe)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
    }

    /// Reads the local rank and exit code of a failed rank, if there is one.
    fn take_failure(&mut self) -> Option<(u32, i32)> {
        self.pipes.iter_mut().find_map(|(local_rank, pipe)| {
            let mut buffer = [0; 64];
            let len = pipe.read(&mut buffer).ok()?;
            let exit_code = std::str::from_utf8(&buffer[..len]).ok()?.trim().parse::<u8>().ok()?;
            (exit_code != 0).then_some((*local_rank, exit_code.into()))
        })
    }
}

impl Shim {
    /// Fails the task if a rank's pipe reports a failure.
    pub(super) fn poll_rank_exit_pipes(&mut self) {
        let failure = self
            .running_task
            .as_mut()
            .and_then(|running_task| running_task.rank_exit_pipes.take_failure());
        if let Some((local_rank, exit_code)) = failure {
            self.on_rank_failed(ExitCause::Exited(exit_code), Some(local_rank));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::OFlag;
    use nix::unistd::pipe2;
    use std::io::Write;

    #[test]
    fn only_a_valid_exit_code_counts_as_a_failure() {
        let mut exit_pipes = RankExitPipes::default();
        let mut writers = Vec::new();
        for rank in 0..3 {
            let (read_end, write_end) = pipe2(OFlag::O_NONBLOCK).unwrap();
            exit_pipes.pipes.push((rank, read_end.into()));
            writers.push(File::from(write_end));
        }
        assert_eq!(exit_pipes.take_failure(), None);
        writers[0].write_all(b"what is this\n").unwrap();
        writers[2].write_all(b"7\n").unwrap();
        assert_eq!(exit_pipes.take_failure(), Some((2, 7)));
        assert_eq!(exit_pipes.take_failure(), None);
    }
}

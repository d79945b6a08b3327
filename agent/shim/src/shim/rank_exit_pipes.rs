//! Detects failures of ranks that a launcher, rather than the shim, has started.
//!
//! A launcher such as `mpirun` exits with one code for all ranks, and only after it has killed the
//! others. So a failing rank writes its own exit code to a named pipe. The shim of its node then
//! knows immediately which rank failed, and fails the task.

use super::pipes::make_pipe;
use super::run::Shim;
use crate::launch::{Sandbox, TaskPlan};
use nix::poll::{PollFd, PollFlags};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use yard_agent_base::shim_dir::log;
use yard_common::ExitCause;

/// The exit code pipes of a task's ranks, each with its local rank.
#[derive(Debug, Default)]
pub(super) struct RankExitPipes(Vec<(u32, File)>);

impl RankExitPipes {
    /// Creates the pipes that the task's plan names.
    pub(super) fn new(plan: &TaskPlan, sandbox: &Sandbox) -> RankExitPipes {
        let pipes = plan.exit_pipes.iter().filter_map(|(rank, name)| {
            let pipe = make_pipe(name, sandbox);
            // Without the pipe, only the launcher's exit code is known.
            let log_error = |error| {
                log(format_args!("cannot create the exit status pipe {}: {error}", name.display()))
            };
            Some((*rank, pipe.map_err(log_error).ok()?))
        });
        RankExitPipes(pipes.collect())
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        fds.extend(self.0.iter().map(|(_, pipe)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
    }

    /// Reads the local rank and exit code of a failed rank, if there is one.
    fn take_failure(&mut self) -> Option<(u32, i32)> {
        self.0.iter_mut().find_map(|(rank, pipe)| {
            let mut text = [0; 64];
            let len = pipe.read(&mut text).ok()?;
            let code = std::str::from_utf8(&text[..len]).ok()?.trim().parse::<u8>().ok()?;
            (code != 0).then_some((*rank, code.into()))
        })
    }
}

impl Shim {
    /// Fails the task if a rank has written a failure to its pipe.
    pub(super) fn check_rank_exits(&mut self) {
        let failed =
            self.running.as_mut().and_then(|running| running.rank_exit_pipes.take_failure());
        if let Some((rank, code)) = failed {
            self.rank_failed(ExitCause::Exited(code), Some(rank));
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
        let mut pipes = RankExitPipes::default();
        let mut writers = Vec::new();
        for rank in 0..3 {
            let (read, write) = pipe2(OFlag::O_NONBLOCK).unwrap();
            pipes.0.push((rank, read.into()));
            writers.push(File::from(write));
        }
        assert_eq!(pipes.take_failure(), None);
        writers[0].write_all(b"what is this\n").unwrap();
        writers[2].write_all(b"7\n").unwrap();
        assert_eq!(pipes.take_failure(), Some((2, 7)));
        assert_eq!(pipes.take_failure(), None);
    }
}

//! How ranks fail that somebody else has started.
//!
//! A program such as `mpirun` ends with one code for all of them, once it has ended the others. So
//! a rank that fails writes its own code into a pipe with a name: the shim of its node knows at
//! once which it is, and ends the gang.

use super::pipes::make_pipe;
use super::run::Shim;
use crate::launch::{Sandbox, TaskPlan};
use nix::poll::{PollFd, PollFlags};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use yard_agent_base::shim_dir::log;
use yard_common::ExitCause;

/// The pipes of a task's ranks, by their number on this node.
#[derive(Debug, Default)]
pub(super) struct RankEnds(Vec<(u32, File)>);

impl RankEnds {
    /// Those of a task.
    pub(super) fn new(plan: &TaskPlan, sandbox: &Sandbox) -> RankEnds {
        let pipes = plan.end_pipes.iter().filter_map(|(rank, name)| {
            let pipe = make_pipe(name, sandbox);
            // Without it, the launcher's own code is all that is known.
            let failed = |error| {
                log(format_args!("cannot create the exit status pipe {}: {error}", name.display()))
            };
            Some((*rank, pipe.map_err(failed).ok()?))
        });
        RankEnds(pipes.collect())
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        fds.extend(self.0.iter().map(|(_, pipe)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
    }

    /// A rank that has failed, and its exit code.
    fn take(&mut self) -> Option<(u32, i32)> {
        self.0.iter_mut().find_map(|(rank, pipe)| {
            let mut text = [0; 64];
            let len = pipe.read(&mut text).ok()?;
            let code = std::str::from_utf8(&text[..len]).ok()?.trim().parse::<u8>().ok()?;
            (code != 0).then_some((*rank, code.into()))
        })
    }
}

impl Shim {
    /// Ends the task if a rank of another program has failed.
    pub(super) fn look_at_rank_ends(&mut self) {
        let failed = self.running.as_mut().and_then(|running| running.rank_ends.take());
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
    fn a_rank_tells_its_code_and_nothing_else() {
        let (mut ends, mut writers) = (RankEnds::default(), Vec::new());
        for rank in 0..3 {
            let (read, write) = pipe2(OFlag::O_NONBLOCK).unwrap();
            ends.0.push((rank, read.into()));
            writers.push(File::from(write));
        }
        assert_eq!(ends.take(), None);
        writers[0].write_all(b"what is this\n").unwrap();
        writers[2].write_all(b"7\n").unwrap();
        assert_eq!(ends.take(), Some((2, 7)));
        assert_eq!(ends.take(), None);
    }
}

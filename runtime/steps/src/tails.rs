//! The last output of each rank of the steps that have failed on one node. A step's client merges
//! or redirects the ranks' streams, so only these show which rank, on which node, had which error.

use crate::protocol::{Exit, Stream};
use minicbor::{Decode, Encode};

/// The name of the file in the attempt's log directory. It lists [`StepTail`]s, oldest first.
pub const TAILS_FILE: &str = "step-tails";
/// In a request for a node's prepare log, this local rank selects [`TAILS_FILE`].
pub const TAILS_LOCAL_RANK: u32 = 4;
/// The file has the last steps that failed, up to this number.
pub const TAILED_STEPS_MAX: usize = 4;
/// The most output that is kept of one step on one node. Its streams have equal shares.
const STEP_TAIL_BYTES_MAX: usize = 512 << 10;
/// The most output that is kept of one stream.
const STREAM_TAIL_BYTES_MAX: usize = 128 << 10;
/// The size of the file, with a margin for its encoding.
pub const TAILS_FILE_BYTES_MAX: usize = 2 * TAILED_STEPS_MAX * STEP_TAIL_BYTES_MAX;

/// One node's part of a step in which a rank did not succeed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StepTail {
    /// The step's number.
    #[n(0)]
    pub number: u32,
    /// The node's ranks.
    #[n(1)]
    pub ranks: Vec<RankTail>,
}

/// The end of one rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RankTail {
    /// Its number in the step.
    #[n(0)]
    pub rank: u32,
    /// How it failed; `None` if it succeeded, or exited after it was signaled.
    #[n(1)]
    pub own_failure: Option<Exit>,
    /// Whether it failed after the kernel had killed a process at the job's memory limit.
    #[n(2)]
    pub is_out_of_memory: bool,
    /// The last bytes of its stdout.
    #[n(3)]
    #[cbor(with = "minicbor::bytes")]
    pub stdout: Vec<u8>,
    /// The last bytes of its stderr.
    #[n(4)]
    #[cbor(with = "minicbor::bytes")]
    pub stderr: Vec<u8>,
}

impl RankTail {
    /// Adds output of a rank that is one of `rank_count` on its node.
    pub fn append(&mut self, stream: Stream, bytes: &[u8], rank_count: usize) {
        let tail = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };
        let bytes_max = (STEP_TAIL_BYTES_MAX / (2 * rank_count.max(1))).min(STREAM_TAIL_BYTES_MAX);
        tail.extend_from_slice(bytes);
        // Drop a quarter more than necessary, so that short writes do not each move the whole tail.
        if tail.len() > bytes_max {
            let dropped_len = tail.len() - bytes_max * 3 / 4;
            tail.drain(..dropped_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_keeps_the_newest_bytes_within_its_share() {
        let mut tail = RankTail::default();
        (0..100).for_each(|byte| tail.append(Stream::Stderr, &[byte; 1_000], 16));
        assert!((12 << 10..=16 << 10).contains(&tail.stderr.len()));
        assert_eq!((tail.stderr.last(), tail.stdout.len()), (Some(&99), 0));
    }
}

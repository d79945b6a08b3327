//! The evidence that is kept with an attempt that hung or failed, and that `yard stacks` shows.

use crate::stack::{Frame, ThreadState};
use minicbor::{Decode, Encode};

/// The stacks of all ranks of an attempt, with equal stacks grouped, and the culprit if any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Evidence {
    /// The ranks, grouped by equal stacks; the largest group comes first.
    #[n(0)]
    pub groups: Vec<StackGroup>,
    /// The rank that the others wait for; `None` if no rank stands out.
    #[n(1)]
    pub culprit: Option<Culprit>,
    /// The files in which nodes kept NCCL's RAS status and PyTorch's flight recorder.
    #[n(2)]
    pub kept_files: Vec<String>,
    /// Why the evidence is incomplete: nodes that did not answer, missing programs, limits.
    #[n(3)]
    pub problems: Vec<String>,
}

/// Ranks whose main threads have the same stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StackGroup {
    /// The ranks, in ascending order.
    #[n(0)]
    #[cbor(with = "rank_ranges")]
    pub ranks: Vec<u32>,
    /// The name of the first rank's node.
    #[n(1)]
    pub node: String,
    /// Where the ranks are in the program.
    #[n(2)]
    pub location: Location,
    /// Whether the ranks wait for other ranks, in a collective or another communication call.
    #[n(3)]
    pub is_communicating: bool,
    /// The threads of the first rank, beginning with its main thread.
    #[n(4)]
    pub threads: Vec<ThreadStack>,
    /// The job step that the ranks belong to.
    #[n(5)]
    pub step: Option<String>,
}

/// The most frequent stack of one thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ThreadStack {
    /// The process id on the node.
    #[n(0)]
    pub pid: i32,
    /// The name of the process.
    #[n(1)]
    pub process_name: String,
    /// The name of the thread.
    #[n(2)]
    pub thread_name: String,
    /// The kernel's view of the thread.
    #[n(3)]
    pub state: ThreadState,
    /// Python frames if the thread has any, else native frames; innermost first.
    #[n(4)]
    pub frames: Vec<Frame>,
}

/// Where a rank is, as in "`all_reduce` at train.py:212".
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Location {
    /// The communication call that the rank is in, or else the innermost function of the job's own
    /// code. Empty if it is unknown.
    #[n(0)]
    pub function: String,
    /// The name, without directories, of the innermost source file of the job's own code. Empty if
    /// it is unknown.
    #[n(1)]
    pub file: String,
    /// The line in `file`; 0 if it is unknown.
    #[n(2)]
    pub line: u32,
}

/// The rank that the others wait for, as inferred from the stacks. A failed attempt can have one
/// too, for example after a collective has timed out. The rank that had the first error is recorded
/// in the diagnosis, not here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Culprit {
    /// The rank.
    #[n(0)]
    pub rank: u32,
    /// The name of its node.
    #[n(1)]
    pub node: String,
    /// Where the rank is in the program. If the rank waits for a child process or a thread that
    /// runs the job's Python code, this is the location of that process or thread.
    #[n(2)]
    pub location: Location,
}

/// The entry that is added to `Evidence::problems` if the evidence was trimmed.
const TRIMMED_PROBLEM: &str = "some stacks were shortened or omitted to fit the size limit";
/// The levels of trimming that are tried in turn, as (frames per thread, threads per group).
const TRIM_LEVELS: [(usize, usize); 5] = [(64, 16), (32, 8), (16, 4), (12, 1), (0, 0)];

impl Evidence {
    /// Encodes the evidence in at most `bytes_max` bytes, which must be at least 100. If necessary,
    /// it drops outer frames, then threads, then groups, and says so in `problems`.
    #[must_use]
    pub fn to_bytes(&self, bytes_max: usize) -> Vec<u8> {
        let encode_if_fits = |evidence: &Evidence| {
            minicbor::to_vec(evidence).ok().filter(|bytes| bytes.len() <= bytes_max)
        };
        if let Some(bytes) = encode_if_fits(self) {
            return bytes;
        }
        let mut trimmed = self.clone();
        trimmed.problems.push(TRIMMED_PROBLEM.to_string());
        let culprit_rank = self.culprit.as_ref().map(|culprit| culprit.rank);
        let has_culprit =
            |group: &StackGroup| culprit_rank.is_some_and(|rank| group.ranks.contains(&rank));
        // The first pass leaves the culprit's group intact.
        for keeps_culprit_group in [true, false] {
            for (frames_max, threads_max) in TRIM_LEVELS {
                let groups = trimmed.groups.iter_mut();
                for group in groups.filter(|group| !(keeps_culprit_group && has_culprit(group))) {
                    group.threads.truncate(threads_max);
                    group.threads.iter_mut().for_each(|thread| thread.frames.truncate(frames_max));
                }
                if let Some(bytes) = encode_if_fits(&trimmed) {
                    return bytes;
                }
            }
        }
        while trimmed.groups.len() > 1 {
            trimmed.groups.truncate(trimmed.groups.len() / 2);
            if let Some(bytes) = encode_if_fits(&trimmed) {
                return bytes;
            }
        }
        let problems = vec![TRIMMED_PROBLEM.to_string()];
        let mut minimal = Evidence { problems, ..Evidence::default() };
        let without_culprit = encode_if_fits(&minimal).unwrap_or_default();
        minimal.culprit = trimmed.culprit;
        encode_if_fits(&minimal).unwrap_or(without_culprit)
    }

    /// Decodes the result of [`Evidence::to_bytes`]; `None` if the bytes are something else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Evidence> {
        minicbor::decode(bytes).ok()
    }
}

/// Encodes a list of ranks as pairs of a first rank and a count, because the plain list of a large
/// gang would exceed the size limit of the evidence.
mod rank_ranges {
    use minicbor::decode::Error as DecodeError;
    use minicbor::encode::{Error as EncodeError, Write};
    use minicbor::{Decoder, Encoder};

    /// The most ranks that a decoded list may have.
    const RANKS_MAX: usize = 1 << 20;

    pub(super) fn encode<C, W: Write>(
        ranks: &[u32],
        encoder: &mut Encoder<W>,
        _context: &mut C,
    ) -> Result<(), EncodeError<W::Error>> {
        let runs = ranks.chunk_by(|rank, next| rank.checked_add(1) == Some(*next));
        let ranges: Vec<(u32, usize)> = runs.map(|run| (run[0], run.len())).collect();
        encoder.encode(ranges)?.ok()
    }

    pub(super) fn decode<C>(
        decoder: &mut Decoder<'_>,
        _context: &mut C,
    ) -> Result<Vec<u32>, DecodeError> {
        let ranges: Vec<(u32, usize)> = decoder.decode()?;
        let ranks = ranges.into_iter().flat_map(|(first, count)| (first..=u32::MAX).take(count));
        Ok(ranks.take(RANKS_MAX).collect())
    }
}

//! The PMI-1 server of one node.

use super::line::{Command, SPAWN_END};
use crate::limits::PMI_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The name of the only key-value space.
const SPACE: &str = "yard";
/// The maximum bytes of a space name, a key and a value. Clients fit all three in a line of 1,024
/// bytes.
const MAXES: [usize; 3] = [256, 64, 640];

/// The memory overhead of an entry, in addition to its text.
const ENTRY_BYTES: usize = 64;

/// The most deferred requests of a rank that was released early from a barrier. A well-behaved rank
/// sends one, and waits for the reply.
const DEFERRED_MAX: usize = 8;

/// An action for the shim to perform. Ranks are local ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a reply line to a rank.
    Reply(u32, String),
    /// Send this node's part of the next round to all nodes.
    Share(Vec<u8>),
    /// Disconnect a rank that violates the protocol, with the reason for the user.
    Disconnect(u32, String),
    /// A rank aborts the gang with this exit code.
    Abort(u32, i32),
    /// A rank exited without finalizing MPI, so other ranks may wait for it forever.
    ExitedWithoutFinalize(u32),
    /// Every rank of the gang has exited.
    AllExited,
}

/// The state of one node's ranks, and its copy of the key-value space.
#[derive(Debug)]
pub(crate) struct Server {
    world_size: u32,
    ranks: Vec<Rank>,
    /// The values that the ranks of all nodes put before the last barrier.
    values: BTreeMap<String, String>,
    /// The values that this node's ranks have put since.
    new_values: Vec<(String, String)>,
    /// The size of `values` and `new_values`.
    bytes: usize,
    /// Whether this node has sent its part of the current round.
    has_shared: bool,
}

#[derive(Clone, Debug, Default)]
struct Rank {
    /// The rank has sent `init`.
    has_initialized: bool,
    /// Between `init` and `finalize`.
    is_in_session: bool,
    /// The rank has reached the current barrier.
    is_at_barrier: bool,
    /// The rank is waiting for the barrier's reply.
    awaits_reply: bool,
    /// Requests since an early release from the barrier, which are handled once it completes.
    deferred: Option<Vec<String>>,
    has_exited: bool,
    /// The rank is sending a multi-line spawn request.
    is_in_spawn: bool,
}

/// A node's contribution to a round.
#[derive(Debug, Encode, Decode)]
struct Part {
    #[n(0)]
    new_values: Vec<(String, String)>,
    /// Some rank of the node has exited without reaching the barrier.
    #[n(1)]
    has_missing_rank: bool,
    /// All ranks of the node have exited.
    #[n(2)]
    all_exited: bool,
}

impl Server {
    /// Creates the server of node `here`. `nodes` has the number of ranks on each node.
    pub(crate) fn new(nodes: &[u32], here: usize) -> Server {
        let local_size = nodes.get(here).map_or(0, |ranks| *ranks as usize);
        let mapping = mapping(nodes);
        // Omit a mapping that is too long. Ranks then compare their host names instead.
        let mapping = Some(mapping).filter(|mapping| mapping.len() <= MAXES[2]);
        Server {
            world_size: nodes.iter().fold(0, |sum: u32, ranks| sum.saturating_add(*ranks)),
            ranks: vec![Rank::default(); local_size],
            values: mapping
                .map(|value| ("PMI_process_mapping".into(), value))
                .into_iter()
                .collect(),
            new_values: Vec::new(),
            bytes: 0,
            has_shared: false,
        }
    }

    /// Handles a request line from a rank.
    pub(crate) fn on_line(&mut self, rank: u32, line: &str) -> Vec<Action> {
        let Some(state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let ends_session =
            matches!(Command::parse(line), Some(Command::Finalize | Command::Abort { .. }));
        if let Some(deferred) = state.deferred.as_mut().filter(|_| !ends_session) {
            if deferred.len() == DEFERRED_MAX {
                return vec![Action::Disconnect(
                    rank,
                    "the rank sent too many PMI requests without waiting for replies".into(),
                )];
            }
            deferred.push(line.into());
            return Vec::new();
        }
        if state.is_in_spawn {
            state.is_in_spawn = line != SPAWN_END;
            let refused = (!state.is_in_spawn).then(|| refusal("spawn_result"));
            return refused.map(|answer| Action::Reply(rank, answer)).into_iter().collect();
        }
        let Some(command) = Command::parse(line) else {
            let start: String = line.chars().take(80).collect();
            return vec![Action::Disconnect(rank, format!("{start:?} is not a PMI-1 command"))];
        };
        let answer = match command {
            // Also reply with 1.1 to a client that offers 1.2, which adds barriers of rank subsets.
            Command::Init { version: 1 } => {
                state.has_initialized = true;
                state.is_in_session = true;
                "cmd=response_to_init rc=0 pmi_version=1 pmi_subversion=1".into()
            }
            Command::Init { version } => {
                let why = format!(
                    "the rank's MPI library uses PMI-{version}, but only PMI-1 is supported: \
                     use an MPI built without PMI-{version}"
                );
                return vec![Action::Disconnect(rank, why)];
            }
            Command::Maxes => {
                let [name, key, value] = MAXES;
                format!("cmd=maxes rc=0 kvsname_max={name} keylen_max={key} vallen_max={value}")
            }
            Command::UniverseSize => format!("cmd=universe_size rc=0 size={}", self.world_size),
            Command::Appnum => "cmd=appnum rc=0 appnum=0".into(),
            Command::SpaceName => format!("cmd=my_kvsname rc=0 kvsname={SPACE}"),
            Command::Put { key, value } => self.put(key, value),
            Command::Get { key } => match self.values.get(key) {
                Some(value) => format!("cmd=get_result rc=0 value={value}"),
                None => "cmd=get_result rc=-1 msg=key_not_found".into(),
            },
            Command::Barrier => {
                state.is_at_barrier = true;
                state.awaits_reply = true;
                return self.next_part().into_iter().collect();
            }
            // Keep the socket open: a rank may start another session on it.
            Command::Finalize => {
                state.is_in_session = false;
                "cmd=finalize_ack rc=0".into()
            }
            Command::Abort { code } => return vec![Action::Abort(rank, code)],
            Command::Spawn => {
                state.is_in_spawn = true;
                return Vec::new();
            }
            Command::Refused { answer } => refusal(answer),
        };
        vec![Action::Reply(rank, answer)]
    }

    /// Whether every rank of this node has sent `init`.
    pub(crate) fn all_initialized(&self) -> bool {
        self.ranks.iter().all(|rank| rank.has_initialized)
    }

    /// Completes the current round with the parts of all nodes.
    pub(crate) fn on_round_complete(&mut self, parts: &[Vec<u8>]) -> Vec<Action> {
        self.has_shared = false;
        // Treat an undecodable part as a node whose ranks never reach the barrier.
        let lost = || Part { new_values: Vec::new(), has_missing_rank: true, all_exited: false };
        let parts = parts.iter().map(|part| minicbor::decode(part).unwrap_or_else(|_| lost()));
        let mut all_exited = true;
        let mut has_missing_rank = false;
        for part in parts {
            all_exited &= part.all_exited;
            has_missing_rank |= part.has_missing_rank;
            for (key, value) in part.new_values {
                let bytes = size(&key, &value);
                let key_len = key.len();
                let replaced = self.values.insert(key, value);
                // Each program of a script puts the same keys again.
                let replaced = replaced.map_or(0, |value| ENTRY_BYTES + key_len + value.len());
                self.bytes = (self.bytes + bytes).saturating_sub(replaced);
            }
        }
        if all_exited {
            return vec![Action::AllExited];
        }
        let answer = format!("cmd=barrier_out rc={}", if has_missing_rank { -1 } else { 0 });
        let mut acts = Vec::new();
        let mut deferred_lines = Vec::new();
        for (rank, state) in (0..).zip(&mut self.ranks) {
            state.is_at_barrier = false;
            if std::mem::take(&mut state.awaits_reply) {
                acts.push(Action::Reply(rank, answer.clone()));
            }
            deferred_lines
                .extend(state.deferred.take().into_iter().flatten().map(|line| (rank, line)));
        }
        for (rank, line) in deferred_lines {
            acts.extend(self.on_line(rank, &line));
        }
        acts.extend(self.next_part());
        acts
    }

    /// Whether any rank is waiting in a barrier.
    pub(crate) fn has_barrier_waiters(&self) -> bool {
        self.ranks.iter().any(|rank| rank.awaits_reply)
    }

    /// Releases the waiting ranks from the barrier early. Their next requests are deferred until
    /// the barrier completes.
    ///
    /// Before MPICH 4.2, a finalizing rank waits in a barrier without serving its TCP peers, which
    /// need its response to reach that barrier: github.com/pmodels/mpich/pull/6596.
    pub(crate) fn release(&mut self) -> Vec<Action> {
        let waiting = (0..).zip(&mut self.ranks).filter(|(_, state)| state.awaits_reply);
        let released = waiting.map(|(rank, state)| {
            state.awaits_reply = false;
            state.deferred = Some(Vec::new());
            Action::Reply(rank, "cmd=barrier_out rc=0".into())
        });
        released.collect()
    }

    /// Handles a rank's exit. A barrier that the rank has not reached fails instead of waiting for
    /// it.
    pub(crate) fn on_exit(&mut self, rank: u32) -> Vec<Action> {
        let Some(state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let left =
            std::mem::take(&mut state.is_in_session).then_some(Action::ExitedWithoutFinalize(rank));
        state.has_exited = true;
        // A rank that exits while it waits, unlike one that was released, counts as missing.
        state.is_at_barrier &= !std::mem::take(&mut state.awaits_reply);
        left.into_iter().chain(self.next_part()).collect()
    }

    /// This node's part, once all of its ranks are in the barrier or have exited.
    fn next_part(&mut self) -> Option<Action> {
        let all_exited = self.ranks.iter().all(|rank| rank.has_exited);
        let any_at_barrier = self.ranks.iter().any(|rank| rank.is_at_barrier);
        let all_arrived = self.ranks.iter().all(|rank| rank.is_at_barrier || rank.has_exited);
        if self.has_shared || !all_arrived || !any_at_barrier && !all_exited {
            return None;
        }
        self.has_shared = true;
        let new_values = std::mem::take(&mut self.new_values);
        // These values are counted again when the round returns them.
        self.bytes -= new_values.iter().map(|(key, value)| size(key, value)).sum::<usize>();
        let has_missing_rank = self.ranks.iter().any(|rank| rank.has_exited && !rank.is_at_barrier);
        let part = Part { new_values, has_missing_rank, all_exited };
        Some(Action::Share(minicbor::to_vec(part).expect("writing to memory does not fail")))
    }

    /// Stores a value, and returns the reply line.
    fn put(&mut self, key: &str, value: &str) -> String {
        let bytes = self.bytes + size(key, value);
        if bytes > PMI_BYTES_MAX {
            return format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        }
        self.bytes = bytes;
        self.new_values.push((key.into(), value.into()));
        "cmd=put_result rc=0".into()
    }
}

/// The memory that an entry uses in the shim.
fn size(key: &str, value: &str) -> usize {
    ENTRY_BYTES + key.len() + value.len()
}

fn refusal(answer: &str) -> String {
    format!("cmd={answer} rc=-1 msg=not_supported")
}

/// The value of `PMI_process_mapping`: `(first node, nodes, ranks per node)` for each run of nodes
/// with equal rank counts. Ranks on one node use shared memory.
fn mapping(nodes: &[u32]) -> String {
    let mut text = String::from("(vector");
    let mut first = 0;
    for run in nodes.chunk_by(|a, b| a == b) {
        text += &format!(",({first},{},{})", run.len(), run[0]);
        first += run.len();
    }
    text + ")"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mapping_groups_nodes_with_equal_rank_counts() {
        assert_eq!(mapping(&[4]), "(vector,(0,1,4))");
        assert_eq!(mapping(&[2, 2, 1, 2]), "(vector,(0,2,2),(2,1,1),(3,1,2))");
        let uneven: Vec<u32> = (0..200).map(|node| 1 + node % 2).collect();
        let get = "cmd=get kvsname=yard key=PMI_process_mapping";
        let answer = Server::new(&uneven, 0).on_line(0, get);
        assert_eq!(answer, [Action::Reply(0, "cmd=get_result rc=-1 msg=key_not_found".into())]);
    }

    #[test]
    fn the_size_of_stored_values_is_limited() {
        let mut server = Server::new(&[1], 0);
        let put = format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 2));
        assert_eq!(server.on_line(0, &put), [Action::Reply(0, "cmd=put_result rc=0".into())]);
        let refused = format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        assert_eq!(server.on_line(0, &put), [Action::Reply(0, refused)]);
    }

    #[test]
    fn overwritten_values_do_not_count_towards_the_limit() {
        let mut server = Server::new(&[1], 0);
        let put = format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 3));
        for _ in 0..10 {
            assert_eq!(server.on_line(0, &put), [Action::Reply(0, "cmd=put_result rc=0".into())]);
            let acts = server.on_line(0, "cmd=barrier_in");
            let [Action::Share(part)] = &acts[..] else { panic!("{acts:?}") };
            server.on_round_complete(std::slice::from_ref(part));
        }
    }

    #[test]
    fn empty_values_take_memory_too() {
        let mut server = Server::new(&[1], 0);
        for _ in 0..PMI_BYTES_MAX / ENTRY_BYTES {
            server.on_line(0, "cmd=put kvsname=yard key= value=");
        }
        let reply = server.on_line(0, "cmd=put kvsname=yard key= value=");
        assert_ne!(reply, [Action::Reply(0, "cmd=put_result rc=0".into())]);
    }
}

//! The server of one node.

use super::line::{Command, SPAWN_END};
use crate::limits::PMI_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The only space of keys there is.
const SPACE: &str = "yard";
/// Bytes of a name, of a key and of a value. Clients make a line of 1,024 bytes of all three.
const MAXES: [usize; 3] = [256, 64, 640];

/// What each value takes beside its text.
const ENTRY_BYTES: usize = 64;

/// Lines of a rank that was released from a barrier. It says one, and waits for the answer.
const EARLY_MAX: usize = 8;

/// What is to be done for ranks, which are counted on their node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Tell a rank a line.
    Say(u32, String),
    /// Give this node's part of the next round to all nodes.
    Share(Vec<u8>),
    /// Hang up on a rank that speaks another protocol: why, for people.
    HangUp(u32, String),
    /// A rank gives up with this exit code, and all others shall.
    Abort(u32, i32),
    /// A rank has ended in the middle of MPI, and others may wait for it for ever.
    Left(u32),
    /// Every rank of the gang has ended.
    Over,
}

/// What the ranks of one node have said, and what all nodes know.
#[derive(Debug)]
pub(crate) struct Server {
    world_size: u32,
    ranks: Vec<Rank>,
    /// What ranks of all nodes have put until the last barrier.
    values: BTreeMap<String, String>,
    /// What those of this node have put since.
    fresh: Vec<(String, String)>,
    /// Bytes of both.
    bytes: usize,
    /// Whether this node's part of the round is with the others.
    has_shared: bool,
}

#[derive(Clone, Debug, Default)]
struct Rank {
    /// It has said `init`.
    has_come: bool,
    /// Between `init` and `finalize`.
    is_in: bool,
    /// It has come to the barrier that is on.
    is_there: bool,
    /// It waits there.
    waits: bool,
    /// What it has said since it was released from there: that is for after the barrier.
    early: Option<Vec<String>>,
    has_ended: bool,
    /// In the middle of asking for more processes.
    spawns: bool,
}

/// What a node tells the others in a round.
#[derive(Debug, Encode, Decode)]
struct Part {
    #[n(0)]
    fresh: Vec<(String, String)>,
    /// Some rank has ended, and will never come to a barrier.
    #[n(1)]
    lacks: bool,
    /// All of them have.
    #[n(2)]
    is_over: bool,
}

impl Server {
    /// For a gang with so many ranks on each of its nodes, on one of them.
    pub(crate) fn new(nodes: &[u32], here: usize) -> Server {
        let own = nodes.get(here).map_or(0, |ranks| *ranks as usize);
        let mapping = mapping(nodes);
        // Without it, ranks compare the names of their hosts.
        let mapping = Some(mapping).filter(|mapping| mapping.len() <= MAXES[2]);
        Server {
            world_size: nodes.iter().fold(0, |sum: u32, ranks| sum.saturating_add(*ranks)),
            ranks: vec![Rank::default(); own],
            values: mapping.map(|it| ("PMI_process_mapping".into(), it)).into_iter().collect(),
            fresh: Vec::new(),
            bytes: 0,
            has_shared: false,
        }
    }

    /// A rank has said a line.
    pub(crate) fn on_line(&mut self, rank: u32, line: &str) -> Vec<Act> {
        let Some(state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let ends = matches!(Command::read(line), Some(Command::Finalize | Command::Abort { .. }));
        if let Some(early) = state.early.as_mut().filter(|_| !ends) {
            if early.len() == EARLY_MAX {
                return vec![Act::HangUp(
                    rank,
                    "the rank sent too many PMI requests without waiting for replies".into(),
                )];
            }
            early.push(line.into());
            return Vec::new();
        }
        if state.spawns {
            state.spawns = line != SPAWN_END;
            let refused = (!state.spawns).then(|| refusal("spawn_result"));
            return refused.map(|answer| Act::Say(rank, answer)).into_iter().collect();
        }
        let Some(command) = Command::read(line) else {
            let start: String = line.chars().take(80).collect();
            return vec![Act::HangUp(rank, format!("{start:?} is not a PMI-1 command"))];
        };
        let answer = match command {
            // Also to who offers 1.2, which has barriers of some ranks alone.
            Command::Init { version: 1 } => {
                (state.has_come, state.is_in) = (true, true);
                "cmd=response_to_init rc=0 pmi_version=1 pmi_subversion=1".into()
            }
            Command::Init { version } => {
                let why = format!(
                    "the rank's MPI library uses PMI-{version}, but only PMI-1 is supported: \
                     use an MPI built without PMI-{version}"
                );
                return vec![Act::HangUp(rank, why)];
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
                (state.is_there, state.waits) = (true, true);
                return self.next_part().into_iter().collect();
            }
            // The socket stays: whoever has several sessions begins again on it.
            Command::Finalize => {
                state.is_in = false;
                "cmd=finalize_ack rc=0".into()
            }
            Command::Abort { code } => return vec![Act::Abort(rank, code)],
            Command::Spawn => {
                state.spawns = true;
                return Vec::new();
            }
            Command::Refused { answer } => refusal(answer),
        };
        vec![Act::Say(rank, answer)]
    }

    /// Whether every rank of this node has begun to look for the others.
    pub(crate) fn have_come(&self) -> bool {
        self.ranks.iter().all(|rank| rank.has_come)
    }

    /// The parts of all nodes for the round in which this one has shared its own.
    pub(crate) fn shared(&mut self, parts: &[Vec<u8>]) -> Vec<Act> {
        self.has_shared = false;
        // Of a node whose part cannot be read, nobody will meet the others.
        let lost = || Part { fresh: Vec::new(), lacks: true, is_over: false };
        let parts = parts.iter().map(|part| minicbor::decode(part).unwrap_or_else(|_| lost()));
        let (mut is_over, mut lacks) = (true, false);
        for part in parts {
            is_over &= part.is_over;
            lacks |= part.lacks;
            for (key, value) in part.fresh {
                let (bytes, key_len) = (size(&key, &value), key.len());
                let before = self.values.insert(key, value);
                // Each program of a script puts the same keys again.
                let before = before.map_or(0, |value| ENTRY_BYTES + key_len + value.len());
                self.bytes = (self.bytes + bytes).saturating_sub(before);
            }
        }
        if is_over {
            return vec![Act::Over];
        }
        let answer = format!("cmd=barrier_out rc={}", if lacks { -1 } else { 0 });
        let (mut acts, mut said) = (Vec::new(), Vec::new());
        for (rank, state) in (0..).zip(&mut self.ranks) {
            state.is_there = false;
            if std::mem::take(&mut state.waits) {
                acts.push(Act::Say(rank, answer.clone()));
            }
            said.extend(state.early.take().into_iter().flatten().map(|line| (rank, line)));
        }
        for (rank, line) in said {
            acts.extend(self.on_line(rank, &line));
        }
        acts.extend(self.next_part());
        acts
    }

    /// Whether somebody waits in a barrier.
    pub(crate) fn is_waited(&self) -> bool {
        self.ranks.iter().any(|rank| rank.waits)
    }

    /// Lets those that wait in a barrier go on, as if all had come. What they ask for next is
    /// answered when all have.
    ///
    /// Before 4.2, a rank of MPICH that ends waits in a barrier, and so does not answer the others
    /// over TCP, which wait for that before they come: github.com/pmodels/mpich/pull/6596.
    pub(crate) fn release(&mut self) -> Vec<Act> {
        let waiting = (0..).zip(&mut self.ranks).filter(|(_, state)| state.waits);
        let released = waiting.map(|(rank, state)| {
            (state.waits, state.early) = (false, Some(Vec::new()));
            Act::Say(rank, "cmd=barrier_out rc=0".into())
        });
        released.collect()
    }

    /// A rank has ended. Whoever is in a barrier is told so, and no longer waits for it.
    pub(crate) fn ended(&mut self, rank: u32) -> Vec<Act> {
        let Some(state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let left = std::mem::take(&mut state.is_in).then_some(Act::Left(rank));
        state.has_ended = true;
        // It ended within the barrier, and not behind it.
        state.is_there &= !std::mem::take(&mut state.waits);
        left.into_iter().chain(self.next_part()).collect()
    }

    /// This node's part, once all of its ranks are in the barrier or have ended.
    fn next_part(&mut self) -> Option<Act> {
        let is_over = self.ranks.iter().all(|rank| rank.has_ended);
        let some_are_there = self.ranks.iter().any(|rank| rank.is_there);
        let all_have_come = self.ranks.iter().all(|rank| rank.is_there || rank.has_ended);
        if self.has_shared || !all_have_come || !some_are_there && !is_over {
            return None;
        }
        self.has_shared = true;
        let fresh = std::mem::take(&mut self.fresh);
        // They come back with those of the others.
        self.bytes -= fresh.iter().map(|(key, value)| size(key, value)).sum::<usize>();
        let lacks = self.ranks.iter().any(|rank| rank.has_ended && !rank.is_there);
        let part = Part { fresh, lacks, is_over };
        Some(Act::Share(minicbor::to_vec(part).expect("writing to memory does not fail")))
    }

    /// Takes a value in, and says so.
    fn put(&mut self, key: &str, value: &str) -> String {
        let bytes = self.bytes + size(key, value);
        if bytes > PMI_BYTES_MAX {
            return format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        }
        self.bytes = bytes;
        self.fresh.push((key.into(), value.into()));
        "cmd=put_result rc=0".into()
    }
}

/// What a value takes of the shim's memory.
fn size(key: &str, value: &str) -> usize {
    ENTRY_BYTES + key.len() + value.len()
}

fn refusal(answer: &str) -> String {
    format!("cmd={answer} rc=-1 msg=not_supported")
}

/// Which ranks live on which node, as `(first node, nodes, ranks on each)` for each run of equal
/// nodes. Ranks of one node share its memory.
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
    fn nodes_with_as_many_ranks_stand_together() {
        assert_eq!(mapping(&[4]), "(vector,(0,1,4))");
        assert_eq!(mapping(&[2, 2, 1, 2]), "(vector,(0,2,2),(2,1,1),(3,1,2))");
        let uneven: Vec<u32> = (0..200).map(|node| 1 + node % 2).collect();
        let get = "cmd=get kvsname=yard key=PMI_process_mapping";
        let answer = Server::new(&uneven, 0).on_line(0, get);
        assert_eq!(answer, [Act::Say(0, "cmd=get_result rc=-1 msg=key_not_found".into())]);
    }

    #[test]
    fn what_ranks_put_is_bounded() {
        let mut server = Server::new(&[1], 0);
        let put = format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 2));
        assert_eq!(server.on_line(0, &put), [Act::Say(0, "cmd=put_result rc=0".into())]);
        let refused = format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        assert_eq!(server.on_line(0, &put), [Act::Say(0, refused)]);
    }

    #[test]
    fn programs_that_follow_each_other_put_the_same_keys_again() {
        let mut server = Server::new(&[1], 0);
        let put = format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 3));
        for _ in 0..10 {
            assert_eq!(server.on_line(0, &put), [Act::Say(0, "cmd=put_result rc=0".into())]);
            let acts = server.on_line(0, "cmd=barrier_in");
            let [Act::Share(part)] = &acts[..] else { panic!("{acts:?}") };
            server.shared(std::slice::from_ref(part));
        }
    }

    #[test]
    fn empty_values_take_memory_too() {
        let mut server = Server::new(&[1], 0);
        for _ in 0..PMI_BYTES_MAX / ENTRY_BYTES {
            server.on_line(0, "cmd=put kvsname=yard key= value=");
        }
        let told = server.on_line(0, "cmd=put kvsname=yard key= value=");
        assert_ne!(told, [Act::Say(0, "cmd=put_result rc=0".into())]);
    }
}

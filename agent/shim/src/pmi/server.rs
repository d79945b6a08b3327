//! The PMI-1 server of one node. MPI ranks use PMI, the Process Management Interface, to exchange
//! their addresses through a key-value space, and to wait at barriers. A `rank` in this module is a
//! local rank: an index among this node's ranks.
//!
//! For each barrier, the nodes of the gang run one all-gather *round*, to which each contributes a
//! [`Part`].

use super::line::{Request, SPAWN_END};
use crate::limits::PMI_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The name of the only key-value space.
const KEY_VALUE_SPACE_NAME: &str = "yard";
/// The size limit of the key-value space's name. This limit and the two below must together fit a
/// client's line buffer of 1,024 bytes.
const SPACE_NAME_BYTES_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 640;

/// The memory overhead of a key-value entry, in addition to its text.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The maximum number of deferred requests per rank; see [`PmiServer::release_barrier_early`]. A
/// well-behaved rank sends one request, and waits for the reply.
const DEFERRED_REQUESTS_MAX: usize = 8;

/// An action for the shim to perform. In each variant, the `u32` is a local rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PmiAction {
    /// Send a reply line to a rank.
    Reply(u32, String),
    /// Send this node's part of the next round to all nodes.
    Contribute(Vec<u8>),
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
pub(crate) struct PmiServer {
    /// The number of ranks in the whole gang.
    world_size: u32,
    /// This node's ranks, by local rank.
    ranks: Vec<RankState>,
    /// The values that the ranks of all nodes put before the last barrier.
    values: BTreeMap<String, String>,
    /// The values that this node's ranks have put since the last barrier.
    new_values: Vec<(String, String)>,
    /// The memory that `values` and `new_values` use.
    stored_bytes: usize,
    /// Whether this node has sent its part of the current round.
    has_contributed: bool,
}

#[derive(Clone, Debug, Default)]
struct RankState {
    /// The rank has sent `init`.
    has_initialized: bool,
    /// The rank has sent `init`, and no `finalize` since.
    is_in_session: bool,
    /// The rank has reached the current barrier. This stays true after an early release.
    is_at_barrier: bool,
    /// The rank has reached the barrier, and has not been released yet.
    is_awaiting_barrier_reply: bool,
    /// `Some` after [`PmiServer::release_barrier_early`] has released the rank. Contains the rank's
    /// requests since then, which are handled once the barrier completes. `finalize` and `abort`
    /// are never deferred.
    deferred_requests: Option<Vec<String>>,
    has_exited: bool,
    /// The rank is sending a multi-line spawn request.
    is_sending_spawn_request: bool,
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
    have_all_ranks_exited: bool,
}

impl PmiServer {
    /// Creates the server of the node with `node_rank`. `rank_counts` contains the number of ranks
    /// on each node of the gang.
    pub(crate) fn new(rank_counts: &[u32], node_rank: usize) -> PmiServer {
        let local_rank_count = rank_counts.get(node_rank).map_or(0, |count| *count as usize);
        let process_mapping = format_process_mapping(rank_counts);
        let mut values = BTreeMap::new();
        // Omit a mapping that is too long. Ranks then compare their host names instead.
        if process_mapping.len() <= VALUE_BYTES_MAX {
            values.insert("PMI_process_mapping".into(), process_mapping);
        }
        PmiServer {
            world_size: rank_counts.iter().fold(0, |sum: u32, count| sum.saturating_add(*count)),
            ranks: vec![RankState::default(); local_rank_count],
            values,
            new_values: Vec::new(),
            stored_bytes: 0,
            has_contributed: false,
        }
    }

    /// Handles a request line from a rank.
    pub(crate) fn on_line(&mut self, rank: u32, line: &str) -> Vec<PmiAction> {
        let Some(rank_state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let ends_session =
            matches!(Request::parse(line), Some(Request::Finalize | Request::Abort { .. }));
        if let Some(deferred_requests) =
            rank_state.deferred_requests.as_mut().filter(|_| !ends_session)
        {
            if deferred_requests.len() == DEFERRED_REQUESTS_MAX {
                let reason = "the rank sent too many PMI requests without waiting for replies";
                return vec![PmiAction::Disconnect(rank, reason.into())];
            }
            deferred_requests.push(line.into());
            return Vec::new();
        }
        if rank_state.is_sending_spawn_request {
            rank_state.is_sending_spawn_request = line != SPAWN_END;
            if rank_state.is_sending_spawn_request {
                return Vec::new();
            }
            return vec![PmiAction::Reply(rank, unsupported_reply("spawn_result"))];
        }
        let Some(request) = Request::parse(line) else {
            let line_start: String = line.chars().take(80).collect();
            return vec![PmiAction::Disconnect(
                rank,
                format!("{line_start:?} is not a PMI-1 command"),
            )];
        };
        self.on_request(rank, request)
    }

    /// Handles a parsed request. `rank` must be a valid local rank.
    fn on_request(&mut self, rank: u32, request: Request<'_>) -> Vec<PmiAction> {
        let rank_state = &mut self.ranks[rank as usize];
        let reply = match request {
            // Reply with version 1.1 even if the client offers 1.2, whose barriers of rank subsets
            // this server does not support.
            Request::Init { version: 1 } => {
                rank_state.has_initialized = true;
                rank_state.is_in_session = true;
                "cmd=response_to_init rc=0 pmi_version=1 pmi_subversion=1".into()
            }
            Request::Init { version } => {
                let reason = format!(
                    "the rank's MPI library uses PMI-{version}, but only PMI-1 is supported: \
                     use an MPI built without PMI-{version}"
                );
                return vec![PmiAction::Disconnect(rank, reason)];
            }
            Request::GetLengthLimits => {
                format!(
                    "cmd=maxes rc=0 kvsname_max={SPACE_NAME_BYTES_MAX} keylen_max={KEY_BYTES_MAX} \
                     vallen_max={VALUE_BYTES_MAX}"
                )
            }
            Request::GetUniverseSize => format!("cmd=universe_size rc=0 size={}", self.world_size),
            Request::GetAppNumber => "cmd=appnum rc=0 appnum=0".into(),
            Request::GetKeyValueSpaceName => {
                format!("cmd=my_kvsname rc=0 kvsname={KEY_VALUE_SPACE_NAME}")
            }
            Request::Put { key, value } => self.put(key, value),
            Request::Get { key } => match self.values.get(key) {
                Some(value) => format!("cmd=get_result rc=0 value={value}"),
                None => "cmd=get_result rc=-1 msg=key_not_found".into(),
            },
            Request::Barrier => {
                rank_state.is_at_barrier = true;
                rank_state.is_awaiting_barrier_reply = true;
                return self.contribute_if_ready().into_iter().collect();
            }
            // Keep the socket open: a rank may start another session on it.
            Request::Finalize => {
                rank_state.is_in_session = false;
                "cmd=finalize_ack rc=0".into()
            }
            Request::Abort { exit_code } => return vec![PmiAction::Abort(rank, exit_code)],
            Request::Spawn => {
                rank_state.is_sending_spawn_request = true;
                return Vec::new();
            }
            Request::Unsupported { reply_command } => unsupported_reply(reply_command),
        };
        vec![PmiAction::Reply(rank, reply)]
    }

    /// Whether every rank of this node has sent `init`.
    pub(crate) fn have_all_ranks_initialized(&self) -> bool {
        self.ranks.iter().all(|rank_state| rank_state.has_initialized)
    }

    /// Completes the current round with the parts of all nodes.
    pub(crate) fn on_round_complete(&mut self, parts: &[Vec<u8>]) -> Vec<PmiAction> {
        self.has_contributed = false;
        // Treat an undecodable part as a node whose ranks never reach the barrier.
        let undecodable_part = || Part {
            new_values: Vec::new(),
            has_missing_rank: true,
            have_all_ranks_exited: false,
        };
        let parts =
            parts.iter().map(|part| minicbor::decode(part).unwrap_or_else(|_| undecodable_part()));
        let mut have_all_ranks_exited = true;
        let mut has_missing_rank = false;
        for part in parts {
            have_all_ranks_exited &= part.have_all_ranks_exited;
            has_missing_rank |= part.has_missing_rank;
            for (key, value) in part.new_values {
                let added_bytes = entry_bytes(&key, &value);
                let key_len = key.len();
                let old_value = self.values.insert(key, value);
                // A script may run several MPI programs in turn, and each puts the same keys again.
                // An overwritten value no longer counts towards `PMI_BYTES_MAX`.
                let freed_bytes =
                    old_value.map_or(0, |value| ENTRY_OVERHEAD_BYTES + key_len + value.len());
                self.stored_bytes = (self.stored_bytes + added_bytes).saturating_sub(freed_bytes);
            }
        }
        if have_all_ranks_exited {
            return vec![PmiAction::AllExited];
        }
        let reply = format!("cmd=barrier_out rc={}", if has_missing_rank { -1 } else { 0 });
        let mut actions = Vec::new();
        let mut deferred_lines = Vec::new();
        for (rank, rank_state) in (0..).zip(&mut self.ranks) {
            rank_state.is_at_barrier = false;
            if std::mem::take(&mut rank_state.is_awaiting_barrier_reply) {
                actions.push(PmiAction::Reply(rank, reply.clone()));
            }
            let deferred_requests = rank_state.deferred_requests.take().unwrap_or_default();
            deferred_lines.extend(deferred_requests.into_iter().map(|line| (rank, line)));
        }
        for (rank, line) in deferred_lines {
            actions.extend(self.on_line(rank, &line));
        }
        actions.extend(self.contribute_if_ready());
        actions
    }

    /// Whether any rank is waiting for the barrier's reply.
    pub(crate) fn has_barrier_waiters(&self) -> bool {
        self.ranks.iter().any(|rank_state| rank_state.is_awaiting_barrier_reply)
    }

    /// Releases the waiting ranks from the barrier early. Their next requests, other than
    /// `finalize` and `abort`, are deferred until the barrier completes.
    ///
    /// This resolves a deadlock in MPICH versions before 4.2: a finalizing rank waits in a barrier
    /// without serving its TCP peers, which need its response to reach that barrier. See
    /// github.com/pmodels/mpich/pull/6596.
    pub(crate) fn release_barrier_early(&mut self) -> Vec<PmiAction> {
        let waiting_ranks = (0..)
            .zip(&mut self.ranks)
            .filter(|(_, rank_state)| rank_state.is_awaiting_barrier_reply);
        let replies = waiting_ranks.map(|(rank, rank_state)| {
            rank_state.is_awaiting_barrier_reply = false;
            rank_state.deferred_requests = Some(Vec::new());
            PmiAction::Reply(rank, "cmd=barrier_out rc=0".into())
        });
        replies.collect()
    }

    /// Handles a rank's exit. A barrier that the rank has not reached fails instead of waiting for
    /// it.
    pub(crate) fn on_exit(&mut self, rank: u32) -> Vec<PmiAction> {
        let Some(rank_state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        let unfinalized_exit_action = std::mem::take(&mut rank_state.is_in_session)
            .then_some(PmiAction::ExitedWithoutFinalize(rank));
        rank_state.has_exited = true;
        // A rank that exits while it waits for the barrier's reply no longer counts as having
        // reached the barrier. A rank that was released early still does.
        rank_state.is_at_barrier &= !std::mem::take(&mut rank_state.is_awaiting_barrier_reply);
        unfinalized_exit_action.into_iter().chain(self.contribute_if_ready()).collect()
    }

    /// Returns the action that sends this node's part, once per round, when all of the node's ranks
    /// have reached the barrier or exited.
    fn contribute_if_ready(&mut self) -> Option<PmiAction> {
        let have_all_exited = self.ranks.iter().all(|rank_state| rank_state.has_exited);
        let is_any_at_barrier = self.ranks.iter().any(|rank_state| rank_state.is_at_barrier);
        let is_any_before_barrier =
            self.ranks.iter().any(|rank_state| !rank_state.is_at_barrier && !rank_state.has_exited);
        let needs_round = is_any_at_barrier || have_all_exited;
        if self.has_contributed || is_any_before_barrier || !needs_round {
            return None;
        }
        self.has_contributed = true;
        let new_values = std::mem::take(&mut self.new_values);
        // `on_round_complete` counts these values again, with those of all other nodes.
        self.stored_bytes -=
            new_values.iter().map(|(key, value)| entry_bytes(key, value)).sum::<usize>();
        let has_missing_rank =
            self.ranks.iter().any(|rank_state| rank_state.has_exited && !rank_state.is_at_barrier);
        let part = Part { new_values, has_missing_rank, have_all_ranks_exited: have_all_exited };
        Some(PmiAction::Contribute(
            minicbor::to_vec(part).expect("writing to memory does not fail"),
        ))
    }

    /// Stores a value, and returns the reply line.
    fn put(&mut self, key: &str, value: &str) -> String {
        let new_stored_bytes = self.stored_bytes + entry_bytes(key, value);
        if new_stored_bytes > PMI_BYTES_MAX {
            return format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        }
        self.stored_bytes = new_stored_bytes;
        self.new_values.push((key.into(), value.into()));
        "cmd=put_result rc=0".into()
    }
}

/// The memory that an entry uses in the shim.
fn entry_bytes(key: &str, value: &str) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len() + value.len()
}

fn unsupported_reply(reply_command: &str) -> String {
    format!("cmd={reply_command} rc=-1 msg=not_supported")
}

/// Formats the value of `PMI_process_mapping`, which has `(first node, node count, ranks per node)`
/// for each group of consecutive nodes with equal rank counts. From this mapping, ranks learn which
/// peers are on their node and can use shared memory.
fn format_process_mapping(rank_counts: &[u32]) -> String {
    let mut text = String::from("(vector");
    let mut first_node = 0;
    for node_group in rank_counts.chunk_by(|a, b| a == b) {
        let ranks_per_node = node_group[0];
        text += &format!(",({first_node},{},{ranks_per_node})", node_group.len());
        first_node += node_group.len();
    }
    text + ")"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mapping_groups_equal_rank_counts_and_is_omitted_if_too_long() {
        assert_eq!(format_process_mapping(&[4]), "(vector,(0,1,4))");
        assert_eq!(format_process_mapping(&[2, 2, 1, 2]), "(vector,(0,2,2),(2,1,1),(3,1,2))");
        let alternating_rank_counts: Vec<u32> = (0..200).map(|node| 1 + node % 2).collect();
        let get_request = "cmd=get kvsname=yard key=PMI_process_mapping";
        let actions = PmiServer::new(&alternating_rank_counts, 0).on_line(0, get_request);
        assert_eq!(actions, [PmiAction::Reply(0, "cmd=get_result rc=-1 msg=key_not_found".into())]);
    }

    #[test]
    fn the_size_of_stored_values_is_limited() {
        let mut server = PmiServer::new(&[1], 0);
        let put_request =
            format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 2));
        assert_eq!(
            server.on_line(0, &put_request),
            [PmiAction::Reply(0, "cmd=put_result rc=0".into())]
        );
        let error_reply = format!("cmd=put_result rc=-1 msg=more_than_{PMI_BYTES_MAX}_bytes");
        assert_eq!(server.on_line(0, &put_request), [PmiAction::Reply(0, error_reply)]);
    }

    #[test]
    fn overwritten_values_do_not_count_towards_the_limit() {
        let mut server = PmiServer::new(&[1], 0);
        let put_request =
            format!("cmd=put kvsname=yard key=k value={}", "x".repeat(PMI_BYTES_MAX / 3));
        for _ in 0..10 {
            assert_eq!(
                server.on_line(0, &put_request),
                [PmiAction::Reply(0, "cmd=put_result rc=0".into())]
            );
            let actions = server.on_line(0, "cmd=barrier_in");
            let [PmiAction::Contribute(part)] = &actions[..] else { panic!("{actions:?}") };
            server.on_round_complete(std::slice::from_ref(part));
        }
    }

    #[test]
    fn empty_entries_count_towards_the_limit() {
        let mut server = PmiServer::new(&[1], 0);
        for _ in 0..PMI_BYTES_MAX / ENTRY_OVERHEAD_BYTES {
            server.on_line(0, "cmd=put kvsname=yard key= value=");
        }
        let reply = server.on_line(0, "cmd=put kvsname=yard key= value=");
        assert_ne!(reply, [PmiAction::Reply(0, "cmd=put_result rc=0".into())]);
    }
}

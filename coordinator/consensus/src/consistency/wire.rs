//! The messages of the consistency check, encoded as CBOR with numbered fields.
//!
//! For hashing, the state is divided into fixed parts, called *slices*. A *scan* hashes a range of
//! them. The *hash schema* defines how the state is hashed at a feature level, including the number
//! of slices.

use crate::limits::{MEMBER_MESSAGE_BYTES_MAX, RECENT_SCANS_MAX, SLICES_PER_SCAN_MAX};
use crate::raft::Ack;
use crate::storage::{Position, Vote};
use minicbor::{Decode, Encode};
use yard_common::id::{FeatureLevel, LogIndex, MemberId};
use yard_core::state::{HashSchema, State};

/// The hashes of a member's state after it has applied the log up to one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct StateHashes {
    /// The index of that entry.
    #[n(0)]
    pub(crate) index: LogIndex,
    /// The cluster's feature level.
    #[n(1)]
    pub(crate) feature_level: FeatureLevel,
    /// The hash over the replies and events of all commands applied so far.
    #[n(2)]
    pub(crate) history_hash: u64,
    /// A rolling hash of the records that the state stores. Each command hashes the next few
    /// existing records, whether or not it has changed them.
    #[n(3)]
    pub(crate) digest: u64,
    /// The number of the hash schema, which changes only with the feature level.
    #[n(4)]
    pub(crate) schema_number: u16,
}

impl StateHashes {
    /// Whether both sets of hashes are for the same entry and use the same hash schema.
    pub(crate) fn is_comparable_with(&self, other: &StateHashes) -> bool {
        self.index == other.index && self.schema_number == other.schema_number
    }

    /// The hashes of `state`, whose last applied entry is `index`.
    pub(crate) fn from_state(index: LogIndex, state: &State) -> StateHashes {
        let feature_level = state.feature_level;
        let history_hash = state.history_hash;
        let digest = state.digest.hash;
        let schema_number = state.schema().number;
        StateHashes { index, feature_level, history_hash, digest, schema_number }
    }
}

/// A request for a scan: to hash a range of slices of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ScanRequest {
    /// The state is hashed as it is right after this entry.
    #[n(0)]
    pub(crate) index: LogIndex,
    /// The first slice.
    #[n(1)]
    pub(crate) first_slice: u16,
    /// The slice after the last one.
    #[n(2)]
    pub(crate) end_slice: u16,
    /// The number of the hash schema.
    #[n(3)]
    pub(crate) schema_number: u16,
}

impl ScanRequest {
    /// Whether the range has between 1 and `SLICES_PER_SCAN_MAX` slices.
    pub(crate) fn is_valid(&self) -> bool {
        self.first_slice < self.end_slice
            && self.end_slice - self.first_slice <= SLICES_PER_SCAN_MAX
    }

    /// Whether the request is valid for a state with this hash schema.
    pub(crate) fn is_valid_for(&self, schema: HashSchema) -> bool {
        self.is_valid()
            && self.schema_number == schema.number
            && self.end_slice <= schema.slice_count
    }
}

/// The result of a completed scan.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ScanResult {
    #[n(0)]
    pub(crate) request: ScanRequest,
    /// One hash per slice.
    #[n(1)]
    pub(crate) hashes: Vec<u64>,
}

/// The vote and the log entries that one member, the observer, knows another member to have made
/// durable. If the observed member no longer has them, its data directory was rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ObservedDurableData {
    /// The highest vote that the observed member has ever reported.
    #[n(0)]
    pub(crate) highest_vote: Option<Vote>,
    /// The observed member's latest acknowledgement, sent while the observer was its leader.
    #[n(1)]
    pub(crate) last_ack: Option<Ack>,
}

/// The status that a member reports about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct MemberStatus {
    /// The vote that is durable on its disk.
    #[n(0)]
    pub(crate) vote: Option<Vote>,
    /// The last entry of its log.
    #[n(1)]
    pub(crate) last_position: Option<Position>,
    /// Whether its disk has too little free space for new work.
    #[n(2)]
    pub(crate) is_disk_space_low: bool,
    /// The free space on its disk.
    #[n(3)]
    pub(crate) free_bytes: u64,
    /// Its current cluster time.
    #[n(4)]
    pub(crate) cluster_ms: u64,
}

/// A request for another member's hashes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct CompareRequest {
    /// The sender.
    #[n(0)]
    pub(crate) from: MemberId,
    /// The entry whose hashes are requested.
    #[n(1)]
    pub(crate) index: LogIndex,
    /// The slices to hash next. Only the leader sets it.
    #[n(2)]
    pub(crate) scan_request: Option<ScanRequest>,
    /// The sender's status.
    #[n(3)]
    pub(crate) status: MemberStatus,
    /// The recipient's durable data, as the sender has observed it.
    #[n(4)]
    pub(crate) observed_durable_data: ObservedDurableData,
}

/// The reply to a [`CompareRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct CompareReply {
    /// The hashes at the requested entry, or at the last applied entry if that is earlier. `None`
    /// if the requested entry is too old.
    #[n(0)]
    pub(crate) state_hashes: Option<StateHashes>,
    /// The results of the replying member's latest scans.
    #[n(1)]
    pub(crate) recent_scans: Vec<ScanResult>,
    /// The replying member's status.
    #[n(2)]
    pub(crate) status: MemberStatus,
    /// The requester's durable data, as the replying member has observed it.
    #[n(3)]
    pub(crate) observed_durable_data: ObservedDurableData,
}

impl CompareReply {
    /// Whether the scans are within their limits, and have one hash per slice.
    pub(crate) fn is_valid(&self) -> bool {
        let is_valid_scan = |scan: &ScanResult| {
            let request = &scan.request;
            request.is_valid()
                && scan.hashes.len() == usize::from(request.end_slice - request.first_slice)
        };
        self.recent_scans.len() <= RECENT_SCANS_MAX && self.recent_scans.iter().all(is_valid_scan)
    }
}

/// Decodes a message. Returns `None` if it is too long or malformed.
pub(crate) fn decode_message<'b, T: Decode<'b, ()>>(body: &'b [u8]) -> Option<T> {
    let is_within_limit = body.len() <= MEMBER_MESSAGE_BYTES_MAX;
    is_within_limit.then(|| minicbor::decode(body).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_and_scans_of_another_schema_are_not_compared() {
        let our_hashes = StateHashes::from_state(LogIndex(5), &State::default());
        let their_hashes = StateHashes {
            schema_number: our_hashes.schema_number + 1,
            history_hash: 7,
            ..our_hashes
        };
        assert!(!our_hashes.is_comparable_with(&their_hashes), "the schemas differ");
        assert!(
            our_hashes.is_comparable_with(&StateHashes { history_hash: 7, ..our_hashes }),
            "only the hashes differ"
        );
        let schema = State::default().schema();
        let request = ScanRequest {
            index: LogIndex(5),
            first_slice: 0,
            end_slice: 4,
            schema_number: schema.number,
        };
        assert!(request.is_valid_for(schema));
        assert!(!ScanRequest { schema_number: schema.number + 1, ..request }.is_valid_for(schema));
        let slice_count = schema.slice_count;
        assert!(
            !ScanRequest { first_slice: slice_count - 1, end_slice: slice_count + 1, ..request }
                .is_valid_for(schema),
            "the range exceeds the schema's slices"
        );
    }
}

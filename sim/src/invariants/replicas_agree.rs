//! Coordinators that have applied the same entries have the same state. At every entry, two hashes
//! are compared: one of all replies and events so far, and one of the state's contents. At the end
//! of the run, the serialized states are compared byte for byte, and the state must be unchanged by
//! a round trip through a snapshot. Part of property P8 (see the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_core::state::State;

/// Keeps the hashes of the first coordinator to reach each log index, to compare the others with.
#[derive(Debug, Default)]
pub struct ReplicasAgree {
    first_replicas: BTreeMap<u64, ReplicaHashes>,
}

/// The hashes of one coordinator's state at a log index.
#[derive(Clone, Copy, Debug)]
struct ReplicaHashes {
    member_index: usize,
    /// The hash of all replies and events so far.
    history_hash: u64,
    contents_hash: u64,
}

impl Invariant for ReplicasAgree {
    fn name(&self) -> &'static str {
        "replicas_agree"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::ReplicaAdvanced { member_index, log_index, state } => {
                let replica = ReplicaHashes {
                    member_index: *member_index,
                    history_hash: state.history_hash,
                    contents_hash: state.digest.hash,
                };
                let first_replica = *self.first_replicas.entry(*log_index).or_insert(replica);
                if first_replica.history_hash != replica.history_hash
                    || first_replica.contents_hash != replica.contents_hash
                {
                    let first_member = first_replica.member_index;
                    return Err(format!(
                        "coordinators {first_member} and {member_index} differ at entry {log_index}"
                    ));
                }
            }
            Observation::RunFinished { state, members, .. } => {
                let bytes = state.to_bytes();
                for (member_index, member) in members.iter().enumerate() {
                    let is_at_same_index =
                        member.is_up && member.state.applied_index == state.applied_index;
                    if is_at_same_index && member.state.to_bytes() != bytes {
                        return Err(format!(
                            "the state of coordinator {member_index} differs at the end"
                        ));
                    }
                }
                let restored =
                    State::from_bytes(&bytes).map_err(|error| format!("snapshot: {error}"))?;
                if restored.to_bytes() != bytes {
                    return Err("a restored snapshot serializes differently".into());
                }
            }
            _ => {}
        }
        Ok(())
    }
}

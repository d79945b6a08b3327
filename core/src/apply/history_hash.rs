//! The running hash of all replies and events, which the coordinators compare.
//!
//! A rejection contributes only its error code and its object, so that all of its text may change.
//! Below the feature level `VERIFIED_RESULTS`, it contributes its whole encoding, which includes
//! the frozen key of its [`crate::detail::Detail`].

use super::Context;
use crate::command::{Object, Rejection, Reply};
use crate::encoding::chained_hash;
use crate::state::State;
use crate::{feature, mutant};

impl State {
    /// Adds a command's reply and events to the running hash.
    pub(super) fn extend_history_hash(
        &mut self,
        reply: &Result<Reply, Rejection>,
        context: &Context,
    ) {
        let Context { log_index, events, .. } = context;
        // Mutant: a value that differs between coordinators enters the hash.
        let seed = if mutant!("hash_differs_by_coordinator") {
            self.history_hash ^ events.as_ptr() as u64
        } else {
            self.history_hash
        };
        self.history_hash = match reply {
            _ if self.feature_level < feature::VERIFIED_RESULTS => {
                chained_hash(seed, &(log_index, reply, events))
            }
            Ok(Reply::PlanApplied { placements }) => {
                let placements: Vec<_> = placements.iter().map(without_text).collect();
                chained_hash(seed, &(log_index, placements, events))
            }
            Ok(_) | Err(_) => chained_hash(seed, &(log_index, without_text(reply), events)),
        };
    }
}

fn without_text<T>(result: &Result<T, Rejection>) -> Result<&T, (u16, Option<Object>)> {
    result.as_ref().map_err(|rejection| (rejection.code().number(), rejection.object()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Actor, Envelope, Stamp};
    use yard_common::id::{FeatureLevel, JobId, LeaderId, LogIndex, MemberId};

    /// The hash of a rejection as the reply to a command, and as the result of a placement.
    fn hashes(feature_level: FeatureLevel, rejection: Rejection) -> [u64; 2] {
        let leader = LeaderId { term: 1, member: MemberId(1) };
        let envelope =
            Envelope { actor: Actor::Leader, leader, stamp: Stamp::default(), request_id: None };
        let plan_reply = Reply::PlanApplied { placements: vec![Err(rejection.clone())] };
        [Err(rejection), Ok(plan_reply)].map(|reply| {
            let mut state = State { feature_level, ..State::default() };
            state.extend_history_hash(&reply, &Context::new(LogIndex(1), &envelope));
            state.history_hash
        })
    }

    #[test]
    fn only_the_code_and_the_object_of_a_rejection_are_hashed() {
        let job = |id| Object::Job(JobId(id));
        let in_use = |id, text: &str| Rejection::InUse(job(id), text.to_string().into());
        let invalid = |field| Rejection::invalid(field, String::new().into());
        let wrong_state = Rejection::WrongState(job(1), "a".to_string().into());
        for (left, right, is_text_only) in [
            (in_use(1, "a"), in_use(1, "b"), true),
            (invalid("a"), invalid("b"), true),
            (in_use(1, "a"), in_use(2, "a"), false),
            (in_use(1, "a"), wrong_state, false),
        ] {
            let are_equal_at = |level| {
                let [left, right] = [&left, &right].map(|it| hashes(level, it.clone()));
                [left[0] == right[0], left[1] == right[1]]
            };
            assert_eq!(are_equal_at(feature::VERIFIED_RESULTS), [is_text_only; 2], "{right}");
            assert_eq!(are_equal_at(feature::replay::EXPIRED_REPAIRS), [false; 2], "{right}");
        }
    }
}

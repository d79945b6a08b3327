//! A request takes effect once: however often it is repeated, it gets the same reply and creates at
//! most one job.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::RequestId;
use yard_core::command::{Actor, Reply};

/// Tracks the first successful reply to each request.
#[derive(Debug, Default)]
pub struct RequestsIdempotent {
    first_replies: BTreeMap<(Actor, RequestId), Reply>,
}

impl Invariant for RequestsIdempotent {
    fn name(&self) -> &'static str {
        "requests_idempotent"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(applied_command) => {
                let (Some(request), Ok(reply)) =
                    (applied_command.envelope.request_id, &applied_command.result.reply)
                else {
                    return Ok(());
                };
                let key = (applied_command.envelope.actor, request);
                match self.first_replies.get(&key) {
                    None => {
                        self.first_replies.insert(key, reply.clone());
                    }
                    Some(first_reply) if first_reply != reply => {
                        return Err(format!(
                            "{request} was answered {first_reply:?}, then {reply:?}"
                        ));
                    }
                    Some(_) => {}
                }
                Ok(())
            }
            Observation::ClientAnswered {
                request,
                result: Ok(reply),
                first_result: Some(Ok(first_reply)),
                ..
            } => {
                if *reply == *first_reply {
                    Ok(())
                } else {
                    Err(format!("{request} was answered {first_reply:?}, then {reply:?}"))
                }
            }
            _ => Ok(()),
        }
    }
}

//! A request takes effect once: however often it is repeated, it gets the same reply and creates at
//! most one job. Part of guarantee P1 (see the parent module).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::RequestId;
use yard_core::command::{Actor, Reply};

/// Tracks the first successful reply to each request.
#[derive(Debug, Default)]
pub struct RequestsIdempotent {
    answers: BTreeMap<(Actor, RequestId), Reply>,
}

impl Invariant for RequestsIdempotent {
    fn name(&self) -> &'static str {
        "requests_idempotent"
    }

    fn see(&mut self, observation: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Seen::Applied(step) => {
                let (Some(request), Ok(reply)) = (step.envelope.request, &step.applied.reply)
                else {
                    return Ok(());
                };
                let key = (step.envelope.actor, request);
                match self.answers.get(&key) {
                    None => {
                        self.answers.insert(key, reply.clone());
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
            Seen::Answered { request, answer: Ok(reply), again: Some(Ok(first_reply)), .. } => {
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

//! The human-readable messages of rejections. Nothing here is hashed or stored.

use super::{Object, Rejection};
use crate::state::State;
use std::fmt;

impl Rejection {
    /// The message, with objects called by name instead of by id.
    #[must_use]
    pub fn describe(&self, state: &State) -> String {
        self.message(|object| state.name_of(object))
    }

    fn message(&self, name_of: impl Fn(Object) -> String) -> String {
        let name = |object: &Object| match object {
            Object::Definition => "the secret".into(),
            Object::Member(id) => format!("coordinator {id}"),
            other => name_of(*other),
        };
        match self {
            Rejection::NotFound(Object::Definition) => {
                "the secret, registry login or setting does not exist".into()
            }
            Rejection::NotFound(object) => format!("{} does not exist", name(object)),
            Rejection::AlreadyExists(Object::Definition) => {
                "the certificate is already revoked, or the request id was already used for a \
                 different request"
                    .into()
            }
            Rejection::AlreadyExists(Object::Job(id)) => {
                format!("the request id was already used for job {id}; use a new request id")
            }
            Rejection::AlreadyExists(object) => format!("{} already exists", name(object)),
            Rejection::NotAllowed(need) => {
                format!("permission denied: this operation requires {need}")
            }
            Rejection::WrongState(object, state) => format!("{} is {state}", name(object)),
            Rejection::LimitReached { what, limit } => format!("limit of {limit} reached: {what}"),
            Rejection::InvalidArgument { field, problem } => format!("{field}: {problem}"),
            Rejection::Changed(object) => {
                format!("{} was modified by another request; read it again and retry", name(object))
            }
            Rejection::StaleLeader => "the leading coordinator changed; retry the request".into(),
            Rejection::Stale(object) => format!(
                "the request is based on an outdated state of {}; retry with the current state",
                name(object)
            ),
            Rejection::DoesNotFit(why) => format!("cannot place the job: {why}"),
            Rejection::InUse(object, user) => format!("{} is in use: {user}", name(object)),
            Rejection::BadToken => "the token is not valid: it is unknown, expired, already used, \
                                    or for another purpose; ask for a new one"
                .into(),
            Rejection::FeatureLevelTooLow { needed, have } => format!(
                "this operation needs feature level {needed}, but the cluster is at level {have}; \
                 upgrade all coordinators, then run `yard cluster raise-level`"
            ),
            Rejection::QueueClosed(object) => format!(
                "{} is closed to new jobs; use another queue, or ask an operator to open it",
                name(object)
            ),
            Rejection::Revoked(object) => {
                format!("{} is disabled or revoked; contact an admin", name(object))
            }
            Rejection::BreaksRule => "internal error: the operation would corrupt the cluster \
                                      state, so nothing was changed; run `yard doctor` and report \
                                      the bug"
                .into(),
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message(|object| object.to_string()))
    }
}

impl std::error::Error for Rejection {}

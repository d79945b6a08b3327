//! The human-readable messages of rejections. Nothing here is hashed or stored.

use super::{Object, Rejection};
use crate::state::State;
use std::fmt;

impl Rejection {
    /// The message, with objects identified by name instead of by id.
    #[must_use]
    pub fn describe(&self, state: &State) -> String {
        self.message(|object| state.name_of(object))
    }

    fn message(&self, name_of: impl Fn(Object) -> String) -> String {
        let display_name = |object: &Object| match object {
            // `ConfigEntry` stands for any object without an id. `NotFound` and `AlreadyExists`
            // have their own messages for it. In every other rejection, it is a secret or a
            // registry login, which is stored as a secret.
            Object::ConfigEntry => "the secret".into(),
            Object::Member(id) => format!("coordinator {id}"),
            other_object => name_of(*other_object),
        };
        match self {
            Rejection::NotFound(Object::ConfigEntry) => {
                "the secret, registry login, setting or budget does not exist".into()
            }
            Rejection::NotFound(object) => format!("{} does not exist", display_name(object)),
            Rejection::AlreadyExists(Object::ConfigEntry) => {
                "the certificate is already revoked, or the request id was already used for a \
                 different request"
                    .into()
            }
            Rejection::AlreadyExists(Object::Job(id)) => {
                format!("the request id was already used for job {id}; use a new request id")
            }
            Rejection::AlreadyExists(object) => format!("{} already exists", display_name(object)),
            Rejection::NotAllowed(requirement) => {
                format!("permission denied: this operation requires {requirement}")
            }
            Rejection::WrongState(object, problem) => {
                format!("{} is {problem}", display_name(object))
            }
            Rejection::LimitReached { detail, limit } => {
                format!("limit of {limit} reached: {detail}")
            }
            Rejection::InvalidArgument { field, problem } => format!("{field}: {problem}"),
            Rejection::Changed(object) => {
                format!(
                    "{} was modified by another request; read it again and retry",
                    display_name(object)
                )
            }
            Rejection::StaleLeader => "the leading coordinator changed; retry the request".into(),
            Rejection::Stale(object) => format!(
                "the request is based on an outdated state of {}; retry with the current state",
                display_name(object)
            ),
            Rejection::DoesNotFit(problem) => format!("cannot place the job: {problem}"),
            Rejection::InUse(object, problem) => {
                format!("{} is in use: {problem}", display_name(object))
            }
            Rejection::BadToken => "the token is not valid: it is unknown, expired, already used, \
                                    or for another purpose; ask for a new one"
                .into(),
            Rejection::FeatureLevelTooLow { required, current } => format!(
                "this operation needs feature level {required}, but the cluster is at level \
                 {current}; upgrade all coordinators, then run `yard cluster raise-level`"
            ),
            Rejection::QueueClosed(object) => format!(
                "{} is closed to new jobs; use another queue, or ask an operator to open it",
                display_name(object)
            ),
            Rejection::Revoked(object) => {
                format!("{} is disabled or revoked; contact an admin", display_name(object))
            }
            Rejection::BreaksInvariant => {
                "internal error: the operation would corrupt the cluster \
                                      state, so nothing was changed; run `yard doctor` and report \
                                      the bug"
                    .into()
            }
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message(|object| object.to_string()))
    }
}

impl std::error::Error for Rejection {}

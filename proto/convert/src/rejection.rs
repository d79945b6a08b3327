//! Converts the rejection of a command to a gRPC error, an [`ErrorStatus`].

use crate::ToProto;
use tonic::Code;
use yard_common::Diagnostic;
use yard_core::command::Rejection;
use yard_proto::convert::error::ErrorStatus;

/// The gRPC status code of a rejection. `Rejection::code`, in contrast, is the `ErrorCode` that
/// users see, such as Y2007.
fn grpc_code(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::NotFound(_) => Code::NotFound,
        Rejection::AlreadyExists(_) => Code::AlreadyExists,
        Rejection::NotAllowed(_) | Rejection::Revoked(_) => Code::PermissionDenied,
        Rejection::WrongState(..)
        | Rejection::InUse(..)
        | Rejection::FeatureLevelTooLow { .. }
        | Rejection::QueueClosed(_) => Code::FailedPrecondition,
        Rejection::LimitReached { .. } => Code::ResourceExhausted,
        Rejection::InvalidArgument { .. } => Code::InvalidArgument,
        // The client must read the state again before it retries.
        Rejection::Changed(_) | Rejection::Stale(_) | Rejection::DoesNotFit(_) => Code::Aborted,
        // A retry of the same request reaches the next leader.
        Rejection::StaleLeader => Code::Unavailable,
        Rejection::BadToken => Code::Unauthenticated,
        Rejection::BreaksInvariant => Code::Internal,
    }
}

/// The fields that users set with a flag, each with the name that messages show. The flag has that
/// name, with hyphens. The rejection itself keeps the internal field name: coordinators hash that
/// name for the consistency check, so it must be the same in every version.
const DISPLAYED_FIELD_NAMES: [(&str, &str); 21] = [
    ("aging_ms", "aging"),
    ("backfill_depth", "backfill_depth"),
    ("boot_timeout_ms", "boot_timeout"),
    ("fence_ms", "fence"),
    ("for_ms", "for"),
    ("half_life_ms", "half_life"),
    ("idle_gpu_below_percent", "idle_gpu_below"),
    ("idle_gpu_stop_ms", "idle_gpu_stop"),
    ("idle_gpu_warn", "idle_gpu_warn"),
    ("idle_gpu_warn_ms", "idle_gpu_warn"),
    ("idle_ms", "idle"),
    ("job_priority_max", "job_priority_max"),
    ("keep_ms_max", "keep_at_most"),
    ("lease_ms", "lease"),
    ("life_ms", "life"),
    ("min_run_ms", "min_run"),
    ("prepare_max_ms", "prepare_max"),
    ("stop_max_ms", "stop_max"),
    ("time_limit", "time_limit"),
    ("time_limit_default_ms", "time_limit_default"),
    ("time_limit_max_ms", "time_limit_max"),
];

fn diagnostic(rejection: &Rejection) -> Diagnostic {
    let mut diagnostic = Diagnostic::invalid(rejection.to_string(), "").with_code(rejection.code());
    if let Rejection::InvalidArgument { field, problem } = rejection {
        diagnostic.field = field.to_string();
        if let Some((_, name)) = DISPLAYED_FIELD_NAMES.iter().find(|(key, _)| key == field) {
            diagnostic.message = Rejection::invalid(name, problem.clone()).to_string();
            diagnostic.cli_hint = format!("pass a valid --{}", name.replace('_', "-"));
        }
    }
    diagnostic
}

impl ToProto for Rejection {
    type Proto = ErrorStatus;

    fn to_proto(&self) -> ErrorStatus {
        let status = ErrorStatus::from_diagnostic(grpc_code(self), diagnostic(self));
        match self {
            Rejection::NotFound(object)
            | Rejection::AlreadyExists(object)
            | Rejection::Changed(object)
            | Rejection::Stale(object)
            | Rejection::QueueClosed(object)
            | Rejection::Revoked(object)
            | Rejection::WrongState(object, _)
            | Rejection::InUse(object, _) => status.with_metadata("object", object),
            Rejection::LimitReached { detail, limit } => {
                // `what` names the limit, by the frozen key of its message.
                status.with_metadata("what", detail.key()).with_metadata("limit", limit)
            }
            Rejection::FeatureLevelTooLow { required, current } => {
                status.with_metadata("needed", required).with_metadata("have", current)
            }
            Rejection::StaleLeader => {
                let delay_ms = 0;
                status.retry_after(delay_ms)
            }
            Rejection::InvalidArgument { .. }
            | Rejection::NotAllowed(_)
            | Rejection::DoesNotFit(_)
            | Rejection::BadToken
            | Rejection::BreaksInvariant => status,
        }
    }
}

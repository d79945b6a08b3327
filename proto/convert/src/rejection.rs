//! Converts the rejection of a command to a gRPC error, an [`ErrorStatus`].

use crate::ToProto;
use tonic::Code;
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

/// The fields that users set with a flag, each with the name that messages show. The rejection
/// itself keeps the internal field name: coordinators hash that name for the consistency check, so
/// it must be the same in every version.
const DISPLAYED_FIELD_NAMES: [(&str, &str); 21] = [
    ("aging_ms", "--aging"),
    ("backfill_depth", "--backfill-depth"),
    ("boot_timeout_ms", "--boot-timeout"),
    ("fence_ms", "--fence"),
    ("for_ms", "--for"),
    ("half_life_ms", "--half-life"),
    ("idle_gpu_below_percent", "--idle-gpu-below"),
    ("idle_gpu_stop_ms", "--idle-gpu-stop"),
    ("idle_gpu_warn", "--idle-gpu-warn"),
    ("idle_gpu_warn_ms", "--idle-gpu-warn"),
    ("idle_ms", "--idle"),
    ("job_priority_max", "--job-priority-max"),
    ("keep_ms_max", "--keep-at-most"),
    ("lease_ms", "--lease"),
    ("life_ms", "--life"),
    ("min_run_ms", "--min-run"),
    ("prepare_max_ms", "--prepare-max"),
    ("stop_max_ms", "--stop-max"),
    ("time_limit", "time_limit (--time-limit)"),
    ("time_limit_default_ms", "--time-limit-default"),
    ("time_limit_max_ms", "--time-limit-max"),
];

/// The message of a rejection for users.
fn message(rejection: &Rejection) -> String {
    if let Rejection::InvalidArgument { field, problem } = rejection
        && let Some((_, name)) = DISPLAYED_FIELD_NAMES.iter().find(|(key, _)| key == field)
    {
        return Rejection::invalid(name, problem.clone()).to_string();
    }
    rejection.to_string()
}

impl ToProto for Rejection {
    type Proto = ErrorStatus;

    fn to_proto(&self) -> ErrorStatus {
        let status = ErrorStatus::new(grpc_code(self), self.code(), message(self));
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
            Rejection::InvalidArgument { field, .. } => status.with_metadata("field", field),
            Rejection::FeatureLevelTooLow { required, current } => {
                status.with_metadata("needed", required).with_metadata("have", current)
            }
            Rejection::StaleLeader => {
                let delay_ms = 0;
                status.retry_after(delay_ms)
            }
            Rejection::NotAllowed(_)
            | Rejection::DoesNotFit(_)
            | Rejection::BadToken
            | Rejection::BreaksInvariant => status,
        }
    }
}

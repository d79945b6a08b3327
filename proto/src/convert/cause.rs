//! Converts exit causes to and from their protobuf message.

use super::ConvertError;
use super::enums::decode_enum;
use crate::v1::{self, ExitKind};
use yard_common::ExitCause;

impl From<ExitCause> for v1::ExitCause {
    fn from(cause: ExitCause) -> Self {
        let mut message = v1::ExitCause::default();
        let kind = match cause {
            ExitCause::Exited(code) => {
                message.number = code.into();
                ExitKind::Exited
            }
            ExitCause::Signaled(signal) => {
                message.number = signal.into();
                ExitKind::Signaled
            }
            ExitCause::GpuFault(xid) => {
                message.number = xid.into();
                ExitKind::GpuFault
            }
            ExitCause::StartFailed(errno) => {
                message.number = errno.into();
                ExitKind::StartFailed
            }
            ExitCause::PrepareFailed(step) => {
                message.set_step(step.into());
                ExitKind::PrepareFailed
            }
            ExitCause::Lost(lost_reason) => {
                message.set_lost(lost_reason.into());
                ExitKind::Lost
            }
            ExitCause::OutOfMemory => ExitKind::OutOfMemory,
            ExitCause::TimedOut => ExitKind::TimedOut,
            ExitCause::Preempted => ExitKind::Preempted,
            ExitCause::Drained => ExitKind::Drained,
            ExitCause::Suspended => ExitKind::Suspended,
            ExitCause::PlannedEvent => ExitKind::PlannedEvent,
            ExitCause::Resized => ExitKind::Resized,
            ExitCause::Requeued => ExitKind::Requeued,
            ExitCause::Cancelled => ExitKind::Cancelled,
            ExitCause::DependencyFailed => ExitKind::DependencyFailed,
            ExitCause::NodeLost => ExitKind::NodeLost,
            ExitCause::DiskFull => ExitKind::DiskFull,
            ExitCause::Stalled => ExitKind::Stalled,
            ExitCause::StoppedWithGang => ExitKind::StoppedWithGang,
            ExitCause::NodeOutOfMemory => ExitKind::NodeOutOfMemory,
            ExitCause::WritesLost => ExitKind::WritesLost,
            ExitCause::InputMissing(input_position) => {
                message.number = input_position.into();
                ExitKind::InputMissing
            }
        };
        message.set_kind(kind);
        message.set_fault(cause.fault().into());
        message
    }
}

impl TryFrom<&v1::ExitCause> for ExitCause {
    type Error = ConvertError;

    /// Ignores the message's `fault` (who is to blame), which can be derived from the cause.
    fn try_from(message: &v1::ExitCause) -> Result<Self, ConvertError> {
        let kind_number = message.kind;
        let unknown_kind = ConvertError::Unknown { field: "kind", found: kind_number };
        Ok(match ExitKind::try_from(kind_number).map_err(|_| unknown_kind.clone())? {
            ExitKind::Unspecified => return Err(unknown_kind),
            ExitKind::Exited => ExitCause::Exited(narrow_number(message)?),
            ExitKind::Signaled => ExitCause::Signaled(narrow_number(message)?),
            ExitKind::GpuFault => ExitCause::GpuFault(narrow_number(message)?),
            ExitKind::StartFailed => ExitCause::StartFailed(narrow_number(message)?),
            ExitKind::PrepareFailed => {
                ExitCause::PrepareFailed(decode_enum::<v1::PrepareStep, _>("step", message.step)?)
            }
            ExitKind::Lost => {
                ExitCause::Lost(decode_enum::<v1::LostReason, _>("lost", message.lost)?)
            }
            ExitKind::OutOfMemory => ExitCause::OutOfMemory,
            ExitKind::TimedOut => ExitCause::TimedOut,
            ExitKind::Preempted => ExitCause::Preempted,
            ExitKind::Drained => ExitCause::Drained,
            ExitKind::Suspended => ExitCause::Suspended,
            ExitKind::PlannedEvent => ExitCause::PlannedEvent,
            ExitKind::Resized => ExitCause::Resized,
            ExitKind::Requeued => ExitCause::Requeued,
            ExitKind::Cancelled => ExitCause::Cancelled,
            ExitKind::DependencyFailed => ExitCause::DependencyFailed,
            ExitKind::NodeLost => ExitCause::NodeLost,
            ExitKind::DiskFull => ExitCause::DiskFull,
            ExitKind::Stalled => ExitCause::Stalled,
            ExitKind::StoppedWithGang => ExitCause::StoppedWithGang,
            ExitKind::NodeOutOfMemory => ExitCause::NodeOutOfMemory,
            ExitKind::WritesLost => ExitCause::WritesLost,
            ExitKind::InputMissing => ExitCause::InputMissing(narrow_number(message)?),
        })
    }
}

/// Narrows the message's `number` to the integer type that its `ExitCause` variant holds. The
/// number is an exit code, a signal, an XID (an error code of NVIDIA's driver), an errno, or the
/// position of an input among the job's inputs.
fn narrow_number<T: TryFrom<i64>>(message: &v1::ExitCause) -> Result<T, ConvertError> {
    T::try_from(message.number).map_err(|_| ConvertError::OutOfRange {
        field: "number",
        found: message.number.into(),
        wanted: "a 32-bit number",
    })
}

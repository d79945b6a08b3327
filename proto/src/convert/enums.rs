//! Converts the enums of `yard-common` that have the same variants as their protobuf enums.
//!
//! Both directions are exhaustive matches, so a new variant does not compile until both sides have
//! it. The conversions reject zero (unspecified), and numbers that only later versions define. Code
//! that merely displays a message does not convert it, and so tolerates such numbers.

use super::ConvertError;
use crate::v1;
use yard_common::PendingReason;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::condition::{BlockScope, ConditionKind};
use yard_common::state::{AssignmentState, AttemptState, JobState, NodeState, TaskState};

/// The error of converting a protobuf enum's `Unspecified`, which has no equivalent in
/// `yard-common`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value is not specified")]
pub struct Unspecified;

/// The protobuf variant for `Variant`, or for `Variant = ProtobufVariant` if the names differ.
macro_rules! proto_variant {
    ($proto:ident, $variant:ident) => {
        v1::$proto::$variant
    };
    ($proto:ident, $variant:ident = $proto_variant:ident) => {
        v1::$proto::$proto_variant
    };
}

/// Implements both conversions for each `Enum = v1::ProtobufEnum { variants }`. The protobuf enum
/// has the additional variant `Unspecified`.
macro_rules! same_variants {
    ($($name:ident = v1::$proto:ident { $($variant:ident $(= $renamed:ident)?),+ $(,)? })+) => {
        $(
            impl From<$name> for v1::$proto {
                fn from(value: $name) -> Self {
                    match value {
                        $($name::$variant => proto_variant!($proto, $variant $(= $renamed)?),)+
                    }
                }
            }

            impl TryFrom<v1::$proto> for $name {
                type Error = Unspecified;

                fn try_from(value: v1::$proto) -> Result<Self, Unspecified> {
                    match value {
                        v1::$proto::Unspecified => Err(Unspecified),
                        $(proto_variant!($proto, $variant $(= $renamed)?) => Ok($name::$variant),)+
                    }
                }
            }
        )+
    };
}

same_variants! {
    JobState = v1::JobState { Queued, Preparing, Running, Stopping, Succeeded, Failed, Cancelled }
    TaskState = v1::TaskState {
        Blocked, Queued, Backoff, Preparing, Running, Stopping, Succeeded, Failed, Cancelled,
    }
    AttemptState = v1::AttemptState { Preparing, Running, Stopping, Ended }
    AssignmentState = v1::AssignmentState { Preparing, Ready, Running, Exited, Gone, Reaped }
    NodeState = v1::NodeState { Up, Suspect, Lost, Removed }
    PendingReason = v1::PendingReason {
        Resources, Priority, QueueLimit, OwnerLimit, WorkspaceLimit, QueueClosed, Held, Suspended,
        Dependency, NotBefore, Backoff, ArrayThrottle, NodesInDoubt, PlannedDrain, Unsatisfiable,
    }
    PrepareStep = v1::PrepareStep {
        Account, Workdir, Code, Mount, Image, Secret, Setup, GpuCheck, Limits, Barrier, Disk,
        NodeCheck, LogDir, Login, ImageRefused, ImageCredentials, CodeLost, SecretKey,
    }
    ConditionKind = v1::ConditionKind {
        GpuMissing = GpuGone, GpuUnresponsive, GpuFault, GpuMemoryErrors = GpuMemory, GpuResetDue,
        GpuForeignProcess = GpuForeign, GpuMemoryLeaked = GpuDirty, GpuSlow, DriverFailed = Driver,
        DiskPressure, CheckFailed, ClockSkew = ClockOff, Setup, NotMounted, MissingPath = Missing,
        CleanupFailed = Litter, VolumeUnavailable = Volume, LinkDown, LinkFlapping, LinkSlow,
        LinkDegraded, BurnIn, BurnInFailed, ControlStream,
    }
    BlockScope = v1::Bars { Nothing, Gpu, Node }
    LostReason = v1::LostReason { Shim, Reboot, Record, Unknown, LeaseExpired }
    Fault = v1::Fault { None, User, Infra, Reclaim, Request }
}

/// Converts the number in the enum field `field` to a variant of `Domain`, through the protobuf
/// enum `Proto`.
///
/// # Errors
/// If the number is zero (unspecified), or unknown to this version.
pub fn decode_enum<Proto, Domain>(field: &'static str, number: i32) -> Result<Domain, ConvertError>
where
    Proto: TryFrom<i32>,
    Domain: TryFrom<Proto>,
{
    let value = Proto::try_from(number).ok().and_then(|value| Domain::try_from(value).ok());
    value.ok_or(ConvertError::Unknown { field, found: number })
}

/// Like [`decode_enum`], for the numbers of a repeated field.
///
/// # Errors
/// If a number is zero (unspecified), or unknown to this version.
pub fn decode_enums<Proto, Domain>(
    field: &'static str,
    numbers: &[i32],
) -> Result<Vec<Domain>, ConvertError>
where
    Proto: TryFrom<i32>,
    Domain: TryFrom<Proto>,
{
    numbers.iter().map(|number| decode_enum::<Proto, Domain>(field, *number)).collect()
}

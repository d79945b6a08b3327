//! Conversions for the enums of `core` whose variants correspond one to one to those of a protobuf
//! enum.
//!
//! Both directions are exhaustive matches, so a new variant does not compile until both sides have
//! it.

use crate::{FromProtoEnum, ToProto};
use yard_core::checkpoints::{Evidence, ResumeCheck};
use yard_core::command::{Role, SetupStage};
use yard_core::fit::Unfit;
use yard_core::job::IsolationClass;
use yard_core::notice::NoticeKind;
use yard_core::provision::{BudgetLevel, BudgetPeriod, CapacityOrder, CapacityType, DrainPolicy};
use yard_core::sharing::ForcedPreemption;
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// Expands to the path of a protobuf variant. The second argument is `Variant` if both enums use
/// that name, and `Variant = ProtobufVariant` if the names differ.
macro_rules! proto_variant {
    ($proto:ident, $variant:ident) => {
        v1::$proto::$variant
    };
    ($proto:ident, $variant:ident = $proto_variant:ident) => {
        v1::$proto::$proto_variant
    };
}

/// Implements the conversions in both directions for each listed enum. The protobuf enum has the
/// additional variant `Unspecified`.
macro_rules! same_variants {
    ($($name:ident = v1::$proto:ident { $($variant:ident $(= $renamed:ident)?),+ $(,)? })+) => {
        $(
            impl ToProto for $name {
                type Proto = v1::$proto;

                fn to_proto(&self) -> v1::$proto {
                    match self {
                        $($name::$variant => proto_variant!($proto, $variant $(= $renamed)?),)+
                    }
                }
            }

            impl FromProtoEnum for $name {
                fn from_number(field: &'static str, number: i32) -> Result<Self, ConvertError> {
                    match v1::$proto::try_from(number) {
                        $(Ok(proto_variant!($proto, $variant $(= $renamed)?)) => {
                            Ok($name::$variant)
                        })+
                        Ok(v1::$proto::Unspecified) | Err(_) => {
                            Err(ConvertError::Unknown { field, found: number })
                        }
                    }
                }
            }
        )+
    };
}

same_variants! {
    // What a cloud has announced for a machine. `Gone`: a power-off or deletion. `Down`: a restart,
    // migration or long pause. `AtRisk`: the cloud may take the machine back soon. `Freeze`: a
    // brief pause.
    NoticeKind = v1::NoticeKind { Gone, Down, AtRisk, Freeze }
    IsolationClass = v1::IsolationClass { Strict, Fenced, Tolerant }
    Role = v1::Role { Viewer, User, Operator, Admin }
    Unfit = v1::Unfit {
        Pool, Excluded, NotInNodeList = NotNamed, Label, GpuKind, CpuCapacity = CpusEver,
        MemoryCapacity = MemoryEver, DiskCapacity = DiskEver, GpuCapacity = GpusEver, NotUp,
        Cordoned, Unhealthy = Unwell, Maintenance, Draining, PlannedDrain, NotIdle,
        AssignmentLimit = Full, Cpus, Memory, Disk, Gpus, Setup, MissingPathOrVolume = Lacks,
        MissingCapability = Incapable, Spot,
    }
    BudgetPeriod = v1::BudgetPeriod { Day, Month }
    BudgetLevel = v1::BudgetLevel { Ok, Warning, Exhausted }
    CapacityType = v1::Capacity { Reserved, Dedicated, Spot }
    CapacityOrder = v1::CapacityOrder { DedicatedFirst, SpotFirst }
    DrainPolicy = v1::RunningJobs { Requeue, Wait, Terminate }
    ForcedPreemption = v1::ForcedPreemption { Never, BeyondGuarantee, Always }
    SetupStage = v1::SetupStage { Running, Failed, Done, Refused }
    Evidence = v1::SnapshotEvidence { Partial, Unconfirmed, Repeated, Declared }
    ResumeCheck = v1::ResumeCheck { Loaded, StartedOver }
}

//! Released names of `yard_common` that the signatures of the SDK expose.

mod root {
    use yard_common::{Amounts, Bytes, Cpus, ErrorCode, ExitCause};
}

mod amount {
    use yard_common::amount::{AmountError, Amounts, Bytes, Cpus};

    variants! { AmountError: NotANumber, UnitMissing, UnitUnknown, TooFine, TooLarge }
    fields! { Amounts: cpu_milli, memory_bytes, disk_bytes }
    methods! { Amounts: ZERO, fits, checked_add, checked_sub, saturating_sub, saturating_add, min }
    fields! { Bytes: 0 }
    fields! { Cpus: 0 }
    methods! { Cpus: cores }
}

mod cause {
    use yard_common::cause::{ExitCause, Fault, LostReason, PrepareStep};

    variants! {
        ExitCause: Exited, Signaled, OutOfMemory, TimedOut, Preempted, Drained, Suspended,
        PlannedEvent, Resized, Requeued, Cancelled, DependencyFailed, NodeLost, GpuFault, DiskFull,
        Stalled, StoppedWithGang, StartFailed, PrepareFailed, Lost, NodeOutOfMemory, InputMissing
    }
    methods! { ExitCause: is_success, fault, blames_machine }
    variants! { Fault: None, User, Infra, Reclaim, Request }
    variants! { LostReason: Shim, Reboot, Record, Unknown, LeaseExpired }
    variants! {
        PrepareStep: Account, Workdir, Code, Mount, Image, Secret, Setup, GpuCheck, Limits, Barrier,
        Disk, NodeCheck, LogDir, Login, ImageRefused, ImageCredentials, CodeLost, SecretKey
    }
    methods! { PrepareStep: fault }
}

mod code {
    use yard_common::code::ErrorCode;

    variants! {
        ErrorCode: Syntax, UnknownField, WrongType, UnknownValue, OutOfRange, BadUnit, FieldMissing,
        Conflict, DuplicateKey, AmbiguousScalar, BadName, ReservedName, FileTooLarge,
        NotInThisVersion, BadPath, BadPlaceholder, NotFound, AlreadyExists, NotAllowed, WrongState,
        LimitReached, InvalidArgument, Changed, StaleLeader, Stale, DoesNotFit, InUse, BadToken,
        FeatureLevelTooLow, QueueClosed, Revoked, CodeMissing, DiskFull, FolderDamaged,
        FolderForeign, FolderOutdated, MembersDiffer, BadBackup, VersionTooOld, NotAMember,
        RuleBroken, ProviderDown, UnknownMachines, IncompleteBackup, NoQuorum
    }
    methods! { ErrorCode: ALL, number, title }
}

mod egress {
    use yard_common::egress::{Cidr, Policy};

    fields! { Cidr: address, prefix }
    fields! { Policy: allow, deny }
    methods! { Policy: is_empty }

    fn generic_methods(policy: &Policy) {
        let _ = policy.rules([]);
    }
}

mod gpu {
    use yard_common::gpu::{GpuCount, GpuDevice, GpuRequest, MigProfile};

    variants! { GpuCount: None, Whole, Part, Mig }
    fields! { GpuDevice: uuid, model, memory, mig, healthy }
    fields! { GpuRequest: count, models, memory_min }
    methods! { GpuRequest: NONE, accepts, parts }
    fields! { MigProfile: slices, memory_gb }
}

mod id {
    use yard_common::id::{
        ClusterId, Dense, JobId, MemberId, NodeId, PrincipalId, RequestId, TaskIndex, TaskRange,
    };

    methods! { ClusterId: from_u128, to_u128 }
    fields! { JobId: 0 }
    fields! { MemberId: 0 }
    fields! { NodeId: 0 }
    fields! { PrincipalId: 0 }
    methods! { RequestId: from_u128, to_u128 }
    fields! { TaskRange: first, len }
    methods! { TaskRange: one, between, end, contains, indices }

    fn dense_methods<D: Dense>() {
        let _ = (D::index, D::from_index);
    }
}

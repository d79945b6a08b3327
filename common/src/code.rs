//! Stable error codes. Each has a page `docs/errors/<CODE>.md` with its cause and fix.

use std::fmt;

/// Declares `ErrorCode`, with a number and a title for each variant.
macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $number:literal, $title:literal;)+) => {
        /// A stable error code. `Y1...`: problems in a job file; `Y2...`: requests that the state
        /// machine rejects; `Y3...`: problems of coordinators and services.
        ///
        /// The variant names are public API. In them, `Folder` means a data directory, `Member` a
        /// coordinator, and `Rule` an invariant.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ErrorCode {
            $($(#[$doc])* $variant,)+
        }

        impl ErrorCode {
            /// Every code, in order.
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$variant),+];

            /// The number after the `Y`.
            #[must_use]
            pub fn number(self) -> u16 {
                match self { $(ErrorCode::$variant => $number,)+ }
            }

            /// A one-line summary, which is also the first line of the code's page.
            #[must_use]
            pub fn title(self) -> &'static str {
                match self { $(ErrorCode::$variant => $title,)+ }
            }
        }
    };
}

codes! {
    /// The YAML or JSON cannot be parsed.
    Syntax = 1001, "Invalid YAML or JSON";
    /// The job file format has no such field.
    UnknownField = 1002, "Unknown field";
    /// A value has the wrong type.
    WrongType = 1003, "Wrong value type";
    /// A value is not one of the allowed choices.
    UnknownValue = 1004, "Unknown value";
    /// A number, length or count is outside its range.
    OutOfRange = 1005, "Value out of range";
    /// A quantity has no unit, or an unknown unit.
    BadUnit = 1006, "Missing or unknown unit";
    /// A required field is missing.
    FieldMissing = 1007, "Missing required field";
    /// Two fields exclude each other.
    Conflict = 1008, "Conflicting fields";
    /// A mapping has the same key twice.
    DuplicateKey = 1009, "Duplicate key";
    /// YAML parsers disagree about the type of an unquoted scalar.
    AmbiguousScalar = 1010, "Ambiguous unquoted value";
    /// A name has invalid characters.
    BadName = 1011, "Invalid name";
    /// A variable name is reserved for Trainyard.
    ReservedName = 1012, "Reserved name";
    /// A job file has too many bytes, nesting levels or values.
    FileTooLarge = 1013, "Job file too large or too deeply nested";
    /// A field needs a feature that is not implemented yet.
    NotInThisVersion = 1014, "Feature not supported in this version";
    /// A path is not absolute, or escapes from its root.
    BadPath = 1015, "Invalid path";
    /// A placeholder is not known.
    BadPlaceholder = 1016, "Unknown placeholder";

    /// The object does not exist, or the principal may not see it.
    NotFound = 2001, "Object not found";
    /// The name is taken, or the request id was used with another body.
    AlreadyExists = 2002, "Object already exists";
    /// The principal lacks the permission.
    NotAllowed = 2003, "Permission denied";
    /// The object's state does not allow the operation.
    WrongState = 2004, "Operation not valid in the current state";
    /// A limit would be exceeded.
    LimitReached = 2005, "Limit or quota exceeded";
    /// An argument is outside what the state machine accepts.
    InvalidArgument = 2006, "Invalid argument";
    /// The object changed since it was read.
    Changed = 2007, "Concurrent modification";
    /// The command comes from a leader that was replaced.
    StaleLeader = 2008, "Leader changed";
    /// The node's report belongs to an attempt, lease or generation that was replaced.
    Stale = 2009, "Superseded by a newer version";
    /// The placement no longer fits the state.
    DoesNotFit = 2010, "Placement no longer fits";
    /// The object is still in use.
    InUse = 2011, "Object still in use";
    /// The token is unknown, already used, expired, or meant for another purpose.
    BadToken = 2012, "Invalid or expired token";
    /// The cluster's feature level does not allow the operation yet.
    FeatureLevelTooLow = 2013, "Cluster feature level too low";
    /// The queue currently accepts no jobs.
    QueueClosed = 2014, "Queue closed";
    /// The principal is disabled or revoked.
    Revoked = 2015, "Identity disabled or revoked";
    /// The job's source files (`code` in the job file) were not uploaded, or have been deleted
    /// since.
    CodeMissing = 2016, "Job code not uploaded or expired";

    /// Too many coordinators lack the disk space for new work.
    DiskFull = 3001, "Coordinator disk full";
    /// The data on a coordinator's disk differs from what was written.
    FolderDamaged = 3002, "Data directory corrupt";
    /// The data directory belongs to another coordinator, cluster, incarnation or version.
    FolderForeign = 3003, "Data directory belongs to another coordinator or version";
    /// The data directory lacks data that its coordinator is known to have had.
    FolderOutdated = 3004, "Data directory out of date";
    /// A coordinator's state has diverged from that of the others.
    MembersDiffer = 3005, "Coordinator state diverged";
    /// A backup is damaged, truncated, or of an unsupported version.
    BadBackup = 3006, "Invalid backup";
    /// A program is older than the last release, or a coordinator's version does not support the
    /// cluster's current or requested feature level.
    VersionTooOld = 3007, "Version too old";
    /// A coordinator was removed, or belongs to an incarnation that a restore has replaced.
    NotAMember = 3008, "Coordinator no longer in the cluster";
    /// Applying a log entry would break an invariant of the state.
    RuleBroken = 3009, "Internal error: request rejected";
    /// A provider service that managed pools need has no running instance.
    ProviderDown = 3010, "Provider not running";
    /// A provider lists VMs with the cluster's tag that the cluster has no record of.
    UnknownMachines = 3011, "Unknown VMs with this cluster's tag";
    /// A backup, or the cluster that was restored from it, lacks stored files.
    IncompleteBackup = 3012, "Backup incomplete";
    /// Fewer than a majority of the voting coordinators are reachable.
    NoQuorum = 3013, "No quorum";
    /// A managed pool pays for VMs that do no work.
    PoolFailing = 3014, "Pool spends without running jobs";
    /// The VMs of a shape have fewer GPUs than the shape's description states.
    MissingGpus = 3015, "VM image lacks GPUs";
    /// A budget is nearly or entirely spent, or cannot be enforced or reported.
    Budget = 3016, "Budget warning or limit reached";
    /// A coordinator receives or handles the heartbeats of nodes too late.
    CoordinatorOverloaded = 3017, "Coordinator overloaded";
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Y{}", self.number())
    }
}

#[cfg(test)]
mod tests {
    use super::ErrorCode;

    #[test]
    fn numbers_are_strictly_increasing() {
        for pair in ErrorCode::ALL.windows(2) {
            assert!(pair[0].number() < pair[1].number(), "{} {}", pair[0], pair[1]);
        }
    }
}

//! Error codes: stable names of what can go wrong. Each has a page `docs/errors/<CODE>.md` with
//! cause and remedy.

use std::fmt;

/// Declares the codes with number and title.
macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $number:literal, $title:literal;)+) => {
        /// A stable error code. `Y1...`: a job file; `Y2...`: refused by the cluster's state;
        /// `Y3...`: coordinators and services.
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

            /// One line for people; the first line of the code's page.
            #[must_use]
            pub fn title(self) -> &'static str {
                match self { $(ErrorCode::$variant => $title,)+ }
            }
        }
    };
}

codes! {
    /// YAML or JSON that cannot be read.
    Syntax = 1001, "Invalid YAML or JSON";
    /// A key that the format does not have.
    UnknownField = 1002, "Unknown field";
    /// A value of the wrong kind.
    WrongType = 1003, "Wrong value type";
    /// A word outside a closed list.
    UnknownValue = 1004, "Unknown value";
    /// A number, length or count outside its range.
    OutOfRange = 1005, "Value out of range";
    /// A quantity without its unit, or with an unknown one.
    BadUnit = 1006, "Missing or unknown unit";
    /// A required field is not there.
    FieldMissing = 1007, "Missing required field";
    /// Fields that exclude each other.
    Conflict = 1008, "Conflicting fields";
    /// The same key twice.
    DuplicateKey = 1009, "Duplicate key";
    /// A plain scalar that YAML readers take for something else.
    AmbiguousScalar = 1010, "Ambiguous unquoted value";
    /// A name with illegal characters.
    BadName = 1011, "Invalid name";
    /// A variable name that belongs to Trainyard.
    ReservedName = 1012, "Reserved name";
    /// Too many bytes, levels or nodes.
    FileTooLarge = 1013, "Job file too large or too deeply nested";
    /// A field whose feature is not built yet.
    NotInThisVersion = 1014, "Feature not supported in this version";
    /// A path that is not absolute, or leaves its root.
    BadPath = 1015, "Invalid path";
    /// A placeholder outside the closed list.
    BadPlaceholder = 1016, "Unknown placeholder";

    /// The object does not exist, or not for this principal.
    NotFound = 2001, "Object not found";
    /// The name is taken, or the request id was used with another body.
    AlreadyExists = 2002, "Object already exists";
    /// The principal may not do this.
    NotAllowed = 2003, "Permission denied";
    /// The object is in a state in which this cannot be done.
    WrongState = 2004, "Operation not valid in the current state";
    /// A limit would be passed.
    LimitReached = 2005, "Limit or quota exceeded";
    /// An argument is outside what the state machine accepts.
    InvalidArgument = 2006, "Invalid argument";
    /// The object changed since it was read.
    Changed = 2007, "Concurrent modification";
    /// The command comes from a leader that was replaced.
    StaleLeader = 2008, "Leader changed";
    /// The report is of an attempt, lease or generation that was replaced.
    Stale = 2009, "Superseded by a newer version";
    /// The placement does not fit the state as it is now.
    DoesNotFit = 2010, "Placement no longer fits";
    /// The object is still in use.
    InUse = 2011, "Object still in use";
    /// The token is unknown, used, expired, or for something else.
    BadToken = 2012, "Invalid or expired token";
    /// The feature level of the cluster does not allow it yet.
    FeatureLevelTooLow = 2013, "Cluster feature level too low";
    /// The queue takes no jobs at present.
    QueueClosed = 2014, "Queue closed";
    /// The principal is disabled or revoked.
    Revoked = 2015, "Identity disabled or revoked";
    /// Files of a job that were not uploaded, or are gone since.
    CodeMissing = 2016, "Job code not uploaded or expired";

    /// The disks of too many coordinators have no room for new work.
    DiskFull = 3001, "Coordinator disk full";
    /// What the disk of a coordinator holds is not what was written.
    FolderDamaged = 3002, "Data directory corrupt";
    /// The folder is of another member, cluster, life or version.
    FolderForeign = 3003, "Data directory belongs to another coordinator or version";
    /// The folder lacks what its member is known to have had.
    FolderOutdated = 3004, "Data directory out of date";
    /// A member has come to another state than the others.
    MembersDiffer = 3005, "Coordinator state diverged";
    /// A backup is damaged, not whole, or of a version that is not understood.
    BadBackup = 3006, "Invalid backup";
    /// A member's program does not understand what the cluster may write, or is to write.
    VersionTooOld = 3007, "Coordinator version too old";
    /// A member was removed, or is of a life of the cluster that ended with a restore.
    NotAMember = 3008, "Coordinator no longer in the cluster";
    /// To apply an entry of the log would break a rule of the state.
    RuleBroken = 3009, "Internal error: request rejected";
    /// A provider service that pools need has no instance.
    ProviderDown = 3010, "Provider not running";
    /// A provider lists VMs with the cluster's tag that the cluster has no record of.
    UnknownMachines = 3011, "Unknown VMs with this cluster's tag";
    /// A backup, or the cluster that was restored from it, lacks stored files.
    IncompleteBackup = 3012, "Backup incomplete";
    /// Fewer than a majority of the voting coordinators are reachable.
    NoQuorum = 3013, "No quorum";
    /// A managed pool pays for VMs that do no work.
    PoolFailing = 3014, "Pool spends without running jobs";
    /// The VMs of a shape have fewer GPUs than described.
    MissingGpus = 3015, "VM image lacks GPUs";
    /// A budget is nearly or entirely spent, or cannot be enforced or reported.
    Budget = 3016, "Budget warning or limit reached";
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
    fn numbers_rise_and_are_unique() {
        for pair in ErrorCode::ALL.windows(2) {
            assert!(pair[0].number() < pair[1].number(), "{} {}", pair[0], pair[1]);
        }
    }
}

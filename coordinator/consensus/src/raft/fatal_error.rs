//! Fatal errors. The first one stops the member.

use crate::storage::StorageError;
use std::fmt;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::watch;
use yard_common::ErrorCode;
use yard_common::format_duration;
use yard_common::id::{FeatureLevel, LogIndex, MemberId};

/// Why a member had to stop. The process exits with this error.
#[derive(Debug, Error)]
pub enum FatalError {
    /// The disk failed, or its content is damaged. Writes that were not yet durable are not
    /// acknowledged.
    #[error("storage failed")]
    Storage(#[source] StorageError),
    /// The cluster is at a feature level that this program does not support.
    #[error(
        "the cluster is at feature level {level}, and this program supports levels up to \
         {level_max}; {advice}"
    )]
    ProgramTooOld {
        /// The cluster's level.
        level: FeatureLevel,
        /// The highest level that this program supports.
        level_max: FeatureLevel,
        /// The version to install.
        advice: UpgradeAdvice,
    },
    /// A log entry cannot be decoded, because a newer version wrote it.
    #[error("log entry {index} has a format that this program does not know; {advice}")]
    UnknownEntry {
        /// The index of the entry.
        index: LogIndex,
        /// The version to install.
        advice: UpgradeAdvice,
        /// The decoder's error.
        #[source]
        source: minicbor::decode::Error,
    },
    /// A snapshot cannot be decoded.
    #[error(
        "the snapshot at entry {index} has a format that this program does not know; \
         {advice}"
    )]
    UnknownSnapshot {
        /// The index of the snapshot's last entry.
        index: LogIndex,
        /// The version to install.
        advice: UpgradeAdvice,
        /// The decoder's error.
        #[source]
        source: minicbor::decode::Error,
    },
    /// An entry violated an invariant of the state, and the rollback that should have rejected it
    /// failed too.
    #[error("log entry {index} breaks a rule of the state, and could not be rejected")]
    UnrecoverableEntry {
        /// The index of the entry.
        index: LogIndex,
    },
    /// This member's state differs from that of the others, so its replies may be wrong.
    #[error(
        "this coordinator differs from the others at log entry {index}: {difference}. It stops to \
         avoid serving inconsistent state"
    )]
    StateDiverged {
        /// The log index at which the difference was detected.
        index: LogIndex,
        /// Which part of the state differs, and from which member.
        difference: String,
    },
    /// The data directory was replaced by an older copy of itself.
    #[error(
        "the data directory was rolled back to an older copy: coordinator {observer} has a \
         record of {lost_data}, which the directory lacks. Do not use it again: Raft is unsafe \
         with lost votes or entries"
    )]
    RolledBack {
        /// The member that has a record of the lost data.
        observer: MemberId,
        /// The lost data: a vote or log entries.
        lost_data: &'static str,
    },
    /// This member was removed from the cluster.
    #[error(
        "this coordinator was removed from the cluster, according to coordinator {reporter}; its \
         data directory is out of date"
    )]
    Removed {
        /// The member that reported the removal.
        reporter: MemberId,
    },
    /// The cluster was restored, and this member is from before the restore.
    #[error(
        "this coordinator is from before a restore: the coordinator at {address} belongs to the \
         later cluster incarnation {incarnation}"
    )]
    Superseded {
        /// The address of a former member, at which a restored coordinator responds.
        address: String,
        /// The incarnation of that coordinator.
        incarnation: u32,
    },
    /// Raft, or another Tokio task of the member, exited unexpectedly.
    #[error("Raft stopped: {0}")]
    Consensus(String),
    /// A flush has been stuck for this many milliseconds, and no other member has taken over the
    /// leadership.
    #[error(
        "the disk has not finished a flush for {}, and no other coordinator took over",
        format_duration(*.0)
    )]
    StuckDisk(u64),
}

/// The version to install when this program is too old. Its `Display` form is an instruction for
/// the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeAdvice {
    /// The running version.
    pub running_version: &'static str,
    /// The version that raised the cluster to its feature level, or empty if that is unknown. The
    /// advice does not name this version if it equals `running_version`, which has proved too old.
    pub required_version: String,
}

impl fmt::Display for UpgradeAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UpgradeAdvice { running_version, required_version } = self;
        write!(f, "this is version {running_version}: install ")?;
        if required_version.is_empty() || required_version == running_version {
            write!(f, "the version that the others have")
        } else {
            write!(f, "version {required_version} or a later one")
        }
    }
}

impl FatalError {
    /// Whether a newer version of the program would fix the error. If so, the data directory is
    /// intact.
    #[must_use]
    pub fn needs_newer_version(&self) -> bool {
        match self {
            FatalError::ProgramTooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. } => true,
            FatalError::Storage(_)
            | FatalError::UnrecoverableEntry { .. }
            | FatalError::StateDiverged { .. }
            | FatalError::RolledBack { .. }
            | FatalError::Removed { .. }
            | FatalError::Superseded { .. }
            | FatalError::Consensus(_)
            | FatalError::StuckDisk(_) => false,
        }
    }

    /// The error code, which names a page of the manual.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            FatalError::Storage(error) => error.code(),
            // The released name of this code says "folder" for the data directory.
            FatalError::RolledBack { .. } => Some(ErrorCode::FolderOutdated),
            FatalError::Removed { .. } | FatalError::Superseded { .. } => {
                Some(ErrorCode::NotAMember)
            }
            FatalError::StateDiverged { .. } => Some(ErrorCode::MembersDiffer),
            FatalError::ProgramTooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. } => Some(ErrorCode::VersionTooOld),
            FatalError::UnrecoverableEntry { .. }
            | FatalError::Consensus(_)
            | FatalError::StuckDisk(_) => None,
        }
    }

    /// Whether the contents of the data directory cannot be trusted, so that a restart does not
    /// help. `StateDiverged` does not prove that: the fault may be in memory, or in another member.
    #[must_use]
    pub fn is_data_directory_unusable(&self) -> bool {
        match self {
            FatalError::Storage(error) => error.is_data_directory_unusable(),
            FatalError::RolledBack { .. }
            | FatalError::Removed { .. }
            | FatalError::Superseded { .. } => true,
            FatalError::ProgramTooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. }
            | FatalError::UnrecoverableEntry { .. }
            | FatalError::StateDiverged { .. }
            | FatalError::Consensus(_)
            | FatalError::StuckDisk(_) => false,
        }
    }
}

impl From<std::io::Error> for FatalError {
    /// Treats an I/O error as a storage failure. Blocking work needs this conversion: it returns an
    /// I/O error if it is interrupted because the process is exiting.
    fn from(source: std::io::Error) -> FatalError {
        FatalError::Storage(source.into())
    }
}

/// Stores the member's first fatal error. Clones share one slot.
#[derive(Clone, Debug)]
pub(crate) struct FatalErrorSlot(watch::Sender<Option<Arc<FatalError>>>);

impl FatalErrorSlot {
    pub(crate) fn new() -> FatalErrorSlot {
        FatalErrorSlot(watch::Sender::new(None))
    }

    /// Stores and logs the error, unless the slot already has one.
    pub(crate) fn set_if_first(&self, error: FatalError) {
        self.0.send_if_modified(|slot| {
            let is_first = slot.is_none();
            if is_first {
                let error_chain: &dyn std::error::Error = &error;
                tracing::error!(error = error_chain, "fatal error; the coordinator stops");
                *slot = Some(Arc::new(error));
            }
            is_first
        });
    }

    /// The first error, if there was one.
    pub(crate) fn get(&self) -> Option<Arc<FatalError>> {
        self.0.borrow().clone()
    }

    /// Waits for an error.
    pub(crate) async fn wait(&self) {
        let mut error_rx = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = error_rx.wait_for(Option::is_some).await;
    }
}

//! Fatal errors: the first one that a member cannot live with ends it.

use crate::storage::StorageError;
use std::fmt;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::watch;
use yard_common::ErrorCode;
use yard_common::format_duration;
use yard_common::id::{FeatureLevel, LogIndex, MemberId};

/// Why a member had to stop. Whoever runs it ends the process with this.
#[derive(Debug, Error)]
pub enum FatalError {
    /// The disk failed, or its content is damaged. What was not durable by then is not acked.
    #[error("storage failed")]
    Storage(#[source] StorageError),
    /// The cluster is at a feature level that this program does not understand.
    #[error(
        "the cluster is at feature level {level}, and this program supports levels up to \
         {max}; {missing}"
    )]
    TooOld {
        /// The level of the cluster.
        level: FeatureLevel,
        /// The highest that the program understands.
        max: FeatureLevel,
        /// What to install.
        missing: Missing,
    },
    /// An entry of the log cannot be read: a newer version wrote it.
    #[error("log entry {index} has a format that this program does not know; {missing}")]
    UnknownEntry {
        /// The entry.
        index: LogIndex,
        /// What to install.
        missing: Missing,
        /// What the decoder says.
        #[source]
        source: minicbor::decode::Error,
    },
    /// A snapshot cannot be read.
    #[error(
        "the snapshot at entry {index} has a format that this program does not know; \
         {missing}"
    )]
    UnknownSnapshot {
        /// The last entry in it.
        index: LogIndex,
        /// What to install.
        missing: Missing,
        /// What the decoder says.
        #[source]
        source: minicbor::decode::Error,
    },
    /// An entry broke a rule of the state, and cannot even be refused.
    #[error("log entry {index} breaks a rule of the state, and could not be rejected")]
    Broken {
        /// The entry that was applied.
        index: LogIndex,
    },
    /// This member holds something else than the others. What it would answer may be wrong.
    #[error(
        "this coordinator differs from the others at log entry {index}: {what}. It stops to \
         avoid serving inconsistent state"
    )]
    Differs {
        /// An entry that both had applied.
        index: LogIndex,
        /// What differs, and from whose.
        what: String,
    },
    /// The folder is an older copy of itself.
    #[error(
        "the data directory was rolled back to an older copy: coordinator {from} has a \
         record of {what}, which the directory lacks. Do not use it again: Raft is unsafe \
         with lost votes or entries"
    )]
    OldCopy {
        /// Who knows.
        from: MemberId,
        /// What is missing.
        what: &'static str,
    },
    /// It is no member any more.
    #[error(
        "this coordinator was removed from the cluster, according to coordinator {by}; its \
         data directory is out of date"
    )]
    Removed {
        /// Who says so.
        by: MemberId,
    },
    /// The consensus stopped by itself.
    #[error("Raft stopped: {0}")]
    Consensus(String),
    /// The disk does not answer, and nobody took the lead over.
    #[error(
        "the disk has not finished a flush for {}, and no other coordinator took over",
        format_duration(*.0)
    )]
    StuckDisk(u64),
}

/// The program that would understand, as far as this one can tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The version that runs.
    pub own: &'static str,
    /// The version that asked for the level of the cluster; empty: it is not known. If it
    /// is the one that runs, a later one is wanted, whose number nobody wrote down.
    pub version: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Missing { own, version } = self;
        write!(f, "this is version {own}: install ")?;
        if version.is_empty() || version == own {
            write!(f, "the version that the others have")
        } else {
            write!(f, "version {version} or a later one")
        }
    }
}

impl FatalError {
    /// Whether another version of the program is wanted. The folder is well.
    #[must_use]
    pub fn is_of_version(&self) -> bool {
        match self {
            FatalError::TooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. } => true,
            FatalError::Storage(_)
            | FatalError::Broken { .. }
            | FatalError::Differs { .. }
            | FatalError::OldCopy { .. }
            | FatalError::Removed { .. }
            | FatalError::Consensus(_)
            | FatalError::StuckDisk(_) => false,
        }
    }

    /// The page that says more.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            FatalError::Storage(error) => error.code(),
            FatalError::OldCopy { .. } => Some(ErrorCode::FolderOutdated),
            FatalError::Removed { .. } => Some(ErrorCode::NotAMember),
            FatalError::Differs { .. } => Some(ErrorCode::MembersDiffer),
            FatalError::TooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. } => Some(ErrorCode::VersionTooOld),
            FatalError::Broken { .. } | FatalError::Consensus(_) | FatalError::StuckDisk(_) => None,
        }
    }

    /// Whether what is in the folder cannot be relied on: to start the process again does not
    /// help.
    #[must_use]
    pub fn is_of_content(&self) -> bool {
        match self {
            FatalError::Storage(error) => error.is_of_content(),
            FatalError::OldCopy { .. } | FatalError::Removed { .. } => true,
            FatalError::TooOld { .. }
            | FatalError::UnknownEntry { .. }
            | FatalError::UnknownSnapshot { .. }
            | FatalError::Broken { .. }
            | FatalError::Differs { .. }
            | FatalError::Consensus(_)
            | FatalError::StuckDisk(_) => false,
        }
    }
}

impl From<std::io::Error> for FatalError {
    /// Work that was cut off because the process ends.
    fn from(source: std::io::Error) -> FatalError {
        FatalError::Storage(source.into())
    }
}

/// Where the first fatal error is kept. Clones are the same place.
#[derive(Clone, Debug)]
pub(crate) struct Fault(watch::Sender<Option<Arc<FatalError>>>);

impl Fault {
    pub(crate) fn new() -> Fault {
        Fault(watch::Sender::new(None))
    }

    /// Keeps the error, unless there was one before it.
    pub(crate) fn set(&self, error: FatalError) {
        self.0.send_if_modified(|kept| {
            let first = kept.is_none();
            if first {
                let error_chain: &dyn std::error::Error = &error;
                tracing::error!(error = error_chain, "fatal error; the coordinator stops");
                *kept = Some(Arc::new(error));
            }
            first
        });
    }

    /// The first error, if there was one.
    pub(crate) fn get(&self) -> Option<Arc<FatalError>> {
        self.0.borrow().clone()
    }

    /// Waits for an error.
    pub(crate) async fn wait(&self) {
        let mut changes = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = changes.wait_for(Option::is_some).await;
    }
}

//! Data that a backup or a restore lacks, with the jobs that are affected.

use crate::bundles::NAMED_DATA_JOB;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use yard_common::id::JobId;

/// The kinds of data that coordinators store outside the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum DataKind {
    /// Uploaded code.
    #[n(0)]
    Code,
    /// Output copies, and the item lists and finished batches of batch scoring jobs.
    #[n(1)]
    Outputs,
    /// Log replicas and evacuated logs.
    #[n(2)]
    Logs,
    /// The records of the attempt journal: where attempts ran, and how they ended.
    #[n(3)]
    AttemptHistory,
    /// Sealing keys.
    #[n(4)]
    SealingKeys,
    /// Any other data: files that cannot be identified, and records of the history database.
    #[n(5)]
    Other,
    /// The parts of managed checkpoints.
    #[n(6)]
    Checkpoints,
    /// Copies that are absent only from the file, because the bucket keeps them for the backup.
    #[n(7)]
    KeptInBucket,
}

impl DataKind {
    /// The kind's name in JSON. These names are released, so they cannot change to match the
    /// variants.
    #[must_use]
    pub fn json_name(self) -> &'static str {
        match self {
            DataKind::Code => "code",
            DataKind::Outputs => "outputs",
            DataKind::Logs => "logs",
            DataKind::AttemptHistory => "attempt_history",
            DataKind::SealingKeys => "secret_keys",
            DataKind::Other | DataKind::KeptInBucket => "unknown",
            DataKind::Checkpoints => "checkpoints",
        }
    }

    /// The kind's name in messages for users.
    fn description(self) -> &'static str {
        match self {
            DataKind::Code => "code",
            DataKind::Outputs => "output copies",
            DataKind::Logs => "log copies",
            DataKind::AttemptHistory => "attempt history",
            DataKind::SealingKeys => "encryption keys of secrets",
            DataKind::Other | DataKind::KeptInBucket => "stored files",
            DataKind::Checkpoints => "checkpoints",
        }
    }
}

/// Losses, grouped by their kind and cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Losses(#[n(0)] BTreeMap<(DataKind, String), BTreeSet<JobId>>);

/// Losses as versions up to 0.26.0 store and read them. Those versions cannot decode the kinds
/// after [`DataKind::Other`], and mark them by the beginning of the cause instead.
#[derive(Encode, Decode)]
#[cbor(transparent)]
pub(super) struct PrefixedLosses(#[n(0)] Losses);

/// Marks [`DataKind::Checkpoints`] in [`PrefixedLosses`], and is not part of the cause.
const CHECKPOINT_CAUSE_PREFIX: &str = "checkpoints: ";

/// The beginning of each cause of [`DataKind::KeptInBucket`]. Versions up to 0.26.0 recognize the
/// kind by this text, so it must not change.
pub const KEPT_IN_BUCKET_CAUSE_PREFIX: &str = "their data is in the bucket ";

/// One group of losses. Displays as `code of jobs 3-5, 9: CAUSE`.
#[derive(Clone, Copy, Debug)]
pub struct Loss<'a> {
    /// The kind of the lost data.
    pub kind: DataKind,
    /// Why the data is lost.
    pub cause: &'a str,
    /// The affected jobs. Empty if they are not known.
    pub jobs: &'a BTreeSet<JobId>,
}

impl From<&Losses> for PrefixedLosses {
    fn from(losses: &Losses) -> PrefixedLosses {
        let mut prefixed = Losses::default();
        for Loss { kind, cause, jobs } in losses.iter() {
            let (kind, prefix) = match kind {
                DataKind::Checkpoints => (DataKind::Other, CHECKPOINT_CAUSE_PREFIX),
                DataKind::KeptInBucket => (DataKind::Other, ""),
                DataKind::Code
                | DataKind::Outputs
                | DataKind::Logs
                | DataKind::AttemptHistory
                | DataKind::SealingKeys
                | DataKind::Other => (kind, ""),
            };
            prefixed.add(kind, &format!("{prefix}{cause}"), jobs.iter().copied());
        }
        PrefixedLosses(prefixed)
    }
}

impl From<PrefixedLosses> for Losses {
    fn from(PrefixedLosses(prefixed): PrefixedLosses) -> Losses {
        let mut losses = Losses::default();
        for ((kind, cause), jobs) in prefixed.0 {
            if let Some(cause) = cause.strip_prefix(CHECKPOINT_CAUSE_PREFIX) {
                losses.add(DataKind::Checkpoints, cause, jobs);
            } else if cause.starts_with(KEPT_IN_BUCKET_CAUSE_PREFIX) {
                losses.add(DataKind::KeptInBucket, &cause, jobs);
            } else {
                losses.add(kind, &cause, jobs);
            }
        }
        losses
    }
}

impl Losses {
    /// Records a loss.
    pub fn add(&mut self, kind: DataKind, cause: &str, jobs: impl IntoIterator<Item = JobId>) {
        self.0.entry((kind, cause.into())).or_default().extend(jobs);
    }

    /// Removes the jobs that `is_recovered` selects from the groups of this kind. A group is
    /// dropped when its last job is removed.
    pub fn remove_recovered(&mut self, kind: DataKind, is_recovered: impl Fn(JobId) -> bool) {
        self.0.retain(|(group_kind, _), jobs| {
            let had_jobs = !jobs.is_empty();
            jobs.retain(|job| *group_kind != kind || !is_recovered(*job));
            !had_jobs || !jobs.is_empty()
        });
    }

    /// Whether a job's data of this kind is recorded as lost.
    #[must_use]
    pub fn contains(&self, kind: DataKind, job: JobId) -> bool {
        self.iter().any(|loss| loss.kind == kind && loss.jobs.contains(&job))
    }

    /// Whether nothing is lost.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All groups, ordered by kind and then by cause.
    pub fn iter(&self) -> impl Iterator<Item = Loss<'_>> {
        self.0.iter().map(|((kind, cause), jobs)| Loss { kind: *kind, cause, jobs })
    }
}

impl Loss<'_> {
    /// Whether the data is absent only from the file, because the bucket keeps it for the backup.
    #[must_use]
    pub fn is_kept_in_bucket(&self) -> bool {
        self.kind == DataKind::KeptInBucket
    }
}

impl fmt::Display for Loss<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.jobs.is_empty() {
            write!(f, "{}: {}", self.kind.description(), self.cause)
        } else {
            write!(
                f,
                "{} of {}: {}",
                self.kind.description(),
                format_job_list(self.jobs),
                self.cause
            )
        }
    }
}

/// Formats job ids as `job 8` or `jobs 3-5, 9`.
#[must_use]
pub fn format_job_list(jobs: &BTreeSet<JobId>) -> String {
    if jobs.contains(&NAMED_DATA_JOB) {
        let others = jobs.iter().copied().filter(|job| *job != NAMED_DATA_JOB).collect();
        let suffix = if jobs.len() > 1 {
            format!(", and {}", format_job_list(&others))
        } else {
            String::new()
        };
        return format!("named data{suffix}");
    }
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for JobId(job) in jobs {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *job => *last = *job,
            Some(_) | None => ranges.push((*job, *job)),
        }
    }
    let format_range = |(first, last): (u64, u64)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    let range_texts: Vec<String> = ranges.into_iter().map(format_range).collect();
    format!("{} {}", if jobs.len() == 1 { "job" } else { "jobs" }, range_texts.join(", "))
}

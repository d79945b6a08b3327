//! Data that a backup or a restore lacks, with the jobs that are affected.

use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use yard_common::id::JobId;

/// The kinds of data that coordinators store outside the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Data {
    /// Uploaded code.
    #[n(0)]
    Code,
    /// Output copies.
    #[n(1)]
    Outputs,
    /// Log replicas and evacuated logs.
    #[n(2)]
    Logs,
    /// The attempt history.
    #[n(3)]
    History,
    /// Sealing keys.
    #[n(4)]
    Keys,
    /// Files that cannot be identified.
    #[n(5)]
    Unknown,
}

impl Data {
    /// The kind's stable name in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Data::Code => "code",
            Data::Outputs => "outputs",
            Data::Logs => "logs",
            Data::History => "attempt_history",
            Data::Keys => "secret_keys",
            Data::Unknown => "unknown",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Data::Code => "code",
            Data::Outputs => "output copies",
            Data::Logs => "log copies",
            Data::History => "attempt history",
            Data::Keys => "encryption keys of secrets",
            Data::Unknown => "stored files",
        }
    }
}

/// Losses, grouped by their kind and cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Losses(#[n(0)] BTreeMap<(Data, String), BTreeSet<JobId>>);

/// One group of losses. Displays as `code of jobs 3-5, 9: CAUSE`.
#[derive(Clone, Copy, Debug)]
pub struct Loss<'a> {
    /// The kind of the lost data.
    pub data: Data,
    /// Why the data is lost.
    pub why: &'a str,
    /// The affected jobs. Empty if they are not known.
    pub jobs: &'a BTreeSet<JobId>,
}

impl Losses {
    /// Records a loss.
    pub fn add(&mut self, kind: Data, cause: &str, jobs: impl IntoIterator<Item = JobId>) {
        self.0.entry((kind, cause.into())).or_default().extend(jobs);
    }

    /// Removes the jobs whose data of this kind was found elsewhere, and any group that thereby
    /// becomes empty.
    pub fn recover(&mut self, kind: Data, is_recovered: impl Fn(JobId) -> bool) {
        self.0.retain(|(group_kind, _), jobs| {
            let had_jobs = !jobs.is_empty();
            jobs.retain(|job| *group_kind != kind || !is_recovered(*job));
            !had_jobs || !jobs.is_empty()
        });
    }

    /// Whether a job's data of this kind is recorded as lost.
    #[must_use]
    pub fn has(&self, kind: Data, job: JobId) -> bool {
        self.iter().any(|loss| loss.data == kind && loss.jobs.contains(&job))
    }

    /// Whether nothing is lost.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All groups, code first.
    pub fn iter(&self) -> impl Iterator<Item = Loss<'_>> {
        self.0.iter().map(|((kind, cause), jobs)| Loss { data: *kind, why: cause, jobs })
    }
}

impl fmt::Display for Loss<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.jobs.is_empty() {
            write!(f, "{}: {}", self.data.text(), self.why)
        } else {
            write!(f, "{} of {}: {}", self.data.text(), job_list(self.jobs), self.why)
        }
    }
}

/// Formats job ids as `job 8` or `jobs 3-5, 9`.
#[must_use]
pub fn job_list(jobs: &BTreeSet<JobId>) -> String {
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

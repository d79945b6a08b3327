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
    /// Its stable name in JSON.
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
    /// What is lost.
    pub data: Data,
    /// The cause.
    pub why: &'a str,
    /// The jobs that are affected; empty: they are not known.
    pub jobs: &'a BTreeSet<JobId>,
}

impl Losses {
    /// Records a loss.
    pub fn add(&mut self, data: Data, why: &str, jobs: impl IntoIterator<Item = JobId>) {
        self.0.entry((data, why.into())).or_default().extend(jobs);
    }

    /// Removes the jobs for which data of this kind was found elsewhere.
    pub fn recover(&mut self, data: Data, is_found: impl Fn(JobId) -> bool) {
        self.0.retain(|(of, _), jobs| {
            let had_jobs = !jobs.is_empty();
            jobs.retain(|job| *of != data || !is_found(*job));
            !had_jobs || !jobs.is_empty()
        });
    }

    /// Whether this data of a job is recorded as lost.
    #[must_use]
    pub fn has(&self, data: Data, job: JobId) -> bool {
        self.iter().any(|loss| loss.data == data && loss.jobs.contains(&job))
    }

    /// Whether nothing is lost.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All groups, code first.
    pub fn iter(&self) -> impl Iterator<Item = Loss<'_>> {
        self.0.iter().map(|((data, why), jobs)| Loss { data: *data, why, jobs })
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

/// `job 8`, or `jobs 3-5, 9`.
#[must_use]
pub fn job_list(jobs: &BTreeSet<JobId>) -> String {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for JobId(job) in jobs {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *job => *last = *job,
            Some(_) | None => runs.push((*job, *job)),
        }
    }
    let text = |(first, last): (u64, u64)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    let runs: Vec<String> = runs.into_iter().map(text).collect();
    format!("{} {}", if jobs.len() == 1 { "job" } else { "jobs" }, runs.join(", "))
}

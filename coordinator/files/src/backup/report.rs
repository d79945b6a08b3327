//! Compares the items of a backup or a restore with those that the state needs.

use super::frame::{FORMAT, FORMAT_PLAIN, FORMAT_WITH_KEYS};
use super::item::{Key, Summary};
use super::losses::{Data, Losses};
use super::receive::Found;
use crate::attempts::Attempts;
use crate::packs::TreeId;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::state::{Job, State};

/// The stored data that a backup or a restored cluster has, and the data that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The format of the backup. `None` if the source is a data directory.
    pub format: Option<u8>,
    /// The number of code bundles.
    pub code: u64,
    /// The number of output copies.
    pub outputs: u64,
    /// The number of log replicas and evacuated logs.
    pub logs: u64,
    /// The number of secrets in the state.
    pub secrets: u64,
    /// The offset of the first damage in the file.
    pub damage: Option<u64>,
    /// Data that should be present but is not. If there is any, the backup or restore is
    /// incomplete.
    pub missing: Losses,
    /// Data that was left out on request or by an earlier format.
    pub omitted: Losses,
    /// Whether `omitted` has data that the client or a coordinator was too old to save.
    pub is_limited_by_version: bool,
}

/// The findings from reading a backup or a data directory, apart from its stored files.
#[derive(Default)]
pub struct Evidence {
    /// `None` if the source is a data directory.
    pub(super) format: Option<u8>,
    pub(super) damage: Option<u64>,
    pub(super) is_truncated: bool,
    /// The source's attempt history.
    pub history: Attempts,
    pub(super) history_pages: u32,
    pub(super) database_pages: u32,
}

/// The jobs that use one code bundle.
#[derive(Clone, Debug, Default)]
pub struct CodeUsers {
    /// These jobs cannot start without the code.
    pub unfinished: Vec<JobId>,
    /// These jobs need the code only for `yard retry`.
    pub finished: Vec<JobId>,
}

/// The code bundles of all jobs, with their users. Bundles of unfinished jobs come first, and then
/// those of the most recent finished jobs.
pub fn code_of(state: &State) -> Vec<(TreeId, CodeUsers)> {
    let mut users_by_bundle: BTreeMap<TreeId, CodeUsers> = BTreeMap::new();
    for (id, job) in state.jobs.iter() {
        let Some(code) = job.plan.code.as_ref() else { continue };
        let users = users_by_bundle.entry((job.owner, code.tree)).or_default();
        if job.state.is_terminal() { users.finished.push(id) } else { users.unfinished.push(id) }
    }
    let mut bundles: Vec<_> = users_by_bundle.into_iter().collect();
    bundles.sort_by_key(|(_, users)| {
        (users.unfinished.is_empty(), std::cmp::Reverse(users.finished.last().copied()))
    });
    bundles
}

/// The cause of a loss when the backup file itself is damaged.
const DAMAGED: &str = "damaged in the backup file";

impl Report {
    /// Whether nothing is missing or damaged.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.missing.is_empty() && self.damage.is_none()
    }

    /// Whether the report is intact, and no data was left out because of an older version.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_intact() && !self.is_limited_by_version
    }

    /// Builds the report. `state` is `None` if it could not be decoded because a newer version
    /// wrote it; code and history are then not checked.
    pub fn of(state: Option<&State>, findings: &Evidence, outcomes: &Found) -> Report {
        let empty_summary = Summary::default();
        let summary = outcomes.summary.as_ref().unwrap_or(&empty_summary);
        let count_items =
            |kind| outcomes.items.iter().filter(|key| key.data() == kind).count() as u64;
        let mut report = Report {
            format: findings.format,
            code: count_items(Data::Code),
            outputs: count_items(Data::Outputs),
            logs: count_items(Data::Logs),
            secrets: state.map_or(0, |state| state.secrets.iter().count() as u64),
            damage: findings.damage,
            missing: summary.missing.clone(),
            omitted: summary.omitted.clone(),
            is_limited_by_version: summary.is_partly_listed,
        };
        if let Some(format) = findings.format.filter(|format| *format < FORMAT)
            && state.is_none_or(|state| state.jobs.iter().any(|(_, job)| has_run(job)))
        {
            let cause = format!(
                "backup format {format} has no outputs, logs or attempt history. Upgrade the \
                 coordinators and the client that saves backups"
            );
            report.omitted.add(Data::Unknown, &cause, []);
            report.is_limited_by_version = true;
        }
        report.recover_copies(summary, outcomes);
        for key in summary.items.iter().chain(outcomes.failed.keys()) {
            if let Some(job) = key.job().filter(|_| !outcomes.items.contains(key)) {
                let cause = outcomes.failed.get(key).map_or(DAMAGED, String::as_str);
                report.missing.add(key.data(), cause, [job]);
            }
        }
        outcomes.unreadable.iter().for_each(|cause| report.missing.add(Data::Unknown, cause, []));
        if findings.database_pages < summary.database_pages {
            report.missing.add(Data::Unknown, &super::database::loss(DAMAGED), []);
        }
        if findings.is_truncated {
            let cause = "the backup is truncated, so any job may lack outputs or logs";
            report.missing.add(Data::Unknown, cause, []);
        }
        if let Some(state) = state {
            report.check_code(state, findings, outcomes, summary);
            report.check_history(state, findings, summary);
        }
        report
    }

    /// Clears the losses of copies that the backup's writer could not read, if an old data
    /// directory has supplied them.
    fn recover_copies(&mut self, summary: &Summary, outcomes: &Found) {
        let mut is_fully_recovered: BTreeMap<(Data, JobId), bool> = BTreeMap::new();
        for key in &summary.missing_items {
            let Some(job) = key.job() else { continue };
            *is_fully_recovered.entry((key.data(), job)).or_insert(true) &=
                outcomes.items.contains(key);
        }
        for kind in [Data::Outputs, Data::Logs] {
            self.missing.recover(kind, |job| is_fully_recovered.get(&(kind, job)) == Some(&true));
        }
    }

    fn check_code(
        &mut self,
        state: &State,
        findings: &Evidence,
        outcomes: &Found,
        summary: &Summary,
    ) {
        let has_no_code = self.code == 0 && outcomes.failed.is_empty();
        let is_omitted = match findings.format {
            Some(FORMAT_PLAIN) => true,
            // This format does not record whether code was requested.
            Some(FORMAT_WITH_KEYS) => has_no_code && self.is_intact(),
            _ => summary.omits_code,
        };
        let absence_cause = match findings.format {
            Some(_) if findings.damage.is_some() => DAMAGED,
            Some(_) => "not in the backup",
            None => "not in the data directory",
        };
        let mut jobs_with_code = BTreeSet::new();
        for ((owner, tree), CodeUsers { unfinished, finished }) in code_of(state) {
            let key = Key::Code(owner, tree);
            let failure = outcomes.failed.get(&key).map(String::as_str);
            let is_unreported = |job: &JobId| !summary.missing.has(Data::Code, *job);
            if outcomes.items.contains(&key) {
                jobs_with_code.extend(unfinished.into_iter().chain(finished));
            } else if failure.is_some() || summary.items.contains(&key) {
                let jobs = unfinished.into_iter().chain(finished);
                self.missing.add(Data::Code, failure.unwrap_or(DAMAGED), jobs);
            } else if is_omitted && !unfinished.is_empty() {
                self.omitted.add(Data::Code, "left out with --no-code", unfinished);
            } else if summary.omits_code {
                let cause = "--no-code leaves it out, so `yard retry` fails for jobs that had any";
                self.omitted.add(Data::Code, cause, []);
            } else if unfinished.iter().any(is_unreported) {
                self.missing.add(Data::Code, absence_cause, unfinished);
            }
        }
        self.missing.recover(Data::Code, |job| jobs_with_code.contains(&job));
    }

    fn check_history(&mut self, state: &State, findings: &Evidence, summary: &Summary) {
        let finished_jobs =
            state.jobs.iter().filter(|(_, job)| job.state.is_terminal() && has_run(job));
        let unrecorded_jobs =
            finished_jobs.map(|(id, _)| id).filter(|id| findings.history.of(*id).is_empty());
        let unrecorded_jobs: Vec<JobId> = unrecorded_jobs.collect();
        let consequence = "so their logs and outputs cannot be located";
        if findings.history_pages < summary.history_pages {
            self.missing.add(Data::History, &format!("{DAMAGED}, {consequence}"), unrecorded_jobs);
            return;
        }
        let cause = match findings.format {
            _ if unrecorded_jobs.is_empty() => return,
            Some(format) if format < FORMAT => {
                format!("not part of backup format {format}, {consequence}")
            }
            Some(_) | None => format!("no longer on record, {consequence}"),
        };
        self.omitted.add(Data::History, &cause, unrecorded_jobs);
    }
}

fn has_run(job: &Job) -> bool {
    job.tasks.iter().any(|(_, task)| task.attempt.0 > 0)
}

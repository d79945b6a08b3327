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
    /// The format of the backup; none: the source is a data directory.
    pub format: Option<u8>,
    /// The number of code uploads.
    pub code: u64,
    /// The number of output copies.
    pub outputs: u64,
    /// The number of log replicas and evacuated logs.
    pub logs: u64,
    /// The number of secrets in the state.
    pub secrets: u64,
    /// The offset of the first damage in the file.
    pub damage: Option<u64>,
    /// Data that should be there. If there is any, the backup or restore is incomplete.
    pub missing: Losses,
    /// Data that was left out on request or by an earlier format.
    pub omitted: Losses,
    /// Whether `omitted` has data that the client or a coordinator was too old to save.
    pub is_limited_by_version: bool,
}

/// The result of reading a source, apart from its stored files.
#[derive(Default)]
pub struct Evidence {
    /// None: the source is a data directory.
    pub(super) format: Option<u8>,
    pub(super) damage: Option<u64>,
    pub(super) is_truncated: bool,
    /// The attempts that the source has on record.
    pub history: Attempts,
    pub(super) history_pages: u32,
    pub(super) database_pages: u32,
}

/// The jobs that use one code upload.
#[derive(Clone, Debug, Default)]
pub struct CodeUsers {
    /// They cannot start without it.
    pub unfinished: Vec<JobId>,
    /// They need the code for `yard retry` only.
    pub finished: Vec<JobId>,
}

/// The code of all jobs: first that of unfinished ones, then that of the latest.
pub fn code_of(state: &State) -> Vec<(TreeId, CodeUsers)> {
    let mut all: BTreeMap<TreeId, CodeUsers> = BTreeMap::new();
    for (id, job) in state.jobs.iter() {
        let Some(code) = job.plan.code.as_ref() else { continue };
        let users = all.entry((job.owner, code.tree)).or_default();
        if job.state.is_terminal() { users.finished.push(id) } else { users.unfinished.push(id) }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by_key(|(_, users)| {
        (users.unfinished.is_empty(), std::cmp::Reverse(users.finished.last().copied()))
    });
    all
}

const DAMAGED: &str = "damaged in the backup file";

impl Report {
    /// Whether nothing is missing or damaged.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.missing.is_empty() && self.damage.is_none()
    }

    /// Whether it is intact, and no earlier version has left out data.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_intact() && !self.is_limited_by_version
    }

    /// Without a state, which a newer version may have written, code and history are not checked.
    pub fn of(state: Option<&State>, evidence: &Evidence, found: &Found) -> Report {
        let none = Summary::default();
        let summary = found.summary.as_ref().unwrap_or(&none);
        let count = |data| found.items.iter().filter(|key| key.data() == data).count() as u64;
        let mut report = Report {
            format: evidence.format,
            code: count(Data::Code),
            outputs: count(Data::Outputs),
            logs: count(Data::Logs),
            secrets: state.map_or(0, |state| state.secrets.iter().count() as u64),
            damage: evidence.damage,
            missing: summary.missing.clone(),
            omitted: summary.omitted.clone(),
            is_limited_by_version: summary.is_partly_listed,
        };
        if let Some(format) = evidence.format.filter(|format| *format < FORMAT)
            && state.is_none_or(|state| state.jobs.iter().any(|(_, job)| has_run(job)))
        {
            let why = format!(
                "backup format {format} has no outputs, logs or attempt history. Upgrade the \
                 coordinators and the client that saves backups"
            );
            report.omitted.add(Data::Unknown, &why, []);
            report.is_limited_by_version = true;
        }
        report.recover_copies(summary, found);
        for key in summary.items.iter().chain(found.failed.keys()) {
            if let Some(job) = key.job().filter(|_| !found.items.contains(key)) {
                let why = found.failed.get(key).map_or(DAMAGED, String::as_str);
                report.missing.add(key.data(), why, [job]);
            }
        }
        found.unreadable.iter().for_each(|why| report.missing.add(Data::Unknown, why, []));
        if evidence.database_pages < summary.database_pages {
            report.missing.add(Data::Unknown, &super::database::loss(DAMAGED), []);
        }
        if evidence.is_truncated {
            let why = "the backup is truncated, so any job may lack outputs or logs";
            report.missing.add(Data::Unknown, why, []);
        }
        if let Some(state) = state {
            report.check_code(state, evidence, found, summary);
            report.check_history(state, evidence, summary);
        }
        report
    }

    /// An old data directory can have the copies that the writer of the backup could not read.
    fn recover_copies(&mut self, summary: &Summary, found: &Found) {
        let mut has_all: BTreeMap<(Data, JobId), bool> = BTreeMap::new();
        for key in &summary.missing_items {
            let Some(job) = key.job() else { continue };
            *has_all.entry((key.data(), job)).or_insert(true) &= found.items.contains(key);
        }
        for data in [Data::Outputs, Data::Logs] {
            self.missing.recover(data, |job| has_all.get(&(data, job)) == Some(&true));
        }
    }

    fn check_code(&mut self, state: &State, evidence: &Evidence, found: &Found, summary: &Summary) {
        let has_none = self.code == 0 && found.failed.is_empty();
        let is_omitted = match evidence.format {
            Some(FORMAT_PLAIN) => true,
            // This format does not record whether code was requested.
            Some(FORMAT_WITH_KEYS) => has_none && self.is_intact(),
            _ => summary.omits_code,
        };
        let absent = match evidence.format {
            Some(_) if evidence.damage.is_some() => DAMAGED,
            Some(_) => "not in the backup",
            None => "not in the data directory",
        };
        let mut restored = BTreeSet::new();
        for ((owner, tree), CodeUsers { unfinished, finished }) in code_of(state) {
            let key = Key::Code(owner, tree);
            let failure = found.failed.get(&key).map(String::as_str);
            let is_new = |job: &JobId| !summary.missing.has(Data::Code, *job);
            if found.items.contains(&key) {
                restored.extend(unfinished.into_iter().chain(finished));
            } else if failure.is_some() || summary.items.contains(&key) {
                let jobs = unfinished.into_iter().chain(finished);
                self.missing.add(Data::Code, failure.unwrap_or(DAMAGED), jobs);
            } else if is_omitted && !unfinished.is_empty() {
                self.omitted.add(Data::Code, "left out with --no-code", unfinished);
            } else if summary.omits_code {
                let why = "--no-code leaves it out, so `yard retry` fails for jobs that had any";
                self.omitted.add(Data::Code, why, []);
            } else if unfinished.iter().any(is_new) {
                self.missing.add(Data::Code, absent, unfinished);
            }
        }
        self.missing.recover(Data::Code, |job| restored.contains(&job));
    }

    fn check_history(&mut self, state: &State, evidence: &Evidence, summary: &Summary) {
        let finished = state.jobs.iter().filter(|(_, job)| job.state.is_terminal() && has_run(job));
        let unknown = finished.map(|(id, _)| id).filter(|id| evidence.history.of(*id).is_empty());
        let unknown: Vec<JobId> = unknown.collect();
        let cost = "so their logs and outputs cannot be located";
        if evidence.history_pages < summary.history_pages {
            self.missing.add(Data::History, &format!("{DAMAGED}, {cost}"), unknown);
            return;
        }
        let why = match evidence.format {
            _ if unknown.is_empty() => return,
            Some(format) if format < FORMAT => {
                format!("not part of backup format {format}, {cost}")
            }
            Some(_) | None => format!("no longer on record, {cost}"),
        };
        self.omitted.add(Data::History, &why, unknown);
    }
}

fn has_run(job: &Job) -> bool {
    job.tasks.iter().any(|(_, task)| task.attempt.0 > 0)
}

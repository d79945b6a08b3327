//! Compares the items (code bundles, output copies and log replicas) of a backup or a restore with
//! those that the state needs.

use super::frame::{FORMAT_CURRENT, FORMAT_WITH_SEALING_KEYS, FORMAT_WITHOUT_CODE};
use super::item::ItemKey;
use super::losses::{DataKind, Losses};
use super::receive::ItemOutcomes;
use super::summary::BackupSummary;
use crate::attempts::AttemptHistory;
use crate::bundles::TreeId;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::state::{Job, State};

/// The stored data that a backup or a restored cluster has, and the data that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The format of the backup. `None` if the source is a data directory.
    pub format: Option<u8>,
    /// The number of code bundles.
    pub code_count: u64,
    /// The number of output copies.
    pub output_count: u64,
    /// The number of parts of managed checkpoints.
    pub checkpoint_count: u64,
    /// The number of log replicas and evacuated logs.
    pub log_count: u64,
    /// The number of secrets in the state.
    pub secret_count: u64,
    /// The offset of the first damage in the file.
    pub first_damage_offset: Option<u64>,
    /// Data that should be present but is not. If there is any, the backup or restore is not
    /// intact.
    pub missing: Losses,
    /// Data whose absence is expected: it was left out on request, the coordinators were free to
    /// evict it, or the backup has an earlier format.
    pub omitted: Losses,
    /// Whether `omitted` includes data that was left out because the client or a coordinator ran
    /// too old a version. The backup or restore is then incomplete, even if it is intact.
    pub is_limited_by_version: bool,
}

/// The result of reading a backup or a data directory, apart from the outcomes of its items.
#[derive(Default)]
pub struct SourceReadResult {
    /// `None` if the source is a data directory.
    pub(super) format: Option<u8>,
    pub(super) first_damage_offset: Option<u64>,
    pub(super) is_truncated: bool,
    /// The source's attempt history.
    pub attempt_history: AttemptHistory,
    /// How many pages of the attempt history were read.
    pub(super) attempt_page_count: u32,
    /// How many pages of the history database were read.
    pub(super) database_page_count: u32,
}

/// The jobs that use one code bundle.
#[derive(Clone, Debug, Default)]
pub struct JobsUsingCode {
    /// These jobs cannot start without the code.
    pub unfinished: Vec<JobId>,
    /// These jobs need the code only for `yard retry`.
    pub finished: Vec<JobId>,
}

/// The ids of all jobs' code bundles, each with the jobs that use it. Bundles of unfinished jobs
/// come first, and then those of the most recent finished jobs.
pub fn code_bundles_by_priority(state: &State) -> Vec<(TreeId, JobsUsingCode)> {
    let mut jobs_by_bundle: BTreeMap<TreeId, JobsUsingCode> = BTreeMap::new();
    for (id, job) in state.jobs.iter() {
        let Some(code) = job.compiled.code.as_ref() else { continue };
        let jobs = jobs_by_bundle.entry((job.owner, code.manifest_sha256)).or_default();
        if job.state.is_terminal() { jobs.finished.push(id) } else { jobs.unfinished.push(id) }
    }
    let mut bundles: Vec<_> = jobs_by_bundle.into_iter().collect();
    bundles.sort_by_key(|(_, jobs)| {
        (jobs.unfinished.is_empty(), std::cmp::Reverse(jobs.finished.last().copied()))
    });
    bundles
}

/// The cause of a loss when the backup file itself is damaged.
const DAMAGED_BACKUP_CAUSE: &str = "damaged in the backup file";

impl Report {
    /// Whether nothing is missing or damaged.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.missing.is_empty() && self.first_damage_offset.is_none()
    }

    /// Whether nothing is missing or damaged, and no data was left out because of an older version.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_intact() && !self.is_limited_by_version
    }

    /// Builds the report. `state` is `None` if it could not be decoded because a newer version
    /// wrote it; code and the attempt history are then not checked.
    pub fn new(
        state: Option<&State>,
        read_result: &SourceReadResult,
        outcomes: &ItemOutcomes,
    ) -> Report {
        let empty_summary = BackupSummary::default();
        let summary = outcomes.summary.as_ref().unwrap_or(&empty_summary);
        let count_items = |kind| {
            outcomes.intact_items.iter().filter(|key| key.data_kind() == kind).count() as u64
        };
        let mut report = Report {
            format: read_result.format,
            code_count: count_items(DataKind::Code),
            output_count: count_items(DataKind::Outputs),
            checkpoint_count: count_items(DataKind::Checkpoints),
            log_count: count_items(DataKind::Logs),
            secret_count: state.map_or(0, super::read::count_secrets),
            first_damage_offset: read_result.first_damage_offset,
            missing: summary.unreadable.clone(),
            omitted: summary.omitted.clone(),
            is_limited_by_version: summary.has_incomplete_inventory,
        };
        if let Some(format) = read_result.format.filter(|format| *format < FORMAT_CURRENT)
            && state.is_none_or(|state| state.jobs.iter().any(|(_, job)| has_run(job)))
        {
            let cause = format!(
                "backup format {format} has no outputs, logs or attempt history. Save a new backup"
            );
            report.omitted.add(DataKind::Other, &cause, []);
            report.is_limited_by_version = true;
        }
        report.remove_recovered_copies(summary, outcomes);
        for key in summary.items.iter().chain(outcomes.failed_items.keys()) {
            if let Some(job) = key.job().filter(|_| !outcomes.intact_items.contains(key)) {
                let cause =
                    outcomes.failed_items.get(key).map_or(DAMAGED_BACKUP_CAUSE, String::as_str);
                report.missing.add(key.data_kind(), cause, [job]);
            }
        }
        outcomes
            .unidentified_losses
            .iter()
            .for_each(|cause| report.missing.add(DataKind::Other, cause, []));
        if read_result.database_page_count < summary.database_page_count {
            report.missing.add(
                DataKind::Other,
                &super::database::describe_loss(DAMAGED_BACKUP_CAUSE),
                [],
            );
        }
        if read_result.is_truncated {
            let cause = "the backup is truncated, so any job may lack outputs or logs";
            report.missing.add(DataKind::Other, cause, []);
        }
        if let Some(state) = state {
            report.add_code_losses(state, read_result, outcomes, summary);
            report.add_attempt_history_losses(state, read_result, summary);
        }
        report
    }

    /// Some copies could not be read when the backup was made. Removes them from `missing` if an
    /// old data directory has since supplied them.
    fn remove_recovered_copies(&mut self, summary: &BackupSummary, outcomes: &ItemOutcomes) {
        let mut is_fully_recovered: BTreeMap<(DataKind, JobId), bool> = BTreeMap::new();
        for key in &summary.unreadable_items {
            let Some(job) = key.job() else { continue };
            let is_recovered = outcomes.intact_items.contains(key);
            *is_fully_recovered.entry((key.data_kind(), job)).or_insert(true) &= is_recovered;
            // The backups of earlier versions list lost batch scoring data under logs instead of
            // outputs. While that data is still lost, keep the job listed under missing logs,
            // unless the backup also lists it under missing outputs.
            if matches!(key, ItemKey::Copy(label) if label.is_batch_copy()) {
                *is_fully_recovered.entry((DataKind::Logs, job)).or_insert(true) &=
                    is_recovered || summary.unreadable.contains(DataKind::Outputs, job);
            }
        }
        for kind in [DataKind::Outputs, DataKind::Checkpoints, DataKind::Logs] {
            self.missing
                .remove_recovered(kind, |job| is_fully_recovered.get(&(kind, job)) == Some(&true));
        }
    }

    fn add_code_losses(
        &mut self,
        state: &State,
        read_result: &SourceReadResult,
        outcomes: &ItemOutcomes,
        summary: &BackupSummary,
    ) {
        let has_no_code = self.code_count == 0 && outcomes.failed_items.is_empty();
        let is_omitted = match read_result.format {
            Some(FORMAT_WITHOUT_CODE) => true,
            // This older format may include code, but does not record whether code was requested.
            // If an intact backup has none, assume that it was left out.
            Some(FORMAT_WITH_SEALING_KEYS) => has_no_code && self.is_intact(),
            _ => summary.omits_code,
        };
        let absence_cause = match read_result.format {
            Some(_) if read_result.first_damage_offset.is_some() => DAMAGED_BACKUP_CAUSE,
            Some(_) => "not in the backup",
            None => "not in the data directory",
        };
        let mut jobs_with_code = BTreeSet::new();
        for ((owner, manifest_sha256), JobsUsingCode { unfinished, finished }) in
            code_bundles_by_priority(state)
        {
            let key = ItemKey::Code(owner, manifest_sha256);
            let failure_cause = outcomes.failed_items.get(&key).map(String::as_str);
            let is_not_listed_as_missing =
                |job: &JobId| !summary.unreadable.contains(DataKind::Code, *job);
            if outcomes.intact_items.contains(&key) {
                jobs_with_code.extend(unfinished.into_iter().chain(finished));
            } else if failure_cause.is_some() || summary.items.contains(&key) {
                let jobs = unfinished.into_iter().chain(finished);
                self.missing.add(
                    DataKind::Code,
                    failure_cause.unwrap_or(DAMAGED_BACKUP_CAUSE),
                    jobs,
                );
            } else if is_omitted && !unfinished.is_empty() {
                self.omitted.add(DataKind::Code, "left out with --no-code", unfinished);
            } else if summary.omits_code {
                let cause = "--no-code leaves it out, so `yard retry` fails for jobs that had any";
                self.omitted.add(DataKind::Code, cause, []);
            } else if unfinished.iter().any(is_not_listed_as_missing) {
                self.missing.add(DataKind::Code, absence_cause, unfinished);
            }
        }
        self.missing.remove_recovered(DataKind::Code, |job| jobs_with_code.contains(&job));
    }

    fn add_attempt_history_losses(
        &mut self,
        state: &State,
        read_result: &SourceReadResult,
        summary: &BackupSummary,
    ) {
        let finished_jobs =
            state.jobs.iter().filter(|(_, job)| job.state.is_terminal() && has_run(job));
        let unrecorded_jobs = finished_jobs
            .map(|(id, _)| id)
            .filter(|id| read_result.attempt_history.entries_of_job(*id).is_empty());
        let unrecorded_jobs: Vec<JobId> = unrecorded_jobs.collect();
        let consequence = "so their logs and outputs cannot be located";
        if read_result.attempt_page_count < summary.attempt_page_count {
            self.missing.add(
                DataKind::AttemptHistory,
                &format!("{DAMAGED_BACKUP_CAUSE}, {consequence}"),
                unrecorded_jobs,
            );
            return;
        }
        let cause = match read_result.format {
            _ if unrecorded_jobs.is_empty() => return,
            Some(format) if format < FORMAT_CURRENT => {
                format!("not part of backup format {format}, {consequence}")
            }
            Some(_) | None => format!("no longer on record, {consequence}"),
        };
        self.omitted.add(DataKind::AttemptHistory, &cause, unrecorded_jobs);
    }
}

fn has_run(job: &Job) -> bool {
    job.tasks.iter().any(|(_, task)| task.attempt.0 > 0)
}

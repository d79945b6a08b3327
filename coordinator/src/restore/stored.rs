//! Restores the data outside the Raft log: code, output copies, log replicas, the history database,
//! and the attempt history, whose file is the attempt journal.
//!
//! **Invariant.** If an item cannot be restored, the restore continues, and its report lists the
//! item.

use super::RestoreOptions;
use crate::attempts::journal::{self, AttemptJournal};
use crate::backup::{
    BackupError, DataKind, Report, RestoreSource, ScannedDirectory, SourceReadResult,
    code_bundles_by_priority,
};
use crate::bundles::{self, BundleStore};
use crate::data_dir::DataDir;
use crate::env::Env;
use crate::history::backup::{database_sink, offline_database_pages};
use crate::log_replicas::LogReplicas;
use crate::member::removed_jobs::LostJobs;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::id::JobId;
use yard_coordinator_files::backup::{ItemReceiver, Stores};
use yard_core::state::State;

/// Scans the stored files in a coordinator's data directory. Performs blocking I/O.
#[must_use]
pub fn scan_stored_files(data_dir: &Path) -> ScannedDirectory {
    let DataDir { bundles, outputs, log_replicas, .. } = DataDir::new(data_dir);
    ScannedDirectory::scan(&bundles, &outputs, &log_replicas)
}

/// The new data directory into which the data is restored, and the jobs whose data belongs there.
pub(super) struct Target<'a> {
    pub(super) dir: &'a DataDir,
    pub(super) env: &'a Arc<dyn Env>,
    /// The state in the backup.
    pub(super) state: &'a State,
    /// The id ranges of the jobs that were submitted after the backup.
    pub(super) lost_jobs: &'a LostJobs,
}

/// Fills the stores from `source`, and then from the directories in `options.previous_data_dirs`.
/// Returns the report, and the jobs that were submitted after the backup but for which outputs or
/// logs were recovered.
pub(super) async fn restore_stored_data(
    target: &Target<'_>,
    source: RestoreSource,
    options: &RestoreOptions,
    on_progress: &mut dyn FnMut(u64),
) -> Result<(Report, BTreeSet<JobId>), BackupError> {
    let Target { dir, env, state, lost_jobs } = *target;
    let open_store =
        |path: &PathBuf, settings| BundleStore::new(path.clone(), Arc::clone(env), settings);
    let mut receiver = ItemReceiver::with_stores(Stores {
        code: open_store(&dir.bundles, bundles::CODE_STORE_SETTINGS),
        // Evacuated outputs exist nowhere else, so restore them without a quota, as far as the disk
        // allows.
        outputs: open_store(
            &dir.outputs,
            bundles::OUTPUT_STORE_SETTINGS.with_evacuated_bytes_max(u64::MAX),
        ),
        logs: LogReplicas::new(dir.log_replicas.clone(), Arc::clone(env)),
        restored_wall_ms: env.wall_ms(),
        may_share: crate::stored_trees::may_share_segments(state),
    });
    receiver.database_sink = Some(database_sink(dir.history.clone(), &**env));
    let mut source_dirs = options.previous_data_dirs.clone();
    let source_read_result = match source {
        RestoreSource::File(items) => {
            items.read_into(&mut receiver, options.allows_truncated, on_progress).await?
        }
        RestoreSource::Directory(source_dir) => {
            source_dirs.insert(0, source_dir);
            SourceReadResult::default()
        }
    };
    let code_bundle_ids: Vec<_> =
        code_bundles_by_priority(state).into_iter().map(|(id, _)| id).collect();
    let mut read_errors = Vec::new();
    for source_dir in &source_dirs {
        let scanned_files = scan_stored_files(source_dir);
        scanned_files.send_code(&mut receiver, &code_bundle_ids).await;
        let should_restore_job = |job| {
            job == bundles::NAMED_DATA_JOB || state.jobs.contains(job) || lost_jobs.contains(job)
        };
        scanned_files.send_logs_and_output_copies(&mut receiver, should_restore_job).await;
        offline_database_pages(&DataDir::new(source_dir).history)
            .for_each(|page| receiver.receive_database_page(page));
        let path = DataDir::new(source_dir).attempts;
        match journal::read_offline(&path) {
            Ok(records) => source_read_result.attempt_history.merge_entries(records),
            Err(error) => read_errors.push(format!("cannot read {}: {error}", path.display())),
        }
    }
    let mut attempt_records = source_read_result.attempt_history.all_entries();
    attempt_records.retain(|(id, record)| {
        *id < state.allocations.next_id() && state.jobs.contains(record.job)
    });
    let mut report = Report::new(Some(state), &source_read_result, &receiver.outcomes);
    for message in &read_errors {
        let no_known_jobs = [];
        report.missing.add(DataKind::AttemptHistory, message, no_known_jobs);
    }
    if let Err(error) =
        AttemptJournal::create(dir.attempts.clone(), Arc::clone(env), &attempt_records)
    {
        let message = format!("cannot write to the data directory: {error}");
        report.missing.add(
            DataKind::AttemptHistory,
            &message,
            attempt_records.iter().map(|(_, record)| record.job),
        );
    }
    let jobs_with_copies = receiver.outcomes.intact_items.iter().filter_map(|key| key.job());
    let is_lost = |job: &JobId| *job != bundles::NAMED_DATA_JOB && !state.jobs.contains(*job);
    Ok((report, jobs_with_copies.filter(is_lost).collect()))
}

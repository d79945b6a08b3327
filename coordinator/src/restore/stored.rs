//! Restores the data outside the log: code, output copies, log copies and the attempt history.
//!
//! **Invariant.** An item that fails never fails the restore. It is in the report instead.

use super::RestoreOptions;
use crate::backup::{BackupError, Data, Directory, Evidence, Report, Source, code_of};
use crate::data_dir::DataDir;
use crate::env::Env;
use crate::history::backup::{offline_pages, sink};
use crate::log_replicas::LogReplicas;
use crate::member::attempts::journal::{self, AttemptJournal};
use crate::member::forgotten::LostJobs;
use crate::packs::{self, Packs};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::id::JobId;
use yard_coordinator_files::backup::{Receiver, Stores};
use yard_core::state::State;

/// The stored files in the data directory of a coordinator. Blocks.
#[must_use]
pub fn stored_files(folder: &Path) -> Directory {
    let DataDir { packs, outputs, copies, .. } = DataDir::of(folder);
    Directory::scan(&packs, &outputs, &copies)
}

/// The destination of the data.
pub(super) struct Target<'a> {
    pub(super) dir: &'a DataDir,
    pub(super) env: &'a Arc<dyn Env>,
    /// The state before the restore.
    pub(super) state: &'a State,
    /// The ids that jobs newer than that state can have.
    pub(super) lost: &'a LostJobs,
}

/// Fills the stores from the source, and then from the other directories. Returns the report, and
/// the jobs that are newer than the state and have copies.
pub(super) async fn restore(
    target: &Target<'_>,
    source: Source,
    options: &RestoreOptions,
    progress: &mut dyn FnMut(u64),
) -> Result<(Report, BTreeSet<JobId>), BackupError> {
    let Target { dir, env, state, lost } = *target;
    let packs = |path: &PathBuf, bounds| Packs::new(path.clone(), Arc::clone(env), bounds);
    let mut receiver = Receiver::storing(Stores {
        code: packs(&dir.packs, packs::CODE),
        // These are the only copies, so only the disk limits them.
        outputs: packs(&dir.outputs, packs::OUTPUTS.with_evacuated(u64::MAX)),
        logs: LogReplicas::new(dir.copies.clone(), Arc::clone(env)),
        wall_ms: env.wall_ms(),
    });
    receiver.database = Some(sink(dir.history.clone(), &**env));
    let mut folders = options.copies_from.clone();
    let evidence = match source {
        Source::File(items) => {
            items.read(&mut receiver, options.allows_truncated, progress).await?
        }
        Source::Directory(folder) => {
            folders.insert(0, folder);
            Evidence::default()
        }
    };
    let trees: Vec<_> = code_of(state).into_iter().map(|(tree, _)| tree).collect();
    let mut unreadable = Vec::new();
    for folder in &folders {
        let directory = stored_files(folder);
        directory.send_code(&mut receiver, &trees).await;
        let is_wanted = |job| state.jobs.contains(job) || lost.contains(job);
        directory.send_copies(&mut receiver, is_wanted).await;
        offline_pages(&DataDir::of(folder).history).for_each(|page| receiver.database_page(page));
        let path = DataDir::of(folder).attempts;
        match journal::read_offline(&path) {
            Ok(noted) => evidence.history.told(noted),
            Err(error) => unreadable.push(format!("cannot read {}: {error}", path.display())),
        }
    }
    let mut history = evidence.history.all();
    history.retain(|(id, kept)| *id < state.allocations.next_id() && state.jobs.contains(kept.job));
    let mut report = Report::of(Some(state), &evidence, &receiver.found);
    unreadable.iter().for_each(|why| report.missing.add(Data::History, why, []));
    if let Err(error) = AttemptJournal::create(dir.attempts.clone(), Arc::clone(env), &history) {
        let why = format!("cannot write to the data directory: {error}");
        report.missing.add(Data::History, &why, history.iter().map(|(_, kept)| kept.job));
    }
    let jobs = receiver.found.items.iter().filter_map(|key| key.job());
    Ok((report, jobs.filter(|job| !state.jobs.contains(*job)).collect()))
}

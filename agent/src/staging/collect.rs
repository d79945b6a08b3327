//! The stage that collects outputs and undeclared files (new files that belong to no output). It
//! flushes and seals them, records how long the node keeps them, and queues the outputs for
//! copying.

use super::chain::attempts_with_files;
use super::{Stage, StageFuture, StagedAssignment};
use crate::limits::{FINISHED_JOB_RETENTION_MS, OUTPUT_NOTE_BYTES_MAX};
use crate::output_verifier::{INTERRUPTED_OUTPUT_NOTE, LockedOutputs};
use crate::uncopied_outputs::AttemptKey;
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use yard_agent_base::flush::FlushBatch;
use yard_agent_base::logs::AttemptLogs;
use yard_agent_base::output_record::{DeclaredOutput, OutputRecord, UndeclaredFiles};
use yard_agent_base::output_size::has_no_files;
use yard_agent_base::paths::Paths;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::create_directories;
use yard_agent_data::outputs::{
    COLLECTION_PLAN_FILE, CollectionPlan, CollectionWarnings, OutputSource, cluster_stored_outputs,
    has_files_to_collect, needs_collection, reclaim_outputs_directory,
    set_aside_files_beside_outputs, undownloadable_entries_warning, warnings_of_earlier_task,
};
use yard_agent_sys::wall_ms;
use yard_core::launch::{LaunchSpec, OutputSpec};
use yard_runtime::files;

pub(super) struct CollectStage;

impl Stage for CollectStage {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        needs_collection(launch)
    }

    fn saves_undeclared_files(&self) -> bool {
        true
    }

    fn must_finish_save(&self) -> bool {
        true
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(collect_outputs(staged))
    }

    /// Collects the outputs if `save` timed out, or was skipped after a reboot. In those cases the
    /// collection plan, the file that lists what to collect, still exists.
    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            if staged.shim_dir.join(COLLECTION_PLAN_FILE).exists() {
                collect_outputs(staged).await;
            }
        })
    }
}

async fn collect_outputs(staged: &StagedAssignment) -> Vec<String> {
    collect_attempts(staged, &attempts_with_files(staged), /* has_last */ true).await
}

/// Collects the files of attempts, each with its position in the chain, and stores their records.
/// `has_last` means that they end with the last task that has started; the collection plan is then
/// deleted. Returns a message if the files may not be on disk. Collection errors go into the
/// records instead.
pub(super) async fn collect_attempts(
    staged: &StagedAssignment,
    attempts: &[(usize, AttemptKey)],
    has_last: bool,
) -> Vec<String> {
    let (paths, shim_dir) = (staged.context.paths.clone(), staged.shim_dir.clone());
    // This precedes the first `await`, so that it happens even if the save has timed out.
    let reclaim = |(_, key): &(usize, AttemptKey)| {
        reclaim_outputs_directory(&paths.outputs(key.job, key.task, key.attempt))
    };
    let reclaim_results: Vec<_> = attempts.iter().map(reclaim).collect();
    let mut collected = Vec::new();
    for (index, (attempt, reclaim_result)) in attempts.iter().zip(reclaim_results).enumerate() {
        let mut record = new_record(staged);
        let is_last = has_last && index + 1 == attempts.len();
        collect_files(staged, *attempt, is_last, reclaim_result, &mut record).await;
        if !record.outputs.is_empty() || record.undeclared_files.is_some() {
            collected.push((record, staged.context.session.outputs.lock(attempt.1).await));
        }
    }
    let finish = move || {
        let has_files = !collected.is_empty();
        let flush_result = store_records(&paths, collected);
        // If the plan returned after a power failure, the collection would be repeated, from files
        // that were never flushed.
        if has_last && fs::remove_file(shim_dir.join(COLLECTION_PLAN_FILE)).is_ok() && has_files {
            let _ = files::flush_directory(&shim_dir);
        }
        flush_result
    };
    match spawn_blocking(finish).await {
        Ok(Err(error)) => vec![format!("outputs: cannot write the files to disk: {error}")],
        Ok(Ok(())) | Err(_) => Vec::new(),
    }
}

/// Moves the files that the collection plan covers, and adds the results to `record`. The shim has
/// moved the outputs of all tasks but the last.
async fn collect_files(
    staged: &StagedAssignment,
    (position, attempt): (usize, AttemptKey),
    is_last: bool,
    reclaim_result: io::Result<()>,
    record: &mut OutputRecord,
) {
    // The plan names the first task of a chain.
    let destination = staged.context.paths.outputs(attempt.job, attempt.task, attempt.attempt);
    if !staged.shim_dir.join(COLLECTION_PLAN_FILE).exists() {
        return;
    }
    let shim_dir = staged.shim_dir.clone();
    let output_names: Vec<_> = record.outputs.iter().map(|output| output.name.clone()).collect();
    let scan = spawn_blocking(move || {
        let mut plan = CollectionPlan::read(&shim_dir)?;
        plan.destination = destination.to_string_lossy().into_owned();
        let set_aside = |()| set_aside_files_beside_outputs(&plan, &output_names);
        let error =
            if output_names.is_empty() { None } else { reclaim_result.and_then(set_aside).err() };
        Some((is_last && has_files_to_collect(&plan, &shim_dir), error, plan))
    });
    let Ok(Some((needs_collector, set_aside_error, collection_plan))) = scan.await else { return };
    let undeclared_dir =
        Path::new(&collection_plan.destination).join(&collection_plan.undeclared_output_name);
    let mut warnings = warnings_of_earlier_task(&staged.shim_dir, position);
    if needs_collector {
        let result = run_collector(staged, &collection_plan, &undeclared_dir).await;
        let failure = |error| warnings_for_failure(&collection_plan, &error);
        warnings.extend(result.unwrap_or_else(failure));
    }
    warnings.extend(set_aside_error.map(|error| {
        let warning = format!("cannot collect the files next to an output: {error}");
        (collection_plan.undeclared_output_name.clone(), warning)
    }));
    add_shared_path_warnings(staged, &collection_plan, &mut warnings);
    // The record stores the collector's warnings as collection errors.
    let mut take_warning =
        |name: &str| truncate_for_record(&warnings.remove(name).unwrap_or_default());
    for output in &mut record.outputs {
        output.collection_error = take_warning(&output.name);
    }
    let undeclared_warning = take_warning(&collection_plan.undeclared_output_name);
    if has_no_files(&undeclared_dir) && undeclared_warning.is_empty() {
        // Otherwise the collector of another assignment of this attempt may be using it.
        let _ = needs_collector.then(|| fs::remove_dir(&undeclared_dir));
    } else {
        let expires_at_wall_ms = record.kept_until_wall_ms;
        record.undeclared_files = Some(UndeclaredFiles {
            name: collection_plan.undeclared_output_name,
            collection_error: undeclared_warning,
            expires_at_wall_ms,
        });
    }
}

/// Seals the outputs of attempts, stores their records, and queues them for copying. Flushes all of
/// that together. A record that cannot be written is only logged: the copies do not need it.
pub(super) fn store_records(
    paths: &Paths,
    attempts: Vec<(OutputRecord, LockedOutputs)>,
) -> io::Result<()> {
    let (mut batch, mut directories) = (FlushBatch::default(), BTreeSet::new());
    for (record, mut outputs) in attempts {
        let AttemptKey { job, task, attempt } = outputs.key;
        let directory = paths.outputs(job, task, attempt);
        batch.add_tree(&directory);
        if let Err(error) = store_record(paths, record, &mut outputs, &mut batch) {
            tracing::warn!(%job, %error, "cannot write the record of a job's outputs");
        }
        let ancestors = directory.ancestors().skip(1).filter(|it| it.starts_with(paths.root()));
        directories.extend(ancestors.map(Path::to_path_buf));
    }
    directories.iter().for_each(|directory| batch.add_path(directory));
    batch.flush()
}

fn store_record(
    paths: &Paths,
    mut record: OutputRecord,
    outputs: &mut LockedOutputs,
    batch: &mut FlushBatch,
) -> io::Result<()> {
    let attempt = outputs.key;
    let directory = attempt.directory(paths);
    if AttemptLogs::new(paths, attempt.job, attempt.task, attempt.attempt).is_interrupted() {
        let declared = record.outputs.iter_mut().map(|output| &mut output.collection_error);
        let undeclared =
            record.undeclared_files.iter_mut().map(|files| &mut files.collection_error);
        declared.chain(undeclared).for_each(|note| *note = INTERRUPTED_OUTPUT_NOTE.into());
    }
    let mut record = merge_with_stored(record, OutputRecord::read(&directory));
    for output in record.outputs.iter_mut().filter(|output| output.collection_error.is_empty()) {
        let path = paths.outputs(attempt.job, attempt.task, attempt.attempt).join(&output.name);
        let warning = undownloadable_entries_warning(&path).unwrap_or_default();
        output.collection_error = truncate_for_record(&warning);
    }
    let names = record.outputs.iter().map(|output| &output.name);
    for name in names.chain(record.undeclared_files.iter().map(|files| &files.name)) {
        match outputs.seal(name) {
            Ok(seal) => record.seals.push(seal),
            Err(error) => tracing::warn!(job = %attempt.job, name, %error, "cannot seal an output"),
        }
    }
    let needs_copies = record.needs_copies();
    record.store(&directory, batch)?;
    if needs_copies { attempt.enqueue(paths) } else { Ok(()) }
}

/// Adds a warning for each output that all tasks of the job write to the same directory of the
/// node. Applies only to jobs with an image; other jobs get that warning at submission.
fn add_shared_path_warnings(
    staged: &StagedAssignment,
    collection_plan: &CollectionPlan,
    warnings: &mut CollectionWarnings,
) {
    if staged.launch.image.is_none() || staged.shim_input.assignment.task_count <= 1 {
        return;
    }
    let outputs = collection_plan.outputs.iter();
    for output in outputs.filter(|output| output.source == OutputSource::UserDirectory) {
        // The final dot of the message is part of the job-file setting `code: .`.
        warnings.entry(output.name.clone()).or_insert_with(|| {
            format!(
                "all tasks write to {}, so these may be the files of another task; use code: .",
                output.job_path
            )
        });
    }
}

/// The same warning for each output and for the undeclared files, after the collector has failed.
fn warnings_for_failure(collection_plan: &CollectionPlan, error: &io::Error) -> CollectionWarnings {
    let output_names = collection_plan.outputs.iter().map(|output| &output.name);
    let names = output_names.chain([&collection_plan.undeclared_output_name]);
    names.map(|name| (name.clone(), format!("cannot collect the files: {error}"))).collect()
}

/// A new record for an attempt that has just finished, without collection errors or copies.
pub(super) fn new_record(staged: &StagedAssignment) -> OutputRecord {
    let to_output = |spec: &OutputSpec| DeclaredOutput {
        name: spec.id.to_string(),
        expires_at_wall_ms: spec.keep_ms.map(|keep_ms| wall_ms().saturating_add(keep_ms)),
        ..Default::default()
    };
    OutputRecord {
        kept_until_wall_ms: wall_ms()
            .saturating_add(staged.launch.logs.retention_ms.min(FINISHED_JOB_RETENTION_MS)),
        assignment: staged.shim_input.id,
        login: staged.shim_input.assignment.login.clone(),
        outputs: cluster_stored_outputs(&staged.launch).map(to_output).collect(),
        undeclared_files: None,
        seals: Vec::new(),
    }
}

/// Adds the collection errors and undeclared files of the stored record to `record`. An earlier
/// agent process, or another assignment of the gang, wrote the stored record. The stored
/// `coordinators_with_copy` lists are dropped, since the copies on those coordinators may lack
/// files that were added later.
fn merge_with_stored(mut record: OutputRecord, stored: Option<OutputRecord>) -> OutputRecord {
    let Some(stored) = stored else { return record };
    for output in record.outputs.iter_mut().filter(|output| output.collection_error.is_empty()) {
        output.collection_error = stored
            .find_output(&output.name)
            .map(|stored_output| stored_output.collection_error.clone())
            .unwrap_or_default();
    }
    record.undeclared_files = record.undeclared_files.or(stored.undeclared_files);
    record
}

/// Truncates a message to the length that a record can hold.
pub(super) fn truncate_for_record(text: &str) -> String {
    text[..text.floor_char_boundary(OUTPUT_NOTE_BYTES_MAX)].to_string()
}

/// Runs the *collector*, the helper `collect-outputs`, which moves the files as the job's user.
/// Returns its warnings by output name.
async fn run_collector(
    staged: &StagedAssignment,
    collection_plan: &CollectionPlan,
    undeclared_dir: &Path,
) -> io::Result<CollectionWarnings> {
    // Create `undeclared_dir` here, since the job's user cannot create entries in the destination.
    // If that fails, declared outputs are still collected, and the collector reports the files that
    // it could not keep.
    let destination = Path::new(&collection_plan.destination);
    let _ = create_directories(destination, 0o711);
    let _ = reclaim_outputs_directory(destination)
        .and_then(|()| collection_plan.create_user_directory(undeclared_dir));
    let request = Subprogram::CollectOutputs {
        shim_dir: staged.shim_dir.clone(),
        destination: collection_plan.destination.clone(),
    };
    let mut command = Command::from(request.command(&staged.context.agent_executable));
    let output = command.kill_on_drop(true).output().await?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{} ({})", cause.trim(), output.status)));
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

//! The stage that collects outputs and undeclared files (new files that belong to no output). It
//! flushes and seals them, records how long the node keeps them, and queues the outputs for
//! copying.

use super::{Stage, StageFuture, StagedAssignment};
use crate::limits::{FINISHED_JOB_RETENTION_MS, OUTPUT_NOTE_BYTES_MAX};
use crate::output_verifier::{INTERRUPTED_OUTPUT_NOTE, LockedOutputs};
use crate::uncopied_outputs::AttemptKey;
use std::path::Path;
use std::{fs, io};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use yard_agent_base::logs::AttemptLogs;
use yard_agent_base::output_record::{DeclaredOutput, OutputRecord, UndeclaredFiles};
use yard_agent_base::output_size::has_no_files;
use yard_agent_base::paths::Paths;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::create_directories;
use yard_agent_data::outputs::{
    COLLECTION_PLAN_FILE, CollectionPlan, CollectionWarnings, OutputSource, cluster_stored_outputs,
    has_files_to_collect, needs_collection, reclaim_outputs_directory,
    set_aside_files_beside_outputs,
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

/// Runs the collector if there are files to collect, stores the attempt's output record, and
/// deletes the collection plan. Returns a message if the files may not be on disk. Collection
/// errors go into the record instead.
async fn collect_outputs(staged: &StagedAssignment) -> Vec<String> {
    let Some(attempt) = AttemptKey::for_assignment(staged) else { return Vec::new() };
    let mut record = new_record(staged);
    collect_files(staged, attempt, &mut record).await;
    let plan_path = staged.shim_dir.join(COLLECTION_PLAN_FILE);
    if record.outputs.is_empty() && record.undeclared_files.is_none() {
        let _ = fs::remove_file(plan_path);
        return Vec::new();
    }
    let paths = staged.context.paths.clone();
    let shim_dir = staged.shim_dir.clone();
    let mut outputs = staged.context.session.outputs.lock(attempt).await;
    let finish = move || {
        let flush_result = outputs.flush();
        if let Err(error) = store_record(&paths, attempt, record, &mut outputs) {
            let job = attempt.job;
            tracing::warn!(%job, %error, "cannot write the record of a job's outputs");
        }
        // If the plan returned after a power failure, the collection would be repeated, from files
        // that were never flushed.
        if fs::remove_file(plan_path).is_ok() {
            let _ = files::flush_directory(&shim_dir);
        }
        flush_result
    };
    match spawn_blocking(finish).await {
        Ok(Err(error)) => vec![format!("outputs: cannot write the files to disk: {error}")],
        Ok(Ok(())) | Err(_) => Vec::new(),
    }
}

/// Moves the files that the collection plan covers, and adds the results to `record`.
async fn collect_files(staged: &StagedAssignment, attempt: AttemptKey, record: &mut OutputRecord) {
    // The plan names the first task of a chain, but the files belong to the last task that started.
    let destination = staged.context.paths.outputs(attempt.job, attempt.task, attempt.attempt);
    // This precedes the first `await`, so that it happens even if the save has timed out.
    let reclaim_result = reclaim_outputs_directory(&destination);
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
        Some((has_files_to_collect(&plan, &shim_dir), error, plan))
    });
    let Ok(Some((needs_collector, set_aside_error, collection_plan))) = scan.await else { return };
    let undeclared_dir =
        Path::new(&collection_plan.destination).join(&collection_plan.undeclared_output_name);
    let mut warnings = CollectionWarnings::new();
    if needs_collector {
        let result = run_collector(staged, &collection_plan, &undeclared_dir).await;
        warnings = result.unwrap_or_else(|error| warnings_for_failure(&collection_plan, &error));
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

/// Seals the outputs, stores their record, and queues them for copying.
pub(super) fn store_record(
    paths: &Paths,
    attempt: AttemptKey,
    mut record: OutputRecord,
    outputs: &mut LockedOutputs,
) -> io::Result<()> {
    let directory = attempt.directory(paths);
    if AttemptLogs::new(paths, attempt.job, attempt.task, attempt.attempt).is_interrupted() {
        let declared = record.outputs.iter_mut().map(|output| &mut output.collection_error);
        let undeclared =
            record.undeclared_files.iter_mut().map(|files| &mut files.collection_error);
        declared.chain(undeclared).for_each(|note| *note = INTERRUPTED_OUTPUT_NOTE.into());
    }
    let mut record = merge_with_stored(record, OutputRecord::read(&directory));
    let names = record.outputs.iter().map(|output| &output.name);
    for name in names.chain(record.undeclared_files.iter().map(|files| &files.name)) {
        match outputs.seal(name) {
            Ok(seal) => record.seals.push(seal),
            Err(error) => tracing::warn!(job = %attempt.job, name, %error, "cannot seal an output"),
        }
    }
    let needs_copies = record.needs_copies();
    OutputRecord::update(&directory, |_| record)?;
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

//! Collects outputs and undeclared files from the working directory, records how long the node
//! keeps them, and queues the outputs for copying.

use super::{Stage, StageFuture, StagedAssignment, copy_queue};
use crate::limits::{ENDED_LIFE_MS, OUTPUT_NOTE_BYTES_MAX, UNDECLARED_KEPT_MS};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use std::process::Stdio;
use std::{fs, io};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use yard_agent_base::output_record::{KeptOutput, Record, Undeclared};
use yard_agent_base::output_size::is_empty;
use yard_agent_base::task_files::make_dir;
use yard_agent_data::outputs::{Notes, PLAN, Plan, has_work, kept_outputs, needs_collection};
use yard_agent_sys::wall_ms;
use yard_core::launch::{LaunchSpec, OutputSpec};

pub(super) struct Collect;

impl Stage for Collect {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        needs_collection(launch)
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            collect(staged).await;
            Vec::new()
        })
    }

    /// Collects the outputs if the plan still exists: saving timed out, or was skipped after a
    /// reboot.
    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            if staged.shim_path.join(PLAN).exists() {
                collect(staged).await;
            }
        })
    }
}

async fn collect(staged: &StagedAssignment) {
    let Some(key) = copy_queue::Key::of(staged) else { return };
    let mut record = new_record(staged);
    let shim_path = staged.shim_path.clone();
    let plan =
        spawn_blocking(move || Plan::read(&shim_path).filter(|plan| has_work(plan, &shim_path)))
            .await;
    if let Ok(Some(plan)) = plan {
        let directory = Path::new(&plan.destination).join(&plan.undeclared_name);
        let mut notes = run_collector(staged, &plan, &directory).await.unwrap_or_else(|error| {
            let names = plan.outputs.iter().map(|output| &output.name);
            let names = names.chain(plan.search_root.as_ref().map(|_| &plan.undeclared_name));
            names.map(|name| (name.clone(), format!("cannot collect the files: {error}"))).collect()
        });
        let mut note = |name: &str| truncate_note(&notes.remove(name).unwrap_or_default());
        record.outputs.iter_mut().for_each(|output| output.note = note(&output.name));
        let note = note(&plan.undeclared_name);
        if is_empty(&directory) && note.is_empty() {
            let _ = fs::remove_dir(&directory);
        } else {
            let until_wall_ms = record.until_wall_ms.min(wall_ms() + UNDECLARED_KEPT_MS);
            record.undeclared =
                Some(Undeclared { name: plan.undeclared_name, note, until_wall_ms });
        }
    }
    if !record.outputs.is_empty() || record.undeclared.is_some() {
        let paths = staged.context.paths.clone();
        let store = move || {
            let has_outputs = !record.outputs.is_empty();
            Record::update(&key.directory(&paths), |stored| merged(record, stored))?;
            if has_outputs { key.enqueue(&paths) } else { Ok(()) }
        };
        if let Ok(Err(error)) = spawn_blocking(store).await {
            tracing::warn!(job = %key.job, %error, "cannot write the record of a job's outputs");
        }
    }
    let _ = fs::remove_file(staged.shim_path.join(PLAN));
}

/// A new record for an attempt that has just finished, without notes or copies.
pub(super) fn new_record(staged: &StagedAssignment) -> Record {
    let output = |spec: &OutputSpec| KeptOutput { name: spec.id.to_string(), ..Default::default() };
    Record {
        until_wall_ms: wall_ms().saturating_add(staged.launch.output.keep_ms.min(ENDED_LIFE_MS)),
        assignment: staged.orders.id,
        login: staged.orders.assignment.login.clone(),
        outputs: kept_outputs(&staged.launch).map(output).collect(),
        undeclared: None,
    }
}

/// Merges in the notes of an earlier agent, or of another assignment of the gang. Earlier copies
/// are not kept, since files may have been added.
fn merged(mut record: Record, stored: Option<Record>) -> Record {
    let Some(stored) = stored else { return record };
    for output in record.outputs.iter_mut().filter(|output| output.note.is_empty()) {
        output.note = stored.output(&output.name).map(|old| old.note.clone()).unwrap_or_default();
    }
    record.undeclared = record.undeclared.or(stored.undeclared);
    record
}

/// Truncates a message to the length that a record can hold.
pub(super) fn truncate_note(text: &str) -> String {
    text[..text.floor_char_boundary(OUTPUT_NOTE_BYTES_MAX)].to_string()
}

async fn run_collector(
    staged: &StagedAssignment,
    plan: &Plan,
    undeclared: &Path,
) -> io::Result<Notes> {
    // Only the agent can create entries here. Without the directory, declared outputs are still
    // collected, and the collector reports the files that it could not keep.
    let created = make_dir(undeclared, 0o700);
    let _ = fs::set_permissions(&plan.destination, fs::Permissions::from_mode(0o711));
    if let (Ok(()), Some((uid, gid, _))) = (created, &plan.identity) {
        lchown(undeclared, Some(*uid), Some(*gid))?;
    }
    let mut command = Command::new(&staged.context.program);
    command.arg("collect-outputs").arg(&staged.shim_path).current_dir("/").env_clear();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{} ({})", cause.trim(), output.status)));
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

//! Finds the attempts that have files on this node, and makes the copies that each needs: one per
//! output, one for its undeclared files (new files that belong to no output), and one for its logs.

use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use super::upload::{CopySource, CopySpec, Uploader};
use super::{TaskAttempt, run_blocking, uncopied_data};
use crate::limits::OUTPUT_NOTE_BYTES_MAX;
use crate::session::SessionState;
use crate::session::data::list_outputs;
use nix::unistd::{Uid, User};
use prost::Message;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};
use yard_agent_base::logs::{AttemptLogs, WriterId};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::output_seal::fingerprint;
use yard_agent_base::output_size::directory_size;
use yard_agent_base::paths::Paths;
use yard_agent_sys::wall_ms;
use yard_common::id::{AttemptNumber, JobId};
use yard_proto::EVACUATED_LOGS_OUTPUT_NAME;
use yard_proto::internal::OutputListing;
use yard_runtime::digest::{Hash, Sha256};

/// The copies that one attempt needs.
struct AttemptCopies {
    outputs: Vec<CopySpec>,
    logs: CopySpec,
    /// The listing of the outputs that `yard show` prints. It is stored with the logs.
    listing: OutputListing,
}

/// A summary of the files of one attempt.
pub(super) struct ContentSummary {
    pub(super) size_bytes: u64,
    /// Changes whenever a file changes.
    pub(super) version: Hash,
}

impl AttemptCopies {
    /// Returns `None` if the job wrote nothing.
    fn summarize(&self) -> Option<ContentSummary> {
        let copies = || self.outputs.iter().chain([&self.logs]);
        let mut versions: Vec<&[u8]> = copies().map(|copy| &copy.version[..]).collect();
        versions.sort_unstable();
        let size_bytes = copies().map(|copy| copy.size_bytes).fold(0, u64::saturating_add);
        let has_data = copies().any(|copy| !copy.is_empty);
        has_data.then(|| ContentSummary { size_bytes, version: digest(&versions) })
    }
}

/// Summarizes an attempt's files; `None` if the job wrote nothing, or the files have expired.
pub(super) fn summarize_contents(
    paths: &Paths,
    attempt: TaskAttempt,
) -> io::Result<Option<ContentSummary>> {
    Ok(required_copies(paths, attempt, wall_ms())?.and_then(|copies| copies.summarize()))
}

/// All attempts that have a log directory, sorted.
pub(super) fn list_attempts(paths: &Paths) -> io::Result<Vec<TaskAttempt>> {
    let mut attempts = Vec::new();
    for name in list_names(&paths.logs_root())? {
        let Ok(job) = name.parse().map(JobId) else { continue };
        let parse_attempt = |name: &String| {
            let (task, attempt) = name.split_once('.')?;
            let attempt = AttemptNumber(attempt.parse().ok()?);
            Some(TaskAttempt { job, task: task.parse().ok()?, number: attempt })
        };
        attempts
            .extend(list_names(&paths.logs_root().join(name))?.iter().filter_map(parse_attempt));
    }
    attempts.sort_unstable();
    Ok(attempts)
}

/// The names in a directory. A missing directory counts as empty.
pub(super) fn list_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Copies the files of an attempt, and returns the problems that left data unsaved.
pub(super) async fn copy_attempt(
    session: &SessionState,
    uploader: &Uploader<'_>,
    attempt: TaskAttempt,
) -> Vec<EvacuationProblem> {
    let paths = session.paths.clone();
    let job = attempt.job;
    let copies = match run_blocking(move || required_copies(&paths, attempt, wall_ms())).await {
        Ok(Some(copies)) => copies,
        Ok(None) => return Vec::new(),
        Err(error) => {
            let reason = format!("cannot read the files of job {job}: {error}");
            return vec![EvacuationProblem::temporary(Some(job), UNKNOWN_SIZE, reason)];
        }
    };
    let content_summary = copies.summarize();
    let AttemptCopies { outputs, mut logs, mut listing } = copies;
    let describe_failure =
        |subject: &str, copy: &CopySpec, cause: EvacuationProblem| EvacuationProblem {
            job: Some(job),
            unsaved_bytes: copy.size_bytes,
            reason: format!("cannot copy {subject} of job {job}: {}", cause.reason),
            ..cause
        };
    let mut problems = Vec::new();
    for copy in outputs {
        let no_listing = None;
        let Err(cause) = uploader.store(attempt, &copy, no_listing).await else { continue };
        // If the machine is lost or deleted by force, `copy_problem` shows users which output is
        // missing.
        let rows = listing.outputs.iter_mut().chain(&mut listing.undeclared);
        for row in rows.filter(|row| row.name == copy.name) {
            row.copy_problem =
                cause.reason[..cause.reason.floor_char_boundary(OUTPUT_NOTE_BYTES_MAX)].into();
        }
        problems.push(describe_failure(&format!("output {}", copy.name), &copy, cause));
    }
    // The listing is stored with the logs, so their version must reflect which outputs are missing.
    let rows = listing.outputs.iter().chain(&listing.undeclared);
    let missing_flags: Vec<u8> = rows.map(|row| u8::from(!row.copy_problem.is_empty())).collect();
    logs.version = digest(&[&logs.version, &missing_flags]);
    let store_result = uploader.store(attempt, &logs, Some(listing)).await;
    problems.extend(store_result.err().map(|cause| describe_failure("the logs", &logs, cause)));
    if let Some(content_summary) =
        content_summary.filter(|_| problems.is_empty() && session.evacuation.may_power_off)
    {
        // A node that may power itself off must know which data is still uncopied. So a receipt
        // file records on the node that the coordinators have this version of the files.
        let paths = session.paths.clone();
        let save_receipt = run_blocking(move || {
            uncopied_data::save_receipt(&paths, attempt, &content_summary.version)
        });
        if let Err(error) = save_receipt.await {
            tracing::warn!(%job, %error, "cannot record that a job's results were copied");
        }
    }
    problems
}

/// Lists the copies that an attempt needs; `None` if its files have expired or were removed.
fn required_copies(
    paths: &Paths,
    attempt: TaskAttempt,
    now_wall_ms: u64,
) -> io::Result<Option<AttemptCopies>> {
    let directory = attempt.directory(paths);
    let mut listing = list_outputs(paths, attempt.job, (attempt.task, attempt.number));
    let expires_at_wall_ms = listing.expires_wall_ms;
    let record = OutputRecord::read(&directory);
    let outputs = output_copies(paths, attempt, record.as_ref(), now_wall_ms)?;
    if !fs::exists(&directory)? || (outputs.is_empty() && expires_at_wall_ms < now_wall_ms) {
        return Ok(None);
    }
    // The stored listing must not depend on the node's current state. So clear the fields that
    // describe that state: whether the job still has an assignment here, and the errors of earlier
    // copies.
    listing.has_assignment = false;
    for row in &mut listing.outputs {
        row.copy_problem.clear();
        row.expires_wall_ms = 0;
    }
    let allocation_id = record.as_ref().map_or(0, |record| record.assignment.allocation.0);
    let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.number);
    let streams = logs.streams().map_err(io::Error::other)?;
    let stream_sizes: Vec<u8> =
        streams.iter().flat_map(|stream| stream.size.to_le_bytes()).collect();
    // Measure the files instead of adding the streams' sizes. A stream's size includes the ranges
    // that were dropped at the size limit, which take no disk space.
    let log_paths = streams.iter().map(|stream| logs.path(stream.writer, stream.kind));
    let bytes_on_disk =
        |metadata: fs::Metadata| metadata.len().min(metadata.blocks().saturating_mul(512));
    let size_bytes =
        log_paths.filter_map(|path| path.symlink_metadata().ok()).map(bytes_on_disk).sum();
    let version = digest(&[&stream_sizes, &listing.encode_to_vec()]);
    let name = EVACUATED_LOGS_OUTPUT_NAME.into();
    let source = CopySource::Logs(logs);
    // The prepare log does not count, since it is written before any rank runs.
    let is_empty =
        streams.iter().all(|stream| stream.size == 0 || stream.writer == WriterId::Prepare);
    let logs =
        CopySpec { name, source, size_bytes, expires_at_wall_ms, version, allocation_id, is_empty };
    Ok(Some(AttemptCopies { outputs, logs, listing }))
}

/// The copies of an attempt's outputs and undeclared files that have not expired.
pub(super) fn output_copies(
    paths: &Paths,
    attempt: TaskAttempt,
    record: Option<&OutputRecord>,
    now_wall_ms: u64,
) -> io::Result<Vec<CopySpec>> {
    let outputs_dir = paths.outputs(attempt.job, attempt.task, attempt.number);
    let mut names = list_names(&outputs_dir)?;
    names.sort_unstable();
    let mut copies = Vec::new();
    for name in names {
        let expires_at_wall_ms = record.map_or(u64::MAX, |record| record.expiry_wall_ms(&name));
        if expires_at_wall_ms < now_wall_ms {
            continue;
        }
        let path = outputs_dir.join(&name);
        let login = match record {
            Some(record) => record.login.clone().unwrap_or_default(),
            None => owner_login(&path)?,
        };
        let size = directory_size(&path);
        copies.push(CopySpec {
            name,
            size_bytes: size.bytes,
            expires_at_wall_ms,
            version: digest(&[&fingerprint(&path)?, &expires_at_wall_ms.to_le_bytes()]),
            allocation_id: record.map_or(0, |record| record.assignment.allocation.0),
            is_empty: size.bytes == 0 && size.file_count == 0,
            source: CopySource::Directory { login, path, attempt: Some(attempt.key()) },
        });
    }
    Ok(copies)
}

/// The login of a directory's owner; empty for the agent's own account. If an attempt has no output
/// record, its outputs are read as this login.
fn owner_login(path: &Path) -> io::Result<String> {
    let uid = Uid::from_raw(path.symlink_metadata()?.uid());
    if uid == Uid::effective() {
        return Ok(String::new());
    }
    let user = User::from_uid(uid)?.map(|user| user.name);
    user.ok_or_else(|| io::Error::other(format!("no account has the uid {uid}")))
}

fn digest(parts: &[&[u8]]) -> Hash {
    let mut hash = Sha256::default();
    parts.iter().for_each(|part| hash.update(part));
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::output_record::UndeclaredFiles;
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;

    const ATTEMPT: TaskAttempt = TaskAttempt { job: JobId(8), task: 3, number: AttemptNumber(2) };

    /// A node with one attempt that expires at 2,000 ms; its undeclared files expire at 1,000 ms.
    fn create_node_with_attempt() -> (tempfile::TempDir, Paths) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        for name in ["model", "workdir"] {
            let output = paths.outputs(ATTEMPT.job, ATTEMPT.task, ATTEMPT.number).join(name);
            fs::create_dir_all(&output).unwrap();
            fs::write(output.join("w"), name).unwrap();
        }
        fs::write(ATTEMPT.directory(&paths).join("0.out"), "epoch 1\n").unwrap();
        // A metadata file in the job's directory, which must not be listed as an attempt.
        fs::write(paths.logs_root().join("8/57-0.first"), "0").unwrap();
        let name = "workdir".into();
        let record = OutputRecord {
            kept_until_wall_ms: 2_000,
            assignment: AssignmentId { allocation: AllocationId(57), group_index: 0 },
            login: None,
            outputs: Vec::new(),
            seals: Vec::new(),
            undeclared_files: Some(UndeclaredFiles {
                name,
                collection_error: String::new(),
                expires_at_wall_ms: 1_000,
            }),
        };
        OutputRecord::update(&ATTEMPT.directory(&paths), |_| record).unwrap();
        (directory, paths)
    }

    #[test]
    fn everything_is_copied_until_it_expires() {
        let (_directory, paths) = create_node_with_attempt();
        assert_eq!(list_attempts(&paths).unwrap(), [ATTEMPT]);
        let describe_copies = |now_wall_ms| {
            let AttemptCopies { outputs, logs, .. } =
                required_copies(&paths, ATTEMPT, now_wall_ms).unwrap()?;
            let describe = |copy: &CopySpec| format!("{} {}", copy.name, copy.expires_at_wall_ms);
            let mut descriptions: Vec<String> =
                outputs.iter().chain([&logs]).map(describe).collect();
            descriptions.sort();
            Some(descriptions.join(", "))
        };
        assert_eq!(describe_copies(1_000).unwrap(), ".logs 2000, model 2000, workdir 1000");
        assert_eq!(describe_copies(1_001).unwrap(), ".logs 2000, model 2000");
        assert_eq!(describe_copies(2_001), None);
    }

    #[test]
    fn changing_a_file_changes_only_the_version_of_the_copy_that_contains_it() {
        let (_directory, paths) = create_node_with_attempt();
        let copies = || required_copies(&paths, ATTEMPT, 1_500).unwrap().unwrap();
        let output_version = || copies().outputs[0].version;
        let logs_version = || copies().logs.version;
        let first_output_version = output_version();
        let first_logs_version = logs_version();
        assert_eq!(output_version(), first_output_version);
        assert_eq!(logs_version(), first_logs_version);
        fs::write(ATTEMPT.directory(&paths).join("0.out"), "epoch 1\nepoch 2\n").unwrap();
        assert_eq!(output_version(), first_output_version);
        assert_ne!(logs_version(), first_logs_version);
        fs::write(ATTEMPT.directory(&paths).join("outputs/model/w"), "other weights").unwrap();
        assert_ne!(output_version(), first_output_version);
    }
}

//! Writes messages about a volume to the logs of the jobs that use it.
//!
//! A *mount client* is the program that mounts a volume, such as `s3fs`. A *rotation* is a change
//! of the secret with which it authenticates.

use crate::driver::AssignmentStatus;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use yard_agent_base::logs::{AttemptLogs, StreamKind, WriterId, append_note, last_file_of_stream};
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_base::task_files::record_event;
use yard_agent_shim::launch::ShimInput;
use yard_agent_volumes::mounts::{ClientError, RotationOutcome};
use yard_common::id::JobId;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::agent::AssignmentId;

/// How many bytes at the end of a log [`JobLog::tail_contains`] reads.
const TAIL_BYTES: usize = 4 * 1024;
/// The problem that is reported for a mount that could not switch to the new value of its secret.
const PROBLEM_OLD_SECRET: &str = "still uses its previous key";

/// Messages by topic. A topic is `fault` (the mount fails), `key` (it uses an old secret), or the
/// cause of an error that the mount client has logged. A job's log gets one message per topic,
/// until the problem clears and recurs.
type MessagesByTopic = BTreeMap<&'static str, NodeEvent>;

/// Decides which messages about one mount each of its jobs gets. It tracks the rotations of the
/// mount's secret, and the messages that each assignment has received.
#[derive(Debug, Default)]
pub(super) struct JobMessageTracker {
    /// Why the mount could not switch to the new value of its secret.
    rotation_failure: Option<String>,
    /// For the last rotation that was applied: a text that says when the new secret takes effect,
    /// and the assignments that have not received that text yet.
    last_rotation: Option<(&'static str, Vec<AssignmentId>)>,
    /// The topics that each assignment has been notified of, and whose causes persist.
    notified_topics: BTreeMap<AssignmentId, Vec<&'static str>>,
}

impl JobMessageTracker {
    /// Records the outcome of a secret rotation for the `assignments` that use the mount. Returns
    /// whether [`Self::secret_problem`] has changed.
    pub(super) fn record_rotation(
        &mut self,
        rotation: RotationOutcome,
        assignments: Vec<AssignmentId>,
    ) -> bool {
        let previous_problem = self.secret_problem();
        self.rotation_failure = match rotation {
            RotationOutcome::Unchanged => None,
            RotationOutcome::Applied(effect) => {
                self.last_rotation = Some((effect, assignments));
                None
            }
            RotationOutcome::NotApplied(reason) => Some(reason),
        };
        self.secret_problem() != previous_problem
    }

    /// The problem that the node reports if the mount could not switch to its new secret.
    pub(super) fn secret_problem(&self) -> Option<&'static str> {
        self.rotation_failure.as_ref().map(|_| PROBLEM_OLD_SECRET)
    }

    /// Returns the messages that an assignment has not received yet, and marks them as received.
    /// `fault` is the problem of a failing mount, and `errors` are those that its mount client has
    /// logged.
    pub(super) fn take_new_messages(
        &mut self,
        id: AssignmentId,
        fault: Option<&str>,
        errors: &[ClientError],
    ) -> Vec<NodeEvent> {
        let write_loss = |error| EventKind::WriteLoss.warning(describe_write_error(error));
        let mut current_messages: MessagesByTopic =
            errors.iter().map(|error| (error.cause, write_loss(error))).collect();
        if let Some(fault) = fault {
            let message = format!("the volume {fault}; reads and writes may fail");
            current_messages.insert("fault", EventKind::Volume.warning(message));
        }
        if let Some(reason) = &self.rotation_failure {
            let message = format!(
                "the volume's secret has changed, but the mount {PROBLEM_OLD_SECRET}: {reason}. \
                 Writes are lost if that key is revoked; a new attempt uses the current secret: \
                 yard requeue"
            );
            current_messages.insert("key", EventKind::Volume.warning(message));
        }
        let previous_topics =
            self.notified_topics.insert(id, current_messages.keys().copied().collect());
        current_messages
            .retain(|topic, _| !previous_topics.iter().flatten().any(|notified| notified == topic));
        let mut messages: Vec<NodeEvent> = current_messages.into_values().collect();
        if let Some((effect, unnotified_assignments)) = &mut self.last_rotation
            && unnotified_assignments.contains(&id)
        {
            unnotified_assignments.retain(|other_id| *other_id != id);
            messages
                .push(EventKind::Volume.note(format!("the volume's secret has changed; {effect}")));
        }
        messages
    }

    /// Forgets the assignments that no longer use the mount.
    pub(super) fn retain_assignments(&mut self, uses_mount: impl Fn(AssignmentId) -> bool) {
        self.notified_topics.retain(|id, _| uses_mount(*id));
    }
}

/// The message for the job's owner about a failed write that a mount client has logged.
pub(crate) fn describe_write_error(error: &ClientError) -> String {
    format!("writes may be lost: {} ({})", error.cause, error.log_line)
}

/// Appends a message about the volume at `mount_path` to the stderr of an assignment's task. If the
/// assignment runs a chain of tasks, that is the one that started last.
pub(super) fn append_to_job_log(
    paths: &Paths,
    assignment: &AssignmentStatus,
    mount_path: &str,
    event: &NodeEvent,
) {
    let bytes =
        std::fs::read(paths.shim_dir(assignment.id).join(SHIM_INPUT_FILE)).unwrap_or_default();
    let Ok(shim_input) = ShimInput::from_bytes(&bytes) else { return };
    let chain_position = usize::try_from(assignment.started_count.saturating_sub(1)).unwrap_or(0);
    if let Some(log) = JobLog::for_task(paths, &shim_input, chain_position) {
        log.report(&NodeEvent { text: format!("mounts: {mount_path}: {}", event.text), ..*event });
    }
}

/// The stderr of a task's first rank on this node. `yard logs` shows it, and `yard why` quotes it.
pub(crate) struct JobLog {
    job: JobId,
    path: PathBuf,
}

impl JobLog {
    /// The log of the task at a position in the chain of an assignment.
    pub(crate) fn for_task(
        paths: &Paths,
        shim_input: &ShimInput,
        position: usize,
    ) -> Option<JobLog> {
        let job = shim_input.assignment.job;
        let (task, attempt) = shim_input.chain.tasks().nth(position)?;
        let rank = WriterId::Rank(shim_input.assignment.first_rank());
        Some(JobLog {
            job,
            path: AttemptLogs::new(paths, job, task, attempt).path(rank, StreamKind::Stderr),
        })
    }

    /// Records an event for `yard why`, and prints it.
    pub(crate) fn report(&self, event: &NodeEvent) {
        self.path.parent().iter().for_each(|directory| record_event(directory, event));
        self.print(event);
    }

    /// Appends an event to the log, and writes it to the agent's log too.
    pub(crate) fn print(&self, event: &NodeEvent) {
        tracing::warn!(job = %self.job, notice = %event, "notice for a job");
        // On a full disk, the message is still in the agent's log.
        let _ = append_note(&self.path, &event.log_line());
    }

    /// Whether the end of the log contains a text.
    pub(crate) fn tail_contains(&self, text: &str) -> bool {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
        let path = last_file_of_stream(&self.path);
        let Ok(file) = yard_agent_sys::open_as_root_or_owner(&path, &options) else {
            return false;
        };
        let log_size_bytes = file.metadata().map_or(0, |metadata| metadata.len());
        let mut tail = [0; TAIL_BYTES];
        let read_bytes =
            file.read_at(&mut tail, log_size_bytes.saturating_sub(TAIL_BYTES as u64)).unwrap_or(0);
        String::from_utf8_lossy(&tail[..read_bytes]).contains(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::logs::{LogPiece, SegmentWriter};
    use yard_common::id::{AllocationId, AttemptNumber};

    /// An assignment that uses the mount when its secret is rotated.
    const EXISTING_ASSIGNMENT: AssignmentId =
        AssignmentId { allocation: AllocationId(1), group_index: 0 };
    /// An assignment that starts after the rotation.
    const NEW_ASSIGNMENT: AssignmentId =
        AssignmentId { allocation: AllocationId(2), group_index: 0 };

    #[test]
    fn each_job_gets_a_message_once_while_its_cause_lasts() {
        let mut tracker = JobMessageTracker::default();
        assert!(tracker.record_rotation(
            RotationOutcome::NotApplied("s3fs cannot reload it".into()),
            vec![EXISTING_ASSIGNMENT]
        ));
        assert!(
            tracker.take_new_messages(EXISTING_ASSIGNMENT, None, &[])[0]
                .text
                .contains("previous key: s3fs cannot")
        );
        assert!(!tracker.record_rotation(
            RotationOutcome::NotApplied("another reason".into()),
            vec![EXISTING_ASSIGNMENT]
        ));
        let errors = [ClientError { cause: "denied", log_line: "403".into(), is_retried: false }];
        assert_eq!(
            tracker.take_new_messages(EXISTING_ASSIGNMENT, None, &errors),
            [EventKind::WriteLoss.warning("writes may be lost: denied (403)")]
        );
        assert_eq!(tracker.take_new_messages(EXISTING_ASSIGNMENT, None, &errors), []);

        assert!(
            tracker.record_rotation(RotationOutcome::Applied("done"), vec![EXISTING_ASSIGNMENT])
        );
        assert_eq!(tracker.secret_problem(), None);
        assert_eq!(
            tracker.take_new_messages(EXISTING_ASSIGNMENT, None, &[]),
            [EventKind::Volume.note("the volume's secret has changed; done")]
        );
        assert_eq!(tracker.take_new_messages(NEW_ASSIGNMENT, None, &[]), []);
        let faults = [Some("fails"), Some("fails"), None, Some("fails")];
        let message_counts =
            faults.map(|fault| tracker.take_new_messages(EXISTING_ASSIGNMENT, fault, &[]).len());
        assert_eq!(message_counts, [1, 0, 0, 1]);
    }

    #[test]
    fn messages_hide_no_bytes_of_a_segmented_log() {
        const SEGMENT_BYTES: usize = 16 * 1024;
        let directory = tempfile::tempdir().unwrap();
        let logs = AttemptLogs::new(&Paths::new(directory.path()), JobId(8), 0, AttemptNumber(1));
        let log = JobLog { job: JobId(8), path: logs.path(WriterId::Rank(0), StreamKind::Stderr) };
        std::fs::create_dir_all(log.path.parent().unwrap()).unwrap();
        let owner = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let mut writer = SegmentWriter::new(&log.path, 4 * SEGMENT_BYTES as u64, owner).unwrap();
        log.report(&EventKind::Volume.note("in the head"));
        writer.write(&[b'.'; SEGMENT_BYTES]);
        log.print(&EventKind::Volume.note("in a segment"));
        writer.write(b"end");

        let reader = logs.open(WriterId::Rank(0), StreamKind::Stderr).unwrap();
        let mut text = String::new();
        while let LogPiece::Bytes(bytes) = reader.read(text.len() as u64, SEGMENT_BYTES).unwrap()
            && !bytes.is_empty()
        {
            text.push_str(&String::from_utf8_lossy(&bytes));
        }
        assert_eq!(text.matches('.').count(), SEGMENT_BYTES);
        assert_eq!(text.replace('.', ""), "yard: in the head\nyard: in a segment\nend");
        assert!(log.tail_contains("segment\nend"));
        let findings = logs.open_findings().unwrap().read(0, SEGMENT_BYTES).unwrap();
        let record = EventKind::Volume.note("in the head").record();
        assert_eq!(findings, LogPiece::Bytes(record.into_bytes()));
    }
}

//! Messages about a volume in the logs of the jobs that use it.

use crate::driver::AssignmentStatus;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use yard_agent_base::logs::{AttemptLogs, Kind, Writer};
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::DETAIL;
use yard_agent_base::task_files::open_stream;
use yard_agent_shim::launch::Orders;
use yard_agent_volumes::mounts::{ClientError, Rotation};
use yard_common::id::JobId;
use yard_core::agent::AssignmentId;

/// How much of the end of a log is searched for an error message.
const TAIL_BYTES: usize = 4 * 1024;
/// The problem of a mount that could not switch to the new value of its secret.
const OLD_KEY: &str = "still uses its previous key";

/// Messages by topic. A job's log gets one message per topic, until its cause clears and recurs.
type Messages = BTreeMap<&'static str, String>;

/// The state of a mount's key, and the messages that each assignment has received.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// Why the mount could not switch to the new value of its secret.
    kept_key: Option<String>,
    /// The effect of the last key rotation, and the assignments that have not been notified of it
    /// yet.
    switched: Option<(&'static str, Vec<AssignmentId>)>,
    /// The topics that each assignment has been notified of, and whose causes persist.
    written: BTreeMap<AssignmentId, Vec<&'static str>>,
}

impl Notices {
    /// Records the outcome of a key refresh for the `assignments` that use the mount. Returns
    /// whether its key problem has changed.
    pub(super) fn record(&mut self, rotation: Rotation, assignments: Vec<AssignmentId>) -> bool {
        let previous_problem = self.problem();
        self.kept_key = match rotation {
            Rotation::Unchanged => None,
            Rotation::Switched(effect) => {
                self.switched = Some((effect, assignments));
                None
            }
            Rotation::Kept(reason) => Some(reason),
        };
        self.problem() != previous_problem
    }

    /// The problem that the node reports for the key.
    pub(super) fn problem(&self) -> Option<&'static str> {
        self.kept_key.as_ref().map(|_| OLD_KEY)
    }

    /// Returns the messages that an assignment has not received yet, and marks them as received.
    /// `fault` is the problem of a failing mount, and `errors` are those that its client has
    /// logged.
    pub(super) fn take(
        &mut self,
        id: AssignmentId,
        fault: Option<&str>,
        errors: &[ClientError],
    ) -> Vec<String> {
        let mut current_messages: Messages =
            errors.iter().map(|error| (error.cause, describe_error(error))).collect();
        if let Some(fault) = fault {
            current_messages
                .insert("fault", format!("the volume {fault}; reads and writes may fail"));
        }
        if let Some(reason) = &self.kept_key {
            let message = format!(
                "the volume's secret has changed, but the mount {OLD_KEY}: {reason}. Writes are \
                 lost if that key is revoked; a new attempt uses the current secret: yard requeue"
            );
            current_messages.insert("key", message);
        }
        let notified_topics = self.written.insert(id, current_messages.keys().copied().collect());
        current_messages
            .retain(|topic, _| !notified_topics.iter().flatten().any(|notified| notified == topic));
        let mut messages: Vec<String> = current_messages.into_values().collect();
        if let Some((effect, unnotified)) = &mut self.switched
            && unnotified.contains(&id)
        {
            unnotified.retain(|other_id| *other_id != id);
            messages.push(format!("the volume's secret has changed; {effect}"));
        }
        messages
    }

    /// Forgets the assignments that no longer use the mount.
    pub(super) fn retain(&mut self, uses_mount: impl Fn(AssignmentId) -> bool) {
        self.written.retain(|id, _| uses_mount(*id));
    }
}

/// Describes a mount client's error for the job's owner.
pub(crate) fn describe_error(error: &ClientError) -> String {
    format!("writes may be lost: {} ({})", error.cause, error.quote)
}

/// Appends a message to the logs of the task that an assignment started last.
pub(super) fn write(paths: &Paths, assignment: &AssignmentStatus, target: &str, message: &str) {
    let bytes = std::fs::read(paths.shim(assignment.id).join(DETAIL)).unwrap_or_default();
    let Ok(shim_input) = Orders::from_bytes(&bytes) else { return };
    let position = usize::try_from(assignment.started.saturating_sub(1)).unwrap_or(0);
    if let Some(log) = JobLog::of(paths, &shim_input, position) {
        log.append(&format!("mounts: {target}: {message}"));
    }
}

/// The stderr of a task's first rank on this node. `yard logs` shows it, and `yard why` quotes it.
pub(crate) struct JobLog {
    job: JobId,
    path: PathBuf,
}

impl JobLog {
    /// The log of the task at a position in the chain of an assignment.
    pub(crate) fn of(paths: &Paths, shim_input: &Orders, position: usize) -> Option<JobLog> {
        let job = shim_input.assignment.job;
        let (task, attempt) = shim_input.chain.tasks().nth(position)?;
        let rank = Writer::Rank(shim_input.assignment.first_rank());
        Some(JobLog {
            job,
            path: AttemptLogs::new(paths, job, task, attempt).path(rank, Kind::Err),
        })
    }

    /// Appends a line with the prefix `yard:`, and writes it to the agent's log too.
    pub(crate) fn append(&self, notice: &str) {
        tracing::warn!(job = %self.job, notice, "volume notice for a job");
        let line = format!("yard: {notice}\n");
        // On a full disk, the notice is still in the agent's log.
        let _ = open_stream(&self.path).and_then(|mut file| file.write_all(line.as_bytes()));
    }

    /// Whether the end of the log contains a text.
    pub(crate) fn tail_contains(&self, text: &str) -> bool {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
        let Ok(file) = yard_agent_sys::open_as_root_or_owner(&self.path, &options) else {
            return false;
        };
        let log_bytes = file.metadata().map_or(0, |metadata| metadata.len());
        let mut tail = [0; TAIL_BYTES];
        let read_bytes =
            file.read_at(&mut tail, log_bytes.saturating_sub(TAIL_BYTES as u64)).unwrap_or(0);
        String::from_utf8_lossy(&tail[..read_bytes]).contains(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    const FIRST: AssignmentId = AssignmentId { allocation: AllocationId(1), group: 0 };
    const LATER: AssignmentId = AssignmentId { allocation: AllocationId(2), group: 0 };

    #[test]
    fn each_job_gets_a_message_once_while_its_cause_lasts() {
        let mut notices = Notices::default();
        assert!(notices.record(Rotation::Kept("s3fs cannot reload it".into()), vec![FIRST]));
        assert!(notices.take(FIRST, None, &[])[0].contains("previous key: s3fs cannot"));
        assert!(!notices.record(Rotation::Kept("another reason".into()), vec![FIRST]));
        let errors = [ClientError { cause: "denied", quote: "403".into() }];
        assert_eq!(notices.take(FIRST, None, &errors), ["writes may be lost: denied (403)"]);
        assert_eq!(notices.take(FIRST, None, &errors), [""; 0]);

        assert!(notices.record(Rotation::Switched("done"), vec![FIRST]));
        assert_eq!(notices.problem(), None);
        assert_eq!(notices.take(FIRST, None, &[]), ["the volume's secret has changed; done"]);
        assert_eq!(notices.take(LATER, None, &[]), [""; 0]);
        let faults = [Some("fails"), Some("fails"), None, Some("fails")];
        let message_counts = faults.map(|fault| notices.take(FIRST, fault, &[]).len());
        assert_eq!(message_counts, [1, 0, 0, 1]);
    }
}

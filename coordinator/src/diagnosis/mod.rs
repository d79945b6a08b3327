//! Diagnoses a failed attempt from its nodes' logs and stacks (docs/adr/0098).
//!
//! Usually the node that failed first has the error. All nodes are read only if its error may be
//! the consequence of another rank's, and their stacks only after a timeout. Each answer is reduced
//! as it arrives, so a large gang needs little memory.

mod logs;
mod step;

use crate::assignment_location::{AssignmentLocation, assignment_locations};
use crate::attempts::{AllocationRecord, AssignmentFailure};
use crate::env::run_blocking;
use crate::limits::{
    DIAGNOSIS_NODES_MAX, DIAGNOSIS_READS_MAX, FAILURE_TAIL_BYTES_MAX, FAILURE_TAIL_LINES,
};
use crate::lost_nodes::is_lost_or_removed;
use crate::member::LocalCoordinator;
use futures_util::{StreamExt, stream};
use logs::{AssignmentLogs, read_failure_stacks};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::limits::{CULPRIT_TEXT_BYTES_MAX, EVIDENCE_BYTES_MAX};
use yard_core::state::State;
use yard_core::watchdog::{Culprit, Diagnosis, ErrorKind};
use yard_watchdog::errors::{self, Exit, Postmortem};
use yard_watchdog::evidence::{Evidence, Location};
use yard_watchdog::fold::Observation;
use yard_watchdog::probe::NodeProbe;

/// The lines that are read of each stream on the first nodes. A launcher's stream has the
/// tracebacks of all its workers.
const TAIL_LINES: u32 = 1_000;
/// The lines that are read of each stream on the other nodes.
const PEER_TAIL_LINES: u32 = 200;
/// How long the logs of the other nodes are read, and then how long their stacks are.
const GANG_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// An attempt that ended with a non-zero exit code or a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailedAttempt {
    pub(crate) job: JobId,
    pub(crate) task: TaskIndex,
    pub(crate) number: AttemptNumber,
    pub(crate) allocation: AllocationId,
}

/// A diagnosis. The names in it are not masked yet.
pub(crate) struct Findings {
    pub(crate) diagnosis: Diagnosis,
    /// The encoded stacks at the failure.
    pub(crate) evidence: Option<Vec<u8>>,
    /// Whether it says more than that the first rank to exit had an error of the program.
    pub(crate) is_informative: bool,
}

/// Why an attempt has no diagnosis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unavailable {
    /// The node of the failure did not answer, but may do so later.
    ForNow,
    /// That node, the job or the attempt's record is gone.
    ForGood,
}

/// The diagnosis of one attempt while it is in progress.
struct Inquiry<'a> {
    coordinator: &'a LocalCoordinator,
    state: &'a State,
    attempt: FailedAttempt,
    record: &'a AllocationRecord,
    locations: &'a [AssignmentLocation],
    first_failure: AssignmentFailure,
}

/// A rank, and where it was.
pub(crate) struct Suspect {
    pub(crate) rank: u32,
    pub(crate) node: NodeId,
    pub(crate) location: Location,
}

/// The last lines that a worker wrote to the stderr of the launcher on a node, or else those of
/// another worker. Returns that worker's rank too.
pub(crate) async fn worker_stderr_tail(
    coordinator: &LocalCoordinator,
    location: &AssignmentLocation,
    rank: u32,
) -> Option<(u32, Vec<u8>)> {
    let logs = AssignmentLogs::read(coordinator, location, TAIL_LINES).await?;
    let stderr = logs.first_stderr()?;
    let (rank, lines) = errors::worker_lines(&stderr, rank)?;
    let last_lines = &lines[lines.len().saturating_sub(FAILURE_TAIL_LINES as usize)..];
    let tail = (last_lines.join("\n") + "\n").into_bytes();
    Some((rank, tail[tail.len().saturating_sub(FAILURE_TAIL_BYTES_MAX)..].to_vec()))
}

/// Reads the attempt's logs, and its stacks if they are needed.
pub(crate) async fn diagnose(
    coordinator: &LocalCoordinator,
    attempt: FailedAttempt,
) -> Result<Findings, Unavailable> {
    let (_, state) = coordinator.raft.state();
    let job = state.jobs.get(attempt.job).ok_or(Unavailable::ForGood)?;
    // A new leader may still be fetching the record from other coordinators.
    let record = coordinator.attempts.get_record(attempt.allocation).ok_or(Unavailable::ForNow)?;
    let first_failure = *record.root_failure_of(attempt.task).ok_or(Unavailable::ForNow)?;
    let key = (attempt.job, attempt.task, attempt.number);
    let locations = assignment_locations(job, attempt.allocation, &record.assignments, key);
    let inquiry = Inquiry {
        coordinator,
        state: &state,
        attempt,
        record: &record,
        locations: &locations,
        first_failure,
    };
    let postmortem = inquiry.read_logs().await?;
    let Some(cause) = postmortem.root_cause() else {
        // A launcher has failed, and no rank has logged an error.
        let diagnosis = Diagnosis { kind: ErrorKind::Program, ..Diagnosis::UNKNOWN };
        return Ok(Findings { diagnosis, evidence: None, is_informative: false });
    };
    let mut evidence = None;
    let culprit = match cause.kind {
        errors::ErrorKind::CollectiveTimeout => {
            let stacks = inquiry.read_stacks(&postmortem).await;
            let awaited = inquiry.awaited_rank(&postmortem, &stacks);
            evidence = (!stacks.groups.is_empty()).then(|| stacks.to_bytes(EVIDENCE_BYTES_MAX));
            awaited
        }
        // Both ends of a connection report its loss.
        errors::ErrorKind::Network => None,
        errors::ErrorKind::Program
        | errors::ErrorKind::Gpu
        | errors::ErrorKind::Storage
        | errors::ErrorKind::Crash => inquiry.node_of(cause.log_rank).map(|node| Suspect {
            rank: cause.rank,
            node,
            location: cause.location.clone(),
        }),
    };
    // Which ranks report a timeout first is a matter of chance, so their steps are not preferred.
    let step_log_rank = culprit.as_ref().map(|culprit| postmortem.log_rank_of(culprit.rank));
    let step = match postmortem.step(step_log_rank) {
        Some(step) => Some(step),
        None => step::without_logs(coordinator, job, attempt).await,
    };
    let is_first_failure = record.global_rank_of(&state, &first_failure) == Some(cause.rank);
    Ok(Findings {
        is_informative: cause.kind != errors::ErrorKind::Program || !is_first_failure,
        diagnosis: Diagnosis {
            kind: stored_kind(cause.kind),
            signature: cause.signature(culprit.as_ref().map(|culprit| &culprit.location)),
            step,
            culprit: culprit.map(Suspect::into_culprit),
        },
        evidence,
    })
}

impl Inquiry<'_> {
    async fn read_logs(&self) -> Result<Postmortem, Unavailable> {
        let failed_assignment = (self.first_failure.node, self.first_failure.group_index);
        let mut assignments = self.record.assignments.iter();
        let failed_index = assignments.position(|assignment| *assignment == failed_assignment);
        let failed_index = failed_index.ok_or(Unavailable::ForGood)?;
        let failed_location = &self.locations[failed_index];
        let Some(logs) = AssignmentLogs::read(self.coordinator, failed_location, TAIL_LINES).await
        else {
            let is_gone = is_lost_or_removed(self.coordinator, failed_location.node);
            return Err(if is_gone { Unavailable::ForGood } else { Unavailable::ForNow });
        };
        let mut postmortem = self.add_logs(Postmortem::default(), failed_index, logs).await?;
        let needs_all = postmortem.root_cause().is_none_or(|cause| cause.kind.may_be_consequence());
        let mut indexes = BTreeSet::new();
        if needs_all {
            indexes.extend(0..self.locations.len().min(DIAGNOSIS_NODES_MAX));
        } else if postmortem.step(None).is_none() {
            // Often only the first rank logs its steps, or the last stage of a pipeline.
            indexes.extend([0, self.locations.len() - 1]);
        }
        indexes.remove(&failed_index);
        let tail_lines =
            if indexes.len() <= DIAGNOSIS_READS_MAX { TAIL_LINES } else { PEER_TAIL_LINES };
        let reads = stream::iter(indexes).map(|index| async move {
            let location = &self.locations[index];
            (index, AssignmentLogs::read(self.coordinator, location, tail_lines).await)
        });
        let mut reads = reads.buffered(DIAGNOSIS_READS_MAX);
        let deadline = Instant::now() + GANG_READ_TIMEOUT;
        while let Ok(Some((index, logs))) = timeout_at(deadline, reads.next()).await {
            if let Some(logs) = logs {
                postmortem = self.add_logs(postmortem, index, logs).await?;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(postmortem)
    }

    async fn add_logs(
        &self,
        mut postmortem: Postmortem,
        index: usize,
        logs: AssignmentLogs,
    ) -> Result<Postmortem, Unavailable> {
        let ranks = (self.locations[index].first_rank, self.locations[index].rank_count);
        let failure = self.own_failure_of(self.record.assignments[index]);
        let parse = move || -> std::io::Result<Postmortem> {
            logs.add_to(&mut postmortem, ranks, failure);
            Ok(postmortem)
        };
        run_blocking(&*self.coordinator.env, parse).await.map_err(|error| {
            tracing::error!(%error, job = %self.attempt.job, "cannot classify a job's logs");
            Unavailable::ForGood
        })
    }

    /// The local rank of an assignment that failed without being stopped, and its exit. Stopped
    /// assignments report the cause of their stop, which is that of the first failure.
    fn own_failure_of(&self, assignment: (NodeId, u8)) -> Option<(u32, Exit)> {
        let failure = self.record.failures.iter().find(|failure| {
            (failure.node, failure.group_index) == assignment
                && failure.link.tasks.contains(self.attempt.task)
                && (**failure == self.first_failure || failure.cause != self.first_failure.cause)
        })?;
        let exit = match failure.cause {
            ExitCause::Exited(code) => Exit::Code(code),
            ExitCause::Signaled(signal) => Exit::Signal(signal),
            _ => return None,
        };
        // A launcher, whose exit has no rank, may have stopped the ranks of other nodes.
        let is_own = *failure == self.first_failure || !exit.may_follow_stop_signal();
        Some((failure.local_rank.filter(|_| is_own)?, exit))
    }

    /// The folded stacks of the ranks that reported no error. The others were exiting.
    async fn read_stacks(&self, postmortem: &Postmortem) -> Evidence {
        let waiting_ranks: BTreeSet<u32> = postmortem.waiting_ranks().collect();
        let reads = stream::iter(0..self.locations.len().min(DIAGNOSIS_NODES_MAX)).map(
            |index| async move {
                let location = &self.locations[index];
                (location.node, read_failure_stacks(self.coordinator, location).await)
            },
        );
        let mut reads = reads.buffer_unordered(DIAGNOSIS_READS_MAX);
        let deadline = Instant::now() + GANG_READ_TIMEOUT;
        let mut observation = Observation::default();
        while let Ok(Some((node, probe))) = timeout_at(deadline, reads.next()).await {
            let Some(mut probe) = probe else { continue };
            probe.ranks.retain(|stacks| {
                postmortem.is_rank(stacks) && !waiting_ranks.contains(&stacks.rank)
            });
            observation.add(&NodeProbe { node: self.name_of(node), probe: Ok(probe) });
        }
        observation.evidence()
    }

    /// The rank for which a collective waited until it timed out.
    fn awaited_rank(&self, postmortem: &Postmortem, stacks: &Evidence) -> Option<Suspect> {
        let from_logs = |rank| {
            let node = self.node_of(postmortem.log_rank_of(rank))?;
            Some(Suspect { rank, node, location: Location::default() })
        };
        let last = self.locations.last()?;
        let quiet_rank =
            postmortem.only_quiet_rank(last.first_rank.saturating_add(last.rank_count));
        // The only rank that was sampled may have been waiting too, while the awaited one was not
        // sampled.
        let from_stacks = stacks.culprit.as_ref().filter(|culprit| {
            let mut groups = stacks.groups.iter();
            quiet_rank == Some(culprit.rank)
                || groups.any(|group| group.ranks.iter().any(|rank| *rank != culprit.rank))
                || stacks.groups.iter().all(|group| !group.is_communicating)
        });
        let from_stacks = from_stacks.and_then(|culprit| {
            let mut nodes = self.locations.iter().map(|location| location.node);
            let node = nodes.find(|node| self.name_of(*node) == culprit.node)?;
            Some(Suspect { rank: culprit.rank, node, location: culprit.location.clone() })
        });
        let located = [from_stacks, self.culprit_of_hang(postmortem)].into_iter().flatten();
        let mut located = located.filter(|suspect| {
            postmortem.named_rank().or(quiet_rank).is_none_or(|rank| rank == suspect.rank)
        });
        located.next().or_else(|| from_logs(postmortem.named_rank().or(quiet_rank)?))
    }

    /// The culprit of the attempt's hang, unless the logs show later steps.
    fn culprit_of_hang(&self, postmortem: &Postmortem) -> Option<Suspect> {
        let hang = self.record.finding_of(self.attempt.task)?.hang.as_ref()?;
        let steps = hang.step.zip(postmortem.step(None));
        let has_recovered = steps.is_some_and(|(hung, last)| last > hung.saturating_add(1));
        let Culprit { rank, node, function, file, line } = hang.culprit.clone()?;
        let location = Location { function: function.into(), file: file.into(), line };
        (!has_recovered).then_some(Suspect { rank, node, location })
    }

    fn node_of(&self, log_rank: u32) -> Option<NodeId> {
        let has_rank = |location: &&AssignmentLocation| {
            log_rank.checked_sub(location.first_rank).is_some_and(|rank| rank < location.rank_count)
        };
        self.locations.iter().find(has_rank).map(|location| location.node)
    }

    fn name_of(&self, node: NodeId) -> String {
        self.record.node_names.name_of(self.state, node)
    }
}

impl Suspect {
    /// The culprit as the state stores it, with names of a limited length.
    pub(crate) fn into_culprit(self) -> Culprit {
        let truncated =
            |text: &str| text[..text.floor_char_boundary(CULPRIT_TEXT_BYTES_MAX)].into();
        Culprit {
            rank: self.rank,
            node: self.node,
            function: truncated(&self.location.function),
            file: truncated(&self.location.file),
            line: self.location.line,
        }
    }
}

fn stored_kind(kind: errors::ErrorKind) -> ErrorKind {
    match kind {
        errors::ErrorKind::Program => ErrorKind::Program,
        errors::ErrorKind::CollectiveTimeout => ErrorKind::CollectiveTimeout,
        errors::ErrorKind::Gpu => ErrorKind::Gpu,
        errors::ErrorKind::Network => ErrorKind::Network,
        errors::ErrorKind::Storage => ErrorKind::Storage,
        errors::ErrorKind::Crash => ErrorKind::Crash,
    }
}

//! Diagnoses a failed attempt from its nodes' logs and stacks (docs/adr/hangs.md).
//!
//! Usually the logs of the node that failed first show the error. The logs of all nodes are read
//! only if that node shows no error, one that another rank's failure may have caused, or one that
//! would count against it. Stacks are read only if a collective timed out. Each node's answer is
//! reduced to a few facts as it arrives, so a large gang needs little memory.
//!
//! A *log rank* is a process that the cluster started, and so has its own logs. If it is a launcher
//! such as `torchrun`, it runs several of the program's ranks, its *workers*. A *step* here is a
//! training step, except in `job_steps`.

mod job_steps;
mod logs;
mod step;

pub(crate) use job_steps::step_stderr_tail;

use crate::assignment_location::{AssignmentLocation, assignment_locations};
use crate::attempts::{AllocationRecord, AssignmentFailure};
use crate::env::run_blocking;
use crate::limits::{
    DIAGNOSIS_NODES_MAX, DIAGNOSIS_READS_MAX, FAILURE_TAIL_BYTES_MAX, FAILURE_TAIL_LINES,
};
use crate::lost_nodes::is_lost_or_removed;
use crate::member::LocalCoordinator;
use futures_util::{StreamExt, stream};
use job_steps::StepRanks;
use logs::{AssignmentLogs, read_failure_stacks};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::limits::{CULPRIT_TEXT_BYTES_MAX, EVIDENCE_BYTES_MAX};
use yard_core::state::State;
use yard_core::watchdog::{Culprit, Diagnosis, ErrorKind};
use yard_watchdog::counters::reconcile_steps;
use yard_watchdog::errors::{self, Exit, Postmortem, RankError};
use yard_watchdog::evidence::{Evidence, Location};
use yard_watchdog::fold::Observation;
use yard_watchdog::probe::NodeProbeAnswer;

/// The number of lines that are read from the end of each stream. It is large because a launcher's
/// stream has the tracebacks of all its workers.
const TAIL_LINES: u32 = 1_000;
/// Replaces `TAIL_LINES` for the nodes other than the failed one, if there are more than
/// `DIAGNOSIS_READS_MAX` of them to read.
const LARGE_GANG_TAIL_LINES: u32 = 200;
/// The time limit for reading the logs of all nodes other than the failed one. Reading the stacks
/// has a separate limit of the same length.
const GANG_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// An attempt that ended with a non-zero exit code or a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailedAttempt {
    pub(crate) job: JobId,
    pub(crate) task: TaskIndex,
    pub(crate) number: AttemptNumber,
    pub(crate) allocation: AllocationId,
}

/// A diagnosis and its evidence. The job's secrets are not yet masked in their function and file
/// names.
pub(crate) struct DiagnosisResult {
    pub(crate) diagnosis: Diagnosis,
    /// The encoded stacks at the failure.
    pub(crate) evidence: Option<Vec<u8>>,
    /// Whether the diagnosis adds information. It does not if it only attributes a program error to
    /// the first rank that exited, or to no rank.
    pub(crate) is_informative: bool,
}

/// Why an attempt has no diagnosis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unavailable {
    /// The node of the failure did not answer, or this coordinator does not have the record of the
    /// failure yet. A retry may succeed.
    Temporarily,
    /// The node of the failure or the job is gone, or the logs cannot be located or classified.
    Permanently,
}

/// The inputs that all phases of one attempt's diagnosis share.
struct DiagnosisContext<'a> {
    coordinator: &'a LocalCoordinator,
    state: &'a State,
    attempt: FailedAttempt,
    record: &'a AllocationRecord,
    assignments: &'a [AssignmentLocation],
    first_failure: AssignmentFailure,
    log_source: LogSource,
}

/// Whose logs a diagnosis is based on.
enum LogSource {
    /// The ranks of the attempt's assignments.
    Ranks,
    /// The ranks of a job step.
    JobStep(StepRanks),
    /// A script that runs job steps on several nodes. Its log may have the errors of any of them.
    Script,
}

/// A rank that may be the culprit, with its node and its location in the source code.
pub(crate) struct LocatedRank {
    pub(crate) rank: u32,
    pub(crate) node: NodeId,
    pub(crate) location: Location,
}

/// The last lines that the worker `rank` wrote to the stderr of the launcher of `assignment`. If
/// that worker wrote none, returns the lines of another worker. Also returns the rank of the worker
/// whose lines they are.
pub(crate) async fn worker_stderr_tail(
    coordinator: &LocalCoordinator,
    assignment: &AssignmentLocation,
    rank: u32,
) -> Option<(u32, Vec<u8>)> {
    let logs = AssignmentLogs::read(coordinator, assignment, TAIL_LINES).await?;
    let stderr = logs.first_stderr()?;
    let (rank, lines) = errors::worker_lines(&stderr, rank)?;
    Some((rank, last_lines(&lines)))
}

/// The part of a log that a failure report quotes.
fn last_lines(lines: &[&str]) -> Vec<u8> {
    let last_lines = &lines[lines.len().saturating_sub(FAILURE_TAIL_LINES as usize)..];
    let tail = (last_lines.join("\n") + "\n").into_bytes();
    tail[tail.len().saturating_sub(FAILURE_TAIL_BYTES_MAX)..].to_vec()
}

/// Diagnoses an attempt from its logs, and from its stacks if a collective timed out.
pub(crate) async fn diagnose(
    coordinator: &LocalCoordinator,
    attempt: FailedAttempt,
) -> Result<DiagnosisResult, Unavailable> {
    let (_, state) = coordinator.raft.state();
    let job = state.jobs.get(attempt.job).ok_or(Unavailable::Permanently)?;
    // A new leader may still be fetching the record from other coordinators.
    let record =
        coordinator.attempts.get_record(attempt.allocation).ok_or(Unavailable::Temporarily)?;
    let first_failure = *record.root_failure_of(attempt.task).ok_or(Unavailable::Temporarily)?;
    let key = (attempt.job, attempt.task, attempt.number);
    let assignments = assignment_locations(job, attempt.allocation, &record.assignments, key);
    let mut context = DiagnosisContext {
        coordinator,
        state: &state,
        attempt,
        record: &record,
        assignments: &assignments,
        first_failure,
        log_source: LogSource::Ranks,
    };
    let mut postmortem = context.read_logs().await?;
    if job.compiled.has_steps() {
        let failed_step = context.read_failed_step().await;
        // The script may have survived the step, and then failed in a program of its own.
        match failed_step.filter(|(of_step, _)| !postmortem.has_exception_besides(of_step)) {
            Some((of_step, ranks)) => {
                postmortem = of_step;
                context.log_source = LogSource::JobStep(ranks);
            }
            None if assignments.len() > 1 => context.log_source = LogSource::Script,
            None => {}
        }
    }
    let Some(cause) = postmortem.root_cause() else {
        // A launcher has failed, and no rank has logged an error.
        let diagnosis = Diagnosis { kind: ErrorKind::Program, ..Diagnosis::UNKNOWN };
        return Ok(DiagnosisResult { diagnosis, evidence: None, is_informative: false });
    };
    let (culprit, evidence) = context.find_culprit(&postmortem, cause).await;
    // Prefer the training step in the logs of the culprit, not in those of `cause.rank`. After a
    // timeout, `cause.rank` is merely the rank that happened to report the timeout first.
    let culprit_log_rank = culprit.as_ref().map(|culprit| postmortem.log_rank_of(culprit.rank));
    let reported_step = step::in_metrics(coordinator, attempt).await;
    let is_first_failure = !matches!(context.log_source, LogSource::JobStep(_))
        && record.global_rank_of(&state, &first_failure) == Some(cause.rank);
    let is_ambiguous =
        cause.kind == errors::ErrorKind::Gpu && !context.is_fault_of_one_node(&postmortem, cause);
    Ok(DiagnosisResult {
        is_informative: cause.kind != errors::ErrorKind::Program || !is_first_failure,
        diagnosis: Diagnosis {
            kind: stored_kind(cause.kind),
            signature: cause.signature(culprit.as_ref().map(|culprit| &culprit.location)),
            step: reconcile_steps(reported_step, postmortem.step(culprit_log_rank)),
            culprit: culprit.map(LocatedRank::into_culprit),
            ambiguous_marker: is_ambiguous.then_some(true),
        },
        evidence,
    })
}

impl DiagnosisContext<'_> {
    /// The rank that caused `cause`, if it is known, and the encoded stacks that show it.
    async fn find_culprit(
        &self,
        postmortem: &Postmortem,
        cause: &RankError,
    ) -> (Option<LocatedRank>, Option<Vec<u8>>) {
        match cause.kind {
            errors::ErrorKind::CollectiveTimeout => {
                // Nodes sample stacks when the script fails, long after the ranks of its step.
                let stacks = match self.log_source {
                    LogSource::Ranks => self.read_stacks(postmortem).await,
                    LogSource::JobStep(_) | LogSource::Script => Evidence::default(),
                };
                let evidence =
                    (!stacks.groups.is_empty()).then(|| stacks.to_bytes(EVIDENCE_BYTES_MAX));
                (self.awaited_rank(postmortem, &stacks), evidence)
            }
            // Both ends of a connection report its loss, so neither can be named as the culprit.
            errors::ErrorKind::Network => (None, None),
            errors::ErrorKind::Program
            | errors::ErrorKind::Gpu
            | errors::ErrorKind::Storage
            | errors::ErrorKind::Crash => {
                let location = cause.location.clone();
                let node = self.node_of(cause.log_rank);
                (node.map(|node| LocatedRank { rank: cause.rank, node, location }), None)
            }
        }
    }

    /// Whether `cause` is the fault of a GPU, and no other node has such an error. GPUs of several
    /// nodes do not fail at the same time, so the program has caused those errors.
    fn is_fault_of_one_node(&self, postmortem: &Postmortem, cause: &RankError) -> bool {
        let node = self.node_of(cause.log_rank);
        cause.is_gpu_fault()
            && postmortem.log_ranks_with_gpu_faults().all(|rank| self.node_of(rank) == node)
    }

    /// Reads the logs of the assignment that failed first, and those of other assignments if the
    /// cause or the step is still unknown.
    async fn read_logs(&self) -> Result<Postmortem, Unavailable> {
        let failed_node_and_group = (self.first_failure.node, self.first_failure.group_index);
        let mut assignments = self.record.assignments.iter();
        let failed_index = assignments.position(|assignment| *assignment == failed_node_and_group);
        let failed_index = failed_index.ok_or(Unavailable::Permanently)?;
        let failed_assignment = &self.assignments[failed_index];
        let Some(logs) =
            AssignmentLogs::read(self.coordinator, failed_assignment, TAIL_LINES).await
        else {
            let is_gone = is_lost_or_removed(self.coordinator, failed_assignment.node);
            return Err(if is_gone { Unavailable::Permanently } else { Unavailable::Temporarily });
        };
        let mut postmortem = self.add_logs(Postmortem::default(), failed_index, logs).await?;
        let needs_all_nodes = postmortem
            .root_cause()
            .is_none_or(|cause| cause.kind.may_be_consequence() || cause.is_gpu_fault());
        let mut indexes = BTreeSet::new();
        if needs_all_nodes {
            indexes.extend(0..self.assignments.len().min(DIAGNOSIS_NODES_MAX));
        } else if postmortem.step(None).is_none() {
            // Often only the first rank logs its steps, or the last stage of a pipeline.
            indexes.extend([0, self.assignments.len() - 1]);
        }
        indexes.remove(&failed_index);
        let tail_lines =
            if indexes.len() <= DIAGNOSIS_READS_MAX { TAIL_LINES } else { LARGE_GANG_TAIL_LINES };
        let reads = stream::iter(indexes).map(|index| async move {
            let assignment = &self.assignments[index];
            (index, AssignmentLogs::read(self.coordinator, assignment, tail_lines).await)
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
        let ranks = (self.assignments[index].first_rank, self.assignments[index].rank_count);
        let failure = self.own_failure_of(self.record.assignments[index]);
        let parse = move || -> std::io::Result<Postmortem> {
            logs.add_to(&mut postmortem, ranks, failure);
            Ok(postmortem)
        };
        run_blocking(&*self.coordinator.env, parse).await.map_err(|error| {
            tracing::error!(%error, job = %self.attempt.job, "cannot classify a job's logs");
            Unavailable::Permanently
        })
    }

    /// If a rank of `assignment` failed without being stopped, returns its local rank and its exit.
    /// A stopped assignment reports the same cause as the first failure, so later failures with
    /// that cause are ignored.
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
        // A launcher may have stopped the ranks of other nodes, so ignore a later exit that looks
        // like the result of a stop signal. The launcher's own exit has no local rank.
        let is_own = *failure == self.first_failure || !exit.may_follow_stop_signal();
        Some((failure.local_rank.filter(|_| is_own)?, exit))
    }

    /// Reads and groups the ranks' stacks. Omits the ranks that reported a timeout or a lost
    /// connection, because those were already exiting when they were sampled.
    async fn read_stacks(&self, postmortem: &Postmortem) -> Evidence {
        let waiting_ranks: BTreeSet<u32> = postmortem.waiting_ranks().collect();
        let reads = stream::iter(0..self.assignments.len().min(DIAGNOSIS_NODES_MAX)).map(
            |index| async move {
                let assignment = &self.assignments[index];
                (assignment.node, read_failure_stacks(self.coordinator, assignment).await)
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
            observation.add(&NodeProbeAnswer { node: self.name_of(node), probe: Ok(probe) });
        }
        observation.evidence()
    }

    /// The rank for which a collective waited until it timed out. The candidates are, in this
    /// order: the culprit in `stacks`, the culprit of the attempt's hang, and the rank that the
    /// logs identify. A candidate that contradicts the logs is skipped.
    fn awaited_rank(&self, postmortem: &Postmortem, stacks: &Evidence) -> Option<LocatedRank> {
        let from_logs = |rank| {
            let node = self.node_of(postmortem.log_rank_of(rank))?;
            Some(LocatedRank { rank, node, location: Location::default() })
        };
        let last_assignment = self.assignments.last()?;
        let log_rank_count = match &self.log_source {
            LogSource::JobStep(ranks) => ranks.count,
            LogSource::Ranks | LogSource::Script => {
                last_assignment.first_rank.saturating_add(last_assignment.rank_count)
            }
        };
        // The only rank that has reported neither a timeout nor a lost connection.
        let quiet_rank = postmortem.only_quiet_rank(log_rank_count);
        // If only one rank was sampled, it may have been waiting too, for a rank that was not
        // sampled. So accept the culprit in `stacks` only if the logs agree, if other ranks were
        // sampled, or if no sampled rank is communicating.
        let from_stacks = stacks.culprit.as_ref().filter(|culprit| {
            let mut groups = stacks.groups.iter();
            quiet_rank == Some(culprit.rank)
                || groups.any(|group| group.ranks.iter().any(|rank| *rank != culprit.rank))
                || stacks.groups.iter().all(|group| !group.is_communicating)
        });
        let from_stacks = from_stacks.and_then(|culprit| {
            let mut nodes = self.assignments.iter().map(|assignment| assignment.node);
            let node = nodes.find(|node| self.name_of(*node) == culprit.node)?;
            Some(LocatedRank { rank: culprit.rank, node, location: culprit.location.clone() })
        });
        let rank_in_logs = postmortem.awaited_rank().or(quiet_rank);
        let mut candidates = [from_stacks, self.culprit_of_hang(postmortem)].into_iter().flatten();
        candidates
            .find(|candidate| rank_in_logs.is_none_or(|rank| rank == candidate.rank))
            .or_else(|| from_logs(rank_in_logs?))
    }

    /// The culprit of the attempt's hang, unless later steps in the logs show that the attempt
    /// recovered from that hang.
    fn culprit_of_hang(&self, postmortem: &Postmortem) -> Option<LocatedRank> {
        let hang = self.record.watchdog_finding_of(self.attempt.task)?.hang.as_ref()?;
        let steps = hang.step.zip(postmortem.step(None));
        let has_recovered =
            steps.is_some_and(|(hang_step, last_step)| last_step > hang_step.saturating_add(1));
        let Culprit { rank, node, function, file, line } = hang.culprit.clone()?;
        let location = Location { function: function.into(), file: file.into(), line };
        (!has_recovered).then_some(LocatedRank { rank, node, location })
    }

    fn node_of(&self, log_rank: u32) -> Option<NodeId> {
        let has_rank = |assignment: &&AssignmentLocation| {
            log_rank
                .checked_sub(assignment.first_rank)
                .is_some_and(|rank| rank < assignment.rank_count)
        };
        match &self.log_source {
            LogSource::Ranks => self.assignments.iter().find(has_rank).map(|found| found.node),
            LogSource::JobStep(ranks) => ranks.nodes.get(&log_rank).copied(),
            LogSource::Script => None,
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        self.record.node_names.name_of(self.state, node)
    }
}

impl LocatedRank {
    /// The culprit as the state stores it, with its function and file names truncated.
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

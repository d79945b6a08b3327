//! Converts a cluster's Raft log to the records that the model in `yard_integration::model`
//! replays.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId};
use yard_core::agent::ReportKind;
use yard_core::command::{Actor, Command, Envelope, JobCommand, Rejection, Reply};
use yard_core::event::{ApplyResult, Event};
use yard_integration::history::{Answer, Call, Refusal};
use yard_integration::model::{AttemptResult, Gpu, LogEvent, LogRecord};

/// Collects the model's records from applied commands, in log order.
#[derive(Default)]
pub struct LogConverter {
    records: Vec<LogRecord>,
    /// The sequence number of each node's last applied report, to skip duplicates.
    last_report_sequences: BTreeMap<NodeId, u64>,
    /// The allocations whose attempts have ended, but that are not freed yet.
    ended_allocations: BTreeSet<AllocationId>,
}

impl LogConverter {
    /// Adds the records for one command of the log entry `index`.
    pub fn add_command(
        &mut self,
        index: u64,
        envelope: &Envelope,
        command: &Command,
        apply_result: &ApplyResult,
    ) {
        self.record_client_call(index, envelope, command, apply_result);
        self.record_attempt_events(index, command, apply_result);
    }

    pub fn into_records(self) -> Vec<LogRecord> {
        self.records
    }

    fn push_record(&mut self, index: u64, event: LogEvent) {
        self.records.push(LogRecord { index, event });
    }

    /// Records a user's call with its answer. Other commands are ignored.
    fn record_client_call(
        &mut self,
        index: u64,
        envelope: &Envelope,
        command: &Command,
        apply_result: &ApplyResult,
    ) {
        let (Actor::User(_), Some(request_id)) = (envelope.actor, envelope.request_id) else {
            return;
        };
        let Some(call) = call_of(command) else { return };
        if let Some(answer) = answer_of(&apply_result.reply) {
            self.push_record(
                index,
                LogEvent::Request { request_id: request_id.to_u128(), call, answer },
            );
        }
    }

    /// Records the attempts that a command places, ends or reports as reaped. The model identifies
    /// an attempt by its allocation id, and derives the use of GPUs from these records.
    fn record_attempt_events(&mut self, index: u64, command: &Command, apply_result: &ApplyResult) {
        if let (Command::Plan(plan), Ok(Reply::PlanApplied { placements })) =
            (command, &apply_result.reply)
        {
            for (placement, placement_result) in plan.placements.iter().zip(placements) {
                let Ok(allocation) = placement_result else { continue };
                let gpus = placement.assignments.iter().flat_map(|assignment| {
                    let gpu_at =
                        |position| Gpu { node: assignment.node.0, device: position as u32 };
                    assignment.gpus.devices.positions().map(gpu_at)
                });
                let job = placement.job.0;
                let attempt_key = allocation.0;
                self.push_record(
                    index,
                    LogEvent::GpusAllocated { job, attempt_key, gpus: gpus.collect() },
                );
            }
        }
        for event in &apply_result.events {
            match event {
                Event::AttemptEnded { allocation, cause, .. } => {
                    self.ended_allocations.insert(*allocation);
                    self.push_record(
                        index,
                        LogEvent::Exited {
                            attempt_key: allocation.0,
                            result: attempt_result_for(*cause),
                        },
                    );
                }
                // A release without an earlier `AttemptEnded` means that the attempt never started.
                // The model treats that as an exit after which the job is requeued.
                Event::AllocationReleased(allocation)
                    if !self.ended_allocations.remove(allocation) =>
                {
                    self.push_record(
                        index,
                        LogEvent::Exited {
                            attempt_key: allocation.0,
                            result: AttemptResult::Requeued,
                        },
                    );
                }
                _ => {}
            }
        }
        let (Command::Report(report), Ok(_)) = (command, &apply_result.reply) else { return };
        for assignment_report in &report.reports {
            let last_sequence = self.last_report_sequences.entry(report.node).or_default();
            if assignment_report.sequence.0 == *last_sequence + 1 {
                *last_sequence = assignment_report.sequence.0;
                if assignment_report.kind == ReportKind::Reaped {
                    self.push_record(
                        index,
                        LogEvent::Reaped(assignment_report.assignment.allocation.0),
                    );
                }
            }
        }
    }
}

fn attempt_result_for(cause: ExitCause) -> AttemptResult {
    match cause {
        ExitCause::Exited(0) => AttemptResult::Succeeded,
        ExitCause::Exited(_) => AttemptResult::Failed,
        // In these tests, any other cause is either a cancellation, which the model learns from the
        // client's call, or a fault of the cluster, after which the job is requeued.
        _ => AttemptResult::Requeued,
    }
}

fn call_of(command: &Command) -> Option<Call> {
    let Command::Job(command) = command else { return None };
    match command {
        JobCommand::Submit(submit) => {
            // The tests' clients number their job files, and name the job of file N `job-N`.
            let file_number =
                submit.compiled.name.strip_prefix("job-").and_then(|digits| digits.parse().ok());
            Some(Call::Submit(file_number.expect("the job's name has a file number")))
        }
        JobCommand::Cancel { job, .. } => Some(Call::Cancel(job.0)),
        JobCommand::Hold { job, .. } => Some(Call::Hold(job.0)),
        JobCommand::Release(job) => Some(Call::Release(job.0)),
        _ => None,
    }
}

/// The answer that a reply of the state machine stands for. `None` if the command had no effect
/// because its leader was replaced.
fn answer_of(reply: &Result<Reply, Rejection>) -> Option<Answer> {
    match reply {
        Ok(Reply::Job(job)) => Some(Answer::Job(job.0)),
        Ok(Reply::AffectedTaskCount(task_count)) => Some(Answer::TasksAffected(*task_count)),
        Err(Rejection::NotFound(_)) => Some(Answer::Refused(Refusal::NotFound)),
        Err(Rejection::AlreadyExists(_)) => Some(Answer::Refused(Refusal::RequestIdReused)),
        Err(Rejection::WrongState(..)) => Some(Answer::Refused(Refusal::WrongState)),
        Err(Rejection::StaleLeader) => None,
        other => panic!("no client of this test gets {other:?}"),
    }
}

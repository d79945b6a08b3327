//! Converts a cluster's Raft log to the records that the model in `yard_integration::model`
//! replays.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId};
use yard_core::agent::ReportKind;
use yard_core::command::{Actor, Command, Envelope, JobCommand, Rejection, Reply};
use yard_core::event::{Applied, Event};
use yard_integration::history::{Answer, Call, Refusal};
use yard_integration::model::{End, Gpu, Input, Record};

/// Collects the model's records from applied commands, in log order.
#[derive(Default)]
pub(crate) struct Teller {
    records: Vec<Record>,
    /// The sequence number of each node's last applied report, to skip duplicates.
    reported: BTreeMap<NodeId, u64>,
    /// The allocations whose attempts have ended, but that are not freed yet.
    ended: BTreeSet<AllocationId>,
}

impl Teller {
    /// Adds the records for one command of the log entry `index`. `applied` is its result.
    pub(crate) fn tell(
        &mut self,
        index: u64,
        envelope: &Envelope,
        command: &Command,
        applied: &Applied,
    ) {
        self.asked(index, envelope, command, applied);
        self.happened(index, command, applied);
    }

    pub(crate) fn into_records(self) -> Vec<Record> {
        self.records
    }

    fn say(&mut self, index: u64, input: Input) {
        self.records.push(Record { index, input });
    }

    /// Records a user's call with its answer. Other commands are ignored.
    fn asked(&mut self, index: u64, envelope: &Envelope, command: &Command, applied: &Applied) {
        let (Actor::User(_), Some(request_id)) = (envelope.actor, envelope.request) else { return };
        let Some(call) = call_of(command) else { return };
        if let Some(answer) = said(&applied.reply) {
            self.say(index, Input::Asked { request: request_id.to_u128(), call, said: answer });
        }
    }

    /// Records the attempts that a command places, ends or cleans up, and so their use of GPUs.
    fn happened(&mut self, index: u64, command: &Command, applied: &Applied) {
        if let (Command::Plan(plan), Ok(Reply::Planned { placements })) = (command, &applied.reply)
        {
            for (placement, placement_result) in plan.placements.iter().zip(placements) {
                let Ok(allocation) = placement_result else { continue };
                let gpus = placement.shares.iter().flat_map(|assignment| {
                    let gpu_at =
                        |position| Gpu { node: assignment.node.0, device: position as u32 };
                    assignment.gpus.devices.positions().map(gpu_at)
                });
                let job = placement.job.0;
                let attempt_id = allocation.0;
                self.say(index, Input::Granted { job, holder: attempt_id, gpus: gpus.collect() });
            }
        }
        for event in &applied.events {
            match event {
                Event::AttemptEnded { allocation, cause, .. } => {
                    self.ended.insert(*allocation);
                    self.say(index, Input::Exited { holder: allocation.0, end: end_of(*cause) });
                }
                // The allocation was recalled before its attempt started, so there was no
                // `AttemptEnded`.
                Event::Freed(allocation) if !self.ended.remove(allocation) => {
                    self.say(index, Input::Exited { holder: allocation.0, end: End::Again });
                }
                _ => {}
            }
        }
        let (Command::Report(report), Ok(_)) = (command, &applied.reply) else { return };
        for assignment_report in &report.reports {
            let last_sequence = self.reported.entry(report.node).or_default();
            if assignment_report.sequence.0 == *last_sequence + 1 {
                *last_sequence = assignment_report.sequence.0;
                if assignment_report.what == ReportKind::Reaped {
                    self.say(index, Input::Reaped(assignment_report.assignment.allocation.0));
                }
            }
        }
    }
}

fn end_of(cause: ExitCause) -> End {
    match cause {
        ExitCause::Exited(0) => End::Well,
        ExitCause::Exited(_) => End::Badly,
        // The model knows about a cancel from the client's call. No other cause is the job's fault.
        _ => End::Again,
    }
}

fn call_of(command: &Command) -> Option<Call> {
    let Command::Job(command) = command else { return None };
    match command {
        JobCommand::Submit(submit) => {
            let file_number =
                submit.plan.name.strip_prefix("job-").and_then(|digits| digits.parse().ok());
            Some(Call::Submit(file_number.expect("the clients name jobs by their file numbers")))
        }
        JobCommand::Cancel { job, .. } => Some(Call::Cancel(job.0)),
        JobCommand::Hold { job, .. } => Some(Call::Hold(job.0)),
        JobCommand::Release(job) => Some(Call::Release(job.0)),
        _ => None,
    }
}

/// The answer that a reply of the state machine stands for. `None` if the command had no effect
/// because its leader was replaced.
fn said(reply: &Result<Reply, Rejection>) -> Option<Answer> {
    match reply {
        Ok(Reply::Job(job)) => Some(Answer::Job(job.0)),
        Ok(Reply::Tasks(tasks)) => Some(Answer::Tasks(*tasks)),
        Err(Rejection::NotFound(_)) => Some(Answer::Refused(Refusal::NotFound)),
        Err(Rejection::AlreadyExists(_)) => Some(Answer::Refused(Refusal::Exists)),
        Err(Rejection::WrongState(..)) => Some(Answer::Refused(Refusal::WrongState)),
        Err(Rejection::StaleLeader) => None,
        other => panic!("no client of this test gets {other:?}"),
    }
}

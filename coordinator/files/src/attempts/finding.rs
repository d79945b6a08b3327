//! The conclusions of the leader's watchdog about the attempts of one allocation. Here a *finding*
//! combines the conclusions about one attempt. It is unrelated to the findings that nodes report.

use super::AllocationRecord;
use crate::limits::ALLOCATION_FINDINGS_MAX;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use yard_common::id::TaskIndex;
use yard_core::command::Stamp;
use yard_core::watchdog::{Conclusion, Diagnosis, Hang, WatchdogCommand};

/// All conclusions of the watchdog about one attempt, combined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WatchdogFinding {
    /// The attempt's latest hang. It is cleared if the attempt recovers.
    #[n(0)]
    pub hang: Option<Hang>,
    /// Why the attempt failed, from its logs and stacks.
    #[n(1)]
    pub diagnosis: Option<Diagnosis>,
    /// An encoded `yard_watchdog::evidence::Evidence`. The history drops the oldest evidence when
    /// the total size of all evidence exceeds `ATTEMPT_EVIDENCE_BYTES_MAX`.
    #[n(2)]
    pub evidence: Option<ByteVec>,
    /// The cluster time of the latest conclusion. It orders the versions of a finding when the log
    /// is replayed, and when the histories of two coordinators are merged.
    #[n(3)]
    pub concluded_at_ms: u64,
}

impl AllocationRecord {
    /// The watchdog's finding about the task's attempt. `None` if there is none, if the attempt
    /// succeeded, or if it only had a hang from which it recovered.
    pub fn watchdog_finding_of(&self, task: TaskIndex) -> Option<&WatchdogFinding> {
        let finding = self.findings.get(&task)?;
        let has_succeeded = self.end_of(task).is_some_and(|end| end.cause.is_success());
        (!has_succeeded && (finding.hang.is_some() || finding.diagnosis.is_some()))
            .then_some(finding)
    }

    /// The size of the evidence of all findings.
    pub(super) fn evidence_bytes(&self) -> usize {
        let evidence = self.findings.values().filter_map(|finding| finding.evidence.as_ref());
        evidence.map(|evidence| evidence.len()).sum()
    }

    /// Records a conclusion, unless it is outdated: see `accepts`.
    pub(super) fn record_conclusion(&mut self, command: &WatchdogCommand, applied_at: Stamp) {
        if !self.accepts(command, applied_at) {
            return;
        }
        let finding = self.findings.entry(command.task).or_default();
        finding.concluded_at_ms = applied_at.cluster_ms;
        if command.evidence.is_some() {
            finding.evidence.clone_from(&command.evidence);
        }
        match &command.conclusion {
            Conclusion::Hung(hang) => finding.hang = Some(hang.clone()),
            // The empty finding remains, so that a merge cannot bring the hang back.
            Conclusion::Recovered => {
                finding.hang = None;
                finding.evidence = None;
            }
            Conclusion::Restart | Conclusion::Paced(_) => {}
            Conclusion::Diagnosed(diagnosis) => finding.diagnosis = Some(diagnosis.clone()),
        }
        if self.findings.len() > ALLOCATION_FINDINGS_MAX {
            self.findings.pop_first();
        }
    }

    /// Whether a conclusion is still valid for the attempt. A conclusion about a hang needs an
    /// attempt that has not finished, and a diagnosis needs a failed attempt that has no diagnosis
    /// yet. A replayed conclusion must not overwrite a later one.
    fn accepts(&self, command: &WatchdogCommand, applied_at: Stamp) -> bool {
        let finding = self.findings.get(&command.task);
        let has_later_conclusion =
            finding.is_some_and(|finding| finding.concluded_at_ms > applied_at.cluster_ms);
        let end = self.end_of(command.task);
        let fits_attempt_state = match command.conclusion {
            Conclusion::Hung(_) | Conclusion::Recovered | Conclusion::Restart => end.is_none(),
            Conclusion::Paced(_) => false,
            Conclusion::Diagnosed(_) => {
                end.is_some_and(|end| !end.cause.is_success())
                    && finding.is_none_or(|finding| finding.diagnosis.is_none())
            }
        };
        self.job == command.job
            && self.attempt_of(command.task) == Some(command.attempt)
            && fits_attempt_state
            && !has_later_conclusion
    }

    /// Stores `finding`, unless the task already has a finding with a later conclusion.
    pub(super) fn merge_finding(&mut self, task: TaskIndex, finding: WatchdogFinding) {
        let existing = self.findings.get(&task);
        if existing.is_none_or(|existing| existing.concluded_at_ms <= finding.concluded_at_ms) {
            self.findings.insert(task, finding);
        }
        if self.findings.len() > ALLOCATION_FINDINGS_MAX {
            self.findings.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{JOB, allocate, apply_at};
    use super::super::{AttemptHistory, Command, Event, Reply};
    use super::*;
    use crate::limits::ATTEMPT_EVIDENCE_BYTES_MAX;
    use yard_common::ExitCause;
    use yard_common::id::{AllocationId, AttemptNumber, TaskRange};
    use yard_core::command::Object;
    use yard_core::limits::EVIDENCE_BYTES_MAX;

    const ATTEMPT: AttemptNumber = AttemptNumber(1);
    const HANG: Hang = Hang {
        since_ms: 1,
        step: Some(20),
        culprit: None,
        restart_at_ms: None,
        uncertain_marker: None,
    };

    /// Applies a conclusion about task 0 of the allocation `id`, with the largest valid evidence.
    fn conclude(history: &AttemptHistory, id: u64, at_ms: u64, conclusion: Conclusion) {
        let evidence = Some(vec![0; EVIDENCE_BYTES_MAX].into());
        let allocation = AllocationId(id);
        let command = WatchdogCommand {
            job: JOB,
            task: 0,
            attempt: ATTEMPT,
            allocation,
            conclusion,
            evidence,
        };
        let events = vec![Event::ObjectChanged(Object::Job(JOB))];
        let stamp = Stamp { cluster_ms: at_ms, wall_ms: at_ms };
        apply_at(history, stamp, Command::Watchdog(Box::new(command)), Reply::Done, events);
    }

    fn finding(history: &AttemptHistory, id: u64) -> Option<WatchdogFinding> {
        history.get_record(AllocationId(id)).unwrap().watchdog_finding_of(0).cloned()
    }

    #[test]
    fn a_recovered_hang_does_not_return_by_a_merge_a_replay_or_a_late_command() {
        let history = AttemptHistory::default();
        allocate(&history, /* id */ 1, ATTEMPT.0);
        conclude(&history, 1, 10, Conclusion::Hung(HANG));
        assert_eq!(finding(&history, 1).unwrap().hang, Some(HANG));
        let outdated_entries = history.all_entries();
        conclude(&history, 1, 20, Conclusion::Recovered);
        history.merge_entries(outdated_entries);
        conclude(&history, 1, 10, Conclusion::Hung(HANG));
        conclude(&history, 1, 25, Conclusion::Diagnosed(Diagnosis::UNKNOWN));
        let ended = Event::AttemptEnded {
            job: JOB,
            tasks: TaskRange::one(0),
            attempt: ATTEMPT,
            cause: ExitCause::Exited(1),
            allocation: AllocationId(1),
        };
        let command = Command::Plan(Default::default());
        apply_at(&history, Stamp::default(), command, Reply::Done, vec![ended]);
        conclude(&history, 1, 30, Conclusion::Hung(HANG));
        assert_eq!(finding(&history, 1), None);
        conclude(&history, 1, 40, Conclusion::Diagnosed(Diagnosis::UNKNOWN));
        let finding = finding(&history, 1).unwrap();
        assert_eq!((finding.hang, finding.diagnosis), (None, Some(Diagnosis::UNKNOWN)));
    }

    #[test]
    fn the_oldest_evidence_is_dropped_but_its_hang_remains() {
        let history = AttemptHistory::default();
        let fitting_count = (ATTEMPT_EVIDENCE_BYTES_MAX / EVIDENCE_BYTES_MAX) as u64;
        for id in 0..=fitting_count {
            assert!(id == 0 || finding(&history, 0).unwrap().evidence.is_some());
            allocate(&history, id, ATTEMPT.0);
            conclude(&history, id, 10, Conclusion::Hung(HANG));
        }
        let oldest = finding(&history, 0).unwrap();
        assert_eq!((oldest.hang, oldest.evidence), (Some(HANG), None));
        assert!(finding(&history, 1).unwrap().evidence.is_some());
    }
}

//! What ranks do only because a probe has requested their library state: they log a line, and
//! write a dump. Neither is a sign of life.

use super::{RunningAssignment, UsageSampler};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use yard_core::agent::AssignmentId;
use yard_watchdog::stack::{Process, ProcessCounters, RankStacks};

/// Parts of the lines with which PyTorch and NCCL answer a probe. The first is always logged, and
/// the others only with verbose logging.
const PROBE_LINE_PARTS: [&str; 6] = [
    "preparing to dump debug info",
    "Dump signal received through pipe",
    "dumping nccl trace",
    "Flight Recorder trace successfully dumped",
    "Finished writing Flight Recorder debug info",
    "NCCL INFO RAS ",
];

/// The usage that probes have caused so far, by assignment and by the pid of a rank's program.
#[derive(Debug, Default)]
pub(super) struct ProbeUsage(Mutex<BTreeMap<AssignmentId, BTreeMap<i32, ProcessCounters>>>);

impl ProbeUsage {
    /// Forgets the assignments that are no longer running.
    pub(super) fn retain(&self, running_assignments: &[RunningAssignment]) {
        self.0.lock().retain(|id, _| running_assignments.iter().any(|running| running.id == *id));
    }
}

impl UsageSampler {
    /// Stores in each rank's program the usage that earlier probes have caused.
    pub fn attach_probe_usage(&self, id: AssignmentId, ranks: &mut [RankStacks]) {
        let usage_by_assignment = self.state.probe_usage.0.lock();
        let Some(usage_by_pid) = usage_by_assignment.get(&id) else { return };
        for program in ranks.iter_mut().filter_map(|rank| rank.processes.first_mut()) {
            program.probe_usage = usage_by_pid.get(&program.pid).copied().unwrap_or_default();
        }
    }

    /// Attributes the usage between two observations to the probe. `before` has been passed to
    /// [`UsageSampler::attach_probe_usage`].
    pub fn record_probe_usage(
        &self,
        id: AssignmentId,
        before: &[RankStacks],
        after: &[RankStacks],
    ) {
        let programs_after = after.iter().filter_map(|rank| rank.processes.first());
        let counters_after: BTreeMap<i32, ProcessCounters> =
            programs_after.map(|program| (program.pid, program.counters)).collect();
        let total_usage = |program: &Process| {
            let now = counters_after.get(&program.pid).unwrap_or(&program.counters);
            let total = |field: fn(&ProcessCounters) -> u64| {
                let increase = field(now).saturating_sub(field(&program.counters));
                field(&program.probe_usage).saturating_add(increase)
            };
            let usage = ProcessCounters {
                cpu_us: total(|counters| counters.cpu_us),
                io_bytes: total(|counters| counters.io_bytes),
                page_faults: total(|counters| counters.page_faults),
            };
            (program.pid, usage)
        };
        let usage_by_pid = before.iter().filter_map(|rank| rank.processes.first()).map(total_usage);
        self.state.probe_usage.0.lock().insert(id, usage_by_pid.collect());
    }
}

/// Removes the lines that answer a probe from the bytes of a log.
pub(super) fn without_probe_lines(bytes: Vec<u8>) -> Vec<u8> {
    let is_probe_text = |text: &str| PROBE_LINE_PARTS.iter().any(|part| text.contains(part));
    let text = String::from_utf8_lossy(&bytes);
    if !is_probe_text(&text) {
        return bytes;
    }
    let lines = text.split_inclusive(['\n', '\r']).filter(|line| !is_probe_text(line));
    lines.collect::<String>().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    #[test]
    fn only_the_lines_that_answer_a_probe_are_removed() {
        let answer =
            "[rank3]:[E104 12:00:01 a.cpp:7] ProcessGroupNCCL preparing to dump debug info\n";
        assert_eq!(without_probe_lines(answer.into()), b"");
        assert_eq!(without_probe_lines(format!("step 1\n{answer}st").into()), b"step 1\nst");
    }

    #[test]
    fn the_usage_of_successive_dumps_adds_up() {
        let id = AssignmentId { allocation: AllocationId(7), group_index: 0 };
        let sampler = UsageSampler::default();
        let observe = |io_bytes| {
            let counters = ProcessCounters { io_bytes, ..ProcessCounters::default() };
            let processes = vec![Process { pid: 9, counters, ..Process::default() }];
            let mut ranks = [RankStacks { processes, ..RankStacks::default() }];
            sampler.attach_probe_usage(id, &mut ranks);
            ranks
        };
        sampler.record_probe_usage(id, &observe(10), &observe(110));
        sampler.record_probe_usage(id, &observe(500), &observe(520));
        assert_eq!(observe(900)[0].processes[0].probe_usage.io_bytes, 120);
        sampler.state.probe_usage.retain(&[]);
        assert_eq!(observe(900)[0].processes[0].probe_usage.io_bytes, 0);
    }
}

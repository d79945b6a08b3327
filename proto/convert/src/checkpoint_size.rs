//! Warns, from a task's first checkpoint on, if its checkpoints are too large for its nodes' disks
//! or for a spot notice.

use yard_common::limits::SPOT_NOTICE_MS_MIN;
use yard_core::checkpoints::{ManagedCheckpoint, TaskCheckpoints};
use yard_core::provision::CapacityType;
use yard_core::state::State;
use yard_proto::v1::{self, CheckpointProblem};

/// How many times a node stores the size of its part, in addition to the restored checkpoint: the
/// job's next save, its archive, and the replica of another node's part.
const COPIES_OF_PART: u64 = 3;
/// The copy of a smaller part takes long only if something else has delayed it.
const SLOW_PART_BYTES_MIN: u64 = 64 << 20;

/// The sizes of a checkpoint, and the nodes that run its task.
struct Facts {
    total_bytes: u64,
    largest_part_bytes: u64,
    restores_own_part: bool,
    smallest_disk_bytes: u64,
    /// The time until the checkpoint was safe, if a node is a spot VM.
    copy_duration_on_spot_ms: Option<u64>,
}

/// The warnings about the newest safe checkpoint of a running task, or else its first one.
pub(crate) fn size_warnings(state: &State, record: &TaskCheckpoints) -> Vec<v1::CheckpointWarning> {
    let first = || record.checkpoints.iter().find(|checkpoint| checkpoint.is_complete);
    let Some(checkpoint) = record.newest_safe().or_else(first) else { return Vec::new() };
    let facts = gather_facts(state, record, checkpoint);
    let warnings = facts.iter().flat_map(Facts::warnings);
    warnings.map(|warning| v1::CheckpointWarning { step: checkpoint.step(), ..warning }).collect()
}

fn gather_facts(
    state: &State,
    record: &TaskCheckpoints,
    checkpoint: &ManagedCheckpoint,
) -> Option<Facts> {
    let attempt = record.attempt.as_ref()?;
    let job = state.jobs.get(state.allocations.get(attempt.allocation)?.job)?;
    let nodes = || attempt.nodes.iter().filter_map(|node| state.nodes.get(*node));
    let archives = checkpoint.parts.iter().filter_map(|part| part.archive.as_ref());
    let sizes: Vec<u64> = archives.map(|archive| archive.total_bytes()).collect();
    let mut machines = nodes().filter_map(|node| state.machine_of(node));
    let has_spot_vm = machines.any(|machine| machine.capacity_type == CapacityType::Spot);
    let disk_sizes = nodes().map(|node| node.inventory.amounts.disk_bytes);
    Some(Facts {
        total_bytes: sizes.iter().copied().fold(0, u64::saturating_add),
        largest_part_bytes: sizes.iter().copied().max()?,
        restores_own_part: job.compiled.restores_own_part(),
        smallest_disk_bytes: disk_sizes.filter(|bytes| *bytes > 0).min().unwrap_or(u64::MAX),
        copy_duration_on_spot_ms: checkpoint.copy_duration_ms.filter(|_| has_spot_vm),
    })
}

impl Facts {
    fn warnings(&self) -> Vec<v1::CheckpointWarning> {
        let part_bytes = self.largest_part_bytes;
        let restored_bytes = if self.restores_own_part { part_bytes } else { self.total_bytes };
        let needed_bytes = restored_bytes.saturating_add(part_bytes.saturating_mul(COPIES_OF_PART));
        let mut warnings = Vec::new();
        if needed_bytes > self.smallest_disk_bytes {
            warnings.push(v1::CheckpointWarning {
                problem: CheckpointProblem::DiskTooSmall.into(),
                needed_bytes,
                available_bytes: self.smallest_disk_bytes,
                ..v1::CheckpointWarning::default()
            });
        }
        if let Some(copy_duration_ms) = self.copy_duration_on_spot_ms
            && copy_duration_ms > SPOT_NOTICE_MS_MIN
            && part_bytes >= SLOW_PART_BYTES_MIN
        {
            warnings.push(v1::CheckpointWarning {
                problem: CheckpointProblem::SlowerThanNotice.into(),
                needed_bytes: part_bytes,
                available_bytes: part_bytes / copy_duration_ms * SPOT_NOTICE_MS_MIN,
                copy_duration_ms,
                ..v1::CheckpointWarning::default()
            });
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;
    /// A terabyte on 16 nodes.
    const LARGE_MODEL: Facts = Facts {
        total_bytes: 1_000 * GB,
        largest_part_bytes: 63 * GB,
        restores_own_part: false,
        smallest_disk_bytes: 500 * GB,
        copy_duration_on_spot_ms: None,
    };

    fn summary(facts: &Facts) -> Vec<(CheckpointProblem, u64, u64)> {
        let in_gb = |warning: &v1::CheckpointWarning| {
            (warning.problem(), warning.needed_bytes / GB, warning.available_bytes / GB)
        };
        facts.warnings().iter().map(in_gb).collect()
    }

    #[test]
    fn a_checkpoint_must_fit_on_one_disk_unless_each_node_restores_its_own_part() {
        assert_eq!(summary(&LARGE_MODEL), [(CheckpointProblem::DiskTooSmall, 1_189, 500)]);
        assert_eq!(summary(&Facts { restores_own_part: true, ..LARGE_MODEL }), []);
    }

    #[test]
    fn a_copy_that_outlasts_a_spot_notice_gives_the_size_that_would_be_in_time() {
        let after = |seconds: u64| {
            let copy_duration_on_spot_ms = Some(seconds * 1_000);
            summary(&Facts { restores_own_part: true, copy_duration_on_spot_ms, ..LARGE_MODEL })
        };
        assert_eq!(after(90), [(CheckpointProblem::SlowerThanNotice, 63, 21)]);
        assert_eq!(after(30), []);
    }
}

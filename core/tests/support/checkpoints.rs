//! Jobs with managed checkpoints, the nodes that support them, and the events of those nodes.

use super::*;
use yard_core::checkpoints::*;

/// An archive with one file, in a checkpoint format that does not require a file from each rank.
pub const ARCHIVE: Archive = Archive {
    hash: yard_common::image::Digest([1; 32]),
    size_bytes: 100,
    entry_count: 1,
    rank_file_count: 0,
    required_rank_file_count: 0,
    shared: None,
};

/// Gives a job managed checkpoints.
pub fn with_managed_checkpoints(mut compiled: CompiledJob) -> CompiledJob {
    compiled.checkpoint = Some(CheckpointPolicy { wait_ms: 60_000, total_wait_ms_max: 600_000 });
    compiled.shape.selector.required_capabilities =
        Some(vec![capability::MANAGED_CHECKPOINTS.into(), capability::SAVE.into()]);
    compiled
}

pub fn part_event_command(node: NodeId, part: PartId, event: PartEvent) -> Command {
    let event = CheckpointEvent::Part(part, event);
    Command::Node(NodeCommand::ReportCheckpointEvent { node, event })
}

/// Each node's generation and checkpoint work. The map is empty if no task uses managed
/// checkpoints.
pub(super) fn checkpoint_work_by_node(state: &State) -> BTreeMap<NodeId, (Generation, NodeWork)> {
    if state.checkpoints.tasks.is_empty() {
        return BTreeMap::new();
    }
    let nodes = state.nodes.iter();
    nodes.map(|(id, node)| (id, (node.generation, state.checkpoint_work(id)))).collect()
}

impl TestCluster {
    /// Makes a node report the capabilities of managed checkpoints.
    pub fn support_managed_checkpoints(&mut self, node: NodeId) {
        let names = [
            capability::CHECKPOINT,
            capability::MANAGED_CHECKPOINTS,
            capability::GANG_CONNECTIONS,
            capability::SAVE,
        ];
        let peer_port = "7101";
        let capabilities = names.map(|name| Capability {
            name: name.into(),
            details: if name == capability::GANG_CONNECTIONS { peer_port } else { "" }.into(),
            unavailable_reason: None,
        });
        self.update_inventory(node, |inventory| inventory.capabilities = Some(capabilities.into()));
    }

    /// The events with which the nodes would report that their captures, replicas and uploads have
    /// succeeded.
    pub fn due_part_events(&self) -> Vec<(NodeId, PartId, PartEvent)> {
        let mut events = Vec::new();
        for (node, (_, work)) in checkpoint_work_by_node(&self.state) {
            let is_uncaptured =
                |id: &PartId| self.state.checkpoints.part(*id).unwrap().archive.is_none();
            let captures = work.captures.iter().map(|request| request.part).filter(is_uncaptured);
            events.extend(captures.map(|part| (node, part, PartEvent::Captured(ARCHIVE))));
            for archive in work.archives {
                let event = match archive.duty {
                    ArchiveDuty::Replicate => PartEvent::Replicated,
                    ArchiveDuty::Upload => PartEvent::Uploaded(DurableStorage::Coordinators),
                    ArchiveDuty::Keep | ArchiveDuty::Prefetch => continue,
                };
                events.push((node, archive.location.id, event));
            }
        }
        events
    }

    /// Applies a checkpoint event that the seeds select. This is often one of the
    /// `due_part_events`, and otherwise any event from any node that is involved in a task's
    /// managed checkpoints.
    pub fn report_arbitrary_checkpoint_event(&mut self, seeds: [u8; 4]) {
        let [kind_seed, part_seed, node_seed, detail_seed] = seeds;
        let due_event = pick(self.due_part_events(), part_seed).filter(|_| kind_seed < 140);
        if let Some((node, part, event)) = due_event {
            self.apply_ok(Actor::Node(node), part_event_command(node, part, event));
            return;
        }
        let node_tasks = self.state.checkpoints.by_node.iter().map(|(key, ())| *key);
        let Some((node, task)) = pick(node_tasks.collect(), node_seed) else { return };
        let record = self.state.checkpoints.tasks.get(&task).unwrap();
        let parts =
            record.checkpoints.iter().flat_map(|checkpoint| checkpoint.identified_parts(task));
        let event = match (pick(parts.collect(), part_seed), &record.attempt) {
            (Some((id, part)), _) if !kind_seed.is_multiple_of(3) => {
                let id =
                    if part_seed == u8::MAX { PartId { position: u32::MAX, ..id } } else { id };
                CheckpointEvent::Part(id, arbitrary_part_event(part, detail_seed))
            }
            (_, Some(attempt)) => CheckpointEvent::RanksExited {
                assignment: AssignmentId { allocation: attempt.allocation, group_index: 0 },
                has_new_files: detail_seed.is_multiple_of(2),
                deleted_directories: None,
            },
            (_, None) => return,
        };
        // The command is refused if the node was removed.
        let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
        let _ = self.apply(Actor::Node(node), None, command);
    }
}

fn pick<T>(choices: Vec<T>, seed: u8) -> Option<T> {
    let index = usize::from(seed) % choices.len().max(1);
    choices.into_iter().nth(index)
}

fn arbitrary_part_event(part: &Part, seed: u8) -> PartEvent {
    let cause = "failed".into();
    match seed % 12 {
        // No node is asked to capture a part that is known to be empty.
        0 if part.archive != Some(Archive::EMPTY) => {
            PartEvent::Captured(Archive { entry_count: 0, ..ARCHIVE })
        }
        1 => PartEvent::Captured(Archive { required_rank_file_count: u32::MAX, ..ARCHIVE }),
        2 => PartEvent::Superseded,
        3 => PartEvent::CaptureFailed(cause),
        4 => PartEvent::Replicated,
        5 => PartEvent::ReplicationFailed,
        6 => PartEvent::Uploaded(DurableStorage::Bucket),
        7 | 8 => PartEvent::UploadFailed { is_full: seed > 128, cause },
        9 => PartEvent::CopyLost { holder: None, cause },
        _ => PartEvent::CopyLost { holder: pick(part.holders.clone(), seed / 12), cause },
    }
}

//! Random histories of one gang with managed checkpoints. All operations affect the same task, so
//! they reach later stages of its checkpoints than the histories in `prop_state.rs` do.
//!
//! The test cluster audits the state after each command. In addition, a safe checkpoint must stay
//! until it is replaced or lost, and a stop must end once the nodes have done their work.

use crate::support::checkpoints::*;
use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::state::NodeState;
use yard_core::agent::{AssignmentId, ReportKind};
use yard_core::checkpoints::*;
use yard_core::command::*;
use yard_core::job::{CompiledJob, GangSizing};
use yard_core::lease::MarkLost;
use yard_core::state::Assignment;

struct Scenario {
    cluster: TestCluster,
    task: TaskId,
}

impl Scenario {
    /// A queued gang of two nodes and a spare, in a cluster of five nodes.
    fn new() -> Scenario {
        let mut cluster = TestCluster::new();
        for index in 0..5 {
            let node = cluster.join_node(&format!("n{index}"), /* cpu_count */ 64, NO_GPUS);
            cluster.support_managed_checkpoints(node);
        }
        let sizing = Some(GangSizing { spare_count: 1, ..GangSizing::default() });
        let gang = gang_of(/* node_count */ 3, /* cpu_count */ 1);
        let mut compiled = with_managed_checkpoints(CompiledJob { sizing, ..gang });
        compiled.retry.user = 20;
        let task = TaskId { job: cluster.submit(compiled), index: 0 };
        Scenario { cluster, task }
    }

    fn record(&self) -> TaskCheckpoints {
        self.cluster.state.checkpoints.tasks.get(&self.task).cloned().unwrap_or_default()
    }

    /// The current attempt's assignments whose nodes can report.
    fn live_assignments(&self) -> Vec<(AllocationId, Assignment)> {
        let state = &self.cluster.state;
        let assignments = state.allocations.iter().flat_map(|(id, allocation)| {
            allocation.assignments.iter().map(move |assignment| (id, *assignment))
        });
        let can_report = |(_, assignment): &(_, Assignment)| {
            state.nodes.get(assignment.node).is_some_and(|node| node.state != NodeState::Lost)
        };
        assignments.filter(can_report).collect()
    }

    /// Applies one random operation. `selector` chooses its kind, and `seeds` choose its arguments.
    fn apply_operation(&mut self, selector: u8, seeds: [u8; 4]) {
        let [first_seed, second_seed, ..] = seeds;
        let assignments = self.live_assignments();
        let assignment = assignments.get(usize::from(first_seed) % assignments.len().max(1));
        match (selector % 32, assignment.copied()) {
            (0..=2, _) => self.change_node(first_seed, second_seed),
            (3, _) => self.interrupt(first_seed),
            (4..=10, None) => self.start_attempt(first_seed),
            (4..=8, Some((id, assignment))) => {
                let step = second_seed.into();
                let is_for_planned_stop = second_seed > 128;
                let report = checkpoint_report(step, is_for_planned_stop);
                self.cluster.report(assignment.node, id, report);
            }
            (9, Some((id, assignment))) => {
                let exit_code = i32::from(second_seed % 2);
                self.cluster.report_exited(assignment.node, id, ExitCause::Exited(exit_code));
            }
            (10, Some((id, assignment))) => self.cluster.report_reaped(assignment.node, id),
            _ => self.cluster.report_arbitrary_checkpoint_event(seeds),
        }
    }

    fn start_attempt(&mut self, seed: u8) {
        self.cluster.advance_time(600_000);
        let state = &self.cluster.state;
        let nodes = state.nodes.iter().filter(|(_, node)| node.accepts_work(state.now_ms()));
        let mut assignments: Vec<_> = nodes
            .map(|(node, _)| AssignmentChoice { node, group_index: 0, gpus: whole_gpus([]) })
            .collect();
        // Skip up to two nodes, so that attempts run on different nodes.
        let surplus_node_count = assignments.len().saturating_sub(3);
        assignments.drain(..usize::from(seed % 3).min(surplus_node_count));
        assignments.truncate(3);
        let placement =
            Placement { job: self.task.job, tasks: vec![TaskRange::one(0)], assignments };
        let _ = self.cluster.try_place(placement);
        for (id, assignment) in self.live_assignments() {
            self.cluster.report(assignment.node, id, ReportKind::Ready);
        }
        for (id, assignment) in self.live_assignments() {
            self.cluster.report_started(assignment.node, id, ONE_TASK);
        }
    }

    /// Cancels or requeues the job, or commits a restore from a backup.
    fn interrupt(&mut self, seed: u8) {
        let job = self.task.job;
        let admin = self.cluster.admin_actor();
        let incarnation = Incarnation(self.cluster.state.incarnation.0 + 1);
        let restore = ClusterCommand::Restored { incarnation, backup_age_ms: 0 };
        let (actor, command) = match seed % 8 {
            0 => (admin, Command::Job(JobCommand::Cancel { job, tasks: None, reason: "".into() })),
            1 | 2 => (Actor::Leader, Command::Cluster(restore)),
            _ => (admin, Command::Job(JobCommand::Requeue { job, tasks: None })),
        };
        let _ = self.cluster.apply(actor, None, command);
    }

    fn change_node(&mut self, node_seed: u8, kind_seed: u8) {
        let node = NodeId(u32::from(node_seed % 5));
        let Some(lease) = self.cluster.state.nodes.get(node).map(|node| node.lease) else { return };
        let membership = self.cluster.state.membership.id;
        let admin = self.cluster.admin_actor();
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: Some(0), reason: String::new() };
        let (actor, command) = match kind_seed % 12 {
            0 | 1 => (Actor::Leader, NodeCommand::MarkLost(MarkLost { node, lease, membership })),
            2 => (Actor::Leader, NodeCommand::MarkSuspect { node, lease }),
            3 => (admin, NodeCommand::ConfirmDead(node)),
            4 => (admin, NodeCommand::Remove(node)),
            5 => (admin, NodeCommand::Drain { node, schedule }),
            6 => (admin, NodeCommand::Undrain(node)),
            7 => return self.cluster.update_inventory(node, |inventory| inventory.address += "x"),
            _ => (Actor::Leader, NodeCommand::MarkReachable { node, lease }),
        };
        let _ = self.cluster.apply(actor, None, Command::Node(command));
    }

    /// Lets all ranks exit, and all nodes do their work.
    fn finish_work(&mut self) {
        for (allocation, assignment) in self.live_assignments() {
            let node = assignment.node;
            self.cluster.report_exited(node, allocation, ExitCause::Exited(0));
            let assignment = AssignmentId { allocation, group_index: 0 };
            let event = CheckpointEvent::RanksExited {
                assignment,
                has_new_files: true,
                deleted_directories: None,
            };
            let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
            self.cluster.apply_ok(Actor::Node(node), command);
        }
        for _ in 0..100 {
            let Some((node, part, event)) = self.cluster.due_part_events().pop() else { return };
            self.cluster.apply_ok(Actor::Node(node), part_event_command(node, part, event));
        }
        panic!("the work does not end: {:#?}", self.record());
    }
}

/// Whether a part of the checkpoint has exactly one copy, so that one command could destroy it.
fn has_single_copy_part(checkpoint: &ManagedCheckpoint) -> bool {
    let mut parts = checkpoint.parts_with_files();
    parts.any(|part| part.holders.len() + usize::from(part.durable.is_some()) == 1)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn safe_checkpoints_stay_and_every_stop_ends(
        operations in vec((any::<u8>(), any::<[u8; 4]>()), 1..200),
    ) {
        let mut scenario = Scenario::new();
        for (selector, seeds) in operations {
            let old_record = scenario.record();
            scenario.apply_operation(selector, seeds);
            if let Some(old_safe) = old_record.newest_safe() {
                let number = scenario.record().newest_safe().map(|safe| safe.number);
                prop_assert!(number >= Some(old_safe.number) || has_single_copy_part(old_safe));
            }
        }
        scenario.finish_work();
        let record = scenario.record();
        let status = record.save_status(&scenario.cluster.state);
        prop_assert!(status.is_none_or(|status| status == SaveStatus::Done), "{record:#?}");
        // A checkpoint that is not durable keeps machines from being deleted. Such a checkpoint may
        // remain only if it is unreadable, or if the current attempt resumed from it.
        for checkpoint in record.checkpoints.iter().filter(|checkpoint| !checkpoint.is_durable()) {
            let is_resume_point = record.attempt.as_ref().and_then(|attempt| attempt.resume_number)
                == Some(checkpoint.number);
            let is_available = checkpoint.is_available(&scenario.cluster.state);
            prop_assert!(!is_available || is_resume_point, "{record:#?}");
        }
    }
}

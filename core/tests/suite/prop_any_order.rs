//! Applies commands in sequences that no correct client would send. For example, a node may report
//! fewer resources than are allocated on it. No sequence may cause a panic or fail the state's
//! audit (`State::check`), which `TestCluster::apply` runs after each command.
//!
//! Ids, chains, counts and times are a mix of existing and arbitrary values. This covers an agent
//! whose disk was rolled back, and third-party clients.

use crate::guarantees::arbitrary as arbitrary_sharing;
use crate::provisioning::arbitrary as arbitrary_provisioning;
use crate::support::{self, *};
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::gpu::{DeviceSet, GpuDevice, GpuGrant, GpuQuantity, GpuRequest};
use yard_common::id::*;
use yard_common::limits::{NODE_CAPACITY_BYTES_MAX, NODE_CPU_MILLI_MAX};
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{AssignmentId, Chain, ChainLink, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, IsolationClass};
use yard_core::lease::{LiftPromises, MarkLost};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::state::Node;

/// An id that no node has.
const UNKNOWN_NODE: NodeId = NodeId(77);

/// One operation: a byte that selects its kind, and *seeds*, the random bytes from which its fields
/// are derived.
type Operation = (u8, [u8; 6]);

/// Picks one of `existing_ids`, or rarely `unknown_id`.
fn pick<T: Copy>(existing_ids: &[T], seed: u8, unknown_id: T) -> T {
    match existing_ids.len() {
        0 => unknown_id,
        _ if seed == u8::MAX => unknown_id,
        len => existing_ids[usize::from(seed) % len],
    }
}

/// Maps a seed to an ordinary number (at most 2,500,000), or rarely to one near `u32::MAX` or
/// `u64::MAX`.
fn ordinary_or_extreme(seed: u8) -> u64 {
    match seed {
        0..=250 => u64::from(seed) * u64::from(seed) * 40,
        251 | 252 => u64::from(u32::MAX) - 1,
        _ => u64::MAX - u64::from(u8::MAX - seed),
    }
}

/// A cluster to which random operations are applied.
struct Scenario {
    cluster: TestCluster,
    /// The number in the last boot id that `change_inventory` has generated.
    last_boot_number: u128,
}

impl Scenario {
    fn new(level: FeatureLevel) -> Scenario {
        let mut cluster = TestCluster::at_level(level);
        for (index, gpu_models) in [&["h100"; 3][..], &["h100"; 3], &[]].iter().enumerate() {
            let cpu_count = 4;
            let node = cluster.join_node(&format!("n{index}"), cpu_count, gpu_models);
            if level >= feature::replay::MANAGED_STORAGE {
                cluster.support_managed_checkpoints(node);
            } else if level >= feature::replay::RECOVERY {
                cluster.set_only_capability(node, capability::CHECKPOINT);
            }
        }
        if level >= feature::replay::PROVISIONING {
            arbitrary_provisioning::add_pools(&mut cluster);
        }
        arbitrary_sharing::add_reserving_workspace(&mut cluster);
        Scenario { cluster, last_boot_number: 9 }
    }

    fn pick_node(&self, seed: u8) -> NodeId {
        let ids: Vec<_> = self.cluster.state.nodes.iter().map(|(id, _)| id).collect();
        pick(&ids, seed, UNKNOWN_NODE)
    }

    fn pick_job(&self, seed: u8) -> JobId {
        let ids: Vec<_> = self.cluster.state.jobs.iter().map(|(id, _)| id).collect();
        // Use only the latest jobs, since the older ones have probably finished.
        let latest_ids = &ids[ids.len().saturating_sub(6)..];
        pick(latest_ids, seed, JobId(u64::MAX))
    }

    fn pick_allocation(&self, seed: u8) -> AllocationId {
        let ids: Vec<_> = self.cluster.state.allocations.iter().map(|(id, _)| id).collect();
        pick(&ids, seed, AllocationId(u64::MAX))
    }

    fn apply_operation(&mut self, operation: &Operation) {
        // Each kind of command interprets the seeds differently. There are only six seeds, so one
        // may decide several unrelated things. Each is named after its main use.
        let (selector, seeds) = *operation;
        // The highest 48 of the 256 selector values produce provisioning commands.
        if selector >= 208 && self.cluster.state.feature_level >= feature::replay::PROVISIONING {
            let (actor, command) =
                arbitrary_provisioning::provisioning_command(&self.cluster, first_seeds(seeds));
            return self.apply_ignoring_rejection(actor, command);
        }
        let [variant_seed, backup_age_seed, .., actor_seed] = seeds;
        let [clock_seed, .., sharing_seed] = seeds;
        let command = match selector % 32 {
            0..=3 => return self.submit_job(first_seeds(seeds)),
            9 | 30 if sharing_seed >= 96 => {
                let (actor, command) =
                    arbitrary_sharing::sharing_command(&self.cluster, first_seeds(seeds));
                return self.apply_ignoring_rejection(actor, command);
            }
            4..=9 => self.plan_command(first_seeds(seeds)),
            20 if !self.cluster.state.checkpoints.tasks.is_empty() => {
                return self.cluster.report_arbitrary_checkpoint_event(first_seeds(seeds));
            }
            10..=20 => return self.send_report(seeds),
            21..=23 => self.job_command(first_seeds(seeds)),
            24..=26 => self.node_command(first_seeds(seeds)),
            31 if variant_seed.is_multiple_of(2) => return self.recover_nodes(),
            27 | 28 => return self.change_inventory(first_seeds(seeds)),
            29 => self.replace_job_command(first_seeds(seeds)),
            30 if variant_seed == 0 => {
                let incarnation = Incarnation(self.cluster.state.incarnation.0 + 1);
                Command::Cluster(ClusterCommand::Restored {
                    incarnation,
                    backup_age_ms: ordinary_or_extreme(backup_age_seed),
                })
            }
            _ => {
                // Advance the clock. The seed is capped, since the highest seeds would move the
                // clock close to `u64::MAX`.
                let elapsed_ms = ordinary_or_extreme(clock_seed.min(251));
                self.cluster.now_ms = self.cluster.now_ms.saturating_add(elapsed_ms);
                Command::Cluster(ClusterCommand::Tick)
            }
        };
        let actor = match &command {
            Command::Job(_) => self.cluster.admin_actor(),
            Command::Node(NodeCommand::ShuttingDown { node, .. })
            | Command::Node(NodeCommand::SetMaintenance { node, .. })
                if actor_seed % 2 == 0 =>
            {
                Actor::Node(*node)
            }
            Command::Node(
                NodeCommand::MarkSuspect { .. }
                | NodeCommand::MarkLost(_)
                | NodeCommand::MarkReachable { .. }
                | NodeCommand::LiftLeasePromises(_),
            )
            | Command::Plan(_)
            | Command::Cluster(_) => Actor::Leader,
            _ => self.cluster.admin_actor(),
        };
        self.apply_ignoring_rejection(actor, command);
    }

    fn apply_ignoring_rejection(&mut self, actor: Actor, command: Command) {
        let request_id = None;
        let _ = self.cluster.apply(actor, request_id, command);
    }

    fn replace_job_command(&self, [job_seed, kind_seed, size_seed]: [u8; 3]) -> Command {
        let job = self.pick_job(job_seed);
        let compiled = compiled_job_from(kind_seed, size_seed);
        let revision = self.cluster.state.jobs.get(job).map_or(0, |record| record.revision);
        let replacement = Box::new(self.cluster.submission(compiled));
        Command::Job(JobCommand::Replace { job, revision, replacement })
    }

    fn submit_job(&mut self, seeds: [u8; 4]) {
        let [kind_seed, size_seed, dependency_seed, dependency_kind_seed] = seeds;
        let mut compiled = compiled_job_from(kind_seed, size_seed);
        if self.cluster.state.feature_level >= feature::replay::MANAGED_STORAGE
            && dependency_seed < 100
        {
            compiled = checkpoints::with_managed_checkpoints(compiled);
        }
        if self.cluster.state.feature_level >= feature::VERIFIED_RESULTS
            && compiled.array.is_some()
            && dependency_seed > 160
        {
            compiled.chained_outputs_marker = Some(true);
            compiled.require_capability(capability::SAVE);
        }
        let dependency = self.pick_job(dependency_seed);
        let dependency_task_range =
            self.cluster.state.jobs.get(dependency).map(|job| job.tasks.range());
        match dependency_kind_seed % 8 {
            0 => compiled.dependencies.on_success = vec![dependency],
            1 => compiled.dependencies.on_any_outcome = vec![dependency],
            2 | 3 if dependency_task_range == Some(compiled.tasks()) => {
                compiled.dependencies.per_index = vec![dependency]
            }
            _ => (),
        }
        let request_id = self.cluster.next_request_id();
        let submit = Command::Job(JobCommand::Submit(Box::new(self.cluster.submission(compiled))));
        let _ = self.cluster.apply(self.cluster.admin_actor(), Some(request_id), submit);
    }

    /// A plan with one placement and one hold. Sometimes it also stops an attempt, or adds nodes to
    /// one.
    fn plan_command(&self, seeds: [u8; 5]) -> Command {
        let [job_seed, node_seed, task_seed, gpu_seed, variant_seed] = seeds;
        let job = self.pick_job(job_seed);
        let job_record = self.cluster.state.jobs.get(job);
        let group_count = job_record.map_or(1, |job| job.compiled.shape.groups.len());
        let node_count =
            job_record.map_or(1, |job| job.compiled.shape.groups[0].nodes_min as usize);
        let now_ms = self.cluster.state.now_ms();
        let may_use_any_node = variant_seed % 8 == 7;
        let is_eligible = |node: &Node| may_use_any_node || node.accepts_work(now_ms);
        let nodes = self.cluster.state.nodes.iter().filter(|(_, node)| is_eligible(node));
        let node_ids: Vec<_> = nodes.map(|(id, _)| id).collect();
        let gpu_position = usize::from(gpu_seed);
        let gpus = match job_record.map(|job| job.compiled.shape.groups[0].gpus.count) {
            _ if variant_seed.is_multiple_of(16) => {
                GpuGrant { devices: DeviceSet::single(gpu_position / 2), parts: u16::MAX }
            }
            Some(GpuQuantity::Whole(_)) => whole_gpus([gpu_position % 3]),
            Some(GpuQuantity::Part(parts)) => GpuGrant::fraction(gpu_position % 3, parts),
            _ if variant_seed % 16 < 3 => whole_gpus([0, 1, 2]),
            _ => GpuGrant::NONE,
        };
        let assignment_for = |group_index: usize, index: usize| {
            let node = pick(&node_ids, node_seed.wrapping_add(index as u8), UNKNOWN_NODE);
            AssignmentChoice { node, group_index: group_index as u8, gpus }
        };
        let mut assignments: Vec<_> =
            (0..node_count).map(|index| assignment_for(0, index)).collect();
        assignments.extend((1..group_count).map(|group_index| assignment_for(group_index, 0)));
        let queued_range =
            job_record.and_then(|job| job.tasks.queued().next().map(|(task_range, _)| task_range));
        let task_range = queued_range.unwrap_or(TaskRange {
            first: ordinary_or_extreme(task_seed) as u32,
            len: ordinary_or_extreme(gpu_seed) as u32,
        });
        let len = if task_seed.is_multiple_of(4) { 1 } else { task_range.len };
        let tasks = vec![TaskRange { len, ..task_range }];
        let attempt_stop = gpu_seed.is_multiple_of(16).then(|| AttemptStop {
            allocation: self.pick_allocation(variant_seed),
            cause: ExitCause::Preempted,
        });
        let hold = SchedulerHold {
            job,
            task: task_range.first,
            nodes: node_ids,
            starts_at_ms: ordinary_or_extreme(job_seed),
        };
        let node_addition = NodeAddition {
            allocation: self.pick_allocation(variant_seed),
            assignments: assignments.clone(),
        };
        Command::Plan(Plan {
            node_additions: gpu_seed.is_multiple_of(3).then(|| vec![node_addition]),
            placements: vec![Placement { job, tasks, assignments }],
            stops: attempt_stop.into_iter().collect(),
            holds: vec![hold],
            policy_decisions: None,
            promises: None,
        })
    }

    /// Sends a report about an assignment. The assignment's group or tasks may not exist.
    fn send_report(&mut self, seeds: [u8; 6]) {
        let [allocation_seed, assignment_seed, start_seed, len_seed, kind_seed, detail_seed] =
            seeds;
        let allocation = self.pick_allocation(allocation_seed);
        let Some(allocation_record) = self.cluster.state.allocations.get(allocation).cloned()
        else {
            return;
        };
        let chosen_assignment = &allocation_record.assignments
            [usize::from(assignment_seed) % allocation_record.assignments.len()];
        let node = chosen_assignment.node;
        let group_index =
            if assignment_seed > 240 { assignment_seed } else { chosen_assignment.group_index };
        // Most reports continue from the position in the chain that the state has recorded. The
        // other reports refer to any part of the chain, or to tasks outside it.
        let first_position = match start_seed % 4 {
            0 | 1 => allocation_record.ended_task_count,
            2 => allocation_record.started_task_count,
            _ => u32::from(start_seed) % (allocation_record.chain.len() + 2),
        };
        let len = if len_seed.is_multiple_of(2) {
            1
        } else {
            u32::from(len_seed) % (allocation_record.chain.len() + 2)
        };
        let mut reported_tasks =
            allocation_record.chain.slice(first_position, first_position + len);
        if detail_seed > 250 {
            let tasks = TaskRange {
                first: ordinary_or_extreme(detail_seed) as u32,
                len: ordinary_or_extreme(len_seed) as u32,
            };
            reported_tasks = Chain(vec![ChainLink {
                tasks,
                attempt: AttemptNumber(ordinary_or_extreme(start_seed) as u32),
            }]);
        }
        let kind = match kind_seed % 16 {
            0 | 1 => ReportKind::Ready,
            2..=4 => ReportKind::Started(reported_tasks),
            5..=8 => {
                let to_exit = |link: &ChainLink| Exit {
                    link: *link,
                    cause: exit_cause_from(detail_seed),
                    actual_status: None,
                    rank: None,
                };
                ReportKind::Exited(reported_tasks.0.iter().map(to_exit).collect())
            }
            9 | 10 => ReportKind::Recalled(reported_tasks),
            11 => ReportKind::Recalled(
                allocation_record
                    .chain
                    .slice(first_position, allocation_record.unrecalled_chain_len),
            ),
            12 if detail_seed.is_multiple_of(5) => ReportKind::WritesLost,
            12 if detail_seed.is_multiple_of(2) => ReportKind::TasksSaved(len),
            13 if detail_seed.is_multiple_of(2) => ReportKind::AwaitsCopy,
            12 | 13 => ReportKind::Reaped,
            14 => ReportKind::Stalled { inactive_for_ms: ordinary_or_extreme(detail_seed) },
            _ if detail_seed % 3 == 1 => {
                checkpoint_report(ordinary_or_extreme(len_seed), start_seed.is_multiple_of(2))
            }
            _ if detail_seed % 3 == 2 => ReportKind::CheckpointProgress,
            _ => ReportKind::Active,
        };
        let sequence = self.cluster.state.nodes[node].last_report_sequence.0 + 1;
        let assignment = AssignmentId { allocation, group_index };
        let reports = vec![Report { sequence: Sequence(sequence), assignment, kind }];
        let command = Command::Report(NodeReportBatch { node, reports });
        self.apply_ignoring_rejection(Actor::Node(node), command);
    }

    fn job_command(&mut self, seeds: [u8; 4]) -> Command {
        let [job_seed, kind_seed, first_value_seed, second_value_seed] = seeds;
        let job = self.pick_job(job_seed);
        let reason = String::new();
        // The two value seeds supply all numbers of the command: a task range, or an adjustment.
        let tasks = kind_seed.is_multiple_of(2).then_some(TaskRange {
            first: ordinary_or_extreme(first_value_seed) as u32,
            len: ordinary_or_extreme(second_value_seed) as u32,
        });
        let low_index_task = (kind_seed % 4 == 1)
            .then_some(TaskRange { first: u32::from(first_value_seed % 8), len: 1 });
        let tasks = low_index_task.or(tasks);
        let adjustment = JobAdjustment {
            priority: Some(i32::from(first_value_seed) - 100),
            time_limit_ms: Some(ordinary_or_extreme(second_value_seed)),
            running_max: second_value_seed
                .is_multiple_of(3)
                .then_some(u32::from(first_value_seed % 3)),
            force_marker: first_value_seed.is_multiple_of(5).then_some(true),
        };
        Command::Job(match kind_seed / 4 % 8 {
            0 if first_value_seed > 200 => JobCommand::Remove(job),
            0 => JobCommand::Cancel { job, tasks, reason },
            2 if first_value_seed > 128 => JobCommand::Kill { job, tasks },
            1 | 2 => JobCommand::Requeue { job, tasks },
            3 if first_value_seed < 90 => JobCommand::Hold { job, reason },
            3 | 4 => JobCommand::Release(job),
            5 if first_value_seed < 90 => JobCommand::Suspend { job, reason },
            5 | 6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, adjustment },
        })
    }

    fn node_command(&mut self, [node_seed, kind_seed, time_seed]: [u8; 3]) -> Command {
        let node = self.pick_node(node_seed);
        let lease = self.cluster.state.nodes.get(node).map_or(LeaseId(u64::MAX), |node| node.lease);
        let membership = self.cluster.state.membership.id;
        let grace_ms = time_seed.is_multiple_of(2).then(|| ordinary_or_extreme(time_seed));
        let schedule = DrainSchedule {
            delay_ms: ordinary_or_extreme(time_seed),
            grace_ms,
            reason: String::new(),
        };
        let kinds = [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let kind = kinds[usize::from(node_seed / 16 % 4)];
        let drain_lead_ms = ordinary_or_extreme(node_seed);
        let notice = NoticeReport {
            kind,
            name: String::new(),
            starts_in_ms: ordinary_or_extreme(time_seed),
            drain_lead_ms,
        };
        Command::Node(match kind_seed % 18 {
            16 => NodeCommand::SetNotice { node, notice: Some(notice) },
            17 => NodeCommand::SetNotice { node, notice: None },
            0 => NodeCommand::MarkSuspect { node, lease },
            1 | 2 => NodeCommand::MarkLost(MarkLost { node, lease, membership }),
            3..=5 => NodeCommand::MarkReachable { node, lease },
            6 => NodeCommand::LiftLeasePromises(LiftPromises { node, lease }),
            7 => NodeCommand::Drain { node, schedule },
            8 | 9 => NodeCommand::Undrain(node),
            10 => NodeCommand::ConfirmDead(node),
            11 if time_seed == 0 => NodeCommand::Remove(node),
            12 => NodeCommand::ShuttingDown { node, duration_ms: ordinary_or_extreme(time_seed) },
            13 => NodeCommand::SetMaintenance { node, duration_ms: ordinary_or_extreme(time_seed) },
            14 => NodeCommand::AgentReconnected(node),
            _ => NodeCommand::RequestHealthCheck(node),
        })
    }

    /// Returns all nodes to service: clears losses, drains, maintenance and notices.
    fn recover_nodes(&mut self) {
        let nodes: Vec<_> =
            self.cluster.state.nodes.iter().map(|(id, node)| (id, node.lease)).collect();
        for (node, lease) in nodes {
            let reachable_again = NodeCommand::MarkReachable { node, lease };
            self.apply_ignoring_rejection(Actor::Leader, Command::Node(reachable_again));
            let withdraw_notice = NodeCommand::SetNotice { node, notice: None };
            for command in
                [NodeCommand::Undrain(node), NodeCommand::AgentReconnected(node), withdraw_notice]
            {
                self.apply_ignoring_rejection(self.cluster.admin_actor(), Command::Node(command));
            }
        }
    }

    /// Changes a node's CPU, memory and disk amounts, and removes, adds, reorders or alters its
    /// GPUs. Sometimes it also changes the boot id, as a reboot does.
    fn change_inventory(&mut self, seeds: [u8; 4]) {
        let [node_seed, cpu_seed, memory_seed, disk_seed] = seeds;
        let node = self.pick_node(node_seed);
        let Some(record) = self.cluster.state.nodes.get(node) else { return };
        let mut inventory = (*record.inventory).clone();
        let amount_from = |seed: u8, typical_amount: u64| match seed % 8 {
            0 => 0,
            1 => 1,
            2 => typical_amount,
            3 => ordinary_or_extreme(seed),
            _ => typical_amount / 1_000_000 * u64::from(seed),
        };
        inventory.amounts.cpu_milli =
            amount_from(cpu_seed, 8_000).min(NODE_CPU_MILLI_MAX).max(u64::from(node_seed % 9));
        inventory.amounts.memory_bytes =
            amount_from(memory_seed, 32 * GIB).min(NODE_CAPACITY_BYTES_MAX);
        inventory.amounts.disk_bytes =
            amount_from(disk_seed, 200 * GIB).min(NODE_CAPACITY_BYTES_MAX);
        if cpu_seed.is_multiple_of(3) {
            self.last_boot_number += 1;
            inventory.boot_id = BootId::from_u128(self.last_boot_number);
        }
        match memory_seed % 6 {
            0 => drop(inventory.devices.pop()),
            1 => inventory.devices.clear(),
            2 => inventory.devices.reverse(),
            3 => inventory
                .devices
                .iter_mut()
                .for_each(|device| device.healthy = disk_seed.is_multiple_of(2)),
            4 => inventory.devices.iter_mut().for_each(|device| device.model = "a100".into()),
            _ => {
                let cpu_count = 1;
                let boot_number = 1;
                let extra_devices =
                    support::node_inventory("more", cpu_count, &["h100"; 4], boot_number).devices;
                let is_new = |device: &GpuDevice| !inventory.devices.contains(device);
                let new_devices: Vec<_> = extra_devices.into_iter().filter(is_new).collect();
                inventory.devices.extend(new_devices);
            }
        }
        let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
        self.apply_ignoring_rejection(Actor::Node(node), command);
    }
}

/// The first `N` of an operation's seeds.
fn first_seeds<const N: usize>(seeds: [u8; 6]) -> [u8; N] {
    std::array::from_fn(|index| seeds[index])
}

fn exit_cause_from(seed: u8) -> ExitCause {
    match seed % 8 {
        0..=3 => ExitCause::Exited(0),
        4 => ExitCause::Exited(1),
        5 => ExitCause::Lost(LostReason::Shim),
        6 => ExitCause::PrepareFailed(PrepareStep::Mount),
        _ => ExitCause::Requeued,
    }
}

fn compiled_job_from(kind_seed: u8, size_seed: u8) -> CompiledJob {
    let mut compiled = match kind_seed % 8 {
        0 => single_task_job(),
        1 => gang_of(2, 1),
        2 => {
            let mut compiled = gang_of(1, 1);
            compiled.shape.groups.push(support::group_of_nodes(1, 1));
            compiled
        }
        3 => job_with_gpus(1),
        _ => array_of(u32::from(size_seed) + 1),
    };
    compiled.sizing = (kind_seed % 8 < 3 && size_seed > 128).then(|| {
        let group_index = size_seed % 16 / 14;
        let spare_count = u32::from(size_seed % 3);
        yard_core::job::GangSizing {
            group_index,
            spare_count,
            regrow_after_ms: ordinary_or_extreme(size_seed / 2),
        }
    });
    let group = &mut compiled.shape.groups[0];
    if size_seed.is_multiple_of(3) {
        group.disk = Bytes(u64::from(size_seed) * GIB / 2);
    }
    if kind_seed % 16 == 3 {
        group.gpus = GpuRequest { count: GpuQuantity::Part(5_000), ..GpuRequest::NONE };
    }
    compiled.shape.is_exclusive = kind_seed % 8 < 2 && size_seed.is_multiple_of(5);
    // The retry budgets for failures of the job itself, and of the infrastructure.
    compiled.retry.user = u16::from(size_seed % 3);
    compiled.retry.infra = 3;
    compiled.time_limit_ms =
        size_seed.is_multiple_of(4).then_some(ordinary_or_extreme(kind_seed).max(1));
    compiled.stall_timeout_ms = (size_seed % 4 == 1).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy {
        wait_ms: ordinary_or_extreme(kind_seed),
        total_wait_ms_max: ordinary_or_extreme(size_seed),
    };
    compiled.checkpoint = (size_seed % 5 == 2).then_some(policy);
    compiled.isolation.class = match size_seed % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    compiled
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_command_sequence_panics_or_corrupts_the_state(
        level in prop_oneof![3 => 0..=FEATURE_LEVEL_MAX.0, 1 => Just(FEATURE_LEVEL_MAX.0)],
        operations in vec((any::<u8>(), any::<[u8; 6]>()), 1..200),
    ) {
        let mut scenario = Scenario::new(FeatureLevel(level));
        for operation in &operations {
            scenario.apply_operation(operation);
        }
    }
}

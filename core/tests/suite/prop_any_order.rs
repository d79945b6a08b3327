//! Applies commands in orders that no correct client would send, including inventories below a
//! node's allocations. The state must survive every log, and pass its audit.
//!
//! Ids, chains, counts and times are a mix of existing and arbitrary values. This covers an agent
//! whose disk was rolled back, and third-party clients.

use crate::provisioning::arbitrary;
use crate::support::{self, *};
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::gpu::{DeviceSet, GpuCount, GpuGrant, GpuRequest};
use yard_common::id::*;
use yard_common::limits::{NODE_BYTES_MAX, NODE_CPU_MILLI_MAX};
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{AssignmentId, Chain, ChainLink, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{IsolationClass, JobPlan};
use yard_core::lease::{Lift, Lost};
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::state::Node;

/// One command: a selector for its kind, and random bytes from which its fields are derived.
type Op = (u8, [u8; 6]);

/// Picks an element of `existing`, or rarely `absent`.
fn pick<T: Copy>(existing: &[T], number: u8, absent: T) -> T {
    match existing.len() {
        0 => absent,
        _ if number == u8::MAX => absent,
        len => existing[usize::from(number) % len],
    }
}

/// Maps a byte to a small number, or to one near `u32::MAX` or `u64::MAX`.
fn edge_value(number: u8) -> u64 {
    match number {
        0..=250 => u64::from(number) * u64::from(number) * 40,
        251 | 252 => u64::from(u32::MAX) - 1,
        _ => u64::MAX - u64::from(u8::MAX - number),
    }
}

struct World {
    lab: Lab,
    boots: u128,
}

impl World {
    fn new(level: FeatureLevel) -> World {
        let mut lab = Lab::at_level(level);
        for (index, gpus) in [&["h100"; 3][..], &["h100"; 3], &[]].iter().enumerate() {
            let node = lab.join(&format!("n{index}"), 4, gpus);
            if level >= feature::RECOVERY {
                lab.enable(node, capability::CHECKPOINT);
            }
        }
        if level >= feature::PROVISIONING {
            arbitrary::add_pools(&mut lab);
        }
        World { lab, boots: 9 }
    }

    fn node(&self, number: u8) -> NodeId {
        let ids: Vec<_> = self.lab.state.nodes.iter().map(|(id, _)| id).collect();
        pick(&ids, number, NodeId(77))
    }

    fn job(&self, number: u8) -> JobId {
        let ids: Vec<_> = self.lab.state.jobs.iter().map(|(id, _)| id).collect();
        // Use only the latest jobs, since the older ones have probably finished.
        let last = &ids[ids.len().saturating_sub(6)..];
        pick(last, number, JobId(u64::MAX))
    }

    fn allocation(&self, number: u8) -> AllocationId {
        let ids: Vec<_> = self.lab.state.allocations.iter().map(|(id, _)| id).collect();
        pick(&ids, number, AllocationId(u64::MAX))
    }

    fn step(&mut self, op: &Op) {
        // Each kind of command interprets the random bytes differently.
        let (selector, [a, b, c, d, e, f]) = *op;
        if selector >= 208 && self.lab.state.feature_level >= feature::PROVISIONING {
            let (actor, command) = arbitrary::command(&self.lab, [a, b, c, d]);
            return self.try_apply(actor, command);
        }
        let command = match selector % 32 {
            0..=3 => return self.submit(a, b, c, d),
            4..=9 => self.plan(a, b, c, d, e),
            10..=20 => return self.report(a, b, c, d, e, f),
            21..=23 => self.change_job(a, b, c, d),
            24..=26 => self.change_node(a, b, c),
            31 if a.is_multiple_of(2) => return self.recover_nodes(),
            27 | 28 => return self.change_inventory(a, b, c, d),
            29 => {
                let id = self.job(a);
                let plan = plan_of(b, c);
                let revision = self.lab.state.jobs.get(id).map_or(0, |job| job.revision);
                let new = Box::new(self.lab.submission(plan));
                Command::Job(JobCommand::Replace { job: id, revision, new })
            }
            30 if a == 0 => {
                let incarnation = Incarnation(self.lab.state.incarnation.0 + 1);
                Command::Cluster(Cluster::Restored { incarnation, after_ms: edge_value(b) })
            }
            _ => {
                self.lab.now_ms = self.lab.now_ms.saturating_add(edge_value(a.min(251)));
                Command::Cluster(Cluster::Tick)
            }
        };
        let actor = match &command {
            Command::Job(_) => self.lab.user(),
            Command::Node(NodeCommand::GoesDown { node, .. })
            | Command::Node(NodeCommand::Maintenance { node, .. })
                if f % 2 == 0 =>
            {
                Actor::Node(*node)
            }
            Command::Node(
                NodeCommand::Suspect { .. }
                | NodeCommand::Lost(_)
                | NodeCommand::Returned { .. }
                | NodeCommand::Lift(_),
            )
            | Command::Plan(_)
            | Command::Cluster(_) => Actor::Leader,
            _ => self.lab.user(),
        };
        self.try_apply(actor, command);
    }

    /// Applies a command, and ignores a rejection.
    fn try_apply(&mut self, actor: Actor, command: Command) {
        let _ = self.lab.apply(actor, None, command);
    }

    fn submit(&mut self, kind_seed: u8, size_seed: u8, dependency_seed: u8, dependency_kind: u8) {
        let mut plan = plan_of(kind_seed, size_seed);
        let other = self.job(dependency_seed);
        let range = self.lab.state.jobs.get(other).map(|job| job.tasks.range());
        match dependency_kind % 8 {
            0 => plan.after.ok = vec![other],
            1 => plan.after.any = vec![other],
            2 | 3 if range == Some(plan.tasks()) => plan.after.each = vec![other],
            _ => (),
        }
        let request = self.lab.request();
        let submit = Command::Job(JobCommand::Submit(Box::new(self.lab.submission(plan))));
        let _ = self.lab.apply(self.lab.user(), Some(request), submit);
    }

    fn plan(
        &self,
        job_seed: u8,
        node_seed: u8,
        task_seed: u8,
        gpu_seed: u8,
        variant: u8,
    ) -> Command {
        let job = self.job(job_seed);
        let record = self.lab.state.jobs.get(job);
        let groups = record.map_or(1, |job| job.plan.shape.groups.len());
        let wanted = record.map_or(1, |job| job.plan.shape.groups[0].nodes_min as usize);
        let now_ms = self.lab.state.now_ms();
        let is_eligible = |node: &Node| variant % 8 == 7 || node.takes_work(now_ms);
        let nodes = self.lab.state.nodes.iter().filter(|(_, node)| is_eligible(node));
        let ids: Vec<_> = nodes.map(|(id, _)| id).collect();
        let position = usize::from(gpu_seed);
        let gpus = match record.map(|job| job.plan.shape.groups[0].gpus.count) {
            _ if variant.is_multiple_of(16) => {
                GpuGrant { devices: DeviceSet::one(position / 2), parts: u16::MAX }
            }
            Some(GpuCount::Whole(_)) => devices([position % 3]),
            Some(GpuCount::Part(parts)) => GpuGrant::part(position % 3, parts),
            _ if variant % 16 < 3 => devices([0, 1, 2]),
            _ => GpuGrant::NONE,
        };
        let share = |group: usize, index: usize| {
            let node = pick(&ids, node_seed.wrapping_add(index as u8), NodeId(77));
            ShareChoice { node, group: group as u8, gpus }
        };
        let mut shares: Vec<_> = (0..wanted).map(|index| share(0, index)).collect();
        shares.extend((1..groups).map(|group| share(group, 0)));
        let queued = record.and_then(|job| job.tasks.queued().next().map(|(run, _)| run));
        let run = queued.unwrap_or(TaskRange {
            first: edge_value(task_seed) as u32,
            len: edge_value(gpu_seed) as u32,
        });
        let len = if task_seed.is_multiple_of(4) { 1 } else { run.len };
        let tasks = vec![TaskRange { len, ..run }];
        let stops = gpu_seed
            .is_multiple_of(16)
            .then(|| Stop { allocation: self.allocation(variant), cause: ExitCause::Preempted });
        let promise = Promise { job, task: run.first, nodes: ids, from_ms: edge_value(job_seed) };
        let more_nodes_request =
            MoreNodes { allocation: self.allocation(variant), shares: shares.clone() };
        Command::Plan(Plan {
            more_nodes: gpu_seed.is_multiple_of(3).then(|| vec![more_nodes_request]),
            placements: vec![Placement { job, tasks, shares }],
            stops: stops.into_iter().collect(),
            promises: vec![promise],
            decisions: None,
        })
    }

    /// Sends a report about an assignment, which the node may not hold.
    fn report(
        &mut self,
        allocation_seed: u8,
        share_seed: u8,
        start_seed: u8,
        len_seed: u8,
        kind_seed: u8,
        detail_seed: u8,
    ) {
        let allocation = self.allocation(allocation_seed);
        let existing = self.lab.state.allocations.get(allocation).cloned();
        let Some(record) = existing else { return };
        let share = &record.shares[usize::from(share_seed) % record.shares.len()];
        let node = share.node;
        let group = if share_seed > 240 { share_seed } else { share.group };
        // Most reports continue from the known position. The rest name any part of the chain, or
        // tasks outside it.
        let from = match start_seed % 4 {
            0 | 1 => record.ended,
            2 => record.started,
            _ => u32::from(start_seed) % (record.chain.len() + 2),
        };
        let len = if len_seed.is_multiple_of(2) {
            1
        } else {
            u32::from(len_seed) % (record.chain.len() + 2)
        };
        let mut part = record.chain.slice(from, from + len);
        if detail_seed > 250 {
            let tasks = TaskRange {
                first: edge_value(detail_seed) as u32,
                len: edge_value(len_seed) as u32,
            };
            part = Chain(vec![ChainLink {
                tasks,
                attempt: AttemptNumber(edge_value(start_seed) as u32),
            }]);
        }
        let kind = match kind_seed % 16 {
            0 | 1 => ReportKind::Ready,
            2..=4 => ReportKind::Started(part),
            5..=8 => {
                let exit = |link: &ChainLink| Exit {
                    link: *link,
                    cause: cause_of(detail_seed),
                    status: None,
                    rank: None,
                };
                ReportKind::Exited(part.0.iter().map(exit).collect())
            }
            9 | 10 => ReportKind::Recalled(part),
            11 => ReportKind::Recalled(record.chain.slice(from, record.len)),
            12 | 13 => ReportKind::Reaped,
            14 => ReportKind::Silent { for_ms: edge_value(detail_seed) },
            _ if detail_seed % 3 == 1 => {
                checkpoint(edge_value(len_seed), start_seed.is_multiple_of(2))
            }
            _ if detail_seed % 3 == 2 => ReportKind::CheckpointProgress,
            _ => ReportKind::Active,
        };
        let sequence = self.lab.state.nodes[node].reported.0 + 1;
        let assignment = AssignmentId { allocation, group };
        let reports = vec![Report { sequence: Sequence(sequence), assignment, what: kind }];
        let command = Command::Report(NodeReport { node, reports });
        self.try_apply(Actor::Node(node), command);
    }

    fn change_job(
        &mut self,
        job_seed: u8,
        kind_seed: u8,
        first_value: u8,
        second_value: u8,
    ) -> Command {
        let job = self.job(job_seed);
        let reason = String::new();
        let tasks = kind_seed.is_multiple_of(2).then_some(TaskRange {
            first: edge_value(first_value) as u32,
            len: edge_value(second_value) as u32,
        });
        let nearby_task =
            (kind_seed % 4 == 1).then_some(TaskRange { first: u32::from(first_value % 8), len: 1 });
        let tasks = nearby_task.or(tasks);
        let change = Adjust {
            priority: Some(i32::from(first_value) - 100),
            time_limit_ms: Some(edge_value(second_value)),
            running_max: second_value.is_multiple_of(3).then_some(u32::from(first_value % 3)),
        };
        Command::Job(match kind_seed / 4 % 8 {
            0 if first_value > 200 => JobCommand::Remove(job),
            0 => JobCommand::Cancel { job, tasks, reason },
            1 | 2 => JobCommand::Requeue { job, tasks },
            3 if first_value < 90 => JobCommand::Hold { job, reason },
            3 | 4 => JobCommand::Release(job),
            5 if first_value < 90 => JobCommand::Suspend { job, reason },
            5 | 6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, change },
        })
    }

    fn change_node(&mut self, node_seed: u8, kind_seed: u8, time_seed: u8) -> Command {
        let node = self.node(node_seed);
        let lease = self.lab.state.nodes.get(node).map_or(LeaseId(u64::MAX), |node| node.lease);
        let membership = self.lab.state.membership.id;
        let deadline_ms = time_seed.is_multiple_of(2).then(|| edge_value(time_seed));
        let plan = DrainPlan { in_ms: edge_value(time_seed), deadline_ms, reason: String::new() };
        let kinds = [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let kind = kinds[usize::from(node_seed / 16 % 4)];
        let lead_ms = edge_value(node_seed);
        let notice =
            NoticePlan { kind, name: String::new(), in_ms: edge_value(time_seed), lead_ms };
        Command::Node(match kind_seed % 18 {
            16 => NodeCommand::Notice { node, plan: Some(notice) },
            17 => NodeCommand::Notice { node, plan: None },
            0 => NodeCommand::Suspect { node, lease },
            1 | 2 => NodeCommand::Lost(Lost { node, lease, membership }),
            3..=5 => NodeCommand::Returned { node, lease },
            6 => NodeCommand::Lift(Lift { node, lease }),
            7 => NodeCommand::Drain { node, plan },
            8 | 9 => NodeCommand::Undrain(node),
            10 => NodeCommand::ConfirmDead(node),
            11 if time_seed == 0 => NodeCommand::Remove(node),
            12 => NodeCommand::GoesDown { node, for_ms: edge_value(time_seed) },
            13 => NodeCommand::Maintenance { node, for_ms: edge_value(time_seed) },
            14 => NodeCommand::Back(node),
            _ => NodeCommand::Check(node),
        })
    }

    /// Returns all nodes to service: clears losses, drains, maintenance and notices.
    fn recover_nodes(&mut self) {
        let nodes: Vec<_> =
            self.lab.state.nodes.iter().map(|(id, node)| (id, node.lease)).collect();
        for (node, lease) in nodes {
            let returned = NodeCommand::Returned { node, lease };
            self.try_apply(Actor::Leader, Command::Node(returned));
            let withdrawn = NodeCommand::Notice { node, plan: None };
            for command in [NodeCommand::Undrain(node), NodeCommand::Back(node), withdrawn] {
                self.try_apply(self.lab.user(), Command::Node(command));
            }
        }
    }

    /// Changes a node's amounts, and removes, adds or reorders its devices.
    fn change_inventory(&mut self, node_seed: u8, cpu_seed: u8, memory_seed: u8, disk_seed: u8) {
        let node = self.node(node_seed);
        let Some(record) = self.lab.state.nodes.get(node) else { return };
        let mut inventory = (*record.facts).clone();
        let size = |number: u8, max: u64| match number % 8 {
            0 => 0,
            1 => 1,
            2 => max,
            3 => edge_value(number),
            _ => max / 1_000_000 * u64::from(number),
        };
        inventory.amounts.cpu_milli =
            size(cpu_seed, 8_000).min(NODE_CPU_MILLI_MAX).max(u64::from(node_seed % 9));
        inventory.amounts.memory_bytes = size(memory_seed, 32 * GIB).min(NODE_BYTES_MAX);
        inventory.amounts.disk_bytes = size(disk_seed, 200 * GIB).min(NODE_BYTES_MAX);
        if cpu_seed.is_multiple_of(3) {
            self.boots += 1;
            inventory.boot = BootId::from_u128(self.boots);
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
                let extra_devices = support::inventory("more", 1, &["h100"; 4], 1).devices;
                let new = extra_devices.into_iter().filter(|new| !inventory.devices.contains(new));
                let new: Vec<_> = new.collect();
                inventory.devices.extend(new);
            }
        }
        let command = Command::Node(NodeCommand::Update { node, inventory });
        self.try_apply(Actor::Node(node), command);
    }
}

fn cause_of(number: u8) -> ExitCause {
    match number % 8 {
        0..=3 => ExitCause::Exited(0),
        4 => ExitCause::Exited(1),
        5 => ExitCause::Lost(LostReason::Shim),
        6 => ExitCause::PrepareFailed(PrepareStep::Mount),
        _ => ExitCause::Requeued,
    }
}

fn plan_of(kind_seed: u8, size_seed: u8) -> JobPlan {
    let mut plan = match kind_seed % 8 {
        0 => single(),
        1 => gang(2, 1),
        2 => {
            let mut plan = gang(1, 1);
            plan.shape.groups.push(support::group(1, 1));
            plan
        }
        3 => with_gpus(1),
        _ => array(u32::from(size_seed) + 1),
    };
    plan.sizing = (kind_seed % 8 < 3 && size_seed > 128).then(|| {
        let group = size_seed % 16 / 14;
        let spares = u32::from(size_seed % 3);
        yard_core::job::Sizing { group, spares, regrow_after_ms: edge_value(size_seed / 2) }
    });
    let group = &mut plan.shape.groups[0];
    if size_seed.is_multiple_of(3) {
        group.disk = Bytes(u64::from(size_seed) * GIB / 2);
    }
    if kind_seed % 16 == 3 {
        group.gpus = GpuRequest { count: GpuCount::Part(5_000), ..GpuRequest::NONE };
    }
    plan.shape.exclusive = kind_seed % 8 < 2 && size_seed.is_multiple_of(5);
    plan.retry.user = u16::from(size_seed % 3);
    plan.retry.infra = 3;
    plan.time_limit_ms = size_seed.is_multiple_of(4).then_some(edge_value(kind_seed).max(1));
    plan.stall_kill_ms = (size_seed % 4 == 1).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy {
        notice_ms: edge_value(kind_seed),
        max_grace_ms: edge_value(size_seed),
    };
    plan.checkpoint = (size_seed % 5 == 2).then_some(policy);
    plan.isolation.class = match size_seed % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    plan
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_command_sequence_panics_or_corrupts_the_state(
        level in prop_oneof![3 => 0..=FEATURE_LEVEL_MAX.0, 1 => Just(FEATURE_LEVEL_MAX.0)],
        ops in vec((any::<u8>(), any::<[u8; 6]>()), 1..200),
    ) {
        let mut world = World::new(FeatureLevel(level));
        for op in &ops {
            world.step(op);
        }
    }
}

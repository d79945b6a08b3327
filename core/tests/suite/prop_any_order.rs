//! Commands in orders that no client of ours would send, and machines that tell of less than they
//! hold: whatever is in the log, the state goes on from it, with all of its books in order.
//!
//! Ids, chains, counts and times are drawn without a look at what makes sense, next to those that
//! exist. An agent whose disk was put back, or a client of another make, would say no worse.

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

/// One command: which, and numbers that its fields are drawn by.
type Op = (u8, [u8; 6]);

/// Something that exists, seldom something that does not.
fn pick<T: Copy>(from: &[T], number: u8, absent: T) -> T {
    match from.len() {
        0 => absent,
        _ if number == u8::MAX => absent,
        len => from[usize::from(number) % len],
    }
}

/// A small number, or one at the end of its type.
fn wild(number: u8) -> u64 {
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
        for (nth, gpus) in [&["h100"; 3][..], &["h100"; 3], &[]].iter().enumerate() {
            let node = lab.join(&format!("n{nth}"), 4, gpus);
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
        let all: Vec<_> = self.lab.state.nodes.iter().map(|(id, _)| id).collect();
        pick(&all, number, NodeId(77))
    }

    fn job(&self, number: u8) -> JobId {
        let all: Vec<_> = self.lab.state.jobs.iter().map(|(id, _)| id).collect();
        // The latest ones: the others have ended.
        let last = &all[all.len().saturating_sub(6)..];
        pick(last, number, JobId(u64::MAX))
    }

    fn allocation(&self, number: u8) -> AllocationId {
        let all: Vec<_> = self.lab.state.allocations.iter().map(|(id, _)| id).collect();
        pick(&all, number, AllocationId(u64::MAX))
    }

    fn step(&mut self, op: &Op) {
        let (what, [a, b, c, d, e, f]) = *op;
        if what >= 208 && self.lab.state.feature_level >= feature::PROVISIONING {
            let (actor, command) = arbitrary::command(&self.lab, [a, b, c, d]);
            return self.say(actor, command);
        }
        let command = match what % 32 {
            0..=3 => return self.submit(a, b, c, d),
            4..=9 => self.plan(a, b, c, d, e),
            10..=20 => return self.report(a, b, c, d, e, f),
            21..=23 => self.change_job(a, b, c, d),
            24..=26 => self.change_node(a, b, c),
            31 if a.is_multiple_of(2) => return self.mend(),
            27 | 28 => return self.tell(a, b, c, d),
            29 => {
                let (id, plan) = (self.job(a), plan_of(b, c));
                let revision = self.lab.state.jobs.get(id).map_or(0, |job| job.revision);
                let new = Box::new(self.lab.submission(plan));
                Command::Job(JobCommand::Replace { job: id, revision, new })
            }
            30 if a == 0 => {
                let incarnation = Incarnation(self.lab.state.incarnation.0 + 1);
                Command::Cluster(Cluster::Restored { incarnation, after_ms: wild(b) })
            }
            _ => {
                self.lab.now_ms = self.lab.now_ms.saturating_add(wild(a.min(251)));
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
        self.say(actor, command);
    }

    /// Whatever comes of it.
    fn say(&mut self, actor: Actor, command: Command) {
        let _ = self.lab.apply(actor, None, command);
    }

    fn submit(&mut self, a: u8, b: u8, c: u8, d: u8) {
        let mut plan = plan_of(a, b);
        let other = self.job(c);
        let range = self.lab.state.jobs.get(other).map(|job| job.tasks.range());
        match d % 8 {
            0 => plan.after.ok = vec![other],
            1 => plan.after.any = vec![other],
            2 | 3 if range == Some(plan.tasks()) => plan.after.each = vec![other],
            _ => (),
        }
        let request = self.lab.request();
        let submit = Command::Job(JobCommand::Submit(Box::new(self.lab.submission(plan))));
        let _ = self.lab.apply(self.lab.user(), Some(request), submit);
    }

    fn plan(&self, a: u8, b: u8, c: u8, d: u8, e: u8) -> Command {
        let job = self.job(a);
        let record = self.lab.state.jobs.get(job);
        let groups = record.map_or(1, |job| job.plan.shape.groups.len());
        let wanted = record.map_or(1, |job| job.plan.shape.groups[0].nodes_min as usize);
        let now_ms = self.lab.state.now_ms();
        let open = |node: &Node| e % 8 == 7 || node.takes_work(now_ms);
        let nodes = self.lab.state.nodes.iter().filter(|(_, node)| open(node));
        let all: Vec<_> = nodes.map(|(id, _)| id).collect();
        let position = usize::from(d);
        let gpus = match record.map(|job| job.plan.shape.groups[0].gpus.count) {
            _ if e.is_multiple_of(16) => {
                GpuGrant { devices: DeviceSet::one(position / 2), parts: u16::MAX }
            }
            Some(GpuCount::Whole(_)) => devices([position % 3]),
            Some(GpuCount::Part(parts)) => GpuGrant::part(position % 3, parts),
            _ if e % 16 < 3 => devices([0, 1, 2]),
            _ => GpuGrant::NONE,
        };
        let share = |group: usize, nth: usize| {
            let node = pick(&all, b.wrapping_add(nth as u8), NodeId(77));
            ShareChoice { node, group: group as u8, gpus }
        };
        let mut shares: Vec<_> = (0..wanted).map(|nth| share(0, nth)).collect();
        shares.extend((1..groups).map(|group| share(group, 0)));
        let queued = record.and_then(|job| job.tasks.queued().next().map(|(run, _)| run));
        let run = queued.unwrap_or(TaskRange { first: wild(c) as u32, len: wild(d) as u32 });
        let len = if c.is_multiple_of(4) { 1 } else { run.len };
        let tasks = vec![TaskRange { len, ..run }];
        let stops = d
            .is_multiple_of(16)
            .then(|| Stop { allocation: self.allocation(e), cause: ExitCause::Preempted });
        let promise = Promise { job, task: run.first, nodes: all, from_ms: wild(a) };
        let more = MoreNodes { allocation: self.allocation(e), shares: shares.clone() };
        Command::Plan(Plan {
            more_nodes: d.is_multiple_of(3).then(|| vec![more]),
            placements: vec![Placement { job, tasks, shares }],
            stops: stops.into_iter().collect(),
            promises: vec![promise],
            decisions: None,
        })
    }

    /// A node says something of an assignment, whether it holds it or not.
    fn report(&mut self, a: u8, b: u8, c: u8, d: u8, e: u8, f: u8) {
        let allocation = self.allocation(a);
        let found = self.lab.state.allocations.get(allocation).cloned();
        let Some(it) = found else { return };
        let share = &it.shares[usize::from(b) % it.shares.len()];
        let (node, group) = (share.node, if b > 240 { b } else { share.group });
        // Most follow on what is known; others tell of anything in the chain, or of nothing in it.
        let from = match c % 4 {
            0 | 1 => it.ended,
            2 => it.started,
            _ => u32::from(c) % (it.chain.len() + 2),
        };
        let len = if d.is_multiple_of(2) { 1 } else { u32::from(d) % (it.chain.len() + 2) };
        let mut part = it.chain.slice(from, from + len);
        if f > 250 {
            let tasks = TaskRange { first: wild(f) as u32, len: wild(d) as u32 };
            part = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(wild(c) as u32) }]);
        }
        let what = match e % 16 {
            0 | 1 => ReportKind::Ready,
            2..=4 => ReportKind::Started(part),
            5..=8 => {
                let exit = |link: &ChainLink| Exit {
                    link: *link,
                    cause: cause_of(f),
                    status: None,
                    rank: None,
                };
                ReportKind::Exited(part.0.iter().map(exit).collect())
            }
            9 | 10 => ReportKind::Recalled(part),
            11 => ReportKind::Recalled(it.chain.slice(from, it.len)),
            12 | 13 => ReportKind::Reaped,
            14 => ReportKind::Silent { for_ms: wild(f) },
            _ if f % 3 == 1 => checkpoint(wild(d), c.is_multiple_of(2)),
            _ if f % 3 == 2 => ReportKind::CheckpointProgress,
            _ => ReportKind::Active,
        };
        let sequence = self.lab.state.nodes[node].reported.0 + 1;
        let assignment = AssignmentId { allocation, group };
        let reports = vec![Report { sequence: Sequence(sequence), assignment, what }];
        let command = Command::Report(NodeReport { node, reports });
        self.say(Actor::Node(node), command);
    }

    fn change_job(&mut self, a: u8, b: u8, c: u8, d: u8) -> Command {
        let (job, reason) = (self.job(a), String::new());
        let tasks =
            b.is_multiple_of(2).then_some(TaskRange { first: wild(c) as u32, len: wild(d) as u32 });
        let near = (b % 4 == 1).then_some(TaskRange { first: u32::from(c % 8), len: 1 });
        let tasks = near.or(tasks);
        let change = Adjust {
            priority: Some(i32::from(c) - 100),
            time_limit_ms: Some(wild(d)),
            running_max: d.is_multiple_of(3).then_some(u32::from(c % 3)),
        };
        Command::Job(match b / 4 % 8 {
            0 if c > 200 => JobCommand::Remove(job),
            0 => JobCommand::Cancel { job, tasks, reason },
            1 | 2 => JobCommand::Requeue { job, tasks },
            3 if c < 90 => JobCommand::Hold { job, reason },
            3 | 4 => JobCommand::Release(job),
            5 if c < 90 => JobCommand::Suspend { job, reason },
            5 | 6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, change },
        })
    }

    fn change_node(&mut self, a: u8, b: u8, c: u8) -> Command {
        let node = self.node(a);
        let lease = self.lab.state.nodes.get(node).map_or(LeaseId(u64::MAX), |node| node.lease);
        let membership = self.lab.state.membership.id;
        let deadline_ms = c.is_multiple_of(2).then(|| wild(c));
        let plan = DrainPlan { in_ms: wild(c), deadline_ms, reason: String::new() };
        let kinds = [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let (kind, lead_ms) = (kinds[usize::from(a / 16 % 4)], wild(a));
        let notice = NoticePlan { kind, name: String::new(), in_ms: wild(c), lead_ms };
        Command::Node(match b % 18 {
            16 => NodeCommand::Notice { node, plan: Some(notice) },
            17 => NodeCommand::Notice { node, plan: None },
            0 => NodeCommand::Suspect { node, lease },
            1 | 2 => NodeCommand::Lost(Lost { node, lease, membership }),
            3..=5 => NodeCommand::Returned { node, lease },
            6 => NodeCommand::Lift(Lift { node, lease }),
            7 => NodeCommand::Drain { node, plan },
            8 | 9 => NodeCommand::Undrain(node),
            10 => NodeCommand::ConfirmDead(node),
            11 if c == 0 => NodeCommand::Remove(node),
            12 => NodeCommand::GoesDown { node, for_ms: wild(c) },
            13 => NodeCommand::Maintenance { node, for_ms: wild(c) },
            14 => NodeCommand::Back(node),
            _ => NodeCommand::Check(node),
        })
    }

    /// Nodes come back, and what keeps work from them ends.
    fn mend(&mut self) {
        let nodes: Vec<_> = self.lab.state.nodes.iter().map(|(id, n)| (id, n.lease)).collect();
        for (node, lease) in nodes {
            let returned = NodeCommand::Returned { node, lease };
            self.say(Actor::Leader, Command::Node(returned));
            let withdrawn = NodeCommand::Notice { node, plan: None };
            for command in [NodeCommand::Undrain(node), NodeCommand::Back(node), withdrawn] {
                self.say(self.lab.user(), Command::Node(command));
            }
        }
    }

    /// A machine has less than before, or more; devices go, come and change places.
    fn tell(&mut self, a: u8, b: u8, c: u8, d: u8) {
        let node = self.node(a);
        let Some(record) = self.lab.state.nodes.get(node) else { return };
        let mut inventory = (*record.facts).clone();
        let size = |number: u8, most: u64| match number % 8 {
            0 => 0,
            1 => 1,
            2 => most,
            3 => wild(number),
            _ => most / 1_000_000 * u64::from(number),
        };
        inventory.amounts.cpu_milli = size(b, 8_000).min(NODE_CPU_MILLI_MAX).max(u64::from(a % 9));
        inventory.amounts.memory_bytes = size(c, 32 * GIB).min(NODE_BYTES_MAX);
        inventory.amounts.disk_bytes = size(d, 200 * GIB).min(NODE_BYTES_MAX);
        if b.is_multiple_of(3) {
            self.boots += 1;
            inventory.boot = BootId::from_u128(self.boots);
        }
        match c % 6 {
            0 => drop(inventory.devices.pop()),
            1 => inventory.devices.clear(),
            2 => inventory.devices.reverse(),
            3 => {
                inventory.devices.iter_mut().for_each(|device| device.healthy = d.is_multiple_of(2))
            }
            4 => inventory.devices.iter_mut().for_each(|device| device.model = "a100".into()),
            _ => {
                let more = support::inventory("more", 1, &["h100"; 4], 1).devices;
                let new = more.into_iter().filter(|new| !inventory.devices.contains(new));
                let new: Vec<_> = new.collect();
                inventory.devices.extend(new);
            }
        }
        let command = Command::Node(NodeCommand::Update { node, inventory });
        self.say(Actor::Node(node), command);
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

fn plan_of(a: u8, b: u8) -> JobPlan {
    let mut plan = match a % 8 {
        0 => single(),
        1 => gang(2, 1),
        2 => {
            let mut plan = gang(1, 1);
            plan.shape.groups.push(support::group(1, 1));
            plan
        }
        3 => with_gpus(1),
        _ => array(u32::from(b) + 1),
    };
    plan.sizing = (a % 8 < 3 && b > 128).then(|| {
        let (group, spares) = (b % 16 / 14, u32::from(b % 3));
        yard_core::job::Sizing { group, spares, regrow_after_ms: wild(b / 2) }
    });
    let group = &mut plan.shape.groups[0];
    if b.is_multiple_of(3) {
        group.disk = Bytes(u64::from(b) * GIB / 2);
    }
    if a % 16 == 3 {
        group.gpus = GpuRequest { count: GpuCount::Part(5_000), ..GpuRequest::NONE };
    }
    plan.shape.exclusive = a % 8 < 2 && b.is_multiple_of(5);
    plan.retry.user = u16::from(b % 3);
    plan.retry.infra = 3;
    plan.time_limit_ms = b.is_multiple_of(4).then_some(wild(a).max(1));
    plan.stall_kill_ms = (b % 4 == 1).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy { notice_ms: wild(a), max_grace_ms: wild(b) };
    plan.checkpoint = (b % 5 == 2).then_some(policy);
    plan.isolation.class = match b % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    plan
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn nothing_in_the_log_ends_the_control_plane(
        level in prop_oneof![3 => 0..=FEATURE_LEVEL_MAX.0, 1 => Just(FEATURE_LEVEL_MAX.0)],
        ops in vec((any::<u8>(), any::<[u8; 6]>()), 1..200),
    ) {
        let mut world = World::new(FeatureLevel(level));
        for op in &ops {
            world.step(op);
        }
    }
}

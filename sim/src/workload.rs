//! The workload: jobs of every kind that clients ask for, and changes of them.

use crate::clock::{MS, SECOND};
use crate::ground_truth::Behaviour;
use crate::kept::inputs_of;
use crate::rng::Rng;
use yard_common::Bytes;
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::{JobId, PrincipalId, QueueId, TaskRange, TokenId, WorkspaceId};
use yard_core::command::capability::{LAUNCH, SAVE};
use yard_core::command::{
    Access, Adjust, Command, DrainPlan, Interaction, JobCommand, NodeCommand, Scope, Submit,
};
use yard_core::job::{
    Array, CheckpointPolicy, Decides, Dependencies, Group, Isolation, IsolationClass, JobPlan,
    NodeSelector, RequestedAmount, Shape, Sizing,
};
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::retry::RetryPolicy;

/// Below what clients draw, and what they change it to.
const PRIORITY_LEAST: i32 = -6;

/// Draws commands.
#[derive(Debug)]
pub struct Workload {
    rng: Rng,
    /// Shares of the isolation classes in a thousand: strict, tolerant.
    strict: u64,
    tolerant: u64,
    /// Shortest and longest run of a task, of the jobs whose tasks run longest.
    run_ms: (u64, u64),
    /// Tasks of an array at most.
    tasks_max: u64,
}

impl Workload {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Workload {
        let mut rng = Rng::new(seed, 5);
        let strict = rng.pick(&[0, 200, 400, 900]);
        let tolerant = rng.pick(&[0, 30, 60]);
        let run_ms = (20, rng.pick(&[1_500, 4_000, 12_000]));
        Workload { rng, strict, tolerant, run_ms, tasks_max: 24 }
    }

    /// Strict tasks that run longer than a lease.
    #[must_use]
    pub fn about_leases(self) -> Workload {
        Workload { strict: 900, run_ms: (6_000, 15_000), ..self }
    }

    /// Tasks that run for longer than ranks outlive a lost lease, and none that ends with it. Few
    /// of them make one job, as they may have to run one after the other.
    #[must_use]
    pub fn about_growth(self) -> Workload {
        Workload { strict: 0, run_ms: (75_000, 95_000), tasks_max: 4, ..self }
    }

    /// Some tasks run for longer than an outage that outlives every lease.
    #[must_use]
    pub fn with_long_tasks(self) -> Workload {
        Workload { run_ms: (20, 90_000), ..self }
    }

    /// A new job. `known`: jobs that it may wait for, with the lengths of their arrays.
    pub fn submit(
        &mut self,
        nth: u64,
        wall_ms: u64,
        known: &[(JobId, Option<u32>)],
    ) -> (Submit, Behaviour) {
        let mut plan = self.single();
        let kind = self.rng.below(100);
        if kind < 35 {
            let len = self.rng.magnitude(2, self.tasks_max) as u32;
            let failures_max = self.rng.chance(150).then(|| self.rng.below(3) as u32);
            let running_max = self.rng.chance(300).then(|| self.rng.between(1, 4) as u32);
            let tasks = TaskRange { first: self.rng.below(3) as u32, len };
            plan.array = Some(Array { tasks, running_max, failures_max, shown: Vec::new() });
        } else if kind < 60 {
            self.make_gang(&mut plan);
            make_flexible(&mut plan, nth);
        }
        self.ask_gpus(&mut plan);
        if self.rng.chance(250) {
            plan.shape.groups[0].disk = Bytes(self.rng.magnitude(1, 60) << 30);
        }
        self.wait_for(&mut plan, known);
        let need = if nth.is_multiple_of(2) { SAVE } else { LAUNCH };
        plan.shape.place.needs = self.rng.chance(100).then(|| vec![need.into()]);
        if self.rng.chance(60) {
            plan.hold = true;
        }
        if self.rng.chance(60) {
            plan.not_before_wall_ms = Some(wall_ms + self.rng.between(1, 15_000));
        }
        if self.rng.chance(200) {
            plan.time_limit_ms = Some(self.rng.magnitude(800, 20_000));
        }
        if self.rng.chance(200) {
            plan.stall_kill_ms = Some(self.rng.magnitude(200, 5_000));
        }
        plan.locality = inputs_of(nth);
        let policy = CheckpointPolicy { notice_ms: 1_500, max_grace_ms: 4_000 };
        plan.checkpoint = (nth % 4 == 3).then_some(policy);
        plan.priority = self.rng.between(0, 6) as i32 - 3;
        let fails = self.rng.pick(&[0, 0, 50, 400, 1_000]);
        let permille = (fails, self.rng.pick(&[0, 0, 30]), self.rng.pick(&[0, 10, 100]));
        let misspelt = self.rng.chance(50);
        let (shortest, most) = self.run_ms;
        let longest = self.rng.magnitude(200, most).max(shortest);
        let behaviour = Behaviour { run_ms: (shortest, longest), permille, misspelt };
        let queue = QueueId(self.rng.pick(&[0, 0, 0, 1, 2]));
        let experiment = self.rng.chance(200).then(|| format!("exp-{}", self.rng.below(4)));
        let spec = format!("{{\"nth\": {nth}}}").into();
        (Submit { workspace: WorkspaceId(0), queue, experiment, plan, spec }, behaviour)
    }

    /// A job that waits for nothing but machines, and has no right to any of them before others.
    pub fn submit_behind(&mut self, nth: u64) -> (Submit, Behaviour) {
        let mut plan = self.single();
        self.ask_gpus(&mut plan);
        plan.priority = PRIORITY_LEAST;
        let behaviour = Behaviour { run_ms: (1_000, 8_000), permille: (0, 0, 0), misspelt: false };
        let spec = format!("{{\"nth\": {nth}}}").into();
        let submit =
            Submit { workspace: WorkspaceId(0), queue: QueueId(0), experiment: None, plan, spec };
        (submit, behaviour)
    }

    fn single(&mut self) -> JobPlan {
        let roll = self.rng.below(1_000);
        let class = if roll < self.strict {
            IsolationClass::Strict
        } else if roll < self.strict + self.tolerant {
            IsolationClass::Tolerant
        } else {
            IsolationClass::Fenced
        };
        let retry = RetryPolicy {
            infra: self.rng.pick(&[20, 20, 5, 2]),
            user: self.rng.pick(&[0, 0, 1, 2]),
            preempted: None,
            backoff_min_ms: 500,
            backoff_max_ms: 4_000,
            rules: Vec::new(),
            healthy_ms: None,
        };
        let cpus = self.rng.between(1, 3);
        JobPlan {
            name: "job".into(),
            shape: Shape {
                pool: None,
                exclusive: false,
                groups: vec![group("main", 1, cpus)],
                place: NodeSelector::default(),
            },
            priority: 0,
            time_limit_ms: None,
            not_before_wall_ms: None,
            after: Dependencies::default(),
            hold: false,
            preemptible: None,
            retry,
            grace_ms: self.rng.pick(&[0, 1_000, 3_000]),
            prepare_ms: 30_000,
            isolation: Isolation { class, lease_ms: roll.is_multiple_of(12).then_some(6_000) },
            decides: Decides::EveryRank,
            array: None,
            any_of: Vec::new(),
            chosen: None,
            stall_kill_ms: None,
            needs: None,
            code: None,
            locality: None,
            checkpoint: None,
            search: None,
            batch_size: None,
            notify: None,
            sizing: None,
        }
    }

    fn make_gang(&mut self, plan: &mut JobPlan) {
        let cpus = self.rng.between(1, 4);
        let nodes = self.rng.between(2, 4) as u32;
        plan.shape.groups = vec![group("main", nodes, cpus)];
        if self.rng.chance(300) {
            plan.shape.groups.push(group("side", 1, 1));
            plan.decides = self.rng.pick(&[Decides::EveryRank, Decides::FirstRank]);
        }
        plan.shape.exclusive = plan.shape.groups.len() == 1 && self.rng.chance(150);
    }

    fn ask_gpus(&mut self, plan: &mut JobPlan) {
        let count = match self.rng.below(100) {
            0..35 => GpuCount::None,
            35..75 => GpuCount::Whole(self.rng.between(1, 3) as u16),
            _ => GpuCount::Part(self.rng.pick(&[2_500, 5_000, 7_000])),
        };
        let models = if self.rng.chance(200) { vec!["h100".to_string()] } else { Vec::new() };
        if count != GpuCount::None {
            let groups = plan.shape.groups.len() as u64;
            let at = self.rng.below(groups) as usize;
            plan.shape.groups[at].gpus = GpuRequest { count, models, memory_min: Bytes(0) };
        }
    }

    fn wait_for(&mut self, plan: &mut JobPlan, known: &[(JobId, Option<u32>)]) {
        if known.is_empty() || !self.rng.chance(180) {
            return;
        }
        let from = known.len().saturating_sub(12) as u64;
        let (job, len) = known[self.rng.between(from, known.len() as u64 - 1) as usize];
        match self.rng.below(4) {
            0 => plan.after.ok.push(job),
            1 => plan.after.any.push(job),
            2 => plan.after.failed.push(job),
            _ => {
                // Index by index; arrays begin at 0 to 2, so some are refused.
                if let (Some(array), Some(len)) = (&mut plan.array, len) {
                    array.tasks.len = len;
                    plan.after.each.push(job);
                }
            }
        }
    }

    /// A change of a job.
    pub fn change(
        &mut self,
        job: JobId,
        len: Option<u32>,
        again: (Submit, Behaviour),
    ) -> JobCommand {
        let reason = String::from("because");
        let range = len.filter(|_| self.rng.chance(500)).map(|len| {
            let first = self.rng.below(u64::from(len)) as u32;
            TaskRange { first, len: 1 + self.rng.below(u64::from(len - first)) as u32 }
        });
        match self.rng.below(100) {
            0..25 => JobCommand::Cancel { job, tasks: range, reason },
            25..35 => JobCommand::Requeue { job, tasks: range },
            35..47 => JobCommand::Hold { job, reason },
            47..59 => JobCommand::Release(job),
            59..65 => JobCommand::Suspend { job, reason },
            65..73 => JobCommand::Resume(job),
            73..78 => JobCommand::Replace { job, revision: 0, new: Box::new(again.0) },
            78..80 => JobCommand::Interact { job, task: 0, interaction: Interaction::Checkpoint },
            _ => JobCommand::Adjust { job, change: self.adjust(len.is_some()) },
        }
    }

    fn adjust(&mut self, array: bool) -> Adjust {
        Adjust {
            priority: self.rng.chance(500).then(|| self.rng.between(0, 10) as i32 - 5),
            time_limit_ms: self.rng.chance(300).then(|| self.rng.magnitude(500, 30_000)),
            running_max: (array && self.rng.chance(700)).then(|| self.rng.below(4) as u32),
        }
    }

    /// What an operator does to a node.
    pub fn operate(&mut self, node: yard_common::id::NodeId, cordoned: bool) -> Command {
        let reason = String::from("disk");
        let deadline_ms = self.rng.pick(&[None, Some(500), Some(8_000)]);
        let in_ms = self.rng.pick(&[0, 0, 4_000]);
        // Of four, so that what needs most of them finds enough.
        let gpu = format!("GPU-n{node}-0");
        Command::Node(match self.rng.below(20) {
            // No machine is said to be gone: these live on, and that would be a lie.
            15 | 16 => {
                let kinds = [NoticeKind::Down, NoticeKind::Down, NoticeKind::AtRisk];
                let kind = self.rng.pick(&kinds);
                let in_ms = in_ms + 6_000;
                let plan = NoticePlan { kind, name: reason, in_ms, lead_ms: 6_000 };
                NodeCommand::Notice { node, plan: Some(plan) }
            }
            17..20 => NodeCommand::Notice { node, plan: None },
            0..3 => NodeCommand::Drain { node, plan: DrainPlan { in_ms, deadline_ms, reason } },
            3..9 if !cordoned => NodeCommand::Undrain(node),
            3..9 => NodeCommand::Check(node),
            9 => NodeCommand::Back(node),
            13 => NodeCommand::DrainGpu { node, gpu, reason },
            14 => NodeCommand::UndrainGpu { node, gpu },
            10 => NodeCommand::GoesDown { node, for_ms: self.rng.pick(&[500, 9_000]) },
            _ => NodeCommand::Maintenance { node, for_ms: self.rng.pick(&[0, 2_000, 6_000]) },
        })
    }

    /// What an admin does about those who ask for jobs.
    pub fn administer(&mut self, nth: u64) -> Command {
        let user = PrincipalId(self.rng.between(1, 2) as u32);
        let token = TokenId::from_u128(1_000 + u128::from(nth));
        let secret_sha256 = [7; 32];
        let scope = Scope::Login(user);
        let life_ms = self.rng.magnitude(500, 60_000);
        Command::Access(match self.rng.below(8) {
            0..3 => Access::AddToken { token, secret_sha256, scope, life_ms },
            3..5 => Access::RevokeUser(user),
            5 => Access::DisableUser { user, disabled: true },
            _ => Access::DisableUser { user, disabled: false },
        })
    }

    /// Time between two wishes of a client.
    pub fn pause_us(&mut self) -> u64 {
        self.rng.magnitude(20, 600) * MS
    }

    /// How long a client waits for an answer.
    pub fn patience_us(&mut self) -> u64 {
        self.rng.between(SECOND / 2, 2 * SECOND)
    }

    /// A number below `end`, for choices of clients.
    pub fn choose(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }
}

/// A group of so many nodes with so many CPUs each.
/// Some gangs have a spare among their nodes, some may grow, and some both.
fn make_flexible(plan: &mut JobPlan, nth: u64) {
    let (spares, growth) = match nth % 6 {
        2 => (1, 0),
        3 | 4 => (0, 2),
        5 => (1, 1),
        _ => return,
    };
    plan.shape.groups[0].nodes_max += growth;
    let regrow_after_ms = [0, 1_000, 4_000][(nth / 6 % 3) as usize];
    plan.sizing = Some(Sizing { group: 0, spares, regrow_after_ms });
}

pub(crate) fn group(name: &str, nodes: u32, cpus: u64) -> Group {
    Group {
        name: name.into(),
        nodes_min: nodes,
        nodes_max: nodes,
        ranks_per_node: 1,
        cpus: RequestedAmount::Exactly(cpus * 1_000),
        memory: RequestedAmount::Exactly(1 << 30),
        disk: Bytes(0),
        gpus: GpuRequest::NONE,
    }
}

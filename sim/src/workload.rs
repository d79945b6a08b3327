//! The workload: the random jobs, job changes and operator commands that clients send.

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

/// Lower than any priority that other jobs are submitted with or adjusted to.
const PRIORITY_LEAST: i32 = -6;

/// A generator of random commands.
#[derive(Debug)]
pub struct Workload {
    rng: Rng,
    /// The probabilities that a job's isolation is `strict` or `tolerant`. Other jobs are `fenced`.
    strict: u64,
    tolerant: u64,
    /// The shortest and the longest run time of any task. Each job draws its own maximum.
    run_ms: (u64, u64),
    tasks_max: u64,
}

impl Workload {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Workload {
        let mut rng = Rng::new(seed, 5);
        let strict_permille = rng.pick(&[0, 200, 400, 900]);
        let tolerant_permille = rng.pick(&[0, 30, 60]);
        let run_range_ms = (20, rng.pick(&[1_500, 4_000, 12_000]));
        Workload {
            rng,
            strict: strict_permille,
            tolerant: tolerant_permille,
            run_ms: run_range_ms,
            tasks_max: 24,
        }
    }

    /// For runs that stress leases: mostly `strict` tasks, which run longer than a lease.
    #[must_use]
    pub fn about_leases(self) -> Workload {
        Workload { strict: 900, run_ms: (6_000, 15_000), ..self }
    }

    /// For runs in which the cluster grows: tasks run longer than the fence time, and none is
    /// `strict`. Arrays are short, since their tasks may have to run one after another.
    #[must_use]
    pub fn about_growth(self) -> Workload {
        Workload { strict: 0, run_ms: (75_000, 95_000), tasks_max: 4, ..self }
    }

    /// For runs with long outages: some tasks run long enough for every lease to expire meanwhile.
    #[must_use]
    pub fn with_long_tasks(self) -> Workload {
        Workload { run_ms: (20, 90_000), ..self }
    }

    /// A random job, and how its tasks behave. The job may depend on one of `known_jobs`, which
    /// lists job ids with the lengths of their arrays. `request_number` varies the job without
    /// random draws.
    pub fn submit(
        &mut self,
        request_number: u64,
        now_wall_ms: u64,
        known_jobs: &[(JobId, Option<u32>)],
    ) -> (Submit, Behaviour) {
        let mut compiled = self.single();
        let kind_percentile = self.rng.below(100);
        if kind_percentile < 35 {
            let len = self.rng.magnitude(2, self.tasks_max) as u32;
            let failures_max = self.rng.chance(150).then(|| self.rng.below(3) as u32);
            let running_max = self.rng.chance(300).then(|| self.rng.between(1, 4) as u32);
            let tasks = TaskRange { first: self.rng.below(3) as u32, len };
            compiled.array = Some(Array { tasks, running_max, failures_max, shown: Vec::new() });
        } else if kind_percentile < 60 {
            self.make_gang(&mut compiled);
            make_flexible(&mut compiled, request_number);
        }
        self.ask_gpus(&mut compiled);
        if self.rng.chance(250) {
            compiled.shape.groups[0].disk = Bytes(self.rng.magnitude(1, 60) << 30);
        }
        self.wait_for(&mut compiled, known_jobs);
        let capability = if request_number.is_multiple_of(2) { SAVE } else { LAUNCH };
        compiled.shape.place.needs = self.rng.chance(100).then(|| vec![capability.into()]);
        if self.rng.chance(60) {
            compiled.hold = true;
        }
        if self.rng.chance(60) {
            compiled.not_before_wall_ms = Some(now_wall_ms + self.rng.between(1, 15_000));
        }
        if self.rng.chance(200) {
            compiled.time_limit_ms = Some(self.rng.magnitude(800, 20_000));
        }
        if self.rng.chance(200) {
            compiled.stall_kill_ms = Some(self.rng.magnitude(200, 5_000));
        }
        compiled.locality = inputs_of(request_number);
        let checkpoint_policy = CheckpointPolicy { notice_ms: 1_500, max_grace_ms: 4_000 };
        compiled.checkpoint = (request_number % 4 == 3).then_some(checkpoint_policy);
        compiled.priority = self.rng.between(0, 6) as i32 - 3;
        let exit_code_permille = self.rng.pick(&[0, 0, 50, 400, 1_000]);
        let out_of_memory_permille = self.rng.pick(&[0, 0, 30]);
        let prepare_failure_permille = self.rng.pick(&[0, 10, 100]);
        let permille = (exit_code_permille, out_of_memory_permille, prepare_failure_permille);
        let is_program_missing = self.rng.chance(50);
        let (run_min_ms, workload_max_ms) = self.run_ms;
        let run_max_ms = self.rng.magnitude(200, workload_max_ms).max(run_min_ms);
        let behavior =
            Behaviour { run_ms: (run_min_ms, run_max_ms), permille, misspelt: is_program_missing };
        let queue = QueueId(self.rng.pick(&[0, 0, 0, 1, 2]));
        let experiment = self.rng.chance(200).then(|| format!("exp-{}", self.rng.below(4)));
        let spec = format!("{{\"nth\": {request_number}}}").into();
        (Submit { workspace: WorkspaceId(0), queue, experiment, plan: compiled, spec }, behavior)
    }

    /// A single-task job with the lowest priority. It has no dependencies, and does not fail.
    pub fn submit_behind(&mut self, request_number: u64) -> (Submit, Behaviour) {
        let mut compiled = self.single();
        self.ask_gpus(&mut compiled);
        compiled.priority = PRIORITY_LEAST;
        let behavior = Behaviour { run_ms: (1_000, 8_000), permille: (0, 0, 0), misspelt: false };
        let spec = format!("{{\"nth\": {request_number}}}").into();
        let submission = Submit {
            workspace: WorkspaceId(0),
            queue: QueueId(0),
            experiment: None,
            plan: compiled,
            spec,
        };
        (submission, behavior)
    }

    fn single(&mut self) -> JobPlan {
        let isolation_draw = self.rng.below(1_000);
        let isolation_class = if isolation_draw < self.strict {
            IsolationClass::Strict
        } else if isolation_draw < self.strict + self.tolerant {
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
            isolation: Isolation {
                class: isolation_class,
                lease_ms: isolation_draw.is_multiple_of(12).then_some(6_000),
            },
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

    fn make_gang(&mut self, compiled: &mut JobPlan) {
        let cpus_per_node = self.rng.between(1, 4);
        let node_count = self.rng.between(2, 4) as u32;
        compiled.shape.groups = vec![group("main", node_count, cpus_per_node)];
        if self.rng.chance(300) {
            compiled.shape.groups.push(group("side", 1, 1));
            compiled.decides = self.rng.pick(&[Decides::EveryRank, Decides::FirstRank]);
        }
        compiled.shape.exclusive = compiled.shape.groups.len() == 1 && self.rng.chance(150);
    }

    fn ask_gpus(&mut self, compiled: &mut JobPlan) {
        let count = match self.rng.below(100) {
            0..35 => GpuCount::None,
            35..75 => GpuCount::Whole(self.rng.between(1, 3) as u16),
            _ => GpuCount::Part(self.rng.pick(&[2_500, 5_000, 7_000])),
        };
        let models = if self.rng.chance(200) { vec!["h100".to_string()] } else { Vec::new() };
        if count != GpuCount::None {
            let group_count = compiled.shape.groups.len() as u64;
            let group_index = self.rng.below(group_count) as usize;
            compiled.shape.groups[group_index].gpus =
                GpuRequest { count, models, memory_min: Bytes(0) };
        }
    }

    /// Sometimes makes the job depend on one of the last 12 known jobs.
    fn wait_for(&mut self, compiled: &mut JobPlan, known_jobs: &[(JobId, Option<u32>)]) {
        if known_jobs.is_empty() || !self.rng.chance(180) {
            return;
        }
        let first_recent_index = known_jobs.len().saturating_sub(12) as u64;
        let (job, array_len) =
            known_jobs[self.rng.between(first_recent_index, known_jobs.len() as u64 - 1) as usize];
        match self.rng.below(4) {
            0 => compiled.after.ok.push(job),
            1 => compiled.after.any.push(job),
            2 => compiled.after.failed.push(job),
            _ => {
                // A per-index dependency. Arrays start at index 0 to 2, so the indexes may differ,
                // and then the submission is refused.
                if let (Some(array), Some(array_len)) = (&mut compiled.array, array_len) {
                    array.tasks.len = array_len;
                    compiled.after.each.push(job);
                }
            }
        }
    }

    /// A random command for an existing job. `replacement` is used if the command replaces the job.
    pub fn change(
        &mut self,
        job: JobId,
        array_len: Option<u32>,
        (replacement, _): (Submit, Behaviour),
    ) -> JobCommand {
        let reason = String::from("because");
        let tasks = array_len.filter(|_| self.rng.chance(500)).map(|array_len| {
            let first = self.rng.below(u64::from(array_len)) as u32;
            TaskRange { first, len: 1 + self.rng.below(u64::from(array_len - first)) as u32 }
        });
        match self.rng.below(100) {
            0..25 => JobCommand::Cancel { job, tasks, reason },
            25..35 => JobCommand::Requeue { job, tasks },
            35..47 => JobCommand::Hold { job, reason },
            47..59 => JobCommand::Release(job),
            59..65 => JobCommand::Suspend { job, reason },
            65..73 => JobCommand::Resume(job),
            73..78 => JobCommand::Replace { job, revision: 0, new: Box::new(replacement) },
            78..80 => JobCommand::Interact { job, task: 0, interaction: Interaction::Checkpoint },
            _ => JobCommand::Adjust { job, change: self.adjust(array_len.is_some()) },
        }
    }

    fn adjust(&mut self, is_array: bool) -> Adjust {
        Adjust {
            priority: self.rng.chance(500).then(|| self.rng.between(0, 10) as i32 - 5),
            time_limit_ms: self.rng.chance(300).then(|| self.rng.magnitude(500, 30_000)),
            running_max: (is_array && self.rng.chance(700)).then(|| self.rng.below(4) as u32),
        }
    }

    /// A random command for a node: a drain, a notice, maintenance or a health check.
    pub fn operate(&mut self, node: yard_common::id::NodeId, is_cordoned: bool) -> Command {
        let reason = String::from("disk");
        let deadline_ms = self.rng.pick(&[None, Some(500), Some(8_000)]);
        let in_ms = self.rng.pick(&[0, 0, 4_000]);
        // Only the first of a node's four GPUs is drained, so that jobs that need three still fit.
        let gpu = format!("GPU-n{node}-0");
        Command::Node(match self.rng.below(20) {
            // Never `NoticeKind::Gone`: these machines keep running, so that notice would be false.
            15 | 16 => {
                let kinds = [NoticeKind::Down, NoticeKind::Down, NoticeKind::AtRisk];
                let kind = self.rng.pick(&kinds);
                let in_ms = in_ms + 6_000;
                let notice = NoticePlan { kind, name: reason, in_ms, lead_ms: 6_000 };
                NodeCommand::Notice { node, plan: Some(notice) }
            }
            17..20 => NodeCommand::Notice { node, plan: None },
            0..3 => NodeCommand::Drain { node, plan: DrainPlan { in_ms, deadline_ms, reason } },
            3..9 if !is_cordoned => NodeCommand::Undrain(node),
            3..9 => NodeCommand::Check(node),
            9 => NodeCommand::Back(node),
            13 => NodeCommand::DrainGpu { node, gpu, reason },
            14 => NodeCommand::UndrainGpu { node, gpu },
            10 => NodeCommand::GoesDown { node, for_ms: self.rng.pick(&[500, 9_000]) },
            _ => NodeCommand::Maintenance { node, for_ms: self.rng.pick(&[0, 2_000, 6_000]) },
        })
    }

    /// A random command of an admin: adds a login token, or revokes, disables or enables a user.
    pub fn administer(&mut self, request_number: u64) -> Command {
        let user = PrincipalId(self.rng.between(1, 2) as u32);
        let token = TokenId::from_u128(1_000 + u128::from(request_number));
        let secret_sha256 = [7; 32];
        let scope = Scope::Login(user);
        let lifetime_ms = self.rng.magnitude(500, 60_000);
        Command::Access(match self.rng.below(8) {
            0..3 => Access::AddToken { token, secret_sha256, scope, life_ms: lifetime_ms },
            3..5 => Access::RevokeUser(user),
            5 => Access::DisableUser { user, disabled: true },
            _ => Access::DisableUser { user, disabled: false },
        })
    }

    /// The pause between two requests of a client.
    pub fn pause_us(&mut self) -> u64 {
        self.rng.magnitude(20, 600) * MS
    }

    /// How long a client waits for a reply.
    pub fn patience_us(&mut self) -> u64 {
        self.rng.between(SECOND / 2, 2 * SECOND)
    }

    /// A random number below `end`, for the choices that clients make themselves.
    pub fn choose(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }
}

/// Gives some gangs a spare among their nodes, lets some grow, and does both for some.
fn make_flexible(compiled: &mut JobPlan, request_number: u64) {
    let (spares, extra_nodes) = match request_number % 6 {
        2 => (1, 0),
        3 | 4 => (0, 2),
        5 => (1, 1),
        _ => return,
    };
    compiled.shape.groups[0].nodes_max += extra_nodes;
    let regrow_after_ms = [0, 1_000, 4_000][(request_number / 6 % 3) as usize];
    compiled.sizing = Some(Sizing { group: 0, spares, regrow_after_ms });
}

/// A group of `node_count` nodes, each with one rank and `cpus_per_node` CPUs.
pub(crate) fn group(name: &str, node_count: u32, cpus_per_node: u64) -> Group {
    Group {
        name: name.into(),
        nodes_min: node_count,
        nodes_max: node_count,
        ranks_per_node: 1,
        cpus: RequestedAmount::Exactly(cpus_per_node * 1_000),
        memory: RequestedAmount::Exactly(1 << 30),
        disk: Bytes(0),
        gpus: GpuRequest::NONE,
    }
}

//! The workload: the random jobs, job changes and operator commands that clients send.

use crate::clock::{US_PER_MS, US_PER_SECOND};
use crate::ground_truth::{FailureRates, JobBehavior};
use crate::input_cache::input_locality_keys;
use crate::rng::Rng;
use yard_common::Bytes;
use yard_common::gpu::{GpuQuantity, GpuRequest};
use yard_common::id::{JobId, PrincipalId, QueueId, TaskRange, TokenId, WorkspaceId};
use yard_core::command::capability::{SAVE, SECRETS};
use yard_core::command::{
    AccessCommand, Command, DrainSchedule, Interaction, JobAdjustment, JobCommand, JobSubmission,
    NodeCommand, TokenScope,
};
use yard_core::job::{
    CheckpointPolicy, CompiledJob, GangSizing, Group, IsolationClass, IsolationPolicy,
    RequestedAmount, SuccessRule, TaskArray, TaskShape,
};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::retry::RetryPolicy;

/// Lower than any priority that other jobs get at submission or by an adjustment.
const LOWEST_PRIORITY: i32 = -6;

/// A generator of random commands.
#[derive(Debug)]
pub struct Workload {
    rng: Rng,
    /// The probabilities that a job's isolation is `strict` or `tolerant`. Other jobs are `fenced`.
    strict_permille: u64,
    tolerant_permille: u64,
    /// The shortest and the longest run time of the tasks of [`Workload::draw_submission`]. Each
    /// job has this minimum, and a random maximum that is within this range.
    run_time_range_ms: (u64, u64),
    array_len_max: u64,
}

impl Workload {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Workload {
        let rng_stream = 5;
        let mut rng = Rng::new(seed, rng_stream);
        let strict_permille = rng.pick(&[0, 200, 400, 900]);
        let tolerant_permille = rng.pick(&[0, 30, 60]);
        let run_time_range_ms = (20, rng.pick(&[1_500, 4_000, 12_000]));
        Workload { rng, strict_permille, tolerant_permille, run_time_range_ms, array_len_max: 24 }
    }

    /// For runs that stress leases: mostly `strict` tasks, which run longer than a lease.
    #[must_use]
    pub fn for_lease_stress(self) -> Workload {
        Workload { strict_permille: 900, run_time_range_ms: (6_000, 15_000), ..self }
    }

    /// For runs in which the cluster grows: tasks run longer than the fence time, and none is
    /// `strict`. Arrays are short, since their tasks may have to run one after another.
    #[must_use]
    pub fn for_cluster_growth(self) -> Workload {
        Workload {
            strict_permille: 0,
            run_time_range_ms: (75_000, 95_000),
            array_len_max: 4,
            ..self
        }
    }

    /// For runs with long outages: some tasks run long enough for every lease to expire meanwhile.
    #[must_use]
    pub fn with_long_tasks(self) -> Workload {
        Workload { run_time_range_ms: (20, 90_000), ..self }
    }

    /// A random job, and how its tasks behave. The job may depend on one of `known_jobs`, which
    /// lists job ids with the lengths of their arrays. Some settings are derived from
    /// `request_number` instead of being drawn at random.
    pub fn draw_submission(
        &mut self,
        request_number: u64,
        now_wall_ms: u64,
        known_jobs: &[(JobId, Option<u32>)],
    ) -> (JobSubmission, JobBehavior) {
        let mut compiled = self.draw_single_task_job();
        let job_kind_draw = self.rng.below(100);
        if job_kind_draw < 35 {
            let len = self.rng.log_uniform(2, self.array_len_max) as u32;
            let failures_max = self.rng.chance_permille(150).then(|| self.rng.below(3) as u32);
            let running_max = self.rng.chance_permille(300).then(|| self.rng.between(1, 4) as u32);
            let tasks = TaskRange { first: self.rng.below(3) as u32, len };
            compiled.array =
                Some(TaskArray { tasks, running_max, failures_max, user_indices: Vec::new() });
        } else if job_kind_draw < 60 {
            self.make_gang(&mut compiled);
            add_spares_or_elasticity(&mut compiled, request_number);
        }
        self.maybe_add_gpu_request(&mut compiled);
        if self.rng.chance_permille(250) {
            compiled.shape.groups[0].disk = Bytes(self.rng.log_uniform(1, 60) << 30);
        }
        self.maybe_add_dependency(&mut compiled, known_jobs);
        let capability = if request_number.is_multiple_of(2) { SAVE } else { SECRETS };
        compiled.shape.selector.required_capabilities =
            self.rng.chance_permille(100).then(|| vec![capability.into()]);
        if self.rng.chance_permille(60) {
            compiled.starts_held = true;
        }
        if self.rng.chance_permille(60) {
            compiled.not_before_wall_ms = Some(now_wall_ms + self.rng.between(1, 15_000));
        }
        if self.rng.chance_permille(200) {
            compiled.time_limit_ms = Some(self.rng.log_uniform(800, 20_000));
        }
        if self.rng.chance_permille(200) {
            compiled.stall_timeout_ms = Some(self.rng.log_uniform(200, 5_000));
        }
        compiled.locality = input_locality_keys(request_number);
        let checkpoint_policy = CheckpointPolicy { wait_ms: 1_500, total_wait_ms_max: 4_000 };
        compiled.checkpoint = (request_number % 4 == 3).then_some(checkpoint_policy);
        compiled.priority = self.rng.between(0, 6) as i32 - 3;
        let failure_rates = FailureRates {
            error_permille: self.rng.pick(&[0, 0, 50, 400, 1_000]),
            out_of_memory_permille: self.rng.pick(&[0, 0, 30]),
            prepare_permille: self.rng.pick(&[0, 10, 100]),
        };
        let is_program_missing = self.rng.chance_permille(50);
        let (run_min_ms, run_max_ms) = self.run_time_range_ms;
        let job_run_max_ms = self.rng.log_uniform(200, run_max_ms).max(run_min_ms);
        let behavior = JobBehavior {
            run_time_range_ms: (run_min_ms, job_run_max_ms),
            failure_rates,
            is_program_missing,
        };
        let queue = QueueId(self.rng.pick(&[0, 0, 0, 1, 2]));
        let experiment =
            self.rng.chance_permille(200).then(|| format!("exp-{}", self.rng.below(4)));
        // A placeholder for the job file, which differs for each request.
        let spec = format!("{{\"nth\": {request_number}}}").into();
        (JobSubmission { workspace: WorkspaceId(0), queue, experiment, compiled, spec }, behavior)
    }

    /// A single-task job with the lowest priority. It has no dependencies, and does not fail.
    pub fn draw_lowest_priority_submission(
        &mut self,
        request_number: u64,
    ) -> (JobSubmission, JobBehavior) {
        let mut compiled = self.draw_single_task_job();
        self.maybe_add_gpu_request(&mut compiled);
        compiled.priority = LOWEST_PRIORITY;
        let behavior = JobBehavior {
            run_time_range_ms: (1_000, 8_000),
            failure_rates: FailureRates::ZERO,
            is_program_missing: false,
        };
        let spec = format!("{{\"nth\": {request_number}}}").into();
        let submission = JobSubmission {
            workspace: WorkspaceId(0),
            queue: QueueId(0),
            experiment: None,
            compiled,
            spec,
        };
        (submission, behavior)
    }

    fn draw_single_task_job(&mut self) -> CompiledJob {
        let isolation_draw = self.rng.below(1_000);
        let isolation_class = if isolation_draw < self.strict_permille {
            IsolationClass::Strict
        } else if isolation_draw < self.strict_permille + self.tolerant_permille {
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
            reset_runtime_ms: None,
        };
        let cpus = self.rng.between(1, 3);
        let node_count = 1;
        CompiledJob {
            name: "job".into(),
            shape: TaskShape {
                groups: vec![node_group("main", node_count, cpus)],
                ..TaskShape::default()
            },
            retry,
            grace_ms: self.rng.pick(&[0, 1_000, 3_000]),
            prepare_timeout_ms: 30_000,
            isolation: IsolationPolicy {
                class: isolation_class,
                // About one job in 12 sets its own lease.
                lease_ms: isolation_draw.is_multiple_of(12).then_some(6_000),
            },
            shared_storage_marker: isolation_draw.is_multiple_of(3).then_some(true),
            ..CompiledJob::default()
        }
    }

    fn make_gang(&mut self, compiled: &mut CompiledJob) {
        let cpus_per_node = self.rng.between(1, 4);
        let node_count = self.rng.between(2, 4) as u32;
        compiled.shape.groups = vec![node_group("main", node_count, cpus_per_node)];
        if self.rng.chance_permille(300) {
            compiled
                .shape
                .groups
                .push(node_group("side", /* node_count */ 1, /* cpus_per_node */ 1));
            compiled.success_rule =
                self.rng.pick(&[SuccessRule::EveryRank, SuccessRule::FirstRank]);
        }
        compiled.shape.is_exclusive =
            compiled.shape.groups.len() == 1 && self.rng.chance_permille(150);
    }

    fn maybe_add_gpu_request(&mut self, compiled: &mut CompiledJob) {
        let count = match self.rng.below(100) {
            0..35 => GpuQuantity::None,
            35..75 => GpuQuantity::Whole(self.rng.between(1, 3) as u16),
            _ => GpuQuantity::Part(self.rng.pick(&[2_500, 5_000, 7_000])),
        };
        let models =
            if self.rng.chance_permille(200) { vec!["h100".to_string()] } else { Vec::new() };
        if count != GpuQuantity::None {
            let group_count = compiled.shape.groups.len() as u64;
            let group_index = self.rng.below(group_count) as usize;
            compiled.shape.groups[group_index].gpus =
                GpuRequest { count, models, memory_min: Bytes(0) };
        }
    }

    /// Sometimes makes the job depend on one of the last 12 known jobs.
    fn maybe_add_dependency(
        &mut self,
        compiled: &mut CompiledJob,
        known_jobs: &[(JobId, Option<u32>)],
    ) {
        if known_jobs.is_empty() || !self.rng.chance_permille(180) {
            return;
        }
        let first_recent_index = known_jobs.len().saturating_sub(12) as u64;
        let (job, array_len) =
            known_jobs[self.rng.between(first_recent_index, known_jobs.len() as u64 - 1) as usize];
        match self.rng.below(4) {
            0 => compiled.dependencies.on_success.push(job),
            1 => compiled.dependencies.on_any_outcome.push(job),
            2 => compiled.dependencies.on_failure.push(job),
            _ => {
                // A per-index dependency needs two arrays with the same indexes. Arrays start at
                // index 0, 1 or 2, so the indexes may differ, and the submission is then refused.
                if let (Some(array), Some(array_len)) = (&mut compiled.array, array_len) {
                    array.tasks.len = array_len;
                    compiled.dependencies.per_index.push(job);
                }
            }
        }
    }

    /// A random command for an existing job. `replacement` is used if the command replaces the job;
    /// the behavior that was drawn with it is ignored.
    pub fn draw_job_change(
        &mut self,
        job: JobId,
        array_len: Option<u32>,
        (replacement, _): (JobSubmission, JobBehavior),
    ) -> JobCommand {
        let reason = String::from("because");
        let tasks = array_len.filter(|_| self.rng.chance_permille(500)).map(|array_len| {
            let first = self.rng.below(u64::from(array_len)) as u32;
            TaskRange { first, len: 1 + self.rng.below(u64::from(array_len - first)) as u32 }
        });
        // The width of each range is the weight of its command.
        match self.rng.below(100) {
            0..25 => JobCommand::Cancel { job, tasks, reason },
            25..35 => JobCommand::Requeue { job, tasks },
            35..47 => JobCommand::Hold { job, reason },
            47..59 => JobCommand::Release(job),
            59..65 => JobCommand::Suspend { job, reason },
            65..73 => JobCommand::Resume(job),
            73..78 => JobCommand::Replace { job, revision: 0, replacement: Box::new(replacement) },
            78..80 => JobCommand::Interact { job, task: 0, interaction: Interaction::Checkpoint },
            _ => JobCommand::Adjust { job, adjustment: self.draw_adjustment(array_len.is_some()) },
        }
    }

    fn draw_adjustment(&mut self, is_array: bool) -> JobAdjustment {
        JobAdjustment {
            priority: self.rng.chance_permille(500).then(|| self.rng.between(0, 10) as i32 - 5),
            time_limit_ms: self.rng.chance_permille(300).then(|| self.rng.log_uniform(500, 30_000)),
            running_max: (is_array && self.rng.chance_permille(700))
                .then(|| self.rng.below(4) as u32),
            force_marker: None,
        }
    }

    /// A random command for a node, such as a drain, a notice, maintenance or a health check.
    pub fn draw_node_command(
        &mut self,
        node: yard_common::id::NodeId,
        is_cordoned: bool,
    ) -> Command {
        let reason = String::from("disk");
        let grace_ms = self.rng.pick(&[None, Some(500), Some(8_000)]);
        let delay_ms = self.rng.pick(&[0, 0, 4_000]);
        // Only the first of a node's four GPUs is drained, so that jobs that need three still fit.
        let gpu_uuid = format!("GPU-n{node}-0");
        Command::Node(match self.rng.below(20) {
            // Never `NoticeKind::Gone`: the node's machine keeps running, so that notice would be
            // false.
            15 | 16 => {
                let kinds = [NoticeKind::Down, NoticeKind::Down, NoticeKind::AtRisk];
                let kind = self.rng.pick(&kinds);
                let starts_in_ms = delay_ms + 6_000;
                let notice =
                    NoticeReport { kind, name: reason, starts_in_ms, drain_lead_ms: 6_000 };
                NodeCommand::SetNotice { node, notice: Some(notice) }
            }
            17..20 => NodeCommand::SetNotice { node, notice: None },
            0..3 => {
                NodeCommand::Drain { node, schedule: DrainSchedule { delay_ms, grace_ms, reason } }
            }
            // `Undrain` would also lift a cordon, so a cordoned node gets a health check instead.
            3..9 if !is_cordoned => NodeCommand::Undrain(node),
            3..9 => NodeCommand::RequestHealthCheck(node),
            9 => NodeCommand::AgentReconnected(node),
            13 => NodeCommand::DrainGpu { node, gpu_uuid, reason },
            14 => NodeCommand::UndrainGpu { node, gpu_uuid },
            10 => NodeCommand::ShuttingDown { node, duration_ms: self.rng.pick(&[500, 9_000]) },
            _ => {
                NodeCommand::SetMaintenance { node, duration_ms: self.rng.pick(&[0, 2_000, 6_000]) }
            }
        })
    }

    /// A random command of an admin: adds a login token, or revokes, disables or enables a user.
    pub fn draw_access_command(&mut self, request_number: u64) -> Command {
        let user = PrincipalId(self.rng.between(1, 2) as u32);
        let token = TokenId::from_u128(1_000 + u128::from(request_number));
        let secret_sha256 = [7; 32];
        let scope = TokenScope::Login(user);
        let lifetime_ms = self.rng.log_uniform(500, 60_000);
        Command::Access(match self.rng.below(8) {
            0..3 => AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms },
            3..5 => AccessCommand::RevokeUser(user),
            5 => AccessCommand::DisableUser { user, is_disabled: true },
            _ => AccessCommand::DisableUser { user, is_disabled: false },
        })
    }

    /// The pause between two requests of a client.
    pub fn draw_pause_us(&mut self) -> u64 {
        self.rng.log_uniform(20, 600) * US_PER_MS
    }

    /// How long a client waits for a reply.
    pub fn draw_timeout_us(&mut self) -> u64 {
        self.rng.between(US_PER_SECOND / 2, 2 * US_PER_SECOND)
    }

    /// A random number below `end`, for a client's choices outside this generator.
    pub fn draw_below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }
}

/// Depending on `request_number`, makes one of a gang's nodes a spare, lets the gang grow, does
/// both, or does neither. A group's node counts include its spares, so a spare leaves one node
/// fewer for ranks.
fn add_spares_or_elasticity(compiled: &mut CompiledJob, request_number: u64) {
    let (spares, extra_nodes) = match request_number % 6 {
        2 => (1, 0),
        3 | 4 => (0, 2),
        5 => (1, 1),
        _ => return,
    };
    compiled.shape.groups[0].nodes_max += extra_nodes;
    let regrow_after_ms = [0, 1_000, 4_000][(request_number / 6 % 3) as usize];
    compiled.sizing = Some(GangSizing { group_index: 0, spare_count: spares, regrow_after_ms });
}

/// A group of `node_count` nodes, each with one rank and `cpus_per_node` CPUs.
pub(crate) fn node_group(name: &str, node_count: u32, cpus_per_node: u64) -> Group {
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

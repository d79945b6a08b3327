//! The simulated users of a run. They submit jobs with random, often extreme values for the
//! settings that affect scheduling, and send random commands that change those jobs.

use super::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS};
use crate::instant_cluster::{CLUSTER_START_WALL_MS, InstantCluster, Tenant};
use crate::rng::Rng;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{JobId, QueueId, TaskRange, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_core::command::{Actor, Command, JobAdjustment, JobCommand, JobSubmission};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::{
    CheckpointPolicy, CompiledJob, GangSizing, RequestedAmount, TaskArray, TaskShape,
};
use yard_core::state::{Job, State};

const TIME_LIMITS_MS: [u64; 6] =
    [10 * SECOND_MS, MINUTE_MS, 5 * MINUTE_MS, 5 * MINUTE_MS, 20 * MINUTE_MS, 30 * DAY_MS];
const PRIORITIES: [i32; 5] = [-1_000, 0, 0, 0, 100];
/// The user of the modest workspace submits only while it has fewer unfinished jobs than this.
const MODEST_JOBS_MAX: usize = 2;

/// One user in each workspace. The first workspace is *modest*: it has few jobs at a time, so they
/// often fit its guarantee.
pub(super) struct Users {
    tenants: Vec<Tenant>,
    pub(super) job_template: CompiledJob,
    /// The probability that a job has no time limit.
    no_time_limit_permille: u64,
}

impl Users {
    pub(super) fn new(cluster: &mut InstantCluster, rng: &mut Rng) -> Users {
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        Users {
            tenants: (0..3).map(|_| cluster.add_tenant()).collect(),
            job_template: compile(&spec, &CompileContext::EMPTY),
            no_time_limit_permille: rng.pick(&[0, 0, 300]),
        }
    }

    pub(super) fn workspaces(&self) -> impl Iterator<Item = WorkspaceId> {
        self.tenants.iter().map(|(workspace, _)| *workspace)
    }

    pub(super) fn modest_workspace(&self) -> WorkspaceId {
        let (workspace, _) = self.tenants[0];
        workspace
    }

    /// The submission of a given job by the user of the workspace with this index.
    pub(super) fn submit(
        &self,
        index: usize,
        queue: QueueId,
        compiled: CompiledJob,
    ) -> (Actor, Command) {
        let (workspace, user) = self.tenants[index];
        let submission =
            JobSubmission { workspace, queue, experiment: None, compiled, spec: "{}".into() };
        (Actor::User(user), Command::Job(JobCommand::Submit(submission.into())))
    }

    /// A user's submission, or a change to one of their unfinished jobs.
    pub(super) fn draw_command(&self, state: &State, rng: &mut Rng) -> (Actor, Command) {
        let (workspace, user) = rng.pick(&self.tenants);
        let own_jobs: Vec<(JobId, &Job)> = state
            .jobs
            .iter()
            .filter(|(_, job)| job.owner == user && job.finished_at.is_none())
            .collect();
        let may_submit = workspace != self.modest_workspace() || own_jobs.len() < MODEST_JOBS_MAX;
        let submission = self.draw_submission(state, rng, workspace).into();
        let command = if own_jobs.is_empty() || may_submit && rng.chance_permille(500) {
            JobCommand::Submit(submission)
        } else {
            let (id, job) = rng.pick(&own_jobs);
            draw_change(rng, id, job, submission)
        };
        (Actor::User(user), Command::Job(command))
    }

    fn draw_submission(
        &self,
        state: &State,
        rng: &mut Rng,
        workspace: WorkspaceId,
    ) -> JobSubmission {
        let any_queue = QueueId(rng.below(state.queues.len() as u64) as u32);
        let queue = rng.pick(&[QueueId(0), QueueId(0), any_queue]);
        let mut compiled = CompiledJob {
            shape: self.draw_shape(rng),
            priority: rng.pick(&PRIORITIES),
            preemptible: rng.pick(&[None, Some(true), Some(false), Some(false)]),
            time_limit_ms: Some(rng.pick(&TIME_LIMITS_MS))
                .filter(|_| !rng.chance_permille(self.no_time_limit_permille)),
            grace_ms: rng.pick(&[0, 30 * SECOND_MS, 30 * DAY_MS]),
            slow_preparation_marker: rng.chance_permille(200).then_some(true),
            prepare_timeout_ms: rng.pick(&[MINUTE_MS, 30 * DAY_MS]),
            starts_held: rng.chance_permille(50),
            ..self.job_template.clone()
        };
        if rng.chance_permille(300) {
            let wait_ms = rng.pick(&[MINUTE_MS, HOUR_MS]);
            compiled.checkpoint = Some(CheckpointPolicy { wait_ms, total_wait_ms_max: HOUR_MS });
        }
        let retries_after_user_fault = rng.pick(&[0, 1_000]);
        compiled.retry.user = retries_after_user_fault;
        compiled.retry.backoff_min_ms = rng.pick(&[0, 0, 10 * SECOND_MS, HOUR_MS]);
        compiled.retry.backoff_max_ms = compiled.retry.backoff_min_ms;
        if rng.chance_permille(50) {
            compiled.not_before_wall_ms =
                Some(CLUSTER_START_WALL_MS + state.now_ms() + HOUR_MS / 4);
        }
        if rng.chance_permille(50) {
            let dependency = JobId(rng.below(state.jobs.next_id().0 + 1));
            compiled.dependencies.on_any_outcome.push(dependency);
        }
        self.maybe_add_tasks_or_shapes(rng, &mut compiled);
        JobSubmission { workspace, queue, experiment: None, compiled, spec: "{}".into() }
    }

    /// Sometimes makes a job an array, gives it an alternative shape, or makes it elastic.
    fn maybe_add_tasks_or_shapes(&self, rng: &mut Rng, compiled: &mut CompiledJob) {
        match rng.below(20) {
            0..3 => {
                compiled.array = Some(TaskArray {
                    tasks: TaskRange { first: 0, len: rng.pick(&[2, 1_000]) },
                    running_max: rng.pick(&[None, None, Some(1)]),
                    failures_max: None,
                    user_indices: Vec::new(),
                });
            }
            3 => compiled.other_shapes = vec![self.draw_shape(rng)],
            4 if compiled.shape.nodes_min() > 1 => {
                compiled.shape.groups[0].nodes_max += rng.pick(&[0, 4]);
                let spare_count = rng.pick(&[0, 1]);
                compiled.sizing =
                    Some(GangSizing { group_index: 0, spare_count, regrow_after_ms: 0 });
            }
            _ => {}
        }
    }

    fn draw_shape(&self, rng: &mut Rng) -> TaskShape {
        let mut shape = self.job_template.shape.clone();
        shape.is_exclusive = rng.chance_permille(50);
        let group = &mut shape.groups[0];
        group.nodes_min = rng.pick(&[1, 1, 1, 1, 2, 3]);
        group.nodes_max = group.nodes_min;
        group.gpus.count = match rng.below(12) {
            0 => GpuQuantity::None,
            1 if !shape.is_exclusive && group.nodes_min == 1 => GpuQuantity::Part(2_500),
            _ => GpuQuantity::Whole(rng.pick(&[1, 1, 2, 4])),
        };
        match rng.below(12) {
            0 => group.cpus = RequestedAmount::Exactly(30_000),
            1 => group.memory = RequestedAmount::Exactly(240 << 30),
            _ => {}
        }
        shape
    }
}

/// A random command that changes `job`. `replacement` is used only for `JobCommand::Replace`.
fn draw_change(rng: &mut Rng, id: JobId, job: &Job, replacement: Box<JobSubmission>) -> JobCommand {
    let reason = String::new();
    if job.blockers.hold_reason.is_some() && rng.chance_permille(700) {
        return JobCommand::Release(id);
    }
    if job.blockers.suspend_reason.is_some() && rng.chance_permille(700) {
        return JobCommand::Resume(id);
    }
    let adjust = |adjustment| JobCommand::Adjust { job: id, adjustment };
    let unchanged = JobAdjustment::default();
    // The width of each range is the weight of its command.
    match rng.below(20) {
        0..4 => JobCommand::Cancel { job: id, tasks: None, reason },
        4..7 => JobCommand::Requeue { job: id, tasks: None },
        7 => JobCommand::Hold { job: id, reason },
        8 => JobCommand::Suspend { job: id, reason },
        9 => JobCommand::Kill { job: id, tasks: None },
        10 => JobCommand::Replace { job: id, revision: job.revision, replacement },
        11..13 => adjust(JobAdjustment { priority: Some(rng.pick(&PRIORITIES)), ..unchanged }),
        13 => adjust(JobAdjustment { running_max: Some(rng.pick(&[0, 1])), ..unchanged }),
        // A time limit of 0 means none.
        14 => adjust(JobAdjustment { time_limit_ms: Some(0), ..unchanged }),
        _ => adjust(JobAdjustment { time_limit_ms: Some(rng.pick(&TIME_LIMITS_MS)), ..unchanged }),
    }
}

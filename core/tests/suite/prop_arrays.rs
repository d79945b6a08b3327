//! Compares an array job with a reference that has a separate job for each task. Both get the same
//! operations, and each task of the array must have the same status as the task of its separate
//! job.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::id::*;
use yard_common::{ExitCause, capability};
use yard_core::command::*;
use yard_core::job::CompiledJob;
use yard_core::state::{TaskPhase, TaskStatus};

const TASK_COUNT: u32 = 9;
const ALL_TASKS: TaskRange = TaskRange { first: 0, len: TASK_COUNT };

#[derive(Clone, Debug)]
enum Operation {
    /// Runs consecutive queued tasks as a chain, each with its own exit cause.
    Run {
        first_task: u32,
        /// A number for each task, from which `exit_cause_from` derives its exit cause.
        cause_seeds: Vec<u8>,
    },
    Cancel {
        first_task: u32,
        len: u32,
    },
    HoldJobs,
    ReleaseJobs,
    Wait {
        seconds: u16,
    },
}

fn any_operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        5 => (0..TASK_COUNT, vec(0..5u8, 1..5)).prop_map(|(first_task, cause_seeds)| {
            Operation::Run { first_task, cause_seeds }
        }),
        2 => (0..TASK_COUNT, 1..4u32).prop_map(|(first_task, len)| {
            Operation::Cancel { first_task, len }
        }),
        1 => Just(Operation::HoldJobs),
        1 => Just(Operation::ReleaseJobs),
        2 => (0..400u16).prop_map(|seconds| Operation::Wait { seconds }),
    ]
}

fn exit_cause_from(seed: u8) -> ExitCause {
    match seed {
        0 | 1 => ExitCause::Exited(0),
        2 => ExitCause::Exited(7),
        3 => ExitCause::OutOfMemory,
        _ => ExitCause::DiskFull,
    }
}

/// One side of the comparison: a cluster whose tasks are either one array or separate jobs.
struct Side {
    cluster: TestCluster,
    node: NodeId,
    /// The array, on the side that has one.
    array: Option<JobId>,
    /// One job per task, on the side without an array.
    separate_jobs: Vec<JobId>,
}

impl Side {
    /// A cluster with one node, and no jobs yet.
    fn empty() -> Side {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("n", 16, NO_GPUS);
        cluster.set_only_capability(node, capability::SAVE);
        Side { cluster, node, array: None, separate_jobs: Vec::new() }
    }

    fn with_array(compiled_array: &CompiledJob) -> Side {
        let mut side = Side::empty();
        side.array = Some(side.cluster.submit(compiled_array.clone()));
        side
    }

    fn with_separate_jobs(compiled_array: &CompiledJob) -> Side {
        let mut side = Side::empty();
        let compiled_task = CompiledJob { array: None, ..compiled_array.clone() };
        side.separate_jobs =
            (0..TASK_COUNT).map(|_| side.cluster.submit(compiled_task.clone())).collect();
        side
    }

    fn task_status(&self, index: u32) -> TaskStatus {
        let (job, task) = self.locate_task(index);
        *self.cluster.state.jobs[job].tasks.get(task).unwrap()
    }

    /// The job that stands for the array's task `index` on this side, and the index of that task
    /// within the job.
    fn locate_task(&self, index: u32) -> (JobId, u32) {
        match self.array {
            Some(job) => (job, index),
            None => (self.separate_jobs[index as usize], 0),
        }
    }

    /// Runs queued tasks to completion: an array as one chain, separate jobs one after another.
    fn run_tasks(&mut self, first_task: u32, cause_seeds: &[u8]) {
        let task_count = cause_seeds.len() as u32;
        if let Some(job) = self.array {
            let allocation = self.cluster.place(
                job,
                TaskRange { first: first_task, len: task_count },
                &[self.node],
            );
            for seed in cause_seeds {
                // The tasks of a chain start one at a time.
                self.cluster.report_started(self.node, allocation, ONE_TASK);
                self.cluster.report_exited(self.node, allocation, exit_cause_from(*seed));
            }
            self.cluster.report_reaped(self.node, allocation);
            return;
        }
        for (index, seed) in (first_task..).zip(cause_seeds) {
            let job = self.separate_jobs[index as usize];
            let allocation = self.cluster.place(job, TaskRange::one(0), &[self.node]);
            self.cluster.run_to_end(self.node, allocation, exit_cause_from(*seed));
            // A node on which several jobs fail is cordoned. That cannot happen with the array,
            // which is one job, so lift the cordon with an undrain.
            if self.cluster.state.nodes[self.node].is_cordoned {
                let undrain = NodeCommand::Undrain(self.node);
                self.cluster.apply_ok(self.cluster.admin_actor(), Command::Node(undrain));
            }
        }
    }

    /// Applies a command to a range of the array, or to each job in the range. Ignores rejections.
    fn apply_to_tasks(
        &mut self,
        range: TaskRange,
        make_command: impl Fn(JobId, Option<TaskRange>) -> JobCommand,
    ) {
        let admin = self.cluster.admin_actor();
        if let Some(job) = self.array {
            let _ = self.cluster.apply(admin, None, Command::Job(make_command(job, Some(range))));
            return;
        }
        for index in range.indices().filter(|index| *index < TASK_COUNT) {
            let job = self.separate_jobs[index as usize];
            let _ = self.cluster.apply(admin, None, Command::Job(make_command(job, None)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_array_behaves_like_separate_jobs(
        operations in vec(any_operation(), 1..40),
        user_retries in 0..3u16,
        has_outputs: bool,
    ) {
        let mut compiled = array_of(TASK_COUNT);
        compiled.retry.user = user_retries;
        compiled.retry.infra = 2;
        if has_outputs {
            compiled.chained_outputs_marker = Some(true);
            compiled.require_capability(capability::SAVE);
        }
        let mut array_side = Side::with_array(&compiled);
        let mut separate_side = Side::with_separate_jobs(&compiled);
        for operation in operations {
            match operation {
                Operation::Run { first_task, cause_seeds } => {
                    let is_queued = |index: &u32| {
                        *index < TASK_COUNT
                            && array_side.task_status(*index).phase == TaskPhase::Queued
                    };
                    let tasks = (first_task..).take(cause_seeds.len());
                    let queued_count = tasks.take_while(is_queued).count();
                    if queued_count > 0 {
                        array_side.run_tasks(first_task, &cause_seeds[..queued_count]);
                        separate_side.run_tasks(first_task, &cause_seeds[..queued_count]);
                    }
                }
                Operation::Cancel { first_task, len } => {
                    let range = TaskRange::between(first_task, (first_task + len).min(TASK_COUNT));
                    let cancel = |job, tasks| JobCommand::Cancel { job, tasks, reason: "".into() };
                    array_side.apply_to_tasks(range, cancel);
                    separate_side.apply_to_tasks(range, cancel);
                }
                Operation::HoldJobs => {
                    let hold_job = |job, _| JobCommand::Hold { job, reason: "".into() };
                    array_side.apply_to_tasks(ALL_TASKS, hold_job);
                    separate_side.apply_to_tasks(ALL_TASKS, hold_job);
                }
                Operation::ReleaseJobs => {
                    array_side.apply_to_tasks(ALL_TASKS, |job, _| JobCommand::Release(job));
                    separate_side.apply_to_tasks(ALL_TASKS, |job, _| JobCommand::Release(job));
                }
                Operation::Wait { seconds } => {
                    array_side.cluster.advance_time(u64::from(seconds) * 1_000);
                    separate_side.cluster.advance_time(u64::from(seconds) * 1_000);
                }
            }
            for index in 0..TASK_COUNT {
                let array_status = array_side.task_status(index);
                prop_assert_eq!(array_status, separate_side.task_status(index), "task {}", index);
            }
        }
    }
}

//! Compares an array with a reference of one job per task. Both get the same operations, and each
//! task must have the same status as its job.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::JobPlan;
use yard_core::state::{Phase, TaskStatus};

const LEN: u32 = 9;
const ALL_TASKS: TaskRange = TaskRange { first: 0, len: LEN };

#[derive(Clone, Debug)]
enum Op {
    /// Runs consecutive queued tasks as a chain, each with its own exit cause.
    Run {
        first: u32,
        causes: Vec<u8>,
    },
    Cancel {
        first: u32,
        len: u32,
    },
    Hold,
    Release,
    Wait {
        seconds: u16,
    },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        5 => (0..LEN, vec(0..5u8, 1..5)).prop_map(|(first_task, cause_seeds)| {
            Op::Run { first: first_task, causes: cause_seeds }
        }),
        2 => (0..LEN, 1..4u32).prop_map(|(first_task, len)| Op::Cancel { first: first_task, len }),
        1 => Just(Op::Hold),
        1 => Just(Op::Release),
        2 => (0..400u16).prop_map(|seconds| Op::Wait { seconds }),
    ]
}

fn cause(seed: u8) -> ExitCause {
    match seed {
        0 | 1 => ExitCause::Exited(0),
        2 => ExitCause::Exited(7),
        3 => ExitCause::OutOfMemory,
        _ => ExitCause::DiskFull,
    }
}

/// One side of the comparison: a cluster whose tasks are either one array or separate jobs.
struct Side {
    lab: Lab,
    node: NodeId,
    /// The array, on the side that has one.
    array: Option<JobId>,
    /// One job per task, on the other side.
    jobs: Vec<JobId>,
}

impl Side {
    /// A cluster with one node, and no jobs yet.
    fn empty() -> Side {
        let mut cluster = Lab::new();
        let node = cluster.join("n", 16, &[]);
        Side { lab: cluster, node, array: None, jobs: Vec::new() }
    }

    fn with_array(compiled_array: &JobPlan) -> Side {
        let mut side = Side::empty();
        side.array = Some(side.lab.submit(compiled_array.clone()));
        side
    }

    fn with_separate_jobs(compiled_array: &JobPlan) -> Side {
        let mut side = Side::empty();
        let compiled_task = JobPlan { array: None, ..compiled_array.clone() };
        side.jobs = (0..LEN).map(|_| side.lab.submit(compiled_task.clone())).collect();
        side
    }

    fn status(&self, index: u32) -> TaskStatus {
        let (job, task) = self.task(index);
        *self.lab.state.jobs[job].tasks.get(task).unwrap()
    }

    /// The job that stands for task `index` of the array on this side, and the task's index within
    /// it.
    fn task(&self, index: u32) -> (JobId, u32) {
        match self.array {
            Some(job) => (job, index),
            None => (self.jobs[index as usize], 0),
        }
    }

    /// Runs queued tasks to completion: an array as one chain, separate jobs one after another.
    fn run(&mut self, first_task: u32, cause_seeds: &[u8]) {
        let task_count = cause_seeds.len() as u32;
        if let Some(job) = self.array {
            let allocation =
                self.lab.place(job, TaskRange { first: first_task, len: task_count }, &[self.node]);
            for seed in cause_seeds {
                self.lab.start(self.node, allocation, 1);
                self.lab.exit(self.node, allocation, cause(*seed));
            }
            self.lab.reap(self.node, allocation);
            return;
        }
        for (index, seed) in (first_task..).zip(cause_seeds) {
            let job = self.jobs[index as usize];
            let allocation = self.lab.place(job, TaskRange::one(0), &[self.node]);
            self.lab.run_to_end(self.node, allocation, cause(*seed));
            // A node on which several jobs fail is cordoned. That cannot happen with the array,
            // which is one job, so undo it.
            if self.lab.state.nodes[self.node].cordoned {
                let undrain = NodeCommand::Undrain(self.node);
                self.lab.ok(self.lab.user(), Command::Node(undrain));
            }
        }
    }

    /// Applies a command to a range of the array, or to each job in the range. Ignores rejections.
    fn apply_to(
        &mut self,
        range: TaskRange,
        make_command: impl Fn(JobId, Option<TaskRange>) -> JobCommand,
    ) {
        let admin = self.lab.user();
        if let Some(job) = self.array {
            let _ = self.lab.apply(admin, None, Command::Job(make_command(job, Some(range))));
            return;
        }
        for index in range.indices().filter(|index| *index < LEN) {
            let job = self.jobs[index as usize];
            let _ = self.lab.apply(admin, None, Command::Job(make_command(job, None)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
fn an_array_behaves_like_separate_jobs(
        operations in vec(op(), 1..40),
        user_retries in 0..3u16,
    ) {
        let mut compiled = array(LEN);
        compiled.retry.user = user_retries;
        compiled.retry.infra = 2;
        let mut array_side = Side::with_array(&compiled);
        let mut job_side = Side::with_separate_jobs(&compiled);
        for operation in operations {
            match operation {
                Op::Run { first: first_task, causes: cause_seeds } => {
                    let is_queued = |index: &u32| {
                        *index < LEN && array_side.status(*index).phase == Phase::Queued
                    };
                    let tasks = (first_task..).take(cause_seeds.len());
                    let queued_count = tasks.take_while(is_queued).count();
                    if queued_count > 0 {
                        array_side.run(first_task, &cause_seeds[..queued_count]);
                        job_side.run(first_task, &cause_seeds[..queued_count]);
                    }
                }
                Op::Cancel { first: first_task, len } => {
                    let range = TaskRange::between(first_task, (first_task + len).min(LEN));
                    let cancel = |job, tasks| JobCommand::Cancel { job, tasks, reason: "".into() };
                    array_side.apply_to(range, cancel);
                    job_side.apply_to(range, cancel);
                }
                Op::Hold => {
                    let hold = |job, _| JobCommand::Hold { job, reason: "".into() };
                    array_side.apply_to(ALL_TASKS, hold);
                    job_side.apply_to(ALL_TASKS, hold);
                }
                Op::Release => {
                    array_side.apply_to(ALL_TASKS, |job, _| JobCommand::Release(job));
                    job_side.apply_to(ALL_TASKS, |job, _| JobCommand::Release(job));
                }
                Op::Wait { seconds } => {
                    array_side.lab.wait(u64::from(seconds) * 1_000);
                    job_side.lab.wait(u64::from(seconds) * 1_000);
                }
            }
            for index in 0..LEN {
                let array_status = array_side.status(index);
                prop_assert_eq!(array_status, job_side.status(index), "task {}", index);
            }
        }
    }
}

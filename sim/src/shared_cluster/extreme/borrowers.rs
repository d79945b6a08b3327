//! A workload in which borrowers take turns, so that each node always has an attempt that is
//! within its minimum run time. Random users almost never achieve that for long.

use super::users::Users;
use super::{MINUTE_MS, SECOND_MS};
use crate::shared_cluster::oracle::GPUS_PER_NODE;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{QueueId, TaskRange};
use yard_core::command::{Actor, Command};
use yard_core::job::TaskArray;

/// The queue whose jobs are always preemptible.
const SPARE_QUEUE: QueueId = QueueId(1);

/// The submissions, in order. One long job and several arrays of short tasks each take one GPU of
/// every node. The short tasks can backfill until the long job ends. Then the modest workspace
/// reclaims a whole node.
pub(super) fn submissions(users: &Users, node_count: u32) -> Vec<(Actor, Command)> {
    let job = |node_count, gpu_count, time_limit_ms| {
        let mut job = users.job_template.clone();
        let group = &mut job.shape.groups[0];
        (group.nodes_min, group.nodes_max) = (node_count, node_count);
        group.gpus.count = GpuQuantity::Whole(gpu_count);
        job.time_limit_ms = Some(time_limit_ms);
        job.grace_ms = 0;
        job
    };
    let mut short_tasks = job(node_count, 1, 50 * SECOND_MS);
    short_tasks.array = Some(TaskArray {
        tasks: TaskRange { first: 0, len: 1_000 },
        running_max: Some(1),
        failures_max: None,
        user_indices: Vec::new(),
    });
    let [modest, borrower] = [0, 1];
    let mut submissions =
        vec![users.submit(borrower, SPARE_QUEUE, job(node_count, 1, 20 * MINUTE_MS))];
    submissions.extend(
        (1..GPUS_PER_NODE).map(|_| users.submit(borrower, SPARE_QUEUE, short_tasks.clone())),
    );
    submissions.push(users.submit(modest, QueueId(0), job(1, GPUS_PER_NODE as _, MINUTE_MS)));
    submissions
}

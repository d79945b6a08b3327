//! The other users of a shared cluster. During their working hours, they keep one unfinished
//! single-node job for each node that the training job's ranks do not need.

use super::MS_PER_DAY;
use crate::instant_cluster::{InstantCluster, Tenant};
use crate::rng::hash_words;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, QueueId};
use yard_core::job::CompiledJob;

const MS_PER_HOUR: u64 = 3_600_000;
/// The first part of each day, in which jobs are submitted.
const WORKING_HOURS_MS: u64 = 12 * MS_PER_HOUR;
const RUN_TIME_MS_MIN: u64 = 4 * MS_PER_HOUR;
const RUN_TIME_MS_MAX: u64 = 12 * MS_PER_HOUR;

pub(super) struct OtherJobs {
    tenant: Tenant,
    template: CompiledJob,
    unfinished_jobs: BTreeSet<JobId>,
    unfinished_count_max: usize,
    seed: u64,
}

impl OtherJobs {
    pub(super) fn new(
        cluster: &mut InstantCluster,
        unfinished_count_max: usize,
        seed: u64,
    ) -> OtherJobs {
        OtherJobs {
            tenant: cluster.add_tenant(),
            template: super::cluster::compile_job("command: other"),
            unfinished_jobs: BTreeSet::new(),
            unfinished_count_max,
            seed,
        }
    }

    /// During working hours, submits a job for each one that has finished.
    pub(super) fn replenish(&mut self, cluster: &mut InstantCluster) {
        if self.unfinished_count_max == 0 || cluster.now_ms % MS_PER_DAY >= WORKING_HOURS_MS {
            return;
        }
        let jobs = &cluster.state.jobs;
        self.unfinished_jobs.retain(|id| jobs.get(*id).is_some_and(|job| !job.state.is_terminal()));
        while self.unfinished_jobs.len() < self.unfinished_count_max {
            let job = cluster.submit(self.tenant, QueueId(0), self.template.clone());
            self.unfinished_jobs.insert(job);
        }
    }

    /// When the next working hours begin; `None` if there are no other users.
    pub(super) fn next_morning_at_ms(&self, now_ms: u64) -> Option<u64> {
        (self.unfinished_count_max > 0).then(|| (now_ms + 1).next_multiple_of(MS_PER_DAY))
    }

    /// The random run time of an attempt.
    pub(super) fn run_time_ms(&self, allocation: AllocationId) -> u64 {
        let random_bits = hash_words(&[self.seed, allocation.0]);
        RUN_TIME_MS_MIN + random_bits % (RUN_TIME_MS_MAX - RUN_TIME_MS_MIN)
    }
}

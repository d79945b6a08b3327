//! The effective isolation of a job: its default class, and how long its ranks keep running on a
//! partitioned node after the node's last lease renewal.

use super::times::{DRIFT_PPM, LEASE_MS_MIN};
use crate::job::{CompiledJob, IsolationClass, IsolationPolicy};
use crate::limits::{FENCE_MS_DEFAULT, SINGLE_VOTER_FENCE_MS, TOLERANT_ISOLATION_TIMEOUT_MS};
use crate::state::{Node, State};
use yard_common::id::{PoolId, QueueId};

/// The shortest fence time, as a multiple of the longest lease of any pool. When the coordinators
/// are down, a node's ranks get their stop signal near the end of the fence time, unless its
/// arbiters vouch for it first. An arbiter vouches only after its own lease has expired, which
/// takes up to one lease. The other two leases leave time for more than one poll before the stop
/// signal.
const LEASES_PER_FENCE_MIN: u64 = 3;

impl IsolationPolicy {
    /// The amount by which the job's own lease exceeds the pool's lease. The job's kill deadline is
    /// later by that much.
    #[must_use]
    pub fn lease_excess_ms(self, pool_lease_ms: u64) -> u64 {
        self.lease_ms.map_or(0, |lease_ms| lease_ms.saturating_sub(pool_lease_ms))
    }
}

impl State {
    /// How long a pool's `fenced` ranks outlive their node's last lease renewal: the pool's setting
    /// or the default, but at least `LEASES_PER_FENCE_MIN` times the longest lease of any pool. The
    /// default depends on whether the cluster has a single voting coordinator.
    #[must_use]
    pub fn fence_ms(&self, pool: PoolId, has_single_voter: bool) -> u64 {
        self.configured_fence_ms(pool, has_single_voter).max(self.fence_ms_min())
    }

    fn configured_fence_ms(&self, pool: PoolId, has_single_voter: bool) -> u64 {
        let default_fence_ms =
            if has_single_voter { SINGLE_VOTER_FENCE_MS } else { FENCE_MS_DEFAULT };
        self.pools[pool].settings.fence_ms.unwrap_or(default_fence_ms)
    }

    fn fence_ms_min(&self) -> u64 {
        let longest_lease_ms =
            self.pools.iter().map(|(pool, _)| self.lease_ms(pool)).max().unwrap_or(0);
        LEASES_PER_FENCE_MIN * longest_lease_ms
    }

    /// The isolation class of a job that specifies none. It is the class of the job's pool. For a
    /// job that names no pool, it is the class that all pools of its queue have in common, or
    /// `Fenced` if they differ.
    #[must_use]
    pub fn default_isolation(&self, pool: Option<PoolId>, queue: QueueId) -> IsolationClass {
        let class_of =
            |pool: PoolId| self.pools[pool].settings.isolation.unwrap_or(IsolationClass::Fenced);
        let mut classes = self.eligible_pools(pool, queue).map(class_of);
        let common_class =
            classes.next().filter(|first_class| classes.all(|class| class == *first_class));
        common_class.unwrap_or(IsolationClass::Fenced)
    }

    /// The longest time that a job's ranks keep running on a node that is partitioned from all
    /// others, over all pools that the job may use.
    #[must_use]
    pub fn partition_survival_ms(&self, compiled: &CompiledJob, queue: QueueId) -> u64 {
        let has_single_voter = self.membership.has_single_voter();
        let fence_ms_min = self.fence_ms_min();
        let survival_ms = |pool: PoolId| {
            let lease_ms = self.lease_ms(pool);
            let class_survival_ms = match compiled.isolation.class {
                IsolationClass::Strict => lease_ms,
                IsolationClass::Fenced => {
                    self.configured_fence_ms(pool, has_single_voter).max(fence_ms_min)
                }
                IsolationClass::Tolerant => TOLERANT_ISOLATION_TIMEOUT_MS,
            };
            class_survival_ms.saturating_add(compiled.isolation.lease_excess_ms(lease_ms))
        };
        self.eligible_pools(compiled.shape.pool, queue).map(survival_ms).max().unwrap_or(0)
    }

    /// The isolation policy of each job that has an allocation on a node.
    pub(super) fn isolations_on(&self, node: &Node) -> impl Iterator<Item = IsolationPolicy> {
        let jobs =
            node.allocations.iter().map(|(allocation, ())| self.allocations[*allocation].job);
        jobs.map(|job| self.jobs[job].compiled.isolation)
    }

    /// Whether a node has ranks that may keep running for as long as its arbiters vouch for it.
    #[must_use]
    pub fn has_ranks_that_outlive_lease(&self, node: &Node) -> bool {
        self.isolations_on(node).any(|isolation| isolation.class != IsolationClass::Strict)
    }

    /// Whether the eviction limit applies to a node: it has jobs that could outlast a partition,
    /// and no `strict` job, which is killed when the lease expires.
    #[must_use]
    pub fn is_subject_to_eviction_limit(&self, node: &Node) -> bool {
        let is_strict = |isolation: IsolationPolicy| isolation.class == IsolationClass::Strict;
        !node.allocations.is_empty() && !self.isolations_on(node).any(is_strict)
    }

    /// The additional time that the leader waits after a node's lease has expired, because jobs on
    /// the node have longer leases of their own.
    ///
    /// The excess is measured against the shortest lease that any pool can have, since this pool's
    /// lease may have been different when the jobs started. The result includes slack for a fast
    /// clock on the leader and a slow one on the node.
    #[must_use]
    pub fn extra_wait_for_job_leases_ms(&self, node: &Node) -> u64 {
        let excesses_ms =
            self.isolations_on(node).map(|isolation| isolation.lease_excess_ms(LEASE_MS_MIN));
        let excess_ms = excesses_ms.max().unwrap_or(0);
        // Together, the two clocks can differ by slightly more than twice the drift. Round that
        // factor up to 3, as in `LeaseTimes::promise_wait_ms_for`.
        let drift_slack_ms = (excess_ms * 3 * DRIFT_PPM).div_ceil(1_000_000);
        excess_ms + drift_slack_ms
    }

    /// The pools in which a job may run: the one that it names, or else those that its queue
    /// allows.
    fn eligible_pools(&self, pool: Option<PoolId>, queue: QueueId) -> impl Iterator<Item = PoolId> {
        let allowed_pools = self.queues.get(queue).map_or(&[][..], |queue| &queue.settings.pools);
        let is_eligible = move |id: &PoolId| match pool {
            Some(pool) => pool == *id,
            None => allowed_pools.is_empty() || allowed_pools.contains(id),
        };
        self.pools.iter().map(|(id, _)| id).filter(is_eligible)
    }
}

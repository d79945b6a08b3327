//! What the isolation of a job comes to in a cluster: its class where it names none, and how long
//! its ranks outlive the last renewal of a machine that is cut off.

use super::times::{DRIFT_PPM, LEASE_MS_MIN};
use crate::job::{Isolation, IsolationClass, JobPlan};
use crate::limits::{FENCE_ALONE_MS, FENCE_MS, TOLERANCE_MS};
use crate::state::{Node, State};
use yard_common::id::{PoolId, QueueId};

/// A fence is so many of the longest lease of any pool at least: arbiters vouch once their own
/// lease is over, and they are asked more than once before ranks get their stop signal.
const LEASES_PER_FENCE_MIN: u64 = 3;

impl Isolation {
    /// By how much its deadline is later than that of other jobs, under the lease of a pool.
    #[must_use]
    pub fn extra_ms(self, pool_lease_ms: u64) -> u64 {
        self.lease_ms.map_or(0, |lease_ms| lease_ms.saturating_sub(pool_lease_ms))
    }
}

impl State {
    /// How long `fenced` ranks of a pool outlive the last renewal; `alone`: with one coordinator.
    #[must_use]
    pub fn fence_ms(&self, pool: PoolId, alone: bool) -> u64 {
        self.fence_as_set_ms(pool, alone).max(self.fence_least_ms())
    }

    fn fence_as_set_ms(&self, pool: PoolId, alone: bool) -> u64 {
        self.pools[pool].set.fence_ms.unwrap_or(if alone { FENCE_ALONE_MS } else { FENCE_MS })
    }

    fn fence_least_ms(&self) -> u64 {
        LEASES_PER_FENCE_MIN * self.pools.iter().map(|(id, _)| self.lease_ms(id)).max().unwrap_or(0)
    }

    /// The class of a job that names none: that of its pool, or that on which all pools of its
    /// queue agree.
    #[must_use]
    pub fn default_isolation(&self, pool: Option<PoolId>, queue: QueueId) -> IsolationClass {
        let of = |pool: PoolId| self.pools[pool].set.isolation.unwrap_or(IsolationClass::Fenced);
        let mut classes = self.pools_for(pool, queue).map(of);
        let first = classes.next().filter(|first| classes.all(|class| class == *first));
        first.unwrap_or(IsolationClass::Fenced)
    }

    /// How long ranks of a job go on at most once their machine is cut off alone, in whichever
    /// pool it runs.
    #[must_use]
    pub fn cut_off_ms(&self, plan: &JobPlan, queue: QueueId) -> u64 {
        let (alone, least_ms) = (self.membership.is_alone(), self.fence_least_ms());
        let of = |pool: PoolId| {
            let lease_ms = self.lease_ms(pool);
            let of_class = match plan.isolation.class {
                IsolationClass::Strict => lease_ms,
                IsolationClass::Fenced => self.fence_as_set_ms(pool, alone).max(least_ms),
                IsolationClass::Tolerant => TOLERANCE_MS,
            };
            of_class.saturating_add(plan.isolation.extra_ms(lease_ms))
        };
        self.pools_for(plan.shape.pool, queue).map(of).max().unwrap_or(0)
    }

    /// The isolation of each job that holds something on a node.
    pub(super) fn isolations_on(&self, node: &Node) -> impl Iterator<Item = Isolation> {
        let jobs = node.allocations.iter().map(|(id, ())| self.allocations[*id].job);
        jobs.map(|job| self.jobs[job].plan.isolation)
    }

    /// Whether ranks on a node may run on for as long as its arbiters vouch for it.
    #[must_use]
    pub fn outlives_lease(&self, node: &Node) -> bool {
        self.isolations_on(node).any(|isolation| isolation.class != IsolationClass::Strict)
    }

    /// Whether the eviction limit is for a node: it has work that a healed network would find
    /// running, and none that follows its lease.
    #[must_use]
    pub fn is_evicted_slowly(&self, node: &Node) -> bool {
        let is_strict = |isolation: Isolation| isolation.class == IsolationClass::Strict;
        !node.allocations.is_empty() && !self.isolations_on(node).any(is_strict)
    }

    /// How long after the end of its lease a node is waited for, as jobs there have longer ones.
    /// Counted from the shortest lease, since that of its pool may have been another when they
    /// started; and so that a fast clock here outlasts a slow one there.
    #[must_use]
    pub fn patience_ms(&self, node: &Node) -> u64 {
        let extras = self.isolations_on(node).map(|isolation| isolation.extra_ms(LEASE_MS_MIN));
        let extra_ms = extras.max().unwrap_or(0);
        extra_ms + (extra_ms * 3 * DRIFT_PPM).div_ceil(1_000_000)
    }

    /// The pools in which a job may run.
    fn pools_for(&self, pool: Option<PoolId>, queue: QueueId) -> impl Iterator<Item = PoolId> {
        let allowed = self.queues.get(queue).map_or(&[][..], |queue| &queue.set.pools);
        let is_meant = move |id: &PoolId| match pool {
            Some(pool) => pool == *id,
            None => allowed.is_empty() || allowed.contains(id),
        };
        self.pools.iter().map(|(id, _)| id).filter(is_meant)
    }
}

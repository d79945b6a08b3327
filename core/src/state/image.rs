//! Images: the digests that a job's attempts are pinned to, the default image of pools, and
//! registry credentials (docs/adr/0050).

use super::{Allocation, Job, Phase, Secret, SecretName, State};
use crate::limits::IMAGE_PINS_MAX;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, AttemptNumber, NodeId, PoolId, QueueId, WorkspaceId};
use yard_common::image::Digest;

/// The digests to which a job's image reference has resolved. All tasks of an array use the same
/// digest for the same attempt number.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ImagePins {
    /// Each digest with the first attempt that used it, in order; never empty.
    #[n(0)]
    pub runs: Vec<(AttemptNumber, Digest)>,
    /// The last attempt whose digest is pinned.
    #[n(1)]
    pub last: AttemptNumber,
}

impl Job {
    /// The digest of an attempt; `None` if no node has resolved it yet. Once pinned, it does not
    /// change.
    #[must_use]
    pub fn image_of(&self, attempt: AttemptNumber) -> Option<Digest> {
        let pins = self.image.as_deref().filter(|pins| attempt <= pins.last)?;
        let run = pins.runs.iter().rev().find(|(from, _)| *from <= attempt);
        run.or(pins.runs.first()).map(|(_, digest)| *digest)
    }

    /// Pins the digest that a node resolved for an attempt. The first report wins.
    pub(crate) fn pin_image(&mut self, attempt: AttemptNumber, digest: Digest) {
        if self.image_of(attempt).is_some() {
            return;
        }
        let mut runs = self.image.take().map_or(Vec::new(), |pins| pins.runs);
        if runs.last().is_none_or(|(_, last)| *last != digest) {
            runs.push((attempt, digest));
        }
        runs.drain(..runs.len().saturating_sub(IMAGE_PINS_MAX));
        self.image = Some(Box::new(ImagePins { runs, last: attempt }));
    }
}

impl Allocation {
    /// The allocation's attempt. Tasks with an image are never chained, so there is only one.
    #[must_use]
    pub fn attempt(&self) -> Option<AttemptNumber> {
        self.chain.tasks().next().map(|(_, attempt)| attempt)
    }
}

impl SecretName {
    /// The pseudo-workspace of cluster-wide secrets. It contains no job, so no job can refer to
    /// these secrets.
    pub const CLUSTER: WorkspaceId = WorkspaceId(u32::MAX);

    /// The name of the secret with the cluster's credentials for a registry.
    #[must_use]
    pub fn of_registry(host: &str) -> SecretName {
        SecretName { workspace: SecretName::CLUSTER, name: host.into() }
    }
}

impl State {
    /// The image digest of an allocation; `None` if no node has resolved it yet.
    #[must_use]
    pub fn image_of(&self, id: AllocationId) -> Option<Digest> {
        let allocation = self.allocations.get(id)?;
        self.jobs.get(allocation.job)?.image_of(allocation.attempt()?)
    }

    /// The digest of the latest pinned attempt before an allocation's attempt.
    #[must_use]
    pub fn earlier_image_of(&self, id: AllocationId) -> Option<Digest> {
        let allocation = self.allocations.get(id)?;
        let job = self.jobs.get(allocation.job)?;
        let before = allocation.attempt()?.0.checked_sub(1).filter(|before| *before > 0)?;
        job.image_of(AttemptNumber(before).min(job.image.as_ref()?.last))
    }

    /// The node that resolves the image reference for all allocations with the same job and attempt
    /// number as this one: the first node of the first task that is preparing.
    #[must_use]
    pub fn image_resolver(&self, id: AllocationId) -> Option<(AllocationId, NodeId)> {
        let own = self.allocations.get(id)?;
        let mut tasks = self.jobs.get(own.job)?.tasks.iter();
        tasks.find_map(|(_, status)| {
            let Phase::Preparing(id) = status.phase else { return None };
            let first =
                self.allocations.get(id).filter(|other| other.attempt() == own.attempt())?;
            Some((id, first.shares.first()?.node))
        })
    }

    /// The image of a job that names none, if all pools that the job can use have the same default.
    #[must_use]
    pub fn default_image(&self, pool: Option<PoolId>, queue: QueueId) -> Option<&str> {
        let allowed = &self.queues.get(queue)?.set.pools;
        let pools = self.pools.iter().filter(|(id, candidate)| match pool {
            Some(named) => *id == named,
            None if allowed.is_empty() => candidate.nodes > 0 || candidate.set.image.is_some(),
            None => allowed.contains(id),
        });
        let mut images = pools.map(|(_, pool)| pool.set.image.as_deref());
        let first = images.next()??;
        images.all(|image| image == Some(first)).then_some(first)
    }

    /// The registry credentials that operators have set, by host.
    pub fn registry_logins(&self) -> impl Iterator<Item = (&str, &Secret)> {
        let logins = self.secrets.range(SecretName::of_registry("")..);
        logins.map(|(key, secret)| (&*key.name, secret))
    }
}

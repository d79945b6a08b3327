//! Resource usage of running jobs, asked of all their machines at once.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{assignment_ref, name_of, unexpected_reply};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::limits::{SAMPLE_JOBS_MAX, SAMPLE_NODES_MAX, SAMPLES_MAX};
use crate::member::Member;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_convert::TaskIndices;
use yard_core::state::{Allocation, Job, Share, State};
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{AssignmentRef, AssignmentSample, RankSample, SamplesWant, member_data};
use yard_proto::v1;
use yard_proto::v1::sample_service_server::SampleService;

/// How long a machine may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long it may take where its answer adds to another one.
const SOON: Duration = Duration::from_secs(1);
/// Machines that are asked at the same time.
const AT_ONCE: usize = 32;

serve!(SampleService [] {
    latest: v1::LatestSamplesRequest => v1::LatestSamplesResponse = latest_samples;
});

/// What each machine is asked.
#[derive(Default)]
struct NodeRequests {
    nodes: BTreeMap<NodeId, Vec<AssignmentRef>>,
    count: usize,
    /// Whether something was left out.
    more: bool,
}

impl Api {
    async fn latest_samples(
        &self,
        who: &ApiCaller,
        request: v1::LatestSamplesRequest,
    ) -> Result<v1::LatestSamplesResponse, Refusal> {
        if request.job_ids.len() > SAMPLE_JOBS_MAX {
            let problem =
                format!("{} jobs exceed the limit of {SAMPLE_JOBS_MAX}", request.job_ids.len());
            return Err(Refusal::invalid("job_ids", &problem));
        }
        let view = self.view(who, None).await?;
        let named: Result<BTreeSet<JobId>, Refusal> =
            request.job_ids.iter().map(|id| view.job(*id).map(|(id, _)| id)).collect();
        let named = named?;
        let is_meant = |id: JobId, job: &Job| {
            if named.is_empty() {
                view.sees_job(id) && (request.all_users || job.owner == view.user)
            } else {
                named.contains(&id)
            }
        };
        let mut wanted = NodeRequests::default();
        for (id, allocation) in view.state.allocations.iter() {
            let job = view.state.jobs.get(allocation.job);
            if job.is_some_and(|job| is_meant(allocation.job, job)) {
                wanted.add(id, allocation);
            }
        }
        let more = wanted.more;
        let answers = stream::iter(wanted.nodes).map(|(node, assignments)| async move {
            let want = SamplesWant { assignments, ranks: false };
            (node, self.samples_of(node, want, PATIENCE).await)
        });
        let answers: Vec<_> = answers.buffer_unordered(AT_ONCE).collect().await;
        let mut samples = Vec::new();
        let mut missing_nodes = Vec::new();
        for (node, answer) in answers {
            match answer {
                Ok(found) => {
                    samples.extend(found.iter().filter_map(|s| sample_message(&view, node, s)))
                }
                Err(_) => missing_nodes.push(name_of(&view.state, node)),
            }
        }
        samples.sort_by(|a: &v1::Sample, b| {
            (a.job_id, a.task_index, &a.node).cmp(&(b.job_id, b.task_index, &b.node))
        });
        missing_nodes.sort_unstable();
        Ok(v1::LatestSamplesResponse { samples, missing_nodes, more })
    }

    /// For how long each rank of an attempt has been silent, as far as its machines say so soon.
    pub(crate) async fn silent_ranks(
        &self,
        state: &State,
        id: AllocationId,
        allocation: &Allocation,
    ) -> Vec<v1::SilentRank> {
        let mut wanted = NodeRequests::default();
        wanted.add(id, allocation);
        let name = |node| name_of(state, node);
        let answers = stream::iter(wanted.nodes).map(|(node, assignments)| async move {
            let want = SamplesWant { assignments, ranks: true };
            (name(node), self.samples_of(node, want, SOON).await.unwrap_or_default())
        });
        let answers: Vec<_> = answers.buffer_unordered(AT_ONCE).collect().await;
        let mut ranks = Vec::new();
        for (node, samples) in answers {
            for RankSample { rank, silent_ms } in samples.into_iter().flat_map(|one| one.ranks) {
                ranks.push(v1::SilentRank { rank, node: node.clone(), silent_ms });
            }
        }
        // A machine says what it likes.
        ranks.sort_by_key(|one| one.rank);
        ranks.dedup_by_key(|one| one.rank);
        ranks
    }

    /// What one machine has.
    async fn samples_of(
        &self,
        node: NodeId,
        want: SamplesWant,
        patience: Duration,
    ) -> Result<Vec<AssignmentSample>, Refusal> {
        match self.ask_once(node, member_data::What::Samples(want), patience).await? {
            What::Samples(list) => Ok(list.samples),
            _ => Err(unexpected_reply()),
        }
    }
}

/// The highest mean GPU utilization among the nodes of each attempt, in percent. An attempt is left
/// out unless all of its nodes with GPUs report one.
pub(crate) async fn gpu_utilization(
    member: &Arc<Member>,
    state: &State,
    attempts: &[AllocationId],
) -> BTreeMap<AllocationId, u32> {
    let with_gpus = |id: AllocationId| {
        state.allocations[id]
            .shares
            .iter()
            .filter(|it| !it.gpus.devices.is_empty() && !it.is_over())
    };
    let mut wanted: BTreeMap<NodeId, Vec<AssignmentRef>> = BTreeMap::new();
    for id in attempts {
        for share in with_gpus(*id) {
            wanted.entry(share.node).or_default().push(assignment_ref(
                *id,
                state.allocations[*id].job,
                share,
            ));
        }
    }
    let api = &Api(Arc::clone(member));
    let answers = stream::iter(wanted).map(|(node, assignments)| {
        api.samples_of(node, SamplesWant { assignments, ranks: false }, PATIENCE)
    });
    let answers: Vec<_> = answers.buffer_unordered(AT_ONCE).collect().await;
    let mut found: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for sample in answers.into_iter().flatten().flatten() {
        if let Some((of, percent)) = sample.assignment.zip(sample.gpu_busy_percent) {
            found.entry(of.allocation_id).or_default().push(percent);
        }
    }
    let highest = |id: &AllocationId| {
        let all = found.get(&id.0).filter(|all| all.len() == with_gpus(*id).count())?;
        Some((*id, *all.iter().max()?))
    };
    attempts.iter().filter_map(highest).collect()
}

impl NodeRequests {
    fn add(&mut self, id: AllocationId, allocation: &Allocation) {
        for share in allocation.shares.iter().filter(|share| !share.is_over()) {
            let is_known = self.nodes.contains_key(&share.node);
            if self.count >= SAMPLES_MAX || !is_known && self.nodes.len() >= SAMPLE_NODES_MAX {
                self.more = true;
                continue;
            }
            self.count += 1;
            let assignment = assignment_ref(id, allocation.job, share);
            self.nodes.entry(share.node).or_default().push(assignment);
        }
    }
}

/// A sample as people see it; none if its allocation is gone by now, or another one's.
fn sample_message(view: &View, node: NodeId, sample: &AssignmentSample) -> Option<v1::Sample> {
    let of = sample.assignment?;
    let allocation = view.state.allocations.get(AllocationId(of.allocation_id))?;
    let has = |share: &&Share| share.node == node && u32::from(share.group) == of.group;
    let share = allocation.shares.iter().find(has)?;
    let job = view.state.jobs.get(allocation.job)?;
    let group = job.plan.shape.groups.get(usize::from(share.group))?;
    let owner = view.state.principals.get(job.owner);
    Some(v1::Sample {
        job_id: allocation.job.0,
        job_name: job.plan.name.to_string(),
        owner: owner.map_or(String::new(), |owner| owner.name.to_string()),
        task_index: TaskIndices::of(&job.plan).shown_one(of.task_index),
        attempt: of.attempt,
        node: name_of(&view.state, node),
        ranks: group.ranks_per_node,
        age_ms: sample.age_ms,
        cpu_milli: sample.cpu_milli,
        granted_cpu_milli: share.amounts.cpu_milli,
        memory_bytes: sample.memory_bytes,
        memory_peak_bytes: sample.memory_peak_bytes,
        granted_memory_bytes: share.amounts.memory_bytes,
        read_bytes_per_s: sample.read_bytes_per_s,
        write_bytes_per_s: sample.write_bytes_per_s,
        log_bytes_per_s: sample.log_bytes_per_s,
        processes: sample.processes,
        silent_ms: sample.silent_ms,
        gpu_busy_percent: sample.gpu_busy_percent,
        gpu_memory_bytes: sample.gpu_memory_bytes,
        gpus: sample.gpus,
        net_bytes_per_s: sample.net_bytes_per_s,
    })
}

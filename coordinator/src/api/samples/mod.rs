//! The gRPC service for the resource usage of running jobs. It queries their nodes concurrently.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::node_display_name;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::assignment_location::assignment_ref;
use crate::limits::{ASSIGNMENTS_PER_REQUEST_MAX, QUERIED_NODES_MAX, SAMPLE_JOBS_MAX};
use crate::usage_samples::{CONCURRENT_REQUESTS_MAX, SAMPLE_TIMEOUT, fetch_samples};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_convert::TaskIndices;
use yard_core::state::{Allocation, Assignment, Job, State};
use yard_proto::internal::{AssignmentRef, AssignmentSample, RankSample, UsageSamplesRequest};
use yard_proto::v1;
use yard_proto::v1::sample_service_server::SampleService;

/// The timeout for per-rank samples. It is short, because they only supplement an explanation.
const RANK_SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

serve!(SampleService [] {
    latest: v1::LatestSamplesRequest => v1::LatestSamplesResponse = latest_samples;
});

/// The assignments to sample, grouped by node.
#[derive(Default)]
struct SampleRequests {
    assignments_by_node: BTreeMap<NodeId, Vec<AssignmentRef>>,
    assignment_count: usize,
    /// Whether assignments were omitted because of a limit.
    is_truncated: bool,
}

impl Api {
    async fn latest_samples(
        &self,
        caller: &ApiCaller,
        request: v1::LatestSamplesRequest,
    ) -> Result<v1::LatestSamplesResponse, Refusal> {
        if request.job_ids.len() > SAMPLE_JOBS_MAX {
            let problem =
                format!("{} jobs exceed the limit of {SAMPLE_JOBS_MAX}", request.job_ids.len());
            return Err(Refusal::invalid("job_ids", &problem));
        }
        let view = self.view(caller, None).await?;
        let requested_jobs: Result<BTreeSet<JobId>, Refusal> =
            request.job_ids.iter().map(|id| view.job(*id).map(|(id, _)| id)).collect();
        let requested_jobs = requested_jobs?;
        let is_selected = |id: JobId, job: &Job| {
            if requested_jobs.is_empty() {
                view.can_see_job(id) && (request.all_users || job.owner == view.user)
            } else {
                requested_jobs.contains(&id)
            }
        };
        let mut requests = SampleRequests::default();
        for (id, allocation) in view.state.allocations.iter() {
            let job = view.state.jobs.get(allocation.job);
            if job.is_some_and(|job| is_selected(allocation.job, job)) {
                requests.add_allocation(id, allocation);
            }
        }
        let is_truncated = requests.is_truncated;
        let answers =
            stream::iter(requests.assignments_by_node).map(|(node, assignments)| async move {
                let query = UsageSamplesRequest { assignments, include_ranks: false };
                (node, fetch_samples(self, node, query, SAMPLE_TIMEOUT).await)
            });
        let answers: Vec<_> = answers.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut samples = Vec::new();
        let mut missing_nodes = Vec::new();
        for (node, answer) in answers {
            match answer {
                Ok(node_samples) => samples.extend(
                    node_samples.iter().filter_map(|sample| sample_message(&view, node, sample)),
                ),
                Err(_) => missing_nodes.push(node_display_name(&view.state, node)),
            }
        }
        samples.sort_by(|a: &v1::Sample, b| {
            (a.job_id, a.task_index, &a.node).cmp(&(b.job_id, b.task_index, &b.node))
        });
        missing_nodes.sort_unstable();
        Ok(v1::LatestSamplesResponse { samples, missing_nodes, more: is_truncated })
    }

    /// How long each rank of an attempt has been stalled. Agents call such a rank *idle*, and the
    /// public API calls it *silent*. Omits the ranks of nodes that do not answer within a short
    /// timeout.
    pub(crate) async fn fetch_rank_stall_times(
        &self,
        state: &State,
        id: AllocationId,
        allocation: &Allocation,
    ) -> Vec<v1::SilentRank> {
        let mut requests = SampleRequests::default();
        requests.add_allocation(id, allocation);
        let node_name = |node| node_display_name(state, node);
        let answers =
            stream::iter(requests.assignments_by_node).map(|(node, assignments)| async move {
                let query = UsageSamplesRequest { assignments, include_ranks: true };
                (
                    node_name(node),
                    fetch_samples(self, node, query, RANK_SAMPLE_TIMEOUT).await.unwrap_or_default(),
                )
            });
        let answers: Vec<_> = answers.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut ranks = Vec::new();
        for (node, samples) in answers {
            for RankSample { rank, idle_ms: silent_ms } in
                samples.into_iter().flat_map(|sample| sample.ranks)
            {
                ranks.push(v1::SilentRank { rank, node: node.clone(), silent_ms });
            }
        }
        // Remove duplicates: the nodes' reports are not trusted, and two may name the same rank.
        ranks.sort_by_key(|entry| entry.rank);
        ranks.dedup_by_key(|entry| entry.rank);
        ranks
    }
}

impl SampleRequests {
    fn add_allocation(&mut self, id: AllocationId, allocation: &Allocation) {
        for assignment in allocation.assignments.iter().filter(|assignment| !assignment.is_over()) {
            let is_new_node = !self.assignments_by_node.contains_key(&assignment.node);
            // The limit for one node's request also serves as the limit on the total over all
            // nodes.
            if self.assignment_count >= ASSIGNMENTS_PER_REQUEST_MAX
                || is_new_node && self.assignments_by_node.len() >= QUERIED_NODES_MAX
            {
                self.is_truncated = true;
                continue;
            }
            self.assignment_count += 1;
            let reference = assignment_ref(id, allocation.job, assignment);
            self.assignments_by_node.entry(assignment.node).or_default().push(reference);
        }
    }
}

/// Converts a sample to its API message. Returns `None` if the allocation no longer exists, or has
/// no such assignment on `node`.
fn sample_message(view: &View, node: NodeId, sample: &AssignmentSample) -> Option<v1::Sample> {
    let reference = sample.assignment?;
    let allocation = view.state.allocations.get(AllocationId(reference.allocation_id))?;
    let is_sampled = |assignment: &&Assignment| {
        assignment.node == node && u32::from(assignment.group_index) == reference.group_index
    };
    let assignment = allocation.assignments.iter().find(is_sampled)?;
    let job = view.state.jobs.get(allocation.job)?;
    let group = job.compiled.shape.groups.get(usize::from(assignment.group_index))?;
    let owner = view.state.principals.get(job.owner);
    Some(v1::Sample {
        job_id: allocation.job.0,
        job_name: job.compiled.name.to_string(),
        owner: owner.map_or(String::new(), |owner| owner.name.to_string()),
        task_index: TaskIndices::for_job(&job.compiled).to_user_index(reference.task_index),
        attempt: reference.attempt,
        node: node_display_name(&view.state, node),
        ranks: group.ranks_per_node,
        age_ms: sample.age_ms,
        cpu_milli: sample.cpu_milli,
        granted_cpu_milli: assignment.amounts.cpu_milli,
        memory_bytes: sample.memory_bytes,
        memory_peak_bytes: sample.memory_peak_bytes,
        granted_memory_bytes: assignment.amounts.memory_bytes,
        read_bytes_per_s: sample.read_bytes_per_s,
        write_bytes_per_s: sample.write_bytes_per_s,
        log_bytes_per_s: sample.log_bytes_per_s,
        processes: sample.process_count,
        silent_ms: sample.idle_ms,
        gpu_busy_percent: sample.gpu_busy_percent,
        gpu_memory_bytes: sample.gpu_memory_bytes,
        gpus: sample.gpu_count,
        net_bytes_per_s: sample.net_bytes_per_s,
    })
}

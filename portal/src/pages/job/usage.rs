//! The time, the GPU-hours and the cost of a job's attempts.
//!
//! The history database records usage by workspace and owner, but not by job. So the page adds up
//! the attempts, and estimates their cost by the database's rule: a job pays for its fraction of a
//! VM's GPUs or, without GPUs, of its CPUs.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::pages::job_frame::JobFrame;
use crate::pages::timeline::assigned_gpu_parts;
use crate::queries;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1;

const HOUR_MS: f64 = 3_600_000.0;
/// The maximum number of attempts that are added up. The page of a whole array reads no attempts if
/// the array has more tasks than this.
pub(super) const ATTEMPTS_MAX: u32 = 1_000;
/// The maximum number of nodes whose price is read. Further nodes are assumed to cost as much as
/// the node whose name sorts first.
const PRICED_NODES_MAX: usize = 8;

/// The attempts of the job or the task that a page shows.
#[derive(Default)]
pub(super) struct PricedAttempts {
    /// Newest first.
    pub(super) attempts: Vec<v1::Attempt>,
    /// Whether some attempts are missing from `attempts`.
    pub(super) is_partial: bool,
    /// For each node whose price was read, that price; `None` if it has none.
    price_by_node: BTreeMap<String, Option<VmPrice>>,
}

#[derive(Clone, Debug)]
struct VmPrice {
    hourly_micros: u64,
    resources: v1::ShapeResources,
}

/// The sums over a [`PricedAttempts`].
#[derive(Debug, Default, PartialEq)]
pub(super) struct Usage {
    /// The cluster time at which the first attempt got its resources. On the page of one task, it
    /// is the time at which that attempt started, if it has.
    pub(super) wait_ended_at_ms: Option<u64>,
    /// The time for which the attempts held resources.
    pub(super) held_ms: u64,
    pub(super) gpu_hours: f64,
    pub(super) cpu_hours: f64,
    /// Whether the sums omit an assignment that has no GPUs, and whose CPUs are unknown. They are
    /// unknown if the job requested no explicit amount, and the node has been removed. For an
    /// assignment with GPUs, unknown CPUs count as 0 and do not set this flag.
    pub(super) has_unknown_cpus: bool,
    /// In millionths of the currency; `None` if no node has a known price.
    pub(super) cost_micros: Option<f64>,
}

impl PricedAttempts {
    pub(super) async fn load(
        viewer: &AuthenticatedUser,
        frame: &JobFrame,
    ) -> Result<PricedAttempts> {
        let job = &frame.job;
        if job.attempt == 0 || frame.is_whole_array() && job.task_count > ATTEMPTS_MAX {
            return Ok(PricedAttempts { is_partial: job.attempt > 0, ..PricedAttempts::default() });
        }
        let request = v1::AttemptsRequest {
            job_id: job.id,
            tasks: frame.task.map(|first| v1::TaskRange { first, len: 1 }),
            page: Some(v1::Page { size: ATTEMPTS_MAX, ..Default::default() }),
        };
        let (response, pools) =
            tokio::join!(viewer.client.attempts(request), queries::pools(viewer));
        let v1::AttemptsResponse { attempts, page } = response?;
        let lacks_first_attempt = attempts.iter().all(|attempt| attempt.attempt > 1);
        let is_partial = !page.unwrap_or_default().next_key.is_empty()
            || lacks_first_attempt && !attempts.is_empty();
        let price_by_node = load_prices(viewer, job, &attempts, &pools.unwrap_or_default()).await;
        Ok(PricedAttempts { attempts, is_partial, price_by_node })
    }

    pub(super) fn usage(&self, frame: &JobFrame) -> Usage {
        let end_at_ms = frame.job.ended.unwrap_or(frame.now()).cluster_ms;
        // The tasks of a chain run one after the other in the same allocation, which counts once.
        let mut allocations: BTreeMap<u64, Vec<&v1::Attempt>> = BTreeMap::new();
        for attempt in &self.attempts {
            allocations.entry(attempt.allocation_id).or_default().push(attempt);
        }
        let mut usage = Usage::default();
        for attempts in allocations.values() {
            let attempt = attempts[0];
            let granted_at_ms = attempt.granted.map(|stamp| stamp.cluster_ms);
            let granted_at_ms = granted_at_ms.or(attempt.granted_cluster_ms);
            // A task of an array may have started long after its allocation was granted.
            let started_at_ms = frame.task.and(attempt.started).map(|stamp| stamp.cluster_ms);
            let Some(since_ms) = started_at_ms.or(granted_at_ms) else { continue };
            let ends = attempts.iter().map(|attempt| attempt.ended.map(|stamp| stamp.cluster_ms));
            let until_ms = ends.map(|ended_at_ms| ended_at_ms.unwrap_or(end_at_ms)).max();
            let held_ms = until_ms.unwrap_or(end_at_ms).saturating_sub(since_ms);
            usage.wait_ended_at_ms =
                Some(usage.wait_ended_at_ms.map_or(since_ms, |first| first.min(since_ms)));
            usage.held_ms += held_ms;
            for assignment in &attempt.shares {
                self.add_assignment(&mut usage, &frame.job, assignment, held_ms as f64 / HOUR_MS);
            }
        }
        usage
    }

    fn add_assignment(
        &self,
        usage: &mut Usage,
        job: &v1::Job,
        assignment: &v1::AttemptShare,
        hours: f64,
    ) {
        let gpus = assigned_gpu_parts(job, assignment) as f64 / f64::from(WHOLE_GPU_PARTS);
        // An assignment has no amounts once its node is removed, which happens soon in a managed
        // pool. The job's request is used instead.
        let group = job.groups.iter().find(|group| group.name == assignment.group);
        let cpu_milli = assignment.amounts.map(|amounts| amounts.cpu_milli);
        let cpu_milli = cpu_milli.or(group.and_then(|group| group.cpu_milli));
        if cpu_milli.is_none() && gpus == 0.0 {
            usage.has_unknown_cpus = true;
            return;
        }
        let cpu_milli = cpu_milli.unwrap_or(0) as f64;
        usage.gpu_hours += gpus * hours;
        usage.cpu_hours += cpu_milli / 1e3 * hours;
        let price = self.price_by_node.get(&assignment.node).or(self.price_by_node.values().next());
        let Some(Some(VmPrice { hourly_micros, resources })) = price else { return };
        let vm_fraction = if gpus > 0.0 {
            gpus / f64::from(resources.gpus.max(1))
        } else {
            cpu_milli / resources.amounts.unwrap_or_default().cpu_milli.max(1) as f64
        };
        *usage.cost_micros.get_or_insert(0.0) +=
            *hourly_micros as f64 * vm_fraction.min(1.0) * hours;
    }
}

async fn load_prices(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    attempts: &[v1::Attempt],
    pools: &[v1::Pool],
) -> BTreeMap<String, Option<VmPrice>> {
    if pools.iter().all(|pool| pool.managed.is_none()) {
        return BTreeMap::new();
    }
    let assignments = attempts.iter().flat_map(|attempt| &attempt.shares);
    let nodes: BTreeSet<&String> = assignments.map(|assignment| &assignment.node).collect();
    let load_price = async |node: &String| {
        let response = viewer.client.call(v1::GetMachineRequest { machine: node.clone() }).await;
        let machine = response.ok().and_then(|response| response.machine);
        (node.clone(), vm_price(machine.as_ref(), job, pools))
    };
    join_all(nodes.into_iter().take(PRICED_NODES_MAX).map(load_price)).await.into_iter().collect()
}

/// The price of a machine. `machine` is `None` once the record of a deleted machine has expired,
/// after a day. The price is then still known if the job's pool has a single shape.
fn vm_price(machine: Option<&v1::Machine>, job: &v1::Job, pools: &[v1::Pool]) -> Option<VmPrice> {
    let pool_name = machine.map_or(&job.pool, |machine| &machine.pool);
    let pool = pools.iter().find(|pool| pool.name == *pool_name)?.managed.as_ref()?;
    let shapes = &pool.settings.as_ref()?.shapes;
    let index = match machine {
        Some(machine) => shapes.iter().position(|shape| shape.name == machine.shape)?,
        None if shapes.len() == 1 => 0,
        None => return None,
    };
    let status = pool.shapes.get(index).cloned().unwrap_or_default();
    Some(VmPrice {
        hourly_micros: machine.map_or(shapes[index].price_micros, |vm| vm.price_micros)?,
        resources: status.measured.or(shapes[index].resources.clone()).or(status.described)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allocation_counts_once_and_pays_for_its_share_of_the_vm() {
        let stamp = |hours: u64| Some(v1::Stamp { cluster_ms: hours * 3_600_000, wall_ms: 0 });
        let gpus = Some(v1::GpuRequest { parts: 20_000, ..Default::default() });
        let groups = vec![v1::Group { gpus, ..Default::default() }];
        let frame = JobFrame {
            job: v1::Job { groups, ..Default::default() },
            details: v1::GetJobResponse { now: stamp(10), ..Default::default() },
            ..Default::default()
        };
        let attempt = |allocation_id, granted, ended| v1::Attempt {
            allocation_id,
            granted,
            ended,
            shares: vec![v1::AttemptShare::default()],
            ..Default::default()
        };
        let resources = v1::ShapeResources { gpus: 8, ..Default::default() };
        let history = PricedAttempts {
            attempts: vec![
                attempt(2, stamp(9), None),
                attempt(1, stamp(1), stamp(3)),
                attempt(1, stamp(1), stamp(2)),
            ],
            is_partial: false,
            price_by_node: [(String::new(), Some(VmPrice { hourly_micros: 40, resources }))].into(),
        };
        let expected = Usage {
            wait_ended_at_ms: Some(3_600_000),
            held_ms: 3 * 3_600_000,
            gpu_hours: 6.0,
            cpu_hours: 0.0,
            has_unknown_cpus: false,
            cost_micros: Some(30.0),
        };
        assert_eq!(history.usage(&frame), expected);
    }

    #[test]
    fn an_assignment_on_a_removed_node_counts_its_requested_cpus() {
        let usage_with = |cpu_milli| {
            let groups = vec![v1::Group { cpu_milli, ..Default::default() }];
            let job = v1::Job { groups, ..Default::default() };
            let mut usage = Usage::default();
            PricedAttempts::default().add_assignment(
                &mut usage,
                &job,
                &v1::AttemptShare::default(),
                3.0,
            );
            usage
        };
        assert_eq!(usage_with(Some(2_000)), Usage { cpu_hours: 6.0, ..Usage::default() });
        assert_eq!(usage_with(None), Usage { has_unknown_cpus: true, ..Usage::default() });
    }
}

//! The GPUs that pools have or can create, and the GPUs that one user holds in each queue.

use super::{Resource, Route, queue_uses_pool};
use std::collections::{BTreeMap, BTreeSet};
use yard_present::view::managed_pool;
use yard_proto::v1;

/// The GPUs of one model in one pool, in whole GPUs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GpuSupply {
    pub(crate) pool: String,
    pub(crate) model: String,
    pub(crate) total: u64,
    /// Healthy and unallocated, on nodes that accept the workspace's jobs now.
    pub(crate) free: u64,
    /// The GPUs of the VMs that the pool may still order.
    pub(crate) orderable: u64,
}

impl GpuSupply {
    pub(crate) fn for_workspace(
        workspace: &str,
        nodes: &[v1::Node],
        pools: &[v1::Pool],
        reservations: &[v1::Reservation],
    ) -> Vec<GpuSupply> {
        let reserved_nodes: BTreeSet<&String> = reservations
            .iter()
            .filter(|reservation| reservation.active && reservation.workspace != workspace)
            .flat_map(|reservation| &reservation.nodes)
            .collect();
        let mut supplies: BTreeMap<[&str; 2], GpuSupply> = BTreeMap::new();
        for node in nodes {
            let accepts_jobs = node.state() == v1::NodeState::Up
                && node.conditions.is_empty()
                && !reserved_nodes.contains(&node.name);
            for gpu in &node.gpus {
                let supply = supplies.entry([&node.pool, &gpu.model]).or_default();
                supply.total += 1;
                supply.free +=
                    u64::from(accepts_jobs && gpu.healthy && !gpu.held_back && gpu.parts_used == 0);
            }
        }
        for pool in pools {
            let Some(managed) = &pool.managed else { continue };
            let vm_count = orderable_vm_count(&pool.name, managed);
            for resources in shape_resources(managed).filter(|resources| resources.gpus > 0) {
                let supply = supplies.entry([&pool.name, &resources.gpu_model]).or_default();
                supply.orderable = supply.orderable.max(vm_count * u64::from(resources.gpus));
            }
        }
        let with_names = |([pool, model], supply): ([&str; 2], GpuSupply)| GpuSupply {
            pool: pool.into(),
            model: model.into(),
            ..supply
        };
        supplies.into_iter().map(with_names).collect()
    }
}

/// The *routes* by which a job can get GPUs: one for each queue and each GPU model of that queue's
/// pools. If `supplies` is empty, each queue gets one route without a model, since the quotas would
/// otherwise appear to allow no GPUs.
pub(crate) fn routes(queues: &[v1::Queue], supplies: &[GpuSupply]) -> Vec<Route> {
    let mut routes = Vec::new();
    for queue in queues {
        let usable = supplies.iter().filter(|supply| queue_uses_pool(queue, &supply.pool));
        let mut models: BTreeSet<&str> = usable.map(|supply| &*supply.model).collect();
        models.extend(supplies.is_empty().then_some(""));
        let to_route = |model: &str| Route { queue: queue.name.clone(), model: model.into() };
        routes.extend(models.into_iter().map(to_route));
    }
    routes
}

/// The resources that one user holds in each queue. The API does not report them, so they are
/// summed from the user's running jobs.
#[derive(Default)]
pub(crate) struct OwnUsage {
    tasks_by_queue: BTreeMap<String, u64>,
    gpu_parts_by_queue_and_model: BTreeMap<[String; 2], u64>,
}

impl OwnUsage {
    /// `nodes` must include their assignments, which the API calls `shares`.
    pub(crate) fn new(own_jobs: &[v1::Job], nodes: &[v1::Node]) -> OwnUsage {
        let mut usage = OwnUsage::default();
        for job in own_jobs {
            *usage.tasks_by_queue.entry(job.queue.clone()).or_default() +=
                u64::from(job.allocations);
        }
        let queue_by_job: BTreeMap<u64, &String> =
            own_jobs.iter().map(|job| (job.id, &job.queue)).collect();
        for node in nodes {
            for assignment in node.shares.iter().chain(&node.spares) {
                let Some(&queue) = queue_by_job.get(&assignment.job_id) else { continue };
                for gpu in node.gpus.iter().filter(|gpu| assignment.gpu_uuids.contains(&gpu.uuid)) {
                    let key = [queue.clone(), gpu.model.clone()];
                    *usage.gpu_parts_by_queue_and_model.entry(key).or_default() +=
                        u64::from(assignment.gpu_parts_each);
                }
            }
        }
        usage
    }

    /// How much of `resource` the user holds in `queue`; `None` for a resource that is not summed
    /// here. GPUs are counted in *parts*: ten-thousandths of a GPU.
    pub(super) fn amount(&self, queue: &str, resource: &Resource) -> Option<u64> {
        let gpu_parts = |wanted_model: Option<&String>| {
            let entries = self.gpu_parts_by_queue_and_model.iter().filter(|([name, model], _)| {
                name == queue && wanted_model.is_none_or(|wanted| wanted == model)
            });
            entries.map(|(_, parts)| parts).sum()
        };
        match resource {
            Resource::Gpus => Some(gpu_parts(None)),
            Resource::GpusOfModel(model) => Some(gpu_parts(Some(model))),
            Resource::RunningTasks => Some(self.tasks_by_queue.get(queue).copied().unwrap_or(0)),
            Resource::UnfinishedJobs | Resource::JobBytes => None,
        }
    }
}

fn orderable_vm_count(name: &str, managed: &v1::ManagedPool) -> u64 {
    let can_order =
        managed.instance.is_some() && managed_pool::pause_problem(name, managed).is_none();
    let max = managed.settings.as_ref().filter(|_| can_order).map_or(0, |settings| settings.max);
    let existing_count = managed_pool::count_machines(managed, |_state| true);
    max.saturating_sub(existing_count).into()
}

/// The resources of each shape: those measured on a VM, or else those declared in the pool's
/// settings, or else those described by the provider.
fn shape_resources(managed: &v1::ManagedPool) -> impl Iterator<Item = &v1::ShapeResources> {
    let shapes = managed.settings.iter().flat_map(|settings| &settings.shapes);
    shapes.zip(&managed.shapes).filter_map(|(shape, status)| {
        status.measured.as_ref().or(shape.resources.as_ref()).or(status.described.as_ref())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_gpus_are_free_only_for_their_workspace() {
        let gpu = v1::GpuDevice { model: "h100".into(), healthy: true, ..Default::default() };
        let nodes = [v1::Node {
            name: "n1".into(),
            state: v1::NodeState::Up.into(),
            gpus: vec![gpu.clone(), v1::GpuDevice { parts_used: 1, ..gpu }],
            ..Default::default()
        }];
        let reservations = [v1::Reservation {
            workspace: "vision".into(),
            nodes: vec!["n1".into()],
            active: true,
            ..Default::default()
        }];
        let free_for = |name| GpuSupply::for_workspace(name, &nodes, &[], &reservations)[0].free;
        assert_eq!([free_for("vision"), free_for("speech")], [1, 0]);
    }

    #[test]
    fn a_queue_has_only_the_models_of_its_pools() {
        let supply = |pool: &str, model: &str| GpuSupply {
            pool: pool.into(),
            model: model.into(),
            ..Default::default()
        };
        let settings = v1::QueueSettings { pools: vec!["new".into()], ..Default::default() };
        let queues = [v1::Queue { settings: Some(settings), ..Default::default() }];
        let routes = routes(&queues, &[supply("old", "a100"), supply("new", "h100")]);
        assert_eq!(routes, [Route { queue: String::new(), model: "h100".into() }]);
    }
}

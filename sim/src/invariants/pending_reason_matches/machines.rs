//! The oracle's check of whether a task fits on the nodes, with the free resources computed from
//! each node's allocations, spares and leftovers.

use super::Records;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuGrant};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;
use yard_core::command::ShareChoice;
use yard_core::fit::{allowed, label_of};
use yard_core::job::Group;
use yard_core::state::{Job, Node};

/// The assumption about the nodes under which a fit is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum World {
    /// The nodes as they are, once the plan is applied.
    Now,
    /// Like `Actual`, but unreachable nodes are back, and all leftovers are reaped.
    WithoutDoubt,
    /// Like `Actual`, but drains that have not begun are cancelled.
    WithoutPlannedDrains,
    /// All nodes are empty and in service.
    Empty,
}

/// The properties that all nodes of a gang must have in common.
struct Corner<'a> {
    pool: PoolId,
    model: Option<&'a str>,
    /// The value of the topology label that the job's `within` names, such as a rack.
    value: Option<&'a str>,
}

/// The free resources of a node.
struct Free {
    amounts: Amounts,
    /// The free parts of each GPU, by its position.
    parts: Vec<u16>,
    /// The number of allocations, spares, leftovers and placements on the node.
    held: usize,
}

impl Free {
    fn take(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        self.amounts = self.amounts.saturating_sub(amounts);
        for position in gpus.devices.positions() {
            self.parts[position] = self.parts[position].saturating_sub(gpus.parts);
        }
    }
}

impl<'a> Records<'a> {
    /// The amounts that an assignment of the plan takes on its node.
    pub(super) fn taken(&self, id: JobId, assignment: &ShareChoice) -> Amounts {
        let node = &self.state.nodes[assignment.node];
        let job = &self.state.jobs[id];
        let shape = self.state.shapes.get(job.shape);
        if shape.exclusive {
            return node.facts.amounts;
        }
        self.amounts(shape, usize::from(assignment.group), node.pool)
    }

    /// The pools that a job may use.
    pub(super) fn pools(&self, job: &Job) -> Vec<PoolId> {
        let queue_pools = &self.state.queues[job.queue].set.pools;
        let required_pool = self.state.shapes.get(job.shape).pool;
        let pools = self.state.pools.iter().map(|(id, _)| id);
        pools
            .filter(|pool| queue_pools.is_empty() || queue_pools.contains(pool))
            .filter(|pool| required_pool.is_none_or(|required_pool| required_pool == *pool))
            .collect()
    }

    fn free(&self, id: NodeId, node: &Node, assumption: World) -> Free {
        let whole_gpus = vec![GPU_PARTS; node.facts.devices.len()];
        let mut free = Free { amounts: node.facts.amounts, parts: whole_gpus, held: 0 };
        if assumption == World::Empty {
            return free;
        }
        for (allocation_id, ()) in node.allocations.iter() {
            let assignments = &self.state.allocations[*allocation_id].shares;
            for assignment in assignments.iter().filter(|assignment| assignment.node == id) {
                free.take(&assignment.amounts, &assignment.gpus);
            }
            free.held += 1;
        }
        for (_, spare) in self.state.spares_on(id) {
            free.take(&spare.amounts, &spare.gpus);
            free.held += 1;
        }
        if assumption != World::WithoutDoubt {
            for (_, leftover) in node.leftovers.iter() {
                free.take(&leftover.amounts, &leftover.gpus);
                free.held += 1;
            }
        }
        for placement in &self.plan.placements {
            let mut uses_node = false;
            for assignment in placement.shares.iter().filter(|assignment| assignment.node == id) {
                free.take(&self.taken(placement.job, assignment), &assignment.gpus);
                uses_node = true;
            }
            free.held += usize::from(uses_node);
        }
        free
    }

    /// Whether a node accepts a new task of a job, regardless of its free resources.
    fn is_open(&self, job: &Job, node: &Node, assumption: World) -> bool {
        if assumption == World::Empty {
            return node.state != NodeState::Removed;
        }
        let is_up = match node.state {
            NodeState::Up => true,
            NodeState::Suspect | NodeState::Lost => assumption == World::WithoutDoubt,
            NodeState::Removed => false,
        };
        let is_clear_of_drain = node.drain_ms().is_none_or(|drain_at_ms| {
            let ends_at_ms = job.plan.time_limit_ms.map(|limit_ms| self.now_ms + limit_ms);
            let ends_before_drain = ends_at_ms.is_some_and(|ends_at_ms| ends_at_ms <= drain_at_ms);
            drain_at_ms > self.now_ms
                && (assumption == World::WithoutPlannedDrains || ends_before_drain)
        });
        let is_healthy = !(node.cordoned || node.unwell || node.setup_due);
        let is_in_maintenance = !node.back && node.maintenance_until_ms > self.now_ms;
        is_up && is_clear_of_drain && is_healthy && !is_in_maintenance
    }

    /// Whether one assignment of a group fits on a node.
    fn fits(
        &self,
        job: &Job,
        group: &Group,
        domain: &Corner<'_>,
        (id, node): (NodeId, &Node),
        assumption: World,
    ) -> bool {
        let shape = self.state.shapes.get(job.shape);
        let free = self.free(id, node, assumption);
        let pool = &self.state.pools[node.pool];
        let first_model = node.healthy().next().map(|(_, device)| device.model.as_str());
        let suits_exclusive_job = free.held == 0 && first_model == domain.model;
        let free_parts_by_gpu: Vec<u16> = node
            .healthy()
            .filter(|(_, device)| group.gpus.accepts(device))
            .filter(|(_, device)| domain.model.is_none_or(|model| model == device.model))
            .map(|(position, _)| free.parts[position])
            .collect();
        let whole_gpu_count = free_parts_by_gpu.iter().filter(|parts| **parts == GPU_PARTS).count();
        let has_enough_gpus = match group.gpus.count {
            GpuCount::None => true,
            GpuCount::Whole(count) | GpuCount::Mig(_, count) => {
                whole_gpu_count >= usize::from(count)
            }
            GpuCount::Part(needed_parts) => {
                free_parts_by_gpu.iter().any(|parts| *parts >= needed_parts)
            }
        };
        let topology_label = shape.place.within.as_ref();
        node.pool == domain.pool
            && topology_label
                .is_none_or(|topology_label| label_of(node, topology_label) == domain.value)
            && allowed(shape, &self.state.queues[job.queue].set.pools, node).is_ok()
            && self.is_open(job, node, assumption)
            && free.held < NODE_ASSIGNMENTS_MAX
            && (suits_exclusive_job || !shape.exclusive)
            && pool.amounts_of(group).fits(&free.amounts)
            && has_enough_gpus
    }

    /// Every placement domain that a job could use.
    fn corners(&self, job: &Job) -> Vec<Corner<'a>> {
        let state = self.state;
        let shape = state.shapes.get(job.shape);
        let nodes = || state.nodes.iter().map(|(_, node)| node);
        let devices = nodes().flat_map(|node| node.healthy().map(|(_, device)| device));
        let mut models: BTreeSet<Option<&str>> =
            devices.map(|device| Some(device.model.as_str())).collect();
        if shape.groups.iter().all(|group| group.gpus.count == GpuCount::None) {
            if !shape.exclusive {
                models.clear();
            }
            models.insert(None);
        }
        let topology_label = shape.place.within.as_ref();
        let topology_value_of = |node: &'a Node| {
            topology_label.and_then(|topology_label| label_of(node, topology_label))
        };
        let topology_values: BTreeSet<Option<&str>> = nodes().map(topology_value_of).collect();
        let mut domains = Vec::new();
        for pool in self.pools(job) {
            for model in &models {
                let domain = |topology_value: &Option<&'a str>| Corner {
                    pool,
                    model: *model,
                    value: *topology_value,
                };
                domains.extend(topology_values.iter().map(domain));
            }
        }
        domains
    }

    /// Whether a job has one group, no limits, and no node that it avoids. It is then easy to
    /// decide exactly whether a task fits.
    pub(super) fn is_plain(&self, job: &Job) -> bool {
        let has_one_group = self.state.shapes.get(job.shape).groups.len() == 1;
        has_one_group && self.is_unlimited(job) && job.bad_node(self.now_ms).is_none()
    }

    /// Whether one more task certainly fits on the nodes and within the limits. Always `false` for
    /// a job with several groups.
    pub(super) fn has_room(&self, job: &Job, assumption: World) -> bool {
        let shape = &self.shape;
        let [group] = &shape.groups[..] else { return false };
        let avoids_node = job.bad_node(self.now_ms).is_some();
        if avoids_node || shape.exclusive && !self.is_unlimited(job) {
            return false;
        }
        self.corners(job).into_iter().any(|domain| {
            let fits = |node: &(NodeId, &Node)| self.fits(job, group, &domain, *node, assumption);
            let node_count = self.state.nodes.iter().filter(fits).count();
            node_count >= group.nodes_min as usize && !self.is_limited(job, domain.pool)
        })
    }

    /// Whether the empty cluster could run the job's gang. `None` if its groups would have to share
    /// nodes, since deciding that needs a search.
    pub(super) fn holds_ever(&self, job: &Job) -> Option<bool> {
        let groups = &self.shape.groups;
        let nodes_min = |group: &Group| group.nodes_min as usize;
        let total_node_count = groups.iter().map(nodes_min).sum();
        let mut each_group_fits_alone = false;
        for domain in self.corners(job) {
            let fits = |group: &Group, node| self.fits(job, group, &domain, node, World::Empty);
            let nodes = || self.state.nodes.iter();
            let nodes_fitting_all_groups =
                nodes().filter(|node| groups.iter().all(|group| fits(group, *node)));
            if nodes_fitting_all_groups.count() >= total_node_count {
                return Some(true);
            }
            each_group_fits_alone |= groups
                .iter()
                .all(|group| nodes().filter(|node| fits(group, *node)).count() >= nodes_min(group));
        }
        if each_group_fits_alone && groups.len() > 1 { None } else { Some(false) }
    }
}

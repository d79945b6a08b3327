//! The oracle's check of whether a task fits on the nodes. The oracle computes a task's expected
//! pending reason without the scheduler, and so derives the free resources from each node's
//! allocations, spares and leftovers. A leftover is an assignment of an ended attempt whose
//! processes are not reaped yet.

use super::Oracle;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GpuGrant, GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;
use yard_core::command::AssignmentChoice;
use yard_core::fit::{check_selector, label_value};
use yard_core::job::Group;
use yard_core::state::{Job, Node};

/// The assumption about the nodes under which a fit is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Assumption {
    /// The nodes as they are, once the plan is applied.
    Actual,
    /// Like `Actual`, but nothing is in doubt: unreachable nodes are reachable again, and all
    /// leftovers are reaped.
    NoNodesInDoubt,
    /// Like `Actual`, but drains that have not begun are cancelled.
    NoPlannedDrains,
    /// All nodes are empty and in service.
    EmptyCluster,
}

/// The properties that all nodes of a gang must have in common.
struct PlacementDomain<'a> {
    pool: PoolId,
    gpu_model: Option<&'a str>,
    /// The value of the topology label that the job's `within` names, such as a rack.
    topology_value: Option<&'a str>,
}

/// The free resources of a node.
struct NodeCapacity {
    amounts: Amounts,
    /// The free parts of each GPU, by its position in the inventory. A whole GPU has
    /// `WHOLE_GPU_PARTS`.
    gpu_parts: Vec<u16>,
    /// The number of allocations, spares, leftovers and placements on the node.
    occupant_count: usize,
}

impl NodeCapacity {
    fn subtract(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        self.amounts = self.amounts.saturating_sub(amounts);
        for position in gpus.devices.positions() {
            self.gpu_parts[position] = self.gpu_parts[position].saturating_sub(gpus.parts);
        }
    }
}

impl<'a> Oracle<'a> {
    /// The amounts that an assignment of the plan takes on its node.
    pub(super) fn planned_amounts(&self, job_id: JobId, assignment: &AssignmentChoice) -> Amounts {
        let node = &self.state.nodes[assignment.node];
        let job = &self.state.jobs[job_id];
        let shape = self.state.task_shapes.get(job.task_shape_id);
        if shape.is_exclusive {
            return node.inventory.amounts;
        }
        self.group_amounts(shape, usize::from(assignment.group_index), node.pool)
    }

    /// The pools that a job may use.
    pub(super) fn allowed_pools(&self, job: &Job) -> Vec<PoolId> {
        let queue_pools = &self.state.queues[job.queue].settings.pools;
        let required_pool = self.state.task_shapes.get(job.task_shape_id).pool;
        let pools = self.state.pools.iter().map(|(id, _)| id);
        pools
            .filter(|pool| queue_pools.is_empty() || queue_pools.contains(pool))
            .filter(|pool| required_pool.is_none_or(|required_pool| required_pool == *pool))
            .collect()
    }

    fn free_capacity(&self, id: NodeId, node: &Node, assumption: Assumption) -> NodeCapacity {
        let whole_gpus = vec![WHOLE_GPU_PARTS; node.inventory.devices.len()];
        let mut free = NodeCapacity {
            amounts: node.inventory.amounts,
            gpu_parts: whole_gpus,
            occupant_count: 0,
        };
        if assumption == Assumption::EmptyCluster {
            return free;
        }
        for allocation_id in self.state.resource_holders_on(id) {
            let assignments = &self.state.allocations[allocation_id].assignments;
            for assignment in assignments.iter().filter(|assignment| assignment.node == id) {
                free.subtract(&assignment.amounts, &assignment.gpus);
            }
            free.occupant_count += 1;
        }
        for (_, spare) in self.state.spares_on(id) {
            free.subtract(&spare.amounts, &spare.gpus);
            free.occupant_count += 1;
        }
        if assumption != Assumption::NoNodesInDoubt {
            for (_, leftover) in node.leftover_assignments.iter() {
                free.subtract(&leftover.amounts, &leftover.gpus);
                free.occupant_count += 1;
            }
        }
        for placement in &self.plan.placements {
            let mut uses_node = false;
            for assignment in
                placement.assignments.iter().filter(|assignment| assignment.node == id)
            {
                free.subtract(&self.planned_amounts(placement.job, assignment), &assignment.gpus);
                uses_node = true;
            }
            free.occupant_count += usize::from(uses_node);
        }
        free
    }

    /// Whether a node accepts a new task of a job, regardless of its free resources.
    fn accepts_job(&self, job: &Job, node: &Node, assumption: Assumption) -> bool {
        if assumption == Assumption::EmptyCluster {
            return node.state != NodeState::Removed;
        }
        let is_up = match node.state {
            NodeState::Up => true,
            NodeState::Suspect | NodeState::Lost => assumption == Assumption::NoNodesInDoubt,
            NodeState::Removed => false,
        };
        let is_clear_of_drain = node.drain_at_ms().is_none_or(|drain_at_ms| {
            let ends_at_ms = job.compiled.time_limit_ms.map(|limit_ms| self.now_ms + limit_ms);
            let ends_before_drain = ends_at_ms.is_some_and(|ends_at_ms| ends_at_ms <= drain_at_ms);
            drain_at_ms > self.now_ms
                && (assumption == Assumption::NoPlannedDrains || ends_before_drain)
        });
        let is_in_service = !(node.is_cordoned || node.is_unhealthy || node.is_setup_incomplete);
        let is_in_maintenance =
            !node.has_returned_from_maintenance && node.maintenance_until_ms > self.now_ms;
        is_up && is_clear_of_drain && is_in_service && !is_in_maintenance
    }

    /// Whether one assignment of a group fits on a node.
    fn fits(
        &self,
        job: &Job,
        group: &Group,
        domain: &PlacementDomain<'_>,
        (id, node): (NodeId, &Node),
        assumption: Assumption,
    ) -> bool {
        let shape = self.state.task_shapes.get(job.task_shape_id);
        let free = self.free_capacity(id, node, assumption);
        let pool = &self.state.pools[node.pool];
        let first_gpu_model =
            node.grantable_devices().next().map(|(_, device)| device.model.as_str());
        let suits_exclusive_job = free.occupant_count == 0 && first_gpu_model == domain.gpu_model;
        let free_parts_by_gpu: Vec<u16> = node
            .grantable_devices()
            .filter(|(_, device)| group.gpus.accepts(device))
            .filter(|(_, device)| domain.gpu_model.is_none_or(|model| model == device.model))
            .map(|(position, _)| free.gpu_parts[position])
            .collect();
        let whole_gpu_count =
            free_parts_by_gpu.iter().filter(|parts| **parts == WHOLE_GPU_PARTS).count();
        let has_enough_gpus = match group.gpus.count {
            GpuQuantity::None => true,
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
                whole_gpu_count >= usize::from(count)
            }
            GpuQuantity::Part(needed_parts) => {
                free_parts_by_gpu.iter().any(|parts| *parts >= needed_parts)
            }
        };
        let topology_label = shape.selector.required_topology_level.as_ref();
        node.pool == domain.pool
            && topology_label.is_none_or(|topology_label| {
                label_value(node, topology_label) == domain.topology_value
            })
            && check_selector(shape, &self.state.queues[job.queue].settings.pools, node).is_ok()
            && self.accepts_job(job, node, assumption)
            && free.occupant_count < NODE_ASSIGNMENTS_MAX
            && (suits_exclusive_job || !shape.is_exclusive)
            && pool.per_node_amounts(group).fits_in(&free.amounts)
            && has_enough_gpus
    }

    /// Every placement domain that a job could use.
    fn placement_domains(&self, job: &Job) -> Vec<PlacementDomain<'a>> {
        let state = self.state;
        let shape = state.task_shapes.get(job.task_shape_id);
        let nodes = || state.nodes.iter().map(|(_, node)| node);
        let devices = nodes().flat_map(|node| node.grantable_devices().map(|(_, device)| device));
        let mut models: BTreeSet<Option<&str>> =
            devices.map(|device| Some(device.model.as_str())).collect();
        // A job without GPUs needs no model, which is `None`. An exclusive job gets its nodes' GPUs
        // anyway, so those nodes must all have the same model, or no GPUs.
        if shape.groups.iter().all(|group| group.gpus.count == GpuQuantity::None) {
            if !shape.is_exclusive {
                models.clear();
            }
            models.insert(None);
        }
        let topology_label = shape.selector.required_topology_level.as_ref();
        let topology_value_of = |node: &'a Node| {
            topology_label.and_then(|topology_label| label_value(node, topology_label))
        };
        let topology_values: BTreeSet<Option<&str>> = nodes().map(topology_value_of).collect();
        let mut domains = Vec::new();
        for pool in self.allowed_pools(job) {
            for model in &models {
                let domain = |topology_value: &Option<&'a str>| PlacementDomain {
                    pool,
                    gpu_model: *model,
                    topology_value: *topology_value,
                };
                domains.extend(topology_values.iter().map(domain));
            }
        }
        domains
    }

    /// Whether a job has one node group, no quota, and no node that it avoids because its tasks
    /// keep failing there. For such a job, it is easy to decide exactly whether a task fits.
    pub(super) fn is_simple_job(&self, job: &Job) -> bool {
        let has_one_group = self.state.task_shapes.get(job.task_shape_id).groups.len() == 1;
        has_one_group && self.has_no_quota(job) && job.failing_node(self.now_ms).is_none()
    }

    /// Whether one more task certainly fits on the nodes, and within the limits of its quotas.
    /// Always `false` for a job that has several groups, that avoids a node on which its tasks keep
    /// failing, or that is exclusive and has a quota.
    pub(super) fn certainly_fits(
        &self,
        job: &Job,
        assumption: Assumption,
        excluded_nodes: &[NodeId],
    ) -> bool {
        let required_shape = &self.required_shape;
        let [group] = &required_shape.groups[..] else { return false };
        let avoids_node = job.failing_node(self.now_ms).is_some();
        if avoids_node || required_shape.is_exclusive && !self.has_no_quota(job) {
            return false;
        }
        self.placement_domains(job).into_iter().any(|domain| {
            let fits = |node: &(NodeId, &Node)| {
                !excluded_nodes.contains(&node.0)
                    && self.fits(job, group, &domain, *node, assumption)
            };
            let node_count = self.state.nodes.iter().filter(fits).count();
            node_count >= group.nodes_min as usize && !self.would_exceed_limit(job, domain.pool)
        })
    }

    /// Whether the empty cluster could run the job's gang. `None` if its groups might compete for
    /// the same nodes, since deciding that requires trying many placements.
    pub(super) fn could_ever_fit(&self, job: &Job) -> Option<bool> {
        let groups = &self.required_shape.groups;
        let nodes_min = |group: &Group| group.nodes_min as usize;
        let total_node_count = groups.iter().map(nodes_min).sum();
        let mut each_group_fits_alone = false;
        for domain in self.placement_domains(job) {
            let fits = |group: &Group, node| {
                self.fits(job, group, &domain, node, Assumption::EmptyCluster)
            };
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

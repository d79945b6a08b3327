//! Victim selection: the attempts to preempt so that a task fits. The victims should lose little
//! work, and every one of them must be necessary.
//!
//! The **loss** of a preemption is the work that it discards, plus the time that it takes.
//! Minimizing the loss exactly is a weighted set cover problem. This heuristic computes the loss
//! for a sample of nodes, and takes the cheapest nodes. It then drops each victim that the task can
//! do without, most expensive first.
//!
//! An *option* is a pool, zone and GPU model that a gang could use. A *group* is a set of a gang's
//! nodes that share one resource request. An attempt that is already stopping is *stopping
//! promptly* if it releases its resources within `PROMPT_STOP_MS_MAX`, and *stopping slowly* if it
//! takes longer.

use crate::VictimChoice;
use crate::gpus::NodeAvailability;
use crate::hold::HeldAssignment;
use crate::limits::{
    OPT_OUT_COST_MS, PROMPT_STOP_MS_MAX, RESTART_COST_MS, VICTIM_EXAMINED_NODES_MAX,
    VICTIM_ORDERS_MAX, VICTIM_SAMPLE_EXTRA_NODES,
};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::preemption::PreemptionRights;
use crate::round::Round;
use crate::timeline::expected_release_at_ms;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, NodeId, WorkspaceId};
use yard_core::fit::FreeResources;
use yard_core::mutant;
use yard_core::sharing::fair_share_cost;
use yard_core::state::QuotaUsage;

/// Attempts to stop, and the assignments that a task then gets.
pub(crate) struct VictimSet {
    /// Empty if the attempts that are already stopping free enough resources.
    pub(crate) victims: Vec<AllocationId>,
    /// The attempts on the task's nodes that are already stopping, and that it waits for.
    pub(crate) awaited: Vec<AllocationId>,
    pub(crate) assignments: Vec<HeldAssignment>,
    /// When all victims have reached their minimum run time, or have ended; at least now.
    pub(crate) preemptible_at_ms: u64,
    /// When `victims` and `awaited` have released their resources at the latest; 0 if both are
    /// empty.
    pub(crate) freed_at_ms: u64,
    /// The total loss of `victims`, and of the `awaited` attempts that are stopping slowly; see
    /// `VictimSelector::loss`.
    pub(crate) loss: u128,
}

/// A node that preemptions could free for a group, and the loss that this would cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NodeCost {
    loss: u128,
    node: NodeId,
    group_index: usize,
}

/// The quota usage of the victims in one workspace.
#[derive(Default)]
struct WorkspaceVictims {
    total_usage: QuotaUsage,
    /// The usage of each victim, sorted by its GPU parts (fractions of a GPU) and CPUs.
    usage_by_size: BTreeMap<(u64, u64, AllocationId), QuotaUsage>,
}

impl WorkspaceVictims {
    /// The usage that the workspace would lose with its current victims and `next_victim`, not
    /// counting the smallest of them. If `next_victim` has GPUs, only a victim with GPUs can be the
    /// smallest.
    ///
    /// This is the workspace's net loss if its smallest victim starts again. The workspace must
    /// exceed its guarantee even then. Otherwise that victim would be within the guarantee once it
    /// is requeued, and could itself preempt.
    fn usage_without_smallest(&self, next_victim: &QuotaUsage) -> QuotaUsage {
        let key = |gpu_parts, cpu_milli| (gpu_parts, cpu_milli, AllocationId(0));
        let gpu_parts_min = u64::from(next_victim.gpu_parts > 0);
        let mut smaller_victims = self.usage_by_size.range(
            key(gpu_parts_min, 0)..key(next_victim.gpu_parts, next_victim.amounts.cpu_milli),
        );
        smaller_victims.next().map_or(self.total_usage, |(_, smallest)| {
            self.total_usage.plus_resources(next_victim).minus_resources(smallest)
        })
    }
}

/// Selects victims in one topology domain.
struct VictimSelector<'t> {
    round: &'t Round<'t>,
    request: &'t PlacementRequest<'t>,
    option: &'t PoolOption<'t>,
    rights: PreemptionRights,
    /// The *current victims*: those chosen for this task, including attempts that are stopping
    /// slowly, for which it would wait. The victims that the round has already chosen for other
    /// tasks are in `round.preemptions.victims`.
    victims: BTreeSet<AllocationId>,
    /// The current victims, by workspace.
    victims_by_workspace: BTreeMap<WorkspaceId, WorkspaceVictims>,
    /// The value of the label of the job's required topology level; `None` if it requires none.
    domain: Option<&'t str>,
    /// For each group, the nodes of `domain` on which it would fit once the current victims have
    /// stopped.
    fitting_nodes: Vec<BTreeSet<NodeId>>,
}

impl Round<'_> {
    /// When an attempt has released its resources at the latest, if it is stopped at `stop_at_ms`
    /// or is already stopping.
    pub(crate) fn release_at_ms_if_stopped(&self, id: AllocationId, stop_at_ms: u64) -> u64 {
        let allocation = &self.view.allocations[id];
        let job = &self.view.jobs[allocation.job];
        match allocation.stop_cause {
            Some(_) => expected_release_at_ms(job, allocation),
            None => stop_at_ms.saturating_add(job.compiled.stop_duration_ms()),
        }
    }

    /// When a running attempt reaches its minimum run time, if that is no later than `horizon_ms`.
    /// Otherwise, for a later preemption, when the attempt has ended, if that is no later either.
    /// Short attempts that backfill before a planned preemption then do not postpone it.
    pub(crate) fn yields_at_ms(&self, id: AllocationId, horizon_ms: u64) -> Option<u64> {
        let allocation = &self.view.allocations[id];
        let preemptible_at_ms = self.view.preemptible_at_ms(allocation)?;
        if preemptible_at_ms <= horizon_ms {
            return Some(preemptible_at_ms);
        }
        let release_at_ms = expected_release_at_ms(&self.view.jobs[allocation.job], allocation);
        (self.now_ms < horizon_ms && release_at_ms <= horizon_ms).then_some(release_at_ms)
    }

    /// The cheapest set of victims that the heuristic finds within an option.
    pub(crate) fn cheapest_victim_set(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        rights: PreemptionRights,
    ) -> Option<VictimSet> {
        let selector_for = |domain| VictimSelector {
            round: self,
            request,
            option,
            rights,
            victims: BTreeSet::new(),
            victims_by_workspace: BTreeMap::new(),
            domain,
            fitting_nodes: vec![BTreeSet::new(); option.demands.len()],
        };
        let costs_by_domain = selector_for(None).sample_node_costs().into_iter();
        let victim_sets = costs_by_domain.filter_map(|(domain, node_costs)| {
            let mut orders = node_orders(node_costs, request.shape.nodes_min() as usize);
            orders.find_map(|node_costs| selector_for(domain).choose_victims(&node_costs))
        });
        victim_sets.min_by_key(|victim_set| victim_set.loss)
    }
}

/// The orders in which the nodes are tried, until one order frees enough of them. The first order
/// is by loss.
///
/// A workspace may lose only the resources above its guarantee. A cheap victim can use up that
/// amount, and so protect a larger attempt that would free more nodes. Each further order therefore
/// moves one more of the cheapest occupied nodes to the end.
fn node_orders(
    mut node_costs: Vec<NodeCost>,
    needed_node_count: usize,
) -> impl Iterator<Item = Vec<NodeCost>> {
    node_costs.sort_unstable();
    let free_count = node_costs.partition_point(|cost| cost.loss == 0);
    let occupied_count = node_costs.len() - free_count;
    let has_enough_nodes = node_costs.len() >= needed_node_count;
    let order_count = if has_enough_nodes { occupied_count.clamp(1, VICTIM_ORDERS_MAX) } else { 1 };
    (0..order_count).map(move |moved_count| {
        let mut order = node_costs.clone();
        order[free_count..].rotate_left(moved_count);
        order
    })
}

impl<'t> VictimSelector<'t> {
    fn needed_node_count(&self, group_index: usize) -> usize {
        self.request.shape.groups[group_index].nodes_min as usize
    }

    /// Computes the costs of nodes, by topology domain, until the sample is large enough. It first
    /// examines nodes with free resources or stopping attempts, and then those with the most recent
    /// checkpoints.
    fn sample_node_costs(&mut self) -> BTreeMap<Option<&'t str>, Vec<NodeCost>> {
        let VictimSelector { round, request, option, rights, .. } = *self;
        let view = round.view;
        let mut costs_by_domain = BTreeMap::<_, Vec<NodeCost>>::new();
        for group_index in 0..option.demands.len() {
            let needed_node_count = self.needed_node_count(group_index);
            let possible_victims =
                round.preemptions.victims.iter().copied().chain(round.preemptible_attempts(rights));
            let nodes = round.candidate_nodes(request, option, group_index);
            let nodes =
                nodes.chain(round.cache.timelines.nodes_with_stopping_attempts.iter().copied());
            let mut seen_nodes = BTreeSet::new();
            let mut node_counts_by_domain = BTreeMap::new();
            let mut sample_size = 0;
            let mut has_enough_in_domain = false;
            for node_id in nodes.chain(
                possible_victims.flat_map(|allocation_id| view.allocations[allocation_id].nodes()),
            ) {
                let examined_count = &round.preemptions.examined_node_count;
                if has_enough_in_domain
                    && sample_size >= needed_node_count + VICTIM_SAMPLE_EXTRA_NODES
                    || examined_count.get() >= VICTIM_EXAMINED_NODES_MAX
                {
                    break;
                }
                if !self.is_eligible(node_id, group_index) || !seen_nodes.insert(node_id) {
                    continue;
                }
                examined_count.set(examined_count.get() + 1);
                round.spend_work_budget(1);
                let Some((loss, _)) = self.cheapest_victims_on(node_id, group_index) else {
                    continue;
                };
                let domain = request.domain_of(&view.nodes[node_id]);
                costs_by_domain.entry(domain).or_default().push(NodeCost {
                    loss,
                    node: node_id,
                    group_index,
                });
                sample_size += 1;
                let nodes_in_domain = node_counts_by_domain.entry(domain).or_insert(0);
                *nodes_in_domain += 1;
                has_enough_in_domain |= *nodes_in_domain >= needed_node_count;
            }
        }
        costs_by_domain
    }

    /// Takes victims on these nodes in order until the gang fits, and drops the unnecessary ones.
    fn choose_victims(mut self, node_costs: &[NodeCost]) -> Option<VictimSet> {
        let view = self.round.view;
        for &NodeCost { loss, node: node_id, group_index } in node_costs {
            // A node without loss needs no new victims, so it is always taken.
            if loss == 0
                || self.fitting_nodes[group_index].len() < self.needed_node_count(group_index)
            {
                let (_, victims) =
                    self.cheapest_victims_on(node_id, group_index).unwrap_or_default();
                victims.iter().for_each(|allocation_id| self.add_victim(*allocation_id));
                self.update_fitting_nodes(
                    victims
                        .iter()
                        .flat_map(|allocation_id| view.allocations[*allocation_id].nodes())
                        .chain([node_id]),
                );
            }
        }
        // Groups that have chosen the same nodes may not fit on them together. Then take more
        // victims, a whole node at a time.
        let has_several_groups = self.fitting_nodes.len() > 1;
        let extra_node_count = if has_several_groups { node_costs.len() } else { 0 };
        let mut extra_nodes = node_costs.iter().take(extra_node_count);
        while self.gang_assignments().is_none() {
            for allocation_id in self.attempts_on(extra_nodes.next()?.node) {
                if self.may_add_victim(allocation_id) {
                    self.add_victim(allocation_id);
                    self.update_fitting_nodes(view.allocations[allocation_id].nodes());
                }
            }
        }
        let mut victims_by_loss: Vec<AllocationId> = self.victims.iter().copied().collect();
        victims_by_loss.sort_by_cached_key(|allocation_id| Reverse(self.loss(*allocation_id)));
        for allocation_id in victims_by_loss.into_iter().filter(|_| !mutant!("victims_not_spared"))
        {
            self.remove_victim(allocation_id);
            self.update_fitting_nodes(view.allocations[allocation_id].nodes());
            if self.gang_assignments().is_none() {
                self.add_victim(allocation_id);
                self.update_fitting_nodes(view.allocations[allocation_id].nodes());
            }
        }
        let assignments = self.gang_assignments()?;
        Some(self.to_victim_set(assignments))
    }

    fn to_victim_set(&self, assignments: Vec<HeldAssignment>) -> VictimSet {
        let round = self.round;
        let view = round.view;
        let (mut awaited, victims): (BTreeSet<AllocationId>, BTreeSet<AllocationId>) =
            self.victims.iter().partition(|id| view.allocations[**id].stop_cause.is_some());
        for release in assignments.iter().flat_map(|held| round.ledger.releases(held.node)) {
            let is_awaited = release.is_stopping_promptly(round.now_ms)
                || round.preemptions.victims.contains(&release.allocation);
            // The release may be of an unreaped assignment of a finished attempt, which no longer
            // has an allocation.
            if is_awaited && view.allocations.contains(release.allocation) {
                awaited.insert(release.allocation);
            }
        }
        let preemptible_times_ms =
            victims.iter().filter_map(|id| round.yields_at_ms(*id, self.rights.horizon_ms));
        let preemptible_at_ms = preemptible_times_ms.fold(round.now_ms, u64::max);
        let releases_ms = victims
            .iter()
            .chain(&awaited)
            .map(|id| round.release_at_ms_if_stopped(*id, preemptible_at_ms));
        VictimSet {
            preemptible_at_ms,
            freed_at_ms: releases_ms.max().unwrap_or(0),
            loss: self.victims.iter().map(|allocation_id| self.loss(*allocation_id)).sum(),
            victims: victims.into_iter().collect(),
            awaited: awaited.into_iter().collect(),
            assignments,
        }
    }

    /// The additional victims that would let an assignment fit on a node, and the part of their
    /// loss that is attributed to this node. The current victims are changed temporarily, and
    /// restored.
    fn cheapest_victims_on(
        &mut self,
        node_id: NodeId,
        group_index: usize,
    ) -> Option<(u128, Vec<AllocationId>)> {
        let view = self.round.view;
        let needed_node_count = self.needed_node_count(group_index);
        // Stopping an attempt frees all its nodes, so its loss is divided among as many of them as
        // the gang can use.
        let loss_on_node = |allocation_id: AllocationId| {
            self.loss(allocation_id)
                / view.allocations[allocation_id].assignments.len().min(needed_node_count) as u128
        };
        let preemptible = self
            .attempts_on(node_id)
            .into_iter()
            .filter(|allocation_id| self.may_add_victim(*allocation_id));
        // Each victim costs at least 1, because a loss of 0 marks a node that needs no victims.
        let mut by_loss: Vec<_> = preemptible
            .map(|allocation_id| (loss_on_node(allocation_id).max(1), allocation_id))
            .collect();
        by_loss.sort_unstable();
        // Also try the attempts with the newest checkpoints first: one large attempt with a recent
        // checkpoint may cost less than several small ones.
        let mut by_newest_checkpoint = by_loss.clone();
        by_newest_checkpoint.sort_by_key(|(_, allocation_id)| {
            Reverse(view.allocations[*allocation_id].unsaved_since_ms())
        });
        let second_order = (by_newest_checkpoint != by_loss).then_some(by_newest_checkpoint);
        [by_loss]
            .into_iter()
            .chain(second_order)
            .filter_map(|candidates| self.try_victims_on(node_id, group_index, candidates))
            .min()
    }

    /// Makes victims of `candidates`, in order, until the assignment fits, and then drops the
    /// unnecessary ones. Each candidate comes with its loss. Returns the total loss and the ids of
    /// the necessary victims, and restores the current victims.
    fn try_victims_on(
        &mut self,
        node_id: NodeId,
        group_index: usize,
        mut candidates: Vec<(u128, AllocationId)>,
    ) -> Option<(u128, Vec<AllocationId>)> {
        let mut fits = self.fits(node_id, group_index);
        candidates.retain(|(_, allocation_id)| {
            let is_taken = !fits && self.may_add_victim(*allocation_id);
            if is_taken {
                self.add_victim(*allocation_id);
                fits = self.fits(node_id, group_index);
            }
            is_taken
        });
        candidates.sort_unstable_by_key(|victim| Reverse(*victim));
        candidates.retain(|(_, allocation_id)| {
            self.remove_victim(*allocation_id);
            let is_needed = fits && !self.fits(node_id, group_index);
            if is_needed {
                self.add_victim(*allocation_id);
            }
            is_needed
        });
        candidates.iter().for_each(|(_, allocation_id)| self.remove_victim(*allocation_id));
        fits.then(|| {
            (
                candidates.iter().map(|(loss, _)| *loss).sum(),
                candidates.iter().map(|(_, allocation_id)| *allocation_id).collect(),
            )
        })
    }

    /// The attempts that run on a node, or have it as a spare.
    fn attempts_on(&self, node_id: NodeId) -> Vec<AllocationId> {
        let view = self.round.view;
        let spare_of = view.nodes[node_id].spare_of().iter().copied();
        view.resource_holders_on(node_id).chain(spare_of).collect()
    }

    /// The loss of preempting an attempt. With `LeastLostWork`, it is the time since the attempt's
    /// last checkpoint plus the times for its stop and its restart, weighted by its resources. A
    /// job that has opted out of preemption adds `OPT_OUT_COST_MS` to that time. If the attempt is
    /// already stopping, only the remaining time of that stop counts.
    fn loss(&self, allocation_id: AllocationId) -> u128 {
        let allocation = &self.round.view.allocations[allocation_id];
        let now_ms = self.round.now_ms;
        let lost_ms_since = |at_ms: u64| u128::from(now_ms.saturating_sub(at_ms) + RESTART_COST_MS);
        match self.round.inputs.victim_choice {
            VictimChoice::LeastLostWork => {
                let stop_ms = self.round.release_at_ms_if_stopped(allocation_id, now_ms) - now_ms;
                let mut lost_ms = u128::from(stop_ms);
                if allocation.stop_cause.is_none() {
                    let view = self.round.view;
                    let has_opted_out = !view.is_preemptible(&view.jobs[allocation.job]);
                    lost_ms += lost_ms_since(allocation.unsaved_since_ms())
                        + u128::from(if has_opted_out { OPT_OUT_COST_MS } else { 0 });
                }
                lost_ms * u128::from(fair_share_cost(&allocation.quota_usage()))
            }
            VictimChoice::Newest => lost_ms_since(allocation.started_at_ms()),
        }
    }

    fn may_add_victim(&self, allocation_id: AllocationId) -> bool {
        let round = self.round;
        let allocation = &self.round.view.allocations[allocation_id];
        if self.victims.contains(&allocation_id)
            || round.preemptions.victims.contains(&allocation_id)
        {
            return false;
        }
        if allocation.stop_cause.is_some() {
            // Only an attempt that is stopping slowly counts as a victim. One that is stopping
            // promptly frees its resources anyway, and an overdue one may never free them.
            let release_at_ms = round.release_at_ms_if_stopped(allocation_id, round.now_ms);
            return release_at_ms > round.now_ms + PROMPT_STOP_MS_MAX;
        }
        let profile = round.view.victim_profile(allocation);
        let workspace_victims = self.victims_by_workspace.get(&profile.job.workspace);
        let lost_usage = workspace_victims
            .map(|victims| victims.usage_without_smallest(&allocation.quota_usage()))
            .unwrap_or_default();
        round.yields_at_ms(allocation_id, self.rights.horizon_ms).is_some()
            && round.may_preempt(self.rights, profile, &lost_usage)
    }

    fn add_victim(&mut self, allocation_id: AllocationId) {
        if !self.victims.insert(allocation_id) || self.is_stopping(allocation_id) {
            return;
        }
        let (victims, usage) = self.workspace_victims_and_usage(allocation_id);
        victims.total_usage = victims.total_usage.plus_resources(&usage);
        victims
            .usage_by_size
            .insert((usage.gpu_parts, usage.amounts.cpu_milli, allocation_id), usage);
    }

    fn remove_victim(&mut self, allocation_id: AllocationId) {
        if !self.victims.remove(&allocation_id) || self.is_stopping(allocation_id) {
            return;
        }
        let (victims, usage) = self.workspace_victims_and_usage(allocation_id);
        victims.total_usage = victims.total_usage.minus_resources(&usage);
        victims.usage_by_size.remove(&(usage.gpu_parts, usage.amounts.cpu_milli, allocation_id));
    }

    /// Whether an attempt is stopping, so that its workspace's usage already excludes it.
    fn is_stopping(&self, allocation_id: AllocationId) -> bool {
        self.round.view.allocations[allocation_id].stop_cause.is_some()
    }

    /// The victims in an attempt's workspace, and the attempt's own quota usage.
    fn workspace_victims_and_usage(
        &mut self,
        allocation_id: AllocationId,
    ) -> (&mut WorkspaceVictims, QuotaUsage) {
        let view = self.round.view;
        let allocation = &view.allocations[allocation_id];
        let workspace = view.jobs[allocation.job].workspace;
        (self.victims_by_workspace.entry(workspace).or_default(), allocation.quota_usage())
    }

    fn is_eligible(&self, node_id: NodeId, group_index: usize) -> bool {
        self.round.is_candidate(node_id, self.request, self.option, group_index)
            && self.request.allows_node(&self.round.view.nodes[node_id])
            && !self.is_reserved_too_soon(node_id)
            && !self.may_delay_firm_start(node_id)
    }

    /// Whether an attempt on a node might still be stopping when a firm promise is due there. The
    /// preemption's hold would then keep the promised task from starting. A promise is *firm* if
    /// only an operator or a failure may delay its task.
    fn may_delay_firm_start(&self, node_id: NodeId) -> bool {
        let round = self.round;
        let mut due_times_ms = round.promises.firm_starts_on(node_id, &round.ledger);
        due_times_ms.any(|due_at_ms| {
            let mut attempts = round.view.resource_holders_on(node_id);
            attempts.any(|id| round.release_at_ms_if_stopped(id, round.now_ms) > due_at_ms)
        })
    }

    /// Whether another workspace's reservation may keep the task off a node by the time that the
    /// victims have stopped.
    fn is_reserved_too_soon(&self, node_id: NodeId) -> bool {
        let view = self.round.view;
        let profile = self.rights.profile;
        view.reservations_of(node_id).any(|reservation| {
            let stop_ms = view.queues[profile.queue].settings.stop_ms_max().unwrap_or(0);
            let clearance_ms = self.request.required_unreserved_ms.saturating_add(stop_ms);
            reservation.window.excludes(profile.workspace, self.round.now_ms, clearance_ms)
        })
    }

    /// The resources of a node that will be available once the victims have stopped.
    fn available_once_victims_stop(&self, node_id: NodeId) -> FreeResources {
        let is_stopped = |allocation_id| {
            self.victims.contains(&allocation_id)
                || self.round.preemptions.victims.contains(&allocation_id)
        };
        self.round.ledger.available_without_victims(node_id, is_stopped)
    }

    fn fits(&self, node_id: NodeId, group_index: usize) -> bool {
        let node = &self.round.view.nodes[node_id];
        let available = self.available_once_victims_stop(node_id);
        NodeAvailability { node, free_override: Some(&available) }
            .choose_gpus_for_group(self.option, group_index)
            .is_some()
    }

    /// Updates `fitting_nodes` for nodes whose victims have changed.
    fn update_fitting_nodes(&mut self, nodes: impl Iterator<Item = NodeId>) {
        for node_id in nodes {
            for group_index in 0..self.fitting_nodes.len() {
                let fits = self.is_eligible(node_id, group_index)
                    && self.request.domain_of(&self.round.view.nodes[node_id]) == self.domain
                    && self.fits(node_id, group_index);
                if fits {
                    self.fitting_nodes[group_index].insert(node_id);
                } else {
                    self.fitting_nodes[group_index].remove(&node_id);
                }
            }
        }
    }

    /// The assignments of the gang at its minimum size, if it fits once the current victims have
    /// stopped.
    fn gang_assignments(&self) -> Option<Vec<HeldAssignment>> {
        if (0..self.fitting_nodes.len()).any(|group_index| {
            self.fitting_nodes[group_index].len() < self.needed_node_count(group_index)
        }) {
            return None;
        }
        // With no known start time, the hold prefers GPUs that are already free.
        let has_known_start = false;
        let mut assignments = Vec::new();
        let mut remaining_by_node = BTreeMap::new();
        for &group_index in &self.request.groups_hardest_first {
            let expected_len = assignments.len() + self.needed_node_count(group_index);
            let group_assignments = self.fitting_nodes[group_index].iter().filter_map(|node_id| {
                let remaining = remaining_by_node
                    .entry(*node_id)
                    .or_insert_with(|| self.available_once_victims_stop(*node_id));
                let assignment = self.round.choose_held_assignment(
                    self.option,
                    group_index,
                    *node_id,
                    remaining,
                    has_known_start,
                )?;
                remaining.subtract(&assignment.amounts, &assignment.gpus);
                Some(assignment)
            });
            assignments.extend(group_assignments.take(self.needed_node_count(group_index)));
            if assignments.len() < expected_len {
                return None;
            }
        }
        Some(assignments)
    }
}

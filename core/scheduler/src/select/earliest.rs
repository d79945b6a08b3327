//! Where and when a task will fit first, given time limits and the holds ahead of it.
//!
//! An *option* is a pool, zone and GPU model that a gang could use. A node *kind* is a set of nodes
//! with the same pool, zone and GPUs. A *topology domain* is a set of nodes, such as a rack, within
//! which a gang must stay. A *reservation*, unlike a hold, sets nodes aside for one workspace
//! during a fixed time window. A [`Moment`] is an expected time, which may be unknown. A *group* is
//! a part of a gang whose assignments all request the same resources.

use crate::candidates::MinimumFree;
use crate::gpus::NodeAvailability;
use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::limits::RESERVATION_END_TRIES_MAX;
use crate::node_index::accepts_tasks;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::timeline::{Moment, UNKNOWN_TIME_MS};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use yard_common::id::{JobId, NodeId};
use yard_core::fit::FreeResources;

/// The assignments of a gang or group at its minimum size, and the moment at which all of them fit.
pub(crate) struct EarliestFit {
    pub(crate) start_moment: Moment,
    pub(crate) assignments: Vec<HeldAssignment>,
}

impl<'a> Round<'a> {
    /// The earliest fit within an option; `None` if the holds ahead leave too few resources. The
    /// ledger is unchanged afterwards.
    pub(crate) fn earliest_fit(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<EarliestFit> {
        let mut fit = self.earliest_fit_from(job_id, request, option, Moment::NOW)?;
        // A node that becomes free early may be reserved by the time the gang's last node is free.
        // In that case, try again from that time.
        for _ in 0..RESERVATION_END_TRIES_MAX {
            let is_unreserved = |node_id| {
                self.first_unreserved_moment(request, node_id, fit.start_moment) == fit.start_moment
            };
            if fit.assignments.iter().all(|assignment| is_unreserved(assignment.node)) {
                break;
            }
            fit = self.earliest_fit_from(job_id, request, option, fit.start_moment)?;
        }
        Some(fit)
    }

    /// The first moment from `moment` on at which no reservation keeps a task off a node.
    ///
    /// Only a known time in the future is checked; any other `moment` is returned unchanged. For a
    /// start now, `suitable_kinds` has already excluded the reserved nodes. An unknown time cannot
    /// be compared with a reservation's window.
    fn first_unreserved_moment(
        &self,
        request: &PlacementRequest<'_>,
        node_id: NodeId,
        moment: Moment,
    ) -> Moment {
        let Some(indexed_node) =
            self.cache.node_index.get(node_id).filter(|_| self.is_known_future(moment))
        else {
            return moment;
        };
        let workspace = request.quota_subjects.workspace;
        let starts_at_ms = moment.at_ms.max(request.now_ms);
        let mut windows =
            self.ledger.node_kinds[indexed_node.kind_index].reservation_windows.iter();
        windows
            .find(|window| window.excludes(workspace, starts_at_ms, request.required_unreserved_ms))
            .map_or(moment, |window| {
                self.first_unreserved_moment(request, node_id, Moment::at(window.ends_at_ms))
            })
    }

    /// The earliest fit at or after `not_before`. Groups are fitted in turn; if a later group does
    /// not fit the topology domain of the first, the next domain is tried.
    fn earliest_fit_from(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        not_before: Moment,
    ) -> Option<EarliestFit> {
        let mut rejected_domains = Vec::new();
        loop {
            let mut moment = Moment::NOW;
            let mut chosen_domain = None;
            let mut temporary_holds = Vec::new();
            let mut assignments = Vec::new();
            let mut group_indexes = request.groups_hardest_first.iter().copied();
            let do_all_groups_fit = group_indexes.all(|group_index| {
                if request.shape.groups[group_index].nodes_min == 0 {
                    return true;
                }
                let is_allowed = |candidate_domain| {
                    chosen_domain.map_or(!rejected_domains.contains(&candidate_domain), |domain| {
                        domain == candidate_domain
                    })
                };
                let Some(group_fit) =
                    self.earliest_group_fit(request, option, group_index, not_before, is_allowed)
                else {
                    return false;
                };
                chosen_domain =
                    Some(request.domain_of(&self.view.nodes[group_fit.assignments[0].node]));
                moment = moment.max(group_fit.start_moment);
                // Groups may share nodes, so the next group must see these assignments as held.
                let has_next_group = request.groups_hardest_first.last() != Some(&group_index);
                if has_next_group {
                    let hold = Hold::new(job_id, HoldKind::Waiting, group_fit.assignments.clone());
                    temporary_holds.push(self.ledger.add_hold(hold));
                }
                assignments.extend(group_fit.assignments);
                true
            });
            for hold_id in temporary_holds {
                self.ledger.remove_hold(hold_id);
            }
            if do_all_groups_fit {
                return Some(EarliestFit { start_moment: moment, assignments });
            }
            rejected_domains.push(chosen_domain?);
        }
    }

    /// Whether a moment is a known time in the future, as opposed to now or unknown.
    pub(crate) fn is_known_future(&self, moment: Moment) -> bool {
        self.now_ms < moment.at_ms && moment.at_ms < UNKNOWN_TIME_MS
    }

    /// The earliest fit of one group, in any topology domain that `is_allowed` accepts.
    fn earliest_group_fit(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
        not_before: Moment,
        is_allowed: impl Fn(Option<&'a str>) -> bool,
    ) -> Option<EarliestFit> {
        let state = self.view;
        let nodes_min = request.shape.groups[group_index].nodes_min as usize;
        let domain_of = |node_id: NodeId| request.domain_of(&state.nodes[node_id]);
        let mut nodes_by_domain: BTreeMap<Option<&str>, Vec<(Moment, NodeId)>> = BTreeMap::new();
        let candidates = self.nodes_by_fit_time_from(request, option, group_index, not_before);
        let mut candidates = candidates.filter(|(_, node_id)| is_allowed(domain_of(*node_id)));
        let (moment, last_node) = candidates.find(|(moment, node_id)| {
            let nodes = nodes_by_domain.entry(domain_of(*node_id)).or_default();
            nodes.push((*moment, *node_id));
            nodes.len() == nodes_min
        })?;
        let mut nodes = nodes_by_domain.remove(&domain_of(last_node))?;
        let has_known_start = self.is_known_future(moment);
        if has_known_start {
            // Prefer nodes that become free exactly at the start, so that other jobs can use the
            // nodes that are free earlier.
            let early_count = nodes.partition_point(|(free_at, _)| *free_at < moment);
            let just_in_time_nodes = candidates.take_while(|(free_at, _)| *free_at == moment);
            nodes.extend(
                just_in_time_nodes
                    .filter(|(_, node_id)| domain_of(*node_id) == domain_of(last_node))
                    .take(early_count),
            );
        }
        let assignments = nodes[nodes.len() - nodes_min..].iter().map(|(node_free_at, node_id)| {
            let held_from = if has_known_start { moment } else { *node_free_at };
            let available = self.ledger.available_from(*node_id, held_from);
            self.choose_held_assignment(option, group_index, *node_id, &available, has_known_start)
        });
        Some(EarliestFit { start_moment: moment, assignments: assignments.collect::<Option<_>>()? })
    }

    /// The nodes on which an assignment will fit, each with the moment from which it does, earliest
    /// first.
    pub(crate) fn nodes_by_fit_time<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group_index: usize,
    ) -> impl Iterator<Item = (Moment, NodeId)> {
        self.nodes_by_fit_time_from(request, option, group_index, Moment::NOW)
    }

    fn nodes_by_fit_time_from<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group_index: usize,
        not_before: Moment,
    ) -> impl Iterator<Item = (Moment, NodeId)> {
        let demand = &option.demands[group_index];
        // For each node kind: its nodes, sorted by a lower bound of the moment from which the
        // assignment fits.
        let kind_with_lower_bounds = |kind_index| {
            (kind_index, self.cache.timelines.nodes_by_earliest_fit(kind_index, demand).peekable())
        };
        let mut bounds_by_kind: Vec<_> =
            self.suitable_kinds(request, option, group_index).map(kind_with_lower_bounds).collect();
        let minimum_free = MinimumFree::for_demand(demand);
        // A node enters the heap with a lower bound, which is cheap. Its exact moment is computed
        // only when it reaches the top. The `bool` of an entry is whether its moment is exact.
        let mut heap: BinaryHeap<Reverse<((Moment, NodeId), bool)>> = BinaryHeap::new();
        std::iter::from_fn(move || {
            loop {
                let kinds = bounds_by_kind.iter_mut().enumerate();
                let lowest_bound =
                    kinds.filter_map(|(index, (_, bounds))| Some((*bounds.peek()?, index))).min();
                let lowest_bound = lowest_bound.filter(|(bound, _)| {
                    heap.peek().is_none_or(|Reverse((heap_min, _))| bound < heap_min)
                });
                if let Some(((bound, node_id), index)) = lowest_bound {
                    let (kind_index, bounds) = &mut bounds_by_kind[index];
                    bounds.next();
                    self.spend_work_budget(1);
                    // Skip the latent nodes that a forecast does not use yet. The forecast has
                    // removed them from the ledger's node kinds.
                    if self.ledger.node_kinds[*kind_index].schedulable_nodes.contains(&node_id) {
                        let bound = bound.max(self.ledger.moment_when_free(node_id, minimum_free));
                        let is_exact = false;
                        heap.push(Reverse(((bound, node_id), is_exact)));
                    }
                    continue;
                }
                let Reverse(((moment, node_id), is_exact)) = heap.pop()?;
                if is_exact {
                    return Some((moment, node_id));
                }
                let fits_at = self.first_fitting_moment(
                    request,
                    option,
                    group_index,
                    node_id,
                    moment.max(not_before),
                );
                if let Some(fits_at) = fits_at {
                    let exact_moment = self.first_unreserved_moment(request, node_id, fits_at);
                    let is_exact = true;
                    heap.push(Reverse(((exact_moment, node_id), is_exact)));
                }
            }
        })
    }

    /// The first moment from `not_before` on at which an assignment fits on a node; `None` if it
    /// never does.
    ///
    /// If the node accepts no tasks now, or a drain may start before the assignment fits, the node
    /// is only a last resort. The result is then [`Moment::LAST`], an unknown time that sorts after
    /// all other moments.
    pub(crate) fn first_fitting_moment(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
        node_id: NodeId,
        not_before: Moment,
    ) -> Option<Moment> {
        let node = &self.view.nodes[node_id];
        if !request.allows_node(node) || request.is_excluded(node_id, group_index) {
            return None;
        }
        let amounts = option.demands[group_index].amounts_on(node);
        let fits = |moment: Moment| {
            if !amounts.fits_in(&self.ledger.amounts_available_from(node_id, moment)) {
                return false;
            }
            let available = self.ledger.available_from(node_id, moment);
            NodeAvailability { node, free_override: Some(&available) }
                .choose_gpus_for_group(option, group_index)
                .is_some()
        };
        let moment = if fits(not_before) {
            not_before
        } else {
            let moments = self.ledger.release_moments_after(node_id, not_before);
            *moments.get(moments.partition_point(|moment| !fits(*moment)))?
        };
        let may_drain_first = moment > Moment::NOW && node.drain_at_ms().is_some();
        Some(if accepts_tasks(node, self.now_ms) && !may_drain_first {
            moment
        } else {
            Moment::LAST
        })
    }

    /// Chooses the resources to hold for an assignment, out of `available`. A hold with a known
    /// start prefers the GPUs that are busy now or held for another task, and leaves the free ones
    /// to other jobs. Any other hold may start at any time, and so prefers the free ones.
    pub(crate) fn choose_held_assignment(
        &self,
        option: &PoolOption<'_>,
        group_index: usize,
        node_id: NodeId,
        available: &FreeResources,
        has_known_start: bool,
    ) -> Option<HeldAssignment> {
        let node = &self.view.nodes[node_id];
        let demand = &option.demands[group_index];
        let unheld_availability_now = NodeAvailability {
            node,
            free_override: self.ledger.available_until(node_id, u64::MAX),
        };
        let is_preferred = |device_index: usize| {
            let is_busy_or_held = unheld_availability_now.free_parts(device_index)
                < available.gpu_parts[device_index];
            is_busy_or_held == has_known_start
        };
        let availability_at_start = NodeAvailability { node, free_override: Some(available) };
        let gpus = availability_at_start.choose_gpus_preferring(
            demand,
            option.gpu_model.as_deref(),
            is_preferred,
        )?;
        Some(HeldAssignment {
            node: node_id,
            group_index: group_index as u8,
            amounts: demand.amounts_on(node),
            gpus,
        })
    }
}

//! Breadth-first search over all reachable states of the lease model. The parent module describes
//! the model and its safety property.

use super::decision_cache::DecisionCache;
use super::state::{ModelState, Transition};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};

/// The result of one exploration.
#[derive(Debug)]
pub(crate) struct Exploration {
    pub(crate) state_count: usize,
    pub(crate) transition_count: usize,
    /// The transitions to the first state that violates the safety property, if there is one.
    pub(crate) violation_path: Option<Vec<Transition>>,
    /// The names of the noteworthy situations that occurred in some state. Tests check them to show
    /// that the exploration covered the relevant cases.
    pub(crate) coverage_points: BTreeSet<&'static str>,
}

/// Explores all states of the model whose parameters are in `world`. Stops at the first state that
/// violates the safety property.
pub(crate) fn explore(world: &World) -> Exploration {
    let mut decision_cache = DecisionCache::default();
    let initial_state = ModelState::initial(world);
    let mut index_by_state: BTreeMap<u128, u32> = BTreeMap::from([(initial_state.to_key(), 0)]);
    // For each state, its predecessor's index and the transition that first reached it. The
    // initial state has no predecessor, so its entry is a placeholder.
    let mut predecessors: Vec<(u32, Transition)> = vec![(0, Transition::Tick)];
    let mut frontier = vec![initial_state];
    let mut exploration = Exploration {
        state_count: 0,
        transition_count: 0,
        violation_path: None,
        coverage_points: BTreeSet::new(),
    };
    let mut successors = Vec::new();
    while !frontier.is_empty() {
        let mut next_frontier = Vec::new();
        for state in frontier {
            let state_index = index_by_state[&state.to_key()];
            if state.violates_safety(world, &mut decision_cache, &mut exploration.coverage_points) {
                exploration.violation_path = Some(path_to(&predecessors, state_index));
                exploration.state_count = index_by_state.len();
                return exploration;
            }
            state.add_successors(world, &mut decision_cache, &mut successors);
            exploration.transition_count += successors.len();
            for (transition, mut successor) in successors.drain(..) {
                // With instant disks, writes complete within the transition that starts them.
                if world.has_instant_disks {
                    successor.apply_entries_and_sync_promises(world);
                }
                successor.normalize(world);
                let new_index = index_by_state.len() as u32;
                index_by_state.entry(successor.to_key()).or_insert_with(|| {
                    predecessors.push((state_index, transition));
                    next_frontier.push(successor);
                    new_index
                });
            }
        }
        frontier = next_frontier;
    }
    exploration.state_count = index_by_state.len();
    exploration
}

/// The transitions from the initial state to the state with this index.
fn path_to(predecessors: &[(u32, Transition)], mut index: u32) -> Vec<Transition> {
    let mut transitions = Vec::new();
    while index != 0 {
        let (predecessor_index, transition) = predecessors[index as usize];
        transitions.push(transition);
        index = predecessor_index;
    }
    transitions.reverse();
    transitions
}

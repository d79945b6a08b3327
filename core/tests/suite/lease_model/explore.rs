//! Breadth-first search over all reachable states of a model.

use super::oracle::Oracle;
use super::state::{State, Step};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};

/// The result of one exploration.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) states: usize,
    pub(crate) transitions: usize,
    /// The transitions to the first violation.
    pub(crate) violation: Option<Vec<Step>>,
    /// The names of the states of interest that were reached. Tests check them to show that the
    /// search covered the relevant cases.
    pub(crate) reached: BTreeSet<&'static str>,
}

/// Explores all states. Stops at the first violation.
pub(crate) fn explore(world: &World) -> Report {
    let mut decisions = Oracle::default();
    let initial_state = State::first(world);
    let mut index_by_state: BTreeMap<u128, u32> = BTreeMap::from([(initial_state.pack(), 0)]);
    // For each state, its predecessor's index and the transition that first reached it. The
    // initial state has no predecessor, so its entry is a placeholder.
    let mut predecessors: Vec<(u32, Step)> = vec![(0, Step::Tick)];
    let mut frontier = vec![initial_state];
    let mut exploration =
        Report { states: 0, transitions: 0, violation: None, reached: BTreeSet::new() };
    let mut successors = Vec::new();
    while !frontier.is_empty() {
        let mut next_frontier = Vec::new();
        for state in frontier {
            let state_index = index_by_state[&state.pack()];
            if state.is_violation(world, &mut decisions, &mut exploration.reached) {
                exploration.violation = Some(path(&predecessors, state_index));
                exploration.states = index_by_state.len();
                return exploration;
            }
            state.successors(world, &mut decisions, &mut successors);
            exploration.transitions += successors.len();
            for (transition, mut successor) in successors.drain(..) {
                if world.instant_disks {
                    successor.complete_disk_steps(world);
                }
                successor.normalize(world);
                let new_index = index_by_state.len() as u32;
                index_by_state.entry(successor.pack()).or_insert_with(|| {
                    predecessors.push((state_index, transition));
                    next_frontier.push(successor);
                    new_index
                });
            }
        }
        frontier = next_frontier;
    }
    exploration.states = index_by_state.len();
    exploration
}

/// The transitions from the initial state to the state with this index.
fn path(predecessors: &[(u32, Step)], mut index: u32) -> Vec<Step> {
    let mut transitions = Vec::new();
    while index != 0 {
        let (predecessor_index, transition) = predecessors[index as usize];
        transitions.push(transition);
        index = predecessor_index;
    }
    transitions.reverse();
    transitions
}

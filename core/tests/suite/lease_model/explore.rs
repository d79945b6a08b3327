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
    /// The steps to the first violation.
    pub(crate) violation: Option<Vec<Step>>,
    /// States of interest that were reached.
    pub(crate) reached: BTreeSet<&'static str>,
}

/// Explores all states. Stops at the first violation.
pub(crate) fn explore(world: &World) -> Report {
    let mut oracle = Oracle::default();
    let start = State::first(world);
    let mut indexes: BTreeMap<u128, u32> = BTreeMap::from([(start.pack(), 0)]);
    // For each state, its predecessor's index and the step that first reached it.
    let mut predecessors: Vec<(u32, Step)> = vec![(0, Step::Tick)];
    let mut frontier = vec![start];
    let mut report =
        Report { states: 0, transitions: 0, violation: None, reached: BTreeSet::new() };
    let mut successors = Vec::new();
    while !frontier.is_empty() {
        let mut next_frontier = Vec::new();
        for state in frontier {
            let from = indexes[&state.pack()];
            if state.is_violation(world, &mut oracle, &mut report.reached) {
                report.violation = Some(path(&predecessors, from));
                report.states = indexes.len();
                return report;
            }
            state.successors(world, &mut oracle, &mut successors);
            report.transitions += successors.len();
            for (step, mut state) in successors.drain(..) {
                if world.instant_disks {
                    state.complete_disk_steps(world);
                }
                state.normalize(world);
                let index = indexes.len() as u32;
                indexes.entry(state.pack()).or_insert_with(|| {
                    predecessors.push((from, step));
                    next_frontier.push(state);
                    index
                });
            }
        }
        frontier = next_frontier;
    }
    report.states = indexes.len();
    report
}

fn path(predecessors: &[(u32, Step)], mut index: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    while index != 0 {
        let (from, step) = predecessors[index as usize];
        steps.push(step);
        index = from;
    }
    steps.reverse();
    steps
}

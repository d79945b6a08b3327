//! Checks whether a history of calls is linearizable: whether some sequential order of the calls
//! explains their answers. The check does not use the Raft log.
//!
//! The algorithm is the backtracking search of Wing and Gong (1993), with two optimizations by Lowe
//! ("Testing for linearizability", 2017). First, calls are linearized just in time, only when the
//! end of a call forces it. Second, each configuration (a state, and the open calls that have taken
//! effect) is visited once. Callers should first split a history by object, which is sound (Herlihy
//! and Wing 1990) and makes the search far cheaper.
//!
//! A call is *open* from its start to its end. A call that never ended may take effect at any later
//! moment, or never. The search has limits on time and memory; exceeding them is a separate error,
//! never a pass.

use std::collections::BTreeSet;
use std::fmt::Debug;

/// The sequential specification of one object.
pub trait SequentialSpec {
    /// The object's state between calls.
    type State: Clone + Ord + Debug;
    /// One step of the object's history: a call, with its answer if it has one.
    type Step: Debug;

    /// The state before the first call.
    fn initial_state(&self) -> Self::State;

    /// The state after `step`, or `None` if the step's answer is impossible in `state`.
    fn apply(&self, state: &Self::State, step: &Self::Step) -> Option<Self::State>;
}

/// A call on one object, with the interval in which it can take effect.
#[derive(Clone, Debug)]
pub struct CallInterval<S> {
    /// The call.
    pub step: S,
    /// The sequence number of the call's start.
    pub start_sequence: u64,
    /// The sequence number of the call's end. With `None`, the call may take effect at any time
    /// after its start, or never.
    pub end_sequence: Option<u64>,
}

/// Limits on the cost of a search.
#[derive(Clone, Copy, Debug)]
pub struct SearchLimits {
    /// The maximum number of times that the search applies a step to a state.
    pub steps_max: u64,
    /// The maximum number of configurations that the search stores at a time.
    pub configurations_max: usize,
}

impl Default for SearchLimits {
    fn default() -> SearchLimits {
        SearchLimits { steps_max: 5_000_000, configurations_max: 200_000 }
    }
}

/// Why a history is not known to be linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckError {
    /// No order of the calls explains this call's answer.
    Violation {
        /// The call's index in the checked list.
        call_index: usize,
        /// The call, and some of the states that were possible just before its end.
        description: String,
    },
    /// The search exceeded a limit.
    LimitExceeded(&'static str),
}

/// The maximum number of concurrently open calls: one for each bit of a `u64`.
const OPEN_CALLS_MAX: usize = 64;

/// A state, and a bit mask of the open calls that have already taken effect. Bit `i` stands for the
/// call in `Search::slots[i]`.
type Configuration<Spec> = (<Spec as SequentialSpec>::State, u64);

/// A search in progress: the open calls, and the configurations that are still possible.
struct Search<'a, Spec: SequentialSpec> {
    spec: &'a Spec,
    calls: &'a [CallInterval<Spec::Step>],
    limits: SearchLimits,
    /// The index of the open call in each slot.
    slots: [Option<usize>; OPEN_CALLS_MAX],
    configurations: BTreeSet<Configuration<Spec>>,
    step_count: u64,
}

/// Searches for an order of the calls that explains all answers.
///
/// # Errors
/// If no such order exists, or the search exceeds `limits`.
///
/// # Panics
/// If two starts or ends have the same sequence number.
pub fn check<Spec: SequentialSpec>(
    spec: &Spec,
    calls: &[CallInterval<Spec::Step>],
    limits: SearchLimits,
) -> Result<(), CheckError> {
    let mut events = Vec::with_capacity(2 * calls.len());
    for (call_index, call) in calls.iter().enumerate() {
        events.push(CallEvent { sequence: call.start_sequence, call_index, is_end: false });
        events.extend(call.end_sequence.map(|sequence| CallEvent {
            sequence,
            call_index,
            is_end: true,
        }));
    }
    events.sort_unstable_by_key(|event| event.sequence);
    let is_strictly_ordered = events.windows(2).all(|pair| pair[0].sequence < pair[1].sequence);
    assert!(is_strictly_ordered, "sequence numbers must be distinct");
    let configurations = BTreeSet::from([(spec.initial_state(), 0)]);
    let slots = [None; OPEN_CALLS_MAX];
    let mut search = Search { spec, calls, limits, slots, configurations, step_count: 0 };
    for CallEvent { call_index, is_end, .. } in events {
        if is_end { search.close_call(call_index)? } else { search.open_call(call_index)? }
    }
    Ok(())
}

/// The start or the end of a call.
struct CallEvent {
    sequence: u64,
    call_index: usize,
    is_end: bool,
}

impl<Spec: SequentialSpec> Search<'_, Spec> {
    fn open_call(&mut self, call_index: usize) -> Result<(), CheckError> {
        let free_slot = self.slots.iter().position(Option::is_none);
        let free_slot = free_slot.ok_or(CheckError::LimitExceeded("too many calls are open"))?;
        self.slots[free_slot] = Some(call_index);
        Ok(())
    }

    /// Ends a call. Applies the open calls in every possible order until this call has taken
    /// effect, and keeps the resulting configurations.
    fn close_call(&mut self, call_index: usize) -> Result<(), CheckError> {
        let slot = self.slots.iter().position(|occupant| *occupant == Some(call_index));
        let slot = slot.expect("a call starts before it ends");
        let closing_bit = 1u64 << slot;
        let initial_configurations = std::mem::take(&mut self.configurations);
        let mut visited = initial_configurations.clone();
        let mut worklist: Vec<Configuration<Spec>> =
            initial_configurations.iter().cloned().collect();
        let mut surviving_configurations = BTreeSet::new();
        while let Some((state, applied_mask)) = worklist.pop() {
            if applied_mask & closing_bit != 0 {
                surviving_configurations.insert((state, applied_mask & !closing_bit));
                continue;
            }
            for (candidate_slot, occupant) in self.slots.iter().enumerate() {
                let Some(candidate_call) = occupant else { continue };
                let candidate_bit = 1u64 << candidate_slot;
                if applied_mask & candidate_bit != 0 {
                    continue;
                }
                self.step_count += 1;
                if self.step_count > self.limits.steps_max {
                    return Err(CheckError::LimitExceeded("too many steps"));
                }
                let Some(next_state) = self.spec.apply(&state, &self.calls[*candidate_call].step)
                else {
                    continue;
                };
                let successor = (next_state, applied_mask | candidate_bit);
                if visited.insert(successor.clone()) {
                    if visited.len() > self.limits.configurations_max {
                        return Err(CheckError::LimitExceeded("too many configurations"));
                    }
                    worklist.push(successor);
                }
            }
        }
        if surviving_configurations.is_empty() {
            let states: Vec<_> =
                initial_configurations.iter().map(|(state, _)| state).take(8).collect();
            let description = format!("{:?} cannot follow {states:?}", self.calls[call_index].step);
            return Err(CheckError::Violation { call_index, description });
        }
        self.slots[slot] = None;
        self.configurations = surviving_configurations;
        Ok(())
    }
}

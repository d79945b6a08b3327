//! A fake node: shims that outlive the agent, and the ground truth of which tasks ran.

use crate::agent::{Action, AssignmentId, ObservedExit, ObservedShim, ShimEvent};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use yard_common::ExitCause;

const SIGKILL: i32 = 9;

/// A fake shim. It also stands for the record that a real shim keeps on disk, so it remains after
/// the shim has died.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FakeShim {
    pub(super) is_dead: bool,
    pub(super) is_prepared: bool,
    /// Why the preparation failed, if it did.
    pub(super) failure: Option<ExitCause>,
    pub(super) has_received_start: bool,
    /// The number of tasks that the chain may run: its length at the start, or less after it was
    /// truncated.
    pub(super) startable_count: u32,
    /// The number of tasks of the chain that have started.
    pub(super) started_count: u32,
    pub(super) exits: Vec<ObservedExit>,
    /// Whether ranks of the last started task are running.
    pub(super) has_running_ranks: bool,
    pub(super) has_received_stop: bool,
    pub(super) has_received_kill: bool,
}

/// A step that a shim takes if its state allows it.
#[derive(Clone, Copy, Debug)]
pub(super) enum ShimStep {
    Prepare,
    FailPrepare(ExitCause),
    StartNextTask,
    /// The running task exits with this cause.
    ExitTask(ExitCause),
    Die,
    /// A requested kill completes, and the assignment is reaped.
    FinishKill,
}

/// A fake node and its shims.
#[derive(Debug, Default)]
pub(super) struct FakeNode {
    pub(super) shims: BTreeMap<AssignmentId, FakeShim>,
    /// Events for the agent, in order. They are lost when the agent crashes.
    pub(super) events: VecDeque<(AssignmentId, ShimEvent)>,
    /// How often each task started, by assignment and position in the chain. This survives all
    /// crashes.
    pub(super) start_counts: BTreeMap<(AssignmentId, u32), u32>,
    /// The exit that the shim recorded for each task.
    pub(super) recorded_exits: BTreeMap<(AssignmentId, u32), ObservedExit>,
    /// Assignments for which the agent has written a `Reaped` report.
    pub(super) reported_reaped: BTreeSet<AssignmentId>,
    /// Assignments whose shims were destroyed together with their records.
    pub(super) destroyed_shims: BTreeSet<AssignmentId>,
    /// Assignments with a pending kill that was requested while they had no shim.
    kills_without_shim: BTreeSet<AssignmentId>,
    /// The time until which tasks may start: the lease's deadline under `strict` isolation, which
    /// the agent gives to real shims through shared memory.
    pub(super) start_deadline_ms: u64,
}

impl FakeShim {
    fn can_start_next_task(&self) -> bool {
        self.is_prepared
            && self.has_received_start
            && !self.has_received_stop
            && !self.has_running_ranks
            && self.started_count < self.startable_count
    }
}

impl FakeNode {
    /// Executes an action idempotently.
    pub(super) fn perform(&mut self, action: &Action) {
        match *action {
            Action::Prepare(id) => {
                self.shims.entry(id).or_default();
            }
            Action::Start { id, len } => {
                let Some(shim) = self.shims.get_mut(&id) else { return };
                if !shim.has_received_start {
                    shim.has_received_start = true;
                    shim.startable_count = len;
                }
            }
            Action::Truncate { id, len } => self.truncate_chain(id, len),
            Action::SignalStop(id) => {
                if let Some(shim) = self.shims.get_mut(&id) {
                    shim.has_received_stop = true;
                    self.truncate_chain(id, 0);
                }
            }
            Action::Kill(id) => match self.shims.get_mut(&id) {
                Some(shim) => shim.has_received_kill = true,
                None => {
                    self.kills_without_shim.insert(id);
                }
            },
            Action::Release(id) => {
                let released_shim = self.shims.remove(&id);
                assert!(
                    !released_shim.is_some_and(|shim| shim.has_running_ranks),
                    "{id} released while it runs"
                );
            }
            Action::WriteAndFlush(_)
            | Action::WriteUnflushed(_)
            | Action::Send(_)
            | Action::SetTimer(_)
            | Action::ResetState(_) => {
                unreachable!("not an action for the node: {action:?}")
            }
        }
    }

    /// Shortens a chain to `len` tasks, but never drops a task that has started.
    fn truncate_chain(&mut self, id: AssignmentId, len: u32) {
        let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) else { return };
        shim.startable_count = shim.startable_count.min(len.max(shim.started_count));
        let len = shim.startable_count;
        self.events.push_back((id, ShimEvent::Truncated(len)));
    }

    /// Makes a shim take a step. Returns whether the step was possible. If the assignment is in
    /// `kills_without_shim`, its kill completes instead, whatever the step.
    pub(super) fn step_shim(&mut self, id: AssignmentId, step: ShimStep, now_ms: u64) -> bool {
        if self.kills_without_shim.remove(&id) {
            self.events.push_back((id, ShimEvent::Reaped));
            return true;
        }
        let is_lease_valid = now_ms < self.start_deadline_ms;
        let Some(shim) = self.shims.get_mut(&id) else { return false };
        let is_healthy = !shim.is_dead && !shim.has_received_kill && shim.failure.is_none();
        match step {
            ShimStep::Prepare if is_healthy && !shim.is_prepared => {
                shim.is_prepared = true;
                self.events.push_back((id, ShimEvent::Prepared));
            }
            ShimStep::FailPrepare(cause) if is_healthy && !shim.is_prepared => {
                shim.failure = Some(cause);
                self.events.push_back((id, ShimEvent::Failed(cause)));
            }
            ShimStep::StartNextTask
                if is_healthy && shim.can_start_next_task() && is_lease_valid =>
            {
                let position = shim.started_count;
                shim.started_count += 1;
                shim.has_running_ranks = true;
                *self.start_counts.entry((id, position)).or_default() += 1;
                assert_eq!(self.start_counts[&(id, position)], 1, "{id} started {position} twice");
                assert!(
                    !self.reported_reaped.contains(&id),
                    "{id} started {position} after `Reaped`"
                );
                // The event carries the number of tasks that have started.
                self.events.push_back((id, ShimEvent::Started(position + 1)));
            }
            ShimStep::ExitTask(cause)
                if !shim.is_dead && !shim.has_received_kill && shim.has_running_ranks =>
            {
                let was_stopped = shim.has_received_stop;
                self.record_exit(id, ObservedExit { cause, was_stopped, rank: None });
            }
            ShimStep::Die if !shim.is_dead => {
                shim.is_dead = true;
                let started_count = shim.started_count;
                self.events.push_back((id, ShimEvent::Died { started_count }));
            }
            ShimStep::FinishKill if shim.has_received_kill => {
                if shim.has_running_ranks && shim.is_dead {
                    // The dead shim cannot record a wait status.
                    shim.has_running_ranks = false;
                } else if shim.has_running_ranks {
                    let cause = ExitCause::Signaled(SIGKILL);
                    self.record_exit(id, ObservedExit { cause, was_stopped: true, rank: None });
                }
                self.shims.entry(id).or_default().is_dead = true;
                self.events.push_back((id, ShimEvent::Reaped));
            }
            ShimStep::Prepare
            | ShimStep::FailPrepare(_)
            | ShimStep::StartNextTask
            | ShimStep::ExitTask(_)
            | ShimStep::Die
            | ShimStep::FinishKill => return false,
        }
        true
    }

    fn record_exit(&mut self, id: AssignmentId, exit: ObservedExit) {
        let shim = self.shims.entry(id).or_default();
        let position = shim.started_count - 1;
        shim.has_running_ranks = false;
        shim.exits.push(exit);
        self.recorded_exits.insert((id, position), exit);
        self.events
            .push_back((id, ShimEvent::Exited { first_position: position, exits: vec![exit] }));
    }

    /// Makes a shim resend its `Prepared`, `Started` and `Exited` events.
    pub(super) fn resend_events(&mut self, id: AssignmentId) {
        let Some(shim) = self.shims.get(&id).filter(|shim| !shim.is_dead) else { return };
        if shim.is_prepared {
            self.events.push_back((id, ShimEvent::Prepared));
        }
        if shim.started_count > 0 {
            self.events.push_back((id, ShimEvent::Started(shim.started_count)));
        }
        let exits = shim.exits.clone();
        self.events.push_back((id, ShimEvent::Exited { first_position: 0, exits }));
    }

    /// Destroys a shim with its records and ranks, and drops its pending events.
    pub(super) fn destroy_shim(&mut self, id: AssignmentId) {
        self.shims.remove(&id);
        self.events.retain(|(event_id, _)| *event_id != id);
        self.destroyed_shims.insert(id);
    }

    /// Reboots the node: all processes are gone, and the shims' records remain.
    pub(super) fn reboot(&mut self) {
        self.events.clear();
        self.kills_without_shim.clear();
        self.start_deadline_ms = 0;
        for shim in self.shims.values_mut() {
            shim.is_dead = true;
            shim.has_running_ranks = false;
        }
    }

    /// The shims as a restarted agent observes them.
    pub(super) fn observed_shims(&self) -> Vec<ObservedShim> {
        let observe = |(id, shim): (&AssignmentId, &FakeShim)| ObservedShim {
            id: *id,
            is_alive: !shim.is_dead,
            is_prepared: shim.is_prepared,
            has_received_start: shim.has_received_start,
            started_count: shim.started_count,
            startable_count: shim.startable_count,
            exits: shim.exits.clone(),
            failure: shim.failure,
            checkpoint: None,
            progress: None,
        };
        self.shims.iter().map(observe).collect()
    }

    /// Whether ranks of this assignment are running.
    pub(super) fn has_running_ranks(&self, id: AssignmentId) -> bool {
        self.shims.get(&id).is_some_and(|shim| shim.has_running_ranks)
    }

    /// The assignments for which a step may be possible.
    pub(super) fn assignment_ids(&self) -> Vec<AssignmentId> {
        self.shims.keys().chain(&self.kills_without_shim).copied().collect()
    }
}

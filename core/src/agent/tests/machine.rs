//! A fake node: shims that outlive the agent, and the ground truth of which tasks ran.

use crate::agent::{Action, AssignmentId, Ending, Found, ShimEvent};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use yard_common::ExitCause;

/// A fake shim, including its record on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Shim {
    pub(super) dead: bool,
    pub(super) prepared: bool,
    pub(super) failed: Option<ExitCause>,
    pub(super) start_given: bool,
    pub(super) len: u32,
    pub(super) started: u32,
    pub(super) endings: Vec<Ending>,
    /// Whether ranks of the last started task are running.
    pub(super) running: bool,
    pub(super) signalled: bool,
    pub(super) kill_given: bool,
}

/// A step that a shim takes if its state allows it.
#[derive(Clone, Copy, Debug)]
pub(super) enum ShimStep {
    Prepare,
    FailPrepare(ExitCause),
    StartNext,
    /// The running task exits with this status.
    End(ExitCause),
    Die,
    /// A requested kill completes, and the assignment is reaped.
    FinishKill,
}

/// A fake node and its shims.
#[derive(Debug, Default)]
pub(super) struct Machine {
    pub(super) shims: BTreeMap<AssignmentId, Shim>,
    /// Events for the agent, in order. They are lost when the agent crashes.
    pub(super) events: VecDeque<(AssignmentId, ShimEvent)>,
    /// How often each task started, by assignment and position. This survives all crashes.
    pub(super) starts: BTreeMap<(AssignmentId, u32), u32>,
    /// The exit that the shim recorded for each task.
    pub(super) recorded_endings: BTreeMap<(AssignmentId, u32), Ending>,
    /// Assignments for which the agent has written a `Reaped` report.
    pub(super) reported_reaped: BTreeSet<AssignmentId>,
    /// Assignments whose shims were destroyed together with their records.
    pub(super) damaged: BTreeSet<AssignmentId>,
    /// Assignments that have no shim, and whose requested kill has not completed yet.
    kills_without_shim: BTreeSet<AssignmentId>,
    /// Until when a task may start: the strict deadline in shared memory.
    pub(super) start_until_ms: u64,
}

impl Shim {
    fn can_start_next_task(&self) -> bool {
        self.prepared
            && self.start_given
            && !self.signalled
            && !self.running
            && self.started < self.len
    }
}

impl Machine {
    /// Executes an action idempotently.
    pub(super) fn order(&mut self, action: &Action) {
        match *action {
            Action::Prepare(id) => {
                self.shims.entry(id).or_default();
            }
            Action::Start { id, len } => {
                let Some(shim) = self.shims.get_mut(&id) else { return };
                if !shim.start_given {
                    shim.start_given = true;
                    shim.len = len;
                }
            }
            Action::Cut { id, len } => self.cut(id, len),
            Action::SignalStop(id) => {
                if let Some(shim) = self.shims.get_mut(&id) {
                    shim.signalled = true;
                    self.cut(id, 0);
                }
            }
            Action::Kill(id) => match self.shims.get_mut(&id) {
                Some(shim) => shim.kill_given = true,
                None => {
                    self.kills_without_shim.insert(id);
                }
            },
            Action::Release(id) => {
                let released_shim = self.shims.remove(&id);
                assert!(
                    !released_shim.is_some_and(|shim| shim.running),
                    "{id} released while it runs"
                );
            }
            Action::Persist(_)
            | Action::Note(_)
            | Action::Send(_)
            | Action::SetTimer(_)
            | Action::BeginAnew(_) => {
                unreachable!("not for the machine: {action:?}")
            }
        }
    }

    fn cut(&mut self, id: AssignmentId, len: u32) {
        let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.dead) else { return };
        shim.len = shim.len.min(len.max(shim.started));
        let len = shim.len;
        self.events.push_back((id, ShimEvent::Cut(len)));
    }

    /// Makes a shim take a step. Returns whether the step was possible.
    pub(super) fn step(&mut self, id: AssignmentId, step: ShimStep, now_ms: u64) -> bool {
        if self.kills_without_shim.remove(&id) {
            self.events.push_back((id, ShimEvent::Reaped));
            return true;
        }
        let is_lease_valid = now_ms < self.start_until_ms;
        let Some(shim) = self.shims.get_mut(&id) else { return false };
        let is_healthy = !shim.dead && !shim.kill_given && shim.failed.is_none();
        match step {
            ShimStep::Prepare if is_healthy && !shim.prepared => {
                shim.prepared = true;
                self.events.push_back((id, ShimEvent::Prepared));
            }
            ShimStep::FailPrepare(cause) if is_healthy && !shim.prepared => {
                shim.failed = Some(cause);
                self.events.push_back((id, ShimEvent::Failed(cause)));
            }
            ShimStep::StartNext if is_healthy && shim.can_start_next_task() && is_lease_valid => {
                let position = shim.started;
                shim.started += 1;
                shim.running = true;
                *self.starts.entry((id, position)).or_default() += 1;
                assert_eq!(self.starts[&(id, position)], 1, "{id} started {position} twice");
                assert!(
                    !self.reported_reaped.contains(&id),
                    "{id} started {position} after `Reaped`"
                );
                self.events.push_back((id, ShimEvent::Started(position + 1)));
            }
            ShimStep::End(status) if !shim.dead && !shim.kill_given && shim.running => {
                let was_stopped = shim.signalled;
                self.end(id, Ending { status, stopped: was_stopped, rank: None });
            }
            ShimStep::Die if !shim.dead => {
                shim.dead = true;
                let started_count = shim.started;
                self.events.push_back((id, ShimEvent::Died { started: started_count }));
            }
            ShimStep::FinishKill if shim.kill_given => {
                if shim.running && shim.dead {
                    // The dead shim cannot record a wait status.
                    shim.running = false;
                } else if shim.running {
                    let status = ExitCause::Signaled(9);
                    self.end(id, Ending { status, stopped: true, rank: None });
                }
                self.shims.entry(id).or_default().dead = true;
                self.events.push_back((id, ShimEvent::Reaped));
            }
            ShimStep::Prepare
            | ShimStep::FailPrepare(_)
            | ShimStep::StartNext
            | ShimStep::End(_)
            | ShimStep::Die
            | ShimStep::FinishKill => return false,
        }
        true
    }

    fn end(&mut self, id: AssignmentId, exit: Ending) {
        let shim = self.shims.entry(id).or_default();
        let position = shim.started - 1;
        shim.running = false;
        shim.endings.push(exit);
        self.recorded_endings.insert((id, position), exit);
        self.events.push_back((id, ShimEvent::Ended { first: position, endings: vec![exit] }));
    }

    /// Makes a shim resend its `Prepared`, `Started` and `Exited` events.
    pub(super) fn repeat(&mut self, id: AssignmentId) {
        let Some(shim) = self.shims.get(&id).filter(|shim| !shim.dead) else { return };
        if shim.prepared {
            self.events.push_back((id, ShimEvent::Prepared));
        }
        if shim.started > 0 {
            self.events.push_back((id, ShimEvent::Started(shim.started)));
        }
        let exits = shim.endings.clone();
        self.events.push_back((id, ShimEvent::Ended { first: 0, endings: exits }));
    }

    /// Destroys a shim with its records and ranks, and drops its pending events.
    pub(super) fn damage(&mut self, id: AssignmentId) {
        self.shims.remove(&id);
        self.events.retain(|(event_id, _)| *event_id != id);
        self.damaged.insert(id);
    }

    /// Reboots the node: all processes are gone, and the shims' records remain.
    pub(super) fn reboot(&mut self) {
        self.events.clear();
        self.kills_without_shim.clear();
        self.start_until_ms = 0;
        for shim in self.shims.values_mut() {
            shim.dead = true;
            shim.running = false;
        }
    }

    /// The shims as a restarted agent observes them.
    pub(super) fn found(&self) -> Vec<Found> {
        let observe = |(id, shim): (&AssignmentId, &Shim)| Found {
            id: *id,
            alive: !shim.dead,
            prepared: shim.prepared,
            start_given: shim.start_given,
            started: shim.started,
            len: shim.len,
            endings: shim.endings.clone(),
            failed: shim.failed,
            checkpoint: None,
            progress: None,
        };
        self.shims.iter().map(observe).collect()
    }

    /// Whether ranks of this assignment are running.
    pub(super) fn runs(&self, id: AssignmentId) -> bool {
        self.shims.get(&id).is_some_and(|shim| shim.running)
    }

    /// The assignments for which a step may be possible.
    pub(super) fn ids(&self) -> Vec<AssignmentId> {
        self.shims.keys().chain(&self.kills_without_shim).copied().collect()
    }
}

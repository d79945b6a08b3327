//! Stages of an assignment (see `staging`): what it needs from elsewhere comes before it has a
//! shim, what its ranks leave is saved before anybody hears that nothing of it is left, and all is
//! let go of then.
//!
//! Somebody else carries them out, as that takes time. While something is brought, the assignment
//! has no shim, only what the shim will be told; so a stop or a kill finds nothing that runs. The
//! end of ranks is told at once: whoever needs what they leave waits until no process is left.
//! Nothing of that is on disk: shims tell the next agent all of it again.

use super::check::PreflightFailure;
use super::event_loop::EventLoop;
use super::shims::Shim;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use yard_agent_base::task_files::open_stream;
use yard_agent_shim::launch::{Assignment, Orders};
use yard_common::cause::{Fault, PrepareStep};
use yard_core::agent::{AssignmentId, DesiredPhase, Input, ShimEvent};

/// How long saving may take, in milliseconds. What is not saved by then is told.
const SAVE_MS_MAX: u64 = 600_000;
/// The same for an assignment that somebody has stopped.
const STOPPED_SAVE_MS_MAX: u64 = 120_000;

/// Which assignments have stages, and who runs them.
#[derive(Clone, Debug)]
pub struct Stages {
    /// Whether an assignment has any.
    pub applies: fn(&Assignment) -> bool,
    /// Where the driver sends its orders.
    pub queue: mpsc::Sender<StageOrder>,
}

/// What is to be done for an assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StageOrder {
    /// Bring what it needs. The answer is `Handle::brought`.
    Bring(AssignmentId),
    /// Save what its ranks have left. The answer is `Handle::saved`. Asked for again: in less time.
    Save {
        /// Which.
        id: AssignmentId,
        /// How long that may take, in milliseconds.
        within_ms: u64,
    },
    /// Let go of what was brought, wholly or in part. The answer is `Handle::let_go`.
    LetGo(AssignmentId),
}

/// How far assignments are that have stages.
#[derive(Debug, Default)]
pub(super) struct Staged {
    /// Those that wait for what they need.
    bringing: BTreeSet<AssignmentId>,
    /// Those of which nothing is saved yet.
    unsaved: BTreeSet<AssignmentId>,
    /// Those of which something is being saved, and how long that may take, in milliseconds. No
    /// process of them is left.
    saving: BTreeMap<AssignmentId, u64>,
}

impl Staged {
    pub(super) fn is_waiting(&self, id: AssignmentId) -> bool {
        self.bringing.contains(&id)
    }

    /// It waits for nothing any more. Returns whether it did.
    pub(super) fn drop_waiting(&mut self, id: AssignmentId) -> bool {
        let waited = self.bringing.remove(&id);
        if waited {
            self.unsaved.remove(&id);
        }
        waited
    }

    /// It is let go.
    pub(super) fn forget(&mut self, id: AssignmentId) {
        self.unsaved.remove(&id);
        self.saving.remove(&id);
    }
}

impl EventLoop {
    fn has_stages(&self, orders: &Orders) -> bool {
        self.options.stages.as_ref().is_some_and(|stages| (stages.applies)(&orders.assignment))
    }

    /// Notes that an assignment has stages. Returns whether it does.
    pub(super) fn note_stages(&mut self, id: AssignmentId, orders: &Orders) -> bool {
        let has = self.has_stages(orders);
        if has {
            self.staged.unsaved.insert(id);
        }
        has
    }

    /// Returns false if too much is asked for. If nobody listens any more, this agent ends: what it
    /// waits for then, the next one asks for again.
    fn ask(&self, order: StageOrder) -> bool {
        let sent = self.options.stages.as_ref().map(|stages| stages.queue.try_send(order));
        !matches!(sent, None | Some(Err(TrySendError::Full(_))))
    }

    /// Has somebody bring what an assignment needs. Returns whether that is waited for.
    pub(super) fn ask_stages(&mut self, id: AssignmentId, orders: &Orders) -> bool {
        if !self.note_stages(id, orders) {
            return false;
        }
        self.shims.insert(id, Shim::waiting(self.paths.shim(id)));
        self.staged.bringing.insert(id);
        if !self.ask(StageOrder::Bring(id)) {
            let why = "too many jobs are waiting for their data on this node".into();
            self.on_brought(id, Err(PreflightFailure { step: PrepareStep::Limits, why }));
        }
        true
    }

    /// A stage takes its time.
    pub(super) fn on_brings(&mut self, id: AssignmentId, stage: &str, since_ms: u64) {
        if self.staged.bringing.contains(&id) {
            self.note_step(id, Some((stage.into(), since_ms)));
        }
    }

    /// All is there, or something is not.
    pub(super) fn on_brought(&mut self, id: AssignmentId, outcome: Result<(), PreflightFailure>) {
        if !self.staged.bringing.remove(&id) {
            return;
        }
        self.note_step(id, None);
        match outcome {
            Ok(()) => {
                let orders = self.orders(id);
                if !self.ask_check(id, orders.as_ref()) {
                    self.make(id);
                }
            }
            Err(failure) => self.refuse(id, &failure),
        }
    }

    /// Tells the automaton what a shim says. That nothing is left waits until what its ranks have
    /// left is saved.
    pub(super) fn tell(&mut self, id: AssignmentId, event: ShimEvent) {
        match event {
            // No rank has started, and none has left anything.
            ShimEvent::Failed(_) => drop(self.staged.unsaved.remove(&id)),
            ShimEvent::Reaped if self.staged.saving.contains_key(&id) || self.save(id) => return,
            _ => {}
        }
        self.inputs.push_back(Input::Shim(id, event));
    }

    /// Has somebody save what ranks have left. Returns whether that is waited for.
    fn save(&mut self, id: AssignmentId) -> bool {
        if !self.staged.unsaved.remove(&id) || !self.has_started(id) {
            return false;
        }
        let is_stopped = self.kept().records.get(&id).is_some_and(|record| record.stop.is_some());
        let within_ms = if is_stopped { STOPPED_SAVE_MS_MAX } else { SAVE_MS_MAX };
        let is_asked = self.ask(StageOrder::Save { id, within_ms });
        match is_asked {
            true => drop(self.staged.saving.insert(id, within_ms)),
            false => {
                tracing::warn!(
                    assignment = %id,
                    "skipping the save of a job's data: the staging queue is full"
                )
            }
        }
        is_asked
    }

    /// Whoever cancels a job, or wants its node back, waits less for what is being saved.
    pub(super) fn hurry_saves(&mut self) {
        let is_wanted_back = |id: &AssignmentId| {
            let record = self.kept().records.get(id);
            let phase = record.map(|record| record.assignment.phase);
            let Some(DesiredPhase::Stop { cause, .. }) = phase else { return false };
            matches!(cause.fault(), Fault::Request | Fault::Reclaim)
        };
        let slow = self.staged.saving.iter().filter(|(_, ms)| **ms > STOPPED_SAVE_MS_MAX);
        let ids: Vec<_> = slow.map(|(id, _)| *id).filter(is_wanted_back).collect();
        for id in ids {
            if self.ask(StageOrder::Save { id, within_ms: STOPPED_SAVE_MS_MAX }) {
                self.staged.saving.insert(id, STOPPED_SAVE_MS_MAX);
            }
        }
    }

    /// Whether a rank may have run, also by what the automaton is yet to be told.
    fn has_started(&self, id: AssignmentId) -> bool {
        let tells = |event: &ShimEvent| match event {
            ShimEvent::Started(count) | ShimEvent::Died { started: count } => *count > 0,
            ShimEvent::Ended { .. } => true,
            ShimEvent::Prepared | ShimEvent::Failed(_) | ShimEvent::Cut(_) | ShimEvent::Reaped => {
                false
            }
        };
        // One that is left over from a record that is gone has ended elsewhere.
        let Some(record) = self.kept().records.get(&id) else { return false };
        record.started > 0
            || self.inputs.iter().any(|input| match input {
                Input::Shim(of, event) => *of == id && tells(event),
                _ => false,
            })
    }

    /// What ranks have left is saved, but for this.
    pub(super) fn on_saved(&mut self, id: AssignmentId, lost: &[String]) {
        if let Some(orders) = self.orders(id).filter(|_| !lost.is_empty())
            && let Some((task, attempt)) = orders.chain.tasks().last()
        {
            let logs = self.paths.attempt_logs(orders.assignment.job, task, attempt);
            // Beside its output, for people.
            let file = open_stream(&logs.join("prepare.err"));
            let _ = file.and_then(|mut file| writeln!(file, "{}", lost.join("\n")));
        }
        if self.staged.saving.remove(&id).is_some() {
            self.inputs.push_back(Input::Shim(id, ShimEvent::Reaped));
        }
    }

    /// Has somebody let go of what an assignment had. Returns whether that is waited for: until
    /// then its directory stays, by which the next agent finds it.
    pub(super) fn ask_to_let_go(&self, id: AssignmentId, orders: Option<&Orders>) -> bool {
        let has_stages = orders.is_some_and(|orders| self.has_stages(orders));
        if !has_stages {
            return false;
        }
        if !self.ask(StageOrder::LetGo(id)) {
            tracing::warn!(
                assignment = %id,
                "the staging queue is full; a job's staged data remains until the agent restarts"
            );
        }
        true
    }

    /// Nothing is left of it elsewhere.
    pub(super) fn on_let_go(&self, id: AssignmentId) {
        if !self.shims.contains_key(&id) {
            self.cleaner.remove(&self.paths.shim(id));
        }
    }
}

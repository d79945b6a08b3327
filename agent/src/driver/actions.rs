//! Execution of the automaton's actions, and what comes back from shims.

use super::admission::Refusal;
use super::event_loop::EventLoop;
use super::handle::{DriverError, Released};
use super::orphans::Orphans;
use super::shims::{Shim, make_directory};
use crate::limits::{DETAIL_BYTES_MAX, RELEASED_MAX};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Child;
use yard_agent_base::cgroup::Group;
use yard_agent_base::paths::tag;
use yard_agent_base::shim_dir::{DETAIL, RECORD};
use yard_agent_shim::launch::{Assignment, Orders};
use yard_agent_shim::prepare::{Finished, undo};
use yard_agent_shim::shim::message::{FromShim, State};
use yard_agent_shim::shim::record::History;
use yard_agent_shim::shim::{read_checkpoint, read_progress};
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_core::agent::{
    Action, AssignmentId, Desired, DesiredAssignment, Ending, Input, ShimEvent,
};

impl EventLoop {
    /// Does one thing. What cannot be done is told to the automaton, never an error: the storage
    /// of the agent itself is all that ends it.
    pub(super) fn act(&mut self, action: Action) {
        match action {
            // Taken out before.
            Action::Persist(_) | Action::Note(_) | Action::BeginAnew(_) => {}
            Action::Prepare(id) => self.prepare(id),
            Action::Start { id, len } => self.with(id, |shim| shim.start(len)),
            Action::Cut { id, len } => self.cut(id, len),
            Action::SignalStop(id) => self.signal_stop(id),
            Action::Kill(id) => self.kill(id),
            Action::Release(id) => self.release(id),
            Action::Send(report) => {
                let sent = self.reports.as_ref().map(|reports| reports.try_send(report));
                if matches!(sent, Some(Err(_))) {
                    // The stream is over, or does not take what it asked for.
                    self.reports = None;
                }
            }
            Action::SetTimer(at_ms) => {
                self.timers.insert(at_ms);
            }
        }
    }

    fn with(&mut self, id: AssignmentId, order: impl FnOnce(&mut Shim)) {
        if let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) {
            order(shim);
        }
    }

    /// One that has no shim yet starts none of what is called back.
    fn cut(&mut self, id: AssignmentId, len: u32) {
        self.with(id, |shim| shim.cut(len));
        if self.is_waiting(id) {
            self.tell(id, ShimEvent::Cut(len));
        }
    }

    fn prepare(&mut self, id: AssignmentId) {
        if self.shims.contains_key(&id) {
            return;
        }
        // What is wrong with its details is told by its preparation.
        let orders = self.orders(id);
        let is_brought = orders.as_ref().is_some_and(|orders| self.ask_stages(id, orders));
        if !is_brought && !self.ask_check(id, orders.as_ref()) {
            self.make(id);
        }
    }

    /// Makes the shim of an assignment, and tells it what it was to be told meanwhile.
    pub(super) fn make(&mut self, id: AssignmentId) {
        let waiting = self.shims.remove(&id);
        let directory = self.paths.shim(id);
        match self.make_shim(id, &directory) {
            Ok(mut shim) => {
                shim.follow(waiting);
                self.shims.insert(id, shim);
            }
            Err(refusal) => {
                tracing::error!(assignment = %id, error = refusal.text, "cannot start the shim");
                self.shims.insert(id, Shim::dead(directory));
                self.tell(id, ShimEvent::Failed(ExitCause::PrepareFailed(refusal.step)));
            }
        }
    }

    fn signal_stop(&mut self, id: AssignmentId) {
        match self.drop_waiting(id) {
            // Nothing of it has started, and nothing will.
            true => self.tell(id, ShimEvent::Cut(0)),
            false => {
                self.note_late(id);
                self.with(id, Shim::signal_stop);
            }
        }
    }

    fn kill(&mut self, id: AssignmentId) {
        if !self.drop_waiting(id) {
            self.note_late(id);
        }
        match self.shims.get_mut(&id) {
            Some(shim) if !shim.is_dead => shim.kill(),
            Some(shim) => {
                let history = History::read(&shim.directory().join(RECORD)).unwrap_or_default();
                self.watch_orphans(id, history);
            }
            None => self.watch_orphans(id, History::default()),
        }
    }

    /// What is known of those that do not end.
    pub(super) fn stuck(&self, id: AssignmentId) -> Option<String> {
        let told = self.shims.get(&id).and_then(|shim| shim.stuck.clone());
        told.or_else(|| self.orphans.get(&id).and_then(Orphans::stuck))
    }

    /// The control group that an assignment was given with these orders. An agent that was set up
    /// anew since may have others, or none.
    pub(super) fn group(&self, id: AssignmentId, orders: Option<&Orders>) -> Group {
        let given = orders.map(|orders| orders.settings.cgroups());
        given.as_ref().unwrap_or(&self.options.cgroups).find(&tag(id))
    }

    /// Kills what has no shim, and looks until nothing is left.
    fn watch_orphans(&mut self, id: AssignmentId, history: History) {
        let orders = self.orders(id);
        let group = self.group(id, orders.as_ref());
        let mark = yard_agent_shim::launch::mark(&self.settings, &tag(id));
        let this_boot = history.boot == Some(self.settings.boot);
        let mains = if this_boot { history.processes } else { Vec::new() };
        let mut orphans = Orphans::new(group, mark, mains);
        if let Some(orders) = orders {
            orphans = orphans.with_scratch(&self.paths.scratch(orders.assignment.job, id));
        }
        if orphans.kill() {
            self.tell(id, ShimEvent::Reaped);
        } else {
            self.orphans.insert(id, orphans);
        }
    }

    /// Removes everything but the output of the ranks.
    pub(super) fn release(&mut self, id: AssignmentId) {
        self.drop_waiting(id);
        self.refused.remove(&id);
        let child = self.shims.remove(&id).and_then(Shim::leave);
        self.cpus.forget(id);
        self.staged.forget(id);
        self.quota_monitor.forget(id);
        let orders = self.orders(id);
        self.leaving.push((child, self.group(id, orders.as_ref())));
        if let Some(orders) = &orders {
            let remove = |path: &Path| self.cleaner.remove(path);
            undo(&Finished { orders, paths: &self.paths, remove: &remove });
            self.note_released(orders);
        }
        // Last: while it is there, the next agent does all of this again.
        if !self.ask_to_let_go(id, orders.as_ref()) {
            self.cleaner.remove(&self.paths.shim(id));
        }
    }

    /// Remembers whose output nobody may have looked at since it ended.
    fn note_released(&mut self, orders: &Orders) {
        if self.released.len() >= RELEASED_MAX {
            self.released.pop_front();
        }
        let (id, job, chain) = (orders.id, orders.assignment.job, orders.chain.clone());
        self.released.push_back(Released { id, job, chain });
    }

    /// Takes in what shims say.
    pub(super) fn hear_shims(&mut self) {
        let mut said = Vec::new();
        for (id, shim) in &mut self.shims {
            said.extend(shim.receive().into_iter().map(|message| (*id, message)));
        }
        for (id, message) in said {
            self.hear(id, message);
        }
    }

    fn hear(&mut self, id: AssignmentId, message: FromShim) {
        match message {
            FromShim::State(state) => self.hear_state(id, state),
            FromShim::Prepared => {
                self.note_step(id, None);
                self.tell(id, ShimEvent::Prepared);
            }
            FromShim::Failed(cause) => {
                self.note_step(id, None);
                self.tell(id, ShimEvent::Failed(cause));
            }
            FromShim::Preparing(step, since) => self.note_step(id, Some((step, since))),
            FromShim::Started(count) => self.tell(id, ShimEvent::Started(count)),
            FromShim::Ended(first, ends) => {
                let endings: Vec<Ending> = ends.into_iter().map(Ending::from).collect();
                self.ask_check_after(id, &endings);
                self.tell(id, ShimEvent::Ended { first, endings });
            }
            FromShim::Checkpoint(report) => self.inputs.push_back(Input::Checkpoint(id, report)),
            FromShim::CheckpointProgress => self.inputs.push_back(Input::CheckpointProgress(id)),
            FromShim::Progress(progress) => self.inputs.push_back(Input::Progress(id, progress)),
            FromShim::Cut(len) => self.tell(id, ShimEvent::Cut(len)),
            FromShim::Reaped => self.tell(id, ShimEvent::Reaped),
            FromShim::Stuck(text) => {
                tracing::warn!(assignment = %id, text, "killed processes have not exited");
                if let Some(shim) = self.shims.get_mut(&id) {
                    shim.stuck = Some(text);
                }
            }
            // It was told already what to do next.
            FromShim::Standby => {}
        }
    }

    /// Notes which step of preparing takes its time.
    pub(super) fn note_step(&mut self, id: AssignmentId, step: Option<(String, u64)>) {
        if let Some(shim) = self.shims.get_mut(&id) {
            shim.preparing = step;
        }
    }

    /// The whole state, in the order in which it came about.
    fn hear_state(&mut self, id: AssignmentId, state: State) {
        // A step that still takes its time is told behind the state.
        self.note_step(id, None);
        if state.prepared {
            self.tell(id, ShimEvent::Prepared);
        }
        if let Some(cause) = state.failed {
            self.tell(id, ShimEvent::Failed(cause));
        }
        if state.started > 0 {
            self.tell(id, ShimEvent::Started(state.started));
        }
        self.inputs.extend(state.checkpoint.map(|report| Input::Checkpoint(id, report)));
        self.inputs.extend(state.progress.map(|progress| Input::Progress(id, progress)));
        let endings: Vec<Ending> = state.endings.into_iter().map(Ending::from).collect();
        if !endings.is_empty() {
            self.tell(id, ShimEvent::Ended { first: 0, endings });
        }
        if state.start_given {
            self.tell(id, ShimEvent::Cut(state.len));
        }
        if state.reaped {
            self.tell(id, ShimEvent::Reaped);
        }
    }

    /// Looks at what cannot be waited for.
    pub(super) fn look(&mut self) -> Result<(), DriverError> {
        let now_ms = sys::boot_ms();
        if self.timers.first().is_some_and(|at_ms| *at_ms <= now_ms) {
            self.timers.retain(|at_ms| *at_ms > now_ms);
            self.inputs.push_back(Input::Tick);
        }
        self.standby.refill();
        let lives = |child: &mut Child| matches!(child.try_wait(), Ok(None));
        let ended = self.leaving.extract_if(.., |(child, _)| !child.as_mut().is_some_and(lives));
        ended.for_each(|(_, group)| self.cleaner.remove_group(group));
        let empty = self.orphans.extract_if(.., |_, orphans| orphans.kill());
        for (id, _) in empty.collect::<Vec<_>>() {
            self.tell(id, ShimEvent::Reaped);
        }
        let doubtful: Vec<AssignmentId> =
            self.shims.iter().filter(|(_, shim)| shim.in_doubt).map(|(id, _)| *id).collect();
        for id in doubtful {
            self.resolve_doubt(id);
        }
        Ok(())
    }

    /// A shim does not answer: it is dead if nobody holds its lock, and is connected to if not.
    fn resolve_doubt(&mut self, id: AssignmentId) {
        let Some(shim) = self.shims.get_mut(&id) else { return };
        if !shim.lock_is_free() {
            // It may be on its way out, or in; the next look tells.
            let _ = shim.connect();
            return;
        }
        shim.reap();
        (shim.in_doubt, shim.is_dead) = (false, true);
        // What it leaves is looked at anew.
        shim.stuck = None;
        tracing::warn!(assignment = %id, "the shim died");
        let directory = shim.directory().to_path_buf();
        let record = directory.join(RECORD);
        let chain_len = self.chain_len(id);
        let history = match History::read(&record) {
            Ok(history) => history,
            // It died before it wrote anything, and so before it started anything.
            Err(_) if !record.exists() && directory.exists() => History::default(),
            Err(_) => {
                History { damaged: true, boot: Some(self.settings.boot), ..History::default() }
            }
        };
        let state = State {
            prepared: history.prepared,
            failed: history.failed,
            start_given: history.start_given,
            started: history.started,
            len: history.len,
            endings: history.endings.iter().map(|ending| (*ending).into()).collect(),
            reaped: history.reaped,
            checkpoint: read_checkpoint(&directory),
            progress: read_progress(&directory),
            ..State::default()
        };
        self.hear_state(id, state);
        if !history.reaped {
            let started = match history.damaged {
                true => chain_len,
                false => history.starting.max(history.started),
            };
            self.tell(id, ShimEvent::Died { started });
            let given = self.kept().records.get(&id).is_some_and(|record| record.killed);
            if given {
                // The kill was given to one that did not live to do it.
                self.watch_orphans(id, history);
            }
        }
    }

    fn chain_len(&self, id: AssignmentId) -> u32 {
        self.kept().records.get(&id).map_or(0, |record| record.assignment.chain.len())
    }

    /// Puts the details of new assignments where their shims find them. Those whose details cannot
    /// be written fail when they are prepared, and no other does. Returns which were new.
    pub(super) fn write_details(
        &mut self,
        desired: &Desired,
        details: Vec<(AssignmentId, Assignment)>,
    ) -> Vec<AssignmentId> {
        let mut written_ids = Vec::new();
        let mut details: BTreeMap<AssignmentId, Assignment> = details.into_iter().collect();
        let known = &self.kept().records;
        let is_new = |wanted: &&DesiredAssignment| !known.contains_key(&wanted.id);
        let mut refused = Vec::new();
        for wanted in desired.assignments.iter().filter(is_new) {
            let Some(assignment) = details.remove(&wanted.id) else { continue };
            let orders = Orders {
                id: wanted.id,
                chain: wanted.chain.clone(),
                isolation: wanted.isolation,
                lease_extra_ms: wanted.lease_extra_ms.unwrap_or(0),
                assignment,
                settings: self.settings.clone(),
            };
            let directory = self.paths.shim(wanted.id);
            if let Err(error) = write_orders(&directory, &orders) {
                // Half of them must not pass for all.
                let _ = std::fs::remove_dir_all(&directory);
                refused.push((wanted.id, Refusal::from(error)));
            }
            written_ids.push(wanted.id);
        }
        self.refused.extend(refused);
        written_ids
    }

    /// Removes the details of assignments that the set did not bring to life.
    pub(super) fn drop_unused_details(&mut self, written: &[AssignmentId]) {
        for id in written {
            if !self.kept().records.contains_key(id) && !self.shims.contains_key(id) {
                let _ = std::fs::remove_dir_all(self.paths.shim(*id));
                self.refused.remove(id);
            }
        }
    }
}

fn write_orders(directory: &Path, orders: &Orders) -> std::io::Result<()> {
    let bytes = orders.to_bytes();
    if bytes.len() > DETAIL_BYTES_MAX {
        let text = format!(
            "the assignment details take {} bytes; the limit is {DETAIL_BYTES_MAX}",
            bytes.len()
        );
        return Err(std::io::Error::other(text));
    }
    make_directory(directory)?;
    write(&directory.join(DETAIL), &bytes)
}

fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(bytes)
}

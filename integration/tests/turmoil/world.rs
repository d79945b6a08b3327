//! The state that all simulated hosts of a run share, and the observations that they record.

use super::net::{Trace, Wires};
use crate::teller::Teller;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use yard_coordinator::Handle;
use yard_coordinator::raft::AppliedEntry;
use yard_integration::history::Recorder;
use yard_integration::model::{Gpu, Record};
use yard_integration::objects::{GpuStep, Sight};

/// A handle to the shared state. Clones refer to the same state.
#[derive(Clone, Default)]
pub(crate) struct World {
    pub(crate) recorder: Recorder,
    pub(crate) trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// The connections of each coordinator process, from the moment that it starts.
    wires: BTreeMap<u64, Wires>,
    /// The coordinators that have finished starting up.
    running: BTreeMap<u64, Handle>,
    /// The applied entries by index, which must be the same on every coordinator.
    log: BTreeMap<u64, Arc<AppliedEntry>>,
    /// The ids of the jobs that the clients have submitted, oldest first.
    jobs: Vec<u64>,
    /// The allocations and releases of GPUs that the agents have observed.
    sights: Vec<Sight>,
    /// The coordinators with an injected disk failure, which are expected to exit.
    may_end: BTreeSet<u64>,
    joined: bool,
    /// The first safety violation.
    wrong: Option<String>,
    /// When the last fault ended.
    healed_ms: Option<u64>,
}

impl World {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the connections of a coordinator process that is starting.
    pub(crate) fn born(&self, member: u64, connections: Wires) {
        self.inner().wires.insert(member, connections);
    }

    /// Registers a coordinator that has finished starting up.
    pub(crate) fn started(&self, member: u64, handle: Handle) {
        self.inner().running.insert(member, handle);
    }

    /// Allows a coordinator to exit on its own, until it is killed.
    pub(crate) fn let_end(&self, member: u64) {
        self.inner().may_end.insert(member);
    }

    pub(crate) fn may_end(&self, member: u64) -> bool {
        self.inner().may_end.contains(&member)
    }

    /// Unregisters a coordinator that is about to be killed.
    pub(crate) fn dies(&self, member: u64) {
        let mut inner = self.inner();
        inner.may_end.remove(&member);
        let handle = inner.running.remove(&member);
        let connections = inner.wires.remove(&member);
        drop(inner);
        if let Some(connections) = connections {
            connections.die();
        }
        drop(handle);
    }

    /// The running coordinators, by id.
    pub(crate) fn running(&self) -> BTreeMap<u64, Handle> {
        self.inner().running.clone()
    }

    /// Whether the cluster has formed: all coordinators are voters.
    pub(crate) fn joined(&self) -> bool {
        self.inner().joined
    }

    pub(crate) fn set_joined(&self) {
        self.inner().joined = true;
    }

    /// Records that all faults have ended.
    pub(crate) fn heal(&self, at_ms: u64) {
        self.inner().healed_ms = Some(at_ms);
    }

    pub(crate) fn healed_ms(&self) -> Option<u64> {
        self.inner().healed_ms
    }

    /// Adds a job that the clients' calls may refer to from now on.
    pub(crate) fn know(&self, job: u64) {
        let mut inner = self.inner();
        if !inner.jobs.contains(&job) {
            inner.jobs.push(job);
        }
    }

    /// The `count` most recently added jobs.
    pub(crate) fn latest_jobs(&self, count: usize) -> Vec<u64> {
        let jobs = &self.inner().jobs;
        jobs[jobs.len().saturating_sub(count)..].to_vec()
    }

    /// Records that an agent has allocated or released a GPU.
    pub(crate) fn see(&self, gpu: Gpu, step: GpuStep, at_ms: u64) {
        let start = self.recorder.moment(at_ms);
        let end = self.recorder.moment(at_ms);
        let observation = Sight { gpu, step, began: start.order, ended: Some(end.order) };
        self.inner().sights.push(observation);
    }

    pub(crate) fn sights(&self) -> Vec<Sight> {
        self.inner().sights.clone()
    }

    /// Records an entry that a coordinator has applied. It is a violation if another coordinator
    /// applied something else at that index.
    pub(crate) fn applied(&self, member: u64, entry: &Arc<AppliedEntry>) {
        let mut inner = self.inner();
        let first_applied = inner.log.entry(entry.index.0).or_insert_with(|| Arc::clone(entry));
        if first_applied.outcomes != entry.outcomes {
            let expected = &first_applied.outcomes;
            let actual = &entry.outcomes;
            let index = entry.index;
            let violation =
                format!("member {member} applied another entry {index}: {actual:?} {expected:?}");
            inner.wrong.get_or_insert(violation);
        }
    }

    /// The first safety violation, if there was one.
    pub(crate) fn wrong(&self) -> Option<String> {
        self.inner().wrong.clone()
    }

    /// The applied entries, as records for the model.
    pub(crate) fn log(&self) -> Vec<Record> {
        let mut converter = Teller::default();
        for (index, entry) in &self.inner().log {
            for (envelope, command, applied) in &entry.outcomes {
                converter.tell(*index, envelope, command, applied);
            }
        }
        converter.into_records()
    }
}

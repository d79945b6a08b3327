//! The state that all simulated hosts of a run share, and the observations that they record.

use super::net::{Connections, Trace};
use crate::log_converter::LogConverter;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use yard_coordinator::Handle;
use yard_coordinator::raft::AppliedEntry;
use yard_integration::history::Recorder;
use yard_integration::model::{Gpu, LogRecord};
use yard_integration::objects::{GpuEvent, GpuObservation};

/// A handle to the shared state. Clones refer to the same state.
#[derive(Clone, Default)]
pub(crate) struct SharedState {
    /// Records the clients' calls, for the checkers.
    pub(crate) recorder: Recorder,
    /// All network messages, in order.
    pub(crate) trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// The connections of each coordinator process, from the moment that it starts.
    connections: BTreeMap<u64, Connections>,
    /// The coordinators that have finished starting up.
    running_coordinators: BTreeMap<u64, Handle>,
    /// The applied entries by index, which must be the same on every coordinator.
    log: BTreeMap<u64, Arc<AppliedEntry>>,
    /// The ids of the jobs that the clients have submitted, oldest first.
    jobs: Vec<u64>,
    /// The allocations and releases of GPUs that the agents have observed.
    gpu_observations: Vec<GpuObservation>,
    /// The coordinators that may exit on their own, because a disk failure was injected.
    coordinators_allowed_to_exit: BTreeSet<u64>,
    is_cluster_formed: bool,
    /// The first safety violation.
    violation: Option<String>,
    /// When the last fault ended.
    healed_at_ms: Option<u64>,
}

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the connections of a coordinator process that is starting.
    pub(crate) fn register_connections(&self, member: u64, connections: Connections) {
        self.lock().connections.insert(member, connections);
    }

    /// Registers a coordinator that has finished starting up.
    pub(crate) fn register_running(&self, member: u64, handle: Handle) {
        self.lock().running_coordinators.insert(member, handle);
    }

    /// Allows a coordinator to exit on its own. Killing the coordinator withdraws this permission.
    pub(crate) fn allow_exit(&self, member: u64) {
        self.lock().coordinators_allowed_to_exit.insert(member);
    }

    pub(crate) fn is_allowed_to_exit(&self, member: u64) -> bool {
        self.lock().coordinators_allowed_to_exit.contains(&member)
    }

    /// Unregisters a coordinator that is about to be killed. Its connections stay open until the
    /// kill is complete, and are then closed in a deterministic order.
    pub(crate) fn unregister_before_kill(&self, member: u64) {
        let mut inner = self.lock();
        inner.coordinators_allowed_to_exit.remove(&member);
        let handle = inner.running_coordinators.remove(&member);
        let connections = inner.connections.remove(&member);
        drop(inner);
        if let Some(connections) = connections {
            connections.mark_dying();
        }
        drop(handle);
    }

    /// The running coordinators, by id.
    pub(crate) fn running_coordinators(&self) -> BTreeMap<u64, Handle> {
        self.lock().running_coordinators.clone()
    }

    /// Whether the cluster has formed: all coordinators are voters.
    pub(crate) fn is_cluster_formed(&self) -> bool {
        self.lock().is_cluster_formed
    }

    pub(crate) fn mark_formed(&self) {
        self.lock().is_cluster_formed = true;
    }

    /// Records that all faults have ended.
    pub(crate) fn mark_healed(&self, at_ms: u64) {
        self.lock().healed_at_ms = Some(at_ms);
    }

    pub(crate) fn healed_at_ms(&self) -> Option<u64> {
        self.lock().healed_at_ms
    }

    /// Adds a job that the clients' calls may refer to from now on.
    pub(crate) fn add_job(&self, job: u64) {
        let mut inner = self.lock();
        if !inner.jobs.contains(&job) {
            inner.jobs.push(job);
        }
    }

    /// The `count` most recently added jobs.
    pub(crate) fn recent_jobs(&self, count: usize) -> Vec<u64> {
        let jobs = &self.lock().jobs;
        jobs[jobs.len().saturating_sub(count)..].to_vec()
    }

    /// Records that an agent has allocated or released a GPU.
    pub(crate) fn record_gpu_observation(&self, gpu: Gpu, event: GpuEvent, at_ms: u64) {
        // The checker treats an observation as an operation with a start and an end. So the
        // observation gets two consecutive positions (*moments*) in the history.
        let start = self.recorder.allocate_moment(at_ms);
        let end = self.recorder.allocate_moment(at_ms);
        let observation = GpuObservation {
            gpu,
            event,
            start_sequence: start.sequence,
            end_sequence: Some(end.sequence),
        };
        self.lock().gpu_observations.push(observation);
    }

    pub(crate) fn gpu_observations(&self) -> Vec<GpuObservation> {
        self.lock().gpu_observations.clone()
    }

    /// Records an entry that a coordinator has applied. It is a violation if another coordinator
    /// applied something else at that index.
    pub(crate) fn record_applied(&self, member: u64, entry: &Arc<AppliedEntry>) {
        let mut inner = self.lock();
        let first_applied = inner.log.entry(entry.index.0).or_insert_with(|| Arc::clone(entry));
        if first_applied.commands != entry.commands {
            let expected = &first_applied.commands;
            let actual = &entry.commands;
            let index = entry.index;
            let violation =
                format!("member {member} applied another entry {index}: {actual:?} {expected:?}");
            inner.violation.get_or_insert(violation);
        }
    }

    /// The first safety violation, if there was one.
    pub(crate) fn violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    /// The applied entries, converted for the checker that replays the log on a model of the
    /// cluster.
    pub(crate) fn model_records(&self) -> Vec<LogRecord> {
        let mut converter = LogConverter::default();
        for (index, entry) in &self.lock().log {
            for (envelope, command, applied) in &entry.commands {
                converter.add_command(*index, envelope, command, applied);
            }
        }
        converter.into_records()
    }
}

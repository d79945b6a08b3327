//! The registry of an attempt's steps, on its first node: grants their resources, numbers them, and
//! records them in the attempt's log directory. A *client* is a connection to one of the attempt's
//! shims, and has at most one step.

use super::ClientId;
use crate::launch::Sandbox;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use yard_agent_base::task_files::open_for_appending;
use yard_agent_sys as sys;
use yard_steps::ledger::{Demand, Ledger, StepReservation};
use yard_steps::limits::{NAME_BYTES_MAX, RECORDS_BYTES_MAX, STEPS_MAX};
use yard_steps::protocol::{Event, Grant, JOB_FIRST_NODE, Outcome, Request, StepCommand};
use yard_steps::record::{RECORDS_FILE, StepRecord};

/// The outcome of a step whose client has not reported one.
const CANCELED: Outcome = Outcome { exit: None, is_canceled: true, out_of_memory_marker: None };

/// The events to send, each with its recipient.
type Events = Vec<(ClientId, Event)>;

pub(super) struct Registry {
    ledger: Ledger,
    node_names: Vec<String>,
    /// The steps that wait for resources, oldest first. A later one may start first if it fits.
    waiting: Vec<WaitingStep>,
    running: BTreeMap<ClientId, RunningStep>,
    /// The number of steps that were requested, which is also the id of the next record.
    requested_count: u32,
    /// The number of steps that have started, which is also the number of the next step to start.
    started_count: u32,
    records: RecordsFile,
    /// Whether any step was granted resources on a node other than the first.
    pub(super) has_used_other_nodes: bool,
}

struct WaitingStep {
    client: ClientId,
    demand: Demand,
    record: StepRecord,
}

struct RunningStep {
    shares: Vec<StepReservation>,
    record: StepRecord,
}

struct RecordsFile {
    path: Option<PathBuf>,
    /// The size of all records so far, including those beyond the limit, which are not written.
    total_bytes: usize,
}

impl Registry {
    pub(super) fn new(sandbox: &Sandbox) -> Registry {
        let nodes = &sandbox.shim_input.assignment.nodes;
        let log_directory =
            sandbox.first_task().ok().map(|(task, attempt)| sandbox.log_directory(task, attempt));
        let path = log_directory.map(|directory| directory.join(RECORDS_FILE));
        Registry {
            ledger: Ledger::new(nodes.len(), sandbox.step_capacity()),
            node_names: nodes.iter().map(|node| node.name.clone()).collect(),
            waiting: Vec::new(),
            running: BTreeMap::new(),
            requested_count: 0,
            started_count: 0,
            records: RecordsFile { path, total_bytes: 0 },
            has_used_other_nodes: false,
        }
    }

    /// Handles `Reserve`, `Finish` or `Control`.
    pub(super) fn handle_request(
        &mut self,
        client: ClientId,
        request: Request,
        events: &mut Events,
    ) {
        match request {
            Request::Reserve(name, demand) => match self.check_reservation(client, &demand) {
                Ok(()) => self.reserve(client, &name, demand, events),
                Err(reason) => events.push((client, Event::Failed(reason))),
            },
            Request::Finish(outcome) => {
                self.finish(client, outcome, events);
                events.push((client, Event::Finished));
            }
            Request::Control(number, command) => {
                let step_count = self.forward(number, command, events);
                events.push((client, Event::Controlled(step_count)));
            }
            _ => {}
        }
    }

    /// Records the step of a client that has disconnected as canceled, and releases its resources.
    pub(super) fn cancel(&mut self, client: ClientId, events: &mut Events) {
        self.finish(client, CANCELED, events);
    }

    /// Refuses the steps that wait, since the attempt is being stopped.
    pub(super) fn refuse_waiting(&mut self, events: &mut Events) {
        for step in std::mem::take(&mut self.waiting) {
            events.push((step.client, Event::Failed("the attempt is being stopped".into())));
            self.records.write_finished(step.record, CANCELED);
        }
    }

    /// Records the remaining steps as canceled, since the attempt has finished.
    pub(super) fn cancel_all(&mut self, events: &mut Events) {
        self.refuse_waiting(events);
        for step in std::mem::take(&mut self.running).into_values() {
            self.records.write_finished(step.record, CANCELED);
        }
    }

    fn check_reservation(&self, client: ClientId, demand: &Demand) -> Result<(), String> {
        if self.requested_count >= STEPS_MAX {
            return Err(format!("an attempt may have at most {STEPS_MAX} steps"));
        }
        if self.running.contains_key(&client)
            || self.waiting.iter().any(|step| step.client == client)
        {
            return Err("the connection already has a step".into());
        }
        self.ledger.check(demand).map_err(|error| error.to_string())
    }

    fn reserve(&mut self, client: ClientId, name: &str, demand: Demand, events: &mut Events) {
        let record = StepRecord {
            id: self.requested_count,
            name: name[..name.floor_char_boundary(NAME_BYTES_MAX)].into(),
            ranks: demand.nodes.iter().map(|node| node.rank_count).sum(),
            cpus: demand.nodes.iter().map(|node| node.reserved.cpus).sum(),
            gpus: demand.nodes.iter().map(|node| node.reserved.gpus).sum(),
            ..StepRecord::default()
        };
        self.requested_count += 1;
        let still_waiting = self.try_grant(WaitingStep { client, demand, record }, events);
        if let Some(step) = still_waiting {
            self.records.write(&step.record);
            self.waiting.push(step);
            events.push((client, Event::Waiting));
        }
    }

    /// Grants a step its resources. Returns the step if it has to wait.
    fn try_grant(&mut self, step: WaitingStep, events: &mut Events) -> Option<WaitingStep> {
        let Some(shares) = self.ledger.reserve(&step.demand) else { return Some(step) };
        let number = self.started_count;
        self.started_count += 1;
        self.has_used_other_nodes |= shares.iter().any(|share| share.node != JOB_FIRST_NODE);
        let record = StepRecord {
            number: Some(number),
            nodes: shares
                .iter()
                .map(|share| self.node_names[share.node as usize].clone())
                .collect(),
            started_wall_ms: Some(sys::wall_ms()),
            ..step.record
        };
        self.records.write(&record);
        events.push((step.client, Event::Granted(Grant { number, shares: shares.clone() })));
        self.running.insert(step.client, RunningStep { shares, record });
        None
    }

    /// Records the outcome of a client's step. If the step was running, releases its resources, and
    /// grants those waiting steps that now fit.
    fn finish(&mut self, client: ClientId, outcome: Outcome, events: &mut Events) {
        for step in self.waiting.extract_if(.., |step| step.client == client) {
            self.records.write_finished(step.record, outcome);
        }
        let Some(step) = self.running.remove(&client) else { return };
        self.ledger.release(&step.shares);
        self.records.write_finished(step.record, outcome);
        for step in std::mem::take(&mut self.waiting) {
            let still_waiting = self.try_grant(step, events);
            self.waiting.extend(still_waiting);
        }
    }

    /// Sends a command to the running step with this number, or to all running steps for `None`.
    /// Returns how many steps it was sent to.
    fn forward(&self, number: Option<u32>, command: StepCommand, events: &mut Events) -> u32 {
        let mut step_count = 0;
        for (client, step) in &self.running {
            if number.is_none() || number == step.record.number {
                events.push((*client, Event::Command(command)));
                step_count += 1;
            }
        }
        step_count
    }
}

impl RecordsFile {
    fn write_finished(&mut self, record: StepRecord, outcome: Outcome) {
        let finished_wall_ms = Some(sys::wall_ms());
        self.write(&StepRecord { finished_wall_ms, outcome: Some(outcome), ..record });
    }

    fn write(&mut self, record: &StepRecord) {
        let line = record.to_line();
        self.total_bytes += line.len();
        if let Some(path) = self.path.as_ref().filter(|_| self.total_bytes <= RECORDS_BYTES_MAX) {
            // A full disk must not fail the step.
            let _ = open_for_appending(path).and_then(|mut file| file.write_all(line.as_bytes()));
        }
    }
}

//! A job gets no resources while it is held or suspended, has an unmet dependency, or is in a
//! closed queue. No job gets a node that is drained or not up. An allocation that was granted
//! earlier is recalled, and starts nothing once its node obeys the desired set with the recall.
//! Part of guarantee P3 (see the parent module).

use super::{Invariant, Seen, Step};
use crate::clock::Us;
use crate::ground_truth::{GroundTruth, Run};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, Generation, JobId, NodeId, QueueId, RequestId, TaskRange};
use yard_common::state::{AttemptState, JobState, NodeState, TaskState};
use yard_core::command::{Actor, Command, Envelope, Holder, JobCommand, NodeCommand, Object};
use yard_core::event::Event;
use yard_core::job::RequiredOutcome;
use yard_core::state::{Allocation, Job, State};

/// Tracks the holds, suspensions, drains and closed queues that accepted commands have put in
/// force.
#[derive(Debug, Default)]
pub struct WaitsRespected {
    held: BTreeSet<JobId>,
    suspended: BTreeSet<JobId>,
    drained: BTreeSet<NodeId>,
    closed: BTreeSet<QueueId>,
    /// The requests that have taken effect. A repeated one is answered, but changes nothing.
    requests: BTreeSet<(Actor, RequestId)>,
    /// For each recalled allocation and each of its nodes: the generation of the first desired set
    /// with the recall.
    called_back: BTreeMap<(AllocationId, NodeId), Generation>,
    /// The generation of the desired set that each node obeys, and since when.
    obeyed: BTreeMap<NodeId, (Generation, Us)>,
}

impl WaitsRespected {
    fn learn(&mut self, command: &Command) {
        match command {
            Command::Job(JobCommand::Hold { job, .. }) => {
                self.held.insert(*job);
            }
            Command::Job(JobCommand::Release(job) | JobCommand::Replace { job, .. }) => {
                self.held.remove(job);
                self.suspended.remove(job);
            }
            Command::Job(JobCommand::Suspend { job, .. }) => {
                self.suspended.insert(*job);
            }
            Command::Job(JobCommand::Resume(job)) => {
                self.suspended.remove(job);
            }
            Command::Node(NodeCommand::Drain { node, plan: drain }) if drain.in_ms == 0 => {
                self.drained.insert(*node);
            }
            Command::Node(NodeCommand::Drain { node, .. } | NodeCommand::Undrain(node)) => {
                self.drained.remove(node);
            }
            Command::Holder(Holder::SetQueue(queue, change)) => {
                if change.starts {
                    self.closed.remove(queue)
                } else {
                    self.closed.insert(*queue)
                };
            }
            _ => {}
        }
    }

    /// Records the allocations that a command must recall: those of a held or suspended job, of a
    /// closed queue, or on a node that accepts no more work.
    fn call_back(&mut self, step: &Step<'_>) {
        let state = step.state;
        let is_out_of_service = |id: &NodeId| {
            let node = &state.nodes[*id];
            let is_drained = node.drain_ms().is_some_and(|at_ms| at_ms <= state.now_ms());
            node.cordoned || node.unwell || is_drained
        };
        let changed_nodes = step.applied.events.iter().filter_map(|event| match event {
            Event::Changed(Object::Node(id)) if state.nodes.get(*id).is_some() => Some(*id),
            _ => None,
        });
        let closed_nodes: BTreeSet<NodeId> = changed_nodes.filter(is_out_of_service).collect();
        let (paused_job, closed_queue) = match step.command {
            Command::Job(JobCommand::Hold { job, .. } | JobCommand::Suspend { job, .. }) => {
                (Some(*job), None)
            }
            Command::Holder(Holder::SetQueue(id, change)) if !change.starts => (None, Some(*id)),
            _ => (None, None),
        };
        // A new limit counts only for the allocations that the state has recalled. `limits_kept`
        // checks that these are enough.
        let changes_limit = match step.command {
            Command::Holder(Holder::SetLimit(..)) => true,
            Command::Job(JobCommand::Adjust { change, .. }) => change.running_max.is_some(),
            _ => false,
        };
        if closed_nodes.is_empty()
            && paused_job.is_none()
            && closed_queue.is_none()
            && !changes_limit
        {
            return;
        }
        for (id, allocation) in
            state.allocations.iter().filter(|(_, allocation)| !has_begun(allocation))
        {
            let is_recalled = paused_job == Some(allocation.job)
                || changes_limit && allocation.keep <= allocation.started
                || closed_queue == Some(state.jobs[allocation.job].queue)
                || allocation
                    .shares
                    .iter()
                    .any(|assignment| closed_nodes.contains(&assignment.node));
            for assignment in allocation.shares.iter().filter(|_| is_recalled) {
                let generation = state.nodes[assignment.node].generation;
                self.called_back.entry((id, assignment.node)).or_insert(generation);
            }
        }
    }

    /// Checks that ranks do not start after their node has obeyed the recall of their allocation.
    fn check_start(&self, execution: &Run, truth: &GroundTruth) -> Result<(), String> {
        let node = NodeId(execution.machine as u32);
        let recall_generation = self.called_back.get(&(execution.assignment.allocation, node));
        let Some((recall_generation, (obeyed_generation, obeyed_at_us))) =
            recall_generation.zip(self.obeyed.get(&node))
        else {
            return Ok(());
        };
        // An agent that has crashed since may not have passed the recall on to its shims.
        let last_fault_at_us =
            truth.broke_us.get(&execution.machine).and_then(|times| times.last());
        if obeyed_generation < recall_generation
            || last_fault_at_us.is_some_and(|at_us| at_us >= obeyed_at_us)
        {
            return Ok(());
        }
        let task = format!("{}[{}]#{}", execution.job, execution.task, execution.attempt);
        Err(format!(
            "{task} started on node {node}, though set {recall_generation} had called it back"
        ))
    }
}

/// Whether an allocation is a gang whose nodes have received the start, so that some ranks may
/// already run.
fn has_begun(allocation: &Allocation) -> bool {
    allocation.shares.len() > 1 && allocation.state == AttemptState::Running
}

impl Invariant for WaitsRespected {
    fn name(&self) -> &'static str {
        "waits_respected"
    }

    fn see(&mut self, observation: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let step = match observation {
            Seen::Applied(step) => step,
            Seen::Started(execution) => return self.check_start(execution, truth),
            Seen::Obeyed { machine: machine_index, fence } => {
                let node = NodeId(*machine_index as u32);
                self.obeyed.insert(node, (fence.generation, truth.now_us));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let state = step.state;
        for event in &step.applied.events {
            let Event::Granted { job: id, tasks, allocation, .. } = event else { continue };
            let Some(job) = state.jobs.get(*id) else { continue };
            if self.held.contains(id) || self.suspended.contains(id) {
                return Err(format!("job {id} is held or suspended and got resources"));
            }
            if self.closed.contains(&job.queue) {
                return Err(format!("job {id} started in queue {}, which is closed", job.queue));
            }
            check_dependencies(state, *id, job, *tasks)?;
            let assignments =
                state.allocations.get(*allocation).map_or(&[][..], |granted| &granted.shares);
            for assignment in assignments {
                let is_up = state
                    .nodes
                    .get(assignment.node)
                    .is_some_and(|node| node.state == NodeState::Up);
                if !is_up || self.drained.contains(&assignment.node) {
                    let node = assignment.node;
                    return Err(format!("job {id} got node {node}, which is drained or not up"));
                }
            }
        }
        if step.applied.reply.is_ok() {
            let Envelope { actor, request, .. } = *step.envelope;
            let is_repeated = request.is_some_and(|id| !self.requests.insert((actor, id)));
            if !is_repeated {
                self.learn(step.command);
                self.call_back(step);
            }
        }
        Ok(())
    }
}

/// Checks that the dependencies of newly granted tasks are satisfied.
fn check_dependencies(state: &State, id: JobId, job: &Job, tasks: TaskRange) -> Result<(), String> {
    for (dependency, required_outcome) in job.plan.after.whole() {
        let dependency_state = state.jobs.get(dependency).map(|other| other.state);
        let is_satisfied = match required_outcome {
            RequiredOutcome::Success => dependency_state == Some(JobState::Succeeded),
            RequiredOutcome::End => dependency_state.is_none_or(JobState::is_terminal),
            RequiredOutcome::Failure => {
                matches!(dependency_state, Some(JobState::Failed | JobState::Cancelled))
            }
        };
        if !is_satisfied {
            return Err(format!(
                "job {id} started and waits for {dependency}, which is {dependency_state:?}"
            ));
        }
    }
    for other in &job.plan.after.each {
        let Some(other) = state.jobs.get(*other) else { continue };
        let has_not_succeeded = |task: &u32| {
            let status = other.tasks.get(*task);
            status.is_none_or(|status| status.phase.state() != TaskState::Succeeded)
        };
        if let Some(task) = tasks.indices().find(has_not_succeeded) {
            return Err(format!("{id}[{task}] started before what it waits for"));
        }
    }
    Ok(())
}

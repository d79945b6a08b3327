//! Jobs that must wait do not start. A job gets no resources while a user has held or suspended it,
//! while it has an unmet dependency, or while its queue is *closed*, that is, set not to start
//! tasks. No job gets a node that is drained or not up.
//!
//! To *recall* an allocation is to withdraw its tasks that have not started. An allocation is
//! recalled if its job is held or suspended, if its queue is closed, or if one of its nodes is
//! drained, cordoned or unhealthy. A new quota or array limit may recall it too. A gang that has
//! started is never recalled.
//!
//! A node *obeys* a desired set once its agent has put that set into effect. No withdrawn task
//! starts after its node obeys the desired set with the recall. Part of property P3 (see the parent
//! module).

use super::{ApplyStep, Invariant, Observation};
use crate::clock::Micros;
use crate::ground_truth::{Execution, GroundTruth};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, Generation, JobId, NodeId, QueueId, TaskRange};
use yard_common::state::{AttemptState, JobState, NodeState, TaskState};
use yard_core::command::{Command, ConfigCommand, JobCommand, NodeCommand, Object};
use yard_core::event::Event;
use yard_core::job::RequiredOutcome;
use yard_core::state::{Allocation, Job, State};

/// Tracks the jobs that accepted commands have held or suspended, the nodes that they have drained,
/// and the queues that they have closed.
#[derive(Debug, Default)]
pub struct WaitsRespected {
    held_jobs: BTreeSet<JobId>,
    suspended_jobs: BTreeSet<JobId>,
    drained_nodes: BTreeSet<NodeId>,
    closed_queues: BTreeSet<QueueId>,
    /// For each recalled allocation and each of its nodes: the generation of the first desired set
    /// with the recall.
    recall_generations: BTreeMap<(AllocationId, NodeId), Generation>,
    /// The generation of the desired set that each node obeys, and since when.
    obeyed_generations: BTreeMap<NodeId, (Generation, Micros)>,
}

impl WaitsRespected {
    fn record_command(&mut self, command: &Command) {
        match command {
            Command::Job(JobCommand::Hold { job, .. }) => {
                self.held_jobs.insert(*job);
            }
            Command::Job(JobCommand::Release(job) | JobCommand::Replace { job, .. }) => {
                self.held_jobs.remove(job);
                self.suspended_jobs.remove(job);
            }
            Command::Job(JobCommand::Suspend { job, .. }) => {
                self.suspended_jobs.insert(*job);
            }
            Command::Job(JobCommand::Resume(job)) => {
                self.suspended_jobs.remove(job);
            }
            Command::Node(NodeCommand::Drain { node, schedule }) if schedule.delay_ms == 0 => {
                self.drained_nodes.insert(*node);
            }
            // A drain with a delay replaces any earlier drain, and is not in effect yet.
            Command::Node(NodeCommand::Drain { node, .. } | NodeCommand::Undrain(node)) => {
                self.drained_nodes.remove(node);
            }
            Command::Config(ConfigCommand::SetQueue(queue, config)) => {
                if config.starts_tasks {
                    self.closed_queues.remove(queue)
                } else {
                    self.closed_queues.insert(*queue)
                };
            }
            _ => {}
        }
    }

    /// Records the allocations that a command must recall: those of a held or suspended job, of a
    /// closed queue, on a node that accepts no more work, or above a new limit (a quota, or an
    /// array's maximum of running tasks).
    fn record_recalls(&mut self, step: &ApplyStep<'_>) {
        let state = step.state;
        let is_out_of_service = |id: &NodeId| {
            let node = &state.nodes[*id];
            let is_drained = node.drain_at_ms().is_some_and(|at_ms| at_ms <= state.now_ms());
            node.is_cordoned || node.is_unhealthy || is_drained
        };
        let changed_nodes = step.result.events.iter().filter_map(|event| match event {
            Event::ObjectChanged(Object::Node(id)) if state.nodes.get(*id).is_some() => Some(*id),
            _ => None,
        });
        let out_of_service_nodes: BTreeSet<NodeId> =
            changed_nodes.filter(is_out_of_service).collect();
        let (held_or_suspended_job, closed_queue) = match step.command {
            Command::Job(JobCommand::Hold { job, .. } | JobCommand::Suspend { job, .. }) => {
                (Some(*job), None)
            }
            Command::Config(ConfigCommand::SetQueue(id, config)) if !config.starts_tasks => {
                (None, Some(*id))
            }
            _ => (None, None),
        };
        // For a new limit, the state machine chooses which allocations to recall, and only its
        // choices are recorded here. The invariant `quotas_respected` checks that enough are
        // recalled.
        let changes_limit = match step.command {
            Command::Config(ConfigCommand::SetQuota(..)) => true,
            Command::Job(JobCommand::Adjust { adjustment, .. }) => adjustment.running_max.is_some(),
            _ => false,
        };
        if out_of_service_nodes.is_empty()
            && held_or_suspended_job.is_none()
            && closed_queue.is_none()
            && !changes_limit
        {
            return;
        }
        for (id, allocation) in
            state.allocations.iter().filter(|(_, allocation)| !is_started_gang(allocation))
        {
            let has_reached_startable_count =
                allocation.startable_task_count <= allocation.started_task_count;
            let is_recalled = held_or_suspended_job == Some(allocation.job)
                || changes_limit && has_reached_startable_count
                || closed_queue == Some(state.jobs[allocation.job].queue)
                || allocation
                    .assignments
                    .iter()
                    .any(|assignment| out_of_service_nodes.contains(&assignment.node));
            for assignment in allocation.assignments.iter().filter(|_| is_recalled) {
                let generation = state.nodes[assignment.node].generation;
                self.recall_generations.entry((id, assignment.node)).or_insert(generation);
            }
        }
    }

    /// Checks that ranks do not start after their node has obeyed the recall of their allocation.
    fn check_start(&self, execution: &Execution, truth: &GroundTruth) -> Result<(), String> {
        let node = NodeId(execution.machine_index as u32);
        let recall_generation =
            self.recall_generations.get(&(execution.assignment.allocation, node));
        let Some((recall_generation, (obeyed_generation, obeyed_at_us))) =
            recall_generation.zip(self.obeyed_generations.get(&node))
        else {
            return Ok(());
        };
        // If the agent has crashed since it obeyed the desired set, it may not have passed the
        // recall on to its shims.
        let last_fault_at_us =
            truth.all_faults_at_us.get(&execution.machine_index).and_then(|times| times.last());
        if obeyed_generation < recall_generation
            || last_fault_at_us.is_some_and(|at_us| at_us >= obeyed_at_us)
        {
            return Ok(());
        }
        let task = format!("{}[{}]#{}", execution.job, execution.task, execution.attempt);
        Err(format!(
            "{task} started on node {node}, though desired set {recall_generation} recalled it"
        ))
    }
}

/// Whether an allocation is a gang whose nodes have been instructed to start, so that some ranks
/// may already run.
fn is_started_gang(allocation: &Allocation) -> bool {
    allocation.assignments.len() > 1 && allocation.state == AttemptState::Running
}

impl Invariant for WaitsRespected {
    fn name(&self) -> &'static str {
        "waits_respected"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let step = match observation {
            Observation::CommandApplied(step) => step,
            Observation::RanksStarted(execution) => return self.check_start(execution, truth),
            Observation::DesiredSetObeyed { machine_index, fence } => {
                let node = NodeId(*machine_index as u32);
                self.obeyed_generations.insert(node, (fence.generation, truth.now_us));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let state = step.state;
        for event in &step.result.events {
            let Event::AllocationGranted { job: id, tasks, allocation, .. } = event else {
                continue;
            };
            let Some(job) = state.jobs.get(*id) else { continue };
            if self.held_jobs.contains(id) || self.suspended_jobs.contains(id) {
                return Err(format!("job {id} is held or suspended and got resources"));
            }
            if self.closed_queues.contains(&job.queue) {
                return Err(format!("job {id} started in queue {}, which is closed", job.queue));
            }
            check_dependencies(state, *id, job, *tasks)?;
            let assignments = state
                .allocations
                .get(*allocation)
                .map_or(&[][..], |new_allocation| &new_allocation.assignments);
            for assignment in assignments {
                let is_up = state
                    .nodes
                    .get(assignment.node)
                    .is_some_and(|node| node.state == NodeState::Up);
                if !is_up || self.drained_nodes.contains(&assignment.node) {
                    let node = assignment.node;
                    return Err(format!("job {id} got node {node}, which is drained or not up"));
                }
            }
        }
        if step.result.reply.is_ok() && !step.is_repeated_request {
            self.record_command(step.command);
            self.record_recalls(step);
        }
        Ok(())
    }
}

/// Checks that the dependencies of newly granted tasks are satisfied.
fn check_dependencies(state: &State, id: JobId, job: &Job, tasks: TaskRange) -> Result<(), String> {
    for (dependency, required_outcome) in job.compiled.dependencies.whole_jobs() {
        let dependency_state = state.jobs.get(dependency).map(|other| other.state);
        let is_satisfied = match required_outcome {
            RequiredOutcome::Success => dependency_state == Some(JobState::Succeeded),
            RequiredOutcome::Any => dependency_state.is_none_or(JobState::is_terminal),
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
    for dependency in &job.compiled.dependencies.per_index {
        let Some(dependency) = state.jobs.get(*dependency) else { continue };
        let has_not_succeeded = |task: &u32| {
            let status = dependency.tasks.get(*task);
            status.is_none_or(|status| status.phase.state() != TaskState::Succeeded)
        };
        if let Some(task) = tasks.indices().find(has_not_succeeded) {
            return Err(format!("{id}[{task}] started before its dependency succeeded"));
        }
    }
    Ok(())
}

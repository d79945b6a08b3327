//! What is held, suspended, waiting for a job that has not ended as wished, or for a queue that
//! starts nothing gets no resources; nor does anything on a node that is drained or not up. What
//! had them before starts no more either, once its machine has heard of it.

use super::{Invariant, Seen, Step};
use crate::clock::Us;
use crate::ground_truth::{GroundTruth, Run};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, Generation, JobId, NodeId, QueueId, RequestId};
use yard_common::state::{AttemptState, JobState, NodeState, TaskState};
use yard_core::command::{Actor, Command, Envelope, Holder, JobCommand, NodeCommand, Object};
use yard_core::event::Event;
use yard_core::state::Allocation;

/// What was asked for and not taken back, as far as commands were accepted.
#[derive(Debug, Default)]
pub struct WaitsRespected {
    held: BTreeSet<JobId>,
    suspended: BTreeSet<JobId>,
    drained: BTreeSet<NodeId>,
    closed: BTreeSet<QueueId>,
    /// Requests that took effect. One that is asked again is answered, and changes nothing.
    requests: BTreeSet<(Actor, RequestId)>,
    /// Allocations that are to start nothing more, and the set of each of their nodes that says so.
    called_back: BTreeMap<(AllocationId, NodeId), Generation>,
    /// The set that each machine obeys, and since when.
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
            Command::Node(NodeCommand::Drain { node, plan }) if plan.in_ms == 0 => {
                self.drained.insert(*node);
            }
            Command::Node(NodeCommand::Drain { node, .. } | NodeCommand::Undrain(node)) => {
                self.drained.remove(node);
            }
            Command::Holder(Holder::SetQueue(queue, set)) => {
                if set.starts {
                    self.closed.remove(queue)
                } else {
                    self.closed.insert(*queue)
                };
            }
            _ => {}
        }
    }
}

impl WaitsRespected {
    /// Notes what may start nothing more: of a job that is held, of a queue that is closed, and on
    /// a node that takes no work.
    fn call_back(&mut self, step: &Step<'_>) {
        let state = step.state;
        let closed = |id: &NodeId| {
            let node = &state.nodes[*id];
            let drained = node.drain_ms().is_some_and(|at_ms| at_ms <= state.now_ms());
            node.cordoned || node.unwell || drained
        };
        let changed = step.applied.events.iter().filter_map(|fact| match fact {
            Event::Changed(Object::Node(id)) if state.nodes.get(*id).is_some() => Some(*id),
            _ => None,
        });
        let nodes: BTreeSet<NodeId> = changed.filter(closed).collect();
        let (job, queue) = match step.command {
            Command::Job(JobCommand::Hold { job, .. } | JobCommand::Suspend { job, .. }) => {
                (Some(*job), None)
            }
            Command::Holder(Holder::SetQueue(id, set)) if !set.starts => (None, Some(*id)),
            _ => (None, None),
        };
        // How much these call back is for another rule.
        let limits = match step.command {
            Command::Holder(Holder::SetLimit(..)) => true,
            Command::Job(JobCommand::Adjust { change, .. }) => change.running_max.is_some(),
            _ => false,
        };
        if nodes.is_empty() && job.is_none() && queue.is_none() && !limits {
            return;
        }
        for (id, allocation) in state.allocations.iter().filter(|(_, it)| !has_begun(it)) {
            let is_concerned = job == Some(allocation.job)
                || limits && allocation.keep <= allocation.started
                || queue == Some(state.jobs[allocation.job].queue)
                || allocation.shares.iter().any(|share| nodes.contains(&share.node));
            for share in allocation.shares.iter().filter(|_| is_concerned) {
                let generation = state.nodes[share.node].generation;
                self.called_back.entry((id, share.node)).or_insert(generation);
            }
        }
    }

    fn check_start(&self, run: &Run, truth: &GroundTruth) -> Result<(), String> {
        let node = NodeId(run.machine as u32);
        let called_back = self.called_back.get(&(run.assignment.allocation, node));
        let Some((called_back, (obeyed, since_us))) = called_back.zip(self.obeyed.get(&node))
        else {
            return Ok(());
        };
        // An agent that died may not have told its shims.
        let broke = truth.broke_us.get(&run.machine).and_then(|all| all.last());
        if obeyed < called_back || broke.is_some_and(|at_us| at_us >= since_us) {
            return Ok(());
        }
        let task = format!("{}[{}]#{}", run.job, run.task, run.attempt);
        Err(format!("{task} started on node {node}, though set {called_back} had called it back"))
    }
}

/// Whether it is a gang that was told to begin: some of its ranks may run already.
fn has_begun(allocation: &Allocation) -> bool {
    allocation.shares.len() > 1 && allocation.state == AttemptState::Running
}

impl Invariant for WaitsRespected {
    fn name(&self) -> &'static str {
        "waits_respected"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let step = match seen {
            Seen::Applied(step) => step,
            Seen::Started(run) => return self.check_start(run, truth),
            Seen::Obeyed { machine, fence } => {
                let node = NodeId(*machine as u32);
                self.obeyed.insert(node, (fence.generation, truth.now_us));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let state = step.state;
        for fact in &step.applied.events {
            let Event::Granted { job: id, tasks, allocation, .. } = fact else { continue };
            let Some(job) = state.jobs.get(*id) else { continue };
            if self.held.contains(id) || self.suspended.contains(id) {
                return Err(format!("job {id} is held or suspended and got resources"));
            }
            if self.closed.contains(&job.queue) {
                return Err(format!("job {id} started in queue {}, which is closed", job.queue));
            }
            for (other, wanted) in job.plan.after.whole() {
                let end = state.jobs.get(other).map(|other| other.state);
                let good = match wanted {
                    yard_core::job::RequiredOutcome::Success => end == Some(JobState::Succeeded),
                    yard_core::job::RequiredOutcome::End => end.is_none_or(JobState::is_terminal),
                    yard_core::job::RequiredOutcome::Failure => {
                        matches!(end, Some(JobState::Failed | JobState::Cancelled))
                    }
                };
                if !good {
                    return Err(format!(
                        "job {id} started and waits for {other}, which is {end:?}"
                    ));
                }
            }
            for other in &job.plan.after.each {
                let Some(other) = state.jobs.get(*other) else { continue };
                let open = |task: &u32| {
                    let status = other.tasks.get(*task);
                    status.is_none_or(|status| status.phase.state() != TaskState::Succeeded)
                };
                if let Some(task) = tasks.indices().find(open) {
                    return Err(format!("{id}[{task}] started before what it waits for"));
                }
            }
            let shares = state.allocations.get(*allocation).map_or(&[][..], |a| &a.shares);
            for share in shares {
                let up = state.nodes.get(share.node).is_some_and(|n| n.state == NodeState::Up);
                if !up || self.drained.contains(&share.node) {
                    let node = share.node;
                    return Err(format!("job {id} got node {node}, which is drained or not up"));
                }
            }
        }
        if step.applied.reply.is_ok() {
            let Envelope { actor, request, .. } = *step.envelope;
            let again = request.is_some_and(|id| !self.requests.insert((actor, id)));
            if !again {
                self.learn(step.command);
                self.call_back(step);
            }
        }
        Ok(())
    }
}

//! Converts the events of the state machine to messages of the watch API.

use crate::ToProto;
use crate::task::TaskIndices;
use yard_common::ExitCause;
use yard_common::id::{JobId, LogIndex, NodeId, TaskRange};
use yard_common::state::{JobState, NodeState, TaskState};
use yard_core::command::{Object, Stamp};
use yard_core::event::Event;
use yard_core::state::State;
use yard_proto::v1::{self, event::What as EventBody};

/// Converts an event to the bodies of its API messages. An event about tasks gives one body per
/// contiguous range of array indices, the task numbers that users see. In an array with gaps, these
/// differ from the state's task *positions*. An internal event gives no body, and any other event
/// gives one.
///
/// `state` is the state after the command. Only names, array indices and the nodes of an allocation
/// are read from it, so a later state gives the same result for objects that still exist.
#[must_use]
pub fn event_to_proto(state: &State, event: &Event) -> Vec<EventBody> {
    let single_task_range = |job: &JobId, task_position: &u32| {
        array_index_ranges(state, *job, TaskRange::one(*task_position)).pop().map(Into::into)
    };
    let body = match event {
        Event::ObjectChanged(object) => EventBody::Changed(object_changed(state, *object)),
        Event::JobStateChanged { job, state: job_state } => job_state_changed(*job, *job_state),
        Event::TaskStateChanged { job, tasks, state: task_state, cause } => {
            let to_body = |tasks| task_state_changed(*job, tasks, *task_state, *cause);
            return array_index_ranges(state, *job, *tasks).into_iter().map(to_body).collect();
        }
        Event::AllocationGranted { allocation: allocation_id, job, tasks, attempt } => {
            let allocation = state.allocations.get(*allocation_id);
            let assignments = allocation.map_or(&[][..], |allocation| &allocation.assignments);
            let nodes = assignments.iter().map(|assignment| assignment.node);
            let to_body = |tasks: TaskRange| {
                EventBody::Granted(v1::Granted {
                    allocation_id: allocation_id.0,
                    job_id: job.0,
                    tasks: Some(tasks.into()),
                    attempt: attempt.0,
                    nodes: nodes.clone().map(|node| crate::node_name(state, node)).collect(),
                })
            };
            return array_index_ranges(state, *job, *tasks).into_iter().map(to_body).collect();
        }
        Event::AttemptEnded { job, tasks, attempt, cause, allocation } => {
            let to_body = |tasks: TaskRange| {
                EventBody::AttemptEnded(v1::AttemptEnded {
                    job_id: job.0,
                    tasks: Some(tasks.into()),
                    attempt: attempt.0,
                    cause: Some((*cause).into()),
                    allocation_id: allocation.0,
                    // The event does not name a preemptor, so the coordinator adds it.
                    ..v1::AttemptEnded::default()
                })
            };
            return array_index_ranges(state, *job, *tasks).into_iter().map(to_body).collect();
        }
        Event::AllocationReleased(id) => EventBody::Freed(v1::Freed { allocation_id: id.0 }),
        Event::NodeStateChanged { node, state: node_state } => {
            node_state_changed(state, *node, *node_state)
        }
        // These events are internal. API clients see lost assignments through the `AttemptEnded`
        // event.
        Event::DesiredSetChanged { .. }
        | Event::AssignmentsLost { .. }
        | Event::SparesAllocated { .. } => return Vec::new(),
        Event::BudgetLevelChanged(change) => {
            EventBody::Budget(crate::budget_change_to_proto(state, change))
        }
        // The API calls a job that has left the state "forgotten".
        Event::JobArchived(job) => EventBody::Forgotten(v1::JobForgotten { job_id: job.0 }),
        Event::CheckpointRecorded { job, task, attempt, step } => {
            EventBody::Checkpoint(v1::CheckpointReported {
                job_id: job.0,
                tasks: single_task_range(job, task),
                attempt: attempt.0,
                step: *step,
                is_snapshot: state.jobs.get(*job).is_some_and(|job| job.compiled.has_snapshots()),
            })
        }
        Event::StallChanged { job, task, attempt, stalled_since_ms, culprit } => {
            // The API calls a stall or a hang "silence".
            EventBody::Silence(v1::SilenceChanged {
                job_id: job.0,
                tasks: single_task_range(job, task),
                attempt: attempt.0,
                since_cluster_ms: *stalled_since_ms,
                culprit: culprit.as_ref().map(|culprit| crate::culprit_to_proto(state, culprit)),
            })
        }
    };
    vec![body]
}

/// Builds an event message from its body, its log index, and its number among the events at that
/// index.
#[must_use]
pub fn event_message(
    index: LogIndex,
    event_number: u32,
    stamp: Stamp,
    body: EventBody,
) -> v1::Event {
    v1::Event {
        index: index.0,
        position: event_number,
        at: Some(stamp.to_proto()),
        what: Some(body),
    }
}

fn job_state_changed(job: JobId, job_state: JobState) -> EventBody {
    // In the API, `...Moved` means that the object has changed its state.
    let mut message = v1::JobMoved { job_id: job.0, state: 0 };
    message.set_state(job_state.into());
    EventBody::Job(message)
}

fn task_state_changed(
    job: JobId,
    tasks: TaskRange,
    task_state: TaskState,
    cause: Option<ExitCause>,
) -> EventBody {
    let mut message = v1::TasksMoved {
        job_id: job.0,
        tasks: Some(tasks.into()),
        state: 0,
        cause: cause.map(Into::into),
    };
    message.set_state(task_state.into());
    EventBody::Tasks(message)
}

fn node_state_changed(state: &State, node: NodeId, node_state: NodeState) -> EventBody {
    let name = state.nodes.get(node).map(|node| node.name.to_string());
    let mut message = v1::NodeMoved { node_id: node.0, node: name.unwrap_or_default(), state: 0 };
    message.set_state(node_state.into());
    EventBody::Node(message)
}

/// Converts task positions to ranges of array indices.
fn array_index_ranges(state: &State, job: JobId, positions: TaskRange) -> Vec<TaskRange> {
    let indices =
        state.jobs.get(job).map(|job| TaskIndices::for_job(&job.compiled)).unwrap_or_default();
    indices.to_user_ranges(positions)
}

fn object_changed(state: &State, object: Object) -> v1::ObjectChanged {
    use v1::ObjectKind as Kind;
    let or_empty = |name: Option<&str>| name.unwrap_or_default().to_string();
    let (kind, id, name) = match object {
        Object::Cluster => (Kind::Cluster, String::new(), String::new()),
        Object::Workspace(id) => {
            let name = state.workspaces.get(id).map(|workspace| &*workspace.name);
            (Kind::Workspace, id.to_string(), or_empty(name))
        }
        Object::User(id) => {
            let name = state.principals.get(id).map(|user| &*user.name);
            (Kind::User, id.to_string(), or_empty(name))
        }
        Object::Token(id) => (Kind::Token, id.to_string(), String::new()),
        Object::Pool(id) => {
            let name = state.pools.get(id).map(|pool| &*pool.name);
            (Kind::Pool, id.to_string(), or_empty(name))
        }
        Object::Queue(id) => {
            let name = state.queues.get(id).map(|queue| &*queue.name);
            (Kind::Queue, id.to_string(), or_empty(name))
        }
        Object::Volume(id) => {
            let name = state.volumes.get(id).map(|volume| &*volume.name);
            // The API calls a volume a "mount".
            (Kind::Mount, id.to_string(), or_empty(name))
        }
        Object::Node(id) => {
            let name = state.nodes.get(id).map(|node| &*node.name);
            (Kind::Node, id.to_string(), or_empty(name))
        }
        Object::Job(id) => {
            let name = state.jobs.get(id).map(|job| &*job.compiled.name);
            (Kind::Job, id.to_string(), or_empty(name))
        }
        Object::Allocation(id) => (Kind::Allocation, id.to_string(), String::new()),
        Object::Experiment(id) => {
            let name = state.experiments.get(id).map(|experiment| &*experiment.name);
            (Kind::Experiment, id.to_string(), or_empty(name))
        }
        // The API calls a configuration entry a "definition".
        Object::ConfigEntry | Object::Data => (Kind::Definition, String::new(), String::new()),
        Object::Machine(id) => {
            let name = state.machines.get(&id).map(|machine| &*machine.name);
            (Kind::Machine, id.to_string(), or_empty(name))
        }
        Object::Service(id) => {
            let name = state.principals.get(id).map(|service| &*service.name);
            (Kind::Service, id.to_string(), or_empty(name))
        }
        Object::Member(id) => (Kind::Member, id.to_string(), String::new()),
    };
    let mut message = v1::ObjectChanged { kind: 0, id, name };
    message.set_kind(kind);
    message
}

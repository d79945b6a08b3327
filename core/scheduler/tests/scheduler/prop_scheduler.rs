//! Random cluster histories, written as scripts; `scenario/script.rs` describes their commands.
//! Every plan is linted, and compared with a plan without the cache. Some plans are also compared
//! with the explanations of waiting tasks.
//!
//! A failure prints the script that leads to it, which can be saved as a scenario.

use crate::scenario::ScriptRunner;
use crate::support;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use yard_common::PendingReason;
use yard_common::gpu::GpuQuantity;
use yard_common::id::*;
use yard_common::state::{NodeState, TaskState};
use yard_core::command::{Actor, Command, Placement};
use yard_core::fit::{self, Demand};
use yard_core::job::Group;
use yard_core::state::{Job, Node, QuotaTable, QuotaUsage, State, TaskPhase};
use yard_scheduler::{Outlook, RoundResult, SchedulerInputs, WorkBudget};

/// The first commands of each history.
const SETUP_COMMANDS: [&str; 6] = [
    "user ann",
    "user bob",
    "pool old",
    "queue high priority=10",
    "queue old-only pools=old",
    "join n0 cpus=4 rack=r0 gpus=h100:4",
];

/// Adds enough nodes for gangs, in the histories that test repairs and retries.
const JOIN_GANG_NODES: &str = "join f0 f1 f2 f3 f4 cpus=4 rack=r0 gpus=h100:4";

// Values of `Step::kind`. `command_for` maps a range of kinds to each command; these constants are
// the first values of some of the ranges.
const FIRST_SUBMIT_KIND: u8 = 0;
const FIRST_COMMIT_KIND: u8 = 16;
const FIRST_FINISH_TASK_KIND: u8 = 24;
const FIRST_REPAIR_KIND: u8 = 43;
/// Never generated at random: only the test of backoffs uses it.
const SUBMIT_WITH_RETRIES_KIND: u8 = 56;

/// A random step of a history.
#[derive(Clone, Copy, Debug)]
struct Step {
    /// Selects the command.
    kind: u8,
    /// Random numbers that select the command's arguments, depending on the current state.
    choices: [u16; 3],
}

impl Step {
    /// Turns this step into a submission of the given kind that asks for several nodes.
    fn into_multi_node_submission(mut self, kind: u8) -> Step {
        // `submit_command` selects the node count by `size_choice % 7`; 3 to 6 select gangs.
        let size_choice = &mut self.choices[0];
        let gang_remainder = 3 + *size_choice % 4;
        // Shrink the choice by an arbitrary factor, so that adding `gang_remainder` cannot
        // overflow.
        let small_choice = *size_choice / 8;
        // The multiple of 7 selects the submission's other options.
        let multiple_of_7 = small_choice / 7 * 7;
        *size_choice = multiple_of_7 + gang_remainder;
        Step { kind, ..self }
    }
}

fn any_steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..SUBMIT_WITH_RETRIES_KIND, any::<u16>(), any::<u16>(), any::<u16>())
        .prop_map(|(kind, first, second, third)| Step { kind, choices: [first, second, third] });
    vec(step, 10..60)
}

fn pick<T>(items: &[T], choice: u16) -> Option<&T> {
    items.get(usize::from(choice) % items.len().max(1))
}

/// A `submit` command for a job that usually fits the nodes that `join_command` creates.
fn submit_command(step: Step, job_count: usize) -> String {
    let [size_choice, gpu_choice, option_choice] = step.choices;
    let nodes = ["1", "1", "1", "2", "3", "1..3", "2..4"][usize::from(size_choice % 7)];
    let gpus = ["0", "0", "1", "2", "4", "0.5", "0.3", "h100:1", "a100/h100:2", "mig-1g.10gb:1"]
        [usize::from(gpu_choice % 10)];
    let cpus = 1 + size_choice / 7 % 4;
    let extra_option = [
        "",
        "",
        "",
        "",
        "exclusive",
        "within=rack",
        "prefer=rack",
        "labels=disk:fast",
        "exclude=n1",
        "only=n0,n2",
        "pool=old",
        "limit=10m",
        "limit=1h",
        "reads=sets",
        "reads=sets,env",
        "reads=env",
    ][usize::from(option_choice % 16)];
    let array =
        ["", "", "", "array=0-6", "array=0-29%3", "array=0-49"][usize::from(gpu_choice / 10 % 6)];
    let queue = ["default", "default", "high", "old-only"][usize::from(option_choice / 16 % 4)];
    let owner = ["ann", "bob"][usize::from(option_choice / 64 % 2)];
    let priority = [0, 0, 5, -5][usize::from(size_choice / 28 % 4)];
    let sizing = ["", "", "spares=1", "regrow=2m", "spares=1 regrow=10s"]
        [usize::from(option_choice / 128 % 5)];
    let base =
        format!("submit j{job_count} priority={priority} queue={queue} owner={owner} {sizing}");
    match size_choice / 112 % 6 {
        0 => format!("{base} {extra_option} / ps cpus=1 / worker nodes=2 cpus={cpus} gpus={gpus}"),
        _ => format!("{base} nodes={nodes} cpus={cpus} gpus={gpus} {extra_option} {array}"),
    }
}

fn join_command(step: Step, node_count: usize) -> String {
    let [cpu_choice, gpu_choice, option_choice] = step.choices;
    let gpus = ["", "", "gpus=h100:4", "gpus=a100:2", "gpus=a100:1,h100:2", "gpus=mig-1g.10gb:3"]
        [usize::from(gpu_choice % 6)];
    let disk = ["", "labels=disk:fast"][usize::from(option_choice % 2)];
    let pool = ["", "", "pool=old"][usize::from(option_choice / 2 % 3)];
    let cpus = 2 + cpu_choice % 7;
    let rack = gpu_choice / 6 % 3;
    format!("join n{node_count} cpus={cpus} rack=r{rack} {gpus} {disk} {pool}")
}

/// The script command for a step, if the step applies in the current state. The width of a range of
/// kinds is the relative frequency of its command.
fn command_for(step: Step, script: &ScriptRunner) -> Option<String> {
    let Step { kind, choices: [choice, other_choice, _] } = step;
    let state = &script.cluster.state;
    let jobs: Vec<JobId> = state.jobs.iter().map(|(id, _)| id).collect();
    let unfinished_jobs: Vec<&JobId> =
        jobs.iter().filter(|id| state.jobs[**id].finished_at.is_none()).collect();
    let is_held = |id: &&&JobId| state.jobs[***id].blockers.hold_reason.is_some();
    let nodes: Vec<&Node> = state.nodes.iter().map(|(_, node)| node).collect();
    let pick_node_in = |states: &[NodeState]| {
        let matching = nodes.iter().filter(|node| states.contains(&node.state));
        pick(&matching.collect::<Vec<_>>(), choice).map(|node| node.name.to_string())
    };
    match kind {
        FIRST_SUBMIT_KIND..=12 => Some(submit_command(step, jobs.len())),
        13..=15 => (nodes.len() < 9).then(|| join_command(step, nodes.len())),
        FIRST_COMMIT_KIND..=23 => Some("commit".into()),
        FIRST_FINISH_TASK_KIND..=28 => {
            let finishable: Vec<_> = state
                .allocations
                .iter()
                .filter(|(_, allocation)| can_finish(state, allocation))
                .collect();
            let (id, _) = pick(&finishable, choice)?;
            Some(format!("end {id} tasks=1 code={}", u16::from(other_choice % 4 == 0)))
        }
        29 => pick(&nodes, choice)
            .map(|node| format!("drain {} in={}m", node.name, other_choice % 3 * 20)),
        30 => {
            let drained = nodes.iter().filter(|node| node.drain.is_some() || node.is_cordoned);
            pick(&drained.collect::<Vec<_>>(), choice).map(|node| format!("undrain {}", node.name))
        }
        31 => pick_node_in(&[NodeState::Up, NodeState::Suspect]).map(|name| format!("lose {name}")),
        32 | 33 => pick_node_in(&[NodeState::Lost]).map(|name| format!("return {name}")),
        34 => Some(format!("limit owner=ann gpus={} tasks={}", choice % 9, other_choice % 9)),
        35 => Some(format!(
            "limit each=default cpus={} tasks={}",
            4 + choice % 12,
            2 + other_choice % 5
        )),
        36 => Some(format!("{} high", ["close", "open"][usize::from(choice % 2)])),
        37 => Some(format!("wait {}s", 1 + choice % 900)),
        // `keep` sets the contents of a node's cache. Jobs name these items in `reads=`.
        40..=42 => pick(&nodes, choice).map(|node| {
            let caches = ["", "sets=200GiB", "sets=200GiB env=3GiB", "env=3GiB"];
            format!("keep {} {}", node.name, caches[usize::from(other_choice % 4)])
        }),
        FIRST_REPAIR_KIND..=55 => repair_command(step, state),
        SUBMIT_WITH_RETRIES_KIND => {
            Some(submit_command(step, jobs.len()).replacen("priority=", "retry=9 priority=", 1))
        }
        38 => pick(&unfinished_jobs, choice)
            .map(|job| format!("{} {job}", ["cancel", "hold"][usize::from(other_choice % 2)])),
        // Kind 39.
        _ => {
            let held_jobs: Vec<_> = unfinished_jobs.iter().filter(is_held).collect();
            pick(&held_jobs, choice).map(|job| format!("release {job}"))
        }
    }
}

/// A command that causes or advances a repair.
fn repair_command(step: Step, state: &State) -> Option<String> {
    let Step { kind, choices: [choice, other_choice, _] } = step;
    // Only allocations of jobs that cannot run their tasks in a chain count as gangs here.
    let gangs = state
        .allocations
        .iter()
        .filter(|(_, allocation)| !state.jobs[allocation.job].compiled.can_chain());
    let (stopping_gangs, running_gangs): (Vec<_>, Vec<_>) =
        gangs.partition(|(_, allocation)| allocation.stop_cause.is_some());
    let is_up = |node: &&Node| node.state == NodeState::Up;
    match kind {
        43..=48 if !stopping_gangs.is_empty() => {
            let stuck_option = if other_choice % 4 == 0 { "stuck" } else { "" };
            let (allocation_id, _) = pick(&stopping_gangs, choice)?;
            Some(format!("exit {allocation_id} {stuck_option}"))
        }
        43..=48 => {
            let (_, allocation) = pick(&running_gangs, choice)?;
            let assignment = pick(&allocation.assignments, other_choice)?;
            let name = &state.nodes.get(assignment.node).filter(is_up)?.name;
            Some(match kind {
                43 => format!("drain {name} deadline=0s"),
                _ => format!("lose {name}"),
            })
        }
        49 | 50 => {
            pick(&running_gangs, choice).map(|(allocation_id, _)| format!("start {allocation_id}"))
        }
        51 | 52 => pick(&running_gangs, choice)
            .map(|(allocation_id, _)| format!("checkpoint {allocation_id}")),
        53 => {
            let nodes = state.nodes.iter().map(|(_, node)| node).filter(is_up);
            let stuck_nodes: Vec<_> =
                nodes.filter(|node| !node.leftover_assignments.is_empty()).collect();
            Some(format!("reap {}", pick(&stuck_nodes, choice)?.name))
        }
        _ => Some(format!("wait {}s", 1 + choice % 15)),
    }
}

/// Whether an allocation can finish: all its nodes can report, and it was not asked to stop.
fn can_finish(state: &State, allocation: &yard_core::state::Allocation) -> bool {
    let is_up = |node| state.nodes[node].state == NodeState::Up;
    allocation.stop_cause.is_none()
        && allocation
            .assignments
            .iter()
            .all(|assignment| is_up(assignment.node) && !assignment.is_over())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn plans_of_random_histories_are_valid_and_explained(steps in any_steps()) {
        run_history(&SETUP_COMMANDS, &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn plans_are_valid_and_explained_when_gangs_lose_nodes(mut steps in any_steps()) {
        for (index, step) in steps.iter_mut().enumerate() {
            match index % 4 {
                0 if index < 16 => *step = step.into_multi_node_submission(FIRST_SUBMIT_KIND),
                1 => step.kind = FIRST_COMMIT_KIND,
                2 => step.kind = FIRST_REPAIR_KIND + step.kind % 10,
                _ => {}
            }
        }
        run_history(&[&SETUP_COMMANDS[..], &[JOIN_GANG_NODES]].concat(), &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn plans_are_valid_and_explained_when_gangs_are_in_backoff(mut steps in any_steps()) {
        steps.truncate(30);
        for (index, step) in steps.iter_mut().enumerate() {
            match index % 5 {
                // A gang is submitted and starts. Then a task fails: a second choice of 0 selects
                // exit code 1.
                0 => *step = step.into_multi_node_submission(SUBMIT_WITH_RETRIES_KIND),
                1 => step.kind = FIRST_COMMIT_KIND,
                2 => {
                    *step = Step { kind: FIRST_FINISH_TASK_KIND, choices: [step.choices[0], 0, 0] };
                }
                3 => step.kind = FIRST_SUBMIT_KIND,
                _ => {}
            }
        }
        run_history(&[&SETUP_COMMANDS[..], &[JOIN_GANG_NODES]].concat(), &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn plans_are_valid_with_every_policy_enabled(steps in any_steps(), has_rules in any::<bool>()) {
        let mut script = ScriptRunner::new();
        let policies = [
            "policy default preempts fair aging=5m depth=2",
            "policy high preempts shortest depth=1",
            "workspace team gpus=4",
            "reserve team in=15m for=10m",
        ];
        SETUP_COMMANDS.iter().chain(&policies).for_each(|line| drop(script.run(line)));
        if has_rules {
            for line in ["rules default", "rules high", "rules old-only always"] {
                script.run(line);
            }
        }
        for step in steps {
            let Some(line) = command_for(step, &script) else { continue };
            let [_, workspace_choice, _] = step.choices;
            let workspace = ["default", "team"][usize::from(workspace_choice / 64 % 2)];
            let fields = format!("preemptible workspace={workspace} priority=");
            script.run(&line.replacen("priority=", &fields, 1));
            let commit_output = script.run("commit");
            prop_assert!(!commit_output.contains("refused"), "{}", script.history.join("\n"));
        }
    }
}

fn run_history(setup_commands: &[&str], steps: &[Step]) -> Result<(), TestCaseError> {
    let mut script = ScriptRunner::new();
    for line in setup_commands {
        script.run(line);
    }
    for (index, step) in steps.iter().enumerate() {
        if let Some(line) = command_for(*step, &script) {
            script.run(&line);
        }
        if let Err(problem) = check_step(&mut script, index) {
            prop_assert!(false, "{}\n{problem}", script.history.join("\n"));
        }
    }
    Ok(())
}

/// Makes and lints two plans: one with an unlimited work budget, and one with a small one. After
/// every fifth step, also checks the explanations of some pending tasks of each job.
fn check_step(script: &mut ScriptRunner, step_index: usize) -> Result<(), String> {
    let result = script.plan();
    let _ = script.plan_within(WorkBudget(step_index as u64 * 7 % 60));
    let state = &script.cluster.state;
    let now_ms = script.cluster.now_ms;
    let inputs = &script.inputs;
    if !step_index.is_multiple_of(5) {
        return Ok(());
    }
    for (job_id, job) in state.jobs.iter() {
        let first_if_pending = |(range, status): (TaskRange, &yard_core::state::TaskStatus)| {
            status.phase.state().is_pending().then_some(range.first)
        };
        for task in job.tasks.iter().filter_map(first_if_pending).take(3) {
            check_explanation((state, now_ms, inputs), &result, job_id, task)?;
        }
    }
    Ok(())
}

/// Checks an explanation against the plan, and against the implications of its reason.
fn check_explanation(
    (state, now_ms, inputs): (&State, u64, &SchedulerInputs),
    result: &RoundResult,
    job_id: JobId,
    task: TaskIndex,
) -> Result<(), String> {
    let explanation =
        yard_scheduler::explain(state, now_ms, inputs, job_id, task).expect("the task exists");
    let oracle =
        ReasonOracle { state, now_ms, result, explained_task: TaskId { job: job_id, index: task } };
    let places_task = |placement: &Placement| {
        placement.job == job_id && placement.tasks.iter().any(|range| range.contains(task))
    };
    let is_placed = result.plan.placements.iter().any(places_task);
    let is_consistent = match explanation.outlook {
        Outlook::StartsNextRound => is_placed,
        Outlook::NotPending => false,
        Outlook::Waits(reason) => !is_placed && oracle.is_consistent_with(reason),
    };
    if is_consistent {
        Ok(())
    } else {
        Err(format!("the plan: {result:#?}\nexplained as: {explanation:?}"))
    }
}

/// Decides, independently of the scheduler, whether a pending reason can be true of one task.
struct ReasonOracle<'a> {
    state: &'a State,
    now_ms: u64,
    result: &'a RoundResult,
    explained_task: TaskId,
}

impl ReasonOracle<'_> {
    /// Whether all implications of a pending reason hold for the task. For most reasons, that also
    /// rules out the other reasons.
    fn is_consistent_with(&self, reason: PendingReason) -> bool {
        let TaskId { job: job_id, index: task } = self.explained_task;
        let job = &self.state.jobs[job_id];
        let phase = job.tasks.get(task).expect("the task exists").phase;
        let non_resource_reason = if job.blockers.hold_reason.is_some() {
            Some(PendingReason::Held)
        } else if let TaskPhase::Backoff(_) = phase {
            Some(PendingReason::Backoff)
        } else if !self.state.queues[job.queue].settings.starts_tasks {
            Some(PendingReason::QueueClosed)
        } else {
            let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
            let placements =
                self.result.plan.placements.iter().filter(|placement| placement.job == job_id);
            let repairs: Vec<_> = self.state.repairs_of(job_id).map(|(index, _)| index).collect();
            let (placed_repairs, other_placements): (Vec<_>, Vec<_>) = placements
                .map(|placement| placement.tasks[0].first)
                .partition(|index| repairs.contains(index));
            // Count the gangs that use up the array's `running_max` ahead of this task. For a
            // repair, these are the placed repairs with lower indexes. For any other task, they are
            // all repairs, placed or not, and the job's other placements.
            let gangs_ahead_count = if repairs.contains(&task) {
                placed_repairs.iter().filter(|index| **index < task).count()
            } else {
                other_placements.len() + repairs.len()
            };
            let is_throttled = running_max.is_some_and(|running_max| {
                job.allocation_count as usize + gangs_ahead_count >= running_max as usize
            });
            is_throttled.then_some(PendingReason::ArrayThrottle)
        };
        if let Some(non_resource_reason) = non_resource_reason {
            return reason == non_resource_reason;
        }
        // The plan itself may exhaust a quota, so a quota reason is checked against the usage after
        // the plan.
        match reason {
            PendingReason::QueueLimit
            | PendingReason::OwnerLimit
            | PendingReason::WorkspaceLimit => {
                // An exclusive job takes whole nodes, so it may exceed a quota even if its request
                // fits.
                self.state.task_shapes.get(job.task_shape_id).is_exclusive
                    || self.is_blocked_by_quota(job_id, &self.quota_usage_after_plan())
            }
            _ => {
                !self.is_blocked_by_quota(job_id, &self.state.quota_table)
                    && self.is_consistent_with_nodes(job_id, reason)
            }
        }
    }

    /// Like `is_consistent_with`, for the reasons that concern nodes.
    fn is_consistent_with_nodes(&self, job_id: JobId, reason: PendingReason) -> bool {
        let job = &self.state.jobs[job_id];
        let has_one_group = self.state.task_shapes.get(job.task_shape_id).groups.len() == 1;
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let is_unreachable =
            |node: &Node| matches!(node.state, NodeState::Suspect | NodeState::Lost);
        let has_enough_nodes =
            self.placement_domains(job).iter().any(|domain| self.has_enough_nodes(job_id, domain));
        match reason {
            PendingReason::Unsatisfiable => !(has_one_group && has_enough_nodes),
            _ if has_one_group && !has_enough_nodes => false,
            PendingReason::NodesInDoubt => {
                nodes().any(|node| is_unreachable(node) || !node.leftover_assignments.is_empty())
            }
            PendingReason::PlannedDrain => nodes().any(|node| {
                node.drain.as_ref().is_some_and(|drain| drain.starts_at_ms > self.now_ms)
            }),
            PendingReason::Priority if !self.state.repairs.is_empty() => true,
            PendingReason::Priority => {
                // With quotas, any waiting job ahead may block this one by claiming quota, even if
                // the two use different nodes.
                let has_quotas = self.state.quota_table.quotas().next().is_some();
                self.waiting_jobs_ahead(job_id)
                    .iter()
                    .any(|other| has_quotas || self.compete_for_nodes(job_id, *other))
            }
            PendingReason::Resources => true,
            _ => false,
        }
    }

    /// The pending jobs ahead of `job_id` that have tasks which the plan does not place.
    fn waiting_jobs_ahead(&self, job_id: JobId) -> Vec<JobId> {
        // A job with a promise is ahead of other jobs with the same queue priority and job
        // priority. Promises of `job_id` are ignored, since they may belong to other tasks than the
        // explained one.
        let precedence = |id: JobId| {
            let job = &self.state.jobs[id];
            let queue_priority = self.state.queues[job.queue].settings.priority;
            let mut promises = self.state.sharing.promises().iter();
            let has_promise = id != job_id && promises.any(|promise| promise.job == id);
            let priorities_and_promise = (queue_priority, job.compiled.priority, has_promise);
            (std::cmp::Reverse(priorities_and_promise), job.queue_position(id))
        };
        let is_queue_open = |job: &Job| self.state.queues[job.queue].settings.starts_tasks;
        let has_waiting_tasks = |job_id: JobId, job: &Job| {
            let job_placements =
                self.result.plan.placements.iter().filter(|placement| placement.job == job_id);
            let placed_count: u32 =
                job_placements.flat_map(|placement| &placement.tasks).map(|range| range.len).sum();
            let counts = job.tasks.counts();
            let has_gang_in_backoff =
                job.compiled.is_multi_node() && counts.in_state(TaskState::Backoff) > 0;
            counts.in_state(TaskState::Queued) > placed_count || has_gang_in_backoff
        };
        let jobs = self.state.jobs.iter();
        jobs.filter(|(other_id, job)| {
            precedence(*other_id) < precedence(job_id)
                && is_queue_open(job)
                && has_waiting_tasks(*other_id, job)
        })
        .map(|(other_id, _)| other_id)
        .collect()
    }

    /// Whether some node could run both jobs.
    fn compete_for_nodes(&self, first: JobId, second: JobId) -> bool {
        let usable_nodes = |id: JobId| -> BTreeSet<NodeId> {
            let job = &self.state.jobs[id];
            let domains = self.placement_domains(job);
            let groups = &self.state.task_shapes.get(job.task_shape_id).groups;
            let large_domains = domains.iter().filter(|domain| self.has_enough_nodes(id, domain));
            large_domains.flat_map(|domain| self.usable_nodes(job, domain, groups)).collect()
        };
        !usable_nodes(first).is_disjoint(&usable_nodes(second))
    }

    fn placement_domains(&self, job: &Job) -> Vec<PlacementDomain> {
        let shape = self.state.task_shapes.get(job.task_shape_id);
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let uses_gpus = shape.groups.iter().any(|group| group.gpus.count != GpuQuantity::None);
        let models_of = |node: &Node| -> BTreeSet<Option<String>> {
            node.grantable_devices().map(|(_, device)| Some(device.model.clone())).collect()
        };
        let mut models: BTreeSet<_> = nodes().flat_map(models_of).collect();
        if !uses_gpus && !shape.is_exclusive {
            models.clear();
        }
        if !uses_gpus {
            models.insert(None);
        }
        let rack_of = |node: &Node| {
            let level = shape.selector.required_topology_level.as_ref()?;
            fit::label_value(node, level).map(String::from)
        };
        let racks: BTreeSet<_> = nodes().map(rack_of).collect();
        let pools: BTreeSet<_> = nodes().map(|node| node.pool).collect();
        let mut domains = Vec::new();
        for pool in pools {
            for model in &models {
                let domain = |rack: &Option<String>| PlacementDomain {
                    pool,
                    model: model.clone(),
                    rack: rack.clone(),
                };
                domains.extend(racks.iter().map(domain));
            }
        }
        domains
    }

    /// The nodes of a domain that could run an assignment of some group if they were empty.
    fn usable_nodes(&self, job: &Job, domain: &PlacementDomain, groups: &[Group]) -> Vec<NodeId> {
        let shape = self.state.task_shapes.get(job.task_shape_id);
        let pools = &self.state.queues[job.queue].settings.pools;
        let is_capable = |node: &Node, group: &Group| {
            let first_model = node.grantable_devices().next().map(|(_, device)| &device.model);
            let demand = Demand::for_group(shape, group, &self.state.pools[domain.pool]);
            (!shape.is_exclusive || first_model == domain.model.as_ref())
                && fit::check_fits_when_empty(&demand, domain.model.as_deref(), node).is_ok()
        };
        let is_in_domain = |node: &Node| match &shape.selector.required_topology_level {
            Some(level) => fit::label_value(node, level) == domain.rack.as_deref(),
            None => true,
        };
        let nodes = self.state.nodes.iter().filter(|(_, node)| {
            node.pool == domain.pool
                && node.state != NodeState::Removed
                && is_in_domain(node)
                && fit::check_selector(shape, pools, node).is_ok()
                && groups.iter().any(|group| is_capable(node, group))
        });
        nodes.map(|(id, _)| id).collect()
    }

    /// A job's groups, with the node counts that its next task requires. Repairs and retries do not
    /// require their spares. Tasks other than repairs start in order, so the next task is the first
    /// one that the plan does not place.
    fn required_groups(&self, job_id: JobId) -> Vec<Group> {
        let job = &self.state.jobs[job_id];
        let is_repair = |index| self.state.repairs.contains(&TaskId { job: job_id, index });
        let is_placed = |index| {
            let placements = self.result.plan.placements.iter();
            let job_placements = placements.filter(|placement| placement.job == job_id);
            job_placements.flat_map(|placement| &placement.tasks).any(|range| range.contains(index))
        };
        let mut queued_ranges = job.tasks.queued();
        let first_unplaced = queued_ranges
            .find(|(range, _)| range.indices().any(|index| !is_repair(index) && !is_placed(index)));
        // If no queued task remains, the next task is in backoff, and so is a retry.
        let is_retry = first_unplaced.is_none_or(|(_, status)| status.attempt.0 > 0);
        let mut groups = self.state.task_shapes.get(job.task_shape_id).groups.clone();
        if is_retry || (job_id == self.explained_task.job && is_repair(self.explained_task.index)) {
            let sizing = job.compiled.sizing();
            groups[usize::from(sizing.group_index)].nodes_min -= sizing.spare_count;
        }
        groups
    }

    /// Whether a domain has enough nodes for each group.
    fn has_enough_nodes(&self, job_id: JobId, domain: &PlacementDomain) -> bool {
        let job = &self.state.jobs[job_id];
        self.required_groups(job_id).iter().all(|group| {
            self.usable_nodes(job, domain, std::slice::from_ref(group)).len()
                >= group.nodes_min as usize
        })
    }

    /// Whether a quota blocks the smallest gang in every pool that the job may use.
    fn is_blocked_by_quota(&self, job_id: JobId, quotas: &QuotaTable) -> bool {
        let job = &self.state.jobs[job_id];
        let shape = self.state.task_shapes.get(job.task_shape_id);
        let queue = &self.state.queues[job.queue].settings;
        let pools = self.state.pools.iter().map(|(pool_id, _)| pool_id);
        let mut allowed_pools = pools.filter(|pool| {
            shape.pool.is_none_or(|required_pool| required_pool == *pool)
                && (queue.pools.is_empty() || queue.pools.contains(pool))
        });
        let exceeds_quota = |pool: PoolId| {
            let pool = &self.state.pools[pool];
            let mut min_usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
            for group in &self.required_groups(job_id) {
                for _ in 0..group.nodes_min {
                    min_usage.amounts = min_usage
                        .amounts
                        .checked_add(&pool.per_node_amounts(group))
                        .expect("small amounts");
                    min_usage.gpu_parts += group.gpus.parts();
                }
            }
            quotas.first_excess(&State::quota_subjects(job), &min_usage).is_some()
        };
        allowed_pools.all(exceeds_quota)
    }

    /// The quota usage after the plan is committed.
    fn quota_usage_after_plan(&self) -> QuotaTable {
        let mut cluster = support::TestCluster::from_state(self.state.clone(), self.now_ms);
        cluster.apply_ok(Actor::Leader, Command::Plan(self.result.plan.clone()));
        cluster.state.quota_table
    }
}

/// A set of nodes that one gang could use together: a pool, a GPU model and a rack.
struct PlacementDomain {
    pool: PoolId,
    model: Option<String>,
    rack: Option<String>,
}

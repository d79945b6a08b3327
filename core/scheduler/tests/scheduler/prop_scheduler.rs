//! Random cluster histories, written as scripts. Every plan is checked against the linter, a plan
//! without the cache, and the explanations of waiting tasks.
//!
//! A failure prints the script that leads to it, ready to become a scenario.

use crate::scenario::Script;
use crate::support;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use yard_common::PendingReason;
use yard_common::gpu::GpuCount;
use yard_common::id::*;
use yard_common::state::{NodeState, TaskState};
use yard_core::command::{Actor, Command, Placement};
use yard_core::fit::{self, Demand};
use yard_core::job::Group;
use yard_core::state::{Holding, Holdings, Job, Node, Phase, State};
use yard_scheduler::{Budget, Outlook, Planned, Policy};

/// The first commands of each history.
const START: [&str; 6] = [
    "user ann",
    "user bob",
    "pool old",
    "queue high priority=10",
    "queue old-only pools=old",
    "join n0 cpus=4 rack=r0 gpus=h100:4",
];

/// The additional nodes of histories that test repairs, enough for gangs.
const FLEET: &str = "join f0 f1 f2 f3 f4 cpus=4 rack=r0 gpus=h100:4";

/// The kind of step that submits a job with retries.
const RETRIED: u8 = 56;

/// A random step: its kind, and three numbers whose meaning depends on the current state.
type Step = (u8, u16, u16, u16);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    vec((0..56u8, any::<u16>(), any::<u16>(), any::<u16>()), 10..60)
}

fn pick<T>(items: &[T], choice: u16) -> Option<&T> {
    items.get(usize::from(choice) % items.len().max(1))
}

/// A `submit` command for a job that usually fits the nodes that `join` creates.
fn submit((_, a, b, c): Step, jobs: usize) -> String {
    let nodes = ["1", "1", "1", "2", "3", "1..3", "2..4"][usize::from(a % 7)];
    let gpus = ["0", "0", "1", "2", "4", "0.5", "0.3", "h100:1", "a100/h100:2", "mig-1g.10gb:1"]
        [usize::from(b % 10)];
    let cpus = 1 + a / 7 % 4;
    let extra = [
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
    ][usize::from(c % 16)];
    let array = ["", "", "", "array=0-6", "array=0-29%3", "array=0-49"][usize::from(b / 10 % 6)];
    let queue = ["default", "default", "high", "old-only"][usize::from(c / 16 % 4)];
    let owner = ["ann", "bob"][usize::from(c / 64 % 2)];
    let priority = [0, 0, 5, -5][usize::from(a / 28 % 4)];
    let sizing = ["", "", "spares=1", "regrow=2m", "spares=1 regrow=10s"][usize::from(c / 128 % 5)];
    let base = format!("submit j{jobs} priority={priority} queue={queue} owner={owner} {sizing}");
    match a / 112 % 6 {
        0 => format!("{base} {extra} / ps cpus=1 / worker nodes=2 cpus={cpus} gpus={gpus}"),
        _ => format!("{base} nodes={nodes} cpus={cpus} gpus={gpus} {extra} {array}"),
    }
}

fn join((_, a, b, c): Step, nodes: usize) -> String {
    let gpus = ["", "", "gpus=h100:4", "gpus=a100:2", "gpus=a100:1,h100:2", "gpus=mig-1g.10gb:3"]
        [usize::from(b % 6)];
    let disk = ["", "labels=disk:fast"][usize::from(c % 2)];
    let pool = ["", "", "pool=old"][usize::from(c / 2 % 3)];
    format!("join n{nodes} cpus={} rack=r{} {gpus} {disk} {pool}", 2 + a % 7, b / 6 % 3)
}

/// The script command for a step, if the step applies in the current state.
fn command(step: Step, script: &Script) -> Option<String> {
    let (kind, a, b, _) = step;
    let state = &script.lab.state;
    let jobs: Vec<JobId> = state.jobs.iter().map(|(id, _)| id).collect();
    let live: Vec<&JobId> = jobs.iter().filter(|id| state.jobs[**id].ended.is_none()).collect();
    let held = |held: &&&JobId| state.jobs[***held].waits.held.is_some();
    let nodes: Vec<&Node> = state.nodes.iter().map(|(_, node)| node).collect();
    let of_state = |wanted: &[NodeState]| {
        let matching = nodes.iter().filter(|node| wanted.contains(&node.state));
        pick(&matching.collect::<Vec<_>>(), a).map(|node| node.name.to_string())
    };
    match kind {
        0..=12 => Some(submit(step, jobs.len())),
        13..=15 => (nodes.len() < 9).then(|| join(step, nodes.len())),
        16..=23 => Some("commit".into()),
        24..=28 => {
            let ids: Vec<_> = state
                .allocations
                .iter()
                .filter(|(_, allocation)| can_finish(state, allocation))
                .collect();
            let (id, _) = pick(&ids, a)?;
            Some(format!("end {id} tasks=1 code={}", u16::from(b % 4 == 0)))
        }
        29 => pick(&nodes, a).map(|node| format!("drain {} in={}m", node.name, b % 3 * 20)),
        30 => {
            let drained = nodes.iter().filter(|node| node.drain.is_some() || node.cordoned);
            pick(&drained.collect::<Vec<_>>(), a).map(|node| format!("undrain {}", node.name))
        }
        31 => of_state(&[NodeState::Up, NodeState::Suspect]).map(|name| format!("lose {name}")),
        32 | 33 => of_state(&[NodeState::Lost]).map(|name| format!("return {name}")),
        34 => Some(format!("limit owner=ann gpus={} tasks={}", a % 9, b % 9)),
        35 => Some(format!("limit each=default cpus={} tasks={}", 4 + a % 12, 2 + b % 5)),
        36 => Some(format!("{} high", ["close", "open"][usize::from(a % 2)])),
        37 => Some(format!("wait {}s", 1 + a % 900)),
        40..=42 => pick(&nodes, a).map(|node| {
            let kept = ["", "sets=200GiB", "sets=200GiB env=3GiB", "env=3GiB"];
            format!("keep {} {}", node.name, kept[usize::from(b % 4)])
        }),
        43..=55 => repair_command(step, state),
        RETRIED => Some(submit(step, jobs.len()).replacen("priority=", "retry=9 priority=", 1)),
        38 => pick(&live, a).map(|job| format!("{} {job}", ["cancel", "hold"][usize::from(b % 2)])),
        _ => {
            let held: Vec<_> = live.iter().filter(held).collect();
            pick(&held, a).map(|job| format!("release {job}"))
        }
    }
}

/// A command that causes or advances a repair.
fn repair_command((kind, a, b, _): Step, state: &State) -> Option<String> {
    let gangs = state
        .allocations
        .iter()
        .filter(|(_, allocation)| !state.jobs[allocation.job].plan.chains());
    let (stopping, running): (Vec<_>, Vec<_>) =
        gangs.partition(|(_, allocation)| allocation.cause.is_some());
    let is_up = |node: &&Node| node.state == NodeState::Up;
    match kind {
        43..=48 if !stopping.is_empty() => {
            let stuck = if b % 4 == 0 { "stuck" } else { "" };
            Some(format!("exit {} {stuck}", pick(&stopping, a)?.0))
        }
        43..=48 => {
            let share = pick(&pick(&running, a)?.1.shares, b)?;
            let name = &state.nodes.get(share.node).filter(is_up)?.name;
            Some(match kind {
                43 => format!("drain {name} deadline=0s"),
                _ => format!("lose {name}"),
            })
        }
        49 | 50 => Some(format!("start {}", pick(&running, a)?.0)),
        51 | 52 => Some(format!("checkpoint {}", pick(&running, a)?.0)),
        53 => {
            let nodes = state.nodes.iter().map(|(_, node)| node).filter(is_up);
            let stuck: Vec<_> = nodes.filter(|node| !node.leftovers.is_empty()).collect();
            Some(format!("reap {}", pick(&stuck, a)?.name))
        }
        _ => Some(format!("wait {}s", 1 + a % 15)),
    }
}

/// Whether an allocation can finish: all its nodes can report, and it was not asked to stop.
fn can_finish(state: &State, allocation: &yard_core::state::Allocation) -> bool {
    let up = |node| state.nodes[node].state == NodeState::Up;
    allocation.cause.is_none()
        && allocation.shares.iter().all(|share| up(share.node) && !share.is_over())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn plans_of_random_histories_are_valid_and_explained(steps in steps()) {
        run_history(&START, &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn plans_are_valid_and_explained_when_gangs_lose_nodes(mut steps in steps()) {
        for (nth, step) in steps.iter_mut().enumerate() {
            match nth % 4 {
                // Submit a multi-node job.
                0 if nth < 16 => *step = (0, step.1 / 8 / 7 * 7 + 3 + step.1 % 4, step.2, step.3),
                1 => step.0 = 16,
                2 => step.0 = 43 + step.0 % 10,
                _ => {}
            }
        }
        run_history(&[&START[..], &[FLEET]].concat(), &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn plans_are_valid_and_explained_when_gangs_are_in_backoff(mut steps in steps()) {
        steps.truncate(30);
        for (nth, step) in steps.iter_mut().enumerate() {
            match nth % 5 {
                // A gang is submitted, starts and fails.
                0 => *step = (RETRIED, step.1 / 8 / 7 * 7 + 3 + step.1 % 4, step.2, step.3),
                1 => step.0 = 16,
                2 => *step = (24, step.1, 0, 0),
                3 => step.0 = 0,
                _ => {}
            }
        }
        run_history(&[&START[..], &[FLEET]].concat(), &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn plans_are_valid_with_every_policy_enabled(steps in steps()) {
        let mut script = Script::new();
        let policies = [
            "policy default preempts fair aging=5m depth=2",
            "policy high preempts shortest depth=1",
            "workspace team gpus=4",
            "reserve team in=15m for=10m",
        ];
        START.iter().chain(&policies).for_each(|line| drop(script.run(line)));
        for step in steps {
            let Some(line) = command(step, &script) else { continue };
            let workspace = ["default", "team"][usize::from(step.2 / 64 % 2)];
            let fields = format!("preemptible workspace={workspace} priority=");
            script.run(&line.replacen("priority=", &fields, 1));
            let committed = script.run("commit");
            prop_assert!(!committed.contains("refused"), "{}", script.lines.join("\n"));
            }
    }
}

fn run_history(start: &[&str], steps: &[Step]) -> Result<(), TestCaseError> {
    let mut script = Script::new();
    for line in start {
        script.run(line);
    }
    for (index, step) in steps.iter().enumerate() {
        if let Some(line) = command(*step, &script) {
            script.run(&line);
        }
        if let Err(problem) = check(&mut script, index) {
            prop_assert!(false, "{}\n{problem}", script.lines.join("\n"));
        }
    }
    Ok(())
}

fn check(script: &mut Script, step_index: usize) -> Result<(), String> {
    let planned = script.plan();
    let _ = script.plan_within(Budget(step_index as u64 * 7 % 60));
    let state = &script.lab.state;
    let now_ms = script.lab.now_ms;
    let policy = &script.policy;
    if !step_index.is_multiple_of(5) {
        return Ok(());
    }
    for (id, job) in state.jobs.iter() {
        let first = |(run, status): (TaskRange, &yard_core::state::TaskStatus)| {
            status.phase.state().is_pending().then_some(run.first)
        };
        for task in job.tasks.iter().filter_map(first).take(3) {
            check_explanation((state, now_ms, policy), &planned, id, task)?;
        }
    }
    Ok(())
}

/// Checks an explanation against the plan, and against the implications of its reason.
fn check_explanation(
    (state, now_ms, policy): (&State, u64, &Policy),
    planned: &Planned,
    id: JobId,
    task: TaskIndex,
) -> Result<(), String> {
    let explanation =
        yard_scheduler::explain(state, now_ms, policy, id, task).expect("the task exists");
    let world = World { state, now_ms, planned, explained: TaskId { job: id, index: task } };
    let places_task = |placement: &Placement| {
        placement.job == id && placement.tasks.iter().any(|range| range.contains(task))
    };
    let starts = planned.plan.placements.iter().any(places_task);
    let is_sound = match explanation.outlook {
        Outlook::Starts => starts,
        Outlook::NotPending => false,
        Outlook::Waits(reason) => !starts && world.implied(reason),
    };
    if is_sound {
        Ok(())
    } else {
        Err(format!("the plan: {planned:#?}\nexplained as: {explanation:?}"))
    }
}

/// A state, and the plan for it.
struct World<'a> {
    state: &'a State,
    now_ms: u64,
    planned: &'a Planned,
    explained: TaskId,
}

impl World<'_> {
    /// Whether all implications of a reason hold. For most reasons, they also identify it.
    fn implied(&self, reason: PendingReason) -> bool {
        let TaskId { job: id, index: task } = self.explained;
        let job = &self.state.jobs[id];
        let phase = job.tasks.get(task).expect("the task exists").phase;
        let own = if job.waits.held.is_some() {
            Some(PendingReason::Held)
        } else if let Phase::Backoff(_) = phase {
            Some(PendingReason::Backoff)
        } else if !self.state.queues[job.queue].set.starts {
            Some(PendingReason::QueueClosed)
        } else {
            let max = job.plan.array.as_ref().and_then(|array| array.running_max);
            let placed =
                self.planned.plan.placements.iter().filter(|placement| placement.job == id);
            let repairs: Vec<_> = self.state.repairs_of(id).map(|(index, _)| index).collect();
            let (repaired, others): (Vec<_>, Vec<_>) = placed
                .map(|placement| placement.tasks[0].first)
                .partition(|index| repairs.contains(index));
            let placed = if repairs.contains(&task) {
                repaired.iter().filter(|index| **index < task).count()
            } else {
                others.len() + repairs.len()
            };
            let throttled =
                max.is_some_and(|max| job.allocations as usize + placed >= max as usize);
            throttled.then_some(PendingReason::ArrayThrottle)
        };
        if let Some(own) = own {
            return reason == own;
        }
        // The round itself may use up a quota, so unused quota before the round proves nothing.
        match reason {
            PendingReason::QueueLimit
            | PendingReason::OwnerLimit
            | PendingReason::WorkspaceLimit => {
                // Exclusive nodes may exceed a quota that the request alone does not.
                self.state.shapes.get(job.shape).exclusive
                    || self.is_limited(id, &self.holdings_after())
            }
            _ => !self.is_limited(id, &self.state.holdings) && self.implied_machines(id, reason),
        }
    }

    fn implied_machines(&self, id: JobId, reason: PendingReason) -> bool {
        let job = &self.state.jobs[id];
        let single = self.state.shapes.get(job.shape).groups.len() == 1;
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let is_unreachable =
            |node: &Node| matches!(node.state, NodeState::Suspect | NodeState::Lost);
        let possible = self.domains(job).iter().any(|domain| self.is_enough(id, domain));
        match reason {
            PendingReason::Unsatisfiable => !(single && possible),
            _ if single && !possible => false,
            PendingReason::NodesInDoubt => {
                nodes().any(|node| is_unreachable(node) || !node.leftovers.is_empty())
            }
            PendingReason::PlannedDrain => nodes()
                .any(|node| node.drain.as_ref().is_some_and(|planned| planned.at_ms > self.now_ms)),
            PendingReason::Priority if !self.state.repairs.is_empty() => true,
            PendingReason::Priority => {
                // Jobs ahead also claim the remaining quota, wherever they may run.
                let limited = self.state.holdings.limits().next().is_some();
                self.ahead(id).iter().any(|other| limited || self.compete(id, *other))
            }
            PendingReason::Resources => true,
            _ => false,
        }
    }

    /// The pending jobs ahead of `id` that have tasks which the plan does not place.
    fn ahead(&self, id: JobId) -> Vec<JobId> {
        let turn = |id: JobId| {
            let job = &self.state.jobs[id];
            let queue = self.state.queues[job.queue].set.priority;
            (std::cmp::Reverse(queue), std::cmp::Reverse(job.plan.priority), id)
        };
        let starts = |job: &Job| self.state.queues[job.queue].set.starts;
        let has_waiting_tasks = |id: JobId, job: &Job| {
            let own = self.planned.plan.placements.iter().filter(|placement| placement.job == id);
            let placed: u32 =
                own.flat_map(|placement| &placement.tasks).map(|range| range.len).sum();
            let counts = job.tasks.counts();
            let is_retried = job.plan.is_gang() && counts.of(TaskState::Backoff) > 0;
            counts.of(TaskState::Queued) > placed || is_retried
        };
        let jobs = self.state.jobs.iter();
        jobs.filter(|(other, job)| {
            turn(*other) < turn(id) && starts(job) && has_waiting_tasks(*other, job)
        })
        .map(|(other, _)| other)
        .collect()
    }

    /// Whether some node could run both jobs.
    fn compete(&self, first: JobId, second: JobId) -> bool {
        let usable = |id: JobId| -> BTreeSet<NodeId> {
            let job = &self.state.jobs[id];
            let domains = self.domains(job);
            let groups = &self.state.shapes.get(job.shape).groups;
            let enough = domains.iter().filter(|domain| self.is_enough(id, domain));
            enough.flat_map(|domain| self.usable(job, domain, groups)).collect()
        };
        !usable(first).is_disjoint(&usable(second))
    }

    fn domains(&self, job: &Job) -> Vec<Domain> {
        let shape = self.state.shapes.get(job.shape);
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let gpus = shape.groups.iter().any(|group| group.gpus.count != GpuCount::None);
        let device = |node: &Node| -> BTreeSet<Option<String>> {
            node.healthy().map(|(_, device)| Some(device.model.clone())).collect()
        };
        let mut models: BTreeSet<_> = nodes().flat_map(device).collect();
        if !gpus && !shape.exclusive {
            models.clear();
        }
        if !gpus {
            models.insert(None);
        }
        let rack = |node: &Node| {
            let level = shape.place.within.as_ref()?;
            fit::label_of(node, level).map(String::from)
        };
        let racks: BTreeSet<_> = nodes().map(rack).collect();
        let pools: BTreeSet<_> = nodes().map(|node| node.pool).collect();
        let mut domains = Vec::new();
        for pool in pools {
            for model in &models {
                let domain = |rack: &Option<String>| Domain {
                    pool,
                    model: model.clone(),
                    rack: rack.clone(),
                };
                domains.extend(racks.iter().map(domain));
            }
        }
        domains
    }

    /// The nodes of a domain that could run a share of some group if they were empty.
    fn usable(&self, job: &Job, domain: &Domain, groups: &[Group]) -> Vec<NodeId> {
        let shape = self.state.shapes.get(job.shape);
        let pools = &self.state.queues[job.queue].set.pools;
        let is_capable = |node: &Node, group: &Group| {
            let first = node.healthy().next().map(|(_, device)| &device.model);
            let demand = Demand::of(shape, group, &self.state.pools[domain.pool]);
            (!shape.exclusive || first == domain.model.as_ref())
                && fit::ever(&demand, domain.model.as_deref(), node).is_ok()
        };
        let is_in_domain = |node: &Node| match &shape.place.within {
            Some(level) => fit::label_of(node, level) == domain.rack.as_deref(),
            None => true,
        };
        let nodes = self.state.nodes.iter().filter(|(_, node)| {
            node.pool == domain.pool
                && node.state != NodeState::Removed
                && is_in_domain(node)
                && fit::allowed(shape, pools, node).is_ok()
                && groups.iter().any(|group| is_capable(node, group))
        });
        nodes.map(|(id, _)| id).collect()
    }

    /// The groups that a job waits for. Repairs and retries do not wait for their spares. Other
    /// than repairs, tasks start in order, so the first one that the plan leaves decides.
    fn required_groups(&self, id: JobId) -> Vec<Group> {
        let job = &self.state.jobs[id];
        let is_repair = |index| self.state.repairs.contains(&TaskId { job: id, index });
        let is_placed = |index| {
            let placements = self.planned.plan.placements.iter();
            let own = placements.filter(|placement| placement.job == id);
            own.flat_map(|placement| &placement.tasks).any(|range| range.contains(index))
        };
        let mut queued = job.tasks.queued();
        let next = queued
            .find(|(range, _)| range.indices().any(|index| !is_repair(index) && !is_placed(index)));
        // Without a queued task, a job waits for a task in backoff.
        let is_retry = next.is_none_or(|(_, status)| status.attempt.0 > 0);
        let mut groups = self.state.shapes.get(job.shape).groups.clone();
        if is_retry || (id == self.explained.job && is_repair(self.explained.index)) {
            let sizing = job.plan.sizing();
            groups[usize::from(sizing.group)].nodes_min -= sizing.spares;
        }
        groups
    }

    /// Whether a domain has enough nodes for each group.
    fn is_enough(&self, id: JobId, domain: &Domain) -> bool {
        let job = &self.state.jobs[id];
        self.required_groups(id).iter().all(|group| {
            self.usable(job, domain, std::slice::from_ref(group)).len() >= group.nodes_min as usize
        })
    }

    /// Whether a quota blocks the smallest gang in every pool that the job may use.
    fn is_limited(&self, id: JobId, holdings: &Holdings) -> bool {
        let job = &self.state.jobs[id];
        let shape = self.state.shapes.get(job.shape);
        let queue = &self.state.queues[job.queue].set;
        let pools = self.state.pools.iter().map(|(id, _)| id);
        let mut allowed = pools.filter(|pool| {
            shape.pool.is_none_or(|only| only == *pool)
                && (queue.pools.is_empty() || queue.pools.contains(pool))
        });
        let exceeds_quota = |pool: PoolId| {
            let pool = &self.state.pools[pool];
            let mut least = Holding { tasks: 1, ..Holding::default() };
            for group in &self.required_groups(id) {
                for _ in 0..group.nodes_min {
                    least.amounts =
                        least.amounts.checked_add(&pool.amounts_of(group)).expect("small amounts");
                    least.gpu_parts += group.gpus.parts();
                }
            }
            holdings.excess(&State::payers(job), &least).is_some()
        };
        allowed.all(exceeds_quota)
    }

    /// The quota usage after the plan is committed.
    fn holdings_after(&self) -> Holdings {
        let mut lab = support::Lab::of(self.state.clone(), self.now_ms);
        lab.ok(Actor::Leader, Command::Plan(self.planned.plan.clone()));
        lab.state.holdings
    }
}

/// A placement domain: a pool, a GPU model and a rack.
struct Domain {
    pool: PoolId,
    model: Option<String>,
    rack: Option<String>,
}

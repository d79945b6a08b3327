//! Applies log entries, and passes them and all other observations of a run to the invariants. Also
//! records coverage points, and builds the commands that initialize the cluster.

use crate::ground_truth::Run;
use crate::invariants::{Broken, Checks, Seen, Step};
use crate::log::Entry;
use crate::member::Member;
use crate::world::World;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, PoolId};
use yard_common::id::{
    ClusterId, FeatureLevel, JobId, LeaderId, LogIndex, MemberId, TaskIndex, TokenId,
};
use yard_common::state::{NodeState, TaskState};
use yard_core::agent::{AssignmentId, Ending, Fence, ReportKind};
use yard_core::command::{
    Access, Actor, Cluster, Command, Envelope, FEATURE_LEVEL_MAX, Grant, Holder, JobCommand,
    NodeCommand, NodeReport, PoolChange, QueueChange, Raise, Rejection, Reply, Role, Scope,
};
use yard_core::event::{Applied, Event};
use yard_core::state::State;
use yard_scheduler::{Planned, Policy};

/// How far a coordinator's cluster time may lag behind the leader's, since it takes a message to
/// propagate.
const LATE_MS: u64 = 500;

impl World {
    /// Lets `observe` pass an observation to the invariants, and records the violation that it
    /// returns.
    fn show(&mut self, observe: impl FnOnce(&World, &mut Checks) -> Option<Broken>) {
        let mut invariants = std::mem::take(&mut self.checks);
        let violation = observe(self, &mut invariants);
        self.checks = invariants;
        if let Some((rule, description)) = violation {
            self.break_rule(rule, description);
        }
    }

    /// Applies a committed entry on one coordinator.
    pub fn apply_entry(&mut self, member_index: usize, entry: &Entry) {
        let index = entry.position.index;
        let is_first_application = index > self.seen_index;
        let mut results = Vec::with_capacity(entry.commands.len());
        for (command_index, (envelope, command)) in entry.commands.iter().enumerate() {
            let applied =
                self.members[member_index].state.apply(LogIndex(index), envelope, command);
            self.tell_keeper(member_index, command, &applied);
            if is_first_application {
                self.observe_applied(
                    member_index,
                    (index, command_index),
                    envelope,
                    command,
                    &applied,
                );
            }
            if self.members[member_index].lead().is_some_and(|leadership| leadership.started) {
                self.react(member_index, &applied);
            }
            results.push(applied.reply);
        }
        self.seen_index = self.seen_index.max(index);
        let member = &mut self.members[member_index];
        let now_us = self.now_us;
        member.applied = entry.position;
        member.hear_time(member.state.now_ms(), now_us);
        self.observe_replica(member_index);
        self.after_entry(member_index, index, &results);
    }

    /// Passes the cluster time with which a leader has stamped an entry to the invariants.
    pub fn observe_stamp(&mut self, cluster_ms: u64) {
        let now_us = self.now_us;
        let enrolled_count = self.members.iter().filter(|member| member.enrolled).count();
        // A coordinator that restarted after the others, and has not received the cluster time
        // yet, cannot preserve it.
        let knows_time =
            |member: &Member| member.up && member.cluster_ms(now_us) + LATE_MS > cluster_ms;
        let start_counts: Vec<u32> = self
            .members
            .iter()
            .map(|member| if knows_time(member) { member.life } else { 0 })
            .collect();
        let comparisons = start_counts.iter().zip(&self.lives_stamped).zip(&self.members);
        let uninterrupted_count = comparisons
            .filter(|((current, previous), member)| {
                member.enrolled && **current > 0 && current == previous
            })
            .count();
        let majority_stayed_up = uninterrupted_count > enrolled_count / 2;
        self.lives_stamped = start_counts;
        self.show(|world, invariants| {
            invariants.see(&Seen::Stamped { cluster_ms, carried: majority_stayed_up }, &world.truth)
        });
    }

    /// Passes the membership and lease changes of an applied command to a coordinator's lease
    /// grantor.
    fn tell_keeper(&mut self, member_index: usize, command: &Command, applied: &Applied) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let local_now_ms = member.local_ms(now_us);
        match command {
            Command::Cluster(Cluster::Members { .. }) if applied.reply.is_ok() => {
                member.grantor.membership_applied(member.state.membership.clone(), local_now_ms);
            }
            Command::Node(_) if applied.reply.is_ok() => {
                let leases: Vec<_> =
                    member.state.nodes.iter().map(|(id, node)| (id, node.lease)).collect();
                for (node, lease) in leases {
                    member.grantor.lease_applied(node, lease);
                }
            }
            _ => {}
        }
    }

    /// Passes a coordinator's state to the invariants, which compare it with other replicas at the
    /// same entry.
    pub fn observe_replica(&mut self, member_index: usize) {
        self.show(|world, invariants| {
            let member = &world.members[member_index];
            let index = member.applied.index;
            let state = &member.state;
            invariants.see(&Seen::Replica { member: member_index, index, state }, &world.truth)
        });
    }

    /// Records a command that is applied for the first time by any coordinator, and passes it to
    /// the invariants.
    fn observe_applied(
        &mut self,
        member_index: usize,
        (index, command_index): (u64, usize),
        envelope: &Envelope,
        command: &Command,
        applied: &Applied,
    ) {
        self.stats.commands += 1;
        self.note(|_| {
            let command_text = format!("{command:?}");
            let command_text: String = command_text.chars().take(160).collect();
            let reply = format!("{:?}", applied.reply);
            let reply: String = reply.chars().take(120).collect();
            format!("{index}.{command_index} {:?} {command_text} -> {reply}", envelope.actor)
        });
        if let (Ok(Reply::Job(job)), Command::Job(JobCommand::Submit(submit)), Some(request)) =
            (&applied.reply, command, envelope.request)
        {
            if self.truth.jobs.contains_key(job) {
                self.reached("duplicate submit answered");
            }
            self.learn_job(envelope.actor, request, *job, &submit.plan);
        }
        if let (Ok(_), Command::Job(JobCommand::Replace { job, new: replacement, .. })) =
            (&applied.reply, command)
            && let Some(job_truth) = self.truth.jobs.get_mut(job)
        {
            job_truth.plan = replacement.plan.clone();
        }
        if applied.reply == Err(Rejection::StaleLeader) {
            self.reached("stale leader refused");
        }
        for event in &applied.events {
            self.learn_fact(member_index, event);
        }
        if applied.reply.is_ok()
            && !applied.events.is_empty()
            && let Some(point) =
                crate::operator_changes::met(&self.members[member_index].state, command)
        {
            self.reached(point);
        }
        self.cover(member_index, command, applied);
        self.show(|world, invariants| {
            let state = &world.members[member_index].state;
            invariants.see(
                &Seen::Applied(Step {
                    index,
                    nth: command_index,
                    envelope,
                    command,
                    applied,
                    state,
                }),
                &world.truth,
            )
        });
    }

    /// Updates the ground truth, the statistics and the coverage for one event of the state
    /// machine.
    fn learn_fact(&mut self, member_index: usize, event: &Event) {
        match event {
            Event::Granted { allocation, .. } => {
                if let Some(granted) = self.members[member_index].state.allocations.get(*allocation)
                {
                    for assignment in &granted.shares {
                        let key = (*allocation, assignment.group, assignment.node.0 as usize);
                        self.truth.grants.insert(key, assignment.gpus);
                    }
                }
            }
            Event::Tasks { tasks, state, cause, .. } if state.is_terminal() => {
                self.stats.tasks_ended += u64::from(tasks.len);
                if *cause == Some(ExitCause::DependencyFailed) {
                    self.reached("dependency failed");
                } else if *state == TaskState::Failed {
                    self.reached("retry budget spent");
                }
            }
            Event::AttemptEnded { cause: ExitCause::Resized, .. } => self.reached("gang grew"),
            Event::AttemptEnded { job, .. }
                if self.members[member_index].state.repairs_of(*job).next().is_some() =>
            {
                self.reached("gang repaired");
            }
            Event::Node { state: NodeState::Lost, .. } => self.reached("node lost"),
            _ => {}
        }
    }

    /// Records the coverage points that an applied command has reached.
    fn cover(&mut self, member_index: usize, command: &Command, applied: &Applied) {
        match command {
            Command::Plan(plan) if plan.more_nodes.is_some() => self.reached("spare replaced"),
            Command::Node(NodeCommand::Lift(_)) if applied.reply.is_ok() => {
                self.reached("promise lifted");
            }
            Command::Node(NodeCommand::Returned { .. }) if applied.reply.is_ok() => {
                self.reached("node returned");
            }
            Command::Node(NodeCommand::Update { node, inventory }) if applied.reply.is_ok() => {
                let used = self.members[member_index].state.nodes.get(*node).map(|node| node.used);
                if used.is_some_and(|used| !used.fits(&inventory.amounts)) {
                    self.reached("machine had less than its jobs held");
                }
            }
            Command::Report(batch) if applied.reply.is_ok() => {
                let state = &self.members[member_index].state;
                for point in report_coverage_points(state, batch, applied) {
                    self.reached(point);
                }
            }
            _ => {}
        }
    }

    /// Passes the result of a scheduling round to the invariants.
    pub fn observe_plan(
        &mut self,
        member_index: usize,
        planned: &Planned,
        now_ms: u64,
        policy: &Policy,
    ) {
        self.show(|world, invariants| {
            let state = &world.members[member_index].state;
            invariants.see(&Seen::Planned { state, planned, now_ms, policy }, &world.truth)
        });
    }

    /// Notifies the invariants that an agent obeys the desired set with this fence.
    pub fn observe_obeyed(&mut self, machine_index: usize, fence: Fence) {
        self.show(|world, invariants| {
            invariants.see(&Seen::Obeyed { machine: machine_index, fence }, &world.truth)
        });
    }

    /// Passes the result that a client has received to the invariants.
    pub fn observe_answer(
        &mut self,
        client_index: usize,
        pending: &crate::client::Wish,
        result: &Result<Reply, Rejection>,
    ) {
        let actor = Actor::User(self.clients[client_index].user);
        self.show(|world, invariants| {
            let request = pending.request;
            let first_result = pending.again.as_ref();
            invariants.see(
                &Seen::Answered {
                    actor,
                    request,
                    command: &pending.command,
                    answer: result,
                    again: first_result,
                },
                &world.truth,
            )
        });
    }

    /// Records that the ranks of a task have started on a machine, and notifies the invariants.
    pub fn rank_started(
        &mut self,
        machine_index: usize,
        assignment: AssignmentId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
    ) {
        let execution = Run {
            job,
            task,
            attempt,
            assignment,
            machine: machine_index,
            from_us: self.now_us,
            until_us: None,
            ending: None,
            was_frozen: false,
        };
        self.note(|_| {
            format!("machine {machine_index} runs {job}[{task}]#{attempt} as {assignment}")
        });
        let is_running_older_attempt =
            |other: &Run| other.attempt < attempt && other.until_us.is_none();
        let overlaps = self.truth.runs_of(job, task).any(is_running_older_attempt);
        if overlaps {
            self.reached("overlap of a fenced attempt");
        }
        let execution_index = self.truth.start(execution);
        self.show(|world, invariants| {
            invariants.see(&Seen::Started(&world.truth.runs[execution_index]), &world.truth)
        });
    }

    /// Records that the ranks of a task have ended on a machine, and notifies the invariants.
    pub fn rank_ended(
        &mut self,
        machine_index: usize,
        assignment: AssignmentId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
        ending: Option<Ending>,
    ) {
        self.note(|_| {
            format!(
                "machine {machine_index} ends {job}[{task}]#{attempt} as {assignment}: {ending:?}"
            )
        });
        let execution_index = self.truth.end(machine_index, assignment, ending);
        self.show(|world, invariants| {
            invariants.see(&Seen::Ended(&world.truth.runs[execution_index]), &world.truth)
        });
    }

    /// Lets the invariants audit the state of the coordinator that has applied the most entries.
    pub fn audit(&mut self) {
        self.show(|world, invariants| {
            let state = &world.members[world.latest_member()?].state;
            invariants.see(&Seen::Audit { state, machines: &world.machines }, &world.truth)
        });
    }

    /// Lets the invariants check the final state of the run.
    pub fn finish(&mut self) {
        self.show(|world, invariants| {
            let state = &world.members[world.latest_member()?].state;
            let requests = &world.requests;
            invariants.see(&Seen::Over { state, requests, members: &world.members }, &world.truth)
        });
    }

    /// The commands with which the first leader creates the cluster, its users, queues and pools,
    /// and all nodes. Also returns the initial voters.
    pub fn first_commands(
        &mut self,
        member_index: usize,
        leader: LeaderId,
    ) -> (Vec<(Envelope, Command)>, BTreeSet<MemberId>) {
        let admin = Actor::User(yard_common::id::PrincipalId(0));
        let voters = self.members[member_index].disk.membership().voters.clone();
        let mut commands = Vec::new();
        let cluster = ClusterId::from_u128(7);
        let initialise = Cluster::Initialise { cluster, admin: "root-admin".into(), unix: None };
        commands.push((Actor::Leader, Command::Cluster(initialise)));
        let set_members = Cluster::Members { voters: voters.clone(), joint: None };
        commands.push((Actor::Leader, Command::Cluster(set_members)));
        // Odd seeds stay one level behind, like a cluster between an upgrade and `raise-level`.
        let is_behind = self.scenario.seed % 2 == 1;
        for level in 1..=FEATURE_LEVEL_MAX.0 - u32::from(is_behind) {
            let version = "0.1.0".into();
            let understood_by = voters.clone();
            let raise = Raise { level: FeatureLevel(level), version, understood_by };
            commands.push((Actor::Leader, Command::Cluster(Cluster::RaiseFeatureLevel(raise))));
        }
        for name in ["ada", "bob"] {
            let grants = vec![Grant { workspace: None, role: Role::User }];
            let add_user = Access::AddUser { name: name.into(), unix: None, grants };
            commands.push((admin, Command::Access(add_user)));
        }
        for name in ["night", "side"] {
            let add_queue = Holder::AddQueue(name.into(), QueueChange::default());
            commands.push((admin, Command::Holder(add_queue)));
        }
        let add_pool = Holder::AddPool("second".into(), PoolChange::default());
        commands.push((admin, Command::Holder(add_pool)));
        for (machine_index, machine) in self.machines.iter().enumerate() {
            let token = TokenId::from_u128(machine_index as u128 + 1);
            let secret_sha256 = [7; 32];
            let pool = PoolId(0);
            let scope = Scope::Join(pool);
            let add_token = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
            commands.push((admin, Command::Access(add_token)));
            let name = machine.name.clone();
            let inventory = machine.inventory();
            let join = NodeCommand::Join { token, secret_sha256, name, inventory };
            commands.push((Actor::Bearer, Command::Node(join)));
        }
        let add_envelope =
            |(actor, command)| (self.envelope(member_index, leader, actor, None), command);
        (commands.into_iter().map(add_envelope).collect(), voters)
    }
}

/// The coverage points that an accepted batch of reports has reached, given the state after it.
fn report_coverage_points(
    state: &State,
    batch: &NodeReport,
    applied: &Applied,
) -> Vec<&'static str> {
    let has_attempt_ended_as = |expected_cause: ExitCause| {
        applied.events.iter().any(
            |event| matches!(event, Event::AttemptEnded { cause, .. } if *cause == expected_cause),
        )
    };
    let was_cancelled = has_attempt_ended_as(ExitCause::Cancelled);
    let mut points = Vec::new();
    if has_attempt_ended_as(ExitCause::Stalled) {
        points.push("attempt ended for its silence");
    }
    for report in &batch.reports {
        let allocation_exists = state.allocations.contains(report.assignment.allocation);
        match &report.what {
            ReportKind::Recalled(_) => {
                points.push("chain recalled");
            }
            ReportKind::Exited(_) if !allocation_exists && applied.events.is_empty() => {
                points.push("exit reported after the node was lost");
            }
            ReportKind::Exited(exits)
                if was_cancelled && exits.iter().any(|exit| exit.cause.is_success()) =>
            {
                points.push("cancel raced with the exit");
            }
            ReportKind::Exited(exits)
                if allocation_exists
                    && !was_cancelled
                    && exits
                        .iter()
                        .any(|exit| exit.status.is_some() && !exit.cause.is_success()) =>
            {
                points.push("gang stopped by one failure");
            }
            ReportKind::Reaped if !allocation_exists && !applied.events.is_empty() => {
                points.push("in-doubt share reaped");
            }
            _ => {}
        }
    }
    points
}

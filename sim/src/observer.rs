//! Applies log entries, and passes them and all other observations of a run to the invariants. Also
//! records *coverage points*, the notable situations that a run has reached, and builds the
//! commands that initialize the cluster.

use crate::ground_truth::Execution;
use crate::invariants::{ApplyStep, InvariantSet, Observation, ViolationFields};
use crate::log::Entry;
use crate::member::Member;
use crate::world::World;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, PoolId, QueueId};
use yard_common::id::{
    ClusterId, FeatureLevel, JobId, LeaderId, LogIndex, MemberId, TaskIndex, TokenId,
};
use yard_common::state::{NodeState, TaskState};
use yard_core::agent::{AssignmentId, Fence, ObservedExit, ReportKind};
use yard_core::command::{
    AccessCommand, Actor, ClusterCommand, Command, ConfigCommand, Envelope, FeatureLevelRaise,
    JobCommand, NodeCommand, NodeReportBatch, PoolConfig, Rejection, Reply, Role, RoleGrant,
    TokenScope,
};
use yard_core::event::{ApplyResult, Event};
use yard_core::state::State;
use yard_scheduler::{RoundResult, SchedulerInputs};

/// How far a coordinator's cluster time may lag behind the leader's, because of message delays.
const CLOCK_LAG_MS_MAX: u64 = 500;

impl World {
    /// Calls `observe` with the invariants, and records the violation that it returns, if any.
    fn check_invariants(
        &mut self,
        observe: impl FnOnce(&World, &mut InvariantSet) -> Option<ViolationFields>,
    ) {
        let mut invariants = std::mem::take(&mut self.invariants);
        let violation = observe(self, &mut invariants);
        self.invariants = invariants;
        if let Some((rule, description)) = violation {
            self.record_violation(rule, description);
        }
    }

    /// Applies a committed entry on one coordinator.
    pub fn apply_entry(&mut self, member_index: usize, entry: &Entry) {
        let log_index = entry.position.index;
        let is_first_application = log_index > self.highest_applied_index;
        let mut results = Vec::with_capacity(entry.commands.len());
        for (command_index, (envelope, command)) in entry.commands.iter().enumerate() {
            let apply_result =
                self.members[member_index].state.apply(LogIndex(log_index), envelope, command);
            self.update_lease_grantor(member_index, command, &apply_result);
            if is_first_application {
                self.observe_applied(
                    member_index,
                    (log_index, command_index),
                    envelope,
                    command,
                    &apply_result,
                );
            }
            if self.members[member_index]
                .leadership_mut()
                .is_some_and(|leadership| leadership.has_started)
            {
                self.push_changed_desired_sets(member_index, &apply_result);
            }
            results.push(apply_result.reply);
        }
        self.highest_applied_index = self.highest_applied_index.max(log_index);
        let member = &mut self.members[member_index];
        let now_us = self.now_us;
        member.last_applied = entry.position;
        member.advance_cluster_clock(member.state.now_ms(), now_us);
        self.observe_member_state(member_index);
        self.on_entry_applied(member_index, log_index, &results);
    }

    /// Notifies the invariants that a leader has given a log entry the timestamp `cluster_ms`.
    pub fn observe_stamp(&mut self, cluster_ms: u64) {
        let now_us = self.now_us;
        let cluster_size = self.members.iter().filter(|member| member.is_in_cluster).count();
        // The invariants need to know whether a majority has stayed up since the previous
        // timestamp. A restarted coordinator counts as down until it has received the cluster time,
        // since it could not pass that time on to a new leader.
        let knows_time = |member: &Member| {
            member.is_up && member.cluster_now_ms(now_us) + CLOCK_LAG_MS_MAX > cluster_ms
        };
        // A coordinator has stayed up since the previous timestamp if its number of process starts
        // is unchanged. A count of 0 marks one that is down or lacks the time.
        let start_counts: Vec<u32> = self
            .members
            .iter()
            .map(|member| if knows_time(member) { member.start_count } else { 0 })
            .collect();
        let start_count_pairs =
            start_counts.iter().zip(&self.start_counts_at_last_stamp).zip(&self.members);
        let uninterrupted_count = start_count_pairs
            .filter(|((current_count, previous_count), member)| {
                member.is_in_cluster && **current_count > 0 && current_count == previous_count
            })
            .count();
        let majority_stayed_up = uninterrupted_count > cluster_size / 2;
        self.start_counts_at_last_stamp = start_counts;
        self.check_invariants(|world, invariants| {
            invariants.observe(
                &Observation::EntryStamped { cluster_ms, majority_stayed_up },
                &world.ground_truth,
            )
        });
    }

    /// Passes the membership and lease changes of an applied command to a coordinator's lease
    /// grantor.
    fn update_lease_grantor(
        &mut self,
        member_index: usize,
        command: &Command,
        apply_result: &ApplyResult,
    ) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let local_now_ms = member.local_now_ms(now_us);
        match command {
            Command::Cluster(ClusterCommand::SetVoters { .. }) if apply_result.reply.is_ok() => {
                member.grantor.on_membership_applied(member.state.membership.clone(), local_now_ms);
            }
            Command::Node(_) if apply_result.reply.is_ok() => {
                let leases: Vec<_> =
                    member.state.nodes.iter().map(|(id, node)| (id, node.lease)).collect();
                for (node, lease) in leases {
                    member.grantor.on_lease_applied(node, lease);
                }
            }
            _ => {}
        }
    }

    /// Passes a coordinator's state to the invariants, which compare it with the other
    /// coordinators' states at the same entry.
    pub fn observe_member_state(&mut self, member_index: usize) {
        self.check_invariants(|world, invariants| {
            let member = &world.members[member_index];
            let log_index = member.last_applied.index;
            let state = &member.state;
            invariants.observe(
                &Observation::ReplicaAdvanced { member_index, log_index, state },
                &world.ground_truth,
            )
        });
    }

    /// Records a command that is applied for the first time by any coordinator, and passes it to
    /// the invariants.
    fn observe_applied(
        &mut self,
        member_index: usize,
        (log_index, command_index): (u64, usize),
        envelope: &Envelope,
        command: &Command,
        apply_result: &ApplyResult,
    ) {
        self.stats.commands_applied += 1;
        self.write_trace(|_| {
            let command_text = format!("{command:?}");
            let command_text: String = command_text.chars().take(160).collect();
            let reply = format!("{:?}", apply_result.reply);
            let reply: String = reply.chars().take(120).collect();
            format!("{log_index}.{command_index} {:?} {command_text} -> {reply}", envelope.actor)
        });
        if let (
            Ok(Reply::Job(job)),
            Command::Job(JobCommand::Submit(submission)),
            Some(request_id),
        ) = (&apply_result.reply, command, envelope.request_id)
        {
            if self.ground_truth.jobs.contains_key(job) {
                self.record_coverage("duplicate submit answered");
            }
            self.record_submitted_job(envelope.actor, request_id, *job, &submission.compiled);
        }
        if let (Ok(_), Command::Job(JobCommand::Replace { job, replacement, .. })) =
            (&apply_result.reply, command)
            && let Some(job_truth) = self.ground_truth.jobs.get_mut(job)
        {
            job_truth.compiled = replacement.compiled.clone();
        }
        if apply_result.reply == Err(Rejection::StaleLeader) {
            self.record_coverage("stale leader refused");
        }
        for event in &apply_result.events {
            self.record_state_event(member_index, event);
        }
        if apply_result.reply.is_ok()
            && !apply_result.events.is_empty()
            && let Some(point) = crate::operator_changes::reached_coverage_point(
                &self.members[member_index].state,
                command,
            )
        {
            self.record_coverage(point);
        }
        self.record_command_coverage(member_index, command, apply_result);
        self.record_watchdog_coverage(member_index, command, apply_result);
        self.record_preemption_coverage(member_index, command);
        let applied_requests = &mut self.ground_truth.applied_requests;
        let is_repeated_request = apply_result.reply.is_ok()
            && envelope.request_id.is_some_and(|id| !applied_requests.insert((envelope.actor, id)));
        self.check_invariants(|world, invariants| {
            let state = &world.members[member_index].state;
            invariants.observe(
                &Observation::CommandApplied(ApplyStep {
                    log_index,
                    command_index,
                    envelope,
                    command,
                    result: apply_result,
                    is_repeated_request,
                    state,
                }),
                &world.ground_truth,
            )
        });
    }

    /// Updates the ground truth, the statistics and the coverage for one event of the state
    /// machine.
    fn record_state_event(&mut self, member_index: usize, event: &Event) {
        match event {
            Event::AllocationGranted { allocation, .. } => {
                if let Some(new_allocation) =
                    self.members[member_index].state.allocations.get(*allocation)
                {
                    for assignment in &new_allocation.assignments {
                        let key = (*allocation, assignment.group_index, assignment.node.0 as usize);
                        self.ground_truth.gpu_grants.insert(key, assignment.gpus);
                    }
                }
            }
            Event::TaskStateChanged { tasks, state: task_state, cause, .. }
                if task_state.is_terminal() =>
            {
                self.stats.tasks_finished += u64::from(tasks.len);
                if *cause == Some(ExitCause::DependencyFailed) {
                    self.record_coverage("dependency failed");
                } else if *task_state == TaskState::Failed {
                    self.record_coverage("retry budget exhausted");
                }
            }
            Event::AttemptEnded { cause: ExitCause::Resized, .. } => {
                self.record_coverage("gang grew")
            }
            Event::AttemptEnded { job, .. }
                if self.members[member_index].state.repairs_of(*job).next().is_some() =>
            {
                // The label means that a repair has begun, not that it has succeeded.
                self.record_coverage("gang repaired");
            }
            Event::NodeStateChanged { state: NodeState::Lost, .. } => {
                self.record_coverage("node lost")
            }
            _ => {}
        }
    }

    /// Records the coverage points that an applied command has reached.
    fn record_command_coverage(
        &mut self,
        member_index: usize,
        command: &Command,
        apply_result: &ApplyResult,
    ) {
        match command {
            Command::Plan(plan) if plan.node_additions.is_some() => {
                self.record_coverage("spare replaced")
            }
            Command::Node(NodeCommand::LiftLeasePromises(_)) if apply_result.reply.is_ok() => {
                // The label refers to the promises not to renew a lease, not to promised holds.
                self.record_coverage("promise released");
            }
            Command::Node(NodeCommand::MarkReachable { .. }) if apply_result.reply.is_ok() => {
                self.record_coverage("node returned");
            }
            Command::Node(NodeCommand::UpdateInventory { node, inventory })
                if apply_result.reply.is_ok() =>
            {
                let used =
                    self.members[member_index].state.nodes.get(*node).map(|node| node.used_amounts);
                if used.is_some_and(|used| !used.fits_in(&inventory.amounts)) {
                    self.record_coverage("node shrank below its allocations");
                }
            }
            Command::Report(batch) if apply_result.reply.is_ok() => {
                let state = &self.members[member_index].state;
                for point in report_coverage_points(state, batch, apply_result) {
                    self.record_coverage(point);
                }
            }
            _ => {}
        }
    }

    /// Passes the result of a scheduling round to the invariants.
    pub fn observe_plan(
        &mut self,
        member_index: usize,
        round_result: &RoundResult,
        now_ms: u64,
        scheduler_inputs: &SchedulerInputs,
    ) {
        self.check_invariants(|world, invariants| {
            let state = &world.members[member_index].state;
            invariants.observe(
                &Observation::Planned { state, round_result, now_ms, scheduler_inputs },
                &world.ground_truth,
            )
        });
    }

    /// Notifies the invariants that an agent obeys the desired set with this fence.
    pub fn observe_obeyed_fence(&mut self, machine_index: usize, fence: Fence) {
        self.check_invariants(|world, invariants| {
            invariants.observe(
                &Observation::DesiredSetObeyed { machine_index, fence },
                &world.ground_truth,
            )
        });
    }

    /// Passes the result that a client has received to the invariants.
    pub fn observe_client_result(
        &mut self,
        client_index: usize,
        pending_request: &crate::client::PendingRequest,
        result: &Result<Reply, Rejection>,
    ) {
        let actor = Actor::User(self.clients[client_index].user);
        self.check_invariants(|world, invariants| {
            let request = pending_request.request_id;
            let first_result = pending_request.first_result.as_ref();
            invariants.observe(
                &Observation::ClientAnswered {
                    actor,
                    request,
                    command: &pending_request.command,
                    result,
                    first_result,
                },
                &world.ground_truth,
            )
        });
    }

    /// Records that the ranks of a task have started on a machine, and notifies the invariants.
    pub fn observe_ranks_started(
        &mut self,
        machine_index: usize,
        assignment: AssignmentId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
    ) {
        let execution = Execution {
            job,
            task,
            attempt,
            assignment,
            machine_index,
            started_at_us: self.now_us,
            ended_at_us: None,
            exit: None,
            was_frozen: false,
            is_suspended: false,
        };
        self.write_trace(|_| {
            format!("machine {machine_index} runs {job}[{task}]#{attempt} as {assignment}")
        });
        let is_running_older_attempt =
            |other: &Execution| other.attempt < attempt && other.ended_at_us.is_none();
        let overlaps = self.ground_truth.executions_of(job, task).any(is_running_older_attempt);
        if overlaps {
            self.record_coverage("overlap of a fenced attempt");
        }
        let execution_index = self.ground_truth.record_start(execution);
        self.check_invariants(|world, invariants| {
            invariants.observe(
                &Observation::RanksStarted(&world.ground_truth.executions[execution_index]),
                &world.ground_truth,
            )
        });
    }

    /// Records that the ranks of a task have ended on a machine, and notifies the invariants.
    pub fn observe_ranks_ended(
        &mut self,
        machine_index: usize,
        assignment: AssignmentId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
        exit: Option<ObservedExit>,
    ) {
        self.write_trace(|_| {
            format!(
                "machine {machine_index} ends {job}[{task}]#{attempt} as {assignment}: {exit:?}"
            )
        });
        let execution_index = self.ground_truth.record_end(machine_index, assignment, exit);
        self.check_invariants(|world, invariants| {
            invariants.observe(
                &Observation::RanksEnded(&world.ground_truth.executions[execution_index]),
                &world.ground_truth,
            )
        });
    }

    /// Lets the invariants audit the state of the coordinator that has applied the most entries.
    pub fn audit_latest_state(&mut self) {
        self.check_invariants(|world, invariants| {
            let state = &world.members[world.most_advanced_member_index()?].state;
            invariants.observe(
                &Observation::PeriodicCheck { state, machines: &world.machines },
                &world.ground_truth,
            )
        });
    }

    /// Lets the invariants check the final state of the run.
    pub fn observe_end_of_run(&mut self) {
        self.check_invariants(|world, invariants| {
            let state = &world.members[world.most_advanced_member_index()?].state;
            let requests = &world.requests;
            invariants.observe(
                &Observation::RunFinished { state, requests, members: &world.members },
                &world.ground_truth,
            )
        });
    }

    /// The commands with which the first leader creates the cluster, its users, queues and pools,
    /// and all nodes. Also returns the initial voters.
    pub fn bootstrap_commands(
        &mut self,
        member_index: usize,
        leader: LeaderId,
    ) -> (Vec<(Envelope, Command)>, BTreeSet<MemberId>) {
        let admin = Actor::User(yard_common::id::PrincipalId(0));
        let voters = self.members[member_index].disk.membership().voters.clone();
        let mut commands = Vec::new();
        let cluster_id = ClusterId::from_u128(7);
        let initialize = ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name: "root-admin".into(),
            unix_login: None,
        };
        commands.push((Actor::Leader, Command::Cluster(initialize)));
        let set_voters = ClusterCommand::SetVoters { voters: voters.clone(), new_voters: None };
        commands.push((Actor::Leader, Command::Cluster(set_voters)));
        for level in 1..=self.scenario.feature_level().0 {
            let version = "0.1.0".into();
            let supported_by = voters.clone();
            let raise = FeatureLevelRaise { level: FeatureLevel(level), version, supported_by };
            commands
                .push((Actor::Leader, Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise))));
        }
        for name in ["ada", "bob"] {
            let grants = vec![RoleGrant { workspace: None, role: Role::User }];
            let add_user = AccessCommand::AddUser { name: name.into(), unix_login: None, grants };
            commands.push((admin, Command::Access(add_user)));
        }
        for name in ["night", "side"] {
            let add_queue = ConfigCommand::AddQueue(name.into(), self.base_queue_config());
            commands.push((admin, Command::Config(add_queue)));
        }
        if self.scenario.has_preemption {
            let set_queue = ConfigCommand::SetQueue(QueueId(0), self.base_queue_config());
            commands.push((admin, Command::Config(set_queue)));
        }
        let add_pool = ConfigCommand::AddPool("second".into(), PoolConfig::default());
        commands.push((admin, Command::Config(add_pool)));
        for (machine_index, machine) in self.machines.iter().enumerate() {
            let token = TokenId::from_u128(machine_index as u128 + 1);
            let secret_sha256 = [7; 32];
            let pool = PoolId(0);
            let scope = TokenScope::JoinPool(pool);
            let add_token =
                AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
            commands.push((admin, Command::Access(add_token)));
            let name = machine.name.clone();
            let inventory = machine.inventory_for_join();
            let join = NodeCommand::Join { token, secret_sha256, name, inventory };
            let token_bearer = Actor::TokenBearer;
            commands.push((token_bearer, Command::Node(join)));
        }
        let add_envelope =
            |(actor, command)| (self.build_envelope(member_index, leader, actor, None), command);
        (commands.into_iter().map(add_envelope).collect(), voters)
    }
}

/// The coverage points that an accepted batch of reports has reached, given the state after it.
fn report_coverage_points(
    state: &State,
    batch: &NodeReportBatch,
    apply_result: &ApplyResult,
) -> Vec<&'static str> {
    let has_attempt_ended_as = |expected_cause: ExitCause| {
        apply_result.events.iter().any(
            |event| matches!(event, Event::AttemptEnded { cause, .. } if *cause == expected_cause),
        )
    };
    let was_cancelled = has_attempt_ended_as(ExitCause::Cancelled);
    let mut points = Vec::new();
    if has_attempt_ended_as(ExitCause::Stalled) {
        points.push("stalled attempt stopped");
    }
    for report in &batch.reports {
        let allocation_exists = state.allocations.contains(report.assignment.allocation);
        match &report.kind {
            ReportKind::Recalled(_) => {
                points.push("chain recalled");
            }
            ReportKind::Exited(_) if !allocation_exists && apply_result.events.is_empty() => {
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
                        .any(|exit| exit.actual_status.is_some() && !exit.cause.is_success()) =>
            {
                points.push("gang stopped by one failure");
            }
            ReportKind::Reaped if !allocation_exists && !apply_result.events.is_empty() => {
                points.push("in-doubt assignment reaped");
            }
            _ => {}
        }
    }
    points
}

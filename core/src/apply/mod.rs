//! `State::apply`: the only way that the state changes. One file per family of commands.
//!
//! A command is fully validated before it changes anything, so a refused one has no effect of its
//! own apart from its audit record. It may still advance the cluster's time, and so fire timers.
//! The consequences of a change (a job finishes, a task is unblocked, a timer fires) are processed
//! within the same command, up to fixed limits.

mod access;
mod adjust;
mod attempt;
mod authorize;
mod checkpoint;
mod cluster;
mod config;
mod context;
mod copy_wait;
mod data;
mod health;
mod history_hash;
mod image;
mod incidents;
mod job;
mod kept_jobs;
mod managed_checkpoint;
mod member;
mod missing_path;
mod node;
mod node_failures;
mod node_repair;
mod notice;
mod one_writer;
mod outcome;
mod package_pins;
mod plan;
mod portal;
mod progress;
mod protect;
mod provision;
mod recall;
mod repair;
mod report;
mod resume;
mod rollback;
mod search;
mod secrets;
mod sharing;
mod singleton;
mod spares;
mod sso;
mod stall;
mod stop;
mod submit;
mod surviving_checkpoint;
mod task;
mod timer;
mod unsaved_exits;
mod user_quota;
mod validation;
mod volume_capabilities;
mod watchdog;

pub(crate) use context::Context;

use crate::command::{
    Actor, ClusterCommand, Command, Envelope, Object, Rejection, Reply, preconditions,
};
use crate::detail;
use crate::encoding::chained_hash;
use crate::event::{ApplyResult, AuditRecord};
use crate::mutant;
use crate::state::{RequestOutcome, RequestRecord, State};
use yard_common::id::LogIndex;
use yard_common::state::NodeState;

/// How many characters of an invalid input a rejection quotes.
const QUOTED_CHARS_MAX: usize = 80;

impl State {
    /// Applies one committed command. Commands of one log entry share its index.
    ///
    /// # Panics
    /// If the index decreases, or if the command breaks an invariant of the state. The state is
    /// then unusable; see [`State::apply_or_refuse`].
    pub fn apply(
        &mut self,
        index: LogIndex,
        envelope: &Envelope,
        command: &Command,
    ) -> ApplyResult {
        assert!(index >= self.applied_index, "index {index} applied after {}", self.applied_index);
        self.applied_index = index;
        let mut context = Context::new(index, envelope);
        let reply = self.admit_command(&mut context, command).and_then(|()| {
            let previous_clock = self.clock;
            context.now_ms = self.advance_clock(envelope);
            self.realign_wall_clock_timers(&context, previous_clock);
            let reply = self.run_deduplicated(&mut context, envelope, command);
            self.process_consequences(&mut context);
            reply
        });
        self.extend_history_hash(&reply, &context);
        // The consistency check hashes the state incrementally, a few records per command.
        self.digest = self.digest.hash_next_records(self);
        with_audit_record(context, envelope, command, reply)
    }

    /// Checks that the command comes from the latest leader, that the cluster is initialized, and
    /// that the actor exists and is neither disabled nor removed. For `LeaderStarted`, records the
    /// new leader instead.
    fn admit_command(&mut self, context: &mut Context, command: &Command) -> Result<(), Rejection> {
        let leader = context.leader;
        if context.actor == Actor::Leader {
            match command {
                Command::Cluster(ClusterCommand::LeaderStarted) => {
                    if self.leader.is_some_and(|current_leader| current_leader >= leader) {
                        return Err(Rejection::StaleLeader);
                    }
                    self.leader = Some(leader);
                    return Ok(());
                }
                // Membership comes from the Raft log itself, under any leader and even before the
                // cluster is initialized.
                Command::Cluster(ClusterCommand::SetVoters { .. }) => return Ok(()),
                _ => (),
            }
        }
        if self.leader != Some(leader) && !mutant!("leader_not_fenced") {
            return Err(Rejection::StaleLeader);
        }
        let is_initialization =
            matches!(command, Command::Cluster(ClusterCommand::Initialize { .. }));
        if self.cluster.is_none() && !is_initialization {
            return Err(Rejection::WrongState(Object::Cluster, detail::not_initialized()));
        }
        match context.actor {
            Actor::User(id) => match self.principals.get(id) {
                None => Err(Rejection::NotFound(Object::User(id))),
                Some(user) if user.is_disabled => Err(Rejection::Revoked(Object::User(id))),
                Some(_) => Ok(()),
            },
            Actor::Node(id) => match self.nodes.get(id) {
                None => Err(Rejection::NotFound(Object::Node(id))),
                Some(node) if node.state == NodeState::Removed => {
                    Err(Rejection::Revoked(Object::Node(id)))
                }
                Some(_) => Ok(()),
            },
            Actor::Leader | Actor::TokenBearer => Ok(()),
        }
    }

    /// Advances the cluster's time, which never decreases.
    fn advance_clock(&mut self, envelope: &Envelope) -> u64 {
        self.clock.cluster_ms = self.clock.cluster_ms.max(envelope.stamp.cluster_ms);
        if mutant!("cluster_time_set_back") {
            self.clock.cluster_ms = envelope.stamp.cluster_ms;
        }
        self.clock.wall_ms = envelope.stamp.wall_ms;
        self.clock.cluster_ms
    }

    /// Runs a command, or repeats the original reply if its request has already succeeded. The id
    /// of such a request is rejected if it is reused for a different command. Rejections are not
    /// recorded, so a rejected request runs again.
    fn run_deduplicated(
        &mut self,
        context: &mut Context,
        envelope: &Envelope,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        let Some(request_id) = envelope.request_id else {
            return self.run_command(context, command);
        };
        let command_hash = chained_hash(/* seed */ 0, command);
        if let Some(request_record) = self.dedup.get(context.actor, request_id) {
            let (first_reply, object) = match &request_record.outcome {
                RequestOutcome::Job(job) => (Reply::Job(*job), Object::Job(*job)),
                // The request created no job. `AlreadyExists` still needs an `Object`, and requests
                // have no variant of their own, so `ConfigEntry` serves as a placeholder.
                RequestOutcome::NoNewJob(_, reply) => (reply.clone(), Object::ConfigEntry),
            };
            return if request_record.command_hash == command_hash {
                Ok(first_reply)
            } else {
                Err(Rejection::AlreadyExists(object))
            };
        }
        let reply = self.run_command(context, command)?;
        let outcome = match &reply {
            // Only the request that created a job is recorded as `Job`. Requests that change a job
            // get the same reply, but are recorded as `NoNewJob`.
            Reply::Job(job) if self.jobs[*job].request_id == request_id => {
                RequestOutcome::Job(*job)
            }
            other_reply => RequestOutcome::NoNewJob(context.now_ms, other_reply.clone()),
        };
        if !mutant!("duplicate_request_applied") {
            self.dedup.insert(context.actor, request_id, RequestRecord { command_hash, outcome });
        }
        Ok(reply)
    }

    /// Authorizes and executes a command. A rejected command changes nothing.
    fn run_command(
        &mut self,
        context: &mut Context,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        let command_preconditions = preconditions(command);
        self.authorize(context.actor, command_preconditions.required_actor)?;
        let required_level = command_preconditions.required_level;
        let current_level = self.feature_level;
        if required_level > current_level {
            // The proposer should have checked the level. This check protects only coordinators
            // that can decode the command; older ones exit before they reach it.
            return Err(Rejection::FeatureLevelTooLow {
                required: required_level,
                current: current_level,
            });
        }
        match command {
            Command::Cluster(command) => self.apply_cluster_command(context, command),
            Command::Access(command) => self.apply_access_command(context, command),
            Command::Config(command) => self.apply_config_command(context, command),
            Command::Node(command) => self.apply_node_command(context, command),
            Command::Job(command) => self.apply_job_command(context, command),
            Command::Plan(plan) => self.apply_plan(context, plan),
            Command::Report(report) => self.apply_node_reports(context, report),
            Command::Sharing(command) => self.apply_sharing_command(context, command),
            Command::Watchdog(command) => self.apply_watchdog_command(context, command),
            Command::Portal(command) => self.apply_portal_command(context, command),
            Command::Provision(command) => self.apply_provision_command(context, command),
        }
    }

    /// Processes a command's consequences: updates jobs, fires due timers, updates the spares,
    /// machines, managed checkpoints, reservations, preemptions and promises that are affected,
    /// queues notifications, and drops expired records.
    fn process_consequences(&mut self, context: &mut Context) {
        self.propagate_task_changes(context);
        self.fire_timers(context);
        self.release_unusable_spares(context);
        self.sync_machines(context);
        self.advance_affected_checkpoints(context);
        self.review_reservations_if_nodes_changed(context);
        self.review_preemptions(context);
        self.review_promises();
        self.queue_notifications(context);
        self.dedup.evict_due(context.now_ms);
        self.evict_finished_jobs(context);
    }
}

/// A command's result, with its audit record.
fn with_audit_record(
    context: Context,
    envelope: &Envelope,
    command: &Command,
    reply: Result<Reply, Rejection>,
) -> ApplyResult {
    let audit = AuditRecord {
        index: context.log_index,
        actor: envelope.actor,
        request_id: envelope.request_id,
        wall_ms: envelope.stamp.wall_ms,
        category: command.audit_category().into(),
        outcome: reply.clone(),
    };
    ApplyResult { reply, events: context.events, audit }
}

//! `State::apply`: the only way that the state changes. One file per family of commands.
//!
//! A command is fully validated before anything changes, so a refused one leaves only its audit
//! record. The consequences of a change (a job finishes, a task is unblocked, a timer fires) are
//! processed within the same command, up to fixed limits.

mod access;
mod attempt;
mod authorise;
mod checkpoint;
mod cluster;
mod context;
mod health;
mod holder;
mod image;
mod job;
mod member;
mod missing_path;
mod node;
mod node_failures;
mod notice;
mod outcome;
mod plan;
mod portal;
mod progress;
mod provision;
mod reclaim;
mod repair;
mod report;
mod rollback;
mod search;
mod sharing;
mod spares;
mod sso;
mod stall;
mod stop;
mod submit;
mod task;
mod timer;
mod user_quota;
mod validation;
mod volume_needs;

pub(crate) use context::Context;

use crate::command::{Actor, Cluster, Command, Envelope, Object, Rejection, Reply, rule};
use crate::detail;
use crate::encoding::hash_on;
use crate::event::{Applied, Audit};
use crate::mutant;
use crate::state::{Answer, Made, State};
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
    pub fn apply(&mut self, index: LogIndex, envelope: &Envelope, command: &Command) -> Applied {
        assert!(index >= self.applied, "index {index} applied after {}", self.applied);
        self.applied = index;
        let mut context = Context::new(index, envelope);
        let reply = self.admit(&mut context, command).and_then(|()| {
            let previous_clock = self.clock;
            context.now_ms = self.advance_clock(envelope);
            self.follow_wall_clock(&context, previous_clock);
            let reply = self.answer(&mut context, envelope, command);
            self.settle(&mut context);
            reply
        });
        self.history_hash = hash_of(self.history_hash, index, &reply, &context);
        self.digest = self.digest.advanced(self);
        audited(context, envelope, command, reply)
    }

    /// Checks that the command comes from the latest leader, that the cluster is initialized, and
    /// that the actor exists and is neither disabled nor removed.
    fn admit(&mut self, context: &mut Context, command: &Command) -> Result<(), Rejection> {
        let leader = context.leader;
        if context.actor == Actor::Leader {
            match command {
                Command::Cluster(Cluster::LeaderStarted) => {
                    if self.leader.is_some_and(|current_leader| current_leader >= leader) {
                        return Err(Rejection::StaleLeader);
                    }
                    self.leader = Some(leader);
                    return Ok(());
                }
                // Membership comes from the Raft log itself, under any leader and even before the
                // cluster is initialized.
                Command::Cluster(Cluster::Members { .. }) => return Ok(()),
                _ => (),
            }
        }
        if self.leader != Some(leader) && !mutant!("leader_not_fenced") {
            return Err(Rejection::StaleLeader);
        }
        let is_initialization = matches!(command, Command::Cluster(Cluster::Initialise { .. }));
        if self.cluster.is_none() && !is_initialization {
            return Err(Rejection::WrongState(Object::Cluster, detail::not_initialized()));
        }
        match context.actor {
            Actor::User(id) => match self.principals.get(id) {
                None => Err(Rejection::NotFound(Object::User(id))),
                Some(user) if user.disabled => Err(Rejection::Revoked(Object::User(id))),
                Some(_) => Ok(()),
            },
            Actor::Node(id) => match self.nodes.get(id) {
                None => Err(Rejection::NotFound(Object::Node(id))),
                Some(node) if node.state == NodeState::Removed => {
                    Err(Rejection::Revoked(Object::Node(id)))
                }
                Some(_) => Ok(()),
            },
            Actor::Leader | Actor::Bearer => Ok(()),
        }
    }

    /// Advances the cluster's time, which never decreases.
    fn advance_clock(&mut self, envelope: &Envelope) -> u64 {
        self.clock.cluster_ms = self.clock.cluster_ms.max(envelope.stamp.cluster_ms);
        if mutant!("clock_falls") {
            self.clock.cluster_ms = envelope.stamp.cluster_ms;
        }
        self.clock.wall_ms = envelope.stamp.wall_ms;
        self.clock.cluster_ms
    }

    /// Runs a command, or repeats the original reply if its request was already answered. A request
    /// id that is reused for a different command is rejected.
    fn answer(
        &mut self,
        context: &mut Context,
        envelope: &Envelope,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        let Some(request_id) = envelope.request else {
            return self.run(context, command);
        };
        let command_hash = hash_on(0, command);
        if let Some(answer) = self.dedup.get(context.actor, request_id) {
            let (first_reply, object) = match &answer.made {
                Made::Job(job) => (Reply::Job(*job), Object::Job(*job)),
                Made::Other(_, reply) => (reply.clone(), Object::Definition),
            };
            return if answer.body == command_hash {
                Ok(first_reply)
            } else {
                Err(Rejection::AlreadyExists(object))
            };
        }
        let reply = self.run(context, command)?;
        let outcome = match &reply {
            // Only the request that created a job is recorded as `Job`. Requests that change a job
            // get the same reply, but are recorded as `Other`.
            Reply::Job(job) if self.jobs[*job].request == request_id => Made::Job(*job),
            other_reply => Made::Other(context.now_ms, other_reply.clone()),
        };
        if !mutant!("dedup_forgets") {
            self.dedup.remember(
                context.actor,
                request_id,
                Answer { body: command_hash, made: outcome },
            );
        }
        Ok(reply)
    }

    /// Authorizes and executes a command. A rejected command changes nothing.
    fn run(&mut self, context: &mut Context, command: &Command) -> Result<Reply, Rejection> {
        let rule = rule(command);
        self.authorise(context.actor, rule.need)?;
        let required_level = rule.level;
        let current_level = self.feature_level;
        if required_level > current_level {
            // The proposer should have checked the level. This check protects only coordinators
            // that can decode the command; older ones never get here.
            return Err(Rejection::FeatureLevelTooLow {
                needed: required_level,
                have: current_level,
            });
        }
        match command {
            Command::Cluster(command) => self.run_cluster(context, command),
            Command::Access(command) => self.run_access(context, command),
            Command::Holder(command) => self.run_holder(context, command),
            Command::Node(command) => self.run_node(context, command),
            Command::Job(command) => self.run_job(context, command),
            Command::Plan(plan) => self.run_plan(context, plan),
            Command::Report(report) => self.run_report(context, report),
            Command::Sharing(command) => self.run_sharing(context, command),
            Command::Portal(command) => self.run_portal(context, command),
            Command::Provision(command) => self.run_provision(context, command),
        }
    }

    /// Processes a command's consequences: updates jobs, fires due timers, and drops expired
    /// records.
    fn settle(&mut self, context: &mut Context) {
        self.settle_jobs(context);
        self.fire_timers(context);
        self.review_spares(context);
        self.settle_machines(context);
        self.review_reserved_nodes(context);
        self.review_preemptions(context);
        self.queue_notifications(context);
        self.dedup.expire(context.now_ms);
        self.forget_ended_jobs(context);
    }
}

/// A command's result, with its audit record.
fn audited(
    context: Context,
    envelope: &Envelope,
    command: &Command,
    reply: Result<Reply, Rejection>,
) -> Applied {
    let audit = Audit {
        index: context.index,
        actor: envelope.actor,
        request: envelope.request,
        wall_ms: envelope.stamp.wall_ms,
        family: command.family().into(),
        outcome: reply.clone(),
    };
    Applied { reply, events: context.events, audit }
}

/// Extends the running hash of all replies and events, which the coordinators compare. A rejection
/// contributes its stable key, not its message.
fn hash_of(
    previous_hash: u64,
    index: LogIndex,
    reply: &Result<Reply, Rejection>,
    context: &Context,
) -> u64 {
    // Mutant: a value that differs between coordinators enters the hash.
    let previous_hash = if mutant!("hash_by_member") {
        previous_hash ^ context.events.as_ptr() as u64
    } else {
        previous_hash
    };
    hash_on(previous_hash, &(index, reply, &context.events))
}

//! The autoscaling loop: it runs the autoscaler over a clone of the state, where it may block, and
//! proposes its decisions.
//!
//! **Invariant.** A panic of the autoscaler harms nothing, and apply checks every decision again.

use crate::env::run_blocking;
use crate::limits::BATCH_COMMANDS_MAX;
use crate::member::Member;
use crate::provisioning::order::complete;
use futures_util::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_autoscaler::{Decisions, Request, decide};
use yard_common::id::MachineId;
use yard_core::command::{Actor, Command};
use yard_core::provision::ProvisionCommand;
use yard_core::state::State;
use yard_runtime::backoff::Backoff;

/// The pause after a round is this many times as long as its decision took, so the autoscaler uses
/// at most a fifth of one core.
const REST: u32 = 4;
/// The shortest pause between two rounds.
const REST_MIN: Duration = Duration::from_millis(50);
/// Delays before a decision that had no effect is proposed again.
const RETRY: Backoff = Backoff::new(200, 30_000);

/// One decision of the autoscaler.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Command(ProvisionCommand),
    Request(Request),
}

/// Decisions that must not be repeated yet. Each has its own delay, so one that is always rejected
/// neither fills the log nor delays other pools.
#[derive(Default)]
struct Delays(Vec<Delay>);

struct Delay {
    decision: Decision,
    backoff: Backoff,
    until: Instant,
}

/// Runs until it is stopped.
pub(super) async fn run(member: Arc<Member>, stop: CancellationToken) {
    stop.run_until_cancelled(autoscale(&member)).await;
}

async fn autoscale(member: &Member) {
    let mut applied = member.raft.applied();
    let mut delays = Delays::default();
    let mut failures = Backoff::new(1_000, 60_000);
    loop {
        if member.raft.state().1.managed_pools.is_empty() {
            member.provisioning.notified().await;
            continue;
        }
        // Hashed before the first order needs it. Only orders depend on it, and they log the error.
        let _ = member.program.open(&*member.env).await;
        applied.borrow_and_update();
        let (_, state) = member.raft.state();
        let now_ms = member.raft.time_ms().max(state.now_ms());
        let began = Instant::now();
        let copy = state.clone();
        let work = move || io::Result::Ok(decide(&copy, now_ms));
        let decisions = match run_blocking(&*member.env, work).await {
            Ok(decisions) => decisions,
            Err(error) => {
                tracing::error!(%error, "the autoscaler failed");
                member.metrics.provisioning.failures.inc();
                sleep(failures.next(member.env.random())).await;
                continue;
            }
        };
        failures.reset();
        let spent = began.elapsed();
        member.metrics.provisioning.round(spent);
        // A millisecond more: the cluster's time is rounded down.
        let wait = |next_ms: u64| Duration::from_millis(next_ms.saturating_sub(now_ms) + 1);
        let next = decisions.next_ms.and_then(|next_ms| began.checked_add(wait(next_ms)));
        propose_all(member, &state, decisions, &mut delays).await;
        let due = next.into_iter().chain(delays.next()).min();
        sleep_until(began + spent + REST_MIN.max(spent * REST)).await;
        tokio::select! {
            Ok(()) = applied.changed() => {}
            () = sleep_until(due.unwrap_or(began)), if due.is_some() => {}
            // The coordinator has stopped, and this task is about to be cancelled.
            else => std::future::pending().await,
        }
    }
}

async fn propose_all(member: &Member, state: &State, decisions: Decisions, delays: &mut Delays) {
    let commands = decisions.commands.into_iter().map(Decision::Command);
    let all = commands.chain(decisions.requests.into_iter().map(Decision::Request)).collect();
    let mut proposals = Vec::new();
    let mut requests = Vec::new();
    // The rest is decided again in the next round.
    for decision in delays.filter(all, Instant::now()).into_iter().take(BATCH_COMMANDS_MAX) {
        match &decision {
            Decision::Request(request) => requests.push(request.clone()),
            Decision::Command(command) => {
                proposals.push(propose(member, command.clone()));
                // Even if it is accepted: a command that is decided again has had no effect.
                delays.add(decision, Instant::now(), member.env.random());
            }
        }
    }
    join_all(proposals).await;
    let mut after = MachineId(state.machine_last);
    for request in requests {
        let is_accepted = match complete(member, state, &request, after).await {
            Ok(order) => propose(member, ProvisionCommand::Order(Box::new(order))).await,
            Err(error) => {
                tracing::error!(%error, "cannot order machines");
                false
            }
        };
        let decision = Decision::Request(request.clone());
        if is_accepted {
            let pool = state.pools.get(request.pool).map_or("", |pool| &pool.name);
            let count = request.count;
            let shape = &*request.offering.shape;
            tracing::info!(pool, count, shape, "machines ordered");
            member.metrics.provisioning.order(count);
            after = MachineId(after.0 + u64::from(count));
            delays.0.retain(|delay| delay.decision != decision);
        } else {
            delays.add(decision, Instant::now(), member.env.random());
        }
    }
}

/// Whether the command was accepted.
async fn propose(member: &Member, command: ProvisionCommand) -> bool {
    match member.raft.propose(Actor::Leader, None, &Command::Provision(command)).await {
        Ok(Ok(_)) => return true,
        // Usually the state has changed since the decision.
        Ok(Err(rejection)) => {
            let why = rejection.describe(&member.raft.state().1);
            tracing::info!(why, "autoscaling decision rejected");
        }
        Err(error) => tracing::info!(%error, "autoscaling decision not committed"),
    }
    member.metrics.provisioning.rejections.inc();
    false
}

impl Delays {
    /// Returns the decisions that may be proposed now, and forgets those that were not made again.
    fn filter(&mut self, mut decisions: Vec<Decision>, now: Instant) -> Vec<Decision> {
        self.0.retain(|delay| decisions.contains(&delay.decision));
        decisions.retain(|decision| {
            !self.0.iter().any(|delay| delay.until > now && delay.decision == *decision)
        });
        decisions
    }

    /// Starts or lengthens the delay of a decision.
    fn add(&mut self, decision: Decision, now: Instant, random: u64) {
        let known = self.0.iter().position(|delay| delay.decision == decision);
        let mut backoff = known.map_or(RETRY, |at| self.0.swap_remove(at).backoff);
        let until = now + backoff.next(random);
        self.0.push(Delay { decision, backoff, until });
    }

    /// When the first delay expires.
    fn next(&self) -> Option<Instant> {
        self.0.iter().map(|delay| delay.until).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_decision_without_effect_is_delayed_and_delays_no_other() {
        let keep = |id| Decision::Command(ProvisionCommand::Keep(MachineId(id)));
        let mut delays = Delays::default();
        let mut now = Instant::now();
        for wait_ms in [200, 400, 800] {
            assert_eq!(delays.filter(vec![keep(1)], now), [keep(1)]);
            delays.add(keep(1), now, u64::MAX);
            assert_eq!(delays.filter(vec![keep(1), keep(2)], now), [keep(2)]);
            now += Duration::from_millis(wait_ms);
            assert_eq!(delays.next(), Some(now));
        }
        assert!(delays.filter(Vec::new(), now).is_empty() && delays.next().is_none());
    }
}

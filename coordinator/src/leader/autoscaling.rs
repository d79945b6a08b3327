//! The autoscaling loop: it runs the autoscaler over a clone of the state, on a blocking thread,
//! and proposes its decisions.
//!
//! **Invariant.** A panic of the autoscaler is harmless: it works on a clone, and apply checks
//! every decision again.

use crate::env::run_blocking;
use crate::limits::BATCH_COMMANDS_MAX;
use crate::member::LocalCoordinator;
use crate::provisioning::old_agents::{ProgramError, agreed_program, machines_with_old_agents};
use crate::provisioning::order::build_order;
use futures_util::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_autoscaler::{Decisions, OrderRequest, Program, decide_with_program};
use yard_common::id::MachineId;
use yard_core::command::{Actor, Command};
use yard_core::provision::ProvisionCommand;
use yard_core::state::State;
use yard_runtime::backoff::Backoff;

/// The pause after a round, as a multiple of the autoscaler's run time. This limits the autoscaler
/// to a fifth of one core.
const PAUSE_FACTOR: u32 = 4;
/// The shortest pause between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Delays before a decision that had no effect is proposed again: from 200 ms to 30 s.
const REPEATED_DECISION_BACKOFF: Backoff = Backoff::new(200, 30_000);
/// Delays before the next round after a panic of the autoscaler: from a second to a minute.
const PANIC_BACKOFF: Backoff = Backoff::new(1_000, 60_000);
/// How often the coordinators' versions are compared while a machine has an old agent.
const PROGRAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// One command or order request from the autoscaler's [`Decisions`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Command(ProvisionCommand),
    /// A request for machines, which becomes an order.
    Request(OrderRequest),
}

/// Decisions that must not be proposed again yet. Each has its own delay, so a decision that is
/// always rejected neither fills the log nor delays other pools.
#[derive(Default)]
struct Delays {
    entries: Vec<Delay>,
}

struct Delay {
    decision: Decision,
    backoff: Backoff,
    expires_at: Instant,
}

/// The latest result of [`agreed_program`].
struct ProgramCheck {
    result: Result<Program, ProgramError>,
    expires_at: Instant,
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    stop.run_until_cancelled(autoscale(&coordinator)).await;
}

async fn autoscale(coordinator: &LocalCoordinator) {
    let mut applied_index_rx = coordinator.raft.watch_applied_index();
    let mut delays = Delays::default();
    let mut panic_backoff = PANIC_BACKOFF;
    let mut program_check = None;
    loop {
        let has_managed_pools = {
            let (_, state) = coordinator.raft.state();
            !state.managed_pools.is_empty()
        };
        if !has_managed_pools {
            coordinator.autoscaler_wakeup.notified().await;
            continue;
        }
        // Hash the `yard` binary that machines download, before the first order needs the hash. An
        // error is ignored here: only orders need the hash, and building an order logs the error.
        let _ = coordinator.executable.open(&*coordinator.env).await;
        applied_index_rx.borrow_and_update();
        program_check = update_program_check(coordinator, program_check).await;
        let program = program_check.as_ref().and_then(|check| check.result.as_ref().ok().copied());
        let (_, state) = coordinator.raft.state();
        let now_ms = coordinator.raft.local_cluster_ms().max(state.now_ms());
        let started_at = Instant::now();
        let state_snapshot = state.clone();
        let run_autoscaler =
            move || io::Result::Ok(decide_with_program(&state_snapshot, now_ms, program.as_ref()));
        let decisions = match run_blocking(&*coordinator.env, run_autoscaler).await {
            Ok(decisions) => decisions,
            // The autoscaler has panicked.
            Err(error) => {
                tracing::error!(%error, "the autoscaler failed");
                coordinator.counters.provisioning.panics.inc();
                sleep(panic_backoff.next_delay(coordinator.env.random())).await;
                continue;
            }
        };
        panic_backoff.reset();
        let run_time = started_at.elapsed();
        coordinator.counters.provisioning.count_round(run_time);
        // Add a millisecond, since the cluster time is rounded down.
        let time_until =
            |wake_at_ms: u64| Duration::from_millis(wake_at_ms.saturating_sub(now_ms) + 1);
        let autoscaler_wake_at = decisions
            .wake_at_ms
            .and_then(|wake_at_ms| started_at.checked_add(time_until(wake_at_ms)));
        propose_due_decisions(coordinator, &state, decisions, &mut delays).await;
        let program_check_at = program_check.as_ref().map(|check| check.expires_at);
        let wake_times = [autoscaler_wake_at, delays.earliest_expiry(), program_check_at];
        let wake_at = wake_times.into_iter().flatten().min();
        sleep_until(started_at + run_time + PAUSE_MIN.max(run_time * PAUSE_FACTOR)).await;
        tokio::select! {
            Ok(()) = applied_index_rx.changed() => {}
            () = sleep_until(wake_at.unwrap_or(started_at)), if wake_at.is_some() => {}
            // The coordinator has stopped, and this Tokio task is about to be cancelled.
            else => std::future::pending().await,
        }
    }
}

/// Repeats the check if it has expired, and logs a changed result. Returns `None` if no machine has
/// an old agent.
async fn update_program_check(
    coordinator: &LocalCoordinator,
    last_check: Option<ProgramCheck>,
) -> Option<ProgramCheck> {
    let has_old_agents = {
        let (_, state) = coordinator.raft.state();
        let mut pools = state.managed_pools.iter();
        pools.any(|(id, _)| machines_with_old_agents(coordinator, &state, *id).next().is_some())
    };
    if !has_old_agents {
        return None;
    }
    if last_check.as_ref().is_some_and(|check| check.expires_at > Instant::now()) {
        return last_check;
    }
    let result = agreed_program(coordinator).await;
    if last_check.is_none_or(|check| check.result != result) {
        match &result {
            Ok(_) => tracing::info!(
                "machines have old agents; `yard pool show` says which ones are replaced"
            ),
            Err(error) => tracing::info!(%error, "cannot replace machines with old agents yet"),
        }
    }
    Some(ProgramCheck { result, expires_at: Instant::now() + PROGRAM_CHECK_INTERVAL })
}

/// Proposes the decisions that `delays` does not postpone, and updates `delays`.
async fn propose_due_decisions(
    coordinator: &LocalCoordinator,
    state: &State,
    decisions: Decisions,
    delays: &mut Delays,
) {
    let commands = decisions.commands.into_iter().map(Decision::Command);
    let all_decisions =
        commands.chain(decisions.order_requests.into_iter().map(Decision::Request)).collect();
    let mut proposals = Vec::new();
    let mut requests = Vec::new();
    // Decisions beyond `BATCH_COMMANDS_MAX` are dropped; the autoscaler makes them again in the
    // next round.
    for decision in delays
        .prune_and_select_due(all_decisions, Instant::now())
        .into_iter()
        .take(BATCH_COMMANDS_MAX)
    {
        match &decision {
            Decision::Request(request) => requests.push(request.clone()),
            Decision::Command(command) => {
                proposals.push(propose(coordinator, command.clone()));
                // Delay a repetition even if the command is accepted: if the autoscaler makes the
                // same decision again, the command had no effect.
                delays.postpone(decision, Instant::now(), coordinator.env.random());
            }
        }
    }
    join_all(proposals).await;
    let mut last_machine_id = MachineId(state.last_machine_id);
    for request in requests {
        let is_accepted = match build_order(coordinator, state, &request, last_machine_id).await {
            Ok(order) => propose(coordinator, ProvisionCommand::Order(Box::new(order))).await,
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
            coordinator.counters.provisioning.count_order(count);
            last_machine_id = MachineId(last_machine_id.0 + u64::from(count));
            delays.entries.retain(|delay| delay.decision != decision);
        } else {
            delays.postpone(decision, Instant::now(), coordinator.env.random());
        }
    }
}

/// Proposes a command, and returns whether it was accepted.
async fn propose(coordinator: &LocalCoordinator, command: ProvisionCommand) -> bool {
    let request_id = None;
    match coordinator.raft.propose(Actor::Leader, request_id, &Command::Provision(command)).await {
        Ok(Ok(_)) => return true,
        // Usually the state has changed since the decision.
        Ok(Err(rejection)) => {
            let (_, state) = coordinator.raft.state();
            let reason = rejection.describe(&state);
            tracing::info!(why = reason, "autoscaling decision rejected");
        }
        Err(error) => tracing::info!(%error, "autoscaling decision not committed"),
    }
    coordinator.counters.provisioning.rejections.inc();
    false
}

impl Delays {
    /// Returns the decisions that may be proposed now. Drops the delays of decisions that the
    /// autoscaler no longer makes.
    fn prune_and_select_due(
        &mut self,
        mut decisions: Vec<Decision>,
        now: Instant,
    ) -> Vec<Decision> {
        self.entries.retain(|delay| decisions.contains(&delay.decision));
        decisions.retain(|decision| {
            !self.entries.iter().any(|delay| delay.expires_at > now && delay.decision == *decision)
        });
        decisions
    }

    /// Starts or lengthens the delay of a decision.
    fn postpone(&mut self, decision: Decision, now: Instant, random: u64) {
        let existing_index = self.entries.iter().position(|delay| delay.decision == decision);
        let mut backoff = existing_index
            .map_or(REPEATED_DECISION_BACKOFF, |index| self.entries.swap_remove(index).backoff);
        let expires_at = now + backoff.next_delay(random);
        self.entries.push(Delay { decision, backoff, expires_at });
    }

    /// The time at which the earliest delay expires.
    fn earliest_expiry(&self) -> Option<Instant> {
        self.entries.iter().map(|delay| delay.expires_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_decision_backs_off_without_delaying_other_decisions() {
        let cancel_drain = |id| Decision::Command(ProvisionCommand::CancelDrain(MachineId(id)));
        let mut delays = Delays::default();
        let mut now = Instant::now();
        let longest_jitter = u64::MAX;
        for delay_ms in [200, 400, 800] {
            assert_eq!(delays.prune_and_select_due(vec![cancel_drain(1)], now), [cancel_drain(1)]);
            delays.postpone(cancel_drain(1), now, longest_jitter);
            assert_eq!(
                delays.prune_and_select_due(vec![cancel_drain(1), cancel_drain(2)], now),
                [cancel_drain(2)]
            );
            now += Duration::from_millis(delay_ms);
            assert_eq!(delays.earliest_expiry(), Some(now));
        }
        assert!(
            delays.prune_and_select_due(Vec::new(), now).is_empty()
                && delays.earliest_expiry().is_none()
        );
    }
}

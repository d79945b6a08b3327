//! Runs the failure detector. In each *sweep*, the leader queries all coordinators, and commits the
//! resulting changes. Each coordinator reports the age of each node's last heartbeat, and its
//! *lease votes*: whether it has promised not to renew the leases that the leader asked about.

use super::Ticker;
use crate::member::LocalCoordinator;
use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::heartbeat;
use yard_common::id::{LeaderId, MemberId};
use yard_convert::node_name;
use yard_convert::wire::{LeaseSweep, LeaseSweepReply};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::feature;
use yard_core::lease::{DetectorVerdict, FailureDetector};
use yard_core::state::State;

/// The normal time between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// In a large fleet, there are at most this many sweeps per heartbeat interval.
const SWEEPS_PER_HEARTBEAT_MAX: u64 = 10;
/// The base pause between two sweeps while a node with jobs is about to be marked `Lost`.
const FAST_SWEEP_PAUSE: Duration = Duration::from_millis(30);
/// Added to `FAST_SWEEP_PAUSE` for each node of the cluster, since a sweep covers all nodes.
const FAST_SWEEP_PAUSE_PER_NODE: Duration = Duration::from_micros(25);

/// The state of failure detection during one leader's term.
struct Sweeper {
    coordinator: Arc<LocalCoordinator>,
    leader: LeaderId,
    detector: FailureDetector,
    /// Whether a node with jobs is about to be marked `Lost`.
    is_loss_imminent: bool,
    /// The number of nodes that cannot be marked `Lost` because too few of their arbiters are
    /// reachable, as of the last sweep in which no loss was imminent. A warning is logged when the
    /// number grows.
    awaiting_arbiters_count: usize,
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(
    coordinator: Arc<LocalCoordinator>,
    leader: LeaderId,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::every(SWEEP_INTERVAL, stop);
    let detector = FailureDetector::default();
    let mut sweeper = Sweeper {
        coordinator,
        leader,
        detector,
        is_loss_imminent: false,
        awaiting_arbiters_count: 0,
    };
    while ticker.tick().await && ticker.run_unless_stopped(sweeper.sweep()).await {
        let (_, state) = sweeper.coordinator.raft.state();
        if let Some(pause) = pause_after_sweep(state.nodes.len(), sweeper.is_loss_imminent) {
            ticker.reset_after(pause);
        }
    }
}

/// The time from the end of a sweep to the next one. `None` if `SWEEP_INTERVAL` applies.
fn pause_after_sweep(node_count: usize, is_loss_imminent: bool) -> Option<Duration> {
    if is_loss_imminent {
        let node_count = u32::try_from(node_count).unwrap_or(u32::MAX);
        return Some(SWEEP_INTERVAL.min(FAST_SWEEP_PAUSE + FAST_SWEEP_PAUSE_PER_NODE * node_count));
    }
    let pause_ms = heartbeat::proposed_interval_ms(node_count) / SWEEPS_PER_HEARTBEAT_MAX;
    Some(Duration::from_millis(pause_ms)).filter(|pause| *pause > SWEEP_INTERVAL)
}

impl Sweeper {
    /// Queries the coordinators once, and proposes the detector's verdict.
    async fn sweep(&mut self) {
        let (_, state) = self.coordinator.raft.state();
        self.detector.sync_with_state(&state);
        for reply in self.collect_replies(&state).await {
            let now_ms = self.coordinator.env.monotonic_ms();
            self.detector.record_reply(
                reply.member,
                &reply.heartbeat_ages_ms,
                &reply.lease_votes,
                now_ms,
            );
        }
        let coordinator = &self.coordinator;
        let sessions = &self.coordinator.sessions;
        // Each arbiter receives `ArbiterTerms`: the arbiter set, and the promises that the leader
        // requests from that arbiter. An ack says that the arbiter has persisted these terms.
        for (arbiter_id, ack) in sessions.arbiters.take_acks() {
            self.detector.on_arbiter_terms_ack(arbiter_id, ack);
        }
        let (_, state) = coordinator.raft.state();
        let verdict = self.detector.evaluate(
            &state,
            |node| sessions.held_lease(node),
            coordinator.env.monotonic_ms(),
        );
        let DetectorVerdict {
            commands,
            nodes_deferred_by_eviction_limit,
            nodes_awaiting_arbiters,
            requests_to_arbiters,
            next_arbiter_set_command,
            is_loss_imminent,
        } = verdict;
        for arbiter in sessions.arbiters.set_requested_promises(requests_to_arbiters) {
            sessions.wake(arbiter);
        }
        self.is_loss_imminent = is_loss_imminent;
        if !nodes_deferred_by_eviction_limit.is_empty() {
            tracing::debug!(
                nodes = ?nodes_deferred_by_eviction_limit,
                "the eviction limit delays marking nodes Lost"
            );
        }
        // Warn if the count has grown, but not while a loss is imminent, since arbiters may still
        // be answering.
        let current_count = nodes_awaiting_arbiters.len();
        if !is_loss_imminent
            && std::mem::replace(&mut self.awaiting_arbiters_count, current_count) < current_count
        {
            let advice = "their jobs are not rescheduled until they reconnect or you run \
                          `yard node confirm-dead` for those that are powered off";
            let names: Vec<String> =
                nodes_awaiting_arbiters.iter().map(|id| node_name(&state, *id)).collect();
            tracing::warn!(nodes = names.join(","), "most nodes are unreachable; {advice}");
        }
        let commands = commands
            .into_iter()
            .chain(stream_fault_commands(coordinator, &state))
            .map(Command::Node)
            .chain(next_arbiter_set_command.map(Command::Cluster));
        let state = &state;
        let proposals = commands.map(|command| async move {
            match coordinator.raft.propose(Actor::Leader, /* request_id */ None, &command).await {
                Ok(Ok(_)) => log_committed(state, &command),
                Ok(Err(rejection)) => {
                    tracing::debug!(%rejection, ?command, "node liveness change is outdated")
                }
                Err(error) => {
                    tracing::debug!(%error, ?command, "node liveness change not committed")
                }
            }
        });
        proposals.collect::<FuturesUnordered<_>>().collect::<Vec<()>>().await;
    }

    /// Collects the replies of a majority of the coordinators, and of the others if they are not
    /// much slower. The wait for the others is shorter while the loss of a node is imminent, since
    /// a coordinator may have failed together with that node.
    async fn collect_replies(&self, state: &State) -> Vec<LeaseSweepReply> {
        let coordinator = &self.coordinator;
        let peers = self.coordinator.raft.peers();
        let request_for = |id| LeaseSweep {
            leader: self.leader,
            promise_requests: self.detector.promise_requests(id),
        };
        let remote_calls = peers.iter().filter(|(id, _)| **id != coordinator.id).map(|(id, peer)| {
            let request = request_for(*id);
            Either::Left(async move {
                let reply =
                    coordinator.peers.send_lease_sweep(*id, &peer.address, &request).await;
                let log_failure =
                    |error| tracing::debug!(member = %id, %error, "no response to a lease sweep");
                reply.map_err(log_failure).ok()
            })
        });
        // A slow local disk must not delay the replies of the other coordinators.
        let local_sweep = timeout(
            coordinator.timeouts.leader_request(),
            coordinator.answer_lease_sweep(request_for(coordinator.id)),
        );
        let local_call = Either::Right(async { local_sweep.await.ok() });
        let mut calls: FuturesUnordered<_> = remote_calls.chain([local_call]).collect();
        let mut replies: Vec<LeaseSweepReply> = Vec::new();
        while let Some(reply) = calls.next().await {
            replies.extend(reply);
            let has_replied = |id: MemberId| replies.iter().any(|reply| reply.member == id);
            if state.membership.is_majority(has_replied) {
                // Wait for the other coordinators, since one of them may still be receiving a
                // node's heartbeats.
                let wait = if self.is_loss_imminent {
                    FAST_SWEEP_PAUSE
                } else {
                    coordinator.timeouts.quick_request()
                };
                let late_replies: Vec<_> = calls.take_until(sleep(wait)).collect().await;
                replies.extend(late_replies.into_iter().flatten());
                break;
            }
        }
        replies
    }
}

/// The changes to the nodes' stream faults. There are none while this coordinator is overloaded,
/// since it may then break the streams itself.
fn stream_fault_commands(coordinator: &LocalCoordinator, state: &State) -> Vec<NodeCommand> {
    if state.feature_level < feature::VERIFIED_RESULTS || coordinator.overload.is_overloaded() {
        return Vec::new();
    }
    coordinator.sessions.histories.evaluate(state, coordinator.env.monotonic_ms())
}

/// Logs a committed verdict of the failure detector.
fn log_committed(state: &State, command: &Command) {
    let (id, event) = match command {
        Command::Node(NodeCommand::MarkSuspect { node, .. }) => {
            (*node, "node is missing heartbeats")
        }
        Command::Node(NodeCommand::MarkReachable { node, .. }) => {
            (*node, "node is reachable again")
        }
        Command::Node(NodeCommand::MarkLost(lost)) => {
            (lost.node, "node is unreachable; marked Lost")
        }
        Command::Node(NodeCommand::SetStreamFault { node, reason: Some(reason) }) => {
            let node = node_name(state, *node);
            return tracing::warn!(node, reason, "node gets no jobs: its control stream is broken");
        }
        Command::Node(NodeCommand::SetStreamFault { node, reason: None }) => {
            (*node, "node's control stream works again")
        }
        _ => return tracing::debug!(?command, "lease change committed"),
    };
    tracing::info!(node = node_name(state, id), "{event}");
}

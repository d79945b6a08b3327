//! Failure detection: a leader asks all members about the silence of all nodes, and commits what
//! follows from it.

use super::Beat;
use crate::member::Member;
use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LeaderId, MemberId};
use yard_convert::node_name;
use yard_convert::wire::{Sweep, Swept};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::state::State;
use yard_lease::{FailureDetector, Verdict};

/// Period of the questions.
const PERIOD: Duration = Duration::from_millis(500);
/// The pause between two while a loss is near, and what each node adds to it: all are asked about.
const NEAR: (Duration, Duration) = (Duration::from_millis(30), Duration::from_micros(25));

/// What one leader has found out.
struct Watch {
    member: Arc<Member>,
    leader: LeaderId,
    detector: FailureDetector,
    /// Whether a node is about to be lost.
    is_near: bool,
    /// How many nodes wait for somebody's word, as it was logged last.
    undecided: usize,
}

/// Runs until it is stopped.
pub(super) async fn run(member: Arc<Member>, leader: LeaderId, stop: CancellationToken) {
    let mut beat = Beat::every(PERIOD, stop);
    let detector = FailureDetector::default();
    let mut watch = Watch { member, leader, detector, is_near: false, undecided: 0 };
    while beat.next().await && beat.work(watch.sweep()).await {
        if watch.is_near {
            let nodes = u32::try_from(watch.member.raft.state().1.nodes.len()).unwrap_or(u32::MAX);
            beat.hasten(PERIOD.min(NEAR.0 + NEAR.1 * nodes));
        }
    }
}

impl Watch {
    /// Asks once, and acts on what was said.
    async fn sweep(&mut self) {
        let (_, state) = self.member.raft.state();
        self.detector.prepare(&state);
        for swept in self.ask(&state).await {
            let now_ms = self.member.env.boot_ms();
            self.detector.count(swept.member, &swept.silent_ms, &swept.said, now_ms);
        }
        let member = &self.member;
        let sessions = &self.member.sessions;
        for (by, receipt) in sessions.arbiters.take_receipts() {
            self.detector.on_receipt(by, receipt);
        }
        let (_, state) = member.raft.state();
        let verdict = self.detector.judge(&state, |node| sessions.held(node), member.env.boot_ms());
        let Verdict { commands, held_back, undecided, given_up, roll, is_near } = verdict;
        sessions.arbiters.ask(given_up).into_iter().for_each(|arbiter| sessions.wake(arbiter));
        self.is_near = is_near;
        if !held_back.is_empty() {
            tracing::debug!(nodes = ?held_back, "the eviction limit delays marking nodes Lost");
        }
        // While it is near, arbiters are still answering.
        if !is_near && std::mem::replace(&mut self.undecided, undecided.len()) < undecided.len() {
            let advice = "their jobs are not rescheduled until they reconnect or you run \
                          `yard node confirm-dead` for those that are powered off";
            let names: Vec<String> = undecided.iter().map(|id| node_name(&state, *id)).collect();
            tracing::warn!(nodes = names.join(","), "most nodes are unreachable; {advice}");
        }
        let commands = commands.into_iter().map(Command::Node).chain(roll.map(Command::Cluster));
        let state = &state;
        let proposals = commands.map(|command| async move {
            match member.raft.propose(Actor::Leader, None, &command).await {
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

    /// What the members say; who does not answer in time says it at the next question. While a
    /// loss is near a majority is enough: a member may have died with the node.
    async fn ask(&self, state: &State) -> Vec<Swept> {
        let member = &self.member;
        let peers = self.member.raft.peers();
        let sweep = |id| Sweep { leader: self.leader, asks: self.detector.asks(id) };
        let others = peers.iter().filter(|(id, _)| **id != member.id).map(|(id, peer)| {
            let sweep = sweep(*id);
            Either::Left(async move {
                let answer = member.peers.sweep(*id, &peer.address, &sweep).await;
                let missing =
                    |error| tracing::debug!(member = %id, %error, "no response to a lease sweep");
                answer.map_err(missing).ok()
            })
        });
        // Its own disk may take its time; the others are not to wait for it.
        let own = sweep(member.id);
        let own = timeout(member.timeouts.answer(), member.leases.sweep(state, &own));
        let own = Either::Right(async { own.await.ok() });
        let mut answers: FuturesUnordered<_> = others.chain([own]).collect();
        let mut said: Vec<Swept> = Vec::new();
        while let Some(answer) = answers.next().await {
            said.extend(answer);
            let has_said = |id: MemberId| said.iter().any(|swept| swept.member == id);
            if self.is_near && state.membership.is_majority(has_said) {
                // Those that are nearly as quick are not left out: each of them may hear the node.
                let rest: Vec<_> = answers.take_until(sleep(NEAR.0)).collect().await;
                said.extend(rest.into_iter().flatten());
                break;
            }
        }
        said
    }
}

/// Logs a committed verdict of the failure detector.
fn log_committed(state: &State, command: &Command) {
    let (id, event) = match command {
        Command::Node(NodeCommand::Suspect { node, .. }) => (*node, "node is missing heartbeats"),
        Command::Node(NodeCommand::Returned { node, .. }) => (*node, "node is reachable again"),
        Command::Node(NodeCommand::Lost(lost)) => (lost.node, "node is unreachable; marked Lost"),
        _ => return tracing::debug!(?command, "lease change committed"),
    };
    tracing::info!(node = node_name(state, id), "{event}");
}

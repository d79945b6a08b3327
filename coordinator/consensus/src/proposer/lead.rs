//! The Tokio task that proposes queued commands while this member is the leader, and refuses them
//! otherwise.
//!
//! A new leader first commits a *barrier*, the command `LeaderStarted`. If the cluster was stored
//! below the lowest supported feature level, a second barrier raises it. The leader proposes other
//! commands only after that.

use super::batch::{Proposal, ProposalResult, ResultSenders, collect_batch, encode_batch};
use super::handle::ProposeError;
use super::level_raises::raises_to_minimum;
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::limits::BATCHES_IN_FLIGHT_MAX;
use crate::raft::{CommandReplies, Consensus, OperationError, Role, RoleWatcher, SharedState};
use crate::version::BuildInfo;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Actor, ClusterCommand, Command, Rejection, Stamp};

/// How often a leader checks that a majority still responds to it.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// After this many consecutive failed quorum checks, the leader considers itself partitioned. The
/// checks span more time than a slow disk usually delays a follower's response.
const FAILED_QUORUM_CHECKS_MAX: u32 = 8;
/// The delay before a leader retries the proposal of its barrier. Proposals fail until a majority
/// has responded to the new leader. The delay is short because all writes wait for the barrier.
const BARRIER_RETRY_DELAY: Duration = Duration::from_millis(5);
const LEADER_STARTED: Command = Command::Cluster(ClusterCommand::LeaderStarted);

/// Which member is the leader, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This member is the leader, and its barrier is applied, so it may act as the leader.
    Leader {
        /// Identifies this period of leadership. The leader's work must stop when the id changes.
        id: LeaderId,
        /// The index of the leader's barrier, which precedes all commands of its callers.
        barrier_index: LogIndex,
    },
    /// Another member is the leader, there is no leader, or this member was elected and has not
    /// applied its barrier yet.
    Follower {
        /// The leader, if it is known and is another member.
        leader: Option<MemberId>,
    },
}

impl Leadership {
    /// Whether `leader`, which is another member, is known to have lost the leadership. Requests
    /// that were sent to that member may then never be answered.
    #[must_use]
    pub fn shows_replacement_of(&self, leader: MemberId) -> bool {
        match self {
            Leadership::Leader { .. } => true,
            Leadership::Follower { leader: Some(current_leader) } => *current_leader != leader,
            Leadership::Follower { leader: None } => false,
        }
    }
}

/// This member's current period of leadership.
struct OwnLeadership {
    id: LeaderId,
    /// Whether the barrier is applied.
    is_barrier_applied: bool,
}

/// A proposed entry that was applied, or whose proposal failed.
struct FinishedEntry {
    leader: LeaderId,
    size_bytes: u64,
    /// The result channels of the entry's commands. `None` for the barrier, which has no callers.
    result_senders: Option<ResultSenders>,
    outcome: Result<(LogIndex, CommandReplies), OperationError>,
}

/// The components and channels of the proposer's Tokio task.
pub(super) struct Proposer {
    pub(super) build: BuildInfo,
    pub(super) consensus: Consensus,
    pub(super) env: Arc<dyn Env>,
    pub(super) shared_state: SharedState,
    pub(super) disk_space: DiskSpace,
    pub(super) queue: mpsc::Receiver<Proposal>,
    pub(super) leadership_tx: watch::Sender<Leadership>,
    pub(super) stop: CancellationToken,
}

/// A running proposer, with its mutable state.
struct ProposerLoop {
    proposer: Proposer,
    role_watcher: RoleWatcher,
    /// `None` unless Raft has elected this member.
    own_leadership: Option<OwnLeadership>,
    /// The leader that Raft reported when this member was last a follower, if it reported one.
    leader_hint: Option<MemberId>,
    /// A proposal that did not fit into the last entry.
    carried_over: Option<Proposal>,
    in_flight_entries: FuturesUnordered<BoxFuture<'static, FinishedEntry>>,
    /// The total size of the entries in flight. The log's disk usage may not include them yet.
    in_flight_bytes: u64,
    /// The number of consecutive checks at which no majority had responded.
    failed_quorum_check_count: u32,
}

impl Proposer {
    /// Runs until `stop` is cancelled.
    pub(super) async fn run(self) {
        let role_watcher = self.consensus.watch_role();
        let in_flight_entries = FuturesUnordered::new();
        let mut proposer_loop = ProposerLoop {
            proposer: self,
            role_watcher,
            own_leadership: None,
            leader_hint: None,
            carried_over: None,
            in_flight_entries,
            in_flight_bytes: 0,
            failed_quorum_check_count: 0,
        };
        proposer_loop.handle_role_change().await;
        proposer_loop.run_until_stopped().await;
        proposer_loop.shut_down();
    }
}

impl ProposerLoop {
    async fn run_until_stopped(&mut self) {
        let stop = self.proposer.stop.clone();
        let mut check_timer = interval(QUORUM_CHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // A follower dequeues proposals in order to refuse them. A new leader leaves them
            // queued until its barrier is applied.
            let can_dequeue = match &self.own_leadership {
                None => true,
                Some(leadership) => {
                    leadership.is_barrier_applied
                        && self.in_flight_entries.len() < BATCHES_IN_FLIGHT_MAX
                }
            };
            let should_check_quorum =
                self.own_leadership.is_some() || !self.in_flight_entries.is_empty();
            let queue = &mut self.proposer.queue;
            let carried_over = &mut self.carried_over;
            let next_proposal = async move {
                match carried_over.take() {
                    Some(proposal) => Some(proposal),
                    None => queue.recv().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                is_raft_running = self.role_watcher.wait_for_change() => {
                    if !is_raft_running {
                        return;
                    }
                    self.handle_role_change().await;
                }
                _ = check_timer.tick(), if should_check_quorum => {
                    self.fail_callers_if_quorum_lost(can_dequeue);
                }
                Some(entry) = self.in_flight_entries.next() => {
                    self.handle_finished_entry(entry).await
                }
                proposal = next_proposal, if can_dequeue => match proposal {
                    Some(proposal) => self.propose_batch(proposal).await,
                    None => return,
                },
            }
        }
    }

    /// Updates the leadership from Raft's current role, and proposes the barrier after an election.
    async fn handle_role_change(&mut self) {
        self.proposer.consensus.pause_or_resume_raft_timer();
        match self.role_watcher.current() {
            Role::Leader(id)
                if self.own_leadership.as_ref().is_some_and(|current| current.id == id) => {}
            Role::Leader(id) => {
                self.own_leadership = Some(OwnLeadership { id, is_barrier_applied: false });
                self.failed_quorum_check_count = 0;
                self.publish_leadership(Leadership::Follower { leader: None });
                self.propose_barrier(id, &[LEADER_STARTED], Duration::ZERO);
            }
            Role::Follower(leader_hint) => {
                self.own_leadership = None;
                self.leader_hint = leader_hint;
                self.publish_leadership(Leadership::Follower { leader: leader_hint });
            }
        }
    }

    /// Runs one quorum check. If no majority has responded recently, fails the waiting callers, so
    /// that they retry on another member. Without this check, they could wait indefinitely: a
    /// partitioned leader still considers itself the leader, and a deposed one may never learn the
    /// outcome of its entries.
    ///
    /// If the queue is blocked behind uncommitted entries (`can_dequeue` is false), the first
    /// failed check refuses the queued proposals. Callers whose commands are in flight are failed
    /// only after `FAILED_QUORUM_CHECKS_MAX` failed checks, and those commands may still take
    /// effect.
    fn fail_callers_if_quorum_lost(&mut self, can_dequeue: bool) {
        let has_recent_quorum = self.proposer.consensus.holds_leader_lease();
        if has_recent_quorum {
            self.failed_quorum_check_count = 0;
            return;
        }
        self.failed_quorum_check_count += 1;
        let is_partitioned = self.failed_quorum_check_count >= FAILED_QUORUM_CHECKS_MAX;
        if !can_dequeue || is_partitioned {
            let carried_over = self.carried_over.take();
            let queued_proposals = std::iter::from_fn(|| self.proposer.queue.try_recv().ok());
            for proposal in carried_over.into_iter().chain(queued_proposals) {
                proposal.refuse(ProposeError::NotLeader { leader_hint: None });
            }
        }
        // A barrier in flight must not be dropped: its outcome starts the leadership or a retry.
        let awaits_barrier =
            self.own_leadership.as_ref().is_some_and(|leadership| !leadership.is_barrier_applied);
        if is_partitioned && !awaits_barrier {
            // Dropping the result channels gives their callers `ProposeError::OutcomeUnknown`.
            self.in_flight_entries.clear();
            self.in_flight_bytes = 0;
        }
    }

    fn publish_leadership(&self, leadership: Leadership) {
        self.proposer.leadership_tx.send_if_modified(|published| {
            let has_changed = *published != leadership;
            *published = leadership;
            has_changed
        });
    }

    fn current_stamp(&self) -> Stamp {
        let Proposer { env, shared_state, .. } = &self.proposer;
        Stamp { cluster_ms: shared_state.cluster_ms(env.monotonic_ms()), wall_ms: env.wall_ms() }
    }

    /// Proposes the `commands` of this leader's barrier after `delay`.
    fn propose_barrier(&mut self, leader: LeaderId, commands: &[Command], delay: Duration) {
        let to_proposal = |command| Proposal {
            actor: Actor::Leader,
            request_id: None,
            encoded_command: (self.proposer.build.codec.encode_command)(command),
            result_tx: oneshot::channel().0,
            queue_bytes_permit: None,
        };
        let barrier = commands.iter().map(to_proposal).collect();
        let (bytes, _) = encode_batch(barrier, leader, self.current_stamp());
        let consensus = self.proposer.consensus.clone();
        let completion = async move {
            tokio::time::sleep(delay).await;
            let outcome = match consensus.propose(leader, bytes).await {
                Ok(pending_entry) => pending_entry.outcome().await,
                Err(error) => Err(error),
            };
            FinishedEntry { leader, size_bytes: 0, result_senders: None, outcome }
        };
        self.in_flight_entries.push(completion.boxed());
    }

    /// Proposes `first_proposal` together with the proposals queued behind it. A follower refuses
    /// `first_proposal` instead.
    async fn propose_batch(&mut self, first_proposal: Proposal) {
        let Some(OwnLeadership { id, .. }) = &self.own_leadership else {
            return first_proposal
                .refuse(ProposeError::NotLeader { leader_hint: self.leader_hint });
        };
        let leader = *id;
        let stamp = self.current_stamp();
        // On a nearly full disk, each command gets an entry of its own, so that a command that does
        // not fit cannot fail other commands.
        let batch = if self.proposer.disk_space.is_low() {
            vec![first_proposal]
        } else {
            collect_batch(first_proposal, &mut self.proposer.queue, &mut self.carried_over)
        };
        let (bytes, result_senders) = encode_batch(batch, leader, stamp);
        let size_bytes = bytes.len() as u64;
        if !self.proposer.disk_space.log_has_space_for(self.in_flight_bytes + size_bytes) {
            return send_error_to_all(result_senders, ProposeError::DiskFull);
        }
        match self.proposer.consensus.propose(leader, bytes).await {
            Ok(pending_entry) => {
                let completion = async move {
                    let outcome = pending_entry.outcome().await;
                    FinishedEntry {
                        leader,
                        size_bytes,
                        result_senders: Some(result_senders),
                        outcome,
                    }
                };
                self.in_flight_bytes += size_bytes;
                self.in_flight_entries.push(completion.boxed());
            }
            Err(error) => {
                send_error_to_all(result_senders, to_propose_error(error, /* leader_hint */ None))
            }
        }
    }

    /// Sends the outcome of an ordinary entry to its callers. Passes the outcome of the barrier to
    /// `handle_barrier_outcome`.
    async fn handle_finished_entry(&mut self, entry: FinishedEntry) {
        let FinishedEntry { leader, size_bytes, result_senders, outcome } = entry;
        let leader_hint = self.leader_hint;
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(size_bytes);
        match (result_senders, outcome) {
            (Some(result_senders), Ok((_, replies))) => {
                assert_eq!(result_senders.len(), replies.len(), "every command has an outcome");
                for (result_tx, reply) in result_senders.into_iter().zip(replies) {
                    // The caller may have stopped waiting.
                    let _ = result_tx.send(to_proposal_result(reply, leader_hint));
                }
            }
            (Some(result_senders), Err(error)) => {
                send_error_to_all(result_senders, to_propose_error(error, leader_hint))
            }
            (None, outcome) => self.handle_barrier_outcome(leader, outcome),
        }
    }

    fn handle_barrier_outcome(
        &mut self,
        leader: LeaderId,
        outcome: Result<(LogIndex, CommandReplies), OperationError>,
    ) {
        let own_leadership =
            self.own_leadership.as_mut().filter(|leadership| leadership.id == leader);
        let Some(leadership) = own_leadership else { return };
        let (_, state) = self.proposer.shared_state.state();
        let is_leader_in_state = state.leader == Some(leader);
        let raises = raises_to_minimum(&state, &self.proposer.build);
        match outcome {
            Ok(_) if is_leader_in_state && !raises.is_empty() => {
                let from = state.feature_level;
                tracing::info!(%from, "raising the feature level to the lowest supported one");
                self.propose_barrier(leader, &raises, BARRIER_RETRY_DELAY);
            }
            // Success is judged by the state, not by the reply: a retried barrier is rejected as a
            // duplicate if an earlier try was committed after all.
            Ok((barrier_index, _)) if is_leader_in_state => {
                leadership.is_barrier_applied = true;
                tracing::info!(
                    %leader,
                    barrier = %barrier_index,
                    "this coordinator is now the leader"
                );
                self.publish_leadership(Leadership::Leader { id: leader, barrier_index });
            }
            Ok(_) | Err(OperationError::Stopped) => (),
            // Retry, since a majority may not have responded yet. If this member was deposed
            // instead, the role change ends the retries.
            Err(OperationError::NotLeader(_) | OperationError::OutcomeUnknown) => {
                self.propose_barrier(leader, &[LEADER_STARTED], BARRIER_RETRY_DELAY);
            }
        }
    }

    /// Publishes that there is no leader, and refuses all queued proposals.
    fn shut_down(mut self) {
        self.publish_leadership(Leadership::Follower { leader: None });
        self.proposer.queue.close();
        let carried_over = self.carried_over.take();
        let queued_proposals = std::iter::from_fn(|| self.proposer.queue.try_recv().ok());
        for proposal in carried_over.into_iter().chain(queued_proposals) {
            proposal.refuse(ProposeError::Stopped);
        }
        // Entries in flight may still take effect. Their result channels are dropped here, which
        // gives their callers `ProposeError::OutcomeUnknown`.
    }
}

fn to_propose_error(error: OperationError, leader_hint: Option<MemberId>) -> ProposeError {
    match error {
        OperationError::NotLeader(hint) => {
            ProposeError::NotLeader { leader_hint: hint.or(leader_hint) }
        }
        OperationError::OutcomeUnknown => ProposeError::OutcomeUnknown,
        OperationError::Stopped => ProposeError::Stopped,
    }
}

fn send_error_to_all(result_senders: ResultSenders, error: ProposeError) {
    for result_tx in result_senders {
        // The caller may have stopped waiting.
        let _ = result_tx.send(Err(error));
    }
}

/// Converts the state machine's reply to a command into the caller's result.
fn to_proposal_result(
    reply: Result<yard_core::command::Reply, Rejection>,
    leader_hint: Option<MemberId>,
) -> ProposalResult {
    match reply {
        // The command was committed after another leader's barrier, so it had no effect.
        Err(Rejection::StaleLeader) => Err(ProposeError::NotLeader { leader_hint }),
        reply => Ok(reply),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::command::Reply;

    #[test]
    fn stale_leader_rejection_becomes_a_not_leader_error() {
        let leader_hint = Some(MemberId(2));
        let stale_result = to_proposal_result(Err(Rejection::StaleLeader), leader_hint);
        assert_eq!(stale_result, Err(ProposeError::NotLeader { leader_hint }));
        assert_eq!(
            to_proposal_result(Err(Rejection::BadToken), leader_hint),
            Ok(Err(Rejection::BadToken))
        );
        assert_eq!(to_proposal_result(Ok(Reply::Done), leader_hint), Ok(Ok(Reply::Done)));
    }
}

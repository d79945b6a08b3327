//! The Tokio task that proposes queued commands while this member is the leader, and refuses them
//! otherwise.
//!
//! A new leader first commits a *barrier*, the command `LeaderStarted`. It proposes other commands
//! only after the barrier is applied.

use super::batch::{Answer, Proposal, Waiters, encode, gather};
use super::handle::ProposeError;
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::limits::BATCHES_IN_FLIGHT_MAX;
use crate::raft::{Consensus, NotDone, Outcomes, Role, Roles, Shared};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Actor, Cluster, Command, Rejection, Stamp};

/// How often a leader checks that a majority still responds to it.
const LEASE_LOOK: Duration = Duration::from_millis(200);
/// After this many consecutive failed quorum checks, the leader considers itself partitioned. They
/// span more time than the followers' disks usually delay a response.
const CUT_OFF_LOOKS: u32 = 8;
/// The delay before a leader proposes its barrier again. A proposal fails until a majority has
/// responded to the new leader. The delay is short because all writes wait for the barrier.
const BARRIER_AGAIN: Duration = Duration::from_millis(5);

/// Which member is the leader, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This member is the leader, and its first entry is applied, so it may act as the leader.
    Leader {
        /// Identifies this period of leadership. The leader's work must stop when the id changes.
        id: LeaderId,
        /// The index of the leader's first entry.
        barrier: LogIndex,
    },
    /// Another member is the leader, there is no leader, or this member was elected and has not
    /// applied its first entry yet.
    Follower {
        /// The leader, if it is known and is another member.
        leader: Option<MemberId>,
    },
}

impl Leadership {
    /// Whether `leader`, which is another member, is known to have been replaced. Requests that
    /// were sent to it may then never be answered.
    #[must_use]
    pub fn is_past(&self, leader: MemberId) -> bool {
        match self {
            Leadership::Leader { .. } => true,
            Leadership::Follower { leader: Some(current_leader) } => *current_leader != leader,
            Leadership::Follower { leader: None } => false,
        }
    }
}

/// This member's current period of leadership.
struct Lead {
    id: LeaderId,
    /// Whether the barrier is applied.
    works: bool,
}

/// A proposed entry that was applied, or whose proposal failed.
struct Landed {
    leader: LeaderId,
    bytes: u64,
    /// `None` for the barrier, which has no callers.
    waiters: Option<Waiters>,
    outcome: Result<(LogIndex, Outcomes), NotDone>,
}

/// The components and channels of the proposer's Tokio task.
pub(super) struct Proposer {
    pub(super) consensus: Consensus,
    pub(super) env: Arc<dyn Env>,
    pub(super) shared: Shared,
    pub(super) disk_space: DiskSpace,
    pub(super) queue: mpsc::Receiver<Proposal>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) stop: CancellationToken,
}

/// A running proposer, with its mutable state.
struct Running {
    proposer: Proposer,
    roles: Roles,
    /// `None` unless Raft has elected this member.
    lead: Option<Lead>,
    /// The other member that was last known to be the leader.
    known: Option<MemberId>,
    /// A proposal that did not fit into the last entry.
    left_over: Option<Proposal>,
    in_flight: FuturesUnordered<BoxFuture<'static, Landed>>,
    /// The total size of the entries in flight, which the log may not have counted yet.
    in_flight_bytes: u64,
    /// The number of consecutive checks at which no majority had responded.
    unanswered: u32,
}

impl Proposer {
    /// Runs until `stop` is cancelled.
    pub(super) async fn run(self) {
        let role_watcher = self.consensus.roles();
        let in_flight = FuturesUnordered::new();
        let mut proposer_loop = Running {
            proposer: self,
            roles: role_watcher,
            lead: None,
            known: None,
            left_over: None,
            in_flight,
            in_flight_bytes: 0,
            unanswered: 0,
        };
        proposer_loop.follow_role().await;
        proposer_loop.work().await;
        proposer_loop.end();
    }
}

impl Running {
    async fn work(&mut self) {
        let stop = self.proposer.stop.clone();
        let mut check_timer = interval(LEASE_LOOK);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // A follower dequeues proposals in order to refuse them. A new leader leaves them
            // queued until its barrier is applied.
            let can_dequeue = match &self.lead {
                None => true,
                Some(leadership) => {
                    leadership.works && self.in_flight.len() < BATCHES_IN_FLIGHT_MAX
                }
            };
            let should_check_quorum = self.lead.is_some() || !self.in_flight.is_empty();
            let queue = &mut self.proposer.queue;
            let carried_over = &mut self.left_over;
            let next_proposal = async move {
                match carried_over.take() {
                    Some(proposal) => Some(proposal),
                    None => queue.recv().await,
                }
            };
            tokio::select! {
                            biased;
                            () = stop.cancelled() => return,
                            is_raft_running = self.roles.changed() => if is_raft_running {
            self.follow_role().await
            } else {
            return;
            },
                _ = check_timer.tick(), if should_check_quorum => {
                                self.refuse_if_cut_off(can_dequeue);
                            }
                            Some(entry) = self.in_flight.next() => self.land(entry).await,
                            proposal = next_proposal, if can_dequeue => match proposal {
                                Some(proposal) => self.take(proposal).await,
                                None => return,
                            },
                        }
        }
    }

    /// Updates the leadership from Raft's current role, and proposes the barrier after an election.
    async fn follow_role(&mut self) {
        self.proposer.consensus.adjust_ticks();
        match self.roles.current() {
            Role::Leads(id) if self.lead.as_ref().is_some_and(|current| current.id == id) => {}
            Role::Leads(id) => {
                self.lead = Some(Lead { id, works: false });
                self.unanswered = 0;
                self.announce(Leadership::Follower { leader: None });
                self.raise_barrier(id, Duration::ZERO);
            }
            Role::Follows(leader_hint) => {
                self.lead = None;
                self.known = leader_hint;
                self.announce(Leadership::Follower { leader: leader_hint });
            }
        }
    }

    /// Fails waiting callers while no majority responds, so that they retry on another member.
    /// Otherwise they could wait indefinitely: a partitioned leader still considers itself the
    /// leader, and a deposed one may never learn the outcome of its entries.
    ///
    /// Queued proposals are refused as soon as they are blocked behind uncommitted entries. Callers
    /// whose commands are in flight are failed only once the partition is evident, and those
    /// commands may still take effect.
    fn refuse_if_cut_off(&mut self, can_dequeue: bool) {
        if self.proposer.consensus.holds_lease() {
            self.unanswered = 0;
            return;
        }
        self.unanswered += 1;
        let is_partitioned = self.unanswered >= CUT_OFF_LOOKS;
        if !can_dequeue || is_partitioned {
            let carried_over = self.left_over.take();
            let queued_proposals = std::iter::from_fn(|| self.proposer.queue.try_recv().ok());
            for proposal in carried_over.into_iter().chain(queued_proposals) {
                proposal.refuse(ProposeError::NotLeader { hint: None });
            }
        }
        let awaits_barrier = self.lead.as_ref().is_some_and(|leadership| !leadership.works);
        if is_partitioned && !awaits_barrier {
            // Dropping the result channels gives their callers `ProposeError::Unknown`.
            self.in_flight.clear();
            self.in_flight_bytes = 0;
        }
    }

    fn announce(&self, leadership: Leadership) {
        self.proposer.leadership.send_if_modified(|published| {
            let has_changed = *published != leadership;
            *published = leadership;
            has_changed
        });
    }

    fn stamp(&self) -> Stamp {
        let Proposer { env, shared: shared_state, .. } = &self.proposer;
        Stamp { cluster_ms: shared_state.cluster_ms(env.boot_ms()), wall_ms: env.wall_ms() }
    }

    /// Proposes this leader's barrier after `delay`.
    fn raise_barrier(&mut self, leader: LeaderId, delay: Duration) {
        let (result_tx, _) = oneshot::channel();
        let command = minicbor::to_vec(Command::Cluster(Cluster::LeaderStarted));
        let command = command.expect("writing to memory does not fail");
        let barrier = Proposal {
            actor: Actor::Leader,
            request: None,
            command,
            answer: result_tx,
            permit: None,
        };
        let (bytes, _) = encode(vec![barrier], leader, self.stamp());
        let consensus = self.proposer.consensus.clone();
        let completion = async move {
            tokio::time::sleep(delay).await;
            let outcome = match consensus.propose(leader, bytes).await {
                Ok(proposed) => proposed.outcome().await,
                Err(error) => Err(error),
            };
            Landed { leader, bytes: 0, waiters: None, outcome }
        };
        self.in_flight.push(completion.boxed());
    }

    /// Proposes `first` together with the proposals queued behind it, or refuses it on a follower.
    async fn take(&mut self, first: Proposal) {
        let Some(Lead { id, .. }) = &self.lead else {
            return first.refuse(ProposeError::NotLeader { hint: self.known });
        };
        let leader = *id;
        let stamp = self.stamp();
        // On a nearly full disk, commands are proposed singly, so that one that does not fit does
        // not fail the others in its batch.
        let batch = if self.proposer.disk_space.is_low() {
            vec![first]
        } else {
            gather(first, &mut self.proposer.queue, &mut self.left_over)
        };
        let (bytes, waiters) = encode(batch, leader, stamp);
        let size_bytes = bytes.len() as u64;
        if !self.proposer.disk_space.fits(self.in_flight_bytes + size_bytes) {
            return answer_all(waiters, ProposeError::DiskFull);
        }
        match self.proposer.consensus.propose(leader, bytes).await {
            Ok(proposed) => {
                let completion = async move {
                    let outcome = proposed.outcome().await;
                    Landed { leader, bytes: size_bytes, waiters: Some(waiters), outcome }
                };
                self.in_flight_bytes += size_bytes;
                self.in_flight.push(completion.boxed());
            }
            Err(error) => answer_all(waiters, explain(error, None)),
        }
    }

    /// Sends the outcome of an entry to its callers, or handles that of the barrier.
    async fn land(&mut self, entry: Landed) {
        let Landed { leader, bytes: size_bytes, waiters, outcome } = entry;
        let leader_hint = self.known;
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(size_bytes);
        match (waiters, outcome) {
            (Some(waiters), Ok((_, outcomes))) => {
                assert_eq!(waiters.len(), outcomes.len(), "every command has an outcome");
                for (waiter, outcome) in waiters.into_iter().zip(outcomes) {
                    // The caller may have stopped waiting.
                    let _ = waiter.send(translate(outcome, leader_hint));
                }
            }
            (Some(waiters), Err(error)) => answer_all(waiters, explain(error, leader_hint)),
            (None, outcome) => self.barrier_landed(leader, outcome),
        }
    }

    fn barrier_landed(&mut self, leader: LeaderId, outcome: Result<(LogIndex, Outcomes), NotDone>) {
        let own_leadership = self.lead.as_mut().filter(|leadership| leadership.id == leader);
        let Some(leadership) = own_leadership else { return };
        let (_, state) = self.proposer.shared.state();
        let is_leader_in_state = state.leader == Some(leader);
        match outcome {
            // The state decides, not the reply: this barrier is rejected if an earlier attempt was
            // committed after all.
            Ok((barrier, _)) if is_leader_in_state => {
                leadership.works = true;
                tracing::info!(%leader, %barrier, "this coordinator is now the leader");
                self.announce(Leadership::Leader { id: leader, barrier });
            }
            Ok(_) | Err(NotDone::Stopped) => (),
            // A majority may not have responded yet. If this member was deposed instead, the role
            // change ends the retries.
            Err(NotDone::NotLeader(_) | NotDone::Unknown) => {
                self.raise_barrier(leader, BARRIER_AGAIN);
            }
        }
    }

    /// Refuses all queued proposals.
    fn end(mut self) {
        self.announce(Leadership::Follower { leader: None });
        self.proposer.queue.close();
        let carried_over = self.left_over.take();
        let queued_proposals = std::iter::from_fn(|| self.proposer.queue.try_recv().ok());
        for proposal in carried_over.into_iter().chain(queued_proposals) {
            proposal.refuse(ProposeError::Stopped);
        }
        // Entries in flight may still take effect. Their result channels are dropped here, which
        // gives their callers `ProposeError::Unknown`.
    }
}

fn explain(error: NotDone, leader_hint: Option<MemberId>) -> ProposeError {
    match error {
        NotDone::NotLeader(hint) => ProposeError::NotLeader { hint: hint.or(leader_hint) },
        NotDone::Unknown => ProposeError::Unknown,
        NotDone::Stopped => ProposeError::Stopped,
    }
}

fn answer_all(waiters: Waiters, error: ProposeError) {
    for waiter in waiters {
        // The caller may have stopped waiting.
        let _ = waiter.send(Err(error));
    }
}

/// Converts the state machine's outcome into the caller's result.
fn translate(
    outcome: Result<yard_core::command::Reply, Rejection>,
    leader_hint: Option<MemberId>,
) -> Answer {
    match outcome {
        // The command was committed after another leader's barrier, so it had no effect.
        Err(Rejection::StaleLeader) => Err(ProposeError::NotLeader { hint: leader_hint }),
        outcome => Ok(outcome),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::command::Reply;

    #[test]
    fn a_command_that_came_after_another_leader_had_no_effect() {
        let leader_hint = Some(MemberId(2));
        let stale_result = translate(Err(Rejection::StaleLeader), leader_hint);
        assert_eq!(stale_result, Err(ProposeError::NotLeader { hint: leader_hint }));
        assert_eq!(translate(Err(Rejection::BadToken), leader_hint), Ok(Err(Rejection::BadToken)));
        assert_eq!(translate(Ok(Reply::Done), leader_hint), Ok(Ok(Reply::Done)));
    }
}

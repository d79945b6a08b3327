//! Renews the node's lease with every coordinator.
//!
//! One task owns the lease holder and creates the renewals. Each coordinator has its own task and
//! connection, which sends the newest renewal whenever it is free. So an unresponsive coordinator
//! delays no other, and misses renewals instead of queuing them. While no majority responds, the
//! node polls its arbiters.
//!
//! **Invariants:** a response counts only for the coordinator that the connection belongs to,
//! whichever one it names. Deadlines are published to the driver as soon as they change.

use super::lease_connection::{LeaseConnection, MemberAddress};
use crate::cluster::{Cluster, link};
use crate::peers;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use yard_agent_sys::boot_ms;
use yard_common::heartbeat::{self, INTERVAL_MS_MIN};
use yard_common::id::{LeaseId, MemberId};
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_core::agent::Lease;
use yard_core::lease::LeaseHolder;
use yard_core::lease::{Ack, LeaseTimes, Poll, Refusal, Renewal, Terms};
use yard_runtime::shutdown::{CancellationToken, Tasks};

/// How long a kill may take to reach the last process, as in the default times.
const KILL_MS: u64 = 200;
/// The delay before a lease duration that a coordinator refused as too long is tried again.
const TOO_LONG_RETRY: Duration = Duration::from_secs(60);
/// How long the per-coordinator tasks may take to stop.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The lease times for a duration, or the defaults if the duration is invalid.
pub(crate) fn lease_times(lease_ms: u64) -> LeaseTimes {
    // Six renewals per lease, as in the default times: two may be lost.
    LeaseTimes::new(lease_ms, lease_ms / 6, KILL_MS).unwrap_or_else(|error| {
        tracing::warn!(%error, "invalid lease duration; using the default");
        LeaseTimes::DEFAULT
    })
}

/// A coordinator's response to a renewal.
#[derive(Debug)]
pub(super) struct RenewalAnswer {
    pub(super) member: MemberId,
    pub(super) answer: Result<Ack, Refusal>,
    /// The heartbeat interval that the coordinator proposes.
    pub(super) interval_ms: u64,
}

/// Renews the lease.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    pub(crate) holder: LeaseHolder,
    pub(crate) cluster: Arc<Cluster>,
    /// The node's arbiters and fence time.
    pub(crate) terms: watch::Receiver<Option<Terms>>,
    /// The relay to the leader, while the leader is not directly reachable.
    pub(crate) leader_relay: watch::Receiver<Option<link::LeaderRelay>>,
    pub(crate) new_leases: mpsc::Receiver<LeaseId>,
    /// Publishes the current lease and its deadlines.
    pub(crate) held: watch::Sender<Lease>,
}

/// The renewal task of one coordinator.
#[derive(Debug)]
struct MemberTask {
    address: String,
    stop: CancellationToken,
    /// The heartbeat interval that the coordinator last proposed.
    interval_ms: Option<u64>,
    /// The longest lease that the coordinator grants, and when that limit is forgotten.
    longest: Option<(u64, Instant)>,
}

impl MemberTask {
    fn on_answer(&mut self, response: &RenewalAnswer) {
        self.interval_ms = Some(response.interval_ms);
        if let Err(Refusal::TooLong { longest_ms }) = response.answer {
            self.longest = Some((longest_ms, Instant::now() + TOO_LONG_RETRY));
        }
    }
}

/// Polls of the node's arbiters.
#[derive(Debug, Default)]
struct Polls {
    /// The polls in progress. A slow one does not delay the next.
    open: JoinSet<Option<Poll>>,
    /// The earliest start of the next poll, on the boot clock.
    next_ms: u64,
    /// Whether the last poll was won; `None` if none has finished since the lease was last held.
    is_won: Option<bool>,
}

impl LeaseRenewer {
    /// Renews until it is stopped.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let renewals = watch::Sender::new(self.holder.renewal(boot_ms()));
        let (answers, mut responses) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut tasks = Tasks::new(stop.child_token());
        let mut members: BTreeMap<MemberId, MemberTask> = BTreeMap::new();
        let mut due = Instant::now();
        let mut roster = self.cluster.rosters.watch();
        // Delay the first poll: the coordinators usually answer the first renewal.
        let mut polls = Polls { next_ms: boot_ms() + INTERVAL_MS_MIN, ..Polls::default() };
        self.terms.mark_changed();
        self.sync_members(&mut members, &mut tasks, &renewals, &answers);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = sleep_until(due) => {
                    self.holder.set_times(self.times(&members), boot_ms());
                    due = Instant::now() + self.choose_interval(&members);
                    renewals.send_replace(self.holder.renewal(boot_ms()));
                    self.poll(&mut polls);
                }
                Some(new_lease) = self.new_leases.recv() => {
                    self.holder.succeed(new_lease, self.times(&members));
                    self.publish();
                    if self.holder.lease() == new_lease {
                        due = Instant::now();
                    }
                }
                Some(response) = responses.recv() => {
                    let task = members.entry(response.member);
                    task.and_modify(|task| task.on_answer(&response));
                    self.on_answer(response);
                }
                Some(Ok(won)) = polls.open.join_next() => self.on_poll(won, &mut polls),
                Ok(()) = self.terms.changed() => {
                    self.terms.borrow_and_update().iter().for_each(|new| self.holder.on_terms(new));
                    self.publish();
                }
                changed = roster.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.sync_members(&mut members, &mut tasks, &renewals, &answers);
                }
                Some(ended) = tasks.next_ended() => {
                    tracing::debug!(
                        task = ended.name,
                        outcome = ?ended.outcome,
                        "a lease renewal task exited"
                    );
                }
            }
        }
        for unfinished in tasks.stop(STOP_GRACE).await {
            tracing::warn!(
                task = unfinished.name,
                outcome = ?unfinished.outcome,
                "a lease renewal task did not stop in time"
            );
        }
    }

    /// The times of the pool's lease, shortened to the longest that all coordinators grant.
    fn times(&self, members: &BTreeMap<MemberId, MemberTask>) -> LeaseTimes {
        let pool_lease_ms = Some(*self.cluster.lease_ms.borrow()).filter(|ms| *ms > 0);
        let limits = members
            .values()
            .filter_map(|task| task.longest)
            .filter(|(_, until)| *until > Instant::now());
        lease_times(
            limits
                .map(|(ms, _)| ms)
                .fold(pool_lease_ms.unwrap_or(self.holder.times().lease_ms()), u64::min),
        )
    }

    /// Publishes the heartbeat interval, and returns the time until the next renewal.
    fn choose_interval(&self, members: &BTreeMap<MemberId, MemberTask>) -> Duration {
        let times = self.holder.times();
        let proposed_ms = members.values().filter_map(|task| task.interval_ms).min().unwrap_or(0);
        let interval_ms = heartbeat::within_lease_ms(proposed_ms, times.lease_ms());
        let before_ms = self.cluster.connections.interval_ms.send_replace(interval_ms);
        Duration::from_millis(match interval_ms {
            INTERVAL_MS_MIN => times.renew_ms().min(INTERVAL_MS_MIN),
            // Nodes that switch together must not renew together.
            _ if interval_ms != before_ms => rand::random_range(0..=interval_ms),
            _ => interval_ms,
        })
    }

    /// Starts and stops tasks so that exactly the listed coordinators have one.
    fn sync_members(
        &mut self,
        members: &mut BTreeMap<MemberId, MemberTask>,
        tasks: &mut Tasks,
        renewals: &watch::Sender<Renewal>,
        answers: &mpsc::Sender<RenewalAnswer>,
    ) {
        let roster = self.cluster.connections.roster.borrow().clone();
        members.retain(|id, task| {
            let is_listed = roster
                .members
                .iter()
                .any(|(member, listed_address)| member == id && *listed_address == task.address);
            if !is_listed {
                task.stop.cancel();
                self.cluster.connections.discard(*id);
            }
            is_listed
        });
        let is_unlisted = |seed: &&String| {
            !roster.members.iter().any(|(_, listed_address)| listed_address == *seed)
        };
        let seeds: Vec<String> =
            self.cluster.rosters.seeds().iter().filter(is_unlisted).cloned().collect();
        for (member, address) in roster.members {
            if members.contains_key(&member) {
                continue;
            }
            let stop = tasks.token().child_token();
            let mut renewals = renewals.subscribe();
            // Make the new task send the current renewal.
            renewals.mark_changed();
            let connection = {
                let member_address = MemberAddress::new(address.clone(), seeds.clone());
                LeaseConnection::new(self, member, member_address, renewals, answers.clone())
            };
            tasks.spawn("lease renewal", connection.run(stop.clone()));
            members.insert(member, MemberTask { address, stop, interval_ms: None, longest: None });
        }
    }

    fn on_answer(&mut self, response: RenewalAnswer) {
        match response.answer {
            Ok(ack) if ack.member != response.member => {
                tracing::warn!(
                    member = %response.member,
                    "ignoring a lease renewal response that names another coordinator"
                );
            }
            Ok(ack) => {
                if self.holder.on_ack(&ack, boot_ms()) {
                    self.publish();
                }
            }
            // The coordinator's task retries automatically.
            Err(Refusal::Unsettled) => {}
            Err(refusal) => {
                tracing::debug!(member = %response.member, ?refusal, "lease renewal refused");
            }
        }
    }

    /// Begins a poll of the arbiters, if the lease is not held and one is due.
    fn poll(&self, polls: &mut Polls) {
        let now_ms = boot_ms();
        if self.holder.may_start(now_ms) {
            *polls = Polls::default();
            return;
        }
        let terms = self.terms.borrow();
        let terms = terms.as_ref().filter(|terms| !terms.arbiters.is_empty());
        if let Some(terms) = terms.filter(|_| now_ms >= polls.next_ms) {
            polls.next_ms = now_ms + self.holder.times().poll_ms();
            polls.open.spawn(peers::poll(&self.cluster.tls, terms, self.holder.lease()));
        }
    }

    /// Handles a finished poll. `won` is set if enough arbiters confirmed that there is no leader.
    fn on_poll(&mut self, won: Option<Poll>, polls: &mut Polls) {
        if let Some(poll) = &won {
            self.holder.on_poll_won(poll);
            self.publish();
        }
        match (polls.is_won.replace(won.is_some()), won) {
            (None | Some(false), Some(_)) => {
                tracing::warn!(
                    "most nodes have no lease either: the cluster has no leader, so ranks \
                     keep running"
                );
            }
            (None | Some(true), None) => {
                tracing::warn!(
                    "no lease, and too few other nodes confirm that the cluster has no leader"
                );
            }
            (Some(true), Some(_)) | (Some(false), None) => {}
        }
    }

    fn publish(&self) {
        let new = self.holder.deadlines();
        self.held.send_if_modified(|held| {
            let changed = *held != new;
            *held = new;
            changed
        });
    }
}

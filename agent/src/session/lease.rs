//! Renews the node's lease with every coordinator.
//!
//! One Tokio task owns the [`LeaseHolder`] (the node's lease state) and creates the renewals. For
//! each coordinator, a further Tokio task with its own connection sends the newest renewal once the
//! previous call has finished. So an unresponsive coordinator delays no other, and misses renewals
//! instead of queuing them. While no majority responds, the node polls its arbiters. A poll is
//! **won** if enough arbiters reply that they have no lease either.
//!
//! **Invariants:** a response counts only for the coordinator to which its connection leads. A
//! response that names another coordinator is ignored. Deadlines are published to the driver as
//! soon as they change.

use super::lease_connection::{LeaseConnection, MemberAddresses};
use crate::cluster::{Cluster, link};
use crate::peers;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use yard_agent_sys::boot_clock_ms;
use yard_common::heartbeat::{self, INTERVAL_MS_MIN};
use yard_common::id::{LeaseId, MemberId};
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_core::agent::LeaseDeadlines;
use yard_core::lease::LeaseHolder;
use yard_core::lease::{
    ArbiterPoll, ArbiterTerms, LeaseTimes, Renewal, RenewalAck, RenewalRefusal,
};
use yard_runtime::shutdown::{CancellationToken, TokioTasks};

/// How long the node obeys a coordinator's limit on the lease duration. Afterwards it requests its
/// pool's full lease duration again.
const LEASE_LIMIT_LIFETIME: Duration = Duration::from_secs(60);
/// How long the per-coordinator Tokio tasks may take to stop.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The lease times for a duration, or the defaults if the duration is invalid.
pub(crate) fn lease_times(lease_ms: u64) -> LeaseTimes {
    LeaseTimes::for_lease(lease_ms).unwrap_or_else(|error| {
        tracing::warn!(%error, "invalid lease duration; using the default");
        LeaseTimes::DEFAULT
    })
}

/// A coordinator's response to a renewal.
#[derive(Debug)]
pub(super) struct RenewalResponse {
    pub(super) member: MemberId,
    pub(super) result: Result<RenewalAck, RenewalRefusal>,
    /// The heartbeat interval that the coordinator proposes.
    pub(super) heartbeat_interval_ms: u64,
    /// If the coordinator is overloaded, how long work currently waits in its queues.
    pub(super) overload_delay: Duration,
}

/// The Tokio task that owns the lease holder and creates the renewals.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    pub(crate) holder: LeaseHolder,
    pub(crate) cluster: Arc<Cluster>,
    /// The node's arbiters and fence time.
    pub(crate) arbiter_terms: watch::Receiver<Option<ArbiterTerms>>,
    /// The relay to the leader, while the leader is not directly reachable.
    pub(crate) leader_relay: watch::Receiver<Option<link::LeaderRelay>>,
    /// The lease ids that the leader assigns to this node.
    pub(crate) new_lease_ids: mpsc::Receiver<LeaseId>,
    /// Publishes the current lease and its deadlines.
    pub(crate) deadlines_tx: watch::Sender<LeaseDeadlines>,
}

/// The state of the Tokio task that renews the lease with one coordinator.
#[derive(Debug)]
struct RenewalTask {
    address: String,
    stop: CancellationToken,
    /// The heartbeat interval that the coordinator last proposed.
    heartbeat_interval_ms: Option<u64>,
    /// Set after the coordinator has refused a lease as too long.
    lease_limit: Option<LeaseLimit>,
}

/// The longest lease that a coordinator grants.
#[derive(Clone, Copy, Debug)]
struct LeaseLimit {
    lease_ms_max: u64,
    /// When the limit is forgotten, so that the pool's lease duration is tried again.
    expires_at: Instant,
}

impl RenewalTask {
    fn on_response(&mut self, response: &RenewalResponse) {
        self.heartbeat_interval_ms = Some(response.heartbeat_interval_ms);
        if let Err(RenewalRefusal::TooLong { lease_ms_max }) = response.result {
            let expires_at = Instant::now() + LEASE_LIMIT_LIFETIME;
            self.lease_limit = Some(LeaseLimit { lease_ms_max, expires_at });
        }
    }
}

/// Polls of the node's arbiters.
#[derive(Debug, Default)]
struct ArbiterPolls {
    /// The polls in progress. A slow poll does not delay the next. A poll that is not won yields
    /// `None`.
    in_progress: JoinSet<Option<ArbiterPoll>>,
    /// The earliest start of the next poll, on the boot clock.
    next_poll_at_ms: u64,
    /// Whether the last poll was won; `None` if none has finished since the lease was last held.
    was_last_poll_won: Option<bool>,
}

impl LeaseRenewer {
    /// Renews the lease until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let renewal_tx = watch::Sender::new(self.holder.create_renewal(boot_clock_ms()));
        let (response_tx, mut response_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut tokio_tasks = TokioTasks::new(stop.child_token());
        let mut renewal_tasks: BTreeMap<MemberId, RenewalTask> = BTreeMap::new();
        let mut next_renewal_at = Instant::now();
        let mut roster = self.cluster.roster_store.subscribe();
        // Delay the first poll: the coordinators usually answer the first renewal.
        let mut polls = ArbiterPolls {
            next_poll_at_ms: boot_clock_ms() + INTERVAL_MS_MIN,
            ..ArbiterPolls::default()
        };
        // In a large fleet, renewals are too rare to trigger the polls.
        let mut poll_checks = tokio::time::interval(Duration::from_millis(INTERVAL_MS_MIN));
        self.arbiter_terms.mark_changed();
        self.sync_renewal_tasks(&mut renewal_tasks, &mut tokio_tasks, &renewal_tx, &response_tx);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = sleep_until(next_renewal_at) => {
                    let times = self.effective_lease_times(&renewal_tasks);
                    self.holder.set_times(times, boot_clock_ms());
                    next_renewal_at =
                        Instant::now() + self.publish_heartbeat_interval(&renewal_tasks);
                    renewal_tx.send_replace(self.holder.create_renewal(boot_clock_ms()));
                }
                _ = poll_checks.tick() => self.poll_arbiters_if_due(&mut polls),
                Some(new_lease) = self.new_lease_ids.recv() => {
                    self.holder.switch_lease(new_lease, self.effective_lease_times(&renewal_tasks));
                    self.publish_deadlines();
                    if self.holder.lease() == new_lease {
                        next_renewal_at = Instant::now();
                    }
                }
                Some(response) = response_rx.recv() => {
                    let task = renewal_tasks.entry(response.member);
                    task.and_modify(|task| task.on_response(&response));
                    self.on_response(response);
                }
                Some(Ok(won_poll)) = polls.in_progress.join_next() => {
                    self.on_poll_finished(won_poll, &mut polls);
                }
                Ok(()) = self.arbiter_terms.changed() => {
                    if let Some(terms) = &*self.arbiter_terms.borrow_and_update() {
                        self.holder.on_terms(terms);
                    }
                    self.publish_deadlines();
                }
                changed = roster.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.sync_renewal_tasks(
                        &mut renewal_tasks,
                        &mut tokio_tasks,
                        &renewal_tx,
                        &response_tx,
                    );
                }
                Some(exit) = tokio_tasks.next_finished() => {
                    tracing::debug!(
                        task = exit.name,
                        outcome = ?exit.outcome,
                        "a lease renewal task exited"
                    );
                }
            }
        }
        stop_renewal_tasks(tokio_tasks).await;
    }

    /// The lease times for the pool's lease duration, reduced to the lowest limit that a
    /// coordinator has reported.
    fn effective_lease_times(&self, renewal_tasks: &BTreeMap<MemberId, RenewalTask>) -> LeaseTimes {
        let pool_lease_ms =
            Some(*self.cluster.lease_duration_ms.borrow()).filter(|lease_ms| *lease_ms > 0);
        let desired_lease_ms = pool_lease_ms.unwrap_or(self.holder.times().lease_ms());
        let limits_ms = renewal_tasks
            .values()
            .filter_map(|task| task.lease_limit)
            .filter(|limit| limit.expires_at > Instant::now())
            .map(|limit| limit.lease_ms_max);
        lease_times(limits_ms.fold(desired_lease_ms, u64::min))
    }

    /// Publishes the heartbeat interval, which also triggers a ping on the control stream. Returns
    /// the time until the next renewal.
    fn publish_heartbeat_interval(
        &self,
        renewal_tasks: &BTreeMap<MemberId, RenewalTask>,
    ) -> Duration {
        let times = self.holder.times();
        let proposed_interval_ms =
            renewal_tasks.values().filter_map(|task| task.heartbeat_interval_ms).min().unwrap_or(0);
        let interval_ms = heartbeat::clamp_interval_ms(proposed_interval_ms, times.lease_ms());
        let previous_interval_ms =
            self.cluster.connections.heartbeat_interval_ms.send_replace(interval_ms);
        Duration::from_millis(match interval_ms {
            // A shorter lease lowers the heartbeat interval, but only to this minimum. The lease
            // may need renewals more often than that.
            INTERVAL_MS_MIN => times.renew_interval_ms().min(INTERVAL_MS_MIN),
            // All nodes change their interval at about the same time. A random first delay spreads
            // their renewals.
            _ if interval_ms != previous_interval_ms => rand::random_range(0..=interval_ms),
            _ => interval_ms,
        })
    }

    /// Starts and stops Tokio tasks, so that each coordinator in the roster (the node's list of
    /// coordinators) has a renewal task, and no other coordinator has one.
    fn sync_renewal_tasks(
        &mut self,
        renewal_tasks: &mut BTreeMap<MemberId, RenewalTask>,
        tokio_tasks: &mut TokioTasks,
        renewal_tx: &watch::Sender<Renewal>,
        response_tx: &mpsc::Sender<RenewalResponse>,
    ) {
        let roster = self.cluster.connections.roster.borrow().clone();
        renewal_tasks.retain(|id, task| {
            let is_listed = roster
                .members
                .iter()
                .any(|(member, listed_address)| member == id && *listed_address == task.address);
            if !is_listed {
                task.stop.cancel();
                self.cluster.connections.discard_client(*id);
            }
            is_listed
        });
        // Seeds are the coordinator addresses in the agent's configuration that the roster does not
        // list.
        let is_unlisted = |seed: &&String| {
            !roster.members.iter().any(|(_, listed_address)| listed_address == *seed)
        };
        let seeds: Vec<String> = self
            .cluster
            .roster_store
            .configured_addresses()
            .iter()
            .filter(is_unlisted)
            .cloned()
            .collect();
        for (member, address) in roster.members {
            if renewal_tasks.contains_key(&member) {
                continue;
            }
            let stop = tokio_tasks.stop_token().child_token();
            let mut renewal_rx = renewal_tx.subscribe();
            // Make the new task send the current renewal.
            renewal_rx.mark_changed();
            let connection = {
                let member_addresses = MemberAddresses::new(address.clone(), seeds.clone());
                LeaseConnection::new(
                    self,
                    member,
                    member_addresses,
                    renewal_rx,
                    response_tx.clone(),
                )
            };
            tokio_tasks.spawn("lease renewal", connection.run(stop.clone()));
            renewal_tasks.insert(
                member,
                RenewalTask { address, stop, heartbeat_interval_ms: None, lease_limit: None },
            );
        }
    }

    fn on_response(&mut self, response: RenewalResponse) {
        match response.result {
            Ok(ack) if ack.member != response.member => {
                tracing::warn!(
                    member = %response.member,
                    "ignoring a lease renewal response that names another coordinator"
                );
            }
            Ok(ack) => {
                if self.holder.on_ack(&ack) {
                    self.publish_deadlines();
                }
            }
            // The coordinator is in a membership change. Its renewal task retries automatically.
            Err(RenewalRefusal::MembershipChanging) => {}
            Err(refusal) => {
                tracing::debug!(member = %response.member, ?refusal, "lease renewal refused");
            }
        }
    }

    /// Begins a poll of the arbiters, if the node has no valid lease and a poll is due.
    fn poll_arbiters_if_due(&self, polls: &mut ArbiterPolls) {
        let now_ms = boot_clock_ms();
        if self.holder.has_valid_lease(now_ms) {
            *polls = ArbiterPolls::default();
            return;
        }
        let terms = self.arbiter_terms.borrow();
        let terms = terms.as_ref().filter(|terms| !terms.arbiters.is_empty());
        if let Some(terms) = terms.filter(|_| now_ms >= polls.next_poll_at_ms) {
            polls.next_poll_at_ms = now_ms + self.holder.times().poll_interval_ms();
            polls.in_progress.spawn(peers::poll_arbiters(
                &self.cluster.tls,
                terms,
                self.holder.lease(),
            ));
        }
    }

    /// Handles a finished poll. `won_poll` is `None` if the poll was not won.
    fn on_poll_finished(&mut self, won_poll: Option<ArbiterPoll>, polls: &mut ArbiterPolls) {
        if let Some(poll) = &won_poll {
            self.holder.on_poll_won(poll);
            self.publish_deadlines();
        }
        let was_previous_poll_won = polls.was_last_poll_won.replace(won_poll.is_some());
        match (was_previous_poll_won, won_poll) {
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

    fn publish_deadlines(&self) {
        let deadlines = self.holder.deadlines();
        self.deadlines_tx.send_if_modified(|published| {
            let has_changed = *published != deadlines;
            *published = deadlines;
            has_changed
        });
    }
}

async fn stop_renewal_tasks(tokio_tasks: TokioTasks) {
    for unfinished in tokio_tasks.stop(STOP_GRACE).await {
        tracing::warn!(
            task = unfinished.name,
            outcome = ?unfinished.outcome,
            "a lease renewal task did not stop in time"
        );
    }
}

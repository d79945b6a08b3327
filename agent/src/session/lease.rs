//! Renewals: the node's lease, with every member, before anything else.
//!
//! One task owns the holder and makes the renewals; each member has a task and a connection of its
//! own, which takes the newest renewal whenever it is free. So a member that does not answer
//! delays nobody, and misses renewals instead of piling them up. While no majority answers, the
//! node's arbiters are polled.
//!
//! **Invariants:** an answer counts for the member that the connection belongs to, and for no
//! other, whatever it says. Deadlines go to the driver when they change, the newest one at once.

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
use yard_core::lease::{Ack, LeaseTimes, Poll, Refusal, Renewal, Terms};
use yard_lease::LeaseHolder;
use yard_runtime::shutdown::{CancellationToken, Tasks};

/// How long a kill may take to reach the last process, as in the default times.
const KILL_MS: u64 = 200;
/// When a lease that a coordinator refused as too long is tried again.
const TOO_LONG_RETRY: Duration = Duration::from_secs(60);
/// How long the tasks of members may take to end.
const GRACE: Duration = Duration::from_secs(1);

/// The times of a lease of this length; those of the design if no lease can be so long.
pub(crate) fn times_of(lease_ms: u64) -> LeaseTimes {
    // Six renewals to a lease, as in the default: two may be lost.
    LeaseTimes::new(lease_ms, lease_ms / 6, KILL_MS).unwrap_or_else(|error| {
        tracing::warn!(%error, "invalid lease duration; using the default");
        LeaseTimes::DEFAULT
    })
}

/// What a member said to a renewal.
#[derive(Debug)]
pub(super) struct RenewalAnswer {
    pub(super) member: MemberId,
    pub(super) answer: Result<Ack, Refusal>,
    /// The heartbeat interval that it proposes.
    pub(super) interval_ms: u64,
}

/// Renews the lease.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    pub(crate) holder: LeaseHolder,
    pub(crate) cluster: Arc<Cluster>,
    /// Whom it asks while it has no lease, and its fence.
    pub(crate) terms: watch::Receiver<Option<Terms>>,
    /// The way to the leader, while that is not reached directly.
    pub(crate) leader_relay: watch::Receiver<Option<link::LeaderRelay>>,
    pub(crate) new_leases: mpsc::Receiver<LeaseId>,
    /// What the holder has reached.
    pub(crate) held: watch::Sender<Lease>,
}

/// The task of one member.
#[derive(Debug)]
struct MemberTask {
    address: String,
    stop: CancellationToken,
    /// The heartbeat interval that it proposed last.
    interval_ms: Option<u64>,
    /// The longest lease that it grants, and until when that is assumed.
    longest: Option<(u64, Instant)>,
}

impl MemberTask {
    fn on_answer(&mut self, said: &RenewalAnswer) {
        self.interval_ms = Some(said.interval_ms);
        if let Err(Refusal::TooLong { longest_ms }) = said.answer {
            self.longest = Some((longest_ms, Instant::now() + TOO_LONG_RETRY));
        }
    }
}

/// Polls of the node's arbiters.
#[derive(Debug, Default)]
struct Polls {
    /// Those that wait for answers: a slow one does not delay the next.
    open: JoinSet<Option<Poll>>,
    /// Before this none is begun, by the boot clock.
    next_ms: u64,
    /// Whether the last one was won; none since the lease was held.
    is_won: Option<bool>,
}

impl LeaseRenewer {
    /// Renews until it is stopped.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let renewals = watch::Sender::new(self.holder.renewal(boot_ms()));
        let (answers, mut said) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut tasks = Tasks::new(stop.child_token());
        let mut members: BTreeMap<MemberId, MemberTask> = BTreeMap::new();
        let (mut due, mut roster) = (Instant::now(), self.cluster.rosters.watch());
        // Members mostly answer the first renewal.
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
                Some(said) = said.recv() => {
                    let task = members.entry(said.member);
                    task.and_modify(|task| task.on_answer(&said));
                    self.on_answer(said);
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
        for late in tasks.stop(GRACE).await {
            tracing::warn!(
                task = late.name,
                outcome = ?late.outcome,
                "a lease renewal task did not stop in time"
            );
        }
    }

    /// The pool's lease, as far as all coordinators grant it.
    fn times(&self, members: &BTreeMap<MemberId, MemberTask>) -> LeaseTimes {
        let wanted_ms = Some(*self.cluster.lease_ms.borrow()).filter(|ms| *ms > 0);
        let limits = members
            .values()
            .filter_map(|task| task.longest)
            .filter(|(_, until)| *until > Instant::now());
        times_of(
            limits
                .map(|(ms, _)| ms)
                .fold(wanted_ms.unwrap_or(self.holder.times().lease_ms()), u64::min),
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

    /// Sees to it that each member of the list has its task, and nobody else.
    fn sync_members(
        &mut self,
        members: &mut BTreeMap<MemberId, MemberTask>,
        tasks: &mut Tasks,
        renewals: &watch::Sender<Renewal>,
        answers: &mpsc::Sender<RenewalAnswer>,
    ) {
        let roster = self.cluster.connections.roster.borrow().clone();
        members.retain(|id, task| {
            let stays = roster.members.iter().any(|(m, at)| m == id && *at == task.address);
            if !stays {
                task.stop.cancel();
                self.cluster.connections.discard(*id);
            }
            stays
        });
        let is_news = |seed: &&String| !roster.members.iter().any(|(_, at)| at == *seed);
        let seeds: Vec<String> =
            self.cluster.rosters.seeds().iter().filter(is_news).cloned().collect();
        for (member, address) in roster.members {
            if members.contains_key(&member) {
                continue;
            }
            let stop = tasks.token().child_token();
            let mut renewals = renewals.subscribe();
            // The present one is for it as well.
            renewals.mark_changed();
            let connection = {
                let member_address = MemberAddress::new(address.clone(), seeds.clone());
                LeaseConnection::new(self, member, member_address, renewals, answers.clone())
            };
            tasks.spawn("lease renewal", connection.run(stop.clone()));
            members.insert(member, MemberTask { address, stop, interval_ms: None, longest: None });
        }
    }

    fn on_answer(&mut self, said: RenewalAnswer) {
        match said.answer {
            Ok(ack) if ack.member != said.member => {
                tracing::warn!(
                    member = %said.member,
                    "ignoring a lease renewal response that names another coordinator"
                );
            }
            Ok(ack) => {
                if self.holder.on_ack(&ack, boot_ms()) {
                    self.publish();
                }
            }
            // The member's task asks again by itself.
            Err(Refusal::Unsettled) => {}
            Err(refusal) => {
                tracing::debug!(member = %said.member, ?refusal, "lease renewal refused");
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

    /// A poll has ended; `won`: with enough arbiters that vouch.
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

//! The status of the cluster and of each coordinator.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::backup::scheduler;
use crate::member::read_index::ReadIndexError;
use crate::proposer::{DiskReport, Leadership};
use crate::provisioning::{self, spending_alarms};
use crate::storage::Peer;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_common::state::NodeState;
use yard_convert::ToProto;
use yard_core::command::Role;
use yard_core::state::State;
use yard_proto::internal::{LeaderView, MemberStatusResponse, ReplicationProgress};
use yard_proto::{convert, v1};

/// The status of each coordinator, or the error of the request for it.
pub(crate) type MemberStatuses = BTreeMap<MemberId, Result<MemberStatusResponse, String>>;

impl Api {
    /// The cluster's status as this coordinator sees it. Works even without a leader.
    pub(crate) async fn cluster_status(
        &self,
        caller: &ApiCaller,
        request: v1::StatusRequest,
    ) -> Result<v1::StatusResponse, Refusal> {
        let is_local_only = request.brief;
        let statuses = self.fetch_member_statuses(is_local_only).await;
        let quorum_alarm = if is_local_only { None } else { self.quorum_alarm(&statuses).await };
        let (applied_index, state) = self.raft.state();
        let (members_index, peers) = self.raft.membership();
        let leader = match *self.raft.watch_leadership().borrow() {
            Leadership::Leader { id, .. } => Some((id.term, id.member)),
            // The term of another leader is known once its first entry is applied.
            Leadership::Follower { leader } => leader.map(|leader| {
                let applied_leader = state.leader.filter(|id| id.member == leader);
                (applied_leader.map_or(0, |id| id.term), leader)
            }),
        };
        // Without a quorum, report no leader: a follower remembers the old one until the next
        // election.
        let leader = leader.filter(|_| quorum_alarm.is_none());
        let mut alarms = Vec::from_iter(quorum_alarm);
        alarms.extend(self.disk_alarms());
        alarms.extend(statuses.values().flatten().flat_map(|status| status.alarms.clone()));
        alarms.extend(provisioning::metrics::alarms(&state));
        alarms.extend(spending_alarms::alarms(&state, self.now(&state), caller.user().ok()));
        let backups = visible_backup_status(&state, caller, &statuses);
        alarms.extend(backups.as_ref().and_then(scheduler::alarm));
        Ok(v1::StatusResponse {
            cluster_id: convert::cluster_id_to_bytes(self.cluster),
            incarnation: state.incarnation.0,
            feature_level: state.feature_level.0,
            feature_level_max: self.build.feature_level_max.0,
            leader: leader.map(|(term, member)| v1::Leader { term, member_id: member.0 }),
            members: self.describe_members(
                &state,
                &peers,
                leader.map(|(_, member)| member),
                &statuses,
            ),
            applied_index: applied_index.0,
            // The API defines this field as equal to `applied_index`.
            committed_index: applied_index.0,
            now: Some(self.now(&state).to_proto()),
            answered_by: self.id.0,
            version: self.build.version.into(),
            counts: Some(cluster_counts(&state)),
            features: Vec::new(),
            members_index: members_index.0,
            alarms,
            backups,
        })
    }

    /// Returns an alarm if fewer than a majority of the voters have responded, and no leader
    /// confirms a read index.
    async fn quorum_alarm(&self, statuses: &MemberStatuses) -> Option<v1::Alarm> {
        let membership = {
            let (_, state) = self.raft.state();
            state.membership.clone()
        };
        let count_reachable = |voters: &BTreeSet<MemberId>| {
            voters.iter().filter(|id| statuses.get(*id).is_some_and(Result::is_ok)).count()
        };
        // During a membership change, both the old and the new voters need a majority.
        let (reachable_count, voter_count) = std::iter::once(&membership.voters)
            .chain(&membership.new_voters)
            .map(|voters| (count_reachable(voters), voters.len()))
            .find(|(reachable_count, voter_count)| {
                *voter_count > 0 && *reachable_count <= voter_count / 2
            })?;
        // Busy coordinators may miss the deadline of a status request, and still form a quorum.
        if self.read_index.fetch().await != Err(ReadIndexError::NoLeader) {
            return None;
        }
        let message = format!(
            "no quorum: coordinator {} reaches {reachable_count} of {voter_count} voting \
             coordinators, and {} are needed; start the others, or check their network and CPU \
             load; if they are permanently lost, follow docs/operating/bad-day.md",
            self.id,
            voter_count / 2 + 1
        );
        // Id 0: the alarm concerns the whole cluster.
        Some(v1::Alarm { member_id: 0, code: ErrorCode::NoQuorum.to_string(), message })
    }

    /// An alarm for each coordinator whose disk is full.
    fn disk_alarms(&self) -> Vec<v1::Alarm> {
        let full_disks = self.raft.disk_reports().into_iter().filter(|(_, disk)| disk.is_full);
        let to_alarm = |(member, disk): (MemberId, DiskReport)| v1::Alarm {
            member_id: member.0,
            code: ErrorCode::DiskFull.to_string(),
            message: format!("the disk is full: {} MiB are free", disk.free_bytes >> 20),
        };
        full_disks.map(to_alarm).collect()
    }

    /// This coordinator's alarms: a failed consistency check, a log entry that broke an invariant,
    /// overload, and a restore elsewhere. The messages call an invariant a "rule".
    fn local_alarms(&self) -> Vec<v1::Alarm> {
        let divergence_alarm =
            self.raft.recent_consistency_difference().map(|difference| v1::Alarm {
                member_id: self.id.0,
                code: ErrorCode::MembersDiffer.to_string(),
                message: format!("this coordinator's state differs from another's {difference}"),
            });
        let invariant_alarm = self.raft.last_invariant_violation().map(|(index, rule)| v1::Alarm {
            member_id: self.id.0,
            code: ErrorCode::RuleBroken.to_string(),
            message: format!("log entry {index} breaks a rule and was rejected: {rule}"),
        });
        let restore_alarm = crate::bucket::restore_alarm(self);
        let alarms = [divergence_alarm, invariant_alarm, self.overload_alarm(), restore_alarm];
        alarms.into_iter().flatten().collect()
    }

    /// An alarm if many nodes have yet to connect to this coordinator, or if it is overloaded.
    fn overload_alarm(&self) -> Option<v1::Alarm> {
        let (_, state) = self.raft.state();
        let message = match self.leases.unconnected_node_count(&state) {
            Some(node_count) => format!(
                "{node_count} nodes have not connected to this coordinator since it started; wait \
                 for them before you restart another coordinator"
            ),
            None => format!(
                "overloaded for {}: it is short of CPU or heartbeats arrive late, so jobs start \
                 more slowly and failed nodes are detected later",
                yard_common::format_duration(self.overload.lasting_overload()?.as_secs() * 1_000)
            ),
        };
        let code = ErrorCode::CoordinatorOverloaded.to_string();
        Some(v1::Alarm { member_id: self.id.0, code, message })
    }

    /// Requests the status of all coordinators concurrently, each with a deadline. With
    /// `is_local_only`, returns only this coordinator's status.
    pub(crate) async fn fetch_member_statuses(&self, is_local_only: bool) -> MemberStatuses {
        let mut peers = self.raft.peers();
        peers.remove(&self.id);
        if is_local_only {
            peers.clear();
        }
        let requests = peers.iter().map(|(id, peer)| async move {
            let response = self.peers.fetch_status(*id, &peer.address).await;
            (*id, response.map_err(|error| error.to_string()))
        });
        let mut statuses: MemberStatuses = join_all(requests).await.into_iter().collect();
        statuses.insert(self.id, Ok(self.local_status()));
        statuses
    }

    /// This coordinator's status, as reported to its peers.
    pub(crate) fn local_status(&self) -> MemberStatusResponse {
        let leader_view =
            self.raft.leader_view().filter(|_| self.is_leader()).map(|view| LeaderView {
                term: view.term,
                last_index: view.last_index.0,
                progress: view
                    .match_indexes
                    .iter()
                    .map(|(id, index)| ReplicationProgress {
                        member_id: id.0,
                        matched_index: index.0,
                    })
                    .collect(),
            });
        let (applied_index, _) = self.raft.state();
        MemberStatusResponse {
            version: self.build.version.into(),
            applied_index: applied_index.0,
            certificate_expires_wall_ms: self.certificate.expires_wall_ms(),
            flush_p99_us: self.raft.flush_p99_us(),
            leader_view,
            alarms: self.local_alarms(),
            backups: scheduler::status(self),
            feature_level_max: self.build.feature_level_max.0,
            longest_lease_ms: Some(self.leases.lease_limit_ms()),
        }
    }

    /// Describes each coordinator that is in the state or among the Raft peers, with details from
    /// `statuses`.
    pub(crate) fn describe_members(
        &self,
        state: &State,
        peers: &BTreeMap<MemberId, Peer>,
        leader: Option<MemberId>,
        statuses: &MemberStatuses,
    ) -> Vec<v1::Member> {
        let mut addresses: BTreeMap<MemberId, String> =
            state.members.iter().map(|(id, record)| (*id, record.address.to_string())).collect();
        addresses.extend(peers.iter().map(|(id, peer)| (*id, peer.address.clone())));
        let leader_views =
            statuses.values().flatten().filter_map(|status| status.leader_view.as_ref());
        // A deposed leader may not know of its successor yet, so use the view with the highest
        // term.
        let leader_view = leader_views.max_by_key(|leader_view| leader_view.term);
        let members = addresses.into_iter().map(|(id, address)| {
            let mut member = v1::Member { id: id.0, address, ..Default::default() };
            // `leaves` means that the coordinator is being removed.
            member.leaves = state.members.get(&id).is_some_and(|record| record.is_leaving);
            member.set_role(if leader == Some(id) {
                v1::MemberRole::Leader
            } else if state.membership.is_voter(id) {
                v1::MemberRole::Follower
            } else {
                v1::MemberRole::Learner
            });
            match statuses.get(&id) {
                Some(Ok(status)) => {
                    member.version.clone_from(&status.version);
                    member.feature_level_max = Some(status.feature_level_max);
                    member.longest_lease_ms = status.longest_lease_ms;
                    member.applied_index = Some(status.applied_index);
                    member.flush_p99_us = status.flush_p99_us;
                    member.certificate_expires_wall_ms = Some(status.certificate_expires_wall_ms);
                }
                // `unreachable` holds the reason why the coordinator did not respond.
                Some(Err(error)) => member.unreachable.clone_from(error),
                None => {}
            }
            if let Some(leader_view) = leader_view {
                let progress =
                    leader_view.progress.iter().find(|progress| progress.member_id == id.0);
                member.matched_index = progress.map(|progress| progress.matched_index);
                member.lag_entries = progress
                    .map(|progress| leader_view.last_index.saturating_sub(progress.matched_index));
            }
            member
        });
        members.collect()
    }
}

/// The leader's status of backups. It can name jobs and secrets, so it needs a cluster-wide role.
fn visible_backup_status(
    state: &State,
    caller: &ApiCaller,
    statuses: &MemberStatuses,
) -> Option<v1::BackupStatus> {
    let user = state.principals.get(caller.user().ok()?)?;
    let status = statuses.values().flatten().find_map(|status| status.backups.clone());
    status.filter(|_| user.has_role(Role::User, None))
}

fn cluster_counts(state: &State) -> v1::ClusterCounts {
    let mut counts = v1::ClusterCounts {
        nodes: u32::try_from(state.nodes.len()).unwrap_or(u32::MAX),
        jobs: state.jobs.len() as u64,
        jobs_live: state.unfinished_job_count(),
        allocations: state.allocations.len() as u64,
        managed_pools: state.managed_pools.len() as u32,
        ..v1::ClusterCounts::default()
    };
    for (_, node) in state.nodes.iter() {
        counts.gpus += node.inventory.devices.len() as u64;
        if node.state == NodeState::Up {
            counts.nodes_up += 1;
        }
        if node.accepts_work(state.now_ms()) {
            counts.gpus_free += node.free_devices().positions().count() as u64;
        }
    }
    counts
}

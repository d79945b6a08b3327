//! Membership changes and leadership transfers. Only the leader performs them. A follower returns
//! the leader's address, and the client retries there. Any coordinator can create a join token.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::data_dir::FIRST_INCARNATION;
use crate::proposer::Leadership;
use crate::raft::{LeaderView, MembershipError};
use crate::replication;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_core::command::{ClusterCommand, Command, TokenScope};
use yard_core::state::State;
use yard_present::view::replication::describe_affected_secrets_and_jobs;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::{convert, v1};
use yard_runtime::identity::TokenKind;

/// How long another coordinator may take to become the leader.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call waits for a membership change before it reports that the change is still
/// pending.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// While a promotion is pending, how often to check whether the learner has failed to fetch the
/// data that it needs.
const PROMOTION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the leader waits for its followers to respond, or for the target of a leadership
/// transfer to catch up.
const FOLLOWER_CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval for polling the applied state or the leader's view of its followers.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The retry delay that a client is given while no leader is known.
const NO_LEADER_RETRY_DELAY_MS: u64 = 100;

impl Api {
    /// The error for a call that only the leader can serve. It has the leader's address, if known.
    pub(crate) fn not_leader_error(&self) -> Refusal {
        self.redirect_to_leader(self.leader().filter(|leader| *leader != self.id))
    }

    fn redirect_to_leader(&self, leader: Option<MemberId>) -> Refusal {
        let message = "this coordinator is not the leader";
        let error_status = ErrorStatus::new(Code::Unavailable, ErrorCode::StaleLeader, message);
        match leader.and_then(|leader| self.address_of(leader)) {
            Some(leader) => error_status.with_metadata("leader", leader.address).into(),
            None => error_status.retry_after(NO_LEADER_RETRY_DELAY_MS).into(),
        }
    }

    /// Creates a token with which a new coordinator can join the cluster.
    pub(crate) async fn create_member_token(
        &self,
        caller: &ApiCaller,
        request: v1::CreateMemberTokenRequest,
    ) -> Result<v1::CreateMemberTokenResponse, Refusal> {
        let kind_and_scope = (TokenKind::Member, TokenScope::JoinAsCoordinator);
        let token =
            self.mint_token(caller, &request.request_id, kind_and_scope, request.life_ms).await?;
        Ok(v1::CreateMemberTokenResponse {
            token: Some(token.text),
            token_id: convert::token_id_to_bytes(token.id),
            expires_wall_ms: token.expires_wall_ms,
        })
    }

    /// Promotes a learner to a voter, and waits for the promotion. If it stays pending, the error
    /// says why.
    pub(crate) async fn promote_learner(
        &self,
        caller: &ApiCaller,
        request: v1::AddMemberRequest,
    ) -> Result<v1::MembersResponse, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let id = MemberId(request.member_id);
        self.propose_member_change(caller, ClusterCommand::PromoteToVoter(id)).await?;
        let is_promotion_complete = |state: &State| {
            state.membership.new_voters.is_none() && state.membership.voters.contains(&id)
        };
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT;
        let (missing_data, fetch_errors, listing_error) = loop {
            let promotion_result = timeout(
                PROMOTION_CHECK_INTERVAL,
                self.wait_for_applied_state(is_promotion_complete),
            )
            .await;
            if promotion_result.unwrap_or(false) {
                return Ok(self.current_members_response());
            }
            let storage_statuses = replication::replication_status(self).await?.members;
            let learner_status =
                storage_statuses.into_iter().find(|status| status.member_id == id.0);
            let v1::MemberStorage {
                lacks_required: missing_data,
                problems: fetch_errors,
                unreachable: listing_error,
                ..
            } = learner_status.unwrap_or_default();
            let missing_data = missing_data.filter(|data| data.items > 0);
            if (missing_data.is_some() && !fetch_errors.is_empty()) || Instant::now() >= deadline {
                break (missing_data, fetch_errors, listing_error);
            }
        };
        let lag = self.raft.leader_view().and_then(|view| {
            view.match_indexes
                .get(&id)
                .map(|match_index| view.last_index.0.saturating_sub(match_index.0))
        });
        let reason = match (missing_data, lag) {
            (Some(missing_data), _) => {
                let summary = format!(
                    "it lacks the keys and code of: {}",
                    describe_affected_secrets_and_jobs(&missing_data)
                );
                [vec![summary], fetch_errors].concat().join("; ")
            }
            (None, Some(0)) if !listing_error.is_empty() => {
                format!("its stored data cannot be listed: {listing_error}")
            }
            (None, Some(lag)) => format!("it is {lag} log entries behind, or does not answer"),
            (None, None) => "it is not running yet; start it".into(),
        };
        let message = format!(
            "coordinator {id} cannot vote yet, and is promoted as soon as it can: {reason}"
        );
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message))
    }

    /// Removes a coordinator. Unlike a decommission, this call neither shows progress nor forces
    /// a removal.
    pub(crate) async fn remove_member(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::MembersResponse, Refusal> {
        let member_id = request.member_id;
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT;
        let request = v1::DecommissionMemberRequest { member_id, force: false };
        while !self.decommission(caller, request).await?.is_removed {
            if Instant::now() >= deadline {
                return Err(Refusal::unavailable(format!(
                    "the data of coordinator {member_id} is still being moved; repeat the command"
                )));
            }
        }
        Ok(self.current_members_response())
    }

    /// Whether a coordinator was once part of the cluster, and has been removed.
    pub(super) fn was_removed(&self, id: MemberId) -> bool {
        let (_, state) = self.raft.state();
        // A restored cluster numbers its coordinators from its incarnation, which is the Unix time
        // of the restore. Lower ids belong to earlier incarnations.
        let first_id =
            if state.incarnation > FIRST_INCARNATION { u64::from(state.incarnation.0) } else { 1 };
        (first_id..=state.last_member_id).contains(&id.0) && !self.is_known_member(id, &state)
    }

    /// Checks that the cluster keeps a quorum without coordinator `id`. If `id` is this
    /// coordinator, transfers leadership and returns an error that redirects the client to the new
    /// leader.
    ///
    /// If the removal may proceed, returns whether the data of coordinator `id` must be moved
    /// first. That is not needed if its removal is already committed, if it is the last voter, or
    /// if it is not in the cluster.
    pub(super) async fn prepare_removal(&self, id: MemberId) -> Result<bool, Refusal> {
        if self.was_removed(id) {
            let must_move_data = false;
            return Ok(must_move_data);
        }
        let (_, state) = self.raft.state();
        let keeps_quorum = |view: &LeaderView| {
            let remaining_voters = view.membership.staying_voters_except(id, &state.members);
            remaining_voters.is_empty() || view.membership.has_quorum(&remaining_voters)
        };
        let Some(view) = self.wait_for_leader_view(keeps_quorum).await.filter(|_| self.is_leader())
        else {
            return Err(self.not_leader_error());
        };
        let remaining_voters = view.membership.staying_voters_except(id, &state.members);
        // Check before proposing: a committed removal that has to wait for a quorum would take
        // effect later, when the operator no longer expects it.
        if view.membership.voters.contains(&id)
            && !remaining_voters.is_empty()
            && !view.membership.has_quorum(&remaining_voters)
        {
            let reachable_count =
                remaining_voters.intersection(&view.membership.responsive_members).count();
            let message = format!(
                "of the {} voting coordinators that would remain, only {reachable_count} answer, \
                 which is not a quorum; start the others first, or remove them",
                remaining_voters.len()
            );
            return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
        }
        if id == self.id && !remaining_voters.is_empty() {
            let successor = self
                .choose_successor()
                .await
                .filter(|successor| remaining_voters.contains(successor));
            self.transfer_leadership_to(successor).await?;
            return Err(self.redirect_to_leader(successor));
        }
        let is_leaving = state.members.get(&id).is_some_and(|record| record.is_leaving);
        Ok(!remaining_voters.is_empty() && !is_leaving && self.is_known_member(id, &state))
    }

    /// Waits until a committed removal has taken effect.
    pub(super) async fn wait_until_removed(&self, id: MemberId) -> Result<(), Refusal> {
        if self.wait_for_applied_state(|state| !self.is_known_member(id, state)).await {
            return Ok(());
        }
        Err(Refusal::unavailable(format!("the removal of coordinator {id} is still in progress")))
    }

    /// Transfers leadership to the requested voter, or to the best successor if `member_id` is 0.
    pub(crate) async fn transfer_leadership(
        &self,
        _: &ApiCaller,
        request: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderResponse, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let (_, state) = self.raft.state();
        let target = match request.member_id {
            0 => {
                let has_reachable_follower =
                    |view: &LeaderView| view.membership.responsive_members.len() > 1;
                self.wait_for_leader_view(has_reachable_follower).await;
                self.choose_successor().await
            }
            id => Some(MemberId(id)).filter(|id| state.membership.is_voter(*id)),
        };
        // Raft would wait for a target that is unreachable or behind, and block all writes
        // meanwhile. So give the target time to catch up, and refuse it if it is unreachable.
        let is_reachable = |view: &LeaderView| {
            target.is_none_or(|target| view.membership.responsive_members.contains(&target))
        };
        let is_ready = |view: &LeaderView| {
            is_reachable(view)
                && target.is_none_or(|target| view.membership.caught_up_members.contains(&target))
        };
        if let Some(target) = target
            && !self.wait_for_leader_view(is_ready).await.as_ref().is_some_and(is_reachable)
        {
            let message = format!("coordinator {target} does not answer");
            return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
        }
        let target = self.transfer_leadership_to(target).await?;
        let (_, state) = self.raft.state();
        let term =
            state.leader.filter(|leader| leader.member == target).map_or(0, |leader| leader.term);
        Ok(v1::TransferLeaderResponse { leader: Some(v1::Leader { term, member_id: target.0 }) })
    }

    /// Whether a coordinator is a voter, has a record in the state, or is a Raft peer.
    fn is_known_member(&self, id: MemberId, state: &State) -> bool {
        let is_in_state = state.membership.is_voter(id) || state.members.contains(&id);
        is_in_state || self.raft.peers().contains_key(&id)
    }

    /// Waits until the leader's view of its followers meets `condition`. The wait is needed because
    /// a new leader has no responses from them yet. After a timeout, returns the current view.
    /// Returns `None` if this coordinator is not the leader.
    async fn wait_for_leader_view(
        &self,
        condition: impl Fn(&LeaderView) -> bool,
    ) -> Option<LeaderView> {
        let deadline = Instant::now() + FOLLOWER_CONTACT_TIMEOUT;
        loop {
            let view = self.raft.leader_view()?;
            if condition(&view) || Instant::now() >= deadline {
                return Some(view);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers leadership to `target`, and waits until the new leader's first log entry is
    /// applied here.
    async fn transfer_leadership_to(&self, target: Option<MemberId>) -> Result<MemberId, Refusal> {
        let target = target.ok_or_else(|| {
            let message = "cannot transfer leadership: no other voting coordinator is reachable \
                           and up to date";
            Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message)
        })?;
        if target != self.id {
            let result = self.raft.transfer_leadership(target).await;
            result.map_err(|error| match error {
                MembershipError::Refused(reason) => {
                    Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, reason)
                }
                error => Refusal::unavailable(error.to_string()),
            })?;
        }
        let mut leadership = self.raft.watch_leadership();
        let is_target_leader = |leadership: &Leadership| match leadership {
            Leadership::Leader { id, .. } => id.member == target,
            Leadership::Follower { leader } => *leader == Some(target),
        };
        // Once the new leader's first entry is applied here, that leader is known to accept writes.
        let has_applied_first_entry =
            |state: &State| state.leader.is_some_and(|leader| leader.member == target);
        let transfer_done = async {
            leadership.wait_for(is_target_leader).await.is_ok()
                && self.wait_for_applied_state(has_applied_first_entry).await
        };
        match timeout(LEADER_TRANSFER_TIMEOUT, transfer_done).await {
            Ok(true) => Ok(target),
            Ok(false) | Err(_) => {
                Err(Refusal::unavailable(format!("coordinator {target} did not become the leader")))
            }
        }
    }

    /// Commits a membership change. These commands are idempotent, so a random request id is safe.
    pub(super) async fn propose_member_change(
        &self,
        caller: &ApiCaller,
        change: ClusterCommand,
    ) -> Result<(), Refusal> {
        let request_id = self.random_request_id();
        self.write_as_user(caller, &request_id, Command::Cluster(change)).await.map(drop)
    }

    /// Waits until the state meets `condition`. Returns `false` on a timeout.
    async fn wait_for_applied_state(&self, condition: impl Fn(&State) -> bool) -> bool {
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT;
        loop {
            let (_, state) = self.raft.state();
            if condition(&state) {
                return true;
            }
            drop(state);
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn current_members_response(&self) -> v1::MembersResponse {
        let (index, state) = self.raft.state();
        let no_statuses = std::collections::BTreeMap::new();
        let members =
            self.describe_members(&state, &self.raft.peers(), self.leader(), &no_statuses);
        v1::MembersResponse { members, applied_index: index.0 }
    }
}

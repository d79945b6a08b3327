//! Changes of the membership, and of who leads. The leader alone makes them; any other member names
//! it, and the client follows.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::data_dir::FIRST_INCARNATION;
use crate::proposer::Leadership;
use crate::raft::{LeaderView, MembersError};
use crate::replication;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_core::command::{Cluster, Command, Scope};
use yard_core::state::State;
use yard_present::view::replication::affected_text;
use yard_proto::convert::error::Refused;
use yard_proto::{convert, v1};
use yard_runtime::identity::TokenKind;

/// How long another member may take to become the leader.
const HAND_OVER: Duration = Duration::from_secs(5);
/// How long a change may take until whoever asked hears how far it is.
const CHANGE: Duration = Duration::from_secs(20);
/// How long a promotion may take before the learner is checked for data that it cannot store.
const PROMOTE: Duration = Duration::from_secs(2);
/// How long a new leader may take to hear of the others.
const HEAR: Duration = Duration::from_secs(1);
/// Between two looks at it.
const LOOK: Duration = Duration::from_millis(10);

impl Api {
    /// Whoever was asked does not lead; who does, if it is known.
    pub(crate) fn not_leading(&self) -> Refusal {
        self.led_by(self.leader().filter(|leader| *leader != self.id))
    }

    fn led_by(&self, leader: Option<MemberId>) -> Refusal {
        let message = "this coordinator is not the leader";
        let refused = Refused::new(Code::Unavailable, ErrorCode::StaleLeader, message);
        match leader.and_then(|leader| self.address_of(leader)) {
            Some(leader) => refused.with("leader", leader.address).into(),
            None => refused.retry_after(100).into(),
        }
    }

    /// A token with which a machine joins as a member.
    pub(crate) async fn member_token(
        &self,
        who: &ApiCaller,
        request: v1::CreateMemberTokenRequest,
    ) -> Result<v1::CreateMemberTokenResponse, Refusal> {
        let what = (TokenKind::Member, Scope::Member);
        let minted = self.mint(who, &request.request_id, what, request.life_ms).await?;
        Ok(v1::CreateMemberTokenResponse {
            token: Some(minted.text),
            token_id: convert::token_id_bytes(minted.id),
            expires_wall_ms: minted.expires_wall_ms,
        })
    }

    /// Lets a member vote.
    pub(crate) async fn add_member(
        &self,
        who: &ApiCaller,
        request: v1::AddMemberRequest,
    ) -> Result<v1::MembersResponse, Refusal> {
        if !self.leads() {
            return Err(self.not_leading());
        }
        let id = MemberId(request.member_id);
        self.propose_member_change(who, Cluster::AddMember(id)).await?;
        let votes = |state: &State| {
            state.membership.joint.is_none() && state.membership.voters.contains(&id)
        };
        let until = Instant::now() + CHANGE;
        let (lacks, problems, unlisted) = loop {
            let voted = timeout(PROMOTE, self.wait_for_members(votes)).await;
            if voted.unwrap_or(false) {
                return Ok(self.members_now());
            }
            let storages = replication::status(self).await?.members;
            let storage = storages.into_iter().find(|storage| storage.member_id == id.0);
            let v1::MemberStorage { lacks_required, problems, unreachable, .. } =
                storage.unwrap_or_default();
            let lacks = lacks_required.filter(|lacks| lacks.items > 0);
            if (lacks.is_some() && !problems.is_empty()) || Instant::now() >= until {
                break (lacks, problems, unreachable);
            }
        };
        let lag = self.raft.view().and_then(|view| {
            view.matched.get(&id).map(|matched| view.last.0.saturating_sub(matched.0))
        });
        let why = match (lacks, lag) {
            (Some(lacks), _) => {
                let lacks = format!("it lacks the keys and code of: {}", affected_text(&lacks));
                [vec![lacks], problems].concat().join("; ")
            }
            (None, Some(0)) if !unlisted.is_empty() => {
                format!("its stored data cannot be listed: {unlisted}")
            }
            (None, Some(lag)) => format!("it is {lag} log entries behind, or does not answer"),
            (None, None) => "it is not running yet; start it".into(),
        };
        let message =
            format!("coordinator {id} cannot vote yet, and is promoted as soon as it can: {why}");
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message))
    }

    /// Removes a coordinator, for clients that can neither show progress nor force it.
    pub(crate) async fn remove_member(
        &self,
        who: &ApiCaller,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::MembersResponse, Refusal> {
        let member_id = request.member_id;
        let until = Instant::now() + CHANGE;
        let request = v1::DecommissionMemberRequest { member_id, force: false };
        while !self.decommission(who, request).await?.is_removed {
            if Instant::now() >= until {
                return Err(Refusal::unavailable(format!(
                    "the data of coordinator {member_id} is still being moved; repeat the command"
                )));
            }
        }
        Ok(self.members_now())
    }

    /// Whether a coordinator was part of the cluster, and is gone.
    pub(super) fn was_removed(&self, id: MemberId) -> bool {
        let (_, state) = self.raft.state();
        // After a restore, ids begin at the number of the incarnation.
        let first =
            if state.incarnation > FIRST_INCARNATION { u64::from(state.incarnation.0) } else { 1 };
        (first..=state.member_last).contains(&id.0) && !self.is_known_member(id, &state)
    }

    /// Checks that the cluster can operate without a coordinator, and transfers leadership if it
    /// is this one. Returns whether it must be drained: not if its removal is committed already,
    /// or will be rejected.
    pub(super) async fn prepare_removal(&self, id: MemberId) -> Result<bool, Refusal> {
        if self.was_removed(id) {
            return Ok(false);
        }
        let (_, state) = self.raft.state();
        let works = |view: &LeaderView| {
            let rest = view.standing.without(id, &state.members);
            rest.is_empty() || view.standing.works(&rest)
        };
        let Some(view) = self.wait_for_leader_view(works).await.filter(|_| self.leads()) else {
            return Err(self.not_leading());
        };
        let rest = view.standing.without(id, &state.members);
        // Before anything is written down: what cannot be done now must not be done later, when
        // nobody expects it.
        if view.standing.voters.contains(&id) && !rest.is_empty() && !view.standing.works(&rest) {
            let answer = rest.intersection(&view.standing.answers).count();
            let message = format!(
                "of the {} voting coordinators that would remain, only {answer} answer, \
                 which is not a quorum; start the others first, or remove them",
                rest.len()
            );
            return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
        }
        if id == self.id && !rest.is_empty() {
            let next = self.successor().await.filter(|next| rest.contains(next));
            self.hand_over_to(next).await?;
            return Err(self.led_by(next));
        }
        let leaves = state.members.get(&id).is_some_and(|record| record.leaves);
        Ok(!rest.is_empty() && !leaves && self.is_known_member(id, &state))
    }

    /// Waits for a removal that is committed.
    pub(super) async fn wait_until_removed(&self, id: MemberId) -> Result<(), Refusal> {
        if self.wait_for_members(|state| !self.is_known_member(id, state)).await {
            return Ok(());
        }
        Err(Refusal::unavailable(format!("the removal of coordinator {id} is still in progress")))
    }

    /// Another member is to lead.
    pub(crate) async fn hand_over(
        &self,
        _: &ApiCaller,
        request: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderResponse, Refusal> {
        if !self.leads() {
            return Err(self.not_leading());
        }
        let (_, state) = self.raft.state();
        let to = match request.member_id {
            0 => {
                let others = |view: &LeaderView| view.standing.answers.len() > 1;
                self.wait_for_leader_view(others).await;
                self.successor().await
            }
            id => Some(MemberId(id)).filter(|id| state.membership.is_voter(*id)),
        };
        // One that does not answer, or lacks the log, would be waited for, and nobody could write
        // meanwhile.
        let answers = |view: &LeaderView| to.is_none_or(|to| view.standing.answers.contains(&to));
        let fit = |view: &LeaderView| {
            answers(view) && to.is_none_or(|to| view.standing.caught_up.contains(&to))
        };
        if let Some(to) = to
            && !self.wait_for_leader_view(fit).await.as_ref().is_some_and(answers)
        {
            let message = format!("coordinator {to} does not answer");
            return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
        }
        let to = self.hand_over_to(to).await?;
        let (_, state) = self.raft.state();
        let term = state.leader.filter(|id| id.member == to).map_or(0, |id| id.term);
        Ok(v1::TransferLeaderResponse { leader: Some(v1::Leader { term, member_id: to.0 }) })
    }

    /// Whether a member is part of the cluster in any way.
    fn is_known_member(&self, id: MemberId, state: &State) -> bool {
        let known = state.membership.is_voter(id) || state.members.contains(&id);
        known || self.raft.peers().contains_key(&id)
    }

    /// What this leader knows of the others, once it is as wanted: one that has just taken the lead
    /// has not heard of anybody yet. After a while it is as it is.
    async fn wait_for_leader_view(
        &self,
        wanted: impl Fn(&LeaderView) -> bool,
    ) -> Option<LeaderView> {
        let until = Instant::now() + HEAR;
        loop {
            let view = self.raft.view()?;
            if wanted(&view) || Instant::now() >= until {
                return Some(view);
            }
            sleep(LOOK).await;
        }
    }

    async fn hand_over_to(&self, to: Option<MemberId>) -> Result<MemberId, Refusal> {
        let to = to.ok_or_else(|| {
            let message = "cannot transfer leadership: no other voting coordinator is reachable \
                           and up to date";
            Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message)
        })?;
        if to != self.id {
            let asked = self.raft.transfer_leadership(to).await;
            asked.map_err(|error| match error {
                MembersError::Refused(why) => {
                    Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, why)
                }
                error => Refusal::unavailable(error.to_string()),
            })?;
        }
        let mut leadership = self.raft.leadership();
        let leads = |now: &Leadership| match now {
            Leadership::Leader { id, .. } => id.member == to,
            Leadership::Follower { leader } => *leader == Some(to),
        };
        // Its first entry is applied here: it works by now.
        let works = |state: &State| state.leader.is_some_and(|leader| leader.member == to);
        let taken = async {
            leadership.wait_for(leads).await.is_ok() && self.wait_for_members(works).await
        };
        match timeout(HAND_OVER, taken).await {
            Ok(true) => Ok(to),
            Ok(false) | Err(_) => {
                Err(Refusal::unavailable(format!("coordinator {to} did not become the leader")))
            }
        }
    }

    /// Has a change written down. Done twice it is as done once, so that any request id will do.
    pub(super) async fn propose_member_change(
        &self,
        who: &ApiCaller,
        change: Cluster,
    ) -> Result<(), Refusal> {
        let request = self.any_request_id();
        self.change(who, &request, Command::Cluster(change)).await.map(drop)
    }

    /// Waits until the members are as wanted. False: they are not yet.
    async fn wait_for_members(&self, wanted: impl Fn(&State) -> bool) -> bool {
        let until = Instant::now() + CHANGE;
        loop {
            if wanted(&self.raft.state().1) {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            sleep(LOOK).await;
        }
    }

    fn members_now(&self) -> v1::MembersResponse {
        let (index, state) = self.raft.state();
        let members = self.member_rows(
            &state,
            &self.raft.peers(),
            self.leader(),
            &std::collections::BTreeMap::new(),
        );
        v1::MembersResponse { members, applied_index: index.0 }
    }
}

//! Coordinator membership: joining, becoming a voter, and leaving.
//!
//! Apply only records the intent. The Raft membership changes through separate log entries, which
//! the leader proposes.
//!
//! A coordinator's *record* is its entry in `State::members`. The *founding* coordinator, which
//! created the cluster, never joined, so it has no record until it leaves.

use super::Context;
use super::validation::{check_capacity, check_range, limit_reached};
use crate::command::{Object, Rejection, Reply, TokenScope};
use crate::detail;
use crate::lease::Membership;
use crate::state::{JoinRecord, Member, State};
use std::collections::BTreeSet;
use yard_common::id::{FeatureLevel, MemberId, TokenId};
use yard_common::limits::{LABEL_BYTES_MAX, MEMBERS_MAX};

/// A joining coordinator's token id, the hash of the token's secret, and the hash of the
/// coordinator's public key.
type JoinProof<'a> = (TokenId, &'a [u8; 32], &'a [u8; 32]);

impl State {
    /// Admits a new coordinator, which does not vote yet. A repeated request gets the same id.
    pub(super) fn join_coordinator(
        &mut self,
        context: &mut Context,
        (token, secret_sha256, key_sha256): JoinProof<'_>,
        address: &str,
        highest_supported_level: FeatureLevel,
    ) -> Result<Reply, Rejection> {
        if let Some(id) = self.coordinator_joined_with(token, secret_sha256, key_sha256) {
            return Ok(Reply::CoordinatorJoined(id));
        }
        let is_coordinator_scope = |scope: &TokenScope| *scope == TokenScope::JoinAsCoordinator;
        self.check_token(context, token, secret_sha256, is_coordinator_scope)?;
        check_range("address", address.len(), 1, LABEL_BYTES_MAX)?;
        if highest_supported_level < self.feature_level {
            let problem = detail::level_unsupported(highest_supported_level, self.feature_level);
            return Err(Rejection::invalid("level_max", problem));
        }
        let uses_address =
            |(_, member): &(&MemberId, &Member)| !member.is_leaving && &*member.address == address;
        if let Some((id, _)) = self.members.iter().find(uses_address) {
            let problem = detail::address_taken(id);
            return Err(Rejection::invalid("address", problem));
        }
        // Agents reject a list of more than `MEMBERS_MAX` coordinators. The `+ 1` is the founding
        // coordinator, which has no record; `check_capacity` itself counts the joining one.
        check_capacity(detail::too_many_members, self.members.len() + 1, MEMBERS_MAX)?;
        let last_id = self.last_member_id.max(self.highest_voter_id());
        let id = last_id
            .checked_add(1)
            .map(MemberId)
            .ok_or(limit_reached(detail::member_ids_exhausted(), last_id))?;
        let token_expires_at_ms = self.tokens.get(&token).map_or(0, |token| token.expires_at_ms);
        self.redeem_token(context, token, secret_sha256, is_coordinator_scope)?;
        let join_record = JoinRecord {
            token,
            secret_sha256: *secret_sha256,
            key_sha256: *key_sha256,
            expires_at_ms: token_expires_at_ms,
        };
        self.last_member_id = id.0;
        let address = address.into();
        let member = Member {
            address,
            join_record: Some(join_record),
            is_promotion_requested: false,
            is_leaving: false,
        };
        self.members.insert(id, member);
        context.emit_changed(Object::Member(id));
        Ok(Reply::CoordinatorJoined(id))
    }

    /// The coordinator that joined with this token and key. `None` once the token's lifetime is
    /// over, or if that coordinator is leaving.
    #[must_use]
    pub fn coordinator_joined_with(
        &self,
        token: TokenId,
        secret_sha256: &[u8; 32],
        key_sha256: &[u8; 32],
    ) -> Option<MemberId> {
        let now_ms = self.now_ms();
        let matching_member = self.members.iter().find(|(_, member)| {
            let join_record = member
                .join_record
                .as_ref()
                .filter(|join_record| join_record.expires_at_ms > now_ms);
            !member.is_leaving
                && join_record.is_some_and(|join_record| {
                    join_record.matches(token, secret_sha256, key_sha256)
                })
        });
        matching_member.map(|(id, _)| *id)
    }

    /// The coordinators that must support the feature level, because they apply every log entry:
    /// the voters, and the learners that have joined but do not vote yet. Excludes those that are
    /// leaving, which may be permanently down.
    #[must_use]
    pub fn coordinators_required_for_level(&self) -> BTreeSet<MemberId> {
        let Membership { voters, new_voters, .. } = &self.membership;
        let ids = voters
            .iter()
            .chain(new_voters.iter().flatten())
            .chain(self.members.iter().map(|(id, _)| id));
        let is_leaving =
            |id: &MemberId| self.members.get(id).is_some_and(|member| member.is_leaving);
        ids.filter(|id| !is_leaving(id)).copied().collect()
    }

    /// Whether a coordinator has left the cluster. Ids are never reused, so it cannot return.
    #[must_use]
    pub fn has_left(&self, id: MemberId) -> bool {
        let is_known = self.members.contains(&id) || self.membership.is_voter(id);
        id.0 <= self.last_member_id && !is_known
    }

    /// Requests that a coordinator becomes a voter. The leader then changes the Raft membership.
    pub(super) fn request_voter_promotion(
        &mut self,
        context: &mut Context,
        id: MemberId,
    ) -> Result<Reply, Rejection> {
        let record = self.members.get(&id).cloned();
        match record {
            Some(member) if !member.is_leaving => {
                self.members.insert(id, Member { is_promotion_requested: true, ..member });
            }
            // A founding coordinator has no record, and already votes.
            None if self.membership.is_voter(id) => {}
            Some(_) | None => return Err(Rejection::NotFound(Object::Member(id))),
        }
        context.emit_changed(Object::Member(id));
        Ok(Reply::Done)
    }

    /// Marks a coordinator as leaving, unless it is the last voter.
    pub(super) fn mark_coordinator_leaving(
        &mut self,
        context: &mut Context,
        id: MemberId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Member(id);
        let is_voter = self.membership.is_voter(id);
        let record = self.members.get(&id).cloned();
        if record.is_none() && !is_voter {
            return Err(Rejection::NotFound(object));
        }
        let voters = self.membership.new_voters.as_ref().unwrap_or(&self.membership.voters);
        let is_leaving =
            |id: &MemberId| self.members.get(id).is_some_and(|member| member.is_leaving);
        if is_voter && !voters.iter().any(|other_id| *other_id != id && !is_leaving(other_id)) {
            let problem = detail::last_voter();
            return Err(Rejection::WrongState(object, problem));
        }
        // A founding coordinator gets a record only now, to mark it as leaving. A leaving
        // coordinator is never promoted, so `is_promotion_requested` has no effect.
        let leaving_founder_record = || Member {
            address: "".into(),
            join_record: None,
            is_promotion_requested: true,
            is_leaving: true,
        };
        let member = record
            .map_or_else(leaving_founder_record, |record| Member { is_leaving: true, ..record });
        self.members.insert(id, member);
        context.emit_changed(object);
        Ok(Reply::Done)
    }

    /// The highest id among the voters. A state written by an earlier release has no
    /// `last_member_id`, so only the voters show which ids are in use.
    pub(super) fn highest_voter_id(&self) -> u64 {
        let old_voters = &self.membership.voters;
        let new_voters = &self.membership.new_voters;
        old_voters.iter().chain(new_voters.iter().flatten()).map(|id| id.0).max().unwrap_or(0)
    }

    /// Drops the record of a leaving coordinator, once it is no longer a voter.
    pub(super) fn finish_coordinator_removal(
        &mut self,
        context: &mut Context,
        id: MemberId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Member(id);
        let record = self.members.get(&id).ok_or(Rejection::NotFound(object))?;
        if !record.is_leaving || self.membership.is_voter(id) {
            return Err(Rejection::WrongState(object, detail::still_member()));
        }
        self.members.remove(&id);
        context.emit_changed(object);
        Ok(Reply::Done)
    }
}

//! Coordinator membership: joining, becoming a voter, and leaving.
//!
//! Apply only records the intent. The Raft membership changes through separate log entries, which
//! the leader proposes.

use super::Context;
use super::validation::{between, check_capacity, limit_reached};
use crate::command::{Object, Rejection, Reply, Scope};
use crate::detail;
use crate::lease::Membership;
use crate::state::{Joined, Member, State};
use std::collections::BTreeSet;
use yard_common::id::{FeatureLevel, MemberId, TokenId};
use yard_common::limits::{LABEL_BYTES_MAX, MEMBERS_MAX};

/// A joining coordinator's token id, the hash of the token's secret, and the hash of its own key.
type Proof<'a> = (TokenId, &'a [u8; 32], &'a [u8; 32]);

impl State {
    /// Admits a new coordinator, which does not vote yet. A repeated request gets the same id.
    pub(super) fn join_member(
        &mut self,
        context: &mut Context,
        (token, secret_sha256, key_sha256): Proof<'_>,
        address: &str,
        level_max: FeatureLevel,
    ) -> Result<Reply, Rejection> {
        if let Some(id) = self.member_of(token, secret_sha256, key_sha256) {
            return Ok(Reply::Member(id));
        }
        let is_member_scope = |scope: &Scope| *scope == Scope::Member;
        self.check_token(context, token, secret_sha256, is_member_scope)?;
        between("address", address.len(), 1, LABEL_BYTES_MAX)?;
        if level_max < self.feature_level {
            let problem = detail::level_unsupported(level_max, self.feature_level);
            return Err(Rejection::invalid("level_max", problem));
        }
        let uses_address =
            |(_, member): &(&MemberId, &Member)| !member.leaves && &*member.address == address;
        if let Some((id, _)) = self.members.iter().find(uses_address) {
            let problem = detail::address_taken(id);
            return Err(Rejection::invalid("address", problem));
        }
        // The founding coordinator has no record, so count one more. Agents reject a list of more
        // than `MEMBERS_MAX` coordinators.
        check_capacity(detail::too_many_members, self.members.len() + 1, MEMBERS_MAX)?;
        let last_id = self.member_last.max(self.highest_voter());
        let id = last_id
            .checked_add(1)
            .map(MemberId)
            .ok_or(limit_reached(detail::member_ids_exhausted(), last_id))?;
        let token_expires_at_ms = self.tokens.get(&token).map_or(0, |token| token.ends_ms);
        self.redeem_token(context, token, secret_sha256, is_member_scope)?;
        let join_record = Joined {
            token,
            secret_sha256: *secret_sha256,
            key_sha256: *key_sha256,
            ends_ms: token_expires_at_ms,
        };
        self.member_last = id.0;
        let address = address.into();
        let member = Member { address, joined: Some(join_record), votes: false, leaves: false };
        self.members.insert(id, member);
        context.changed(Object::Member(id));
        Ok(Reply::Member(id))
    }

    /// The coordinator that joined with this token and key. `None` once the token's lifetime is
    /// over, or if that coordinator is leaving.
    #[must_use]
    pub fn member_of(
        &self,
        token: TokenId,
        secret_sha256: &[u8; 32],
        key_sha256: &[u8; 32],
    ) -> Option<MemberId> {
        let now_ms = self.now_ms();
        let matching_member = self.members.iter().find(|(_, member)| {
            let join_record =
                member.joined.as_ref().filter(|join_record| join_record.ends_ms > now_ms);
            !member.leaves
                && join_record.is_some_and(|join_record| {
                    join_record.matches(token, secret_sha256, key_sha256)
                })
        });
        matching_member.map(|(id, _)| *id)
    }

    /// The coordinators that must support the feature level, because they apply every log entry:
    /// the voters, and those that have joined. Excludes those that are leaving, which may be
    /// permanently down.
    #[must_use]
    pub fn must_understand(&self) -> BTreeSet<MemberId> {
        let Membership { voters, joint: new_voters, .. } = &self.membership;
        let ids = voters
            .iter()
            .chain(new_voters.iter().flatten())
            .chain(self.members.iter().map(|(id, _)| id));
        let is_leaving = |id: &MemberId| self.members.get(id).is_some_and(|member| member.leaves);
        ids.filter(|id| !is_leaving(id)).copied().collect()
    }

    /// Whether a coordinator has left the cluster. Ids are never reused, so it cannot return.
    #[must_use]
    pub fn has_left(&self, id: MemberId) -> bool {
        let is_known = self.members.contains(&id) || self.membership.is_voter(id);
        id.0 <= self.member_last && !is_known
    }

    pub(super) fn promote_to_voter(
        &mut self,
        context: &mut Context,
        id: MemberId,
    ) -> Result<Reply, Rejection> {
        let record = self.members.get(&id).cloned();
        match record {
            Some(member) if !member.leaves => {
                self.members.insert(id, Member { votes: true, ..member });
            }
            // A founding coordinator has no record, and already votes.
            None if self.membership.is_voter(id) => {}
            Some(_) | None => return Err(Rejection::NotFound(Object::Member(id))),
        }
        context.changed(Object::Member(id));
        Ok(Reply::Done)
    }

    /// Marks a coordinator as leaving, unless it is the last voter.
    pub(super) fn remove_member(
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
        let voters = self.membership.joint.as_ref().unwrap_or(&self.membership.voters);
        let is_leaving = |id: &MemberId| self.members.get(id).is_some_and(|member| member.leaves);
        if is_voter && !voters.iter().any(|other| *other != id && !is_leaving(other)) {
            let problem = detail::last_voter();
            return Err(Rejection::WrongState(object, problem));
        }
        let founder_record =
            || Member { address: "".into(), joined: None, votes: true, leaves: true };
        let member = record.map_or_else(founder_record, |record| Member { leaves: true, ..record });
        self.members.insert(id, member);
        context.changed(object);
        Ok(Reply::Done)
    }

    /// The highest id among the voters. A state from an earlier release records no other
    /// coordinator ids.
    pub(super) fn highest_voter(&self) -> u64 {
        let old_voters = &self.membership.voters;
        let new_voters = &self.membership.joint;
        old_voters.iter().chain(new_voters.iter().flatten()).map(|id| id.0).max().unwrap_or(0)
    }

    /// Drops the record of a leaving coordinator, once it is no longer a voter.
    pub(super) fn member_left(
        &mut self,
        context: &mut Context,
        id: MemberId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Member(id);
        let record = self.members.get(&id).ok_or(Rejection::NotFound(object))?;
        if !record.leaves || self.membership.is_voter(id) {
            return Err(Rejection::WrongState(object, detail::still_member()));
        }
        self.members.remove(&id);
        context.changed(object);
        Ok(Reply::Done)
    }
}

//! Joins new coordinators to the cluster, and renews coordinators' certificates.
//!
//! **Invariant.** The private keys of the certificate authority leave this coordinator only over a
//! connection on which it has authenticated itself, and in only two cases: in the response to a
//! caller that presented the secret of a coordinator join token, and in a backup that an
//! administrator saves. A token that was already used yields the keys again only for the public key
//! that first used it.

use crate::api::Api;
use crate::api::shared::certificates::{
    PresentedToken, check_token, invalid_token_error, parse_token,
};
use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::id::{FeatureLevel, LogIndex, MemberId};
use yard_core::command::{AccessCommand, Actor, Command, Reply};
use yard_proto::v1::Secret;
use yard_proto::{convert, internal};
use yard_runtime::identity::{IssuedCertificate, Principal, csr_key_sha256};
use yard_runtime::tls::endpoint;

impl Api {
    /// Adds a coordinator that presents a join token, and returns its certificate and the
    /// authority's keys.
    pub(crate) async fn join_member(
        &self,
        request: internal::JoinMemberRequest,
    ) -> Result<internal::JoinMemberResponse, Refusal> {
        let presented_token = parse_token(&request.token_id, request.token_secret.as_ref())?;
        let key_sha256 = csr_key_sha256(&request.csr_der)?;
        self.check_member_token(&presented_token, &request.request_id, &key_sha256).await?;
        let address = request.address.clone();
        if endpoint(&address).is_err() {
            return Err(Refusal::invalid("address", "write host:port"));
        }
        self.check_supports_feature_level(
            &request.version,
            FeatureLevel(request.feature_level_max),
        )?;
        let peer_at_address =
            self.raft.peers().into_iter().find(|(_, peer)| peer.address == address);
        let (_, state) = self.raft.state();
        let existing_member_id = state.coordinator_joined_with(
            presented_token.id,
            &presented_token.secret_sha256,
            &key_sha256,
        );
        // Check Raft's peers here: the addresses of the founding coordinators are not in the state,
        // so `State::apply` cannot detect this conflict.
        if let (None, Some((id, _))) = (existing_member_id, peer_at_address) {
            let problem = format!(
                "already used by coordinator {id}; if this machine replaces it, first run `yard \
                 cluster remove {id}`, and otherwise pass another --address"
            );
            return Err(Refusal::invalid("address", &problem));
        }
        // Sign once with a placeholder id, so that an invalid signing request does not consume the
        // token.
        let host_names: Vec<String> = crate::data_dir::host_of(&address).into_iter().collect();
        self.issue_certificate(
            &request.csr_der,
            Principal::Member(MemberId(u64::MAX)),
            &host_names,
        )?;
        let PresentedToken { id: token, secret_sha256 } = presented_token;
        let level_max = FeatureLevel(request.feature_level_max);
        let join =
            AccessCommand::JoinMember { token, secret_sha256, key_sha256, address, level_max };
        let join = Command::Access(join);
        let outcome = self.write(Actor::TokenBearer, &request.request_id, join).await?;
        let Reply::CoordinatorJoined(member) = outcome.reply else {
            tracing::error!(reply = ?outcome.reply, "unexpected reply to a coordinator join");
            return Err(Refusal::without_error_code(
                Code::Internal,
                "internal error: the reply to the join has no coordinator id",
            ));
        };
        let (_, state) = self.raft.state();
        // A deduplicated reply may predate the coordinator's removal or the token's expiry, so
        // check again.
        if state.coordinator_joined_with(token, &secret_sha256, &key_sha256) != Some(member) {
            return Err(invalid_token_error());
        }
        let issued_certificate =
            self.issue_certificate(&request.csr_der, Principal::Member(member), &host_names)?;
        tracing::info!(%member, "coordinator joined");
        let keys = self.authority()?.keys_pem();
        let keys = keys.iter().map(|key| Secret::from(key.to_string()));
        Ok(internal::JoinMemberResponse {
            member_id: member.0,
            cluster_id: convert::cluster_id_to_bytes(self.cluster),
            certificate: Some(self.member_certificate_response(issued_certificate)?),
            members: Some(self.member_addresses()),
            authority_key_pem: keys.collect(),
            incarnation: state.incarnation.0,
        })
    }

    /// Checks that a token is valid, or was already used with the same public key.
    async fn check_member_token(
        &self,
        presented_token: &PresentedToken,
        request_id: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<(), Refusal> {
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        if state
            .coordinator_joined_with(presented_token.id, &presented_token.secret_sha256, key_sha256)
            .is_some()
        {
            return Ok(());
        }
        check_token(&state, presented_token, request_id)
    }

    /// Issues a new certificate to an existing coordinator.
    pub(crate) fn renew_member_certificate(
        &self,
        member: MemberId,
        csr: &[u8],
    ) -> Result<internal::MemberCertificate, Refusal> {
        let member_address = self.address_of(member).ok_or_else(|| {
            Refusal::unavailable(format!(
                "coordinator {member} is not known to this coordinator yet"
            ))
        })?;
        let host_names =
            crate::data_dir::host_of(&member_address.address).into_iter().collect::<Vec<_>>();
        let issued_certificate =
            self.issue_certificate(csr, Principal::Member(member), &host_names)?;
        self.member_certificate_response(issued_certificate)
    }

    fn member_certificate_response(
        &self,
        issued_certificate: IssuedCertificate,
    ) -> Result<internal::MemberCertificate, Refusal> {
        let expires_wall_ms = issued_certificate.info.not_after_wall_ms;
        // An agent's response has the same contents, with all trust roots in one list. Split that
        // list, whose order is: coordinators, nodes, users.
        let certificate = self.agent_certificate_response(issued_certificate)?;
        let mut trust_roots = certificate.trust_der.into_iter().map(|der| vec![der]);
        let mut next_root = || trust_roots.next().unwrap_or_default();
        Ok(internal::MemberCertificate {
            chain_der: certificate.chain_der,
            member_trust_der: next_root(),
            node_trust_der: next_root(),
            user_trust_der: next_root(),
            expires_wall_ms,
        })
    }
}

//! Issues certificates and tokens, on coordinators that hold the certificate authority's keys.
//!
//! **Invariants.** The names in a certificate come from the state, never from a request. A request
//! is validated before its token is consumed, so that an invalid request does not waste the token.

use super::refusal::Refusal;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{RequestId, TokenId};
use yard_common::limits::TOKEN_LIFETIME_MS_MAX;
use yard_core::command::{AccessCommand, Actor, Command, TokenScope};
use yard_core::state::State;
use yard_proto::v1::Secret;
use yard_proto::{convert, internal, v1};
use yard_runtime::digest::Sha256;
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFETIME_MS, IssuedCertificate, Principal, TokenKind, TokenSecret,
    csr_key_sha256,
};

/// A token that a caller presented: its id, and the hash of its secret.
pub(crate) struct PresentedToken {
    pub(crate) id: TokenId,
    pub(crate) secret_sha256: [u8; 32],
}

/// A newly created token.
pub(crate) struct NewToken {
    pub(crate) text: Secret,
    pub(crate) id: TokenId,
    pub(crate) expires_wall_ms: u64,
}

impl Api {
    pub(crate) fn authority(&self) -> Result<&Authority, Refusal> {
        self.authority.as_ref().ok_or_else(|| {
            Refusal::unavailable(
                "this coordinator does not have the certificate authority's keys; ask \
                 another coordinator",
            )
        })
    }

    /// Issues a certificate. `server_names` are the host names and addresses at which the
    /// certificate's subject accepts connections.
    pub(crate) fn issue_certificate(
        &self,
        csr: &[u8],
        principal: Principal,
        server_names: &[String],
    ) -> Result<IssuedCertificate, Refusal> {
        self.issue_certificate_at(csr, principal, server_names, self.env.wall_ms())
    }

    /// Issues a certificate that is dated `issued_wall_ms`, in milliseconds since the Unix epoch.
    pub(crate) fn issue_certificate_at(
        &self,
        csr: &[u8],
        principal: Principal,
        server_names: &[String],
        issued_wall_ms: u64,
    ) -> Result<IssuedCertificate, Refusal> {
        let authority = self.authority()?;
        Ok(authority.issue(
            csr,
            principal,
            server_names,
            issued_wall_ms,
            CERTIFICATE_LIFETIME_MS,
        )?)
    }

    /// The cluster's CA certificates, DER-encoded.
    fn trust_roots_der(&self) -> Result<Vec<bytes::Bytes>, Refusal> {
        let certificates = self.authority()?.trust().certificates();
        Ok(certificates.iter().map(|der| bytes::Bytes::copy_from_slice(der)).collect())
    }

    /// Builds the response that delivers a certificate to an agent.
    pub(crate) fn agent_certificate_response(
        &self,
        issued_certificate: IssuedCertificate,
    ) -> Result<internal::AgentCertificate, Refusal> {
        let subject = &issued_certificate.info;
        Ok(internal::AgentCertificate {
            chain_der: vec![issued_certificate.certificate.into()],
            trust_der: self.trust_roots_der()?,
            expires_wall_ms: subject.not_after_wall_ms,
        })
    }

    /// Builds the response that delivers a certificate to a user.
    pub(crate) fn user_certificate_response(
        &self,
        issued_certificate: IssuedCertificate,
        name: String,
    ) -> Result<v1::CertificateResponse, Refusal> {
        let subject = &issued_certificate.info;
        Ok(v1::CertificateResponse {
            chain_der: vec![issued_certificate.certificate.into()],
            trust_der: self.trust_roots_der()?,
            expires_wall_ms: subject.not_after_wall_ms,
            principal: subject.principal.uri(self.cluster),
            name,
            cluster_id: convert::cluster_id_to_bytes(self.cluster),
        })
    }

    /// Creates a token, and commits its hash. A lifetime of 0 selects the maximum.
    pub(crate) async fn mint_token(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        (kind, scope): (TokenKind, TokenScope),
        lifetime_ms: u64,
    ) -> Result<NewToken, Refusal> {
        let lifetime_ms = if lifetime_ms == 0 { TOKEN_LIFETIME_MS_MAX } else { lifetime_ms };
        // The token is derived from the request, so that a retry gets the same one. `State::apply`
        // would reject a different token under the same request id.
        let user = caller.user()?;
        let parsed_request_id = convert::request_id_from_bytes(request_id)?;
        let mut derivation_input =
            format!("{user}.{}.{lifetime_ms}.", parsed_request_id.to_u128()).into_bytes();
        // CBOR with numbered fields is stable across releases.
        minicbor::encode(scope, &mut derivation_input).expect("writing to memory does not fail");
        let token = self.authority()?.derive_token(kind, &derivation_input);
        let command = AccessCommand::AddToken {
            token: token.id,
            secret_sha256: token.secret.sha256(),
            scope,
            lifetime_ms,
        };
        self.write_as_user(caller, request_id, Command::Access(command)).await?;
        let text = Secret::from(token.reveal().to_string());
        // Read the expiry time from the state, since a retry does not restart the token's lifetime.
        // A token that is no longer in the state, as after its use, is reported as expiring now.
        let (_, state) = self.raft.state();
        let expires_at_ms =
            state.tokens.get(&token.id).map_or(state.now_ms(), |token| token.expires_at_ms);
        let remaining_ms = expires_at_ms.saturating_sub(state.now_ms());
        let expires_wall_ms = self.env.wall_ms().saturating_add(remaining_ms);
        Ok(NewToken { text, id: token.id, expires_wall_ms })
    }
}

/// Checks that a token is valid, before anything is signed or written to the log for an
/// unauthenticated caller. A retry of an applied request passes, although its token is already
/// consumed.
pub(crate) fn check_token(
    fresh_state: &State,
    presented_token: &PresentedToken,
    request_id: &[u8],
) -> Result<(), Refusal> {
    let parsed_request_id = convert::request_id_from_bytes(request_id)?;
    let stored_token = fresh_state.tokens.get(&presented_token.id);
    let is_valid =
        stored_token.is_some_and(|token| token.matches_secret(&presented_token.secret_sha256));
    let is_retry = || fresh_state.dedup.get(Actor::TokenBearer, parsed_request_id).is_some();
    if is_valid || is_retry() { Ok(()) } else { Err(invalid_token_error()) }
}

/// Binds the request id of a token-authenticated call to the public key in its certificate signing
/// request (CSR).
///
/// A retry gets the original reply, and with it a certificate for the key in the retry's CSR. With
/// this binding, a retry with another key is a new request, which fails because the token is
/// consumed.
pub(crate) fn key_bound_request_id(
    request_id: &bytes::Bytes,
    csr: &[u8],
) -> Result<bytes::Bytes, Refusal> {
    let parsed_request_id = convert::request_id_from_bytes(request_id)?;
    let mut hash = Sha256::default();
    hash.update(&csr_key_sha256(csr)?);
    hash.update(&parsed_request_id.to_u128().to_be_bytes());
    let hash = hash.finish();
    let bytes = std::array::from_fn(|index| hash[index]);
    Ok(convert::request_id_to_bytes(RequestId::from_u128(u128::from_be_bytes(bytes))))
}

/// The same error for every invalid token, so that the cause is not revealed.
pub(crate) fn invalid_token_error() -> Refusal {
    let message = "the token is not valid";
    Refusal::new(Code::Unauthenticated, ErrorCode::BadToken, message)
}

/// Parses a token that a caller presented.
pub(crate) fn parse_token(
    token_id: &[u8],
    secret: Option<&Secret>,
) -> Result<PresentedToken, Refusal> {
    let parsed_id = convert::token_id_from_bytes(token_id).map_err(|_| invalid_token_error())?;
    let secret = secret
        .and_then(|secret| TokenSecret::from_text(&secret.text))
        .ok_or_else(invalid_token_error)?;
    Ok(PresentedToken { id: parsed_id, secret_sha256: secret.sha256() })
}

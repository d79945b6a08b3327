//! Session tokens. The portal redeems one for a short-lived certificate of the user.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::format_duration;
use yard_common::id::PrincipalId;
use yard_common::limits::SESSION_LIFETIME_RANGE_MS;
use yard_core::command::TokenScope;
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::identity::TokenKind;

/// How long a session token can be redeemed.
const TOKEN_LIFETIME_MS: u64 = 300_000;

impl Api {
    /// Creates a session token for the caller.
    pub(super) async fn create_own_session_token(
        &self,
        caller: &ApiCaller,
        request: v1::CreateSessionTokenRequest,
    ) -> Result<v1::SessionToken, Refusal> {
        // Refuse a non-renewable certificate, since the session would stay valid after that
        // certificate has expired or been revoked.
        if !caller.certificate()?.is_renewable() {
            let message = "a credential or a single sign-on login cannot create a session; sign in \
                           on the portal's own page";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let session_lifetime_ms = request.life_ms;
        self.mint_session_token(caller, &request.request_id, caller.user()?, session_lifetime_ms)
            .await
    }

    /// Creates a token that can be redeemed for a certificate of `user` that is valid for
    /// `session_lifetime_ms`.
    pub(super) async fn mint_session_token(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        user: PrincipalId,
        session_lifetime_ms: u64,
    ) -> Result<v1::SessionToken, Refusal> {
        if !SESSION_LIFETIME_RANGE_MS.contains(&session_lifetime_ms) {
            let lifetime = format_duration(session_lifetime_ms);
            let problem = format!("{lifetime} is not between one minute and 30 days");
            return Err(Refusal::invalid("life_ms", &problem));
        }
        let kind_and_scope =
            (TokenKind::Login, TokenScope::Session { user, lifetime_ms: session_lifetime_ms });
        let token = self.mint_token(caller, request_id, kind_and_scope, TOKEN_LIFETIME_MS).await?;
        let (_, state) = self.raft.state();
        Ok(v1::SessionToken {
            token: Some(token.text),
            expires_wall_ms: token.expires_wall_ms,
            portal_url: portal_url(&state),
            warnings: Vec::new(),
        })
    }
}

/// The URL of the portal that was last connected, or an empty string if there was none. A portal's
/// `account_or_url` is always a URL: only providers have accounts.
pub(super) fn portal_url(state: &State) -> String {
    state
        .portal()
        .and_then(|(_, portal)| portal.account_or_url.as_deref())
        .unwrap_or_default()
        .into()
}

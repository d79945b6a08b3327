//! Session tokens, which are redeemed for a short-lived certificate.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::format_duration;
use yard_common::id::PrincipalId;
use yard_common::limits::SESSION_LIFE_MS;
use yard_core::command::Scope;
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::identity::TokenKind;

/// How long a session token can be redeemed.
const TOKEN_LIFE_MS: u64 = 300_000;

impl Api {
    pub(super) async fn own_session(
        &self,
        who: &ApiCaller,
        request: v1::CreateSessionTokenRequest,
    ) -> Result<v1::SessionToken, Refusal> {
        // The session would outlive the expiry and the revocation of the credential.
        if !who.peer()?.is_renewable() {
            let message = "a credential or a single sign-on login cannot create a session; sign in \
                           on the portal's own page";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        self.session_token(who, &request.request_id, who.user()?, request.life_ms).await
    }

    pub(super) async fn session_token(
        &self,
        who: &ApiCaller,
        request_id: &[u8],
        user: PrincipalId,
        life_ms: u64,
    ) -> Result<v1::SessionToken, Refusal> {
        if !SESSION_LIFE_MS.contains(&life_ms) {
            let lifetime = format_duration(life_ms);
            let problem = format!("{lifetime} is not between one minute and 30 days");
            return Err(Refusal::invalid("life_ms", &problem));
        }
        let what = (TokenKind::Login, Scope::Session { user, life_ms });
        let minted = self.mint(who, request_id, what, TOKEN_LIFE_MS).await?;
        Ok(v1::SessionToken {
            token: Some(minted.text),
            expires_wall_ms: minted.expires_wall_ms,
            portal_url: portal_url(&self.raft.state().1),
            warnings: Vec::new(),
        })
    }
}

/// The address of the portal that was last connected; empty: none.
pub(super) fn portal_url(state: &State) -> String {
    state.portal().and_then(|(_, portal)| portal.account.as_deref()).unwrap_or_default().into()
}

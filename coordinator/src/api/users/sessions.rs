//! Session tokens, which are redeemed for a short-lived certificate, and single sign-on.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{PrincipalId, RequestId};
use yard_common::limits::SESSION_LIFE_MS;
use yard_core::command::{Command, Reply, Scope};
use yard_core::portal::{PortalCommand, RoleSource, SignIn};
use yard_proto::{convert, v1};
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

    pub(super) async fn sign_in_user(
        &self,
        who: &ApiCaller,
        request: v1::SignInRequest,
    ) -> Result<v1::SessionToken, Refusal> {
        let grants = yard_convert::grants(&self.view(who, None).await?.state, &request.grants)?;
        let (subject, name, unix) =
            (request.subject, request.user, super::unix(request.unix_login));
        let command =
            Command::Portal(PortalCommand::SignIn(SignIn { subject, name, unix, grants }));
        let Reply::Login(user) = self.change(who, &request.request_id, command).await?.reply else {
            return Err(Refusal::plain(Code::Internal, "the reply to the sign-in has no user id"));
        };
        // The second command needs its own id, which a retry must repeat.
        let second = RequestId::from_u128(!convert::request_id(&request.request_id)?.to_u128());
        self.session_token(who, &convert::request_id_bytes(second), user, request.life_ms).await
    }

    pub(super) async fn link_user(
        &self,
        who: &ApiCaller,
        request: v1::SetSsoRequest,
    ) -> Result<v1::Changed, Refusal> {
        let user = self.user_to_admit(who, &request.user).await?;
        let roles = match request.sso() {
            v1::Sso::Unspecified => None,
            v1::Sso::Groups => Some(RoleSource::Groups),
            v1::Sso::Local => Some(RoleSource::Local),
        };
        self.changed(who, &request.request_id, Command::Portal(PortalCommand::SetSso(user, roles)))
            .await
    }

    async fn session_token(
        &self,
        who: &ApiCaller,
        request_id: &[u8],
        user: PrincipalId,
        life_ms: u64,
    ) -> Result<v1::SessionToken, Refusal> {
        if !SESSION_LIFE_MS.contains(&life_ms) {
            let problem = format!("{life_ms} ms is not between one minute and 30 days");
            return Err(Refusal::invalid("life_ms", &problem));
        }
        let what = (TokenKind::Login, Scope::Session { user, life_ms });
        let minted = self.mint(who, request_id, what, TOKEN_LIFE_MS).await?;
        let (_, state) = self.raft.state();
        let url = state.portal().and_then(|(_, portal)| portal.account.as_deref());
        Ok(v1::SessionToken {
            token: Some(minted.text),
            expires_wall_ms: minted.expires_wall_ms,
            portal_url: url.unwrap_or_default().into(),
        })
    }
}

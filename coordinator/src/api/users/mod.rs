//! The gRPC service for users, their login tokens and their certificates.

mod sessions;
mod sso;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::certificates::{
    PresentedToken, check_token, key_bound_request_id, parse_token,
};
use crate::api::shared::read::collect_page;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::format_duration;
use yard_common::id::{LogIndex, PrincipalId};
use yard_core::command::{AccessCommand, Actor, Command, Object, Reply, Role, TokenScope};
use yard_proto::convert::page;
use yard_proto::v1::user_service_server::UserService;
use yard_proto::{convert, v1};
use yard_runtime::identity::{CREDENTIAL_LIFETIME_RANGE_MS, Principal, TokenKind};

// The brackets list the service's stream types: it has none.
serve!(UserService [] {
    who_am_i: v1::WhoAmIRequest => v1::WhoAmIResponse = who_am_i;
    list: v1::ListUsersRequest => v1::ListUsersResponse = list_users;
    get: v1::GetUserRequest => v1::GetUserResponse = get_user;
    add: v1::AddUserRequest => v1::Changed = add_user;
    set: v1::SetUserRequest => v1::Changed = set_user;
    disable: v1::DisableUserRequest => v1::Changed = disable_user;
    create_login_token: v1::CreateLoginTokenRequest => v1::CreateLoginTokenResponse =
        issue_login_token;
    create_credential: v1::CreateCredentialRequest => v1::CertificateResponse = issue_credential;
    drop_token: v1::DropTokenRequest => v1::Changed = drop_token;
    login: v1::LoginRequest => v1::CertificateResponse = log_in;
    renew_certificate: v1::RenewCertificateRequest => v1::CertificateResponse =
        renew_user_certificate;
    revoke: v1::RevokeRequest => v1::Changed = revoke;
    create_session_token: v1::CreateSessionTokenRequest => v1::SessionToken =
        create_own_session_token;
    // `sign_in` is the portal's call for single sign-on, whereas `login` above redeems a token.
    sign_in: v1::SignInRequest => v1::SessionToken = sign_in_user;
    set_sso: v1::SetSsoRequest => v1::Changed = set_user_sso;
    link_sso: v1::LinkSsoRequest => v1::LinkSsoResponse = link_user;
});

/// Converts the Unix login of a request, in which an empty string means none.
fn optional_unix_login(login: String) -> Option<String> {
    (!login.is_empty()).then_some(login)
}

impl Api {
    async fn who_am_i(
        &self,
        caller: &ApiCaller,
        _: v1::WhoAmIRequest,
    ) -> Result<v1::WhoAmIResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let user = view.state.principals.get(view.user);
        Ok(v1::WhoAmIResponse {
            user: user.map(|user| yard_convert::user_to_proto(&view.state, view.user, user)),
            cluster_id: convert::cluster_id_to_bytes(self.cluster),
            certificate_expires_wall_ms: caller.certificate()?.not_after_wall_ms,
        })
    }

    async fn list_users(
        &self,
        caller: &ApiCaller,
        request: v1::ListUsersRequest,
    ) -> Result<v1::ListUsersResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let users =
            view.state.principals.iter().filter(|(id, _)| !view.state.services.contains(id));
        let remaining_users =
            users.filter(|(id, _)| after_id.is_none_or(|after_id| id.0 > after_id));
        let rows = remaining_users
            .map(|(id, user)| (id, yard_convert::user_to_proto(&view.state, id, user)));
        let (users, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListUsersResponse { users, page: Some(view.page_info(next_key)) })
    }

    async fn get_user(
        &self,
        caller: &ApiCaller,
        request: v1::GetUserRequest,
    ) -> Result<v1::GetUserResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::user_id(&view.state, &request.user);
        let id = id.ok().filter(|id| !view.state.services.contains(id));
        let id = id.filter(|id| *id == view.user || view.has_cluster_role(Role::Operator));
        let id = id.ok_or_else(|| Refusal::not_found("user", &request.user))?;
        let user = view
            .state
            .principals
            .get(id)
            .map(|user| yard_convert::user_to_proto(&view.state, id, user));
        Ok(v1::GetUserResponse { user, applied_index: view.applied_index() })
    }

    async fn add_user(
        &self,
        caller: &ApiCaller,
        request: v1::AddUserRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let grants = yard_convert::grants_from_proto(&view.state, &request.grants)?;
        let command = AccessCommand::AddUser {
            name: request.user,
            unix_login: optional_unix_login(request.unix_login),
            grants,
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Access(command)).await
    }

    async fn set_user(
        &self,
        caller: &ApiCaller,
        request: v1::SetUserRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let user = yard_convert::user_id(&view.state, &request.user)?;
        let grants = yard_convert::grants_from_proto(&view.state, &request.grants)?;
        let command = AccessCommand::SetUser {
            user,
            unix_login: optional_unix_login(request.unix_login),
            grants,
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Access(command)).await
    }

    async fn disable_user(
        &self,
        caller: &ApiCaller,
        request: v1::DisableUserRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let user = yard_convert::user_id(&view.state, &request.user)?;
        let command = AccessCommand::DisableUser { user, is_disabled: request.disabled };
        self.write_and_acknowledge(caller, &request.request_id, Command::Access(command)).await
    }

    async fn issue_login_token(
        &self,
        caller: &ApiCaller,
        request: v1::CreateLoginTokenRequest,
    ) -> Result<v1::CreateLoginTokenResponse, Refusal> {
        let user = self.resolve_non_service_user(caller, &request.user).await?;
        let kind_and_scope = (TokenKind::Login, TokenScope::Login(user));
        let token =
            self.mint_token(caller, &request.request_id, kind_and_scope, request.life_ms).await?;
        Ok(v1::CreateLoginTokenResponse {
            token: Some(token.text),
            token_id: convert::token_id_to_bytes(token.id),
            expires_wall_ms: token.expires_wall_ms,
        })
    }

    async fn issue_credential(
        &self,
        caller: &ApiCaller,
        request: v1::CreateCredentialRequest,
    ) -> Result<v1::CertificateResponse, Refusal> {
        if !CREDENTIAL_LIFETIME_RANGE_MS.contains(&request.life_ms) {
            let lifetime = format_duration(request.life_ms);
            let problem = format!("{lifetime} is not between one minute and 365 days");
            return Err(Refusal::invalid("life_ms", &problem));
        }
        let id = self.resolve_non_service_user(caller, &request.user).await?;
        // Commit a login token that is never revealed. Applying that command authorizes the caller,
        // rejects a disabled user, and writes an audit record of who issued the credential.
        let kind_and_scope = (TokenKind::Login, TokenScope::Login(id));
        let token_lifetime_ms = 1;
        self.mint_token(caller, &request.request_id, kind_and_scope, token_lifetime_ms).await?;
        let (_, state) = self.raft.state();
        // Check the caller again: if the caller's certificate was revoked meanwhile, the new
        // credential would outlive that revocation.
        caller.reauthorize(self)?;
        let user = &state.principals[id];
        let authority = self.authority()?;
        let issued_wall_ms = state.certificate_issue_wall_ms(user);
        let certificate =
            authority.issue_non_renewable(&request.csr_der, id, issued_wall_ms, request.life_ms)?;
        self.user_certificate_response(certificate, user.name.to_string())
    }

    /// Resolves the user for whom a token or a credential is requested. Refuses a service.
    async fn resolve_non_service_user(
        &self,
        caller: &ApiCaller,
        name: &str,
    ) -> Result<PrincipalId, Refusal> {
        let view = self.view(caller, None).await?;
        let user = yard_convert::user_id(&view.state, name)?;
        if view.state.services.contains(&user) {
            let problem = format!("{name} is a service; use `yard service token {name}`");
            return Err(Refusal::invalid("user", &problem));
        }
        Ok(user)
    }

    async fn drop_token(
        &self,
        caller: &ApiCaller,
        request: v1::DropTokenRequest,
    ) -> Result<v1::Changed, Refusal> {
        let token = convert::token_id_from_bytes(&request.token_id)?;
        let command = AccessCommand::DropToken(token);
        self.write_and_acknowledge(caller, &request.request_id, Command::Access(command)).await
    }

    /// Redeems a login token for a renewable certificate, or a session token for a short-lived one.
    /// The caller has no certificate yet.
    async fn log_in(
        &self,
        _: &ApiCaller,
        request: v1::LoginRequest,
    ) -> Result<v1::CertificateResponse, Refusal> {
        let presented_token = parse_token(&request.token_id, request.token_secret.as_ref())?;
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        // Bind the request id to the public key in the CSR, so that a retry with another key counts
        // as a new request, and cannot use the consumed token.
        let request_id = key_bound_request_id(&request.request_id, &request.csr_der)?;
        check_token(&state, &presented_token, &request_id)?;
        let PresentedToken { id: token, secret_sha256 } = presented_token;
        // Sign the CSR and discard the certificate, so that an invalid CSR fails before it consumes
        // the token.
        let placeholder_user = Principal::User(PrincipalId(u32::MAX));
        self.issue_certificate(&request.csr_der, placeholder_user, &[])?;
        let redeem_command = Command::Access(AccessCommand::RedeemLogin { token, secret_sha256 });
        let outcome = self.write(Actor::TokenBearer, &request_id, redeem_command).await?;
        match outcome.reply {
            Reply::LoggedIn(user) => {
                let session_lifetime_ms = None;
                self.issue_user_certificate(user, &request.csr_der, session_lifetime_ms)
            }
            Reply::SessionRedeemed { user, lifetime_ms } => {
                self.issue_user_certificate(user, &request.csr_der, Some(lifetime_ms))
            }
            other => {
                tracing::error!(?other, "unexpected reply to a login");
                Err(Refusal::without_error_code(
                    Code::Internal,
                    "internal error: the reply to the login has no user id",
                ))
            }
        }
    }

    async fn renew_user_certificate(
        &self,
        caller: &ApiCaller,
        request: v1::RenewCertificateRequest,
    ) -> Result<v1::CertificateResponse, Refusal> {
        if !caller.certificate()?.is_renewable() {
            let message = "a credential cannot be renewed; an admin creates a new one with `yard \
                           user credential`";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        // Catch up first: a lagging coordinator may not know that the old certificate is revoked.
        // The new one would be dated after the revocation, and so be valid.
        let no_min_index = LogIndex(0);
        self.fresh_state(no_min_index).await?;
        caller.reauthorize(self)?;
        let session_lifetime_ms = None;
        self.issue_user_certificate(caller.user()?, &request.csr_der, session_lifetime_ms)
    }

    /// Issues a user's certificate: a renewable one, or a non-renewable one if
    /// `session_lifetime_ms` is set.
    fn issue_user_certificate(
        &self,
        id: PrincipalId,
        csr: &[u8],
        session_lifetime_ms: Option<u64>,
    ) -> Result<v1::CertificateResponse, Refusal> {
        let (_, state) = self.raft.state();
        let user = state.principals.get(id).filter(|user| !user.is_disabled);
        let user = user.ok_or_else(|| {
            let user_name = state.name_of(Object::User(id));
            let message = format!("{user_name} is disabled or revoked");
            Refusal::new(Code::PermissionDenied, ErrorCode::Revoked, message)
        })?;
        let issued_wall_ms = state.certificate_issue_wall_ms(user);
        let certificate = match session_lifetime_ms {
            None => self.issue_certificate_at(csr, Principal::User(id), &[], issued_wall_ms)?,
            Some(lifetime_ms) => {
                self.authority()?.issue_non_renewable(csr, id, issued_wall_ms, lifetime_ms)?
            }
        };
        self.user_certificate_response(certificate, user.name.to_string())
    }

    async fn revoke(
        &self,
        caller: &ApiCaller,
        request: v1::RevokeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let command = if request.user.is_empty() {
            AccessCommand::RevokeCertificate {
                serial: request.serial.to_vec(),
                reason: request.reason,
                expires_wall_ms: request.expires_wall_ms,
            }
        } else if request.serial.is_empty() {
            let view = self.view(caller, None).await?;
            AccessCommand::RevokeUser(yard_convert::user_id(&view.state, &request.user)?)
        } else {
            return Err(Refusal::invalid("user", "name either a user or a serial number"));
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Access(command)).await
    }
}

//! Single sign-on: sign-ins through the portal, and links between users and accounts of the
//! identity provider.
//!
//! The state identifies such an account by its *SSO subject*: the OIDC issuer and `sub` claim,
//! separated by a space. A user's *role source* says whether their roles come from the identity
//! provider's groups, or are set in the cluster.

use super::sessions::portal_url;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use bytes::Bytes;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::RequestId;
use yard_core::command::{Command, Reply, TokenScope};
use yard_core::portal::{LinkToken, PortalCommand, RoleSource, SignIn};
use yard_core::state::State;
use yard_proto::{convert, v1};
use yard_runtime::identity::{Token, TokenKind};

/// Unix accounts that an OIDC claim cannot select: those of the `yard` daemons and of the system,
/// and the administrator accounts of cloud images. A cluster admin can still assign any of them
/// except `root` to a user.
const RESERVED_ACCOUNTS: &str = "root yard yard-portal yard-provider adm backup bin daemon \
    nobody operator sshd sync sys syslog www-data admin azureuser centos cloud-user debian \
    ec2-user rocky ubuntu";

impl Api {
    pub(super) async fn sign_in_user(
        &self,
        caller: &ApiCaller,
        request: v1::SignInRequest,
    ) -> Result<v1::SessionToken, Refusal> {
        let state = self.view(caller, None).await?.state;
        let (sign_in, warnings) = sanitize_sign_in(&state, &request)?;
        let command = Command::Portal(PortalCommand::SignIn(sign_in));
        let outcome = self.write_as_user(caller, &request.request_id, command).await;
        let Reply::LoggedIn(user) = outcome.map_err(|refusal| refusal.with_notes(&warnings))?.reply
        else {
            return Err(Refusal::without_error_code(
                Code::Internal,
                "the reply to the sign-in has no user id",
            ));
        };
        let request_id = derived_request_id(&request.request_id)?;
        let session_lifetime_ms = request.life_ms;
        let token = self.mint_session_token(caller, &request_id, user, session_lifetime_ms).await?;
        Ok(v1::SessionToken { warnings, ..token })
    }

    /// Changes the source of a linked user's roles, or unlinks the user.
    pub(super) async fn set_user_sso(
        &self,
        caller: &ApiCaller,
        request: v1::SetSsoRequest,
    ) -> Result<v1::Changed, Refusal> {
        let user = self.resolve_non_service_user(caller, &request.user).await?;
        let role_source = role_source_from_proto(request.sso());
        let is_linked = || {
            let (_, state) = self.raft.state();
            state.principals[user].sso_subject().is_some()
        };
        if role_source.is_some() && !is_linked() {
            let name = &request.user;
            let message = format!(
                "cannot link {name} by name, which users of the identity provider may be able to \
                 choose; run `yard user sso {name}`, or call LinkSso"
            );
            return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
        }
        let command = Command::Portal(PortalCommand::SetSso(user, role_source));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    /// Links a user to the account that the request names.
    ///
    /// A request without an account updates the user's role source, if they already have one. The
    /// response then has the existing link, or else a token with which the user links an account at
    /// sign-in.
    pub(super) async fn link_user(
        &self,
        caller: &ApiCaller,
        request: v1::LinkSsoRequest,
    ) -> Result<v1::LinkSsoResponse, Refusal> {
        let id = self.resolve_non_service_user(caller, &request.user).await?;
        let role_source = role_source_from_proto(request.sso())
            .ok_or_else(|| Refusal::invalid("sso", "choose SSO_GROUPS or SSO_LOCAL"))?;
        let (_, state) = self.raft.state();
        let response = v1::LinkSsoResponse {
            portal_url: portal_url(&state),
            portal_issuer: state.sso_issuer().unwrap_or_default().into(),
            ..Default::default()
        };
        if !request.subject.is_empty() || !request.issuer.is_empty() {
            let sso_subject = requested_sso_subject(&state, &request)?;
            let link = PortalCommand::LinkSubject(id, sso_subject.clone(), role_source);
            self.write_as_user(caller, &request.request_id, Command::Portal(link)).await?;
            return Ok(v1::LinkSsoResponse { sso_subject, ..response });
        }
        let user = &state.principals[id];
        if user.sso.is_some() {
            let command = Command::Portal(PortalCommand::SetSso(id, Some(role_source)));
            self.write_as_user(caller, &derived_request_id(&request.request_id)?, command).await?;
        }
        if let Some(subject) = user.sso_subject().filter(|_| !state.has_other_issuer(user)) {
            return Ok(v1::LinkSsoResponse { sso_subject: subject.into(), ..response });
        }
        let kind_and_scope = (TokenKind::Sso, TokenScope::SsoLink { user: id, role_source });
        let token_lifetime_ms = request.life_ms;
        let token =
            self.mint_token(caller, &request.request_id, kind_and_scope, token_lifetime_ms).await?;
        let expires_wall_ms = token.expires_wall_ms;
        Ok(v1::LinkSsoResponse { token: Some(token.text), expires_wall_ms, ..response })
    }
}

/// A second request id, for a call that commits two commands. It is derived from the call's own id,
/// so that a retry uses the same one.
fn derived_request_id(request_id: &[u8]) -> Result<Bytes, Refusal> {
    let call_id = convert::request_id_from_bytes(request_id)?;
    Ok(convert::request_id_to_bytes(RequestId::from_u128(!call_id.to_u128())))
}

/// Converts `v1::Sso`, the API's name for the source of a user's roles.
fn role_source_from_proto(sso: v1::Sso) -> Option<RoleSource> {
    match sso {
        v1::Sso::Unspecified => None,
        v1::Sso::Groups => Some(RoleSource::Groups),
        v1::Sso::Local => Some(RoleSource::Local),
    }
}

/// The SSO subject of the account that a request names, in the form in which the portal sends it.
fn requested_sso_subject(state: &State, request: &v1::LinkSsoRequest) -> Result<String, Refusal> {
    let subject = request.subject.trim();
    if subject.is_empty() || subject.contains(char::is_control) {
        let problem = format!("{:?} is not valid; give the account's `sub` claim", request.subject);
        return Err(Refusal::invalid("subject", &problem));
    }
    let requested_issuer = Some(request.issuer.trim()).filter(|issuer| !issuer.is_empty());
    let issuer = requested_issuer.or(state.sso_issuer()).ok_or_else(|| {
        let problem =
            "no connected portal reports one; start a portal with [oidc], or pass --issuer URL";
        Refusal::invalid("issuer", problem)
    })?;
    let is_url = issuer.starts_with("https://") || issuer.starts_with("http://");
    if !is_url || issuer.contains(char::is_whitespace) {
        let problem = format!("{issuer:?} is not a URL; copy oidc.issuer from portal.toml");
        return Err(Refusal::invalid("issuer", &problem));
    }
    Ok(format!("{issuer} {subject}"))
}

/// Builds the sign-in command, and the warnings for the user. The command omits grants for unknown
/// workspaces, and a Unix account that is reserved or taken. If the sign-in would create a user,
/// such a Unix account is an error instead.
fn sanitize_sign_in(
    state: &State,
    request: &v1::SignInRequest,
) -> Result<(SignIn, Vec<String>), Refusal> {
    // One mistyped workspace in the portal's configuration must not cost a user their other roles.
    let (valid_grants, invalid_grants): (Vec<v1::Grant>, Vec<v1::Grant>) =
        request.grants.iter().cloned().partition(|grant| {
            grant.workspace.is_empty() || state.workspaces.find(&grant.workspace).is_some()
        });
    let warning_for = |grant: &v1::Grant| {
        let name = &grant.workspace;
        format!("oidc.groups gives you a role in workspace {name:?}, which does not exist")
    };
    let mut warnings: Vec<String> = invalid_grants.iter().map(warning_for).collect();
    let mut sign_in = SignIn {
        subject: request.subject.clone(),
        name: request.user.clone(),
        unix_login: super::optional_unix_login(request.unix_login.clone()),
        grants: yard_convert::grants_from_proto(state, &valid_grants)?,
        link_token: request.link_token.as_ref().map(parse_link_token).transpose()?,
    };
    let Some(problem) =
        sign_in.unix_login.as_deref().and_then(|login| unix_account_problem(state, login))
    else {
        return Ok((sign_in, warnings));
    };
    sign_in.unix_login = None;
    let user = state.user_of_subject(&sign_in.subject).map(|id| &state.principals[id]);
    match user {
        None if sign_in.link_token.is_none() && state.principals.find(&sign_in.name).is_none() => {
            let fix = "an admin can create your user with `yard user add`, and link it with `yard \
                       user sso`";
            return Err(Refusal::invalid("oidc.unix_claim", &format!("{problem}; {fix}")));
        }
        Some(user) if user.unix_login.is_none() => {
            let name = &user.name;
            warnings.push(format!("{problem}; an admin runs `yard user set {name} --unix LOGIN`"));
        }
        // The remaining cases need no warning:
        // - a user's existing Unix account is not replaced anyway;
        // - a user that is only now being linked is warned at the next sign-in;
        // - `State::apply` rejects a name that is taken.
        Some(_) | None => {}
    }
    Ok((sign_in, warnings))
}

/// The reason why a claim cannot select this Unix account, if any. The comparison ignores case, as
/// directory services do.
fn unix_account_problem(state: &State, login: &str) -> Option<String> {
    let is_same = |other: &str| other.eq_ignore_ascii_case(login);
    if RESERVED_ACCOUNTS.split(' ').any(is_same) {
        return Some(format!("the Unix account {login} is reserved"));
    }
    let is_taken =
        state.principals.iter().any(|(_, user)| user.unix_login.as_deref().is_some_and(is_same));
    is_taken.then(|| format!("the Unix account {login} belongs to another user"))
}

fn parse_link_token(token_text: &v1::Secret) -> Result<LinkToken, Refusal> {
    let token = Token::parse_for(TokenKind::Sso, &token_text.text)
        .map_err(|error| Refusal::invalid("link_token", &error.to_string()))?;
    Ok(LinkToken { id: token.id, secret_sha256: token.secret.sha256() })
}

//! Users and their roles, tokens, and revoked certificates.
//!
//! At least one enabled user is always a cluster admin: otherwise the role could never be granted
//! again. Every invalid token gets the same rejection, whatever is wrong with it.
//!
//! Revocations have no `Object` variant of their own: events and rejections name them as
//! `Object::ConfigEntry`.

use super::Context;
use super::validation::{
    check_capacity, check_duration_range, check_legacy_name, check_max_bytes, check_range,
};
use crate::command::{AccessCommand, Actor, Object, Rejection, Reply, Role, RoleGrant, TokenScope};
use crate::detail;
use crate::feature;
use crate::limits;
use crate::state::{Principal, QuotaUsageKey, Revocation, SecretName, State, Timer, Token};
use yard_common::id::{FeatureLevel, JobId, PrincipalId, TokenId, WorkspaceId};
use yard_common::image::registry_host;
use yard_common::name::is_user_name;

/// The maximum length of a Unix login below the feature level `NODE_FAULTS`. It is that of
/// `useradd`.
const LEGACY_LOGIN_BYTES_MAX: usize = 32;
/// The reason shown for jobs that are put on hold because their owner was disabled. This text is
/// part of the state's hash, so it must never change.
const HOLD_REASON_OWNER_DISABLED: &str = "its owner was disabled";
/// The reason shown for jobs that are put on hold because their owner may no longer submit to their
/// workspace. This text is part of the state's hash, so it must never change.
const HOLD_REASON_OWNER_WITHOUT_ROLE: &str =
    "its owner lost the role to run jobs in this workspace";

impl State {
    pub(super) fn apply_access_command(
        &mut self,
        context: &mut Context,
        command: &AccessCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            AccessCommand::AddUser { name, unix_login, grants } => {
                let level = self.feature_level;
                self.add_user(context, level, name, unix_login.as_deref(), grants)
            }
            AccessCommand::SetUser { user, unix_login, grants } => {
                self.check_roles_are_editable(*user, grants)?;
                self.set_user(context, *user, unix_login.as_deref(), grants)
            }
            AccessCommand::DisableUser { user, is_disabled } => {
                self.set_user_disabled(context, *user, *is_disabled)
            }
            AccessCommand::RevokeUser(user) => self.revoke_user(context, *user),
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms } => {
                self.add_token(context, *token, secret_sha256, *scope, *lifetime_ms)
            }
            AccessCommand::DropToken(token) => {
                self.remove_token(*token).ok_or(Rejection::NotFound(Object::Token(*token)))?;
                context.emit_changed(Object::Token(*token));
                Ok(Reply::Done)
            }
            AccessCommand::RedeemLogin { token, secret_sha256 } => {
                self.redeem_login(context, *token, secret_sha256)
            }
            AccessCommand::RevokeCertificate { serial, reason, expires_wall_ms } => {
                self.revoke_certificate(context, serial, reason, *expires_wall_ms)
            }
            AccessCommand::PutSecret { workspace, name, ciphertext, version } => {
                let key = SecretName { workspace: *workspace, name: name.as_str().into() };
                self.put_workspace_secret(context, key, ciphertext, *version)
            }
            AccessCommand::DropSecret { workspace, name } => {
                let key = SecretName { workspace: *workspace, name: name.as_str().into() };
                self.drop_workspace_secret(context, &key)
            }
            AccessCommand::PutRegistryLogin { host, ciphertext, version } => {
                if registry_host(host).as_ref() != Ok(host) {
                    return Err(Rejection::invalid("host", detail::invalid_registry_host()));
                }
                self.store_secret(context, SecretName::of_registry(host), ciphertext, *version)
            }
            AccessCommand::DropRegistryLogin(host) => {
                self.drop_secret(context, &SecretName::of_registry(host))
            }
            AccessCommand::PutPersonalSecret { name, ciphertext, version } => {
                self.put_personal_secret(context, name, ciphertext, *version)
            }
            AccessCommand::DropPersonalSecret(name) => {
                let key = SecretName::personal(context.require_user()?, name);
                self.drop_secret(context, &key)
            }
            AccessCommand::JoinMember { token, secret_sha256, key_sha256, address, level_max } => {
                let join_proof = (*token, secret_sha256, key_sha256);
                self.join_coordinator(context, join_proof, address, *level_max)
            }
        }
    }

    /// Adds a user. The name must be unused, and valid at the feature level `level`. Callers pass
    /// the cluster's level, except for the first admin of a new cluster.
    pub(super) fn add_user(
        &mut self,
        context: &mut Context,
        level: FeatureLevel,
        name: &str,
        unix_login: Option<&str>,
        grants: &[RoleGrant],
    ) -> Result<Reply, Rejection> {
        check_user_name(level, name)?;
        check_unix_login(level, unix_login)?;
        let grants = self.validated_grants(grants)?;
        let object = Object::User(self.add_principal(name, unix_login, grants)?);
        context.emit_changed(object);
        Ok(Reply::Created(object))
    }

    /// Adds a principal: the identity record of a user or a service.
    pub(super) fn add_principal(
        &mut self,
        name: &str,
        unix_login: Option<&str>,
        grants: Vec<RoleGrant>,
    ) -> Result<PrincipalId, Rejection> {
        if let Some(existing_id) = self.principals.find(name) {
            return Err(Rejection::AlreadyExists(Object::User(existing_id)));
        }
        check_capacity(detail::too_many_users, self.principals.len(), limits::PRINCIPALS_MAX)?;
        let principal = Principal {
            name: name.into(),
            unix_login: unix_login.map(Box::from),
            role_grants: grants,
            is_disabled: false,
            valid_from_wall_ms: None,
            sso: None,
        };
        Ok(self.principals.push(name, principal))
    }

    /// Replaces a user's Unix login and roles.
    pub(super) fn set_user(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        unix_login: Option<&str>,
        grants: &[RoleGrant],
    ) -> Result<Reply, Rejection> {
        let old_user = self.user(id)?;
        check_unix_login(self.feature_level, unix_login)?;
        let grants = self.validated_grants(grants)?;
        let new_user = Principal {
            unix_login: unix_login.map(Box::from),
            role_grants: grants,
            ..old_user.clone()
        };
        self.replace_user(context, id, new_user)
    }

    /// Disables a user, or enables them again.
    fn set_user_disabled(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        is_disabled: bool,
    ) -> Result<Reply, Rejection> {
        let old_user = self.user(id)?;
        // From the feature level `USER_QUOTAS` on, disabling or re-enabling a user revokes their
        // certificates. Enabling a user who is already enabled revokes nothing.
        let valid_from_wall_ms = if self.feature_level >= feature::replay::USER_QUOTAS
            && (is_disabled || old_user.is_disabled)
        {
            Some(next_certificate_cutoff_wall_ms(old_user, context.wall_ms))
        } else {
            old_user.valid_from_wall_ms
        };
        let new_user = Principal { is_disabled, valid_from_wall_ms, ..old_user.clone() };
        let reply = self.replace_user(context, id, new_user)?;
        if is_disabled {
            self.drop_tokens_of(context, id);
        }
        Ok(reply)
    }

    /// Revokes all certificates that a user currently has.
    fn revoke_user(&mut self, context: &mut Context, id: PrincipalId) -> Result<Reply, Rejection> {
        let old_user = self.user(id)?;
        if context.actor == Actor::User(id) {
            let problem = detail::revokes_self();
            return Err(Rejection::WrongState(Object::User(id), problem));
        }
        let valid_from_wall_ms = Some(next_certificate_cutoff_wall_ms(old_user, context.wall_ms));
        self.principals[id] = Principal { valid_from_wall_ms, ..old_user.clone() };
        self.drop_tokens_of(context, id);
        context.emit_changed(Object::User(id));
        Ok(Reply::Done)
    }

    /// Drops the tokens created by or for a user: a stolen key may have been used to create
    /// tokens that would still work after its revocation.
    fn drop_tokens_of(&mut self, context: &mut Context, id: PrincipalId) {
        self.drop_tokens(context, |token| {
            token.created_by == Actor::User(id)
                || token.scope == TokenScope::Login(id)
                || token.scope.is_session_of(id)
                || token.scope.is_sso_link_of(id)
        });
    }

    pub(super) fn user(&self, id: PrincipalId) -> Result<&Principal, Rejection> {
        self.principals.get(id).ok_or(Rejection::NotFound(Object::User(id)))
    }

    /// Replaces a user's record, unless the cluster would have no admin afterwards.
    pub(super) fn replace_user(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        new_user: Principal,
    ) -> Result<Reply, Rejection> {
        if self.services.contains(&id) {
            return Err(Rejection::WrongState(Object::Service(id), detail::not_a_user()));
        }
        let is_admin = |user: &Principal| user.has_role(Role::Admin, /* workspace */ None);
        let keeps_an_admin = is_admin(&new_user)
            || self.principals.iter().any(|(other_id, user)| other_id != id && is_admin(user));
        if !keeps_an_admin {
            let problem = detail::last_admin();
            return Err(Rejection::WrongState(Object::User(id), problem));
        }
        self.principals[id] = new_user;
        context.emit_changed(Object::User(id));
        // Below this feature level, a user's jobs were not put on hold.
        if self.feature_level >= feature::replay::RESTORE_AND_ACCESS {
            self.hold_unauthorized_jobs(context, id);
        }
        Ok(Reply::Done)
    }

    /// Puts a user's jobs on hold in the workspaces to which the user can no longer submit.
    /// Otherwise their next attempts would receive the workspace's current secrets.
    fn hold_unauthorized_jobs(&mut self, context: &mut Context, owner: PrincipalId) {
        let user = &self.principals[owner];
        // Skip the scan if the user may submit to every workspace, or has no unfinished jobs.
        if user.has_role(Role::User, /* workspace */ None)
            || self.quota_table.usage(QuotaUsageKey::Owner(owner)).job_count == 0
        {
            return;
        }
        let owned_jobs = self.jobs.iter().filter(|(_, job)| job.owner == owner);
        let job_ids: Vec<JobId> = owned_jobs.map(|(id, _)| id).collect();
        for id in job_ids {
            self.hold_if_unauthorized(context, id);
        }
    }

    /// Puts an unfinished job on hold if its owner can no longer submit to its workspace.
    pub(super) fn hold_if_unauthorized(&mut self, context: &mut Context, id: JobId) {
        let job = &self.jobs[id];
        let owner = &self.principals[job.owner];
        let is_finished_or_held = job.state.is_terminal() || job.blockers.hold_reason.is_some();
        if is_finished_or_held || owner.has_role(Role::User, Some(job.workspace)) {
            return;
        }
        let reason = if owner.is_disabled {
            HOLD_REASON_OWNER_DISABLED
        } else {
            HOLD_REASON_OWNER_WITHOUT_ROLE
        };
        self.jobs[id].blockers.hold_reason = Some(reason.into());
        context.emit_changed(Object::Job(id));
        // Take back the job's tasks that were granted to nodes but have not started.
        self.recall_job_tasks(context, id);
        self.block_tasks(context, id);
    }

    /// Validates and sorts grants. A user has at most one role per workspace.
    pub(super) fn validated_grants(
        &self,
        grants: &[RoleGrant],
    ) -> Result<Vec<RoleGrant>, Rejection> {
        check_range("grants", grants.len(), 0, limits::ROLE_GRANTS_MAX)?;
        let mut grants = grants.to_vec();
        grants.sort_unstable();
        if grants.windows(2).any(|pair| pair[0].workspace == pair[1].workspace) {
            return Err(Rejection::invalid("grants", detail::duplicate_role()));
        }
        for workspace in grants.iter().filter_map(|grant| grant.workspace) {
            self.check_workspace_exists(workspace)?;
        }
        Ok(grants)
    }

    pub(super) fn check_workspace_exists(&self, id: WorkspaceId) -> Result<(), Rejection> {
        self.workspaces.get(id).ok_or(Rejection::NotFound(Object::Workspace(id))).map(|_| ())
    }

    fn add_token(
        &mut self,
        context: &mut Context,
        id: TokenId,
        secret_sha256: &[u8; 32],
        scope: TokenScope,
        lifetime_ms: u64,
    ) -> Result<Reply, Rejection> {
        check_duration_range("life_ms", lifetime_ms, 1, limits::TOKEN_LIFETIME_MS_MAX)?;
        self.check_token_scope(scope)?;
        if self.tokens.contains(&id) {
            return Err(Rejection::AlreadyExists(Object::Token(id)));
        }
        check_capacity(detail::too_many_tokens, self.tokens.len(), limits::TOKENS_MAX)?;
        if let TokenScope::SsoLink { user, .. } = scope {
            self.revoke_link_tokens(context, user);
        }
        let expires_at_ms = context.now_ms.saturating_add(lifetime_ms);
        let token = Token {
            secret_sha256: *secret_sha256,
            scope,
            expires_at_ms,
            created_by: context.actor,
        };
        self.tokens.insert(id, token);
        self.timers.set(expires_at_ms, Timer::Token(id));
        context.emit_changed(Object::Token(id));
        Ok(Reply::Created(Object::Token(id)))
    }

    /// Checks that the pool, node or user that a token's scope names exists, and may be given such
    /// a token.
    fn check_token_scope(&self, scope: TokenScope) -> Result<(), Rejection> {
        let (exists, object) = match scope {
            TokenScope::JoinPool(pool) if self.managed_pools.contains(&pool) => {
                let problem = detail::pool_is_managed(&self.pools[pool].name);
                return Err(Rejection::WrongState(Object::Pool(pool), problem));
            }
            TokenScope::JoinPool(pool) => (self.pools.get(pool).is_some(), Object::Pool(pool)),
            TokenScope::RenewNodeCertificate(node) => {
                (self.nodes.get(node).is_some(), Object::Node(node))
            }
            TokenScope::JoinAsCoordinator => (true, Object::Cluster),
            TokenScope::Login(user)
            | TokenScope::Session { user, .. }
            | TokenScope::SsoLink { user, .. }
                if self.user(user)?.is_disabled =>
            {
                return Err(Rejection::Revoked(Object::User(user)));
            }
            TokenScope::SsoLink { user, .. } if self.services.contains(&user) => {
                return Err(Rejection::WrongState(Object::Service(user), detail::not_a_user()));
            }
            TokenScope::Login(user) | TokenScope::SsoLink { user, .. } => {
                (true, Object::User(user))
            }
            TokenScope::Session { user, .. } => {
                let session_tokens =
                    self.tokens.iter().filter(|(_, token)| token.scope.is_session_of(user));
                check_capacity(
                    detail::too_many_sessions,
                    session_tokens.count(),
                    limits::USER_SESSION_TOKENS_MAX,
                )?;
                (true, Object::User(user))
            }
        };
        if exists { Ok(()) } else { Err(Rejection::NotFound(object)) }
    }

    /// Returns a token's scope, if the secret matches, the token has not expired, and
    /// `accepts_scope` holds. Does not consume the token.
    pub(super) fn check_token(
        &self,
        context: &Context,
        id: TokenId,
        secret_sha256: &[u8; 32],
        accepts_scope: impl Fn(&TokenScope) -> bool,
    ) -> Result<TokenScope, Rejection> {
        let token = self.tokens.get(&id);
        let valid_token = token.filter(|token| {
            token.matches_secret(secret_sha256)
                && token.expires_at_ms > context.now_ms
                && accepts_scope(&token.scope)
        });
        valid_token.map(|token| token.scope).ok_or(Rejection::BadToken)
    }

    /// Consumes a valid token, and returns its scope. An invalid token is left unchanged.
    pub(super) fn redeem_token(
        &mut self,
        context: &mut Context,
        id: TokenId,
        secret_sha256: &[u8; 32],
        accepts_scope: impl Fn(&TokenScope) -> bool,
    ) -> Result<TokenScope, Rejection> {
        let scope = self.check_token(context, id, secret_sha256, accepts_scope)?;
        self.remove_token(id);
        context.emit_changed(Object::Token(id));
        Ok(scope)
    }

    /// Consumes a login token or a session token, and returns its user.
    fn redeem_login(
        &mut self,
        context: &mut Context,
        id: TokenId,
        secret_sha256: &[u8; 32],
    ) -> Result<Reply, Rejection> {
        let is_login_scope =
            |scope: &TokenScope| matches!(scope, TokenScope::Login(_) | TokenScope::Session { .. });
        match self.redeem_token(context, id, secret_sha256, is_login_scope)? {
            TokenScope::Login(user) => Ok(Reply::LoggedIn(user)),
            TokenScope::Session { user, lifetime_ms } => {
                Ok(Reply::SessionRedeemed { user, lifetime_ms })
            }
            TokenScope::JoinPool(_)
            | TokenScope::JoinAsCoordinator
            | TokenScope::RenewNodeCertificate(_)
            | TokenScope::SsoLink { .. } => Err(Rejection::BadToken),
        }
    }

    /// Removes a token and its timer.
    fn remove_token(&mut self, id: TokenId) -> Option<Token> {
        let token = self.tokens.remove(&id)?;
        self.timers.cancel(token.expires_at_ms, Timer::Token(id));
        Some(token)
    }

    /// Removes a token whose lifetime is over.
    pub(super) fn expire_token(&mut self, id: TokenId) {
        self.remove_token(id);
    }

    /// Removes all tokens for which `should_drop` returns true.
    pub(super) fn drop_tokens(
        &mut self,
        context: &mut Context,
        should_drop: impl Fn(&Token) -> bool,
    ) {
        let matching_tokens = self.tokens.iter().filter(|(_, token)| should_drop(token));
        let token_ids: Vec<_> = matching_tokens.map(|(id, _)| *id).collect();
        for id in token_ids {
            self.remove_token(id);
            context.emit_changed(Object::Token(id));
        }
    }

    /// Adds a certificate to the revocation list, and drops the entries of expired certificates.
    fn revoke_certificate(
        &mut self,
        context: &mut Context,
        serial: &[u8],
        reason: &str,
        expires_wall_ms: u64,
    ) -> Result<Reply, Rejection> {
        check_range("serial", serial.len(), 1, limits::CERTIFICATE_SERIAL_BYTES_MAX)?;
        check_max_bytes("reason", reason.as_bytes(), limits::REASON_BYTES_MAX)?;
        let serial = serial.to_vec();
        if self.revocations.contains(&serial) {
            return Err(Rejection::AlreadyExists(Object::ConfigEntry));
        }
        let now_wall_ms = context.wall_ms;
        let expired_entries =
            self.revocations.iter().filter(|(_, entry)| entry.expires_wall_ms <= now_wall_ms);
        let expired_serials: Vec<_> = expired_entries.map(|(serial, _)| serial.clone()).collect();
        let unexpired_count = self.revocations.len() - expired_serials.len();
        check_capacity(detail::too_many_revocations, unexpired_count, limits::REVOCATIONS_MAX)?;
        for expired_serial in expired_serials {
            self.revocations.remove(&expired_serial);
        }
        let revocation =
            Revocation { reason: reason.into(), expires_wall_ms, revoked_by: context.actor };
        self.revocations.insert(serial, revocation);
        context.emit_changed(Object::ConfigEntry);
        Ok(Reply::Done)
    }
}

/// The new value of `valid_from_wall_ms` that revokes a user's current certificates. Only
/// certificates that are issued at or after this cutoff are valid.
///
/// The cutoff is the next whole second. It is always later than the previous cutoff, even if the
/// leader's clock is behind, because a login since the last revocation may have received a
/// certificate that is dated at the previous cutoff.
fn next_certificate_cutoff_wall_ms(user: &Principal, now_wall_ms: u64) -> u64 {
    let next_second_wall_ms = (now_wall_ms / 1_000).saturating_add(1).saturating_mul(1_000);
    user.valid_from_wall_ms.map_or(next_second_wall_ms, |cutoff_wall_ms| {
        cutoff_wall_ms.saturating_add(1_000).max(next_second_wall_ms)
    })
}

/// Checks that a user name is valid at a feature level. The rules for names and logins are stricter
/// below the level `NODE_FAULTS`.
fn check_user_name(level: FeatureLevel, name: &str) -> Result<(), Rejection> {
    if level < feature::replay::NODE_FAULTS {
        return check_legacy_name("name", name);
    }
    if is_user_name(name) {
        return Ok(());
    }
    let problem = detail::invalid_user_name(limits::NAME_BYTES_MAX);
    Err(Rejection::invalid("name", problem))
}

/// Checks that ranks may run as this login: a local or domain account name (`ann.smith`,
/// `ann@corp.example`, `CORP\ann`). Rejects `root`, and any name that a node could mistake for a
/// uid or a command-line option.
fn check_unix_login(level: FeatureLevel, unix_login: Option<&str>) -> Result<(), Rejection> {
    let Some(login) = unix_login else { return Ok(()) };
    if level < feature::replay::NODE_FAULTS {
        return check_legacy_login(login);
    }
    let is_valid_first_byte = |byte: u8| byte.is_ascii_alphabetic() || byte == b'_';
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.@+\\".contains(&byte);
    let has_valid_bytes =
        login.bytes().next().is_some_and(is_valid_first_byte) && login.bytes().all(is_valid_byte);
    if !has_valid_bytes || login.len() > limits::LOGIN_BYTES_MAX {
        let problem = detail::invalid_login(limits::LOGIN_BYTES_MAX);
        return Err(Rejection::invalid("unix", problem));
    }
    // Account directories such as Active Directory ignore case.
    if login.eq_ignore_ascii_case("root") {
        return Err(Rejection::invalid("unix", detail::root_login()));
    }
    Ok(())
}

/// Checks a login by the rule that applies below the feature level `NODE_FAULTS`:
/// `[a-z_][a-z0-9_-]{0,31}`, as in `useradd`.
fn check_legacy_login(login: &str) -> Result<(), Rejection> {
    let is_valid_first_byte = |byte: u8| byte.is_ascii_lowercase() || byte == b'_';
    let is_valid_byte =
        |byte: u8| is_valid_first_byte(byte) || byte.is_ascii_digit() || byte == b'-';
    let has_valid_bytes =
        login.bytes().next().is_some_and(is_valid_first_byte) && login.bytes().all(is_valid_byte);
    if !has_valid_bytes || login.len() > LEGACY_LOGIN_BYTES_MAX {
        let problem = detail::invalid_plain_login();
        return Err(Rejection::invalid("unix", problem));
    }
    if login == "root" {
        return Err(Rejection::invalid("unix", detail::root_login()));
    }
    Ok(())
}

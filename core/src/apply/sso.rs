//! Single sign-on: maps an account of the identity provider to a user of the cluster.
//!
//! An account is identified by its OpenID Connect issuer and subject. A `subject` in this file
//! holds both, separated by a space. A *link token* is a single-use token that an admin creates for
//! a user. The account that presents the token at sign-in is linked to that user.
//!
//! **Invariants.** The portal can act only as users that it created or that an admin has linked,
//! and cannot grant the admin role of the cluster. An existing user is linked only by issuer and
//! subject, or by a link token, and never by a name that the identity provider supplies
//! (docs/adr/portal.md).

use super::Context;
use super::validation::check_range;
use crate::command::{Object, Rejection, Reply, Role, RoleGrant, TokenScope};
use crate::limits::SUBJECT_BYTES_MAX;
use crate::portal::{RoleSource, SignIn, SsoIdentity, split_and_normalize_subject};
use crate::state::{Principal, State};
use crate::{detail, feature};
use yard_common::id::{FeatureLevel, PrincipalId};

/// The feature level that introduced links by subject, along with unrelated features.
const LINKS_BY_SUBJECT_LEVEL: FeatureLevel = feature::replay::BUDGETS;

impl State {
    /// The issuer of the connected portal's identity provider, without a trailing slash.
    #[must_use]
    pub fn sso_issuer(&self) -> Option<&str> {
        let (_, portal) = self.portal()?;
        let issuer = portal.active_instance.as_ref()?.driver_or_issuer.trim_end_matches('/');
        (!issuer.is_empty()).then_some(issuer)
    }

    /// Whether a user's linked account belongs to an issuer other than the connected portal's.
    #[must_use]
    pub fn has_other_issuer(&self, user: &Principal) -> bool {
        let Some(subject) = user.sso_subject() else { return false };
        let (user_issuer, _) = split_and_normalize_subject(subject);
        self.sso_issuer().is_some_and(|portal_issuer| user_issuer != portal_issuer)
    }

    /// The user who is linked to an account. An exact match takes precedence. From the feature
    /// level `LINKS_BY_SUBJECT_LEVEL` on, the issuers may also differ in a trailing slash.
    #[must_use]
    pub fn user_of_subject(&self, subject: &str) -> Option<PrincipalId> {
        let linked_users =
            || self.principals.iter().filter_map(|(id, user)| Some((id, user.sso_subject()?)));
        let exact_match = linked_users().find(|(_, linked_subject)| *linked_subject == subject);
        let best_match = exact_match.or_else(|| {
            let ignores_trailing_slash = self.feature_level >= LINKS_BY_SUBJECT_LEVEL;
            let normalized_subject = split_and_normalize_subject(subject);
            linked_users().find(|(_, linked_subject)| {
                ignores_trailing_slash
                    && split_and_normalize_subject(linked_subject) == normalized_subject
            })
        });
        best_match.map(|(id, _)| id)
    }

    /// Rejects a sign-in that matches an existing user by name only. Below
    /// `LINKS_BY_SUBJECT_LEVEL`, `State::apply` accepts some of those sign-ins. So a coordinator
    /// must run this check before it proposes a sign-in.
    ///
    /// # Errors
    /// If the name is taken, the subject is not linked, and the sign-in has no link token.
    pub fn check_sign_in_name(&self, sign_in: &SignIn) -> Result<(), Rejection> {
        let SignIn { subject, name, link_token, .. } = sign_in;
        match self.principals.find(name) {
            Some(id) if link_token.is_none() && self.user_of_subject(subject).is_none() => {
                Err(Rejection::WrongState(Object::User(id), detail::sso_not_linked(name)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Signs in an account of the identity provider: as the user of its link token, as the user
    /// that is already linked to it, or as a new user.
    pub(super) fn sign_in(
        &mut self,
        context: &mut Context,
        sign_in: &SignIn,
    ) -> Result<Reply, Rejection> {
        let SignIn { subject, name, unix_login, grants, link_token } = sign_in;
        check_range("subject", subject.len(), 1, SUBJECT_BYTES_MAX)?;
        if grants.contains(&RoleGrant { workspace: None, role: Role::Admin }) {
            return Err(Rejection::invalid("grants", detail::sso_cluster_admin()));
        }
        if let Some(link_token) = link_token {
            // The scope is checked below, where its fields are needed.
            let accepts_any_scope = |_: &TokenScope| true;
            let scope = self.check_token(
                context,
                link_token.id,
                &link_token.secret_sha256,
                accepts_any_scope,
            )?;
            let TokenScope::SsoLink { user, role_source } = scope else {
                return Err(Rejection::BadToken);
            };
            self.check_subject_is_free(subject, user)?;
            let reply = self.sign_in_as(context, user, role_source, sign_in)?;
            self.revoke_link_tokens(context, user);
            context.emit_changed(Object::User(user));
            return Ok(reply);
        }
        if self.feature_level >= LINKS_BY_SUBJECT_LEVEL {
            self.check_sign_in_name(sign_in)?;
        }
        let linked_user = self.user_of_subject(subject);
        let Some(id) = linked_user.or_else(|| self.principals.find(name)) else {
            if grants.is_empty() {
                return Err(Rejection::NotAllowed(detail::needs_mapped_group()));
            }
            self.add_user(context, self.feature_level, name, unix_login.as_deref(), grants)?;
            let id = self.principals.find(name).expect("the user was just added");
            self.principals[id].sso = Some(sso_identity(subject, RoleSource::Groups));
            return Ok(Reply::LoggedIn(id));
        };
        // Below `LINKS_BY_SUBJECT_LEVEL`, the log can contain sign-ins that match a user by name
        // only. Those are accepted if an admin has enabled single sign-on for the user without
        // naming a subject.
        let sso = self.principals[id].sso.as_ref();
        let Some(sso) = sso.filter(|sso| linked_user.is_some() || sso.subject.is_none()) else {
            return Err(Rejection::WrongState(Object::User(id), detail::sso_not_linked(name)));
        };
        self.sign_in_as(context, id, sso.role_source, sign_in)
    }

    /// Signs in an existing user, and records the subject. If the user's roles come from the
    /// identity provider's groups, also updates the roles.
    fn sign_in_as(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        role_source: RoleSource,
        sign_in: &SignIn,
    ) -> Result<Reply, Rejection> {
        let user = self.user(id)?;
        if user.is_disabled {
            return Err(Rejection::Revoked(Object::User(id)));
        }
        if role_source == RoleSource::Groups {
            let unix_login =
                user.unix_login.as_deref().or(sign_in.unix_login.as_deref()).map(String::from);
            self.set_user(context, id, unix_login.as_deref(), &sign_in.grants)?;
        }
        self.principals[id].sso = Some(sso_identity(&sign_in.subject, role_source));
        Ok(Reply::LoggedIn(id))
    }

    /// Enables single sign-on for a user, and keeps any linked subject. A `role_source` of `None`
    /// disables single sign-on.
    pub(super) fn set_sso(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        role_source: Option<RoleSource>,
    ) -> Result<Reply, Rejection> {
        let user = self.user(id)?;
        let sso = role_source.map(|role_source| SsoIdentity {
            subject: user.sso_subject().map(Box::from),
            role_source,
        });
        let reply = self.replace_user(context, id, Principal { sso, ..user.clone() })?;
        self.revoke_link_tokens(context, id);
        Ok(reply)
    }

    /// Links a user to an account, on an admin's request.
    pub(super) fn link_subject(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        subject: &str,
        role_source: RoleSource,
    ) -> Result<Reply, Rejection> {
        check_range("subject", subject.len(), 1, SUBJECT_BYTES_MAX)?;
        let linked_user =
            Principal { sso: Some(sso_identity(subject, role_source)), ..self.user(id)?.clone() };
        self.check_subject_is_free(subject, id)?;
        let reply = self.replace_user(context, id, linked_user)?;
        self.revoke_link_tokens(context, id);
        Ok(reply)
    }

    fn check_subject_is_free(&self, subject: &str, user: PrincipalId) -> Result<(), Rejection> {
        let Some(other_user) =
            self.user_of_subject(subject).filter(|other_user| *other_user != user)
        else {
            return Ok(());
        };
        let problem = detail::sso_subject_taken(&self.principals[other_user].name);
        Err(Rejection::WrongState(Object::User(other_user), problem))
    }

    /// Revokes a user's unused link tokens, so that an old token cannot override a newer change to
    /// the user's single sign-on.
    pub(super) fn revoke_link_tokens(&mut self, context: &mut Context, user: PrincipalId) {
        self.drop_tokens(context, |token| token.scope.is_sso_link_of(user));
    }

    /// Rejects a manual change of roles that come from the identity provider's groups, since the
    /// user's next sign-in would overwrite it.
    pub(super) fn check_roles_are_editable(
        &self,
        id: PrincipalId,
        grants: &[RoleGrant],
    ) -> Result<(), Rejection> {
        let user = self.user(id)?;
        let has_roles_from_groups =
            user.sso.as_ref().is_some_and(|sso| sso.role_source == RoleSource::Groups);
        if has_roles_from_groups && self.validated_grants(grants)? != user.role_grants {
            return Err(Rejection::WrongState(Object::User(id), detail::sso_roles(&user.name)));
        }
        Ok(())
    }
}

fn sso_identity(subject: &str, role_source: RoleSource) -> SsoIdentity {
    SsoIdentity { subject: Some(subject.into()), role_source }
}

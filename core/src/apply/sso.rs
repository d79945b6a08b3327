//! Single sign-on: which user an account of the identity provider signs in as.
//!
//! **Invariants.** The portal can act only as users that it created or that an admin has linked,
//! and cannot grant the admin role of the cluster. An existing user is linked only by issuer and
//! subject, or by a single-use token. A name from the provider never selects one (docs/adr/0083).

use super::Context;
use super::validation::between;
use crate::command::{Grant, Object, Rejection, Reply, Role, Scope};
use crate::limits::SUBJECT_BYTES_MAX;
use crate::portal::{RoleSource, SignIn, Sso, split_subject};
use crate::state::{Principal, State};
use crate::{detail, feature};
use yard_common::id::PrincipalId;

impl State {
    /// The issuer of the connected portal's identity provider, without a final slash.
    #[must_use]
    pub fn sso_issuer(&self) -> Option<&str> {
        let instance = self.portal()?.1.active.as_ref()?;
        Some(instance.driver.trim_end_matches('/')).filter(|issuer| !issuer.is_empty())
    }

    /// Whether a user is linked to an account of another issuer than the connected portal's.
    #[must_use]
    pub fn has_other_issuer(&self, user: &Principal) -> bool {
        let subject_and_issuer = user.sso_subject().zip(self.sso_issuer());
        subject_and_issuer.is_some_and(|(subject, issuer)| split_subject(subject).0 != issuer)
    }

    /// The user who is linked to an issuer and subject.
    #[must_use]
    pub fn user_of_subject(&self, subject: &str) -> Option<PrincipalId> {
        let linked =
            || self.principals.iter().filter_map(|(id, user)| Some((id, user.sso_subject()?)));
        let found = linked().find(|(_, linked)| *linked == subject).or_else(|| {
            let ignores_slash = self.feature_level >= feature::BUDGETS;
            let wanted = split_subject(subject);
            linked().find(|(_, linked)| ignores_slash && split_subject(linked) == wanted)
        });
        found.map(|(id, _)| id)
    }

    /// Refuses a sign-in that only its name connects to an existing user. Below feature level 18,
    /// apply accepts some of those, so a coordinator must check this before it proposes one.
    ///
    /// # Errors
    /// If the subject is not linked, and the name is taken.
    pub fn check_sign_in_name(&self, sign_in: &SignIn) -> Result<(), Rejection> {
        let SignIn { subject, name, link, .. } = sign_in;
        match self.principals.find(name) {
            Some(id) if link.is_none() && self.user_of_subject(subject).is_none() => {
                Err(Rejection::WrongState(Object::User(id), detail::sso_not_linked(name)))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn sign_in(
        &mut self,
        context: &mut Context,
        sign_in: &SignIn,
    ) -> Result<Reply, Rejection> {
        let SignIn { subject, name, unix, grants, link } = sign_in;
        between("subject", subject.len(), 1, SUBJECT_BYTES_MAX)?;
        if grants.contains(&Grant { workspace: None, role: Role::Admin }) {
            return Err(Rejection::invalid("grants", detail::sso_cluster_admin()));
        }
        if let Some(link) = link {
            let scope = self.check_token(context, link.id, &link.secret_sha256, |_| true)?;
            let Scope::Sso { user, roles } = scope else { return Err(Rejection::BadToken) };
            self.check_subject_is_free(subject, user)?;
            let reply = self.sign_in_as(context, user, roles, sign_in)?;
            self.drop_sso_tokens(context, user);
            context.changed(Object::User(user));
            return Ok(reply);
        }
        if self.feature_level >= feature::BUDGETS {
            self.check_sign_in_name(sign_in)?;
        }
        let linked = self.user_of_subject(subject);
        let Some(id) = linked.or_else(|| self.principals.find(name)) else {
            if grants.is_empty() {
                return Err(Rejection::NotAllowed(detail::needs_mapped_group()));
            }
            self.add_user(context, self.feature_level, name, unix.as_deref(), grants)?;
            let id = self.principals.find(name).expect("the user was just added");
            self.principals[id].sso = Some(linked_to(subject, RoleSource::Groups));
            return Ok(Reply::Login(id));
        };
        // Below level 18, the log can contain sign-ins that claimed a user by name.
        let sso = self.principals[id].sso.as_ref();
        let Some(sso) = sso.filter(|sso| linked.is_some() || sso.subject.is_none()) else {
            return Err(Rejection::WrongState(Object::User(id), detail::sso_not_linked(name)));
        };
        self.sign_in_as(context, id, sso.roles, sign_in)
    }

    /// Signs in an existing user, and records the subject.
    fn sign_in_as(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        roles: RoleSource,
        sign_in: &SignIn,
    ) -> Result<Reply, Rejection> {
        let user = self.user(id)?;
        if user.disabled {
            return Err(Rejection::Revoked(Object::User(id)));
        }
        if roles == RoleSource::Groups {
            let unix = user.unix.as_deref().or(sign_in.unix.as_deref()).map(String::from);
            self.set_user(context, id, unix.as_deref(), &sign_in.grants)?;
        }
        self.principals[id].sso = Some(linked_to(&sign_in.subject, roles));
        Ok(Reply::Login(id))
    }

    pub(super) fn set_sso(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        roles: Option<RoleSource>,
    ) -> Result<Reply, Rejection> {
        let old = self.user(id)?;
        let sso = roles.map(|roles| Sso { subject: old.sso_subject().map(Box::from), roles });
        let reply = self.replace_user(context, id, Principal { sso, ..old.clone() })?;
        self.drop_sso_tokens(context, id);
        Ok(reply)
    }

    pub(super) fn link_subject(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        subject: &str,
        roles: RoleSource,
    ) -> Result<Reply, Rejection> {
        between("subject", subject.len(), 1, SUBJECT_BYTES_MAX)?;
        let new = Principal { sso: Some(linked_to(subject, roles)), ..self.user(id)?.clone() };
        self.check_subject_is_free(subject, id)?;
        let reply = self.replace_user(context, id, new)?;
        self.drop_sso_tokens(context, id);
        Ok(reply)
    }

    fn check_subject_is_free(&self, subject: &str, user: PrincipalId) -> Result<(), Rejection> {
        let Some(other) = self.user_of_subject(subject).filter(|other| *other != user) else {
            return Ok(());
        };
        let state = detail::sso_subject_taken(&self.principals[other].name);
        Err(Rejection::WrongState(Object::User(other), state))
    }

    /// Revokes a user's unused link tokens: only an admin's latest decision counts.
    pub(super) fn drop_sso_tokens(&mut self, context: &mut Context, user: PrincipalId) {
        self.drop_tokens(context, |token| token.scope.is_sso_link_of(user));
    }

    /// Refuses roles that the user's next sign-in would overwrite.
    pub(super) fn check_role_source(
        &self,
        id: PrincipalId,
        grants: &[Grant],
    ) -> Result<(), Rejection> {
        let user = self.user(id)?;
        let is_mapped = user.sso.as_ref().is_some_and(|sso| sso.roles == RoleSource::Groups);
        if is_mapped && self.validated_grants(grants)? != user.grants {
            return Err(Rejection::WrongState(Object::User(id), detail::sso_roles(&user.name)));
        }
        Ok(())
    }
}

fn linked_to(subject: &str, roles: RoleSource) -> Sso {
    Sso { subject: Some(subject.into()), roles }
}

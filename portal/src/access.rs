//! The roles that pages need. The portal uses them to hide links and to explain a refusal; the
//! coordinators authorize every call.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use axum::http::StatusCode;
use yard_present::text;
use yard_proto::v1::{Grant, Role};

/// The users who may see a page.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    SignedIn,
    /// This role or a higher one, in at least one workspace.
    AnyWorkspace(Role),
    /// This role or a higher one, in the whole cluster.
    Cluster(Role),
}

impl Access {
    pub(crate) const VIEWER: Access = Access::AnyWorkspace(Role::Viewer);
    pub(crate) const USER: Access = Access::AnyWorkspace(Role::User);
    pub(crate) const CLUSTER_VIEWER: Access = Access::Cluster(Role::Viewer);
    pub(crate) const OPERATOR: Access = Access::Cluster(Role::Operator);

    pub(crate) fn allows(self, grants: &[Grant]) -> bool {
        match self {
            Access::SignedIn => true,
            Access::AnyWorkspace(role) => grants.iter().any(|grant| grant.role() >= role),
            Access::Cluster(role) => {
                // A grant without a workspace applies to the whole cluster.
                grants.iter().any(|grant| grant.workspace.is_empty() && grant.role() >= role)
            }
        }
    }

    /// Fails unless the user has the role. `action` follows "cannot" in the error's message.
    pub(crate) fn require(self, user: &AuthenticatedUser, action: &str) -> Result<()> {
        let (role, scope) = match self {
            Access::AnyWorkspace(role) if !self.allows(&user.user.grants) => (role, "a workspace"),
            Access::Cluster(role) if !self.allows(&user.user.grants) => (role, "the whole cluster"),
            _ => return Ok(()),
        };
        let role = text::role(role.into()).to_lowercase();
        let message = format!("cannot {action}: you need the role {role} in {scope}");
        Err(WebError::new(StatusCode::FORBIDDEN, message, "ask an admin for that role"))
    }
}

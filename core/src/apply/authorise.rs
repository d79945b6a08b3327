//! Authorization of commands: one table of permissions. Anything that it does not allow is refused.
//!
//! Roles are read from the state when the command is applied, so a revoked role has no effect from
//! the next command on. To a user without a role in a workspace, its jobs appear not to exist.

use crate::command::{Actor, Need, Object, Rejection, Role};
use crate::detail::{self, Detail};
use crate::provision::ServiceKind;
use crate::state::State;
use yard_common::id::{JobId, TokenId, WorkspaceId};

impl State {
    /// Checks that the actor has the `required` permission. Does not validate the command itself.
    pub(super) fn authorise(&self, actor: Actor, required: Need) -> Result<(), Rejection> {
        let required =
            if let Need::Token(token) = required { self.need_of_token(token) } else { required };
        if let (Need::Job(id) | Need::Interact(id), Actor::User(_)) = (required, actor)
            && !self.can_view_job(actor, id)
        {
            return Err(Rejection::NotFound(Object::Job(id)));
        }
        if self.has_permission(actor, required) {
            return Ok(());
        }
        Err(Rejection::NotAllowed(self.describe_need(required)))
    }

    /// The error detail that names the permission which an actor lacks.
    fn describe_need(&self, required: Need) -> Detail {
        match required {
            Need::Leader => detail::needs_leader(),
            Need::Bearer => detail::needs_token(),
            Need::Agent(node) => detail::needs_agent(node),
            Need::AgentOrOperator(node) => detail::needs_agent_or_operator(node),
            Need::LeaderOrOperator => self.describe_need(Need::Cluster(Role::Operator)),
            Need::Service(ServiceKind::Provider) => detail::needs_provider(),
            Need::Service(ServiceKind::Portal) => detail::needs_portal(),
            Need::Session(_) => detail::needs_same_user(),
            Need::Cluster(role) => detail::needs_cluster_role(detail::role_key(role)),
            Need::Workspace(role, id) => {
                let name = self.name_of(Object::Workspace(id));
                detail::needs_workspace_role(detail::role_key(role), id, name)
            }
            Need::Job(job) => detail::needs_owner_or_operator(job),
            Need::Interact(job) => detail::needs_owner_or_admin(job),
            Need::Token(token) => self.describe_need(self.need_of_token(token)),
        }
    }

    /// The permission to revoke a token, which is the same as that to create it. An unknown token
    /// needs the highest permission, or the reply would reveal whether it exists.
    fn need_of_token(&self, token: TokenId) -> Need {
        let scope = self.tokens.get(&token).map(|token| token.scope);
        scope.map_or(Need::Cluster(Role::Admin), Need::of_token)
    }

    fn has_permission(&self, actor: Actor, required: Need) -> bool {
        match required {
            Need::Leader => actor == Actor::Leader,
            Need::Bearer => actor == Actor::Bearer,
            Need::Agent(node) => actor == Actor::Node(node),
            Need::AgentOrOperator(node) => {
                actor == Actor::Node(node) || self.has_role(actor, Role::Operator, None)
            }
            Need::LeaderOrOperator => {
                actor == Actor::Leader || self.has_role(actor, Role::Operator, None)
            }
            Need::Service(kind) => matches!(actor, Actor::User(id)
                if self.services.get(&id).is_some_and(|service| service.kind == kind)),
            Need::Session(user) => {
                let is_linked_to_sso = self
                    .principals
                    .get(user)
                    .and_then(|principal| principal.sso_subject())
                    .is_some();
                actor == Actor::User(user) && !self.services.contains(&user)
                    || is_linked_to_sso
                        && self.has_permission(actor, Need::Service(ServiceKind::Portal))
            }
            Need::Cluster(role) => self.has_role(actor, role, None),
            Need::Workspace(role, workspace) => self.has_role(actor, role, Some(workspace)),
            Need::Job(id) => self.may_manage_job(actor, id, Role::Operator),
            Need::Interact(id) => self.may_manage_job(actor, id, Role::Admin),
            Need::Token(id) => self.has_permission(actor, self.need_of_token(id)),
        }
    }

    /// Whether the actor has `role` in the job's workspace. For the job's owner, `User` is enough.
    fn may_manage_job(&self, actor: Actor, id: JobId, role: Role) -> bool {
        self.jobs.get(id).is_some_and(|job| {
            let required_role = if actor == Actor::User(job.owner) { Role::User } else { role };
            self.has_role(actor, required_role, Some(job.workspace))
        })
    }

    /// Whether a user may know that a job exists.
    fn can_view_job(&self, actor: Actor, id: JobId) -> bool {
        let job = self.jobs.get(id);
        job.is_some_and(|job| self.has_role(actor, Role::Viewer, Some(job.workspace)))
    }

    /// Whether the actor is a user with at least `role` in `workspace`, or in the whole cluster if
    /// that is `None`. The leader, agents and token bearers have no roles.
    fn has_role(&self, actor: Actor, role: Role, workspace: Option<WorkspaceId>) -> bool {
        match actor {
            Actor::User(id) => {
                self.principals.get(id).is_some_and(|user| user.has(role, workspace))
            }
            Actor::Leader | Actor::Node(_) | Actor::Bearer => false,
        }
    }
}

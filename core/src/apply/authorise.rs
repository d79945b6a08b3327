//! Authorisation of commands: who may do what, in one table; whatever it does not allow is refused.
//!
//! Roles are looked up in the state at the time of the command, so a role that was taken away
//! counts no more from the next command on. A job in a workspace in which a user has no role is to
//! that user as if it did not exist.

use crate::command::{Actor, Need, Object, Rejection, Role};
use crate::detail::{self, Detail};
use crate::provision::ServiceKind;
use crate::state::State;
use yard_common::id::{JobId, TokenId, WorkspaceId};

impl State {
    /// Whether the actor may ask for this at all. Looks at who asks, never at whether it makes
    /// sense.
    pub(super) fn authorise(&self, actor: Actor, need: Need) -> Result<(), Rejection> {
        let need = if let Need::Token(token) = need { self.need_of_token(token) } else { need };
        if let (Need::Job(id) | Need::Interact(id), Actor::User(_)) = (need, actor)
            && !self.sees(actor, id)
        {
            return Err(Rejection::NotFound(Object::Job(id)));
        }
        if self.meets(actor, need) {
            return Ok(());
        }
        Err(Rejection::NotAllowed(self.describe_need(need)))
    }

    /// The permission that an actor is missing.
    fn describe_need(&self, need: Need) -> Detail {
        match need {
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

    /// Who may make a token may take it back. What is asked for one that does not exist must not
    /// be less: the answer would tell whether it exists.
    fn need_of_token(&self, token: TokenId) -> Need {
        let scope = self.tokens.get(&token).map(|token| token.scope);
        scope.map_or(Need::Cluster(Role::Admin), Need::of_token)
    }

    fn meets(&self, actor: Actor, need: Need) -> bool {
        match need {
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
                let is_linked =
                    self.principals.get(user).and_then(|user| user.sso_subject()).is_some();
                actor == Actor::User(user) && !self.services.contains(&user)
                    || is_linked && self.meets(actor, Need::Service(ServiceKind::Portal))
            }
            Need::Cluster(role) => self.has_role(actor, role, None),
            Need::Workspace(role, workspace) => self.has_role(actor, role, Some(workspace)),
            Need::Job(id) => self.owns_or_is(actor, id, Role::Operator),
            Need::Interact(id) => self.owns_or_is(actor, id, Role::Admin),
            Need::Token(id) => self.meets(actor, self.need_of_token(id)),
        }
    }

    /// Whether a job is the actor's own, or the actor has this role where the job is.
    fn owns_or_is(&self, actor: Actor, id: JobId, role: Role) -> bool {
        self.jobs.get(id).is_some_and(|job| {
            let least = if actor == Actor::User(job.owner) { Role::User } else { role };
            self.has_role(actor, least, Some(job.workspace))
        })
    }

    /// Whether a user may know that a job exists.
    fn sees(&self, actor: Actor, id: JobId) -> bool {
        let job = self.jobs.get(id);
        job.is_some_and(|job| self.has_role(actor, Role::Viewer, Some(job.workspace)))
    }

    /// Whether the actor is a user with a role, or a higher one, in a workspace; with none: in the
    /// whole cluster. Neither the leader, nor an agent, nor a bearer has any role.
    fn has_role(&self, actor: Actor, role: Role, workspace: Option<WorkspaceId>) -> bool {
        match actor {
            Actor::User(id) => {
                self.principals.get(id).is_some_and(|user| user.has(role, workspace))
            }
            Actor::Leader | Actor::Node(_) | Actor::Bearer => false,
        }
    }
}

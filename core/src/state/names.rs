//! Human-readable names of objects and actors.

use super::State;
use crate::command::{Actor, Object};

impl State {
    /// The display name of an object, such as `queue gpu`. Uses the id for a job, for kinds of
    /// objects that have no name, and for an object that no longer exists.
    #[must_use]
    pub fn name_of(&self, object: Object) -> String {
        let kind_and_name = match object {
            Object::Workspace(id) => {
                self.workspaces.get(id).map(|workspace| ("workspace", &workspace.name))
            }
            Object::User(id) if self.services.contains(&id) => {
                return self.name_of(Object::Service(id));
            }
            Object::User(id) => self.principals.get(id).map(|user| ("user", &user.name)),
            Object::Pool(id) => self.pools.get(id).map(|pool| ("pool", &pool.name)),
            Object::Queue(id) => self.queues.get(id).map(|queue| ("queue", &queue.name)),
            Object::Node(id) => self.nodes.get(id).map(|node| ("node", &node.name)),
            Object::Experiment(id) => {
                self.experiments.get(id).map(|experiment| ("experiment", &experiment.name))
            }
            Object::Volume(id) => self.volumes.get(id).map(|volume| ("volume", &volume.name)),
            Object::Machine(id) => self.machines.get(&id).map(|machine| ("machine", &machine.name)),
            Object::Service(id) => {
                self.principals.get(id).map(|service| ("service", &service.name))
            }
            Object::Cluster
            | Object::Token(_)
            | Object::Job(_)
            | Object::Allocation(_)
            | Object::ConfigEntry
            | Object::Data
            | Object::Member(_) => None,
        };
        kind_and_name.map_or_else(|| object.to_string(), |(kind, name)| format!("{kind} {name}"))
    }

    /// The display name of an actor. The leader, a token's bearer and a deleted actor are all shown
    /// as "the cluster".
    #[must_use]
    pub fn name_of_actor(&self, actor: Actor) -> String {
        match actor {
            Actor::User(id) => self.principals.get(id).map(|user| user.name.to_string()),
            Actor::Node(id) => self.nodes.get(id).map(|node| format!("node {}", node.name)),
            Actor::Leader | Actor::TokenBearer => None,
        }
        .unwrap_or_else(|| "the cluster".into())
    }
}

//! Adds and removes versions of named data. A version stays while an unfinished job reads it.

use super::Context;
use super::validation::{check_capacity, check_max_bytes, check_name, limit_reached};
use crate::command::{Detail, Object, Rejection, Reply, RequiredActor, Role};
use crate::limits::{DATA_VERSIONS_MAX, OWNER_DATA_VERSIONS_MAX, REASON_BYTES_MAX};
use crate::state::{DataKey, DataTree, DataVersion, State};
use yard_common::id::{PrincipalId, WorkspaceId};

impl State {
    pub(super) fn add_data(
        &mut self,
        context: &mut Context,
        workspace: WorkspaceId,
        name: &str,
        tree: &DataTree,
    ) -> Result<Reply, Rejection> {
        self.check_workspace_exists(workspace)?;
        check_name(self.feature_level, "name", name)?;
        let origin = tree.origin.as_deref().unwrap_or_default();
        check_max_bytes("origin", origin.as_bytes(), REASON_BYTES_MAX)?;
        self.check_owner_or_operator(context, workspace, tree.owner)?;
        self.principals.get(tree.owner).ok_or(Rejection::NotFound(Object::User(tree.owner)))?;
        if let Some((number, newest)) = self.data.get(workspace, name, None)
            && (newest.tree.owner, newest.tree.manifest_hash) == (tree.owner, tree.manifest_hash)
        {
            return Ok(Reply::DataVersion(number));
        }
        let owner_count = self.data.version_count_of(tree.owner);
        check_capacity(|| too_many_versions("owner"), owner_count, OWNER_DATA_VERSIONS_MAX)?;
        let count = self.data.version_count();
        check_capacity(|| too_many_versions("cluster"), count, DATA_VERSIONS_MAX)?;
        let version = DataVersion { tree: tree.clone(), created_wall_ms: context.wall_ms };
        let number = self.data.add(workspace, name, version).ok_or_else(|| {
            let problem = format!("{name} has no version number left; use another name");
            limit_reached(problem.into(), u32::MAX.into())
        })?;
        context.emit_changed(Object::Data);
        Ok(Reply::DataVersion(number))
    }

    pub(super) fn remove_data(
        &mut self,
        context: &mut Context,
        workspace: WorkspaceId,
        name: &str,
        number: Option<u32>,
    ) -> Result<Reply, Rejection> {
        let is_selected = |other: u32| number.is_none_or(|number| number == other);
        self.data.get(workspace, name, number).ok_or(Rejection::NotFound(Object::Data))?;
        let mut keys = Vec::new();
        for (number, version) in self.data.versions(workspace, name).filter(|it| is_selected(it.0))
        {
            self.check_owner_or_operator(context, workspace, version.tree.owner)?;
            keys.push(DataKey::new(name, number));
        }
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.workspace == workspace) {
            let mut pins = job.compiled.pinned_data.iter().flatten();
            let pin = pins.find(|pin| *pin.name == *name && is_selected(pin.number));
            if let Some(DataKey { number, .. }) = pin.filter(|_| !job.state.is_terminal()) {
                let problem = format!("job {id} reads {name}@{number}; wait for it, or cancel it");
                return Err(Rejection::InUse(Object::Data, problem.into()));
            }
        }
        keys.into_iter().for_each(|key| self.data.remove(workspace, key));
        context.emit_changed(Object::Data);
        Ok(Reply::Done)
    }

    fn check_owner_or_operator(
        &self,
        context: &Context,
        workspace: WorkspaceId,
        owner: PrincipalId,
    ) -> Result<(), Rejection> {
        let role = if context.require_user()? == owner { Role::User } else { Role::Operator };
        self.authorize(context.actor, RequiredActor::WorkspaceRole(role, workspace))
    }
}

fn too_many_versions(scope: &str) -> Detail {
    format!("the {scope} has too many versions of named data; remove some with `yard data rm`")
        .into()
}

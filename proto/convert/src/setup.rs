//! Converts a pool's setup (the script that its nodes run before they accept jobs), and the setup's
//! status on those nodes.

use crate::{FromProto, ToProto};
use std::collections::BTreeMap;
use yard_common::id::PoolId;
use yard_common::limits::SETUP_TIMEOUT_MS_DEFAULT;
use yard_core::command::{PoolSetupScript, SetupId, SetupStage};
use yard_core::state::{Node, Pool, State};
use yard_proto::{internal, v1};

/// The number of a pool's nodes in each stage of its current setup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetupCounts {
    /// The number of nodes that have completed the setup.
    pub done_count: u32,
    /// The number of nodes on which the setup failed or is not allowed.
    pub failed_count: u32,
    /// The number of nodes that have not started the setup, or are running it.
    pub pending_count: u32,
}

/// Counts the nodes by setup stage, for each pool that has a setup script.
#[must_use]
pub fn setup_counts(state: &State) -> BTreeMap<PoolId, SetupCounts> {
    let pools_with_setup = state.pools.iter().filter(|(_, pool)| pool.setup.is_some());
    let mut counts: BTreeMap<PoolId, SetupCounts> =
        pools_with_setup.map(|(id, _)| (id, SetupCounts::default())).collect();
    if counts.is_empty() {
        return counts;
    }
    for (_, node) in state.nodes.iter() {
        let Some(pool_counts) = counts.get_mut(&node.pool) else { continue };
        let setup_id = state.pools[node.pool].setup_id;
        let stage =
            node.inventory.setup.filter(|report| report.id == setup_id).map(|report| report.stage);
        match stage {
            Some(SetupStage::Done) => pool_counts.done_count += 1,
            Some(SetupStage::Failed | SetupStage::Refused) => pool_counts.failed_count += 1,
            Some(SetupStage::Running) | None => pool_counts.pending_count += 1,
        }
    }
    counts
}

/// Converts the setup of a pool; `None` if it has none. The script is included only if
/// `should_include_script` is set.
#[must_use]
pub fn pool_setup_to_proto(
    pool: &Pool,
    counts: SetupCounts,
    should_include_script: bool,
) -> Option<v1::PoolSetup> {
    let setup = pool.setup.as_ref()?;
    Some(v1::PoolSetup {
        revision: pool.setup_id.revision,
        setup: should_include_script.then(|| setup.to_proto()),
        nodes_done: counts.done_count,
        nodes_failed: counts.failed_count,
        // In the API, a setup is "due" on a node that has yet to complete it.
        nodes_due: counts.pending_count,
    })
}

/// The status of the pool's setup on a node; `None` if the pool has no setup script.
pub(super) fn node_setup_to_proto(state: &State, node: &Node) -> Option<v1::NodeSetup> {
    let pool = state.pools.get(node.pool).filter(|pool| pool.setup.is_some())?;
    let mut message = v1::NodeSetup {
        revision: pool.setup_id.revision,
        due: node.is_setup_incomplete,
        ..v1::NodeSetup::default()
    };
    if let Some(report) = node.inventory.setup.filter(|report| report.id.has_setup()) {
        // `told_revision` is the last revision whose status the node has reported.
        message.told_revision = report.id.revision;
        message.since_wall_ms = report.since_wall_ms;
        message.set_stage(report.stage.to_proto());
    }
    Some(message)
}

impl ToProto for PoolSetupScript {
    type Proto = v1::Setup;

    fn to_proto(&self) -> v1::Setup {
        let variable_to_proto = |(name, value): &(String, String)| v1::SetupVariable {
            name: name.clone(),
            value: value.clone(),
        };
        v1::Setup {
            command: self.script.clone(),
            variables: self.variables.iter().map(variable_to_proto).collect(),
            timeout_ms: self.timeout_ms,
        }
    }
}

/// Does not check limits. `State::apply` checks them, and so does each agent that receives the
/// setup.
impl FromProto<v1::Setup> for PoolSetupScript {
    fn from_proto(message: v1::Setup) -> Self {
        let variables =
            message.variables.into_iter().map(|variable| (variable.name, variable.value));
        let mut variables: Vec<_> = variables.collect();
        variables.sort();
        let timeout_ms =
            if message.timeout_ms == 0 { SETUP_TIMEOUT_MS_DEFAULT } else { message.timeout_ms };
        PoolSetupScript { script: message.command, variables, timeout_ms }
    }
}

impl ToProto for SetupId {
    type Proto = internal::SetupId;

    fn to_proto(&self) -> internal::SetupId {
        internal::SetupId { revision: self.revision, hash: self.hash }
    }
}

impl FromProto<internal::SetupId> for SetupId {
    fn from_proto(message: internal::SetupId) -> Self {
        SetupId { revision: message.revision, hash: message.hash }
    }
}

/// Builds the setup message for an agent. `agent_setup_id` identifies the setup that the agent
/// already has; the message includes the script only if the pool's setup differs from it. The
/// caller fills in the path checks and the feature level.
#[must_use]
pub fn setup_message_for_agent(pool: &Pool, agent_setup_id: SetupId) -> internal::PoolSetup {
    let is_outdated = agent_setup_id != pool.setup_id;
    internal::PoolSetup {
        id: Some(pool.setup_id.to_proto()),
        setup: pool.setup.as_ref().filter(|_| is_outdated).map(ToProto::to_proto),
        pool: pool.name.to_string(),
        path_checks: bytes::Bytes::new(),
        feature_level: 0,
        default_image: image_to_check(pool).into(),
    }
}

/// The default image whose availability a pool's nodes check. Empty if the pool has no default
/// image. Also empty if the image is a file on one of the pool's volumes, since those are mounted
/// only for jobs.
#[must_use]
pub fn image_to_check(pool: &Pool) -> &str {
    let image = pool.settings.image.as_deref().unwrap_or_default();
    let Ok(yard_common::image::Reference::File(file)) = image.parse() else { return image };
    let path = std::path::Path::new(&file.path);
    let mut mounts = pool.settings.volumes.iter().flatten();
    if mounts.any(|mount| path.starts_with(&mount.path)) { "" } else { image }
}

/// For an agent: returns the setup id in a message from the leader, and the setup itself if the
/// message includes it.
///
/// # Errors
/// If the id is missing, or the script exceeds a limit.
pub fn setup_from_proto(
    message: internal::PoolSetup,
) -> Result<(SetupId, Option<PoolSetupScript>), String> {
    let id = SetupId::from_proto(message.id.ok_or("setup.id is missing")?);
    let setup = message.setup.map(PoolSetupScript::from_proto);
    if let Some(Err((field, problem))) = setup.as_ref().map(PoolSetupScript::check) {
        return Err(format!("{field}: {problem}"));
    }
    Ok((id, setup))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_setup() -> PoolSetupScript {
        let variables = vec![("A".to_string(), "1".to_string()), ("B".into(), String::new())];
        PoolSetupScript { script: "true".into(), variables, timeout_ms: 5_000 }
    }

    #[test]
    fn conversion_sorts_variables_and_defaults_the_timeout() {
        let mut message = sample_setup().to_proto();
        message.variables.reverse();
        assert_eq!(PoolSetupScript::from_proto(message), sample_setup());
        assert_eq!(
            PoolSetupScript::from_proto(v1::Setup::default()).timeout_ms,
            SETUP_TIMEOUT_MS_DEFAULT
        );
    }

    #[test]
    fn script_is_sent_only_to_outdated_agents_and_is_validated() {
        let id = SetupId::default().next(Some(&sample_setup()));
        let pool = Pool {
            name: "gpu".into(),
            settings: Default::default(),
            node_count: 1,
            smallest_node: None,
            setup: Some(sample_setup()),
            setup_id: id,
            node_sizes: None,
            required_capabilities: None,
        };
        let received =
            setup_from_proto(setup_message_for_agent(&pool, SetupId::default())).unwrap();
        assert_eq!(received, (id, Some(sample_setup())));
        assert_eq!(setup_from_proto(setup_message_for_agent(&pool, id)).unwrap(), (id, None));
        let mut invalid_message = setup_message_for_agent(&pool, SetupId::default());
        invalid_message.setup.as_mut().unwrap().timeout_ms = 1;
        assert!(setup_from_proto(invalid_message).is_err());
        assert!(setup_from_proto(internal::PoolSetup::default()).is_err());
    }
}

//! The setup of a pool: what it is, and how far its machines are.

use crate::{FromProto, ToProto};
use std::collections::BTreeMap;
use yard_common::id::PoolId;
use yard_common::limits::SETUP_MS;
use yard_core::command::{Setup, SetupId, SetupStage};
use yard_core::state::{Node, Pool, State};
use yard_proto::{internal, v1};

/// How many machines of a pool are how far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetupCounts {
    /// Have done it.
    pub done: u32,
    /// It failed there, or is not allowed.
    pub failed: u32,
    /// Have not done it yet.
    pub due: u32,
}

/// How far the machines of all pools are that have a setup.
#[must_use]
pub fn setup_counts(state: &State) -> BTreeMap<PoolId, SetupCounts> {
    let with = state.pools.iter().filter(|(_, pool)| pool.setup.is_some());
    let mut counts: BTreeMap<PoolId, SetupCounts> =
        with.map(|(id, _)| (id, SetupCounts::default())).collect();
    if counts.is_empty() {
        return counts;
    }
    for (_, node) in state.nodes.iter() {
        let Some(count) = counts.get_mut(&node.pool) else { continue };
        let id = state.pools[node.pool].setup_id;
        let stage = node.facts.setup.filter(|report| report.id == id).map(|report| report.stage);
        match stage {
            Some(SetupStage::Done) => count.done += 1,
            Some(SetupStage::Failed | SetupStage::Refused) => count.failed += 1,
            Some(SetupStage::Running) | None => count.due += 1,
        }
    }
    counts
}

/// The setup of a pool; none if it has none. `whole`: with its text.
#[must_use]
pub fn pool_setup(pool: &Pool, counts: SetupCounts, whole: bool) -> Option<v1::PoolSetup> {
    let setup = pool.setup.as_ref()?;
    Some(v1::PoolSetup {
        revision: pool.setup_id.revision,
        setup: whole.then(|| setup.to_proto()),
        nodes_done: counts.done,
        nodes_failed: counts.failed,
        nodes_due: counts.due,
    })
}

/// How far the setup of its pool is on a node; none if the pool has none.
pub(super) fn node_setup(state: &State, node: &Node) -> Option<v1::NodeSetup> {
    let pool = state.pools.get(node.pool).filter(|pool| pool.setup.is_some())?;
    let mut told = v1::NodeSetup {
        revision: pool.setup_id.revision,
        due: node.setup_due,
        ..v1::NodeSetup::default()
    };
    if let Some(report) = node.facts.setup.filter(|report| report.id.is_some()) {
        told.told_revision = report.id.revision;
        told.since_wall_ms = report.since_wall_ms;
        told.set_stage(report.stage.to_proto());
    }
    Some(told)
}

impl ToProto for Setup {
    type Proto = v1::Setup;

    fn to_proto(&self) -> v1::Setup {
        let variable = |(name, value): &(String, String)| v1::SetupVariable {
            name: name.clone(),
            value: value.clone(),
        };
        v1::Setup {
            command: self.command.clone(),
            variables: self.variables.iter().map(variable).collect(),
            timeout_ms: self.timeout_ms,
        }
    }
}

/// Apply, and an agent that is told one, check its bounds.
impl FromProto<v1::Setup> for Setup {
    fn from_proto(message: v1::Setup) -> Self {
        let variables = message.variables.into_iter().map(|one| (one.name, one.value));
        let mut variables: Vec<_> = variables.collect();
        variables.sort();
        let timeout_ms = if message.timeout_ms == 0 { SETUP_MS } else { message.timeout_ms };
        Setup { command: message.command, variables, timeout_ms }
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

/// What a node is told of the setup of its pool: the text only if it has another one.
#[must_use]
pub fn setup_for(pool: &Pool, held: SetupId) -> internal::PoolSetup {
    let other = held != pool.setup_id;
    internal::PoolSetup {
        id: Some(pool.setup_id.to_proto()),
        setup: pool.setup.as_ref().filter(|_| other).map(ToProto::to_proto),
        pool: pool.name.to_string(),
        looks: bytes::Bytes::new(),
        feature_level: 0,
        default_image: image_to_check(pool).into(),
    }
}

/// The default image of a pool, unless it is a file on one of the pool's volumes, which only jobs
/// see.
#[must_use]
pub fn image_to_check(pool: &Pool) -> &str {
    let image = pool.set.image.as_deref().unwrap_or_default();
    let Ok(yard_common::image::Reference::File(file)) = image.parse() else { return image };
    let path = std::path::Path::new(&file.path);
    let mut mounts = pool.set.mounts.iter().flatten();
    if mounts.any(|mount| path.starts_with(&mount.path)) { "" } else { image }
}

/// What a node was told: which setup, and its text if it came along.
///
/// # Errors
/// If it has no id, or breaks a bound.
pub fn setup_told(told: internal::PoolSetup) -> Result<(SetupId, Option<Setup>), String> {
    let id = SetupId::from_proto(told.id.ok_or("setup.id is missing")?);
    let setup = told.setup.map(Setup::from_proto);
    if let Some(Err((field, problem))) = setup.as_ref().map(Setup::check) {
        return Err(format!("{field}: {problem}"));
    }
    Ok((id, setup))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup() -> Setup {
        let variables = vec![("A".to_string(), "1".to_string()), ("B".into(), String::new())];
        Setup { command: "true".into(), variables, timeout_ms: 5_000 }
    }

    #[test]
    fn a_setup_survives_the_wire_in_its_order() {
        let mut told = setup().to_proto();
        told.variables.reverse();
        assert_eq!(Setup::from_proto(told), setup());
        assert_eq!(Setup::from_proto(v1::Setup::default()).timeout_ms, SETUP_MS);
    }

    #[test]
    fn the_text_goes_to_those_who_have_another_one() {
        let id = SetupId::default().next(Some(&setup()));
        let pool = Pool {
            name: "gpu".into(),
            set: Default::default(),
            nodes: 1,
            floor: None,
            setup: Some(setup()),
            setup_id: id,
            sizes: None,
            able: None,
        };
        let told = setup_told(setup_for(&pool, SetupId::default())).unwrap();
        assert_eq!(told, (id, Some(setup())));
        assert_eq!(setup_told(setup_for(&pool, id)).unwrap(), (id, None));
        let mut bad = setup_for(&pool, SetupId::default());
        bad.setup.as_mut().unwrap().timeout_ms = 1;
        assert!(setup_told(bad).is_err());
        assert!(setup_told(internal::PoolSetup::default()).is_err());
    }
}

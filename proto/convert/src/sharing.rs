//! Converts queue rules, guarantees, and per-model GPU quotas.

use crate::names::{user_id, workspace_id};
use crate::{FromProtoEnum, ToProto};
use std::collections::BTreeSet;
use std::fmt::Display;
use yard_common::id::WorkspaceId;
use yard_core::command::QuotaScope;
use yard_core::sharing::{ForcedPreemption, QueueRules};
use yard_core::state::{QuotaUsageKey, State};
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// An access list shows a removed workspace or user as this prefix, followed by the id. That cannot
/// be mistaken for a name, since no name contains a `#`.
const REMOVED_PREFIX: &str = "removed#";

/// Returns the `current` rules with the fields that `update` sets. `State::apply` validates the
/// values.
///
/// # Errors
/// If a workspace or a user does not exist, or `force_preemptible` is not known.
pub fn updated_queue_rules(
    state: &State,
    current: &QueueRules,
    update: &v1::QueueRules,
) -> Result<QueueRules, ConvertError> {
    Ok(QueueRules {
        stop_ms_max: update.stop_max.map_or(current.stop_ms_max, |limit| limit.limit_ms),
        prepare_ms_max: update.prepare_max.map_or(current.prepare_ms_max, |limit| limit.limit_ms),
        keep_default_ms: update.keep_default.map_or(current.keep_default_ms, |keep| keep.limit_ms),
        forced_preemption: match update.force_preemptible {
            // The enum's value 0 means that the field is not set.
            0 => current.forced_preemption,
            number => ForcedPreemption::from_number("force_preemptible", number)?,
        },
        restricts_owners: update.restrict_owners.unwrap_or(current.restricts_owners),
        charges_largest_share: update.charge_largest_share.unwrap_or(current.charges_largest_share),
        allows_fractional_gpus: update.fractional_gpus.unwrap_or(current.allows_fractional_gpus),
        allowed_workspaces: updated_access_list(
            &current.allowed_workspaces,
            update.allowed_workspaces.as_ref(),
            |name| workspace_id(state, name),
        )?,
        allowed_users: updated_access_list(
            &current.allowed_users,
            update.allowed_users.as_ref(),
            |name| user_id(state, name),
        )?,
    })
}

/// Converts a workspace's guarantee, with the usage that is charged to it.
#[must_use]
pub fn guarantee_to_proto(state: &State, workspace: WorkspaceId) -> v1::Guarantee {
    let guarantee = state.sharing.guarantee(workspace);
    let usage = state.quota_table.usage(QuotaUsageKey::Workspace(workspace));
    let model_to_proto = |(slot, gpu_parts)| v1::ModelGuarantee {
        gpu_model: state.sharing.gpu_model_name(slot).into(),
        gpu_parts,
        charged_gpu_parts: usage.charged.toward_guarantee_by_model.get(slot),
    };
    let models: Vec<v1::ModelGuarantee> =
        guarantee.gpu_parts_by_model.iter().map(model_to_proto).collect();
    let charged_to_models: u64 = models.iter().map(|model| model.charged_gpu_parts).sum();
    let total_charge = usage.toward_guarantee();
    v1::Guarantee {
        // The next two fields cover only the GPUs whose model is not in `models`.
        gpu_parts: guarantee.gpu_parts,
        charged_gpu_parts: total_charge.gpu_parts.saturating_sub(charged_to_models),
        cpu_milli: guarantee.cpu_milli,
        charged_cpu_milli: total_charge.cpu_milli,
        models,
    }
}

/// Converts a scope's per-model GPU quotas, with their current usage.
#[must_use]
pub fn model_quotas_to_proto(state: &State, scope: QuotaScope) -> Vec<v1::ModelLimit> {
    let usage_key = match scope {
        QuotaScope::Queue(id) => Some(QuotaUsageKey::Queue(id)),
        QuotaScope::Workspace(id) => Some(QuotaUsageKey::Workspace(id)),
        QuotaScope::Owner(id) => Some(QuotaUsageKey::Owner(id)),
        QuotaScope::EachOwnerInQueue(_) => None,
    };
    let usage = usage_key.map(|key| state.quota_table.usage(key)).unwrap_or_default();
    let quota_to_proto = |(slot, gpu_parts)| v1::ModelLimit {
        gpu_model: state.sharing.gpu_model_name(slot).into(),
        gpu_parts,
        held_gpu_parts: usage.charged.allocated_by_model.get(slot),
    };
    state.quota_table.model_quotas(scope).map(quota_to_proto).collect()
}

pub(crate) fn queue_rules_to_proto(state: &State, rules: &QueueRules) -> v1::QueueRules {
    v1::QueueRules {
        stop_max: Some(v1::DurationLimit { limit_ms: rules.stop_ms_max }),
        prepare_max: Some(v1::DurationLimit { limit_ms: rules.prepare_ms_max }),
        keep_default: Some(v1::DurationLimit { limit_ms: rules.keep_default_ms }),
        force_preemptible: rules.forced_preemption.to_proto().into(),
        restrict_owners: Some(rules.restricts_owners),
        charge_largest_share: Some(rules.charges_largest_share),
        fractional_gpus: Some(rules.allows_fractional_gpus),
        allowed_workspaces: Some(access_list_to_proto(&rules.allowed_workspaces, |id| {
            state.workspaces.get(id).map(|workspace| workspace.name.to_string())
        })),
        allowed_users: Some(access_list_to_proto(&rules.allowed_users, |id| {
            state.principals.get(id).map(|user| user.name.to_string())
        })),
    }
}

fn access_list_to_proto<Id: Copy + Display>(
    ids: &[Id],
    name_of: impl Fn(Id) -> Option<String>,
) -> v1::AccessList {
    let entry_of = |id: &Id| name_of(*id).unwrap_or_else(|| format!("{REMOVED_PREFIX}{id}"));
    // The list is still complete here. The coordinator later removes the names that the client may
    // not see, and counts them in `hidden`.
    v1::AccessList { names: ids.iter().map(entry_of).collect(), hidden: 0 }
}

/// The ids that `update` names, or `current` if there is no update. The entry of a removed
/// workspace or user is accepted only if `current` has its id.
fn updated_access_list<Id: Copy + Display + Ord>(
    current: &[Id],
    update: Option<&v1::AccessList>,
    id_of: impl Fn(&str) -> Result<Id, ConvertError>,
) -> Result<Vec<Id>, ConvertError> {
    let Some(update) = update else { return Ok(current.to_vec()) };
    let mut ids = BTreeSet::new();
    for name in update.names.iter().collect::<BTreeSet<_>>() {
        let removed_id = name
            .strip_prefix(REMOVED_PREFIX)
            .and_then(|number| current.iter().find(|id| id.to_string() == number));
        ids.insert(removed_id.copied().map_or_else(|| id_of(name), Ok)?);
    }
    Ok(ids.into_iter().collect())
}

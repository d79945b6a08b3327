//! Converts users and their role grants.

use crate::{FromProtoEnum, ToProto};
use yard_common::id::PrincipalId;
use yard_core::command::{QuotaScope, Role, RoleGrant};
use yard_core::portal::RoleSource;
use yard_core::state::{Principal, QuotaUsageKey, State};
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// Converts a user, with their current usage (`held`) and their quota (`limit`).
#[must_use]
pub fn user_to_proto(state: &State, id: PrincipalId, user: &Principal) -> v1::User {
    v1::User {
        id: id.0,
        name: user.name.to_string(),
        unix_login: user.unix_login.as_deref().unwrap_or_default().to_string(),
        grants: user.role_grants.iter().map(|grant| grant_to_proto(state, grant)).collect(),
        disabled: user.is_disabled,
        sso: match user.sso.as_ref().map(|sso| sso.role_source) {
            None => v1::Sso::Unspecified,
            Some(RoleSource::Groups) => v1::Sso::Groups,
            Some(RoleSource::Local) => v1::Sso::Local,
        }
        .into(),
        sso_subject: user.sso_subject().unwrap_or_default().into(),
        // Whether an administrator must link the user to a single sign-on account, because the user
        // is not linked to one yet, or is linked to an account of another issuer.
        sso_needs_link: (user.sso.is_some() && user.sso_subject().is_none())
            || state.has_other_issuer(user),
        held: Some(state.quota_table.usage(QuotaUsageKey::Owner(id)).to_proto()),
        limit: state.quota_table.quota(QuotaScope::Owner(id)).map(ToProto::to_proto),
        model_limits: crate::model_quotas_to_proto(state, QuotaScope::Owner(id)),
    }
}

fn grant_to_proto(state: &State, grant: &RoleGrant) -> v1::Grant {
    let workspace = grant.workspace.map(|id| match state.workspaces.get(id) {
        Some(workspace) => workspace.name.to_string(),
        // An empty name would mean all workspaces, so a removed workspace is shown as its id.
        None => id.to_string(),
    });
    let mut message = v1::Grant { workspace: workspace.unwrap_or_default(), role: 0 };
    message.set_role(grant.role.to_proto());
    message
}

/// Converts the role grants of a request, and resolves their workspace names.
///
/// # Errors
/// If a workspace does not exist, or a role is not known.
pub fn grants_from_proto(
    state: &State,
    grants: &[v1::Grant],
) -> Result<Vec<RoleGrant>, ConvertError> {
    let grant_from_proto = |grant: &v1::Grant| {
        let workspace = match grant.workspace.as_str() {
            "" => None,
            name => Some(crate::names::workspace_id(state, name)?),
        };
        Ok(RoleGrant { workspace, role: Role::from_number("role", grant.role)? })
    };
    grants.iter().map(grant_from_proto).collect()
}

//! Users' roles: the role that applies in a workspace, and warnings about role changes and Unix
//! accounts.

use crate::text;
use yard_proto::v1::{Grant, Role, User};

/// The workspace that every cluster has.
pub const DEFAULT_WORKSPACE: &str = "default";
/// The maximum number of names that one message lists. Further names are only counted.
const NAMES_MAX: usize = 10;
/// The workspace name in a grant of a cluster-wide role.
const ALL_WORKSPACES: &str = "";

/// The highest role that applies in a workspace. If `workspace` is `""`, returns the cluster-wide
/// role.
pub fn role_in(grants: &[Grant], workspace: &str) -> Role {
    let applies = |grant: &&Grant| grant.workspace.is_empty() || grant.workspace == workspace;
    grants.iter().filter(applies).map(Grant::role).max().unwrap_or(Role::Unspecified)
}

/// The workspace that a command uses without `--workspace`. The candidates are the workspaces to
/// which the user can submit or, if there are none, those that the user can view. The result is
/// `default` if it is a candidate, or else the only candidate; otherwise `None`.
pub fn default_workspace(grants: &[Grant]) -> Option<&str> {
    let can_submit = grants.iter().any(|grant| grant.role() >= Role::User);
    let required_role = if can_submit { Role::User } else { Role::Viewer };
    if role_in(grants, DEFAULT_WORKSPACE) >= required_role {
        return Some(DEFAULT_WORKSPACE);
    }
    let mut candidates = grants.iter().filter(|grant| grant.role() >= required_role);
    let first_grant = candidates.next()?;
    let is_unique = candidates.next().is_none();
    is_unique.then_some(first_grant.workspace.as_str())
}

/// The hint for a user who has no default workspace, and so must pass `--workspace`.
pub fn choose_workspace_hint(grants: &[Grant]) -> String {
    let names = grants.iter().map(|grant| &grant.workspace).filter(|name| !name.is_empty());
    match abbreviated_list(names) {
        names if names.is_empty() => "ask an admin for a role in a workspace".into(),
        names => format!("set `workspace` to one of your workspaces: {names}"),
    }
}

/// The line that lists all roles of a user.
pub fn roles_line(user: &str, grants: &[Grant]) -> String {
    let describe_grant = |grant: &Grant| match grant.workspace.as_str() {
        ALL_WORKSPACES => format!("{} in all workspaces (cluster-wide)", role_name(grant.role())),
        workspace => format!("{} in workspace {workspace}", role_name(grant.role())),
    };
    let roles: Vec<String> = grants.iter().map(describe_grant).collect();
    format!("roles of {user}: {}", if roles.is_empty() { "none".into() } else { roles.join(", ") })
}

/// Warnings about a role change that grants more, or removes less, than the admin may have meant.
/// `changed_workspaces` are those whose role was set or removed; an empty name stands for the
/// cluster-wide role.
pub fn role_change_warnings(
    user: &str,
    old_grants: &[Grant],
    new_grants: &[Grant],
    changed_workspaces: &[String],
) -> Vec<String> {
    let mut lines = Vec::new();
    let old_cluster_role = role_in(old_grants, ALL_WORKSPACES);
    let cluster_role = role_in(new_grants, ALL_WORKSPACES);
    // Removes the cluster-wide role or, with `--workspace` appended, the role in one workspace.
    let remove_role_command = format!("yard user set {user} --role none");
    let cluster_role_name = role_name(cluster_role);
    if cluster_role > old_cluster_role {
        let old_role_name = if old_cluster_role == Role::Unspecified {
            "none".into()
        } else {
            role_name(old_cluster_role)
        };
        lines.push(format!(
            "this widens access: {user} is now {cluster_role_name} in all workspaces; to undo it: \
             yard user set {user} --role {old_role_name}; to change the role in one workspace, add \
             --workspace NAME"
        ));
    }
    for workspace in changed_workspaces.iter().filter(|name| !name.is_empty()) {
        let workspace_grant = new_grants.iter().find(|grant| grant.workspace == *workspace);
        if cluster_role > workspace_grant.map_or(Role::Unspecified, Grant::role) {
            lines.push(format!(
                "{user} is still {cluster_role_name} in workspace {workspace}, through the \
                 cluster-wide role; to remove that role: {remove_role_command}"
            ));
            return lines;
        }
    }
    let is_cluster_role_changed = changed_workspaces.iter().any(String::is_empty);
    if is_cluster_role_changed {
        // If the cluster-wide role was removed, the admin meant to restrict the user to their
        // workspaces, so the remaining roles need no warning.
        if cluster_role != Role::Unspecified {
            for grant in new_grants.iter().filter(|grant| grant.role() > cluster_role) {
                let role = role_name(grant.role());
                let workspace = &grant.workspace;
                lines.push(format!(
                    "{user} is still {role} in workspace {workspace}; to remove that role: \
                     {remove_role_command} --workspace {workspace}"
                ));
            }
        }
    } else if old_cluster_role != Role::Unspecified {
        lines.push(format!(
            "{user} also has access to all other workspaces, as {cluster_role_name}; to remove \
             that role: {remove_role_command}"
        ));
    }
    lines
}

/// A warning if a user can submit jobs, but has no Unix account to run them.
pub fn missing_account_warning(user: &User) -> Option<String> {
    let can_submit = user.grants.iter().any(|grant| grant.role() >= Role::User);
    (can_submit && user.unix_login.is_empty()).then(|| {
        format!(
            "{0} has no Unix account, so their jobs fail on agents that run as root, except on a \
             `yard dev` cluster and in pools with --create-accounts; to set one: yard user set {0} \
             --unix LOGIN",
            user.name
        )
    })
}

/// A warning if `user` shares a Unix account with a user who can submit to different workspaces.
pub fn shared_account_warning(user: &User, all_users: &[User]) -> Option<String> {
    let allows_submit = |grant: &&Grant| grant.role() >= Role::User;
    let can_submit = |candidate: &User| candidate.grants.iter().any(|grant| allows_submit(&grant));
    // Whether `first` can submit to a workspace to which `second` cannot.
    let has_extra_workspace = |first: &User, second: &User| {
        let mut submit_grants = first.grants.iter().filter(allows_submit);
        submit_grants.any(|grant| role_in(&second.grants, &grant.workspace) < Role::User)
    };
    let submits_to_different_workspaces = |other: &&User| {
        let both_can_submit = can_submit(user) && can_submit(other);
        both_can_submit && (has_extra_workspace(user, other) || has_extra_workspace(other, user))
    };
    let name = &user.name;
    let login = &user.unix_login;
    let users_with_same_login =
        all_users.iter().filter(|other| other.unix_login == *login && !other.disabled);
    let conflicting_users = users_with_same_login.filter(submits_to_different_workspaces);
    let names = abbreviated_list(conflicting_users.map(|other| &other.name));
    (!login.is_empty() && !names.is_empty()).then(|| {
        format!(
            "{name} shares the Unix account {login} with {names}, so their jobs can read each \
             other's files and secrets across workspaces; give each user their own with --unix"
        )
    })
}

/// A note that lists the non-admin users whose cluster-wide role gives them access to a new
/// workspace.
pub fn cluster_wide_access_note(workspace: &str, users: &[User]) -> Option<String> {
    let has_access = |user: &&User| {
        !user.disabled
            && !matches!(role_in(&user.grants, ALL_WORKSPACES), Role::Unspecified | Role::Admin)
    };
    let names = abbreviated_list(users.iter().filter(has_access).map(|user| &user.name));
    (!names.is_empty()).then(|| {
        format!(
            "users with a cluster-wide role can also access {workspace}: {names}; to remove such a \
             role: yard user set NAME --role none"
        )
    })
}

/// Joins the first few items with commas, and counts the rest: `a, b and 3 more`.
pub fn abbreviated_list(mut items: impl Iterator<Item = impl ToString>) -> String {
    let listed_items: Vec<String> =
        items.by_ref().take(NAMES_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => listed_items.join(", "),
        omitted_count => format!("{} and {omitted_count} more", listed_items.join(", ")),
    }
}

fn role_name(role: Role) -> String {
    text::role(role.into()).to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses space-separated grants. Each is `ROLE@WORKSPACE`, or `ROLE` for a cluster-wide role.
    fn parse_grants(text: &str) -> Vec<Grant> {
        let parse_grant = |text: &str| {
            let (role, workspace) = text.split_once('@').unwrap_or((text, ""));
            let role = Role::from_str_name(&format!("ROLE_{}", role.to_uppercase())).unwrap();
            Grant { workspace: workspace.into(), role: role.into() }
        };
        text.split_whitespace().map(parse_grant).collect()
    }

    #[test]
    fn default_workspace_is_default_or_the_only_usable_one() {
        for (roles, expected) in [
            ("user", Some("default")),
            ("viewer", Some("default")),
            ("user admin@speech", Some("default")),
            ("user@default user@speech", Some("default")),
            ("user@speech", Some("speech")),
            ("viewer@speech", Some("speech")),
            ("viewer user@speech", Some("speech")),
            ("viewer@default viewer@vision admin@speech", Some("speech")),
            ("user@speech user@vision", None),
            ("", None),
        ] {
            assert_eq!(default_workspace(&parse_grants(roles)), expected, "{roles}");
        }
    }

    #[test]
    fn surprising_role_changes_get_a_warning() {
        // Each case: the old roles, the new roles, the changed workspace, and a part of each
        // expected warning.
        for (old_roles, new_roles, changed_workspace, expected_parts) in [
            ("", "user", "", &["widens"][..]),
            ("", "user@speech", "speech", &[]),
            ("admin", "viewer", "", &[]),
            ("user user@speech", "user@speech", "", &[]),
            ("admin@vision", "viewer@vision", "vision", &[]),
            ("admin@vision", "viewer admin@vision", "", &["widens", "still admin in workspace"]),
            ("user", "user viewer@speech", "speech", &["still user in workspace speech"]),
            ("user user@speech", "user", "speech", &["still user in workspace speech"]),
            ("user", "user user@speech", "speech", &["all other workspaces"]),
        ] {
            let lines = role_change_warnings(
                "cat",
                &parse_grants(old_roles),
                &parse_grants(new_roles),
                &[changed_workspace.into()],
            );
            assert_eq!(lines.len(), expected_parts.len(), "{old_roles} to {new_roles}: {lines:?}");
            assert!(
                lines.iter().zip(expected_parts).all(|(line, part)| line.contains(part)),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn a_user_who_can_submit_needs_a_unix_account() {
        let has_warning = |login: &str, roles: &str| {
            let user =
                User { unix_login: login.into(), grants: parse_grants(roles), ..User::default() };
            missing_account_warning(&user).is_some()
        };
        assert!(has_warning("", "user@vision"));
        assert!(!has_warning("ci", "user@vision") && !has_warning("", "viewer"));
    }

    #[test]
    fn a_unix_account_that_spans_workspaces_gets_a_warning() {
        let user = |name: &str, login: &str, roles: &str| User {
            name: name.into(),
            unix_login: login.into(),
            grants: parse_grants(roles),
            ..User::default()
        };
        let ann = user("ann", "lab", "user@vision");
        let has_warning =
            |other_user: User| shared_account_warning(&ann, &[ann.clone(), other_user]).is_some();
        assert!(
            has_warning(user("ben", "lab", "user@speech"))
                && has_warning(user("ben", "lab", "admin"))
        );
        assert!(!has_warning(user("ben", "lab", "admin@vision")));
        assert!(!has_warning(user("ben", "lab", "viewer@speech")));
        assert!(!has_warning(user("ben", "ben", "user@speech")));
    }
}

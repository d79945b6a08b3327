//! Roles: what they allow, and the warnings about changes to them.

use crate::text;
use yard_proto::v1::{Grant, Role, User};

/// The workspace that every cluster has.
pub const DEFAULT_WORKSPACE: &str = "default";
/// The names that one message lists. Further ones are only counted.
const NAMES_MAX: usize = 10;

/// The role that applies in a workspace; with an empty name, the cluster-wide role.
pub fn role_in(grants: &[Grant], workspace: &str) -> Role {
    let applies = |grant: &&Grant| grant.workspace.is_empty() || grant.workspace == workspace;
    grants.iter().filter(applies).map(Grant::role).max().unwrap_or(Role::Unspecified)
}

/// The workspace of commands that name none: `default` if the user can submit to it, and otherwise
/// the only workspace to which the user can. For a user who can submit nowhere, the same rule
/// applies to viewing.
pub fn default_workspace(grants: &[Grant]) -> Option<&str> {
    let can_submit = grants.iter().any(|grant| grant.role() >= Role::User);
    let needed = if can_submit { Role::User } else { Role::Viewer };
    if role_in(grants, DEFAULT_WORKSPACE) >= needed {
        return Some(DEFAULT_WORKSPACE);
    }
    let mut candidates = grants.iter().filter(|grant| grant.role() >= needed);
    candidates.next().filter(|_| candidates.next().is_none()).map(|only| only.workspace.as_str())
}

/// The fix for a command that needs one of the user's workspaces.
pub fn choose_workspace(grants: &[Grant]) -> String {
    let names = grants.iter().map(|grant| &grant.workspace).filter(|name| !name.is_empty());
    match listed(names) {
        names if names.is_empty() => "ask an admin for a role in a workspace".into(),
        names => format!("pass --workspace with one of your workspaces: {names}"),
    }
}

/// The line that lists all roles of a user.
pub fn roles_line(user: &str, grants: &[Grant]) -> String {
    let role = |grant: &Grant| match grant.workspace.as_str() {
        "" => format!("{} in all workspaces (cluster-wide)", name_of(grant.role())),
        workspace => format!("{} in workspace {workspace}", name_of(grant.role())),
    };
    let roles: Vec<String> = grants.iter().map(role).collect();
    format!("roles of {user}: {}", if roles.is_empty() { "none".into() } else { roles.join(", ") })
}

/// Warnings about a change that grants more, or removes less, than its author may have meant.
/// `changed` has the workspaces whose role was set or removed; an empty name is the cluster.
pub fn warnings(user: &str, before: &[Grant], after: &[Grant], changed: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    let was = role_in(before, "");
    let cluster_wide = role_in(after, "");
    let remove = format!("yard user set {user} --role none");
    let role = name_of(cluster_wide);
    if cluster_wide > was {
        let undo = if was == Role::Unspecified { "none".into() } else { name_of(was) };
        lines.push(format!(
            "this widens access: {user} is now {role} in all workspaces; to undo it: yard user set \
             {user} --role {undo}; to change the role in one workspace, add --workspace NAME"
        ));
    }
    for workspace in changed.iter().filter(|name| !name.is_empty()) {
        let own = after.iter().find(|grant| grant.workspace == *workspace);
        if cluster_wide > own.map_or(Role::Unspecified, Grant::role) {
            lines.push(format!(
                "{user} is still {role} in workspace {workspace}, through the cluster-wide role; \
                 to remove that role: {remove}"
            ));
            return lines;
        }
    }
    if changed.iter().any(String::is_empty) {
        let kept = after.iter().filter(|grant| grant.role() > cluster_wide);
        // Removing the cluster-wide role is the way to restrict a user to their workspaces.
        lines.extend(kept.filter(|_| cluster_wide != Role::Unspecified).map(|grant| {
            let role = name_of(grant.role());
            let workspace = &grant.workspace;
            format!(
                "{user} is still {role} in workspace {workspace}; to remove that role: {remove} \
                 --workspace {workspace}"
            )
        }));
    } else if was != Role::Unspecified {
        lines.push(format!(
            "{user} also has access to all other workspaces, as {role}; to remove that role: \
             {remove}"
        ));
    }
    lines
}

/// A warning if a user can submit jobs, but has no Unix account to run them.
pub fn missing_account_warning(user: &User) -> Option<String> {
    let submits = user.grants.iter().any(|grant| grant.role() >= Role::User);
    (submits && user.unix_login.is_empty()).then(|| {
        format!(
            "{0} has no Unix account, so their jobs fail on agents that run as root, except on a \
             `yard dev` cluster and in pools with --create-accounts; to set one: yard user set {0} \
             --unix LOGIN",
            user.name
        )
    })
}

/// A warning if a user shares a Unix account with a user of other workspaces.
pub fn shared_account_warning(user: &User, all: &[User]) -> Option<String> {
    let is_separate = |other: &User| {
        let lacks = |one: &User, grant: &Grant| role_in(&one.grants, &grant.workspace) < Role::User;
        let submits = |grant: &&Grant| grant.role() >= Role::User;
        let mut own = user.grants.iter().filter(submits);
        let mut theirs = other.grants.iter().filter(submits);
        let both_submit = own.clone().next().is_some() && theirs.clone().next().is_some();
        both_submit && (own.any(|it| lacks(other, it)) || theirs.any(|it| lacks(user, it)))
    };
    let name = &user.name;
    let login = &user.unix_login;
    let same = all.iter().filter(|other| other.unix_login == *login && !other.disabled);
    let names = listed(same.filter(|other| is_separate(other)).map(|other| &other.name));
    (!login.is_empty() && !names.is_empty()).then(|| {
        format!(
            "{name} shares the Unix account {login} with {names}, so their jobs can read each \
             other's files and secrets across workspaces; give each user their own with --unix"
        )
    })
}

/// A note on the users, other than admins, who can access a new workspace without a role in it.
pub fn cluster_wide_note(workspace: &str, users: &[User]) -> Option<String> {
    let has_access = |user: &&User| {
        !user.disabled && !matches!(role_in(&user.grants, ""), Role::Unspecified | Role::Admin)
    };
    let names = listed(users.iter().filter(has_access).map(|user| &user.name));
    (!names.is_empty()).then(|| {
        format!(
            "users with a cluster-wide role can also access {workspace}: {names}; to remove such a \
             role: yard user set NAME --role none"
        )
    })
}

/// The first few items, separated by commas, and the number of the others.
pub fn listed(mut items: impl Iterator<Item = impl ToString>) -> String {
    let first: Vec<String> = items.by_ref().take(NAMES_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

fn name_of(role: Role) -> String {
    text::role(role.into()).to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses roles such as `user admin@vision`.
    fn grants(text: &str) -> Vec<Grant> {
        let grant = |text: &str| {
            let (role, workspace) = text.split_once('@').unwrap_or((text, ""));
            let role = Role::from_str_name(&format!("ROLE_{}", role.to_uppercase())).unwrap();
            Grant { workspace: workspace.into(), role: role.into() }
        };
        text.split_whitespace().map(grant).collect()
    }

    #[test]
    fn the_default_workspace_is_the_only_one_that_makes_sense() {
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
            assert_eq!(default_workspace(&grants(roles)), expected, "{roles}");
        }
    }

    #[test]
    fn surprising_changes_of_roles_get_a_warning() {
        for (before, after, changed, expected) in [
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
            let found = warnings("cat", &grants(before), &grants(after), &[changed.into()]);
            assert_eq!(found.len(), expected.len(), "{before} to {after}: {found:?}");
            assert!(
                found.iter().zip(expected).all(|(line, part)| line.contains(part)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_user_who_can_submit_needs_a_unix_account() {
        let warns = |login: &str, roles: &str| {
            let user = User { unix_login: login.into(), grants: grants(roles), ..User::default() };
            missing_account_warning(&user).is_some()
        };
        assert!(warns("", "user@vision"));
        assert!(!warns("ci", "user@vision") && !warns("", "viewer"));
    }

    #[test]
    fn a_unix_account_that_spans_workspaces_gets_a_warning() {
        let user = |name: &str, login: &str, roles: &str| User {
            name: name.into(),
            unix_login: login.into(),
            grants: grants(roles),
            ..User::default()
        };
        let ann = user("ann", "lab", "user@vision");
        let warns = |other: User| shared_account_warning(&ann, &[ann.clone(), other]).is_some();
        assert!(warns(user("ben", "lab", "user@speech")) && warns(user("ben", "lab", "admin")));
        assert!(!warns(user("ben", "lab", "admin@vision")));
        assert!(!warns(user("ben", "lab", "viewer@speech")));
        assert!(!warns(user("ben", "ben", "user@speech")));
    }
}

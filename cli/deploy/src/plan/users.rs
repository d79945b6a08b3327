//! Decides who administers the cluster, and which users are added.

use crate::cluster::{ClusterUser, ClusterView};
use crate::file::{ClusterFile, User};
use yard_common::name::is_user_name;

/// The name and the Unix account of a new administrator if no login is usable, as when the SSH
/// logins and the local user are all root.
const FALLBACK_ADMIN: &str = "trainer";

/// The users of the cluster file, with the administrator first. An existing user keeps its Unix
/// account, unless the file names one. `logins` are the hosts' SSH logins, and then the local user.
/// `view` is the existing cluster, if there is one and it could be read.
pub(crate) fn resolve(
    file: &ClusterFile,
    logins: &[&str],
    view: Option<&ClusterView>,
) -> Vec<User> {
    let admin = file.admin.clone().unwrap_or_else(|| default_admin(file, logins, view));
    let others = file.users.iter().filter(|user| user.name != admin.name).cloned();
    let mut users: Vec<User> = [admin.clone()].into_iter().chain(others).collect();
    // By default, the account equals the user's name. Such an account is treated as if the file
    // named none.
    for user in users.iter_mut().filter(|user| user.account == user.name) {
        let existing = view.and_then(|view| view.user(&user.name));
        if let Some(existing) = existing.filter(|existing| !existing.unix.is_empty()) {
            user.account = existing.unix.clone();
        }
    }
    users
}

fn default_admin(file: &ClusterFile, logins: &[&str], view: Option<&ClusterView>) -> User {
    let admins = || view.iter().flat_map(|view| &view.users).filter(|user| user.is_admin());
    let is_usable = |login: &&str| *login != "root" && is_user_name(&login.to_ascii_lowercase());
    let first_usable_login = logins.iter().copied().find(is_usable);
    // Keep an existing administrator whose Unix account is one of the logins, even if the hosts are
    // reordered. The logins are searched from the end, so the local user takes precedence. If no
    // login is usable, keep any existing administrator instead of creating `FALLBACK_ADMIN`.
    let find_admin_by_login = |login: &&str| admins().find(|admin| admin.unix == *login);
    let existing = match first_usable_login {
        Some(_) => logins.iter().rev().find_map(find_admin_by_login),
        None => admins().next(),
    };
    let (name, account) = match (existing, first_usable_login) {
        // `resolve` fills in the Unix account of an existing user.
        (Some(admin), _) => (admin.name.clone(), admin.name.clone()),
        (None, Some(login)) => (login.to_ascii_lowercase(), login.to_string()),
        (None, None) => (FALLBACK_ADMIN.to_string(), FALLBACK_ADMIN.to_string()),
    };
    let listed = file.users.iter().find(|user| user.name == name).cloned();
    listed.unwrap_or(User { name, account, uid: None })
}

/// The arguments of the `yard` commands that add or update `users`. The first user becomes an
/// administrator.
pub(crate) fn commands(users: &[User], view: &ClusterView) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    for (index, user) in users.iter().enumerate() {
        let existing = view.user(&user.name);
        let mut flags = Vec::new();
        let has_explicit_account = user.account != user.name;
        let needs_account = |existing: &ClusterUser| {
            existing.unix.is_empty() || (has_explicit_account && existing.unix != user.account)
        };
        if existing.is_none_or(needs_account) {
            flags.push(format!("--unix={}", user.account));
        }
        if index == 0 && existing.is_none_or(|existing| !existing.is_admin()) {
            flags.push("--role=admin".into());
        }
        if !flags.is_empty() {
            let subcommand = if existing.is_some() { "set" } else { "add" };
            commands
                .push([vec!["user".into(), subcommand.into(), user.name.clone()], flags].concat());
        }
    }
    commands
}

//! Decides which users are added, and under whose name a deployment acts.
//!
//! **Invariant.** A deployment never raises the rights of a user who exists: an outdated copy of
//! the cluster file must not undo a demotion.

use crate::Problem;
use crate::cluster::{ClusterUser, ClusterView};
use crate::file::{ClusterFile, User};
use yard_common::name::is_user_name;

/// The name and the Unix account of a new administrator if no login is usable, as when the SSH
/// logins and the local user are all root.
const FALLBACK_ADMIN: &str = "trainer";

/// What is known about the person who runs the deployment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Caller<'a> {
    /// The user of their working login to the cluster.
    pub(crate) logged_in_as: Option<&'a str>,
    /// Their account on this computer.
    pub(crate) local_user: &'a str,
    /// The hosts' SSH logins.
    pub(crate) ssh_logins: &'a [&'a str],
}

/// The users of a deployment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Users {
    /// The enabled users of the file. The first is an administrator, whom the file may not list.
    pub(crate) listed: Vec<User>,
    /// The administrator to whom the audit log credits the changes.
    pub(crate) operator: String,
    /// Whether a caller without a working login is logged in as `operator`.
    pub(crate) may_log_in: bool,
}

/// Chooses the users and the operator. An existing user keeps its Unix account, unless the file
/// names one. `view` is the existing cluster, if there is one and it could be read.
pub(crate) fn resolve(file: &ClusterFile, caller: Caller<'_>, view: Option<&ClusterView>) -> Users {
    let existing = |name: &str| view.and_then(|view| view.user(name));
    let default_admins = [default_admin(file, caller)];
    let named = if file.admins.is_empty() { &default_admins[..] } else { &file.admins };
    // Only a new cluster gets an administrator whom the file does not name.
    let is_created = view.is_none() || !file.admins.is_empty();
    let is_admin = |user: &User| existing(&user.name).map_or(is_created, ClusterUser::is_admin);
    let mut admins: Vec<User> = named.iter().filter(|user| is_admin(user)).cloned().collect();
    let named_admin_count = admins.len();
    let cluster_users = view.iter().flat_map(|view| &view.users);
    admins.extend(cluster_users.filter(|user| user.is_admin()).map(|user| {
        let listed = file.users.iter().find(|listed| listed.name == user.name).cloned();
        // Test jobs need an account, which an administrator of `yard coordinator init` may lack.
        let account = if user.unix.is_empty() { &default_admins[0].account } else { &user.unix };
        listed.unwrap_or(User { name: user.name.clone(), account: account.clone(), uid: None })
    }));
    let with_account = |mut user: User| {
        // An account that equals the user's name is treated as if the file named none.
        let known = existing(&user.name).filter(|known| !known.unix.is_empty());
        if let Some(known) = known.filter(|_| user.account == user.name) {
            user.account = known.unix.clone();
        }
        user
    };
    let admins: Vec<User> = admins.into_iter().map(with_account).collect();

    let is_local =
        |user: &&User| user.name == caller.local_user || user.account == caller.local_user;
    let own = admins.iter().find(|user| Some(user.name.as_str()) == caller.logged_in_as);
    let by_name = admins.iter().find(|user| user.name == caller.local_user);
    let own = own.or(by_name).or(admins.iter().find(is_local));
    let by_ssh_login = admins.iter().find(|user| caller.ssh_logins.contains(&&*user.account));
    let usual = admins[..named_admin_count].first().or(by_ssh_login).or(admins.first());
    // The state machine keeps at least one administrator, so `named` is only a last resort.
    let usual = usual.unwrap_or(&named[0]);
    let is_retired = |user: &User| existing(&user.name).is_some_and(|known| !known.is_admin());
    let may_be_retired =
        named.iter().filter(is_local).any(is_retired) || named.iter().all(is_retired);

    let operator = own.unwrap_or(usual);
    let is_in_file = named[..].iter().chain(&file.users).any(|user| user.name == operator.name);
    let first = if is_in_file { operator } else { usual };
    let others = file.admins.iter().chain(&file.users).filter(|user| user.name != first.name);
    let others = others.filter(|user| existing(&user.name).is_none_or(|known| !known.disabled));
    Users {
        listed: [first].into_iter().chain(others).cloned().map(with_account).collect(),
        operator: operator.name.clone(),
        may_log_in: own.is_some() || !may_be_retired,
    }
}

/// Makes `operator` the first of `users`, who runs the test jobs. Its account must exist on all
/// nodes.
pub(crate) fn put_first(users: &mut Vec<User>, operator: &ClusterUser) {
    if users.iter().all(|user| user.name != operator.name) {
        let ClusterUser { name, unix, .. } = operator;
        users.insert(0, User { name: name.clone(), account: unix.clone(), uid: None });
    }
}

/// The administrator of a cluster whose file names none.
fn default_admin(file: &ClusterFile, caller: Caller<'_>) -> User {
    let is_usable = |login: &&str| *login != "root" && is_user_name(&login.to_ascii_lowercase());
    let mut logins = caller.ssh_logins.iter().copied().chain([caller.local_user]);
    let account = logins.find(is_usable).unwrap_or(FALLBACK_ADMIN);
    let name = account.to_ascii_lowercase();
    let listed = file.users.iter().find(|user| user.name == name).cloned();
    listed.unwrap_or(User { name, account: account.into(), uid: None })
}

/// The arguments of the `yard` commands that add or update `users`, which [`resolve`] has listed.
pub(crate) fn commands(file: &ClusterFile, users: &[User], view: &ClusterView) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    for (index, user) in users.iter().enumerate() {
        let command = |subcommand: &str| {
            let account_flag = format!("--unix={}", user.account);
            vec!["user".into(), subcommand.into(), user.name.clone(), account_flag]
        };
        let has_explicit_account = user.account != user.name;
        let needs_account = |existing: &ClusterUser| {
            existing.unix.is_empty() || (has_explicit_account && existing.unix != user.account)
        };
        match view.user(&user.name) {
            Some(existing) if needs_account(existing) => commands.push(command("set")),
            Some(_) => {}
            None => {
                let is_admin =
                    index == 0 || file.admins.iter().any(|admin| admin.name == user.name);
                let role_flag = is_admin.then(|| "--role=admin".to_string());
                commands.push(command("add").into_iter().chain(role_flag).collect());
            }
        }
    }
    commands
}

/// Warns where the file's administrators differ from those of the cluster.
pub(crate) fn compare(file: &ClusterFile, view: &ClusterView) -> Vec<Problem> {
    let compare_user = |user: &ClusterUser| {
        let name = &user.name;
        let is_listed = file.admins.iter().any(|admin| admin.name == *name);
        let (message, fix) = if is_listed && user.disabled {
            let fix = format!("remove the user from `admin`, or run `yard user enable {name}`");
            ("the file lists this administrator, who stays disabled", fix)
        } else if is_listed && !user.is_admin() {
            let fix =
                format!("move the user to `users`, or run `yard user set {name} --role admin`");
            ("the file lists this user under `admin`, but an existing user is never promoted", fix)
        } else if !is_listed && user.is_admin() && !file.admins.is_empty() {
            let fix = format!(
                "add the user to `admin`; or log in as another administrator, with a token from \
                 `yard user invite`, and run `yard user disable {name}`"
            );
            ("this user is an administrator, but the file does not list them under `admin`", fix)
        } else {
            return None;
        };
        Some(Problem::warning(name, message, fix))
    };
    view.users.iter().filter_map(compare_user).collect()
}

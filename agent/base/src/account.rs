//! The account that ranks run as.

use crate::dropped_groups::Membership;
use crate::prepare_error::PrepareError;
use nix::unistd::{Uid, User, geteuid, getgrouplist};
use std::ffi::CString;
use std::path::Path;
use yard_agent_sys::Identity;

/// User and group that copies for all accounts are made by: nobody's, and so without any right but
/// those that everybody has. systemd and distributions leave this number out.
pub const EVERYBODY: u32 = 65_533;

/// A unix account, as the node's name service knows it.
#[derive(Clone, Debug)]
pub struct Account {
    /// Login.
    pub name: String,
    /// Home directory.
    pub home: String,
    /// Login shell.
    pub shell: String,
    /// User and main group.
    pub uid: u32,
    /// Main group.
    pub gid: u32,
    /// Whom a process becomes; none: it already is.
    pub identity: Option<Identity>,
    /// The account's groups that its processes do not get.
    pub dropped_groups: Vec<String>,
}

impl Account {
    /// Whoever makes copies for all accounts.
    pub fn everybody() -> Account {
        let (name, home, shell) = (String::new(), "/".into(), "/bin/false".into());
        Account {
            name,
            home,
            shell,
            uid: EVERYBODY,
            gid: EVERYBODY,
            identity: None,
            dropped_groups: Vec::new(),
        }
    }

    /// Gives a file to it. Only root gives away; anybody else keeps what is theirs anyway.
    pub fn give(&self, path: &Path) -> Result<(), PrepareError> {
        if !geteuid().is_root() {
            return Ok(());
        }
        std::os::unix::fs::lchown(path, Some(self.uid), Some(self.gid))
            .map_err(|source| PrepareError::Scratch { path: path.into(), source })
    }

    /// For tests: an unprivileged account if this process is root, or else its own.
    #[doc(hidden)]
    pub fn nobody() -> Account {
        let (uid, gid) = match User::from_name("nobody").ok().flatten() {
            Some(nobody) if geteuid().is_root() => (nobody.uid.as_raw(), nobody.gid.as_raw()),
            _ => (geteuid().as_raw(), nix::unistd::getegid().as_raw()),
        };
        let (name, home, shell) = ("nobody".into(), "/".into(), "/bin/sh".into());
        Account { name, home, shell, uid, gid, identity: None, dropped_groups: Vec::new() }
    }
}

/// What a node says of the accounts that its jobs run as.
pub struct Policy<'a> {
    /// The node's name.
    pub node: &'a str,
    /// An owner without a login gets that of the agent, and the agent's own account is one as any
    /// other, even if it is root.
    pub as_agent: bool,
    /// Accounts with the rights of root that jobs may run as.
    pub roots: &'a [String],
    /// Names or GIDs of the groups that jobs do not get.
    pub dropped_groups: &'a [String],
}

/// The same, for those who keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountPolicy {
    /// The node's name.
    pub node: String,
    /// Whether an owner without a login gets the agent's account.
    pub as_agent: bool,
    /// Accounts with root privileges that jobs may run as.
    pub roots: Vec<String>,
    /// Names or GIDs of the groups that jobs do not get.
    pub dropped_groups: Vec<String>,
}

/// The account on this node of somebody who runs nothing there: that which a job of theirs would
/// run as.
///
/// # Errors
/// If there is none, or jobs may not run as it.
pub fn account_of(login: Option<&str>, policy: &AccountPolicy) -> Result<Account, PrepareError> {
    let AccountPolicy { node, as_agent, roots, dropped_groups } = policy;
    resolve(login, &Policy { node, as_agent: *as_agent, roots, dropped_groups })
}

/// The account of a job's owner on this node.
pub fn resolve(login: Option<&str>, policy: &Policy<'_>) -> Result<Account, PrepareError> {
    let Policy { node, as_agent, roots, dropped_groups } = *policy;
    let own = geteuid();
    let user = match login {
        Some(login) => by_name(login)?.ok_or_else(|| PrepareError::NoAccount {
            login: login.to_string(),
            node: node.to_string(),
        })?,
        None if own.is_root() && !as_agent => return Err(PrepareError::NoLogin),
        None => by_uid(own, node)?,
    };
    if !own.is_root() && user.uid != own {
        let own = by_uid(own, node)?.name;
        return Err(PrepareError::OtherAccount { login: user.name, own, node: node.to_string() });
    }
    let is_own = as_agent && user.uid == own;
    if user.uid.is_root() && !is_own && !roots.contains(&user.name) {
        return Err(PrepareError::Root { login: user.name, node: node.to_string() });
    }
    // The system calls take the first for "no change". A job that was the second could change what
    // those of others read.
    if [u32::MAX, EVERYBODY].contains(&user.uid.as_raw()) || user.gid.as_raw() == u32::MAX {
        return Err(PrepareError::NoAccount { login: user.name, node: node.to_string() });
    }
    let (identity, dropped_groups) = if own.is_root() && !user.uid.is_root() {
        let mut groups = Membership { primary: user.gid.as_raw(), all: groups(&user)? };
        let lookup = |errno| PrepareError::Lookup { login: user.name.clone(), errno };
        let dropped = groups.remove(dropped_groups).map_err(lookup)?;
        let uid = user.uid.as_raw();
        (Some(Identity { uid, gid: groups.primary, groups: groups.all }), dropped)
    } else {
        (None, Vec::new())
    };
    Ok(Account {
        home: user.dir.to_string_lossy().into_owned(),
        shell: user.shell.to_string_lossy().into_owned(),
        uid: user.uid.as_raw(),
        gid: identity.as_ref().map_or(user.gid.as_raw(), |identity| identity.gid),
        name: user.name,
        identity,
        dropped_groups,
    })
}

/// Whom a process becomes that is to see what a login sees; none: it already is that one.
///
/// # Errors
/// If there is no such account here, or this process cannot become it.
pub fn identity_of(
    login: &str,
    dropped_groups: &[String],
) -> Result<Option<Identity>, PrepareError> {
    let policy =
        Policy { node: "this", as_agent: true, roots: &[login.to_string()], dropped_groups };
    Ok(resolve(Some(login), &policy)?.identity)
}

/// The argument that names the account of a helper program: `LOGIN[:DROPPED_GROUP]...`. An empty
/// login stands for the agent's own account.
#[must_use]
pub fn helper_argument(login: &str, dropped_groups: &[String]) -> String {
    dropped_groups.iter().fold(login.to_string(), |argument, group| argument + ":" + group)
}

/// The identity that a [`helper_argument`] names; none: this process already has it.
///
/// # Errors
/// As for [`identity_of`].
pub fn helper_identity(argument: &str) -> Result<Option<Identity>, PrepareError> {
    let mut parts = argument.split(':');
    match parts.next() {
        None | Some("") => Ok(None),
        Some(login) => identity_of(login, &parts.map(String::from).collect::<Vec<_>>()),
    }
}

/// The login of this process, if it has one.
#[must_use]
pub fn own_login() -> Option<String> {
    User::from_uid(geteuid()).ok().flatten().map(|user| user.name)
}

fn by_name(login: &str) -> Result<Option<User>, PrepareError> {
    User::from_name(login).map_err(|errno| PrepareError::Lookup { login: login.to_string(), errno })
}

fn by_uid(uid: Uid, node: &str) -> Result<User, PrepareError> {
    let login = uid.to_string();
    match User::from_uid(uid) {
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(PrepareError::NoAccount { login, node: node.to_string() }),
        Err(errno) => Err(PrepareError::Lookup { login, errno }),
    }
}

fn groups(user: &User) -> Result<Vec<u32>, PrepareError> {
    let lookup = |errno| PrepareError::Lookup { login: user.name.clone(), errno };
    let name =
        CString::new(user.name.as_str()).map_err(|_| PrepareError::Nul(user.name.clone()))?;
    let groups = getgrouplist(&name, user.gid).map_err(lookup)?;
    Ok(groups.into_iter().map(|gid| gid.as_raw()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_login_names_node_and_fix() {
        let error = resolve(Some("no-such-login"), &policy(false, &[])).unwrap_err();
        assert_eq!(error.step(), yard_common::cause::PrepareStep::Account);
        let text = error.to_string();
        assert!(text.starts_with("there is no account no-such-login on node n1;"), "{text}");
    }

    fn policy(as_agent: bool, roots: &[String]) -> Policy<'_> {
        Policy { node: "n1", as_agent, roots, dropped_groups: &[] }
    }

    #[test]
    fn only_root_becomes_somebody_else() {
        let own = geteuid();
        let login = User::from_uid(own).unwrap().unwrap().name;
        let named = [login.clone()];
        assert_eq!(resolve(Some(&login), &policy(false, &named)).unwrap().identity, None);
        if own.is_root() {
            let nobody = resolve(Some("nobody"), &policy(true, &[])).unwrap();
            assert_eq!(nobody.identity.unwrap().uid, nobody.uid);
            let error = resolve(None, &policy(false, &[])).unwrap_err();
            // No other try and no other machine would change it.
            assert_eq!(error.step().fault(), yard_common::cause::Fault::User);
            assert!(error.to_string().contains("yard user set NAME --unix LOGIN"), "{error}");
            assert_eq!(resolve(None, &policy(true, &[])).unwrap().name, login);
        } else {
            let error = resolve(Some("root"), &policy(false, &named)).unwrap_err();
            assert!(matches!(error, PrepareError::OtherAccount { .. }), "{error}");
            assert_eq!(resolve(None, &policy(false, &[])).unwrap().name, login);
        }
    }

    #[test]
    fn helper_programs_drop_the_same_groups() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let plain = helper_identity(&helper_argument("daemon", &[])).unwrap().unwrap();
        let dropped = ["docker".to_string(), plain.gid.to_string()];
        let reduced = helper_identity(&helper_argument("daemon", &dropped)).unwrap().unwrap();
        assert!(reduced.gid != plain.gid && !reduced.groups.contains(&plain.gid), "{reduced:?}");
        assert_eq!(helper_identity(&helper_argument("", &dropped)).unwrap(), None);
    }

    #[test]
    fn jobs_run_as_root_only_where_that_account_is_named_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let error = resolve(Some("root"), &policy(false, &["toor".into()])).unwrap_err();
        assert!(matches!(error, PrepareError::Root { .. }), "{error}");
        assert_eq!(error.step(), yard_common::cause::PrepareStep::Account);
        let named = ["root".to_string()];
        assert_eq!(resolve(Some("root"), &policy(false, &named)).unwrap().uid, 0);
        assert_eq!(resolve(Some("root"), &policy(true, &[])).unwrap().uid, 0);
    }
}

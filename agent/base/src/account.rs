//! Resolves the Unix account that ranks run as, and checks it against the node's policy.

use crate::dropped_groups::GroupMembership;
use crate::prepare_error::PrepareError;
use nix::unistd::{Uid, User, geteuid, getgrouplist};
use std::ffi::CString;
use std::path::Path;
use yard_agent_sys::UnixIdentity;

/// The UID and GID that own the public input copies: cached inputs that all accounts may read. No
/// account has this id, so a process with it can access only files that are open to all users.
/// systemd and distributions leave it unassigned.
pub const PUBLIC_CACHE_OWNER_ID: u32 = 65_533;

/// A Unix account, resolved through the node's name service.
#[derive(Clone, Debug)]
pub struct Account {
    /// The login name.
    pub name: String,
    /// Home directory.
    pub home: String,
    /// Login shell.
    pub shell: String,
    /// The user id.
    pub uid: u32,
    /// The primary group id.
    pub gid: u32,
    /// The ids that a process must switch to in order to run as this account; `None` if no switch
    /// is needed.
    pub identity: Option<UnixIdentity>,
    /// The groups that the account is a member of, but that are withheld from its job processes.
    pub dropped_groups: Vec<String>,
}

impl Account {
    /// The pseudo-account that creates the public input copies.
    pub fn public_cache_owner() -> Account {
        Account {
            name: String::new(),
            home: "/".into(),
            shell: "/bin/false".into(),
            uid: PUBLIC_CACHE_OWNER_ID,
            gid: PUBLIC_CACHE_OWNER_ID,
            identity: None,
            dropped_groups: Vec::new(),
        }
    }

    /// Makes this account the owner of a file. Does nothing unless this process is root, since an
    /// unprivileged agent runs jobs under its own account.
    pub fn chown(&self, path: &Path) -> Result<(), PrepareError> {
        if !geteuid().is_root() {
            return Ok(());
        }
        std::os::unix::fs::lchown(path, Some(self.uid), Some(self.gid))
            .map_err(|source| PrepareError::FileAccess { path: path.into(), source })
    }

    /// For tests: the account `nobody` if this process is root, or else this process's own ids.
    #[doc(hidden)]
    pub fn nobody() -> Account {
        let (uid, gid) = match User::from_name("nobody").ok().flatten() {
            Some(nobody) if geteuid().is_root() => (nobody.uid.as_raw(), nobody.gid.as_raw()),
            _ => (geteuid().as_raw(), nix::unistd::getegid().as_raw()),
        };
        let name = "nobody".into();
        let home = "/".into();
        let shell = "/bin/sh".into();
        Account { name, home, shell, uid, gid, identity: None, dropped_groups: Vec::new() }
    }
}

/// The borrowed form of [`AccountPolicy`].
pub struct AccountPolicyRef<'a> {
    /// The node's name; empty if it is unknown.
    pub node: &'a str,
    /// Whether jobs may run as the agent's account even if that is root. A job whose owner has no
    /// login then gets that account.
    pub allows_agent_account: bool,
    /// Accounts with root privileges that jobs may run as.
    pub root_logins: &'a [String],
    /// Names or GIDs of the groups that are withheld from jobs.
    pub dropped_groups: &'a [String],
}

/// A node's rules for the accounts that its jobs run as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountPolicy {
    /// The node's name.
    pub node: String,
    /// Whether jobs may run as the agent's account even if that is root. A job whose owner has no
    /// login then gets that account.
    pub allows_agent_account: bool,
    /// Accounts with root privileges that jobs may run as.
    pub root_logins: Vec<String>,
    /// Names or GIDs of the groups that are withheld from jobs.
    pub dropped_groups: Vec<String>,
}

/// Like [`resolve_with_policy_ref`], but takes the owned form of the policy.
///
/// # Errors
/// If the account does not exist, or jobs may not run as it.
pub fn resolve_account(
    login: Option<&str>,
    policy: &AccountPolicy,
) -> Result<Account, PrepareError> {
    let AccountPolicy { node, allows_agent_account, root_logins, dropped_groups } = policy;
    resolve_with_policy_ref(
        login,
        &AccountPolicyRef {
            node,
            allows_agent_account: *allows_agent_account,
            root_logins,
            dropped_groups,
        },
    )
}

/// Resolves the account of a job's owner on this node, and checks it against the policy. `login` is
/// `None` if the owner has no Unix login.
pub fn resolve_with_policy_ref(
    login: Option<&str>,
    policy: &AccountPolicyRef<'_>,
) -> Result<Account, PrepareError> {
    let AccountPolicyRef { node, allows_agent_account, root_logins, dropped_groups } = *policy;
    let agent_uid = geteuid();
    let user = match login {
        Some(login) => user_by_name(login)?.ok_or_else(|| PrepareError::NoAccount {
            login: login.to_string(),
            node: node.to_string(),
        })?,
        None if agent_uid.is_root() && !allows_agent_account => return Err(PrepareError::NoLogin),
        None => user_by_uid(agent_uid, node)?,
    };
    if !agent_uid.is_root() && user.uid != agent_uid {
        let agent_login = user_by_uid(agent_uid, node)?.name;
        return Err(PrepareError::CannotSwitchAccount {
            login: user.name,
            agent_login,
            node: node.to_string(),
        });
    }
    let is_allowed_agent_account = allows_agent_account && user.uid == agent_uid;
    if user.uid.is_root() && !is_allowed_agent_account && !root_logins.contains(&user.name) {
        return Err(PrepareError::RootAccount { login: user.name, node: node.to_string() });
    }
    // Refuse reserved ids. System calls interpret `u32::MAX` as "no change", and a job that ran as
    // `PUBLIC_CACHE_OWNER_ID` could modify the public input copies that other users' jobs read.
    if [u32::MAX, PUBLIC_CACHE_OWNER_ID].contains(&user.uid.as_raw())
        || user.gid.as_raw() == u32::MAX
    {
        return Err(PrepareError::NoAccount { login: user.name, node: node.to_string() });
    }
    let (identity, removed_groups) = if agent_uid.is_root() && !user.uid.is_root() {
        let mut membership = GroupMembership {
            primary_gid: user.gid.as_raw(),
            supplementary_gids: group_ids_of(&user)?,
        };
        let lookup_error = |errno| PrepareError::AccountLookup { login: user.name.clone(), errno };
        let removed_groups = membership.remove(dropped_groups).map_err(lookup_error)?;
        let identity = UnixIdentity {
            uid: user.uid.as_raw(),
            gid: membership.primary_gid,
            groups: membership.supplementary_gids,
        };
        (Some(identity), removed_groups)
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
        dropped_groups: removed_groups,
    })
}

/// The identity that a process must switch to in order to access files as `login`; `None` if no
/// switch is needed.
///
/// # Errors
/// If the account does not exist on this node, or this process cannot switch to it.
pub fn identity_of(
    login: &str,
    dropped_groups: &[String],
) -> Result<Option<UnixIdentity>, PrepareError> {
    let policy = AccountPolicyRef {
        // The node's name appears only in error messages, and the caller does not know it.
        node: "",
        allows_agent_account: true,
        root_logins: &[login.to_string()],
        dropped_groups,
    };
    Ok(resolve_with_policy_ref(Some(login), &policy)?.identity)
}

/// Encodes an account as a command-line argument, `LOGIN[:DROPPED_GROUP]...`, for a child process
/// that accesses files as that account. An empty login stands for the agent's own account.
#[must_use]
pub fn encode_account_argument(login: &str, dropped_groups: &[String]) -> String {
    dropped_groups.iter().fold(login.to_string(), |argument, group| argument + ":" + group)
}

/// Resolves the result of [`encode_account_argument`] to the identity that this process must switch
/// to; `None` if no switch is needed.
///
/// # Errors
/// As for [`identity_of`].
pub fn resolve_account_argument(argument: &str) -> Result<Option<UnixIdentity>, PrepareError> {
    let mut parts = argument.split(':');
    match parts.next() {
        None | Some("") => Ok(None),
        Some(login) => {
            let dropped_groups: Vec<String> = parts.map(String::from).collect();
            identity_of(login, &dropped_groups)
        }
    }
}

/// The login of this process, if it has one.
#[must_use]
pub fn own_login() -> Option<String> {
    User::from_uid(geteuid()).ok().flatten().map(|user| user.name)
}

fn user_by_name(login: &str) -> Result<Option<User>, PrepareError> {
    User::from_name(login)
        .map_err(|errno| PrepareError::AccountLookup { login: login.to_string(), errno })
}

fn user_by_uid(uid: Uid, node: &str) -> Result<User, PrepareError> {
    let login = uid.to_string();
    match User::from_uid(uid) {
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(PrepareError::NoAccount { login, node: node.to_string() }),
        Err(errno) => Err(PrepareError::AccountLookup { login, errno }),
    }
}

fn group_ids_of(user: &User) -> Result<Vec<u32>, PrepareError> {
    let lookup_error = |errno| PrepareError::AccountLookup { login: user.name.clone(), errno };
    let name =
        CString::new(user.name.as_str()).map_err(|_| PrepareError::NulByte(user.name.clone()))?;
    let gids = getgrouplist(&name, user.gid).map_err(lookup_error)?;
    Ok(gids.into_iter().map(|gid| gid.as_raw()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_unknown_login_names_the_node() {
        let error =
            resolve_with_policy_ref(Some("no-such-login"), &strict_policy(&[])).unwrap_err();
        assert_eq!(error.step(), yard_common::cause::PrepareStep::Account);
        let text = error.to_string();
        assert!(text.starts_with("there is no account no-such-login on node n1;"), "{text}");
    }

    #[test]
    fn an_error_without_the_node_name_refers_to_this_node() {
        let text = identity_of("no-such-login", &[]).unwrap_err().to_string();
        assert!(text.starts_with("there is no account no-such-login on this node;"), "{text}");
    }

    /// A policy under which jobs may run as root only with one of `root_logins`.
    fn strict_policy(root_logins: &[String]) -> AccountPolicyRef<'_> {
        AccountPolicyRef {
            node: "n1",
            allows_agent_account: false,
            root_logins,
            dropped_groups: &[],
        }
    }

    /// A policy under which jobs may run as the agent's account.
    fn agent_account_policy() -> AccountPolicyRef<'static> {
        AccountPolicyRef { allows_agent_account: true, ..strict_policy(&[]) }
    }

    #[test]
    fn only_root_can_switch_to_another_account() {
        let own_uid = geteuid();
        let login = User::from_uid(own_uid).unwrap().unwrap().name;
        let root_logins = [login.clone()];
        assert_eq!(
            resolve_with_policy_ref(Some(&login), &strict_policy(&root_logins)).unwrap().identity,
            None
        );
        if own_uid.is_root() {
            let nobody = resolve_with_policy_ref(Some("nobody"), &agent_account_policy()).unwrap();
            assert_eq!(nobody.identity.unwrap().uid, nobody.uid);
            let error = resolve_with_policy_ref(None, &strict_policy(&[])).unwrap_err();
            // A retry would fail in the same way on any node.
            assert_eq!(error.step().fault(), yard_common::cause::Fault::User);
            assert!(error.to_string().contains("yard user set NAME --unix LOGIN"), "{error}");
            assert_eq!(resolve_with_policy_ref(None, &agent_account_policy()).unwrap().name, login);
        } else {
            let error =
                resolve_with_policy_ref(Some("root"), &strict_policy(&root_logins)).unwrap_err();
            assert!(matches!(error, PrepareError::CannotSwitchAccount { .. }), "{error}");
            assert_eq!(resolve_with_policy_ref(None, &strict_policy(&[])).unwrap().name, login);
        }
    }

    /// The suffix `_as_root` marks a test that must be run as root.
    #[yard_test::needs("root")]
    #[test]
    fn an_account_argument_carries_the_dropped_groups_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let full_identity =
            resolve_account_argument(&encode_account_argument("daemon", &[])).unwrap().unwrap();
        let dropped_groups = ["docker".to_string(), full_identity.gid.to_string()];
        let reduced_identity =
            resolve_account_argument(&encode_account_argument("daemon", &dropped_groups))
                .unwrap()
                .unwrap();
        assert!(
            reduced_identity.gid != full_identity.gid
                && !reduced_identity.groups.contains(&full_identity.gid),
            "{reduced_identity:?}"
        );
        assert_eq!(
            resolve_account_argument(&encode_account_argument("", &dropped_groups)).unwrap(),
            None
        );
    }

    /// An account with uid 0 is refused unless the policy allows it. The suffix `_as_root` only
    /// means that this test must be run as root.
    #[yard_test::needs("root")]
    #[test]
    fn an_account_with_uid_0_needs_the_policys_permission_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let error =
            resolve_with_policy_ref(Some("root"), &strict_policy(&["toor".into()])).unwrap_err();
        assert!(matches!(error, PrepareError::RootAccount { .. }), "{error}");
        assert_eq!(error.step(), yard_common::cause::PrepareStep::Account);
        let root_logins = ["root".to_string()];
        assert_eq!(
            resolve_with_policy_ref(Some("root"), &strict_policy(&root_logins)).unwrap().uid,
            0
        );
        assert_eq!(resolve_with_policy_ref(Some("root"), &agent_account_policy()).unwrap().uid, 0);
    }
}

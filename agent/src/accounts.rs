//! Creates the Unix accounts that jobs need, on nodes with `create_accounts`.
//!
//! A *login* is the name of an account. The uid is derived from the login, so all nodes agree on it
//! and files on shared volumes keep their owner.
//!
//! **Invariant:** no existing account, group or home directory is changed.

use crate::limits::ACCOUNT_IDS_MAX;
use nix::unistd::{Uid, User};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::Arc;
use yard_common::unix_account::{
    LOGIN_BYTES_MAX, is_reserved_uid, is_valid_login, uid_from_digest,
};
use yard_runtime::config::Section;
use yard_runtime::digest::{Hash, Sha256, hex};

/// The prefix of default logins. It prevents a user from being mapped to an account that the OS
/// image came with, which may have `sudo`.
const LOGIN_PREFIX: &str = "yard-";
/// The number of hex digits in a default login that is made from a hash of the user name.
const LOGIN_HASH_DIGITS: usize = 24;

/// The settings `create_accounts` and `account_ids`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountOptions {
    /// Whether missing accounts are created.
    pub should_create_accounts: bool,
    /// Uids to use instead of the derived ones, by login.
    pub pinned_uids: BTreeMap<String, u32>,
}

impl AccountOptions {
    pub(crate) fn read(config: &mut Section<'_>) -> AccountOptions {
        config.describe_next_key("Whether to create the Unix accounts that jobs need");
        let should_create_accounts = config.flag("create_accounts", false);
        config.describe_next_key("UIDs of created accounts; default: derived from the login");
        let mut pinned_uids = BTreeMap::new();
        for PinnedUid(login, uid) in config.list("account_ids", ACCOUNT_IDS_MAX, "\"login=1001\"") {
            if pinned_uids.contains_key(&login)
                || pinned_uids.values().any(|other_uid| *other_uid == uid)
            {
                let entry = format!("{login}={uid}");
                let fix = "give each login one UID of its own";
                config.report_invalid(
                    "account_ids",
                    &entry,
                    "the login or the UID appears twice",
                    fix,
                );
            }
            pinned_uids.insert(login, uid);
        }
        AccountOptions { should_create_accounts, pinned_uids }
    }
}

/// Creates the accounts of a node.
#[derive(Debug)]
pub(crate) struct AccountCreator {
    pinned_uids: BTreeMap<String, u32>,
    /// Held while an account is created.
    creation_lock: Mutex<()>,
}

impl AccountCreator {
    /// Returns `None` if this node creates no accounts.
    pub(crate) fn new(options: &AccountOptions) -> Option<Arc<AccountCreator>> {
        let new_creator = || AccountCreator {
            pinned_uids: options.pinned_uids.clone(),
            creation_lock: Mutex::new(()),
        };
        options.should_create_accounts.then(new_creator).map(Arc::new)
    }

    /// Creates an account unless it exists. The error message is addressed to the job's owner.
    pub(crate) async fn ensure_account(self: &Arc<Self>, login: &str) -> Result<(), String> {
        let creator = self.clone();
        let owned_login = login.to_string();
        let result =
            tokio::task::spawn_blocking(move || creator.ensure_account_blocking(&owned_login))
                .await;
        let result = result.unwrap_or_else(|error| Err(error.to_string()));
        result.map_err(|reason| format!("cannot provide the account {login}: {reason}"))
    }

    fn ensure_account_blocking(&self, login: &str) -> Result<(), String> {
        let _guard = self.creation_lock.lock();
        let lookup_error = |errno| format!("the name service failed: {errno}");
        let pinned_uid = self.pinned_uids.get(login).copied();
        if let Some(user) = User::from_name(login).map_err(lookup_error)? {
            return check_existing_account(user.uid.as_raw(), pinned_uid);
        }
        if !is_valid_login(login) {
            return Err(format!(
                "a new account's name has at most {LOGIN_BYTES_MAX} lowercase letters, digits, \
                 '.', '_' and '-'; run: yard user set NAME --unix LOGIN"
            ));
        }
        let uid = pinned_uid.unwrap_or_else(|| derived_uid(login));
        if let Some(other_user) = User::from_uid(Uid::from_raw(uid)).map_err(lookup_error)? {
            return Err(format!(
                "its UID {uid} belongs to {}; set another in account_ids in agent.toml",
                other_user.name
            ));
        }
        // Create the home directory first: once the account exists, no later call would create it.
        let home = Path::new("/home").join(login);
        create_home(&home, uid)?;
        add_user(login, uid, &home)?;
        tracing::info!(login, uid, "created an account");
        Ok(())
    }
}

/// The default login for a user who has none configured.
pub(crate) fn default_login(user: &str) -> String {
    let prefixed_name = format!("{LOGIN_PREFIX}{user}");
    if is_valid_login(&prefixed_name) {
        return prefixed_name;
    }
    // No user name begins with `_`, so this login cannot collide with another user's.
    format!("{LOGIN_PREFIX}_{}", &hex(&sha256(user))[..LOGIN_HASH_DIGITS])
}

/// An entry of `account_ids`: a login and its uid.
struct PinnedUid(String, u32);

impl FromStr for PinnedUid {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PinnedUid, &'static str> {
        let (login, uid) = text.split_once('=').ok_or("missing =")?;
        let login = login.trim();
        let uid = uid.trim().parse().ok().filter(|uid| !is_reserved_uid(*uid));
        match (is_valid_login(login), uid) {
            (true, Some(uid)) => Ok(PinnedUid(login.into(), uid)),
            (false, _) => Err("not a valid name for a new account"),
            (true, None) => Err("expected a UID from 1000 to 2147483647, except 65533 to 65535"),
        }
    }
}

fn derived_uid(login: &str) -> u32 {
    uid_from_digest(&sha256(login))
}

fn sha256(text: &str) -> Hash {
    let mut hasher = Sha256::default();
    hasher.update(text.as_bytes());
    hasher.finish()
}

/// Checks that an existing account is usable: a login may coincide with a system account of the OS
/// image.
fn check_existing_account(uid: u32, pinned_uid: Option<u32>) -> Result<(), String> {
    if is_reserved_uid(uid) {
        return Err(format!(
            "the node has a system account of this name, with UID {uid}; run: yard user set NAME \
             --unix LOGIN"
        ));
    }
    match pinned_uid.filter(|pinned_uid| *pinned_uid != uid) {
        Some(pinned_uid) => {
            Err(format!("it exists with UID {uid}, but account_ids sets {pinned_uid}"))
        }
        None => Ok(()),
    }
}

fn create_home(home: &Path, uid: u32) -> Result<(), String> {
    let describe_error = |error: io::Error| format!("cannot create {}: {error}", home.display());
    if home.symlink_metadata().is_err() {
        create_directory_of(home, uid).map_err(describe_error)?;
    }
    match fs::metadata(home).map_err(describe_error)?.uid() {
        owner if owner == uid => Ok(()),
        0 => Err(format!("{} belongs to root; remove it, or give it to UID {uid}", home.display())),
        owner => Err(format!(
            "{} exists and belongs to UID {owner}; set that UID in account_ids in agent.toml",
            home.display()
        )),
    }
}

/// Creates a private directory. It appears with its owner, so a crash leaves none that root owns.
fn create_directory_of(path: &Path, uid: u32) -> io::Result<()> {
    let new_path = path.with_file_name(format!(".yard-home.{:016x}", rand::random::<u64>()));
    DirBuilder::new().recursive(true).mode(0o700).create(&new_path)?;
    let result = lchown(&new_path, Some(uid), Some(uid)).and_then(|()| fs::rename(&new_path, path));
    result.or_else(|error| {
        let _ = fs::remove_dir(&new_path);
        // On a shared /home, another node may have been faster.
        if path.exists() { Ok(()) } else { Err(error) }
    })
}

/// Adds an account with a locked password and a group of its own. `useradd` refuses the name of an
/// existing group, such as `sudo` or `docker`.
fn add_user(login: &str, uid: u32, home: &Path) -> Result<(), String> {
    let mut command = Command::new("useradd");
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").stdin(Stdio::null());
    // Without --no-log-init, a large uid makes /var/log/lastlog a huge sparse file.
    command.args(["--no-log-init", "--no-create-home", "--user-group", "--shell", "/bin/bash"]);
    // These settings make the gid equal to the uid, by narrowing both ranges to that one value.
    for key in ["UID_MIN", "UID_MAX", "GID_MIN", "GID_MAX"] {
        command.arg("--key").arg(format!("{key}={uid}"));
    }
    command.arg("--home-dir").arg(home).args(["--uid", &uid.to_string(), "--", login]);
    let output = command.output().map_err(|error| format!("cannot run useradd: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uids_are_the_same_in_every_release() {
        assert_eq!(derived_uid("ann"), 2_040_094_221);
    }

    #[test]
    fn the_uid_that_owns_the_public_cache_is_reserved() {
        assert!(is_reserved_uid(yard_agent_base::account::PUBLIC_CACHE_OWNER_ID));
    }

    #[test]
    fn default_logins_are_valid_and_distinct() {
        assert_eq!(default_login("root"), "yard-root");
        let users = ["ann.lee", "ann@a.org", "ann@b.org", &"a".repeat(63), &"a".repeat(62)];
        let logins: std::collections::BTreeSet<_> = users.map(default_login).into();
        assert_eq!(logins.len(), users.len());
        assert!(logins.iter().all(|login| is_valid_login(login)), "{logins:?}");
    }

    #[test]
    fn unsafe_names_and_uids_are_refused() {
        for login in ["", "root", "-o", "../x", "a/b", "a:0", "a\n", "1000", &"a".repeat(33)] {
            assert!(!is_valid_login(login), "{login}");
        }
        for entry in ["ann=0", "ann=999", "ann=65534", "ann=4294967295", "ann", "root=1001"] {
            assert!(entry.parse::<PinnedUid>().is_err(), "{entry}");
        }
        assert!("ann = 1000".parse::<PinnedUid>().is_ok());
        assert!(
            check_existing_account(1, None).is_err()
                && check_existing_account(1_001, Some(1_002)).is_err()
        );
        assert!(check_existing_account(1_001, None).is_ok());
    }
}

//! The users' Unix accounts on the nodes.
//!
//! **Invariant:** no existing account is changed, and a new account never gets a UID that is in use
//! on its node.

use super::{HostFacts, with_arguments};
use crate::cluster::ClusterView;
use crate::file::{Host, User};
use crate::{Problem, Severity};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use yard_common::unix_account::{
    LOGIN_BYTES_MAX, is_reserved_uid, is_valid_login, uid_from_digest,
};

const OTHER_ACCOUNT_FIX: &str = "set another `account` for the user in the cluster file";

/// The accounts to create, and the problems with existing or missing accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub(crate) struct AccountPlan {
    /// The new accounts, by host display name. A host has an entry only if it needs a new account.
    pub(crate) to_create: BTreeMap<String, Vec<NewAccount>>,
    pub(crate) problems: Vec<Problem>,
}

/// An account to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NewAccount {
    pub(crate) name: String,
    pub(crate) uid: u32,
}

/// The cluster's enabled users who are not among `listed_users`, and have another Unix account.
pub(crate) fn unlisted_users(listed_users: &[User], view: Option<&ClusterView>) -> Vec<User> {
    let users = view.iter().flat_map(|view| &view.users);
    let users = users.filter(|user| {
        let is_same = |listed: &User| listed.name == user.name || listed.account == user.unix;
        !user.disabled && !user.unix.is_empty() && !listed_users.iter().any(is_same)
    });
    users
        .map(|user| User { name: user.name.clone(), account: user.unix.clone(), uid: None })
        .collect()
}

/// Like [`plan_accounts`]. With `create_accounts`, also plans the accounts of `unlisted_users`. A
/// problem with one of those is only a warning, since the cluster file does not name the account.
pub(crate) fn plan_all_accounts(
    listed_users: &[User],
    unlisted_users: &[User],
    create_accounts: bool,
    nodes: &[(&Host, &HostFacts)],
) -> AccountPlan {
    let mut plan = plan_accounts(listed_users, create_accounts, nodes);
    if create_accounts {
        let first_new_problem = plan.problems.len();
        add_accounts(&mut plan, unlisted_users, create_accounts, nodes);
        for problem in &mut plan.problems[first_new_problem..] {
            problem.severity = Severity::Warning;
        }
    }
    plan
}

/// Checks that each user's account exists on each node, and plans the missing ones if
/// `create_accounts` is set.
fn plan_accounts(
    users: &[User],
    create_accounts: bool,
    nodes: &[(&Host, &HostFacts)],
) -> AccountPlan {
    let mut plan = AccountPlan::default();
    add_accounts(&mut plan, users, create_accounts, nodes);
    plan
}

fn add_accounts(
    plan: &mut AccountPlan,
    users: &[User],
    create_accounts: bool,
    nodes: &[(&Host, &HostFacts)],
) {
    // Several users may share an account.
    let mut configured_uids: BTreeMap<&str, Option<u32>> = BTreeMap::new();
    for user in users {
        let uid = configured_uids.entry(&user.account).or_default();
        *uid = uid.or(user.uid);
    }
    for (name, configured_uid) in configured_uids {
        let candidates = candidate_uids(name, configured_uid, nodes);
        let mut uids = Vec::new();
        for (host, facts) in nodes {
            let display_name = &host.display_name;
            let planned = plan.to_create.get(display_name).map_or(&[][..], Vec::as_slice);
            let uid = match facts.accounts.get(name) {
                Some(0) => Err(Problem::error(
                    display_name,
                    format!("the account {name} has UID 0, and jobs must not run as root"),
                    OTHER_ACCOUNT_FIX,
                )),
                Some(uid) => Ok(*uid),
                None if create_accounts => {
                    choose_uid(name, &candidates, display_name, facts, planned)
                }
                None => Err(Problem::error(
                    display_name,
                    format!("the Unix account {name} does not exist"),
                    "create it, pass --create-accounts, or set `create_accounts: true` in the \
                     cluster file",
                )),
            };
            match uid {
                Ok(uid) => {
                    if !facts.accounts.contains_key(name) {
                        let account = NewAccount { name: name.to_string(), uid };
                        plan.to_create.entry(display_name.clone()).or_default().push(account);
                    }
                    uids.push((display_name.as_str(), uid));
                }
                Err(problem) => plan.problems.push(problem),
            }
        }
        plan.problems.extend(differing_uids(name, configured_uid, &uids));
    }
}

/// Returns a script that creates the accounts that do not exist yet.
pub(crate) fn create_accounts_script(accounts: &[NewAccount]) -> String {
    let arguments =
        accounts.iter().flat_map(|account| [account.name.clone(), account.uid.to_string()]);
    with_arguments(include_str!("create_accounts.sh"), arguments)
}

/// The UID that an agent with `create_accounts` gives to the account.
pub(super) fn derived_uid(name: &str) -> u32 {
    let digest = digest(&SHA256, name.as_bytes());
    uid_from_digest(digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
}

/// The possible UIDs of a new account, best first: the UIDs that the account has on other nodes,
/// and then the configured or the derived one.
fn candidate_uids(
    name: &str,
    configured_uid: Option<u32>,
    nodes: &[(&Host, &HostFacts)],
) -> Vec<u32> {
    let fallback = configured_uid.unwrap_or_else(|| derived_uid(name));
    let existing = nodes.iter().filter_map(|(_, facts)| facts.accounts.get(name).copied());
    // An interrupted `yard deploy` may have given the fallback UID to the account on some nodes.
    // Keep that UID last anyway, so that repeating the command chooses the same UIDs.
    let mut uids: Vec<_> =
        existing.filter(|uid| !is_reserved_uid(*uid) && *uid != fallback).collect();
    uids.push(fallback);
    uids.dedup();
    uids
}

fn choose_uid(
    name: &str,
    candidates: &[u32],
    display_name: &str,
    facts: &HostFacts,
    planned: &[NewAccount],
) -> Result<u32, Problem> {
    let problem = |cause: &str, fix: &str| {
        Problem::error(display_name, format!("cannot create the account {name}: {cause}"), fix)
    };
    if !is_valid_login(name) {
        let cause = format!(
            "a new account's name has at most {LOGIN_BYTES_MAX} lowercase letters, digits, '.', \
             '_' and '-', and is not root"
        );
        return Err(problem(&cause, OTHER_ACCOUNT_FIX));
    }
    // An existing group with the account's name may grant privileges, as `admin` and `docker` do.
    if facts.groups.contains(name) {
        return Err(problem("a group has that name", OTHER_ACCOUNT_FIX));
    }
    let is_free = |uid: &u32| {
        !is_reserved_uid(*uid)
            && !facts.used_uids.contains(uid)
            && !facts.accounts.values().any(|other_uid| other_uid == uid)
            && !planned.iter().any(|account| account.uid == *uid)
    };
    let mut free_uids = candidates.iter().copied().filter(is_free);
    match facts.home_owners.get(name) {
        Some(owner) => free_uids.find(|uid| uid == owner).ok_or_else(|| {
            problem(
                &format!("its home directory exists and belongs to UID {owner}"),
                if *owner == 0 {
                    "remove that directory if it is empty, or give it to the UID in the user's \
                     `uid` in the cluster file; otherwise set another `account`"
                } else {
                    "if it is the user's directory, set that `uid` for the user in the cluster \
                     file; otherwise set another `account`"
                },
            )
        }),
        None => free_uids.next().ok_or_else(|| {
            let uid = candidates.last().expect("there is always a fallback");
            problem(
                &format!("UID {uid} is in use or reserved"),
                "set a free `uid` of at least 1000 for the user in the cluster file",
            )
        }),
    }
}

/// Warns about each node whose UID differs from the configured one, or else from the first node's.
fn differing_uids(name: &str, configured_uid: Option<u32>, uids: &[(&str, u32)]) -> Vec<Problem> {
    let (expected_uid, source) = match (configured_uid, uids.first()) {
        (Some(uid), _) => (uid, "in the cluster file".to_string()),
        (None, Some((display_name, uid))) => (*uid, format!("on {display_name}")),
        (None, None) => return Vec::new(),
    };
    let problem = |(display_name, uid): &(&str, u32)| {
        Problem::warning(
            display_name,
            format!(
                "the account {name} has UID {uid}, but {expected_uid} {source}, so its jobs may be \
                 denied access to their files on shared storage"
            ),
            "give the account the same UID on all nodes, with `usermod --uid`",
        )
    };
    uids.iter().filter(|(_, uid)| *uid != expected_uid).map(problem).collect()
}

#[cfg(test)]
mod tests;

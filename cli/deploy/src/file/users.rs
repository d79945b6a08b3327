//! Reads the keys `admin` and `users` of the cluster file.

use super::destination::parse_login;
use super::limits::USERS_MAX;
use super::reader::{Field, Mistake, Reader};
use super::{ClusterFile, User};
use yard_common::name::is_user_name;

pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    cluster.admins = read_list(reader, root.get("admin"), &[]);
    cluster.users = read_list(reader, root.get("users"), &cluster.admins);
}

/// Reads a list of users, which may repeat the entries of `admins`.
fn read_list(reader: &mut Reader<'_>, section: Option<Field<'_>>, admins: &[User]) -> Vec<User> {
    let Some(section) = section else { return Vec::new() };
    let entries = section.items();
    reader.check_count(&section, entries.len(), USERS_MAX);
    let mut users: Vec<User> = Vec::new();
    for entry in entries.iter().take(USERS_MAX) {
        let user = read_user(reader, entry).filter(|user| !admins.contains(user));
        let Some(user) = user else { continue };
        match admins.iter().chain(&users).find_map(|earlier| find_conflict(earlier, &user)) {
            Some(mistake) => reader.error(entry, mistake),
            None => users.push(user),
        }
    }
    users
}

fn read_user(reader: &mut Reader<'_>, entry: &Field<'_>) -> Option<User> {
    if !entry.is_mapping() {
        let name = reader.parsed(entry, parse_user_name)?;
        return Some(User {
            account: reader.accept(entry, parse_account(&name))?,
            name,
            uid: None,
        });
    }
    reader.check_keys(entry, &["name", "account", "uid"]);
    // `u32::MAX` is excluded, because system calls take it to mean "no UID".
    let uid = entry.get("uid").and_then(|field| reader.integer(&field, 1..=u32::MAX - 1));
    let account = entry.get("account").map(|field| reader.parsed(&field, parse_account));
    let Some(name_field) = entry.get("name") else {
        let fix = "write `NAME`, or `{ name: NAME, account: ACCOUNT }`";
        reader.error(entry, Mistake::new("the entry has no key `name`", fix));
        return None;
    };
    let name = reader.parsed(&name_field, parse_user_name)?;
    let account = account.unwrap_or_else(|| reader.accept(&name_field, parse_account(&name)))?;
    Some(User { name, account, uid })
}

fn parse_user_name(text: &str) -> Result<String, Mistake> {
    if text.contains([',', ' ']) {
        let fix = "write one word per user; several are a list, as in [ann, ben]";
        return Err(Mistake::in_value(text, "is not a user name", fix));
    }
    if !is_user_name(text) {
        let fix = "use 1 to 63 of a-z, 0-9, -, _, . and @; `account` sets another Unix account";
        return Err(Mistake::in_value(text, "is not a user name", fix));
    }
    Ok(text.into())
}

fn parse_account(text: &str) -> Result<String, Mistake> {
    if text.eq_ignore_ascii_case("root") || text.starts_with(|first: char| first.is_ascii_digit()) {
        let fix = "set `account` to a Unix account that starts with a letter and is not root";
        return Err(Mistake::in_value(text, "cannot be the account that runs jobs", fix));
    }
    parse_login(text)
}

/// Two entries conflict if they have the same name, if they give one account different UIDs, or if
/// they give different accounts the same UID.
fn find_conflict(earlier: &User, user: &User) -> Option<Mistake> {
    if earlier.name == user.name {
        return Some(Mistake::in_value(&user.name, "is listed twice", "list each user once"));
    }
    let (earlier_uid, uid) = earlier.uid.zip(user.uid)?;
    let has_same_uid = earlier_uid == uid;
    let has_same_account = earlier.account == user.account;
    (has_same_uid != has_same_account).then(|| {
        let message = format!(
            "the account `{}` with UID {uid} conflicts with `{}` with UID {earlier_uid}",
            user.account, earlier.account
        );
        Mistake::new(message, "give each account one UID of its own")
    })
}

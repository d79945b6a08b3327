//! Who is added, who makes the changes, and who is logged in.

use super::cluster_file;
use crate::cluster::{ClusterUser, ClusterView, Grant};
use crate::plan::users::{self, Caller};

/// A cluster with these users, each `NAME:admin`, `NAME:user` or `NAME:disabled`.
fn cluster(users: &str) -> ClusterView {
    let to_user = |text: &str| {
        let (name, kind) = text.split_once(':').unwrap();
        let role = if kind == "user" { "User" } else { "Admin" }.into();
        let grants = vec![Grant { role, workspace: String::new() }];
        ClusterUser { name: name.into(), unix: name.into(), disabled: kind == "disabled", grants }
    };
    ClusterView { users: users.split_whitespace().map(to_user).collect(), ..ClusterView::default() }
}

/// The operator, `(no login)` if the caller gets none, and the commands. `caller` is the local
/// user, and then the user of the working login, if any.
fn outcome(settings: &str, existing: &str, caller: &[&str]) -> String {
    let file = cluster_file(&format!("hosts: [n1]\n{settings}"));
    let view = cluster(existing);
    let logged_in_as = caller.get(1).copied();
    let caller = Caller { logged_in_as, local_user: caller[0], ssh_logins: &["ubuntu"] };
    let users = users::resolve(&file, caller, Some(&view).filter(|_| !existing.is_empty()));
    let mut parts = vec![users.operator + if users.may_log_in { "" } else { " (no login)" }];
    parts.extend(users::commands(&file, &users.listed, &view).iter().map(|words| words.join(" ")));
    parts.join("; ")
}

#[test]
fn the_administrator_is_never_root() {
    let account = |ssh_login, local_user| {
        let caller = Caller { logged_in_as: None, local_user, ssh_logins: &[ssh_login] };
        users::resolve(&cluster_file("hosts: [n1]"), caller, None).listed.remove(0).account
    };
    assert_eq!(account("ubuntu", "ann"), "ubuntu");
    assert_eq!(account("root", "Ann"), "Ann");
    assert_eq!(account("root", "root"), "trainer");
}

#[test]
fn each_administrator_acts_under_their_own_name() {
    assert_eq!(
        outcome("admin: [ann, cy]\nusers: [ben]", "", &["cy"]),
        "cy; user add cy --unix=cy --role=admin; user add ann --unix=ann --role=admin; \
         user add ben --unix=ben"
    );
    assert_eq!(outcome("admin: ann", "ann:admin cy:admin", &["ann", "cy"]), "cy");
    assert_eq!(outcome("admin: ann", "ann:admin cy:admin", &["cy"]), "cy");
    assert_eq!(outcome("admin: ann", "cy:admin ann:admin", &["runner"]), "ann");
}

#[test]
fn a_demotion_is_never_undone() {
    for ann in ["ann:user", "ann:disabled"] {
        let existing = format!("{ann} cy:admin");
        assert_eq!(outcome("admin: ann", &existing, &["cy", "cy"]), "cy");
        assert_eq!(outcome("admin: [ann, cy]", &existing, &["ann"]), "cy (no login)");
        let warnings = users::compare(&cluster_file("hosts: n1\nadmin: ann"), &cluster(&existing));
        assert_eq!(
            warnings.iter().map(|warning| &warning.subject).collect::<Vec<_>>(),
            ["ann", "cy"]
        );
    }
}

#[test]
fn an_existing_cluster_gets_no_administrator_whom_the_file_does_not_name() {
    assert_eq!(outcome("", "ann:admin", &["runner"]), "ann");
    assert_eq!(outcome("", "ubuntu:disabled cy:admin", &["ann"]), "cy (no login)");
}

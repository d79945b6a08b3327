use super::*;
use crate::Severity::{self, Error, Warning};
use crate::preflight::fixtures::{facts, host};

/// The UID that is derived from the name `ann`. The agent's tests expect the same value.
const ANN_DERIVED_UID: u32 = 2_040_094_221;

fn user(account: &str, uid: Option<u32>) -> User {
    User { name: account.to_string(), account: account.to_string(), uid }
}

/// Plans the accounts for the nodes n0, n1 and so on. Each entry of `nodes` has the lines that the
/// facts script would print about one node's accounts.
fn plan(users: &[User], create_accounts: bool, nodes: &[&str]) -> AccountPlan {
    let node = |(index, lines): (usize, &&str)| (host(&format!("n{index}"), &[]), facts(lines));
    let nodes: Vec<_> = nodes.iter().enumerate().map(node).collect();
    let nodes: Vec<_> = nodes.iter().map(|(host, facts)| (host, facts)).collect();
    plan_accounts(users, create_accounts, &nodes)
}

fn new_uids(plan: &AccountPlan) -> Vec<u32> {
    plan.to_create.values().flatten().map(|account| account.uid).collect()
}

#[track_caller]
fn assert_problem(plan: &AccountPlan, subject: &str, severity: Severity, text: &str) {
    let [problem] = plan.problems.as_slice() else { panic!("expected only {text:?}: {plan:#?}") };
    assert_eq!((problem.subject.as_str(), problem.severity), (subject, severity));
    assert!(problem.message.contains(text), "{problem:?}");
}

#[test]
fn the_accounts_of_unlisted_users_are_created_but_never_stop_a_deployment() {
    let cluster_user = |name: &str, unix: &str, disabled| crate::cluster::ClusterUser {
        name: name.into(),
        unix: unix.into(),
        disabled,
        grants: Vec::new(),
    };
    let users = vec![
        cluster_user("ann", "former", false),
        cluster_user("bea", "bea", false),
        cluster_user("cy", "cy", true),
        cluster_user("dee", "docker", false),
        cluster_user("eve", "", false),
    ];
    let listed = [user("ann", None)];
    let unlisted = unlisted_users(&listed, Some(&ClusterView { users, ..Default::default() }));
    let (host, facts) = (host("n0", &[]), facts("account 1001 ann\ngroup docker"));
    let plan = |create| plan_all_accounts(&listed, &unlisted, create, &[(&host, &facts)]);
    assert_eq!(plan(false), AccountPlan::default());
    assert_eq!(new_uids(&plan(true)), [derived_uid("bea")]);
    assert_problem(&plan(true), "n0", Warning, "a group has that name");
}

#[test]
fn existing_accounts_are_checked() {
    let check = |nodes| plan(&[user("ann", None)], /* create_accounts */ false, nodes);
    assert_eq!(check(&["account 1001 ann", "account 1001 ann"]), AccountPlan::default());
    assert_problem(&check(&["account 1001 ann", ""]), "n1", Error, "does not exist");
    assert_problem(&check(&["account 0 ann"]), "n0", Error, "UID 0");
    let differing = check(&["account 1001 ann", "account 1002 ann"]);
    assert_problem(&differing, "n1", Warning, "UID 1002, but 1001 on n0");
}

#[test]
fn a_new_account_prefers_its_uid_on_another_node_to_a_configured_or_derived_one() {
    let uids = |uid, nodes| {
        new_uids(&plan(
            &[user("ann", uid), user("ann", None)],
            /* create_accounts */ true,
            nodes,
        ))
    };
    assert_eq!(uids(Some(2000), &["", "account 1001 ann"]), [1001]);
    assert_eq!(uids(Some(2000), &["", ""]), [2000, 2000]);
    assert_eq!(uids(None, &[""]), [ANN_DERIVED_UID]);
    // UID 33 is reserved for system accounts, so it is not reused.
    assert_eq!(uids(None, &["account 33 ann", ""]), [ANN_DERIVED_UID]);
}

#[test]
fn a_used_uid_is_avoided_in_the_same_way_after_an_interruption() {
    let users = [user("ann", None)];
    let first =
        plan(&users, /* create_accounts */ true, &["used_uid 1000", "account 1000 ann", ""]);
    assert_eq!(new_uids(&first), [ANN_DERIVED_UID, 1000]);
    // The run is interrupted after it has created the account on n0. The next run must still choose
    // UID 1000 for n2.
    let created = format!("account {ANN_DERIVED_UID} ann");
    assert_eq!(
        new_uids(&plan(
            &users,
            /* create_accounts */ true,
            &[&created, "account 1000 ann", ""]
        )),
        [1000]
    );
}

#[test]
fn accounts_that_cannot_be_created_are_errors() {
    let ann = || user("ann", Some(2000));
    let cases = [
        (vec![ann()], "used_uid 2000", "UID 2000 is in use"),
        (vec![ann(), user("ben", Some(2000))], "", "ben: UID 2000 is in use"),
        (vec![user("ann", Some(501))], "", "reserved"),
        (vec![ann()], "group ann", "a group has that name"),
        (vec![ann()], "home 1500 ann", "belongs to UID 1500"),
        (vec![user("Ann@corp", None)], "", "lowercase"),
    ];
    for (users, lines, text) in cases {
        assert_problem(&plan(&users, /* create_accounts */ true, &[lines]), "n0", Error, text);
    }
    assert_eq!(new_uids(&plan(&[ann()], /* create_accounts */ true, &["home 2000 ann"])), [2000]);
}

//! The first job on each node. It shows that jobs run there, and looks up the users' accounts.

use super::find_capability;
use super::outcome::{Check, Outcome};
use super::test_job::{JobRunner, TestJob, has_succeeded};
use serde_json::json;
use std::collections::BTreeSet;
use yard_present::view::access::missing_account_warning;
use yard_present::view::readiness::name_list;
use yard_proto::{CREATES_ACCOUNTS_CAPABILITY, v1};

/// The most accounts that are looked up.
const LOGINS_MAX: usize = 1_000;

/// A node that has run a job.
pub(super) struct WorkingNode<'a> {
    pub(super) node: &'a v1::Node,
    /// A directory above the agent's files that the job's account cannot enter.
    pub(super) closed_directory: Option<String>,
}

pub(super) struct PlainJobResult<'a> {
    pub(super) outcomes: Vec<Outcome>,
    /// `None` unless the job has succeeded.
    pub(super) working_node: Option<WorkingNode<'a>>,
}

pub(super) async fn run<'a>(
    runner: &JobRunner,
    node: &'a v1::Node,
    users: &[v1::User],
) -> PlainJobResult<'a> {
    let logins = enabled_logins(users).into_iter().take(LOGINS_MAX);
    let logins: Vec<&str> = logins.filter(|_| !creates_accounts(node)).collect();
    // A command with a shebang line runs from a file in the agent's directory, which the job may be
    // unable to enter.
    let script = include_str!("plain_job.sh").trim_start_matches("#!/usr/bin/env bash\n");
    let fields = json!({
        "command": script,
        "env": { "TEST_LOGINS": logins.join("\n") },
    });
    let test = TestJob { check: Check::Jobs, nodes: &[node], fields, is_done: has_succeeded };
    let stdout = match runner.run(test).await {
        Ok(result) => result.stdout_by_rank.unwrap_or_default().remove(&0).unwrap_or_default(),
        Err(outcome) => {
            return PlainJobResult { outcomes: vec![outcome.on(node)], working_node: None };
        }
    };
    let closed_directory = values_of(&stdout, "closed_directory ").next().map(String::from);
    PlainJobResult {
        outcomes: vec![Outcome::passed(Check::Jobs).on(node), check_accounts(&stdout).on(node)],
        working_node: Some(WorkingNode { node, closed_directory }),
    }
}

/// Reports the users whose accounts were not looked up: they have none, or there are too many.
pub(super) fn check_logins(
    users: &[v1::User],
    caller: &v1::User,
    working_nodes: &[WorkingNode<'_>],
) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    if enabled_logins(users).len() > LOGINS_MAX {
        let problem = format!("only the first {LOGINS_MAX} accounts were looked up");
        outcomes.push(Outcome::untested(Check::Accounts, problem, ""));
    }
    // If the caller has no account either, the test jobs have shown that these nodes need none.
    let needs_accounts = !caller.unix_login.is_empty()
        && working_nodes.iter().any(|working| !creates_accounts(working.node));
    let users =
        users.iter().filter(|user| !user.disabled && missing_account_warning(user).is_some());
    let names: Vec<&str> = users.map(|user| user.name.as_str()).collect();
    if needs_accounts && let [first_name, ..] = names[..] {
        let problem = format!("no Unix account is set for {}", name_list(&names));
        let fix = format!("for each such user: yard user set {first_name} --unix LOGIN");
        outcomes.push(Outcome::failed(Check::Accounts, problem, fix));
    }
    outcomes
}

fn check_accounts(stdout: &str) -> Outcome {
    let missing_logins: Vec<&str> = values_of(stdout, "no_account ").collect();
    if !missing_logins.is_empty() {
        let problem = format!("no Unix account exists for {}", name_list(&missing_logins));
        let fix = "run `yard deploy FILE --create-accounts`, or create the accounts yourself";
        Outcome::failed(Check::Accounts, problem, fix)
    } else if stdout.lines().any(|line| line == "accounts_checked") {
        Outcome::passed(Check::Accounts)
    } else {
        let problem = "the lookup did not finish, or its logs cannot be read";
        Outcome::untested(Check::Accounts, problem, "try `id LOGIN` on the node")
    }
}

fn enabled_logins(users: &[v1::User]) -> BTreeSet<&str> {
    let users = users.iter().filter(|user| !user.disabled && !user.unix_login.is_empty());
    users.map(|user| user.unix_login.as_str()).collect()
}

fn creates_accounts(node: &v1::Node) -> bool {
    find_capability(node, CREATES_ACCOUNTS_CAPABILITY).is_some()
}

fn values_of<'a>(stdout: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    stdout.lines().filter_map(move |line| line.strip_prefix(prefix))
}

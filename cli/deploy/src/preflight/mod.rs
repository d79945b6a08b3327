//! Checks of the hosts, before anything is changed. Shell scripts observe, and pure functions
//! decide.
//!
//! - `facts`: the facts about one host, and the script that collects them
//! - `interfaces`: a host's IP addresses, in the order of preference
//! - `checks`: the requirements for each host
//! - `storage`: the daemons' directories, and the disks that they need
//! - `accounts`: the users' Unix accounts on the nodes
//! - `network`: the address of each host, and whether the other hosts reach it
//! - `probes`: the scripts that test connections between hosts

mod accounts;
mod checks;
mod facts;
#[cfg(test)]
mod fixtures;
mod interfaces;
mod network;
mod probes;
mod storage;

pub(crate) use accounts::{NewAccount, create_accounts_script, plan_all_accounts, unlisted_users};
pub(crate) use checks::{HostCheck, check_hosts};
pub(crate) use facts::{HostFacts, facts_script};
pub(crate) use network::{ConnectedHost, check_network};
pub(crate) use storage::{check_storage, data_directory, storage_script};

/// Returns a script that runs `script` with these positional parameters.
fn with_arguments(script: &str, arguments: impl IntoIterator<Item = String>) -> String {
    let quoted: Vec<_> =
        arguments.into_iter().map(|argument| crate::shell::quote(&argument)).collect();
    format!("set -- {}\n{script}", quoted.join(" "))
}

/// Splits a script's output into lines of a key and a value. Control characters are removed,
/// because values appear in messages.
fn records(output: &str) -> impl Iterator<Item = (&str, String)> {
    output.lines().map(|line| {
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        (key, value.trim().replace(char::is_control, ""))
    })
}

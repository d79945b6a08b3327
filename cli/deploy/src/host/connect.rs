//! Connects to all hosts of a cluster file, and reads their state.

use super::{HostState, Installation};
use crate::file::ClusterFile;
use crate::ssh::Connection;
use crate::{Console, Problem, parallel};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use yard_present::text::count;

/// How many connections are opened concurrently. By default, an SSH server such as a jump host
/// drops some connections if more than ten have not logged in yet.
const CONCURRENT_CONNECTS_MAX: usize = 8;

/// The hosts that could be reached, in the order of the file.
#[derive(Default)]
pub(crate) struct Connected {
    pub(crate) states: Vec<HostState>,
    /// The connection for each element of `states`.
    pub(crate) connections: Vec<Connection>,
    /// An error for each host that could not be reached or inspected.
    pub(crate) problems: Vec<Problem>,
}

const PASSWORD_TRIES_MAX: usize = 3;

/// A host's connection, or the problem that has prevented it.
type ConnectResult = Result<Connection, Problem>;

/// Connects to the hosts, and reads what is installed on each. The SSH control sockets are kept in
/// the private directory `socket_dir`.
pub(crate) fn connect_all(
    file: &ClusterFile,
    socket_dir: &Path,
    parallel_max: usize,
    console: &Console,
) -> Connected {
    console.step(&format!("connecting to {}", count(file.hosts.len() as u64, "host")));
    let hosts: Vec<_> = file.hosts.iter().enumerate().collect();
    let outcomes = parallel::map(&hosts, parallel_max, |(index, host)| {
        Connection::from_ssh_config(host, &socket_dir.join(index.to_string()))
    });
    let mut outcomes = open_all(outcomes, parallel_max.min(CONCURRENT_CONNECTS_MAX), console);
    if console.is_interactive {
        ask_for_sudo_password(&mut outcomes, parallel_max, console);
    }
    let file_names = file_names(file);
    let installations = parallel::map(&hosts, parallel_max, |(index, host)| {
        let connection = outcomes[*index].as_ref().map_err(Problem::clone)?;
        connection.check_privileges()?;
        Installation::observe(connection, &file_names).map_err(|error| {
            let message = format!("cannot inspect the host: {error}");
            Problem::error(
                &host.display_name,
                message,
                "repair the host, or comment it out in the file",
            )
        })
    });
    let mut connected = Connected::default();
    for ((host, outcome), installation) in file.hosts.iter().zip(outcomes).zip(installations) {
        match (outcome, installation) {
            (Ok(connection), Ok(installation)) => {
                connected.states.push(HostState { host: host.clone(), installation });
                connected.connections.push(connection);
            }
            (Err(problem), _) | (_, Err(problem)) => connected.problems.push(problem),
        }
    }
    connected
}

/// The names of the files that the cluster file copies to `/etc/yard`.
pub(crate) fn file_names(file: &ClusterFile) -> Vec<&str> {
    file.daemons.values().flat_map(|settings| settings.files.keys()).map(String::as_str).collect()
}

/// Opens the connections concurrently. On a terminal, those that are denied are tried again one at
/// a time, so that `ssh` can ask for a password or a second factor.
fn open_all(
    outcomes: Vec<ConnectResult>,
    parallel_max: usize,
    console: &Console,
) -> Vec<ConnectResult> {
    // Hosts may share a jump host, whose key is saved only once.
    let mut seen_proxies = BTreeSet::new();
    let connections = outcomes.iter().flatten();
    let mut new_key_count: usize = connections
        .filter(|connection| connection.proxy().is_some_and(|proxy| seen_proxies.insert(proxy)))
        .map(Connection::save_jump_host_keys)
        .sum();
    let outcomes: Vec<Mutex<ConnectResult>> = outcomes.into_iter().map(Mutex::new).collect();
    let terminal = Mutex::new(());
    // Returns whether the host's key was unknown, and has been saved.
    let open = |outcome: &Mutex<ConnectResult>| {
        let mut outcome = outcome.lock();
        let Ok(connection) = &mut *outcome else { return false };
        let mut result = connection.open(/* may_prompt */ false);
        let is_denied = |problem: &Problem| problem.message.contains("Permission denied");
        if console.is_interactive && result.as_ref().is_err_and(is_denied) {
            let _terminal_guard = terminal.lock();
            result = connection.open(/* may_prompt */ true);
        }
        result.unwrap_or_else(|problem| {
            *outcome = Err(problem);
            false
        })
    };
    let has_new_key = parallel::map(&outcomes, parallel_max, open);
    new_key_count += has_new_key.into_iter().filter(|is_new| *is_new).count();
    if new_key_count > 0 {
        console.note(&format!(
            "saved the SSH keys of {}",
            count(new_key_count as u64, "unknown host")
        ));
    }
    outcomes.into_iter().map(Mutex::into_inner).collect()
}

fn ask_for_sudo_password(outcomes: &mut [ConnectResult], parallel_max: usize, console: &Console) {
    let needs_password = parallel::map(outcomes, parallel_max, |outcome| {
        outcome.as_ref().is_ok_and(Connection::needs_sudo_password)
    });
    let mut password = None;
    for (outcome, _) in outcomes.iter_mut().zip(needs_password).filter(|(_, needs)| *needs) {
        let Ok(connection) = outcome else { continue };
        // The password of the previous host is tried first.
        if password.clone().is_some_and(|password| connection.try_sudo_password(password)) {
            continue;
        }
        let description = format!("your password for sudo on {}", connection.display_name());
        let answers = std::iter::from_fn(|| (console.read_password)(&description));
        password = answers
            .take(PASSWORD_TRIES_MAX)
            .find(|answer| connection.try_sudo_password(answer.clone()));
        if password.is_none() {
            // Further tries could lock the account.
            return;
        }
    }
}

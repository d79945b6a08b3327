//! Keeps two runs of `yard deploy` from changing one cluster concurrently.
//!
//! A run holds a *lease*: a file on each coordinator's host, which it renews every few seconds.
//! Another run takes the lease if the file stays unchanged for [`EXPIRY`], or immediately if the
//! holder was a process of the same computer and has exited. No clocks are compared.
//!
//! **Invariant.** Once a run has lost its lease on a host, as when its laptop was asleep, none of
//! its scripts runs there. So it cannot administer the cluster any more.

use crate::file::Role;
use crate::host::{self, HostState};
use crate::ssh::{Connection, RemoteError};
use crate::{Deployment, Error, Mode, parallel, plan, shell};
use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const EXPIRY: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The prefix of every holder's id, which is the path of a file that the holder keeps locked on its
/// own computer.
const ID_PREFIX: &str = "/tmp/yard-deploy-";

/// The contents of the lease file while a run holds it: three lines.
struct Holder<'a> {
    id: &'a str,
    /// The user and the computer, for messages.
    description: &'a str,
    renewal_count: u64,
}

impl<'a> Holder<'a> {
    /// `None` if the file is empty, or records a release.
    fn parse(text: &'a str) -> Option<Holder<'a>> {
        let mut lines = text.lines();
        let (id, description) = lines.next().zip(lines.next())?;
        Some(Holder { id, description, renewal_count: lines.next()?.parse().ok()? })
    }

    fn to_text(&self) -> String {
        format!("{}\n{}\n{}\n", self.id, self.description, self.renewal_count)
    }

    /// Whether the holder ran on this computer, and has exited without a release.
    fn has_exited_here(&self) -> bool {
        self.id.starts_with(ID_PREFIX)
            && Path::new(self.id).is_file()
            && File::open(self.id).is_ok_and(|file| file.try_lock().is_ok())
    }
}

/// Runs `work` under the lease. A dry run changes nothing, and so takes none. `private_dir` is a
/// local directory whose path begins with [`ID_PREFIX`].
pub(crate) fn while_locked<R>(
    deployment: &mut Deployment<'_>,
    private_dir: &Path,
    work: impl FnOnce(&mut Deployment<'_>) -> Result<R, Error>,
) -> Result<R, Error> {
    if deployment.options.is_dry_run {
        return work(deployment);
    }
    let id_file = tempfile::Builder::new().rand_bytes(24).tempfile_in(private_dir);
    let id_file = id_file.and_then(|file| file.as_file().lock().map(|()| file));
    let id_file = id_file.map_err(|error| {
        Error::failed(format!("cannot create a file in {}: {error}", private_dir.display()), "")
    })?;
    let id = id_file.path().display().to_string();
    let description = describe_this_run();
    let connections = deployment.connections;
    std::thread::scope(|scope| {
        // Dropping these releases the lease. A message also deletes its files.
        let mut release_senders = Vec::new();
        let mut has_taken_over = false;
        let mut is_observation_stale = false;
        let mut expired_id = None;
        for index in lease_hosts(&deployment.states, deployment.file.coordinator_count) {
            let holder = Holder { id: &id, description: &description, renewal_count: 0 };
            let replaced_text = acquire(deployment, index, &holder, &mut expired_id)?;
            let previous_holder = Holder::parse(&replaced_text);
            has_taken_over |= previous_holder.is_some() && expired_id.is_some();
            is_observation_stale |= previous_holder.is_some()
                || replaced_text != deployment.states[index].installation.lock_text;
            let (sender, receiver) = mpsc::channel();
            release_senders.push(sender);
            scope.spawn(move || renew_until_released(&connections[index], holder, &receiver));
        }
        if is_observation_stale {
            deployment.observe(&deployment.all_hosts())?;
        }
        let result = work(deployment)?;
        if deployment.options.mode == Mode::Destroy {
            // A reboot deletes these files too, so a failure is harmless.
            parallel::map(connections, deployment.options.parallel_max, |connection| {
                let _ = connection.query("rm -f /run/yard-deploy.lock");
            });
            // If the previous holder is only asleep, the lease file must still stop it.
            for sender in release_senders.iter().filter(|_| !has_taken_over) {
                let _ = sender.send(());
            }
        }
        Ok(result)
    })
}

/// The hosts that have or get a coordinator, in an order that does not depend on the file's. The
/// first host by name is included too: for a new cluster, two differently ordered lists would
/// choose different coordinators.
fn lease_hosts(states: &[HostState], coordinator_count: Option<usize>) -> Vec<usize> {
    let mut states = states.to_vec();
    plan::roles::assign_coordinators(&mut states, coordinator_count);
    let mut indices: Vec<usize> = (0..states.len()).collect();
    indices.sort_by_key(|index| states[*index].display_name());
    let first = indices.first().copied();
    indices.retain(|index| {
        Some(*index) == first
            || states[*index].host.roles.contains(&Role::Coordinator)
            || states[*index].membership(Role::Coordinator).is_some()
    });
    indices
}

/// Takes the lease on one host, and returns the text that it has replaced. `expired_id` is the
/// holder whose lease has expired on an earlier host.
fn acquire(
    deployment: &Deployment<'_>,
    index: usize,
    holder: &Holder<'_>,
    expired_id: &mut Option<String>,
) -> Result<String, Error> {
    let connection = &deployment.connections[index];
    let display_name = deployment.states[index].display_name();
    let failed = |error: RemoteError| {
        Error::failed(format!("cannot lock the cluster on {display_name}: {error}"), "")
    };
    let read = || host::query(connection, "cat \"$lock\" 2>/dev/null || true").map_err(failed);
    let mut text = read()?;
    if let Some(other) = Holder::parse(&text)
        && !other.has_exited_here()
        && expired_id.as_deref() != Some(other.id)
    {
        let description = other.description.escape_debug();
        deployment.console.step(&format!("checking whether {description} is still deploying"));
        *expired_id = Some(other.id.into());
        let deadline = Instant::now() + EXPIRY;
        let mut current = read()?;
        while current == text && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            current = read()?;
        }
        if current != text && Holder::parse(&current).is_some() {
            return Err(busy_error(&current));
        }
        text = current;
    }
    let current = replace(connection, &text, &holder.to_text()).map_err(failed)?;
    if current != holder.to_text() {
        return Err(busy_error(&current));
    }
    connection.set_precondition(precondition(holder.id));
    Ok(text)
}

fn busy_error(lease_text: &str) -> Error {
    let holder = Holder::parse(lease_text).map_or("another user", |holder| holder.description);
    Error::failed(
        format!("{} is running `yard deploy` on this cluster", holder.escape_debug()),
        "nothing was changed; run the command again when that run has finished",
    )
}

/// The commands that stop a script if another run has taken the lease. The file is missing after
/// a reboot.
fn precondition(id: &str) -> String {
    format!(
        "{}if [ -s \"$lock\" ] && [ \"$(head -n 1 \"$lock\")\" != {} ]; then\n\
         echo 'another `yard deploy` has taken over, because this one was unresponsive' >&2\n\
         exit 1\nfi",
        host::PATHS,
        shell::quote(id)
    )
}

fn renew_until_released(connection: &Connection, mut holder: Holder<'_>, release: &Receiver<()>) {
    // The precondition keeps these writes from replacing another run's lease. If they fail, the
    // lease expires.
    let id = holder.id;
    let change = |commands: &str| {
        let script = format!("{TAKE_FILE_LOCK}{}\n{commands}", precondition(id));
        let _ = host::query(connection, &script);
    };
    loop {
        match release.recv_timeout(RENEWAL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {
                holder.renewal_count += 1;
                change(&write_commands(&holder.to_text()));
            }
            // The id stays, so that a run that began earlier notices this one.
            Err(RecvTimeoutError::Disconnected) => {
                return change(&write_commands(&format!("{id}\n")));
            }
            Ok(()) => return change("rm -f \"$lock\" \"$lock.lock\""),
        }
    }
}

/// Serializes the changes of the lease file. The hosts are checked for `flock` only later.
const TAKE_FILE_LOCK: &str = "exec 8>\"$lock.lock\"\n! command -v flock >/dev/null || flock 8\n";

/// Replaces the lease file if it has the text `expected`. Returns its text afterwards.
fn replace(connection: &Connection, expected: &str, text: &str) -> Result<String, RemoteError> {
    let script = format!(
        "{TAKE_FILE_LOCK}if [ \"$(cat \"$lock\" 2>/dev/null)\" = \"$({})\" ]; then {}; fi\n\
         cat \"$lock\"",
        shell::command_that_prints(expected.as_bytes()),
        write_commands(text)
    );
    host::query(connection, &script)
}

fn write_commands(text: &str) -> String {
    let print = shell::command_that_prints(text.as_bytes());
    format!("{print} >\"$lock.part\" && mv \"$lock.part\" \"$lock\"")
}

/// Such as `ann@laptop (pid 4711)`.
fn describe_this_run() -> String {
    let user = std::env::var("USER").unwrap_or_default();
    let computer = crate::local::run(Path::new("uname"), &["-n"], "").unwrap_or_default();
    format!("{user}@{} (pid {})", computer.trim(), std::process::id()).replace('\n', " ")
}

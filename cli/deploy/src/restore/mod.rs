//! `yard deploy --restore`: replaces all coordinators with one that is restored from a backup. The
//! ordinary deployment that follows adds the other coordinators, and any new hosts.
//!
//! **Invariants.** No coordinator is stopped before the backup is verified and the user has
//! confirmed. All old coordinators are stopped before the restored one starts. Their data is moved
//! aside, never deleted.
//!
//! - `source` finds the backup, and `backup` copies and verifies it.
//! - `dry_run` verifies it without changing a host.
//! - `messages` reads what `yard` reports about it.
//! - `survivors` reconnects the daemons that have outlived the coordinators.

mod backup;
mod dry_run;
mod messages;
mod source;
mod survivors;

pub(crate) use survivors::await_survivors;

use crate::apply::scripts;
use crate::file::Role;
use crate::host::{self, HostState};
use crate::plan::{Action, DaemonChange, Plan, incarnations};
use crate::prepare::{self, LocalFiles, Prepared};
use crate::ssh::RemoteError;
use crate::{Deployment, Error, Password, Problem, Severity, shell};
use backup::{Backup, Member, Summary};
use messages::Messages;
use std::collections::BTreeMap;
use std::path::PathBuf;
use yard_present::text::count;
use zeroize::Zeroizing;

/// The flags of `yard deploy --restore`.
#[derive(Clone)]
pub struct RestoreOptions {
    /// `latest`, a local path, `HOST:/PATH`, or a URL in the cluster's bucket.
    pub backup: String,
    /// The private key of an encrypted backup, if it is not at its default path.
    pub identity_file: Option<PathBuf>,
    /// The backup's passphrase, if it has one.
    pub passphrase: Option<Password>,
}

impl std::fmt::Debug for RestoreOptions {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("RestoreOptions")
            .field("backup", &self.backup)
            .finish_non_exhaustive()
    }
}

/// Whether an earlier run has restored the same backup, and has not finished. Restoring it again
/// would discard the work of the restored cluster.
///
/// # Errors
/// If that run has restored another backup, unless `--force` replaces its cluster.
pub(crate) fn is_resumed(
    deployment: &Deployment<'_>,
    options: &RestoreOptions,
) -> Result<bool, Error> {
    let mut coordinators = deployment.coordinator_hosts().into_iter();
    let earlier = coordinators
        .find_map(|index| deployment.states[index].installation.unfinished_restore.as_ref());
    match earlier {
        Some(earlier) if *earlier == options.backup => Ok(true),
        Some(earlier) if !deployment.options.is_forced => Err(Error::failed(
            format!("an interrupted run has already restored the backup {earlier}"),
            "to finish that restore, deploy without --restore. To replace it, add --force, and \
             name the backup's path or URL: `latest` may now be a backup of the restored cluster",
        )),
        Some(_) | None => Ok(false),
    }
}

/// Checks the hosts, and plans a deployment in which all coordinators are new. `problems` are those
/// of the connections.
pub(crate) fn prepare(
    deployment: &mut Deployment<'_>,
    files: LocalFiles,
    mut problems: Vec<Problem>,
) -> Result<Prepared, Error> {
    let options = deployment.options;
    if !options.is_forced
        && let Some((index, _)) = deployment.read_cluster()
    {
        problems.push(Problem::error(
            deployment.states[index].display_name(),
            "its cluster is working, and a restore would discard all changes since the backup",
            "to repair hosts, deploy without --restore; to go back to the backup, add --force",
        ));
    }
    deployment.states.iter_mut().for_each(incarnations::supersede);
    let prepared = prepare::prepare(deployment, files, &mut problems);
    // The deployment after the restore checks the hosts again, and then prints the warnings.
    if options.is_dry_run || problems.iter().any(|problem| problem.severity == Severity::Error) {
        deployment.console.stop_on_errors(&problems)?;
    }
    Ok(prepared)
}

/// Creates and starts the restored coordinator. A dry run only verifies the backup.
pub(crate) fn restore(
    deployment: &mut Deployment<'_>,
    prepared: &Prepared,
    options: &RestoreOptions,
) -> Result<(), Error> {
    let target = choose_target(&deployment.states, prepared);
    let index = target.host_index;
    let source = backup::locate(deployment, target, &options.backup)?;
    if deployment.options.is_dry_run {
        if let Some(summary) = dry_run::verify(deployment, target, &source, options)? {
            check_backup(deployment, &prepared.plan, index, &summary)?;
            describe_effects(deployment, &summary, &prepared.plan.coordinator_addresses[&index]);
        }
        deployment.console.note(&format!(
            "a real run begins by restoring {} on {}",
            source.describe(&deployment.states),
            deployment.states[index].display_name()
        ));
        return Ok(());
    }
    host::upload_programs(deployment, &BTreeMap::from([(index, &prepared.programs[index])]))?;
    let result =
        backup::fetch_and_verify(deployment, target, &source, options).and_then(|backup| {
            check_backup(deployment, &prepared.plan, index, &backup.summary)?;
            let address = &prepared.plan.coordinator_addresses[&index];
            describe_effects(deployment, &backup.summary, address);
            for line in describe_retirements(deployment) {
                deployment.console.line(&format!("  {line}"));
            }
            deployment.confirm("Restore the cluster?")?;
            replace_coordinators(deployment, prepared, target, &backup, &options.backup)
        });
    // An unencrypted copy has the cluster's keys.
    let upload_path = backup::upload_path(deployment, target);
    if let Err(error) = run(deployment, index, &format!("rm -f {upload_path}")) {
        deployment.console.warn(&format!("cannot delete {upload_path}: {error}"));
    }
    result?;
    deployment.observe(&deployment.all_hosts())
}

/// Prints the warnings and the missing data of an unfinished restore, whichever run has begun it.
/// If data is missing, returns the error with which the run must exit once the cluster is deployed.
pub(crate) fn report(deployment: &Deployment<'_>) -> Option<Error> {
    let Deployment { states, console, options, .. } = deployment;
    let coordinators = deployment.coordinator_hosts().into_iter();
    let mut installations = coordinators.map(|index| &states[index].installation);
    let restored = installations.find(|installation| installation.unfinished_restore.is_some())?;
    let Messages { notices, error } = Messages::parse(&restored.restore_messages);
    notices.iter().for_each(|text| console.line(text));
    console.note("`yard cluster status` lists any newer checkpoints that no restored job can use");
    // After any other error, the host would have no coordinator.
    console.warn(&error?.message);
    (!options.is_dry_run).then(|| {
        let message = "the cluster is restored and running, but lacks the data listed above";
        Error::failed(message, "cancel and resubmit the jobs whose code is missing")
    })
}

/// The plan's lines for the coordinators that [`retire_superseded`] retires.
pub(crate) fn describe_retirements(deployment: &Deployment<'_>) -> Vec<String> {
    let describe = |state: &HostState| {
        let directory = data_directory(state);
        format!("stop the old coordinator on {}, and move {directory} aside", state.display_name())
    };
    let states = deployment.states.iter();
    states.filter(|state| state.superseded_coordinator().is_some()).map(describe).collect()
}

/// Stops the coordinators that a restore replaces, and moves their data aside.
pub(crate) fn retire_superseded(deployment: &Deployment<'_>) -> Result<(), Error> {
    let states = &deployment.states;
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| states[*index].superseded_coordinator().is_some());
    let paths = deployment.on_hosts("retire the old coordinator", &hosts, |index| {
        let directory = shell::quote(&data_directory(&states[index]));
        run(deployment, index, &format!("stop_coordinator\nmove_aside {directory}"))
    })?;
    for (index, path) in hosts.into_iter().zip(paths) {
        let host = states[index].display_name();
        let path = path.trim();
        deployment.console.note(&format!(
            "the old coordinator's data is kept in {host}:{path}; delete it when you no longer \
             need its outputs"
        ));
    }
    Ok(())
}

/// Records on all hosts that the cluster was restored, so that a cluster file from before the
/// restore cannot start the old coordinators. Ends an unfinished restore.
pub(crate) fn finish(deployment: &Deployment<'_>) -> Result<(), Error> {
    let last_restore = incarnations::last_restore(&deployment.states);
    let Some((cluster_id, incarnation)) = &last_restore else { return Ok(()) };
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| {
        let installation = &deployment.states[*index].installation;
        installation.unfinished_restore.is_some() || installation.last_restore != last_restore
    });
    let commands = format!(
        "echo {cluster_id} {incarnation} | write_file \"$state/last-restore\" 600\n\
         rm -f \"$state/restoring\" \"$state/restore-messages\""
    );
    let results = deployment
        .on_hosts("record the restore", &hosts, |index| run(deployment, index, &commands));
    results.map(drop)
}

/// Runs shell commands on a host. They may call the functions of `restore.sh` and `change.sh`.
fn run(deployment: &Deployment<'_>, index: usize, commands: &str) -> Result<String, RemoteError> {
    deployment.change(index, &Zeroizing::new(format!("{}{commands}", include_str!("restore.sh"))))
}

/// The cluster id of each daemon that has joined one, with its host.
fn known_clusters(states: &[HostState]) -> impl Iterator<Item = (&str, &HostState)> {
    states.iter().flat_map(|state| {
        let superseded = state.superseded_coordinator().map(|old| &old.membership);
        let memberships = Role::ALL.into_iter().filter_map(|role| state.membership(role));
        memberships.chain(superseded).map(move |member| (member.cluster_id.as_str(), state))
    })
}

fn data_directory(state: &HostState) -> String {
    state.installation.daemon(Role::Coordinator).data_directory(Role::Coordinator)
}

/// Prefers a host with an old coordinator, whose stored files then supplement the backup.
fn choose_target<'a>(states: &[HostState], prepared: &'a Prepared) -> &'a DaemonChange {
    let changes = prepared.plan.changes(Role::Coordinator, Action::Create).into_iter();
    let lacks_old_data =
        |change: &&DaemonChange| states[change.host_index].superseded_coordinator().is_none();
    changes.min_by_key(lacks_old_data).expect("at least one host has the role of a coordinator")
}

/// Checks that the backup is of the hosts' cluster, and that none of its coordinators still runs
/// on a host that this run cannot stop.
fn check_backup(
    deployment: &Deployment<'_>,
    plan: &Plan,
    index: usize,
    backup: &Summary,
) -> Result<(), Error> {
    let Deployment { states, console, .. } = deployment;
    let mut problems: Vec<Problem> = known_clusters(states)
        .filter(|(cluster_id, _)| *cluster_id != backup.cluster_id)
        .map(|(cluster_id, state)| {
            let message = format!(
                "it is in cluster {cluster_id}, but the backup is of {}",
                backup.cluster_id
            );
            let fix = "restore a backup of that cluster, or remove the host from the file";
            Problem::error(state.display_name(), message, fix)
        })
        .collect();
    problems.dedup();
    let is_on_listed_host = |member: &&Member| {
        let mut superseded = states.iter().filter_map(HostState::superseded_coordinator);
        superseded.any(|old| old.membership.id == member.id)
            || plan.coordinator_addresses.values().any(|address| *address == member.address)
    };
    let probes = backup.members.iter().filter(|member| !is_on_listed_host(member));
    let probes = probes.filter_map(|member| member.address.rsplit_once(':')).map(|(host, port)| {
        shell::join(["print_if_listening", host.trim_matches(['[', ']']), port]) + "\n"
    });
    if problems.is_empty() && !deployment.options.is_forced {
        let script: String = probes.collect();
        let listening = deployment
            .on_host("probe the old coordinators", index, || run(deployment, index, &script))?;
        problems.extend(listening.lines().map(|address| {
            Problem::error(
                address,
                "a coordinator of the backup had this address, and it still accepts connections",
                "stop that coordinator, or add its host to the file; if it is another program, \
                 add --force",
            )
        }));
    }
    console.stop_on_errors(&problems)
}

/// `address` is that of the restored coordinator.
fn describe_effects(deployment: &Deployment<'_>, backup: &Summary, address: &str) {
    let console = deployment.console;
    console.line(&format!(
        "The backup was made at {}, and has {}, {} and {}.",
        backup.made,
        count(backup.jobs_live, "unfinished job"),
        count(backup.nodes, "node"),
        count(backup.secrets, "secret")
    ));
    console
        .line("Later jobs, users and settings are lost. Running tasks restart from a checkpoint.");
    if backup.members.iter().all(|member| member.address != address) {
        console.note(&format!(
            "afterwards, other users must run `yard --address {address} cluster status` once, and \
             service accounts need new credentials or YARD_ADDR; nodes that are not in the file \
             need `coordinators` in agent.toml"
        ));
    }
    if !backup.complete {
        console.warn("the backup is incomplete; the restore lists the missing data");
    }
}

fn replace_coordinators(
    deployment: &Deployment<'_>,
    prepared: &Prepared,
    target: &DaemonChange,
    backup: &Backup,
    argument: &str,
) -> Result<(), Error> {
    let index = target.host_index;
    let Deployment { states, console, .. } = deployment;
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| states[*index].installation.daemon(Role::Coordinator).has_unit);
    deployment.on_hosts("stop the coordinator", &hosts, |index| {
        run(deployment, index, "stop_coordinator")
    })?;
    retire_superseded(deployment)?;
    let print_argument = shell::command_that_prints(argument.as_bytes());
    deployment.on_host("begin the restore", index, || {
        run(deployment, index, &format!("{print_argument} | write_file \"$state/restoring\" 600"))
    })?;
    let address = &prepared.plan.coordinator_addresses[&index];
    survivors::redirect_agents(deployment, address)?;

    console.step(&format!("restoring the cluster on {}", states[index].display_name()));
    let address_flag = shell::quote(&format!("--address={address}"));
    let Backup { write_secret, arguments, .. } = backup;
    // The script deletes the copy of the backup even if this process is killed meanwhile.
    let upload_path = backup::upload_path(deployment, target);
    let restore_command = Zeroizing::new(format!(
        "trap 'rm -f {upload_path}' EXIT\n{}restore_coordinator {arguments} {address_flag}",
        **write_secret
    ));
    run(deployment, index, &scripts::create_and_enroll(target, &restore_command)).map_err(|error| {
        let cause = Messages::parse(&error.0).error.map_or(error.0, |error| error.message);
        Error::failed(
            format!("cannot restore the cluster on {}: {cause}", states[index].display_name()),
            "the old coordinators stay stopped; fix the cause or choose another backup, and pass \
             --restore again",
        )
    })?;
    deployment.wait_for_cluster(&[index]).map(drop)
}

//! Adds the users, their Unix accounts and the pools.
//!
//! A pool's *record* lists the flags that were last applied to it from the cluster file. It is
//! stored on the coordinators' hosts, so that the next run can detect a change of the file.

use crate::cluster::{Admin, ClusterView};
use crate::error::RERUN_FIX;
use crate::plan::pools::PoolChange;
use crate::plan::{Plan, users};
use crate::preflight::create_accounts_script;
use crate::prepare::Prepared;
use crate::shell::{self, command_that_prints};
use crate::{Deployment, Error};

pub(super) fn create_unix_accounts(deployment: &Deployment<'_>, plan: &Plan) -> Result<(), Error> {
    let accounts_of = |index: usize| plan.accounts.get(deployment.states[index].display_name());
    let hosts: Vec<usize> =
        (0..deployment.states.len()).filter(|index| accounts_of(*index).is_some()).collect();
    let results = deployment.on_hosts("create the accounts", &hosts, |index| {
        let script = create_accounts_script(accounts_of(index).map_or(&[], Vec::as_slice));
        deployment.connections[index].run(&script)
    });
    results.map(drop)
}

/// Adds the users. Returns `admin` under the name of the plan's operator, who may be one of them.
pub(super) fn add_users<'a>(
    deployment: &Deployment<'_>,
    plan: &'a Plan,
    admin: Admin<'a>,
    view: &ClusterView,
) -> Result<Admin<'a>, Error> {
    let operator = admin.acting_as(&plan.operator);
    // The login fails if the operator is about to be added, or is not among the first users, whom
    // `yard coordinator login` searches.
    let mut operator_login = operator.query("true");
    let adding_admin = if operator_login.is_ok() { operator } else { admin };
    for arguments in users::commands(deployment.file, &plan.users, view) {
        let command = format!("yard {}", shell::join(&arguments));
        // The arguments start with `user add NAME` or `user set NAME`.
        let name = &arguments[2];
        deployment.console.step(&format!("configuring the user {name}"));
        let result = adding_admin.change(&command);
        result.map_err(|error| {
            Error::failed(format!("`{command}` has failed: {error}"), RERUN_FIX)
        })?;
    }
    if operator_login.is_err() {
        operator_login = operator.query("true");
    }
    let Err(error) = operator_login else { return Ok(operator) };
    deployment.console.warn(&format!(
        "cannot act as {}, so the audit log shows the first administrator: {error}",
        plan.operator
    ));
    Ok(admin)
}

/// Creates or changes a pool, writes its record, and prints the warnings of the `yard pool`
/// command.
pub(super) fn apply_pool(
    deployment: &Deployment<'_>,
    admin: Admin<'_>,
    change: &PoolChange,
) -> Result<(), Error> {
    let name = &change.name;
    let command = change.command();
    deployment.console.step(&format!("configuring the pool {name}"));
    // `quietly` saves the command's stderr in the file `messages`.
    let commands = match &change.setup_script {
        Some(script) => {
            format!(
                "{} >setup.sh\nquietly {command} --setup=setup.sh\ncat messages\n",
                command_that_prints(script)
            )
        }
        // The cluster file no longer has any settings for this pool, so only the record changes.
        None if !change.is_new && change.flags.is_empty() => String::new(),
        None => format!("quietly {command}\ncat messages\n"),
    };
    let script = commands + &write_record_command(name, &change.record());
    let output = admin.change(&script).map_err(|error| {
        Error::failed(format!("cannot configure the pool {name}: {error}"), RERUN_FIX)
    })?;
    output
        .lines()
        .filter(|line| line.starts_with("warning"))
        .for_each(|line| deployment.console.line(line));
    Ok(())
}

/// Clears the failures and measurements of the managed pools in the cluster file, since both were
/// recorded under the provider's previous settings.
pub(super) fn reset_managed_pools(
    deployment: &Deployment<'_>,
    admin: Admin<'_>,
    view: &ClusterView,
) -> Result<(), Error> {
    let is_managed = |name: &&String| view.pool(name).is_some_and(|pool| pool.managed.is_some());
    for name in deployment.file.pools.iter().map(|pool| &pool.name).filter(is_managed) {
        let command = format!("yard pool set {name} --reset-backoff");
        admin.change(&command).map_err(|error| {
            Error::failed(
                format!("cannot reset the pool {name}: {error}"),
                format!("run `{command}`"),
            )
        })?;
    }
    Ok(())
}

/// Copies the pool records to each coordinator's host, so that they survive the loss of any host.
pub(super) fn copy_pool_flags_to_coordinators(
    deployment: &Deployment<'_>,
    prepared: &Prepared,
    changes: &[PoolChange],
) -> Result<(), Error> {
    let mut records = deployment.applied_pool_flags();
    records.extend(changes.iter().map(|change| (change.name.clone(), change.record())));
    let mut hosts: Vec<usize> = prepared.plan.coordinator_addresses.keys().copied().collect();
    hosts.retain(|index| deployment.states[*index].installation.applied_pool_flags != records);
    let script: String =
        records.iter().map(|(name, flags)| write_record_command(name, flags)).collect();
    deployment
        .on_hosts("record the pools", &hosts, |index| deployment.change(index, &script))
        .map(drop)
}

fn write_record_command(pool: &str, flags: &[String]) -> String {
    let print_json = command_that_prints(serde_json::json!(flags).to_string().as_bytes());
    format!("{print_json} | write_file \"$state\"/pools/{} 600\n", shell::quote(pool))
}

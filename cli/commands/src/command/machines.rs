//! `yard machine`: lists, shows and removes the machines of managed pools.

use super::pools::get_pool;
use super::provisioning;
use super::scale::{self, WaitStatusPrinter};
use super::unknown_vms::{self, UnknownVm};
use crate::args::{MachineCommand, MachineRmArgs};
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::output::print_message;
use crate::session::Session;
use yard_present::text;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};

/// Runs a subcommand of `yard machine`.
pub(crate) async fn machine(session: &Session, command: &MachineCommand) -> Result<u8, Failure> {
    match command {
        MachineCommand::Ls { pool, all: include_deleted } => {
            let machines = scale::list_machines(
                &session.client,
                pool.as_deref().unwrap_or_default(),
                *include_deleted,
            )
            .await?;
            session.print_list(&vm::listing(&machines.rows, &machines.now))?;
        }
        MachineCommand::Show { machine } => {
            let request = v1::GetMachineRequest { machine: machine.clone() };
            session.print_item(&vm::details(session.client.machine(request).await?))?;
        }
        MachineCommand::Rm(args) => remove(session, args).await?,
    }
    Ok(0)
}

async fn get_machine(session: &Session, name: &str) -> Result<v1::Machine, Failure> {
    let response = session.client.machine(v1::GetMachineRequest { machine: name.into() }).await?;
    Ok(response.machine.unwrap_or_default())
}

/// Resolves the names into machines and, with `--force`, unknown VMs: those that the cluster has no
/// record of. All names are resolved first, so that a mistyped one fails the command before
/// anything is removed.
async fn resolve_removal_targets(
    session: &Session,
    args: &MachineRmArgs,
) -> Result<(Vec<v1::Machine>, Vec<UnknownVm>), Failure> {
    let mut machines = Vec::new();
    let mut unknown_vm_list = Vec::new();
    for name in &args.machines {
        // A not-found error is deferred, because the name may still be that of an unknown VM.
        let not_found_error = match get_machine(session, name).await {
            Ok(machine) if machine.state() != MachineState::Deleted => {
                machines.push(machine);
                continue;
            }
            Ok(_) => None,
            Err(failure) if failure.exit_code == exit::NOT_FOUND => Some(failure),
            Err(failure) => return Err(failure),
        };
        if args.force
            && let Some(vm) = unknown_vms::find_vm_and_wait_for_report(session, name).await?
        {
            unknown_vm_list.push(vm);
            continue;
        }
        if let Some(failure) = not_found_error {
            return Err(failure);
        }
        print_message(&format!("{name}: already deleted"));
    }
    Ok((machines, unknown_vm_list))
}

async fn remove(session: &Session, args: &MachineRmArgs) -> Result<(), Failure> {
    let (machines, unknown_vm_list) = resolve_removal_targets(session, args).await?;
    if args.forget {
        return record_as_deleted(session, &machines, args.yes).await;
    }
    let mut loss_warnings: Vec<String> =
        machines.iter().filter(|_| args.force).filter_map(describe_forced_removal).collect();
    loss_warnings.extend(unknown_vm_list.iter().map(|UnknownVm { name, provider }| {
        format!(
            "{name}: the cluster has no record of this VM of provider {provider}; all data on it \
             will be lost, even if a copy of this cluster uses it"
        )
    }));
    if !loss_warnings.is_empty() {
        loss_warnings.iter().for_each(|warning| print_message(warning));
        confirm("Delete without draining?", args.yes)?;
    }
    let running_jobs_action = provisioning::running_jobs_to_proto(args.running);
    for machine in &machines {
        let name = &machine.name;
        let request = v1::RemoveMachineRequest {
            machine: name.clone(),
            running: running_jobs_action.into(),
            force: args.force,
            ..v1::RemoveMachineRequest::default()
        };
        session.client.remove_machine(request).await?;
        if args.force || !machine.has_node || machine.state() == MachineState::Deleting {
            print_message(&format!("{name}: deleting"));
        } else {
            let effect_on_jobs =
                yard_sdk::pools::describe_effect_on_jobs(&machine.job_ids, running_jobs_action);
            print_message(&format!(
                "{name}: draining and saving its outputs and logs; {effect_on_jobs}"
            ));
        }
    }
    for vm in &unknown_vm_list {
        unknown_vms::delete(session, vm).await?;
    }
    let pools: std::collections::BTreeSet<&str> =
        machines.iter().map(|machine| &*machine.pool).collect();
    for pool in pools {
        note_replacements_and_missing_provider(session, pool).await?;
    }
    let should_wait = args.wait_args.wait;
    if should_wait {
        let mut wait_status = WaitStatusPrinter::new(&args.wait_args);
        for machine in &machines {
            wait_until_deleted(session, &machine.name, &mut wait_status).await?;
        }
        for vm in &unknown_vm_list {
            unknown_vms::wait_until_deleted(session, vm, &mut wait_status).await?;
        }
    }
    Ok(())
}

/// Records machines as deleted without their provider's confirmation.
async fn record_as_deleted(
    session: &Session,
    machines: &[v1::Machine],
    skip_confirmation: bool,
) -> Result<(), Failure> {
    for v1::Machine { name, .. } in machines {
        confirm(
            &format!("Have you checked in the cloud that the VM {name} is gone?"),
            skip_confirmation,
        )?;
        let machine = name.clone();
        let request = v1::RemoveMachineRequest { machine, forget: true, ..Default::default() };
        session.client.remove_machine(request).await?;
        print_message(&format!("{name}: recorded as deleted"));
    }
    Ok(())
}

/// Describes the data and jobs that a forced removal loses. Returns `None` if the machine has no
/// node, or is already being deleted.
pub(super) fn describe_forced_removal(machine: &v1::Machine) -> Option<String> {
    if !machine.has_node || machine.state() == MachineState::Deleting {
        return None;
    }
    let lost_data = match &machine.unsaved {
        Some(unsaved) => vm::describe_unsaved_data(unsaved),
        None => "outputs and logs that exist only on this machine".into(),
    };
    let jobs_clause = match machine.job_ids.as_slice() {
        [] => String::new(),
        ids => format!(", and {} will be killed without a checkpoint", vm::describe_jobs(ids)),
    };
    Some(format!("{}: {lost_data} will be lost{jobs_clause}", machine.name))
}

/// Prints a note if the pool will replace the removed machines, and a warning if no provider is
/// available to delete them.
async fn note_replacements_and_missing_provider(
    session: &Session,
    pool_name: &str,
) -> Result<(), Failure> {
    let pool = get_pool(session, pool_name).await?.managed.unwrap_or_default();
    let size_min = pool.settings.as_ref().map_or(0, |settings| settings.min);
    if size_min > 0 && yard_sdk::pools::count_staying_machines(&pool) <= size_min {
        let minimum_text = text::count(size_min.into(), "machine");
        print_message(&format!(
            "note: pool {pool_name} keeps at least {minimum_text}, and orders replacements"
        ));
    }
    if let Some((problem, fix)) = managed_pool::no_provider_problem(&pool) {
        print_message(&format!("warning: {problem}\n  fix: {fix}"));
    }
    Ok(())
}

async fn wait_until_deleted(
    session: &Session,
    name: &str,
    wait_status: &mut WaitStatusPrinter,
) -> Result<(), Failure> {
    loop {
        let machine = get_machine(session, name).await?;
        if machine.state() == MachineState::Deleted {
            print_message(&format!("{name}: deleted"));
            return Ok(());
        }
        if !vm::is_being_removed(machine.state()) {
            let (problem, fix) = vm::unsaved_data_problem(&machine).unwrap_or_else(|| {
                let problem = format!("the removal of machine {name} was cancelled");
                (problem, format!("see `yard machine show {name}`"))
            });
            return Err(Failure::new(exit::FAILED, problem, fix));
        }
        let error = machine.retrying.as_ref().map(vm::describe_provider_error);
        let retry_suffix = error.map(|error| format!("; retrying: {error}")).unwrap_or_default();
        let state = text::machine_state(machine.state).to_lowercase();
        wait_status
            .print_and_sleep(format!("{name}: waiting while it is {state}{retry_suffix}"))
            .await?;
    }
}

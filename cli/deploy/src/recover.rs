//! Brings the hosts into a state from which a plan can be made: no update is half done, no
//! coordinator from before a restore runs, and the other coordinators run if they can.

use crate::Deployment;
use crate::file::Role;
use crate::host::HostState;
use crate::plan::incarnations;

/// Undoes the updates that an interrupted run of `yard deploy` made but did not verify, and starts
/// or stops coordinators. Failures are only printed, because the rest of the run may fix their
/// cause.
pub(crate) fn recover(deployment: &mut Deployment<'_>) {
    // An unreachable host may have a coordinator of a later incarnation.
    let may_start_coordinators = deployment.has_all_hosts();
    let commands_for = |state: &HostState| recovery_commands(state, may_start_coordinators);
    let mut indices_to_recover = deployment.all_hosts();
    indices_to_recover.retain(|index| !commands_for(&deployment.states[*index]).is_empty());
    // One host at a time, because each may have a coordinator.
    for index in indices_to_recover.iter().copied() {
        let display_name = deployment.states[index].display_name().to_string();
        for RecoveryCommand { description, command } in commands_for(&deployment.states[index]) {
            if deployment.options.is_dry_run {
                deployment
                    .console
                    .note(&format!("a real run begins by {description} on {display_name}"));
                continue;
            }
            deployment.console.step(&format!("{description} on {display_name}"));
            if let Err(error) = deployment.change(index, &command) {
                deployment.console.warn(&format!("{display_name}: {error}"));
            }
        }
    }
    if let Err(error) = deployment.observe(&indices_to_recover) {
        deployment.console.warn(&error.message);
    }
    // The caller has already reported this problem.
    let _ = incarnations::mark_superseded(&mut deployment.states);
    let runs_coordinator = |index: &usize| {
        deployment.states[*index].installation.daemon(Role::Coordinator).running_sha256.is_some()
    };
    if !deployment.options.is_dry_run && indices_to_recover.iter().any(runs_coordinator) {
        // The error is ignored: if no leader is elected, a later step fails and reports the reason.
        let _ = deployment.wait_for_cluster(&deployment.coordinator_hosts());
    }
}

struct RecoveryCommand {
    description: String,
    command: String,
}

fn recovery_commands(state: &HostState, may_start_coordinators: bool) -> Vec<RecoveryCommand> {
    let command_for = |role: Role| {
        let daemon = state.installation.daemon(role);
        let name = role.name();
        if role == Role::Coordinator && !may_start_coordinators && daemon.running_sha256.is_none() {
            None
        } else if daemon.is_unverified {
            let description = format!("undoing an interrupted update of the {name}");
            Some(RecoveryCommand { description, command: format!("undo_update {name}") })
        } else if role == Role::Coordinator && daemon.running_sha256.is_none() {
            let description = "starting the coordinator".into();
            Some(RecoveryCommand { description, command: "restart_daemon coordinator".into() })
        } else {
            None
        }
    };
    let stop_superseded =
        state.superseded_coordinator().filter(|old| old.is_running).map(|_| RecoveryCommand {
            description: "stopping the coordinator from before the restore".into(),
            command: "systemctl stop yard-coordinator".into(),
        });
    stop_superseded.into_iter().chain(state.installed_roles().filter_map(command_for)).collect()
}

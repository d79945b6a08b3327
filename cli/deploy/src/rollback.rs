//! `yard deploy --rollback`: gives each host the program that it had before the last upgrade.

use crate::apply::{BACKUP_DIR, Rollout, start_or_update_coordinators};
use crate::cluster::{Admin, ClusterView};
use crate::file::Role;
use crate::host::HostState;
use crate::plan::{DaemonChange, Plan};
use crate::version::Version;
use crate::{Deployment, Error, Problem};

/// The reverse of an upgrade's order, so that no agent is newer than a coordinator for long.
const ROLE_ORDER: [Role; 4] = [Role::Provider, Role::Portal, Role::Agent, Role::Coordinator];

pub(crate) fn roll_back(deployment: &Deployment<'_>) -> Result<(), Error> {
    let console = deployment.console;
    let states = &deployment.states;
    if states.iter().all(|state| state.installation.rollback_program.is_none()) {
        let message = "no host has a previous program, because none was upgraded by `yard deploy`";
        return Err(Error::failed(message, ""));
    }
    let view = deployment.read_cluster().map(|(_, view)| view);
    let (plan, problems) = plan_rollback(states, view.as_ref());
    console.stop_on_errors(&problems)?;
    if deployment.options.is_dry_run {
        let changes: Vec<&DaemonChange> = plan.daemons.iter().collect();
        console
            .line(&format!("would roll back {}", deployment.describe_daemons("daemon", &changes)));
        return Ok(());
    }
    let of_role = |role| plan.daemons.iter().filter(move |change| change.role == role);
    let coordinators: Vec<&DaemonChange> = of_role(Role::Coordinator).collect();
    // Start the stopped coordinators first. If one fails to start, this call rolls it back and
    // returns its host, which the loop below skips.
    let rolled_back_hosts = start_or_update_coordinators(deployment, &coordinators)?;
    let (admin_host, view) = deployment.wait_for_cluster(&deployment.coordinator_hosts())?;
    let admin = Admin::new(&deployment.connections[admin_host]);
    let rollout = Rollout { deployment, admin, view: &view, test_user: None };
    for role in ROLE_ORDER {
        let is_done = |change: &&DaemonChange| {
            role == Role::Coordinator && rolled_back_hosts.contains(&change.host_index)
        };
        rollout.update(role, of_role(role).filter(|change| !is_done(change)).collect())?;
    }
    deployment.on_hosts("finish the rollback", &deployment.all_hosts(), |index| {
        deployment.change(index, "finish_upgrade")
    })?;
    let versions =
        states.iter().filter_map(|state| state.installation.rollback_program.as_ref()?.version);
    let version = versions.max().map_or(String::new(), |version| format!(", version {version}"));
    console.line(&format!("the hosts run their previous program{version}"));
    console.note("the next `yard deploy` upgrades them again, unless it installs that program");
    Ok(())
}

/// Plans which daemons return to their host's previous program.
fn plan_rollback(states: &[HostState], view: Option<&ClusterView>) -> (Plan, Vec<Problem>) {
    let mut plan = Plan::default();
    let mut problems = Vec::new();
    let upgrading = states.iter().filter(|state| state.installation.is_upgrading);
    let programs_before_upgrade: Vec<_> =
        upgrading.map(|state| &state.installation.rollback_program).collect();
    for (index, state) in states.iter().enumerate() {
        let installation = &state.installation;
        // A host that an unfinished upgrade has not reached still has the right program. Its
        // `rollback_program` is from an earlier upgrade, and must not be installed.
        let is_untouched =
            !installation.is_upgrading && programs_before_upgrade.contains(&&installation.program);
        if is_untouched || state.installed_roles().next().is_none() {
            continue;
        }
        let Some(previous) = &installation.rollback_program else {
            let message = "it was added after the upgrade, and keeps its program";
            problems.push(Problem::warning(state.display_name(), message, ""));
            continue;
        };
        // Without a view, the level is at least that of the last release.
        let level = view.map(|view| view.status.feature_level);
        let can_run = |version: &Version| {
            level.map_or(version.is_supported(), |level| version.feature_level >= level)
        };
        if let Some(version) = previous.version.filter(|version| !can_run(version)) {
            let message = format!("version {version} cannot run at the raised feature level");
            let fix = format!("deploy a newer program, or restore a backup from {BACKUP_DIR}");
            problems.push(Problem::error(state.display_name(), message, fix));
        }
        for role in state.installed_roles() {
            let mut change = DaemonChange::of_program(index, role, &previous.sha256);
            change.changes_program = installation.program_sha256_of(role) != Some(&previous.sha256);
            if change.changes_program {
                plan.daemons.push(change);
            }
        }
    }
    (plan, problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::{InstalledProgram, Membership};

    #[test]
    fn a_raised_feature_level_prevents_a_rollback() {
        let mut state = HostState::default();
        let version = Some(Version { numbers: [0, 10, 0], feature_level: 17 });
        state.installation.rollback_program =
            Some(InstalledProgram { sha256: "old".into(), version });
        let agent = &mut state.installation.daemons[Role::Agent as usize];
        agent.has_unit = true;
        agent.membership = Some(Membership::default());
        let states = [state];
        let mut view = ClusterView::default();
        view.status.feature_level = 17;
        let (plan, problems) = plan_rollback(&states, Some(&view));
        assert_eq!((plan.daemons[0].program_sha256.as_str(), problems), ("old", vec![]));
        view.status.feature_level = 18;
        let (_, problems) = plan_rollback(&states, Some(&view));
        assert!(problems[0].message.contains("0.10.0 cannot run at the raised feature level"));
        assert_eq!(plan_rollback(&states, /* view */ None).1, problems);
    }
}

//! The result of a deployment, for people and for programs.

use crate::Deployment;
use crate::cluster::ClusterView;
use crate::file::Role;
use crate::plan::Plan;
use yard_present::json::{self, to_value};
use yard_present::output::{Listing, Row, column};

/// What the caller prints after a deployment.
pub struct Report {
    /// The table of the hosts.
    pub hosts: Listing,
    /// Whether the cluster is ready, or what failed or was not tested; `None` after a dry run.
    pub last_line: Option<String>,
}

/// A row for each host, as it is after the deployment, or would be after a dry run.
pub(crate) fn host_listing(
    deployment: &Deployment<'_>,
    plan: &Plan,
    view: Option<&ClusterView>,
) -> Listing {
    let rows =
        deployment.states.iter().zip(&plan.choices_by_host).map(|(host_state, host_choices)| {
            let joined_node =
                view.and_then(|view| view.node(host_state.membership(Role::Agent)?.id));
            let node_name = joined_node.map_or(&host_choices.node_name, |node| &node.name);
            let node_name = host_state.host.roles.contains(&Role::Agent).then(|| node_name.clone());
            let up_node = view.and_then(|view| {
                view.nodes
                    .iter()
                    .find(|node| Some(&node.name) == node_name.as_ref() && node.is_up())
            });
            let host = json::DeployedHost {
                name: host_state.display_name().into(),
                address: host_choices.address.clone(),
                roles: host_state.host.roles.iter().map(|role| role.name().into()).collect(),
                node: node_name,
                gpus: up_node.map(|node| node.gpus.len() as u32),
            };
            let cells = vec![
                host.name.clone(),
                host.address.clone(),
                host.roles.join(","),
                host.node.clone().unwrap_or_default(),
                host.gpus.map(|count| count.to_string()).unwrap_or_default(),
            ];
            Row { cells, name: host.name.clone(), value: to_value(host), tones: Vec::new() }
        });
    let columns = ["HOST", "ADDRESS", "ROLES", "NODE", "GPUS"].map(column).to_vec();
    Listing { kind: "DeployedHost", columns, rows: rows.collect() }
}

/// Suggestions and notes for the user after a deployment, one for each line.
pub(crate) fn next_steps(
    deployment: &Deployment<'_>,
    plan: &Plan,
    view: &ClusterView,
) -> Vec<String> {
    let mut steps = Vec::new();
    let levels = view.status.members.iter().map(|coordinator| coordinator.feature_level_max);
    if levels.min().flatten().is_some_and(|level| level > view.status.feature_level) {
        steps.push(
            "to use the new features, which rules out a rollback: yard cluster raise-level".into(),
        );
    }
    if plan.is_upgrade() && view.nodes.iter().any(|node| view.is_managed(node) && node.is_up()) {
        steps.push("managed pools replace their VMs with old agents when those are idle".into());
    }
    let portal_url =
        deployment.file.daemons.get(&Role::Portal).and_then(|portal| portal.config.get("url"));
    if let Some(url) = portal_url.and_then(toml::Value::as_str) {
        steps.push(format!("to sign in to the portal at {url}: yard portal link"));
    }
    // The first user is the administrator.
    if let Some(user) = plan.users.get(1) {
        steps.push(format!("to let another user log in: yard user invite {}", user.name));
    }
    if view.nodes.iter().any(|node| node.accepts_jobs() && !view.is_managed(node)) {
        steps.push("to run a job: yard run --workdir /tmp -- hostname".into());
    }
    steps
}

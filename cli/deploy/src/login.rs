//! Logs the user in to the deployed cluster, and out of a destroyed one.

use crate::cluster::{Admin, Status};
use crate::error::RERUN_FIX;
use crate::plan::Plan;
use crate::{Deployment, Error, local};
use serde::Deserialize;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An item of `yard config contexts`.
#[derive(Deserialize)]
struct Context {
    name: String,
    cluster_id: Option<String>,
    /// The destinations of its SSH tunnel.
    #[serde(default)]
    ssh: Vec<String>,
}

#[derive(Deserialize)]
struct Contexts {
    items: Vec<Context>,
}

/// Logs in to the cluster, unless a working *context* (a saved login) for it exists. Makes that
/// context the current one, and returns its name.
pub(crate) fn log_in(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    status: &Status,
) -> Result<String, Error> {
    let yard = |arguments: &[&str], input: &str| {
        local::run(&deployment.options.own_program, arguments, input)
    };
    let failed = |reason: String| {
        Error::failed(
            format!("the cluster is deployed, but you are not logged in: {reason}"),
            RERUN_FIX,
        )
    };
    let contexts = list_contexts(deployment).map_err(failed)?;
    let name = choose_name(&deployment.file.name, &status.cluster_id, &contexts);
    let existing = contexts.iter().find(|context| context.name == name);
    // A context with an SSH tunnel is reused only if it lists the host of every coordinator, so
    // that the tunnel survives the failure of any one host.
    let is_complete = |context: &Context| {
        context.ssh.is_empty() || context.ssh.len() == plan.coordinator_addresses.len()
    };
    if existing.is_some_and(is_complete)
        && yard(&["--context", &name, "cluster", "status"], "").is_ok()
    {
        yard(&["config", "use", &name], "").map_err(failed)?;
        return Ok(name);
    }
    if existing.is_none() && name != deployment.file.name {
        let taken = &deployment.file.name;
        deployment.console.note(&format!("the context {taken} is another cluster's, and is kept"));
    }
    let user = &plan.users[0].name;
    deployment.console.step(&format!("logging in as {user}"));
    let token = admin.create_token(&["user", "invite", user]).map_err(|error| failed(error.0))?;
    let addresses = status.addresses();
    let reachable = status.members.iter().find(|coordinator| coordinator.reachable);
    let address = reachable.map_or(addresses[0], |coordinator| &coordinator.address);
    let mut arguments = vec!["login", address, "-", "--name", &name];
    // A reachable port proves little, because an unrelated machine may have the same private
    // address. So a failed direct login also falls back to the tunnel.
    if addresses.iter().all(|address| is_reachable(address)) && yard(&arguments, &token).is_ok() {
        return Ok(name);
    }
    deployment
        .console
        .note("the coordinators' port is not reachable, so the login tunnels through SSH");
    let tunnel_flags = tunnel_flags(deployment, plan);
    arguments.extend(tunnel_flags.iter().map(String::as_str));
    yard(&arguments, &token).map_err(failed)?;
    Ok(name)
}

/// Removes the user's contexts for a cluster.
pub(crate) fn log_out(deployment: &Deployment<'_>, cluster_id: &str) {
    let remove_all = || {
        for Context { name, cluster_id: id, .. } in list_contexts(deployment)? {
            if id.as_deref() == Some(cluster_id) {
                local::run(&deployment.options.own_program, &["config", "rm", &name], "")?;
            }
        }
        Ok::<(), String>(())
    };
    if let Err(reason) = remove_all() {
        deployment.console.warn(&format!("cannot remove your login to the cluster: {reason}"));
    }
}

fn list_contexts(deployment: &Deployment<'_>) -> Result<Vec<Context>, String> {
    let arguments = ["config", "contexts", "-o", "json"];
    let output = local::run(&deployment.options.own_program, &arguments, "")?;
    let contexts: Contexts = serde_json::from_str(&output).map_err(|error| error.to_string())?;
    Ok(contexts.items)
}

/// The first of `NAME`, `NAME-2` and so on that no context of another cluster uses.
fn choose_name(wanted: &str, cluster_id: &str, contexts: &[Context]) -> String {
    let is_taken = |name: &String| {
        let is_other = |context: &Context| context.cluster_id.as_deref() != Some(cluster_id);
        contexts.iter().any(|context| context.name == *name && is_other(context))
    };
    // The name is truncated to leave space for the number.
    let numbered = (2..).map(|number| format!("{wanted:.58}-{number}"));
    let mut names = [wanted.to_string()].into_iter().chain(numbered);
    names.find(|name| !is_taken(name)).expect("there are more numbers than contexts")
}

fn is_reachable(address: &str) -> bool {
    let mut resolved = address.to_socket_addrs().into_iter().flatten();
    resolved.any(|address| TcpStream::connect_timeout(&address, DIRECT_CONNECT_TIMEOUT).is_ok())
}

fn tunnel_flags(deployment: &Deployment<'_>, plan: &Plan) -> Vec<String> {
    let mut flags = Vec::new();
    for host_index in plan.coordinator_addresses.keys() {
        flags.push(format!("--ssh={}", deployment.connections[*host_index].destination()));
        let arguments = deployment.connections[*host_index].cluster_file_arguments().iter();
        // Cluster files set `ConnectionAttempts` to wait for a new VM to boot. In a tunnel, that
        // option would delay the fallback to the next host.
        let is_kept =
            |argument: &&String| !argument.to_lowercase().starts_with("-oconnectionattempts");
        flags.extend(arguments.filter(is_kept).map(|argument| format!("--ssh-arg={argument}")));
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_to_another_cluster_is_never_replaced() {
        let context = |name: &str, cluster_id: &str| Context {
            name: name.into(),
            cluster_id: Some(cluster_id.into()),
            ssh: Vec::new(),
        };
        let contexts = [context("lab", "a"), context("lab-2", "b")];
        let names = ["a", "b", "c"].map(|cluster_id| choose_name("lab", cluster_id, &contexts));
        assert_eq!(names, ["lab", "lab-2", "lab-3"]);
    }
}

//! Logs the user in to the deployed cluster, and out of a destroyed one.

use crate::cluster::{Admin, ClusterUser, Status};
use crate::error::RERUN_FIX;
use crate::plan::Plan;
use crate::{Deployment, Error, Problem, local, parallel};
use serde::Deserialize;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An item of `yard config contexts`.
#[derive(Deserialize)]
struct Context {
    name: String,
    cluster_id: Option<String>,
    #[serde(default)]
    current: bool,
    #[serde(default)]
    addresses: Vec<String>,
    /// The destinations of its SSH tunnel.
    #[serde(default)]
    ssh: Vec<String>,
}

#[derive(Deserialize)]
struct Contexts {
    items: Vec<Context>,
}

/// A *context* (a saved login) that the cluster accepts.
pub(crate) struct Login {
    context: Context,
    pub(crate) user: ClusterUser,
}

/// The caller's working logins to a cluster. Those of administrators come first, and among them the
/// current one.
pub(crate) fn working_logins(deployment: &Deployment<'_>, status: &Status) -> Vec<Login> {
    let mut contexts = list_contexts(deployment).unwrap_or_default();
    contexts.retain(|context| context.cluster_id.as_ref() == Some(&status.cluster_id));
    let users = parallel::map(&contexts, deployment.options.parallel_max, |context| {
        // The context may know only the coordinators' former addresses.
        let mut addresses = status.addresses();
        let own = context.addresses.iter().map(String::as_str);
        addresses.extend(own.filter(|address| !status.addresses().contains(address)).take(1));
        let address_flag = format!("--address={}", addresses.join(","));
        let arguments = ["--context", &context.name, &address_flag, "user", "show", "-o", "json"];
        let output = local::run(&deployment.options.own_program, &arguments, "").ok()?;
        serde_json::from_str::<ClusterUser>(&output).ok()
    });
    let to_login = |(context, user): (Context, Option<_>)| Some(Login { context, user: user? });
    let mut logins: Vec<Login> = contexts.into_iter().zip(users).filter_map(to_login).collect();
    logins.sort_by_key(|Login { context, user }| {
        (!user.is_admin(), !context.current, context.name != deployment.file.name)
    });
    logins
}

/// Warns about each login as another administrator than the first: disabling one of the two would
/// not lock this computer out.
pub(crate) fn check_one_identity(logins: &[Login]) -> Vec<Problem> {
    let is_other = |login: &&Login| login.user.is_admin() && login.user.name != logins[0].user.name;
    let to_problem = |Login { context, user }: &Login| {
        let message = format!("this computer is also logged in as the administrator {}", user.name);
        let fix = format!("unless you need that login, run `yard config rm {}`", context.name);
        Problem::warning(&context.name, message, fix)
    };
    logins.iter().filter(is_other).map(to_problem).collect()
}

/// Logs in to the cluster, unless a working context for it exists. Makes that context the current
/// one, and returns its name. A caller with a working login remains the same user.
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
    let login = working_logins(deployment, status).into_iter().next();
    let (name, user) = if let Some(Login { context, user }) = login {
        // A context with an SSH tunnel is reused only if it lists the host of every coordinator, so
        // that the tunnel survives the failure of any one host.
        let name = context.name;
        let is_complete =
            context.ssh.is_empty() || context.ssh.len() == plan.coordinator_addresses.len();
        if is_complete && yard(&["--context", &name, "cluster", "status"], "").is_ok() {
            yard(&["config", "use", &name], "").map_err(failed)?;
            deployment.console.note(&format!("you stay logged in as {}", user.name));
            return Ok(name);
        }
        (name, user.name)
    } else if plan.may_log_in {
        let contexts = list_contexts(deployment).map_err(failed)?;
        let wanted = &deployment.file.name;
        let name = choose_name(wanted, &status.cluster_id, &contexts);
        if name != *wanted && contexts.iter().all(|context| context.name != name) {
            let note = format!("the context {wanted} is another cluster's, and is kept");
            deployment.console.note(&note);
        }
        (name, plan.operator.clone())
    } else {
        deployment.console.warn(
            "you are not logged in, because the user that the file implies for you is no longer an \
             administrator; ask one for `yard user invite`, or add yourself to `admin`",
        );
        return Ok("unchanged".into());
    };
    deployment.console.step(&format!("logging in as {user}"));
    let arguments = ["user", "invite", &user];
    let invitation = admin.acting_as(&plan.operator).create_token(&arguments);
    let invitation = invitation.or_else(|_| admin.create_token(&arguments));
    let token = invitation.map_err(|error| failed(error.0))?;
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
            current: false,
            addresses: Vec::new(),
            ssh: Vec::new(),
        };
        let contexts = [context("lab", "a"), context("lab-2", "b")];
        let names = ["a", "b", "c"].map(|cluster_id| choose_name("lab", cluster_id, &contexts));
        assert_eq!(names, ["lab", "lab-2", "lab-3"]);
    }
}

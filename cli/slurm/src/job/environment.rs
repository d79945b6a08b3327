//! The environment of a batch script. It has up to four layers, and later ones take precedence: a
//! few variables of the node, those of a login shell if the job loads them, those that the
//! submitter has exported, and `SLURM_*`.

use super::{Payload, SUPERVISOR_PID_VARIABLE, login_script};
use crate::failure::Failure;
use crate::node_variables::NodeVariables;
use crate::program::host_name;
use crate::syntax::memory::MIB_BYTES;
use crate::variables;
use std::fs::DirBuilder;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;
use yard_steps::client::current_variables;
use yard_steps::protocol::{JobInfo, Variables};

/// How long a login shell may take to start.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// In a login shell's output, separates the text that the user's profile prints from the variables.
const LOGIN_MARKER: &str = "yard-login-environment";

pub(super) async fn build(
    payload: &Payload,
    job: &JobInfo,
    state_directory: &Path,
    warnings: &mut Vec<String>,
) -> Result<Variables, Failure> {
    let mut variables = variables_of_node(payload, job);
    if payload.settings.loads_login_environment {
        match login_variables(&variables).await {
            Ok(login_variables) => variables.extend(login_variables),
            Err(error) => {
                warnings.push(format!("cannot load the environment of a login shell: {error}"))
            }
        }
    }
    let mut exported = payload.variables.clone();
    exported.retain(|name, _| !payload.settings.secret_names.contains(name));
    // Programs fail in obscure ways if this directory exists only on the submitter's machine. Slurm
    // creates it on each node, which this process can do only for its own.
    if let Some(path) = exported.get("TMPDIR")
        && !Path::new(path).is_dir()
        && (job.nodes.len() > 1 || DirBuilder::new().mode(0o700).create(path).is_err())
    {
        warnings.push(format!("TMPDIR={path} is ignored: this node has no such directory"));
        exported.remove("TMPDIR");
    }
    variables.extend(exported);
    variables.extend(slurm_variables(payload, job, &variables));
    let links = link_commands(state_directory)
        .map_err(|error| Failure::io("link Slurm's commands", &error))?;
    let search_path = variables.entry("PATH".into()).or_default();
    *search_path = format!("{}:{search_path}", links.display());
    login_script::keep_on_search_path(&payload.script, &links, &mut variables)
        .map_err(|error| Failure::io("write the hook for the script's login shell", &error))?;
    if job.nodes.len() > 1 && !is_first_node_reachable_by_name(job) {
        let first = &job.nodes[0];
        variables.entry("MASTER_ADDR".into()).or_insert(first.address.clone());
        warnings.push(format!(
            "the node name {} does not resolve to {}, so programs cannot connect to the names in \
             SLURM_JOB_NODELIST; MASTER_ADDR is set instead",
            first.name, first.address
        ));
    }
    Ok(variables)
}

fn variables_of_node(payload: &Payload, job: &JobInfo) -> Variables {
    let settings = &payload.settings;
    let node_variables = NodeVariables { job, secret_names: &settings.secret_names };
    let script = String::from_utf8_lossy(&payload.script);
    let is_mentioned = |text: &str| {
        script.contains(text) || payload.variables.keys().any(|name| name.contains(text))
    };
    let (mut variables, _) = current_variables();
    variables.retain(|name, _| {
        node_variables.includes(name, is_mentioned)
            || settings.loads_login_environment && ["LOGNAME", "SHELL"].contains(&name.as_str())
    });
    if let Some(gpus) = variables.get_mut("CUDA_VISIBLE_DEVICES") {
        *gpus = Vec::from_iter(gpus.split(',').take(job.capacity.gpus as usize)).join(",");
    }
    variables
}

fn slurm_variables(payload: &Payload, job: &JobInfo, inherited: &Variables) -> Variables {
    let description = &payload.settings.description;
    let node_variable = |name: &str| job.node_variables.get(name).cloned().unwrap_or_default();
    let job_id = node_variable("YARD_JOB_ID").parse().unwrap_or(0);
    let mut variables = variables::of_allocation(description, job_id, job);
    variables.extend(variables::of_node(
        &job.nodes[0].name,
        /* index */ 0,
        job.capacity.cpus,
        job.capacity.gpus,
    ));
    variables.extend(variables::from_pairs([
        ("ENVIRONMENT", "BATCH".into()),
        ("HOSTNAME", host_name()),
        ("PWD", description.directory.clone()),
        ("SLURM_GTIDS", "0".into()),
        ("SLURM_JOB_GID", rustix::process::getgid().as_raw().to_string()),
        ("SLURM_JOB_UID", rustix::process::getuid().as_raw().to_string()),
        ("SLURM_JOB_USER", node_variable("USER")),
        ("SLURM_LOCALID", "0".into()),
        ("SLURM_PROCID", "0".into()),
        (SUPERVISOR_PID_VARIABLE, std::process::id().to_string()),
    ]));
    if !description.variables.keys().any(|name| name.starts_with("SLURM_MEM_PER_")) {
        let size_mib = job.capacity.memory_bytes / MIB_BYTES / u64::from(job.capacity.cpus.max(1));
        variables
            .extend((size_mib > 0).then(|| ("SLURM_MEM_PER_CPU".into(), size_mib.to_string())));
    }
    if payload.settings.loads_login_environment {
        variables.insert("SLURM_GET_USER_ENV".into(), "1".into());
    }
    if let Some(gpus) = inherited.get("CUDA_VISIBLE_DEVICES").filter(|gpus| !gpus.is_empty()) {
        variables.insert("SLURM_JOB_GPUS".into(), gpus.clone());
    }
    variables
}

/// The variables of a login shell, which define commands such as `module`.
async fn login_variables(variables: &Variables) -> io::Result<Variables> {
    let mut shell = Command::new(variables.get("SHELL").map_or("/bin/sh", String::as_str));
    shell.args(["-l", "-c", &format!("echo {LOGIN_MARKER}; exec /usr/bin/env -0")]);
    shell.env_clear().envs(variables).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(LOGIN_TIMEOUT, shell.output()).await??;
    let output = String::from_utf8_lossy(&output.stdout);
    let (_, listing) =
        output.split_once(LOGIN_MARKER).ok_or(io::Error::other("the shell has failed"))?;
    let pairs = listing.trim_start().split('\0').filter_map(|entry| entry.split_once('='));
    Ok(variables::from_pairs(pairs.map(|(name, value)| (name, value.to_string()))))
}

/// Creates a directory with Slurm's commands, which need not be installed on the nodes.
fn link_commands(state_directory: &Path) -> io::Result<PathBuf> {
    let directory = state_directory.join("bin");
    std::fs::create_dir_all(&directory)?;
    // Prefer the `yard` on `PATH`: unlike this process's own path, it stays valid after an upgrade.
    // Search from the end, since a job with `checkpoint` has a wrapper script at the start.
    let program = which::which_all("yard").ok().and_then(Iterator::last);
    let program = program.map_or_else(std::env::current_exe, Ok)?;
    for link in crate::command_names().into_iter().map(|name| directory.join(name)) {
        if !link.is_symlink() {
            std::os::unix::fs::symlink(&program, link)?;
        }
    }
    Ok(directory)
}

/// Whether the other nodes can probably reach the first one by its name.
fn is_first_node_reachable_by_name(job: &JobInfo) -> bool {
    let resolve = |host: &str| -> Vec<IpAddr> {
        (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
    };
    let first = &job.nodes[0];
    let is_local_cluster = resolve(&first.address).iter().all(IpAddr::is_loopback);
    resolve(&first.name).iter().any(|address| is_local_cluster || !address.is_loopback())
}

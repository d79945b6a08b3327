//! `yard dev`: a personal cluster on this machine. Each coordinator and each agent is a separate
//! process, as in any other cluster; nothing is simulated or omitted.

mod down;
mod layout;
mod node_config;
mod process;
mod providers;
mod up;

pub(crate) use providers::{providers_for_portal, start_provider_for_pool};

use layout::{FIRST_COORDINATOR, Layout};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;
use tokio::time::sleep;
use yard_cli::args::{DevArgs, DevCommand, GlobalArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::input::confirm;
use yard_cli::output::{print_message, print_to_stdout};
use yard_coordinator::BuildInfo;
use yard_present::json::to_value;
use yard_present::output::{Listing, Row, column};
use yard_runtime::files::{self, DirectoryLock};
use yard_runtime::shutdown::{Signal, SignalReceiver};
use yard_sdk::context::Environment;

/// The name of the client context for the development cluster.
const CONTEXT_NAME: &str = "dev";
/// How often `yard dev` checks the daemons while it runs in the foreground.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `yard dev`, or one of its subcommands.
pub(crate) async fn run_command(
    args: &DevArgs,
    global: &GlobalArgs,
    build: BuildInfo,
) -> Result<u8, Failure> {
    let layout = Layout::for_current_user(&Environment::from_process())?;
    match &args.command {
        None => run(&layout, args, build).await,
        Some(DevCommand::Status) => status(&layout, global),
        Some(DevCommand::Stop) => {
            let _lock = lock_cluster(&layout)?;
            down::stop(&layout).await?;
            Ok(0)
        }
        Some(DevCommand::Reset { yes }) => {
            if !layout.root().exists() {
                print_message("there is no development cluster");
                return Ok(0);
            }
            crate::purge::print(&crate::purge::describe(&layout.purge_targets())?);
            confirm("Stop the development cluster, and remove it with all of its jobs?", *yes)?;
            let lock = lock_cluster(&layout)?;
            down::stop(&layout).await?;
            providers::remove_machine_agents(&layout).await?;
            down::remove(&layout, lock)?;
            Ok(0)
        }
    }
}

/// Locks the cluster's directory, so that only one command at a time starts or stops daemons.
fn lock_cluster(layout: &Layout) -> Result<DirectoryLock, Failure> {
    files::ensure_private_directory(layout.root()).map_err(|error| Failure::local(&error, ""))?;
    let fix = "wait until the other `yard dev` has started or stopped the cluster";
    DirectoryLock::try_acquire(layout.root()).map_err(|error| Failure::local(&error, fix))
}

/// Starts the cluster. Without `--detach`, also monitors the daemons until Ctrl-C, and then stops
/// the cluster.
async fn run(layout: &Layout, args: &DevArgs, build: BuildInfo) -> Result<u8, Failure> {
    let startup_lock = lock_cluster(layout)?;
    let start_result = up::start(layout, args, build).await;
    drop(startup_lock);
    start_result?;
    if args.detach {
        print_message(
            "try: yard run -- hostname; open the web portal: yard ui; stop it with: yard dev stop",
        );
        return Ok(0);
    }
    print_message(
        "try in another terminal: yard run -- hostname, or yard ui; Ctrl-C stops the cluster",
    );
    let mut signals = SignalReceiver::install().map_err(|error| Failure::local(&error, ""))?;
    let mut reported_daemons = Vec::new();
    loop {
        tokio::select! {
            signal = signals.next() => if signal == Signal::Stop { break },
            () = sleep(POLL_INTERVAL) => report_exited_daemons(layout, &mut reported_daemons),
        }
        if !layout.exists()
            || list_daemons(layout).iter().all(|(_, running_process)| running_process.is_none())
        {
            print_message("the cluster was stopped");
            return Ok(0);
        }
    }
    let _lock = lock_cluster(layout)?;
    down::stop(layout).await?;
    Ok(0)
}

/// Reports each daemon that has exited, once per exit.
fn report_exited_daemons(layout: &Layout, reported_daemons: &mut Vec<String>) {
    for (name, running_process) in list_daemons(layout) {
        match running_process {
            Some(_) => reported_daemons.retain(|reported_name| *reported_name != name),
            None if reported_daemons.contains(&name) => {}
            None => {
                let log_path = layout.log_file(&name);
                let fix = format!("see {}; `yard dev` starts it again", log_path.display());
                print_message(&format!("the {name} process exited: {fix}"));
                reported_daemons.push(name);
            }
        }
    }
}

/// The name of every daemon (a coordinator, a node's agent or a provider), with its process if it
/// is running.
fn list_daemons(layout: &Layout) -> Vec<(String, Option<process::DaemonProcess>)> {
    let names = layout.coordinators().into_iter().chain(layout.nodes()).chain(layout.providers());
    let daemons = names.map(|name| {
        let running_process = process::find_running(&layout.pid_file(&name));
        (name, running_process)
    });
    daemons.collect()
}

/// The JSON of a process of the development cluster.
#[derive(Serialize, JsonSchema)]
struct DevProcess {
    /// The process's name.
    name: String,
    /// `running` or `stopped`.
    state: &'static str,
    /// The process id, while it is running.
    pid: Option<i32>,
    /// The path of its log.
    log: String,
    /// A coordinator's address; otherwise empty.
    address: String,
}

/// Prints the state of each daemon. The exit code is 1 if any of them is stopped.
fn status(layout: &Layout, global: &GlobalArgs) -> Result<u8, Failure> {
    if !layout.exists() {
        let fix = "start one: yard dev";
        return Err(Failure::new(exit::NOT_FOUND, "there is no development cluster", fix));
    }
    let daemons = list_daemons(layout);
    let rows = daemons.iter().map(|(name, running_process)| {
        let state = if running_process.is_some() { "running" } else { "stopped" };
        let pid = running_process.as_ref().map(|running_process| running_process.pid);
        let log_path = layout.log_file(name).display().to_string();
        // The coordinators are named `coordinator`, `coordinator-2`, and so on. Only they have an
        // address. An unreadable configuration must not hide the process.
        let is_coordinator = name.starts_with(FIRST_COORDINATOR);
        let address = if is_coordinator {
            layout.coordinator_address(name).unwrap_or_default()
        } else {
            String::new()
        };
        let json = to_value(DevProcess {
            name: name.clone(),
            state,
            pid,
            log: log_path.clone(),
            address: address.clone(),
        });
        let pid = pid.map_or(String::new(), |pid| pid.to_string());
        let cells = vec![name.clone(), state.into(), pid, address, log_path];
        Row { value: json, name: name.clone(), cells, ..Row::default() }
    });
    let columns = vec![
        column("NAME"),
        column("STATE"),
        column("PID").right(),
        column("ADDRESS"),
        column("LOG"),
    ];
    let listing = Listing { kind: "DevProcess", columns, rows: rows.collect() };
    print_to_stdout(&listing.render(global.output.unwrap_or_default()))?;
    let is_any_stopped = daemons.iter().any(|(_, running_process)| running_process.is_none());
    Ok(u8::from(is_any_stopped))
}

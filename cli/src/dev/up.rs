//! Starts a development cluster: creates its missing *components* (daemons, such as coordinators
//! and agents), and starts the stopped ones.

use super::layout::{FIRST_COORDINATOR, Layout, coordinator_name, write_config};
use super::{CONTEXT_NAME, node_config, process, providers};
use crate::daemon::{agent, coordinator};
use serde::Serialize;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_cli::args::DevArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_cli::session::note_coordinator_wait;
use yard_client::Client;
use yard_common::format_duration;
use yard_common::limits::LEASE_MS_DEFAULT;
use yard_common::name::is_user_name;
use yard_coordinator::BuildInfo;
use yard_present::text;
use yard_proto::v1;
use yard_sdk::context::{Contexts, Environment};

/// The number of nodes in a new cluster.
const DEFAULT_NODE_COUNT: u16 = 2;
/// The time limit for each startup step, such as electing a leader or waiting for the nodes.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A node counts as up only if its last heartbeat is more recent than this.
const HEARTBEAT_AGE_MS_MAX: u64 = 1_000;
/// How long to wait for the capabilities of nodes that are up. At early feature levels the cluster
/// does not store them, so they never appear.
const CAPABILITIES_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two polls during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The lifetime of the tokens that `yard dev` creates and uses immediately.
pub(super) const TOKEN_LIFETIME_MS: u64 = 60_000;

/// The configuration file of a coordinator.
#[derive(Serialize)]
struct CoordinatorConfig {
    #[serde(rename = "folder")]
    data_dir: PathBuf,
    listen: String,
    /// The longest lease duration, which must be the same on all coordinators. `None` selects the
    /// default.
    longest_lease_ms: Option<u64>,
}

/// Starts the cluster, and waits until its nodes are up.
pub(super) async fn start(
    layout: &Layout,
    args: &DevArgs,
    build: BuildInfo,
) -> Result<(), Failure> {
    let nodes = node_names(layout, args);
    node_config::check_labeled_nodes(args, &nodes)?;
    let environment = Environment::from_process();
    let config_dir = environment.config_directory()?;
    if !layout.exists() {
        create_cluster(layout, &config_dir).await?;
    }
    // A process can take a while to exit after `kill -9`, and must not be mistaken for running.
    let daemons = super::list_daemons(layout).into_iter().filter_map(|(_, daemon)| daemon);
    for killed_daemon in daemons.filter(process::DaemonProcess::has_pending_sigkill) {
        killed_daemon.stop(START_TIMEOUT).await?;
    }
    for component in layout.coordinators() {
        ensure_running(layout, &component, &["coordinator", "run"])?;
    }
    let mut contexts = Contexts::load(&config_dir)?;
    if contexts.current.as_deref() != Some(CONTEXT_NAME) {
        contexts.switch(CONTEXT_NAME)?;
        contexts.save(&config_dir)?;
    }
    let context = contexts.contexts[CONTEXT_NAME].clone();
    // Try the coordinator addresses that earlier commands have cached, and then the context's.
    let skips_cached_addresses = false;
    let client_options = context.client_options(
        context.load_identity()?,
        skips_cached_addresses,
        note_coordinator_wait,
    );
    let client = Client::connect(&client_options)?;
    wait_for_leader(layout, &client).await?;
    add_coordinators(layout, args.coordinators.unwrap_or(1), &client, build).await?;
    let addresses = layout.coordinator_addresses()?;
    if addresses != context.addresses {
        if let Some(stored_context) = contexts.contexts.get_mut(CONTEXT_NAME) {
            stored_context.addresses.clone_from(&addresses);
        }
        contexts.save(&config_dir)?;
    }
    let mut already_running_count = 0;
    for node in &nodes {
        let is_running = process::find_running(&layout.pid_file(node)).is_some();
        if is_running {
            already_running_count += 1;
        } else {
            node_config::write(layout, node, &addresses, args)?;
            ensure_joined(layout, node, &client).await?;
        }
        ensure_running(layout, node, &["agent", "run"])?;
    }
    wait_for_nodes(layout, &client, &nodes).await?;
    providers::resume(layout, &client).await?;
    note_ignored_flags(args, nodes.len(), already_running_count);
    let address_list = addresses.join(", ");
    let root = layout.root().display();
    print_message(&format!(
        "coordinator at {address_list}, context {CONTEXT_NAME}, files in {root}"
    ));
    Ok(())
}

/// The names of the existing nodes, followed by those that `--nodes` adds.
fn node_names(layout: &Layout, args: &DevArgs) -> Vec<String> {
    let existing_count = layout.nodes().len();
    let default_count = if existing_count == 0 { DEFAULT_NODE_COUNT } else { 0 };
    let count = existing_count.max(args.nodes.unwrap_or(default_count).into());
    (1..=count).map(|number| format!("n{number}")).collect()
}

/// Prints a note for each flag that cannot be applied to the existing cluster.
fn note_ignored_flags(args: &DevArgs, node_count: usize, already_running_count: usize) {
    if args.nodes.is_some_and(|requested| usize::from(requested) < node_count) {
        print_message(&format!(
            "note: the cluster already has {node_count} nodes; to have fewer, run `yard dev \
             reset` first"
        ));
    }
    for (setting, is_given) in
        [("GPUs", args.gpus_fake.is_some()), ("labels", !args.labels.is_empty())]
    {
        if is_given && already_running_count > 0 {
            print_message(&format!(
                "note: running nodes keep their {setting}; to change them, run `yard dev stop` \
                 first"
            ));
        }
    }
}

/// Adds coordinators until there are `count` of them, and waits until all of them are voters.
async fn add_coordinators(
    layout: &Layout,
    count: u16,
    client: &Client,
    build: BuildInfo,
) -> Result<(), Failure> {
    let existing_coordinators = layout.coordinators();
    for component in (1..=count)
        .map(coordinator_name)
        .filter(|component| !existing_coordinators.contains(component))
    {
        let listen_address = if layout.config_file(&component).exists() {
            // An earlier start was interrupted after it wrote the configuration.
            layout.coordinator_address(&component)?
        } else {
            reserve_free_port(layout.root_hash(), &layout.coordinator_addresses()?)?.to_string()
        };
        remove_incomplete_joins(client, &listen_address).await?;
        let request =
            v1::CreateMemberTokenRequest { life_ms: TOKEN_LIFETIME_MS, ..Default::default() };
        let token = client.call(request).await?.token.unwrap_or_default().text;
        let data_dir = layout.data_dir(&component);
        let lease_ms = layout.coordinator_options(FIRST_COORDINATOR)?.longest_lease.lease_ms();
        let longest_lease_ms = (lease_ms != LEASE_MS_DEFAULT).then_some(lease_ms);
        let config = CoordinatorConfig {
            data_dir: data_dir.clone(),
            listen: listen_address.clone(),
            longest_lease_ms,
        };
        if !layout.config_file(&component).exists() {
            write_config(&layout.config_file(&component), &config)?;
        }
        coordinator::join_cluster(
            &data_dir,
            &token,
            layout.coordinator_addresses()?,
            &listen_address,
            START_TIMEOUT,
            build,
        )
        .await?;
        ensure_running(layout, &component, &["coordinator", "run"])?;
    }
    let deadline = Instant::now() + START_TIMEOUT;
    for component in layout.coordinators() {
        let address = layout.coordinator_address(&component)?;
        while !is_voter(client, &address).await? {
            fail_if_exited_or_timed_out(layout, &component, deadline)?;
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Removes every coordinator that the cluster lists at `address`. One is listed if the cluster
/// accepted an earlier join whose response was lost. That coordinator has no data directory, so it
/// can never run.
async fn remove_incomplete_joins(client: &Client, address: &str) -> Result<(), Failure> {
    let status = client.status(v1::StatusRequest { brief: true }).await?;
    for stale_coordinator in
        status.members.iter().filter(|coordinator| coordinator.address == address)
    {
        let request = v1::RemoveMemberRequest { member_id: stale_coordinator.id };
        client.remove_member(request).await?;
    }
    Ok(())
}

/// Whether the coordinator at this address is a voter.
async fn is_voter(client: &Client, address: &str) -> Result<bool, Failure> {
    let status = client.status(v1::StatusRequest { brief: true }).await?;
    let coordinator_status =
        status.members.iter().find(|coordinator| coordinator.address == address);
    let role = coordinator_status.map(v1::Member::role);
    Ok(matches!(role, Some(v1::MemberRole::Leader | v1::MemberRole::Follower)))
}

/// Creates the cluster, its administrator, and the client context.
async fn create_cluster(layout: &Layout, config_dir: &Path) -> Result<(), Failure> {
    let listen_address = reserve_free_port(layout.root_hash(), &[])?.to_string();
    let admin = yard_agent_base::account::own_login().filter(|login| is_user_name(login));
    let admin = admin.unwrap_or_else(|| "admin".into());
    let config = CoordinatorConfig {
        data_dir: layout.data_dir(FIRST_COORDINATOR),
        listen: listen_address.clone(),
        longest_lease_ms: None,
    };
    write_config(&layout.config_file(FIRST_COORDINATOR), &config)?;
    let mut contexts = Contexts::load(config_dir)?;
    let mut save_context = |cluster: &_| {
        coordinator::save_admin_context(&mut contexts, config_dir, CONTEXT_NAME, cluster)
    };
    coordinator::create_cluster(
        &layout.data_dir(FIRST_COORDINATOR),
        &listen_address,
        &admin,
        /* unix_login */ None,
        &mut save_context,
    )
    .await
}

/// Starts a component's daemon, unless it is running.
fn ensure_running(layout: &Layout, component: &str, arguments: &[&str]) -> Result<(), Failure> {
    if process::find_running(&layout.pid_file(component)).is_none() {
        process::start(layout, component, arguments)?;
    }
    Ok(())
}

/// Joins a node to the cluster, unless it has already joined.
async fn ensure_joined(layout: &Layout, node: &str, client: &Client) -> Result<(), Failure> {
    let program = agent::current_executable()?;
    let options = yard_agent::service::Options::read(&layout.config_file(node), program);
    let options = options.map_err(|error| Failure::local(&error, ""))?;
    let joined_node = yard_agent::join::read_joined_node(&options.data_dir);
    if joined_node.map_err(|error| Failure::local(&error, ""))?.is_some() {
        return Ok(());
    }
    let request = v1::CreateJoinTokenRequest {
        pool: "default".into(),
        life_ms: TOKEN_LIFETIME_MS,
        ..Default::default()
    };
    let token = client.call(request).await?.token.unwrap_or_default().text;
    let addresses = options.coordinators.clone();
    agent::join_cluster(&options, &token, addresses, node.to_string(), START_TIMEOUT).await?;
    Ok(())
}

/// Waits until the cluster has a leader.
async fn wait_for_leader(layout: &Layout, client: &Client) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let status = client.status(v1::StatusRequest { brief: true }).await;
        if status.is_ok_and(|status| status.leader.is_some()) {
            return Ok(());
        }
        fail_if_exited_or_timed_out(layout, FIRST_COORDINATOR, deadline)?;
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the nodes are up, and prints the resources of each.
async fn wait_for_nodes(layout: &Layout, client: &Client, nodes: &[String]) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut first_node_up_at = None;
    for name in nodes {
        loop {
            let request = v1::GetNodeRequest { node: name.clone() };
            let node = client.node(request).await?.node.unwrap_or_default();
            fail_if_exited_or_timed_out(layout, name, deadline)?;
            let has_recent_heartbeat = node
                .silent_ms
                .is_some_and(|heartbeat_age_ms| heartbeat_age_ms < HEARTBEAT_AGE_MS_MAX);
            let is_up = node.state() == v1::NodeState::Up && has_recent_heartbeat;
            let is_capabilities_wait_over = is_up
                && first_node_up_at.get_or_insert_with(Instant::now).elapsed()
                    > CAPABILITIES_TIMEOUT;
            if is_up && (is_capabilities_wait_over || !node.capabilities.is_empty()) {
                let gpus = match node.gpus.first() {
                    None => String::new(),
                    Some(gpu) => format!(", {} GPUs ({})", node.gpus.len(), gpu.model),
                };
                let amounts = node.amounts.unwrap_or_default();
                let cpus = text::cpus(amounts.cpu_milli);
                let memory = text::bytes(amounts.memory_bytes);
                print_message(&format!("{name} is up: {cpus} CPUs, {memory}{gpus}"));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Fails with the end of a component's log if its daemon has exited, or if `deadline` has passed.
pub(super) fn fail_if_exited_or_timed_out(
    layout: &Layout,
    component: &str,
    deadline: Instant,
) -> Result<(), Failure> {
    let has_exited = process::find_running(&layout.pid_file(component)).is_none();
    if !has_exited && Instant::now() < deadline {
        return Ok(());
    }
    let problem = if has_exited {
        format!("{component} exited during startup")
    } else {
        format!("{component} is not up after {}", format_duration(START_TIMEOUT.as_millis()))
    };
    let line_count = 8;
    let message =
        format!("{problem}; its log ends with\n{}", layout.log_tail(component, line_count));
    Err(Failure::new(
        exit::FAILED,
        message,
        format!("see {}", layout.log_file(component).display()),
    ))
}

/// Finds a free loopback port that is not in `assigned_addresses`, and reserves it against other
/// `yard dev` processes. The scan starts at an offset given by `seed`, so that different clusters
/// rarely choose the same port, even while one is stopped.
fn reserve_free_port(seed: u64, assigned_addresses: &[String]) -> Result<SocketAddr, Failure> {
    const PORTS: std::ops::Range<u16> = 7_100..8_100;
    let port_count = u64::from(PORTS.end - PORTS.start);
    let nth_port = |step: u64| PORTS.start + (seed.wrapping_add(step) % port_count) as u16;
    let ephemeral_port = std::iter::once(0);
    let free_address = (0..port_count)
        .map(nth_port)
        .chain(ephemeral_port)
        .filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?.local_addr().ok())
        // A coordinator may not be listening on its assigned address yet.
        .filter(|address| !assigned_addresses.contains(&address.to_string()))
        // Binding the same UDP port locks it against a concurrent `yard dev`, until this process
        // exits.
        .find(|address| UdpSocket::bind(address).map(std::mem::forget).is_ok());
    free_address
        .ok_or_else(|| Failure::new(exit::FAILED, "cannot find a free port on 127.0.0.1", ""))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_port_is_not_chosen_again_before_its_daemon_listens() {
        let seed = 7;
        assert_ne!(
            super::reserve_free_port(seed, &[]).unwrap(),
            super::reserve_free_port(seed, &[]).unwrap()
        );
    }
}

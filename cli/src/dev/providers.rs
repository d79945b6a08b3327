//! The providers `local` and `qemu` of a development cluster. Each is registered and started when
//! a pool first names it.

use super::layout::{Layout, write_config};
use super::{CONTEXT_NAME, process, up};
use crate::daemon::provider;
use futures_util::FutureExt;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_cli::args::GlobalArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_cli::session::Session;
use yard_client::Client;
use yard_portal::local::DevProviders;
use yard_proto::v1;
use yard_provider::driver::{VmKey, VmState};
use yard_provider::host::VmStore;
use yard_provider::local::AGENT_CONFIG_FILE;
use yard_runtime::files::{self, DirectoryLock};
use yard_sdk::context::{Contexts, Environment};
use yard_sdk::{Error, ErrorKind};
use yard_service::{TOKEN_FILE, has_identity};

/// The names of the provider services, which are also the names of their drivers.
pub(super) const PROVIDER_NAMES: [&str; 2] = ["local", "qemu"];
/// How long a provider may take to become active.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration file of a provider.
#[derive(Serialize)]
struct ProviderConfig {
    driver: &'static str,
    directory: PathBuf,
    coordinators: Vec<String>,
    local: Option<LocalDriverConfig>,
}

/// The settings of the `local` driver in that file.
#[derive(Serialize)]
struct LocalDriverConfig {
    gang_dir: PathBuf,
}

/// The name under which [`Layout`] keeps the files of a provider's daemon.
pub(super) fn component_name(name: &str) -> String {
    format!("provider-{name}")
}

/// Starts the provider `name` for a new or changed pool. Does nothing unless the command targets
/// the development cluster, and `name` is one of [`PROVIDER_NAMES`].
pub(crate) async fn start_provider_for_pool(
    global: &GlobalArgs,
    name: &str,
) -> Result<(), Failure> {
    let Some(name) = PROVIDER_NAMES.into_iter().find(|known_name| *known_name == name) else {
        return Ok(());
    };
    let Some(layout) = selected_dev_cluster(global)? else { return Ok(()) };
    let session = Session::open(global).await?;
    let _lock = wait_for_lock(&layout).await?;
    let service = find_service(&session.client, name).await?;
    // The user may also run a service of this name manually. Leave such a service alone.
    let is_run_by_yard_dev =
        service.is_none() || layout.config_file(&component_name(name)).exists();
    if is_run_by_yard_dev && service.as_ref().is_none_or(|service| service.active.is_none()) {
        let should_register = service.is_none();
        start(&layout, &session.client, name, should_register).await?;
    }
    Ok(())
}

/// Lets `yard ui` start the providers, as `yard pool create` does. `None` unless the command
/// targets the development cluster.
pub(crate) fn providers_for_portal(global: &GlobalArgs) -> Option<DevProviders> {
    selected_dev_cluster(global).ok().flatten()?;
    let global = global.clone();
    let start = move |name: &'static str| {
        let global = global.clone();
        let to_error = move |failure: Failure| {
            let Error { message, fix, .. } = failure.diagnostic;
            Error::new(ErrorKind::Refused, format!("cannot start provider {name}: {message}"), fix)
        };
        async move { start_provider_for_pool(&global, name).await.map_err(to_error) }.boxed()
    };
    Some(DevProviders { names: &PROVIDER_NAMES, start: Arc::new(start) })
}

/// Restarts the providers that ran before, and the machines that `yard dev stop` stopped.
pub(super) async fn resume(layout: &Layout, client: &Client) -> Result<(), Failure> {
    for name in PROVIDER_NAMES {
        let pid_file = layout.pid_file(&component_name(name));
        if !pid_file.exists() || process::find_running(&pid_file).is_some() {
            continue;
        }
        if find_service(client, name).await?.is_some() {
            let should_register = false;
            start(layout, client, name, should_register).await?;
        } else {
            // `yard service rm` has removed the service.
            std::fs::remove_file(pid_file).map_err(|error| Failure::local(&error, ""))?;
        }
    }
    Ok(())
}

/// Stops the providers and their machines, but keeps the machines' disks. Returns the number of
/// machines that were running.
pub(super) async fn stop(layout: &Layout, timeout: Duration) -> Result<usize, Failure> {
    let mut stopped_count = 0;
    for name in PROVIDER_NAMES {
        if let Some(daemon) = process::find_running(&layout.pid_file(&component_name(name))) {
            daemon.stop(timeout).await?;
        }
        let Some((vm_store, keys)) = open_vm_store(layout, name)? else { continue };
        for key in keys {
            let vm = vm_store.lock(&key).await.map_err(|error| provider_failure(&error.message))?;
            stopped_count += usize::from(vm.state() == Ok(VmState::Running));
            vm.kill().await.map_err(|error| provider_failure(&error.message))?;
            clean_up_local_agent(vm.directory(), provider::kill_jobs)?;
        }
    }
    Ok(stopped_count)
}

/// Removes the cgroups and data directories of the agents on stopped `local` machines. The cgroups
/// are outside the cluster's directory, so deleting that directory would leave them behind.
pub(super) async fn remove_machine_agents(layout: &Layout) -> Result<(), Failure> {
    let Some((vm_store, keys)) = open_vm_store(layout, "local")? else { return Ok(()) };
    for key in keys {
        let vm = vm_store.lock(&key).await.map_err(|error| provider_failure(&error.message))?;
        clean_up_local_agent(vm.directory(), provider::remove_agent)?;
    }
    Ok(())
}

/// The layout of the development cluster, if the command targets that cluster.
fn selected_dev_cluster(global: &GlobalArgs) -> Result<Option<Layout>, Failure> {
    let environment = Environment::from_process();
    let Ok(layout) = Layout::for_current_user(&environment) else { return Ok(None) };
    let contexts = Contexts::load(&environment.config_directory()?)?;
    let context = global.context.as_deref();
    let address = global.address.as_deref();
    let selected = contexts.select(context, address, &environment)?;
    let is_dev_cluster_selected = |dev_addresses: Vec<String>| {
        selected.context.addresses.iter().any(|address| dev_addresses.contains(address))
    };
    let is_selected = selected.name == CONTEXT_NAME
        && layout.exists()
        && layout.coordinator_addresses().is_ok_and(is_dev_cluster_selected);
    Ok(is_selected.then_some(layout))
}

/// Starts a provider, and waits until it is active. With `should_register`, first adds its service
/// to the cluster.
async fn start(
    layout: &Layout,
    client: &Client,
    name: &'static str,
    should_register: bool,
) -> Result<(), Failure> {
    let component = component_name(name);
    let deadline = Instant::now() + START_TIMEOUT;
    let directory = layout.data_dir(&component);
    let config_path = layout.config_file(&component);
    if !config_path.exists() {
        let local = (name == "local").then(|| LocalDriverConfig { gang_dir: layout.gang_dir() });
        let directory = directory.clone();
        let coordinators = layout.coordinator_addresses()?;
        write_config(
            &config_path,
            &ProviderConfig { driver: name, directory, coordinators, local },
        )?;
    }
    let config = provider::read_config(&config_path)?;
    if config.directory != directory || config.driver_name != name {
        let message = format!("{} sets another driver or directory", config_path.display());
        let hint = format!("write driver = {name:?} and directory = {directory:?}");
        return Err(Failure::usage(message, hint));
    }
    files::ensure_private_directory(&directory).map_err(|error| Failure::local(&error, ""))?;
    // Create the driver first, so that a missing prerequisite is reported before registration.
    let driver = config.driver_settings.create_driver(&provider::driver_context(&directory)?);
    let driver = driver.map_err(|error| provider_failure(&error.message))?;
    if should_register {
        if let Some(stale_daemon) = process::find_running(&layout.pid_file(&component)) {
            stale_daemon.stop(START_TIMEOUT).await?;
        }
        let kind = v1::ServiceKind::Provider.into();
        let request = v1::AddServiceRequest { service: name.into(), kind, ..Default::default() };
        client.add_service(request).await?;
    }
    if process::find_running(&layout.pid_file(&component)).is_none() {
        if should_register || !has_identity(&directory) {
            write_token(client, name, &directory).await?;
        }
        // Reboot stopped machines before the provider starts. Otherwise it would report them as
        // stopped, and the cluster would delete them with their outputs.
        for key in open_vm_store(layout, name)?.into_iter().flat_map(|(_, keys)| keys) {
            if matches!(driver.get_state(&key).await, Ok(VmState::Stopped { .. }))
                && let Err(error) = driver.reboot(&key).await
            {
                print_message(&format!(
                    "warning: cannot restart machine {}: {}",
                    key.name, error.message
                ));
            }
        }
        process::start(
            layout,
            &component,
            &["provider", "--server", &layout.coordinator_addresses()?.join(",")],
        )?;
    }
    while find_service(client, name).await?.is_none_or(|service| service.active.is_none()) {
        up::fail_if_exited_or_timed_out(layout, &component, deadline)?;
        sleep(POLL_INTERVAL).await;
    }
    print_message(&format!("provider {name} is up"));
    Ok(())
}

async fn find_service(client: &Client, name: &str) -> Result<Option<v1::Service>, Failure> {
    let services = client.services(v1::ListServicesRequest {}).await?.services;
    Ok(services.into_iter().find(|service| service.name == name))
}

/// Creates a service token, and writes it to the provider's data directory for its first login.
async fn write_token(client: &Client, name: &str, directory: &Path) -> Result<(), Failure> {
    let service = name.into();
    let request = v1::CreateServiceTokenRequest {
        service,
        life_ms: up::TOKEN_LIFETIME_MS,
        ..Default::default()
    };
    let token = client.call(request).await?.token.unwrap_or_default().text;
    files::write_durably(&directory.join(TOKEN_FILE), token.as_bytes(), files::PRIVATE_MODE)
        .map_err(|error| Failure::local(&error, ""))
}

/// Opens a provider's store of VMs, and lists the key of each VM; `None` if the provider was never
/// used.
fn open_vm_store(layout: &Layout, name: &str) -> Result<Option<(VmStore, Vec<VmKey>)>, Failure> {
    let directory = layout.data_dir(&component_name(name));
    let open = || {
        VmStore::open(&directory)
            .and_then(|vm_store| vm_store.all_vm_keys().map(|keys| (vm_store, keys)))
    };
    directory.exists().then(open).transpose().map_err(|error| provider_failure(&error.message))
}

/// If a machine belongs to the `local` driver, calls `cleanup` with the path of its agent's
/// configuration file. Does nothing for other machines.
fn clean_up_local_agent(
    machine_dir: &Path,
    cleanup: fn(&Path) -> Result<(), String>,
) -> Result<(), Failure> {
    let config_path = machine_dir.join(AGENT_CONFIG_FILE);
    if config_path.exists() {
        cleanup(&config_path).map_err(|reason| provider_failure(&reason))
    } else {
        Ok(())
    }
}

/// Waits for the cluster's lock. Pools may be created concurrently, and only the first command
/// starts the provider.
async fn wait_for_lock(layout: &Layout) -> Result<DirectoryLock, Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match super::lock_cluster(layout) {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

fn provider_failure(message: &str) -> Failure {
    Failure::new(exit::FAILED, message, "")
}

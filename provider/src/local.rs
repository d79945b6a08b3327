//! The `local` driver: each machine is an agent process on this host.
//!
//! A machine's directory has these files in addition to those of [`crate::host`]:
//!
//! ```text
//! agent.toml   the agent's configuration, with the resources of the shape
//! agent/       its data directory
//! servers      the coordinators that it joins
//! token        its join token, until it has joined
//! ```

use crate::driver::{Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState};
use crate::error::{invalid_request_error, no_capacity_error, transient_error};
use crate::host::{LockedVm, VmStore};
use crate::shape::Shape;
use serde::Serialize;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::Bytes;
use yard_common::id::ClusterId;
use yard_core::provision::{MachineResources, ProviderError};
use yard_runtime::config::Section;

/// The file with a machine's agent configuration.
pub const AGENT_CONFIG_FILE: &str = "agent.toml";

/// The shell script that boots a machine: it joins the cluster once, and then runs the agent. Its
/// arguments are the `yard` program, the machine's name and the configuration file.
const BOOT_SCRIPT: &str = "\
if [ -e token ]; then
  read -r servers <servers
  \"$0\" agent join --name \"$1\" --config \"$2\" --patience 10m -- \"$servers\" - <token || exit
  rm token
fi
exec \"$0\" agent run --config \"$2\"";

#[derive(Clone, Debug)]
struct Settings {
    machines_max: u64,
    /// The agents' setting `gang_dir`, the directory in which the shims of a gang on this host find
    /// each other; `None` for the subdirectory `gang` of the provider's data directory.
    gang_dir: Option<PathBuf>,
}

/// Reads the table `[local]`.
pub fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    section.describe_next_key("Most machines on this host; further ones fail for lack of capacity");
    let machines_max = section.number("machines_max", 64, 0..=4_096);
    section.describe_next_key("The gang_dir of the agents; default: `gang` in the data directory");
    Some(Box::new(Settings { machines_max, gang_dir: section.optional("gang_dir", "a path") }))
}

impl DriverSettings for Settings {
    fn create_driver(&self, context: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        Ok(Arc::new(LocalDriver {
            vms: VmStore::open(&context.data_dir)?,
            context: context.clone(),
            settings: self.clone(),
            machine_count_lock: tokio::sync::Mutex::new(()),
        }))
    }

    fn machines_are_local_processes(&self) -> bool {
        true
    }

    fn uses_first_boot(&self) -> bool {
        false
    }
}

struct LocalDriver {
    vms: VmStore,
    context: DriverContext,
    settings: Settings,
    /// Held while the machines are counted and one is added, so that concurrent calls respect
    /// `machines_max`.
    machine_count_lock: tokio::sync::Mutex<()>,
}

/// A machine's `agent.toml`.
#[derive(Serialize)]
struct AgentConfig {
    directory: PathBuf,
    address: &'static str,
    gang_dir: PathBuf,
    cgroup: String,
    /// The number of CPUs that the node offers to jobs.
    offered_cpus: String,
    offered_memory: String,
    /// Whether the agent discovers GPUs.
    #[serde(rename = "gpus")]
    discovers_gpus: bool,
    #[serde(rename = "gpus_fake")]
    fake_gpu_count: u16,
    /// Whether jobs whose owner has no login run under the agent's Unix account.
    #[serde(rename = "jobs_as_agent")]
    runs_jobs_as_agent: bool,
    /// Whether jobs get exclusive use of whole CPUs.
    #[serde(rename = "cpus_bound")]
    binds_cpus: bool,
}

#[tonic::async_trait]
impl Driver for LocalDriver {
    fn account_name(&self) -> String {
        self.vms.account_name()
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        Shape::parse(shape).map(Shape::resources)
    }

    async fn create(&self, new_vm: &NewVm) -> Result<(), ProviderError> {
        let shape = Shape::parse(&new_vm.offering.shape)?;
        if let Some(image) = &new_vm.first_boot_inputs.vm_image {
            return Err(invalid_request_error(format!(
                "the local provider cannot boot the image {image}; run: yard pool set {} \
                 --vm-image ''",
                new_vm.pool
            )));
        }
        let vm = self.vms.lock(&new_vm.key).await?;
        let is_new = self.begin_create_within_limit(&vm).await?;
        if !is_new {
            return Ok(());
        }
        if new_vm.first_boot_inputs.should_create_accounts {
            let pool = &*new_vm.pool;
            tracing::warn!(pool, "--create-accounts is ignored: jobs run as the service's account");
        }
        vm.record_capacity_type(new_vm.capacity_type)?;
        vm.write_file(
            AGENT_CONFIG_FILE,
            self.agent_config_toml(&vm, &new_vm.key.name, shape)?.as_bytes(),
        )?;
        vm.write_file(
            "servers",
            format!("{}\n", new_vm.first_boot_inputs.coordinator_addresses.join(",")).as_bytes(),
        )?;
        vm.write_file("token", new_vm.token.as_bytes())?;
        self.start(&vm, &new_vm.key).await
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        let vm = self.vms.lock(key).await?;
        let state = vm.state()?;
        if matches!(state, VmState::Stopped { .. }) {
            // Jobs outlive their agent, but the cluster assumes that nothing runs on a stopped
            // machine. So kill the jobs.
            run_cleanup(vm, self.context.kill_jobs).await?;
        }
        Ok(state)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let listed_vms = self.vms.list(cluster)?;
        // Call `get_state` for its side effect: it kills the jobs of a stopped machine. This also
        // covers machines that the cluster does not know, and whose agent an operator has killed.
        for vm in listed_vms.iter().filter(|vm| matches!(vm.state, VmState::Stopped { .. })) {
            self.get_state(&VmKey { cluster, name: vm.name.clone(), zone: None }).await?;
        }
        Ok(listed_vms)
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        if !vm.begin_delete().await? {
            return Ok(());
        }
        let vm = run_cleanup(vm, self.context.kill_jobs).await?;
        run_cleanup(vm, self.context.remove_agent).await?.remove().await
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        vm.check_created()?;
        vm.kill().await?;
        self.start(&run_cleanup(vm, self.context.kill_jobs).await?, key).await
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        self.vms.lock(key).await?.process_log()
    }
}

impl LocalDriver {
    /// Begins to create a machine. Returns false if the machine was already created or is being
    /// deleted. Fails if the host already has `machines_max` machines.
    async fn begin_create_within_limit(&self, vm: &LockedVm) -> Result<bool, ProviderError> {
        let _guard = self.machine_count_lock.lock().await;
        let machines_max = self.settings.machines_max;
        if vm.state()? == VmState::NotFound && self.vms.all_vm_keys()?.len() as u64 >= machines_max
        {
            return Err(no_capacity_error(format!(
                "this host already has {machines_max} local machines; raise local.machines_max"
            )));
        }
        vm.begin_create().await
    }

    fn agent_config_toml(
        &self,
        vm: &LockedVm,
        name: &str,
        shape: Shape,
    ) -> Result<String, ProviderError> {
        let gang_dir = self.settings.gang_dir.clone();
        let config = AgentConfig {
            directory: vm.directory().join("agent"),
            address: "127.0.0.1",
            gang_dir: gang_dir.unwrap_or_else(|| self.context.data_dir.join("gang")),
            cgroup: format!("yard-local-{name}"),
            offered_cpus: shape.cpu_count.to_string(),
            offered_memory: Bytes(shape.memory_bytes).to_string(),
            // Without fake GPUs, turn GPU discovery off. Otherwise every machine would offer the
            // host's real GPUs.
            discovers_gpus: shape.gpu_count > 0,
            fake_gpu_count: shape.gpu_count,
            runs_jobs_as_agent: true,
            binds_cpus: false,
        };
        let serialize_error =
            |error| invalid_request_error(format!("cannot write {AGENT_CONFIG_FILE}: {error}"));
        toml::to_string(&config).map_err(serialize_error)
    }

    async fn start(&self, vm: &LockedVm, key: &VmKey) -> Result<(), ProviderError> {
        let mut command: Vec<OsString> = ["/bin/sh", "-c", BOOT_SCRIPT].map(OsString::from).into();
        let program = self.context.program.clone();
        let config_path = vm.directory().join(AGENT_CONFIG_FILE);
        command.extend([program.into(), key.name.to_string().into(), config_path.into()]);
        vm.start(&command).await.map(drop)
    }
}

/// Runs one of the cleanup functions of [`DriverContext`] for a machine whose agent has exited.
async fn run_cleanup(
    vm: LockedVm,
    cleanup: fn(&Path) -> Result<(), String>,
) -> Result<LockedVm, ProviderError> {
    vm.run_blocking(move |vm| {
        let config_path = vm.directory().join(AGENT_CONFIG_FILE);
        // Without the configuration file, there is nothing to clean up: either no agent was ever
        // started, or an earlier deletion of the machine has already removed the agent.
        if config_path.exists() { cleanup(&config_path).map_err(transient_error) } else { Ok(()) }
    })
    .await
}

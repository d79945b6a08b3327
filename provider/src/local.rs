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

use crate::config::{Context, DriverSettings};
use crate::driver::{Driver, ListedVm, NewVm, VmKey, VmState};
use crate::error::{capacity, invalid, transient};
use crate::host::{Vm, Vms};
use crate::shape::Shape;
use serde::Serialize;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::Bytes;
use yard_common::id::ClusterId;
use yard_core::provision::{ProviderError, Resources};
use yard_runtime::config::Section;

/// The file with a machine's agent configuration.
pub const AGENT_CONFIG: &str = "agent.toml";

/// The machine's boot. Its arguments are the program, the name and the configuration file.
const BOOT: &str = "\
if [ -e token ]; then
  read -r servers <servers
  \"$0\" agent join --name \"$1\" --config \"$2\" --patience 10m -- \"$servers\" - <token || exit
  rm token
fi
exec \"$0\" agent run --config \"$2\"";

#[derive(Clone, Debug)]
struct Settings {
    machines_max: u64,
    gang_dir: Option<PathBuf>,
}

/// Reads the table `[local]`.
pub fn read(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    section.about("Most machines on this host; further ones fail for lack of capacity");
    let machines_max = section.number("machines_max", 64, 0..=4_096);
    section.about("The gang_dir of the agents; default: `gang` in the data directory");
    Some(Box::new(Settings { machines_max, gang_dir: section.optional("gang_dir", "a path") }))
}

impl DriverSettings for Settings {
    fn open(&self, context: &Context) -> Result<Arc<dyn Driver>, ProviderError> {
        Ok(Arc::new(Local {
            vms: Vms::open(&context.directory)?,
            context: context.clone(),
            settings: self.clone(),
            admission: tokio::sync::Mutex::new(()),
        }))
    }

    fn runs_machines_here(&self) -> bool {
        true
    }

    fn uses_first_boot(&self) -> bool {
        false
    }
}

struct Local {
    vms: Vms,
    context: Context,
    settings: Settings,
    /// Held while the machines are counted and one is added.
    admission: tokio::sync::Mutex<()>,
}

#[derive(Serialize)]
struct AgentConfig {
    directory: PathBuf,
    address: &'static str,
    gang_dir: PathBuf,
    cgroup: String,
    offered_cpus: String,
    offered_memory: String,
    gpus: bool,
    gpus_fake: u16,
    jobs_as_agent: bool,
    cpus_bound: bool,
}

#[tonic::async_trait]
impl Driver for Local {
    fn account(&self) -> String {
        self.vms.account()
    }

    async fn describe(&self, shape: &str) -> Result<Resources, ProviderError> {
        Shape::parse(shape).map(Shape::resources)
    }

    async fn create(&self, new: &NewVm) -> Result<(), ProviderError> {
        let shape = Shape::parse(&new.offering.shape)?;
        if let Some(image) = &new.bootstrap.vm_image {
            return Err(invalid(format!(
                "the local provider cannot boot the image {image}; run: yard pool set {} \
                 --vm-image ''",
                new.pool
            )));
        }
        let vm = self.vms.lock(&new.key).await?;
        if !self.admit(&vm).await? {
            return Ok(());
        }
        if new.bootstrap.create_accounts {
            let pool = &*new.pool;
            tracing::warn!(pool, "--create-accounts is ignored: jobs run as the service's account");
        }
        vm.set_capacity(new.capacity)?;
        vm.write(AGENT_CONFIG, self.agent_config(&vm, &new.key.name, shape)?.as_bytes())?;
        vm.write("servers", format!("{}\n", new.bootstrap.servers.join(",")).as_bytes())?;
        vm.write("token", new.token.as_bytes())?;
        self.start(&vm, &new.key).await
    }

    async fn get(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        let vm = self.vms.lock(key).await?;
        let state = vm.state()?;
        if matches!(state, VmState::Stopped { .. }) {
            // Jobs outlive their agent, but the cluster will conclude that nothing runs here.
            clean_up(vm, self.context.kill_jobs).await?;
        }
        Ok(state)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let listed = self.vms.list(cluster)?;
        // This also kills the jobs of an unknown machine whose agent an operator has killed.
        for vm in listed.iter().filter(|vm| matches!(vm.state, VmState::Stopped { .. })) {
            self.get(&VmKey { cluster, name: vm.name.clone(), zone: None }).await?;
        }
        Ok(listed)
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        if !vm.begin_delete().await? {
            return Ok(());
        }
        let vm = clean_up(vm, self.context.kill_jobs).await?;
        clean_up(vm, self.context.remove_agent).await?.remove().await
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        vm.check_created()?;
        vm.kill().await?;
        self.start(&clean_up(vm, self.context.kill_jobs).await?, key).await
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        self.vms.lock(key).await?.process_log()
    }
}

impl Local {
    /// Begins to create a machine if the host may have another. Returns false if it exists.
    async fn admit(&self, vm: &Vm) -> Result<bool, ProviderError> {
        let _admission = self.admission.lock().await;
        let limit = self.settings.machines_max;
        if vm.state()? == VmState::NotFound && self.vms.keys()?.len() as u64 >= limit {
            return Err(capacity(format!(
                "this host already has {limit} local machines; raise local.machines_max"
            )));
        }
        vm.begin_create().await
    }

    fn agent_config(&self, vm: &Vm, name: &str, shape: Shape) -> Result<String, ProviderError> {
        let gang_dir = self.settings.gang_dir.clone();
        let config = AgentConfig {
            directory: vm.directory().join("agent"),
            address: "127.0.0.1",
            gang_dir: gang_dir.unwrap_or_else(|| self.context.directory.join("gang")),
            cgroup: format!("yard-local-{name}"),
            offered_cpus: shape.cpus.to_string(),
            offered_memory: Bytes(shape.memory_bytes).to_string(),
            // The host's own GPUs would be offered by every machine.
            gpus: shape.gpus > 0,
            gpus_fake: shape.gpus,
            jobs_as_agent: true,
            cpus_bound: false,
        };
        let failed = |error| invalid(format!("cannot write {AGENT_CONFIG}: {error}"));
        toml::to_string(&config).map_err(failed)
    }

    async fn start(&self, vm: &Vm, key: &VmKey) -> Result<(), ProviderError> {
        let mut command: Vec<OsString> = ["/bin/sh", "-c", BOOT].map(OsString::from).into();
        let program = self.context.program.clone();
        let config = vm.directory().join(AGENT_CONFIG);
        command.extend([program.into(), key.name.to_string().into(), config.into()]);
        vm.start(&command).await.map(drop)
    }
}

/// Runs a cleanup function of the program for a machine whose agent has exited.
async fn clean_up(vm: Vm, function: fn(&Path) -> Result<(), String>) -> Result<Vm, ProviderError> {
    vm.blocking(move |vm| {
        let config = vm.directory().join(AGENT_CONFIG);
        // Without the file, no agent was started or the cleanup is done.
        if config.exists() { function(&config).map_err(transient) } else { Ok(()) }
    })
    .await
}

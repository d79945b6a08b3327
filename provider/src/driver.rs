//! The provider contract: the calls that a cloud, a hypervisor or an operator's program offers.
//!
//! Every call is safe to repeat after any crash. A VM is identified by its name together with the
//! cluster's tag, and a driver never touches a VM that lacks the tag.

use crate::check::CheckReport;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{
    CapacityType, FirstBootInputs, MachineResources, Offering, PoolCheck, ProviderError,
};
pub use yard_core::provision::{ListedVm, VmState};
use zeroize::Zeroizing;

/// Identifies a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmKey {
    /// The cluster, whose id is the VM's tag.
    pub cluster: ClusterId,
    /// The VM's name: a DNS label.
    pub name: Box<str>,
    /// The VM's zone; `None` for the default zone.
    pub zone: Option<Box<str>>,
}

/// The arguments of a create call. A repeated call has the same arguments.
#[derive(Clone)]
pub struct NewVm {
    /// The VM's cluster, name and zone.
    pub key: VmKey,
    /// The name of the VM's pool.
    pub pool: Box<str>,
    /// The VM's shape and zone.
    pub offering: Offering,
    /// The capacity type: reserved, dedicated (on demand) or spot.
    pub capacity_type: CapacityType,
    /// The VM's image, and the information that it needs to join the cluster.
    pub first_boot_inputs: FirstBootInputs,
    /// The VM's join token.
    pub token: Zeroizing<String>,
    /// The first-boot data in cloud-init's format, which contains the token.
    pub first_boot_data: Zeroizing<String>,
}

/// The CPU architecture of a cloud's shape or image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// 64-bit Intel and AMD CPUs.
    X86,
    /// 64-bit Arm CPUs, such as Grace and Graviton.
    Arm,
}

impl Architecture {
    /// Parses any cloud's name for an architecture.
    pub(crate) fn parse(name: &str) -> Option<Architecture> {
        match &*name.to_lowercase() {
            "x86_64" | "x64" | "amd64" => Some(Architecture::X86),
            "arm64" | "aarch64" => Some(Architecture::Arm),
            _ => None,
        }
    }

    /// The name that `uname -m` prints.
    pub(crate) fn kernel_name(self) -> &'static str {
        match self {
            Architecture::X86 => "x86_64",
            Architecture::Arm => "aarch64",
        }
    }

    /// The name that the clouds' image catalogs use.
    pub(crate) fn catalog_name(self) -> &'static str {
        match self {
            Architecture::X86 => "x86_64",
            Architecture::Arm => "arm64",
        }
    }
}

/// Creates, inspects and deletes the VMs of one cloud account or host.
#[tonic::async_trait]
pub trait Driver: Send + Sync {
    /// A name for the set of VMs that this driver can see, such as a cloud account and region.
    /// Instances of the provider service that return the same name can replace each other.
    fn account_name(&self) -> String;

    /// The resources of a shape.
    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError>;

    /// The CPU architecture of a shape, if the driver can find it.
    async fn shape_architecture(&self, _shape: &str) -> Option<Architecture> {
        None
    }

    /// Starts to create a VM. If a VM with this key exists, succeeds without creating another.
    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError>;

    /// The state of a VM.
    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError>;

    /// The VMs with the cluster's tag. The list may be stale or incomplete.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError>;

    /// Starts to delete a VM with its disks and addresses. Succeeds if it does not exist.
    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError>;

    /// Resets a VM, even if its operating system hangs.
    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError>;

    /// The end of a VM's console output.
    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError>;

    /// Reports problems that would prevent the creation of the pool's VMs, and creates nothing.
    /// `vms` has a sample for each of the pool's offerings, and is never empty.
    async fn check(&self, _pool: &PoolCheck, _vms: &[NewVm], report: &mut CheckReport) {
        report.add_warning(
            "settings",
            "this driver cannot check images, networks or quotas in advance",
        );
    }
}

/// A driver's settings, read from its table in the configuration file.
pub trait DriverSettings: Debug + Send + Sync {
    /// Checks the prerequisites of the driver, and creates it.
    ///
    /// # Errors
    /// If a program or a file is missing; the message names the fix.
    fn create_driver(&self, context: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError>;

    /// Whether the driver's machines are processes of this host. Such processes must outlive the
    /// provider service.
    fn machines_are_local_processes(&self) -> bool;

    /// Whether the driver's machines read cloud-init data. If not, the configuration must not have
    /// a table `[first_boot]`.
    fn uses_first_boot(&self) -> bool {
        true
    }

    /// The value for the agent's setting `cloud`, which selects the metadata service that the agent
    /// polls for notices, such as spot evictions.
    fn agent_cloud_name(&self) -> Option<&'static str> {
        None
    }

    /// The names of the pools that have their own table in the configuration. `None` if the driver
    /// passes pool names to an external program, so that any name may have an effect.
    fn configured_pool_names(&self) -> Option<Vec<&str>> {
        Some(Vec::new())
    }

    /// The host of the metadata service, if the driver gets its credentials from one.
    fn metadata_host(&self) -> Option<&str> {
        None
    }

    /// How long a new VM may stay invisible to the driver, and how often VMs are listed.
    fn polling_settings(&self) -> reconcile::PollingSettings {
        if self.machines_are_local_processes() {
            reconcile::PollingSettings { visibility_delay_ms: 0, list_interval_ms: 2_000 }
        } else {
            reconcile::PollingSettings { visibility_delay_ms: 60_000, list_interval_ms: 60_000 }
        }
    }
}

/// The paths and cleanup functions that the `yard` program passes to a driver.
#[derive(Clone, Debug)]
pub struct DriverContext {
    /// The absolute path of the service's data directory.
    pub data_dir: PathBuf,
    /// The path of the `yard` program.
    pub program: PathBuf,
    /// Kills the shims and ranks of a stopped agent, given its configuration file. Blocks.
    pub kill_jobs: fn(&Path) -> Result<(), String>,
    /// Removes the cgroups and the data directory of a stopped agent, given its configuration file.
    /// Blocks.
    pub remove_agent: fn(&Path) -> Result<(), String>,
}

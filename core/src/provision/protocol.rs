//! The messages between the leader and a provider service. They are never stored.
//!
//! The service opens a stream with a [`ProviderHello`]. While it is the active instance, it
//! receives a complete [`IntentList`] after each change, and answers with
//! [`Observation`](super::Observation)s.

use super::{CapacityType, FirstBootInputs, Offering, ProvisioningSettings, ServiceInstance};
use minicbor::{Decode, Encode};
use yard_common::id::ClusterId;

/// The first message of a provider service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProviderHello {
    /// The process that connects.
    #[n(0)]
    pub instance: ServiceInstance,
}

/// Everything that a provider service is responsible for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IntentList {
    /// The cluster's id, with which its VMs are tagged.
    #[n(0)]
    pub cluster: ClusterId,
    /// One intent for each of the service's machines that is not deleted, sorted by name.
    #[n(1)]
    pub intents: Vec<Intent>,
    /// Sorted names of recently deleted machines. If a VM with such a name appears, from a delayed
    /// create call, the provider deletes it.
    #[n(2)]
    pub deleted_machines: Vec<Box<str>>,
    /// The names of the shapes that the service must describe.
    #[n(3)]
    pub shapes_to_describe: Vec<Box<str>>,
    /// The unknown VMs that the service has reported so far. A VM is *unknown* if it has the
    /// cluster's tag but no intent.
    #[n(4)]
    pub unknown_vms: Vec<Box<str>>,
    /// The unknown VMs whose deletion an operator has requested.
    #[n(5)]
    pub unknown_vms_to_delete: Option<Vec<Box<str>>>,
}

/// A request to list the cluster's VMs. It is encoded as a CBOR map, unlike a [`PoolCheck`], so
/// that the receiver cannot decode one as the other.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct VmQuery {
    /// The cluster's id, with which its VMs are tagged.
    #[n(0)]
    pub cluster: ClusterId,
}

/// A request to check whether the VMs of a pool could be created.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PoolCheck {
    /// The cluster.
    #[n(0)]
    pub cluster: ClusterId,
    /// The name of the pool.
    #[n(1)]
    pub name: Box<str>,
    /// Its settings.
    #[n(2)]
    pub settings: ProvisioningSettings,
    /// The number of the pool's machines that have joined.
    #[n(3)]
    pub joined_machine_count: u32,
    /// The names of all pools that this provider service manages.
    #[n(4)]
    pub provider_pool_names: Vec<String>,
    /// `Some(true)` if only the shapes need to be checked. An older provider checks everything.
    #[n(5)]
    pub only_shapes_marker: Option<bool>,
}

/// The desired state of one machine.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Intent {
    /// The machine's name.
    #[n(0)]
    pub name: Box<str>,
    /// The name of its pool.
    #[n(1)]
    pub pool: Box<str>,
    /// Its shape and zone.
    #[n(2)]
    pub offering: Offering,
    /// How it is bought.
    #[n(3)]
    pub capacity_type: CapacityType,
    /// The action that the provider must take.
    #[n(4)]
    pub action: DesiredAction,
}

/// The action that a provider must take for a machine.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub enum DesiredAction {
    /// Create the VM.
    #[n(0)]
    Create {
        /// The inputs of its first-boot data.
        #[n(0)]
        first_boot_inputs: FirstBootInputs,
        /// Its join token, as `yard agent` reads it. A secret.
        #[n(1)]
        join_token: Box<str>,
    },
    /// Report when the VM no longer runs.
    #[n(1)]
    Watch {
        /// Whether the VM's agent is reachable. If it is not, the provider polls the VM's state.
        /// Otherwise the provider relies on its periodic listing of all VMs.
        #[n(0)]
        is_reachable: bool,
    },
    /// Save the VM's boot log and reboot the VM. The value is the sequence number of the reboot.
    #[n(2)]
    Reboot(#[n(0)] u32),
    /// Delete the VM.
    #[n(3)]
    Delete {
        /// Whether to save the VM's boot log first.
        #[n(0)]
        should_save_boot_log: bool,
    },
}

impl std::fmt::Debug for DesiredAction {
    /// Omits the join token, which is a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DesiredAction::Create { .. } => f.write_str("Create"),
            DesiredAction::Watch { is_reachable } => {
                write!(f, "Watch(reachable: {is_reachable})")
            }
            DesiredAction::Reboot(number) => write!(f, "Reboot({number})"),
            DesiredAction::Delete { should_save_boot_log } => {
                write!(f, "Delete(boot_log: {should_save_boot_log})")
            }
        }
    }
}

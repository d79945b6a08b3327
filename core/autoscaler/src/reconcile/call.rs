//! Driver calls and their results, as data.

use std::fmt;
use yard_common::id::ClusterId;
use yard_core::provision::{
    CapacityType, FirstBootInputs, ListedVm, MachineResources, Offering, VmState,
};

/// Identifies a running call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// A driver call to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The id to pass to [`Reconciler::finish_call`](super::Reconciler::finish_call) with the
    /// result.
    pub id: CallId,
    /// The cluster's id, with which its VMs are tagged.
    pub cluster: ClusterId,
    /// The call and its arguments.
    pub action: Action,
}

/// The operations that every provider driver implements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Describe the machine shape with this name. Returns [`Reply::ShapeResources`].
    DescribeShape(Box<str>),
    /// Create a VM. Returns [`Reply::Accepted`].
    Create(Box<CreateVm>),
    /// Get the state of a VM. Returns [`Reply::State`].
    Get(VmRef),
    /// List the cluster's VMs. Returns [`Reply::VmList`].
    List,
    /// Delete a VM. Returns [`Reply::Accepted`].
    Delete(VmRef),
    /// Reboot a VM with a hard reset. Returns [`Reply::Accepted`].
    Reboot(VmRef),
    /// Read a VM's console output. Returns [`Reply::BootLog`].
    BootLog(VmRef),
}

/// Identifies a VM of the cluster in a driver call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmRef {
    /// Its name.
    pub name: Box<str>,
    /// Its zone, or `None` for the default zone.
    pub zone: Option<Box<str>>,
}

/// The arguments of a create call. A repeated call has the same arguments.
#[derive(Clone, PartialEq, Eq)]
pub struct CreateVm {
    /// The VM.
    pub vm: VmRef,
    /// The name of its pool.
    pub pool: Box<str>,
    /// Its shape and zone.
    pub offering: Offering,
    /// Whether the VM is spot, dedicated or reserved.
    pub capacity_type: CapacityType,
    /// The inputs from which the VM's first-boot data is generated.
    pub first_boot_inputs: FirstBootInputs,
    /// The VM's join token, which is a secret.
    pub join_token: Box<str>,
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The provider accepted a create, delete or reboot call. The operation may still be in
    /// progress.
    Accepted,
    /// The resources of a shape.
    ShapeResources(MachineResources),
    /// The state of a VM.
    State(VmState),
    /// The VMs with the cluster's tag.
    VmList(Vec<ListedVm>),
    /// The end of a VM's console output, with the join token removed. It is truncated to the length
    /// that the cluster's state allows for a boot log.
    BootLog(Box<str>),
}

/// A kind of call. Clouds throttle each kind separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallKind {
    Create,
    Delete,
    Reboot,
    BootLog,
    Get,
    Describe,
    List,
}

impl Action {
    /// The VM that the call is about.
    #[must_use]
    pub fn vm(&self) -> Option<&VmRef> {
        match self {
            Action::DescribeShape(_) | Action::List => None,
            Action::Create(create) => Some(&create.vm),
            Action::Get(vm) | Action::Delete(vm) | Action::Reboot(vm) | Action::BootLog(vm) => {
                Some(vm)
            }
        }
    }
}

impl fmt::Display for Action {
    /// The call and its subject, for logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::DescribeShape(shape) => write!(f, "describe {shape}"),
            Action::Create(create) => write!(f, "create {}", create.vm.name),
            Action::Get(vm) => write!(f, "get {}", vm.name),
            Action::List => f.write_str("list"),
            Action::Delete(vm) => write!(f, "delete {}", vm.name),
            Action::Reboot(vm) => write!(f, "reboot {}", vm.name),
            Action::BootLog(vm) => write!(f, "boot-log {}", vm.name),
        }
    }
}

impl fmt::Debug for CreateVm {
    /// Shows only the VM and its offering, so that the join token stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("CreateVm");
        fields.field("vm", &self.vm).field("offering", &self.offering).finish_non_exhaustive()
    }
}

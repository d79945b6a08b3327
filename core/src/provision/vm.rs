//! The VM states that a provider reports.

use super::ProviderError;

/// The state of a VM, as a provider's `get` and `list` calls return it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmState {
    /// The provider knows no such VM: it is deleted, or so new that it is not visible yet.
    NotFound,
    /// The VM is being created, booting or running.
    Running,
    /// The VM's creation failed after the create call had succeeded. Parts of the VM may still
    /// exist.
    Failed(ProviderError),
    /// The VM is stopped or deallocated, and may still cost money.
    Stopped {
        /// Whether the cloud reclaimed it.
        was_reclaimed: bool,
    },
    /// The VM is being deleted, and may still be running.
    Deleting,
    /// The VM is deleted, but the provider still has its record, as EC2 does for about an hour.
    Terminated {
        /// Whether the cloud reclaimed it.
        was_reclaimed: bool,
        /// Why its creation failed, if it never ran.
        error: Option<ProviderError>,
    },
}

/// An entry in the result of a provider's `list` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedVm {
    /// Its name.
    pub name: Box<str>,
    /// Its zone; `None` means the default zone.
    pub zone: Option<Box<str>>,
    /// Its state when the list was made.
    pub state: VmState,
}

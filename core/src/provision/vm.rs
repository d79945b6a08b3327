//! The VM states that a provider reports.

use super::ProviderError;

/// The answer of a provider's `get` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmState {
    /// No such VM is known: it is gone, or so new that the provider does not show it yet.
    NotFound,
    /// The VM is being created, booting or running.
    Running,
    /// The VM's creation failed after the call had succeeded. Parts of the VM may still exist.
    Failed(ProviderError),
    /// The VM is stopped or deallocated, and may still cost money.
    Stopped {
        /// Whether the cloud reclaimed it.
        reclaimed: bool,
    },
    /// The VM is being deleted, and may still be running.
    Deleting,
    /// The VM is deleted, but the provider still has its record, as EC2 does for about an hour.
    Terminated {
        /// Whether the cloud reclaimed it.
        reclaimed: bool,
        /// Why its creation failed, if it never ran.
        error: Option<ProviderError>,
    },
}

/// An entry of a provider's `list` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedVm {
    /// Its name.
    pub name: Box<str>,
    /// Its zone; none: the default zone.
    pub zone: Option<Box<str>>,
    /// Its state when the list was made.
    pub state: VmState,
}

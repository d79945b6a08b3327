//! Services: processes that work for the cluster under their own identity.

use minicbor::{Decode, Encode};

/// The kind of a service, which determines the calls that it may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum ServiceKind {
    /// Creates and deletes the machines of managed pools.
    #[n(0)]
    Provider,
    /// Serves the web portal, signs users in, and sends notifications.
    #[n(1)]
    Portal,
}

/// A service. Its name and certificates are stored in a *principal*, the same kind of record as a
/// user's, but without access roles.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Service {
    /// The kind of service.
    #[n(0)]
    pub kind: ServiceKind,
    /// The instance to which the leader sends work; `None` if no instance is connected.
    #[n(1)]
    pub active_instance: Option<ServiceInstance>,
    /// When `active_instance` last changed, in milliseconds since 1970. For display.
    #[n(2)]
    pub active_instance_changed_wall_ms: u64,
    /// The [`ServiceInstance::account_or_url`] of the last active instance. While a provider has
    /// machines, an instance with another account is refused: it would not find their VMs, and
    /// would create them again.
    #[n(3)]
    pub account_or_url: Option<Box<str>>,
    /// The sorted names of the VMs that have this cluster's tag but no machine record.
    #[n(4)]
    pub unknown_vms: Vec<Box<str>>,
    /// When `active_instance` last changed, in cluster time.
    #[n(5)]
    pub active_instance_changed_at_ms: u64,
    /// The unknown VMs whose deletion an operator has requested, sorted; `None` instead of an empty
    /// list.
    #[n(6)]
    pub unknown_vms_to_delete: Option<Vec<Box<str>>>,
}

impl Service {
    /// Whether an operator has requested the deletion of the unknown VM with this name.
    #[must_use]
    pub fn is_deletion_requested(&self, name: &str) -> bool {
        self.unknown_vms_to_delete.iter().flatten().any(|vm_name| **vm_name == *name)
    }

    /// Replaces the list of unknown VMs, and drops the deletion requests for VMs that are no longer
    /// in it.
    pub(crate) fn set_unknown_vms(&mut self, names: Vec<Box<str>>) {
        let mut vms_to_delete = self.unknown_vms_to_delete.take().unwrap_or_default();
        vms_to_delete.retain(|name| names.contains(name));
        self.unknown_vms_to_delete = (!vms_to_delete.is_empty()).then_some(vms_to_delete);
        self.unknown_vms = names;
    }
}

/// One running process of a service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServiceInstance {
    /// The name of its host.
    #[n(0)]
    pub host: Box<str>,
    /// The version of its program.
    #[n(1)]
    pub version: Box<str>,
    /// For a provider, its driver, such as `qemu`. For a portal, the issuer of its identity
    /// provider, if any.
    #[n(2)]
    pub driver_or_issuer: Box<str>,
    /// For a provider, the scope of the VMs that it manages: a cloud account, or a directory on a
    /// host. For a portal, its URL.
    #[n(3)]
    pub account_or_url: Box<str>,
}

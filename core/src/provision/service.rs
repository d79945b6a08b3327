//! Services: processes that work for the cluster under their own identity.

use minicbor::{Decode, Encode};

/// What a service does, and so which calls it may make.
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

/// A service. Its name and certificates belong to a principal that has no roles.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Service {
    /// The kind of service.
    #[n(0)]
    pub kind: ServiceKind,
    /// The instance that the leader sends work to; none: no instance is connected.
    #[n(1)]
    pub active: Option<Instance>,
    /// When `active` last changed, in milliseconds since 1970. For display.
    #[n(2)]
    pub changed_wall_ms: u64,
    /// The [`Instance::account`] of the last active instance. While the service has machines, an
    /// instance with another account is refused: it would create them all again.
    #[n(3)]
    pub account: Option<Box<str>>,
    /// Sorted names of machines that have this cluster's tag but no intent.
    #[n(4)]
    pub unknown_machines: Vec<Box<str>>,
    /// When `active` last changed, in `cluster_ms`.
    #[n(5)]
    pub changed_ms: u64,
    /// Those of `unknown_machines` that an operator wants deleted, sorted; never an empty list.
    #[n(6)]
    pub discarded: Option<Vec<Box<str>>>,
}

impl Service {
    /// Whether an operator wants the unknown VM with this name deleted.
    #[must_use]
    pub fn is_discarded(&self, name: &str) -> bool {
        self.discarded.iter().flatten().any(|discarded| **discarded == *name)
    }

    /// Replaces the unknown VMs. The request to delete one ends when the VM is gone.
    pub(crate) fn set_unknown(&mut self, names: Vec<Box<str>>) {
        let mut discarded = self.discarded.take().unwrap_or_default();
        discarded.retain(|name| names.contains(name));
        self.discarded = (!discarded.is_empty()).then_some(discarded);
        self.unknown_machines = names;
    }
}

/// One running process of a service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Instance {
    /// The name of its host.
    #[n(0)]
    pub host: Box<str>,
    /// The version of its program.
    #[n(1)]
    pub version: Box<str>,
    /// Its driver, such as `qemu`. For a portal, the issuer of its identity provider, if any.
    #[n(2)]
    pub driver: Box<str>,
    /// Identifies the set of machines that it can see: a cloud account, or a host's directory.
    /// For a portal, its URL.
    #[n(3)]
    pub account: Box<str>,
}

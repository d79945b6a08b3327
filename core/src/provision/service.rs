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
    /// What it does.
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
    /// Sorted names of machines that have this cluster's tag but no intent. They are never deleted.
    #[n(4)]
    pub unknown_machines: Vec<Box<str>>,
    /// When `active` last changed, in `cluster_ms`.
    #[n(5)]
    pub changed_ms: u64,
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
    /// Its driver, such as `qemu`.
    #[n(2)]
    pub driver: Box<str>,
    /// Identifies the set of machines that it can see: a cloud account, or a host's directory.
    /// For a portal, its URL.
    #[n(3)]
    pub account: Box<str>,
}

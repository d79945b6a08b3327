//! Capabilities: named features that a node's agent offers to jobs.
//!
//! A job runs only on nodes that have its
//! [required capabilities](crate::job::NodeSelector::required_capabilities).

use crate::detail::{self, Detail};
use crate::feature;
use minicbor::{Decode, Encode};
pub use yard_common::capability::*;
use yard_common::id::FeatureLevel;
use yard_common::limits::{CAPABILITIES_MAX, LABEL_BYTES_MAX, NODE_CAPABILITIES_MAX};

/// The name prefix of a *reachability capability*: the ability to reach one volume. A hash of the
/// volume's definition follows the prefix. A node reports such a capability, as unavailable, only
/// if the volume is unreachable.
const VOLUME_PREFIX: &str = "volume.";

/// The name of the reachability capability of the volume whose definition has this hash.
#[must_use]
pub fn for_volume_reachability(hash: u64) -> Box<str> {
    format!("{VOLUME_PREFIX}{hash:016x}").into()
}

/// Whether this is a reachability capability. A node has such a capability unless it reports
/// otherwise.
#[must_use]
pub fn is_volume_reachability(name: &str) -> bool {
    name.starts_with(VOLUME_PREFIX)
}

/// The name of the capability whose `details` list a node's *extra* addresses: those that are in
/// none of its subnet capabilities. A subnet capability, such as `network.10.0.0.0/24`, holds only
/// one of the node's addresses in that subnet. See [`list_capabilities`] for a long list.
pub const EXTRA_ADDRESSES: &str = "network";

/// Like [`EXTRA_ADDRESSES`], for a node with several interfaces in one subnet. Its `details` list
/// the extra interfaces, such as `eth1=10.0.0.7 eth2=10.0.0.8`.
pub const EXTRA_INTERFACES: &str = "interfaces";

/// Spreads a list over as many capabilities as its length needs: `NAME`, `NAME.2`, `NAME.3`, ...
#[must_use]
pub fn list_capabilities(name: &str, entries: impl Iterator<Item = String>) -> Vec<Capability> {
    let mut parts: Vec<String> = Vec::new();
    for entry in entries {
        match parts.last_mut().filter(|part| part.len() + 1 + entry.len() <= LABEL_BYTES_MAX) {
            Some(part) => part.extend([" ", &entry]),
            None => parts.push(entry),
        }
    }
    let to_capability = |(number, part): (usize, String)| Capability {
        name: if number == 1 { name.into() } else { format!("{name}.{number}").into() },
        details: part.into(),
        unavailable_reason: None,
    };
    (1..).zip(parts).map(to_capability).collect()
}

/// The entries of a list that [`list_capabilities`] has spread.
pub fn list_entries<'a>(
    capabilities: &'a [Capability],
    name: &'a str,
) -> impl Iterator<Item = &'a str> {
    let parts = capabilities.iter().filter(|capability| capability.list_part(name).is_some());
    parts.flat_map(|part| part.details.split(' '))
}

/// The name of the capability of a node that has a writable network file system outside of any
/// volume. No job requires it.
pub const SHARED_STORAGE: &str = "storage.shared";

/// The name of the capability of a node whose operator has configured a burn-in test. No job
/// requires it.
pub const BURN_IN: &str = "burn-in";

/// The volume kind of a directory that a node of the cluster serves.
pub const NODE_VOLUME_KIND: &str = "node";

/// The name of the capability to mount volumes of a kind, such as `mount.nfs`. Volumes that a node
/// serves are mounted by NFS too.
#[must_use]
pub fn for_mount_kind(kind: &str) -> Box<str> {
    let kind = if kind == NODE_VOLUME_KIND { "nfs" } else { kind };
    format!("mount.{kind}").into()
}

/// The kind of the volumes that are mounted by a helper program on the node. The name of such a
/// volume's capability ends with the helper's name: `mount.custom.juicefs`.
pub const CUSTOM_VOLUME_KIND: &str = "custom";

/// A feature that an agent offers to jobs, or would offer if the node had the prerequisites.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Capability {
    /// The name, such as `launch`, `images` or `mount.nfs`.
    #[n(0)]
    pub name: Box<str>,
    /// What the agent detected, such as programs and their versions. For some capabilities it is a
    /// value that other code parses, such as a port.
    #[n(1)]
    pub details: Box<str>,
    /// Why the capability is unavailable, with the fix; `None` if it is available.
    #[n(2)]
    pub unavailable_reason: Option<Box<str>>,
}

impl Capability {
    /// Which part of the list `name` this is, counting from 1; `None` for any other capability.
    pub(super) fn list_part(&self, name: &str) -> Option<u32> {
        match self.name.strip_prefix(name)? {
            "" => Some(1),
            suffix => suffix.strip_prefix('.')?.parse().ok(),
        }
    }
}

/// Why a node lacks a capability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingCapabilityReason {
    /// The agent, which has this version, does not know the capability.
    UnknownToAgent(Box<str>),
    /// A prerequisite is missing. The text includes the fix.
    MissingPrerequisite(Box<str>),
}

/// How many capabilities a node may have at a feature level.
#[must_use]
pub fn capabilities_max(level: FeatureLevel) -> usize {
    if level >= feature::VERIFIED_RESULTS { NODE_CAPABILITIES_MAX } else { CAPABILITIES_MAX }
}

/// Validates the capabilities that an agent reports.
///
/// # Errors
/// If the list is too long or not strictly sorted by name, a name is empty, or a text is too long.
pub fn check_capabilities(capabilities: &[Capability], level: FeatureLevel) -> Result<(), Detail> {
    if capabilities.len() > capabilities_max(level)
        || !capabilities.is_sorted_by(|left, right| left.name < right.name)
    {
        return Err(detail::invalid_capabilities(capabilities_max(level)));
    }
    let is_too_long = |capability: &Capability| {
        let texts = [
            Some(&capability.name),
            Some(&capability.details),
            capability.unavailable_reason.as_ref(),
        ];
        texts.into_iter().flatten().any(|text| text.len() > LABEL_BYTES_MAX)
    };
    match capabilities
        .iter()
        .find(|capability| capability.name.is_empty() || is_too_long(capability))
    {
        Some(capability) => {
            let name = detail::quote(&capability.name, detail::QUOTED_CHARS_MAX);
            Err(detail::invalid_capability(name, LABEL_BYTES_MAX))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capability_named(name: &str) -> Capability {
        Capability { name: name.into(), details: "".into(), unavailable_reason: None }
    }

    #[test]
    fn reported_capabilities_must_be_sorted_and_within_limits() {
        let level = feature::replay::EXPIRED_REPAIRS;
        assert_eq!(
            check_capabilities(&[capability_named("image"), capability_named(SAVE)], level),
            Ok(())
        );
        let too_many_capabilities: Vec<_> =
            (0..=CAPABILITIES_MAX).map(|index| capability_named(&format!("{index:03}"))).collect();
        assert_eq!(check_capabilities(&too_many_capabilities[1..], level), Ok(()));
        assert_eq!(check_capabilities(&too_many_capabilities, feature::VERIFIED_RESULTS), Ok(()));
        let oversized_capability =
            Capability { details: "x".repeat(LABEL_BYTES_MAX + 1).into(), ..capability_named("a") };
        for invalid_list in [
            &too_many_capabilities[..],
            &[capability_named("b"), capability_named("a")],
            &[capability_named("a"), capability_named("a")],
            &[capability_named("")],
            &[oversized_capability],
        ] {
            assert!(check_capabilities(invalid_list, level).is_err(), "{:?}", invalid_list.first());
        }
    }
}

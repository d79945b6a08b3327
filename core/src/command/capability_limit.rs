//! Fits the capabilities that a host has into the limits of an inventory.
//!
//! **Invariant:** the result passes [`super::check_capabilities`], whatever the host looks like. A
//! rejected inventory would keep the node from running any job.

use super::capability::{
    CUSTOM_VOLUME_KIND, EXTRA_ADDRESSES, EXTRA_INTERFACES, for_mount_kind, is_volume_reachability,
};
use super::{Capability, Interface};
use std::cmp::Reverse;
use yard_common::limits::LABEL_BYTES_MAX;

/// What a node loses with a capability. The last ones are omitted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Importance {
    /// Jobs require it.
    Feature,
    /// The subnet of the agent's own address, which is known to reach the cluster.
    AgentSubnet,
    /// It keeps jobs away from a volume that the node cannot reach.
    UnreachableVolume,
    /// Only the jobs with such a custom volume require it.
    VolumeProgram,
    /// A gang chooses its network in the same order.
    Subnet { lacks_rdma: bool, speed_mbit: Reverse<u32> },
    /// A part of the lists of further addresses and interfaces.
    ListPart(u32),
    /// It only explains why a feature is unavailable.
    Explanation,
}

fn importance(capability: &Capability, agent_address: &str) -> Importance {
    let list_part =
        capability.list_part(EXTRA_ADDRESSES).or_else(|| capability.list_part(EXTRA_INTERFACES));
    if is_volume_reachability(&capability.name) {
        Importance::UnreachableVolume
    } else if capability.unavailable_reason.is_some() {
        Importance::Explanation
    } else if let Some(interface) = Interface::from_capability(capability) {
        if agent_address.parse() == Ok(interface.address) {
            return Importance::AgentSubnet;
        }
        let lacks_rdma = interface.rdma_device.is_none();
        Importance::Subnet { lacks_rdma, speed_mbit: Reverse(interface.speed_mbit) }
    } else if let Some(number) = list_part {
        Importance::ListPart(number)
    } else if capability.name.starts_with(&*for_mount_kind(CUSTOM_VOLUME_KIND)) {
        Importance::VolumeProgram
    } else {
        Importance::Feature
    }
}

/// The `count_max` most important capabilities, sorted by name, with their texts shortened to the
/// limit. Equally important ones are kept in the order of their names, so that the nodes of a gang
/// keep the same subnets.
#[must_use]
pub fn fit_capabilities(
    capabilities: Box<[Capability]>,
    agent_address: &str,
    count_max: usize,
) -> Box<[Capability]> {
    let mut capabilities = capabilities.into_vec();
    capabilities.retain(|capability| (1..=LABEL_BYTES_MAX).contains(&capability.name.len()));
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    capabilities.dedup_by(|later, earlier| later.name == earlier.name);
    if capabilities.len() > count_max {
        capabilities.sort_by_cached_key(|capability| importance(capability, agent_address));
        capabilities.truncate(count_max);
        capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    }
    for Capability { details, unavailable_reason, .. } in &mut capabilities {
        let texts = [details].into_iter().chain(unavailable_reason);
        for text in texts.filter(|text| text.len() > LABEL_BYTES_MAX) {
            *text = text[..text.floor_char_boundary(LABEL_BYTES_MAX)].into();
        }
    }
    capabilities.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::capability::{list_capabilities, list_entries};
    use crate::command::check_capabilities;
    use crate::feature;

    fn available(name: &str) -> Capability {
        Capability { name: name.into(), details: "".into(), unavailable_reason: None }
    }

    fn unavailable(name: &str, reason: &str) -> Capability {
        Capability { unavailable_reason: Some(reason.into()), ..available(name) }
    }

    fn subnet(number: u8, speed_mbit: u32, rdma_device: Option<&str>) -> Capability {
        let address = [10, 0, number, 1].into();
        let rdma_device = rdma_device.map(Into::into);
        Interface { name: "eth".into(), address, prefix_len: 24, speed_mbit, rdma_device }
            .to_capability()
    }

    #[test]
    fn the_least_important_capabilities_are_omitted_first() {
        let by_importance = [
            available("secrets"),
            subnet(9, 1_000, None),
            unavailable("volume.00000000000000ff", "the server does not respond"),
            available("mount.custom.juicefs"),
            subnet(8, 10_000, Some("mlx5_0")),
            subnet(7, 25_000, None),
            subnet(1, 0, None),
            subnet(2, 0, None),
            available("network"),
            available("interfaces.2"),
            unavailable("images", "no user namespaces"),
        ];
        for count in 0..=by_importance.len() {
            let mut expected = by_importance[..count].to_vec();
            expected.sort_by(|left, right| left.name.cmp(&right.name));
            let reported = by_importance.iter().rev().cloned().collect();
            assert_eq!(*fit_capabilities(reported, "10.0.9.1", count), expected);
        }
    }

    #[test]
    fn long_texts_and_repeated_names_do_not_invalidate_the_list() {
        let long_text = "\u{e9}".repeat(LABEL_BYTES_MAX);
        let reported =
            [unavailable("b", &long_text), available("a"), available("a"), available(&long_text)];
        let fitted = fit_capabilities(reported.into(), "", 64);
        assert_eq!(check_capabilities(&fitted, feature::replay::CAPABILITIES), Ok(()));
        assert_eq!(*fitted, [available("a"), unavailable("b", &long_text[..252])]);
    }

    #[test]
    fn a_long_list_continues_in_further_capabilities() {
        let addresses: Vec<String> = (0..100).map(|host| format!("fd00:1:2:3::{host}")).collect();
        let mut capabilities = list_capabilities(EXTRA_ADDRESSES, addresses.iter().cloned());
        assert_eq!(check_capabilities(&capabilities, feature::replay::CAPABILITIES), Ok(()));
        capabilities.push(subnet(1, 0, None));
        assert_eq!(list_entries(&capabilities, EXTRA_ADDRESSES).collect::<Vec<_>>(), addresses);
    }
}

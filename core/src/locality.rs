//! Locality: which nodes have on their disks what a job would otherwise copy, install or fetch
//! there.
//!
//! Copies of inputs, environments of packages, images and code stay on a node for the jobs to come.
//! Each of these things has a short name, its *locality key*, which follows from the job alone: it
//! is compiled with the job, told to the agents that run it, and told back by them for as long as
//! they keep the thing. The leader holds what agents tell in memory, as a [`Locality`]. The
//! scheduler prefers nodes by it (docs/adr/0044).
//!
//! **Invariant:** it is a hint. A wrong or missing one costs time and nothing else: nothing of what
//! nodes keep is stored, and apply does not ask for it.

use crate::encoding::hash_on;
use crate::job::JobPlan;
use crate::launch::CodeRef;
use crate::table::{Ordered, Shared};
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use yard_common::id::NodeId;
use yard_common::image::Reference;

/// Names a thing that nodes keep. It is the same for all jobs that can use what one of them has
/// left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct LocalityKey(#[n(0)] pub u64);

impl LocalityKey {
    /// Names a thing by all that it is made of.
    pub(crate) fn of<T: Encode<()>>(parts: &T) -> LocalityKey {
        LocalityKey(hash_on(0, parts))
    }

    /// Names an image. A file is read for each account by itself.
    #[must_use]
    pub fn of_image(reference: &Reference, account: &str) -> LocalityKey {
        let account = if matches!(reference, Reference::File(_)) { account } else { "" };
        LocalityKey::of(&("image", account, reference.to_string()))
    }

    /// Names the files that travel with a job, by the hash of their list in hexadecimal digits: the
    /// first 16 will do.
    #[must_use]
    pub fn of_code(digits: &str) -> Option<LocalityKey> {
        u64::from_str_radix(digits.get(..16)?, 16).ok().map(LocalityKey)
    }
}

/// Names what nodes keep of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LocalityKeys {
    /// The copies of those inputs that are copied, in their order.
    #[n(0)]
    pub inputs: Vec<LocalityKey>,
    /// The environment of its packages.
    #[n(1)]
    pub packages: Option<LocalityKey>,
    /// Its image.
    #[n(2)]
    pub image: Option<LocalityKey>,
}

impl JobPlan {
    /// Names all that nodes may have of the job already.
    #[must_use]
    pub fn locality_keys(&self) -> BTreeSet<LocalityKey> {
        let keys = self.locality.iter();
        let keys = keys
            .flat_map(|keys| keys.inputs.iter().chain(&keys.packages).chain(&keys.image).copied());
        let first = |code: &CodeRef| code.tree.first_chunk().copied().map(u64::from_be_bytes);
        keys.chain(self.code.as_deref().and_then(first).map(LocalityKey)).collect()
    }
}

/// A thing that a node keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Kept {
    /// Its name.
    #[n(0)]
    pub key: LocalityKey,
    /// What it takes of the disk.
    #[n(1)]
    pub bytes: u64,
}

/// What nodes keep, as they told it last. Cloned in almost no time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locality {
    /// Bytes of each thing on each node.
    nodes: Ordered<(LocalityKey, NodeId), u64>,
    told: Ordered<NodeId, Shared<Vec<Kept>>>,
}

impl Locality {
    /// Whether no node keeps anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// A node tells all that it keeps; nothing: it has nothing, or nobody knows any more.
    pub fn tell(&mut self, node: NodeId, kept: Vec<Kept>) {
        for before in self.told.remove(&node).iter().flat_map(|kept| kept.iter()) {
            self.nodes.remove(&(before.key, node));
        }
        for Kept { key, bytes } in &kept {
            self.nodes.insert((*key, node), *bytes);
        }
        if !kept.is_empty() {
            self.told.insert(node, kept.into());
        }
    }

    /// What all things on a node take.
    #[must_use]
    pub fn bytes_on(&self, node: NodeId) -> u64 {
        let kept = self.told.get(&node).into_iter().flat_map(|kept| kept.iter());
        kept.fold(0, |sum: u64, kept| sum.saturating_add(kept.bytes))
    }

    /// Whether a node has a thing.
    #[must_use]
    pub fn has(&self, key: LocalityKey, node: NodeId) -> bool {
        self.nodes.contains(&(key, node))
    }

    /// The nodes that have a thing, with its bytes there: from one on, and then those before it.
    pub fn nodes_with(
        &self,
        key: LocalityKey,
        from: NodeId,
    ) -> impl Iterator<Item = (NodeId, u64)> {
        let range = |ids: RangeInclusive<u32>| {
            let ends = (key, NodeId(*ids.start()))..=(key, NodeId(*ids.end()));
            self.nodes.range(ends).map(|((_, node), bytes)| (*node, *bytes))
        };
        let before = from.0.checked_sub(1).map(|last| range(0..=last));
        range(from.0..=u32::MAX).chain(before.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(keys: &[u64]) -> Vec<Kept> {
        keys.iter().map(|key| Kept { key: LocalityKey(*key), bytes: key * 100 }).collect()
    }

    #[test]
    fn code_has_the_same_name_for_members_and_agents() {
        let tree = std::array::from_fn(|at| at as u8 + 0xa0);
        let code = CodeRef { tree, bytes: 9, files: 1, revision: None };
        let spec = yard_common::spec::JobSpec::from_yaml("command: a").unwrap();
        let plan = crate::job::compile(&spec, &crate::job::Context::NONE);
        let plan = JobPlan { code: Some(Box::new(code)), ..plan };
        let digits: String = tree.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(plan.locality_keys(), [LocalityKey::of_code(&digits).unwrap()].into());
    }

    #[test]
    fn what_a_node_tells_takes_the_place_of_what_it_told() {
        let mut locality = Locality::default();
        locality.tell(NodeId(3), kept(&[1, 2]));
        locality.tell(NodeId(7), kept(&[2]));
        let with = |locality: &Locality, key, from| {
            locality.nodes_with(LocalityKey(key), NodeId(from)).collect::<Vec<_>>()
        };
        assert_eq!(with(&locality, 2, 0), [(NodeId(3), 200), (NodeId(7), 200)]);
        assert_eq!(with(&locality, 2, 4), [(NodeId(7), 200), (NodeId(3), 200)]);
        assert_eq!(with(&locality, 2, 3), [(NodeId(3), 200), (NodeId(7), 200)]);
        assert_eq!([3, 4, 7].map(|node| locality.bytes_on(NodeId(node))), [300, 0, 200]);
        locality.tell(NodeId(3), kept(&[5]));
        assert_eq!(with(&locality, 2, 0), [(NodeId(7), 200)]);
        assert!(
            locality.has(LocalityKey(5), NodeId(3)) && !locality.has(LocalityKey(1), NodeId(3))
        );
        locality.tell(NodeId(3), Vec::new());
        locality.tell(NodeId(7), Vec::new());
        assert_eq!(locality, Locality::default());
    }
}

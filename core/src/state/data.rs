//! Named data: the versions of the trees that a workspace stores under a name. The state has only
//! the references, and the coordinators store the files.

use crate::limits::DATA_VERSIONS_MAX;
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, WorkspaceId};

/// Identifies a version of named data within its workspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DataKey {
    /// The name.
    #[n(0)]
    pub name: Box<str>,
    /// The version's number, from 1. A name never has the same number twice.
    #[n(1)]
    pub number: u32,
}

impl DataKey {
    /// The key of a version.
    #[must_use]
    pub fn new(name: &str, number: u32) -> DataKey {
        DataKey { name: name.into(), number }
    }
}

/// The files of a version.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DataTree {
    /// The user against whose quota the files count.
    #[n(0)]
    pub owner: PrincipalId,
    /// The hash of the tree's manifest.
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub manifest_hash: [u8; 32],
    /// The total size of the files.
    #[n(2)]
    pub size_bytes: u64,
    /// The number of files.
    #[n(3)]
    pub file_count: u64,
    /// Where the files came from, such as `812:model`.
    #[n(4)]
    pub origin: Option<Box<str>>,
}

/// A version of named data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DataVersion {
    /// The files.
    #[n(0)]
    pub tree: DataTree,
    /// When the version was added, in milliseconds since 1970.
    #[n(1)]
    pub created_wall_ms: u64,
}

/// The named data of all workspaces.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct DataCatalog {
    #[n(0)]
    versions: OrderedMap<(WorkspaceId, DataKey), DataVersion>,
    /// The number of versions with each owner and manifest hash.
    #[n(1)]
    reference_counts: OrderedMap<(PrincipalId, Vec<u8>), u32>,
    /// The highest number that each name has had, even if it has no version now.
    #[n(2)]
    last_numbers: OrderedMap<(WorkspaceId, Box<str>), u32>,
    /// The highest number of any name that was dropped from `last_numbers`.
    #[n(3)]
    forgotten_number_max: u32,
}

impl DataCatalog {
    /// All versions, ordered by workspace, name and number.
    pub fn iter(&self) -> impl Iterator<Item = (WorkspaceId, &DataKey, &DataVersion)> {
        self.versions.iter().map(|((workspace, key), version)| (*workspace, key, version))
    }

    /// The versions of a workspace, ordered by name and number.
    pub fn in_workspace(&self, id: WorkspaceId) -> impl Iterator<Item = (&DataKey, &DataVersion)> {
        let versions = self.versions.range((id, DataKey::new("", 0))..);
        versions.map_while(move |((workspace, key), it)| (*workspace == id).then_some((key, it)))
    }

    /// The versions of a name with their numbers, oldest first.
    pub fn versions(
        &self,
        workspace: WorkspaceId,
        name: &str,
    ) -> impl Iterator<Item = (u32, &DataVersion)> {
        let key = |number| (workspace, DataKey::new(name, number));
        self.versions.range(key(0)..=key(u32::MAX)).map(|((_, key), version)| (key.number, version))
    }

    /// The version with this number, or else the newest one, with its number.
    #[must_use]
    pub fn get(
        &self,
        workspace: WorkspaceId,
        name: &str,
        number: Option<u32>,
    ) -> Option<(u32, &DataVersion)> {
        let bound = (workspace, DataKey::new(name, number.unwrap_or(u32::MAX)));
        let ((found_workspace, key), version) = self.versions.floor(&bound)?;
        let is_same_name = *found_workspace == workspace && *key.name == *name;
        (is_same_name && number.is_none_or(|it| it == key.number)).then_some((key.number, version))
    }

    /// Whether a version refers to this tree of this owner.
    #[must_use]
    pub fn refers_to(&self, owner: PrincipalId, manifest_hash: &[u8; 32]) -> bool {
        self.reference_counts.contains(&(owner, manifest_hash.to_vec()))
    }

    pub(crate) fn version_count(&self) -> usize {
        self.versions.len()
    }

    pub(crate) fn version_count_of(&self, owner: PrincipalId) -> usize {
        let counts = self.reference_counts.range((owner, Vec::new())..);
        counts.map_while(|((other, _), count)| (*other == owner).then_some(*count as usize)).sum()
    }

    /// Adds the newest version of a name. Returns its number, or `None` if no number is left.
    pub(crate) fn add(
        &mut self,
        workspace: WorkspaceId,
        name: &str,
        version: DataVersion,
    ) -> Option<u32> {
        let name_key = (workspace, Box::from(name));
        let last_number = self.last_numbers.get(&name_key).copied();
        let number = last_number.unwrap_or(self.forgotten_number_max).checked_add(1)?;
        self.last_numbers.insert(name_key, number);
        let tree_key = (version.tree.owner, version.tree.manifest_hash.to_vec());
        let count = self.reference_counts.get(&tree_key).copied().unwrap_or(0);
        self.reference_counts.insert(tree_key, count + 1);
        self.versions.insert((workspace, DataKey::new(name, number)), version);
        if self.last_numbers.len() > 2 * DATA_VERSIONS_MAX {
            self.forget_unused_names();
        }
        Some(number)
    }

    pub(crate) fn remove(&mut self, workspace: WorkspaceId, key: DataKey) {
        let Some(version) = self.versions.remove(&(workspace, key)) else { return };
        let tree_key = (version.tree.owner, version.tree.manifest_hash.to_vec());
        if let Some(count) = self.reference_counts.remove(&tree_key).filter(|count| *count > 1) {
            self.reference_counts.insert(tree_key, count - 1);
        }
    }

    /// Drops the last numbers of the names without a version. New names then start above them.
    fn forget_unused_names(&mut self) {
        for (key, number) in self.last_numbers.clone().iter() {
            if self.get(key.0, &key.1, None).is_none() {
                self.forgotten_number_max = self.forgotten_number_max.max(*number);
                self.last_numbers.remove(key);
            }
        }
    }
}

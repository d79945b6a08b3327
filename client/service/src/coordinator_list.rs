//! The coordinators and the incarnation of the cluster, as a service last learned them.

use super::ServiceError;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use yard_client::Options;
use yard_common::limits::{CONFIG_FILE_BYTES_MAX, MEMBERS_MAX};
use yard_proto::internal::Members;
use yard_runtime::files;
use yard_runtime::identity::Identity;

const FILE_NAME: &str = "coordinators.json";

/// The known coordinators. There is always at least one address.
#[derive(Debug)]
pub(super) struct CoordinatorList {
    path: PathBuf,
    /// The content of the file, so that it is written only after a change.
    saved: FileContent,
    current: FileContent,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileContent {
    /// The highest incarnation seen.
    incarnation: u32,
    /// The Raft log index at which `reported_addresses` was current, in that incarnation.
    #[serde(rename = "index")]
    list_log_index: u64,
    /// The coordinator addresses that the cluster has reported.
    #[serde(rename = "members")]
    reported_addresses: Vec<String>,
    /// The addresses that the operator has most recently configured. They may be the only ones that
    /// are reachable from this host.
    #[serde(rename = "given")]
    configured_addresses: Vec<String>,
}

impl CoordinatorList {
    /// Reads the coordinator list from the service's identity directory. A non-empty
    /// `configured_addresses` replaces the addresses that were configured earlier.
    pub(super) fn load(
        directory: &Path,
        configured_addresses: &[String],
    ) -> Result<CoordinatorList, ServiceError> {
        let path = directory.join(FILE_NAME);
        let saved = if path.exists() {
            serde_json::from_slice(&files::read(&path, CONFIG_FILE_BYTES_MAX)?).map_err(
                |error| ServiceError::Refused(format!("cannot read {}: {error}", path.display())),
            )?
        } else {
            FileContent::default()
        };
        let mut current = saved.clone();
        if !configured_addresses.is_empty() {
            current.configured_addresses = configured_addresses.to_vec();
        }
        if current.configured_addresses.is_empty() && current.reported_addresses.is_empty() {
            let message = "no coordinator is known; pass --server HOST:PORT, or set `coordinators`";
            return Err(ServiceError::Refused(message.into()));
        }
        Ok(CoordinatorList { path, saved, current })
    }

    /// The addresses to try: first those that the cluster has reported, then the configured ones.
    pub(super) fn addresses(&self) -> Vec<String> {
        let FileContent { reported_addresses, configured_addresses, .. } = &self.current;
        let unlisted_addresses =
            configured_addresses.iter().filter(|address| !reported_addresses.contains(address));
        reported_addresses.iter().chain(unlisted_addresses).cloned().collect()
    }

    pub(super) fn client_options(&self, identity: Identity) -> Options {
        // A client fetches a newer coordinator list with `Status`, which a service is not permitted
        // to call. With the maximum index, no list ever appears newer, so the client never tries.
        Options {
            members_index: u64::MAX,
            // The client's public API calls the incarnation `life`.
            life: self.incarnation(),
            ..Options::new(self.addresses(), identity)
        }
    }

    pub(super) fn incarnation(&self) -> u32 {
        self.current.incarnation
    }

    /// Records and saves an incarnation and its coordinator list, unless newer ones are known.
    pub(super) fn update(
        &mut self,
        incarnation: u32,
        reported_list: Option<Members>,
    ) -> Result<(), ServiceError> {
        let current = &mut self.current;
        if incarnation > current.incarnation {
            // Log indexes of different incarnations cannot be compared.
            current.incarnation = incarnation;
            current.list_log_index = 0;
        }
        let is_up_to_date = |reported_list: &Members| {
            incarnation == current.incarnation
                && reported_list.log_index >= current.list_log_index
                && !reported_list.members.is_empty()
        };
        if let Some(reported_list) = reported_list.filter(is_up_to_date) {
            let addresses = reported_list.members.into_iter().map(|member| member.address);
            current.list_log_index = reported_list.log_index;
            current.reported_addresses = addresses.take(MEMBERS_MAX).collect();
        }
        self.save()
    }

    /// Writes the file if it is outdated.
    pub(super) fn save(&mut self) -> Result<(), ServiceError> {
        if self.current != self.saved {
            let text = serde_json::to_vec(&self.current).expect("numbers and strings are JSON");
            files::write_durably(&self.path, &text, files::PRIVATE_MODE)?;
            self.saved = self.current.clone();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::internal::MemberAddress;

    fn single_coordinator_list(index: u64, address: &str) -> Option<Members> {
        let members = vec![MemberAddress { member_id: 1, address: address.into() }];
        Some(Members { members, log_index: index })
    }

    #[test]
    fn only_later_lists_replace_the_known_one() {
        let directory = tempfile::tempdir().unwrap();
        assert!(CoordinatorList::load(directory.path(), &[]).is_err());
        let mut list = CoordinatorList::load(directory.path(), &["given:1".into()]).unwrap();
        for (incarnation, index, address, expected) in [
            (1, 50, "a:1", "a:1"),
            (1, 40, "older:1", "a:1"),
            (2, 3, "restored:1", "restored:1"),
            (1, 90, "before-the-restore:1", "restored:1"),
        ] {
            list.update(incarnation, single_coordinator_list(index, address)).unwrap();
            let restarted = CoordinatorList::load(directory.path(), &[]).unwrap();
            assert_eq!(restarted.addresses(), [expected, "given:1"]);
        }
        assert_eq!(CoordinatorList::load(directory.path(), &[]).unwrap().incarnation(), 2);
    }
}

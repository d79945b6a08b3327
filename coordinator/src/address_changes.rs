//! Propagates changes of coordinator addresses that were made while the cluster had no leader.
//!
//! The Raft log records the coordinators' addresses, and only a leader writes the log, so
//! coordinators that move at the same time would never find each other again. Instead, an operator
//! sets the new addresses on one coordinator (`yard coordinator address`), the coordinators pass
//! them on to each other, and the next leader commits them to the log.
//!
//! **Invariants.** A new address is used only after the coordinator that moved has been reached
//! there. Even a coordinator's own new address is used only after a peer has called it there. A
//! change is valid only while the log still has the address that the change replaces. So a stale
//! change, reported by a coordinator that was down for a long time, cannot make any coordinator
//! unreachable.

use crate::storage::Peer;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use yard_common::id::MemberId;
use yard_common::limits::{CONFIG_FILE_BYTES_MAX, MEMBERS_MAX};
use yard_proto::internal::MemberAddressChange;
use yard_runtime::files::{self, FileError};
use yard_runtime::tls::endpoint;

/// A change of one coordinator's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressChange {
    /// The old address, which the Raft log has.
    pub(crate) from: String,
    /// The new address.
    pub(crate) to: String,
}

/// An address change, with its origin and whether it is verified and committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TrackedChange {
    pub(crate) change: AddressChange,
    /// Whether an operator set the address on this coordinator, rather than a peer reporting it.
    is_set_locally: bool,
    /// Whether the coordinator that moved has been reached at the new address.
    pub(crate) is_verified: bool,
    /// Whether the new address has been committed to the log. Any later address in the log
    /// supersedes this change, even if it is the old address again.
    is_committed: bool,
}

/// The address changes, by coordinator. A change is kept after it is committed, because Raft
/// connections that were created earlier still use the old address.
type TrackedChanges = BTreeMap<MemberId, TrackedChange>;
/// All coordinators, including this one, with their addresses according to the Raft log.
pub(crate) type CoordinatorsById = BTreeMap<MemberId, Peer>;

/// Reads the address changes in a file. Returns an empty map if the file is missing or unreadable.
pub(crate) fn read(path: &Path) -> BTreeMap<MemberId, AddressChange> {
    let text = match files::read_text(path, CONFIG_FILE_BYTES_MAX) {
        Ok(text) => text,
        Err(FileError::Open(_, error)) if error.kind() == std::io::ErrorKind::NotFound => {
            return BTreeMap::new();
        }
        Err(error) => {
            tracing::warn!(%error, "cannot read the new coordinator addresses; set them again");
            return BTreeMap::new();
        }
    };
    let parse_line = |line: &str| {
        let mut fields = line.split_whitespace();
        let id = fields.next()?;
        let from = fields.next()?;
        let to = fields.next()?;
        Some((MemberId(id.parse().ok()?), AddressChange { from: from.into(), to: to.into() }))
    };
    text.lines().filter_map(parse_line).collect()
}

/// Writes address changes durably to a file.
pub(crate) fn write(
    path: &Path,
    changes: &BTreeMap<MemberId, AddressChange>,
) -> Result<(), FileError> {
    let mut text = String::new();
    for (id, AddressChange { from, to }) in changes {
        writeln!(text, "{id} {from} {to}").expect("writing to memory works");
    }
    files::write_durably(path, text.as_bytes(), files::PRIVATE_MODE)
}

/// Whether the log has the address that `change` replaces, so that the change can be committed.
fn is_pending(id: MemberId, change: &AddressChange, peers: &CoordinatorsById) -> bool {
    peers.get(&id).is_some_and(|peer| peer.address == change.from)
}

/// Merges a change that a peer has reported. The report does not replace a pending change that was
/// set locally or is verified.
fn merge_reported_change(
    changes: &mut TrackedChanges,
    own_id: MemberId,
    id: MemberId,
    change: AddressChange,
    peers: &CoordinatorsById,
) {
    // If this coordinator is the one that moved, the reporting peer has just reached it at the new
    // address.
    let is_verified = id == own_id;
    if let Some(tracked) = changes.get_mut(&id).filter(|tracked| tracked.change == change) {
        tracked.is_verified |= is_verified;
        return;
    }
    let takes_precedence = |tracked: &TrackedChange| {
        is_pending(id, &tracked.change, peers) && (tracked.is_set_locally || tracked.is_verified)
    };
    if !is_pending(id, &change, peers) || changes.get(&id).is_some_and(takes_precedence) {
        return;
    }
    changes.insert(
        id,
        TrackedChange { change, is_set_locally: false, is_verified, is_committed: false },
    );
}

/// Updates `is_committed` from the addresses in the log, and drops each change that a newer address
/// in the log has superseded.
fn reconcile_with_log(changes: &mut TrackedChanges, peers: &CoordinatorsById) {
    changes.retain(|id, tracked| {
        let log_address = peers.get(id).map(|peer| &peer.address);
        tracked.is_committed |= log_address == Some(&tracked.change.to);
        let expected_address =
            if tracked.is_committed { &tracked.change.to } else { &tracked.change.from };
        log_address == Some(expected_address)
    });
}

/// The known address changes, shared by all code that connects to other coordinators.
pub(crate) struct AddressChanges {
    changes: watch::Sender<TrackedChanges>,
    /// The file with the locally set changes. `None` if no such file exists, or once all changes
    /// are committed.
    file: Mutex<Option<PathBuf>>,
}

impl AddressChanges {
    /// Creates an empty set of changes.
    pub(crate) fn empty() -> AddressChanges {
        AddressChanges { changes: watch::Sender::default(), file: Mutex::default() }
    }

    /// Loads the changes that an operator set while this coordinator was stopped.
    pub(crate) fn load(&self, file: PathBuf) {
        let track = |(id, change)| {
            (
                id,
                TrackedChange {
                    change,
                    is_set_locally: true,
                    is_verified: false,
                    is_committed: false,
                },
            )
        };
        let loaded: TrackedChanges = read(&file).into_iter().map(track).collect();
        if !loaded.is_empty() {
            *self.file.lock() = Some(file);
            self.changes.send_replace(loaded);
        }
    }

    /// The address at which to call a coordinator: its verified new address if it has one, and
    /// otherwise `original_address`, with which the caller's connection was created.
    pub(crate) fn effective_address(&self, id: MemberId, original_address: &str) -> String {
        let changes = self.changes.borrow();
        let tracked = changes.get(&id).filter(|tracked| tracked.is_verified);
        tracked.map_or_else(|| original_address.to_string(), |tracked| tracked.change.to.clone())
    }

    /// Merges the address changes that another coordinator has reported.
    pub(crate) fn merge_reports(
        &self,
        own_id: MemberId,
        reports: &[MemberAddressChange],
        peers: &CoordinatorsById,
    ) {
        let is_valid = |report: &&MemberAddressChange| endpoint(&report.to).is_ok();
        for report in reports.iter().take(MEMBERS_MAX).filter(is_valid) {
            let change = AddressChange { from: report.from.clone(), to: report.to.clone() };
            self.changes.send_if_modified(|changes| {
                let previous = changes.clone();
                merge_reported_change(changes, own_id, MemberId(report.member_id), change, peers);
                *changes != previous
            });
        }
    }

    /// A receiver that is notified when a change is added or verified.
    pub(crate) fn subscribe(&self) -> watch::Receiver<TrackedChanges> {
        self.changes.subscribe()
    }

    /// Drops superseded changes, and returns the remaining ones that are not committed yet.
    pub(crate) fn prune_and_list_pending(&self, peers: &CoordinatorsById) -> TrackedChanges {
        self.changes.send_if_modified(|changes| {
            reconcile_with_log(changes, peers);
            // Subscribers need no notification, since no change was added.
            false
        });
        let changes = self.changes.borrow().clone();
        changes
            .into_iter()
            .filter(|(id, tracked)| is_pending(*id, &tracked.change, peers))
            .collect()
    }

    /// Records that a coordinator has responded at its new address.
    pub(crate) fn mark_verified(&self, id: MemberId, address: &str) {
        self.changes.send_if_modified(|changes| {
            let tracked = changes.get_mut(&id).filter(|tracked| tracked.change.to == address);
            let Some(tracked) = tracked else { return false };
            let was_verified = std::mem::replace(&mut tracked.is_verified, true);
            !was_verified
        });
    }

    /// Deletes the file of locally set changes. Call it after all changes are committed.
    pub(crate) fn remove_local_changes_file(&self) {
        let file = self.file.lock().take();
        if let Some(file) = file
            && let Err(error) = std::fs::remove_file(&file)
        {
            tracing::warn!(%error, file = %file.display(), "cannot remove an old address file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_ID: MemberId = MemberId(1);
    const OTHER_ID: MemberId = MemberId(2);

    fn change(from: &str, to: &str) -> AddressChange {
        AddressChange { from: from.into(), to: to.into() }
    }

    fn peers(own_address: &str, other_address: &str) -> CoordinatorsById {
        let peer = |address: &str| Peer { address: address.into() };
        CoordinatorsById::from([(OWN_ID, peer(own_address)), (OTHER_ID, peer(other_address))])
    }

    #[test]
    fn change_is_kept_until_the_log_supersedes_it() {
        let mut changes = TrackedChanges::new();
        let initial_peers = peers("a:1", "b:1");
        merge_reported_change(&mut changes, OWN_ID, OTHER_ID, change("x:1", "c:1"), &initial_peers);
        merge_reported_change(
            &mut changes,
            OWN_ID,
            MemberId(9),
            change("x:1", "c:1"),
            &initial_peers,
        );
        assert_eq!(changes, TrackedChanges::new(), "the log does not have the old address");
        merge_reported_change(&mut changes, OWN_ID, OTHER_ID, change("b:1", "c:1"), &initial_peers);
        assert!(!changes[&OTHER_ID].is_verified, "the new address was not reached yet");
        merge_reported_change(&mut changes, OWN_ID, OTHER_ID, change("b:1", "d:1"), &initial_peers);
        assert_eq!(changes[&OTHER_ID].change.to, "d:1", "a later report corrects a typo");
        reconcile_with_log(&mut changes, &peers("a:1", "d:1"));
        assert!(changes.contains_key(&OTHER_ID), "old connections still use the old address");
        reconcile_with_log(&mut changes, &peers("a:1", "e:1"));
        assert_eq!(changes, TrackedChanges::new());
    }

    #[test]
    fn report_does_not_replace_a_verified_or_locally_set_change() {
        let initial_peers = peers("a:1", "b:1");
        for (is_set_locally, is_verified) in [(true, false), (false, true)] {
            let existing_change = change("b:1", "c:1");
            let tracked = TrackedChange {
                change: existing_change,
                is_set_locally,
                is_verified,
                is_committed: false,
            };
            let mut changes = TrackedChanges::from([(OTHER_ID, tracked.clone())]);
            merge_reported_change(
                &mut changes,
                OWN_ID,
                OTHER_ID,
                change("b:1", "d:1"),
                &initial_peers,
            );
            assert_eq!(changes[&OTHER_ID], tracked);
        }
        let mut changes = TrackedChanges::new();
        merge_reported_change(&mut changes, OWN_ID, OWN_ID, change("a:1", "c:1"), &initial_peers);
        assert!(changes[&OWN_ID].is_verified, "the report arrived at the new address");
    }

    #[test]
    fn own_new_address_is_used_once_a_peer_has_called_it() {
        let changes = AddressChanges::empty();
        let initial_peers = peers("a:1", "b:1");
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("moved");
        write(&file, &BTreeMap::from([(OWN_ID, change("a:1", "c:1"))])).unwrap();
        changes.load(file);
        assert_eq!(
            changes.effective_address(OWN_ID, "a:1"),
            "a:1",
            "the new address may be a typo"
        );
        let report = |to: &str| MemberAddressChange {
            member_id: OWN_ID.0,
            from: "a:1".into(),
            to: to.into(),
        };
        changes.merge_reports(OWN_ID, &[report("d:1")], &initial_peers);
        assert_eq!(
            changes.effective_address(OWN_ID, "a:1"),
            "a:1",
            "the locally set change is kept"
        );
        changes.merge_reports(OWN_ID, &[report("c:1")], &initial_peers);
        assert_eq!(changes.effective_address(OWN_ID, "a:1"), "c:1");
    }

    #[test]
    fn committed_change_is_dropped_when_the_coordinator_moves_back() {
        let changes_with = |is_committed| {
            let tracked = TrackedChange {
                change: change("b:1", "c:1"),
                is_set_locally: false,
                is_verified: true,
                is_committed,
            };
            TrackedChanges::from([(OTHER_ID, tracked)])
        };
        let uncommitted = changes_with(false);
        let committed = changes_with(true);
        let mut changes = uncommitted.clone();
        reconcile_with_log(&mut changes, &peers("a:1", "b:1"));
        assert_eq!(changes, uncommitted, "the log still has the old address");
        reconcile_with_log(&mut changes, &peers("a:1", "c:1"));
        assert_eq!(changes, committed);
        reconcile_with_log(&mut changes, &peers("a:1", "b:1"));
        assert_eq!(changes, TrackedChanges::new());
    }

    #[test]
    fn coordinator_is_called_at_its_verified_new_address() {
        let changes = AddressChanges::empty();
        let initial_peers = peers("a:1", "b:1");
        let report =
            MemberAddressChange { member_id: OTHER_ID.0, from: "b:1".into(), to: "c:1".into() };
        changes.merge_reports(OWN_ID, &[report], &initial_peers);
        assert_eq!(changes.effective_address(OTHER_ID, "b:1"), "b:1");
        changes.mark_verified(OTHER_ID, "c:1");
        assert_eq!(changes.effective_address(OTHER_ID, "b:1"), "c:1");
        assert_eq!(changes.prune_and_list_pending(&initial_peers).len(), 1);
        assert!(
            changes.prune_and_list_pending(&peers("a:1", "c:1")).is_empty(),
            "the change is committed"
        );
        assert_eq!(
            changes.effective_address(OTHER_ID, "b:1"),
            "c:1",
            "an earlier connection is still redirected"
        );
    }

    #[test]
    fn changes_round_trip_through_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("moved");
        assert_eq!(read(&file), BTreeMap::new());
        let changes = BTreeMap::from([(OTHER_ID, change("[::1]:1", "b:1"))]);
        write(&file, &changes).unwrap();
        assert_eq!(read(&file), changes);
        std::fs::write(&file, "rubbish").unwrap();
        assert_eq!(read(&file), BTreeMap::new());
    }
}

//! Propagates changes of coordinator addresses that were made while the cluster had no leader.
//!
//! The Raft log records the coordinators' addresses, and only a leader writes the log, so
//! coordinators that move at the same time would never find each other again. Instead, an operator
//! sets the new addresses on one coordinator (`yard coordinator address`), the coordinators pass
//! them on to each other, and the next leader commits them to the log.
//!
//! **Invariants.** A new address is used only after the coordinator has been reached there; this
//! also applies to a coordinator's own address. A change is valid only while the log still has the
//! address that it replaces. So a stale change, brought back by a coordinator that was down for a
//! long time, cannot make any coordinator unreachable.

use crate::storage::Peer;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use tokio::sync::watch;
use yard_common::id::MemberId;
use yard_common::limits::{CONFIG_FILE_BYTES_MAX, MEMBERS_MAX};
use yard_proto::internal::MemberMove;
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

/// An address change, with its origin and progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) step: AddressChange,
    /// Whether an operator set the address on this coordinator, rather than a peer reporting it.
    is_own_word: bool,
    /// Whether the coordinator has been reached at the new address.
    pub(crate) is_there: bool,
    /// Whether the log has had the new address. Any address that the log has after that is newer
    /// than this change, even if it is the old address again.
    is_written: bool,
}

/// The address changes, by coordinator. A change is kept after it is committed, because Raft
/// connections that were created earlier still use the old address.
type All = BTreeMap<MemberId, Known>;
/// The coordinators' addresses according to the Raft log.
pub(crate) type Peers = BTreeMap<MemberId, Peer>;

/// Reads the address changes in a file. Returns none if the file is missing or unreadable.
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
    files::write_durably(path, text.as_bytes(), files::PRIVATE)
}

/// Whether a change is still to be committed: the log has its old address.
fn is_open(id: MemberId, change: &AddressChange, peers: &Peers) -> bool {
    peers.get(&id).is_some_and(|peer| peer.address == change.from)
}

/// Merges a change that a peer has reported. The report does not replace a pending change that was
/// set locally or is verified.
fn hear(changes: &mut All, own_id: MemberId, id: MemberId, change: AddressChange, peers: &Peers) {
    // A peer that reports this coordinator's own move has just reached it at the new address.
    let is_verified = id == own_id;
    if let Some(tracked) = changes.get_mut(&id).filter(|tracked| tracked.step == change) {
        tracked.is_there |= is_verified;
        return;
    }
    let takes_precedence = |tracked: &Known| {
        is_open(id, &tracked.step, peers) && (tracked.is_own_word || tracked.is_there)
    };
    if !is_open(id, &change, peers) || changes.get(&id).is_some_and(takes_precedence) {
        return;
    }
    changes.insert(
        id,
        Known { step: change, is_own_word: false, is_there: is_verified, is_written: false },
    );
}

/// Updates `is_committed` from the log's addresses, and drops the changes that they supersede.
fn settle(changes: &mut All, peers: &Peers) {
    changes.retain(|id, tracked| {
        let log_address = peers.get(id).map(|peer| &peer.address);
        tracked.is_written |= log_address == Some(&tracked.step.to);
        let expected_address =
            if tracked.is_written { &tracked.step.to } else { &tracked.step.from };
        log_address == Some(expected_address)
    });
}

/// The known address changes, shared by all code that connects to other coordinators.
pub(crate) struct AddressChanges {
    all: watch::Sender<All>,
    /// The file with the locally set changes, until all changes are committed.
    file: Mutex<Option<PathBuf>>,
}

impl AddressChanges {
    /// Creates an empty set of changes.
    pub(crate) fn none() -> AddressChanges {
        AddressChanges { all: watch::Sender::default(), file: Mutex::default() }
    }

    /// Loads the changes that an operator set while this coordinator was stopped.
    pub(crate) fn load(&self, file: PathBuf) {
        let track = |(id, change)| {
            (id, Known { step: change, is_own_word: true, is_there: false, is_written: false })
        };
        let loaded: All = read(&file).into_iter().map(track).collect();
        if !loaded.is_empty() {
            *self.file.lock().unwrap_or_else(PoisonError::into_inner) = Some(file);
            self.all.send_replace(loaded);
        }
    }

    /// The address at which to call a coordinator: its verified new address, if it has one, and
    /// otherwise `original_address`, with which the connection was created.
    pub(crate) fn address(&self, id: MemberId, original_address: &str) -> String {
        let changes = self.all.borrow();
        let tracked = changes.get(&id).filter(|tracked| tracked.is_there);
        tracked.map_or_else(|| original_address.to_string(), |tracked| tracked.step.to.clone())
    }

    /// Merges the address changes that another coordinator has reported.
    pub(crate) fn hear(&self, own_id: MemberId, reports: &[MemberMove], peers: &Peers) {
        let is_valid = |report: &&MemberMove| endpoint(&report.to).is_ok();
        for report in reports.iter().take(MEMBERS_MAX).filter(is_valid) {
            let change = AddressChange { from: report.from.clone(), to: report.to.clone() };
            self.all.send_if_modified(|changes| {
                let previous = changes.clone();
                hear(changes, own_id, MemberId(report.member_id), change, peers);
                *changes != previous
            });
        }
    }

    /// A receiver that is notified of new changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<All> {
        self.all.subscribe()
    }

    /// Drops superseded changes, and returns those that are not committed yet.
    pub(crate) fn open(&self, peers: &Peers) -> All {
        self.all.send_if_modified(|changes| {
            settle(changes, peers);
            false
        });
        let changes = self.all.borrow().clone();
        changes.into_iter().filter(|(id, tracked)| is_open(*id, &tracked.step, peers)).collect()
    }

    /// Records that a coordinator has responded at its new address.
    pub(crate) fn found(&self, id: MemberId, address: &str) {
        self.all.send_if_modified(|changes| {
            let tracked = changes.get_mut(&id).filter(|tracked| tracked.step.to == address);
            tracked.is_some_and(|tracked| !std::mem::replace(&mut tracked.is_there, true))
        });
    }

    /// Deletes the file of locally set changes. Called once all changes are committed.
    pub(crate) fn forget_file(&self) {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner).take();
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

    const OWN: MemberId = MemberId(1);
    const OTHER: MemberId = MemberId(2);

    fn step(from: &str, to: &str) -> AddressChange {
        AddressChange { from: from.into(), to: to.into() }
    }

    fn peers(own_address: &str, other_address: &str) -> Peers {
        let peer = |address: &str| Peer { address: address.into() };
        Peers::from([(OWN, peer(own_address)), (OTHER, peer(other_address))])
    }

    #[test]
    fn a_word_counts_until_the_log_says_something_else() {
        let mut changes = All::new();
        let initial_peers = peers("a:1", "b:1");
        hear(&mut changes, OWN, OTHER, step("x:1", "c:1"), &initial_peers);
        hear(&mut changes, OWN, MemberId(9), step("x:1", "c:1"), &initial_peers);
        assert_eq!(changes, All::new(), "the log does not have the old address");
        hear(&mut changes, OWN, OTHER, step("b:1", "c:1"), &initial_peers);
        assert!(!changes[&OTHER].is_there, "the new address was not reached yet");
        hear(&mut changes, OWN, OTHER, step("b:1", "d:1"), &initial_peers);
        assert_eq!(changes[&OTHER].step.to, "d:1", "a later report corrects a typo");
        settle(&mut changes, &peers("a:1", "d:1"));
        assert!(changes.contains_key(&OTHER), "old connections still use the old address");
        settle(&mut changes, &peers("a:1", "e:1"));
        assert_eq!(changes, All::new());
    }

    #[test]
    fn what_was_found_or_said_here_stays() {
        let initial_peers = peers("a:1", "b:1");
        for (is_set_locally, is_verified) in [(true, false), (false, true)] {
            let existing = step("b:1", "c:1");
            let tracked = Known {
                step: existing,
                is_own_word: is_set_locally,
                is_there: is_verified,
                is_written: false,
            };
            let mut changes = All::from([(OTHER, tracked.clone())]);
            hear(&mut changes, OWN, OTHER, step("b:1", "d:1"), &initial_peers);
            assert_eq!(changes[&OTHER], tracked);
        }
        let mut changes = All::new();
        hear(&mut changes, OWN, OWN, step("a:1", "c:1"), &initial_peers);
        assert!(changes[&OWN].is_there, "the report arrived at the new address");
    }

    #[test]
    fn its_own_new_address_counts_once_somebody_called_it_there() {
        let changes = AddressChanges::none();
        let initial_peers = peers("a:1", "b:1");
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("moved");
        write(&file, &BTreeMap::from([(OWN, step("a:1", "c:1"))])).unwrap();
        changes.load(file);
        assert_eq!(changes.address(OWN, "a:1"), "a:1", "the new address may be a typo");
        let report = |to: &str| MemberMove { member_id: OWN.0, from: "a:1".into(), to: to.into() };
        changes.hear(OWN, &[report("d:1")], &initial_peers);
        assert_eq!(changes.address(OWN, "a:1"), "a:1", "the locally set change is kept");
        changes.hear(OWN, &[report("c:1")], &initial_peers);
        assert_eq!(changes.address(OWN, "a:1"), "c:1");
    }

    #[test]
    fn who_moves_back_is_not_moved_again() {
        let changes_with = |is_committed| {
            let tracked = Known {
                step: step("b:1", "c:1"),
                is_own_word: false,
                is_there: true,
                is_written: is_committed,
            };
            All::from([(OTHER, tracked)])
        };
        let uncommitted = changes_with(false);
        let committed = changes_with(true);
        let mut changes = uncommitted.clone();
        settle(&mut changes, &peers("a:1", "b:1"));
        assert_eq!(changes, uncommitted, "the log still has the old address");
        settle(&mut changes, &peers("a:1", "c:1"));
        assert_eq!(changes, committed);
        settle(&mut changes, &peers("a:1", "b:1"));
        assert_eq!(changes, All::new());
    }

    #[test]
    fn members_are_called_where_they_were_found() {
        let changes = AddressChanges::none();
        let initial_peers = peers("a:1", "b:1");
        let report = MemberMove { member_id: OTHER.0, from: "b:1".into(), to: "c:1".into() };
        changes.hear(OWN, &[report], &initial_peers);
        assert_eq!(changes.address(OTHER, "b:1"), "b:1");
        changes.found(OTHER, "c:1");
        assert_eq!(changes.address(OTHER, "b:1"), "c:1");
        assert_eq!(changes.open(&initial_peers).len(), 1);
        assert!(changes.open(&peers("a:1", "c:1")).is_empty(), "the change is committed");
        assert_eq!(
            changes.address(OTHER, "b:1"),
            "c:1",
            "an earlier connection is still redirected"
        );
    }

    #[test]
    fn a_file_reads_back() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("moved");
        assert_eq!(read(&file), BTreeMap::new());
        let changes = BTreeMap::from([(OTHER, step("[::1]:1", "b:1"))]);
        write(&file, &changes).unwrap();
        assert_eq!(read(&file), changes);
        std::fs::write(&file, "rubbish").unwrap();
        assert_eq!(read(&file), BTreeMap::new());
    }
}

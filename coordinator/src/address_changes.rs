//! Address changes of members while nobody led.
//!
//! The log says where members are, and only a leader writes the log: members that move together
//! would never find each other again. So whoever owns the machines tells one of them (`yard
//! coordinator address`), the members tell each other, and the next leader writes it into the log.
//!
//! **Invariants.** A new address counts only once the member has proved to be there, its own too. A
//! word counts as long as the log names the address that it replaces: an old one, which comes back
//! with a member that was away for long, cuts nobody off.

use crate::member::Member;
use crate::storage::Peer;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::MemberId;
use yard_common::limits::{CONFIG_FILE_BYTES_MAX, MEMBERS_MAX};
use yard_proto::internal::MemberMove;
use yard_runtime::files::{self, FileError};
use yard_runtime::tls::endpoint;

/// Between two looks at members that have moved.
const LOOK: Duration = Duration::from_secs(1);
/// How long the log may take to take new addresses until they are looked at again.
const WRITE: Duration = Duration::from_secs(5);

/// A new address of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressChange {
    /// The one that the log names.
    pub(crate) from: String,
    /// The new one.
    pub(crate) to: String,
}

/// What is known of a new address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Known {
    step: AddressChange,
    /// Whether it was said on this machine, by whoever owns it.
    is_own_word: bool,
    /// Whether the member has proved to be there.
    is_there: bool,
    /// Whether the log has named it. What it names after that is newer, the old address as well.
    is_written: bool,
}

/// New addresses by member. Each stays after the log has it: connections of the consensus that were
/// made before go on naming the old one.
type All = BTreeMap<MemberId, Known>;
/// Where members are, as the log says.
type Peers = BTreeMap<MemberId, Peer>;

/// The new addresses in a file; none if there is none that can be read.
pub(crate) fn read(file: &Path) -> BTreeMap<MemberId, AddressChange> {
    let text = match files::read_text(file, CONFIG_FILE_BYTES_MAX) {
        Ok(text) => text,
        Err(FileError::Open(_, error)) if error.kind() == std::io::ErrorKind::NotFound => {
            return BTreeMap::new();
        }
        Err(error) => {
            tracing::warn!(%error, "cannot read the new coordinator addresses; set them again");
            return BTreeMap::new();
        }
    };
    let line = |line: &str| {
        let mut words = line.split_whitespace();
        let id = words.next()?;
        let from = words.next()?;
        let to = words.next()?;
        Some((MemberId(id.parse().ok()?), AddressChange { from: from.into(), to: to.into() }))
    };
    text.lines().filter_map(line).collect()
}

/// Writes new addresses into a file.
pub(crate) fn write(
    file: &Path,
    moves: &BTreeMap<MemberId, AddressChange>,
) -> Result<(), FileError> {
    let mut text = String::new();
    for (id, AddressChange { from, to }) in moves {
        writeln!(text, "{id} {from} {to}").expect("writing to memory works");
    }
    files::write_durably(file, text.as_bytes(), files::PRIVATE)
}

/// Whether the log still names the old address.
fn is_open(id: MemberId, step: &AddressChange, peers: &Peers) -> bool {
    peers.get(&id).is_some_and(|peer| peer.address == step.from)
}

/// What a member heard of a new address, among what it knows. One that was said here, or where the
/// member was found, stays.
fn hear(all: &mut All, own: MemberId, id: MemberId, step: AddressChange, peers: &Peers) {
    // Who says it to this member has just called it there.
    let is_there = id == own;
    if let Some(known) = all.get_mut(&id).filter(|known| known.step == step) {
        known.is_there |= is_there;
        return;
    }
    let stays =
        |known: &Known| is_open(id, &known.step, peers) && (known.is_own_word || known.is_there);
    if !is_open(id, &step, peers) || all.get(&id).is_some_and(stays) {
        return;
    }
    all.insert(id, Known { step, is_own_word: false, is_there, is_written: false });
}

/// Drops what the log has overtaken.
fn settle(all: &mut All, peers: &Peers) {
    all.retain(|id, known| {
        let at = peers.get(id).map(|peer| &peer.address);
        known.is_written |= at == Some(&known.step.to);
        at == Some(if known.is_written { &known.step.to } else { &known.step.from })
    });
}

/// What is known of new addresses, shared by all that call members.
pub(crate) struct AddressChanges {
    all: watch::Sender<All>,
    /// Where those are that were said on this machine, while the log has not got them.
    file: Mutex<Option<PathBuf>>,
}

impl AddressChanges {
    /// Of a member that has not been told anything.
    pub(crate) fn none() -> AddressChanges {
        AddressChanges { all: watch::Sender::default(), file: Mutex::default() }
    }

    /// Takes what was said on this machine while the member was stopped.
    pub(crate) fn load(&self, file: PathBuf) {
        let known = |(id, step)| {
            (id, Known { step, is_own_word: true, is_there: false, is_written: false })
        };
        let found: All = read(&file).into_iter().map(known).collect();
        if !found.is_empty() {
            *self.file.lock().unwrap_or_else(PoisonError::into_inner) = Some(file);
            self.all.send_replace(found);
        }
    }

    /// Where a member is called whose address was this when somebody began to call it.
    pub(crate) fn address(&self, id: MemberId, known: &str) -> String {
        let all = self.all.borrow();
        let moved = all.get(&id).filter(|moved| moved.is_there);
        moved.map_or_else(|| known.to_string(), |moved| moved.step.to.clone())
    }

    /// Another member tells what it knows.
    pub(crate) fn hear(&self, own: MemberId, told: &[MemberMove], peers: &Peers) {
        let legal = |told: &&MemberMove| endpoint(&told.to).is_ok();
        for told in told.iter().take(MEMBERS_MAX).filter(legal) {
            let step = AddressChange { from: told.from.clone(), to: told.to.clone() };
            self.all.send_if_modified(|all| {
                let before = all.clone();
                hear(all, own, MemberId(told.member_id), step, peers);
                *all != before
            });
        }
    }

    /// Those that the log has not got.
    fn open(&self, peers: &Peers) -> All {
        self.all.send_if_modified(|all| {
            settle(all, peers);
            false
        });
        let all = self.all.borrow().clone();
        all.into_iter().filter(|(id, known)| is_open(*id, &known.step, peers)).collect()
    }

    /// A member has answered at its new address.
    fn found(&self, id: MemberId, at: &str) {
        self.all.send_if_modified(|all| {
            let known = all.get_mut(&id).filter(|known| known.step.to == at);
            known.is_some_and(|known| !std::mem::replace(&mut known.is_there, true))
        });
    }

    /// The log has got everything.
    fn forget_file(&self) {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(file) = file
            && let Err(error) = std::fs::remove_file(&file)
        {
            tracing::warn!(%error, file = %file.display(), "cannot remove an old address file");
        }
    }
}

/// Looks for members that have moved, tells all others, and writes it into the log once this member
/// leads. Until it is stopped.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let mut changes = member.peers.moves().all.subscribe();
    let mut own = member.own_address();
    let work = async {
        while changes.wait_for(|all| !all.is_empty()).await.is_ok() {
            look(&member).await;
            let now = member.own_address();
            if now != own {
                // The certificate names it, for programs of others that look at names.
                let renewed = member.certificate.renew(&member);
                tracing::info!(from = own, to = now, ?renewed, "coordinator address changed");
                own = now;
            }
            sleep(LOOK).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => (),
        () = work => (),
    }
}

async fn look(member: &Member) {
    let moves = member.peers.moves();
    let peers = member.raft.peers();
    let open = moves.open(&peers);
    if open.is_empty() {
        return moves.forget_file();
    }
    let told: Vec<MemberMove> = open
        .iter()
        .map(|(id, Known { step, .. })| MemberMove {
            member_id: id.0,
            from: step.from.clone(),
            to: step.to.clone(),
        })
        .collect();
    // It looks for itself as well: nobody else may be there to do so.
    let is_sure = |id| id == member.id && open.get(&id).is_none_or(|known| known.is_there);
    let sought = peers.iter().filter(|(id, _)| !is_sure(**id));
    join_all(sought.map(async |(id, peer)| {
        let at = open.get(id).map_or(&peer.address, |known| &known.step.to);
        match member.peers.search(*id, at, told.clone()).await {
            Ok(()) => moves.found(*id, at),
            Err(error) => tracing::debug!(member = %id, at, %error, "address probe failed"),
        }
    }))
    .await;
    if !member.leads() {
        return;
    }
    let there = moves.open(&peers).into_iter().filter(|(_, known)| known.is_there);
    let there: Peers = there.map(|(id, known)| (id, Peer { address: known.step.to })).collect();
    if there.is_empty() {
        return;
    }
    tracing::info!(?there, "recording new coordinator addresses");
    match timeout(WRITE, member.raft.relocate(there)).await {
        Ok(Ok(())) => {}
        // It is tried again, here or by the next leader.
        Ok(Err(error)) => tracing::debug!(%error, "cannot commit the new addresses yet; retrying"),
        Err(_) => tracing::warn!("timed out committing the new coordinator addresses"),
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

    fn peers(own: &str, other: &str) -> Peers {
        let peer = |address: &str| Peer { address: address.into() };
        Peers::from([(OWN, peer(own)), (OTHER, peer(other))])
    }

    #[test]
    fn a_word_counts_until_the_log_says_something_else() {
        let mut all = All::new();
        let then = peers("a:1", "b:1");
        hear(&mut all, OWN, OTHER, step("x:1", "c:1"), &then);
        hear(&mut all, OWN, MemberId(9), step("x:1", "c:1"), &then);
        assert_eq!(all, All::new(), "it replaces nothing that the log names");
        hear(&mut all, OWN, OTHER, step("b:1", "c:1"), &then);
        assert!(!all[&OTHER].is_there, "nobody has answered there");
        hear(&mut all, OWN, OTHER, step("b:1", "d:1"), &then);
        assert_eq!(all[&OTHER].step.to, "d:1", "a slip is corrected");
        settle(&mut all, &peers("a:1", "d:1"));
        assert!(all.contains_key(&OTHER), "old connections name the old address");
        settle(&mut all, &peers("a:1", "e:1"));
        assert_eq!(all, All::new());
    }

    #[test]
    fn what_was_found_or_said_here_stays() {
        let then = peers("a:1", "b:1");
        for (is_own_word, is_there) in [(true, false), (false, true)] {
            let first = step("b:1", "c:1");
            let known = Known { step: first, is_own_word, is_there, is_written: false };
            let mut all = All::from([(OTHER, known.clone())]);
            hear(&mut all, OWN, OTHER, step("b:1", "d:1"), &then);
            assert_eq!(all[&OTHER], known);
        }
        let mut all = All::new();
        hear(&mut all, OWN, OWN, step("a:1", "c:1"), &then);
        assert!(all[&OWN].is_there, "it was called there");
    }

    #[test]
    fn its_own_new_address_counts_once_somebody_called_it_there() {
        let moves = AddressChanges::none();
        let then = peers("a:1", "b:1");
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("moved");
        write(&file, &BTreeMap::from([(OWN, step("a:1", "c:1"))])).unwrap();
        moves.load(file);
        assert_eq!(moves.address(OWN, "a:1"), "a:1", "it may be a slip");
        let told = |to: &str| MemberMove { member_id: OWN.0, from: "a:1".into(), to: to.into() };
        moves.hear(OWN, &[told("d:1")], &then);
        assert_eq!(moves.address(OWN, "a:1"), "a:1", "the word that was said here stays");
        moves.hear(OWN, &[told("c:1")], &then);
        assert_eq!(moves.address(OWN, "a:1"), "c:1");
    }

    #[test]
    fn who_moves_back_is_not_moved_again() {
        let known = |is_written| {
            let known =
                Known { step: step("b:1", "c:1"), is_own_word: false, is_there: true, is_written };
            All::from([(OTHER, known)])
        };
        let mut all = known(false);
        settle(&mut all, &peers("a:1", "b:1"));
        assert_eq!(all, known(false), "the log has not followed yet");
        settle(&mut all, &peers("a:1", "c:1"));
        assert_eq!(all, known(true));
        settle(&mut all, &peers("a:1", "b:1"));
        assert_eq!(all, All::new());
    }

    #[test]
    fn members_are_called_where_they_were_found() {
        let moves = AddressChanges::none();
        let then = peers("a:1", "b:1");
        let told = MemberMove { member_id: OTHER.0, from: "b:1".into(), to: "c:1".into() };
        moves.hear(OWN, &[told], &then);
        assert_eq!(moves.address(OTHER, "b:1"), "b:1");
        moves.found(OTHER, "c:1");
        assert_eq!(moves.address(OTHER, "b:1"), "c:1");
        assert_eq!(moves.open(&then).len(), 1);
        assert!(moves.open(&peers("a:1", "c:1")).is_empty(), "the log has it");
        assert_eq!(moves.address(OTHER, "b:1"), "c:1", "a connection of before");
    }

    #[test]
    fn a_file_reads_back() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("moved");
        assert_eq!(read(&file), BTreeMap::new());
        let moves = BTreeMap::from([(OTHER, step("[::1]:1", "b:1"))]);
        write(&file, &moves).unwrap();
        assert_eq!(read(&file), moves);
        std::fs::write(&file, "rubbish").unwrap();
        assert_eq!(read(&file), BTreeMap::new());
    }
}

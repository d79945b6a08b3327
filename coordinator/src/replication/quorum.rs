//! Stores a new key or new code on a majority of the voters, before the secret or the job that
//! needs it is committed. The state does not name the item yet, so its holder pushes it.

use super::source::address;
use super::{Item, ReplicationError, lock, pull};
use crate::env::Env;
use crate::member::Member;
use crate::packs::{PacksError, Reader, TreeId};
use crate::secrets::{self, SecretError};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use yard_common::id::{MemberId, PrincipalId};
use yard_proto::internal::put_pack_request::What;
use yard_proto::internal::{HoldTreeRequest, PackHead, PutPackRequest, SealingKeyRequest};
use yard_runtime::archive::{Content, Manifest};

/// Which coordinators have the code of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Spread {
    /// A majority of the voters.
    Held,
    /// None that answers.
    Missing,
    /// Too few; why the last of the others did not store it.
    TooFew(String),
}

type Turn = tokio::sync::Mutex<()>;

/// The turns to push code. Only the uploads of one user share files, so those take turns: each
/// then finds the files that the previous one has sent.
#[derive(Default)]
pub(super) struct Pushes(Mutex<BTreeMap<(MemberId, PrincipalId), Weak<Turn>>>);

impl Pushes {
    fn turn(&self, to: MemberId, owner: PrincipalId) -> Arc<Turn> {
        let mut turns = lock(&self.0);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&(to, owner)).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert((to, owner), Arc::downgrade(&turn));
        turn
    }
}

/// The outcome of pushes that did not reach a majority.
struct Minority {
    holders: BTreeSet<MemberId>,
    why: String,
}

/// Sends code to all coordinators that lack it, and waits for a majority of the voters.
pub(crate) async fn spread(member: &Arc<Member>, tree: TreeId) -> Result<Spread, PacksError> {
    let item = Item::Code(tree.0, tree.1);
    let is_here = member.packs.list(tree).await?.is_some();
    let Err(Minority { holders, why }) = push_to_all(member, &item, is_here).await else {
        return Ok(Spread::Held);
    };
    if is_here {
        return Ok(Spread::TooFew(why));
    }
    if holders.is_empty() {
        return Ok(Spread::Missing);
    }
    // A finished job is retried: its code may be on a minority only.
    let holders: Vec<MemberId> = holders.into_iter().collect();
    if let Err(error) = pull::required_code(member, tree, &holders).await {
        return Ok(Spread::TooFew(error.to_string()));
    }
    let pushed = push_to_all(member, &item, true).await;
    Ok(pushed.map_or_else(|minority| Spread::TooFew(minority.why), |()| Spread::Held))
}

/// Sends a key to all coordinators, and waits for a majority of the current voters.
pub(crate) async fn spread_key(member: &Arc<Member>, id: u64) -> Result<(), SecretError> {
    let is_here = secrets::is_stored(member, id).await;
    let pushed = push_to_all(member, &Item::Key(id), is_here).await;
    pushed.map_err(|minority| SecretError::Spread(minority.why))
}

async fn push_to_all(member: &Arc<Member>, item: &Item, is_here: bool) -> Result<(), Minority> {
    let (_, state) = member.raft.state();
    let mut holders: BTreeSet<MemberId> = is_here.then_some(member.id).into_iter().collect();
    let start = |id: MemberId| {
        let member = Arc::clone(member);
        let item = item.clone();
        async move { (id, push(&member, id, &item).await) }
    };
    let others = member.raft.peers().into_keys().filter(|id| *id != member.id);
    let mut pushes: FuturesUnordered<_> = others.map(start).collect();
    let mut why = format!("coordinator {} cannot store it; see its log", member.id);
    while !state.membership.is_majority(|id| holders.contains(&id)) {
        match pushes.next().await {
            Some((id, Ok(true))) => drop(holders.insert(id)),
            Some((_, Ok(false))) => {}
            Some((_, Err(error))) => why = error.to_string(),
            None => return Err(Minority { holders, why }),
        }
    }
    // The caller does not wait for the minority. A repair covers the pushes that fail.
    let rest = async move { while pushes.next().await.is_some() {} };
    tokio::spawn(member.stop.clone().run_until_cancelled_owned(rest));
    Ok(())
}

/// Sends a key or code to a coordinator, if this one has it. Returns whether that one has it now.
pub(super) async fn push(
    member: &Member,
    to: MemberId,
    item: &Item,
) -> Result<bool, ReplicationError> {
    match item {
        Item::Key(id) => {
            let Some(key) = member.sealing_keys.get(*id) else { return Ok(false) };
            let key = Some(yard_proto::v1::Secret::from(key.to_text().to_string()));
            let request = SealingKeyRequest { id: *id, key };
            let answer = member.peers.sealing_key(to, &address(member, to)?, request).await;
            answer.map(|_| true).map_err(|error| ReplicationError::Peer(to, error))
        }
        Item::Code(owner, tree) => push_code(member, to, (*owner, *tree)).await,
        Item::Attempt(..) | Item::Output(_) | Item::Log(_) => Ok(false),
    }
}

/// Whether another coordinator has all of the code. It then keeps it for at least an hour.
pub(super) async fn holds_code(
    member: &Member,
    id: MemberId,
    tree: TreeId,
) -> Result<bool, ReplicationError> {
    let request = hold_request(tree, Bytes::new());
    let answer = member.peers.hold_tree(id, &address(member, id)?, request).await;
    Ok(answer.map_err(|error| ReplicationError::Peer(id, error))?.is_whole)
}

fn hold_request((owner, tree): TreeId, list: Bytes) -> HoldTreeRequest {
    HoldTreeRequest { owner_id: owner.0, tree: tree.to_vec().into(), list }
}

async fn push_code(member: &Member, to: MemberId, tree: TreeId) -> Result<bool, ReplicationError> {
    // Before the turn, so that pushes to an unreachable coordinator do not queue up.
    if holds_code(member, to, tree).await? {
        return Ok(true);
    }
    let turn = member.replication.pushes.turn(to, tree.0);
    let _turn = turn.lock().await;
    let Some(list) = member.packs.list(tree).await? else { return Ok(false) };
    let (address, failed) = (address(member, to)?, |error| ReplicationError::Peer(to, error));
    let answer = member.peers.hold_tree(to, &address, hold_request(tree, list.clone())).await;
    let answer = answer.map_err(failed)?;
    if answer.is_whole {
        return Ok(true);
    }
    let gone = || ReplicationError::NoCopy(member.id);
    let contents = Manifest::from_bytes(&list).map_err(|_| gone())?.contents();
    let missing = answer.missing.iter().filter_map(|at| contents.get(*at as usize).copied());
    let missing: Vec<Content> = missing.collect();
    let reader = member.packs.contents(tree.0, missing).await?.ok_or_else(gone)?;
    let head = PackHead { owner_id: tree.0.0, list, positions: answer.missing };
    let pieces = pieces(Arc::clone(&member.env), reader, head);
    member.peers.put_pack(to, &address, pieces).await.map_err(failed)?;
    Ok(true)
}

/// The messages of a push. After a read error they end early, and the receiver rejects them.
fn pieces(
    env: Arc<dyn Env>,
    reader: Reader,
    head: PackHead,
) -> impl Stream<Item = PutPackRequest> + Send + 'static {
    let head = PutPackRequest { what: Some(What::Head(head)) };
    let data = stream::unfold((env, Arc::new(reader), 0), |(env, reader, at)| async move {
        let data = reader.piece(&*env, at).await.unwrap_or_default();
        let next = at + data.len() as u64;
        let piece = PutPackRequest { what: Some(What::Data(data)) };
        (next > at).then_some((piece, (env, reader, next)))
    });
    stream::iter([head]).chain(data)
}

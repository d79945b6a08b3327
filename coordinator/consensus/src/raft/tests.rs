use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::types::{self, Config};
use super::*;
use crate::env::{MemoryDisk, TestEnv};
use crate::storage::{Entry, Identity, Members, Payload, Position, Store, Vote};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use std::path::Path;
use yard_common::id::{ClusterId, Incarnation, PrincipalId, WorkspaceId};
use yard_core::command::{Actor, Cluster, Command, Envelope, Holder, Rejection, Stamp};

/// Builds a store on a disk of its own for each test of openraft's suite.
struct Builder;

/// What must live as long as the store.
struct Kept(#[allow(dead_code)] Box<dyn crate::env::Guard>);

impl StoreBuilder<Config, LogStore, StateMachine, Kept> for Builder {
    async fn build(&self) -> Result<(Kept, LogStore, StateMachine), StorageError<Config>> {
        let env: Arc<dyn Env> = Arc::new(TestEnv::new(MemoryDisk::default(), 1, 1));
        let cluster = ClusterId::from_u128(7);
        let incarnation = Incarnation(1);
        let identity = Identity { cluster, incarnation, member: MemberId(0) };
        let store = Store::open(&env, Path::new("data"), identity).await.unwrap();
        let shared = Shared::new();
        let fault = Fault::new();
        let current = Arc::new(Mutex::new(None));
        let snapshots = store.snapshots;
        let log = store.log;
        let build = crate::version::Build::CURRENT;
        let machine = StateMachine { shared, snapshots, current, build, fault: fault.clone() };
        Ok((Kept(store.guard), LogStore { log, fault, flushes: FsyncLatency::new() }, machine))
    }
}

#[tokio::test]
async fn the_store_passes_openrafts_own_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[test]
fn the_settings_are_legal() {
    for round_trip_ms in [0, 1, 40, 41, 150, 400] {
        let config = config(round_trip_ms).validate().unwrap();
        let modes = (config.enable_pre_vote, config.enable_leader_restore);
        assert_eq!(modes, (Some(true), Some(false)));
        assert!(config.heartbeat_interval > round_trip_ms, "answers come in time");
        assert!(config.election_timeout_min > 2 * round_trip_ms, "so do votes");
    }
    let times = |round_trip_ms| {
        let config = config(round_trip_ms);
        [config.heartbeat_interval, config.election_timeout_min, config.election_timeout_max]
    };
    assert_eq!(times(40), [50, 150, 400], "what links need that nobody thinks about");
    assert_eq!(times(200), [250, 750, 2_000]);
}

#[test]
fn our_types_come_back_from_openrafts() {
    let leader = LeaderId { term: 3, member: MemberId(2) };
    let position = Position { leader, index: LogIndex(1) };
    assert_eq!(types::position_to_raft(position).index, 0);
    let vote = Vote { leader, committed: true };
    assert_eq!(types::vote_to_ours(&types::vote_to_raft(vote)), vote);
    let peer = Peer { address: "a:1".into() };
    let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    let joint = Members {
        voters: ids(&[1, 2]),
        joint: Some(ids(&[2, 3])),
        peers: [1, 2, 3, 4].map(|id| (MemberId(id), peer.clone())).into(),
    };
    let payloads = [
        Payload::Blank,
        Payload::Commands(Bytes::from_static(b"abc")),
        Payload::Members(joint.clone()),
        Payload::Members(Members::default()),
    ];
    for payload in payloads {
        let entry = Entry { position, payload };
        assert_eq!(types::entry_to_ours(types::entry_to_raft(entry.clone())), entry);
    }
    assert!(types::members_are_sound(&joint) && types::members_are_sound(&Members::default()));
    let lost = Members { peers: BTreeMap::new(), ..joint.clone() };
    assert!(!types::members_are_sound(&lost));
    let odd = Members { voters: ids(&[]), ..joint };
    assert!(!types::members_are_sound(&odd));
}

/// An entry with these commands of the leader and of the first user.
fn entry(index: u64, commands: Vec<(Actor, Command)>) -> types::RaftEntry {
    let leader = LeaderId { term: 1, member: MemberId(0) };
    let envelope = |actor| {
        let stamp = Stamp { cluster_ms: index, wall_ms: index };
        Envelope { actor, leader, stamp, request: None }
    };
    let commands = commands.into_iter().map(|(actor, command)| (envelope(actor), command));
    let bytes = minicbor::to_vec(commands.collect::<Vec<_>>()).unwrap();
    let position = Position { leader, index: LogIndex(index) };
    types::entry_to_raft(Entry { position, payload: Payload::Commands(bytes.into()) })
}

#[tokio::test]
async fn an_entry_that_breaks_a_rule_is_refused_and_the_rest_goes_on() {
    let (_kept, _, machine) = Builder.build().await.unwrap();
    let cluster = ClusterId::from_u128(7);
    let admin = "ann".to_string();
    let user = Actor::User(PrincipalId(0));
    let add = |name: &str| (user, Command::Holder(Holder::AddWorkspace(name.into())));
    let own = |command| (Actor::Leader, Command::Cluster(command));
    let begin = own(Cluster::Initialise { cluster, admin, unix: None });
    let first = entry(1, vec![own(Cluster::LeaderStarted), begin, add("a"), add("b")]);
    assert!(machine.apply_entry(first).unwrap().iter().all(Result::is_ok));
    {
        // A fault has damaged a record: its name belongs to nobody.
        let mut inner = machine.shared.lock();
        inner.state.workspaces[WorkspaceId(1)].name = "c".into();
        let state = inner.state.clone();
        inner.rollback.begin(&state);
    }
    machine.apply_entry(entry(2, vec![add("d")])).unwrap();
    let remove = |id| (user, Command::Holder(Holder::RemoveWorkspace(WorkspaceId(id))));
    let replies = machine.apply_entry(entry(3, vec![remove(1), remove(2), add("e")])).unwrap();
    assert_eq!(replies[0], Err(Rejection::BreaksRule));
    assert!(replies[1..].iter().all(Result::is_ok), "{replies:?}");
    let (index, state) = machine.shared.state();
    let names: Vec<_> = state.workspaces.iter().map(|(_, one)| &*one.name).collect();
    assert_eq!((index, names.join(" ")), (LogIndex(3), "default c d e".into()));
    let (index, rule) = machine.shared.broken().unwrap();
    assert_eq!((index, &*rule), (LogIndex(3), "name c did not belong to 1"));
}

#[tokio::test]
async fn a_batched_replay_delivers_every_entry_and_exact_states_afterwards() {
    let (_kept, _, machine) = Builder.build().await.unwrap();
    let apply = |index| {
        let tick = (Actor::Leader, Command::Cluster(Cluster::Tick));
        machine.apply_entry(entry(index, vec![tick])).unwrap();
    };
    let (_, _, early) = machine.shared.subscribe();
    machine.shared.batch_through(LogIndex(4));
    (1..=2).for_each(apply);
    assert_eq!(machine.shared.state().0, LogIndex(0));
    let (index, state, late) = machine.shared.subscribe();
    assert_eq!((index, state.applied), (LogIndex(2), LogIndex(2)));
    (3..=6).for_each(apply);

    let all = [(1, None), (2, None), (3, None), (4, None), (5, Some((4, 5))), (6, Some((5, 6)))];
    for (mut updates, expected) in [(early, &all[..]), (late, &all[2..])] {
        let mut received = Vec::new();
        while let Ok(Update::Entry(entry)) = updates.try_recv() {
            let states = entry.states.as_ref().map(|it| (it.before.applied.0, it.after.applied.0));
            received.push((entry.index.0, states));
        }
        assert_eq!(received, expected);
    }
}

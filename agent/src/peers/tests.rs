//! Agents of several nodes on loopback, with certificates of one cluster.

use super::admission::{Refused, admit};
use super::link::Parent;
use super::{Arbiter, Links, Listener, fetch};
use crate::cluster::roster::Roster;
use crate::limits::PEER_READERS_MAX;
use crate::trees::Trees;
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use yard_agent_base::cgroup::{GpuNodes, Support};
use yard_agent_base::download::{Progress, Readable};
use yard_agent_base::lease_file::not_held;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::{DETAIL, GANG};
use yard_agent_images as images;
use yard_agent_images::Images;
use yard_agent_shim::launch::{Assignment, GangNode, NodeSettings, Orders};
use yard_agent_shim::shim::gang::{Gang, GangEvent};
use yard_agent_sys::wall_ms;
use yard_common::Amounts;
use yard_common::id::{
    AllocationId, AttemptNumber, BootId, ClusterId, FeatureLevel, JobId, LeaseId, MemberId, NodeId,
    PrincipalId,
};
use yard_common::spec::JobSpec;
use yard_convert::LinkCall;
use yard_core::agent::{AssignmentId, Chain, Isolation};
use yard_proto::internal::TreeSource;
use yard_runtime::identity::{Authority, Identity, KeyRequest, Peer, Principal};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::ClientTls;

const LIFE_MS: u64 = 3_600_000;
const ID: AssignmentId = AssignmentId { allocation: AllocationId(7), group: 0 };

fn identity(authority: &Authority, principal: Principal) -> Identity {
    let key = KeyRequest::new().unwrap();
    let issued = authority.issue(key.der(), principal, &[], wall_ms(), LIFE_MS).unwrap();
    key.complete(&issued.certificate, authority.trust().clone()).unwrap()
}

/// One that was told nothing.
fn arbiter(paths: &Paths) -> Arbiter {
    let held = watch::Sender::new(not_held(LeaseId(1))).subscribe();
    Arbiter::load(NodeFiles::new(&paths.shims()), held).unwrap()
}

fn authority() -> Authority {
    Authority::create(ClusterId::from_u128(7), wall_ms()).unwrap()
}

/// A gang whose nodes have the numbers 10, 11 and so on, as one of them sees it.
fn gang(node_rank: u32, ports: &[u16]) -> Assignment {
    let node = |(number, port): (u32, &u16)| GangNode {
        group: 0,
        name: format!("n{number}"),
        address: "127.0.0.1".into(),
        ranks: 1,
        node: Some(NodeId(10 + number)),
        port: *port,
        agent_address: String::new(),
    };
    Assignment {
        job: JobId(8),
        job_name: "j".into(),
        workspace: "default".into(),
        experiment: None,
        owner: "ann".into(),
        login: None,
        spec: JobSpec::from_yaml("nodes: 2\nlaunch: mpi\ncommand: a").unwrap().to_json(),
        task_count: 1,
        group: 0,
        group_name: "main".into(),
        node_rank,
        nodes: (0..).zip(ports).map(node).collect(),
        gpus: Vec::new(),
        amounts: Amounts::ZERO,
        params: Vec::new(),
        inherited: Vec::new(),
        code_dir: None,
        submit_dir: None,
        last_cause: None,
        shown: Vec::new(),
        time_limit_ms: None,
        gpu_parts: 0,
        level: FeatureLevel(0),
        launch: None,
        egress: None,
    }
}

/// What the shim of an assignment is told.
fn orders(assignment: Assignment, paths: &Paths) -> Orders {
    let settings = NodeSettings {
        node: "n".into(),
        root: paths.root().display().to_string(),
        boot: BootId::from_u128(1),
        path: String::new(),
        program: String::new(),
        gang_dir: None,
        cgroup_v2: None,
        cgroup_controllers: Vec::new(),
        cgroup_v1: Vec::new(),
        jobs_as_agent: false,
        cgroup_programs: false,
        cpus_bound: false,
        root_logins: Vec::new(),
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_nodes: GpuNodes::default(),
        lacks_holes: false,
        volume_programs: Vec::new(),
        packages: Default::default(),
        cache_bytes: None,
    };
    let chain = Chain::one(0, AttemptNumber(1));
    Orders { id: ID, chain, isolation: Isolation::Fenced, lease_extra_ms: 0, assignment, settings }
}

#[test]
fn only_children_in_the_same_gang_are_admitted() {
    let authority = authority();
    let peer = |principal| identity(&authority, principal).peer().clone();
    let node = |number| peer(Principal::Node(NodeId(number)));
    let (now_ms, here) = (wall_ms(), gang(0, &[1; 40]));
    assert_eq!(admit(&node(11), now_ms, 1, &here), Ok(()));
    let other =
        |caller: &Peer, node_rank| Err(Refused::OtherNode { caller: caller.principal, node_rank });
    for (caller, node_rank) in [(node(99), 1), (node(12), 1), (node(10), 1), (node(11), 40)] {
        assert_eq!(admit(&caller, now_ms, node_rank, &here), other(&caller, node_rank));
    }
    // The 34th node is a child of the second.
    assert_eq!(
        admit(&node(43), now_ms, 33, &here),
        Err(Refused::NoChild { node_rank: 33, own: 0 })
    );
    for stranger in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        assert_eq!(admit(&peer(stranger), now_ms, 1, &here), Err(Refused::NoNode(stranger)));
    }
    assert_eq!(admit(&node(11), wall_ms() + LIFE_MS, 1, &here), Err(Refused::Expired));
}

#[test]
fn a_node_is_linked_to_its_parent_if_the_gang_needs_it() {
    let here = gang(1, &[7101, 7102]);
    let parent = Parent::of(ID.allocation, &here).unwrap();
    assert_eq!(parent.call, LinkCall { id: ID, node: NodeId(10), node_rank: 1 });
    assert_eq!(parent.address, "127.0.0.1:7101");
    assert_eq!(Parent::of(ID.allocation, &gang(0, &[1, 1])), None, "the first has none");
    assert_eq!(Parent::of(ID.allocation, &gang(1, &[0, 1])), None, "it does not listen");
}

/// An agent of one node, and the shim of its share of the gang.
struct Node {
    _directory: tempfile::TempDir,
    paths: Paths,
    gang: Gang,
    assigned: mpsc::Sender<AssignmentId>,
    _replaced: watch::Sender<u64>,
}

/// Starts agents that listen, and their shims.
async fn start(authority: &Authority, count: u32, stop: &CancellationToken) -> Vec<Node> {
    let (mut listeners, mut nodes) = (Vec::new(), Vec::new());
    for number in 0..count {
        let own = identity(authority, Principal::Node(NodeId(10 + number)));
        let at = (Ipv4Addr::LOCALHOST, 0).into();
        listeners.push((Listener::bind(at, &own).await.unwrap(), own));
    }
    let ports: Vec<u16> = listeners.iter().map(|(listener, _)| listener.port()).collect();
    for (number, (listener, own)) in (0..).zip(listeners) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let home = paths.shim(ID);
        std::fs::create_dir_all(&home).unwrap();
        let orders = orders(gang(number, &ports), &paths);
        std::fs::write(home.join(DETAIL), orders.to_bytes()).unwrap();
        let arrivals = UnixListener::bind(home.join(GANG)).unwrap();
        arrivals.set_nonblocking(true).unwrap();
        let (assigned, wanted) = mpsc::channel(1);
        let replaced = watch::Sender::new(0);
        let certificate = (directory.path().to_path_buf(), replaced.subscribe());
        let trees = Arc::new(Trees::new(&paths));
        tokio::spawn(listener.run(
            paths.clone(),
            trees,
            images(&paths),
            arbiter(&paths),
            certificate,
            stop.clone(),
        ));
        let (node, tls) = (format!("n{number}"), ClientTls::new(&own).unwrap());
        let (_, members) = watch::channel(Roster::default());
        let links = Links { node, paths: paths.clone(), tls, members };
        tokio::spawn(links.run(wanted, stop.clone()));
        let gang = Gang::new((number, count), Some(arrivals), None);
        let _directory = directory;
        nodes.push(Node { _directory, paths, gang, assigned, _replaced: replaced });
    }
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn shims_of_several_machines_share_bytes_over_their_agents() {
    let (authority, stop) = (authority(), CancellationToken::new());
    let mut nodes = start(&authority, 3, &stop).await;
    let parts: Vec<Vec<u8>> = (0..3u8).map(|node| vec![node; 100_000]).collect();
    for (node, part) in nodes.iter_mut().zip(&parts) {
        node.gang.share(0, part.clone());
        // Told twice, it is linked once.
        node.assigned.send(ID).await.unwrap();
    }
    let end = Instant::now() + Duration::from_secs(30);
    let mut shared = vec![None; nodes.len()];
    while shared.iter().any(Option::is_none) {
        assert!(Instant::now() < end, "only {shared:?}");
        for (node, shared) in nodes.iter_mut().zip(&mut shared) {
            node.gang.poll_peers();
            *shared = shared.take().or_else(|| node.gang.take().pop());
        }
        tokio::task::yield_now().await;
    }
    let all = GangEvent::Shared { round: 0, parts };
    assert!(shared.into_iter().all(|shared| shared.as_ref() == Some(&all)));
    // The assignment is over: its link is, too.
    for node in &nodes {
        std::fs::remove_dir_all(node.paths.shim(ID)).unwrap();
    }
    stop.cancel();
}

/// A node that gives out a content of which a part is there.
async fn giver(
    authority: &Authority,
    stop: &CancellationToken,
) -> (TreeSource, std::fs::File, watch::Sender<Progress>) {
    let own = identity(authority, Principal::Node(NodeId(10)));
    let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into(), &own).await.unwrap();
    let (address, port) = ("127.0.0.1".into(), listener.port().into());
    let (paths, file) = (Paths::new(Path::new("/nowhere")), tempfile::tempfile().unwrap());
    let (trees, progress) = (Arc::new(Trees::new(&paths)), watch::Sender::default());
    let shown =
        Readable { file: Arc::new(file.try_clone().unwrap()), progress: progress.subscribe() };
    trees.show([7; 32], shown);
    let certificate = ("/nowhere".into(), watch::Sender::new(0).subscribe());
    tokio::spawn(listener.run(
        paths.clone(),
        trees,
        images(&paths),
        arbiter(&paths),
        certificate,
        stop.clone(),
    ));
    let name = vec![7; 32].into();
    (TreeSource { node_id: 10, address, port, name }, file, progress)
}

#[tokio::test]
async fn a_content_is_read_from_another_node_while_it_still_comes_in() {
    let (authority, stop) = (authority(), CancellationToken::new());
    let (source, file, progress) = giver(&authority, &stop).await;
    let bytes: Vec<u8> = (0..700_000u32).map(|at| (at % 251) as u8).collect();
    let size = bytes.len() as u64;
    let comes = |held: usize| {
        file.write_all_at(&bytes[..held], 0).unwrap();
        progress.send_replace(Progress { held: held as u64, size });
    };
    let tls = ClientTls::new(&identity(&authority, Principal::Node(NodeId(11)))).unwrap();
    let mut pieces = fetch(&tls, &source, 5).await.unwrap();
    comes(300_000);
    let mut found = Vec::new();
    while found.len() < 299_995 {
        found.extend_from_slice(&pieces.message().await.unwrap().unwrap().data);
    }
    assert!(pieces.message().await.unwrap().unwrap().data.is_empty(), "there is nothing new");
    comes(bytes.len());
    while let Some(piece) = pieces.message().await.unwrap() {
        assert_eq!((piece.size_bytes, piece.data.is_empty()), (size, false));
        found.extend_from_slice(&piece.data);
    }
    assert!(found == bytes[5..]);

    let mut pieces = fetch(&tls, &source, size - 1).await.unwrap();
    assert_eq!(pieces.message().await.unwrap().unwrap().data, bytes[bytes.len() - 1..]);
    progress.send_replace(Progress { held: 1, size });
    let mut pieces = fetch(&tls, &source, 1).await.unwrap();
    drop(progress);
    assert_eq!(pieces.message().await.unwrap_err().code(), tonic::Code::Aborted);
    stop.cancel();
}

#[tokio::test]
async fn contents_are_for_nodes_that_can_name_them_and_for_a_few_at_a_time() {
    let (authority, stop) = (authority(), CancellationToken::new());
    let (source, _file, _progress) = giver(&authority, &stop).await;
    let tls = |principal| ClientTls::new(&identity(&authority, principal)).unwrap();
    for stranger in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        let refused = fetch(&tls(stranger), &source, 0).await.unwrap_err().to_string();
        assert!(refused.contains("a node certificate is required"), "{refused}");
    }
    let node = tls(Principal::Node(NodeId(11)));
    let other = TreeSource { name: vec![8; 32].into(), ..source.clone() };
    let refused = fetch(&node, &other, 0).await.unwrap_err().to_string();
    assert!(refused.contains("the content is not on this node"), "{refused}");
    let mut readers = Vec::new();
    for _ in 0..PEER_READERS_MAX {
        readers.push(fetch(&node, &source, 0).await.unwrap());
    }
    let refused = fetch(&node, &source, 0).await.unwrap_err().to_string();
    assert!(refused.contains("too many nodes are already downloading"), "{refused}");
    stop.cancel();
}

fn images(paths: &Paths) -> Arc<Images> {
    Images::new(paths, "yard".into(), images::Settings::default(), Support::none())
}

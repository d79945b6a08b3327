//! Tests several agents on loopback, with certificates of one cluster.

use super::admission::{Refused, admit};
use super::link::Parent;
use super::{Arbiter, Links, Listener, fetch};
use crate::cluster::roster::Roster;
use crate::code_cache::CodeCache;
use crate::limits::PEER_READERS_MAX;
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_base::download::{Progress, SharedDownload};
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

const CERTIFICATE_LIFETIME_MS: u64 = 3_600_000;
/// The secret name of the code bundle that `start_content_server` serves.
const CONTENT_NAME: [u8; 32] = [7; 32];
const ID: AssignmentId = AssignmentId { allocation: AllocationId(7), group: 0 };

fn identity(authority: &Authority, principal: Principal) -> Identity {
    let key = KeyRequest::new().unwrap();
    let issued_certificate =
        authority.issue(key.der(), principal, &[], wall_ms(), CERTIFICATE_LIFETIME_MS).unwrap();
    key.complete(&issued_certificate.certificate, authority.trust().clone()).unwrap()
}

fn arbiter(paths: &Paths) -> Arbiter {
    let lease = watch::Sender::new(not_held(LeaseId(1))).subscribe();
    Arbiter::load(NodeFiles::new(&paths.shims()), lease).unwrap()
}

fn authority() -> Authority {
    Authority::create(ClusterId::from_u128(7), wall_ms()).unwrap()
}

/// The assignment at `node_rank` in a gang with one node for each of the agents' `ports`. The nodes
/// have the ids 10, 11 and so on.
fn gang(node_rank: u32, ports: &[u16]) -> Assignment {
    let gang_node = |(node_index, port): (u32, &u16)| GangNode {
        group: 0,
        name: format!("n{node_index}"),
        address: "127.0.0.1".into(),
        ranks: 1,
        node: Some(NodeId(10 + node_index)),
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
        nodes: (0..).zip(ports).map(gang_node).collect(),
        gpus: Vec::new(),
        amounts: Amounts::ZERO,
        params: Vec::new(),
        inherited: Vec::new(),
        code_dir: None,
        submit_dir: None,
        last_cause: None,
        display_indexes: Vec::new(),
        time_limit_ms: None,
        gpu_parts: 0,
        level: FeatureLevel(0),
        launch: None,
        egress: None,
    }
}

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
        gpu_nodes: GpuDeviceFiles::default(),
        lacks_hole_punching: false,
        volume_programs: Vec::new(),
        packages: Default::default(),
        cache_bytes: None,
    };
    let task_index = 0;
    let chain = Chain::one(task_index, AttemptNumber(1));
    Orders { id: ID, chain, isolation: Isolation::Fenced, lease_extra_ms: 0, assignment, settings }
}

#[test]
fn only_children_in_the_same_gang_are_admitted() {
    let authority = authority();
    let peer = |principal| identity(&authority, principal).peer().clone();
    let node = |node_id| peer(Principal::Node(NodeId(node_id)));
    let now_wall_ms = wall_ms();
    let ports = [7101; 40];
    // The first of 40 nodes, which have the ids 10 to 49.
    let assignment = gang(0, &ports);
    assert_eq!(admit(&node(11), now_wall_ms, 1, &assignment), Ok(()));
    let wrong_node =
        |caller: &Peer, node_rank| Err(Refused::WrongNode { caller: caller.principal, node_rank });
    for (caller, node_rank) in [(node(99), 1), (node(12), 1), (node(10), 1), (node(11), 40)] {
        assert_eq!(
            admit(&caller, now_wall_ms, node_rank, &assignment),
            wrong_node(&caller, node_rank)
        );
    }
    // Node rank 33 is a child of node rank 1.
    assert_eq!(
        admit(&node(43), now_wall_ms, 33, &assignment),
        Err(Refused::NotAChild { node_rank: 33, own: 0 })
    );
    for non_node in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        assert_eq!(
            admit(&peer(non_node), now_wall_ms, 1, &assignment),
            Err(Refused::NotANode(non_node))
        );
    }
    assert_eq!(
        admit(&node(11), wall_ms() + CERTIFICATE_LIFETIME_MS, 1, &assignment),
        Err(Refused::Expired)
    );
}

#[test]
fn a_node_is_linked_to_its_parent_if_the_gang_needs_it() {
    let assignment = gang(1, &[7101, 7102]);
    let parent = Parent::of(ID.allocation, &assignment).unwrap();
    assert_eq!(parent.call, LinkCall { id: ID, node: NodeId(10), node_rank: 1 });
    assert_eq!(parent.address, "127.0.0.1:7101");
    assert_eq!(Parent::of(ID.allocation, &gang(0, &[1, 1])), None, "the first node has no parent");
    assert_eq!(Parent::of(ID.allocation, &gang(1, &[0, 1])), None, "the parent does not listen");
}

/// One node: its agent, and the shim's side of the gang.
struct Node {
    _directory: tempfile::TempDir,
    paths: Paths,
    gang: Gang,
    assigned: mpsc::Sender<AssignmentId>,
    _replaced: watch::Sender<u64>,
}

/// Starts agents that listen, and their shims.
async fn start_nodes(authority: &Authority, count: u32, stop: &CancellationToken) -> Vec<Node> {
    let mut listeners = Vec::new();
    let mut nodes = Vec::new();
    for node_rank in 0..count {
        let node_identity = identity(authority, Principal::Node(NodeId(10 + node_rank)));
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        listeners.push((Listener::bind(address, &node_identity).await.unwrap(), node_identity));
    }
    let ports: Vec<u16> = listeners.iter().map(|(listener, _)| listener.port()).collect();
    for (node_rank, (listener, node_identity)) in (0..).zip(listeners) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let shim_dir = paths.shim(ID);
        std::fs::create_dir_all(&shim_dir).unwrap();
        let input = orders(gang(node_rank, &ports), &paths);
        std::fs::write(shim_dir.join(DETAIL), input.to_bytes()).unwrap();
        let gang_socket = UnixListener::bind(shim_dir.join(GANG)).unwrap();
        gang_socket.set_nonblocking(true).unwrap();
        let (new_assignments_tx, new_assignments_rx) = mpsc::channel(1);
        let certificate_changes_tx = watch::Sender::new(0);
        let certificate_source =
            (directory.path().to_path_buf(), certificate_changes_tx.subscribe());
        let code_cache = Arc::new(CodeCache::new(&paths));
        tokio::spawn(listener.run(
            paths.clone(),
            code_cache,
            images(&paths),
            arbiter(&paths),
            certificate_source,
            stop.clone(),
        ));
        let node_name = format!("n{node_rank}");
        let tls = ClientTls::new(&node_identity).unwrap();
        let (_, coordinators) = watch::channel(Roster::default());
        let links = Links { node: node_name, paths: paths.clone(), tls, coordinators };
        tokio::spawn(links.run(new_assignments_rx, stop.clone()));
        let gang = Gang::new((node_rank, count), Some(gang_socket), None);
        nodes.push(Node {
            _directory: directory,
            paths,
            gang,
            assigned: new_assignments_tx,
            _replaced: certificate_changes_tx,
        });
    }
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn shims_exchange_bytes_through_their_agents() {
    let authority = authority();
    let stop = CancellationToken::new();
    let mut nodes = start_nodes(&authority, 3, &stop).await;
    let parts: Vec<Vec<u8>> = (0..3u8).map(|node_rank| vec![node_rank; 100_000]).collect();
    let round = 0;
    for (node, part) in nodes.iter_mut().zip(&parts) {
        node.gang.share(round, part.clone());
        // The startup scan finds the assignment too, but only one link is opened.
        node.assigned.send(ID).await.unwrap();
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut events = vec![None; nodes.len()];
    while events.iter().any(Option::is_none) {
        assert!(Instant::now() < deadline, "some nodes have no event yet: {events:?}");
        for (node, event) in nodes.iter_mut().zip(&mut events) {
            node.gang.poll_peers();
            *event = event.take().or_else(|| node.gang.take_events().pop());
        }
        tokio::task::yield_now().await;
    }
    let expected = GangEvent::Shared { round, parts };
    assert!(events.into_iter().all(|event| event.as_ref() == Some(&expected)));
    // Removing the shim's directory finishes the assignment, and closes its link.
    for node in &nodes {
        std::fs::remove_dir_all(node.paths.shim(ID)).unwrap();
    }
    stop.cancel();
}

/// Starts a node that serves one code bundle while it downloads it. The test fakes the download
/// through the returned file and progress channel.
async fn start_content_server(
    authority: &Authority,
    stop: &CancellationToken,
) -> (TreeSource, std::fs::File, watch::Sender<Progress>) {
    let node_identity = identity(authority, Principal::Node(NodeId(10)));
    let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into(), &node_identity).await.unwrap();
    let address = "127.0.0.1".into();
    let port = listener.port().into();
    let paths = Paths::new(Path::new("/nowhere"));
    let file = tempfile::tempfile().unwrap();
    let code_cache = Arc::new(CodeCache::new(&paths));
    let progress_tx = watch::Sender::default();
    let download = SharedDownload {
        file: Arc::new(file.try_clone().unwrap()),
        progress: progress_tx.subscribe(),
    };
    code_cache.share_partial(CONTENT_NAME, download);
    let certificate_source = ("/nowhere".into(), watch::Sender::new(0).subscribe());
    tokio::spawn(listener.run(
        paths.clone(),
        code_cache,
        images(&paths),
        arbiter(&paths),
        certificate_source,
        stop.clone(),
    ));
    let name = CONTENT_NAME.to_vec().into();
    (TreeSource { node_id: 10, address, port, name }, file, progress_tx)
}

#[tokio::test]
async fn content_is_served_while_it_is_still_downloading() {
    let authority = authority();
    let stop = CancellationToken::new();
    let (source, file, progress_tx) = start_content_server(&authority, &stop).await;
    let content: Vec<u8> = (0..700_000u32).map(|index| (index % 251) as u8).collect();
    let total_bytes = content.len() as u64;
    let download_up_to = |downloaded_bytes: usize| {
        file.write_all_at(&content[..downloaded_bytes], 0).unwrap();
        progress_tx
            .send_replace(Progress { downloaded: downloaded_bytes as u64, size: total_bytes });
    };
    let tls = ClientTls::new(&identity(&authority, Principal::Node(NodeId(11)))).unwrap();
    let offset = 5;
    let mut pieces = fetch(&tls, &source, offset as u64).await.unwrap();
    download_up_to(300_000);
    let mut received = Vec::new();
    while received.len() < 300_000 - offset {
        received.extend_from_slice(&pieces.message().await.unwrap().unwrap().data);
    }
    assert!(pieces.message().await.unwrap().unwrap().data.is_empty(), "expected a keepalive");
    download_up_to(content.len());
    while let Some(piece) = pieces.message().await.unwrap() {
        assert_eq!((piece.size_bytes, piece.data.is_empty()), (total_bytes, false));
        received.extend_from_slice(&piece.data);
    }
    assert!(received == content[offset..]);

    let mut pieces = fetch(&tls, &source, total_bytes - 1).await.unwrap();
    assert_eq!(pieces.message().await.unwrap().unwrap().data, content[content.len() - 1..]);
    // If the node aborts its own download, its readers get an error.
    progress_tx.send_replace(Progress { downloaded: 1, size: total_bytes });
    let mut pieces = fetch(&tls, &source, 1).await.unwrap();
    drop(progress_tx);
    assert_eq!(pieces.message().await.unwrap_err().code(), tonic::Code::Aborted);
    stop.cancel();
}

#[tokio::test]
async fn content_is_served_only_to_a_few_nodes_that_know_its_name() {
    let authority = authority();
    let stop = CancellationToken::new();
    let (source, _file, _progress) = start_content_server(&authority, &stop).await;
    let tls_as = |principal| ClientTls::new(&identity(&authority, principal)).unwrap();
    for non_node in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        let error = fetch(&tls_as(non_node), &source, 0).await.unwrap_err().to_string();
        assert!(error.contains("a node certificate is required"), "{error}");
    }
    let node_tls = tls_as(Principal::Node(NodeId(11)));
    let unknown_content = TreeSource { name: vec![8; 32].into(), ..source.clone() };
    let error = fetch(&node_tls, &unknown_content, 0).await.unwrap_err().to_string();
    assert!(error.contains("the content is not on this node"), "{error}");
    let mut readers = Vec::new();
    for _ in 0..PEER_READERS_MAX {
        readers.push(fetch(&node_tls, &source, 0).await.unwrap());
    }
    let error = fetch(&node_tls, &source, 0).await.unwrap_err().to_string();
    assert!(error.contains("too many nodes are already downloading"), "{error}");
    stop.cancel();
}

fn images(paths: &Paths) -> Arc<Images> {
    Images::new(paths, "yard".into(), images::Settings::default(), CgroupSupport::none())
}

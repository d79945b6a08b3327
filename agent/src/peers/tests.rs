//! Tests several agents on loopback, with certificates of one cluster.

use super::admission::{PeerAuthError, authorize_link};
use super::link::ParentNode;
use super::{Arbiter, GangLinks, PeerConnection, PeerListener};
use crate::cluster::roster::Roster;
use crate::trees::NodeTrees;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use yard_agent_base::cache::{CacheManager, trees};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_base::lease_file::ungranted_lease;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::{GANG_SOCKET, SHIM_INPUT_FILE};
use yard_agent_images as images;
use yard_agent_images::ImageManager;
use yard_agent_shim::launch::{AssignmentDetails, GangNode, NodeSettings, ShimInput};
use yard_agent_shim::shim::gang::{GangEvent, GangNetwork};
use yard_agent_sys::wall_ms;
use yard_common::Amounts;
use yard_common::id::{
    AllocationId, AttemptNumber, BootId, ClusterId, FeatureLevel, JobId, LeaseId, MemberId, NodeId,
    PrincipalId,
};
use yard_common::spec::JobSpec;
use yard_convert::GangLinkEnds;
use yard_core::agent::{AssignmentId, Chain, Isolation};
use yard_core::launch;
use yard_proto::internal::{ContentSource, FetchSegmentRequest};
use yard_runtime::archive::Manifest;
use yard_runtime::digest::hex;
use yard_runtime::identity::{Authority, CertificateInfo, Identity, KeyWithCsr, Principal};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::ClientTls;

const CERTIFICATE_LIFETIME_MS: u64 = 3_600_000;
const ASSIGNMENT_ID: AssignmentId = AssignmentId { allocation: AllocationId(7), group_index: 0 };

fn issue_identity(authority: &Authority, principal: Principal) -> Identity {
    let key = KeyWithCsr::new().unwrap();
    let issued_certificate =
        authority.issue(key.der(), principal, &[], wall_ms(), CERTIFICATE_LIFETIME_MS).unwrap();
    key.into_identity(&issued_certificate.certificate, authority.trust().clone()).unwrap()
}

fn unconfigured_arbiter(paths: &Paths) -> Arbiter {
    let lease = watch::Sender::new(ungranted_lease(LeaseId(1))).subscribe();
    Arbiter::load(NodeFiles::new(&paths.shim_dirs_root()), lease).unwrap()
}

fn create_authority() -> Authority {
    Authority::create(ClusterId::from_u128(7), wall_ms()).unwrap()
}

/// The assignment at `node_rank` in a gang with one node for each of the agents' `ports`. The nodes
/// have the ids 10, 11 and so on.
fn gang_assignment(node_rank: u32, ports: &[u16]) -> AssignmentDetails {
    let gang_node = |(node_index, port): (u32, &u16)| GangNode {
        group_index: 0,
        name: format!("n{node_index}"),
        address: "127.0.0.1".into(),
        rank_count: 1,
        node_id: Some(NodeId(10 + node_index)),
        agent_port: *port,
        agent_address: String::new(),
    };
    let spec = JobSpec::from_yaml("nodes: 2\nlaunch: mpi\ncommand: a").unwrap();
    let launch_node = |_| launch::GangNode { group_index: 0, address: "127.0.0.1", rank_count: 1 };
    let launch_nodes: Vec<_> = ports.iter().map(launch_node).collect();
    let gang = launch::Gang::new(&launch_nodes, node_rank as usize, Amounts::ZERO);
    AssignmentDetails {
        job: JobId(8),
        job_name: "j".into(),
        workspace: "default".into(),
        experiment: None,
        owner: "ann".into(),
        login: None,
        job_file_json: spec.to_json(),
        task_count: 1,
        group_index: 0,
        group_name: "main".into(),
        node_rank,
        nodes: (0..).zip(ports).map(gang_node).collect(),
        gpus: Vec::new(),
        amounts: Amounts::ZERO,
        params: Vec::new(),
        legacy_inherited_variables: Vec::new(),
        submit_dir: None,
        last_exit_cause: None,
        array_indexes: Vec::new(),
        time_limit_ms: None,
        gpu_parts: 0,
        feature_level: FeatureLevel(0),
        launch: Some(launch::compile(&spec, &gang, &launch::DataSources::NONE).unwrap()),
        egress_policy_and_gang_addresses: None,
    }
}

fn shim_input(assignment: AssignmentDetails, paths: &Paths) -> ShimInput {
    let settings = NodeSettings {
        node_name: "n".into(),
        data_directory: paths.root().display().to_string(),
        boot_id: BootId::from_u128(1),
        job_search_path: String::new(),
        yard_executable: String::new(),
        gang_dir: None,
        cgroup_v2_root: None,
        cgroup_v2_controllers: Vec::new(),
        cgroup_v1_roots: Vec::new(),
        runs_jobs_as_agent: false,
        has_device_bpf: false,
        isolates_loopback: false,
        enforces_cpu_limits: false,
        root_logins: Vec::new(),
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_device_files: GpuDeviceFiles::default(),
        lacks_hole_punching: false,
        volume_programs: Vec::new(),
        packages: Default::default(),
        cache_bytes: None,
    };
    let task_index = 0;
    let chain = Chain::of_one_task(task_index, AttemptNumber(1));
    ShimInput {
        id: ASSIGNMENT_ID,
        chain,
        isolation: Isolation::Fenced,
        lease_excess_ms: 0,
        assignment,
        settings,
    }
}

/// The nodes of a gang form a tree, and each node connects to its parent.
#[test]
fn only_children_in_the_same_gang_are_admitted() {
    let authority = create_authority();
    let peer = |principal| issue_identity(&authority, principal).certificate_info().clone();
    let node = |node_id| peer(Principal::Node(NodeId(node_id)));
    let now_wall_ms = wall_ms();
    let ports = [7101; 40];
    // The first of 40 nodes, which have the ids 10 to 49.
    let assignment = gang_assignment(0, &ports);
    assert_eq!(authorize_link(&node(11), now_wall_ms, 1, &assignment), Ok(()));
    let wrong_node = |caller: &CertificateInfo, node_rank| {
        Err(PeerAuthError::WrongNode { caller: caller.principal, node_rank })
    };
    // A node outside the gang, two nodes that claim another's node rank, and a node rank out of
    // range.
    for (caller, node_rank) in [(node(99), 1), (node(12), 1), (node(10), 1), (node(11), 40)] {
        assert_eq!(
            authorize_link(&caller, now_wall_ms, node_rank, &assignment),
            wrong_node(&caller, node_rank)
        );
    }
    // Node rank 33 is a child of node rank 1.
    assert_eq!(
        authorize_link(&node(43), now_wall_ms, 33, &assignment),
        Err(PeerAuthError::NotAChild { node_rank: 33, own_node_rank: 0 })
    );
    for non_node in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        assert_eq!(
            authorize_link(&peer(non_node), now_wall_ms, 1, &assignment),
            Err(PeerAuthError::NotANode(non_node))
        );
    }
    assert_eq!(
        authorize_link(&node(11), wall_ms() + CERTIFICATE_LIFETIME_MS, 1, &assignment),
        Err(PeerAuthError::Expired)
    );
}

#[test]
fn a_node_is_linked_to_its_parent_if_it_has_one_that_listens() {
    let assignment = gang_assignment(1, &[7101, 7102]);
    let parent = ParentNode::for_assignment(ASSIGNMENT_ID.allocation, &assignment).unwrap();
    assert_eq!(
        parent.link_ends,
        GangLinkEnds {
            target_assignment: ASSIGNMENT_ID,
            target_node: NodeId(10),
            caller_node_rank: 1
        }
    );
    assert_eq!(parent.address, "127.0.0.1:7101");
    assert_eq!(
        ParentNode::for_assignment(ASSIGNMENT_ID.allocation, &gang_assignment(0, &[1, 1])),
        None,
        "the first node has no parent"
    );
    assert_eq!(
        ParentNode::for_assignment(ASSIGNMENT_ID.allocation, &gang_assignment(1, &[0, 1])),
        None,
        "the parent does not listen"
    );
}

/// One node: its agent, and the part of its shim that exchanges messages with the gang.
struct TestNode {
    _directory: tempfile::TempDir,
    paths: Paths,
    gang: GangNetwork,
    new_assignments_tx: mpsc::Sender<AssignmentId>,
    _certificate_generation_tx: watch::Sender<u64>,
}

/// Starts `node_count` nodes, whose agents listen for each other.
async fn start_nodes(
    authority: &Authority,
    node_count: u32,
    stop: &CancellationToken,
) -> Vec<TestNode> {
    let mut listeners = Vec::new();
    let mut nodes = Vec::new();
    for node_rank in 0..node_count {
        let node_identity = issue_identity(authority, Principal::Node(NodeId(10 + node_rank)));
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        listeners.push((PeerListener::bind(address, &node_identity).await.unwrap(), node_identity));
    }
    let ports: Vec<u16> = listeners.iter().map(|(listener, _)| listener.port()).collect();
    for (node_rank, (listener, node_identity)) in (0..).zip(listeners) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let shim_dir = paths.shim_dir(ASSIGNMENT_ID);
        std::fs::create_dir_all(&shim_dir).unwrap();
        let input = shim_input(gang_assignment(node_rank, &ports), &paths);
        std::fs::write(shim_dir.join(SHIM_INPUT_FILE), input.to_bytes()).unwrap();
        let gang_socket = UnixListener::bind(shim_dir.join(GANG_SOCKET)).unwrap();
        gang_socket.set_nonblocking(true).unwrap();
        let (new_assignments_tx, new_assignments_rx) = mpsc::channel(1);
        let certificate_generation_tx = watch::Sender::new(0);
        let certificate_source =
            (directory.path().to_path_buf(), certificate_generation_tx.subscribe());
        tokio::spawn(listener.run(
            paths.clone(),
            served_content(&paths),
            unconfigured_arbiter(&paths),
            certificate_source,
            stop.clone(),
        ));
        let node_name = format!("n{node_rank}");
        let tls = ClientTls::new(&node_identity).unwrap();
        let (_, roster_rx) = watch::channel(Roster::default());
        let links = GangLinks { node_name, paths: paths.clone(), tls, roster_rx };
        tokio::spawn(links.run(new_assignments_rx, stop.clone()));
        let gang = GangNetwork::new((node_rank, node_count), Some(gang_socket), None);
        nodes.push(TestNode {
            _directory: directory,
            paths,
            gang,
            new_assignments_tx,
            _certificate_generation_tx: certificate_generation_tx,
        });
    }
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn shims_exchange_bytes_through_their_agents() {
    let authority = create_authority();
    let stop = CancellationToken::new();
    let mut nodes = start_nodes(&authority, 3, &stop).await;
    let messages: Vec<Vec<u8>> = (0..3u8).map(|node_rank| vec![node_rank; 100_000]).collect();
    let round = 0;
    for (node, message) in nodes.iter_mut().zip(&messages) {
        node.gang.contribute(round, message.clone());
        // `GangLinks` also finds the assignment when it starts, but opens only one link for it.
        node.new_assignments_tx.send(ASSIGNMENT_ID).await.unwrap();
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
    let expected = GangEvent::RoundComplete { round, parts: messages };
    assert!(events.into_iter().all(|event| event.as_ref() == Some(&expected)));
    // Removing the shim's directory finishes the assignment, and closes its link.
    for node in &nodes {
        std::fs::remove_dir_all(node.paths.shim_dir(ASSIGNMENT_ID)).unwrap();
    }
    stop.cancel();
}

#[tokio::test]
async fn a_cached_segment_is_served_only_to_nodes_with_the_serving_name_of_its_tree() {
    let (authority, stop) = (create_authority(), CancellationToken::new());
    let identity = issue_identity(&authority, Principal::Node(NodeId(10)));
    let listener = PeerListener::bind((Ipv4Addr::LOCALHOST, 0).into(), &identity).await.unwrap();
    let (address, port) = ("127.0.0.1".into(), listener.port().into());
    let source = ContentSource { node_id: 10, address, port, ..ContentSource::default() };
    let directory = tempfile::tempdir().unwrap();
    let paths = Paths::new(directory.path());
    let (tree, other_tree, id) = ([1; 32], [2; 32], [3; 32]);
    let name = hex(&Manifest::hash_of(&[&b"user 1"[..], &id].concat()));
    std::fs::write(trees::open_entry(&paths, &tree).unwrap().join(name), "segment").unwrap();
    let mut content = served_content(&paths);
    let node_trees = NodeTrees::new(&paths, Arc::new(CacheManager::new(&paths, None)));
    let served_trees = Arc::clone(&node_trees);
    content.segments = Box::new(move |request, permit| served_trees.serve(request, permit));
    let certificate_source = ("/nowhere".into(), watch::Sender::new(0).subscribe());
    let arbiter = unconfigured_arbiter(&paths);
    tokio::spawn(listener.run(paths, content, arbiter, certificate_source, stop.clone()));

    let fetch = async |caller, scope: &str, tree: [u8; 32], (name_scope, name_tree)| {
        let request = FetchSegmentRequest {
            manifest_hash: tree.to_vec().into(),
            scope: scope.into(),
            serving_name: node_trees.serving_name(name_scope, &name_tree).to_vec().into(),
            segment_id: id.to_vec().into(),
            segment_start: 0,
            skipped_bytes: 3,
        };
        let tls = ClientTls::new(&issue_identity(&authority, caller)).unwrap();
        let connection = PeerConnection::new(&tls, &source).unwrap();
        Some(connection.fetch_segment(request).await.ok()?.message().await.ok()??.data)
    };
    let node = Principal::Node(NodeId(11));
    assert_eq!(fetch(node, "user 1", tree, ("user 1", tree)).await.unwrap(), "ment");
    for non_node in [Principal::User(PrincipalId(11)), Principal::Member(MemberId(11))] {
        assert_eq!(fetch(non_node, "user 1", tree, ("user 1", tree)).await, None);
    }
    for name in [("user 2", tree), ("user 1", other_tree)] {
        assert_eq!(fetch(node, "user 1", tree, name).await, None);
        assert_eq!(fetch(node, name.0, name.1, name).await, None);
    }
    stop.cancel();
}

fn image_manager(paths: &Paths) -> Arc<ImageManager> {
    ImageManager::new(paths, "yard".into(), images::ImageSettings::default(), CgroupSupport::none())
}

fn served_content(paths: &Paths) -> super::ServedContent {
    let checkpoints = crate::checkpoints::NodeCheckpoints::new(paths).store.clone();
    let segments = Box::new(|_, _| Err(tonic::Status::not_found("no segment")));
    super::ServedContent { images: image_manager(paths), checkpoints, segments }
}

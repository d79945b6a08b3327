//! Gangs of several nodes, all on this machine.
//!
//! Unless a test names another allocation, its gang is allocation 1, as in `assignment_id(1)`.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, TestNode, assignment_id, desired_entry, details_from_yaml,
    eventually, is_alive, parse_variables, single_task_chain,
};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_agent::driver::DriverOptions;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_shim::launch::{AssignmentDetails, GangNode};
use yard_common::ExitCause;
use yard_common::cause::{Fault, PrepareStep};
use yard_core::agent::DesiredPhase;

/// Starts nodes whose shims communicate through a shared directory. Returns that directory and the
/// nodes.
pub(crate) async fn start_nodes(count: u32) -> (tempfile::TempDir, Vec<TestNode>) {
    start_nodes_with(count, |_, _| ()).await
}

/// Starts nodes on which `mpirun`, not the shim, starts the ranks. To start them itself, the shim
/// needs the PMIx library next to `mpirun`. It finds none here, because the `mpirun` on the nodes'
/// `PATH` is a wrapper script in the shared directory.
async fn start_nodes_with_mpirun(count: u32) -> (tempfile::TempDir, Vec<TestNode>) {
    require_mpi();
    start_nodes_with(count, |shared_dir, options| {
        let program = shared_dir.join("bin/mpirun");
        if !program.exists() {
            std::fs::create_dir_all(shared_dir.join("bin")).unwrap();
            std::fs::write(&program, "#!/bin/sh\nexec /usr/bin/mpirun \"$@\"\n").unwrap();
            std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        }
        options.job_search_path =
            format!("{}/bin:{}", shared_dir.display(), DriverOptions::DEFAULT_JOB_SEARCH_PATH);
    })
    .await
}

/// Like [`start_nodes`], but `configure` adjusts the options of each node. Its first argument is
/// the shared directory.
async fn start_nodes_with(
    count: u32,
    configure: impl Fn(&Path, &mut DriverOptions),
) -> (tempfile::TempDir, Vec<TestNode>) {
    let shared_dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for node_rank in 0..count {
        let gang_dir = shared_dir.path().join("gang");
        let data_dir = DataDirectory::new();
        nodes.push(
            TestNode::start_with(data_dir, &format!("yard-node-{node_rank}"), |options| {
                options.gang_dir = Some(gang_dir);
                configure(shared_dir.path(), options);
            })
            .await,
        );
    }
    (shared_dir, nodes)
}

/// The details of the assignment of one node of a gang.
fn gang_details(
    yaml: &str,
    node_rank: u32,
    node_count: u32,
    ranks_per_node: u32,
) -> AssignmentDetails {
    let gang_node = |index: u32| GangNode {
        group_index: 0,
        name: format!("yard-node-{index}"),
        address: "127.0.0.1".into(),
        rank_count: ranks_per_node,
        node_id: None,
        agent_port: 0,
        agent_address: String::new(),
    };
    AssignmentDetails {
        node_rank,
        nodes: (0..node_count).map(gang_node).collect(),
        ..details_from_yaml(yaml)
    }
}

/// The details of the first node's assignment, in a gang of two nodes with one rank on each.
fn first_node_details(yaml: &str) -> AssignmentDetails {
    let node_rank = 0;
    let node_count = 2;
    let ranks_per_node = 1;
    gang_details(yaml, node_rank, node_count, ranks_per_node)
}

/// Prepares a gang on all nodes, and starts it once all are ready.
pub(crate) async fn start_gang(nodes: &mut [TestNode], yaml: &str, ranks_per_node: u32) {
    let node_count = nodes.len() as u32;
    for (node_rank, node) in (0..).zip(nodes.iter_mut()) {
        let details = gang_details(yaml, node_rank, node_count, ranks_per_node);
        node.send_desired_set(
            vec![desired_entry(1, single_task_chain(), DesiredPhase::Prepare)],
            vec![(assignment_id(1), details)],
        )
        .await;
    }
    for node in nodes.iter_mut() {
        node.wait_until(|reports| reports.is_ready(assignment_id(1))).await;
    }
    for node in nodes.iter_mut() {
        node.send_desired_set(
            vec![desired_entry(1, single_task_chain(), DesiredPhase::Start)],
            Vec::new(),
        )
        .await;
    }
}

#[tokio::test]
async fn torch_ranks_get_the_same_rendezvous_address() {
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let yaml = "nodes: 2\nranks_per_node: 2\nlaunch: torch\ncommand: env; cat $YARD_HOSTFILE";
    let ranks_per_node = 2;
    start_gang(&mut nodes, yaml, ranks_per_node).await;
    let mut ports = Vec::new();
    for (node_rank, node) in (0..).zip(&mut nodes) {
        node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
        for local_rank in 0..ranks_per_node {
            let rank = node_rank * ranks_per_node + local_rank;
            let stdout = node.read_log(FIRST_TASK, WriterId::Rank(rank), StreamKind::Stdout);
            assert!(stdout.ends_with("\nyard-node-0 slots=2\nyard-node-1 slots=2\n"), "{stdout}");
            let env = parse_variables(&stdout);
            let expected = [
                ("RANK", rank.to_string()),
                ("LOCAL_RANK", local_rank.to_string()),
                ("WORLD_SIZE", "4".into()),
                ("LOCAL_WORLD_SIZE", "2".into()),
                ("NODE_RANK", node_rank.to_string()),
                ("MASTER_ADDR", "127.0.0.1".into()),
                ("YARD_NUM_NODES", "2".into()),
                ("YARD_HOSTS", "127.0.0.1,127.0.0.1".into()),
            ];
            for (name, value) in expected {
                assert_eq!(env.get(name), Some(&value), "{name} of rank {rank}");
            }
            ports.push(env["MASTER_PORT"].clone());
        }
    }
    ports.dedup();
    assert_eq!(ports.len(), 1, "{ports:?}");
}

/// A rendezvous port is this number plus the allocation's id.
const RENDEZVOUS_PORT_BASE: u16 = 20_000;
/// An allocation whose rendezvous port, [`CONTESTED_PORT`], no other test uses.
const PORT_TEST_ALLOCATION: u64 = 7_777;
/// The rendezvous port of that allocation.
const CONTESTED_PORT: u16 = RENDEZVOUS_PORT_BASE + PORT_TEST_ALLOCATION as u16;

#[tokio::test]
async fn a_port_in_use_is_not_blamed_on_the_job() {
    let port_blocker = std::net::TcpListener::bind(("127.0.0.1", CONTESTED_PORT)).unwrap();
    let mut node = TestNode::start().await;
    // A single-node gang switches to another port.
    let yaml = "launch: torch\ncommand: echo $MASTER_PORT";
    assert_eq!(node.run_to_exit(PORT_TEST_ALLOCATION, yaml).await, ExitCause::Exited(0));
    let port: u16 =
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout).trim().parse().unwrap();
    assert!(port > CONTESTED_PORT, "{port}");
    // The nodes of a larger gang derive the port independently, so they cannot switch.
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let yaml = "nodes: 2\nlaunch: torch\ncommand: 'true'";
    let details = first_node_details(yaml);
    // `Run` combines `Prepare` and `Start`, so the test needs to send only one desired set.
    let entry = desired_entry(PORT_TEST_ALLOCATION, single_task_chain(), DesiredPhase::Run);
    nodes[0]
        .send_desired_set(vec![entry], vec![(assignment_id(PORT_TEST_ALLOCATION), details)])
        .await;
    nodes[0].wait_until(|reports| reports.is_reaped(assignment_id(PORT_TEST_ALLOCATION))).await;
    // An unavailable port counts as a failure of `Barrier`, the prepare step in which the nodes of
    // a gang wait for each other.
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    assert_eq!(nodes[0].report_log.exit_causes(assignment_id(PORT_TEST_ALLOCATION)), [cause]);
    assert_eq!(cause.fault(), Fault::Infra);
    let stderr = nodes[0].read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(stderr.starts_with("rendezvous port 27777 is in use"), "{stderr}");
    drop(port_blocker);
}

#[tokio::test]
async fn a_port_that_is_taken_after_the_start_is_not_blamed_on_the_job() {
    let mut node = TestNode::start().await;
    let directory = tempfile::tempdir().unwrap();
    // When its port is in use, a Python program fails with an exit code, and a C++ program aborts.
    for (allocation_offset, exit_command) in [(1, "exit 1"), (2, "kill -ABRT $$")] {
        // The job waits until this file exists.
        let gate_file = directory.path().join(allocation_offset.to_string());
        let yaml = format!(
            "launch: torch\ncommand: 'while [ ! -e {} ]; do sleep 0.1; done; {exit_command}'",
            gate_file.display()
        );
        let allocation = PORT_TEST_ALLOCATION + allocation_offset;
        node.start_job(allocation, &yaml).await;
        node.wait_until(|reports| reports.started_count(assignment_id(allocation)) == 1).await;
        let port = RENDEZVOUS_PORT_BASE + u16::try_from(allocation).unwrap();
        let port_blocker = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        std::fs::write(&gate_file, "").unwrap();
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
        assert_eq!(
            node.report_log.exit_causes(assignment_id(allocation)),
            [cause],
            "{exit_command}"
        );
        drop(port_blocker);
    }
    // If the port is free, the failing rank is to blame.
    assert_eq!(
        node.run_to_exit(PORT_TEST_ALLOCATION + 3, "launch: torch\ncommand: exit 1").await,
        ExitCause::Exited(1)
    );
}

#[tokio::test]
async fn a_custom_launcher_runs_on_the_first_node_and_the_others_wait_to_be_stopped() {
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let yaml = "nodes: 2\nlaunch: custom\ncommand: echo $YARD_NODE_RANK";
    let ranks_per_node = 1;
    start_gang(&mut nodes, yaml, ranks_per_node).await;
    nodes[0].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(nodes[0].read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "0\n");
    nodes[1].wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    assert_eq!(nodes[1].report_log.exit_causes(assignment_id(1)), []);
    let cause = ExitCause::Exited(0);
    let stop = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    nodes[1].send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    nodes[1].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(nodes[1].report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn a_custom_job_runs_mpirun_on_all_nodes_repeatedly() {
    require_mpi();
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let yaml = "nodes: 2\nlaunch: custom\ncommand: |\n  \
                for run in 1 2; do\n    \
                mpirun -np 2 sh -c \"echo $run on \\$YARD_NODE_NAME\"\n  done";
    let ranks_per_node = 1;
    start_gang(&mut nodes, yaml, ranks_per_node).await;
    nodes[0].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let stderr = nodes[0].read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    assert_eq!(
        nodes[0].report_log.exit_causes(assignment_id(1)),
        [ExitCause::Exited(0)],
        "{stderr}"
    );
    let stdout = nodes[0].read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    let expected = ["1 on yard-node-0", "1 on yard-node-1", "2 on yard-node-0", "2 on yard-node-1"];
    assert_eq!(lines, expected);
}

/// Fails with instructions if MPI is missing, since a skipped test would prove nothing.
fn require_mpi() {
    let has_mpirun = DriverOptions::DEFAULT_JOB_SEARCH_PATH
        .split(':')
        .any(|directory| Path::new(directory).join("mpirun").exists());
    assert!(
        has_mpirun,
        "no mpirun in {}; as root: apt-get install openmpi-bin",
        DriverOptions::DEFAULT_JOB_SEARCH_PATH
    );
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn mpi_reaches_the_other_nodes_through_their_shims() {
    let (_shared_dir, mut nodes) = start_nodes_with_mpirun(2).await;
    let yaml = "nodes: 2\nranks_per_node: 2\nlaunch: mpi\n\
                command: 'echo rank $YARD_RANK of $OMPI_COMM_WORLD_SIZE on $YARD_NODE_NAME'";
    let ranks_per_node = 2;
    start_gang(&mut nodes, yaml, ranks_per_node).await;
    for (node_rank, node) in (0..).zip(&mut nodes) {
        node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        let launcher_stderr = || node.read_log(FIRST_TASK, WriterId::Launcher, StreamKind::Stderr);
        assert_eq!(
            node.report_log.exit_causes(assignment_id(1)),
            [ExitCause::Exited(0)],
            "{}",
            launcher_stderr()
        );
        for local_rank in 0..ranks_per_node {
            let rank = node_rank * ranks_per_node + local_rank;
            let stdout = node.read_log(FIRST_TASK, WriterId::Rank(rank), StreamKind::Stdout);
            assert_eq!(stdout, format!("rank {rank} of 4 on yard-node-{node_rank}\n"));
        }
    }
}

/// Mimics an old MPICH, in which one rank enters the final PMI barrier alone, while the others wait
/// for that rank. The shim must release the rank from the barrier, although no other event wakes
/// the shim.
#[tokio::test]
async fn a_rank_is_released_from_a_barrier_even_if_its_shim_is_idle() {
    let (shared_dir, mut nodes) = start_nodes(2).await;
    // The sleep outlasts the timers that the shim sets at the start, so no timer wakes the shim
    // during the barrier.
    let yaml = format!(
        "nodes: 2\nranks_per_node: 2\nlaunch: mpi\nlaunch_options: {{mpi: mpich}}\ncommand: |\n  \
         if [ $YARD_RANK = 0 ]; then\n    \
         sleep 1; echo cmd=barrier_in >&$PMI_FD; head -n 1 <&$PMI_FD; touch {gate}\n  \
         fi\n  while [ ! -e {gate} ]; do sleep 0.1; done\n",
        gate = shared_dir.path().join("gate").display()
    );
    let ranks_per_node = 2;
    start_gang(&mut nodes, &yaml, ranks_per_node).await;
    for node in &mut nodes {
        node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
    }
    assert_eq!(
        nodes[0].read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout),
        "cmd=barrier_out rc=0\n"
    );
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn mpi_fails_as_a_user_fault_if_shims_cannot_reach_each_other() {
    // This node has no `gang_dir`, so its shim cannot find the other shims.
    let mut node = TestNode::start().await;
    let details = first_node_details("nodes: 2\nlaunch: mpi\ncommand: 'true'");
    node.send_desired_set(
        vec![desired_entry(1, single_task_chain(), DesiredPhase::Prepare)],
        vec![(assignment_id(1), details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    // A prepare step that fails through the job's fault is reported as `Setup`.
    let cause = ExitCause::PrepareFailed(PrepareStep::Setup);
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [cause]);
    // A retry would fail again. So this must not count as a node's fault, after which the task
    // would be retried many times.
    assert_eq!(cause.fault(), Fault::User);
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn a_failing_mpi_rank_is_blamed_with_its_own_exit_code() {
    let (shared_dir, mut nodes) = start_nodes_with_mpirun(2).await;
    // Rank 0 creates this file once it runs, and rank 1 then fails.
    let gate_file = shared_dir.path().join("gate");
    let yaml = format!(
        "nodes: 2\nranks_per_node: 1\nlaunch: mpi\n\
         command: 'echo $$; if [ $YARD_RANK = 0 ]; then touch {gate}; sleep 1000; fi; \
         while [ ! -e {gate} ]; do sleep 0.1; done; exit 7'",
        gate = gate_file.display()
    );
    let ranks_per_node = 1;
    start_gang(&mut nodes, &yaml, ranks_per_node).await;
    nodes[1].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let (cause, _, blamed_local_rank) = nodes[1].report_log.exits(assignment_id(1))[0];
    assert_eq!((cause, blamed_local_rank), (ExitCause::Exited(7), Some(0)));
    // Stop the other node, as the coordinator would.
    let stop = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    nodes[0].send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    nodes[0].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let pid = nodes[0]
        .read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout)
        .trim()
        .parse()
        .unwrap();
    eventually("rank 0 is gone", || !is_alive(pid));
}

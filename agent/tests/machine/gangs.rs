//! Gangs of several nodes, all on this machine.

use crate::machine::world::{Node, Root, assignment, eventually, id, one, variables, wanted};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_agent::driver::Options;
use yard_agent_base::logs::{Kind, Writer};
use yard_agent_shim::launch::{Assignment, GangNode};
use yard_common::ExitCause;
use yard_common::cause::{Fault, PrepareStep};
use yard_core::agent::DesiredPhase;

/// Nodes that share a place to meet.
pub(crate) async fn nodes(count: u32) -> (tempfile::TempDir, Vec<Node>) {
    nodes_with(count, |_, _| ()).await
}

/// Nodes where jobs find an `mpirun` that no PMIx library goes with, so that it starts their ranks.
async fn nodes_with_mpirun(count: u32) -> (tempfile::TempDir, Vec<Node>) {
    need_mpi();
    nodes_with(count, |meeting, options| {
        let program = meeting.join("bin/mpirun");
        if !program.exists() {
            std::fs::create_dir_all(meeting.join("bin")).unwrap();
            std::fs::write(&program, "#!/bin/sh\nexec /usr/bin/mpirun \"$@\"\n").unwrap();
            std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        }
        options.job_path = format!("{}/bin:{}", meeting.display(), Options::JOB_PATH);
    })
    .await
}

async fn nodes_with(
    count: u32,
    set: impl Fn(&Path, &mut Options),
) -> (tempfile::TempDir, Vec<Node>) {
    let meeting = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for number in 0..count {
        let gang = meeting.path().join("gang");
        let root = Root::new();
        nodes.push(
            Node::with(root, &format!("yard-node-{number}"), |options| {
                options.gang_dir = Some(gang);
                set(meeting.path(), options);
            })
            .await,
        );
    }
    (meeting, nodes)
}

/// The share of one node of a gang.
fn share(yaml: &str, rank: u32, nodes: u32, ranks: u32) -> Assignment {
    let node = |number: u32| GangNode {
        group: 0,
        name: format!("yard-node-{number}"),
        address: "127.0.0.1".into(),
        ranks,
        node: None,
        port: 0,
        agent_address: String::new(),
    };
    Assignment { node_rank: rank, nodes: (0..nodes).map(node).collect(), ..assignment(yaml) }
}

/// Prepares a gang on all nodes, and starts it once all are ready.
pub(crate) async fn start(nodes: &mut [Node], yaml: &str, ranks: u32) {
    let count = nodes.len() as u32;
    for (rank, node) in (0..).zip(nodes.iter_mut()) {
        let detail = share(yaml, rank, count, ranks);
        node.desire(vec![wanted(1, one(), DesiredPhase::Prepare)], vec![(id(1), detail)]).await;
    }
    for node in nodes.iter_mut() {
        node.until(|heard| heard.is_ready(id(1))).await;
    }
    for node in nodes.iter_mut() {
        node.desire(vec![wanted(1, one(), DesiredPhase::Start)], Vec::new()).await;
    }
}

#[tokio::test]
async fn ranks_of_torch_find_each_other() {
    let (_meeting, mut nodes) = nodes(2).await;
    let yaml = "nodes: 2\nranks_per_node: 2\nlaunch: torch\ncommand: env; cat $YARD_HOSTFILE";
    start(&mut nodes, yaml, 2).await;
    let mut ports = Vec::new();
    for (rank, node) in (0..).zip(&mut nodes) {
        node.until(|heard| heard.is_reaped(id(1))).await;
        assert_eq!(node.heard.causes(id(1)), [ExitCause::Exited(0)]);
        for local in 0..2 {
            let number = rank * 2 + local;
            let text = node.output(0, Writer::Rank(number), Kind::Out);
            assert!(text.ends_with("\nyard-node-0 slots=2\nyard-node-1 slots=2\n"), "{text}");
            let found = variables(&text);
            let expected = [
                ("RANK", number.to_string()),
                ("LOCAL_RANK", local.to_string()),
                ("WORLD_SIZE", "4".into()),
                ("LOCAL_WORLD_SIZE", "2".into()),
                ("NODE_RANK", rank.to_string()),
                ("MASTER_ADDR", "127.0.0.1".into()),
                ("YARD_NUM_NODES", "2".into()),
                ("YARD_HOSTS", "127.0.0.1,127.0.0.1".into()),
            ];
            for (name, value) in expected {
                assert_eq!(found.get(name), Some(&value), "{name} of rank {number}");
            }
            ports.push(found["MASTER_PORT"].clone());
        }
    }
    ports.dedup();
    assert_eq!(ports.len(), 1, "{ports:?}");
}

/// Nobody else means this one: its port is not that of another story.
const TAKEN: u64 = 7_777;

#[tokio::test]
async fn a_port_that_somebody_has_is_no_fault_of_the_job() {
    let taken = std::net::TcpListener::bind(("127.0.0.1", 27_777)).unwrap();
    let mut node = Node::start().await;
    // On one machine any other will do.
    let yaml = "launch: torch\ncommand: echo $MASTER_PORT";
    assert_eq!(node.end_of(TAKEN, yaml).await, ExitCause::Exited(0));
    let port: u16 = node.output(0, Writer::Rank(0), Kind::Out).trim().parse().unwrap();
    assert!(port > 27_777, "{port}");
    // Several come to the same by themselves, or not at all.
    let (_meeting, mut nodes) = nodes(2).await;
    let detail = share("nodes: 2\nlaunch: torch\ncommand: 'true'", 0, 2, 1);
    let wants = wanted(TAKEN, one(), DesiredPhase::Run);
    nodes[0].desire(vec![wants], vec![(id(TAKEN), detail)]).await;
    nodes[0].until(|heard| heard.is_reaped(id(TAKEN))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    assert_eq!((nodes[0].heard.causes(id(TAKEN)), cause.fault()), (vec![cause], Fault::Infra));
    let said = nodes[0].output(0, Writer::Prepare, Kind::Err);
    assert!(said.starts_with("rendezvous port 27777 is in use"), "{said}");
    drop(taken);
}

#[tokio::test]
async fn a_port_that_is_taken_after_the_start_is_no_fault_of_the_job() {
    let mut node = Node::start().await;
    let directory = tempfile::tempdir().unwrap();
    // As a program in Python ends, and as one in C++ does.
    for (number, end) in [(1, "exit 1"), (2, "kill -ABRT $$")] {
        let gate = directory.path().join(number.to_string());
        let yaml = format!(
            "launch: torch\ncommand: 'while [ ! -e {} ]; do sleep 0.1; done; {end}'",
            gate.display()
        );
        let allocation = TAKEN + number;
        node.run(allocation, &yaml).await;
        node.until(|heard| heard.started(id(allocation)) == 1).await;
        let port = 20_000 + u16::try_from(allocation).unwrap();
        let taken = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        std::fs::write(&gate, "").unwrap();
        node.until(|heard| heard.is_reaped(id(allocation))).await;
        let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
        assert_eq!(node.heard.causes(id(allocation)), [cause], "{end}");
        drop(taken);
    }
    // Without that, a rank that fails is to blame.
    assert_eq!(
        node.end_of(TAKEN + 3, "launch: torch\ncommand: exit 1").await,
        ExitCause::Exited(1)
    );
}

#[tokio::test]
async fn custom_runs_once_and_other_nodes_wait_for_their_stop() {
    let (_meeting, mut nodes) = nodes(2).await;
    start(&mut nodes, "nodes: 2\nlaunch: custom\ncommand: echo $YARD_NODE_RANK", 1).await;
    nodes[0].until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(nodes[0].output(0, Writer::Rank(0), Kind::Out), "0\n");
    nodes[1].until(|heard| heard.started(id(1)) == 1).await;
    assert_eq!(nodes[1].heard.causes(id(1)), []);
    let cause = ExitCause::Exited(0);
    let stop = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    nodes[1].desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    nodes[1].until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(nodes[1].heard.causes(id(1)), [ExitCause::Exited(0)]);
}

#[tokio::test]
async fn a_custom_job_runs_mpirun_on_all_nodes_repeatedly() {
    need_mpi();
    let (_meeting, mut nodes) = nodes(2).await;
    let yaml = "nodes: 2\nlaunch: custom\ncommand: |\n  \
                for run in 1 2; do\n    \
                mpirun -np 2 sh -c \"echo $run on \\$YARD_NODE_NAME\"\n  done";
    start(&mut nodes, yaml, 1).await;
    nodes[0].until(|heard| heard.is_reaped(id(1))).await;
    let errors = nodes[0].output(0, Writer::Rank(0), Kind::Err);
    assert_eq!(nodes[0].heard.causes(id(1)), [ExitCause::Exited(0)], "{errors}");
    let text = nodes[0].output(0, Writer::Rank(0), Kind::Out);
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    let expected = ["1 on yard-node-0", "1 on yard-node-1", "2 on yard-node-0", "2 on yard-node-1"];
    assert_eq!(lines, expected);
}

/// A test that cannot run here fails, and says what to do: passing in silence proves nothing.
fn need_mpi() {
    let found = Options::JOB_PATH.split(':').any(|at| Path::new(at).join("mpirun").exists());
    assert!(found, "no mpirun in {}; as root: apt-get install openmpi-bin", Options::JOB_PATH);
}

#[tokio::test]
async fn mpi_reaches_the_other_nodes_through_their_shims() {
    let (_meeting, mut nodes) = nodes_with_mpirun(2).await;
    let yaml = "nodes: 2\nranks_per_node: 2\nlaunch: mpi\n\
                command: 'echo rank $YARD_RANK of $OMPI_COMM_WORLD_SIZE on $YARD_NODE_NAME'";
    start(&mut nodes, yaml, 2).await;
    for (rank, node) in (0..).zip(&mut nodes) {
        node.until(|heard| heard.is_reaped(id(1))).await;
        let launcher = || node.output(0, Writer::Launcher, Kind::Err);
        assert_eq!(node.heard.causes(id(1)), [ExitCause::Exited(0)], "{}", launcher());
        for local in 0..2 {
            let number = rank * 2 + local;
            let text = node.output(0, Writer::Rank(number), Kind::Out);
            assert_eq!(text, format!("rank {number} of 4 on yard-node-{rank}\n"));
        }
    }
}

/// As one of an old MPICH at its end, for which the others wait before they come.
#[tokio::test]
async fn a_rank_is_released_from_a_barrier_though_nothing_else_wakes_its_shim() {
    let (meeting, mut nodes) = nodes(2).await;
    // By the end of the sleep, what is due after a start has passed.
    let yaml = format!(
        "nodes: 2\nranks_per_node: 2\nlaunch: mpi\nlaunch_options: {{mpi: mpich}}\ncommand: |\n  \
         if [ $YARD_RANK = 0 ]; then\n    \
         sleep 1; echo cmd=barrier_in >&$PMI_FD; head -n 1 <&$PMI_FD; touch {gate}\n  \
         fi\n  while [ ! -e {gate} ]; do sleep 0.1; done\n",
        gate = meeting.path().join("gate").display()
    );
    start(&mut nodes, &yaml, 2).await;
    for node in &mut nodes {
        node.until(|heard| heard.is_reaped(id(1))).await;
        assert_eq!(node.heard.causes(id(1)), [ExitCause::Exited(0)]);
    }
    assert_eq!(nodes[0].output(0, Writer::Rank(0), Kind::Out), "cmd=barrier_out rc=0\n");
}

#[tokio::test]
async fn mpi_between_machines_ends_with_a_cause_that_no_machine_pays_for() {
    let mut node = Node::start().await;
    let detail = share("nodes: 2\nlaunch: mpi\ncommand: 'true'", 0, 2, 1);
    node.desire(vec![wanted(1, one(), DesiredPhase::Prepare)], vec![(id(1), detail)]).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Setup);
    assert_eq!(node.heard.causes(id(1)), [cause]);
    // Tried again, it would fail again: not for the twenty tries of a failing machine.
    assert_eq!(cause.fault(), Fault::User);
}

#[tokio::test]
async fn the_code_of_a_failing_mpi_rank_is_the_end_of_the_gang() {
    let (meeting, mut nodes) = nodes_with_mpirun(2).await;
    let gate = meeting.path().join("gate");
    let yaml = format!(
        "nodes: 2\nranks_per_node: 1\nlaunch: mpi\n\
         command: 'echo $$; if [ $YARD_RANK = 0 ]; then touch {gate}; sleep 1000; fi; \
         while [ ! -e {gate} ]; do sleep 0.1; done; exit 7'",
        gate = gate.display()
    );
    start(&mut nodes, &yaml, 1).await;
    nodes[1].until(|heard| heard.is_reaped(id(1))).await;
    let (cause, _, rank) = nodes[1].heard.exits(id(1))[0];
    assert_eq!((cause, rank), (ExitCause::Exited(7), Some(0)), "the first of that node");
    // The coordinator ends the others for it.
    let stop = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    nodes[0].desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    nodes[0].until(|heard| heard.is_reaped(id(1))).await;
    let pid = nodes[0].output(0, Writer::Rank(0), Kind::Out).trim().parse().unwrap();
    eventually("rank 0 is gone", || !crate::machine::world::lives(pid));
}

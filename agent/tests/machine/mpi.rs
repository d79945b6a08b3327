//! MPI ranks with real MPI libraries. These tests need both MPICH and Open MPI, which Debian can
//! install side by side.

use crate::machine::gangs::{start_gang, start_nodes};
use crate::machine::harness::{
    FIRST_TASK, TestNode, assignment_id, desired_entry, single_task_chain,
};
use std::path::{Path, PathBuf};
use std::process::Command;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::DesiredPhase;

/// Builds `ring.c`, an MPI program whose ranks pass a message around a ring, with the MPI
/// implementation `mpi`. `test_label` keeps the executables of concurrent tests apart.
///
/// With the arguments `RANK MODE`, rank `RANK` exits early. `MODE` is `exit` (code 9), `kill`
/// (SIGKILL), `abort` (code 7) or `leave` (code 0).
fn build_ring_program(mpi: &str, test_label: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/ring.c");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("ring-{test_label}-{mpi}"));
    let compiler_output =
        Command::new(format!("mpicc.{mpi}")).arg(source).arg("-o").arg(&program).output();
    let is_built =
        compiler_output.as_ref().is_ok_and(|compiler_output| compiler_output.status.success());
    let packages = "mpich libmpich-dev openmpi-bin libopenmpi-dev";
    assert!(is_built, "{compiler_output:?}; as root: apt-get install {packages}");
    program
}

/// Runs a program with three ranks on a new node. `yaml_tail` starts with the program's arguments,
/// and may continue with further lines of the job file. Returns the exit cause, the local rank that
/// is blamed for it, and the node. On a single node, local ranks equal global ranks.
async fn run_three_ranks(program: &Path, yaml_tail: &str) -> (ExitCause, Option<u32>, TestNode) {
    let mut node = TestNode::start().await;
    let program = program.display();
    let yaml = format!("ranks_per_node: 3\nlaunch: mpi\ncommand: {program} {yaml_tail}");
    node.start_job(1, &yaml).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let (cause, _, blamed_local_rank) = node.report_log.exits(assignment_id(1))[0];
    (cause, blamed_local_rank, node)
}

#[yard_test::needs("Open MPI and MPICH")]
#[tokio::test]
async fn ranks_communicate_with_either_mpi_implementation() {
    for mpi in ["mpich", "openmpi"] {
        let (cause, _, node) = run_three_ranks(&build_ring_program(mpi, "communicate"), "").await;
        let stderr = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
        assert_eq!(cause, ExitCause::Exited(0), "{mpi}: {stderr}");
        for rank in 0..3 {
            let stdout = node.read_log(FIRST_TASK, WriterId::Rank(rank), StreamKind::Stdout);
            assert_eq!(stdout, format!("rank {rank} of 3: ring 6, all 6\n"), "{mpi}");
        }
    }
}

#[yard_test::needs("Open MPI and MPICH")]
#[tokio::test]
async fn the_first_failing_rank_stops_the_others_and_is_blamed() {
    for mpi in ["mpich", "openmpi"] {
        let program = build_ring_program(mpi, "failing-rank");
        for (failure_mode, expected_cause) in [
            ("exit", ExitCause::Exited(9)),
            ("kill", ExitCause::Signaled(9)),
            ("abort", ExitCause::Exited(7)),
        ] {
            // The command's shell replaces itself with the program. So a signal is reported as
            // `Signaled`, and not as the shell's exit code.
            let (cause, blamed_rank, _) =
                run_three_ranks(&program, &format!("1 {failure_mode}")).await;
            assert_eq!((cause, blamed_rank), (expected_cause, Some(1)), "{mpi}: {failure_mode}");
        }
    }
}

#[yard_test::needs("Open MPI and MPICH")]
#[tokio::test]
async fn ranks_do_not_wait_for_a_rank_that_exits_without_finalizing() {
    for mpi in ["mpich", "openmpi"] {
        let (cause, _, _) =
            run_three_ranks(&build_ring_program(mpi, "no-finalize"), "2 leave").await;
        assert!(!cause.is_success(), "{mpi}: the job fails if a rank leaves the ring");
    }
}

#[yard_test::needs("Open MPI and MPICH")]
#[tokio::test]
async fn ranks_do_not_wait_for_a_node_whose_only_rank_has_exited() {
    for mpi in ["mpich", "openmpi"] {
        let program = build_ring_program(mpi, "sole-rank").display().to_string();
        let yaml = format!("nodes: 2\nranks_per_node: 1\nlaunch: mpi\ncommand: {program} 0 leave");
        let (_shared_dir, mut nodes) = start_nodes(2).await;
        let ranks_per_node = 1;
        start_gang(&mut nodes, &yaml, ranks_per_node).await;
        nodes[0].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        // Rank 0 exits with code 0, but without `MPI_Finalize`. If rank 1 still runs after a short
        // grace period, the first node reports that as a failure with code 1.
        if nodes[0].report_log.exit_causes(assignment_id(1)) == [ExitCause::Exited(1)] {
            // Stop the other node, as the coordinator would.
            let stop = DesiredPhase::Stop { cause: ExitCause::Exited(1), grace_ms: 1_000 };
            nodes[1]
                .send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new())
                .await;
        }
        // Rank 1 exits either way: if it was not stopped, it detects that rank 0 is gone.
        nodes[1].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        let causes =
            [&nodes[0], &nodes[1]].map(|node| node.report_log.exit_causes(assignment_id(1)));
        assert!(causes.iter().flatten().any(|cause| !cause.is_success()), "{mpi}: {causes:?}");
    }
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn a_rank_may_run_several_mpi_programs_in_turn() {
    // Only Open MPI supports this: with MPICH, the first program closes the PMI socket that later
    // programs need.
    let program = build_ring_program("openmpi", "twice").display().to_string();
    let yaml = format!("nodes: 2\nranks_per_node: 2\nlaunch: mpi\ncommand: {program} && {program}");
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let ranks_per_node = 2;
    start_gang(&mut nodes, &yaml, ranks_per_node).await;
    nodes[1].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let stderr = nodes[1].read_log(FIRST_TASK, WriterId::Rank(2), StreamKind::Stderr);
    assert_eq!(
        (nodes[1].report_log.exit_causes(assignment_id(1)), &*stderr),
        (vec![ExitCause::Exited(0)], "")
    );
    let stdout = nodes[1].read_log(FIRST_TASK, WriterId::Rank(2), StreamKind::Stdout);
    assert_eq!(stdout, "rank 2 of 4: ring 10, all 10\n".repeat(2));
}

#[tokio::test]
async fn ranks_are_bound_to_cpus_as_requested() {
    // With one rank per CPU, binding to cores gives each rank one CPU.
    let cpu_count = std::thread::available_parallelism().unwrap().get();
    for (bind, cpus_per_rank) in [("core", 1), ("numa", cpu_count), ("unbound", cpu_count)] {
        let mut node = TestNode::start().await;
        let yaml = format!(
            "ranks_per_node: {cpu_count}\nlaunch: mpi\n\
             launch_options: {{mpi: mpich, bind: {bind}}}\n\
             command: env -u OMP_NUM_THREADS nproc"
        );
        assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
        let stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
        assert_eq!(stdout, format!("{cpus_per_rank}\n"), "{bind}");
    }
}

#[yard_test::needs("MPICH")]
#[tokio::test]
async fn a_program_linked_against_a_different_mpi_than_configured_is_rejected() {
    let (cause, _, node) = run_three_ranks(
        &build_ring_program("mpich", "wrong-mpi"),
        "\nlaunch_options: {mpi: openmpi}",
    )
    .await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Setup));
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    let expected_message = "uses MPICH (libmpich.so.12), but its ranks are started for Open MPI: \
                            set launch_options.mpi: mpich";
    assert!(prepare_log.contains(expected_message), "{prepare_log}");
}

#[yard_test::needs("python3 and Open MPI")]
#[tokio::test]
async fn ranks_that_load_another_mpi_at_run_time_fail() {
    // Mimics a Python whose mpi4py was built for Open MPI.
    let python_args = "-c \"import ctypes, time; ctypes.CDLL('libmpi.so.40'); time.sleep(100)\"";
    let yaml_tail = format!("{python_args}\nlaunch_options: {{mpi: mpich}}");
    let (cause, _, node) = run_three_ranks(Path::new("/usr/bin/python3"), &yaml_tail).await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Setup));
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(prepare_log.contains(" uses Open MPI (libmpi.so.40"), "{prepare_log}");
}

#[yard_test::needs("MPICH")]
#[tokio::test]
async fn mpich_ranks_communicate_across_nodes() {
    assert_ring_works_on_two_nodes(&build_ring_program("mpich", "nodes")).await;
}

#[yard_test::needs("Open MPI")]
#[tokio::test]
async fn open_mpi_ranks_communicate_across_nodes_without_mpirun() {
    assert_ring_works_on_two_nodes(&build_ring_program("openmpi", "nodes")).await;
}

/// Runs the ring on two nodes: once successfully, and once with a failing rank.
async fn assert_ring_works_on_two_nodes(program: &Path) {
    let yaml_with_args = |args: &str| {
        let program = program.display();
        format!("nodes: 2\nranks_per_node: 2\nlaunch: mpi\ncommand: {program} {args}")
    };
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let ranks_per_node = 2;
    start_gang(&mut nodes, &yaml_with_args(""), ranks_per_node).await;
    for (first_rank, node) in (0..).step_by(2).zip(&mut nodes) {
        node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        let stderr = node.read_log(FIRST_TASK, WriterId::Rank(first_rank), StreamKind::Stderr);
        assert_eq!(
            node.report_log.exit_causes(assignment_id(1)),
            [ExitCause::Exited(0)],
            "{stderr}"
        );
        for rank in first_rank..first_rank + 2 {
            let stdout = node.read_log(FIRST_TASK, WriterId::Rank(rank), StreamKind::Stdout);
            assert_eq!(stdout, format!("rank {rank} of 4: ring 10, all 10\n"));
        }
    }
    // Rank 3 is local rank 1 of the second node. That node blames it, regardless of the other
    // node's reports.
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    start_gang(&mut nodes, &yaml_with_args("3 exit"), ranks_per_node).await;
    nodes[1].wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let (cause, _, blamed_local_rank) = nodes[1].report_log.exits(assignment_id(1))[0];
    assert_eq!((cause, blamed_local_rank), (ExitCause::Exited(9), Some(1)));
}

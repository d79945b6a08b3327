//! MPI ranks with real libraries. Debian can install MPICH and Open MPI side by side.

use crate::machine::gangs::{nodes, start};
use crate::machine::harness::{Node, desired_entry, id, single_task};
use std::path::{Path, PathBuf};
use std::process::Command;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::DesiredPhase;

/// Builds `ring.c` with one MPI, into a file for one test.
fn ring(mpi: &str, test: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/ring.c");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("ring-{test}-{mpi}"));
    let built = Command::new(format!("mpicc.{mpi}")).arg(source).arg("-o").arg(&program).output();
    let is_built = built.as_ref().is_ok_and(|built| built.status.success());
    let packages = "mpich libmpich-dev openmpi-bin libopenmpi-dev";
    assert!(is_built, "{built:?}; as root: apt-get install {packages}");
    program
}

/// Runs a program with three ranks on a new node. Returns the exit cause, the blamed rank and the
/// node.
async fn run(program: &Path, rest: &str) -> (ExitCause, Option<u32>, Node) {
    let mut node = Node::start().await;
    let program = program.display();
    let yaml = format!("ranks_per_node: 3\nlaunch: mpi\ncommand: {program} {rest}");
    node.run(1, &yaml).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let (cause, _, rank) = node.received.exits(id(1))[0];
    (cause, rank, node)
}

#[tokio::test]
async fn ranks_find_each_other_whichever_mpi_they_are_built_with() {
    for mpi in ["mpich", "openmpi"] {
        let (cause, _, node) = run(&ring(mpi, "whichever"), "").await;
        let errors = |writer| node.output(0, writer, Kind::Err);
        assert_eq!(cause, ExitCause::Exited(0), "{mpi}: {}", errors(Writer::Rank(0)));
        for rank in 0..3 {
            let text = node.output(0, Writer::Rank(rank), Kind::Out);
            assert_eq!(text, format!("rank {rank} of 3: ring 6, all 6\n"), "{mpi}");
        }
    }
}

#[tokio::test]
async fn the_first_failing_rank_stops_all_and_is_named() {
    for mpi in ["mpich", "openmpi"] {
        let program = ring(mpi, "fails");
        for (way, cause) in [
            ("exit", ExitCause::Exited(9)),
            ("kill", ExitCause::Signaled(9)),
            ("abort", ExitCause::Exited(7)),
        ] {
            // The shell execs its only command, so a signal is reported as a signal.
            let (ended, rank, _) = run(&program, &format!("1 {way}")).await;
            assert_eq!((ended, rank), (cause, Some(1)), "{mpi}: {way}");
        }
    }
}

#[tokio::test]
async fn ranks_do_not_wait_for_a_rank_that_exits_without_finalizing() {
    for mpi in ["mpich", "openmpi"] {
        let (cause, _, _) = run(&ring(mpi, "left"), "2 leave").await;
        assert!(!cause.is_success(), "{mpi}: a ring that is not closed is no success");
    }
}

#[tokio::test]
async fn ranks_do_not_wait_for_the_exited_only_rank_of_another_node() {
    for mpi in ["mpich", "openmpi"] {
        let program = ring(mpi, "only").display().to_string();
        let yaml = format!("nodes: 2\nranks_per_node: 1\nlaunch: mpi\ncommand: {program} 0 leave");
        let (_shared_dir, mut gang) = nodes(2).await;
        start(&mut gang, &yaml, 1).await;
        gang[0].wait_until(|received| received.is_reaped(id(1))).await;
        if gang[0].received.causes(id(1)) == [ExitCause::Exited(1)] {
            // Stop the other node, as the coordinator would.
            let stop = DesiredPhase::Stop { cause: ExitCause::Exited(1), grace_ms: 1_000 };
            gang[1].send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
        }
        // Otherwise the other rank has noticed that its peer is gone.
        gang[1].wait_until(|received| received.is_reaped(id(1))).await;
        let causes = [&gang[0], &gang[1]].map(|node| node.received.causes(id(1)));
        assert!(causes.iter().flatten().any(|cause| !cause.is_success()), "{mpi}: {causes:?}");
    }
}

#[tokio::test]
async fn a_rank_may_run_several_mpi_programs_in_turn() {
    // Not with MPICH, whose first program shuts the PMI socket down for later ones.
    let program = ring("openmpi", "twice").display().to_string();
    let yaml = format!("nodes: 2\nranks_per_node: 2\nlaunch: mpi\ncommand: {program} && {program}");
    let (_shared_dir, mut gang) = nodes(2).await;
    start(&mut gang, &yaml, 2).await;
    gang[1].wait_until(|received| received.is_reaped(id(1))).await;
    let errors = gang[1].output(0, Writer::Rank(2), Kind::Err);
    assert_eq!((gang[1].received.causes(id(1)), &*errors), (vec![ExitCause::Exited(0)], ""));
    let text = gang[1].output(0, Writer::Rank(2), Kind::Out);
    assert_eq!(text, "rank 2 of 4: ring 10, all 10\n".repeat(2));
}

#[tokio::test]
async fn ranks_are_bound_to_cpus_as_requested() {
    // With one rank per CPU, binding to cores gives each rank one CPU.
    let count = std::thread::available_parallelism().unwrap().get();
    for (bind, each) in [("core", 1), ("numa", count), ("unbound", count)] {
        let mut node = Node::start().await;
        let yaml = format!(
            "ranks_per_node: {count}\nlaunch: mpi\nlaunch_options: {{mpi: mpich, bind: {bind}}}\n\
             command: env -u OMP_NUM_THREADS nproc"
        );
        assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
        let text = node.output(0, Writer::Rank(0), Kind::Out);
        assert_eq!(text, format!("{each}\n"), "{bind}");
    }
}

#[tokio::test]
async fn a_program_linked_against_another_mpi_is_rejected() {
    let (cause, _, node) = run(&ring("mpich", "other"), "\nlaunch_options: {mpi: openmpi}").await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Setup));
    let errors = node.output(0, Writer::Prepare, Kind::Err);
    let fix = "uses MPICH (libmpich.so.12), but its ranks are started for Open MPI: set \
               launch_options.mpi: mpich";
    assert!(errors.contains(fix), "{errors}");
}

#[tokio::test]
async fn ranks_that_load_another_mpi_at_run_time_fail() {
    // Mimics a Python whose mpi4py was built for Open MPI.
    let loads = "-c \"import ctypes, time; ctypes.CDLL('libmpi.so.40'); time.sleep(100)\"";
    let rest = format!("{loads}\nlaunch_options: {{mpi: mpich}}");
    let (cause, _, node) = run(Path::new("/usr/bin/python3"), &rest).await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Setup));
    let errors = node.output(0, Writer::Prepare, Kind::Err);
    assert!(errors.contains(" uses Open MPI (libmpi.so.40"), "{errors}");
}

#[tokio::test]
async fn ranks_of_several_nodes_find_each_other_and_end_together() {
    find_each_other(&ring("mpich", "nodes")).await;
}

#[tokio::test]
async fn ranks_of_open_mpi_on_several_nodes_need_no_mpirun() {
    find_each_other(&ring("openmpi", "nodes")).await;
}

async fn find_each_other(program: &Path) {
    let yaml = |rest: &str| {
        let program = program.display();
        format!("nodes: 2\nranks_per_node: 2\nlaunch: mpi\ncommand: {program} {rest}")
    };
    let (_shared_dir, mut gang) = nodes(2).await;
    start(&mut gang, &yaml(""), 2).await;
    for (first, node) in (0..).step_by(2).zip(&mut gang) {
        node.wait_until(|received| received.is_reaped(id(1))).await;
        let errors = node.output(0, Writer::Rank(first), Kind::Err);
        assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(0)], "{errors}");
        for rank in first..first + 2 {
            let text = node.output(0, Writer::Rank(rank), Kind::Out);
            assert_eq!(text, format!("rank {rank} of 4: ring 10, all 10\n"));
        }
    }
    // The failing rank's node names it, whatever the other nodes report.
    let (_shared_dir, mut gang) = nodes(2).await;
    start(&mut gang, &yaml("3 exit"), 2).await;
    gang[1].wait_until(|received| received.is_reaped(id(1))).await;
    let (cause, _, rank) = gang[1].received.exits(id(1))[0];
    assert_eq!((cause, rank), (ExitCause::Exited(9), Some(1)));
}

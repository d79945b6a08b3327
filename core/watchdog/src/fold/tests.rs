//! Tests of folding, which merges ranks with the same call path into groups, and of the culprit
//! that the evidence names. A rank is *absent* if it does not communicate while other ranks do.

use super::*;
use crate::fixtures::*;
use crate::stack::ThreadState::{Lock, Pipe, Poll, Running, Stopped};
use crate::stack::{SampledStack, ThreadState};

fn culprit(probes: &[NodeProbeAnswer]) -> Option<String> {
    let Culprit { rank, node, location } = evidence(probes).culprit?;
    Some(format!("{rank} {node} {} {}:{}", location.function, location.file, location.line))
}

fn culprit_rank(stacks: impl IntoIterator<Item = SampledStack>) -> Option<u32> {
    Some(evidence(&answers(stacks.into_iter().map(frozen))).culprit?.rank)
}

#[test]
fn equal_stacks_are_folded_and_the_absent_rank_is_named() {
    let probes = answers_with_rank_2(frozen(own_code("load_batch", 88, Running)));
    let groups = evidence(&probes).groups;
    assert_eq!((&groups[0].ranks[..], groups[0].is_communicating), (&[0, 1, 3][..], true));
    let location = Location { function: "all_reduce".into(), file: "train.py".into(), line: 212 };
    assert_eq!(groups[0].location, location);
    assert_eq!(groups.len(), 2);
    assert_eq!(culprit(&probes).unwrap(), "2 n2 load_batch data.py:88");
    assert_eq!(culprit_rank([own_code("load_batch", 88, Lock), all_reduce(212)]), Some(0));
}

#[test]
fn ranks_wait_in_backward_on_gpus_and_in_mpi() {
    let graph = format!("{TORCH}/autograd/graph.py");
    let frames = [("_engine_run_backward", &*graph, 9), ("main", "/job/train.py", 210)];
    let native_frames = vec![native("c10d::Reducer::finalize_backward", "/libtorch_cpu.so")];
    let backward = SampledStack { native_frames, ..python(&frames, Poll) };
    for waiting in [backward, gpu_wait(), mpi("PMPI_Allreduce", "opal_progress")] {
        assert_eq!(culprit_rank([waiting, own_code("load_batch", 88, Pipe)]), Some(1));
    }
    // `MPI_Wtime` only reads the clock, so rank 1 is not communicating. Ranks 0 and 2 form one
    // group, although they poll in different functions inside `MPI_Bcast`.
    let ranks = [mpi("PMPI_Bcast", "poll"), mpi("PMPI_Wtime", "now"), mpi("PMPI_Bcast", "yield")];
    let probes = answers(ranks.map(frozen));
    assert_eq!(evidence(&probes).groups[0].location.function, "MPI_Bcast");
    assert_eq!(evidence(&probes).groups[0].ranks, [0, 2]);
    assert_eq!(culprit(&probes).unwrap(), "1 n1 main solve.c:40");
}

#[test]
fn rank_in_a_different_call_is_named_only_if_it_is_in_the_minority() {
    let common = || all_reduce(212);
    assert_eq!(culprit_rank([common(), distributed("barrier", 90), common()]), Some(1));
    assert_eq!(culprit_rank([all_reduce(90), common(), common()]), Some(0));
    assert_eq!(culprit_rank([all_reduce(90), common(), common(), all_reduce(90)]), None);
    assert_eq!(culprit_rank([common(), common(), common()]), None);
    let pipeline = [10, 20, 20, 30].map(|line| distributed("recv", line));
    assert_eq!(culprit_rank(pipeline), None);
}

#[test]
fn stopped_rank_is_named_even_in_a_collective() {
    let stopped = SampledStack { state: Stopped, ..all_reduce(212) };
    assert_eq!(
        culprit(&answers_with_rank_2(frozen(stopped))).unwrap(),
        "2 n2 all_reduce train.py:212"
    );
}

#[test]
fn rank_that_waits_for_a_worker_is_located_in_that_worker() {
    let loader = format!("{TORCH}/utils/data/dataloader.py");
    let queues = format!("{STDLIB}/multiprocessing/queues.py");
    let process = format!("{STDLIB}/multiprocessing/process.py");
    let main = ("main", "/job/train.py", 200);
    let worker = |frame, state: ThreadState| python(&[frame, ("run", &process, 9), main], state);
    let processes = [
        python(&[("get", &queues, 9), ("_next_data", &loader, 9), main], Poll),
        worker(("get", &queues, 9), Poll),
        worker(("__getitem__", "/job/data.py", 31), Lock),
    ];
    let probes = answers_with_rank_2(processes.into_iter().flat_map(frozen).collect());
    assert_eq!(culprit(&probes).unwrap(), "2 n2 __getitem__ data.py:31");
}

#[test]
fn absent_ranks_that_wait_for_a_lock_are_not_named() {
    let waiting = || all_reduce(212);
    let lock_waiter = || own_code("load", 5, Lock);
    let lock_holder = || own_code("load", 9, Running);
    assert_eq!(culprit_rank([waiting(), lock_waiter(), lock_holder(), waiting()]), Some(2));
    assert_eq!(culprit_rank([waiting(), lock_waiter(), lock_holder(), lock_waiter()]), Some(2));
    assert_eq!(culprit_rank([waiting(), lock_waiter(), lock_waiter(), lock_waiter()]), None);
}

#[test]
fn exited_and_lagging_ranks_are_named() {
    // Rank 2 has no processes, because it has exited.
    assert_eq!(culprit(&answers_with_rank_2(Vec::new())).unwrap(), "2 n2 exit :0");
    let mut probes = answers([gpu_wait(), gpu_wait(), gpu_wait()].map(frozen));
    probes[0].probe.as_mut().unwrap().lagging_nccl_ranks = vec![1];
    assert_eq!(culprit(&probes).unwrap(), "1 n1 log_loss data.py:30");
}

#[test]
fn a_rank_that_finalizes_mpi_while_others_are_in_a_collective_has_left() {
    let finalize = || mpi("PMPI_Finalize", "nanosleep");
    let reduce = || mpi("PMPI_Allreduce", "poll");
    assert_eq!(culprit_rank([reduce(), finalize()]), Some(1));
    assert_eq!(culprit_rank([finalize(), reduce(), finalize()]), Some(1));
    assert_eq!(culprit_rank([finalize(), finalize()]), None);
}

#[test]
fn unanswered_nodes_are_reported_and_prevent_a_guess() {
    let mut probes = answers([90, 212, 212, 90, 90].map(|line| frozen(all_reduce(line))));
    probes[3].probe = Err("the node does not answer".into());
    probes[4].probe = probes[3].probe.clone();
    assert_eq!(culprit(&probes), None);
    assert_eq!(evidence(&probes).problems, ["2 nodes, including n3: the node does not answer"]);
}

#[test]
fn evidence_of_a_large_gang_fits_its_limit_and_keeps_the_culprit() {
    let stack =
        |rank| if rank == 9_999 { own_code("load_batch", 88, Lock) } else { all_reduce(212) };
    let whole = evidence(&answers((0..16_384).map(stack).map(frozen)));
    assert_eq!(Evidence::from_bytes(&whole.to_bytes(1_024)).unwrap(), whole);

    let stack = |rank| if rank == 7 { own_code("load_batch", 88, Lock) } else { all_reduce(rank) };
    let scattered = evidence(&answers((0..500).map(stack).map(frozen)));
    for bytes_max in [100, 1_000, 32_768] {
        let bytes = scattered.to_bytes(bytes_max);
        assert!(bytes.len() <= bytes_max);
        let trimmed = Evidence::from_bytes(&bytes).unwrap();
        assert_eq!(trimmed.culprit.unwrap().rank, 7);
        assert!(trimmed.problems[0].contains("size limit"));
    }
}

//! Tests of how the root cause of a failure is found in the logs of ranks.
//!
//! The `torchrun` logs are those of PyTorch 2.13 with Gloo. The messages of CUDA and NCCL follow
//! the sources of PyTorch and NCCL.

use super::ErrorKind::{CollectiveTimeout, Crash, Gpu, Network, Program, Storage};
use super::*;

const TORCHRUN_TIMEOUT: &str = include_str!("torchrun_timeout.txt");
const TORCHRUN_VALUE_ERROR: &str = include_str!("torchrun_value_error.txt");
const LAUNCH_FAILURE: &str = "torch.AcceleratorError: CUDA error: unspecified launch failure\n\
    CUDA kernel errors might be asynchronously reported at some other API call, so the \
    stacktrace below might be incorrect.\n\
    Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.";
const PEER_CLOSED: &str = "RuntimeError: [/pytorch/gloo/transport/tcp/pair.cc:553] \
    Connection closed by peer [10.0.0.7]:59551";
const NCCL_TIMEOUT: &str = "[E1230 22:16:03.604 ProcessGroupNCCL.cpp:632] [Rank 0] Watchdog caught \
    collective operation timeout: WorkNCCL(SeqNum=21, OpType=ALLREDUCE, NumelIn=4, NumelOut=4, \
    Timeout(ms)=600000) ran for 600011 milliseconds before timing out.\n\
    terminate called after throwing an instance of 'c10::DistBackendError'";

fn traceback(exception: &str) -> String {
    format!(
        "Traceback (most recent call last):\n  File \"/code/train.py\", line 31, in train\n    \
         run(step=99)  # NCCL error\n  File \"/lib/python3.12/site-packages/torch/_tensor.py\", \
         line 625, in backward\n    torch.autograd.backward(\n{exception}\n"
    )
}

/// The postmortem of a gang in which `failed_rank` exited first. `stderrs` has each rank's log.
fn gang(stderrs: &[&str], failed_rank: u32, exit: Exit) -> Postmortem {
    let mut tails: Vec<LogTail<'_>> = (0..)
        .zip(stderrs)
        .map(|(log_rank, stderr)| LogTail { log_rank, stderr, ..LogTail::default() })
        .collect();
    tails[failed_rank as usize].exit = Some(exit);
    tails.sort_by_key(|tail| tail.exit.is_none());
    let mut postmortem = Postmortem::default();
    tails.iter().for_each(|tail| postmortem.add(tail));
    postmortem
}

fn cause_of(stderr: &str) -> RankError {
    gang(&[stderr], 0, Exit::Code(1)).root_cause().unwrap().clone()
}

fn kind_and_rank(postmortem: &Postmortem) -> (ErrorKind, u32) {
    postmortem.root_cause().map(|cause| (cause.kind, cause.rank)).unwrap()
}

#[test]
fn exceptions_are_classified_with_and_without_a_traceback() {
    let cases = [
        (Gpu, LAUNCH_FAILURE),
        (Gpu, "RuntimeError: CUDA error: an illegal memory access was encountered"),
        (Gpu, "RuntimeError: CUDA error: uncorrectable ECC error encountered"),
        (Gpu, "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED"),
        (Gpu, "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"),
        (Network, PEER_CLOSED),
        (Gpu, "ValueError: ProcessGroupNCCL is only supported with GPUs, no GPUs found!"),
        (Network, "RuntimeError: CUDA error: Invalid access of peer GPU memory over nvlink"),
        (CollectiveTimeout, "RuntimeError: ProcessGroupNCCL's watchdog got stuck for 480 seconds"),
        (Network, "httpx.ReadTimeout: timed out"),
        (Network, "httpx.RemoteProtocolError: Server disconnected without sending a response."),
        (Storage, "requests.exceptions.HTTPError: 429 Client Error: Too Many Requests for url: /"),
        (Network, "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:77, remote"),
        (Network, "torch.distributed.DistNetworkError: Failed to recv, got 0 bytes."),
        (Network, "ConnectionResetError: [Errno 104] Connection reset by peer"),
        (CollectiveTimeout, "torch.distributed.DistStoreError: wait timeout after 10000ms"),
        (Storage, "OSError: [Errno 5] Input/output error: '/data/shard-17.tar'"),
        (Storage, "OSError: [Errno 116] Stale file handle"),
        (Storage, "botocore.exceptions.ClientError: An error occurred (503) in GetObject"),
        (Crash, "RuntimeError: DataLoader worker (pid 4711) is killed by signal: Killed."),
        (Program, "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB."),
        (Program, "RuntimeError: CUDA error: device-side assert triggered"),
        (Program, "RuntimeError: CUDA error: invalid device ordinal"),
        (Program, "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED"),
        (Program, "RuntimeError: NCCL error\nLast error:\nCuda failure 2 'out of memory'"),
        (Program, "RuntimeError: NCCL error in: NCCLUtils.cpp:77, invalid usage"),
        (Program, "ValueError: cannot parse 'Connection reset by peer'"),
        (Program, "botocore.exceptions.ClientError: An error occurred (403) in GetObject"),
        (Program, "OSError: [Errno 28] No space left on device"),
    ];
    for (kind, exception) in cases {
        assert_eq!(cause_of(exception).kind, kind, "{exception}");
        let cause = cause_of(&traceback(exception));
        assert_eq!(cause.kind, kind, "{exception}");
    }
    let location = Location { function: "train".into(), file: "train.py".into(), line: 31 };
    assert_eq!(cause_of(&traceback(LAUNCH_FAILURE)).location, location);
}

#[test]
fn the_exit_status_decides_the_error_kind_only_if_the_logs_have_no_error() {
    let kind_of = |stderr: &str, exit| kind_and_rank(&gang(&[stderr], 0, exit)).0;
    for exit in
        [Exit::Signal(SIGSEGV), Exit::Signal(SIGBUS), Exit::Signal(SIGABRT), Exit::Code(139)]
    {
        assert_eq!(kind_of("", exit), Crash);
        let stderr = traceback("KeyError: 'loss'") + "Segmentation fault (core dumped)\n";
        assert_eq!(kind_of(&stderr, exit), Program);
    }
    for exit in [Exit::Code(1), Exit::Code(255), Exit::Signal(15), Exit::Signal(8)] {
        assert_eq!(kind_of("", exit), Program);
    }
    assert_eq!(kind_of(NCCL_TIMEOUT, Exit::Signal(SIGABRT)), CollectiveTimeout);
}

#[test]
fn warnings_and_survived_errors_are_not_the_cause() {
    let survived = traceback("OSError: [Errno 5] Input/output error") + "step 4\nstep 5\nstep 6\n";
    let ignored = traceback("KeyError: 3")
        + "Exception ignored in: <function Loader.__del__ at 0x7f>\n"
        + &traceback("BrokenPipeError: [Errno 32] Broken pipe");
    for stderr in [
        "n1:7:7 [0] misc/socket.cc:50 NCCL WARN socketProgress: Connection reset by peer\n",
        "[W1230 22:16:03.604 TCPStore.cpp:125] [c10d] recvValue failed: Connection reset by peer\n",
        "NCCL version 2.27.3+cuda12.9\n",
        &survived,
        &ignored,
    ] {
        assert_eq!(cause_of(stderr).kind, Program, "{stderr}");
    }
    let mut postmortem = Postmortem::default();
    let exit = Some(Exit::Code(1));
    let stderr = &traceback(LAUNCH_FAILURE);
    postmortem.add(&LogTail { stderr, exit, has_outlived_stderr: true, ..LogTail::default() });
    assert_eq!(kind_and_rank(&postmortem), (Program, 0));
}

#[test]
fn the_first_of_two_chained_exceptions_can_decide_the_error_kind() {
    let chain = |first: &str, link: &str, second: &str| {
        cause_of(&format!("{}\n{link}\n\n{}", traceback(first), traceback(second))).kind
    };
    let caused = "The above exception was the direct cause of the following exception:";
    let handling = "During handling of the above exception, another exception occurred:";
    let io_error = "OSError: [Errno 5] Input/output error";
    assert_eq!(chain(io_error, caused, "RuntimeError: cannot load the batch"), Storage);
    assert_eq!(chain(io_error, handling, "NameError: name 'log' is not defined"), Program);
    assert_eq!(chain("KeyError: 'shard'", handling, io_error), Storage);
    assert_eq!(chain(LAUNCH_FAILURE, handling, "RuntimeError: cannot save"), Gpu);
}

#[test]
fn gpu_errors_after_a_failed_kernel_assertion_are_program_errors() {
    let stderr = "Indexing.cu:1553: indexSelectLargeIndex: block: [6,0,0], thread: [0,0,0] \
                  Assertion `srcIndex < srcSelectDimSize` failed.\n"
        .to_string()
        + &traceback("RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED");
    assert_eq!(cause_of(&stderr).kind, Program);
}

#[test]
fn the_root_cause_is_found_even_if_a_peer_exits_first() {
    let peer = &traceback(PEER_CLOSED);
    let stopped = &traceback("KeyboardInterrupt");
    for (kind, exception) in [(Program, "ValueError: bad batch"), (Gpu, LAUNCH_FAILURE)] {
        let postmortem = gang(&[peer, stopped, &traceback(exception), peer], 0, Exit::Code(1));
        assert_eq!(kind_and_rank(&postmortem), (kind, 2));
    }
    assert_eq!(kind_and_rank(&gang(&[peer, ""], 1, Exit::Code(3))), (Program, 1));
    assert_eq!(kind_and_rank(&gang(&[peer, ""], 1, Exit::Signal(SIGKILL))), (Crash, 1));
    assert_eq!(kind_and_rank(&gang(&[peer, peer], 1, Exit::Code(1))), (Network, 1));
    let mpirun = traceback("ValueError: bad batch")
        + "[n1][[1,1],0][btl_tcp.c:559:mca_btl_tcp_recv_blocking] recv(17) failed: Connection \
           reset by peer (104)\nmpirun detected that one or more processes exited with non-zero \
           status, thus causing\nthe job to be terminated.\n";
    assert_eq!(cause_of(&mpirun).kind, Program);
}

#[test]
fn the_workers_of_torchrun_are_distinguished() {
    assert_eq!(kind_and_rank(&gang(&[TORCHRUN_VALUE_ERROR], 0, Exit::Code(1))), (Program, 1));
    let lines = TORCHRUN_VALUE_ERROR.lines().filter(|line| !line.starts_with("[rank1]"));
    let plain_exit = lines.collect::<Vec<_>>().join("\n");
    assert_eq!(kind_and_rank(&gang(&[&plain_exit], 0, Exit::Code(1))), (Program, 1));
    let crash = plain_exit.replace("exitcode  : 1 ", "exitcode  : -11 ");
    assert_eq!(kind_and_rank(&gang(&[&crash], 0, Exit::Code(1))), (Crash, 1));
    let unmarked = (0..3).fold(TORCHRUN_VALUE_ERROR.to_string(), |text, rank| {
        text.replace(&format!("[rank{rank}]: "), "")
    });
    assert_eq!(kind_and_rank(&gang(&[&unmarked], 0, Exit::Code(1))), (Program, 1));
    let stopped = plain_exit.replace("exitcode  : 1 ", "exitcode  : -15 ");
    let two_nodes = gang(&[TORCHRUN_TIMEOUT, &stopped], 0, Exit::Code(1));
    assert_eq!(kind_and_rank(&two_nodes).0, CollectiveTimeout);
    let timeout = gang(&[TORCHRUN_TIMEOUT], 0, Exit::Code(1));
    assert_eq!(kind_and_rank(&timeout), (CollectiveTimeout, 0));
    let log_count = 1;
    assert_eq!((timeout.only_quiet_rank(log_count), timeout.log_rank_of(1)), (Some(1), 0));
}

#[test]
fn a_workers_traceback_is_extracted_from_the_launchers_log() {
    assert!(has_launcher_summary(TORCHRUN_TIMEOUT) && !has_launcher_summary(NCCL_TIMEOUT));
    let (rank, lines) = worker_lines(TORCHRUN_VALUE_ERROR, 1).unwrap();
    assert_eq!((rank, lines.len(), lines[3]), (1, 4, "[rank1]: ValueError: bad batch 17"));
    assert_eq!(worker_lines(TORCHRUN_TIMEOUT, 1).unwrap().0, 0);
}

#[test]
fn the_awaited_rank_is_the_only_one_without_an_error_or_the_one_that_a_message_names() {
    let dump_signal = "[rank2]:[E1230 22:16:04.1 ProcessGroupNCCL.cpp:1746] [PG ID 0 Rank 2] \
                       Received a dump signal due to a collective timeout from  rank 0 and we will \
                       try our best to dump the debug info. This can be caused by network errors.";
    let abort = Exit::Signal(SIGABRT);
    let postmortem = gang(&[NCCL_TIMEOUT, PEER_CLOSED, dump_signal, NCCL_TIMEOUT], 1, abort);
    assert_eq!(kind_and_rank(&postmortem).0, CollectiveTimeout);
    let log_count = 4;
    assert_eq!(postmortem.only_quiet_rank(log_count), Some(2));
    assert_eq!(postmortem.only_quiet_rank(log_count + 1), None, "one log is missing");
    let log_count = 3;
    assert_eq!(gang(&[NCCL_TIMEOUT, "", ""], 0, abort).only_quiet_rank(log_count), None);
    for message in [
        "RuntimeError: [Rank 0]: Ranks 2, 3 failed to pass monitoredBarrier in 5000 ms",
        "RuntimeError: [Rank 0]: Rank 2 failed to pass monitoredBarrier in 5000 ms",
        "  - [2] finished collective #20, but didn't join collective #21 (count from 1)",
    ] {
        assert_eq!(gang(&[message], 0, abort).awaited_rank(), Some(2), "{message}");
    }
}

#[test]
fn signatures_omit_what_differs_between_attempts() {
    let signature = |exception: &str| cause_of(&traceback(exception)).signature(None);
    let other_peer = PEER_CLOSED.replace("[10.0.0.7]:59551", "[gpu-b]:4");
    assert_eq!(signature(PEER_CLOSED), signature(&other_peer));
    assert_eq!(
        signature("KeyError: no 0x7f01 in pid 7"),
        signature("KeyError: no 0x55aa in pid 8")
    );
    assert_ne!(signature(LAUNCH_FAILURE), signature("RuntimeError: an illegal memory access"));
    let elsewhere = traceback(LAUNCH_FAILURE).replace("in train", "in evaluate");
    assert_ne!(signature(LAUNCH_FAILURE), cause_of(&elsewhere).signature(None));
    let timeout = cause_of(NCCL_TIMEOUT);
    assert_eq!(timeout.signature(None), cause_of(TORCHRUN_TIMEOUT).signature(None));
    let location = Location { function: "load_batch".into(), ..Location::default() };
    assert_ne!(timeout.signature(None), timeout.signature(Some(&location)));
}

#[test]
fn the_step_is_the_culprits_and_never_comes_from_a_traceback() {
    let failed = format!("step 18\nstep 19\n{}", traceback(LAUNCH_FAILURE));
    let postmortem = gang(&["step 19\nstep 20\n", &failed, ""], 1, Exit::Code(1));
    assert_eq!(postmortem.step(Some(1)), Some(19));
    assert_eq!(postmortem.step(Some(2)), Some(20));
}

#[test]
fn only_a_failure_that_the_gpu_reports_about_itself_is_a_gpu_fault() {
    assert!(cause_of(&traceback(LAUNCH_FAILURE)).is_gpu_fault());
    for exception in [
        "RuntimeError: CUDA error: an illegal memory access was encountered",
        "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED",
        "ValueError: ProcessGroupNCCL is only supported with GPUs, no GPUs found!",
    ] {
        assert!(!cause_of(&traceback(exception)).is_gpu_fault(), "{exception}");
    }
}

#[test]
fn a_note_of_trainyard_is_no_error() {
    assert_eq!(cause_of("yard: mounts: /data: Input/output error\n").kind, Program);
}

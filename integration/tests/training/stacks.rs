//! The stacks of PyTorch programs, under the launchers that start several processes on a node.

use super::python_bin_dir;
use crate::stack_sampling::await_stacks;
use crate::world::Cluster;
use std::fs;
use std::time::{Duration, Instant};

/// Rank 3 creates the file `blocked` and sleeps, and the other ranks wait for it. If the program
/// gets an argument, it spawns the two ranks of its node itself.
const PROGRAM: &str = r#"import os, sys, time, torch, torch.distributed as dist
def load_batch():
    open("blocked", "w").close(); time.sleep(9999)
def train(local_rank=None):
    if local_rank is not None:
        os.environ.update(RANK=str(2 * int(os.environ["RANK"]) + local_rank), WORLD_SIZE="4")
    dist.init_process_group("gloo")
    if dist.get_rank() == 3:
        load_batch()
    dist.all_reduce(torch.ones(1))
if __name__ == "__main__":
    torch.multiprocessing.spawn(train, nprocs=2) if sys.argv[1:] else train()
"#;

#[test]
#[ignore = "slow: needs PyTorch 2 and Accelerate"]
fn ranks_have_the_numbers_that_their_launcher_gave_them() {
    let cluster = Cluster::start(2);
    let work_dir = cluster.home.work_dir();
    fs::write(work_dir.join("train.py"), PROGRAM).expect("a file can be written");
    for (launcher, command) in [
        ("torchrun", "python -m torch.distributed.run --nproc-per-node 2 train.py"),
        ("accelerate", "accelerate launch --multi_gpu --num_processes 4 train.py"),
        ("torch", "python train.py spawn"),
    ] {
        let spec = format!(
            "resources: {{ cpus: 0.5, memory: 2GiB }}\nnodes: 2\nlaunch: {launcher}\n\
             env: {{ VIRTUAL_ENV: {:?}, GLOO_SOCKET_IFNAME: lo }}\ncommand: {command}",
            python_bin_dir().with_file_name("")
        );
        let job = cluster.yard(&["submit", "-"]).input(&spec).run_ok().stdout.trim().to_string();
        let deadline = Instant::now() + super::TRAINING_TIMEOUT;
        while fs::remove_file(work_dir.join("blocked")).is_err() {
            let has_failed = cluster.json(&["show", &job])["state"] == "Failed";
            assert!(
                !has_failed && Instant::now() < deadline,
                "{}",
                cluster.yard(&["logs", &job]).run()
            );
            std::thread::sleep(Duration::from_secs(1));
        }
        let summary =
            "3 ranks in all_reduce at train.py:10; rank 3 on n2 in load_batch at train.py:3";
        await_stacks(&cluster.home, &job, &[summary, "ranks 0-2 in"]);
        cluster.yard(&["cancel", &job]).run_ok();
    }
}

//! DeepSpeed's real launcher, on fake GPUs. Its accelerator for CPUs handles
//! `CUDA_VISIBLE_DEVICES` with the same code as that for CUDA.

use crate::world::{Cluster, installed_path};

#[test]
#[ignore = "slow: needs PyTorch 2 and DeepSpeed"]
fn deepspeed_starts_on_the_gpus_of_its_job() {
    // The node does not isolate fake GPUs, and the job gets the last two.
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "4"]);
    for gpu in ["GPU-fake-n1-0", "GPU-fake-n1-1"] {
        cluster.yard(&["node", "drain", "n1", "--gpu", gpu]).run_ok();
    }
    let path = format!("{}:/usr/bin:/bin", installed_path("frameworks/deepspeed/bin").display());
    let mut failures = Vec::new();
    for (launch, ids) in [("plain", ""), ("deepspeed", ", ids: uuid")] {
        // `LOCAL_SIZE` is the number of devices that the accelerator finds on the node.
        let job_file = format!(
            "launch: {launch}\nresources: {{gpus: {{count: 2{ids}}}, cpus: 0.1, memory: 2GiB}}\n\
             env: {{PATH: {path:?}, DS_ACCELERATOR: cpu, LOCAL_SIZE: '4'}}\n\
             retry: none\ncommand: deepspeed --no_python --no_local_rank \
             sh -c 'echo rank $RANK sees $CUDA_VISIBLE_DEVICES'"
        );
        let result = cluster.yard(&["run", "-"]).input(&job_file).run();
        let has_own_gpus = |rank| result.stdout.contains(&format!("rank {rank} sees 2,3\n"));
        if !(0..2).all(has_own_gpus) {
            failures.push(result.to_string());
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

//! Runs the recipes in `examples/recipes/` on two hosts that share no directory. The host of rank 0
//! is drained during a save, and later loses power and its disk. The job must continue from a save
//! each time, and its final model must load.

use super::{path_in_crate, python_bin_dir, wait_until};
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::installed_path;
use crate::world::process::Process;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const POLL_INTERVAL_MS: u64 = 500;

struct Recipe {
    /// The name of its directory, and of its job.
    name: &'static str,
    /// The `bin` directory of the Python environment that replaces the job's `python`.
    bin_dir: PathBuf,
    rank_count: usize,
    /// The directory to which it saves.
    save_dir: &'static str,
    /// The flag that sets the length of the training, and its value after the power loss.
    length_flag: &'static str,
    length: u64,
    /// Python code that loads the final model in the downloaded checkpoint.
    load_model: &'static str,
}

#[test]
#[ignore = "slow: needs PyTorch 2"]
fn fsdp2_resumes() {
    lose_a_host(&Recipe {
        name: "fsdp2",
        bin_dir: python_bin_dir(),
        rank_count: 2,
        save_dir: "checkpoints",
        length_flag: "--steps",
        length: 2_000,
        load_model: "import torch; torch.load('checkpoints/model.pt')['0.weight']",
    });
}

#[test]
#[ignore = "slow: needs PyTorch 2 and TRL"]
fn trl_resumes() {
    lose_a_host(&Recipe {
        name: "trl",
        bin_dir: python_bin_dir(),
        rank_count: 1,
        save_dir: "out",
        length_flag: "--steps",
        length: 700,
        load_model: "import safetensors.numpy as s; s.load_file('out/adapter_model.safetensors')",
    });
}

#[test]
#[ignore = "slow: needs DeepSpeed"]
fn deepspeed_resumes() {
    lose_a_host(&Recipe {
        name: "deepspeed",
        bin_dir: installed_path("frameworks/deepspeed/bin"),
        rank_count: 2,
        save_dir: "checkpoints",
        length_flag: "--steps",
        length: 2_000,
        load_model: "import torch; torch.load('checkpoints/model.pt')['0.weight']",
    });
}

#[test]
#[ignore = "slow: needs TensorFlow"]
fn keras_resumes() {
    lose_a_host(&Recipe {
        name: "keras",
        bin_dir: installed_path("frameworks/today/bin"),
        rank_count: 1,
        save_dir: "backup",
        length_flag: "--epochs",
        length: 6,
        load_model: "import keras; keras.saving.load_model('model.keras')",
    });
}

#[test]
#[ignore = "slow: needs TensorFlow"]
fn tensorflow_resumes() {
    lose_a_host(&Recipe {
        name: "tensorflow",
        bin_dir: installed_path("frameworks/today/bin"),
        rank_count: 2,
        save_dir: "checkpoints",
        length_flag: "--steps",
        length: 4_000,
        load_model: "import tensorflow as tf; tf.saved_model.load('checkpoints/model').weights",
    });
}

#[test]
#[ignore = "slow: needs ChainerMN"]
fn chainermn_resumes() {
    lose_a_host(&Recipe {
        name: "chainermn",
        bin_dir: installed_path("frameworks/chainer/bin"),
        rank_count: 2,
        save_dir: "checkpoints",
        length_flag: "--steps",
        length: 10_000,
        load_model: "import numpy; numpy.load('checkpoints/model.npz')['0/W']",
    });
}

#[test]
#[ignore = "slow: needs CNTK"]
fn cntk_resumes() {
    lose_a_host(&Recipe {
        name: "cntk",
        bin_dir: installed_path("frameworks/cntk/bin"),
        rank_count: 2,
        save_dir: "checkpoints",
        length_flag: "--steps",
        length: 8_000,
        load_model: "import cntk; cntk.load_model('checkpoints/model.dnn')",
    });
}

fn lose_a_host(recipe: &Recipe) {
    let name = recipe.name;
    let mut hosts = MultiHostCluster::start_with_private_disks(/* host_count */ 2);
    submit(&hosts, recipe);
    let safe_step = || job_details(&hosts, name)["managed_checkpoints"]["safe_step"].as_u64();
    wait_until("a snapshot is safe", POLL_INTERVAL_MS, || safe_step().is_some());
    drain_during_a_save(&hosts, recipe);
    wait_until("the job has resumed", POLL_INTERVAL_MS, || {
        first_steps(&hosts, name, /* attempt */ 2).len() == recipe.rank_count
    });
    let drained_step = first_steps(&hosts, name, /* attempt */ 2)[0];
    // A step that is safe by now may still be that of the first attempt.
    let earlier_step = safe_step();
    wait_until("a later snapshot is safe", POLL_INTERVAL_MS, || safe_step() > earlier_step);

    let host = host_of_rank_0(&hosts, name, /* attempt */ 2);
    hosts.switch_host_off(host);
    wait_until("the host is unreachable", POLL_INTERVAL_MS, || !hosts.is_up(host));
    hosts.erase_disk(host);
    hosts.switch_erased_host_on(host);
    wait_until("the job has succeeded", POLL_INTERVAL_MS, || {
        job_details(&hosts, name)["state"] == "Succeeded"
    });

    let last_steps = first_steps(&hosts, name, /* attempt */ 3);
    assert_eq!(last_steps, vec![last_steps[0]; recipe.rank_count]);
    assert!(0 < drained_step && drained_step < last_steps[0], "{drained_step} {last_steps:?}");

    hosts.yard(&["files", "get", &format!("{name}:checkpoint")]).run_ok();
    let mut python = Command::new(recipe.bin_dir.join("python3"));
    python.args(["-c", recipe.load_model]).current_dir(hosts.home.work_dir().join("checkpoint"));
    // CNTK needs this to find its libraries.
    python.env("LD_LIBRARY_PATH", recipe.bin_dir.with_file_name("lib"));
    assert!(python.status().expect("Python runs").success(), "the model does not load");
}

/// Freezes a rank while it has a file of a save open, and evicts the job before it continues.
fn drain_during_a_save(hosts: &MultiHostCluster, recipe: &Recipe) {
    let host = host_of_rank_0(hosts, recipe.name, /* attempt */ 1);
    let is_saving = |process: &Process| {
        let directory = fs::read_link(format!("/proc/{}/cwd", process.pid)).unwrap_or_default();
        process.has_open_file_in(&directory.join(recipe.save_dir))
    };
    let mut ranks = hosts.processes(host);
    ranks.retain(|process| process.command_line().contains("train.py"));
    // CNTK's files are open too briefly to be seen, unless closing them is delayed.
    let delay_closes = |rank: &Process| {
        let mut strace = Command::new("strace");
        strace.args(["-qqo/dev/null", "-eclose", "-einject=close:delay_enter=2s", "-p"]);
        strace.arg(rank.pid.to_string()).spawn().expect("strace is installed")
    };
    let is_brief = |rank: &&Process| recipe.name == "cntk" && rank.children().is_empty();
    let tracers: Vec<_> = ranks.iter().filter(is_brief).map(delay_closes).collect();
    wait_until("a rank is frozen during a save", /* poll_interval_ms */ 0, || {
        let Some(rank) = ranks.iter().copied().find(is_saving) else { return false };
        rank.freeze();
        // The signal takes effect later.
        std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
        let is_caught = is_saving(&rank);
        if is_caught {
            hosts.yard(&["node", "drain", &format!("n{host}"), "--evict", "--wait"]).run_ok();
        }
        rank.thaw();
        is_caught
    });
    tracers.into_iter().for_each(|mut tracer| drop(tracer.wait()));
    hosts.yard(&["node", "undrain", &format!("n{host}")]).run_ok();
}

fn host_of_rank_0(hosts: &MultiHostCluster, name: &str, attempt: u64) -> u8 {
    let details = job_details(hosts, name);
    let attempts = details["attempts"].as_array().expect("the job has attempts");
    let attempt = attempts.iter().find(|it| it["attempt"] == attempt).expect("it has started");
    if attempt["shares"][0]["node"] == "n1" { 1 } else { 2 }
}

/// The step at which each rank of an attempt has started to train so far.
fn first_steps(hosts: &MultiHostCluster, name: &str, attempt: u64) -> Vec<u64> {
    job_details(hosts, name);
    let logs = hosts.yard(&["logs", name, "--rank=all", &format!("--attempt={attempt}")]).run();
    logs.stdout.lines().filter_map(parse_first_step).collect()
}

/// Submits a recipe whose first two attempts cannot finish, even on a fast host.
fn submit(hosts: &MultiHostCluster, recipe: &Recipe) {
    let job_file = path_in_crate(&format!("../examples/recipes/{}/job.yaml", recipe.name));
    let job_yaml = fs::read_to_string(&job_file).expect("the recipe has a job file");
    assert!(job_yaml.lines().count() <= 12, "the job file is too long:\n{job_yaml}");
    let command = job_yaml.lines().find_map(|line| line.strip_prefix("command: "));
    let command = format!(
        "{} {} $((YARD_ATTEMPT < 3 ? 100000000 : {}))",
        command.expect("the job has a command"),
        recipe.length_flag,
        recipe.length
    );
    let settings: [String; 6] = [
        "python=null".into(),
        format!("command={}", Value::from(command)),
        format!("env.PATH={}:/usr/bin:/bin", recipe.bin_dir.display()),
        "env.HF_HUB_OFFLINE=1".into(),
        "env.HF_HUB_DISABLE_TELEMETRY=1".into(),
        "retry.backoff=0s..0s".into(),
    ];
    let job_file = job_file.display().to_string();
    let set_flags = settings.iter().flat_map(|setting| ["--set", setting]);
    let args: Vec<&str> =
        ["submit", &job_file, "--cpus", "0.5"].into_iter().chain(set_flags).collect();
    hosts.yard(&args).run_ok();
}

/// The JSON of `yard show`. Panics with the job's logs if it has failed.
fn job_details(hosts: &MultiHostCluster, name: &str) -> Value {
    let details: Value = hosts.yard(&["show", name, "-o", "json"]).run_ok().json();
    assert!(details["state"] != "Failed", "{}", hosts.yard(&["logs", name, "--rank=all"]).run());
    details
}

/// Parses the line that each rank of a recipe prints before it trains.
fn parse_first_step(line: &str) -> Option<u64> {
    line.split_once("starting at step ")?.1.parse().ok()
}

//! Runs the Hugging Face and Lightning examples on two hosts, and powers one host off during
//! training. The final weights must equal those of an undisturbed run. Here the hosts share a
//! checkpoint directory; in [`erased_hosts`] they share none.
//!
//! These tests need PyTorch and take minutes, so only `scripts/test --all` runs them.
//!
//! | variable | meaning |
//! |---|---|
//! | `YARD_TRAINING` | the Python environment; `target/training` by default |
//! | `YARD_TRIALS` | power-loss runs per example with a shared directory; 10 by default |
//! | `YARD_SEED` | chooses which host is powered off, and when |

mod deepspeed;
mod erased_hosts;
mod failures;
mod hangs;
mod recipes;
mod reshard;
mod stacks;
mod straggler;

use crate::multi_host::hosts::MultiHostCluster;
use crate::seeded_rng::SeededRng;
use crate::world::installed_path;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

/// How long a test waits for a condition. It is longer than in other tests, because both ranks
/// import PyTorch on a busy machine.
const TRAINING_TIMEOUT: Duration = Duration::from_secs(600);
/// Both examples save this many checkpoints.
const CHECKPOINT_COUNT: u64 = 8;
/// The longest delay from the start of a save until a host is powered off, in a run without
/// `stall.so`. This is the time of a few training steps.
const POWER_OFF_DELAY_MAX_MS: u64 = 200;

/// A training example in `examples/`.
struct Example {
    name: &'static str,
    resume_flag: &'static str,
    steps_per_save: u64,
    /// Maps the number of a save, from 1, to the file or directory that the save creates first.
    checkpoint_name: fn(u64) -> String,
    /// Files of a checkpoint. A run may power a host off while one of them is being written. `{}`
    /// stands for the checkpoint's name.
    files_to_interrupt: &'static [&'static str],
}

#[test]
#[ignore = "slow: needs PyTorch 2 and transformers"]
fn huggingface_final_weights_are_unaffected_by_a_host_failure() {
    compare_disturbed_runs(&Example {
        name: "huggingface",
        resume_flag: "--resume_from_checkpoint",
        steps_per_save: 10,
        checkpoint_name: |save_number| format!("checkpoint-{}", 10 * save_number),
        files_to_interrupt: &[
            "{}/rng_state_1.pth",
            "{}/trainer_state.json",
            "{}/optimizer.pt",
            "{}/config.json",
            "{}/rng_state_0.pth",
        ],
    });
}

#[test]
#[ignore = "slow: needs PyTorch 2 and Lightning"]
fn lightning_final_weights_are_unaffected_by_a_host_failure() {
    compare_disturbed_runs(&Example {
        name: "lightning",
        resume_flag: "--ckpt_path",
        steps_per_save: 50,
        checkpoint_name: |save_number| {
            format!("epoch={}-step={}.ckpt", save_number - 1, 50 * save_number)
        },
        files_to_interrupt: &["last.ckpt", "{}"],
    });
}

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a number"))
}

/// The `bin` directory of the Python environment.
fn python_bin_dir() -> PathBuf {
    std::env::var_os("YARD_TRAINING")
        .map_or_else(|| installed_path("training"), PathBuf::from)
        .join("bin")
}

fn path_in_crate(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn wait_until(description: &str, poll_interval_ms: u64, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TRAINING_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(poll_interval_ms));
    }
}

/// The random numbers of one test. Prints the seed that repeats them.
fn seeded_rng(name: &str) -> SeededRng {
    let unix_seconds = || SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs();
    let seed = env_number("YARD_SEED").unwrap_or_else(unix_seconds);
    eprintln!("{name}: YARD_SEED={seed}");
    SeededRng::new(seed, name)
}

/// Builds `stall.so` in the cluster's home: the library that blocks a rank in the middle of a save.
fn build_stall_library(hosts: &MultiHostCluster) {
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(hosts.home.path("stall.so"));
    assert!(
        compiler.arg(path_in_crate("tests/training/stall.c")).status().expect("cc runs").success()
    );
}

/// The settings with which an example uses the prepared Python environment, and no network.
fn pytorch_settings() -> [String; 5] {
    [
        "python=null".into(),
        format!("env.PATH={}:/usr/bin:/bin", python_bin_dir().display()),
        // Lightning writes checkpoints to `TMPDIR`, and then moves them. Across file systems, as
        // with NFS, that move is a copy instead of an atomic rename.
        "env.TMPDIR=/dev/shm".into(),
        "env.HF_HUB_OFFLINE=1".into(),
        "env.HF_HUB_DISABLE_TELEMETRY=1".into(),
    ]
}

/// Loads the downloaded models of an example, and checks that all have the weights of the first.
fn assert_same_weights(example_name: &str, downloads: &[impl AsRef<OsStr>]) {
    let mut command = Command::new(python_bin_dir().join("python3"));
    command.env("HF_HUB_OFFLINE", "1").arg("-B").arg(path_in_crate("tests/training/compare.py"));
    assert!(command.arg(example_name).args(downloads).status().expect("Python runs").success());
}

/// Runs the example once undisturbed and several times with a power loss, and compares the final
/// weights.
fn compare_disturbed_runs(example: &Example) {
    let mut rng = seeded_rng(example.name);
    let mut hosts = MultiHostCluster::start_with_short_lease(2);
    build_stall_library(&hosts);
    let undisturbed_run = TrainingRun::submit(&hosts, example, "undisturbed", &[]);
    let mut downloads = vec![undisturbed_run.await_success_and_download(&hosts)];
    for run_number in 0..env_number("YARD_TRIALS").unwrap_or(10) {
        downloads.push(run_with_power_loss(&mut hosts, example, run_number, &mut rng));
    }
    assert_same_weights(example.name, &downloads);
}

/// Switches a host off, and on again once it is marked `Lost`. Then waits until it accepts jobs.
fn power_cycle(hosts: &mut MultiHostCluster, host: u8) {
    hosts.switch_host_off(host);
    let poll_interval_ms = 200;
    wait_until("the host is lost", poll_interval_ms, || !hosts.is_up(host));
    hosts.switch_host_on(host);
    // A node that is lost repeatedly is cordoned when it rejoins.
    let node = format!("n{host}");
    wait_until("the host accepts jobs", poll_interval_ms, || {
        let details = hosts.yard(&["node", "show", &node, "-o", "json"]).run_ok().json();
        if details["cordoned"] == true {
            hosts.yard(&["node", "undrain", &node]).run_ok();
        }
        details["state"] == "Up" && details["cordoned"] == false
    });
}

/// Powers a host off during one run: inside a save if `run_number` is even, and shortly after the
/// start of a save if it is odd. Returns the path of the downloaded model.
fn run_with_power_loss(
    hosts: &mut MultiHostCluster,
    example: &Example,
    run_number: u64,
    rng: &mut SeededRng,
) -> PathBuf {
    let name = format!("power-loss{run_number}");
    let started_at = Instant::now();
    let checkpoint_dir = hosts.home.path(&name);
    let node_name_file = hosts.home.path(&format!("{name}.stalled"));
    let save_number = rng.in_range(2, CHECKPOINT_COUNT - 2);
    let checkpoint = (example.checkpoint_name)(save_number);
    let stalled_file =
        example.files_to_interrupt[run_number as usize / 2 % example.files_to_interrupt.len()];
    let stalled_file =
        run_number.is_multiple_of(2).then(|| stalled_file.replace("{}", &checkpoint));
    let mut settings = Vec::new();
    // Runs 3, 6, 9 and so on get their checkpoint through the resume flag. The others find it in
    // the checkpoint directory themselves.
    if run_number.is_multiple_of(3) && run_number > 0 {
        settings.push(format!("checkpoint.resume_flag={}", example.resume_flag));
    }
    // `stall.so` blocks the rank that writes `stalled_file`, and writes that rank's node name to
    // `node_name_file`.
    if let Some(stalled_file) = &stalled_file {
        let rule_file = hosts.home.path(&format!("{name}.rule"));
        let rule = format!(
            "{}\n{}\n{}\n",
            checkpoint_dir.join(stalled_file).display(),
            checkpoint_dir.join(&checkpoint).display(),
            node_name_file.display()
        );
        fs::write(&rule_file, rule).expect("a file can be written");
        settings.extend([
            format!("env.LD_PRELOAD={}", hosts.home.path("stall.so").display()),
            format!("env.STALL_RULE={}", rule_file.display()),
        ]);
    }
    let run = TrainingRun::submit(hosts, example, &name, &settings);
    let host = if stalled_file.is_some() {
        let stalled_host =
            || fs::read_to_string(&node_name_file).ok()?.strip_prefix('n')?.parse::<u8>().ok();
        run.await_while_running(hosts, "a save is interrupted", || stalled_host().is_some());
        // Give the other rank time to finish its part of the save, and the node time to scan the
        // directory.
        std::thread::sleep(Duration::from_millis(1_500));
        stalled_host().expect("the flag file was read before")
    } else {
        run.await_while_running(hosts, "the save begins", || {
            checkpoint_dir.join(&checkpoint).exists()
        });
        std::thread::sleep(Duration::from_millis(rng.in_range(0, POWER_OFF_DELAY_MAX_MS)));
        // Host 1 or 2: the range excludes its end.
        rng.in_range(1, 3) as u8
    };
    power_cycle(hosts, host);
    let download = run.await_success_and_download(hosts);
    // Check that both ranks resumed: a run that started from the beginning would have the same
    // weights too.
    let logs = hosts.yard(&["logs", &run.job_id, "--rank", "all"]).run_ok();
    let resume_message = format!("resuming from {}/", checkpoint_dir.display());
    assert_eq!(logs.stdout.matches(&resume_message).count(), 2, "{logs}");
    let why = hosts.yard(&["why", &run.job_id]).run_ok().stdout;
    let resume_step =
        why.split("(step ").nth(1).and_then(|rest| rest.split(')').next()?.parse().ok());
    let resume_step: u64 = resume_step.unwrap_or_else(|| panic!("{why}"));
    assert!(resume_step >= (save_number - 1) * example.steps_per_save, "{why}");
    assert!(stalled_file.is_none() || why.contains("incomplete"), "{why}");
    let power_off_point = stalled_file
        .map_or(format!("after {checkpoint} appeared"), |stalled_file| {
            format!("in {stalled_file}")
        });
    let name = example.name;
    let elapsed_s = started_at.elapsed().as_secs();
    eprintln!(
        "{name} {run_number}: n{host} off {power_off_point}; resumed at step {resume_step}; \
         {elapsed_s} s"
    );
    download
}

/// One job of an example, with its own checkpoint directory.
struct TrainingRun {
    name: String,
    job_id: String,
}

impl TrainingRun {
    fn submit(
        hosts: &MultiHostCluster,
        example: &Example,
        name: &str,
        settings: &[String],
    ) -> TrainingRun {
        let checkpoint_dir = hosts.home.path(name).display().to_string();
        let mut common_settings = pytorch_settings().to_vec();
        common_settings
            .extend([format!("checkpoint.dir={checkpoint_dir}"), "retry.backoff=0s..0s".into()]);
        let job_file = path_in_crate(&format!("../examples/{}/job.yaml", example.name));
        let job_file = job_file.display().to_string();
        let set_flags =
            common_settings.iter().chain(settings).flat_map(|setting| ["--set", setting]);
        let args: Vec<&str> =
            ["submit", &job_file, "--cpus", "0.5"].into_iter().chain(set_flags).collect();
        TrainingRun { name: name.into(), job_id: hosts.yard(&args).run_ok().stdout.trim().into() }
    }

    /// Whether the job has succeeded. Panics if it has failed.
    fn has_succeeded(&self, hosts: &MultiHostCluster) -> bool {
        let details: Value = hosts.yard(&["show", &self.job_id, "-o", "json"]).run_ok().json();
        assert!(details["state"] != "Failed", "{}", hosts.yard(&["why", &self.job_id]).run());
        details["state"] == "Succeeded"
    }

    /// Polls `condition` every 5 ms. At every 1,000th poll, it also checks that the job has not
    /// finished, because the condition could then never become true.
    fn await_while_running(
        &self,
        hosts: &MultiHostCluster,
        description: &str,
        condition: impl Fn() -> bool,
    ) {
        let mut poll_count = 0_u32;
        wait_until(description, /* poll_interval_ms */ 5, || {
            poll_count += 1;
            assert!(
                !poll_count.is_multiple_of(1_000) || !self.has_succeeded(hosts),
                "the job finished while waiting until {description}"
            );
            condition()
        });
    }

    /// Waits until the job has succeeded, and downloads its output `model`. Returns that path.
    fn await_success_and_download(&self, hosts: &MultiHostCluster) -> PathBuf {
        let poll_interval_ms = 1_000;
        wait_until("the job has succeeded", poll_interval_ms, || self.has_succeeded(hosts));
        let destination = format!("{}.download", self.name);
        hosts.yard(&["files", "get", &format!("{}:model", self.job_id), &destination]).run_ok();
        hosts.home.work_dir().join(destination)
    }
}

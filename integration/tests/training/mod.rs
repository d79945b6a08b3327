//! The Hugging Face and Lightning examples on two hosts, one of which is switched off.
//!
//! It needs PyTorch and takes minutes, so only `scripts/test --all` runs it.
//!
//! | variable | meaning |
//! |---|---|
//! | `YARD_TRAINING` | the Python environment; `target/training` by default |
//! | `YARD_TRIALS` | disturbed runs of each example, half of them during a save; 10 by default |
//! | `YARD_SEED` | chooses the moments and the hosts |

use crate::chance::Chance;
use crate::multi_host::hosts::Hosts;
use crate::world::installed;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

/// Importing PyTorch twice on a busy machine takes longer than other tests wait.
const PATIENCE: Duration = Duration::from_secs(600);
/// Both examples save this many times.
const SAVES: u64 = 8;
/// A host is switched off at most this long after a save has begun: a few steps of training.
const DELAY_MS_MAX: u64 = 200;

struct Example {
    name: &'static str,
    resume_flag: &'static str,
    steps_per_save: u64,
    /// The file or directory that the nth save creates first.
    checkpoint: fn(u64) -> String,
    /// Files in which a save is interrupted; `{}` stands for the checkpoint.
    interrupted: &'static [&'static str],
}

#[test]
#[ignore = "slow: needs PyTorch 2 and transformers"]
fn the_trainer_ends_with_the_same_weights_whenever_a_host_dies() {
    run_trials(&Example {
        name: "huggingface",
        resume_flag: "--resume_from_checkpoint",
        steps_per_save: 10,
        checkpoint: |save| format!("checkpoint-{}", 10 * save),
        interrupted: &[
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
fn lightning_ends_with_the_same_weights_whenever_a_host_dies() {
    run_trials(&Example {
        name: "lightning",
        resume_flag: "--ckpt_path",
        steps_per_save: 50,
        checkpoint: |save| format!("epoch={}-step={}.ckpt", save - 1, 50 * save),
        interrupted: &["last.ckpt", "{}"],
    });
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a number"))
}

fn programs() -> PathBuf {
    std::env::var_os("YARD_TRAINING")
        .map_or_else(|| installed("training"), PathBuf::from)
        .join("bin")
}

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn wait_until(what: &str, pause_ms: u64, mut is_true: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !is_true() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(pause_ms));
    }
}

fn run_trials(example: &Example) {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs();
    let seed = number("YARD_SEED").unwrap_or_else(now);
    eprintln!("{}: YARD_SEED={seed}", example.name);
    let mut chance = Chance::new(seed, example.name);
    let mut hosts = Hosts::start_with_short_lease(2);
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(hosts.home.path("stall.so"));
    assert!(compiler.arg(source("tests/training/stall.c")).status().expect("cc runs").success());
    let undisturbed = Run::submit(&hosts, example, "undisturbed", &[]);
    let mut downloads = vec![undisturbed.finish(&hosts)];
    for trial in 0..number("YARD_TRIALS").unwrap_or(10) {
        downloads.push(run_trial(&mut hosts, example, trial, &mut chance));
    }
    let mut compare = Command::new(programs().join("python3"));
    compare.env("HF_HUB_OFFLINE", "1").arg("-B").arg(source("tests/training/compare.py"));
    assert!(compare.arg(example.name).args(downloads).status().expect("Python runs").success());
}

/// Switches a host off during one run. Returns the download of its final checkpoint.
fn run_trial(hosts: &mut Hosts, example: &Example, trial: u64, chance: &mut Chance) -> PathBuf {
    let name = format!("trial{trial}");
    let start = Instant::now();
    let directory = hosts.home.path(&name);
    let flag = hosts.home.path(&format!("{name}.stalled"));
    let save = chance.within(2, SAVES - 2);
    let checkpoint = (example.checkpoint)(save);
    let file = example.interrupted[trial as usize / 2 % example.interrupted.len()];
    let file = trial.is_multiple_of(2).then(|| file.replace("{}", &checkpoint));
    let mut settings = Vec::new();
    // The other runs find their checkpoint in the directory.
    if trial.is_multiple_of(3) && trial > 0 {
        settings.push(format!("checkpoint.resume_flag={}", example.resume_flag));
    }
    if let Some(file) = &file {
        settings.extend([
            format!("env.LD_PRELOAD={}", hosts.home.path("stall.so").display()),
            format!("env.STALL_IN={}", directory.join(file).display()),
            format!("env.STALL_AFTER={}", directory.join(&checkpoint).display()),
            format!("env.STALL_FLAG={}", flag.display()),
        ]);
    }
    let run = Run::submit(hosts, example, &name, &settings);
    let host = if file.is_some() {
        let node = || fs::read_to_string(&flag).ok()?.strip_prefix('n')?.parse::<u8>().ok();
        run.wait_for(hosts, "a save is interrupted", || node().is_some());
        // The other rank finishes its part of the save, and the node scans the directory.
        std::thread::sleep(Duration::from_millis(1_500));
        node().expect("it was there before")
    } else {
        run.wait_for(hosts, "the save begins", || directory.join(&checkpoint).exists());
        std::thread::sleep(Duration::from_millis(chance.within(0, DELAY_MS_MAX)));
        chance.within(1, 3) as u8
    };
    hosts.switch_off(host);
    wait_until("the host is lost", 200, || !hosts.is_up(host));
    hosts.switch_on(host);
    // A node that is lost repeatedly comes back cordoned.
    let node = format!("n{host}");
    wait_until("the host accepts jobs", 200, || {
        let shown = hosts.yard(&["node", "show", &node, "-o", "json"]).ok().json();
        if shown["cordoned"] == true {
            hosts.yard(&["node", "undrain", &node]).ok();
        }
        shown["state"] == "Up" && shown["cordoned"] == false
    });
    let download = run.finish(hosts);
    // A run that started from the beginning would have the same weights, too.
    let logs = hosts.yard(&["logs", &run.job, "--rank", "all"]).ok();
    let resumed = format!("resuming from {}/", directory.display());
    assert_eq!(logs.out.matches(&resumed).count(), 2, "{logs}");
    let why = hosts.yard(&["why", &run.job]).ok().out;
    let step = why.split("(step ").nth(1).and_then(|rest| rest.split(')').next()?.parse().ok());
    let step: u64 = step.unwrap_or_else(|| panic!("{why}"));
    assert!(step >= (save - 1) * example.steps_per_save, "{why}");
    assert!(file.is_none() || why.contains("incomplete"), "{why}");
    let moment = file.map_or(format!("after {checkpoint} appeared"), |file| format!("in {file}"));
    let name = example.name;
    let seconds = start.elapsed().as_secs();
    eprintln!("{name} {trial}: n{host} off {moment}; resumed at step {step}; {seconds} s");
    download
}

/// One job of an example, with its own checkpoint directory.
struct Run {
    name: String,
    job: String,
}

impl Run {
    fn submit(hosts: &Hosts, example: &Example, name: &str, settings: &[String]) -> Run {
        let directory = hosts.home.path(name).display().to_string();
        let common = [
            format!("checkpoint.dir={directory}"),
            "python=null".into(),
            format!("env.PATH={}:/usr/bin:/bin", programs().display()),
            // Lightning moves checkpoints from there. As with NFS, that is a copy and no rename.
            "env.TMPDIR=/dev/shm".into(),
            "env.HF_HUB_OFFLINE=1".into(),
            "env.HF_HUB_DISABLE_TELEMETRY=1".into(),
            "retry.backoff=0s..0s".into(),
        ];
        let file = source(&format!("../examples/{}/job.yaml", example.name));
        let file = file.display().to_string();
        let sets = common.iter().chain(settings).flat_map(|setting| ["--set", setting]);
        let words: Vec<&str> = ["submit", &file, "--cpus", "0.5"].into_iter().chain(sets).collect();
        Run { name: name.into(), job: hosts.yard(&words).ok().out.trim().into() }
    }

    /// Whether it has succeeded. Panics if it has failed.
    fn has_succeeded(&self, hosts: &Hosts) -> bool {
        let shown: Value = hosts.yard(&["show", &self.job, "-o", "json"]).ok().json();
        assert!(shown["state"] != "Failed", "{}", hosts.yard(&["why", &self.job]).run());
        shown["state"] == "Succeeded"
    }

    /// Polls a file often, and the job now and then.
    fn wait_for(&self, hosts: &Hosts, what: &str, is_true: impl Fn() -> bool) {
        let mut polls = 0_u32;
        wait_until(what, 5, || {
            polls += 1;
            assert!(!polls.is_multiple_of(1_000) || !self.has_succeeded(hosts), "missed: {what}");
            is_true()
        });
    }

    /// Waits for its success, and downloads its final checkpoint.
    fn finish(&self, hosts: &Hosts) -> PathBuf {
        wait_until("the job has succeeded", 1_000, || self.has_succeeded(hosts));
        let to = format!("{}.download", self.name);
        hosts.yard(&["files", "get", &format!("{}:model", self.job), &to]).ok();
        hosts.home.work().join(to)
    }
}

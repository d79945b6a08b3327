//! Rehearses the recipes in `examples/recipes/` on hosts that share no directory.

use super::{TRAINING_TIMEOUT, path_in_crate, python_bin_dir};
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::installed_path;
use std::fs;
use std::path::Path;

/// Checks that a recipe continues after a restart, and that its download has a file whose path
/// contains each of `expected_files`. `length_flag` sets how long it trains.
fn rehearse(name: &str, python_bin_dir: &Path, length_flag: &str, expected_files: &[&str]) {
    let hosts = MultiHostCluster::start_with_private_disks(/* host_count */ 2);
    let job_file = path_in_crate(&format!("../examples/recipes/{name}/job.yaml"));
    let settings = [
        "python=null".into(),
        format!("args=[{length_flag}, '100000000']"),
        format!("env.PATH={}:/usr/bin:/bin", python_bin_dir.display()),
        "env.HF_HUB_OFFLINE=1".into(),
        "env.HF_HUB_DISABLE_TELEMETRY=1".into(),
        "resources.cpus=0.5".into(),
    ];
    let mut args = vec!["submit", job_file.to_str().expect("the path is UTF-8")];
    args.extend(settings.iter().flat_map(|setting| ["--set", setting]));
    hosts.yard(&args).run_ok();
    let rehearsal = hosts.yard(&["rehearse", name]).timeout(TRAINING_TIMEOUT).run();
    assert_eq!(rehearsal.exit_code, 0, "{rehearsal}\n{}", hosts.yard(&["logs", name]).run());
    hosts.yard(&["cancel", name]).run_ok();
    hosts.yard(&["wait", name]).run();
    hosts.yard(&["files", "get", &format!("{name}:checkpoint")]).run_ok();
    let paths = paths_below(&hosts.home.work_dir().join("checkpoint"));
    for expected in expected_files {
        assert!(paths.iter().any(|path| path.contains(expected)), "no {expected} in {paths:?}");
    }
}

fn paths_below(path: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.display().to_string()] };
    entries.flatten().flat_map(|entry| paths_below(&entry.path())).collect()
}

#[test]
#[ignore = "slow: needs PyTorch 2"]
fn fsdp2_resumes() {
    rehearse("fsdp2", &python_bin_dir(), "--steps", &["/.metadata", "/__0_0.", "/__1_0."]);
}

#[test]
#[ignore = "slow: needs PyTorch 2 and TRL"]
fn trl_resumes() {
    rehearse("trl", &python_bin_dir(), "--steps", &["/adapter_model.safetensors", "/optimizer.pt"]);
}

#[test]
#[ignore = "slow: needs TensorFlow"]
fn keras_resumes() {
    rehearse("keras", &installed_path("frameworks/today/bin"), "--epochs", &[".weights.h5"]);
}

#[test]
#[ignore = "slow: needs TensorFlow"]
fn tensorflow_resumes() {
    let python_bin_dir = installed_path("frameworks/today/bin");
    rehearse("tensorflow", &python_bin_dir, "--steps", &[".index", "checkpoints/checkpoint"]);
}

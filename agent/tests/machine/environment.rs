//! Compares the environment of a job's processes, for each launcher, with `environment.txt`. That
//! file lists the environment of a `plain` rank in full, and for the other processes only the
//! differences from it. `-NAME` means unset.
//!
//! `UPDATE=1` rewrites the file, so that you can review the diff.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, TestNode, assignment_id, details_from_yaml, parse_variables,
};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_agent::driver::DriverOptions;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_shim::launch::TaskParams;

/// Variables that differ between machines.
const HOST_SPECIFIC_VARIABLES: [&str; 8] = [
    "HF_HOME",
    "HOME",
    "LOGNAME",
    "SHELL",
    "USER",
    "OMPI_MCA_mtl",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
];

/// A fake `mpirun`: prints its arguments and its environment, and starts nothing.
const FAKE_MPIRUN_SCRIPT: &str = "#!/bin/sh\n\
    for word; do at=$((at + 1)); printf 'word %02d=%s\\n' $at \"$word\"; done\n\
    tr '\\0' '\\n' </proc/$$/environ\n";

/// Runs a job with a launcher, and returns the environments of its `command` and of its `prepare`
/// command. The environment of `command` is read from the log of `writer`.
async fn capture_environments(launcher: &str, writer: WriterId) -> [BTreeMap<String, String>; 2] {
    // With `launch: custom`, the job's command runs once, and starts any further ranks itself.
    let rank_count = if launcher == "custom" { 1 } else { 2 };
    let tools_dir = tempfile::tempdir().unwrap();
    let program = tools_dir.path().join("mpirun");
    std::fs::write(&program, FAKE_MPIRUN_SCRIPT).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let search_path =
        format!("{}:{}", tools_dir.path().display(), DriverOptions::DEFAULT_JOB_SEARCH_PATH);
    let mut node = TestNode::start_with(DataDirectory::new(), "n1", |options| {
        options.job_search_path = search_path
    })
    .await;
    // `OWN` is a variable that the job sets itself. Its `${HOME}` must arrive unexpanded.
    let mut job_assignment = details_from_yaml(&format!(
        "command: [env]\nprepare: [env]\nlaunch: {launcher}\nranks_per_node: {rank_count}\n\
         env: {{OWN: '${{HOME}}'}}\ncheckpoint: {{dir: /share/checkpoints}}\n\
         resources: {{gpus: {{count: 2, visible: rank}}}}"
    ));
    let gpu = |index: u32| GrantedGpu { uuid: format!("GPU-{index}"), index, local_cpus: None };
    job_assignment.gpus = (0..2).map(gpu).collect();
    job_assignment.params =
        vec![TaskParams { task: 0, params: vec![("lr".into(), "0.1".into())], json_values: None }];
    node.start_assignment(1, job_assignment).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let placeholders = [(tools_dir.path(), "<TOOLS>"), (node.data_dir.path(), "<ROOT>")];
    [writer, WriterId::Prepare].map(|writer| {
        normalize(&node.read_log(FIRST_TASK, writer, StreamKind::Stdout), &placeholders)
    })
}

/// Parses the variables, and removes or masks everything that varies between runs.
fn normalize(stdout: &str, placeholders: &[(&Path, &str)]) -> BTreeMap<String, String> {
    let mut stdout = stdout.to_string();
    for (path, placeholder) in placeholders {
        stdout = stdout.replace(&path.display().to_string(), placeholder);
    }
    let mut env = parse_variables(&stdout);
    env.retain(|name, _| !HOST_SPECIFIC_VARIABLES.contains(&name.as_str()));
    if let Some(address) = env.get_mut("NCCL_RAS_ADDR") {
        *address = format!("{}<PORT>", address.trim_end_matches(char::is_numeric));
    }
    // The port differs if another program holds the usual one.
    if let Some(port) = env.get("MASTER_PORT").cloned() {
        env.values_mut().for_each(|value| *value = value.replace(&port, "<PORT>"));
    }
    env
}

#[tokio::test]
async fn job_environments_match_the_recorded_file() {
    let mut actual = String::new();
    let mut baseline = BTreeMap::new();
    for (launcher, writer) in [
        ("plain", WriterId::Rank(1)),
        ("torch", WriterId::Rank(1)),
        ("mpi", WriterId::Launcher),
        ("custom", WriterId::Rank(0)),
    ] {
        for (process, env) in
            ["command", "prepare"].into_iter().zip(capture_environments(launcher, writer).await)
        {
            assert!(!env.is_empty(), "{launcher}, {process}: the log is empty");
            actual += &format!("{launcher}, {process}\n");
            for (name, value) in
                env.iter().filter(|(name, value)| baseline.get(*name) != Some(*value))
            {
                actual += &format!("  {name}={value}\n");
            }
            let unset_names = baseline.keys().filter(|name| !env.contains_key(*name));
            unset_names.for_each(|name| actual += &format!("  -{name}\n"));
            if baseline.is_empty() {
                // The first environment, that of a `plain` rank, is the baseline for all others.
                baseline = env;
            }
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/machine/environment.txt");
    if std::env::var_os("UPDATE").is_some() {
        return std::fs::write(&path, &actual).unwrap();
    }
    let expected = include_str!("environment.txt");
    let first_difference =
        expected.lines().zip(actual.lines()).find(|(expected, actual)| expected != actual);
    assert!(expected == actual, "{}: {first_difference:?}\n{actual}", path.display());
}

//! A node that boots from a stock VM image lacks the users' accounts, a GPU driver and the
//! submitter's files. These tests check, without starting a VM, that it gets accounts and GPUs, and
//! that `yard submit` warns about the files.

use crate::world::{Cluster, SMALL_JOB, await_true, require_root};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use yard_fake_nvml::FakeGpuScript;

/// A script for `sh -c SCRIPT DIRECTORY PROGRAM...`. It runs the program with private, writable
/// overlays of `/etc` and `/home`, which it stores in the directory (`$0`).
const PRIVATE_OVERLAYS_SCRIPT: &str = r#"set -e; mount -t tmpfs tmpfs "$0"
for top in etc home; do
  mkdir "$0/$top" "$0/$top.work"
  mount -t overlay -o "lowerdir=/$top,upperdir=$0/$top,workdir=$0/$top.work" overlay "/$top"
done
exec "$@""#;
/// Checks that the home directory is writable. Prints the account, its uid, its groups, and the
/// directory's mode.
const PRINT_ACCOUNT_SCRIPT: &str =
    "touch ~/file && echo $(id -un) $(id -u) $(id -G) $(stat -c %a ~)";

/// Runs [`PRINT_ACCOUNT_SCRIPT`] in a pool, and waits until the job's logs contain `expected`.
fn print_account_and_await_logs(cluster: &Cluster, pool: &str, expected: &str) {
    let job = cluster.submit(&[
        "--pool",
        pool,
        "--workdir",
        "/",
        "--",
        "bash",
        "-c",
        PRINT_ACCOUNT_SCRIPT,
    ]);
    let job = job.to_string();
    await_true(&format!("the logs of job {job} contain {expected:?}"), || {
        let result = cluster.yard(&["logs", &job, "--attempt", "1"]).run();
        result.stdout.contains(expected) || result.stderr.contains(expected)
    });
    cluster.yard(&["cancel", &job]).run();
}

#[test]
fn a_fresh_node_gets_gpus_from_its_setup_and_creates_accounts_as_root() {
    require_root();
    let cluster = Cluster::start(1);
    // Jobs of other accounts must reach their scratch directories.
    let node_directory = tempfile::tempdir().expect("a directory can be created");
    fs::set_permissions(node_directory.path(), fs::Permissions::from_mode(0o755))
        .expect("the test owns the path");
    let path = |name: &str| node_directory.path().join(name).display().to_string();
    let config_file = path("agent.toml");
    let nvml_library = path("libnvidia-ml.so.1");
    let overlay_directory = path("layers");
    fs::create_dir(&overlay_directory).expect("a directory can be created");
    let fake_gpus_path = node_directory.path().join("gpus");
    // Configures the fake NVML library with two GPUs.
    FakeGpuScript::new(&fake_gpus_path, 2).expect("a file can be written");
    // The pool's setup command installs the NVML library. Make the health interval so long that
    // only the GPU probe that follows this command can find the GPUs.
    let config = format!(
        "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\nlisten = \"none\"\n\
         create_accounts = true\naccount_ids = [\"fixed=43210\"]\n\
         [health]\nevery_ms = 600000\nnvml = {nvml_library:?}\n",
        path("agent")
    );
    fs::write(&config_file, config).expect("a file can be written");
    let test_binary = std::env::current_exe().expect("a process knows its program");
    let install_command =
        format!("cp {:?} {nvml_library:?}", test_binary.with_file_name("libyard_fake_nvml.so"));
    cluster
        .yard(&["pool", "create", "fresh", "--lease", "1m", "--setup-command", &install_command])
        .run_ok();
    let token = cluster.yard(&["node", "invite", "--pool", "fresh"]).run_ok().stdout;
    let address = cluster.port.address();
    let join = ["agent", "join", &address, "-", "--name", "fresh", "--config", &config_file];
    cluster.yard(&join).input(&token).run_ok();
    let agent = cluster
        .yard(&["agent", "run", "--config", &config_file])
        .env("YARD_FAKE_NVML", &fake_gpus_path);
    let _agent = agent
        .wrapped_in(&[
            "unshare",
            "--mount",
            "sh",
            "-c",
            PRIVATE_OVERLAYS_SCRIPT,
            &overlay_directory,
        ])
        .spawn();
    await_true("the setup is done", || {
        let node_details = cluster.json(&["node", "show", "fresh"]);
        let is_done = node_details["setup"]["stage"] == "Done";
        assert!(
            !is_done || node_details["gpus"].as_array().map(Vec::len) == Some(2),
            "{node_details}"
        );
        is_done
    });

    // `yard-admin` is the default account of the user `admin`. The uid and gid 2089378578 are
    // derived from the account's name.
    print_account_and_await_logs(&cluster, "fresh", "yard-admin 2089378578 2089378578 700\n");
    for (unix_account, pool, expected) in [
        ("fixed", "fresh", "fixed 43210 43210 700\n"),
        ("daemon", "fresh", "the node has a system account of this name"),
        ("fixed", "default", "yard pool set POOL --create-accounts"),
    ] {
        cluster.yard(&["user", "set", "admin", "--unix", unix_account]).run_ok();
        print_account_and_await_logs(&cluster, pool, expected);
    }
}

#[test]
fn submit_warns_about_paths_that_a_vm_lacks_or_loses() {
    let cluster = Cluster::start(1);
    let suggests_code_upload = |flags: &[&str]| {
        let args = [&["submit", "--hold"][..], &SMALL_JOB, flags, &["--", "true"]].concat();
        cluster.yard(&args).run_ok().stderr.contains("`code: .`")
    };
    let create_pool = |pool: &str, provider: &str| {
        let flags = ["--provider", provider, "--shape", "1cpu-1gb", "--max", "1"];
        cluster.yard(&[&["pool", "create", pool][..], &flags].concat()).run_ok();
    };
    create_pool("same-host", "local");
    assert!(!suggests_code_upload(&[]) && !suggests_code_upload(&["--pool", "same-host"]));
    cluster.yard(&["service", "add", "cloud", "--kind", "provider"]).run_ok();
    create_pool("vms", "cloud");
    assert!(
        suggests_code_upload(&[])
            && suggests_code_upload(&["--pool", "vms"])
            && suggests_code_upload(&["--workdir", "/home/ann"])
    );
    assert!(
        !suggests_code_upload(&["--pool", "default"])
            && !suggests_code_upload(&["--workdir", "/opt/app"])
    );
    fs::write(cluster.home.work_dir().join("train.py"), "").expect("a file can be written");
    assert!(!suggests_code_upload(&["--pool", "vms", "--code", "."]));
    // `--needs` declares that the pool's nodes have `/home` mounted.
    cluster.yard(&["pool", "set", "vms", "--needs", "/home"]).run_ok();
    assert!(!suggests_code_upload(&["--workdir", "/home/ann"]));

    for (pool, field, is_deleted_with_vm) in [
        ("vms", "checkpoint.dir=/data/saved", true),
        ("vms", "checkpoint.dir=/home/ann/saved", false),
        ("same-host", "checkpoint.dir=/data/saved", false),
    ] {
        let submit_args = ["submit", "--dry-run", "--pool", pool, "--set", field, "--", "true"];
        let result = cluster.yard(&submit_args).run_ok();
        assert_eq!(result.stderr.contains("deleted with the VMs"), is_deleted_with_vm, "{result}");
    }
}

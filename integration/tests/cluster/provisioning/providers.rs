//! Two drivers of the provider service: `local`, which `yard dev` uses, and `command`, which runs
//! an operator's program. In these tests, that program is `examples/provider/provider.py`.

use super::{await_machines, create_local_pool, local_agent, local_vms, machines, subdirectories};
use crate::documents::repository_root;
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::yard::{RunningCommand, program};
use crate::world::{Cluster, SMALL_JOB, await_true, process};
use std::fs;
use std::path::Path;

/// Adds a provider service named `cloud`, with the `command` driver. That driver runs `script`,
/// which must take the same arguments as the example provider.
pub(super) fn add_script_provider(cluster: &Cluster, script: &Path) {
    let directory = cluster.dev_path("cloud");
    let vms_directory = cluster.home.path("vms");
    let yard_program = program();
    let token_file = cluster.home.path("token");
    let server = cluster.port.address();
    let config = format!(
        "driver = 'command'\ndirectory = {directory:?}\ntoken_file = {token_file:?}\n\
         coordinators = [{server:?}]\n\
         [command]\nprogram = '/usr/bin/python3'\n\
         args = ['-BS', {script:?}, {vms_directory:?}, {yard_program:?}]\n\
         account = 'test'\nvisibility_ms = 0\nlist_interval_ms = 2000\n"
    );
    fs::write(cluster.dev_path("cloud.toml"), config).expect("a file can be written");
    let token_file = token_file.display().to_string();
    cluster
        .yard(&["service", "add", "cloud", "--kind", "provider", "--token-file", &token_file])
        .run_ok();
}

/// Starts an instance of the service `cloud`. Its log is printed if the test fails.
pub(super) fn start_script_provider(cluster: &Cluster) -> RunningCommand {
    let [config_file, log_file] =
        ["cloud.toml", "cloud.log"].map(|name| cluster.dev_path(name).display().to_string());
    let provider = cluster.yard(&["provider", "--config", &config_file]);
    provider.wrapped_in(&["sh", "-c", "exec \"$@\" 2>>\"$0\"", &log_file]).spawn()
}

#[test]
fn local_machines_survive_restarts_and_leave_nothing_behind() {
    let cluster = Cluster::start(1);
    assert!(!cluster.dev_path("provider-local.pid").exists(), "no pool needs a provider yet");
    create_local_pool(&cluster, "p", &["--max", "1"]);
    let gate = Gate::new(&cluster, "job");
    let job = gate.submit(&cluster, &["--pool", "p"]);
    let rank = 0;
    let rank_process = gate.await_process_of_rank(rank);
    let first_machine_name = await_machines(&cluster, "p", 1, "Busy").remove(0);
    let node_resources = &cluster.json(&["node", "show", &first_machine_name])["amounts"];
    assert_eq!(
        (&node_resources["cpu_milli"], &node_resources["memory_bytes"]),
        (&1_000.into(), &(512 << 20).into())
    );
    // The VM deletes its join token after it has joined.
    assert!(!local_vms(&cluster)[0].join("token").exists());

    // The machine outlives its provider, and the restarted provider detects when the machine dies.
    let agent = local_agent(&cluster, &first_machine_name);
    cluster.kill("provider-local");
    cluster.start_stopped_daemons();
    assert!(agent.is_alive() && rank_process.is_alive());
    agent.kill();
    let start_count = 2;
    gate.await_rank_starts(rank, start_count);
    assert!(!rank_process.is_alive(), "a rank outlived its machine");
    let second_machine_name = await_machines(&cluster, "p", 1, "Busy").remove(0);
    assert_ne!(first_machine_name, second_machine_name);

    cluster.yard(&["dev", "stop"]).run_ok().assert_stderr_has(&["stopped 1 machine of"]);
    assert_eq!(
        process::processes_mentioning_path(&cluster.home.path("")),
        [],
        "processes are left"
    );
    cluster.start_stopped_daemons();
    let start_count = 3;
    let latest_pid = gate.await_rank_starts(rank, start_count)[2];
    let rank_process = process::Process::find(latest_pid).expect("the job runs again");
    assert_eq!(
        await_machines(&cluster, "p", 1, "Busy"),
        std::slice::from_ref(&second_machine_name)
    );

    cluster.yard(&["hold", &job.to_string()]).run_ok();
    cluster.yard(&["machine", "rm", &second_machine_name, "--force", "--yes", "--wait"]).run_ok();
    assert!(!rank_process.is_alive(), "a rank outlived its machine");
    assert_eq!(local_vms(&cluster), [] as [&Path; 0]);
    assert_eq!(process::processes_mentioning_path(&cluster.dev_path("provider-local/vms")), []);
}

#[test]
#[ignore = "slow: needs a cluster of its own; `crashes.rs` also covers the example provider"]
fn the_example_program_provides_a_pool() {
    let cluster = Cluster::start(1);
    add_script_provider(&cluster, &repository_root().join("examples/provider/provider.py"));
    let mut provider = start_script_provider(&cluster);
    let flags = ["--provider", "cloud", "--shape", "small", "--idle", "1s", "--lease", "1m"];
    cluster.yard(&[&["pool", "create", "p"], &flags[..]].concat()).run_ok();
    let run_args = [&["run", "--pool", "p"], &SMALL_JOB[..], &["--", "echo", "hello"]].concat();
    assert_eq!(cluster.yard(&run_args).run_ok().stdout, "hello\n");
    await_true("the pool is empty", || machines(&cluster, "p").is_empty());
    // The example keeps the VMs of each cluster in a directory of its own. The only other directory
    // is `gang`, which all its agents share as their `gang_dir`.
    let cluster_directories = subdirectories(cluster.home.path("vms"));
    let mut cluster_directories =
        cluster_directories.into_iter().filter(|directory| !directory.ends_with("gang"));
    assert_eq!(cluster_directories.next().map(subdirectories), Some(Vec::new()));
    let log = fs::read_to_string(cluster.dev_path("cloud.log")).expect("there is a log");
    assert!(log.contains("deletion confirmed") && !log.contains("yard-join-"), "{log}");

    let config = cluster.dev_path("cloud.toml").display().to_string();
    cluster
        .yard(&["provider", "--config", &config])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["in use by another process"]);
    process::Process::find(provider.pid().cast_signed()).expect("the provider runs").terminate();
    await_true("the provider has exited", || provider.try_exit_code() == Some(0));
}

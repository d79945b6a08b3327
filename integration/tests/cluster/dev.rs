//! `yard dev`: the first start, a stop with running jobs, a restart, and a reset.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, Home, await_true, process, require_root};
use serde_json::Value;

/// The name of each daemon, and whether it runs, according to `yard dev status`. That command must
/// exit with `expected_exit_code`: 0 if the daemons run, and 1 if they are stopped.
fn daemon_states(home: &Home, expected_exit_code: i32) -> Vec<(String, bool)> {
    let status =
        home.yard(&["dev", "status", "-o", "json"]).run_expecting(expected_exit_code).json();
    let items = status["items"].as_array().cloned().unwrap_or_default();
    let string_field = |item: &Value, key: &str| item[key].as_str().unwrap_or_default().to_string();
    items
        .iter()
        .map(|item| (string_field(item, "name"), string_field(item, "state") == "running"))
        .collect()
}

fn all_daemons_with_state(is_running: bool) -> Vec<(String, bool)> {
    [COORDINATOR, "n1", "n2"].map(|name| (name.to_string(), is_running)).into()
}

fn all_running() -> Vec<(String, bool)> {
    all_daemons_with_state(true)
}

fn all_stopped() -> Vec<(String, bool)> {
    all_daemons_with_state(false)
}

#[test]
fn first_start_creates_a_cluster_and_reset_removes_it() {
    let home = Home::new();
    home.yard(&["dev", "status"]).run_expecting(exit_code::NOT_FOUND);
    home.yard(&["run", "--", "true"])
        .run_expecting(exit_code::UNREACHABLE)
        .assert_stderr_has(&["error"]);

    let first_start = home.yard(&["dev", "--detach"]).run_ok();
    first_start.assert_stderr_has(&["n1 is up: ", "n2 is up: ", "context dev"]);
    assert_eq!(first_start.stdout, "", "progress messages belong on stderr");
    assert_eq!(daemon_states(&home, 0), all_running());
    assert_eq!(home.yard(&["run", "--", "echo", "hello"]).run_ok().stdout, "hello\n");
    // A second `yard dev` starts only the daemons that are missing.
    home.yard(&["dev", "--detach"]).run_ok();
    let nodes = home.yard(&["node", "ls", "-o", "name"]).run_ok();
    assert_eq!(nodes.stdout, "n1\nn2\n");

    home.yard(&["dev", "reset"]).run_expecting(exit_code::USAGE).assert_stderr_has(&["--yes"]);
    home.yard(&["dev", "reset", "--yes"]).run_ok();
    assert!(!home.path("data/yard/dev").exists());
    home.yard(&["dev", "status"]).run_expecting(exit_code::NOT_FOUND);
    assert_eq!(process::processes_mentioning_path(&home.path("data")), [], "no process may remain");
    home.yard(&["ls"]).run_expecting(exit_code::UNREACHABLE);
}

#[test]
fn reset_lists_its_paths_and_keeps_foreign_files() {
    let cluster = Cluster::start(1);
    cluster.yard(&["run", "--", "echo", "hello"]).run_ok();
    let foreign_files = ["notes", "coordinator/data/set.csv", "n1/logs/2026/01/a", "n1/trash/old"];
    for path in foreign_files.map(|name| cluster.dev_path(name)) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "").unwrap();
    }
    let line = |verb: &str, name: &str| format!("{verb:6}  {}", cluster.dev_path(name).display());
    let unconfirmed_reset = cluster.yard(&["dev", "reset"]).run_expecting(exit_code::USAGE);
    unconfirmed_reset.assert_stderr_has(&[&line("delete", "n1/logs/0"), &line("keep", "notes")]);
    let reset = cluster.yard(&["dev", "reset", "--yes"]).run_ok();
    reset.assert_stderr_has(&[&line("kept", "n1/trash/old")]);
    assert_eq!(reset.stderr.matches("  kept ").count(), foreign_files.len(), "{reset}");
    assert!(foreign_files.iter().all(|name| cluster.dev_path(name).exists()));
}

#[test]
fn stop_leaves_no_process_and_the_next_start_retries_the_job() {
    let cluster = Cluster::start_with_short_lease(2);
    let finished_job = cluster.submit(&["--", "bash", "-c", "exit 9"]);
    assert_eq!(cluster.wait(finished_job), 9);
    // The job's ranks wait at the gate until the test opens it with an exit code.
    let gate = Gate::new(&cluster, "long");
    let job = gate.submit(&cluster, &["--nodes", "2"]);
    let ranks = [0, 1].map(|rank| gate.await_process_of_rank(rank));

    let stop_result = cluster.yard(&["dev", "stop"]).run_ok();
    stop_result
        .assert_stderr_has(&["stopped 1 running attempt;", "the development cluster is stopped"]);
    assert!(ranks.iter().all(|rank| !rank.is_alive()), "`yard dev stop` must kill the ranks");
    // The gates and all of the cluster's files are under the home directory.
    let home = cluster.home.path("");
    assert_eq!(process::processes_mentioning_path(&home), [], "no process may remain");
    assert_eq!(daemon_states(&cluster.home, 1), all_stopped());

    cluster.start_stopped_daemons();
    assert_eq!(daemon_states(&cluster.home, 0), all_running());
    for rank in [0, 1] {
        assert_eq!(gate.await_rank_starts(rank, 2).len(), 2, "rank {rank} must start once more");
    }
    gate.open_with_exit_code(5);
    assert_eq!(cluster.wait(job), 5);
    assert_eq!(cluster.job(job)["attempt"], 2);
    assert_eq!(cluster.wait(finished_job), 9, "a finished job must keep its result");
}

#[test]
fn concurrent_first_starts_do_not_conflict() {
    let homes = [Home::new(), Home::new(), Home::new()];
    let starts =
        homes.each_ref().map(|home| home.yard(&["dev", "--nodes", "1", "--detach"]).spawn());
    let results = starts.map(|start| start.wait());
    for home in &homes {
        home.yard(&["dev", "reset", "--yes"]).run_ok();
    }
    for result in results {
        assert_eq!(result.exit_code, 0, "{result}");
    }
}

#[test]
fn reset_removes_the_cgroup_of_an_agent_that_runs_as_root() {
    require_root();
    let cluster = Cluster::start(1);
    cluster.yard(&["run", "--", "true"]).run_ok();
    let settings = std::fs::read_to_string(cluster.dev_path("n1.toml"))
        .expect("the configuration file exists");
    let cgroup_name = settings.split("cgroup = \"").nth(1).and_then(|rest| rest.split('"').next());
    let cgroup_name = cgroup_name.expect("the agent has a cgroup").to_string();
    let find_cgroups = || {
        let find_output = std::process::Command::new("find")
            .args(["/sys/fs/cgroup", "-type", "d", "-name", &cgroup_name])
            .output()
            .expect("find can be run");
        String::from_utf8_lossy(&find_output.stdout).into_owned()
    };
    let log = std::fs::read_to_string(cluster.dev_path("n1.log")).expect("there is a log");
    assert_ne!(find_cgroups(), "", "this test needs a writable /sys/fs/cgroup: {log}");
    cluster.yard(&["dev", "reset", "--yes"]).run_ok();
    assert_eq!(find_cgroups(), "");
}

#[test]
fn labels_place_a_gang_in_one_rack_and_survive_a_change_of_gpus() {
    let cluster = Cluster::start_with_flags(3, &["--label=rack=b", "--label=n1:rack=a"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("dev --detach --label n4:rack=a")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["there is no node \"n4\""]);
    yard("dev --detach --label rack=c").run_ok().assert_stderr_has(&["keep their labels"]);
    yard("dev stop").run_ok();
    yard("dev --detach --gpus-fake 1").run_ok();
    yard("run --nodes 2 --gpus 1 --cpus 0.1 --set place.within=rack -- true").run_ok();
    let events = yard("events last").run_ok().stdout;
    assert!(events.contains("on n2,n3") || events.contains("on n3,n2"), "{events}");

    yard("node drain n1").run_ok();
    await_true("only the GPUs of n2 and n3 are free", || {
        yard("cluster status").run_ok().stdout.contains("2 free of 3")
    });
}

#[test]
fn a_fake_load_decides_which_job_is_stopped_as_idle() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake=2", "--gpus-fake-load=90"]);
    cluster.yard(&["queue", "set", "default", "--idle-gpu-stop=1s"]).run_ok();
    // A short stall threshold makes the node take a sample every second.
    let submit = |flags: &[&str]| {
        let command = ["--gpus=1", "--set=stall.warn=9s", "--", "sleep", "600"];
        cluster.submit(&[flags, &command].concat()).to_string()
    };
    let busy_job = submit(&[]);
    let idle_job = submit(&["--env=FAKE_GPU_LOAD=0"]);
    let stdout_of = |subcommand, job: &str| cluster.yard(&[subcommand, job]).run_ok().stdout;
    await_true("the idle job is held", || stdout_of("why", &idle_job).contains("GPUs were idle"));
    await_true("the load is shown", || stdout_of("show", &busy_job).contains("90% of 1 GPU"));
    assert_eq!(cluster.json(&["show", &busy_job])["state"], "Running");
}

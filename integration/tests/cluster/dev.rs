//! `yard dev`: the first start, a stop with running jobs, a restart, and a reset.

use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, Home, need_root, process};
use serde_json::Value;

/// The name of each daemon, and whether it runs, according to `yard dev status`.
fn states(home: &Home, expected_exit_code: i32) -> Vec<(String, bool)> {
    let status = home.yard(&["dev", "status", "-o", "json"]).exits(expected_exit_code).json();
    let items = status["items"].as_array().cloned().unwrap_or_default();
    let text = |item: &Value, key: &str| item[key].as_str().unwrap_or_default().to_string();
    items.iter().map(|item| (text(item, "name"), text(item, "state") == "running")).collect()
}

fn all(is_running: bool) -> Vec<(String, bool)> {
    [COORDINATOR, "n1", "n2"].map(|name| (name.to_string(), is_running)).into()
}

fn all_running() -> Vec<(String, bool)> {
    all(true)
}

fn all_stopped() -> Vec<(String, bool)> {
    all(false)
}

#[test]
fn from_nothing_to_nothing() {
    let home = Home::new();
    home.yard(&["dev", "status"]).exits(66);
    home.yard(&["run", "--", "true"]).exits(69).says(&["error"]);

    let first_start = home.yard(&["dev", "--detach"]).ok();
    first_start.says(&["n1 is up: ", "n2 is up: ", "context dev"]);
    assert_eq!(first_start.out, "", "progress messages belong on stderr");
    assert_eq!(states(&home, 0), all_running());
    assert_eq!(home.yard(&["run", "--", "echo", "hello"]).ok().out, "hello\n");
    // A second `yard dev` starts only the daemons that are missing.
    home.yard(&["dev", "--detach"]).ok();
    let nodes = home.yard(&["node", "ls", "-o", "name"]).ok();
    assert_eq!(nodes.out, "n1\nn2\n");

    home.yard(&["dev", "reset"]).exits(64).says(&["--yes"]);
    home.yard(&["dev", "reset", "--yes"]).ok();
    assert!(!home.path("data/yard/dev").exists());
    home.yard(&["dev", "status"]).exits(66);
    assert_eq!(process::started_with(&home.path("data")), [], "processes are left");
    home.yard(&["ls"]).exits(69);
}

#[test]
fn a_stop_leaves_no_process_and_a_start_brings_the_job_back() {
    let cluster = Cluster::start_with_short_lease(2);
    let gate = Gate::new(&cluster, "long");
    let job = gate.submit(&cluster, &["--nodes", "2"]);
    let ranks = [0, 1].map(|rank| gate.only_process(rank));
    let finished_job = cluster.submit(&["--", "bash", "-c", "exit 9"]);
    assert_eq!(cluster.wait(finished_job), 9);

    let stop_result = cluster.yard(&["dev", "stop"]).ok();
    stop_result.says(&["the development cluster is stopped"]);
    assert!(ranks.iter().all(|rank| !rank.lives()), "ranks survived `yard dev stop`");
    // The gates and all of the cluster's files are under the home directory.
    let home = cluster.home.path("");
    assert_eq!(process::started_with(&home), [], "processes are left");
    assert_eq!(states(&cluster.home, 1), all_stopped());

    cluster.start_again();
    assert_eq!(states(&cluster.home, 0), all_running());
    for rank in [0, 1] {
        assert_eq!(gate.starts(rank, 2).len(), 2, "rank {rank} was started once more");
    }
    gate.open(5);
    assert_eq!(cluster.wait(job), 5);
    assert_eq!(cluster.job(job)["attempt"], 2);
    assert_eq!(cluster.wait(finished_job), 9, "a finished job keeps its result");
}

#[test]
fn two_first_starts_at_once_do_not_meet() {
    let homes = [Home::new(), Home::new(), Home::new()];
    let starts =
        homes.each_ref().map(|home| home.yard(&["dev", "--nodes", "1", "--detach"]).spawn());
    let results = starts.map(|start| start.end());
    for home in &homes {
        home.yard(&["dev", "reset", "--yes"]).ok();
    }
    for result in results {
        assert_eq!(result.code, 0, "{result}");
    }
}

#[test]
fn a_reset_leaves_no_control_group_as_root() {
    need_root();
    let cluster = Cluster::start(1);
    cluster.yard(&["run", "--", "true"]).ok();
    let settings =
        std::fs::read_to_string(cluster.dev("n1.toml")).expect("the configuration file exists");
    let cgroup_name = settings.split("cgroup = \"").nth(1).and_then(|rest| rest.split('"').next());
    let cgroup_name = cgroup_name.expect("the agent has a cgroup").to_string();
    let find_cgroups = || {
        let find = std::process::Command::new("find")
            .args(["/sys/fs/cgroup", "-type", "d", "-name", &cgroup_name])
            .output()
            .expect("find can be run");
        String::from_utf8_lossy(&find.stdout).into_owned()
    };
    let log = std::fs::read_to_string(cluster.dev("n1.log")).expect("there is a log");
    assert_ne!(find_cgroups(), "", "this test needs a writable /sys/fs/cgroup: {log}");
    cluster.yard(&["dev", "reset", "--yes"]).ok();
    assert_eq!(find_cgroups(), "");
}

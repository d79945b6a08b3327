//! Runs the commands of the recovery runbook, docs/operating/bad-day.md, so that the page stays
//! consistent with the program.

use crate::addresses::set_config_value;
use crate::exit_code;
use crate::members::{ReplicatedCluster, coordinator_process_name};
use crate::world::gate::Gate;
use crate::world::yard::program;
use crate::world::{COORDINATOR, Cluster, Port, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// A fake `systemctl` that starts, stops and restarts the coordinator and the agent. `$DEV` is the
/// directory of `yard dev`, with each daemon's configuration, log and PID file.
const FAKE_SYSTEMCTL: &str = r#"#!/bin/bash
set -eu
case "$2" in
    yard-coordinator) daemon=coordinator arguments="coordinator run" ;;
    yard-agent) daemon=n1 arguments="agent run" ;;
esac
if [ "$1" != start ]; then
    pid=$(cut -d' ' -f1 "$DEV/$daemon.pid")
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
fi
if [ "$1" != stop ]; then
    setsid yard $arguments --config "$DEV/$daemon.toml" </dev/null >>"$DEV/$daemon.log" 2>&1 &
    echo $! >"$DEV/$daemon.pid"
fi
"#;

/// The runbook's text, and the cluster on which its commands run.
struct Runbook<'a> {
    cluster: &'a Cluster,
    text: String,
    /// Paths, addresses and commands of the runbook, each with its replacement in this test.
    replacements: Vec<(String, String)>,
}

impl Runbook<'_> {
    fn new<'a>(cluster: &'a Cluster, ports: &[Port; 3]) -> Runbook<'a> {
        let root =
            Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the repository");
        let text =
            fs::read_to_string(root.join("docs/operating/bad-day.md")).expect("the page exists");
        let dev_path = |name: &str| cluster.dev_path(name).display().to_string();
        let config_file = dev_path("coordinator.toml");
        let mut replacements = vec![
            ("/etc/yard/agent.toml".into(), dev_path("n1.toml")),
            ("/var/lib/yard/coordinator".into(), dev_path(COORDINATOR)),
            // The runbook moves the surviving coordinator's data directory here before a restore.
            ("/var/lib/yard/left".into(), dev_path("left")),
            ("coordinator login".into(), format!("coordinator login --config {config_file}")),
            ("coordinator address".into(), format!("coordinator address --config {config_file}")),
            ("coordinator restore".into(), format!("coordinator restore --config {config_file}")),
        ];
        let example_addresses = ["10.0.0.11:7100", "10.0.0.12:7100", "10.0.0.13:7100"];
        replacements.extend(
            example_addresses.map(String::from).into_iter().zip(ports.iter().map(Port::address)),
        );
        let programs_dir = cluster.home.program_overrides_dir();
        fs::create_dir_all(&programs_dir).expect("a directory can be created");
        let systemctl = programs_dir.join("systemctl");
        fs::write(&systemctl, FAKE_SYSTEMCTL).expect("a file can be written");
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755))
            .expect("the file is writable");
        Runbook { cluster, text, replacements }
    }

    /// The code blocks in the section with this heading.
    fn code_blocks(&self, heading: &str) -> Vec<String> {
        let (_, section) = self.text.split_once(&format!("\n## {heading}\n")).expect(heading);
        let section = section.split("\n## ").next().unwrap_or_default();
        let blocks: Vec<String> =
            section.split("```\n").skip(1).step_by(2).map(String::from).collect();
        assert!(!blocks.is_empty(), "{heading} has no commands");
        blocks
    }

    /// Runs a block, asserts that it succeeds, and returns its stdout and stderr.
    fn run_block(&self, block: &str) -> String {
        let (has_succeeded, output_text) = self.try_block(block);
        assert!(has_succeeded, "{block}\n{output_text}");
        output_text
    }

    /// Runs a block. Returns whether it succeeded, and its stdout and stderr.
    fn try_block(&self, block: &str) -> (bool, String) {
        let mut script = block.to_string();
        for (original, replacement) in &self.replacements {
            script = script.replace(original, replacement);
        }
        let home = &self.cluster.home;
        let yard_dir =
            program().parent().expect("the program has a parent directory").to_path_buf();
        let path = std::env::var("PATH").unwrap_or_default();
        let path =
            format!("{}:{}:{path}", home.program_overrides_dir().display(), yard_dir.display());
        let result = Command::new("bash")
            .args(["-euc", &script])
            .current_dir(home.work_dir())
            .env("PATH", path)
            .env("HOME", home.path(""))
            .env("XDG_CONFIG_HOME", home.path("config"))
            .env("XDG_DATA_HOME", home.path("data"))
            .env("DEV", self.cluster.dev_path(""))
            .env_remove("YARD_CONTEXT")
            .env_remove("YARD_ADDR")
            .output()
            .expect("bash can be started");
        let output_texts =
            [result.stdout, result.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        // `yard doctor` exits with 1 when it finds a problem, which is acceptable here.
        (result.status.success() || block.trim() == "yard doctor", output_texts.concat())
    }
}

#[test]
fn runbook_commands_work() {
    let replicated =
        ReplicatedCluster::add_coordinators_to(Cluster::start(1), "longest_lease_ms = 60000\n");
    let cluster = &replicated.cluster;
    let ports = [(); 3].map(|()| Port::reserve());
    let runbook = Runbook::new(cluster, &ports);
    // The job's rank waits at the gate until the test opens it with an exit code.
    let gate = Gate::new(cluster, "bad-day");
    let job = gate.submit(cluster, &[]);
    let rank = gate.await_process_of_rank(0);
    cluster.yard(&["user", "add", "ann"]).run_ok();

    // The only administrator loses their credentials.
    fs::remove_dir_all(cluster.home.path("config/yard")).expect("the directory exists");
    cluster.yard(&["ls"]).run_expecting(exit_code::UNREACHABLE);
    let output_text = runbook.run_block(&runbook.code_blocks("No administrator can log in")[0]);
    assert!(output_text.contains("yard-login-"), "{output_text}");

    // All coordinators get new addresses. Coordinator 1 keeps running until the runbook restarts
    // it.
    [2, 3].iter().for_each(|id| cluster.kill(&coordinator_process_name(*id)));
    for (id, port) in (1..=3).zip(&ports) {
        set_config_value(
            cluster,
            &coordinator_process_name(id),
            "listen",
            &format!("{:?}", port.address()),
        );
    }
    let spawn_coordinator = |id| {
        let file_name = format!("{}.toml", coordinator_process_name(id));
        let file = cluster.dev_path(&file_name).display().to_string();
        cluster.yard(&["coordinator", "run", "--config", &file]).spawn()
    };
    let other_coordinators = [2, 3].map(spawn_coordinator);
    // Remove the agent's `coordinators` setting, which the runbook adds again: first give the line
    // a known text, and then delete it.
    set_config_value(cluster, "n1", "coordinators", "[]");
    let text = fs::read_to_string(cluster.dev_path("n1.toml")).expect("the file exists");
    fs::write(cluster.dev_path("n1.toml"), text.replace("coordinators = []\n", ""))
        .expect("the file is writable");
    let [coordinator_block, agent_block, user_block] =
        &runbook.code_blocks("The coordinators have new addresses")[..]
    else {
        panic!("expected blocks for coordinators, agents and users");
    };
    runbook.run_block(coordinator_block);
    runbook.run_block(agent_block);
    await_true("a leader is found", || {
        let (_, output_text) = runbook.try_block(user_block);
        output_text.contains("Leader")
    });
    await_true("the node is up", || cluster.json(&["node", "show", "n1"])["state"] == "Up");
    assert!(rank.is_alive(), "the job must keep running");

    // Two coordinators are lost permanently.
    await_true("all coordinators are up to date", || {
        let status = cluster.json(&["cluster", "status"]);
        let members = status["members"].as_array().cloned().unwrap_or_default();
        members.iter().all(|member| member["lag_entries"] == 0)
    });
    drop(other_coordinators);
    for id in [2, 3] {
        fs::remove_dir_all(cluster.dev_path(&coordinator_process_name(id)))
            .expect("the directory exists");
    }
    let doctor_result = cluster.yard(&["doctor"]).run_expecting(1);
    assert!(
        doctor_result.stdout.contains("no quorum") && doctor_result.stdout.contains("bad-day.md"),
        "{doctor_result}"
    );
    let status = cluster.json(&["cluster", "status"]);
    assert!(status["leader"].is_null() && status["alarms"][0]["code"] == "Y3013", "{status}");
    runbook.run_block(&runbook.code_blocks("Quorum is permanently lost")[0]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    assert!(cluster.yard(&["user", "ls", "-o", "name"]).run_ok().stdout.contains("ann"));

    runbook.run_block(&runbook.code_blocks("A clock was wrong")[0]);
    runbook.run_block(&runbook.code_blocks("A disk is full")[0]);
}

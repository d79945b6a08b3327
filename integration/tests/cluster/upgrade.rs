//! Rolling upgrades, with two versions of `yard` in one cluster: the *current* one, and a simulated
//! *next* one. The tests follow `docs/operating/upgrade.md`: they upgrade one daemon at a time,
//! roll back, and raise the feature level, which cannot be undone.
//!
//! A job that is submitted through a [`Gate`] runs until the test opens the gate.

use crate::exit_code;
use crate::members::{ReplicatedCluster, coordinator_process_name, coordinator_status};
use crate::world::gate::Gate;
use crate::world::yard::program as current_version_program;
use crate::world::{Cluster, Port, await_true};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use yard_core::command::FEATURE_LEVEL_MAX;

/// The feature level at which the current version creates clusters.
const CURRENT_LEVEL: u32 = FEATURE_LEVEL_MAX.0;
/// The feature level that the next version adds.
const NEXT_LEVEL: u32 = CURRENT_LEVEL + 1;
/// The names of the nodes in a two-node cluster.
const NODES: [&str; 2] = ["n1", "n2"];
/// The exit code of a coordinator whose version is too old for the cluster's feature level.
const TOO_OLD_EXIT_CODE: i32 = 78;
/// A cluster setting that only a command of the next feature level can set.
const NEXT_LEVEL_SETTING: &str = "next";

/// The commands in one section of the upgrade guide, in order.
fn guide_commands(section: &str) -> Vec<String> {
    let guide_path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/upgrade.md");
    let text = fs::read_to_string(guide_path).expect("the page can be read");
    let mut section_commands = Vec::new();
    let mut is_in_section = false;
    let mut is_in_code_block = false;
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            is_in_section = title == section;
        } else if line.starts_with("```") {
            is_in_code_block = !is_in_code_block;
        } else if is_in_section && is_in_code_block {
            let command = line.split('#').next().unwrap_or_default().trim();
            section_commands.push(command.to_string());
        }
    }
    assert!(!section_commands.is_empty(), "{section:?} has no commands");
    section_commands
}

/// Runs the commands in one section of the upgrade guide. Instead of the guide's `install` command,
/// it installs `program`. Instead of `systemctl restart`, it calls `restart_daemon`.
fn follow_guide(cluster: &Cluster, section: &str, program: &Path, restart_daemon: &dyn Fn()) {
    for command in guide_commands(section) {
        match command.as_str() {
            "install -m 755 yard /usr/local/bin/yard" => cluster.home.install(program),
            "systemctl restart yard-coordinator" | "systemctl restart yard-agent" => {
                restart_daemon()
            }
            command => {
                let args: Vec<&str> = command.split(' ').collect();
                assert_eq!(args[0], "yard", "the page has a command of another kind: {command}");
                cluster.yard(&args[1..]).run_ok();
            }
        }
    }
}

/// Stops a daemon gracefully, and starts it again with the installed program.
fn restart_gracefully(cluster: &Cluster, daemon: &str) {
    let process = cluster.daemon(daemon);
    process.terminate();
    process.await_exit();
    cluster.start_stopped_daemons();
}

fn program_version(program: &Path, cluster: &Cluster) -> String {
    let version_line = cluster.home.yard_with_program(program, &["-V"]).run_ok().stdout;
    version_line
        .trim()
        .strip_prefix("yard ")
        .expect("the line starts with the program's name")
        .to_string()
}

/// Installs `program`, restarts one coordinator, and waits until it has caught up, as the guide
/// describes.
fn upgrade_coordinator(cluster: &Cluster, id: u64, program: &Path) {
    follow_guide(cluster, "The coordinators", program, &|| {
        restart_gracefully(cluster, &coordinator_process_name(id))
    });
    let version = program_version(program, cluster);
    await_true(&format!("coordinator {id} is up to date at {version}"), || {
        coordinator_status(cluster, id)
            .is_some_and(|status| status["lag_entries"] == 0 && status["version"] == version)
    });
}

/// Installs `program`, restarts one agent, and waits until its node is `Up` with that version.
fn upgrade_agent(cluster: &Cluster, node: &str, program: &Path) {
    follow_guide(cluster, "The agents", program, &|| restart_gracefully(cluster, node));
    let version = program_version(program, cluster);
    await_true(&format!("{node} is up at {version}"), || {
        let details = cluster.json(&["node", "show", node]);
        details["state"] == "Up" && details["agent_version"] == version
    });
}

/// Checks that the coordinators' states never diverged, and that no coordinator panicked.
fn assert_states_consistent(cluster: &Cluster) {
    let status = cluster.json(&["cluster", "status"]);
    assert_eq!(status["alarms"].as_array().map(Vec::len), Some(0), "{status}");
    for id in 1..=3 {
        let log =
            fs::read_to_string(cluster.dev_path(&format!("{}.log", coordinator_process_name(id))));
        let log = log.expect("every coordinator has a log");
        for failure_text in ["coordinators differ", "cannot be compared", "panicked"] {
            assert!(!log.contains(failure_text), "coordinator {id}: {log}");
        }
    }
}

/// Sets a stop flag when dropped, so that the client thread stops even if the test panics.
/// Otherwise, its thread scope would wait forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Checks the cluster while coordinator 1 runs the current version and the others run the next one.
fn check_mixed_versions(replicated: &ReplicatedCluster) {
    let cluster = &replicated.cluster;
    let refusal =
        cluster.yard(&["cluster", "raise-level", "--yes"]).run_expecting(exit_code::REJECTED);
    let version = program_version(&current_version_program(), cluster);
    let blocker_message =
        format!("coordinator 1 (version {version}) supports levels up to {CURRENT_LEVEL}");
    refusal.assert_stderr_has(&["[Y3007]", &blocker_message]);
    let status = cluster.yard(&["cluster", "status"]).run_ok().stdout;
    assert!(status.contains(&format!("until these coordinators support {NEXT_LEVEL}")), "{status}");
    // Clients of both versions work, whichever version the leader runs.
    for program in [current_version_program(), cluster.home.next_version_program()] {
        let args = ["run", "--cpus", "0.1", "--memory", "32MiB", "--", "echo", "both"];
        let result = cluster.home.yard_with_program(&program, &args).run_ok();
        assert_eq!(result.stdout, "both\n");
        cluster.home.yard_with_program(&program, &["cluster", "status"]).run_ok();
    }
}

/// After the level was raised, the current version is too old: it can neither run as a coordinator
/// nor join. Its error names the fix, and the other coordinators keep serving.
fn check_old_version_is_refused(replicated: &ReplicatedCluster) {
    let cluster = &replicated.cluster;
    let third_process = cluster.daemon(&coordinator_process_name(3));
    third_process.terminate();
    third_process.await_exit();
    let config_file = cluster.dev_path("coordinator-3.toml").display().to_string();
    let run_args = ["coordinator", "run", "--config", &config_file];
    let version = program_version(&cluster.home.next_version_program(), cluster);
    let install_hint = format!("install version {version} or a later one");
    // A second start is refused in the same way.
    for _ in 0..2 {
        let result = cluster
            .home
            .yard_with_program(&current_version_program(), &run_args)
            .run_expecting(TOO_OLD_EXIT_CODE);
        let level_message = format!("the cluster is at feature level {NEXT_LEVEL}");
        result.assert_stderr_has(&["[Y3007]", &level_message, &install_hint, "nothing is lost"]);
    }
    let job = cluster.submit(&["--", "true"]);
    cluster.start_stopped_daemons();
    await_true("coordinator 3 is back", || {
        coordinator_status(cluster, 3)
            .is_some_and(|status| status["lag_entries"] == 0 && status["reachable"] == true)
    });
    assert_eq!(cluster.wait(job), 0);

    let port = Port::reserve();
    let data_dir = cluster.home.path("fourth").display().to_string();
    let address = port.address();
    let first_address = cluster.port.address();
    let token = cluster.yard(&["cluster", "token"]).run_ok().stdout;
    let join_args =
        ["coordinator", "join", &first_address, "-", "--address", &address, "--folder", &data_dir];
    let refusal = cluster
        .home
        .yard_with_program(&current_version_program(), &join_args)
        .input(&token)
        .run_expecting(exit_code::REJECTED);
    refusal.assert_stderr_has(&["(Y3007)", &install_hint, "the token is still valid"]);
    cluster
        .yard(&join_args)
        .input(&token)
        .run_ok()
        .assert_stderr_has(&["this machine is coordinator 4"]);
}

#[test]
fn coordinators_are_upgraded_one_by_one_and_back_until_the_level_is_raised() {
    let replicated = ReplicatedCluster::add_coordinators_to(
        Cluster::start_upgradable(1),
        "longest_lease_ms = 60000\n",
    );
    let cluster = &replicated.cluster;
    let gate = Gate::new(cluster, "long");
    let job = gate.submit(cluster, &[]);
    let rank = gate.await_process_of_rank(0);
    let should_stop = AtomicBool::new(false);
    let acked_jobs = std::thread::scope(|scope| {
        let stop_guard = StopOnDrop(&should_stop);
        let client = scope.spawn(|| {
            let mut acked_jobs = Vec::new();
            while !should_stop.load(Ordering::Relaxed) {
                // This panics if no coordinator responds before the client's retry deadline.
                acked_jobs.push(cluster.submit(&["--", "true"]));
                // The pause keeps the load steady, and leaves most of the CPU to the cluster.
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
            acked_jobs
        });
        for id in [2, 3, 1] {
            if id == 1 {
                check_mixed_versions(&replicated);
            }
            upgrade_coordinator(cluster, id, &cluster.home.next_version_program());
        }
        // Until the level is raised, commands of the next feature level are refused, and a rollback
        // is still possible.
        let refusal = cluster
            .yard(&["config", "set", NEXT_LEVEL_SETTING, "1"])
            .run_expecting(exit_code::REJECTED);
        let level_message = format!(
            "needs feature level {NEXT_LEVEL}, but the cluster is at level {CURRENT_LEVEL}"
        );
        refusal.assert_stderr_has(&["[Y2013]", &level_message]);
        let leader = replicated.await_leader();
        upgrade_coordinator(cluster, leader, &current_version_program());
        upgrade_coordinator(cluster, leader, &cluster.home.next_version_program());
        assert_states_consistent(cluster);
        drop(stop_guard);
        client.join().expect("every command is answered")
    });
    let status = cluster.yard(&["cluster", "status"]).run_ok().stdout;
    assert!(status.contains("`yard cluster raise-level`"), "{status}");
    follow_guide(cluster, "Raising the level", &cluster.home.next_version_program(), &|| ());
    cluster.yard(&["config", "set", NEXT_LEVEL_SETTING, "set by the new command"]).run_ok();
    check_old_agent_is_reported(cluster);
    check_level_raise_is_audited_once(cluster);
    let settings = cluster.yard(&["config", "ls"]).run_ok().stdout;
    assert!(settings.contains("set by the new command"), "{settings}");
    check_old_version_is_refused(&replicated);
    let settings = cluster.yard(&["config", "ls"]).run_ok().stdout;
    assert!(settings.contains("set by the new command"), "{settings}");
    assert_states_consistent(cluster);

    let distinct_jobs: BTreeSet<u64> = acked_jobs.iter().copied().collect();
    assert_eq!(distinct_jobs.len(), acked_jobs.len(), "two jobs have the same id: {acked_jobs:?}");
    let job_args: Vec<String> = acked_jobs.iter().map(u64::to_string).collect();
    let wait_args: Vec<&str> =
        ["wait"].into_iter().chain(job_args.iter().map(String::as_str)).collect();
    cluster.yard(&wait_args).run_ok();
    assert_eq!(gate.await_process_of_rank(0), rank, "the rank was restarted");
    let rank_exit_code = 5;
    gate.open_with_exit_code(rank_exit_code);
    assert_eq!(cluster.wait(job), i32::from(rank_exit_code));
    assert_eq!(cluster.job(job)["attempt"], 1);
}

/// Requests the next level a second time. Checks that this command and `yard doctor` both warn of
/// the agent that still runs the current version.
fn check_old_agent_is_reported(cluster: &Cluster) {
    let next_version = program_version(&cluster.home.next_version_program(), cluster);
    let warning = format!("is older than {next_version}, on 1 node: n1");
    cluster
        .yard(&["cluster", "raise-level", &NEXT_LEVEL.to_string(), "--yes"])
        .run_ok()
        .assert_stderr_has(&[&warning]);
    let doctor = cluster.yard(&["doctor"]).run();
    assert!(doctor.stdout.contains(&warning), "{doctor}");
}

fn check_level_raise_is_audited_once(cluster: &Cluster) {
    let audit = cluster.json(&["audit", "--user", "(admin)"]);
    let records = audit["items"].as_array().expect("a list");
    assert_eq!(records.iter().map(|record| &record["action"]).collect::<Vec<_>>(), ["raise-level"]);
}

/// Runs a gang on both nodes, whichever versions their agents have.
fn check_gang_runs(cluster: &Cluster) {
    let args = ["run", "--nodes", "2", "--cpus", "0.1", "--memory", "32MiB", "--", "true"];
    cluster.yard(&args).run_ok();
}

#[test]
fn mixed_agent_and_coordinator_versions_work_and_ranks_survive_agent_upgrades() {
    let cluster = Cluster::start_upgradable(2);
    check_gang_runs(&cluster);
    // One agent runs the next version. The coordinator and the other agent run the current one.
    upgrade_agent(&cluster, "n1", &cluster.home.next_version_program());
    check_gang_runs(&cluster);
    // Now the coordinator runs the next version, with one agent of each version.
    follow_guide(&cluster, "The coordinators", &cluster.home.next_version_program(), &|| {
        restart_gracefully(&cluster, &coordinator_process_name(1))
    });
    await_true("the coordinator is of the next version", || {
        coordinator_status(&cluster, 1).is_some_and(|status| {
            status["version"] == program_version(&cluster.home.next_version_program(), &cluster)
        })
    });
    check_gang_runs(&cluster);
    let gang_gate = Gate::new(&cluster, "both");
    let gang_job = gang_gate.submit(&cluster, &["--nodes", "2"]);
    let single_node_jobs = NODES.map(|node| {
        let gate = Gate::new(&cluster, node);
        let node_selector = format!("place.only_nodes=[{node}]");
        (gate.submit(&cluster, &["--set", &node_selector]), gate)
    });
    let find_ranks = || {
        let single_node_ranks =
            single_node_jobs.iter().map(|(_, gate)| gate.await_process_of_rank(0));
        let gang_ranks = [0, 1].map(|rank| gang_gate.await_process_of_rank(rank));
        gang_ranks.into_iter().chain(single_node_ranks).collect::<Vec<_>>()
    };
    let original_ranks = find_ranks();
    let original_shims: Vec<_> = original_ranks.iter().map(|rank| rank.shim()).collect();
    // Each agent adopts shims of the other version: n2 is upgraded, and n1 is rolled back.
    upgrade_agent(&cluster, "n2", &cluster.home.next_version_program());
    upgrade_agent(&cluster, "n1", &current_version_program());
    assert_eq!(find_ranks(), original_ranks, "ranks were restarted");
    assert_eq!(
        original_ranks.iter().map(|rank| rank.shim()).collect::<Vec<_>>(),
        original_shims,
        "shims were restarted"
    );
    // Each job exits with a different code, to show that the adopted shims report the right one.
    for (rank_exit_code, (job, gate)) in (31..).zip(&single_node_jobs) {
        gate.open_with_exit_code(rank_exit_code);
        assert_eq!(cluster.wait(*job), i32::from(rank_exit_code), "job {job}");
    }
    let gang_exit_code = 33;
    gang_gate.open_with_exit_code(gang_exit_code);
    assert_eq!(cluster.wait(gang_job), i32::from(gang_exit_code));
    for job in single_node_jobs.iter().map(|(job, _)| *job).chain([gang_job]) {
        assert_eq!(cluster.job(job)["attempt"], 1);
    }
}

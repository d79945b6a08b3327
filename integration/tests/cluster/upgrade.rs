//! Two versions of the program in one cluster: upgraded one by one as `docs/operating/upgrade.md`
//! says, back again, and across the point of no return.

use crate::members::{Trio, member, part};
use crate::world::gate::Gate;
use crate::world::yard::program;
use crate::world::{Cluster, Port, await_true};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use yard_core::command::FEATURE_LEVEL_MAX;

/// The feature level that clusters of this version begin with, and the one after it.
const LEVEL: u32 = FEATURE_LEVEL_MAX.0;
const NEXT: u32 = LEVEL + 1;
/// What nodes are called, to look at their agents.
const NODES: [&str; 2] = ["n1", "n2"];

/// The commands of a chapter of the page, in order.
fn commands(chapter: &str) -> Vec<String> {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/upgrade.md");
    let text = fs::read_to_string(page).expect("the page can be read");
    let mut found = Vec::new();
    let mut here = false;
    let mut open = false;
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            here = title == chapter;
        } else if line.starts_with("```") {
            open = !open;
        } else if here && open {
            let command = line.split('#').next().unwrap_or_default().trim();
            found.push(command.to_string());
        }
    }
    assert!(!found.is_empty(), "{chapter:?} has no commands");
    found
}

/// Does what a chapter of the page says. `restart` is what restarting means on this machine,
/// `program` what is installed.
fn follow(cluster: &Cluster, chapter: &str, program: &Path, restart: &dyn Fn()) {
    for command in commands(chapter) {
        match command.as_str() {
            "install -m 755 yard /usr/local/bin/yard" => cluster.home.install(program),
            "systemctl restart yard-coordinator" | "systemctl restart yard-agent" => restart(),
            command => {
                let words: Vec<&str> = command.split(' ').collect();
                assert_eq!(words[0], "yard", "the page has a command of another kind: {command}");
                cluster.yard(&words[1..]).ok();
            }
        }
    }
}

/// Stops a part in order, and starts it with the program that is installed.
fn restart(cluster: &Cluster, part: &str) {
    let process = cluster.part(part);
    process.terminate();
    process.await_end();
    cluster.start_again();
}

fn version(program: &Path, cluster: &Cluster) -> String {
    let told = cluster.home.yard_of(program, &["-V"]).ok().out;
    told.trim().strip_prefix("yard ").expect("it says what it is").to_string()
}

/// Installs a program and restarts one coordinator, as the page says; waits as it says.
fn upgrade_member(cluster: &Cluster, id: u64, program: &Path) {
    follow(cluster, "The coordinators", program, &|| restart(cluster, &part(id)));
    let version = version(program, cluster);
    await_true(&format!("member {id} is up to date at {version}"), || {
        member(cluster, id).is_some_and(|it| it["lag_entries"] == 0 && it["version"] == version)
    });
}

/// The same with an agent.
fn upgrade_agent(cluster: &Cluster, node: &str, program: &Path) {
    follow(cluster, "The agents", program, &|| restart(cluster, node));
    let version = version(program, cluster);
    await_true(&format!("{node} is up at {version}"), || {
        let it = cluster.json(&["node", "show", node]);
        it["state"] == "Up" && it["agent_version"] == version
    });
}

/// No member ever held something else than another one.
fn assert_agreed(cluster: &Cluster) {
    let status = cluster.json(&["cluster", "status"]);
    assert_eq!(status["alarms"].as_array().map(Vec::len), Some(0), "{status}");
    for id in 1..=3 {
        let log = fs::read_to_string(cluster.dev(&format!("{}.log", part(id))));
        let log = log.expect("every member has a log");
        for word in ["coordinators differ", "cannot be compared", "panicked"] {
            assert!(!log.contains(word), "member {id}: {log}");
        }
    }
}

/// Lets a client end, also when the test fails: it is waited for.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// While members of both versions are there.
fn between(trio: &Trio) {
    let cluster = &trio.cluster;
    let refused = cluster.yard(&["cluster", "raise-level", "--yes"]).exits(1);
    let version = version(&program(), cluster);
    let named = format!("coordinator 1 (version {version}) supports levels up to {LEVEL}");
    refused.says(&["[Y3007]", &named]);
    let status = cluster.yard(&["cluster", "status"]).ok().out;
    assert!(status.contains(&format!("until these coordinators support {NEXT}")), "{status}");
    // Clients of both versions, whoever leads.
    for program in [program(), cluster.home.next_version()] {
        let words = ["run", "--cpus", "0.1", "--memory", "32MiB", "--", "echo", "both"];
        let ran = cluster.home.yard_of(&program, &words).ok();
        assert_eq!(ran.out, "both\n");
        cluster.home.yard_of(&program, &["cluster", "status"]).ok();
    }
}

/// After the raise: who is too old is told so, and the others go on.
fn too_old(trio: &Trio) {
    let cluster = &trio.cluster;
    let third = cluster.part(&part(3));
    third.terminate();
    third.await_end();
    let settings = cluster.dev("coordinator-3.toml").display().to_string();
    let run = ["coordinator", "run", "--config", &settings];
    let version = version(&cluster.home.next_version(), cluster);
    let install = format!("install version {version} or a later one");
    for _ in 0..2 {
        let ended = cluster.home.yard_of(&program(), &run).exits(78);
        let level = format!("the cluster is at feature level {NEXT}");
        ended.says(&["[Y3007]", &level, &install, "nothing is lost"]);
    }
    let job = cluster.submit(&["--", "true"]);
    cluster.start_again();
    await_true("member 3 is back", || {
        member(cluster, 3).is_some_and(|it| it["lag_entries"] == 0 && it["reachable"] == true)
    });
    assert_eq!(cluster.wait(job), 0);

    let port = Port::reserve();
    let folder = cluster.home.path("fourth").display().to_string();
    let address = port.address();
    let first = cluster.port.address();
    let token = cluster.yard(&["cluster", "token"]).ok().out;
    let join = ["coordinator", "join", &first, "-", "--address", &address, "--folder", &folder];
    let refused = cluster.home.yard_of(&program(), &join).input(&token).exits(1);
    refused.says(&["(Y3007)", &install, "the token is still valid"]);
    cluster.yard(&join).input(&token).ok().says(&["this machine is coordinator 4"]);
}

#[test]
fn coordinators_are_upgraded_one_by_one_and_back_until_the_level_is_raised() {
    let trio = Trio::around(Cluster::start_to_upgrade(1), "longest_lease_ms = 60000\n");
    let cluster = &trio.cluster;
    let gate = Gate::new(cluster, "long");
    let job = gate.submit(cluster, &[]);
    let rank = gate.only_process(0);
    let over = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let ending = Ending(&over);
        let client = scope.spawn(|| {
            let mut acked = Vec::new();
            while !over.load(Ordering::Relaxed) {
                // Ends with another code than 0 if nobody answered in all of its patience.
                acked.push(cluster.submit(&["--", "true"]));
                // A steady load, which leaves the CPU to the cluster.
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
            acked
        });
        for id in [2, 3, 1] {
            if id == 1 {
                between(&trio);
            }
            upgrade_member(cluster, id, &cluster.home.next_version());
        }
        // The level holds new things back, and the way back open.
        let early = cluster.yard(&["config", "set", "next", "1"]).exits(1);
        let needs = format!("needs feature level {NEXT}, but the cluster is at level {LEVEL}");
        early.says(&["[Y2013]", &needs]);
        let leader = trio.leader();
        upgrade_member(cluster, leader, &program());
        upgrade_member(cluster, leader, &cluster.home.next_version());
        assert_agreed(cluster);
        drop(ending);
        client.join().expect("every command is answered")
    });
    let status = cluster.yard(&["cluster", "status"]).ok().out;
    assert!(status.contains("`yard cluster raise-level`"), "{status}");
    follow(cluster, "Raising the level", &cluster.home.next_version(), &|| ());
    cluster.yard(&["config", "set", "next", "set by the new command"]).ok();
    the_old_agent_is_named(cluster);
    the_raise_is_audited_once(cluster);
    let settings = cluster.yard(&["config", "ls"]).ok().out;
    assert!(settings.contains("set by the new command"), "{settings}");
    too_old(&trio);
    let settings = cluster.yard(&["config", "ls"]).ok().out;
    assert!(settings.contains("set by the new command"), "{settings}");
    assert_agreed(cluster);

    let distinct: BTreeSet<u64> = acked.iter().copied().collect();
    assert_eq!(distinct.len(), acked.len(), "two jobs with one number: {acked:?}");
    let ids: Vec<String> = acked.iter().map(u64::to_string).collect();
    let wait: Vec<&str> = ["wait"].into_iter().chain(ids.iter().map(String::as_str)).collect();
    cluster.yard(&wait).ok();
    assert_eq!(gate.only_process(0), rank, "another process");
    gate.open(5);
    assert_eq!(cluster.wait(job), 5);
    assert_eq!(cluster.job(job)["attempt"], 1);
}

fn the_old_agent_is_named(cluster: &Cluster) {
    let next = version(&cluster.home.next_version(), cluster);
    let finding = format!("is older than {next}, on 1 node: n1");
    cluster.yard(&["cluster", "raise-level", &NEXT.to_string(), "--yes"]).ok().says(&[&finding]);
    let doctor = cluster.yard(&["doctor"]).run();
    assert!(doctor.out.contains(&finding), "{doctor}");
}

fn the_raise_is_audited_once(cluster: &Cluster) {
    let audit = cluster.json(&["audit", "--user", "(admin)"]);
    let records = audit["items"].as_array().expect("a list");
    assert_eq!(records.iter().map(|record| &record["action"]).collect::<Vec<_>>(), ["raise-level"]);
}

/// A gang over both nodes, by agents of whatever versions there are.
fn gang_works(cluster: &Cluster) {
    let words = ["run", "--nodes", "2", "--cpus", "0.1", "--memory", "32MiB", "--", "true"];
    cluster.yard(&words).ok();
}

#[test]
fn agents_of_both_versions_work_with_coordinators_of_both_and_ranks_notice_nothing() {
    let cluster = Cluster::start_to_upgrade(2);
    gang_works(&cluster);
    // An agent of the next version, with a coordinator and another agent of this one.
    upgrade_agent(&cluster, "n1", &cluster.home.next_version());
    gang_works(&cluster);
    // Agents of both, with a coordinator of the next one.
    follow(&cluster, "The coordinators", &cluster.home.next_version(), &|| {
        restart(&cluster, &part(1))
    });
    await_true("the coordinator is of the next version", || {
        member(&cluster, 1)
            .is_some_and(|it| it["version"] == version(&cluster.home.next_version(), &cluster))
    });
    gang_works(&cluster);
    let both = Gate::new(&cluster, "both");
    let gang = both.submit(&cluster, &["--nodes", "2"]);
    let ones = NODES.map(|node| {
        let gate = Gate::new(&cluster, node);
        let only = format!("place.only_nodes=[{node}]");
        (gate.submit(&cluster, &["--set", &only]), gate)
    });
    let ranks = || {
        let of_ones = ones.iter().map(|(_, gate)| gate.only_process(0));
        [0, 1].map(|rank| both.only_process(rank)).into_iter().chain(of_ones).collect::<Vec<_>>()
    };
    let before = ranks();
    let shims: Vec<_> = before.iter().map(|rank| rank.shim()).collect();
    // Each agent takes over shims of the other version: forth on one machine, back on the other.
    upgrade_agent(&cluster, "n2", &cluster.home.next_version());
    upgrade_agent(&cluster, "n1", &program());
    assert_eq!(ranks(), before, "other processes");
    assert_eq!(before.iter().map(|rank| rank.shim()).collect::<Vec<_>>(), shims, "other shims");
    for (code, (job, gate)) in (31..).zip(&ones) {
        gate.open(code);
        assert_eq!(cluster.wait(*job), i32::from(code), "exact");
    }
    both.open(33);
    assert_eq!(cluster.wait(gang), 33);
    for job in ones.iter().map(|(job, _)| *job).chain([gang]) {
        assert_eq!(cluster.job(job)["attempt"], 1);
    }
}

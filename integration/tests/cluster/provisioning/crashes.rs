//! Tests that kill real processes between a provider call and its reply.
//!
//! `fake_cloud.py` kills the provider service, the coordinator or itself, before or after a call
//! takes effect. All checks use the fake cloud's own log of calls, and its VM directories.

use super::providers::{add_script_provider, start_script_provider};
use super::{await_machines, machines, subdirectories};
use crate::documents::repository_root;
use crate::seeded_rng::SeededRng;
use crate::world::process::{self, Process};
use crate::world::yard::RunningCommand;
use crate::world::{COORDINATOR, Cluster, await_true, create_private_dir};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

/// The process that a crash kills.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KillTarget {
    Provider,
    Coordinator,
    /// `fake_cloud.py` itself, which the provider service runs for each call.
    CloudScript,
}

/// The parameters of one crash. Any 18 consecutive seeds cover each combination of `call`, `target`
/// and `dies_before_effect`.
#[derive(Clone, Copy, Debug)]
struct CrashSpec {
    seed: u64,
    /// The provider call during which the target dies: `create`, `delete` or `reboot`.
    call: &'static str,
    target: KillTarget,
    /// Whether the target dies before the call takes effect.
    dies_before_effect: bool,
    /// Whether the call's effect is delayed: the script keeps running after the provider is killed,
    /// and acts only once the cluster has deleted the call's machine.
    is_effect_delayed: bool,
    /// How long the call pauses after the kill.
    delay_ms: u64,
    machine_count: usize,
}

impl CrashSpec {
    fn new(seed: u64) -> CrashSpec {
        let mut rng = SeededRng::new(seed, "provider crashes");
        let call = ["create", "delete", "reboot"][(seed % 3) as usize];
        let targets = [KillTarget::Provider, KillTarget::Coordinator, KillTarget::CloudScript];
        // Shift the target by one every three seeds, so that nine seeds pair each call with each
        // target.
        let target = targets[((seed + seed / 3) % 3) as usize];
        let dies_before_effect = seed % 18 >= 9;
        CrashSpec {
            seed,
            call,
            target,
            dies_before_effect,
            // Effects are delayed only in every other cycle of 18 seeds, so that the same crash
            // also runs without a delay.
            is_effect_delayed: target == KillTarget::Provider
                && dies_before_effect
                && seed % 36 < 18,
            delay_ms: rng.in_range(0, 600),
            machine_count: if call == "reboot" { 1 } else { rng.in_range(1, 3) as usize },
        }
    }
}

/// A cluster whose provider uses the fake cloud.
struct FakeCloudCluster {
    provider: RunningCommand,
    cluster: Cluster,
}

impl FakeCloudCluster {
    fn start() -> FakeCloudCluster {
        let cluster = Cluster::start(1);
        create_private_dir(&cluster.home.path("vms"));
        let script = repository_root().join("integration/tests/cluster/provisioning/fake_cloud.py");
        add_script_provider(&cluster, &script);
        FakeCloudCluster { provider: start_script_provider(&cluster), cluster }
    }

    /// Returns a path in the fake cloud's directory.
    fn cloud_path(&self, name: &str) -> PathBuf {
        self.cluster.home.path("vms").join(name)
    }

    fn create_pool(&self, pool: &str, flags: &[&str]) {
        let provider_flags = ["--provider", "cloud", "--shape", "small", "--lease", "1m"];
        self.cluster
            .yard(&[&["pool", "create", pool], &provider_flags[..], flags].concat())
            .run_ok();
    }

    fn run_crash(&mut self, crash: CrashSpec) {
        println!("{crash:?}");
        let pool = format!("p{}", crash.seed);
        let count = crash.machine_count.to_string();
        match crash.call {
            "create" => {
                self.create_pool(&pool, &[]);
                assert!(self.inject_crash(crash, &["pool", "scale", &pool, &count]));
                await_machines(&self.cluster, &pool, crash.machine_count, "Idle");
            }
            "delete" => {
                self.create_pool(&pool, &["--min", &count]);
                await_machines(&self.cluster, &pool, crash.machine_count, "Idle");
                assert!(self.inject_crash(crash, &["pool", "scale", &pool, "0"]));
            }
            _ => {
                let boot_timeout_s = 3;
                return self.run_reboot_crash(crash, boot_timeout_s);
            }
        }
        self.empty_pool_and_check(crash, &pool);
    }

    /// Runs a crash during a reboot call. To cause that call, it lets a machine hang while booting,
    /// and then shortens the pool's boot timeout.
    fn run_reboot_crash(&mut self, crash: CrashSpec, boot_timeout_s: u64) {
        // In the fake cloud, VMs whose names start with `hang` boot only after a reboot.
        let pool = format!("hang{}t{boot_timeout_s}", crash.seed);
        self.create_pool(&pool, &["--initial", "1"]);
        await_machines(&self.cluster, &pool, 1, "Booting");
        let shorten_timeout_args =
            ["pool", "set", &pool, "--boot-timeout", &format!("{boot_timeout_s}s")];
        if !self.inject_crash(crash, &shorten_timeout_args) {
            // On a busy host, the timeout can expire again before the reboot call, so that the
            // machine is deleted instead. Retry with a longer timeout.
            return self.run_reboot_crash(crash, 2 * boot_timeout_s);
        }
        self.cluster.yard(&["pool", "set", &pool, "--boot-timeout", "10m"]).run_ok();
        await_true("the machine is ready, or was deleted", || {
            machines(&self.cluster, &pool).iter().all(|machine| machine["state"] == "Idle")
        });
        self.empty_pool_and_check(crash, &pool);
    }

    /// Writes `crash` to `fault.json` for the fake cloud, runs the `yard` command that causes the
    /// provider call, and restarts the target. Returns false if the call never happens, because the
    /// VM was deleted first.
    fn inject_crash(&mut self, crash: CrashSpec, command: &[&str]) -> bool {
        let target = match crash.target {
            KillTarget::Provider => Process::find(self.provider.pid().cast_signed()),
            KillTarget::Coordinator => Some(self.cluster.daemon(COORDINATOR)),
            KillTarget::CloudScript => None,
        };
        assert_eq!(
            target.is_none(),
            crash.target == KillTarget::CloudScript,
            "the provider has exited"
        );
        // The fake cloud creates `fault.struck` at the kill and `fault.done` after the call. A
        // delayed call waits for the test to create `fault.release`.
        for name in ["fault.struck", "fault.done", "fault.release"] {
            let _ = fs::remove_file(self.cloud_path(name));
        }
        let fault = json!({
            "call": crash.call, "before": crash.dies_before_effect, "late": crash.is_effect_delayed,
            "delay_ms": crash.delay_ms, "pid": target.map(|target| target.pid),
        });
        fs::write(self.cloud_path("fault.new"), fault.to_string()).expect("a file can be written");
        fs::rename(self.cloud_path("fault.new"), self.cloud_path("fault.json"))
            .expect("a file can be renamed");
        // The coordinator may die before it has answered.
        let running_command = self.cluster.yard(command).spawn();
        let is_vm_deleted = || crash.call == "reboot" && self.live_vms().is_empty();
        await_true("the fault strikes", || {
            self.cloud_path("fault.struck").exists() || is_vm_deleted()
        });
        // The fake cloud renames `fault.json` when the call begins, so a remaining file means that
        // the call did not happen.
        if fs::remove_file(self.cloud_path("fault.json")).is_ok() {
            return false;
        }
        target.into_iter().for_each(Process::await_exit);
        match crash.target {
            KillTarget::Provider => self.provider = start_script_provider(&self.cluster),
            KillTarget::Coordinator => self.cluster.start_stopped_daemons(),
            KillTarget::CloudScript => {}
        }
        running_command.wait();
        true
    }

    /// Empties the pool, and checks that no VM was leaked or created twice.
    fn empty_pool_and_check(&self, crash: CrashSpec, pool: &str) {
        self.cluster.yard(&["pool", "scale", pool, "0"]).run_ok();
        await_true("the pool is empty", || machines(&self.cluster, pool).is_empty());
        // An interrupted call that is still running could create its VM again at any time. So check
        // immediately only if that call has finished, or if its effect is delayed until this test
        // creates `fault.release` below.
        if crash.is_effect_delayed || self.cloud_path("fault.done").exists() {
            assert_eq!(self.live_vms(), [] as [String; 0], "reported as deleted, but they exist");
        }
        fs::write(self.cloud_path("fault.release"), "").expect("a file can be written");
        await_true("the interrupted call has finished", || self.cloud_path("fault.done").exists());
        await_true("no VM is leaked", || self.live_vms().is_empty());
        await_true("no agent is leaked", || {
            let processes = process::processes_mentioning_path(&self.cloud_path(""));
            processes.iter().all(|process| !process.command_line().contains("agent.toml"))
        });

        let calls = self.logged_calls();
        // Only create calls name a pool.
        let create_calls: Vec<&Value> =
            calls.iter().filter(|entry| entry["pool"] == pool).collect();
        let distinct_values = |key: &str| -> BTreeSet<String> {
            create_calls.iter().map(|entry| entry[key].to_string()).collect()
        };
        let request_hash_key = "digest";
        assert_eq!(
            distinct_values("name").len(),
            crash.machine_count,
            "duplicates: {create_calls:#?}"
        );
        assert_eq!(
            distinct_values(request_hash_key).len(),
            crash.machine_count,
            "a repeated request differs"
        );
        // In the log, `existed` and `exists` are whether the VM was there before and after the
        // call, and `late` marks a call whose effect was delayed.
        let is_first_creation =
            |entry: &&&Value| entry["existed"] == false && entry["late"] == false;
        assert_eq!(
            create_calls.iter().filter(is_first_creation).count(),
            crash.machine_count,
            "{create_calls:#?}"
        );
        if crash.is_effect_delayed && crash.call == "create" {
            assert!(
                create_calls.iter().any(|entry| entry["late"] == true && entry["exists"] == true)
            );
        }
    }

    /// Returns the create, delete and reboot calls that the fake cloud has logged.
    fn logged_calls(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.cloud_path("ledger.jsonl")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).expect("the ledger is JSON")).collect()
    }

    /// The VMs that the cluster has created and that still exist. Only their directories contain a
    /// join token.
    fn live_vms(&self) -> Vec<String> {
        let vms = subdirectories(self.cloud_path("")).into_iter().flat_map(subdirectories);
        vms.filter(|vm| vm.join("token").exists()).map(|vm| vm.display().to_string()).collect()
    }

    /// Checks the handling of two kinds of VMs that the fake cloud adds. The VM named `stranger`
    /// has the cluster's tag but no machine record, and must be reported. Another cluster's VMs
    /// have the same names as this cluster's. No call may have affected either kind.
    fn check_foreign_vms(&self) {
        await_true("the unknown VM is reported", || {
            let services = self.cluster.json(&["service", "ls"]);
            services["items"][0]["unknown_machines"] == json!(["stranger"])
        });
        let calls = self.logged_calls();
        let tag = calls[0]["cluster"].as_str().expect("a tag");
        for entry in &calls {
            let name = entry["name"].as_str().expect("a name");
            assert!(entry["cluster"] == tag && name != "stranger", "{entry}");
            assert!(self.cloud_path("other-cluster").join(name).exists(), "{entry}");
        }
    }
}

fn run_crashes(seeds: Range<u64>) {
    let mut cluster = FakeCloudCluster::start();
    seeds.map(CrashSpec::new).for_each(|crash| cluster.run_crash(crash));
    cluster.check_foreign_vms();
}

#[test]
fn killing_the_provider_or_coordinator_during_a_call_leaks_no_vm() {
    run_crashes(0..2);
}

#[test]
#[ignore = "slow: needs several minutes"]
fn fifty_crashes_neither_leak_nor_duplicate_a_vm() {
    let seed = std::env::var("YARD_SEED").ok().map(|seed| seed.parse().expect("a number"));
    run_crashes(seed.map_or(0..50, |seed| seed..seed + 1));
}

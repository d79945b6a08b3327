//! Managed pools as an operator uses them, with the `local` provider.

use super::{local_agent, local_vms};
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::yard::Yard;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;

/// A job that takes a whole machine of the pool `vms`.
const WHOLE: [&str; 6] = ["--pool", "vms", "--cpus", "1", "--memory", "32MiB"];

/// A command line without quotes.
fn yard(cluster: &Cluster, line: &str) -> Yard {
    cluster.yard(&line.split_whitespace().collect::<Vec<_>>())
}

/// Creates the pool `vms`. Its lease is long, so that a busy host loses no node.
fn create(cluster: &Cluster, flags: &str) {
    let line = format!("pool create vms --provider local --shape 1cpu-512mb --lease 1m {flags}");
    yard(cluster, &line).ok().says(&["1cpu-512mb: 1 CPU, 512MiB memory"]);
}

fn submit(cluster: &Cluster, flags: &[&str], script: &str) -> u64 {
    let ran = cluster.yard(&[&["submit"][..], &WHOLE, flags, &["--", script]].concat()).ok();
    ran.out.trim().parse().unwrap_or_else(|_| panic!("no id: {ran}"))
}

fn pool(cluster: &Cluster) -> Value {
    cluster.json(&["pool", "show", "vms"])["managed"].take()
}

/// The names of the machines that are not deleted, or of all with `--all`.
fn machines(cluster: &Cluster, flags: &str) -> Vec<String> {
    let listed = yard(cluster, &format!("machine ls -o name {flags}")).ok();
    listed.out.lines().map(String::from).collect()
}

/// Waits until the pool has no machine, and checks that neither a node nor a VM remains.
fn await_empty(cluster: &Cluster) {
    await_true("the pool is empty", || machines(cluster, "").is_empty());
    await_true("its nodes are removed", || cluster.json(&["pool", "show", "vms"])["nodes"] == 0);
    assert!(local_vms(cluster).is_empty(), "{:?}", local_vms(cluster));
}

#[test]
fn a_pool_grows_from_zero_for_an_array_and_a_gang_and_shrinks_again() {
    let cluster = Cluster::start(1);
    create(&cluster, "--max 2 --idle 1h --price $3600/h");
    blocked_jobs_order_nothing(&cluster);

    // Three tasks need three machines, and the maximum allows two.
    let gate = Gate::new(&cluster, "array");
    let array = submit(&cluster, &["--array", "0-2"], &gate.script());
    gate.starts(0, 2);
    let busy = pool(&cluster);
    assert_eq!((&busy["target"], &busy["machines"]["busy"]), (&2.into(), &2.into()), "{busy}");
    assert_eq!(busy["hourly_micros"], 7_200_000_000_u64);
    let name = &machines(&cluster, "")[0];
    assert_eq!(cluster.json(&["node", "show", name])["machine"]["shape"], "1cpu-512mb");
    yard(&cluster, "pool rm vms").exits(1).says(&["2 busy", "yard pool scale vms 0 --wait"]);
    yard(&cluster, "pool set vms --price 7200").ok().says(&["applies only to new machines"]);
    gate.open(0);
    assert_eq!(cluster.wait(array), 0);
    yard(&cluster, "pool set vms --idle 0s").ok();
    await_empty(&cluster);
    assert_eq!(machines(&cluster, "--all").len(), 2);
    // At 3600 per hour, a millisecond costs a thousandth. Each machine's cost is exact.
    let time = pool(&cluster)["time"].take();
    assert!(time["busy_ms"].as_u64() > Some(0), "{time}");
    assert_eq!(time["cost_micros"].as_u64(), time["total_ms"].as_u64().map(|ms| ms * 1_000));
    let usage = cluster.json(&["usage", "--by", "pool"])["items"][0].take();
    let [cost, hours] = ["cost", "cpu_hours"].map(|key| usage[key].as_f64().unwrap());
    assert!(usage["name"] == "vms" && (cost / hours - 3_600.0).abs() < 1e-6, "{usage}");

    // Even without an idle time, the first machine of a gang waits for the second.
    let gang = submit(&cluster, &["--nodes", "2"], "echo rank $YARD_RANK was here");
    assert_eq!(cluster.wait(gang), 0);
    await_empty(&cluster);
    assert_eq!(machines(&cluster, "--all").len(), 4);
    let logs = yard(&cluster, &format!("logs {gang}")).ok();
    assert!(logs.out.contains("rank 0 was here") && logs.out.contains("rank 1 was here"), "{logs}");
    settings_are_checked_and_kept(&cluster);
}

fn blocked_jobs_order_nothing(cluster: &Cluster) {
    yard(cluster, "queue create full --prefer spot").ok();
    yard(cluster, "queue set full --tasks-max 0 --priority 1").ok();
    assert_eq!(cluster.json(&["queue", "show", "full"])["capacity_order"], "SpotFirst");
    let held = submit(cluster, &["--hold"], "true");
    let over_quota = submit(cluster, &["--queue", "full"], "true");
    // The target includes the machines that the autoscaler is about to order.
    assert_eq!(pool(cluster)["target"], 0);
    assert_eq!(machines(cluster, "--all"), [""; 0]);
    yard(cluster, &format!("cancel {held} {over_quota}")).ok();
}

fn settings_are_checked_and_kept(cluster: &Cluster) {
    // This is the call that a client without managed pools makes.
    yard(cluster, "pool set vms --description plain").ok();
    assert_eq!(pool(cluster)["max"], 2);
    let unknown = yard(cluster, "pool create typo --provider locl --shape 1cpu-1gb").exits(66);
    unknown.says(&["no provider \"locl\"", "the cluster has local"]);
    let mistyped = yard(cluster, "pool set vms --shape 2cpu-4g").exits(1);
    mistyped.says(&["invalid shape \"2cpu-4g\"", "yard pool set vms --shape"]);
    yard(cluster, "pool scale vms 1 --wait").exits(1).says(&["invalid shape"]);
    yard(cluster, "pool scale default 1").exits(1).says(&["has no provider"]);
    yard(cluster, "machine rm n1").exits(1).says(&["installed by hand"]);
    // A pool whose setup cannot be set is not left behind.
    yard(cluster, "pool create half --provider local --shape 1cpu-1gb --setup missing").exits(1);
    yard(cluster, "pool show half").exits(66);
    yard(cluster, "pool rm vms").ok();
}

#[test]
fn a_resize_requeues_terminates_or_awaits_running_jobs() {
    let cluster = Cluster::start(1);
    create(&cluster, "--idle 1h");
    let gate = Gate::new(&cluster, "job");
    let saves = gate.folder().join("saves");
    // The job records each checkpoint request, and reports a checkpoint.
    let script = format!(
        "(until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done; echo saved >> {0}; \
         yard report --checkpoint {0} --step $YARD_ATTEMPT) & {1}",
        saves.display(),
        gate.script()
    );
    let saved = || fs::read_to_string(&saves).unwrap_or_default().lines().count();
    let checkpoint = format!("checkpoint={{dir: {}, notice: 1m}}", gate.folder().display());
    let no_retries = "retry={infra: 0, preempted: 0}";
    let job = submit(&cluster, &["--set", &checkpoint, "--set", no_retries], &script);
    // The leader requests a checkpoint only from a job that it knows to be running.
    let runs = || await_true("the job runs", || cluster.job(job)["state"] == "Running");
    gate.starts(0, 1);
    runs();

    let requeued = yard(&cluster, "pool scale vms 0 --wait").ok();
    let fate = format!("job {job} will get a checkpoint request, and be stopped and requeued");
    requeued.says(&["fixed at 0 machines", "--min 0 --max 4", &fate, "has 0 machines"]);
    assert_eq!((saved(), &cluster.job(job)["state"]), (1, &"Queued".into()));

    yard(&cluster, "pool scale vms 1 --wait").ok().says(&["has 1 machine"]);
    gate.starts(0, 2);
    runs();
    yard(&cluster, "pool scale vms 0 --running terminate --wait").ok().says(&["be cancelled"]);
    assert_eq!((saved(), &cluster.job(job)["state"]), (2, &"Cancelled".into()));

    yard(&cluster, "pool set vms --max 1").ok();
    let job = submit(&cluster, &["--set", &checkpoint], &script);
    gate.starts(0, 3);
    let waiting = yard(&cluster, "pool scale vms 0 --running wait --wait --timeout 1s").exits(124);
    waiting.says(&[&format!("job {job} will finish first"), "1 draining"]);
    let forced = format!("machine rm --force {}", machines(&cluster, "")[0]);
    yard(&cluster, &forced).exits(64).says(&["will be lost", "will be killed", "--yes"]);
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!((saved(), gate.starts(0, 3).len()), (2, 3));
    await_empty(&cluster);
}

#[test]
fn a_killed_spot_machine_is_replaced_and_costs_no_retry() {
    let cluster = Cluster::start(1);
    create(&cluster, "--spot --max 1 --idle 1h");
    // The loss is detected when the lease expires.
    yard(&cluster, "pool set vms --lease 0s").ok();
    let gate = Gate::new(&cluster, "job");
    let job = submit(&cluster, &["--set", "retry={infra: 0, preempted: 0}"], &gate.script());
    let rank = gate.only_process(0);
    let first = machines(&cluster, "").remove(0);
    let doomed = [local_agent(&cluster, &first), rank.shim(), rank];
    doomed.iter().for_each(|process| process.freeze());
    doomed.iter().for_each(|process| process.kill());
    gate.starts(0, 2);
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    let shown = await_some("the first machine is deleted", || {
        Some(cluster.json(&["machine", "show", &first])).filter(|it| it["state"] == "Deleted")
    });
    assert_eq!(shown["reason"], "Reclaimed", "{shown}");

    let second = machines(&cluster, "").remove(0);
    yard(&cluster, &format!("machine rm {second} --wait")).ok().says(&["draining", "deleted"]);
    await_empty(&cluster);
}

#[test]
#[ignore = "slow: needs two boot timeouts"]
fn a_failing_setup_causes_a_reboot_a_replacement_and_an_open_circuit_breaker() {
    let cluster = Cluster::start(1);
    create(&cluster, "--boot-timeout 10s --setup-command false");
    let stopped = yard(&cluster, "pool scale vms 3 --wait").exits(1);
    stopped.says(&["setup script failed", "circuit breaker is open", "--reset-backoff"]);
    let open = pool(&cluster);
    assert!(open["paused_for_ms"].as_u64() > Some(0), "{open}");
    assert!(yard(&cluster, "pool ls").ok().out.contains("circuit breaker open"));

    let first = machines(&cluster, "--all").remove(0);
    let show = format!("machine show {first}");
    let shown = await_some("the first machine is deleted", || {
        Some(cluster.json(&["machine", "show", &first])).filter(|it| it["state"] == "Deleted")
    });
    assert_eq!((&shown["reason"], &shown["reboots"]), (&"SetupFailed".into(), &1.into()));
    let text = yard(&cluster, &show).ok();
    assert!(text.out.contains("  boot log:\n  | "), "{text}");

    yard(&cluster, "user add ann").ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).ok();
    let hidden = ann.yard(&["machine", "show", &first]).ok();
    assert!(hidden.out.contains("only operators") && !hidden.out.contains("  | "), "{hidden}");
    ann.yard(&["pool", "scale", "vms", "0"]).exits(77);
    ann.yard(&["machine", "rm", &first]).ok().says(&["already deleted"]);

    // A new setup script closes the circuit breaker.
    yard(&cluster, "pool set vms --setup-command true").ok();
    await_true("three machines are ready", || pool(&cluster)["machines"]["idle"] == 3);
    ann.yard(&["machine", "rm", &machines(&cluster, "").pop().expect("there are three")]).exits(77);
}

#[test]
#[ignore = "slow: needs a restore and a provider's periodic list"]
fn a_restore_keeps_known_machines_and_reports_newer_ones() {
    let cluster = Cluster::start(1);
    create(&cluster, "--min 2 --idle 1h");
    yard(&cluster, "pool scale vms 2 --wait").ok();
    let known = machines(&cluster, "");
    let run_on_both = |script: &str| {
        let job = submit(&cluster, &["--nodes", "2", "--outputs", "model"], script);
        assert_eq!(cluster.wait(job), 0);
        job
    };
    let before = run_on_both("echo before; seq 1000 > $YARD_OUTPUT_MODEL/weights");
    let backup = cluster.home.path("backup").display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &backup]).ok();

    // After the backup, a job runs and one machine is replaced.
    let later = [run_on_both("seq 10000"), run_on_both("echo later")];
    let kept = &known[0];
    let removed = &known[1];
    yard(&cluster, &format!("machine rm {removed} --wait")).ok().says(&["orders replacements"]);
    yard(&cluster, "pool scale vms 2 --wait").ok();
    let newer = machines(&cluster, "").pop().expect("there are two");
    let process = local_agent(&cluster, kept);

    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev(COORDINATOR), cluster.dev("former")).expect("a directory can be moved");
    let address = cluster.port.address();
    let directory = cluster.dev(COORDINATOR);
    let directory = directory.display().to_string();
    let restore = ["coordinator", "restore", &backup, "--folder", &directory, "--yes"];
    cluster.yard(&[&restore[..], &["--address", &address]].concat()).ok();
    cluster.start_again();

    await_true("the newer VM is reported", || pool(&cluster)["unknown_vms"][0] == newer.as_str());
    await_true("the removed machine is replaced again", || {
        let names = machines(&cluster, "");
        names.len() == 2 && !names.contains(removed)
    });
    assert_eq!(cluster.wait(submit(&cluster, &["--nodes", "2"], "true")), 0);
    assert!(process.lives() && machines(&cluster, "").contains(kept));

    // Results that the restored cluster cannot locate keep their machine, and are all named.
    yard(&cluster, "pool scale vms 0").ok();
    let shown = await_some("the machine is kept", || {
        Some(yard(&cluster, "pool show vms").ok().out).filter(|text| text.contains("is kept"))
    });
    let jobs = format!("of jobs {} {}:", later[0], later[1]);
    assert!(shown.contains(&jobs) && shown.contains("/logs on the machine"), "{shown}");
    let doctor = yard(&cluster, "doctor").run();
    assert!(doctor.out.contains(&format!("machine {kept} is kept")), "{doctor}");
    let machine = yard(&cluster, &format!("machine show {kept} -o json")).ok().json();
    assert!(machine["unsaved"]["bytes"].as_u64() > Some(48_894), "{machine}");
    yard(&cluster, &format!("machine rm {kept} --force --yes --wait")).ok();
    await_true("the pool is empty", || machines(&cluster, "").is_empty());
    let shown = yard(&cluster, "pool show vms").ok();
    assert!(shown.out.contains("1 unknown VM") && shown.out.contains(&newer), "{shown}");
    assert!(matches!(&local_vms(&cluster)[..], [only] if only.ends_with(&newer)));
    evacuated_copies_are_in_a_backup(&cluster, before);
}

/// `job` wrote a line and the output `model` on machines that are deleted.
fn evacuated_copies_are_in_a_backup(cluster: &Cluster, job: u64) {
    let path = |name: &str| cluster.home.path(name).display().to_string();
    let small = cluster.yard(&["cluster", "snapshot", "save", &path("small"), "--no-copies"]).ok();
    small.says(&[&format!("output copies of job {job}"), "a restore LOSES these files"]);
    cluster.yard(&["cluster", "snapshot", "save", &path("full")]).ok();
    cluster.kill(COORDINATOR);
    fs::remove_dir_all(cluster.dev(COORDINATOR)).expect("it is there");
    let address = cluster.port.address();
    let directory = cluster.dev(COORDINATOR);
    let restore = ["coordinator", "restore", &path("full"), "--address", &address, "--yes"];
    cluster.yard(&[&restore[..], &["--folder", &directory.display().to_string()]].concat()).ok();
    cluster.start_again();
    assert!(yard(cluster, &format!("logs {job}")).run().out.contains("before"));
    let shown = yard(cluster, &format!("show {job}")).ok();
    assert!(shown.out.contains("on 1 coordinator until"), "{shown}");
}

//! Managed pools as an operator uses them, with the `local` provider.
//!
//! Long-running jobs wait at a [`Gate`] until the test opens it with an exit code.
//! `gate.await_rank_starts(0, n)` waits until rank 0 has started `n` times.

use super::{local_agent, local_vms};
use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::yard::YardCommand;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;

/// The flags of a job that takes a whole machine of the pool `vms`.
const WHOLE_MACHINE_FLAGS: [&str; 6] = ["--pool", "vms", "--cpus", "1", "--memory", "32MiB"];

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard_line(cluster: &Cluster, line: &str) -> YardCommand {
    cluster.yard(&line.split_whitespace().collect::<Vec<_>>())
}

/// Creates the pool `vms`. Its lease is long, so that no node is marked `Lost` on a busy host.
fn create_pool(cluster: &Cluster, flags: &str) {
    let line = format!("pool create vms --provider local --shape 1cpu-512mb --lease 1m {flags}");
    yard_line(cluster, &line).run_ok().assert_stderr_has(&["1cpu-512mb: 1 CPU, 512MiB memory"]);
}

fn submit(cluster: &Cluster, flags: &[&str], script: &str) -> u64 {
    let result = cluster
        .yard(&[&["submit"][..], &WHOLE_MACHINE_FLAGS, flags, &["--", script]].concat())
        .run_ok();
    result.stdout.trim().parse().unwrap_or_else(|_| panic!("no id: {result}"))
}

/// Returns the `managed` section of `yard pool show vms`.
fn pool_status(cluster: &Cluster) -> Value {
    cluster.json(&["pool", "show", "vms"])["managed"].take()
}

/// Returns the names of the machines that are not deleted, or of all machines with `--all`.
fn machine_names(cluster: &Cluster, flags: &str) -> Vec<String> {
    let listing = yard_line(cluster, &format!("machine ls -o name {flags}")).run_ok();
    listing.stdout.lines().map(String::from).collect()
}

/// Waits until the pool has no machine, and checks that neither a node nor a VM remains.
fn await_empty_pool(cluster: &Cluster) {
    await_true("the pool is empty", || machine_names(cluster, "").is_empty());
    await_true("its nodes are removed", || cluster.json(&["pool", "show", "vms"])["nodes"] == 0);
    assert!(local_vms(cluster).is_empty(), "{:?}", local_vms(cluster));
}

#[test]
fn a_pool_grows_from_zero_for_an_array_and_a_gang_and_shrinks_again() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--max 2 --idle 1h --price $3600/h");
    check_blocked_jobs_order_no_machine(&cluster);

    // Three tasks need three machines, and the maximum allows two.
    let gate = Gate::new(&cluster, "array");
    let array_job = submit(&cluster, &["--array", "0-2"], &gate.script());
    gate.await_rank_starts(0, 2);
    let busy_pool = pool_status(&cluster);
    assert_eq!(
        (&busy_pool["target"], &busy_pool["machines"]["busy"]),
        (&2.into(), &2.into()),
        "{busy_pool}"
    );
    // Two machines cost 7200 per hour. A micro is a millionth of the currency unit.
    assert_eq!(busy_pool["hourly_micros"], 7_200_000_000_u64);
    let machine_name = &machine_names(&cluster, "")[0];
    assert_eq!(cluster.json(&["node", "show", machine_name])["machine"]["shape"], "1cpu-512mb");
    yard_line(&cluster, "pool rm vms")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["2 busy", "yard pool scale vms 0 --wait"]);
    yard_line(&cluster, "pool set vms --price 7200")
        .run_ok()
        .assert_stderr_has(&["applies only to new machines"]);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(array_job), 0);
    yard_line(&cluster, "pool set vms --idle 0s").run_ok();
    await_empty_pool(&cluster);
    assert_eq!(machine_names(&cluster, "--all").len(), 2);
    // At 3600 per hour, a millisecond costs 0.001, which is 1,000 micros. No rounding occurs.
    let metered_time = pool_status(&cluster)["time"].take();
    assert!(metered_time["busy_ms"].as_u64() > Some(0), "{metered_time}");
    assert_eq!(
        metered_time["cost_micros"].as_u64(),
        metered_time["total_ms"].as_u64().map(|total_ms| total_ms * 1_000)
    );
    let usage = cluster.json(&["usage", "--by", "pool"])["items"][0].take();
    let [cost, hours] = ["cost", "cpu_hours"].map(|key| usage[key].as_f64().unwrap());
    assert!(usage["name"] == "vms" && (cost / hours - 3_600.0).abs() < 1e-6, "{usage}");

    // Even with an idle timeout of 0, the gang's first machine is kept until the second is ready.
    let gang = submit(&cluster, &["--nodes", "2"], "echo rank $YARD_RANK was here");
    assert_eq!(cluster.wait(gang), 0);
    await_empty_pool(&cluster);
    assert_eq!(machine_names(&cluster, "--all").len(), 4);
    let logs = yard_line(&cluster, &format!("logs {gang}")).run_ok();
    assert!(
        logs.stdout.contains("rank 0 was here") && logs.stdout.contains("rank 1 was here"),
        "{logs}"
    );
    check_settings_are_validated_and_preserved(&cluster);
}

fn check_blocked_jobs_order_no_machine(cluster: &Cluster) {
    yard_line(cluster, "queue create full --prefer spot").run_ok();
    yard_line(cluster, "queue set full --tasks-max 0 --priority 1").run_ok();
    assert_eq!(cluster.json(&["queue", "show", "full"])["capacity_order"], "SpotFirst");
    let held_job = submit(cluster, &["--hold"], "true");
    let over_quota_job = submit(cluster, &["--queue", "full"], "true");
    // The target includes the machines that the autoscaler is about to order.
    assert_eq!(pool_status(cluster)["target"], 0);
    assert_eq!(machine_names(cluster, "--all"), [""; 0]);
    yard_line(cluster, &format!("cancel {held_job} {over_quota_job}")).run_ok();
}

fn check_settings_are_validated_and_preserved(cluster: &Cluster) {
    // This command's request has no managed settings, like that of a client that predates managed
    // pools. It must not reset those settings.
    yard_line(cluster, "pool set vms --description plain").run_ok();
    assert_eq!(pool_status(cluster)["max"], 2);
    let unknown_provider = yard_line(cluster, "pool create typo --provider locl --shape 1cpu-1gb")
        .run_expecting(exit_code::NOT_FOUND);
    unknown_provider.assert_stderr_has(&["no provider \"locl\"", "the cluster has local"]);
    // A refused change saves none of its parts.
    for (flags, error) in [("--shape 2cpu-4g", "invalid shape \"2cpu-4g\""), ("--max 20000", "max")]
    {
        yard_line(cluster, &format!("pool set vms --description lost {flags}"))
            .run_expecting(exit_code::REJECTED)
            .assert_stderr_has(&[error]);
        let pool = cluster.json(&["pool", "show", "vms"]);
        assert_eq!(pool["description"], "plain");
        assert_eq!(pool["managed"]["shapes"][0]["name"], "1cpu-512mb");
    }
    yard_line(cluster, "pool scale default 1")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["has no provider"]);
    yard_line(cluster, "machine rm n1")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["installed by hand"]);
    // If the setup script cannot be read, no half-created pool remains.
    yard_line(cluster, "pool create half --provider local --shape 1cpu-1gb --setup missing")
        .run_expecting(exit_code::REJECTED);
    yard_line(cluster, "pool show half").run_expecting(exit_code::NOT_FOUND);
    yard_line(cluster, "pool rm vms").run_ok();
}

#[test]
fn a_resize_requeues_terminates_or_awaits_running_jobs() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--idle 1h");
    let gate = Gate::new(&cluster, "job");
    let saves_file = gate.directory().join("saves");
    // The job records each checkpoint request, and reports a checkpoint.
    let script = format!(
        "(until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done; echo saved >> {0}; \
         yard report --checkpoint {0} --step $YARD_ATTEMPT) & {1}",
        saves_file.display(),
        gate.script()
    );
    let save_count = || fs::read_to_string(&saves_file).unwrap_or_default().lines().count();
    // The job field `notice` is the time that a job gets to save a checkpoint.
    let checkpoint_field =
        format!("checkpoint={{dir: {}, notice: 1m}}", gate.directory().display());
    let no_retries = "retry={infra: 0, preempted: 0}";
    let job = submit(&cluster, &["--set", &checkpoint_field, "--set", no_retries], &script);
    // The leader requests a checkpoint only from a job that it knows to be running.
    let await_running = || await_true("the job runs", || cluster.job(job)["state"] == "Running");
    gate.await_rank_starts(0, 1);
    await_running();

    let scale_result = yard_line(&cluster, "pool scale vms 0 --wait").run_ok();
    let expected_message =
        format!("job {job} will get a checkpoint request, and be stopped and requeued");
    scale_result.assert_stderr_has(&[
        "fixed at 0 machines",
        "--min 0 --max 4",
        &expected_message,
        "has 0 machines",
    ]);
    assert_eq!((save_count(), &cluster.job(job)["state"]), (1, &"Queued".into()));

    yard_line(&cluster, "pool scale vms 1 --wait").run_ok().assert_stderr_has(&["has 1 machine"]);
    gate.await_rank_starts(0, 2);
    await_running();
    yard_line(&cluster, "pool scale vms 0 --running terminate --wait")
        .run_ok()
        .assert_stderr_has(&["be cancelled"]);
    assert_eq!((save_count(), &cluster.job(job)["state"]), (2, &"Cancelled".into()));

    yard_line(&cluster, "pool set vms --max 1").run_ok();
    let job = submit(&cluster, &["--set", &checkpoint_field], &script);
    gate.await_rank_starts(0, 3);
    let timed_out_scale =
        yard_line(&cluster, "pool scale vms 0 --running wait --wait --timeout 1s")
            .run_expecting(exit_code::TIMED_OUT);
    timed_out_scale.assert_stderr_has(&[&format!("job {job} will finish first"), "1 draining"]);
    let forced_removal = format!("machine rm --force {}", machine_names(&cluster, "")[0]);
    yard_line(&cluster, &forced_removal).run_expecting(exit_code::USAGE).assert_stderr_has(&[
        "will be lost",
        "will be killed",
        "--yes",
    ]);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    // The job has finished without another save, and without a restart.
    let total_start_count = || gate.await_rank_starts(0, 3).len();
    assert_eq!((save_count(), total_start_count()), (2, 3));
    await_empty_pool(&cluster);
}

#[test]
fn a_killed_spot_machine_is_replaced_and_costs_no_retry() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--spot --max 1 --idle 1h");
    // The loss is detected only when the lease expires, so shorten the lease. `0s` selects the
    // cluster's default, which is short.
    yard_line(&cluster, "pool set vms --lease 0s").run_ok();
    let gate = Gate::new(&cluster, "job");
    let job = submit(&cluster, &["--set", "retry={infra: 0, preempted: 0}"], &gate.script());
    let rank = gate.await_process_of_rank(0);
    let first_machine = machine_names(&cluster, "").remove(0);
    let vm_processes = [local_agent(&cluster, &first_machine), rank.shim(), rank];
    vm_processes.iter().for_each(|process| process.freeze());
    vm_processes.iter().for_each(|process| process.kill());
    gate.await_rank_starts(0, 2);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    let deleted_machine = await_some("the first machine is deleted", || {
        Some(cluster.json(&["machine", "show", &first_machine]))
            .filter(|machine| machine["state"] == "Deleted")
    });
    assert_eq!(deleted_machine["reason"], "Reclaimed", "{deleted_machine}");

    let second_machine = machine_names(&cluster, "").remove(0);
    yard_line(&cluster, &format!("machine rm {second_machine} --wait"))
        .run_ok()
        .assert_stderr_has(&["draining", "deleted"]);
    await_empty_pool(&cluster);
}

#[test]
#[ignore = "slow: needs two boot timeouts"]
fn a_failing_setup_causes_a_reboot_a_replacement_and_an_open_circuit_breaker() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--boot-timeout 10s --setup-command false");
    let failed_scale =
        yard_line(&cluster, "pool scale vms 3 --wait").run_expecting(exit_code::REJECTED);
    failed_scale.assert_stderr_has(&[
        "setup script failed",
        "circuit breaker is open",
        "--reset-backoff",
    ]);
    // An open circuit breaker pauses the pool's orders for machines.
    let paused_pool = pool_status(&cluster);
    assert!(paused_pool["paused_for_ms"].as_u64() > Some(0), "{paused_pool}");
    assert!(yard_line(&cluster, "pool ls").run_ok().stdout.contains("circuit breaker open"));

    let first_machine = machine_names(&cluster, "--all").remove(0);
    let show_command = format!("machine show {first_machine}");
    let deleted_machine = await_some("the first machine is deleted", || {
        Some(cluster.json(&["machine", "show", &first_machine]))
            .filter(|machine| machine["state"] == "Deleted")
    });
    assert_eq!(
        (&deleted_machine["reason"], &deleted_machine["reboots"]),
        (&"SetupFailed".into(), &1.into())
    );
    let admin_view = yard_line(&cluster, &show_command).run_ok();
    assert!(admin_view.stdout.contains("  boot log:\n  | "), "{admin_view}");

    yard_line(&cluster, "user add ann").run_ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).run_ok();
    let user_view = ann.yard(&["machine", "show", &first_machine]).run_ok();
    assert!(
        user_view.stdout.contains("only operators") && !user_view.stdout.contains("  | "),
        "{user_view}"
    );
    ann.yard(&["pool", "scale", "vms", "0"]).run_expecting(exit_code::DENIED);
    ann.yard(&["machine", "rm", &first_machine]).run_ok().assert_stderr_has(&["already deleted"]);

    // A new setup script closes the circuit breaker.
    yard_line(&cluster, "pool set vms --setup-command true").run_ok();
    await_true("three machines are ready", || pool_status(&cluster)["machines"]["idle"] == 3);
    ann.yard(&[
        "machine",
        "rm",
        &machine_names(&cluster, "").pop().expect("the pool has machines"),
    ])
    .run_expecting(exit_code::DENIED);
}

#[test]
#[ignore = "slow: needs a restore and a provider's periodic list"]
fn a_restore_keeps_known_machines_and_reports_newer_ones() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--min 2 --idle 1h");
    yard_line(&cluster, "pool scale vms 2 --wait").run_ok();
    let backed_up_machines = machine_names(&cluster, "");
    let run_on_both_machines = |script: &str| {
        let job = submit(&cluster, &["--nodes", "2", "--outputs", "model"], script);
        assert_eq!(cluster.wait(job), 0);
        job
    };
    let job_before_backup =
        run_on_both_machines("echo before; seq 1000 > $YARD_OUTPUT_MODEL/weights");
    let backup = cluster.home.path("backup").display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &backup]).run_ok();

    // After the backup, two jobs run and one machine is replaced.
    let jobs_after_backup = [run_on_both_machines("seq 10000"), run_on_both_machines("echo later")];
    let kept_machine = &backed_up_machines[0];
    let removed_machine = &backed_up_machines[1];
    yard_line(&cluster, &format!("machine rm {removed_machine} --wait"))
        .run_ok()
        .assert_stderr_has(&["orders replacements"]);
    yard_line(&cluster, "pool scale vms 2 --wait").run_ok();
    let newer_machine = machine_names(&cluster, "").pop().expect("the pool has machines");
    let kept_agent = local_agent(&cluster, kept_machine);

    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), cluster.dev_path("former"))
        .expect("a directory can be moved");
    let address = cluster.port.address();
    let directory = cluster.dev_path(COORDINATOR);
    let directory = directory.display().to_string();
    let restore_args = ["coordinator", "restore", &backup, "--folder", &directory, "--yes"];
    cluster.yard(&[&restore_args[..], &["--address", &address]].concat()).run_ok();
    cluster.start_stopped_daemons();

    await_true("the newer VM is reported", || {
        pool_status(&cluster)["unknown_vms"][0] == newer_machine.as_str()
    });
    await_true("the removed machine is replaced again", || {
        let names = machine_names(&cluster, "");
        names.len() == 2 && !names.contains(removed_machine)
    });
    assert_eq!(cluster.wait(submit(&cluster, &["--nodes", "2"], "true")), 0);
    assert!(kept_agent.is_alive() && machine_names(&cluster, "").contains(kept_machine));

    // The restored cluster does not know the jobs that ran after the backup. `kept_machine` has
    // their results, so it is not deleted, and `yard pool show` names each of those jobs.
    yard_line(&cluster, "pool scale vms 0").run_ok();
    let pool_details = await_some("the machine is kept", || {
        Some(yard_line(&cluster, "pool show vms").run_ok().stdout)
            .filter(|text| text.contains("is kept"))
    });
    let job_list_text = format!("of jobs {} {}:", jobs_after_backup[0], jobs_after_backup[1]);
    assert!(
        pool_details.contains(&job_list_text) && pool_details.contains("/logs on the machine"),
        "{pool_details}"
    );
    let doctor = yard_line(&cluster, "doctor").run();
    assert!(doctor.stdout.contains(&format!("machine {kept_machine} is kept")), "{doctor}");
    let machine =
        yard_line(&cluster, &format!("machine show {kept_machine} -o json")).run_ok().json();
    // The log of `seq 10000` alone has 48,894 bytes.
    assert!(machine["unsaved"]["bytes"].as_u64() > Some(48_894), "{machine}");
    yard_line(&cluster, &format!("machine rm {kept_machine} --force --yes --wait")).run_ok();
    await_true("the pool is empty", || machine_names(&cluster, "").is_empty());
    let pool_details = yard_line(&cluster, "pool show vms").run_ok();
    assert!(
        pool_details.stdout.contains("1 unknown VM")
            && pool_details.stdout.contains(&newer_machine),
        "{pool_details}"
    );
    assert!(matches!(&local_vms(&cluster)[..], [only] if only.ends_with(&newer_machine)));
    check_backup_includes_evacuated_copies(&cluster, job_before_backup);
}

/// Checks that a backup includes evacuated copies. `job` wrote a log line and the output `model`,
/// on machines that have since been deleted.
fn check_backup_includes_evacuated_copies(cluster: &Cluster, job: u64) {
    let path = |name: &str| cluster.home.path(name).display().to_string();
    let backup_without_copies =
        cluster.yard(&["cluster", "snapshot", "save", &path("small"), "--no-copies"]).run_ok();
    backup_without_copies
        .assert_stderr_has(&[&format!("output copies of job {job}"), "A restore LOSES the files"]);
    cluster.yard(&["cluster", "snapshot", "save", &path("full")]).run_ok();
    cluster.kill(COORDINATOR);
    fs::remove_dir_all(cluster.dev_path(COORDINATOR)).expect("the path exists");
    let address = cluster.port.address();
    let directory = cluster.dev_path(COORDINATOR);
    let restore_args = ["coordinator", "restore", &path("full"), "--address", &address, "--yes"];
    cluster
        .yard(&[&restore_args[..], &["--folder", &directory.display().to_string()]].concat())
        .run_ok();
    cluster.start_stopped_daemons();
    assert!(yard_line(cluster, &format!("logs {job}")).run().stdout.contains("before"));
    let show_result = yard_line(cluster, &format!("show {job}")).run_ok();
    assert!(show_result.stdout.contains("on 1 coordinator, moved from"), "{show_result}");
}

/// The job must be able to connect even though the socket's real path, in the data directory of a
/// local VM, is too long for a socket address.
#[test]
fn a_job_on_a_local_vm_connects_to_its_metrics_socket_by_path() {
    let cluster = Cluster::start(1);
    create_pool(&cluster, "--max 1");
    let program = "import os, socket; path = os.environ['YARD_METRICS_SOCKET']; \
                   socket.socket(socket.AF_UNIX).connect(path); \
                   assert len(os.path.realpath(path)) > 107; print(path)";
    let args = [&["run"][..], &WHOLE_MACHINE_FLAGS, &["--", "python3", "-c", program]].concat();
    let link = cluster.yard(&args).run_ok().stdout;
    await_true("the link is removed", || fs::symlink_metadata(link.trim()).is_err());
}

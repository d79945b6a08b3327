//! Backup and restore: a cluster that has lost its coordinators is restored from a backup file, or
//! from one surviving data directory.
//!
//! Long-running jobs wait at a [`Gate`] until the test opens it with an exit code.
//! `gate.await_rank_starts(0, n)` waits until rank 0 has started `n` times.

use crate::exit_code;
use crate::members::{ReplicatedCluster, coordinator_process_name, coordinator_status};
use crate::world::gate::Gate;
use crate::world::process::Process;
use crate::world::yard::program;
use crate::world::{COORDINATOR, Cluster, Home, Port, await_some, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// A lower bound for a restored cluster's incarnation, which is the Unix time of the restore in
/// seconds.
const RESTORED_INCARNATION_MIN: u64 = 1_700_000_000;
/// A restore skips at least this many job ids and log indexes, so that none is reused.
const RESTORE_SKIPPED_IDS_MIN: u64 = 1_000_000;
/// The exit code for a backup or a restore that lacks some files.
const EXIT_INCOMPLETE: i32 = 74;

/// Returns a path in the cluster's home directory, as a command-line argument.
fn home_path(cluster: &Cluster, name: &str) -> String {
    cluster.home.path(name).display().to_string()
}

fn agent_log(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.dev_path("n1.log")).unwrap_or_default()
}

/// Runs all steps of a backup and a restore, in the order in which an operator performs them.
#[test]
fn cluster_is_restored_from_its_backup() {
    let cluster = Cluster::start_with_short_lease(1);
    let finished_job = cluster.submit(&["--", "bash", "-c", "exit 7"]);
    assert_eq!(cluster.wait(finished_job), 7);
    cluster.yard(&["user", "add", "bob"]).run_ok();
    let gate = Gate::new(&cluster, "known");
    let running_job = gate.submit(&cluster, &[]);
    let first_attempt_rank = gate.await_process_of_rank(0);
    let backup = home_path(&cluster, "backup");
    save_and_check_backup(&cluster, &backup);
    let index_at_backup = cluster.json(&["cluster", "status"])["applied_index"].clone();

    // These two jobs are newer than the backup, so they are unknown to the restored cluster. One
    // finishes, and one still runs at the crash.
    let job_after_backup = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(job_after_backup), 0);
    let unknown_job_gate = Gate::new(&cluster, "unknown");
    unknown_job_gate.submit(&cluster, &[]);
    let unknown_job_rank = unknown_job_gate.await_process_of_rank(0);
    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), cluster.dev_path("former"))
        .expect("a directory can be renamed");
    check_refusals_and_restore(&cluster, &backup);
    cluster.start_stopped_daemons();

    let status = cluster.json(&["cluster", "status"]);
    let incarnation = status["incarnation"].as_u64().expect("the incarnation is a number");
    assert!(incarnation > RESTORED_INCARNATION_MIN, "{status}");
    // The restored coordinator takes the incarnation as its id, so that no id is reused.
    assert_eq!(status["members"][0]["id"], incarnation, "{status}");
    assert!(
        status["applied_index"].as_u64()
            > index_at_backup.as_u64().map(|index| index + RESTORE_SKIPPED_IDS_MIN)
    );
    // A client that resumes at a log position from before the restore gets an error.
    let next_index = index_at_backup.as_u64().map_or(1, |index| index + 1).to_string();
    cluster
        .yard(&["events", "--from", &next_index])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["are no longer retained"]);
    assert_eq!(cluster.job(finished_job)["state"], "Failed");
    assert_eq!(cluster.wait(finished_job), 7);
    cluster.yard(&["show", &job_after_backup.to_string()]).run_expecting(exit_code::NOT_FOUND);
    let users = cluster.yard(&["user", "ls", "-o", "name"]).run_ok().stdout;
    assert!(users.contains("bob"), "{users}");

    // The agent reconnects automatically. Jobs that are in the backup get a new attempt, and
    // unknown jobs are killed.
    gate.await_rank_starts(0, 2);
    assert!(!first_attempt_rank.is_alive(), "the former attempt overlaps with the new one");
    await_true("the unknown job is killed", || !unknown_job_rank.is_alive());
    let new_job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(new_job), 0);
    assert!(
        new_job >= RESTORE_SKIPPED_IDS_MIN && new_job > job_after_backup,
        "{new_job} may have been assigned before"
    );

    check_former_coordinator_is_rejected(&cluster, &gate);
    check_second_coordinator_joins(&cluster, incarnation);
    let rank_exit_code = 3;
    gate.open_with_exit_code(rank_exit_code);
    assert_eq!(cluster.wait(running_job), i32::from(rank_exit_code));
    assert_eq!(gate.await_rank_starts(0, 2).len(), 2, "the job was restarted exactly once");
    assert_eq!(unknown_job_gate.await_rank_starts(0, 1).len(), 1);
}

fn save_and_check_backup(cluster: &Cluster, backup: &str) {
    check_interrupted_save_leaves_no_file(cluster);
    let save_result = cluster.yard(&["cluster", "snapshot", "save", backup]).run_ok();
    save_result.assert_stderr_has(&["2 jobs, 1 unfinished", "the backup is encrypted"]);
    let mode = fs::metadata(backup).expect("the path exists").permissions().mode() & 0o777;
    assert_eq!(mode, 0o600);
    cluster
        .yard(&["cluster", "snapshot", "save", backup])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["already exists"]);
    // Only an administrator may save a backup, because it contains the CA keys.
    let token = cluster.yard(&["user", "invite", "bob"]).run_ok().stdout;
    let bob_config = cluster.home.path("bob");
    crate::world::create_private_dir(&bob_config);
    let login_args = ["login", &cluster.port.address(), "-", "--name", "dev"];
    cluster.home.yard_with_config(&bob_config, &login_args).input(&token).run_ok();
    let bob_backup = home_path(cluster, "other");
    cluster
        .home
        .yard_with_config(&bob_config, &["cluster", "snapshot", "save", &bob_backup])
        .run_expecting(exit_code::DENIED);
    assert!(!cluster.home.path("other").exists());
    let summary =
        cluster.yard(&["cluster", "snapshot", "show", backup, "-o", "json"]).run_ok().json();
    // `jobs_live` counts the unfinished jobs.
    assert_eq!((&summary["jobs"], &summary["jobs_live"]), (&2.into(), &1.into()), "{summary}");
}

/// Checks that an interrupted save leaves no file behind, since a partial one could contain keys.
fn check_interrupted_save_leaves_no_file(cluster: &Cluster) {
    let directory = cluster.home.path("interrupted");
    crate::world::create_private_dir(&directory);
    let backup = directory.join("backup").display().to_string();
    let coordinator = cluster.daemon(COORDINATOR);
    // With the coordinator frozen, the save blocks before it receives any data.
    coordinator.freeze();
    let save_command = cluster.yard(&["cluster", "snapshot", "save", &backup]).spawn();
    let save_process = Process::find(save_command.pid() as i32).expect("the save runs");
    await_true("the file is open", || save_process.has_open_file_in(&directory));
    save_process.terminate();
    save_process.await_exit();
    coordinator.thaw();
    let leftovers: Vec<_> = fs::read_dir(&directory).expect("the path exists").collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
}

/// Checks that a restore is refused without `--yes` and with a damaged backup. Then restores the
/// cluster, and checks that a second restore is refused.
fn check_refusals_and_restore(cluster: &Cluster, backup: &str) {
    let address = cluster.port.address();
    let data_directory = cluster.dev_path(COORDINATOR);
    let data_directory = data_directory.display().to_string();
    let args =
        ["coordinator", "restore", backup, "--folder", &data_directory, "--address", &address];
    let unconfirmed_restore = cluster.yard(&args).run_expecting(exit_code::USAGE);
    unconfirmed_restore.assert_stderr_has(&[
        "1 live of 2 known",
        "1 job had running tasks",
        "will be lost",
        "add --yes",
    ]);
    assert!(!cluster.dev_path(COORDINATOR).exists());
    // A backup that is truncated, shifted or extended is rejected, and no directory is created.
    let bytes = fs::read(backup).expect("the backup can be read");
    let damaged_backup = home_path(cluster, "bad");
    for damaged_bytes in [&bytes[..bytes.len() - 1], &bytes[1..], &[&bytes[..], b"x"].concat()] {
        fs::write(&damaged_backup, damaged_bytes).expect("a file can be written");
        let args =
            ["coordinator", "restore", &damaged_backup, "--folder", &data_directory, "--yes"];
        cluster.yard(&args).run_expecting(exit_code::REJECTED).assert_stderr_has(&["Y3006"]);
        cluster
            .yard(&["cluster", "snapshot", "show", &damaged_backup])
            .run_expecting(exit_code::REJECTED)
            .assert_stderr_has(&["Y3006"]);
    }
    assert!(!cluster.dev_path(COORDINATOR).exists());
    let restore_result = cluster.yard(&[&args[..], &["--yes"]].concat()).run_ok();
    restore_result.assert_stderr_has(&["restored in", "next: yard coordinator run"]);
    let second_restore =
        cluster.yard(&[&args[..], &["--yes"]].concat()).run_expecting(exit_code::REJECTED);
    second_restore.assert_stderr_has(&["is not empty"]);
}

/// Starts the former coordinator at the same address while the restored one is down. Checks that
/// neither the agent nor clients accept it.
fn check_former_coordinator_is_rejected(cluster: &Cluster, gate: &Gate) {
    let pids = gate.await_rank_starts(0, 2);
    let rank = Process::find(pids[1]).expect("the new attempt runs");
    cluster.kill(COORDINATOR);
    let data_directory = cluster.dev_path("former").display().to_string();
    let address = cluster.port.address();
    let former_coordinator =
        cluster.yard(&["coordinator", "run", "--folder", &data_directory, "--listen", &address]);
    let former_coordinator = former_coordinator.spawn();
    await_true("the agent rejects the former coordinator", || {
        agent_log(cluster).contains("ignoring a coordinator from before a restore")
    });
    for args in [&["ls"][..], &["--address", &address, "ls"]] {
        cluster
            .yard(args)
            .run_expecting(exit_code::UNREACHABLE)
            .assert_stderr_has(&["from before a restore"]);
    }
    assert!(rank.is_alive(), "the former incarnation killed a rank");
    drop(former_coordinator);
    cluster.start_stopped_daemons();

    let port = Port::reserve();
    let other_address = port.address();
    let args = ["coordinator", "run", "--folder", &data_directory, "--listen", &other_address];
    let _former_coordinator = cluster.yard(&args).spawn();
    await_true("doctor reports the former coordinator", || {
        let result = cluster.yard(&["--address", &format!("{other_address},{address}"), "doctor"]);
        result.run().stdout.contains(&format!("before the restore runs at {other_address}"))
    });
    await_true("the agent is back", || {
        let node = cluster.json(&["node", "show", "n1"]);
        node["silent_ms"].as_u64().is_some_and(|heartbeat_age_ms| heartbeat_age_ms < 1_000)
    });
    assert!(rank.is_alive());
    assert_eq!(gate.await_rank_starts(0, 2).len(), 2);
}

/// Checks that another coordinator can join the restored one, and gets the new incarnation's log.
fn check_second_coordinator_joins(cluster: &Cluster, incarnation: u64) {
    let first_address = cluster.port.address();
    let port = Port::reserve();
    let data_directory = home_path(cluster, "second");
    let address = port.address();
    let token = cluster.yard(&["cluster", "token"]).run_ok().stdout;
    let join_args = [
        "coordinator",
        "join",
        &first_address,
        "-",
        "--address",
        &address,
        "--folder",
        &data_directory,
    ];
    // The restored coordinator's id is `incarnation`, and the new one gets the next id.
    let joined_message = format!("this machine is coordinator {}", incarnation + 1);
    cluster.yard(&join_args).input(&token).run_ok().assert_stderr_has(&[&joined_message]);
    let run_args = ["coordinator", "run", "--folder", &data_directory, "--listen", &address];
    let second_coordinator = cluster.yard(&run_args).spawn();
    await_some("the new coordinator has the whole log", || {
        let status = cluster.json(&["cluster", "status"]);
        let member = status["members"]
            .as_array()?
            .iter()
            .find(|coordinator| coordinator["id"] == incarnation + 1)?
            .clone();
        (member["reachable"] == true && member["lag_entries"] == 0).then_some(())
    });
    drop(second_coordinator);
    // After a restart, the new coordinator still knows its incarnation.
    let second_coordinator = cluster.yard(&run_args).spawn();
    await_true("the new coordinator answers", || {
        // 1000000 is the id of the first job after the restore.
        cluster.yard(&["--address", &address, "show", "1000000"]).run().exit_code
            != exit_code::UNREACHABLE
    });
    drop(second_coordinator);
    cluster.yard(&["cluster", "remove", &(incarnation + 1).to_string(), "--yes"]).run_ok();
}

/// Submits a job with `--hold`. Its code is one file that consists of `name`, repeated.
fn submit_with_code(cluster: &Cluster, name: &str) -> String {
    let directory = cluster.home.work_dir().join(name);
    fs::create_dir(&directory).expect("a directory can be made");
    fs::write(directory.join("text"), name.repeat(1_000)).expect("a file can be written");
    let code = directory.display().to_string();
    cluster.submit(&["--code", &code, "--hold", "--", "head", "-c", "5", "text"]).to_string()
}

/// Flips one bit of the code that [`submit_with_code`] uploaded under `name`, inside the file
/// `path`. Returns whether the file contained that code.
fn corrupt_code_in_file(path: &Path, name: &str) -> bool {
    let mut bytes = fs::read(path).unwrap_or_default();
    let text = name.repeat(20);
    let position = bytes.windows(text.len()).position(|window| window == text.as_bytes());
    let Some(offset) = position else { return false };
    bytes[offset] ^= 1;
    fs::write(path, bytes).is_ok()
}

/// Corrupts the code that [`submit_with_code`] uploaded under `name`, in the first coordinator's
/// store of code bundles.
fn corrupt_stored_code(cluster: &Cluster, name: &str) {
    await_true("the coordinator has the code", || {
        let bundles =
            fs::read_dir(cluster.dev_path("coordinator/packs")).into_iter().flatten().flatten();
        let mut bundles = bundles.map(|entry| entry.path());
        bundles.any(|path| {
            path.extension().is_some_and(|extension| extension == "pack")
                && corrupt_code_in_file(&path, name)
        })
    });
}

/// Runs a job that prints a line and writes it to the output `m`. Waits until the coordinator has a
/// copy of that output.
fn run_with_output(cluster: &Cluster, text: &str) -> String {
    let script = format!("echo {text} | tee $YARD_OUTPUT_M/m");
    let job = cluster.submit(&["--outputs", "m", "--", "bash", "-c", &script]);
    assert_eq!(cluster.wait(job), 0);
    await_true("the coordinator has the copy", || {
        cluster.yard(&["show", &job.to_string()]).run_ok().stdout.contains("1 coordinator")
    });
    job.to_string()
}

/// Decrypts a backup with the key that its save has created.
fn decrypt_in_place(cluster: &Cluster, backup: &str) {
    let key = fs::read_to_string(cluster.home.path("config/yard/backup-keys/manual.key"));
    let key = key.expect("the save has created a key");
    let key: age::x25519::Identity =
        key.lines().find_map(|line| line.parse().ok()).expect("the file has a key");
    let plain = age::decrypt(&key, &fs::read(backup).expect("the path exists"));
    fs::write(backup, plain.expect("the key fits")).expect("the disk has space");
}

#[test]
fn stored_files_survive_a_restore_or_are_reported_missing() {
    let cluster = Cluster::start_with_short_lease(1);
    let first_job = run_with_output(&cluster, "first");
    let [alpha_job, bravo_job] = ["alpha", "bravo"].map(|name| submit_with_code(&cluster, name));
    let snapshot_command =
        |args: &[&str]| cluster.yard(&[&["cluster", "snapshot"][..], args].concat());
    let [full_backup, state_only_backup, incomplete_backup] =
        ["whole", "small", "partial"].map(|name| home_path(&cluster, name));
    snapshot_command(&["save", &full_backup])
        .run_ok()
        .assert_stderr_has(&["verified", "2 code uploads, 1 output copy"]);
    let save_result =
        snapshot_command(&["save", &state_only_backup, "--no-code", "--no-copies"]).run_ok();
    save_result.assert_stderr_has(&[
        "code of jobs 1-2: left out with --no-code",
        "--no-copies leaves out",
    ]);

    // Damage the only copy of one job's code.
    corrupt_stored_code(&cluster, "alpha");
    let lost_code_message = format!("code of job {alpha_job}: ");
    snapshot_command(&["save", &incomplete_backup])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["Y3012", &lost_code_message, "--allow-incomplete"]);
    assert!(!Path::new(&incomplete_backup).exists());
    snapshot_command(&["save", &incomplete_backup, "--allow-incomplete"])
        .run_ok()
        .assert_stderr_has(&["is incomplete", &lost_code_message]);
    let summary = snapshot_command(&["show", &incomplete_backup, "-o", "json"])
        .run_expecting(EXIT_INCOMPLETE)
        .json();
    assert_eq!(summary["missing"][0]["job_ids"][0].to_string(), alpha_job, "{summary}");

    // Damage the same job's code in the full backup too.
    decrypt_in_place(&cluster, &full_backup);
    assert!(corrupt_code_in_file(Path::new(&full_backup), "alpha"));
    snapshot_command(&["show", &full_backup])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["Y3006", &lost_code_message]);
    // This job is newer than the backup, so only the former data directory has its copies.
    let newer_job = run_with_output(&cluster, "newer");
    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), cluster.dev_path("former"))
        .expect("a directory can be renamed");
    let [data_directory, former_directory] =
        [COORDINATOR, "former"].map(|name| cluster.dev_path(name).display().to_string());
    let address = cluster.port.address();
    let restore_args = ["coordinator", "restore", &full_backup, "--folder", &data_directory];
    let args = [&restore_args[..], &["--address", &address]].concat();
    let restore_result =
        cluster.yard(&[&args[..], &["--yes"]].concat()).run_expecting(EXIT_INCOMPLETE);
    restore_result.assert_stderr_has(&[
        "partly restored",
        "Y3012",
        &lost_code_message,
        "1 code upload, 1 output copy",
    ]);
    assert!(!restore_result.stderr.contains("attempt history"), "{restore_result}");
    fs::remove_dir_all(&data_directory).expect("the directory was restored");
    // Force the restore to take the attempt history and the first job's output copy from the
    // backup, not from the former data directory.
    fs::remove_dir_all(cluster.dev_path("former/attempts")).expect("the path exists");
    fs::remove_file(cluster.dev_path("former/outputs/output-1.pack")).expect("the path exists");
    let restore_with_copies =
        cluster.yard(&[&args[..], &["--yes", "--copies-from", &former_directory]].concat());
    restore_with_copies
        .run_expecting(EXIT_INCOMPLETE)
        .assert_stderr_has(&[&lost_code_message, &format!("kept the copies of job {newer_job}")]);
    cluster.start_stopped_daemons();

    check_restored_job_data(&cluster, &bravo_job, &first_job);
    check_removal_keeps_copies_of_lost_job(&cluster, &first_job, &newer_job);
}

/// Checks that the held job `bravo_job` runs with its restored code, and that the logs and the
/// output of the finished job `first_job` are readable.
fn check_restored_job_data(cluster: &Cluster, bravo_job: &str, first_job: &str) {
    cluster.yard(&["release", bravo_job]).run_ok();
    assert_eq!(cluster.wait(bravo_job.parse().expect("a job id is a number")), 0);
    assert_eq!(cluster.yard(&["logs", bravo_job]).run_ok().stdout.trim(), "bravo");
    assert_eq!(cluster.yard(&["logs", first_job]).run_ok().stdout, "first\n");
    assert_eq!(
        cluster.yard(&["files", "cat", &format!("{first_job}:m/m")]).run_ok().stdout,
        "first\n"
    );
}

/// Removes `known_job` from a restored cluster. Checks that this deletes its files and copies, but
/// not the copies of `lost_job`, which the restored cluster does not know.
fn check_removal_keeps_copies_of_lost_job(cluster: &Cluster, known_job: &str, lost_job: &str) {
    let data_directory = cluster.dev_path(COORDINATOR).display().to_string();
    let extract = |destination: &str, job: &str| {
        let destination = home_path(cluster, destination);
        cluster.yard(&[
            "coordinator",
            "extract",
            &data_directory,
            "--to",
            &destination,
            "--job",
            job,
        ])
    };
    extract("known", known_job).run_ok();
    let logs_on_node = cluster.dev_path("n1/logs").join(known_job);
    assert!(logs_on_node.exists());
    cluster.yard(&["rm", known_job, "--yes"]).run_ok();
    await_true("the node has removed the files", || !logs_on_node.exists());
    await_true("the copies are removed", || {
        extract("known", known_job).run().exit_code == exit_code::NOT_FOUND
    });
    extract("lost", lost_job).run_ok();
    let copy = cluster.home.path(&format!("lost/{lost_job}/0.1/node-0/outputs/m/m"));
    assert_eq!(fs::read_to_string(copy).expect("the output was extracted"), "newer\n");
}

/// Two of three data directories are lost. The third contains everything that a restore needs.
#[test]
fn cluster_is_restored_from_one_of_three_data_directories() {
    let no_extra_settings = "";
    let replicated = ReplicatedCluster::add_coordinators_to(
        Cluster::start_with_short_lease(1),
        no_extra_settings,
    );
    let cluster = &replicated.cluster;
    let finished_job = cluster.submit(&["--", "bash", "-c", "echo kept; exit 7"]);
    assert_eq!(cluster.wait(finished_job), 7);
    cluster.yard(&["user", "add", "bob"]).run_ok();
    check_backup_uses_an_intact_copy_of_code(cluster);
    let surviving_directory = cluster.dev_path("coordinator-2");
    let data_directory = cluster.dev_path(COORDINATOR);
    let surviving_directory = surviving_directory.display().to_string();
    let data_directory = data_directory.display().to_string();
    await_true("coordinator 2 is up to date", || {
        coordinator_status(cluster, 2).is_some_and(|member| member["lag_entries"] == 0)
    });
    // The restored cluster needs the attempt history to locate a job's logs and outputs. Wait for
    // it to reach the attempt journal, which is written only once a second.
    let attempt_journal = cluster.dev_path("coordinator-2/attempts/attempts.book");
    let journal_header = "ydbook01";
    await_true("the journal has more than its header", || {
        fs::metadata(&attempt_journal)
            .is_ok_and(|metadata| metadata.len() > journal_header.len() as u64)
    });
    let address = cluster.port.address();
    let args = [
        "coordinator",
        "restore",
        &surviving_directory,
        "--folder",
        &data_directory,
        "--address",
        &address,
    ];
    let restore = || cluster.yard(&[&args[..], &["--yes"]].concat());
    restore()
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["the coordinator is running; stop it first"]);
    (1..=3).for_each(|id| cluster.kill(&coordinator_process_name(id)));
    restore().run_expecting(exit_code::REJECTED).assert_stderr_has(&["is not empty"]);
    fs::remove_dir_all(cluster.dev_path("coordinator-3")).expect("the directory exists");
    fs::remove_dir_all(&data_directory).expect("the directory exists");
    let restore_from_root = ["coordinator", "restore", "/", "--folder", &data_directory, "--yes"];
    cluster
        .yard(&restore_from_root)
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["/ is not a coordinator's data directory"]);
    cluster.yard(&args).run_expecting(exit_code::USAGE).assert_stderr_has(&[
        "1 live of 2 known",
        "will be lost",
        "add --yes",
    ]);
    restore().run_ok().assert_stderr_has(&["restored in", "next: yard coordinator run"]);

    let config_file = cluster.dev_path("coordinator.toml").display().to_string();
    let _coordinator = cluster.yard(&["coordinator", "run", "--config", &config_file]).spawn();
    await_true("the restored coordinator leads", || cluster.yard(&["ls"]).run().exit_code == 0);
    assert_eq!(cluster.wait(finished_job), 7);
    assert_eq!(cluster.yard(&["logs", &finished_job.to_string()]).run_ok().stdout, "kept\n");
    assert!(cluster.yard(&["user", "ls", "-o", "name"]).run_ok().stdout.contains("bob"));
    let status = cluster.json(&["cluster", "status"]);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1), "{status}");
    assert!(status["incarnation"].as_u64() > Some(RESTORED_INCARNATION_MIN), "{status}");
    let new_job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(new_job), 0);
    // The restore has not changed its source directory.
    cluster
        .yard(&["coordinator", "address", "--folder", &surviving_directory])
        .run_ok()
        .assert_stderr_has(&["coordinator 2 (this one)"]);
    check_former_coordinator_stops(cluster);
}

/// Checks that a coordinator from before the restore exits, as when its host boots again.
fn check_former_coordinator_stops(cluster: &Cluster) {
    let config_file = cluster.dev_path("coordinator-2.toml").display().to_string();
    cluster
        .yard(&["coordinator", "run", "--config", &config_file])
        .run_expecting(yard_coordinator::EXIT_BAD_DATA_DIR.into())
        .assert_stderr_has(&["from before a restore", "Y3008", "yard deploy"]);
}

/// Checks that a backup reads code from another coordinator if the local copy is damaged.
fn check_backup_uses_an_intact_copy_of_code(cluster: &Cluster) {
    submit_with_code(cluster, "alpha");
    for coordinator in [coordinator_process_name(2), coordinator_process_name(3)] {
        let bundle = cluster.dev_path(&coordinator).join("packs/code-1.pack");
        await_true("all coordinators have the code", || bundle.exists());
    }
    corrupt_stored_code(cluster, "alpha");
    let address = cluster.port.address();
    let backup = home_path(cluster, "backup");
    let save_command =
        cluster.yard(&["--address", &address, "cluster", "snapshot", "save", &backup]);
    save_command.run_ok().assert_stderr_has(&["1 code upload"]);
}

/// Returns the first code block after `heading` in a Markdown page.
fn first_code_block(page: &str, heading: &str) -> String {
    let (_, section) = page.split_once(heading).expect("the page has the section");
    let (_, rest) = section.split_once("```\n").expect("the section has a code block");
    let (block, _) = rest.split_once("```").expect("the code block ends");
    block.to_string()
}

/// Runs the manual's restore drill as a user would type it, so that the page stays correct.
#[test]
fn documented_restore_drill_works() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a crate has a repository");
    let page = fs::read_to_string(root.join("docs/operating/backup.md")).expect("there is a page");
    let home = Home::new();
    let drill_directory = home.path("drill").display().to_string();
    let script =
        first_code_block(&page, "## Practice a restore").replace("/tmp/drill", &drill_directory);
    assert!(script.contains("yard coordinator restore"), "the drill restores");
    let home_directory = home.path("");
    let program_directory =
        program().parent().expect("a program is in a directory").display().to_string();
    let path = format!("{program_directory}:{}", std::env::var("PATH").unwrap_or_default());
    let run_bash = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(home.work_dir()).env("HOME", &home_directory);
        command.env("PATH", &path).env_remove("XDG_CONFIG_HOME").env_remove("XDG_DATA_HOME");
        command.env_remove("YARD_CONTEXT").env_remove("YARD_ADDR");
        command.output().expect("bash can be started")
    };
    let output = run_bash(&script);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    run_bash("yard dev reset --yes");
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.contains("first\n") && stdout.contains("second\n"), "{stdout}\n{stderr}");
}

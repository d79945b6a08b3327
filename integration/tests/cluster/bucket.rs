//! The cluster's bucket, with a real S3 server and with Azurite.
#![allow(clippy::unwrap_used)]

use crate::managed_checkpoints::checkpoint_archives;
use crate::provisioning::{create_local_pool, machines};
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::yard::CommandResult;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use std::fs;

/// Saves a checkpoint at step 7. It has 39 MB, so the bucket stores it in three chunks. An attempt
/// that resumes from the checkpoint verifies its contents.
const TRAINING_JOB_YAML: &str = r#"
resources: {cpus: 0.1, memory: 128MiB}
checkpoint: {mode: published, notice: 0s}
command: |
  if [ -n "$YARD_RESUME_FROM" ]; then
    seq 5000000 | cmp - $YARD_RESUME_FROM && echo "resumed $YARD_RESUME_STEP"; exit
  fi
  [ $YARD_ATTEMPT = 1 ] || exit 0
  seq 5000000 > $YARD_CHECKPOINT_DIR/weights
  yard report --checkpoint weights --step 7
  exec sleep 1000
"#;
/// Writes 41 hard links to one file of 6.9 MB. Its archive stores the file only once.
const LARGE_OUTPUT_SCRIPT: &str =
    "cd $YARD_OUTPUT_MODEL; seq 1000000 > weights; for n in $(seq 40); do ln weights $n; done";
/// Shortens the time until unused objects are deleted. Tests apply this setting only after their
/// uploads, because an upload could take longer than that on a busy machine.
const SHORT_DELETE_AFTER_SETTING: &str = "bucket.delete_after = \"10s\"\n";
const NO_EXTRA_SETTINGS: &str = "";

/// A cluster with one node, and a bucket.
struct Fixture {
    cluster: Cluster,
    server: BucketServer,
    coordinators: &'static [&'static str],
}

impl Fixture {
    fn start(kind: BucketKind, settings: &str) -> Fixture {
        Fixture::start_with_coordinators(&[COORDINATOR], kind, settings)
    }

    fn start_with_coordinators(
        coordinators: &'static [&str],
        kind: BucketKind,
        settings: &str,
    ) -> Fixture {
        let count_flag = format!("--coordinators={}", coordinators.len());
        let cluster = Cluster::start_with_flags(1, &[&count_flag]);
        let server = BucketServer::start(kind, &cluster.home.path("bucket"), "127.0.0.1");
        let fixture = Fixture { cluster, server, coordinators };
        fixture.restart_with(&(fixture.server.coordinator_settings() + settings));
        fixture
    }

    /// Restarts all coordinators with additional settings.
    fn restart_with(&self, settings: &str) {
        for coordinator in self.coordinators {
            let file = self.cluster.dev_path(&format!("{coordinator}.toml"));
            let old_settings = fs::read_to_string(&file).unwrap();
            fs::write(file, format!("{settings}{old_settings}")).unwrap();
            self.cluster.kill(coordinator);
        }
        self.cluster.start_stopped_daemons();
    }

    fn stdout(&self, args: &[&str]) -> String {
        self.cluster.yard(args).run().stdout
    }

    fn await_stdout(&self, args: &[&str], parts: &[&str]) {
        await_true(&format!("yard {args:?} prints {parts:?}"), || {
            let stdout = self.stdout(args);
            parts.iter().all(|part| stdout.contains(part))
        });
    }

    fn submit_training_job(&self) -> String {
        fs::write(self.cluster.home.work_dir().join("job.yaml"), TRAINING_JOB_YAML).unwrap();
        self.cluster.submit(&["job.yaml"]).to_string()
    }

    /// Suspends a job once its checkpoint is safe, and then erases the node's own copy. The cluster
    /// has only one node, so the second copy of a safe checkpoint is the one in the bucket.
    fn suspend_and_erase_node_copy(&self, job: &str) {
        let show = || self.cluster.json(&["show", job]);
        await_true("step 7 is safe", || show()["checkpoint"]["step"] == 7);
        self.cluster.yard(&["suspend", job]).run_ok();
        await_true("the job has stopped", || show()["state"] == "Queued");
        let archives = await_some("the node has copied the job's files", || {
            Some(checkpoint_archives(&self.cluster.dev_path("n1"))).filter(|it| it.len() == 2)
        });
        archives.iter().for_each(|archive| fs::remove_file(archive).unwrap());
    }

    /// Resumes a job, waits until it has succeeded, and returns the result of `yard logs`.
    fn resume_and_read_logs(&self, job: &str) -> CommandResult {
        self.cluster.yard(&["resume", job]).run_ok();
        self.cluster.yard(&["wait", job]).run_ok();
        self.cluster.yard(&["logs", job]).run_ok()
    }

    /// Runs a job with a large output, and waits until the coordinators know its copy.
    fn run_job_with_large_output(&self) -> String {
        let job =
            self.cluster.submit(&["--outputs=model", "--", "bash", "-ec", LARGE_OUTPUT_SCRIPT]);
        assert_eq!(self.cluster.wait(job), 0);
        let job = job.to_string();
        await_true("the output is copied", || {
            let copies = &self.cluster.json(&["show", &job])["outputs"][0]["copies"];
            copies.as_u64() == Some(self.coordinators.len().min(2) as u64)
        });
        job
    }

    fn assert_output_is_readable(&self, job: &str) {
        let result = self.cluster.yard(&["files", "cat", &format!("{job}:model/weights")]).run_ok();
        let expected_text: String = (1..=1_000_000).map(|number| format!("{number}\n")).collect();
        assert!(result.stdout == expected_text, "{} bytes", result.stdout.len());
    }

    fn remove_node(&self) {
        self.cluster.yard(&["node", "drain", "n1", "--wait"]).run_ok();
        self.cluster.yard(&["node", "rm", "n1"]).run_ok();
    }

    fn chunks_of(&self, job: &str) -> Vec<String> {
        let mut paths = self.server.chunk_paths();
        paths.retain(|path| path.contains(&format!("-j{job}-")));
        paths
    }

    fn log_of(&self, daemon: &str) -> String {
        fs::read_to_string(self.cluster.dev_path(&format!("{daemon}.log"))).unwrap()
    }

    fn assert_coordinators_have_only_stubs(&self) {
        for coordinator in self.coordinators {
            let files = fs::read_dir(self.cluster.dev_path(coordinator).join("outputs"));
            let files = files.into_iter().flatten().flatten();
            let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
            assert!(bytes < 100_000, "{coordinator} stores {bytes} bytes");
        }
    }
}

fn check_checkpoint_resumes_and_is_deleted(kind: BucketKind) {
    let fixture = Fixture::start(kind, NO_EXTRA_SETTINGS);
    let job = fixture.submit_training_job();
    fixture.suspend_and_erase_node_copy(&job);
    assert_eq!(fixture.chunks_of(&job).len(), 4, "three of the weights, and one of the rest");
    fixture.assert_coordinators_have_only_stubs();
    fixture.resume_and_read_logs(&job).assert_stdout_has(&["resumed 7"]);
    let logs = fixture.log_of("n1") + &fixture.log_of(COORDINATOR);
    assert!(!logs.contains("direct download"), "the node needs no coordinator to read it: {logs}");
    assert!(!logs.contains("Signature=") && !logs.contains("sig="), "{logs}");

    // A download passes through the coordinator.
    let download = fixture.cluster.yard(&["files", "cat", &format!("{job}:checkpoint/weights")]);
    let text = download.run_ok().stdout;
    assert!(text.lines().map(|line| line.parse::<u32>().unwrap()).eq(1..=5_000_000));

    fixture.restart_with(SHORT_DELETE_AFTER_SETTING);
    fixture.cluster.yard(&["rm", &job, "--yes"]).run_ok();
    await_true("the garbage is deleted", || fixture.server.chunk_paths().is_empty());
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_checkpoint_resumes_from_s3_and_is_deleted_with_its_job() {
    check_checkpoint_resumes_and_is_deleted(BucketKind::S3);
}

#[test]
#[ignore = "slow: needs Azurite"]
fn a_checkpoint_resumes_from_azure_and_is_deleted_with_its_job() {
    check_checkpoint_resumes_and_is_deleted(BucketKind::Azure);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn an_unreachable_bucket_is_reported_and_loses_nothing() {
    let mut fixture = Fixture::start(BucketKind::S3, NO_EXTRA_SETTINGS);
    fixture.server.stop();
    let job = fixture.submit_training_job();
    // Either the node fails to reach the bucket, or the coordinator's check has failed first.
    await_true("the job has a warning", || {
        let text = fixture.stdout(&["show", &job]);
        let causes = ["cannot reach the bucket at 127.0.0.1", "cannot use the bucket"];
        text.contains("step 7") && causes.iter().any(|cause| text.contains(cause))
    });
    // A coordinator checks its access when it starts, and then once a minute.
    fixture.restart_with(NO_EXTRA_SETTINGS);
    fixture.await_stdout(&["doctor"], &["cannot use the bucket s3://sets/yard"]);
    fixture.server.restart();
    fixture.suspend_and_erase_node_copy(&job);

    // With a wrong key, the checkpoint is unavailable, but must not count as lost.
    let credentials = fs::read(fixture.server.credentials_file()).unwrap();
    fs::write(fixture.server.credentials_file(), "AKIAX:wrong").unwrap();
    fixture.restart_with(SHORT_DELETE_AFTER_SETTING);
    fixture.cluster.yard(&["resume", &job]).run_ok();
    let failure = "cannot read its copy: cannot use the bucket";
    await_true("the restore fails", || fixture.log_of("n1").contains(failure));
    let log = fixture.log_of("n1");
    assert!(log.contains("direct download: the bucket at") && log.contains("403"), "{log}");
    fs::write(fixture.server.credentials_file(), credentials).unwrap();
    fixture.cluster.yard(&["wait", &job]).run_ok();
    fixture.cluster.yard(&["logs", &job]).run_ok().assert_stdout_has(&["resumed 7"]);
    await_true("the problem has ended", || !fixture.stdout(&["doctor"]).contains("use the bucket"));
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_large_output_is_copied_soon_after_the_bucket_admits_uploads() {
    let fixture = Fixture::start(BucketKind::S3, NO_EXTRA_SETTINGS);
    let credentials = fs::read(fixture.server.credentials_file()).unwrap();
    fs::write(fixture.server.credentials_file(), "AKIAX:wrong").unwrap();
    fixture.restart_with(NO_EXTRA_SETTINGS);
    let args = ["--outputs=model", "--", "bash", "-ec", LARGE_OUTPUT_SCRIPT];
    let job = fixture.cluster.submit(&args);
    fixture.await_stdout(&["why", &job.to_string()], &["cannot copy model"]);
    fs::write(fixture.server.credentials_file(), credentials).unwrap();
    await_true("the output is copied", || fixture.cluster.job(job)["outputs"][0]["copies"] == 1);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_large_input_comes_from_the_bucket_and_its_damaged_chunks_from_the_node() {
    let coordinators = &[COORDINATOR, "coordinator-2", "coordinator-3"];
    let fixture = Fixture::start_with_coordinators(coordinators, BucketKind::S3, NO_EXTRA_SETTINGS);
    let cluster = &fixture.cluster;
    let script =
        "cd $YARD_OUTPUT_MODEL; seq 5000000 > weights; for n in $(seq 7); do ln weights $n; done";
    let job = cluster.submit(&["--outputs=model", "--", "bash", "-ec", script]);
    await_true("the output is copied", || cluster.job(job)["outputs"][0]["copies"] == 2);
    let read_as_input = || {
        let input = format!("--set=inputs.weights={job}:model/weights");
        cluster.yard(&["run", &input, "--", "seq 5000000 | cmp - $YARD_INPUT_WEIGHTS"]).run_ok();
    };
    let node_copy = cluster.dev_path(&format!("n1/logs/{job}/0.1/outputs/model/weights"));
    let weights = fs::read(&node_copy).unwrap();
    fs::write(&node_copy, vec![0; weights.len()]).unwrap();
    read_as_input();

    fs::write(&node_copy, &weights).unwrap();
    fs::remove_dir_all(cluster.dev_path("n1/cache/trees")).unwrap();
    let chunk_paths = fixture.chunks_of(&job.to_string());
    fixture.server.corrupt(chunk_paths.iter().find(|path| path.ends_with("/00000001")).unwrap());
    read_as_input();
    // The node tries the bucket twice.
    assert_eq!(fixture.log_of("n1").matches("a downloaded segment is damaged").count(), 2);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_repeated_download_from_the_bucket_replaces_only_the_large_file_that_differs() {
    let fixture = Fixture::start(BucketKind::S3, NO_EXTRA_SETTINGS);
    let job = fixture.run_job_with_large_output();
    fixture.remove_node();
    let download = || fixture.cluster.yard(&["files", "get", &format!("{job}:model")]).run_ok();
    download();
    let path = fixture.cluster.home.work_dir().join("model/weights");
    let weights = fs::read(&path).unwrap();
    fs::write(&path, vec![0; weights.len()]).unwrap();
    download().assert_stderr_has(&["files that were already downloaded: 40"]);
    assert!(fs::read(&path).unwrap() == weights);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_damaged_object_is_reported_and_never_restored() {
    let fixture = Fixture::start(BucketKind::S3, NO_EXTRA_SETTINGS);
    let job = fixture.submit_training_job();
    fixture.suspend_and_erase_node_copy(&job);
    fixture.restart_with(SHORT_DELETE_AFTER_SETTING);
    fixture.server.corrupt(&fixture.chunks_of(&job)[1]);
    let download = fixture.cluster.yard(&["files", "cat", &format!("{job}:checkpoint/weights")]);
    assert_ne!(download.run().exit_code, 0);
    fixture.await_stdout(&["doctor"], &[&format!("job {job} is missing or damaged in the bucket")]);
    fixture.resume_and_read_logs(&job).assert_stderr_has(&["starts from the beginning", "step 7"]);
}

#[test]
#[ignore = "slow: needs Azurite"]
fn evacuated_results_are_read_from_the_bucket_within_its_limit() {
    let mut fixture = Fixture::start(BucketKind::Azure, "bucket.size_mib = 20\n");
    let cluster = &fixture.cluster;
    create_local_pool(cluster, "p", &["--max", "1", "--idle", "1s"]);
    let run = |script: &str| {
        let job = cluster.submit(&["--pool=p", "--outputs=model", "--", "bash", "-ec", script]);
        assert_eq!(cluster.wait(job), 0);
        job.to_string()
    };
    let job = run("seq 1000000 | tee $YARD_OUTPUT_MODEL/weights");
    await_true("the pool is empty", || machines(cluster, "p").is_empty());
    assert_eq!(fixture.chunks_of(&job).len(), 2, "the output and the logs");
    fixture.assert_coordinators_have_only_stubs();
    fixture.assert_output_is_readable(&job);
    assert_eq!(fixture.stdout(&["logs", &job, "--raw"]).lines().count(), 1_000_000);

    run("seq 2000000 > $YARD_OUTPUT_MODEL/weights");
    fixture.await_stdout(&["pool", "show", "p"], &["is kept", "bucket.size_mib"]);

    fixture.server.stop();
    // The restart empties the coordinator's cache of bucket data, which could serve the download.
    fixture.restart_with(NO_EXTRA_SETTINGS);
    let download = fixture.cluster.yard(&["files", "get", &format!("{job}:model"), "model"]);
    let result = download.run();
    assert!(result.exit_code != 0 && result.stderr.contains("cannot use the bucket"), "{result}");
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn no_object_is_deleted_while_a_coordinator_is_down() {
    let coordinators = &[COORDINATOR, "coordinator-2", "coordinator-3"];
    let fixture = Fixture::start_with_coordinators(coordinators, BucketKind::S3, NO_EXTRA_SETTINGS);
    let kept_job = fixture.run_job_with_large_output();
    let removed_job = fixture.run_job_with_large_output();
    fixture.restart_with(SHORT_DELETE_AFTER_SETTING);
    fixture.cluster.kill("coordinator-3");
    fixture.cluster.yard(&["rm", &removed_job, "--yes"]).run_ok();
    fixture.await_stdout(&["doctor"], &["cannot delete old objects from the bucket"]);
    assert_eq!(fixture.chunks_of(&removed_job).len(), 1);
    fixture.cluster.start_stopped_daemons();
    await_true("the garbage is deleted", || fixture.chunks_of(&removed_job).is_empty());

    // A coordinator that loses its stubs fetches only the stubs again, not the bucket's data.
    let has_copies = |name: &&&str| {
        let files = fs::read_dir(fixture.cluster.dev_path(name).join("outputs"));
        files.is_ok_and(|mut files| files.next().is_some())
    };
    let coordinator_with_stubs =
        await_some("a coordinator has copies", || coordinators.iter().find(has_copies));
    fixture.cluster.kill(coordinator_with_stubs);
    fs::remove_dir_all(fixture.cluster.dev_path(coordinator_with_stubs).join("outputs")).unwrap();
    fixture.cluster.start_stopped_daemons();
    fixture.await_stdout(&["cluster", "status"], &["fully replicated"]);
    fixture.assert_coordinators_have_only_stubs();
    fixture.remove_node();
    fixture.assert_output_is_readable(&kept_job);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_backup_keeps_the_objects_of_a_job_that_is_removed_later() {
    let fixture = Fixture::start(BucketKind::S3, NO_EXTRA_SETTINGS);
    let cluster = &fixture.cluster;
    let saved_job = fixture.run_job_with_large_output();
    let backup = cluster.home.path("backup").display().to_string();
    let result = cluster.yard(&["cluster", "snapshot", "save", &backup]).run_ok();
    result.assert_stderr_has(&["s3://sets/yard, which keeps it for this backup for up to 7 days"]);
    assert!(fs::metadata(&backup).unwrap().len() < 1_000_000);
    let later_job = fixture.run_job_with_large_output();
    fixture.restart_with(SHORT_DELETE_AFTER_SETTING);
    cluster.yard(&["rm", &saved_job, "--yes"]).run_ok();
    cluster.yard(&["rm", &later_job, "--yes"]).run_ok();
    await_true("the garbage is deleted", || fixture.chunks_of(&later_job).is_empty());

    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), cluster.dev_path("former")).unwrap();
    let data_dir = cluster.dev_path(COORDINATOR).display().to_string();
    let address = cluster.port.address();
    let flags = ["--folder", &data_dir, "--address", &address, "--yes"];
    cluster.yard(&[&["coordinator", "restore", &backup], &flags[..]].concat()).run_ok();
    cluster.start_stopped_daemons();
    fixture.remove_node();
    fixture.assert_output_is_readable(&saved_job);
}

//! Managed checkpoints that are newer than a backup: a restored cluster resumes from them, and
//! `yard coordinator extract` reads them without a cluster.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::managed_checkpoints::checkpoint_archives;
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::{Value, json};
use std::fs;
use yard_agent_base::shim_dir::SIGNED_ATTEMPT_FILE;

/// Each rank saves a shard whenever the test changes the file `step`. That of rank 0 has 2.7 MB,
/// and the others a few bytes. A rank verifies all shards that it resumes from, and then writes
/// their step to the file `JOB-began-RANK`, after the number of its attempt.
const TRAINING_JOB_YAML: &str = r#"
name: train
resources: {cpus: 0.1, memory: 64MiB}
stop: {grace: 0s}
retry: {backoff: 0s..0s}
checkpoint: {mode: published, notice: 0s}
command: |
  set -eu
  shard() { echo "step $1 rank $2"; [ $2 != 0 ] || seq 400000; }
  saved=${YARD_RESUME_STEP:-0} prefix=$YARD_JOB_ID
  for rank in $(seq 0 $((YARD_NUM_NODES - 1))); do
    [ $saved = 0 ] || shard $saved $rank | cmp - $YARD_RESUME_FROM/$rank
  done
  ln -sfn /proc/$$/root$YARD_CHECKPOINT_DIR $prefix-directory
  echo "$YARD_ATTEMPT $saved" > $prefix-began-$YARD_RANK
  while sleep 0.1; do
    read -r step < step && [ $step -gt $saved ] || continue
    mkdir $YARD_CHECKPOINT_DIR/step-$step
    shard $step $YARD_RANK > $YARD_CHECKPOINT_DIR/step-$step/$YARD_RANK
    touch $prefix-$YARD_ATTEMPT-$step-$YARD_RANK
    saved=$step
    [ $YARD_RANK = 0 ] || continue
    until [ $(ls $prefix-$YARD_ATTEMPT-$step-* | wc -l) = $YARD_NUM_NODES ]; do sleep 0.02; done
    yard report --checkpoint step-$step --step $step
    touch $prefix-reported-$step
  done
"#;
/// Like [`TRAINING_JOB_YAML`], with snapshots. Of its two large files, `base` never changes.
const SNAPSHOT_JOB_YAML: &str = r#"
resources: {cpus: 0.1, memory: 64MiB}
stop: {grace: 0s}
retry: {backoff: 0s..0s}
code: code
checkpoint: {path: out}
command: |
  set -eu
  saved=0
  if [ -e out ]; then
    saved=$(head -1 out/last)
    (printf '\0'; seq 1000000) | cmp - out/base
    (echo $saved; printf '\0'; seq 200000) | cmp - out/last
  fi
  echo "$YARD_ATTEMPT $saved" > WORK_DIR/$YARD_JOB_ID-began-0
  while sleep 0.1; do
    read -r step < WORK_DIR/step && [ $step -gt $saved ] || continue
    [ -e out ] || { mkdir out; (printf '\0'; seq 1000000) > out/base; sleep 3; }
    (echo $step; printf '\0'; seq 200000) > out/last
    saved=$step
  done
"#;
/// A restore raises attempt numbers by at least this much.
const SKIPPED_ATTEMPTS_MIN: u32 = 1_000;
/// The exit code of an extraction that lacks some files.
const EXIT_INCOMPLETE: i32 = 74;

struct Fixture(Cluster);

impl Fixture {
    fn start(node_count: u16) -> Fixture {
        let fixture = Fixture(Cluster::start(node_count));
        fs::write(fixture.0.home.work_dir().join("job.yaml"), TRAINING_JOB_YAML).unwrap();
        fixture.set_step(0);
        fixture
    }

    fn start_with_bucket(node_count: u16) -> (Fixture, BucketServer) {
        let fixture = Fixture::start(node_count);
        let directory = fixture.0.home.path("bucket");
        let server = BucketServer::start(BucketKind::S3, &directory, "127.0.0.1");
        fixture.restart_with(&server.coordinator_settings());
        fs::write(fixture.path("bucket.toml"), server.coordinator_settings()).unwrap();
        (fixture, server)
    }

    fn restart_with(&self, settings: &str) {
        let file = self.0.dev_path("coordinator.toml");
        fs::write(&file, settings.to_string() + &fs::read_to_string(&file).unwrap()).unwrap();
        self.0.kill(COORDINATOR);
        self.0.start_stopped_daemons();
    }

    fn path(&self, name: &str) -> String {
        self.0.home.path(name).display().to_string()
    }

    fn set_step(&self, step: u64) {
        fs::write(self.0.home.work_dir().join("step"), format!("{step}\n")).unwrap();
    }

    /// Lets the jobs save a step, and waits until it is durable.
    fn save(&self, step: u64, jobs: &[u64]) {
        self.set_step(step);
        for job in jobs {
            await_true(&format!("step {step} of job {job} is durable"), || {
                self.0.job(*job)["managed_checkpoints"]["durable_step"] == step
            });
        }
    }

    fn submit_snapshot_job(&self) -> u64 {
        let work_dir = self.0.home.work_dir();
        fs::create_dir(work_dir.join("code")).unwrap();
        fs::write(work_dir.join("code/empty"), "").unwrap();
        let job_file = SNAPSHOT_JOB_YAML.replace("WORK_DIR", &work_dir.display().to_string());
        fs::write(work_dir.join("snapshots.yaml"), job_file).unwrap();
        self.0.submit(&["snapshots.yaml"])
    }

    /// Lets that job save a step, and waits until its snapshot is durable.
    fn save_snapshot(&self, step: u64, job: u64) {
        self.set_step(step);
        await_true(&format!("step {step} is durable"), || {
            let status = self.0.job(job)["managed_checkpoints"].take();
            let path = format!("{job}:checkpoint@{}/out/last", status["durable_step"]);
            self.0.yard(&["files", "cat", &path]).run().stdout.starts_with(&format!("{step}\n"))
        });
    }

    fn back_up(&self) {
        self.0.yard(&["cluster", "snapshot", "save", &self.path("backup")]).run_ok();
    }

    /// Replaces the coordinator by a restored one. The old data directory becomes `former`.
    fn restore(&self, flags: &[&str]) {
        self.0.kill(COORDINATOR);
        self.restore_after_outage(flags);
    }

    /// Stops the coordinator, and then lets the jobs save a step.
    fn save_during_outage(&self, step: u64, jobs: &[u64]) {
        self.0.kill(COORDINATOR);
        self.set_step(step);
        for job in jobs {
            let file = self.0.home.work_dir().join(format!("{job}-reported-{step}"));
            await_true(&format!("job {job} has reported step {step}"), || file.exists());
        }
    }

    fn restore_after_outage(&self, flags: &[&str]) {
        // Jobs must not save a step again that they have failed to resume from.
        self.set_step(0);
        fs::rename(self.0.dev_path(COORDINATOR), self.path("former")).unwrap();
        let data_dir = self.0.dev_path(COORDINATOR).display().to_string();
        let address = self.0.port.address();
        let backup = self.path("backup");
        let args =
            ["coordinator", "restore", &backup, "--folder", &data_dir, "--address", &address];
        self.0.yard(&[&args[..], &["--yes"], flags].concat()).run_ok();
        self.0.start_stopped_daemons();
    }

    /// Stops the agents, and deletes their checkpoints. The ranks keep running, so it also deletes
    /// the proofs with which the agents would offer the ranks' own files.
    fn erase_nodes(&self, names: &[&str]) {
        for name in names {
            self.0.kill(name);
            fs::remove_dir_all(self.0.dev_path(name).join("checkpoints")).unwrap();
            for shim in fs::read_dir(self.0.dev_path(name).join("shims")).unwrap().flatten() {
                let _ = fs::remove_file(shim.path().join(SIGNED_ATTEMPT_FILE));
            }
        }
    }

    /// The step from which a rank has resumed after the restore.
    fn resumed_step(&self, job: u64, rank: u32) -> u64 {
        let file = self.0.home.work_dir().join(format!("{job}-began-{rank}"));
        await_some("the job has restarted", || {
            let text = fs::read_to_string(&file).ok()?;
            let (attempt, step) = text.strip_suffix('\n')?.split_once(' ')?;
            (attempt.parse::<u32>().ok()? > SKIPPED_ATTEMPTS_MIN).then(|| step.parse().unwrap())
        })
    }

    fn await_status_with(&self, parts: &[&str]) {
        await_true(&format!("the cluster's status has {parts:?}"), || {
            let status = self.0.yard(&["cluster", "status"]).run().stdout;
            parts.iter().all(|part| status.contains(part))
        });
    }

    fn extract_from_bucket(&self, flags: &[&str]) -> crate::world::yard::CommandResult {
        let args = ["coordinator", "extract", "--bucket", &self.path("bucket.toml")];
        self.0.yard(&[&args[..], flags].concat()).run()
    }

    fn bucket_items(&self) -> Vec<Value> {
        let result = self.extract_from_bucket(&["--list", "-o", "json"]);
        assert_eq!(result.exit_code, 0, "{result}");
        result.json()["items"].as_array().unwrap().clone()
    }

    fn first_line(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap().lines().next().unwrap().into()
    }
}

#[test]
fn jobs_resume_from_the_checkpoints_on_the_nodes() {
    let fixture = Fixture::start(2);
    let cluster = &fixture.0;
    let gang = cluster.submit(&["job.yaml", "--nodes", "2"]);
    let queued = cluster.submit(&["job.yaml", "--hold"]);
    fixture.save(10, &[gang]);
    fixture.back_up();
    cluster.yard(&["release", &queued.to_string()]).run_ok();
    let newer = cluster.submit(&["job.yaml"]);
    fixture.save(30, &[gang, queued, newer]);
    // One agent restarts, and so must read its records from the disk.
    cluster.kill("n1");

    fixture.restore(&[]);
    cluster.yard(&["release", &queued.to_string()]).run_ok();
    for (job, rank) in [(gang, 0), (gang, 1), (queued, 0)] {
        assert_eq!(fixture.resumed_step(job, rank), 30, "job {job}, rank {rank}");
    }
    fixture.save(40, &[gang, queued]);

    let note = format!("job {newer}: the checkpoint of step 30");
    let command = format!("--job {newer} --to");
    fixture.await_status_with(&[&note, "does not have the job", "kept on node", &command]);
    let job = newer.to_string();
    cluster.yard(&["why", &job]).run().assert_stderr_has(&["`yard cluster status` lists"]);
    let target = fixture.path("files");
    let is_extracted_from = |node: &&str| {
        let directory = cluster.dev_path(node).display().to_string();
        let args = ["coordinator", "extract", &directory, "--job", &job, "--to", &target];
        cluster.yard(&args).run().exit_code == 0
    };
    assert!(["n1", "n2"].iter().any(is_extracted_from));
    let checkpoints = fs::read_dir(format!("{target}/{job}/0.1")).unwrap().flatten();
    let shards = checkpoints.map(|checkpoint| checkpoint.path().join("part-0/step-30/0"));
    assert_eq!(shards.filter(|shard| shard.exists()).count(), 1);
}

#[test]
fn jobs_resume_from_the_checkpoints_that_they_saved_while_no_coordinator_ran() {
    let fixture = Fixture::start(2);
    let cluster = &fixture.0;
    let gang = cluster.submit(&["job.yaml", "--nodes", "2"]);
    let damaged = cluster.submit(&["job.yaml"]);
    fixture.save(10, &[gang, damaged]);
    fixture.back_up();
    let newer = cluster.submit(&["job.yaml"]);
    fixture.save(20, &[gang, damaged, newer]);
    fixture.save_during_outage(30, &[gang, damaged, newer]);
    let link = cluster.home.work_dir().join(format!("{damaged}-directory"));
    fs::remove_dir_all(link.join("step-30")).unwrap();

    fixture.restore_after_outage(&[]);
    assert_eq!([0, 1].map(|rank| fixture.resumed_step(gang, rank)), [30, 30]);
    assert_eq!(fixture.resumed_step(damaged, 0), 20);
    let why = cluster.yard(&["why", &damaged.to_string()]).run_ok();
    why.assert_stdout_has(&["step 30", "is not used", "overwrite or delete"]);
    fixture
        .await_status_with(&[&format!("job {newer}: the checkpoint of step 30"), "kept on node"]);
    fixture.save(40, &[gang, damaged]);
}

#[test]
fn an_old_coordinator_cannot_make_nodes_delete_the_checkpoints_that_they_keep() {
    let fixture = Fixture::start(1);
    let cluster = &fixture.0;
    fixture.back_up();
    let job = cluster.submit(&["job.yaml"]);
    fixture.save(10, &[job]);
    fixture.restore(&[]);
    fixture.await_status_with(&["step 10", "kept on node"]);
    let archives = checkpoint_archives(&cluster.dev_path("n1"));
    assert!(!archives.is_empty());

    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), fixture.path("restored")).unwrap();
    fs::rename(fixture.path("former"), cluster.dev_path(COORDINATOR)).unwrap();
    let config_file = cluster.dev_path("coordinator.toml").display().to_string();
    let _former = cluster.yard(&["coordinator", "run", "--config", &config_file]).spawn();
    await_true("the node has rejected the old coordinator several times", || {
        let log = fs::read_to_string(cluster.dev_path("n1.log")).unwrap();
        log.matches("ignoring a coordinator from before a restore").count() >= 4
    });
    assert_eq!(checkpoint_archives(&cluster.dev_path("n1")), archives);
}

#[test]
#[ignore = "slow: restores a cluster"]
fn a_job_resumes_from_the_copies_of_an_old_coordinator() {
    let fixture = Fixture::start(1);
    let job = fixture.0.submit(&["job.yaml"]);
    fixture.back_up();
    fixture.save(20, &[job]);
    fixture.erase_nodes(&["n1"]);
    fixture.restore(&["--copies-from", &fixture.path("former")]);
    assert_eq!(fixture.resumed_step(job, 0), 20);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_gang_resumes_from_the_newest_complete_checkpoint_in_the_bucket() {
    let (fixture, server) = Fixture::start_with_bucket(2);
    let job = fixture.0.submit(&["job.yaml", "--nodes", "2"]);
    fixture.save(10, &[job]);
    fixture.back_up();
    fixture.save(20, &[job]);
    let older_chunks = server.chunk_paths();
    fixture.save(30, &[job]);
    fixture.erase_nodes(&["n1", "n2"]);
    let mut chunks = server.chunk_paths().into_iter();
    server.delete(&chunks.find(|chunk| !older_chunks.contains(chunk)).unwrap());

    fixture.restore(&[]);
    assert_eq!([0, 1].map(|rank| fixture.resumed_step(job, rank)), [20, 20]);
    let why = fixture.0.yard(&["why", &job.to_string()]).run_ok();
    why.assert_stdout_has(&["step 30", "in the bucket"]);
    fixture.save(40, &[job]);
    await_true("the warning has ended", || {
        !fixture.0.yard(&["cluster", "status"]).run_ok().stdout.contains("step 30")
    });
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn checkpoints_and_outputs_are_listed_and_extracted_from_the_bucket_alone() {
    let (fixture, server) = Fixture::start_with_bucket(2);
    let cluster = &fixture.0;
    let gang = cluster.submit(&["job.yaml", "--nodes", "2"]);
    fixture.save(10, &[gang]);
    let older_chunks = server.chunk_paths();
    fixture.save(20, &[gang]);
    let newest_chunk = server.chunk_paths().into_iter().find(|path| !older_chunks.contains(path));
    // The links make the output large enough for the bucket.
    let script = "cd $YARD_OUTPUT_MODEL; seq 1000000 > a; for n in $(seq 40); do ln a $n; done";
    let producer = cluster.submit(&["--outputs=model", "--", "bash", "-ec", script]);
    await_true("the output is in the bucket", || {
        fixture.bucket_items().iter().any(|item| item["content"] == "output")
    });
    let user = cluster.job(gang)["owner"].clone();
    cluster.kill(COORDINATOR);

    let items = fixture.bucket_items();
    let keys = ["job_id", "job_name", "user", "task_index", "name", "step", "is_complete"];
    let summary = |item: &Value| json!(keys.map(|key| &item[key]));
    let item_of = |name: &str| items.iter().find(|item| item["name"] == name).unwrap();
    assert_eq!(summary(item_of("step-20")), json!([gang, "train", user, 0, "step-20", 20, true]));
    assert_eq!(item_of("model")["job_id"], producer);
    let path_of = |name: &str| item_of(name)["path"].as_str().unwrap();
    let extract = |target: &str, flags: &[&str]| {
        fixture.extract_from_bucket(&[&["--to", &fixture.path(target)], flags].concat())
    };
    let result = extract("all", &[]);
    assert_eq!(result.exit_code, 0, "{result}");
    for rank in 0..2 {
        let shard = format!("all/{}/step-20/{rank}", path_of("step-20"));
        assert_eq!(fixture.first_line(&shard), format!("step 20 rank {rank}"));
    }
    assert_eq!(fixture.first_line(&format!("all/{}/40", path_of("model"))), "1");
    assert!(!cluster.home.path("all").join(path_of("step-10")).exists());
    assert_eq!(extract("none", &["--step", "11"]).exit_code, exit_code::NOT_FOUND);

    server.corrupt(&newest_chunk.unwrap());
    let result = extract("damaged", &[]);
    assert_eq!(result.assert_stderr_has(&["step 20", "SHA-256"]).exit_code, EXIT_INCOMPLETE);
    assert!(!cluster.home.path("damaged").join(path_of("step-20")).exists());
    assert_eq!(extract("older", &["--step", "10"]).exit_code, 0);
    let shard = format!("older/{}/step-10/1", path_of("step-10"));
    assert_eq!(fixture.first_line(&shard), "step 10 rank 1");
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_missing_index_is_written_and_is_deleted_with_its_object() {
    let (fixture, server) = Fixture::start_with_bucket(1);
    // Earlier versions wrote no indexes, and no shared archives for large files.
    let job_file = TRAINING_JOB_YAML.replace("seq 400000", "seq 4");
    fs::write(fixture.0.home.work_dir().join("job.yaml"), job_file).unwrap();
    let job = fixture.0.submit(&["job.yaml"]);
    fixture.save(10, &[job]);
    server.index_paths().iter().for_each(|path| server.delete(path));
    let item = fixture.bucket_items().remove(0);
    assert_eq!((&item["content"], &item["job_id"]), (&json!("unknown"), &json!(job)));
    assert_eq!(fixture.extract_from_bucket(&["--to", &fixture.path("files")]).exit_code, 0);
    let shard = format!("files/{}/step-10/0", item["path"].as_str().unwrap());
    assert_eq!(fixture.first_line(&shard), "step 10 rank 0");

    fixture.restart_with("bucket.delete_after = \"10s\"\n");
    await_true("the index is written", || fixture.bucket_items()[0]["step"] == 10);
    let job = job.to_string();
    fixture.0.yard(&["cancel", &job]).run_ok();
    fixture.0.yard(&["wait", &job]).run();
    fixture.0.yard(&["rm", &job, "--yes"]).run_ok();
    await_true("the index is deleted", || server.index_paths().is_empty());
    assert!(server.chunk_paths().is_empty());
}

#[test]
#[ignore = "slow: restores a cluster"]
fn snapshots_share_unchanged_files_on_coordinators_and_survive_a_restore() {
    const BASE_BYTES: u64 = 6_888_897;
    let large_file_count = |paths: Vec<std::path::PathBuf>| {
        let sizes = paths.into_iter().filter_map(|path| Some(path.metadata().ok()?.len()));
        sizes.filter(|size| *size > BASE_BYTES).count()
    };
    let fixture = Fixture::start(1);
    let cluster = &fixture.0;
    let job = fixture.submit_snapshot_job();
    fixture.back_up();
    for step in [10, 20, 30, 40, 50] {
        fixture.save_snapshot(step, job);
    }
    let bundles = || {
        let entries = fs::read_dir(cluster.dev_path(COORDINATOR).join("outputs")).unwrap();
        let paths = entries.flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|end| end == "pack")).collect::<Vec<_>>()
    };
    assert_eq!(large_file_count(bundles()), 1);
    // Each of the three kept snapshots has its own archive, and one for `last`. That and the
    // archive of `base` have a segment each.
    await_true("the archives of dropped snapshots are deleted", || bundles().len() == 11);

    for (source, target) in [("n1", "from-node"), (COORDINATOR, "from-coordinator")] {
        let directory = cluster.dev_path(source).display().to_string();
        let args = ["coordinator", "extract", &directory, "--to", &fixture.path(target)];
        cluster.yard(&args).run_ok();
        let snapshots = fs::read_dir(fixture.path(&format!("{target}/{job}/0.1"))).unwrap();
        let bases = snapshots.flatten().map(|snapshot| snapshot.path().join("part-0/out/base"));
        assert!(bases.filter_map(|base| base.metadata().ok()).any(|base| base.len() == BASE_BYTES));
    }
    fixture.erase_nodes(&["n1"]);
    fixture.restore(&["--copies-from", &fixture.path("former")]);
    assert_eq!(fixture.resumed_step(job, 0), 50);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_snapshot_with_shared_files_is_extracted_and_resumed_from_the_bucket() {
    let (fixture, server) = Fixture::start_with_bucket(1);
    let job = fixture.submit_snapshot_job();
    fixture.back_up();
    fixture.save_snapshot(10, job);
    let chunk_count = server.chunk_paths().len();
    fixture.save_snapshot(20, job);
    assert_eq!(server.chunk_paths().len(), chunk_count + 2, "its own archive, and that of `last`");

    let items = fixture.bucket_items();
    assert!(items.iter().all(|item| item["content"] == "checkpoint"), "{items:?}");
    let result = fixture.extract_from_bucket(&["--to", &fixture.path("files")]);
    assert_eq!(result.exit_code, 0, "{result}");
    let newest = items.iter().max_by_key(|item| item["step"].as_u64()).unwrap();
    let directory = format!("files/{}/out", newest["path"].as_str().unwrap());
    assert_eq!(fixture.first_line(&format!("{directory}/last")), "20");
    assert_eq!(fixture.first_line(&format!("{directory}/base")), "\u{0}1");

    fixture.erase_nodes(&["n1"]);
    fixture.restore(&[]);
    assert_eq!(fixture.resumed_step(job, 0), 20);
}

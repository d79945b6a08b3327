//! Real S3 clients behind a proxy, against a mock server that throttles requests and revokes keys.

use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::await_true;
use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::process::processes_mentioning_path;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const MOCK_SERVER_SCRIPT: &str = include_str!("mock_s3.py");
const PROXY_PASSWORD: &str = "sesame";
const EXIT_SUCCESS: u8 = 0;
const EMPTY_SCRIPT: &str = "";

/// A mock S3 server, and a one-node cluster whose volume `data` is a bucket on it. Initially, the
/// server accepts only the access key `OLD`.
struct BucketFixture {
    hosts: MultiHostCluster,
    /// The mock server's state, as files: its valid keys, objects and request log, and the marker
    /// files that turn faults on.
    state_dir: PathBuf,
    server: Child,
}

/// How a job mounts the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    ReadOnly,
    ReadWrite,
}

impl BucketFixture {
    /// `client` is the FUSE program that mounts the bucket: `rclone` or `s3fs`.
    fn start(client: &str) -> BucketFixture {
        let address = Network::address(USER_MACHINE);
        let settings = format!("[volumes]\nproxy = 'http://ann:{PROXY_PASSWORD}@{address}:3128'\n");
        let hosts = MultiHostCluster::start_with_settings(1, &settings);
        let state_dir = hosts.home.path("s3");
        for subdirectory in ["keys", "objects"] {
            fs::create_dir_all(state_dir.join(subdirectory)).expect("a directory can be created");
        }
        let mut command = Command::new("python3");
        let server = command.args(["-c", MOCK_SERVER_SCRIPT, &address]).arg(&state_dir).spawn();
        let bucket =
            BucketFixture { hosts, state_dir, server: server.expect("Python is installed") };
        await_true("the server listens", || bucket.state_dir.join("requests").exists());
        bucket.write_state_file("keys/OLD", "");
        // The mock server stores the object `set/one` in the file `set%one`.
        bucket.write_state_file("objects/set%one", "one\n");
        bucket.hosts.yard(&["secret", "set", "--workspace=default", "key"]).input("OLD:x").run_ok();
        // Only the proxy knows this host.
        let endpoint = "endpoint=http://bucket.test";
        let client_option = format!("client={client}");
        let create_args = ["mount", "create", "data", "s3", "sets", "--secret", "key"];
        bucket
            .hosts
            .yard(&[&create_args[..], &["-O", endpoint, "-O", &client_option]].concat())
            .run_ok();
        bucket
    }

    fn write_state_file(&self, name: &str, text: &str) {
        fs::write(self.state_dir.join(name), text).expect("a file can be written");
    }

    /// Counts the occurrences of `text` in the server's request log.
    fn count_requests(&self, text: &str) -> usize {
        let log =
            fs::read_to_string(self.state_dir.join("requests")).expect("the server created it");
        log.matches(text).count()
    }

    /// Submits a job that runs `first_script` in the volume, waits at a gate until the test opens
    /// it, and then runs `second_script`. Returns the job's id and the gate, once the job has
    /// reached the gate.
    fn submit(
        &self,
        name: &str,
        access: Access,
        first_script: &str,
        second_script: &str,
    ) -> (String, Gate) {
        let read_only = access == Access::ReadOnly;
        let gate = Gate::in_home(&self.hosts.home, name);
        let job_yaml = format!(
            "resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\n\
             mounts: [{{name: data, path: data, read_only: {read_only}}}]\n\
             command: |\n  cd $YARD_JOB_MOUNT_ROOT/data\n  \
             {first_script}\n  ({})\n  {second_script}\n",
            gate.script()
        );
        fs::write(self.hosts.home.work_dir().join("job.yaml"), job_yaml)
            .expect("a file can be written");
        let id = self.hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
        let rank = 0;
        let start_count = 1;
        gate.await_rank_starts(rank, start_count);
        (id, gate)
    }

    /// Returns a job's logs, and checks that they do not reveal the proxy's password.
    fn logs(&self, job: &str) -> String {
        let result = self.hosts.yard(&["logs", job]).run_ok();
        let logs = format!("{}{}", result.stdout, result.stderr);
        assert!(!logs.contains(PROXY_PASSWORD), "{logs}");
        logs
    }

    fn await_log(&self, job: &str, text: &str) {
        await_true(&format!("the logs of job {job} contain {text:?}"), || {
            let is_logged = self.logs(job).contains(text);
            if !is_logged {
                // Poll slowly: keys are refreshed every 10 seconds, and each poll starts a process.
                std::thread::sleep(std::time::Duration::from_secs(1));
            }
            is_logged
        });
    }

    fn revoke_old_key(&self) {
        fs::remove_file(self.state_dir.join("keys/OLD")).expect("the key was valid");
    }
}

impl Drop for BucketFixture {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

#[test]
fn rclone_mounts_through_a_proxy_and_switches_to_a_rotated_key() {
    let bucket = BucketFixture::start("rclone");
    let hosts = &bucket.hosts;
    // The server answers one request with 503 for each line of this file.
    bucket.write_state_file("throttle", &"slow\n".repeat(8));
    let (reader_job, reader_gate) =
        bucket.submit("reader", Access::ReadOnly, "cat set/one", "cat set/one");
    let (writer_job, writer_gate) =
        bucket.submit("writer", Access::ReadWrite, EMPTY_SCRIPT, "echo new > set/after");
    assert_eq!(bucket.count_requests(" 503 "), 8);
    let mount_processes = processes_mentioning_path(Path::new(&super::mounts_dir(hosts, 1)));
    assert!(
        mount_processes.len() >= 2
            && mount_processes
                .iter()
                .all(|process| !process.command_line().contains(PROXY_PASSWORD))
    );

    // The server does not know the new key yet.
    let rotation =
        hosts.yard(&["secret", "set", "--workspace=default", "key"]).input("NEW:y").run_ok();
    rotation.assert_stderr_has(&[
        &format!("mounted by job {reader_job}, job {writer_job}"),
        "yard requeue",
    ]);
    bucket.await_log(&writer_job, "the server does not recognize the key");
    bucket.write_state_file("keys/NEW", "");
    for job in [&reader_job, &writer_job] {
        bucket.await_log(job, "the mount uses the new key");
    }
    bucket.revoke_old_key();
    // The reader's mount is read-only, so it must list each directory only once. Two things must
    // not cause a second listing: the node has checked the mount's health by now, and the cached
    // listings are old enough to have expired if the mount were writable.
    reader_gate.open_with_exit_code(EXIT_SUCCESS);
    hosts.yard(&["wait", &reader_job]).run_ok();
    // Count the listings of the bucket's root, and those of `set/`.
    assert_eq!(
        (bucket.count_requests("prefix=\n"), bucket.count_requests("prefix=set%2F")),
        (1, 1)
    );
    writer_gate.open_with_exit_code(EXIT_SUCCESS);
    hosts.yard(&["wait", &writer_job]).run_ok();
    assert_eq!(fs::read_to_string(bucket.state_dir.join("objects/set%after")).unwrap(), "new\n");
    assert!(!bucket.logs(&writer_job).contains("may be lost"));

    // `shutil.copy2` lists extended attributes. Only some builds of rclone fail that with an I/O
    // error, and only then do the logs get a note about it.
    let xattr_job_yaml = "resources: {cpus: 0.1, memory: 64MiB}\nretry: none\n\
                mounts: [{name: data, path: data, read_only: true}]\ncommand: |\n  \
                cd $YARD_JOB_MOUNT_ROOT; python3 -c 'import os; os.listxattr(\"data/set/one\")'\n";
    let result = hosts.yard_run_command(xattr_job_yaml).run();
    let logs = format!("{}{}", result.stderr, bucket.logs("last"));
    assert!(logs.contains("OSError"), "{logs}");
    if logs.contains("Input/output error") {
        // Poll for the note, because the job's failure is reported before it is written.
        bucket.await_log("last", "shutil.copy2")
    } else {
        assert!(!logs.contains("shutil.copy2"), "{logs}")
    }
    super::await_volume_cleanup(hosts, 1, &["rclone"]);
}

#[test]
#[ignore = "slow: waits for rclone to retry an upload"]
fn why_reports_that_an_attempt_waits_for_an_upload() {
    let bucket = BucketFixture::start("rclone");
    let hosts = &bucket.hosts;
    let (job, gate) = bucket.submit("job", Access::ReadWrite, EMPTY_SCRIPT, "echo new > after");
    // The server refuses uploads while this file exists.
    bucket.write_state_file("full", "");
    let run_why = || hosts.yard(&["why", &job]).run_ok().stdout;
    assert!(!run_why().contains("have exited"));
    gate.open_with_exit_code(EXIT_SUCCESS);
    await_true("`yard why` reports the flush", || {
        run_why().contains("the ranks on n1 have exited")
    });
    fs::remove_file(bucket.state_dir.join("full")).expect("it was written above");
    hosts.yard(&["wait", &job]).run_ok();
    assert!(bucket.state_dir.join("objects/after").exists());
}

#[test]
#[ignore = "slow: needs s3fs"]
fn s3fs_survives_throttling_and_reports_writes_lost_after_key_revocation() {
    let bucket = BucketFixture::start("s3fs");
    let hosts = &bucket.hosts;
    let throttle_file = bucket.state_dir.join("throttle");
    let throttled_read = format!("exec 3< set/one; seq 3 > {}; cat <&3", throttle_file.display());
    let (job, gate) =
        bucket.submit("job", Access::ReadWrite, &throttled_read, "echo new > after; true");
    assert_eq!(bucket.count_requests(" 503 "), 3);
    bucket.await_log(&job, "one\n");

    bucket.write_state_file("keys/NEW", "");
    let rotation =
        hosts.yard(&["secret", "set", "--workspace=default", "key"]).input("NEW:y").run_ok();
    rotation.assert_stderr_has(&[&format!("mounted by job {job}"), "keep the old key"]);
    bucket.await_log(&job, "still uses its previous key: s3fs cannot reload it");
    await_true("`yard why` reports the old key", || {
        hosts.yard(&["why", &job]).run_ok().stdout.contains("still uses its previous key on n1")
    });
    bucket.revoke_old_key();
    gate.open_with_exit_code(EXIT_SUCCESS);
    hosts.yard(&["wait", &job]).run_expecting(125).assert_stderr_has(&["writes may be lost"]);
    hosts.yard(&["why", &job]).run_ok().assert_stdout_has(&["WritesLost", "writes may be lost"]);
    assert!(!bucket.state_dir.join("objects/after").exists());
    bucket.await_log(&job, "writes may be lost: the server denied a request");
}

#[test]
#[ignore = "slow: needs the ten minutes after which a flush times out"]
fn a_job_whose_upload_is_refused_fails_and_keeps_the_file() {
    let bucket = BucketFixture::start("rclone");
    let (job, gate) = bucket.submit("job", Access::ReadWrite, EMPTY_SCRIPT, "echo new > model");
    bucket.write_state_file("full", "");
    gate.open_with_exit_code(EXIT_SUCCESS);
    let wait = bucket.hosts.yard(&["wait", &job]).timeout(std::time::Duration::from_secs(700));
    wait.run_expecting(125);
    bucket.hosts.yard(&["why", &job]).run_ok().assert_stdout_has(&["WritesLost", ":unsaved"]);
    let file = bucket.hosts.yard(&["files", "cat", &format!("{job}:unsaved/sets/model")]).run_ok();
    assert_eq!(file.stdout, "new\n");
}

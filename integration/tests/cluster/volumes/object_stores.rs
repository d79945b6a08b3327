//! Object stores, against real servers that `scripts/test` installs in `target/stores`.

use super::{
    await_volume_cleanup, files_written_by_rank, run_job_with_failing_mount, run_workload,
};
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::bucket::{AZURITE_ACCOUNT_KEY, S3_IDENTITIES};
use crate::world::network::Network;
use crate::world::{await_true, installed_path};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// An object store's server. It runs on `USER_MACHINE`, like the test itself.
struct ObjectStoreServer {
    process: Child,
    port: u16,
}

impl ObjectStoreServer {
    fn start(port: u16, program: &Path, args: &[&str]) -> ObjectStoreServer {
        let mut command = Command::new(program);
        // Keep the server from using the developer's AWS settings or querying a metadata service.
        command.env("AWS_EC2_METADATA_DISABLED", "true").env_remove("AWS_CA_BUNDLE");
        command.env("AWS_ACCESS_KEY_ID", "none").env("AWS_SECRET_ACCESS_KEY", "none");
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().unwrap_or_else(|error| panic!("{program:?}: {error}"));
        let server = ObjectStoreServer { process, port };
        let is_listening = || TcpStream::connect((&*Network::address(USER_MACHINE), port)).is_ok();
        await_true(&format!("{} listens", program.display()), is_listening);
        server
    }

    fn url(&self) -> String {
        format!("http://{}:{}", Network::address(USER_MACHINE), self.port)
    }
}

impl Drop for ObjectStoreServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Accesses the store directly with rclone, independently of the volume under test.
struct DirectClient {
    config_file: PathBuf,
}

impl DirectClient {
    fn new(hosts: &MultiHostCluster, config_lines: &[&str]) -> DirectClient {
        let config_file = hosts.home.path("direct-client.conf");
        fs::write(&config_file, format!("[store]\n{}\n", config_lines.join("\n")))
            .expect("a file can be written");
        DirectClient { config_file }
    }

    /// Runs rclone, which must succeed, and returns its stdout.
    fn run_rclone(&self, args: &[&str], input: &str) -> String {
        let mut command = Command::new("rclone");
        command.env_remove("AWS_CA_BUNDLE").arg("--config").arg(&self.config_file).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("rclone is installed");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        std::io::Write::write_all(&mut stdin, input.as_bytes()).expect("rclone reads its input");
        drop(stdin);
        let output = child.wait_with_output().expect("rclone exits");
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Creates the bucket `sets`, with the file that the workload reads.
    fn create_bucket(&self) {
        self.run_rclone(&["mkdir", "store:sets"], "");
        self.run_rclone(&["rcat", "store:sets/in/words"], "to be read");
    }

    /// Checks that the store has the files of both ranks. It does not wait: uploads must be
    /// complete when the job finishes.
    fn assert_has_rank_files(&self) {
        for (name, expected) in (0..2).flat_map(files_written_by_rank) {
            let actual = self.run_rclone(&["cat", &format!("store:sets/{name}")], "");
            assert!(actual == expected, "{name} has {} bytes", actual.len());
        }
    }
}

fn create_volume(hosts: &MultiHostCluster, name: &str, args: &[&str]) {
    let args = [&["mount", "create", name], args].concat();
    hosts.yard(&args).run_ok();
}

/// Starts two hosts and a SeaweedFS server. Creates the volume `data` on it, and three volumes that
/// are misconfigured.
///
/// The server uses four consecutive ports, starting at `port`. Each test needs different ports,
/// even in its own network namespace, because the server names sockets in `/tmp` after them.
fn start_s3(port: u16) -> (MultiHostCluster, ObjectStoreServer, DirectClient) {
    let seaweedfs_program = installed_path("stores/conda/bin/weed");
    let hosts = MultiHostCluster::start(2);
    let address = Network::address(USER_MACHINE);
    let data_dir = hosts.home.path("seaweed");
    let identities_file = hosts.home.path("keys.json");
    fs::create_dir(&data_dir).expect("a directory can be created");
    fs::write(&identities_file, S3_IDENTITIES).expect("a file can be written");
    let args = [
        "server",
        &format!("-dir={}", data_dir.display()),
        &format!("-ip={address}"),
        &format!("-ip.bind={address}"),
        "-master.telemetry=false",
        "-master.volumeSizeLimitMB=64",
        "-volume.max=50",
        "-s3",
        &format!("-s3.port={port}"),
        &format!("-master.port={}", port + 1),
        &format!("-volume.port={}", port + 2),
        &format!("-filer.port={}", port + 3),
        "-s3.port.iceberg=0",
        &format!("-s3.config={}", identities_file.display()),
    ];
    let server = ObjectStoreServer::start(port, &seaweedfs_program, &args);
    let endpoint = format!("endpoint={}", server.url());
    let direct_client = DirectClient::new(
        &hosts,
        &[
            "type = s3",
            "provider = Other",
            "access_key_id = AKIAX",
            "secret_access_key = y/z+1=",
            "force_path_style = true",
            &format!("endpoint = {}", server.url()),
        ],
    );
    direct_client.create_bucket();
    for (secret, value) in
        [("key", "AKIAX:y/z+1="), ("wrong", "AKIAX:y"), ("multiline", "one\ntwo")]
    {
        hosts.yard(&["secret", "set", "--workspace=default", secret]).input(value).run_ok();
    }
    create_volume(&hosts, "data", &["s3", "sets", "--secret", "key", "-O", &endpoint]);
    create_volume(&hosts, "wrong", &["s3", "sets", "--secret", "wrong", "-O", &endpoint]);
    create_volume(&hosts, "no-bucket", &["s3", "missing", "--secret", "key", "-O", &endpoint]);
    create_volume(&hosts, "multiline", &["s3", "sets", "--secret", "multiline", "-O", &endpoint]);
    (hosts, server, direct_client)
}

/// The path of s3fs, which nodes prefer to rclone if it is installed.
const S3FS_PATH: &str = "/usr/bin/s3fs";

/// One host has Debian's rclone, and the other has a recent release.
#[test]
fn two_nodes_read_and_write_s3_through_rclone() {
    let (hosts, _server, direct_client) = start_s3(5_090);
    if Path::new(S3FS_PATH).exists() {
        hosts.host_numbers().for_each(|number| hosts.hide_program(number, S3FS_PATH));
    }
    let upgraded_host = 2;
    hosts.replace_file(
        upgraded_host,
        "/usr/bin/rclone",
        &installed_path("stores/conda/bin/rclone"),
    );
    run_workload(&hosts);
    direct_client.assert_has_rank_files();
    // A misconfigured volume is reported as `PrepareFailed(Setup)`: a failure that the job causes,
    // and not the node.
    assert!(
        run_job_with_failing_mount(&hosts, "wrong", "Setup")
            .contains("the key in the secret is wrong")
    );
    assert!(
        run_job_with_failing_mount(&hosts, "no-bucket", "Setup")
            .contains("there is no such bucket")
    );
    assert!(
        run_job_with_failing_mount(&hosts, "multiline", "Setup")
            .contains("must hold one line of text")
    );
    await_volume_cleanup(&hosts, /* node_count */ 2, &["s3fs", "rclone"]);
}

#[test]
#[ignore = "slow: needs s3fs"]
fn two_nodes_read_and_write_s3_through_s3fs() {
    assert!(Path::new(S3FS_PATH).exists(), "this test needs s3fs: apt-get install s3fs");
    let (hosts, _server, direct_client) = start_s3(5_100);
    run_workload(&hosts);
    direct_client.assert_has_rank_files();
    assert!(
        run_job_with_failing_mount(&hosts, "wrong", "Setup")
            .contains("rejected the key in the secret")
    );
    assert!(
        run_job_with_failing_mount(&hosts, "no-bucket", "Setup")
            .contains("there is no such bucket")
    );
    await_volume_cleanup(&hosts, /* node_count */ 2, &["s3fs", "rclone"]);
}

#[test]
#[ignore = "slow: needs Azurite"]
fn two_nodes_read_and_write_azure_blobs() {
    let azurite_script = installed_path("stores/node_modules/azurite/dist/src/blob/main.js");
    let hosts = MultiHostCluster::start(2);
    let data_dir = hosts.home.path("az");
    let args = [
        &azurite_script.display().to_string(),
        "--silent",
        "--location",
        &data_dir.display().to_string(),
        "--blobHost",
        &Network::address(USER_MACHINE),
        "--blobPort",
        "10010",
        "--skipApiVersionCheck",
        "--disableTelemetry",
    ];
    let server = ObjectStoreServer::start(10_010, Path::new("node"), &args);
    let url = format!("{}/devstoreaccount1", server.url());
    let endpoint = format!("endpoint = {url}");
    let direct_client =
        DirectClient::new(&hosts, &["type = azureblob", "use_emulator = true", &endpoint]);
    direct_client.create_bucket();
    hosts
        .yard(&["secret", "set", "--workspace=default", "key"])
        .input(AZURITE_ACCOUNT_KEY)
        .run_ok();
    let endpoint_option = format!("endpoint={url}");
    let source = "devstoreaccount1/sets";
    create_volume(
        &hosts,
        "data",
        &["azure-blob", source, "--secret", "key", "-O", &endpoint_option],
    );
    run_workload(&hosts);
    direct_client.assert_has_rank_files();
    await_volume_cleanup(&hosts, /* node_count */ 2, &["rclone"]);
    let token = "?sv=2021-06-08&ss=b&srt=sco&sp=rwdlac&se=2100-01-01T00%3A00%3A00Z&sig=AAAA";
    hosts.yard(&["secret", "set", "--workspace=default", "token"]).input(token).run_ok();
    create_volume(
        &hosts,
        "wrong",
        &["azure-blob", source, "--secret", "token", "-O", &endpoint_option],
    );
    assert!(
        run_job_with_failing_mount(&hosts, "wrong", "Setup")
            .contains("the key or token in the secret")
    );
    hosts.yard(&["secret", "set", "--workspace=default", "wrong-key"]).input("d3Jvbmc=").run_ok();
    create_volume(
        &hosts,
        "wrong-key",
        &["azure-blob", source, "--secret", "wrong-key", "-O", &endpoint_option],
    );
    // This fails in the step `Mount`, since the node is at fault: its rclone is too old to use any
    // account key with a custom endpoint.
    assert!(run_job_with_failing_mount(&hosts, "wrong-key", "Mount").contains("needs a SAS token"));
    let missing_source = "devstoreaccount1/missing";
    create_volume(
        &hosts,
        "no-bucket",
        &["azure-blob", missing_source, "--secret", "key", "-O", &endpoint_option],
    );
    assert!(
        run_job_with_failing_mount(&hosts, "no-bucket", "Setup")
            .contains("there is no such bucket or container")
    );
}

#[test]
#[ignore = "slow: needs the Google Cloud Storage emulator"]
fn two_nodes_read_and_write_a_google_bucket() {
    let emulator = installed_path("stores/bin/gcp-storage-emulator");
    let hosts = MultiHostCluster::start(2);
    let host_flag = format!("--host={}", Network::address(USER_MACHINE));
    let args = ["start", &host_flag, "--port=9023", "--in-memory"];
    let server = ObjectStoreServer::start(9_023, &emulator, &args);
    let endpoint = format!("endpoint = {}", server.url());
    let direct_client = DirectClient::new(
        &hosts,
        &[
            "type = google cloud storage",
            "anonymous = true",
            "bucket_policy_only = true",
            "project_number = 1",
            &endpoint,
        ],
    );
    direct_client.create_bucket();
    let endpoint_option = format!("endpoint={}", server.url());
    create_volume(&hosts, "data", &["gcs", "sets", "-O", &endpoint_option]);
    run_workload(&hosts);
    direct_client.assert_has_rank_files();
    await_volume_cleanup(&hosts, /* node_count */ 2, &["rclone"]);
    create_volume(&hosts, "no-bucket", &["gcs", "missing", "-O", &endpoint_option]);
    assert!(
        run_job_with_failing_mount(&hosts, "no-bucket", "Setup")
            .contains("there is no such bucket")
    );
    drop(server);
    // An unreachable server is not a misconfiguration, so this fails in the step `Mount`.
    assert!(run_job_with_failing_mount(&hosts, "data", "Mount").contains("no server is listening"));
}

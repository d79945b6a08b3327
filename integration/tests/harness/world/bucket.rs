//! A real server for the cluster's bucket. `scripts/test` installs the servers in `target/stores`.

use super::{Port, await_true, installed_path};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// The publicly documented key of Azurite's development account.
pub const AZURITE_ACCOUNT_KEY: &str =
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// The only identity that an S3 server accepts, with its access key.
pub const S3_IDENTITIES: &str = r#"{"identities": [{"name": "yard", "actions": ["Admin"],
  "credentials": [{"accessKey": "AKIAX", "secretKey": "y/z+1="}]}]}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketKind {
    /// SeaweedFS, which verifies signatures.
    S3,
    /// Azurite.
    Azure,
}

/// A server with a bucket named `sets`. It runs in the network namespace of the calling thread.
pub struct BucketServer {
    kind: BucketKind,
    directory: PathBuf,
    ip_address: String,
    /// The first port serves the bucket. SeaweedFS needs the others for its own components.
    ports: [Port; 8],
    process: Option<Child>,
}

impl BucketServer {
    /// Starts a server. `directory` is created, and holds its data and the credentials file.
    pub fn start(kind: BucketKind, directory: &Path, ip_address: &str) -> BucketServer {
        fs::create_dir_all(directory.join("data")).expect("a directory can be created");
        let mut server = BucketServer {
            kind,
            directory: directory.into(),
            ip_address: ip_address.into(),
            ports: std::array::from_fn(|_| Port::reserve()),
            process: None,
        };
        let (credentials, rclone_settings) = match kind {
            BucketKind::S3 => (
                "AKIAX:y/z+1=".to_string(),
                "type = s3\nprovider = Other\naccess_key_id = AKIAX\nsecret_access_key = y/z+1=",
            ),
            BucketKind::Azure => (
                format!("devstoreaccount1:{AZURITE_ACCOUNT_KEY}"),
                "type = azureblob\nuse_emulator = true",
            ),
        };
        let rclone_settings =
            format!("[store]\n{rclone_settings}\nendpoint = {}\n", server.endpoint());
        for (name, text) in [
            ("credentials", credentials.as_str()),
            ("rclone.conf", &rclone_settings),
            ("identities.json", S3_IDENTITIES),
        ] {
            let file = directory.join(name);
            fs::write(&file, text).expect("a file can be written");
            fs::set_permissions(file, fs::Permissions::from_mode(0o600)).expect("the file exists");
        }
        server.restart();
        server
    }

    /// The lines of `coordinator.toml` that make a coordinator use this server.
    pub fn coordinator_settings(&self) -> String {
        let scheme = if self.kind == BucketKind::S3 { "s3" } else { "az" };
        format!(
            "bucket.url = \"{scheme}://sets/yard\"\nbucket.credentials_file = {:?}\n\
             bucket.endpoint = {:?}\nbucket.allow_http = true\n",
            self.credentials_file(),
            self.endpoint()
        )
    }

    pub fn credentials_file(&self) -> PathBuf {
        self.directory.join("credentials")
    }

    /// The paths of the chunks of all objects, sorted.
    pub fn chunk_paths(&self) -> Vec<String> {
        self.paths_with("/objects/")
    }

    /// The paths of the indexes of all objects, sorted.
    pub fn index_paths(&self) -> Vec<String> {
        self.paths_with("/indexes/")
    }

    /// Deletes a chunk or an index.
    pub fn delete(&self, path: &str) {
        self.run_rclone(&["deletefile", &format!("store:sets/{path}")]);
    }

    fn paths_with(&self, directory: &str) -> Vec<String> {
        let listing = self.run_rclone(&["lsf", "--recursive", "--files-only", "store:sets"]);
        let matches = listing.lines().filter(|path| path.contains(directory));
        let mut paths: Vec<String> = matches.map(String::from).collect();
        paths.sort();
        paths
    }

    /// Changes the last byte of a chunk.
    pub fn corrupt(&self, path: &str) {
        let file = self.directory.join("chunk").display().to_string();
        let remote_path = format!("store:sets/{path}");
        self.run_rclone(&["copyto", "--ignore-times", &remote_path, &file]);
        let mut bytes = fs::read(&file).expect("the chunk was downloaded");
        *bytes.last_mut().expect("a chunk is not empty") ^= 1;
        fs::write(&file, bytes).expect("a file can be written");
        self.run_rclone(&["copyto", "--ignore-times", &file, &remote_path]);
    }

    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Starts the stopped server, and waits until it accepts data.
    pub fn restart(&mut self) {
        let mut command = self.server_command();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.process = Some(command.spawn().expect("the server is installed"));
        let file = self.directory.join("identities.json").display().to_string();
        await_true("the bucket accepts data", || {
            self.try_rclone(&["mkdir", "store:sets"]).status.success()
                && self.try_rclone(&["copyto", "-I", &file, "store:sets/ready"]).status.success()
        });
    }

    fn server_command(&self) -> Command {
        let address = &self.ip_address;
        let data_dir = self.directory.join("data").display().to_string();
        if self.kind == BucketKind::Azure {
            let mut command = Command::new("node");
            command.arg(installed_path("stores/node_modules/azurite/dist/src/blob/main.js"));
            command.args(["--silent", "--location", &data_dir, "--blobHost", address]);
            command.args(["--blobPort", &self.ports[0].number.to_string()]);
            command.args(["--skipApiVersionCheck", "--disableTelemetry"]);
            return command;
        }
        let mut command = Command::new(installed_path("stores/conda/bin/weed"));
        // Keep the server from using the developer's AWS settings or querying a metadata service.
        command.env_clear().env("AWS_EC2_METADATA_DISABLED", "true");
        command.args(["server", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false"]);
        command.args(["-master.volumeSizeLimitMB=1024", "-volume.max=50"]);
        command.arg(format!("-dir={data_dir}"));
        command.args([format!("-ip={address}"), format!("-ip.bind={address}")]);
        command.arg(format!("-s3.config={}", self.directory.join("identities.json").display()));
        let components = ["s3", "master", "volume", "filer"];
        for (component, ports) in components.iter().zip(self.ports.chunks(2)) {
            command.arg(format!("-{component}.port={}", ports[0].number));
            command.arg(format!("-{component}.port.grpc={}", ports[1].number));
        }
        command
    }

    fn endpoint(&self) -> String {
        let path = if self.kind == BucketKind::Azure { "/devstoreaccount1" } else { "" };
        format!("http://{}:{}{path}", self.ip_address, self.ports[0].number)
    }

    fn try_rclone(&self, args: &[&str]) -> Output {
        let mut command = Command::new(installed_path("stores/conda/bin/rclone"));
        command.env_clear().env("HOME", &self.directory);
        command.arg("--config").arg(self.directory.join("rclone.conf"));
        command.args(["--retries=1", "--low-level-retries=1", "--timeout=10s"]).args(args);
        command.stdin(Stdio::null()).output().expect("rclone is installed")
    }

    pub fn run_rclone(&self, args: &[&str]) -> String {
        let output = self.try_rclone(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for BucketServer {
    fn drop(&mut self) {
        self.stop();
    }
}

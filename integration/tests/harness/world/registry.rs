//! A real container registry, with TLS and password authentication. Tests read its access log to
//! see which requests it received.

use super::image::{Blob, Image, run_tool};
use super::{Home, Port, await_true};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The registry's only user.
pub const REGISTRY_USER: &str = "team";

/// A `docker-registry` server, which is killed when this is dropped.
pub struct Registry {
    pub host_and_port: String,
    /// The password of [`REGISTRY_USER`]. It differs in every run, so that a scan for leaks finds
    /// no password from an earlier run.
    pub password: String,
    process: Option<Child>,
    /// The number of log lines that [`Registry::take_requests`] has consumed.
    log_lines_read: usize,
    /// Keeps the port reserved.
    _port: Port,
    temp_dir: Home,
}

/// A request for a manifest or a blob.
#[derive(Debug)]
pub struct Request {
    pub method: String,
    is_for_blob: bool,
    /// A tag or a digest.
    pub reference: String,
    pub status: u16,
    /// The size of the response.
    pub response_bytes: usize,
}

impl Registry {
    /// Configures a registry for an IP address, without starting it. [`Registry::start`] starts it
    /// in the network namespace that the test is in by then.
    pub fn new(ip_address: &str) -> Registry {
        let temp_dir = Home::new();
        let port = Port::reserve();
        let path_of = |name: &str| temp_dir.path(name).display().to_string();
        let password = format!("password-of{}", path_of("").replace('/', "_"));
        run_tool("htpasswd", &["-cbB", "-C", "4", &path_of("users"), REGISTRY_USER, &password]);
        let issue_certificate = |name: &str, extra_args: &[&str]| {
            let base_args = "req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:P-256";
            let key = path_of(&format!("{name}.key"));
            let certificate = path_of(&format!("{name}.pem"));
            let subject_args =
                ["-subj", &format!("/CN={name}"), "-keyout", &key, "-out", &certificate];
            run_tool(
                "openssl",
                &[&base_args.split(' ').collect::<Vec<_>>(), &subject_args[..], extra_args]
                    .concat(),
            );
        };
        issue_certificate("ca", &[]);
        let ca_certificate = path_of("ca.pem");
        let ca_key = path_of("ca.key");
        let alt_name = format!("subjectAltName=IP:{ip_address}");
        let not_ca_extension = "basicConstraints=CA:FALSE";
        issue_certificate(
            "server",
            &[
                "-CA",
                &ca_certificate,
                "-CAkey",
                &ca_key,
                "-addext",
                &alt_name,
                "-addext",
                not_ca_extension,
            ],
        );
        let host_and_port = format!("{ip_address}:{}", port.number);
        let tls = json!({"certificate": path_of("server.pem"), "key": path_of("server.key")});
        let settings = json!({
            "version": "0.1",
            "log": {"level": "error"},
            "storage": {"filesystem": {"rootdirectory": path_of("data")}},
            "http": {"addr": host_and_port, "secret": "none", "tls": tls},
            "auth": {"htpasswd": {"realm": "tests", "path": path_of("users")}},
        });
        fs::write(path_of("settings.yaml"), settings.to_string()).expect("a file can be written");
        Registry {
            host_and_port,
            password,
            process: None,
            log_lines_read: 0,
            _port: port,
            temp_dir,
        }
    }

    /// Configures a registry without TLS or authentication, as users run one for experiments.
    pub fn new_insecure(ip_address: &str) -> Registry {
        let registry = Registry::new(ip_address);
        let settings_file = registry.temp_dir.path("settings.yaml");
        let text = fs::read_to_string(&settings_file).expect("the file exists");
        let mut settings: Value = serde_json::from_str(&text).expect("the settings are JSON");
        settings["http"] = json!({"addr": registry.host_and_port, "secret": "none"});
        settings["auth"] = json!({});
        fs::write(settings_file, settings.to_string()).expect("a file can be written");
        registry
    }

    /// Configures a registry on loopback with a self-signed certificate. Adds that certificate to
    /// the CA file of `other_registry`, so that agents that trust `other_registry` also trust the
    /// new one. `extra_args` are passed to `openssl req`.
    pub fn self_signed(extra_args: &[&str], other_registry: &Registry) -> Registry {
        let registry = Registry::new("127.0.0.1");
        let path_of = |name: &str| registry.temp_dir.path(name).display().to_string();
        let base_args = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
                         -subj /CN=own -addext subjectAltName=IP:127.0.0.1";
        let key = path_of("server.key");
        let certificate = path_of("server.pem");
        let file_args = ["-keyout", &key, "-out", &certificate];
        run_tool(
            "openssl",
            &[&base_args.split(' ').collect::<Vec<_>>(), &file_args[..], extra_args].concat(),
        );
        let read_pem = |path: &Path| fs::read_to_string(path).expect("the file exists");
        let ca_file = other_registry.temp_dir.path("ca.pem");
        let ca_certificates = read_pem(&ca_file) + &read_pem(Path::new(&certificate));
        fs::write(ca_file, ca_certificates).expect("a file can be written");
        registry
    }

    /// Starts the registry, or restarts it after [`Registry::kill`].
    pub fn start(&mut self) {
        let log = File::options().append(true).create(true).open(self.temp_dir.path("log"));
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(self.temp_dir.path("settings.yaml"));
        command.stdout(log.expect("a file can be written")).stderr(Stdio::null());
        self.process = Some(command.spawn().expect("install docker-registry"));
        await_true("the registry listens", || TcpStream::connect(&self.host_and_port).is_ok());
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// The section of an agent's configuration that makes it trust this registry's CA.
    pub fn trust_settings(&self) -> String {
        format!("\n[images]\nca = {:?}\n", self.temp_dir.path("ca.pem"))
    }

    /// The credentials, as `USER:PASSWORD`.
    pub fn credentials(&self) -> String {
        format!("{REGISTRY_USER}:{}", self.password)
    }

    /// Stores an image under `name`, which is `REPOSITORY:TAG`. Returns its full reference.
    pub fn put_image(&self, name: &str, image: &Image) -> String {
        self.store(name, &[image], &image.manifest())
    }

    /// Like [`Registry::put_image`], for a multi-architecture index and its images.
    pub fn put_index(&self, name: &str, images: &[&Image]) -> String {
        self.store(name, images, &Image::index(images))
    }

    /// Stores only an image's manifest, without the blobs that it refers to.
    pub fn put_manifest(&self, name: &str, image: &Image) -> String {
        self.store(name, &[], &image.manifest())
    }

    /// Writes directly to the registry's storage, because a push is slower and would appear in the
    /// access log. The tag in `name` then points to `tagged_blob`.
    fn store(&self, name: &str, images: &[&Image], tagged_blob: &Blob) -> String {
        let (repository, tag) = name.split_once(':').expect("the name has a tag");
        let store_and_link = |link_dir: &str, blob: &Blob| {
            let data_file =
                format!("blobs/sha256/{}/{}/data", &blob.digest_hex()[..2], blob.digest_hex());
            if !self.storage_path(&data_file).exists() {
                write_with_parents(&self.storage_path(&data_file), &blob.bytes);
            }
            let link_file =
                self.storage_path(&format!("repositories/{repository}/{link_dir}/link"));
            write_with_parents(&link_file, blob.digest.as_bytes());
        };
        for blob in images.iter().flat_map(|image| image.blobs()) {
            store_and_link(&format!("_layers/sha256/{}", blob.digest_hex()), &blob);
        }
        for blob in images.iter().map(|image| image.manifest()).chain([tagged_blob.clone()]) {
            store_and_link(&format!("_manifests/revisions/sha256/{}", blob.digest_hex()), &blob);
        }
        store_and_link(&format!("_manifests/tags/{tag}/current"), tagged_blob);
        format!("{}/{name}", self.host_and_port)
    }

    fn storage_path(&self, relative_path: &str) -> PathBuf {
        self.temp_dir.path("data/docker/registry/v2").join(relative_path)
    }

    /// The requests that the registry has answered since the last call.
    pub fn take_requests(&mut self) -> Vec<Request> {
        let log = fs::read_to_string(self.temp_dir.path("log")).expect("the registry was started");
        let lines: Vec<&str> = log.lines().skip(self.log_lines_read).collect();
        self.log_lines_read += lines.len();
        lines.into_iter().filter_map(parse_log_line).collect()
    }

    /// Waits until the log shows that all layers of an image were sent. The registry logs a request
    /// only after its last byte.
    pub fn await_layers_sent(&self, image: &Image) {
        await_true("the registry has logged all layers", || {
            let log =
                fs::read_to_string(self.temp_dir.path("log")).expect("the registry was started");
            let requests: Vec<Request> =
                log.lines().skip(self.log_lines_read).filter_map(parse_log_line).collect();
            let is_sent = |digest: &str| {
                requests
                    .iter()
                    .any(|request| request.method == "GET" && request.reference == digest)
            };
            image.layers.iter().all(|layer| is_sent(&layer.digest))
        });
    }

    /// Like [`Registry::take_requests`], but as sorted summaries such as `HEAD latest`. It omits
    /// `HEAD` requests for blobs, which registries do not count toward their rate limits.
    pub fn take_request_summaries(&mut self) -> Vec<String> {
        let summarize = |request: Request| format!("{} {}", request.method, request.reference);
        let is_counted = |request: &Request| request.method != "HEAD" || !request.is_for_blob;
        let mut summaries: Vec<String> =
            self.take_requests().into_iter().filter(is_counted).map(summarize).collect();
        summaries.sort();
        summaries
    }
}

/// The expected result of [`Registry::take_request_summaries`] after an image was pulled exactly
/// once.
pub fn requests_of_one_pull(image: &Image, tag: &str) -> Vec<String> {
    let blobs = image.blobs().into_iter().chain([image.manifest()]);
    let mut summaries: Vec<String> = blobs.map(|blob| format!("GET {}", blob.digest)).collect();
    summaries.push(format!("HEAD {tag}"));
    summaries.sort();
    summaries
}

fn write_with_parents(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("a file has a parent"))
        .expect("a directory can be created");
    fs::write(path, bytes).expect("a file can be written");
}

/// Parses a log line such as `... "GET /v2/app/blobs/sha256:... HTTP/1.1" 200 512 ...`.
fn parse_log_line(line: &str) -> Option<Request> {
    let (_, text_after_quote) = line.split_once('"')?;
    let fields: Vec<&str> = text_after_quote.split(' ').collect();
    let [method, path, _, status, response_bytes, ..] = fields[..] else { return None };
    let reference = path.rsplit('/').next().filter(|reference| !reference.is_empty())?.to_string();
    Some(Request {
        method: method.into(),
        is_for_blob: path.contains("/blobs/"),
        reference,
        status: status.parse().ok()?,
        response_bytes: response_bytes.parse().ok()?,
    })
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.kill();
    }
}

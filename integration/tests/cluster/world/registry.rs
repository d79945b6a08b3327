//! A real registry of images, with TLS and a password, that tells what it was asked.

use super::image::{Blob, Image, tool};
use super::{Home, Port, await_true};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The one user that it knows.
pub(crate) const USER: &str = "team";

/// It ends with the test.
pub(crate) struct Registry {
    /// As `ADDRESS:PORT`.
    pub(crate) host: String,
    /// In every run another one, so that nothing is found that was left by an earlier one.
    pub(crate) password: String,
    process: Option<Child>,
    /// Lines of its log that were told.
    told: usize,
    _port: Port,
    home: Home,
}

/// A request for a manifest or a blob.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) method: String,
    is_of_blob: bool,
    /// A tag or a digest.
    pub(crate) name: String,
    pub(crate) status: u16,
    /// Of the answer.
    pub(crate) bytes: usize,
}

impl Registry {
    /// One that does not run yet: it starts in the network that the test is in by then.
    pub(crate) fn at(address: &str) -> Registry {
        let home = Home::new();
        let port = Port::reserve();
        let at = |name: &str| home.path(name).display().to_string();
        let password = format!("password-of{}", at("").replace('/', "_"));
        tool("htpasswd", &["-cbB", "-C", "4", &at("users"), USER, &password]);
        let issue = |name: &str, more: &[&str]| {
            let new = "req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:P-256";
            let key = at(&format!("{name}.key"));
            let out = at(&format!("{name}.pem"));
            let own = ["-subj", &format!("/CN={name}"), "-keyout", &key, "-out", &out];
            tool("openssl", &[&new.split(' ').collect::<Vec<_>>(), &own[..], more].concat());
        };
        issue("ca", &[]);
        let ca = at("ca.pem");
        let key = at("ca.key");
        let name = format!("subjectAltName=IP:{address}");
        let is_no_ca = "basicConstraints=CA:FALSE";
        issue("server", &["-CA", &ca, "-CAkey", &key, "-addext", &name, "-addext", is_no_ca]);
        let host = format!("{address}:{}", port.number);
        let tls = json!({"certificate": at("server.pem"), "key": at("server.key")});
        let settings = json!({
            "version": "0.1",
            "log": {"level": "error"},
            "storage": {"filesystem": {"rootdirectory": at("data")}},
            "http": {"addr": host, "secret": "none", "tls": tls},
            "auth": {"htpasswd": {"realm": "tests", "path": at("users")}},
        });
        fs::write(at("settings.yaml"), settings.to_string()).expect("a file can be written");
        Registry { host, password, process: None, told: 0, _port: port, home }
    }

    /// The same as people start one for trying: without TLS, and for everybody.
    pub(crate) fn open_at(address: &str) -> Registry {
        let registry = Registry::at(address);
        let file = registry.home.path("settings.yaml");
        let text = fs::read_to_string(&file).expect("it was written");
        let mut settings: Value = serde_json::from_str(&text).expect("it is JSON");
        settings["http"] = json!({"addr": registry.host, "secret": "none"});
        settings["auth"] = json!({});
        fs::write(file, settings.to_string()).expect("a file can be written");
        registry
    }

    /// One on loopback with a self-signed certificate, which is added to the file that
    /// [`Registry::trust`] of `trusted` names. `more` are arguments for `openssl req`.
    pub(crate) fn self_signed(more: &[&str], trusted: &Registry) -> Registry {
        let registry = Registry::at("127.0.0.1");
        let at = |name: &str| registry.home.path(name).display().to_string();
        let new = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=own \
                   -addext subjectAltName=IP:127.0.0.1";
        let key = at("server.key");
        let certificate = at("server.pem");
        let files = ["-keyout", &key, "-out", &certificate];
        tool("openssl", &[&new.split(' ').collect::<Vec<_>>(), &files[..], more].concat());
        let read = |path: &Path| fs::read_to_string(path).expect("it was written");
        let list = trusted.home.path("ca.pem");
        let both = read(&list) + &read(Path::new(&certificate));
        fs::write(list, both).expect("a file can be written");
        registry
    }

    /// Starts it, also after [`Registry::kill`].
    pub(crate) fn start(&mut self) {
        let log = File::options().append(true).create(true).open(self.home.path("log"));
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(self.home.path("settings.yaml"));
        command.stdout(log.expect("a file can be written")).stderr(Stdio::null());
        self.process = Some(command.spawn().expect("install docker-registry"));
        await_true("the registry listens", || TcpStream::connect(&self.host).is_ok());
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have ended by itself.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// The section of an agent's settings by which it is trusted.
    pub(crate) fn trust(&self) -> String {
        format!("\n[images]\nca = {:?}\n", self.home.path("ca.pem"))
    }

    /// `USER:PASSWORD`.
    pub(crate) fn login(&self) -> String {
        format!("{USER}:{}", self.password)
    }

    /// Gives it an image as `REPOSITORY:TAG`. Returns the reference.
    pub(crate) fn put(&self, name: &str, image: &Image) -> String {
        self.store(name, &[image], &image.manifest())
    }

    /// The same for several processors.
    pub(crate) fn put_index(&self, name: &str, images: &[&Image]) -> String {
        self.store(name, images, &Image::index(images))
    }

    /// Gives a repository the manifest of an image, and nothing that this names.
    pub(crate) fn put_manifest(&self, name: &str, image: &Image) -> String {
        self.store(name, &[], &image.manifest())
    }

    /// Writes to its storage: a push takes longer, and would be among its requests.
    fn store(&self, name: &str, images: &[&Image], tagged: &Blob) -> String {
        let (repository, tag) = name.split_once(':').expect("it has a tag");
        let link = |at: &str, blob: &Blob| {
            let data = format!("blobs/sha256/{}/{}/data", &blob.hex()[..2], blob.hex());
            if !self.storage(&data).exists() {
                write(&self.storage(&data), &blob.bytes);
            }
            let link = self.storage(&format!("repositories/{repository}/{at}/link"));
            write(&link, blob.digest.as_bytes());
        };
        for blob in images.iter().flat_map(|image| image.blobs()) {
            link(&format!("_layers/sha256/{}", blob.hex()), &blob);
        }
        for blob in images.iter().map(|image| image.manifest()).chain([tagged.clone()]) {
            link(&format!("_manifests/revisions/sha256/{}", blob.hex()), &blob);
        }
        link(&format!("_manifests/tags/{tag}/current"), tagged);
        format!("{}/{name}", self.host)
    }

    fn storage(&self, part: &str) -> PathBuf {
        self.home.path("data/docker/registry/v2").join(part)
    }

    /// What it has answered since the last call.
    pub(crate) fn requests(&mut self) -> Vec<Request> {
        let log = fs::read_to_string(self.home.path("log")).expect("it was started");
        let lines: Vec<&str> = log.lines().skip(self.told).collect();
        self.told += lines.len();
        lines.into_iter().filter_map(request).collect()
    }

    /// Waits until it has written down that it sent the layers of an image, which it does only
    /// after their last byte.
    pub(crate) fn await_sent(&self, image: &Image) {
        await_true("the registry has noted all layers", || {
            let log = fs::read_to_string(self.home.path("log")).expect("it was started");
            let all: Vec<Request> = log.lines().skip(self.told).filter_map(request).collect();
            let is_sent = |name: &str| all.iter().any(|it| it.method == "GET" && it.name == name);
            image.layers.iter().all(|layer| is_sent(&layer.digest))
        });
    }

    /// [`Registry::requests`] in short, such as `HEAD latest`, and sorted; without the questions
    /// whether a repository has a blob, which no registry counts.
    pub(crate) fn asked(&mut self) -> Vec<String> {
        let short = |request: Request| format!("{} {}", request.method, request.name);
        let counts = |request: &Request| request.method != "HEAD" || !request.is_of_blob;
        let mut all: Vec<String> = self.requests().into_iter().filter(counts).map(short).collect();
        all.sort();
        all
    }
}

/// What [`Registry::asked`] tells if all of an image was fetched, and nothing twice.
pub(crate) fn once(image: &Image, tag: &str) -> Vec<String> {
    let blobs = image.blobs().into_iter().chain([image.manifest()]);
    let mut all: Vec<String> = blobs.map(|blob| format!("GET {}", blob.digest)).collect();
    all.push(format!("HEAD {tag}"));
    all.sort();
    all
}

fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("it is in a folder")).expect("a folder can be made");
    fs::write(path, bytes).expect("there is room");
}

/// Of a line such as `... "GET /v2/app/blobs/sha256:... HTTP/1.1" 200 512 ...`.
fn request(line: &str) -> Option<Request> {
    let words: Vec<&str> = line.split_once('"')?.1.split(' ').collect();
    let [method, path, _, status, bytes, ..] = words[..] else { return None };
    let name = path.rsplit('/').next().filter(|name| !name.is_empty())?.to_string();
    Some(Request {
        method: method.into(),
        is_of_blob: path.contains("/blobs/"),
        name,
        status: status.parse().ok()?,
        bytes: bytes.parse().ok()?,
    })
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.kill();
    }
}

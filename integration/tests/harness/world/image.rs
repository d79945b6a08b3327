//! Builds OCI container images in memory, for tests.

use crate::seeded_rng::SeededRng;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use tar::{Builder, EntryType, Header};
use yard_runtime::digest::{Sha256, hex};

/// The prefix of all OCI media types.
const MEDIA_TYPE_PREFIX: &str = "application/vnd.oci.image";
/// The program from Debian's busybox-static, which needs no shared library.
const BUSYBOX_PATH: &str = "/bin/busybox";

/// A content-addressed part of an image: a layer, configuration, manifest or index.
#[derive(Clone)]
pub struct Blob {
    pub bytes: Arc<Vec<u8>>,
    /// The digest, including the prefix `sha256:`.
    pub digest: String,
    media_type: String,
}

impl Blob {
    fn new(media_subtype: &str, bytes: Vec<u8>) -> Blob {
        Blob {
            digest: digest(&bytes),
            bytes: Arc::new(bytes),
            media_type: format!("{MEDIA_TYPE_PREFIX}.{media_subtype}"),
        }
    }

    /// The digest's hexadecimal digits, without the prefix.
    pub fn digest_hex(&self) -> &str {
        self.digest.trim_start_matches("sha256:")
    }

    fn descriptor(&self) -> Value {
        json!({"mediaType": self.media_type, "digest": self.digest, "size": self.bytes.len()})
    }
}

fn digest(bytes: &[u8]) -> String {
    let mut hash = Sha256::default();
    hash.update(bytes);
    format!("sha256:{}", hex(&hash.finish()))
}

/// Builds a manifest or an index: JSON with a schema version and its own media type.
fn json_document(media_subtype: &str, mut value: Value) -> Blob {
    value["schemaVersion"] = 2.into();
    value["mediaType"] = format!("{MEDIA_TYPE_PREFIX}.{media_subtype}").into();
    Blob::new(media_subtype, value.to_string().into_bytes())
}

/// Builds the tar archive of one layer. Entries belong to root by default. Paths have no leading
/// slash.
pub struct Layer(Builder<Vec<u8>>);

impl Layer {
    pub fn new() -> Layer {
        Layer(Builder::new(Vec::new()))
    }

    /// A layer with BusyBox and links for all of its applets. It has no bash.
    pub fn busybox() -> Layer {
        let program = fs::read(BUSYBOX_PATH).expect("install busybox-static");
        let applets = run_tool(BUSYBOX_PATH, &["--list"]);
        let layer = Layer::new().directory("bin", 0o755).directory("root", 0o700);
        let layer = layer.file("bin/busybox", 0o755, program).directory("etc", 0o755);
        let layer = layer.text_file("etc/passwd", "root:x:0:0::/root:/bin/sh\n");
        let applets = applets.lines().filter(|applet| *applet != "busybox");
        applets.fold(layer, |layer, applet| layer.symlink(&format!("bin/{applet}"), "busybox"))
    }

    pub fn file(self, path: &str, mode: u32, bytes: impl AsRef<[u8]>) -> Layer {
        self.file_owned_by(0, path, mode, bytes.as_ref())
    }

    /// Adds a file whose uid and gid are `owner`.
    pub fn file_owned_by(mut self, owner: u64, path: &str, mode: u32, bytes: &[u8]) -> Layer {
        let mut header = root_owned_header(EntryType::Regular, mode, bytes.len());
        header.set_uid(owner);
        header.set_gid(owner);
        self.0.append_data(&mut header, path, bytes).expect("the path is valid");
        self
    }

    /// Adds a world-readable text file.
    pub fn text_file(self, path: &str, text: &str) -> Layer {
        self.file(path, 0o644, text)
    }

    /// Adds a file of `len` incompressible bytes.
    pub fn random_file(self, path: &str, len: usize) -> Layer {
        let mut rng = SeededRng::new(0, path);
        self.file(path, 0o644, (0..len).map(|_| rng.next_u64() as u8).collect::<Vec<_>>())
    }

    pub fn directory(self, path: &str, mode: u32) -> Layer {
        self.directory_owned_by(0, path, mode)
    }

    /// Adds a directory whose uid and gid are `owner`.
    pub fn directory_owned_by(mut self, owner: u64, path: &str, mode: u32) -> Layer {
        let mut header = root_owned_header(EntryType::Directory, mode, 0);
        header.set_uid(owner);
        header.set_gid(owner);
        self.0.append_data(&mut header, path, &[][..]).expect("the path is valid");
        self
    }

    pub fn symlink(self, path: &str, target: &str) -> Layer {
        self.append_link(EntryType::Symlink, path, target)
    }

    /// Adds a hard link to a file of this layer or a lower one.
    pub fn hard_link(self, path: &str, target: &str) -> Layer {
        self.append_link(EntryType::Link, path, target)
    }

    fn append_link(mut self, kind: EntryType, path: &str, target: &str) -> Layer {
        self.0
            .append_link(&mut root_owned_header(kind, 0o755, 0), path, target)
            .expect("the path is valid");
        self
    }

    /// Finishes the uncompressed archive.
    pub fn into_tar(self) -> Vec<u8> {
        self.0.into_inner().expect("writing to memory succeeds")
    }
}

fn root_owned_header(kind: EntryType, mode: u32, len: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(len as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_700_000_000);
    header
}

/// An image for one CPU architecture.
#[derive(Clone)]
pub struct Image {
    /// The layers, lowest first.
    pub layers: Vec<Blob>,
    /// The digests of the layers' uncompressed archives.
    diff_ids: Vec<String>,
    config: Value,
    architecture: &'static str,
}

impl Image {
    /// An image for this machine's architecture, without layers. Panics unless the test runs as
    /// root, because only root can run an image.
    pub fn empty() -> Image {
        super::require_root();
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        Image { layers: Vec::new(), diff_ids: Vec::new(), config: json!({}), architecture }
    }

    pub fn busybox() -> Image {
        Image::empty().with_layer(Layer::busybox())
    }

    /// A BusyBox image whose file `/name` contains `name`.
    pub fn busybox_with_name(name: &str) -> Image {
        Image::busybox().with_layer(Layer::new().text_file("name", &format!("{name}\n")))
    }

    /// Adds a layer, compressed with gzip.
    pub fn with_layer(mut self, layer: Layer) -> Image {
        let tar = layer.into_tar();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&tar).expect("writing to memory succeeds");
        self.diff_ids.push(digest(&tar));
        let compressed = encoder.finish().expect("writing to memory succeeds");
        self.layers.push(Blob::new("layer.v1.tar+gzip", compressed));
        self
    }

    /// Adds a tar archive as a layer, for archives that would take too long to compress.
    pub fn with_uncompressed_layer(mut self, tar: Vec<u8>) -> Image {
        let layer = Blob::new("layer.v1.tar", tar);
        self.diff_ids.push(layer.digest.clone());
        self.layers.push(layer);
        self
    }

    /// Sets the runtime configuration, such as `Env` and `User`.
    pub fn with_config(self, config: Value) -> Image {
        Image { config, ..self }
    }

    /// Changes the architecture to one on which the tests never run.
    pub fn with_foreign_architecture(self) -> Image {
        Image { architecture: "s390x", ..self }
    }

    fn config_blob(&self) -> Blob {
        let config = json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": self.diff_ids},
        });
        Blob::new("config.v1+json", config.to_string().into_bytes())
    }

    pub fn manifest(&self) -> Blob {
        let layers: Vec<Value> = self.layers.iter().map(Blob::descriptor).collect();
        let manifest = json!({"config": self.config_blob().descriptor(), "layers": layers});
        json_document("manifest.v1+json", manifest)
    }

    /// All blobs that the manifest refers to: the configuration and the layers.
    pub fn blobs(&self) -> Vec<Blob> {
        std::iter::once(self.config_blob()).chain(self.layers.iter().cloned()).collect()
    }

    /// Builds a multi-architecture index of the images.
    pub fn index(images: &[&Image]) -> Blob {
        let index_entry = |image: &&Image| {
            let mut descriptor = image.manifest().descriptor();
            descriptor["platform"] = json!({"architecture": image.architecture, "os": "linux"});
            descriptor
        };
        let manifests: Vec<Value> = images.iter().map(index_entry).collect();
        json_document("index.v1+json", json!({ "manifests": manifests }))
    }

    /// Writes the image to a directory as an OCI image layout. Returns its reference.
    pub fn write_layout(&self, directory: &Path) -> String {
        let blob_dir = directory.join("blobs/sha256");
        fs::create_dir_all(&blob_dir).expect("a directory can be created");
        for blob in self.blobs().into_iter().chain([self.manifest()]) {
            fs::write(blob_dir.join(blob.digest_hex()), &*blob.bytes)
                .expect("a file can be written");
        }
        fs::write(directory.join("index.json"), &*Image::index(&[self]).bytes)
            .expect("a file can be written");
        let version = json!({"imageLayoutVersion": "1.0.0"}).to_string();
        fs::write(directory.join("oci-layout"), version).expect("a file can be written");
        format!("oci:{}", directory.display())
    }
}

/// Runs a system program, which must succeed. Returns its stdout.
pub fn run_tool(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output =
        output.unwrap_or_else(|error| panic!("{program}: {error}; scripts/test installs it"));
    assert!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

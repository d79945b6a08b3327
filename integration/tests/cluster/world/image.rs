//! Container images that a test makes itself, as the OCI image specification has them.

use crate::chance::Chance;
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

/// What all kinds of documents and layers begin with.
const OCI: &str = "application/vnd.oci.image";
/// That of busybox-static: it needs no library.
const BUSYBOX: &str = "/bin/busybox";

/// Bytes with their digest.
#[derive(Clone)]
pub(crate) struct Blob {
    pub(crate) bytes: Arc<Vec<u8>>,
    /// With `sha256:`.
    pub(crate) digest: String,
    kind: String,
}

impl Blob {
    fn new(kind: &str, bytes: Vec<u8>) -> Blob {
        Blob { digest: digest(&bytes), bytes: Arc::new(bytes), kind: format!("{OCI}.{kind}") }
    }

    /// The digits of its digest.
    pub(crate) fn hex(&self) -> &str {
        self.digest.trim_start_matches("sha256:")
    }

    fn descriptor(&self) -> Value {
        json!({"mediaType": self.kind, "digest": self.digest, "size": self.bytes.len()})
    }
}

fn digest(bytes: &[u8]) -> String {
    let mut hash = Sha256::default();
    hash.update(bytes);
    format!("sha256:{}", hex(&hash.finish()))
}

fn document(kind: &str, mut value: Value) -> Blob {
    value["schemaVersion"] = 2.into();
    value["mediaType"] = format!("{OCI}.{kind}").into();
    Blob::new(kind, value.to_string().into_bytes())
}

/// The files of one layer, root's unless it is said. Paths have no slash in front.
pub(crate) struct Layer(Builder<Vec<u8>>);

impl Layer {
    pub(crate) fn new() -> Layer {
        Layer(Builder::new(Vec::new()))
    }

    /// BusyBox with all of its programs, and no bash.
    pub(crate) fn busybox() -> Layer {
        let program = fs::read(BUSYBOX).expect("install busybox-static");
        let names = tool(BUSYBOX, &["--list"]);
        let layer = Layer::new().directory("bin", 0o755).directory("root", 0o700);
        let layer = layer.file("bin/busybox", 0o755, program).directory("etc", 0o755);
        let layer = layer.text("etc/passwd", "root:x:0:0::/root:/bin/sh\n");
        let names = names.lines().filter(|name| *name != "busybox");
        names.fold(layer, |layer, name| layer.link(&format!("bin/{name}"), "busybox"))
    }

    pub(crate) fn file(self, path: &str, mode: u32, bytes: impl AsRef<[u8]>) -> Layer {
        self.file_of(0, path, mode, bytes.as_ref())
    }

    /// A file whose user and group have this number.
    pub(crate) fn file_of(mut self, owner: u64, path: &str, mode: u32, bytes: &[u8]) -> Layer {
        let mut header = header(EntryType::Regular, mode, bytes.len());
        header.set_uid(owner);
        header.set_gid(owner);
        self.0.append_data(&mut header, path, bytes).expect("the path is legal");
        self
    }

    /// A file that all may read.
    pub(crate) fn text(self, path: &str, text: &str) -> Layer {
        self.file(path, 0o644, text)
    }

    /// A file of so many bytes that no compression makes shorter.
    pub(crate) fn noise(self, path: &str, len: usize) -> Layer {
        let mut chance = Chance::new(0, path);
        self.file(path, 0o644, (0..len).map(|_| chance.next() as u8).collect::<Vec<_>>())
    }

    pub(crate) fn directory(self, path: &str, mode: u32) -> Layer {
        self.directory_of(0, path, mode)
    }

    /// One whose user and group have another number.
    pub(crate) fn directory_of(mut self, owner: u64, path: &str, mode: u32) -> Layer {
        let mut header = header(EntryType::Directory, mode, 0);
        header.set_uid(owner);
        header.set_gid(owner);
        self.0.append_data(&mut header, path, &[][..]).expect("the path is legal");
        self
    }

    pub(crate) fn link(self, path: &str, target: &str) -> Layer {
        self.link_of(EntryType::Symlink, path, target)
    }

    /// Another name of a file of this layer or a lower one.
    pub(crate) fn hard_link(self, path: &str, target: &str) -> Layer {
        self.link_of(EntryType::Link, path, target)
    }

    fn link_of(mut self, kind: EntryType, path: &str, target: &str) -> Layer {
        self.0.append_link(&mut header(kind, 0o755, 0), path, target).expect("the path is legal");
        self
    }

    /// As an archive.
    pub(crate) fn tar(self) -> Vec<u8> {
        self.0.into_inner().expect("it is in memory")
    }
}

fn header(kind: EntryType, mode: u32, len: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(len as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_700_000_000);
    header
}

/// An image for one processor.
#[derive(Clone)]
pub(crate) struct Image {
    /// The lowest first.
    pub(crate) layers: Vec<Blob>,
    /// The digests of their archives.
    diff_ids: Vec<String>,
    config: Value,
    architecture: &'static str,
}

impl Image {
    /// One for this machine, without a layer yet.
    pub(crate) fn empty() -> Image {
        super::need_root();
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        Image { layers: Vec::new(), diff_ids: Vec::new(), config: json!({}), architecture }
    }

    pub(crate) fn busybox() -> Image {
        Image::empty().with(Layer::busybox())
    }

    /// BusyBox, and this word in the file `/name`.
    pub(crate) fn named(name: &str) -> Image {
        Image::busybox().with(Layer::new().text("name", &format!("{name}\n")))
    }

    pub(crate) fn with(mut self, layer: Layer) -> Image {
        let tar = layer.tar();
        let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
        packer.write_all(&tar).expect("it is in memory");
        self.diff_ids.push(digest(&tar));
        let packed = packer.finish().expect("it is in memory");
        self.layers.push(Blob::new("layer.v1.tar+gzip", packed));
        self
    }

    /// With an archive as it is: a large one takes too long to compress.
    pub(crate) fn with_tar(mut self, tar: Vec<u8>) -> Image {
        let layer = Blob::new("layer.v1.tar", tar);
        self.diff_ids.push(layer.digest.clone());
        self.layers.push(layer);
        self
    }

    /// With `Env`, `User` and the like.
    pub(crate) fn configured(self, config: Value) -> Image {
        Image { config, ..self }
    }

    /// For a processor that runs no test.
    pub(crate) fn foreign(self) -> Image {
        Image { architecture: "s390x", ..self }
    }

    fn config(&self) -> Blob {
        let config = json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": self.diff_ids},
        });
        Blob::new("config.v1+json", config.to_string().into_bytes())
    }

    pub(crate) fn manifest(&self) -> Blob {
        let layers: Vec<Value> = self.layers.iter().map(Blob::descriptor).collect();
        let manifest = json!({"config": self.config().descriptor(), "layers": layers});
        document("manifest.v1+json", manifest)
    }

    /// All that its manifest names.
    pub(crate) fn blobs(&self) -> Vec<Blob> {
        std::iter::once(self.config()).chain(self.layers.iter().cloned()).collect()
    }

    /// What names images for several processors.
    pub(crate) fn index(images: &[&Image]) -> Blob {
        let listed = |image: &&Image| {
            let mut descriptor = image.manifest().descriptor();
            descriptor["platform"] = json!({"architecture": image.architecture, "os": "linux"});
            descriptor
        };
        let manifests: Vec<Value> = images.iter().map(listed).collect();
        document("index.v1+json", json!({ "manifests": manifests }))
    }

    /// Writes it to a directory as an image layout. Returns its reference.
    pub(crate) fn write_layout(&self, at: &Path) -> String {
        let blobs = at.join("blobs/sha256");
        fs::create_dir_all(&blobs).expect("a folder can be made");
        for blob in self.blobs().into_iter().chain([self.manifest()]) {
            fs::write(blobs.join(blob.hex()), &*blob.bytes).expect("there is room");
        }
        fs::write(at.join("index.json"), &*Image::index(&[self]).bytes).expect("there is room");
        let version = json!({"imageLayoutVersion": "1.0.0"}).to_string();
        fs::write(at.join("oci-layout"), version).expect("there is room");
        format!("oci:{}", at.display())
    }
}

/// Runs a program of the machine, which must succeed. Returns what it printed.
pub(crate) fn tool(program: &str, words: &[&str]) -> String {
    let ran = Command::new(program).args(words).output();
    let ran = ran.unwrap_or_else(|error| panic!("{program}: {error}; scripts/test installs it"));
    assert!(ran.status.success(), "{program} {words:?}: {}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

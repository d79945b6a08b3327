//! What an image is made of, as the OCI image specification and `docker save` write it down. No
//! I/O.

use crate::Failure;
use crate::limits::IMAGE_LAYERS_MAX;
use minicbor::{Decode, Encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use yard_common::image::{Digest, Reference};

/// Annotations by which a layout names its images.
const NAMES: [&str; 2] = ["org.opencontainers.image.ref.name", "io.containerd.image.name"];
/// Bytes of what a configuration gives to ranks; Linux takes 128 KiB for one variable.
const CONFIG_BYTES_MAX: usize = 128 * 1024;

/// A layer, or a document about layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) digest: Digest,
    /// Its bytes; none: nobody has said.
    pub(crate) size: Option<u64>,
    /// Its name in an archive; none: it is found by its digest.
    pub(crate) member: Option<String>,
}

impl Blob {
    pub(crate) fn of(digest: Digest) -> Blob {
        Blob { digest, size: None, member: None }
    }
}

/// What a digest of an image leads to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Document {
    /// An index, of which this is for the machine.
    Index(Blob),
    /// The image itself.
    Manifest { config: Blob, layers: Vec<Blob> },
}

/// How the programs of an image want to be run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Config {
    /// Environment variables, as names and values.
    #[n(0)]
    pub env: Vec<(String, String)>,
    /// None: it names none, or the root.
    #[n(1)]
    pub workdir: Option<String>,
    /// The image's `ENTRYPOINT`.
    #[n(2)]
    pub entrypoint: Vec<String>,
    /// Empty: it names none.
    #[n(3)]
    pub user: String,
}

#[derive(Deserialize)]
struct Listed {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    digest: String,
    size: u64,
    media_type: Option<String>,
    urls: Option<Vec<String>>,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Platform {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    variant: String,
}

#[derive(Deserialize)]
struct ConfigFile {
    #[serde(flatten)]
    platform: Platform,
    config: Option<Run>,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Run {
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    entrypoint: Option<Vec<String>>,
    user: Option<String>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// An image in `manifest.json` of an archive.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Saved {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// The processor of this machine, as images name it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

fn parse<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, Failure> {
    let damaged = |_| Failure::of_job(format!("the image's {what} is invalid; rebuild the image"));
    serde_json::from_slice(bytes).map_err(damaged)
}

/// What an image says, as far as people are to read it.
fn shown(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(80).collect()
}

impl Descriptor {
    fn blob(&self) -> Result<Blob, Failure> {
        let digest = Digest::parse(&self.digest);
        let digest = digest.ok_or_else(|| {
            Failure::of_job("the image uses digests other than SHA-256, which are not supported")
        })?;
        Ok(Blob { digest, size: Some(self.size), member: None })
    }

    /// A registry takes the name of a foreign layer unchecked: it could be that of a private one.
    fn layer(&self) -> Result<Blob, Failure> {
        let kind = self.media_type.as_deref().unwrap_or("tar");
        let is_foreign = kind.contains("foreign") || kind.contains("nondistributable");
        if is_foreign || self.urls.as_ref().is_some_and(|urls| !urls.is_empty()) {
            return Err(Failure::of_job(
                "the image has foreign layers, which are stored elsewhere; push it with all \
                 its layers",
            ));
        }
        if !kind.contains("tar") || kind.contains("encrypted") || kind.contains("helm") {
            let why = format!("not a container image: unsupported media type {}", shown(kind));
            return Err(Failure::of_job(why));
        }
        self.blob()
    }
}

impl Platform {
    /// Images that say nothing of it are taken to fit.
    fn fits(&self, architecture: &str) -> bool {
        ["", "linux"].contains(&&*self.os) && ["", architecture].contains(&&*self.architecture)
    }
}

fn misfit<'a>(has: impl Iterator<Item = &'a Platform>, architecture: &str) -> Failure {
    // Attestations stand among the images, as of no platform.
    let has = has.filter(|one| one.os != "unknown").take(8);
    let has: Vec<_> = has.map(|one| shown(&format!("{}/{}", one.os, one.architecture))).collect();
    Failure::of_job(format!(
        "the image is for {}, but the node is linux/{architecture}; build it with --platform \
         linux/{architecture}",
        has.join(", ")
    ))
}

/// Reads an index or a manifest.
pub(crate) fn document(bytes: &[u8], architecture: &str) -> Result<Document, Failure> {
    match parse("manifest", bytes)? {
        Listed { manifests: Some(all), .. } => choose(&all, architecture).map(Document::Index),
        Listed { config: Some(config), layers, .. } => {
            let layers = layers.iter().flatten().filter(|it| it.size > 0).map(Descriptor::layer);
            let layers = counted(layers.collect::<Result<_, _>>()?)?;
            Ok(Document::Manifest { config: config.blob()?, layers })
        }
        Listed { .. } => Err(Failure::of_job(
            "manifest schema 1 is not supported; push the image again with a current tool",
        )),
    }
}

/// The image for a machine: of several, the one that asks least of its processor.
fn choose(all: &[Descriptor], architecture: &str) -> Result<Blob, Failure> {
    let fits = |one: &&Descriptor| one.platform.as_ref().is_none_or(|it| it.fits(architecture));
    let variant = |one: &&Descriptor| one.platform.as_ref().map(|it| it.variant.clone());
    let chosen = all.iter().filter(fits).min_by_key(variant);
    let platforms = all.iter().filter_map(|one| one.platform.as_ref());
    chosen.ok_or_else(|| misfit(platforms, architecture))?.blob()
}

fn counted(layers: Vec<Blob>) -> Result<Vec<Blob>, Failure> {
    match layers.len() {
        1..=IMAGE_LAYERS_MAX => Ok(layers),
        count => Err(Failure::of_job(format!(
            "the image has {count} layers; expected 1 to {IMAGE_LAYERS_MAX}"
        ))),
    }
}

/// Reads the configuration of an image.
pub(crate) fn config(bytes: &[u8], architecture: &str) -> Result<Config, Failure> {
    let file: ConfigFile = parse("configuration", bytes)?;
    if !file.platform.fits(architecture) {
        return Err(misfit([&file.platform].into_iter(), architecture));
    }
    let Run { env, working_dir, entrypoint, user } = file.config.unwrap_or_default();
    let texts = || env.iter().chain(&entrypoint).flatten().chain(&working_dir);
    if texts().map(String::len).sum::<usize>() > CONFIG_BYTES_MAX
        || texts().any(|t| t.contains('\0'))
    {
        let why = format!(
            "the image's ENV, ENTRYPOINT and WORKDIR contain a NUL byte or exceed \
             {CONFIG_BYTES_MAX} bytes"
        );
        return Err(Failure::of_job(why));
    }
    let env = env.iter().flatten().filter_map(|one| one.split_once('='));
    let workdir = working_dir.as_deref().map(|at| format!("/{}", at.trim_matches('/')));
    Ok(Config {
        env: env.map(|(name, value)| (name.into(), value.into())).collect(),
        workdir: workdir.filter(|at| at != "/"),
        entrypoint: entrypoint.unwrap_or_default(),
        user: shown(&user.unwrap_or_default()),
    })
}

/// The one of several images that has a name; without a name, the only one.
fn named<T>(
    all: Vec<T>,
    name: Option<&str>,
    names: impl Fn(&T) -> Vec<String>,
) -> Result<Vec<T>, Failure> {
    let mut known: Vec<String> = all.iter().filter_map(|one| names(one).pop()).collect();
    known.dedup();
    let whole = |text: &str| text.parse::<Reference>().ok();
    let is_it = |one: &T| match name {
        Some(name) => names(one).iter().any(|own| own == name || whole(own) == whole(name)),
        None => known.len() <= 1,
    };
    let found: Vec<T> = all.into_iter().filter(is_it).collect();
    let known: Vec<String> = known.iter().take(8).map(|name| shown(name)).collect();
    match found.is_empty() {
        false => Ok(found),
        true => Err(Failure::of_job(format!(
            "select an image by appending :NAME; available names: {}",
            if known.is_empty() { "none".into() } else { known.join(", ") }
        ))),
    }
}

/// The image in `index.json` of a layout.
pub(crate) fn in_layout(bytes: &[u8], name: Option<&str>) -> Result<Digest, Failure> {
    let index: Listed = parse("index.json", bytes)?;
    let names = |one: &Descriptor| {
        let of = |key: &&str| one.annotations.as_ref()?.get(*key).cloned();
        NAMES.iter().filter_map(of).collect()
    };
    let found = named(index.manifests.unwrap_or_default(), name, names)?;
    Ok(choose(&found, architecture())?.digest)
}

/// The image in `manifest.json` of an archive.
pub(crate) fn in_archive(bytes: &[u8], name: Option<&str>) -> Result<Saved, Failure> {
    let names = |one: &Saved| one.repo_tags.clone().unwrap_or_default();
    Ok(named(parse("manifest.json", bytes)?, name, names)?.swap_remove(0))
}

/// The digest that a file of an archive is named after, if it is.
fn digest_in(member: &str) -> Option<Digest> {
    let name = member.rsplit(['/', ':']).next()?;
    Digest::of_hex(name.split('.').next()?)
}

impl Saved {
    /// Its configuration, whose digest is what Docker calls the id of the image.
    pub(crate) fn config(&self) -> Result<Blob, Failure> {
        let digest = digest_in(&self.config);
        let digest = digest.ok_or_else(|| {
            Failure::of_job(
                "the Config file in the archive's manifest.json is not named after its SHA-256 \
                 digest; create the archive with `docker save` 1.10 or later",
            )
        })?;
        Ok(Blob { digest, size: None, member: Some(self.config.clone()) })
    }

    /// Its layers. Those that are not named after their bytes are not compressed, and the
    /// configuration has their digests.
    pub(crate) fn layers(&self, config: &[u8]) -> Result<Vec<Blob>, Failure> {
        let file: ConfigFile = parse("configuration", config)?;
        let ids = file.rootfs.map_or(Vec::new(), |rootfs| rootfs.diff_ids);
        let layer = |(at, member): (usize, &String)| {
            let digest = digest_in(member).or_else(|| Digest::parse(ids.get(at)?))?;
            Some(Blob { digest, size: None, member: Some(member.clone()) })
        };
        let layers = self.layers.iter().enumerate().map(layer).collect::<Option<_>>();
        counted(layers.ok_or_else(|| {
            Failure::of_job("the archive has more layers than the image configuration lists")
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn digest(byte: u8) -> Digest {
        Digest([byte; 32])
    }

    fn of(byte: u8, mut more: Value) -> Value {
        (more["digest"], more["size"]) = (digest(byte).to_string().into(), 5.into());
        more
    }

    fn bytes(value: &Value) -> Vec<u8> {
        value.to_string().into_bytes()
    }

    #[test]
    fn an_index_leads_to_the_image_that_any_such_processor_runs() {
        let platform = |byte, os, architecture, variant| {
            let platform = json!({"os": os, "architecture": architecture, "variant": variant});
            of(byte, json!({"platform": platform}))
        };
        let index = bytes(&json!({"manifests": [
            platform(1, "windows", "amd64", ""), platform(2, "linux", "amd64", "v4"),
            platform(3, "linux", "amd64", ""), platform(4, "linux", "arm64", "v8"),
            platform(5, "unknown", "unknown", ""),
        ]}));
        for (architecture, byte) in [("amd64", 3), ("arm64", 4)] {
            let Ok(Document::Index(blob)) = document(&index, architecture) else { panic!() };
            assert_eq!(blob.digest, digest(byte));
        }
        let why = document(&index, "riscv64").unwrap_err().why;
        assert!(why.contains("linux/arm64, but the node is linux/riscv64"), "{why}");
    }

    #[test]
    fn layers_that_the_registry_has_not_checked_are_refused() {
        let layers =
            [json!({"urls": ["https://a.example"]}), json!({"mediaType": "a.foreign.tar"})];
        for layer in layers {
            let manifest = json!({"config": of(1, json!({})), "layers": [of(2, layer)]});
            assert!(document(&bytes(&manifest), "amd64").unwrap_err().why.contains("elsewhere"));
        }
    }

    #[test]
    fn archives_are_read_as_old_docker_new_docker_and_crane_write_them() {
        let (a, b) = (digest(1).hex(), digest(2).hex());
        let config = bytes(&json!({"rootfs": {"diff_ids": [digest(9).to_string()]}}));
        for (named, layer, byte) in [
            (format!("{a}.json"), format!("{b}/layer.tar"), 9),
            (format!("blobs/sha256/{a}"), format!("blobs/sha256/{b}"), 2),
            (format!("sha256:{a}"), format!("{b}.tar.gz"), 2),
        ] {
            let list = bytes(&json!([{"Config": named, "RepoTags": null, "Layers": [layer]}]));
            let saved = in_archive(&list, None).unwrap();
            assert_eq!(saved.config().unwrap().digest, digest(1));
            assert_eq!(saved.layers(&config).unwrap()[0].digest, digest(byte));
        }
    }

    #[test]
    fn one_of_several_images_of_an_archive_is_named() {
        let saved = |tag: &str| json!({"Config": tag, "RepoTags": [tag], "Layers": []});
        let list = bytes(&json!([saved("docker.io/library/a:1"), saved("b:2")]));
        assert_eq!(in_archive(&list, Some("a:1")).unwrap().config, "docker.io/library/a:1");
        for name in [None, Some("c")] {
            assert!(in_archive(&list, name).err().unwrap().why.ends_with("a:1, b:2"));
        }
    }
}

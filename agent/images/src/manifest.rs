//! Parses image metadata in the formats of the OCI image specification and of `docker save`. This
//! module does no I/O.

use crate::ImageFailure;
use crate::limits::IMAGE_LAYERS_MAX;
use minicbor::{Decode, Encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use yard_common::image::{Digest, Reference};

/// The annotations by which an OCI layout names its images.
const NAME_ANNOTATIONS: [&str; 2] =
    ["org.opencontainers.image.ref.name", "io.containerd.image.name"];
/// The limit on the total size of an image's `ENV`, `ENTRYPOINT` and `WORKDIR`. It equals Linux's
/// limit for one environment variable.
const CONFIG_BYTES_MAX: usize = 128 * 1024;
/// The length limit of text from an image that is quoted in an error message.
const QUOTED_CHARS_MAX: usize = 80;
/// How many platforms or image names an error message lists.
const LISTED_NAMES_MAX: usize = 8;

/// A reference to a layer, or to a document: an index, a manifest or a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) digest: Digest,
    /// The size in bytes, if it is known.
    pub(crate) size: Option<u64>,
    /// The blob's name in an archive. If `None`, it is located by its digest.
    pub(crate) archive_member: Option<String>,
}

impl Blob {
    pub(crate) fn from_digest(digest: Digest) -> Blob {
        Blob { digest, size: None, archive_member: None }
    }
}

/// The document that an image's digest refers to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Document {
    /// An index, with its entry for this node's platform.
    Index(Blob),
    /// The manifest of one image.
    Manifest { config: Blob, layers: Vec<Blob> },
}

/// The runtime configuration of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ImageConfig {
    /// Environment variables, as names and values.
    #[n(0)]
    pub env: Vec<(String, String)>,
    /// The image's `WORKDIR`; `None` if it is unset or `/`.
    #[n(1)]
    pub workdir: Option<String>,
    /// The image's `ENTRYPOINT`.
    #[n(2)]
    pub entrypoint: Vec<String>,
    /// The image's `USER`; empty if it is unset.
    #[n(3)]
    pub user: String,
}

#[derive(Deserialize)]
struct IndexOrManifest {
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
    config: Option<RunConfig>,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RunConfig {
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
pub(crate) struct ArchiveImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// This node's CPU architecture, as OCI images name it.
pub(crate) fn node_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

fn parse_json<T: DeserializeOwned>(document_name: &str, bytes: &[u8]) -> Result<T, ImageFailure> {
    let invalid_json = |_| {
        ImageFailure::job_error(format!(
            "the image's {document_name} is invalid; rebuild the image"
        ))
    };
    serde_json::from_slice(bytes).map_err(invalid_json)
}

/// Sanitizes text from an image for a message: drops control characters and truncates it.
fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(QUOTED_CHARS_MAX).collect()
}

impl Descriptor {
    fn to_blob(&self) -> Result<Blob, ImageFailure> {
        let digest = Digest::parse(&self.digest);
        let digest = digest.ok_or_else(|| {
            ImageFailure::job_error(
                "the image uses digests other than SHA-256, which are not supported",
            )
        })?;
        Ok(Blob { digest, size: Some(self.size), archive_member: None })
    }

    /// The blob of a layer. Rejects *foreign* layers, which are stored outside the registry. The
    /// registry does not verify their digests, so an image could use one to name a private layer in
    /// the node's cache.
    fn to_layer_blob(&self) -> Result<Blob, ImageFailure> {
        let media_type = self.media_type.as_deref().unwrap_or("tar");
        let is_foreign = media_type.contains("foreign") || media_type.contains("nondistributable");
        if is_foreign || self.urls.as_ref().is_some_and(|urls| !urls.is_empty()) {
            return Err(ImageFailure::job_error(
                "the image has foreign layers, which are stored elsewhere; push it with all \
                 its layers",
            ));
        }
        if !media_type.contains("tar")
            || media_type.contains("encrypted")
            || media_type.contains("helm")
        {
            let message =
                format!("not a container image: unsupported media type {}", sanitize(media_type));
            return Err(ImageFailure::job_error(message));
        }
        self.to_blob()
    }
}

impl Platform {
    /// Whether an image runs on Linux with this architecture. An image that declares no platform is
    /// assumed to run anywhere.
    fn runs_on(&self, architecture: &str) -> bool {
        ["", "linux"].contains(&&*self.os) && ["", architecture].contains(&&*self.architecture)
    }
}

fn platform_mismatch_failure<'a>(
    platforms: impl Iterator<Item = &'a Platform>,
    architecture: &str,
) -> ImageFailure {
    // An index also lists attestations, with the platform `unknown`.
    let platforms = platforms.filter(|platform| platform.os != "unknown").take(LISTED_NAMES_MAX);
    let platforms: Vec<_> = platforms
        .map(|platform| sanitize(&format!("{}/{}", platform.os, platform.architecture)))
        .collect();
    ImageFailure::job_error(format!(
        "the image is for {}, but the node is linux/{architecture}; build it with --platform \
         linux/{architecture}",
        platforms.join(", ")
    ))
}

/// Parses an index or a manifest. Layers of size 0 are omitted from a manifest.
pub(crate) fn parse_document(bytes: &[u8], architecture: &str) -> Result<Document, ImageFailure> {
    match parse_json("manifest", bytes)? {
        IndexOrManifest { manifests: Some(manifests), .. } => {
            select_by_platform(&manifests, architecture).map(Document::Index)
        }
        IndexOrManifest { config: Some(config), layers, .. } => {
            let layers = layers
                .iter()
                .flatten()
                .filter(|layer| layer.size > 0)
                .map(Descriptor::to_layer_blob);
            let layers = check_layer_count(layers.collect::<Result<_, _>>()?)?;
            Ok(Document::Manifest { config: config.to_blob()?, layers })
        }
        IndexOrManifest { .. } => Err(ImageFailure::job_error(
            "manifest schema 1 is not supported; push the image again with a current tool",
        )),
    }
}

/// Selects the image for an architecture. If several match, selects the lowest CPU variant.
fn select_by_platform(manifests: &[Descriptor], architecture: &str) -> Result<Blob, ImageFailure> {
    let is_compatible = |manifest: &&Descriptor| {
        manifest.platform.as_ref().is_none_or(|platform| platform.runs_on(architecture))
    };
    let variant = |manifest: &&Descriptor| {
        manifest.platform.as_ref().map(|platform| platform.variant.clone())
    };
    let chosen = manifests.iter().filter(is_compatible).min_by_key(variant);
    let platforms = manifests.iter().filter_map(|manifest| manifest.platform.as_ref());
    chosen.ok_or_else(|| platform_mismatch_failure(platforms, architecture))?.to_blob()
}

/// Returns the layers unchanged if there are between 1 and [`IMAGE_LAYERS_MAX`] of them.
fn check_layer_count(layers: Vec<Blob>) -> Result<Vec<Blob>, ImageFailure> {
    match layers.len() {
        1..=IMAGE_LAYERS_MAX => Ok(layers),
        count => Err(ImageFailure::job_error(format!(
            "the image has {count} layers; expected 1 to {IMAGE_LAYERS_MAX}"
        ))),
    }
}

/// Parses the configuration of an image.
pub(crate) fn parse_config(bytes: &[u8], architecture: &str) -> Result<ImageConfig, ImageFailure> {
    let file: ConfigFile = parse_json("configuration", bytes)?;
    if !file.platform.runs_on(architecture) {
        return Err(platform_mismatch_failure([&file.platform].into_iter(), architecture));
    }
    let RunConfig { env, working_dir, entrypoint, user } = file.config.unwrap_or_default();
    let config_strings = || env.iter().chain(&entrypoint).flatten().chain(&working_dir);
    if config_strings().map(String::len).sum::<usize>() > CONFIG_BYTES_MAX
        || config_strings().any(|text| text.contains('\0'))
    {
        let message = format!(
            "the image's ENV, ENTRYPOINT and WORKDIR contain a NUL byte or exceed \
             {CONFIG_BYTES_MAX} bytes"
        );
        return Err(ImageFailure::job_error(message));
    }
    let env = env.iter().flatten().filter_map(|variable| variable.split_once('='));
    let workdir = working_dir.as_deref().map(|path| format!("/{}", path.trim_matches('/')));
    Ok(ImageConfig {
        env: env.map(|(name, value)| (name.into(), value.into())).collect(),
        workdir: workdir.filter(|path| path != "/"),
        entrypoint: entrypoint.unwrap_or_default(),
        user: sanitize(&user.unwrap_or_default()),
    })
}

/// Selects the images called `name`. If `name` is `None`, selects all images, provided that they
/// share one name. `names_of` returns the names of an image.
fn select_by_name<T>(
    images: Vec<T>,
    name: Option<&str>,
    names_of: impl Fn(&T) -> Vec<String>,
) -> Result<Vec<T>, ImageFailure> {
    let mut available_names: Vec<String> =
        images.iter().filter_map(|image| names_of(image).pop()).collect();
    available_names.dedup();
    let parse_reference = |text: &str| text.parse::<Reference>().ok();
    let reference = name.and_then(parse_reference);
    let is_selected = |image: &T| match name {
        Some(name) => names_of(image).iter().any(|candidate| {
            candidate == name || (reference.is_some() && parse_reference(candidate) == reference)
        }),
        None => available_names.len() <= 1,
    };
    let selected: Vec<T> = images.into_iter().filter(is_selected).collect();
    let available_names: Vec<String> =
        available_names.iter().take(LISTED_NAMES_MAX).map(|name| sanitize(name)).collect();
    if selected.is_empty() {
        Err(ImageFailure::job_error(format!(
            "select an image by appending :NAME; available names: {}",
            if available_names.is_empty() { "none".into() } else { available_names.join(", ") }
        )))
    } else {
        Ok(selected)
    }
}

/// Selects an image from the `index.json` of an OCI layout.
pub(crate) fn select_in_layout(bytes: &[u8], name: Option<&str>) -> Result<Digest, ImageFailure> {
    let index: IndexOrManifest = parse_json("index.json", bytes)?;
    let names_of = |manifest: &Descriptor| {
        let annotation = |key: &&str| manifest.annotations.as_ref()?.get(*key).cloned();
        NAME_ANNOTATIONS.iter().filter_map(annotation).collect()
    };
    let selected = select_by_name(index.manifests.unwrap_or_default(), name, names_of)?;
    Ok(select_by_platform(&selected, node_architecture())?.digest)
}

/// Selects an image from the `manifest.json` of an archive.
pub(crate) fn select_in_archive(
    bytes: &[u8],
    name: Option<&str>,
) -> Result<ArchiveImage, ImageFailure> {
    let names_of = |image: &ArchiveImage| image.repo_tags.clone().unwrap_or_default();
    Ok(select_by_name(parse_json("manifest.json", bytes)?, name, names_of)?.swap_remove(0))
}

/// The digest in the name of an archive member, if the name has one.
fn digest_in_name(member: &str) -> Option<Digest> {
    let name = member.rsplit(['/', ':']).next()?;
    Digest::from_hex(name.split('.').next()?)
}

impl ArchiveImage {
    /// The image's configuration, whose digest is Docker's image id.
    pub(crate) fn config_blob(&self) -> Result<Blob, ImageFailure> {
        let digest = digest_in_name(&self.config);
        let digest = digest.ok_or_else(|| {
            ImageFailure::job_error(
                "the Config file in the archive's manifest.json is not named after its SHA-256 \
                 digest; create the archive with `docker save` 1.10 or later",
            )
        })?;
        Ok(Blob { digest, size: None, archive_member: Some(self.config.clone()) })
    }

    /// The image's layers. A layer that is not named after its digest is uncompressed. Its digest
    /// is then taken from `rootfs.diff_ids` in `config`, the image's configuration, which lists the
    /// digests of the uncompressed layers.
    pub(crate) fn layer_blobs(&self, config: &[u8]) -> Result<Vec<Blob>, ImageFailure> {
        let file: ConfigFile = parse_json("configuration", config)?;
        let diff_ids = file.rootfs.map_or(Vec::new(), |rootfs| rootfs.diff_ids);
        let layer_blob = |(position, member): (usize, &String)| {
            let digest =
                digest_in_name(member).or_else(|| Digest::parse(diff_ids.get(position)?))?;
            Some(Blob { digest, size: None, archive_member: Some(member.clone()) })
        };
        let layers = self.layers.iter().enumerate().map(layer_blob).collect::<Option<_>>();
        check_layer_count(layers.ok_or_else(|| {
            ImageFailure::job_error(
                "the archive has more layers than the image configuration lists",
            )
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn test_digest(digest_byte: u8) -> Digest {
        Digest([digest_byte; 32])
    }

    fn descriptor(digest_byte: u8, mut fields: Value) -> Value {
        fields["digest"] = test_digest(digest_byte).to_string().into();
        fields["size"] = 5.into();
        fields
    }

    fn json_bytes(value: &Value) -> Vec<u8> {
        value.to_string().into_bytes()
    }

    #[test]
    fn an_index_resolves_to_the_lowest_variant_of_the_architecture() {
        let index_entry = |digest_byte, os, architecture, variant| {
            let platform = json!({"os": os, "architecture": architecture, "variant": variant});
            descriptor(digest_byte, json!({"platform": platform}))
        };
        let index = json_bytes(&json!({"manifests": [
            index_entry(1, "windows", "amd64", ""), index_entry(2, "linux", "amd64", "v4"),
            index_entry(3, "linux", "amd64", ""), index_entry(4, "linux", "arm64", "v8"),
            index_entry(5, "unknown", "unknown", ""),
        ]}));
        for (architecture, digest_byte) in [("amd64", 3), ("arm64", 4)] {
            let Ok(Document::Index(blob)) = parse_document(&index, architecture) else { panic!() };
            assert_eq!(blob.digest, test_digest(digest_byte));
        }
        let message = parse_document(&index, "riscv64").unwrap_err().message;
        assert!(message.contains("linux/arm64, but the node is linux/riscv64"), "{message}");
    }

    #[test]
    fn foreign_layers_are_refused() {
        let layers =
            [json!({"urls": ["https://a.example"]}), json!({"mediaType": "a.foreign.tar"})];
        for layer in layers {
            let manifest =
                json!({"config": descriptor(1, json!({})), "layers": [descriptor(2, layer)]});
            assert!(
                parse_document(&json_bytes(&manifest), "amd64")
                    .unwrap_err()
                    .message
                    .contains("elsewhere")
            );
        }
    }

    #[test]
    fn archives_of_old_docker_new_docker_and_crane_are_parsed() {
        let config_hex = test_digest(1).hex();
        let layer_hex = test_digest(2).hex();
        let config = json_bytes(&json!({"rootfs": {"diff_ids": [test_digest(9).to_string()]}}));
        for (config_name, layer, digest_byte) in [
            // In old archives, a layer is not named after its digest, so `diff_ids` supplies the
            // digest.
            (format!("{config_hex}.json"), format!("{layer_hex}/layer.tar"), 9),
            (format!("blobs/sha256/{config_hex}"), format!("blobs/sha256/{layer_hex}"), 2),
            (format!("sha256:{config_hex}"), format!("{layer_hex}.tar.gz"), 2),
        ] {
            let manifest_json =
                json_bytes(&json!([{"Config": config_name, "RepoTags": null, "Layers": [layer]}]));
            let image = select_in_archive(&manifest_json, None).unwrap();
            assert_eq!(image.config_blob().unwrap().digest, test_digest(1));
            assert_eq!(image.layer_blobs(&config).unwrap()[0].digest, test_digest(digest_byte));
        }
    }

    #[test]
    fn one_of_several_images_in_an_archive_is_selected_by_name() {
        let tagged_image = |tag: &str| json!({"Config": tag, "RepoTags": [tag], "Layers": []});
        let manifest_json =
            json_bytes(&json!([tagged_image("docker.io/library/a:1"), tagged_image("b:2")]));
        assert_eq!(
            select_in_archive(&manifest_json, Some("a:1")).unwrap().config,
            "docker.io/library/a:1"
        );
        for name in [None, Some("c")] {
            assert!(
                select_in_archive(&manifest_json, name)
                    .err()
                    .unwrap()
                    .message
                    .ends_with("a:1, b:2")
            );
        }
    }

    #[test]
    fn a_name_that_is_not_a_reference_selects_only_its_own_image() {
        let named_image = |digest_byte: u8, name: &str| {
            let annotations = json!({"org.opencontainers.image.ref.name": name});
            descriptor(digest_byte, json!({"annotations": annotations}))
        };
        let index =
            json_bytes(&json!({"manifests": [named_image(1, "RC1"), named_image(2, "RC2")]}));
        assert_eq!(select_in_layout(&index, Some("RC2")).unwrap(), test_digest(2));
        let message = select_in_layout(&index, Some("RC9")).unwrap_err().message;
        assert!(message.ends_with("RC1, RC2"), "{message}");
    }
}

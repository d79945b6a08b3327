//! Container image references, in the notations of common tools, and digests.

mod defect;

use crate::limits::IMAGE_REFERENCE_BYTES_MAX;
use data_encoding::HEXLOWER;
use defect::Defect;
use minicbor::{Decode, Encode};
use std::fmt;
use std::str::FromStr;

/// The registry of references that name no host.
pub const DOCKER_HUB: &str = "docker.io";
/// The reference that makes a job run without an image, even if its pool has a default image.
pub const NO_IMAGE: &str = "host";
/// The advice in an error if no specific correction is known.
const GENERIC_ADVICE: &str = "write for example nvcr.io/nvidia/pytorch:25.01-py3";
/// The maximum length of a tag, according to the OCI distribution specification.
const TAG_BYTES_MAX: usize = 128;

/// A SHA-256 digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Digest(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 32]);

impl Digest {
    /// Parses 64 lowercase hexadecimal digits.
    #[must_use]
    pub fn from_hex(digits: &str) -> Option<Digest> {
        HEXLOWER.decode(digits.as_bytes()).ok()?.try_into().ok().map(Digest)
    }

    /// Parses `sha256:` followed by 64 lowercase hexadecimal digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Digest> {
        Digest::from_hex(text.strip_prefix("sha256:")?)
    }

    /// The hexadecimal digits, without the `sha256:` prefix.
    #[must_use]
    pub fn hex(&self) -> String {
        HEXLOWER.encode(&self.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The location of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// In a registry.
    Registry(RegistryImage),
    /// In a file or directory that the nodes can access.
    File(FileImage),
}

/// An image in a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryImage {
    /// The registry's host, with its port if the reference has one.
    pub host: String,
    /// The repository's path in the registry.
    pub repository: String,
    /// The tag; `latest` by default. It is ignored if there is a digest.
    pub tag: String,
    /// The digest that pins the exact image, if the reference has one.
    pub digest: Option<Digest>,
}

/// An image in a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileImage {
    /// The file format.
    pub format: Format,
    /// The path of the file or directory. The client makes it absolute.
    pub path: String,
    /// Selects one of several images in the file; `None` if the reference names none.
    pub name: Option<String>,
}

/// The format of an image file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// An archive from `docker save`.
    DockerArchive,
    /// An OCI image layout: a directory, or an archive of one.
    Oci,
    /// A SquashFS file system, as enroot creates it.
    Squashfs,
}

/// Why a text is not a valid image reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadReference {
    /// What is wrong.
    pub message: &'static str,
    /// What to do.
    pub fix: String,
    /// A stable identifier of the problem. Unlike `message` and `fix`, it is the same in every
    /// version.
    pub key: String,
}

impl fmt::Display for BadReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.fix)
    }
}

/// Returns the error for an invalid reference, with the key of `defect`.
fn invalid_reference<T>(
    defect: Defect<'_>,
    message: &'static str,
    fix: impl Into<String>,
) -> Result<T, BadReference> {
    Err(BadReference { message, fix: fix.into(), key: defect.key() })
}

impl FromStr for Reference {
    type Err = BadReference;

    fn from_str(text: &str) -> Result<Reference, BadReference> {
        if text.is_empty() || text.len() > IMAGE_REFERENCE_BYTES_MAX {
            return invalid_reference(
                Defect::Malformed,
                "this is not an image reference",
                GENERIC_ADVICE,
            );
        }
        if text.contains(char::is_control) {
            return invalid_reference(
                Defect::ControlCharacter,
                "the reference contains a control character",
                GENERIC_ADVICE,
            );
        }
        match parse_file_image(text)? {
            Some(file_image) => Ok(Reference::File(file_image)),
            None => parse_registry_image(text).map(Reference::Registry),
        }
    }
}

/// Parses a reference to a file or directory. Returns `None` if the text is not such a reference.
fn parse_file_image(text: &str) -> Result<Option<FileImage>, BadReference> {
    // A *transport* is skopeo's term for the prefix that names the format.
    let transports = [
        ("docker-archive:", Format::DockerArchive),
        ("oci-archive:", Format::Oci),
        ("oci:", Format::Oci),
    ];
    for (transport, format) in transports {
        let Some(rest) = text.strip_prefix(transport) else { continue };
        // In KServe and Helm, `oci://` refers to a registry, but in Trainyard `oci:` names a
        // directory. So a URL that starts with a domain is rejected with a fix.
        let url = rest.strip_prefix("//").filter(|_| transport == "oci:");
        if let Some(url) = url.filter(|url| url.split('/').next().is_some_and(is_domain)) {
            return invalid_reference(
                Defect::OciUrl(url),
                "oci: names a directory",
                format!("for a registry, write {url}"),
            );
        }
        // Apptainer writes two slashes after the transport, as in a URL.
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let (path, name) = match rest.split_once(':') {
            Some((path, name)) => (path, Some(name.into())),
            None => (rest, None),
        };
        if path.is_empty() {
            return invalid_reference(
                Defect::MissingPath(transport),
                "the reference has no path",
                format!("write {transport}/path"),
            );
        }
        return Ok(Some(FileImage { format, path: path.into(), name }));
    }
    let has_suffix = |suffixes: &[&str]| suffixes.iter().any(|suffix| text.ends_with(suffix));
    let format = if has_suffix(&[".sqsh", ".squashfs", ".sqfs"]) {
        Format::Squashfs
    } else if has_suffix(&[".tar", ".tar.gz", ".tgz", ".tar.zst"]) {
        Format::DockerArchive
    } else if has_suffix(&[".sif"]) {
        let fix = "extract its file system: apptainer sif dump 4 FILE >image.sqsh";
        return invalid_reference(
            Defect::ApptainerImage,
            "Apptainer images are not supported",
            fix,
        );
    } else if text.starts_with(['/', '.', '~']) {
        let fix = "write docker-archive:FILE or oci:DIR, or name a file that ends in .sqsh";
        return invalid_reference(
            Defect::UnknownFormat,
            "cannot determine the image format from this path",
            fix,
        );
    } else {
        return Ok(None);
    };
    Ok(Some(FileImage { format, path: text.into(), name: None }))
}

/// Whether a component of a reference ends in a common top-level domain, and so names a host rather
/// than an image or a directory.
fn is_domain(component: &str) -> bool {
    let name = component.split(':').next().unwrap_or_default();
    [".io", ".com", ".org", ".net", ".dev", ".aws"].iter().any(|suffix| name.ends_with(suffix))
}

/// Rejects texts that users paste instead of a reference: URLs, commands and local image ids.
fn reject_pasted_non_reference(text: &str) -> Result<(), BadReference> {
    if let Some((_, rest)) = text.split_once("://") {
        return invalid_reference(
            Defect::UrlScheme(rest),
            "an image reference must not have a URL scheme",
            format!("write {rest}"),
        );
    }
    if let Some(rest) = text.strip_prefix("docker pull ") {
        return invalid_reference(
            Defect::DockerPullCommand(rest.trim()),
            "this is a command, not an image reference",
            format!("write {}", rest.trim()),
        );
    }
    if text == "none" {
        return invalid_reference(
            Defect::NamedNone,
            "this would refer to a Docker Hub image",
            format!("for no image, write {NO_IMAGE}"),
        );
    }
    if text.starts_with("sha256:") || text.starts_with("docker-daemon:") {
        let fix = "push the image to a registry, or use the file from: docker save IMAGE -o \
             FILE.tar";
        return invalid_reference(
            Defect::DockerDaemonTransport,
            "nodes cannot read images from your local Docker daemon",
            fix,
        );
    }
    Ok(())
}

fn parse_registry_image(text: &str) -> Result<RegistryImage, BadReference> {
    let text = text.strip_prefix("docker://").unwrap_or(text);
    reject_pasted_non_reference(text)?;
    let (name, digest) = match text.split_once('@') {
        None => (text, None),
        Some((name, digest)) => match Digest::parse(digest) {
            Some(digest) => (name, Some(digest)),
            None if digest.contains(['#', '/']) => {
                return invalid_reference(
                    Defect::EmbeddedCredentials,
                    "an image reference cannot contain credentials",
                    "name a secret in image.login",
                );
            }
            None => {
                return invalid_reference(
                    Defect::InvalidDigest,
                    "this is not a valid digest",
                    "write @sha256: and all 64 digits",
                );
            }
        },
    };
    // Like Docker, treat the first component as a host only if it looks like one. In enroot's
    // notation, `#` ends the host.
    let is_host = |component: &&str| component.contains(['.', ':']) || *component == "localhost";
    let host_and_path =
        name.split_once('#').or(name.split_once('/').filter(|(component, _)| is_host(component)));
    if host_and_path.is_none() && is_domain(name) {
        return invalid_reference(
            Defect::RegistryOnly(name),
            "this is a registry, not an image",
            format!("write {name}/TEAM/IMAGE"),
        );
    }
    let (host, path) = host_and_path.unwrap_or((DOCKER_HUB, name));
    let host = registry_host(host)?;
    let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if tag.is_empty() || tag.len() > TAG_BYTES_MAX || !tag.bytes().all(is_name_byte) {
        return invalid_reference(
            Defect::InvalidTag,
            "this is not a valid tag",
            "write letters, digits, _, . and - after one colon",
        );
    }
    let is_valid_component = |component: &str| {
        component.starts_with(|c: char| c.is_ascii_alphanumeric())
            && component.bytes().all(is_name_byte)
    };
    if !path.split('/').all(is_valid_component) {
        return invalid_reference(
            Defect::Malformed,
            "this is not an image reference",
            GENERIC_ADVICE,
        );
    }
    if path.contains(|c: char| c.is_ascii_uppercase()) {
        let lowercase = text.replacen(path, &path.to_ascii_lowercase(), 1);
        let fix = format!("write {lowercase}");
        return invalid_reference(
            Defect::UppercaseName(&lowercase),
            "image names must be lowercase",
            fix,
        );
    }
    let namespace = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    Ok(RegistryImage { host, repository: format!("{namespace}{path}"), tag: tag.into(), digest })
}

/// Normalizes a registry's host name, in any form that users and `docker login` write.
///
/// # Errors
/// If the text is not a host name with an optional port.
pub fn registry_host(text: &str) -> Result<String, BadReference> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let text = text.split('/').next().unwrap_or_default().to_ascii_lowercase();
    let (name, port) = text.split_once(':').unwrap_or((&text, "443"));
    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let dns_name_bytes_max = 253;
    let has_valid_start_and_length =
        name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.len() <= dns_name_bytes_max;
    if !has_valid_start_and_length
        || !name.bytes().all(is_host_byte)
        || port.parse::<u16>().is_err()
    {
        return invalid_reference(
            Defect::InvalidHost,
            "this is not a valid registry host",
            "write for example registry.example:5000",
        );
    }
    let docker_hub_aliases = ["index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"];
    Ok(if docker_hub_aliases.contains(&&*text) { DOCKER_HUB.into() } else { text })
}

impl fmt::Display for Reference {
    /// Writes the canonical form, so that references to the same image display identically.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reference::Registry(RegistryImage { host, repository, tag, digest }) => {
                let separator =
                    if host.contains(['.', ':']) || host == "localhost" { '/' } else { '#' };
                write!(f, "{host}{separator}{repository}")?;
                match digest {
                    Some(digest) => write!(f, "@{digest}"),
                    None => write!(f, ":{tag}"),
                }
            }
            Reference::File(FileImage { format, path, name }) => {
                let transport = match format {
                    Format::DockerArchive => "docker-archive:",
                    Format::Oci => "oci:",
                    Format::Squashfs => "",
                };
                write!(f, "{transport}{path}")?;
                name.iter().try_for_each(|name| write!(f, ":{name}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_enroot_and_skopeo_notations_are_accepted() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let tag_and_digest = format!("a/b:1@{digest}");
        let canonical_digest = format!("docker.io/a/b@{digest}");
        for (input, canonical) in [
            ("ubuntu", "docker.io/library/ubuntu:latest"),
            ("python:3.12-slim", "docker.io/library/python:3.12-slim"),
            ("docker://pytorch/pytorch:2.5", "docker.io/pytorch/pytorch:2.5"),
            ("index.docker.io/ubuntu", "docker.io/library/ubuntu:latest"),
            ("nvcr.io#nvidia/pytorch:25.01-py3", "nvcr.io/nvidia/pytorch:25.01-py3"),
            ("docker://NVCR.io#nvidia/pytorch", "nvcr.io/nvidia/pytorch:latest"),
            ("registry#team/a", "registry#team/a:latest"),
            ("localhost:5000/a/b/c:RC1", "localhost:5000/a/b/c:RC1"),
            ("localhost/a", "localhost/a:latest"),
            (&tag_and_digest, &canonical_digest),
            ("docker-archive:/x/my image.tar:app:1", "docker-archive:/x/my image.tar:app:1"),
            ("docker-archive:///x/a", "docker-archive:/x/a"),
            ("/x/a.tar.gz", "docker-archive:/x/a.tar.gz"),
            ("oci-archive:/x/a.tar", "oci:/x/a.tar"),
            ("oci:layout:v1", "oci:layout:v1"),
            ("oci://layout.v2:v1", "oci:layout.v2:v1"),
            ("nvidia+pytorch+25.01.sqsh", "nvidia+pytorch+25.01.sqsh"),
        ] {
            let reference: Reference = input.parse().unwrap();
            assert_eq!(reference.to_string(), canonical);
            assert_eq!(canonical.parse::<Reference>().unwrap().to_string(), canonical);
        }
    }

    #[test]
    fn invalid_references_are_rejected_with_a_fix() {
        for (input, fix) in [
            ("https://nvcr.io/nvidia/pytorch", "write nvcr.io/nvidia/pytorch"),
            ("docker pull ubuntu:24.04", "write ubuntu:24.04"),
            ("Team/App:RC1", "write team/app:RC1"),
            ("docker://$oauthtoken@nvcr.io#nvidia/pytorch", "image.login"),
            ("ubuntu@sha256:abc", "64 digits"),
            ("ubuntu:", "after one colon"),
            ("a/../b", "for example"),
            ("registry.example:http/a", "registry.example:5000"),
            ("/images/torch.sif", "apptainer sif dump"),
            ("/images/torch", "oci:DIR"),
            ("oci:", "oci:/path"),
            ("oci://ghcr.io/team/app:1", "write ghcr.io/team/app:1"),
            ("ghcr.io", "write ghcr.io/TEAM/IMAGE"),
            ("none", "write host"),
            ("docker-daemon:app:1", "docker save"),
        ] {
            let error = input.parse::<Reference>().unwrap_err();
            assert!(error.fix.contains(fix), "{input}: {error}");
        }
    }
}

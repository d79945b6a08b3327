//! Container images: references as people write them, and digests.

mod defect;

use crate::limits::IMAGE_REFERENCE_BYTES_MAX;
use defect::Defect;
use minicbor::{Decode, Encode};
use std::fmt;
use std::str::FromStr;

/// Where names without a host are.
pub const DOCKER_HUB: &str = "docker.io";
/// The reference of a job that wants no image, also where its pool has one.
pub const HOST: &str = "host";
const EXAMPLE: &str = "write for example nvcr.io/nvidia/pytorch:25.01-py3";
/// Bytes of a tag, as the distribution specification has it.
const TAG_BYTES_MAX: usize = 128;

/// Names bytes by their SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Digest(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 32]);

impl Digest {
    /// That of 64 hexadecimal digits.
    #[must_use]
    pub fn of_hex(digits: &str) -> Option<Digest> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if digits.len() != 64 || !digits.bytes().all(is_digit) {
            return None;
        }
        let byte = |at: usize| u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).unwrap_or(0);
        Some(Digest(std::array::from_fn(byte)))
    }

    /// That of `sha256:` and its digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Digest> {
        Digest::of_hex(text.strip_prefix("sha256:")?)
    }

    /// Its digits.
    #[must_use]
    pub fn hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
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

/// Where an image is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// In a registry.
    Registry(Remote),
    /// In a file or directory that the nodes see.
    File(Local),
}

/// An image of a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The registry, with its port if it names one.
    pub host: String,
    /// The path there.
    pub repository: String,
    /// `latest` unless another one is named; it counts for nothing beside a digest.
    pub tag: String,
    /// The very bytes.
    pub digest: Option<Digest>,
}

/// An image in a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    /// What kind of file it is.
    pub format: Format,
    /// Where it is. The client makes it absolute.
    pub path: String,
    /// Which of the images in it; none: there is one.
    pub name: Option<String>,
}

/// What holds an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// What `docker save` writes.
    DockerArchive,
    /// An OCI image layout: a directory, or an archive of one.
    Oci,
    /// One file system, as enroot makes it.
    Squashfs,
}

/// Why a text names no image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadReference {
    /// What is wrong.
    pub message: &'static str,
    /// What to do.
    pub fix: String,
    /// Identifies the problem in every version, however `message` and `fix` are worded.
    pub key: String,
}

impl fmt::Display for BadReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.fix)
    }
}

fn bad<T>(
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
            return bad(Defect::Malformed, "this is not an image reference", EXAMPLE);
        }
        if text.contains(char::is_control) {
            return bad(
                Defect::ControlCharacter,
                "the reference contains a control character",
                EXAMPLE,
            );
        }
        match local(text)? {
            Some(local) => Ok(Reference::File(local)),
            None => remote(text).map(Reference::Registry),
        }
    }
}

/// The file that a text names; none: it names none.
fn local(text: &str) -> Result<Option<Local>, BadReference> {
    let transports = [
        ("docker-archive:", Format::DockerArchive),
        ("oci-archive:", Format::Oci),
        ("oci:", Format::Oci),
    ];
    for (transport, format) in transports {
        let Some(rest) = text.strip_prefix(transport) else { continue };
        // KServe and Helm mean a registry by this.
        let url = rest.strip_prefix("//").filter(|_| transport == "oci:");
        if let Some(url) = url.filter(|url| url.split('/').next().is_some_and(is_domain)) {
            return bad(
                Defect::OciUrl(url),
                "oci: names a directory",
                format!("for a registry, write {url}"),
            );
        }
        // Apptainer has two slashes there, as in a URL.
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let (path, name) = rest.split_once(':').map_or((rest, None), |(p, n)| (p, Some(n.into())));
        if path.is_empty() {
            return bad(
                Defect::NoPath(transport),
                "the reference has no path",
                format!("write {transport}/path"),
            );
        }
        return Ok(Some(Local { format, path: path.into(), name }));
    }
    let ends = |ends: &[&str]| ends.iter().any(|end| text.ends_with(end));
    let format = match () {
        () if ends(&[".sqsh", ".squashfs", ".sqfs"]) => Format::Squashfs,
        () if ends(&[".tar", ".tar.gz", ".tgz", ".tar.zst"]) => Format::DockerArchive,
        () if ends(&[".sif"]) => {
            let fix = "extract its file system: apptainer sif dump 4 FILE >image.sqsh";
            return bad(Defect::Apptainer, "Apptainer images are not supported", fix);
        }
        () if text.starts_with(['/', '.', '~']) => {
            let fix = "write docker-archive:FILE or oci:DIR, or name a file that ends in .sqsh";
            return bad(
                Defect::UnknownFormat,
                "cannot determine the image format from this path",
                fix,
            );
        }
        () => return Ok(None),
    };
    Ok(Some(Local { format, path: text.into(), name: None }))
}

/// Whether a word is the name of a well-known kind of host, rather than of an image or a folder.
fn is_domain(word: &str) -> bool {
    let name = word.split(':').next().unwrap_or_default();
    [".io", ".com", ".org", ".net", ".dev", ".aws"].iter().any(|end| name.ends_with(end))
}

/// Refuses what people paste in place of a reference: URLs, commands and local image ids.
fn check_is_reference(text: &str) -> Result<(), BadReference> {
    if let Some((_, rest)) = text.split_once("://") {
        return bad(
            Defect::Scheme(rest),
            "an image reference has no URL scheme",
            format!("write {rest}"),
        );
    }
    if let Some(rest) = text.strip_prefix("docker pull ") {
        return bad(
            Defect::Command(rest.trim()),
            "this is a command, not an image reference",
            format!("write {}", rest.trim()),
        );
    }
    if text == "none" {
        return bad(
            Defect::NamedNone,
            "this would refer to a Docker Hub image",
            format!("for no image, write {HOST}"),
        );
    }
    if text.starts_with("sha256:") || text.starts_with("docker-daemon:") {
        let fix = "push the image to a registry, or use the file from: docker save IMAGE -o \
             FILE.tar";
        return bad(
            Defect::DockerDaemon,
            "nodes cannot read images from your local Docker daemon",
            fix,
        );
    }
    Ok(())
}

fn remote(text: &str) -> Result<Remote, BadReference> {
    let text = text.strip_prefix("docker://").unwrap_or(text);
    check_is_reference(text)?;
    let (name, digest) = match text.split_once('@') {
        None => (text, None),
        Some((name, digest)) => match Digest::parse(digest) {
            Some(digest) => (name, Some(digest)),
            None if digest.contains(['#', '/']) => {
                return bad(
                    Defect::User,
                    "an image reference cannot contain credentials",
                    "name a secret in image.login",
                );
            }
            None => {
                return bad(
                    Defect::Digest,
                    "this is not a valid digest",
                    "write @sha256: and all 64 digits",
                );
            }
        },
    };
    // As Docker tells a host from the first part of a path; enroot has a sign for it.
    let is_host = |first: &&str| first.contains(['.', ':']) || *first == "localhost";
    let named = name.split_once('#').or(name.split_once('/').filter(|(first, _)| is_host(first)));
    if named.is_none() && is_domain(name) {
        return bad(
            Defect::RegistryOnly(name),
            "this is a registry, not an image",
            format!("write {name}/TEAM/IMAGE"),
        );
    }
    let (host, path) = named.unwrap_or((DOCKER_HUB, name));
    let host = registry_host(host)?;
    let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
    let is_of_tag = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if tag.is_empty() || tag.len() > TAG_BYTES_MAX || !tag.bytes().all(is_of_tag) {
        return bad(
            Defect::Tag,
            "this is not a valid tag",
            "write letters, digits, _, . and - after one colon",
        );
    }
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.bytes().all(is_of_tag)
    };
    if !path.split('/').all(is_part) {
        return bad(Defect::Malformed, "this is not an image reference", EXAMPLE);
    }
    if path.contains(|c: char| c.is_ascii_uppercase()) {
        let lowercase = text.replacen(path, &path.to_ascii_lowercase(), 1);
        let fix = format!("write {lowercase}");
        return bad(Defect::Uppercase(&lowercase), "image names must be lowercase", fix);
    }
    let library = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    Ok(Remote { host, repository: format!("{library}{path}"), tag: tag.into(), digest })
}

/// The one name of a registry, of all that people and `docker login` write for it.
///
/// # Errors
/// If this is no host, with or without a port.
pub fn registry_host(text: &str) -> Result<String, BadReference> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let text = text.split('/').next().unwrap_or_default().to_ascii_lowercase();
    let (name, port) = text.split_once(':').unwrap_or((&text, "443"));
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.len() < 254;
    if !is_name || !name.bytes().all(is_legal) || port.parse::<u16>().is_err() {
        return bad(
            Defect::Host,
            "this is not a valid registry host",
            "write for example registry.example:5000",
        );
    }
    let is_hub = ["index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"];
    Ok(if is_hub.contains(&&*text) { DOCKER_HUB.into() } else { text })
}

impl fmt::Display for Reference {
    /// In full: two that name the same read the same.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reference::Registry(Remote { host, repository, tag, digest }) => {
                let sign = if host.contains(['.', ':']) || host == "localhost" { '/' } else { '#' };
                write!(f, "{host}{sign}{repository}")?;
                match digest {
                    Some(digest) => write!(f, "@{digest}"),
                    None => write!(f, ":{tag}"),
                }
            }
            Reference::File(Local { format, path, name }) => {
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
    fn references_are_read_as_docker_enroot_and_skopeo_users_write_them() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let pinned = format!("a/b:1@{digest}");
        let whole = format!("docker.io/a/b@{digest}");
        for (written, meant) in [
            ("ubuntu", "docker.io/library/ubuntu:latest"),
            ("python:3.12-slim", "docker.io/library/python:3.12-slim"),
            ("docker://pytorch/pytorch:2.5", "docker.io/pytorch/pytorch:2.5"),
            ("index.docker.io/ubuntu", "docker.io/library/ubuntu:latest"),
            ("nvcr.io#nvidia/pytorch:25.01-py3", "nvcr.io/nvidia/pytorch:25.01-py3"),
            ("docker://NVCR.io#nvidia/pytorch", "nvcr.io/nvidia/pytorch:latest"),
            ("registry#team/a", "registry#team/a:latest"),
            ("localhost:5000/a/b/c:RC1", "localhost:5000/a/b/c:RC1"),
            ("localhost/a", "localhost/a:latest"),
            (&pinned, &whole),
            ("docker-archive:/x/my image.tar:app:1", "docker-archive:/x/my image.tar:app:1"),
            ("docker-archive:///x/a", "docker-archive:/x/a"),
            ("/x/a.tar.gz", "docker-archive:/x/a.tar.gz"),
            ("oci-archive:/x/a.tar", "oci:/x/a.tar"),
            ("oci:layout:v1", "oci:layout:v1"),
            ("oci://layout.v2:v1", "oci:layout.v2:v1"),
            ("nvidia+pytorch+25.01.sqsh", "nvidia+pytorch+25.01.sqsh"),
        ] {
            let reference: Reference = written.parse().unwrap();
            assert_eq!(reference.to_string(), meant);
            assert_eq!(meant.parse::<Reference>().unwrap().to_string(), meant);
        }
    }

    #[test]
    fn what_names_no_image_is_told_with_its_fix() {
        for (written, fix) in [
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
            let bad = written.parse::<Reference>().unwrap_err();
            assert!(bad.fix.contains(fix), "{written}: {bad}");
        }
    }
}

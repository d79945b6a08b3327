//! Named volumes of a workspace: an operator defines a volume once, and jobs refer to it in
//! `mounts`.
//!
//! The agent passes the source and the options to mount programs as root. So each kind except
//! `custom` has a fixed list of options, each with a format. No value may contain characters that
//! would start another option or argument.
//!
//! [`kinds`] has the properties of each kind, and `format` the formats of sources and options.

pub mod bucket;
mod format;
pub mod kinds;

#[cfg(test)]
mod tests;

use super::declare::{keyword_enum, record};
use super::json::Json;
use super::problem::{Issue, Problems};
use super::scalar::parse_integer;
use super::text::{Ident, Name};
use super::tree::{Node, Origin, parse_yaml};
use super::walk::{JsonDetail, MapView, ReadMode, Scalar, SpecValue, Walk};
use crate::limits::VOLUME_TEXT_BYTES_MAX;
use crate::{Bytes, ErrorCode};
use kinds::SecretRequirement;
use std::collections::BTreeMap;

keyword_enum! {
    /// The type of storage that a volume mounts.
    pub enum VolumeKind("a volume kind") {
        /// A container of Azure Blob Storage.
        AzureBlob = "azure-blob",
        /// A share of Azure Files.
        AzureFiles = "azure-files",
        /// A BeeGFS file system.
        Beegfs = "beegfs",
        /// A directory of a Ceph file system.
        Cephfs = "cephfs",
        /// A volume that is mounted by a program from `volume_programs` in the node's `agent.toml`.
        Custom = "custom",
        /// A bucket of Google Cloud Storage.
        Gcs = "gcs",
        /// A GlusterFS volume.
        Glusterfs = "glusterfs",
        /// A directory that every node has.
        Local = "local",
        /// A Lustre file system.
        Lustre = "lustre",
        /// A share of an NFS server.
        Nfs = "nfs",
        /// A directory of one node, which serves it to the others: a file server of the cluster.
        Node = "node",
        /// A bucket of S3, or of an S3-compatible server.
        S3 = "s3",
        /// A share of a Windows or Samba server.
        Smb = "smb",
        /// A directory on an SSH server.
        Ssh = "ssh",
        /// An in-memory file system, which starts empty for each attempt.
        Tmpfs = "tmpfs",
    }
}

/// A source or an option's value that is safe to pass to a mount program: it cannot start another
/// argument or option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeText(String);

impl VolumeText {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Scalar for VolumeText {
    const EXPECTED: &'static str = "a string";
    const READ_MODE: ReadMode = ReadMode::Structured;

    fn parse(text: &str) -> Result<VolumeText, Issue> {
        let is_forbidden = |c: char| c.is_control() || matches!(c, ',' | '"' | '\'' | '\\');
        if text.is_empty() || text.len() > VOLUME_TEXT_BYTES_MAX {
            let message = format!("{} bytes, 1 to {VOLUME_TEXT_BYTES_MAX} are allowed", text.len());
            return Err(Issue::new(
                ErrorCode::OutOfRange,
                message,
                "write a value within this length",
            ));
        }
        if text.starts_with('-') || text.contains(is_forbidden) {
            let message = "the value begins with a dash, or contains a special character such as a \
                 comma, quote or backslash";
            return Err(Issue::new(ErrorCode::UnknownValue, message, "remove those characters"));
        }
        Ok(VolumeText(text.into()))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.0.clone())
    }
}

// `check check_volume` makes the macro validate each parsed volume with that function.
record! {
    /// A volume of a workspace.
    pub struct Volume check check_volume {
        /// Type of the volume.
        kind: VolumeKind,
        /// Location of the storage, in the format of its kind. In-memory volumes have none.
        source: Option<VolumeText> = None,
        /// Mount options.
        options: BTreeMap<Ident, VolumeText> = BTreeMap::new(),
        /// The secret of the workspace that holds its credentials.
        secret: Option<Name> = None,
        /// Whether jobs may only read it.
        read_only: bool = false,
        /// Whether world-readable files are cached once for all accounts of a node.
        public: bool = false,
    }
}

impl Volume {
    /// Parses and validates a volume definition in YAML or JSON.
    ///
    /// # Errors
    /// Returns all problems of an invalid definition.
    pub fn read(text: &str) -> Result<Volume, Problems> {
        let (volume, problems) = Volume::parse(text);
        volume.filter(|_| problems.list().is_empty()).ok_or(problems)
    }

    /// Like [`Volume::read`], for a definition that is about to be stored. Rewrites integer
    /// options such as `port: 2049.0` as plain digits, which mount programs require.
    ///
    /// # Errors
    /// Returns all problems of an invalid definition.
    pub fn read_new(text: &str) -> Result<Volume, Problems> {
        let mut volume = Volume::read(text)?;
        for (name, VolumeText(value)) in &mut volume.options {
            if volume.kind != VolumeKind::Custom
                && matches!(name.as_str(), "nconnect" | "port")
                && let Ok(number) = parse_integer(value, 1, u16::MAX.into())
            {
                *value = number.to_string();
            }
        }
        Ok(volume)
    }

    /// Parses a stored definition, and ignores validation problems. The definition was validated
    /// when the volume was created, possibly under older rules. A change of the rules must not
    /// change the state that coordinators derive from the definition.
    #[must_use]
    pub fn read_stored(text: &str) -> Option<Volume> {
        let (volume, _problems) = Volume::parse(text);
        volume
    }

    fn parse(text: &str) -> (Option<Volume>, Problems) {
        let mut problems = Problems::default();
        let yaml_root = parse_yaml(text, &Origin::File, &mut problems);
        let mut walk = Walk::new(problems);
        let volume =
            yaml_root.and_then(|yaml_root| <Volume as SpecValue>::read(&yaml_root, &mut walk));
        (volume, walk.problems)
    }

    /// The canonical form, in JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        self.write_record(JsonDetail::NonDefaultFields).to_string()
    }

    /// The name of the file server's node and the directory that it serves, or `None` unless the
    /// kind is `node`.
    #[must_use]
    pub fn server(&self) -> Option<(&str, &str)> {
        let source = self.source.as_ref().filter(|_| self.kind == VolumeKind::Node)?;
        source.as_str().split_once(':')
    }

    /// Whether versions before feature level 6 can parse and mount this volume correctly.
    #[must_use]
    pub fn is_supported_before_level_6(&self) -> bool {
        let source = self.source.as_ref().map_or("", VolumeText::as_str);
        let has_port = self.options.keys().any(|name| name.as_str() == "port");
        match self.kind {
            VolumeKind::Nfs => !has_port,
            // These versions reject an underscore in the SSH user name.
            VolumeKind::Ssh => !source.split('@').next().unwrap_or_default().contains('_'),
            kind => kind.is_supported_at_all_levels(),
        }
    }

    /// Whether this is a bucket with the option `cache_time`, `client` or `part_size`. Versions
    /// before feature level 12 reject these options.
    #[must_use]
    pub fn has_tuning_options(&self) -> bool {
        self.options.keys().any(|name| bucket::is_tuning_option(self.kind.as_str(), name.as_str()))
    }

    /// The options as they are passed to the mount program: `size` is converted to bytes.
    pub fn mount_program_options(&self) -> impl Iterator<Item = (&str, String)> {
        self.options.iter().map(|(name, value)| {
            let name = name.as_str();
            let value = value.as_str();
            // The kernel does not accept units such as GiB. The replicated state's hash depends on
            // the result, so keep the strict parser of `Bytes`: the job-file parser accepts more
            // notations, and would change that hash.
            let size_in_bytes = value.parse::<Bytes>().ok().filter(|_| name == "size");
            (
                name,
                size_in_bytes.map_or_else(|| value.to_string(), |Bytes(count)| count.to_string()),
            )
        })
    }
}

/// The option of a custom volume that names its mount program, one of `volume_programs` in
/// `agent.toml`.
pub const PROGRAM_OPTION: &str = "program";

fn check_volume(volume: &Volume, map: &MapView<'_>, walk: &mut Walk) {
    let kind = volume.kind;
    let rules = volume.kind.rules();
    let source = volume.source.as_ref().map_or("", VolumeText::as_str);
    if !(rules.source_format.matches)(source) {
        let issue = Issue::new(
            ErrorCode::BadPath,
            format!("this is not a valid source for {kind}"),
            format!("write {}", rules.source_format.description),
        );
        walk.within("source", |walk| walk.report(map.location, source.into(), issue));
    }
    for (name, value) in &volume.options {
        if let Err(issue) = kind.check_option(name.as_str(), value.as_str()) {
            let field = format!("options.{}", name.as_str());
            walk.within(&field, |walk| walk.report(map.location, value.0.clone(), issue));
        }
    }
    if kind == VolumeKind::Custom
        && !volume.options.keys().any(|name| name.as_str() == PROGRAM_OPTION)
    {
        let fix = "name one of volume_programs in agent.toml: program=NAME";
        let issue = Issue::new(ErrorCode::FieldMissing, "custom needs a program", fix);
        walk.within("options", |walk| walk.report(map.location, String::new(), issue));
    }
    if volume.public && !volume.read_only {
        let message = "a public volume must be read-only: writes would make cached copies stale";
        let issue = Issue::new(ErrorCode::Conflict, message, "set read_only too, or leave it out");
        walk.within("public", |walk| walk.report(map.location, "true".into(), issue));
    }
    let has_user_option = volume.options.keys().any(|name| name.as_str() == "user");
    let issue = match (&volume.secret, &rules.secret_requirement) {
        (Some(_), _) if kind == VolumeKind::Cephfs && !has_user_option => {
            let fix = "name the user: user=NAME";
            Issue::new(ErrorCode::FieldMissing, "the user for the secret's key is missing", fix)
        }
        (Some(_), SecretRequirement::Forbidden) => {
            let message = format!("{kind} takes no credentials");
            Issue::new(ErrorCode::Conflict, message, "leave secret out")
        }
        (None, SecretRequirement::Required(secret_description)) => {
            let fix = format!(
                "name a secret that holds {secret_description}: yard secret set NAME --workspace \
                 WORKSPACE < FILE"
            );
            Issue::new(ErrorCode::FieldMissing, format!("{kind} needs a secret"), fix)
        }
        (Some(_), SecretRequirement::Optional | SecretRequirement::Required(_))
        | (None, SecretRequirement::Forbidden | SecretRequirement::Optional) => return,
    };
    walk.within("secret", |walk| walk.report(map.location, String::new(), issue));
}

impl VolumeKind {
    fn check_option(self, name: &str, value: &str) -> Result<(), Issue> {
        let valid_options = self.rules().option_formats;
        if self == VolumeKind::Custom {
            // A custom volume may have any other options: its mount program defines them, and
            // receives each as an environment variable.
            return match name {
                PROGRAM_OPTION => Name::parse(value).map(drop),
                _ => format::CUSTOM_PROGRAM_ARGUMENT.check(name, value),
            };
        }
        let Some((_, format)) = valid_options.iter().find(|(option_name, _)| *option_name == name)
        else {
            let fix = if valid_options.is_empty() {
                format!("leave options out: {self} has none")
            } else {
                let names: Vec<&str> = valid_options.iter().map(|(name, _)| *name).collect();
                format!("valid options are {}", names.join(", "))
            };
            let message = format!("{self} has no such option");
            return Err(Issue::new(ErrorCode::UnknownField, message, fix));
        };
        format.check(name, value)
    }
}

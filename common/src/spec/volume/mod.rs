//! Volumes of a workspace: an operator describes one once, and jobs name it in `mounts`.
//!
//! Whoever mounts is root, and hands source and options to programs. So each kind has a closed list
//! of options with a form for each, and no text holds what would begin another option or word.
//!
//! [`kinds`] says what is to be known of each kind, `form` what sources and options look like.

pub mod bucket;
mod form;
pub mod kinds;
#[cfg(test)]
mod tests;

use super::declare::{record, words};
use super::feature::Features;
use super::json::Json;
use super::problem::{Issue, Problems};
use super::text::{Ident, Name};
use super::tree::{Node, Origin, parse_yaml};
use super::walk::{Detail, MapView, Part, Reading, Scalar, Walk};
use crate::limits::VOLUME_TEXT_BYTES_MAX;
use crate::{Bytes, ErrorCode};
use kinds::Secret;
use std::collections::BTreeMap;

words! {
    /// What is mounted.
    pub enum VolumeKind("a volume kind") {
        /// A container of Azure Blob Storage.
        AzureBlob = "azure-blob",
        /// A share of Azure Files.
        AzureFiles = "azure-files",
        /// A BeeGFS file system.
        Beegfs = "beegfs",
        /// A directory of a Ceph file system.
        Cephfs = "cephfs",
        /// Whatever a program of the nodes mounts, which their operators allow.
        Custom = "custom",
        /// A bucket of Google Cloud Storage.
        Gcs = "gcs",
        /// A volume of Gluster servers.
        Glusterfs = "glusterfs",
        /// A directory that every node has.
        Local = "local",
        /// A Lustre file system.
        Lustre = "lustre",
        /// A share of an NFS server.
        Nfs = "nfs",
        /// A directory of one node, which serves it to the others: a file server of the cluster.
        Node = "node",
        /// A bucket of S3, or of a server that speaks like it.
        S3 = "s3",
        /// A share of a Windows or Samba server.
        Smb = "smb",
        /// A directory of a machine that takes SSH.
        Ssh = "ssh",
        /// Memory, new for each attempt.
        Tmpfs = "tmpfs",
    }
}

/// A text that stays one word, and one value, wherever it is handed to.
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
    const WHAT: &'static str = "a string";
    const READING: Reading = Reading::Form;

    fn parse(text: &str) -> Result<VolumeText, Issue> {
        let bad = |c: char| c.is_control() || matches!(c, ',' | '"' | '\'' | '\\');
        if text.is_empty() || text.len() > VOLUME_TEXT_BYTES_MAX {
            let message = format!("{} bytes, 1 to {VOLUME_TEXT_BYTES_MAX} are allowed", text.len());
            return Err(Issue::new(
                ErrorCode::OutOfRange,
                message,
                "write a value within this length",
            ));
        }
        if text.starts_with('-') || text.contains(bad) {
            let message = "the value begins with a dash, or contains a special character such as a \
                 comma, quote or backslash";
            return Err(Issue::new(ErrorCode::UnknownValue, message, "remove those characters"));
        }
        Ok(VolumeText(text.into()))
    }

    fn print(&self) -> Json {
        Json::Text(self.0.clone())
    }
}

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
    /// Reads a description in YAML or JSON.
    ///
    /// # Errors
    /// All problems.
    pub fn read(text: &str) -> Result<Volume, Problems> {
        let (found, problems) = Volume::parse(text);
        found.filter(|_| problems.list().is_empty()).ok_or(problems)
    }

    /// Reads one that was checked when it came in, by rules that may be others today. What members
    /// store of it must not change with them.
    #[must_use]
    pub fn read_stored(text: &str) -> Option<Volume> {
        Volume::parse(text).0
    }

    fn parse(text: &str) -> (Option<Volume>, Problems) {
        let mut problems = Problems::default();
        let node = parse_yaml(text, &Origin::File, &mut problems);
        let features = Features::all();
        let mut walk = Walk::new(&features, problems);
        let found = node.and_then(|node| <Volume as Part>::read(&node, &mut walk));
        (found, walk.problems)
    }

    /// The canonical form, in JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        self.write_record(Detail::Changed).to_string()
    }

    /// The node that serves it, and the directory there; none: it is of another kind.
    #[must_use]
    pub fn server(&self) -> Option<(&str, &str)> {
        let source = self.source.as_ref().filter(|_| self.kind == VolumeKind::Node)?;
        source.as_str().split_once(':')
    }

    /// Whether versions before feature level 6 read and mount it as it is meant.
    #[must_use]
    pub fn is_old(&self) -> bool {
        let source = self.source.as_ref().map_or("", VolumeText::as_str);
        let has_port = self.options.keys().any(|name| name.as_str() == "port");
        match self.kind {
            VolumeKind::Nfs => !has_port,
            VolumeKind::Ssh => !source.split('@').next().unwrap_or_default().contains('_'),
            kind => kind.is_old(),
        }
    }

    /// Whether it has an option that versions before feature level 12 reject.
    #[must_use]
    pub fn has_tuning_options(&self) -> bool {
        self.options.keys().any(|name| bucket::is_tuning_option(self.kind.as_str(), name.as_str()))
    }

    /// The options as those who mount it read them.
    pub fn plain_options(&self) -> impl Iterator<Item = (&str, String)> {
        self.options.iter().map(|(name, value)| {
            let name = name.as_str();
            let value = value.as_str();
            // The kernel knows no GiB. The state has a hash of the result, so this must not accept
            // further notations, as job files do.
            let bytes = value.parse::<Bytes>().ok().filter(|_| name == "size");
            (name, bytes.map_or_else(|| value.to_string(), |bytes| bytes.0.to_string()))
        })
    }
}

/// The option of a custom volume that names its program, as `agent.toml` does.
pub const PROGRAM: &str = "program";

fn check_volume(volume: &Volume, map: &MapView<'_>, walk: &mut Walk<'_>) {
    let kind = volume.kind;
    let rules = volume.kind.rules();
    let source = volume.source.as_ref().map_or("", VolumeText::as_str);
    if !(rules.source.fits)(source) {
        let issue = Issue::new(
            ErrorCode::BadPath,
            format!("this is not a valid source for {kind}"),
            format!("write {}", rules.source.shown),
        );
        walk.within("source", |walk| walk.report(map.at, source.into(), issue));
    }
    for (name, value) in &volume.options {
        if let Err(issue) = kind.check_option(name.as_str(), value.as_str()) {
            let field = format!("options.{}", name.as_str());
            walk.within(&field, |walk| walk.report(map.at, value.0.clone(), issue));
        }
    }
    if kind == VolumeKind::Custom && !volume.options.keys().any(|name| name.as_str() == PROGRAM) {
        let fix = "name one of volume_programs in agent.toml: program=NAME";
        let issue = Issue::new(ErrorCode::FieldMissing, "custom needs a program", fix);
        walk.within("options", |walk| walk.report(map.at, String::new(), issue));
    }
    if volume.public && !volume.read_only {
        let message = "a public volume must be read-only: writes would make cached copies stale";
        let issue = Issue::new(ErrorCode::Conflict, message, "set read_only too, or leave it out");
        walk.within("public", |walk| walk.report(map.at, "true".into(), issue));
    }
    let has_user = volume.options.keys().any(|name| name.as_str() == "user");
    let issue = match (&volume.secret, &rules.secret) {
        (Some(_), _) if kind == VolumeKind::Cephfs && !has_user => {
            let fix = "name the user: user=NAME";
            Issue::new(ErrorCode::FieldMissing, "the user for the secret's key is missing", fix)
        }
        (Some(_), Secret::No) => {
            let message = format!("{kind} takes no credentials");
            Issue::new(ErrorCode::Conflict, message, "leave secret out")
        }
        (None, Secret::Must(what)) => {
            let fix = format!("name a secret that holds {what}: yard secret set NAME < FILE");
            Issue::new(ErrorCode::FieldMissing, format!("{kind} needs a secret"), fix)
        }
        (Some(_), Secret::May | Secret::Must(_)) | (None, Secret::No | Secret::May) => return,
    };
    walk.within("secret", |walk| walk.report(map.at, String::new(), issue));
}

impl VolumeKind {
    fn check_option(self, name: &str, value: &str) -> Result<(), Issue> {
        let options = self.rules().options;
        if self == VolumeKind::Custom {
            // They are its program's matter, which gets each as a variable.
            return match name {
                PROGRAM => Name::parse(value).map(drop),
                _ => form::TEXT.check(name, value),
            };
        }
        let Some((_, form)) = options.iter().find(|(known, _)| *known == name) else {
            let fix = match options {
                [] => format!("leave options out: {self} has none"),
                known => {
                    let names: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
                    format!("valid options are {}", names.join(", "))
                }
            };
            let message = format!("{self} has no such option");
            return Err(Issue::new(ErrorCode::UnknownField, message, fix));
        };
        form.check(name, value)
    }
}

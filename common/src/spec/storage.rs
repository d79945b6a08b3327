//! The storage fields of a job: mounts, inputs, outputs and logs.
//!
//! The mappings are declared with `record!` (see `declare.rs`). After a struct's name, `check f`
//! names a function that validates the whole mapping. With `short "x"`, a scalar may replace the
//! mapping, as the value of its field `x`. With `reads "x"`, such a scalar is accepted, but never
//! written. A `Node` here is a node of the parsed file, and `at` is its location.

use super::declare::{keyword_enum, record};
use super::json::Json;
use super::json_schema::Schema;
use super::named_data::DataRef;
use super::policy::check_not_zero;
use super::problem::Issue;
use super::producer::{Producer, check_input};
use super::scalar::Count;
use super::text::{AbsPath, AnyPath, Ident, Name, RelPath};
use super::time::DurationMs;
use super::tree::{Node, Value};
use super::walk::{FieldOutline, JsonDetail, MapView, Scalar, SpecValue, Walk, expand_short_form};
use crate::{Bytes, ErrorCode};
use std::collections::BTreeMap;

record! {
    /// A volume that the job mounts: a named volume of the workspace, or an NFS export.
    pub struct Mount check check_mount {
        /// Name of a volume in the workspace. Set either `name` or `nfs`.
        name: Option<Name> = None,
        /// NFS export to mount, instead of a named volume.
        nfs: Option<NfsExport> = None,
        /// Mount point. A relative path is below `YARD_JOB_MOUNT_ROOT`.
        path: AnyPath,
        /// Subdirectory of the volume to mount, instead of its root.
        sub: Option<RelPath> = None,
        /// Whether the mount is read-only.
        read_only: bool = false,
        /// Mount options for `nfs`. `nosuid` and `nodev` always apply.
        options: NfsOptions = NfsOptions::NONE,
    }
}

impl Mount {
    /// Whether `path` is the mount point or is below it.
    #[must_use]
    pub fn covers(&self, path: &str) -> bool {
        is_at_or_below(&normalize_path(path), &normalize_path(self.path.as_str()))
    }
}

/// System directories. A job may not mount a volume at or below one of them, except at the paths
/// that [`is_data_path`] accepts.
const SYSTEM_DIRECTORIES: [&str; 14] = [
    "/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/root", "/run", "/sbin", "/sys",
    "/tmp", "/usr", "/var",
];

fn check_mount(mount: &Mount, map: &MapView<'_>, walk: &mut Walk) {
    let path_location = map.get("path").map_or(map.location, |node| &node.at);
    let issue = match (&mount.name, &mount.nfs) {
        (Some(_), Some(_)) => {
            let fix = "keep name or nfs";
            Some(Issue::new(ErrorCode::Conflict, "a mount can have only one source", fix))
        }
        (None, None) if !map.has("name") && !map.has("nfs") => {
            let fix = "add name: a volume of the workspace, or nfs: server:/export";
            Some(Issue::new(ErrorCode::FieldMissing, "the mount has no source", fix))
        }
        (Some(_), None) if mount.options != NfsOptions::NONE => {
            let message = "a named volume has its options in its own definition";
            Some(Issue::new(ErrorCode::Conflict, message, "leave options out"))
        }
        _ => None,
    };
    if let Some(issue) = issue {
        let no_value_excerpt = String::new();
        walk.report(map.location, no_value_excerpt, issue);
    }
    let path = normalize_path(mount.path.as_str());
    let hides_system_directory = path == "/"
        || SYSTEM_DIRECTORIES.iter().any(|dir| is_at_or_below(&path, dir) && !is_data_path(&path));
    if hides_system_directory {
        let message = "this would hide a system directory";
        let issue = Issue::new(ErrorCode::BadPath, message, "mount below /mnt, or /data");
        walk.within("path", |walk| walk.report(path_location, mount.path.to_string(), issue));
    }
}

/// Whether `path` is inside a system directory but in a conventional location for data.
fn is_data_path(path: &str) -> bool {
    ["/run/media/", "/tmp/", "/var/lib/", "/var/data/"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

/// Removes empty and `.` components from a path.
pub(crate) fn normalize_path(path: &str) -> String {
    let parts: Vec<&str> =
        path.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    let root = if path.starts_with('/') { "/" } else { "" };
    format!("{root}{}", parts.join("/"))
}

/// Whether `path` equals `directory` or is below it. Both must be normalized.
pub(crate) fn is_at_or_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Server and path of an NFS export: `10.0.0.4:/x`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NfsExport {
    /// A host name or an IP address. An IPv6 address is in brackets.
    pub server: String,
    /// The exported path.
    pub path: AbsPath,
}

impl Scalar for NfsExport {
    const EXPECTED: &'static str = "an NFS export such as 10.0.0.4:/data";

    fn parse(text: &str) -> Result<NfsExport, Issue> {
        const DNS_NAME_BYTES_MAX: usize = 253;
        let bad_export_issue = |message: &str| {
            Issue::new(ErrorCode::BadPath, message, "write server:/path, such as 10.0.0.4:/data")
        };
        let (server, path) =
            text.split_once(":/").ok_or_else(|| bad_export_issue("this is not an NFS export"))?;
        let ipv6_address = server.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let is_valid_server = match ipv6_address {
            Some(ipv6_address) => ipv6_address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => {
                let is_host_byte =
                    |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
                (1..=DNS_NAME_BYTES_MAX).contains(&server.len())
                    && server.bytes().all(is_host_byte)
                    && !server.starts_with(['-', '.'])
            }
        };
        if !is_valid_server {
            return Err(bad_export_issue("this is not a valid server name or address"));
        }
        Ok(NfsExport { server: server.into(), path: AbsPath::parse(&format!("/{path}"))? })
    }

    fn to_json(&self) -> Json {
        Json::Text(format!("{}:{}", self.server, self.path))
    }
}

keyword_enum! {
    /// A version of NFS.
    pub enum NfsVersion("an NFS version") {
        /// Version 3.
        V3 = "3",
        /// Version 4.0.
        V4 = "4.0",
        /// Version 4.1.
        V41 = "4.1",
        /// Version 4.2.
        V42 = "4.2",
    }
}

record! {
    /// The NFS mount options that a job may set. `nosuid` and `nodev` always apply.
    pub struct NfsOptions {
        /// NFS version. Defaults to the highest that both the client and the server support.
        version: Option<NfsVersion> = None,
        /// Number of connections to the NFS server; 1 by default.
        nconnect: Option<Count<1, 16>> = None,
    }
}

impl NfsOptions {
    /// The default, in which no option is set.
    pub const NONE: NfsOptions = NfsOptions { version: None, nconnect: None };
}

record! {
    /// A named input; its directory is in `YARD_INPUT_<ID>`.
    pub struct Input short "path" check check_input {
        /// Path of the input, or `JOB:OUTPUT`. A relative path is on one of the job's mounts, or in
        /// `code`.
        path: Option<AnyPath> = None,
        /// Named data of the workspace, instead of `path`: `NAME[@VERSION][/PATH]`. Defaults to the
        /// version that is the newest at submission.
        data: Option<DataRef> = None,
        /// Job that produces the input. `path` then starts with the name of its output.
        job: Option<Producer> = None,
        /// Whether each node copies the input to its local disk.
        cache: bool = false,
        /// Whether the job runs even if the input is missing.
        optional: bool = false,
    }
}

impl Input {
    /// The field `path`; empty for named data.
    #[must_use]
    pub fn path_text(&self) -> &str {
        self.path.as_ref().map_or("", AnyPath::as_str)
    }
}

/// A named output; its directory is in `YARD_OUTPUT_<ID>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The default: a directory that the cluster stores when the attempt ends.
    Default,
    /// A directory that is created for the job:
    /// `<under>/<workspace>/<experiment>/<job name>-<job id>/<output id>/<suffix>`. If the job has
    /// several tasks, the task's index comes before the output id.
    Under {
        /// The parent directory. A coordinator refuses the job if this path is relative.
        under: AnyPath,
        /// A relative path that is appended after the output id.
        suffix: Option<RelPath>,
    },
    /// Exactly this directory, which is created if needed.
    Path(AnyPath),
    /// A file or directory at this path, relative to the working directory. The cluster stores the
    /// output when the attempt ends.
    Workdir(AnyPath),
}

impl Output {
    /// Whether the cluster stores the output, so that it can be downloaded or be another job's
    /// input.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !matches!(self, Output::Under { .. } | Output::Path(_))
    }
}

record! {
    /// The mapping form of an [`Output`].
    pub struct OutputForm check check_output {
        /// Parent directory in which the job's own output directory is created.
        under: Option<AnyPath> = None,
        /// Subdirectory of the job's own output directory. Requires `under`.
        suffix: Option<RelPath> = None,
        /// An absolute path is the exact output directory, which is created if needed. A relative
        /// path is a file or directory below the working directory.
        path: Option<AnyPath> = None,
        /// How long the cluster stores the output. Defaults to the queue's setting, or else until
        /// `yard rm`.
        keep: Option<DurationMs> = None,
    }
}

fn check_output(form: &OutputForm, map: &MapView<'_>, walk: &mut Walk) {
    check_not_zero("keep", form.keep, map, walk);
    let is_absolute = form.path.as_ref().is_some_and(|path| path.as_str().starts_with('/'));
    if let Some(node) = map.get("keep")
        && form.keep.is_some()
        && (is_absolute || form.under.is_some())
    {
        let message = "the cluster never deletes an output with under or an absolute path";
        let issue = Issue::new(ErrorCode::Conflict, message, "remove keep");
        walk.within("keep", |walk| walk.reject(node, issue));
    }
}

/// An entry of [`Outputs`].
#[derive(Clone, PartialEq)]
struct OutputEntry {
    output: Output,
    keep: Option<DurationMs>,
}

impl SpecValue for OutputEntry {
    fn read(node: &Node, walk: &mut Walk) -> Option<OutputEntry> {
        if matches!(node.value, Value::Scalar(..)) && !node.is_null() {
            let output = Output::Under { under: AnyPath::read(node, walk)?, suffix: None };
            return Some(OutputEntry { output, keep: None });
        }
        let OutputForm { under, suffix, path, keep } = OutputForm::read(node, walk)?;
        let entry = |output| Some(OutputEntry { output, keep });
        let issue = match (under, suffix, path) {
            (None, None, None) => return entry(Output::Default),
            (None, None, Some(path)) if path.as_str().starts_with('/') => {
                return entry(Output::Path(path));
            }
            (None, None, Some(path)) => return entry(Output::Workdir(path)),
            (Some(under), suffix, None) => return entry(Output::Under { under, suffix }),
            (None, Some(_), None) => {
                let fix = "add under: the parent of the job's output directory";
                Issue::new(ErrorCode::FieldMissing, "suffix needs under", fix)
            }
            (_, _, Some(_)) => {
                let fix = "keep path, or under and suffix";
                Issue::new(ErrorCode::Conflict, "path cannot be combined with under or suffix", fix)
            }
        };
        walk.reject(node, issue);
        None
    }

    fn write(&self, detail: JsonDetail) -> Json {
        let to_json_mapping =
            |under: Option<&AnyPath>, suffix: &Option<RelPath>, path: Option<&AnyPath>| {
                let under = under.cloned();
                let path = path.cloned();
                OutputForm { under, suffix: suffix.clone(), path, keep: self.keep }
                    .write(JsonDetail::NonDefaultFields)
            };
        match &self.output {
            Output::Default => to_json_mapping(None, &None, None),
            Output::Under { under, suffix: None } => under.write(detail),
            Output::Under { under, suffix } => to_json_mapping(Some(under), suffix, None),
            Output::Path(path) | Output::Workdir(path) => to_json_mapping(None, &None, Some(path)),
        }
    }
}

/// The outputs of a job by id, and the field `keep` of those that have it. A job file may also just
/// list the ids, and each output is then [`Output::Default`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outputs(pub BTreeMap<Ident, Output>, pub(super) BTreeMap<Ident, DurationMs>);

impl Outputs {
    /// The field `keep` of an output.
    #[must_use]
    pub fn keep(&self, id: &Ident) -> Option<DurationMs> {
        self.1.get(id).copied()
    }
}

impl SpecValue for Outputs {
    fn read(node: &Node, walk: &mut Walk) -> Option<Outputs> {
        if node.is_null() || matches!(node.value, Value::Map(_)) {
            let entries: BTreeMap<Ident, OutputEntry> = BTreeMap::read(node, walk)?;
            let keep = entries.iter().filter_map(|(id, entry)| Some((id.clone(), entry.keep?)));
            let keep = keep.collect();
            let outputs = entries.into_iter().map(|(id, entry)| (id, entry.output));
            return Some(Outputs(outputs.collect(), keep));
        }
        let ids: Vec<Ident> = Vec::read(node, walk)?;
        Some(Outputs(ids.into_iter().map(|id| (id, Output::Default)).collect(), BTreeMap::new()))
    }

    fn write(&self, detail: JsonDetail) -> Json {
        let entry = |(id, output): (&Ident, &Output)| {
            (id.clone(), OutputEntry { output: output.clone(), keep: self.keep(id) })
        };
        self.0.iter().map(entry).collect::<BTreeMap<_, _>>().write(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        BTreeMap::<Ident, OutputForm>::field_outlines()
    }

    fn type_name() -> String {
        "list of names, or mapping".into()
    }

    fn schema() -> Schema {
        Schema::map(OutputForm::schema().or_scalar()).or_scalar().or_list()
    }
}

record! {
    /// The `logs` field: where the ranks' logs are kept, how much of them, and for how long.
    pub struct Logs reads "dir" {
        /// Directory on the nodes that receives a complete copy of the logs.
        dir: Option<AbsPath> = None,
        /// Maximum log size per rank. The middle of a longer log is dropped.
        max_per_rank: Bytes = Logs::DEFAULT.max_per_rank,
        /// How long the logs and undeclared files of a finished attempt are kept.
        keep: DurationMs = Logs::DEFAULT.keep,
        /// Has no effect: the values of a job's secrets are always masked in its logs.
        mask_secrets: bool = false,
    }
}

/// The output with the files that an attempt has written to a volume, but that were not uploaded.
#[doc(hidden)]
pub const UNSAVED_OUTPUT: &str = "unsaved";

impl Logs {
    /// The defaults: 1 GiB per rank, kept for 14 days.
    pub const DEFAULT: Logs = Logs {
        dir: None,
        max_per_rank: Bytes(1 << 30),
        keep: DurationMs::days(14),
        mask_secrets: false,
    };
}

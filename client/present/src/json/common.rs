//! JSON types that many objects contain, and the wrappers that add an API version and a kind to
//! objects and lists. `Finding` is a problem that a command such as `yard doctor` reports, not a
//! node's finding about a task.

use crate::output::API_VERSION;
use crate::text;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// Amounts of CPU, memory and disk.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Amounts {
    /// Thousandths of a CPU.
    pub cpu_milli: u64,
    /// Main memory.
    pub memory_bytes: u64,
    /// Local disk space.
    pub disk_bytes: u64,
}

impl From<&v1::ResourceAmounts> for Amounts {
    fn from(amounts: &v1::ResourceAmounts) -> Self {
        Self {
            cpu_milli: amounts.cpu_milli,
            memory_bytes: amounts.memory_bytes,
            disk_bytes: amounts.disk_bytes,
        }
    }
}

/// Why an attempt, a task or a job finished.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Cause {
    /// `kind` and `number` as one string, such as `Exited(3)`.
    pub text: String,
    /// Such as `Exited`, `Signaled` or `OutOfMemory`.
    pub kind: String,
    /// The exit code, signal or error number, if the kind has one.
    pub number: i64,
    /// Who is responsible, such as `User` or `Infra`. It selects the retry budget.
    pub fault: String,
}

impl From<&v1::ExitCause> for Cause {
    fn from(cause: &v1::ExitCause) -> Self {
        Self {
            text: text::cause_code(cause),
            kind: text::exit_kind(cause.kind),
            number: cause.number,
            fault: text::fault(cause.fault),
        }
    }
}

/// A point in time, on both clocks.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Stamp {
    /// Milliseconds on the cluster's monotonic clock.
    pub cluster_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl From<&v1::Stamp> for Stamp {
    fn from(stamp: &v1::Stamp) -> Self {
        Self { cluster_ms: stamp.cluster_ms, wall_ms: stamp.wall_ms }
    }
}

/// A problem with its fix.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Finding {
    /// What is wrong.
    pub problem: String,
    /// What to do about it; may be empty.
    pub fix: String,
}

impl From<&view::doctor::Finding> for Finding {
    fn from(finding: &view::doctor::Finding) -> Self {
        Self { problem: finding.problem.clone(), fix: finding.fix.clone() }
    }
}

/// A single object, with the version of its format and its kind.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "{T}Object")]
pub struct Object<T> {
    /// The object's own keys.
    #[serde(flatten)]
    pub object: T,
    /// Always `yard/v1`.
    pub api_version: &'static str,
    /// The kind of object, such as `Job`.
    pub kind: String,
}

impl<T> Object<T> {
    /// Adds the API version and `kind` to an object.
    pub fn new(kind: &str, object: T) -> Self {
        Self { object, api_version: API_VERSION, kind: kind.into() }
    }
}

/// A list of objects of one kind.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "{T}List")]
pub struct List<T> {
    /// Always `yard/v1`.
    pub api_version: &'static str,
    /// The kind of list, such as `JobList`.
    pub kind: String,
    /// The objects.
    pub items: Vec<T>,
}

impl<T> List<T> {
    /// Wraps `items` in a list. `kind` is the kind of one item: `Job` gives `JobList`.
    pub fn new(kind: &str, items: Vec<T>) -> Self {
        Self { api_version: API_VERSION, kind: format!("{kind}List"), items }
    }
}

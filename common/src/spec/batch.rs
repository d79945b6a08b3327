//! The `batch` field: batch scoring by long-lived workers.

use super::declare::record;
use super::job::JobFields;
use super::json::Json;
use super::placeholder::INPUT_PREFIX;
use super::policy::check_not_zero;
use super::problem::Issue;
use super::scalar::Count;
use super::storage::Output;
use super::text::{AbsPath, Word};
use super::time::DurationMs;
use super::tree::Node;
use super::walk::{JsonDetail, MapView, SpecValue, Walk};
use crate::ErrorCode;
use crate::id::JobId;
use crate::limits::{BATCH_SIZE_MAX, BATCH_WORKERS_MAX, SPEC_ENTRIES_MAX};

/// The variable with the directory of the job's uploaded code.
const CODE_VARIABLE: &str = "YARD_CODE_DIR";

// In `record!`, `check check_batch` names the function that validates the parsed struct.
record! {
    /// The items of a batch scoring job, its workers, and the directory for its results.
    pub struct Batch check check_batch {
        /// Directory, glob pattern, or manifest file (text, JSON Lines, JSON, CSV or TSV). A
        /// relative path starts at the working directory, and `$YARD_INPUT_<ID>/...` at that input.
        items: Word,
        /// Directory for `results.jsonl` and `failed.jsonl`, which all workers must share. A
        /// relative path starts at the submission directory. The default is no directory: the
        /// cluster stores the files as the job's output `results`.
        output: AbsPath = AbsPath::constant(Batch::MANAGED_OUTPUT),
        /// Number of workers. Each is a task with the job's `resources`.
        workers: Count<1, BATCH_WORKERS_MAX> = Count::SMALLEST,
        /// Items per batch.
        size: Count<1, BATCH_SIZE_MAX> = Count::constant(100),
        /// Number of retries for an item that fails in a batch of its own, before it is listed as
        /// failed.
        retries: Count<0, 10> = Count::constant(2),
        /// Time limit for the command's reply to one batch, including the command's startup.
        timeout: DurationMs = DurationMs::minutes(30),
        /// Earlier jobs whose results are kept instead of scoring their items again, newest first.
        /// `yard retry` sets this.
        from: Vec<JobId> = Vec::new(),
        /// Number of items that may fail. If more do, the job fails, and keeps its results.
        max_failed_items: Count<0, { u32::MAX }> = Count::SMALLEST,
        /// Whether the items that failed in the jobs of `from` are scored again. `yard retry
        /// --failed` sets this.
        rescore_failed: bool = false,
    }
}

impl Batch {
    /// The placeholder path in `batch.output` if the job names no directory. It means that the
    /// cluster stores the results. No such directory exists.
    pub const MANAGED_OUTPUT: &str = "/run/yard-results";
    /// The name under which the results appear among the job's outputs, if the cluster stores them.
    pub const RESULTS_OUTPUT: &str = "results";

    /// Whether the cluster stores the results, because the job names no directory for them.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.output.as_str() == Batch::MANAGED_OUTPUT
    }

    /// Whether `items` may be a manifest: it is not written as a pattern or as a directory.
    #[must_use]
    pub fn may_have_manifest(&self) -> bool {
        let items = self.items.as_str();
        !items.contains(['*', '?', '[']) && !items.ends_with('/')
    }

    /// If `items` begins with the variable of an input or of the code, returns the variable's name
    /// and the rest of the path.
    #[must_use]
    pub fn split_items_variable(&self) -> Option<(&str, &str)> {
        let text = self.items.as_str();
        let (reference, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
        let name = reference.strip_prefix('$')?;
        let name = name.strip_prefix('{').and_then(|name| name.strip_suffix('}')).unwrap_or(name);
        (name == CODE_VARIABLE || name.starts_with(INPUT_PREFIX)).then_some((name, rest))
    }
}

/// Declares the output `results` if the cluster stores the job's results.
pub(super) fn declare_results_output(job: &mut JobFields) {
    if job.has_managed_batch() {
        let name = Batch::RESULTS_OUTPUT.parse().expect("the name is a valid id");
        job.outputs.0.insert(name, Output::Default);
    }
}

/// Returns an issue if the cluster cannot add the output `results`, because the job declares a
/// different output with that name, or already has the maximum number of outputs.
pub(super) fn results_output_issue(job: &JobFields) -> Option<Issue> {
    let outputs = &job.outputs.0;
    let output_with_same_name =
        outputs.iter().find(|(name, _)| name.as_str().eq_ignore_ascii_case(Batch::RESULTS_OUTPUT));
    let (is_conflict, fix) = match output_with_same_name {
        Some((name, output)) => (
            name.as_str() != Batch::RESULTS_OUTPUT || *output != Output::Default,
            "rename this output, or set batch.output",
        ),
        None => (outputs.len() >= SPEC_ENTRIES_MAX, "remove an output, or set batch.output"),
    };
    let message = "without batch.output, the cluster adds the output results to the job";
    (is_conflict && job.has_managed_batch()).then(|| Issue::new(ErrorCode::Conflict, message, fix))
}

/// Returns an issue if `batch.items` begins with a variable that the job does not set.
pub(super) fn items_variable_issue(job: &JobFields) -> Option<Issue> {
    let (name, _) = job.batch.as_ref()?.split_items_variable()?;
    let (is_set, fix) = match name.strip_prefix(INPUT_PREFIX) {
        Some(id) => (
            job.inputs.keys().any(|input| input.upper() == id),
            "add that input to inputs, and write its id in upper case here",
        ),
        None => (job.code.is_some(), "add code: ."),
    };
    let message = format!("batch.items begins with ${name}, which this job does not set");
    (!is_set).then(|| Issue::new(ErrorCode::BadPlaceholder, message, fix))
}

fn check_batch(batch: &Batch, map: &MapView<'_>, walk: &mut Walk) {
    check_not_zero("timeout", Some(batch.timeout), map, walk);
}

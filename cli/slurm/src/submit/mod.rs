//! Submits a job for `sbatch`, `salloc` or `srun`.
//!
//! - `placement` finds the nodes that the job may use.
//! - `layout` divides the job among those nodes.
//! - `dependency` translates `--dependency`.
//! - `spec` writes the job file, `native_fields` adds the fields of `#YARD` lines, and `request`
//!   sends it.
//! - `task_dependency` replaces a dependency on an array task.
//! - `allocation` manages a job that has no script and only holds resources while its client runs.

pub(crate) mod allocation;
mod dependency;
mod layout;
mod native_fields;
mod placement;
mod request;
mod spec;
mod task_dependency;

pub(crate) use layout::too_few_tasks_warning;
pub(crate) use native_fields::NativeFields;
pub(crate) use placement::feature_name;
pub(crate) use spec::Script;

use crate::description::{Description, queue_or_workspace};
use crate::failure::Failure;
use crate::job::task;
use crate::options::{Options, Resources};
use crate::program::Program;
use crate::session::{Inventory, Session};
use crate::syntax::memory::{MIB_BYTES, format_mib};
use layout::{LayoutError, NodeSize};
use yard_proto::v1;

/// Slurm's reason for a job that fits no node.
const UNAVAILABLE: &str = "Requested node configuration is not available";

/// A job to submit.
#[derive(Debug)]
pub(crate) struct Submission<'a> {
    pub(crate) options: &'a Options,
    /// The name if `--job-name` is not given.
    pub(crate) default_name: &'a str,
    /// `None` for a job that only holds resources.
    pub(crate) script: Option<Script>,
}

/// A job that the cluster has accepted.
#[derive(Debug)]
pub(crate) struct SubmittedJob {
    /// 0 with `--test-only`.
    pub(crate) id: u64,
    pub(crate) description: Description,
}

/// A request that Slurm's controller would reject. This client finds the problem itself, before it
/// sends the job to a coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rejection {
    /// The message that Slurm prints before the reason, if any.
    detail: Option<String>,
    /// Slurm's text for the error.
    reason: &'static str,
    hint: String,
}

impl Rejection {
    fn new(reason: &'static str, hint: impl Into<String>) -> Rejection {
        Rejection { detail: None, reason, hint: hint.into() }
    }

    fn with_detail(self, detail: impl Into<String>) -> Rejection {
        Rejection { detail: Some(detail.into()), ..self }
    }

    fn into_failure(self, program: Program) -> Failure {
        let failure = submission_failure(program, self.reason).hint(self.hint);
        match self.detail {
            Some(detail) => Failure::error(detail).followed_by(failure),
            None => failure,
        }
    }
}

pub(crate) async fn submit(
    session: &Session,
    submission: Submission<'_>,
) -> Result<SubmittedJob, Failure> {
    let Submission { options, default_name, script } = submission;
    let options = &task_dependency::widen(session, options).await?;
    let program = session.program;
    let reject = |rejection: Rejection| rejection.into_failure(program);
    let mut resources = Resources::parse(options)?;
    let name = options.text("job-name").unwrap_or(default_name);
    let dependencies =
        dependency::parse(options.text("dependency").unwrap_or_default()).map_err(reject)?;
    let inventory = session.inventory().await?;
    if inventory.pools.iter().any(|pool| pool.managed.is_some()) {
        drop_unknown_exclusions(program, &inventory, &mut resources);
    }
    let queue = find_queue(program, &inventory, options.text("partition")).map_err(reject)?;
    let placement =
        placement::find_allowed_nodes(&inventory, queue, &resources, options.text("constraint"))
            .map_err(reject)?;
    let layout = layout::plan(&resources, &placement);
    let layout = layout.map_err(|error| reject(layout_rejection(error, &placement.sizes)))?;
    layout.warnings.iter().for_each(|warning| program.report(warning));
    let resolved_job =
        spec::ResolvedJob { name, queue: &queue.name, resources, placement, layout, dependencies };
    let (mut job_file, description) = spec::build(session, options, &resolved_job, script)?;
    job_file["env"][task::SUPPORT_VARIABLE] = "1".into();
    let request = v1::SubmitRequest {
        workspace: queue_or_workspace(options.text("account").unwrap_or_default()),
        format: v1::SpecFormat::Json.into(),
        submit_dir: description.directory.clone(),
        dry_run: options.has("test-only"),
        ..v1::SubmitRequest::default()
    };
    let response = request::send(session, request, job_file).await?;
    for warning in &response.warnings {
        program.warn(&yard_common::Diagnostic::from(warning).to_string());
    }
    yard_sdk::submit::report_prices(|notice| program.report(&notice.to_string()), &response);
    Ok(SubmittedJob { id: response.job_id, description })
}

/// Removes the excluded nodes that do not exist, and prints a warning. Such a name is not an error,
/// because a managed pool may have deleted the node.
fn drop_unknown_exclusions(program: Program, inventory: &Inventory, resources: &mut Resources) {
    let exists = |name: &String| inventory.nodes.iter().any(|node| node.name == *name);
    if let Some(name) = resources.excluded_nodes.iter().find(|name| !exists(name)) {
        program.warn(&format!("--exclude ignores nodes that do not exist, such as {name}"));
    }
    resources.excluded_nodes.retain(exists);
}

/// The failure for any unsuccessful submission, in the wording of Slurm's `program`.
fn submission_failure(program: Program, reason: &str) -> Failure {
    let summary = match program {
        Program::Salloc => "Job submit/allocate failed",
        Program::Srun => "Unable to allocate resources",
        _ => "Batch job submission failed",
    };
    Failure::error(format!("{summary}: {reason}"))
}

/// The failure for a job that the coordinator has not accepted.
fn failure_from_coordinator_error(
    program: Program,
    workspace: &str,
    error: yard_sdk::Error,
) -> Failure {
    if let Some(problem) = error.problems.iter().find(|problem| problem.field == "workspace") {
        let reason = "Invalid account or account/partition combination specified";
        let name = if workspace.is_empty() {
            "a workspace"
        } else {
            &format!("the workspace {workspace}")
        };
        let hint = format!("--account names {name}: {}", problem.message);
        return submission_failure(program, reason).hint(hint).hint(&problem.fix);
    }
    // Report each problem without its line number: the user has never seen the generated job file.
    let problems =
        error.problems.iter().map(|problem| format!("{}: {}", problem.field, problem.message));
    let reason = problems.reduce(|all, next| format!("{all}; {next}")).unwrap_or(error.message);
    submission_failure(program, &reason).hint(error.fix)
}

fn find_queue<'a>(
    program: Program,
    inventory: &'a Inventory,
    partitions: Option<&str>,
) -> Result<&'a v1::Queue, Rejection> {
    let names: Vec<&str> = crate::syntax::list(partitions.unwrap_or_default()).collect();
    if let [first, _, ..] = names[..] {
        program.warn(&format!("a job waits in one partition, so only {first} is used"));
    }
    let name = names.first().map(|name| queue_or_workspace(name));
    let is_requested = |queue: &&v1::Queue| name.as_ref().is_none_or(|name| queue.name == *name);
    inventory.queues.iter().find(is_requested).ok_or_else(|| {
        let queues =
            Vec::from_iter(inventory.queues.iter().map(|queue| queue.name.as_str())).join(", ");
        let missing = name.as_ref().map(|name| format!("there is no queue {name}; "));
        Rejection::new(
            "Invalid partition name specified",
            format!("{}a partition is one of the queues: {queues}", missing.unwrap_or_default()),
        )
        .with_detail(format!("invalid partition specified: {}", partitions.unwrap_or_default()))
    })
}

fn layout_rejection(error: LayoutError, sizes: &[NodeSize]) -> Rejection {
    let per_node = match error {
        LayoutError::TooLarge(per_node) => per_node,
        LayoutError::TooManyTasks => {
            return Rejection::new(
                UNAVAILABLE,
                "the nodes cannot hold the tasks; compare -N, -n and --ntasks-per-node",
            );
        }
        LayoutError::UnknownTaskCount => {
            let hint = "--gpus-per-task needs --nodes, --ntasks, --ntasks-per-node or --gpus";
            return Rejection::new("Invalid generic resource (gres) specification", hint);
        }
        LayoutError::NodeListTooShort => {
            return Rejection::new(
                UNAVAILABLE,
                "--nodelist must name at least as many nodes as --nodes requests",
            );
        }
    };
    let largest = |amount: fn(&NodeSize) -> u64| sizes.iter().map(amount).max().unwrap_or(0);
    let cpus_max = largest(|size| size.cpus.into());
    let memory_mib_max = largest(|size| size.memory_bytes / MIB_BYTES);
    let memory =
        per_node.memory_mib.map(|size_mib| format!(", {} of memory", format_mib(size_mib)));
    let hint = format!(
        "the job needs {} CPUs{} and {} GPUs per node; the partition's nodes have at most \
         {cpus_max} CPUs, {memory_mib_max}M and {} GPUs of an acceptable model",
        per_node.cpus,
        memory.unwrap_or_default(),
        per_node.gpus,
        largest(|size| size.gpus.into()),
    );
    let rejection = Rejection::new(UNAVAILABLE, hint);
    if u64::from(per_node.cpus) > cpus_max {
        rejection.with_detail("CPU count per node can not be satisfied")
    } else if per_node.memory_mib > Some(memory_mib_max) {
        rejection.with_detail("Memory specification can not be satisfied")
    } else {
        rejection
    }
}

//! Clones: editable copies of jobs, with notes on the parts that a clone keeps, and warnings about
//! those that it cannot keep.
//!
//! The text of a clone never contains a confidential value. When the clone is submitted, the module
//! `submit` takes those values and the uploaded code from the original job, whose id is in
//! `Submission::clone`.

use crate::actions::Outcome;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::job_file;
use crate::outcomes;
use crate::python::FunctionJob;
use crate::submit::{self, JobFile, Submission};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_common::id::TaskRange;
use yard_common::spec::JobSpec;
use yard_common::spec::confidential::HIDDEN;
use yard_common::spec::tree::Node;
use yard_present::{text, view};
use yard_proto::v1::{self, Role};
use yard_sdk::retry::{self, CloneScope, CloneSelection, ClonedJob, StartChoice};

/// The most tasks, parameters or jobs that a note lists.
const LISTED_ITEMS_MAX: usize = 12;

/// The tasks to clone; by default, all.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CloneQuery {
    /// Clones only this task or trial.
    pub(crate) task: Option<u32>,
    /// Without `task`, clones only the unfinished tasks, trials or batch items.
    pub(crate) failed: bool,
}

/// A copy of a job that has not been submitted.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JobClone {
    /// The job file, as YAML. Submit it with `clone` set to the id of the original job.
    spec: String,
    /// The parts of the original that the clone keeps.
    notes: Vec<String>,
    /// The parts that the clone cannot keep.
    warnings: Vec<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CloneSubmission {
    /// Clones only this task or trial.
    task: Option<u32>,
    /// Without `task`, clones only the unfinished tasks, trials or batch items.
    failed: bool,
    /// The fields to change. Mappings are merged, and other values are replaced.
    changes: Option<JobFile>,
    /// Only validates the clone.
    dry_run: bool,
    /// Any unique text. Repeating a request with the same `request_id` returns the same job.
    request_id: Option<String>,
}

/// A clone for the editor.
pub(crate) struct EditableClone {
    pub(crate) original: v1::Job,
    pub(crate) job_file: Node,
    /// Whether the original is an array with unfinished tasks, trials or batch items.
    pub(crate) has_unfinished_work: bool,
    /// Whether the job runs a function of the Python SDK.
    pub(crate) is_function: bool,
    /// The first note says which part of the original runs again.
    pub(crate) notes: Vec<String>,
    /// Where the clone can start; the first is the default.
    pub(crate) start_choices: Vec<StartChoice>,
}

/// Clones a job, and adds a warning for each part that cannot be kept.
pub(crate) async fn load(
    user: &AuthenticatedUser,
    job_id: u64,
    query: CloneQuery,
) -> Result<EditableClone> {
    let selection = match query.task {
        Some(task) => CloneSelection::Task(task),
        None if query.failed => CloneSelection::Failed,
        None => CloneSelection::All,
    };
    let cloned = retry::clone_job(user, job_id, selection).await?;
    let original = cloned.original.job.clone().unwrap_or_default();
    let spec =
        JobSpec::from_json(&cloned.spec_json).map_err(|problems| WebError::from(&problems))?;
    let mut job_file = job_file::from_canonical(&cloned.spec_json)?;
    let hidden_values = spec.confidential_env_names().map(|name| (name, job_file::text(HIDDEN)));
    if let Some(variables) = job_file::get_mut(&mut job_file, &["env"]) {
        job_file::merge(variables, job_file::mapping(hidden_values));
    }
    // The canonical form omits the workspace `default`, which may not be this user's default.
    let workspace = job_file::text(&original.workspace);
    job_file::merge(&mut job_file, job_file::mapping([("workspace", workspace)]));
    let comparison =
        Comparison { cloned: &cloned, original_job: &original, spec: &spec, user: &user.user };
    user.add_warnings(comparison.warnings());
    if !user.has_role(Role::User, &original.workspace) {
        let workspace = &original.workspace;
        user.add_warnings([format!("you may not submit to workspace {workspace}; choose another")]);
    }
    warn_of_expired_inputs(user, &spec).await;
    let notes = comparison.notes(selection);
    let has_unfinished_work = outcomes::describe_unfinished(&cloned.original).is_some();
    let is_function = FunctionJob::of(&cloned.spec_json).is_some();
    let start_choices = retry::start_choices(user, &cloned.original, query.task).await;
    Ok(EditableClone { original, job_file, has_unfinished_work, is_function, notes, start_choices })
}

pub(crate) async fn get(
    user: AuthenticatedUser,
    job_id: u64,
    query: CloneQuery,
) -> Result<JobClone> {
    let EditableClone { mut job_file, mut notes, start_choices, .. } =
        load(&user, job_id, query).await?;
    let has_source = job_file::get_mut(&mut job_file, &["checkpoint", "from"]).is_some();
    let start = start_choices.iter().find(|choice| {
        if has_source { choice.name == "source" } else { choice.checkpoint_fields(None).is_empty() }
    });
    notes.extend(start.map(|start| format!("The new job will {}.", start.description)));
    Ok(JobClone { spec: job_file::to_yaml(&job_file), notes, warnings: user.warnings() })
}

pub(crate) async fn submit(
    user: AuthenticatedUser,
    job_id: u64,
    CloneSubmission { task, failed, changes, dry_run, request_id }: CloneSubmission,
) -> Result<Outcome> {
    let mut clone = load(&user, job_id, CloneQuery { task, failed }).await?;
    if let Some(changes) = changes {
        job_file::merge(&mut clone.job_file, job_file::parse(&changes.into_text())?);
    }
    let spec = JobFile::Text(job_file::to_yaml(&clone.job_file));
    // An empty workspace does not override the one in the job file.
    let workspace = String::new();
    let (clone, start) = (Some(job_id), None);
    submit::submit(&user, Submission { spec, workspace, dry_run, request_id, clone, start }).await
}

/// Warns of inputs that are outputs of archived jobs. Only the first [`LISTED_ITEMS_MAX`] inputs
/// from other jobs are checked here. The rest are checked when the clone is submitted.
async fn warn_of_expired_inputs(user: &AuthenticatedUser, spec: &JobSpec) {
    let producers =
        spec.inputs.iter().filter_map(|(name, input)| Some((name, input.job.as_ref()?.id()?.0)));
    let check = |(name, job_id)| async move {
        let response = user.client.job(v1::GetJobRequest { job_id }).await.ok()?;
        response.job?.archived.then(|| {
            format!("input {name} cannot be kept: the outputs of job {job_id} have expired")
        })
    };
    let checks: Vec<_> = producers.take(LISTED_ITEMS_MAX).map(check).collect();
    user.add_warnings(futures_util::future::join_all(checks).await.into_iter().flatten());
}

/// A clone, its original, and the user who will own the clone.
struct Comparison<'a> {
    cloned: &'a ClonedJob,
    /// The field `job` of the API response `cloned.original`.
    original_job: &'a v1::Job,
    spec: &'a JobSpec,
    user: &'a v1::User,
}

impl Comparison<'_> {
    fn is_own_job(&self) -> bool {
        self.original_job.owner == self.user.name
    }

    fn confidential_names(&self) -> Option<String> {
        Some(format_list(self.spec.confidential_env_names())).filter(|names| !names.is_empty())
    }

    fn has_failed_dependency(&self) -> bool {
        self.original_job.cause.is_some_and(|cause| cause.kind() == v1::ExitKind::DependencyFailed)
    }

    fn notes(&self, selection: CloneSelection) -> Vec<String> {
        let v1::Job { id, owner, .. } = self.original_job;
        let user = &self.user.name;
        let mut scope = self.describe_scope();
        match (outcomes::describe_unfinished(&self.cloned.original), selection) {
            (Some(unfinished), CloneSelection::Failed) => {
                scope = format!("This clone has {unfinished}. {scope}");
            }
            (Some(unfinished), CloneSelection::Task(_)) if self.spec.batch.is_none() => {
                scope += &format!(" To complete job {id}, clone {unfinished}.");
            }
            _ => {}
        }
        let mut notes = vec![scope];
        notes.push(if self.is_own_job() {
            format!("You ({user}) will own the new job.")
        } else {
            format!(
                "You ({user}) will own the new job, not {owner}. It runs under your account, with \
                 your quota and your access to files."
            )
        });
        match &self.cloned.original.code {
            Some(code) if self.code_warning().is_none() => notes.push(format!(
                "The code that was uploaded for job {id} is kept ({}).",
                view::job::describe_code(code)
            )),
            _ if self.spec.code.is_some() => {}
            _ => notes.extend(self.spec.workdir.as_ref().map(|workdir| {
                format!("No code was uploaded: the job uses the current files in `{workdir}`.")
            })),
        }
        if matches!(self.cloned.scope, CloneScope::Tasks(_)) && !self.spec.outputs.0.is_empty() {
            notes.push(match FunctionJob::of(&self.cloned.spec_json) {
                Some(_) => format!("`result()` of the new job includes the results of job {id}."),
                None => format!("The outputs of the other tasks stay in job {id}."),
            });
        }
        if !self.spec.env.is_empty() {
            notes.push("Environment variables are kept, including inherited ones.".into());
        }
        notes.extend(self.confidential_names().filter(|_| self.is_own_job()).map(|names| {
            format!("Hidden values are kept if you leave `{HIDDEN}` unchanged: {names}.")
        }));
        if !self.cloned.dropped_dependencies.is_empty() && !self.has_failed_dependency() {
            let jobs = format_list(&self.cloned.dropped_dependencies);
            notes.push(format!(
                "`after` is removed, because job {id} has already waited for {jobs}."
            ));
        }
        notes
    }

    /// A warning if the original's code cannot be kept. The clone can still use that code if the
    /// same files were uploaded for another job of this user.
    fn code_warning(&self) -> Option<String> {
        let v1::Job { id, owner, archived, .. } = self.original_job;
        self.spec.code.as_ref()?;
        let problem = if !self.is_own_job() {
            format!("only {owner} can use the code of job {id}")
        } else if *archived || self.cloned.original.code.is_none() {
            format!("the code of job {id} has expired")
        } else {
            return None;
        };
        Some(format!(
            "{problem}; unless another job of yours has the same files, upload them with `yard \
             submit`, or remove `code`"
        ))
    }

    fn warnings(&self) -> Vec<String> {
        let v1::Job { id, owner, .. } = self.original_job;
        let mut warnings = Vec::from_iter(self.code_warning());
        warnings.extend(self.confidential_names().filter(|_| !self.is_own_job()).map(|names| {
            format!("only {owner} can use the values of {names}; replace `{HIDDEN}` with your own")
        }));
        if self.has_failed_dependency() {
            let part = if self.original_job.attempt > 0 { "some tasks of " } else { "" };
            warnings.push(format!(
                "{part}job {id} never ran, because one of its dependencies ({}) was not satisfied; \
                 the new job waits for no job unless you set `after`",
                format_list(&self.cloned.dropped_dependencies)
            ));
        }
        warnings
    }

    fn describe_scope(&self) -> String {
        let id = self.original_job.id;
        match &self.cloned.scope {
            CloneScope::WholeJob if self.spec.batch.is_some() => {
                format!("The new job scores all items of job {id} again.")
            }
            CloneScope::WholeJob if self.original_job.is_array => {
                let count = self.spec.task_count().unwrap_or(self.original_job.task_count);
                format!(
                    "The new job runs the whole of job {id}: {}.",
                    text::count(count.into(), "task")
                )
            }
            CloneScope::WholeJob => format!("The new job has the settings of job {id}."),
            CloneScope::Tasks(tasks) => match tasks[..] {
                [TaskRange { first: task, len: 1 }] => format!(
                    "Only task {task} of job {id} runs again, with the same index{}.",
                    self.describe_parameters(task)
                ),
                _ => format!(
                    "Only these tasks of job {id} run again, with the same indices and parameters: \
                     {}.",
                    format_list(tasks)
                ),
            },
            CloneScope::ParametersOf(task) => {
                format!("The new job runs the parameters of {id}[{task}] once, as its task 0.")
            }
            CloneScope::Trials(trials) => {
                format!("Only these trials of job {id} run again: {}.", format_list(trials))
            }
            CloneScope::UnscoredItems => {
                format!("Only the items of job {id} that have no result are scored again.")
            }
        }
    }

    fn describe_parameters(&self, task: u32) -> String {
        let parameters = self.spec.parameters(task);
        if parameters.is_empty() {
            return String::new();
        }
        format!(
            " and {}",
            format_list(parameters.iter().map(|(name, value)| format!("`{name}={value}`")))
        )
    }
}

/// Joins the first [`LISTED_ITEMS_MAX`] items with commas, and appends the number of the others.
fn format_list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let listed: Vec<String> =
        items.by_ref().take(LISTED_ITEMS_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => listed.join(", "),
        omitted_count => format!("{} and {omitted_count} more", listed.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_for(original: v1::Job) -> Vec<String> {
        let spec = JobSpec::from_yaml("command: a\ncode: .\nenv: {HF_TOKEN: x}").unwrap();
        let cloned = ClonedJob {
            original: v1::GetJobResponse { code: Some(Default::default()), ..Default::default() },
            spec_json: spec.to_json(),
            scope: CloneScope::WholeJob,
            dropped_dependencies: vec![7],
        };
        let user = v1::User::default();
        Comparison { cloned: &cloned, original_job: &original, spec: &spec, user: &user }.warnings()
    }

    #[test]
    fn each_part_that_cannot_be_kept_has_a_warning() {
        assert_eq!(warnings_for(v1::Job::default()), [""; 0]);
        let kind = v1::ExitKind::DependencyFailed.into();
        let cause = Some(v1::ExitCause { kind, ..Default::default() });
        for (original, expected_text) in [
            (v1::Job { archived: true, ..Default::default() }, "has expired"),
            (v1::Job { owner: "ann".into(), ..Default::default() }, "ann can use the code"),
            (v1::Job { owner: "ann".into(), ..Default::default() }, "values of HF_TOKEN"),
            (v1::Job { cause, ..Default::default() }, "dependencies (7)"),
        ] {
            assert!(warnings_for(original).concat().contains(expected_text), "{expected_text}");
        }
    }
}

//! Binds a submitted job's inputs to the jobs that produce them.
//!
//! An input such as `train:model` names the output `model` of the job `train`, which is the input's
//! *producer*. Binding resolves the producer's name to its id, adds a dependency on the producer,
//! and rejects an input that could never be provided. The jobs that `checkpoint.from` and
//! `batch.from` name are bound in the same way. An input of named data is bound to a version.

use super::trial_arguments;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::checkpoint::{checkpoint_name_in, describe_task};
use crate::api::jobs::task_position;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::INPUT_TASKS_MAX;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{JobId, TaskId, WorkspaceId};
use yard_common::spec::batch::Batch;
use yard_common::spec::named_data::DataRef;
use yard_common::spec::policy::{After, Checkpoint};
use yard_common::spec::producer::{Producer, ProducerJob, split_output_and_path};
use yard_common::spec::storage::Input;
use yard_common::spec::text::AnyPath;
use yard_common::spec::{JobFields, JobSpec};
use yard_common::state::JobState;
use yard_core::checkpoints::ManagedCheckpoint;
use yard_core::command::{Actor, Reply, Role};
use yard_core::job::CodeRef;
use yard_core::state::{Job, RequestOutcome};
use yard_proto::convert;

/// Whether a job file is submitted as a new job or as a replacement.
#[derive(Clone, Copy)]
pub(crate) enum SubmissionKind<'a> {
    /// A new job, with the request id.
    New(&'a [u8]),
    /// A replacement for the job with this id.
    Replace(u64),
}

impl Api {
    /// The spec with its inputs bound, or `None` if nothing in it refers to a job or to data.
    pub(crate) async fn bind_inputs(
        &self,
        caller: &ApiCaller,
        (spec, code): (&JobSpec, Option<&CodeRef>),
        submission: SubmissionKind<'_>,
    ) -> Result<Option<JobSpec>, Refusal> {
        let may_refer_to_job = |input: &Input| {
            let path = input.path_text();
            let is_mounted = spec.mounts.iter().any(|mount| mount.covers(path));
            let (first_component, _) = split_output_and_path(path);
            input.job.is_some() || (first_component.contains(':') && !is_mounted)
        };
        let has_checkpoint_source =
            spec.checkpoint.as_ref().is_some_and(|settings| settings.from.is_some());
        // `batch.from` needs binding only if the cluster stores the results. With `batch.output`,
        // the earlier results are ordinary files, which the job reads as its user.
        let batch =
            spec.batch.as_ref().filter(|batch| batch.is_managed() && !batch.from.is_empty());
        let needs_binding = |input: &Input| input.data.is_some() || may_refer_to_job(input);
        if !has_checkpoint_source && batch.is_none() && !spec.inputs.values().any(needs_binding) {
            return Ok(None);
        }
        // Use a fresh view: in a stale one, a name could resolve to an older job.
        let (view, submitted_job_id) =
            self.owner_view_and_job_id(self.view(caller, None).await?, submission)?;
        let workspace = view.workspace(spec.workspace.as_str())?;
        // The manifest is the code's file list. Reading it also marks the code as recently used.
        let encoded_manifest = match code {
            Some(code) => {
                self.code_bundles
                    .touch_and_read_file_list((view.user, code.manifest_sha256))
                    .await?
            }
            None => None,
        };
        let code_manifest = match encoded_manifest {
            Some(encoded) => self.parse_manifest(encoded).await?,
            None => Default::default(),
        };
        let mut fields: JobFields = (**spec).clone();
        let binder = |field| InputBinder { view: &view, workspace, submitted_job_id, field };
        for (input_name, input) in fields.inputs.iter_mut().filter(|it| needs_binding(it.1)) {
            let (first_component, _) = split_output_and_path(input.path_text());
            // An uploaded file with a colon in its name is not a reference to a job.
            let is_uploaded = code_manifest
                .entries()
                .iter()
                .any(|entry| entry.path == first_component.as_bytes());
            let binder = binder(format!("inputs.{input_name}"));
            if let Some(data) = &mut input.data {
                binder.bind_data(data)?;
            } else if input.job.is_some() || !is_uploaded {
                binder.bind_input(input, &mut fields.after)?;
            }
        }
        if let Some(source) = fields.checkpoint.as_mut().and_then(|settings| settings.from.as_mut())
        {
            let is_array = spec.array.is_some() || spec.sweep.is_some();
            let binder = binder("checkpoint.from".into());
            let is_rehearsal =
                spec.labels.keys().any(|it| it.as_str() == Checkpoint::REHEARSAL_LABEL);
            let dependencies =
                if is_rehearsal { &mut fields.after.clone() } else { &mut fields.after };
            let job = binder.bind_checkpoint_source(source, is_array, dependencies)?;
            let arguments = trial_arguments::missing_arguments(spec, source, job);
            fields.args.extend(arguments.map_err(|problem| binder.invalid_input_error(&problem))?);
        }
        if let Some(batch) = batch {
            binder("batch.from".into()).bind_earlier_batch_jobs(batch, &mut fields.after)?;
        }
        JobSpec::from_fields(&fields).map(Some).map_err(|problems| Refusal::from(&problems))
    }

    /// Returns the state as the job's owner sees it, and the job's id if it already has one. It has
    /// one in a replacement or a retried submission. Inputs may refer only to jobs with lower ids,
    /// so a retry binds the same jobs as the first try did, and never its own job.
    fn owner_view_and_job_id(
        &self,
        view: View,
        submission: SubmissionKind<'_>,
    ) -> Result<(View, Option<JobId>), Refusal> {
        match submission {
            SubmissionKind::Replace(replaced_id) => {
                let (id, owner) = view.job(replaced_id).map(|(id, job)| (id, job.owner))?;
                Ok((self.view_from_state(view.state, owner), Some(id)))
            }
            SubmissionKind::New(request_id) => {
                let request_id = convert::request_id_from_bytes(request_id).ok();
                let first_try =
                    request_id.and_then(|id| view.state.dedup.get(Actor::User(view.user), id));
                let id = match first_try.map(|entry| &entry.outcome) {
                    // If this request id was first used to change a job, its outcome is `NoNewJob`,
                    // and the reply names that job. The id can then create no other job.
                    Some(RequestOutcome::Job(id) | RequestOutcome::NoNewJob(_, Reply::Job(id))) => {
                        Some(*id)
                    }
                    Some(RequestOutcome::NoNewJob(..)) | None => None,
                };
                Ok((view, id))
            }
        }
    }
}

/// Binds the job references in one field: an input, `checkpoint.from` or `batch.from`.
struct InputBinder<'a> {
    view: &'a View,
    workspace: WorkspaceId,
    /// The id of the submitted job, if it already has one. Only older jobs can be producers.
    submitted_job_id: Option<JobId>,
    /// The name of the field, for errors.
    field: String,
}

impl InputBinder<'_> {
    /// Pins the newest version of named data, unless `data` has a version. A job that exists
    /// already keeps its version.
    fn bind_data(&self, data: &mut DataRef) -> Result<(), Refusal> {
        let (state, name) = (&self.view.state, data.name.as_str());
        let submitted_job = self.submitted_job_id.and_then(|id| state.jobs.get(id));
        let pins = submitted_job.iter().flat_map(|job| job.compiled.pinned_data.iter().flatten());
        let pinned_number = pins.filter(|pin| *pin.name == *name).map(|pin| pin.number).max();
        let find = |number| state.data.get(self.workspace, name, number).map(|(number, _)| number);
        let problem = match (find(data.version.or(pinned_number)), find(None)) {
            (Some(number), _) => {
                data.version = Some(number);
                return Ok(());
            }
            (None, Some(newest)) => format!(
                "{name} has no version {}; the newest is {newest}, and `yard data show {name}` \
                 lists the others",
                data.version.or(pinned_number).unwrap_or_default()
            ),
            (None, None) => format!(
                "this workspace has no data named {name}; `yard data ls` lists the names, and \
                 `yard data put {name} PATH` uploads it"
            ),
        };
        Err(self.invalid_input_error(&problem))
    }

    /// Replaces the job reference in `input` with an id, and adds that job to the dependencies.
    fn bind_input(&self, input: &mut Input, dependencies: &mut After) -> Result<(), Refusal> {
        let Some((producer, path)) = input.producer() else {
            if input.optional {
                return Ok(());
            }
            return Err(self.invalid_input_error(&format!(
                "{} is not among the job's files; an input is an absolute path, a path on a mount \
                 or in code, or JOB:OUTPUT such as train:model or sweep[3]:model",
                input.path_text()
            )));
        };
        if input.cache {
            return Err(self
                .invalid_input_error("a job's output is always copied to the node; remove cache"));
        }
        let (id, job) = self.find_producer(&producer)?;
        if matches!(producer.job, ProducerJob::Name(_))
            && producer.task.is_none()
            && !producer.is_best
        {
            self.check_not_partial_rerun(id, job)?;
        }
        self.check_access_and_task(id, job, &producer)?;
        let (output_name, _) = split_output_and_path(path);
        self.check_output(id, job, producer.task, output_name)?;
        if dependencies.each.contains(&id) {
            let problem = format!("job {id} is in after.each, and an input needs the whole job");
            return Err(self.invalid_input_error(&format!("{problem}; move it to after.ok")));
        }
        let accepts_failure = dependencies.any.contains(&id) || dependencies.failed.contains(&id);
        let has_failed = job.state.is_terminal() && job.state != JobState::Succeeded;
        // Unlike an output, a checkpoint is complete even if its job has failed.
        if has_failed && !accepts_failure && checkpoint_name_in(job, output_name).is_some() {
            dependencies.any.push(id);
        } else if has_failed && !accepts_failure {
            return Err(self.invalid_input_error(&format!(
                "job {id} did not succeed; to use its output anyway, add after: {{any: [{id}]}}"
            )));
        }
        if !dependencies.jobs().any(|other_id| other_id == id) {
            dependencies.ok.push(id);
        }
        let path: AnyPath =
            path.parse().map_err(|_| self.invalid_input_error("the path is not valid"))?;
        input.path = Some(path);
        input.job = Some(Producer { job: ProducerJob::Id(id), ..producer });
        Ok(())
    }

    /// Replaces the job reference in `checkpoint.from` with an id, and adds that job to the
    /// dependencies. `is_array` says whether the submitted job is an array or a sweep. Returns that
    /// job.
    fn bind_checkpoint_source(
        &self,
        source: &mut Producer,
        is_array: bool,
        dependencies: &mut After,
    ) -> Result<&Job, Refusal> {
        let (id, job) = self.find_producer(source)?;
        self.check_access_and_task(id, job, source)?;
        if !job.compiled.has_managed_checkpoints() {
            return Err(self.invalid_input_error(&format!(
                "the cluster stores no checkpoints of job {id}; it does so only for a job that has \
                 checkpoint without dir"
            )));
        }
        let names_one_task = source.task.is_some() || source.is_best || job.tasks.range().len == 1;
        if !names_one_task && (!is_array || job.search.is_some()) {
            let best = if job.search.is_some() { format!(" or {id}:best") } else { String::new() };
            let problem = format!("job {id} has several tasks; name one, as in {id}[0]{best}");
            return Err(self.invalid_input_error(&problem));
        }
        // A finished producer must have a checkpoint, with two exceptions. In a replacement or a
        // retried submission, the submitted job already exists, and may have checkpoints of its
        // own. And with `:best`, the best trial may belong to an earlier search that the producer
        // retried.
        if job.state.is_terminal() && self.submitted_job_id.is_none() && !source.is_best {
            self.check_has_checkpoint(id, job, source.task)?;
        }
        if !dependencies.jobs().any(|other_id| other_id == id) {
            dependencies.any.push(id);
        }
        source.job = ProducerJob::Id(id);
        Ok(job)
    }

    /// Adds the jobs of `batch.from` to the dependencies, so that their stored batches are kept.
    fn bind_earlier_batch_jobs(
        &self,
        batch: &Batch,
        dependencies: &mut After,
    ) -> Result<(), Refusal> {
        for earlier_id in &batch.from {
            let source = Producer { job: ProducerJob::Id(*earlier_id), task: None, is_best: false };
            let (id, job) = self.find_producer(&source)?;
            self.check_access_and_task(id, job, &source)?;
            if job.compiled.batch_size != Some(batch.size.get())
                || !JobSpec::from_json(&job.spec).is_ok_and(|spec| spec.has_managed_batch())
            {
                return Err(self.invalid_input_error(&format!(
                    "job {id} is not a batch scoring job with the same batch.size and \
                     batch.output; use the same values, or remove batch.from"
                )));
            }
            if !dependencies.jobs().any(|other_id| other_id == id) {
                dependencies.any.push(id);
            }
        }
        Ok(())
    }

    /// Checks that a finished job, or its task with this index, has a checkpoint to resume from.
    fn check_has_checkpoint(&self, id: JobId, job: &Job, task: Option<u32>) -> Result<(), Refusal> {
        let state = &self.view.state;
        let (has_checkpoint, name) = match task {
            Some(user_index) => {
                let task = TaskId { job: id, index: task_position(job, task, user_index)? };
                let has_checkpoint = state.checkpoints.tasks.get(&task).is_some_and(|record| {
                    record.checkpoints.iter().any(ManagedCheckpoint::is_resumable)
                });
                (has_checkpoint, describe_task(state, task))
            }
            None => (state.has_resumable_checkpoint(id), format!("job {id}")),
        };
        if has_checkpoint {
            return Ok(());
        }
        // `yard retry` recognizes this case by `NotFound`.
        let problem = format!("{name} has no checkpoint; `yard show {id}` has details");
        Err(Refusal::about_field(Code::NotFound, ErrorCode::NotFound, &self.field, &problem))
    }

    /// Resolves the producing job. A name means the owner's newest job with that name, or else the
    /// newest of any user.
    fn find_producer(&self, producer: &Producer) -> Result<(JobId, &Job), Refusal> {
        let View { state, user, .. } = self.view;
        let is_older =
            |id: JobId| self.submitted_job_id.is_none_or(|submitted_job_id| id < submitted_job_id);
        let older_jobs = || state.jobs.iter().filter(|(id, _)| is_older(*id));
        let resolved_job = match &producer.job {
            ProducerJob::Id(id) => {
                state.jobs.get(*id).filter(|_| is_older(*id)).map(|job| (*id, job))
            }
            // The owner's `count`-th most recent job.
            ProducerJob::Recent(count) => {
                let own_jobs: Vec<_> = older_jobs().filter(|(_, job)| job.owner == *user).collect();
                own_jobs
                    .len()
                    .checked_sub(*count as usize)
                    .and_then(|index| own_jobs.get(index).copied())
            }
            ProducerJob::Name(name) => older_jobs()
                .filter(|(_, job)| (job.workspace, job.owner) == (self.workspace, *user))
                .filter(|(_, job)| *job.compiled.name == **name)
                .max_by_key(|(id, _)| *id),
        };
        resolved_job.filter(|(_, job)| job.workspace == self.workspace).ok_or_else(|| {
            let owner = if matches!(producer.job, ProducerJob::Id(_)) { "" } else { " of yours" };
            let problem = format!("there is no job {producer}{owner} in this workspace");
            self.invalid_input_error(&problem).with_cli_hint("yard ls --all lists the jobs")
        })
    }

    /// Refuses a job name if the newest job with that name appears to rerun only some tasks of the
    /// previous one: the input would silently lack the other tasks.
    fn check_not_partial_rerun(&self, id: JobId, job: &Job) -> Result<(), Refusal> {
        let earlier_with_same_name =
            self.view.state.jobs.iter().filter(|(candidate_id, earlier_job)| {
                *candidate_id < id
                    && (earlier_job.owner, earlier_job.workspace) == (job.owner, job.workspace)
                    && earlier_job.compiled.name == job.compiled.name
            });
        let task_count = job.tasks.range().len;
        let name = &job.compiled.name;
        match earlier_with_same_name.last() {
            Some((earlier_id, earlier_job))
                if job.compiled.array.is_some()
                    && earlier_job.state != JobState::Succeeded
                    && earlier_job.tasks.range().len > task_count =>
            {
                let earlier_task_count = earlier_job.tasks.range().len;
                Err(self.invalid_input_error(&format!(
                    "{name} is job {id}, which has only {task_count} of the \
                     {earlier_task_count} tasks of job {earlier_id}; name the job or jobs that \
                     you mean by id"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the submitted job's owner may read the files of `job`, the producer. Also checks
    /// that `job` has the task that `producer` names.
    fn check_access_and_task(
        &self,
        id: JobId,
        job: &Job,
        producer: &Producer,
    ) -> Result<(), Refusal> {
        if producer.is_best && job.search.is_none() {
            return Err(self.invalid_input_error(&format!(
                "job {id} is not a search; name a task, as in {id}[0]"
            )));
        }
        let task = producer.task;
        if !self.view.is_owner_or_has_role(job, Role::Operator) {
            let problem = format!("only the owner of job {id} and operators may read its outputs");
            return Err(Refusal::about_field(
                Code::PermissionDenied,
                ErrorCode::NotAllowed,
                &self.field,
                &problem,
            ));
        }
        // `task_position` uses its last argument only if no task is given.
        let unused_default_index = 0;
        if let Some(task) = task.filter(|_| task_position(job, task, unused_default_index).is_err())
        {
            return Err(self.invalid_input_error(&format!("job {id} has no task {task}")));
        }
        Ok(())
    }

    /// Checks that the cluster stores the output `name` of the producer `job`, and that an input
    /// without a `task` does not cover too many tasks.
    fn check_output(
        &self,
        id: JobId,
        job: &Job,
        task: Option<u32>,
        name: &str,
    ) -> Result<(), Refusal> {
        if task.is_none() && job.tasks.range().len > INPUT_TASKS_MAX {
            let problem = format!("job {id} has more than {INPUT_TASKS_MAX} tasks");
            return Err(
                self.invalid_input_error(&format!("{problem}; name one, as in {id}[0]:{name}"))
            );
        }
        if checkpoint_name_in(job, name).is_some() {
            return Ok(());
        }
        let spec = JobSpec::from_json(&job.spec).map_err(|problems| Refusal::from(&problems))?;
        match spec.outputs.0.iter().find(|(output_name, _)| output_name.as_str() == name) {
            Some((_, output)) if output.is_stored() => Ok(()),
            Some(_) => Err(self.invalid_input_error(&format!(
                "job {id} writes {name} to a path of its own, which yard show {id} prints; use \
                 that path as the input, with after: {id}"
            ))),
            None => {
                let names: Vec<&str> = spec.outputs.0.keys().map(|name| name.as_str()).collect();
                let names = if names.is_empty() { "none".into() } else { names.join(", ") };
                Err(self.invalid_input_error(&format!(
                    "job {id} has no output {name}; its outputs: {names}"
                )))
            }
        }
    }

    fn invalid_input_error(&self, problem: &str) -> Refusal {
        Refusal::invalid(&self.field, problem)
    }
}

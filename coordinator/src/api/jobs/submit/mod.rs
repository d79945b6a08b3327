//! Job submission: parses and validates a job file, resolves its names, and commits it as a
//! command. All problems in a file are reported together.

mod default_workspace;
mod image_defaults;
mod input_binding;
mod outdated_names;
mod prices;
mod quota_warning;
mod repeated_trials;
mod retried_array;
mod secret_binding;
mod spec_checks;
mod test_jobs;
mod trial_arguments;
mod unknown_names;
mod unsatisfiable;
pub(super) mod vm_paths;
pub(super) mod wrong_results;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::code::code_ref_from_proto;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::limits::SMALL_JOB_FILE_BYTES_MAX;
use crate::member::user_limits::UserPermit;
use crate::volumes;
use input_binding::SubmissionKind;
use spec_checks::{check_mount_paths, check_no_hidden_placeholder, check_outputs};
use std::io;
use std::sync::Arc;
use unknown_names::UnknownNameCollector;
use yard_common::ErrorCode;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{JobId, PoolId, PrincipalId, QueueId, RequestId, WorkspaceId};
use yard_common::spec::each::Each;
use yard_common::spec::run::{InheritEnv, Launch};
use yard_common::spec::{Draft, JobSpec};
use yard_convert::ToProto;
use yard_core::command::{Actor, Command, JobCommand, JobSubmission, Reply, Role, capability};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::{CodeRef, SubmittedSecret};
use yard_core::job::{IsolationClass, IsolationPolicy};
use yard_core::launch::{self, DataSources};
use yard_core::state::{Job, RequestOutcome, State};
use yard_proto::v1::{SpecFormat, SubmitRequest, SubmitResponse, Warning};
use yard_proto::{convert, v1};
use yard_runtime::digest::Hash;

/// The maximum length of a job file's name in messages.
const FILE_NAME_BYTES_MAX: usize = 4_096;
/// The longest UTF-8 encoding of a character.
const UTF8_CHAR_BYTES_MAX: usize = 4;
/// A job whose time limit is at most this long gets no warning about missing checkpoints. The job
/// file that `yard init` writes has exactly this time limit.
const SHORT_TIME_LIMIT_MS_MAX: u64 = 10 * 60 * 1_000;

/// A job file that has been parsed and validated.
struct ParsedJob {
    draft: Draft,
    spec: JobSpec,
    /// The spec as canonical JSON.
    canonical_json: Box<str>,
    /// The uploaded code of the job.
    code: Option<CodeRef>,
    /// The hash of the file that lists the job's Python packages. `None` if there is no such file,
    /// or this coordinator lacks the code.
    packages_sha256: Option<Hash>,
    /// The job that this one retries.
    retried_job: Option<JobId>,
    /// Whether the job file sets `workdir` or `code`. Otherwise the working directory defaults to
    /// the submission directory.
    has_explicit_workdir: bool,
    /// The environment variables whose values refer to the submitting host. They are dropped if the
    /// job gets its pool's default image.
    host_env_names: Vec<String>,
    /// The secrets that were passed with the job.
    submitted_secrets: Vec<SubmittedSecret>,
}

impl ParsedJob {
    /// Parses and validates a job file. If the job names no workspace, it gets `default_workspace`,
    /// or else the workspace named `default`.
    fn new(request: &SubmitRequest, default_workspace: Option<&str>) -> Result<ParsedJob, Refusal> {
        let file_name: String =
            request.file_name.chars().take(FILE_NAME_BYTES_MAX / UTF8_CHAR_BYTES_MAX).collect();
        let file_name = (!file_name.is_empty()).then_some(file_name.as_str());
        let text = request.spec.as_bytes();
        let mut draft = match request.format() {
            SpecFormat::Unspecified | SpecFormat::Yaml => Draft::read(text, file_name),
            SpecFormat::Json => Draft::read_canonical(text, file_name),
            SpecFormat::Script => {
                let mut draft = Draft::read_script(text, file_name);
                draft.set_text("command", &request.spec, "script");
                draft
            }
        };
        if !request.workspace.is_empty() {
            draft.set("workspace", &request.workspace, "--workspace");
        } else if let Some(workspace) = default_workspace.filter(|_| !draft.has("workspace")) {
            draft.set_text("workspace", workspace, "your role");
        }
        let has_explicit_workdir = draft.has("workdir") || draft.has("code");
        if !has_explicit_workdir && !request.submit_dir.is_empty() {
            draft.set_text("workdir", &request.submit_dir, "submit_dir");
        }
        let spec = draft.validate().map_err(|problems| Refusal::from(&problems))?;
        let each = spec.array.as_ref().and_then(|array| array.each.as_ref());
        if let Some(Each::File(path)) = each {
            // Never open the path here: that would reveal which files the coordinator has.
            let problem = format!(
                "{path} is a file on the submitting host: the client reads it and sends its \
                 rows, as `yard submit` does; or write the rows here, as a list of mappings"
            );
            return Err(Refusal::invalid("array.each", &problem));
        }
        if spec.inherit_env != InheritEnv::NONE {
            let problem = "the field names environment variables of the submitting host: \
                           the client reads them and sends them in env, as `yard submit` \
                           does; or set them in env";
            return Err(Refusal::invalid("inherit_env", problem));
        }
        check_outputs(&spec)?;
        check_no_hidden_placeholder(&spec)?;
        check_mount_paths(&spec)?;
        let canonical_json = spec.to_json().into();
        let code = request.code.as_ref().filter(|_| spec.code.is_some());
        let code = code.map(code_ref_from_proto).transpose()?;
        let submitting_host_variables = &request.env_of_machine;
        let is_host_variable = |name: &String| submitting_host_variables.contains(name);
        let host_env_names =
            spec.env.keys().map(ToString::to_string).filter(is_host_variable).collect();
        Ok(ParsedJob {
            draft,
            spec,
            canonical_json,
            code,
            packages_sha256: None,
            retried_job: request.retried_job_id.map(JobId),
            has_explicit_workdir,
            host_env_names,
            submitted_secrets: Vec::new(),
        })
    }
}

impl Api {
    /// Submits a job, or with `dry_run` only validates it.
    pub(crate) async fn submit_job(
        &self,
        caller: &ApiCaller,
        request: SubmitRequest,
    ) -> Result<SubmitResponse, Refusal> {
        let large_file_permit = self.acquire_large_file_permit(caller, &request).await?;
        let format = request.format();
        let dry_run = request.dry_run;
        let request_id = request.request_id.clone();
        // As in `yard why`, the view of a dry run must reflect every acknowledged write.
        let initial_view =
            if dry_run { self.view(caller, None).await? } else { self.local_view(caller)? };
        let default_workspace = self.default_workspace(caller, &initial_view).await?;
        let mut parsed =
            self.parse_job(caller, request, large_file_permit.as_ref(), default_workspace).await?;
        self.bind_job_inputs(caller, &mut parsed, SubmissionKind::New(&request_id)).await?;
        parsed.packages_sha256 = self.packages_file_hash(caller, &parsed).await;
        let mut parse_warnings =
            parsed.draft.lint(&|_script| None).map_err(|problems| Refusal::from(&problems))?;
        // A client that sends canonical JSON has already shown the warnings about the user's file.
        parse_warnings.retain(|_| format != SpecFormat::Json);
        let mut response = if dry_run {
            self.validate_only(initial_view, parsed).await?
        } else {
            let parsed_request_id = convert::request_id_from_bytes(&request_id)?;
            let result = self.commit_new_job(caller, &request_id, &parsed).await;
            // Unlike a replacement, a new submission refers to no existing job. So the same request
            // id and spec are enough to identify its result.
            let is_result_of_request = |_: &Job, _: JobId| true;
            self.recover_if_retry(caller, parsed_request_id, &parsed, result, is_result_of_request)
                .await
                .map_err(|refusal| self.retryable_if_outdated(refusal, &initial_view, &parsed))?
        };
        let to_proto =
            |yard_common::Diagnostic { field, message, fix, .. }| Warning { field, message, fix };
        response.warnings.extend(parse_warnings.into_iter().map(to_proto));
        Ok(response)
    }

    /// Resolves each input that is another job's output to that job's id, adds a dependency on that
    /// job, and updates the spec in `parsed`.
    async fn bind_job_inputs(
        &self,
        caller: &ApiCaller,
        parsed: &mut ParsedJob,
        submission: SubmissionKind<'_>,
    ) -> Result<(), Refusal> {
        if let Some(spec) =
            self.bind_inputs(caller, (&parsed.spec, parsed.code.as_ref()), submission).await?
        {
            parsed.canonical_json = spec.to_json().into();
            parsed.spec = spec;
        }
        Ok(())
    }

    /// Commits a new job.
    async fn commit_new_job(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        parsed: &ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let (view, submission) = self.resolve_job_with_refresh(caller, parsed).await?;
        self.ensure_job_code_stored(view.user, parsed).await?;
        if view.state.check_new_job_quota(view.user, &submission).is_err() {
            // The job seems to exceed a quota. Confirm that on a fresh state and refuse the job
            // here: `State::apply` would reject it only after its spec was replicated to all
            // coordinators.
            let View { state, user, .. } = self.view(caller, None).await?;
            let quota_check = state.check_new_job_quota(user, &submission);
            quota_check.map_err(|rejection| Refusal::from_rejection(&rejection, &state))?;
        }
        let response = submit_response(&view.state, view.user, &submission, parsed);
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        let outcome = self.write_as_user(caller, request_id, command).await?;
        let job_id = submitted_job_id(&outcome.reply)?.0;
        Ok(SubmitResponse { job_id, applied_index: outcome.index.0, ..response })
    }

    /// Replaces a job that has not started any task.
    pub(crate) async fn replace_job(
        &self,
        caller: &ApiCaller,
        request: v1::ReplaceRequest,
    ) -> Result<SubmitResponse, Refusal> {
        // A replacement has no dry run.
        let submit_request = SubmitRequest { dry_run: false, ..request.new.unwrap_or_default() };
        let request_id = submit_request.request_id.clone();
        let large_file_permit = self.acquire_large_file_permit(caller, &submit_request).await?;
        let default_workspace = self.workspace_of_job(caller, request.job_id).await?;
        let mut parsed = self
            .parse_job(caller, submit_request, large_file_permit.as_ref(), default_workspace)
            .await?;
        if parsed.spec.retry_of.is_some() {
            return Err(Refusal::invalid("retry_of", "a retry must be submitted as a new job"));
        }
        self.bind_job_inputs(caller, &mut parsed, SubmissionKind::Replace(request.job_id)).await?;
        parsed.packages_sha256 = self.packages_file_hash(caller, &parsed).await;
        let parsed_request_id = convert::request_id_from_bytes(&request_id)?;
        let job_id = request.job_id;
        let revision = request.revision;
        let result =
            self.commit_replacement(caller, &request_id, (job_id, revision), &parsed).await;
        let is_result_of_request = |job: &Job, id: JobId| id.0 == job_id && job.revision > revision;
        self.recover_if_retry(caller, parsed_request_id, &parsed, result, is_result_of_request)
            .await
    }

    /// Commits the replacement of a job, which must still be at `revision`.
    async fn commit_replacement(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        (job_id, revision): (u64, u32),
        parsed: &ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let (job_id, job) = view.job(job_id)?;
        let submission = self.resolve_job(&view, job.owner, parsed)?;
        self.ensure_job_code_stored(job.owner, parsed).await?;
        let response = submit_response(&view.state, job.owner, &submission, parsed);
        let command =
            JobCommand::Replace { job: job_id, revision, replacement: Box::new(submission) };
        let outcome = self.write_as_user(caller, request_id, Command::Job(command)).await?;
        Ok(SubmitResponse { job_id: job_id.0, applied_index: outcome.index.0, ..response })
    }

    /// Returns `result`, unless it is the refusal of a retry whose first try succeeded. In that
    /// case, returns the response for the job that the first try produced.
    ///
    /// A retry can compile to a different command, because `not_before: +2h` counts from a later
    /// time, or a name resolves differently. So this function compares specs, not commands, to
    /// distinguish a retry from another request with the same id. `is_result_of_request` checks
    /// whether this request could have produced the job in the state.
    async fn recover_if_retry(
        &self,
        caller: &ApiCaller,
        request_id: RequestId,
        parsed: &ParsedJob,
        result: Result<SubmitResponse, Refusal>,
        is_result_of_request: impl Fn(&Job, JobId) -> bool,
    ) -> Result<SubmitResponse, Refusal> {
        let Err(refusal) = result else { return result };
        if refusal.is_unavailable() {
            // No current state is available here. The client can retry on another coordinator.
            return Err(refusal);
        }
        let view = match self.view(caller, None).await {
            Ok(view) => view,
            // A full disk can be the reason why this coordinator does not catch up.
            Err(_) if refusal.is_resource_exhausted() => return Err(refusal),
            Err(view_error) => return Err(view_error),
        };
        let first_try = view.state.dedup.get(Actor::User(view.user), request_id);
        let id = match first_try.map(|entry| &entry.outcome) {
            // `NoNewJob` means that the first try created no new job. Its reply can still name an
            // existing one, as that of a replacement does.
            Some(RequestOutcome::Job(id) | RequestOutcome::NoNewJob(_, Reply::Job(id))) => *id,
            Some(RequestOutcome::NoNewJob(..)) | None => return Err(refusal),
        };
        let is_same_spec = |stored_json: &str| {
            *stored_json == *parsed.canonical_json
                || image_defaults::is_same_spec_with_image_defaults(
                    stored_json,
                    &parsed.spec,
                    &parsed.host_env_names,
                )
        };
        let job = view
            .state
            .jobs
            .get(id)
            .filter(|job| is_same_spec(&job.spec) && is_result_of_request(job, id));
        let Some(job) = job else { return Err(refusal) };
        Ok(SubmitResponse {
            job_id: id.0,
            canonical_spec: job.spec.to_string(),
            prices: prices::vm_prices(&view.state, &job.compiled, job.queue),
            applied_index: view.applied_index(),
            ..SubmitResponse::default()
        })
    }

    /// For a large job file, waits for the user's permit to submit one. `None` for a small file.
    /// The permit is held until the job is committed, so that one user's large log entries cannot
    /// delay the commands of other users.
    async fn acquire_large_file_permit(
        &self,
        caller: &ApiCaller,
        request: &SubmitRequest,
    ) -> Result<Option<Arc<UserPermit>>, Refusal> {
        let spec_bytes = request.spec.len() + secret_binding::total_bytes(&request.secrets);
        if spec_bytes <= SMALL_JOB_FILE_BYTES_MAX {
            return Ok(None);
        }
        Ok(Some(Arc::new(self.user_limits.admit_large_job_file(caller.user()?, spec_bytes).await)))
    }

    /// Parses a job file, and encrypts the secrets that are passed with it.
    async fn parse_job(
        &self,
        caller: &ApiCaller,
        mut request: SubmitRequest,
        large_file_permit: Option<&Arc<UserPermit>>,
        default_workspace: Option<String>,
    ) -> Result<ParsedJob, Refusal> {
        let (values, is_dry_run) = (std::mem::take(&mut request.secrets), request.dry_run);
        let mut parsed = self.parse_job_file(request, large_file_permit, default_workspace).await?;
        parsed.submitted_secrets =
            self.seal_submitted_secrets(caller.user()?, &parsed.spec, &values, is_dry_run).await?;
        Ok(parsed)
    }

    /// Parses a job file. A large one takes tens of milliseconds, so it is parsed on a blocking
    /// thread, where it cannot delay Raft or lease renewals.
    async fn parse_job_file(
        &self,
        request: SubmitRequest,
        large_file_permit: Option<&Arc<UserPermit>>,
        default_workspace: Option<String>,
    ) -> Result<ParsedJob, Refusal> {
        let parse = move || ParsedJob::new(&request, default_workspace.as_deref());
        let Some(large_file_permit) = large_file_permit else { return parse() };
        let user_permit = Arc::clone(large_file_permit);
        let parser_permit = self.user_limits.acquire_parser_permit().await;
        let work = move || -> io::Result<Result<ParsedJob, Refusal>> {
            let _permits = (user_permit, parser_permit);
            Ok(parse())
        };
        run_blocking(&*self.env, work).await.map_err(|error| {
            tracing::error!(%error, "cannot parse a job file");
            Refusal::without_error_code(
                tonic::Code::Internal,
                "cannot parse the job file; see the coordinator's log",
            )
        })?
    }

    /// The hash of the file that lists a job's Python packages. The scheduler uses it to prefer
    /// nodes that have cached them.
    async fn packages_file_hash(&self, caller: &ApiCaller, parsed: &ParsedJob) -> Option<Hash> {
        let packages_path = &parsed.spec.python.as_ref()?.file;
        let code = parsed.code.as_ref()?;
        // The manifest is the list of the code's files, with the hash of each.
        let encoded_manifest = self
            .code_bundles
            .touch_and_read_file_list((caller.user().ok()?, code.manifest_sha256))
            .await
            .ok()??;
        let manifest = self.parse_manifest(encoded_manifest).await.ok()?;
        let mut files = manifest.files();
        files.find_map(|(entry, content)| {
            (entry.path == packages_path.as_str().as_bytes()).then_some(content.sha256)
        })
    }

    /// Ensures that a job's code, if it has any, is replicated before the job is committed.
    async fn ensure_job_code_stored(
        &self,
        owner: PrincipalId,
        parsed: &ParsedJob,
    ) -> Result<(), Refusal> {
        match &parsed.code {
            Some(code) => self.ensure_code_replicated(owner, code).await,
            None if parsed.spec.code.is_none() => Ok(()),
            None => {
                let problem = "the job's code was not uploaded: upload it first, as `yard submit` \
                               does; or remove the field";
                Err(Refusal::invalid("code", problem))
            }
        }
    }

    /// Like [`Api::resolve_job`]. Names rarely change, so this tries the local state first, and a
    /// fresh state only if that fails.
    async fn resolve_job_with_refresh(
        &self,
        caller: &ApiCaller,
        parsed: &ParsedJob,
    ) -> Result<(View, JobSubmission), Refusal> {
        let view = self.local_view(caller)?;
        // An outdated state may lack a new personal secret, and resolve to the workspace's instead.
        let has_stored_secrets = parsed.spec.secrets.len() > parsed.submitted_secrets.len();
        if !has_stored_secrets && let Ok(submission) = self.resolve_job(&view, view.user, parsed) {
            return Ok((view, submission));
        }
        let view = self.view(caller, None).await?;
        let submission = self.resolve_job(&view, view.user, parsed)?;
        Ok((view, submission))
    }

    /// Resolves the names in a job to ids, checks its references, and compiles it for `owner`.
    fn resolve_job(
        &self,
        view: &View,
        owner: PrincipalId,
        parsed: &ParsedJob,
    ) -> Result<JobSubmission, Refusal> {
        let state = &view.state;
        let spec = &parsed.spec;
        volumes::check_mounts(spec, &self.inline_mount_rules)
            .map_err(|(field, problem)| Refusal::invalid(&field, &problem))?;
        spec_checks::check_newest_fields_are_supported(spec, state.feature_level)?;
        let (workspace, queue, pool) = resolve_workspace_queue_and_pool(view, parsed)?;
        let pool_image = state.default_image(pool, queue);
        let spec_with_image = image_defaults::with_image_defaults(
            spec,
            pool_image,
            parsed.has_explicit_workdir,
            &parsed.host_env_names,
        )?;
        let spec = spec_with_image.as_ref().unwrap_or(spec);
        spec_checks::check_checkpoint_paths(spec)?;
        check_dependencies_exist(state, workspace, spec)?;
        crate::api::volumes::check_job_volumes(state, workspace, spec)?;
        let owner_secrets =
            secret_binding::bind(state, (owner, workspace), spec, &parsed.submitted_secrets)?;
        crate::api::services::portal::check_webhooks(state, spec)?;
        let array_rows = spec.array.as_ref().and_then(|array| array.row_count()).unwrap_or(0);
        let find_volume = |name: &str| launch::workspace_volume(state, workspace, name);
        let sources = DataSources { code: parsed.code.as_ref(), find_volume: &find_volume };
        let owner = state.principals.get(owner);
        let cache_account =
            owner.map_or("", |owner| owner.unix_login.as_deref().unwrap_or(&owner.name));
        let wall_ms = self.env.wall_ms();
        let packages_sha256 = parsed.packages_sha256;
        let level = state.feature_level;
        let context =
            CompileContext { pool, wall_ms, array_rows, sources, cache_account, packages_sha256 };
        let mut compiled = compile(spec, &context).restricted_to_level(level);
        compiled.owner_secrets = owner_secrets;
        compiled.retry_of = retried_array::resolve(view, workspace, spec, &compiled)?;
        compiled.retried_job =
            parsed.retried_job.filter(|_| level >= yard_core::feature::VERIFIED_RESULTS);
        wrong_results::check(spec, &compiled)?;
        if yard_core::resume::follows_queue_default(spec) {
            compiled.auto_resume_marker = state.queues[queue].settings.policy().auto_resume_marker;
        }
        if compiled.has_managed_checkpoints() {
            // This requirement records that the job's large files are hashed in chunks.
            compiled.require_capability(capability::CHECKPOINT_CHUNKS);
        }
        let has_explicit_isolation = parsed.draft.has_explicit_isolation();
        if !has_explicit_isolation {
            compiled.isolation.class = state.default_isolation(pool, queue);
        } else if state.membership.has_single_voter() {
            check_strict_with_one_coordinator(compiled.isolation)?;
        }
        let mut submission = JobSubmission {
            workspace,
            queue,
            experiment: spec.experiment.as_ref().map(|name| name.as_str().to_string()),
            compiled,
            spec: spec_with_image
                .map_or_else(|| parsed.canonical_json.clone(), |spec| spec.to_json().into()),
        };
        test_jobs::adapt_if_test_job(view, &parsed.spec, &mut submission);
        Ok(submission)
    }

    /// Serves a dry run: validates and simulates the submission, and commits nothing. Fails if
    /// `State::apply` would reject the job, and adds a warning if the job could never start.
    async fn validate_only(
        &self,
        view: View,
        parsed: ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let submission = self.resolve_job(&view, view.user, &parsed)?;
        let mut response = submit_response(&view.state, view.user, &submission, &parsed);
        response.resolved_spec =
            parsed.draft.resolved_yaml(&parsed.spec.with_confidential_hidden());
        let capacity_warning = unsatisfiable::capacity_warning(&view.state, &submission);
        let Some(plan) = self.plan_job(&view, submission).await? else { return Ok(response) };
        response.plan = Some(plan.message);
        if let Some(warning) = unsatisfiable::dry_run_warning(&plan.state, &plan.explanation) {
            replace_capacity_warning(&mut response.warnings, capacity_warning.as_ref(), warning);
        }
        Ok(response)
    }
}

/// Puts first a dry run's warning that the job can never start. It replaces the less precise one of
/// [`unsatisfiable::capacity_warning`].
fn replace_capacity_warning(
    warnings: &mut Vec<Warning>,
    capacity_warning: Option<&Warning>,
    warning: Warning,
) {
    warnings.retain(|other| Some(other) != capacity_warning);
    warnings.insert(0, warning);
}

/// Resolves a job's workspace, its queue and, if it names one, its pool. The error reports all
/// unknown names together.
fn resolve_workspace_queue_and_pool(
    view: &View,
    parsed: &ParsedJob,
) -> Result<(WorkspaceId, QueueId, Option<PoolId>), Refusal> {
    let state = &view.state;
    let spec = &parsed.spec;
    let mut unknown_names = UnknownNameCollector::default();
    let workspace_name = spec.workspace.as_str();
    let queue_name = spec.queue.as_str();
    // A job that names no workspace gets `default`. If the user is only a viewer there, report that
    // workspace as unusable, so that the error suggests another one.
    let required_role = if parsed.draft.has("workspace") { Role::Viewer } else { Role::User };
    let is_usable = |id: &WorkspaceId| view.has_role(required_role, *id);
    let names = state.workspaces.names().filter(|(_, id)| is_usable(id)).map(|(name, _)| name);
    let id = state.workspaces.find(workspace_name).filter(is_usable);
    let workspace = unknown_names.record_if_unknown("workspace", workspace_name, id, names);
    if workspace.is_none() {
        unknown_names.replace_last_fix(default_workspace::unknown_workspace_fix(view));
    }
    let names = state.queues.names().map(|(name, _)| name);
    let queue: Option<QueueId> =
        unknown_names.record_if_unknown("queue", queue_name, state.queues.find(queue_name), names);
    // `Some(None)`: the job names no pool. `None`: it names one that does not exist.
    let pool: Option<Option<PoolId>> = match &spec.pool {
        None => Some(None),
        Some(pool_name) => {
            let names = state.pools.names().map(|(name, _)| name);
            let id = state.pools.find(pool_name.as_str());
            unknown_names.record_if_unknown("pool", pool_name.as_str(), id, names).map(Some)
        }
    };
    let (Some(workspace), Some(queue), Some(pool)) = (workspace, queue, pool) else {
        unknown_names.into_result()?;
        return Err(Refusal::invalid("spec", "the workspace, queue or pool does not exist"));
    };
    Ok((workspace, queue, pool))
}

/// `State::apply` checks this too, but its rejection names no field.
fn check_dependencies_exist(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> Result<(), Refusal> {
    let is_missing = |id: &JobId| state.jobs.get(*id).is_none_or(|job| job.workspace != workspace);
    let Some(id) = spec.after.jobs().find(is_missing) else { return Ok(()) };
    let problem = format!("job {id} does not exist in this workspace");
    Err(Refusal::about_field(tonic::Code::NotFound, ErrorCode::NotFound, "after", &problem))
}

/// Refuses a `strict` job in a cluster with one coordinator, since any restart of that coordinator
/// would kill the job. A job that sets its own lease duration is accepted.
fn check_strict_with_one_coordinator(isolation: IsolationPolicy) -> Result<(), Refusal> {
    if isolation.class != IsolationClass::Strict || isolation.lease_ms.is_some() {
        return Ok(());
    }
    let problem = "strict ranks are killed within seconds when no coordinator is reachable, and \
                   this cluster has only one: add two more, or set how long it may be \
                   unreachable, such as {class: strict, lease: 1m}";
    Err(Refusal::invalid("isolation", problem))
}

/// The response to a submission or a dry run, with the warnings about the resolved job, but without
/// a job id.
fn submit_response(
    state: &State,
    owner: PrincipalId,
    submission: &JobSubmission,
    parsed: &ParsedJob,
) -> SubmitResponse {
    let mut warnings = spec_warnings(state, submission, &parsed.spec);
    warnings.extend(quota_warning::exceeded_quota_warning(state, owner, submission));
    warnings.extend(secret_binding::shared_account_warning(state, owner, &submission.compiled));
    warnings.extend(unsatisfiable::mixed_models_warning(state, submission));
    warnings.extend(unsatisfiable::topology_warning(state, submission));
    warnings.extend(super::queue_rules::submission_warnings(state, submission, &parsed.draft));
    warnings.extend(vm_paths::missing_workdir_warning(
        state,
        submission,
        &parsed.spec,
        parsed.has_explicit_workdir,
    ));
    warnings.extend(vm_paths::ephemeral_checkpoint_warning(state, submission, &parsed.spec));
    let has_image = submission.compiled.has_image();
    warnings.extend(super::checkpoint_advice::image_workdir_warning(
        &parsed.spec,
        has_image,
        parsed.has_explicit_workdir,
    ));
    SubmitResponse {
        warnings,
        canonical_spec: submission.spec.to_string(),
        isolation: submission.compiled.isolation.class.to_proto().into(),
        // How long the ranks keep running on a partitioned node.
        cut_off_ms: state.partition_survival_ms(&submission.compiled, submission.queue),
        prices: prices::vm_prices(state, &submission.compiled, submission.queue),
        ..SubmitResponse::default()
    }
}

/// The id of the job that a submission created.
fn submitted_job_id(reply: &Reply) -> Result<JobId, Refusal> {
    match reply {
        Reply::Job(job) => Ok(*job),
        other => {
            tracing::error!(?other, "unexpected reply to a submission");
            Err(Refusal::without_error_code(
                tonic::Code::Internal,
                "internal error: the reply to the submission has no job id",
            ))
        }
    }
}

/// The `field` of warnings about GPUs.
const GPUS_FIELD: &str = "resources.gpus";

/// Warnings about a job's spec. They do not prevent its submission.
fn spec_warnings(state: &State, submission: &JobSubmission, spec: &JobSpec) -> Vec<Warning> {
    let mut warnings: Vec<Warning> =
        unsatisfiable::capacity_warning(state, submission).into_iter().collect();
    warnings.extend(unsatisfiable::elastic_warning(state, submission));
    warnings.extend(unsatisfiable::alternative_warnings(state, submission, spec));
    if spec.workdir.is_none() && spec.code.is_none() && !submission.compiled.has_image() {
        let message = "the job has no working directory, so its ranks start in a temporary one, \
                       which is deleted with its files after the attempt";
        let fix = "to keep files, declare `outputs` or set `workdir`";
        let field = "workdir".into();
        warnings.push(Warning { field, message: message.into(), fix: fix.into() });
    }
    warnings.extend(crate::api::volumes::checkpoint_warnings(state, submission.workspace, spec));
    warnings.extend(resume_without_checkpoint_warning(spec));
    warnings.extend(secret_in_env_warning(spec));
    warnings.extend(repeated_trials::warning(state, submission, spec));
    warnings
        .extend(super::checkpoint_advice::overlapping_attempts_warning(spec, &submission.compiled));
    let shapes =
        std::iter::once(&submission.compiled.shape).chain(&submission.compiled.other_shapes);
    let mut groups = shapes.flat_map(|shape| &shape.groups);
    if groups.any(|group| matches!(group.gpus.count, GpuQuantity::Part(_))) {
        let message = "fractional GPUs are accounted, but not enforced: jobs that share a GPU can \
                       use all of it";
        let fix = "stay within your share, or request whole GPUs";
        warnings.push(Warning {
            field: GPUS_FIELD.into(),
            message: message.into(),
            fix: fix.into(),
        });
    }
    warnings
}

/// A warning if a job sets `auto_resume`, but has no checkpoint to resume from. Arrays and short
/// jobs get no warning, since their tasks are cheap to repeat.
fn resume_without_checkpoint_warning(spec: &JobSpec) -> Option<Warning> {
    let is_short = spec.time_limit.is_some_and(|limit| limit.ms() <= SHORT_TIME_LIMIT_MS_MAX);
    if spec.auto_resume != Some(true) || spec.checkpoint.is_some() || spec.is_array() || is_short {
        return None;
    }
    let message = "the job has no checkpoints, so each restart begins from the start, unless \
                   the program resumes automatically";
    // The steps of a job without code run in a shared directory, which needs no snapshots.
    let fix = if spec.launch == Launch::Steps && spec.code.is_none() {
        "set checkpoint.dir to the directory in which the program saves, and checkpoint.format"
    } else {
        "set checkpoint: true, in a job with code"
    };
    Some(Warning { field: "auto_resume".into(), message: message.into(), fix: fix.into() })
}

/// A warning if an environment variable seems to contain a secret.
fn secret_in_env_warning(spec: &JobSpec) -> Option<Warning> {
    let names: Vec<&str> = spec.confidential_env_names().collect();
    let message = format!(
        "{}: job specs are stored in the cluster's logs and backups, and must not contain a \
         secret",
        names.join(", ")
    );
    let first_name = names.first()?;
    let fix = format!(
        "run yard secret set NAME --personal, and replace the variable with secrets: \
         {{{first_name}: {{secret: NAME, as: env}}}}; or pass it from your shell: --secret \
         {first_name}"
    );
    Some(Warning { field: "env".into(), message, fix })
}

#[cfg(test)]
mod tests {
    use super::{Warning, replace_capacity_warning};

    #[test]
    fn a_dry_run_replaces_only_the_capacity_warning() {
        let warning = |field: &str, message: &str| Warning {
            field: field.into(),
            message: message.into(),
            fix: String::new(),
        };
        let unrelated_warnings = ["env", "auto_resume", "search.samples", "roles.ps", "quota"]
            .map(|field| warning(field, "unrelated"));
        for capacity_field in ["", "roles.trainer", "spot"] {
            let capacity = warning(capacity_field, "too few nodes");
            let mut warnings = vec![capacity.clone()];
            warnings.extend_from_slice(&unrelated_warnings);
            replace_capacity_warning(
                &mut warnings,
                Some(&capacity),
                warning("", "can never start"),
            );
            assert_eq!(warnings[0].message, "can never start");
            assert_eq!(warnings[1..], unrelated_warnings);
        }
    }
}

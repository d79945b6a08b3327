//! Submission of jobs: from the text of a job file to a command, with every problem told at once.

mod default_workspace;
mod image_defaults;
mod input_binding;
mod old_agents;
mod prices;
mod quota_warning;
mod unknown_names;
pub(super) mod unsatisfiable;
pub(super) mod vm_paths;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::code::code_ref;
use crate::api::secrets;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::limits::JOB_FILE_SMALL_BYTES;
use crate::member::user_limits::UserPermit;
use crate::volumes;
use input_binding::Submission;
use std::io;
use std::sync::Arc;
use unknown_names::ProblemCollector;
use yard_common::gpu::GpuCount;
use yard_common::id::{JobId, PoolId, PrincipalId, QueueId, RequestId, WorkspaceId};
use yard_common::spec::confidential::HIDDEN;
use yard_common::spec::each::Each;
use yard_common::spec::run::InheritEnv;
use yard_common::spec::storage::Output;
use yard_common::spec::{Draft, Features, JobSpec};
use yard_convert::ToProto;
use yard_core::command::{Actor, Command, Envelope, JobCommand, Rejection, Reply, Role, Submit};
use yard_core::feature;
use yard_core::job::{Context, Isolation, IsolationClass, compile};
use yard_core::launch::{self, CodeRef, Sources};
use yard_core::state::{Job, Made, State};
use yard_proto::v1::{SpecFormat, SubmitRequest, SubmitResponse, Warning};
use yard_proto::{convert, v1};
use yard_runtime::digest::Hash;
use yard_scheduler::{Explanation, Policy, explain};

/// The name of a job file in messages.
const FILE_NAME_BYTES_MAX: usize = 4_096;

/// A job file that was read.
struct ParsedJob {
    draft: Draft,
    spec: JobSpec,
    /// The spec in its canonical form.
    canonical: Box<str>,
    /// The files that travel with it.
    code: Option<CodeRef>,
    /// The hash of the one that lists its packages; none: it has none, or this member lacks them.
    packages: Option<Hash>,
    /// Whether it says where its ranks start.
    names_workdir: bool,
    /// Variables that are not for the image of a pool.
    env_of_machine: Vec<String>,
}

impl ParsedJob {
    /// Reads the text of a job. `workspace` replaces `default` if the job names no workspace.
    fn new(
        request: &SubmitRequest,
        features: &Features,
        workspace: Option<&str>,
    ) -> Result<ParsedJob, Refusal> {
        let file: String = request.file_name.chars().take(FILE_NAME_BYTES_MAX / 4).collect();
        let file = (!file.is_empty()).then_some(file.as_str());
        let text = request.spec.as_bytes();
        let mut draft = match request.format() {
            // JSON is a part of YAML.
            SpecFormat::Unspecified | SpecFormat::Yaml | SpecFormat::Json => {
                Draft::read(text, file)
            }
            SpecFormat::Script => {
                let mut draft = Draft::read_script(text, file);
                draft.set_text("command", &request.spec, "script");
                draft
            }
        };
        if !request.workspace.is_empty() {
            draft.set("workspace", &request.workspace, "--workspace");
        } else if let Some(workspace) = workspace.filter(|_| !draft.has("workspace")) {
            draft.set_text("workspace", workspace, "your role");
        }
        let is_named = draft.has("workdir") || draft.has("code");
        if !is_named && !request.submit_dir.is_empty() {
            draft.set_text("workdir", &request.submit_dir, "submit_dir");
        }
        let spec = draft.validate(features).map_err(|problems| Refusal::from(&problems))?;
        let each = spec.array.as_ref().and_then(|array| array.each.as_ref());
        if let Some(Each::File(path)) = each {
            // Whether the server has such a file is nobody's business.
            let problem = format!(
                "{path} is a file on the submitting host: the client reads it and sends its \
                 rows, as `yard submit` does; or write the rows here, as a list of mappings"
            );
            return Err(Refusal::invalid("array.each", &problem));
        }
        if spec.inherit_env != InheritEnv::NONE {
            let problem = "the field names environment variables of the submitting host: \
                           the client reads them and sends them in env, as `yard submit` of \
                           this version does; upgrade yard, or set them in env";
            return Err(Refusal::invalid("inherit_env", problem));
        }
        check_outputs(&spec)?;
        check_hidden(&spec)?;
        check_mount_paths(&spec)?;
        let canonical = spec.to_json().into();
        let code = request.code.as_ref().filter(|_| spec.code.is_some());
        let code = code.map(code_ref).transpose()?;
        let is_listed = |name: &String| request.env_of_machine.contains(name);
        let env_of_machine = spec.env.keys().map(ToString::to_string).filter(is_listed).collect();
        let packages = None;
        let names_workdir = is_named;
        Ok(ParsedJob { draft, spec, canonical, code, packages, names_workdir, env_of_machine })
    }
}

impl Api {
    /// Takes a job, or only checks it.
    pub(crate) async fn submit_job(
        &self,
        who: &ApiCaller,
        request: SubmitRequest,
    ) -> Result<SubmitResponse, Refusal> {
        let long = self.long_file(who, &request).await?;
        let format = request.format();
        let dry_run = request.dry_run;
        let request_id = request.request_id.clone();
        let workspace = self.default_workspace(who).await?;
        let mut read = self.read_job(request, long.as_ref(), workspace).await?;
        self.bind(who, &mut read, Submission::New(&request_id)).await?;
        read.packages = self.packages_of(who, &read).await;
        let told = match format {
            // The canonical form: whoever made it has read the text of the user.
            SpecFormat::Json => Vec::new(),
            SpecFormat::Unspecified | SpecFormat::Yaml | SpecFormat::Script => {
                read.draft.warnings()
            }
        };
        let mut answer = if dry_run {
            self.validate_only(who, read).await?
        } else {
            let id = convert::request_id(&request_id)?;
            let taken = self.accept_job(who, &request_id, &read).await;
            self.or_first_answer(who, id, &read, taken, |_, _| true).await?
        };
        let warning = |yard_common::spec::Warning { field, message, fix, .. }| Warning {
            field,
            message,
            fix,
        };
        answer.warnings.extend(told.into_iter().map(warning));
        Ok(answer)
    }

    /// Binds the inputs that name other jobs.
    async fn bind(
        &self,
        who: &ApiCaller,
        read: &mut ParsedJob,
        to: Submission<'_>,
    ) -> Result<(), Refusal> {
        if let Some(spec) = self.bind_inputs(who, (&read.spec, read.code.as_ref()), to).await? {
            (read.canonical, read.spec) = (spec.to_json().into(), spec);
        }
        Ok(())
    }

    /// Only checks a job.
    async fn validate_only(
        &self,
        who: &ApiCaller,
        read: ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let (view, submit) = self.resolve_fresh(who, &read).await?;
        let answer = answer_to(&view.state, view.user, &submit, &read);
        let answer = self.simulate_submission(view, submit, answer).await?;
        let resolved_spec = read.draft.print_resolved(&read.spec);
        Ok(SubmitResponse { resolved_spec, ..answer })
    }

    async fn accept_job(
        &self,
        who: &ApiCaller,
        request_id: &[u8],
        read: &ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let (view, submit) = self.resolve_fresh(who, read).await?;
        self.hold_files(&view.state, view.user, read).await?;
        if view.state.check_room_for(view.user, &submit).is_err() {
            // Surely too much is told at once. The log would carry its text to all members first.
            let View { state, user, .. } = self.view(who, None).await?;
            let checked = state.check_room_for(user, &submit);
            checked.map_err(|rejection| Refusal::from_rejection(&rejection, &state))?;
        }
        let answer = answer_to(&view.state, view.user, &submit, read);
        let command = Command::Job(JobCommand::Submit(Box::new(submit)));
        let written = self.change(who, request_id, command).await?;
        let job_id = job_of(&written.reply)?.0;
        Ok(SubmitResponse { job_id, applied_index: written.index.0, ..answer })
    }

    /// Replaces a job of which nothing has started.
    pub(crate) async fn replace_job(
        &self,
        who: &ApiCaller,
        request: v1::ReplaceRequest,
    ) -> Result<SubmitResponse, Refusal> {
        let new = request.new.unwrap_or_default();
        let request_id = new.request_id.clone();
        let long = self.long_file(who, &new).await?;
        let workspace = self.workspace_of_job(who, request.job_id).await?;
        let mut read = self.read_job(new, long.as_ref(), workspace).await?;
        self.bind(who, &mut read, Submission::Replace(request.job_id)).await?;
        read.packages = self.packages_of(who, &read).await;
        let id = convert::request_id(&request_id)?;
        let job_id = request.job_id;
        let revision = request.revision;
        let replaced = self.put_job(who, &request_id, (job_id, revision), &read).await;
        let found = |job: &Job, id: JobId| id.0 == job_id && job.revision > revision;
        self.or_first_answer(who, id, &read, replaced, found).await
    }

    async fn put_job(
        &self,
        who: &ApiCaller,
        request_id: &[u8],
        (job_id, revision): (u64, u32),
        read: &ParsedJob,
    ) -> Result<SubmitResponse, Refusal> {
        let view = self.view(who, None).await?;
        let (job, record) = view.job(job_id)?;
        let submit = self.resolve(&view, record.owner, read)?;
        self.hold_files(&view.state, record.owner, read).await?;
        let answer = answer_to(&view.state, record.owner, &submit, read);
        let command = JobCommand::Replace { job, revision, new: Box::new(submit) };
        let written = self.change(who, request_id, Command::Job(command)).await?;
        Ok(SubmitResponse { job_id: job.0, applied_index: written.index.0, ..answer })
    }

    /// The answer to a request; if it is refused, the one that the same request got before.
    ///
    /// A retry compiles to another command than the first try did, where a delay counts from
    /// another moment or a name stands for something else by now. What tells it from another
    /// request under the same id is the text of the job, which the state keeps. `found`: whether
    /// the request can have made the job what it is.
    async fn or_first_answer(
        &self,
        who: &ApiCaller,
        request: RequestId,
        read: &ParsedJob,
        answer: Result<SubmitResponse, Refusal>,
        found: impl Fn(&Job, JobId) -> bool,
    ) -> Result<SubmitResponse, Refusal> {
        let Err(refusal) = answer else { return answer };
        if refusal.is_unavailable() {
            // Nobody who knows is reached from here. Whoever asks may reach another member.
            return Err(refusal);
        }
        let Ok(view) = self.view(who, None).await else { return Err(refusal) };
        let known = view.state.dedup.get(Actor::User(view.user), request);
        let id = match known.map(|answer| &answer.made) {
            Some(Made::Job(id) | Made::Other(_, Reply::Job(id))) => *id,
            Some(Made::Other(..)) | None => return Err(refusal),
        };
        let is_it = |text: &str| {
            *text == *read.canonical
                || image_defaults::could_derive_from(text, &read.spec, &read.env_of_machine)
        };
        let job = view.state.jobs.get(id).filter(|job| is_it(&job.spec) && found(job, id));
        let Some(job) = job else { return Err(refusal) };
        Ok(SubmitResponse {
            job_id: id.0,
            canonical_spec: job.spec.to_string(),
            prices: prices::of_job(&view.state, &job.plan, job.queue),
            applied_index: view.applied_index(),
            ..SubmitResponse::default()
        })
    }

    /// The turn of a long job file among those of its user; none for a short one. It is held until
    /// the job is in the log, which so never holds many that others would wait behind.
    async fn long_file(
        &self,
        who: &ApiCaller,
        request: &SubmitRequest,
    ) -> Result<Option<Arc<UserPermit>>, Refusal> {
        let bytes = request.spec.len();
        if bytes <= JOB_FILE_SMALL_BYTES {
            return Ok(None);
        }
        Ok(Some(Arc::new(self.user_limits.long_file(who.user()?, bytes).await)))
    }

    /// Reads the text of a job. A long one takes tens of milliseconds, for which the threads that
    /// serve the log and the leases must not wait.
    async fn read_job(
        &self,
        request: SubmitRequest,
        long: Option<&Arc<UserPermit>>,
        workspace: Option<String>,
    ) -> Result<ParsedJob, Refusal> {
        let features = self.features;
        let parse = move || ParsedJob::new(&request, &features, workspace.as_deref());
        let Some(long) = long else { return parse() };
        let turn = Arc::clone(long);
        let reader = self.user_limits.reader().await;
        let work = move || -> io::Result<Result<ParsedJob, Refusal>> {
            let _held = (turn, reader);
            Ok(parse())
        };
        run_blocking(&*self.env, work).await.map_err(|error| {
            tracing::error!(%error, "cannot parse a job file");
            Refusal::plain(
                tonic::Code::Internal,
                "cannot parse the job file; see the coordinator's log",
            )
        })?
    }

    /// The hash of the file that lists the packages of a job. By it the scheduler finds nodes that
    /// have them.
    async fn packages_of(&self, who: &ApiCaller, read: &ParsedJob) -> Option<Hash> {
        let file = &read.spec.python.as_ref()?.file;
        let code = read.code.as_ref()?;
        let list = self.packs.list((who.user().ok()?, code.tree)).await.ok()??;
        let manifest = self.manifest(list).await.ok()?;
        let mut files = manifest.files();
        files.find_map(|(entry, content)| {
            (entry.path == file.as_str().as_bytes()).then_some(content.sha256)
        })
    }

    /// Makes sure that the files of a job are there before it is.
    async fn hold_files(
        &self,
        state: &State,
        owner: PrincipalId,
        read: &ParsedJob,
    ) -> Result<(), Refusal> {
        match &read.code {
            // Earlier members know of none, and apply refuses the job.
            Some(_) if state.feature_level < feature::JOB_DATA => Ok(()),
            Some(code) => self.hold_code(owner, code).await,
            None if read.spec.code.is_none() => Ok(()),
            None => {
                let problem = "the job's code was not uploaded: upgrade yard, which uploads it; or \
                     remove the field";
                Err(Refusal::invalid("code", problem))
            }
        }
    }

    /// Turns names into what they name. Names rarely change: the state as it is here mostly does,
    /// and a name that it lacks is looked for in one that is not stale.
    async fn resolve_fresh(
        &self,
        who: &ApiCaller,
        read: &ParsedJob,
    ) -> Result<(View, Submit), Refusal> {
        let view = self.local_view(who)?;
        if let Ok(submit) = self.resolve(&view, view.user, read) {
            return Ok((view, submit));
        }
        let view = self.view(who, None).await?;
        let submit = self.resolve(&view, view.user, read)?;
        Ok((view, submit))
    }

    /// Turns names into what they name. `owner`: whose job it is.
    fn resolve(
        &self,
        view: &View,
        owner: PrincipalId,
        read: &ParsedJob,
    ) -> Result<Submit, Refusal> {
        let state = &view.state;
        let spec = &read.spec;
        volumes::check(spec, &self.inline_mounts)
            .map_err(|(field, problem)| Refusal::invalid(&field, &problem))?;
        let mut found = ProblemCollector::default();
        let workspace = spec.workspace.as_str();
        let queue = spec.queue.as_str();
        // A user who can only view `default` did not choose it, and must name another workspace.
        let role = if read.draft.has("workspace") { Role::Viewer } else { Role::User };
        let mine = |id: &WorkspaceId| view.has(role, *id);
        let names = state.workspaces.names().filter(|(_, id)| mine(id)).map(|(name, _)| name);
        let id = state.workspaces.find(workspace).filter(mine);
        let workspace = found.name("workspace", workspace, id, names);
        if workspace.is_none() {
            found.replace_fix(default_workspace::fix(view));
        }
        let names = state.queues.names().map(|(name, _)| name);
        let queue: Option<QueueId> = found.name("queue", queue, state.queues.find(queue), names);
        let pool: Option<Option<PoolId>> = match &spec.pool {
            None => Some(None),
            Some(pool) => {
                let names = state.pools.names().map(|(name, _)| name);
                found.name("pool", pool.as_str(), state.pools.find(pool.as_str()), names).map(Some)
            }
        };
        let (Some(workspace), Some(queue), Some(pool)) = (workspace, queue, pool) else {
            found.check()?;
            return Err(Refusal::invalid("spec", "the workspace, queue or pool does not exist"));
        };
        let of_pool = state.default_image(pool, queue);
        let completed = image_defaults::with_image_defaults(
            spec,
            of_pool,
            read.names_workdir,
            &read.env_of_machine,
        )?;
        let spec = completed.as_ref().unwrap_or(spec);
        crate::api::volumes::check(state, workspace, spec)?;
        secrets::check(state, workspace, spec)?;
        crate::api::services::portal::check_webhooks(state, spec)?;
        let rows = spec.array.as_ref().and_then(|array| array.rows()).unwrap_or(0);
        let volume = |name: &str| launch::volume(state, workspace, name);
        let sources = Sources { code: read.code.as_ref(), volume: &volume };
        let owner = state.principals.get(owner);
        let account = owner.map_or("", |owner| owner.unix.as_deref().unwrap_or(&owner.name));
        let wall_ms = self.env.wall_ms();
        let packages = read.packages;
        let level = state.feature_level;
        let context = Context { pool, wall_ms, rows, sources, account, packages, level };
        let mut plan = old_agents::avoid(state, queue, compile(spec, &context).at_level(level));
        if !read.draft.names_isolation() {
            plan.isolation.class = state.default_isolation(pool, queue);
        } else if state.membership.is_alone() {
            check_strict(plan.isolation)?;
        }
        Ok(Submit {
            workspace,
            queue,
            experiment: spec.experiment.as_ref().map(|name| name.as_str().to_string()),
            plan,
            spec: completed.map_or_else(|| read.canonical.clone(), |spec| spec.to_json().into()),
        })
    }

    /// Tries a job on a copy of the state: what would be refused is, and what would wait for ever
    /// is told with numbers.
    async fn simulate_submission(
        &self,
        view: View,
        submit: Submit,
        mut answer: SubmitResponse,
    ) -> Result<SubmitResponse, Refusal> {
        let request = u128::from(self.env.random()) << 64 | u128::from(self.env.random());
        let state = view.state.clone();
        let user = view.user;
        let now_ms = view.now_ms();
        let policy = Policy { locality: self.sessions.locality(), ..Policy::default() };
        let Some(leader) = state.leader else { return Ok(answer) };
        let envelope = Envelope {
            actor: Actor::User(user),
            leader,
            stamp: self.now(&state),
            request: Some(RequestId::from_u128(request)),
        };
        let permit = self.dry_runs.enter().await?;
        let work = move || -> io::Result<Result<Option<(Explanation, State)>, Rejection>> {
            let _permit = permit;
            let mut trial = Arc::unwrap_or_clone(state);
            let command = Command::Job(JobCommand::Submit(Box::new(submit)));
            let reply = trial.apply(trial.applied, &envelope, &command).reply;
            Ok(reply.map(|reply| match reply {
                Reply::Job(job) => {
                    let first = trial.jobs[job].tasks.range().first;
                    explain(&trial, trial.now_ms(), &policy, job, first).zip(Some(trial))
                }
                _ => None,
            }))
        };
        let rehearsed = run_blocking(&*self.env, work).await;
        let rehearsed = rehearsed.map_err(|error| {
            tracing::error!(%error, "dry run failed");
            Refusal::plain(
                tonic::Code::Internal,
                "cannot complete the dry run; see the coordinator's log",
            )
        })?;
        let Some((found, trial)) = rehearsed? else { return Ok(answer) };
        let sees = |job| view.sees_job(job);
        answer.plan = Some(super::explain::message::explanation(&trial, &found, now_ms, &sees));
        if let Some(warning) = unsatisfiable::dry_run_warning(&trial, &found) {
            // These hold on whatever machine it comes to run.
            let kept = [GPUS, "checkpoint.dir", "workdir", "place.within", quota_warning::FIELD];
            answer.warnings.retain(|one| kept.contains(&one.field.as_str()));
            answer.warnings.insert(0, warning);
        }
        Ok(answer)
    }
}

/// Refuses a strict job that any restart of the only coordinator would end.
fn check_strict(isolation: Isolation) -> Result<(), Refusal> {
    if isolation.class != IsolationClass::Strict || isolation.lease_ms.is_some() {
        return Ok(());
    }
    let problem = "strict ranks are killed within seconds when no coordinator is reachable, and \
                   this cluster has only one: add two more, or set how long it may be \
                   unreachable, such as {class: strict, lease: 1m}";
    Err(Refusal::invalid("isolation", problem))
}

/// What a job is told before it is taken, and as it is.
fn answer_to(
    state: &State,
    owner: PrincipalId,
    submit: &Submit,
    read: &ParsedJob,
) -> SubmitResponse {
    let mut warnings = warnings_of(state, submit, &read.spec);
    warnings.extend(quota_warning::warning(state, owner, submit));
    warnings.extend(unsatisfiable::topology_warning(state, submit));
    warnings.extend(vm_paths::missing_workdir(state, submit, &read.spec, read.names_workdir));
    warnings.extend(vm_paths::ephemeral_results(state, submit, &read.spec));
    let has_image = submit.plan.has_image();
    let is_named = read.names_workdir;
    warnings
        .extend(super::checkpoint_notes::outside_image_workdir(&read.spec, has_image, is_named));
    SubmitResponse {
        warnings,
        canonical_spec: submit.spec.to_string(),
        isolation: submit.plan.isolation.class.to_proto().into(),
        cut_off_ms: state.cut_off_ms(&submit.plan, submit.queue),
        prices: prices::of_job(state, &submit.plan, submit.queue),
        ..SubmitResponse::default()
    }
}

/// Refuses what is shown in the place of a secret: the job would run with it.
fn check_hidden(spec: &JobSpec) -> Result<(), Refusal> {
    let is_hidden = |name: &str| {
        spec.env.iter().any(|(one, value)| one.as_str() == name && value.as_str() == HIDDEN)
    };
    let Some(name) = spec.confidential().find(|name| is_hidden(name)) else { return Ok(()) };
    let problem = format!(
        "{HIDDEN} is the placeholder of a hidden value: ask the owner of the original job to \
         submit it, or write your own value"
    );
    Err(Refusal::invalid(&format!("env.{name}"), &problem))
}

/// Refuses mounts that overlap the default directory of agents. Each agent checks its actual one.
fn check_mount_paths(spec: &JobSpec) -> Result<(), Refusal> {
    const AGENT_DIRECTORY: &str = "/var/lib/yard/agent";
    for (index, mount) in spec.mounts.iter().enumerate() {
        let path = mount.path.as_str();
        if mount.covers(AGENT_DIRECTORY) || std::path::Path::new(path).starts_with(AGENT_DIRECTORY)
        {
            let problem = format!(
                "{path} would hide the agent's own files in {AGENT_DIRECTORY}; mount below /mnt \
                 or /data"
            );
            return Err(Refusal::invalid(&format!("mounts[{index}].path"), &problem));
        }
    }
    Ok(())
}

/// Refuses relative paths of outputs that have no meaning, or that a node cannot collect.
fn check_outputs(spec: &JobSpec) -> Result<(), Refusal> {
    let workdir = spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
    for (name, output) in &spec.outputs.0 {
        let problem = match output {
            Output::Under { under, .. } if !under.as_str().starts_with('/') => format!(
                "{under} is not an absolute path; for a file or directory below the working \
                 directory, write {name}: {{path: {under}}}"
            ),
            Output::Workdir(path) if workdir.starts_with('/') => {
                let full = format!("{}/{path}", workdir.trim_end_matches('/'));
                if !spec.mounts.iter().any(|mount| mount.covers(&full)) {
                    continue;
                }
                format!("{path} is on a volume, where it stays; write {name}: {{path: {full}}}")
            }
            Output::Default | Output::Under { .. } | Output::Path(_) | Output::Workdir(_) => {
                continue;
            }
        };
        return Err(Refusal::invalid(&format!("outputs.{name}"), &problem));
    }
    Ok(())
}

/// The job that a reply names.
fn job_of(reply: &Reply) -> Result<JobId, Refusal> {
    match reply {
        Reply::Job(job) => Ok(*job),
        other => {
            tracing::error!(?other, "unexpected reply to a submission");
            Err(Refusal::plain(
                tonic::Code::Internal,
                "internal error: the reply to the submission has no job id",
            ))
        }
    }
}

/// The field of GPUs.
const GPUS: &str = "resources.gpus";

/// What is told of a job that is taken all the same.
fn warnings_of(state: &State, submit: &Submit, spec: &JobSpec) -> Vec<Warning> {
    let mut warnings: Vec<Warning> = unsatisfiable::warning(state, submit).into_iter().collect();
    warnings.extend(unsatisfiable::elastic_warning(state, submit));
    warnings.extend(unsatisfiable::alternative_warnings(state, submit, spec));
    if spec.workdir.is_none() && spec.code.is_none() && !submit.plan.has_image() {
        let message = "the job has no working directory, so its ranks start in a temporary one, \
                       which is deleted with its files after the attempt";
        let fix = "set workdir, or send submit_dir";
        let field = "workdir".into();
        warnings.push(Warning { field, message: message.into(), fix: fix.into() });
    }
    warnings.extend(crate::api::volumes::notes(state, submit.workspace, spec));
    warnings.extend(in_env(spec));
    warnings.extend(super::checkpoint_notes::warnings(spec, &submit.plan));
    let shapes = std::iter::once(&submit.plan.shape).chain(&submit.plan.any_of);
    let mut groups = shapes.flat_map(|shape| &shape.groups);
    if groups.any(|group| matches!(group.gpus.count, GpuCount::Part(_))) {
        let message = "fractional GPUs are accounted, but not enforced: jobs that share a GPU can \
                       use all of it";
        let fix = "stay within your share, or request whole GPUs";
        warnings.push(Warning { field: GPUS.into(), message: message.into(), fix: fix.into() });
    }
    warnings
}

/// A warning, if a value of the environment looks like a secret.
fn in_env(spec: &JobSpec) -> Option<Warning> {
    let names: Vec<&str> = spec.confidential().collect();
    let message = format!(
        "{}: job specs are stored in the cluster's logs and backups, and must not contain a \
         secret",
        names.join(", ")
    );
    let first = names.first()?;
    let fix = format!(
        "run yard secret set NAME, and replace the variable with secrets: {{{first}: \
         {{secret: NAME, as: env}}}}"
    );
    Some(Warning { field: "env".into(), message, fix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_hides_a_secret_is_no_value_of_it() {
        let check = |env: &str| {
            let yaml = format!("command: x\nenv: {{{env}}}");
            check_hidden(&JobSpec::from_yaml(&yaml).unwrap())
        };
        assert!(check("HF_TOKEN: '***'").is_err());
        assert!(check("HF_TOKEN: hf_1, STARS: '***'").is_ok());
    }
}

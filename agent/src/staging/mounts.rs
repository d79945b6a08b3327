//! The stage that mounts a job's volumes on the node, once for all jobs that use them. The prepare
//! step of the same name then binds them into the job's mount namespace.

use super::{Stage, StageFuture, StagedAssignment, secrets};
use crate::driver::PreflightFailure;
use crate::volume_health::{JobLog, describe_error};
use std::path::Path;
use yard_agent_base::account::identity_of;
use yard_agent_base::cgroup::GroupLimits;
use yard_agent_base::paths::tag;
use yard_agent_base::secret_files::Values;
use yard_agent_images::OnVolume;
use yard_agent_volumes::mounts::{
    BINDS, Bind, Binds, CLIENT_CGROUP, Failure, HelperRequest, MountRequest, Operation, ROOT,
    Source, client_errors, flush, kind_of, limitation, mount_key, pending_files, release,
};
use yard_common::cause::PrepareStep;
use yard_common::spec::JobSpec;
use yard_core::launch::{LaunchSpec, MountSpec};

/// The maximum number of files that a message about failed uploads names.
const LOST_FILES_SHOWN: usize = 10;

pub(super) struct Mounts;

impl Stage for Mounts {
    fn name(&self) -> &'static str {
        "mounts"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        !launch.mounts.is_empty()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), PreflightFailure>> {
        Box::pin(async move {
            let root = staged.context.paths.root();
            // Mount points have no symlinks, but the configured directory may.
            let real_root = root.canonicalize().unwrap_or_else(|_| root.into());
            let hides_agent_files = |spec: &&MountSpec| {
                let target = Path::new(&*spec.target);
                let overlaps = |agent_dir: &Path| {
                    agent_dir.starts_with(target) || target.starts_with(agent_dir)
                };
                target.is_absolute() && (overlaps(root) || overlaps(&real_root))
            };
            if let Some(spec) = staged.launch.mounts.iter().find(hides_agent_files) {
                let why = format!(
                    "mounts: {}: the path would hide the agent's own files on this node; \
                     mount it elsewhere",
                    spec.target
                );
                return Err(PreflightFailure { step: PrepareStep::Setup, why });
            }
            let secrets = if staged.launch.mounts.iter().any(|spec| spec.secret.is_some()) {
                secrets::fetch_all(staged, PrepareStep::Mount).await?
            } else {
                Values(Vec::new())
            };
            let result = mount_volumes(staged, secrets).await;
            result.map_err(|Failure { why, is_job_fault }| {
                let step = if is_job_fault { PrepareStep::Setup } else { PrepareStep::Mount };
                PreflightFailure { step, why }
            })
        })
    }

    /// Flushes the writable volumes, so that their servers have all data before the assignment is
    /// reported as reaped.
    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut lost = Vec::new();
            let log = last_log(staged);
            for (bind, directory) in mounted(staged) {
                let losses = if bind.read_only {
                    Vec::new()
                } else {
                    flush_volume(staged, &directory).await
                };
                let target_path = display_path(&bind);
                let losses: Vec<_> =
                    losses.iter().map(|loss| format!("mounts: {target_path}: {loss}")).collect();
                if let Some(log) = &log {
                    if let Some(note) = limitation(&directory)
                        && log.tail_contains("Input/output error")
                    {
                        log.append(&format!("mounts: {target_path}: note: {note}"));
                    }
                    losses.iter().for_each(|loss| log.append(loss));
                }
                lost.extend(losses);
            }
            lost
        })
    }

    fn save_timed_out(&self, staged: &StagedAssignment) {
        let Some(log) = last_log(staged) else { return };
        for (bind, directory) in mounted(staged).filter(|(bind, _)| !bind.read_only) {
            let target_path = display_path(&bind);
            log.append(&format!(
                "mounts: {target_path}: the flush timed out; recent writes may be lost"
            ));
            if let Some(files) = lost_files(&directory) {
                log.append(&format!("mounts: {target_path}: {files}"));
            }
        }
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            // Without the record of binds, nothing was mounted.
            let Some(binds) = read_binds(&staged.shim_path) else { return };
            let user = tag(staged.orders.id);
            for bind in binds.mounts.iter().rev() {
                if let Source::Volume(directory) = &bind.source {
                    let is_silent = staged.context.volumes.is_unresponsive(directory);
                    release(&staged.context.program, directory, &user, is_silent).await;
                }
            }
        })
    }
}

/// Flushes a volume. Returns the reasons why its server may lack writes of the job.
async fn flush_volume(staged: &StagedAssignment, directory: &str) -> Vec<String> {
    let flushed = flush(&staged.context.program, directory).await;
    let mut errors = client_errors(directory, &tag(staged.orders.id));
    errors.retain(|error| !error.is_retried() || flushed.is_err());
    let mut losses: Vec<String> = errors.iter().map(describe_error).collect();
    let Err(why) = flushed else { return losses };
    losses.push(format!("{why}; the most recent writes may be lost"));
    losses.extend(lost_files(directory));
    losses
}

/// A message that names the files of a volume that were not uploaded, if there are any.
fn lost_files(directory: &str) -> Option<String> {
    let pending = pending_files(directory);
    let names = pending.iter().take(LOST_FILES_SHOWN).map(|name| name.escape_debug().to_string());
    let names = names.collect::<Vec<String>>().join(", ");
    let count = pending.len();
    let suffix = if count > LOST_FILES_SHOWN { ", ..." } else { "" };
    (count > 0).then(|| format!("files that were not uploaded ({count}): {names}{suffix}"))
}

/// The assignment's binds of volumes that the node mounts, each with its volume's directory.
fn mounted(staged: &StagedAssignment) -> impl Iterator<Item = (Bind, String)> + use<> {
    let binds = read_binds(&staged.shim_path).into_iter().flat_map(|binds| binds.mounts);
    binds.filter_map(|bind| match &bind.source {
        Source::Volume(directory) => {
            let directory = directory.clone();
            Some((bind, directory))
        }
        Source::Local(_) | Source::Memory(_) => None,
    })
}

/// The path of a mount as the job wrote it.
fn display_path(bind: &Bind) -> &str {
    let relative = bind.target.strip_prefix(ROOT).and_then(|rest| rest.strip_prefix('/'));
    relative.unwrap_or(&bind.target)
}

/// The log of an assignment's last task.
fn last_log(staged: &StagedAssignment) -> Option<JobLog> {
    let last = staged.orders.chain.tasks().count().checked_sub(1)?;
    JobLog::of(&staged.context.paths, &staged.orders, last)
}

async fn mount_volumes(staged: &StagedAssignment, secrets: Values) -> Result<(), Failure> {
    let login = staged.orders.assignment.login.clone();
    let dropped_groups = staged.orders.settings.dropped_groups.clone();
    // The account lookup can block.
    let account = move || login.map_or(Ok(None), |login| identity_of(&login, &dropped_groups));
    let account = tokio::task::spawn_blocking(account).await.map_err(|error| error.to_string())?;
    let identity = account.map_err(|error| error.to_string())?;
    let agent_ids = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let owner = identity.as_ref().map_or(agent_ids, |identity| (identity.uid, identity.gid));
    let groups = identity.map_or_else(|| vec![agent_ids.1], |identity| identity.groups);
    let scratch = staged.context.paths.scratch(staged.orders.assignment.job, staged.orders.id);
    // Mounts that the job did not request come from its pool.
    let job = JobSpec::from_json(&staged.orders.assignment.spec).ok();
    let requested = job.iter().flat_map(|job| &job.mounts);
    let requested: Vec<&str> = requested.map(|mount| mount.path.as_str()).collect();
    let mut volumes = Vec::new();
    let mut binds =
        Binds { owner, groups, scratch: scratch.to_string_lossy().into(), mounts: Vec::new() };
    for spec in &staged.launch.mounts {
        let failed = |why| format!("mounts: {}: {why}", spec.target);
        let (source, order) = source_of(staged, spec, owner, &secrets).map_err(failed)?;
        if let Source::Local(directory) = &source {
            let context = &staged.context;
            context.file_server.check(directory, context.paths.root()).await.map_err(failed)?;
        }
        volumes.extend(order.map(|order| (&spec.target, order)));
        binds.mounts.push(bind(spec, source, requested.contains(&&*spec.target)));
    }
    // Record the binds before mounting, so that `release` can find every mount.
    let bytes = minicbor::to_vec(&binds).expect("writing to memory does not fail");
    let written = std::fs::write(staged.shim_path.join(BINDS), bytes);
    written.map_err(|error| format!("cannot record the job's mounts: {error}"))?;
    for (target, order) in volumes {
        let mounted = staged.context.volumes.mount(&staged.context.program, &order).await;
        mounted.map_err(|failure| {
            let why = format!("mounts: {target}: {}", failure.why);
            Failure { why, ..failure }
        })?;
    }
    Ok(())
}

/// The bind source of a volume, and the order that mounts it on the node, if it needs one.
fn source_of(
    staged: &StagedAssignment,
    spec: &MountSpec,
    owner: (u32, u32),
    secrets: &Values,
) -> Result<(Source, Option<HelperRequest>), String> {
    let kind = kind_of(&spec.kind)?;
    if !kind.is_node_wide() {
        let size = spec.options.iter().find(|(name, _)| **name == *"size");
        let source = match kind.name {
            "tmpfs" => Source::Memory(size.map(|(_, value)| value.to_string())),
            _ => Source::Local(spec.source.to_string()),
        };
        return Ok((source, None));
    }
    let credentials = credentials(spec, secrets)?;
    let exclusive_owner = kind.is_per_user.then_some(owner);
    let exclusive_assignment = kind.is_write_back(spec).then(|| tag(staged.orders.id));
    let key = mount_key(spec, credentials.as_deref(), (exclusive_owner, exclusive_assignment));
    let paths = &staged.context.paths;
    let directory = paths.volumes().join(&key).to_string_lossy().into_owned();
    let cache = paths.volume_caches().join(&key).to_string_lossy().into_owned();
    let mut programs = staged.orders.settings.volume_programs.iter();
    let program = programs.find(|(name, _)| spec.kind.strip_prefix("custom.") == Some(name));
    let program = program.map(|(_, path)| path.clone());
    let cgroups = staged.orders.settings.cgroups().group(CLIENT_CGROUP, &GroupLimits::default());
    let cgroups = cgroups.map_err(|error| error.to_string())?;
    let cgroups = cgroups.v2().into_iter().chain(cgroups.v1());
    let cgroups = cgroups.map(|path| path.to_string_lossy().into_owned()).collect();
    let spec = spec.clone();
    let request = MountRequest { spec, owner, credentials, cgroups, cache, program, proxy: None };
    let task = Operation::Mount(Box::new(request));
    let order = HelperRequest { directory: directory.clone(), user: tag(staged.orders.id), task };
    Ok((Source::Volume(directory), Some(order)))
}

/// The credentials in a volume's secret, if it has one.
fn credentials(spec: &MountSpec, secrets: &Values) -> Result<Option<String>, String> {
    let Some(name) = &spec.secret else { return Ok(None) };
    let value = secrets.0.iter().find(|secret| *secret.name == **name);
    let text = value.and_then(|secret| String::from_utf8(secret.data.clone()).ok());
    text.map(Some).ok_or_else(|| format!("its secret {name} is missing or not valid UTF-8"))
}

fn bind(spec: &MountSpec, source: Source, is_required: bool) -> Bind {
    let target = if spec.target.starts_with('/') {
        spec.target.to_string()
    } else {
        format!("{ROOT}/{}", spec.target)
    };
    let sub = spec.sub.as_deref().map(str::to_string);
    Bind { source, sub, target, read_only: spec.read_only, is_required }
}

/// The volume that holds `path`, as the job sees it; `None` if no mount covers it, or a tmpfs does.
pub(super) fn volume_of(staged: &StagedAssignment, path: &str) -> Option<OnVolume> {
    let mut binds = read_binds(&staged.shim_path)?.mounts.into_iter();
    let Bind { source, sub, target, .. } =
        binds.rfind(|bind| Path::new(path).starts_with(&bind.target))?;
    let sub = sub.as_deref().unwrap_or(".");
    let (mount, path) = match source {
        Source::Volume(directory) => (Some(format!("{directory}/at")), sub.into()),
        Source::Local(directory) => (None, format!("{directory}/{sub}")),
        Source::Memory(_) => return None,
    };
    Some(OnVolume { target, mount, path })
}

fn read_binds(shim_path: &Path) -> Option<Binds> {
    minicbor::decode(&std::fs::read(shim_path.join(BINDS)).ok()?).ok()
}

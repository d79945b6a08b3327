//! The stage that mounts a job's volumes on the node. Jobs share a mount if the volume's kind
//! allows it. The prepare step `mounts` then binds the volumes into the job's mount namespace.
//!
//! A volume's *client* is the program that mounts it, such as `rclone`. A mounted volume is
//! identified by its *volume directory* on the node, the parent of its mount point.

use super::{Stage, StageFuture, StagedAssignment, secrets};
use crate::driver::StartFailure;
use crate::volume_health::{JobLog, describe_write_error};
use std::path::Path;
use yard_agent_base::account::identity_of;
use yard_agent_base::cgroup::CgroupLimits;
use yard_agent_base::paths::assignment_tag;
use yard_agent_base::secret_files::Secrets;
use yard_agent_images::ImageVolume;
use yard_agent_volumes::mounts::{
    BIND_LIST_FILE, BindList, BindMount, BindSource, HelperRequest, JOB_MOUNT_ROOT_DIR,
    MOUNT_CLIENT_CGROUP, MOUNT_POINT_DIR, MountFailure, MountRequest, VolumeOperation,
    client_errors, files_pending_upload, find_kind, flush_volume, known_client_defect, mount_key,
    release_volume,
};
use yard_common::cause::PrepareStep;
use yard_common::node_event::EventKind;
use yard_common::spec::JobSpec;
use yard_core::launch::{LaunchSpec, MountSpec};

/// The maximum number of files that a message about failed uploads names.
const LISTED_FILES_MAX: usize = 10;

/// The step that is reported for a failure that is the job's fault. A failure of `Mount` would
/// count as the infrastructure's fault.
const STEP_FOR_JOB_FAULT: PrepareStep = PrepareStep::Setup;

pub(super) struct MountsStage;

impl Stage for MountsStage {
    fn name(&self) -> &'static str {
        "mounts"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        !launch.mounts.is_empty()
    }

    /// Checks the targets of the mounts, and mounts their volumes on the node.
    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            let data_dir = staged.context.paths.root();
            // A mount's target must contain no symlinks, but the path of the data directory may. So
            // compare the target with both forms of that path.
            let real_data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.into());
            let hides_agent_files = |spec: &&MountSpec| {
                let target = Path::new(&*spec.target);
                let overlaps = |agent_dir: &Path| {
                    agent_dir.starts_with(target) || target.starts_with(agent_dir)
                };
                target.is_absolute() && (overlaps(data_dir) || overlaps(&real_data_dir))
            };
            if let Some(spec) = staged.launch.mounts.iter().find(hides_agent_files) {
                let reason = format!(
                    "mounts: {}: the path would hide the agent's own files on this node; \
                     mount it elsewhere",
                    spec.target
                );
                return Err(StartFailure { step: STEP_FOR_JOB_FAULT, reason });
            }
            let secrets = if staged.launch.mounts.iter().any(|spec| spec.secret.is_some()) {
                secrets::fetch_all(staged, PrepareStep::Mount).await?
            } else {
                Secrets(Vec::new())
            };
            let result = mount_volumes(staged, secrets).await;
            result.map_err(|MountFailure { reason, is_job_fault }| {
                let step = if is_job_fault { STEP_FOR_JOB_FAULT } else { PrepareStep::Mount };
                StartFailure { step, reason }
            })
        })
    }

    /// Flushes the writable volumes, so that their servers have all data before the assignment is
    /// reported as reaped.
    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut all_losses = Vec::new();
            let job_log = last_task_log(staged);
            for (bind, volume_dir) in volume_binds(staged) {
                let losses = if bind.is_read_only {
                    Vec::new()
                } else {
                    flush_and_describe_losses(staged, &volume_dir).await
                };
                let target_path = display_path(&bind);
                let losses: Vec<_> =
                    losses.iter().map(|loss| format!("mounts: {target_path}: {loss}")).collect();
                if let Some(job_log) = &job_log {
                    if let Some(note) = known_client_defect(&volume_dir)
                        && job_log.tail_contains("Input/output error")
                    {
                        let text = format!("mounts: {target_path}: note: {note}");
                        job_log.report(&EventKind::Volume.note(text));
                    }
                    // The driver records the losses of all stages.
                    losses
                        .iter()
                        .for_each(|loss| job_log.print(&EventKind::WriteLoss.warning(loss)));
                }
                all_losses.extend(losses);
            }
            all_losses
        })
    }

    fn must_finish_save(&self) -> bool {
        true
    }

    fn on_save_timeout(&self, staged: &StagedAssignment) {
        let Some(job_log) = last_task_log(staged) else { return };
        for (bind, volume_dir) in volume_binds(staged).filter(|(bind, _)| !bind.is_read_only) {
            let target_path = display_path(&bind);
            let timeout = "the flush timed out; recent writes may be lost".to_string();
            for loss in [timeout].into_iter().chain(describe_lost_files(&volume_dir)) {
                let text = format!("mounts: {target_path}: {loss}");
                job_log.report(&EventKind::WriteLoss.warning(text));
            }
        }
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            // The bind list is the record of the assignment's mounts. Without one, nothing was
            // mounted.
            let Some(binds) = read_binds(&staged.shim_dir) else { return };
            let consumer = assignment_tag(staged.shim_input.id);
            for bind in binds.bind_mounts.iter().rev() {
                if let BindSource::Volume(volume_dir) = &bind.source {
                    let is_unresponsive = staged.context.volumes.is_unresponsive(volume_dir);
                    release_volume(
                        &staged.context.agent_executable,
                        volume_dir,
                        &consumer,
                        is_unresponsive,
                    )
                    .await;
                }
            }
        })
    }
}

/// Flushes a volume. Returns the reasons why some of the job's writes may not have reached the
/// server.
async fn flush_and_describe_losses(staged: &StagedAssignment, volume_dir: &str) -> Vec<String> {
    let flush_result = flush_volume(&staged.context.agent_executable, volume_dir).await;
    let mut errors = client_errors(volume_dir, &assignment_tag(staged.shim_input.id));
    // A write that the client retries is not lost if the flush has succeeded.
    errors.retain(|error| !error.is_retried || flush_result.is_err());
    let mut losses: Vec<String> = errors.iter().map(describe_write_error).collect();
    let Err(reason) = flush_result else { return losses };
    losses.push(format!("{reason}; the most recent writes may be lost"));
    losses.extend(describe_lost_files(volume_dir));
    losses
}

/// A message that names the files of a volume that were not uploaded, if there are any.
fn describe_lost_files(volume_dir: &str) -> Option<String> {
    let pending_names = files_pending_upload(volume_dir);
    let names =
        pending_names.iter().take(LISTED_FILES_MAX).map(|name| name.escape_debug().to_string());
    let names = names.collect::<Vec<String>>().join(", ");
    let count = pending_names.len();
    let suffix = if count > LISTED_FILES_MAX { ", ..." } else { "" };
    (count > 0).then(|| format!("files that were not uploaded ({count}): {names}{suffix}"))
}

/// The assignment's bind mounts of volumes that are mounted on the node, each with its volume
/// directory.
pub(super) fn volume_binds(
    staged: &StagedAssignment,
) -> impl Iterator<Item = (BindMount, String)> + use<> {
    let binds = read_binds(&staged.shim_dir).into_iter().flat_map(|binds| binds.bind_mounts);
    binds.filter_map(|bind| match &bind.source {
        BindSource::Volume(volume_dir) => {
            let volume_dir = volume_dir.clone();
            Some((bind, volume_dir))
        }
        BindSource::Local(_) | BindSource::Tmpfs(_) => None,
    })
}

/// The path of a mount as it appears in the job file.
fn display_path(bind: &BindMount) -> &str {
    let relative_path =
        bind.target.strip_prefix(JOB_MOUNT_ROOT_DIR).and_then(|rest| rest.strip_prefix('/'));
    relative_path.unwrap_or(&bind.target)
}

/// The log of the last task in the assignment's chain.
fn last_task_log(staged: &StagedAssignment) -> Option<JobLog> {
    let last_position = staged.shim_input.chain.tasks().count().checked_sub(1)?;
    JobLog::for_task(&staged.context.paths, &staged.shim_input, last_position)
}

async fn mount_volumes(staged: &StagedAssignment, secrets: Secrets) -> Result<(), MountFailure> {
    let login = staged.shim_input.assignment.login.clone();
    let dropped_groups = staged.shim_input.settings.dropped_groups.clone();
    // The account lookup can block.
    let look_up_identity =
        move || login.map_or(Ok(None), |login| identity_of(&login, &dropped_groups));
    let lookup_result =
        tokio::task::spawn_blocking(look_up_identity).await.map_err(|error| error.to_string())?;
    let identity = lookup_result.map_err(|error| error.to_string())?;
    let agent_uid = nix::unistd::geteuid().as_raw();
    let agent_gid = nix::unistd::getegid().as_raw();
    let owner =
        identity.as_ref().map_or((agent_uid, agent_gid), |identity| (identity.uid, identity.gid));
    let groups = identity.map_or_else(|| vec![agent_gid], |identity| identity.groups);
    let scratch =
        staged.context.paths.scratch(staged.shim_input.assignment.job, staged.shim_input.id);
    let job_spec = JobSpec::from_json(&staged.shim_input.assignment.job_file_json).ok();
    let requested_mounts = job_spec.iter().flat_map(|job_spec| &job_spec.mounts);
    let requested_paths: Vec<&str> = requested_mounts.map(|mount| mount.path.as_str()).collect();
    let mut mount_requests = Vec::new();
    let mut binds = BindList {
        owner,
        groups,
        scratch_dir: scratch.to_string_lossy().into(),
        bind_mounts: Vec::new(),
    };
    for mount_spec in &staged.launch.mounts {
        let with_target = |reason| format!("mounts: {}: {reason}", mount_spec.target);
        let (source, request) =
            prepare_mount(staged, mount_spec, owner, &secrets).map_err(with_target)?;
        if let BindSource::Local(directory) = &source {
            let context = &staged.context;
            context
                .file_server
                .check_directory(directory, context.paths.root())
                .await
                .map_err(with_target)?;
        }
        mount_requests.extend(request.map(|request| (&mount_spec.target, request)));
        // A mount that the job did not request comes from its pool, and the job may not need it.
        let is_required = requested_paths.contains(&&*mount_spec.target);
        binds.bind_mounts.push(build_bind(mount_spec, source, is_required));
    }
    // Record the binds before mounting, so that `release` can find every mount.
    let bytes = minicbor::to_vec(&binds).expect("writing to memory does not fail");
    let write_result = std::fs::write(staged.shim_dir.join(BIND_LIST_FILE), bytes);
    write_result.map_err(|error| format!("cannot record the job's mounts: {error}"))?;
    for (target, request) in mount_requests {
        let mount_result =
            staged.context.volumes.mount(&staged.context.agent_executable, &request).await;
        mount_result.map_err(|failure| {
            let reason = format!("mounts: {target}: {}", failure.reason);
            MountFailure { reason, ..failure }
        })?;
    }
    Ok(())
}

/// Returns the bind source of a mount. If its volume must be mounted on the node, also creates the
/// cgroup for the mount client, and returns the request that mounts the volume.
fn prepare_mount(
    staged: &StagedAssignment,
    spec: &MountSpec,
    owner: (u32, u32),
    secrets: &Secrets,
) -> Result<(BindSource, Option<HelperRequest>), String> {
    let kind = find_kind(&spec.kind)?;
    if !kind.has_node_level_mount() {
        let size_option = spec.options.iter().find(|(name, _)| **name == *"size");
        let source = match kind.name {
            "tmpfs" => BindSource::Tmpfs(size_option.map(|(_, value)| value.to_string())),
            _ => BindSource::Local(spec.source.to_string()),
        };
        return Ok((source, None));
    }
    let credentials = volume_credentials(spec, secrets)?;
    let exclusive_owner = kind.needs_mount_per_user.then_some(owner);
    let exclusive_assignment =
        kind.is_write_back(spec).then(|| assignment_tag(staged.shim_input.id));
    let key = mount_key(spec, credentials.as_deref(), (exclusive_owner, exclusive_assignment));
    let paths = &staged.context.paths;
    let volume_dir = paths.volume_mounts().join(&key).to_string_lossy().into_owned();
    let cache_prefix = paths.volume_caches().join(&key).to_string_lossy().into_owned();
    let mut programs = staged.shim_input.settings.volume_programs.iter();
    let custom_program = programs.find(|(name, _)| spec.kind.strip_prefix("custom.") == Some(name));
    let custom_program = custom_program.map(|(_, path)| path.clone());
    let cgroup_result = staged
        .shim_input
        .settings
        .cgroups()
        .create_cgroup(MOUNT_CLIENT_CGROUP, &CgroupLimits::default());
    let client_cgroup = cgroup_result.map_err(|error| error.to_string())?;
    let cgroup_paths =
        client_cgroup.v2_directory().into_iter().chain(client_cgroup.v1_directories());
    let cgroup_dirs = cgroup_paths.map(|path| path.to_string_lossy().into_owned()).collect();
    let spec = spec.clone();
    let mount_request = MountRequest {
        spec,
        owner,
        credentials,
        cgroup_dirs,
        cache_prefix,
        custom_program,
        proxy: None,
    };
    let operation = VolumeOperation::Mount(Box::new(mount_request));
    let request = HelperRequest {
        directory: volume_dir.clone(),
        consumer: assignment_tag(staged.shim_input.id),
        operation,
    };
    Ok((BindSource::Volume(volume_dir), Some(request)))
}

/// The credentials in a volume's secret, if it has one.
fn volume_credentials(
    spec: &MountSpec,
    Secrets(secrets): &Secrets,
) -> Result<Option<String>, String> {
    let Some(name) = &spec.secret else { return Ok(None) };
    let matching_secret = secrets.iter().find(|secret| *secret.name == **name);
    let text = matching_secret.and_then(|secret| String::from_utf8(secret.data.clone()).ok());
    text.map(Some).ok_or_else(|| format!("its secret {name} is missing or not valid UTF-8"))
}

fn build_bind(spec: &MountSpec, source: BindSource, is_required: bool) -> BindMount {
    let target = if spec.target.starts_with('/') {
        spec.target.to_string()
    } else {
        format!("{JOB_MOUNT_ROOT_DIR}/{}", spec.target)
    };
    let subdirectory = spec.subdirectory.as_deref().map(str::to_string);
    BindMount { source, subdirectory, target, is_read_only: spec.read_only, is_required }
}

/// The volume that contains `path`, which is a path in the job's mount namespace; `None` if the
/// path is on no mount, or on a tmpfs.
pub(super) fn volume_of(staged: &StagedAssignment, path: &str) -> Option<ImageVolume> {
    let mut binds = read_binds(&staged.shim_dir)?.bind_mounts.into_iter();
    let BindMount { source, subdirectory, target, .. } =
        binds.rfind(|bind| Path::new(path).starts_with(&bind.target))?;
    let subdirectory = subdirectory.as_deref().unwrap_or(".");
    let (mount_point, source_path) = match source {
        BindSource::Volume(volume_dir) => {
            (Some(format!("{volume_dir}/{MOUNT_POINT_DIR}")), subdirectory.into())
        }
        BindSource::Local(directory) => (None, format!("{directory}/{subdirectory}")),
        BindSource::Tmpfs(_) => return None,
    };
    Some(ImageVolume { job_path: target, mount_point, source_path })
}

fn read_binds(shim_dir: &Path) -> Option<BindList> {
    minicbor::decode(&std::fs::read(shim_dir.join(BIND_LIST_FILE)).ok()?).ok()
}

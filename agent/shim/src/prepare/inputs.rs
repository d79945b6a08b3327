//! The prepare steps for the job's inputs. One helper program checks the inputs with the job's view
//! of the file system. Two more helpers copy inputs to the node's caches, if the job requests that.
//! Each helper responds with one line per input, which later steps read.
//!
//! The *shared cache* (`CacheKind::PublicInputs`) holds inputs from public volumes, which every
//! user may read. Each account also has its own cache (`CacheKind::Inputs`).

use super::namespaces::SHARED_MEMORY_DIRECTORY;
use super::{Step, StepProgram, code};
use crate::launch::{Process, Sandbox};
use std::fs::File;
use std::path::{Path, PathBuf};
use yard_agent_base::account::Account;
use yard_agent_base::cache::{self, CacheKind, create_account_directory};
use yard_agent_base::disk;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{JOB_INPUT_NOTES_FILE, JOB_INPUTS_DIR};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_data::inputs::{
    Input, InputsRequest, Location, PublicVolumePath, RESPONSE_ABSENT, RESPONSE_MISSING_ON_NODE,
    RESPONSE_PRIVATE, cached_file_name, job_input_path,
};
use yard_agent_volumes::mounts::{BIND_LIST_FILE, BindList, BindSource, JOB_MOUNT_ROOT_DIR};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::limits::CACHE_DISK_PERCENT_DEFAULT;
use yard_core::launch::{InputSpec, MountSpec};
use yard_core::locality::LocalityKey;

/// The timeout of the input check, since an input may be on an unresponsive network file system.
const CHECK_TIMEOUT_MS: u64 = 60_000;
/// The failure kind of the input helpers. Inputs have none of their own, and count as mounts.
const FAILURE_KIND: PrepareStep = PrepareStep::Mount;

/// Checks that the inputs exist.
pub(super) struct CheckInputs;

impl Step for CheckInputs {
    fn name(&self) -> &'static str {
        "inputs"
    }

    /// Makes the job's user the owner of the directory to which the agent has downloaded the inputs
    /// that the cluster stores. Also adds the agent's notes about them to the preparation log.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if !sandbox.launch.inputs.iter().any(InputSpec::is_fetched) {
            return Ok(());
        }
        let notes = std::fs::read_to_string(sandbox.shim_dir.join(JOB_INPUT_NOTES_FILE));
        sandbox.notes.extend(notes.unwrap_or_default().lines().map(String::from));
        sandbox.account.chown(&sandbox.shim_dir.join(JOB_INPUTS_DIR))
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.inputs.is_empty() {
            return Ok(None);
        }
        // The check copies nothing. It has a cache kind only because it uses the same request file
        // as the copy to the account's own cache.
        let request_file = write_request_file(sandbox, CacheKind::Inputs, resolve_inputs(sandbox))?;
        Ok(Some(StepProgram {
            process: user_helper_process(sandbox, &Subprogram::FindInputs, request_file)?,
            name: "the input check",
            timeout_ms: CHECK_TIMEOUT_MS,
            timeout_message: format!(
                "inputs: checking the paths timed out after {}",
                format_duration(CHECK_TIMEOUT_MS)
            ),
            failure_kind: FAILURE_KIND,
            prints_own_error: true,
        }))
    }
}

/// Applies the results of `CheckInputs`, and then copies inputs on public volumes to the cache that
/// all accounts share.
pub(super) struct CopyToSharedCache;

impl Step for CopyToSharedCache {
    fn name(&self) -> &'static str {
        "shared input cache"
    }

    /// Applies the results of `CheckInputs`: fails if this node lacks an input, and sets the
    /// variables. An absent optional input gets an empty path.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let responses = cache::read_response(&sandbox.shim_dir, CacheKind::Inputs);
        if let Some(details) =
            responses.iter().find_map(|line| line.strip_prefix(RESPONSE_MISSING_ON_NODE))
        {
            let (input_index, reason) = details.trim_start().split_once(' ').unwrap_or_default();
            return Err(PrepareError::MissingInput {
                input_index: input_index.parse().unwrap_or(0),
                message: reason.into(),
            });
        }
        for (input, response) in resolve_inputs(sandbox).iter().zip(responses) {
            let path = if response == RESPONSE_ABSENT { "" } else { &input.path };
            set_input_variables(sandbox, input, path);
        }
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let needs_shared_copy =
            |input: &Input| input.spec.should_cache && input.public_volume_location.is_some();
        if !resolve_inputs(sandbox).iter().any(needs_shared_copy) {
            return Ok(None);
        }
        let request_file =
            write_request_file(sandbox, CacheKind::PublicInputs, resolve_inputs(sandbox))?;
        let process = sandbox.root_helper_process(&Subprogram::CopyPublicInputs, request_file)?;
        Ok(Some(copy_program(process, "the copy to the shared input cache")))
    }
}

/// Copies the remaining inputs that request caching to the account's own cache.
pub(super) struct CopyToAccountCache;

impl Step for CopyToAccountCache {
    fn name(&self) -> &'static str {
        "input cache"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let mut inputs = resolve_inputs(sandbox);
        // If the helper for the shared cache has run, copy only the inputs that it has left to the
        // account's own cache.
        let responses = cache::read_response(&sandbox.shim_dir, CacheKind::PublicInputs);
        for (input, response) in inputs.iter_mut().zip(responses) {
            input.spec.should_cache &= response == RESPONSE_PRIVATE;
        }
        inputs.iter_mut().for_each(|input| input.public_volume_location = None);
        if !inputs.iter().any(|input| input.spec.should_cache) {
            return Ok(None);
        }
        let request_file = write_request_file(sandbox, CacheKind::Inputs, inputs)?;
        let process = user_helper_process(sandbox, &Subprogram::CopyInputs, request_file)?;
        Ok(Some(copy_program(process, "the copy to the input cache")))
    }
}

/// Points the input variables at the cached copies, and records their locality keys.
pub(super) struct UseCachedCopies;

impl Step for UseCachedCopies {
    fn name(&self) -> &'static str {
        "cached input paths"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let inputs = resolve_inputs(sandbox);
        if !inputs.iter().any(|input| input.spec.should_cache) {
            return Ok(());
        }
        for cache_kind in [CacheKind::PublicInputs, CacheKind::Inputs] {
            let responses = cache::read_response(&sandbox.shim_dir, cache_kind);
            if responses.is_empty() {
                continue;
            }
            let cache_directory = ensure_cache_directory(sandbox, cache_kind)?;
            // For an input that was copied, the response is the key of its cache entry.
            let copied_inputs =
                inputs.iter().zip(responses).filter(|(_, response)| cache::is_entry_key(response));
            for (input, cache_key) in copied_inputs {
                let cache_entry = cache_directory.join(cache_key);
                let is_shared_copy = cache_kind == CacheKind::PublicInputs;
                let location = input.public_volume_location.as_ref().filter(|_| is_shared_copy);
                let source_path = location.map_or(&*input.path, |location| &*location.path);
                let copy_path = cache_entry.join(cached_file_name(Path::new(source_path)));
                set_input_variables(sandbox, input, &copy_path.to_string_lossy());
                // For an input on a public volume, only the shared copy gets the locality key. For
                // any other input, the account's copy does.
                let gets_key = is_on_public_volume(sandbox, input) == is_shared_copy;
                let key = locality_key(sandbox, &input.spec.id).filter(|_| gets_key);
                super::record_cache_locality(sandbox, key, &cache_entry);
            }
        }
        Ok(())
    }
}

/// The locality key of a cached input.
fn locality_key(sandbox: &Sandbox, input_id: &str) -> Option<LocalityKey> {
    let mut cached_inputs = sandbox.launch.inputs.iter().filter(|input| input.should_cache);
    let index = cached_inputs.position(|input| *input.id == *input_id)?;
    sandbox.launch.locality.as_ref()?.inputs.get(index).copied()
}

fn set_input_variables(sandbox: &mut Sandbox, input: &Input, path: &str) {
    let name = input.spec.id.to_ascii_uppercase();
    sandbox.set_variable(&format!("YARD_INPUT_{name}"), path);
    // The same variable under its name in Azure Batch AI, for imported jobs.
    sandbox.set_variable(&format!("AZ_BATCHAI_INPUT_{name}"), path);
}

/// Builds a process that runs a `yard` subcommand as the job's user, with the request on stdin.
fn user_helper_process(
    sandbox: &Sandbox,
    request: &Subprogram,
    request_file: File,
) -> Result<Process, PrepareError> {
    let process = sandbox.yard_program_process(request)?;
    Ok(Process { stdin: Some(request_file), workdir: Some(c"/".into()), ..process })
}

/// Writes a helper's request file, to which the helper also writes its responses.
fn write_request_file(
    sandbox: &Sandbox,
    cache_kind: CacheKind,
    inputs: Vec<Input>,
) -> Result<File, PrepareError> {
    let settings = &sandbox.shim_input.settings;
    let cache_directory = ensure_cache_directory(sandbox, cache_kind)?;
    let default_cache_bytes =
        || disk::capacity_percent_to_bytes(&cache_directory, CACHE_DISK_PERCENT_DEFAULT);
    let request = InputsRequest {
        node: settings.node_name.clone(),
        inputs,
        copy_bytes_max: settings.cache_bytes.unwrap_or_else(default_cache_bytes),
        cache_directory: cache_directory.to_string_lossy().into_owned(),
        // Leave the other half of the prepare timeout for the remaining steps.
        copy_timeout_ms: Some(sandbox.remaining_prepare_ms() / 2),
    };
    cache::write_request(&sandbox.shim_dir, cache_kind, &request)
}

/// The step program for a copy helper. It needs no timeout, since the helper itself enforces the
/// request's `copy_timeout_ms`.
fn copy_program(process: Process, name: &'static str) -> StepProgram {
    StepProgram {
        process,
        name,
        timeout_ms: u64::MAX,
        timeout_message: String::new(),
        failure_kind: FAILURE_KIND,
        prints_own_error: true,
    }
}

/// Returns the directory of the shared cache or of the account's own, and creates it if necessary.
fn ensure_cache_directory(
    sandbox: &Sandbox,
    cache_kind: CacheKind,
) -> Result<PathBuf, PrepareError> {
    let paths = Paths::new(&sandbox.shim_input.settings.data_directory);
    match cache_kind {
        CacheKind::PublicInputs => {
            create_account_directory(&paths, cache_kind, &Account::public_cache_owner())
        }
        _ => create_account_directory(&paths, cache_kind, &sandbox.account),
    }
}

fn resolve_inputs(sandbox: &Sandbox) -> Vec<Input> {
    sandbox.launch.inputs.iter().map(|spec| resolve_input(sandbox, spec)).collect()
}

/// Resolves the location of an input. A relative path refers to a volume if it begins with the
/// target of one of the job's mounts, and otherwise to the job's code. A path on a volume may also
/// exist in the code, at `alternative_path`; the input check then rejects it as ambiguous.
fn resolve_input(sandbox: &Sandbox, spec: &InputSpec) -> Input {
    let declared_path = Path::new(&*spec.path);
    let mounted_path = sandbox.scratch_dir.join(JOB_MOUNT_ROOT_DIR).join(declared_path);
    let path_in_code = code::code_directory(sandbox).map(|directory| directory.join(declared_path));
    let (path, location, alternative_path) = if spec.is_fetched() {
        (job_input_path(&sandbox.shim_dir, spec), Location::InStagedFiles, None)
    } else if declared_path.is_absolute() && sandbox.is_on_volume(declared_path) {
        (declared_path.into(), Location::OnVolume, None)
    } else if is_in_private_tmp(sandbox, declared_path) {
        (declared_path.into(), Location::InTempDirectory, None)
    } else if declared_path.is_absolute() {
        (declared_path.into(), Location::OnNode, None)
    } else if sandbox.is_on_volume(&mounted_path) {
        (mounted_path, Location::OnVolume, path_in_code)
    } else if let Some(path_in_code) = path_in_code {
        (path_in_code, Location::InStagedFiles, None)
    } else {
        (mounted_path, Location::OnVolume, None)
    };
    let source_id = match location {
        Location::OnVolume => source_id_on_volume(sandbox, &path),
        Location::OnNode | Location::InTempDirectory | Location::InStagedFiles => {
            spec.path.to_string()
        }
    };
    // The job's code and other jobs' outputs are already on the node's disk, so they are not
    // cached.
    let should_cache = spec.should_cache && location != Location::InStagedFiles;
    let public_volume_location = (location == Location::OnVolume && should_cache)
        .then(|| public_volume_path(sandbox, &path))
        .flatten();
    Input {
        spec: InputSpec { should_cache, ..spec.clone() },
        path: path.to_string_lossy().into_owned(),
        location,
        public_volume_location,
        alternative_path: alternative_path.map(|path| path.to_string_lossy().into_owned()),
        source_id,
    }
}

/// The index of the mount that contains a path, and the path within that mount's volume. Mounts are
/// never nested.
fn locate_on_volume(sandbox: &Sandbox, path: &Path) -> Option<(usize, PathBuf)> {
    let mount_root = sandbox.scratch_dir.join(JOB_MOUNT_ROOT_DIR);
    sandbox.launch.mounts.iter().enumerate().find_map(|(mount_index, mount)| {
        let relative_path = path.strip_prefix(mount_root.join(&*mount.target)).ok()?;
        let subdirectory = mount.subdirectory.as_deref().unwrap_or_default();
        Some((mount_index, Path::new("/").join(subdirectory).join(relative_path)))
    })
}

/// Identifies an input on a volume, regardless of where a job mounts that volume.
fn source_id_on_volume(sandbox: &Sandbox, path: &Path) -> String {
    let description = locate_on_volume(sandbox, path).map(|(mount_index, path_in_volume)| {
        let MountSpec { kind, source, options, .. } = &sandbox.launch.mounts[mount_index];
        format!("{kind} {source} {options:?} {}", path_in_volume.display())
    });
    description.unwrap_or_default()
}

/// Whether the input's mount is public. Such an input may still lack a `public_path`, for example
/// if the bind list cannot be read.
fn is_on_public_volume(sandbox: &Sandbox, input: &Input) -> bool {
    let mount_location = locate_on_volume(sandbox, Path::new(&input.path));
    mount_location.is_some_and(|(mount_index, _)| sandbox.launch.mounts[mount_index].is_public)
}

/// An input's location on a public volume; `None` if it is not on one, so that only the account's
/// own cache may hold a copy.
fn public_volume_path(sandbox: &Sandbox, path: &Path) -> Option<PublicVolumePath> {
    let (mount_index, path_in_volume) = locate_on_volume(sandbox, path)
        .filter(|(mount_index, _)| sandbox.launch.mounts[*mount_index].is_public)?;
    // The agent has written the bind list, with one entry for each of the job's mounts, in the same
    // order.
    let bind_list_bytes = std::fs::read(sandbox.shim_dir.join(BIND_LIST_FILE)).ok()?;
    let bind_list: BindList = minicbor::decode(&bind_list_bytes).ok()?;
    match &bind_list.bind_mounts.get(mount_index)?.source {
        BindSource::Volume(directory) => Some(PublicVolumePath {
            volume_directory: directory.clone(),
            path: path_in_volume.to_string_lossy().into_owned(),
        }),
        BindSource::Local(_) | BindSource::Tmpfs(_) => None,
    }
}

/// Whether a path is in one of the job's private temporary directories, or its `/dev/shm`.
fn is_in_private_tmp(sandbox: &Sandbox, path: &Path) -> bool {
    let mut private_directories = sandbox.temp_dir_mounts.iter().map(|(job_path, _)| *job_path);
    private_directories.any(|directory| path.starts_with(directory))
        || !sandbox.temp_dir_mounts.is_empty() && path.starts_with(SHARED_MEMORY_DIRECTORY)
}

//! The prepare steps for the job's inputs. One helper checks them with the job's view of the file
//! system. Two more copy them to the node's caches, if the job requests that. Each helper responds
//! with one line per input, which the next step reads.

use super::namespaces::MEMORY;
use super::{Step, StepProgram, code};
use crate::launch::{Process, Sandbox};
use std::fs::File;
use std::path::{Path, PathBuf};
use yard_agent_base::account::Account;
use yard_agent_base::cache::{self, Kind, directory_of};
use yard_agent_base::disk;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{JOB_INPUT_NOTES, JOB_INPUTS};
use yard_agent_data::inputs::{
    ABSENT, Input, InputsRequest, Location, MISSING_ON_NODE, PRIVATE, PublicVolumePath,
    cached_file_name, job_input_path,
};
use yard_agent_volumes::mounts::{BINDS, Binds, ROOT, Source};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::limits::CACHE_DISK_PERCENT;
use yard_core::launch::{InputSpec, MountSpec};
use yard_core::locality::LocalityKey;

/// An input may be on a share that does not respond.
const TIMEOUT_MS: u64 = 60_000;

/// Checks that the inputs exist.
pub(super) struct Find;

impl Step for Find {
    fn name(&self) -> &'static str {
        "inputs"
    }

    /// Gives the job's user ownership of other jobs' outputs, which staging has downloaded.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.inputs.iter().all(|input| input.job.is_none()) {
            return Ok(());
        }
        let notes = std::fs::read_to_string(sandbox.shim_dir.join(JOB_INPUT_NOTES));
        sandbox.notes.extend(notes.unwrap_or_default().lines().map(String::from));
        sandbox.account.chown(&sandbox.shim_dir.join(JOB_INPUTS))
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.inputs.is_empty() {
            return Ok(None);
        }
        let request_file = order(sandbox, Kind::Inputs, inputs(sandbox))?;
        Ok(Some(StepProgram {
            process: own_program(sandbox, "find-inputs", request_file)?,
            name: "the input check",
            timeout_ms: TIMEOUT_MS,
            timeout_message: format!(
                "inputs: checking the paths timed out after {}",
                format_duration(TIMEOUT_MS)
            ),
            step: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

/// Sets the input variables, and copies inputs on public volumes to the cache that all accounts
/// share.
pub(super) struct CopyPublic;

impl Step for CopyPublic {
    fn name(&self) -> &'static str {
        "shared input cache"
    }

    /// Applies the results of `CheckInputs`: fails if this node lacks an input, and sets the
    /// variables. An absent optional input gets an empty path.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let responses = cache::read_response(&sandbox.shim_dir, Kind::Inputs);
        if let Some(details) = responses.iter().find_map(|line| line.strip_prefix(MISSING_ON_NODE))
        {
            let (input_index, reason) = details.trim_start().split_once(' ').unwrap_or_default();
            return Err(PrepareError::Input {
                at: input_index.parse().unwrap_or(0),
                why: reason.into(),
            });
        }
        for (input, response) in inputs(sandbox).iter().zip(responses) {
            let path = if response == ABSENT { "" } else { &input.path };
            set_variables(sandbox, input, path);
        }
        Ok(())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let needs_shared_copy = |input: &Input| input.spec.cached && input.public.is_some();
        if !inputs(sandbox).iter().any(needs_shared_copy) {
            return Ok(None);
        }
        let request_file = order(sandbox, Kind::Public, inputs(sandbox))?;
        let process = sandbox.root_helper("copy-public-inputs", request_file)?;
        Ok(Some(copy_program(process, "the copy to the shared input cache")))
    }
}

/// Copies the remaining cached inputs to the account's own cache.
pub(super) struct Copy;

impl Step for Copy {
    fn name(&self) -> &'static str {
        "input cache"
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let mut inputs = inputs(sandbox);
        // Keep only the inputs that the previous step has left for the account's cache.
        let responses = cache::read_response(&sandbox.shim_dir, Kind::Public);
        for (input, response) in inputs.iter_mut().zip(responses) {
            input.spec.cached &= response == PRIVATE;
        }
        inputs.iter_mut().for_each(|input| input.public = None);
        if !inputs.iter().any(|input| input.spec.cached) {
            return Ok(None);
        }
        let request_file = order(sandbox, Kind::Inputs, inputs)?;
        let process = own_program(sandbox, "copy-inputs", request_file)?;
        Ok(Some(copy_program(process, "the copy to the input cache")))
    }
}

/// Points the input variables at the cached copies, and records their locality keys.
pub(super) struct Copied;

impl Step for Copied {
    fn name(&self) -> &'static str {
        "cached input paths"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let inputs = inputs(sandbox);
        if !inputs.iter().any(|input| input.spec.cached) {
            return Ok(());
        }
        for kind in [Kind::Public, Kind::Inputs] {
            let responses = cache::read_response(&sandbox.shim_dir, kind);
            if responses.is_empty() {
                continue;
            }
            let cache_directory = directory(sandbox, kind)?;
            // For an input that was copied, the response is the key of its cache entry.
            let copied_inputs =
                inputs.iter().zip(responses).filter(|(_, response)| cache::is_key(response));
            for (input, cache_key) in copied_inputs {
                let entry = cache_directory.join(cache_key);
                let is_shared_cache = kind == Kind::Public;
                let public_path = input.public.as_ref().filter(|_| is_shared_cache);
                let source = public_path.map_or(&*input.path, |public_path| &*public_path.path);
                let copy_path = entry.join(cached_file_name(Path::new(source)));
                set_variables(sandbox, input, &copy_path.to_string_lossy());
                // For a public volume, the locality key refers only to the shared copy.
                let is_public = is_on_public(sandbox, input);
                let key =
                    locality_key(sandbox, &input.spec.id).filter(|_| is_public == is_shared_cache);
                super::note_kept(sandbox, key, &entry);
            }
        }
        Ok(())
    }
}

/// The locality key of a cached input.
fn locality_key(sandbox: &Sandbox, input_id: &str) -> Option<LocalityKey> {
    let mut cached_inputs = sandbox.launch.inputs.iter().filter(|input| input.cached);
    let index = cached_inputs.position(|input| *input.id == *input_id)?;
    sandbox.launch.locality.as_ref()?.inputs.get(index).copied()
}

fn set_variables(sandbox: &mut Sandbox, input: &Input, path: &str) {
    let name = input.spec.id.to_ascii_uppercase();
    sandbox.set(&format!("YARD_INPUT_{name}"), path);
    sandbox.set(&format!("AZ_BATCHAI_INPUT_{name}"), path);
}

/// Builds a process that runs a `yard` subcommand as the job's user, with the request on stdin.
fn own_program(
    sandbox: &Sandbox,
    subcommand: &str,
    request_file: File,
) -> Result<Process, PrepareError> {
    let process = sandbox.own_tool(&["yard", subcommand])?;
    Ok(Process { input: Some(request_file), directory: Some(c"/".into()), ..process })
}

/// Writes a helper's request file, to which the helper also writes its responses.
fn order(sandbox: &Sandbox, kind: Kind, inputs: Vec<Input>) -> Result<File, PrepareError> {
    let settings = &sandbox.orders.settings;
    let cache_directory = directory(sandbox, kind)?;
    let default_cache_bytes = || disk::percent_of_capacity(&cache_directory, CACHE_DISK_PERCENT);
    let request = InputsRequest {
        node: settings.node.clone(),
        inputs,
        bytes_max: settings.cache_bytes.unwrap_or_else(default_cache_bytes),
        cache: cache_directory.to_string_lossy().into_owned(),
        // Leave the other half of the prepare timeout for the remaining steps.
        copy_ms: Some(sandbox.remaining_prepare_ms() / 2),
    };
    cache::write_request(&sandbox.shim_dir, kind, &request)
}

/// The step program for a copy helper. It needs no timeout, since the helper enforces the one in
/// its request.
fn copy_program(process: Process, name: &'static str) -> StepProgram {
    StepProgram {
        process,
        name,
        timeout_ms: u64::MAX,
        timeout_message: String::new(),
        step: PrepareStep::Mount,
        prints_own_error: true,
    }
}

/// Returns the directory of the shared cache or of the account's own, and creates it if necessary.
fn directory(sandbox: &Sandbox, kind: Kind) -> Result<PathBuf, PrepareError> {
    let paths = Paths::new(&sandbox.orders.settings.root);
    match kind {
        Kind::Public => directory_of(&paths, kind, &Account::public_cache_owner()),
        _ => directory_of(&paths, kind, &sandbox.account),
    }
}

fn inputs(sandbox: &Sandbox) -> Vec<Input> {
    sandbox.launch.inputs.iter().map(|spec| input(sandbox, spec)).collect()
}

/// Resolves the location of an input. A relative path is on the mount that it begins with, or else
/// in the job's code.
fn input(sandbox: &Sandbox, spec: &InputSpec) -> Input {
    let declared_path = Path::new(&*spec.path);
    let mounted_path = sandbox.scratch.join(ROOT).join(declared_path);
    let path_in_code = code::directory(sandbox).map(|directory| directory.join(declared_path));
    let (path, location, alternative_path) = if spec.job.is_some() {
        (job_input_path(&sandbox.shim_dir, spec), Location::InCode, None)
    } else if declared_path.is_absolute() && sandbox.is_on_volume(declared_path) {
        (declared_path.into(), Location::OnVolume, None)
    } else if is_in_private_tmp(sandbox, declared_path) {
        (declared_path.into(), Location::InTemp, None)
    } else if declared_path.is_absolute() {
        (declared_path.into(), Location::OnNode, None)
    } else if sandbox.is_on_volume(&mounted_path) {
        (mounted_path, Location::OnVolume, path_in_code)
    } else if let Some(path_in_code) = path_in_code {
        (path_in_code, Location::InCode, None)
    } else {
        (mounted_path, Location::OnVolume, None)
    };
    let origin = match location {
        Location::OnVolume => origin(sandbox, &path),
        Location::OnNode | Location::InTemp | Location::InCode => spec.path.to_string(),
    };
    // The job's code and other jobs' outputs are already on the node's disk, so they are not
    // cached.
    let is_cached = spec.cached && location != Location::InCode;
    let public_path = (location == Location::OnVolume && is_cached)
        .then(|| public_place(sandbox, &path))
        .flatten();
    Input {
        spec: InputSpec { cached: is_cached, ..spec.clone() },
        path: path.to_string_lossy().into_owned(),
        location,
        public: public_path,
        alternative_path: alternative_path.map(|path| path.to_string_lossy().into_owned()),
        origin,
    }
}

/// The index of the mount that contains a path, and the path within that mount's volume. Mounts are
/// never nested.
fn volume_of(sandbox: &Sandbox, path: &Path) -> Option<(usize, PathBuf)> {
    let mount_root = sandbox.scratch.join(ROOT);
    sandbox.launch.mounts.iter().enumerate().find_map(|(index, mount)| {
        let relative_path = path.strip_prefix(mount_root.join(&*mount.target)).ok()?;
        let subdirectory = mount.sub.as_deref().unwrap_or_default();
        Some((index, Path::new("/").join(subdirectory).join(relative_path)))
    })
}

/// Identifies an input on a volume, regardless of where a job mounts that volume.
fn origin(sandbox: &Sandbox, path: &Path) -> String {
    let description = volume_of(sandbox, path).map(|(index, path)| {
        let MountSpec { kind, source, options, .. } = &sandbox.launch.mounts[index];
        format!("{kind} {source} {options:?} {}", path.display())
    });
    description.unwrap_or_default()
}

fn is_on_public(sandbox: &Sandbox, input: &Input) -> bool {
    let volume = volume_of(sandbox, Path::new(&input.path));
    volume.is_some_and(|(index, _)| sandbox.launch.mounts[index].public)
}

/// An input's location on a public volume; `None` if its copy is private to the account.
fn public_place(sandbox: &Sandbox, path: &Path) -> Option<PublicVolumePath> {
    let (index, path) =
        volume_of(sandbox, path).filter(|(index, _)| sandbox.launch.mounts[*index].public)?;
    // The agent has written this file, with one entry for each of the job's mounts, in the same
    // order.
    let binds = std::fs::read(sandbox.shim_dir.join(BINDS)).ok()?;
    let binds: Binds = minicbor::decode(&binds).ok()?;
    match &binds.mounts.get(index)?.source {
        Source::Volume(directory) => {
            let volume = directory.clone();
            let path = path.to_string_lossy().into_owned();
            Some(PublicVolumePath { volume, path })
        }
        Source::Local(_) | Source::Memory(_) => None,
    }
}

/// Whether a path is in one of the job's private temporary directories, or its `/dev/shm`.
fn is_in_private_tmp(sandbox: &Sandbox, path: &Path) -> bool {
    let mut private_directories = sandbox.bind_mounts.iter().map(|(job_path, _)| *job_path);
    private_directories.any(|directory| path.starts_with(directory))
        || !sandbox.bind_mounts.is_empty() && path.starts_with(MEMORY)
}

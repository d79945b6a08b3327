//! The job's inputs. One program checks them with the job's view of the file system. Others copy
//! them to the node's cache, if the job requests that.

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

/// The timeout of the check. An input may be on a share that does not respond.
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
        let order = order(sandbox, Kind::Inputs, inputs(sandbox))?;
        Ok(Some(StepProgram {
            process: own_program(sandbox, "find-inputs", order)?,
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

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let answers = cache::read_response(&sandbox.shim_dir, Kind::Inputs);
        if let Some(lack) = answers.iter().find_map(|line| line.strip_prefix(MISSING_ON_NODE)) {
            let (at, why) = lack.trim_start().split_once(' ').unwrap_or_default();
            return Err(PrepareError::Input { at: at.parse().unwrap_or(0), why: why.into() });
        }
        for (input, answer) in inputs(sandbox).iter().zip(answers) {
            let path = if answer == ABSENT { "" } else { &input.path };
            set_variables(sandbox, input, path);
        }
        Ok(())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let is_copied = |input: &Input| input.spec.cached && input.public.is_some();
        if !inputs(sandbox).iter().any(is_copied) {
            return Ok(None);
        }
        let order = order(sandbox, Kind::Public, inputs(sandbox))?;
        let process = sandbox.root_helper("copy-public-inputs", order)?;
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
        for (input, answer) in
            inputs.iter_mut().zip(cache::read_response(&sandbox.shim_dir, Kind::Public))
        {
            input.spec.cached &= answer == PRIVATE;
        }
        inputs.iter_mut().for_each(|input| input.public = None);
        if !inputs.iter().any(|input| input.spec.cached) {
            return Ok(None);
        }
        let order = order(sandbox, Kind::Inputs, inputs)?;
        let process = own_program(sandbox, "copy-inputs", order)?;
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
            let answers = cache::read_response(&sandbox.shim_dir, kind);
            if answers.is_empty() {
                continue;
            }
            let directory = directory(sandbox, kind)?;
            for (input, key) in inputs.iter().zip(answers).filter(|(_, key)| cache::is_key(key)) {
                let entry = directory.join(key);
                let place = input.public.as_ref().filter(|_| kind == Kind::Public);
                let source = place.map_or(&*input.path, |place| &*place.path);
                set_variables(
                    sandbox,
                    input,
                    &entry.join(cached_file_name(Path::new(source))).to_string_lossy(),
                );
                // For a public volume, the locality key refers only to the shared copy.
                let is_public = is_on_public(sandbox, input);
                let key = locality_key(sandbox, &input.spec.id);
                let key = key.filter(|_| is_public == (kind == Kind::Public));
                super::note_kept(sandbox, key, &entry);
            }
        }
        Ok(())
    }
}

/// The locality key of a cached input.
fn locality_key(sandbox: &Sandbox, id: &str) -> Option<LocalityKey> {
    let mut copied = sandbox.launch.inputs.iter().filter(|input| input.cached);
    let index = copied.position(|input| *input.id == *id)?;
    sandbox.launch.locality.as_ref()?.inputs.get(index).copied()
}

fn set_variables(sandbox: &mut Sandbox, input: &Input, path: &str) {
    let name = input.spec.id.to_ascii_uppercase();
    sandbox.set(&format!("YARD_INPUT_{name}"), path);
    sandbox.set(&format!("AZ_BATCHAI_INPUT_{name}"), path);
}

fn own_program(sandbox: &Sandbox, name: &str, order: File) -> Result<Process, PrepareError> {
    let process = sandbox.own_tool(&["yard", name])?;
    Ok(Process { input: Some(order), directory: Some(c"/".into()), ..process })
}

/// Writes a helper's input file, to which the helper also writes its results.
fn order(sandbox: &Sandbox, kind: Kind, inputs: Vec<Input>) -> Result<File, PrepareError> {
    let settings = &sandbox.orders.settings;
    let cache = directory(sandbox, kind)?;
    let share = || disk::percent_of_capacity(&cache, CACHE_DISK_PERCENT);
    let order = InputsRequest {
        node: settings.node.clone(),
        inputs,
        bytes_max: settings.cache_bytes.unwrap_or_else(share),
        cache: cache.to_string_lossy().into_owned(),
        // Leave the other half for the remaining steps.
        copy_ms: Some(sandbox.remaining_prepare_ms() / 2),
    };
    cache::write_request(&sandbox.shim_dir, kind, &order)
}

/// A copy program. It needs no timeout, since it enforces `copy_ms` itself.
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
    let named = Path::new(&*spec.path);
    let mounted = sandbox.scratch.join(ROOT).join(named);
    let code = code::directory(sandbox).map(|code| code.join(named));
    let (path, location, other) = match code {
        _ if spec.job.is_some() => {
            (job_input_path(&sandbox.shim_dir, spec), Location::InCode, None)
        }
        _ if named.is_absolute() && sandbox.is_on_volume(named) => {
            (named.into(), Location::OnVolume, None)
        }
        _ if is_in_private_tmp(sandbox, named) => (named.into(), Location::InTemp, None),
        _ if named.is_absolute() => (named.into(), Location::OnNode, None),
        code if sandbox.is_on_volume(&mounted) => (mounted, Location::OnVolume, code),
        Some(code) => (code, Location::InCode, None),
        None => (mounted, Location::OnVolume, None),
    };
    let origin = match location {
        Location::OnVolume => origin(sandbox, &path),
        Location::OnNode | Location::InTemp | Location::InCode => spec.path.to_string(),
    };
    // The job's code is already on the node's disk.
    let cached = spec.cached && location != Location::InCode;
    let public =
        (location == Location::OnVolume && cached).then(|| public_place(sandbox, &path)).flatten();
    Input {
        spec: InputSpec { cached, ..spec.clone() },
        path: path.to_string_lossy().into_owned(),
        location,
        public,
        alternative_path: other.map(|other| other.to_string_lossy().into_owned()),
        origin,
    }
}

/// The index of the volume that contains a path, and the path within that volume. Volumes are never
/// nested.
fn volume_of(sandbox: &Sandbox, path: &Path) -> Option<(usize, PathBuf)> {
    let root = sandbox.scratch.join(ROOT);
    sandbox.launch.mounts.iter().enumerate().find_map(|(index, mount)| {
        let below = path.strip_prefix(root.join(&*mount.target)).ok()?;
        Some((index, Path::new("/").join(mount.sub.as_deref().unwrap_or_default()).join(below)))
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
    // Written by the agent, in the order of the volumes.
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
    let mut private = sandbox.bind_mounts.iter().map(|(inside, _)| *inside);
    private.any(|directory| path.starts_with(directory))
        || !sandbox.bind_mounts.is_empty() && path.starts_with(MEMORY)
}

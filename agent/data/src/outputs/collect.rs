//! `yard collect-outputs SHIM_DIRECTORY`: collects the outputs in a [`Plan`] as the job's user.
//!
//! It opens the node's directories first and then drops its privileges. It prints [`Notes`] as
//! JSON. The destination directories exist already and belong to the user.

use super::new_files::{Baseline, skipped_in};
use super::plan::{Base, BasedPath, PathOutput, Plan, Source};
use super::transfer::{Transfer, retarget_links, transfer};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::fchdir;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};
use yard_agent_base::output_size::is_empty;
use yard_agent_base::tree::Root;
use yard_agent_sys::{Identity, become_user};

/// Warnings for the user, by output name.
pub type Notes = BTreeMap<String, String>;

/// Whether there is anything to collect. Most jobs leave no files, and need no collector process.
pub fn has_work(plan: &Plan, shim_dir: &Path) -> bool {
    let has_new_files = |place: &BasedPath| -> io::Result<bool> {
        let directory = place.enter(plan.open(shim_dir, place.base)?)?;
        let stop = &mut |_: &Path| ControlFlow::Break(());
        let baseline = Baseline::open(shim_dir)?;
        Ok(baseline.search(directory, Path::new(""), skipped_in(place), stop).is_break())
    };
    !plan.outputs.is_empty()
        || plan.search_root.as_ref().is_some_and(|place| has_new_files(place).unwrap_or(false))
}

/// Runs `yard collect-outputs` with the arguments that follow the subcommand.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(shim_dir) = arguments.next() else {
        eprintln!("usage: collect-outputs SHIM_DIRECTORY");
        return ExitCode::from(64);
    };
    let printed = Collector::open(Path::new(&shim_dir))
        .and_then(|collector| Ok(serde_json::to_writer(io::stdout(), &collector.collect())?));
    match printed {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

struct Collector {
    plan: Plan,
    baseline: Baseline,
    scratch: Option<OwnedFd>,
    image: Option<OwnedFd>,
}

/// An output's path with all links resolved: relative to its base, or absolute without one.
struct ResolvedPath<'a> {
    output: &'a PathOutput,
    base: Option<Base>,
    path: PathBuf,
}

impl Collector {
    fn open(shim_dir: &Path) -> io::Result<Collector> {
        let plan = Plan::read(shim_dir)
            .ok_or_else(|| io::Error::other("cannot read the output collection plan"))?;
        let scratch = plan.open(shim_dir, Base::Scratch);
        let image = plan.open(shim_dir, Base::Image);
        let baseline = Baseline::open(shim_dir)?;
        if let Some((uid, gid, groups)) = plan.identity.clone() {
            become_user(&Identity { uid, gid, groups })?;
        }
        Ok(Collector { plan, baseline, scratch: scratch.ok(), image: image.ok() })
    }

    fn collect(&self) -> Notes {
        let mut notes = Notes::new();
        let mut resolved_paths = Vec::new();
        for output in &self.plan.outputs {
            match self.find(output) {
                Ok(resolved) => resolved_paths.extend(resolved),
                Err(note) => drop(notes.insert(output.name.clone(), note)),
            }
        }
        // An output within another one is copied before the outer one is moved.
        resolved_paths.sort_by_key(|resolved| Reverse(resolved.path.components().count()));
        for (position, resolved) in resolved_paths.iter().enumerate() {
            let contains = |outer: &ResolvedPath<'_>| {
                outer.base == resolved.base && resolved.path.starts_with(&outer.path)
            };
            let is_moved =
                resolved.base.is_some() && !resolved_paths[position + 1..].iter().any(contains);
            let mode = if is_moved { Transfer::Move } else { Transfer::Copy };
            if let Err(note) = self.collect_output(resolved, mode) {
                notes.insert(resolved.output.name.clone(), note);
            }
        }
        self.plan.outputs.iter().for_each(|output| self.remove_link(output, &resolved_paths));
        if let Some(place) = &self.plan.search_root
            && let Err(cause) = self.collect_undeclared(place)
        {
            let note = format!("cannot collect some files: {cause}");
            notes.insert(self.plan.undeclared_name.clone(), note);
        }
        notes
    }

    /// Changes into a base directory. The user may be unable to reach it by its path.
    fn enter(&self, base: Base) -> io::Result<&OwnedFd> {
        let directory = match base {
            Base::Scratch => self.scratch.as_ref(),
            Base::Image => self.image.as_ref(),
        };
        let directory = directory.ok_or(io::ErrorKind::NotFound)?;
        fchdir(directory)?;
        Ok(directory)
    }

    /// Resolves an output's path. Returns `None` if the job did not create it.
    fn find<'a>(&self, output: &'a PathOutput) -> Result<Option<ResolvedPath<'a>>, String> {
        let path = &output.path;
        let resolved = match &output.source {
            Source::Volume => return Err(format!("{path} is on a volume, so it is not collected")),
            Source::Permanent => fs::canonicalize(&output.job_path).map(|real| Ok((None, real))),
            Source::Temporary(place) => self.enter(place.base).and_then(|base| {
                let relative = Path::new(".").join(&place.path);
                let real = real_path(&open(&relative, OFlag::O_PATH, Mode::empty())?)?;
                Ok(match real.strip_prefix(real_path(base)?) {
                    Ok(below) => Ok((Some(place.base), Path::new(".").join(below))),
                    Err(_) => Err(real),
                })
            }),
        };
        match resolved {
            Ok(Ok((base, path))) => Ok(Some(ResolvedPath { output, base, path })),
            Ok(Err(real)) => {
                let real = real.display();
                Err(format!("{path} links to {real}, outside the working directory; not collected"))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot collect {path}: {error}")),
        }
    }

    /// Transfers one output: the contents of a directory, or a single file.
    fn collect_output(&self, resolved: &ResolvedPath<'_>, mode: Transfer) -> Result<(), String> {
        let PathOutput { name, path, job_path, .. } = resolved.output;
        let failed =
            |cause: &dyn std::fmt::Display| format!("cannot collect all of {path}: {cause}");
        resolved.base.map(|base| self.enter(base)).transpose().map_err(|error| failed(&error))?;
        let destination = Path::new(&self.plan.destination).join(name);
        if fs::canonicalize(&destination).is_ok_and(|real| real.starts_with(&resolved.path)) {
            return Err(failed(&"the path contains the agent's data directory"));
        }
        let is_unchanged = !self.has_new_files(resolved).unwrap_or(true);
        let to = match Path::new(path).file_name() {
            Some(file) if !resolved.path.is_dir() => destination.join(file),
            Some(_) | None => destination.clone(),
        };
        let transferred = transfer(&resolved.path, &to, mode);
        let outside = retarget_links(&destination, Path::new(job_path));
        transferred.map_err(|cause| failed(&cause))?;
        if let [first, others @ ..] = &outside[..] {
            let others_suffix =
                if others.is_empty() { "".into() } else { format!(" and {} more", others.len()) };
            let links = format!("{}{others_suffix}", first.display());
            return Err(format!("the targets of symlinks that leave {path} are not kept: {links}"));
        }
        if is_unchanged && !is_empty(&destination) {
            return Err(format!("the job did not write to {path}; these files existed before"));
        }
        Ok(())
    }

    /// Removes the link that led to a collected output, so that it is not reported as undeclared.
    fn remove_link(&self, output: &PathOutput, resolved_paths: &[ResolvedPath<'_>]) {
        if let Source::Temporary(BasedPath { base, path }) = &output.source
            && resolved_paths.iter().any(|resolved| resolved.output.name == output.name)
            && self.enter(*base).is_ok()
            && Path::new(path).is_symlink()
        {
            let _ = fs::remove_file(path);
        }
    }

    fn has_new_files(&self, resolved: &ResolvedPath<'_>) -> io::Result<bool> {
        let searched = self.plan.search_root.as_ref().map(|place| Path::new(".").join(&place.path));
        let prefix = searched.and_then(|root| resolved.path.strip_prefix(root).ok());
        let prefix = prefix.unwrap_or(&resolved.path);
        let root = Root::of(&resolved.path)?;
        if !resolved.path.is_dir() {
            return Ok(self.baseline.is_new(root.entry(), prefix));
        }
        let stop = &mut |_: &Path| ControlFlow::Break(());
        Ok(self.baseline.search(root.entry().enter()?, prefix, &[], stop).is_break())
    }

    /// Moves all new files that remain, with their paths.
    fn collect_undeclared(&self, place: &BasedPath) -> Result<(), String> {
        let directory = self.enter(place.base).and_then(|base| place.enter(base.try_clone()?));
        // The job removed the directory, or wrote nothing to that part of its image.
        let Ok(directory) = directory else { return Ok(()) };
        fchdir(&directory).map_err(|errno| errno.to_string())?;
        let destination = Path::new(&self.plan.destination).join(&self.plan.undeclared_name);
        let mut outcome = Ok(());
        let _ = self.baseline.search(directory, Path::new(""), skipped_in(place), &mut |path| {
            let to = destination.join(path);
            // If this fails, so does the transfer, which reports it.
            let _ = to.parent().map(fs::create_dir_all);
            let moved = transfer(path, &to, Transfer::Move);
            if outcome.is_ok() {
                outcome = moved;
            }
            ControlFlow::Continue(())
        });
        outcome
    }
}

/// The path of an open file, without links.
fn real_path(file: &OwnedFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

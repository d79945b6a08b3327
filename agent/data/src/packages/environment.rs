//! Finds the cached environment that has a job's dependencies, or creates it. If its packages are
//! unavailable, another node's environment is copied.
//!
//! A *local project* is a Python project in the job's code. It is installed in the job's own
//! *overlay*, on top of the cached environment.
//!
//! The requirements of a local project are known only after it was built, since `setup.py` may
//! compute them. So the first cache key ignores the job's code, and each environment records the
//! requirements of its projects. If the job's projects have different requirements, those
//! requirements are hashed into a new key, which is tried next.

use super::cluster::{Pins, copy_entry};
use super::installer::Installer;
use super::overlay::{self, LocalProject, Overlay};
use super::request::DependencyFormat;
use super::snapshot::CodeSnapshot;
use super::{
    ENVIRONMENT_DIRECTORY, EnvironmentRequest, FailureCause, PackageFailure, conda, private,
};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::cache::{LockedEntry, ResponseWriter, compute_key};

/// The name of the file with the [`EnvironmentRecord`], in the cache entry of an environment.
const RECORD_FILE: &str = "record";
/// How many cache keys are tried before the final one. The final key also covers the hash of the
/// job's code, so its environment is always accepted.
const NON_FINAL_KEYS_MAX: usize = 3;

/// Prepares the environment of one job.
pub(super) struct EnvironmentBuilder<'a> {
    pub(super) request: &'a EnvironmentRequest,
    /// Installs the packages in the job's package file.
    pub(super) main_installer: Installer<'a>,
    /// Installs `python.preinstall`.
    pub(super) preinstaller: Option<Installer<'a>>,
    pub(super) overlay: &'a Overlay<'a>,
    /// The versions that the environment must have; `None` if the job has no pins yet.
    pub(super) pins: Option<&'a Pins>,
}

/// An environment that satisfies the job's requirements.
pub(super) struct ReadyEnvironment {
    pub(super) directory: PathBuf,
    /// Its packages.
    pub(super) pins: Pins,
    pub(super) has_local_projects: bool,
    pub(super) warnings: Vec<String>,
}

/// The metadata that is stored with a cached environment, for later jobs.
#[derive(Default, Serialize, Deserialize)]
struct EnvironmentRecord {
    /// The local projects that the installer selected.
    projects: Vec<LocalProject>,
    /// A fingerprint of the requirements that these projects had when the environment was created.
    requirements_fingerprint: String,
    warnings: Vec<String>,
    pins: Pins,
    /// The directory of the environment.
    directory: PathBuf,
}

/// The state that one job keeps while it tries different cache keys.
struct BuildState<'a> {
    cache: &'a Path,
    first_key: String,
    /// The state of the job's files before any local project is built; `None` until it is first
    /// needed.
    snapshot: Option<CodeSnapshot>,
    warnings: Vec<String>,
}

impl EnvironmentBuilder<'_> {
    /// Finds or creates the environment. Sends each cache key that it tries to the shim, through
    /// `response`. The job uses the environment of the last key.
    pub(super) fn prepare(
        &self,
        response: &mut ResponseWriter,
    ) -> Result<ReadyEnvironment, PackageFailure> {
        let cache = Path::new(&self.request.cache_directory);
        let mut state = BuildState {
            cache,
            first_key: self.first_cache_key(),
            snapshot: None,
            warnings: Vec::new(),
        };
        let mut cache_key = state.first_key.clone();
        let mut try_count = 0;
        loop {
            try_count += 1;
            let on_wait =
                || println!("waiting for another job that is creating the same environment");
            let entry = LockedEntry::lock(cache, &cache_key, on_wait)
                .map_err(PackageFailure::write_error_at(cache))?;
            response.write_line(&cache_key).map_err(PackageFailure::write_error_at(cache))?;
            let entry_path = entry.path().to_path_buf();
            let (record, job_fingerprint) = if entry.is_complete() {
                entry
                    .mark_used_and_complete()
                    .map_err(PackageFailure::write_error_at(&entry_path))?;
                // Unlock the entry, so that other jobs need not wait while this job builds its
                // projects. The key was reported to the shim, so the entry cannot be evicted.
                drop(entry);
                let record = EnvironmentRecord::read(&entry_path)?;
                let job_fingerprint = self.fill_overlay(&mut state, &entry_path, &record)?;
                (record, job_fingerprint)
            } else {
                let pinned_name = self.pins.map(|pins| pins.extend_key(&state.first_key));
                let name = pinned_name.as_ref().unwrap_or(&cache_key);
                // A copy may be for other projects, which the final key would not notice.
                let source = Some(name.as_str()).filter(|_| try_count <= NON_FINAL_KEYS_MAX);
                self.create_in_entry(&mut state, &entry, source)?
            };
            let is_current = job_fingerprint == record.requirements_fingerprint
                || try_count > NON_FINAL_KEYS_MAX;
            if let Some(pins) =
                self.pins.filter(|it| is_current && !it.has_same_versions(&record.pins))
            {
                // An entry with this key was created with these pins.
                cache_key = pins.extend_key(&cache_key);
                continue;
            } else if is_current {
                let mut warnings = [record.warnings, state.warnings].concat();
                warnings.dedup();
                return Ok(ReadyEnvironment {
                    directory: entry_path.join(ENVIRONMENT_DIRECTORY),
                    has_local_projects: !record.projects.is_empty(),
                    pins: record.pins,
                    warnings,
                });
            }
            println!(
                "the dependencies of the job's local projects have changed since the last job"
            );
            let code_hash: &[u8] =
                if try_count == NON_FINAL_KEYS_MAX { &self.request.code_hash } else { &[] };
            cache_key = compute_key([cache_key.as_bytes(), job_fingerprint.as_bytes(), code_hash]);
        }
    }

    fn first_cache_key(&self) -> String {
        let preinstall_key_parts = self.preinstaller.iter().flat_map(Installer::cache_key_parts);
        let options = format!("{:?}", self.request.options);
        let key_parts: Vec<String> =
            self.main_installer.cache_key_parts().into_iter().chain(preinstall_key_parts).collect();
        // Preinstalled projects are copied into the environment, so the key must then cover the
        // job's code.
        let has_preinstalled_projects = self
            .preinstaller
            .iter()
            .any(|installer| installer.packages.requirements.has_local_project);
        let code_hash: &[u8] =
            if has_preinstalled_projects { &self.request.code_hash } else { &[] };
        compute_key(key_parts.iter().map(String::as_bytes).chain([options.as_bytes(), code_hash]))
    }

    /// Creates an environment in `entry`. First installs all packages, including the local
    /// projects, as the installer normally would, so that extras, sources and conflicts behave as
    /// usual. Then moves the local projects to the overlay, and also returns their fingerprint.
    /// `source` is the name of the entry on other nodes.
    fn create_in_entry(
        &self,
        state: &mut BuildState<'_>,
        entry: &LockedEntry,
        source: Option<&str>,
    ) -> Result<(EnvironmentRecord, String), PackageFailure> {
        let to_write_failure = PackageFailure::write_error_at(entry.path());
        entry.clear().map_err(&to_write_failure)?;
        let packages = self.main_installer.packages;
        state.snapshot.get_or_insert_with(|| CodeSnapshot::take(&packages.code_directory));
        let directory = entry.path().join(ENVIRONMENT_DIRECTORY);
        let (mut record, is_copy) = match self.install(entry.path()) {
            Ok(record) => (record, false),
            Err(failure) => {
                state.warnings.extend([self.copy_after(failure, source, entry)?]);
                let record = EnvironmentRecord::read(entry.path())?;
                private::relocate_scripts(&record.directory, &directory)
                    .map_err(&to_write_failure)?;
                (record, true)
            }
        };
        let job_fingerprint = self.fill_overlay(state, entry.path(), &record)?;
        if !is_copy {
            record.requirements_fingerprint.clone_from(&job_fingerprint);
        }
        record.directory.clone_from(&directory);
        serde_json::to_vec(&record)
            .map_err(io::Error::other)
            .and_then(|bytes| fs::write(entry.path().join(RECORD_FILE), bytes))
            // The keys of one environment differ between nodes, which find it by this file.
            .and_then(|()| {
                fs::write(entry.path().join(record.pins.extend_key(&state.first_key)), "")
            })
            .and_then(|()| overlay::add_bytecode_hook(&directory, &entry.path().join("bytecode")))
            .and_then(|()| entry.mark_complete())
            .map_err(&to_write_failure)?;
        Ok((record, job_fingerprint))
    }

    /// Fills `entry` from the entry `source` of another node, and returns a warning. Returns the
    /// installer's `failure` if a copy is no remedy for it, or there is none.
    fn copy_after(
        &self,
        failure: PackageFailure,
        source: Option<&str>,
        entry: &LockedEntry,
    ) -> Result<String, PackageFailure> {
        let Some(name) = source else { return Err(failure) };
        // A job with pins has been installed before, so the index has lost a package since.
        let is_lost = failure.cause == FailureCause::Job && self.pins.is_some();
        if !is_lost && failure.cause != FailureCause::IndexUnreachable {
            return Err(failure);
        }
        println!("searching the other nodes for these packages");
        if let Err(error) = copy_entry(Path::new(&self.request.shim_directory), name, entry) {
            let message = format!("{}; cannot copy the packages: {error}", failure.message);
            return Err(PackageFailure { message, ..failure });
        }
        println!("copied them from another node");
        Ok(format!("{}; another node's packages were copied", failure.message))
    }

    /// Installs the packages in a new environment, and removes the local projects again.
    fn install(&self, entry: &Path) -> Result<EnvironmentRecord, PackageFailure> {
        let pins = self.pins.cloned().unwrap_or_default();
        let (installer, directory) = (&self.main_installer, entry.join(ENVIRONMENT_DIRECTORY));
        let local_projects =
            || overlay::projects_installed_from(self.overlay.code_directory, &directory);
        let mut record = EnvironmentRecord::default();
        installer.create_environment(entry, &pins)?;
        if installer.packages.format == DependencyFormat::UvLock {
            installer.check_lock(entry)?;
        }
        let initial_packages = overlay::installed_distributions(&directory);
        // A commit would conflict with the branch that the job's file names.
        let versions: Vec<String> =
            pins.pip.iter().filter(|it| !it.contains('@')).cloned().collect();
        if let Some(preinstaller) = &self.preinstaller {
            let constraints = [installer.version_constraints(entry)?, versions.clone()].concat();
            record.warnings.extend(preinstaller.install(entry, &constraints)?);
        }
        let (preinstalled, preinstalled_projects) =
            (overlay::installed_distributions(&directory), local_projects());
        record.warnings.extend(installer.install(entry, &versions)?);
        if self.preinstaller.is_some() {
            let installed = overlay::installed_distributions(&directory);
            record.warnings.extend(replacement_warning(&preinstalled, &installed));
        }
        record.projects = local_projects();
        record.projects.retain(|project| !preinstalled_projects.contains(project));
        if !record.projects.is_empty() {
            installer.uninstall(entry, &record.projects)?;
        }
        let mut pip = installer.freeze(entry)?;
        let mut missing = pins.pip.iter().filter(|line| !pip.contains(line)).cloned().peekable();
        if missing.peek().is_some() {
            installer.install_exactly(entry, missing, /* prefix */ None)?;
        }
        pip.retain(|line| !initial_packages.contains(&line.replace("==", "-")));
        let (python, conda) =
            (installer.python_version().into(), conda::installed_packages(&directory));
        record.pins =
            self.pins.cloned().unwrap_or(Pins { inputs: String::new(), python, conda, pip });
        Ok(record)
    }

    /// Installs the local projects into the job's overlay, or restores a cached build of the same
    /// code. Returns a fingerprint of the projects' requirements. If a project's directory is
    /// missing, the overlay stays empty, and the result matches no real fingerprint.
    fn fill_overlay(
        &self,
        state: &mut BuildState<'_>,
        environment_entry: &Path,
        EnvironmentRecord { projects, pins, .. }: &EnvironmentRecord,
    ) -> Result<String, PackageFailure> {
        let code_directory = &self.main_installer.packages.code_directory;
        let prefix = self.overlay.prefix();
        self.overlay.clear().map_err(PackageFailure::write_error_at(&prefix))?;
        if projects.is_empty() {
            return Ok(String::new());
        }
        if let Some(missing_project) =
            projects.iter().find(|project| !code_directory.join(&project.path).is_dir())
        {
            // This fake fingerprint differs from the recorded one, so the caller tries the next
            // key.
            return Ok(format!("without {}", missing_project.path));
        }
        // Some environment variables set the version of the built projects, so they affect the
        // result.
        let version_variables = self.main_installer.encoded_version_variables();
        let cache_key = compute_key([
            pins.extend_key(&state.first_key).as_bytes(),
            format!("{projects:?}").as_bytes(),
            &self.request.code_hash,
            &version_variables,
        ]);
        let on_wait = || println!("waiting for another job that is building the same code");
        let entry = LockedEntry::lock(state.cache, &cache_key, on_wait)
            .map_err(PackageFailure::write_error_at(state.cache))?;
        let to_write_failure = PackageFailure::write_error_at(entry.path());
        let environment = environment_entry.join(ENVIRONMENT_DIRECTORY);
        let restore =
            || CodeSnapshot::restore_build(entry.path(), code_directory, (&prefix, &environment));
        if entry.is_complete() {
            restore().and_then(|()| entry.mark_used_and_complete()).map_err(to_write_failure)?;
            return Ok(self.overlay.installed_projects_fingerprint(projects));
        }
        entry.clear().map_err(&to_write_failure)?;
        let snapshot = state.snapshot.get_or_insert_with(|| CodeSnapshot::take(code_directory));
        let lines = projects.iter().map(|project| project.requirement_line(code_directory));
        // Some Linux distributions install compiled modules in `lib64`.
        fs::create_dir(prefix.join("lib"))
            .and_then(|()| std::os::unix::fs::symlink("lib", prefix.join("lib64")))
            .map_err(PackageFailure::write_error_at(&prefix))?;
        let result = self.main_installer.install_exactly(environment_entry, lines, Some(&prefix));
        fs::remove_file(prefix.join("lib64")).map_err(PackageFailure::write_error_at(&prefix))?;
        let is_saved = match result {
            // A build that would not work in another directory is not saved.
            Ok(warning) => {
                state.warnings.extend(warning);
                snapshot.save_build((&prefix, &environment), entry.path())
            }
            Err(failure) => {
                self.copy_after(failure, Some(&cache_key), &entry)?;
                restore().map(|()| true)
            }
        };
        if is_saved.map_err(&to_write_failure)? {
            entry.mark_complete().map_err(&to_write_failure)?;
        }
        Ok(self.overlay.installed_projects_fingerprint(projects))
    }
}

impl EnvironmentRecord {
    fn read(entry_path: &Path) -> Result<EnvironmentRecord, PackageFailure> {
        let bytes = fs::read(entry_path.join(RECORD_FILE));
        bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(|reason| {
            let entry_path = entry_path.display();
            PackageFailure::node_error(format!(
                "the cached environment {entry_path} is corrupt: {reason}; delete that directory"
            ))
        })
    }
}

/// Returns a warning if the main installation replaced a preinstalled package. That is a problem
/// because other packages were built against the replaced version.
fn replacement_warning(preinstalled: &[String], installed: &[String]) -> Option<String> {
    let replaced_names =
        preinstalled.iter().filter(|name| !installed.contains(name)).map(String::as_str);
    let replaced_list = replaced_names.collect::<Vec<_>>().join(", ");
    (!replaced_list.is_empty()).then(|| {
        format!(
            "packages were built against {replaced_list}, which another version then replaced; \
             pin that version in python.preinstall"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_preinstalled_package_is_reported() {
        let names = |names: [&str; 2]| names.map(String::from);
        let preinstalled = names(["ninja-1.0", "torch-2.7"]);
        assert_eq!(replacement_warning(&preinstalled, &preinstalled), None);
        let warning =
            replacement_warning(&preinstalled, &names(["ninja-1.0", "torch-2.6"])).unwrap();
        assert!(warning.starts_with("packages were built against torch-2.7, "), "{warning}");
    }
}

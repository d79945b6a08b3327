//! Finds the cached environment that has a job's dependencies, or creates it.
//!
//! A *local project* is a Python project in the job's code. It is installed in the job's own
//! *overlay*, on top of the cached environment.
//!
//! The requirements of a local project are known only after it was built, since `setup.py` may
//! compute them. So the first cache key ignores the job's code, and each environment records the
//! requirements of its projects. If the job's projects have different requirements, those
//! requirements are hashed into a new key, which is tried next.

use super::installer::{InstallDirs, Installer};
use super::overlay::{self, LocalProject, Overlay};
use super::pins::Pins;
use super::request::DependencyFormat;
use super::snapshot::CodeSnapshot;
use super::{ENVIRONMENT_DIRECTORY, EnvironmentRequest, PackageFailure, conda};
use minicbor::{Decode, Encode};
use std::fs;
use std::path::{Path, PathBuf};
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
    /// The cache entry with the installers' downloads.
    pub(super) downloads: &'a Path,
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
#[derive(Default, Encode, Decode)]
struct EnvironmentRecord {
    /// The local projects that the installer selected.
    #[n(0)]
    projects: Vec<LocalProject>,
    /// A fingerprint of the requirements that these projects had when the environment was created.
    #[n(1)]
    requirements_fingerprint: String,
    #[n(2)]
    warnings: Vec<String>,
    #[n(3)]
    pins: Pins,
}

/// The state that one job keeps while it tries different cache keys.
struct BuildState<'a> {
    cache: &'a Path,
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
        let mut state = BuildState { cache, snapshot: None, warnings: Vec::new() };
        let mut cache_key = self.first_cache_key();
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
                let job_fingerprint =
                    self.fill_overlay(&mut state, &entry_path, &record.projects)?;
                (record, job_fingerprint)
            } else {
                let record = self.create_in_entry(&mut state, &entry)?;
                let job_fingerprint = record.requirements_fingerprint.clone();
                (record, job_fingerprint)
            };
            let is_current = job_fingerprint == record.requirements_fingerprint
                || try_count > NON_FINAL_KEYS_MAX;
            if let Some(pins) =
                self.pins.filter(|it| is_current && !it.has_same_versions(&record.pins))
            {
                // An entry with this key was created with these pins.
                let pins = Pins { inputs: String::new(), ..pins.clone() };
                cache_key = compute_key([cache_key.as_bytes(), pins.to_text().as_bytes()]);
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
    /// usual. Then moves the local projects to the overlay.
    fn create_in_entry(
        &self,
        state: &mut BuildState<'_>,
        entry: &LockedEntry,
    ) -> Result<EnvironmentRecord, PackageFailure> {
        let to_write_failure = PackageFailure::write_error_at(entry.path());
        entry.clear().map_err(&to_write_failure)?;
        let packages = self.main_installer.packages;
        state.snapshot.get_or_insert_with(|| CodeSnapshot::take(&packages.code_directory));
        let directory = entry.path().join(ENVIRONMENT_DIRECTORY);
        let dirs = InstallDirs { cache_entry: entry.path(), downloads: self.downloads };
        let pins = self.pins.cloned().unwrap_or_default();
        self.main_installer.create_environment(dirs, &pins)?;
        let mut record = self.install(dirs, pins)?;
        record.requirements_fingerprint =
            self.fill_overlay(state, entry.path(), &record.projects)?;
        let bytes = minicbor::to_vec(&record).expect("writing to memory does not fail");
        fs::write(entry.path().join(RECORD_FILE), bytes)
            .and_then(|()| overlay::add_bytecode_hook(&directory, &entry.path().join("bytecode")))
            .and_then(|()| entry.mark_complete())
            .map_err(&to_write_failure)?;
        Ok(record)
    }

    /// Installs the packages in a new environment, and removes the local projects again.
    fn install(
        &self,
        dirs: InstallDirs<'_>,
        pins: Pins,
    ) -> Result<EnvironmentRecord, PackageFailure> {
        let (installer, directory) =
            (&self.main_installer, dirs.cache_entry.join(ENVIRONMENT_DIRECTORY));
        let local_projects =
            || overlay::projects_installed_from(self.overlay.code_directory, &directory);
        let mut record = EnvironmentRecord::default();
        if installer.packages.format == DependencyFormat::UvLock {
            installer.check_lock(dirs)?;
        }
        let initial_packages = installer.freeze(dirs)?;
        // A commit would conflict with the branch that the job's file names.
        let versions: Vec<String> =
            pins.pip.iter().filter(|it| !it.contains('@')).cloned().collect();
        if let Some(preinstaller) = &self.preinstaller {
            let constraints = [installer.version_constraints(dirs)?, versions.clone()].concat();
            record.warnings.extend(preinstaller.install(dirs, &constraints, &[])?);
        }
        let (preinstalled, preinstalled_projects) =
            (overlay::installed_distributions(&directory), local_projects());
        record.warnings.extend(installer.install(dirs, &versions, &preinstalled)?);
        if self.preinstaller.is_some() {
            let installed = overlay::installed_distributions(&directory);
            record.warnings.extend(replacement_warning(&preinstalled, &installed));
        }
        record.projects = local_projects();
        record.projects.retain(|project| !preinstalled_projects.contains(project));
        if !record.projects.is_empty() {
            installer.uninstall(dirs, &record.projects)?;
        }
        let mut pip = installer.freeze(dirs)?;
        let mut missing = pins.pip.iter().filter(|line| !pip.contains(line)).cloned().peekable();
        if missing.peek().is_some() {
            installer.install_exactly(dirs, missing, /* prefix */ None)?;
        }
        pip.retain(|line| !initial_packages.contains(line));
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
        projects: &[LocalProject],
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
            environment_entry.as_os_str().as_encoded_bytes(),
            &self.request.code_hash,
            &version_variables,
        ]);
        let on_wait = || println!("waiting for another job that is building the same code");
        let entry = LockedEntry::lock(state.cache, &cache_key, on_wait)
            .map_err(PackageFailure::write_error_at(state.cache))?;
        let to_write_failure = PackageFailure::write_error_at(entry.path());
        if entry.is_complete() {
            CodeSnapshot::restore_build(entry.path(), code_directory, &prefix)
                .and_then(|()| entry.mark_used_and_complete())
                .map_err(to_write_failure)?;
            return Ok(self.overlay.installed_projects_fingerprint(projects));
        }
        entry.clear().map_err(&to_write_failure)?;
        let snapshot = state.snapshot.get_or_insert_with(|| CodeSnapshot::take(code_directory));
        let dirs = InstallDirs { cache_entry: environment_entry, downloads: self.downloads };
        let lines = projects.iter().map(|project| project.requirement_line(code_directory));
        // Some Linux distributions install compiled modules in `lib64`.
        fs::create_dir(prefix.join("lib"))
            .and_then(|()| std::os::unix::fs::symlink("lib", prefix.join("lib64")))
            .map_err(PackageFailure::write_error_at(&prefix))?;
        state.warnings.extend(self.main_installer.install_exactly(dirs, lines, Some(&prefix))?);
        fs::remove_file(prefix.join("lib64")).map_err(PackageFailure::write_error_at(&prefix))?;
        // A build that would not work in another directory is not saved.
        let is_saved = snapshot.save_build(&prefix, entry.path()).map_err(&to_write_failure)?;
        if is_saved {
            entry.mark_complete().map_err(&to_write_failure)?;
        }
        Ok(self.overlay.installed_projects_fingerprint(projects))
    }
}

impl EnvironmentRecord {
    fn read(entry_path: &Path) -> Result<EnvironmentRecord, PackageFailure> {
        let bytes = fs::read(entry_path.join(RECORD_FILE)).map_err(|error| error.to_string());
        let record =
            bytes.and_then(|bytes| minicbor::decode(&bytes).map_err(|error| error.to_string()));
        record.map_err(|reason| {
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

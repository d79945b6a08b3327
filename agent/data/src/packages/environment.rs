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
use super::snapshot::CodeSnapshot;
use super::{ENVIRONMENT_DIRECTORY, EnvironmentRequest, PackageFailure};
use minicbor::{Decode, Encode};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::cache::{DOWNLOADS_KEY, LockedEntry, ResponseWriter, compute_key};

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
}

/// An environment that satisfies the job's requirements.
pub(super) struct ReadyEnvironment {
    pub(super) directory: PathBuf,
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
}

/// The state that one job keeps while it tries different cache keys.
struct BuildState<'a> {
    overlay: Overlay,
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
        let overlay = Overlay::for_code_directory(&self.main_installer.packages.code_directory);
        let mut state = BuildState { overlay, cache, snapshot: None, warnings: Vec::new() };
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
            if job_fingerprint == record.requirements_fingerprint || try_count > NON_FINAL_KEYS_MAX
            {
                let mut warnings = [record.warnings, state.warnings].concat();
                warnings.dedup();
                return Ok(ReadyEnvironment {
                    directory: entry_path.join(ENVIRONMENT_DIRECTORY),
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
        let has_preinstalled_projects =
            self.preinstaller.iter().any(|installer| !installer.packages.projects.is_empty());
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
        let downloads = lock_downloads(state.cache)?;
        let dirs = InstallDirs { cache_entry: entry.path(), downloads: downloads.path() };
        let mut record = EnvironmentRecord::default();
        self.main_installer.create_environment(dirs)?;
        if let Some(installer) = &self.preinstaller {
            record.warnings.extend(installer.install(dirs, &[])?);
        }
        let preinstalled = overlay::installed_distributions(&directory);
        record.warnings.extend(self.main_installer.install(dirs, &preinstalled)?);
        if self.preinstaller.is_some() {
            record.warnings.extend(replacement_warning(
                &preinstalled,
                &overlay::installed_distributions(&directory),
            ));
        }
        let preinstalled_projects =
            self.preinstaller.iter().flat_map(|installer| &installer.packages.projects);
        let preinstalled_projects: Vec<&Path> =
            preinstalled_projects.map(|project| Path::new(&project.path)).collect();
        let discovered_projects =
            overlay::projects_installed_from(&packages.code_directory, &directory).into_iter();
        let discovered_projects = discovered_projects
            .filter(|project| !preinstalled_projects.contains(&Path::new(&project.path)));
        record.projects = overlay::merge_projects(&packages.projects, discovered_projects);
        record.requirements_fingerprint =
            self.fill_overlay(state, entry.path(), &record.projects)?;
        if !record.projects.is_empty() {
            self.main_installer.uninstall(dirs, &state.overlay.project_names())?;
            overlay::add_import_hook(&directory).map_err(&to_write_failure)?;
        }
        let bytes = minicbor::to_vec(&record).expect("writing to memory does not fail");
        fs::write(entry.path().join(RECORD_FILE), bytes).map_err(&to_write_failure)?;
        make_read_only(&directory)
            .and_then(|()| entry.mark_complete())
            .map_err(&to_write_failure)?;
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
        state.overlay.clear().map_err(PackageFailure::write_error_at(state.overlay.path()))?;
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
            CodeSnapshot::restore_build(entry.path(), code_directory)
                .and_then(|()| entry.mark_used_and_complete())
                .map_err(to_write_failure)?;
            return Ok(state.overlay.installed_projects_fingerprint(projects));
        }
        entry.clear().map_err(&to_write_failure)?;
        let snapshot = state.snapshot.get_or_insert_with(|| CodeSnapshot::take(code_directory));
        let downloads = lock_downloads(state.cache)?;
        let dirs = InstallDirs { cache_entry: environment_entry, downloads: downloads.path() };
        state.overlay.create().map_err(PackageFailure::write_error_at(state.overlay.path()))?;
        state.warnings.extend(self.main_installer.install_projects(
            dirs,
            projects,
            state.overlay.path(),
        )?);
        state
            .overlay
            .write_pth_files_for_egg_links()
            .map_err(PackageFailure::write_error_at(state.overlay.path()))?;
        // A build that would not work in another directory is not saved.
        let is_saved =
            snapshot.save_build(state.overlay.path(), entry.path()).map_err(&to_write_failure)?;
        if is_saved {
            entry.mark_complete().map_err(&to_write_failure)?;
        }
        Ok(state.overlay.installed_projects_fingerprint(projects))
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

/// Takes a shared lock on the cache entry with the downloads, and marks the entry as used.
fn lock_downloads(cache: &Path) -> Result<LockedEntry, PackageFailure> {
    let downloads = LockedEntry::lock_shared(cache, DOWNLOADS_KEY)
        .map_err(PackageFailure::write_error_at(cache))?;
    downloads.mark_used_and_complete().map_err(PackageFailure::write_error_at(cache))?;
    Ok(downloads)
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

/// Prevents accidental installs into an environment that other jobs use too. `__pycache__` stays
/// writable, so modules can still be compiled on their first import.
fn make_read_only(environment: &Path) -> io::Result<()> {
    for site_packages in overlay::site_packages_directories(environment) {
        fs::create_dir_all(site_packages.join("__pycache__"))?;
        fs::set_permissions(site_packages, Permissions::from_mode(0o555))?;
    }
    Ok(())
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

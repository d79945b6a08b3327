//! Finds the cached environment that has a job's dependencies, or creates it.
//!
//! The dependencies of a local project are known only after it was built, since `setup.py` may
//! compute them. So the first cache key ignores the job's code, and each environment records the
//! requirements of its projects. If the job's projects now have other requirements, these are
//! hashed into the next key to try.

use super::installer::{InstallDirs, Installer};
use super::overlay::{self, Overlay, Project};
use super::snapshot::Snapshot;
use super::{ENVIRONMENT, EnvironmentRequest, Failure};
use minicbor::{Decode, Encode};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::cache::{Entry, ResponseWriter, key};

/// The key of the cache entry that holds the installers' downloads, which all environments share.
const DOWNLOADS: &str = "downloads";
/// The name of the file with the [`EnvironmentRecord`], in the cache entry of an environment.
const RECORD: &str = "record";
/// How many keys are tried before the key that covers all of the job's code.
const KEYS_MAX: usize = 3;

/// Prepares the environment of one job.
pub(super) struct Builder<'a> {
    pub(super) order: &'a EnvironmentRequest,
    /// Installs the packages in the job's package file.
    pub(super) main: Installer<'a>,
    /// Installs `python.preinstall`.
    pub(super) preinstall: Option<Installer<'a>>,
}

/// An environment that satisfies the job's requirements.
pub(super) struct ReadyEnvironment {
    pub(super) directory: PathBuf,
    pub(super) warnings: Vec<String>,
}

/// The metadata that is stored with a cached environment, for later jobs.
#[derive(Default, Encode, Decode)]
struct Record {
    /// The local projects that the installer selected.
    #[n(0)]
    projects: Vec<Project>,
    /// The requirements of these projects when the environment was created.
    #[n(1)]
    requirements: String,
    #[n(2)]
    warnings: Vec<String>,
}

/// The state that one job keeps while it tries different cache keys.
struct JobState<'a> {
    overlay: Overlay,
    cache: &'a Path,
    /// The job's files before any build. Taken when it is first needed.
    snapshot: Option<Snapshot>,
    warnings: Vec<String>,
}

impl Builder<'_> {
    /// Finds or creates the environment. Adds the key of each environment that it tries to
    /// `response`; the job uses the last one.
    pub(super) fn prepare(
        &self,
        response: &mut ResponseWriter,
    ) -> Result<ReadyEnvironment, Failure> {
        let cache = Path::new(&self.order.cache);
        let overlay = Overlay::beside(&self.main.wanted.code);
        let mut state = JobState { overlay, cache, snapshot: None, warnings: Vec::new() };
        let mut cache_key = self.first_key();
        let mut try_count = 0;
        loop {
            try_count += 1;
            let on_wait =
                || println!("waiting for another job that is creating the same environment");
            let entry = Entry::lock(cache, &cache_key, on_wait).map_err(Failure::at(cache))?;
            response.add(&cache_key).map_err(Failure::at(cache))?;
            let entry_path = entry.path().to_path_buf();
            let (record, job_requirements) = if entry.is_complete() {
                entry.touch().map_err(Failure::at(&entry_path))?;
                // The response now protects the entry from eviction. Unlock it, so that other jobs
                // need not wait for this job's build.
                drop(entry);
                let record = Record::read(&entry_path)?;
                let job_requirements =
                    self.fill_overlay(&mut state, &entry_path, &record.projects)?;
                (record, job_requirements)
            } else {
                let record = self.create(&mut state, &entry)?;
                let job_requirements = record.requirements.clone();
                (record, job_requirements)
            };
            if job_requirements == record.requirements || try_count > KEYS_MAX {
                let mut warnings = [record.warnings, state.warnings].concat();
                warnings.dedup();
                return Ok(ReadyEnvironment { directory: entry_path.join(ENVIRONMENT), warnings });
            }
            println!(
                "the dependencies of the job's local projects have changed since the last job"
            );
            let code_hash: &[u8] = if try_count == KEYS_MAX { &self.order.code_hash } else { &[] };
            cache_key = key([cache_key.as_bytes(), job_requirements.as_bytes(), code_hash]);
        }
    }

    fn first_key(&self) -> String {
        let preinstall_key_parts = self.preinstall.iter().flat_map(Installer::key_parts);
        let options = format!("{:?}", self.order.options);
        let key_parts: Vec<String> =
            self.main.key_parts().into_iter().chain(preinstall_key_parts).collect();
        // Preinstalled projects are copied into the environment.
        let has_copied_projects =
            self.preinstall.iter().any(|installer| !installer.wanted.projects.is_empty());
        let code_hash: &[u8] = if has_copied_projects { &self.order.code_hash } else { &[] };
        key(key_parts.iter().map(String::as_bytes).chain([options.as_bytes(), code_hash]))
    }

    /// Creates an environment in `entry`. Installs everything as the installer normally would, so
    /// that extras, sources and conflicts behave as usual. Then moves the local projects to the
    /// overlay.
    fn create(&self, state: &mut JobState<'_>, entry: &Entry) -> Result<Record, Failure> {
        let write_failure = Failure::at(entry.path());
        entry.clear().map_err(&write_failure)?;
        let packages = self.main.wanted;
        state.snapshot.get_or_insert_with(|| Snapshot::of(&packages.code));
        let directory = entry.path().join(ENVIRONMENT);
        let downloads = share_downloads(state.cache)?;
        let dirs = InstallDirs { entry: entry.path(), downloads: downloads.path() };
        let mut record = Record::default();
        self.main.create(dirs)?;
        if let Some(installer) = &self.preinstall {
            record.warnings.extend(installer.install(dirs, &[])?);
        }
        let preinstalled = overlay::distributions(&directory);
        record.warnings.extend(self.main.install(dirs, &preinstalled)?);
        if self.preinstall.is_some() {
            record
                .warnings
                .extend(replacement_warning(&preinstalled, &overlay::distributions(&directory)));
        }
        let copied_projects =
            self.preinstall.iter().flat_map(|installer| &installer.wanted.projects);
        let copied_projects: Vec<&Path> =
            copied_projects.map(|project| Path::new(&project.path)).collect();
        let discovered = overlay::installed_from(&packages.code, &directory).into_iter();
        let discovered =
            discovered.filter(|project| !copied_projects.contains(&Path::new(&project.path)));
        record.projects = overlay::merged(&packages.projects, discovered);
        record.requirements = self.fill_overlay(state, entry.path(), &record.projects)?;
        if !record.projects.is_empty() {
            self.main.uninstall(dirs, &state.overlay.names())?;
            overlay::add_hook(&directory).map_err(&write_failure)?;
        }
        let bytes = minicbor::to_vec(&record).expect("writing to memory does not fail");
        fs::write(entry.path().join(RECORD), bytes).map_err(&write_failure)?;
        make_read_only(&directory).and_then(|()| entry.finish()).map_err(&write_failure)?;
        Ok(record)
    }

    /// Installs the local projects into the job's overlay, from a cached snapshot if there is one.
    /// Returns their requirements.
    fn fill_overlay(
        &self,
        state: &mut JobState<'_>,
        environment_entry: &Path,
        projects: &[Project],
    ) -> Result<String, Failure> {
        let code_directory = &self.main.wanted.code;
        state.overlay.clear().map_err(Failure::at(state.overlay.path()))?;
        if projects.is_empty() {
            return Ok(String::new());
        }
        if let Some(missing) =
            projects.iter().find(|project| !code_directory.join(&project.path).is_dir())
        {
            // This text differs from the recorded requirements, so the caller tries the next key.
            return Ok(format!("without {}", missing.path));
        }
        let version_variables = self.main.version_variables();
        let cache_key = key([
            environment_entry.as_os_str().as_encoded_bytes(),
            &self.order.code_hash,
            &version_variables,
        ]);
        let on_wait = || println!("waiting for another job that is building the same code");
        let entry =
            Entry::lock(state.cache, &cache_key, on_wait).map_err(Failure::at(state.cache))?;
        let write_failure = Failure::at(entry.path());
        if entry.is_complete() {
            Snapshot::restore(entry.path(), code_directory)
                .and_then(|()| entry.touch())
                .map_err(write_failure)?;
            return Ok(state.overlay.requirements(projects));
        }
        entry.clear().map_err(&write_failure)?;
        let snapshot = state.snapshot.get_or_insert_with(|| Snapshot::of(code_directory));
        let downloads = share_downloads(state.cache)?;
        let dirs = InstallDirs { entry: environment_entry, downloads: downloads.path() };
        state.overlay.create().map_err(Failure::at(state.overlay.path()))?;
        state.warnings.extend(self.main.install_projects(dirs, projects, state.overlay.path())?);
        state.overlay.link_eggs().map_err(Failure::at(state.overlay.path()))?;
        if snapshot.save(state.overlay.path(), entry.path()).map_err(&write_failure)? {
            entry.finish().map_err(&write_failure)?;
        }
        Ok(state.overlay.requirements(projects))
    }
}

impl Record {
    fn read(entry: &Path) -> Result<Record, Failure> {
        let bytes = fs::read(entry.join(RECORD)).map_err(|error| error.to_string());
        let record =
            bytes.and_then(|bytes| minicbor::decode(&bytes).map_err(|error| error.to_string()));
        record.map_err(|reason| {
            let entry = entry.display();
            Failure::node_error(format!(
                "the cached environment {entry} is corrupt: {reason}; delete that directory"
            ))
        })
    }
}

/// Takes a shared lock on the cache entry with the downloads, and marks the entry as used.
fn share_downloads(cache: &Path) -> Result<Entry, Failure> {
    let downloads = Entry::lock_shared(cache, DOWNLOADS).map_err(Failure::at(cache))?;
    downloads.touch().map_err(Failure::at(cache))?;
    Ok(downloads)
}

/// Returns a warning if the main installation replaced a preinstalled package, which other packages
/// were built against.
fn replacement_warning(preinstalled: &[String], installed: &[String]) -> Option<String> {
    let removed = preinstalled.iter().filter(|name| !installed.contains(name)).map(String::as_str);
    let removed = removed.collect::<Vec<_>>().join(", ");
    (!removed.is_empty()).then(|| {
        format!(
            "packages were built against {removed}, which another version then replaced; pin that \
             version in python.preinstall"
        )
    })
}

/// Prevents accidental installs into an environment that other jobs use too. Modules can still be
/// compiled on their first import.
fn make_read_only(environment: &Path) -> io::Result<()> {
    for site_packages in overlay::site_directories(environment) {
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

//! Finds the cached environment that has a job's dependencies, or creates it.
//!
//! What a local project depends on is known only after it was built, since `setup.py` may compute
//! it. So the first key ignores the job's code, and each environment records what its projects
//! required. If the job's projects now require something else, that leads to the next key.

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

/// The cache entry that holds the installers' downloads, which all environments share.
const DOWNLOADS: &str = "downloads";
/// The name of the file with the [`Record`], in the cache entry of an environment.
const RECORD: &str = "record";
/// How many keys are tried before the key that covers all of the job's code.
const KEYS_MAX: usize = 3;

/// Prepares the environment of one job.
pub(super) struct Builder<'a> {
    pub(super) order: &'a EnvironmentRequest,
    /// Installs the job's file.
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

/// The job's state, which is kept while different keys are tried.
struct JobState<'a> {
    overlay: Overlay,
    cache: &'a Path,
    /// The job's files before any build. Taken when it is first needed.
    snapshot: Option<Snapshot>,
    warnings: Vec<String>,
}

impl Builder<'_> {
    /// Finds or creates the environment. Adds the key of each environment that it tries to
    /// `answer`; the last key is the job's.
    pub(super) fn prepare(&self, answer: &mut ResponseWriter) -> Result<ReadyEnvironment, Failure> {
        let cache = Path::new(&self.order.cache);
        let overlay = Overlay::beside(&self.main.wanted.code);
        let mut job = JobState { overlay, cache, snapshot: None, warnings: Vec::new() };
        let mut cache_key = self.first_key();
        let mut tried = 0;
        loop {
            tried += 1;
            let on_wait =
                || println!("waiting for another job that is creating the same environment");
            let entry = Entry::lock(cache, &cache_key, on_wait).map_err(Failure::at(cache))?;
            answer.add(&cache_key).map_err(Failure::at(cache))?;
            let path = entry.path().to_path_buf();
            let (record, required) = if entry.is_complete() {
                entry.touch().map_err(Failure::at(&path))?;
                // The answer now protects the entry from eviction. Unlock it, so that other jobs
                // need not wait for this job's build.
                drop(entry);
                let record = Record::read(&path)?;
                let required = self.fill_overlay(&mut job, &path, &record.projects)?;
                (record, required)
            } else {
                let record = self.create(&mut job, &entry)?;
                let required = record.requirements.clone();
                (record, required)
            };
            if required == record.requirements || tried > KEYS_MAX {
                let mut warnings = [record.warnings, job.warnings].concat();
                warnings.dedup();
                return Ok(ReadyEnvironment { directory: path.join(ENVIRONMENT), warnings });
            }
            println!(
                "the dependencies of the job's local projects have changed since the last job"
            );
            let tree: &[u8] = if tried == KEYS_MAX { &self.order.code_hash } else { &[] };
            cache_key = key([cache_key.as_bytes(), required.as_bytes(), tree]);
        }
    }

    fn first_key(&self) -> String {
        let preinstall = self.preinstall.iter().flat_map(Installer::key_parts);
        let options = format!("{:?}", self.order.options);
        let key_parts: Vec<String> = self.main.key_parts().into_iter().chain(preinstall).collect();
        // Preinstalled projects are copied into the environment.
        let has_copies =
            self.preinstall.iter().any(|preinstall| !preinstall.wanted.projects.is_empty());
        let tree: &[u8] = if has_copies { &self.order.code_hash } else { &[] };
        key(key_parts.iter().map(String::as_bytes).chain([options.as_bytes(), tree]))
    }

    /// Installs everything as the installer normally would, so that extras, sources and conflicts
    /// behave as usual. Then moves the local projects to the overlay.
    fn create(&self, job: &mut JobState<'_>, entry: &Entry) -> Result<Record, Failure> {
        let failed = Failure::at(entry.path());
        entry.clear().map_err(&failed)?;
        let wanted = self.main.wanted;
        job.snapshot.get_or_insert_with(|| Snapshot::of(&wanted.code));
        let directory = entry.path().join(ENVIRONMENT);
        let downloads = share_downloads(job.cache)?;
        let dirs = InstallDirs { entry: entry.path(), downloads: downloads.path() };
        let mut record = Record::default();
        self.main.create(dirs)?;
        if let Some(preinstall) = &self.preinstall {
            record.warnings.extend(preinstall.install(dirs, &[])?);
        }
        let before = overlay::distributions(&directory);
        record.warnings.extend(self.main.install(dirs, &before)?);
        if self.preinstall.is_some() {
            record
                .warnings
                .extend(replacement_warning(&before, &overlay::distributions(&directory)));
        }
        let copies = self.preinstall.iter().flat_map(|preinstall| &preinstall.wanted.projects);
        let copies: Vec<&Path> = copies.map(|copy| Path::new(&copy.path)).collect();
        let discovered = overlay::installed_from(&wanted.code, &directory).into_iter();
        let discovered = discovered.filter(|project| !copies.contains(&Path::new(&project.path)));
        record.projects = overlay::merged(&wanted.projects, discovered);
        record.requirements = self.fill_overlay(job, entry.path(), &record.projects)?;
        if !record.projects.is_empty() {
            self.main.uninstall(dirs, &job.overlay.names())?;
            overlay::add_hook(&directory).map_err(&failed)?;
        }
        let bytes = minicbor::to_vec(&record).expect("writing to memory does not fail");
        fs::write(entry.path().join(RECORD), bytes).map_err(&failed)?;
        make_read_only(&directory).and_then(|()| entry.finish()).map_err(&failed)?;
        Ok(record)
    }

    /// Installs the local projects into the job's overlay, and returns their requirements.
    fn fill_overlay(
        &self,
        job: &mut JobState<'_>,
        environment: &Path,
        projects: &[Project],
    ) -> Result<String, Failure> {
        let code = &self.main.wanted.code;
        job.overlay.clear().map_err(Failure::at(job.overlay.path()))?;
        if projects.is_empty() {
            return Ok(String::new());
        }
        if let Some(missing) = projects.iter().find(|project| !code.join(&project.path).is_dir()) {
            return Ok(format!("without {}", missing.path));
        }
        let versions = self.main.version_variables();
        let cache_key =
            key([environment.as_os_str().as_encoded_bytes(), &self.order.code_hash, &versions]);
        let on_wait = || println!("waiting for another job that is building the same code");
        let entry = Entry::lock(job.cache, &cache_key, on_wait).map_err(Failure::at(job.cache))?;
        let failed = Failure::at(entry.path());
        if entry.is_complete() {
            Snapshot::restore(entry.path(), code).and_then(|()| entry.touch()).map_err(failed)?;
            return Ok(job.overlay.requirements(projects));
        }
        entry.clear().map_err(&failed)?;
        let snapshot = job.snapshot.get_or_insert_with(|| Snapshot::of(code));
        let downloads = share_downloads(job.cache)?;
        let dirs = InstallDirs { entry: environment, downloads: downloads.path() };
        job.overlay.create().map_err(Failure::at(job.overlay.path()))?;
        job.warnings.extend(self.main.install_projects(dirs, projects, job.overlay.path())?);
        job.overlay.link_eggs().map_err(Failure::at(job.overlay.path()))?;
        if snapshot.save(job.overlay.path(), entry.path()).map_err(&failed)? {
            entry.finish().map_err(&failed)?;
        }
        Ok(job.overlay.requirements(projects))
    }
}

impl Record {
    fn read(entry: &Path) -> Result<Record, Failure> {
        let bytes = fs::read(entry.join(RECORD)).map_err(|error| error.to_string());
        let record =
            bytes.and_then(|bytes| minicbor::decode(&bytes).map_err(|error| error.to_string()));
        record.map_err(|why| {
            let entry = entry.display();
            Failure::node_error(format!(
                "the cached environment {entry} is corrupt: {why}; delete that directory"
            ))
        })
    }
}

fn share_downloads(cache: &Path) -> Result<Entry, Failure> {
    let downloads = Entry::lock_shared(cache, DOWNLOADS).map_err(Failure::at(cache))?;
    downloads.touch().map_err(Failure::at(cache))?;
    Ok(downloads)
}

/// Returns a warning if the main step replaced a preinstalled package, which other packages were
/// built against.
fn replacement_warning(before: &[String], after: &[String]) -> Option<String> {
    let removed = before.iter().filter(|name| !after.contains(name)).map(String::as_str);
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
    for packages in overlay::site_directories(environment) {
        fs::create_dir_all(packages.join("__pycache__"))?;
        fs::set_permissions(packages, Permissions::from_mode(0o555))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_preinstalled_package_is_reported() {
        let names = |names: [&str; 2]| names.map(String::from);
        let before = names(["ninja-1.0", "torch-2.7"]);
        assert_eq!(replacement_warning(&before, &before), None);
        let warning = replacement_warning(&before, &names(["ninja-1.0", "torch-2.6"])).unwrap();
        assert!(warning.starts_with("packages were built against torch-2.7, "), "{warning}");
    }
}

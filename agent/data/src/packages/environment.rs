//! Finds the cached environment that has a job's dependencies, or creates it.
//!
//! What a local project depends on is known only after it was built, since `setup.py` may compute
//! it. So the first key ignores the job's code, and each environment records what its projects
//! required. If the job's projects now require something else, that leads to the next key.

use super::installer::{Installer, Place};
use super::overlay::{self, Overlay, Project};
use super::snapshot::Snapshot;
use super::{ENVIRONMENT, Failure, Order};
use minicbor::{Decode, Encode};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::cache::{Answer, Entry, key};

/// The entry with downloads, which the next environment may need too.
const DOWNLOADS: &str = "downloads";
/// The file with the [`Record`], in the entry of an environment.
const RECORD: &str = "record";
/// How many keys are tried before the key that covers all of the job's code.
const KEYS_MAX: usize = 3;

/// Prepares the environment of one job.
pub(super) struct Builder<'a> {
    pub(super) order: &'a Order,
    /// Installs the job's file.
    pub(super) main: Installer<'a>,
    /// Installs `python.preinstall`.
    pub(super) first: Option<Installer<'a>>,
}

/// An environment that fits the job.
pub(super) struct Ready {
    pub(super) directory: PathBuf,
    pub(super) warnings: Vec<String>,
}

/// What later jobs must know about an environment.
#[derive(Default, Encode, Decode)]
struct Record {
    /// The local projects that the installer selected.
    #[n(0)]
    projects: Vec<Project>,
    /// What they required.
    #[n(1)]
    requirements: String,
    #[n(2)]
    warnings: Vec<String>,
}

/// The job's side of the work, which stays the same for each key.
struct Job<'a> {
    overlay: Overlay,
    cache: &'a Path,
    /// Its files before any build; none: it has no local projects.
    snapshot: Option<Snapshot>,
    warnings: Vec<String>,
}

impl Builder<'_> {
    /// Answers with the key of each environment that it uses; the last one is the job's.
    pub(super) fn prepare(&self, answer: &mut Answer) -> Result<Ready, Failure> {
        let cache = Path::new(&self.order.cache);
        let overlay = Overlay::beside(&self.main.wanted.code);
        let mut job = Job { overlay, cache, snapshot: None, warnings: Vec::new() };
        let mut name = self.first_key();
        let mut tried = 0;
        loop {
            tried += 1;
            let waits =
                || println!("waiting for another job that is creating the same environment");
            let entry = Entry::take(cache, &name, waits).map_err(Failure::at(cache))?;
            answer.add(&name).map_err(Failure::at(cache))?;
            let path = entry.path().to_path_buf();
            let (record, required) = if entry.is_whole() {
                entry.touch().map_err(Failure::at(&path))?;
                // The answer protects it now, and other jobs need not wait for this one's build.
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
                return Ok(Ready { directory: path.join(ENVIRONMENT), warnings });
            }
            println!(
                "the dependencies of the job's local projects have changed since the last job"
            );
            let tree: &[u8] = if tried == KEYS_MAX { &self.order.tree } else { &[] };
            name = key([name.as_bytes(), required.as_bytes(), tree]);
        }
    }

    fn first_key(&self) -> String {
        let first = self.first.iter().flat_map(Installer::marks);
        let options = format!("{:?}", self.order.options);
        let marks: Vec<String> = self.main.marks().into_iter().chain(first).collect();
        // Preinstalled projects are copied into the environment.
        let has_copies = self.first.iter().any(|first| !first.wanted.projects.is_empty());
        let tree: &[u8] = if has_copies { &self.order.tree } else { &[] };
        key(marks.iter().map(String::as_bytes).chain([options.as_bytes(), tree]))
    }

    /// Installs everything as the installer would on its own, so that extras, sources and conflicts
    /// mean the same. Then moves the local projects out to the overlay.
    fn create(&self, job: &mut Job<'_>, entry: &Entry) -> Result<Record, Failure> {
        let failed = Failure::at(entry.path());
        entry.clear().map_err(&failed)?;
        let wanted = self.main.wanted;
        job.snapshot.get_or_insert_with(|| Snapshot::of(&wanted.code));
        let directory = entry.path().join(ENVIRONMENT);
        let downloads = share_downloads(job.cache)?;
        let place = Place { entry: entry.path(), downloads: downloads.path() };
        let mut record = Record::default();
        self.main.create(place)?;
        if let Some(first) = &self.first {
            record.warnings.extend(first.install(place, &[])?);
        }
        let before = overlay::distributions(&directory);
        record.warnings.extend(self.main.install(place, &before)?);
        if self.first.is_some() {
            record.warnings.extend(replaced(&before, &overlay::distributions(&directory)));
        }
        let copies = self.first.iter().flat_map(|first| &first.wanted.projects);
        let copies: Vec<&Path> = copies.map(|copy| Path::new(&copy.path)).collect();
        let found = overlay::installed_from(&wanted.code, &directory).into_iter();
        let found = found.filter(|project| !copies.contains(&Path::new(&project.path)));
        record.projects = overlay::merged(&wanted.projects, found);
        record.requirements = self.fill_overlay(job, entry.path(), &record.projects)?;
        if !record.projects.is_empty() {
            self.main.uninstall(place, &job.overlay.names())?;
            overlay::add_hook(&directory).map_err(&failed)?;
        }
        let bytes = minicbor::to_vec(&record).expect("writing to memory does not fail");
        fs::write(entry.path().join(RECORD), bytes).map_err(&failed)?;
        close(&directory).and_then(|()| entry.finish()).map_err(&failed)?;
        Ok(record)
    }

    /// Installs the local projects for this job, and returns what they require.
    fn fill_overlay(
        &self,
        job: &mut Job<'_>,
        environment: &Path,
        projects: &[Project],
    ) -> Result<String, Failure> {
        let code = &self.main.wanted.code;
        job.overlay.clear().map_err(Failure::at(job.overlay.path()))?;
        if projects.is_empty() {
            return Ok(String::new());
        }
        if let Some(gone) = projects.iter().find(|one| !code.join(&one.path).is_dir()) {
            return Ok(format!("without {}", gone.path));
        }
        let versions = self.main.version_variables();
        let name = key([environment.as_os_str().as_encoded_bytes(), &self.order.tree, &versions]);
        let waits = || println!("waiting for another job that is building the same code");
        let entry = Entry::take(job.cache, &name, waits).map_err(Failure::at(job.cache))?;
        let failed = Failure::at(entry.path());
        if entry.is_whole() {
            Snapshot::restore(entry.path(), code).and_then(|()| entry.touch()).map_err(failed)?;
            return Ok(job.overlay.requirements(projects));
        }
        entry.clear().map_err(&failed)?;
        let snapshot = job.snapshot.get_or_insert_with(|| Snapshot::of(code));
        let downloads = share_downloads(job.cache)?;
        let place = Place { entry: environment, downloads: downloads.path() };
        job.overlay.create().map_err(Failure::at(job.overlay.path()))?;
        job.warnings.extend(self.main.install_projects(place, projects, job.overlay.path())?);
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
        let record = bytes.and_then(|bytes| minicbor::decode(&bytes).map_err(|it| it.to_string()));
        record.map_err(|why| {
            let entry = entry.display();
            Failure::of_node(format!(
                "the cached environment {entry} is corrupt: {why}; delete that directory"
            ))
        })
    }
}

fn share_downloads(cache: &Path) -> Result<Entry, Failure> {
    let downloads = Entry::share(cache, DOWNLOADS).map_err(Failure::at(cache))?;
    downloads.touch().map_err(Failure::at(cache))?;
    Ok(downloads)
}

/// A warning if the second step replaced a package of the first, which others were built against.
fn replaced(before: &[String], after: &[String]) -> Option<String> {
    let gone = before.iter().filter(|name| !after.contains(name)).map(String::as_str);
    let gone = gone.collect::<Vec<_>>().join(", ");
    (!gone.is_empty()).then(|| {
        format!(
            "packages were built against {gone}, which another version then replaced; pin that \
             version in python.preinstall"
        )
    })
}

/// Prevents accidental installs into an environment that other jobs use too. Modules can still be
/// compiled on their first import.
fn close(environment: &Path) -> io::Result<()> {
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
        assert_eq!(replaced(&before, &before), None);
        let warning = replaced(&before, &names(["ninja-1.0", "torch-2.6"])).unwrap();
        assert!(warning.starts_with("packages were built against torch-2.7, "), "{warning}");
    }
}

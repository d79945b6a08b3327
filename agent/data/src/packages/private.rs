//! An attempt's own view of a cached environment, on a node that cannot mount an overlay file
//! system: a copy of the environment, in the directory that has the job's projects.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;
use walkdir::WalkDir;

/// Adds the files of `environment` to `private`, and keeps those that are there.
pub(super) fn copy_environment(environment: &Path, private: &Path) -> io::Result<()> {
    for entry in WalkDir::new(environment) {
        let entry = entry?;
        let (source, metadata) = (entry.path(), entry.metadata()?);
        let target = private.join(source.strip_prefix(environment).map_err(io::Error::other)?);
        if target.symlink_metadata().is_ok() {
            continue;
        } else if metadata.is_dir() {
            fs::create_dir(target)?;
        } else if metadata.is_symlink() {
            symlink(fs::read_link(source)?, target)?;
        } else {
            // The job could write through a hard link.
            fs::copy(source, &target)?;
            // Cached bytecode is valid only for a source of the same age.
            File::open(target)?.set_modified(metadata.modified()?)?;
        }
    }
    relocate_scripts(environment, private)
}

/// Adapts the scripts in a `copy` of an environment, which name their interpreter by its path.
pub(super) fn relocate_scripts(environment: &Path, copy: &Path) -> io::Result<()> {
    let [old, new] = [environment, copy].map(Path::to_string_lossy);
    for entry in fs::read_dir(copy.join("bin"))? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        let text = metadata.is_file().then(|| fs::read_to_string(&path).ok()).flatten();
        if let Some(text) = text.filter(|text| text.contains(&*old)) {
            fs::remove_file(&path)?;
            fs::write(&path, text.replace(&*old, &new))?;
            fs::set_permissions(&path, metadata.permissions())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_the_jobs_projects_and_cannot_change_the_environment() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let interpreter_line = |name: &str| format!("#!{}/bin/python", path(name).display());
        ["env/bin", "own/bin"].iter().for_each(|name| fs::create_dir_all(path(name)).unwrap());
        for (name, text) in [("env/a.py", "1"), ("env/b.py", "1"), ("own/b.py", "2")] {
            fs::write(path(name), text).unwrap();
        }
        fs::write(path("env/bin/pip"), interpreter_line("env")).unwrap();
        copy_environment(&path("env"), &path("own")).unwrap();
        let read = |name: &str| fs::read_to_string(path(name)).unwrap();
        assert_eq!([read("own/a.py"), read("own/b.py")], ["1", "2"]);
        assert_eq!(
            [read("own/bin/pip"), read("env/bin/pip")],
            ["own", "env"].map(interpreter_line)
        );
        fs::write(path("own/a.py"), "3").unwrap();
        assert_eq!(read("env/a.py"), "1");
    }
}

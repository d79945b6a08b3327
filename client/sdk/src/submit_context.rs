//! What a job takes along from where it is submitted: the directory, in which its ranks start and
//! from which its paths count, the virtual environments that are active there, and the variables
//! that it inherits.

use crate::error::Error;
use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

/// Variables that name an active environment, the one that is found first in front.
pub(crate) const ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// The place of a submission.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubmitContext {
    directory: PathBuf,
    /// Why there is no directory.
    lacks: Option<&'static str>,
    /// Variables that name active environments.
    pub(crate) environments: Vec<(&'static str, String)>,
    /// Every variable of the shell that is a text, sorted.
    pub(crate) variables: Vec<(String, String)>,
}

impl SubmitContext {
    /// Those of this process.
    pub(crate) fn here() -> SubmitContext {
        let found = std::env::current_dir();
        let lacks = match &found {
            Ok(path) if path.to_str().is_none() => Some("has a name that is not UTF-8"),
            Ok(_) => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some("was removed"),
            Err(_) => Some("cannot be read"),
        };
        let path = std::env::var("PATH").unwrap_or_default();
        let active = ENVIRONMENTS.map(|name| Some((name, std::env::var(name).ok()?)));
        let environments = active.into_iter().flatten().collect();
        let directory = found.unwrap_or_default();
        let text = |(name, value): (OsString, OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let mut variables: Vec<_> = std::env::vars_os().filter_map(text).collect();
        variables.sort();
        SubmitContext { directory, lacks, environments: in_order(environments, &path), variables }
    }

    #[cfg(test)]
    pub(crate) fn at(directory: &str) -> SubmitContext {
        SubmitContext { directory: directory.into(), ..SubmitContext::default() }
    }

    /// The directory, for a job that starts there.
    pub(crate) fn directory(&self) -> Result<&str, Error> {
        match (self.lacks, self.directory.to_str()) {
            (None, Some(directory)) => Ok(directory),
            (lacks, _) => {
                let lacks = lacks.unwrap_or("has a name that is not UTF-8");
                let message = format!("cannot start a job in the current directory: it {lacks}");
                let fix = "change to another directory, or set the working directory: --workdir \
                     /path";
                Err(Error::invalid(message, fix))
            }
        }
    }

    /// A path as it counts from here.
    pub(crate) fn absolute(&self, path: &str) -> Result<String, Error> {
        let joined = Path::new(self.directory()?).join(path);
        let up = joined.components().any(|part| part == Component::ParentDir);
        // Behind a link, `..` is not what stands before it.
        let real = if up { joined.canonicalize().ok() } else { None };
        let whole = real.unwrap_or_else(|| plain(&joined));
        Ok(whole.to_string_lossy().into_owned())
    }
}

/// Without parts that say nothing, or take back the one before.
fn plain(path: &Path) -> PathBuf {
    let mut whole = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(whole.pop()),
            Component::CurDir => {}
            part => whole.push(part),
        }
    }
    whole
}

/// The environments that count: one whose programs come behind those of the first is left out,
/// since it was there before that one was activated.
fn in_order(mut found: Vec<(&'static str, String)>, path: &str) -> Vec<(&'static str, String)> {
    found.retain(|(_, directory)| directory.starts_with('/'));
    let place = |directory: &str| {
        let bin = Path::new(directory).join("bin");
        path.split(':').position(|part| Path::new(part) == bin)
    };
    if let [(_, first), (_, second)] = &found[..]
        && let (Some(first), Some(second)) = (place(first), place(second))
        && second < first
    {
        found.remove(0);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_count_from_the_directory_of_submission() {
        let here = SubmitContext::at("/nowhere/ann/exp");
        for (path, whole) in [
            ("data", "/nowhere/ann/exp/data"),
            (".", "/nowhere/ann/exp"),
            ("./a/./b/", "/nowhere/ann/exp/a/b"),
            ("../x", "/nowhere/ann/x"),
            ("/srv", "/srv"),
        ] {
            assert_eq!(here.absolute(path).unwrap(), whole, "{path}");
        }
    }

    #[test]
    fn an_environment_that_was_activated_over_another_goes_first() {
        let both = || vec![("VIRTUAL_ENV", "/v".to_string()), ("CONDA_PREFIX", "/c".to_string())];
        assert_eq!(in_order(both(), "/v/bin:/c/bin:/bin"), both());
        assert_eq!(in_order(both(), "/bin"), both());
        assert_eq!(in_order(both(), "/c/bin:/v/bin:/bin"), both()[1..]);
    }
}

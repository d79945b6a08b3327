//! The working directory that the tasks of one job share, and the stored names of files that a
//! job writes to a parent of its working directory, such as `../results`.

use super::JobSpec;

/// The start of every [`parent_entry_prefix`].
const PARENT_ENTRY_PREFIX: &str = "_up";

/// The working directory that all tasks of a job share, if the job has several tasks and an
/// absolute `workdir`. `None` for a job in an image, since only a node knows whether the directory
/// is part of the image.
#[must_use]
pub fn shared_workdir(spec: &JobSpec) -> Option<&str> {
    let workdir = spec.workdir.as_ref()?.as_str();
    let is_shared = workdir.starts_with('/')
        && spec.task_count() != Some(1)
        && spec.container_image().is_none();
    is_shared.then_some(workdir)
}

/// The prefix of the stored name of an undeclared file or directory that the job wrote `levels`
/// directories above its working directory: `../results` is stored as `_up1_results`.
#[must_use]
pub fn parent_entry_prefix(levels: usize) -> String {
    format!("{PARENT_ENTRY_PREFIX}{levels}_")
}

/// Converts a stored name back to the path that the job wrote: `_up1_results` gives `../results`.
/// `None` if the name does not start with a [`parent_entry_prefix`].
#[must_use]
pub fn parent_entry_path(stored_name: &str) -> Option<String> {
    let (levels, name) = stored_name.strip_prefix(PARENT_ENTRY_PREFIX)?.split_once('_')?;
    let levels = levels.parse::<u8>().ok().filter(|levels| *levels > 0)?;
    Some("../".repeat(levels.into()) + name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absolute_workdir_of_several_tasks_without_an_image_is_shared() {
        for (fields, expected) in [
            ("workdir: /w\nsweep: {a: [1, 2]}", Some("/w")),
            ("workdir: /w\ncode: .\nsearch: {a: [1, 2], metric: m, goal: min}", Some("/w")),
            ("workdir: /w", None),
            ("workdir: src\ncode: .\nsweep: {a: [1, 2]}", None),
            ("workdir: /w\nimage: alpine\nsweep: {a: [1, 2]}", None),
        ] {
            let spec = JobSpec::from_yaml(&format!("command: t\n{fields}")).unwrap();
            assert_eq!(shared_workdir(&spec), expected, "{fields}");
        }
    }

    #[test]
    fn a_stored_name_gives_the_path_that_the_job_wrote() {
        let stored_name = parent_entry_prefix(2) + "a_b";
        assert_eq!(parent_entry_path(&stored_name).as_deref(), Some("../../a_b"));
        for name in ["results", "_up_a", "_up0_a", "_upper_a"] {
            assert_eq!(parent_entry_path(name), None, "{name}");
        }
    }
}

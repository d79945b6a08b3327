//! The working directory that the tasks of one job share, and the stored names of files that a
//! job writes outside its working directory, such as `../results` or `/tmp/model`.

use super::JobSpec;

/// The start of every [`parent_entry_prefix`].
const PARENT_ENTRY_PREFIX: &str = "_up";

/// The prefix of the stored name of an undeclared entry in the job's private `/tmp`.
pub const TMP_ENTRY_PREFIX: &str = "_tmp_";
/// The prefix for an entry in the home directory of an image.
pub const HOME_ENTRY_PREFIX: &str = "_home_";
/// The prefix for an entry in the root directory of an image.
pub const IMAGE_ENTRY_PREFIX: &str = "_image_";
/// The prefix for an entry next to the directories of the outputs.
pub const OUTPUTS_ENTRY_PREFIX: &str = "_outputs_";
/// The prefix for the directory of an input that the node has downloaded.
pub const INPUTS_ENTRY_PREFIX: &str = "_inputs_";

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
/// `None` for an entry of the working directory, whose name has no prefix.
#[must_use]
pub fn parent_entry_path(stored_name: &str) -> Option<String> {
    for (prefix, directory) in [
        (TMP_ENTRY_PREFIX, "/tmp/"),
        (HOME_ENTRY_PREFIX, "~/"),
        (IMAGE_ENTRY_PREFIX, "/"),
        (OUTPUTS_ENTRY_PREFIX, "$YARD_OUTPUT_<NAME>/../"),
        (INPUTS_ENTRY_PREFIX, "the input "),
    ] {
        if let Some(name) = stored_name.strip_prefix(prefix) {
            return Some(format!("{directory}{name}"));
        }
    }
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
        assert_eq!(parent_entry_path("_tmp_a_b").as_deref(), Some("/tmp/a_b"));
        for name in ["results", "_up_a", "_up0_a", "_upper_a"] {
            assert_eq!(parent_entry_path(name), None, "{name}");
        }
    }
}

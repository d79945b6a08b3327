//! The rules for `checkpoint.path`, `resume_args`, `keep`, `from_step` and `restore`.

use super::{Checkpoint, CheckpointFormat, CheckpointMode};
use crate::ErrorCode;
use crate::limits::CHECKPOINT_PATHS_MAX;
use crate::save_name::save_number;
use crate::spec::problem::Issue;
use crate::spec::tree::Value;
use crate::spec::walk::{MapView, Walk};

/// Replaces the placeholders in one of `checkpoint.resume_args` with the path and the step of a
/// checkpoint. Braces are optional, since they need quotes in a YAML flow mapping.
#[must_use]
pub fn expand_resume_argument(argument: &str, path: &str, step: u64) -> String {
    let replace = |text: &str, name: &str, value: &str| {
        let bare = format!("${name}");
        text.replace(&format!("${{{name}}}"), &bare).replace(&bare, value)
    };
    replace(&replace(argument, "YARD_RESUME_STEP", &step.to_string()), "YARD_RESUME_FROM", path)
}

/// `$YARD_RESUME_STEP` for a snapshot, which has no step: the number in the name of its save, by
/// the job's pattern if possible.
#[must_use]
pub fn step_of_save(format: Option<&CheckpointFormat>, path: &str) -> Option<u64> {
    let step = match format {
        Some(CheckpointFormat::Pattern(pattern)) => pattern.step_of(path.rsplit('/').next()?),
        Some(CheckpointFormat::HuggingFace | CheckpointFormat::Lightning) | None => None,
    };
    step.or_else(|| save_number(path))
}

/// Whether the job file has a value for `path`, valid or not.
pub(super) fn is_given(map: &MapView<'_>) -> bool {
    let is_empty = |value: &Value| matches!(value, Value::List(items) if items.is_empty());
    map.get("path").is_some_and(|node| !node.is_null() && !is_empty(&node.value))
}

pub(super) fn check(checkpoint: &Checkpoint, map: &MapView<'_>, walk: &mut Walk) {
    let mut reject = |key: &'static str, code, message: &str, fix: &str| {
        if let Some(node) = map.get(key) {
            walk.within(key, |walk| walk.reject(node, Issue::new(code, message, fix)));
        }
    };
    let has_path = checkpoint.has_snapshots();
    let conflicts = [
        (
            has_path && !checkpoint.is_managed(),
            "path",
            "path is on each node's own disk, but dir is on shared storage",
            "remove one of them",
        ),
        (
            has_path && checkpoint.mode == CheckpointMode::Published,
            "path",
            "with mode: published, the job saves to $YARD_CHECKPOINT_DIR and reports each save",
            "remove checkpoint.mode",
        ),
        (
            checkpoint.keep.is_some() && !checkpoint.is_managed(),
            "keep",
            "keep limits the cluster's copies, but the checkpoints are in dir",
            "remove keep, and let the script delete its old saves",
        ),
        (
            !checkpoint.resume_args.is_empty() && checkpoint.resume_flag.is_some(),
            "resume_flag",
            "resume_args replaces resume_flag",
            "add the flag to resume_args, followed by $YARD_RESUME_FROM",
        ),
        (
            checkpoint.from_step.is_some() && map.get("from").is_none(),
            "from_step",
            "from_step selects a checkpoint of the job that from names",
            "add from: JOB",
        ),
        (
            checkpoint.restore.is_some() && !checkpoint.is_managed(),
            "restore",
            "nothing is restored if the checkpoints are in dir, on shared storage",
            "remove checkpoint.restore",
        ),
    ];
    for (_, key, message, fix) in conflicts.into_iter().filter(|(applies, ..)| *applies) {
        reject(key, ErrorCode::Conflict, message, fix);
    }
    if checkpoint.path.len() > CHECKPOINT_PATHS_MAX {
        let message = format!("at most {CHECKPOINT_PATHS_MAX} paths are allowed");
        reject("path", ErrorCode::OutOfRange, &message, "name a directory that contains them");
    }
    if let Some(message) = checkpoint.path.iter().find_map(|path| path_problem(path.as_str())) {
        let fix = "name the directory in which the script saves, or write . for the whole working \
                   directory";
        reject("path", ErrorCode::BadPath, message, fix);
    }
    let mut arguments = checkpoint.resume_args.iter();
    if arguments.any(|argument| expand_resume_argument(argument.as_str(), "", 0).contains('$')) {
        let message = "no shell expands these arguments, and the only placeholders are \
                       $YARD_RESUME_FROM and $YARD_RESUME_STEP";
        reject("resume_args", ErrorCode::BadPlaceholder, message, "write the value itself");
    }
}

fn path_problem(path: &str) -> Option<&'static str> {
    if path.contains(['*', '?']) {
        Some("a path cannot be a pattern")
    } else if path.contains('$') {
        Some("variables are not replaced in paths")
    } else if path.contains("://") {
        Some("this is a URL, not a path")
    } else if path.starts_with('/') && path.split('/').all(|part| ["", "."].contains(&part)) {
        Some("the root directory cannot be preserved")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pattern_decides_the_step_of_a_save() {
        let format = "resnet-50-at-*_G.pth".parse().ok();
        let step = |format| super::step_of_save(format, "out/resnet-50-at-12_G.pth");
        assert_eq!((step(format.as_ref()), step(None)), (Some(12), Some(50)));
    }

    use super::*;

    #[test]
    fn both_placeholders_are_replaced_with_and_without_braces() {
        let argument = "$YARD_RESUME_FROM,${YARD_RESUME_STEP}0,$YARD_RESUME_STEP";
        assert_eq!(expand_resume_argument(argument, "out/e_7", 7), "out/e_7,70,7");
    }
}

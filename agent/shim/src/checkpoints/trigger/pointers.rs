//! *Pointer files*: small files next to the checkpoints of a `checkpoint.format`, which name the
//! latest or the best one.
//!
//! **Invariant.** A pointer file in a part names no save that the part omits. A program updates its
//! pointer at another moment than the capture. So a pointer to the latest save is stored with the
//! name of the captured checkpoint, and any other brings the saves that it names into the part.

use crate::checkpoints::files::integrity::open_nonblocking;
use crate::checkpoints::files::layout::{self, file_name};
use crate::checkpoints::files::names::mentions;
use crate::checkpoints::files::plan::Plan;
use std::collections::BTreeSet;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::{fs, io};
use yard_common::spec::policy::CheckpointFormat;

/// A longer file is no pointer, except TensorFlow's, which lists all checkpoints.
const POINTER_BYTES_MAX: u64 = 4 * 1024;
const TENSORFLOW_POINTER_BYTES_MAX: u64 = 1024 * 1024;
/// The most pointer files that are considered.
const POINTERS_MAX: usize = 16;
/// TensorFlow's pointer file, and the start of its first line.
const TENSORFLOW_POINTER: &str = "checkpoint";
const TENSORFLOW_KEY: &str = "model_checkpoint_path: \"";
/// A pointer's name has one of these words.
const POINTER_WORDS: [&str; 3] = ["best", "last", "latest"];
/// A pointer to the latest save has only these words in its name, unlike `last_evaluated.txt`.
const LATEST_WORDS: [&str; 9] =
    ["checkpoint", "checkpointed", "ckpt", "iter", "iteration", "last", "latest", "step", "txt"];

#[derive(Debug)]
pub(crate) struct Pointer {
    /// Its path, relative to the directory.
    pub(crate) name: String,
    /// Its content, or the target of a symlink.
    pub(crate) text: String,
    is_symlink: bool,
    /// Whether `text` names the captured checkpoint, and is stored in place of the file's content.
    pub(crate) is_pinned: bool,
}

/// Reads the pointer files.
pub(crate) fn read_all(plan: &Plan) -> Vec<Pointer> {
    let mut paths = BTreeSet::new();
    if let Some(prefix) = name_prefix(plan) {
        let _ = layout::walk(&plan.roots[0].on_node, |path| {
            let name = file_name(path);
            let has_word = words(name).any(|word| POINTER_WORDS.contains(&word));
            if name == TENSORFLOW_POINTER || has_word && digits_after(name, prefix).is_none() {
                paths.insert(path.to_path_buf());
            }
            false
        });
    }
    paths.iter().filter_map(|path| read(path)).take(POINTERS_MAX).collect()
}

/// Pins the pointers to the latest save, and removes from `excluded` the saves that others name.
/// `earlier` has the saves before the one that is captured.
pub(crate) fn resolve(
    plan: &Plan,
    (checkpoint, step, has_succeeded): (&str, u64, bool),
    pointers: &mut [Pointer],
    (earlier, excluded): (&BTreeSet<String>, &mut BTreeSet<String>),
) {
    let Some(prefix) = name_prefix(plan) else { return };
    let digits_of = |name: &str| digits_after(name, prefix).map(str::to_string);
    let step_of = |name: &str| digits_of(name)?.parse::<u64>().ok();
    let Some(own_digits) = digits_of(checkpoint) else { return };
    // The selection follows symlinks itself.
    for pointer in pointers.iter_mut().filter(|pointer| !pointer.is_symlink) {
        let is_latest = words(&pointer.name).all(|word| LATEST_WORDS.contains(&word));
        if let Some((range, has_prefix)) = find_number(&pointer.text, prefix).filter(|_| is_latest)
        {
            let named_step = pointer.text[range.clone()].parse::<u64>().ok();
            let is_result = has_succeeded && named_step > Some(step);
            // A bare number may count something else, such as epochs.
            pointer.is_pinned = named_step == Some(step)
                || has_prefix && !is_result
                || excluded.iter().chain(earlier).any(|root| step_of(root) == named_step);
            if pointer.is_pinned {
                let is_padded = has_prefix || pointer.text[range.clone()].starts_with('0');
                let digits = if is_padded { own_digits.clone() } else { step.to_string() };
                pointer.text.replace_range(range, &digits);
                continue;
            }
        }
        let bare_step = pointer.text.trim().parse::<u64>().ok();
        excluded.retain(|root| {
            digits_of(root).is_none_or(|digits| {
                !mentions(&pointer.text, &format!("{prefix}{digits}")) && step_of(root) != bare_step
            })
        });
    }
}

/// The text that precedes the step in the names of checkpoints; `None` if they have no such form.
fn name_prefix(plan: &Plan) -> Option<&str> {
    match plan.parse_format()? {
        CheckpointFormat::HuggingFace => Some("checkpoint-"),
        CheckpointFormat::Lightning => None,
        CheckpointFormat::Pattern(_) => plan.format.as_ref()?.split('*').next(),
    }
}

fn read(path: &Path) -> Option<Pointer> {
    let name = file_name(path);
    let metadata = path.symlink_metadata().ok()?;
    let is_tensorflow = name == TENSORFLOW_POINTER;
    let bytes_max = if is_tensorflow { TENSORFLOW_POINTER_BYTES_MAX } else { POINTER_BYTES_MAX };
    let text = if metadata.is_symlink() {
        fs::read_link(path).ok()?.to_string_lossy().into()
    } else if metadata.is_file() && metadata.len() <= bytes_max {
        io::read_to_string(open_nonblocking(path).ok()?.take(bytes_max)).ok()?
    } else {
        return None;
    };
    Some(Pointer { name: name.into(), text, is_symlink: metadata.is_symlink(), is_pinned: false })
}

/// The step in a text that is only a number, or the path of a checkpoint. Also returns whether the
/// step follows `prefix`.
fn find_number(text: &str, prefix: &str) -> Option<(Range<usize>, bool)> {
    let (offset, path) = match text.strip_prefix(TENSORFLOW_KEY) {
        Some(rest) => (TENSORFLOW_KEY.len(), rest.split_once('"')?.0),
        None => (0, text.trim_end()),
    };
    if path.contains(|character: char| character.is_whitespace() || character == '"') {
        return None;
    }
    let path = path.trim_end_matches('/');
    let name = path.rsplit('/').next()?;
    let is_bare = name.bytes().all(|byte| byte.is_ascii_digit());
    let prefix = if is_bare { "" } else { prefix };
    let start = offset + path.len() - name.len() + prefix.len();
    Some((start..start + digits_after(name, prefix)?.len(), !prefix.is_empty()))
}

fn digits_after<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let mut runs = name.strip_prefix(prefix)?.split(|character: char| !character.is_ascii_digit());
    runs.next().filter(|digits| !digits.is_empty())
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|character: char| !character.is_alphanumeric()).filter(|word| !word.is_empty())
}

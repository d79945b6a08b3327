//! Checks of a job's checkpoint settings on the submitter's host, which has the job's files.

use crate::code::CodeBundle;
use crate::draft::PreparedJob;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Checkpoint;
use yard_common::spec::run::Command;

/// The extensions of scripts and of configuration files, which may name the checkpoint directory.
const SOURCE_EXTENSIONS: [&str; 7] = ["py", "sh", "bash", "yaml", "yml", "json", "toml"];
/// A program that saves to the managed checkpoint directory contains at least one of these texts.
const DIRECTORY_MARKERS: [&str; 3] = ["YARD_CHECKPOINT_DIR", Checkpoint::MANAGED_DIR, "yardwork"];
/// The most files that are searched for `DIRECTORY_MARKERS`. A job with more files gets no warning
/// that it does not mention the managed checkpoint directory.
const SEARCHED_FILES_MAX: usize = 2_000;
/// The size of the largest file that is searched. A larger one is assumed to be data.
const SEARCHED_FILE_BYTES_MAX: u64 = 512 << 10;

/// The warnings for a job with managed checkpoints; empty for other jobs. `bundle` is the job's
/// uploaded code.
pub(crate) fn warnings(prepared: &PreparedJob, bundle: Option<&CodeBundle>) -> Vec<String> {
    let spec = &prepared.spec;
    let Some(checkpoint) = spec.checkpoint.as_ref().filter(|checkpoint| checkpoint.is_managed())
    else {
        return Vec::new();
    };
    let submit_dir = Path::new(&prepared.submit_dir);
    let workdir = spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
    let workdir = prepared.code.as_deref().unwrap_or(submit_dir).join(workdir);
    let spec_text = spec.to_json();
    let named_files = named_source_files(spec, &workdir);
    let mut warnings = Vec::new();
    let has_format = checkpoint.format.is_some() && !checkpoint.has_snapshots();
    // With a `format`, the job does not report its checkpoints, so nodes find them only if it saves
    // to the managed directory. Do not warn if the job has an image or generated files: the program
    // may be in those, and they are not searched.
    if has_format
        && !mentions_managed_directory(&spec_text)
        && spec.container_image().is_none()
        && prepared.generated.is_empty()
        && let Some(files) = program_files(&named_files, bundle)
        && !files.iter().any(|path| mentions_managed_directory(&read_source(path)))
    {
        warnings.push(
            "checkpoint: neither the command nor its code mentions $YARD_CHECKPOINT_DIR, and the \
             cluster copies no other directory, so the job would start from the beginning after a \
             failure; make the program save there, as with --output_dir $YARD_CHECKPOINT_DIR"
                .into(),
        );
    }
    if spec.nodes.max() > 1 {
        let named_texts = named_files.iter().map(|path| read_source(path));
        warnings.extend(best_model_warning(&named_texts.chain([spec_text]).collect::<String>()));
    }
    warnings
}

/// The warning for a Hugging Face Trainer whose ranks all load a checkpoint that only one node has.
fn best_model_warning(text: &str) -> Option<String> {
    (is_enabled(text, "load_best_model_at_end") && !is_enabled(text, "save_on_each_node")).then(
        || {
            "checkpoint: load_best_model_at_end makes every node read the best checkpoint, but \
             without checkpoint.dir only the first node has it; also set save_on_each_node, or set \
             checkpoint.dir to storage that all nodes share"
                .into()
        },
    )
}

/// Whether `option` occurs in `text`, as a flag, a keyword argument or a configuration key, without
/// the value `false` or `0`.
fn is_enabled(text: &str, option: &str) -> bool {
    text.split(option).skip(1).any(|rest| {
        let value = rest.trim_start_matches([' ', '=', ':', '"', '\'', ',']);
        !["false", "False", "0"].iter().any(|disabled| value.starts_with(disabled))
    })
}

fn mentions_managed_directory(text: &str) -> bool {
    DIRECTORY_MARKERS.iter().any(|marker| text.contains(marker))
}

fn is_source(path: &Path) -> bool {
    let extension = path.extension().and_then(OsStr::to_str);
    extension.is_some_and(|extension| SOURCE_EXTENSIONS.contains(&extension))
}

/// The scripts and configuration files that the job's commands name, whether or not they exist.
fn named_source_files(spec: &JobSpec, workdir: &Path) -> Vec<PathBuf> {
    let commands = spec.command.iter().chain(spec.roles.iter().map(|role| &role.command));
    let texts = commands.flat_map(|command| match command {
        Command::Shell(line) => vec![line.as_str()],
        Command::Exec(words) => words.iter().map(|word| word.as_str()).collect(),
    });
    let texts = texts.chain(spec.args.iter().map(|word| word.as_str()));
    let is_separator = |c: char| c.is_whitespace() || "=\"';".contains(c);
    let paths = texts.flat_map(|text| text.split(is_separator)).map(Path::new);
    let sources = paths.filter(|path| is_source(path)).take(SEARCHED_FILES_MAX);
    sources.map(|path| workdir.join(path)).collect()
}

/// The source files to search: `named_files`, and all those of the uploaded code. Without an
/// upload, the directories of `named_files` are listed instead. `None` if there are too many files,
/// or if the program may be elsewhere: the commands name no file, or one that this host lacks.
fn program_files(named_files: &[PathBuf], bundle: Option<&CodeBundle>) -> Option<Vec<PathBuf>> {
    if named_files.is_empty() || !named_files.iter().all(|path| path.is_file()) {
        return None;
    }
    let mut files = named_files.to_vec();
    if let Some(bundle) = bundle {
        let entries = bundle.manifest.entries().iter();
        let paths = entries.map(|entry| bundle.root.join(OsStr::from_bytes(&entry.path)));
        files.extend(paths.filter(|path| is_source(path)).take(SEARCHED_FILES_MAX));
    } else {
        for directory in named_files.iter().filter_map(|path| path.parent()) {
            let entries = directory.read_dir().ok()?.flatten().take(SEARCHED_FILES_MAX);
            files.extend(entries.map(|entry| entry.path()).filter(|path| is_source(path)));
            if files.len() > SEARCHED_FILES_MAX {
                return None;
            }
        }
    }
    (files.len() <= SEARCHED_FILES_MAX).then_some(files)
}

/// The text of a file; empty unless it is a small regular file.
fn read_source(path: &Path) -> String {
    let is_small_file = path
        .metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.len() <= SEARCHED_FILE_BYTES_MAX);
    let bytes = is_small_file.then(|| std::fs::read(path).ok()).flatten();
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_the_best_model_needs_a_copy_on_each_node() {
        for (text, needs_warning) in [
            ("t.py --load_best_model_at_end --lr 1", true),
            ("Args(load_best_model_at_end=True, save_on_each_node=False)", true),
            ("Args(load_best_model_at_end=True, save_on_each_node=True)", false),
            (r#"["--load_best_model_at_end","false"]"#, false),
            ("t.py", false),
        ] {
            assert_eq!(best_model_warning(text).is_some(), needs_warning, "{text}");
        }
    }
}

//! Collects the texts that a job's program may consist of: its command, the files that the command
//! names, and the files that those name in turn, as in an `import`. The parent module warns if
//! these texts never read a parameter of the job's search.
//!
//! A text names a file if the file's stem or the name of its directory occurs in it as a word. This
//! rule deliberately matches too many files, since a missed one would cause a false warning.

use crate::code::CodeBundle;
use crate::draft::PreparedJob;
use crate::input;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_common::decode;
use yard_common::spec::JobSpec;
use yard_common::spec::interpreter::{self, Interpreter};
use yard_common::spec::run::Command;
use yard_runtime::archive::EntryKind;

/// The extensions of programs that are not shell scripts.
const PROGRAM_EXTENSIONS: [&str; 8] = ["py", "ipynb", "R", "jl", "js", "rb", "pl", "lua"];
/// The extensions of the other files that may read a parameter's environment variable. Files
/// without an extension are also searched.
const OTHER_EXTENSIONS: [&str; 14] = [
    "sh", "bash", "yaml", "yml", "toml", "cfg", "gin", "jsonnet", "mk", "c", "cc", "cpp", "rs",
    "go",
];
/// The most files that are considered. A job with more gets no warning.
const FILES_MAX: usize = 5_000;
/// The size of the largest file that is searched. A larger one is taken for data.
const FILE_BYTES_MAX: usize = 512 << 10;
/// The most text that is searched. A job with more gets no warning.
const TOTAL_BYTES_MAX: usize = 32 << 20;
/// How many directory levels are listed, starting at the directory of the job's script, if the job
/// uploads no code.
const LOCAL_DEPTH_MAX: usize = 3;

/// The files of a job on the submitter's host.
pub(super) struct JobFiles<'a> {
    prepared: &'a PreparedJob,
    bundle: Option<&'a CodeBundle>,
    workdir: PathBuf,
}

impl<'a> JobFiles<'a> {
    pub(super) fn new(prepared: &'a PreparedJob, bundle: Option<&'a CodeBundle>) -> JobFiles<'a> {
        let workdir = prepared.spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
        let root = prepared.code.as_deref().unwrap_or(Path::new(&prepared.submit_dir));
        JobFiles { prepared, bundle, workdir: root.join(workdir) }
    }

    /// The text of a file that the command names.
    pub(super) fn read_named(&self, word: &str) -> Option<String> {
        read_text(&self.resolve(word)?)
    }

    /// The texts of the program; `None` if the program is not on this host, or is too large.
    pub(super) fn program_texts(&self) -> Option<Vec<String>> {
        let spec = &self.prepared.spec;
        let command_text = command_text(spec);
        let mut unread_files = self.candidate_files(&command_text)?;
        let mut texts = vec![command_text];
        let mut is_program_found = is_inline_program(spec);
        let mut total_bytes = 0;
        let mut index = 0;
        while let Some(text) = texts.get(index) {
            let words = text.split(|c: char| !c.is_alphanumeric() && !"_-".contains(c));
            let paths: Vec<PathBuf> =
                words.filter_map(|word| unread_files.remove(word)).flatten().collect();
            total_bytes += text.len();
            if total_bytes > TOTAL_BYTES_MAX {
                return None;
            }
            is_program_found |= paths.iter().any(|path| has_extension(path, &PROGRAM_EXTENSIONS));
            texts.extend(paths.iter().filter_map(|path| read_text(path)));
            index += 1;
        }
        if is_program_found {
            return Some(texts);
        }
        // A command such as `make` may run any uploaded file, unless an image provides the program.
        self.bundle.filter(|_| spec.container_image().is_none())?;
        for path in unread_files.values().flatten() {
            let text = read_text(path).unwrap_or_default();
            total_bytes += text.len();
            if total_bytes > TOTAL_BYTES_MAX {
                return None;
            }
            texts.push(text);
        }
        Some(texts)
    }

    /// The local file for a path in the command. If the job runs in an image, a path outside the
    /// uploaded code refers to the image, and so has no local file.
    fn resolve(&self, word: &str) -> Option<PathBuf> {
        let code_path =
            ["${YARD_CODE_DIR}/", "$YARD_CODE_DIR/"].iter().find_map(|dir| word.strip_prefix(dir));
        let path = match code_path {
            Some(relative_path) => self.prepared.code.as_ref()?.join(relative_path),
            None => self.workdir.join(word),
        };
        let is_uploaded = self.prepared.code.as_ref().is_some_and(|root| path.starts_with(root));
        let is_local = is_uploaded || self.prepared.spec.container_image().is_none();
        (is_local && path.is_file()).then_some(path)
    }

    /// The source files that the program may use, keyed by each word that names them. Returns
    /// `None` if there are more than [`FILES_MAX`].
    fn candidate_files(&self, command_text: &str) -> Option<BTreeMap<String, Vec<PathBuf>>> {
        let mut paths = Vec::new();
        if let Some(bundle) = self.bundle {
            let entries = bundle.manifest.entries().iter();
            let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File { .. }));
            paths.extend(files.map(|entry| bundle.root.join(OsStr::from_bytes(&entry.path))));
        }
        let words = command_text.split(|c: char| c.is_whitespace() || "\"';".contains(c));
        for path in words.filter_map(|word| self.resolve(word)) {
            // Without uploaded code, list the directory of the first file that the command names.
            if let Some(directory) = path.parent().filter(|_| paths.is_empty()) {
                list_files(directory, &mut paths);
            }
            paths.push(path);
        }
        paths.retain(|path| {
            path.extension().is_none()
                || has_extension(path, &PROGRAM_EXTENSIONS)
                || has_extension(path, &OTHER_EXTENSIONS)
        });
        if paths.len() > FILES_MAX {
            return None;
        }
        let root = self.bundle.map_or(&self.workdir, |bundle| &bundle.root);
        let mut files_by_word: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for path in paths {
            let directory = path.parent().filter(|directory| directory != root);
            for name in path.file_name().into_iter().chain(directory.and_then(Path::file_name)) {
                let name = name.to_string_lossy();
                let first_word = name.split(['.', ' ']).find(|word| !word.is_empty());
                let word = first_word.unwrap_or_default().to_string();
                files_by_word.entry(word).or_default().push(path.clone());
            }
        }
        Some(files_by_word)
    }
}

/// The job's commands and arguments as one text. Each word or shell text starts a new line.
fn command_text(spec: &JobSpec) -> String {
    let role_commands = spec.roles.iter().map(|role| &role.command);
    let commands = spec.command.iter().chain(&spec.prepare).chain(role_commands);
    let words = commands.flat_map(|command| match command {
        Command::Shell(text) => vec![text.as_str()],
        Command::Exec(words) => Vec::from_iter(words.iter().map(|word| word.as_str())),
    });
    Vec::from_iter(words.chain(spec.args.iter().map(|word| word.as_str()))).join("\n")
}

/// Whether the command contains Python source code, as with `python -c`, or with Python as the
/// job's `shell`.
fn is_inline_program(spec: &JobSpec) -> bool {
    match &spec.command {
        Some(Command::Shell(_)) => spec
            .shell_command()
            .into_iter()
            .any(|word| Interpreter::of(word).is_some_and(Interpreter::is_python)),
        Some(Command::Exec(words)) => {
            let words: Vec<&str> = words.iter().map(|word| word.as_str()).collect();
            interpreter::find_inline_code(&words).iter().any(|code| code.by.is_python())
        }
        None => false,
    }
}

/// Lists the files in and below `directory`, the nearest first, without hidden ones.
fn list_files(directory: &Path, paths: &mut Vec<PathBuf>) {
    let mut directories = vec![directory.to_path_buf()];
    let mut remaining_entries = FILES_MAX / 2;
    for _ in 0..LOCAL_DEPTH_MAX {
        let listings = std::mem::take(&mut directories).into_iter().flat_map(std::fs::read_dir);
        for entry in listings.flatten().flatten().take(remaining_entries) {
            remaining_entries -= 1;
            match entry.file_type() {
                _ if entry.file_name().as_bytes().starts_with(b".") => {}
                Ok(kind) if kind.is_dir() => directories.push(entry.path()),
                _ => paths.push(entry.path()),
            }
        }
    }
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().and_then(OsStr::to_str).is_some_and(|found| extensions.contains(&found))
}

fn read_text(path: &Path) -> Option<String> {
    let is_small_file =
        |metadata: std::fs::Metadata| metadata.is_file() && metadata.len() <= FILE_BYTES_MAX as u64;
    let bytes =
        path.metadata().is_ok_and(is_small_file).then(|| input::read(path, FILE_BYTES_MAX))?;
    Some(decode::to_text(&bytes.ok()?).ok()?.into_owned())
}

//! Reads one ignore file: decodes it, interprets its patterns as git does, and warns about lines
//! that cannot work.
//!
//! Unlike in git, a `!` line of a `.yardignore` can include a path inside an excluded directory.

use crate::error::Error;
use crate::input;
use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder, Glob};
use std::path::Path;
use yard_common::decode::without_inner_marks;
use yard_common::limits::JOB_FILE_BYTES_MAX;

/// An ignore file has the same size limit as a job file.
const IGNORE_FILE_BYTES_MAX: usize = JOB_FILE_BYTES_MAX;

/// The ignore file that takes precedence over those of git.
pub(super) const YARDIGNORE: &str = ".yardignore";

/// Git's named character classes, each with equivalent ranges, since the glob library has no named
/// classes. `[:graph:]` and `[:punct:]` are not translated.
const CHARACTER_CLASSES: [(&str, &str); 10] = [
    ("[:alnum:]", "a-zA-Z0-9"),
    ("[:alpha:]", "a-zA-Z"),
    ("[:blank:]", " \t"),
    ("[:cntrl:]", "\u{1}-\u{1f}\u{7f}"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:print:]", " -.0-~"),
    ("[:space:]", " \t\r\n"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9a-fA-F"),
];

/// The line of an ignore file that applies to a path: the last one that matches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    /// File and line, such as `.gitignore:3`.
    pub(super) location: String,
    /// Whether the line begins with `!`, and so includes the path instead of excluding it.
    pub(super) is_include: bool,
    /// Whether the pattern has no wildcard.
    pub(super) is_literal: bool,
}

/// The patterns of one ignore file. They match absolute paths.
#[derive(Debug)]
pub(super) struct IgnoreFile {
    all_patterns: Gitignore,
    /// The patterns that apply inside an excluded directory; empty unless the file is a
    /// `.yardignore`. A `!` line applies there only if it has a `/` other than a trailing one.
    /// Otherwise `!*.json` would upload parts of every ignored virtual environment.
    patterns_in_excluded_dirs: Gitignore,
    /// The ancestor directories of the paths that the `!` lines of a `.yardignore` name.
    parents_of_included_paths: Gitignore,
    pub(super) warnings: Vec<String>,
}

impl IgnoreFile {
    /// Reads the file at `path`, if there is one. Its patterns are relative to `base`, and `name`
    /// is its name in messages.
    pub(super) fn read(path: &Path, base: &Path, name: &str) -> Result<Option<IgnoreFile>, Error> {
        if !path.is_file() {
            return Ok(None);
        }
        let bytes = input::read(path, IGNORE_FILE_BYTES_MAX).map_err(|error| {
            let message = format!("cannot read the ignore file {name}: {}", error.message);
            Error::invalid(message, "make the file readable and at most 1 MiB, or remove it")
        })?;
        IgnoreFile::parse(&decode(&bytes, name)?, base, name).map(Some)
    }

    fn parse(text: &str, base: &Path, name: &str) -> Result<IgnoreFile, Error> {
        let [mut all_patterns, mut patterns_in_excluded_dirs, mut parents_of_included_paths] =
            [(); 3].map(|()| GitignoreBuilder::new(base));
        let is_yardignore = name.ends_with(YARDIGNORE);
        let mut warnings = Vec::new();
        for (index, line) in text.lines().enumerate() {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let location = format!("{name}:{}", index + 1);
            let mut warn = |problem: &str, fix: &str| {
                warnings
                    .push(format!("{location}: the pattern \"{line}\" {problem}\n  fix: {fix}"));
            };
            if let Some((problem, fix)) = find_mistake(line, is_yardignore) {
                warn(problem, fix);
            }
            let pattern = to_glob_syntax(line);
            if all_patterns.add_line(Some(location.clone().into()), &pattern).is_err() {
                warn("is invalid and has no effect", "check its brackets and backslashes");
                continue;
            }
            if !is_yardignore {
                continue;
            }
            // Errors can be ignored below: each of these patterns is the one that `all_patterns`
            // has just accepted, or a prefix of it.
            let included_path =
                pattern.strip_prefix('!').map(|path| path.trim_end_matches([' ', '/']));
            if included_path.is_none_or(|path| path.contains('/')) {
                let _ = patterns_in_excluded_dirs.add_line(Some(location.into()), &pattern);
            }
            for parent in included_path.into_iter().flat_map(parent_patterns) {
                let _ = parents_of_included_paths.add_line(None, &parent);
            }
        }
        let build = |builder: GitignoreBuilder| {
            builder.build().map_err(|error| {
                let message = format!("cannot use the ignore file {name}: {error}");
                Error::invalid(message, "use fewer or simpler patterns")
            })
        };
        Ok(IgnoreFile {
            all_patterns: build(all_patterns)?,
            patterns_in_excluded_dirs: build(patterns_in_excluded_dirs)?,
            parents_of_included_paths: build(parents_of_included_paths)?,
            warnings,
        })
    }

    /// The rule that matches a path, if any. `is_inside_excluded` is whether one of the path's
    /// ancestors is excluded.
    pub(super) fn matching_rule(
        &self,
        path: &Path,
        is_dir: bool,
        is_inside_excluded: bool,
    ) -> Option<Rule> {
        let patterns =
            if is_inside_excluded { &self.patterns_in_excluded_dirs } else { &self.all_patterns };
        let to_rule = |glob: &Glob| Rule {
            location: glob.from().map(|source| source.display().to_string()).unwrap_or_default(),
            is_include: glob.is_whitelist(),
            is_literal: !glob.original().contains(['*', '?', '[']),
        };
        match patterns.matched(path, is_dir) {
            Match::None => None,
            Match::Ignore(glob) | Match::Whitelist(glob) => Some(to_rule(glob)),
        }
    }

    /// Whether this directory is an ancestor of a path that a `!` line may include.
    pub(super) fn may_include_below(&self, directory: &Path) -> bool {
        let is_dir = true;
        !self.parents_of_included_paths.matched(directory, is_dir).is_none()
    }

    /// Whether this file, which must be a `.yardignore`, has `!` lines with no `/` or only a
    /// trailing one, such as `!*.json`.
    pub(super) fn has_includes_without_slash(&self) -> bool {
        self.all_patterns.num_whitelists() > self.patterns_in_excluded_dirs.num_whitelists()
    }
}

/// Decodes an ignore file, to text with `\n` or `\r\n` line breaks.
fn decode(bytes: &[u8], name: &str) -> Result<String, Error> {
    let text = input::decode_text(bytes, name)?;
    // In other files, `\r` may be part of a pattern, such as the one for the `Icon\r` of macOS.
    let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
    Ok(without_inner_marks(&text))
}

/// The problem and the fix, if a line cannot match the paths that its author evidently meant. Git's
/// own ignore files are checked only for trailing comments, since `git status` reveals their other
/// mistakes.
fn find_mistake(line: &str, is_yardignore: bool) -> Option<(&'static str, &'static str)> {
    let pattern = line.strip_prefix('!').unwrap_or(line);
    let mut after_backslashes = pattern.split('\\').skip(1);
    if pattern.contains(" #") || pattern.contains("\t#") {
        let fix = "move the comment to a line of its own; write \\# for a # in a file name";
        Some(("includes the comment after it, so it does not match", fix))
    } else if !is_yardignore {
        None
    } else if pattern.starts_with([' ', '\t']) {
        Some(("matches only names that begin with white space", "remove the indentation"))
    } else if pattern.starts_with("./") {
        Some(("never matches, because it begins with ./", "begin it with / instead"))
    } else if after_backslashes.any(|rest| rest.starts_with(char::is_alphanumeric)) {
        Some(("has a backslash, which does not separate directories", "write / instead"))
    } else if pattern.split_once('{').is_some_and(|(_, rest)| rest.contains(',')) {
        let fix = "write one line for each alternative; write \\{ for a brace in a file name";
        let is_escaped = pattern.contains("\\{");
        (!is_escaped).then_some(("has braces, which are ordinary characters, as in git", fix))
    } else {
        None
    }
}

/// Translates a git pattern to the syntax of the glob library, which lacks named character classes
/// and treats braces as alternatives.
fn to_glob_syntax(line: &str) -> String {
    let mut line = line.to_string();
    for (name, ranges) in CHARACTER_CLASSES {
        line = line.replace(name, ranges);
    }
    let mut pattern = String::new();
    let mut is_escaped = false;
    let mut is_in_class = false;
    for c in line.chars() {
        match c {
            _ if is_escaped => {}
            '[' => is_in_class = true,
            ']' => is_in_class = false,
            '{' | '}' if !is_in_class => pattern.push('\\'),
            _ => {}
        }
        is_escaped = c == '\\' && !is_escaped;
        pattern.push(c);
    }
    pattern
}

/// Patterns for the parent directories of a pattern: `a/b/c` yields `/a/` and `/a/b/`. A pattern
/// that ends in `/**` also yields one for all directories that it matches.
fn parent_patterns(pattern: &str) -> Vec<String> {
    let pattern = pattern.trim_start_matches('/');
    let parents = pattern.match_indices('/').map(|(index, _)| format!("/{}/", &pattern[..index]));
    parents.chain(pattern.ends_with("/**").then(|| format!("/{pattern}/"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn utf8_and_utf16_ignore_files_with_any_line_ending_are_decoded() {
        for bytes in [
            b"keys.env\ndata/\n".to_vec(),
            b"\xef\xbb\xbfkeys.env\r\ndata/\r\n".to_vec(),
            b"keys.env\rdata/\r".to_vec(),
            b"keys.env\n\xef\xbb\xbfdata/".to_vec(),
            utf16("\u{feff}keys.env\r\ndata/\r\n", u16::to_le_bytes),
            utf16("\u{feff}keys.env\r\ndata/\r\n", u16::to_be_bytes),
        ] {
            let text = decode(&bytes, YARDIGNORE).unwrap();
            let file = IgnoreFile::parse(&text, Path::new("/r"), YARDIGNORE).unwrap();
            let has_rule = |path: &str, is_dir| {
                let is_inside_excluded = false;
                file.matching_rule(Path::new(path), is_dir, is_inside_excluded).is_some()
            };
            for (path, is_dir) in [("/r/keys.env", false), ("/r/data", true)] {
                assert!(has_rule(path, is_dir), "{path}: {bytes:?}");
            }
            assert_eq!(file.warnings, [""; 0]);
        }
    }

    #[test]
    fn an_ignore_file_that_cannot_be_decoded_is_refused_with_the_cause() {
        let utf16_line = utf16("\u{feff}keys.env\r\n", u16::to_le_bytes);
        // `[2..]` drops the byte-order mark.
        for (bytes, cause) in [
            ([&b"data/\n"[..], &utf16_line[2..]].concat(), "mixes encodings"),
            ([&utf16_line[..], b"data/\n"].concat(), "continues as UTF-8"),
            ([&utf16_line[..], b"data\n"].concat(), "starts as UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0".to_vec(), "UTF-32"),
            (b"# x\ngr\xf6\xdfe\n".to_vec(), ".gitignore:2:3: the file is not UTF-8"),
        ] {
            let error = decode(&bytes, ".gitignore").unwrap_err();
            assert!(error.message.contains(cause), "{bytes:?}: {}", error.message);
        }
    }

    #[test]
    fn patterns_that_cannot_work_get_a_warning_with_their_line() {
        let warnings = |line: &str, name: &str| {
            IgnoreFile::parse(&format!("# a\n{line}\n"), Path::new("/r"), name).unwrap().warnings
        };
        for (line, problem) in [
            ("data/  # large", "comment"),
            ("  data/", "white space"),
            ("./data", "./"),
            ("data\\big", "backslash"),
            ("*.{pt,ckpt}", "braces"),
            ("[z-a]", "invalid"),
        ] {
            let [warning] = &warnings(line, YARDIGNORE)[..] else { panic!("{line}") };
            assert!(warning.starts_with(".yardignore:2: ") && warning.contains(problem));
        }
        assert_eq!(warnings("data/ # large", ".gitignore").len(), 1);
        for line in ["a#b", "\\#a", "a \\#b", "my data/", "!data/x", "\\{a,b}", "*.py[cod]"] {
            assert_eq!(warnings(line, YARDIGNORE), [""; 0], "{line}");
        }
    }
}

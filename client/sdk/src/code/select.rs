//! Selects the files of a job's code directory that are uploaded.
//!
//! These rules apply, in order of decreasing precedence:
//!
//! 1. `.git` is never uploaded, and `__pycache__` only if git tracks its files.
//! 2. A directory without files is uploaded, since a job may write to it.
//! 3. A matching line of `.yardignore` includes or excludes a path.
//! 4. Files that git tracks are uploaded.
//! 5. Paths that match git's ignore files are excluded, and so are virtual environments.

use super::git::{RepositoryFiles, TrackedPaths};
use super::ignore_file::{IgnoreFile, Rule, YARDIGNORE};
use crate::error::Error;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{DirEntry, Metadata};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The maximum number of entries that `Walk::warn_of_ineffective_includes` examines in excluded
/// directories, when it searches for `!` lines that have no effect.
const EXCLUDED_ENTRIES_EXAMINED_MAX: usize = 2_000;
/// An ignored directory with more subdirectories than this is excluded, even if all are empty.
const EMPTY_DIRECTORIES_MAX: usize = 100;
/// The [`Excluded::reason`] of a submodule whose files were never checked out.
pub(super) const EMPTY_SUBMODULE: &str = "uninitialized submodule";

/// A file, directory or symlink that is uploaded.
#[derive(Debug)]
pub(super) struct SelectedEntry {
    /// Relative to the root.
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    /// Whether a `!` line of `.yardignore` names this entry without a wildcard.
    pub(super) is_explicitly_included: bool,
}

/// A file or directory that is not uploaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Excluded {
    /// Relative to the root; a directory ends with `/`.
    pub path: String,
    /// The file and line of the rule, such as `.gitignore:3`, or another reason.
    pub reason: String,
    /// Whether `.yardignore` excludes it even though Git tracks it, or a file in it.
    pub tracked: bool,
    /// Whether some files of this directory are uploaded nevertheless.
    pub partial: bool,
}

/// The entries of a directory tree that are uploaded, those that are not, and the warnings.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) selected: Vec<SelectedEntry>,
    pub(super) excluded: Vec<Excluded>,
    /// The entries of `excluded` that are worth reporting: all but `.git` and `__pycache__`.
    pub(super) notable_exclusions: Vec<Excluded>,
    pub(super) warnings: Vec<String>,
}

/// The rules that apply to the entries of one directory. In each list of ignore files, later files
/// take precedence.
#[derive(Clone, Default)]
struct DirectoryRules {
    yardignore_files: Vec<Rc<IgnoreFile>>,
    gitignore_files: Vec<Rc<IgnoreFile>>,
    tracked: Rc<TrackedPaths>,
    /// Why the directory itself is excluded, if it is.
    inherited_exclusion: Option<Exclusion>,
}

/// Why a path is excluded.
#[derive(Clone)]
enum Exclusion {
    /// The path is `.git` or `__pycache__`. No `!` line can include it, but tracked files in
    /// `__pycache__` are uploaded.
    BuiltIn,
    /// The path is a socket, a named pipe or a device.
    SpecialFile,
    /// The path is a Python virtual environment, which works only at its own path.
    VirtualEnvironment,
    /// A rule of `.yardignore`, given as `FILE:LINE`.
    Yardignore(String),
    /// A rule of git's ignore files, given as `FILE:LINE`.
    Gitignore(String),
}

impl Exclusion {
    /// Whether the exclusion also applies to files that git tracks.
    fn applies_to_tracked_files(&self) -> bool {
        matches!(self, Exclusion::Yardignore(_))
    }

    /// The text for [`Excluded::reason`].
    fn reason(&self) -> &str {
        match self {
            Exclusion::BuiltIn => "always excluded",
            Exclusion::VirtualEnvironment => "a virtual environment",
            Exclusion::SpecialFile => "not a regular file",
            Exclusion::Yardignore(location) | Exclusion::Gitignore(location) => location,
        }
    }
}

/// The state of a walk over the directory tree.
struct Walk<'a> {
    root: &'a Path,
    /// Whether the root is inside a git repository.
    is_in_repository: bool,
    selection: Selection,
    /// The work trees of repositories whose tracked files git could not list.
    unlisted_repositories: Vec<PathBuf>,
    /// Whether git's ignore files have excluded an entry.
    has_gitignore_exclusions: bool,
    /// The locations (`FILE:LINE`) of the `!` lines that need no further warning: each has either
    /// included an entry, or been warned about already.
    used_or_reported_includes: BTreeSet<String>,
    /// The excluded directories that `warn_of_ineffective_includes` examines, each with the
    /// `.yardignore` files that apply to it.
    directories_to_examine: VecDeque<(PathBuf, Vec<Rc<IgnoreFile>>)>,
}

/// Selects the files to upload from the directory `root`, which must be a canonical path.
pub(super) fn select(root: &Path) -> Result<Selection, Error> {
    let work_tree = root.ancestors().find(|ancestor| ancestor.join(".git").exists());
    let mut walk = Walk {
        root,
        is_in_repository: work_tree.is_some(),
        selection: Selection::default(),
        unlisted_repositories: Vec::new(),
        has_gitignore_exclusions: false,
        used_or_reported_includes: BTreeSet::new(),
        directories_to_examine: VecDeque::new(),
    };
    let mut rules = DirectoryRules::default();
    match work_tree {
        Some(work_tree) => {
            walk.enter_repository(work_tree, root, &mut rules)?;
            let ancestors: Vec<&Path> = root.ancestors().skip(1).collect();
            for directory in ancestors.into_iter().rev() {
                walk.load_ignore_file(
                    &directory.join(YARDIGNORE),
                    directory,
                    &mut rules.yardignore_files,
                )?;
                if directory.starts_with(work_tree) {
                    walk.load_ignore_file(
                        &directory.join(".gitignore"),
                        directory,
                        &mut rules.gitignore_files,
                    )?;
                }
            }
        }
        None => {
            if let Some(global_excludes) = ignore::gitignore::gitconfig_excludes_path() {
                walk.load_ignore_file(&global_excludes, root, &mut rules.gitignore_files)?;
            }
        }
    }
    walk.visit_directory(root, rules)?;
    walk.warn_of_unlisted_repositories();
    walk.warn_of_ineffective_includes();
    Ok(walk.selection)
}

pub(super) fn unreadable_error(path: &Path, error: &dyn std::error::Error) -> Error {
    let message = format!("code: cannot read {}: {error}", path.display());
    Error::invalid(message, format!("make it readable, or exclude it in {YARDIGNORE}"))
}

/// Whether a directory contains nothing but directories, at any depth.
fn has_no_files(directory: &Path) -> bool {
    let entries = ignore::WalkBuilder::new(directory).standard_filters(false).build();
    entries.enumerate().all(|(index, entry)| {
        let file_type = entry.ok().and_then(|entry| entry.file_type());
        index <= EMPTY_DIRECTORIES_MAX && file_type.is_some_and(|file_type| file_type.is_dir())
    })
}

impl DirectoryRules {
    fn yardignore_rule(&self, path: &Path, is_dir: bool) -> Option<Rule> {
        let has_excluded_ancestor = self.inherited_exclusion.is_some();
        self.yardignore_files
            .iter()
            .rev()
            .find_map(|file| file.matching_rule(path, is_dir, has_excluded_ancestor))
    }

    /// Why a path is excluded, given the `.yardignore` rule that matches it; `None` if it is
    /// uploaded.
    fn exclusion(
        &self,
        path: &Path,
        is_dir: bool,
        yardignore_rule: Option<&Rule>,
    ) -> Option<Exclusion> {
        let inherited = self.inherited_exclusion.as_ref();
        let exclusion = match yardignore_rule {
            _ if path.ends_with("__pycache__") => inherited.cloned().or(Some(Exclusion::BuiltIn)),
            Some(Rule { is_include: true, .. }) => None,
            Some(rule) => Some(Exclusion::Yardignore(rule.location.clone())),
            None => inherited.cloned().or_else(|| {
                let has_excluded_ancestor = false;
                let gitignore_rule = self
                    .gitignore_files
                    .iter()
                    .rev()
                    .find_map(|file| file.matching_rule(path, is_dir, has_excluded_ancestor))?;
                (!gitignore_rule.is_include)
                    .then_some(Exclusion::Gitignore(gitignore_rule.location))
            }),
        };
        let is_environment = || yardignore_rule.is_none() && path.join("pyvenv.cfg").exists();
        let exclusion = exclusion
            .or_else(|| (is_dir && is_environment()).then_some(Exclusion::VirtualEnvironment));
        exclusion.filter(|exclusion| {
            exclusion.applies_to_tracked_files() || !self.tracked.contains(path)
        })
    }
}

impl Walk<'_> {
    /// The path as messages show it: relative to the root if it is below the root or is an ignore
    /// file of an ancestor, and absolute otherwise.
    fn display_path(&self, path: &Path) -> String {
        let mut ancestors = self.root.ancestors().enumerate();
        let is_ignore_file = path.ends_with(".gitignore") || path.ends_with(YARDIGNORE);
        let relative = ancestors.find_map(|(levels_up, ancestor)| {
            let suffix = path.strip_prefix(ancestor).ok()?;
            let is_shown_relative =
                levels_up == 0 || is_ignore_file && path.parent() == Some(ancestor);
            is_shown_relative.then(|| format!("{}{}", "../".repeat(levels_up), suffix.display()))
        });
        relative.unwrap_or_else(|| path.display().to_string())
    }

    /// Reads the ignore file at `path`, if it exists, and appends it to `files`. Its patterns are
    /// relative to `base`.
    fn load_ignore_file(
        &mut self,
        path: &Path,
        base: &Path,
        files: &mut Vec<Rc<IgnoreFile>>,
    ) -> Result<(), Error> {
        if let Some(mut file) = IgnoreFile::read(path, base, &self.display_path(path))? {
            // The global excludes file is loaded again for each repository, so drop repeated
            // warnings.
            file.warnings.retain(|warning| !self.selection.warnings.contains(warning));
            self.selection.warnings.append(&mut file.warnings);
            files.push(Rc::new(file));
        }
        Ok(())
    }

    /// Switches `rules` to the tracked files and exclude files of the repository at `work_tree`.
    /// The walk enters that repository at `directory`, which is `work_tree` or below it.
    fn enter_repository(
        &mut self,
        work_tree: &Path,
        directory: &Path,
        rules: &mut DirectoryRules,
    ) -> Result<(), Error> {
        let RepositoryFiles { tracked, exclude_files } =
            RepositoryFiles::read(work_tree, directory);
        if tracked.is_none() {
            self.unlisted_repositories.push(work_tree.to_path_buf());
        }
        rules.tracked = Rc::new(tracked.unwrap_or_default());
        // The ignore rules of an enclosing repository do not apply inside its submodules.
        if self.is_in_repository {
            rules.gitignore_files.clear();
        }
        exclude_files
            .iter()
            .try_for_each(|path| self.load_ignore_file(path, work_tree, &mut rules.gitignore_files))
    }

    fn visit_directory(
        &mut self,
        directory: &Path,
        mut rules: DirectoryRules,
    ) -> Result<(), Error> {
        let entries = std::fs::read_dir(directory).and_then(Iterator::collect);
        let mut entries: Vec<DirEntry> =
            entries.map_err(|error| unreadable_error(directory, &error))?;
        entries.sort_by_cached_key(DirEntry::file_name);
        let names = [".git", ".gitignore", YARDIGNORE];
        let [has_git, has_gitignore, has_yardignore] =
            names.map(|name| entries.iter().any(|entry| entry.file_name() == name));
        if has_git && directory != self.root && rules.inherited_exclusion.is_none() {
            self.enter_repository(directory, directory, &mut rules)?;
        }
        if has_gitignore && rules.inherited_exclusion.is_none() {
            self.load_ignore_file(
                &directory.join(".gitignore"),
                directory,
                &mut rules.gitignore_files,
            )?;
        }
        if has_yardignore {
            self.load_ignore_file(
                &directory.join(YARDIGNORE),
                directory,
                &mut rules.yardignore_files,
            )?;
        }
        entries.iter().try_for_each(|entry| self.visit_entry(entry, &rules))
    }

    fn visit_entry(&mut self, entry: &DirEntry, rules: &DirectoryRules) -> Result<(), Error> {
        let path = entry.path();
        let file_type = entry.file_type().map_err(|error| unreadable_error(&path, &error))?;
        let is_dir = file_type.is_dir();
        let rule = rules.yardignore_rule(&path, is_dir);
        let mut exclusion = rules.exclusion(&path, is_dir, rule.as_ref());
        // Git tracks no directories other than submodules.
        if exclusion.is_none() && is_dir && rules.tracked.contains(&path) && has_no_files(&path) {
            self.record_empty_submodule(&path);
        }
        exclusion.take_if(|it| is_dir && !matches!(it, Exclusion::BuiltIn) && has_no_files(&path));
        let is_special = !is_dir && !file_type.is_file() && !file_type.is_symlink();
        if entry.file_name() == ".git" || is_special && exclusion.is_none() {
            let exclusion = if is_special { Exclusion::SpecialFile } else { Exclusion::BuiltIn };
            let path = self.display_path_with_slash(&path, is_dir);
            let excluded =
                Excluded { path, reason: exclusion.reason().into(), ..Excluded::default() };
            if rules.inherited_exclusion.is_none() {
                self.record_exclusion(excluded, &exclusion);
            }
            return Ok(());
        }
        if let Some(exclusion) = exclusion {
            return self.visit_excluded_entry(entry, is_dir, exclusion, rules);
        }
        let is_explicitly_included = rule.as_ref().is_some_and(|rule| rule.is_literal);
        self.select_entry(entry, is_explicitly_included)?;
        self.used_or_reported_includes.extend(rule.map(|rule| rule.location));
        if is_dir {
            self.visit_directory(
                &path,
                DirectoryRules { inherited_exclusion: None, ..rules.clone() },
            )
        } else {
            Ok(())
        }
    }

    /// Records an excluded entry. If it is a directory, still selects the files in it that git
    /// tracks or that `.yardignore` includes.
    fn visit_excluded_entry(
        &mut self,
        entry: &DirEntry,
        is_dir: bool,
        exclusion: Exclusion,
        rules: &DirectoryRules,
    ) -> Result<(), Error> {
        let path = entry.path();
        let has_tracked_files =
            rules.tracked.contains(&path) || is_dir && rules.tracked.has_any_below(&path);
        let selected_start = self.selection.selected.len();
        let excluded_start = self.selection.excluded.len();
        let is_built_in_exclusion = matches!(exclusion, Exclusion::BuiltIn);
        let may_include =
            |file: &Rc<IgnoreFile>| !is_built_in_exclusion && file.may_include_below(&path);
        if is_dir
            && (has_tracked_files && !exclusion.applies_to_tracked_files()
                || rules.yardignore_files.iter().any(may_include))
        {
            self.visit_directory(
                &path,
                DirectoryRules { inherited_exclusion: Some(exclusion.clone()), ..rules.clone() },
            )?;
        }
        let is_partial = self.selection.selected.len() > selected_start;
        if is_partial {
            let is_explicitly_included = false;
            self.select_entry(entry, is_explicitly_included)?;
        }
        let excludes_tracked_files = has_tracked_files && exclusion.applies_to_tracked_files();
        // An excluded ancestor is already reported, and that covers this entry. The exception is an
        // entry with tracked files that `.yardignore` excludes, below an ancestor whose own
        // exclusion would have let those files through.
        let covers_entry = |ancestor_exclusion: &Exclusion| {
            ancestor_exclusion.applies_to_tracked_files() || !excludes_tracked_files
        };
        if rules.inherited_exclusion.as_ref().is_some_and(covers_entry) {
            return Ok(());
        }
        if is_dir
            && !is_built_in_exclusion
            && rules.yardignore_files.iter().any(|file| file.has_includes_without_slash())
        {
            self.directories_to_examine.push_back((path.clone(), rules.yardignore_files.clone()));
        }
        if !is_partial || !self.are_all_entries_recorded(selected_start, excluded_start) {
            let path = self.display_path_with_slash(&path, is_dir);
            let excluded = Excluded {
                path,
                reason: exclusion.reason().into(),
                tracked: excludes_tracked_files,
                partial: is_partial,
            };
            self.record_exclusion(excluded, &exclusion);
        }
        Ok(())
    }

    fn record_empty_submodule(&mut self, path: &Path) {
        let is_dir = true;
        let path = self.display_path_with_slash(path, is_dir);
        self.selection.warnings.push(format!(
            "code: the submodule {path} is not initialized, so it is empty\n  fix: run `git \
             submodule update --init --recursive`, or exclude it in {YARDIGNORE}"
        ));
        let reason = EMPTY_SUBMODULE.into();
        self.selection.excluded.push(Excluded { path, reason, ..Excluded::default() });
    }

    fn record_exclusion(&mut self, excluded: Excluded, exclusion: &Exclusion) {
        self.has_gitignore_exclusions |= matches!(exclusion, Exclusion::Gitignore(_));
        if !matches!(exclusion, Exclusion::BuiltIn) {
            self.selection.notable_exclusions.push(excluded.clone());
        }
        self.selection.excluded.push(excluded);
    }

    /// Whether every entry below a partly uploaded directory is either selected or recorded as
    /// excluded, so that the directory needs no record of its own. `selected[selected_start..]` is
    /// the directory with its uploaded contents, and `excluded[excluded_start..]` has the
    /// exclusions inside it.
    fn are_all_entries_recorded(&self, selected_start: usize, excluded_start: usize) -> bool {
        let selected = &self.selection.selected[selected_start..];
        let excluded =
            self.selection.excluded[excluded_start..].iter().filter(|excluded| !excluded.partial);
        let recorded_count = selected.len() + excluded.count();
        let count_children = |directory: &SelectedEntry| {
            let entries = std::fs::read_dir(self.root.join(&directory.path));
            entries.map_or(0, |entries| entries.take(recorded_count).count())
        };
        let directories = selected.iter().filter(|entry| entry.metadata.is_dir());
        // The comparison is strict because `recorded_count` includes the directory itself.
        directories.map(count_children).sum::<usize>() < recorded_count
    }

    fn select_entry(
        &mut self,
        entry: &DirEntry,
        is_explicitly_included: bool,
    ) -> Result<(), Error> {
        let path = entry.path();
        let metadata = entry.metadata().map_err(|error| unreadable_error(&path, &error))?;
        let path = path.strip_prefix(self.root).unwrap_or(&path).to_path_buf();
        self.selection.selected.push(SelectedEntry { path, metadata, is_explicitly_included });
        Ok(())
    }

    /// The displayed path, with a trailing `/` for a directory.
    fn display_path_with_slash(&self, path: &Path, is_dir: bool) -> String {
        format!("{}{}", self.display_path(path), if is_dir { "/" } else { "" })
    }

    /// Warns if git could not list a repository's tracked files, and git's rules have excluded
    /// files that might be tracked.
    fn warn_of_unlisted_repositories(&mut self) {
        let Some(work_tree) = self.unlisted_repositories.first() else { return };
        if self.has_gitignore_exclusions {
            self.selection.warnings.push(format!(
                "code: cannot list the files that git tracks in {}, so tracked files that match \
                 .gitignore are not uploaded\n  fix: make `git ls-files` work there",
                work_tree.display()
            ));
        }
    }

    /// Warns about `!NAME` lines that match only inside excluded directories.
    fn warn_of_ineffective_includes(&mut self) {
        let mut remaining_count = EXCLUDED_ENTRIES_EXAMINED_MAX;
        while let Some((directory, yardignore_files)) = self.directories_to_examine.pop_front() {
            let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
            for entry in entries.take(remaining_count) {
                remaining_count -= 1;
                let path = entry.path();
                let is_dir = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
                // Find the rule that would apply if the directory were not excluded.
                let has_excluded_ancestor = false;
                let rule = yardignore_files
                    .iter()
                    .rev()
                    .find_map(|file| file.matching_rule(&path, is_dir, has_excluded_ancestor));
                match rule.filter(|rule| rule.is_include) {
                    Some(Rule { location, .. })
                        if !self.used_or_reported_includes.contains(&location) =>
                    {
                        let name = self.display_path(&path);
                        self.selection.warnings.push(format!(
                            "{location}: the line does not include {name}, because its directory \
                             is excluded\n  fix: write the path, as in !{name}"
                        ));
                        self.used_or_reported_includes.insert(location);
                    }
                    _ if is_dir => {
                        self.directories_to_examine.push_back((path, yardignore_files.clone()));
                    }
                    _ => {}
                }
            }
            if remaining_count == 0 {
                return;
            }
        }
    }
}

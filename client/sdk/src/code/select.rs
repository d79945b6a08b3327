//! Selects the files of a directory that are uploaded, and records why the others are not.
//!
//! In falling precedence: `.git` is never uploaded; `.yardignore` decides; files that git tracks
//! are uploaded; git's ignore files decide. `__pycache__` is uploaded only if git tracks it.

use super::git::{Repository, Tracked};
use super::ignore_file::{IgnoreFile, Rule, YARDIGNORE};
use crate::error::Error;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{DirEntry, Metadata};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The reason for `.git` and `__pycache__`.
pub(super) const ALWAYS: &str = "always excluded";
/// Entries of excluded directories that are searched for the target of an ineffective `!` line.
const SEARCHED_MAX: usize = 2_000;

/// A file, directory or symlink that is uploaded.
#[derive(Debug)]
pub(super) struct SelectedEntry {
    /// Relative to the root.
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    /// Whether a `!` line of `.yardignore` names it without a wildcard.
    pub(super) is_requested: bool,
}

/// A file or directory that is not uploaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Excluded {
    /// Relative to the root; a directory ends with `/`.
    pub path: String,
    /// The file and line of the rule, such as `.gitignore:3`, or another reason.
    pub reason: String,
    /// Whether git tracks it, or a file in it, and `.yardignore` overrides that.
    pub tracked: bool,
    /// Whether some files of this directory are uploaded nevertheless.
    pub partial: bool,
}

/// The result of a walk.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) selected: Vec<SelectedEntry>,
    pub(super) excluded: Vec<Excluded>,
    pub(super) warnings: Vec<String>,
}

/// The rules that apply to the entries of one directory. Later files take precedence.
#[derive(Clone, Default)]
struct Scope {
    yard: Vec<Rc<IgnoreFile>>,
    git: Vec<Rc<IgnoreFile>>,
    tracked: Rc<Tracked>,
    /// Why the directory itself is excluded.
    inherited: Option<Exclusion>,
}

#[derive(Clone)]
struct Exclusion {
    reason: String,
    overrides_git: bool,
}

struct Walk<'a> {
    root: &'a Path,
    /// Whether the root is inside a git repository.
    in_repository: bool,
    selection: Selection,
    /// Repositories whose tracked files git did not list.
    unlisted: Vec<PathBuf>,
    /// The `!` lines that included something.
    effective: BTreeSet<String>,
    /// Excluded directories that a `!` line without a path might be meant for.
    to_search: VecDeque<(PathBuf, Vec<Rc<IgnoreFile>>)>,
}

/// Walks a directory, whose path is canonical.
pub(super) fn select(root: &Path) -> Result<Selection, Error> {
    let top = root.ancestors().find(|above| above.join(".git").exists());
    let mut walk = Walk {
        root,
        in_repository: top.is_some(),
        selection: Selection::default(),
        unlisted: Vec::new(),
        effective: BTreeSet::new(),
        to_search: VecDeque::new(),
    };
    let mut scope = Scope::default();
    match top {
        Some(top) => {
            walk.enter_repository(top, root, &mut scope)?;
            let above: Vec<&Path> = root.ancestors().skip(1).collect();
            for directory in above.into_iter().rev() {
                walk.load(&directory.join(YARDIGNORE), directory, &mut scope.yard)?;
                if directory.starts_with(top) {
                    walk.load(&directory.join(".gitignore"), directory, &mut scope.git)?;
                }
            }
        }
        None => {
            if let Some(global) = ignore::gitignore::gitconfig_excludes_path() {
                walk.load(&global, root, &mut scope.git)?;
            }
        }
    }
    walk.directory(root, scope)?;
    walk.warn_of_unlisted();
    walk.warn_of_ineffective_includes();
    Ok(walk.selection)
}

pub(super) fn unreadable(at: &Path, error: &dyn std::error::Error) -> Error {
    let message = format!("code: cannot read {}: {error}", at.display());
    Error::invalid(message, format!("make it readable, or exclude it in {YARDIGNORE}"))
}

impl Scope {
    fn yard_rule(&self, path: &Path, is_dir: bool) -> Option<Rule> {
        let inside_excluded = self.inherited.is_some();
        self.yard.iter().rev().find_map(|file| file.rule(path, is_dir, inside_excluded))
    }

    /// Why a path is excluded, given its rule in `.yardignore`.
    fn exclusion(&self, path: &Path, is_dir: bool, rule: Option<&Rule>) -> Option<Exclusion> {
        let of_git = |reason: String| Exclusion { reason, overrides_git: false };
        let inherited = self.inherited.as_ref();
        let exclusion = match rule {
            _ if path.ends_with("__pycache__") => {
                inherited.cloned().or(Some(of_git(ALWAYS.into())))
            }
            Some(Rule { includes: true, .. }) => None,
            Some(rule) => Some(Exclusion { reason: rule.source.clone(), overrides_git: true }),
            None => inherited.cloned().or_else(|| {
                let rule = self.git.iter().rev().find_map(|file| file.rule(path, is_dir, false))?;
                (!rule.includes).then(|| of_git(rule.source))
            }),
        };
        exclusion.filter(|exclusion| exclusion.overrides_git || !self.tracked.contains(path))
    }
}

impl Walk<'_> {
    /// The path as messages show it: relative to the root, if it is near.
    fn name(&self, path: &Path) -> String {
        let mut ancestors = self.root.ancestors().enumerate();
        let is_project_file = path.ends_with(".gitignore") || path.ends_with(YARDIGNORE);
        let relative = ancestors.find_map(|(up, above)| {
            let below = path.strip_prefix(above).ok()?;
            let is_near = up == 0 || is_project_file && path.parent() == Some(above);
            is_near.then(|| format!("{}{}", "../".repeat(up), below.display()))
        });
        relative.unwrap_or_else(|| path.display().to_string())
    }

    fn load(
        &mut self,
        path: &Path,
        base: &Path,
        files: &mut Vec<Rc<IgnoreFile>>,
    ) -> Result<(), Error> {
        if let Some(mut file) = IgnoreFile::read(path, base, &self.name(path))? {
            // The global file is loaded once for each repository.
            file.warnings.retain(|warning| !self.selection.warnings.contains(warning));
            self.selection.warnings.append(&mut file.warnings);
            files.push(Rc::new(file));
        }
        Ok(())
    }

    fn enter_repository(
        &mut self,
        top: &Path,
        directory: &Path,
        scope: &mut Scope,
    ) -> Result<(), Error> {
        let Repository { tracked, exclude_files } = Repository::read(top, directory);
        if tracked.is_none() {
            self.unlisted.push(top.to_path_buf());
        }
        scope.tracked = Rc::new(tracked.unwrap_or_default());
        // The rules of a repository end at its submodules.
        if self.in_repository {
            scope.git.clear();
        }
        exclude_files.iter().try_for_each(|path| self.load(path, top, &mut scope.git))
    }

    fn directory(&mut self, directory: &Path, mut scope: Scope) -> Result<(), Error> {
        let entries = std::fs::read_dir(directory).and_then(Iterator::collect);
        let mut entries: Vec<DirEntry> = entries.map_err(|error| unreadable(directory, &error))?;
        entries.sort_by_cached_key(DirEntry::file_name);
        let names = [".git", ".gitignore", YARDIGNORE];
        let [has_git, has_gitignore, has_yardignore] =
            names.map(|name| entries.iter().any(|entry| entry.file_name() == name));
        if has_git && directory != self.root && scope.inherited.is_none() {
            self.enter_repository(directory, directory, &mut scope)?;
        }
        if has_gitignore && scope.inherited.is_none() {
            self.load(&directory.join(".gitignore"), directory, &mut scope.git)?;
        }
        if has_yardignore {
            self.load(&directory.join(YARDIGNORE), directory, &mut scope.yard)?;
        }
        entries.iter().try_for_each(|entry| self.entry(entry, &scope))
    }

    fn entry(&mut self, entry: &DirEntry, scope: &Scope) -> Result<(), Error> {
        let path = entry.path();
        let kind = entry.file_type().map_err(|error| unreadable(&path, &error))?;
        let is_dir = kind.is_dir();
        let rule = scope.yard_rule(&path, is_dir);
        let exclusion = scope.exclusion(&path, is_dir, rule.as_ref());
        let is_special = !is_dir && !kind.is_file() && !kind.is_symlink();
        if entry.file_name() == ".git" || is_special && exclusion.is_none() {
            let reason = if is_special { "not a regular file" } else { ALWAYS };
            let path = self.shown(&path, is_dir);
            let excluded = Excluded { path, reason: reason.into(), ..Excluded::default() };
            self.selection.excluded.extend(scope.inherited.is_none().then_some(excluded));
            return Ok(());
        }
        if let Some(exclusion) = exclusion {
            return self.excluded(entry, is_dir, exclusion, scope);
        }
        self.add(entry, rule.as_ref().is_some_and(|rule| rule.is_literal))?;
        self.effective.extend(rule.map(|rule| rule.source));
        if is_dir {
            self.directory(&path, Scope { inherited: None, ..scope.clone() })
        } else {
            Ok(())
        }
    }

    /// Records an excluded entry, and uploads the files in it that are tracked or included.
    fn excluded(
        &mut self,
        entry: &DirEntry,
        is_dir: bool,
        exclusion: Exclusion,
        scope: &Scope,
    ) -> Result<(), Error> {
        let path = entry.path();
        let has_tracked = scope.tracked.contains(&path) || is_dir && scope.tracked.any_below(&path);
        let before = self.selection.selected.len();
        let listed = self.selection.excluded.len();
        let is_always = exclusion.reason == ALWAYS;
        let may_include = |file: &Rc<IgnoreFile>| !is_always && file.may_include_below(&path);
        if is_dir && (has_tracked && !exclusion.overrides_git || scope.yard.iter().any(may_include))
        {
            self.directory(&path, Scope { inherited: Some(exclusion.clone()), ..scope.clone() })?;
        }
        let partial = self.selection.selected.len() > before;
        if partial {
            self.add(entry, false)?;
        }
        let tracked = has_tracked && exclusion.overrides_git;
        // The line for an excluded directory covers its contents.
        let is_covered = |outer: &Exclusion| outer.overrides_git || !tracked;
        if scope.inherited.as_ref().is_some_and(is_covered) {
            return Ok(());
        }
        if is_dir && !is_always && scope.yard.iter().any(|file| file.includes_by_name()) {
            self.to_search.push_back((path.clone(), scope.yard.clone()));
        }
        if !partial || !self.is_accounted_for(before, listed) {
            let path = self.shown(&path, is_dir);
            let excluded = Excluded { path, reason: exclusion.reason, tracked, partial };
            self.selection.excluded.push(excluded);
        }
        Ok(())
    }

    /// Whether `found[from..]`, a directory and its uploaded contents, and `excluded[listed..]`
    /// are all that the directory has.
    fn is_accounted_for(&self, from: usize, listed: usize) -> bool {
        let selected = &self.selection.selected[from..];
        let excluded = self.selection.excluded[listed..].iter().filter(|one| !one.partial);
        let known = selected.len() + excluded.count();
        let count = |one: &SelectedEntry| {
            let entries = std::fs::read_dir(self.root.join(&one.path));
            entries.map_or(0, |entries| entries.take(known).count())
        };
        selected.iter().filter(|one| one.metadata.is_dir()).map(count).sum::<usize>() < known
    }

    fn add(&mut self, entry: &DirEntry, is_requested: bool) -> Result<(), Error> {
        let path = entry.path();
        let metadata = entry.metadata().map_err(|error| unreadable(&path, &error))?;
        let path = path.strip_prefix(self.root).unwrap_or(&path).to_path_buf();
        self.selection.selected.push(SelectedEntry { path, metadata, is_requested });
        Ok(())
    }

    fn shown(&self, path: &Path, is_dir: bool) -> String {
        format!("{}{}", self.name(path), if is_dir { "/" } else { "" })
    }

    fn warn_of_unlisted(&mut self) {
        let by_git = |one: &Excluded| one.reason != ALWAYS && !one.reason.contains(YARDIGNORE);
        let Some(top) = self.unlisted.first() else { return };
        if self.selection.excluded.iter().any(by_git) {
            self.selection.warnings.push(format!(
                "code: cannot list the files that git tracks in {}, so tracked files that match \
                 .gitignore are not uploaded\n  fix: make `git ls-files` work there",
                top.display()
            ));
        }
    }

    /// Warns about `!NAME` lines that match only inside excluded directories.
    fn warn_of_ineffective_includes(&mut self) {
        let mut budget = SEARCHED_MAX;
        while let Some((directory, files)) = self.to_search.pop_front() {
            let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
            for entry in entries.take(budget) {
                budget -= 1;
                let path = entry.path();
                let is_dir = entry.file_type().is_ok_and(|it| it.is_dir());
                let rule = files.iter().rev().find_map(|file| file.rule(&path, is_dir, false));
                match rule.filter(|rule| rule.includes) {
                    Some(Rule { source, .. }) if !self.effective.contains(&source) => {
                        let name = self.name(&path);
                        self.selection.warnings.push(format!(
                            "{source}: the line does not include {name}, because its directory \
                             is excluded\n  fix: write the path, as in !{name}"
                        ));
                        self.effective.insert(source);
                    }
                    _ if is_dir => self.to_search.push_back((path, files.clone())),
                    _ => {}
                }
            }
            if budget == 0 {
                return;
            }
        }
    }
}

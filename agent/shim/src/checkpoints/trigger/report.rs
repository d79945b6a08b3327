//! Finds the files of a checkpoint that the job, or its `checkpoint.format`, has reported.
//!
//! A part has the checkpoint's **own** files, and **companions**: all others. It omits only later
//! checkpoints, which may be unfinished. A *root* is a name that stands for everything below it
//! too.

use super::pointers::{self, Pointer};
use super::series::{self, Relation};
use super::tracker::Tracker;
use crate::checkpoints::files::layout::{self, LAST_CKPT, is_temporary};
use crate::checkpoints::files::listing::{self, Entry, Kind, Listing, Version};
use crate::checkpoints::files::plan::{Plan, name_of};
use crate::checkpoints::files::{integrity, names};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};
use yard_common::spec::policy::CheckpointFormat;

/// A checkpoint as it was reported.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// Its path, relative to `$YARD_CHECKPOINT_DIR`.
    pub path: String,
    /// Its step.
    pub step: u64,
    /// Whether this node has reported it, and so must have files of it.
    pub is_reporter: bool,
    /// The time of the report.
    pub reported_at: SystemTime,
}

/// How the files of a listing relate to one checkpoint.
pub(crate) struct ReportedSave<'a> {
    plan: &'a Plan,
    listing: &'a Listing,
    /// Whether the attempt has succeeded. Files that are named like a later checkpoint are then
    /// included, since they are the job's result.
    has_succeeded: bool,
    own_roots: BTreeSet<String>,
    earlier_roots: BTreeSet<String>,
    excluded_roots: BTreeSet<String>,
    pub(crate) has_later_checkpoint: bool,
    pointers: Vec<Pointer>,
}

impl<'a> ReportedSave<'a> {
    /// `checkpoint` has the reported path and step. Without one, the part has only the files that
    /// belong to no checkpoint, or all if the attempt has succeeded.
    pub(crate) fn find(
        (plan, listing, tracker): (&'a Plan, &'a Listing, &Tracker),
        checkpoint: Option<(&str, u64)>,
        has_succeeded: bool,
    ) -> io::Result<ReportedSave<'a>> {
        let mut save = ReportedSave {
            plan,
            listing,
            has_succeeded,
            own_roots: BTreeSet::new(),
            earlier_roots: BTreeSet::new(),
            excluded_roots: BTreeSet::new(),
            has_later_checkpoint: false,
            pointers: pointers::read_all(plan),
        };
        let checkpoint = checkpoint.map(|(path, step)| (name_of(path), step));
        save.add_checkpoints_of_format(tracker, checkpoint.as_ref())?;
        let Some((name, step)) = checkpoint else { return Ok(save) };
        if let Some(Kind::Link(target)) = listing.entries.get(&name).map(|entry| &entry.kind) {
            // Lightning's `last.ckpt` is a symlink with `save_last="link"`.
            let target_name = save.link_target(&name, target).ok_or_else(|| {
                io::Error::other(format!(
                    "{name} is a symlink to {target}; report the file itself, and save it in \
                     $YARD_CHECKPOINT_DIR"
                ))
            })?;
            save.own_roots.insert(target_name);
        }
        save.add_numbered_entries(tracker, &name, step);
        save.own_roots.insert(name.clone());
        save.excluded_roots.retain(|root| !save.own_roots.contains(root));
        let roots = (&save.earlier_roots, &mut save.excluded_roots);
        pointers::resolve(plan, (&name, step, has_succeeded), &mut save.pointers, roots);
        save.include_link_targets();
        Ok(save)
    }

    /// Whether a file is one of the checkpoint's own.
    pub(crate) fn is_own(&self, name: &str, entry: &Entry) -> bool {
        is_below_any(name, &self.own_roots) && self.is_in_save_directory(entry)
    }

    /// Whether the part has a file. The files that were restored under the checkpoint's name, in
    /// another directory, are of an earlier save.
    pub(crate) fn includes(&self, name: &str, entry: &Entry) -> bool {
        if is_below_any(name, &self.own_roots) && !self.plan.is_output(name) {
            return self.is_in_save_directory(entry);
        }
        !(is_below_any(name, &self.excluded_roots)
            || self.has_succeeded && self.plan.is_output(name))
    }

    pub(crate) fn own_entries(&self) -> impl Iterator<Item = (&String, &Entry)> {
        let entries = self.own_roots.iter().flat_map(|root| self.listing.below(root));
        entries.filter(|(_, entry)| self.is_in_save_directory(entry))
    }

    /// A hash of the versions of the checkpoint's own files, and of what its pointer files name.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (name, entry) in self.own_entries().filter(|(_, entry)| entry.kind != Kind::Directory) {
            (name, entry.version).hash(&mut hasher);
        }
        for pointer in &self.pointers {
            // A pinned pointer stays the same in a part, however often the job updates it.
            (&pointer.name, (!pointer.is_pinned).then_some(&pointer.text)).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// The files of the part. The texts of the pinned pointers are written to `directory`.
    pub(crate) fn to_listing(&self, directory: &Path) -> io::Result<Listing> {
        let mut part = self.listing.clone();
        part.entries.retain(|name, entry| {
            entry.is_companion = !self.is_own(name, entry);
            self.includes(name, entry)
        });
        let pinned = self.pointers.iter().filter(|pointer| pointer.is_pinned);
        for (index, pointer) in pinned.enumerate() {
            let Some(entry) = part.entries.get_mut(&pointer.name) else { continue };
            let path = directory.join(format!("pointer-{index}"));
            fs::write(&path, &pointer.text)?;
            entry.version = Version::of(&path.metadata()?);
            entry.location = names::to_text(path.as_os_str());
        }
        Ok(part)
    }

    /// Whether the job has deleted or overwritten files of the checkpoint. Some nodes never have
    /// any of its files. So a node without them concludes that they were deleted only if it
    /// reported the checkpoint, or has files of a later checkpoint.
    pub(crate) fn is_superseded(&self, report: &Report) -> bool {
        if self.own_entries().next().is_none() {
            return report.is_reporter || self.has_later_checkpoint;
        }
        let has_changed = |kind: Kind| {
            let reported_ns = listing::to_ns(report.reported_at);
            self.own_entries()
                .any(|(_, entry)| entry.kind == kind && entry.changed_ns > reported_ns)
        };
        // If a path has no step or epoch number, a later save can overwrite it. Its files then no
        // longer belong to the reported step. A Lightning file records its own step, so any version
        // of it can be captured.
        let is_name_reused = !report.path.split('/').any(|it| series::has_counter(it, report.step));
        let is_lightning_file = self.plan.parse_format() == Some(CheckpointFormat::Lightning)
            && !self.plan.roots[0].on_node.join(&report.path).is_dir();
        // With a format, other ranks may still add files after the report.
        let has_changed_directory = self.plan.format.is_none() && has_changed(Kind::Directory);
        is_name_reused && !is_lightning_file && has_changed(Kind::File)
            || (self.has_later_checkpoint || has_changed_directory) && self.has_lost_entries()
    }

    /// A file of the checkpoint that a rank on this node is still writing. Only a job that sets
    /// `checkpoint.format` needs this check: any other job reports a checkpoint only after all
    /// ranks have written it.
    pub(crate) fn truncated_name(&self) -> Option<&String> {
        self.plan.format.as_ref()?;
        let mut files = self.own_entries().filter(|(_, entry)| entry.kind == Kind::File);
        Some(files.find(|(_, entry)| !integrity::is_complete(&entry.path()).unwrap_or(false))?.0)
    }

    fn is_in_save_directory(&self, entry: &Entry) -> bool {
        entry.path().starts_with(&self.plan.roots[0].on_node)
    }

    /// Whether entries were deleted from a directory of the checkpoint. A deletion is the only
    /// reason for a directory to have changed later than all its entries.
    fn has_lost_entries(&self) -> bool {
        let mut changed_ns_by_parent = BTreeMap::new();
        for (name, entry) in self.own_entries() {
            let parent = name.rsplit_once('/').map(|(parent, _)| parent);
            let changed_ns = changed_ns_by_parent.entry(parent).or_insert(entry.changed_ns);
            *changed_ns = entry.changed_ns.max(*changed_ns);
        }
        let is_directory = |(_, entry): &(&String, &Entry)| entry.kind == Kind::Directory;
        self.own_entries().filter(is_directory).any(|(name, entry)| {
            match changed_ns_by_parent.get(&Some(name.as_str())) {
                Some(changed_ns) => entry.version.modified_ns > *changed_ns,
                // An empty subdirectory may be intended, but an empty checkpoint is not.
                None => self.own_entries().all(|entry| is_directory(&entry)),
            }
        })
    }

    fn add_checkpoints_of_format(
        &mut self,
        tracker: &Tracker,
        checkpoint: Option<&(String, u64)>,
    ) -> io::Result<()> {
        let Some(format) = self.plan.parse_format() else { return Ok(()) };
        let (directory, listing) = (&self.plan.roots[0].on_node, self.listing);
        let modified_ns = |name: &str| Some(listing.entries.get(name)?.version.modified_ns);
        let reported_ns = checkpoint.and_then(|(name, _)| modified_ns(name));
        let step = checkpoint.map(|(_, step)| *step);
        for candidate in layout::list_candidates(&format, directory)? {
            let Ok(path) = candidate.path.strip_prefix(directory) else { continue };
            let name = names::to_text(path.as_os_str());
            match candidate.step {
                Some(number) if Some(number) < step => _ = self.earlier_roots.insert(name),
                Some(number) if Some(number) == step => {}
                Some(_) => self.add_higher_checkpoint(tracker, name),
                // The name of a Lightning checkpoint need not have a step, so its time decides.
                // Scripts would load an outdated `last.ckpt`. The restore replaces it.
                None => {
                    let is_earlier = modified_ns(&name).is_some_and(|ns| Some(ns) <= reported_ns);
                    let is_last = names::last_component(&name) == LAST_CKPT;
                    if is_earlier && is_last || !is_earlier && !self.has_succeeded {
                        self.excluded_roots.insert(name);
                    }
                }
            }
        }
        Ok(())
    }

    /// Excludes an entry with a higher step, unless it is the result of a job that has succeeded.
    fn add_higher_checkpoint(&mut self, tracker: &Tracker, root: String) {
        // A restored entry is never later, even if its number is higher: a job that starts from a
        // checkpoint may count its steps from 0 again.
        let files = self.listing.below(&root).filter(|(_, entry)| entry.kind != Kind::Directory);
        let were_restored = files.map(|(name, entry)| {
            tracker.files.get(name).is_some_and(|file| file.version == entry.version)
        });
        let is_later = were_restored.min() != Some(true);
        if !(is_later && self.has_succeeded) {
            self.has_later_checkpoint |= is_later;
            self.excluded_roots.insert(root);
        }
    }

    /// Classifies the entries next to the numbered component of `name`, such as `step-5` in
    /// `run/step-5/model.pt`. That is the first component with a step or epoch number, or else the
    /// last with any number.
    ///
    /// This is needed even with a `checkpoint.format`, which finds the checkpoints but not the
    /// shards that are stored next to them.
    fn add_numbered_entries(&mut self, tracker: &Tracker, name: &str, step: u64) {
        let components: Vec<&str> = name.split('/').collect();
        let has_number = |text: &&str| text.contains(|character: char| character.is_ascii_digit());
        let index = components.iter().position(|text| series::has_counter(text, step));
        // Lightning numbers its directories by version rather than by step.
        let Some(index) = index
            .or(components.iter().rposition(has_number))
            .filter(|_| self.plan.parse_format() != Some(CheckpointFormat::Lightning))
        else {
            return;
        };
        let (parent, listing) = (components[..index].join("/"), self.listing);
        let saved = listing.below(&parent).filter(|(_, entry)| self.is_in_save_directory(entry));
        let below = saved.filter_map(|(name, _)| names::below(name, &parent));
        let siblings: Vec<&str> = below.filter(|it| !it.is_empty() && !it.contains('/')).collect();
        let relations = series::relate(&siblings, components[index], step);
        let classified: Vec<_> = siblings.iter().map(|it| names::join(&parent, it)).collect();
        for (name, relation) in classified.into_iter().zip(relations) {
            match relation {
                Relation::Same if !is_temporary(&name) => _ = self.own_roots.insert(name),
                Relation::Earlier(_) => _ = self.earlier_roots.insert(name),
                Relation::Later => self.add_higher_checkpoint(tracker, name),
                Relation::Same | Relation::Unrelated => {}
            }
        }
    }

    /// Includes the checkpoints into which a symlink of the part points. They may contain further
    /// symlinks.
    fn include_link_targets(&mut self) {
        loop {
            let included = self.listing.files().filter(|(name, entry)| self.includes(name, entry));
            let targets: Vec<String> = included
                .filter_map(|(name, entry)| match &entry.kind {
                    Kind::Link(target) => self.link_target(name, target),
                    Kind::File | Kind::Directory => None,
                })
                .collect();
            let count = self.excluded_roots.len();
            let has_target = |root: &str| targets.iter().any(|it| names::below(it, root).is_some());
            self.excluded_roots.retain(|root| !has_target(root));
            if self.excluded_roots.len() == count {
                return;
            }
        }
    }

    fn link_target(&self, name: &str, target: &str) -> Option<String> {
        self.plan.roots[0].name_of_target(name, &names::to_path(target))
    }
}

fn is_below_any(name: &str, roots: &BTreeSet<String>) -> bool {
    names::ancestors(name).chain([name, ""]).any(|ancestor| roots.contains(ancestor))
}

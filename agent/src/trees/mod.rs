//! Streams of code on the disk of the node: each is fetched once, however many assignments wait for
//! it, and kept for the next ones within a budget. Other nodes read them here.
//!
//! None is flushed, so that no job waits for the disk: after a boot, what was kept before it is
//! removed.

pub(crate) mod part;

use crate::limits::TREES_BYTES_MAX;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;
use yard_agent_base::download::{Progress, Readable};
use yard_agent_base::paths::Paths;
use yard_agent_base::{disk, process};
use yard_runtime::digest::{Hash, hex};
use yard_runtime::files::{FileError, private_folder};

/// How long other nodes can open a stream after it is whole: members send nobody later than within
/// seconds, and a connection may take some.
const MOMENT: Duration = Duration::from_secs(30);
/// How long no other node is asked after one was not reached: where a firewall is between nodes,
/// that costs time at each job.
const ALONE: Duration = Duration::from_secs(600);

/// What the node has.
#[derive(Debug)]
pub(crate) struct Trees {
    /// Of this boot, within the folder of all.
    folder: PathBuf,
    turns: std::sync::Mutex<BTreeMap<Hash, Arc<Mutex<()>>>>,
    /// How the names of files end that are not whole yet. Each agent has its own end.
    part: String,
    /// What other nodes may read, by the secret names of it.
    shown: std::sync::Mutex<BTreeMap<Hash, Shown>>,
    /// Until when no other node is asked.
    alone_until: std::sync::Mutex<Option<Instant>>,
}

/// A stream that other nodes may read.
#[derive(Debug)]
enum Shown {
    /// It comes in.
    Coming(Readable),
    /// This tree is whole since then.
    Whole(Hash, Instant),
}

fn lock<T>(what: &std::sync::Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Trees {
    pub(crate) fn new(paths: &Paths) -> Trees {
        // An agent that cannot read it does not start.
        let boot = process::boot_id().map_or_else(|_| "boot".into(), |boot| boot.to_string());
        let folder = paths.trees().join(boot);
        Trees {
            folder,
            turns: Default::default(),
            part: format!("{:016x}.part", rand::random::<u64>()),
            shown: Default::default(),
            alone_until: Default::default(),
        }
    }

    /// Whoever has the turn fetches; the others find it there.
    pub(crate) async fn turn(&self, tree: Hash) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock(&self.turns);
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(tree).or_default())
        };
        turn.lock_owned().await
    }

    /// Makes the folder.
    pub(crate) fn make_folder(&self) -> Result<(), FileError> {
        // Code of everybody lies there, and is for nobody but root.
        private_folder(&self.folder)
    }

    /// Removes what was kept before the machine was started. Blocks.
    pub(crate) fn remove_old(&self) {
        let all = self.folder.parent().and_then(|all| std::fs::read_dir(all).ok());
        for entry in all.into_iter().flatten().flatten() {
            let path = entry.path();
            if path != self.folder && std::fs::remove_dir_all(&path).is_err() {
                // Agents of before kept the streams themselves there.
                let _ = std::fs::remove_file(path);
            }
        }
    }

    /// Where a stream is while it comes in.
    pub(crate) fn part(&self, tree: Hash) -> PathBuf {
        self.path(tree).with_extension(&self.part)
    }

    /// Where a stream is once it is whole.
    pub(crate) fn path(&self, tree: Hash) -> PathBuf {
        self.folder.join(hex(&tree))
    }

    /// Lets other nodes that know its name read a stream that comes in.
    pub(crate) fn show(&self, name: Hash, coming: Readable) {
        let mut all = lock(&self.shown);
        all.retain(|_, one| !matches!(one, Shown::Whole(_, since) if since.elapsed() > MOMENT));
        all.insert(name, Shown::Coming(coming));
    }

    /// The same for a moment longer: it is whole.
    pub(crate) fn show_whole(&self, name: Hash, tree: Hash) {
        lock(&self.shown).insert(name, Shown::Whole(tree, Instant::now()));
    }

    /// One comes in no more.
    pub(crate) fn hide(&self, name: Hash) {
        lock(&self.shown).retain(|one, shown| *one != name || matches!(shown, Shown::Whole(..)));
    }

    /// A stream for another node; none: there is nothing of this name here.
    pub(crate) fn open(&self, name: Hash) -> Option<Readable> {
        let tree = match lock(&self.shown).get(&name)? {
            Shown::Coming(coming) => return Some(coming.clone()),
            Shown::Whole(_, since) if since.elapsed() > MOMENT => return None,
            Shown::Whole(tree, _) => *tree,
        };
        let file = File::open(self.path(tree)).ok()?;
        let size = file.metadata().ok()?.len();
        let (_, progress) = watch::channel(Progress { held: size, size });
        Some(Readable { file: Arc::new(file), progress })
    }

    /// Whether other nodes may be asked.
    pub(crate) fn asks_nodes(&self) -> bool {
        lock(&self.alone_until).is_none_or(|until| Instant::now() >= until)
    }

    /// One of them was not reached.
    pub(crate) fn stay_alone(&self) {
        *lock(&self.alone_until) = Some(Instant::now() + ALONE);
    }

    /// Gives an assignment a stream, which it has then whatever goes here. Blocks.
    pub(crate) fn give(&self, tree: Hash, to: &Path) -> io::Result<()> {
        let path = self.path(tree);
        // An agent before may have been here.
        let _ = std::fs::remove_file(to);
        std::fs::hard_link(&path, to)?;
        // Unless that works, it goes earlier than others.
        let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        self.shrink(TREES_BYTES_MAX);
        Ok(())
    }

    /// Removes streams beyond the budget, the one that was used longest ago first.
    fn shrink(&self, bytes_max: u64) {
        let bytes_max = if disk::shortage(&self.folder).is_some() { 0 } else { bytes_max };
        let found = std::fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let (whole, parts): (Vec<_>, Vec<_>) =
            found.map(|entry| entry.path()).partition(|path| path.extension().is_none());
        let is_own = |path: &&PathBuf| path.as_os_str().as_bytes().ends_with(self.part.as_bytes());
        for left in parts.iter().filter(|path| !is_own(path)) {
            // By an agent that was killed while it came in.
            let _ = std::fs::remove_file(left);
        }
        let age_of = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), path))
        };
        let mut found: Vec<_> = whole.into_iter().filter_map(age_of).collect();
        found.sort();
        let mut bytes = found.iter().fold(0, |sum: u64, (_, len, _)| sum.saturating_add(*len));
        // The one that was just given.
        found.pop();
        for (_, len, path) in found {
            if bytes <= bytes_max {
                break;
            }
            bytes -= len;
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn what_was_used_longest_ago_goes_first_and_stays_with_whoever_has_it() {
        let place = tempfile::tempdir().unwrap();
        let trees = Trees::new(&Paths::new(place.path()));
        let before = place.path().join("trees/0123");
        std::fs::create_dir_all(&before).unwrap();
        trees.make_folder().unwrap();
        trees.remove_old();
        assert!(!before.exists(), "of another boot");
        let (left, coming) = (trees.path([4; 32]).with_extension("1.part"), trees.part([5; 32]));
        std::fs::write(&left, [0; 100]).unwrap();
        std::fs::write(&coming, [0; 100]).unwrap();
        for tree in [1, 2, 3] {
            let path = trees.path([tree; 32]);
            std::fs::write(&path, [0; 100]).unwrap();
            let age = Duration::from_secs(100 - u64::from(tree));
            let file = File::open(&path).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        }
        let given = place.path().join("code");
        trees.give([1; 32], &given).unwrap();
        trees.shrink(200);
        let is_there = |tree| trees.path([tree; 32]).exists();
        assert!(is_there(1) && !is_there(2) && is_there(3));
        assert!(!left.exists() && coming.exists(), "an agent before has left it");
        trees.shrink(0);
        assert!(is_there(1) && !is_there(3), "the last one used is in use");
        std::fs::remove_file(trees.path([1; 32])).unwrap();
        assert_eq!(given.metadata().unwrap().len(), 100);
    }
}

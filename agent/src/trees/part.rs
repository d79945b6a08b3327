//! A stream of code that comes in. What of it is there is read by other nodes already.

use super::Trees;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use yard_agent_base::download::{Progress, Readable};
use yard_common::limits::CODE_LIST_BYTES_MAX;
use yard_proto::internal::TreePiece;
use yard_runtime::archive::StreamChecker;
use yard_runtime::digest::Hash;
use yard_runtime::files::PRIVATE;

/// A stream on its way. Dropped before it is whole, it leaves nothing.
#[derive(Debug)]
pub(crate) struct Part<'a> {
    trees: &'a Trees,
    tree: Hash,
    /// By which other nodes read it: a secret, unlike the hash.
    name: Hash,
    path: PathBuf,
    file: Arc<File>,
    progress: watch::Sender<Progress>,
    checker: StreamChecker,
}

fn checker(tree: Hash) -> StreamChecker {
    StreamChecker::new(tree, CODE_LIST_BYTES_MAX)
}

/// Makes the file, for its owner alone.
fn create(path: &PathBuf) -> io::Result<Arc<File>> {
    let _ = std::fs::remove_file(path);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(PRIVATE);
    options.open(path).map(Arc::new)
}

impl<'a> Part<'a> {
    /// Begins one.
    pub(crate) fn begin(trees: &'a Trees, tree: Hash) -> io::Result<Part<'a>> {
        let (path, name) = (trees.part(tree), rand::random());
        let (file, progress) = (create(&path)?, watch::Sender::default());
        let part = Part { trees, tree, name, path, file, progress, checker: checker(tree) };
        part.show();
        Ok(part)
    }

    /// Lets others read it.
    fn show(&self) {
        let (file, progress) = (Arc::clone(&self.file), self.progress.subscribe());
        self.trees.show(self.name, Readable { file, progress });
    }

    /// What other nodes have to call it.
    pub(crate) fn name(&self) -> Hash {
        self.name
    }

    /// How much of it is there.
    pub(crate) fn held(&self) -> u64 {
        self.progress.borrow().held
    }

    /// Whether all of it is there.
    pub(crate) fn is_whole(&self) -> bool {
        self.checker.is_whole()
    }

    /// Takes the next bytes. If they are not those of the stream, nothing of it is believed, and it
    /// begins anew.
    pub(crate) async fn take(&mut self, piece: TreePiece) -> Result<(), String> {
        let (file, at) = (Arc::clone(&self.file), self.held());
        let progress = Progress { held: at + piece.data.len() as u64, size: piece.size_bytes };
        let mut checker = std::mem::replace(&mut self.checker, checker(self.tree));
        let work = move || {
            let written = file.write_all_at(&piece.data, at);
            let checked = written.map(|()| checker.take(&piece.data));
            (checker, checked)
        };
        let worked = tokio::task::spawn_blocking(work).await;
        let (checker, checked) = worked.map_err(|error| error.to_string())?;
        match checked {
            Ok(Ok(())) => {
                self.checker = checker;
                self.progress.send_replace(progress);
                Ok(())
            }
            // Nothing of it counts, and it can be asked for again.
            Err(error) => {
                self.checker = checker;
                Err(error.to_string())
            }
            Ok(Err(wrong)) => {
                self.file = create(&self.path).map_err(|error| error.to_string())?;
                // Whoever reads the old one hears of its end.
                self.progress = watch::Sender::default();
                self.show();
                Err(wrong.to_string())
            }
        }
    }

    /// Gives it the name that a whole one has.
    pub(crate) fn finish(self) -> io::Result<()> {
        std::fs::rename(&self.path, self.trees.path(self.tree))?;
        self.trees.show_whole(self.name, self.tree);
        Ok(())
    }
}

impl Drop for Part<'_> {
    fn drop(&mut self) {
        self.trees.hide(self.name);
        // A whole one has another name.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::paths::Paths;
    use yard_runtime::archive::{Content, Entry, Kind, Manifest};

    fn piece(data: &[u8]) -> TreePiece {
        TreePiece { data: data.to_vec().into(), ..TreePiece::default() }
    }

    #[tokio::test]
    async fn after_wrong_bytes_it_begins_anew_and_nodes_read_it_by_its_secret_name_alone() {
        let place = tempfile::tempdir().unwrap();
        let trees = Trees::new(&Paths::new(place.path()));
        trees.make_folder().unwrap();
        let content = Content { sha256: Manifest::hash_of(b"data"), len: 4 };
        let kind = Kind::File { content, executable: false };
        let list = Manifest::new(vec![Entry { path: b"a".to_vec(), kind }]).unwrap().to_bytes();
        let (tree, head) = (Manifest::hash_of(&list), Manifest::head_of(&list));

        let mut part = Part::begin(&trees, tree).unwrap();
        let name = part.name();
        part.take(piece(&head)).await.unwrap();
        let mut reader = trees.open(name).unwrap();
        assert_eq!(reader.progress.borrow_and_update().held, head.len() as u64);
        part.take(piece(b"date")).await.unwrap_err();
        assert!(reader.progress.changed().await.is_err(), "who reads it hears of the end");
        assert_eq!((part.held(), part.is_whole()), (0, false));

        let stream = [&head[..], b"data"].concat();
        part.take(piece(&stream)).await.unwrap();
        assert!(part.is_whole() && trees.open(name).is_some());
        part.finish().unwrap();
        assert_eq!(std::fs::read(trees.path(tree)).unwrap(), stream);
        assert_eq!(trees.open(name).unwrap().progress.borrow().held, stream.len() as u64);
        assert!(trees.open(tree).is_none(), "everybody who sees the job knows this one");

        let given_up = Part::begin(&trees, tree).unwrap();
        let name = given_up.name();
        drop(given_up);
        assert!(trees.open(name).is_none() && !trees.part(tree).exists());
    }
}

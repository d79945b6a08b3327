//! Tests of downloads to a real disk. The nodes are fakes, each described by a line of text.

use super::*;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

/// Fake nodes, whose entries are written as `dir/`, `file=content`, `executable*=content` or
/// `link>target`. A node whose only entry is `gone` does not answer, and a file with the content
/// `denied` cannot be read.
pub(super) struct FakeNodes {
    names: Vec<String>,
    entries_by_node: Vec<Vec<&'static str>>,
}

#[derive(Debug)]
pub(super) struct FakeError(&'static str);

impl RemoteError for FakeError {
    fn is_not_found(&self) -> bool {
        false
    }

    fn is_unreachable(&self) -> bool {
        self.0 == "gone"
    }

    fn cause(&self) -> &str {
        self.0
    }
}

/// Creates one node for each line of space-separated entries. The nodes are named `n1`, `n2`, ...
pub(super) fn fake_nodes(lines: &[&'static str]) -> FakeNodes {
    let names = (1..=lines.len()).map(|number| format!("n{number}")).collect();
    FakeNodes {
        names,
        entries_by_node: lines.iter().map(|line| line.split(' ').collect()).collect(),
    }
}

/// Returns the path, the type and the content of an entry.
fn parse_entry(entry_text: &str) -> (&str, RemoteEntryKind, &str) {
    if let Some((path, content)) = entry_text.split_once('=') {
        let kind = RemoteEntryKind::File {
            len: content.len() as u64,
            executable: Some(path.ends_with('*')),
        };
        return (path.trim_end_matches('*'), kind, content);
    }
    match entry_text.split_once('>') {
        Some((path, target)) => (path, RemoteEntryKind::Link(target.into()), ""),
        None => (entry_text.trim_end_matches('/'), RemoteEntryKind::Directory, ""),
    }
}

impl RemoteDirectory for FakeNodes {
    type Error = FakeError;

    fn nodes(&self) -> &[String] {
        &self.names
    }

    async fn list(
        &self,
        node: usize,
        path: &str,
        start_after: &str,
        _count_max: u32,
    ) -> Result<ListingPage, FakeError> {
        if self.entries_by_node[node] == ["gone"] {
            return Err(FakeError("gone"));
        }
        let mut entries: Vec<RemoteEntry> = Vec::new();
        for entry in &self.entries_by_node[node] {
            let (entry_path, kind, _) = parse_entry(entry);
            let (parent, name) = split_parent(entry_path);
            if parent == path && name > start_after {
                entries.push(RemoteEntry {
                    name: name.into(),
                    kind,
                    attributes: Default::default(),
                });
            }
        }
        entries.sort_by(|left, right| left.name.cmp(&right.name));
        // Use short pages, so that every test exercises paging.
        let page_entries_max = 2;
        let has_more = entries.len() > page_entries_max;
        entries.truncate(page_entries_max);
        Ok(ListingPage { entries, more: has_more })
    }

    fn read(
        &self,
        node: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, FakeError>> {
        let entry = self.entries_by_node[node]
            .iter()
            .map(|entry| parse_entry(entry))
            .find(|(entry_path, ..)| *entry_path == path);
        let (_, _, content) = entry.unwrap();
        let chunk = match content {
            "denied" => Err(FakeError("denied")),
            content => Ok(Bytes::from(content.get(offset as usize..).unwrap_or("").to_string())),
        };
        stream::iter([chunk]).boxed_local()
    }
}

/// Downloads `path` from the fake nodes. An empty `path` selects their whole tree.
async fn locate_and_download(remote: &FakeNodes, path: &str, destination: &Path) -> DownloadReport {
    download(remote, &locate(remote, path).await.unwrap(), destination, DownloadOptions::default())
        .await
        .unwrap()
}

/// Lists the files and links below a directory, in the notation of [`FakeNodes`].
pub(super) fn describe_tree(root: &Path) -> String {
    let mut entries = Vec::new();
    let mut pending_paths = vec![root.to_path_buf()];
    while let Some(entry_path) = pending_paths.pop() {
        let relative_path = entry_path.strip_prefix(root).unwrap().display();
        let metadata = entry_path.symlink_metadata().unwrap();
        if metadata.is_symlink() {
            entries
                .push(format!("{relative_path}>{}", fs::read_link(&entry_path).unwrap().display()));
        } else if metadata.is_dir() {
            pending_paths
                .extend(fs::read_dir(&entry_path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let executable_mark = if metadata.permissions().mode() & 0o100 == 0 { "" } else { "*" };
            entries.push(format!(
                "{relative_path}{executable_mark}={}",
                fs::read_to_string(&entry_path).unwrap()
            ));
        }
    }
    entries.sort();
    entries.join(" ")
}

#[tokio::test]
async fn nodes_are_merged_and_equal_files_are_stored_once() {
    let destination = tempfile::tempdir().unwrap();
    let remote = fake_nodes(&["c/ c/s0=a cfg=x run*=r last>c", "c/ c/s1=b cfg=x last>./c"]);
    let report = locate_and_download(&remote, "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), "c/s0=a c/s1=b cfg=x last>c run*=r");
    let file_counts_by_node = vec![("n1".into(), 4), ("n2".into(), 3)];
    assert_eq!(
        report,
        DownloadReport {
            files: 5,
            bytes: 4,
            by_node: file_counts_by_node,
            ..DownloadReport::default()
        }
    );
}

#[tokio::test]
async fn every_version_of_a_colliding_name_is_kept() {
    let destination = tempfile::tempdir().unwrap();
    // Each node's version of a colliding path is stored in a directory named after the node. The
    // job has a file named `n2`, so node `n2` gets the directory `n2_`.
    let remote = fake_nodes(&["log=a n2=job's x=file l>log", "log=b x/ x/in=c s=d l>s"]);
    let report = locate_and_download(&remote, "", destination.path()).await;
    let expected = "l>log log=a n1/l>log n1/log=a n1/x=file n2=job's n2_/l>../s n2_/log=b \
                    n2_/x/in=c s=d x=file";
    assert_eq!(describe_tree(destination.path()), expected);
    assert_eq!(report.files, 8);
    assert_eq!(report.notes.len(), 3, "`l`, `log` and `x` collide");
    assert!(report.missing.is_empty());
}

#[tokio::test]
async fn every_skipped_entry_is_reported() {
    let destination = tempfile::tempdir().unwrap();
    let remote = fake_nodes(&["a=1 secret=denied out>/etc up>..", "gone"]);
    let report = locate_and_download(&remote, "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), "a=1");
    let reported_paths = |lines: &[String]| -> Vec<String> {
        lines.iter().map(|line| line.split(" of node").next().unwrap().into()).collect()
    };
    // "the files" is the start of the message for the node that does not answer.
    assert_eq!(reported_paths(&report.missing), ["the files", "secret"]);
    assert_eq!(reported_paths(&report.notes), ["out", "up"]);
    let error = locate(&remote, "b").await.unwrap_err().to_string();
    assert_eq!(error, "there is no b; not searched: the files of node n2: gone");
}

#[tokio::test]
async fn links_to_files_outside_a_subdirectory_become_files() {
    let destination = tempfile::tempdir().unwrap();
    // `main` links to `snap`, whose links point outside `snap`. `o` links to itself.
    let remote =
        fake_nodes(&["blobs/ blobs/1=w snap/ snap/w>../blobs/1 snap/d>../blobs main>snap o>o"]);
    let report = locate_and_download(&remote, "main", destination.path()).await;
    // The link to a file became a file. The link to a directory, `d`, is missing.
    assert_eq!((describe_tree(destination.path()), report.missing.len()), ("w=w".into(), 1));
    assert_eq!(locate(&remote, "main/w").await.unwrap().path, "blobs/1");
    assert!(matches!(locate(&remote, "o").await, Err(DownloadError::NotAllowed(_))));
}

#[tokio::test]
async fn symlinks_cannot_redirect_writes_outside_the_destination() {
    let parent = tempfile::tempdir().unwrap();
    let destination = parent.path().join("destination");
    let outside = parent.path().join("outside");
    fs::create_dir_all(&destination).unwrap();
    fs::create_dir_all(&outside).unwrap();
    fs::write(outside.join("kept"), "kept").unwrap();
    for (link, target) in [("d", ""), ("f", "kept"), ("g.yard-part", "kept")] {
        symlink(outside.join(target), destination.join(link)).unwrap();
    }
    let report = locate_and_download(
        &fake_nodes(&["d/ d/kept=new f=new g=new here>. up>here/.. ../"]),
        "",
        &destination,
    )
    .await;
    assert_eq!(describe_tree(&outside), "kept=kept");
    assert_eq!(describe_tree(&destination), "d/kept=new f=new g=new here>.");
    // The note is for the link `up`, which cannot be resolved. The missing entry is `..`.
    assert_eq!((report.notes.len(), report.missing.len()), (1, 1));
}

#[tokio::test]
async fn a_file_named_like_a_partial_download_survives() {
    let destination = tempfile::tempdir().unwrap();
    let remote = fake_nodes(&["w=1 w.yard-part=2 w.yard-part.yard-part=3"]);
    locate_and_download(&remote, "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), "w.yard-part.yard-part=3 w.yard-part=2 w=1");
}

#[tokio::test]
async fn colliding_entries_named_like_a_partial_download_survive() {
    let destination = tempfile::tempdir().unwrap();
    // The downloads of `n2/x` and `n2/l` use the temporary names `n2/x.yard-part` and
    // `n2/l.yard-part`. They must not replace the job's own entries with those names: a hard link
    // to the top-level `x.yard-part`, and a symlink.
    let remote = fake_nodes(&[
        "x=1 l=1 l.yard-part>x",
        "x=2 x.yard-part=3 l=2 l.yard-part>l",
        "x.yard-part=4",
    ]);
    let expected = "l.yard-part>x l=1 n1/l.yard-part>x n1/l=1 n1/x=1 n2/l.yard-part>l n2/l=2 \
                    n2/x.yard-part=3 n2/x=2 n3/x.yard-part=4 x.yard-part=3 x=1";
    for round in ["first", "second"] {
        locate_and_download(&remote, "", destination.path()).await;
        assert_eq!(describe_tree(destination.path()), expected, "after the {round} download");
    }
}

#[tokio::test]
async fn a_directory_named_like_a_partial_download_does_not_block_the_download() {
    let destination = tempfile::tempdir().unwrap();
    let remote = fake_nodes(&["w=1 w.yard-part/ w.yard-part/a=2 w.yard-part.yard-part=3"]);
    locate_and_download(&remote, "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), "w.yard-part.yard-part=3 w.yard-part/a=2 w=1");
}

#[tokio::test]
async fn local_part_files_of_other_programs_are_kept() {
    let destination = tempfile::tempdir().unwrap();
    for name in ["a.part", "b.part"] {
        fs::write(destination.path().join(name), "mine").unwrap();
    }
    locate_and_download(&fake_nodes(&["a=1 b=denied"]), "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), "a.part=mine a=1 b.part=mine");
}

#[tokio::test]
async fn a_file_with_the_longest_name_is_downloaded() {
    let destination = tempfile::tempdir().unwrap();
    let entry: &'static str = format!("{}=1", "a".repeat(255)).leak();
    locate_and_download(&fake_nodes(&[entry]), "", destination.path()).await;
    assert_eq!(describe_tree(destination.path()), entry);
}

#[tokio::test]
async fn a_download_larger_than_the_free_space_is_refused() {
    let destination = tempfile::tempdir().unwrap();
    let remote = fake_nodes(&["a=123"]);
    let root = locate(&remote, "").await.unwrap();
    for (free_bytes, should_fit) in [(2, false), (3, true)] {
        let options = DownloadOptions { free_bytes: Some(free_bytes), ..Default::default() };
        assert_eq!(download(&remote, &root, destination.path(), options).await.is_ok(), should_fit);
    }
}

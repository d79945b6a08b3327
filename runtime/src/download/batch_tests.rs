//! Tests of downloads in batches. Each must give the same result as a download with one call per
//! file. [`FakeNodes`] describes the notation for a node's entries.

use super::tests::{FakeError, FakeNodes, describe_tree, fake_nodes};
use super::*;
use crate::digest::Sha256;
use futures_util::TryStreamExt;
use std::cell::{Cell, RefCell};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Fake nodes that serve batches. Each stream ends early, after `items_per_call` items.
struct BatchingNodes {
    nodes: FakeNodes,
    items_per_call: usize,
    /// The time that each call for a batch of files takes.
    delay: Duration,
    /// The number of calls that read a single file.
    single_read_count: Cell<usize>,
    /// The number of files whose data was sent in a batch.
    sent_file_count: Cell<usize>,
    progress_reports: RefCell<Vec<DownloadProgress>>,
}

impl BatchingNodes {
    fn new(lines: &[&'static str], items_per_call: usize) -> BatchingNodes {
        BatchingNodes {
            nodes: fake_nodes(lines),
            items_per_call,
            delay: Duration::ZERO,
            single_read_count: Cell::new(0),
            sent_file_count: Cell::new(0),
            progress_reports: RefCell::default(),
        }
    }

    async fn content_of(&self, node: usize, file: &FileRequest) -> FileContent {
        let offset = 0;
        let Ok(Some(data)) = self.nodes.read(node, &file.path, offset).try_next().await else {
            return FileContent::Omitted;
        };
        let mut hasher = Sha256::default();
        hasher.update(&data);
        if file.known_sha256 == Some(hasher.finish()) {
            return FileContent::Unchanged;
        }
        self.sent_file_count.set(self.sent_file_count.get() + 1);
        FileContent::Data(data)
    }
}

impl RemoteDirectory for BatchingNodes {
    type Error = FakeError;

    fn nodes(&self) -> &[String] {
        self.nodes.nodes()
    }

    async fn list(
        &self,
        node: usize,
        path: &str,
        start_after: &str,
        count_max: u32,
    ) -> Result<ListingPage, FakeError> {
        self.nodes.list(node, path, start_after, count_max).await
    }

    fn read(
        &self,
        node: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, FakeError>> {
        self.single_read_count.set(self.single_read_count.get() + 1);
        self.nodes.read(node, path, offset)
    }

    async fn list_tree(
        &self,
        node: usize,
        path: &str,
    ) -> Result<LocalBoxStream<'_, (String, ListingPage)>, FakeError> {
        let mut pages = Vec::new();
        // For each page to list: its directory, and the name to start after.
        let mut pending_pages = vec![(String::new(), String::new())];
        while let Some((directory, start_after)) = pending_pages.pop() {
            // `FakeNodes` ignores this limit, and uses its own page size.
            let count_max = 0;
            let page =
                self.list(node, &join_relative(path, &directory), &start_after, count_max).await?;
            for RemoteEntry { name, kind, .. } in &page.entries {
                if *kind == RemoteEntryKind::Directory && name != ".." {
                    pending_pages.push((join_relative(&directory, name), String::new()));
                }
            }
            if let Some(RemoteEntry { name: last_name, .. }) =
                page.entries.last().filter(|_| page.more)
            {
                pending_pages.push((directory.clone(), last_name.clone()));
            }
            pages.push((directory, page));
        }
        Ok(stream::iter(pages).take(self.items_per_call).boxed_local())
    }

    async fn read_files(
        &self,
        node: usize,
        files: Vec<FileRequest>,
    ) -> Result<FileContents<'_>, FakeError> {
        std::thread::sleep(self.delay);
        let mut messages = Vec::new();
        for (index, file) in files.iter().enumerate().rev().take(self.items_per_call) {
            messages.push(vec![(index, self.content_of(node, file).await)]);
        }
        Ok(stream::iter(messages).boxed_local())
    }

    fn report_progress(&self, progress: &DownloadProgress) {
        self.progress_reports.borrow_mut().push(*progress);
    }
}

async fn download_all<R: RemoteDirectory<Error = FakeError>>(
    remote: &R,
    destination: &Path,
) -> DownloadReport {
    let root = locate(remote, "").await.unwrap();
    let options = DownloadOptions { is_job_input: true, ..DownloadOptions::default() };
    download(remote, &root, destination, options).await.unwrap()
}

#[tokio::test]
async fn batches_give_the_same_result_wherever_their_streams_break() {
    let cases: [&[&str]; 4] = [
        &["c/ c/s0=a c/t= c/u=u cfg=x run*=r last>c", "c/ c/s1=b cfg=x last>./c"],
        &["log=a n2=job's x=file l>log", "log=b x/ x/in=c s=d l>s"],
        &["a=1 secret=denied out>/etc up>.. ../", "a=denied", "gone"],
        &["w=1 w.yard-part=2 w.yard-part.yard-part=3"],
    ];
    for lines in cases {
        let expected_directory = tempfile::tempdir().unwrap();
        let expected_report = download_all(&fake_nodes(lines), expected_directory.path()).await;
        let expected_tree = describe_tree(expected_directory.path());
        for items_per_call in [1, 2, 3, usize::MAX] {
            let remote = BatchingNodes::new(lines, items_per_call);
            let directory = tempfile::tempdir().unwrap();
            assert_eq!(download_all(&remote, directory.path()).await, expected_report);
            assert_eq!(describe_tree(directory.path()), expected_tree);
            download_all(&remote, directory.path()).await;
            assert_eq!(describe_tree(directory.path()), expected_tree, "after a second download");
        }
    }
}

#[tokio::test]
async fn an_interrupted_batch_resumes_without_a_call_per_file() {
    let directory = tempfile::tempdir().unwrap();
    let remote =
        BatchingNodes::new(&["a=1 b=2 c=3 d=4 e=5", "a=1 b=2"], /* items_per_call */ 2);
    download_all(&remote, directory.path()).await;
    assert_eq!((remote.single_read_count.get(), remote.sent_file_count.get()), (0, 5));
}

#[tokio::test]
async fn an_existing_file_is_reused_only_if_its_type_content_and_mode_match() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("download");
    download_all(&fake_nodes(&["same=1 changed=1 mode=1 shared=1"]), &directory).await;
    fs::write(parent.path().join("target"), "1").unwrap();
    std::os::unix::fs::symlink("../target", directory.join("link")).unwrap();
    fs::hard_link(directory.join("shared"), parent.path().join("other name")).unwrap();

    let remote = BatchingNodes::new(&["same=1 changed=2 mode*=1 link=1 shared=2"], usize::MAX);
    let report = download_all(&remote, &directory).await;
    assert_eq!(describe_tree(&directory), "changed=2 link=1 mode*=1 same=1 shared=2");
    assert_eq!(report.notes, ["files that were already downloaded: 1"]);
    assert_eq!((report.files, remote.sent_file_count.get()), (5, 4));
    assert_eq!(fs::read_to_string(parent.path().join("other name")).unwrap(), "1");
}

#[tokio::test]
async fn a_slow_download_reports_its_progress_and_its_end() {
    let directory = tempfile::tempdir().unwrap();
    let delay = Duration::from_millis(200);
    let remote = BatchingNodes { delay, ..BatchingNodes::new(&["a=1 b=234"], usize::MAX) };
    download_all(&remote, directory.path()).await;
    let reports = remote.progress_reports.into_inner();
    let summarize = |report: &DownloadProgress| {
        (report.files, report.total_files, report.bytes, report.total_bytes, report.is_last)
    };
    assert_eq!(reports.first().map(summarize), Some((1, 2, 3, 4, false)));
    assert_eq!(reports.last().map(summarize), Some((2, 2, 4, 4, true)));
}

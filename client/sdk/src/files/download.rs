//! Downloads files from all nodes of all selected tasks. The result lists every file that could not
//! be downloaded.

use super::checkpoint::download_consistently;
use super::extra_files;
use super::location::{FileLocation, FileScope, stored_outputs};
use super::remote::{RemoteFiles, TaskFiles};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::notice::Notice;
use crate::select::resolve_one;
use futures_util::{StreamExt, stream};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use yard_present::text;
use yard_runtime::download::{
    DownloadOptions, DownloadReport, LocatedEntry, RemoteDirectory, RemoteEntryKind,
    download_and_list, download_file, flush_file_system,
};

/// The most tasks that are downloaded concurrently. Each makes up to four concurrent calls, and a
/// node serves 64 for one user.
const CONCURRENT_TASKS_MAX: usize = 12;

/// The totals of a download. [`Notice`]s report the same numbers for each directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of files and symlinks that were downloaded.
    pub files: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// One line for each path that was not downloaded, with the cause. Empty if the download is
    /// complete.
    pub missing: Vec<String>,
}

impl Summary {
    fn add(&mut self, other: Summary) {
        self.files += other.files;
        self.bytes += other.bytes;
        self.missing.extend(other.missing);
    }

    /// Fails if files are missing from the download to `path`.
    pub(crate) fn require_complete(self, path: &Path) -> Result<Summary, Error> {
        let Some(first_missing) = self.missing.first() else { return Ok(self) };
        let (path, count) = (path.display(), self.missing.len());
        let message = format!("{path} is incomplete ({count} missing): {first_missing}");
        Err(Error::new(ErrorKind::Incomplete, message, "repeat the download to resume it"))
    }
}

/// How a download is laid out on the local disk.
#[derive(Clone, Copy, Debug, Default)]
struct LocalLayout {
    /// Whether to create a directory for each node, instead of a merged tree, if several nodes have
    /// files.
    per_node: bool,
    /// Whether an empty output is skipped, instead of becoming an empty local directory.
    skips_empty_outputs: bool,
    /// Whether the files are flushed together with those of other tasks.
    skips_flush: bool,
}

impl LocalLayout {
    fn options(self) -> DownloadOptions {
        DownloadOptions { skips_flush: self.skips_flush, ..DownloadOptions::default() }
    }
}

/// The download of one task's files, or of named data.
struct Download<'a> {
    cluster: &'a Cluster,
    files: &'a RemoteFiles<'a>,
    layout: LocalLayout,
    /// Receives the results for the user.
    notify: &'a dyn Fn(Notice),
}

/// Downloads a file, a directory, or all outputs of a job to the local path `to`, by default into
/// the current directory. With `per_node`, if several nodes have files, each gets a directory of
/// its own.
///
/// # Errors
/// If nothing can be downloaded. Files that are missing are listed in the summary.
pub async fn get(
    cluster: &Cluster,
    location: &FileLocation,
    scope: &FileScope,
    to: Option<&Path>,
    per_node: bool,
) -> Result<Summary, Error> {
    if let FileLocation::Job { job, .. } = location
        && location.is_whole_job()
    {
        return get_outputs(cluster, job, scope, to.unwrap_or(Path::new(".")), per_node).await;
    }
    let select_all_tasks_by_default = true;
    let tasks = location.files_by_task(cluster, scope, select_all_tasks_by_default).await?;
    let name = location.local_name();
    // `is_alone` means that this is the only selected task.
    let [TaskFiles { files, is_alone: true, .. }] = tasks.as_slice() else {
        let is_directory = true;
        let target = destination(to, name, is_directory);
        let layout = LocalLayout { per_node, ..LocalLayout::default() };
        return download_tasks(cluster, &tasks, name, &target, layout).await;
    };
    let files = files.as_ref().map_err(Clone::clone)?;
    Ok(get_one(cluster, files, name, to, per_node).await?.1)
}

/// Downloads one file or directory, whose default local name is `name`. Returns its local path.
pub(super) async fn get_one(
    cluster: &Cluster,
    files: &RemoteFiles<'_>,
    name: &str,
    to: Option<&Path>,
    per_node: bool,
) -> Result<(PathBuf, Summary), Error> {
    let located = files.locate().await?;
    let target = destination(to, name, located.kind == RemoteEntryKind::Directory);
    let layout = LocalLayout { per_node, ..LocalLayout::default() };
    let download = Download { cluster, files, layout, notify: &|it| cluster.emit_notice(it) };
    let summary = download.entry_with_restarts(&located, &target).await?;
    Ok((target, summary))
}

/// Downloads every output that the cluster stores for a job into `to/NAME`.
///
/// # Errors
/// If the job has no outputs, or a call fails. Missing files are listed in the summary.
pub async fn get_outputs(
    cluster: &Cluster,
    job: &str,
    scope: &FileScope,
    to: &Path,
    per_node: bool,
) -> Result<Summary, Error> {
    let selected_job = resolve_one(cluster, job).await?;
    let layout = LocalLayout { per_node, skips_empty_outputs: true, skips_flush: false };
    let mut total = Summary::default();
    for name in stored_outputs(cluster, selected_job.job).await? {
        let location = FileLocation::Job { job: selected_job.to_string(), path: name.clone() };
        let select_all_tasks_by_default = true;
        let tasks = location.files_by_task(cluster, scope, select_all_tasks_by_default).await?;
        total.add(download_tasks(cluster, &tasks, &name, &to.join(&name), layout).await?);
    }
    Ok(total)
}

/// The local path of a download: either `requested_path` itself, or `name` inside it. The default
/// is `name` in the current directory.
fn destination(requested_path: Option<&Path>, name: &str, is_directory: bool) -> PathBuf {
    match requested_path {
        // Use the path itself even if it exists, since it may hold an interrupted download to
        // resume.
        Some(requested_path) if is_directory && !is_enclosing_directory(requested_path) => {
            requested_path.into()
        }
        Some(requested_path)
            if requested_path.is_dir() || is_enclosing_directory(requested_path) =>
        {
            requested_path.join(name)
        }
        Some(requested_path) => requested_path.into(),
        None => name.into(),
    }
}

/// Whether `path` is a directory to download into, such as `copies/`, `.` or `..`, rather than the
/// name that the download should get.
fn is_enclosing_directory(path: &Path) -> bool {
    let last_component = path.components().next_back();
    path.to_string_lossy().ends_with('/')
        || matches!(last_component, Some(Component::CurDir | Component::ParentDir))
}

/// Downloads each task into `target/INDEX`, or into `target` if it is the only selected task
/// (`is_alone`). If the remote path is a file, it is saved there as `name`. A failed download of
/// one task does not stop the others.
async fn download_tasks(
    cluster: &Cluster,
    tasks: &[TaskFiles<'_>],
    name: &str,
    target: &Path,
    layout: LocalLayout,
) -> Result<Summary, Error> {
    if tasks.iter().any(|task| !task.is_alone) {
        extra_files::check_task_directories(target)?;
    }
    // One flush of the file system takes less time than a flush for each of many tasks.
    let layout = LocalLayout { skips_flush: tasks.len() > CONCURRENT_TASKS_MAX, ..layout };
    let download_task = async |TaskFiles { index, is_alone, files }: &TaskFiles<'_>| {
        let target = if *is_alone { target.into() } else { target.join(index.to_string()) };
        // The notices are held back, so that they appear in the order of the tasks.
        let notices = RefCell::new(Vec::new());
        let result = async {
            let files = files.as_ref().map_err(Clone::clone)?;
            let located = files.locate().await?;
            let is_directory = located.kind == RemoteEntryKind::Directory;
            let path = if is_directory { target.clone() } else { target.join(name) };
            let notify = &|notice| notices.borrow_mut().push(notice);
            Download { cluster, files, layout, notify }.entry_with_restarts(&located, &path).await
        };
        let result = result.await;
        (*index, target, notices.into_inner(), result)
    };
    let mut results = stream::iter(tasks).map(download_task).buffered(CONCURRENT_TASKS_MAX);
    let mut total = Summary::default();
    let mut incomplete_tasks = Vec::new();
    while let Some((index, target, notices, result)) = results.next().await {
        notices.into_iter().for_each(|notice| cluster.emit_notice(notice));
        let summary = match result {
            Ok(summary) => summary,
            Err(error) if error.kind == ErrorKind::Unreachable && tasks.len() == 1 => {
                return Err(error);
            }
            Err(error) => {
                let missing = format!("{}: {}", target.display(), error.message);
                cluster.emit_notice(Notice::Missing(missing.clone()));
                Summary { missing: vec![missing], ..Summary::default() }
            }
        };
        if !summary.missing.is_empty() {
            incomplete_tasks.push(index);
        }
        total.add(summary);
    }
    if layout.skips_flush && total.files > 0 {
        flush_file_system(target).map_err(|error| Error::local(&error, "is the disk full?"))?;
    }
    if tasks.len() > 1 && !incomplete_tasks.is_empty() {
        let path = target.into();
        cluster.emit_notice(Notice::TasksIncomplete {
            path,
            incomplete: incomplete_tasks,
            tasks: tasks.len(),
        });
    }
    Ok(total)
}

impl Download<'_> {
    /// Like [`Self::entry`], but starts the download of a checkpoint again if the job replaces it.
    async fn entry_with_restarts(
        &self,
        located: &LocatedEntry,
        target: &Path,
    ) -> Result<Summary, Error> {
        let download = async |located: &LocatedEntry| self.entry(located, target).await;
        if self.files.is_checkpoint() {
            download_consistently(self.cluster, self.files, located.clone(), target, download).await
        } else {
            download(located).await
        }
    }

    /// Downloads one file or directory, and reports the result as a [`Notice`].
    async fn entry(&self, located: &LocatedEntry, target: &Path) -> Result<Summary, Error> {
        let Download { files, layout, .. } = *self;
        if located.kind != RemoteEntryKind::Directory {
            return self.file(located, target).await;
        }
        let mut nodes_with_files = located.nodes.clone();
        if layout.per_node || layout.skips_empty_outputs {
            nodes_with_files.clear();
            for node in &located.nodes {
                let start_after = "";
                let count_max = 1;
                let first_page = files.list(*node, &located.path, start_after, count_max).await?;
                if first_page.more || !first_page.entries.is_empty() {
                    nodes_with_files.push(*node);
                }
            }
        }
        if nodes_with_files.is_empty() && layout.skips_empty_outputs {
            if located.missing.is_empty() {
                extra_files::check(target, &BTreeSet::new())?;
            }
            let missing = located.missing.clone();
            return Ok(self.summarize(target, DownloadReport { missing, ..Default::default() }));
        }
        if !layout.per_node || nodes_with_files.len() < 2 {
            let report = self.directory(located, target).await?;
            if files.is_checkpoint()
                && !report.missing.is_empty()
                && files.is_checkpoint_replaced().await
            {
                // Do not report the missing files: `download_consistently` starts again. The user
                // sees this error only after the last try.
                let message = "the job replaces its checkpoints faster than they are downloaded";
                let fix = "use a faster connection, or wait until the job has finished";
                return Err(Error::new(ErrorKind::NotFound, message, fix));
            }
            return Ok(self.summarize(target, report));
        }
        let mut total = Summary::default();
        // Report the unreadable nodes only once, with the first node's directory.
        let mut missing = located.missing.clone();
        for node in nodes_with_files {
            let missing = std::mem::take(&mut missing);
            let on_single_node = LocatedEntry { nodes: vec![node], missing, ..located.clone() };
            let target = target.join(&files.nodes()[node]);
            total.add(self.summarize(&target, self.directory(&on_single_node, &target).await?));
        }
        Ok(total)
    }

    async fn file(&self, located: &LocatedEntry, target: &Path) -> Result<Summary, Error> {
        // Warn the user if other nodes have a file at the same path.
        self.files.note_other_versions(located);
        let (bytes, resumed_bytes) =
            download_file(self.files, located, target, self.layout.options()).await?;
        if resumed_bytes > 0 {
            let size = text::bytes(resumed_bytes);
            (self.notify)(Notice::Note(format!(
                "resumed after {size} that were already downloaded"
            )));
        }
        (self.notify)(Notice::FileDownloaded { path: target.into(), bytes });
        Ok(Summary { files: 1, bytes, missing: Vec::new() })
    }

    /// Downloads a directory into `target`, unless that has files from elsewhere.
    async fn directory(
        &self,
        located: &LocatedEntry,
        target: &Path,
    ) -> Result<DownloadReport, Error> {
        // A checkpoint has a check of its own, and a volume is copied as with `cp -r`.
        let is_exempt = self.files.is_checkpoint() || self.files.is_volume();
        let check = |paths: &_| if is_exempt { Ok(()) } else { extra_files::check(target, paths) };
        Ok(download_and_list(self.files, located, target, self.layout.options(), check).await?.0)
    }

    /// Reports a downloaded directory as a [`Notice`], and returns its summary.
    fn summarize(&self, target: &Path, mut report: DownloadReport) -> Summary {
        if report.files == 0 && report.missing.is_empty() {
            report.notes.push("no files were downloaded: the directory is empty".into());
        }
        let summary =
            Summary { files: report.files, bytes: report.bytes, missing: report.missing.clone() };
        (self.notify)(Notice::DirectoryDownloaded { path: target.into(), report });
        summary
    }
}

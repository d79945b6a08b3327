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
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use yard_present::text;
use yard_runtime::download::{
    DownloadOptions, DownloadReport, LocatedEntry, RemoteDirectory, RemoteEntryKind,
    download_and_list, download_file,
};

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
}

/// How a download is laid out on the local disk.
#[derive(Clone, Copy, Debug, Default)]
struct LocalLayout {
    /// Whether to create a directory for each node, instead of a merged tree, if several nodes have
    /// files.
    per_node: bool,
    /// Whether an empty output is skipped, instead of becoming an empty local directory.
    skips_empty_outputs: bool,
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
    let layout = LocalLayout { per_node, skips_empty_outputs: false };
    let select_all_tasks_by_default = true;
    let tasks = location.files_by_task(cluster, scope, select_all_tasks_by_default).await?;
    let name = location.local_name();
    // `is_alone` means that this is the only selected task.
    let [TaskFiles { files, is_alone: true, .. }] = tasks.as_slice() else {
        let is_directory = true;
        let target = destination(to, name, is_directory);
        return download_tasks(cluster, &tasks, name, &target, layout).await;
    };
    let files = files.as_ref().map_err(Clone::clone)?;
    let located = files.locate().await?;
    let target = destination(to, name, located.kind == RemoteEntryKind::Directory);
    download_entry_with_restarts(cluster, files, &located, &target, layout).await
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
    let layout = LocalLayout { per_node, skips_empty_outputs: true };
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
        Some(requested_path) if requested_path.is_dir() || is_directory => {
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
    let mut total = Summary::default();
    let mut incomplete_tasks = Vec::new();
    for TaskFiles { index, is_alone, files } in tasks {
        let target = if *is_alone { target.into() } else { target.join(index.to_string()) };
        let task_download = async {
            let files = files.as_ref().map_err(Clone::clone)?;
            let located = files.locate().await?;
            if located.kind == RemoteEntryKind::Directory {
                return download_entry_with_restarts(cluster, files, &located, &target, layout)
                    .await;
            }
            let fix = format!("check that {} is writable", target.display());
            std::fs::create_dir_all(&target).map_err(|error| Error::local(&error, fix))?;
            download_entry_with_restarts(cluster, files, &located, &target.join(name), layout).await
        };
        let summary = match task_download.await {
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
            incomplete_tasks.push(*index);
        }
        total.add(summary);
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

/// Like [`download_entry`], but starts the download of a checkpoint again if the job replaces it.
async fn download_entry_with_restarts(
    cluster: &Cluster,
    files: &RemoteFiles<'_>,
    located: &LocatedEntry,
    target: &Path,
    layout: LocalLayout,
) -> Result<Summary, Error> {
    let download = async |located: &LocatedEntry| {
        download_entry(cluster, files, located, target, layout).await
    };
    if files.is_checkpoint() {
        download_consistently(cluster, files, located.clone(), target, download).await
    } else {
        download(located).await
    }
}

/// Downloads one file or directory, and reports the result as a [`Notice`].
async fn download_entry(
    cluster: &Cluster,
    files: &RemoteFiles<'_>,
    located: &LocatedEntry,
    target: &Path,
    layout: LocalLayout,
) -> Result<Summary, Error> {
    if located.kind != RemoteEntryKind::Directory {
        // Warn the user if other nodes have a file at the same path.
        files.note_other_versions(located);
        let (bytes, resumed_bytes) =
            download_file(files, located, target, DownloadOptions::default()).await?;
        if resumed_bytes > 0 {
            cluster.emit_note(format!(
                "resumed after {} that were already downloaded",
                text::bytes(resumed_bytes)
            ));
        }
        cluster.emit_notice(Notice::FileDownloaded { path: target.into(), bytes });
        return Ok(Summary { files: 1, bytes, missing: Vec::new() });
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
        return Ok(notify_and_summarize(
            cluster,
            target,
            DownloadReport { missing: located.missing.clone(), ..DownloadReport::default() },
        ));
    }
    if !layout.per_node || nodes_with_files.len() < 2 {
        let report = download_directory(files, located, target).await?;
        if files.is_checkpoint()
            && !report.missing.is_empty()
            && files.is_checkpoint_replaced().await
        {
            // Do not report the missing files: `download_consistently` starts again. The user sees
            // this error only after the last try.
            let message = "the job replaces its checkpoints faster than they are downloaded";
            let fix = "use a faster connection, or wait until the job has finished";
            return Err(Error::new(ErrorKind::NotFound, message, fix));
        }
        return Ok(notify_and_summarize(cluster, target, report));
    }
    let mut total = Summary::default();
    // Report the unreadable nodes only once, with the first node's directory.
    let mut missing = located.missing.clone();
    for node in nodes_with_files {
        let missing = std::mem::take(&mut missing);
        let on_single_node = LocatedEntry { nodes: vec![node], missing, ..located.clone() };
        let target = target.join(&files.nodes()[node]);
        total.add(notify_and_summarize(
            cluster,
            &target,
            download_directory(files, &on_single_node, &target).await?,
        ));
    }
    Ok(total)
}

/// Downloads a directory of a job into `target`, unless that has files from elsewhere.
async fn download_directory(
    files: &RemoteFiles<'_>,
    located: &LocatedEntry,
    target: &Path,
) -> Result<DownloadReport, Error> {
    // A checkpoint has a check of its own, and a volume is copied as with `cp -r`.
    let is_exempt = files.is_checkpoint() || files.is_volume();
    let check = |paths: &_| if is_exempt { Ok(()) } else { extra_files::check(target, paths) };
    Ok(download_and_list(files, located, target, DownloadOptions::default(), check).await?.0)
}

/// Reports a downloaded directory as a [`Notice`], and returns its summary.
fn notify_and_summarize(cluster: &Cluster, target: &Path, mut report: DownloadReport) -> Summary {
    if report.files == 0 && report.missing.is_empty() {
        report.notes.push("no files were downloaded: the directory is empty".into());
    }
    let summary =
        Summary { files: report.files, bytes: report.bytes, missing: report.missing.clone() };
    cluster.emit_notice(Notice::DirectoryDownloaded { path: target.into(), report });
    summary
}

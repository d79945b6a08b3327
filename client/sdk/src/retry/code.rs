//! The upload of a retry whose code or attached files differ from those of the original job.
//!
//! An upload has two parts: the user's directory, and the attached files. A retry replaces the
//! parts that it is given, and keeps the others.

use super::{RetryOptions, format_ranges};
use crate::cluster::Cluster;
use crate::code::{self, CodeBundle, GeneratedFiles};
use crate::draft::{ATTACHMENT_DIRECTORY, ROWS_DIRECTORY, read_attachments, shell_script_in};
use crate::error::{Error, ErrorKind};
use crate::files::RemoteFiles;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use yard_common::id::TaskRange;
use yard_common::limits::CODE_FILES_MAX;
use yard_common::spec::JobSpec;
use yard_proto::v1;
use yard_runtime::archive::{build_manifest, hash_file};
use yard_runtime::download::{DownloadOptions, download_and_list};

/// An empty attached file that marks a directory which is newer than the other attached files. The
/// Python SDK then runs the functions in the directory, instead of restoring the submitted ones.
const NEWER_CODE_MARKER: &str = "code-is-newer";

/// The files that a retry uploads.
pub(super) struct Replacement {
    pub(super) bundle: Arc<CodeBundle>,
    /// The files that are kept from the original job. The upload may read them.
    _downloaded: TempDir,
}

/// The new upload; `None` if the retry uses that of `original`. `spec` is the retry's, and `tasks`
/// are the tasks that it repeats.
pub(super) async fn replacement(
    cluster: &Cluster,
    original: &v1::GetJobResponse,
    spec: &str,
    tasks: &[TaskRange],
    options: &RetryOptions,
) -> Result<Option<Replacement>, Error> {
    if options.code.is_none() && options.attach.is_empty() {
        return Ok(None);
    }
    let Some(spec) = JobSpec::from_json(spec).ok().filter(|spec| spec.code.is_some()) else {
        let message = "cannot replace the code: the job was submitted without --code";
        let flag = if options.code.is_some() { "--code" } else { "--attach" };
        let fix = format!("omit {flag}: the job runs the current files in its working directory");
        return Err(Error::invalid(message, fix));
    };
    let job_id = original.job.as_ref().map_or(0, |job| job.id);
    let mut attachments = GeneratedFiles::new();
    read_attachments(&options.attach, &mut attachments)?;
    let downloaded = tempfile::Builder::new().prefix("yard-retry-").tempdir();
    let downloaded = downloaded.map_err(|error| Error::local(&error, "check TMPDIR"))?;
    let bundle = if let Some(root) = &options.code {
        check_has_no_rows(&spec, tasks)?;
        if !root.join(ATTACHMENT_DIRECTORY).exists() {
            keep_attachments(cluster, job_id, downloaded.path(), &mut attachments).await?;
        }
        attachments.extend(shell_script_in(root, &spec));
        scan_directory(cluster, &spec, root, &attachments)?
    } else {
        download(cluster, job_id, /* path */ "", downloaded.path()).await?;
        // Most jobs have no such file.
        let _ = std::fs::remove_file(downloaded.path().join(marker_path()));
        // No ignore rules apply: they have selected these files already.
        let manifest = build_manifest(downloaded.path(), CODE_FILES_MAX, hash_file);
        let entries = manifest.map_err(|error| Error::local(&error, ""))?.entries().to_vec();
        let mut bundle = code::build_bundle(downloaded.path().into(), entries, &attachments)?;
        bundle.code.revision = original.code.clone().unwrap_or_default().revision;
        bundle
    };
    Ok(Some(Replacement { bundle: Arc::new(bundle), _downloaded: downloaded }))
}

fn marker_path() -> PathBuf {
    Path::new(ATTACHMENT_DIRECTORY).join(NEWER_CODE_MARKER)
}

fn check_has_no_rows(spec: &JobSpec, tasks: &[TaskRange]) -> Result<(), Error> {
    if spec.inputs.values().all(|input| input.path_text() != ROWS_DIRECTORY) {
        return Ok(());
    }
    let message = "cannot replace the code: it contains the rows of --rows-per-task";
    let array_flag = if tasks.is_empty() {
        String::new()
    } else {
        format!(" with --array {}", format_ranges(tasks))
    };
    Err(Error::invalid(message, format!("repeat the original submission{array_flag}")))
}

fn scan_directory(
    cluster: &Cluster,
    spec: &JobSpec,
    root: &Path,
    attachments: &GeneratedFiles,
) -> Result<CodeBundle, Error> {
    let bundle = code::scan(root, attachments)?;
    crate::package_list::check(spec, &bundle)?;
    crate::required_paths::check(spec, &bundle)?;
    let manifest_warning = crate::batch_manifest::check(spec, Some(root), &bundle.generated)?;
    manifest_warning.into_iter().for_each(|warning| cluster.emit_warning(warning));
    bundle.summary().iter().for_each(|line| cluster.emit_note(line.clone()));
    bundle.warnings.iter().for_each(|line| cluster.emit_warning(line.clone()));
    Ok(bundle)
}

/// Adds the job's attached files to `attachments`, except for those that it already has.
async fn keep_attachments(
    cluster: &Cluster,
    job_id: u64,
    directory: &Path,
    attachments: &mut GeneratedFiles,
) -> Result<(), Error> {
    let names = match download(cluster, job_id, ATTACHMENT_DIRECTORY, directory).await {
        // `--code` is also the way to retry a job whose upload has expired, or is another user's.
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => Vec::new(),
        names => names?,
    };
    let is_kept = |name: &&String| {
        *name != NEWER_CODE_MARKER
            && !attachments.contains_key(&Path::new(ATTACHMENT_DIRECTORY).join(name))
    };
    let kept_paths: Vec<PathBuf> =
        names.iter().filter(is_kept).map(|name| directory.join(name)).collect();
    if attachments.is_empty() && !kept_paths.is_empty() {
        attachments.insert(marker_path(), Vec::new());
        cluster.emit_warning(format!(
            "the files that were attached to job {job_id} are kept. For a Python function, --code \
             replaces the functions in modules, but not those of a script or notebook, nor the \
             values of variables; to replace all: yard.job({job_id}).retry(function)"
        ));
    }
    read_attachments(&kept_paths, attachments)
}

/// Downloads a directory of the job's upload into `target`. Returns the paths in it.
async fn download(
    cluster: &Cluster,
    job_id: u64,
    path: &str,
    target: &Path,
) -> Result<Vec<String>, Error> {
    let root = v1::FileRoot::Code.into();
    let location = v1::FilePlace { job_id, root, path: path.into(), ..Default::default() };
    let (cluster, target) = (cluster.clone(), target.to_path_buf());
    let runtime = tokio::runtime::Handle::current();
    // The future of a download is not `Send`, but that of a retry is.
    let download_on_own_thread = move || {
        runtime.block_on(async {
            let files = RemoteFiles::new(&cluster, location, Vec::new());
            let located = files.locate().await?;
            let options = DownloadOptions::default();
            Ok::<_, Error>(download_and_list(&files, &located, &target, options, |_| Ok(())).await?)
        })
    };
    let result = tokio::task::spawn_blocking(download_on_own_thread).await;
    let (report, paths) = result.map_err(|error| Error::local(&error, /* fix */ ""))??;
    if let Some(problem) = report.missing.first() {
        let message = format!("cannot download the code of job {job_id}: {problem}");
        return Err(Error::new(ErrorKind::Incomplete, message, "try again"));
    }
    Ok(paths.into_iter().collect())
}

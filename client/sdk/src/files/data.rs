//! Named data: datasets and models that a workspace stores in the cluster, in numbered versions.

use super::batch_results::select_results_task;
use super::download::{self, Summary};
use super::location::fetch_spec;
use super::output_path;
use super::remote::RemoteFiles;
use crate::cluster::{Cluster, UploadProgress};
use crate::error::{Error, ErrorKind};
use crate::pages::all_pages;
use crate::select::resolve_one;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use yard_client::{ClientError, UNIMPLEMENTED};
use yard_common::name::is_name;
use yard_common::spec::named_data::DataRef;
use yard_common::spec::producer::split_job_and_path;
use yard_proto::v1;
use yard_runtime::archive::{DirectoryArchive, ScanMode};

/// The time before the first progress report, and between reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The named data of one workspace.
#[derive(Clone, Debug)]
pub struct NamedData {
    cluster: Cluster,
    workspace: String,
}

/// The result of [`NamedData::put`] or [`NamedData::put_output`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredData {
    /// The new version, or the newest one if that has the same files.
    pub version: v1::DataVersion,
    /// The size of the file data that was sent.
    pub sent_bytes: u64,
}

/// The result of [`NamedData::get`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DownloadedData {
    /// The version that was downloaded.
    pub version: v1::DataVersion,
    /// The local file or directory.
    pub path: PathBuf,
    /// The totals of the download.
    pub summary: Summary,
}

impl Cluster {
    /// The named data of a workspace, by default of the user's [default](Cluster::workspace) one.
    ///
    /// # Errors
    /// As for [`Cluster::workspace`].
    pub async fn data(&self, workspace: Option<&str>) -> Result<NamedData, Error> {
        Ok(NamedData { cluster: self.clone(), workspace: self.workspace(workspace).await? })
    }

    /// The newest version of each name, in one workspace or in all that the user may read.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn list_data(&self, workspace: Option<&str>) -> Result<Vec<v1::DataVersion>, Error> {
        list(self, workspace.unwrap_or_default(), /* name */ "").await
    }

    /// The jobs and versions whose files a user stores, by default the caller.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn storage_usage(&self, user: Option<&str>) -> Result<v1::StorageUsage, Error> {
        let request = v1::StorageUsageRequest { user: user.unwrap_or_default().into() };
        Ok(self.client.call(request).await.map_err(explain_old_cluster)?)
    }
}

impl NamedData {
    /// Uploads a directory or a file as the next version of `name`. Sends only the data that the
    /// cluster lacks, so a repeated call resumes an interrupted one.
    ///
    /// # Errors
    /// If an entry cannot be uploaded, or a call fails.
    pub async fn put(&self, name: &str, path: impl AsRef<Path>) -> Result<StoredData, Error> {
        let name = self.name_to_store(name).await?;
        let root = path.as_ref().to_path_buf();
        let on_hashed = self.progress_reporter(/* is_sending */ false);
        let scan = move || DirectoryArchive::scan(&root, ScanMode::Upload, &on_hashed);
        let archive = tokio::task::spawn_blocking(scan).await.expect("the scan does not panic");
        let archive = archive.map_err(|error| {
            let error = Error::local(&error, "nothing was uploaded; correct or remove that path");
            Error { message: format!("cannot upload {}", error.message), ..error }
        })?;
        let on_sent = self.progress_reporter(/* is_sending */ true);
        let (version, sent_bytes) = self.cluster.client.put_data(name, archive, &on_sent).await?;
        Ok(StoredData { version, sent_bytes })
    }

    /// Makes an output the next version of `name`. `output` is `JOB:OUTPUT`, optionally with a
    /// directory in it: `train:model`, `sweep[3]:run/best` or `tune:best:model`.
    ///
    /// # Errors
    /// If there is no such output, or a call fails.
    pub async fn put_output(&self, name: &str, output: &str) -> Result<StoredData, Error> {
        let cluster = &self.cluster;
        let name = Some(self.name_to_store(name).await?);
        let (job, path) =
            split_job_and_path(output).filter(|(_, path)| !path.is_empty()).ok_or_else(|| {
                Error::invalid(format!("{output} names no output"), "write JOB:OUTPUT")
            })?;
        let selected_job = resolve_one(cluster, job).await?;
        let job_id = selected_job.job;
        let path = match fetch_spec(cluster, job_id).await? {
            Some(spec) => output_path::resolve(&spec, job_id, path.trim_end_matches('/'))?.path,
            None => path.into(),
        };
        let place = v1::FilePlace { root: v1::FileRoot::Output.into(), path, ..Default::default() };
        let task = select_results_task(cluster, selected_job, &place).await?.only_task()?;
        let request = v1::NameOutputRequest { name, job_id, task, path: place.path };
        Ok(StoredData { version: cluster.client.name_output(request).await?, sent_bytes: 0 })
    }

    /// Downloads `NAME[@VERSION][/PATH]`, as `yard data get` does. Without `to`, the download gets
    /// the last name of that path. The future is not `Send`.
    ///
    /// # Errors
    /// [`ErrorKind::Incomplete`] if some files are missing, or the error of a call.
    pub async fn get(&self, reference: &str, to: Option<&Path>) -> Result<DownloadedData, Error> {
        let DataRef { name, version, path } = parse(reference)?;
        let (name, path) = (name.to_string(), path.map(|it| it.to_string()).unwrap_or_default());
        let version = self.select(&name, version).await?.pop().expect("the list is not empty");
        let local_name = Path::new(&path).file_name().and_then(|name| name.to_str());
        let local_name = local_name.unwrap_or(&name);
        // The version is fixed, so that a concurrent upload cannot mix two of them.
        let place = v1::FilePlace {
            workspace: self.workspace.clone(),
            data: name.clone(),
            data_version: version.version,
            path: path.clone(),
            ..v1::FilePlace::default()
        };
        let files = RemoteFiles::new(&self.cluster, place, Vec::new());
        let (path, summary) =
            download::get_one(&self.cluster, &files, local_name, to, /* per_node */ false).await?;
        Ok(DownloadedData { version, summary: summary.require_complete(&path)?, path })
    }

    /// The versions that `NAME` or `NAME@VERSION` selects, oldest first.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is none, or the error of a call.
    pub async fn versions(&self, reference: &str) -> Result<Vec<v1::DataVersion>, Error> {
        let DataRef { name, version, .. } = parse_without_path(reference)?;
        self.select(name.as_str(), version).await
    }

    /// Deletes `NAME@VERSION`, or all versions of `NAME`.
    ///
    /// # Errors
    /// If an unfinished job has one of the versions as an input, or the call fails.
    pub async fn remove(&self, reference: &str) -> Result<(), Error> {
        let DataRef { name, version, .. } = parse_without_path(reference)?;
        let name = Some(v1::DataName { workspace: self.workspace.clone(), name: name.to_string() });
        let request =
            v1::RemoveDataRequest { name, version: version.unwrap_or(0), ..Default::default() };
        self.cluster.client.call(request).await.map_err(explain_old_cluster)?;
        Ok(())
    }

    /// The versions of `name`, or only that with the given number. There is at least one.
    async fn select(&self, name: &str, number: Option<u32>) -> Result<Vec<v1::DataVersion>, Error> {
        let workspace = &self.workspace;
        let mut versions = list(&self.cluster, workspace, name).await?;
        let Some(newest) = versions.last().map(|version| version.version) else {
            let message = format!("workspace {workspace} has no data named {name}");
            return Err(Error::new(ErrorKind::NotFound, message, "list the names: yard data ls"));
        };
        versions.retain(|version| number.is_none_or(|number| version.version == number));
        if let Some(number) = number.filter(|_| versions.is_empty()) {
            let message = format!("{name} has no version {number}; the newest is {newest}");
            let fix = format!("list the versions: yard data show {name}");
            return Err(Error::new(ErrorKind::NotFound, message, fix));
        }
        Ok(versions)
    }

    /// Checks the name and the access to the workspace, before any time is spent on the files.
    async fn name_to_store(&self, name: &str) -> Result<v1::DataName, Error> {
        if !is_name(name) {
            let fix = "give the name first, of lowercase letters, digits, - and _, without a \
                       version: yard data put pets ./pets";
            return Err(Error::invalid(format!("invalid data name {name:?}"), fix));
        }
        check_access(&self.cluster, &self.workspace).await?;
        Ok(v1::DataName { workspace: self.workspace.clone(), name: name.into() })
    }

    /// A callback for the done and the total bytes, which limits how often they are reported.
    fn progress_reporter(&self, is_sending: bool) -> impl Fn(u64, u64) + Send + Sync + use<> {
        let report = self.cluster.on_upload_progress;
        let reported_at = Mutex::new(Instant::now());
        move |bytes, total_bytes| {
            let mut reported_at = reported_at.lock();
            if reported_at.elapsed() >= REPORT_INTERVAL {
                *reported_at = Instant::now();
                report(&UploadProgress { is_sending, bytes, total_bytes });
            }
        }
    }
}

/// Fails if the cluster does not support named data, or the user may not access that of
/// `workspace`, which may be empty.
pub(crate) async fn check_access(cluster: &Cluster, workspace: &str) -> Result<(), Error> {
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::ListDataRequest { page, workspace: workspace.into(), name: String::new() };
    cluster.client.call(request).await.map_err(explain_old_cluster)?;
    Ok(())
}

async fn list(
    cluster: &Cluster,
    workspace: &str,
    name: &str,
) -> Result<Vec<v1::DataVersion>, Error> {
    let fetch_page = |page| async move {
        let request = v1::ListDataRequest {
            page: Some(page),
            workspace: workspace.into(),
            name: name.into(),
        };
        let response = cluster.client.call(request).await.map_err(explain_old_cluster)?;
        Ok((response.versions, response.page))
    };
    Ok(all_pages(|notice| cluster.emit_notice(notice), fetch_page).await?.rows)
}

fn parse(text: &str) -> Result<DataRef, Error> {
    text.parse().map_err(|problem| Error::invalid(format!("invalid data {text:?}: {problem}"), ""))
}

fn parse_without_path(text: &str) -> Result<DataRef, Error> {
    let reference = parse(text)?;
    if reference.path.is_none() {
        Ok(reference)
    } else {
        Err(Error::invalid(format!("{text} is a path in a version"), "write NAME or NAME@VERSION"))
    }
}

/// Adds a message to the refusal of coordinators that do not know the call.
fn explain_old_cluster(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(refusal) = &mut error
        && refusal.status == UNIMPLEMENTED
    {
        refusal.diagnostic.message = "this cluster does not support named data".into();
    }
    error
}

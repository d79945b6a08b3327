//! Finds, lists and reads the files in a job's outputs.
//!
//! - `download`: a file or a directory as an attachment; `archive`: the tar format; `range`: the
//!   headers with which a client resumes a download
//! - `image`: an image for an `<img>` element
//! - `body`: streamed responses

mod archive;
mod body;
mod download;
pub(crate) mod image;
mod range;

pub(crate) use body::{attachment_response, send_bytes};
pub(crate) use download::download;

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_client::Client;
use yard_common::spec::producer::split_output_and_path;
use yard_proto::v1;
use yard_runtime::download::join_relative;
use yard_sdk::files::{checkpoint, follow_symlinks};

const PAGE_SIZE: u32 = 500;

#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FileQuery {
    /// The name of an output, optionally followed by a path inside it.
    pub(crate) path: String,
    /// Required if several nodes have files of the output.
    pub(crate) node: String,
    /// The index of a task; required for an array.
    pub(crate) task: Option<u32>,
    /// The attempt's number; by default, the latest attempt.
    pub(crate) attempt: u32,
    /// In a listing, the `next` value of the previous page.
    pub(crate) after: String,
}

impl FileQuery {
    /// The location of the requested path, after its symlinks have been followed.
    pub(crate) async fn locate(
        &self,
        user: &AuthenticatedUser,
        job_id: u64,
    ) -> Result<v1::FilePlace> {
        let location = self.locate_output(user, job_id).await?;
        if !location.path.contains('/') {
            return Ok(location);
        }
        Ok(follow_symlinks(user, location).await?.0)
    }

    /// The location of the path as it was requested. If the query names no node, finds the node
    /// that has the files. A query without a path requests all outputs, and fails if they may be
    /// incomplete.
    async fn locate_output(&self, user: &AuthenticatedUser, job_id: u64) -> Result<v1::FilePlace> {
        let FileQuery { path, mut node, task, attempt, .. } = self.clone();
        let path = path.trim_matches('/').to_string();
        // For a batch scoring job, the default task is the one that has the merged results. The
        // returned location need not name that task, since the coordinator has the same default.
        let task = match task {
            None => {
                let details = user.client.job(v1::GetJobRequest { job_id }).await?;
                details.batch.and_then(|status| status.results_task)
            }
            Some(_) => task,
        };
        crate::queries::require_task_if_array(user, job_id, task).await?;
        let (output_name, path_in_output) = split_output_and_path(&path);
        if checkpoint::is_checkpoint(user, job_id, output_name).await? {
            // A *pinned name*, such as `checkpoint@40#7`, always refers to the same checkpoint. So
            // all calls of a download read that one, even if the job saves a newer one.
            let root = self.output_place(job_id, &node, output_name);
            let pinned_name = checkpoint::describe(user, root).await?.pinned_name;
            let pinned_path = join_relative(&pinned_name, path_in_output);
            return Ok(self.output_place(job_id, /* node */ "", &pinned_path));
        }
        if node.is_empty() || path.is_empty() {
            let request = v1::ListOutputsRequest { job_id, task, attempt, warnings_only: false };
            node =
                single_node_with_files(&user.client.outputs(request).await?, output_name, &node)?;
        }
        Ok(self.output_place(job_id, &node, &path))
    }

    /// The last component of the path.
    pub(crate) fn file_name(&self) -> &str {
        self.path.rsplit('/').find(|segment| !segment.is_empty()).unwrap_or("outputs")
    }

    /// The location of a path among the outputs of the requested task and attempt.
    pub(crate) fn output_place(&self, job_id: u64, node: &str, path: &str) -> v1::FilePlace {
        v1::FilePlace {
            job_id,
            task: self.task,
            attempt: self.attempt,
            node: node.into(),
            path: path.into(),
            root: v1::FileRoot::Output.into(),
            ..Default::default()
        }
    }
}

/// The name of the one node that has the requested files, or an empty string if no node has the
/// named output. An empty `output_name` requests all outputs, and an empty `node` matches any node.
///
/// Fails if several nodes have such files. A request for all outputs also fails if there are none,
/// or if they may be incomplete.
fn single_node_with_files(
    response: &v1::ListOutputsResponse,
    output_name: &str,
    node: &str,
) -> Result<String> {
    let node_outputs = || {
        let all_outputs = response.outputs.iter().chain(&response.undeclared);
        all_outputs.filter(|output| node.is_empty() || output.node == node)
    };
    // An entry without a name stands for a node whose outputs are unknown.
    let may_have_files = |output: &&v1::JobOutput| {
        output.name.is_empty()
            || output.files > 0 && (output_name.is_empty() || output.name == output_name)
    };
    let nodes: BTreeSet<&str> =
        node_outputs().filter(may_have_files).map(|output| &*output.node).collect();
    if nodes.len() > 1 {
        let node_names = Vec::from_iter(nodes).join(", ");
        return Err(WebError::invalid(
            format!("several nodes have files of this output: {node_names}"),
            "request each with node=NAME",
        ));
    }
    if output_name.is_empty() {
        if let Some(output) = node_outputs().find(|output| !output.problem.is_empty()) {
            return Err(WebError::new(
                StatusCode::CONFLICT,
                format!(
                    "the outputs of node {} may be incomplete: {}",
                    output.node, output.problem
                ),
                "request each output with path=NAME",
            ));
        }
        if nodes.is_empty() {
            return Err(WebError::new(StatusCode::NOT_FOUND, "there are no output files", ""));
        }
    }
    Ok(nodes.first().copied().unwrap_or_default().to_string())
}

pub(crate) async fn list(
    user: &AuthenticatedUser,
    job_id: u64,
    query: &FileQuery,
) -> Result<v1::ListFilesResponse> {
    let location = query.locate(user, job_id).await?;
    Ok(user.client.list_files(list_request(location, query.after.clone(), PAGE_SIZE)).await?)
}

/// Lists up to `size` entries of a directory. Returns `None` if `location` is a file, or does not
/// exist.
pub(crate) async fn list_if_directory(
    client: &Client,
    location: &v1::FilePlace,
    after_key: &str,
    size: u32,
) -> Result<Option<v1::ListFilesResponse>> {
    let request = list_request(location.clone(), after_key.into(), size);
    match client.list_files(request).await.map_err(WebError::from) {
        Ok(listing) => Ok(Some(listing)),
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error),
    }
}

/// The entry of `location` in its directory; `None` if there is none, or if the directory cannot be
/// listed.
pub(crate) async fn find_entry(client: &Client, location: &v1::FilePlace) -> Option<v1::FileEntry> {
    let (parent, name) = location.path.rsplit_once('/')?;
    let directory = v1::FilePlace { path: parent.into(), ..location.clone() };
    let request = list_request(directory, key_before(name), /* size */ 1);
    let listing = client.list_files(request).await.ok()?;
    listing.entries.into_iter().find(|entry| entry.name == name)
}

fn list_request(location: v1::FilePlace, after_key: String, size: u32) -> v1::ListFilesRequest {
    v1::ListFilesRequest {
        place: Some(location),
        page: Some(v1::Page { size, after_key, applied_index: 0 }),
    }
}

/// The page key with which a listing, which is sorted by name, starts at `name`.
fn key_before(name: &str) -> String {
    let mut key = name.to_string();
    if let Some(previous) = key.pop().and_then(|last| ('\0'..last).next_back()) {
        key.extend([previous, char::MAX]);
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_starts_at_the_requested_name() {
        let mut names = ["a", "a b", "a.png", "a0", "a0z", "a1", "b", "é", "\u{e000}", "\u{1}"];
        names.sort_unstable();
        for name in names {
            let key = key_before(name);
            assert_eq!(names.into_iter().find(|other| *other > key.as_str()), Some(name));
        }
    }

    #[test]
    fn a_lost_node_allows_downloading_a_copied_output_but_not_all_outputs() {
        let copied_output =
            v1::JobOutput { name: "m".into(), node: "n".into(), files: 1, ..Default::default() };
        let unknown_outputs =
            v1::JobOutput { node: "n".into(), problem: "lost".into(), ..Default::default() };
        let response = v1::ListOutputsResponse {
            outputs: vec![copied_output, unknown_outputs],
            ..Default::default()
        };
        assert_eq!(single_node_with_files(&response, "m", "").unwrap(), "n");
        assert_eq!(
            single_node_with_files(&response, "", "n").unwrap_err().status,
            StatusCode::CONFLICT
        );
        assert_eq!(
            single_node_with_files(&response, "", "other").unwrap_err().status,
            StatusCode::NOT_FOUND
        );
    }
}

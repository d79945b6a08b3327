//! Keeps downloaded models and compiled kernels between a user's attempts on a node.

use super::image::read_staged_image;
use super::{FinishedAssignment, Step};
use crate::launch::Sandbox;
use yard_agent_base::cache::libraries;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::log;

pub(super) struct OpenLibraryCache;

impl Step for OpenLibraryCache {
    fn name(&self) -> &'static str {
        "cache"
    }

    /// An error of the cache is only logged, since the libraries work without it.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let image =
            sandbox.launch.image.is_some().then(|| read_staged_image(sandbox)).transpose()?;
        let digest = image.map(|staged| staged.image.digest.to_string());
        if let Err(error) = sandbox.open_library_cache(digest.as_deref().map(str::as_bytes)) {
            log(format_args!("shim: cannot open the cache for models and kernels: {error}"));
        }
        Ok(())
    }

    fn undo(&self, finished_assignment: &FinishedAssignment<'_>) {
        libraries::close_entry(&finished_assignment.paths.shim_dir(finished_assignment.input.id));
    }
}

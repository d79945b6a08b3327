//! Container images: the pinned digest of an attempt, and a pool's image settings (docs/adr/0050).

use super::Context;
use crate::command::{Object, PoolChange, Rejection, Reply};
use crate::detail;
use crate::state::State;
use yard_common::id::{AllocationId, NodeId};
use yard_common::image::{Digest, HOST, Reference};
use yard_common::limits::IMAGES_PRELOADED_MAX;

impl State {
    /// Pins the digest to which a node of an attempt has resolved its job's image reference.
    pub(super) fn pin_image(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AllocationId,
        digest: Digest,
    ) -> Result<Reply, Rejection> {
        let allocation = self.allocations.get(id);
        let (job, attempt) = allocation
            .filter(|allocation| allocation.shares.iter().any(|share| share.node == node))
            .and_then(|allocation| Some((allocation.job, allocation.attempt()?)))
            .filter(|(job, _)| self.jobs[*job].plan.has_image())
            .ok_or(Rejection::NotFound(Object::Allocation(id)))?;
        self.jobs[job].pin_image(attempt, digest);
        context.changed(Object::Job(job));
        Ok(Reply::Done)
    }
}

/// Checks the images of a pool.
pub(super) fn check_images(set: &PoolChange) -> Result<(), Rejection> {
    let check = |field: &'static str, text: &str| {
        let problem = match text.parse::<Reference>() {
            _ if text == HOST => detail::image_is_host(detail::quote(text, 80)),
            Err(error) => {
                detail::invalid_image(detail::quote(text, 80), &error.key, error.to_string())
            }
            Ok(Reference::File(_)) if field == "preload" => {
                detail::preload_of_file(detail::quote(text, 80))
            }
            Ok(Reference::File(file)) if !file.path.starts_with('/') => {
                detail::image_path_relative(detail::quote(text, 80))
            }
            Ok(Reference::File(_) | Reference::Registry(_)) => return Ok(()),
        };
        Err(Rejection::invalid(field, problem))
    };
    let preload = set.preload.as_deref().unwrap_or_default();
    if preload.len() > IMAGES_PRELOADED_MAX {
        let problem = detail::too_many_images(preload.len(), IMAGES_PRELOADED_MAX);
        return Err(Rejection::invalid("preload", problem));
    }
    set.image
        .iter()
        .filter(|image| !image.is_empty())
        .try_for_each(|image| check("image", image))?;
    preload.iter().try_for_each(|image| check("preload", image))
}

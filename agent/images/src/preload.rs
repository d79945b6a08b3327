//! The pool's list of images to preload on the node. The list is saved to disk, because cache
//! eviction starts before a restarted agent has received the list again.

use std::fs;
use std::path::PathBuf;
use tokio::sync::watch;
use yard_agent_base::paths::Paths;
use yard_common::image::Reference;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::images::wanted";
/// The name of the saved list in the images directory.
const PRELOAD_LIST_FILE: &str = "wanted";

/// The references of the images to preload.
#[derive(Debug)]
pub(crate) struct PreloadList {
    file: PathBuf,
    /// The list that the previous agent saved.
    saved_references: Vec<String>,
    /// The list that this agent has received, if any.
    received_references: watch::Sender<Option<Vec<String>>>,
}

impl PreloadList {
    pub(crate) fn new(paths: &Paths) -> PreloadList {
        let file = paths.images().join(PRELOAD_LIST_FILE);
        let text = fs::read_to_string(&file).unwrap_or_default();
        let saved_references = text.lines().map(String::from).collect();
        PreloadList { file, saved_references, received_references: watch::Sender::default() }
    }

    /// Replaces the list.
    pub(crate) fn set(&self, references: Vec<String>) {
        if self.current_references() != references {
            let create_result = self.file.parent().map_or(Ok(()), fs::create_dir_all);
            if let Err(error) =
                create_result.and_then(|()| fs::write(&self.file, references.join("\n")))
            {
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "cannot save the preload list; its images may be evicted after a restart"
                );
            }
        }
        let references = Some(references);
        self.received_references.send_if_modified(|current| {
            let previous = std::mem::replace(current, references);
            previous != *current
        });
    }

    /// Subscribes to the received list.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Vec<String>>> {
        self.received_references.subscribe()
    }

    /// The received list or, until one arrives, the saved list.
    fn current_references(&self) -> Vec<String> {
        self.received_references.borrow().as_ref().unwrap_or(&self.saved_references).clone()
    }

    /// The fully qualified references, in the form that image records use.
    pub(crate) fn qualified_references(&self) -> Vec<String> {
        let qualify = |text: String| Some(text.parse::<Reference>().ok()?.to_string());
        self.current_references().into_iter().filter_map(qualify).collect()
    }
}

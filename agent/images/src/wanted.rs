//! The images that the pool wants the node to have. They are written down, since the keeper of the
//! cache begins before a new agent has heard of them.

use std::fs;
use std::path::PathBuf;
use tokio::sync::watch;
use yard_agent_base::paths::Paths;
use yard_common::image::Reference;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::images::wanted";

/// Their references.
#[derive(Debug)]
pub(crate) struct PreloadList {
    file: PathBuf,
    /// What the agent before this one has heard.
    before: Vec<String>,
    /// None: this one has heard nothing yet.
    heard: watch::Sender<Option<Vec<String>>>,
}

impl PreloadList {
    pub(crate) fn new(paths: &Paths) -> PreloadList {
        let file = paths.images().join("wanted");
        let text = fs::read_to_string(&file).unwrap_or_default();
        let before = text.lines().map(String::from).collect();
        PreloadList { file, before, heard: watch::Sender::default() }
    }

    /// These, and no others.
    pub(crate) fn set(&self, references: Vec<String>) {
        if self.now() != references {
            let made = self.file.parent().map_or(Ok(()), fs::create_dir_all);
            if let Err(error) = made.and_then(|()| fs::write(&self.file, references.join("\n"))) {
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "cannot save the preload list; its images may be evicted after a restart"
                );
            }
        }
        let references = Some(references);
        self.heard.send_if_modified(|known| std::mem::replace(known, references) != *known);
    }

    /// Follows what is heard.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<Vec<String>>> {
        self.heard.subscribe()
    }

    fn now(&self) -> Vec<String> {
        self.heard.borrow().as_ref().unwrap_or(&self.before).clone()
    }

    /// In full, as records have them.
    pub(crate) fn references(&self) -> Vec<String> {
        let full = |text: String| Some(text.parse::<Reference>().ok()?.to_string());
        self.now().into_iter().filter_map(full).collect()
    }
}

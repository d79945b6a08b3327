//! `--attach`: files from outside of the job's code that are uploaded with it.

use super::{ROWS_DIRECTORY, UncheckedJob};
use crate::error::Error;
use crate::input;
use std::path::{Path, PathBuf};

/// Their directory within the upload.
const DIRECTORY: &str = ".yard-attached";
/// The size of one file. It is held in memory.
const BYTES_MAX: usize = 512 << 20;

impl UncheckedJob {
    pub(super) fn attach(mut self, files: &[PathBuf]) -> Result<UncheckedJob, Error> {
        for file in files {
            let path = Path::new(DIRECTORY).join(file.file_name().unwrap_or_default());
            if self.grouped.files.insert(path, input::read(file, BYTES_MAX)?).is_some() {
                let message = format!("--attach: {} has the name of another file", file.display());
                return Err(Error::invalid(message, "rename one"));
            }
            if !self.draft.has("code") {
                // This name stands for an upload without a local directory.
                self.draft.set_text("code", ROWS_DIRECTORY, "--attach");
            }
        }
        Ok(self)
    }
}

//! `--attach`: files from outside of the job's code that are uploaded with it.

use super::{IN_MEMORY_CODE, UncheckedJob};
use crate::code::GeneratedFiles;
use crate::error::Error;
use crate::input;
use std::path::{Path, PathBuf};

/// The directory of the attached files within the upload.
pub(crate) const ATTACHMENT_DIRECTORY: &str = ".yard-attached";
/// The size limit of one attached file, which is held in memory.
const ATTACHMENT_BYTES_MAX: usize = 512 << 20;

impl UncheckedJob {
    /// Reads the files and adds them to the job's upload.
    pub(super) fn attach(mut self, files: &[PathBuf]) -> Result<UncheckedJob, Error> {
        read_attachments(files, &mut self.extra_files.files)?;
        // Attachments are uploaded as part of the code, so the job needs a `code` field. This
        // special value uploads them without any local directory.
        if !files.is_empty() && !self.draft.has("code") {
            self.draft.set_text("code", IN_MEMORY_CODE, "--attach");
        }
        Ok(self)
    }
}

/// Reads the files into `upload`.
pub(crate) fn read_attachments(
    files: &[PathBuf],
    upload: &mut GeneratedFiles,
) -> Result<(), Error> {
    for file in files {
        let path = Path::new(ATTACHMENT_DIRECTORY).join(file.file_name().unwrap_or_default());
        let content = input::read(file, ATTACHMENT_BYTES_MAX)?;
        let is_duplicate = upload.insert(path, content).is_some();
        if is_duplicate {
            let message = format!("--attach: {} has the name of another file", file.display());
            return Err(Error::invalid(message, "rename one"));
        }
    }
    Ok(())
}

//! How the processes of a job enter the Python environment that was prepared for it.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The settings that activate a job's prepared Python environment. They come from a process of the
/// job's user, so they are as untrusted as the job's `env`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activation {
    /// The directory of the environment.
    pub directory: PathBuf,
    /// The cached environment, if `directory` is a copy of that.
    pub copied_from: Option<PathBuf>,
    /// Whether it is a conda environment.
    pub is_conda: bool,
    /// Directories that precede the environment's own `bin` directory in `PATH`.
    pub path_entries: Vec<String>,
    /// Variables to set, as names and values.
    pub variables: Vec<(String, String)>,
    /// Warnings about how the environment differs from the job's request.
    pub warnings: Vec<String>,
    /// The distributions in the cached environment, as `name-version`. A long list is truncated.
    pub packages: Vec<String>,
}

impl Activation {
    /// Refers to a copy of the environment from now on.
    pub fn move_to(&mut self, copy: PathBuf) {
        let [old, new] = [&self.directory, &copy].map(|path| path.display().to_string());
        let values = self.variables.iter_mut().map(|(_, value)| value);
        values.chain(&mut self.path_entries).for_each(|text| *text = text.replace(&old, &new));
        self.copied_from = Some(std::mem::replace(&mut self.directory, copy));
    }

    /// Serializes the activation as the line that `yard python-packages` reports to the shim.
    pub(crate) fn to_line(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Parses the reported line for the environment in `directory`.
    pub fn from_line(directory: PathBuf, line: &str) -> Option<Activation> {
        Some(Activation { directory, copied_from: None, ..serde_json::from_str(line).ok()? })
    }
}

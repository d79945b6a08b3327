//! The checks that refuse a new job because it could succeed with a wrong result. They only suspect
//! that, from the text of a command or a program, so the job can name those that do not apply.

use super::declare::keyword_enum;
use super::job::JobFields;

keyword_enum! {
    /// A check at submission.
    pub enum Check("the name of a check") {
        /// The arguments reach the program, as they are meant.
        Arguments = "arguments",
        /// The command and `launch` agree on the launcher.
        Launcher = "launcher",
        /// The program reads the parameters of the search, as they are meant.
        Parameters = "parameters",
        /// Concurrent tasks do not write to the same output or checkpoint directory.
        SharedPaths = "shared_paths",
        /// The variables in the command and in `env` are set and expanded.
        Variables = "variables",
    }
}

impl JobFields {
    /// The fix for a job that fails `check`: `fix`, followed by the way to skip the check. `None`
    /// if the job skips it.
    #[must_use]
    pub fn fix_unless_skipped(&self, check: Check, fix: &str) -> Option<String> {
        let is_skipped = self.skip_checks.contains(&check);
        (!is_skipped).then(|| format!("{fix}; if the job is right, set skip_checks: [{check}]"))
    }
}

//! Pool setup: the script that each node of a pool runs before it accepts jobs, and its status on a
//! node.

use crate::detail::{self, Detail};
use crate::encoding::chained_hash;
use crate::limits::{
    SETUP_SCRIPT_BYTES_MAX, SETUP_TIMEOUT_MS_MAX, SETUP_TIMEOUT_MS_MIN, SETUP_VARIABLE_BYTES_MAX,
    SETUP_VARIABLES_MAX,
};
use minicbor::{Decode, Encode};
use std::fmt;

/// The script that a pool's nodes run when they join, after each boot, and when the script changes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PoolSetupScript {
    /// The script for `/bin/bash -c`.
    #[n(0)]
    pub script: String,
    /// Environment variables, unique and sorted by name. Not for secrets.
    #[n(1)]
    pub variables: Vec<(String, String)>,
    /// The timeout in milliseconds.
    #[n(2)]
    pub timeout_ms: u64,
}

/// Identifies a setup, so that messages need not carry its text.
///
/// The revision alone is not enough, because revisions are reused after a restore from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct SetupId {
    /// Incremented by each change; 0 if the pool never had a setup.
    #[n(0)]
    pub revision: u32,
    /// A hash of the revision and the setup; 0 if there is no setup.
    #[n(1)]
    pub hash: u64,
}

/// The status of a setup on one node, which the API calls its *stage*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum SetupStage {
    /// The script is running, or is rebooting the node.
    #[n(0)]
    Running,
    /// The setup failed, and will be retried. The status remains `Failed` while a retry runs.
    #[n(1)]
    Failed,
    /// The setup has succeeded since the node booted.
    #[n(2)]
    Done,
    /// The agent's configuration forbids running setup scripts.
    #[n(3)]
    Refused,
}

/// An agent's report about the setup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SetupReport {
    /// The setup that the report is about.
    #[n(0)]
    pub id: SetupId,
    /// The status of that setup on the agent's node.
    #[n(1)]
    pub stage: SetupStage,
    /// When the setup entered `stage`, by the node's clock, in milliseconds since 1970. For display
    /// only.
    #[n(2)]
    pub since_wall_ms: u64,
}

impl SetupId {
    /// The id after the pool's setup is replaced by `setup`, or removed.
    #[must_use]
    pub fn next(self, setup: Option<&PoolSetupScript>) -> SetupId {
        let revision = self.revision.saturating_add(1);
        // The hash 0 is reserved for the absence of a setup.
        let hash = setup.map_or(0, |setup| chained_hash(u64::from(revision), setup).max(1));
        SetupId { revision, hash }
    }

    /// Whether the id stands for a setup, and not for the absence of one.
    #[must_use]
    pub fn has_setup(self) -> bool {
        self.hash != 0
    }
}

impl fmt::Display for SetupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)
    }
}

impl PoolSetupScript {
    /// Validates the setup.
    ///
    /// # Errors
    /// The name of the invalid field, and its problem.
    pub fn check(&self) -> Result<(), (&'static str, Detail)> {
        let script = &self.script;
        if script.len() > SETUP_SCRIPT_BYTES_MAX {
            let problem = detail::too_long(script.len(), SETUP_SCRIPT_BYTES_MAX);
            return Err(("setup.command", problem));
        }
        if script.trim().is_empty() || script.contains('\0') {
            return Err(("setup.command", detail::invalid_setup_command()));
        }
        if !(SETUP_TIMEOUT_MS_MIN..=SETUP_TIMEOUT_MS_MAX).contains(&self.timeout_ms) {
            let timeout_ms = self.timeout_ms;
            let problem = detail::setup_timeout_out_of_range(
                timeout_ms,
                SETUP_TIMEOUT_MS_MIN,
                SETUP_TIMEOUT_MS_MAX,
            );
            return Err(("setup.timeout_ms", problem));
        }
        if self.variables.len() > SETUP_VARIABLES_MAX {
            let problem = detail::too_many(self.variables.len(), SETUP_VARIABLES_MAX);
            return Err(("setup.variables", problem));
        }
        let first_problem =
            self.variables.iter().find_map(|(name, value)| variable_problem(name, value));
        if let Some(problem) = first_problem {
            return Err(("setup.variables", problem));
        }
        if !self.variables.is_sorted_by(|(name, _), (next_name, _)| name < next_name) {
            return Err(("setup.variables", detail::variables_unsorted()));
        }
        Ok(())
    }
}

/// The reason why an environment variable is invalid; `None` if it is valid.
fn variable_problem(name: &str, value: &str) -> Option<Detail> {
    let quoted_chars_max = 40;
    let quoted_name = detail::quote(name, quoted_chars_max);
    let mut bytes = name.bytes();
    let has_valid_start =
        bytes.next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    if !has_valid_start || !bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Some(detail::invalid_variable_name(quoted_name));
    }
    if name.starts_with("YARD_") {
        return Some(detail::reserved_variable_name(quoted_name));
    }
    if name.len() + value.len() > SETUP_VARIABLE_BYTES_MAX || value.contains('\0') {
        return Some(detail::invalid_variable_value(quoted_name, SETUP_VARIABLE_BYTES_MAX));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_setup() -> PoolSetupScript {
        PoolSetupScript { script: "true".into(), variables: Vec::new(), timeout_ms: 1_000 }
    }

    /// Applies a change to a valid setup, and returns the field that validation rejects.
    fn invalid_field(change: impl FnOnce(&mut PoolSetupScript)) -> Option<&'static str> {
        let mut setup = valid_setup();
        change(&mut setup);
        setup.check().err().map(|(field, _)| field)
    }

    #[test]
    fn validation_enforces_each_limit() {
        let variable_named = |name: &str| vec![(name.to_string(), "x".to_string())];
        assert_eq!(invalid_field(|_| ()), None);
        assert_eq!(invalid_field(|setup| setup.script = "x".repeat(SETUP_SCRIPT_BYTES_MAX)), None);
        assert_eq!(invalid_field(|setup| setup.timeout_ms = SETUP_TIMEOUT_MS_MAX), None);
        assert_eq!(invalid_field(|setup| setup.variables = variable_named("_A1")), None);
        let command_field = Some("setup.command");
        let timeout_field = Some("setup.timeout_ms");
        assert_eq!(
            invalid_field(|setup| setup.script = "x".repeat(SETUP_SCRIPT_BYTES_MAX + 1)),
            command_field
        );
        assert_eq!(invalid_field(|setup| setup.script = " \n".into()), command_field);
        assert_eq!(invalid_field(|setup| setup.script = "a\0".into()), command_field);
        assert_eq!(
            invalid_field(|setup| setup.timeout_ms = SETUP_TIMEOUT_MS_MIN - 1),
            timeout_field
        );
        assert_eq!(
            invalid_field(|setup| setup.timeout_ms = SETUP_TIMEOUT_MS_MAX + 1),
            timeout_field
        );
        for invalid_name in ["", "1A", "A-B", "YARD_X", "A=B"] {
            assert_eq!(
                invalid_field(|setup| setup.variables = variable_named(invalid_name)),
                Some("setup.variables"),
                "{invalid_name}"
            );
        }
        let variables_of_count = |count: usize| {
            (0..count).map(|index| (format!("A{index:02}"), String::new())).collect::<Vec<_>>()
        };
        assert_eq!(
            invalid_field(|setup| setup.variables = variables_of_count(SETUP_VARIABLES_MAX)),
            None
        );
        assert!(
            invalid_field(|setup| setup.variables = variables_of_count(SETUP_VARIABLES_MAX + 1))
                .is_some()
        );
        let variable_of_size = |bytes: usize| vec![("A".to_string(), "x".repeat(bytes - 1))];
        assert_eq!(
            invalid_field(|setup| setup.variables = variable_of_size(SETUP_VARIABLE_BYTES_MAX)),
            None
        );
        assert!(
            invalid_field(|setup| setup.variables = variable_of_size(SETUP_VARIABLE_BYTES_MAX + 1))
                .is_some()
        );
        assert!(
            invalid_field(
                |setup| setup.variables = [variable_named("B"), variable_named("A")].concat()
            )
            .is_some()
        );
        assert!(
            invalid_field(
                |setup| setup.variables = [variable_named("A"), variable_named("A")].concat()
            )
            .is_some()
        );
    }

    #[test]
    fn different_setups_have_different_ids() {
        let first_id = SetupId::default().next(Some(&valid_setup()));
        assert_eq!((first_id.revision, first_id.has_setup()), (1, true));
        let mut other_setup = valid_setup();
        other_setup.timeout_ms += 1;
        assert_ne!(
            SetupId::default().next(Some(&other_setup)),
            first_id,
            "a restore can reuse a revision"
        );
        assert_ne!(first_id.next(Some(&valid_setup())).hash, first_id.hash);
        let id_after_removal = first_id.next(None);
        assert_eq!((id_after_removal.revision, id_after_removal.has_setup()), (2, false));
        assert_eq!(id_after_removal.to_string(), "revision 2");
    }
}

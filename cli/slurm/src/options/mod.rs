//! The options of `sbatch`, `srun` and `salloc`. They come from a script's directives (`#SBATCH`
//! lines), from environment variables, and from the command line.
//!
//! - `table` declares them, and says which are ignored or refused.
//! - `directives` finds those in a script.
//! - `resources` parses those that request resources.
//!
//! A *declaration* gives an option's names, and ends with `=` if the option requires a value. See
//! [`getopt`] for its syntax.

pub(crate) mod directives;
mod resources;
mod table;

pub(crate) use resources::{Memory, NodeRange, Resources};
pub(crate) use table::HETEROGENEOUS_HINT;

use crate::failure::Failure;
use crate::program::Program;
use crate::syntax::getopt::{self, OptionsEnd, name_of};
use crate::syntax::time::TimeLimit;
use crate::syntax::{hostlist, number};
use std::collections::BTreeMap;
use table::Support;
use yard_steps::protocol::Variables;

/// The values of a command's options, by their long names. A later value replaces an earlier one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Options {
    program: Program,
    values: BTreeMap<&'static str, Value>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Value {
    text: String,
    is_from_environment: bool,
}

impl Options {
    pub(crate) fn new(program: Program) -> Options {
        Options { program, values: BTreeMap::new() }
    }

    /// Adds the options at the start of `arguments`, and returns the remaining arguments.
    pub(crate) fn add_arguments(&mut self, arguments: &[String]) -> Result<Vec<String>, Failure> {
        let declarations: Vec<&str> =
            self.declarations().map(|(declaration, _)| declaration).collect();
        let line =
            getopt::parse(&declarations, arguments, OptionsEnd::FirstOperand).map_err(|error| {
                crate::commands::usage_failure(self.program, &error).with_invalid_option_code()
            })?;
        for (name, text) in line.options {
            self.set(name, Value { text, is_from_environment: false });
        }
        Ok(line.operands)
    }

    /// Adds the options that environment variables set.
    pub(crate) fn add_environment(&mut self, variables: &Variables) {
        let (prefix, program_specific_options) = match self.program {
            Program::Srun => ("SLURM", table::SRUN_ENVIRONMENT_OPTIONS),
            Program::Salloc => ("SALLOC", &[][..]),
            _ => ("SBATCH", &[][..]),
        };
        let options = table::ENVIRONMENT_OPTIONS.iter();
        let options = options.map(|(suffix, option)| (format!("{prefix}_{suffix}"), *option));
        let program_specific_options =
            program_specific_options.iter().map(|(name, option)| (name.to_string(), *option));
        for (variable, name) in options.chain(program_specific_options) {
            let Some(text) = variables.get(&variable).filter(|text| !text.is_empty()) else {
                continue;
            };
            let declaration =
                self.declarations().find(|(declaration, _)| name_of(declaration) == name);
            let Some((declaration, _)) = declaration else { continue };
            let is_disabled_flag =
                !declaration.ends_with('=') && ["0", "no"].contains(&text.as_str());
            if !is_disabled_flag {
                self.set(name, Value { text: text.clone(), is_from_environment: true });
            }
        }
    }

    /// Adds the options of `other`. Its values replace existing ones.
    pub(crate) fn extend(&mut self, other: &Options) {
        for (name, value) in &other.values {
            self.set(name, value.clone());
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.values.remove(name);
    }

    /// The options without those from the environment.
    pub(crate) fn explicit(&self) -> Options {
        let mut explicit = self.clone();
        explicit.values.retain(|_, value| !value.is_from_environment);
        explicit
    }

    /// Returns a warning for each ignored option.
    ///
    /// # Errors
    /// If an option is refused.
    pub(crate) fn check_support(&self) -> Result<Vec<String>, Failure> {
        let mut warnings = Vec::new();
        for (declaration, support) in self.declarations() {
            let name = name_of(declaration);
            match support {
                Support::Ignored(reason) if self.has(name) => {
                    warnings.push(format!("--{name} is ignored: {reason}"));
                }
                Support::Refused(hint) if self.has(name) => {
                    return Err(
                        Failure::invalid_option(format!("--{name} is not supported")).hint(hint)
                    );
                }
                Support::Supported | Support::Ignored(_) | Support::Refused(_) => {}
            }
        }
        Ok(warnings)
    }

    /// The declarations of the supported options, for `--help`.
    pub(crate) fn supported(&self) -> Vec<&'static str> {
        let supported = self.declarations().filter(|(_, support)| *support == Support::Supported);
        supported.map(|(declaration, _)| declaration).collect()
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|value| value.text.as_str())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Parses an option's value, and fails with Slurm's usual message if `parse` returns `None`.
    pub(crate) fn parse<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Failure> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let failure = || {
            let hint = format!("the value is \"{text}\"");
            Failure::invalid_option(format!("Invalid --{name} specification")).hint(hint)
        };
        parse(text).ok_or_else(failure).map(Some)
    }

    /// Parses an option's value as a positive number.
    pub(crate) fn positive_number(&self, name: &str) -> Result<Option<u32>, Failure> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let failure = || Failure::error(format!("Invalid numeric value \"{text}\" for --{name}."));
        number(text).filter(|count| *count > 0).ok_or_else(failure).map(Some)
    }

    /// Expands an option's host list into sorted, distinct names; empty if the option is not set.
    pub(crate) fn nodes(&self, name: &str) -> Result<Vec<String>, Failure> {
        let mut names = self.parse(name, hostlist::expand)?.unwrap_or_default();
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    pub(crate) fn time_limit_ms(&self) -> Result<Option<u64>, Failure> {
        Ok(self.parse("time", TimeLimit::parse)?.and_then(TimeLimit::to_ms))
    }

    /// Whether output files are appended to.
    pub(crate) fn appends_output(&self) -> Result<bool, Failure> {
        let appends = self.parse("open-mode", |mode| match mode.to_ascii_lowercase().as_str() {
            "a" | "append" => Some(true),
            "t" | "truncate" => Some(false),
            _ => None,
        });
        Ok(appends?.unwrap_or(false))
    }

    /// Sets an option, and removes its opposite, such as `--no-requeue` for `--requeue`.
    fn set(&mut self, name: &'static str, value: Value) {
        let opposite = name.strip_prefix("no-").map_or_else(|| format!("no-{name}"), String::from);
        self.values.remove(opposite.as_str());
        self.values.insert(name, value);
    }

    fn declarations(&self) -> impl Iterator<Item = (&'static str, Support)> + use<> {
        let program = self.program;
        let groups = table::GROUPS.iter().filter(move |group| group.programs.contains(&program));
        groups.flat_map(|group| {
            group.declarations.split_whitespace().map(|declaration| (declaration, group.support))
        })
    }

    #[cfg(test)]
    pub(crate) fn from_text(program: Program, text: &str) -> Options {
        let mut options = Options::new(program);
        let arguments: Vec<String> = text.split_whitespace().map(String::from).collect();
        assert_eq!(options.add_arguments(&arguments), Ok(Vec::new()));
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_declared_twice_for_a_command() {
        for program in [Program::Sbatch, Program::Srun, Program::Salloc] {
            let declarations = Options::new(program).declarations();
            let names =
                declarations.flat_map(|(text, _)| text.trim_end_matches(['=', '?']).split('|'));
            let mut names: Vec<&str> = names.collect();
            names.sort_unstable();
            assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
        }
    }

    #[test]
    fn unsupported_options_are_named() {
        let check = |text| Options::from_text(Program::Sbatch, text).check_support();
        assert_eq!(check("-N2 --requeue"), Ok(Vec::new()));
        assert!(check("--wckey=submitit").unwrap()[0].starts_with("--wckey is ignored"));
        assert!(check("-L matlab").unwrap_err().render("").contains("--licenses is not supported"));
    }

    #[test]
    fn the_last_of_two_opposite_options_wins() {
        assert!(!Options::from_text(Program::Sbatch, "--no-requeue --requeue").has("no-requeue"));
    }
}

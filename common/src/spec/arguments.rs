//! Finds the arguments in which the commands of jobs differ, to compare runs that were started by
//! hand.

use super::JobSpec;
use super::confidential::{HIDDEN, is_confidential};
use super::lints::shell_words_and_operators;
use super::run::Command;
use std::collections::BTreeMap;

/// The name of the column with the differing arguments that have no name.
const POSITIONAL_NAME: &str = "arguments";

/// The arguments of a job's command.
#[derive(Clone, Debug, Default)]
pub struct Arguments {
    /// The values of `--lr 0.1`, `--lr=0.1` and `lr=0.1`. An option without a value has `true`.
    named: BTreeMap<String, String>,
    positional: Vec<String>,
}

impl Arguments {
    /// `None` if the command is hidden from the user.
    #[must_use]
    pub fn of(spec: &JobSpec) -> Option<Arguments> {
        let mut words = Vec::new();
        for command in spec.command.iter().chain(spec.roles.iter().map(|role| &role.command)) {
            match command {
                Command::Shell(line) if line.as_str() == HIDDEN => return None,
                Command::Shell(line) => words.extend(shell_words_and_operators(line.as_str())),
                Command::Exec(list) => match &list[..] {
                    [shell, option, line]
                        if shell.as_str().ends_with("sh") && option.as_str().ends_with('c') =>
                    {
                        words.extend(shell_words_and_operators(line.as_str()))
                    }
                    _ => words.extend(list.iter().map(|word| Some(word.to_string()))),
                },
            }
        }
        words.extend(spec.args.iter().map(|word| Some(word.to_string())));
        let mut arguments = Arguments::default();
        for command in words.split(Option::is_none) {
            arguments.add(command.iter().flatten().map(String::as_str));
        }
        Some(arguments)
    }

    /// For each job, its arguments that not all of the jobs have, by name.
    #[must_use]
    pub fn differences(jobs: &[Option<Arguments>]) -> Vec<BTreeMap<String, String>> {
        let Some(first) = jobs.iter().flatten().next() else {
            return vec![BTreeMap::new(); jobs.len()];
        };
        let mut common = first.named.clone();
        // How many positional arguments all jobs share at their start, and at their end.
        let (mut start_len, mut end_len, mut len_min) = (usize::MAX, usize::MAX, usize::MAX);
        for Arguments { named, positional } in jobs.iter().flatten() {
            common.retain(|name, value| named.get(name) == Some(value));
            let pairs = first.positional.iter().zip(positional);
            start_len = start_len.min(pairs.take_while(|(a, b)| a == b).count());
            let pairs = first.positional.iter().rev().zip(positional.iter().rev());
            end_len = end_len.min(pairs.take_while(|(a, b)| a == b).count());
            len_min = len_min.min(positional.len());
        }
        let end_len = end_len.min(len_min - start_len);
        let differences_of = |job: &Arguments| {
            let mut named = job.named.clone();
            named.retain(|name, _| !common.contains_key(name));
            let positional = &job.positional[start_len..job.positional.len() - end_len];
            if !positional.is_empty() {
                named.insert(POSITIONAL_NAME.into(), positional.join(" "));
            }
            named
        };
        jobs.iter().map(|job| job.as_ref().map(differences_of).unwrap_or_default()).collect()
    }

    fn add<'a>(&mut self, words: impl Iterator<Item = &'a str>) {
        let is_number = |word: &&str| word.parse::<f64>().is_ok();
        let mut words = words.peekable();
        while let Some(word) = words.next() {
            let Some((name, inline_value)) = split_name(word) else {
                self.positional.push(word.into());
                continue;
            };
            let value = inline_value.map(String::from).unwrap_or_else(|| {
                let first = words.next_if(|word| split_name(word).is_none()).unwrap_or("true");
                let numbers = std::iter::from_fn(|| words.next_if(is_number));
                Vec::from_iter([first].into_iter().chain(numbers)).join(" ")
            });
            let value = if is_confidential(&name.replace('-', "_")) { HIDDEN } else { &value };
            let values = self.named.entry(name.into()).or_default();
            values.extend([if values.is_empty() { "" } else { " " }, value]);
        }
    }
}

/// The name of an option or an assignment, and any value after its `=`. `None` for other words.
fn split_name(word: &str) -> Option<(&str, Option<&str>)> {
    let (key, value) = word.split_once('=').map_or((word, None), |(key, value)| (key, Some(value)));
    // Hydra marks a new key with `+`.
    let name = key.trim_start_matches(['-', '+']);
    let is_name = name.starts_with(|c: char| c.is_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_alphanumeric() || "_-./".contains(c));
    (is_name && (value.is_some() || key.starts_with('-'))).then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differing_arguments_remain() {
        for (commands, expected) in [
            (&["t --lr 1 -n 3", "[t, -n, '3', --lr=-2]"][..], "lr=1|lr=-2"),
            (&["t --amp; ls", "[sh, -c, t; ls]"], "amp=true|"),
            (&["t --dims 8 8 a.csv", "t --dims 8 16 a.csv"], "dims=8 8|dims=8 16"),
            (&["SEED=1 t +m.lr=1", "SEED=2 t m.lr=1"], "SEED=1|SEED=2"),
            (&["t 1 2 out", "t 2 1 out", "t out"], "arguments=1 2|arguments=2 1|"),
            (&["t\nargs: [--x, a]", "t --x b"], "x=a|x=b"),
            (&["t --hf-token a", "t"], "hf-token=***|"),
            (&["t --lr 1", "'***'"], "|"),
        ] {
            let spec = |command| JobSpec::from_yaml(&format!("command: {command}")).unwrap();
            let jobs = Vec::from_iter(commands.iter().map(|line| Arguments::of(&spec(line))));
            let rows = Arguments::differences(&jobs).into_iter().map(|row| {
                row.iter().map(|(name, value)| format!("{name}={value}")).collect::<String>()
            });
            assert_eq!(Vec::from_iter(rows).join("|"), expected);
        }
    }
}

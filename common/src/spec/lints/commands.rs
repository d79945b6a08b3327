//! Lints of the commands, arguments and secrets of a job. They run only at submission.
//!
//! A *hidden failure* is a script's failing step that does not fail the job, as in `train; date`. A
//! *placeholder* is a `${NAME}` in an argument list, which the agent replaces without a shell.
//!
//! Each `Node` is a value in the job file's syntax tree, and its field `at` is its location.

use super::steps::{self, ReadScript};
use super::variables::{self, LintWarning};
use crate::ErrorCode;
use crate::spec::checks::Check;
use crate::spec::confidential::is_confidential;
use crate::spec::interpreter::{self, InlineCode, normalize_script};
use crate::spec::job::JobFields;
use crate::spec::problem::Issue;
use crate::spec::run::{Command, SecretAs};
use crate::spec::text::Text;
use crate::spec::tree::{Node, Origin};
use crate::spec::walk::Walk;

/// The default shell, with the options that are in effect if it stops at a failure.
const STRICT_SHELL: [&str; 4] = ["/bin/bash", "-eo", "pipefail", "-c"];
/// Name suffixes of variables in which programs expect a secret's value rather than a path, in
/// addition to the names that [`is_confidential`] recognizes.
const SECRET_VALUE_SUFFIXES: [&str; 6] =
    ["_KEY_ID", "_URL", "_URI", "_DSN", "_USERNAME", "_WEBHOOK"];
/// Variables whose names suggest a secret's value, but in which programs expect a path.
const PATH_VARIABLES: [&str; 3] = ["GOOGLE_APPLICATION_CREDENTIALS", "SSH_KEY", "PGSSLKEY"];

/// Runs the lints of this module, of [`super::parameters`] and of [`super::launchers`]. `root` is
/// the tree from which `job` was read. `read_script` returns the text of a script file that a
/// command names. `walk` collects the warnings, each with the path of its field.
pub(in crate::spec) fn lint_at_submission(
    job: &JobFields,
    root: &Node,
    read_script: ReadScript<'_>,
    walk: &mut Walk,
) {
    let mut commands = vec![
        ("command".to_string(), root.get("command"), job.command.as_ref(), &job.args[..]),
        ("prepare".to_string(), root.get("prepare"), job.prepare.as_ref(), &[]),
    ];
    for (index, role) in job.roles.iter().enumerate() {
        let node = root.get("roles").and_then(|roles| roles.item(index)?.get("command"));
        commands.push((format!("roles[{index}].command"), node, Some(&role.command), &job.args));
    }
    for (field, node, command, args) in commands {
        let (Some(node), Some(command)) = (node, command) else { continue };
        walk.within(&field, |walk| lint_command(job, (command, args), node, read_script, walk));
    }
    let command_words = match &job.command {
        Some(Command::Exec(words)) => &words[..],
        Some(Command::Shell(_)) | None => &[],
    };
    for (field, words) in [("command", command_words), ("args", &job.args)] {
        // The words after `--` on the command line have passed through the user's own shell. Warn
        // about a word that looks as if that shell had expanded an unset variable in it.
        let is_from_command_line = |node: &&Node| node.at.origin == Origin::Flag("--".into());
        let warning =
            words.iter().find_map(|word| variables::lint_command_line_argument(word.as_str()));
        if let (Some(node), Some((message, fix))) =
            (root.get(field).filter(is_from_command_line), warning)
        {
            walk.within(field, |walk| walk.warn(&node.at, message, fix));
        }
    }
    if let (Some(search), Some(node)) = (&job.search, root.get("search")) {
        super::parameters::lint_search_values(search, node, walk);
    }
    lint_secrets(job, root, walk);
    super::launchers::lint_launcher_and_signal(job, root, read_script, walk);
}

fn lint_command(
    job: &JobFields,
    (command, args): (&Command, &[Text]),
    node: &Node,
    read_script: ReadScript<'_>,
    walk: &mut Walk,
) {
    let args = args.iter().map(Text::as_str);
    let (hidden_failure, variable_problems) = match command {
        Command::Shell(text) => {
            let text = normalize_script(text.as_str());
            let stops_at_failure = job.stops_at_failure(&text);
            let shell = if stops_at_failure { STRICT_SHELL.into() } else { job.shell_command() };
            let is_posix_shell = !steps::effective_shell(&shell, &text).is_empty();
            let unset_variable =
                is_posix_shell.then(|| variables::lint_script(job, &text)).flatten();
            let agent_expands_placeholders = false;
            let literal_variable = args
                .filter_map(|word| {
                    variables::lint_literal_argument(word, agent_expands_placeholders)
                })
                .next();
            let no_scripts: ReadScript<'_> = &|_| None;
            let own_failure = steps::find_hidden_failure_in_shell_text(&shell, &text, no_scripts);
            if let Some(failure) = own_failure.filter(|it| stops_at_failure && it.escapes_errexit())
            {
                let fix = format!("{}; or begin with `set +e` to ignore failures", failure.fix());
                let issue = Issue::new(ErrorCode::Conflict, failure.message(), fix);
                return walk.report(&node.at, String::new(), issue);
            }
            (
                steps::find_hidden_failure_in_shell_text(&shell, &text, read_script),
                [unset_variable, literal_variable],
            )
        }
        Command::Exec(words) => {
            let words: Vec<&str> = words.iter().map(Text::as_str).chain(args).collect();
            if let Some((message, fix)) = words.first().and_then(|word| lint_env_prefix(word)) {
                walk.warn(&node.at, message, fix);
            }
            let hidden_failure = steps::find_hidden_failure_in_arguments(&words, read_script);
            (hidden_failure, lint_variables_in_arguments(job, &words))
        }
    };
    for problem in variable_problems.into_iter().flatten() {
        walk.fail_check(Check::Variables, &node.at, problem);
    }
    // The user has chosen this shell, and it behaves as it does elsewhere.
    if let Some(failure) = hidden_failure {
        walk.warn(&node.at, failure.message(), failure.fix());
    }
}

/// The first variable of an argument list that will be empty, and the first that stays literal.
fn lint_variables_in_arguments(job: &JobFields, words: &[&str]) -> [Option<LintWarning>; 2] {
    let code_arguments = interpreter::find_inline_code(words);
    let mut shell_code_indexes = code_arguments
        .iter()
        .filter(|InlineCode { by: interpreter, .. }| steps::is_posix_shell(interpreter.name()))
        .map(|InlineCode { at: index, .. }| *index);
    let mut non_code_indexes = (0..words.len()).filter(|index| {
        code_arguments.iter().all(|InlineCode { at: code_index, .. }| code_index != index)
    });
    let agent_expands_placeholders = true;
    [
        shell_code_indexes.find_map(|index| variables::lint_script(job, words[index])),
        non_code_indexes.find_map(|index| {
            variables::lint_literal_argument(words[index], agent_expands_placeholders)
        }),
    ]
}

/// Warns if the first item of an argument list is `NAME=value`, which only a shell would interpret.
fn lint_env_prefix(program: &str) -> Option<LintWarning> {
    let (name, _) = program.split_once('=').filter(|_| !program.contains(' '))?;
    name.parse::<crate::spec::text::EnvName>().ok()?;
    let message = format!("{name}=... is run as a program: no shell reads an argument list");
    Some((message, format!("set the variable with --env {name}=VALUE, or in env")))
}

/// Warns about variables that will contain the path of a secret's file, although programs expect
/// the secret's value.
fn lint_secrets(job: &JobFields, root: &Node, walk: &mut Walk) {
    for (variable, secret) in &job.secrets {
        let name = variable.as_str();
        let uppercase_name = variable.as_str().to_ascii_uppercase();
        let Some(node) = root.get("secrets").and_then(|secrets_node| secrets_node.get(name)) else {
            continue;
        };
        let expects_value = is_confidential(name)
            || uppercase_name == "KEY"
            || SECRET_VALUE_SUFFIXES.iter().any(|suffix| uppercase_name.ends_with(suffix));
        let is_file_by_default = secret.delivery == SecretAs::File && node.get("as").is_none();
        if expects_value && is_file_by_default && !PATH_VARIABLES.contains(&name) {
            let message = format!("{name} will hold the path of a file, not the secret's value");
            let fix = format!(
                "for the value, use --secret {name}={0} or {{secret: {0}, as: env}}; for the \
                 path, write as: file",
                secret.secret
            );
            walk.within("secrets", |walk| walk.warn(&node.at, message, fix));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::environment;
    use crate::spec::Draft;

    fn draft_warnings(draft: &Draft) -> Vec<String> {
        draft.validate().unwrap_or_else(|problems| panic!("{problems}"));
        draft.warnings().iter().map(ToString::to_string).collect()
    }

    fn yaml_warnings(yaml: &str) -> Vec<String> {
        draft_warnings(&Draft::read(yaml.as_bytes(), None))
    }

    fn assert_one_warning(yaml: &str, expected_parts: &[&str]) {
        let warnings = yaml_warnings(yaml);
        let is_expected =
            warnings.len() == 1 && expected_parts.iter().all(|part| warnings[0].contains(part));
        assert!(is_expected, "{yaml}: {warnings:?}");
    }

    #[test]
    fn a_failure_that_the_default_shell_would_hide_is_refused() {
        for (yaml, fix) in [
            ("command: |\n  train && test\n  echo done", "replace the &&"),
            ("command: a\nprepare: train & wait", "wait $pid"),
        ] {
            let problems = Draft::read(yaml.as_bytes(), None).lint(&|_| None).unwrap_err();
            assert!(problems.to_string().contains(fix), "{problems}");
        }
        for command in ["train | tee log; date", "set +e; train & wait", "train && test || true; a"]
        {
            assert_eq!(yaml_warnings(&format!("command: {command}")), [""; 0]);
        }
    }

    #[test]
    fn a_failure_that_the_users_own_shell_hides_gets_a_warning() {
        for (yaml, fix) in [
            ("command: |\n  #!/bin/bash\n  train\n  echo done", "set -euo pipefail"),
            ("shell: [/bin/bash, -c]\ncommand: train | tee log", "set -euo pipefail"),
            ("command: [env, A=1, sh, -c, 'train; date']", "`set -eu`"),
        ] {
            assert_eq!(Draft::read(yaml.as_bytes(), None).warnings().len(), 1);
            assert_one_warning(yaml, &["command: ", "`train` fails", fix]);
        }
        for shell in ["[/bin/bash, -eo, pipefail, -c]", "[/usr/bin/python3, -c]"] {
            assert_eq!(
                yaml_warnings(&format!("shell: {shell}\ncommand: train | tee; date")),
                [""; 0]
            );
        }
    }

    #[test]
    fn variables_that_stay_empty_or_literal_are_reported() {
        for (yaml, expected_part) in [
            ("command: train > $YARD_OUTPUT_MODLE/w", "write $YARD_OUTPUT_MODEL"),
            ("command: train \"${YARD_OUTPUT_LOGS}\"", "add --outputs logs"),
            ("command: train $YARD_OUTPUT_model", "write $YARD_OUTPUT_MODEL"),
            ("command: train ${YARD_RNAK:-0}", "write $YARD_RANK"),
            ("command: train $YARD_CHECKPOINT_DIR", "no `checkpoint`"),
            ("command: [bash, -c, 'train $YARD_PARAM_LR']", "no such parameter"),
            ("command: train --out='$YARD_OUTPUT_MODEL'", "single quotes"),
            ("command: [train, --out, $YARD_OUTPUT_MODEL/w]", "write ${YARD_OUTPUT_MODEL}"),
            ("command: train\nargs: ['${YARD_OUTPUT_MODEL}']", "passed literally"),
            ("command: [LR=3, python3, t.py]", "--env LR="),
        ] {
            assert_one_warning(&format!("{yaml}\noutputs: [model]"), &[expected_part]);
        }
        for yaml in [
            "command: train $YARD_OUTPUT_MODEL ${YARD_RANK}_a $YARD_MASTER_PORT # $YARD_NONE",
            "command: train ${YARD_RESUME_FROM:+--resume} $YARD_PARAM_LR\nsweep: {lr: [1]}",
            "command: export YARD_MINE=1; train $YARD_MINE \\$YARD_NONE",
            "command: python3 -c \"open('$YARD_OUTPUT_MODEL/w')\"",
            "command: [sh, -c, 'train $YARD_RANK', '', '${YARD_RANK}']",
        ] {
            assert_eq!(yaml_warnings(&format!("{yaml}\noutputs: [model]")), [""; 0], "{yaml}");
        }
    }

    #[test]
    fn an_argument_that_the_local_shell_emptied_gets_a_warning() {
        for (word, warning_count) in
            [("", 1), ("--out=", 1), ("run.dir=", 1), ("A=", 0), ("YQ==", 0)]
        {
            let mut draft = Draft::empty();
            draft.set_words("command", &["train", word], "--");
            assert_eq!(draft_warnings(&draft).len(), warning_count, "{word:?}");
        }
    }

    #[test]
    fn every_documented_variable_is_known() {
        let names = environment::JOB_VARIABLES.iter().flat_map(|group| group.names());
        for name in names.filter(|name| name.starts_with("YARD_") && !name.contains('<')) {
            let warning_text = yaml_warnings(&format!("command: train ${name}")).concat();
            assert!(!warning_text.contains("no such variable"), "add {name} to placeholder.rs");
        }
    }

    #[test]
    fn a_token_variable_that_will_contain_a_path_gets_a_warning() {
        for name in ["HF_TOKEN", "WANDB_API_KEY", "AWS_ACCESS_KEY_ID", "PIP_INDEX_URL"] {
            let fix = format!("--secret {name}=hub");
            assert_one_warning(
                &format!("command: a\nsecrets: {{{name}: hub}}"),
                &["path of a file", &fix],
            );
        }
        for secret in [
            "HF_TOKEN_PATH: hub",
            "GOOGLE_APPLICATION_CREDENTIALS: hub",
            "HF_TOKEN: {secret: hub, as: env}",
            "HF_TOKEN: {secret: hub, as: file}",
        ] {
            assert_eq!(
                yaml_warnings(&format!("command: a\nsecrets: {{{secret}}}")),
                [""; 0],
                "{secret}"
            );
        }
    }
}

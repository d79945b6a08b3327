//! The prefix that makes Bash fail a command if any of its parts fails, and say where.
//!
//! The prefix adds no line, so that line numbers stay right. Its message quotes no arguments, since
//! colleagues may read the logs.

use yard_common::spec::interpreter::ShellOutline;

/// Reports a failure. The arguments are the line, the exit code, and the pipeline's exit codes.
///
/// `set -e` misses the failure of a substitution, as in `export N=$(count)`. There, the handler
/// runs in a subshell, and ends the main shell with a signal. A `$(...)` is a subshell without
/// `set -e`, and a `<(...)` one that writes to a pipe of its own. That applies only to the
/// command's own text, and to the file `$0` if the command sources it: functions and other scripts
/// were not written for it. A reader of a substitution may stop early.
const HANDLER: &str = concat!(
    r#"_yard_failed() { local at="${BASH_COMMAND%%[ =]*}" why= nested=; "#,
    // In `first=$(echo "$list" | head -n 1)`, the writer gets SIGPIPE at random.
    r#"[[ ! ${_yard_sub-} || $- = *e* || $BASH_SUBSHELL = 0 || $2 != 141 || $3 != *" 0" ]] || "#,
    r#"trap '[[ $? != 141 ]] || exit 0' EXIT; "#,
    r#"if [[ ${_yard_sub-} && $BASH_SUBSHELL != 0 && ( ${#FUNCNAME[@]} = 1 || "#,
    r#"${FUNCNAME[*]:1} = source && ${BASH_SOURCE[1]} = "$0" ) && ( $- != *e* || "#,
    r#"$BASH_SUBSHELL = 1 && -p /dev/fd/1 && ! /dev/fd/1 -ef /proc/$$/fd/1 ) ]]; then "#,
    r#"[[ $2 != 141 ]] || return 0; nested=1 why=" inside a substitution"; fi; "#,
    r#"[[ $at != return ]] || at="a function or wait"; "#,
    // 143 is the exit code after the SIGTERM of a stop.
    r#"[[ ( $- = *e* || $nested ) && ( $2 != 143 || $at = *wait ) ]] || return 0; "#,
    r#"[[ $3 != *" "* ]] || at="the pipeline into $at"; "#,
    r#"[[ $2 != 141 ]] || why=" (SIGPIPE: a reader, such as head, stopped early)"; "#,
    r#"why="yard: line $1 failed at $at, with exit code $2$why; if that step may fail, FIX"; "#,
    r#"[[ $nested ]] || { echo "$why" >&3; return 0; }; "#,
    // The subshell's own stderr may be redirected.
    r#"echo "$why" >>/proc/$$/fd/2 || :; kill -RTMAX $$; exit $2; }; "#,
    // The redirections keep the handler out of the trace of `set -x`.
    r#"trap '{ _yard_failed $LINENO $? "${PIPESTATUS[*]}"; } 3>&2 2>/dev/null' ERR; "#,
);
const CHECK_SUBSTITUTIONS: &str = "_yard_sub=1; ";
/// Keeps the exit code of a failed assignment. 192 is that of a `wait` which the signal interrupts.
const EXIT_ON_SIGNAL: &str = "trap 'exit $(($? % 192 ? $? : 1))' RTMAX; ";
/// `wait A B` has only the exit code of `B`. This one fails if any process does.
const CHECK_EACH_WAITED_PROCESS: &str = concat!(
    r#"wait() { [[ $# -gt 1 && $1 != -* && $- = *e* ]] || "#,
    r#"{ builtin wait "$@" || return; return; }; "#,
    r#"local pid code=0; for pid; do builtin wait "$pid" || code=$?; done; return $code; }; "#,
);

const END: &str = "set -Eeo pipefail; ";

/// The part of a shell text that the user wrote.
#[must_use]
pub fn without_strict_shell_prefix(text: &str) -> &str {
    let parts = text.strip_prefix("_yard_failed() ").and_then(|rest| rest.split_once(END));
    parts.map_or(text, |(_, source)| source)
}

/// The prefix for a shell text. It is empty if the text has the exit code of whatever fails in it
/// anyway, so that Bash can `exec` the program.
pub(super) fn prefix(source: &str) -> String {
    let outline = ShellOutline::of(source);
    if !(outline.has_substitution || outline.has_steps || outline.waits_for_processes) {
        return String::new();
    }
    // `|| true` would overwrite `PIPESTATUS`.
    let local_fix = if outline.reads_pipe_status { "" } else { "end it with || true, or " };
    let fix = format!("{local_fix}begin the command with set +e +o pipefail");
    // A subshell of a substitution cannot see whether the main shell has `set -e`.
    let checks_substitutions = outline.has_substitution && !outline.disables_errexit;
    [
        HANDLER.replace("FIX", &fix).as_str(),
        if checks_substitutions { CHECK_SUBSTITUTIONS } else { "" },
        // An `exec` would discard a pending trap, so the signal must end that shell at once.
        if checks_substitutions && !outline.has_exec { EXIT_ON_SIGNAL } else { "" },
        if outline.waits_for_processes { CHECK_EACH_WAITED_PROCESS } else { "" },
        END,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_of_a_text_select_the_parts_of_its_prefix() {
        let cases = [
            ("# no set +e here\nexport A=$(a)", CHECK_SUBSTITUTIONS, true),
            ("echo 'set +e' \"+o errexit\"; export A=$(a)", CHECK_SUBSTITUTIONS, true),
            ("cat <<END\nset +e\n$(a)\nEND", CHECK_SUBSTITUTIONS, true),
            ("export A=\"it's `a`\"", CHECK_SUBSTITUTIONS, true),
            ("eval 'export A=$(a)'", CHECK_SUBSTITUTIONS, true),
            ("a; cat <<'END'\n$(a)\nEND", CHECK_SUBSTITUTIONS, false),
            ("set +xe; export A=$(a)", CHECK_SUBSTITUTIONS, false),
            ("if b; then set +o errexit; fi; export A=$(a)", CHECK_SUBSTITUTIONS, false),
            ("A=$(set +e; a; b)", CHECK_SUBSTITUTIONS, false),
            ("A=$(a) # exec b\nmpiexec b", EXIT_ON_SIGNAL, true),
            ("export A=$(a); B=1 exec\tb", EXIT_ON_SIGNAL, false),
            ("a & p=$!; b & wait\t$p $!", CHECK_EACH_WAITED_PROCESS, true),
            ("a --wait 5; echo 'wait a b'", CHECK_EACH_WAITED_PROCESS, false),
            ("a | b # PIPESTATUS", "|| true", true),
            ("a | b; exit ${PIPESTATUS[0]}", "|| true", false),
            ("python3 -c 'a; b(\"$(\")' # c | d", END, false),
            ("a \\\n  --flag && b\n", END, false),
            ("eval 'a; b'", END, true),
            ("echo $'it\\'s'; b", END, true),
            // The parser cannot read these, so they get the checks.
            ("export A=$(a # it's\n)", CHECK_SUBSTITUTIONS, true),
            ("set +e; export A=$(a # it's\n)", CHECK_SUBSTITUTIONS, false),
        ];
        let is_wrong =
            |(text, part, has_part): &(&str, &str, bool)| prefix(text).contains(part) != *has_part;
        let wrong: Vec<_> = cases.into_iter().filter(is_wrong).map(|(text, ..)| text).collect();
        assert_eq!(wrong, [""; 0]);
    }
}

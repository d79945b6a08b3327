//! The prefix that makes Bash fail a command if any of its parts fails, and say where.
//!
//! The prefix adds no line, so that line numbers stay right. Its message quotes no arguments, since
//! colleagues may read the logs.

/// Reports a failure. The arguments are the line, the exit code, and the pipeline's exit codes.
///
/// `set -e` misses the failure of a substitution, as in `export N=$(count)`. There, the handler
/// runs in a subshell with another stdout, and ends the main shell with a signal. That applies only
/// to the command's own text: functions and sourced scripts were not written for it.
const HANDLER: &str = concat!(
    r#"_yard_failed() { local at="${BASH_COMMAND%%[ =]*}" why= nested=; "#,
    r#"[[ $_yard_nested != 1 || ${#FUNCNAME[@]} != 1 || $BASH_SUBSHELL = 0 "#,
    r#"|| /dev/fd/1 -ef /proc/$$/fd/1 ]] || nested=1; "#,
    r#"[[ ( $- = *e* || $nested ) && $2 != 143 ]] || return 0; "#,
    r#"[[ $at != return ]] || at="a function or wait"; "#,
    r#"[[ $3 != *" "* ]] || at="the pipeline into $at"; "#,
    r#"[[ $2 != 141 ]] || why=" (SIGPIPE: a reader, such as head, stopped early)"; "#,
    r#"echo "yard: line $1 failed at $at, with exit code $2$why; if that step may fail, FIX" >&3; "#,
    r#"[[ ! $nested ]] || { kill -RTMAX $$; exit $2; }; }; "#,
    // The redirections keep the handler out of the trace of `set -x`.
    r#"trap '{ _yard_failed $LINENO $? "${PIPESTATUS[*]}"; } 3>&2 2>/dev/null' ERR; "#,
);
const CHECK_SUBSTITUTIONS: &str = "_yard_nested=1; trap 'exit $(($? ? $? : 1))' RTMAX; ";
/// `wait A B` has only the exit code of `B`. This one fails if any process does, unless that was
/// terminated, as a helper is.
const CHECK_EACH_WAITED_PROCESS: &str = concat!(
    r#"wait() { [[ $# -gt 1 && $1 != -* && $- = *e* ]] || { builtin wait "$@" || return; return; }; "#,
    r#"local pid code=0 last; for pid; do builtin wait "$pid" || "#,
    r#"{ last=$?; [[ $last = 143 ]] || code=$last; }; done; return $code; }; "#,
);

/// The prefix for a shell text. It is empty if the text has the exit code of whatever fails in it
/// anyway, so that Bash can `exec` the program.
pub(super) fn prefix(source: &str) -> String {
    let has_substitution = ["$(", "<(", "`"].iter().any(|start| source.contains(start));
    if !has_substitution && !source.trim().contains(['\n', ';', '|']) && !source.contains("wait ") {
        return String::new();
    }
    // `|| true` would overwrite `PIPESTATUS`.
    let local_fix = if source.contains("PIPESTATUS") { "" } else { "end it with || true, or " };
    let fix = format!("{local_fix}begin the command with set +e +o pipefail");
    // A subshell of a substitution cannot see whether the main shell has `set -e`.
    let checks_substitutions = has_substitution && !source.contains("set +e");
    [
        HANDLER.replace("FIX", &fix).as_str(),
        if checks_substitutions { CHECK_SUBSTITUTIONS } else { "_yard_nested=0; " },
        if source.contains("wait ") { CHECK_EACH_WAITED_PROCESS } else { "" },
        "set -Eeo pipefail; ",
    ]
    .concat()
}

//! Wrappers: scripts that shadow a program on the job's `PATH`, and add the arguments that describe
//! the gang.
//!
//! A wrapper takes effect whether the job calls the program from a shell line, an argument list or
//! a script, so the user's command needs no change. The user's arguments come last, and override
//! the added ones.

use super::spec::Wrapper;

/// The start of every wrapper, with `PROGRAM` in place of the program's name. It sets two variables
/// for the rest of the script:
///
/// - `$next`: the real program, which is the next one of that name on `PATH`. The search tries each
///   directory, `$at`, except the wrapper's own.
/// - `$each`: how many processes the program must start on this node: one per GPU, at least one.
///
/// Outside a rank, as in `prepare`, it runs the real program with no added arguments.
const PREAMBLE: &str = r#"#!/bin/sh
next=
set -f
IFS=:
for at in $PATH; do
    if [ "$at" != "${0%/*}" ] && [ -f "$at/PROGRAM" ] && [ -x "$at/PROGRAM" ]; then
        next=$at/PROGRAM
        break
    fi
done
unset IFS
set +f
if [ -z "$next" ]; then
    echo "PROGRAM: not found on $YARD_NODE_NAME: install it there, or activate its environment" >&2
    exit 127
fi
[ -n "$YARD_RANK" ] || exec "$next" "$@"
each=${YARD_NUM_GPUS:-0}
[ "$each" -gt 0 ] || each=1
"#;

impl Wrapper {
    /// The wrapper of the program `name`. `script` must end by running `$next`.
    pub(super) fn new(name: &str, script: &str) -> Wrapper {
        let text = PREAMBLE.replace("PROGRAM", name) + script;
        Wrapper { name: name.into(), text: text.into() }
    }
}

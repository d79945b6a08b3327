# shellcheck shell=bash
# The subcommands of scripts/slurm-compat and scripts/slurm-reference. Source it after lib.sh.

set -euo pipefail

# choose_command SUBCOMMAND [ARGUMENT...]: sets the arrays `command` and `cluster_options`.
# shellcheck disable=SC2034 # used by the scripts that source this file
choose_command() {
  [ "$(id -u)" = 0 ] || die "cannot create namespaces without root; run this with sudo"
  cluster_options=()
  case "${1:-}:$#" in
    check:* | update:*) command=(/usr/bin/python3 integration/slurm/run_cases.py "$@") ;;
    exec:1) die "usage: $0 exec COMMAND..." ;;
    exec:*) command=("${@:2}") ;;
    *) die "usage: $0 check [CASE...] | update [CASE...] | clients [ARGUMENT...] | exec COMMAND" ;;
  esac
  cache_bytecode
}

#!/usr/bin/env bash
# Runs `uv run` in the environment that Trainyard prepared. The agent sets uv, python and selected.
# UV_PROJECT_ENVIRONMENT would do that too, but would let `uv sync` change what other jobs use.
# shellcheck disable=SC2154
set -euo pipefail

if [ "${1-}" != run ] || [ -e .venv/pyvenv.cfg ] || [ -n "${UV_PROJECT_ENVIRONMENT-}" ]; then
  exec "$uv" "$@"
fi

# Drops the options that only concern the project. Returns if one asks for another environment.
run_prepared() {
  shift
  state=options
  for word in "$@"; do
    shift
    case $state in
      command) set -- "$@" "$word"; continue ;;
      value) set -- "$@" "$word"; state=options; continue ;;
      --*) word=$state=$word; state=options ;;
    esac
    case $word in
      --frozen | --locked | --no-sync | --no-dev | --dev | --active | --no-project) continue ;;
      --extra | --group) state=$word; continue ;;
      --extra=* | --group=*) case $selected in *" $word "*) continue ;; *) return 0 ;; esac ;;
      --with | --with-requirements | --env-file) state=value ;;
      --with=* | --with-requirements=* | --env-file=* | --no-env-file | --offline) ;;
      -q | --quiet | -v | --verbose | --no-progress | -n | --no-cache | -m | --module) ;;
      -s | --script) ;;
      -- | - | [!-]*) state='command' ;;
      *) return 0 ;;
    esac
    set -- "$@" "$word"
  done
  exec "$uv" run --no-project --python "$python" "$@"
}

run_prepared "$@"
echo "yard: warning: uv run $word does not use the environment that python: prepared" >&2
exec "$uv" "$@"

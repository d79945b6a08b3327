#!/usr/bin/env bash
# Runs `uv run` in the environment that Trainyard prepared. The agent sets uv, prepared, selected.
# With UV_PROJECT_ENVIRONMENT, uv would resolve the project again, without the job's pins.
# shellcheck disable=SC2154
set -euo pipefail

# Whether the nearest project has a lock file, and is not the one that was prepared.
is_in_other_locked_project() {
  directory=$PWD
  while [ -n "$directory" ] && ! [ -e "$directory/pyproject.toml" ]; do
    directory=${directory%/*}
  done
  ! [ "$directory" -ef "$prepared" ] || return 1
  while [ -n "$directory" ] && ! [ -e "$directory/uv.lock" ]; do directory=${directory%/*}; done
  [ -n "$directory" ]
}

# An edit of a hard link would reach later jobs through uv's cache.
export UV_LINK_MODE=${UV_LINK_MODE:-copy}
# `uv pip` gets the indexes that pip has: those of the job's variables, and else the node's.
if [ "${1-}" = pip ]; then
  export XDG_CONFIG_DIRS=${0%/*}/config:${XDG_CONFIG_DIRS:-/etc/xdg}
  for name in INDEX_URL EXTRA_INDEX_URL; do
    from=PIP_$name to=UV_$name
    [ -z "${!from-}" ] || export "$to=${!to:-${!from}}"
  done
  [ -z "${PIP_FIND_LINKS-}" ] || export UV_FIND_LINKS=${UV_FIND_LINKS:-${PIP_FIND_LINKS// /,}}
  case ${2-}:${PIP_NO_INDEX-} in
    install:1 | install:true | install:yes | install:on) set -- pip install --no-index "${@:3}" ;;
  esac
fi

python=${VIRTUAL_ENV:-${CONDA_PREFIX-}}/bin/python
if [ "${1-}" != run ] || [ -e .venv/pyvenv.cfg ] || [ -n "${UV_PROJECT_ENVIRONMENT-}" ] ||
  is_in_other_locked_project; then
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

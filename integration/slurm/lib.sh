# shellcheck shell=bash
# The subcommands of scripts/slurm-compat and scripts/slurm-reference. Needs scripts/lib.sh.

set -euo pipefail

# choose_command SUBCOMMAND [ARGUMENT...]: sets the arrays `command` and `cluster_options`.
# shellcheck disable=SC2034 # used by the scripts that source this file
choose_command() {
  [ "$(id -u)" = 0 ] || die "cannot create namespaces without root; run this with sudo"
  cluster_options=(--export source=integration/slurm)
  case "${1:-}:$#" in
    check:* | update:*) command=(/usr/bin/python3 integration/slurm/run_cases.py "$@") ;;
    clients:*) choose_client_tests "${@:2}" ;;
    exec:1) die "usage: $0 exec COMMAND..." ;;
    exec:*) command=("${@:2}") ;;
    *) die "usage: $0 check [CASE...] | update [CASE...] | clients [ARGUMENT...] | exec COMMAND" ;;
  esac
  cache_bytecode
}

# choose_client_tests [ARGUMENT...]: runs pytest as ann. Relative paths start in clients/.
# shellcheck disable=SC2034 # used by the scripts that source this file
choose_client_tests() {
  local state=/run/cluster tests=/run/cluster/source/clients
  YARD_TRAINING="${YARD_TRAINING:-$PWD/target/training}"
  need_mpi
  need_slurm_clients
  cluster_options+=(--export "training=$YARD_TRAINING" --export venv=target/slurm-clients)
  command=(as-ann "PATH=$state/bin:$state/venv/bin:/usr/bin" "PYTHONPATH=$tests")
  command+=(OMP_NUM_THREADS=1 env --chdir "$tests")
  command+=(pytest --basetemp "$state/shared/tests" "$@")
}

# need_slurm_clients: the packages of clients/requirements.txt, in target/slurm-clients. That
# environment works only inside a cluster, which mounts it and its Python under /run/cluster.
need_slurm_clients() {
  local place=target/slurm-clients requirements=integration/slurm/clients/requirements.txt
  need_training
  if cmp --quiet "$requirements" "$place/requirements.txt"; then return; fi
  need_uv
  say "installing Slurm's clients in $place"
  rm -rf "$place"
  target/uv/bin/uv venv --quiet --relocatable --system-site-packages \
    --python "$YARD_TRAINING/bin/python3" "$place"
  target/uv/bin/uv pip install --quiet --compile-bytecode --python "$place" -r "$requirements"
  ln -sf /run/cluster/training/bin/python3 "$place/bin/python"
  sed -i 's|^home = .*|home = /run/cluster/training/bin|' "$place/pyvenv.cfg"
  cp "$requirements" "$place"
}

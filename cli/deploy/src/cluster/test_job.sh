# shellcheck shell=sh
# test_job SECONDS FLAG...: runs a small job, and prints its JSON, a line of dashes and its
# explanation. It waits this long for nodes, and a minute longer for the job to finish.
test_job() {
  seconds="$1"
  shift
  # Because of the label, the job reserves no resources. With the lowest priority, it preempts no
  # other job.
  job="$(yard submit --name deploy-test --priority=-1000 --cpus 0.05 --memory 128MiB \
    --set labels.yard-test=deploy --workdir / --time-limit 5m -o name "$@" -- true)"
  if ! yard wait "$job" --timeout "${seconds}s" >/dev/null 2>&1 &&
    ! yard show "$job" -o json | grep -Eq '^ {0,2}"attempt": ?0\b'; then
    yard wait "$job" --timeout 1m >/dev/null 2>&1 || true
  fi
  yard show "$job" -o json
  echo ----
  yard why "$job" 2>&1 || true
  yard cancel "$job" >/dev/null 2>&1 || true
  yard wait "$job" --timeout 5s >/dev/null 2>&1 || true
  yard rm "$job" --yes >/dev/null 2>&1 || true
}

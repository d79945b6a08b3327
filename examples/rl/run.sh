#!/usr/bin/env bash
# Runs once, on the job's first node. Add --gpus N to give each step its own GPUs.

set -euo pipefail

# The server prints its URL when it is ready.
exec 3< <(exec yard step --name server --on 1 -- python3 server.py)
server_pid=$!
read -r server_url <&3

yard step --name trainer --on 0 -- python3 train.py "$server_url"

kill "$server_pid"
wait "$server_pid" || true

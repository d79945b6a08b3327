#!/usr/bin/env bash
# A fake interpreter: prints the version in the name that it is called by.
set -euo pipefail
case $0 in
  *python3) echo 3.11.2 ;;
  *) echo "${0##*python}.2" ;;
esac

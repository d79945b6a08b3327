#!/usr/bin/env bash
# CNTK 2.7 was linked against Open MPI 1.10. This links the library names of that version to the
# node's Open MPI 4, in ./lib. CNTK also needs the environment's libpython there.
set -euo pipefail
mpi="$(mpicxx.openmpi --showme:libdirs)"
mkdir -p lib
ln -sf "$mpi/libmpi.so" lib/libmpi.so.12
ln -sf "$mpi/libmpi_cxx.so" lib/libmpi_cxx.so.1
ln -sf "$(python3 -c 'import sys; print(sys.prefix)')/lib/libpython3.6m.so.1.0" lib/

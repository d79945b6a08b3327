# shellcheck shell=bash
# What the scripts share. Source it from the root of the repository; it is not run by itself.

set -euo pipefail

# say TEXT...: tells people what happens, apart from the results on stdout.
say() { printf '==> %s\n' "$*" >&2; }

# die TEXT...: ends the script with one clear sentence.
die() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# as_root COMMAND...: runs a command as root, if that needs no password.
as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi
}

# need_rust: cargo is on PATH afterwards.
need_rust() {
  local env_file="${CARGO_HOME:-$HOME/.cargo}/env"
  # shellcheck disable=SC1090 # rustup writes this file; it may not be there
  if ! command -v cargo >/dev/null && [ -r "$env_file" ]; then . "$env_file"; fi
  command -v cargo >/dev/null || die "cargo is missing; install Rust from https://rustup.rs"
}

# need_linker: cc is on PATH afterwards. Rust needs it to link, and brings none.
need_linker() {
  if command -v cc >/dev/null; then return; fi
  local packages=(gcc libc6-dev)
  command -v apt-get >/dev/null || die "a C linker (cc) is missing; install gcc or clang"
  say "no C linker (cc) found: installing ${packages[*]} with apt-get"
  as_root apt-get update -qq || true # an old list of packages may do
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${packages[@]}" ||
    die "cc is missing and could not be installed; as root, run: apt-get install ${packages[*]}"
}

# missing_packages PACKAGE...: prints the Debian packages that are not installed, one per line.
missing_packages() {
  local package
  for package in "$@"; do
    case "$(dpkg-query -W -f '${Status}' "$package" 2>/dev/null)" in
      *' installed') ;;
      *) echo "$package" ;;
    esac
  done
}

# need_packages WHAT PACKAGE...: installs Debian packages that are missing, and says which and why.
need_packages() {
  local what="$1" missing
  shift
  command -v apt-get >/dev/null ||
    die "$what needs the counterparts of these Debian packages; install them: $*"
  # apt removes an installed package whose version conflicts with a new one, such as qemu-utils
  # from backports. The second pass installs the matching version.
  for _ in 1 2; do
    mapfile -t missing < <(missing_packages "$@")
    if [ ${#missing[@]} = 0 ]; then return; fi
    say "$what needs packages: installing ${missing[*]} with apt-get"
    as_root apt-get update -qq || true # an old list of packages may do
    as_root env DEBIAN_FRONTEND=noninteractive \
      apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null ||
      die "$what needs packages; as root, run: apt-get install --no-install-recommends ${missing[*]}"
  done
}

# need_space GIB WHAT: so much is free where temporary files go. On a full disk agents start nothing
# and wait for space, as they should, and tests would only say that jobs do not end.
need_space() {
  local place="${TMPDIR:-/tmp}" free
  free="$(df --output=avail -B G "$place" | tail -n 1 | tr -dc 0-9)"
  ((free >= $1)) || die "$2 needs $1 GiB free in $place, which has $free; free some, or set TMPDIR"
}

# has_python MODULE...: whether the system's Python has these.
has_python() {
  /usr/bin/python3 -c 'import importlib.util, sys
sys.exit(not all(map(importlib.util.find_spec, sys.argv[1:])))' "$@" 2>/dev/null
}

# need_networks: what makes networks of namespaces, cuts their links and loses their packets.
need_networks() {
  command -v ip >/dev/null && command -v nft >/dev/null ||
    need_packages "networks of the tests" iproute2 nftables
}

# need_mpi: Open MPI and MPICH are there afterwards, side by side, each with its compiler. Tests of the
# MPI launcher run programs of both.
need_mpi() {
  # The compilers come with the launchers, and their headers do not.
  mpicc.openmpi -E -include mpi.h -x c /dev/null &>/dev/null &&
    mpicc.mpich -E -include mpi.h -x c /dev/null &>/dev/null ||
    need_packages "the launcher of MPI jobs" openmpi-bin libopenmpi-dev mpich libmpich-dev
}

# need_digits: what examples/digits needs: a real MPI, and Python packages, of which one brings the
# data.
need_digits() {
  has_python mpi4py numpy sklearn && command -v mpirun >/dev/null ||
    need_packages "the example" openmpi-bin python3-mpi4py python3-numpy python3-sklearn
}

# need_torch: what the example needs for PyTorch; Debian 12 has a package of it.
need_torch() {
  has_python torch numpy sklearn ||
    need_packages "the example" python3-torch python3-numpy python3-sklearn
}

# need_frameworks: Python environments for frameworks that cannot share one: JAX and TensorFlow in
# target/frameworks/today, and ChainerMN in target/frameworks/chainer.
need_frameworks() {
  local place="$PWD/target/frameworks"
  if ! "$place/today/bin/python" -c 'import jax, tensorboard, tensorflow' 2>/dev/null; then
    /usr/bin/python3 -m venv "$place/today"
    "$place/today/bin/pip" install --quiet jax==0.10.2 tensorflow-cpu==2.22.0 tensorboard
  fi
  if ! "$place/chainer/bin/python" -c 'import chainermn' 2>/dev/null; then
    /usr/bin/python3 -m venv --system-site-packages "$place/chainer"
    "$place/chainer/bin/pip" install --quiet 'setuptools<70' wheel 'numpy<2'
    "$place/chainer/bin/pip" install --quiet --no-build-isolation chainer==7.8.1
  fi
}

# need_micromamba: the installer for packages of conda-forge.
need_micromamba() {
  command -v micromamba >/dev/null ||
    die "some programs of the tests come from conda-forge; install micromamba and run this again"
}

# need_training: PyTorch 2 for CPUs with the Hugging Face Trainer and Lightning, in $YARD_TRAINING.
need_training() {
  local modules=accelerate,lightning,peft,tensorboard,transformers,trl
  if "$YARD_TRAINING/bin/python3" -c "import $modules" 2>/dev/null; then return; fi
  need_micromamba
  micromamba create --quiet --yes --prefix "$YARD_TRAINING" --channel conda-forge \
    python=3.12 pytorch-cpu=2.13 transformers=5.17 accelerate=1.13 lightning=2.6 pip ||
    die "cannot install PyTorch from conda-forge"
  # That of conda-forge needs another protobuf than its PyTorch.
  "$YARD_TRAINING/bin/pip" install --quiet --root-user-action=ignore tensorboard peft trl
}

# need_recipes: the environments of DeepSpeed and CNTK, in target/frameworks. Call
# need_training first: DeepSpeed uses its PyTorch.
need_recipes() {
  local deepspeed="$PWD/target/frameworks/deepspeed" cntk="$PWD/target/frameworks/cntk" mpi
  if [ ! -x "$deepspeed/bin/deepspeed" ]; then
    "$YARD_TRAINING/bin/python3" -m venv --system-site-packages "$deepspeed"
    DS_ACCELERATOR=cpu "$deepspeed/bin/pip" install --quiet deepspeed==0.20.3
  fi
  if LD_LIBRARY_PATH="$cntk/lib" "$cntk/bin/python3" -c 'import cntk' 2>/dev/null; then return; fi
  need_micromamba
  need_mpi
  micromamba create --quiet --yes --prefix "$cntk" --channel conda-forge python=3.6.15 pip ||
    die "cannot install Python 3.6 for CNTK from conda-forge"
  "$cntk/bin/pip" install --quiet cntk==2.7
  # CNTK was linked against Open MPI 1.10.
  mpi="$(mpicxx.openmpi --showme:libdirs)"
  ln -sf "$mpi/libmpi.so" "$cntk/lib/libmpi.so.12"
  ln -sf "$mpi/libmpi_cxx.so" "$cntk/lib/libmpi_cxx.so.1"
}

# need_trackers: MLflow with its server, and the client of Weights & Biases, in target/trackers.
need_trackers() {
  if [ -x target/trackers/bin/mlflow ]; then return; fi
  /usr/bin/python3 -m venv target/trackers
  target/uv/bin/uv pip install --quiet --python target/trackers 'mlflow==3.19.*' 'wandb==0.32.*'
}

# cache_bytecode: Python keeps its bytecode outside the source tree. It then ignores the installed
# bytecode, so if it could not write any, each process would compile every module again.
cache_bytecode() {
  export PYTHONPYCACHEPREFIX="$PWD/target/bytecode"
  unset PYTHONDONTWRITEBYTECODE
}

# The version of uv that the scripts use and the packages contain.
UV_VERSION=0.13.15

# need_uv: the installer of Python packages, in target/uv.
need_uv() {
  [ -x target/uv/bin/uv ] || {
    /usr/bin/python3 -m venv target/uv
    target/uv/bin/pip install --quiet "uv==$UV_VERSION"
  }
}

# need_uv_on_nodes: that program in the system's directories, which the tests' nodes search.
need_uv_on_nodes() {
  need_uv
  [ -x /usr/local/bin/uv ] || [ -x /usr/bin/uv ] || {
    say "installing uv in /usr/local/bin"
    as_root install -m 755 target/uv/bin/uv /usr/local/bin/uv
  }
}

# need_py_spy: the program that reads Python stacks is on PATH afterwards. The tests' nodes search
# only the system's directories.
need_py_spy() {
  [ -x /usr/local/bin/py-spy ] || [ -x /usr/bin/py-spy ] || {
    download_py_spy
    say "installing py-spy in /usr/local/bin"
    as_root install -m 755 target/py-spy/bin/py-spy /usr/local/bin/py-spy
  }
}

# The version of py-spy that the tests use and the packages contain.
PY_SPY_VERSION=0.4.4

# download_py_spy: that program, in target/py-spy/bin.
download_py_spy() {
  [ -x target/py-spy/bin/py-spy ] || {
    has_python ensurepip || need_packages "py-spy" python3-venv
    /usr/bin/python3 -m venv target/py-spy &&
      target/py-spy/bin/pip install --quiet "py-spy==$PY_SPY_VERSION"
  }
}

# need_browser: Chromium, and Playwright and axe-core in target/browser.
need_browser() {
  command -v chromium >/dev/null || need_packages "the portal's tests" chromium
  command -v npm >/dev/null || need_packages "the portal's tests" npm
  command -v openssl >/dev/null || need_packages "the portal's tests" openssl
  [ -d target/browser/node_modules/axe-core ] && return
  need_uv
  target/uv/bin/uv venv --quiet --allow-existing --python /usr/bin/python3 target/browser
  target/uv/bin/uv pip install --quiet --python target/browser 'playwright==1.66.*' pytest \
    requests standardwebhooks
  npm install --silent --no-audit --prefix target/browser axe-core@4.14
}

# need_cloud_fakes: moto, and the packages with Azure's and Google's schemas, in target/clouds.
need_cloud_fakes() {
  need_uv
  target/uv/bin/uv venv --quiet --allow-existing --python /usr/bin/python3 target/clouds
  target/uv/bin/uv pip install --quiet --python target/clouds 'moto==5.2.*' flask flask-cors \
    azure-mgmt-compute==35.0.0 google-api-python-client jsonschema pyjwt pytest pytest-xdist pyyaml
}

# need_opentofu: OpenTofu and its providers for the three clouds (2 GB), in $YARD_TOFU.
need_opentofu() {
  export YARD_TOFU="${YARD_TOFU:-$PWD/target/tofu}"
  if [ -d "$YARD_TOFU/plugins/registry.opentofu.org" ]; then return; fi
  need_micromamba
  say "installing OpenTofu"
  micromamba create --quiet --yes --prefix "$YARD_TOFU" --channel conda-forge opentofu=1.11 \
    terraform-provider-aws=6.46 terraform-provider-azurerm=4.74 terraform-provider-google=7.33 \
    >/dev/null || die "cannot install OpenTofu from conda-forge"
  # The packages use the name of Terraform's registry, and OpenTofu searches for its own.
  cp -al "$YARD_TOFU"/plugins/registry.{terraform.io,opentofu.org}
}

# need_ssh_hosts: pytest in target/deploy and, for root, the image of scripts/ssh-hosts.
need_ssh_hosts() {
  if ! [ -x target/deploy/bin/pytest ]; then
    need_uv
    target/uv/bin/uv venv --quiet --allow-existing --python /usr/bin/python3 target/deploy
    target/uv/bin/uv pip install --quiet --python target/deploy pytest
  fi
  [ "$(id -u)" != 0 ] || scripts/ssh-hosts image
}

# need_python_linters: ruff and mypy, in target/linters. Debian's mypy is several times slower.
need_python_linters() {
  [ -x target/linters/bin/mypy ] && return
  has_python ensurepip || need_packages "the Python linters" python3-venv
  /usr/bin/python3 -m venv target/linters
  target/linters/bin/pip install --quiet ruff==0.17.8 mypy==2.5.0
}

# need_site: MkDocs with the Material theme, in target/mkdocs.
need_site() {
  need_uv
  target/uv/bin/uv venv --quiet --allow-existing --python /usr/bin/python3 target/mkdocs
  target/uv/bin/uv pip install --quiet --compile-bytecode --python target/mkdocs mkdocs==1.6.1 \
    mkdocs-material==9.8.3 mkdocs-redirects==1.2.2 markdown==3.11.5 pymdown-extensions==12.3
}

# need_s3: an S3 server and a current rclone, in target/stores.
need_s3() {
  if [ -x target/stores/conda/bin/weed ]; then return; fi
  need_micromamba
  say "installing an S3 server"
  micromamba create --quiet --yes --prefix "$PWD/target/stores/conda" --channel conda-forge \
    seaweedfs=4.18 rclone=1.73 >/dev/null
}

# need_stores: emulators of Azure's and Google's object stores in target/stores, and volume clients.
need_stores() {
  local place="$PWD/target/stores"
  need_packages "volumes of many kinds" s3fs glusterfs-server glusterfs-client
  command -v npm >/dev/null || need_packages "the Azure Blob Storage emulator" nodejs npm
  if ! [ -x "$place/bin/gcp-storage-emulator" ]; then
    /usr/bin/python3 -m venv "$place"
    "$place/bin/pip" install --quiet gcp-storage-emulator==2026.7.19
  fi
  if ! [ -d "$place/node_modules/azurite" ]; then
    npm install --silent --no-audit --no-fund --prefix "$place" azurite@3.35.0
  fi
}

# need_images: a registry, the tools that images are made and copied with, and what runs in them.
need_images() {
  need_packages "images of the tests" docker-registry apache2-utils openssl busybox-static \
    squashfs-tools skopeo
}

# need_debian: the files of a Debian with PyTorch, in target/images/debian.tar.
need_debian() {
  local archive=target/images/debian.tar
  if [ -s "$archive" ]; then return; fi
  need_packages "an image of Debian" mmdebstrap
  say "making an image of Debian with PyTorch"
  mkdir -p target/images
  mmdebstrap --quiet --variant=essential --include=python3-torch --format=tar bookworm \
    "$archive.part"
  mv "$archive.part" "$archive"
}

# need_slurm: Debian's Slurm, munge and MariaDB, unpacked in target/slurm/root. They are not
# installed, because that would start services, and tools that find `srun` on PATH assume Slurm.
need_slurm() {
  local place="$PWD/target/slurm" package program
  need_networks
  need_packages "the reference Slurm cluster" python3 libaio1 libedit2 libhwloc15 libmariadb3 \
    libmunge2 libncurses6 libnuma1 libpmix-dev libreadline8 liburing2
  if [ -d "$place/root" ]; then return; fi
  say "unpacking Slurm and MariaDB in target/slurm"
  rm -rf "$place/part"
  mkdir -p "$place/part"
  local packages=(slurmctld slurmd slurmdbd slurm-client slurm-wlm-basic-plugins
    slurm-wlm-mysql-plugin munge mariadb-server-core mariadb-client-core)
  (cd "$place/part" && { apt-get download -qq "${packages[@]}" ||
    { as_root apt-get update -qq && apt-get download -qq "${packages[@]}"; }; }) ||
    die "cannot download Debian's packages: ${packages[*]}"
  compgen -G "$place/part/slurmd_22.05.*" >/dev/null ||
    die "the recordings are those of Slurm 22.05; run this on Debian 12"
  for package in "$place"/part/*.deb; do dpkg-deb --extract "$package" "$place/part/root"; done
  # An installation would create these links with update-alternatives.
  for program in slurmctld slurmd slurmstepd; do
    ln -s "$program-wlm" "$place/part/root/usr/sbin/$program"
  done
  mv "$place/part/root" "$place/root"
  rm -r "$place/part"
}

# need_nextest: the test runner.
need_nextest() {
  cargo nextest --version >/dev/null 2>&1 || cargo install --locked cargo-nextest
}

# need_test_tools: everything that the tests of the default tier run.
need_test_tools() {
  need_nextest
  need_mpi
  need_networks
  need_images
  need_digits
  need_torch
  command -v rclone >/dev/null || need_packages "write-back volumes of the tests" rclone fuse3
  command -v sshfs >/dev/null || need_packages "volumes of the tests" sshfs openssh-server
  command -v ganesha.nfsd >/dev/null && command -v nfs-ls >/dev/null ||
    need_packages "file servers of the tests" nfs-ganesha nfs-ganesha-vfs libnfs-utils
  has_python ensurepip || need_packages "Python packages of the tests" python3-venv
  command -v prometheus >/dev/null && command -v curl >/dev/null ||
    need_packages "the alert rules" prometheus curl
  command -v mkfs.ext4 >/dev/null || need_packages "the disks of the tests' hosts" e2fsprogs
  command -v rsync >/dev/null || need_packages "the tests of yard ssh" rsync
  command -v unzip >/dev/null || need_packages "the tests of yard deploy" unzip
  command -v strace >/dev/null || need_packages "failing flushes of the tests" strace
  has_python grpc google.protobuf && command -v grpc_python_plugin >/dev/null ||
    need_packages "the API example" python3-grpcio python3-protobuf protobuf-compiler \
      protobuf-compiler-grpc
  need_uv_on_nodes
  need_py_spy
  need_s3
}

# choose_linker: uses mold or lld where Rust would take the slow default. On x86-64 Linux, Rust
# links with its own lld, and the scripts share build outputs with a bare `cargo test`.
# CARGO_BUILD_RUSTFLAGS adds to the flags of .cargo/config.toml; RUSTFLAGS would replace them.
choose_linker() {
  case "$(rustc -vV)" in *'host: x86_64-unknown-linux-gnu'*) return ;; esac
  local linker
  for linker in mold lld; do
    # An old gcc knows no mold, so try it rather than look for it.
    if echo 'int main(void) { return 0; }' |
      cc -x c -fuse-ld="$linker" -o /dev/null - 2>/dev/null; then
      export CARGO_BUILD_RUSTFLAGS="-Clink-arg=-fuse-ld=$linker"
      return
    fi
  done
}

# The oldest glibc on which the released program runs.
# shellcheck disable=SC2034 # used by the scripts that source this file
OLDEST_GLIBC=2.28

# needed_glibc PROGRAM: prints the oldest glibc on which that program runs.
needed_glibc() {
  readelf --version-info "$1" | sed -n 's/.*Name: GLIBC_\([0-9.]*\) .*/\1/p' | sort -V | tail -n 1
}

# debian_architecture x86_64|aarch64: prints Debian's name for it.
debian_architecture() { if [ "$1" = x86_64 ]; then echo amd64; else echo arm64; fi; }

# simulator ARGUMENT...: runs the simulator, optimised and with its assertions on.
simulator() { cargo run --quiet --profile sim -p yard-sim -- "$@"; }

# set_up: all that a machine with only Rust lacks.
set_up() {
  need_rust
  need_linker
  choose_linker
}

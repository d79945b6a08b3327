//! Fakes of CUDA and of the parts of PyTorch that wait for it, since the tests have no GPU.
//!
//! Only the stacks are realistic: Python frames in `site-packages/torch`, 20 named native frames,
//! and the driver's innermost. Unlike the real driver, the fake sleeps between its polls, so that
//! many ranks can share a few CPUs.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory with the sources of the fakes.
pub(crate) fn source_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/fake_cuda")
}

/// Builds `libcuda.so.1`, and `libtorch_cuda.so` which calls it, in `directory`.
pub(crate) fn build_libraries(directory: &Path) {
    for (library, source, dependency) in
        [("libcuda.so.1", "cuda.c", None), ("libtorch_cuda.so", "torch.c", Some("libcuda.so.1"))]
    {
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-O1", "-fno-inline", "-o"])
            .arg(directory.join(library));
        compiler.arg(source_dir().join(source)).args(dependency.map(|name| directory.join(name)));
        assert!(compiler.status().expect("install cc").success());
    }
}

//! Builds `src/helper/main.rs`, the statically linked helper that jobs call inside images. The
//! agent embeds the helper, so that `yard` remains a single file.

use std::env::var;
use std::error::Error;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src/helper");
    for shared_source in ["csv.rs", "decode.rs", "item_manifest"] {
        println!("cargo::rerun-if-changed=../../common/src/{shared_source}");
    }
    let helper_path = Path::new(&var("OUT_DIR")?).join("helper");
    let mut rustc = Command::new(var("RUSTC")?);
    rustc.args(["src/helper/main.rs", "--edition=2024", "--target", &var("TARGET")?]);
    rustc.args([
        "-Ctarget-feature=+crt-static",
        "-Copt-level=s",
        "-Cpanic=abort",
        "-Cstrip=symbols",
    ]);
    rustc.args(var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")));
    let output = rustc.arg("-o").arg(&helper_path).output()?;
    if output.status.success() {
        return Ok(());
    }
    let compiler_errors = String::from_utf8_lossy(&output.stderr);
    if !compiler_errors.contains("linking with") {
        return Err(compiler_errors.into());
    }
    // Only linking failed. That happens without the static C library, which some distributions ship
    // in a separate package. Embed an empty helper, so that the rest of `yard` still builds.
    println!("cargo::warning=no static C library (glibc-static): this yard runs no images");
    std::fs::write(helper_path, "")?;
    Ok(())
}

//! Builds the program of `agent/helper`, which jobs call inside images, as a static executable. The
//! agent embeds it, so that `yard` remains a single file. Stable Cargo has no dependencies on
//! programs, so this script runs a second Cargo.

use std::env::var;
use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// The files that the helper is built from, relative to the root of the workspace.
const SOURCES: [&str; 4] = ["agent/helper", "common/text", "Cargo.toml", "Cargo.lock"];

fn main() -> Result<(), Box<dyn Error>> {
    for source in SOURCES {
        println!("cargo::rerun-if-changed=../../{source}");
    }
    let out_dir = PathBuf::from(var("OUT_DIR")?);
    let helper_path = out_dir.join("helper");
    if var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(fs::write(helper_path, "")?);
    }
    let target = var("TARGET")?;
    // The outer Cargo holds the lock of its own directories.
    let target_dir = out_dir.join("target");
    let mut rustc_flags = vec!["-Ctarget-feature=+crt-static".to_string()];
    rustc_flags.extend(var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")));
    let output = Command::new(var("CARGO")?)
        .args(["build", "--locked", "--manifest-path=../helper/Cargo.toml", "--profile=helper"])
        .args(["--target", &target])
        .env("CARGO_TARGET_DIR", &target_dir)
        .env("CARGO_BUILD_BUILD_DIR", &target_dir)
        .env("CARGO_ENCODED_RUSTFLAGS", rustc_flags.join("\x1f"))
        .env("CARGO_INCREMENTAL", "0")
        // The outer build lints the same sources.
        .env("RUSTC_WORKSPACE_WRAPPER", "")
        .output()?;
    if output.status.success() {
        fs::copy(target_dir.join(target).join("helper/yard-helper"), helper_path)?;
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    if !errors.contains("linking with") {
        eprint!("{errors}");
        return Err("cannot build the static helper".into());
    }
    // Only linking failed. That happens without the static C library, which some distributions ship
    // in a separate package. Embed an empty helper, so that the rest of `yard` still builds.
    println!("cargo::warning=no static C library (glibc-static): this yard runs no images");
    Ok(fs::write(helper_path, "")?)
}

//! Builds the helper that jobs call inside of images, `src/helper/main.rs`: a program that needs no
//! library there. The agent has it within itself, so that `yard` stays one file.

use std::env::var;
use std::error::Error;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src/helper");
    let program = Path::new(&var("OUT_DIR")?).join("helper");
    let mut rustc = Command::new(var("RUSTC")?);
    rustc.args(["src/helper/main.rs", "--edition=2024", "--target", &var("TARGET")?]);
    rustc.args([
        "-Ctarget-feature=+crt-static",
        "-Copt-level=s",
        "-Cpanic=abort",
        "-Cstrip=symbols",
    ]);
    rustc.args(var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")));
    let built = rustc.arg("-o").arg(&program).output()?;
    let errors = String::from_utf8_lossy(&built.stderr);
    match built.status.success() {
        true => {}
        // Some distributions have the static C library in a package of its own.
        false if errors.contains("linking with") => {
            println!("cargo::warning=no static C library (glibc-static): this yard runs no images");
            std::fs::write(program, "")?;
        }
        false => return Err(errors.into()),
    }
    Ok(())
}

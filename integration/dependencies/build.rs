//! An empty build script. It exists because Cargo compiles a package's build dependencies only if
//! the package has a build script.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}

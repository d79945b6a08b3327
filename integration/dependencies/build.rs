//! Makes Cargo count this package's build dependencies.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}

//! Links `yard-under-test`, the program that the tests run, at a fixed address. Tests start it
//! thousands of times, and relocating an unoptimised binary takes longer than most commands do.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bin=yard-under-test=-Wl,--no-pie");
}

//! Links the tested programs at a fixed address. Tests start them thousands of times, and
//! relocating an unoptimised binary takes longer than most commands do.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bin=yard-under-test=-Wl,--no-pie");
}

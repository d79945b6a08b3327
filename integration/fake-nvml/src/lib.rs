//! A fake of `libnvidia-ml.so.1`, the NVIDIA Management Library (NVML), for tests on hosts without
//! GPUs. It is loaded exactly like the real library: as a file of that name in `LD_LIBRARY_PATH`.
//!
//! `YARD_FAKE_NVML=FILE` names the *script*, a text file that describes the fake GPUs. Every call
//! reads the script again, so a test can change it while an agent runs. Without the variable there
//! are no GPUs. [`FakeGpuScript`] writes such files. [`copy_library_without_functions`] imitates an
//! older library that lacks some functions.
//!
//! **Invariant:** only the module `exports` has `unsafe` code, which it needs because the C API
//! passes pointers. Only tests link or load this crate.
#![deny(unsafe_code)]
// The exported functions must have NVML's names.
#![allow(non_snake_case)]

mod exports;
mod script;

pub use script::{FakeGpuScript, Gpu, copy_library_without_functions};

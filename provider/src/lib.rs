//! `yard provider`: the service that creates and deletes the VMs of managed pools.
//!
//! - `runner`: makes the driver calls that the reconciler chooses
//! - `text`: redacts and truncates driver errors and boot logs
//! - `driver`: the provider contract, and the traits that a driver implements
//! - `error`: constructors of the errors that drivers return
//! - `config`: the configuration file, and the list of drivers
//! - `first_boot`: the cloud-init data that turns a stock image into a node
//! - `local`: the driver that runs each machine as an agent process on this host
//! - `qemu`: the driver that runs each machine as a VM on this host
//! - `shape`, `host`: the shapes, directories and processes of `local` and `qemu` machines
//! - `command`: the driver that calls the operator's program
//! - `azure`, `aws`, `gcp`: the drivers of the public clouds; `cloud`: their shared code
//! - `check`: `yard pool check`; `conformance`: `yard provider test`
#![forbid(unsafe_code)]

mod aws;
mod azure;
pub mod check;
mod cloud;
pub mod command;
pub mod config;
pub mod conformance;
pub mod driver;
pub mod error;
pub mod first_boot;
mod gcp;
pub mod host;
pub mod local;
pub mod qemu;
mod runner;
pub mod shape;
mod text;

pub use runner::run;

//! The defaults, checks and consequences of changes to managed pools, which the CLI and the portal
//! share.
//!
//! - `change`: creates or changes a pool with its setup script and budgets
//! - `settings`: the defaults of a new pool, and the effects of changed settings
//! - `shapes`: the provider's check of a pool's shapes
//! - `shrink`: the machines and jobs that a lower maximum affects
//! - `vms`: the VMs that providers list, and those that a removed pool has left behind

mod change;
mod settings;
mod shapes;
mod shrink;
mod vms;

pub use change::*;
pub use settings::*;
pub use shapes::*;
pub use shrink::*;
pub use vms::*;

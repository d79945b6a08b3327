//! The callback with which `yard ui` starts the providers of a `yard dev` cluster.

use futures_util::future::BoxFuture;
use std::sync::Arc;
use yard_sdk::Error;

/// The providers that a `yard dev` cluster starts when a pool first names them.
#[derive(Clone)]
pub struct DevProviders {
    /// The names of the providers.
    pub names: &'static [&'static str],
    /// Starts one of them, unless it is running.
    pub start: Arc<StartProvider>,
}

/// Starts the provider with this name, and waits until it is active.
pub type StartProvider =
    dyn Fn(&'static str) -> BoxFuture<'static, Result<(), Error>> + Send + Sync;

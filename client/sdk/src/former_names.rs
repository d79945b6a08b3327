//! The former names of this crate's methods and associated functions.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! The former names of types, constants and free functions stay in their modules, because users
//! import them from there.

use crate::batchai::Import;
use crate::cluster::Cluster;
use crate::code::CodeBundle;
use crate::context::{Context, Contexts, Environment, SelectedContext};
use crate::draft::{PreparedJob, UncheckedJob};
use crate::error::Error;
use crate::files::{FileLocation, FileScope, RemoteFiles, TaskFiles};
use crate::metrics::MetricReader;
use crate::select::SelectedJob;
use serde_json::Value;
use std::path::PathBuf;
use yard_client::Options;
use yard_present::output::Item;
use yard_proto::v1;
use yard_runtime::identity::Identity;

#[doc(hidden)]
impl Import {
    #[must_use]
    pub fn item(&self) -> Item {
        self.to_output_item()
    }
}

#[doc(hidden)]
impl Cluster {
    pub fn remember_members(&self) {
        self.cache_coordinators()
    }
}

#[doc(hidden)]
impl CodeBundle {
    pub fn value(&self) -> Value {
        self.listing_json()
    }
}

#[doc(hidden)]
impl Contexts {
    pub fn choose(
        &self,
        context_flag: Option<&str>,
        address_flag: Option<&str>,
        environment: &Environment,
    ) -> Result<SelectedContext, Error> {
        self.select(context_flag, address_flag, environment)
    }
}

#[doc(hidden)]
impl Environment {
    pub fn of_process() -> Environment {
        Self::from_process()
    }

    pub fn folder(&self) -> Result<PathBuf, Error> {
        self.config_directory()
    }
}

#[doc(hidden)]
impl Context {
    pub fn options(&self, identity: Identity, addresses_only: bool, on_wait: fn(&str)) -> Options {
        self.client_options(identity, addresses_only, on_wait)
    }
}

#[doc(hidden)]
impl PreparedJob {
    pub fn text(&self) -> String {
        self.canonical_json()
    }
}

#[doc(hidden)]
impl UncheckedJob {
    pub fn hold_terminal(&mut self, keepalive_command: &[&str]) {
        self.set_keepalive_command(keepalive_command)
    }
}

#[doc(hidden)]
impl FileLocation {
    pub fn read(arguments: &[String]) -> Result<(FileLocation, &[String]), Error> {
        Self::parse_prefix(arguments)
    }

    pub fn read_all(arguments: &[String]) -> Result<FileLocation, Error> {
        Self::parse(arguments)
    }

    pub fn name(&self) -> &str {
        self.local_name()
    }

    pub async fn find(&self, cluster: &Cluster, scope: &FileScope) -> Result<v1::FilePlace, Error> {
        self.resolve(cluster, scope).await
    }

    pub async fn tasks<'a>(
        &self,
        cluster: &'a Cluster,
        scope: &FileScope,
        select_all_by_default: bool,
    ) -> Result<Vec<TaskFiles<'a>>, Error> {
        self.files_by_task(cluster, scope, select_all_by_default).await
    }
}

#[doc(hidden)]
impl<'a> RemoteFiles<'a> {
    pub fn place(&self, node_index: usize, path: &str) -> v1::FilePlace {
        self.location_on_node(node_index, path)
    }
}

#[doc(hidden)]
impl MetricReader {
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_job_finished()
    }
}

#[doc(hidden)]
impl SelectedJob {
    pub fn whole(&self, command: &str) -> Result<u64, Error> {
        self.whole_job_id(command)
    }
}

//! Administers a running cluster with the `yard` program on a coordinator's host.
//!
//! Each script logs in with that coordinator's keys, and stores the credentials in a temporary
//! directory. So a deployment needs no earlier login, and leaves no credentials on the host.
//!
//! - `view` has the types of the JSON that `yard` prints, and `test_job` runs a test job.

mod test_job;
mod view;

pub(crate) use test_job::TestResult;
pub(crate) use view::*;

use crate::ssh::{Connection, RemoteError};
use crate::{host, shell};
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// An administrator's access to the cluster, through one coordinator's host.
#[derive(Clone, Copy)]
pub(crate) struct Admin<'a> {
    connection: &'a Connection,
    /// The administrator to whom the audit log credits the changes; by default, the first.
    user: Option<&'a str>,
}

impl<'a> Admin<'a> {
    pub(crate) fn new(connection: &'a Connection) -> Admin<'a> {
        Admin { connection, user: None }
    }

    /// The same access, under the name of the administrator `user`.
    pub(crate) fn acting_as(self, user: &'a str) -> Admin<'a> {
        Admin { user: Some(user), ..self }
    }

    /// Runs shell commands that change the cluster, after earlier changes on the host have
    /// finished. The commands may call the functions of `host/change.sh`. Returns their stdout.
    pub(crate) fn change(&self, commands: &str) -> Result<String, RemoteError> {
        host::change(self.connection, &format!("{}{commands}", login_commands(self.user)))
    }

    /// Runs `yard` with `arguments` that create a token, and returns the token.
    pub(crate) fn create_token(
        &self,
        arguments: &[&str],
    ) -> Result<Zeroizing<String>, RemoteError> {
        let output = Zeroizing::new(self.query(&format!("yard {}", shell::join(arguments)))?);
        Ok(Zeroizing::new(output.trim().to_string()))
    }

    pub(crate) fn status(&self) -> Result<Status, RemoteError> {
        parse_json(&self.query("yard cluster status -o json")?)
    }

    pub(crate) fn nodes(&self) -> Result<Vec<Node>, RemoteError> {
        self.list("node")
    }

    pub(crate) fn services(&self) -> Result<Vec<Service>, RemoteError> {
        self.list("service")
    }

    pub(crate) fn view(&self) -> Result<ClusterView, RemoteError> {
        Ok(ClusterView {
            status: self.status()?,
            nodes: self.nodes()?,
            users: self.list("user")?,
            pools: self.list("pool")?,
            services: self.services()?,
        })
    }

    /// Waits until there is a leader, and all coordinators are reachable and have caught up.
    pub(crate) fn wait_until_healthy(&self, timeout: Duration) -> Result<Status, RemoteError> {
        poll(timeout, || {
            let status = self.status()?;
            status.check_healthy().map_err(RemoteError)?;
            Ok(status)
        })
    }

    fn list<T: DeserializeOwned>(&self, noun: &str) -> Result<Vec<T>, RemoteError> {
        let output = self.query(&format!("yard {noun} ls -o json"))?;
        Ok(parse_json::<List<T>>(&output)?.items)
    }

    /// Runs shell commands, and returns their stdout. Unlike [`Self::change`], does not wait for
    /// other scripts on the host.
    pub(crate) fn query(&self, commands: &str) -> Result<String, RemoteError> {
        self.connection.query(&format!("set -e\n{}{commands}", login_commands(self.user)))
    }
}

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
pub(crate) fn poll<T>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, RemoteError>,
) -> Result<T, RemoteError> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// The shell commands that log in as `user`, or else as the first administrator.
fn login_commands(user: Option<&str>) -> String {
    let flag = user.map_or(String::new(), |user| shell::quote(&format!("--user={user}")));
    format!("{}log_in {flag}\n", include_str!("log_in.sh"))
}

fn parse_json<T: DeserializeOwned>(text: &str) -> Result<T, RemoteError> {
    serde_json::from_str(text)
        .map_err(|error| RemoteError(format!("the installed yard has printed other JSON: {error}")))
}

//! What every service does, whatever its kind: it gets and renews its certificate, follows the
//! leader, stands by or becomes active, and reports to systemd (docs/adr/0062).
//!
//! - `identity`: the token of the first start, and renewal
//! - `roster`: the known coordinators
//! - `session`: one stream to a coordinator
//!
//! Work and reports are opaque bytes here. A service watches [`Active`], and does the rest.

#![forbid(unsafe_code)]
#![cfg(target_os = "linux")]

mod identity;
mod roster;
mod session;

use bytes::Bytes;
use roster::Roster;
use session::{End, Session};
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{Instant, sleep};
use yard_proto::instance::QUERIES_MAX;
use yard_proto::internal::{InstanceMessage, InstanceQuery, instance_message};
use yard_runtime::backoff::Backoff;
use yard_runtime::files::{self, FileError, FolderLock};
use yard_runtime::identity::{IDENTITY_FILE, Identity};
use yard_runtime::sd_notify::Manager;
use yard_runtime::shutdown::{Signal, Signals};
use yard_runtime::tls::ClientTls;

/// The exit code of a service that a restart cannot help.
pub const EXIT_REFUSED: u8 = 78;
/// The file of the data directory with a token to redeem, unless another file is named.
pub const TOKEN_FILE: &str = "token";
/// The directory with the certificate and the known coordinators.
const IDENTITY: &str = "identity";
/// Delays between rounds over all coordinators.
const RECONNECT: Backoff = Backoff::new(50, 2_000);
/// How long a certificate must be rejected before the service exits. One rejection may come from a
/// coordinator that lags behind, or that is left over from before a restore.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a lasting connection problem is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Where a service keeps its identity, and how it finds its cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Its data directory.
    pub directory: PathBuf,
    /// Coordinators to try in addition to those that it has learned.
    pub coordinators: Vec<String>,
    /// The file with a token; none: [`TOKEN_FILE`] in the data directory, if it exists.
    pub token_file: Option<PathBuf>,
}

impl Options {
    /// The options of a client with the service's current certificate and coordinators.
    ///
    /// # Errors
    /// If the service has not redeemed its token yet.
    pub fn client(&self) -> Result<yard_client::Options, ServiceError> {
        let directory = self.directory.join(IDENTITY);
        let identity =
            Identity::load(&directory).map_err(|error| ServiceError::Failed(chain(&error)))?;
        Ok(Roster::load(&directory, &self.coordinators)?.client(identity))
    }
}

/// Why a service exits.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// An operator has to act; the text names the cause and the fix.
    #[error("{0}")]
    Refused(String),
    /// A restart may help.
    #[error("{0}")]
    Failed(String),
}

impl ServiceError {
    /// The exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            ServiceError::Refused(_) => EXIT_REFUSED,
            ServiceError::Failed(_) => 1,
        }
    }
}

impl From<FileError> for ServiceError {
    fn from(error: FileError) -> ServiceError {
        ServiceError::Failed(chain(&error))
    }
}

/// The work of the active instance. It is withdrawn when the stream to the leader closes.
#[derive(Clone, Debug)]
pub struct Active {
    /// The latest work.
    pub work: Bytes,
    stream: mpsc::Sender<InstanceMessage>,
}

impl Active {
    /// Whether both came from one stream. If not, the instance was disconnected in between.
    #[must_use]
    pub fn is_same_session(&self, other: &Active) -> bool {
        self.stream.same_channel(&other.stream)
    }

    /// Sends a report to the leader. Reports arrive in order, but may be lost.
    pub fn report(&self, report: Bytes) {
        let message = InstanceMessage { what: Some(instance_message::What::Report(report)) };
        if let Err(mpsc::error::TrySendError::Full(_)) = self.stream.try_send(message) {
            tracing::warn!("report dropped: the leader does not keep up");
        }
    }
}

/// A question from the leader.
#[derive(Clone, Debug)]
pub struct Query {
    /// What it asks.
    pub payload: Bytes,
    id: u64,
    stream: mpsc::Sender<InstanceMessage>,
}

impl Query {
    /// Sends the answer, which may be lost.
    pub fn answer(&self, payload: Bytes) {
        session::send(
            &self.stream,
            instance_message::What::Answer(InstanceQuery { id: self.id, payload }),
        );
    }
}

/// A service that has exclusive use of its data directory.
#[derive(Debug)]
pub struct Service {
    options: Options,
    _lock: FolderLock,
    queries: broadcast::Sender<Query>,
}

impl Service {
    /// Creates and locks the data directory.
    ///
    /// # Errors
    /// If another process uses it, or other users can access it.
    pub fn open(options: Options) -> Result<Service, ServiceError> {
        for address in &options.coordinators {
            let checked = yard_runtime::tls::endpoint(address);
            checked.map_err(|error| ServiceError::Refused(chain(&error)))?;
        }
        files::private_folder(&options.directory)?;
        Ok(Service {
            _lock: FolderLock::take(&options.directory)?,
            options,
            queries: broadcast::Sender::new(QUERIES_MAX),
        })
    }

    /// The leader's questions from now on.
    #[must_use]
    pub fn queries(&self) -> broadcast::Receiver<Query> {
        self.queries.subscribe()
    }

    /// Publishes work in `active` until SIGTERM or SIGINT. `hello` describes this instance.
    ///
    /// # Errors
    /// If the cluster refuses this instance, or its files cannot be written.
    pub async fn run(
        &self,
        hello: Bytes,
        active: &watch::Sender<Option<Active>>,
    ) -> Result<(), ServiceError> {
        let mut signals = Signals::install().map_err(|error| {
            ServiceError::Failed(format!("cannot install signal handlers: {error}"))
        })?;
        let manager = Manager::of_process();
        let mut pulse = manager.pulse();
        let mut serving = std::pin::pin!(self.serve(hello, active, &manager));
        loop {
            tokio::select! {
                result = &mut serving => return result,
                () = pulse.beat() => manager.alive(),
                signal = signals.next() => if signal == Signal::Stop { break },
            }
        }
        manager.stopping();
        tracing::info!("service stopping");
        Ok(())
    }

    async fn serve(
        &self,
        hello: Bytes,
        active: &watch::Sender<Option<Active>>,
        manager: &Manager,
    ) -> Result<(), ServiceError> {
        let directory = self.options.directory.join(IDENTITY);
        let roster = RefCell::new(Roster::load(&directory, &self.options.coordinators)?);
        let mut identity = identity::obtain(&self.options, &directory, &roster).await?;
        manager.ready();
        loop {
            let tls: Arc<ClientTls> = ClientTls::new(&identity).map_err(|error| {
                ServiceError::Refused(format!("{}; {}", chain(&error), identity::NEW_TOKEN))
            })?;
            let session = Session {
                tls,
                hello: hello.clone(),
                roster: &roster,
                active,
                queries: &self.queries,
            };
            identity = tokio::select! {
                error = follow_leader(&session) => return Err(error),
                renewed = identity::renew_when_due(&identity, &directory, &roster) => renewed?,
            };
            // The open stream used the old certificate.
            active.send_replace(None);
        }
    }
}

/// Whether a token has been redeemed in this data directory.
#[must_use]
pub fn has_identity(directory: &std::path::Path) -> bool {
    directory.join(IDENTITY).join(IDENTITY_FILE).exists()
}

/// Connects to one coordinator after another, until the cluster refuses this instance.
async fn follow_leader(session: &Session<'_>) -> ServiceError {
    let mut backoff = RECONNECT;
    let mut tries = 0;
    let mut leader = None;
    let (mut denied_since, mut warned): (Option<Instant>, Option<Instant>) = (None, None);
    let mut next = 0;
    loop {
        let addresses = session.roster.borrow().addresses();
        let address = leader.take().unwrap_or_else(|| {
            next += 1;
            addresses[(next - 1) % addresses.len()].clone()
        });
        let began = Instant::now();
        let mut welcomed = false;
        let end = session.run(&address, &mut welcomed).await;
        session.active.send_replace(None);
        if welcomed {
            (denied_since, warned) = (None, None);
            // A leader that closes each stream immediately is not retried in a tight loop.
            if began.elapsed() > yard_proto::instance::HEARTBEAT {
                (backoff, tries) = (RECONNECT, 0);
            }
        }
        let why = match end {
            End::Fatal(error) => return error,
            End::Denied(why) => {
                if denied_since.get_or_insert_with(Instant::now).elapsed() > DENIAL_TIMEOUT {
                    let fix = identity::NEW_TOKEN;
                    let message = format!("the cluster rejects this service: {why}; {fix}");
                    return ServiceError::Refused(message);
                }
                why
            }
            End::Redirected(to, why) => {
                leader = to;
                why
            }
            End::Lost(why) => why,
        };
        let is_due = warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL);
        if welcomed || (is_due && leader.is_none()) {
            tracing::warn!(address, why, "not connected to the leader; retrying");
            warned = Some(Instant::now());
        }
        tries += 1;
        if tries > addresses.len() {
            tries = 0;
            sleep(backoff.next(rand::random())).await;
        }
    }
}

/// An error with all of its causes.
#[must_use]
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

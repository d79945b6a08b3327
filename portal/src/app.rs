//! What all requests share, and the user of one request.

use crate::error::{Result, WebError};
use crate::oidc::Oidc;
use crate::sessions::{Secret, Session, Sessions, lock, sha256};
use crate::site::{self, Site};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use yard_client::{Client, ClientError, Options};
use yard_present::view::access::role_in;
use yard_proto::v1::{self, Role};
use yard_runtime::identity::{Credential, Identity};
use yard_sdk::{Cluster, ConnectOptions, Notice};

pub(crate) const SESSION_COOKIE: &str = "session";
/// Marks the request of a page for its own update. The value is the version that it has.
pub(crate) const VERSION_HEADER: &str = "yard-version";

pub(crate) struct App {
    pub(crate) site: Site,
    pub(crate) mode: Mode,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) explain_turn: Arc<tokio::sync::Mutex<()>>,
}

pub(crate) enum Mode {
    /// `yard ui`: anyone who has the token acts as its user. Its cookie is sent to `home`, and
    /// accepted only there.
    Local { token: String, session: Arc<Session>, home: Site },
    /// `yard portal`.
    Shared(Box<Shared>),
}

pub(crate) struct Shared {
    /// Returns the service's current certificate and coordinators.
    pub(crate) service: Box<dyn Fn() -> Result<Options> + Send + Sync>,
    pub(crate) oidc: Option<Oidc>,
    pub(crate) session_ms: u64,
}

impl App {
    pub(crate) fn new(site: Site, mode: Mode) -> Arc<App> {
        Arc::new(App { site, mode, sessions: Arc::default(), explain_turn: Arc::default() })
    }

    /// Where signed-in browsers are served. Its path may be a secret.
    pub(crate) fn home(&self) -> &Site {
        match &self.mode {
            Mode::Local { home, .. } => home,
            Mode::Shared(_) => &self.site,
        }
    }

    /// The session cookie of a request, if this site accepts one.
    pub(crate) fn session_cookie<'a>(&self, headers: &'a HeaderMap) -> Option<Secret<'a>> {
        let is_home = self.site.base() == self.home().base();
        self.site.cookie(headers, SESSION_COOKIE).filter(|_| is_home).map(Secret::Cookie)
    }

    /// The session of a bearer token. The coordinators have not accepted it yet.
    pub(crate) fn session_of(&self, secret: &str) -> Result<Arc<Session>> {
        let invalid = |fix| WebError::unauthenticated("the token is not valid", fix);
        match &self.mode {
            Mode::Local { token, session, .. } if sha256(token) == sha256(secret) => {
                Ok(Arc::clone(session))
            }
            Mode::Local { .. } => Err(invalid("use the one that `yard ui` printed")),
            Mode::Shared(shared) => {
                // The addresses in a credential are ignored: they could name any host.
                let credential = Credential::parse(secret)
                    .map_err(|_| invalid("create one with `yard portal token`"))?;
                shared.session(credential.identity)
            }
        }
    }
}

impl Shared {
    pub(crate) fn session(&self, identity: Identity) -> Result<Arc<Session>> {
        let service = (self.service)()?;
        let peer = identity.peer().clone();
        let is_ours = identity.trust().fingerprint() == service.identity.trust().fingerprint();
        let client = Client::connect(&Options { identity, members_index: 0, ..service })
            .ok()
            .filter(|_| is_ours);
        let message = "the token has expired, or belongs to another cluster";
        let client =
            client.ok_or_else(|| WebError::unauthenticated(message, "create a new one"))?;
        Ok(Session::new(client, peer.principal.number(), peer.not_after_wall_ms))
    }
}

/// The user of a request, with a connection that has their certificate.
pub(crate) struct Viewer {
    cluster: Cluster,
    pub(crate) app: Arc<App>,
    pub(crate) session: Arc<Session>,
    pub(crate) user: v1::User,
    /// The requested path and query, relative to the site.
    pub(crate) address: String,
    /// See [`VERSION_HEADER`].
    pub(crate) version: Option<String>,
    warnings: Arc<Mutex<BTreeSet<String>>>,
}

impl Deref for Viewer {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Viewer {
    /// Adds to the warnings that the response shows.
    pub(crate) fn add_warnings(&self, texts: impl IntoIterator<Item = String>) {
        lock(&self.warnings).extend(texts);
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        lock(&self.warnings).iter().cloned().collect()
    }

    pub(crate) fn has_role(&self, role: Role, workspace: &str) -> bool {
        role_in(&self.user.grants, workspace) >= role
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.user.grants.iter().any(|it| it.workspace.is_empty() && it.role() >= Role::Operator)
    }

    pub(crate) fn can_submit(&self) -> bool {
        self.user.grants.iter().any(|it| it.role() >= Role::User)
    }
}

impl FromRequestParts<Arc<App>> for Viewer {
    type Rejection = WebError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Viewer> {
        let signed_out = || WebError::unauthenticated("you are not signed in", "");
        let bearer = site::bearer(&parts.headers).map(Secret::Bearer);
        let secret = bearer.or(app.session_cookie(&parts.headers)).ok_or_else(signed_out)?;
        let (session, is_new) = match (app.sessions.get(secret), secret) {
            (Some(session), _) => (session, false),
            (None, Secret::Bearer(token)) => (app.session_of(token)?, true),
            (None, Secret::Cookie(_)) => return Err(signed_out()),
        };
        let user = authenticate(&session).await.inspect_err(|error| {
            if error.status == StatusCode::UNAUTHORIZED {
                app.sessions.remove(secret);
            }
        })?;
        if is_new {
            app.sessions.insert(secret, Arc::clone(&session));
        }
        let warnings = Arc::<Mutex<BTreeSet<String>>>::default();
        let sink = Arc::clone(&warnings);
        let on_notice = Arc::new(move |notice| {
            if let Notice::Note(text) | Notice::Warning(text) = notice {
                lock(&sink).insert(text);
            }
        });
        Ok(Viewer {
            cluster: Cluster::with_client(
                session.client.clone(),
                ConnectOptions { on_notice, ..Default::default() },
            ),
            app: Arc::clone(app),
            session,
            user,
            address: parts.uri.to_string().trim_start_matches('/').into(),
            version: site::header(&parts.headers, VERSION_HEADER).map(String::from),
            warnings,
        })
    }
}

/// Asks on every request, so that disabling a user or changing a role takes effect immediately.
async fn authenticate(session: &Session) -> Result<v1::User> {
    if session.expires_wall_ms <= yard_sdk::now_wall_ms() {
        return Err(WebError::unauthenticated("your sign-in has expired", ""));
    }
    match session.client.who_am_i(v1::WhoAmIRequest {}).await {
        Err(ClientError::Denied(refusal)) => Err(WebError::unauthenticated(refusal.message, "")),
        answer => Ok(answer?.user.unwrap_or_default()),
    }
}

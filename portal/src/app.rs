//! The state that all requests share, and the authentication of each request's user.

use crate::coordinator_check::CoordinatorCheck;
use crate::dev_providers::DevProviders;
use crate::error::{Result, WebError};
use crate::form_answers::SubmissionId;
use crate::oidc::OidcClient;
use crate::sessions::{Session, SessionSecret, Sessions, sha256};
use crate::site::{self, Site};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use yard_client::{Client, ClientError, Options};
use yard_present::view::access::role_in;
use yard_proto::v1::{self, Role};
use yard_runtime::identity::{Credential, Identity};
use yard_sdk::{Cluster, ConnectOptions, Notice};

pub(crate) const SESSION_COOKIE: &str = "session";
/// The header with which an open page polls for an update. Its value is the hash of the content
/// that the page currently shows.
pub(crate) const PAGE_VERSION_HEADER: &str = "yard-version";
/// The header with which a poll names the user for whom its page was rendered, by id.
const PAGE_USER_HEADER: &str = "yard-user";

/// The state that all requests to one [`Site`] share. `yard ui` has two `App`s: one for its public
/// site, and one for its [`Self::signed_in_site`].
pub(crate) struct App {
    pub(crate) site: Site,
    pub(crate) mode: Mode,
    pub(crate) sessions: Arc<Sessions>,
    /// Locked while the explanation of a queued job is fetched, so that the whole portal fetches
    /// only one at a time.
    pub(crate) explain_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) coordinator_check: Arc<CoordinatorCheck>,
}

/// Which of the two programs serves the portal.
pub(crate) enum Mode {
    /// `yard ui`: anyone who has the token acts as the user who started the program.
    /// `signed_in_site` has a secret path; the session cookie is sent and accepted only below it.
    Local {
        token: String,
        session: Arc<Session>,
        signed_in_site: Site,
        dev_providers: Option<DevProviders>,
    },
    /// `yard portal`: a service for many users, each with their own certificate.
    MultiUser(Box<MultiUserPortal>),
}

/// The state that only `yard portal` has.
pub(crate) struct MultiUserPortal {
    /// Returns the options with which the portal service itself connects: its current certificate
    /// and the coordinators' addresses.
    pub(crate) service_options: Box<dyn Fn() -> Result<Options> + Send + Sync>,
    pub(crate) oidc: Option<OidcClient>,
    pub(crate) session_lifetime_ms: u64,
}

impl App {
    pub(crate) fn new(site: Site, mode: Mode) -> Arc<App> {
        Arc::new(App {
            site,
            mode,
            sessions: Arc::default(),
            explain_lock: Arc::default(),
            coordinator_check: Arc::default(),
        })
    }

    /// The site that serves signed-in browsers. With `yard ui`, its path is a secret.
    pub(crate) fn signed_in_site(&self) -> &Site {
        match &self.mode {
            Mode::Local { signed_in_site, .. } => signed_in_site,
            Mode::MultiUser(_) => &self.site,
        }
    }

    /// `None` unless this is `yard ui` on a `yard dev` cluster.
    pub(crate) fn dev_providers(&self) -> Option<&DevProviders> {
        match &self.mode {
            Mode::Local { dev_providers, .. } => dev_providers.as_ref(),
            Mode::MultiUser(_) => None,
        }
    }

    /// The session cookie of a request. It is accepted only on the [`Self::signed_in_site`].
    pub(crate) fn session_cookie<'a>(&self, headers: &'a HeaderMap) -> Option<SessionSecret<'a>> {
        let is_signed_in_site = self.site.base_path() == self.signed_in_site().base_path();
        self.site
            .cookie_value(headers, SESSION_COOKIE)
            .filter(|_| is_signed_in_site)
            .map(SessionSecret::Cookie)
    }

    /// The session for a bearer token. The caller must still [`authenticate`] that session.
    pub(crate) fn session_for_token(&self, secret: &str) -> Result<Arc<Session>> {
        let invalid_token_error = |fix| WebError::unauthenticated("the token is not valid", fix);
        match &self.mode {
            Mode::Local { token, session, .. } if sha256(token) == sha256(secret) => {
                Ok(Arc::clone(session))
            }
            Mode::Local { .. } => Err(invalid_token_error("use the one that `yard ui` printed")),
            Mode::MultiUser(portal) => {
                // The addresses in a credential are ignored: they could name any host.
                let credential = Credential::parse(secret)
                    .map_err(|_| invalid_token_error("create one with `yard portal token`"))?;
                portal.new_session(credential.identity)
            }
        }
    }
}

impl MultiUserPortal {
    /// Creates a session that calls the coordinators with a user's certificate.
    pub(crate) fn new_session(&self, identity: Identity) -> Result<Arc<Session>> {
        let service_options = (self.service_options)()?;
        let certificate = identity.certificate_info().clone();
        let is_same_cluster =
            identity.trust().fingerprint() == service_options.identity.trust().fingerprint();
        // `members_index` is the version of the client's coordinator list. A service is not allowed
        // to fetch a newer list, so `service_options` has the maximum version. A user is allowed
        // to, so reset the version.
        let client = Client::connect(&Options { identity, members_index: 0, ..service_options })
            .ok()
            .filter(|_| is_same_cluster);
        let message = "the token has expired, or belongs to another cluster";
        let client =
            client.ok_or_else(|| WebError::unauthenticated(message, "create a new one"))?;
        Ok(Session::new(client, certificate.principal.numeric_id(), certificate.not_after_wall_ms))
    }
}

/// The authenticated user who views a page or calls the REST API, whatever their role, with a
/// connection that uses their certificate.
#[derive(Clone)]
pub(crate) struct AuthenticatedUser {
    cluster: Cluster,
    pub(crate) app: Arc<App>,
    pub(crate) session: Arc<Session>,
    pub(crate) user: v1::User,
    /// The requested path and query, relative to the site.
    pub(crate) relative_url: String,
    /// If the request is an open page's poll for an update, the hash of that page's content; see
    /// [`PAGE_VERSION_HEADER`].
    pub(crate) page_version: Option<String>,
    /// For a posted form, the text from which the ids of its requests to the cluster are derived.
    /// With it, a form whose first result was lost can be sent again.
    pub(crate) request_id: Option<String>,
    warnings: Arc<Mutex<BTreeSet<String>>>,
}

impl Deref for AuthenticatedUser {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl AuthenticatedUser {
    /// Adds to the warnings that the response shows.
    pub(crate) fn add_warnings(&self, texts: impl IntoIterator<Item = String>) {
        self.warnings.lock().extend(texts);
    }

    pub(crate) fn clear_warnings(&self) {
        self.warnings.lock().clear();
    }

    /// The warnings so far.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.lock().iter().cloned().collect()
    }

    pub(crate) fn has_role(&self, role: Role, workspace: &str) -> bool {
        role_in(&self.user.grants, workspace) >= role
    }

    /// Whether the user is at least an operator of the whole cluster, not only of a workspace.
    pub(crate) fn is_operator(&self) -> bool {
        self.user
            .grants
            .iter()
            .any(|grant| grant.workspace.is_empty() && grant.role() >= Role::Operator)
    }

    pub(crate) fn can_submit(&self) -> bool {
        self.user.grants.iter().any(|grant| grant.role() >= Role::User)
    }
}

impl FromRequestParts<Arc<App>> for AuthenticatedUser {
    type Rejection = WebError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<AuthenticatedUser> {
        let not_signed_in_error =
            || WebError::unauthenticated("you are not signed in", /* fix */ "");
        let bearer = site::bearer_token(&parts.headers).map(SessionSecret::Bearer);
        let secret =
            bearer.or(app.session_cookie(&parts.headers)).ok_or_else(not_signed_in_error)?;
        let (session, is_new_session) = match (app.sessions.get_and_touch(secret), secret) {
            (Some(session), _) => (session, false),
            (None, SessionSecret::Bearer(token)) => (app.session_for_token(token)?, true),
            (None, SessionSecret::Cookie(_)) => {
                let reason = app.sessions.end_reason(secret);
                let reason = reason
                    .unwrap_or("your sign-in has expired, or the portal has restarted".into());
                return Err(WebError::unauthenticated(reason, /* fix */ ""));
            }
        };
        let user = authenticate(&session).await.inspect_err(|error| {
            if error.status == StatusCode::UNAUTHORIZED {
                app.sessions.end(secret, &error.message);
            }
        })?;
        // The tabs of a browser share one cookie. This error makes a tab reload its whole page.
        if site::header(&parts.headers, PAGE_USER_HEADER)
            .is_some_and(|id| id != user.id.to_string())
        {
            return Err(WebError::unauthenticated("another user has signed in", /* fix */ ""));
        }
        if is_new_session {
            app.sessions.insert(secret, Arc::clone(&session));
        }
        let warnings = Arc::<Mutex<BTreeSet<String>>>::default();
        let shared_warnings = Arc::clone(&warnings);
        let on_notice = Arc::new(move |notice| {
            shared_warnings.lock().extend(match notice {
                Notice::Note(text) | Notice::Warning(text) => Some(text),
                Notice::RetryNote(advice) | Notice::RetryWarning(advice) => Some(advice.summary()),
                _ => None,
            });
        });
        Ok(AuthenticatedUser {
            cluster: Cluster::with_client(
                session.client.clone(),
                ConnectOptions { on_notice, ..Default::default() },
            ),
            app: Arc::clone(app),
            session,
            user,
            relative_url: parts.uri.to_string().trim_start_matches('/').into(),
            page_version: site::header(&parts.headers, PAGE_VERSION_HEADER).map(String::from),
            request_id: parts.extensions.get().map(|SubmissionId(id)| id.clone()),
            warnings,
        })
    }
}

/// Fetches the session's user from the coordinators. Every request does so, so that disabling a
/// user or changing a role takes effect immediately.
async fn authenticate(session: &Session) -> Result<v1::User> {
    if session.expires_wall_ms <= yard_sdk::now_wall_ms() {
        return Err(WebError::unauthenticated("your sign-in has expired", /* fix */ ""));
    }
    match session.client.who_am_i(v1::WhoAmIRequest {}).await {
        Err(ClientError::Denied(refusal)) => {
            Err(WebError::unauthenticated(&refusal.message, /* fix */ ""))
        }
        result => Ok(result?.user.unwrap_or_default()),
    }
}

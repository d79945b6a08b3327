//! Signing in and out. Every way of signing in ends with a token that becomes a session.

use crate::api;
use crate::app::{App, Mode, SESSION_COOKIE, Shared};
use crate::device::{Approval, Poll};
use crate::error::{Result, WebError};
use crate::html::{self, layout};
use crate::input::{self, Query, with_query};
use crate::oidc::{Flow, Grant, Oidc, UNVERIFIED, refused};
use crate::sessions::{Secret, lock, new_secret, sha256};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use maud::html;
use serde::Deserialize;
use std::sync::Arc;
use yard_client::{Client, ClientError, INVALID_ARGUMENT};
use yard_common::limits::SESSION_LIFE_MS;
use yard_present::output::Tone;
use yard_proto::v1;
use yard_runtime::identity::{Token, TokenError, TokenKind};

const FLOW_COOKIE: &str = "sign-in";
const FLOW_LIFE_MS: u64 = 900_000;
const BODY_BYTES_MAX: usize = 16 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    token: String,
    /// The page to open afterwards.
    next: String,
    state: String,
    code: String,
    error: Option<String>,
    error_description: Option<String>,
}

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/login", get(show).post(submit))
        .route("/logout", post(sign_out))
        .route("/auth/start", get(start))
        .route("/auth/callback", get(callback))
        .route("/auth/device", post(start_device))
        .route("/auth/device/token", post(poll_device))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The sign-in page. The script copies the token of a link from its fragment into the form, so
/// neither a proxy's log nor a chat's link preview gets to use it.
pub(crate) fn page(app: &App, next: &str, problem: &str) -> Response {
    let command =
        if matches!(app.mode, Mode::Local { .. }) { "yard ui" } else { "yard portal link" };
    let has_sso = sso(app).is_ok();
    let start = with_query("auth/start", &[("next", next)]);
    let body = html! {
        @if !problem.is_empty() { (html::banner(Tone::Plain, problem)) }
        @if has_sso { a.button.primary href=(start) { "Sign in with single sign-on" } }
        form.stack method="post" action="login" {
            input type="hidden" name="next" value=(next);
            label {
                span { "Link or token from " code { (command) } }
                input #token type="password" name="token" required autocomplete="off";
            }
            button.primary[!has_sso] { "Sign in" }
        }
    };
    layout::bare_page(&app.site, "Sign in to Trainyard", body)
}

async fn show(State(app): State<Arc<App>>, Query(fields): Query<Fields>) -> Response {
    page(&app, &fields.next, "")
}

async fn submit(State(app): State<Arc<App>>, body: Bytes) -> Result<Response> {
    let Fields { token, next, .. } = input::form(&body)?;
    let token = token.trim().rsplit(['#', '=']).next().unwrap_or_default();
    match Token::parse_for(TokenKind::Sso, token) {
        Ok(_) => confirm_link(&app, token).await,
        Err(error @ (TokenError::Parts(_) | TokenError::Damaged(_))) => {
            Err(WebError::unauthenticated(error.to_string(), ""))
        }
        Err(_) => with_token(&app, token, &next, Vec::new()).await,
    }
}

/// Starts a sign-in that redeems a link from `yard user sso`. It takes a second click, because the
/// content security policy lets no form lead to the identity provider.
async fn confirm_link(app: &App, token: &str) -> Result<Response> {
    let (cookie, url) = begin_flow(app, "", token).await?;
    let body = html! {
        p {
            "The account with which you sign in next is linked to the Trainyard user for whom this "
            "link was created. Continue only if your administrator sent it to you."
        }
        a.button.primary href=(url) { "Sign in with single sign-on" }
    };
    let page = layout::bare_page(&app.site, "Link your account", body);
    Ok(([(SET_COOKIE, cookie)], page).into_response())
}

/// Signs a browser in. Its first page shows the warnings.
pub(crate) async fn with_token(
    app: &App,
    token: &str,
    next: &str,
    warnings: Vec<String>,
) -> Result<Response> {
    let (session, life_ms) = match &app.mode {
        Mode::Local { .. } => (app.session_of(token)?, *SESSION_LIFE_MS.end()),
        Mode::Shared(shared) => {
            let login = yard_client::login_at_any(&(shared.service)()?.addresses, token).await;
            let message = "this link is incomplete, has expired or was already used";
            let login = login.map_err(|error| match error {
                ClientError::Unreachable(_) | ClientError::TimedOut(_) => error.into(),
                _ => WebError::unauthenticated(message, "create a new one with `yard portal link`"),
            })?;
            tracing::info!(user = login.name, "user signed in");
            let mut session = shared.session(login.identity)?;
            let own = Arc::get_mut(&mut session).expect("the session is new");
            own.expires_wall_ms =
                own.expires_wall_ms.min(yard_sdk::now_wall_ms() + shared.session_ms);
            (session, shared.session_ms)
        }
    };
    lock(&session.flash).extend(warnings.into_iter().map(|text| (Tone::Plain, text)));
    let secret = new_secret();
    app.sessions.insert(Secret::Cookie(&secret), session);
    let cookie = app.home().set_cookie(SESSION_COOKIE, &secret, life_ms);
    Ok(([(SET_COOKIE, cookie)], app.home().redirect(next)).into_response())
}

async fn sign_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    if let Some(secret) = app.session_cookie(&headers) {
        app.sessions.remove(secret);
    }
    ([(SET_COOKIE, app.site.set_cookie(SESSION_COOKIE, "", 0))], app.site.redirect("login"))
        .into_response()
}

async fn start(State(app): State<Arc<App>>, Query(fields): Query<Fields>) -> Result<Response> {
    let (cookie, url) = begin_flow(&app, &fields.next, "").await?;
    Ok(([(SET_COOKIE, cookie)], Redirect::to(&url)).into_response())
}

/// The cookie of a new sign-in, and the provider's page for it. The cookie holds a random value,
/// the page to open afterwards, and the token of any link.
async fn begin_flow(app: &App, next: &str, link_token: &str) -> Result<(String, String)> {
    let seed = format!("{}.{}.{link_token}", new_secret(), BASE64URL_NOPAD.encode(next.as_bytes()));
    let url = sso(app)?.1.authorization_url(&Flow::new(&seed)).await?;
    Ok((app.site.set_cookie(FLOW_COOKIE, &seed, FLOW_LIFE_MS), url))
}

async fn callback(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Query(fields): Query<Fields>,
) -> Result<Response> {
    let (shared, oidc) = sso(&app)?;
    let seed = app
        .site
        .cookie(&headers, FLOW_COOKIE)
        .filter(|seed| sha256(Flow::new(seed).state) == sha256(&fields.state));
    let seed = seed.ok_or_else(|| {
        refused("the sign-in took too long, or began elsewhere; try again".into())
    })?;
    if let Some(error) = fields.error {
        return Grant::Refused { error, error_description: fields.error_description }.issued();
    }
    let user = oidc.redeem_code(&Flow::new(seed), &fields.code).await?;
    let mut parts = seed.splitn(3, '.').skip(1);
    let next = BASE64URL_NOPAD.decode(parts.next().unwrap_or_default().as_bytes());
    let link_token =
        parts.next().filter(|text| !text.is_empty()).map(|text| v1::Secret { text: text.into() });
    let user = v1::SignInRequest { link_token, ..user };
    let Approval { token, warnings, .. } = approve(shared, user, shared.session_ms).await?;
    with_token(&app, &token, &String::from_utf8_lossy(&next.unwrap_or_default()), warnings).await
}

async fn start_device(State(app): State<Arc<App>>) -> Result<Response> {
    Ok(api::json(&sso(&app)?.1.start_device().await?))
}

async fn poll_device(State(app): State<Arc<App>>, code: String) -> Result<Response> {
    let (shared, oidc) = sso(&app)?;
    let answer = match oidc.poll_device(&code).await? {
        Grant::Refused { error, .. } if error == "authorization_pending" => Poll::Pending,
        Grant::Refused { error, .. } if error == "slow_down" => Poll::SlowDown,
        grant => {
            let user = oidc.identify(grant.issued()?, None).await?;
            Poll::Approved(approve(shared, user, oidc.config.login_ms).await?)
        }
    };
    Ok(api::json(&answer))
}

/// Has the cluster find or create the user, and issue their token.
async fn approve(shared: &Shared, user: v1::SignInRequest, life_ms: u64) -> Result<Approval> {
    let service = (shared.service)()?;
    let request = v1::SignInRequest { life_ms, ..user };
    let answer = Client::connect(&service)?.sign_in(request.clone()).await;
    let answer = answer.map_err(|error| refused(explain(&request, &error)))?;
    for problem in &answer.warnings {
        tracing::warn!(subject = request.subject, problem, "part of a sign-in had no effect");
    }
    let token = answer.token.unwrap_or_default().text;
    Ok(Approval { token, coordinators: service.addresses, warnings: answer.warnings })
}

/// Why the cluster refused a sign-in, with the subject that an admin needs to link the account.
fn explain(request: &v1::SignInRequest, error: &ClientError) -> String {
    let account = yard_present::view::sso::account(&request.subject);
    let is_invalid =
        matches!(error, ClientError::Refused(refusal) if refusal.status == INVALID_ARGUMENT);
    if request.link_token.is_some() {
        format!("cannot use the link from `yard user sso`: {error} (you are {account})")
    } else if request.user.is_empty() && is_invalid {
        format!("{UNVERIFIED} (you are {account})")
    } else {
        let settings = "the name comes from oidc.name_claim, and the roles from oidc.groups";
        format!("{:?}: {error} (you are {account}; {settings})", request.user)
    }
}

fn sso(app: &App) -> Result<(&Shared, &Oidc)> {
    if let Mode::Shared(shared) = &app.mode
        && let Some(oidc) = &shared.oidc
    {
        return Ok((shared, oidc));
    }
    let fix = "ask an admin for a token from `yard user invite`";
    Err(WebError::new(StatusCode::NOT_FOUND, "this portal has no single sign-on", fix))
}

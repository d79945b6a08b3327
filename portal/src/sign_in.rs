//! Signing in and out. Every way of signing in ends with a token that becomes a session.

use crate::api;
use crate::app::{App, Mode, SESSION_COOKIE, Shared};
use crate::device::{Approval, Poll};
use crate::error::{Result, WebError};
use crate::html::{self, layout};
use crate::input::{self, Query, with_query};
use crate::oidc::{Flow, Grant, Oidc, refused};
use crate::sessions::{new_secret, sha256};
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
use yard_client::{Client, ClientError};
use yard_common::limits::SESSION_LIFE_MS;
use yard_present::output::Tone;
use yard_proto::v1;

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
    let (has_sso, start) = (sso(app).is_ok(), with_query("auth/start", &[("next", next)]));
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
    with_token(&app, token.trim().rsplit(['#', '=']).next().unwrap_or_default(), &next).await
}

pub(crate) async fn with_token(app: &App, token: &str, next: &str) -> Result<Response> {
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
    let secret = new_secret();
    app.sessions.insert(&secret, session);
    Ok((
        [(SET_COOKIE, app.site.set_cookie(SESSION_COOKIE, &secret, life_ms))],
        app.site.redirect(next),
    )
        .into_response())
}

async fn sign_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    app.sessions.remove(app.site.cookie(&headers, SESSION_COOKIE).unwrap_or_default());
    ([(SET_COOKIE, app.site.set_cookie(SESSION_COOKIE, "", 0))], app.site.redirect("login"))
        .into_response()
}

async fn start(State(app): State<Arc<App>>, Query(fields): Query<Fields>) -> Result<Response> {
    let seed = format!("{}.{}", new_secret(), BASE64URL_NOPAD.encode(fields.next.as_bytes()));
    let url = sso(&app)?.1.authorization_url(&Flow::new(&seed)).await?;
    Ok(([(SET_COOKIE, app.site.set_cookie(FLOW_COOKIE, &seed, FLOW_LIFE_MS))], Redirect::to(&url))
        .into_response())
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
    let token = approve(shared, user, shared.session_ms).await?.token;
    let next =
        seed.split_once('.').and_then(|(_, next)| BASE64URL_NOPAD.decode(next.as_bytes()).ok());
    with_token(&app, &token, &String::from_utf8_lossy(&next.unwrap_or_default())).await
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
    let name = user.user.clone();
    let answer = Client::connect(&service)?.sign_in(v1::SignInRequest { life_ms, ..user }).await;
    let settings = "the name comes from oidc.name_claim, and the roles from oidc.groups";
    let token = answer
        .map_err(|error| refused(format!("{name:?}: {error} ({settings})")))?
        .token
        .unwrap_or_default()
        .text;
    Ok(Approval { token, coordinators: service.addresses })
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

//! Authenticates the caller of every request, and checks that the caller may use the RPC at all.
//!
//! **Invariants.** An RPC that is not in the permission table is refused. The caller is identified
//! only by the verified certificate of the connection, and is checked again on every request: the
//! certificate must be neither expired nor revoked, and its principal must still exist and be
//! enabled. A coordinator that has just started and has not caught up neither admits nor denies
//! users and agents: it reports that it is unavailable. Later, it denies them only on a state that
//! reflects every acknowledged write.

mod denials;
mod permissions;
mod request_buffer;
mod streams;
mod unauthenticated;

use crate::api::shared::refusal::Refusal;
use crate::data_dir::FIRST_INCARNATION;
use crate::env::run_blocking;
use crate::member::LocalCoordinator;
use crate::member::user_limits::UserPermit;
use crate::metrics;
use crate::provisioning::program;
use denials::DenialChecker;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use permissions::{Permission, counts_toward_user_limit, required_permission};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Request, Status};
use tower::{Layer, Service};
use unauthenticated::{CallPermit, SizeLimitedBody, UnauthenticatedCallLimiter};
use yard_common::ErrorCode;
use yard_common::id::{Incarnation, MemberId, NodeId, PrincipalId};
use yard_common::limits::UNAUTHENTICATED_CALL_TIMEOUT_MS;
use yard_common::version::PEER_VERSION_MIN;
use yard_core::command::{Object, Role};
use yard_core::feature::FEATURE_LEVEL_MIN;
use yard_core::state::State;
use yard_proto::convert::error::{ErrorStatus, VALID_FROM_KEY};
use yard_proto::{INCARNATION_HEADER, MEMBERSHIP_INDEX_HEADER};
use yard_runtime::identity::{CertificateInfo, Principal};
use yard_runtime::tls::ConnectionInfo;

const PLAIN_TEXT: &str = "text/plain";

/// The authenticated caller. Stored in the extensions of every request.
#[derive(Clone, Debug)]
pub(crate) struct ApiCaller {
    certificate: Option<Arc<CertificateInfo>>,
    /// The permission that the called RPC requires, kept so that it can be checked again.
    required_permission: Permission,
}

impl ApiCaller {
    /// The caller of a request. For a request that has not passed through [`AuthLayer`], returns a
    /// caller without a certificate, which fails every check.
    pub(crate) fn from_request<T>(request: &Request<T>) -> ApiCaller {
        let caller = request.extensions().get::<ApiCaller>().cloned();
        caller.unwrap_or(ApiCaller {
            certificate: None,
            required_permission: Permission::AuthenticatedNonService,
        })
    }

    /// The calling user or service; both have a `Principal::User`. Fails for any other kind of
    /// caller.
    pub(crate) fn user(&self) -> Result<PrincipalId, Refusal> {
        match self.principal() {
            Some(Principal::User(id)) => Ok(id),
            Some(Principal::Member(_) | Principal::Node(_)) | None => {
                Err(wrong_caller_kind("a user"))
            }
        }
    }

    /// The node of the calling agent. Fails for any other kind of caller.
    pub(crate) fn node(&self) -> Result<NodeId, Refusal> {
        match self.principal() {
            Some(Principal::Node(id)) => Ok(id),
            Some(Principal::Member(_) | Principal::User(_)) | None => {
                Err(wrong_caller_kind("an agent"))
            }
        }
    }

    /// The calling coordinator. Fails for any other kind of caller.
    pub(crate) fn member(&self) -> Result<MemberId, Refusal> {
        match self.principal() {
            Some(Principal::Member(id)) => Ok(id),
            Some(Principal::Node(_) | Principal::User(_)) | None => {
                Err(wrong_caller_kind("a coordinator"))
            }
        }
    }

    /// Checks the caller's certificate and permission again, for a long-running call.
    pub(crate) fn reauthorize(&self, coordinator: &LocalCoordinator) -> Result<(), Refusal> {
        check_permission(coordinator, self.required_permission, self.certificate.as_deref())
    }

    /// The identity from the caller's certificate. Fails if the caller has no certificate.
    pub(crate) fn certificate(&self) -> Result<Arc<CertificateInfo>, Refusal> {
        self.certificate
            .clone()
            .ok_or_else(|| wrong_caller_kind("authenticated with a certificate"))
    }

    fn principal(&self) -> Option<Principal> {
        self.certificate.as_ref().map(|certificate| certificate.principal)
    }
}

fn wrong_caller_kind(expected: &str) -> Refusal {
    Refusal::new(
        Code::PermissionDenied,
        ErrorCode::NotAllowed,
        format!("the caller must be {expected}"),
    )
}

/// A Tower layer that adds authentication to a service.
#[derive(Clone)]
pub(crate) struct AuthLayer {
    coordinator: Arc<LocalCoordinator>,
    unauthenticated_limiter: UnauthenticatedCallLimiter,
    denial_checker: DenialChecker,
}

impl AuthLayer {
    /// Creates the layer for this coordinator.
    pub(crate) fn new(coordinator: Arc<LocalCoordinator>) -> AuthLayer {
        let unauthenticated_limiter = UnauthenticatedCallLimiter::default();
        let denial_checker = DenialChecker::new(Arc::clone(&coordinator));
        AuthLayer { coordinator, unauthenticated_limiter, denial_checker }
    }
}

/// Authenticates the calls of a service.
#[derive(Clone)]
pub(crate) struct AuthService<S> {
    coordinator: Arc<LocalCoordinator>,
    unauthenticated_limiter: UnauthenticatedCallLimiter,
    denial_checker: DenialChecker,
    inner: S,
}

impl<S> Layer<S> for AuthLayer {
    type Service = AuthService<S>;

    fn layer(&self, inner: S) -> AuthService<S> {
        let coordinator = Arc::clone(&self.coordinator);
        let unauthenticated_limiter = self.unauthenticated_limiter.clone();
        let denial_checker = self.denial_checker.clone();
        AuthService { coordinator, unauthenticated_limiter, denial_checker, inner }
    }
}

impl<S> Service<http::Request<Body>> for AuthService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<http::Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let coordinator = &self.coordinator;
        let connection = request.extensions().get::<ConnectionInfo>().cloned();
        let peer = connection.as_ref().and_then(|connection| connection.authenticated_peer.clone());
        if request.method() == http::Method::GET || request.version() != http::Version::HTTP_2 {
            return self.serve_non_grpc(&request, connection).map(Ok).boxed();
        }
        let admission = self.admit(&request, connection.as_ref());
        let Admission { required, is_provisionally_denied, unauthenticated_permit } =
            match admission {
                Ok(admission) => admission,
                Err(refusal) => {
                    return std::future::ready(Ok(refusal_response(coordinator, refusal))).boxed();
                }
            };
        // Calls that need no certificate have tight limits on their size and duration.
        let time_limit = (required == Permission::Anonymous)
            .then(|| Duration::from_millis(UNAUTHENTICATED_CALL_TIMEOUT_MS));
        if time_limit.is_some() {
            request = request.map(|body| Body::new(SizeLimitedBody::new(body)));
        }
        let counts_toward_limit = counts_toward_user_limit(request.uri().path());
        let limited_user = peer.as_ref().and_then(|peer| match peer.principal {
            Principal::User(id) => Some(id).filter(|_| counts_toward_limit),
            Principal::Member(_) | Principal::Node(_) => None,
        });
        let api_caller = ApiCaller { certificate: peer, required_permission: required };
        request.extensions_mut().insert(api_caller.clone());
        let coordinator = Arc::clone(coordinator);
        let denial_checker = is_provisionally_denied.then(|| self.denial_checker.clone());
        // Use the service that `poll_ready` was called on, and leave its clone for the next call.
        let replacement = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, replacement);
        let respond = async move {
            let _unauthenticated_permit = unauthenticated_permit;
            if let Some(denial_checker) = denial_checker
                && let Err(refusal) = denial_checker.authorize_on_fresh_state(&api_caller).await
            {
                return Ok(refusal_response(&coordinator, refusal));
            }
            let _user_permit = match limited_user {
                Some(user) => {
                    match acquire_user_permit(&coordinator, &api_caller, user, &mut request).await {
                        Ok(user_permit) => Some(user_permit),
                        Err(refusal) => return Ok(refusal_response(&coordinator, refusal)),
                    }
                }
                None => None,
            };
            let response_future = inner.call(request);
            let mut response = match time_limit {
                None => response_future.await?,
                Some(time_limit) => match timeout(time_limit, response_future).await {
                    Ok(response) => response?,
                    Err(_) => Status::deadline_exceeded("the request timed out").into_http(),
                },
            };
            let status = Status::from_header_map(response.headers());
            // If the headers have no status, the call has started successfully, though it may fail
            // later.
            coordinator.counters.count_call(status.map_or(Code::Ok, |status| status.code()));
            add_membership_headers(&coordinator, &mut response);
            Ok(response)
        };
        respond.boxed()
    }
}

/// The result of the checks of a gRPC call that need no waiting.
struct Admission {
    required: Permission,
    /// Whether the local state denies the caller. The call then proceeds only if a fresh state
    /// admits the caller.
    is_provisionally_denied: bool,
    unauthenticated_permit: Option<CallPermit>,
}

impl<S> AuthService<S> {
    /// Checks on the local state that the peer of `connection` may make this call.
    fn admit(
        &self,
        request: &http::Request<Body>,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Admission, Refusal> {
        let Some(required) = required_permission(request.uri().path()) else {
            let message = format!(
                "unknown RPC method: version {} works with clients from {PEER_VERSION_MIN} on; \
                 upgrade whichever is older",
                self.coordinator.build.version
            );
            return Err(Refusal::new(Code::Unimplemented, ErrorCode::VersionTooOld, message));
        };
        let peer = connection.and_then(|connection| connection.authenticated_peer.as_deref());
        let is_provisionally_denied = match check_permission(&self.coordinator, required, peer) {
            Ok(()) => false,
            Err(refusal) if self.denial_checker.may_be_outdated(&refusal, required, peer) => true,
            Err(refusal) => return Err(refusal),
        };
        check_incarnation(&self.coordinator, required, request.headers())?;
        let unauthenticated_permit = self.acquire_unauthenticated_permit(connection)?;
        Ok(Admission { required, is_provisionally_denied, unauthenticated_permit })
    }

    /// Serves a request that is not a gRPC call: a download of the `yard` program, or a request for
    /// a monitoring endpoint. Only the download may use HTTP/1.1.
    fn serve_non_grpc(
        &self,
        request: &http::Request<Body>,
        connection: Option<ConnectionInfo>,
    ) -> BoxFuture<'static, http::Response<Body>> {
        let coordinator = Arc::clone(&self.coordinator);
        let path = request.uri().path().to_string();
        let format = metrics::Format::from_request(request);
        let is_http2 = request.version() == http::Version::HTTP_2;
        let is_download =
            request.method() == http::Method::GET && path.starts_with(program::PATH_PREFIX);
        let permit = if is_download {
            self.acquire_unauthenticated_permit(connection.as_ref())
        } else {
            Ok(None)
        };
        let respond = async move {
            let mut response = match (connection, permit) {
                (_, Err(refusal)) => {
                    text_response(503, PLAIN_TEXT, format!("{}\n", refusal.message()))
                }
                (Some(connection), Ok(_permit)) if is_download => {
                    program::serve(coordinator, path, connection).await
                }
                (connection, Ok(_)) if is_http2 => {
                    let peer = connection.and_then(|connection| connection.authenticated_peer);
                    serve_monitoring_endpoint(coordinator, &path, peer.as_deref(), format).await
                }
                (_, Ok(_)) => text_response(505, PLAIN_TEXT, "use HTTP/2\n".into()),
            };
            if !is_http2 {
                let close = http::HeaderValue::from_static("close");
                response.headers_mut().insert(http::header::CONNECTION, close);
            }
            response
        };
        respond.boxed()
    }

    /// Acquires a permit for a caller without a certificate. Other callers need none.
    fn acquire_unauthenticated_permit(
        &self,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Option<CallPermit>, Refusal> {
        let Some(anonymous_connection) =
            connection.filter(|connection| connection.authenticated_peer.is_none())
        else {
            return Ok(None);
        };
        match self.unauthenticated_limiter.try_acquire(anonymous_connection.address) {
            Some(permit) => Ok(Some(permit)),
            None => {
                let message = "too many concurrent calls on a connection without a certificate";
                Err(Refusal::without_error_code(Code::ResourceExhausted, message))
            }
        }
    }
}

/// Buffers a user's request, and waits for a permit from the user's limit on concurrent calls.
async fn acquire_user_permit(
    coordinator: &LocalCoordinator,
    caller: &ApiCaller,
    user: PrincipalId,
    request: &mut http::Request<Body>,
) -> Result<UserPermit, Refusal> {
    let buffer_permit = coordinator
        .user_limits
        .try_reserve_buffer(user)
        .ok_or_else(request_buffer::buffer_limit_refusal)?;
    let body = std::mem::take(request.body_mut());
    *request.body_mut() = request_buffer::buffer_request(body, buffer_permit).await?;
    let call_permit = coordinator.user_limits.calls.acquire(user).await;
    // Check again: the caller's access may have been revoked during a long wait.
    caller.reauthorize(coordinator)?;
    Ok(call_permit)
}

fn refusal_response(coordinator: &LocalCoordinator, refusal: Refusal) -> http::Response<Body> {
    let status = Status::from(refusal);
    coordinator.counters.count_call(status.code());
    let mut response = status.into_http();
    add_membership_headers(coordinator, &mut response);
    response
}

/// Adds two headers. From the first, the log index of the current coordinator list, a client learns
/// whether its own list is outdated. The second, the incarnation, lets a client ignore this
/// coordinator if the cluster has since been restored elsewhere.
fn add_membership_headers(coordinator: &LocalCoordinator, response: &mut http::Response<Body>) {
    let headers = response.headers_mut();
    headers.insert(MEMBERSHIP_INDEX_HEADER, coordinator.raft.membership_index().0.into());
    headers.insert(INCARNATION_HEADER, coordinator.incarnation.0.into());
}

/// Refuses an RPC between coordinators if the caller is from another incarnation of the cluster,
/// even if its certificate is valid: such a coordinator must take no part in Raft or in
/// replication. A caller without the header is treated as being from the first incarnation.
fn check_incarnation(
    coordinator: &LocalCoordinator,
    required: Permission,
    headers: &http::HeaderMap,
) -> Result<(), Refusal> {
    let reported_incarnation =
        headers.get(INCARNATION_HEADER).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    let incarnation = reported_incarnation.map_or(FIRST_INCARNATION, Incarnation);
    if required != Permission::Coordinator || incarnation == coordinator.incarnation {
        return Ok(());
    }
    let message = format!(
        "coordinator {} belongs to cluster incarnation {}, and rejects callers from \
         incarnation {incarnation}",
        coordinator.id, coordinator.incarnation
    );
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::NotAMember, message))
}

fn check_permission(
    coordinator: &LocalCoordinator,
    required: Permission,
    peer: Option<&CertificateInfo>,
) -> Result<(), Refusal> {
    if required == Permission::Anonymous {
        return Ok(());
    }
    let Some(peer) = peer else {
        let message = "this call needs a certificate: log in or join with a token first";
        return Err(Refusal::without_error_code(Code::Unauthenticated, message));
    };
    let (_, state) = coordinator.raft.state();
    check_certificate(coordinator, &state, peer)?;
    if matches!(peer.principal, Principal::User(id) if state.services.contains(&id)) {
        let is_allowed = matches!(required, Permission::Service | Permission::UserOrService);
        let message = "a service may only receive its work and renew its certificate";
        let denied = || Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message);
        return if is_allowed { Ok(()) } else { Err(denied()) };
    }
    let is_allowed = match (required, peer.principal) {
        (Permission::Anonymous | Permission::AuthenticatedNonService, _) => true,
        (Permission::Agent, Principal::Node(_))
        | (Permission::Coordinator, Principal::Member(_)) => true,
        (Permission::AnyUser | Permission::UserOrService, Principal::User(_)) => true,
        (Permission::AnyWorkspace(role), Principal::User(id)) => {
            has_role_in_any_workspace(&state, id, role)
        }
        // The handler checks that the request is about the agent's own node.
        (Permission::AgentOrClusterRole(_), Principal::Node(_)) => true,
        (Permission::Cluster(role) | Permission::AgentOrClusterRole(role), Principal::User(id)) => {
            state
                .principals
                .get(id)
                .is_some_and(|user| user.has_role(role, /* workspace */ None))
        }
        _ => false,
    };
    if is_allowed { Ok(()) } else { Err(wrong_caller_kind(&describe_permission(required))) }
}

/// Describes the callers that have a permission, for an error message.
fn describe_permission(required: Permission) -> String {
    let user_with_role = |role: Role| match role {
        Role::Viewer => "a user with the role Viewer",
        Role::User => "a user with the role User",
        Role::Operator => "a user with the role Operator",
        Role::Admin => "a user with the role Admin",
    };
    match required {
        Permission::Anonymous | Permission::AuthenticatedNonService => {
            "authenticated with a certificate".into()
        }
        Permission::AnyUser => "a user".into(),
        Permission::Service => "a service".into(),
        Permission::UserOrService => "a user or a service".into(),
        Permission::AnyWorkspace(role) => format!("{} in a workspace", user_with_role(role)),
        Permission::Cluster(role) => format!("{} in the cluster", user_with_role(role)),
        Permission::AgentOrClusterRole(role) => {
            format!("the agent of the node, or {} in the cluster", user_with_role(role))
        }
        Permission::Agent => "the agent of a node".into(),
        Permission::Coordinator => "a coordinator".into(),
    }
}

fn has_role_in_any_workspace(state: &State, id: PrincipalId, role: Role) -> bool {
    let user = state.principals.get(id).filter(|user| !user.is_disabled);
    user.is_some_and(|user| user.role_grants.iter().any(|grant| grant.role >= role))
}

/// Checks that a certificate is neither expired nor revoked, and that its principal is still
/// active.
fn check_certificate(
    coordinator: &LocalCoordinator,
    state: &State,
    peer: &CertificateInfo,
) -> Result<(), Refusal> {
    let revoked_refusal = |subject: &str| {
        let message = format!("{subject} is disabled or revoked");
        Refusal::new(Code::Unauthenticated, ErrorCode::Revoked, message)
    };
    if !peer.is_unexpired(coordinator.env.wall_ms()) {
        let message = "the certificate has expired; log in or join again";
        return Err(ErrorStatus::without_error_code(Code::Unauthenticated, message)
            .with_metadata("expired", true)
            .into());
    }
    // Until this coordinator has caught up, its state may lack principals that were added after the
    // last snapshot, and include some that were revoked since. Other coordinators are admitted,
    // because catching up requires their calls.
    if !coordinator.catch_up.is_done() && !matches!(peer.principal, Principal::Member(_)) {
        return Err(Refusal::unavailable(
            "this coordinator has just started, and has not caught up yet; try again",
        ));
    }
    // Only a follower of the last release's leader sees such a level. It still serves nodes, whose
    // leases need a majority.
    if state.feature_level < FEATURE_LEVEL_MIN && matches!(peer.principal, Principal::User(_)) {
        return Err(Refusal::unavailable(format!(
            "this coordinator serves no requests below feature level {FEATURE_LEVEL_MIN}; run \
             `yard cluster raise-level`, or upgrade the leader"
        )));
    }
    if state.revocations.contains(&peer.serial) {
        return Err(revoked_refusal("the certificate"));
    }
    let is_active = match peer.principal {
        Principal::User(id) => match state.principals.get(id) {
            Some(user)
                if !user.is_disabled
                    && !user.accepts_certificate_issued_at(peer.issued_wall_ms()) =>
            {
                let message = "this user's certificates were revoked; log in again";
                let refused = ErrorStatus::new(Code::Unauthenticated, ErrorCode::Revoked, message);
                return Err(refused
                    .with_metadata(VALID_FROM_KEY, user.valid_from_wall_ms.unwrap_or(0))
                    .into());
            }
            user => user.is_some_and(|user| !user.is_disabled),
        },
        Principal::Node(id) => state.nodes.get(id).is_some(),
        Principal::Member(id) => return check_membership(coordinator, state, id),
    };
    let principal_name = || match peer.principal {
        Principal::User(id) => state.name_of(Object::User(id)),
        Principal::Node(id) => state.name_of(Object::Node(id)),
        Principal::Member(id) => state.name_of(Object::Member(id)),
    };
    if is_active { Ok(()) } else { Err(revoked_refusal(&principal_name())) }
}

/// Checks that a calling coordinator belongs to the cluster. A coordinator stops when it receives
/// the "was removed" error, so that error is returned only if the applied state confirms the
/// removal.
fn check_membership(
    coordinator: &LocalCoordinator,
    state: &State,
    id: MemberId,
) -> Result<(), Refusal> {
    let known_coordinators = coordinator.raft.peers();
    if known_coordinators.contains_key(&id) {
        return Ok(());
    }
    if state.has_left(id) {
        let message = format!("coordinator {id} was removed from the cluster");
        return Err(Refusal::new(Code::Unauthenticated, ErrorCode::NotAMember, message));
    }
    // If this coordinator is behind, it does not know the coordinators that joined since, and the
    // leader may be one of them. Ids only increase, so admit any id above the highest known one.
    if known_coordinators.last_key_value().is_none_or(|(highest_id, _)| id > *highest_id) {
        Ok(())
    } else {
        Err(Refusal::unavailable(format!("coordinator {id} is not known to this coordinator yet")))
    }
}

/// Serves the HTTP endpoints for liveness, readiness and Prometheus metrics.
async fn serve_monitoring_endpoint(
    coordinator: Arc<LocalCoordinator>,
    path: &str,
    peer: Option<&CertificateInfo>,
    format: metrics::Format,
) -> http::Response<Body> {
    let (status, content_type, text) = match path {
        "/healthz" => (200, PLAIN_TEXT, "ok\n".to_string()),
        "/readyz" if coordinator.is_ready() => (200, PLAIN_TEXT, "ready\n".to_string()),
        "/readyz" if coordinator.leader().is_none() => {
            (503, PLAIN_TEXT, "no leader is known\n".to_string())
        }
        "/readyz" | "/metrics" if !coordinator.catch_up.is_done() => {
            (503, PLAIN_TEXT, "not up to date yet\n".to_string())
        }
        "/metrics" => return serve_metrics(coordinator, peer, format).await,
        _ => (
            404,
            PLAIN_TEXT,
            "not found; the endpoints are /healthz, /readyz and /metrics\n".to_string(),
        ),
    };
    text_response(status, content_type, text)
}

async fn serve_metrics(
    coordinator: Arc<LocalCoordinator>,
    peer: Option<&CertificateInfo>,
    format: metrics::Format,
) -> http::Response<Body> {
    if check_permission(&coordinator, Permission::AuthenticatedNonService, peer).is_err() {
        return text_response(403, PLAIN_TEXT, "a client certificate is required\n".to_string());
    }
    let user = peer.and_then(|peer| match peer.principal {
        Principal::User(id) => Some(id),
        Principal::Node(_) | Principal::Member(_) => None,
    });
    // The series of a large cluster take long enough to delay the other calls on this thread.
    let env = Arc::clone(&coordinator.env);
    let render = move || std::io::Result::Ok(metrics::render(&coordinator, user, format));
    match run_blocking(&*env, render).await {
        Ok(text) => text_response(200, format.content_type(), text),
        Err(error) => text_response(503, PLAIN_TEXT, format!("cannot render metrics: {error}\n")),
    }
}

fn text_response(status: u16, content_type: &'static str, text: String) -> http::Response<Body> {
    let mut response = http::Response::new(Body::new(text));
    *response.status_mut() =
        http::StatusCode::from_u16(status).expect("the status codes above are valid");
    let content_type = http::HeaderValue::from_static(content_type);
    response.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
    response
}

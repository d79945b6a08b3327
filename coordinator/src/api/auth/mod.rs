//! Authentication and authorisation of every call: who is it, and may it make this call at all?
//!
//! **Invariants.** A call without a row in the table gets in nowhere. Who calls is known from the
//! verified certificate of the connection alone, and is judged anew at every request: by the
//! certificate's end, by revocations, and by whether the principal still exists and is enabled.
//! A member that has just started and has not caught up does not judge: it is unavailable.

mod permissions;
mod request_buffer;
mod streams;
mod unauthenticated;

use crate::api::shared::refusal::Refusal;
use crate::data_dir::FIRST_INCARNATION;
use crate::member::Member;
use crate::member::user_limits::UserPermit;
use crate::metrics;
use crate::provisioning::program;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use permissions::{Permission, permission, takes_a_turn};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Request, Status};
use tower::{Layer, Service};
use unauthenticated::{Bounded, CallPermit, UnauthenticatedLimits};
use yard_common::ErrorCode;
use yard_common::id::{Incarnation, MemberId, NodeId, PrincipalId};
use yard_common::limits::UNAUTHENTICATED_CALL_MS;
use yard_core::command::{Object, Role};
use yard_core::state::State;
use yard_proto::convert::error::{Refused, VALID_FROM};
use yard_proto::{INCARNATION, MEMBERS_INDEX};
use yard_runtime::identity::{Peer, Principal};
use yard_runtime::tls::Caller;

/// The content type of plain text.
const PLAIN: &str = "text/plain";

/// Who calls, once it is authenticated. In the extensions of every request.
#[derive(Clone, Debug)]
pub(crate) struct ApiCaller {
    peer: Option<Arc<Peer>>,
    need: Permission,
}

impl ApiCaller {
    /// Who makes a request.
    pub(crate) fn of<T>(request: &Request<T>) -> ApiCaller {
        let known = request.extensions().get::<ApiCaller>().cloned();
        known.unwrap_or(ApiCaller { peer: None, need: Permission::Known })
    }

    /// The user. Nobody else gets into calls that ask for one.
    pub(crate) fn user(&self) -> Result<PrincipalId, Refusal> {
        match self.principal() {
            Some(Principal::User(id)) => Ok(id),
            Some(Principal::Member(_) | Principal::Node(_)) | None => {
                Err(wrong_caller_kind("a user"))
            }
        }
    }

    /// The node whose agent calls.
    pub(crate) fn node(&self) -> Result<NodeId, Refusal> {
        match self.principal() {
            Some(Principal::Node(id)) => Ok(id),
            Some(Principal::Member(_) | Principal::User(_)) | None => {
                Err(wrong_caller_kind("an agent"))
            }
        }
    }

    /// The member.
    pub(crate) fn member(&self) -> Result<MemberId, Refusal> {
        match self.principal() {
            Some(Principal::Member(id)) => Ok(id),
            Some(Principal::Node(_) | Principal::User(_)) | None => {
                Err(wrong_caller_kind("a coordinator"))
            }
        }
    }

    /// Judges anew whether the call may be made, for one that goes on for long.
    pub(crate) fn admitted(&self, member: &Member) -> Result<(), Refusal> {
        check_permission(member, self.need, self.peer.as_deref())
    }

    /// Its certificate.
    pub(crate) fn peer(&self) -> Result<Arc<Peer>, Refusal> {
        self.peer.clone().ok_or_else(|| wrong_caller_kind("authenticated with a certificate"))
    }

    fn principal(&self) -> Option<Principal> {
        self.peer.as_ref().map(|peer| peer.principal)
    }
}

fn wrong_caller_kind(what: &str) -> Refusal {
    Refusal::new(
        Code::PermissionDenied,
        ErrorCode::NotAllowed,
        format!("the caller must be {what}"),
    )
}

/// Puts authentication before a service.
#[derive(Clone)]
pub(crate) struct AuthLayer {
    member: Arc<Member>,
    limits: UnauthenticatedLimits,
}

impl AuthLayer {
    /// That of a member.
    pub(crate) fn new(member: Arc<Member>) -> AuthLayer {
        AuthLayer { member, limits: UnauthenticatedLimits::default() }
    }
}

/// Authenticates the calls of a service.
#[derive(Clone)]
pub(crate) struct AuthService<S> {
    member: Arc<Member>,
    limits: UnauthenticatedLimits,
    inner: S,
}

impl<S> Layer<S> for AuthLayer {
    type Service = AuthService<S>;

    fn layer(&self, inner: S) -> AuthService<S> {
        let member = Arc::clone(&self.member);
        let limits = self.limits.clone();
        AuthService { member, limits, inner }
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
        let member = &self.member;
        let caller = request.extensions().get::<Caller>().cloned();
        let peer = caller.as_ref().and_then(|caller| caller.peer.clone());
        if request.method() == http::Method::GET || request.version() != http::Version::HTTP_2 {
            return self.serve_get(&request, caller).map(Ok).boxed();
        }
        let admitted = admit(member, request.uri().path(), peer.as_deref())
            .and_then(|need| same_incarnation(member, need, request.headers()).map(|()| need))
            .and_then(|need| Ok((need, self.permit(caller.as_ref())?)));
        let (need, permit) = match admitted {
            Ok(admitted) => admitted,
            Err(refusal) => return std::future::ready(Ok(refused(member, refusal))).boxed(),
        };
        // Whoever has no certificate gets little room and little time.
        let limit =
            (need == Permission::Token).then(|| Duration::from_millis(UNAUTHENTICATED_CALL_MS));
        if limit.is_some() {
            request = request.map(|body| Body::new(Bounded::new(body)));
        }
        let counts = takes_a_turn(request.uri().path());
        let user = peer.as_ref().and_then(|peer| match peer.principal {
            Principal::User(id) => Some(id).filter(|_| counts),
            Principal::Member(_) | Principal::Node(_) => None,
        });
        let who = ApiCaller { peer, need };
        request.extensions_mut().insert(who.clone());
        let member = Arc::clone(member);
        // The one that said that it is ready.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let counted = async move {
            let _permit = permit;
            let _turn = match user {
                Some(user) => match wait_for_turn(&member, &who, user, &mut request).await {
                    Ok(turn) => Some(turn),
                    Err(refusal) => return Ok(refused(&member, refusal)),
                },
                None => None,
            };
            let answer = inner.call(request);
            let mut response = match limit {
                None => answer.await?,
                Some(limit) => match timeout(limit, answer).await {
                    Ok(response) => response?,
                    Err(_) => Status::deadline_exceeded("the request timed out").into_http(),
                },
            };
            let status = Status::from_header_map(response.headers());
            // Without a status in the head the call has begun, and may fail later.
            member.metrics.call(status.map_or(Code::Ok, |status| status.code()));
            add_membership_headers(&member, &mut response);
            Ok(response)
        };
        counted.boxed()
    }
}

impl<S> AuthService<S> {
    /// Answers a request that is no gRPC call. HTTP/1.1 is allowed only for one download.
    fn serve_get(
        &self,
        request: &http::Request<Body>,
        caller: Option<Caller>,
    ) -> BoxFuture<'static, http::Response<Body>> {
        let member = Arc::clone(&self.member);
        let path = request.uri().path().to_string();
        let format = metrics::Format::of(request);
        let is_http2 = request.version() == http::Version::HTTP_2;
        let is_download =
            request.method() == http::Method::GET && path.starts_with(program::PATH_PREFIX);
        let permit = if is_download { self.permit(caller.as_ref()) } else { Ok(None) };
        let respond = async move {
            let mut response = match (caller, permit) {
                (_, Err(refusal)) => text_response(503, PLAIN, format!("{}\n", refusal.message())),
                (Some(caller), Ok(_permit)) if is_download => {
                    program::serve(member, path, caller).await
                }
                (caller, Ok(_)) if is_http2 => {
                    let peer = caller.and_then(|caller| caller.peer);
                    serve_plain_http(&member, &path, peer.as_deref(), format)
                }
                (_, Ok(_)) => text_response(505, PLAIN, "use HTTP/2\n".into()),
            };
            if !is_http2 {
                let close = http::HeaderValue::from_static("close");
                response.headers_mut().insert(http::header::CONNECTION, close);
            }
            response
        };
        respond.boxed()
    }

    /// Counts a call of somebody without a certificate; known callers are not counted.
    fn permit(&self, caller: Option<&Caller>) -> Result<Option<CallPermit>, Refusal> {
        let Some(stranger) = caller.filter(|caller| caller.peer.is_none()) else {
            return Ok(None);
        };
        match self.limits.enter(stranger.address) {
            Some(permit) => Ok(Some(permit)),
            None => {
                let message = "too many concurrent calls on a connection without a certificate";
                Err(Refusal::plain(Code::ResourceExhausted, message))
            }
        }
    }
}

/// Reads the request of a user, and waits for its turn.
async fn wait_for_turn(
    member: &Member,
    who: &ApiCaller,
    user: PrincipalId,
    request: &mut http::Request<Body>,
) -> Result<UserPermit, Refusal> {
    let room = member.user_limits.room(user).ok_or_else(request_buffer::no_room)?;
    let body = std::mem::take(request.body_mut());
    *request.body_mut() = request_buffer::read(body, room).await?;
    let turn = member.user_limits.calls.enter(user).await;
    // It may have waited for long.
    who.admitted(member)?;
    Ok(turn)
}

fn refused(member: &Member, refusal: Refusal) -> http::Response<Body> {
    let status = Status::from(refusal);
    member.metrics.call(status.code());
    let mut response = status.into_http();
    add_membership_headers(member, &mut response);
    response
}

/// Says as of which position of the log the members are, so that whoever knows an older list asks
/// for it, and of which incarnation of the cluster this one is, so that whoever knows a later one
/// does not believe it.
fn add_membership_headers(member: &Member, response: &mut http::Response<Body>) {
    let headers = response.headers_mut();
    headers.insert(MEMBERS_INDEX, member.raft.roster_index().0.into());
    headers.insert(INCARNATION, member.incarnation.0.into());
}

/// A member of another incarnation of the cluster is no part of this one: not of its consensus, and
/// not of anything else, whatever its certificate says. One that does not say is of the first.
fn same_incarnation(
    member: &Member,
    need: Permission,
    headers: &http::HeaderMap,
) -> Result<(), Refusal> {
    let told = headers.get(INCARNATION).and_then(|told| told.to_str().ok()?.parse::<u32>().ok());
    let incarnation = told.map_or(FIRST_INCARNATION, Incarnation);
    if need != Permission::Member || incarnation == member.incarnation {
        return Ok(());
    }
    let message = format!(
        "coordinator {} belongs to cluster incarnation {}, and rejects callers from \
         incarnation {incarnation}",
        member.id, member.incarnation
    );
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::NotAMember, message))
}

/// What the call needs, if a peer may make it.
fn admit(member: &Member, path: &str, peer: Option<&Peer>) -> Result<Permission, Refusal> {
    let Some(need) = permission(path) else {
        return Err(Refusal::plain(Code::Unimplemented, "unknown RPC method"));
    };
    check_permission(member, need, peer).map(|()| need)
}

fn check_permission(member: &Member, need: Permission, peer: Option<&Peer>) -> Result<(), Refusal> {
    if need == Permission::Token {
        return Ok(());
    }
    let Some(peer) = peer else {
        let message = "this call needs a certificate: log in or join with a token first";
        return Err(Refusal::plain(Code::Unauthenticated, message));
    };
    let (_, state) = member.raft.state();
    is_certificate_valid(member, &state, peer)?;
    if matches!(peer.principal, Principal::User(id) if state.services.contains(&id)) {
        let allowed = matches!(need, Permission::Service | Permission::UserOrService);
        let message = "a service may only receive its work and renew its certificate";
        let denied = || Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message);
        return if allowed { Ok(()) } else { Err(denied()) };
    }
    let allowed = match (need, peer.principal) {
        (Permission::Token | Permission::Known, _) => true,
        (Permission::Agent, Principal::Node(_)) | (Permission::Member, Principal::Member(_)) => {
            true
        }
        (Permission::User | Permission::UserOrService, Principal::User(_)) => true,
        (Permission::Somewhere(role), Principal::User(id)) => {
            has_role_in_any_workspace(&state, id, role)
        }
        // Which node is judged where the request is read.
        (Permission::AgentOrCluster(_), Principal::Node(_)) => true,
        (Permission::Cluster(role) | Permission::AgentOrCluster(role), Principal::User(id)) => {
            state.principals.get(id).is_some_and(|user| user.has(role, None))
        }
        _ => false,
    };
    if allowed { Ok(()) } else { Err(wrong_caller_kind(&needed(need))) }
}

fn needed(need: Permission) -> String {
    let user = |role: Role| match role {
        Role::Viewer => "a user with the role Viewer",
        Role::User => "a user with the role User",
        Role::Operator => "a user with the role Operator",
        Role::Admin => "a user with the role Admin",
    };
    match need {
        Permission::Token | Permission::Known => "authenticated with a certificate".into(),
        Permission::User => "a user".into(),
        Permission::Service => "a service".into(),
        Permission::UserOrService => "a user or a service".into(),
        Permission::Somewhere(role) => format!("{} in a workspace", user(role)),
        Permission::Cluster(role) => format!("{} in the cluster", user(role)),
        Permission::AgentOrCluster(role) => {
            format!("the agent of the node, or {} in the cluster", user(role))
        }
        Permission::Agent => "the agent of a node".into(),
        Permission::Member => "a coordinator".into(),
    }
}

fn has_role_in_any_workspace(state: &State, id: PrincipalId, role: Role) -> bool {
    let user = state.principals.get(id).filter(|user| !user.disabled);
    user.is_some_and(|user| user.grants.iter().any(|grant| grant.role >= role))
}

/// Whether a certificate still counts, and its principal still is one.
fn is_certificate_valid(member: &Member, state: &State, peer: &Peer) -> Result<(), Refusal> {
    let revoked = |what: &str| {
        let message = format!("{what} is disabled or revoked");
        Refusal::new(Code::Unauthenticated, ErrorCode::Revoked, message)
    };
    if !peer.is_current(member.env.wall_ms()) {
        let message = "the certificate has expired; log in or join again";
        return Err(Refused::plain(Code::Unauthenticated, message).with("expired", true).into());
    }
    // The state may lack whoever was added after the last snapshot, and know whoever was revoked
    // since. Other members come in: without them this one would never catch up.
    if !member.caught_up.is_done() && !matches!(peer.principal, Principal::Member(_)) {
        return Err(Refusal::unavailable(
            "this coordinator has just started, and has not caught up yet; try again",
        ));
    }
    if state.revocations.contains(&peer.serial) {
        return Err(revoked("the certificate"));
    }
    let exists = match peer.principal {
        Principal::User(id) => match state.principals.get(id) {
            Some(user) if !user.disabled && !user.counts(peer.issued_wall_ms()) => {
                let message = "this user's certificates were revoked; log in again";
                let refused = Refused::new(Code::Unauthenticated, ErrorCode::Revoked, message);
                return Err(refused.with(VALID_FROM, user.valid_from_wall_ms.unwrap_or(0)).into());
            }
            user => user.is_some_and(|user| !user.disabled),
        },
        Principal::Node(id) => state.nodes.get(id).is_some(),
        Principal::Member(id) => return is_member(member, state, id),
    };
    let name = || match peer.principal {
        Principal::User(id) => state.name_of(Object::User(id)),
        Principal::Node(id) => state.name_of(Object::Node(id)),
        Principal::Member(id) => state.name_of(Object::Member(id)),
    };
    if exists { Ok(()) } else { Err(revoked(&name())) }
}

/// Whether a member is one. It stops when it hears that it was removed, so that this is said by the
/// word of what is applied alone.
fn is_member(member: &Member, state: &State, id: MemberId) -> Result<(), Refusal> {
    let peers = member.raft.peers();
    if peers.contains_key(&id) {
        return Ok(());
    }
    if state.has_left(id) {
        let message = format!("coordinator {id} was removed from the cluster");
        return Err(Refusal::new(Code::Unauthenticated, ErrorCode::NotAMember, message));
    }
    // One that is behind does not know whoever joined since, and its leader may be one of them:
    // numbers only rise.
    if peers.last_key_value().is_none_or(|(last, _)| id > *last) {
        Ok(())
    } else {
        Err(Refusal::unavailable(format!("coordinator {id} is not known to this coordinator yet")))
    }
}

/// What is asked without gRPC: whether the member lives, whether it is of use, and its counters.
fn serve_plain_http(
    member: &Member,
    path: &str,
    peer: Option<&Peer>,
    format: metrics::Format,
) -> http::Response<Body> {
    let (status, kind, text) = match path {
        "/healthz" => (200, PLAIN, "ok\n".to_string()),
        "/readyz" if member.is_ready() => (200, PLAIN, "ready\n".to_string()),
        "/readyz" if member.leader().is_none() => (503, PLAIN, "no leader is known\n".to_string()),
        "/readyz" | "/metrics" if !member.caught_up.is_done() => {
            (503, PLAIN, "not up to date yet\n".to_string())
        }
        "/metrics" => match check_permission(member, Permission::Known, peer) {
            Ok(()) => (200, format.content_type(), metrics::text(member, format)),
            Err(_) => (403, PLAIN, "a client certificate is required\n".to_string()),
        },
        _ => (
            404,
            PLAIN,
            "not found; the endpoints are /healthz, /readyz and /metrics\n".to_string(),
        ),
    };
    text_response(status, kind, text)
}

fn text_response(status: u16, kind: &'static str, text: String) -> http::Response<Body> {
    let mut response = http::Response::new(Body::new(text));
    *response.status_mut() =
        http::StatusCode::from_u16(status).expect("the status codes above are valid");
    let kind = http::HeaderValue::from_static(kind);
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

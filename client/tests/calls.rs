//! Tests of the client against fake coordinators over real TLS connections: login, leader hints,
//! retries with the same request id, and timeouts.
#![allow(clippy::unwrap_used)]

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tonic::{Code, Request, Response, Status, async_trait};
use yard_client::{Client, ClientError, Options, WatchItem, login};
use yard_common::ErrorCode;
use yard_common::id::{ClusterId, MemberId, PrincipalId};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use yard_proto::v1::user_service_server::{UserService, UserServiceServer};
use yard_proto::v1::*;
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFETIME_MS, Identity, KeyWithCsr, Principal, Token, TokenKind,
    TokenSecret,
};
use yard_runtime::shutdown::{CancellationToken, TokioTasks};
use yard_runtime::tls::{ClientPolicy, ConnectionInfo, Incoming, ServerTls};

const COORDINATOR: Principal = Principal::Member(MemberId(7));
const USER: Principal = Principal::User(PrincipalId(3));

fn now_wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since_epoch.as_millis()).unwrap()
}

fn new_authority() -> Arc<Authority> {
    Arc::new(Authority::create(ClusterId::from_u128(1), now_wall_ms()).unwrap())
}

fn issue_identity(authority: &Authority, principal: Principal) -> Identity {
    let key = KeyWithCsr::new().unwrap();
    let lifetime_ms = CERTIFICATE_LIFETIME_MS;
    let issued = authority.issue(key.der(), principal, &[], now_wall_ms(), lifetime_ms).unwrap();
    key.into_identity(&issued.certificate, authority.trust().clone()).unwrap()
}

/// The scripted behavior of a fake coordinator, and the requests that it has received.
#[derive(Default)]
struct Script {
    /// Errors that the RPC `Add` (add a user) returns, the last one first. Once they are used up,
    /// `Add` succeeds.
    add_errors: Vec<Status>,
    /// If set, `WhoAmI` fails with a hint that this address is the leader.
    leader_hint: Option<String>,
    /// The request ids of the `Add` calls, in order.
    add_request_ids: Vec<Vec<u8>>,
    who_am_i_call_count: usize,
    /// The token secrets of the `Login` calls.
    login_secrets: Vec<Option<TokenSecret>>,
    /// The items of each stream that the RPC `Events` returns, the last stream first.
    event_streams: Vec<Vec<Result<WatchResponse, Status>>>,
}

#[derive(Clone)]
struct FakeCoordinator {
    authority: Arc<Authority>,
    script: Arc<Mutex<Script>>,
}

type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Stubs for the RPCs that these tests do not call, in the form that `async_trait` would generate.
macro_rules! unimplemented_rpcs {
    ($($name:ident($request:ident) -> $response:ident;)+) => {$(
        fn $name<'a, 'b>(&'a self, _: Request<$request>) -> ResponseFuture<'b, $response>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(async { Err(Status::unimplemented("not in this test")) })
        }
    )+};
}

#[async_trait]
impl UserService for FakeCoordinator {
    async fn who_am_i(
        &self,
        request: Request<WhoAmIRequest>,
    ) -> Result<Response<WhoAmIResponse>, Status> {
        let mut script = self.script.lock().unwrap();
        script.who_am_i_call_count += 1;
        if let Some(leader) = &script.leader_hint {
            let code = ErrorCode::StaleLeader;
            let refused = ErrorStatus::new(Code::Unavailable, code, "not the leader");
            return Err(refused.with_metadata("leader", leader).into());
        }
        let caller: &ConnectionInfo = request.extensions().get().unwrap();
        let name = caller.authenticated_peer.as_ref().unwrap().principal.to_string();
        let user = User { name, ..User::default() };
        Ok(Response::new(WhoAmIResponse { user: Some(user), ..WhoAmIResponse::default() }))
    }

    async fn add(&self, request: Request<AddUserRequest>) -> Result<Response<Changed>, Status> {
        let mut script = self.script.lock().unwrap();
        script.add_request_ids.push(request.into_inner().request_id.to_vec());
        match script.add_errors.pop() {
            Some(status) => Err(status),
            None => Ok(Response::new(Changed { applied_index: 7 })),
        }
    }

    async fn login(
        &self,
        request: Request<LoginRequest>,
    ) -> Result<Response<CertificateResponse>, Status> {
        let caller: ConnectionInfo = request.extensions().get::<ConnectionInfo>().unwrap().clone();
        assert!(caller.authenticated_peer.is_none(), "a user who logs in has no certificate yet");
        let request = request.into_inner();
        let secret = TokenSecret::from_text(&request.token_secret.unwrap().text);
        self.script.lock().unwrap().login_secrets.push(secret);
        let lifetime_ms = CERTIFICATE_LIFETIME_MS;
        let issued = self.authority.issue(&request.csr_der, USER, &[], now_wall_ms(), lifetime_ms);
        let certificate = issued.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(CertificateResponse {
            chain_der: vec![certificate.certificate.into()],
            name: "ann".into(),
            ..CertificateResponse::default()
        }))
    }

    unimplemented_rpcs! {
        create_session_token(CreateSessionTokenRequest) -> SessionToken;
        sign_in(SignInRequest) -> SessionToken;
        set_sso(SetSsoRequest) -> Changed;
        link_sso(LinkSsoRequest) -> LinkSsoResponse;
        list(ListUsersRequest) -> ListUsersResponse;
        get(GetUserRequest) -> GetUserResponse;
        set(SetUserRequest) -> Changed;
        disable(DisableUserRequest) -> Changed;
        create_login_token(CreateLoginTokenRequest) -> CreateLoginTokenResponse;
        create_credential(CreateCredentialRequest) -> CertificateResponse;
        drop_token(DropTokenRequest) -> Changed;
        renew_certificate(RenewCertificateRequest) -> CertificateResponse;
        revoke(RevokeRequest) -> Changed;
    }
}

type ScriptedStream<T> = tokio_stream::Iter<std::vec::IntoIter<Result<T, Status>>>;
type BackupStream = ScriptedStream<BackupPiece>;

#[async_trait]
impl ClusterService for FakeCoordinator {
    type EventsStream = ScriptedStream<WatchResponse>;
    type SaveBackupStream = BackupStream;

    async fn events(
        &self,
        _request: Request<EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let items = self.script.lock().unwrap().event_streams.pop().unwrap();
        Ok(Response::new(tokio_stream::iter(items)))
    }

    unimplemented_rpcs! {
        status(StatusRequest) -> StatusResponse;
        raise_feature_level(RaiseFeatureLevelRequest) -> Changed;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
        create_member_token(CreateMemberTokenRequest) -> CreateMemberTokenResponse;
        add_member(AddMemberRequest) -> MembersResponse;
        remove_member(RemoveMemberRequest) -> MembersResponse;
        decommission_member(DecommissionMemberRequest) -> DecommissionMemberResponse;
        replication_status(ReplicationStatusRequest) -> ReplicationStatusResponse;
        check_bucket(CheckBucketRequest) -> CheckBucketResponse;
        usage(UsageRequest) -> UsageResponse;
        save_backup(SaveBackupRequest) -> BackupStream;
    }
}

/// Starts a fake coordinator that follows `script`, as one of the Tokio `tasks`. Returns its
/// address and the shared script.
async fn start_coordinator(
    tasks: &mut TokioTasks,
    authority: &Arc<Authority>,
    script: Script,
) -> (SocketAddr, Arc<Mutex<Script>>) {
    let tls =
        ServerTls::new(&issue_identity(authority, COORDINATOR), ClientPolicy::AllowUnauthenticated)
            .unwrap();
    let incoming = Incoming::bind("127.0.0.1:0".parse().unwrap(), tls).await.unwrap();
    let address = incoming.local_addr().unwrap();
    let script = Arc::new(Mutex::new(script));
    let fake = FakeCoordinator { authority: authority.clone(), script: script.clone() };
    let server = tonic::transport::Server::builder()
        .add_service(UserServiceServer::new(fake.clone()))
        .add_service(ClusterServiceServer::new(fake));
    tasks.spawn("member", async move {
        server.serve_with_incoming(incoming).await.unwrap();
    });
    (address, script)
}

fn new_client(authority: &Authority, addresses: &[SocketAddr], retry_timeout: Duration) -> Client {
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let options = Options::new(addresses, issue_identity(authority, USER));
    // `patience` is the retry timeout. The field keeps that name because it is in the public API.
    Client::connect(&Options { patience: retry_timeout, ..options }).unwrap()
}

const LONG_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

fn new_tokio_tasks() -> TokioTasks {
    TokioTasks::new(CancellationToken::new())
}

#[tokio::test]
async fn hints_lead_to_the_leader_and_are_remembered() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let (leader, _) = start_coordinator(&mut tasks, &authority, Script::default()).await;
    let script = Script { leader_hint: Some(leader.to_string()), ..Script::default() };
    let (follower, follower_script) = start_coordinator(&mut tasks, &authority, script).await;
    // The client starts without the leader's address, and learns it from the hint.
    let client = new_client(&authority, &[follower], LONG_RETRY_TIMEOUT);
    for _ in 0..3 {
        let response = client.who_am_i(WhoAmIRequest {}).await.unwrap();
        assert_eq!(response.user.unwrap().name, "user/3");
    }
    assert_eq!(follower_script.lock().unwrap().who_am_i_call_count, 1);
}

#[tokio::test]
async fn mutating_call_is_retried_with_the_same_request_id() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let stale_leader = ErrorStatus::new(Code::Unavailable, ErrorCode::StaleLeader, "replaced");
    let add_errors = vec![Status::unavailable("no leader"), stale_leader.into()];
    let (address, script) =
        start_coordinator(&mut tasks, &authority, Script { add_errors, ..Script::default() }).await;
    let client = new_client(&authority, &[address], LONG_RETRY_TIMEOUT);
    let request = AddUserRequest { user: "ben".into(), ..AddUserRequest::default() };
    assert_eq!(client.add_user(request.clone()).await.unwrap().applied_index, 7);
    client.add_user(request).await.unwrap();
    let request_ids = script.lock().unwrap().add_request_ids.clone();
    assert_eq!(request_ids.len(), 4);
    assert!(
        request_ids[0].len() == 16
            && request_ids[0] == request_ids[1]
            && request_ids[1] == request_ids[2],
        "{request_ids:?}"
    );
    assert_ne!(request_ids[2], request_ids[3], "another request has another id");
}

#[tokio::test]
async fn watch_waits_before_reopening_a_stream_that_keeps_closing() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let progress_message = watch_response::What::Progress(Progress { applied_index: 7 });
    let progress = WatchResponse { what: Some(progress_message) };
    // The streams are used from the end of this list. The first to be opened fails. The next two
    // each report only their position, and close.
    let event_streams = vec![
        vec![Ok(progress.clone())],
        vec![Ok(progress)],
        vec![Err(Status::unavailable("shutting down"))],
    ];
    let script = Script { event_streams, ..Script::default() };
    let (address, _) = start_coordinator(&mut tasks, &authority, script).await;
    let client = new_client(&authority, &[address], LONG_RETRY_TIMEOUT);
    let mut watch = client.events(EventsRequest::default());
    assert_eq!(watch.next().await.unwrap(), Some(WatchItem::Progress(7)));
    let started_at = Instant::now();
    assert_eq!(watch.next().await.unwrap(), Some(WatchItem::Progress(7)));
    let delay = started_at.elapsed();
    assert!(delay >= Duration::from_millis(500), "reopened after {delay:?}");
}

#[tokio::test]
async fn permission_denial_is_not_retried() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let denial = ErrorStatus::new(Code::PermissionDenied, ErrorCode::NotAllowed, "not yours");
    let script = Script { add_errors: vec![denial.into()], ..Script::default() };
    let (address, script) = start_coordinator(&mut tasks, &authority, script).await;
    let client = new_client(&authority, &[address], LONG_RETRY_TIMEOUT);
    let error = client.add_user(AddUserRequest::default()).await.unwrap_err();
    // Y2003 is the code of `ErrorCode::NotAllowed`.
    assert!(
        matches!(&error, ClientError::Denied(denial) if denial.code.as_deref() == Some("Y2003"))
    );
    assert_eq!(script.lock().unwrap().add_request_ids.len(), 1);
}

#[tokio::test]
async fn a_refusal_has_the_refused_field() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let refusal = ErrorStatus::new(Code::InvalidArgument, ErrorCode::InvalidArgument, "too long");
    let add_errors = vec![refusal.with_metadata("field", "name").into()];
    let script = Script { add_errors, ..Script::default() };
    let (address, _) = start_coordinator(&mut tasks, &authority, script).await;
    let client = new_client(&authority, &[address], LONG_RETRY_TIMEOUT);
    let error = client.call(AddUserRequest::default()).await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Refused(refusal) if refusal.field == "name"),
        "{error:?}"
    );
}

#[tokio::test]
async fn refusal_from_an_earlier_incarnation_is_ignored() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    // The coordinators' ids do not reveal their incarnation here.
    let known_incarnation = 7;
    let revoked_user_script = |incarnation: u32| {
        let refusal =
            ErrorStatus::new(Code::Unauthenticated, ErrorCode::Revoked, "you are revoked");
        let mut status = Status::from(refusal);
        status.metadata_mut().insert(yard_proto::INCARNATION_HEADER, incarnation.into());
        Script { add_errors: vec![status], ..Script::default() }
    };
    let stale_incarnation = 1;
    let (stale_address, stale_script) =
        start_coordinator(&mut tasks, &authority, revoked_user_script(stale_incarnation)).await;
    let (current_address, _) = start_coordinator(&mut tasks, &authority, Script::default()).await;
    let addresses = [stale_address, current_address].iter().map(ToString::to_string).collect();
    // `life` is the latest incarnation that the client knows.
    let options = Options {
        life: known_incarnation,
        ..Options::new(addresses, issue_identity(&authority, USER))
    };
    let client = Client::connect(&options).unwrap();
    assert_eq!(client.add_user(AddUserRequest::default()).await.unwrap().applied_index, 7);
    assert_eq!(
        stale_script.lock().unwrap().add_request_ids.len(),
        1,
        "the stale coordinator is tried first"
    );
    // A refusal from the known incarnation, or from a later one, is final.
    let (newer_address, _) =
        start_coordinator(&mut tasks, &authority, revoked_user_script(known_incarnation + 1)).await;
    let options = Options {
        life: known_incarnation,
        ..Options::new(vec![newer_address.to_string()], options.identity)
    };
    let result = Client::connect(&options).unwrap().add_user(AddUserRequest::default()).await;
    assert!(matches!(result, Err(ClientError::Denied(_))), "{result:?}");
}

#[tokio::test]
async fn a_coordinator_from_before_a_restore_receives_no_request() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let (address, script) = start_coordinator(&mut tasks, &authority, Script::default()).await;
    let address = address.to_string();
    let options = Options::new(vec![address.clone()], issue_identity(&authority, USER));
    assert!(!Client::connect(&options).unwrap().is_former_coordinator(&address).await);

    let options = Options { life: 1_795_000_000, patience: Duration::ZERO, ..options };
    let client = Client::connect(&options).unwrap();
    let error = client.add_user(AddUserRequest::default()).await.unwrap_err();
    assert!(error.to_string().contains("from before a restore"), "{error}");
    assert_eq!(script.lock().unwrap().add_request_ids.len(), 0);
    assert!(client.is_former_coordinator(&address).await);
}

#[tokio::test]
async fn unreachable_coordinator_is_skipped_or_named_in_the_error() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    // The socket stays bound without listening, so that no other process gets the port.
    let reserved_socket = tokio::net::TcpSocket::new_v4().unwrap();
    reserved_socket.set_reuseaddr(true).unwrap();
    reserved_socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let dead_address = reserved_socket.local_addr().unwrap();
    let (address, _) = start_coordinator(&mut tasks, &authority, Script::default()).await;
    let client_with_fallback = new_client(&authority, &[dead_address, address], LONG_RETRY_TIMEOUT);
    assert!(client_with_fallback.who_am_i(WhoAmIRequest {}).await.is_ok());
    let client_without_fallback = new_client(&authority, &[dead_address], Duration::ZERO);
    match client_without_fallback.who_am_i(WhoAmIRequest {}).await.unwrap_err() {
        ClientError::Unreachable(last_errors) => {
            assert_eq!(last_errors.len(), 1);
            let (failed_address, reason) = &last_errors[0];
            assert_eq!(*failed_address, dead_address.to_string());
            assert!(reason.contains("refused"), "{last_errors:?}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn cycle_of_leader_hints_times_out() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let (first_address, first_script) =
        start_coordinator(&mut tasks, &authority, Script::default()).await;
    let second_script =
        Script { leader_hint: Some(first_address.to_string()), ..Script::default() };
    let (second_address, _) = start_coordinator(&mut tasks, &authority, second_script).await;
    first_script.lock().unwrap().leader_hint = Some(second_address.to_string());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_address = listener.local_addr().unwrap();
    drop(listener);
    // The third address is dead, and no hint leads to it. The error must still be a timeout, not
    // `ClientError::Unreachable`.
    let client = new_client(
        &authority,
        &[first_address, second_address, dead_address],
        Duration::from_millis(200),
    );
    let call = client.who_am_i(WhoAmIRequest {});
    let result =
        tokio::time::timeout(Duration::from_secs(10), call).await.expect("the call returns");
    assert!(matches!(result, Err(ClientError::TimedOut(_))), "{result:?}");
}

#[tokio::test]
async fn login_exchanges_a_token_for_a_working_identity() {
    let authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let (address, script) = start_coordinator(&mut tasks, &authority, Script::default()).await;
    let token = Token::mint(TokenKind::Login, authority.trust().fingerprint());
    let logged_in = login(&address.to_string(), &token.reveal()).await.unwrap();
    assert_eq!(logged_in.name, "ann");
    assert_eq!(logged_in.identity.certificate_info().principal, USER);
    assert_eq!(script.lock().unwrap().login_secrets, [Some(token.secret)]);
    let options = Options::new(vec![address.to_string()], logged_in.identity);
    let client = Client::connect(&options).unwrap();
    let response = client.who_am_i(WhoAmIRequest {}).await.unwrap();
    assert_eq!(response.user.unwrap().name, "user/3");
}

#[tokio::test]
async fn login_sends_no_token_secret_to_another_cluster() {
    let our_authority = new_authority();
    let other_authority = new_authority();
    let mut tasks = new_tokio_tasks();
    let (address, script) =
        start_coordinator(&mut tasks, &other_authority, Script::default()).await;
    let token = Token::mint(TokenKind::Login, our_authority.trust().fingerprint());
    let error = login(&address.to_string(), &token.reveal()).await.unwrap_err();
    assert!(matches!(error, ClientError::Distrusted(_)), "{error:?}");
    assert!(error.to_string().contains("fingerprint"), "{error}");
    assert!(script.lock().unwrap().login_secrets.is_empty());
    let join_token = Token::mint(TokenKind::Join, our_authority.trust().fingerprint());
    let error = login(&address.to_string(), &join_token.reveal()).await.unwrap_err();
    assert!(matches!(error, ClientError::Token(_)), "{error:?}");
}

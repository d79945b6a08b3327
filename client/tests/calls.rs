//! Tests of the client against fake coordinators over real TLS connections: login, leader hints,
//! retries with the same request id, and timeouts.
#![allow(clippy::unwrap_used)]

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::{Code, Request, Response, Status, async_trait};
use yard_client::{Client, ClientError, Options, login};
use yard_common::ErrorCode;
use yard_common::id::{ClusterId, MemberId, PrincipalId};
use yard_proto::convert::error::Refused;
use yard_proto::v1::user_service_server::{UserService, UserServiceServer};
use yard_proto::v1::*;
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFE_MS, Identity, KeyRequest, Principal, Secret, Token, TokenKind,
};
use yard_runtime::shutdown::{CancellationToken, Tasks};
use yard_runtime::tls::{Admit, Caller, Incoming, ServerTls};

const MEMBER: Principal = Principal::Member(MemberId(1));
const USER: Principal = Principal::User(PrincipalId(3));

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since_epoch.as_millis()).unwrap()
}

fn authority() -> Arc<Authority> {
    Arc::new(Authority::create(ClusterId::from_u128(1), now_ms()).unwrap())
}

fn identity(authority: &Authority, principal: Principal) -> Identity {
    let key = KeyRequest::new().unwrap();
    let lifetime_ms = CERTIFICATE_LIFE_MS;
    let issued = authority.issue(key.der(), principal, &[], now_ms(), lifetime_ms).unwrap();
    key.complete(&issued.certificate, authority.trust().clone()).unwrap()
}

/// The scripted behavior of a fake coordinator, and the requests that it has received.
#[derive(Default)]
struct Script {
    /// Errors that `Add` returns, last one first. Once they are used up, `Add` succeeds.
    answers: Vec<Status>,
    /// If set, `WhoAmI` fails with a hint that this address is the leader.
    leader: Option<String>,
    /// The request ids of the `Add` calls, in order.
    ids: Vec<Vec<u8>>,
    /// The number of `WhoAmI` calls.
    asked: usize,
    /// The token secrets of the `Login` calls.
    secrets: Vec<Option<Secret>>,
}

struct Fake {
    authority: Arc<Authority>,
    script: Arc<Mutex<Script>>,
}

type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Stubs for the RPCs that these tests do not call, in the form that `async_trait` would generate.
macro_rules! unused {
    ($($name:ident($request:ident) -> $response:ident;)+) => {$(
        fn $name<'a, 'b>(&'a self, _: Request<$request>) -> Answer<'b, $response>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(async { Err(Status::unimplemented("not in this test")) })
        }
    )+};
}

#[async_trait]
impl UserService for Fake {
    async fn who_am_i(
        &self,
        request: Request<WhoAmIRequest>,
    ) -> Result<Response<WhoAmIResponse>, Status> {
        let mut script = self.script.lock().unwrap();
        script.asked += 1;
        if let Some(leader) = &script.leader {
            let code = ErrorCode::StaleLeader;
            let refused = Refused::new(Code::Unavailable, code, "this member does not lead");
            return Err(refused.with("leader", leader).into());
        }
        let caller: &Caller = request.extensions().get().unwrap();
        let name = caller.peer.as_ref().unwrap().principal.to_string();
        let user = User { name, ..User::default() };
        Ok(Response::new(WhoAmIResponse { user: Some(user), ..WhoAmIResponse::default() }))
    }

    async fn add(&self, request: Request<AddUserRequest>) -> Result<Response<Changed>, Status> {
        let mut script = self.script.lock().unwrap();
        script.ids.push(request.into_inner().request_id.to_vec());
        match script.answers.pop() {
            Some(status) => Err(status),
            None => Ok(Response::new(Changed { applied_index: 7 })),
        }
    }

    async fn login(
        &self,
        request: Request<LoginRequest>,
    ) -> Result<Response<CertificateResponse>, Status> {
        let caller: Caller = request.extensions().get::<Caller>().unwrap().clone();
        assert!(caller.peer.is_none(), "a user who logs in has no certificate yet");
        let request = request.into_inner();
        let secret = Secret::from_text(&request.token_secret.unwrap().text);
        self.script.lock().unwrap().secrets.push(secret);
        let lifetime_ms = CERTIFICATE_LIFE_MS;
        let issued = self.authority.issue(&request.csr_der, USER, &[], now_ms(), lifetime_ms);
        let certificate = issued.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(CertificateResponse {
            chain_der: vec![certificate.certificate.into()],
            name: "ann".into(),
            ..CertificateResponse::default()
        }))
    }

    unused! {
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

/// Starts a fake coordinator that follows `script` and runs until `tasks` stop. Returns its address
/// and the shared script.
async fn member(
    tasks: &mut Tasks,
    authority: &Arc<Authority>,
    script: Script,
) -> (SocketAddr, Arc<Mutex<Script>>) {
    let tls = ServerTls::new(&identity(authority, MEMBER), Admit::Anyone).unwrap();
    let incoming = Incoming::bind("127.0.0.1:0".parse().unwrap(), tls).await.unwrap();
    let address = incoming.local_addr().unwrap();
    let script = Arc::new(Mutex::new(script));
    let fake = Fake { authority: authority.clone(), script: script.clone() };
    let server = tonic::transport::Server::builder().add_service(UserServiceServer::new(fake));
    tasks.spawn("member", async move {
        server.serve_with_incoming(incoming).await.unwrap();
    });
    (address, script)
}

fn client(authority: &Authority, addresses: &[SocketAddr], retry_timeout: Duration) -> Client {
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let options = Options::new(addresses, identity(authority, USER));
    Client::connect(&Options { patience: retry_timeout, ..options }).unwrap()
}

const PATIENT: Duration = Duration::from_secs(60);

fn tasks() -> Tasks {
    Tasks::new(CancellationToken::new())
}

#[tokio::test]
async fn hints_lead_to_the_leader_and_are_remembered() {
    let authority = authority();
    let mut tasks = tasks();
    let (leader, _) = member(&mut tasks, &authority, Script::default()).await;
    let script = Script { leader: Some(leader.to_string()), ..Script::default() };
    let (follower, follower_script) = member(&mut tasks, &authority, script).await;
    // The client starts without the leader's address, and learns it from the hint.
    let client = client(&authority, &[follower], PATIENT);
    for _ in 0..3 {
        let response = client.who_am_i(WhoAmIRequest {}).await.unwrap();
        assert_eq!(response.user.unwrap().name, "user/3");
    }
    assert_eq!(follower_script.lock().unwrap().asked, 1);
}

#[tokio::test]
async fn a_change_is_tried_again_with_the_same_id() {
    let authority = authority();
    let mut tasks = tasks();
    let stale_leader = Refused::new(Code::Unavailable, ErrorCode::StaleLeader, "replaced");
    let add_errors = vec![Status::unavailable("no leader"), stale_leader.into()];
    let (address, script) =
        member(&mut tasks, &authority, Script { answers: add_errors, ..Script::default() }).await;
    let client = client(&authority, &[address], PATIENT);
    let request = AddUserRequest { user: "ben".into(), ..AddUserRequest::default() };
    assert_eq!(client.add_user(request.clone()).await.unwrap().applied_index, 7);
    client.add_user(request).await.unwrap();
    let ids = script.lock().unwrap().ids.clone();
    assert_eq!(ids.len(), 4);
    assert!(ids[0].len() == 16 && ids[0] == ids[1] && ids[1] == ids[2], "{ids:?}");
    assert_ne!(ids[2], ids[3], "another request has another id");
}

#[tokio::test]
async fn a_decision_is_final() {
    let authority = authority();
    let mut tasks = tasks();
    let denial = Refused::new(Code::PermissionDenied, ErrorCode::NotAllowed, "not yours");
    let script = Script { answers: vec![denial.into()], ..Script::default() };
    let (address, script) = member(&mut tasks, &authority, script).await;
    let client = client(&authority, &[address], PATIENT);
    let error = client.add_user(AddUserRequest::default()).await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Denied(denial) if denial.code.as_deref() == Some("Y2003"))
    );
    assert_eq!(script.lock().unwrap().ids.len(), 1);
}

#[tokio::test]
async fn a_refusal_of_a_former_life_is_not_believed() {
    let authority = authority();
    let mut tasks = tasks();
    let known_incarnation = 7;
    let revoking_script = |incarnation: u32| {
        let refusal = Refused::new(Code::Unauthenticated, ErrorCode::Revoked, "you are revoked");
        let mut status = Status::from(refusal);
        status.metadata_mut().insert(yard_proto::INCARNATION, incarnation.into());
        Script { answers: vec![status], ..Script::default() }
    };
    let (stale, stale_script) = member(&mut tasks, &authority, revoking_script(1)).await;
    let (current, _) = member(&mut tasks, &authority, Script::default()).await;
    let addresses = [stale, current].iter().map(ToString::to_string).collect();
    let options =
        Options { life: known_incarnation, ..Options::new(addresses, identity(&authority, USER)) };
    let client = Client::connect(&options).unwrap();
    assert_eq!(client.add_user(AddUserRequest::default()).await.unwrap().applied_index, 7);
    assert_eq!(stale_script.lock().unwrap().ids.len(), 1, "the stale coordinator is tried first");
    // A refusal from the known incarnation, or from a later one, is final.
    let (newer, _) = member(&mut tasks, &authority, revoking_script(known_incarnation + 1)).await;
    let options = Options {
        life: known_incarnation,
        ..Options::new(vec![newer.to_string()], options.identity)
    };
    let error = Client::connect(&options).unwrap().add_user(AddUserRequest::default()).await;
    assert!(matches!(error, Err(ClientError::Denied(_))), "{error:?}");
}

#[tokio::test]
async fn a_member_that_is_gone_is_passed_over_or_named() {
    let authority = authority();
    let mut tasks = tasks();
    // The socket stays bound without listening, so that no other process gets the port.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let dead_address = reserved.local_addr().unwrap();
    let (address, _) = member(&mut tasks, &authority, Script::default()).await;
    let client_with_fallback = client(&authority, &[dead_address, address], PATIENT);
    assert!(client_with_fallback.who_am_i(WhoAmIRequest {}).await.is_ok());
    let client_without_fallback = client(&authority, &[dead_address], Duration::ZERO);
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
async fn members_that_name_each_other_are_not_asked_for_ever() {
    let authority = authority();
    let mut tasks = tasks();
    let (first_address, first_script) = member(&mut tasks, &authority, Script::default()).await;
    let second_script = Script { leader: Some(first_address.to_string()), ..Script::default() };
    let (second_address, _) = member(&mut tasks, &authority, second_script).await;
    first_script.lock().unwrap().leader = Some(second_address.to_string());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_address = listener.local_addr().unwrap();
    drop(listener);
    // The third address, to which no hint leads, is also tried before the call gives up.
    let client = client(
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
async fn a_token_becomes_an_identity() {
    let authority = authority();
    let mut tasks = tasks();
    let (address, script) = member(&mut tasks, &authority, Script::default()).await;
    let token = Token::mint(TokenKind::Login, authority.trust().fingerprint());
    let logged_in = login(&address.to_string(), &token.reveal()).await.unwrap();
    assert_eq!(logged_in.name, "ann");
    assert_eq!(logged_in.identity.peer().principal, USER);
    assert_eq!(script.lock().unwrap().secrets, [Some(token.secret)]);
    let options = Options::new(vec![address.to_string()], logged_in.identity);
    let client = Client::connect(&options).unwrap();
    let response = client.who_am_i(WhoAmIRequest {}).await.unwrap();
    assert_eq!(response.user.unwrap().name, "user/3");
}

#[tokio::test]
async fn another_cluster_never_sees_the_secret() {
    let our_authority = authority();
    let other_authority = authority();
    let mut tasks = tasks();
    let (address, script) = member(&mut tasks, &other_authority, Script::default()).await;
    let token = Token::mint(TokenKind::Login, our_authority.trust().fingerprint());
    let error = login(&address.to_string(), &token.reveal()).await.unwrap_err();
    assert!(matches!(error, ClientError::Distrusted(_)), "{error:?}");
    assert!(error.to_string().contains("fingerprint"), "{error}");
    assert!(script.lock().unwrap().secrets.is_empty());
    let join_token = Token::mint(TokenKind::Join, our_authority.trust().fingerprint());
    let error = login(&address.to_string(), &join_token.reveal()).await.unwrap_err();
    assert!(matches!(error, ClientError::Token(_)), "{error:?}");
}

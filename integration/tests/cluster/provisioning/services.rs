//! Services: their permissions, their failover, and how new machines download the `yard` program.
//!
//! The fake cloud fails every create call. So each order stays in flight, and whichever instance of
//! the provider is active repeats the call.

use crate::exit_code;
use crate::world::process::Process;
use crate::world::trio::{Trio, TrioOptions};
use crate::world::yard::{RunningCommand, program};
use crate::world::{Cluster, Home, await_some, await_true, require_root};
use serde_json::Value;
use std::fs;
use std::path::Path;
use tonic::transport::Channel;
use tonic::{Code, Status};
use yard_proto::internal::instance_service_client::InstanceServiceClient;
use yard_proto::internal::message_from_instance::Payload as InstancePayload;
use yard_proto::internal::message_to_instance::Payload as Reply;
use yard_proto::internal::{InstanceHello, MessageFromInstance};
use yard_proto::v1;
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::service_service_client::ServiceServiceClient;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_runtime::identity::{Identity, KeyWithCsr, PrincipalKind};
use yard_runtime::tls::{self, ClientTls, ExpectedServer};

/// A fake cloud for the `command` driver. It appends create requests to the file `$0`, and lists
/// one VM that the cluster does not know.
const FAKE_CLOUD_SCRIPT: &str = r#"read -r request
case $request in
*'"call":"create"'*) printf '%s\n' "$request" >>"$0"
  answer='"error":{"kind":"transient","message":"not yet"}' ;;
*'"call":"describe"'*) answer='"result":{"cpus":2,"memory_mib":2048}' ;;
*'"call":"list"'*) answer='"result":{"vms":[{"name":"stray","state":"running"}]}' ;;
*'"name":"stray"'*) answer='"result":{"state":"running"}' ;;
*) answer='"result":{"state":"not_found"}' ;;
esac
echo "{\"version\":1,$answer}""#;

/// Downloads a URL as the first-boot script does. Prints the HTTP status, and whether the body
/// equals a file.
const DOWNLOAD_SCRIPT: &str = "
import ssl, sys, urllib.error, urllib.request
try:
    with urllib.request.urlopen(sys.argv[1], context=ssl._create_unverified_context()) as response:
        print(response.status, response.read() == open(sys.argv[2], 'rb').read())
except urllib.error.HTTPError as error:
    print(error.code)
";

/// The exit code of a service instance that the cluster has refused.
const EXIT_REFUSED: i32 = 78;

const CREATE_POOL_ARGS: [&str; 11] =
    ["pool", "create", "gpu", "--provider", "cloud", "--shape", "big", "--min", "1", "--max", "1"];

/// Starts an instance of the service `cloud`, with a new token. `instance_name` is the stem of its
/// files' names. The instance reports that it uses the cloud account `account`.
fn start_instance(home: &Home, server: &str, instance_name: &str, account: &str) -> RunningCommand {
    let path = |suffix: &str| home.path(&format!("{instance_name}.{suffix}")).display().to_string();
    let config_file = path("toml");
    let token_file = path("token");
    let config = format!(
        "driver = 'command'\ndirectory = {:?}\n[command]\nprogram = '/bin/sh'\n\
         args = ['-c', {FAKE_CLOUD_SCRIPT:?}, {:?}]\naccount = {account:?}\n\
         list_interval_ms = 1000\n",
        path("data"),
        path("creates"),
    );
    fs::write(&config_file, config).expect("a file can be written");
    let token_result =
        home.yard(&["service", "token", "cloud", "--token-file", &token_file]).run_ok();
    assert_eq!(
        token_result.assert_stderr_has(&["yard provider", server, &token_file]).stdout,
        "",
        "the token must not be printed"
    );
    home.yard(&[
        "provider",
        "--config",
        &config_file,
        "--server",
        server,
        "--token-file",
        &token_file,
    ])
    .spawn()
}

/// Returns the create requests that an instance has made.
fn logged_create_requests(home: &Home, instance_name: &str) -> Vec<Value> {
    let text =
        fs::read_to_string(home.path(&format!("{instance_name}.creates"))).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn await_first_create_request(home: &Home, instance_name: &str) -> Value {
    await_some(&format!("instance {instance_name} calls create"), || {
        logged_create_requests(home, instance_name).into_iter().next()
    })
}

fn await_active_and_standbys(home: &Home, standby_count: usize) {
    await_true(&format!("an instance is active, and {standby_count} stand by"), || {
        let service = &home.yard(&["service", "ls", "-o", "json"]).run_ok().json()["items"][0];
        service["state"] == "Active"
            && service["standby"].as_array().expect("a list").len() == standby_count
    });
}

fn await_alarm(cluster: &Cluster, code: &str) {
    await_true(&format!("the cluster has the alarm {code}"), || {
        cluster.json(&["cluster", "status"])["alarms"].to_string().contains(code)
    });
}

fn instance_process(instance: &RunningCommand) -> Process {
    Process::find(instance.pid().cast_signed()).expect("the instance runs")
}

/// Returns the machine name and the id of the join token in a create request.
fn machine_name_and_token_id(create_request: &Value) -> (&str, &str) {
    let token = create_request["token"]
        .as_str()
        .expect("a string")
        .strip_prefix("yard-join-")
        .expect("a join token");
    (create_request["name"].as_str().expect("a string"), token.split('.').next().expect("an id"))
}

/// Downloads `yard` as a new machine does, and returns the stdout of [`DOWNLOAD_SCRIPT`].
fn download_program(home: &Home, server: &str, (machine_name, token_id): (&str, &str)) -> String {
    let url = format!("https://{server}/boot/{machine_name}/{token_id}/yard");
    let expected_program = program();
    let python =
        ["python3", "-c", DOWNLOAD_SCRIPT, &url, expected_program.to_str().expect("UTF-8")];
    // Runs Python in the environment that `yard` would get.
    home.yard(&["unused"]).with_argv(&python).run_ok().stdout.trim().to_string()
}

/// Runs `yard agent join` with the token of a create request, and returns its exit code.
fn try_join(home: &Home, server: &str, create_request: &Value, node_name: &str) -> i32 {
    let config_file = home.path(&format!("{node_name}.toml"));
    let config = format!("directory = {:?}\ngpus = false\n", home.path(node_name));
    fs::write(&config_file, config).expect("a file can be written");
    let args = [
        "agent",
        "join",
        server,
        "-",
        "--name",
        node_name,
        "--config",
        config_file.to_str().expect("UTF-8"),
    ];
    home.yard(&args).input(create_request["token"].as_str().expect("a string")).run().exit_code
}

fn connect_as(server: &str, identity: &Identity) -> Channel {
    let tls = ClientTls::new(identity).expect("the certificate is valid");
    tls::channel(server, &tls, ExpectedServer::Any(PrincipalKind::Member))
        .expect("the address is valid")
}

/// Opens the stream of a service instance (the `Attach` call), and claims to have seen a later
/// incarnation than the cluster's own. Returns the first reply.
async fn attach_from_later_incarnation(channel: Channel) -> Result<Option<Reply>, Status> {
    let hello = InstanceHello { incarnation: 2, ..InstanceHello::default() };
    let requests =
        tokio_stream::once(MessageFromInstance { payload: Some(InstancePayload::Hello(hello)) });
    let mut replies = InstanceServiceClient::new(channel).attach(requests).await?.into_inner();
    Ok(replies.message().await?.and_then(|reply| reply.payload))
}

/// Checks that a service may only renew its certificate and attach, and that a user may not attach.
async fn check_permissions(cluster: &Cluster, token: &str) {
    let server = cluster.port.address();
    let service_channel =
        connect_as(&server, &yard_client::login(&server, token).await.expect("login").identity);
    let mut users = UserServiceClient::new(service_channel.clone());
    let denied_calls = [
        users.who_am_i(v1::WhoAmIRequest {}).await.map(drop),
        ClusterServiceClient::new(service_channel.clone())
            .status(v1::StatusRequest::default())
            .await
            .map(drop),
        JobServiceClient::new(service_channel.clone())
            .list(v1::ListJobsRequest::default())
            .await
            .map(drop),
        ServiceServiceClient::new(service_channel.clone())
            .list(v1::ListServicesRequest {})
            .await
            .map(drop),
    ];
    assert_eq!(
        denied_calls.map(|call| call.expect_err("denied").code()),
        [Code::PermissionDenied; 4]
    );
    let csr_der = KeyWithCsr::new().expect("a key").der().to_vec().into();
    users.renew_certificate(v1::RenewCertificateRequest { csr_der }).await.expect("renewal");
    let reply = attach_from_later_incarnation(service_channel).await.expect("a service may attach");
    assert!(
        matches!(&reply, Some(Reply::Redirect(redirect)) if redirect.reason.contains("restored")),
        "{reply:?}"
    );
    let admin = Identity::load(&cluster.home.path("config/yard/contexts/dev")).expect("a login");
    assert_eq!(
        attach_from_later_incarnation(connect_as(&server, &admin))
            .await
            .expect_err("denied")
            .code(),
        Code::PermissionDenied
    );
}

#[test]
fn service_may_only_attach_and_renew_and_is_disconnected_when_removed() {
    let cluster = Cluster::start(1);
    let new_service = cluster.json(&["service", "add", "cloud", "--kind", "provider"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(check_permissions(&cluster, new_service["token"].as_str().unwrap()));
    assert!(!cluster.yard(&["user", "ls"]).run_ok().stdout.contains("cloud"));
    assert_ne!(
        cluster
            .yard(&["user", "invite", "cloud"])
            .run()
            .assert_stderr_has(&["is a service"])
            .exit_code,
        0
    );
    for command in ["revoke", "rm"] {
        let instance_name = command;
        let instance = start_instance(&cluster.home, &cluster.port.address(), instance_name, "a");
        await_active_and_standbys(&cluster.home, 0);
        // `rm` needs `--force`, because the provider lists a VM that the cluster does not know.
        let force_flag = if command == "rm" { &["--force"][..] } else { &[] };
        cluster.yard(&[&["service", command, "cloud"], force_flag].concat()).run_ok();
        assert_eq!(
            instance.wait().assert_stderr_has(&["was removed, or", "was revoked"]).exit_code,
            EXIT_REFUSED
        );
    }
    cluster.yard(&["service", "token", "cloud"]).run_expecting(exit_code::NOT_FOUND);
}

#[test]
fn standby_instance_takes_over_an_order_and_the_machine_downloads_the_program() {
    let cluster = Cluster::start_upgradable(1);
    let home = &cluster.home;
    let server = &cluster.port.address();
    cluster.yard(&["service", "add", "cloud", "--kind", "provider"]).run_ok();
    // Simulate an upgrade that replaces the `yard` file before the coordinator first reads it.
    home.install(Path::new("/bin/true"));
    home.yard_with_program(&program(), &CREATE_POOL_ARGS).run_ok();
    let doctor = home.yard_with_program(&program(), &["doctor"]).run_expecting(exit_code::REJECTED);
    // Y3010: a managed pool's provider is not connected.
    assert!(doctor.stdout.contains("Y3010"), "{doctor}");
    home.install(&program());

    let first_instance = start_instance(home, server, "first", "a");
    let create_request = await_first_create_request(home, "first");
    // Y3011: the provider lists VMs that the cluster does not know.
    await_alarm(&cluster, "Y3011");
    cluster.yard(&["service", "ls"]).run_ok().assert_stderr_has(&["unknown VMs: stray"]);
    let other_account_result = start_instance(home, server, "other", "b").wait();
    assert_eq!(
        other_account_result.assert_stderr_has(&["has machines in the account \"a\""]).exit_code,
        EXIT_REFUSED
    );
    let second_instance = start_instance(home, server, "second", "a");
    await_active_and_standbys(home, 1);
    let third_instance = start_instance(home, server, "third", "a");
    await_active_and_standbys(home, 2);
    assert!(logged_create_requests(home, "second").is_empty(), "a standby instance made a call");
    instance_process(&first_instance).kill();
    assert_eq!(await_first_create_request(home, "second"), create_request);
    assert!(logged_create_requests(home, "third").is_empty(), "a standby instance made a call");
    instance_process(&second_instance).freeze();
    assert_eq!(await_first_create_request(home, "third"), create_request);
    instance_process(&second_instance).thaw();
    await_active_and_standbys(home, 1);
    drop((second_instance, third_instance));
    await_alarm(&cluster, "Y3010");

    let (name, token_id) = machine_name_and_token_id(&create_request);
    assert_eq!(download_program(home, server, (name, token_id)), "200 True");
    assert_eq!(download_program(home, server, (name, &"0".repeat(32))), "404");
    assert_ne!(try_join(home, server, &create_request, "another-name"), 0);
    assert_eq!(try_join(home, server, &create_request, name), 0);
    assert_eq!(download_program(home, server, (name, token_id)), "404", "the machine has joined");
}

#[test]
#[ignore = "slow: needs root, and three coordinators that hash their program"]
fn a_new_leader_repeats_an_order_unchanged_as_root() {
    require_root();
    let mut trio = Trio::start(TrioOptions::default());
    let add_result =
        trio.yard(&["service", "add", "cloud", "--kind", "provider", "-o", "json"]).run_ok();
    let servers = add_result.json()["server"].as_str().unwrap().to_string();
    let _instance = start_instance(&trio.home, &servers, "only", "a");
    trio.yard(&CREATE_POOL_ARGS).run_ok();
    let create_request = await_first_create_request(&trio.home, "only");
    let leader = trio.await_leader();
    trio.kill(leader);
    await_true("another coordinator leads", || {
        trio.current_leader().is_some_and(|new_leader| new_leader != leader)
    });
    await_active_and_standbys(&trio.home, 0);
    let request_count = logged_create_requests(&trio.home, "only").len();
    await_true("the new leader repeats the order", || {
        logged_create_requests(&trio.home, "only").len() > request_count
    });
    assert!(
        logged_create_requests(&trio.home, "only").iter().all(|request| *request == create_request)
    );
    // The order lists the killed leader's address first, so the second address is that of a running
    // coordinator.
    let survivor = create_request["servers"][1].as_str().unwrap();
    let (name, token_id) = machine_name_and_token_id(&create_request);
    assert_eq!(download_program(&trio.home, survivor, (name, token_id)), "200 True");
    assert_eq!(try_join(&trio.home, survivor, &create_request, name), 0);
}

//! Services: their permissions and failover, and the download of the program by new machines.
//!
//! The provider's program never manages to create a VM, so each order stays in flight, and every
//! active instance repeats its create call.

use crate::world::process::Process;
use crate::world::trio::{Setup, Trio};
use crate::world::yard::{Running, program};
use crate::world::{Cluster, Home, await_some, await_true, need_root};
use serde_json::Value;
use std::fs;
use std::path::Path;
use tonic::transport::Channel;
use tonic::{Code, Status};
use yard_proto::internal::instance_message::What as Sent;
use yard_proto::internal::instance_reply::What as Reply;
use yard_proto::internal::instance_service_client::InstanceServiceClient;
use yard_proto::internal::{InstanceHello, InstanceMessage};
use yard_proto::v1;
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::service_service_client::ServiceServiceClient;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_runtime::identity::{Identity, KeyRequest, PrincipalKind};
use yard_runtime::tls::{self, ClientTls, Expect};

/// A provider program that appends its create requests to the file `$0`, and lists a stray VM.
const CLOUD: &str = r#"read -r request
case $request in
*'"call":"create"'*) printf '%s\n' "$request" >>"$0"
  answer='"error":{"kind":"transient","message":"not yet"}' ;;
*'"call":"describe"'*) answer='"result":{"cpus":2,"memory_mib":2048}' ;;
*'"call":"list"'*) answer='"result":{"vms":[{"name":"stray","state":"running"}]}' ;;
*'"name":"stray"'*) answer='"result":{"state":"running"}' ;;
*) answer='"result":{"state":"not_found"}' ;;
esac
echo "{\"version\":1,$answer}""#;

/// Downloads a URL as first boot does. Prints the status, and whether the body equals a file.
const DOWNLOAD: &str = "
import ssl, sys, urllib.error, urllib.request
try:
    with urllib.request.urlopen(sys.argv[1], context=ssl._create_unverified_context()) as response:
        print(response.status, response.read() == open(sys.argv[2], 'rb').read())
except urllib.error.HTTPError as error:
    print(error.code)
";

const POOL: [&str; 11] =
    ["pool", "create", "gpu", "--provider", "cloud", "--shape", "big", "--min", "1", "--max", "1"];

/// Starts an instance of the service `cloud`, with a new token.
fn start_instance(home: &Home, server: &str, name: &str, account: &str) -> Running {
    let path = |suffix: &str| home.path(&format!("{name}.{suffix}")).display().to_string();
    let config = path("toml");
    let token = path("token");
    let text = format!(
        "driver = 'command'\ndirectory = {:?}\n[command]\nprogram = '/bin/sh'\n\
         args = ['-c', {CLOUD:?}, {:?}]\naccount = {account:?}\nlist_interval_ms = 1000\n",
        path("data"),
        path("creates"),
    );
    fs::write(&config, text).expect("a file can be written");
    let created = home.yard(&["service", "token", "cloud", "--token-file", &token]).ok();
    assert_eq!(created.says(&["yard provider", server, &token]).out, "", "the token is printed");
    home.yard(&["provider", "--config", &config, "--server", server, "--token-file", &token])
        .spawn()
}

/// The create requests that an instance has made.
fn creates(home: &Home, name: &str) -> Vec<Value> {
    let text = fs::read_to_string(home.path(&format!("{name}.creates"))).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn first_create(home: &Home, name: &str) -> Value {
    await_some(&format!("instance {name} calls create"), || creates(home, name).into_iter().next())
}

fn await_standby(home: &Home, count: usize) {
    await_true(&format!("an instance is active, and {count} stand by"), || {
        let service = &home.yard(&["service", "ls", "-o", "json"]).ok().json()["items"][0];
        service["state"] == "Active"
            && service["standby"].as_array().expect("a list").len() == count
    });
}

fn await_alarm(cluster: &Cluster, code: &str) {
    await_true(&format!("the cluster has the alarm {code}"), || {
        cluster.json(&["cluster", "status"])["alarms"].to_string().contains(code)
    });
}

fn process(instance: &Running) -> Process {
    Process::find(instance.id().cast_signed()).expect("the instance runs")
}

/// The name and the token id of the machine of a create request.
fn machine(create: &Value) -> (&str, &str) {
    let token = create["token"]
        .as_str()
        .expect("a string")
        .strip_prefix("yard-join-")
        .expect("a join token");
    (create["name"].as_str().expect("a string"), token.split('.').next().expect("an id"))
}

fn download(home: &Home, server: &str, (name, token): (&str, &str)) -> String {
    let url = format!("https://{server}/boot/{name}/{token}/yard");
    let expected = program();
    let python = ["python3", "-c", DOWNLOAD, &url, expected.to_str().expect("UTF-8")];
    home.yard(&["unused"]).replaced(&python).ok().out.trim().to_string()
}

/// Joins with the token of a create request, and returns the exit code.
fn join(home: &Home, server: &str, create: &Value, name: &str) -> i32 {
    let config = home.path(&format!("{name}.toml"));
    let text = format!("directory = {:?}\ngpus = false\n", home.path(name));
    fs::write(&config, text).expect("a file can be written");
    let words =
        ["agent", "join", server, "-", "--name", name, "--config", config.to_str().expect("UTF-8")];
    home.yard(&words).input(create["token"].as_str().expect("a string")).run().code
}

fn channel(server: &str, identity: &Identity) -> Channel {
    let tls = ClientTls::new(identity).expect("the certificate is valid");
    tls::channel(server, &tls, Expect::Any(PrincipalKind::Member)).expect("the address is valid")
}

/// The first reply to a hello that has no payload and claims a later incarnation.
async fn attach(channel: Channel) -> Result<Option<Reply>, Status> {
    let hello = InstanceHello { incarnation: 2, ..InstanceHello::default() };
    let sent = tokio_stream::once(InstanceMessage { what: Some(Sent::Hello(hello)) });
    let mut replies = InstanceServiceClient::new(channel).attach(sent).await?.into_inner();
    Ok(replies.message().await?.and_then(|reply| reply.what))
}

async fn check_permissions(cluster: &Cluster, token: &str) {
    let server = cluster.port.address();
    let service =
        channel(&server, &yard_client::login(&server, token).await.expect("login").identity);
    let mut users = UserServiceClient::new(service.clone());
    let denied = [
        users.who_am_i(v1::WhoAmIRequest {}).await.map(drop),
        ClusterServiceClient::new(service.clone())
            .status(v1::StatusRequest::default())
            .await
            .map(drop),
        JobServiceClient::new(service.clone()).list(v1::ListJobsRequest::default()).await.map(drop),
        ServiceServiceClient::new(service.clone()).list(v1::ListServicesRequest {}).await.map(drop),
    ];
    assert_eq!(denied.map(|call| call.expect_err("denied").code()), [Code::PermissionDenied; 4]);
    let csr_der = KeyRequest::new().expect("a key").der().to_vec().into();
    users.renew_certificate(v1::RenewCertificateRequest { csr_der }).await.expect("renewal");
    let reply = attach(service).await.expect("a service may attach");
    assert!(
        matches!(&reply, Some(Reply::Redirect(to)) if to.reason.contains("restored")),
        "{reply:?}"
    );
    let admin = Identity::load(&cluster.home.path("config/yard/contexts/dev")).expect("a login");
    assert_eq!(
        attach(channel(&server, &admin)).await.expect_err("denied").code(),
        Code::PermissionDenied
    );
}

#[test]
fn a_service_has_no_other_permission_and_is_disconnected_when_removed() {
    let cluster = Cluster::start(1);
    let added = cluster.json(&["service", "add", "cloud", "--kind", "provider"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(check_permissions(&cluster, added["token"].as_str().unwrap()));
    assert!(!cluster.yard(&["user", "ls"]).ok().out.contains("cloud"));
    assert_ne!(cluster.yard(&["user", "invite", "cloud"]).run().says(&["is a service"]).code, 0);
    for command in ["revoke", "rm"] {
        let instance = start_instance(&cluster.home, &cluster.port.address(), command, "a");
        await_standby(&cluster.home, 0);
        // The provider lists a stray VM.
        let force = if command == "rm" { &["--force"][..] } else { &[] };
        cluster.yard(&[&["service", command, "cloud"], force].concat()).ok();
        assert_eq!(instance.end().says(&["was removed, or", "was revoked"]).code, 78);
    }
    cluster.yard(&["service", "token", "cloud"]).exits(66);
}

#[test]
fn standby_instances_take_over_an_order_and_its_machine_downloads_the_program() {
    let cluster = Cluster::start_to_upgrade(1);
    let home = &cluster.home;
    let server = &cluster.port.address();
    cluster.yard(&["service", "add", "cloud", "--kind", "provider"]).ok();
    // An upgrade replaces the file before the coordinator first reads its program.
    home.install(Path::new("/bin/true"));
    home.yard_of(&program(), &POOL).ok();
    let doctor = home.yard_of(&program(), &["doctor"]).exits(1);
    assert!(doctor.out.contains("Y3010"), "{doctor}");
    home.install(&program());

    let first = start_instance(home, server, "first", "a");
    let create = first_create(home, "first");
    await_alarm(&cluster, "Y3011");
    cluster.yard(&["service", "ls"]).ok().says(&["unknown VMs: stray"]);
    let other = start_instance(home, server, "other", "b").end();
    assert_eq!(other.says(&["has machines in the account \"a\""]).code, 78);
    let second = start_instance(home, server, "second", "a");
    await_standby(home, 1);
    let third = start_instance(home, server, "third", "a");
    await_standby(home, 2);
    assert!(creates(home, "second").is_empty(), "a standby instance works");
    process(&first).kill();
    assert_eq!(first_create(home, "second"), create);
    assert!(creates(home, "third").is_empty(), "a standby instance works");
    process(&second).freeze();
    assert_eq!(first_create(home, "third"), create);
    process(&second).thaw();
    await_standby(home, 1);
    drop((second, third));
    await_alarm(&cluster, "Y3010");

    let (name, token) = machine(&create);
    assert_eq!(download(home, server, (name, token)), "200 True");
    assert_eq!(download(home, server, (name, &"0".repeat(32))), "404");
    assert_ne!(join(home, server, &create, "another-name"), 0);
    assert_eq!(join(home, server, &create, name), 0);
    assert_eq!(download(home, server, (name, token)), "404", "the machine has joined");
}

#[test]
#[ignore = "slow: needs root, and three coordinators that hash their program"]
fn a_new_leader_repeats_an_order_unchanged_as_root() {
    need_root();
    let mut trio = Trio::start(Setup::default());
    let added = trio.yard(&["service", "add", "cloud", "--kind", "provider", "-o", "json"]).ok();
    let servers = added.json()["server"].as_str().unwrap().to_string();
    let _instance = start_instance(&trio.home, &servers, "only", "a");
    trio.yard(&POOL).ok();
    let create = first_create(&trio.home, "only");
    let leader = trio.leader();
    trio.kill(leader);
    await_true("another coordinator leads", || trio.leader_now().is_some_and(|now| now != leader));
    await_standby(&trio.home, 0);
    let before = creates(&trio.home, "only").len();
    await_true("the new leader's work is done", || creates(&trio.home, "only").len() > before);
    assert!(creates(&trio.home, "only").iter().all(|again| *again == create));
    // The leader that made the order is named first.
    let survivor = create["servers"][1].as_str().unwrap();
    assert_eq!(download(&trio.home, survivor, machine(&create)), "200 True");
    assert_eq!(join(&trio.home, survivor, &create, machine(&create).0), 0);
}

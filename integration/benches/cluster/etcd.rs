//! A local three-member etcd cluster, as a baseline. It runs the distribution's `etcd` with mutual
//! TLS, and its clients use the same TLS code as Trainyard's client.

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::Request;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use yard_common::id::{ClusterId, MemberId, PrincipalId};
use yard_runtime::files;
use yard_runtime::identity::{
    Authority, IDENTITY_FILE, Identity, KeyWithCsr, Principal, TRUST_FILE,
};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

const MEMBER_COUNT: usize = 3;
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const DAY_MS: u64 = 86_400_000;

/// A running etcd cluster. Dropping it kills the members and deletes their data.
pub(crate) struct Etcd {
    processes: Vec<Child>,
    _root_dir: TempDir,
    tls: Arc<ClientTls>,
    addresses: Vec<String>,
}

/// A connection to one etcd member.
#[derive(Clone)]
pub(crate) struct EtcdClient(Channel);

/// etcd's `PutRequest` from its `rpc.proto`, reduced to the fields that are used here.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

impl Etcd {
    /// Starts the cluster, and waits until it has a leader.
    pub(crate) async fn start() -> io::Result<Etcd> {
        let root_dir = tempfile::tempdir()?;
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
        let now_wall_ms = u64::try_from(since_epoch.as_millis()).map_err(io::Error::other)?;
        let authority = Authority::create(ClusterId::from_u128(1), now_wall_ms);
        let authority = authority.map_err(io::Error::other)?;
        let issue_identity = |principal, server_names: &[String]| -> Result<Identity, _> {
            let key_with_csr = KeyWithCsr::new()?;
            let issued = authority.issue(
                key_with_csr.der(),
                principal,
                server_names,
                now_wall_ms,
                DAY_MS,
            )?;
            key_with_csr.into_identity(&issued.certificate, authority.trust().clone())
        };
        // All etcd members share one server certificate.
        let identity_dir = root_dir.path().join("server");
        let server_names = ["127.0.0.1".to_string(), "localhost".to_string()];
        let server_identity = issue_identity(Principal::Member(MemberId(1)), &server_names)
            .map_err(io::Error::other)?;
        files::ensure_private_directory(&identity_dir).map_err(io::Error::other)?;
        server_identity.save(&identity_dir).map_err(io::Error::other)?;
        let user_identity =
            issue_identity(Principal::User(PrincipalId(0)), &[]).map_err(io::Error::other)?;
        let tls = ClientTls::new(&user_identity).map_err(io::Error::other)?;
        let all_ports = free_ports(2 * MEMBER_COUNT)?;
        let (client_ports, peer_ports) = all_ports.split_at(MEMBER_COUNT);
        let spawn_results = (0..MEMBER_COUNT).map(|member_index| {
            spawn_member(root_dir.path(), &identity_dir, member_index, client_ports, peer_ports)
        });
        let processes = spawn_results.collect::<io::Result<Vec<Child>>>()?;
        let addresses = client_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let etcd = Etcd { processes, _root_dir: root_dir, tls, addresses };
        etcd.await_ready().await?;
        Ok(etcd)
    }

    /// Waits until each member has accepted a put.
    async fn await_ready(&self) -> io::Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for member_index in 0..MEMBER_COUNT {
            let client = self.client_for(member_index);
            while let Err(error) = client.try_put(b"ready".to_vec()).await {
                if Instant::now() > deadline {
                    return Err(io::Error::other(error));
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// A client with its own connection to the member at `member_index`, modulo the member count.
    pub(crate) fn client_for(&self, member_index: usize) -> EtcdClient {
        let expected_server = ExpectedServer::Only(Principal::Member(MemberId(1)));
        let address = &self.addresses[member_index % MEMBER_COUNT];
        EtcdClient(channel(address, &self.tls, expected_server).expect("the address is valid"))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl EtcdClient {
    /// Puts a value under a new key.
    pub(crate) async fn put(&self, value: Vec<u8>) {
        self.try_put(value).await.expect("the put succeeds");
    }

    async fn try_put(&self, value: Vec<u8>) -> Result<(), tonic::Status> {
        let mut client = tonic::client::Grpc::new(self.0.clone());
        let to_unavailable = |error| tonic::Status::unavailable(format!("{error}"));
        client.ready().await.map_err(to_unavailable)?;
        let request = Request::new(PutRequest { key: next_key(), value });
        let codec = tonic_prost::ProstCodec::<PutRequest, PutResponse>::default();
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        client.unary(request, path, codec).await.map(drop)
    }
}

/// A new key, with the same length as a Trainyard request id.
fn next_key() -> Vec<u8> {
    static NEXT_KEY_NUMBER: AtomicU64 = AtomicU64::new(0);
    format!("{:016x}", NEXT_KEY_NUMBER.fetch_add(1, Ordering::Relaxed)).into_bytes()
}

/// Finds ports that are currently free.
fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let listeners: io::Result<Vec<TcpListener>> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Starts one member.
fn spawn_member(
    root_dir: &Path,
    identity_dir: &Path,
    index: usize,
    client_ports: &[u16],
    peer_ports: &[u16],
) -> io::Result<Child> {
    let peer_url = |index: usize| format!("https://127.0.0.1:{}", peer_ports[index]);
    let client_url = format!("https://127.0.0.1:{}", client_ports[index]);
    let members = (0..MEMBER_COUNT).map(|index| format!("m{index}={}", peer_url(index)));
    let members = members.collect::<Vec<_>>().join(",");
    let identity_file = identity_dir.join(IDENTITY_FILE);
    let log = std::fs::File::create(root_dir.join(format!("m{index}.log")))?;
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(root_dir.join(format!("m{index}")));
    command.args(["--name", &format!("m{index}"), "--initial-cluster", &members]);
    command.args([
        "--listen-peer-urls",
        &peer_url(index),
        "--initial-advertise-peer-urls",
        &peer_url(index),
    ]);
    command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
    for flag_prefix in ["", "peer-"] {
        command.arg(format!("--{flag_prefix}cert-file")).arg(&identity_file);
        command.arg(format!("--{flag_prefix}key-file")).arg(&identity_file);
        command.arg(format!("--{flag_prefix}trusted-ca-file")).arg(identity_dir.join(TRUST_FILE));
        command.arg(format!("--{flag_prefix}client-cert-auth"));
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()
}

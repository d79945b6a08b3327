//! Volumes that a node serves to the other nodes over NFS. The node first prepares the directory,
//! and then receives its NFS exports and the addresses of the allowed clients. A volume cannot be
//! removed while a job uses it.

use crate::service::agent::{ControlStream, FakeAgent};
use crate::service::cluster::{TestCluster, request_id};
use crate::service::logs_and_files::{data_message, open_data_stream, wait_for_data_call};
use tonic::{Code, Status};
use yard_convert::wire::Payload;
use yard_core::command::Capability;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::agent_data_message::Payload as DataFrame;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{self, coordinator_data_message};
use yard_proto::v1;
use yard_proto::v1::volume_service_client::VolumeServiceClient;

/// Connects an agent that has this address, and that can mount and serve volumes.
async fn connect_agent(
    cluster: &TestCluster,
    name: &str,
    address: &str,
) -> (FakeAgent, ControlStream) {
    let mut agent = FakeAgent::join_and_keep_alive(cluster, name).await;
    let capability = |name: &str, details: &str| Capability {
        name: name.into(),
        details: details.into(),
        unavailable_reason: None,
    };
    let nfs_port = "7102";
    let nfs_client = capability("mount.nfs", "");
    // Writable volumes need `save`: the agent must flush a job's writes to the server.
    let volume_flusher = capability("save", "");
    let file_server = capability("serve", nfs_port);
    agent.inventory.capabilities = Some([nfs_client, volume_flusher, file_server].into());
    agent.inventory.address = address.into();
    let mut stream = agent.connect(cluster).await;
    stream.expect_welcome().await;
    stream.confirm_inventory(&agent).await;
    (agent, stream)
}

/// Waits for the node's next file server configuration.
async fn wait_for_file_server_config(stream: &mut ControlStream) -> internal::FileServerConfig {
    loop {
        match stream.receive().await {
            Some(ToAgent::FileServer(config)) => return config,
            Some(ToAgent::Goodbye(goodbye)) => panic!("{goodbye:?}"),
            Some(_) => {}
            None => panic!("the stream ended"),
        }
    }
}

/// Creates a volume on `n1`, whose agent sends `agent_reply` when asked to prepare the directory.
async fn create_volume(
    cluster: &TestCluster,
    (agent, stream): (&FakeAgent, &mut ControlStream),
    name: &str,
    agent_reply: DataFrame,
) -> Result<(), Status> {
    let mut volumes = VolumeServiceClient::new(cluster.admin().channel.clone());
    let request = v1::CreateVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: name.into(),
        definition: "{kind: node, source: 'n1:/srv/data'}".into(),
    };
    let create_call = tokio::spawn(async move { volumes.create(request).await });
    let call = wait_for_data_call(stream).await;
    let (reply_tx, data_request, _open_inbound_stream) =
        open_data_stream(cluster, agent, call.ticket).await.unwrap();
    // A `ListExports` request that names a directory also asks the agent to prepare it.
    let coordinator_data_message::Payload::ListExports(exports_request) = data_request else {
        panic!("{data_request:?}")
    };
    assert_eq!(exports_request.directory, "/srv/data");
    reply_tx.send(data_message(agent_reply)).await.unwrap();
    create_call.await.unwrap().map(drop)
}

#[tokio::test]
async fn node_exports_a_prepared_directory_to_all_nodes_of_the_cluster() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (server_agent, mut server_stream) = connect_agent(&cluster, "n1", "10.0.0.1").await;
    assert_eq!(
        wait_for_file_server_config(&mut server_stream).await,
        internal::FileServerConfig::default()
    );
    let (_client_agent, mut client_stream) = connect_agent(&cluster, "n2", "10.0.0.2").await;

    let symlink_error = internal::DataError {
        kind: internal::DataErrorKind::NotAllowed.into(),
        message: "/srv/data is a link".into(),
    };
    let error = create_volume(
        &cluster,
        (&server_agent, &mut server_stream),
        "data",
        DataFrame::Error(symlink_error),
    )
    .await
    .unwrap_err();
    assert!(error.message().contains("is a link"), "{error}");
    let success_reply = DataFrame::Exports(internal::ListExportsResponse::default());
    create_volume(&cluster, (&server_agent, &mut server_stream), "data", success_reply)
        .await
        .unwrap();
    let config = wait_for_file_server_config(&mut server_stream).await;
    assert_eq!(config.clients, ["10.0.0.1", "10.0.0.2"]);
    let export = &config.exports[0];
    assert_eq!((&*export.directory, export.read_only), ("/srv/data", false));

    // A node that joins is added to the allowed clients. Adjacent addresses are merged into one
    // CIDR block.
    let (_new_agent, _new_stream) = connect_agent(&cluster, "n3", "10.0.0.3").await;
    let updated_config = wait_for_file_server_config(&mut server_stream).await;
    assert_eq!(
        (updated_config.exports, &*updated_config.clients[1]),
        (config.exports.clone(), "10.0.0.2/31")
    );

    let spec = "name: a\nnodes: 3\ncommand: 'true'\nmounts: [{name: data, path: /data}]\n";
    let job_id = admin.submit(spec).await.unwrap().job_id;
    let mut mounts = Vec::new();
    for stream in [&mut server_stream, &mut client_stream] {
        let (_, assignment_details) = stream.wait_for_assignments().await;
        mounts.push(
            LaunchSpec::from_payload(&assignment_details[0].launch_spec).unwrap().mounts.remove(0),
        );
    }
    let [server_mount, client_mount] = &mounts[..] else { unreachable!() };
    assert_eq!((&*server_mount.kind, &*server_mount.source), ("local", "/srv/data"));
    let source = format!("10.0.0.1:/{}", export.name);
    assert_eq!((&*client_mount.kind, &*client_mount.source), ("nfs", &*source));
    let options: Vec<_> =
        client_mount.options.iter().map(|(name, value)| (&**name, &**value)).collect();
    assert_eq!(options, [("port", "7102"), ("version", "4.2")]);

    let mut volumes = VolumeServiceClient::new(admin.channel.clone());
    let remove_request = v1::RemoveVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "data".into(),
    };
    let error = volumes.remove(remove_request).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains(&format!("in use by job {job_id}")), "{error}");
    let list_request = v1::ListFileServersRequest::default();
    let servers = volumes.list_file_servers(list_request).await.unwrap().into_inner().servers;
    assert_eq!((&*servers[0].node, &*servers[0].job_ids), ("n1", &[job_id][..]));
    cluster.stop().await;
}

#[tokio::test]
async fn job_that_is_named_like_a_volume_does_not_use_it() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (agent, mut stream) = connect_agent(&cluster, "n1", "10.0.0.1").await;
    stream.wait_until_inventory_is_stored(&agent, &cluster).await;
    for name in ["data", "train"] {
        let reply = DataFrame::Exports(internal::ListExportsResponse::default());
        create_volume(&cluster, (&agent, &mut stream), name, reply).await.unwrap();
    }
    let spec = "name: train\nhold: true\ncommand: a\nmounts: [{name: data, path: /data}]\n";
    admin.submit(spec).await.unwrap();
    let mut volumes = VolumeServiceClient::new(admin.channel.clone());
    let remove_request = |name: &str| v1::RemoveVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: name.into(),
    };
    volumes.remove(remove_request("data")).await.unwrap_err();
    volumes.remove(remove_request("train")).await.unwrap();
    cluster.stop().await;
}

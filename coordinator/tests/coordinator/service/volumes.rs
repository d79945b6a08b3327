//! Volumes that operators define, and that jobs mount by name.

use crate::service::agent::FakeAgent;
use crate::service::cluster::{TestCluster, request_id};
use tonic::Code;
use yard_convert::wire::Payload;
use yard_core::command::Capability;
use yard_core::launch::LaunchSpec;
use yard_proto::v1;
use yard_proto::v1::volume_service_client::VolumeServiceClient;

fn create_request(definition: &str) -> v1::CreateVolumeRequest {
    v1::CreateVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "data".into(),
        definition: definition.into(),
    }
}

#[tokio::test]
async fn named_volume_is_resolved_into_the_launch_spec() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut volumes = VolumeServiceClient::new(admin.channel.clone());
    let spec = "name: a\ncommand: 'true'\nmounts: [{name: data, path: /data, read_only: true}]\n";
    let unknown_volume_error = admin.submit(spec).await.unwrap_err();
    assert_eq!(unknown_volume_error.code(), Code::NotFound);
    assert!(
        unknown_volume_error.message().contains("has no volume data"),
        "{unknown_volume_error}"
    );
    let invalid_source_error =
        volumes.create(create_request("{kind: nfs, source: 'nas:/a,suid'}")).await.unwrap_err();
    assert_eq!(invalid_source_error.code(), Code::InvalidArgument);
    volumes.create(create_request("{kind: nfs, source: 'nas:/sets'}")).await.unwrap();

    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let capability =
        Capability { name: "mount.nfs".into(), details: "".into(), unavailable_reason: None };
    agent.inventory.capabilities = Some([capability].into());
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    stream.confirm_inventory(&agent).await;
    admin.submit(spec).await.unwrap();
    let (_, assignment_details) = stream.wait_for_assignments().await;
    let launch = LaunchSpec::from_payload(&assignment_details[0].launch_spec).unwrap();
    let mount = &launch.mounts[0];
    assert_eq!((&*mount.kind, &*mount.source, &*mount.target), ("nfs", "nas:/sets", "/data"));
    assert!(mount.read_only);
    stream.close().await;
    cluster.stop().await;
}

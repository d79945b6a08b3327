//! Directories that nodes serve to the others: made ready first, told with who may come, and kept
//! while jobs have them.

use crate::service::agent::{Agent, Stream};
use crate::service::cluster::{Cluster, request_id};
use crate::service::data::{called, data, dial};
use tonic::{Code, Status};
use yard_convert::wire::Payload;
use yard_core::command::Capability;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::agent_data::What as Data;
use yard_proto::internal::coordinator_message::What;
use yard_proto::internal::{self, member_data};
use yard_proto::v1;
use yard_proto::v1::volume_service_client::VolumeServiceClient;

/// A machine at an address, which mounts and serves files.
async fn machine(cluster: &Cluster, name: &str, address: &str) -> (Agent, Stream) {
    let mut agent = Agent::new(cluster, name).await;
    let can = |name: &str, found: &str| Capability {
        name: name.into(),
        found: found.into(),
        lacks: None,
    };
    let all = [can("mount.nfs", ""), can("save", ""), can("serve", "7102")];
    agent.inventory.capabilities = Some(all.into());
    agent.inventory.address = address.into();
    let mut stream = agent.connect(cluster).await;
    stream.welcome().await;
    (agent, stream)
}

/// The next word of what is to be served.
async fn told(stream: &mut Stream) -> internal::FileServer {
    loop {
        match stream.next().await {
            Some(What::FileServer(told)) => return told,
            Some(What::Goodbye(goodbye)) => panic!("{goodbye:?}"),
            Some(_) => {}
            None => panic!("the stream ended"),
        }
    }
}

/// Describes the volume, whose node answers so when it is asked for the directory.
async fn create(
    cluster: &Cluster,
    (agent, stream): (&Agent, &mut Stream),
    answer: Data,
) -> Result<(), Status> {
    let mut volumes = VolumeServiceClient::new(cluster.admin().channel.clone());
    let request = v1::CreateVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "data".into(),
        definition: "{kind: node, source: 'n1:/srv/data'}".into(),
    };
    let created = tokio::spawn(async move { volumes.create(request).await });
    let call = called(stream).await;
    let (to, question, _rest) = dial(cluster, agent, call.ticket).await.unwrap();
    let member_data::What::Serve(want) = question else { panic!("{question:?}") };
    assert_eq!(want.directory, "/srv/data");
    to.send(data(answer)).await.unwrap();
    created.await.unwrap().map(drop)
}

#[tokio::test]
async fn a_node_serves_what_it_made_ready_to_those_that_are_there() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let (first, mut server) = machine(&cluster, "n1", "10.0.0.1").await;
    assert_eq!(told(&mut server).await, internal::FileServer::default());
    let (_second, mut other) = machine(&cluster, "n2", "10.0.0.2").await;

    let full = internal::DataError { kind: 2, message: "/srv/data is a link".into() };
    let refused = create(&cluster, (&first, &mut server), Data::Error(full)).await.unwrap_err();
    assert!(refused.message().contains("is a link"), "{refused}");
    let ready = Data::Served(internal::ServedList::default());
    create(&cluster, (&first, &mut server), ready).await.unwrap();
    let serves = told(&mut server).await;
    assert_eq!(serves.clients, ["10.0.0.1", "10.0.0.2"]);
    let export = &serves.exports[0];
    assert_eq!((&*export.directory, export.read_only), ("/srv/data", false));

    // Who comes is let in.
    let (_third, _stream) = machine(&cluster, "n3", "10.0.0.3").await;
    let more = told(&mut server).await;
    assert_eq!((more.exports, &*more.clients[1]), (serves.exports.clone(), "10.0.0.2/31"));

    let job = "name: a\nnodes: 3\ncommand: 'true'\nmounts: [{name: data, path: /data}]\n";
    let job = admin.submit(job).await.unwrap().job_id;
    let mut mounts = Vec::new();
    for stream in [&mut server, &mut other] {
        let (_, details) = stream.desired().await;
        mounts.push(LaunchSpec::from_payload(&details[0].launch).unwrap().mounts.remove(0));
    }
    assert_eq!((&*mounts[0].kind, &*mounts[0].source), ("local", "/srv/data"));
    let source = format!("10.0.0.1:/{}", export.name);
    assert_eq!((&*mounts[1].kind, &*mounts[1].source), ("nfs", &*source));
    let options: Vec<_> =
        mounts[1].options.iter().map(|(name, value)| (&**name, &**value)).collect();
    assert_eq!(options, [("port", "7102"), ("version", "4.2")]);

    let mut volumes = VolumeServiceClient::new(admin.channel.clone());
    let remove = v1::RemoveVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "data".into(),
    };
    let refused = volumes.remove(remove).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains(&format!("in use by job {job}")), "{refused}");
    let listed = v1::ListFileServersRequest::default();
    let listed = volumes.list_file_servers(listed).await.unwrap().into_inner().servers;
    assert_eq!((&*listed[0].node, &*listed[0].job_ids), ("n1", &[job][..]));
    cluster.stop().await;
}

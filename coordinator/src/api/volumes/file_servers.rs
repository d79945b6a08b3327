//! Volumes that nodes of the cluster serve: made ready before they are described, listed with how
//! they are, and kept while jobs have them.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{name_of, unexpected_reply};
use crate::api::shared::read::{View, page_of};
use crate::api::shared::refusal::Refusal;
use crate::limits::FILE_SERVER_JOBS_MAX;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{JobId, NodeId, WorkspaceId};
use yard_common::spec::volume::Volume;
use yard_common::state::NodeState;
use yard_core::command::{Incapacity, capability};
use yard_core::launch::{MountSpec, is_served, server_of, volume};
use yard_core::state::State;
use yard_proto::convert::page;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{ServeWant, member_data};
use yard_proto::v1;

/// How long a node may take to say what it serves.
const PATIENCE: Duration = Duration::from_secs(10);
/// Nodes that are asked at the same time.
const AT_ONCE: usize = 32;

impl Api {
    /// Has the node of a file server make its directory, or says why it cannot serve it. A
    /// directory that is missing later is not made again: nobody would see that its files are gone.
    pub(crate) async fn prepare_file_server(
        &self,
        view: &View,
        volume: &Volume,
    ) -> Result<(), Refusal> {
        let Some((name, directory)) = volume.server() else { return Ok(()) };
        let node = yard_convert::node_id(&view.state, name)?;
        can_serve(&view.state, node)?;
        self.served_by(node, directory).await.map(drop)
    }

    /// Refuses to take away what nodes say that jobs have mounted, as those of a pool that had it
    /// until a moment ago. Only the leader hears of that.
    pub(crate) fn check_unmounted(
        &self,
        view: &View,
        workspace: WorkspaceId,
        name: &str,
    ) -> Result<(), Refusal> {
        let found = volume(&view.state, workspace, name).filter(|one| server_of(one).is_some());
        let export = found.and_then(|one| one.options.into_iter().next());
        let Some((_, export)) = export else { return Ok(()) };
        if !self.leads() {
            return Err(self.not_leading());
        }
        let end = format!(":/{export}");
        let mut users = Vec::new();
        self.sessions.each_facts(|node, facts| {
            let has = |one: &v1::MountFacts| one.source.ends_with(&end) && !one.uses.is_empty();
            users.extend(facts.mounts.iter().any(has).then_some(node));
        });
        let Some(first) = users.first() else { return Ok(()) };
        let message = format!(
            "{name} is still mounted for jobs on {} and {} other nodes: wait until they have \
             finished",
            name_of(&view.state, *first),
            users.len() - 1
        );
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
    }

    /// What a node serves. `directory`: what it is to make ready; empty: nothing.
    async fn served_by(
        &self,
        node: NodeId,
        directory: &str,
    ) -> Result<Vec<v1::ServedDirectory>, Refusal> {
        let question = member_data::What::Serve(ServeWant { directory: directory.into() });
        match self.ask_once(node, question, PATIENCE).await? {
            What::Served(list) => Ok(list.served),
            // The directory is to blame, and not who asks.
            What::Error(error) => Err(Refusal::plain(Code::FailedPrecondition, error.message)),
            _ => Err(unexpected_reply()),
        }
    }

    pub(crate) async fn list_file_servers(
        &self,
        who: &ApiCaller,
        request: v1::ListFileServersRequest,
    ) -> Result<v1::ListFileServersResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        let state = &view.state;
        let workspace = match request.workspace.as_str() {
            "" => None,
            name => Some(view.workspace(name)?),
        };
        let after = page::after_name(request.page.as_ref()).split_once('/');
        let after = after
            .and_then(|(of, name)| Some((WorkspaceId(of.parse().ok()?), Box::<str>::from(name))));
        let is_wanted = |served: &Served| {
            let is_seen = match workspace {
                Some(workspace) => served.workspace == workspace,
                None => view.sees(served.workspace),
            };
            let is_named = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
            let (node, _) = server_of(&served.volume).unwrap_or_default();
            is_seen && is_named(&request.name, &served.name) && is_named(&request.node, node)
        };
        let rows = all(state, after.as_ref()).filter(is_wanted);
        let rows = rows.map(|one| (format!("{}/{}", one.workspace, one.name), one));
        let (rows, next_key) = page_of(rows, request.page.as_ref());
        let nodes = rows.iter().filter_map(|row| state.nodes.find(server_of(&row.volume)?.0));
        let nodes: BTreeSet<NodeId> = nodes.filter(|_| request.look).collect();
        let statuses = stream::iter(nodes).map(|node| async move {
            let found = match can_serve(state, node) {
                Ok(()) => self.served_by(node, "").await,
                Err(refusal) => Err(refusal),
            };
            (node, found.map_err(|refusal| refusal.message().to_string()))
        });
        let statuses: ServerStatuses = statuses.buffer_unordered(AT_ONCE).collect().await;
        let users = users(state, &rows);
        let servers =
            rows.iter().zip(users).map(|(row, jobs)| row.to_message(&view, &jobs, &statuses));
        let servers = servers.collect();
        Ok(v1::ListFileServersResponse { servers, page: Some(view.page_info(next_key)) })
    }
}

/// What nodes say that they serve, or why they do not answer.
type ServerStatuses = BTreeMap<NodeId, Result<Vec<v1::ServedDirectory>, String>>;

/// A volume that a node serves.
struct Served {
    workspace: WorkspaceId,
    name: Box<str>,
    volume: MountSpec,
}

/// All of them behind a workspace and a name, in their order.
fn all<'a>(
    state: &'a State,
    after: Option<&'a (WorkspaceId, Box<str>)>,
) -> impl Iterator<Item = Served> + 'a {
    let names = state.mount_names.iter();
    let names = names.filter(move |(key, _)| after.is_none_or(|after| *key > after));
    names.filter_map(|((workspace, name), id)| {
        let is_served = state.mounts.get(*id).is_some_and(|mount| is_served(&mount.definition));
        let volume = is_served.then(|| volume(state, *workspace, name)).flatten()?;
        Some(Served { workspace: *workspace, name: name.clone(), volume })
    })
}

impl Served {
    fn to_message(&self, view: &View, jobs: &[JobId], statuses: &ServerStatuses) -> v1::FileServer {
        let state = &view.state;
        let (node, directory) = server_of(&self.volume).unwrap_or_default();
        let export = self.volume.options.first().map_or("", |(_, export)| export);
        let id = state.nodes.find(node);
        let look = match id {
            Some(id) => statuses.get(&id).map(|found| match found {
                Ok(served) => {
                    let found = served.iter().find(|one| one.name == export);
                    // It hears of it in a moment.
                    let soon = || v1::ServedDirectory {
                        problem: "the file server is starting".into(),
                        starts: true,
                        ..v1::ServedDirectory::default()
                    };
                    found.cloned().unwrap_or_else(soon)
                }
                Err(why) => {
                    v1::ServedDirectory { problem: why.clone(), ..v1::ServedDirectory::default() }
                }
            }),
            None => {
                let problem = format!("node {node} no longer exists");
                Some(v1::ServedDirectory { problem, ..v1::ServedDirectory::default() })
            }
        };
        let v1::ServedDirectory { problem, starts, bytes, free_bytes, .. } =
            look.unwrap_or_default();
        let pools = state.pools.iter().filter(|(_, pool)| {
            let mut mounts = pool.set.mounts.iter().flatten();
            mounts.any(|one| one.workspace == self.workspace && *one.name == *self.name)
        });
        let seen = jobs.iter().filter(|job| view.sees_job(**job));
        let workspace = state.workspaces.get(self.workspace);
        v1::FileServer {
            workspace: workspace.map_or(String::new(), |workspace| workspace.name.to_string()),
            name: self.name.to_string(),
            node: node.into(),
            directory: directory.into(),
            read_only: self.volume.read_only,
            problem,
            starts,
            bytes,
            free_bytes,
            job_ids: seen.take(FILE_SERVER_JOBS_MAX).map(|job| job.0).collect(),
            jobs: u32::try_from(jobs.len()).unwrap_or(u32::MAX),
            pools: pools.map(|(_, pool)| pool.name.to_string()).collect(),
        }
    }
}

/// Refuses a node that cannot serve anything now.
fn can_serve(state: &State, id: NodeId) -> Result<(), Refusal> {
    let Some(node) = state.nodes.get(id) else { return Err(Refusal::no_such("node", id)) };
    let refused = |why: String| {
        let message = format!("{} {why}", node.name);
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message))
    };
    if node.state != NodeState::Up {
        return refused(format!("is {}: its volumes would be unreachable", node.state));
    }
    match node.facts.incapacity(capability::SERVE) {
        None => Ok(()),
        Some(Incapacity::Lacks(why)) => refused(format!("cannot serve files: {why}")),
        Some(Incapacity::Unknown(version)) => refused(format!(
            "has an agent of version {version}, which cannot serve files: upgrade it"
        )),
    }
}

/// Jobs that have not ended and have each of these volumes.
fn users(state: &State, volumes: &[Served]) -> Vec<Vec<JobId>> {
    let mut users = vec![Vec::new(); volumes.len()];
    if volumes.is_empty() {
        return users;
    }
    for (id, job) in state.jobs.iter().filter(|(_, job)| !job.state.is_terminal()) {
        let Some(needs) = &job.plan.shape.place.needs else { continue };
        for (served, users) in volumes.iter().zip(&mut users) {
            // Two volumes may be of the same directory. In the canonical text, one stands so.
            let has = served.workspace == job.workspace
                && served.volume.answers.as_ref().is_some_and(|name| needs.contains(name))
                && job.spec.contains(&format!("\"name\":\"{}\"", served.name));
            if has {
                users.push(id);
            }
        }
    }
    users
}

/// Refuses to take a volume away that a node serves to jobs: they would wait for it for ever.
pub(crate) fn check_unused(view: &View, workspace: WorkspaceId, name: &str) -> Result<(), Refusal> {
    let found = volume(&view.state, workspace, name).filter(|volume| server_of(volume).is_some());
    let Some(volume) = found else { return Ok(()) };
    let served = Served { workspace, name: name.into(), volume };
    let jobs = users(&view.state, &[served]).pop().unwrap_or_default();
    if jobs.is_empty() {
        return Ok(());
    }
    let seen = jobs.iter().filter(|job| view.sees_job(**job)).take(FILE_SERVER_JOBS_MAX);
    let seen: Vec<String> = seen.map(|job| format!("job {job}")).collect();
    let others = jobs.len() - seen.len();
    let others = (others > 0).then(|| format!("{others} other jobs"));
    let who = seen.into_iter().chain(others).collect::<Vec<String>>().join(", ");
    let message =
        format!("{name} is still in use by {who}: wait until they have finished, or cancel them");
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
}

/// Refuses to remove a node that serves volumes. One that is lost serves nothing any more.
pub(crate) fn check_serves_nothing(state: &State, id: NodeId) -> Result<(), Refusal> {
    let is_there = state.nodes.get(id).is_some_and(|node| node.state == NodeState::Up);
    let name = name_of(state, id);
    let is_its = |one: &Served| server_of(&one.volume).is_some_and(|(node, _)| node == name);
    let served = all(state, None).find(is_its).filter(|_| is_there);
    let Some(Served { workspace, name: volume, .. }) = served else { return Ok(()) };
    let workspace = state.workspaces.get(workspace).map_or("", |workspace| &workspace.name);
    let message = format!(
        "{name} serves the volume {volume} to jobs of workspace {workspace}; first: yard \
         fileserver rm {volume} --workspace {workspace}. Its files stay"
    );
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
}

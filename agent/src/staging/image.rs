//! The image of a job: one digest for all nodes of an attempt, and its layers on this one.

use super::{Stage, Staged, Waiting, mounts, secrets};
use crate::cluster::link;
use crate::driver::PreflightFailure;
use crate::node_images;
use yard_agent_base::account::{Account, AccountPolicy, account_of};
use yard_agent_base::cache::Kind;
use yard_agent_base::shim_dir::STAGED_IMAGE;
use yard_agent_images::root::StagedImage;
use yard_agent_images::{Asker, Blame, Failure, Helper, Login, Parent, Pull};
use yard_agent_shim::launch::Assignment;
use yard_common::cause::PrepareStep;
use yard_common::id::FeatureLevel;
use yard_common::image::{Digest, Reference};
use yard_core::agent::AssignmentId;
use yard_core::feature;
use yard_core::launch::{ImageLogin, ImageSpec, LaunchSpec, Pull as Policy};
use yard_proto::internal::{PinImageRequest, TreeSource};

/// How often a node lets a coordinator wait for the one that asks the registry. Then it asks too.
const PIN_WAITS: u32 = 6;

pub(super) struct Image;

impl Stage for Image {
    fn name(&self) -> &'static str {
        "image"
    }

    fn concerns(&self, launch: &LaunchSpec) -> bool {
        launch.image.is_some()
    }

    fn bring<'a>(&'a self, staged: &'a Staged) -> Waiting<'a, Result<(), PreflightFailure>> {
        Box::pin(async move {
            let Some(image) = &staged.launch.image else { return Ok(()) };
            let account = account(staged).await?;
            // In full: whoever has left out a host or a tag sees what was asked for.
            let full = image.reference.parse::<Reference>().map(|it| it.to_string());
            let name = full.unwrap_or_else(|_| image.reference.to_string());
            let level = staged.orders.assignment.level;
            let mut is_authorized = image.digest.or(image.earlier).is_some();
            let brought = bring(staged, image, &account, &mut is_authorized).await;
            brought.map_err(|failure| report(&name, &failure, is_authorized, level))
        })
    }
}

/// How a failure is reported. A job that had access to its image waits for renewed credentials: it
/// may have run for days, and the passwords of cloud registries last for hours.
fn report(
    image: &str,
    failure: &Failure,
    is_authorized: bool,
    level: FeatureLevel,
) -> PreflightFailure {
    let why = format!("image {image}: {}", failure.why);
    if failure.blame != Blame::Credentials || !is_authorized {
        return PreflightFailure { step: failure.step(), why };
    }
    let why = format!(
        "{why}; the job had access before, so its credentials may have expired: renew them with \
         `yard secret set` or `yard image login`, and the next attempt uses them; if other nodes \
         have a credential helper, this node needs it too"
    );
    // Until the level rises, an earlier agent may have to read the record of this attempt.
    let is_known = level >= feature::OPERATIONS;
    let step = if is_known { PrepareStep::ImageCredentials } else { PrepareStep::Image };
    PreflightFailure { step, why }
}

async fn account(staged: &Staged) -> Result<Account, PreflightFailure> {
    let (settings, login) = (&staged.orders.settings, staged.orders.assignment.login.clone());
    let (node, roots) = (settings.node.clone(), settings.root_logins.clone());
    let dropped_groups = settings.dropped_groups.clone();
    let policy = AccountPolicy { node, as_agent: settings.jobs_as_agent, roots, dropped_groups };
    // The name service may take its time.
    match tokio::task::spawn_blocking(move || account_of(login.as_deref(), &policy)).await {
        Ok(found) => found.map_err(|it| PreflightFailure { step: it.step(), why: it.to_string() }),
        Err(error) => Err(PreflightFailure { step: PrepareStep::Account, why: error.to_string() }),
    }
}

/// `is_authorized` is set once the job is known to have had access to the image.
async fn bring(
    staged: &Staged,
    image: &ImageSpec,
    account: &Account,
    is_authorized: &mut bool,
) -> Result<(), Failure> {
    let reference = image.reference.parse::<Reference>();
    let reference = reference.map_err(|bad| Failure::of_job(bad.to_string()))?;
    let (id, assignment) = (staged.orders.id, &staged.orders.assignment);
    let settings = &staged.context.images.settings;
    // The job's own credentials come first.
    let is_open = matches!(image.login, None | Some(ImageLogin::Cluster));
    let (host, helper, name) = match &reference {
        Reference::File(_) => (None, None, format!("account {}", account.uid)),
        Reference::Registry(remote) => {
            let helper = settings.helper(remote, Some(&assignment.workspace)).filter(|_| is_open);
            let own = || login_name(image.login.as_ref(), assignment, account);
            (Some(remote.host.clone()), helper, helper.map_or_else(own, Helper::login_name))
        }
    };
    let host = host.as_deref();
    let login = move || -> Waiting<'_, _> {
        match helper {
            Some(helper) => Box::pin(async move { helper.login().await.map(Some) }),
            None => Box::pin(login(staged, image, account, host.unwrap_or_default())),
        }
    };
    let (identity, parent) = (account.identity.clone(), parent(staged));
    let volume = match &reference {
        Reference::File(file) => mounts::volume_of(staged, &file.path),
        Reference::Registry(_) => None,
    };
    let workspace = is_open.then(|| format!("workspace {}", assignment.workspace));
    let login = Box::new(login);
    let asker = Asker { name, workspace, login, identity, volume, pull: image.pull, parent };
    let claims = staged.home.join(Kind::Images.name());
    let mut pull = Pull::new(&staged.context.images, reference, asker).of_assignment(id, claims);
    let digest = digest(staged, image, &mut pull, host.is_none()).await?;
    *is_authorized = true;
    if host.is_some() && kept_digest(image) == Some(digest) {
        pull.keep_earlier(digest).await;
    }
    let image = pull.fetch(digest).await?;
    let (cdi_dirs, has_gpus) = (settings.cdi_dirs.clone(), !assignment.gpus.is_empty());
    let devices = settings.devices(has_gpus);
    let brought = StagedImage { image, note: pull.note.take(), cdi_dirs, devices };
    let bytes = minicbor::to_vec(brought).expect("writing to memory does not fail");
    Ok(std::fs::write(staged.home.join(STAGED_IMAGE), bytes)?)
}

/// The digest of the previous attempt, unless the job wants its tag resolved for each one.
fn kept_digest(image: &ImageSpec) -> Option<Digest> {
    image.earlier.filter(|_| image.pull != Policy::Always)
}

/// What all nodes of the attempt run. One asks the registry for all; a file is read by each.
async fn digest(
    staged: &Staged,
    image: &ImageSpec,
    pull: &mut Pull<'_>,
    is_file: bool,
) -> Result<Digest, Failure> {
    let assignment = &staged.orders.assignment;
    let is_first = assignment.node_rank == 0 && assignment.task_count == 1;
    let known = match image.digest {
        None if !is_first && !is_file => pin(staged, None).await?,
        known => known,
    };
    if let Some(digest) = known.filter(|_| !is_file) {
        image.digest.into_iter().for_each(|earlier| pull.keep_to(earlier));
        return Ok(digest);
    }
    let own = match kept_digest(image) {
        Some(earlier) => pull.resume(earlier).await?,
        None => pull.resolve().await?,
    };
    let pinned = match known {
        None => pin(staged, Some(own)).await?.unwrap_or(own),
        Some(known) => known,
    };
    if is_file && pinned != own {
        return Err(Failure::of_job(format!(
            "the image on {} differs from the one that the job started with; give a new \
             image a new name",
            staged.context.name
        )));
    }
    Ok(pinned)
}

/// Tells the cluster what was found, if anything was. Returns what counts; none: nothing yet.
async fn pin(staged: &Staged, found: Option<Digest>) -> Result<Option<Digest>, Failure> {
    let digest = found.map(|digest| digest.0.to_vec().into()).unwrap_or_default();
    let request = PinImageRequest { allocation_id: staged.orders.id.allocation.0, digest };
    let ask = |mut client: link::Client| {
        let request = request.clone();
        async move { client.pin_image(request).await }
    };
    for _ in 0..PIN_WAITS {
        let answer =
            link::ask_quickly(&staged.context.cluster, &ask).await.map_err(Failure::of_node)?;
        if !answer.is_awaited {
            return Ok(<[u8; 32]>::try_from(&*answer.digest).ok().map(Digest));
        }
    }
    Ok(None)
}

/// What a login is called among the records of the node. It stays when its password is renewed.
fn login_name(login: Option<&ImageLogin>, assignment: &Assignment, account: &Account) -> String {
    match login {
        None => Pull::OF_ALL[0].into(),
        Some(ImageLogin::Cluster) => Pull::OF_ALL[1].into(),
        Some(ImageLogin::Secret(name)) => format!("secret {}/{name}", assignment.workspace),
        Some(ImageLogin::DockerConfig) => format!("account {}", account.uid),
    }
}

async fn login(
    staged: &Staged,
    image: &ImageSpec,
    account: &Account,
    host: &str,
) -> Result<Option<Login>, Failure> {
    let (what, bytes) = match &image.login {
        None => return Ok(None),
        Some(ImageLogin::Cluster) => {
            return node_images::cluster_login(&staged.context.cluster, host).await;
        }
        Some(ImageLogin::Secret(name)) => {
            let all = secrets::fetch(staged, PrepareStep::Image).await;
            let all = all.map_err(|failure| Failure::of_credentials(failure.why))?;
            let found = all.0.into_iter().find(|secret| *secret.name == **name);
            (format!("the secret {name}"), found.map(|secret| secret.data).unwrap_or_default())
        }
        Some(ImageLogin::DockerConfig) => {
            let path = format!("{}/.docker/config.json", account.home);
            let read = staged.context.images.read_as(account.identity.as_ref(), path.clone());
            let as_credentials = |failure: Failure| match failure.blame.is_refusal() {
                true => Failure::of_credentials(failure.why),
                false => failure,
            };
            (path, read.await.map_err(as_credentials)?)
        }
    };
    let refused =
        |why| Failure::of_credentials(format!("{what} {why}; put USER:PASSWORD into a secret"));
    Login::read(&bytes, host).map(Some).map_err(refused)
}

/// The node that this one reads from. The nodes of a gang form a tree in the order of their
/// numbers, and not of their ranks: so no two wait for each other, whatever gangs they share.
fn parent(staged: &Staged) -> Option<Parent> {
    let assignment = &staged.orders.assignment;
    let own = assignment.node()?.node?;
    let mut nodes: Vec<_> = assignment.nodes.iter().filter(|node| node.port > 0).collect();
    nodes.sort_by_key(|node| node.node);
    nodes.dedup_by_key(|node| node.node);
    let before = nodes.iter().take_while(|node| node.node < Some(own)).count();
    let parent = nodes.get(before.checked_sub(1)? / 2)?;
    let (node_id, address) = (parent.node?.0, parent.agent_address.clone());
    let at = TreeSource { node_id, address, port: parent.port.into(), ..TreeSource::default() };
    let id = AssignmentId { allocation: staged.orders.id.allocation, group: parent.group };
    Some(node_images::parent(staged.context.cluster.tls.clone(), at, id))
}

//! The stage that pins one image digest for all nodes of an attempt, and pulls its layers.

use super::{Stage, StageFuture, StagedAssignment, mounts, secrets};
use crate::cluster::link;
use crate::driver::StartFailure;
use crate::node_images;
use yard_agent_base::account::{Account, AccountPolicy, resolve_account};
use yard_agent_base::cache::CacheKind;
use yard_agent_base::secret_files::Secrets;
use yard_agent_base::shim_dir::STAGED_IMAGE_FILE;
use yard_agent_images::root::StagedImage;
use yard_agent_images::{
    Blame, CredentialHelper, ImageFailure, ImagePull, PeerSource, RegistryCredentials, Requester,
};
use yard_agent_shim::launch::AssignmentDetails;
use yard_common::cause::PrepareStep;
use yard_common::image::{Digest, Reference};
use yard_core::agent::AssignmentId;
use yard_core::launch::{ImageSpec, LaunchSpec, PullPolicy, RegistryCredentialSource};
use yard_proto::internal::{ContentSource, PinImageRequest};

/// While another node resolves the tag, this node asks a coordinator for the digest up to this many
/// times. After that, it queries the registry itself.
const PIN_REQUESTS_MAX: u32 = 6;

pub(super) struct ImageStage;

/// Whether an image is pulled for a job or for one of its steps.
pub(super) enum PulledFor<'a> {
    /// The job's ranks. Its nodes agree on one digest.
    Job {
        /// Set once the job is known to have had access to the image.
        had_access: &'a mut bool,
    },
    /// One step, whose client compares the digests of its nodes.
    Step,
}

impl Stage for ImageStage {
    fn name(&self) -> &'static str {
        "image"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.image.is_some()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            let Some(image) = &staged.launch.image else { return Ok(()) };
            let account = look_up_account(staged).await?;
            // Show the full reference, so that the user sees the default registry and tag.
            let full_reference =
                image.reference.parse::<Reference>().map(|reference| reference.to_string());
            let display_name = full_reference.unwrap_or_else(|_| image.reference.to_string());
            // A known digest shows that the image was resolved for this job before.
            let mut had_access = image.digest.or(image.previous_digest).is_some();
            let pulled_for = PulledFor::Job { had_access: &mut had_access };
            let pull_result = pull_image(staged, image, &account, pulled_for).await;
            let write_for_shim = |staged_image: StagedImage| {
                let bytes =
                    minicbor::to_vec(staged_image).expect("writing to memory does not fail");
                Ok(std::fs::write(staged.shim_dir.join(STAGED_IMAGE_FILE), bytes)?)
            };
            pull_result
                .and_then(write_for_shim)
                .map_err(|failure| to_start_failure(&display_name, &failure, had_access))
        })
    }
}

/// Converts a pull failure into a start failure. If a job had access to its image earlier, but its
/// credentials are now rejected, the result is a failure that makes the job wait for renewed
/// credentials. The reason is that jobs may run for days, while the passwords of cloud registries
/// expire within hours.
fn to_start_failure(image_name: &str, failure: &ImageFailure, had_access: bool) -> StartFailure {
    let reason = format!("image {image_name}: {}", failure.message);
    if failure.blame != Blame::Credentials || !had_access {
        return StartFailure { step: failure.failed_prepare_step(), reason };
    }
    let reason = format!(
        "{reason}; the job had access before, so its credentials may have expired: renew them with \
         `yard secret set` or `yard image login`, and the next attempt uses them; if other nodes \
         have a credential helper, this node needs it too"
    );
    StartFailure { step: PrepareStep::ImageCredentials, reason }
}

pub(super) async fn look_up_account(staged: &StagedAssignment) -> Result<Account, StartFailure> {
    let settings = &staged.shim_input.settings;
    let login = staged.shim_input.assignment.login.clone();
    let node_name = settings.node_name.clone();
    let root_logins = settings.root_logins.clone();
    let dropped_groups = settings.dropped_groups.clone();
    let policy = AccountPolicy {
        node: node_name,
        allows_agent_account: settings.runs_jobs_as_agent,
        root_logins,
        dropped_groups,
    };
    // The account lookup can block.
    match tokio::task::spawn_blocking(move || resolve_account(login.as_deref(), &policy)).await {
        Ok(account) => {
            account.map_err(|error| StartFailure { step: error.step(), reason: error.to_string() })
        }
        Err(error) => Err(StartFailure { step: PrepareStep::Account, reason: error.to_string() }),
    }
}

/// Pulls an image for an assignment.
pub(super) async fn pull_image(
    staged: &StagedAssignment,
    image: &ImageSpec,
    account: &Account,
    pulled_for: PulledFor<'_>,
) -> Result<StagedImage, ImageFailure> {
    let reference = image.reference.parse::<Reference>();
    let reference = reference.map_err(|error| ImageFailure::job_error(error.to_string()))?;
    let assignment = &staged.shim_input.assignment;
    let settings = &staged.context.images.settings;
    // A job's own credentials take precedence over the node's credential helper.
    let uses_shared_credentials =
        matches!(image.credential_source, None | Some(RegistryCredentialSource::Cluster));
    // The node records who has proved access to each cached image, by *grantee name*: the name of
    // the registry credentials or, for an image file, of the account.
    let (host, credential_helper, grantee_name) = match &reference {
        Reference::File(_) => (None, None, format!("account {}", account.uid)),
        Reference::Registry(remote) => {
            let credential_helper = settings
                .helper_for(remote, Some(&assignment.workspace))
                .filter(|_| uses_shared_credentials);
            let job_grantee_name =
                || grantee_name_of(image.credential_source.as_ref(), assignment, account);
            (
                Some(remote.host.clone()),
                credential_helper,
                credential_helper.map_or_else(job_grantee_name, CredentialHelper::grantee_name),
            )
        }
    };
    let host = host.as_deref();
    let fetch_credentials = move || -> StageFuture<'_, _> {
        match credential_helper {
            Some(credential_helper) => {
                Box::pin(async move { credential_helper.fetch_credentials().await.map(Some) })
            }
            None => {
                Box::pin(fetch_job_credentials(staged, image, account, host.unwrap_or_default()))
            }
        }
    };
    // A step's image is not fetched from a peer, since the peer may not take part in the step.
    let peer = layer_source_peer(staged).filter(|_| matches!(pulled_for, PulledFor::Job { .. }));
    let volume = match &reference {
        Reference::File(file) => mounts::volume_of(staged, &file.path),
        Reference::Registry(_) => None,
    };
    // If another node resolves the digest, this node has no proof that shared credentials give
    // access to the image: the other node may have used a credential helper that serves only this
    // workspace. This node then records the workspace as the grantee.
    let workspace_grantee_name =
        uses_shared_credentials.then(|| format!("workspace {}", assignment.workspace));
    let requester = Requester {
        grantee_name,
        workspace_grantee_name,
        fetch_credentials: Box::new(fetch_credentials),
        identity: account.identity.clone(),
        volume,
        pull_policy: image.pull_policy,
        peer,
    };
    // The claims file lists the image cache entries that the assignment uses.
    let claims_file = staged.shim_dir.join(CacheKind::Images.name());
    let mut pull = ImagePull::new(&staged.context.images, reference, requester)
        .for_assignment(staged.shim_input.id, claims_file);
    let is_image_file = host.is_none();
    let digest = match pulled_for {
        PulledFor::Job { had_access } => {
            let digest = agree_on_digest(staged, image, &mut pull, is_image_file).await?;
            *had_access = true;
            digest
        }
        PulledFor::Step => pull.resolve().await?,
    };
    if !is_image_file && reusable_digest(image) == Some(digest) {
        // If the image is cached, the registry does not confirm this job's access again. This call
        // then keeps the pull from granting access to other jobs.
        pull.reuse_previous_digest(digest).await;
    }
    let pulled_image = pull.fetch(digest).await?;
    let cdi_dirs = settings.cdi_dirs.clone();
    let has_gpus = !assignment.gpus.is_empty();
    let devices = settings.matching_devices(has_gpus);
    Ok(StagedImage { image: pulled_image, note: pull.note.take(), cdi_dirs, devices })
}

/// The digest of the previous attempt, unless the job's pull policy resolves the tag for each
/// attempt.
fn reusable_digest(image: &ImageSpec) -> Option<Digest> {
    image.previous_digest.filter(|_| image.pull_policy != PullPolicy::Always)
}

/// Determines the digest that all nodes of the attempt run. For a registry image, one node resolves
/// the tag for all of them. For an image file, each node reads the file itself.
async fn agree_on_digest(
    staged: &StagedAssignment,
    image: &ImageSpec,
    pull: &mut ImagePull<'_>,
    is_image_file: bool,
) -> Result<Digest, ImageFailure> {
    let assignment = &staged.shim_input.assignment;
    // The first node of a job with one task resolves the tag without asking a coordinator first.
    let is_designated_resolver = assignment.node_rank == 0 && assignment.task_count == 1;
    let known_digest = match image.digest {
        None if !is_designated_resolver && !is_image_file => {
            pin_at_coordinator(staged, None).await?
        }
        spec_digest => spec_digest,
    };
    if let Some(digest) = known_digest.filter(|_| !is_image_file) {
        if let Some(spec_digest) = image.digest {
            // The node's cache may map the tag to a newer digest. In that case, pull by digest, so
            // that this pull does not overwrite that mapping.
            pull.pin_digest_if_tag_moved(spec_digest);
        }
        return Ok(digest);
    }
    // Either no digest is pinned yet, or the image is a file, which each node checks against the
    // pinned digest.
    let resolved_digest = match reusable_digest(image) {
        Some(previous_digest) => pull.resolve_for_later_attempt(previous_digest).await?,
        None => pull.resolve().await?,
    };
    let pinned_digest = match known_digest {
        None => pin_at_coordinator(staged, Some(resolved_digest)).await?.unwrap_or(resolved_digest),
        Some(known_digest) => known_digest,
    };
    if is_image_file && pinned_digest != resolved_digest {
        return Err(ImageFailure::job_error(format!(
            "the image on {} differs from the one that the job started with; give a new \
             image a new name",
            staged.context.node_name
        )));
    }
    Ok(pinned_digest)
}

/// Proposes `resolved_digest` as the attempt's digest. If it is `None`, only asks for the pinned
/// digest. Returns the pinned digest, if there is one yet.
async fn pin_at_coordinator(
    staged: &StagedAssignment,
    resolved_digest: Option<Digest>,
) -> Result<Option<Digest>, ImageFailure> {
    let digest = resolved_digest.map(|digest| digest.0.to_vec().into()).unwrap_or_default();
    let request = PinImageRequest { allocation_id: staged.shim_input.id.allocation.0, digest };
    let call = |mut client: link::Client| {
        let request = request.clone();
        async move { client.pin_image(request).await }
    };
    for _ in 0..PIN_REQUESTS_MAX {
        let response = link::call_any_coordinator_leader_first(&staged.context.cluster, &call)
            .await
            .map_err(ImageFailure::node_error)?;
        // `is_resolver_pending` means that another node is still resolving the tag.
        if !response.is_resolver_pending {
            return Ok(<[u8; 32]>::try_from(&*response.digest).ok().map(Digest));
        }
    }
    Ok(None)
}

/// The grantee name of these credentials: the name under which the node records who may use a
/// cached image. It is stable across password changes.
fn grantee_name_of(
    credential_source: Option<&RegistryCredentialSource>,
    assignment: &AssignmentDetails,
    account: &Account,
) -> String {
    let [anonymous_name, cluster_name] = ImagePull::SHARED_GRANTEE_NAMES;
    match credential_source {
        None => anonymous_name.into(),
        Some(RegistryCredentialSource::Cluster) => cluster_name.into(),
        Some(RegistryCredentialSource::Secret(name)) => {
            format!("secret {}/{name}", assignment.workspace)
        }
        Some(RegistryCredentialSource::DockerConfig) => format!("account {}", account.uid),
    }
}

/// Fetches the registry credentials that the job names; `None` for anonymous access.
async fn fetch_job_credentials(
    staged: &StagedAssignment,
    image: &ImageSpec,
    account: &Account,
    host: &str,
) -> Result<Option<RegistryCredentials>, ImageFailure> {
    let (origin, bytes) = match &image.credential_source {
        None => return Ok(None),
        Some(RegistryCredentialSource::Cluster) => {
            return node_images::fetch_cluster_credentials(&staged.context.cluster, host).await;
        }
        Some(RegistryCredentialSource::Secret(name)) => {
            let fetch_result = secrets::fetch_all(staged, PrepareStep::Image).await;
            let Secrets(job_secrets) =
                fetch_result.map_err(|failure| ImageFailure::credentials_error(failure.reason))?;
            let secret_value = job_secrets.into_iter().find(|secret| *secret.name == **name);
            (
                format!("the secret {name}"),
                secret_value.map(|secret| secret.data).unwrap_or_default(),
            )
        }
        Some(RegistryCredentialSource::DockerConfig) => {
            let path = format!("{}/.docker/config.json", account.home);
            let read_config =
                staged.context.images.read_file_as(account.identity.as_ref(), path.clone());
            let blame_credentials = |failure: ImageFailure| {
                if failure.blame.is_refusal() {
                    ImageFailure::credentials_error(failure.message)
                } else {
                    failure
                }
            };
            (path, read_config.await.map_err(blame_credentials)?)
        }
    };
    let invalid_credentials = |reason| {
        ImageFailure::credentials_error(format!(
            "{origin} {reason}; put USER:PASSWORD into a secret"
        ))
    };
    RegistryCredentials::parse(&bytes, host).map(Some).map_err(invalid_credentials)
}

/// The node from which this one downloads layers. A gang's nodes form a binary tree ordered by node
/// id, not by rank, so no two nodes wait for each other even if they share several gangs.
fn layer_source_peer(staged: &StagedAssignment) -> Option<PeerSource> {
    let assignment = &staged.shim_input.assignment;
    let own_id = assignment.this_node()?.node_id?;
    let mut nodes: Vec<_> = assignment.nodes.iter().filter(|node| node.agent_port > 0).collect();
    nodes.sort_by_key(|node| node.node_id);
    nodes.dedup_by_key(|node| node.node_id);
    let own_index = nodes.iter().take_while(|node| node.node_id < Some(own_id)).count();
    let parent = nodes.get(own_index.checked_sub(1)? / 2)?;
    let node_id = parent.node_id?.0;
    let address = parent.agent_address.clone();
    let source = ContentSource {
        node_id,
        address,
        port: parent.agent_port.into(),
        ..ContentSource::default()
    };
    let id = AssignmentId {
        allocation: staged.shim_input.id.allocation,
        group_index: parent.group_index,
    };
    Some(node_images::peer_blob_source(staged.context.cluster.tls.clone(), source, id))
}

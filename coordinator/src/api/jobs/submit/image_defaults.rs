//! Writes the image defaults into a submitted job's spec, so that later changes to its pool do not
//! affect the job.

use crate::api::shared::refusal::Refusal;
use yard_common::image::Reference;
use yard_common::spec::run::{Image, Launch};
use yard_common::spec::{JobFields, JobSpec};

/// The spec with its image defaults applied, or `None` if the job runs without an image.
///
/// - `pool_image` is used if the job does not set `image`.
/// - Without `has_explicit_workdir`, ranks start in the image's `WORKDIR` by default.
/// - The variables in `host_env_names`, such as `PATH`, are dropped. They describe the submitting
///   host, and the client added them because it did not know that the job gets an image.
pub(crate) fn with_image_defaults(
    spec: &JobSpec,
    pool_image: Option<&str>,
    has_explicit_workdir: bool,
    host_env_names: &[String],
) -> Result<Option<JobSpec>, Refusal> {
    let pool_image = pool_image.and_then(|reference| reference.parse().ok()).map(Image::new);
    // `container_image()` is also `None` if the job explicitly asks for no image. The pool's image
    // applies only if the field `image` is absent. A job with steps never gets the pool's image,
    // because its command always runs directly on the node.
    let uses_pool_image = spec.image.is_none() && spec.launch != Launch::Steps;
    let image = spec.container_image().cloned().or(pool_image.filter(|_| uses_pool_image));
    let Some(mut image) = image else { return Ok(None) };
    if let Ok(Reference::File(file)) = image.reference.as_str().parse()
        && !file.path.starts_with('/')
    {
        let problem =
            format!("cannot resolve the relative path {}; write an absolute path", file.path);
        return Err(Refusal::invalid("image", &problem));
    }
    image.use_workdir = image.use_workdir.or((!has_explicit_workdir).then_some(true));
    let mut fields = JobFields { image: Some(image), ..(**spec).clone() };
    fields.env.retain(|name, _| {
        !host_env_names.iter().any(|host_env_name| host_env_name == name.as_str())
    });
    JobSpec::from_fields(&fields).map(Some).map_err(|problems| Refusal::from(&problems))
}

/// Whether `stored_json`, a job's spec in the state, could be the result of [`with_image_defaults`]
/// for `spec`. This recognizes a retried submission, although its stored spec differs from the
/// submitted one.
pub(crate) fn is_same_spec_with_image_defaults(
    stored_json: &str,
    spec: &JobSpec,
    host_env_names: &[String],
) -> bool {
    let Ok(stored_spec) = JobSpec::from_json(stored_json) else { return false };
    let pool_image = stored_spec.image.as_ref().map(|image| image.reference.as_str());
    [false, true].into_iter().any(|has_explicit_workdir| {
        let derived_spec =
            with_image_defaults(spec, pool_image, has_explicit_workdir, host_env_names);
        derived_spec.ok().flatten().is_some_and(|derived_spec| derived_spec == stored_spec)
    })
}

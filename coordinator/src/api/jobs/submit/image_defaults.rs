//! The image of a job that is submitted: what is left to the cluster is written into its text, so
//! that it stays what it was whatever becomes of its pool.

use crate::api::shared::refusal::Refusal;
use yard_common::image::Reference;
use yard_common::spec::run::Image;
use yard_common::spec::{JobFields, JobSpec};

/// The job with the image of its pool, if it names none, and with the place where its ranks start;
/// none: it stays as it is. `names_workdir`: it has said where they start.
/// `of_machine`: variables that its client has added, for it did not know of an image.
pub(crate) fn with_image_defaults(
    spec: &JobSpec,
    of_pool: Option<&str>,
    names_workdir: bool,
    of_machine: &[String],
) -> Result<Option<JobSpec>, Refusal> {
    let of_pool = of_pool.and_then(|reference| reference.parse().ok()).map(Image::new);
    let image = spec.container().cloned().or(of_pool.filter(|_| spec.image.is_none()));
    let Some(mut image) = image else { return Ok(None) };
    if let Ok(Reference::File(file)) = image.reference.as_str().parse()
        && !file.path.starts_with('/')
    {
        let problem =
            format!("cannot resolve the relative path {}; write an absolute path", file.path);
        return Err(Refusal::invalid("image", &problem));
    }
    image.use_workdir = image.use_workdir.or((!names_workdir).then_some(true));
    let mut fields = JobFields { image: Some(image), ..(**spec).clone() };
    fields.env.retain(|name, _| !of_machine.iter().any(|it| it == name.as_str()));
    JobSpec::from_fields(&fields).map(Some).map_err(|problems| Refusal::from(&problems))
}

/// Whether a text that the state keeps can have been made of this job.
pub(crate) fn could_derive_from(text: &str, spec: &JobSpec, of_machine: &[String]) -> bool {
    let Ok(kept) = JobSpec::from_json(text) else { return false };
    let of_pool = kept.image.as_ref().map(|image| image.reference.as_str());
    let made = |names| with_image_defaults(spec, of_pool, names, of_machine).ok().flatten();
    let is_it = |names| made(names).is_some_and(|made| made == kept);
    is_it(false) || is_it(true)
}

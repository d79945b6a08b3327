//! Which files of an image the job owns: those of the image's `USER`, or with `image.root` those of
//! root (docs/adr/0070).
//!
//! Ranks always run as the job's account. An ID-mapped mount exchanges that account with the
//! image's as the owner of files, in the image's layers only.

use super::tree::{TEXT_BYTES_MAX, Tree};
use super::{Failure, ImageWorkdir, RootRequest, namespaces, step};
use crate::unpack::Stack;
use std::path::{Path, PathBuf};

/// The account that an image's `USER` names, if that is not root.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImageUser {
    /// The uid and the primary gid.
    ids: (u32, u32),
    home: Option<PathBuf>,
}

impl ImageUser {
    /// Looks the `USER` up in the image's account files.
    pub(super) fn of(order: &RootRequest) -> Option<ImageUser> {
        named_user(order)?;
        let layers = order.layers.iter().map(|layer| Path::new(&order.store).join(layer));
        let stack = Stack(layers.collect());
        let read = |path: &str| stack.read(Path::new(path), TEXT_BYTES_MAX).unwrap_or_default();
        ImageUser::parse(&order.image_user, &read("/etc/passwd"), &read("/etc/group"))
    }

    /// Resolves `user` or `user:group`, each a name or a number, as the OCI image specification
    /// describes. A user without an entry in `passwd` has group 0.
    fn parse(text: &str, passwd: &str, groups: &str) -> Option<ImageUser> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let account = entry(passwd, user);
        let uid = id(user).or_else(|| id(account.get(2)?)).filter(|uid| *uid != 0)?;
        let gid = match group {
            "" => account.get(3).and_then(|gid| id(gid)),
            group => id(group).or_else(|| id(entry(groups, group).get(2)?)),
        };
        Some(ImageUser { ids: (uid, gid.unwrap_or(0)), home: account.get(5).map(PathBuf::from) })
    }
}

/// Mounts the image with the file ownership that the job should see.
pub(super) fn mount(
    order: &RootRequest,
    user: Option<&ImageUser>,
    is_rootless: bool,
    notes: &mut Vec<String>,
) -> Result<Tree, Failure> {
    let job_ids = order.user.ids;
    let mount_unmapped = || Tree::mount(order, None, is_rootless);
    let mount_swapped = |ids: (u32, u32)| -> Result<Tree, Failure> {
        let map = namespaces::swapped(ids, job_ids).map_err(step("create a user namespace"))?;
        Tree::mount(order, Some(&map), is_rootless)
    };
    let mut note = |detail: &str| {
        let user = named_user(order).unwrap_or_default();
        let name = &order.user.name;
        notes.push(format!("image: USER {user} is ignored; ranks run as {name}{detail}"));
    };
    let names_other_user = named_user(order).is_some_and(|name| name != order.user.name);
    let (tree, detail) = match user {
        // The job's user unpacked these layers, and owns all files.
        _ if is_rootless || order.is_squashed => (mount_unmapped()?, ""),
        _ if order.as_root => {
            let tree = if job_ids.0 == 0 { mount_unmapped()? } else { mount_swapped((0, 0))? };
            if let Some(user) = user {
                let shown_uid = if user.ids.0 == job_ids.0 { 0 } else { user.ids.0 };
                take_over_directories(&tree, order, user, shown_uid)?;
            }
            (tree, "")
        }
        Some(user) if user.ids != job_ids => match mount_swapped(user.ids) {
            Ok(tree) => {
                if job_ids.0 == 0 {
                    take_over_directories(&tree, order, user, user.ids.0)?;
                }
                (tree, " and own that user's files in the image")
            }
            // Continue without the ID map: most images work without access to that user's files.
            Err(Failure { why, .. }) => {
                let tree = mount_unmapped()?;
                note(&format!(
                    " and cannot access that user's private files, which requires Linux 5.19 \
                     ({why})"
                ));
                return Ok(tree);
            }
        },
        Some(_) | None => (mount_unmapped()?, ""),
    };
    if names_other_user {
        note(detail);
    }
    Ok(tree)
}

/// A job with UID 0 expects the access of both root and `USER`, but an ID map can give it the files
/// of only one. So it is also given the other's home and working directories, whose owner appears
/// as `uid`.
fn take_over_directories(
    tree: &Tree,
    order: &RootRequest,
    user: &ImageUser,
    uid: u32,
) -> Result<(), Failure> {
    let workdir = match &order.default_workdir {
        Some(ImageWorkdir(Some(image_workdir))) => image_workdir,
        Some(ImageWorkdir(None)) | None => &order.workdir,
    };
    let homes = tree.list("/home").into_iter().map(|name| Path::new("/home").join(name));
    let paths = homes.chain(user.home.clone()).chain([PathBuf::from("/root"), workdir.into()]);
    for path in paths {
        path.ancestors().try_for_each(|directory| tree.take_over(directory, uid))?;
    }
    Ok(())
}

/// The user part of `USER`, unless it is absent or root.
fn named_user(order: &RootRequest) -> Option<&str> {
    order.image_user.split(':').next().filter(|user| !["", "0", "root"].contains(user))
}

fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// The fields of the `passwd` or `group` entry with this id or name; empty if there is none.
fn entry<'a>(list: &'a str, key: &str) -> Vec<&'a str> {
    let column = if id(key).is_some() { 2 } else { 0 };
    let mut lines = list.lines().map(|line| line.split(':').collect::<Vec<_>>());
    lines.find(|fields| fields.get(column).is_some_and(|field| *field == key)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_resolved_by_name_or_number() {
        let passwd = "toor:x:0:0::/root:/bin/sh\nbroken\napp:x:1234:100::/srv/app:/bin/sh\n";
        let parse = |text| ImageUser::parse(text, passwd, "conda:x:77:app\n");
        for (text, ids) in [
            ("app", Some((1_234, 100))),
            ("1234", Some((1_234, 100))),
            ("app:conda", Some((1_234, 77))),
            ("5:6", Some((5, 6))),
            ("5", Some((5, 0))),
            ("toor", None),
            ("broken", None),
            ("unknown", None),
            ("4294967295", None),
        ] {
            assert_eq!(parse(text).map(|user| user.ids), ids, "{text}");
        }
        assert_eq!(parse("1234").unwrap().home.unwrap(), Path::new("/srv/app"));
    }
}

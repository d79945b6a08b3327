//! `yard pool`: lists, creates, changes, checks and removes pools.

use super::{pool_lease, pool_networks, provisioning, scale, setup, stop_pools, unknown_vms};
use crate::args::{PoolArgs, PoolCommand};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_client::Client;
use yard_present::output::Format;
use yard_present::text;
use yard_present::view::access::DEFAULT_WORKSPACE;
use yard_present::view::{self, managed_pool};
use yard_proto::v1;
use yard_sdk::pools::{
    change_pool, has_undescribed_shape, rejected_shape, wait_for_shape_descriptions,
};

/// How long to wait for the first node's check of a new default image.
const IMAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two requests for the pool during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns all pools of the cluster.
pub(super) async fn list_pools(client: &Client) -> Result<Vec<v1::Pool>, Failure> {
    let pools = fetch_all_pages(|page| async move {
        let response = client.pools(v1::ListPoolsRequest { page: Some(page) }).await?;
        Ok((response.pools, response.page))
    });
    Ok(pools.await?.rows)
}

/// Runs a subcommand of `yard pool`.
pub(crate) async fn run_pool_command(
    session: &Session,
    command: &PoolCommand,
) -> Result<u8, Failure> {
    match command {
        PoolCommand::Ls => {
            let pools = list_pools(&session.client).await?;
            session.print_list(&view::admin::pool_listing(&pools))?;
            pools.iter().for_each(print_image_warnings);
        }
        PoolCommand::Show { pool } => show(session, pool).await?,
        PoolCommand::Create(args) => save(session, args, /* current */ None).await?,
        PoolCommand::Set(args) => {
            save(session, args, Some(get_pool(session, &args.pool).await?)).await?;
            wait_for_image_check(session, args).await?;
        }
        PoolCommand::Check { pool } => return check_pool(session, pool).await,
        PoolCommand::Scale(args) => scale::scale(session, args).await?,
        PoolCommand::Stop(args) => return stop_pools::stop(session, args).await,
        PoolCommand::Rm { pool } => {
            let managed_details = get_pool(session, pool).await?.managed;
            let had_budget = super::spending::pool_has_budget(session, pool).await;
            let request = v1::RemovePoolRequest { pool: pool.clone(), ..Default::default() };
            if let Err(error) = session.client.remove_pool(request).await {
                return Err(with_hint_to_delete_machines(session, pool, error.into()).await);
            }
            print_message(&format!("pool {pool} removed"));
            if let Some(note) = super::spending::removed_budget_note(had_budget) {
                print_message(&note);
            }
            if let Some(settings) = managed_details.and_then(|details| details.settings) {
                unknown_vms::warn_about_leftover_vms(session, &settings.provider).await;
            }
        }
    }
    Ok(0)
}

pub(super) async fn get_pool(session: &Session, name: &str) -> Result<v1::Pool, Failure> {
    let response = session.client.pool(v1::GetPoolRequest { pool: name.to_string() }).await?;
    Ok(response.pool.unwrap_or_default())
}

/// Replaces the provisioning settings of an existing pool, and orders `initial_count` machines.
pub(super) async fn set_provisioning(
    session: &Session,
    pool: &str,
    settings: &v1::Provisioning,
    initial_count: u32,
) -> Result<(), Failure> {
    let pool = pool.to_string();
    let provisioning = Some(settings.clone());
    let request = v1::ConfigurePoolRequest {
        pool,
        provisioning,
        initial: initial_count,
        ..Default::default()
    };
    session.client.configure_pool(request).await?;
    Ok(())
}

async fn show(session: &Session, name: &str) -> Result<(), Failure> {
    let mut pool = get_pool(session, name).await?;
    let row = view::admin::pool_listing(std::slice::from_ref(&pool)).rows.pop().unwrap_or_default();
    // The text output describes a managed pool in lines below the table. Take `managed` out of the
    // pool before the table is built, so that the table omits the provisioning columns.
    let managed_lines = pool.managed.take().map(|managed| managed_pool::describe(name, &managed));
    let listing = view::admin::pool_listing(std::slice::from_ref(&pool));
    let text = listing.render(Format::Wide)
        + &managed_lines.unwrap_or_default()
        + &view::isolation::pool_lines(&pool)
        + &view::setup::describe(&pool);
    session.print_row(listing.kind, &row, &text)?;
    print_image_warnings(&pool);
    Ok(())
}

/// Runs `yard pool check`. The exit code is 1 if a check has failed.
async fn check_pool(session: &Session, pool: &str) -> Result<u8, Failure> {
    session.client.prefer_leader().await?;
    let findings =
        session.client.check_pool(v1::CheckPoolRequest { pool: pool.into() }).await?.findings;
    session.print_list(&view::pool_check::listing(&findings))?;
    let has_failed = findings.iter().any(|finding| finding.outcome() == v1::FindingOutcome::Failed);
    Ok(has_failed.into())
}

/// With `--on-demand-fallback`, warns if a shape has a price, but no `--fallback-price`.
async fn check_fallback_prices(session: &Session, args: &PoolArgs) -> Result<(), Failure> {
    if !args.provisioning.on_demand_fallback {
        return Ok(());
    }
    let settings =
        get_pool(session, &args.pool).await?.managed.and_then(|managed| managed.settings);
    let lacks_fallback_price = |shape: &v1::ShapeChoice| {
        shape.price_micros.is_some() && shape.fallback_price_micros.is_none()
    };
    if settings.is_some_and(|settings| settings.shapes.iter().any(lacks_fallback_price)) {
        print_message("warning: the cost will omit on-demand machines; add --fallback-price");
    }
    Ok(())
}

fn print_image_warnings(pool: &v1::Pool) {
    view::images::pool_warnings(pool).iter().for_each(|warning| print_message(warning));
}

/// Waits briefly for a node's check of a default image that was just set, and prints the result.
async fn wait_for_image_check(session: &Session, args: &PoolArgs) -> Result<(), Failure> {
    if args.image.as_deref().is_none_or(str::is_empty) {
        return Ok(());
    }
    let started_at = Instant::now();
    loop {
        let pool = get_pool(session, &args.pool).await?;
        let image = pool.settings.as_ref().and_then(|settings| settings.image.as_ref());
        if pool.image_status.iter().any(|status| Some(&status.reference) == image) {
            print_image_warnings(&pool);
            return Ok(());
        }
        if pool.nodes == 0 || started_at.elapsed() >= IMAGE_CHECK_TIMEOUT {
            print_message(&format!(
                "note: no node has checked the image yet; `yard pool show {}` warns if it is \
                 unusable",
                args.pool
            ));
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Creates a pool if `current` is `None`, and otherwise changes it.
async fn save(
    session: &Session,
    args: &PoolArgs,
    current: Option<v1::Pool>,
) -> Result<(), Failure> {
    let pool = &args.pool;
    let is_new = current.is_none();
    let v1::Pool { settings, managed, setup: old_setup, .. } = current.unwrap_or_default();
    let old_settings = settings.unwrap_or_default();
    let settings = apply_pool_flags(old_settings.clone(), args)?;
    let old_provisioning = managed.as_ref().and_then(|managed| managed.settings.as_ref());
    let new_provisioning =
        provisioning::apply_provisioning_flags(pool, old_provisioning, &args.provisioning)?;
    let setup_update = setup::requested_update(old_setup.as_ref(), &args.setup)?;
    let setup_note = setup_update.as_ref().and_then(|update| setup::note(pool, old_setup, update));
    // A new setup script may fix the failures that opened the circuit breaker. So send the
    // provisioning settings even if they are unchanged, which makes the pool order machines again.
    let may_fix_failures =
        setup_update.is_some() && managed.as_ref().is_some_and(has_provisioning_failures);
    let new_provisioning =
        new_provisioning.or_else(|| old_provisioning.filter(|_| may_fix_failures).cloned());
    let request = v1::ChangePoolRequest {
        pool: pool.clone(),
        create: is_new,
        settings: (settings != old_settings).then_some(settings),
        setup: setup_update,
        provisioning: new_provisioning.clone(),
        initial: args.provisioning.initial,
        // `--reset-backoff` also discards the measured resources of the shapes, which may stem from
        // a faulty image.
        remeasure: args.provisioning.reset_backoff,
        ..v1::ChangePoolRequest::default()
    };
    let effects = change_pool(session, managed.as_ref(), request).await?;
    setup_note.iter().for_each(|note| print_message(note));
    print_message(&format!("pool {pool} {}", if is_new { "created" } else { "updated" }));
    effects.note.iter().for_each(|note| print_message(&format!("note: {note}")));
    if let Some((old, new)) = old_provisioning.zip(new_provisioning.as_ref()) {
        provisioning::unpriced_shape_warnings(pool, old, new)
            .iter()
            .for_each(|it| print_message(it));
    }
    scale::print_removals(pool, &effects.removals);
    if new_provisioning.is_some() {
        report_provisioning(session, args).await?;
    }
    print_volume_access_note(args);
    pool_lease::warn_about_ineffective_times(session, args).await;
    check_fallback_prices(session, args).await?;
    pool_networks::report_restrictions(session, args).await
}

/// Prints the size and the shapes of a managed pool that was just configured, and warnings about
/// its settings.
///
/// # Errors
/// If the provider rejects a shape that the command line named, and could not check it earlier.
async fn report_provisioning(session: &Session, args: &PoolArgs) -> Result<(), Failure> {
    let name = &args.pool;
    let pool = wait_for_shape_descriptions(session, &args.pool).await?;
    let settings = pool.settings.clone().unwrap_or_default();
    let capacity_type = text::capacity(settings.capacity).to_lowercase();
    print_message(&format!("size: {}", managed_pool::describe_size(&settings)));
    for line in managed_pool::shape_lines(&pool) {
        print_message(&format!("{capacity_type} shape {line}"));
    }
    if let Some((problem, fix)) = managed_pool::no_provider_problem(&pool) {
        print_message(&format!("warning: {problem}, and shapes are not checked\n  fix: {fix}"));
    } else if has_undescribed_shape(&pool) {
        print_message(&format!(
            "warning: the provider has not answered yet; see `yard pool show {name}`"
        ));
    }
    if args.setup.setup_timeout.is_some_and(|timeout| timeout.ms() >= settings.boot_timeout_ms) {
        print_message(&format!(
            "warning: a machine has only {} to boot and run the setup script\n  fix: raise \
             --boot-timeout above --setup-timeout",
            text::duration(settings.boot_timeout_ms)
        ));
    }
    let has_shape_or_provider_flag =
        args.provisioning.shape.is_some() || args.provisioning.provider.is_some();
    match rejected_shape(&pool).filter(|_| has_shape_or_provider_flag) {
        None => Ok(()),
        Some((shape_name, _)) => Err(Failure::new(
            exit::FAILED,
            format!("provider {} cannot describe the shape {shape_name:?}", settings.provider),
            format!(
                "the settings were saved; correct them with `yard pool set {name} --shape SHAPE`, \
                 or describe the shape with --resources"
            ),
        )),
    }
}

/// Returns whether the pool has recent machine failures, a circuit breaker that is not closed, or
/// gangs for which it could not get machines.
fn has_provisioning_failures(pool: &v1::ManagedPool) -> bool {
    let is_breaker_tripped = pool
        .waste
        .as_ref()
        .is_some_and(|waste| waste.cause != i32::from(v1::BreakerCause::Unspecified));
    pool.failures > 0 || is_breaker_tripped || !pool.failed_gangs.is_empty()
}

/// If `failure` is the refusal to remove a pool that still has machines, replaces its message and
/// hint by ones that explain how to empty the pool.
async fn with_hint_to_delete_machines(
    session: &Session,
    name: &str,
    mut failure: Failure,
) -> Failure {
    let managed = match failure.exit_code {
        exit::FAILED => get_pool(session, name).await.ok().and_then(|pool| pool.managed),
        _ => None,
    };
    let Some(managed) = managed.filter(|managed| !managed.machines.is_empty()) else {
        return failure;
    };
    let machines = managed_pool::describe_machines(&managed);
    failure.message = format!("pool {name} still has machines: {machines}");
    failure.fix = format!("delete them first: yard pool scale {name} 0 --wait");
    failure
}

/// Returns the `current` settings of a pool with the given flags applied.
fn apply_pool_flags(
    current: v1::PoolSettings,
    args: &PoolArgs,
) -> Result<v1::PoolSettings, Failure> {
    let mounts = args.mount.as_ref().map(|mounts| {
        let mounts =
            mounts.iter().filter(|text| !text.is_empty()).map(|text| parse_pool_mount(text));
        mounts.collect::<Result<_, _>>().map(|mounts| v1::PoolMounts { mounts })
    });
    let isolation_class = args.isolation.as_ref().and_then(|isolation_class| {
        v1::IsolationClass::from_str_name(&format!(
            "ISOLATION_CLASS_{}",
            isolation_class.to_uppercase()
        ))
    });
    Ok(v1::PoolSettings {
        description: args.description.clone().unwrap_or(current.description),
        lease_ms: args.lease.map_or(current.lease_ms, |lease| lease.ms()),
        needs: args.needs.as_ref().map_or(current.needs, |required_paths| {
            let paths = required_paths.iter().filter(|path| !path.is_empty()).cloned().collect();
            Some(v1::PoolNeeds { paths })
        }),
        mounts: mounts.transpose()?.or(current.mounts),
        fence_ms: args.fence.map(|fence| fence.ms()).or(current.fence_ms),
        isolation: isolation_class.map_or(current.isolation, Into::into),
        image: args.image.clone().or(current.image),
        networks: pool_networks::networks_with_flags(current.networks, args)?,
        preload: args.preload.as_ref().map_or(current.preload, |images| {
            let references =
                images.iter().filter(|reference| !reference.is_empty()).cloned().collect();
            Some(v1::PoolImages { references })
        }),
    })
}

/// Prints a note that the volumes of `--mount` are no longer private to their workspaces.
fn print_volume_access_note(args: &PoolArgs) {
    for mount in args.mount.iter().flatten().filter_map(|text| parse_pool_mount(text).ok()) {
        print_message(&format!(
            "note: jobs of all workspaces in pool {} can access volume {} of workspace {}",
            args.pool, mount.name, mount.workspace
        ));
    }
}

/// Parses one entry of `--mount`: `[WORKSPACE/]VOLUME:PATH`, such as `sets:/data`.
fn parse_pool_mount(text: &str) -> Result<v1::PoolMount, Failure> {
    let (volume, path) = text.split_once(':').ok_or_else(|| {
        Failure::usage(format!("invalid mount {text:?}"), "write VOLUME:PATH, such as sets:/data")
    })?;
    let (workspace, name) = volume.split_once('/').unwrap_or((DEFAULT_WORKSPACE, volume));
    Ok(v1::PoolMount { workspace: workspace.into(), name: name.into(), path: path.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser;

    #[test]
    fn mount_flag_sets_keeps_and_clears_pool_volumes() {
        let apply_flags = |flags: &str, current: &v1::PoolSettings| {
            let line = format!("yard pool set gpu {flags}");
            match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
                Command::Pool(PoolCommand::Set(args)) => apply_pool_flags(current.clone(), &args),
                other => panic!("{other:?}"),
            }
        };
        let defaults = v1::PoolSettings::default();
        let with_mounts =
            apply_flags("--mount sets:/data,team/tools:/opt/tools", &defaults).unwrap();
        let mounts = with_mounts.mounts.clone().unwrap().mounts;
        let mounts: Vec<_> =
            mounts.iter().map(|mount| (&*mount.workspace, &*mount.name, &*mount.path)).collect();
        assert_eq!(mounts, [("default", "sets", "/data"), ("team", "tools", "/opt/tools")]);
        assert_eq!(
            apply_flags("--description x", &with_mounts).unwrap().mounts,
            with_mounts.mounts
        );
        assert!(apply_flags("--mount=", &with_mounts).unwrap().mounts.unwrap().mounts.is_empty());
        assert_eq!(apply_flags("--mount sets", &defaults).unwrap_err().exit_code, exit::USAGE);
    }
}

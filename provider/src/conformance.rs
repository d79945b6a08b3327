//! `yard provider test`: checks a driver against the provider contract, with one real VM.
//!
//! The VM belongs to a random cluster id, so it joins nothing and no cluster's VM is touched.

use crate::config::{Config, Context};
use crate::driver::{Driver, NewVm, VmKey, VmState};
use crate::error::{invalid, transient};
use crate::text;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use yard_common::id::ClusterId;
use yard_common::spec::nearest;
use yard_core::provision::{Bootstrap, Capacity, ErrorKind, Offering, ProviderError, machine_name};
use zeroize::Zeroizing;

const POLL_FIRST: Duration = Duration::from_millis(50);
/// Azure allows one request per VM in this time.
const POLL_MAX: Duration = Duration::from_secs(5);
/// The pool of the VM, unless the options name one.
const POOL: &str = "yard-test";
/// What the first-boot data prints on the console.
const MARKER: &str = "yard provider test";
/// How much of the console's end an error quotes.
const QUOTE_BYTES_MAX: usize = 300;

/// The VM to test with.
#[derive(Debug)]
pub struct Options {
    /// The pool whose settings in the configuration apply; none: the driver's defaults.
    pub pool: Option<String>,
    /// Its machine type.
    pub shape: String,
    /// Its zone; none: the default zone.
    pub zone: Option<String>,
    /// Its image; none: that of the configuration.
    pub image: Option<String>,
    /// Whether it is a spot VM.
    pub spot: bool,
    /// Whether the VM must show that it has booted.
    pub checks_boot: bool,
    /// How long each step may take.
    pub timeout: Duration,
}

/// Checks that a pool's name selects settings, so that a typo does not test the defaults.
///
/// # Errors
/// If the driver has no table for the pool; the message names the fix.
pub fn check_pool(config: &Config, pool: &str) -> Result<(), String> {
    let Some(tables) = config.settings.pool_tables() else { return Ok(()) };
    if pool == POOL || tables.contains(&pool) {
        return Ok(());
    }
    let others = match nearest(pool, tables.iter().copied()) {
        Some(nearest) => format!("write --pool {nearest}, or "),
        None if tables.is_empty() => String::new(),
        None => format!("name one of {}, or ", tables.join(", ")),
    };
    Err(format!(
        "--pool {pool} has no effect: the configuration has no table [{}.pools.{pool}]; \
         {others}omit --pool to test the default settings",
        config.driver
    ))
}

/// One run of the test.
pub struct Test {
    driver: Arc<dyn Driver>,
    /// A second instance, which shares no memory with the first.
    restarted: Arc<dyn Driver>,
    vm: NewVm,
    timeout: Duration,
    visibility: Duration,
    progress: fn(&str),
    checks_boot: bool,
    /// The "coordinator" of a machine on this host. It never answers.
    listener: TcpListener,
    /// That machine's connection. Its agent would exit if it were closed.
    agent: OnceLock<TcpStream>,
}

impl Test {
    /// Opens the driver. `progress` receives a line for each step.
    ///
    /// # Errors
    /// If the driver's prerequisites are missing.
    pub fn new(
        config: &Config,
        context: &Context,
        options: Options,
        progress: fn(&str),
    ) -> Result<Test, ProviderError> {
        let no_socket = |error| invalid(format!("cannot listen on loopback: {error}"));
        let listener = TcpListener::bind("127.0.0.1:0").map_err(no_socket)?;
        listener.set_nonblocking(true).map_err(no_socket)?;
        let servers = vec![listener.local_addr().map_err(no_socket)?.to_string().into()];
        let name = machine_name("yard-test", rand::random());
        let zone = options.zone.map(Into::into);
        let vm = NewVm {
            key: VmKey { cluster: ClusterId::from_u128(rand::random()), name, zone: zone.clone() },
            pool: options.pool.as_deref().unwrap_or(POOL).into(),
            offering: Offering { shape: options.shape.into(), zone, fallback: None },
            capacity: if options.spot { Capacity::Spot } else { Capacity::Dedicated },
            bootstrap: Bootstrap {
                servers,
                vm_image: options.image.map(Into::into),
                ..Bootstrap::default()
            },
            token: Zeroizing::new(format!("yard-join-{0:032}.{0:064}.{0:064}", 1)),
            // Drivers return only the end of the console, so the marker is printed again last.
            user_data: Zeroizing::new(format!(
                "#cloud-config\nbootcmd: [echo {MARKER}]\nfinal_message: {MARKER}\n"
            )),
        };
        Ok(Test {
            driver: config.settings.open(context)?,
            restarted: config.settings.open(context)?,
            vm,
            timeout: options.timeout,
            visibility: Duration::from_millis(config.settings.polling().visibility_ms),
            progress,
            checks_boot: options.checks_boot,
            listener,
            agent: OnceLock::new(),
        })
    }

    /// The name of the VM.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.vm.key.name
    }

    /// The steps that create nothing.
    ///
    /// # Errors
    /// The first step that fails.
    pub async fn prepare(&self) -> Result<(), ProviderError> {
        let driver = &self.driver;
        let key = &self.vm.key;
        self.step("the credentials can list VMs", async || self.listed(&[]).await).await?;
        self.step("the shape has CPUs and memory", async || {
            let amounts = driver.describe(&self.vm.offering.shape).await?.amounts;
            must(amounts.cpu_milli > 0 && amounts.memory_bytes > 0, &amounts)
        })
        .await?;
        self.step("an unknown shape is invalid", async || {
            match driver.describe("no-such-shape").await {
                Err(error) if error.kind == ErrorKind::Invalid => Ok(()),
                other => must(false, &other?),
            }
        })
        .await?;
        self.step("a VM that does not exist is not found, and can be deleted", async || {
            self.absent(key).await
        })
        .await
    }

    /// The steps with the VM. [`Test::finish`] must follow, even after an error.
    ///
    /// # Errors
    /// The first step that fails.
    pub async fn run(&self) -> Result<(), ProviderError> {
        let driver = &self.driver;
        let key = &self.vm.key;
        self.step(&format!("create {}", key.name), async || driver.create(&self.vm).await).await?;
        self.step("create can be repeated after a restart", async || {
            self.restarted.create(&self.vm).await
        })
        .await?;
        self.step("the VM runs", async || self.running().await).await?;
        self.step("create can be repeated while it runs", async || driver.create(&self.vm).await)
            .await?;
        self.step("it is listed exactly once", async || self.listed(&[&key.name]).await).await?;
        self.step("another cluster can neither see nor delete it", async || {
            self.absent(&VmKey { cluster: ClusterId::from_u128(rand::random()), ..key.clone() })
                .await?;
            self.running().await
        })
        .await?;
        if self.checks_boot {
            self.step("it boots and runs its first-boot data", async || self.booted().await)
                .await?;
        } else {
            (self.progress)("skipped  it boots and runs its first-boot data");
        }
        self.step("it can be rebooted", async || {
            driver.reboot(key).await?;
            self.running().await
        })
        .await?;
        self.step("its boot log can be read", async || driver.boot_log(key).await.map(drop)).await
    }

    /// Deletes the VM. If it `may_be_invisible`, because [`Test::run`] did not finish, its absence
    /// counts only after the driver's visibility delay.
    ///
    /// # Errors
    /// If the VM may still exist.
    pub async fn finish(&self, may_be_invisible: bool) -> Result<(), ProviderError> {
        let driver = &self.restarted;
        let key = &self.vm.key;
        let visible = Instant::now() + self.visibility * u32::from(may_be_invisible);
        self.step("delete it", async || driver.delete(key).await).await?;
        self.step("it is gone", async || {
            let state = driver.get(key).await?;
            if exists(&state) && state != VmState::Deleting {
                driver.delete(key).await?;
            }
            eventually(!exists(&state) && Instant::now() >= visible, &state)
        })
        .await?;
        self.step("delete can be repeated", async || self.driver.delete(key).await).await?;
        self.step("it is no longer listed", async || self.listed(&[]).await).await
    }

    async fn absent(&self, key: &VmKey) -> Result<(), ProviderError> {
        let found = (self.driver.get(key).await?, self.driver.list(key.cluster).await?);
        must(found == (VmState::NotFound, Vec::new()), &found)?;
        self.driver.delete(key).await
    }

    async fn running(&self) -> Result<(), ProviderError> {
        match self.driver.get(&self.vm.key).await? {
            VmState::Failed(error) | VmState::Terminated { error: Some(error), .. } => {
                Err(invalid(error.message))
            }
            state @ VmState::NotFound => eventually(false, &state),
            state => must(state == VmState::Running, &state),
        }
    }

    /// A cloud reports a VM as running long before it boots, and even if it never does.
    async fn booted(&self) -> Result<(), ProviderError> {
        self.running().await?;
        // A machine without cloud-init ignores the data, and starts an agent instead.
        if let Ok((stream, _)) = self.listener.accept() {
            self.agent.get_or_init(|| stream);
            return Ok(());
        }
        let console = text::redact(&self.driver.boot_log(&self.vm.key).await?);
        if console.contains(MARKER) {
            return Ok(());
        }
        let found = match text::tail(console.trim(), QUOTE_BYTES_MAX) {
            "" => "is empty".into(),
            end => format!("ends with {end:?}"),
        };
        Err(transient(format!(
            "the VM has not printed \"{MARKER}\", and its console {found}; check that the image \
             has cloud-init and a serial console, or pass --no-boot-check"
        )))
    }

    async fn listed(&self, expected: &[&str]) -> Result<(), ProviderError> {
        let listed = self.driver.list(self.vm.key.cluster).await?;
        let names: Vec<&str> =
            listed.iter().filter(|vm| exists(&vm.state)).map(|vm| &*vm.name).collect();
        must(names.len() <= 1, &names)?;
        eventually(names == expected, &names)
    }

    /// Repeats a step while it fails with an error that the service would retry.
    async fn step(
        &self,
        name: &str,
        run: impl AsyncFn() -> Result<(), ProviderError>,
    ) -> Result<(), ProviderError> {
        let mut pause = POLL_FIRST;
        let mut last = Box::from("no answer");
        let repeated = async {
            loop {
                match run().await {
                    Err(ProviderError {
                        kind: ErrorKind::Transient | ErrorKind::Throttled,
                        message,
                    }) => last = message,
                    result => return result,
                }
                sleep(pause).await;
                if pause < POLL_MAX && pause * 2 >= POLL_MAX {
                    (self.progress)(&format!("waiting  {name}: {last}"));
                }
                pause = POLL_MAX.min(pause * 2);
            }
        };
        let result = timeout(self.timeout, repeated).await;
        let result = result.unwrap_or_else(|_| Err(invalid(format!("timed out: {last}"))));
        (self.progress)(&format!("{:8} {name}", if result.is_ok() { "ok" } else { "FAILED" }));
        result
    }
}

fn exists(state: &VmState) -> bool {
    !matches!(state, VmState::NotFound | VmState::Terminated { .. })
}

fn must(holds: bool, found: &dyn std::fmt::Debug) -> Result<(), ProviderError> {
    if holds { Ok(()) } else { Err(invalid(format!("the driver answered {found:?}"))) }
}

fn eventually(holds: bool, found: &dyn std::fmt::Debug) -> Result<(), ProviderError> {
    must(holds, found).map_err(|error| transient(error.message))
}

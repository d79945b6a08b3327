//! `yard provider test`: checks a driver against the provider contract, with one real VM.
//!
//! The VM is tagged with a random cluster id, so it joins no cluster, and the test touches no VM of
//! a real cluster.

use crate::config::Config;
use crate::driver::{Context, Driver, NewVm, VmKey, VmState};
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

/// The first delay between two tries of a step. It doubles after each try.
const POLL_FIRST: Duration = Duration::from_millis(50);
/// The longest delay between two tries. Azure allows one request per VM in this time.
const POLL_MAX: Duration = Duration::from_secs(5);
/// The pool of the VM, unless the options name one.
const POOL: &str = "yard-test";
/// The text that the first-boot data prints on the console, to prove that the VM has booted.
const MARKER: &str = "yard provider test";
/// How much of the end of the console output an error quotes.
const QUOTE_BYTES_MAX: usize = 300;

/// Which VM the test creates, and how it checks that VM.
#[derive(Debug)]
pub struct Options {
    /// The pool whose settings in the configuration apply; `None` for the driver's defaults.
    pub pool: Option<String>,
    /// The VM's machine type.
    pub shape: String,
    /// The VM's zone; `None` for the default zone.
    pub zone: Option<String>,
    /// The VM's image; `None` for the image in the configuration.
    pub image: Option<String>,
    /// Whether to create a spot VM.
    pub spot: bool,
    /// Whether to check that the VM boots and runs its first-boot data.
    pub checks_boot: bool,
    /// How long each step may take.
    pub timeout: Duration,
}

/// Checks that the configuration has settings for the pool, so that a typo does not silently test
/// the defaults.
///
/// # Errors
/// If the driver has no table for the pool; the message names the fix.
pub fn check_pool(config: &Config, pool: &str) -> Result<(), String> {
    let Some(tables) = config.settings.pool_tables() else { return Ok(()) };
    if pool == POOL || tables.contains(&pool) {
        return Ok(());
    }
    let alternatives = match nearest(pool, tables.iter().copied()) {
        Some(nearest_table) => format!("write --pool {nearest_table}, or "),
        None if tables.is_empty() => String::new(),
        None => format!("name one of {}, or ", tables.join(", ")),
    };
    Err(format!(
        "--pool {pool} has no effect: the configuration has no table [{}.pools.{pool}]; \
         {alternatives}omit --pool to test the default settings",
        config.driver
    ))
}

/// One run of the test.
pub struct Test {
    driver: Arc<dyn Driver>,
    /// A second instance of the driver. It shares no memory with the first, so it imitates a
    /// restart of the service.
    restarted: Arc<dyn Driver>,
    vm: NewVm,
    timeout: Duration,
    /// How long the driver may take to show a new VM.
    visibility: Duration,
    progress: fn(&str),
    checks_boot: bool,
    /// A fake coordinator that never responds. The agent of a `local` machine connects to it, which
    /// proves that the machine has booted.
    listener: TcpListener,
    /// The connection of that agent. It is kept open, because the agent would otherwise exit.
    agent: OnceLock<TcpStream>,
}

impl Test {
    /// Opens the driver. `print_progress` receives a line for each step.
    ///
    /// # Errors
    /// If the driver's prerequisites are missing.
    pub fn new(
        config: &Config,
        context: &Context,
        options: Options,
        print_progress: fn(&str),
    ) -> Result<Test, ProviderError> {
        let listen_error = |error| invalid(format!("cannot listen on loopback: {error}"));
        let listener = TcpListener::bind("127.0.0.1:0").map_err(listen_error)?;
        listener.set_nonblocking(true).map_err(listen_error)?;
        let servers = vec![listener.local_addr().map_err(listen_error)?.to_string().into()];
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
            progress: print_progress,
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

    /// Runs the steps that create nothing.
    ///
    /// # Errors
    /// The error of the first step that fails.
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

    /// Runs the steps that create and use the VM. [`ConformanceTest::delete_vm`] must follow, even
    /// after an error.
    ///
    /// # Errors
    /// The error of the first step that fails.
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

    /// Deletes the VM, and checks that it is gone. Set `may_be_invisible` if
    /// [`ConformanceTest::run`] did not finish: the cloud may not show the VM yet, so its absence
    /// counts only after the driver's visibility delay.
    ///
    /// # Errors
    /// If the VM may still exist.
    pub async fn finish(&self, may_be_invisible: bool) -> Result<(), ProviderError> {
        let driver = &self.restarted;
        let key = &self.vm.key;
        let visible_at = Instant::now() + self.visibility * u32::from(may_be_invisible);
        self.step("delete it", async || driver.delete(key).await).await?;
        self.step("it is gone", async || {
            let state = driver.get(key).await?;
            if exists(&state) && state != VmState::Deleting {
                driver.delete(key).await?;
            }
            eventually(!exists(&state) && Instant::now() >= visible_at, &state)
        })
        .await?;
        self.step("delete can be repeated", async || self.driver.delete(key).await).await?;
        self.step("it is no longer listed", async || self.listed(&[]).await).await
    }

    /// Checks that the VM is neither found nor listed, and that deleting it succeeds.
    async fn absent(&self, key: &VmKey) -> Result<(), ProviderError> {
        let state_and_list = (self.driver.get(key).await?, self.driver.list(key.cluster).await?);
        must(state_and_list == (VmState::NotFound, Vec::new()), &state_and_list)?;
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

    /// Checks that the VM has booted. Its state does not show that: a cloud reports a VM as running
    /// long before it boots, and even if it never does.
    async fn booted(&self) -> Result<(), ProviderError> {
        self.running().await?;
        // A `local` machine has no cloud-init and prints no marker, but its agent connects.
        if let Ok((stream, _)) = self.listener.accept() {
            self.agent.get_or_init(|| stream);
            return Ok(());
        }
        let console = text::redact(&self.driver.boot_log(&self.vm.key).await?);
        if console.contains(MARKER) {
            return Ok(());
        }
        let console_summary = match text::tail(console.trim(), QUOTE_BYTES_MAX) {
            "" => "is empty".into(),
            console_tail => format!("ends with {console_tail:?}"),
        };
        Err(transient(format!(
            "the VM has not printed \"{MARKER}\", and its console {console_summary}; check \
             that the image has cloud-init and a serial console, or pass --no-boot-check"
        )))
    }

    /// Checks that exactly the `expected_names` are listed. A duplicate VM fails immediately.
    async fn listed(&self, expected_names: &[&str]) -> Result<(), ProviderError> {
        let listed_vms = self.driver.list(self.vm.key.cluster).await?;
        let names: Vec<&str> =
            listed_vms.iter().filter(|vm| exists(&vm.state)).map(|vm| &*vm.name).collect();
        must(names.len() <= 1, &names)?;
        eventually(names == expected_names, &names)
    }

    /// Runs a step and prints its outcome. Until the step's timeout, retries it after errors that
    /// the service would retry.
    async fn step(
        &self,
        name: &str,
        try_step: impl AsyncFn() -> Result<(), ProviderError>,
    ) -> Result<(), ProviderError> {
        let mut poll_interval = POLL_FIRST;
        let mut last_error = Box::from("no answer");
        let retry_loop = async {
            loop {
                match try_step().await {
                    Err(ProviderError {
                        kind: ErrorKind::Transient | ErrorKind::Throttled,
                        message,
                    }) => last_error = message,
                    result => return result,
                }
                sleep(poll_interval).await;
                // Print this once, when the interval reaches its maximum.
                if poll_interval < POLL_MAX && poll_interval * 2 >= POLL_MAX {
                    (self.progress)(&format!("waiting  {name}: {last_error}"));
                }
                poll_interval = POLL_MAX.min(poll_interval * 2);
            }
        };
        let result = timeout(self.timeout, retry_loop).await;
        let result = result.unwrap_or_else(|_| Err(invalid(format!("timed out: {last_error}"))));
        (self.progress)(&format!("{:8} {name}", if result.is_ok() { "ok" } else { "FAILED" }));
        result
    }
}

fn exists(state: &VmState) -> bool {
    !matches!(state, VmState::NotFound | VmState::Terminated { .. })
}

/// Fails the step unless `is_satisfied`. The error quotes the driver's `response`.
fn must(is_satisfied: bool, response: &dyn std::fmt::Debug) -> Result<(), ProviderError> {
    if is_satisfied { Ok(()) } else { Err(invalid(format!("the driver answered {response:?}"))) }
}

/// Like [`require`], but its error is transient, so the step is retried.
fn eventually(is_satisfied: bool, response: &dyn std::fmt::Debug) -> Result<(), ProviderError> {
    must(is_satisfied, response).map_err(|error| transient(error.message))
}
